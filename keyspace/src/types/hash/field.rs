//! A field of a hash: its encoding, and the expiry times that a table stores about its fields.

use std::borrow::Cow;

use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::wire::{self, Reader};
use crate::chunking::ElementItems;
use crate::trie::{Keyed, Packed, Packing, Summary};
use crate::types::traits::NEVER;

/// The latest time at which a field can expire, as in Redis.
pub(crate) const LATEST_END: u64 = (1 << 46) - 1;

/// A read-only reference to a field with its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// Its name.
    pub name: &'a [u8],
    /// Its value.
    pub value: &'a [u8],
    /// When it expires, in milliseconds since 1970; [`NEVER`] without a TTL.
    pub end: u64,
}

/// Added to the length of a name if the field expires. Names are shorter than that.
const EXPIRES: u64 = 1 << 32;

impl<'a> Entry<'a> {
    /// Whether reads at this time return it.
    pub fn is_live(&self, now_ms: u64) -> bool {
        self.end > now_ms
    }

    /// Writes the name, the value, and the expiry if there is one.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        let timed = self.end != NEVER;
        wire::put_u64(out, self.name.len() as u64 + if timed { EXPIRES } else { 0 });
        out.extend_from_slice(self.name);
        wire::put_bytes(out, self.value);
        if timed {
            wire::put_u64(out, self.end);
        }
    }

    /// Reads what [`Entry::put`] wrote.
    pub(super) fn read(reader: &mut Reader<'a>) -> Result<Self, Corrupt> {
        let len = reader.u64()?;
        let timed = len >= EXPIRES;
        let len = usize::try_from(if timed { len - EXPIRES } else { len });
        let name = reader.take(len.map_err(|_| reader.corrupt("length of a field"))?)?;
        let value = reader.bytes()?;
        let end = if timed { reader.u64()? } else { NEVER };
        if timed && end > LATEST_END {
            return Err(reader.corrupt("expiry of a field"));
        }
        Ok(Self { name, value, end })
    }

    /// Decodes the field at a position of valid bytes, and returns the position of the next one.
    #[inline(always)]
    pub(super) fn at(bytes: &'a [u8], at: usize) -> (Self, usize) {
        let (len, name_at) = wire::u64_at(bytes, at);
        // The lower half is the length.
        let name_end = name_at + len as u32 as usize;
        let (value_len, value_at) = wire::u64_at(bytes, name_end);
        let value_end = value_at + value_len as usize;
        let (end, next) = if len < EXPIRES { (NEVER, value_end) } else { wire::u64_at(bytes, value_end) };
        (Self { name: &bytes[name_at..name_end], value: &bytes[value_at..value_end], end }, next)
    }
}

impl Keyed for Entry<'_> {
    type Summary = ExpiryRange;

    fn key(&self) -> &[u8] {
        self.name
    }

    fn weight(&self) -> usize {
        /// The weight of a field in addition to its bytes.
        const HEAD: usize = 4;
        let end = if self.end == NEVER { 0 } else { size_of::<u64>() };
        self.name.len() + self.value.len() + end + HEAD
    }

    fn summary(&self) -> ExpiryRange {
        ExpiryRange::of(self.end)
    }
}

/// How a table stores its fields.
pub(crate) enum Encoded {}

impl Packing for Encoded {
    type Summary = ExpiryRange;
    type Item<'a> = Entry<'a>;

    fn bytes(entry: Self::Item<'_>) -> Cow<'_, [u8]> {
        let mut out = Vec::with_capacity(entry.weight() + 4);
        entry.put(&mut out);
        out.into()
    }

    #[inline(always)]
    fn item(bytes: &[u8]) -> Entry<'_> {
        Entry::at(bytes, 0).0
    }
}

/// The fields in a leaf of a table.
pub(crate) type PackedFields = Packed<Encoded>;

impl ElementItems for PackedFields {
    const KIND: u8 = 1;

    fn put(entry: Entry<'_>, _tag: u32, out: &mut Vec<u8>) {
        entry.put(out);
    }

    fn touch(entry: Entry<'_>) -> u8 {
        entry.value.first().copied().unwrap_or(0)
    }

    fn read(&mut self, reader: &mut Reader<'_>, hasher: &Hasher) -> Result<u32, Corrupt> {
        let entry = Entry::read(reader)?;
        self.push(entry);
        Ok(hasher.hash(entry.name))
    }
}

/// The expiry of several fields. Fields without a TTL do not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpiryRange {
    /// The earliest one; [`NEVER`] if there is none.
    pub(super) first: u64,
    /// The latest one; 0 if there is none.
    pub(super) last: u64,
    /// The number of fields that expire.
    pub(super) timed: u32,
    /// Whether a field was removed that may have been the first or the last one.
    stale: bool,
}

impl ExpiryRange {
    pub(super) fn of(end: u64) -> Self {
        if end == NEVER { Self::EMPTY } else { Self { first: end, last: end, timed: 1, stale: false } }
    }
}

impl Summary for ExpiryRange {
    const EMPTY: Self = Self { first: NEVER, last: 0, timed: 0, stale: false };

    fn add(&mut self, next: Self) {
        self.first = self.first.min(next.first);
        self.last = self.last.max(next.last);
        self.timed += next.timed;
        self.stale |= next.stale;
    }

    fn subtract(&mut self, removed: Self) {
        self.timed -= removed.timed;
        self.stale |= removed.timed > 0 && (removed.first <= self.first || removed.last >= self.last);
    }

    fn settle(&mut self, parts: impl Iterator<Item = Self>) {
        if !self.stale {
            return;
        }
        let (timed, bounds) = (self.timed, *self);
        *self = Self::EMPTY;
        for part in parts {
            self.add(part);
            // The rest cannot lie outside of the earlier bounds.
            if self.first <= bounds.first && self.last >= bounds.last {
                break;
            }
        }
        self.timed = timed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_survives_a_round_trip() {
        for (name, end) in [(&b"name"[..], NEVER), (b"", 1), (&[7; 300], LATEST_END)] {
            let entry = Entry { name, value: b"value", end };
            let mut bytes = vec![9];
            entry.put(&mut bytes);
            assert_eq!(Entry::at(&bytes, 1), (entry, bytes.len()));
            assert_eq!(Entry::read(&mut Reader::new("field", &bytes[1..])).unwrap(), entry);
            for len in 1..bytes.len() {
                assert!(Entry::read(&mut Reader::new("field", &bytes[1..len])).is_err(), "{len} bytes");
            }
        }
    }

    #[test]
    fn a_field_cannot_expire_later_than_redis_allows() {
        let mut bytes = Vec::new();
        Entry { name: b"a", value: b"b", end: LATEST_END + 1 }.put(&mut bytes);
        assert!(Entry::read(&mut Reader::new("field", &bytes)).is_err());
    }
}
