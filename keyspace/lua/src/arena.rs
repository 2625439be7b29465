//! The memory of an interpreter.
//!
//! All of it lies in one region, with the allocator's own state at its start. So copying the used part back restores
//! the interpreter as it was ([`Arena::restore`]), and each script starts from the same bytes. The region starts at a
//! multiple of 4 GiB: Lua hashes and prints only the lower half of addresses, which then is the place in the region. So
//! scripts observe the same memory on every machine.
//!
//! Most of an image is strings, compiled code and read-only tables, which only the collector changes. If the same image
//! is restored twice in a row and the collector has not run, only the rest is copied.
//!
//! Only the used part of a region is mapped, because limits of the process count even inaccessible address space. The
//! rest stays free: regions lie at low addresses, and Linux places other mappings from the top down.
//!
//! Free blocks are never merged or returned during a run. So the memory of a script is the part of the region that it
//! has ever used, and the host is asked before that grows ([`Host::may_hold`](crate::Host::may_hold)).

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::ops::Range;
use std::ptr::{self, NonNull};
use std::sync::Arc;

use rustix::io::Errno;
use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous, munmap};

use crate::api::LocalFailure;
use crate::context::Context;
use crate::sanitizer::{self, GAP, Poisoned};
use crate::turns;

/// The region's start is a multiple of this.
const ALIGN: usize = 1 << 32;
/// The multiples of [`ALIGN`] at which a region may start.
const STARTS: Range<usize> = 8..1 << 14;
/// Maximum size of a region.
const REGION: usize = 1 << 31;
/// Bytes that a script may hold at a time.
pub const MEMORY: usize = 256 << 20;
// Lua's lexer counts the `=` of a long bracket in an `int`, and doubles the count (CVE-2025-46819). It also keeps them
// in memory, so this limit ends the script first.
const _: () = assert!(MEMORY < 1 << 29);
/// Beyond this place in the region, a script ends. The rest is for native functions, which must not fail in the middle:
/// one step of theirs takes at most twice [`MEMORY`].
const LAST: usize = REGION / 2;
/// Memory that an idle interpreter keeps, and the step in which a region grows. A multiple of every page size.
const IDLE: usize = 1 << 20;

/// Blocks are multiples of this, and aligned to it.
const UNIT: usize = 16;
/// Blocks up to this size have a free list for each size. Beyond it, there are four sizes for each power of two.
const SMALL: usize = 1024;
/// Copying this many bytes costs about as much as starting another copy.
const SKIPPED: usize = 256;
const LISTS: usize = SMALL / UNIT + 4 * 21 + 1;

/// Why a script must end. The script cannot catch this with `pcall`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Budget,
    Memory,
    Host,
}

/// The start of the region.
///
/// Invariant: it takes 656 bytes. Its size decides the addresses that scripts observe.
#[repr(C)]
pub struct Header {
    /// What is left of the budget, in nanoseconds. `shim.h` knows this field, `_last`, `native`, `measured` and
    /// `disturbed`.
    pub left: i64,
    /// The place after the last key that `next` returned.
    _last: i32,
    /// Whether a native function runs. Its allocations succeed even beyond the limits, and the script ends after it.
    pub native: bool,
    pub ending: Option<Ending>,
    /// Whether the script runs under [`Rules::Measured`](crate::Rules::Measured).
    pub measured: bool,
    /// Whether the constant blocks of the last image may have changed.
    disturbed: bool,
    /// Where the run's [`Context`] is.
    pub context: *mut c_void,
    /// Bytes in use.
    used: usize,
    /// Bytes in use that make a collection necessary.
    collect: u32,
    /// The place up to which the heap may grow without asking the host: `top`, rounded up to a multiple of [`IDLE`].
    /// Unlike `mapped`, it does not depend on earlier scripts.
    granted: u32,
    /// The first place that was never used.
    top: usize,
    /// The first free block of each size, as its place in units, or 0.
    free: [u32; LISTS],
    /// Bytes of the region that are mapped.
    mapped: u32,
    /// A digest of all places that were given out.
    #[cfg(test)]
    pub trace: u64,
}

const _: () = assert!(size_of::<Header>().next_multiple_of(UNIT) == 656);
const _: () = assert!(std::mem::offset_of!(Header, measured) == 14 && std::mem::offset_of!(Header, disturbed) == 15);

