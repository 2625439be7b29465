//! The memory of search indexes, and a tenant's limit for it.
//!
//! Each replica builds its own indexes, and their sizes differ. So the quota cannot count them. They count towards the member's limits
//! like data, and their sum over a tenant's replicas on this member has its own limit, `--index-memory`.

use std::sync::atomic::Ordering::Relaxed;

use quorate_keyspace::CmdError;

use super::Metrics;
use super::memory::{AHEAD_PARTS, NEAR_PERCENT, SLACK_PARTS};
use super::process::format_size;
use crate::headroom::Pressure;

/// A rescan pauses beyond a limit by one of this many parts. The margin lets a restarted member rebuild indexes that were at their
/// limit.
const MARGIN_PARTS: u64 = 8;

/// Why a replica must not add more of its keys to an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexShortage {
    /// The tenant's indexes are far beyond its `--index-memory`.
    OfTenant,
    /// The member is far beyond `maxmemory`, or about to reach its `memory-limit`.
    OfMember,
}

impl IndexShortage {
    /// The cause and the remedy, for clients and operators.
    pub fn explanation(self) -> &'static str {
        match self {
            Self::OfTenant => {
                "the tenant's indexes exceed its index-memory. Drop an index, delete documents, or raise index-memory"
            }
            Self::OfMember => {
                "the member lacks memory. Drop an index, delete keys, or raise maxmemory and memory-limit"
            }
        }
    }
}

/// `bytes` times `part / whole`, rounded up.
fn portion(bytes: u64, part: u64, whole: u64) -> u64 {
    let scaled = (u128::from(bytes) * u128::from(part)).div_ceil(whole.max(1).into());
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

fn is_far_beyond(bytes: u64, limit: u64) -> bool {
    limit > 0 && bytes > limit.saturating_add(limit / MARGIN_PARTS)
}

impl Metrics {
    /// Applies the limit in the tenant's catalog record.
    pub fn set_index_limit(&self, bytes: Option<u64>) {
        self.limits.index_limit.store(bytes.unwrap_or(0), Relaxed);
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

    /// Records the memory of this replica's indexes, without their removed documents. Calls for one replica must not overlap.
    pub fn note_indexes(&self, bytes: u64) {
        self.limits.index_bytes.fetch_add(bytes.wrapping_sub(self.own_index_bytes()), Relaxed);
        self.note_indexes_in_ledger(bytes);
    }

    /// The bytes by which the tenant's indexes exceed their limit.
    #[inline]
    pub(super) fn beyond_index_limit(&self) -> u64 {
        match self.index_limit() {
            0 => 0,
            limit => self.index_bytes().saturating_sub(limit),
        }
    }

    /// Whether growing writes have to wait until eviction has shrunk the indexes.
    #[inline]
    pub(super) fn is_index_eviction_behind(&self) -> bool {
        self.beyond_index_limit() > self.index_limit() / SLACK_PARTS && self.own_index_bytes() > 0
    }

    /// The data that this replica has to evict for the limit of the indexes. All replicas of the tenant shrink in proportion.
    pub(super) fn data_beyond_index_limit(&self) -> u64 {
        let beyond = self.beyond_index_limit();
        if beyond == 0 || self.own_index_bytes() == 0 {
            return 0;
        }

        let data = self.own_data().max(self.own_flash_data());
        portion(beyond + self.index_limit() / AHEAD_PARTS, data, self.index_bytes())
    }

    /// The data whose eviction frees this much memory, because the indexes shrink with it.
    pub(super) fn data_part_of(&self, bytes: u64) -> u64 {
        match self.own_index_bytes() {
            0 => bytes,
            indexes => portion(bytes, self.own_data().max(1), self.own_data() + indexes),
        }
    }

    /// The error for a command that needs memory while [`Metrics::is_memory_used_up`].
    pub fn out_of_memory(&self) -> CmdError {
        if self.beyond_index_limit() == 0 {
            return CmdError::OUT_OF_MEMORY;
        }
        CmdError::new(format!(
            "OOM command not allowed when the search indexes use more than 'index-memory' ({}). Drop an index, delete documents, \
             or raise the limit",
            format_size(self.index_limit())
        ))
    }

    /// Whether indexes should spend more time to free the memory of removed documents.
    pub fn is_index_memory_short(&self) -> bool {
        let is_near_limit = self.index_limit() > 0 && self.index_bytes() > self.index_limit() / 100 * NEAR_PERCENT;
        is_near_limit || self.member_exceeds(NEAR_PERCENT) || self.local.headroom().pressure() > Pressure::Low
    }

    /// Why a rescan has to pause, if it has to.
    pub fn index_shortage(&self) -> Option<IndexShortage> {
        if is_far_beyond(self.index_bytes(), self.index_limit()) {
            return Some(IndexShortage::OfTenant);
        }

        let member = self.of_member();
        let is_overfull = is_far_beyond(member.counted_bytes(), member.effective_maxmemory());
        (is_overfull || self.local.headroom().is_exhausted()).then_some(IndexShortage::OfMember)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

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
        let (tenant, neighbor) = (tenant_with_limit(&member, 80 * MB), tenant_with_limit(&member, 80 * MB));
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
    fn a_cache_evicts_the_part_of_its_data_by_which_its_indexes_are_too_large() {
        let tenant = tenant_with_limit(&Arc::default(), 90 * MB);
        tenant.note_evictable(true);
        tenant.note_data(10 * MB);
        tenant.note_indexes(100 * MB);

        assert!(!tenant.is_memory_used_up() && tenant.is_eviction_behind());
        assert_eq!(tenant.excess_memory() / (MB / 10), 10);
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
