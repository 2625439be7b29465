//! The data structure of a sorted set: one packed buffer while it is small, then a table.
//!
//! Both iterate in the order of `(score, member)`. A table never becomes a packed buffer again.

use std::ops::{Bound, Deref, Range, RangeBounds};

use super::packed::{self, Packed, PackedRef};
use super::score::{Entry, ascending, place};
use super::table::{Ref, Refs, Table};
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::relocate::relocate_field;
use crate::base::settings::Setting;
use crate::base::wire::Reader;
use crate::chunking::Elements;
use crate::sequence;
use crate::trie::FreeInSteps;
use crate::types::traits::GroupState;

/// The limits of a packed sorted set, and what a table needs.
#[derive(Clone, Copy, Debug)]
pub struct ZSetLimits {
    entries: usize,
    value: usize,
    hasher: Hasher,
    /// Revision of the current command.
    revision: u64,
}

/// Upper bound of the number of packed entries, whatever the setting says: each access reads them all.
const PACKED_ENTRIES: usize = 8192;
/// Upper bound of a packed buffer: each change copies it.
const PACKED_BYTES: usize = 256 * 1024;

impl ZSetLimits {
    pub(crate) fn new(group: GroupState<'_>) -> Self {
        Self {
            entries: group.settings.limit(Setting::ZsetMaxListpackEntries).min(PACKED_ENTRIES),
            value: group.settings.limit(Setting::ZsetMaxListpackValue),
            hasher: group.hasher,
            revision: group.revision,
        }
    }

    fn allow(&self, entries: usize, longest: usize, bytes: usize) -> bool {
        entries <= self.entries && longest <= self.value && bytes <= PACKED_BYTES
    }
}

/// Members with scores, ordered by score and then by member.
#[derive(Clone)]
pub struct ZSet(Repr);

relocate_field!(ZSet: Self(Repr::Packed(packed)) => packed, Self(Repr::Table(table)) => table);

#[derive(Clone)]
enum Repr {
    Packed(Packed),
    Table(Box<Table>),
}

/// A read-only reference to a sorted set.
#[derive(Clone, Copy)]
pub struct ZSetRef<'a>(ReprRef<'a>);

