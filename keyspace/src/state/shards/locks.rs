//! The locks of transactions across shards, and the decisions of those that this shard has coordinated.
//!
//! Each is an item. Its key is a byte for its kind and the id of the transaction. [`Locks`] is derived from the items,
//! and is part of a view, because reads of locked slots have to wait.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::base::buckets::{Buckets, bucket_of};
use crate::base::error::Corrupt;
use crate::base::hasher::SLOTS;
use crate::base::level::{self, Level};
use crate::base::wire::{self, Reader};
use crate::item::Item;
use crate::state::db::Slot;
use crate::trie::Keyed;

pub(super) const LOCK: u8 = b'l';
pub(super) const DECISION: u8 = b'd';
pub(super) const PIECE: u8 = b'p';

// The flags of a lock.
const GATHERS: u8 = 1;
const WHOLE: u8 = 1 << 1;
const HAS_LIFETIME: u8 = 1 << 2;
const PARALLEL: u8 = 1 << 3;
const BATCH: u8 = 1 << 4;
const LIST_ENDS: u8 = 1 << 5;
const HAS_COLOCATION: u8 = 1 << 6;

/// The id of one attempt of a transaction: a random number.
pub type TransactionId = u128;

/// A transaction's claim on one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardLock<'a> {
    /// The group that decides the transaction.
    pub coordinator: u64,
    /// The slots; `None` for the whole shard.
    pub slots: Option<Vec<u16>>,
    /// The coordinator runs all commands, on copies of the other shards' values.
    pub gathers: bool,
    /// The unit that this shard runs at the commit.
    pub part: &'a [u8],
    /// How long leaders wait for the transaction's decision before they abort it. `None`: a second.
    pub lifetime_ms: Option<u64>,
    /// The transaction may already have locks in later shards, so this one must not wait long. At the coordinator, it
    /// makes others give way instead.
    pub is_parallel: bool,
    /// `part` holds any number of units ([`encode_batch`](crate::steps::encode_batch)).
    pub is_batch: bool,
    /// If all commands move an element between lists: their number. Copies then keep that many elements of each end.
    pub list_ends: Option<u16>,
    /// The version of the colocation rules by which the member has divided the transaction.
    pub colocation: u64,
}

/// A unit of a lock, with its client if it names one.
pub(crate) type LockedUnit<'a> = (Option<u64>, &'a [u8]);

/// What all shards of a committed transaction need to know.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// The groups besides the coordinator.
    pub participants: Vec<u64>,
    /// The highest revision at which one of its locks was granted.
    pub revision: u64,
    /// The latest time at which one was. All parts run at this time, so that they agree on what has expired. It
    /// includes its era ([`ShardTime::encode`](crate::ShardTime::encode)).
    pub time: u64,
    /// If the coordinator has run all commands: the keys of other shards that they have changed.
    pub changes: Bytes,
}

impl<'a> ShardLock<'a> {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        wire::put_u64(out, self.coordinator);
        let flags = [
            (self.gathers, GATHERS),
            (self.slots.is_none(), WHOLE),
            (self.lifetime_ms.is_some(), HAS_LIFETIME),
            (self.is_parallel, PARALLEL),
            (self.is_batch, BATCH),
            (self.list_ends.is_some(), LIST_ENDS),
            (self.colocation > 0, HAS_COLOCATION),
        ];
        out.push(flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum());
        wire::put_len(out, self.slots.as_ref().map_or(0, Vec::len));
        self.slots.iter().flatten().for_each(|slot| wire::put_u64(out, u64::from(*slot)));
        wire::put_bytes(out, self.part);
        self.lifetime_ms.inspect(|lifetime_ms| wire::put_u64(out, *lifetime_ms));
        self.list_ends.inspect(|ends| wire::put_u64(out, u64::from(*ends)));
        if self.colocation > 0 {
            wire::put_u64(out, self.colocation);
        }
    }

    pub(crate) fn read(reader: &mut Reader<'a>) -> Result<Self, Corrupt> {
        let (coordinator, flags) = (reader.u64()?, reader.u8()?);
        let slots: Vec<u16> = (0..reader.count(1)?).map(|_| reader.u16()).collect::<Result<_, _>>()?;
        if !slots.is_sorted() || slots.last().is_some_and(|last| usize::from(*last) >= SLOTS) {
            return Err(reader.corrupt("slots of a lock"));
        }
        let has = |flag: u8| flags & flag != 0;
        Ok(Self {
            coordinator,
            slots: (!has(WHOLE)).then_some(slots),
            gathers: has(GATHERS),
            part: reader.bytes()?,
            lifetime_ms: has(HAS_LIFETIME).then(|| reader.u64()).transpose()?,
            is_parallel: has(PARALLEL),
            is_batch: has(BATCH),
            list_ends: has(LIST_ENDS).then(|| reader.u16()).transpose()?,
            colocation: if has(HAS_COLOCATION) { reader.u64()? } else { 0 },
        })
    }

    /// The feature level that it needs beyond that of shards, or 0.
    pub(crate) fn level(&self) -> Level {
        let is_newer = self.lifetime_ms.is_some() || self.is_parallel || self.is_batch || self.list_ends.is_some();
        if is_newer { level::SHARED_TRANSACTIONS } else { 0 }
    }

    /// The units that the shard runs at the commit.
    pub(crate) fn units(&self) -> Result<Vec<LockedUnit<'a>>, Corrupt> {
        if !self.is_batch {
            return Ok(vec![(None, self.part)]);
        }
        // The ids of clients are never 0.
        Reader::new("batch", self.part).rest(|reader| Ok((Some(reader.u64()?).filter(|id| *id > 0), reader.bytes()?)))
    }

    pub(crate) fn covers(&self, slot: u16) -> bool {
        self.slots.as_ref().is_none_or(|slots| slots.binary_search(&slot).is_ok())
    }
}

