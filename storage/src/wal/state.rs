//! The log's in-memory state: for each group its marks, the positions of its entries and the recent entries themselves;
//! and the queue of operations. One lock protects it; no IO happens here.
//!
//! An operation changes this state when it is submitted, and the disk when it leaves the queue. Invariant: an entry
//! that is not written yet is in the cache.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::payload::Payload;
use super::segment::Segment;
use super::{Done, SyncNeed, WalError};

/// Maximum size of an entry, vote or mark.
pub(super) const MAX_PAYLOAD_BYTES: usize = 1 << 30;

/// The log of one group when it was opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveredGroup {
    /// The last vote saved.
    pub vote: Option<Bytes>,
    /// The last committed mark on disk. It is never ahead of the entries.
    pub committed: Option<Bytes>,
    /// The purge mark: the last purged index and the caller's bytes.
    pub purged: Option<(u64, Bytes)>,
    /// Index of the first and the last entry.
    pub entries: Option<(u64, u64)>,
}

impl RecoveredGroup {
    /// True if the group never had a vote or an entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.vote.is_none() && self.entries.is_none() && self.purged.is_none()
    }
}

/// The position of a record on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Slot {
    /// The operation that appended it.
    pub(super) op: u64,
    /// The segment that holds it; 0 until it is written.
    pub(super) segment: u64,
    /// Offset of the record in the segment.
    pub(super) offset: u32,
    /// Size of the payload.
    pub(super) bytes: u32,
}

/// The marks of a group. They are rewritten when the segment that holds them is reused.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Marks {
    pub(super) vote: Option<Bytes>,
    pub(super) committed: Option<Bytes>,
    pub(super) purged: Option<(u64, Bytes)>,
}

#[derive(Debug, Default)]
pub(super) struct GroupState {
    pub(super) marks: Marks,
    /// Index of `slots[0]`.
    first: u64,
    slots: VecDeque<Slot>,
    /// The entries of the last `cached.len()` slots.
    cached: VecDeque<Payload>,
    /// Sum of all slots' bytes.
    pub(super) bytes: u64,
    copies: Copies,
    /// How often entries were removed from the end.
    truncations: u64,
}

/// Consecutive entries that a relocation has written again (`relocation.rs`). The first ones may be purged.
#[derive(Debug, Default)]
struct Copies {
    /// Index of `slots[0]`.
    first: u64,
    slots: Vec<Slot>,
}

impl Copies {
    /// The index after the last one.
    fn end(&self) -> u64 {
        self.first + self.slots.len() as u64
    }
}

/// Number of released entries by segment.
pub(super) type Releases = BTreeMap<u64, u64>;

#[derive(Debug)]
pub(super) enum Action {
    Append(Vec<(u64, Payload)>, SyncNeed),
    Truncate {
        from: u64,
        /// The next operation appends the same entries, and must be in the same batch.
        is_refilled: bool,
    },
    Copy(Vec<(u64, Bytes)>),
    /// The next operation appends the entries that have no copies, and must be in the same batch.
    UseCopies {
        first: u64,
        /// The number of copies in each segment.
        counts: BTreeMap<u64, u64>,
    },
    Vote(Bytes),
    Committed(Bytes),
    Purge {
        upto: u64,
        mark: Bytes,
    },
    /// A sync of everything before it.
    Sync,
}

/// A queued operation.
pub(super) struct Op {
    pub(super) id: u64,
    pub(super) group: u64,
    pub(super) what: Action,
    pub(super) bytes: usize,
    /// Entries released once this operation is durable.
    pub(super) releases: Releases,
    pub(super) done: Option<Done>,
}

impl Op {
    /// See [`Payload::join_if_short`]. [`LogState::located`] later gives the copies to the cache.
    pub(super) fn join_short_entries(&mut self) {
        if let Action::Append(entries, _) = &mut self.what {
            entries.iter_mut().for_each(|(_, entry)| entry.join_if_short());
        }
    }

    /// Committed marks can wait for the next batch.
    pub(super) fn is_urgent(&self) -> bool {
        !matches!(self.what, Action::Committed(_))
    }

    /// Only entries may be acknowledged before they are synced, if the policy allows it.
    pub(super) fn needs_sync(&self) -> bool {
        !matches!(self.what, Action::Committed(_) | Action::Append(..))
    }

