//! The changes of a shard that the tenant's change log does not have yet. [`crate::record_transfer`] explains their way
//! there.
//!
//! Each record is an item. Its key is its [`Order`] and a number that keeps equal ones in sequence.

use std::collections::BTreeSet;

use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};
use crate::effects::Order;
use crate::state::db::Slot;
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
    pub(super) fn encode(&self) -> Vec<u8> {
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
