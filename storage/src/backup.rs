//! The backup file format: the state of a group at one log position, readable by later versions.
//!
//! ```text
//! file    8 bytes "QUORBAK2", then frames: one head, pieces, one end, and nothing after it
//! frame   kind u8, length of the body u32, crc32 u32 over kind, length and body, body
//! head    kind 1: codec version 1 of [`Head`]
//! piece   kind 2: chunk u128, 1 if it is the chunk's last piece or 0, bytes; at most 256 KiB of them
//! end     kind 3: codec version 1 of [`End`]; its digest is the SHA-256 of the file up to this frame
//!
//! bundle  8 bytes "QUORBAK3", an index frame, and a file for each of several groups
//! index   kind 4: the number of files u32, and the caller's bytes
//! ```
//!
//! All numbers are little endian. Chunks come in ascending order, each in consecutive pieces. A reader holds at most
//! one chunk in memory. It must not use any chunk before it has verified the end frame: a file without one is
//! incomplete.
//!
//! This module never interprets a chunk.

use std::io::{self, Read};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::codec;

const MAGIC: &[u8; 8] = b"QUORBAK2";
const BUNDLE_MAGIC: &[u8; 8] = b"QUORBAK3";
const VERSION: u8 = 1;
const FRAME_HEAD_BYTES: usize = 9;
const PIECE_HEAD_BYTES: usize = 17;
/// Maximum chunk bytes per piece.
pub const PIECE_BYTES: usize = 256 << 10;
const MAX_BODY_BYTES: usize = 64 << 20;
/// No valid chunk is larger; snapshots have the same limit. Without it, a small compressed file could hold an endless
/// chunk.
const MAX_CHUNK_BYTES: u64 = 4 << 30;

const HEAD: u8 = 1;
const PIECE: u8 = 2;
const END: u8 = 3;
const INDEX: u8 = 4;

/// Metadata at the start of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// Name and version of the program that wrote the backup.
    pub program: String,
    /// The group's UUID.
    pub group_uuid: [u8; 16],
    /// The member that took the backup.
    pub member: u64,
    /// Term of the last entry included.
    pub term: u64,
    /// Leader of that term.
    pub leader: u64,
    /// Index of the last entry included.
    pub index: u64,
    /// When the backup was taken, in milliseconds since 1970.
    pub taken_ms: u64,
    /// Number of keys in each database.
    pub databases: Vec<u64>,
    /// Number of chunks.
    pub chunks: u64,
    /// The state outside the chunks. It holds the secret seed of the group's hashes.
    pub state: Vec<u8>,
}

/// Ends [`Head::program`] in a file with one replica's state, which may be only one of its tenant's shards.
#[doc(hidden)]
pub const OF_ONE_REPLICA: &str = ", one replica";

/// Totals at the end of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// Number of chunks.
    pub chunks: u64,
    /// Bytes in all chunks.
    pub bytes: u64,
    /// SHA-256 of everything before this frame.
    pub digest: [u8; 32],
}

/// Why a file cannot be used as a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// Reading the input failed.
    #[error("cannot read the backup: {0}")]
    Io(#[from] io::Error),
    /// The file does not begin with the magic bytes.
    #[error("this is not a backup: it does not start with {:?}", String::from_utf8_lossy(MAGIC))]
    Foreign,
    /// The backup has another format version.
    #[error(
        "the backup has format version {0}, but this version of quorate supports only version 2 or 3: use the version that \
         wrote it"
    )]
    Version(char),
    /// The file ends before the end frame.
    #[error("the backup is incomplete: it ends at byte {0} without an end frame")]
    Cut(u64),
    /// A checksum, a count or a frame is wrong.
    #[error("the backup is damaged at byte {at}: {what}")]
    Damaged {
        /// Byte offset.
        at: u64,
        /// The problem.
        what: String,
    },
}

/// Returns the start of a bundle. Exactly `files` backups must follow.
#[must_use]
pub fn begin_bundle(files: u32, index: &[u8]) -> Vec<u8> {
    let (mut encoder, mut out) = (Encoder { sha: Sha256::new(), chunks: 0, bytes: 0 }, BUNDLE_MAGIC.to_vec());
    encoder.frame(INDEX, &[&files.to_le_bytes(), index].concat(), &mut out);
    out
}

/// Encodes a backup frame by frame.
#[derive(Debug)]
pub struct Encoder {
    sha: Sha256,
    chunks: u64,
    bytes: u64,
}

