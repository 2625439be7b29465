//! The thread that drives the log in a server.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, JoinHandle, ThreadId};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::driver::{Position, WalDriver};
use super::segment::Maker;
use super::sync::Syncer;
use super::{Shared, WalError};

/// Interval between attempts to create a segment on a full disk while there is no other work.
const RETRY_AFTER: Duration = Duration::from_secs(1);

pub(super) struct Threads {
    writer: Mutex<Option<JoinHandle<()>>>,
    id: ThreadId,
}

impl Threads {
    pub(super) fn start(shared: &Arc<Shared>, position: Position) -> io::Result<Self> {
        let weak = Arc::downgrade(shared);
        let wake = move || {
            if let Some(shared) = weak.upgrade() {
                shared.work.notify_one();
            }
        };
        let weak = Arc::downgrade(shared);
        let report_sync = move || {
            if let Some(shared) = weak.upgrade() {
                shared.state.lock().has_sync_ended = true;
                shared.work.notify_one();
            }
        };
        let maker = Maker::thread("wal-segments", wake)?;
        let syncer = Syncer::thread("wal-sync", report_sync)?;
        let mut driver = WalDriver::new(Arc::clone(shared), maker, syncer, position);
        let shared = Arc::clone(shared);
        let writer = thread::Builder::new().name("wal".into()).spawn(move || run(&shared, &mut driver))?;
        let id = writer.thread().id();
        Ok(Self { writer: Mutex::new(Some(writer)), id })
    }

    /// True on the log's own thread, which must never wait for itself.
    pub(super) fn is_current(&self) -> bool {
        thread::current().id() == self.id
    }

    pub(super) fn join(&self) {
        if self.is_current() {
            return;
        }
        if let Some(writer) = self.writer.lock().take() {
            // The thread ends after `closing` is set. If it panicked, `EndOnPanic` has failed all callers.
            let _ = writer.join();
        }
    }
}

/// Ends the log if the thread panics, most likely in a callback, so that no caller waits forever.
struct EndOnPanic<'a>(&'a Shared);

impl Drop for EndOnPanic<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.fail(WalError::Closed);
            self.0.fail_queue();
        }
    }
}

fn run(shared: &Shared, driver: &mut WalDriver) {
    let _end = EndOnPanic(shared);
    loop {
        let mut state = shared.state.lock();
        while state.urgent == 0 && !state.has_sync_ended && !state.closing && state.failed.is_none() {
            if driver.is_idle() && state.is_queue_empty() {
                state.is_asleep = true;
                shared.work.wait(&mut state);
                state.is_asleep = false;
                continue;
            }
            state.is_asleep = driver.is_sealed() && state.is_queue_empty();
            let timeout = if state.is_asleep { RETRY_AFTER } else { shared.config.idle_after };
            let timed_out = shared.work.wait_for(&mut state, timeout).timed_out();
            state.is_asleep = false;
            if timed_out && state.urgent == 0 {
                drop(state);
                driver.idle();
                state = shared.state.lock();
            }
        }
        state.has_sync_ended = false;
        let closing = state.closing;
        let failed = state.failed.is_some();
        drop(state);
        if failed || closing {
            if closing {
                driver.close();
            }
            shared.state.lock().closing = true;
            shared.fail_queue();
            return;
        }

        let began = Instant::now();
        let has_worked = driver.run_once();
        shared.counters.busy_ns.fetch_add(began.elapsed().as_nanos() as u64, Relaxed);
        if !has_worked && driver.is_out_of_room() {
            wait_for_room(shared);
        }
    }
}

/// Waits a moment: nothing signals that a disk has room again.
fn wait_for_room(shared: &Shared) {
    let until = Instant::now() + RETRY_AFTER;
    let mut state = shared.state.lock();
    while !state.closing
        && state.failed.is_none()
        && !state.has_sync_ended
        && !shared.work.wait_until(&mut state, until).timed_out()
    {}
}