#[derive(Clone, Copy)]
enum ReprRef<'a> {
    Packed(PackedRef<'a>),
    Table(&'a Table),
}

impl Default for ZSet {
    fn default() -> Self {
        Self::new()
    }
}

impl ZSet {
    /// An empty sorted set.
    pub fn new() -> Self {
        Self(Repr::Packed(Packed::default()))
    }

    /// Makes a sorted set of entries in any order, faster than one by one. Returns `None` if a member comes twice.
    pub fn of<M: Deref<Target = [u8]>>(entries: &[(M, f64)], limits: &ZSetLimits) -> Option<Self> {
        let longest = entries.iter().map(|(member, _)| member.len()).max().unwrap_or_default();
        let bytes = entries.iter().map(|(member, _)| member.len()).sum();
        let entries = entries.iter().map(|(member, score)| (&**member, *score));
        if !limits.allow(entries.len(), longest, bytes) {
            let table = Table::of(entries, limits.hasher, limits.revision)?;
            return Some(Self(Repr::Table(Box::new(table))));
        }
        let mut entries: Vec<Entry<'_>> = entries.collect();
        entries.sort_unstable_by(|one, other| one.0.cmp(other.0));
        if entries.windows(2).any(|two| two[0].0 == two[1].0) {
            return None;
        }
        entries.sort_unstable_by(|one, other| place(*one).cmp(&place(*other)));
        Some(Self(Repr::Packed(Packed::of(entries.into_iter()))))
    }

    /// A read-only reference to the sorted set.
    pub fn get_ref(&self) -> ZSetRef<'_> {
        ZSetRef(match &self.0 {
            Repr::Packed(packed) => ReprRef::Packed(packed.get_ref()),
            Repr::Table(table) => ReprRef::Table(table),
        })
    }

    /// Announces the number of members to be added, so that a sorted set that will not stay packed is unpacked first.
    pub fn expect(&mut self, members: usize, limits: &ZSetLimits) {
        if members > limits.entries {
            self.table_mut(limits);
        }
    }

    /// Sets the score of a member, which must not be NaN. Returns whether the member is new.
    pub fn insert(&mut self, member: &[u8], score: f64, limits: &ZSetLimits) -> bool {
        debug_assert!(!score.is_nan());
        if let Repr::Packed(packed) = &mut self.0 {
            let old = packed.get_ref().iter().position(|entry| entry.0 == member);
            if let Some(at) = old {
                packed.remove_range(at..at + 1);
            }
            let now = packed.get_ref();
            if old.is_some() || limits.allow(now.len() + 1, member.len(), now.bytes().len() + member.len()) {
                packed.insert((member, score));
                return old.is_none();
            }
        }
        self.table_mut(limits).insert((member, score)).is_none()
    }

    /// Removes a member. Returns whether it existed.
    pub fn remove(&mut self, member: &[u8]) -> bool {
        match &mut self.0 {
            Repr::Packed(packed) => {
                let at = packed.get_ref().iter().position(|entry| entry.0 == member);
                at.inspect(|at| packed.remove_range(*at..at + 1)).is_some()
            }
            // A miss must not copy anything that a view shares.
            Repr::Table(table) => table.get(member).inspect(|_| table.remove(member)).is_some(),
        }
    }

    /// Removes the members at these positions, which must exist. Returns what is to be freed.
    pub(super) fn remove_range(&mut self, positions: Range<usize>) -> Option<Box<dyn FreeInSteps>> {
        match &mut self.0 {
            Repr::Packed(packed) => {
                packed.remove_range(positions);
                None
            }
            Repr::Table(table) => Some(table.remove_range(positions)),
        }
    }

    fn table_mut(&mut self, limits: &ZSetLimits) -> &mut Table {
        if let Repr::Packed(packed) = &self.0 {
            let table = Table::of(packed.get_ref().iter(), limits.hasher, limits.revision);
            self.0 = Repr::Table(Box::new(table.expect("invariant: no member is there twice")));
        }
        match &mut self.0 {
            Repr::Table(table) => table,
            Repr::Packed(_) => unreachable!("unpacked above"),
        }
    }

    /// The members that have chunks of their own once they are many.
    pub(super) fn elements_mut(&mut self) -> Option<&mut dyn Elements> {
        match &mut self.0 {
            Repr::Packed(_) => None,
            Repr::Table(table) => Some(&mut **table),
        }
    }

    pub(super) fn read_packed(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        Packed::read(reader).map(|packed| Self(Repr::Packed(packed)))
    }

    /// A split table is complete once it was filled.
    pub(super) fn read_table(reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt> {
        Table::read(reader, split, hasher, at).map(|table| Self(Repr::Table(Box::new(table))))
    }
}

impl<'a> ZSetRef<'a> {
    /// A packed sorted set of `len` entries with these bytes.
    pub(super) fn of_entries(bytes: &'a [u8], len: usize) -> Self {
        Self(ReprRef::Packed(PackedRef::of(bytes, len)))
    }

    /// The entries in the format of [`ZSetRef::of_entries`]. `None` for a table.
    pub(super) fn entries(self) -> Option<&'a [u8]> {
        if let ReprRef::Packed(packed) = self.0 { Some(packed.bytes()) } else { None }
    }

    /// A copy, which shares its members until one of them changes.
    pub(super) fn to_zset(self) -> ZSet {
        ZSet(match self.0 {
            ReprRef::Packed(packed) => Repr::Packed(packed.to_packed()),
            ReprRef::Table(table) => Repr::Table(Box::new(table.clone())),
        })
    }

    /// The number of members.
    pub fn len(self) -> usize {
        match self.0 {
            ReprRef::Packed(packed) => packed.len(),
            ReprRef::Table(table) => table.len(),
        }
    }

    /// Whether it has no members.
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Whether it is one packed buffer. ZSCAN returns such a sorted set at once.
    pub fn is_packed(self) -> bool {
        matches!(self.0, ReprRef::Packed(_))
    }

    /// The score of a member.
    pub fn get(self, member: &[u8]) -> Option<f64> {
        match self.0 {
            ReprRef::Packed(packed) => packed.get(member),
            ReprRef::Table(table) => table.get(member),
        }
    }

    /// All members in ascending order.
    pub fn iter(self) -> Entries<'a> {
        self.range(0..self.len())
    }

    /// The members at these positions, as far as they exist. Use `rev` for the opposite order.
    pub fn range(self, positions: Range<usize>) -> Entries<'a> {
        let end = positions.end.min(self.len());
        let positions = positions.start.min(end)..end;
        Entries(match self.0 {
            ReprRef::Packed(packed) => Source::Packed(packed.range(positions)),
            ReprRef::Table(table) => Source::Table(table.range(positions)),
        })
    }

    /// The position of a member, and its score.
    pub fn rank(self, member: &[u8]) -> Option<(usize, f64)> {
        let score = self.get(member)?;
        Some((self.position(ascending(score), member, false), score))
    }

    /// The positions of the members whose scores are in a range. [`ZSetRef::range`] returns them.
    pub fn by_score(self, scores: impl RangeBounds<f64>) -> Range<usize> {
        // The empty member is the first one of its score, and the successor of a score has no members in between.
        let before = |score: f64| self.position(ascending(score), &[], false);
        let behind = |score: f64| self.position(ascending(score) + 1, &[], false);
        let start = match scores.start_bound() {
            Bound::Included(score) => before(*score),
            Bound::Excluded(score) => behind(*score),
            Bound::Unbounded => 0,
        };
        let end = match scores.end_bound() {
            Bound::Included(score) => behind(*score),
            Bound::Excluded(score) => before(*score),
            Bound::Unbounded => self.len(),
        };
        start..end.max(start)
    }

    /// The number of members before this name, with the member of that name if `including`. The names must ascend, as
    /// they do where all scores are equal.
    pub fn position_of_name(self, name: &[u8], including: bool) -> usize {
        let before = |member: &[u8]| member < name || including && member == name;
        let ReprRef::Table(table) = self.0 else {
            return self.iter().take_while(|(member, _)| before(member)).count();
        };
        let scores = (self.iter().next(), self.iter().next_back());
        if let (Some((_, first)), Some((_, last))) = scores
            && first == last
        {
            return table.position(ascending(first), name, including);
        }
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = low.midpoint(high);
            match self.range(middle..middle + 1).next() {
                Some((member, _)) if before(member) => low = middle + 1,
                _ => high = middle,
            }
        }
        low
    }

    fn position(self, score: u64, name: &[u8], including: bool) -> usize {
        match self.0 {
            ReprRef::Packed(packed) => {
                let at = (score, name);
                let before = |entry: &Entry<'_>| place(*entry) < at || including && place(*entry) == at;
                packed.iter().take_while(before).count()
            }
            ReprRef::Table(table) => table.position(score, name, including),
        }
    }

    /// Passes at least `count` members from `cursor` on to `each` (all of them while packed), and returns the next
    /// cursor, 0 at the end. A scan finds every member that exists from its beginning to its end.
    pub fn scan(self, cursor: u64, count: usize, mut each: impl FnMut(Entry<'a>)) -> u64 {
        match self.0 {
            ReprRef::Packed(packed) => {
                packed.iter().for_each(each);
                0
            }
            ReprRef::Table(table) => {
                let Ok(from) = u32::try_from(cursor) else {
                    return 0;
                };
                table.members().scan_page(from, count, |member| each(member.entry())).map_or(0, u64::from)
            }
        }
    }

    /// All members in an order that spares sorting them again: a table's in the order of their hashes.
    pub fn unordered(self) -> Box<dyn Iterator<Item = Entry<'a>> + 'a> {
        match self.0 {
            ReprRef::Packed(packed) => Box::new(packed.iter()),
            ReprRef::Table(table) => Box::new(table.members().iter().map(|(_, member)| member.entry())),
        }
    }

    /// The position of a member in that order.
    pub fn position_unordered(self, member: &[u8]) -> Option<usize> {
        match self.0 {
            ReprRef::Packed(packed) => packed.iter().position(|entry| entry.0 == member),
            ReprRef::Table(table) => table.position_unordered(member),
        }
    }

    /// The members that have chunks of their own once they are many.
    pub(super) fn elements(self) -> Option<&'a dyn Elements> {
        match self.0 {
            ReprRef::Packed(_) => None,
            ReprRef::Table(table) => Some(table),
        }
    }

    /// See [`ValueType::weight`](crate::types::traits::ValueType::weight).
    pub(super) fn weight(self) -> usize {
        match self.0 {
            ReprRef::Packed(packed) => packed.bytes().len(),
            ReprRef::Table(table) => table.weight(),
        }
    }

    /// See [`ValueType::put`](crate::types::traits::ValueType::put).
    pub(super) fn put(self, out: &mut Vec<u8>) {
        match self.0 {
            ReprRef::Packed(packed) => packed.put(out),
            ReprRef::Table(table) => table.put(out),
        }
    }

    /// Estimated memory.
    pub fn memory_bytes(self) -> usize {
        /// Head of a member, its places in the trie and in the order, and unused space.
        const MEMBER: usize = 61;
        match self.0 {
            ReprRef::Packed(packed) => packed.bytes().len(),
            ReprRef::Table(table) => {
                // A sample is precise enough for MEMORY USAGE.
                let sample: usize =
                    table.members().iter().take(16).map(|(_, member)| MEMBER + member.entry().0.len()).sum();
                sample * table.len() / table.len().clamp(1, 16)
            }
        }
    }
}

