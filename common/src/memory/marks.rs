//! Divides a member's `memory-limit`.
//!
//! ```text
//! 0                  maxmemory                      high      critical   exhausted   limit
//! |--- data ------------|--- overhead, gaps, work ---|-----------|-----------|----------|
//!                       |--- headroom --------------------------------------------------|
//!                                                                |--- reserve ----------|
//! ```
//!
//! The *reserve* is for the kernel's buffers, and for work that can neither fail nor wait. It is a range of the limit,
//! and has nothing to do with a `Reservation`. The three marks are half a reserve apart. A fourth one, *last*, lies
//! halfway between exhausted and the limit. A *share* is a twelfth of the headroom, and the unit of most other bounds.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// What a member needs beside its data: this much, and a quarter of the data.
const FIXED_BYTES: u64 = 150 << 20;
/// The reserve is one of this many parts of the limit, and at least this size.
const RESERVE_PARTS: u64 = 10;
const LEAST_RESERVE_BYTES: u64 = 40 << 20;
/// A share is one of this many parts of the headroom.
const SHARE_PARTS: u64 = 12;
/// The pool that the entries in flight divide is one of this many parts of the free memory.
const POOL_PARTS: u64 = 8;
/// Eviction and the rejection of writes lag. So the data may exceed its limit by one of this many parts.
const OVERSHOOT_PARTS: u64 = 20;
/// The resident memory that the allocator does not count, apart from gaps: the program, stacks and interpreters.
const PROGRAM_BYTES: u64 = 32 << 20;
/// While the receive buffers of all clients take less than these shares, a new one may have this size. `None`: the
/// kernel chooses it.
const SOCKET_BUFFERS: [(u64, Option<u64>); 2] = [(2, None), (3, Some(32 << 10))];
const SMALLEST_SOCKET_BUFFER: u64 = 8 << 10;

/// The largest `maxmemory` that suits a limit. A very small container still gets half of its memory for data.
pub(super) fn fitting_maxmemory(limit: u64) -> u64 {
    let by_formula = limit.saturating_sub(FIXED_BYTES) / 5 * 4;
    by_formula.max(limit / 2)
}

/// A member's limit and its `maxmemory`, from which all marks follow.
#[derive(Clone, Copy)]
pub(super) struct Marks {
    pub(super) limit: u64,
    /// 0: none.
    pub(super) maxmemory: u64,
}

/// The marks of a member, whose settings can change.
#[derive(Debug, Default)]
pub(super) struct SharedMarks {
    /// 0: none.
    limit: AtomicU64,
    maxmemory: AtomicU64,
}

impl SharedMarks {
    pub(super) fn set(&self, marks: Marks) {
        self.limit.store(marks.limit, Relaxed);
        self.maxmemory.store(marks.maxmemory, Relaxed);
    }

    /// `None` if the member has no limit.
    #[inline]
    pub(super) fn get(&self) -> Option<Marks> {
        let marks = Marks { limit: self.limit.load(Relaxed), maxmemory: self.maxmemory.load(Relaxed) };
        (marks.limit > 0).then_some(marks)
    }
}

impl Marks {
    fn reserve(self) -> u64 {
        let least = LEAST_RESERVE_BYTES.min(self.limit / 5);
        least.max(self.limit / RESERVE_PARTS)
    }

    pub(super) fn high(self) -> u64 {
        self.critical() - self.reserve() / 2
    }

    pub(super) fn critical(self) -> u64 {
        self.limit - self.reserve()
    }

    pub(super) fn exhausted(self) -> u64 {
        self.limit - self.reserve() / 2
    }

    /// Small requests and replies work up to here.
    pub(super) fn last(self) -> u64 {
        self.limit - self.reserve() / 4
    }

    /// The allocated bytes at which the resident memory reaches the high mark, even without gaps.
    pub(super) fn critical_allocation(self) -> u64 {
        self.high().saturating_sub(PROGRAM_BYTES)
    }

    pub(super) fn high_allocation(self) -> u64 {
        self.critical_allocation().saturating_sub(self.reserve() / 3)
    }

