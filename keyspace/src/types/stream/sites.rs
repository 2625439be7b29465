//! What sites exchange about a stream: its last id, its entries, and what each group has acknowledged.
//!
//! Consumers, pending entries and counters stay within their site. An entry can arrive behind the last one that a group
//! has delivered. Such a *late* entry is pending for the consumer [`LATE`] until XREADGROUP delivers it.
//!
//! Invariant: an entry up to a group's last id is pending, unless some site has acknowledged it or a command has
//! skipped it.

use std::collections::BTreeMap;

use super::groups::{Consumer, GROUPS, Group, Pending};
use super::id::Id;
use super::records::{Key, Record, RecordKind, number, put_string, string};
use super::value::Stream;
use crate::base::hasher::Hasher;
use crate::base::{level, wire};

/// The consumer that holds the late entries of a group.
pub(super) const LATE: &[u8] = b"quorate:late";
/// Begins the value of a cell unless that is an entry, which begins with the size of its names.
const NO_ENTRY: u8 = 0;

/// What a cell of a stream holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part<'a> {
    LastId,
    Group(&'a [u8]),
    Entry(Id),
}

impl<'a> Part<'a> {
    /// The names of the cells of all groups.
    pub(crate) const GROUPS: std::ops::Range<&'static [u8]> = &[1]..&[2];

    /// The name of its cell. Entries sort last, by id.
    pub(crate) fn name(self) -> Vec<u8> {
        match self {
            Self::LastId => Vec::new(),
            Self::Group(name) => [&[1], name].concat(),
            Self::Entry(id) => [&[2], &id.to_bytes()[..]].concat(),
        }
    }

    pub(crate) fn of(name: &'a [u8]) -> Option<Self> {
        match name {
            [] => Some(Self::LastId),
            [1, name @ ..] => Some(Self::Group(name)),
            [2, id @ ..] => Id::from_bytes(id).filter(|id| *id != Id::MIN).map(Self::Entry),
            _ => None,
        }
    }

    /// Whether its cell can have this value.
    pub(crate) fn allows(self, value: &[u8]) -> bool {
        match self {
            Self::LastId => read_last_id(value).is_some(),
            Self::Group(_) => Acks::read(value).is_some(),
            Self::Entry(id) => {
                read_entry(id, value).is_some_and(|entry| entry.is_sound() && is_canonical(entry, value))
            }
        }
    }
}

fn is_canonical(entry: Record<'_>, value: &[u8]) -> bool {
    let mut size = Vec::new();
    wire::put_len(&mut size, entry.names.len());
    value.starts_with(&size)
}

/// Whether the value of a cell is an entry.
pub(crate) fn is_entry(value: &[u8]) -> bool {
    value.first() != Some(&NO_ENTRY)
}

pub(super) fn read_entry(id: Id, mut values: &[u8]) -> Option<Record<'_>> {
    let names = string(&mut values)?;
    Some(Record { key: Key { kind: RecordKind::ENTRIES, id }, names, values })
}

pub(crate) fn last_id_value(id: Id) -> Vec<u8> {
    [&[NO_ENTRY], &id.to_bytes()[..]].concat()
}

pub(crate) fn read_last_id(value: &[u8]) -> Option<Id> {
    Id::from_bytes(value.strip_prefix(&[NO_ENTRY])?)
}

/// An entry in the order in which its site has written them. Ids alone can repeat after a deletion of the stream.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Mark {
    pub(crate) time_ms: u64,
    pub(crate) id: Id,
}

/// The entries that a group need not deliver at any site.
///
/// One id would not do, because an entry with a lower id may still be on its way. But each site's own entries arrive in
/// order.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Acks {
    /// 0 for a new group. It rises when the group is moved or created again, and the higher one wins.
    pub(crate) epoch: u64,
    /// The group begins after this id.
    pub(crate) start: Id,
    /// For each site, the entry up to which all of its entries are acknowledged.
    pub(crate) marks: BTreeMap<u16, Mark>,
}

impl Acks {
    pub(crate) fn value(&self) -> Vec<u8> {
        let mut out = vec![NO_ENTRY];
        let marks = self.marks.iter().flat_map(|(site, mark)| [(*site).into(), mark.time_ms, mark.id.ms, mark.id.seq]);
        [self.epoch, self.start.ms, self.start.seq].into_iter().chain(marks).for_each(|n| wire::put_u64(&mut out, n));
        out
    }

    pub(crate) fn read(value: &[u8]) -> Option<Self> {
        let rest = &mut value.strip_prefix(&[NO_ENTRY])?;
        let id = |rest: &mut &[u8]| Some(Id { ms: number(rest)?, seq: number(rest)? });
        let mut acks = Self { epoch: number(rest)?, start: id(rest)?, marks: BTreeMap::new() };
        while !rest.is_empty() {
            acks.advance(number(rest)?.try_into().ok()?, Mark { time_ms: number(rest)?, id: id(rest)? });
        }
        Some(acks)
    }

    pub(crate) fn advance(&mut self, site: u16, mark: Mark) {
        let known = self.marks.entry(site).or_default();
        *known = mark.max(*known);
    }

