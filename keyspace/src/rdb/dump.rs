//! Writes payloads and RDB files, into memory or piece by piece.

use std::ops::ControlFlow::{self, Break, Continue};

use super::crc64::crc64_after;
use super::lzf::{self, Ranges};
use crate::base::number::parse_int;

/// The version of Redis 7.0, the oldest with listpacks and functions.
const WRITTEN_VERSION: u16 = 10;
/// The version of Redis 7.4, the oldest one with fields that expire.
pub(super) const TIMED_VERSION: u16 = 12;

/// Strings up to this length may be written as integers; longer ones than [`SHORTEST_PACKED`] are compressed.
const LONGEST_INT: usize = 11;
const SHORTEST_PACKED: usize = 20;

/// The size from which bytes go to the sink, and the part of a string that is read at once.
const PIECE_BYTES: usize = 256 << 10;
/// The size of a compressed string precedes it. A larger one is compressed twice, instead of being kept for the sink.
const KEPT_BYTES: usize = 1 << 20;

/// Receives the pieces of a payload or a file, until it breaks. It gets empty pieces during long work without output.
pub type Sink<'s> = &'s mut dyn FnMut(&[u8]) -> ControlFlow<()>;

/// Which encodings a payload uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encodings {
    /// The encodings of Redis 7.2, under version 10. Below [`LINKS`](crate::base::level::LINKS), scripts must get these
    /// bytes.
    Released,
    /// The oldest ones that lose nothing.
    Lossless,
    /// The encodings of Redis 7.0 if it has the type of value. Consumers of streams lose their active time.
    Portable,
}

/// A payload or a file being written.
pub(crate) struct Dump<'s> {
    pub(crate) encodings: Encodings,
    /// The bytes that the sink does not have yet; all bytes if there is none.
    out: Vec<u8>,
    version: u16,
    now_ms: u64,
    sink: Option<Sink<'s>>,
    /// The first byte that the sink has got, and the checksum of all.
    first: Option<u8>,
    crc: u64,
    has_checksum: bool,
    is_stopped: bool,
}

impl Default for Dump<'_> {
    fn default() -> Self {
        Self::at(0, Encodings::Released)
    }
}

impl<'s> Dump<'s> {
    /// A payload without the elements that have expired at this time.
    pub(crate) fn at(now_ms: u64, encodings: Encodings) -> Self {
        let (out, version) = (Vec::new(), WRITTEN_VERSION);
        Self { encodings, out, version, now_ms, sink: None, first: None, crc: 0, has_checksum: true, is_stopped: false }
    }

    /// A portable payload for another server, which goes to `sink`. Its memory does not grow with the bytes that it
    /// writes.
    pub(crate) fn streaming(now_ms: u64, sink: Sink<'s>) -> Self {
        Self { sink: Some(sink), ..Self::at(now_ms, Encodings::Portable) }
    }

    /// Like [`Self::streaming`], for a part of a file, whose receiver computes the checksum.
    pub(crate) fn unchecked(sink: Sink<'s>) -> Self {
        Self { has_checksum: false, ..Self::streaming(0, sink) }
    }

    /// Breaks if the sink has done so. Later bytes are discarded.
    pub(crate) fn flow(&self) -> ControlFlow<()> {
        if self.is_stopped { Break(()) } else { Continue(()) }
    }

    /// The time at which the value is written.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// One byte: every value begins with its RDB type.
    pub(crate) fn byte(&mut self, byte: u8) {
        self.out.push(byte);
    }

    /// Bytes without their length.
    pub(crate) fn raw(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
        if self.out.len() >= PIECE_BYTES {
            self.flush();
        }
    }

    /// The number of elements that follow.
    pub(crate) fn length(&mut self, length: usize) {
        match (length, u32::try_from(length)) {
            (0..0x40, _) => self.byte(length as u8),
            (0x40..0x4000, _) => self.raw(&[0x40 | (length >> 8) as u8, length as u8]),
            (_, Ok(length)) => {
                self.byte(0x80);
                self.raw(&length.to_be_bytes());
            }
            (_, Err(_)) => {
                self.byte(0x81);
                self.raw(&(length as u64).to_be_bytes());
            }
        }
    }

