//! Keeps a site that is a cache from evicting for what other sites or its own tombstones have added.
//!
//! An eviction deletes the key at all sites. If each made room for the others' keys at once, as after a partition,
//! together they would delete all keys. So merged bytes above the limit are *deferred*, and count only in small steps.
//! Before each step, all peers must have acknowledged the last one; their own evictions have arrived by then.
//!
//! Tombstones are deferred, too. If they become excessive, eviction pauses until they are collected.

use quorate_common::memory::Deferred;
use quorate_keyspace::View;
use quorate_keyspace::sites::Sites;

/// In one step, all sites together evict one of this many parts of their data.
const STEP_PARTS: u64 = 32;
/// Writes wait this long for a collection, which is several times the interval of rounds and of retries. Then they get
/// `-OOM`.
const LONGEST_PAUSE_MS: u64 = 5000;

/// What a replica remembers between entries. Other members may differ, because only the voter with the least room
/// decides.
#[derive(Default)]
pub(super) struct SiteEviction {
    /// The merged bytes that are deferred, as a quota counts them.
    backlog: u64,
    /// The revision of the last step.
    stepped_at: u64,
    /// Since when the tombstones are excessive.
    paused_at_ms: Option<u64>,
}

impl SiteEviction {
    /// Forgets the backlog, because the replica is within its limits.
    pub(super) fn settle(&mut self) {
        self.backlog = 0;
    }

    pub(super) fn backlog(&self) -> u64 {
        self.backlog
    }

    /// Follows an entry whose merges have added `merged` bytes, and returns what is deferred now.
    pub(super) fn follow(&mut self, view: &View, sites: &Sites, merged: i64) -> Deferred {
        let (stored, peers) = (view.stored_bytes(), sites.peers().count() as u64);
        // No site has added more than its own limit allows.
        self.backlog = self.backlog.saturating_add_signed(merged).min(stored - stored / (peers + 1));

        let has_step = |id: u16| sites.cursor(id).is_some_and(|cursor| cursor.ack >= self.stepped_at);
        if self.backlog > 0 && sites.peers().all(|peer| has_step(peer.id)) {
            self.backlog = self.backlog.saturating_sub(stored.div_ceil(STEP_PARTS * (peers + 1)));
            self.stepped_at = view.revision();
        }

        let tombstones = view.tombstone_sizes();
        self.paused_at_ms = tombstones.is_excessive.then(|| self.paused_at_ms.unwrap_or(view.now_ms()));

        let backlog_on_heap = u128::from(self.backlog) * u128::from(view.heap_bytes()) / u128::from(stored.max(1));
        Deferred {
            stored_bytes: tombstones.stored_bytes + self.backlog,
            heap_bytes: tombstones.heap_bytes + backlog_on_heap as u64,
        }
    }

    /// Whether eviction has paused for so long that writes should no longer wait for it.
    pub(super) fn has_stalled(&self, now_ms: u64) -> bool {
        self.paused_at_ms.is_some_and(|paused_at_ms| now_ms.saturating_sub(paused_at_ms) >= LONGEST_PAUSE_MS)
    }
}