impl Decision {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        wire::put_len(out, self.participants.len());
        self.participants.iter().chain([&self.revision, &self.time]).for_each(|field| wire::put_u64(out, *field));
        wire::put_bytes(out, &self.changes);
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        let participants = (0..reader.count(1)?).map(|_| reader.u64()).collect::<Result<_, _>>()?;
        let revision = reader.u64()?;
        let time = reader.u64()?;
        Ok(Self { participants, revision, time, changes: Bytes::copy_from_slice(reader.bytes()?) })
    }
}

/// See the module's documentation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Locks {
    /// The transactions with a lock, each with its coordinator and its lifetime.
    pub(super) holders: BTreeMap<TransactionId, (u64, Option<u64>)>,
    /// The room that they have reserved, if any.
    pub(crate) reserved: BTreeMap<TransactionId, u64>,
    /// At a site: when each has first asked for its lock. It cannot run at an earlier time.
    pub(super) since_ms: BTreeMap<TransactionId, u64>,
    pub(super) slots: BTreeSet<u16>,
    /// The transaction that has the whole shard, or gets it when the locks on slots have ended.
    pub(crate) whole: Option<TransactionId>,
}

pub(super) fn key_of(kind: u8, id: TransactionId) -> Vec<u8> {
    [&[kind][..], &id.to_be_bytes()].concat()
}

fn parts_of(item: &Item) -> Option<(u8, TransactionId, Vec<u8>)> {
    let (kind, id) = item.key().split_first()?;
    Some((*kind, TransactionId::from_be_bytes(id.try_into().ok()?), item.as_str()?.whole().into_owned()))
}

impl Locks {
    pub(crate) fn of(items: &Slot) -> Result<Self, Corrupt> {
        let mut locks = Self::default();
        for (_, item) in items.iter().filter(|(_, item)| item.key().first() != Some(&PIECE)) {
            match parts_of(item) {
                Some((LOCK, id, bytes)) => {
                    let mut reader = Reader::new("lock", &bytes);
                    let lock = ShardLock::read(&mut reader)?;
                    locks.add(id, &lock, if reader.left() > 0 { reader.u64()? } else { 0 });
                    if reader.left() > 0 {
                        locks.since_ms.insert(id, reader.u64()?);
                    }
                }
                Some((DECISION, _, bytes)) => drop(Decision::read(&mut Reader::new("decision", &bytes))?),
                _ => return Err(Corrupt::Bytes { what: "lock", why: "unknown kind" }),
            }
        }
        Ok(locks)
    }

    pub(super) fn add(&mut self, id: TransactionId, lock: &ShardLock<'_>, reserved: u64) {
        self.holders.insert(id, (lock.coordinator, lock.lifetime_ms));
        if reserved > 0 {
            self.reserved.insert(id, reserved);
        }
        match &lock.slots {
            Some(slots) => self.slots.extend(slots),
            None => self.whole = Some(id),
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.holders.is_empty()
    }

    /// The earliest time at which a transaction with a lock can still run.
    pub(crate) fn earliest_ms(&self) -> Option<u64> {
        self.holders.keys().map(|id| self.since_ms.get(id).copied().unwrap_or(0)).min()
    }

    pub(crate) fn cover(&self, slot: u16) -> bool {
        self.whole.is_some() || self.slots.contains(&slot)
    }

    /// The first slot from this one on that a lock on slots covers.
    pub(crate) fn first_slot_from(&self, slot: u16) -> Option<u16> {
        self.slots.range(slot..).next().copied()
    }

    /// Whether a lock on slots covers one in these buckets.
    pub(crate) fn has_slots_in(&self, buckets: Buckets) -> bool {
        self.slots.iter().any(|slot| bucket_of(*slot) & buckets != 0)
    }
}
