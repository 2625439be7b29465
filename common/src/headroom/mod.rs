//! The memory that a member may take before the kernel kills it, and what is left of it.
//!
//! `memory-limit` is that number. `maxmemory` limits only the data; the rest is the *headroom*, which the member's work shares.
//! Long replies and the caches of compiled scripts stay within it. `docs/memory.md` lists the work that has only a limit of its own.

mod control_group;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// What a member needs beside its data: this much, and a quarter of the data.
const FIXED_BYTES: u64 = 150 << 20;
/// Work that can fail leaves one of this many parts of the limit to the kernel's buffers, and to work that cannot fail.
const RESERVED_PARTS: u64 = 10;
/// The caches of compiled scripts may take one of this many parts of the headroom.
const CODE_PARTS: u64 = 8;

/// The limit of the process's control group, or the machine's memory if that is less. 0 if both are unknown.
pub(crate) fn detect_limit(machine_bytes: u64) -> u64 {
    let of_group = control_group::memory_limit(|path| std::fs::read_to_string(path).ok());
    of_group.map_or(machine_bytes, |limit| limit.min(machine_bytes))
}

/// The largest `maxmemory` that suits a limit. A very small container still gets half of its memory for data.
pub(crate) fn fitting_maxmemory(limit: u64) -> u64 {
    let by_formula = limit.saturating_sub(FIXED_BYTES) / 5 * 4;
    by_formula.max(limit / 2)
}

/// The memory for the compiled scripts of all threads.
pub(crate) fn code_budget(limit: u64) -> u64 {
    (limit - fitting_maxmemory(limit)) / CODE_PARTS
}

/// A member's limit, and what it knows about its resident memory.
#[derive(Debug, Default)]
pub(crate) struct Headroom {
    /// 0: none.
    limit: AtomicU64,
    /// The data at which a member without `maxmemory` rejects growing writes. 0 if it has `maxmemory`, or no limit.
    data_limit: AtomicU64,
    /// The resident bytes that were not allocated at the last sample: code, stacks, interpreters, and gaps between keys.
    unallocated: AtomicU64,
    /// The log has reported that the data is near its limit.
    pub(crate) has_warned: AtomicBool,
}

impl Headroom {
    pub(crate) fn configure(&self, limit: u64, maxmemory: u64) {
        self.limit.store(limit, Relaxed);
        self.data_limit.store(if maxmemory == 0 { fitting_maxmemory(limit) } else { 0 }, Relaxed);
    }

    /// The limit in bytes; 0: none.
    pub(crate) fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    /// The limit that takes the place of `maxmemory`, if that is not set.
    #[inline]
    pub(crate) fn data_limit(&self) -> Option<u64> {
        Some(self.data_limit.load(Relaxed)).filter(|limit| *limit > 0)
    }

    /// Records a sample. Asking the kernel is too slow for each request, so the allocator's count shows the growth since then.
    pub(crate) fn note_resident(&self, resident: u64, allocated: u64) {
        self.unallocated.store(resident.saturating_sub(allocated), Relaxed);
    }

    /// The bytes that are left for work that can fail, while this many are allocated.
    pub(crate) fn free_bytes(&self, allocated: u64) -> u64 {
        match self.limit() {
            0 => u64::MAX,
            limit => (limit - limit / RESERVED_PARTS).saturating_sub(allocated + self.unallocated.load(Relaxed)),
        }
    }
}
