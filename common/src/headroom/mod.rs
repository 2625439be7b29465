//! The memory that a member may take before the kernel kills it, and what is left of it.
//!
//! `memory-limit` is that number. `maxmemory` limits only the data; the rest is the *headroom*, which the member's work
//! shares. Three rules keep the member below the limit:
//!
//! * Each cache and each kind of buffer takes at most a [share](Headroom::share) of the headroom.
//! * Work that can fail asks for the [free bytes](Headroom::free_bytes) first.
//! * All other work reacts to the [`Pressure`], which follows the measured memory of the process. It frees memory as a
//!   [`Relief`], or it waits for one.

mod backups;
mod control_group;
mod marks;
mod relief;
mod requests;
mod stores;

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quorate_raft::Signal;
use quorate_storage::scratch::ScratchDir;

pub use self::backups::BackupTurn;
use self::marks::Marks;
pub(crate) use self::marks::fitting_maxmemory;
use self::relief::Reliefs;
pub use self::relief::{Frees, Relief};
use self::requests::LargeRequests;
pub use self::requests::{LargeRequest, no_room_for_request};
pub use self::stores::StoreTurn;
use self::stores::Stores;
use crate::allocator::touched_bytes;

/// The reads of one entry may take one of this many parts of the free memory.
const READ_PARTS: u64 = 4;

/// The limit of the process's control group, or the machine's memory if that is less. 0 if both are unknown.
pub(crate) fn detect_limit(machine_bytes: u64) -> u64 {
    let of_group = control_group::memory_limit(|path| std::fs::read_to_string(path).ok());
    of_group.map_or(machine_bytes, |limit| limit.min(machine_bytes))
}

/// How near a member is to its limit. `marks.rs` has the boundaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// Nothing has to change.
    Low,
    /// Work that gives memory back begins, and runs without pauses.
    High,
    /// Work that needs memory waits or fails.
    Critical,
}

impl Pressure {
    fn of(bytes: u64, high: u64, critical: u64) -> Self {
        match bytes {
            _ if bytes < high => Self::Low,
            _ if bytes < critical => Self::High,
            _ => Self::Critical,
        }
    }
}

/// A member's limit, and what it knows about its resident memory.
#[derive(Debug, Default)]
pub struct Headroom {
    /// 0: none.
    limit: AtomicU64,
    maxmemory: AtomicU64,
    /// See [`Headroom::data_limit`]; 0: none.
    data_limit: AtomicU64,
    /// The resident bytes that were not allocated at the last sample: code, stacks, interpreters, and gaps between
    /// keys.
    unallocated: AtomicU64,
    /// See [`Headroom::announce_data`].
    announced_data: AtomicU64,
    entries_in_flight: AtomicU32,
    /// See [`Headroom::set_other_leaders`].
    other_leaders: AtomicU32,
    /// The sum of all [`BackupTurn`]s.
    backup_bytes: AtomicU64,
    reliefs: Mutex<Reliefs>,
    requests: LargeRequests,
    stores: Stores,
    scratch_dir: OnceLock<Arc<ScratchDir>>,
    /// Notified when the pressure may have changed, and when a [`Relief`] ends.
    changed: Signal,
    /// The log has reported that the data is near its limit.
    pub(crate) has_warned: AtomicBool,
}

impl Headroom {
    pub(crate) fn configure(&self, limit: u64, maxmemory: u64) {
        self.limit.store(limit, Relaxed);
        self.maxmemory.store(maxmemory, Relaxed);

        let data_limit = |marks: Marks| if maxmemory == 0 { fitting_maxmemory(limit) } else { marks.overfull() };
        self.data_limit.store(self.marks().map_or(0, data_limit), Relaxed);
    }

    #[inline]
    fn marks(&self) -> Option<Marks> {
        Some(Marks { limit: self.limit(), maxmemory: self.maxmemory.load(Relaxed) }).filter(|marks| marks.limit > 0)
    }

    /// The limit in bytes; 0: none.
    #[inline]
    pub(crate) fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    /// The data from which the member rejects growing writes, whatever the tenants' policies are. Without `maxmemory`,
    /// it takes the place of that setting.
    #[inline]
    pub(crate) fn data_limit(&self) -> Option<u64> {
        Some(self.data_limit.load(Relaxed)).filter(|limit| *limit > 0)
    }

    /// The most data that other members and sites should give this member.
    pub fn capacity(&self) -> Option<u64> {
        self.marks().map(Marks::capacity)
    }

    /// Whether the member could load this much data, and still work.
    pub fn can_hold(&self, data_bytes: u64) -> bool {
        self.marks().is_none_or(|marks| data_bytes <= marks.overfull().max(marks.critical_allocation()))
    }