    /// The need of its entries, if it has any.
    pub(super) fn sync_need(&self) -> Option<SyncNeed> {
        if let Action::Append(_, need) = self.what { Some(need) } else { None }
    }
}

/// An entry as a reader finds it.
pub(super) enum FoundEntry {
    Cached(Payload),
    /// `None` means that the index is broken; the reader must return an error.
    OnDisk(Option<Arc<Segment>>, Slot),
}

#[derive(Default)]
pub(super) struct LogState {
    pub(super) groups: BTreeMap<u64, GroupState>,
    /// Segments that slots refer to.
    pub(super) segments: BTreeMap<u64, Arc<Segment>>,
    queue: VecDeque<Op>,
    pub(super) queue_bytes: usize,
    pub(super) urgent: usize,
    pub(super) next_op: u64,
    cache_limit: usize,
    pub(super) cache_bytes: usize,
    /// Cached entries from oldest to newest. May include entries that have left the cache otherwise.
    cache_order: VecDeque<(u64, u64)>,
    pub(super) failed: Option<WalError>,
    pub(super) closing: bool,
    /// The log's thread waits for longer than `idle_after`.
    pub(super) is_asleep: bool,
    /// A sync in the background has ended, and the log's thread has not looked at it yet.
    pub(super) has_sync_ended: bool,
}

/// Approximate memory overhead of a cached entry, without its place in the index.
const CACHED_OVERHEAD_BYTES: usize = 40;

fn cost(entry: &Payload) -> usize {
    entry.len() + CACHED_OVERHEAD_BYTES
}

impl GroupState {
    pub(super) fn first_index(&self) -> Option<u64> {
        (!self.slots.is_empty()).then_some(self.first)
    }

    pub(super) fn last_index(&self) -> Option<u64> {
        self.first_index().map(|first| first + self.slots.len() as u64 - 1)
    }

    /// A value that changes whenever the entries do.
    pub(super) fn version(&self) -> Option<(u64, usize, u64)> {
        Some((self.first, self.slots.len(), self.slots.back()?.op))
    }

    /// The index that the next entry must have, if known.
    pub(super) fn next_index(&self) -> Option<u64> {
        let last = self.last_index().or(self.marks.purged.as_ref().map(|(upto, _)| *upto));
        last.map(|last| last.saturating_add(1))
    }

    fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        self.slots.get_mut(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    /// Index of the first cached entry.
    fn first_cached(&self) -> u64 {
        self.first + (self.slots.len() - self.cached.len()) as u64
    }

    /// If the cache has this entry in two pieces, gives it the form in which the entry was written.
    fn replace_pieces(&mut self, index: u64, written: &Payload) {
        let position = index.checked_sub(self.first_cached());
        if let Some(cached) = position.and_then(|at| self.cached.get_mut(at as usize))
            && cached.tail.is_some()
        {
            *cached = written.clone();
        }
    }

    /// Adds the slot of an entry that is already on disk.
    pub(super) fn push_on_disk(&mut self, index: u64, slot: Slot) {
        if self.slots.is_empty() {
            self.first = index;
        }
        self.bytes += u64::from(slot.bytes);
        self.slots.push_back(slot);
    }

    /// Removes entries from `from` on. Records their segments in `releases` and returns the bytes freed in the cache.
    pub(super) fn truncate(&mut self, from: u64, releases: &mut Releases) -> usize {
        self.discard_copies();
        self.truncations += 1;

        let mut freed = 0;
        while self.last_index().is_some_and(|last| last >= from) {
            if let Some(entry) = self.cached.pop_back() {
                freed += cost(&entry);
            }
            let slot = self.slots.pop_back();
            self.release(slot, releases);
        }
        freed
    }

    /// Removes entries up to `upto` and stores the purge mark.
    pub(super) fn purge(&mut self, upto: u64, mark: Bytes, releases: &mut Releases) -> usize {
        if self.marks.purged.as_ref().is_some_and(|(old, _)| *old > upto) {
            return 0;
        }
        self.marks.purged = Some((upto, mark));
        if self.copies.end() <= upto.saturating_add(1) {
            self.discard_copies();
        }

        let mut freed = 0;
        while self.first_index().is_some_and(|first| first <= upto) {
            if self.cached.len() == self.slots.len()
                && let Some(entry) = self.cached.pop_front()
            {
                freed += cost(&entry);
            }
            let slot = self.slots.pop_front();
            self.release(slot, releases);
            self.first += 1;
        }
        freed
    }

    fn release(&mut self, slot: Option<Slot>, releases: &mut Releases) {
        let Some(slot) = slot else { return };
        self.bytes -= u64::from(slot.bytes);
        if slot.segment != 0 {
            *releases.entry(slot.segment).or_default() += 1;
        }
    }

    /// Size of the entries after an index.
    pub(super) fn bytes_after(&self, index: Option<u64>) -> u64 {
        let before = index.map_or(0, |index| (index + 1).saturating_sub(self.first));
        let slots = self.slots.iter().skip(usize::try_from(before).unwrap_or(usize::MAX));
        slots.map(|slot| u64::from(slot.bytes)).sum()
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = &Slot> {
        self.slots.iter()
    }

    pub(super) fn recovered(&self) -> RecoveredGroup {
        let Marks { vote, committed, purged } = self.marks.clone();
        RecoveredGroup { vote, committed, purged, entries: self.first_index().zip(self.last_index()) }
    }
}

// The state of a relocation.
impl GroupState {
    pub(super) fn truncations(&self) -> u64 {
        self.truncations
    }

    /// The index at which the copies end, or that of the first entry. `None` if there is no entry.
    pub(super) fn first_uncopied(&self) -> Option<u64> {
        self.first_index().map(|first| first.max(self.copies.end()))
    }

    pub(super) fn has_unwritten_copies(&self) -> bool {
        self.copies.slots.last().is_some_and(|slot| slot.segment == 0)
    }

    /// All entries from an index on, if the cache has them and they do not exceed this size.
    pub(super) fn cached_from(&self, from: u64, most_bytes: u64) -> Option<Vec<(u64, Payload)>> {
        let skipped = usize::try_from(from.checked_sub(self.first_cached())?).ok()?;
        let entries = self.cached.iter().skip(skipped);
        let bytes: u64 = entries.clone().map(|entry| entry.len() as u64).sum();
        (bytes <= most_bytes).then(|| (from..).zip(entries.cloned()).collect())
    }

    /// Adds a copy. If it does not continue the others, those belong to an earlier relocation.
    pub(super) fn push_copy(&mut self, index: u64, slot: Slot) {
        if self.copies.end() != index {
            self.copies = Copies { first: index, slots: Vec::new() };
        }
        self.copies.slots.push(slot);
    }

    pub(super) fn discard_copies(&mut self) {
        self.copies = Copies::default();
    }

    /// Replaces all entries with the copies from `first` on. Otherwise like [`GroupState::truncate`].
    pub(super) fn use_copies(&mut self, first: u64, releases: &mut Releases) -> usize {
        let copies = std::mem::take(&mut self.copies);
        let freed = self.truncate(0, releases);

        for (index, slot) in (copies.first..).zip(copies.slots).filter(|(index, _)| *index >= first) {
            self.push_on_disk(index, slot);
        }
        freed
    }

    /// Records the places of written copies, unless they were discarded meanwhile.
    fn locate_copies(&mut self, op: u64, entries: &[(u64, Bytes)], segment: u64, offsets: &[u32]) {
        for ((index, _), offset) in entries.iter().zip(offsets) {
            let at = index.checked_sub(self.copies.first).and_then(|at| usize::try_from(at).ok());
            if let Some(slot) = at.and_then(|at| self.copies.slots.get_mut(at)).filter(|slot| slot.op == op) {
                slot.segment = segment;
                slot.offset = *offset;
            }
        }
    }
}

impl LogState {
    pub(super) fn new(cache_limit: usize) -> Self {
        Self { cache_limit, next_op: 1, ..Self::default() }
    }

    /// Checks that the entries continue the log.
    fn check_append(&self, group: u64, entries: &[(u64, Payload)]) -> Result<(), WalError> {
        let refuse = |what| Err(WalError::Refused { group, what });
        let mut next = self.groups.get(&group).and_then(GroupState::next_index);
        for (index, entry) in entries {
            if next.is_some_and(|next| next != *index) {
                return refuse(format!("entry {index} is out of order: expected entry {}", next.unwrap_or(0)));
            }
            check_bytes(group, entry.len())?;
            next = Some(index.saturating_add(1));
        }
        Ok(())
    }

    pub(super) fn append(
        &mut self,
        group: u64,
        entries: Vec<(u64, Payload)>,
        need: SyncNeed,
        batch_bytes: usize,
        done: Done,
    ) -> Result<(), (WalError, Done)> {
        if let Err(error) = self.check_append(group, &entries) {
            return Err((error, done));
        }
        let state = self.groups.entry(group).or_default();
        // Split a long append into pieces, so that no batch grows without bounds.
        let mut pieces: Vec<Vec<(u64, Payload)>> = vec![Vec::new()];
        let mut piece_bytes = 0;
        for (index, entry) in entries {
            if piece_bytes > 0 && piece_bytes + entry.len() > batch_bytes {
                pieces.push(Vec::new());
                piece_bytes = 0;
            }
            // The pieces get the next operation numbers when they are queued below.
            let op = self.next_op + pieces.len() as u64 - 1;
            let slot = Slot { op, segment: 0, offset: 0, bytes: entry.len() as u32 };
            state.push_on_disk(index, slot);
            state.cached.push_back(entry.clone());
            self.cache_bytes += cost(&entry);
            self.cache_order.push_back((group, index));
            piece_bytes += entry.len();
            if let Some(piece) = pieces.last_mut() {
                piece.push((index, entry));
            }
        }
        let last = pieces.pop().unwrap_or_default();
        for piece in pieces {
            self.push(group, Action::Append(piece, need), Releases::new(), None);
        }
        self.push(group, Action::Append(last, need), Releases::new(), Some(done));
        self.trim_cache();
        Ok(())
    }

    /// Without `done`, the caller must append the same entries at once, in one piece.
    pub(super) fn truncate(&mut self, group: u64, from: u64, done: Option<Done>) {
        let state = self.groups.entry(group).or_default();
        let mut releases = Releases::new();
        self.cache_bytes -= state.truncate(from, &mut releases);
        self.push(group, Action::Truncate { from, is_refilled: done.is_none() }, releases, done);
    }

    /// Queues copies of entries.
    pub(super) fn copy(&mut self, group: u64, entries: Vec<(u64, Bytes)>, done: Done) {
        let state = self.groups.entry(group).or_default();
        for (index, entry) in &entries {
            state.push_copy(*index, Slot { op: self.next_op, segment: 0, offset: 0, bytes: entry.len() as u32 });
        }
        self.push(group, Action::Copy(entries), Releases::new(), Some(done));
    }

    /// Replaces a group's entries with their written copies. The caller must append the others at once, in one piece.
    pub(super) fn use_copies(&mut self, group: u64) {
        let state = self.groups.entry(group).or_default();
        let first = state.first;
        let mut releases = Releases::new();
        self.cache_bytes -= state.use_copies(first, &mut releases);

        let mut counts = BTreeMap::new();
        for slot in state.slots() {
            assert!(slot.segment != 0, "invariant: only written copies replace entries");
            *counts.entry(slot.segment).or_default() += 1;
        }
        self.push(group, Action::UseCopies { first, counts }, releases, None);
    }

    pub(super) fn purge(&mut self, group: u64, upto: u64, mark: Bytes, done: Done) {
        let state = self.groups.entry(group).or_default();
        let mut releases = Releases::new();
        self.cache_bytes -= state.purge(upto, mark, &mut releases);
        // Write the current mark, which is newer if the caller went back.
        if let Some((upto, mark)) = state.marks.purged.clone() {
            self.push(group, Action::Purge { upto, mark }, releases, Some(done));
        }
        self.trim_cache();
    }

    pub(super) fn vote(&mut self, group: u64, vote: Bytes, done: Done) {
        self.groups.entry(group).or_default().marks.vote = Some(vote.clone());
        self.push(group, Action::Vote(vote), Releases::new(), Some(done));
    }

    pub(super) fn sync(&mut self, group: u64, done: Done) {
        self.push(group, Action::Sync, Releases::new(), Some(done));
    }

    pub(super) fn committed(&mut self, group: u64, committed: Bytes) {
        self.groups.entry(group).or_default().marks.committed = Some(committed.clone());
        // The last of several consecutive marks replaces the others.
        if let Some(Op { group: last_group, what: Action::Committed(last), .. }) = self.queue.back_mut()
            && *last_group == group
        {
            *last = committed;
            return;
        }
        self.push(group, Action::Committed(committed), Releases::new(), None);
    }

    fn push(&mut self, group: u64, what: Action, releases: Releases, done: Option<Done>) {
        let bytes = match &what {
            Action::Append(entries, _) => entries.iter().map(|(_, entry)| cost(entry)).sum(),
            Action::Vote(bytes) | Action::Committed(bytes) | Action::Purge { mark: bytes, .. } => {
                bytes.len() + CACHED_OVERHEAD_BYTES
            }
            Action::Copy(entries) => entries.iter().map(|(_, entry)| entry.len() + CACHED_OVERHEAD_BYTES).sum(),
            Action::Truncate { .. } | Action::UseCopies { .. } | Action::Sync => CACHED_OVERHEAD_BYTES,
        };
        let op = Op { id: self.next_op, group, what, bytes, releases, done };
        self.next_op += 1;
        self.queue_bytes += bytes;
        self.urgent += usize::from(op.is_urgent());
        self.queue.push_back(op);
    }

    /// Takes operations from the front of the queue, up to `limit` bytes but at least one.
    pub(super) fn take(&mut self, limit: usize) -> Vec<Op> {
        let may_end =
            |last: &Op| !matches!(last.what, Action::Truncate { is_refilled: true, .. } | Action::UseCopies { .. });
        let mut ops: Vec<Op> = Vec::new();
        let mut bytes = 0;
        while let Some(next) = self.queue.front() {
            if ops.last().is_some_and(may_end) && bytes + next.bytes > limit {
                break;
            }
            bytes += next.bytes;
            self.queue_bytes -= next.bytes;
            self.urgent -= usize::from(next.is_urgent());
            ops.extend(self.queue.pop_front());
        }

        assert!(ops.last().is_none_or(may_end), "invariant: a truncation and the entries that refill it share a batch");
        debug_assert!(
            !self.queue.is_empty() || (self.queue_bytes == 0 && self.urgent == 0),
            "invariant: an empty queue counts nothing, but it counts {} bytes and {} urgent operations",
            self.queue_bytes,
            self.urgent
        );
        ops
    }

    /// Returns unwritten operations to the front of the queue.
    pub(super) fn put_back(&mut self, ops: Vec<Op>) {
        for op in ops.into_iter().rev() {
            debug_assert!(
                self.queue.front().is_none_or(|next| op.id < next.id),
                "invariant: operations reach the disk in the order of their calls"
            );
            self.queue_bytes += op.bytes;
            self.urgent += usize::from(op.is_urgent());
            self.queue.push_front(op);
        }
    }

    pub(super) fn is_queue_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Records the positions of written entries. Returns how many of them a still queued operation has removed.
    pub(super) fn located(&mut self, op: &Op, segment: u64, offsets: &[u32]) -> u64 {
        if let Action::Copy(entries) = &op.what {
            self.groups.entry(op.group).or_default().locate_copies(op.id, entries, segment, offsets);
        }

        let Action::Append(entries, _) = &op.what else { return 0 };
        let mut orphans = 0;
        let group = self.groups.entry(op.group).or_default();
        for ((index, entry), offset) in entries.iter().zip(offsets) {
            match group.slot_mut(*index) {
                Some(slot) if slot.op == op.id => {
                    debug_assert!(slot.segment == 0, "invariant: an operation writes its entry {index} only once");
                    slot.segment = segment;
                    slot.offset = *offset;
                    group.replace_pieces(*index, entry);
                }
                _ => orphans += 1,
            }
        }
        orphans
    }

    /// Evicts the oldest entries until the cache is within its limit.
    pub(super) fn trim_cache(&mut self) {
        while self.cache_bytes > self.cache_limit {
            let Some((group, index)) = self.cache_order.front() else { break };
            let Some(state) = self.groups.get_mut(group) else { break };
            if !state.cached.is_empty() && state.first_cached() == *index {
                if state.slot_mut(*index).is_some_and(|slot| slot.segment == 0) {
                    break; // not on disk yet; all behind it are not either
                }
                if let Some(entry) = state.cached.pop_front() {
                    self.cache_bytes -= cost(&entry);
                }
            }
            self.cache_order.pop_front();
        }
        self.tidy_cache_order();
    }

    /// Occasionally drops the order's references to entries that have been purged or truncated.
    fn tidy_cache_order(&mut self) {
        let cached: usize = self.cache_order.len();
        if cached < 4096 {
            return;
        }
        let wanted: usize = self.groups.values().map(|group| group.cached.len()).sum();
        if cached > 2 * wanted + 2048 {
            let groups = &self.groups;
            let mut seen = BTreeSet::new();
            self.cache_order.retain(|(group, index)| {
                groups.get(group).is_some_and(|state| {
                    !state.cached.is_empty()
                        && *index >= state.first_cached()
                        && state.last_index().is_some_and(|last| *index <= last)
                        && seen.insert((*group, *index))
                })
            });
        }
    }

    /// The existing entries of `from..=to`, up to `limit_bytes` but at least one.
    pub(super) fn find(&self, group: u64, from: u64, to: u64, limit_bytes: u64) -> Vec<(u64, FoundEntry)> {
        let Some(state) = self.groups.get(&group) else { return Vec::new() };
        let Some((first, last)) = state.first_index().zip(state.last_index()) else { return Vec::new() };
        let from = from.max(first);
        let to = to.min(last);
        let mut out = Vec::new();
        let mut bytes = 0;
        for index in from..=to {
            let at = usize::try_from(index - first).unwrap_or(usize::MAX);
            let Some(slot) = state.slots.get(at) else { break };
            bytes += u64::from(slot.bytes);
            if bytes > limit_bytes && !out.is_empty() {
                break;
            }
            let uncached = state.slots.len() - state.cached.len();
            let found = match at.checked_sub(uncached).and_then(|at| state.cached.get(at)) {
                Some(entry) => FoundEntry::Cached(entry.clone()),
                None => {
                    let segment = self.segments.get(&slot.segment).cloned();
                    debug_assert!(segment.is_some(), "invariant: entry {index} is in the cache or in a live segment");
                    FoundEntry::OnDisk(segment, *slot)
                }
            };
            out.push((index, found));
        }
        out
    }

    pub(super) fn uncached_bytes(&self, group: u64, index: u64) -> Option<u32> {
        let state = self.groups.get(&group)?;
        let at = usize::try_from(index.checked_sub(state.first_index()?)?).ok()?;
        match at.checked_sub(state.slots.len() - state.cached.len()) {
            Some(cached) if state.cached.get(cached)?.tail.is_none() => None,
            _ => Some(state.slots[at].bytes),
        }
    }

    pub(super) fn index_bytes(&self) -> u64 {
        let of_group = |group: &GroupState| {
            let slots = group.slots.capacity() + group.copies.slots.capacity();
            slots * size_of::<Slot>() + group.cached.capacity() * size_of::<Payload>()
        };
        (self.groups.values().map(of_group).sum::<usize>() + self.cache_order.capacity() * size_of::<(u64, u64)>())
            as u64
    }

    pub(super) fn entries(&self) -> u64 {
        self.groups.values().map(|group| group.slots.len() as u64).sum()
    }

    /// The oldest segment that holds an entry of any group.
    pub(super) fn oldest_segment_in_use(&self) -> Option<u64> {
        // A group's entries are written in their order, so its first one decides.
        let segments = self.groups.values().filter_map(|group| Some(group.slots.front()?.segment));
        segments.filter(|segment| *segment != 0).min()
    }

    /// Compares all counts with what they count. Visits each entry, so only debug builds call it.
    pub(super) fn check_invariants(&self) {
        for (id, group) in &self.groups {
            let bytes: u64 = group.slots().map(|slot| u64::from(slot.bytes)).sum();
            assert_eq!(group.bytes, bytes, "invariant: the size of group {id} is that of its entries");

            let places =
                group.slots().map(|slot| if slot.segment == 0 { (u64::MAX, 0) } else { (slot.segment, slot.offset) });
            assert!(places.is_sorted(), "invariant: the entries of group {id} are written in their order");

            let unwritten = group.slots().filter(|slot| slot.segment == 0).count();
            assert!(
                (unwritten..=group.slots.len()).contains(&group.cached.len()),
                "invariant: the cache of group {id} has all unwritten entries, and no removed one"
            );
        }

        let cached: usize = self.groups.values().flat_map(|group| &group.cached).map(cost).sum();
        assert_eq!(self.cache_bytes, cached, "invariant: the size of the cache is that of its entries");
    }
}

pub(super) fn check_bytes(group: u64, bytes: usize) -> Result<(), WalError> {
    if bytes <= MAX_PAYLOAD_BYTES {
        return Ok(());
    }
    let what = format!("{bytes} bytes exceed the maximum record size of {MAX_PAYLOAD_BYTES} bytes");
    Err(WalError::Refused { group, what })
}