impl Header {
    /// Whether the script must end.
    pub fn has_ended(&self) -> bool {
        self.left < 0 || self.ending.is_some()
    }

    /// Ends the script because the host says so. `load` catches errors, but no function can be called without a budget.
    pub fn kill(&mut self) {
        self.ending = Some(Ending::Host);
        self.left = -1;
    }

    /// Whether garbage should be collected, because the script nears the limit of its memory.
    pub fn is_filling(&self) -> bool {
        self.used > self.collect as usize
    }

    /// Records the end of a garbage collection. The next one starts when half of the free memory is used.
    pub fn collected(&mut self) {
        self.collect = (MEMORY / 2).max(self.used.midpoint(MEMORY)) as u32;
    }

    /// Counts memory that a native function uses outside of the region. Returns whether the script may hold as much.
    pub fn hold(&mut self, bytes: usize) -> bool {
        self.used += bytes;
        self.used <= MEMORY
    }

    /// Takes off what [`hold`](Header::hold) counted.
    pub fn release(&mut self, bytes: usize) {
        self.used -= bytes;
    }

    /// The size of the heap, as the host knows it.
    pub fn heap_bytes(&self) -> usize {
        self.granted as usize
    }

    /// Asks the host whether the script may take this many more bytes. A large script first waits for its turn.
    ///
    /// # Safety
    /// Nothing else may refer to the run's context.
    pub unsafe fn may_take(&self, bytes: usize) -> bool {
        // A script that has ended keeps its reason. Invariant: so a run with a low budget of work asks nothing that a
        // run with a higher one would not ask.
        if self.context.is_null() || self.has_ended() {
            return true;
        }
        // Safety: the context lasts for the whole run.
        let context = unsafe { &mut *self.context.cast::<Context<'_>>() };
        let total_bytes = context.bytes_with(self.heap_bytes()) + bytes;

        if total_bytes > turns::SMALL_BYTES && self.left > turns::SHORT_BUDGET_NS {
            turns::take();
        }
        context.host.may_hold(total_bytes)
    }
}

/// Returns the free list for a size, and the size of its blocks.
fn list(size: usize) -> (usize, usize) {
    if size <= SMALL {
        let units = size.div_ceil(UNIT);
        return (units, units * UNIT);
    }
    // Four sizes for each power of two: the first three bits of the size, rounded up.
    let shift = (size - 1).ilog2() - 2;
    let steps = ((size - 1) >> shift) + 1;
    let power = (shift + 2 - SMALL.ilog2()) as usize;
    (SMALL / UNIT + 4 * power + steps - 4, steps << shift)
}

/// The header of the region that holds an address.
///
/// # Safety
/// The address must lie in the region of a live arena.
pub unsafe fn header<T>(inside: *mut T) -> *mut Header {
    inside.map_addr(|address| address & !(ALIGN - 1)).cast()
}

/// Maps memory at an address, unless something else is there.
fn map(at: *mut u8, bytes: usize) -> Result<*mut u8, Errno> {
    let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | MapFlags::FIXED_NOREPLACE;
    // Safety: new, private memory, which replaces none.
    let start = unsafe { mmap_anonymous(at.cast(), bytes, ProtFlags::READ | ProtFlags::WRITE, flags)? };
    if start.addr() != at.addr() {
        // Safety: nothing refers to the memory. Before Linux 4.17, the address is only a hint.
        let _ = unsafe { munmap(start, bytes) };
        return Err(Errno::EXIST);
    }
    sanitizer::poison(at, bytes);
    Ok(start.cast())
}

fn refused(bytes: usize, error: Errno) -> LocalFailure {
    LocalFailure(format!(
        "cannot map {} MB for a Lua script: {error}. Free memory, or raise the limits of the process (ulimit -v, ulimit -d)",
        bytes >> 20
    ))
}

/// Maps a region up to a place, and updates its header's count of mapped bytes.
#[cold]
fn grow(region: *mut u8, mapped: &mut u32, end: usize) -> Result<(), LocalFailure> {
    let (from, to) = (*mapped as usize, end.next_multiple_of(IDLE));
    map(region.wrapping_add(from), to - from).map_err(|error| refused(to, error))?;
    *mapped = to as u32;
    Ok(())
}

/// Extends the heap up to a place, unless the host refuses that and the allocation `may_fail`. Returns whether it did.
/// A refusal ends the script in either case.
///
/// # Safety
/// As for [`Header::may_take`]. `header` is the start of `region`.
#[cold]
unsafe fn extend(region: *mut u8, header: &mut Header, end: usize, may_fail: bool) -> bool {
    assert!(end <= REGION, "`Frame` keeps room for every step of a native function");
    let granted = end.next_multiple_of(IDLE);
    let needs_mapping = end > header.mapped as usize;
    if needs_mapping && end > turns::SMALL_BYTES && !header.has_ended() {
        turns::take();
    }

    // Safety: the caller's.
    if !unsafe { header.may_take(granted - header.heap_bytes()) } {
        header.ending = Some(Ending::Host);
        if may_fail {
            return false;
        }
    }

    if needs_mapping {
        grow(region, &mut header.mapped, end).unwrap_or_else(|failure| LocalFailure::raise(failure.0));
    }
    header.granted = granted as u32;
    true
}

/// The allocation function of Lua. `data` is the region's start.
///
/// If the machine refuses memory, a [`LocalFailure`] unwinds through Lua, whose error handlers see only `longjmp`.
///
/// # Safety
/// Lua's contract: `block` is null or came from here with `old` bytes.
pub unsafe extern "C-unwind" fn allocate(data: *mut c_void, block: *mut c_void, old: usize, new: usize) -> *mut c_void {
    // Safety: the arena outlives its interpreter, which is the only user of the header now.
    let header = unsafe { &mut *data.cast::<Header>() };
    let (old_list, old_size) = if block.is_null() { (0, 0) } else { list(old + GAP) };
    let (new_list, new_size) = if new == 0 { (0, 0) } else { list(new.min(REGION - GAP) + GAP) };
    if !block.is_null() && old_list == new_list && sanitizer::REUSES_BLOCKS {
        return block;
    }
    let mut moved = ptr::null_mut();
    if new > 0 {
        header.left -= 50 + (new_size / 8) as i64;
        let used = header.used + new_size;
        let first = header.free[new_list] as usize * UNIT;
        let end = if first == 0 { header.top + new_size } else { header.top };
        let ending = if header.left < 0 {
            Some(Ending::Budget)
        } else {
            (used > MEMORY || end > LAST).then_some(Ending::Memory)
        };
        if let Some(ending) = ending
            && new > old
        {
            header.ending.get_or_insert(ending);
            if !header.native {
                return ptr::null_mut();
            }
        }
        if end > header.granted as usize {
            // Lua assumes that a block can always shrink.
            let may_fail = new > old && !header.native;
            // Safety: a native function cannot allocate while it borrows the context from its frame.
            if !unsafe { extend(data.cast(), header, end, may_fail) } {
                return ptr::null_mut();
            }
        }
        let place = if first == 0 { header.top } else { first };
        // Safety: the place was free and lies in the region.
        moved = unsafe { data.cast::<u8>().add(place) };
        sanitizer::unpoison(moved, new);
        if first != 0 {
            // Safety: a free block starts with the next one of its list.
            header.free[new_list] = unsafe { moved.cast::<u32>().read() };
        }
        header.top = end;
        header.used = used;
        #[cfg(test)]
        {
            header.trace = (header.trace ^ place as u64).wrapping_mul(0x0100_0000_01b3).rotate_left(5);
        }
    }
    if !block.is_null() {
        // Safety: both blocks are at least this long, and different.
        unsafe { moved.cast::<u8>().copy_from_nonoverlapping(block.cast(), old.min(new)) };
        header.used -= old_size;
        if sanitizer::REUSES_BLOCKS {
            // Safety: the block is no longer in use, and as long as a unit at least.
            unsafe { block.cast::<u32>().write(header.free[old_list]) };
            header.free[old_list] = ((block.addr() & (ALIGN - 1)) / UNIT) as u32;
        }
        sanitizer::poison(block.cast(), old_size);
    }
    moved.cast()
}

/// The used part of a region, to restore it.
pub struct Image {
    bytes: Box<[u8]>,
    /// Covers all bytes outside the constant blocks. Its address identifies the image.
    changing: Arc<[Range<usize>]>,
    poisoned: Poisoned,
}

impl Image {
    /// Bytes of the region that it holds.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Bytes that it has allocated.
    pub fn memory(&self) -> usize {
        self.len() + size_of_val(&*self.changing)
    }
}

/// The blocks of a region that change only if the header says `disturbed` afterwards: a flag for each unit.
pub struct Constants(Vec<bool>);

impl Constants {
    /// Adds a block that [`allocate`] has returned for this many bytes.
    pub fn add(&mut self, block: *const c_void, bytes: usize) {
        if bytes > 0 {
            let first = (block.addr() & (ALIGN - 1)) / UNIT;
            self.0[first..first + list(bytes + GAP).1 / UNIT].fill(true);
        }
    }

