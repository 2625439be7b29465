//! The stored account of a tenant: its size, and the ceiling above which its shards roll writes back.
//!
//! Sessions reject commands that need memory above the quota. The ceiling is somewhat higher, so that a script that has
//! begun can finish, and eviction has time. `keyspace/src/state/room.rs` enforces it.
//!
//! | the tenant's size | then |
//! |---|---|
//! | above the quota | it evicts, or gets `-OOM` (`verdict.rs`); the *excess* does not count towards `maxmemory` |
//! | with a write, above the quota and half of the *gap* | a tenant with a policy evicts before that write |
//! | above the quota and the gap, which is the ceiling | the shard rolls the write back |
//!
//! What a site defers raises all three marks.

use quorate_keyspace::{Ceiling, View};

use crate::memory::outcomes::Fit;
use crate::memory::shard_sizes::ShardSizes;
use crate::metrics::Metrics;

/// The gap between the quota and the ceiling is one of this many parts of the quota.
const GAP_PARTS: u64 = 8;
/// A small quota gets this gap instead, but no more than its own size.
const LEAST_GAP: u64 = 1 << 20;
/// The least gap of a tenant that evicts. Such a tenant is always full, so the gap limits a burst of writes.
const LEAST_GAP_OF_CACHE: u64 = 16 << 20;

impl Metrics {
    /// Whether this tenant has a quota, or its member a `maxmemory` or a `memory-limit`.
    pub fn has_any_limit(&self) -> bool {
        self.memory_limit.get() > 0 || self.of_member().effective_maxmemory() > 0
    }

    /// For a tenant that would store this much in all its shards, and take this much more memory on this member.
    /// `can_evict`: its policy covers some keys.
    pub fn fit_of(&self, stored_bytes: u64, added_heap_bytes: u64, can_evict: bool) -> Fit {
        let beyond = |bytes: u64, limit: u64| if limit == 0 { 0 } else { bytes.saturating_sub(limit) };
        let member = self.of_member();
        let of_quota = if self.is_of_default() { 0 } else { beyond(stored_bytes, self.memory_limit.get()) };
        let of_member = beyond(member.counted_bytes() + added_heap_bytes, member.effective_maxmemory());

        let can_default_make_room = of_quota == 0 && member.has_evictable_keys();
        match of_quota.max(of_member) {
            0 => Fit::Fits,
            bytes if can_evict || can_default_make_room => Fit::Evicts(bytes),
            bytes => Fit::Exceeds(bytes),
        }
    }

    /// The sizes to which a quota applies: all that is stored, or the estimate of the keys if the tenant is not
    /// enforced. `None` for `default`, which has no quota.
    pub fn shard_sizes(&self) -> Option<&ShardSizes> {
        let sizes = if self.is_enforced() { &self.accounting.stored_sizes } else { &self.accounting.shard_sizes };
        (!self.is_of_default()).then_some(sizes)
    }

    /// Records the size of this shard. `is_local`: the view is that of this member's replica.
    pub fn note_size(&self, view: &View, is_local: bool) {
        self.note_level(view.level());
        if self.is_of_default() {
            return;
        }

        let own_bytes = view.stored_bytes();
        self.accounting.shard_sizes.note(view.footprint(), view.layout());
        self.accounting.stored_sizes.note(own_bytes, view.layout());

        // Only a replica takes memory on this member.
        self.note_excess(if is_local { self.own_excess(view, own_bytes) } else { 0 });
    }

    /// This shard's part of what its tenant stores above the quota, in proportion to its size.
    fn own_excess(&self, view: &View, own_bytes: u64) -> u64 {
        let sizes = &self.accounting.stored_sizes;
        let Some(quota) = self.enforced_quota().filter(|quota| sizes.total() > *quota) else { return 0 };

        // Shards that grow at the same moment can each reach the ceiling. A site also merges what each site has stored.
        // The cap keeps a quota that was lowered from lifting the member's limit further.
        let sites = view.sites().map_or(0, |sites| sites.peers().count() as u64 + 1);
        let writers = sizes.owners() + sites;
        let most_of_each = quota.saturating_add(2 * self.gap(quota));
        let cap = writers.saturating_mul(most_of_each) - quota;

        let tenant_bytes = sizes.total().max(own_bytes).max(1);
        let tenant_excess = tenant_bytes.saturating_sub(quota.saturating_add(self.deferred_by_all())).min(cap);
        (u128::from(tenant_excess) * u128::from(own_bytes) / u128::from(tenant_bytes)) as u64
    }

