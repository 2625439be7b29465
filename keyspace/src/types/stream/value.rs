//! The data structure of a stream: one sequence of records.
//!
//! The records are sorted by their [`Key`]: first those of the consumer groups (`groups`), then the entries. So
//! everything that may become large shares one trie and its chunks, a change of any record rewrites one chunk, and an
//! entry is found in O(log N). The alternative, a trie for each group, would need an address of its own in the ids of
//! chunks.
//!
//! A stream can be empty: its last id and its groups remain.

use std::ops::Range;

use super::id::Id;
use super::records::{Key, Record, RecordKind, Records, string_size};
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::relocate::relocate_field;
use crate::base::wire::{self, Reader};
use crate::chunking::Elements;
use crate::sequence::{self, Sequence};
use crate::types::traits::STEP_BYTES;

/// Entries and consumer groups.
#[derive(Clone)]
pub struct Stream(Box<Parts>);

relocate_field!(Stream: Self(parts) => parts);

#[derive(Clone)]
struct Parts {
    records: Sequence<Records>,
    /// The number of records before the entries.
    others: usize,
    head: Head,
    /// `None` until a command changes the stream at [`level::NEWER_OPTIONS`] or later.
    marks: Option<Marks>,
}

relocate_field!(Parts: Self { records, .. } => records);

/// Where the first node of the stream began, and which changes WATCH ignores.
#[derive(Clone, Copy, Debug, Default)]
struct Marks {
    /// See [`Stream::removed`].
    removed: u64,
    /// The revision of the last change that WATCH ignores.
    ignored: u64,
    /// What WATCH sees while the key has that revision.
    watched: u64,
}

/// The counters that outlive the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// The highest id ever, which the next entry must exceed.
    pub last_id: Id,
    /// The highest id that XDEL has removed.
    pub max_deleted_id: Id,
    /// The number of entries ever added.
    pub entries_added: u64,
}

impl Default for Stream {
    fn default() -> Self {
        Self(Box::new(Parts { records: Sequence::new(0), others: 0, head: Head::default(), marks: None }))
    }
}

const fn entry(id: Id) -> Key {
    Key { kind: RecordKind::ENTRIES, id }
}

impl Stream {
    /// The number of entries.
    pub fn len(&self) -> usize {
        self.0.records.len() - self.0.others
    }

    /// The counters.
    pub fn head(&self) -> Head {
        self.0.head
    }

    /// The counters, to change them.
    pub fn head_mut(&mut self) -> &mut Head {
        &mut self.0.head
    }

    /// Whether the stream has [`Marks`], which earlier builds cannot read.
    pub(super) fn has_marks(&self) -> bool {
        self.0.marks.is_some()
    }

    /// Call this before a change: from [`level::NEWER_OPTIONS`] on, the stream gets its [`Marks`].
    pub(super) fn upgrade(&mut self, level: Level) {
        if level >= level::NEWER_OPTIONS && self.0.marks.is_none() {
            let removed = if self.len() == 0 { 0 } else { self.removed() };
            self.0.marks = Some(Marks { removed, ..Marks::default() });
        }
    }

    /// The number of entries that were removed since the first entry was last known to begin a node of Redis.
    pub(super) fn removed(&self) -> u64 {
        let ever = self.0.head.entries_added.saturating_sub(self.len() as u64);
        self.0.marks.map_or(ever, |marks| marks.removed)
    }

    /// Records that the first entry begins a node.
    pub(super) fn begin_node(&mut self) {
        if let Some(marks) = &mut self.0.marks {
            marks.removed = 0;
        }
    }

    fn count_removed(&mut self, count: usize) {
        let is_empty = self.len() == 0;
        if let Some(marks) = &mut self.0.marks {
            marks.removed = if is_empty { 0 } else { marks.removed.saturating_add(count as u64) };
        }
    }

    /// The revision of the last change that WATCH notices, if the key has this revision.
    pub fn watched_revision(&self, revision: u64) -> u64 {
        self.0.marks.filter(|marks| marks.ignored == revision).map_or(revision, |marks| marks.watched)
    }

    /// Makes WATCH ignore the change that takes the key from one revision to the next.
    pub(super) fn ignore_change(&mut self, before: u64, after: u64) {
        let watched = self.watched_revision(before);
        if let Some(marks) = &mut self.0.marks {
            (marks.ignored, marks.watched) = (after, watched);
        }
    }