    /// The ranges of all other bytes. They include short runs of constant ones.
    fn others(&self) -> Arc<[Range<usize>]> {
        let mut ranges: Vec<Range<usize>> = Vec::new();
        for start in (0..self.0.len()).filter(|unit| !self.0[*unit]).map(|unit| unit * UNIT) {
            match ranges.last_mut() {
                Some(last) if start - last.end < SKIPPED => last.end = start + UNIT,
                _ => ranges.push(start..start + UNIT),
            }
        }
        ranges.into()
    }
}

/// A region with the memory of one interpreter.
pub struct Arena {
    region: NonNull<Header>,
    /// [`Image::changing`] of the image that the region was equal to last.
    changing: Option<Arc<[Range<usize>]>>,
}

impl Arena {
    /// Maps the start of the first free region.
    pub fn new() -> Result<Arena, LocalFailure> {
        let mut attempts = STARTS.map(|start| map(ptr::without_provenance_mut(start * ALIGN), IDLE));
        let start = attempts.find(|attempt| *attempt != Err(Errno::EXIST)).unwrap_or(Err(Errno::NOMEM));
        let start = start.map_err(|error| refused(IDLE, error))?;
        sanitizer::unpoison(start, size_of::<Header>());
        let region = start.cast::<Header>();
        let header = Header {
            left: 0,
            _last: 0,
            ending: None,
            native: false,
            measured: false,
            disturbed: false,
            context: ptr::null_mut(),
            used: 0,
            collect: (MEMORY / 2) as u32,
            granted: IDLE as u32,
            top: size_of::<Header>().next_multiple_of(UNIT),
            free: [0; LISTS],
            mapped: IDLE as u32,
            #[cfg(test)]
            trace: 0,
        };
        // Safety: the region is large enough, aligned and writable.
        unsafe { region.write(header) };
        Ok(Arena { region: NonNull::new(region).expect("no region starts at 0"), changing: None })
    }

