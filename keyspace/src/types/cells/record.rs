//! A record: an encoded cell with its path.
//!
//! A *plain* record is complete by itself. A *packed* one states only how it differs from the record before it, so
//! elements that one site has written in a row share their metadata.

use std::cmp::Reverse;
use std::ops::Deref;

use super::cell::{Cell, Kind, Share};
use super::document::is_valid_node;
use super::shares::Stamp;
use crate::base::error::Corrupt;
use crate::base::level::{self, Level};
use crate::base::wire::{self, Reader};

/// Added to the kind of a tombstone.
pub(super) const DEAD: u8 = 0x80;
/// The tag of the record that precedes the [deleted cells](super::Cells::delete_all). It has no kind.
pub(super) const DELETION: u8 = 0xff;
/// Only a name of at most this length shares bytes with that of its predecessor.
const SHORT: usize = 24;
/// The load of a packed record without its rest and a long name. It limits a page to about 60 records.
const PACKED_LOAD: usize = 14;

/// The first byte of a packed record has this bit, which no tag of a plain one has. The other bits say which fields
/// follow.
const PACKED: u8 = 0x40;
const TAG: u8 = 0x01;
const ORIGIN: u8 = 0x02;
const CHANGED: u8 = 0x04;
const REVISION: u8 = 0x08;
const TIME: u8 = 0x10;
const REST: u8 = 0x20;
/// The name is a list position or a stream id that mostly follows from the stamp. Any other is the
/// [successor](Name::successor) of the last one.
const NUMBERED: u8 = 0x80;
/// In place of the byte that holds both lengths of a name.
const LONG_LENGTHS: u8 = 0xff;

/// How a new record is encoded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    Plain,
    Packed,
}

impl Encoding {
    pub(crate) fn at(level: Level) -> Self {
        if level >= level::SITES_V2 { Self::Packed } else { Self::Plain }
    }
}

/// The name of a cell. A page may hold only a part of its bytes.
#[derive(Clone, Copy)]
pub(crate) enum Name<'a> {
    Borrowed(&'a [u8]),
    Short(u8, [u8; SHORT]),
}

impl Deref for Name<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Short(len, bytes) => &bytes[..usize::from(*len)],
        }
    }
}

impl Name<'_> {
    /// The parts must fit.
    #[inline]
    fn joined<const N: usize>(parts: [&[u8]; N]) -> Self {
        let (mut len, mut bytes) = (0, [0; SHORT]);
        for part in parts {
            bytes[len..len + part.len()].copy_from_slice(part);
            len += part.len();
        }
        Self::Short(len as u8, bytes)
    }

    /// This short name with its last byte raised by 1.
    #[inline]
    fn successor(&self) -> Option<Self> {
        let (last, start) = self.split_last().filter(|_| self.len() <= SHORT)?;
        Some(Self::joined([start, &[last.wrapping_add(1)]]))
    }

    /// The number with which a list position or a stream id begins, or 0.
    fn number(&self) -> u64 {
        let bytes = if matches!(self.len(), 17 | 18) { self[18 - self.len()..].first_chunk() } else { None };
        bytes.map_or(0, |bytes| u64::from_be_bytes(*bytes))
    }
}

/// What sorts the records of a key: newer generations first, then the tag and the name.
pub(super) type Order<'a> = (Reverse<u64>, u8, &'a [u8]);

/// See the module's documentation.
#[derive(Clone, Copy)]
pub(crate) struct Record<'a> {
    /// Rises whenever all cells are deleted at once. A plain record has 0.
    pub(super) generation: u64,
    pub(super) tag: u8,
    pub(crate) name: Name<'a>,
    encoding: Encoding,
    /// Empty in a plain record, whose rest is the whole cell.
    stamp: Stamp,
    rest: &'a [u8],
}

impl<'a> Record<'a> {
    /// What a packed record refers to if no packed one precedes it.
    pub(super) const START: Self = Self {
        generation: 0,
        tag: 0,
        name: Name::Borrowed(&[]),
        encoding: Encoding::Plain,
        stamp: Stamp { changed: 0, source: 0, site: 0, revision: 0, time_ms: 0 },
        rest: &[],
    };

    /// `buffer` must be empty.
    pub(super) fn of(order: Order<'a>, cell: &Cell, encoding: Encoding, buffer: &'a mut Vec<u8>) -> Self {
        let stamp = match encoding {
            Encoding::Packed => cell.pack(buffer),
            Encoding::Plain => {
                cell.put(buffer);
                Stamp::default()
            }
        };
        let (Reverse(generation), tag, name) = order;
        Self { generation, tag, name: Name::Borrowed(name), encoding, stamp, rest: buffer }
    }

