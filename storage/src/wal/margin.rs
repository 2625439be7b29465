//! Watches the [margin](crate::space) of the disk. The log's writer does that, because it sees all growth, and sleeps
//! without any.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{GroupLog, Wal};
use crate::space::Reserve;

/// The writer measures the disk after this many bytes or this time, whichever comes first.
const MEASURE_BYTES: u64 = 256 << 10;
const MEASURE_EVERY: Duration = Duration::from_millis(200);
/// A smaller entry fits into the margin, so it needs no measurement of its own.
const LARGE_ENTRY_BYTES: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Margin {
    reserve: OnceLock<Arc<Reserve>>,
    is_reached: AtomicBool,
    /// [`Reserve::spare_bytes`] at the last measurement.
    spare_bytes: AtomicU64,
    last: Mutex<Measurement>,
}

#[derive(Default)]
struct Measurement {
    at: Option<Instant>,
    bytes_since: u64,
}

impl Margin {
    pub(super) fn is_reached(&self) -> bool {
        self.is_reached.load(Relaxed)
    }

    /// Counts written bytes, and measures the disk if that is due.
    pub(super) fn update(&self, written_bytes: u64) {
        let Some(reserve) = self.reserve.get() else { return };
        let mut last = self.last.lock();
        last.bytes_since += written_bytes;
        if last.bytes_since < MEASURE_BYTES && last.at.is_some_and(|at| at.elapsed() < MEASURE_EVERY) {
            return;
        }
        *last = Measurement { at: Some(Instant::now()), bytes_since: 0 };

        reserve.fill();
        let spare_bytes = reserve.spare_bytes();
        self.spare_bytes.store(spare_bytes, Relaxed);

        let is_reached = spare_bytes == 0;
        match (self.is_reached.swap(is_reached, Relaxed), is_reached) {
            (false, true) => {
                tracing::error!("the disk is full: rejecting writes that add data. Free disk space, or delete keys")
            }
            (true, false) => tracing::warn!("the disk has free space again"),
            _ => {}
        }
    }
}

impl Wal {
    /// Keeps the reserve filled from now on, and [has no room](Wal::has_room) within the margin of its disk.
    pub fn keep_reserve(&self, reserve: Arc<Reserve>) {
        let shared = &self.handle.shared;
        // A simulated disk has no size.
        if shared.disk.total_bytes(&shared.dir).is_some() && shared.margin.reserve.set(reserve).is_ok() {
            shared.margin.update(0);
            shared.notify();
        }
    }

    /// The reserve that this log [keeps](Wal::keep_reserve).
    #[must_use]
    pub fn reserve(&self) -> Option<&Arc<Reserve>> {
        self.handle.shared.margin.reserve.get()
    }
}

impl GroupLog {
    /// As [`Wal::reserve`].
    #[must_use]
    pub fn reserve(&self) -> Option<&Arc<Reserve>> {
        self.handle.shared.margin.reserve.get()
    }

    /// Whether the log [has room](Wal::has_room) for an entry of this size. An entry that waits for room delays all
    /// later ones.
    #[must_use]
    pub fn has_room_for(&self, bytes: usize) -> bool {
        let has_fitted = || self.handle.shared.margin.spare_bytes.load(Relaxed) >= bytes as u64;
        // An idle log measures nothing, so a refusal needs a new measurement.
        let fits = || self.reserve().is_none_or(|reserve| reserve.spare_bytes() >= bytes as u64);
        self.has_room() && (bytes < LARGE_ENTRY_BYTES || has_fitted() || fits())
    }

    /// Whether an entry that deletes data fits into the segments that exist. It leaves half of the last one, so that
    /// the entries of [`GroupLog::has_reserve`] still fit after any number of deletions.
    #[must_use]
    pub fn has_room_to_delete(&self, bytes: usize) -> bool {
        let shared = &self.handle.shared;
        let segment_bytes = shared.config.segment_bytes;
        let left_bytes = if shared.no_room.load(Relaxed) { shared.left_bytes.load(Relaxed) } else { segment_bytes };
        left_bytes >= segment_bytes / 2 + bytes as u64
    }
}
