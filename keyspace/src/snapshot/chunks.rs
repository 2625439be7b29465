//! Encodes a view as a header and chunks, for checkpoints, snapshots and digests.
//!
//! A chunk holds a part of a slot's keys, or a part of a large value (`chunking.rs` defines the boundaries). Equal
//! contents have equal chunks, so members can compare digests. [`Restore`] checks order, slots, counts and bounds:
//! damaged bytes result in [`Corrupt`], never in a panic or a wrong keyspace.

use std::hash::Hasher as _;

use siphasher::sip128::{Hasher128, SipHasher13};

use crate::base::{level, wire};
use crate::chunking::{self, Address, Change, ChangeCollector, Element};
use crate::flash::ReadAhead;
use crate::item::Item;
use crate::state::db::Slot;
use crate::state::keys::{Key, KeyItems, Keys};
use crate::state::view::View;
use crate::trie::parts::Part;
use crate::trie::{Items, Keyed, Trie};

/// Version of the header at feature level 0, plus one for each level.
pub(super) const HEADER_VERSION: u8 = 2;

/// The number of the database in the ids of chunks with items that are no keys. No database has it.
pub(super) const SYSTEM: u16 = u16::MAX;
/// The slots of that database: waiting calls, scripts, the subscribers of channels and of patterns, users, the link,
/// locks, the outbox, the parts that a site holds back, and the marks of WATCH.
pub(super) const WAITING: u16 = 0;
pub(super) const SCRIPTS: u16 = 1;
pub(super) const CHANNELS: u16 = 2;
pub(super) const PATTERNS: u16 = 3;
pub(super) const USERS: u16 = 4;
pub(super) const LINK: u16 = 5;
pub(super) const LOCKS: u16 = 6;
pub(super) const OUTBOX: u16 = 7;
pub(super) const HELD: u16 = 8;
pub(super) const MARKS: u16 = 9;

