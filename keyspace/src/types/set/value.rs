//! The data structure of a set: one allocation while it is small, then a trie.
//!
//! Both iterate in the same order on all members of the group. A trie never becomes small again.

use super::member::{Entry, Member, PackedMembers};
use super::small::{self, Small, SmallRef};
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::number::parse_int;
use crate::base::relocate::relocate_field;
use crate::base::settings::Setting;
use crate::base::wire::Reader;
use crate::chunking::{Chunked, Elements};
use crate::trie::{self, Lone, Trie};
use crate::types::traits::GroupState;

/// The limits of small sets, and what a trie needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SetLimits {
    ints: usize,
    strings: usize,
    value: usize,
    hasher: Hasher,
    /// Revision of the current command.
    revision: u64,
}

/// Upper bound of the settings for small sets, because changes copy all members, and searches visit all strings.
const SMALL_MAX: usize = 8192;

impl SetLimits {
    pub(crate) fn new(group: GroupState<'_>) -> Self {
        let limit = |setting| group.settings.limit(setting).min(SMALL_MAX);
        Self {
            ints: limit(Setting::SetMaxIntsetEntries),
            strings: limit(Setting::SetMaxListpackEntries),
            value: limit(Setting::SetMaxListpackValue),
            hasher: group.hasher,
            revision: group.revision,
        }
    }

    /// The maximum number of members of an intset.
    pub(super) fn ints(&self) -> usize {
        self.ints
    }

    /// No small set has more members.
    pub(super) fn most(&self) -> usize {
        self.ints.max(self.strings)
    }

    pub(super) fn hasher(&self) -> &Hasher {
        &self.hasher
    }
}

/// Different strings.
#[derive(Clone)]
pub(crate) struct Set(Repr);

relocate_field!(Set: Self(Repr::Small(small)) => small, Self(Repr::Table(table)) => table);

#[derive(Clone)]
enum Repr {
    Small(Small),
    Table(Box<Table>),
}

/// A read-only reference to a set.
#[derive(Clone, Copy)]
pub(crate) struct SetRef<'a>(ReprRef<'a>);