    /// Records this replica's part of what its tenant stores above the quota. That does not count towards the member's
    /// `maxmemory`, so no other tenant evicts keys or gets `-OOM` for it.
    pub fn note_excess(&self, bytes: u64) {
        if self.is_of_tenant() {
            self.note(|metrics| &metrics.accounting.excess, bytes);
        }
    }

    /// What the tenant's shards [defer](crate::memory::Deferred) together, if the others defer as much as this one.
    fn deferred_by_all(&self) -> u64 {
        match self.accounting.deferred_stored.own() {
            0 => 0,
            own => own.saturating_mul(self.accounting.stored_sizes.owners().max(1)),
        }
    }

    fn enforced_quota(&self) -> Option<u64> {
        Some(self.memory_limit.get()).filter(|quota| *quota > 0 && self.is_enforced())
    }

    /// The distance from the quota to the ceiling.
    fn gap(&self, quota: u64) -> u64 {
        let least = if self.has_evictable_keys() { LEAST_GAP_OF_CACHE } else { LEAST_GAP };
        (quota / GAP_PARTS).max(quota.min(least))
    }

    /// The ceiling for this shard's next entry. It includes all the room that the others leave; the keyspace takes a
    /// share of that.
    pub fn ceiling(&self) -> Option<Ceiling> {
        let quota = self.enforced_quota()?;
        let most = quota.saturating_add(self.gap(quota) + self.deferred_by_all());
        Some(Ceiling { bytes: most.saturating_sub(self.accounting.stored_sizes.of_others()), quota })
    }

    /// Whether the tenant can store these bytes below its ceiling, after eviction if necessary, as far as this member
    /// knows.
    pub fn is_below_ceiling_with(&self, bytes: u64) -> bool {
        let Some(ceiling) = self.ceiling() else { return true };

        let fits_now = self.accounting.stored_sizes.own() + bytes <= ceiling.bytes;
        fits_now || self.can_make_room_for(bytes, ceiling.quota)
    }

    /// Whether a write of this size fits into the quota after enough evictions.
    fn can_make_room_for(&self, bytes: u64, quota: u64) -> bool {
        bytes <= quota && self.has_evictable_keys()
    }

    /// The bytes that this shard has to evict before a write of this size, which the ceiling would otherwise refuse.
    /// Half of the gap stays free for other writes. `None` if the write fits, or if eviction cannot make it fit.
    pub fn eviction_before(&self, bytes: u64) -> Option<u64> {
        let quota = self.enforced_quota().filter(|quota| self.can_make_room_for(bytes, *quota))?;
        let sizes = &self.accounting.stored_sizes;
        let most = quota.saturating_add(self.gap(quota) / 2 + self.deferred_by_all());
        let lack = (sizes.total() + bytes).saturating_sub(most);

        let can_this_shard_free_it = lack <= sizes.own();
        (lack > 0 && can_this_shard_free_it).then_some(lack)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_keyspace::Layout;

    use super::*;

    #[test]
    fn a_shard_gets_the_room_that_the_others_leave() {
        let tenant = Arc::new(Arc::new(Metrics::new(Vec::new())).for_tenant());
        let other = tenant.for_shard();
        tenant.memory_limit.set(80 << 20);
        assert_eq!(tenant.ceiling(), None);
        tenant.set_limits(true, 0);
        other.accounting.stored_sizes.note(30 << 20, Layout::default());
        assert_eq!(tenant.ceiling(), Some(Ceiling { bytes: 60 << 20, quota: 80 << 20 }));
    }

    #[test]
    fn a_full_cache_evicts_only_for_a_write_that_then_fits() {
        let tenant = Arc::new(Metrics::new(Vec::new())).for_tenant();
        tenant.memory_limit.set(80 << 20);
        tenant.set_limits(true, 0);
        tenant.accounting.stored_sizes.note(80 << 20, Layout::default());
        assert_eq!(tenant.eviction_before(30 << 20), None, "it has no policy");
        tenant.note_evictable(true);
        assert_eq!([8, 30, 81].map(|mb| tenant.eviction_before(mb << 20)), [None, Some(22 << 20), None]);
    }

    #[test]
    fn default_evicts_nothing_for_the_excess_of_another_tenant() {
        let member = Arc::new(Metrics::new(Vec::new()));
        let tenant = member.for_tenant();
        member.memory_limit.set(400_000);
        member.note_evictable(true);
        // With an overhead, the count follows the size of the data.
        member.overhead.set(1);
        tenant.note_data(500_000);
        tenant.note_excess(100_000);
        assert_eq!(member.excess_memory(), 0);
        tenant.note_excess(0);
        assert!(member.excess_memory() >= 100_000);
    }
}