    /// The mark for an entry of a site. A higher id follows the known mark even if the site's time has gone back.
    pub(crate) fn in_order(&self, site: u16, entry: Mark) -> Mark {
        let earlier = self.marks.get(&site).filter(|known| known.id < entry.id);
        earlier.map_or(entry, |earlier| Mark { time_ms: entry.time_ms.max(earlier.time_ms), ..entry })
    }

    /// Combines concurrent writes. If two sites have created the group, it begins at the lower id.
    pub(crate) fn join(mut self, other: Self) -> Self {
        if self.epoch != other.epoch {
            return if self.epoch > other.epoch { self } else { other };
        }
        self.start = self.start.min(other.start);
        other.marks.into_iter().for_each(|(site, mark)| self.advance(site, mark));
        self
    }

    /// Whether the group is done with an entry of a site.
    pub(super) fn covers(&self, site: u16, entry: Mark) -> bool {
        entry.id <= self.start
            || self.marks.get(&site).is_some_and(|mark| entry.id <= mark.id && entry.time_ms <= mark.time_ms)
    }

    /// Whether the group has only moved forward since an earlier state.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        let has_marks = earlier.marks.iter().all(|(site, mark)| self.marks.get(site) >= Some(mark));
        self.epoch == earlier.epoch && self.start >= earlier.start && has_marks
    }
}

impl Stream {
    /// The value of an entry's cell.
    pub(crate) fn entry_value(&self, id: Id) -> Option<Vec<u8>> {
        let entry = self.entry(id)?;
        let mut value = Vec::with_capacity(entry.names.len() + entry.values.len() + 4);
        put_string(&mut value, entry.names);
        value.extend_from_slice(entry.values);
        Some(value)
    }

    /// All parts, in the order of their names.
    pub(crate) fn parts(&self) -> impl Iterator<Item = Part<'_>> {
        let groups = self.members::<Group>(GROUPS).into_iter().map(|group| Part::Group(group.name));
        [Part::LastId].into_iter().chain(groups).chain(self.ids_after(Id::MIN, Id::MAX).map(Part::Entry))
    }

    /// The number of groups and entries.
    pub(crate) fn count_parts(&self) -> usize {
        self.count_members(GROUPS) + self.len()
    }

    /// A part as all sites show it: the last id, nothing for a group, or the fields and values with spaces between
    /// them.
    pub(crate) fn describe(&self, part: Part<'_>) -> Vec<u8> {
        match part {
            Part::LastId => self.head().last_id.with_text(<[u8]>::to_vec),
            Part::Group(_) => Vec::new(),
            Part::Entry(id) => self.entry(id).map(|entry| entry.fields().join(&b' ')).unwrap_or_default(),
        }
    }

    /// The ids of the entries after one id, up to another.
    pub(super) fn ids_after(&self, after: Id, to: Id) -> impl ExactSizeIterator<Item = Id> {
        after.next().map_or_else(|| self.entries_at(0..0), |from| self.entries(from, to)).map(|entry| entry.key.id)
    }

    /// The id up to which a group has delivered all entries of this site's stream, and none is pending.
    pub(crate) fn frontier(&self, hasher: &Hasher, name: &[u8]) -> Option<Id> {
        let (group, state) = self.find::<Group>(hasher, GROUPS, name)?;
        let first = self.pending(group, Id::MIN, state.last_id).next();
        Some(first.map_or(state.last_id, |first| first.id.previous().unwrap_or_default()))
    }

    /// The late entries of a group, from an id on.
    pub(super) fn late(&self, hasher: &Hasher, group: u64, from: Id) -> Option<impl ExactSizeIterator<Item = Id>> {
        self.find::<Consumer>(hasher, group, LATE).map(|(consumer, _)| self.owned(group, consumer, from))
    }

    /// The number of late entries of a group.
    pub(crate) fn count_late(&self, hasher: &Hasher, name: &[u8]) -> usize {
        let group = self.find::<Group>(hasher, GROUPS, name);
        group.and_then(|(group, _)| self.late(hasher, group, Id::MIN)).map_or(0, |late| late.len())
    }

    pub(super) fn add_late(&mut self, hasher: &Hasher, group: u64, ids: &[Id], now_ms: u64) {
        if !ids.is_empty() {
            let (consumer, ..) = self.call_of(hasher, group, LATE, now_ms, level::SITES);
            ids.iter()
                .for_each(|&id| self.assign(group, Pending { id, consumer, delivered_ms: now_ms, deliveries: 0 }));
        }
    }

    /// Removes deleted entries from the late ones of all groups. Returns them with the names of these groups.
    pub(super) fn forget_late(&mut self, hasher: &Hasher, deleted: &[Id]) -> Vec<(Vec<u8>, Vec<Id>)> {
        let mut found = Vec::new();
        for group in self.members::<Group>(GROUPS) {
            let next = |from: Id| self.late(hasher, group.number, from)?.next();
            if next(Id::MIN).is_some() {
                let ids = Vec::from_iter(deleted.iter().copied().filter(|id| next(*id) == Some(*id)));
                found.push((group.number, (group.name.to_vec(), ids)));
            }
        }
        for (group, (_, ids)) in &found {
            ids.iter().for_each(|id| _ = self.acknowledge(*group, *id));
        }
        found.into_iter().map(|(_, named)| named).collect()
    }
}