impl Encoder {
    /// Starts a backup: appends the magic bytes and the head.
    #[must_use]
    pub fn begin(head: &Head, out: &mut Vec<u8>) -> Self {
        let mut encoder = Self { sha: Sha256::new(), chunks: 0, bytes: 0 };
        out.extend_from_slice(MAGIC);
        encoder.sha.update(MAGIC);
        encoder.frame(HEAD, &encoded(head), out);
        encoder
    }

    /// Appends a chunk, split into pieces.
    pub fn chunk(&mut self, number: u128, data: &[u8], out: &mut Vec<u8>) {
        let pieces = data.len().div_ceil(PIECE_BYTES).max(1);
        for piece in 0..pieces {
            let from = piece * PIECE_BYTES;
            let bytes = &data[from..data.len().min(from + PIECE_BYTES)];
            let mut body = Vec::with_capacity(PIECE_HEAD_BYTES + bytes.len());
            body.extend_from_slice(&number.to_le_bytes());
            body.push(u8::from(piece + 1 == pieces));
            body.extend_from_slice(bytes);
            self.frame(PIECE, &body, out);
        }
        self.chunks += 1;
        self.bytes += data.len() as u64;
    }

    /// Appends the end frame.
    #[must_use]
    pub fn end(mut self, out: &mut Vec<u8>) -> End {
        let digest = self.sha.clone().finalize().into();
        let end = End { chunks: self.chunks, bytes: self.bytes, digest };
        self.frame(END, &encoded(&end), out);
        end
    }

    fn frame(&mut self, kind: u8, body: &[u8], out: &mut Vec<u8>) {
        let start = out.len();
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
        out.push(kind);
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(&crc(kind, length, body).to_le_bytes());
        out.extend_from_slice(body);
        self.sha.update(&out[start..]);
    }
}

fn encoded<T: Serialize>(value: &T) -> Vec<u8> {
    codec::encode(VERSION, value).unwrap_or_else(|error| unreachable!("plain fields can be encoded: {error}"))
}

fn crc(kind: u8, length: u32, body: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&[kind]);
    crc.update(&length.to_le_bytes());
    crc.update(body);
    crc.finalize()
}

/// Reads a backup from start to end and verifies every byte. In a bundle, [`Reader::next_file`] leads to each further
/// one.
#[derive(Debug)]
pub struct Reader<R> {
    input: R,
    at: u64,
    sha: Sha256,
    head: Head,
    chunks: u64,
    bytes: u64,
    last: Option<u128>,
    end: Option<End>,
    index: Option<Vec<u8>>,
    files_left: u32,
}

impl<R: Read> Reader<R> {
    /// Reads and verifies the head.
    ///
    /// # Errors
    /// If the input is no backup, or its head is damaged.
    pub fn open(input: R) -> Result<Self, BackupError> {
        let (sha, head) = (Sha256::new(), Head::default());
        let (index, files_left) = (None, 0);
        let mut reader =
            Self { input, at: 0, sha, head, chunks: 0, bytes: 0, last: None, end: None, index, files_left };
        let mut magic = [0; MAGIC.len()];
        match reader.fill(&mut magic) {
            Ok(()) if magic == *MAGIC => reader.read_head()?,
            Ok(()) if magic == *BUNDLE_MAGIC => {
                let (kind, body) = reader.frame()?;
                let index = body.split_first_chunk().filter(|(files, _)| kind == INDEX && **files != [0; 4]);
                let (files, index) = index.ok_or_else(|| reader.damaged("missing index"))?;
                (reader.files_left, reader.index) = (u32::from_le_bytes(*files), Some(index.to_vec()));
                reader.next_file()?;
            }
            Ok(()) if magic[..7] == MAGIC[..7] => return Err(BackupError::Version(char::from(magic[7]))),
            Ok(()) | Err(BackupError::Cut(_)) => return Err(BackupError::Foreign),
            Err(error) => return Err(error),
        }
        Ok(reader)
    }

    /// Continues with the next backup of a bundle, once [`Reader::next_chunk`] has returned `None`. Returns false if
    /// there is none.
    ///
    /// # Errors
    /// If its head is damaged.
    pub fn next_file(&mut self) -> Result<bool, BackupError> {
        let Some(left) = self.files_left.checked_sub(1) else { return Ok(false) };
        let mut magic = [0; MAGIC.len()];
        self.fill(&mut magic)?;
        if magic != *MAGIC {
            return Err(self.damaged("missing start of a file"));
        }
        (self.files_left, self.chunks, self.bytes, self.last, self.end) = (left, 0, 0, None, None);
        self.read_head().map(|()| true)
    }

