//! The runtime: tokio, or the simulator's tokio.
//!
//! openraft measures leases with this runtime's [`Instant`]. `std::time::Instant` stops while the machine is suspended,
//! and a leader that wakes up would trust a lease that expired long ago. So this clock is CLOCK_BOOTTIME, which goes
//! on. Nothing else in this crate reads a clock to decide about leadership.

pub(crate) mod branch;
pub(crate) mod mpsc;
mod watch;

use std::fmt;
use std::future::Future;
use std::io;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use openraft_rt::{AsyncRuntime, OptionalSend};
use tokio::task::JoinHandle;

/// A moment on a clock that continues while the machine is suspended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(Duration);

impl Instant {
    /// Returns the current moment.
    pub fn now() -> Self {
        Self(boot_clock())
    }

    /// Returns the nanoseconds since an arbitrary start, to keep in an atomic.
    pub fn as_nanos(self) -> u64 {
        u64::try_from(self.0.as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns how long ago this was; zero if it lies in the future.
    pub fn elapsed(self) -> Duration {
        boot_clock().saturating_sub(self.0)
    }
}

#[cfg(all(not(madsim), any(target_os = "linux", target_os = "android")))]
fn boot_clock() -> Duration {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(t.tv_sec.unsigned_abs(), u32::try_from(t.tv_nsec).unwrap_or(0))
}

// Other systems have only CLOCK_MONOTONIC. On macOS it goes on during sleep.
#[cfg(all(not(madsim), not(any(target_os = "linux", target_os = "android"))))]
fn boot_clock() -> Duration {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    Duration::new(t.tv_sec.unsigned_abs(), u32::try_from(t.tv_nsec).unwrap_or(0))
}

#[cfg(madsim)]
fn boot_clock() -> Duration {
    // The simulator controls its `Instant`, so any start will do.
    thread_local!(static START: std::cell::Cell<Option<tokio::time::Instant>> = const { std::cell::Cell::new(None) });
    let now = tokio::time::Instant::now();
    let start = START.with(|s| match s.get() {
        Some(start) if start <= now => start,
        _ => {
            s.set(Some(now));
            now
        }
    });
    let since = now.duration_since(start).saturating_sub(frozen_time());
    let since = u64::try_from(since.as_nanos()).unwrap_or(u64::MAX);
    let since = clock_rate().map_or(since, |millionths| since / 1000 * millionths / 1000);
    // An hour of room, so that `now - lease` is never negative.
    Duration::from_nanos(since) + Duration::from_secs(3600)
}

#[cfg(madsim)]
thread_local! {
    static RATES: std::cell::RefCell<std::collections::HashMap<madsim::task::NodeId, u64>> = std::cell::RefCell::default();
    static FROZEN: std::cell::RefCell<std::collections::HashMap<madsim::task::NodeId, Duration>> = std::cell::RefCell::default();
}

/// For how long this simulated machine's clock has stood still in all.
#[cfg(madsim)]
fn frozen_time() -> Duration {
    FROZEN.with_borrow(|frozen| frozen.get(&madsim::plugin::node()).copied().unwrap_or_default())
}

/// Makes a simulated machine's clock miss a pause of this length. Call it before the machine resumes.
#[cfg(madsim)]
pub fn hide_pause_from_clock(machine: madsim::task::NodeId, pause: Duration) {
    FROZEN.with_borrow_mut(|frozen| *frozen.entry(machine).or_default() += pause);
}

#[cfg(madsim)]
fn clock_rate() -> Option<u64> {
    RATES.with_borrow(|rates| rates.get(&madsim::plugin::node()).copied())
}

/// Sets the speed of a simulated machine's clock, in millionths of real time. Call it before the machine is used.
#[cfg(madsim)]
pub fn set_clock_rate(machine: madsim::task::NodeId, millionths: u64) {
    RATES.with_borrow_mut(|rates| rates.insert(machine, millionths));
    FROZEN.with_borrow_mut(|frozen| frozen.remove(&machine));
}

/// Sleeps for this time on the clock of [`Instant`].
pub(crate) fn sleep(time: Duration) -> tokio::time::Sleep {
    #[cfg(madsim)]
    let time = match clock_rate() {
        Some(millionths) => time.saturating_mul(1_000_000) / u32::try_from(millionths).unwrap_or(u32::MAX),
        None => time,
    };
    tokio::time::sleep(time)
}

/// Returns a random number for ids and nonces. In the simulator its seed decides it.
pub(crate) fn random_u128() -> u128 {
    #[cfg(madsim)]
    {
        madsim::rand::random()
    }
    #[cfg(not(madsim))]
    {
        rand::random()
    }
}

/// Starts a task on the runtime of the caller.
///
/// tokio's `spawn` is compiled four times for each type of future. Behind a box, all futures with one output share that
/// code.
#[track_caller]
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(task.boxed())
}

/// Starts tasks on one runtime from any other.
///
/// Consensus and client connections have different threads. Work that one requests from the other must run on the
/// other's threads.
#[derive(Clone, Debug)]
pub struct Spawner {
    #[cfg(not(madsim))]
    handle: tokio::runtime::Handle,
}

impl Spawner {
    /// Returns a spawner for the runtime of the calling task.
    ///
    /// # Panics
    ///
    /// Panics outside of a runtime.
    pub fn current() -> Self {
        Self {
            #[cfg(not(madsim))]
            handle: tokio::runtime::Handle::current(),
        }
    }

