//! The value format of DUMP and RESTORE: Redis' RDB encoding of one value, a version and a checksum.
//!
//! This module writes and reads the strings, lengths and packed lists that all types use; each type builds its own
//! encodings from them. A payload comes from a client, and the checksum is no secret: reading must be safe for any
//! bytes. Reading depends on the bytes alone, so every replica restores the same value.

mod crc64;
mod dump;
mod input;
mod lzf;
mod module;
mod packed;
mod text;

use std::borrow::Cow;

pub use self::crc64::crc64_after;
pub use self::dump::Sink;
use self::dump::TIMED_VERSION;
pub(crate) use self::dump::{Dump, Encodings};
use self::input::Input;
pub use self::lzf::{unpack as decompress, unpack_start as decompress_start};
pub(crate) use self::module::Module;
pub use self::packed::listpack_items;
pub(crate) use self::packed::{Listpack, Take, listpack, listpack_of, read_listpack, read_ziplist, read_zipmap};
pub use self::text::Text;
use crate::base::level::{self, Level};

/// The newest version whose payloads a group below [`level::COLLECTIONS`] accepts: that of Redis 7.2.
const NEWEST_BEFORE_COLLECTIONS: u16 = 11;
/// The version of Redis 8.10, which adds the templates of hashes.
pub const TEMPLATES_VERSION: u16 = 15;
/// The newest version of Redis that is accepted. Redis gives each new encoding a new type, so the known types keep
/// their meaning.
pub const NEWEST_VERSION: u16 = 19;
/// The version of Valkey 9. Above type 21, its numbers have other meanings than those of Redis.
pub const VALKEY_VERSION: u16 = 80;
const FOOTER: usize = 10;

/// About the size of a collection's payload once its packed elements are decompressed, as their headers announce it.
pub(crate) fn unpacked_size(payload: &[u8], level: Level) -> usize {
    let mut input = Input(payload);
    let rdb_type = input.byte().unwrap_or_default();
    let pieces = match rdb_type {
        Module::RDB_TYPE if level >= level::DOCUMENTS => {
            return payload.len().saturating_add(module::string_bytes(input));
        }
        9..=13 | 16 | 17 | 20 => Some(1),
        25 => input.take(8).map(|_| 1),
        14 | 15 | 18 | 19 | 21 => input.length(),
        26 | 27 if level >= level::LINKS => input.length(),
        // Strings up to the footer, after the format of the names and their number.
        29 | 31 if level >= level::NEWER_PAYLOADS => {
            input.0 = &input.0[..input.0.len().saturating_sub(FOOTER)];
            if input.length() == Some(1) {
                input.length();
            }
            Some(usize::MAX)
        }
        _ => None,
    };
    let mut size = payload.len();
    for _ in 0..pieces.unwrap_or(0) {
        // The nodes of lists begin with their kind, those of streams with an id.
        let before = match rdb_type {
            18 => input.length(),
            15 | 19 | 21 | 26 | 27 => input.skip_string(),
            _ => Some(0),
        };
        let Some(piece) = before.and_then(|_| input.skip_string()) else { break };
        size = size.saturating_add(piece);
    }
    size
}

/// A payload being read, with a limit on the memory that its value may take.
///
/// Every method returns `None` if the bytes are malformed, or if the value would exceed a limit.
pub(crate) struct Payload<'a> {
    input: Input<'a>,
    version: u16,
    /// The footer has 0 in place of the checksum.
    is_unchecked: bool,
    /// Bytes that compressed strings may still expand to; `None` once one did not fit. A few bytes can stand for many.
    room: Option<usize>,
    limit: usize,
    created: usize,
}

