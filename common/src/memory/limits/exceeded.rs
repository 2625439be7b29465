//! Names the limit for which a member rejects commands that need memory.
//!
//! `verdict.rs` decides *whether* a limit is exceeded, for each command. This module finds out *which* one, and only
//! for an error. `maxmemory` keeps the text of Redis. Below [`level::NAMED_LIMITS`], all limits but `index-memory` have
//! that text, too.

use std::sync::atomic::Ordering::Relaxed;

use quorate_keyspace::{CmdError, Level, level};

use crate::memory::figures::Naming;
use crate::memory::outcomes::DataLimit;
use crate::metrics::Metrics;
use crate::metrics::process::format_size;

impl Metrics {
    /// Records the feature level of this shard.
    #[inline]
    pub(super) fn note_level(&self, level: Level) {
        self.accounting.naming.is_on.store(level >= level::NAMED_LIMITS, Relaxed);
    }

    /// Records which limit the leader has reached, for a member without a replica.
    #[doc(hidden)]
    pub fn note_fed_limit(&self, limit: DataLimit) {
        self.accounting.naming.fed_limit.store(limit as u8, Relaxed);
    }

    /// The limit that is exceeded while [`Metrics::is_memory_used_up`]. `None` below [`level::NAMED_LIMITS`].
    #[doc(hidden)]
    pub fn exceeded_limit(&self) -> Option<DataLimit> {
        let Naming { is_on, fed_limit } = &self.accounting.naming;
        if !is_on.load(Relaxed) {
            return None;
        }
        if self.fed_room().is_some() {
            return DataLimit::of(fed_limit.load(Relaxed));
        }
        Some(self.own_exceeded_limit())
    }

    /// The limit that this member's own figures exceed. If there are several, the tenant's own come first.
    fn own_exceeded_limit(&self) -> DataLimit {
        if self.exceeds_index_limit() {
            return DataLimit::IndexMemory;
        }
        if !self.is_of_default() && self.exceeds_by_more_than(0) {
            return DataLimit::Quota;
        }
        if self.exceeds_maxmemory() {
            return DataLimit::Maxmemory;
        }
        if self.exceeds_other_limits() {
            return if self.beyond_flash_limit() > 0 { DataLimit::Flash } else { DataLimit::OtherMember };
        }

        // The excess may have ended since the caller has looked. The error must not name a limit that is not set.
        let has_maxmemory = self.of_member().memory_limit.get() > 0;
        if self.is_process_full() || !has_maxmemory { DataLimit::MemoryLimit } else { DataLimit::Maxmemory }
    }

    /// The error for a command that needs memory while this limit is exceeded.
    pub(super) fn error_of_limit(&self, limit: DataLimit) -> CmdError {
        match limit {
            DataLimit::Maxmemory => CmdError::OUT_OF_MEMORY,
            // The tenant's clients see its quota as `maxmemory`, so Redis' text comes first.
            DataLimit::Quota => CmdError::new(format!(
                "{} That is the tenant's quota. Delete data, or ask for a larger quota",
                CmdError::OUT_OF_MEMORY.text()
            )),
            DataLimit::MemoryLimit => CmdError::fixed(
                "OOM command not allowed when a member has as much data as its 'memory-limit' allows. Delete keys, or add memory",
            ),
            DataLimit::OtherMember => CmdError::fixed(
                "OOM command not allowed when another member's 'memory-limit' allows no more data. Delete keys, or add memory \
                 to the member that 'quorate status' names",
            ),
            DataLimit::Flash => CmdError::fixed(
                "OOM command not allowed when the data with flash exceeds 'flash-max-bytes'. Delete keys, or raise the limit",
            ),
            DataLimit::IndexMemory => CmdError::new(format!(
                "OOM command not allowed when the search indexes use more than 'index-memory' ({}). Drop an index, delete \
                 documents, or raise the limit",
                format_size(self.index_limit())
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::memory::Room;

    const MB: u64 = 1 << 20;

    fn tenant_at(level: Level) -> Metrics {
        let tenant = Arc::new(Metrics::default()).for_tenant();
        tenant.note_level(level);
        tenant
    }

    #[test]
    fn flash_and_other_members_are_named_from_their_level_on() {
        for (level, is_named) in [(level::NAMED_LIMITS - 1, false), (level::NAMED_LIMITS, true)] {
            let with_flash = tenant_at(level);
            with_flash.of_member().set_flash_limit(MB);
            with_flash.note_flash_data(2 * MB);

            let with_small_peer = tenant_at(level);
            with_small_peer.set_peer_limit(Some(MB));
            with_small_peer.note_data(2 * MB);

            for (tenant, name) in [(with_flash, "'flash-max-bytes'"), (with_small_peer, "another member's")] {
                assert!(tenant.is_memory_used_up());
                assert_eq!(tenant.out_of_memory().text().contains(name), is_named);
                assert_eq!(tenant.out_of_memory() == CmdError::OUT_OF_MEMORY, !is_named);
            }
        }
    }

    #[test]
    fn a_member_without_a_replica_names_the_limit_of_the_leader() {
        let tenant = tenant_at(level::NAMED_LIMITS);
        tenant.set_fed_room(Some(Room::UsedUp));
        assert_eq!(tenant.out_of_memory(), CmdError::OUT_OF_MEMORY);

        tenant.note_fed_limit(DataLimit::Quota);
        assert!(tenant.out_of_memory().text().contains("quota"));
    }
}
