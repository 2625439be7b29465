//! Cache misses. A thread loads a missed key at once, unless it runs within [`without_io`].

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use super::store::{ReadAhead, WINDOW};
use crate::base::mutant;

/// A key or a value to load. Both methods do nothing once it is cached.
pub(crate) trait Miss: Send + Sync + 'static {
    /// Adds the blocks that it needs.
    fn want(&self, blocks: &mut ReadAhead);
    /// Decodes it into its cache. Returns the bytes that this has added.
    fn fill(&self, blocks: &ReadAhead) -> u64;

    /// Waits until it is cached.
    fn load(&self) {
        let mut blocks = ReadAhead::default();
        self.want(&mut blocks);
        blocks.read();
        self.fill(&blocks);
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

/// Unwinds a look that cannot go on without a page.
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

    /// Loads the keys and values into their caches, until these have grown by about `limit` bytes. It waits for the store, and
    /// needs no lock.
    pub fn load(&self, limit: u64) {
        let (mut rest, mut bytes) = (&self.list[..], 0);
        while !rest.is_empty() && bytes < limit {
            let (mut blocks, mut count) = (ReadAhead::default(), 0);
            while count < rest.len() && blocks.count() < WINDOW {
                rest[count].want(&mut blocks);
                count += 1;
            }
            blocks.read();
            bytes += rest[..count].iter().map(|miss| miss.fill(&blocks)).sum::<u64>();
            rest = &rest[count..];
        }
    }
}

thread_local!(static RECORDED: RefCell<Option<Misses>> = const { RefCell::new(None) });

/// Runs `look` without waiting for flash. A key that is not in memory appears to be missing, a split value appears to be an
/// empty string, and a scan ends early. So discard the result unless the misses are empty; then load them, and look again.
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

/// Loads these together, or else ends a look within [`try_without_io`].
pub(crate) fn load_or_abandon(missed: impl Iterator<Item = impl Miss>) {
    let list = Vec::from_iter(missed.map(|miss| Box::new(miss) as Box<dyn Miss>));
    if list.is_empty() {
        return;
    }
    if RECORDED.with_borrow(|misses| misses.as_ref().is_some_and(|misses| misses.may_abandon)) {
        RECORDED.with_borrow_mut(|misses| misses.as_mut().map(|misses| misses.list.extend(list)));
        resume_unwind(Box::new(Abandoned));
    }
    Misses { list, ..Misses::default() }.load(u64::MAX);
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

/// The same for a scan.
pub(crate) fn record_scan() -> bool {
    RECORDED.with_borrow_mut(|misses| misses.as_mut().map(|misses| misses.has_scan = true).is_some())
}