impl<'a> Payload<'a> {
    /// Checks the version and the checksum. All compressed strings together may expand to `room` bytes, and the value
    /// may take `limit` bytes of memory.
    pub(crate) fn open(payload: &'a [u8], room: usize, limit: usize) -> Option<Self> {
        let (body, footer) = payload.split_at_checked(payload.len().checked_sub(FOOTER)?)?;
        let mut footer = Input(footer);
        let version = footer.u16_le()?;
        let crc = u64::from_le_bytes(footer.take(8)?.try_into().ok()?);
        let is_known = version <= NEWEST_VERSION || version == VALKEY_VERSION;
        let is_unchecked = crc64::crc64(&payload[..payload.len() - 8]) != crc;
        // Redis 8 accepts the checksum 0 as none, and replicates HIMPORT as such a RESTORE.
        let may_be_unchecked = crc == 0 && (TIMED_VERSION..=NEWEST_VERSION).contains(&version);
        let sound = is_known && (!is_unchecked || may_be_unchecked);
        sound.then_some(Self { input: Input(body), version, is_unchecked, room: Some(room), limit, created: 0 })
    }

    /// Its version, if that is from Redis 8.10 or later.
    pub(crate) fn newer_version(&self) -> Option<u16> {
        (TEMPLATES_VERSION..=NEWEST_VERSION).contains(&self.version).then_some(self.version)
    }

    /// Whether every member of a group at this level accepts its footer.
    pub(crate) fn is_known_at(&self, level: Level) -> bool {
        match level {
            level::NEWER_PAYLOADS.. => true,
            _ if self.is_unchecked => false,
            level::LINKS.. => self.newer_version().is_none(),
            level::COLLECTIONS.. => self.version <= TIMED_VERSION,
            _ => self.version <= NEWEST_BEFORE_COLLECTIONS,
        }
    }

    /// A value without a footer, as a link loads it. Its type 22 is that of Valkey.
    pub(crate) fn without_footer(value: &'a [u8], limit: usize) -> Self {
        Self { input: Input(value), version: VALKEY_VERSION, is_unchecked: false, room: Some(limit), limit, created: 0 }
    }

    pub(crate) fn is_of_valkey(&self) -> bool {
        self.version == VALKEY_VERSION
    }

    /// Whether all bytes were read.
    pub(crate) fn is_empty(&self) -> bool {
        self.input.0.is_empty()
    }

    /// One byte, such as the RDB type.
    pub(crate) fn byte(&mut self) -> Option<u8> {
        self.input.byte()
    }

