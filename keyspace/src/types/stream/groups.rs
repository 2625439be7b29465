//! Consumer groups: records before the entries.
//!
//! Groups, and the consumers of a group, have numbers from 1 on. A *directory* holds them: directory 0 the groups, and
//! directory N the consumers of group N. The [`RecordKind`] of its records has the directory's number and a part:
//!
//! | part | key | value |
//! |---|---|---|
//! | 0 | hash of a name, number | – |
//! | 1 | number | state and name |
//! | 2 | id of a pending entry of this group | its consumer, time and count of deliveries |
//! | 2 + C | id of a pending entry of consumer C | – |
//!
//! So an entry is found by group and by consumer, and the positions in the sequence count both. XACK removes one record
//! of either kind, which changes two chunks.
//!
//! A pending entry that XNACK has released has no owner in Redis. Here it has the delivery time 0 and belongs to the
//! consumer with the empty name, which is hidden until a client uses that name. Older versions of Redis can store the
//! same.

use std::borrow::Cow;
use std::cmp::Ordering;

use super::id::Id;
use super::records::{Key, Record, RecordKind, Records, number, put_string, string};
use super::value::{Head, Stream};
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::wire;
use crate::sequence::Sequence;

/// The directory of the groups.
pub const GROUPS: u64 = 0;

const NAMES: u64 = 0;
const MEMBERS: u64 = 1;
const PENDING: u64 = 2;

/// About how many bytes a pending entry takes.
pub const PENDING_BYTES: usize = 32;

/// The count of deliveries after `XNACK FATAL`.
pub const MOST_DELIVERIES: u64 = i64::MAX.unsigned_abs();

const fn kind(group: u64, part: u64) -> RecordKind {
    RecordKind { group, part }
}

/// The key of a group or a consumer.
const fn member(directory: u64, number: u64) -> Key {
    Key { kind: kind(directory, MEMBERS), id: Id { ms: number, seq: 0 } }
}

/// What a directory holds.
pub trait Member: Copy {
    fn put(&self, out: &mut Vec<u8>);
    fn read(bytes: &mut &[u8]) -> Option<Self>;
}

/// A number that may be missing.
fn put_optional(out: &mut Vec<u8>, number: Option<u64>) {
    wire::put_u64(out, number.map_or(0, |number| number.saturating_add(1)));
}

fn optional(bytes: &mut &[u8]) -> Option<Option<u64>> {
    number(bytes).map(|number| number.checked_sub(1))
}

/// The state of a consumer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Group {
    /// The last entry that was delivered to any consumer.
    pub last_id: Id,
    /// How many entries the stream had received up to that one, if that is known.
    pub entries_read: Option<u64>,
}

impl Member for Group {
    fn put(&self, out: &mut Vec<u8>) {
        wire::put_u64(out, self.last_id.ms);
        wire::put_u64(out, self.last_id.seq);
        put_optional(out, self.entries_read);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        let last_id = Id { ms: number(bytes)?, seq: number(bytes)? };
        Some(Self { last_id, entries_read: optional(bytes)? })
    }
}

/// The state of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Consumer {
    /// When it last called a command.
    pub seen_ms: u64,
    /// When it last received or claimed an entry.
    pub active_ms: Option<u64>,
}

impl Consumer {
    /// The state of the hidden consumer.
    pub const NOBODY: Self = Self { seen_ms: 0, active_ms: None };

    /// Whether the consumer with this name exists only to hold released entries.
    pub fn is_hidden(&self, name: &[u8], level: Level) -> bool {
        level >= level::NEWER_OPTIONS && name.is_empty() && self.seen_ms == 0
    }
}

/// Whether a pending entry with this owner and delivery time counts as released.
pub fn is_released(owner: &[u8], delivered_ms: u64, level: Level) -> bool {
    level >= level::NEWER_OPTIONS && owner.is_empty() && delivered_ms == 0
}

impl Member for Consumer {
    fn put(&self, out: &mut Vec<u8>) {
        wire::put_u64(out, self.seen_ms);
        put_optional(out, self.active_ms);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self { seen_ms: number(bytes)?, active_ms: optional(bytes)? })
    }
}

/// An entry that was delivered and not yet acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pending {
    pub id: Id,
    /// The number of its consumer.
    pub consumer: u64,
    pub delivered_ms: u64,
    pub deliveries: u64,
}

impl Pending {
    /// The count of deliveries after one more.
    pub fn next_count(&self, level: Level) -> u64 {
        let is_full = level >= level::NEWER_OPTIONS && self.deliveries == MOST_DELIVERIES;
        self.deliveries.saturating_add(u64::from(!is_full))
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.clear();
        wire::put_u64(out, self.consumer);
        wire::put_u64(out, self.delivered_ms);
        wire::put_u64(out, self.deliveries);
    }