    fn read_head(&mut self) -> Result<(), BackupError> {
        self.sha = Sha256::new_with_prefix(MAGIC);
        let (kind, body) = self.frame()?;
        if kind != HEAD {
            return Err(self.damaged("missing header"));
        }
        self.head = self.decoded(&body)?;
        Ok(())
    }

    /// The caller's bytes of a bundle; `None` for the backup of one group.
    pub fn index(&self) -> Option<&[u8]> {
        self.index.as_deref()
    }

    /// The backup's metadata.
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// Bytes read so far.
    pub fn position(&self) -> u64 {
        self.at
    }

    /// The totals, available once [`Reader::next_chunk`] has returned `None`.
    pub fn end(&self) -> Option<&End> {
        self.end.as_ref()
    }

    /// Returns the next chunk, or `None` at the end of a fully verified backup.
    ///
    /// # Errors
    /// At the first byte that fails verification. The caller must then discard all earlier chunks.
    pub fn next_chunk(&mut self) -> Result<Option<(u128, Vec<u8>)>, BackupError> {
        self.next_chunk_within(MAX_CHUNK_BYTES)
    }

    fn next_chunk_within(&mut self, max_bytes: u64) -> Result<Option<(u128, Vec<u8>)>, BackupError> {
        let mut open: Option<(u128, Vec<u8>)> = None;
        while self.end.is_none() {
            let before = self.sha.clone();
            let (kind, body) = self.frame()?;
            match (kind, &open) {
                (PIECE, _) if body.len() >= PIECE_HEAD_BYTES => {}
                (END, None) => {
                    self.finish(&body, before)?;
                    return Ok(None);
                }
                (END, Some(_)) => return Err(self.damaged("incomplete chunk")),
                _ => return Err(self.damaged("unknown kind of frame")),
            }
            let number = body[..16].iter().rev().fold(0, |sum, byte| sum << 8 | u128::from(*byte));
            let (last, data) = (body[16] == 1, &body[PIECE_HEAD_BYTES..]);
            let chunk = open.get_or_insert_with(|| (number, Vec::new()));
            if chunk.0 != number || self.last.is_some_and(|last| last >= number) {
                return Err(self.damaged("chunks out of order"));
            }
            if chunk.1.len() as u64 + data.len() as u64 > max_bytes {
                return Err(self.damaged(&format!("a chunk exceeds the limit of {max_bytes} bytes")));
            }
            chunk.1.extend_from_slice(data);
            if last {
                self.last = Some(number);
                self.chunks += 1;
                self.bytes += chunk.1.len() as u64;
                return Ok(open);
            }
        }
        Ok(None)
    }

    fn finish(&mut self, body: &[u8], before: Sha256) -> Result<(), BackupError> {
        let end: End = self.decoded(body)?;
        let digest: [u8; 32] = before.finalize().into();
        if end.digest != digest {
            return Err(self.damaged("wrong digest"));
        }
        if (end.chunks, end.bytes) != (self.chunks, self.bytes) || end.chunks != self.head.chunks {
            return Err(self.damaged("wrong number of chunks"));
        }
        let mut more = [0];
        if self.files_left == 0 && !matches!(self.fill(&mut more), Err(BackupError::Cut(_))) {
            return Err(self.damaged("data after the end frame"));
        }
        self.end = Some(end);
        Ok(())
    }

