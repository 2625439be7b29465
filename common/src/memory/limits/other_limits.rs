//! Measures by how much a replica exceeds `flash-max-bytes`, or what other members can hold.
//!
//! These *other limits* apply to every tenant, whatever its quota is. `shard/src/member/peer_limits.rs` computes the
//! second one.

use std::sync::atomic::Ordering::Relaxed;

use crate::memory::figures::Accounting;
use crate::metrics::Metrics;

impl Metrics {
    /// Records the size of all data of a replica that uses flash; 0 for any other.
    pub fn note_flash_data(&self, bytes: u64) {
        self.note(|metrics| &metrics.accounting.flash_data, bytes);
    }

    /// The size that this replica has recorded with [`Metrics::note_flash_data`].
    #[inline]
    pub fn own_flash_data(&self) -> u64 {
        self.accounting.flash_data.own()
    }

    /// The sum of these sizes on the member, and its limit.
    pub fn flash_data(&self) -> (u64, u64) {
        let Accounting { flash_data, flash_limit, .. } = &self.of_member().accounting;
        (flash_data.total(), flash_limit.load(Relaxed))
    }

    /// Sets a member's `flash-max-bytes`; 0: no limit.
    pub fn set_flash_limit(&self, bytes: u64) {
        self.accounting.flash_limit.store(bytes, Relaxed);
    }

    /// Sets how much memory the data and the indexes of this replica may take, so that the other members with a replica
    /// can hold theirs.
    pub fn set_peer_limit(&self, bytes: Option<u64>) {
        self.accounting.peer_limit.store(bytes.map_or(0, |bytes| bytes.max(1)), Relaxed);
    }

    /// The bytes of data beyond the tighter of the two limits.
    #[inline]
    pub(super) fn beyond_other_limits(&self) -> u64 {
        self.beyond_peer_limit().max(self.beyond_flash_limit())
    }

    /// The bytes of data that this replica has to give up for [`Metrics::set_peer_limit`].
    #[inline]
    fn beyond_peer_limit(&self) -> u64 {
        let limit = self.accounting.peer_limit.load(Relaxed);
        if limit == 0 {
            return 0;
        }

        let with_indexes = self.own_data() + self.own_index_bytes();
        self.data_part_of(with_indexes.saturating_sub(limit))
    }

    /// The bytes beyond `flash-max-bytes`. Replicas without flash cannot reduce them, so they ignore them.
    #[inline]
    pub(super) fn beyond_flash_limit(&self) -> u64 {
        if self.own_flash_data() == 0 {
            return 0;
        }
        let (data, limit) = self.flash_data();
        if limit == 0 {
            return 0;
        }

        let deferred = self.of_member().accounting.deferred_stored.total();
        data.saturating_sub(limit + deferred)
    }
}
