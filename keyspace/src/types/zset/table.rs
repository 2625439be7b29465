//! A large sorted set: its members with their scores in a hash trie, and the order of the members in a sequence.
//!
//! Only the trie is stored and compared between members of the group. The order follows from it: a restore sorts the
//! members again. Both refer to the same allocations, so the order takes some twenty bytes for each member.

mod relocate;

use std::ops::Range;

use super::score::{self, Entry, place};
use crate::base::compact_arc::CompactArc;
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::wire::Reader;
use crate::chunking::{AnyPart, ChangeCollector, Chunked, Element, Elements};
use crate::sequence::{self, Page, Sequence};
use crate::trie::{FreeInSteps, Keyed, Trie};

/// A member and its score in one allocation.
#[derive(Clone)]
pub(crate) struct Member(CompactArc<f64>);

impl Member {
    fn new((member, score): Entry<'_>) -> Self {
        Self(CompactArc::new(score, None, &[member]))
    }

    pub(super) fn entry(&self) -> Entry<'_> {
        (self.0.bytes(), *self.0.header())
    }

    fn place(&self) -> (u64, &[u8]) {
        place(self.entry())
    }
}

/// Size of the head and the score of most members.
const MEMBER_HEAD: usize = 8;

impl Keyed for Member {
    type Summary = ();

    fn key(&self) -> &[u8] {
        self.0.bytes()
    }

    fn weight(&self) -> usize {
        self.0.bytes().len() + MEMBER_HEAD
    }
}

impl Element for Member {
    const KIND: u8 = 5;

    fn put(&self, _tag: u32, out: &mut Vec<u8>) {
        score::put(self.entry(), out);
    }

    fn touch(&self) -> u8 {
        self.0.bytes().first().copied().unwrap_or_default()
    }

    fn read(reader: &mut Reader<'_>, hasher: &Hasher) -> Result<(u32, Self), Corrupt> {
        let entry = score::read(reader)?;
        Ok((hasher.hash(entry.0), Self::new(entry)))
    }
}

/// A reference to a member, with its score. Searches read the member, which costs a cache miss, only if scores are
/// equal.
#[derive(Clone)]
pub(super) struct Ref {
    /// See [`score::ascending`].
    score: u64,
    member: Member,
}

impl Ref {
    fn new(member: &Member) -> Self {
        Self { score: member.place().0, member: member.clone() }
    }

    pub(super) fn entry(&self) -> Entry<'_> {
        self.member.entry()
    }

    /// Whether the member is before a place in the order, or at that place if `including`.
    #[inline]
    fn precedes(&self, score: u64, name: &[u8], including: bool) -> bool {
        let order = self.score.cmp(&score).then_with(|| self.member.key().cmp(name));
        order.is_lt() || including && order.is_eq()
    }
}

/// References to members, in order.
#[derive(Clone, Default)]
pub(super) struct Refs(Vec<Ref>);

/// Maximum number of members in a page.
const PAGE_MEMBERS: usize = 64;
/// A reference weighs as much as an element of a full page of other sequences, so that the trie of the pages has their
/// shape.
const REF_WEIGHT: usize = sequence::PAGE_WEIGHT / PAGE_MEMBERS;
/// Pages grow by this many references.
const STEP: usize = 8;

impl Page for Refs {
    type Element<'a> = &'a Ref;
    type Iter<'a> = std::slice::Iter<'a, Ref>;

    fn len(&self) -> usize {
        self.0.len()
    }

    fn weight(&self) -> usize {
        self.0.len() * REF_WEIGHT
    }

    fn weight_of(_element: &Ref) -> usize {
        REF_WEIGHT
    }

    fn iter(&self) -> Self::Iter<'_> {
        self.0.iter()
    }

    fn insert(&mut self, at: usize, element: &Ref) {
        if self.0.len() == self.0.capacity() {
            self.0.reserve_exact(STEP);
        }
        self.0.insert(at, element.clone());
    }

    fn remove(&mut self, at: usize) {
        self.0.remove(at);
    }

    fn split_off(&mut self, at: usize) -> Self {
        let rest = self.0.split_off(at);
        self.0.shrink_to_fit();
        Self(rest)
    }

    fn append(&mut self, next: &Self) {
        self.0.reserve_exact(next.0.len());
        self.0.extend_from_slice(&next.0);
    }

    fn first_key(&self) -> u64 {
        self.0.first().map_or(0, |first| first.score)
    }

    fn partition_point(&self, before: impl Fn(&Ref) -> bool) -> usize {
        // Load all cache lines of the page at once. The binary search would wait for one after another.
        std::hint::black_box(self.0.iter().step_by(64 / size_of::<Ref>()).fold(0, |sum, one| sum ^ one.score));
        self.0.partition_point(before)
    }
}

/// See the module's documentation.
#[derive(Clone)]
pub(super) struct Table {
    members: Chunked<Vec<Member>>,
    order: Sequence<Refs>,
    hasher: Hasher,
}

