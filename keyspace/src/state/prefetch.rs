//! Prefetches keys so that their cache misses overlap.
//!
//! A lookup in a large database follows three or four pointers, and waits for memory at each. Here all keys of a batch
//! take one step before any takes the next, so the waits overlap. Only the CPU caches change.

use std::hint::black_box;

use crate::chunking::Element;
use crate::state::db::{Place, Slots};
use crate::state::view::View;

/// Approximate number of parallel cache misses of a processor.
pub(crate) const BATCH: usize = 16;

/// Keys that will be looked up soon.
pub struct Prefetch<'v, 'k> {
    view: &'v View,
    /// The shadows that the lookups need too.
    shadows: &'v [Slots],
    db: u16,
    keys: [&'k [u8]; BATCH],
    /// The slots and hashes of the first `placed` keys.
    places: [(u16, u32); BATCH],
    placed: usize,
    count: usize,
}

impl<'v, 'k> Prefetch<'v, 'k> {
    /// Creates a prefetch for lookups in that view, or in the live keyspace.
    #[inline]
    pub fn new(view: &'v View) -> Self {
        Self { view, shadows: &[], db: 0, keys: [&[]; BATCH], places: [(0, 0); BATCH], placed: 0, count: 0 }
    }

    /// Creates a prefetch for writes, which at a site also look up shadows.
    #[inline]
    pub(crate) fn for_writes(view: &'v View) -> Self {
        Self { shadows: if view.sites.is_some() { &view.shadows } else { &[] }, ..Self::new(view) }
    }

    /// Adds a key. A full batch is prefetched.
    #[inline]
    pub fn add(&mut self, db: u16, key: &'k [u8]) {
        if self.count >= BATCH || db != self.db {
            self.fetch();
            self.db = db;
        }
        // Many calls in a row can name one queue or stream. Most other keys differ in their last byte.
        if self.keys[..self.count].last().is_some_and(|last| last.last() == key.last() && *last == key) {
            return;
        }
        self.keys[self.count] = key;
        self.count += 1;
    }

    /// Like [`Prefetch::add`]. Returns the key's place, so that its lookup need not compute it again.
    #[inline]
    pub(crate) fn add_placed(&mut self, db: u16, key: &'k [u8]) -> Place<'k> {
        self.add(db, key);
        self.place_all();
        let (slot, hash) = self.places[self.count - 1];
        Place { key, slot, hash }
    }

    #[inline]
    fn place_all(&mut self) {
        while self.placed < self.count {
            let Place { slot, hash, .. } = self.view.place(self.keys[self.placed]);
            self.places[self.placed] = (slot, hash);
            self.placed += 1;
        }
    }

    /// Prefetches the last batch. Call it after the last key.
    pub fn fetch(&mut self) {
        if self.count > 1 {
            self.place_all();
            let db = usize::from(self.db);
            for slots in self.view.dbs.get(db).into_iter().chain(self.shadows.get(db)) {
                Self::fetch_from(slots, &self.places[..self.count]);
            }
        }
        (self.count, self.placed) = (0, 0);
    }

    fn fetch_from(slots: &Slots, places: &[(u16, u32)]) {
        let mut tries = [None; BATCH];
        for (trie, (slot, hash)) in tries.iter_mut().zip(places) {
            *trie = slots.slot(*slot).map(|trie| (trie, *hash));
        }
        let leaves = tries.map(|trie| trie.and_then(|(trie, hash)| Some((trie.leaf(hash)?, hash))));
        // A search of the tags mispredicts branches, which would discard the loads for later keys.
        black_box(leaves.iter().flatten().fold(0, |sum, (leaf, hash)| sum ^ leaf.touch(*hash)));
        let items = leaves.map(|leaf| leaf.and_then(|(leaf, hash)| leaf.first(hash)?.in_memory()));
        black_box(items.iter().flatten().fold(0, |sum, item| sum ^ item.revision()));
        // The rest of each item, and the head of a value with its own allocation.
        black_box(items.iter().flatten().fold(0, |sum, item| sum ^ item.touch()));
        black_box(items.iter().flatten().fold(0, |sum, item| sum ^ item.due_at()));
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::{Keyspace, Proto, Stamp, UnitHead, UnitKind, encode_entry, encode_unit};

    #[test]
    fn any_keys_of_any_database_can_be_fetched() {
        let mut keyspace = Keyspace::new(2, [1, 2]);
        let keys: Vec<String> = (0..500).map(|n| format!("key:{n}")).collect();
        let sets: Vec<[&[u8]; 3]> = keys.iter().map(|key| [b"SET", key.as_bytes(), b"v"]).collect();
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        let unit = encode_unit(head, sets.iter().map(|set| (0, &set[..])));
        let mut entry = BytesMut::new();
        encode_entry(Stamp { era: 0, time_ms: 1, seed: 1 }, &[unit], &mut entry);
        keyspace.apply(&entry, false).unwrap();
        let mut ahead = Prefetch::new(&keyspace);
        for (nth, key) in keys.iter().enumerate() {
            // Every seventh in a database without keys, or in one that does not exist.
            ahead.add(if nth % 7 == 0 { nth as u16 } else { 0 }, key.as_bytes());
            for key in [key.as_bytes(), key.as_bytes(), b"missing"] {
                let (place, expected) = (ahead.add_placed(0, key), keyspace.place(key));
                assert_eq!((place.slot, place.hash), (expected.slot, expected.hash));
            }
        }
        ahead.fetch();
        ahead.fetch();
        assert_eq!(keyspace.dbsize(0), 500);
    }
}
