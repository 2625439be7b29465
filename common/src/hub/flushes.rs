//! Turns the flushes of a tenant's shards into one invalidation.
//!
//! FLUSHALL changes each shard in an entry of its own. The invalidation waits for the last one, because until then a
//! local read can still return an old value. Invariant: an invalidation follows each shard's flush within [`WAIT`],
//! whatever the other shards do.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Hub;
use super::caches::Caches;

/// How long an invalidation waits for the other shards.
const WAIT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Flushes {
    /// The number of shards that apply each flush, including the primary one.
    shards: usize,
    /// Since when an invalidation is due, and how many shards have flushed.
    pending: Option<(Instant, usize)>,
}

impl Hub {
    /// Sets the number of shards that apply each flush.
    pub fn set_shards(&self, shards: usize) {
        self.flushes.lock().shards = shards;
    }

    /// Any key of one shard may have changed.
    pub(super) fn shard_flushed(&self) {
        let mut flushes = self.flushes.lock();
        let (since, count) = flushes.pending.unwrap_or_else(|| (Instant::now(), 0));
        flushes.pending = Some((since, count + 1));
        let is_last = count + 1 >= flushes.shards;
        drop(flushes);
        if is_last { self.everything_changed() } else { self.flushed.notify() }
    }

    /// Invalidates everything that clients have cached, because any key may have changed, or because this member may
    /// miss changes.
    pub fn everything_changed(&self) {
        let mut flushes = self.flushes.lock();
        let flushed = self.with_caches(Caches::flush);
        flushes.pending = None;
        drop(flushes);
        self.flushed.notify();
        #[cfg(not(madsim))]
        crate::background::discard(flushed);
        #[cfg(madsim)]
        drop(flushed);
    }

    fn flush_pending_since(&self) -> Option<Instant> {
        self.flushes.lock().pending.map(|(since, _)| since)
    }

    /// Sends a pending invalidation now, because no other shard will follow.
    pub fn end_flush(&self) {
        if self.flush_pending_since().is_some() {
            self.everything_changed();
        }
    }

    /// Waits until the invalidation for all flushes that shards have applied so far is in the clients' mailboxes.
    pub async fn until_flushed(&self) {
        if let Some(since) = self.flush_pending_since() {
            self.flushed.until(|| self.flush_pending_since() != Some(since)).await;
        }
    }

    /// Sends the invalidations that have waited for [`WAIT`], until the task is aborted.
    pub(super) async fn end_late_flushes(&self) {
        loop {
            let since = self.flushed.find(|| self.flush_pending_since()).await;
            sleep(WAIT.saturating_sub(since.elapsed())).await;
            if self.flush_pending_since() == Some(since) {
                self.everything_changed();
            }
        }
    }
}