#[derive(Clone, Copy)]
enum ReprRef<'a> {
    Small(SmallRef<'a>),
    Table(&'a Table),
}

/// Larger sets would enlarge the values of all types.
const _: () = assert!(size_of::<Set>() == 24);

#[derive(Clone)]
struct Table {
    members: Chunked<PackedMembers>,
    hasher: Hasher,
}

relocate_field!(Table: Self { members, .. } => members);

impl Table {
    fn trie(&self) -> &Trie<PackedMembers> {
        self.members.trie()
    }
}

impl Default for Set {
    fn default() -> Self {
        Self::new()
    }
}

impl Set {
    /// An empty set.
    pub(crate) fn new() -> Self {
        Self(Repr::Small(Small::of_ints()))
    }

    /// An empty set that also keeps integers as strings.
    pub(super) fn of_strings() -> Self {
        Self(Repr::Small(Small::of_strings()))
    }

    /// A read-only reference to the set.
    pub(crate) fn get_ref(&self) -> SetRef<'_> {
        SetRef(match &self.0 {
            Repr::Small(small) => ReprRef::Small(small.get_ref()),
            Repr::Table(table) => ReprRef::Table(table),
        })
    }

    /// Announces the members that are to be added, so that the set changes its form first if they do not fit.
    pub(super) fn expect(&mut self, members: &[&[u8]], limits: &SetLimits) {
        let Repr::Small(small) = &mut self.0 else { return };
        let first_is_int = || members.first().is_some_and(|member| parse_int(member).is_some());
        if small.get_ref().len() == 0 && (members.len() > limits.ints || !first_is_int()) {
            *small = Small::of_strings();
        }
        let most = if small.get_ref().has_ints() { limits.ints } else { limits.strings };
        if members.len() > most {
            self.make_table(limits);
        }
    }

    /// Adds a member and returns whether it is new. This always marks its place in a table as changed, so check first.
    pub(crate) fn add(&mut self, member: &[u8], limits: &SetLimits) -> bool {
        if let Repr::Small(small) = &mut self.0 {
            let old = small.get_ref();
            if old.position(member).is_some() {
                return false;
            }
            let fits = old.len() < limits.strings && member.len() <= limits.value;
            match parse_int(member).filter(|_| old.has_ints()) {
                Some(value) if old.len() < limits.ints => {
                    small.insert_int(value);
                    return true;
                }
                None if fits && (!old.has_ints() || old.longest_int() <= limits.value) => {
                    small.push(member);
                    return true;
                }
                _ => self.make_table(limits),
            }
        }
        match &mut self.0 {
            Repr::Table(table) => {
                let hash = table.hasher.hash(member);
                table.members.trie_mut().upsert_packed(hash, member, |found| found.is_none().then_some(Entry(member)))
            }
            Repr::Small(_) => unreachable!("made a table above"),
        }
    }

    /// Removes a member. Returns whether it existed.
    pub(crate) fn remove(&mut self, member: &[u8]) -> bool {
        match &mut self.0 {
            Repr::Small(small) => {
                let position = small.get_ref().position(member);
                if let Some(position) = position {
                    small.remove_at(&[position as u32]);
                }
                position.is_some()
            }
            Repr::Table(table) => {
                let hash = table.hasher.hash(member);
                // A miss must not copy anything that a view shares.
                table.trie().get(hash, member).is_some() && table.members.trie_mut().remove(hash, member).is_some()
            }
        }
    }

    /// Removes the members at these positions, which must ascend. Returns what is to be freed.
    pub(super) fn remove_at(&mut self, positions: &[u32]) -> Vec<Lone> {
        match &mut self.0 {
            Repr::Small(small) => {
                small.remove_at(positions);
                Vec::new()
            }
            Repr::Table(table) => table.members.trie_mut().remove_at(positions).into_iter().flatten().collect(),
        }
    }

    pub(super) fn make_table(&mut self, limits: &SetLimits) {
        *self = Self::table(self.get_ref().iter(), limits);
    }

    /// Makes a table of different members. Costs the least if they are in hash order.
    fn table<'m>(members: impl Iterator<Item = Member<'m>>, limits: &SetLimits) -> Self {
        let mut members: Vec<(u32, Member<'m>)> = members.map(|member| (limits.hasher.hash(&member), member)).collect();
        // Recognizes a sorted sequence in one pass.
        members.sort_by(|(tag, one), (other_tag, other)| (tag, &**one).cmp(&(other_tag, other)));
        let mut entries = Chunked::<PackedMembers>::new(limits.revision);
        for (tag, member) in &members {
            entries.trie_mut().upsert_packed(*tag, member, |_| Some(Entry(member)));
        }
        Self(Repr::Table(Box::new(Table { members: entries, hasher: limits.hasher })))
    }

    /// Makes a set of `len` different members.
    pub(super) fn build<'m>(len: usize, members: impl Iterator<Item = Member<'m>>, limits: &SetLimits) -> Self {
        if len > limits.most() {
            return Self::table(members, limits);
        }
        let mut set = Self::new();
        members.for_each(|member| {
            set.add(&member, limits);
        });
        set
    }

    pub(super) fn chunked_mut(&mut self) -> Option<&mut Chunked<PackedMembers>> {
        if let Repr::Table(table) = &mut self.0 { Some(&mut table.members) } else { None }
    }

    /// Reads a small set that [`SetRef::put`] wrote.
    pub(super) fn read_small(reader: &mut Reader<'_>, ints: bool) -> Result<Self, Corrupt> {
        Small::read(reader, ints).map(|small| Self(Repr::Small(small)))
    }

    /// Reads a table that [`SetRef::put`] wrote. A split one is complete once it was filled.
    pub(super) fn read_table(reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt> {
        let members = Chunked::<PackedMembers>::read(reader, split, hasher, at)?;
        if members.trie().is_empty() {
            return Err(reader.corrupt("members of a set"));
        }
        Ok(Self(Repr::Table(Box::new(Table { members, hasher: *hasher }))))
    }
}

impl<'a> SetRef<'a> {
    /// A small set of `len` members with these bytes.
    pub(super) fn of_members(bytes: &'a [u8], len: usize, ints: bool) -> Self {
        Self(ReprRef::Small(SmallRef::of(bytes, len, ints)))
    }

    /// A copy, which shares its members until one of them changes.
    pub(super) fn to_set(self) -> Set {
        Set(match self.0 {
            ReprRef::Small(small) => Repr::Small(small.to_small()),
            ReprRef::Table(table) => Repr::Table(Box::new(table.clone())),
        })
    }

    /// Whether both are the same set, and not only equal.
    pub(super) fn is(self, other: Self) -> bool {
        match (self.0, other.0) {
            (ReprRef::Small(one), ReprRef::Small(other)) => std::ptr::eq(one.members(), other.members()),
            (ReprRef::Table(one), ReprRef::Table(other)) => std::ptr::eq(one, other),
            _ => false,
        }
    }