    /// Reads a record that was checked when it was loaded.
    fn read(record: Record<'_>) -> Self {
        let mut values = record.values;
        let mut next = || number(&mut values).unwrap_or_default();
        Self { id: record.key.id, consumer: next(), delivered_ms: next(), deliveries: next() }
    }
}

/// A group or a consumer in a list.
#[derive(Clone, Copy, Debug)]
pub struct Listed<'a, T> {
    pub name: &'a [u8],
    pub number: u64,
    pub state: T,
}

impl Stream {
    /// Finds a group or a consumer by its name. Returns its number and its state.
    pub fn find<T: Member>(&self, hasher: &Hasher, directory: u64, name: &[u8]) -> Option<(u64, T)> {
        let hash = name_hash(hasher, name);
        let same = self.records(kind(directory, NAMES), Id { ms: hash, seq: 0 }, Id { ms: hash, seq: u64::MAX });
        same.map(|record| record.key.id.seq).find_map(|number| {
            let found = self.member(directory, number)?;
            (found.name == name).then_some((number, found.state))
        })
    }

    /// The number of entries that a group has not delivered yet. `None` if the group does not exist.
    pub(crate) fn undelivered(&self, hasher: &Hasher, name: &[u8]) -> Option<usize> {
        self.find::<Group>(hasher, GROUPS, name).map(|(_, group)| self.count_after(group.last_id))
    }

    /// Whether XREAD finds an entry with this id. `+` finds any.
    pub(crate) fn has_entry_after(&self, id: &[u8]) -> bool {
        self.count_after(Id::parse(id, 0).unwrap_or(Id::MIN)) > 0
    }

    fn count_after(&self, id: Id) -> usize {
        id.next().map_or(0, |from| self.entries(from, Id::MAX).len())
    }

