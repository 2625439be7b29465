//! The memory of search indexes, and a tenant's limit for it.
//!
//! Each replica builds its own indexes, and their sizes differ. So the quota cannot count them. They count towards the
//! member's limits like data, and their sum over a tenant's replicas on this member has its own limit,
//! `--index-memory`. For that limit, a cache evicts only documents. A site defers that for the part of its data that it
//! has just merged, as it does for its other limits.

use std::sync::atomic::Ordering::Relaxed;

use quorate_keyspace::CmdError;
use quorate_raft::Signal;

use super::maxmemory::{AHEAD_PARTS, NEAR_PERCENT, SLACK_PARTS};
use crate::memory::figures::Documents;
use crate::memory::outcomes::{DataLimit, IndexShortage};
use crate::memory::policy::Pressure;
use crate::metrics::Metrics;
use crate::metrics::process::format_size;

/// A rescan pauses beyond a limit by one of this many parts. The margin lets a restarted member rebuild indexes that
/// were at their limit.
const MARGIN_PARTS: u64 = 8;

/// The whole of a share in parts per million.
const MILLION: u64 = 1_000_000;

/// `amount` times `part / whole`, rounded up.
fn portion(amount: u64, part: u64, whole: u64) -> u64 {
    let scaled = (u128::from(amount) * u128::from(part)).div_ceil(whole.max(1).into());
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

/// The bytes that are left until the end of a limit's margin. A limit of 0 is none.
fn room_within_margin(bytes: u64, limit: u64) -> u64 {
    if limit == 0 { u64::MAX } else { limit.saturating_add(limit / MARGIN_PARTS).saturating_sub(bytes) }
}

impl Metrics {
    /// Applies the limit in the tenant's catalog record.
    pub fn set_index_limit(&self, bytes: Option<u64>) {
        self.limits.index_limit.store(bytes.unwrap_or(0), Relaxed);
        self.signal_excess_of_indexes();
    }

    /// The limit of [`Metrics::index_bytes`]; 0: none.
    #[inline]
    pub fn index_limit(&self) -> u64 {
        self.limits.index_limit.load(Relaxed)
    }

    /// The memory of the indexes of all the tenant's replicas on this member.
    #[inline]
    pub fn index_bytes(&self) -> u64 {
        self.limits.index_bytes.load(Relaxed)
    }

    /// Records the memory of this replica's indexes, without their removed documents. Calls for one replica must not
    /// overlap.
    pub fn note_indexes(&self, bytes: u64) {
        let change = bytes.wrapping_sub(self.own_index_bytes());
        self.note_indexes_in_ledger(bytes);
        self.count_deferred_index_bytes();
        self.limits.index_bytes.fetch_add(change, Relaxed);
        self.signal_excess_of_indexes();
    }

    /// Records that this replica of a site defers the eviction of `backlog` of its `stored` bytes.
    pub fn note_site_backlog(&self, backlog: u64, stored: u64) {
        let backlog_ppm = if backlog == 0 { 0 } else { portion(MILLION, backlog, stored) };
        if self.accounting.backlog_ppm.load(Relaxed) != backlog_ppm {
            self.accounting.backlog_ppm.store(backlog_ppm, Relaxed);
            self.count_deferred_index_bytes();
            self.signal_excess_of_indexes();
        }
    }

    /// Follows a change of the indexes, or of the backlog.
    fn count_deferred_index_bytes(&self) {
        let mut documents = self.accounting.documents.lock();
        let deferred_bytes = portion(self.own_index_bytes(), self.accounting.backlog_ppm.load(Relaxed), MILLION);

        self.limits.deferred_index_bytes.fetch_add(deferred_bytes.wrapping_sub(documents.deferred_bytes), Relaxed);
        documents.deferred_bytes = deferred_bytes;
    }

    /// The part of [`Metrics::index_bytes`] that counts towards the limit now.
    #[inline]
    fn counted_index_bytes(&self) -> u64 {
        self.index_bytes().saturating_sub(self.limits.deferred_index_bytes.load(Relaxed))
    }

    /// Signals to all replicas of the tenant that its indexes exceed their limit. An idle one may have the only
    /// documents to evict.
    pub fn index_limit_exceeded(&self) -> &Signal {
        &self.limits.index_limit_exceeded
    }

    fn signal_excess_of_indexes(&self) {
        if self.beyond_index_limit() > 0 {
            self.index_limit_exceeded().notify();
        }
    }

    /// Whether the tenant's indexes take at most half of their limit. They then also fit with the changes that they
    /// have yet to follow.
    pub fn do_indexes_fit_easily(&self) -> bool {
        self.index_limit() == 0 || self.index_bytes() <= self.index_limit() / 2
    }

    /// Records the number of documents in this replica's indexes, and how many of those keys have a TTL.
    pub fn note_documents(&self, all: u64, with_ttl: u64) {
        let mut documents = self.accounting.documents.lock();
        documents.all = all;
        documents.with_ttl = with_ttl;
        self.count_evictable_documents(&mut documents);
    }

    /// Records whether the group's policy evicts only keys with a TTL.
    pub fn note_volatile_policy(&self, is_volatile: bool) {
        if self.accounting.is_policy_volatile.load(Relaxed) != is_volatile {
            self.accounting.is_policy_volatile.store(is_volatile, Relaxed);
            self.count_evictable_documents(&mut self.accounting.documents.lock());
        }
    }

    /// Follows a change of the documents, or of the policy.
    pub(super) fn count_evictable_documents(&self, documents: &mut Documents) {
        let is_volatile = self.accounting.is_policy_volatile.load(Relaxed);
        let covered = if is_volatile { documents.with_ttl } else { documents.all };
        let evictable = if self.accounting.has_evictable_keys.load(Relaxed) { covered } else { 0 };

        self.limits.evictable_documents.fetch_add(evictable.wrapping_sub(documents.evictable), Relaxed);
        documents.evictable = evictable;
    }

    /// Whether eviction can shrink the tenant's indexes on this member, in any shard.
    pub fn can_evict_documents(&self) -> bool {
        self.limits.evictable_documents.load(Relaxed) > 0
    }

    /// The bytes by which the tenant's indexes exceed their limit.
    #[inline]
    pub(super) fn beyond_index_limit(&self) -> u64 {
        match self.index_limit() {
            0 => 0,
            limit => self.counted_index_bytes().saturating_sub(limit),
        }
    }

    /// Whether this replica's indexes count towards a limit for which it may evict now. They do not count towards a
    /// quota.
    pub fn do_indexes_count_for_eviction(&self) -> bool {
        let has_quota = self.shard_sizes().is_some();
        let exceeds_other_limit = || self.beyond_index_limit() > 0 || self.beyond_other_limits() > 0;
        self.own_index_bytes() > 0 && (!has_quota || exceeds_other_limit())
    }

    /// Whether growing writes have to wait until eviction has shrunk the indexes.
    #[inline]
    pub(super) fn is_index_eviction_behind(&self) -> bool {
        self.beyond_index_limit() > self.index_limit() / SLACK_PARTS && self.excess_documents().is_some()
    }

    /// The number of documents that this replica has to evict for the limit of the indexes, if any. All replicas of the
    /// tenant shrink in proportion.
    pub(super) fn excess_documents(&self) -> Option<u64> {
        let beyond = self.beyond_index_limit();
        if beyond == 0 || !self.evicts() {
            return None;
        }

        let own = *self.accounting.documents.lock();
        (own.evictable > 0).then(|| portion(own.all, beyond + self.index_limit() / AHEAD_PARTS, self.index_bytes()))
    }

    /// The data whose eviction frees this much memory, because the indexes shrink with it.
    pub(super) fn data_part_of(&self, bytes: u64) -> u64 {
        match self.own_index_bytes() {
            0 => bytes,
            indexes => portion(bytes, self.own_data().max(1), self.own_data() + indexes),
        }
    }

    /// Records whether a shard has indexes, while this member has no replica of it.
    pub fn note_fed_indexes(&self, has_indexes: bool) {
        self.accounting.has_fed_indexes.store(has_indexes, Relaxed);
    }

    /// The error for a command that needs memory while [`Metrics::is_memory_used_up`].
    pub fn out_of_memory(&self) -> CmdError {
        if let Some(limit) = self.exceeded_limit() {
            return self.error_of_limit(limit);
        }

        // Below level 8, a member without a replica learns that the leader has reached a limit, but not which one.
        let has_fed_indexes = self.fed_room().is_some() && self.accounting.has_fed_indexes.load(Relaxed);
        if has_fed_indexes && self.index_limit() > 0 {
            return CmdError::new(format!(
                "OOM command not allowed when used memory > 'maxmemory', or when the search indexes use more than 'index-memory' \
                 ({}). 'quorate status' names the limit",
                format_size(self.index_limit())
            ));
        }

        self.error_of_limit(if self.beyond_index_limit() > 0 { DataLimit::IndexMemory } else { DataLimit::Maxmemory })
    }

    /// Whether indexes should spend more time to free the memory of removed documents.
    pub fn is_index_memory_short(&self) -> bool {
        let is_near_limit = self.index_limit() > 0 && self.index_bytes() > self.index_limit() / 100 * NEAR_PERCENT;
        is_near_limit || self.member_exceeds(NEAR_PERCENT) || self.local.headroom().pressure() > Pressure::Low
    }

    fn index_room_of_tenant(&self) -> u64 {
        room_within_margin(self.counted_index_bytes(), self.index_limit())
    }

    fn index_room_of_member(&self) -> u64 {
        let member = self.of_member();
        room_within_margin(member.counted_bytes(), member.effective_maxmemory())
    }

    /// The bytes by which the indexes can grow before they may cause a [shortage](Metrics::index_shortage).
    pub fn index_room(&self) -> u64 {
        self.index_room_of_tenant().min(self.index_room_of_member()).min(self.local.headroom().free_bytes())
    }

    /// Why a rescan has to pause, if it has to.
    pub fn index_shortage(&self) -> Option<IndexShortage> {
        if self.index_room_of_tenant() == 0 {
            return Some(IndexShortage::OfTenant);
        }
        (!self.has_member_room_for_indexes()).then_some(IndexShortage::OfMember)
    }

    /// Whether the member's limits let indexes grow now, whatever the tenant's limit says.
    pub fn has_member_room_for_indexes(&self) -> bool {
        self.index_room_of_member() > 0 && !self.local.headroom().is_exhausted()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_keyspace::Excess;

    use super::*;

    const MB: u64 = 1 << 20;

    fn tenant_with_limit(member: &Arc<Metrics>, limit: u64) -> Arc<Metrics> {
        let tenant = Arc::new(member.for_tenant());
        tenant.set_index_limit(Some(limit));
        tenant
    }

    #[test]
    fn the_limit_applies_to_the_sum_of_a_tenants_replicas() {
        let member = Arc::new(Metrics::default());
        let tenant = tenant_with_limit(&member, 80 * MB);
        let neighbor = tenant_with_limit(&member, 80 * MB);
        let shard = tenant.for_shard();
        tenant.note_indexes(50 * MB);
        neighbor.note_indexes(50 * MB);
        assert!(!tenant.is_memory_used_up());

        shard.note_indexes(35 * MB);
        assert!(tenant.is_memory_used_up() && shard.is_memory_used_up() && !neighbor.is_memory_used_up());
        assert!(shard.out_of_memory().text().contains("index-memory"));
        assert!(member.memory_accounts().contains(&("indexes", 135 * MB)));
        assert_eq!(shard.index_shortage(), None);

        shard.note_indexes(41 * MB);
        assert_eq!(shard.index_shortage(), Some(IndexShortage::OfTenant));
        shard.note_indexes(0);
        assert!(!tenant.is_memory_used_up());
    }

    #[test]
    fn a_cache_evicts_the_part_of_its_documents_by_which_its_indexes_are_too_large() {
        let tenant = tenant_with_limit(&Arc::default(), 90 * MB);
        tenant.note_evictable(true);
        tenant.note_data(10 * MB);
        tenant.note_indexes(100 * MB);
        tenant.note_documents(1000, 0);

        assert!(!tenant.is_memory_used_up() && tenant.is_eviction_behind());
        assert_eq!(tenant.excess(), Some(Excess::Documents(101)));
    }

    #[test]
    fn no_shard_evicts_documents_for_what_another_one_has_merged() {
        let tenant = tenant_with_limit(&Arc::default(), 100 * MB);
        let shard = tenant.for_shard();
        for replica in [&*tenant, &shard] {
            replica.note_evictable(true);
            replica.note_indexes(50 * MB);
            replica.note_documents(1000, 0);
        }

        shard.note_site_backlog(10 * MB, 20 * MB);
        shard.note_indexes(100 * MB);
        assert_eq!([tenant.excess(), shard.excess()], [None, None]);
        assert_eq!(tenant.index_shortage(), None);

        shard.note_site_backlog(0, 20 * MB);
        assert!(tenant.excess().is_some() && shard.excess().is_some());
    }

    #[test]
    fn a_volatile_cache_rejects_writes_unless_a_document_in_some_shard_has_a_ttl() {
        let tenant = tenant_with_limit(&Arc::default(), 90 * MB);
        let shard = tenant.for_shard();
        for replica in [&*tenant, &shard] {
            replica.note_volatile_policy(true);
            replica.note_indexes(50 * MB);
            replica.note_documents(1000, 0);
        }
        shard.note_evictable(true);
        assert!(tenant.is_memory_used_up() && shard.is_memory_used_up());
        assert_eq!(shard.excess(), None);

        shard.note_documents(1000, 500);
        assert!(!tenant.is_memory_used_up() && !tenant.is_eviction_behind());
        assert_eq!([tenant.excess(), shard.excess()], [None, Some(Excess::Documents(101))]);
    }

    #[test]
    fn indexes_count_towards_maxmemory_and_shrink_with_the_data() {
        let member = Metrics::default();
        member.memory_limit.set(320_000);
        member.note_evictable(true);
        // With an overhead, the count follows the accounts.
        member.overhead.set(1);
        member.note_data(100_000);
        assert_eq!(member.excess_memory(), 0);

        member.note_indexes(300_000);
        assert_eq!(member.excess_memory(), (80_000 + 320) / 4);
        assert_eq!(member.index_shortage(), Some(IndexShortage::OfMember));
    }
}