/// What a chunk holds.
enum Content<'a> {
    System(Part<'a, Vec<Item>>),
    Keys(Part<'a, KeyItems>),
    /// The part of this item's value with this start.
    Value(&'a Item, u32),
}

impl Content<'_> {
    /// Adds its blocks on flash, and prefetches its resident keys, which are scattered in memory.
    fn want(&self, blocks: &mut ReadAhead) {
        match self {
            Self::System(_) => {}
            Self::Keys(part) => {
                let mut seen = 0;
                part.iter().for_each(|(_, key)| match key {
                    Key::Resident(item) => seen ^= item.touch(),
                    Key::Stub(stub) => blocks.want(stub.block.extent()),
                });
                std::hint::black_box(seen);
            }
            Self::Value(item, start) => {
                if let Some(extent) = item.unloaded().and_then(|value| value.stored().extent(*start)) {
                    blocks.want(extent);
                }
                item.cold_pages().inspect(|pages| pages.want_part(*start, blocks));
            }
        }
    }
}

impl View {
    /// Everything that is not in chunks, for [`Restore::new`](super::Restore::new). It contains the group's secret hash
    /// seed.
    pub fn header(&self) -> Vec<u8> {
        let mut out = vec![HEADER_VERSION + self.level];
        for half in self.hasher.seed() {
            out.extend_from_slice(&half.to_le_bytes());
        }
        wire::put_u64(&mut out, self.revision);
        wire::put_u64(&mut out, self.time().encode(self.level));
        let changed: Vec<_> = self.settings.changed().collect();
        wire::put_len(&mut out, changed.len());
        for (name, value) in changed {
            wire::put_bytes(&mut out, name.as_bytes());
            out.extend_from_slice(&value.to_le_bytes());
        }
        wire::put_len(&mut out, self.dbs.len());
        for db in &self.dbs {
            wire::put_u64(&mut out, db.len());
        }
        if self.level >= level::COLLECTIONS {
            wire::put_len(&mut out, self.waiting.len());
        }
        if self.level >= level::SCRIPTS {
            wire::put_len(&mut out, self.scripts.len());
            wire::put_u64(&mut out, self.script_us);
        }
        if self.level >= level::COUNTED_RECEIVERS {
            wire::put_len(&mut out, self.channels.len() + self.patterns.len());
        }
        if self.level >= level::USERS {
            wire::put_len(&mut out, self.user_items.len());
            wire::put_u64(&mut out, self.records.len());
        }
        self.put_sections(&mut out);
        out
    }

    fn system_slots(&self) -> impl Iterator<Item = (u16, &Slot)> {
        let Self { waiting, scripts, channels, patterns, user_items, .. } = self;
        [(WAITING, waiting), (SCRIPTS, scripts), (CHANNELS, channels), (PATTERNS, patterns), (USERS, user_items)]
            .into_iter()
            .chain([(LINK, &self.link_items), (LOCKS, &self.lock_items), (OUTBOX, &self.outbox_items)])
            .chain([(HELD, &self.held.items), (MARKS, &self.watch_marks.items)])
    }

    /// The chunks in ascending order of their ids, each with the revision of its last change. Within the same history,
    /// equal ids and revisions mean equal chunks.
    pub fn chunks(&self) -> impl Iterator<Item = (u128, u64)> + '_ {
        self.chunks_from_slot(0, 0)
    }

    /// The ids of the chunks in the slots after that of the chunk `after`: whole slots, until there are `count` ids.
    pub fn next_chunks(&self, after: Option<u128>, count: usize) -> Vec<u128> {
        let slot_of = |id: u128| Address::of(id).map(|address| (address.db, address.slot));
        let mut ids = Vec::new();
        let (first_db, first_slot) = after.and_then(slot_of).map_or((0, 0), |(db, slot)| (db, slot + 1));
        for (id, _) in self.chunks_from_slot(first_db, first_slot) {
            if ids.len() >= count && ids.last().copied().and_then(slot_of) != slot_of(id) {
                break;
            }
            ids.push(id);
        }
        ids
    }

    fn chunks_from_slot(&self, first_db: u16, first_slot: u16) -> impl Iterator<Item = (u128, u64)> + '_ {
        let first = (first_db, first_slot);
        let keys = self.numbered().filter(move |(db, _)| *db >= first_db).flat_map(move |(db, slots)| {
            let of_slot = move |(slot, keys)| self.changes_of_slot(db, slot, keys, slots.floor_of(slot), None);
            slots.filled().filter(move |(slot, _)| (db, *slot) >= first).flat_map(of_slot)
        });
        let system = self.system_slots().filter(move |(slot, items)| (SYSTEM, *slot) >= first && !items.is_empty());
        let system = system.flat_map(|(slot, items)| self.changes_of_system(slot, items, None));
        keys.chain(system).flat_map(|change| change.chunks)
    }

    /// The changes since the view of that revision in the same history: ranges of ids in which something may have
    /// changed, with all chunks that are in them now. Skips unchanged parts.
    pub fn changes(&self, since: u64) -> impl Iterator<Item = Change> + '_ {
        let keys = self.numbered().flat_map(move |(db, slots)| {
            let changed = slots.changed(since);
            changed
                .flat_map(move |(slot, keys)| self.changes_of_slot(db, slot, keys, slots.floor_of(slot), Some(since)))
        });
        keys.chain(self.system_changes(Some(since)))
    }

    /// The ranges of the items that are no keys. `None` includes all.
    pub(super) fn system_changes(&self, since: Option<u64>) -> impl Iterator<Item = Change> + '_ {
        let system = self.system_slots().filter(move |(_, items)| Some(items.changed_at()) > since);
        system.flat_map(move |(slot, items)| self.changes_of_system(slot, items, since))
    }

    /// The ranges of a slot.
    pub(super) fn changes_of_slot(
        &self,
        db: u16,
        slot: u16,
        keys: &Keys,
        floor: u64,
        since: Option<u64>,
    ) -> Vec<Change> {
        self.changes_of(ChangeCollector::of_slot(db, slot, floor), keys, keys.split_items(), since)
    }

    fn changes_of_system(&self, slot: u16, items: &Slot, since: Option<u64>) -> Vec<Change> {
        self.changes_of(ChangeCollector::of_slot(SYSTEM, slot, 0), items, items.splits().collect(), since)
    }

    fn changes_of<I: Items>(
        &self,
        mut out: ChangeCollector,
        keys: &Trie<I>,
        splits: Vec<&Item>,
        since: Option<u64>,
    ) -> Vec<Change> {
        out.parts(keys, since, 0);
        let mut splits: Vec<_> = splits.into_iter().map(|item| (self.hasher.whole(item.key()), item)).collect();
        splits.sort_by_key(|(hash, _)| *hash);
        for (hash, item) in splits {
            out.address.value = Some(hash);
            item.report_chunks(since, &mut out);
        }
        out.finish()
    }

    fn content(&self, chunk: u128) -> Option<Content<'_>> {
        let Address { db, slot, value, start } = Address::of(chunk)?;
        let is_owner = |item: &&Item| item.is_split() && Some(self.hasher.whole(item.key())) == value;
        let tag = value.map(|hash| (hash >> 32) as u32);
        let owner = if db == SYSTEM {
            let (_, items) = self.system_slots().find(|(number, _)| *number == slot)?;
            let Some(tag) = tag else { return items.part(start).map(Content::System) };
            items.with_tag(tag).find(is_owner)
        } else {
            let keys = self.slots(db)?.slot(slot)?;
            let Some(tag) = tag else { return keys.part(start).map(Content::Keys) };
            keys.with_tag(tag).filter_map(Key::resident).find(is_owner)
        };
        Some(Content::Value(owner?, start))
    }

    /// Appends the bytes of a chunk to `out`; nothing if it does not exist. It waits for what is on flash.
    pub fn encode(&self, chunk: u128, out: &mut Vec<u8>) {
        self.encode_from(&mut ReadAhead::default(), chunk, out);
    }

    /// Reads the blocks of these chunks from flash, all in parallel.
    pub fn read_ahead(&self, chunks: &[u128]) -> ReadAhead {
        let mut blocks = ReadAhead::default();
        chunks.iter().filter_map(|chunk| self.content(*chunk)).for_each(|content| content.want(&mut blocks));
        blocks.read();
        blocks
    }

    /// Like [`View::encode`], with blocks from [`View::read_ahead`]. It adds any that are missing.
    pub fn encode_from(&self, blocks: &mut ReadAhead, chunk: u128, out: &mut Vec<u8>) {
        let Some(content) = self.content(chunk) else { return };
        content.want(blocks);
        blocks.read();
        match content {
            Content::System(part) => chunking::put_part(&part, out),
            Content::Keys(part) => {
                out.extend_from_slice(&[chunking::VERSION, chunking::KEYS, part.depth()]);
                wire::put_len(out, part.items());
                part.iter().for_each(|(tag, key)| match key {
                    Key::Resident(item) => item.put(tag, out),
                    Key::Stub(stub) => out.extend_from_slice(stub.bytes(blocks)),
                });
            }
            Content::Value(item, start) => match (item.unloaded(), item.cold_pages()) {
                (_, Some(pages)) => pages.put_part_from(start, blocks, out),
                (Some(value), _) => {
                    out.extend_from_slice(value.stored().extent(start).map_or(&[], |extent| blocks.get(extent)))
                }
                _ => item.split().into_iter().for_each(|elements| elements.put_part(start, out)),
            },
        }
    }

    /// Frees whole slots up to this chunk. Their chunks and ids must not be requested any more.
    ///
    /// `u128::MAX` frees all databases, and gives up the [pin](View::pin): the view no longer keeps their keys from
    /// moving.
    pub fn release(&mut self, upto: u128) {
        let last = Address::of(upto).unwrap_or(Address { db: u16::MAX, slot: 0, value: None, start: 0 });
        for (db, slots) in self.dbs.iter_mut().enumerate().take(usize::from(last.db) + 1) {
            if db < usize::from(last.db) {
                slots.release(u16::MAX);
                continue;
            }
            // That slot is freed, too, unless more of it follows.
            let keys = slots.slot(last.slot);
            let whole =
                last.value.is_none() && keys.is_none_or(|keys| !keys.has_splits() && keys.last_start() <= last.start);
            if let Some(slot) = if whole { Some(last.slot) } else { last.slot.checked_sub(1) } {
                slots.release(slot);
            }
        }

        if upto == u128::MAX {
            self.pin = None;
        }
    }

    /// The digest of a chunk's bytes, equal on all members with the same content.
    pub fn digest(&self, chunk: u128) -> u128 {
        let mut bytes = Vec::new();
        self.encode(chunk, &mut bytes);
        digest_of(&bytes)
    }
}

/// The digest of any chunk bytes.
pub fn digest_of(bytes: &[u8]) -> u128 {
    let mut hasher = SipHasher13::new();
    hasher.write(bytes);
    hasher.finish128().as_u128()
}