    /// Bytes without their length.
    pub(crate) fn raw(&mut self, length: usize) -> Option<&'a [u8]> {
        self.input.take(length)
    }

    /// A number of elements. It may be wrong: never allocate memory for it.
    pub(crate) fn length(&mut self) -> Option<usize> {
        self.input.length()
    }

    /// A time in milliseconds.
    pub(crate) fn time(&mut self) -> Option<u64> {
        self.input.take(8)?.try_into().ok().map(u64::from_le_bytes)
    }

    /// A string.
    pub(crate) fn string(&mut self) -> Option<Cow<'a, [u8]>> {
        let text = |value: i64| Cow::Owned(value.to_string().into_bytes());
        let input = &mut self.input;
        match input.byte()? {
            0xc0 => input.int_le(1).map(text),
            0xc1 => input.int_le(2).map(text),
            0xc2 => input.int_le(4).map(text),
            0xc3 => {
                let packed = input.length()?;
                let length = input.length()?;
                self.room = self.room.and_then(|room| room.checked_sub(length));
                self.room?;
                lzf::unpack(input.take(packed)?, length).map(Cow::Owned)
            }
            first => {
                let length = input.length_after(first)?;
                input.take(length).map(Cow::Borrowed)
            }
        }
    }

    /// Counts memory that the value is about to take. Call it before each element is stored.
    pub(crate) fn account(&mut self, bytes: usize) -> Option<()> {
        self.created = self.created.saturating_add(bytes);
        (self.created <= self.limit).then_some(())
    }

    /// The memory that the value may still take.
    pub(crate) fn memory_left(&self) -> usize {
        self.limit.saturating_sub(self.created)
    }

    /// The bytes that were counted, also those beyond the limit.
    pub(crate) fn created(&self) -> usize {
        self.created
    }

    /// Whether a compressed string did not fit.
    pub(crate) fn is_out_of_room(&self) -> bool {
        self.room.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dump(value: &[u8]) -> Vec<u8> {
        let mut out = Dump::default();
        out.string(value);
        out.finish()
    }

    fn read(payload: &[u8], room: usize) -> Option<Vec<u8>> {
        Payload::open(payload, room, usize::MAX)?.string().map(Cow::into_owned)
    }

    #[test]
    fn strings_survive_a_round_trip() {
        let long = b"quorate ".repeat(40_000);
        for value in
            [b"".as_slice(), b"bar", b"0", b"-128", b"128", b"-32769", b"2147483648", b"007", &long[..100], &long]
        {
            assert_eq!(read(&dump(value), 1 << 20).as_deref(), Some(value));
        }
        assert!(dump(&long).len() < long.len() / 20);
    }

    #[test]
    fn a_sink_gets_the_same_bytes_in_small_pieces_until_it_breaks() {
        use std::ops::ControlFlow::{Break, Continue};
        let noise: Vec<u8> = (0..300_000_u64).flat_map(|n| crc64::crc64(&n.to_le_bytes()).to_le_bytes()).collect();
        let doubled: Vec<u8> = noise.chunks(100).flat_map(|run| run.repeat(2)).collect();
        for value in [noise, doubled, vec![0; 3 << 20]] {
            let mut whole = Dump::at(0, Encodings::Portable);
            whole.string(&value);
            let (whole, mut pieces) = (whole.finish(), Vec::new());
            assert!(read(&whole, usize::MAX).is_some_and(|read| read == value));
            for most in [3, usize::MAX] {
                pieces.clear();
                let mut sink = |piece: &[u8]| {
                    pieces.push(piece.to_vec());
                    if pieces.len() < most { Continue(()) } else { Break(()) }
                };
                let mut out = Dump::streaming(0, &mut sink);
                out.string(&value);
                out.end_payload();
                assert_eq!(out.flow().is_break(), pieces.len() == 3);
            }
            assert!(pieces.concat() == whole && pieces.iter().all(|piece| piece.len() <= 512 << 10));
        }
    }

    #[test]
    fn damaged_and_newer_payloads_are_rejected() {
        let mut payload = dump(b"bar");
        payload[1] ^= 1;
        assert!(Payload::open(&payload, 0, 0).is_none());
        assert!(Payload::open(b"...", 0, 0).is_none());
        let links = Some(level::LINKS);
        let (collections, latest) = (Some(level::COLLECTIONS), Some(level::NEWER_PAYLOADS));
        for (version, accepted_from) in
            [(11, Some(0)), (12, collections), (14, links), (15, latest), (19, latest), (20, None), (80, links)]
        {
            let mut newer = vec![0];
            newer.extend(u16::to_le_bytes(version));
            newer.extend(crc64::crc64(&newer).to_le_bytes());
            for level in 0..=level::LEVEL {
                let accepted = accepted_from.is_some_and(|first| level >= first);
                let opened = Payload::open(&newer, 0, 0).is_some_and(|payload| payload.is_known_at(level));
                assert_eq!(opened, accepted, "{version} at level {level}");
            }
        }
    }

    #[test]
    fn a_wrong_length_reserves_nothing() {
        let mut out = Dump::default();
        out.byte(0x80);
        u32::MAX.to_be_bytes().into_iter().for_each(|byte| out.byte(byte));
        assert_eq!(read(&out.finish(), usize::MAX), None);
    }

    #[test]
    fn compressed_strings_share_their_room() {
        let run = vec![b'x'; 1 << 20];
        let mut out = Dump::default();
        out.string(&run);
        out.string(&run);
        let payload = out.finish();
        assert!(payload.len() < 1 << 15);
        for (room, fits) in [(2 * run.len(), true), (2 * run.len() - 1, false)] {
            let mut payload = Payload::open(&payload, room, usize::MAX).unwrap();
            assert!(payload.string().is_some());
            assert_eq!((payload.string().is_some(), payload.is_out_of_room()), (fits, !fits));
        }
        assert!(read(&dump(b"not compressed"), 0).is_some(), "its length is that of its bytes");
    }

    #[test]
    fn the_memory_of_a_value_is_limited() {
        let bytes = dump(b"a");
        let mut payload = Payload::open(&bytes, 0, 10).unwrap();
        assert_eq!(payload.account(10), Some(()));
        assert_eq!((payload.account(1), payload.created()), (None, 11));
    }
}
