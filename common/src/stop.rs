//! The request to stop a member: by a signal, or by SHUTDOWN.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use parking_lot::Mutex;
use quorate_raft::Signal;

/// Options of a stop.
#[derive(Clone, Copy, Debug, Default)]
pub struct StopRequest {
    /// Stop without handing over leadership.
    pub now: bool,
}

/// A request to stop this member.
#[derive(Default)]
pub struct Stop {
    request: Mutex<Option<StopRequest>>,
    wake: Signal,
    is_urgent: AtomicBool,
}

impl Stop {
    /// Requests the stop. The first request wins.
    pub fn request(&self, request: StopRequest) {
        self.request.lock().get_or_insert(request);
        self.wake.notify();
    }

    /// Waits for a request.
    pub async fn requested(&self) {
        self.wake.until(|| self.request.lock().is_some()).await;
    }

    /// The stop does not wait for clients to move.
    pub fn hurry(&self) {
        self.is_urgent.store(true, SeqCst);
        self.wake.notify();
    }

    /// Waits for [`Stop::hurry`].
    pub async fn hurried(&self) {
        self.wake.until(|| self.is_urgent.load(SeqCst)).await;
    }

    /// The options of the request.
    pub fn take(&self) -> StopRequest {
        self.request.lock().unwrap_or_default()
    }
}
