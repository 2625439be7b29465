//! Measures by how much a member exceeds `maxmemory`, or a tenant its quota. `verdict.rs` draws the conclusions.
//!
//! *The limit* in this file is the field `memory_limit`, which is one or the other, depending on the [`Role`].
//! `maxmemory` applies to all tenants together; `ledger.rs` says which bytes count. A quota applies to the size of its
//! tenant's data alone. The shards of a tenant evict independently, so each has a *share* of the quota.
//!
//! A replica with flash reports only the data that is in memory. All its data counts towards the quota and
//! `flash-max-bytes`.

use std::sync::atomic::Ordering::Relaxed;

use quorate_raft::Signal;

use super::role::Role;
use crate::memory::shard_sizes::ShardSizes;
use crate::metrics::Metrics;

/// A member that uses more than this percentage of `maxmemory` is near its limit.
pub(super) const NEAR_PERCENT: u64 = 90;

/// Eviction frees one of this many parts of `maxmemory` ahead of time, so that one entry makes room for many writes.
pub(super) const AHEAD_PARTS: u64 = 1000;
/// Writes do not wait for eviction until a member exceeds `maxmemory` by one of this many parts.
pub(super) const SLACK_PARTS: u64 = 50;

impl Metrics {
    /// Sets the size down to which this shard has to shrink while its tenant exceeds the quota. `None`: to the quota
    /// itself.
    pub fn set_share(&self, bytes: Option<u64>) {
        self.accounting.share.store(bytes.map_or(0, |bytes| bytes.max(1)), Relaxed);
    }

    /// The limit, or this shard's part of it.
    pub(super) fn own_limit(&self) -> u64 {
        match self.accounting.share.load(Relaxed) {
            0 => self.memory_limit.get(),
            share => share.min(self.memory_limit.get()),
        }
    }

    /// The bytes beyond the limit that count now: those that a site defers do not.
    #[inline]
    pub(super) fn beyond_limit(&self) -> u64 {
        match self.beyond_limit_with_deferred() {
            0 => 0,
            bytes => bytes.saturating_sub(self.allowed_deferred_bytes()),
        }
    }

    /// The bytes beyond the limit, including those that a site defers.
    pub(super) fn beyond_limit_with_deferred(&self) -> u64 {
        if let Role::ShardOfDefault { member } = self.role() {
            return member.beyond_limit_with_deferred();
        }

        let limit = self.memory_limit.get();
        if limit == 0 {
            return 0;
        }
        match self.shard_sizes() {
            None => self.beyond_maxmemory(limit),
            Some(sizes) => self.beyond_quota(limit, sizes),
        }
    }

    /// For a member. What tenants store above their quotas is left out, so that no other tenant pays for it.
    #[inline]
    fn beyond_maxmemory(&self, maxmemory: u64) -> u64 {
        self.counted_bytes().saturating_sub(maxmemory.saturating_add(self.accounting.excess.total()))
    }

    /// For a shard of a tenant other than `default`: the bytes that it has to give up for the tenant's quota.
    #[inline]
    fn beyond_quota(&self, quota: u64, sizes: &ShardSizes) -> u64 {
        // A member without a replica leaves the decision to the leader.
        let decides_here = self.is_enforced() || self.own_data() > 0;
        let own_bytes = if decides_here { sizes.own() } else { 0 };

        // A share is older than the last write or move, so it never decides alone.
        let has_share = self.accounting.share.load(Relaxed) != 0;
        let tenant_bytes = if has_share { sizes.total() } else { own_bytes };

        let beyond_share = own_bytes.saturating_sub(self.own_limit());
        beyond_share.min(tenant_bytes.saturating_sub(quota))
    }

    /// Whether the member could allocate this many more bytes below `maxmemory`.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        let member = self.of_member();
        let limit = member.effective_maxmemory();
        bytes == 0 || limit == 0 || member.allocated_bytes() + bytes <= limit
    }

    /// Whether the member uses more than this percentage of its `maxmemory`.
    pub fn member_exceeds(&self, percent: u64) -> bool {
        let member = self.of_member();
        let limit = member.effective_maxmemory();
        limit > 0 && member.counted_bytes() > limit / 100 * percent
    }

    /// Signals to all replicas of the member that those with flash may have to unload keys.
    pub fn memory_pressure(&self) -> &Signal {
        &self.of_member().accounting.pressure
    }
}