    /// The number of members.
    pub(crate) fn len(self) -> usize {
        match self.0 {
            ReprRef::Small(small) => small.len(),
            ReprRef::Table(table) => table.trie().len(),
        }
    }

    /// Whether it has no members.
    pub(crate) fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// The small form, if it has one. SSCAN returns such a set at once.
    pub(super) fn small(self) -> Option<SmallRef<'a>> {
        if let ReprRef::Small(small) = self.0 { Some(small) } else { None }
    }

    /// Whether it has this member.
    pub(crate) fn contains(self, member: &[u8]) -> bool {
        match self.0 {
            ReprRef::Small(small) => small.position(member).is_some(),
            ReprRef::Table(table) => table.trie().get(table.hasher.hash(member), member).is_some(),
        }
    }

    /// All members: integers in ascending order and strings in the order of insertion while it is small, else in hash
    /// order.
    pub(crate) fn iter(self) -> Members<'a> {
        Members(match self.0 {
            ReprRef::Small(small) => MembersOf::Small(small.iter()),
            ReprRef::Table(table) => MembersOf::Table(table.trie().iter()),
        })
    }

    /// The n-th member in that order.
    pub(crate) fn nth(self, n: usize) -> Option<Member<'a>> {
        match self.0 {
            ReprRef::Small(small) => small.iter().nth(n),
            ReprRef::Table(table) => table.trie().nth(n).map(Member::of),
        }
    }

    /// The position of a member in that order.
    pub(crate) fn position(self, member: &[u8]) -> Option<usize> {
        match self.0 {
            ReprRef::Small(small) => small.position(member),
            ReprRef::Table(table) => table.trie().position(table.hasher.hash(member), member),
        }
    }

    /// The members, unless the set is small.
    pub(super) fn chunked(self) -> Option<&'a Chunked<PackedMembers>> {
        if let ReprRef::Table(table) = self.0 { Some(&table.members) } else { None }
    }

    /// About the size of all members together.
    pub(crate) fn bytes(self) -> usize {
        match self.0 {
            ReprRef::Small(small) => small.bytes(),
            ReprRef::Table(table) => table.trie().weight(),
        }
    }

    /// See [`ValueType::weight`](crate::types::traits::ValueType::weight).
    pub(super) fn weight(self) -> usize {
        match self.0 {
            ReprRef::Small(small) => small.bytes(),
            ReprRef::Table(table) => table.members.weight(),
        }
    }

    /// See [`ValueType::put`](crate::types::traits::ValueType::put).
    pub(super) fn put(self, out: &mut Vec<u8>) {
        match self.0 {
            ReprRef::Small(small) => small.put(out),
            ReprRef::Table(table) => table.members.put(out),
        }
    }

    /// Passes at least `count` members from `cursor` on to `each` (all of them while small), and returns the next
    /// cursor, 0 at the end. A scan finds every member that exists from its beginning to its end.
    pub(super) fn scan(self, cursor: u64, count: usize, mut each: impl FnMut(Member<'a>)) -> u64 {
        match self.0 {
            ReprRef::Small(small) => {
                small.iter().for_each(each);
                0
            }
            ReprRef::Table(table) => {
                let Ok(from) = u32::try_from(cursor) else {
                    return 0;
                };
                table.trie().scan_page(from, count, |entry| each(Member::of(entry))).map_or(0, u64::from)
            }
        }
    }

    /// Estimated memory.
    pub(super) fn memory_bytes(self) -> usize {
        match self.0 {
            ReprRef::Small(small) => small.bytes(),
            ReprRef::Table(table) => {
                /// Tag, end, the member's share of the nodes, and unused space.
                const HEAD: usize = 14;
                let trie = table.trie();
                // A sample is precise enough for MEMORY USAGE.
                let sizes = trie.iter().take(16).map(|(_, entry)| HEAD + entry.0.len());
                sizes.sum::<usize>() * trie.len() / trie.len().clamp(1, 16)
            }
        }
    }
}

/// Iterates over the members of a set. Skipping with `nth` is fast.
pub(crate) struct Members<'a>(MembersOf<'a>);

enum MembersOf<'a> {
    Small(small::Iter<'a>),
    Table(trie::Iter<'a, PackedMembers>),
}

impl<'a> Iterator for Members<'a> {
    type Item = Member<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        self.nth(0)
    }

    fn nth(&mut self, n: usize) -> Option<Self::Item> {
        match &mut self.0 {
            MembersOf::Small(iter) => iter.nth(n),
            MembersOf::Table(iter) => iter.nth(n).map(|(_, entry)| Member::of(entry)),
        }
    }
}