    /// A group or a consumer by its number.
    pub fn member<T: Member>(&self, directory: u64, number: u64) -> Option<Listed<'_, T>> {
        listed(self.get(member(directory, number))?)
    }

    /// All groups, or all consumers of a group, sorted by their names.
    pub fn members<T: Member>(&self, directory: u64) -> Vec<Listed<'_, T>> {
        let mut all: Vec<_> = self.records(kind(directory, MEMBERS), Id::MIN, Id::MAX).filter_map(listed).collect();
        all.sort_unstable_by_key(|listed| listed.name);
        all
    }

    /// Finds a consumer that clients see.
    pub fn consumer(&self, hasher: &Hasher, group: u64, name: &[u8], level: Level) -> Option<u64> {
        let (number, state) = self.find::<Consumer>(hasher, group, name)?;
        (!state.is_hidden(name, level)).then_some(number)
    }

    /// The consumers that clients see, sorted by their names.
    pub fn consumers(&self, group: u64, level: Level) -> Vec<Listed<'_, Consumer>> {
        let mut all = self.members::<Consumer>(group);
        all.retain(|consumer| !consumer.state.is_hidden(consumer.name, level));
        all
    }

    /// The number of the consumer that holds released entries. Creates it if it is missing.
    pub fn nobody(&mut self, hasher: &Hasher, group: u64) -> u64 {
        let found = self.find::<Consumer>(hasher, group, b"");
        found.map_or_else(|| self.create(hasher, group, b"", Consumer::NOBODY), |(number, _)| number)
    }

    /// The number of groups, or of consumers of a group.
    pub fn count_members(&self, directory: u64) -> usize {
        self.records(kind(directory, MEMBERS), Id::MIN, Id::MAX).len()
    }

    /// Adds a group or a consumer, whose name must be new, and returns its number.
    pub fn create<T: Member>(&mut self, hasher: &Hasher, directory: u64, name: &[u8], state: T) -> u64 {
        let number = self.last(kind(directory, MEMBERS)).map_or(0, |last| last.key.id.ms) + 1;
        let values = member_values(name, state);
        self.put(member(directory, number), &values);
        self.put(name_key(hasher, directory, name, number), &[]);
        number
    }

    /// Changes the state of a group or of a consumer.
    pub fn update<T: Member>(&mut self, directory: u64, number: u64, state: T) {
        let Some(Listed { name, .. }) = self.member::<T>(directory, number) else { return };
        let values = member_values(name, state);
        self.put(member(directory, number), &values);
    }

    /// Records that a consumer has called a command, and creates it if it is new. Returns its number, its state, which
    /// the caller must store with [`Stream::update`], and whether it is new.
    pub fn call_of(
        &mut self,
        hasher: &Hasher,
        group: u64,
        name: &[u8],
        now_ms: u64,
        level: Level,
    ) -> (u64, Consumer, bool) {
        if let Some((number, state)) = self.find::<Consumer>(hasher, group, name) {
            return (number, Consumer { seen_ms: now_ms, ..state }, state.is_hidden(name, level));
        }
        let state = Consumer { seen_ms: now_ms, active_ms: None };
        (self.create(hasher, group, name, state), state, true)
    }

    fn forget<T: Member>(&mut self, hasher: &Hasher, directory: u64, number: u64) {
        let Some(Listed { name, .. }) = self.member::<T>(directory, number) else { return };
        let name = name_key(hasher, directory, name, number);
        self.remove(name);
        self.remove(member(directory, number));
    }

    /// Removes a group with its consumers and their pending entries, and returns these records.
    pub fn destroy_group(&mut self, hasher: &Hasher, number: u64) -> Sequence<Records> {
        self.forget::<Group>(hasher, GROUPS, number);
        self.remove_kinds(kind(number, 0)..kind(number + 1, 0))
    }

    /// Removes a consumer and its pending entries, and returns the number of these.
    pub fn remove_consumer(&mut self, hasher: &Hasher, group: u64, consumer: u64) -> usize {
        let own: Vec<Id> = self.owned(group, consumer, Id::MIN).collect();
        for id in &own {
            self.remove(Key { kind: kind(group, PENDING), id: *id });
        }
        self.remove_kinds(kind(group, PENDING + consumer)..kind(group, PENDING + consumer + 1));
        self.forget::<Consumer>(hasher, group, consumer);
        own.len()
    }

    /// The pending entries of a group between two ids.
    pub fn pending(
        &self,
        group: u64,
        from: Id,
        to: Id,
    ) -> impl DoubleEndedIterator<Item = Pending> + ExactSizeIterator {
        self.records(kind(group, PENDING), from, to).map(Pending::read)
    }

    /// The pending entry with this id.
    pub fn pending_entry(&self, group: u64, id: Id) -> Option<Pending> {
        self.get(Key { kind: kind(group, PENDING), id }).map(Pending::read)
    }

    /// The ids of a consumer's pending entries, from one on.
    pub fn owned(&self, group: u64, consumer: u64, from: Id) -> impl ExactSizeIterator<Item = Id> {
        self.records(kind(group, PENDING + consumer), from, Id::MAX).map(|record| record.key.id)
    }

    /// Makes an entry pending, or changes a pending one.
    pub fn assign(&mut self, group: u64, pending: Pending) {
        let before = self.pending_entry(group, pending.id).map(|before| before.consumer);
        let mut values = Vec::new();
        pending.put(&mut values);
        self.put(Key { kind: kind(group, PENDING), id: pending.id }, &values);
        if before != Some(pending.consumer) {
            if let Some(before) = before {
                self.remove(Key { kind: kind(group, PENDING + before), id: pending.id });
            }
            self.put(Key { kind: kind(group, PENDING + pending.consumer), id: pending.id }, &[]);
        }
    }

    /// Makes entries pending that were delivered for the first time. The ids must ascend.
    pub fn deliver(&mut self, group: u64, consumer: u64, ids: &[Id], now_ms: u64) {
        let pending = |id: &Id| Pending { id: *id, consumer, delivered_ms: now_ms, deliveries: 1 };
        let last = self.last(kind(group, PENDING)).map(|last| last.key.id);
        if ids.first().copied() <= last {
            return ids.iter().for_each(|id| self.assign(group, pending(id)));
        }
        // They follow all others, so one search finds the places of all.
        let mut values = Vec::new();
        for part in [PENDING, PENDING + consumer] {
            let at = self.position(Key { kind: kind(group, part + 1), id: Id::MIN });
            for (n, id) in ids.iter().enumerate() {
                match part {
                    PENDING => pending(id).put(&mut values),
                    _ => values.clear(),
                }
                let key = Key { kind: kind(group, part), id: *id };
                self.insert(at + n, Record { key, names: &[], values: &values });
            }
        }
    }

    /// Removes a pending entry. Returns whether it existed.
    pub fn acknowledge(&mut self, group: u64, id: Id) -> bool {
        let Some(pending) = self.pending_entry(group, id) else { return false };
        self.remove(Key { kind: kind(group, PENDING), id });
        self.remove(Key { kind: kind(group, PENDING + pending.consumer), id });
        true
    }

    /// Appends the records of a group that is being loaded. The consumers have the numbers from 1 on; the pending
    /// entries are sorted.
    pub fn load_group(
        records: &mut Sequence<Records>,
        hasher: &Hasher,
        group: u64,
        consumers: &[(Cow<'_, [u8]>, Consumer)],
        pending: &[Pending],
    ) {
        let mut put = |key, values: &[u8]| records.push_back(Record { key, names: &[], values });
        let numbered = || (1..).zip(consumers);
        let mut names: Vec<Key> = numbered().map(|(number, (name, _))| name_key(hasher, group, name, number)).collect();
        names.sort_unstable();
        names.into_iter().for_each(|key| put(key, &[]));
        for (number, (name, state)) in numbered() {
            put(member(group, number), &member_values(name, *state));
        }
        let mut values = Vec::new();
        for entry in pending {
            entry.put(&mut values);
            put(Key { kind: kind(group, PENDING), id: entry.id }, &values);
        }
        let mut owned: Vec<_> = pending.iter().map(|entry| (entry.consumer, entry.id)).collect();
        owned.sort_unstable();
        owned.into_iter().for_each(|(consumer, id)| put(Key { kind: kind(group, PENDING + consumer), id }, &[]));
    }

    /// Passes what Redis replicates exactly, besides the entries, to `each`: the last id, each group with its last id,
    /// and each pending id with its group and owner. Two copies of a stream can differ in all else.
    pub fn for_each_replicated_fact(&self, each: &mut dyn FnMut(&[&[u8]])) {
        each(&[&self.head().last_id.to_bytes()]);
        for group in self.members::<Group>(GROUPS) {
            each(&[group.name, &group.state.last_id.to_bytes()]);
            for consumer in self.members::<Consumer>(group.number) {
                let owned = self.owned(group.number, consumer.number, Id::MIN);
                owned.for_each(|id| each(&[group.name, &id.to_bytes(), consumer.name]));
            }
        }
    }

    /// What the lag of a group is computed from.
    pub fn progress(&self) -> Progress {
        Progress { head: self.head(), len: self.len() as u64, first_id: self.first_id().unwrap_or_default() }
    }
}

fn member_values<T: Member>(name: &[u8], state: T) -> Vec<u8> {
    let mut values = Vec::with_capacity(name.len() + 24);
    state.put(&mut values);
    put_string(&mut values, name);
    values
}

fn listed<T: Member>(record: Record<'_>) -> Option<Listed<'_, T>> {
    let mut values = record.values;
    let state = T::read(&mut values)?;
    Some(Listed { name: string(&mut values)?, number: record.key.id.ms, state })
}

/// The upper 44 bits of a hash, which [`Key::number`] keeps.
fn name_hash(hasher: &Hasher, name: &[u8]) -> u64 {
    hasher.whole(name) >> 20
}

fn name_key(hasher: &Hasher, directory: u64, name: &[u8], number: u64) -> Key {
    Key { kind: kind(directory, NAMES), id: Id { ms: name_hash(hasher, name), seq: number } }
}

/// The counters of a stream, which tell how many entries precede an id. Entries that XDEL removed after it make that
/// unknown.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    head: Head,
    len: u64,
    first_id: Id,
}

impl Progress {
    /// Whether an entry from this id on may have been deleted.
    fn has_gap_from(&self, id: Id) -> bool {
        let deleted = self.head.max_deleted_id;
        self.len > 0 && deleted != Id::MIN && self.first_id <= deleted && id <= deleted
    }

    /// How many entries the stream had received up to this id, if that is known.
    pub fn entries_up_to(&self, id: Id) -> Option<u64> {
        let Head { last_id, max_deleted_id, entries_added } = self.head;
        if entries_added == 0 || self.len == 0 && id <= last_id {
            return Some(entries_added);
        }
        if id != Id::MIN && id < max_deleted_id {
            return None;
        }
        match id.cmp(&last_id) {
            Ordering::Equal => return Some(entries_added),
            Ordering::Greater => return None,
            Ordering::Less => {}
        }
        if max_deleted_id != Id::MIN && max_deleted_id >= self.first_id {
            return None;
        }
        let before = entries_added.saturating_sub(self.len);
        match id.cmp(&self.first_id) {
            Ordering::Less => Some(before),
            Ordering::Equal => Some(before + 1),
            Ordering::Greater => None,
        }
    }

    /// Records the delivery of an entry to a group.
    pub fn advance(&self, group: &mut Group, id: Id) {
        if id <= group.last_id {
            return;
        }
        let is_exact = group.last_id >= self.first_id && !self.has_gap_from(group.last_id);
        if let Some(read) = group.entries_read.filter(|_| is_exact) {
            group.entries_read = Some(read.saturating_add(1));
        } else if self.head.entries_added > 0 {
            group.entries_read = self.entries_up_to(id);
        }
        group.last_id = id;
    }

    /// The number of entries that a group has yet to read, if that is known.
    pub fn lag(&self, group: &Group) -> Option<i64> {
        if self.head.entries_added == 0 || self.len == 0 {
            return Some(0);
        }
        if group.last_id < self.first_id && self.head.max_deleted_id < self.first_id {
            return Some(self.len.cast_signed());
        }
        let exact = group.entries_read.filter(|_| !self.has_gap_from(group.last_id));
        let read = exact.or_else(|| self.entries_up_to(group.last_id))?;
        Some(self.head.entries_added.wrapping_sub(read).cast_signed())
    }
}
