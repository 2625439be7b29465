//! The bytes of a site that exceed a limit, and yet cause no eviction and no `-OOM` for now.
//!
//! An eviction deletes a key at all sites. If each site made room for the others' keys at once, together they would
//! delete far too much. So a site *defers* its tombstones and what it has just merged, and lets the latter count in
//! small steps. Its engine decides how much that is, and reports it here.

use crate::memory::outcomes::Deferred;
use crate::metrics::Metrics;

impl Metrics {
    /// Records what this replica of a site defers.
    pub fn note_deferred(&self, deferred: Deferred) {
        self.note(|metrics| &metrics.accounting.deferred_stored, deferred.stored_bytes);
        self.note(|metrics| &metrics.accounting.deferred_heap, deferred.heap_bytes);
    }

    /// Like [`Metrics::note_deferred`], but never lowers a recorded figure.
    pub fn defer_at_least(&self, Deferred { stored_bytes, heap_bytes }: Deferred) {
        self.note_deferred(Deferred {
            stored_bytes: stored_bytes.max(self.accounting.deferred_stored.own()),
            heap_bytes: heap_bytes.max(self.accounting.deferred_heap.own()),
        });
    }

    /// The bytes that sites defer, as the limit counts them. For `default`, that is the memory of all replicas on the
    /// member. For another tenant, it is the stored size in this replica.
    pub fn deferred_bytes(&self) -> u64 {
        if self.is_of_default() {
            self.of_member().accounting.deferred_heap.total()
        } else {
            self.accounting.deferred_stored.own()
        }
    }

    /// The part of [`Metrics::deferred_bytes`] that may exceed the limit: a site defers only as much as its member can
    /// hold.
    pub(super) fn allowed_deferred_bytes(&self) -> u64 {
        let deferred = self.deferred_bytes();
        let Some(capacity) = self.local.headroom().capacity() else { return deferred };

        if self.is_of_default() {
            let room_above_maxmemory = capacity.saturating_sub(self.of_member().memory_limit.get());
            deferred.min(room_above_maxmemory)
        } else {
            let beyond_capacity = self.member_data().saturating_sub(capacity);
            deferred.saturating_sub(beyond_capacity)
        }
    }

    /// Whether this replica would be within its limits if nothing was deferred.
    pub fn fits_without_deferring(&self) -> bool {
        let (flash_data, flash_limit) = self.flash_data();
        let exceeds_flash_limit = self.own_flash_data() > 0 && flash_limit > 0 && flash_data > flash_limit;
        self.beyond_limit_with_deferred() == 0 && !exceeds_flash_limit
    }
}