/// Iterates over members with their scores, from either end.
pub struct Entries<'a>(Source<'a>);

enum Source<'a> {
    Packed(packed::Iter<'a>),
    /// Packed entries that are read from the end.
    Listed(std::vec::IntoIter<Entry<'a>>),
    Table(sequence::Range<'a, Refs>),
}

impl<'a> Iterator for Entries<'a> {
    type Item = Entry<'a>;

    #[inline]
    fn next(&mut self) -> Option<Entry<'a>> {
        match &mut self.0 {
            Source::Packed(entries) => entries.next(),
            Source::Listed(entries) => entries.next(),
            Source::Table(members) => members.next().map(Ref::entry),
        }
    }

    fn nth(&mut self, n: usize) -> Option<Entry<'a>> {
        match &mut self.0 {
            Source::Packed(entries) => entries.nth(n),
            Source::Listed(entries) => entries.nth(n),
            Source::Table(members) => members.nth(n).map(Ref::entry),
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        match &self.0 {
            Source::Packed(entries) => entries.size_hint(),
            Source::Listed(entries) => entries.size_hint(),
            Source::Table(members) => members.size_hint(),
        }
    }
}

impl<'a> DoubleEndedIterator for Entries<'a> {
    fn next_back(&mut self) -> Option<Entry<'a>> {
        if let Source::Packed(entries) = &self.0 {
            self.0 = Source::Listed(entries.clone().collect::<Vec<_>>().into_iter());
        }
        match &mut self.0 {
            Source::Packed(_) => unreachable!("listed above"),
            Source::Listed(entries) => entries.next_back(),
            Source::Table(members) => members.next_back().map(Ref::entry),
        }
    }
}

impl ExactSizeIterator for Entries<'_> {}
