//! Frees removed state on its own thread.
//!
//! Freeing millions of elements takes seconds of CPU time, on all members at once. Much of this cost falls on the
//! threads that allocated the memory: their next allocation reclaims everything that another thread has freed. So one
//! `DEL` could delay consensus by hundreds of milliseconds. Small steps with pauses spread the work, unless the member
//! is short of memory.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use quorate_common::memory::Hold;
use quorate_common::metrics::Metrics;
use quorate_keyspace::{Garbage, View};

/// Garbage that waits for the thread, or is being freed.
static PENDING: AtomicU32 = AtomicU32::new(0);
/// With this much, the thread makes no pauses and still does not keep up.
const BEHIND: u32 = 8;

/// The statistics of the member. Global, like the thread.
static MEMBER: OnceLock<Arc<Metrics>> = OnceLock::new();

/// Makes the freeing follow the memory of this member.
pub(crate) fn hurry_under_pressure(member: &Arc<Metrics>) {
    if !cfg!(madsim) {
        MEMBER.get_or_init(|| member.clone());
    }
}

/// Frees the state before a long entry, which owns the nodes that the entry has copied. If the thread is behind, the
/// caller does it, which costs about as much as the copying did. So a series of long entries cannot pile up old states.
pub(super) fn free_replaced(view: View) {
    if PENDING.load(Relaxed) < BEHIND {
        free(view);
    }
}

/// Frees removed state in the background.
pub(super) fn free(garbage: impl Into<Garbage>) {
    // A view loses its pin when it becomes garbage.
    let _hold = Hold::default();
    free_then(garbage.into(), || ());
}

/// Frees the values that commands have removed in the background, and counts them for INFO.
pub(super) fn free_values(garbage: Garbage, metrics: Arc<Metrics>) {
    let values = garbage.values();
    metrics.lazyfree_pending.add(values);
    free_then(garbage, move || {
        metrics.lazyfreed.add(values);
        metrics.lazyfree_pending.subtract(values);
    });
}

#[cfg(not(madsim))]
fn free_then(mut garbage: Garbage, done: impl FnOnce() + Send + 'static) {
    use std::sync::LazyLock;
    use std::time::Instant;

    use quorate_common::background::BackgroundThreads;
    use quorate_common::memory::Pressure;

    /// Elements per step. A step takes about 0.2 ms.
    const STEP: usize = 1000;
    /// If no more garbage waits, a pause takes this many times as long as the step before it.
    const PAUSE: u32 = 7;
    static THREAD: LazyLock<BackgroundThreads> = LazyLock::new(|| BackgroundThreads::new("freeing", 1));

    PENDING.fetch_add(1, Relaxed);
    let hold = Hold::default();
    let relief = MEMBER.get().map(|member| member.local.headroom().begin_relief());
    THREAD.spawn(move || {
        let mut began = Instant::now();
        while garbage.free(STEP) {
            let is_pressed = MEMBER.get().is_some_and(|member| member.pressure_on_views() > Pressure::Low);
            // The more garbage waits, the shorter the pauses, so that memory does not pile up.
            let pause = if is_pressed { 0 } else { PAUSE / PENDING.load(Relaxed).max(1) };
            std::thread::sleep(began.elapsed() * pause);
            began = Instant::now();
        }
        drop((garbage, hold, relief));
        PENDING.fetch_sub(1, Relaxed);
        done();
    });
}

/// The simulator has one thread.
#[cfg(madsim)]
fn free_then(garbage: Garbage, done: impl FnOnce()) {
    drop(garbage);
    done();
}

/// A state that may be the last owner of its keys: it is freed in the background when this is dropped.
pub(crate) struct FreedInBackground<T: Into<Garbage>> {
    state: Option<T>,
    _hold: Hold,
}

impl<T: Into<Garbage>> FreedInBackground<T> {
    pub(super) fn new(state: T) -> Self {
        Self { state: Some(state), _hold: Hold::default() }
    }

    pub(super) fn into_inner(mut self) -> T {
        self.state.take().expect("it is taken once")
    }
}

impl FreedInBackground<View> {
    /// A slow client can keep a view for any time, so its hold has a bound.
    ///
    /// The view's pin has a hold too, but only from the first change of the keyspace on. This hold begins with the
    /// view, so it also covers the buffers of a checkpoint while nothing is written.
    pub(super) fn of_view(view: View) -> Self {
        /// For the buffers of a checkpoint, and the error in the size.
        const MARGIN_BYTES: u64 = 128 << 20;

        let bytes = view.heap_bytes() + view.heap_bytes() / 2 + MARGIN_BYTES;
        Self { state: Some(view), _hold: Hold::at_most(bytes) }
    }
}

impl<T: Into<Garbage>> Drop for FreedInBackground<T> {
    fn drop(&mut self) {
        if let Some(state) = self.state.take() {
            free(state);
        }
    }
}

impl<T: Into<Garbage>> Deref for FreedInBackground<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.state.as_ref().expect("it is taken only when it ends")
    }
}

impl<T: Into<Garbage>> DerefMut for FreedInBackground<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.state.as_mut().expect("it is taken only when it ends")
    }
}
