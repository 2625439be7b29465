//! Reads single segment files for recovery: their headers, their valid batches, and what lies behind these.
//!
//! An invalid batch is no error here, because only the whole log shows whether it is a torn tail (`plan.rs`). Nothing
//! is written.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::corrupt;
use crate::disk::{Disk, DiskFile};
use crate::wal::WalError;
use crate::wal::format::{
    self, BLOCK_BYTES, BatchHeader, Kind, MOST_SEGMENT_BYTES, SegmentHeader, VERSION, decode_batch, decode_batch_header,
};
use crate::wal::segment::{self, Segment};

/// A record of a valid batch, without the bytes of an entry.
pub(in crate::wal) struct RecordInfo {
    pub(in crate::wal) kind: Kind,
    pub(in crate::wal) group: u64,
    pub(in crate::wal) index: u64,
    /// The offset of the record in its segment.
    pub(in crate::wal) offset: u32,
    /// The size of its payload.
    pub(super) bytes: u32,
    /// The payload of a mark. It is empty for an entry, which stays on disk.
    pub(super) payload: Bytes,
}

/// A batch whose header, records and digest are valid.
pub(in crate::wal) struct Batch {
    pub(in crate::wal) header: BatchHeader,
    /// The offset of the batch in its segment.
    pub(in crate::wal) offset: u64,
    pub(in crate::wal) records: Vec<RecordInfo>,
}

/// The content of one segment.
pub(super) struct Scan {
    pub(super) segment: Arc<Segment>,
    /// The valid batches from the beginning, with consecutive numbers.
    pub(super) batches: Vec<Batch>,
    /// The offset after the last of these batches. What follows is *behind* them.
    pub(super) end: u64,
    /// The highest `synced` of any valid batch header behind. It proves that the batches up to that number were
    /// durable.
    pub(super) proof_behind: Option<u64>,
    /// The highest base of any valid batch header behind.
    pub(super) base_behind: Option<u64>,
    /// True if all bytes behind are zero.
    pub(super) clean_behind: bool,
}

/// Returns the paths of the segments among the names in a directory, by their numbers.
pub(in crate::wal) fn segment_files(names: &[String], dir: &Path) -> BTreeMap<u64, PathBuf> {
    names.iter().filter_map(|name| Some((segment::seq_of(name)?, dir.join(name)))).collect()
}

/// Returns the block of a file at `offset`; `None` if the file ends before it.
pub(super) fn block_at(disk: &dyn Disk, path: &Path, offset: u64) -> Result<Option<Vec<u8>>, WalError> {
    let file = disk.open(path).map_err(|error| WalError::io("open", path, error))?;
    let mut block = vec![0; BLOCK_BYTES as usize];
    match file.read_at(&mut block, offset) {
        Ok(()) => Ok(Some(block)),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(WalError::io("read", path, error)),
    }
}

/// Returns the log's salt, from the newest segment with a valid header. Every checksum of a batch depends on it.
pub(in crate::wal) fn find_salt(disk: &dyn Disk, files: &BTreeMap<u64, PathBuf>) -> Result<Option<u64>, WalError> {
    for path in files.values().rev() {
        match block_at(disk, path, 0)?.as_deref().map(format::decode_segment_header) {
            Some(SegmentHeader::Valid { salt, .. }) => return Ok(Some(salt)),
            Some(SegmentHeader::Unknown { version }) => {
                return Err(WalError::Version { path: path.clone(), found: version, known: VERSION });
            }
            Some(SegmentHeader::Blank) | None => {}
        }
    }
    Ok(None)
}

