//! A *claim* names the slots that a unit needs. With it, a leader lets the unit wait for locks before it takes room in
//! the log (`shard/src/shard/executor/lock_queue.rs`).
//!
//! Invariant: a claim decides only when a unit is proposed. Whether it runs is decided when it is applied
//! (`obstacles.rs`).

use std::collections::BTreeSet;

use crate::base::buckets::{Buckets, bucket_of};
use crate::base::colocation::Colocation;
use crate::base::error::Corrupt;
use crate::commands::{self, Reach};
use crate::cx::PROBE;
use crate::entry::{Commands, Unit, open_commands};
use crate::event_streams::EventStep;
use crate::sites;
use crate::sites::page::keys_of_page;
use crate::spec::Sharding;
use crate::state::shards::locks::{ShardLock, TransactionId};
use crate::state::view::View;
use crate::steps::Step;

/// The slots that a unit uses or locks.
#[derive(Debug, PartialEq, Eq)]
pub struct SlotClaim {
    /// Sorted, and without duplicates. Empty for a lock on the whole shard.
    slots: Vec<u16>,
    /// The buckets of the slots. Most claims have none in common, which spares a comparison of their slots.
    buckets: Buckets,
    /// `None` unless the unit takes a lock.
    lock: Option<ClaimedLock>,
}

/// What a leader needs to know of the lock that a unit takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ClaimedLock {
    coordinator: u64,
    /// The transaction, if it locks the whole shard.
    whole_shard_for: Option<TransactionId>,
    is_parallel: bool,
}

impl SlotClaim {
    /// The claim of a unit in a tenant without colocation rules.
    pub fn of(unit: &[u8]) -> Option<Self> {
        Self::under(&Colocation::NONE, unit)
    }

    /// The claim of a unit, with or without its origin or a probe. `None` if it is malformed, or if it must not wait:
    /// a blocking call would be overtaken by its cancellation.
    pub fn under(colocation: &Colocation, unit: &[u8]) -> Option<Self> {
        let (_, unit) = Unit::read_with_origin(without_probe(unit)).ok()?;
        match unit {
            Unit::Commands(commands) => Some(Self::of_slots(slots_of(colocation, commands).ok()?)),
            Unit::Step(step) => match *step {
                Step::TakeLock(id, lock, _) | Step::TakeLockIfSmall { id, lock, .. } => Some(Self::of_lock(id, lock)),
                // These steps wait only for a lock on the whole shard.
                Step::Release(_) | Step::Adopt(_) => Some(Self::of_slots(Vec::new())),
                _ => None,
            },
            Unit::Events(step) => match *step {
                EventStep::Deliver { slot, .. } => Some(Self::of_slots(vec![slot])),
                EventStep::Confirm { .. } => Some(Self::of_slots(Vec::new())),
            },
            Unit::Site(step) => {
                let sites::Step::Merge { page, .. } = *step else { return None };
                let slots = BTreeSet::from_iter(keys_of_page(page).map(|key| colocation.slot_of(key)));
                Some(Self::of_slots(Vec::from_iter(slots)))
            }
            _ => None,
        }
    }

    fn of_slots(slots: Vec<u16>) -> Self {
        let buckets = slots.iter().fold(0, |buckets, slot| buckets | bucket_of(*slot));
        Self { slots, buckets, lock: None }
    }

    fn of_lock(id: TransactionId, lock: ShardLock<'_>) -> Self {
        let claimed = ClaimedLock {
            coordinator: lock.coordinator,
            whole_shard_for: lock.slots.is_none().then_some(id),
            is_parallel: lock.is_parallel,
        };
        Self { lock: Some(claimed), ..Self::of_slots(lock.slots.unwrap_or_default()) }
    }

    /// Whether a unit of reads begins with a *listing*: KEYS, DBSIZE, RANDOMKEY or SCAN. A listing names no keys, so
    /// any lock of the shard may hide one of its results.
    pub fn is_listing(unit: &[u8]) -> bool {
        let Ok(mut reads) = open_commands(without_probe(unit)) else { return false };
        if reads.watches() > 0 {
            // A session sends a listing without watched keys, of which there could be millions to skip.
            return false;
        }

        let first = reads.next_name().and_then(commands::lookup);
        first.is_some_and(|command| matches!(command.meta.sharding, Sharding::Database(_) | Sharding::Cursor))
    }

    /// If it takes a lock: the coordinator of the transaction, which is the first shard that it locks.
    pub fn coordinator(&self) -> Option<u64> {
        self.lock.map(|lock| lock.coordinator)
    }

    /// Whether it locks the whole shard.
    pub fn is_whole(&self) -> bool {
        self.whole_shard_for().is_some()
    }

    fn whole_shard_for(&self) -> Option<TransactionId> {
        self.lock?.whole_shard_for
    }

    /// See [`ShardLock::is_parallel`].
    pub fn is_parallel(&self) -> bool {
        self.lock.is_some_and(|lock| lock.is_parallel)
    }

    /// Whether one of the two locks a slot of the other, or both lock the whole shard.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        if self.is_whole() && other.is_whole() {
            return true;
        }

        let takes_lock = self.lock.is_some() || other.lock.is_some();
        takes_lock && self.shares_slot_with(other)
    }

    fn shares_slot_with(&self, other: &Self) -> bool {
        self.buckets & other.buckets != 0 && self.slots.iter().any(|slot| other.slots.binary_search(slot).is_ok())
    }
}

fn without_probe(unit: &[u8]) -> &[u8] {
    unit.strip_prefix(&[PROBE]).unwrap_or(unit)
}

/// The slots of a unit's watched keys and commands, sorted and without duplicates.
fn slots_of(colocation: &Colocation, mut commands: Commands<'_>) -> Result<Vec<u16>, Corrupt> {
    let mut slots = Vec::new();
    while let Some((_, key, _)) = commands.next_watch()? {
        slots.push(colocation.slot_of(key));
    }

    let mut args = Vec::new();
    while commands.next_command(&mut args)?.is_some() {
        let Ok((command, _)) = commands::lookup_full(&args) else { continue };
        match colocation.reach(command, &args) {
            Reach::Slot(slot) | Reach::Around(slot) => slots.push(slot),
            _ => slots.extend(colocation.keys(command, &args).into_iter().map(|key| colocation.slot_of(key))),
        }
    }

    slots.sort_unstable();
    slots.dedup();
    Ok(slots)
}

impl View {
    /// Whether any transaction has a lock.
    pub fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    /// Whether a transaction has the whole shard, or gets it next.
    pub fn has_whole_lock(&self) -> bool {
        self.locks.whole.is_some()
    }

    /// Whether the whole shard is promised to the transaction with this claim.
    pub fn is_promised(&self, claim: &SlotClaim) -> bool {
        claim.whole_shard_for().is_some_and(|id| self.locks.whole == Some(id))
    }

    /// Whether a lock keeps a unit with this claim from running.
    pub fn delays(&self, claim: &SlotClaim) -> bool {
        self.locks.whole.is_some() || claim.slots.iter().any(|slot| self.locks.cover(*slot))
    }
}
