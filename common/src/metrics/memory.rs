//! Decides whether a member has reached `maxmemory`.
//!
//! The limit applies to the bytes that are allocated, except for those that background work holds temporarily: removed
//! values that wait to be freed, old values in the view of a checkpoint, a backup or a snapshot, and a snapshot that is
//! arriving. So a deletion makes room at once, as in Redis, which does not count the memory of its child processes.
//!
//! The allocator cannot tell these bytes from others. While such work runs, the count therefore starts from the last
//! sample without it, and follows the estimated size of the data.
//!
//! With an eviction policy, the member's overhead is left out as well. What an empty member needs would take a large part
//! of a small cache. And each eviction adds an entry to the log, which would cause the next. The count then also follows the
//! size of the data, and is corrected only when the allocator's differs noticeably: buffers that come and go evict no keys.
//!
//! The quota of a tenant applies to the size of its data alone (`quota.rs`). The member's limit applies to all tenants together.
//!
//! A replica with flash reports only the data that is in memory. All its data counts towards the quota and `flash-max-bytes`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};

use parking_lot::Mutex;
use quorate_raft::Signal;

use super::process::format_size;
use super::shard_sizes::ShardSizes;
use super::{Metrics, allocator};

/// A member that uses more than this percentage of `maxmemory` is near its limit.
const NEAR_PERCENT: u64 = 90;
/// Above this percentage of `maxmemory`, replicas with flash unload keys even within their budgets.
pub const SWEEP_PERCENT: u64 = 85;

/// Eviction frees one of this many parts of `maxmemory` ahead of time, so that one entry makes room for many writes.
const AHEAD_PARTS: u64 = 1000;
/// Writes do not wait for eviction until a member exceeds `maxmemory` by one of this many parts.
const SLACK_PARTS: u64 = 50;

/// With an eviction policy, the count may differ from the allocator's by one of this many parts of `maxmemory`, or by
/// [`TOLERANCE_BYTES`] if that is more.
const TOLERANCE_PARTS: u64 = 200;
const TOLERANCE_BYTES: u64 = 1 << 20;

/// Number of [`Hold`]s. Global, like the allocator.
static HOLDS: AtomicUsize = AtomicUsize::new(0);

/// Exists as long as background work holds data that may no longer be part of the state.
pub struct Hold(());

impl Default for Hold {
    fn default() -> Self {
        HOLDS.fetch_add(1, SeqCst);
        Self(())
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        HOLDS.fetch_sub(1, SeqCst);
    }
}

/// Whether a member's clients may call commands that need memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    /// They may.
    Enough = 1,
    /// They have to wait for eviction.
    Evicting,
    /// They get `-OOM`.
    UsedUp,
}

impl Room {
    /// The inverse of `as u8`.
    pub fn of(number: u8) -> Option<Self> {
        [Self::Enough, Self::Evicting, Self::UsedUp].get(usize::from(number).checked_sub(1)?).copied()
    }
}

/// The state behind the decision.
#[derive(Debug, Default)]
pub(super) struct Accounting {
    /// The estimated size of the data; for a member, with that of all tenants.
    data: AtomicU64,
    /// The part of it that is not another tenant's.
    own_data: AtomicU64,
    /// Allocated bytes minus `data`, at the last sample without a [`Hold`].
    rest: AtomicI64,
    /// `data` at that sample.
    sampled_data: AtomicU64,
    /// With an eviction policy: the bytes in addition to `data`, at the last correction.
    correction: AtomicI64,
    /// The group's policy allows to evict some key.
    has_evictable_keys: AtomicBool,
    /// These are of a shard of `default`, whose limit is the member's.
    pub(super) shares_limit: bool,
    /// For a shard of another tenant: its part of the quota, or 0 while it has all of it.
    share: AtomicU64,
    /// The estimated sizes of the shards' keys, and the sizes of all that they store.
    pub(super) shard_sizes: ShardSizes,
    pub(super) stored_sizes: ShardSizes,
    /// See [`Metrics::note_excess`]. For a member, the sum of all replicas.
    pub(super) excess: AtomicU64,
    /// For a member: how many shards of `default` can evict a key.
    evictable_shards: AtomicU64,
    /// The leader's [`Room`], while this member has no replica whose memory could decide. Otherwise 0.
    fed_room: AtomicU8,
    /// Only voters cause evictions.
    is_learner: AtomicBool,
    /// The limit was exceeded at some time since the last sample.
    was_exceeded: AtomicBool,
    history: Mutex<History>,
    /// See [`Metrics::feed_bytes`].
    feed_bytes: Arc<AtomicUsize>,
    /// See [`Metrics::note_flash_data`].
    own_flash_data: AtomicU64,
    /// For a member: the sum of all replicas, and `flash-max-bytes`.
    flash_data: AtomicU64,
    flash_limit: AtomicU64,
    /// See [`Metrics::memory_pressure`].
    pressure: Signal,
}

