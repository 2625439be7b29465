//! A database: 16384 slots behind a two-level tree of `Arc`s, and an index of the keys that expire. Reads need only the
//! slots, so a view consists of them.
//!
//! A view is one clone of the root; the first write to a slot after that copies the root's and the branch's pointers
//! and the path within the slot, nothing else. Nothing here knows the time: the caller decides what has expired.

mod relocate;
mod scans;
mod tier;

use triomphe::Arc;

use self::tier::Tiers;
use crate::base::buckets::Buckets;
use crate::base::error::Corrupt;
use crate::base::eviction::{Access, Frequency};
use crate::base::hasher::{Rng, SLOTS};
#[cfg(madsim)]
use crate::base::mutants::{self, Mutant};
use crate::base::wire::{self, Reader};
use crate::flash::account::{Account, LARGE_VALUE};
use crate::item::{Item, NEVER, Sizes};
use crate::state::dirty_keys::DirtyKeys;
pub(crate) use crate::state::expiries::Expiries;
use crate::state::flash::block::Stub;
use crate::state::keys::{Key, Keys};
use crate::state::rollback::former_keys::FormerKeys;
use crate::state::rollback::tally::Change;
use crate::state::watch_marks::{MarkName, MarksOfDatabase};
use crate::trie::{FreeInSteps, Keyed, Trie, make_mut};

const WIDTH: usize = 128;

/// A key with its slot and hash, which are computed once per command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) slot: u16,
    pub(crate) hash: u32,
}

impl Place<'_> {
    /// The name of the key's mark in a database.
    pub(crate) fn mark_name(self, db: u16) -> MarkName {
        MarkName::new(db, self.slot, self.hash)
    }

    /// This place, if `key` is the very slice that it was computed for.
    #[inline]
    pub(crate) fn of_same<'k>(self, key: &'k [u8]) -> Option<Place<'k>> {
        std::ptr::eq(self.key, key).then_some(Place { key, slot: self.slot, hash: self.hash })
    }
}

/// The items of a system slot, which never move to flash. The trie knows the revision of its last change.
pub(crate) type Slot = Trie<Vec<Item>>;

static NO_KEYS: Keys = Keys::EMPTY;

/// Sums over items. They are zero in a restored view that was never installed.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Totals {
    /// Number of keys with a TTL, and the sum of their expiries, for INFO.
    expires: u64,
    ends_sum: u128,
    /// The sums of [`Item::footprint`] and of [`Sizes::heap`]. No part of the state.
    footprint: u64,
    heap: u64,
    /// The sum of [`Item::stored_bytes`].
    stored: u64,
    /// The part of `heap` in values that are too large for flash, and the [`Item::tier_bytes`] on flash. No part of the
    /// state.
    large: u64,
    unloaded: u64,
}

impl Totals {
    #[inline]
    fn of(item: &Item) -> Self {
        let end = item.expire_at();
        let Sizes { footprint, stored, heap, unloaded } = item.sizes();
        let large = if heap > LARGE_VALUE && item.paged().is_none() { heap } else { 0 };
        let (expires, ends_sum) = (end.is_some().into(), end.unwrap_or(0).into());
        Self { expires, ends_sum, footprint, heap, stored, large, unloaded }
    }

    /// The footprint of an item changes when it is decoded, so a stub counts [`Item::tier_bytes`] instead.
    fn of_stub(stub: Stub<'_>) -> Self {
        let (end, (stored, tiered)) = (stub.facts().expire_at(), stub.facts().sizes(stub.weight()));
        let (expires, ends_sum) = (end.is_some().into(), end.unwrap_or(0).into());
        Self { expires, ends_sum, footprint: tiered, stored, unloaded: tiered, ..Self::default() }
    }

    #[inline]
    fn add(&mut self, other: Self) {
        self.expires += other.expires;
        self.ends_sum += other.ends_sum;
        self.footprint += other.footprint;
        self.heap += other.heap;
        self.stored += other.stored;
        self.large += other.large;
        self.unloaded += other.unloaded;
    }