    /// Maps the region up to a place.
    pub fn reserve(&mut self, end: usize) -> Result<(), LocalFailure> {
        // Safety: the interpreter does not run.
        let mapped = unsafe { &mut (*self.header()).mapped };
        if end > *mapped as usize { grow(self.header().cast(), mapped, end) } else { Ok(()) }
    }

    /// The region's start, which is also the `data` of [`allocate`].
    pub fn header(&self) -> *mut Header {
        self.region.as_ptr()
    }

    /// Bytes that an image takes.
    pub fn len(&self) -> usize {
        // Safety: the interpreter does not run.
        unsafe { (*self.header()).top }
    }

    /// Copies what is in use. `find` adds the constant blocks.
    pub fn image(&mut self, find: impl FnOnce(&mut Constants)) -> Image {
        let mut constants = Constants(vec![false; self.len() / UNIT]);
        find(&mut constants);
        let changing = constants.others();
        self.changing = Some(changing.clone());
        // Safety: the interpreter does not run.
        unsafe { (*self.header()).disturbed = false };
        let start = self.header().cast::<u8>();
        let poisoned = Poisoned::take(start, self.len());
        // Safety: everything before `top` was written, or is zero.
        let bytes = unsafe { std::slice::from_raw_parts(start, self.len()) }.into();
        poisoned.apply(start);
        Image { bytes, changing, poisoned }
    }

    /// Restores the memory to its state when this arena, or an earlier one at its address, created the image.
    pub fn restore(&mut self, image: &Image) {
        self.reserve(image.len()).unwrap_or_else(|failure| LocalFailure::raise(failure.0));
        let start = self.header().cast::<u8>();
        let is_same = self.changing.as_ref().is_some_and(|last| Arc::ptr_eq(last, &image.changing));
        if !is_same {
            self.changing = Some(image.changing.clone());
        }
        // Safety: the interpreter does not run. The image has the same addresses, because it is of this region, and its
        // ranges lie within it.
        unsafe {
            let Header { mapped, disturbed, .. } = *self.header();
            sanitizer::poison(start, mapped as usize);
            sanitizer::unpoison(start, image.len());
            let whole = 0..image.len();
            for range in if is_same && !disturbed { &image.changing } else { std::slice::from_ref(&whole) } {
                let from = image.bytes.as_ptr().add(range.start);
                start.add(range.start).copy_from_nonoverlapping(from, range.end - range.start);
            }
            if cfg!(any(debug_assertions, fuzzing)) {
                assert!(
                    std::slice::from_raw_parts(start, image.len()) == &*image.bytes,
                    "a constant block has changed"
                );
            }
            (*self.header()).mapped = mapped;
        }
        image.poisoned.apply(start);
    }