#[derive(Debug, Default)]
struct History {
    /// The log has reported the limit, and not yet that there is room again.
    is_reported: bool,
    /// The time of the last sample, if that was above the limit.
    exceeded_at_ms: Option<u64>,
    /// Time above the limit: since it was last reached, and in total.
    current_ms: u64,
    total_ms: u64,
}

impl Metrics {
    /// The size of the effects that the member keeps for the feeds of others. Their own limit applies, and not `maxmemory`.
    pub fn feed_bytes(&self) -> &Arc<AtomicUsize> {
        &self.member.as_deref().unwrap_or(self).accounting.feed_bytes
    }

    /// Whether the memory is that of the whole process, as the allocator counts it. Otherwise it is the estimated size of the data.
    pub fn measures_process(&self) -> bool {
        self.member.is_none()
    }

    /// The allocated bytes, without those that have their own limit (feeds, local accounts) or are known to take no memory.
    pub fn all_allocated_bytes(&self) -> u64 {
        if cfg!(madsim) || !self.measures_process() {
            // Tenants share one allocator, and so do simulated members.
            return self.accounting.data.load(SeqCst) + self.overhead.get();
        }
        let exempt = self.accounting.feed_bytes.load(Relaxed) as u64 + self.local.exempt_bytes();
        allocator::live_bytes().saturating_sub(quorate_storage::checkpoint::untouched_bytes() + exempt)
    }

    /// The same without [`Metrics::overhead`].
    fn allocated_bytes(&self) -> u64 {
        let (overhead, Accounting { data, correction, .. }) = (self.overhead.get(), &self.accounting);
        let measured = self.all_allocated_bytes().saturating_sub(overhead);
        if overhead == 0 {
            return measured;
        }
        let data = data.load(SeqCst);
        let steady = data.saturating_add_signed(correction.load(Relaxed));
        if steady.abs_diff(measured) <= TOLERANCE_BYTES.max(self.memory_limit.get() / TOLERANCE_PARTS) {
            return steady;
        }
        correction.store(measured.cast_signed() - data.cast_signed(), Relaxed);
        measured
    }

