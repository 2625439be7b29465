//! The global allocator: mimalloc, with a count of the bytes in use.
//!
//! Each thread sums up its allocations and frees in a variable of its own, and adds the sum to the shared total only
//! when it reaches `BATCH`, or when the thread ends.

#![allow(unsafe_code, reason = "an allocator has no safe interface")]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::c_long;
use std::sync::atomic::{AtomicIsize, AtomicUsize, Ordering::Relaxed};

use mimalloc::MiMalloc;
use mimalloc::sys::{self, mi_option_t};
use quorate_keyspace::block_bytes;
use quorate_raft::Applying;
use tokio::sync::Notify;

/// The total is accurate to this many bytes for each thread.
static BATCH: AtomicUsize = AtomicUsize::new(COARSE);
const COARSE: usize = 64 << 10;
const FINE: usize = 1 << 10;

static TOTAL: AtomicIsize = AtomicIsize::new(0);

/// The part of the total that a thread has not added yet.
struct Pending {
    bytes: Cell<isize>,
    /// [`BATCH`] while [`FlushAtExit`] is registered; before and after that 0, so that no byte is lost.
    limit: Cell<usize>,
    /// The sum of all that it has added.
    flushed: Cell<isize>,
}

struct FlushAtExit;

impl Drop for FlushAtExit {
    fn drop(&mut self) {
        PENDING.with(|pending| {
            pending.limit.set(0);
            TOTAL.fetch_add(pending.bytes.take(), Relaxed);
        });
    }
}

// The standard library guarantees that `thread_local!` never calls the global allocator.
thread_local! {
    static PENDING: Pending = const { Pending { bytes: Cell::new(0), limit: Cell::new(0), flushed: Cell::new(0) } };
    static FLUSH_AT_EXIT: FlushAtExit = const { FlushAtExit };
}

#[inline(always)]
fn count(change: isize) {
    let is_due = PENDING.with(|pending| {
        let bytes = pending.bytes.get().wrapping_add(change);
        pending.bytes.set(bytes);
        bytes.unsigned_abs() >= pending.limit.get()
    });
    if is_due {
        flush();
    }
}

/// Counts a new block, unless the allocation has failed.
#[inline(always)]
fn counted(block: *mut u8, change: isize) -> *mut u8 {
    if block.is_null() {
        // The process aborts next, and the unit that this thread applies is not to blame.
        Applying::take_from_thread();
    } else {
        count(change);
    }
    block
}

#[cold]
fn flush() {
    let limit = FLUSH_AT_EXIT.try_with(|_| BATCH.load(Relaxed)).unwrap_or(0);
    PENDING.with(|pending| {
        pending.limit.set(limit);
        pending.flushed.set(pending.flushed.get().wrapping_add(pending.bytes.get()));
        TOTAL.fetch_add(pending.bytes.take(), Relaxed);
    });
}

#[inline(always)]
fn rounded(size: usize) -> isize {
    block_bytes(size) as isize
}

/// The allocator of the server. Keys are small objects, so it determines the memory per key: see `Cargo.toml`.
pub struct CountingAllocator;

// Safety: each function passes its arguments and its result on unchanged. Counting neither allocates nor panics.
unsafe impl GlobalAlloc for CountingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let block = unsafe { MiMalloc.alloc(layout) };
        counted(block, rounded(layout.size()))
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let block = unsafe { MiMalloc.alloc_zeroed(layout) };
        counted(block, rounded(layout.size()))
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(rounded(layout.size()).wrapping_neg());
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let block = unsafe { MiMalloc.realloc(block, layout, size) };
        counted(block, rounded(size).wrapping_sub(rounded(layout.size())))
    }
}

/// Bytes that are allocated and not freed. 0 in a program with another global allocator.
pub fn live_bytes() -> u64 {
    TOTAL.load(Relaxed).max(0) as u64
}

/// The allocated bytes, without those that are known to take no memory.
pub(crate) fn touched_bytes() -> u64 {
    live_bytes().saturating_sub(quorate_storage::checkpoint::untouched_bytes())
}

/// Measures what a thread allocates, less what it frees.
#[derive(Clone, Copy)]
pub struct ThreadMeter(isize);

impl ThreadMeter {
    /// Begins on this thread.
    #[inline]
    pub fn start() -> Self {
        Self(PENDING.with(|pending| pending.flushed.get().wrapping_add(pending.bytes.get())))
    }

    /// The bytes since then. Call it on the same thread. 0 in a program with another global allocator.
    pub fn bytes(self) -> i64 {
        Self::start().0.wrapping_sub(self.0) as i64
    }
}

/// Makes the total accurate to about the size of a key, as eviction needs it. Threads then contend for it more often.
pub fn count_finely(is_wanted: bool) {
    BATCH.store(if is_wanted { FINE } else { COARSE }, Relaxed);
}

