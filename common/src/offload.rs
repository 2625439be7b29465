//! Keeps the work of one tenant from holding the IO threads, which all tenants share.
//!
//! Work is estimated in the steps of [`quorate_keyspace::work`], before it runs.
//!
//! * **Long work moves.** A task that runs under [`Placement::run`] can continue on one of its tenant's [`Workers`],
//!   and return later. Its code stays the same: sockets, timers and new tasks still belong to the IO threads. It must
//!   hold locks as briefly as there.
//! * **Blocking work queues.** All tenants share one pool of threads for it, of which [`Workers::blocking`] takes only
//!   a few.
//! * **Short work takes turns.** Once a tenant has used [`LONG_STEPS`], its tasks wait until the IO threads have polled
//!   their sockets.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use quorate_raft::BoxFuture;
use tokio::sync::{Notify, Semaphore};

/// About 3 ms: the most that a task does on an IO thread at a time, and that a tenant does in one turn.
pub const LONG_STEPS: u64 = 30_000;
/// A request, reply or message of this size is handled on a worker.
pub const LARGE_BYTES: usize = 1 << 20;
/// Number of threads that a tenant can occupy. They have normal priority, because their tasks take locks that others
/// need.
const THREADS: usize = 2;
/// Maximum number of threads in [`Workers::blocking`], for one tenant and for all tenants of a member.
const BLOCKING_THREADS: [usize; 2] = [4, 128];

/// A tenant's threads for long work, and its share of the IO threads.
pub struct Workers {
    threads: Arc<Semaphore>,
    /// See [`BLOCKING_THREADS`].
    blocking: [Arc<Semaphore>; 2],
    /// The steps of this turn.
    spent: AtomicU64,
    /// The tasks that wait for the next turn.
    queue: tokio::sync::Mutex<()>,
}

impl Default for Workers {
    fn default() -> Self {
        let threads = Arc::new(Semaphore::new(THREADS));
        let blocking = BLOCKING_THREADS.map(|most| Arc::new(Semaphore::new(most)));
        Self { threads, blocking, spent: AtomicU64::new(0), queue: tokio::sync::Mutex::new(()) }
    }
}

impl Workers {
    /// Creates the workers of another tenant of this member. The two share the member's limit of blocking threads.
    #[must_use]
    pub fn for_neighbour(&self) -> Self {
        let mut workers = Self::default();
        workers.blocking[1].clone_from(&self.blocking[1]);
        workers
    }

    /// Like [`quorate_raft::blocking`], for work of which the tenant's clients can cause any amount.
    ///
    /// # Errors
    /// If the work has panicked, or the process is ending.
    pub async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> std::io::Result<T> {
        let [own, of_member] = self.blocking.clone();
        let turn = (own.acquire_owned().await, of_member.acquire_owned().await);
        // The thread keeps the turn, also if the caller stops waiting.
        quorate_raft::blocking(move || (work(), turn).0).await
    }

    /// Counts work for this turn.
    #[inline]
    pub fn charge(&self, steps: u64) {
        if steps > 0 {
            self.spent.fetch_add(steps.min(LONG_STEPS), Relaxed);
        }
    }

    /// Whether new work has to wait for [`Workers::next_turn`].
    #[inline]
    pub fn is_turn_over(&self) -> bool {
        self.spent.load(Relaxed) >= LONG_STEPS
    }

    /// Waits until the tenant may work again. Its tasks continue in the order in which they came. A task that
    /// [has moved](Placement::has_moved) must not call this: the others would wait until it gets a thread.
    pub async fn next_turn(&self) {
        let _first = self.queue.lock().await;
        if self.is_turn_over() {
            // tokio resumes this task after it has polled the sockets.
            tokio::task::yield_now().await;
            self.spent.store(0, Relaxed);
        }
    }

    /// Runs all of a task on these threads. A task that has moved must not call this: it would need a thread to take up
    /// the one that it was given, and two such tasks would wait forever.
    pub async fn run<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> T {
        let placement = Arc::new(Placement::default());
        placement.request(self);
        placement.run(Box::pin(task)).await
    }
}

/// Where one task runs. Without [`Placement::run`], and in the simulator, the task never moves.
#[derive(Default)]
pub struct Placement {
    can_move: AtomicBool,
    wants_worker: AtomicBool,
    is_on_worker: AtomicBool,
    /// The worker threads of the tenant for which the task has last asked to move.
    threads: Mutex<Option<Arc<Semaphore>>>,
}

