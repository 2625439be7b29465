//! Encodes a view as a header and chunks, for checkpoints, snapshots and digests.
//!
//! A chunk holds a part of a slot's keys, or a part of a large value (`chunking.rs` defines the boundaries). Equal
//! contents have equal chunks, so members can compare digests. [`Restore`] checks order, slots, counts and bounds:
//! damaged bytes result in [`Corrupt`], never in a panic or a wrong keyspace.

use std::hash::Hasher as _;

use siphasher::sip128::{Hasher128, SipHasher13};

use crate::base::{level, wire};
use crate::chunking::{self, Address, Change, ChangeCollector};
use crate::item::Item;
use crate::state::db::Slot;
use crate::state::view::View;
use crate::trie::Keyed;

/// Version of the header at feature level 0, plus one for each level.
pub(super) const HEADER_VERSION: u8 = 2;

/// The number of the database in the ids of chunks with items that are no keys. No database has it.
pub(super) const SYSTEM: u16 = u16::MAX;
/// The slots of that database: waiting calls, scripts, the subscribers of channels and of patterns, users, the link, and locks.
pub(super) const WAITING: u16 = 0;
pub(super) const SCRIPTS: u16 = 1;
pub(super) const CHANNELS: u16 = 2;
pub(super) const PATTERNS: u16 = 3;
pub(super) const USERS: u16 = 4;
pub(super) const LINK: u16 = 5;
pub(super) const LOCKS: u16 = 6;

impl View {
    /// Everything that is not in chunks, for [`Restore::new`](super::Restore::new). It contains the group's secret hash
    /// seed.
    pub fn header(&self) -> Vec<u8> {
        let mut out = vec![HEADER_VERSION + self.level];
        for half in self.hasher.seed() {
            out.extend_from_slice(&half.to_le_bytes());
        }
        wire::put_u64(&mut out, self.revision);
        wire::put_u64(&mut out, self.now_ms);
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
            .chain([(LINK, &self.link_items), (LOCKS, &self.lock_items)])
    }

    /// The chunks in ascending order of their ids, each with the revision of its last change. Within the same history,
    /// equal ids and revisions mean equal chunks.
    pub fn chunks(&self) -> impl Iterator<Item = (u128, u64)> + '_ {
        let keys = self.numbered().flat_map(move |(db, slots)| {
            let of_slot = move |(slot, keys)| self.changes_of_slot(db, slot, keys, slots.floor_of(slot), None);
            slots.filled().flat_map(of_slot)
        });
        let system = self.system_slots().filter(|(_, items)| !items.is_empty());
        let system = system.flat_map(|(slot, items)| self.changes_of_slot(SYSTEM, slot, items, 0, None));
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
        let system = self.system_slots().filter(move |(_, items)| items.changed_at() > since);
        keys.chain(system.flat_map(move |(slot, items)| self.changes_of_slot(SYSTEM, slot, items, 0, Some(since))))
    }

    /// The ranges of a slot.
    fn changes_of_slot(&self, db: u16, slot: u16, keys: &Slot, floor: u64, since: Option<u64>) -> Vec<Change> {
        let mut out = ChangeCollector::of_slot(db, slot, floor);
        out.parts(keys, since, 0);
        let mut splits: Vec<_> =
            keys.splits().filter_map(|item| Some((self.hasher.whole(item.key()), item.split()?))).collect();
        splits.sort_by_key(|(hash, _)| *hash);
        for (hash, split) in splits {
            out.address.value = Some(hash);
            split.parts(since, &mut out);
        }
        out.finish()
    }

    /// Appends the bytes of a chunk to `out`; nothing if it does not exist.
    pub fn encode(&self, chunk: u128, out: &mut Vec<u8>) {
        let Some(address) = Address::of(chunk) else { return };
        let slot = match address.db {
            SYSTEM => self.system_slots().find(|(slot, _)| *slot == address.slot).map(|(_, items)| items),
            db => self.slots(db).and_then(|db| db.slot(address.slot)),
        };
        let Some(keys) = slot else { return };
        let Some(value) = address.value else {
            if let Some(part) = keys.part(address.start) {
                chunking::put_part(&part, out);
            }
            return;
        };
        let hash = (value >> 32) as u32;
        let same = keys.iter_from(hash).take_while(|(tag, _)| *tag == hash).map(|(_, item)| item);
        let split = same.filter(|item| self.hasher.whole(item.key()) == value).find_map(Item::split);
        if let Some(split) = split {
            split.put_part(address.start, out);
        }
    }

    /// Frees whole slots up to this chunk. Their chunks and ids must not be requested any more.
    pub fn release(&mut self, upto: u128) {
        let last = Address::of(upto).unwrap_or(Address { db: u16::MAX, slot: 0, value: None, start: 0 });
        for (db, slots) in self.dbs.iter_mut().enumerate().take(usize::from(last.db) + 1) {
            if db < usize::from(last.db) {
                slots.release(u16::MAX);
                continue;
            }
            // That slot is freed, too, unless more of it follows.
            let keys = slots.slot(last.slot);
            let whole = last.value.is_none()
                && keys.is_none_or(|keys| keys.splits().next().is_none() && keys.last_start() <= last.start);
            if let Some(slot) = if whole { Some(last.slot) } else { last.slot.checked_sub(1) } {
                slots.release(slot);
            }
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