/// MEMORY PURGE signals this to the task that makes all threads call [`collect`].
pub static PURGE_REQUESTS: Notify = Notify::const_new();

fn option(name: mi_option_t) -> c_long {
    // Safety: any thread may read an option at any time.
    unsafe { sys::mi_option_get(name) }
}

fn set_option(name: mi_option_t, value: c_long) {
    // Safety: any thread may set an option at any time. The others see the old value or the new one.
    unsafe { sys::mi_option_set(name, value) }
}

/// Makes freed pages return to the system after a few milliseconds, instead of a second.
pub fn purge_promptly() {
    set_option(sys::mi_option_purge_delay, 10);
}

/// Makes the threads that start from now on give up each page that they have filled. Then new blocks fill the gaps of a
/// few pages, and the others drain. That suits memory whose content is replaced all the time, and makes each free a
/// little slower.
pub fn share_pages() {
    set_option(sys::mi_option_page_reclaim_on_free, -1);
    set_option(sys::mi_option_page_full_retain, 0);
    set_option(sys::mi_option_generic_collect, 1000);
}

/// While this exists, freed pages return to the system at once. Large new allocations then get fresh pages, which take
/// no memory until they are used. Only one may exist at a time.
pub struct EagerPurge(c_long);

impl EagerPurge {
    /// Begins to purge.
    pub fn begin() -> Self {
        let before = Self(option(sys::mi_option_purge_delay));
        set_option(sys::mi_option_purge_delay, 0);
        before
    }
}

impl Drop for EagerPurge {
    fn drop(&mut self) {
        set_option(sys::mi_option_purge_delay, self.0);
    }
}

/// Makes the calling thread take back the blocks that other threads have freed; no other thread can do that. With
/// `purge`, also returns its unused pages to the system, and those that belong to no thread.
pub fn collect(purge: bool) {
    mimalloc::collect(purge);
}

/// A page of mimalloc: a range of addresses with blocks of one size. It returns to the system only when all of them are
/// free.
///
/// This is computed from an address, and assumes that a page is aligned to its size. If a larger page is not, this
/// describes the parts of two pages, which only makes defragmenting less exact.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Page {
    start: usize,
    block_bytes: u32,
    bytes: u32,
}

impl Page {
    /// The size of the pages for small blocks.
    pub const SMALLEST_BYTES: usize = 64 << 10;
    /// A page may leave its first block unused, if its blocks have at most this size.
    const OFFSET_BYTES: u32 = 512;

    /// The page of an allocation. `None` if that is empty, or so large that it has its own page.
    pub fn of(address: usize, size: usize) -> Option<Self> {
        let bytes = match size.div_ceil(1 << 10) {
            1..=10 => Self::SMALLEST_BYTES,
            11..=80 => 512 << 10,
            81..=512 => 4 << 20,
            _ => return None,
        };
        Some(Self { start: address & !(bytes - 1), block_bytes: mimalloc::good_size(size) as u32, bytes: bytes as u32 })
    }

    /// The size of each block.
    pub fn block_bytes(self) -> u64 {
        self.block_bytes.into()
    }

    /// The blocks of a full page have at least this size together.
    pub fn usable_bytes(self) -> u64 {
        let unused = u32::from(self.block_bytes <= Self::OFFSET_BYTES);
        u64::from(self.bytes / self.block_bytes - unused) * self.block_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_eager_purge_changes_the_delay_for_a_while() {
        purge_promptly();
        let purge = EagerPurge::begin();
        assert_eq!(option(sys::mi_option_purge_delay), 0);
        drop(purge);
        assert_eq!(option(sys::mi_option_purge_delay), 10);
    }

    #[test]
    fn sizes_are_rounded_to_the_classes_of_mimalloc() {
        let sizes = [1, 16, 17, 100, 128, 129, 500, 513, 5000, 1 << 20, (1 << 20) + 1];
        assert_eq!(sizes.map(rounded), [16, 16, 32, 112, 128, 160, 512, 640, 5120, 1 << 20, (1 << 20) + 4096]);
    }

    /// Only this test uses the allocator, so the total is exact.
    #[test]
    fn threads_that_end_leave_no_error_in_the_total() {
        let layout = Layout::new::<[u8; 1024]>();
        // Safety: the layout is not empty, and each block is freed once, with its layout.
        let allocate = move || (0..10).map(|_| unsafe { CountingAllocator.alloc(layout) } as usize).collect::<Vec<_>>();
        let free = move |block: usize| unsafe { CountingAllocator.dealloc(block as *mut u8, layout) };
        let blocks: Vec<usize> = (0..20).flat_map(|_| std::thread::spawn(allocate).join().unwrap()).collect();
        assert_eq!(live_bytes(), 200 * 1024);
        std::thread::spawn(move || blocks.into_iter().for_each(free)).join().unwrap();
        assert_eq!(TOTAL.load(Relaxed), 0);
    }
}
