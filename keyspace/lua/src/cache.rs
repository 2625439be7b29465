//! Keeps compiled code: images of the interpreter, and the programs and libraries of its callers.
//!
//! Each thread has a cache, and all of them share one budget.
//! Within the [scope](CodeCache::enter) of a [`CodeCache`], that one takes its place: it serves all
//! threads, and charges its memory to an [`Account`].
//!
//! Invariant: a script gives the same result whether its code is here or not.

#![expect(clippy::disallowed_types, reason = "the threads share the budget of their caches, which decides no result")]

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The bytes that a thread or a scope keeps: at least two libraries. The images of BullMQ's 64 scripts take 4 MB.
const THREAD_BYTES: usize = 48 << 20;
/// What an entry takes in addition to its code.
const ENTRY_BYTES: usize = 256;
/// A thread may keep this much even if the others have used up the budget, because it cannot empty their caches.
const LEAST_THREAD_BYTES: usize = 4 << 20;

/// The bytes in the caches of all threads, and their limit.
static BYTES_OF_THREADS: AtomicUsize = AtomicUsize::new(0);
static BUDGET_OF_THREADS: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Limits the caches of all threads together. A thread above its part shrinks when it next adds code.
pub fn limit_code_of_threads(bytes: usize) {
    BUDGET_OF_THREADS.store(bytes, Relaxed);
}

/// Lets this thread keep the code of its running request beyond the budget. A request pays only once for loading the
/// same code, so it must not have to load that again and again.
#[inline]
pub fn keep_for_request(bytes: usize) {
    REQUEST_BYTES.set(bytes);
}

/// Counts an entry of a thread's cache in [`BYTES_OF_THREADS`], until it is dropped.
struct ThreadCharge(usize);

impl ThreadCharge {
    fn new(bytes: usize) -> Self {
        BYTES_OF_THREADS.fetch_add(bytes, Relaxed);
        Self(bytes)
    }
}

impl Drop for ThreadCharge {
    fn drop(&mut self) {
        BYTES_OF_THREADS.fetch_sub(self.0, Relaxed);
    }
}

/// The limit for the cache of a thread that has `own_bytes` now.
fn limit_of_thread(own_bytes: usize) -> usize {
    let of_others = BYTES_OF_THREADS.load(Relaxed).saturating_sub(own_bytes);
    let left = BUDGET_OF_THREADS.load(Relaxed).saturating_sub(of_others);
    left.max(REQUEST_BYTES.get()).clamp(LEAST_THREAD_BYTES, THREAD_BYTES)
}

/// Pays for the memory of a [`CodeCache`].
pub trait Account: Send + Sync {
    /// The bytes that the cache may keep.
    fn limit(&self) -> usize;
    /// Counts bytes until the result is dropped.
    fn charge(&self, bytes: usize) -> Box<dyn Send + Sync>;
}

struct Entry {
    key: u64,
    bytes: usize,
    value: Box<dyn Any + Send + Sync>,
    _charge: Box<dyn Send + Sync>,
}

#[derive(Default)]
struct Entries {
    /// With their keys. The last one was used last.
    list: VecDeque<(u64, Arc<Entry>)>,
    bytes: usize,
}

impl Entries {
    fn find<T: Any>(&mut self, key: u64, fits: &impl Fn(&T) -> bool) -> Option<&Arc<Entry>> {
        let is_wanted = |entry: &Entry| entry.value.downcast_ref::<T>().is_some_and(fits);
        let at = self.list.iter().rposition(|(known, entry)| *known == key && is_wanted(entry))?;
        if at + 1 < self.list.len() {
            let found = self.list.remove(at)?;
            self.list.push_back(found);
        }
        self.list.back().map(|(_, entry)| entry)
    }

    /// The new entry stays, even if it alone exceeds the limit.
    fn add(&mut self, entry: Arc<Entry>, limit: usize) {
        self.shrink(limit.saturating_sub(entry.bytes));
        self.bytes += entry.bytes;
        self.list.push_back((entry.key, entry));
    }

    fn shrink(&mut self, limit: usize) {
        while self.bytes > limit
            && let Some((_, oldest)) = self.list.pop_front()
        {
            self.bytes -= oldest.bytes;
        }
    }
}

/// The compiled code of one owner, for all threads.
pub struct CodeCache {
    account: Box<dyn Account>,
    entries: Mutex<Entries>,
}

impl fmt::Debug for CodeCache {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("CodeCache").finish_non_exhaustive()
    }
}

/// What this thread uses now.
#[derive(Default)]
struct Current {
    owner: Option<Arc<CodeCache>>,
    /// The thread's own entries, or those that the scope has used.
    entries: Entries,
}

thread_local! {
    static CURRENT: RefCell<Current> = RefCell::default();
    /// See [`keep_for_request`].
    static REQUEST_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// See [`CodeCache::enter`].
#[must_use]
pub struct Scope {
    outer: Current,
    _same_thread: PhantomData<*const ()>,
}

impl Drop for Scope {
    fn drop(&mut self) {
        CURRENT.with_borrow_mut(|current| std::mem::swap(current, &mut self.outer));
    }
}

impl CodeCache {
    /// An empty cache.
    pub fn new(account: impl Account + 'static) -> Self {
        Self { account: Box::new(account), entries: Mutex::default() }
    }

    /// Makes this thread use the cache until the result is dropped. The code that it uses stays until then, however
    /// small the limit is: a unit pays only once for loading the same code.
    pub fn enter(self: &Arc<Self>) -> Scope {
        let outer = CURRENT.replace(Current { owner: Some(self.clone()), entries: Entries::default() });
        Scope { outer, _same_thread: PhantomData }
    }

    /// Drops the code that exceeds the account's limit.
    pub fn shrink(&self) {
        self.entries().shrink(self.account.limit());
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Looks for a value that was added with this key. Keys may collide, so `fits` decides.
pub fn find<T: Any + Clone>(key: u64, fits: impl Fn(&T) -> bool) -> Option<T> {
    CURRENT.with_borrow_mut(|Current { owner, entries }| {
        if let Some(entry) = entries.find::<T>(key, &fits) {
            return entry.value.downcast_ref::<T>().cloned();
        }
        let entry = owner.as_ref()?.entries().find::<T>(key, &fits)?.clone();
        let value = entry.value.downcast_ref::<T>().cloned();
        entries.add(entry, THREAD_BYTES);
        value
    })
}

/// Adds a value that has allocated this many bytes. Evicts the least recently used values to make room.
pub fn add<T: Any + Send + Sync>(key: u64, value: T, bytes: usize) {
    CURRENT.with_borrow_mut(|Current { owner, entries }| {
        let bytes = bytes + ENTRY_BYTES;
        let Some(owner) = owner else {
            let limit = limit_of_thread(entries.bytes);
            let charge = Box::new(ThreadCharge::new(bytes));
            return entries.add(Arc::new(Entry { key, bytes, value: Box::new(value), _charge: charge }), limit);
        };

        let entry = Arc::new(Entry { key, bytes, value: Box::new(value), _charge: owner.account.charge(bytes) });
        let limit = owner.account.limit();
        if bytes <= limit {
            owner.entries().add(entry.clone(), limit);
        }
        entries.add(entry, THREAD_BYTES);
    });
}

/// Empties the [`CodeCache`] of the current scope, if there is one.
pub fn release() {
    CURRENT.with_borrow(|current| {
        if let Some(owner) = &current.owner {
            owner.entries().shrink(0);
        }
    });
}
