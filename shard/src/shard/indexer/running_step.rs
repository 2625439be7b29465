//! The times of the step that is running, from which writes and metrics learn how far the indexer is behind.
//!
//! Invariant: only the holder of the indexer's exclusive lock changes them.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use tokio::time::Instant;

const NOT_INDEXING: u64 = u64::MAX;

/// It consists of atomics, because every write reads it.
pub(super) struct RunningStep {
    /// The group time of the step's oldest change, or 0.
    changed_at_ms: AtomicU64,
    /// When the step began to index single keys, in milliseconds since `origin`. [`NOT_INDEXING`] at other times.
    began_ms: AtomicU64,
    origin: Instant,
}

impl RunningStep {
    pub(super) fn new() -> Self {
        Self { changed_at_ms: AtomicU64::new(0), began_ms: AtomicU64::new(NOT_INDEXING), origin: Instant::now() }
    }

    /// Records the group time of the oldest change that the step has taken. 0 means that it has none left.
    pub(super) fn set_changed_at_ms(&self, changed_at_ms: u64) {
        self.changed_at_ms.store(changed_at_ms, SeqCst);
    }

    pub(super) fn changed_at_ms(&self) -> u64 {
        self.changed_at_ms.load(SeqCst)
    }

    pub(super) fn begin_indexing(&self) {
        self.began_ms.store(self.origin.elapsed().as_millis() as u64, SeqCst);
    }

    pub(super) fn end_indexing(&self) {
        self.began_ms.store(NOT_INDEXING, SeqCst);
    }

    /// Whether a step has been indexing single keys for longer than `duration`.
    #[inline]
    pub(super) fn is_indexing_for(&self, duration: Duration) -> bool {
        let began_ms = self.began_ms.load(SeqCst);
        began_ms != NOT_INDEXING && self.origin.elapsed() > Duration::from_millis(began_ms) + duration
    }
}
