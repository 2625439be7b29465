//! Reads the subscriptions to all masters, and collects the changed keys until the link copies them.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::Signal;
use tokio::time::timeout;

use super::{Notification, PING, PROBE_PREFIX, is_pong};
use crate::connection::Connection;
use crate::error::Result;

/// Maximum time between a response to PING and the next PING. An idle subscription receives nothing, so only a PING
/// shows that its connection is broken.
const PING_EVERY: Duration = Duration::from_secs(5);
/// Maximum size of a [`KeySet`].
const SET_BYTES: usize = 32 << 20;
/// The estimated memory of a key in a [`KeySet`], besides its name.
const KEY_OVERHEAD_BYTES: usize = 64;

/// A set of keys with bounded memory.
#[derive(Default)]
pub(crate) struct KeySet {
    /// Each key with its database.
    pub(crate) keys: BTreeSet<(u16, Vec<u8>)>,
    bytes: usize,
    /// Some keys did not fit, so only a scan finds them.
    pub(crate) is_incomplete: bool,
}

impl KeySet {
    pub(crate) fn add(&mut self, db: u16, key: &[u8]) {
        self.is_incomplete |= self.bytes > SET_BYTES;
        if !self.is_incomplete && self.keys.insert((db, key.to_vec())) {
            self.bytes += key.len() + KEY_OVERHEAD_BYTES;
        }
    }
}

/// What the subscriptions to all masters have received.
#[derive(Default)]
pub(crate) struct Inbox {
    pub(crate) received: Mutex<Received>,
    /// Fires after each message of a subscription.
    pub(crate) arrival: Signal,
    /// Fires when [`Inbox::flush`] needs a PING on every subscription.
    flush_requested: Signal,
}

/// The contents of an [`Inbox`].
#[derive(Default)]
pub(crate) struct Received {
    /// The keys that have changed since the link last took this set.
    pub(crate) changed: KeySet,
    /// The number of changes that clients of the source have caused.
    pub(crate) writes: u64,
    /// A field of a hash has expired. So hashes change even without a writer.
    pub(crate) has_expiring_fields: bool,
    /// The number of the last call of [`Inbox::flush`].
    last_flush: u64,
    /// How many subscriptions have answered a PING for that flush.
    flushed_subscriptions: usize,
}

impl Received {
    /// Records a notification. `previous` is the cause of the change before it on the same subscription. Returns the
    /// cause of this change.
    fn record(&mut self, notification: &Notification<'_>, previous: ChangeCause) -> ChangeCause {
        let cause = match notification.event {
            b"hexpired" => ChangeCause::FieldExpiry,
            b"expired" | b"evicted" => ChangeCause::Removal,
            // The expiry of the last field deletes its key.
            b"del" if previous == ChangeCause::FieldExpiry => ChangeCause::Removal,
            _ => ChangeCause::Command,
        };

        let is_probe = notification.key.starts_with(PROBE_PREFIX.as_bytes());
        self.writes += u64::from(cause == ChangeCause::Command && !is_probe);
        self.has_expiring_fields |= cause == ChangeCause::FieldExpiry;
        self.changed.add(notification.db, notification.key);
        cause
    }
}

/// Why a key of the source has changed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChangeCause {
    Command,
    FieldExpiry,
    /// The source has removed the key by itself.
    Removal,
}

impl Inbox {
    /// Waits for all notifications that the masters have sent so far on this many subscriptions.
    pub(crate) async fn flush(&self, subscriptions: usize) {
        {
            let mut received = self.received.lock();
            received.last_flush += 1;
            received.flushed_subscriptions = 0;
        }
        self.flush_requested.notify();
        self.arrival.until(|| self.received.lock().flushed_subscriptions == subscriptions).await;
    }

    /// Reads a subscription until it fails.
    pub(crate) async fn listen(&self, mut subscription: Connection) -> Result<Infallible> {
        // The last flush that this subscription has answered, and the one that its unanswered PING will answer.
        let mut answered_flush = 0;
        let mut pinged_flush = None;
        let mut last_cause = ChangeCause::Command;
        loop {
            let flush_requested = self.flush_requested.until(|| self.received.lock().last_flush > answered_flush);
            tokio::select! {
                biased;
                _ = timeout(PING_EVERY, flush_requested), if pinged_flush.is_none() => {
                    pinged_flush = Some(self.received.lock().last_flush);
                    subscription.send(PING).await?;
                }
                arrived = subscription.input.has(1) => arrived.map(drop)?,
            }

            let reply = subscription.reply().await?;
            match Notification::parse(&reply) {
                // The link's own reads cause this event.
                Some(Notification { event: b"keymiss", .. }) => {}
                Some(notification) => last_cause = self.received.lock().record(&notification, last_cause),
                None if is_pong(&reply)? => {
                    let flush = pinged_flush.take().unwrap_or(answered_flush);
                    self.received.lock().flushed_subscriptions += usize::from(flush > answered_flush);
                    answered_flush = flush;
                }
                None => {}
            }
            self.arrival.notify();
        }
    }
}
