//! Decides whether a member has reached `maxmemory`, or a tenant its quota, and how much to evict.
//!
//! The member's limit applies to all tenants together; `ledger.rs` says which bytes count. The quota of a tenant
//! applies to the size of its data alone (`quota.rs`).
//!
//! A replica with flash reports only the data that is in memory. All its data counts towards the quota and
//! `flash-max-bytes`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use quorate_keyspace::Excess;
use quorate_raft::Signal;

use crate::memory::figures::Accounting;
use crate::memory::outcomes::{Deferred, Room, SWEEP_PERCENT};
use crate::memory::policy::Pressure;
use crate::metrics::Metrics;
use crate::metrics::process::format_size;

/// A member that uses more than this percentage of `maxmemory` is near its limit.
pub(super) const NEAR_PERCENT: u64 = 90;

/// Eviction frees one of this many parts of `maxmemory` ahead of time, so that one entry makes room for many writes.
pub(super) const AHEAD_PARTS: u64 = 1000;
/// Writes do not wait for eviction until a member exceeds `maxmemory` by one of this many parts.
pub(super) const SLACK_PARTS: u64 = 50;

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

    /// The bytes that sites defer: on a member those of all replicas, otherwise those of this one.
    pub fn deferred_bytes(&self) -> u64 {
        match self.shard_sizes() {
            None => self.of_member().accounting.deferred_heap.total(),
            Some(_) => self.accounting.deferred_stored.own(),
        }
    }

    /// Records the data that this replica could evict, but for an import or the tombstones of its site. Only its own
    /// tenant gets `-OOM` for that.
    pub fn note_paused_data(&self, bytes: u64) {
        if self.shard_sizes().is_none() {
            self.note(|metrics| &metrics.accounting.paused_data, bytes);
        }
    }

    /// Records whether the group's policy allows to evict any key.
    pub fn note_evictable(&self, has_keys: bool) {
        if self.accounting.has_evictable_keys.swap(has_keys, Relaxed) == has_keys {
            return;
        }

        self.count_evictable_documents(&mut self.accounting.documents.lock());
        if let Some(member) = self.limiting_member() {
            member.accounting.evictable_shards.fetch_add(if has_keys { 1 } else { u64::MAX }, Relaxed);
        }
    }

    /// Metrics that account for the memory of a further shard of this tenant.
    #[must_use]
    pub fn for_shard(self: &Arc<Self>) -> Self {
        let mut shard = self.member.as_ref().unwrap_or(self).for_tenant();
        shard.accounting.shares_limit = self.member.is_none();
        shard.accounting.shard_sizes = self.accounting.shard_sizes.for_sibling();
        shard.accounting.stored_sizes = self.accounting.stored_sizes.for_sibling();
        shard.limits = self.limits.clone();
        shard.local = self.local.clone();
        shard
    }

    /// Sets the size down to which this shard has to shrink while its tenant exceeds the quota. `None`: to the quota
    /// itself.
    pub fn set_share(&self, bytes: Option<u64>) {
        self.accounting.share.store(bytes.map_or(0, |bytes| bytes.max(1)), Relaxed);
    }

    /// The limit, or this shard's part of it.
    fn own_limit(&self) -> u64 {
        match self.accounting.share.load(Relaxed) {
            0 => self.memory_limit.get(),
            share => share.min(self.memory_limit.get()),
        }
    }

    fn limiting_member(&self) -> Option<&Self> {
        self.member.as_deref().filter(|_| self.accounting.shares_limit)
    }

    /// Whether this group, or for a member any shard of `default`, can evict a key.
    pub(super) fn has_evictable_keys(&self) -> bool {
        self.accounting.has_evictable_keys.load(Relaxed) || self.accounting.evictable_shards.load(Relaxed) > 0
    }

    /// Whether the member could allocate this many more bytes below `maxmemory`.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        let member = self.of_member();
        bytes == 0 || !(1..member.allocated_bytes() + bytes).contains(&member.effective_maxmemory())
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

    /// The bytes beyond `flash-max-bytes`. Replicas without flash cannot reduce them, so they ignore them.
    #[inline]
    pub(super) fn beyond_flash_limit(&self) -> u64 {
        match (self.own_flash_data() > 0).then(|| self.flash_data()) {
            Some((data, limit @ 1..)) => {
                data.saturating_sub(limit + self.of_member().accounting.deferred_stored.total())
            }
            _ => 0,
        }
    }

    /// Sets how much memory the data and the indexes of this replica may take, so that the other members with a replica
    /// can hold theirs.
    pub fn set_peer_limit(&self, bytes: Option<u64>) {
        self.accounting.peer_limit.store(bytes.map_or(0, |bytes| bytes.max(1)), Relaxed);
    }

    /// The bytes beyond that limit, or beyond `flash-max-bytes`.
    #[inline]
    pub(super) fn beyond_other_limits(&self) -> u64 {
        match self.accounting.peer_limit.load(Relaxed) {
            0 => self.beyond_flash_limit(),
            limit => {
                let beyond_peer = (self.own_data() + self.own_index_bytes()).saturating_sub(limit);
                self.data_part_of(beyond_peer).max(self.beyond_flash_limit())
            }
        }
    }

    /// Records whether this member votes.
    pub fn set_voter(&self, votes: bool) {
        self.accounting.is_learner.store(!votes, Relaxed);
    }

    /// Whether eviction can make room for this member.
    pub(super) fn evicts(&self) -> bool {
        self.accounting.has_evictable_keys.load(Relaxed) && !self.accounting.is_learner.load(Relaxed)
    }

    /// The bytes that count beyond `maxmemory`.
    #[inline]
    fn beyond_limit(&self) -> u64 {
        match self.beyond_limit_with_deferred() {
            0 => 0,
            bytes => bytes.saturating_sub(self.deferred_bytes().min(self.most_deferred_bytes())),
        }
    }

    /// A site defers eviction only as far as its member can hold the data.
    fn most_deferred_bytes(&self) -> u64 {
        let Some(capacity) = self.local.headroom().capacity() else { return u64::MAX };
        match self.shard_sizes() {
            None => capacity.saturating_sub(self.of_member().memory_limit.get()),
            Some(_) => self.deferred_bytes().saturating_sub(self.member_data().saturating_sub(capacity)),
        }
    }

    fn beyond_limit_with_deferred(&self) -> u64 {
        if let Some(member) = self.limiting_member() {
            return member.beyond_limit_with_deferred();
        }
        let limit = self.memory_limit.get();
        if limit == 0 {
            return 0;
        }
        let Some(sizes) = self.shard_sizes() else {
            return self.counted_bytes().saturating_sub(limit.saturating_add(self.accounting.excess.total()));
        };
        // A member without a replica leaves the decision to the leader.
        let own = if self.is_enforced() || self.own_data() > 0 { sizes.own() } else { 0 };
        // A share is older than the last write or move, so it never decides alone.
        let all = if self.accounting.share.load(Relaxed) == 0 { own } else { sizes.total() };
        own.saturating_sub(self.own_limit()).min(all.saturating_sub(limit))
    }

    /// Whether this replica would be within its limits if nothing was deferred.
    pub fn fits_without_deferring(&self) -> bool {
        let (flash_data, flash_limit) = self.flash_data();
        self.beyond_limit_with_deferred() == 0
            && (self.own_flash_data() == 0 || !(1..flash_data).contains(&flash_limit))
    }

    /// The bytes of data that eviction should free; 0 if there is room, or no key to evict.
    pub fn excess_memory(&self) -> u64 {
        if !self.evicts() {
            return 0;
        }

        let with_ahead = |beyond: u64| if beyond == 0 { 0 } else { beyond + self.own_limit() / AHEAD_PARTS };
        let of_limit = with_ahead(self.beyond_limit());
        // Indexes count towards `maxmemory`, but not towards a quota.
        let of_limit = if self.shard_sizes().is_none() { self.data_part_of(of_limit) } else { of_limit };

        let shards = self.limiting_member().map_or(1, |member| member.accounting.evictable_shards.load(Relaxed).max(1));
        of_limit.max(with_ahead(self.beyond_other_limits())).div_ceil(shards)
    }

    /// What eviction should remove next, if anything: first [the excess memory](Metrics::excess_memory), and then the
    /// documents that exceed the limit of the indexes.
    pub fn excess(&self) -> Option<Excess> {
        match self.excess_memory() {
            0 => self.excess_documents().map(Excess::Documents),
            bytes => Some(Excess::Bytes(bytes)),
        }
    }

    /// Whether commands that need memory have to wait for eviction.
    #[inline]
    pub fn is_eviction_behind(&self) -> bool {
        let exceeds_slack = || self.beyond_limit().max(self.beyond_other_limits()) > self.own_limit() / SLACK_PARTS;
        let is_behind = || self.evicts() && (exceeds_slack() || self.is_index_eviction_behind());
        self.fed_room().map_or_else(is_behind, |room| room == Room::Evicting)
    }

    /// The room of this member's own replica, for members that have none.
    pub fn room(&self) -> Room {
        match () {
            () if self.exceeds_limits() => Room::UsedUp,
            () if self.fed_room().is_none() && self.is_eviction_behind() => Room::Evicting,
            () => Room::Enough,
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

    /// Whether a limit on data is exceeded, and eviction cannot help. That can be `maxmemory`, the quota,
    /// `memory-limit`, `flash-max-bytes`, `index-memory` or the [limit of other members](Metrics::set_peer_limit).
    pub fn is_memory_used_up(&self) -> bool {
        self.fed_room().map_or_else(|| self.exceeds_limits(), |room| room == Room::UsedUp)
    }

    fn exceeds_limits(&self) -> bool {
        self.exceeds_maxmemory()
            || self.is_process_full()
            || self.beyond_other_limits() > 0 && !self.has_evictable_keys()
            || self.beyond_index_limit() > 0 && !self.can_evict_documents()
    }

    pub(super) fn exceeds_maxmemory(&self) -> bool {
        let Some(member) = self.member.as_deref() else { return self.exceeds_by_more_than(0) };
        if self.accounting.shares_limit {
            return member.exceeds_by_more_than(0);
        }
        self.exceeds_by_more_than(0) || member.exceeds_by_more_than(member.accounting.paused_data.total())
    }

    pub(super) fn exceeds_by_more_than(&self, bytes: u64) -> bool {
        let is_used_up = !self.has_evictable_keys() && self.beyond_limit() > bytes;
        if is_used_up {
            self.accounting.was_exceeded.store(true, Relaxed);
        }
        is_used_up
    }

    /// A warning for operators, if the floor of its cache keeps this member above `maxmemory`.
    pub fn floor_warning(&self) -> Option<String> {
        (self.bytes_beyond_floor() > 0).then(|| {
            let [limit, unexplained, clients] =
                [self.memory_limit.get(), self.unexplained_bytes(), self.local_bytes()].map(format_size);
            format!(
                "this member exceeds maxmemory ({limit}), and eviction has stopped at its floor: {unexplained} are unexplained, \
                 and clients take {clients}. Writes work. Set maxmemory-clients; if unexplained memory stays, restart the member \
                 and report this bug"
            )
        })
    }

    /// A warning for operators, if this member is at or near `maxmemory`.
    pub fn memory_warning(&self) -> Option<String> {
        self.limit_warning().or_else(|| self.floor_warning()).or_else(|| self.process_limit_warning())
    }

    fn limit_warning(&self) -> Option<String> {
        let used = self.counted_bytes();
        let limit = self.memory_limit.get();
        if limit == 0 || self.has_evictable_keys() || used <= limit / 100 * NEAR_PERCENT {
            return None;
        }
        let (state, effect) = if used > limit { ("has reached", "rejects") } else { ("is near", "will reject") };
        Some(format!(
            "this member {state} maxmemory ({} of {}) and {effect} commands that need memory; reads and deletions \
             work: delete keys or raise maxmemory",
            format_size(used),
            format_size(limit)
        ))
    }

    /// Samples the memory. Logs when the member reaches its limit, and when it is no longer near it.
    pub(crate) fn watch_memory(&self, now_ms: u64) {
        let used = self.counted_memory(self.refresh_memory());
        if self.measures_process() {
            self.note_unexplained();
            self.watch_process_limit();
            if self.member_exceeds(SWEEP_PERCENT) || self.local.headroom().pressure() > Pressure::Low {
                self.accounting.pressure.notify();
            }
        }

        let is_exceeded = self.is_memory_used_up();
        let maxmemory = self.memory_limit.get();
        let was_exceeded = self.accounting.was_exceeded.swap(false, Relaxed);
        let mut history = self.accounting.history.lock();
        let passed_ms = history.exceeded_at_ms.map_or(0, |then_ms| now_ms.saturating_sub(then_ms));
        history.exceeded_at_ms = is_exceeded.then_some(now_ms);
        history.total_ms += passed_ms;
        history.current_ms = if is_exceeded { history.current_ms + passed_ms } else { 0 };
        let was_reported = history.is_reported;
        let is_reported = was_exceeded || was_reported && self.limit_warning().is_some();
        history.is_reported = is_reported;
        drop(history);
        if is_reported == was_reported || !self.client_lines.admits() {
            return;
        }
        if is_reported {
            tracing::warn!(
                used,
                maxmemory,
                "reached maxmemory: rejecting commands that need memory; delete keys or raise maxmemory"
            );
        } else {
            tracing::info!(used, maxmemory, "memory use is well below maxmemory again");
        }
    }

    /// Milliseconds above `maxmemory`: in total, and since the member last reached it.
    pub fn time_over_memory_limit(&self) -> (u64, u64) {
        let history = self.accounting.history.lock();
        (history.total_ms, history.current_ms)
    }

    pub(crate) fn reset_memory(&self) {
        self.accounting.history.lock().total_ms = 0;
    }
}