/// Returns whether the preparation of a segment was never completed. That can only be the newest file; its header is
/// then missing, or still that of the file's previous use.
pub(in crate::wal) fn is_unfinished(
    disk: &dyn Disk,
    seq: u64,
    path: &Path,
    salt: Option<u64>,
) -> Result<bool, WalError> {
    match block_at(disk, path, 0)?.as_deref().map(format::decode_segment_header) {
        Some(SegmentHeader::Valid { seq: found, .. }) if found == seq => return Ok(false),
        // The file is shorter than a header.
        None => return Ok(true),
        _ => {}
    }

    // A header is synced before the first batch is written. So a batch without a valid header shows damage, not a
    // crash.
    let file = disk.open(path).map_err(|error| WalError::io("open", path, error))?;
    let mut pieces = Pieces::of(&*file, path)?;
    for at in (0..pieces.size).step_by(BLOCK_BYTES as usize) {
        if format::is_batch_of(salt, seq, pieces.at(at, BLOCK_BYTES)?) {
            let what = format!("the segment's header is damaged; block {} holds a batch", at / BLOCK_BYTES);
            return Err(corrupt(path, 0, what));
        }
    }
    Ok(true)
}

/// Reads a segment in pieces, so that recovery does not allocate 64 MiB at once.
pub(in crate::wal) struct Pieces<'a> {
    file: &'a dyn DiskFile,
    path: &'a Path,
    /// The size of the file.
    pub(in crate::wal) size: u64,
    /// The offset of `bytes` in the file.
    start: u64,
    /// The piece that was read last.
    bytes: Vec<u8>,
}

impl<'a> Pieces<'a> {
    /// Prepares to read a file. Reads nothing yet.
    pub(in crate::wal) fn of(file: &'a dyn DiskFile, path: &'a Path) -> Result<Self, WalError> {
        let size = file.size().map_err(|error| WalError::io("measure", path, error))?;
        // The size from the file system may be damaged too, and offsets in a segment have only 32 bits.
        if size > MOST_SEGMENT_BYTES {
            return Err(corrupt(path, MOST_SEGMENT_BYTES, format!("{size} bytes exceed the maximum segment size")));
        }
        Ok(Self { file, path, size, start: 0, bytes: Vec::new() })
    }

    /// Returns `bytes` bytes at `offset`, or fewer at the end of the file.
    fn at(&mut self, offset: u64, bytes: u64) -> Result<&[u8], WalError> {
        const PIECE: u64 = 1 << 20;
        let left = self.size.saturating_sub(offset);
        let wanted = bytes.min(left);

        let is_in_piece = offset >= self.start && offset + wanted <= self.start + self.bytes.len() as u64;
        if !is_in_piece {
            self.bytes = vec![0; wanted.max(PIECE).min(left) as usize];
            self.start = offset;
            self.file.read_at(&mut self.bytes, offset).map_err(|error| WalError::io("read", self.path, error))?;
        }

        let from = (offset - self.start) as usize;
        Ok(&self.bytes[from..from + wanted as usize])
    }
}

/// Reads a whole segment. Fails if its header is not that of segment `seq` of this log.
pub(super) fn scan(disk: &dyn Disk, seq: u64, path: &Path, salt: u64) -> Result<Scan, WalError> {
    let file = disk.open(path).map_err(|error| WalError::io("open", path, error))?;
    let mut pieces = Pieces::of(&*file, path)?;

    match format::decode_segment_header(pieces.at(0, BLOCK_BYTES)?) {
        SegmentHeader::Valid { seq: found_seq, salt: found } if (found_seq, found) == (seq, salt) => {}
        SegmentHeader::Unknown { version } => {
            return Err(WalError::Version { path: path.to_owned(), found: version, known: VERSION });
        }
        SegmentHeader::Valid { .. } => return Err(corrupt(path, 0, "the header belongs to another segment")),
        SegmentHeader::Blank => return Err(corrupt(path, 0, "the segment's header is damaged")),
    }

    // Read up to the first batch that is invalid, or does not continue the one before it.
    let mut batches: Vec<Batch> = Vec::new();
    let mut end = BLOCK_BYTES;
    while let Some(batch) = read_batch(salt, seq, &mut pieces, end)? {
        if batches.last().is_some_and(|last| !follows(&last.header, &batch.header)) {
            break;
        }
        end += batch.header.batch_bytes();
        batches.push(batch);
    }

    // The length of a damaged batch is unknown. But each batch begins at a block, so trying every block finds all later
    // headers.
    let mut proof_behind = None;
    let mut base_behind = None;
    let mut clean_behind = true;
    for at in (end..pieces.size).step_by(BLOCK_BYTES as usize) {
        let block = pieces.at(at, BLOCK_BYTES)?;
        if let Some(BatchHeader { numbers, .. }) = decode_batch_header(salt, seq, block) {
            proof_behind = proof_behind.max(Some(numbers.synced));
            base_behind = base_behind.max(Some(numbers.base));
        }
        clean_behind &= *block == [0; BLOCK_BYTES as usize][..block.len()];
    }

    let bytes = pieces.size;
    let segment = Segment { seq, path: path.to_owned(), file, bytes };
    Ok(Scan { segment: Arc::new(segment), batches, end, proof_behind, base_behind, clean_behind })
}

