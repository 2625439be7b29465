//! The counters of one group, and the channel for its events.

use std::mem::{Discriminant, discriminant};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_storage::checkpoint::CheckpointError;
use tokio::sync::broadcast;

use crate::events::Event;
use crate::runtime::Instant;
use crate::throttle::Throttle;
use quorate_storage::histogram::Histogram;
use quorate_storage::stalls::Stalls;

/// Number of events that a slow listener may lag behind.
const EVENTS: usize = 256;

/// After a snapshot was rejected for lack of room, the disk counts as full for this long. The leader offers it again
/// sooner.
const FULL_FOR: Duration = Duration::from_secs(10);

/// Limits how often an error of the checkpoint store is logged.
type ErrorThrottle = Mutex<Throttle<Discriminant<CheckpointError>>>;

/// What has lately held up the entries of a replica. See [`Delay`](crate::Delay).
#[derive(Default)]
pub(crate) struct EntryStalls {
    pub(crate) memory: Stalls,
    pub(crate) preparing: Stalls,
    pub(crate) applying: Stalls,
}

pub(crate) struct Counters {
    pub(crate) proposals: AtomicU64,
    pub(crate) proposals_unknown: AtomicU64,
    pub(crate) in_flight: AtomicU64,
    pub(crate) elections: AtomicU64,
    pub(crate) leader_changes: AtomicU64,
    pub(crate) batch_units: Histogram,
    pub(crate) batch_bytes: Histogram,
    pub(crate) commit_us: Histogram,
    pub(crate) apply_us: Histogram,
    pub(crate) stalls: EntryStalls,
    pub(crate) checkpoints: AtomicU64,
    pub(crate) checkpoint_failures: AtomicU64,
    pub(crate) checkpoint_us: AtomicU64,
    pub(crate) checkpoint_failed: AtomicBool,
    /// Why the last checkpoint failed.
    pub(crate) checkpoint_error: Mutex<Option<CheckpointError>>,
    checkpoint_throttle: ErrorThrottle,
    /// When a snapshot was last rejected because the disk had no room.
    pub(crate) snapshot_refused: Mutex<Option<Instant>>,
    snapshot_throttle: ErrorThrottle,
    /// When the current checkpoint began, in nanoseconds; zero: there is none.
    pub(crate) checkpoint_since: AtomicU64,
    /// The index of the last checkpoint that has left nothing to purge; zero while a purge is due.
    pub(crate) purged_for: AtomicU64,
    pub(crate) snapshots_sent: AtomicU64,
    pub(crate) snapshot_bytes_sent: AtomicU64,
    pub(crate) snapshots_received: AtomicU64,
    pub(crate) snapshot_bytes_received: AtomicU64,
    pub(crate) checks: AtomicU64,
    pub(crate) check_differences: AtomicU64,
    pub(crate) checks_undecided: AtomicU64,
    /// One more than the last position at which no member differed.
    pub(crate) check_good: AtomicU64,
    pub(crate) damaged: AtomicBool,
    pub(crate) events: broadcast::Sender<Event>,
}

/// Returns the channel for a group's events.
pub(crate) fn event_channel() -> broadcast::Sender<Event> {
    broadcast::channel(EVENTS).0
}

impl Default for Counters {
    fn default() -> Self {
        let zero = || AtomicU64::new(0);
        Self {
            proposals: zero(),
            proposals_unknown: zero(),
            in_flight: zero(),
            elections: zero(),
            leader_changes: zero(),
            batch_units: Histogram::default(),
            batch_bytes: Histogram::default(),
            commit_us: Histogram::default(),
            apply_us: Histogram::default(),
            stalls: EntryStalls::default(),
            checkpoints: zero(),
            checkpoint_failures: zero(),
            checkpoint_us: zero(),
            checkpoint_failed: AtomicBool::new(false),
            checkpoint_error: Mutex::new(None),
            checkpoint_throttle: ErrorThrottle::default(),
            snapshot_refused: Mutex::new(None),
            snapshot_throttle: ErrorThrottle::default(),
            checkpoint_since: zero(),
            purged_for: zero(),
            snapshots_sent: zero(),
            snapshot_bytes_sent: zero(),
            snapshots_received: zero(),
            snapshot_bytes_received: zero(),
            checks: zero(),
            check_differences: zero(),
            checks_undecided: zero(),
            check_good: zero(),
            damaged: AtomicBool::new(false),
            events: event_channel(),
        }
    }
}

impl Counters {
    pub(crate) fn sending_to(events: broadcast::Sender<Event>) -> Self {
        Self { events, ..Self::default() }
    }

    pub(crate) fn emit(&self, event: Event) {
        // There may be no listener.
        let _ = self.events.send(event);
    }

    pub(crate) fn checkpointed(&self, took: Duration) {
        self.checkpoints.fetch_add(1, Relaxed);
        self.checkpoint_us.store(took.as_micros() as u64, Relaxed);
        self.checkpoint_failed.store(false, Relaxed);
        *self.checkpoint_error.lock() = None;
        *self.checkpoint_throttle.lock() = Throttle::default();
    }

    pub(crate) fn checkpoint_failed(&self, group: u64, error: &CheckpointError) {
        if self.checkpoint_throttle.lock().is_due(discriminant(error)) {
            tracing::error!(group, %error, "a checkpoint failed and will be retried; no data is lost, because the log holds it");
        }
        *self.checkpoint_error.lock() = Some(error.clone());
        self.checkpoint_failed.store(true, Relaxed);
        // Last: a caller that sees the new count reads the error.
        self.checkpoint_failures.fetch_add(1, SeqCst);
    }

    pub(crate) fn snapshot_refused(&self, group: u64, error: &CheckpointError) {
        *self.snapshot_refused.lock() = Some(Instant::now());
        if self.snapshot_throttle.lock().is_due(discriminant(error)) {
            tracing::error!(group, %error, "rejected a snapshot because the disk is full: free disk space");
        }
    }

    /// Returns whether the disk had no room for the last checkpoint, or for a recent snapshot.
    pub(crate) fn is_short_of_room(&self) -> bool {
        let checkpoint = matches!(*self.checkpoint_error.lock(), Some(CheckpointError::NoRoom(_)));
        checkpoint || self.snapshot_refused.lock().as_ref().is_some_and(|at| at.elapsed() < FULL_FOR)
    }

    pub(crate) fn snapshot_installed(&self, index: u64, bytes: u64) {
        *self.snapshot_refused.lock() = None;
        *self.snapshot_throttle.lock() = Throttle::default();
        self.emit(Event::SnapshotInstalled { index, bytes });
    }
}
