//! The changes of a shard that the tenant's change log does not have yet. [`crate::relay`] explains their way there.
//!
//! Each record is an item. Its key is its [`Order`] and a number that keeps equal ones in sequence.

use std::collections::BTreeSet;

use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};
use crate::effects::Order;
use crate::state::db::Slot;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::view::View;
use crate::trie::Keyed;

/// The keys of the records, which sort as the records do. Derived from the items.
pub(crate) type OutboxIndex = BTreeSet<[u8; 32]>;

/// The state of an outbox, besides its records.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Outbox {
    /// The change log has all records up to this revision. Only the primary shard knows the latest one.
    pub(crate) relayed: u64,
    /// The highest revision of any record so far, and of one that is gone.
    pub(crate) last: u64,
    pub(crate) dropped: u64,
    /// The size of the records.
    pub(crate) bytes: u64,
    /// On the primary shard: the time of the last change in the log.
    pub(crate) time_ms: u64,
}

impl Outbox {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        for field in [self.relayed, self.last, self.dropped, self.bytes, self.time_ms] {
            wire::put_u64(out, field);
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        let mut next = || reader.u64();
        Ok(Self { relayed: next()?, last: next()?, dropped: next()?, bytes: next()?, time_ms: next()? })
    }

    /// Notes that no record holds the changes of a revision.
    pub(crate) fn lose(&mut self, revision: u64) {
        (self.last, self.dropped) = (self.last.max(revision), self.dropped.max(revision));
    }
}

/// The commands of adjacent units, or one shard's part of a transaction.
pub(crate) struct Record<'a> {
    pub(crate) order: Order,
    pub(crate) time_ms: u64,
    /// The number of buckets that the shard had.
    pub(crate) buckets: u8,
    pub(crate) commands: &'a [u8],
}

impl<'a> Record<'a> {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.commands.len() + 48);
        wire::put_u64(&mut out, self.order.revision);
        out.extend(self.order.transaction.to_le_bytes());
        wire::put_u64(&mut out, self.time_ms);
        out.push(self.buckets);
        wire::put_bytes(&mut out, self.commands);
        out
    }

    pub(crate) fn read(reader: &mut Reader<'a>) -> Result<Self, Corrupt> {
        let order = Order { revision: reader.u64()?, transaction: reader.u128_le()? };
        Ok(Self { order, time_ms: reader.u64()?, buckets: reader.u8()?, commands: reader.bytes()? })
    }
}

pub(crate) fn index_of(items: &Slot) -> OutboxIndex {
    items.iter().filter_map(|(_, item)| item.key().try_into().ok()).collect()
}

fn revision_of(key: &[u8; 32]) -> u64 {
    u64::from_be_bytes(key.as_chunks().0[0])
}

impl View {
    /// Whether the shard's changes reach the change log through the relay. [`View::change_position`] may then lag behind the keys.
    pub fn has_outbox(&self) -> bool {
        self.outbox.is_some()
    }

    /// The size of the records in the outbox.
    pub fn outbox_bytes(&self) -> u64 {
        self.outbox.map_or(0, |outbox| outbox.bytes)
    }

    /// Whether the relay has work here: records, or an outbox that is no longer needed.
    pub fn awaits_relay(&self) -> bool {
        self.outbox.is_some_and(|outbox| outbox.last > outbox.relayed || self.has_whole_tenant())
    }

    pub(crate) fn has_whole_tenant(&self) -> bool {
        self.layout.is_home && !self.layout.is_sharded()
    }

    /// The revision up to which this shard knows that the change log has all records.
    pub fn relayed(&self) -> u64 {
        self.outbox.map_or(0, |outbox| outbox.relayed)
    }

    /// The time of the changes that the last entry has added to the change log.
    pub fn change_time_ms(&self) -> u64 {
        self.outbox.map_or(self.now_ms, |outbox| outbox.time_ms)
    }
}

impl KeyspaceState {
    pub(crate) fn add_to_outbox(&mut self, record: &Record<'_>) {
        let Some(outbox) = &mut self.view.outbox else { return };
        let (value, mut key) = (record.encode(), [0; 32]);
        outbox.last = outbox.last.max(record.order.revision);
        outbox.bytes += (key.len() + value.len()) as u64;
        key[..8].copy_from_slice(&record.order.revision.to_be_bytes());
        key[8..24].copy_from_slice(&record.order.transaction.to_be_bytes());
        key[24..].copy_from_slice(&self.revision.to_be_bytes());
        self.put_system_item(|view| &mut view.outbox_items, &key, &value);
        self.outbox_index.insert(key);
    }

    /// Removes the records up to a revision.
    pub(crate) fn trim_outbox(&mut self, revision: u64) {
        while let Some(key) = self.outbox_index.first().copied().filter(|key| revision_of(key) <= revision) {
            self.outbox_index.pop_first();
            let item = self.take_system_item(|view| &mut view.outbox_items, &key);
            let size = key.len() + item.as_ref().and_then(|item| Some(item.as_str()?.len())).unwrap_or(0);
            if let Some(outbox) = &mut self.view.outbox {
                outbox.bytes = outbox.bytes.saturating_sub(size as u64);
                outbox.lose(revision_of(&key));
            }
            self.garbage.item(item);
        }
    }

    /// The encoded records up to a revision, or about `limit` bytes of them, and the revision up to which they are complete.
    pub(crate) fn outbox_records(&self, revision: u64, limit: usize) -> (Vec<u8>, u64) {
        let (mut out, mut last) = (Vec::new(), 0);
        for key in self.outbox_index.iter().take_while(|key| revision_of(key) <= revision) {
            if out.len() >= limit && revision_of(key) > last {
                return (out, revision_of(key) - 1);
            }
            last = revision_of(key);
            if let Some(value) = self.outbox_items.get(self.hasher.hash(key), key).and_then(|item| item.as_str()) {
                out.extend_from_slice(&value.whole());
            }
        }
        (out, revision)
    }
}