    #[inline]
    fn subtract(&mut self, other: Self) {
        debug_assert!(
            self.stored >= other.stored,
            "invariant: a key frees no more stored bytes than were counted ({} of {})",
            other.stored,
            self.stored
        );
        self.expires -= other.expires;
        self.ends_sum -= other.ends_sum;
        self.footprint = self.footprint.saturating_sub(other.footprint);
        self.heap = self.heap.saturating_sub(other.heap);
        self.stored = self.stored.saturating_sub(other.stored);
        self.large = self.large.saturating_sub(other.large);
        self.unloaded -= other.unloaded;
    }
}

/// The slots of one bucket.
#[derive(Clone)]
struct Row {
    slots: [Keys; WIDTH],
    totals: Totals,
    /// Counts the handles and caches, once a key has moved to flash.
    account: Option<Arc<Account>>,
    /// In a shadow database, no slot has changed after this revision. See [`Slots::mark_bucket`].
    changed_at: u64,
    /// Like `changed_at`, without the changes that are known to come from merges or collection.
    written_at: u64,
}

impl Row {
    const BYTES: u64 = (size_of::<Self>() + size_of::<usize>()).next_multiple_of(1024) as u64;

    #[cold]
    fn empty() -> Arc<Self> {
        Arc::new(Self {
            slots: [const { Keys::EMPTY }; WIDTH],
            totals: Totals::default(),
            account: None,
            changed_at: 0,
            written_at: 0,
        })
    }
}

/// Rows are created on the first write. The counts let iterations skip rows without keys.
#[derive(Clone)]
struct Root {
    rows: [Option<Arc<Row>>; WIDTH],
    counts: [usize; WIDTH],
    /// Like [`Slots::floor`], for each row, once one has moved.
    floors: Option<Arc<[u64; WIDTH]>>,
}

/// All slots.
#[derive(Clone)]
pub(crate) struct Slots {
    root: Arc<Root>,
    len: u64,
    /// Chunks count as changed at this revision, even if the slot has an earlier one (after databases were swapped).
    floor: u64,
    totals: Totals,
    /// The memory of the rows, which stay when their keys are gone.
    row_bytes: u64,
}

impl Default for Slots {
    fn default() -> Self {
        let root = Arc::new(Root { rows: [const { None }; WIDTH], counts: [0; WIDTH], floors: None });
        Self { root, len: 0, floor: 0, totals: Totals::default(), row_bytes: 0 }
    }
}

