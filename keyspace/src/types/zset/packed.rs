//! A small sorted set: all entries in one buffer, in order.

use std::ops::Range;

use super::score::{self, Entry, SIZES, place};
use crate::base::error::Corrupt;
use crate::base::relocate::relocate_field;
use crate::base::wire::{self, Reader};

/// The entries one after the other. A change allocates the buffer anew, so it never has unused space.
#[derive(Clone, Default)]
pub(super) struct Packed {
    bytes: Box<[u8]>,
    len: u32,
}

relocate_field!(Packed: Self { bytes, .. } => bytes);

/// Splits off the first entry.
fn split_first(bytes: &[u8]) -> (Entry<'_>, &[u8]) {
    let (head, at) = wire::u64_at(bytes, 0);
    let head = head as usize;
    let (score, rest) = bytes[at..].split_at(head % SIZES);
    let (member, rest) = rest.split_at(head / SIZES);
    ((member, score::decode(score)), rest)
}

/// A read-only reference to a small sorted set.
#[derive(Clone, Copy)]
pub(super) struct PackedRef<'a> {
    bytes: &'a [u8],
    len: u32,
}

impl<'a> PackedRef<'a> {
    /// The sorted set of `len` entries with these bytes.
    pub(super) fn of(bytes: &'a [u8], len: usize) -> Self {
        Self { bytes, len: len as u32 }
    }

    pub(super) fn to_packed(self) -> Packed {
        Packed { bytes: self.bytes.into(), len: self.len }
    }

    pub(super) fn len(self) -> usize {
        self.len as usize
    }

    pub(super) fn bytes(self) -> &'a [u8] {
        self.bytes
    }

    pub(super) fn iter(self) -> Iter<'a> {
        Iter { bytes: self.bytes, left: self.len() }
    }

    /// The entries at these positions, which must exist.
    pub(super) fn range(self, positions: Range<usize>) -> Iter<'a> {
        let mut iter = self.iter();
        if positions.start > 0 {
            iter.nth(positions.start - 1);
        }
        Iter { left: positions.len(), ..iter }
    }

    pub(super) fn get(self, member: &[u8]) -> Option<f64> {
        self.iter().find(|entry| entry.0 == member).map(|entry| entry.1)
    }

    pub(super) fn put(self, out: &mut Vec<u8>) {
        wire::put_len(out, self.len());
        out.extend_from_slice(self.bytes);
    }
}

impl Packed {
    /// Packs entries that are in order, without duplicates. As in Redis, -0 becomes 0.
    pub(super) fn of<'e>(entries: impl Iterator<Item = Entry<'e>>) -> Self {
        let (mut bytes, mut len) = (Vec::new(), 0);
        for (member, score) in entries {
            score::put((member, score + 0.0), &mut bytes);
            len += 1;
        }
        Self { bytes: bytes.into(), len }
    }

    /// A read-only reference to the entries.
    pub(super) fn get_ref(&self) -> PackedRef<'_> {
        PackedRef { bytes: &self.bytes, len: self.len }
    }

    /// Adds an entry whose member is not there yet.
    pub(super) fn insert(&mut self, entry: Entry<'_>) {
        let entry = (entry.0, entry.1 + 0.0);
        let before = self.get_ref().iter().take_while(|other| place(*other) < place(entry)).count();
        let mut new = Vec::with_capacity(entry.0.len() + 18);
        score::put(entry, &mut new);
        self.replace(before..before, &new);
        self.len += 1;
    }

    /// Removes the entries at these positions, which must exist.
    pub(super) fn remove_range(&mut self, positions: Range<usize>) {
        self.len -= positions.len() as u32;
        self.replace(positions, &[]);
    }

    /// Replaces the bytes of the entries at these positions.
    fn replace(&mut self, positions: Range<usize>, new: &[u8]) {
        let offset = |rest: &Iter<'_>| self.bytes.len() - rest.bytes.len();
        let mut rest = self.get_ref().range(positions.start..positions.start);
        let from = offset(&rest);
        rest.left = positions.len();
        rest.by_ref().for_each(drop);
        let to = offset(&rest);
        self.bytes = [&self.bytes[..from], new, &self.bytes[to..]].concat().into();
    }

    /// Reads what [`PackedRef::put`] wrote.
    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        let count = reader.count(1)?;
        let entries = (0..count).map(|_| score::read(reader)).collect::<Result<Vec<_>, _>>()?;
        let is_sorted = entries.windows(2).all(|two| place(two[0]) < place(two[1]));
        let has_minus_zero = entries.iter().any(|(_, score)| *score == 0.0 && score.is_sign_negative());
        let mut members: Vec<&[u8]> = entries.iter().map(|entry| entry.0).collect();
        members.sort_unstable();
        if entries.is_empty() || !is_sorted || has_minus_zero || members.windows(2).any(|two| two[0] == two[1]) {
            return Err(reader.corrupt("entries of a sorted set"));
        }
        Ok(Self::of(entries.into_iter()))
    }
}

/// Iterates over entries in order.
#[derive(Clone)]
pub(super) struct Iter<'a> {
    bytes: &'a [u8],
    left: usize,
}

impl<'a> Iterator for Iter<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        self.left = self.left.checked_sub(1)?;
        let (entry, rest) = split_first(self.bytes);
        self.bytes = rest;
        Some(entry)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}
