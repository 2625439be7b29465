//! The threads that apply entries beside consensus, so that the groups of a member use several cores.
//!
//! Handing entries over wakes two threads, and a single client would wait for both. So the consensus thread applies
//! short entries itself, until applying takes a large share of the member's time. From then on the threads are
//! *active*: a group claims a free one for each series of committed entries (`consensus/state_machine/offload.rs`).
//!
//! While the threads are active, the consensus thread also spares itself other work. It answers no calls
//! (`transport/requests.rs`), and it sends fewer messages to followers (`consensus/network.rs`).
//!
//! Nothing waits for a thread. If all are claimed, the cores are in use anyway, and the group applies its entries as it
//! would without them. So a long entry delays no other group.

use std::io;
use std::sync::Arc;
#[cfg(not(madsim))]
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{Instant, ThreadLoad};

/// The load is judged anew after this time.
const WINDOW: Duration = Duration::from_millis(50);
/// The threads are active while applying takes at least one of this many parts of the time.
const ACTIVE_PARTS: u32 = 4;
/// A thread ends after this time without work. That frees its interpreter, and lets the allocator return its memory.
#[cfg(not(madsim))]
const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// When the apply threads are active.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Activation {
    /// While the member applies much.
    UnderLoad,
    /// Also on an idle member, for tests and benchmarks.
    Always,
}

/// The apply threads of a node. It has none until [`ApplyThreads::configure`].
#[derive(Default)]
pub struct ApplyThreads {
    /// The number of threads that groups may claim.
    limit: AtomicUsize,
    is_always_active: AtomicBool,
    /// A bit for each thread, set while it is a [`ClaimedThread`].
    claimed: AtomicU64,
    /// The time for which the threads have worked.
    busy_ns: AtomicU64,
    load: ApplyLoad,
    #[cfg(not(madsim))]
    pools: Pools,
}

impl ApplyThreads {
    /// The greatest number of threads.
    pub const MOST: usize = u64::BITS as usize;

    /// Sets the number of threads, and when they are active. Entries that a thread has already are not affected.
    pub fn configure(&self, threads: usize, activation: Activation) {
        self.limit.store(threads.min(Self::MOST), Relaxed);
        self.is_always_active.store(activation == Activation::Always, Relaxed);

        // Without threads, no window has ended.
        *self.load.window.lock() = None;
        self.load.spent_ns.store(0, Relaxed);
    }

    /// Returns the number of threads, and the time for which they have worked.
    pub fn load(&self) -> ThreadLoad {
        ThreadLoad::new(self.limit.load(Relaxed), Duration::from_nanos(self.busy_ns.load(Relaxed)))
    }

    /// Queues short work on each thread that has ever been used, without waiting for it.
    #[cfg(not(madsim))]
    pub fn run_on_each(&self, work: fn()) {
        for pool in self.pools.0.iter().filter_map(OnceLock::get) {
            drop(pool.spawn_blocking(work));
        }
    }

    /// Records the time that an entry took, on whichever thread.
    #[inline]
    pub(crate) fn note_applied(&self, took: Duration) {
        self.load.spent_ns.fetch_add(took.as_nanos() as u64, Relaxed);
    }

    /// Returns whether groups should hand their entries over.
    #[inline]
    pub(crate) fn are_active(&self) -> bool {
        let has_threads = self.limit.load(Relaxed) > 0;
        has_threads && (self.is_always_active.load(Relaxed) || self.load.is_high(Instant::now()))
    }

    /// Returns whether a thread applies entries, or may begin to at any moment. It then holds the lock of its state
    /// machine.
    #[inline]
    pub(crate) fn may_hold_locks(&self) -> bool {
        self.claimed.load(Relaxed) != 0 || self.are_active()
    }

    /// Claims a free thread. It prefers the one with the number `last`, whose CPU caches still have the caller's data.
    /// Otherwise it takes the first free one, so that the others can end.
    pub(crate) fn claim(self: &Arc<Self>, last: usize) -> Option<ClaimedThread> {
        let limit = self.limit.load(Relaxed);
        let choose = |claimed: u64| {
            let is_last_free = last < limit && claimed & (1 << last) == 0;
            let number = if is_last_free { last } else { claimed.trailing_ones() as usize };
            (number < limit).then_some(number)
        };

        let before =
            self.claimed.try_update(AcqRel, Acquire, |claimed| Some(claimed | (1 << choose(claimed)?))).ok()?;
        Some(ClaimedThread { threads: self.clone(), number: choose(before)? })
    }
}

/// The sole right to use one thread, until this is dropped.
pub(crate) struct ClaimedThread {
    threads: Arc<ApplyThreads>,
    number: usize,
}

impl ClaimedThread {
    /// Returns the number of the thread.
    pub(crate) fn number(&self) -> usize {
        self.number
    }

    /// Runs work on the thread, also if this future is dropped. Tasks and timers that the work starts belong to the
    /// caller's runtime.
    #[cfg(not(madsim))]
    pub(crate) async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let home = tokio::runtime::Handle::current();
        let threads = self.threads.clone();

        let done = threads.pools.get(self.number).spawn_blocking(move || {
            let _home = home.enter();
            self.finish(work)
        });
        done.await.map_err(io::Error::other)
    }

    /// The simulator has one thread, on which blocking work takes a random time.
    #[cfg(madsim)]
    pub(crate) async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        crate::runtime::blocking(move || self.finish(work)).await
    }

    /// Runs the work here, and ends the claim before the caller learns of the result. So the caller can claim the same
    /// thread again.
    fn finish<T>(self, work: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = work();
        self.threads.busy_ns.fetch_add(began.elapsed().as_nanos() as u64, Relaxed);
        result
    }
}