impl Slots {
    /// A database with the totals of this one, but without any key.
    pub(crate) fn totals(&self) -> Self {
        Self { root: Self::default().root, ..*self }
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Whether this is an unchanged clone of the other. A change copies the root while a clone shares it.
    pub(crate) fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.root, &other.root)
    }

    pub(crate) fn put_totals(&self, out: &mut Vec<u8>) {
        wire::put_u64(out, self.len);
        if self.len > 0 {
            [self.expires(), self.footprint()].into_iter().for_each(|total| wire::put_u64(out, total));
            out.extend_from_slice(&self.totals.ends_sum.to_le_bytes());
        }
    }

    /// The inverse of [`Slots::put_totals`]. `empty` has no keys.
    pub(crate) fn read_totals(reader: &mut Reader<'_>, empty: &Self) -> Result<Self, Corrupt> {
        let mut totals = Self { len: reader.u64()?, ..empty.clone() };
        if totals.len > 0 {
            let (expires, footprint, ends_sum) = (reader.u64()?, reader.u64()?, reader.u128_le()?);
            totals.totals = Totals { expires, footprint, ends_sum, ..Totals::default() };
        }
        Ok(totals)
    }

    /// Sets the size of an outline's database.
    pub(crate) fn set_stored_bytes(&mut self, bytes: u64) {
        self.totals.stored = bytes;
    }

    /// Sets the [occupied size](Slots::occupied_bytes) of an outline's database.
    pub(crate) fn set_occupied_bytes(&mut self, bytes: u64) {
        self.totals.heap = bytes;
    }

    pub(crate) fn bucket_bytes(&self, bucket: u8) -> u64 {
        self.root.rows[usize::from(bucket)].as_ref().map_or(0, |row| row.totals.stored)
    }

    pub(crate) fn row_bytes(&self) -> u64 {
        self.row_bytes
    }

    pub(crate) fn slot(&self, slot: u16) -> Option<&Keys> {
        let slot = usize::from(slot) % SLOTS;
        self.root.rows[slot / WIDTH].as_ref().map(|row| &row.slots[slot % WIDTH])
    }

    #[inline]
    fn row_mut(&mut self, slot: u16) -> &mut Row {
        let row = make_mut(&mut self.root).rows[usize::from(slot) % SLOTS / WIDTH].get_or_insert_with(|| {
            self.row_bytes += Row::BYTES;
            Row::empty()
        });
        make_mut(row)
    }

    fn slot_mut(&mut self, slot: u16) -> &mut Keys {
        &mut self.row_mut(slot).slots[usize::from(slot) % WIDTH]
    }

    /// Adds the totals of another shard, for statistics.
    pub(crate) fn add_totals(&mut self, other: &Self) {
        self.len += other.len;
        self.totals.add(other.totals);
    }

    /// Replaces a row, which then counts as changed at this revision. Returns the former one with its number of keys.
    fn replace_row(
        &mut self,
        at: usize,
        new: Option<Arc<Row>>,
        keys: usize,
        revision: u64,
    ) -> (Option<Arc<Row>>, usize) {
        #[cfg(madsim)]
        let revision = if mutants::on(Mutant::FloorNotRaised) { 0 } else { revision };
        let root = Arc::make_mut(&mut self.root);
        Arc::make_mut(root.floors.get_or_insert_with(|| Arc::new([0; WIDTH])))[at] = revision;
        if let Some(row) = &new {
            self.totals.add(row.totals);
            self.row_bytes += Row::BYTES;
        }
        self.len = self.len + keys as u64 - root.counts[at] as u64;

        let old = std::mem::replace(&mut root.rows[at], new);
        let old_keys = std::mem::replace(&mut root.counts[at], keys);
        if let Some(row) = &old {
            self.totals.subtract(row.totals);
            self.row_bytes -= Row::BYTES;
        }
        (old, old_keys)
    }

    /// Takes out the keys of some buckets, without looking at them.
    pub(crate) fn take_buckets(&mut self, buckets: Buckets, revision: u64) -> Self {
        let mut taken = Self::default();
        for at in (0..WIDTH).filter(|at| buckets >> at & 1 == 1) {
            if self.root.rows[at].is_some() {
                let (row, keys) = self.replace_row(at, None, 0, revision);
                taken.replace_row(at, row, keys, revision);
            }
        }
        taken
    }

    /// Adds the keys of other buckets in the same way.
    pub(crate) fn put_buckets(&mut self, other: Self, revision: u64) {
        for at in (0..WIDTH).filter(|at| other.root.counts[*at] > 0) {
            self.replace_row(at, other.root.rows[at].clone(), other.root.counts[at], revision);
        }
    }

    fn counted(&mut self, slot: u16, change: isize) {
        let count = &mut Arc::make_mut(&mut self.root).counts[usize::from(slot) % SLOTS / WIDTH];
        *count = count.wrapping_add_signed(change);
        self.len = self.len.wrapping_add_signed(change as i64);
    }

    /// The item of a key. One on flash is loaded into its cache.
    pub(crate) fn get(&self, place: Place<'_>) -> Option<&Item> {
        let leaf = self.slot(place.slot)?.leaf(place.hash)?;
        leaf.find(place.hash, |key| key.item().filter(|item| item.key() == place.key))
    }

    /// The keys with this tag.
    pub(crate) fn with_tag(&self, slot: u16, tag: u32) -> impl Iterator<Item = Key<'_>> {
        self.slot(slot).unwrap_or(&NO_KEYS).with_tag(tag)
    }

    /// Everything counts as changed at this revision or later.
    pub(crate) fn floor(&self) -> u64 {
        self.floor
    }

    /// Everything in one slot counts as changed at this revision or later.
    pub(crate) fn floor_of(&self, slot: u16) -> u64 {
        self.floor.max(self.root.floors.as_ref().map_or(0, |floors| floors[usize::from(slot) % SLOTS / WIDTH]))
    }

    /// The floor of each bucket, once one has moved.
    pub(crate) fn bucket_floors(&self) -> Option<&[u64; WIDTH]> {
        self.root.floors.as_deref()
    }

    /// The slots with keys.
    pub(crate) fn filled(&self) -> impl Iterator<Item = (u16, &Keys)> {
        self.filled_from(0)
    }

    /// The buckets with keys.
    pub(crate) fn filled_buckets(&self) -> Buckets {
        if self.len == 0 {
            return 0;
        }
        (0..WIDTH).filter(|at| self.root.counts[*at] > 0).fold(0, |all, at| all | 1 << at)
    }

    /// Whether all chunks of these buckets count as changed at this revision or later.
    pub(crate) fn has_floor(&self, buckets: Buckets, revision: u64) -> bool {
        let mut rows = (0..WIDTH).filter(|at| buckets >> at & 1 == 1);
        rows.all(|at| self.floor_of((at * WIDTH) as u16) >= revision)
    }

    /// The slots that may have changed since that revision, including empty ones.
    pub(crate) fn changed(&self, since: u64) -> impl Iterator<Item = (u16, &Keys)> {
        (0..SLOTS as u16).filter_map(move |number| {
            let slot = self.slot(number).unwrap_or(&NO_KEYS);
            (self.floor_of(number).max(slot.changed_at()) > since).then_some((number, slot))
        })
    }

    /// Records a change in the bucket of a slot. Only shadows need that, so other writes do not pay for it.
    pub(crate) fn mark_bucket(&mut self, slot: u16, revision: u64) {
        let row = self.row_mut(slot);
        (row.changed_at, row.written_at) = (row.changed_at.max(revision), row.written_at.max(revision));
    }

    /// Like [`Self::mark_bucket`], for a change that is no write of this site.
    pub(crate) fn mark_upkeep(&mut self, slot: u16, revision: u64) {
        let row = self.row_mut(slot);
        row.changed_at = row.changed_at.max(revision);
    }

    /// The last revision with which a bucket was marked.
    pub(crate) fn bucket_changed_at(&self, bucket: usize) -> u64 {
        self.root.rows[bucket].as_ref().map_or(0, |row| row.changed_at)
    }

    pub(crate) fn written_at(&self, bucket: usize) -> u64 {
        self.root.rows[bucket].as_ref().map_or(0, |row| row.written_at)
    }

    /// The items of a bucket that have changed after a revision. Finds only changes that were marked.
    pub(crate) fn changed_in_bucket(&self, bucket: usize, since: u64) -> impl Iterator<Item = &Item> {
        let row = self.root.rows[bucket].iter().filter(move |row| row.changed_at > since);
        let slots = row.flat_map(|row| &row.slots).filter(move |slot| slot.changed_at() > since);
        let items = slots.flat_map(move |slot| slot.changed_items(since)).filter_map(Key::item);
        items.filter(move |item| item.revision() > since)
    }

    fn filled_from(&self, first: usize) -> impl Iterator<Item = (u16, &Keys)> {
        let rows = (first / WIDTH..WIDTH).filter(|row| self.root.counts[*row] > 0);
        let numbers = rows.flat_map(move |row| (row * WIDTH).max(first)..(row + 1) * WIDTH);
        numbers.filter_map(|number| {
            let slot = self.slot(number as u16).filter(|slot| !slot.is_empty())?;
            Some((number as u16, slot))
        })
    }

    /// Frees the slots up to this one. The counts stay.
    pub(crate) fn release(&mut self, upto: u16) {
        let (row, column) = (usize::from(upto) % SLOTS / WIDTH, usize::from(upto) % WIDTH);
        let rows = &mut Arc::make_mut(&mut self.root).rows;
        rows[..row].fill(None);
        if let Some(row) = &mut rows[row] {
            Arc::make_mut(row).slots[..=column].fill(Keys::default());
        }
    }

    /// The keys of each slot, to free them in steps. Leaves out rows that a view shares.
    pub(crate) fn into_content(self) -> impl Iterator<Item = Box<dyn FreeInSteps>> {
        let rows = Arc::try_unwrap(self.root).ok().into_iter().flat_map(|root| root.rows).flatten();
        let slots = rows.filter_map(|row| Arc::try_unwrap(row).ok()).flat_map(|row| row.slots);
        slots.filter(|slot| !slot.is_empty()).map(|mut slot| slot.take_content())
    }

    /// Number of keys with a TTL.
    pub(crate) fn expires(&self) -> u64 {
        self.totals.expires
    }

    /// The estimated memory of all keys and values.
    pub(crate) fn footprint(&self) -> u64 {
        self.totals.footprint
    }

    /// The memory that all keys and values have allocated, with the index of their expiries, and with the handles and
    /// caches of flash.
    pub(crate) fn heap_bytes(&self) -> u64 {
        let Tiers { index, resident, cached, .. } = self.tiers();
        index + resident + cached + Expiries::ENTRY_BYTES * self.totals.expires
    }

    /// The memory of the resident keys and values, and the size of the others.
    pub(crate) fn occupied_bytes(&self) -> u64 {
        self.totals.heap + self.totals.unloaded
    }

    /// What all keys and values count towards a quota.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.totals.stored
    }

    /// Records that an item has changed.
    #[inline(always)]
    fn recount(&mut self, slot: u16, before: Totals, after: Totals) {
        if before != after {
            let change = |totals: &mut Totals| {
                totals.add(after);
                totals.subtract(before);
            };
            change(&mut self.totals);
            change(&mut self.row_mut(slot).totals);
        }
    }

    /// Average TTL in milliseconds.
    pub(crate) fn average_ttl_ms(&self, now_ms: u64) -> u64 {
        let Some(average) = self.totals.ends_sum.checked_div(self.totals.expires.into()) else { return 0 };
        u64::try_from(average).unwrap_or(u64::MAX).saturating_sub(now_ms)
    }

    /// Marks all chunks as changed at this revision.
    pub(crate) fn moved(&mut self, revision: u64) {
        self.floor = revision;
    }

    /// Marks the chunks in the bucket of a slot as changed at this revision.
    pub(crate) fn moved_bucket(&mut self, slot: u16, revision: u64) {
        let floors = Arc::make_mut(&mut self.root).floors.get_or_insert_with(|| Arc::new([0; WIDTH]));
        Arc::make_mut(floors)[usize::from(slot) % SLOTS / WIDTH] = revision;
    }

    /// Inserts a restored slot.
    pub(crate) fn restore_slot(&mut self, number: u16, slot: Keys) {
        self.counted(number, slot.len() as isize);
        self.mark_bucket(number, slot.changed_at());
        *self.slot_mut(number) = slot;
    }
}

