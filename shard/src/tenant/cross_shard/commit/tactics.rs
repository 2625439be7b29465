//! Chooses the order and the lifetime of an attempt's locks. Only progress depends on that: any choice is safe, if it
//! locks the coordinator first.
//!
//! Transactions that lock their shards in ascending order cannot deadlock, but each shard then costs a round trip. So
//! the first attempt locks all participants in parallel, and only those after a conflict lock in ascending order.
//!
//! A lock that breaks this order tells the shard's leader, which then lets one side give up its locks and retry
//! (`shard/executor/lock_queue.rs`). That is its [`Precedence`]. For shards 1, 2 and 3, with 2 as the coordinator:
//!
//! | conflicts so far | rounds | lock of 2 | lock of 1 | lock of 3 |
//! |---|---|---|---|---|
//! | 0 | 2, then 1 and 3 | in order | gives way | gives way |
//! | odd | 2, then 1, then 3 | insists | in order | in order |
//! | even | 2, then 1, then 3 | in order | gives way | in order |
//!
//! The last two rows alternate. A transaction that always gave way could starve, and two that always insisted could
//! keep stopping each other.

use quorate_keyspace::level::SHARED_TRANSACTIONS;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::{Attempt, LIFETIME_MS, Transaction};
use crate::tenant::cross_shard::plan::Part;

/// The additional lifetime for each shard, if the participants are locked in parallel.
const PARALLEL_SHARD_MS: u64 = 20;
/// The additional lifetime for each shard, if they are locked one after another.
const ASCENDING_SHARD_MS: u64 = 100;
/// The additional lifetime for each megabyte of the parts.
const MEGABYTE_MS: u64 = 200;
/// Limits for the lifetime, which doubles after each attempt that was too slow.
const MOST_DOUBLINGS: u32 = 5;
const LONGEST_LIFETIME_MS: u64 = 30_000;

/// How the participants are locked.
#[derive(Clone, Copy)]
enum LockOrder {
    Parallel,
    Ascending,
}

/// What a lock does when it meets that of another transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Precedence {
    /// It waits for its turn.
    InOrder,
    /// It waits only briefly, because its transaction may have the lock of a later shard. For participants.
    GivesWay,
    /// The steps that wait for it give way, because its transaction goes on to an earlier shard. For the coordinator.
    Insists,
}

/// How one attempt takes its locks.
pub(super) struct Tactics<'a> {
    transaction: &'a Transaction<'a>,
    order: LockOrder,
    /// The coordinator's lock [insists](Precedence::Insists).
    insists: bool,
    /// `None` at a feature level whose locks cannot state a lifetime.
    pub(super) lifetime_ms: Option<u64>,
}

impl<'a> Tactics<'a> {
    pub(super) fn of(transaction: &'a Transaction<'a>, attempt: &Attempt) -> Self {
        let has_level = transaction.level >= SHARED_TRANSACTIONS;
        // Locks of slots give way to those of whole shards, so the latter need no order.
        let needs_order = attempt.conflicts > 0 && !transaction.is_whole();
        let order = if has_level && !needs_order { LockOrder::Parallel } else { LockOrder::Ascending };

        let coordinator = transaction.coordinator().id();
        let has_earlier_participant = transaction.parts.iter().any(|part| part.id() < coordinator);
        let insists = has_earlier_participant && attempt.conflicts % 2 == 1;

        let lifetime_ms = has_level.then(|| lifetime_ms(transaction.parts, order, attempt));
        Self { transaction, order, insists, lifetime_ms }
    }

    /// Divides the parts into *rounds*. The locks of a round are requested at once, after those of the last round.
    pub(super) fn rounds(&self) -> Vec<&'a [Part]> {
        let parts = self.transaction.parts;
        #[cfg(madsim)]
        if mutants::on(Mutant::CoordinatorLockedInParallel) {
            return vec![parts];
        }

        match self.order {
            LockOrder::Parallel => vec![&parts[..1], &parts[1..]],
            LockOrder::Ascending => parts.chunks(1).collect(),
        }
    }

    /// The precedence of a part's lock, which is requested in this round.
    pub(super) fn precedence(&self, part: &Part, round: &[Part]) -> Precedence {
        if self.transaction.is_whole() {
            return Precedence::InOrder;
        }
        if round.len() > 1 {
            return Precedence::GivesWay;
        }

        let coordinator = self.transaction.coordinator().id();
        if self.insists && part.id() == coordinator {
            Precedence::Insists
        } else if !self.insists && part.id() < coordinator {
            Precedence::GivesWay
        } else {
            Precedence::InOrder
        }
    }
}

/// The lifetime of an attempt's locks. It must cover the time from the first lock to the decision.
fn lifetime_ms(parts: &[Part], order: LockOrder, attempt: &Attempt) -> u64 {
    let shard_ms = match order {
        LockOrder::Parallel => PARALLEL_SHARD_MS,
        LockOrder::Ascending => ASCENDING_SHARD_MS,
    };
    let megabytes = parts.iter().map(|part| part.unit.len() as u64).sum::<u64>() >> 20;
    let first_ms = LIFETIME_MS + parts.len() as u64 * shard_ms + megabytes * MEGABYTE_MS;

    let doubled_ms = first_ms << attempt.doublings.min(MOST_DOUBLINGS);
    doubled_ms.min(LONGEST_LIFETIME_MS) + attempt.extra_ms
}