    /// Starts a task on that runtime.
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        // The simulator has one thread, and a task belongs to the member that starts it.
        #[cfg(madsim)]
        return spawn(task);
        #[cfg(not(madsim))]
        self.handle.spawn(task.boxed())
    }

    /// Returns the load of that runtime's threads, without those for blocking work.
    #[cfg(not(madsim))]
    pub fn load(&self) -> ThreadLoad {
        let metrics = self.handle.metrics();
        let threads = metrics.num_workers();
        ThreadLoad::new(threads, (0..threads).map(|worker| metrics.worker_total_busy_duration(worker)).sum())
    }

    /// In the simulator, tasks take no time.
    #[cfg(madsim)]
    pub fn load(&self) -> ThreadLoad {
        ThreadLoad::new(1, Duration::ZERO)
    }
}

/// How busy the threads of one kind are.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ThreadLoad {
    /// The greatest number of threads.
    pub threads: usize,
    /// The time for which they had work, added up since the start. That includes waits for a processor.
    pub busy: Duration,
}

impl ThreadLoad {
    pub(crate) fn new(threads: usize, busy: Duration) -> Self {
        Self { threads, busy }
    }
}

/// Runs work that blocks (disk, large encodings) on another thread.
pub async fn blocking<T, F>(work: F) -> io::Result<T>
where
    F: FnOnce() -> T + Send + 'static,
    T: Send + 'static,
{
    #[cfg(madsim)]
    return spawn(taking_its_time(|| unless_unwound(work))).await.map_err(io::Error::other)?;
    #[cfg(not(madsim))]
    {
        let done = spawn_erased(Box::new(|| Box::new(work()))).await.map_err(io::Error::other)?;
        Ok(*done.downcast().expect("the result of this work"))
    }
}

/// tokio compiles a whole task for each type of closure and of result. Behind boxes, all callers share one.
#[cfg(not(madsim))]
fn spawn_erased(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    tokio::task::spawn_blocking(work)
}

#[cfg(not(madsim))]
type AnyResult = Box<dyn std::any::Any + Send>;

/// Runs work that copies about `bytes`: on another thread, with a clone of `state`, if it would delay heartbeats on
/// this one.
pub(crate) async fn copying<S: Clone + Send + 'static, T: Send + 'static>(
    bytes: usize,
    state: &S,
    work: impl FnOnce(&S) -> T + Send + 'static,
) -> io::Result<T> {
    const LARGE_BYTES: usize = 4 << 20;
    if bytes < LARGE_BYTES {
        return Ok(work(state));
    }

    // Boxed, because openraft moves the caller's future for each entry.
    Box::pin(async move {
        let state = state.clone();
        blocking(move || work(&state)).await
    })
    .await
}

/// Returns an error if the work unwinds on purpose, as a real thread does. A panic with a message is a bug, and ends
/// the simulation.
#[cfg(madsim)]
pub fn unless_unwound<T>(work: impl FnOnce() -> T) -> io::Result<T> {
    match std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)) {
        Err(panic) if panic.is::<String>() || panic.is::<&str>() => std::panic::resume_unwind(panic),
        done => done.map_err(|_| io::Error::other("the work has unwound")),
    }
}

