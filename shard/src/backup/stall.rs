//! Notices work that waits for a store or a disk that hangs.
//!
//! A blocked thread cannot be cancelled, and another attempt would only block another thread. So the work goes on, and
//! the stall is reported until it ends.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Work has stalled after this time without progress. It exceeds the retries of a request, whose error says more.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(30);

/// When some work has last made progress.
#[derive(Clone)]
pub(super) struct Progress(Arc<Mutex<Instant>>);

impl Progress {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    pub(super) fn note(&self) {
        self.expect_silence(Duration::ZERO);
    }

    /// Notes progress, after which the work may show none for this long.
    pub(super) fn expect_silence(&self, time: Duration) {
        *self.0.lock() = Instant::now() + time;
    }

    /// Awaits the work. It calls `on_stall` with a description for each [`STALLED_AFTER`] without progress, and
    /// `on_resume` if the work then goes on.
    pub(super) async fn watch<T>(
        &self,
        work: impl Future<Output = T>,
        on_stall: impl Fn(String),
        on_resume: impl Fn(),
    ) -> T {
        let mut work = pin!(work);
        let mut wait = STALLED_AFTER;
        let mut has_stalled = false;
        self.note();

        loop {
            if let Ok(done) = tokio::time::timeout(wait, &mut work).await {
                return done;
            }

            let silence = self.0.lock().elapsed();
            if silence >= STALLED_AFTER {
                wait = STALLED_AFTER;
                has_stalled = true;
                let seconds = silence.as_secs();
                on_stall(format!("no progress for {seconds} s; check whether the store or the disk hangs"));
            } else {
                wait = STALLED_AFTER - silence;
                if std::mem::take(&mut has_stalled) {
                    on_resume();
                }
            }
        }
    }
}
