//! Subscribes to the notifications of a master, and checks that it sends all that the link needs.
//!
//! The setting `notify-keyspace-events` shows that. Hosted services hide CONFIG, so there the link *probes*: it writes
//! a temporary key of each type, and looks for the notifications.

use std::time::Duration;

use tokio::time::sleep;

use super::{Notification, PING, PROBE_PREFIX, is_pong};
use crate::address::Credentials;
use crate::connection::{Connection, Node, Reply, greet};
use crate::description::SourceShard;
use crate::error::{Error, Result};

/// The classes of `notify-keyspace-events` that the link needs. The class `A` includes them all.
const NEEDED_CLASSES: &str = "g$lshztxe";
/// A command for each class of notifications, with its arguments after the key. Its event has its name. The last one
/// lets the key expire.
const PROBES: [&str; 6] = ["rpush 1", "sadd 1", "hset 1 1", "zadd 1 1", "xadd * 1 1", "set 1 px 1"];
/// After this time, the key of a probe has expired.
const PROBE_LIFETIME: Duration = Duration::from_millis(10);

/// The two families of channels on which a master can publish its notifications. The link needs either.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Channels {
    Keyspace,
    Keyevent,
}

impl Channels {
    /// Returns the letter of `notify-keyspace-events` that enables them.
    fn flag(self) -> char {
        match self {
            Self::Keyspace => 'K',
            Self::Keyevent => 'E',
        }
    }

    fn pattern(self) -> &'static str {
        match self {
            Self::Keyspace => "__keyspace@*",
            Self::Keyevent => "__keyevent@*",
        }
    }

    fn other(self) -> Self {
        match self {
            Self::Keyspace => Self::Keyevent,
            Self::Keyevent => Self::Keyspace,
        }
    }
}

/// A connection that receives the notifications of a master.
pub(crate) struct Subscription {
    pub(crate) connection: Connection,
    /// The channels that have all notifications. `None` if the master accepts no probe at present; the connection then
    /// subscribes to both families.
    pub(crate) channels: Option<Channels>,
}

/// Whether a family of channels has all notifications that the link needs.
enum Coverage {
    Complete,
    Incomplete,
    /// The master hides its setting, and rejects writes.
    Unknown,
}

/// Subscribes to the notifications of a master. Fails if it does not send all that the link needs. `random` makes the
/// key of a probe unique.
pub(crate) async fn subscribe(shard: &SourceShard, credentials: &Credentials, random: u64) -> Result<Subscription> {
    let Node { connection: mut master, info } = greet(shard.address(), credentials).await?;
    if info.is_quorate() {
        return Err(Error::Fatal(format!("{} is Quorate: follow it without --scan", master.address)));
    }
    let config = master.ask(&["CONFIG", "GET", "notify-keyspace-events"]).await?;

    for channels in [Channels::Keyspace, Channels::Keyevent] {
        let mut connection = Connection::open(&master.address, credentials).await?;
        connection.call(&["PSUBSCRIBE", channels.pattern()]).await?;

        let coverage = match config.items().get(1) {
            Some(setting) => coverage_by_setting(setting.text(), channels),
            None if shard.is_slotless_master() => Coverage::Unknown,
            None => probe(&mut master, &mut connection, &probe_key(shard, random)).await.map_err(|error| {
                Error::Temporary(format!("cannot test the notifications with a temporary key: {error}"))
            })?,
        };
        match coverage {
            Coverage::Complete => return Ok(Subscription { connection, channels: Some(channels) }),
            Coverage::Incomplete => {}
            Coverage::Unknown => {
                // The reply may follow notifications, and the listener ignores it.
                connection.ask(&["PSUBSCRIBE", channels.other().pattern()]).await?;
                return Ok(Subscription { connection, channels: None });
            }
        }
    }

    Err(Error::Fatal(format!(
        "{} does not send all keyspace notifications: add KA to its notify-keyspace-events, and to that of its \
         replicas",
        master.address
    )))
}

/// Fails unless a new link can scan this master. It tries the commands that the link will need.
pub(crate) async fn check_scan(shard: &SourceShard, credentials: &Credentials, random: u64) -> Result<()> {
    let Node { connection: mut master, info } = greet(shard.address(), credentials).await?;
    info.check_master(&master.address)?;
    master.scan(0, 1).await?;
    master.libraries().await?;

    let Subscription { channels, .. } = subscribe(shard, credentials, random).await?;
    if shard.is_slotless_master() {
        return Ok(());
    }

    master.call(&["DUMP", &probe_key(shard, random)]).await?;
    if channels.is_none() {
        let address = &master.address;
        return Err(Error::Temporary(format!("{address} rejects writes, so the link cannot test its notifications")));
    }
    Ok(())
}

fn coverage_by_setting(setting: &str, channels: Channels) -> Coverage {
    let has_all_classes = setting.contains('A') || NEEDED_CLASSES.chars().all(|class| setting.contains(class));
    if has_all_classes && setting.contains(channels.flag()) { Coverage::Complete } else { Coverage::Incomplete }
}

/// Returns a key of this shard that no client uses.
fn probe_key(shard: &SourceShard, random: u64) -> String {
    shard.key_with_prefix(&format!("{PROBE_PREFIX}{random:x}-"))
}

/// Writes a key with each type and lets it expire, and checks which notifications the subscription receives.
async fn probe(master: &mut Connection, subscription: &mut Connection, key: &str) -> Result<Coverage> {
    let mut missing_events = vec!["del", "expired"];
    let mut commands = vec![vec!["MULTI"]];
    for mut words in PROBES.map(|line| Vec::from_iter(line.split(' '))) {
        words.insert(1, key);
        missing_events.push(words[0]);
        commands.extend([vec!["DEL", key], words]);
    }
    commands.push(vec!["EXEC"]);

    for words in commands {
        let Reply::Error(error) = master.ask(&words).await? else { continue };
        // The master is full or fenced, or the key's slot is moving.
        let rejects_writes = error.split(' ').any(|word| matches!(word, "OOM" | "NOREPLICAS" | "MISCONF" | "ASK"));
        if rejects_writes {
            return Ok(Coverage::Unknown);
        }
        return Err(Error::Temporary(format!("{}: {error}", master.address)));
    }

    // A read makes the master notice the expiry at once.
    sleep(PROBE_LIFETIME).await;
    master.call(&["EXISTS", key]).await?;

    subscription.send(PING).await?;
    loop {
        let reply = subscription.reply().await?;
        if is_pong(&reply)? {
            return Ok(if missing_events.is_empty() { Coverage::Complete } else { Coverage::Incomplete });
        }
        let received = Notification::parse(&reply);
        missing_events
            .retain(|event| received != Some(Notification { db: 0, key: key.as_bytes(), event: event.as_bytes() }));
    }
}