impl Drop for ClaimedThread {
    fn drop(&mut self) {
        self.threads.claimed.fetch_and(!(1 << self.number), AcqRel);
    }
}

/// For each thread, a runtime that is used only for its pool of one blocking thread. That starts and ends on demand.
#[cfg(not(madsim))]
struct Pools([OnceLock<tokio::runtime::Runtime>; ApplyThreads::MOST]);

#[cfg(not(madsim))]
impl Pools {
    fn get(&self, number: usize) -> &tokio::runtime::Runtime {
        self.0[number].get_or_init(|| {
            let pool = tokio::runtime::Builder::new_current_thread()
                .thread_name("apply")
                .max_blocking_threads(1)
                .thread_keep_alive(KEEP_ALIVE)
                .build();
            pool.expect("a runtime without drivers needs no system resources")
        })
    }
}

#[cfg(not(madsim))]
impl Default for Pools {
    fn default() -> Self {
        Self(std::array::from_fn(|_| OnceLock::new()))
    }
}

#[cfg(not(madsim))]
impl Drop for Pools {
    /// Does not wait for the threads: the caller may be a task, or one of these threads.
    fn drop(&mut self) {
        for pool in self.0.iter_mut().filter_map(OnceLock::take) {
            pool.shutdown_background();
        }
    }
}

/// Measures the share of the time that a member spends on applying. Handing entries over does not change that share, so
/// the threads do not switch on and off under a steady load, as they would with the load of the consensus thread.
#[derive(Default)]
struct ApplyLoad {
    /// The time of the entries that have ended in the present window.
    spent_ns: AtomicU64,
    /// `None` before the first question.
    window: Mutex<Option<Window>>,
}

#[derive(Clone, Copy)]
struct Window {
    began: Instant,
    /// The verdict on the window before it.
    follows_high_load: bool,
}

impl ApplyLoad {
    /// Returns whether the load was high in the last complete window. A window ends only here, so it includes any idle
    /// time before.
    fn is_high(&self, now: Instant) -> bool {
        let mut window = self.window.lock();
        let window = window.get_or_insert(Window { began: now, follows_high_load: false });

        let length = now - window.began;
        if length >= WINDOW {
            let spent = Duration::from_nanos(self.spent_ns.swap(0, Relaxed));
            *window = Window { began: now, follows_high_load: spent >= length / ACTIVE_PARTS };
        }
        window.follows_high_load
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn threads(limit: usize) -> Arc<ApplyThreads> {
        let threads = Arc::<ApplyThreads>::default();
        threads.configure(limit, Activation::UnderLoad);
        threads
    }

    #[test]
    fn the_load_is_high_only_after_a_window_with_much_applying() {
        let threads = threads(2);
        let mut now = Instant::now();
        let mut after = |length: Duration, spent: Duration| {
            threads.note_applied(spent);
            now += length;
            threads.load.is_high(now)
        };

        assert!(!after(Duration::ZERO, Duration::ZERO));
        assert!(!after(WINDOW, WINDOW / 10), "a single client");
        assert!(!after(WINDOW / 2, WINDOW / 2), "the window is not over");
        assert!(after(WINDOW / 2, Duration::ZERO));
        assert!(after(WINDOW, WINDOW * 3), "several threads");
        assert!(!after(WINDOW * 100, WINDOW), "the first entry after a pause");
    }

    #[test]
    fn without_threads_nothing_is_active() {
        let threads = threads(0);
        threads.configure(0, Activation::Always);
        assert!(!threads.are_active() && !threads.may_hold_locks() && threads.claim(0).is_none());
    }

    #[test]
    fn a_group_keeps_its_thread_unless_another_has_it() {
        let threads = threads(3);
        let number = |last| threads.claim(last).map(|thread| thread.number());
        assert_eq!(number(2), Some(2));

        let last = threads.claim(2);
        assert!(threads.may_hold_locks());
        assert_eq!(number(2), Some(0));

        let others = [threads.claim(0), threads.claim(0)];
        assert_eq!(number(1), None);

        drop((last, others));
        threads.configure(1, Activation::UnderLoad);
        assert_eq!(number(2), Some(0), "its thread is no longer allowed");
    }

    #[test]
    fn all_threads_can_be_claimed_at_once() {
        let threads = threads(usize::MAX);
        let claims: Vec<_> = std::iter::from_fn(|| threads.claim(0)).collect();
        assert_eq!(claims.len(), ApplyThreads::MOST);
    }

    #[tokio::test]
    async fn work_that_hangs_or_panics_keeps_only_its_own_thread() {
        let threads = threads(2);
        let (release, released) = std::sync::mpsc::channel::<()>();
        let hanging = tokio::spawn(threads.claim(0).unwrap().run(move || released.recv()));

        let panicked = threads.claim(0).unwrap().run(|| panic!("on purpose")).await;
        assert!(panicked.is_err());

        // The task runs on this runtime, because the thread's own has no scheduler that runs.
        let spawn_task = || vec![tokio::spawn(async { std::thread::current().id() })];
        let mut tasks = threads.claim(0).unwrap().run(spawn_task).await.unwrap();
        assert_eq!(tasks.remove(0).await.unwrap(), std::thread::current().id());

        release.send(()).unwrap();
        hanging.await.unwrap().unwrap().unwrap();
        assert!(!threads.may_hold_locks());
    }
}