/// The simulator has one thread, but blocking work takes time there too: usually a little, sometimes a lot. It runs as
/// a task, so that it goes on if the caller stops waiting, as on a real thread.
#[cfg(madsim)]
async fn taking_its_time<T>(work: impl FnOnce() -> T) -> T {
    let before = madsim::rand::random::<u64>();
    let most_us = if before.is_multiple_of(8) { 150_000 } else { 1_000 };
    tokio::time::sleep(Duration::from_micros((before >> 8) % most_us)).await;
    let running = BlockingWork::begin();
    let done = work();
    let delay = running.end();
    tokio::time::sleep(delay + Duration::from_micros((before >> 32) % most_us)).await;
    done
}

#[cfg(madsim)]
thread_local! {
    /// While blocking work runs: how much longer it takes.
    static DELAY: std::cell::Cell<Option<Duration>> = const { std::cell::Cell::new(None) };
}

/// Clears [`DELAY`] also if the work panics.
#[cfg(madsim)]
struct BlockingWork;

#[cfg(madsim)]
impl BlockingWork {
    fn begin() -> Self {
        DELAY.set(Some(Duration::ZERO));
        Self
    }

    fn end(self) -> Duration {
        DELAY.get().unwrap_or_default()
    }
}

#[cfg(madsim)]
impl Drop for BlockingWork {
    fn drop(&mut self) {
        DELAY.set(None);
    }
}

/// Lets the running [`blocking`] work take at least this time. Returns false if the caller is on a shared thread
/// instead.
#[cfg(madsim)]
pub fn delay_blocking_work(time: Duration) -> bool {
    DELAY.set(DELAY.get().map(|delay| delay.max(time)));
    DELAY.get().is_some()
}

/// Calls `step` with pauses until it returns `None`, on a thread of its own.
#[cfg(not(madsim))]
pub(crate) fn repeat(
    name: &str,
    pause: Duration,
    mut step: impl FnMut() -> Option<()> + Send + 'static,
) -> io::Result<()> {
    let run = move || {
        while step().is_some() {
            std::thread::sleep(pause);
        }
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
}

/// The simulator has one thread.
#[cfg(madsim)]
pub(crate) fn repeat(
    _name: &str,
    pause: Duration,
    mut step: impl FnMut() -> Option<()> + Send + 'static,
) -> io::Result<()> {
    spawn(async move {
        while step().is_some() {
            tokio::time::sleep(pause).await;
        }
    });
    Ok(())
}

/// A thread of low priority. It runs when no other thread needs the processor.
pub(crate) struct Background {
    #[cfg(not(madsim))]
    jobs: std::sync::mpsc::Sender<Box<dyn FnOnce() + Send>>,
}

#[cfg(not(madsim))]
impl Background {
    /// Starts the thread. It ends when this is dropped.
    pub(crate) fn start() -> io::Result<Self> {
        let (jobs, queue) = std::sync::mpsc::channel::<Box<dyn FnOnce() + Send>>();
        std::thread::Builder::new().name("checkpoint".to_owned()).spawn(move || {
            lower_priority(BACKGROUND);
            queue.into_iter().for_each(|job| job());
        })?;
        Ok(Self { jobs })
    }

    /// Runs blocking work after all earlier work.
    pub(crate) async fn run<T, F>(&self, work: F) -> io::Result<T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let (tx, rx) = tokio::sync::oneshot::channel();
        let gone = |_| io::Error::other("the background thread has ended");
        self.jobs.send(Box::new(move || drop(tx.send(work())))).map_err(|_| gone(()))?;
        rx.await.map_err(|_| gone(()))
    }
}

/// The simulator has one thread.
#[cfg(madsim)]
impl Background {
    pub(crate) fn start() -> io::Result<Self> {
        Ok(Self {})
    }

    pub(crate) async fn run<T, F>(&self, work: F) -> io::Result<T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        blocking(work).await
    }
}

/// The lowest priority.
#[cfg(not(madsim))]
const BACKGROUND: i32 = 19;

/// Lowers the priority of the calling thread to this "nice" value, from 1 to 19. Lowering needs no privilege; raising
/// it again does.
#[cfg(all(not(madsim), any(target_os = "linux", target_os = "android")))]
pub fn lower_priority(nice: i32) {
    // Linux has a priority for each thread. In POSIX it is one for the process.
    if let Err(error) = rustix::process::setpriority_process(Some(rustix::thread::gettid()), nice) {
        tracing::debug!(%error, "cannot lower the priority of a background thread");
    }
}