/// What the index and the totals know of an item.
#[derive(Clone, Copy)]
struct Counted {
    totals: Totals,
    /// When the key or the next of its elements expires.
    due: u64,
}

impl Counted {
    const NONE: Self = Self {
        totals: Totals { expires: 0, ends_sum: 0, footprint: 0, heap: 0, stored: 0, large: 0, unloaded: 0 },
        due: NEVER,
    };

    #[inline(always)]
    fn of(item: &Item) -> Self {
        Self { totals: Totals::of(item), due: item.due_at() }
    }
}

/// A database, to change it. Keys and the index of expiries change together.
pub(crate) struct Database<'a> {
    pub(crate) slots: &'a mut Slots,
    pub(crate) due: &'a mut Expiries,
    /// Where to keep each key before it changes, if the change may be undone.
    pub(crate) former: Option<&'a mut FormerKeys>,
    /// Set if writes count as uses of their keys.
    pub(crate) frequency: Option<Frequency>,
    /// Set if search indexes cover the database.
    pub(crate) dirty_keys: Option<&'a mut DirtyKeys>,
    /// Set if clients may watch missing keys.
    pub(crate) marks: Option<MarksOfDatabase<'a>>,
}

/// The record of a key's use after a write. The entry's own random numbers are not drawn, because results depend on
/// them.
fn written(frequency: Frequency, item: &Item, revision: u64) -> Access {
    frequency.used(item.frequency(frequency), Rng::new(revision).next_u64())
}