    fn frame(&mut self) -> Result<(u8, Vec<u8>), BackupError> {
        let mut head = [0; FRAME_HEAD_BYTES];
        self.fill(&mut head)?;
        let number = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        let (kind, length, sum) = (head[0], number(1), number(5));
        if length as usize > MAX_BODY_BYTES {
            return Err(self.damaged("frame too long"));
        }
        let mut body = vec![0; length as usize];
        self.fill(&mut body)?;
        if crc(kind, length, &body) != sum {
            return Err(self.damaged("wrong checksum of a frame"));
        }
        self.sha.update(head);
        self.sha.update(&body);
        Ok((kind, body))
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<(), BackupError> {
        match self.input.read_exact(buffer) {
            Ok(()) => {
                self.at += buffer.len() as u64;
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(BackupError::Cut(self.at)),
            Err(error) => Err(error.into()),
        }
    }

    fn decoded<T: serde::de::DeserializeOwned>(&self, body: &[u8]) -> Result<T, BackupError> {
        codec::decode(VERSION, body, MAX_BODY_BYTES).map_err(|error| self.damaged(&error.to_string()))
    }

    fn damaged(&self, what: &str) -> BackupError {
        BackupError::Damaged { at: self.at, what: what.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(chunks: u64) -> Head {
        Head {
            program: "quorate 0.1.0".to_owned(),
            group_uuid: [7; 16],
            member: 2,
            term: 3,
            leader: 1,
            index: 99,
            taken_ms: 1_700_000_000_000,
            databases: vec![5, 0],
            chunks,
            state: b"state".to_vec(),
        }
    }

    fn sample() -> (Vec<u8>, Vec<(u128, Vec<u8>)>) {
        let chunks = vec![(3, b"three".to_vec()), (4, vec![1; PIECE_BYTES + 7]), (1 << 40, Vec::new())];
        let mut out = Vec::new();
        let mut encoder = Encoder::begin(&head(3), &mut out);
        for (number, data) in &chunks {
            encoder.chunk(*number, data, &mut out);
        }
        let end = encoder.end(&mut out);
        assert_eq!((end.chunks, end.bytes), (3, (PIECE_BYTES + 12) as u64));
        (out, chunks)
    }

    fn read(bytes: &[u8]) -> Result<Vec<(u128, Vec<u8>)>, BackupError> {
        let mut reader = Reader::open(bytes)?;
        let mut chunks = Vec::new();
        while let Some(chunk) = reader.next_chunk()? {
            chunks.push(chunk);
        }
        assert_eq!(reader.position(), bytes.len() as u64);
        assert_eq!(reader.head(), &head(3));
        Ok(chunks)
    }

    #[test]
    fn a_backup_round_trips() {
        let (bytes, chunks) = sample();
        assert_eq!(read(&bytes).unwrap(), chunks);
    }

    #[test]
    fn a_chunk_is_rejected_as_soon_as_it_exceeds_the_limit() {
        let mut bytes = Vec::new();
        let mut encoder = Encoder::begin(&head(1), &mut bytes);
        encoder.chunk(1, &vec![0; 4 * PIECE_BYTES], &mut bytes);
        let limit = 4 * PIECE_BYTES as u64;
        assert!(Reader::open(&bytes[..]).unwrap().next_chunk_within(limit).unwrap().is_some());

        let mut reader = Reader::open(&bytes[..]).unwrap();
        let error = reader.next_chunk_within(limit / 4).map(drop).unwrap_err();
        assert!(error.to_string().contains("a chunk exceeds the limit"), "{error}");
        assert!(reader.position() < 3 * PIECE_BYTES as u64, "it has read on to byte {}", reader.position());
    }

    #[test]
    fn every_cut_is_found() {
        let (bytes, _) = sample();
        let cuts = (0..400).chain((400..bytes.len()).step_by(997)).chain(bytes.len() - 100..bytes.len());
        for cut in cuts {
            assert!(read(&bytes[..cut]).is_err(), "{cut}");
        }
        let mut longer = bytes;
        longer.push(0);
        assert!(read(&longer).unwrap_err().to_string().contains("after the end frame"));
    }

    #[test]
    fn every_flipped_bit_is_found() {
        let (bytes, _) = sample();
        let places = (0..400).chain((400..bytes.len()).step_by(1009)).chain(bytes.len() - 100..bytes.len());
        for at in places {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1 << (at % 8);
            assert!(read(&damaged).is_err(), "{at}");
        }
    }

    #[test]
    fn missing_or_swapped_frames_are_detected() {
        let mut out = Vec::new();
        let mut encoder = Encoder::begin(&head(3), &mut out);
        let mut cuts = vec![out.len()];
        for number in [1, 2, 3] {
            encoder.chunk(number, &[number as u8; 10], &mut out);
            cuts.push(out.len());
        }
        let _ = encoder.end(&mut out);
        let part = |at: usize| out[cuts[at]..cuts[at + 1]].to_vec();
        let (start, tail) = (out[..cuts[0]].to_vec(), out[cuts[3]..].to_vec());
        let left_out = [start.clone(), part(0), part(2), tail.clone()].concat();
        assert!(read(&left_out).unwrap_err().to_string().contains("digest"));
        let swapped = [start, part(1), part(0), part(2), tail].concat();
        assert!(read(&swapped).unwrap_err().to_string().contains("out of order"));
    }
}