/// Does nothing: on this system it would change the priority of the whole process.
#[cfg(all(not(madsim), not(any(target_os = "linux", target_os = "android"))))]
pub fn lower_priority(_nice: i32) {}

impl Add<Duration> for Instant {
    type Output = Self;
    fn add(self, d: Duration) -> Self {
        Self(self.0.saturating_add(d))
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, d: Duration) {
        *self = *self + d;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;
    fn sub(self, d: Duration) -> Self {
        Self(self.0.saturating_sub(d))
    }
}

impl SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, d: Duration) {
        *self = *self - d;
    }
}

impl Sub<Instant> for Instant {
    type Output = Duration;
    fn sub(self, earlier: Instant) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl openraft_rt::Instant for Instant {
    fn now() -> Self {
        Instant::now()
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(Self)
    }
}

/// The error of a [`Timeout`].
#[derive(Debug)]
pub struct Elapsed;

impl fmt::Display for Elapsed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("timed out")
    }
}

pin_project_lite::pin_project! {
    /// A future with a deadline. The simulator's tokio has only a function for this, no type.
    pub struct Timeout<F> {
        #[pin]
        future: F,
        #[pin]
        sleep: tokio::time::Sleep,
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        if let Poll::Ready(value) = this.future.poll(cx) {
            return Poll::Ready(Ok(value));
        }
        this.sleep.poll(cx).map(|()| Err(Elapsed))
    }
}

#[cfg(not(madsim))]
type Inner = openraft_rt_tokio::TokioRuntime;

/// The runtime for openraft.
#[derive(Debug)]
pub struct Runtime {
    #[cfg(not(madsim))]
    inner: Inner,
}

impl AsyncRuntime for Runtime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = Instant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    #[cfg(not(madsim))]
    type ThreadLocalRng = <Inner as AsyncRuntime>::ThreadLocalRng;
    #[cfg(madsim)]
    type ThreadLocalRng = rand::rngs::SmallRng;

    #[track_caller]
    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        sleep(duration)
    }

    fn sleep_until(deadline: Instant) -> Self::Sleep {
        sleep(deadline - Instant::now())
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        Timeout { future, sleep: Self::sleep(duration) }
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Instant, future: F) -> Self::Timeout<R, F> {
        Timeout { future, sleep: Self::sleep_until(deadline) }
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        #[cfg(not(madsim))]
        {
            Inner::thread_rng()
        }
        #[cfg(madsim)]
        {
            rand::SeedableRng::seed_from_u64(madsim::rand::random::<u64>())
        }
    }

    type Mpsc = mpsc::Mpsc;
    type Watch = watch::Watch;
    type Oneshot = openraft_rt_tokio::TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = openraft_rt_tokio::TokioMutex<T>;

    #[cfg(not(madsim))]
    fn new(threads: usize) -> Self {
        Runtime { inner: Inner::new(threads) }
    }

    #[cfg(madsim)]
    fn new(_threads: usize) -> Self {
        Runtime {}
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        #[cfg(not(madsim))]
        {
            self.inner.block_on(future)
        }
        #[cfg(madsim)]
        {
            madsim::runtime::Runtime::new().block_on(future)
        }
    }

    #[cfg(madsim)]
    async fn spawn_blocking<F, T>(work: F) -> Result<T, io::Error>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        Ok(work())
    }
}

/// Runs openraft's tests for a runtime on the simulated one. Only the simulator is built with it.
///
/// # Panics
///
/// Panics if a test fails.
#[cfg(madsim)]
pub fn run_openrafts_suite() {
    openraft_rt::testing::Suite::<Runtime>::test_all();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runtime_passes_openrafts_suite() {
        openraft_rt::testing::Suite::<Runtime>::test_all();
    }

    #[test]
    fn the_clock_goes_forward_and_never_below_zero() {
        let a = Instant::now();
        let b = Instant::now();
        assert!(b >= a);
        assert_eq!(a - b, if a == b { Duration::ZERO } else { a - b });
        assert_eq!((a - Duration::from_secs(1 << 40)).as_nanos(), 0);
    }
}
