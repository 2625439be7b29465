//! Decides what an exceeded limit means: how much to evict, and the [`Room`] for commands that need memory.
//!
//! | beyond a limit by | with keys to evict | without |
//! |---|---|---|
//! | nothing | `Enough` | `Enough` |
//! | up to the [slack](SLACK_PARTS) | `Enough`, while eviction runs | `UsedUp` |
//! | more | `Evicting` | `UsedUp` |
//!
//! The exceptions:
//!
//! * Only voters cause evictions, so the clients of a learner never wait for one.
//! * A tenant other than `default` evicts nothing for `maxmemory`. It gets `-OOM` if `default` cannot make room.
//! * A [full process](Metrics::is_process_full) means `UsedUp`, even with keys to evict.
//! * A member without a replica is *fed*, and follows the room that the leader reports.

use std::sync::atomic::Ordering::Relaxed;

use quorate_keyspace::Excess;

use super::maxmemory::{AHEAD_PARTS, SLACK_PARTS};
use super::role::Role;
use crate::memory::outcomes::Room;
use crate::metrics::Metrics;

// Who can evict.
impl Metrics {
    /// Records whether the group's policy allows to evict any key.
    pub fn note_evictable(&self, has_keys: bool) {
        let had_keys = self.accounting.has_evictable_keys.swap(has_keys, Relaxed);
        if had_keys == has_keys {
            return;
        }

        self.count_evictable_documents(&mut self.accounting.documents.lock());
        if let Role::ShardOfDefault { member } = self.role() {
            let shards = &member.accounting.evictable_shards;
            if has_keys {
                shards.fetch_add(1, Relaxed);
            } else {
                shards.fetch_sub(1, Relaxed);
            }
        }
    }

    /// Records the data that this replica could evict, but for an import or the tombstones of its site. Only its own
    /// tenant gets `-OOM` for that.
    pub fn note_paused_data(&self, bytes: u64) {
        if self.is_of_default() {
            self.note(|metrics| &metrics.accounting.paused_data, bytes);
        }
    }

    /// Records whether this member votes.
    pub fn set_voter(&self, votes: bool) {
        self.accounting.is_learner.store(!votes, Relaxed);
    }

    /// Whether this group, or for a member any shard of `default`, can evict a key.
    pub(super) fn has_evictable_keys(&self) -> bool {
        self.accounting.has_evictable_keys.load(Relaxed) || self.accounting.evictable_shards.load(Relaxed) > 0
    }

    /// Whether this replica evicts keys for this member's limits.
    pub(super) fn evicts(&self) -> bool {
        self.accounting.has_evictable_keys.load(Relaxed) && !self.accounting.is_learner.load(Relaxed)
    }
}

// How much to evict.
impl Metrics {
    /// What eviction should remove next, if anything: first [the excess memory](Metrics::excess_memory), and then the
    /// documents that exceed the limit of the indexes.
    pub fn excess(&self) -> Option<Excess> {
        match self.excess_memory() {
            0 => self.excess_documents().map(Excess::Documents),
            bytes => Some(Excess::Bytes(bytes)),
        }
    }

    /// The bytes of data that eviction should free; 0 if there is room, or no key to evict.
    pub fn excess_memory(&self) -> u64 {
        if !self.evicts() {
            return 0;
        }

        let with_ahead = |beyond: u64| if beyond == 0 { 0 } else { beyond + self.own_limit() / AHEAD_PARTS };
        let for_limit = with_ahead(self.beyond_limit());
        // Indexes count towards `maxmemory`, but not towards a quota.
        let for_limit = if self.is_of_default() { self.data_part_of(for_limit) } else { for_limit };
        let for_other_limits = with_ahead(self.beyond_other_limits());

        // All shards of `default` see the member's excess, so each evicts only its part.
        let shards = match self.role() {
            Role::ShardOfDefault { member } => member.accounting.evictable_shards.load(Relaxed).max(1),
            Role::Member | Role::OtherTenant { .. } => 1,
        };
        for_limit.max(for_other_limits).div_ceil(shards)
    }
}

// Whether commands that need memory may run.
impl Metrics {
    /// Whether a limit on data is exceeded, and eviction cannot help. That can be `maxmemory`, the quota,
    /// `memory-limit`, `flash-max-bytes`, `index-memory` or the [limit of other members](Metrics::set_peer_limit).
    pub fn is_memory_used_up(&self) -> bool {
        match self.fed_room() {
            Some(room) => room == Room::UsedUp,
            None => self.exceeds_limits(),
        }
    }

    /// Whether commands that need memory have to wait for eviction.
    #[inline]
    pub fn is_eviction_behind(&self) -> bool {
        if let Some(room) = self.fed_room() {
            return room == Room::Evicting;
        }

        let exceeds_slack = || self.beyond_limit().max(self.beyond_other_limits()) > self.own_limit() / SLACK_PARTS;
        self.evicts() && (exceeds_slack() || self.is_index_eviction_behind())
    }

    /// The room of this member's own replica, for members that have none.
    pub fn room(&self) -> Room {
        if self.exceeds_limits() {
            Room::UsedUp
        } else if self.fed_room().is_none() && self.is_eviction_behind() {
            Room::Evicting
        } else {
            Room::Enough
        }
    }

    /// Lets the room of another member decide, or this member's own again.
    pub fn set_fed_room(&self, room: Option<Room>) {
        self.accounting.fed_room.store(room.map_or(0, |room| room as u8), Relaxed);
    }

    /// The room that was set with [`Metrics::set_fed_room`].
    #[inline]
    pub fn fed_room(&self) -> Option<Room> {
        Room::of(self.accounting.fed_room.load(Relaxed))
    }

    /// Whether this member's own figures exceed a limit, and eviction cannot help. `exceeded.rs` has the same tests.
    fn exceeds_limits(&self) -> bool {
        self.exceeds_maxmemory() || self.is_process_full() || self.exceeds_other_limits() || self.exceeds_index_limit()
    }

    /// Whether `maxmemory` or the tenant's quota is exceeded, and eviction cannot help.
    pub(super) fn exceeds_maxmemory(&self) -> bool {
        match self.role() {
            Role::Member => self.exceeds_by_more_than(0),
            Role::ShardOfDefault { member } => member.exceeds_by_more_than(0),
            Role::OtherTenant { member } => {
                let exceeds_quota = self.exceeds_by_more_than(0);
                // `default` is going to evict its paused data, so other tenants get no `-OOM` for that.
                exceeds_quota || member.exceeds_by_more_than(member.accounting.paused_data.total())
            }
        }
    }

    /// Whether more than these bytes are beyond [the limit](Metrics::beyond_limit), and no key can be evicted. Records
    /// that for the log, whose samples could miss it.
    pub(super) fn exceeds_by_more_than(&self, bytes: u64) -> bool {
        let is_used_up = !self.has_evictable_keys() && self.beyond_limit() > bytes;
        if is_used_up {
            self.accounting.was_exceeded.store(true, Relaxed);
        }
        is_used_up
    }

    /// Whether one of the [other limits](Metrics::beyond_other_limits) is exceeded, and no key can be evicted.
    #[inline]
    pub(super) fn exceeds_other_limits(&self) -> bool {
        self.beyond_other_limits() > 0 && !self.has_evictable_keys()
    }

    /// Whether `index-memory` is exceeded, and no document can be evicted.
    #[inline]
    pub(super) fn exceeds_index_limit(&self) -> bool {
        self.beyond_index_limit() > 0 && !self.can_evict_documents()
    }
}