    /// A string: as an integer or compressed where that is shorter.
    pub(crate) fn string(&mut self, value: &[u8]) {
        if value.len() > SHORTEST_PACKED {
            return self.long_string(value.len(), &|from, to| value[from..to].into());
        }
        if value.len() <= LONGEST_INT
            && let Some(int) = parse_int(value)
            && let Ok(int) = i32::try_from(int)
        {
            let (tag, size) = match int {
                -0x80..=0x7f => (0xc0, 1),
                -0x8000..=0x7fff => (0xc1, 2),
                _ => (0xc2, 4),
            };
            self.byte(tag);
            return self.raw(&int.to_le_bytes()[..size]);
        }
        self.length(value.len());
        self.raw(value);
    }

    /// A string of more than [`SHORTEST_PACKED`] bytes, which is never read as a whole.
    pub(crate) fn long_string(&mut self, length: usize, range: Ranges<'_, '_>) {
        if self.is_stopped {
            return;
        }
        let (mut kept, mut size) = (Vec::new(), 0);
        for piece in lzf::pack(length, range, PIECE_BYTES) {
            size += piece.len();
            if size == piece.len() {
                kept = piece;
                continue;
            }
            if size <= KEPT_BYTES || self.sink.is_none() {
                kept.extend(piece);
            }
            self.is_stopped = self.sink.as_mut().is_some_and(|sink| sink(&[]).is_break());
            if self.is_stopped {
                return;
            }
        }
        if size + 4 >= length {
            drop(kept);
            self.length(length);
            let starts = (0..length).step_by(PIECE_BYTES);
            return self.pieces(starts.map(|from| range(from, length.min(from + PIECE_BYTES))));
        }
        self.byte(0xc3);
        self.length(size);
        self.length(length);
        if kept.len() == size { self.raw(&kept) } else { self.pieces(lzf::pack(length, range, PIECE_BYTES)) }
    }

    fn pieces(&mut self, mut pieces: impl Iterator<Item = impl AsRef<[u8]>>) {
        while !self.is_stopped
            && let Some(piece) = pieces.next()
        {
            self.raw(piece.as_ref());
        }
    }

    /// A time in milliseconds, in an encoding that only Redis 7.4 and later versions read.
    pub(crate) fn time(&mut self, time_ms: u64) {
        self.version = TIMED_VERSION;
        self.raw(&time_ms.to_le_bytes());
    }

    pub(crate) fn flush(&mut self) {
        let Some(sink) = &mut self.sink else { return };
        if !self.is_stopped {
            self.first = self.first.or(self.out.first().copied());
            if self.has_checksum {
                self.crc = crc64_after(self.crc, &self.out);
            }
            self.is_stopped = self.out.chunks(2 * PIECE_BYTES).try_for_each(sink).is_break();
        }
        self.out.clear();
    }

    /// Ends a file with its checksum.
    pub(crate) fn end_file(&mut self) {
        self.flush();
        let crc = crc64_after(self.crc, &self.out);
        self.out.extend(crc.to_le_bytes());
        self.flush();
    }

    /// Ends a payload with its version and its checksum.
    pub(crate) fn end_payload(&mut self) {
        let rdb_type = self.first.or(self.out.first().copied());
        let version = match rdb_type.filter(|_| self.encodings != Encodings::Released) {
            Some(0..=4 | 11) => 6,
            Some(5) => 8,
            Some(20 | 21) => 11,
            _ => self.version,
        };
        self.out.extend(version.to_le_bytes());
        self.end_file();
    }

    /// What was written without a sink.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.out
    }

    /// Ends a payload that has no sink, and returns it.
    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.end_payload();
        self.out
    }
}