    /// Changes the data that a staged snapshot will add. Returns the sum for all snapshots.
    pub fn announce_data(&self, before: u64, after: u64) -> u64 {
        let change = after.wrapping_sub(before);
        self.announced_data.fetch_add(change, Relaxed).wrapping_add(change)
    }

    /// The most that one cache, or the buffers of one kind of work, should take.
    pub fn share(&self) -> usize {
        self.marks().and_then(|marks| usize::try_from(marks.share()).ok()).unwrap_or(usize::MAX)
    }

    /// Sets where work keeps the data that does not fit in memory.
    pub fn set_scratch_dir(&self, dir: Arc<ScratchDir>) {
        self.scratch_dir.get_or_init(|| dir);
    }

    /// That directory, if the member has a limit.
    pub fn scratch_dir(&self) -> Option<&Arc<ScratchDir>> {
        self.scratch_dir.get().filter(|_| self.limit() > 0)
    }

    /// Records a sample, and returns the part of it that is not allocated. Asking the kernel is too slow for each
    /// request, so the allocator's count shows the growth since then.
    pub fn note_resident(&self, resident: u64) -> u64 {
        let unallocated = resident.saturating_sub(allocated_bytes());
        self.unallocated.store(unallocated, Relaxed);
        self.changed.notify();
        unallocated
    }

    #[inline]
    fn resident_bytes(&self) -> u64 {
        allocated_bytes() + self.unallocated.load(Relaxed)
    }

    /// The bytes that are left for work that can fail.
    #[inline]
    pub fn free_bytes(&self) -> u64 {
        self.marks().map_or(u64::MAX, |marks| marks.free(self.resident_bytes()))
    }

    /// The memory that the commands of the next entry may create; 0: any amount.
    ///
    /// The entries in flight have not used their budgets yet, and neither have those of other leaders. So all these
    /// divide the memory.
    pub fn entry_budget(&self) -> u64 {
        self.entry_budget_beside(0)
    }

    /// Like [`Headroom::entry_budget`], while values share this much memory. A restart needs it, so it is not free.
    #[doc(hidden)]
    pub fn entry_budget_beside(&self, shared_bytes: u64) -> u64 {
        let Some(marks) = self.marks() else { return 0 };
        let of_all_leaders =
            marks.entry_budget(self.resident_bytes() + shared_bytes, self.entries_in_flight.load(Relaxed));
        let leaders = u64::from(self.other_leaders.load(Relaxed)) + 1;

        // A budget of 0 would allow any amount.
        (of_all_leaders / leaders).max(1)
    }

    /// The memory for the replies of the reads in an entry that is applied now. Other threads may be applying entries,
    /// too.
    #[inline]
    pub fn room_for_reads(&self) -> u64 {
        self.free_bytes() / READ_PARTS
    }

    /// The bytes that are left before the memory is exhausted, for a reply that must not be dropped.
    #[doc(hidden)]
    pub fn last_bytes(&self) -> u64 {
        self.marks().map_or(u64::MAX, |marks| marks.exhausted().saturating_sub(self.resident_bytes()))
    }

    /// Sets how many other members lead shards of which this member has a replica.
    pub fn set_other_leaders(&self, count: u32) {
        self.other_leaders.store(count, Relaxed);
    }

    /// Counts the entries that this member has proposed, and that have no result yet.
    pub fn entries_in_flight(&self) -> &AtomicU32 {
        &self.entries_in_flight
    }

    /// The present pressure.
    #[inline]
    pub fn pressure(&self) -> Pressure {
        self.marks().map_or(Pressure::Low, |marks| Pressure::of(self.resident_bytes(), marks.high(), marks.critical()))
    }

    /// The pressure by the allocated bytes alone, which has lower marks.
    #[inline]
    pub(crate) fn allocation_pressure(&self) -> Pressure {
        let pressure =
            |marks: Marks| Pressure::of(allocated_bytes(), marks.high_allocation(), marks.critical_allocation());
        self.marks().map_or(Pressure::Low, pressure)
    }

    /// Whether half of the reserve is used. The member then gives up work that it has accepted, and closes large
    /// connections.
    pub fn is_exhausted(&self) -> bool {
        self.marks().is_some_and(|marks| self.resident_bytes() >= marks.exhausted())
    }

    /// Whether the member is about to be killed, and has allocated more than any data that fits.
    #[inline]
    pub fn overflows(&self) -> bool {
        self.is_exhausted() && !self.can_hold(allocated_bytes())
    }

    /// Signals that the pressure may have changed.
    pub fn changed(&self) -> &Signal {
        &self.changed
    }

    /// Waits until the pressure is high or critical.
    pub async fn until_pressed(&self) {
        self.changed.until(|| self.pressure() > Pressure::Low).await;
    }
}

/// Simulated members share one allocator, so they have only their samples.
#[inline]
fn allocated_bytes() -> u64 {
    if cfg!(madsim) { 0 } else { touched_bytes() }
}