/// Records that a task on a worker has to be polled again.
#[derive(Default)]
struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl Placement {
    /// Runs the task that this placement belongs to.
    pub async fn run<T: Send + 'static>(&self, mut task: BoxFuture<T>) -> T {
        if cfg!(madsim) {
            return task.await;
        }
        self.can_move.store(true, Relaxed);
        loop {
            let here = poll_fn(|cx| {
                if self.wants_worker.load(Relaxed) { Poll::Ready(None) } else { task.as_mut().poll(cx).map(Some) }
            });
            if let Some(done) = here.await {
                return done;
            }
            // Boxed, to keep the future of every session small.
            match Box::pin(self.run_on_workers(task)).await {
                Ok(done) => return done,
                Err(returned) => task = returned,
            }
        }
    }

    /// Polls the task on workers. While it waits, it has no thread. Returns the task as the error if it wants to go
    /// back.
    async fn run_on_workers<T: Send + 'static>(&self, mut task: BoxFuture<T>) -> Result<T, BoxFuture<T>> {
        let wakeup = Arc::new(Wakeup::default());
        self.is_on_worker.store(true, Relaxed);
        loop {
            let threads = self.threads.lock().clone().expect("a request names the threads");
            let (thread, waker) = (threads.acquire_owned().await, Waker::from(wakeup.clone()));
            let span = tracing::Span::current();
            let polled = quorate_raft::blocking(move || {
                let _held = (thread, span.enter());
                match task.as_mut().poll(&mut Context::from_waker(&waker)) {
                    Poll::Ready(done) => Ok(done),
                    Poll::Pending => Err(task),
                }
            });
            task = match polled.await {
                Ok(Ok(done)) => return Ok(done),
                Ok(Err(pending)) => pending,
                // The task has panicked, which is logged already, or the process is ending.
                Err(error) => std::panic::resume_unwind(Box::new(error)),
            };
            if !self.wants_worker.load(Relaxed) {
                self.is_on_worker.store(false, Relaxed);
                return Err(task);
            }
            wakeup.0.notified().await;
        }
    }

    fn request(&self, workers: &Workers) {
        *self.threads.lock() = Some(workers.threads.clone());
        self.wants_worker.store(true, Relaxed);
    }

    /// Is ready once the task runs on a worker. It stays there until [`Placement::release`].
    pub fn poll_move(&self, workers: &Workers, cx: &mut Context<'_>) -> Poll<()> {
        if !self.can_move.load(Relaxed) {
            return Poll::Ready(());
        }
        self.request(workers);
        if self.is_on_worker.load(Relaxed) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Awaits [`Placement::poll_move`].
    pub fn move_to(&self, workers: &Workers) -> impl Future<Output = ()> {
        poll_fn(move |cx| self.poll_move(workers, cx))
    }

    /// Whether the task runs on a worker, or is about to.
    #[inline]
    pub fn has_moved(&self) -> bool {
        self.wants_worker.load(Relaxed) || self.is_on_worker.load(Relaxed)
    }

    /// Lets the task return to the IO threads the next time that it waits.
    #[inline]
    pub fn release(&self) {
        self.wants_worker.store(false, Relaxed);
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use std::time::Duration;

    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn a_task_blocks_and_waits_on_a_worker_and_comes_back() {
        let (placement, home) = (Arc::new(Placement::default()), std::thread::current().id());
        let (own, (unblock, blocked)) = (placement.clone(), std::sync::mpsc::channel());
        let task = async move {
            let is_home = move || std::thread::current().id() == home;
            own.move_to(&Workers::default()).await;
            assert!(!is_home());
            // It ends only if the thread of the runtime is free.
            tokio::spawn(async move { unblock.send(()) });
            blocked.recv().unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
            assert!(!is_home());
            own.release();
            yield_now().await;
            is_home()
        };
        assert!(placement.run(Box::pin(task)).await);
    }

    #[tokio::test]
    async fn many_tasks_of_a_tenant_share_one_turn() {
        let (workers, done) = (Arc::new(Workers::default()), Arc::new(AtomicU64::new(0)));
        for _ in 0..20 {
            let (workers, done) = (workers.clone(), done.clone());
            tokio::spawn(async move {
                if workers.is_turn_over() {
                    workers.next_turn().await;
                }
                workers.charge(LONG_STEPS);
                done.fetch_add(1, Relaxed);
            });
        }
        let seen = done.clone();
        assert_eq!(tokio::spawn(async move { seen.load(Relaxed) }).await.unwrap(), 1, "the last task waits for one");
        while done.load(Relaxed) < 20 {
            yield_now().await;
        }
    }
}
