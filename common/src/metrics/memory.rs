//! Decides whether a member has reached `maxmemory`.
//!
//! The limit applies to the bytes that are allocated, except for those that background work holds temporarily: removed
//! values that wait to be freed, old values in the view of a checkpoint, a backup or a snapshot, and a snapshot that is
//! arriving. So a deletion makes room at once, as in Redis, which does not count the memory of its child processes.
//!
//! The allocator cannot tell these bytes from others. While such work runs, the count therefore starts from the last
//! sample without it, and follows the estimated size of the data.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};

use parking_lot::Mutex;

use super::process::human_bytes;
use super::{Metrics, allocator};

/// A member that uses more than this percentage of `maxmemory` is near its limit.
const NEAR_PERCENT: u64 = 90;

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

/// The allocated bytes, without those that are known to take no memory.
fn allocated_bytes() -> u64 {
    allocator::live_bytes().saturating_sub(quorate_storage::checkpoint::untouched_bytes())
}

/// The state behind the decision.
#[derive(Debug, Default)]
pub(super) struct Accounting {
    /// The estimated size of the data.
    data: AtomicU64,
    /// Allocated bytes minus `data`, at the last sample without a [`Hold`].
    rest: AtomicI64,
    /// The limit was exceeded at some time since the last sample.
    was_exceeded: AtomicBool,
    history: Mutex<History>,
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
    /// Records the estimated size of the data. Invariant: what was removed is freed by now, or has a [`Hold`].
    pub fn note_data(&self, bytes: u64) {
        self.accounting.data.store(bytes, SeqCst);
    }

    /// Records that the process has no data yet.
    pub fn note_start(&self) {
        self.memory_at_start.set(self.refresh_memory());
    }

    /// Samples the allocated bytes and returns them.
    pub fn refresh_memory(&self) -> u64 {
        let data = self.accounting.data.load(SeqCst);
        let was_held = HOLDS.load(SeqCst) > 0;
        let bytes = allocated_bytes();
        if !was_held && HOLDS.load(SeqCst) == 0 {
            self.accounting.rest.store(bytes.cast_signed() - data.cast_signed(), Relaxed);
        }
        self.memory.set(bytes);
        self.memory_peak.raise(bytes);
        bytes
    }

    /// The part of `allocated` bytes that counts towards `maxmemory`.
    pub fn counted_memory(&self, allocated: u64) -> u64 {
        if HOLDS.load(SeqCst) == 0 {
            return allocated;
        }
        let Accounting { data, rest, .. } = &self.accounting;
        allocated.min(data.load(SeqCst).saturating_add_signed(rest.load(Relaxed)))
    }

    /// Whether this member uses more memory than `maxmemory`.
    pub fn is_memory_used_up(&self) -> bool {
        let limit = self.memory_limit.get();
        if limit == 0 {
            return false;
        }
        let allocated = allocated_bytes();
        let is_used_up = allocated > limit && self.counted_memory(allocated) > limit;
        if is_used_up {
            self.accounting.was_exceeded.store(true, Relaxed);
        }
        is_used_up
    }

    /// A warning for operators, if this member is at or near `maxmemory`.
    pub fn memory_warning(&self) -> Option<String> {
        let (used, limit) = (self.counted_memory(allocated_bytes()), self.memory_limit.get());
        if limit == 0 || used <= limit / 100 * NEAR_PERCENT {
            return None;
        }
        let (state, effect) = if used > limit { ("has reached", "rejects") } else { ("is near", "will reject") };
        Some(format!(
            "this member {state} maxmemory ({} of {}) and {effect} commands that need memory; reads and deletions \
             work: delete keys or raise maxmemory",
            human_bytes(used),
            human_bytes(limit)
        ))
    }

    /// Samples the memory. Logs when the member reaches its limit, and when it is no longer near it.
    pub(super) fn watch_memory(&self, now_ms: u64) {
        let used = self.counted_memory(self.refresh_memory());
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
        if is_reported && !was_reported {
            tracing::warn!(
                used,
                maxmemory,
                "reached maxmemory: rejecting commands that need memory; delete keys or raise maxmemory"
            );
        } else if was_reported && !is_reported {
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