    /// Records whether the group's policy allows to evict any key.
    pub fn note_evictable(&self, has_keys: bool) {
        if self.accounting.has_evictable_keys.swap(has_keys, Relaxed) != has_keys
            && let Some(member) = self.limiting_member()
        {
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

    /// Sets the size down to which this shard has to shrink while its tenant exceeds the quota. `None`: to the quota itself.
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
        let member = self.member.as_deref().unwrap_or(self);
        bytes == 0 || !(1..member.allocated_bytes() + bytes).contains(&member.memory_limit.get())
    }

    /// Whether the member uses more than this percentage of its `maxmemory`.
    pub fn member_exceeds(&self, percent: u64) -> bool {
        let member = self.member.as_deref().unwrap_or(self);
        let limit = member.memory_limit.get();
        limit > 0 && member.counted_memory(member.allocated_bytes()) > limit / 100 * percent
    }

    /// Signals to all replicas of the member that those with flash may have to unload keys.
    pub fn memory_pressure(&self) -> &Signal {
        &self.member.as_deref().unwrap_or(self).accounting.pressure
    }

    /// Records the size of all data of a replica that uses flash; 0 for any other.
    pub fn note_flash_data(&self, bytes: u64) {
        let change = bytes.wrapping_sub(self.accounting.own_flash_data.swap(bytes, SeqCst));
        self.member.as_deref().unwrap_or(self).accounting.flash_data.fetch_add(change, SeqCst);
    }

    /// The size that this replica has recorded with [`Metrics::note_flash_data`].
    #[inline]
    pub fn own_flash_data(&self) -> u64 {
        self.accounting.own_flash_data.load(Relaxed)
    }

    /// The sum of these sizes on the member, and its limit.
    pub fn flash_data(&self) -> (u64, u64) {
        let Accounting { flash_data, flash_limit, .. } = &self.member.as_deref().unwrap_or(self).accounting;
        (flash_data.load(Relaxed), flash_limit.load(Relaxed))
    }

    /// Sets a member's `flash-max-bytes`; 0: no limit.
    pub fn set_flash_limit(&self, bytes: u64) {
        self.accounting.flash_limit.store(bytes, Relaxed);
    }

    /// The bytes beyond `flash-max-bytes`. Replicas without flash cannot reduce them, so they ignore them.
    #[inline]
    fn beyond_flash_limit(&self) -> u64 {
        match (self.own_flash_data() > 0).then(|| self.flash_data()) {
            Some((data, limit @ 1..)) => data.saturating_sub(limit),
            _ => 0,
        }
    }

    /// Records whether this member votes.
    pub fn set_voter(&self, votes: bool) {
        self.accounting.is_learner.store(!votes, Relaxed);
    }

    /// Whether eviction can make room for this member.
    fn evicts(&self) -> bool {
        self.accounting.has_evictable_keys.load(Relaxed) && !self.accounting.is_learner.load(Relaxed)
    }

    /// The bytes that count beyond `maxmemory`.
    fn beyond_limit(&self) -> u64 {
        if let Some(member) = self.limiting_member() {
            return member.beyond_limit();
        }
        let limit = self.memory_limit.get();
        if limit == 0 {
            return 0;
        }
        let Some(sizes) = self.shard_sizes() else {
            let excess = self.accounting.excess.load(Relaxed);
            return self.counted_memory(self.allocated_bytes()).saturating_sub(limit.saturating_add(excess));
        };
        let own = if self.is_enforced() || self.own_flash_data() > 0 { sizes.own() } else { self.allocated_bytes() };
        // A share is older than the last write or move, so it never decides alone.
        let all = if self.accounting.share.load(Relaxed) == 0 { own } else { sizes.total() };
        own.saturating_sub(self.own_limit()).min(all.saturating_sub(limit))
    }

    /// The bytes that eviction should free; 0 if there is room, or no key to evict.
    pub fn excess_memory(&self) -> u64 {
        let beyond = if self.evicts() { self.beyond_limit().max(self.beyond_flash_limit()) } else { 0 };
        let shards = self.limiting_member().map_or(1, |member| member.accounting.evictable_shards.load(Relaxed).max(1));
        if beyond == 0 { 0 } else { (beyond + self.own_limit() / AHEAD_PARTS).div_ceil(shards) }
    }

    /// Whether commands that need memory have to wait for eviction.
    #[inline]
    pub fn is_eviction_behind(&self) -> bool {
        let is_behind =
            || self.evicts() && self.beyond_limit().max(self.beyond_flash_limit()) > self.own_limit() / SLACK_PARTS;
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

    /// Records the estimated size of the data. Invariant: what was removed is freed by now, or has a [`Hold`].
    pub fn note_data(&self, bytes: u64) {
        let change = bytes.wrapping_sub(self.accounting.own_data.swap(bytes, SeqCst));
        for metrics in [Some(self), self.member.as_deref()].into_iter().flatten() {
            metrics.accounting.data.fetch_add(change, SeqCst);
        }
    }

    /// Records that the process has no data yet.
    pub fn note_start(&self) {
        self.memory_at_start.set(self.refresh_memory());
    }

    /// Samples the allocated bytes and returns them. For a tenant, that is the size of its data, wherever its shards are.
    pub fn refresh_memory(&self) -> u64 {
        let data = self.accounting.data.load(SeqCst);
        let was_held = HOLDS.load(SeqCst) > 0;
        let bytes = self.shard_sizes().map_or_else(|| self.allocated_bytes(), ShardSizes::total);
        if !was_held && HOLDS.load(SeqCst) == 0 {
            self.accounting.rest.store(bytes.cast_signed() - data.cast_signed(), Relaxed);
            self.accounting.sampled_data.store(data, Relaxed);
        }
        self.memory.set(bytes);
        self.memory_peak.raise(bytes);
        bytes
    }

    /// The part of `allocated` bytes that counts towards `maxmemory`.
    pub fn counted_memory(&self, allocated: u64) -> u64 {
        if HOLDS.load(SeqCst) == 0 || !self.measures_process() {
            return allocated;
        }
        let Accounting { data, rest, sampled_data, .. } = &self.accounting;
        let (data, mut rest, sampled) = (data.load(SeqCst), rest.load(Relaxed), sampled_data.load(Relaxed));
        if self.has_evictable_keys() && !self.accounting.is_learner.load(Relaxed) && data < sampled && rest > 0 {
            // A part of it belongs to keys that are gone. If that counted, eviction could remove all the others.
            rest = (rest as f64 * data as f64 / sampled as f64) as i64;
        }
        allocated.min(data.saturating_add_signed(rest))
    }

    /// Whether this member uses more memory than `maxmemory`, and eviction cannot help.
    pub fn is_memory_used_up(&self) -> bool {
        self.fed_room().map_or_else(|| self.exceeds_limits(), |room| room == Room::UsedUp)
    }

    fn exceeds_limits(&self) -> bool {
        self.exceeds_maxmemory() || self.beyond_flash_limit() > 0 && !self.has_evictable_keys()
    }

    fn exceeds_maxmemory(&self) -> bool {
        let is_used_up = !self.accounting.shares_limit && !self.has_evictable_keys() && self.beyond_limit() > 0;
        if is_used_up {
            self.accounting.was_exceeded.store(true, Relaxed);
        }
        is_used_up || self.member.as_ref().is_some_and(|member| member.exceeds_maxmemory())
    }

    /// A warning for operators, if this member is at or near `maxmemory`.
    pub fn memory_warning(&self) -> Option<String> {
        let (used, limit) = (self.counted_memory(self.allocated_bytes()), self.memory_limit.get());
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
    pub(super) fn watch_memory(&self, now_ms: u64) {
        let used = self.counted_memory(self.refresh_memory());
        if self.measures_process() && self.member_exceeds(SWEEP_PERCENT) {
            self.accounting.pressure.notify();
        }
        let (is_exceeded, maxmemory) = (self.is_memory_used_up(), self.memory_limit.get());
        let was_exceeded = self.accounting.was_exceeded.swap(false, Relaxed);
        let mut history = self.accounting.history.lock();
        let passed_ms = history.exceeded_at_ms.map_or(0, |then_ms| now_ms.saturating_sub(then_ms));
        history.exceeded_at_ms = is_exceeded.then_some(now_ms);
        history.total_ms += passed_ms;
        history.current_ms = if is_exceeded { history.current_ms + passed_ms } else { 0 };
        let was_reported = history.is_reported;
        let is_reported = was_exceeded || was_reported && self.memory_warning().is_some();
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

    pub(super) fn reset_memory(&self) {
        self.accounting.history.lock().total_ms = 0;
    }
}
