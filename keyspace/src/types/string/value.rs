//! A string as the value of a key.

use super::rope::{LONG, Page, Rope, Str};
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::number;
use crate::base::relocate::relocate_field;
use crate::base::reply::ReplyBuf;
use crate::base::wire::{self, Reader};
use crate::chunking::{Elements, PartReader};
use crate::effects::event;
use crate::rdb::Dump;
use crate::types::traits::{STEP_BYTES, ValueType};

/// Flag of an item: the string has grown in place (APPEND, SETRANGE, SETBIT). OBJECT ENCODING returns `raw`.
pub(crate) const RAW: u32 = 1;
/// Flag of an item: Redis does not keep these digits as an integer.
pub(crate) const TEXT: u32 = 2;

/// Forms in the chunk of a key.
pub(crate) const FLAT: u8 = 0;
const ROPE: u8 = 3;
pub(crate) const FORMS: &[u8] = &[FLAT, ROPE];
pub(crate) const PARTS: &[PartReader] = &[PartReader::of::<Vec<Page>>()];

pub(crate) const RDB_TYPE: u8 = 0;

/// Maximum length of a string that OBJECT ENCODING reports as `embstr`.
const EMBSTR_MAX: usize = 44;

/// A string that has its own allocation. Other strings share an allocation with their key.
#[derive(Clone)]
pub(crate) enum StringValue {
    /// One allocation, which grows in place.
    Flat(Vec<u8>),
    /// For strings longer than [`LONG`].
    Rope(Box<Rope>),
}

relocate_field!(StringValue: Self::Flat(bytes) => bytes, Self::Rope(rope) => rope);

impl StringValue {
    /// A long string that is set as a whole.
    pub(crate) fn rope(bytes: &[u8], at: u64) -> Self {
        Self::Rope(Box::new(Rope::of(bytes, at)))
    }

    /// Like [`Self::rope`], for a string that may have been sparse.
    pub(crate) fn sparse(bytes: &[u8], at: u64) -> Self {
        Self::Rope(Box::new(Rope::sparse(bytes, at)))
    }

    /// See [`Collection::copy`](crate::types::traits::Collection::copy).
    pub(crate) fn copy(from: Str<'_>) -> Self {
        match from {
            Str::Flat(bytes) => Self::Flat(bytes.to_vec()),
            Str::Rope(rope) => Self::Rope(Box::new(rope.clone())),
        }
    }

    pub(crate) fn as_str(&self) -> Str<'_> {
        match self {
            Self::Flat(bytes) => Str::Flat(bytes),
            Self::Rope(rope) => Str::Rope(rope),
        }
    }

    /// Bytes of memory that it keeps for further growth.
    pub(crate) fn spare_bytes(&self) -> usize {
        match self {
            Self::Flat(bytes) => bytes.capacity() - bytes.len(),
            Self::Rope(_) => 0,
        }
    }

    /// Writes bytes at a position. Zeros fill a gap after the end.
    pub(crate) fn write(&mut self, at: usize, bytes: &[u8], revision: u64) {
        match self {
            Self::Flat(flat) => {
                let end = at + bytes.len();
                if end > LONG {
                    let mut rope = Rope::of(flat, revision);
                    rope.write(at, bytes);
                    rope.pages_mut().moved(revision);
                    *self = Self::Rope(Box::new(rope));
                    return;
                }
                if flat.len() < end {
                    flat.resize(end, 0);
                }
                flat[at..end].copy_from_slice(bytes);
            }
            Self::Rope(rope) => rope.write(at, bytes),
        }
    }

    pub(crate) fn elements(&self) -> Option<&dyn Elements> {
        match self {
            Self::Flat(_) => None,
            Self::Rope(rope) => Some(rope.pages()),
        }
    }

    pub(crate) fn elements_mut(&mut self) -> Option<&mut dyn Elements> {
        match self {
            Self::Flat(_) => None,
            Self::Rope(rope) => Some(rope.pages_mut()),
        }
    }

    /// Reads the value of an item from a chunk.
    pub(crate) fn read(
        form: u8,
        reader: &mut Reader<'_>,
        split: bool,
        hasher: &Hasher,
        at: u64,
    ) -> Result<Self, Corrupt> {
        match form {
            FLAT if !split => Ok(Self::Flat(read_flat(reader)?.to_vec())),
            ROPE => Ok(Self::Rope(Box::new(Rope::read(reader, split, hasher, at)?))),
            _ => Err(reader.corrupt("unknown kind of value")),
        }
    }
}

