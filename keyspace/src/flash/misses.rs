//! Cache misses. A thread loads a missed key at once, unless it runs within [`without_io`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use super::store::{ReadAhead, WINDOW};
use crate::base::mutant;

/// A key or a value to load. Nothing is read or decoded once it is cached.
pub(crate) trait Miss: Send + Sync + 'static {
    /// The address of its handle, and its position in that.
    fn id(&self) -> (usize, u8);
    /// About the memory that it takes once it is loaded.
    fn bytes(&self) -> u64;
    /// The memory that its load needs beside that, if it reads more than one block.
    fn buffer_bytes(&self) -> u64 {
        0
    }
    /// Adds the blocks that it needs first.
    fn want(&self, blocks: &mut ReadAhead);
    /// Decodes it into its cache. Returns the bytes that this has added.
    fn fill(&self, blocks: &ReadAhead) -> u64;

    /// Waits until it is cached.
    fn load(&self) {
        abandon_above_cap();
        let mut blocks = ReadAhead::default();
        self.want(&mut blocks);
        blocks.read();
        count_load(self.fill(&blocks));
    }
}

thread_local! {
    static LOADED_BYTES: Cell<u64> = const { Cell::new(0) };
    static LOADED_PAGE_BYTES: Cell<u64> = const { Cell::new(0) };
    /// The value of `LOADED_BYTES` above which [`load_at_most`] ends its look.
    static CAP_BYTES: Cell<u64> = const { Cell::new(u64::MAX) };
}

/// The bytes that this thread has ever loaded into caches.
pub fn loaded_bytes() -> u64 {
    LOADED_BYTES.get()
}

/// The part of [`loaded_bytes`] in the pages of lists and streams that commands have missed.
pub(crate) fn loaded_page_bytes() -> u64 {
    LOADED_PAGE_BYTES.get()
}

fn count_load(bytes: u64) {
    LOADED_BYTES.set(loaded_bytes() + bytes);
}

fn abandon_above_cap() {
    if loaded_bytes() > CAP_BYTES.get() {
        resume_unwind(Box::new(Abandoned));
    }
}

/// Runs a read. Unwinds it and returns `None` if it begins another load after more than this many bytes.
pub(crate) fn load_at_most<T>(bytes: u64, look: impl FnOnce() -> T) -> Option<T> {
    let outer_cap = CAP_BYTES.replace(loaded_bytes().saturating_add(bytes));
    let result = catch_unwind(AssertUnwindSafe(look));
    CAP_BYTES.set(outer_cap);

    match result {
        Err(panic) if !panic.is::<Abandoned>() => resume_unwind(panic),
        result => result.ok(),
    }
}

/// The keys and values that [`without_io`] has not found in memory.
#[derive(Default)]
#[must_use = "a result is wrong unless its misses are empty"]
pub struct Misses {
    list: Vec<Box<dyn Miss>>,
    has_scan: bool,
    /// Whether the scope catches [`Abandoned`].
    may_abandon: bool,
}

/// Unwinds a look that cannot go on without a page, or that has loaded too much.
pub(crate) struct Abandoned;

impl Misses {
    /// Whether everything was in memory.
    pub fn is_empty(&self) -> bool {
        self.list.is_empty() && !self.has_scan
    }

    /// The number of keys and values.
    pub fn len(&self) -> usize {
        self.list.len()
    }

    /// Whether a scan has met a block. Scans cache nothing, so it has to run again on a thread that may wait.
    pub fn has_scan(&self) -> bool {
        self.has_scan
    }

    /// Keeps the first keys and values, until they reach `limit` bytes. Returns the memory that their load needs,
    /// with its buffers.
    pub fn truncate(&mut self, limit: u64) -> u64 {
        /// The usual size of a block. A load holds a window of them while it decodes.
        const BLOCK_BYTES: u64 = 16 << 10;

        let mut seen = BTreeSet::new();
        let mut bytes = 0;
        self.list.retain(|miss| {
            let is_kept = bytes < limit && seen.insert(miss.id());
            if is_kept {
                bytes += miss.bytes();
            }
            is_kept
        });

        let buffer_bytes: u64 = self.list.iter().map(|miss| miss.buffer_bytes()).sum();
        bytes + buffer_bytes + BLOCK_BYTES * self.list.len().min(WINDOW) as u64
    }

