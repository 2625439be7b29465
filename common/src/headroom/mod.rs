//! The memory that a member may take before the kernel kills it, and what is left of it.
//!
//! `memory-limit` is that number. `maxmemory` limits only the data; the rest is the *headroom*, which the member's work shares.
//! Three rules keep the member below the limit:
//!
//! * Each cache and each kind of buffer takes at most a [share](Headroom::share) of the headroom.
//! * Work that can fail asks for the [free bytes](Headroom::free_bytes) first.
//! * All other work reacts to the [`Pressure`], which follows the measured memory of the process.

mod control_group;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use quorate_raft::Signal;

use crate::allocator::touched_bytes;

/// What a member needs beside its data: this much, and a quarter of the data.
const FIXED_BYTES: u64 = 150 << 20;
/// The *reserve* is for the kernel's buffers, and for work that can neither fail nor wait. It is one of this many parts of the limit.
const RESERVE_PARTS: u64 = 10;
const LEAST_RESERVE_BYTES: u64 = 40 << 20;
/// See [`Headroom::share`].
const SHARE_PARTS: u64 = 12;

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

fn reserve_bytes(limit: u64) -> u64 {
    let least = LEAST_RESERVE_BYTES.min(limit / 5);
    least.max(limit / RESERVE_PARTS)
}

/// How near a member is to its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// Nothing has to change.
    Low,
    /// Less than half of the reserve's size is free. Work that gives memory back begins, and runs without pauses.
    High,
    /// The member uses its reserve. Work that needs memory waits or fails.
    Critical,
}

/// A member's limit, and what it knows about its resident memory.
#[derive(Debug, Default)]
pub struct Headroom {
    /// 0: none.
    limit: AtomicU64,
    /// The data at which a member without `maxmemory` rejects growing writes. 0 if it has `maxmemory`, or no limit.
    data_limit: AtomicU64,
    /// The resident bytes that were not allocated at the last sample: code, stacks, interpreters, and gaps between keys.
    unallocated: AtomicU64,
    /// The number of [`Relief`]s.
    reliefs: AtomicU64,
    /// Notified when the pressure may have changed, and when a [`Relief`] ends.
    changed: Signal,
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

    /// The most that one cache, or the buffers of one kind of work, should take.
    pub fn share(&self) -> usize {
        match self.limit() {
            0 => usize::MAX,
            limit => usize::try_from((limit - fitting_maxmemory(limit)) / SHARE_PARTS).unwrap_or(usize::MAX),
        }
    }

    /// Records a sample. Asking the kernel is too slow for each request, so the allocator's count shows the growth since then.
    pub(crate) fn note_resident(&self, resident: u64) {
        self.unallocated.store(resident.saturating_sub(touched_bytes()), Relaxed);
        self.changed.notify();
    }

    /// The bytes that are left for work that can fail.
    #[inline]
    pub fn free_bytes(&self) -> u64 {
        match self.limit() {
            0 => u64::MAX,
            limit => (limit - reserve_bytes(limit)).saturating_sub(touched_bytes() + self.unallocated.load(Relaxed)),
        }
    }

    /// The present pressure.
    #[inline]
    pub fn pressure(&self) -> Pressure {
        match self.free_bytes() {
            0 => Pressure::Critical,
            free if free < reserve_bytes(self.limit()) / 2 => Pressure::High,
            _ => Pressure::Low,
        }
    }

    /// Waits until the pressure is high or critical.
    pub async fn until_pressed(&self) {
        self.changed.until(|| self.pressure() > Pressure::Low).await;
    }

    /// Announces work that will give memory back. Under critical pressure, entries wait for it.
    ///
    /// Invariant: that work ends by itself. It waits for no entry, client or other member.
    pub fn begin_relief(self: &Arc<Self>) -> Relief {
        self.reliefs.fetch_add(1, Relaxed);
        Relief(self.clone())
    }
}

/// See [`Headroom::begin_relief`]. The work ends when this is dropped.
#[derive(Debug)]
pub struct Relief(Arc<Headroom>);

impl Drop for Relief {
    fn drop(&mut self) {
        self.0.reliefs.fetch_sub(1, Relaxed);
        self.0.changed.notify();
    }
}