impl<'a> Database<'a> {
    /// A database whose changes nothing else follows.
    pub(crate) fn plain(slots: &'a mut Slots, due: &'a mut Expiries) -> Self {
        Self { slots, due, former: None, frequency: None, dirty_keys: None, marks: None }
    }

    /// Updates the index, the totals, the dirty set and the tally of the rollback point after a key has changed.
    #[inline(always)]
    fn recount(&mut self, place: Place<'_>, before: Counted, after: Counted) {
        if let Some(former) = &mut self.former {
            let key_bytes = place.key.len() as u64;
            former.count(Change { key_bytes, bytes_before: before.totals.stored, bytes_after: after.totals.stored });
        }
        if let Some(dirty_keys) = &mut self.dirty_keys {
            dirty_keys.add(place.key);
        }
        self.slots.recount(place.slot, before.totals, after.totals);
        if before.due != after.due {
            self.reindex(place, before, after);
        }
    }

    /// Ends the mark of a key that a write may have brought into existence: it is new, or it may have expired.
    #[inline(always)]
    fn end_mark(&mut self, place: Place<'_>, revision: u64, is_new: bool, before: Counted) {
        if let Some(marks) = &mut self.marks
            && (is_new || before.due != NEVER)
        {
            marks.end(place.slot, place.hash, revision);
        }
    }

