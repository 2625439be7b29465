//! Divides a member's `memory-limit`.
//!
//! ```text
//! 0                  maxmemory                      high      critical   exhausted   limit
//! |--- data ------------|--- overhead, gaps, work ---|-----------|-----------|----------|
//!                       |--- headroom --------------------------------------------------|
//!                                                                |--- reserve ----------|
//! ```
//!
//! The *reserve* is for the kernel's buffers, and for work that can neither fail nor wait. The last three marks are
//! half a reserve apart.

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

/// The largest `maxmemory` that suits a limit. A very small container still gets half of its memory for data.
pub(crate) fn fitting_maxmemory(limit: u64) -> u64 {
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
    pub(super) fn free(self, resident_bytes: u64) -> u64 {
        self.critical().saturating_sub(resident_bytes)
    }

    /// A share, or the part of it that fits before the memory is exhausted.
    fn remaining_share(self, resident_bytes: u64) -> u64 {
        self.share().min(self.exhausted().saturating_sub(resident_bytes))
    }

    /// The bytes that requests may allocate. They get a share of the reserve, so that a full member still accepts
    /// deletions. They never exhaust the memory, because the member would then close their connections.
    pub(super) fn room_for_requests(self, resident_bytes: u64) -> u64 {
        self.free(resident_bytes).max(self.remaining_share(resident_bytes))
    }

    /// The memory for the results of a new entry, while `earlier_entries` are in flight and have not used theirs.
    pub(super) fn entry_budget(self, resident_bytes: u64, earlier_entries: u32) -> u64 {
        // Each entry gets half of what the earlier ones leave, so their sum stays below the free memory.
        let free = self.free(resident_bytes);
        let of_free = free.checked_shr(earlier_entries + 1).unwrap_or(0);

        // Halving alone would leave nothing for results of a moderate size, under pressure or with many busy shards. So
        // the entries also divide a pool. It has at least a share, for as long as the first half of the reserve has
        // room for that.
        let pool = self.remaining_share(resident_bytes).max(free / POOL_PARTS);
        let of_pool = pool / (u64::from(earlier_entries) + 1);

        of_free.max(of_pool)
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
    fn requests_use_the_reserve_without_exhausting_it() {
        let marks = Marks { limit: 230 << 20, maxmemory: 64 << 20 };

        for resident in (0..=marks.exhausted()).step_by(1 << 20) {
            assert!(resident + marks.room_for_requests(resident) <= marks.exhausted(), "at {resident} bytes");
        }
        assert_eq!(marks.room_for_requests(marks.critical()), marks.share());
        assert_eq!(marks.room_for_requests(marks.limit), 0);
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