    pub(crate) fn kind(&self) -> Kind {
        Kind::of_code(self.tag & !DEAD).expect("invariant: a stored cell is valid")
    }

    pub(crate) fn is_live(&self) -> bool {
        self.tag < DEAD
    }

    pub(super) fn is_packed(&self) -> bool {
        self.encoding == Encoding::Packed
    }

    pub(crate) fn cell(&self) -> Cell {
        self.decode().expect("invariant: a stored cell is valid")
    }

    fn decode(&self) -> Result<Cell, Corrupt> {
        match self.encoding {
            Encoding::Plain => Cell::read(self.rest),
            Encoding::Packed => Cell::unpack(self.stamp, self.rest),
        }
    }

    /// See [`Cell::changed`].
    pub(crate) fn changed(&self) -> u64 {
        match self.encoding {
            Encoding::Plain => wire::u64_at(self.rest, 0).0,
            Encoding::Packed => self.stamp.changed,
        }
    }

    /// See [`Cell::source`].
    pub(crate) fn source(&self) -> u16 {
        match self.encoding {
            Encoding::Plain => wire::u64_at(self.rest, wire::u64_at(self.rest, 0).1).0 as u16,
            Encoding::Packed => self.stamp.source,
        }
    }

    #[inline]
    pub(super) fn order(&self) -> Order<'_> {
        (Reverse(self.generation), self.tag, &self.name)
    }

    /// What it counts in any page, whatever precedes it.
    pub(super) fn load(&self) -> usize {
        let with_length = |bytes: &[u8]| bytes.len() + bytes.len().max(1).ilog2() as usize / 7 + 1;
        match self.encoding {
            Encoding::Plain => 1 + with_length(&self.name) + with_length(self.rest),
            Encoding::Packed if self.name.len() > SHORT => PACKED_LOAD + self.name.len() + self.rest.len(),
            Encoding::Packed => PACKED_LOAD + self.rest.len(),
        }
    }

    pub(super) fn is_valid(&self) -> bool {
        let Ok(cell) = self.decode() else { return false };
        let kind = Kind::of_code(self.tag & !DEAD);
        let is_deletion = self.tag == DELETION && self.generation > 0 && self.name.is_empty();
        (is_deletion || kind.is_some_and(|kind| is_valid_cell(kind, &self.name, &cell.shares)))
            && cell.is_live() == self.is_live()
    }

    fn has_numbers(&self) -> bool {
        (Kind::Stream as u8..=Kind::List as u8).contains(&(self.tag & !DEAD))
    }

    /// The name that follows from the stamp and these numbers. Only a stream id uses the second.
    fn numbered_name(&self, number: u64, count: u64) -> Name<'a> {
        let (number, site) = (number.to_be_bytes(), self.stamp.site.to_be_bytes());
        if self.tag & !DEAD == Kind::List as u8 {
            Name::joined([&number, &site, &self.stamp.revision.to_be_bytes()])
        } else {
            Name::joined([&[2], &number, &count.to_be_bytes()[2..], &site])
        }
    }

    /// Appends its encoding for the place after `before`.
    pub(super) fn put(&self, before: &Record<'_>, out: &mut Vec<u8>) {
        if self.encoding == Encoding::Plain {
            out.push(self.tag);
            wire::put_bytes(out, &self.name);
            return wire::put_bytes(out, self.rest);
        }
        let before = if before.encoding == Encoding::Packed { before } else { &Record::START };
        let (new, old, start, mut fields) = (self.stamp, before.stamp, out.len(), PACKED);
        out.push(fields);

        if self.tag != before.tag {
            fields |= TAG;
            out.push(self.tag);
        }
        if (new.site, new.source, self.generation) != (old.site, old.source, before.generation) {
            fields |= ORIGIN;
            out.extend_from_slice(&new.site.to_le_bytes());
            let source = if new.source == 0 { 0 } else { u64::from(new.source ^ new.site) + 1 };
            wire::put_u64(out, source << 1 | u64::from(self.generation > 0));
            if self.generation > 0 {
                wire::put_u64(out, self.generation);
            }
        }

        let step = new.changed.wrapping_sub(old.changed);
        let revision = new.revision.wrapping_sub(old.revision).wrapping_sub(step);
        for (field, difference) in
            [(CHANGED, step), (REVISION, revision), (TIME, new.time_ms.wrapping_sub(old.time_ms))]
        {
            if difference != 0 {
                fields |= field;
                put_signed(out, difference);
            }
        }

        if self.rest != before.rest {
            fields |= REST;
            wire::put_bytes(out, self.rest);
        }
        out[start] = fields | self.put_name(&before.name, out);
    }

    /// Returns the bit for the first byte.
    fn put_name(&self, before: &Name<'_>, out: &mut Vec<u8>) -> u8 {
        let (name, number) = (&self.name[..], self.name.number());
        let count = name.last_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes) >> 16);
        if !self.has_numbers() && before.successor().is_some_and(|next| *next == *name) {
            return NUMBERED;
        }
        if self.has_numbers() && number != 0 && *self.numbered_name(number, count) == *name {
            put_signed(out, number.wrapping_sub(before.number()));
            if self.tag & !DEAD != Kind::List as u8 {
                wire::put_u64(out, count);
            }
            return NUMBERED;
        }

        let common = name.iter().zip(before.iter()).take_while(|(own, other)| own == other);
        let shared = if name.len() <= SHORT { common.count() } else { 0 };
        match name.len() - shared {
            own @ ..10 => out.push((shared * 10 + own) as u8),
            own => {
                out.extend([LONG_LENGTHS, shared as u8]);
                wire::put_len(out, own);
            }
        }
        out.extend_from_slice(&name[shared..]);
        0
    }

    /// Becomes the record that follows it.
    #[inline]
    pub(super) fn advance(&mut self, reader: &mut Reader<'a>) -> Result<(), Corrupt> {
        let fields = reader.u8()?;
        if fields & PACKED == 0 {
            *self = Self { tag: fields, name: Name::Borrowed(reader.bytes()?), rest: reader.bytes()?, ..Self::START };
            return Ok(());
        }
        if self.encoding == Encoding::Plain {
            *self = Self { encoding: Encoding::Packed, ..Self::START };
        }

        if fields & TAG != 0 {
            self.tag = reader.u8()?;
        }
        if fields & ORIGIN != 0 {
            let (site, code) = (u16::from_le_bytes([reader.u8()?, reader.u8()?]), reader.u64()?);
            let source = (code >> 1).checked_sub(1).map_or(0, |source| source as u16 ^ site);
            (self.stamp.site, self.stamp.source) = (site, source);
            self.generation = if code & 1 == 1 { reader.u64()? } else { 0 };
        }

        let mut difference = |field: u8| if fields & field == 0 { Ok(0) } else { read_signed(reader) };
        let (stamp, step) = (&mut self.stamp, difference(CHANGED)?);
        stamp.changed = stamp.changed.wrapping_add(step);
        stamp.revision = stamp.revision.wrapping_add(step).wrapping_add(difference(REVISION)?);
        stamp.time_ms = stamp.time_ms.wrapping_add(difference(TIME)?);

        if fields & REST != 0 {
            self.rest = reader.bytes()?;
        }
        if fields & NUMBERED == 0 {
            return self.read_name(reader);
        }
        if !self.has_numbers() {
            self.name = self.name.successor().ok_or(reader.corrupt("name of a cell"))?;
            return Ok(());
        }
        let number = self.name.number().wrapping_add(read_signed(reader)?);
        let count = if self.tag & !DEAD == Kind::List as u8 { 0 } else { reader.u64()? };
        self.name = self.numbered_name(number, count);
        Ok(())
    }

    #[inline]
    fn read_name(&mut self, reader: &mut Reader<'a>) -> Result<(), Corrupt> {
        let (shared, own) = match reader.u8()? {
            LONG_LENGTHS => (usize::from(reader.u8()?), reader.bytes()?),
            lengths => (usize::from(lengths / 10), reader.take(usize::from(lengths % 10))?),
        };
        let len = shared + own.len();
        match &mut self.name {
            name if shared == 0 => *name = Name::Borrowed(own),
            name if shared > name.len() || len > SHORT => return Err(reader.corrupt("name of a cell")),
            Name::Borrowed(before) => self.name = Name::joined([&before[..shared], own]),
            Name::Short(old_len, bytes) => {
                bytes[shared..len].copy_from_slice(own);
                *old_len = len as u8;
            }
        }
        Ok(())
    }
}

/// Writes a difference in zigzag encoding.
fn put_signed(out: &mut Vec<u8>, difference: u64) {
    wire::put_u64(out, difference << 1 ^ (difference.cast_signed() >> 63).cast_unsigned());
}

#[inline]
fn read_signed(reader: &mut Reader<'_>) -> Result<u64, Corrupt> {
    reader.u64().map(|zigzag| zigzag >> 1 ^ (zigzag & 1).wrapping_neg())
}

/// Whether a cell of this kind can have this name and these shares.
pub(crate) fn is_valid_cell(kind: Kind, name: &[u8], shares: &[Share]) -> bool {
    kind.allows(name, shares) && (kind != Kind::Json || is_valid_node(name, shares))
}
