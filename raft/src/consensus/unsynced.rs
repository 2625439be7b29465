//! Records whether a replica's log has entries that it may acknowledge before they are synced.
//!
//! A follower reports this with each answer. So the leader knows whether a power failure can take committed entries,
//! and whether a follower that lacks acknowledged entries has a broken disk.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

#[derive(Default)]
pub(crate) struct Unsynced {
    /// The number of appends that did not wait for a sync.
    deferred: AtomicU64,
    /// How many of these the sync of a later append has covered.
    covered: AtomicU64,
}

/// The deferred appends before an append that waits for a sync.
pub(super) struct Earlier(u64);

impl Unsynced {
    /// Call this before an append that does not wait for a sync.
    pub(super) fn defer(&self) {
        self.deferred.fetch_add(1, SeqCst);
    }

    /// Call this before an append that waits for a sync, and pass the result to [`Unsynced::cover`] after it.
    pub(super) fn earlier(&self) -> Earlier {
        Earlier(self.deferred.load(SeqCst))
    }

    pub(super) fn cover(&self, Earlier(appends): Earlier) {
        self.covered.fetch_max(appends, SeqCst);
    }

    /// Returns whether all entries that the log has acknowledged are known to be synced. Syncs in the background do not
    /// count.
    pub(crate) fn is_empty(&self) -> bool {
        self.covered.load(SeqCst) >= self.deferred.load(SeqCst)
    }
}