    /// The id of the first entry.
    pub fn first_id(&self) -> Option<Id> {
        self.entries_at(0..1).next().map(|first| first.key.id)
    }

    /// The id of the last entry.
    pub fn top_id(&self) -> Option<Id> {
        let last = self.entries_at(self.len().checked_sub(1)?..self.len()).next();
        last.map(|last| last.key.id)
    }

    /// The entries between two ids, both included.
    pub fn entries(&self, from: Id, to: Id) -> sequence::Range<'_, Records> {
        self.0.records.range(self.positions(entry(from), entry(to)))
    }

    /// The entries at these positions.
    pub fn entries_at(&self, range: Range<usize>) -> sequence::Range<'_, Records> {
        self.0.records.range(self.0.others + range.start..self.0.others + range.end)
    }

    /// The steps of work to return this many entries.
    pub fn steps_of_entries(&self, count: usize) -> u64 {
        let bytes = self.0.records.bytes() / self.0.records.len().max(1) * count;
        (count + bytes / STEP_BYTES) as u64
    }

    /// The entry with this id.
    pub fn entry(&self, id: Id) -> Option<Record<'_>> {
        self.get(entry(id))
    }

    /// Appends an entry. Its id must exceed the last id.
    pub fn add(&mut self, id: Id, names: &[u8], values: &[u8]) {
        debug_assert!(id > self.0.head.last_id);
        self.0.records.push_back(Record { key: entry(id), names, values });
        self.0.head.last_id = id;
        // Redis wraps around as well. Only a payload of RESTORE can get it this far.
        self.0.head.entries_added = self.0.head.entries_added.wrapping_add(1);
    }

    /// Adds an entry with any id, or replaces the one that has it.
    pub(super) fn put_entry(&mut self, entry: Record<'_>) {
        if entry.key.id > self.0.head.last_id {
            return self.add(entry.key.id, entry.names, entry.values);
        }
        let is_new = !self.remove(entry.key);
        let at = self.position(entry.key);
        // The next entry may have to repeat names that it has shared with the one before.
        let next = self.0.records.get(at).filter(|next| next.names != entry.names);
        let growth = next.map_or(0, |next| string_size(next.names));
        self.0.records.insert_growing(at, entry, growth);
        self.0.head.entries_added = self.0.head.entries_added.wrapping_add(is_new.into());
    }

    /// Removes an entry. Returns whether it existed.
    pub fn delete(&mut self, id: Id) -> bool {
        let found = self.remove(entry(id));
        let highest = &mut self.0.head.max_deleted_id;
        if found && *highest < id {
            *highest = id;
        }
        self.count_removed(usize::from(found));
        found
    }

    /// Removes the entries at these positions and returns them.
    pub(crate) fn remove_entries(&mut self, range: Range<usize>) -> Sequence<Records> {
        let removed = self.0.records.remove_range(self.0.others + range.start..self.0.others + range.end);
        self.count_removed(range.len());
        removed
    }

    /// The position of the first record with this key or a higher one.
    pub(super) fn position(&self, key: Key) -> usize {
        match key.kind {
            _ if key == entry(Id::MIN) => self.0.others,
            kind if kind != RecordKind::ENTRIES && self.0.others == 0 => 0,
            _ => self.0.records.partition_point(key.number(), |record| record.key < key),
        }
    }

    /// The positions of the records between two keys, both included.
    fn positions(&self, from: Key, to: Key) -> Range<usize> {
        let end = match to.id.next() {
            Some(id) => self.position(Key { id, ..to }),
            None if to.kind == RecordKind::ENTRIES => self.0.records.len(),
            None => self.position(Key { kind: RecordKind { part: to.kind.part + 1, ..to.kind }, id: Id::MIN }),
        };
        let from = self.position(from);
        from..end.max(from)
    }

    /// The records of one kind between two ids, both included.
    pub(super) fn records(&self, kind: RecordKind, from: Id, to: Id) -> sequence::Range<'_, Records> {
        self.0.records.range(self.positions(Key { kind, id: from }, Key { kind, id: to }))
    }

    /// The record with this key.
    pub(super) fn get(&self, key: Key) -> Option<Record<'_>> {
        self.0.records.get(self.position(key)).filter(|found| found.key == key)
    }

    /// The last record of a kind.
    pub(super) fn last(&self, kind: RecordKind) -> Option<Record<'_>> {
        let end = self.position(Key { kind: RecordKind { part: kind.part + 1, ..kind }, id: Id::MIN });
        self.0.records.get(end.checked_sub(1)?).filter(|last| last.key.kind == kind)
    }

    /// Inserts a record before the entries, or replaces the one with its key.
    pub(super) fn put(&mut self, key: Key, values: &[u8]) {
        let (at, record) = (self.position(key), Record { key, names: &[], values });
        if self.0.records.get(at).is_some_and(|found| found.key == key) {
            self.0.records.set(at, record);
        } else {
            self.insert(at, record);
        }
    }

    /// Inserts a record before the entries. Its position must be right.
    pub(super) fn insert(&mut self, at: usize, record: Record<'_>) {
        self.0.records.insert(at, record);
        self.0.others += 1;
    }

    /// Removes the record with this key. Returns whether it existed.
    pub(super) fn remove(&mut self, key: Key) -> bool {
        let at = self.position(key);
        let found = self.0.records.get(at).is_some_and(|found| found.key == key);
        if found {
            self.0.records.remove(at, |_| ());
            self.0.others -= usize::from(key.kind != RecordKind::ENTRIES);
        }
        found
    }

    /// Removes all records from one kind up to another, which is not included, and returns them.
    pub(super) fn remove_kinds(&mut self, kinds: Range<RecordKind>) -> Sequence<Records> {
        let [from, to] = [kinds.start, kinds.end].map(|kind| self.position(Key { kind, id: Id::MIN }));
        self.0.others -= to - from;
        self.0.records.remove_range(from..to)
    }

    /// Puts records before the entries of a stream that has none there yet.
    pub(super) fn load_others(&mut self, mut others: Sequence<Records>, level: Level) {
        if level >= level::NEWER_OPTIONS {
            others.iter().enumerate().for_each(|(at, record)| self.insert(at, record));
        } else if !others.is_empty() {
            // Earlier builds copy all entries, which determines the pages.
            self.0.others = others.len();
            others.extend(self.0.records.iter());
            self.0.records = others;
        }
    }

    /// The records, as chunks contain them.
    pub(super) fn elements(&self) -> &Sequence<Records> {
        &self.0.records
    }

    pub(super) fn elements_mut(&mut self) -> &mut Sequence<Records> {
        &mut self.0.records
    }

    /// See [`ValueType::put`](crate::types::traits::ValueType::put).
    pub(super) fn put_bytes(&self, out: &mut Vec<u8>) {
        let Head { last_id, max_deleted_id, entries_added } = self.0.head;
        for id in [last_id, max_deleted_id] {
            wire::put_u64(out, id.ms);
            wire::put_u64(out, id.seq);
        }
        wire::put_u64(out, entries_added);
        if let Some(Marks { removed, ignored, watched }) = self.0.marks {
            [removed, ignored, watched].into_iter().for_each(|number| wire::put_u64(out, number));
        }
        if !self.0.records.is_empty() {
            wire::put_len(out, self.0.others);
            self.0.records.put(out);
        }
    }

    /// Reads what [`Stream::put_bytes`] wrote.
    pub(super) fn read(
        reader: &mut Reader<'_>,
        has_records: bool,
        has_marks: bool,
        split: bool,
        hasher: &Hasher,
        at: u64,
    ) -> Result<Self, Corrupt> {
        let mut id = || Ok(Id { ms: reader.u64()?, seq: reader.u64()? });
        let (last_id, max_deleted_id) = (id()?, id()?);
        let head = Head { last_id, max_deleted_id, entries_added: reader.u64()? };
        let mut parts = Parts { records: Sequence::new(at), others: 0, head, marks: None };
        if has_marks {
            parts.marks = Some(Marks { removed: reader.u64()?, ignored: reader.u64()?, watched: reader.u64()? });
        }
        if has_records {
            parts.others = usize::try_from(reader.u64()?).unwrap_or(usize::MAX);
            parts.records = Sequence::read(reader, split, hasher, at)?;
        }
        let stream = Self(Box::new(parts));
        if split || stream.is_sound() { Ok(stream) } else { Err(reader.corrupt("records of a stream")) }
    }

    /// Whether the records fit to the rest.
    pub(super) fn is_sound(&self) -> bool {
        let Parts { records, others, head, .. } = &*self.0;
        let entries = entry(Id::MIN);
        *others == records.partition_point(entries.number(), |record| record.key < entries)
            && self.top_id().is_none_or(|top| top <= head.last_id)
    }
}
