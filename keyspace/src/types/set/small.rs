//! Small sets: all members in one allocation, either integers in ascending order or strings in the order of insertion.

use super::member::Member;
use crate::base::error::Corrupt;
use crate::base::number::parse_int;
use crate::base::relocate::relocate_field;
use crate::base::wire::{self, Reader, bytes_at, int_le};

/// The members of a small set.
#[derive(Clone)]
pub(super) struct Small {
    /// Bytes of each integer: 2, 4 or 8, as the largest one needed that was ever added. 0 for strings, each of which
    /// stands after its length.
    width: u8,
    len: u16,
    bytes: Box<[u8]>,
}

relocate_field!(Small: Self { bytes, .. } => bytes);

/// A read-only reference to a small set.
#[derive(Clone, Copy)]
pub(super) struct SmallRef<'a> {
    width: u8,
    len: u16,
    bytes: &'a [u8],
}

impl<'a> SmallRef<'a> {
    /// The set of `len` members with these bytes, which are integers or strings.
    pub(super) fn of(bytes: &'a [u8], len: usize, ints: bool) -> Self {
        Self { width: if ints { (bytes.len() / len) as u8 } else { 0 }, len: len as u16, bytes }
    }

    pub(super) fn to_small(self) -> Small {
        Small { width: self.width, len: self.len, bytes: self.bytes.into() }
    }

    /// The members, as [`SmallRef::of`] takes them.
    pub(super) fn members(self) -> &'a [u8] {
        self.bytes
    }

    pub(super) fn len(self) -> usize {
        self.len.into()
    }

    pub(super) fn has_ints(self) -> bool {
        self.width > 0
    }

    /// The size of its members in memory, and about the same in a chunk.
    pub(super) fn bytes(self) -> usize {
        self.bytes.len()
    }

    /// The bytes of its integers, for DUMP.
    pub(super) fn ints(self) -> Option<(u8, &'a [u8])> {
        self.has_ints().then_some((self.width, self.bytes))
    }

    pub(super) fn iter(self) -> Iter<'a> {
        Iter { width: self.width.into(), rest: self.bytes }
    }

    fn int_at(self, at: usize) -> i64 {
        let width = usize::from(self.width);
        int_le(&self.bytes[at * width..][..width])
    }

    /// The position of an integer, or the one at which to insert it.
    fn search(self, value: i64) -> Result<usize, usize> {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = low.midpoint(high);
            match self.int_at(middle).cmp(&value) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// The position of a member.
    pub(super) fn position(self, member: &[u8]) -> Option<usize> {
        if self.has_ints() {
            return self.search(parse_int(member)?).ok();
        }
        self.iter().position(|other| *other == *member)
    }

    /// The length of its longest member, if all are integers.
    pub(super) fn longest_int(self) -> usize {
        let ends = [0, self.len().saturating_sub(1)];
        ends.iter().filter_map(|at| self.iter().nth(*at)).map(|member| member.len()).max().unwrap_or(0)
    }

    /// Writes what [`Small::read`] reads.
    pub(super) fn put(self, out: &mut Vec<u8>) {
        if self.has_ints() {
            out.push(self.width);
        }
        wire::put_len(out, self.len());
        out.extend_from_slice(self.bytes);
    }
}

fn width_of(value: i64) -> u8 {
    match value {
        -0x8000..=0x7fff => 2,
        -0x8000_0000..=0x7fff_ffff => 4,
        _ => 8,
    }
}

impl Small {
    /// An empty set for integers.
    pub(super) fn of_ints() -> Self {
        Self { width: 2, len: 0, bytes: Box::default() }
    }

    /// An empty set for strings.
    pub(super) fn of_strings() -> Self {
        Self { width: 0, ..Self::of_ints() }
    }