    pub(super) fn share(self) -> u64 {
        let fitting = fitting_maxmemory(self.limit);
        let data = if self.maxmemory == 0 { fitting } else { self.maxmemory.min(fitting) };
        (self.limit - data) / SHARE_PARTS
    }

    /// The bytes that are left below the critical mark.
    #[inline]
    pub(super) fn free(self, used_bytes: u64) -> u64 {
        self.critical().saturating_sub(used_bytes)
    }

    /// A share, or the part of it that fits before the memory is exhausted.
    fn remaining_share(self, used_bytes: u64) -> u64 {
        self.share().min(self.exhausted().saturating_sub(used_bytes))
    }

    /// The memory for the results of a new entry, while `earlier_entries` are in flight and have not used theirs.
    pub(super) fn entry_budget(self, used_bytes: u64, earlier_entries: u32) -> u64 {
        // Each entry gets half of what the earlier ones leave, so their sum stays below the free memory.
        let free = self.free(used_bytes);
        let of_free = free.checked_shr(earlier_entries + 1).unwrap_or(0);

        // Halving alone would leave nothing for results of a moderate size, under pressure or with many busy shards. So
        // the entries also divide a pool. It has at least a share, for as long as the first half of the reserve has
        // room for that.
        let pool = self.remaining_share(used_bytes).max(free / POOL_PARTS);
        let of_pool = pool / (u64::from(earlier_entries) + 1);

        of_free.max(of_pool)
    }

    /// The limit for the kernel's buffers of a new connection, while those of the others may take `of_others` bytes.
    /// A request that waits for memory stays in its socket, and the kernel counts it there.
    pub(super) fn socket_buffer_limit(self, of_others: u64) -> Option<u64> {
        let step = SOCKET_BUFFERS.iter().find(|(shares, _)| of_others < shares * self.share());
        step.map_or(Some(SMALLEST_SOCKET_BUFFER), |(_, limit)| *limit)
    }

    /// The most data that the member can hold. A `maxmemory` that does not fit is the operator's decision.
    pub(super) fn capacity(self) -> u64 {
        with_overshoot(fitting_maxmemory(self.limit).max(self.maxmemory))
    }

    /// The data at which all that should keep the member at its capacity has failed.
    pub(super) fn overfull(self) -> u64 {
        with_overshoot(self.capacity())
    }
}

fn with_overshoot(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / OVERSHOOT_PARTS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_member_of_any_size_rests_below_all_marks() {
        for maxmemory in [50 << 20, 300 << 20, 1 << 30, 100 << 30] {
            let marks = Marks { limit: maxmemory / 4 * 5 + FIXED_BYTES, maxmemory };
            let overhead = 40 << 20;

            assert!(fitting_maxmemory(marks.limit) >= maxmemory);
            assert!([maxmemory + overhead, marks.high_allocation(), marks.high(), marks.exhausted()].is_sorted());
        }
    }

    #[test]
    fn the_receive_buffers_of_a_crowd_fit_into_the_free_memory() {
        let marks = Marks { limit: 400 << 20, maxmemory: 200 << 20 };
        let add_socket = |sum, _| sum + marks.socket_buffer_limit(sum).unwrap_or(128 << 10);

        assert_eq!((0..250).fold(0, add_socket), 250 * (128 << 10));
        assert!((0..5000).fold(0, add_socket) < marks.free(260 << 20));
    }

    #[test]
    fn results_of_any_size_in_a_thousand_shards_stay_below_the_limit() {
        let marks = Marks { limit: 400 << 20, maxmemory: 200 << 20 };

        for resident in [240 << 20, marks.high(), marks.critical(), marks.exhausted()] {
            for size in (16..28).map(|bits| 1_u64 << bits) {
                let at_once = (0..1000).filter(|earlier| marks.entry_budget(resident, *earlier) >= size).count();
                assert!(resident + size * at_once as u64 <= marks.exhausted(), "{at_once} results of {size} bytes");

                let add_if_allowed = |sum, _| if marks.entry_budget(sum, 0) >= size { sum + size } else { sum };
                assert!((0..1000).fold(resident, add_if_allowed) <= marks.exhausted(), "{size} bytes, one by one");
            }
        }
        assert_eq!(marks.entry_budget(marks.critical(), 0), marks.share());
    }
}