impl Table {
    /// Makes a table of entries in any order. Returns `None` if a member comes twice.
    pub(super) fn of<'e>(entries: impl Iterator<Item = Entry<'e>>, hasher: Hasher, at: u64) -> Option<Self> {
        let mut tagged: Vec<(u32, Entry<'e>)> = entries.map(|entry| (hasher.hash(entry.0), entry)).collect();
        tagged.sort_unstable_by(|one, other| (one.0, one.1.0).cmp(&(other.0, other.1.0)));
        let tags = tagged.iter().map(|(tag, _)| *tag).collect();
        let members = tagged.into_iter().map(|(_, entry)| Member::new(entry)).collect();
        Some(Self::over(Chunked::of(Trie::from_sorted(tags, members, at)?), hasher))
    }

    /// Adds the order to members without one.
    fn over(members: Chunked<Vec<Member>>, hasher: Hasher) -> Self {
        let mut table = Self { members, order: Sequence::new(0), hasher };
        table.sort();
        table
    }

    fn sort(&mut self) {
        let mut all: Vec<Ref> = self.members.trie().iter().map(|(_, member)| Ref::new(member)).collect();
        all.sort_unstable_by(|one, other| {
            one.score.cmp(&other.score).then_with(|| one.member.key().cmp(other.member.key()))
        });
        self.order = Sequence::new(0);
        self.order.extend(&all);
    }

    pub(super) fn len(&self) -> usize {
        self.members.trie().len()
    }

    /// The members in the order of their hashes.
    pub(super) fn members(&self) -> &Trie<Vec<Member>> {
        self.members.trie()
    }

    pub(super) fn get(&self, member: &[u8]) -> Option<f64> {
        self.members.trie().get(self.hasher.hash(member), member).map(|found| found.entry().1)
    }

    /// The position of a member in the order of the hashes.
    pub(super) fn position_unordered(&self, member: &[u8]) -> Option<usize> {
        self.members.trie().position(self.hasher.hash(member), member)
    }

    pub(super) fn range(&self, positions: Range<usize>) -> sequence::Range<'_, Refs> {
        self.order.range(positions)
    }

    /// Returns the number of entries before a place in the order, with the one there if `including`.
    pub(super) fn position(&self, score: u64, name: &[u8], including: bool) -> usize {
        self.order.partition_point(score, |other| other.precedes(score, name, including))
    }

    /// Sets the score of a member. Returns the previous one.
    pub(super) fn insert(&mut self, entry: Entry<'_>) -> Option<f64> {
        let new = Member::new(entry);
        let old = self.members.trie_mut().insert(self.hasher.hash(entry.0), entry.0, new.clone());
        if let Some(old) = &old {
            self.unlink(old);
        }
        let (score, name) = place(entry);
        self.order.insert_sorted(score, |other| other.precedes(score, name, false), &Ref { score, member: new });
        old.map(|old| old.entry().1)
    }

    /// Removes a member.
    pub(super) fn remove(&mut self, member: &[u8]) {
        let removed = self.members.trie_mut().remove(self.hasher.hash(member), member);
        if let Some(removed) = removed {
            self.unlink(&removed);
        }
    }

    fn unlink(&mut self, member: &Member) {
        let (score, name) = member.place();
        self.order.remove_sorted(score, |other| other.precedes(score, name, true));
    }

    /// Removes the members at these positions, and returns what is to be freed.
    pub(super) fn remove_range(&mut self, positions: Range<usize>) -> Box<dyn FreeInSteps> {
        let removed = self.order.remove_range(positions);
        for Ref { member, .. } in removed.iter() {
            self.members.trie_mut().remove(self.hasher.hash(member.key()), member.key());
        }
        removed.into_content()
    }
}

impl Elements for Table {
    fn is_split(&self) -> bool {
        self.members.is_split()
    }

    fn weight(&self) -> usize {
        self.members.weight()
    }

    fn full_weight(&self) -> usize {
        self.members.full_weight()
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.members.put(out);
    }

    fn read(reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt> {
        let members = Chunked::<Vec<Member>>::read(reader, split, hasher, at)?;
        if members.trie().is_empty() {
            return Err(reader.corrupt("members of a sorted set"));
        }
        Ok(Self::over(members, *hasher))
    }

    fn stamp(&mut self, at: u64) {
        self.members.stamp(at);
    }

    fn moved(&mut self, at: u64) {
        self.members.moved(at);
    }

    fn work_to_free(&self) -> usize {
        self.members.work_to_free()
    }

    fn parts(&self, since: Option<u64>, out: &mut ChangeCollector) {
        self.members.parts(since, out);
    }

    fn put_part(&self, start: u32, out: &mut Vec<u8>) {
        self.members.put_part(start, out);
    }

    fn take_content(&mut self) -> Box<dyn FreeInSteps> {
        let order = std::mem::replace(&mut self.order, Sequence::new(0)).into_content();
        Box::new(Removed { order, members: self.members.take_content() })
    }

    fn is_unfilled(&self) -> bool {
        self.members.is_unfilled()
    }

    fn fill(&mut self, parts: Vec<AnyPart>, at: u64) -> bool {
        let whole = self.members.fill(parts, at);
        self.sort();
        whole
    }
}

/// A table to be freed in steps. The references go first, and the members with their last reference.
struct Removed {
    order: Box<dyn FreeInSteps>,
    members: Box<dyn FreeInSteps>,
}

impl FreeInSteps for Removed {
    fn free(&mut self, items: usize, nested: &mut Vec<Box<dyn FreeInSteps>>) -> usize {
        match self.order.free(items.div_ceil(PAGE_MEMBERS), nested) {
            0 => self.members.free(items, nested),
            pages => pages * PAGE_MEMBERS,
        }
    }
}