/// Returns whether `next` was written directly after `one`. Its number alone would not show that, because the numbers
/// of a removed tail are used again. So each header also has the checksum of the previous one, the *chain*.
pub(in crate::wal) fn follows(one: &BatchHeader, next: &BatchHeader) -> bool {
    next.numbers.number == one.numbers.number + 1 && next.numbers.chain == one.crc
}

/// Reads the batch at `offset`. Returns `None` if there is no complete and valid one.
pub(in crate::wal) fn read_batch(
    salt: u64,
    seq: u64,
    pieces: &mut Pieces<'_>,
    offset: u64,
) -> Result<Option<Batch>, WalError> {
    let Some(header) = decode_batch_header(salt, seq, pieces.at(offset, BLOCK_BYTES)?) else { return Ok(None) };
    let bytes = pieces.at(offset, header.batch_bytes())?;

    // Writes cover whole blocks, so a shorter batch is a torn tail even if its records are complete.
    if bytes.len() as u64 != header.batch_bytes() {
        return Ok(None);
    }
    let Some(records) = decode_batch(salt, seq, &header, bytes) else { return Ok(None) };

    let describe = |(in_batch, record): &(u32, format::Record<'_>)| RecordInfo {
        kind: record.kind,
        group: record.group,
        index: record.index,
        offset: offset as u32 + in_batch,
        bytes: record.payload.len() as u32,
        payload: match record.kind {
            Kind::Entry | Kind::Copy => Bytes::new(),
            _ => Bytes::copy_from_slice(record.payload),
        },
    };
    let records = records.iter().map(describe).collect();
    Ok(Some(Batch { header, offset, records }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memdisk::MemDisk;

    #[test]
    fn a_segment_is_read_in_pieces() {
        const SIZE: usize = (5 << 20) + 100;
        let disk = MemDisk::new();
        let path = Path::new("/segment");
        let bytes: Vec<u8> = (0..SIZE).map(|at| (at % 251) as u8).collect();
        let file = disk.create(path).unwrap();
        file.write_at(&bytes, 0).unwrap();
        let mut pieces = Pieces::of(&*file, path).unwrap();
        let mut at = 0;
        for wanted in [1, 4096, (1 << 20) - 4096, 4097, 3 << 20, 4096, 7, 1 << 20, 1, 1] {
            let end = SIZE.min(at + wanted);
            assert!(*pieces.at(at as u64, wanted as u64).unwrap() == bytes[at..end], "{wanted} bytes at {at}");
            at = end;
        }
        assert_eq!(at, SIZE, "to the end, and not a byte beyond it");
        // Read backwards, as when a header is read again.
        assert!(*pieces.at(4096, 4096).unwrap() == bytes[4096..8192]);
        assert!(pieces.bytes.capacity() <= 1 << 20);
    }
}
