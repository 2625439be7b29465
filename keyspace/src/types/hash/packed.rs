//! A small hash: all fields in one buffer, in the order of insertion.

use super::field::{Entry, ExpiryRange};
use crate::base::error::Corrupt;
use crate::base::relocate::relocate_field;
use crate::base::wire::{self, Reader};
use crate::trie::Summary;
use crate::types::traits::NEVER;

/// Fields one after the other, as [`Entry::put`] writes them.
///
/// Once a field has had a TTL, the buffer begins with two numbers of 8 bytes: when the next field expires, and when the
/// whole hash has expired. So looking at a key does not decode its fields.
#[derive(Clone, Default)]
pub(super) struct Packed {
    bytes: Vec<u8>,
    len: u32,
    timed: bool,
}

relocate_field!(Packed: Self { bytes, .. } => bytes);

const HEAD: usize = 16;

/// A read-only reference to a packed hash.
#[derive(Clone, Copy)]
pub(super) struct PackedRef<'a> {
    bytes: &'a [u8],
    len: u32,
    timed: bool,
}

impl<'a> PackedRef<'a> {
    /// A hash without a TTL that consists of these fields.
    pub(super) fn of(fields: &'a [u8], len: usize) -> Self {
        Self { bytes: fields, len: len as u32, timed: false }
    }

    pub(super) fn to_packed(self) -> Packed {
        Packed { bytes: self.bytes.to_vec(), len: self.len, timed: self.timed }
    }

    pub(super) fn len(self) -> usize {
        self.len as usize
    }

    /// Whether a field has had a TTL.
    pub(super) fn is_timed(self) -> bool {
        self.timed
    }

    fn head(self) -> usize {
        if self.timed { HEAD } else { 0 }
    }

    /// The fields, encoded.
    pub(super) fn fields(self) -> &'a [u8] {
        &self.bytes[self.head()..]
    }

    pub(super) fn memory_bytes(self) -> usize {
        self.bytes.len()
    }

    pub(super) fn iter(self) -> Entries<'a> {
        Entries { bytes: self.fields(), at: 0 }
    }

    /// The positions of a field and of the next one.
    fn locate(self, name: &[u8]) -> Option<(Entry<'a>, usize, usize)> {
        let mut at = self.head();
        while at < self.bytes.len() {
            let (entry, next) = Entry::at(self.bytes, at);
            if entry.name == name {
                return Some((entry, at, next));
            }
            at = next;
        }
        None
    }

    pub(super) fn find(self, name: &[u8]) -> Option<Entry<'a>> {
        self.locate(name).map(|(entry, ..)| entry)
    }

    /// When the next field expires.
    pub(super) fn next_expiry(self) -> u64 {
        if self.timed { self.number(0) } else { NEVER }
    }

    /// When the last field expires; [`NEVER`] if some field has no TTL.
    pub(super) fn last_expiry(self) -> u64 {
        if self.timed { self.number(8) } else { NEVER }
    }

    fn number(self, at: usize) -> u64 {
        self.bytes[at..].first_chunk().map_or(NEVER, |bytes| u64::from_le_bytes(*bytes))
    }

    /// Writes the number of fields, and the fields.
    pub(super) fn put(self, out: &mut Vec<u8>) {
        wire::put_len(out, self.len());
        out.extend_from_slice(self.fields());
    }
}

impl Packed {
    pub(super) fn get_ref(&self) -> PackedRef<'_> {
        PackedRef { bytes: &self.bytes, len: self.len, timed: self.timed }
    }

    /// Adds a field that is not there.
    pub(super) fn push(&mut self, entry: Entry<'_>) {
        self.expect_end(entry.end);
        let more = entry.name.len() + entry.value.len() + 2;
        if self.bytes.capacity() - self.bytes.len() < more {
            self.bytes.reserve_exact(more.max(self.bytes.len() / 4));
        }
        entry.put(&mut self.bytes);
        self.len += 1;
        self.settle();
    }

    /// Replaces a field that is there. Returns when the old one expired.
    pub(super) fn replace(&mut self, entry: Entry<'_>) -> Option<u64> {
        self.expect_end(entry.end);
        let (old, at, next) = self.get_ref().locate(entry.name)?;
        let old = old.end;
        let mut new = Vec::with_capacity(entry.name.len() + entry.value.len() + 20);
        entry.put(&mut new);
        self.bytes.splice(at..next, new);
        self.settle();
        Some(old)
    }

    /// Removes a field. Returns when it expired.
    pub(super) fn remove(&mut self, name: &[u8]) -> Option<u64> {
        let (old, at, next) = self.get_ref().locate(name)?;
        let old = old.end;
        self.bytes.drain(at..next);
        self.len -= 1;
        self.settle();
        Some(old)
    }

    /// Removes up to `most` fields that have expired, and returns how many.
    pub(super) fn drop_expired(&mut self, now_ms: u64, most: usize) -> usize {
        let mut kept = self.bytes[..self.get_ref().head()].to_vec();
        let mut dropped = 0;
        for entry in self.get_ref().iter() {
            if entry.is_live(now_ms) || dropped == most {
                entry.put(&mut kept);
            } else {
                dropped += 1;
            }
        }
        self.bytes = kept;
        self.len -= dropped as u32;
        self.settle();
        dropped
    }

    /// Makes room for the head before the first field with a TTL is stored.
    fn expect_end(&mut self, end: u64) {
        if end != NEVER && !self.timed {
            self.make_timed();
        }
    }

    fn make_timed(&mut self) {
        self.bytes.splice(..0, [0; HEAD]);
        self.timed = true;
        self.settle();
    }

    /// Updates the head after a change.
    fn settle(&mut self) {
        if !self.timed {
            return;
        }
        let mut ends = ExpiryRange::EMPTY;
        self.get_ref().iter().for_each(|entry| ends.add(ExpiryRange::of(entry.end)));
        let last = if ends.timed == 0 || ends.timed < self.len { NEVER } else { ends.last };
        self.bytes[..8].copy_from_slice(&ends.first.to_le_bytes());
        self.bytes[8..HEAD].copy_from_slice(&last.to_le_bytes());
    }

    /// Reads what [`PackedRef::put`] wrote.
    pub(super) fn read(reader: &mut Reader<'_>, timed: bool) -> Result<Self, Corrupt> {
        let count = reader.count(2)?;
        let mut packed = Self::default();
        let mut names = Vec::with_capacity(count);
        for _ in 0..count {
            let entry = Entry::read(reader)?;
            if entry.end != NEVER && !timed {
                return Err(reader.corrupt("expiry of a field"));
            }
            names.push(entry.name);
            entry.put(&mut packed.bytes);
        }
        names.sort_unstable();
        if names.is_empty() || names.windows(2).any(|two| two[0] == two[1]) {
            return Err(reader.corrupt("fields of a hash"));
        }
        packed.len = count as u32;
        packed.bytes.shrink_to_fit();
        if timed {
            packed.make_timed();
        }
        Ok(packed)
    }
}

/// Iterates over the fields of a packed hash.
#[derive(Clone)]
pub(super) struct Entries<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Iterator for Entries<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        if self.at == self.bytes.len() {
            return None;
        }
        let (entry, next) = Entry::at(self.bytes, self.at);
        self.at = next;
        Some(entry)
    }
}
