//! Turns the flushes of a tenant's shards into one invalidation.
//!
//! FLUSHALL changes each shard in an entry of its own. The invalidation waits for the last one, because until then a
//! local read can still return an old value. Invariant: an invalidation follows each shard's flush within [`WAIT`],
//! whatever the other shards do.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::MutexGuard;
use tokio::time::{Instant, sleep};

use super::Hub;
use super::caches::Caches;

/// How long an invalidation waits for the other shards.
const WAIT: Duration = Duration::from_secs(1);

/// Returns the number of shards that apply a flush now, including the primary one.
type CountShards = Arc<dyn Fn() -> usize + Send + Sync>;

#[derive(Default)]
pub(super) struct Flushes {
    /// `None` means one shard.
    count_shards: Option<CountShards>,
    pending: Option<Pending>,
}

/// An invalidation that waits for more shards.
#[derive(Clone, Copy)]
struct Pending {
    /// When the first shard has flushed.
    since: Instant,
    flushed_shards: usize,
}

impl Flushes {
    fn pending_since(&self) -> Option<Instant> {
        self.pending.map(|pending| pending.since)
    }
}

impl Hub {
    /// Sets the number of shards that apply each flush.
    pub fn set_shards(&self, shards: usize) {
        self.count_shards_with(move || shards);
    }

    /// Like [`Hub::set_shards`], for a number that moves change. The thread that applies a flush calls `count`, without
    /// a lock of the hub.
    #[doc(hidden)]
    pub fn count_shards_with(&self, count: impl Fn() -> usize + Send + Sync + 'static) {
        self.flushes.lock().count_shards = Some(Arc::new(count));
    }

    /// Any key of one shard may have changed.
    pub(super) fn shard_flushed(&self) {
        let count_shards = self.flushes.lock().count_shards.clone();
        let shards = count_shards.map_or(1, |count| count());

        let mut flushes = self.flushes.lock();
        let pending = flushes.pending.get_or_insert_with(|| Pending { since: Instant::now(), flushed_shards: 0 });
        pending.flushed_shards += 1;

        if pending.flushed_shards >= shards {
            self.invalidate_all(flushes);
        } else {
            drop(flushes);
            self.flushed.notify();
        }
    }

    /// Invalidates everything that clients have cached, because any key may have changed, or because this member may
    /// miss changes.
    pub fn everything_changed(&self) {
        self.invalidate_all(self.flushes.lock());
    }

    /// Invalidates everything, which ends a pending flush. The caller has decided that under the same lock. Otherwise
    /// two threads could end one flush twice, or discard the count of the next flush.
    fn invalidate_all(&self, mut flushes: MutexGuard<'_, Flushes>) {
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
        self.flushes.lock().pending_since()
    }

    /// Sends a pending invalidation now, because no other shard will follow.
    pub fn end_flush(&self) {
        let flushes = self.flushes.lock();
        if flushes.pending.is_some() {
            self.invalidate_all(flushes);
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
            self.end_flush_pending_since(since);
        }
    }

    fn end_flush_pending_since(&self, since: Instant) {
        let flushes = self.flushes.lock();
        if flushes.pending_since() == Some(since) {
            self.invalidate_all(flushes);
        }
    }
}