    /// A read-only reference to the set.
    pub(super) fn get_ref(&self) -> SmallRef<'_> {
        SmallRef { width: self.width, len: self.len, bytes: &self.bytes }
    }

    /// Adds an integer that it does not contain. Call it only if there are no strings.
    pub(super) fn insert_int(&mut self, value: i64) {
        if width_of(value) > self.width {
            let (width, old) = (width_of(value), self.get_ref());
            let wider = (0..old.len()).flat_map(|at| old.int_at(at).to_le_bytes().into_iter().take(width.into()));
            self.bytes = wider.collect();
            self.width = width;
        }
        let at = self.get_ref().search(value).unwrap_or_else(|at| at) * usize::from(self.width);
        self.splice(at, &value.to_le_bytes()[..self.width.into()]);
    }

    /// Adds a string that it does not contain. Integers become strings.
    pub(super) fn push(&mut self, member: &[u8]) {
        if self.get_ref().has_ints() {
            let mut strings = Vec::with_capacity(self.bytes.len() + member.len() + 1);
            self.get_ref().iter().for_each(|member| wire::put_bytes(&mut strings, &member));
            *self = Self { width: 0, len: self.len, bytes: strings.into() };
        }
        let mut string = Vec::with_capacity(member.len() + 5);
        wire::put_bytes(&mut string, member);
        self.splice(self.bytes.len(), &string);
    }

    /// Inserts the bytes of one member.
    fn splice(&mut self, at: usize, member: &[u8]) {
        let mut bytes = Vec::from(std::mem::take(&mut self.bytes));
        bytes.reserve_exact(member.len());
        bytes.splice(at..at, member.iter().copied());
        self.bytes = bytes.into();
        self.len += 1;
    }

    /// Removes the members at these positions, which must ascend.
    pub(super) fn remove_at(&mut self, positions: &[u32]) {
        let mut kept = Vec::with_capacity(self.bytes.len());
        let mut all = self.get_ref().iter();
        let mut from = 0;
        for position in positions {
            // Copies everything between two removed members at once.
            let before = all.skip_to(*position as usize - from);
            kept.extend_from_slice(before);
            all.next();
            from = *position as usize + 1;
        }
        kept.extend_from_slice(all.rest);
        self.bytes = kept.into();
        self.len -= positions.len() as u16;
    }

    pub(super) fn read(reader: &mut Reader<'_>, ints: bool) -> Result<Self, Corrupt> {
        let width = if ints { reader.u8()? } else { 0 };
        if ints && !matches!(width, 2 | 4 | 8) {
            return Err(reader.corrupt("size of integers"));
        }
        let count = reader.count(width.max(1).into())?;
        let len = u16::try_from(count).map_err(|_| reader.corrupt("number of members"))?;
        let (bytes, is_sound): (Vec<u8>, bool) = if ints {
            let bytes = reader.take(count * usize::from(width))?;
            let ints = bytes.chunks_exact(width.into()).map(int_le);
            (bytes.to_vec(), ints.is_sorted_by(|one, other| one < other))
        } else {
            let mut members = (0..count).map(|_| reader.bytes()).collect::<Result<Vec<_>, _>>()?;
            let mut bytes = Vec::with_capacity(members.iter().map(|member| member.len() + 1).sum());
            members.iter().for_each(|member| wire::put_bytes(&mut bytes, member));
            members.sort_unstable();
            (bytes, members.windows(2).all(|two| two[0] != two[1]))
        };
        if len == 0 || !is_sound {
            return Err(reader.corrupt("members of a set"));
        }
        Ok(Self { width, len, bytes: bytes.into() })
    }
}

/// Iterates over the members of a small set.
#[derive(Clone)]
pub(super) struct Iter<'a> {
    width: usize,
    rest: &'a [u8],
}

impl<'a> Iter<'a> {
    /// Skips members, or all that are left, and returns their bytes.
    fn skip_to(&mut self, n: usize) -> &'a [u8] {
        let all = self.rest;
        let skipped = if self.width > 0 {
            n.saturating_mul(self.width).min(all.len())
        } else {
            (0..n).fold(0, |at, _| if at < all.len() { bytes_at(all, at).1 } else { at })
        };
        self.rest = &all[skipped..];
        &all[..skipped]
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = Member<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        if self.width > 0 {
            let (own, rest) = self.rest.split_at(self.width);
            self.rest = rest;
            return Some(Member::of_int(int_le(own)));
        }
        let (own, next) = bytes_at(self.rest, 0);
        self.rest = &self.rest[next..];
        Some(Member::Bytes(own))
    }

    fn nth(&mut self, n: usize) -> Option<Self::Item> {
        self.skip_to(n);
        self.next()
    }
}
