//! Finds the changes of the source that cause no notification.
//!
//! Some commands are *silent*. The link sees in `INFO commandstats` that one has run, and then copies everything that
//! such a command may have changed.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_keyspace::base::resp::put_command;
use tokio::time::Instant;

use super::{Copier, POLL_EVERY};
use crate::connection::Info;
use crate::error::{Error, Result};
use crate::input::Sink;
use crate::notifications::{Channels, Subscription, subscribe};

/// Interval at which the link tests that the source still sends its notifications. The source does not announce a
/// change of that setting.
const TEST_EVERY: Duration = Duration::from_secs(30);

/// The silent commands, by what they change, with their names in the statistics.
const DATABASE_COMMANDS: &[&str] = &["flushall", "flushdb", "swapdb"];
const GROUP_COMMANDS: &[&str] = &["xreadgroup", "xack", "xackdel", "xdelex", "xnack", "xclaim", "xautoclaim"];
const LIBRARY_COMMANDS: &[&str] = &["function|load", "function|delete", "function|flush", "function|restore"];

/// How often all masters together have run each kind of silent command.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SilentCalls {
    on_databases: u64,
    on_groups: u64,
    on_libraries: u64,
}

impl SilentCalls {
    /// Adds the calls in the statistics of one master.
    fn add(&mut self, stats: &Info) {
        let plus_calls =
            |sum: u64, names: &[&str]| names.iter().map(|name| stats.calls(name)).fold(sum, u64::wrapping_add);
        self.on_databases = plus_calls(self.on_databases, DATABASE_COMMANDS);
        self.on_groups = plus_calls(self.on_groups, GROUP_COMMANDS);
        self.on_libraries = plus_calls(self.on_libraries, LIBRARY_COMMANDS);
    }
}

/// The results of the last poll, and the times of the next ones.
pub(super) struct Polling {
    pub(super) next_poll_at: Instant,
    /// `None` before the first poll, and after a master has reset its statistics. Anything may have changed then.
    pub(super) silent_calls: Option<SilentCalls>,
    /// How often each master has run INFO, by its index. The number falls only if its statistics are reset.
    info_calls: BTreeMap<usize, u64>,
    /// The channels of the subscription to each master.
    channels: Vec<Option<Channels>>,
    /// The earliest time of the next test of the notifications.
    next_test_at: Instant,
}

impl Polling {
    pub(super) fn new(channels: Vec<Option<Channels>>, now: Instant) -> Self {
        Self {
            next_poll_at: now,
            silent_calls: None,
            info_calls: BTreeMap::new(),
            channels,
            next_test_at: now + TEST_EVERY,
        }
    }
}

impl Copier<'_> {
    /// Finds out which silent commands have run since the last poll, and plans or makes the copies that they require.
    pub(super) async fn poll(&mut self) -> Result<()> {
        let calls = self.count_silent_calls().await?;
        if Instant::now() >= self.polling.next_test_at {
            self.test_notifications().await?;
        }

        let before = self.polling.silent_calls.replace(calls);
        self.scan.is_needed |= before.is_none_or(|before| before.on_databases != calls.on_databases);
        self.streams.are_stale |= before.is_none_or(|before| before.on_groups != calls.on_groups);
        let are_libraries_stale = before.is_none_or(|before| before.on_libraries != calls.on_libraries);

        let mut commands = Vec::new();
        if are_libraries_stale && let Some(libraries) = self.masters[0].libraries().await? {
            put_command(&mut commands, &[b"FUNCTION", b"RESTORE", libraries.bytes(), b"FLUSH"]);
        }
        // Every poll commits a unit, which shows that the link is alive.
        put_command(&mut commands, &[b"PING"]);
        self.writer.send(&commands).await?;

        self.polling.next_poll_at = Instant::now() + POLL_EVERY;
        Ok(())
    }

    /// Reads the statistics of all masters. Fails if one is no longer a master.
    async fn count_silent_calls(&mut self) -> Result<SilentCalls> {
        let mut calls = SilentCalls::default();
        for (nth, master) in self.masters.iter_mut().enumerate() {
            master.info().await?.check_master(&master.address)?;
            let stats = master.section("commandstats").await?;
            calls.add(&stats);

            let info_calls = stats.calls("info");
            let was_reset = self.polling.info_calls.insert(nth, info_calls).is_some_and(|before| before > info_calls);
            if was_reset {
                self.polling.silent_calls = None;
            }
        }
        Ok(calls)
    }

    /// Fails unless each master still sends all notifications on the channels of its subscription.
    async fn test_notifications(&mut self) -> Result<()> {
        for (shard, subscribed) in self.description.shards.iter().zip(&self.polling.channels) {
            let random = self.links.tenant.env.random();
            let Subscription { channels, .. } = subscribe(shard, self.credentials, random).await?;
            if channels.zip(*subscribed).is_some_and(|(present, subscribed)| present != subscribed) {
                return Err(Error::Temporary("the source sends other notifications now".into()));
            }
        }
        self.polling.next_test_at = Instant::now() + TEST_EVERY;
        Ok(())
    }
}
