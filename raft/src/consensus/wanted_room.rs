//! Remembers the size of a snapshot that did not fit on the disk, so that the leader does not send it again and again.
//!
//! The size expires, because clients may have deleted the data meanwhile.

use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::Instant;

/// The least time between two attempts.
const PAUSE: Duration = Duration::from_secs(5);
/// The average rate that futile attempts may take.
const BYTES_PER_SECOND: u64 = 4 << 20;

/// The size, and when it expires.
#[derive(Default)]
pub(crate) struct WantedRoom(Mutex<Option<(u64, Instant)>>);

impl WantedRoom {
    pub(super) fn set(&self, bytes: u64) {
        let pause = PAUSE + Duration::from_secs(bytes / BYTES_PER_SECOND);
        *self.0.lock() = Some((bytes, Instant::now() + pause));
    }

    /// The room that the next snapshot needs to begin.
    pub(super) fn bytes(&self) -> u64 {
        self.0.lock().filter(|(_, until)| Instant::now() < *until).map_or(0, |(bytes, _)| bytes)
    }
}