    fn reindex(&mut self, place: Place<'_>, before: Counted, after: Counted) {
        let shared = |at| {
            let mut same = self.slots.with_tag(place.slot, place.hash).filter_map(Key::item);
            same.any(|item| item.due_at() == at && item.key() != place.key)
        };
        if before.due != NEVER && !shared(before.due) {
            self.due.of_slot(place.slot).remove(&(before.due, place.slot, place.hash));
        }
        if after.due != NEVER {
            self.due.of_slot(place.slot).insert((after.due, place.slot, place.hash));
        }
    }

    /// The slot of a key that is about to change at this revision. The key is resident then.
    #[inline]
    fn slot_to_change<'s>(slots: &'s mut Slots, place: Place<'_>, revision: u64) -> &'s mut Keys {
        if slots.has_unloaded() {
            slots.make_resident(place, None);
        }
        let slot = slots.slot_mut(place.slot);
        slot.stamp(revision);
        slot
    }

    /// Looks up, changes or inserts in one descent, like [`Trie::upsert`], and updates the expiry index and the count.
    /// Returns the replaced item.
    pub(crate) fn upsert(
        &mut self,
        place: Place<'_>,
        revision: u64,
        edit: impl FnOnce(Option<&mut Item>) -> Option<Item>,
    ) -> Option<Item> {
        let (mut before, mut after) = (Counted::NONE, Counted::NONE);
        let mut replaced = None;
        let slot = Self::slot_to_change(self.slots, place, revision);
        let added = slot.upsert_item(place.hash, place.key, |found| {
            if let Some(former) = &mut self.former {
                former.keep(place.key, found.as_deref());
            }
            match found {
                Some(item) => {
                    before = Counted::of(item);
                    let access = self.frequency.map(|frequency| written(frequency, item, revision));
                    replaced = edit(Some(item)).map(|new| std::mem::replace(item, new));
                    access.inspect(|access| item.set_access(*access));
                    after = Counted::of(item);
                    None
                }
                None => {
                    let new = edit(None);
                    after = new.as_ref().map_or(Counted::NONE, Counted::of);
                    new
                }
            }
        });
        if added {
            self.slots.counted(place.slot, 1);
        }
        self.end_mark(place, revision, added, before);
        self.recount(place, before, after);
        replaced
    }

