//! Reads a group's entries: recent ones from the cache, and the others from their segment files.
//!
//! A [`Slot`] is the place of an entry: its segment, offset and size. A read finds the slots under the log's lock, and
//! reads the disk without it. Entries that lie close together in one segment form a [`Run`], which takes a single read.
//!
//! Invariant: an entry from the disk is returned only if its checksum, its group and its index match.

use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use super::format::{self, RECORD_HEADER_BYTES};
use super::payload::Payload;
use super::segment::{self, Segment};
use super::state::{FoundEntry, Slot};
use super::{GroupLog, WalError};

/// Limits a run of several entries. That includes the records of other groups between them, which are read and ignored.
const MAX_READ_BYTES: usize = 1 << 20;

/// Entries of one segment that wait to be read together.
#[derive(Default)]
struct Run {
    segment: Option<Arc<Segment>>,
    /// The index and the place of each entry, in the order of the file.
    entries: Vec<(u64, Slot)>,
}

impl Run {
    /// Returns whether the read of this run can include the entry at this place.
    fn can_include(&self, segment: &Segment, slot: &Slot) -> bool {
        let is_same_segment = self.segment.as_ref().is_some_and(|own| own.seq == segment.seq);
        let is_near = self.entries.first().is_some_and(|(_, first)| {
            slot.offset > first.offset && (slot.offset - first.offset + slot.bytes) as usize <= MAX_READ_BYTES
        });
        is_same_segment && is_near
    }
}

impl GroupLog {
    /// The existing entries of the range, in order, from the cache or from disk. Each comes with its index, so that the
    /// caller sees a gap at either end. May block on the disk.
    ///
    /// # Errors
    /// [`WalError::Corrupt`], with file and offset, if an entry does not read back as written.
    pub fn read(&self, range: impl RangeBounds<u64>) -> io::Result<Vec<(u64, Bytes)>> {
        self.read_limited(range, u64::MAX)
    }

    /// Like [`GroupLog::read`], but stops before the total size exceeds `limit_bytes`. Returns at least the first
    /// entry.
    ///
    /// # Errors
    /// As [`GroupLog::read`].
    pub fn read_limited(&self, range: impl RangeBounds<u64>, limit_bytes: u64) -> io::Result<Vec<(u64, Bytes)>> {
        let entries = self.read_payloads(range, limit_bytes)?;
        Ok(entries.into_iter().map(|(index, entry)| (index, entry.joined())).collect())
    }

    /// Like [`GroupLog::read_limited`], but an entry of [`GroupLog::append_pieces`] may still come as its head and its
    /// tail.
    ///
    /// # Errors
    /// As [`GroupLog::read`].
    pub fn read_pieces(
        &self,
        range: impl RangeBounds<u64>,
        limit_bytes: u64,
    ) -> io::Result<impl ExactSizeIterator<Item = (u64, Bytes, Option<Bytes>)>> {
        let entries = self.read_payloads(range, limit_bytes)?;
        Ok(entries.into_iter().map(|(index, Payload { head, tail })| (index, head, tail.map(|tail| *tail))))
    }

    fn read_payloads(&self, range: impl RangeBounds<u64>, limit_bytes: u64) -> io::Result<Vec<(u64, Payload)>> {
        // `from` and `to` are both inclusive.
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(to) => *to,
            Bound::Excluded(0) => return Ok(Vec::new()),
            Bound::Excluded(end) => end - 1,
            Bound::Unbounded => u64::MAX,
        };

        let shared = &self.handle.shared;
        let found = {
            let state = shared.state.lock();
            if let Some(error) = &state.failed {
                return Err(error.clone().into());
            }
            state.find(self.group, from, to, limit_bytes)
        };

        let cached = found.iter().filter(|(_, found)| matches!(found, FoundEntry::Cached(_))).count() as u64;
        shared.counters.cache_hits.fetch_add(cached, Relaxed);
        shared.counters.cache_misses.fetch_add(found.len() as u64 - cached, Relaxed);

        Ok(self.fetch(found)?)
    }

    /// The last entry, or `None` if the log is empty (the purge mark then gives its position).
    ///
    /// # Errors
    /// As [`GroupLog::read`].
    pub fn last(&self) -> io::Result<Option<(u64, Bytes)>> {
        let Some(last) = self.last_index() else { return Ok(None) };
        Ok(self.read(last..)?.pop())
    }

    /// The size of an entry unless the cache has it in one piece; then 0.
    #[must_use]
    pub fn uncached_bytes(&self, index: u64) -> usize {
        self.handle.shared.state.lock().uncached_bytes(self.group, index).unwrap_or(0) as usize
    }

    /// Returns the bytes of the entries that were found, in their order. Blocks if any is on disk.
    fn fetch(&self, found: Vec<(u64, FoundEntry)>) -> Result<Vec<(u64, Payload)>, WalError> {
        let mut out = Vec::with_capacity(found.len());
        let mut run = Run::default();

        for (index, found) in found {
            let (segment, slot) = match found {
                FoundEntry::Cached(entry) => {
                    // The earlier entries must come first.
                    self.read_run(&mut run, &mut out)?;
                    out.push((index, entry));
                    continue;
                }
                FoundEntry::OnDisk(Some(segment), slot) => (segment, slot),
                FoundEntry::OnDisk(None, slot) => {
                    let path = self.handle.shared.dir.join(segment::file_name(slot.segment));
                    let what = format!("the segment of entry {index} of group {} is gone", self.group);
                    return Err(WalError::Corrupt { path, offset: u64::from(slot.offset), what });
                }
            };

            if !run.can_include(&segment, &slot) {
                self.read_run(&mut run, &mut out)?;
            }
            run.segment = Some(segment);
            run.entries.push((index, slot));
        }

        self.read_run(&mut run, &mut out)?;
        Ok(out)
    }

    /// Reads the entries of a run with one read, verifies them, and appends them to `out`. Leaves the run empty.
    fn read_run(&self, run: &mut Run, out: &mut Vec<(u64, Payload)>) -> Result<(), WalError> {
        let Some(segment) = &run.segment else { return Ok(()) };
        let (Some((_, first)), Some((_, last))) = (run.entries.first(), run.entries.last()) else { return Ok(()) };

        // A slot has the offset of its record's header, but the size of only the payload.
        let start = first.offset;
        let mut bytes = vec![0; (last.offset - start + last.bytes) as usize + RECORD_HEADER_BYTES];
        let read = segment.file.read_at(&mut bytes, u64::from(start));
        read.map_err(|error| WalError::io("read", &segment.path, error))?;
        let bytes = Bytes::from(bytes);

        // A slice keeps the whole buffer, also while it waits for a slow peer. So entries among many other records are
        // copied.
        let own_bytes: usize = run.entries.iter().map(|(_, slot)| slot.bytes as usize + RECORD_HEADER_BYTES).sum();
        let is_sparse = own_bytes < bytes.len() / 2;

        for (index, slot) in run.entries.drain(..) {
            let at = (slot.offset - start) as usize;
            let record = format::decode_record(self.handle.shared.salt, segment.seq, &bytes[at..])
                .filter(|record| record.kind.has_entry() && (record.group, record.index) == (self.group, index));
            let Some(record) = record else {
                let what = format!("entry {index} of group {} does not read back as it was written", self.group);
                return Err(WalError::Corrupt { path: segment.path.clone(), offset: u64::from(slot.offset), what });
            };
            let entry =
                if is_sparse { Bytes::copy_from_slice(record.payload) } else { bytes.slice_ref(record.payload) };
            out.push((index, entry.into()));
        }
        Ok(())
    }
}
