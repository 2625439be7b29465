//! Writes the data of a large entry before the entry is appended, so that the batches of other groups do not wait for
//! it.
//!
//! The data goes into the prepared segment, to where it lies if the entry is that segment's first batch. When the entry
//! comes, the driver switches to the segment, and writes only the bytes around the data. Until then no batch header
//! refers to the data, so recovery treats it like the old bytes of a reused segment: a client chooses those too, and
//! cannot know the salt of a valid header. A prepared segment with such data is removed at the next start. Neither the
//! format nor the order of operations changes.
//!
//! Invariant: nothing is written or synced here once the driver has taken the segment.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::format::{BATCH_HEADER_BYTES, BLOCK_BYTES, RECORD_HEADER_BYTES, blocks};
use super::payload::Payload;
use super::segment::Segment;
use super::state::{Action, Op};
use super::{GroupLog, WalError};

/// Bytes between two syncs, so that syncs of the log do not wait long.
const STEP_BYTES: usize = 1 << 20;
/// An entry is written ahead if it fills one of this many parts of a segment. The rest of the active segment stays
/// unused.
const SEGMENT_PARTS: u64 = 4;
/// How long an entry waits for a prepared segment that no other entry uses.
const SEGMENT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long written data waits for its entry.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Offer {
    segment: Option<Arc<Segment>>,
    data: Option<EarlyData>,
}

/// The data of the one entry that is being written into the prepared segment, or has been.
struct EarlyData {
    head_bytes: usize,
    /// Kept, so that its address identifies it.
    tail: Bytes,
    written_at: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Ahead {
    /// Held during each write and its sync.
    offer: Mutex<Offer>,
    offered: Condvar,
}

impl Ahead {
    /// Replaces the prepared segment, and forgets the data in the former one.
    pub(super) fn offer(&self, segment: Option<Arc<Segment>>) {
        *self.offer.lock() = Offer { segment, data: None };
        self.offered.notify_all();
    }

    /// Whether a batch is one entry whose data is written. Then the driver must switch to the prepared segment.
    pub(super) fn take_for(&self, ops: &[Op]) -> bool {
        let [Op { what: Action::Append(entries, _), .. }] = ops else { return false };
        let [(_, Payload { head, tail: Some(tail) })] = &entries[..] else { return false };
        let mut offer = self.offer.lock();
        let is_written = offer.data.as_ref().is_some_and(|data| {
            data.written_at.is_some() && data.head_bytes == head.len() && std::ptr::eq(&data.tail[..], &tail[..])
        });
        if is_written {
            *offer = Offer::default();
        }
        is_written
    }

    /// Drops data whose entry has not come in time. Returns whether the segment is free. Never waits.
    pub(super) fn expire(&self) -> bool {
        self.offer.try_lock().is_some_and(|mut offer| {
            offer.data.take_if(|data| data.written_at.is_some_and(|at| at.elapsed() >= ENTRY_TIMEOUT));
            offer.data.is_none()
        })
    }

    fn write(&self, offer: &mut MutexGuard<'_, Offer>, head_bytes: usize, tail: &Bytes) -> Result<(), WalError> {
        let deadline = Instant::now() + SEGMENT_TIMEOUT;
        let segment = loop {
            match offer.segment.clone().filter(|_| offer.data.is_none()) {
                Some(segment) => break segment,
                None if self.offered.wait_until(offer, deadline).timed_out() => return Ok(()),
                None => {}
            }
        };
        let mut at = BLOCK_BYTES + (BATCH_HEADER_BYTES + RECORD_HEADER_BYTES + head_bytes) as u64;
        let end = blocks(at + tail.len() as u64);
        // The driver tries again, and handles the error.
        if end > segment.bytes && segment.file.allocate(end).is_err() {
            return Ok(());
        }
        offer.data = Some(EarlyData { head_bytes, tail: tail.clone(), written_at: None });
        for piece in tail.chunks(STEP_BYTES) {
            segment.file.write_at(piece, at).map_err(|error| WalError::io("write", &segment.path, error))?;
            segment.file.sync_data().map_err(|error| WalError::io("sync", &segment.path, error))?;
            at += piece.len() as u64;
            MutexGuard::bump(offer);
            if offer.segment.as_ref().is_none_or(|offered| offered.seq != segment.seq) {
                return Ok(());
            }
        }
        offer.data.iter_mut().for_each(|data| data.written_at = Some(Instant::now()));
        Ok(())
    }
}

impl GroupLog {
    /// Whether an entry of this size would delay other groups unless it is [written ahead](GroupLog::write_ahead).
    /// Never with a manual driver, which may share the thread that the write would block.
    #[must_use]
    pub fn delays_others(&self, bytes: usize) -> bool {
        let shared = &self.handle.shared;
        let is_large = bytes as u64 >= shared.config.segment_bytes / SEGMENT_PARTS;
        is_large && self.handle.threads.is_some() && shared.state.lock().groups.len() > 1
    }

    /// Writes the second piece of an entry that [`GroupLog::append_pieces`] is going to get, after a first one of
    /// `head_bytes`. Blocks on the disk. It is harmless if the entry never comes. An error ends the log.
    pub fn write_ahead(&self, head_bytes: usize, tail: &Bytes) {
        let shared = &self.handle.shared;
        let mut offer = shared.ahead.offer.lock();
        if let Err(error) = shared.ahead.write(&mut offer, head_bytes, tail) {
            // Before the driver can take the segment: the kernel reports a failed sync only once.
            shared.fail(error);
        }
        drop(offer);
        shared.notify();
    }
}
