//! The records of writes with an idempotency key.
//!
//! They form a hidden database, in which a record has the slot of its command's first key. Its key is the user's name,
//! a space and the idempotency key. Its value is a digest of the commands, followed by the reply if that was stored.
//! Records expire like keys.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::hasher::Hasher;
use crate::item::Item;
use crate::state::db::{Expiries, Place, Slots};
use crate::trie::Keyed;

/// The number of the hidden database, in the ids of chunks and in expire units.
pub(crate) const RECORDS: u16 = u16::MAX - 1;
/// What a record counts for in addition to its key and its value.
pub(crate) const RECORD_HEAD: usize = 128;

/// Derived from the records.
#[derive(Default)]
pub(crate) struct RecordIndex {
    pub(crate) due: Expiries,
    /// The hash of each key with its slot, because a key may be sent again with another command.
    slots: BTreeSet<(u64, u16)>,
    /// The size of each user's records.
    bytes: BTreeMap<Vec<u8>, usize>,
}

fn owner(record: &Item) -> &[u8] {
    record.key().split(|byte| *byte == b' ').next().unwrap_or_default()
}

fn weight(record: &Item) -> usize {
    RECORD_HEAD + record.key().len() + record.as_str().map_or(0, |value| value.len())
}

impl RecordIndex {
    pub(super) fn of(records: &mut Slots, hasher: &Hasher) -> Self {
        let mut index = Self { due: Expiries::of(records), ..Self::default() };
        records.with_slots().for_each(|(slot, record)| index.add(hasher, slot, record));
        index
    }

    pub(crate) fn add(&mut self, hasher: &Hasher, slot: u16, record: &Item) {
        self.slots.insert((hasher.whole(record.key()), slot));
        *self.bytes.entry(owner(record).to_vec()).or_default() += weight(record);
    }

    pub(crate) fn remove(&mut self, hasher: &Hasher, slot: u16, record: &Item) {
        self.slots.remove(&(hasher.whole(record.key()), slot));
        match self.bytes_of(owner(record)) - weight(record) {
            0 => self.bytes.remove(owner(record)),
            left => self.bytes.insert(owner(record).to_vec(), left),
        };
    }

    /// Where the record with this key may be.
    pub(crate) fn places<'k>(&self, hasher: &Hasher, key: &'k [u8]) -> impl Iterator<Item = Place<'k>> {
        let whole = hasher.whole(key);
        let slots = self.slots.range((whole, 0)..=(whole, u16::MAX));
        slots.map(move |(_, slot)| Place { key, slot: *slot, hash: (whole >> 32) as u32 })
    }

    /// The size of a user's records.
    pub(crate) fn bytes_of(&self, user: &[u8]) -> usize {
        self.bytes.get(user).copied().unwrap_or(0)
    }
}