    /// Loads the keys and values into their caches, until these have grown by about `limit` bytes. It waits for the
    /// store, and needs no lock.
    pub fn load(&self, limit: u64) {
        let (mut rest, mut bytes) = (&self.list[..], 0);
        while !rest.is_empty() && bytes < limit {
            let (mut blocks, mut count) = (ReadAhead::default(), 0);
            let mut expected_bytes = bytes;
            while count < rest.len() && blocks.count() < WINDOW && expected_bytes < limit {
                rest[count].want(&mut blocks);
                expected_bytes += rest[count].bytes();
                count += 1;
            }
            blocks.read();
            bytes += rest[..count].iter().map(|miss| miss.fill(&blocks)).sum::<u64>();
            rest = &rest[count..];
        }
        count_load(bytes);
    }
}

thread_local!(static RECORDED: RefCell<Option<Misses>> = const { RefCell::new(None) });

/// Runs `look` without waiting for flash. A key that is not in memory appears to be missing, a split value appears to
/// be an empty string, and a scan ends early. So discard the result unless the misses are empty; then load them, and
/// look again.
///
/// It still waits for the pages of large lists and streams: [`try_without_io`] does not.
///
/// # Panics
/// If `look` applies an entry.
pub fn without_io<T>(look: impl FnOnce() -> T) -> (T, Misses) {
    /// Ends the scope, also after a panic.
    struct Outer(Option<Misses>);

    impl Drop for Outer {
        fn drop(&mut self) {
            RECORDED.set(self.0.take());
        }
    }

    let _outer = Outer(RECORDED.replace(Some(Misses::default())));
    let result = look();
    (result, RECORDED.take().unwrap_or_default())
}

/// Like [`without_io`], but it unwinds `look` at a page that is not in memory.
///
/// # Errors
/// What `look` has missed.
pub fn try_without_io<T>(look: impl FnOnce() -> T) -> Result<T, Misses> {
    let (result, misses) = without_io(|| {
        RECORDED.with_borrow_mut(|misses| misses.iter_mut().for_each(|misses| misses.may_abandon = true));
        catch_unwind(AssertUnwindSafe(look))
    });
    match result {
        Err(panic) if !panic.is::<Abandoned>() => resume_unwind(panic),
        Ok(found) if misses.is_empty() => Ok(found),
        _ => Err(misses),
    }
}

/// Whether this thread is outside of [`without_io`].
pub(crate) fn may_wait() -> bool {
    RECORDED.with_borrow(Option::is_none)
}

/// Call it before work that cannot be discarded.
pub(crate) fn assert_may_wait() {
    assert!(may_wait(), "invariant: the state never changes within `without_io`");
}

/// Loads these pages together, or else ends a look within [`try_without_io`].
pub(crate) fn load_or_abandon(missed: impl Iterator<Item = impl Miss>) {
    let list = Vec::from_iter(missed.map(|miss| Box::new(miss) as Box<dyn Miss>));
    if list.is_empty() {
        return;
    }
    if RECORDED.with_borrow(|misses| misses.as_ref().is_some_and(|misses| misses.may_abandon)) {
        RECORDED.with_borrow_mut(|misses| misses.as_mut().map(|misses| misses.list.extend(list)));
        resume_unwind(Box::new(Abandoned));
    }

    abandon_above_cap();
    let before = loaded_bytes();
    Misses { list, ..Misses::default() }.load(u64::MAX);
    LOADED_PAGE_BYTES.set(loaded_page_bytes() + loaded_bytes() - before);
}

/// Records a miss if this thread must not wait. Returns whether it did.
pub(crate) fn record(miss: &(impl Miss + Clone)) -> bool {
    let push = |misses: &mut Misses| {
        if !mutant!(MissCountsAsAbsent) {
            misses.list.push(Box::new(miss.clone()));
        }
    };
    RECORDED.with_borrow_mut(|misses| misses.as_mut().map(push).is_some())
}

/// Records a scan as a miss if this thread must not wait. Returns whether it did.
pub(crate) fn record_scan() -> bool {
    RECORDED.with_borrow_mut(|misses| misses.as_mut().map(|misses| misses.has_scan = true).is_some())
}
