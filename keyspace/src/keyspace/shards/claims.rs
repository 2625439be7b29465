//! The slots that a unit needs, so that a leader can let it wait for locks before it takes room in the log.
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
use crate::sites;
use crate::sites::page::keys_of_page;
use crate::spec::Sharding;
use crate::state::shards::locks::TransactionId;
use crate::state::view::View;
use crate::steps::Step;

/// The slots that a unit uses or locks.
#[derive(Debug, PartialEq, Eq)]
pub struct Claim {
    /// Sorted.
    slots: Vec<u16>,
    /// The buckets of the slots. Most claims have none in common.
    buckets: Buckets,
    /// If it takes a lock: the coordinator of the transaction.
    coordinator: Option<u64>,
    /// The transaction, if it locks the whole shard.
    whole: Option<TransactionId>,
    is_parallel: bool,
}

impl Claim {
    /// The claim of a unit in a tenant without colocation rules.
    pub fn of(unit: &[u8]) -> Option<Self> {
        Self::under(&Colocation::NONE, unit)
    }

    /// The claim of a unit, with or without its origin or a probe. `None` if it is malformed, or if it must not wait:
    /// a blocking call would be overtaken by its cancellation.
    pub fn under(colocation: &Colocation, unit: &[u8]) -> Option<Self> {
        let (unit, mut whole) = (unit.strip_prefix(&[PROBE]).unwrap_or(unit), None);
        let mut is_parallel = false;
        let (slots, coordinator) = match Unit::read_with_origin(unit).ok()?.1 {
            Unit::Commands(commands) => (slots_of(colocation, commands).ok()?, None),
            Unit::Step(step) => match *step {
                Step::TakeLock(id, lock, _) | Step::TakeLockIfSmall { id, lock, .. } => {
                    (whole, is_parallel) = (lock.slots.is_none().then_some(id), lock.is_parallel);
                    (lock.slots.unwrap_or_default(), Some(lock.coordinator))
                }
                Step::Release(_) | Step::Adopt(_) => (Vec::new(), None),
                _ => return None,
            },
            Unit::Site(step) => {
                let sites::Step::Merge { page, .. } = *step else { return None };
                let slots = BTreeSet::from_iter(keys_of_page(page).map(|key| colocation.slot_of(key)));
                (Vec::from_iter(slots), None)
            }
            _ => return None,
        };
        let buckets = slots.iter().fold(0, |all, slot| all | bucket_of(*slot));
        Some(Self { slots, buckets, coordinator, whole, is_parallel })
    }

    /// Whether a unit of reads begins with a *listing*: KEYS, DBSIZE, RANDOMKEY or SCAN. A listing names no keys, so
    /// any lock of the shard may hide one of its results.
    pub fn is_listing(unit: &[u8]) -> bool {
        let Ok(mut reads) = open_commands(unit.strip_prefix(&[PROBE]).unwrap_or(unit)) else { return false };
        if reads.watches() > 0 {
            // A session sends a listing without watched keys, of which there could be millions to skip.
            return false;
        }

        let first = reads.next_name().and_then(commands::lookup);
        first.is_some_and(|command| matches!(command.meta.sharding, Sharding::Database(_) | Sharding::Cursor))
    }

    /// If it takes a lock: the coordinator of the transaction, which is the first shard that it locks.
    pub fn coordinator(&self) -> Option<u64> {
        self.coordinator
    }

    /// Whether it locks the whole shard.
    pub fn is_whole(&self) -> bool {
        self.whole.is_some()
    }

    /// See [`ShardLock::is_parallel`](crate::ShardLock::is_parallel).
    pub fn is_parallel(&self) -> bool {
        self.is_parallel
    }

    /// Whether one of the two locks a slot of the other, or both lock the whole shard.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.whole.is_some() && other.whole.is_some()
            || self.coordinator.or(other.coordinator).is_some()
                && self.buckets & other.buckets != 0
                && self.slots.iter().any(|slot| other.slots.binary_search(slot).is_ok())
    }
}

fn slots_of(colocation: &Colocation, mut commands: Commands<'_>) -> Result<Vec<u16>, Corrupt> {
    let (mut slots, mut args) = (Vec::new(), Vec::new());
    while let Some((_, key, _)) = commands.next_watch()? {
        slots.push(colocation.slot_of(key));
    }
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
    pub fn is_promised(&self, claim: &Claim) -> bool {
        claim.whole.is_some_and(|id| self.locks.whole == Some(id))
    }

    /// Whether a lock keeps a unit with this claim from running.
    pub fn delays(&self, claim: &Claim) -> bool {
        self.locks.whole.is_some() || claim.slots.iter().any(|slot| self.locks.cover(*slot))
    }
}