    /// Changes an item's value in place. The caller has checked that the key exists, because a miss would mark its slot
    /// as changed.
    pub(crate) fn edit<R>(&mut self, place: Place<'_>, revision: u64, edit: impl FnOnce(&mut Item) -> R) -> Option<R> {
        let slot = Self::slot_to_change(self.slots, place, revision);
        let (mut before, mut after) = (Counted::NONE, Counted::NONE);
        let result = slot.edit_item(place.hash, place.key, |item| {
            if let Some(former) = &mut self.former {
                former.keep(place.key, Some(item));
            }
            before = Counted::of(item);
            let access = self.frequency.map(|frequency| written(frequency, item, revision));
            let result = edit(item);
            access.inspect(|access| item.set_access(*access));
            after = Counted::of(item);
            result
        });
        self.end_mark(place, revision, false, before);
        self.recount(place, before, after);
        result
    }

    pub(crate) fn remove(&mut self, place: Place<'_>, revision: u64) -> Option<Item> {
        // A miss must not copy anything that a view shares.
        self.slots.get(place)?;
        let slot = Self::slot_to_change(self.slots, place, revision);
        let item = slot.remove(place.hash, place.key)?;
        if let Some(former) = &mut self.former {
            former.keep(place.key, Some(&item));
        }
        self.slots.counted(place.slot, -1);
        self.recount(place, Counted::of(&item), Counted::NONE);
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::Head;

    #[test]
    fn keys_that_share_hash_and_end_share_a_line_of_the_index() {
        let (mut slots, mut expiries) = (Slots::default(), Expiries::default());
        let db = &mut Database::plain(&mut slots, &mut expiries);
        let place = |key| Place { key, slot: 3, hash: 9 };
        let put = |db: &mut Database<'_>, key: &'static [u8], at| {
            let item = Item::string(Head::new(key, 1, at, 0, 0), key, b"v");
            db.upsert(place(key), 1, |_| Some(item));
        };
        let due = |db: &Database<'_>, now| {
            let mut keys = Vec::new();
            db.due.due(db.slots, now, 10, |item| keys.push(item.key().to_vec()));
            keys
        };
        put(db, b"a", 50);
        put(db, b"b", 50);
        put(db, b"c", 60);
        assert_eq!(due(db, 50), [b"a", b"b"]);
        assert_eq!(db.slots.expires(), 3);
        assert_eq!(db.slots.footprint(), db.slots.iter().map(Item::footprint).sum::<u64>());
        db.remove(place(b"a"), 1);
        assert_eq!(due(db, 50), [b"b"], "the other one stays in the index");
        put(db, b"b", NEVER);
        assert_eq!(due(db, 60), [b"c"]);
        db.remove(place(b"c"), 1);
        assert_eq!((db.slots.expires(), db.slots.totals.ends_sum, due(db, NEVER - 1).len()), (0, 0, 0));
        assert_eq!(db.slots.footprint(), db.slots.iter().map(Item::footprint).sum::<u64>());
    }
}