    /// Unmaps the memory that an idle interpreter should not keep, but not the first `keep` bytes. Only
    /// [`restore`](Arena::restore) may follow.
    pub fn release(&mut self, keep: usize) {
        let keep = keep.max(IDLE).next_multiple_of(IDLE);
        // Safety: the interpreter does not run again before its memory is restored.
        unsafe {
            let extra = ((*self.header()).mapped as usize).saturating_sub(keep);
            // If this fails, the memory only stays with the interpreter.
            if extra > 0 && munmap(self.header().byte_add(keep).cast(), extra).is_ok() {
                (*self.header()).mapped = keep as u32;
                self.changing = None;
            }
        }
    }

    /// Takes the address space after the mapped part, so that the region cannot grow until the result is dropped.
    #[cfg(test)]
    pub fn obstruct(&self) -> impl Drop + use<> {
        struct Obstacle(*mut u8);
        impl Drop for Obstacle {
            fn drop(&mut self) {
                // Safety: nothing refers to the memory.
                unsafe { munmap(self.0.cast(), IDLE).unwrap() };
            }
        }
        // Safety: the interpreter does not run.
        Obstacle(map(unsafe { self.header().cast::<u8>().add((*self.header()).mapped as usize) }, IDLE).unwrap())
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        // Safety: the interpreter lives in the region and ends with it.
        let _ = unsafe { munmap(self.header().cast(), (*self.header()).mapped as usize) };
    }
}

/// Whether a native function may take a step that needs up to this many bytes for a string, besides what a table needs
/// to grow.
pub fn has_room(header: &Header, bytes: usize) -> bool {
    bytes <= MEMORY && header.top <= LAST
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_round_up_little_and_have_a_list_each() {
        let mut last = (0, 0);
        for size in (1..5000).chain((5000..REGION).step_by(1_000_003)).chain([REGION]) {
            let (at, length) = list(size);
            assert!(length >= size && at < LISTS, "{size}: list {at} of {length}");
            assert!(length <= size.next_multiple_of(UNIT).max(size + size / 4 + 1), "{size} takes {length}");
            assert!(
                (at, length) == last || at > last.0 && length > last.1,
                "{size}: list {at} of {length} after {last:?}"
            );
            last = (at, length);
        }
    }

    #[test]
    fn only_long_runs_of_constant_blocks_are_skipped() {
        let mut constants = Constants(vec![false; 4096 / UNIT]);
        for (place, bytes) in [(1024, 500), (1536, 512), (2064, 48), (3000, 0), (3584, 512)] {
            constants.add(ptr::without_provenance(9 * ALIGN + place), bytes);
        }
        assert_eq!(*constants.others(), [0..1024, 2048..3584]);
    }

    #[test]
    fn a_restored_arena_gives_out_the_same_places() {
        let mut arena = Arena::new().unwrap();
        let data = arena.header().cast();
        let run = |seed: usize| {
            let mut blocks: Vec<(*mut c_void, usize)> = Vec::new();
            for step in 0..2000 {
                let size = (step * seed) % 3000 + 1;
                if step % 3 == 2 {
                    let (block, old) = blocks.swap_remove(step % blocks.len());
                    // Safety: the block is given back once, with its size.
                    unsafe { allocate(data, block, old, 0) };
                } else {
                    // Safety: a new block.
                    blocks.push((unsafe { allocate(data, ptr::null_mut(), 0, size) }, size));
                }
            }
            blocks
        };
        // Safety: the header is not in use elsewhere.
        unsafe { (*arena.header()).native = true };
        run(7);
        let image = arena.image(|_| {});
        let first = run(13);
        arena.restore(&image);
        run(101);
        arena.restore(&image);
        assert_eq!(run(13), first);
    }
}