/// Reads the bytes of a string of the form [`FLAT`].
pub(crate) fn read_flat<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Corrupt> {
    let bytes = reader.bytes()?;
    if bytes.len() > LONG { Err(reader.corrupt("length of a string")) } else { Ok(bytes) }
}

impl Str<'_> {
    /// Writes the string without its RDB type. A sparse rope is far longer than its memory, so it is never copied
    /// whole.
    pub(crate) fn dump_bytes(self, out: &mut Dump<'_>) {
        match self {
            Str::Flat(bytes) => out.string(bytes),
            Str::Rope(_) => out.long_string(self.len(), &|from, to| self.range(from, to)),
        }
    }
}

impl ValueType for Str<'_> {
    fn type_name(&self) -> &'static str {
        "string"
    }

    fn encoding(&self, flags: u32) -> &'static str {
        match self {
            _ if flags & RAW != 0 => "raw",
            Str::Flat(bytes) if flags & TEXT == 0 && number::parse_int(bytes).is_some() => "int",
            _ if Str::len(*self) <= EMBSTR_MAX => "embstr",
            _ => "raw",
        }
    }

    fn event_class(&self) -> u16 {
        event::STRING
    }

    fn len(&self) -> usize {
        Str::len(*self)
    }

    fn memory_bytes(&self) -> usize {
        match self {
            Str::Flat(bytes) => bytes.len(),
            Str::Rope(rope) => rope.memory_bytes(),
        }
    }

    fn steps(&self) -> u64 {
        (Str::len(*self) / STEP_BYTES) as u64
    }

    fn for_each_element(&self, each: &mut dyn FnMut(&[&[u8]])) {
        each(&[&self.whole()]);
    }

    fn dump(&self, out: &mut Dump<'_>) {
        out.byte(RDB_TYPE);
        self.dump_bytes(out);
    }

    fn form(&self) -> u8 {
        match self {
            Str::Flat(_) => FLAT,
            Str::Rope(_) => ROPE,
        }
    }

    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Str::Flat(bytes) => wire::put_bytes(out, bytes),
            Str::Rope(rope) => rope.put(out),
        }
    }

    fn weight(&self) -> usize {
        match self {
            Str::Flat(bytes) => bytes.len(),
            Str::Rope(rope) => rope.pages().weight(),
        }
    }

    fn is_sound(&self) -> bool {
        !matches!(self, Str::Rope(rope) if !rope.is_sound())
    }
}

/// Finds several pieces before it returns the first of them. Each page of a rope has its own allocations, and their
/// cache misses then overlap.
fn prefetched<'a>(mut pieces: impl Iterator<Item = &'a [u8]>) -> impl Iterator<Item = &'a [u8]> {
    const AT_ONCE: usize = 16;

    let next_batch = move || {
        let batch: [Option<&[u8]>; AT_ONCE] = std::array::from_fn(|_| pieces.next());
        let first_bytes = batch.iter().flatten().filter_map(|piece| piece.first());
        std::hint::black_box(first_bytes.fold(0, |seen, byte| seen ^ byte));
        batch[0].map(|_| batch)
    };
    std::iter::from_fn(next_batch).flatten().flatten()
}

impl ReplyBuf {
    /// Replies with a string.
    pub fn string(&mut self, string: Str<'_>) {
        match string {
            Str::Flat(bytes) => self.bulk(bytes),
            Str::Rope(_) => self.bulk_of(string, 0, string.len()),
        }
    }

    /// Replies with the bytes from `from` to before `to`, which must exist.
    pub fn bulk_of(&mut self, string: Str<'_>, from: usize, to: usize) {
        self.bulk_pieces(to - from, prefetched(string.pieces(from, to)));
    }

    /// Replies with a string, or null.
    pub fn string_or_null(&mut self, string: Option<Str<'_>>) {
        match string {
            Some(string) => self.string(string),
            None => self.null(),
        }
    }
}
