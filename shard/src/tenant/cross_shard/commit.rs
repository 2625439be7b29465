//! Drives a transaction across shards from the client's member, and takes its locks. `locked.rs` then commits or aborts
//! it. `keyspace/src/keyspace/shards/transactions.rs` has the shards' side of the protocol.
//!
//! Each lock carries the shard's part, and has a *lifetime*. If this member has not ended it by then, the shard's
//! leader does (`recovery.rs`). So this member never has to wait for a cleanup.
//!
//! Invariant: the coordinator is locked first. Otherwise it could commit after it has reported the transaction as
//! unknown to another shard.
//!
//! The other shards are locked in parallel. That can deadlock, so after a conflict the member locks them in ascending
//! order. If the coordinator is not the first in that order, a deadlock is still possible, and the attempts alternate.
//! In one, this transaction gives way to those that it meets; in the next, they give way to it (`precedence`).

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_common::metrics::cross_slot::{LARGE_COPY_BYTES, common_rule};
use quorate_keyspace::colocation::advice::quoted;
use quorate_keyspace::level::{SHARED_TRANSACTIONS, SIZED_LOCKS};
use quorate_keyspace::steps::{GATHERED_BYTES, Step, StepReply, TOO_MUCH_TO_GATHER};
use quorate_keyspace::{ALL_BUCKETS, Buckets, CmdError, Level, ShardLock, TransactionId};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::Instant;

use super::locked::{Locked, LockedShard, PartReplies};
use super::plan::Part;
use crate::shard::executor::{ExecError, Refusal};
use crate::tenant::large_slots::{LARGE_BYTES, least_copy_bytes};
use crate::tenant::router::Routes;

/// The lifetime of locks without any allowance, and of those that state none. If their member dies, their keys wait
/// this long.
pub(super) const LIFETIME_MS: u64 = 1000;
/// The allowance for each shard, if they are locked in parallel.
const PARALLEL_SHARD_MS: u64 = 20;
/// The allowance for each shard, if they are locked one after another.
const ASCENDING_SHARD_MS: u64 = 100;
/// The allowance for each megabyte of the parts.
const MEGABYTE_MS: u64 = 200;
/// Limits for the lifetime, which doubles after each attempt that was too slow.
const MOST_DOUBLINGS: u32 = 5;
const LONGEST_LIFETIME_MS: u64 = 30_000;

/// Maximum size of a batch's units, and of the values that it reads from other shards.
pub(super) const BATCH_BYTES: usize = 1 << 20;

/// The refusal of a transaction that should be planned again. No client gets it.
pub(super) const RELOCATE: &[u8] = b"-TRYAGAIN another shard has larger values\r\n";

/// Parts that run together or not at all.
pub(super) struct Transaction<'a> {
    /// The coordinator, and then the others in ascending order of their groups.
    pub(super) parts: &'a [Part],
    /// See [`Plan::reads_remotely`](super::plan::Plan::reads_remotely).
    pub(super) reads_remotely: bool,
    /// See [`Unit::sent_by`](crate::shard::executor::Unit::sent_by).
    pub(super) client: Option<u64>,
    /// See [`ShardLock::is_batch`].
    pub(super) is_batch: bool,
    /// See [`ShardLock::list_ends`].
    pub(super) list_ends: Option<u16>,
    /// The transaction ends with [`RELOCATE`] if a participant has larger values than the coordinator.
    pub(super) may_relocate: bool,
    /// A feature level that all its shards have reached.
    pub(super) level: Level,
    pub(super) routes: &'a Routes,
}

/// What a transaction has learned from its earlier attempts.
#[derive(Default)]
pub(super) struct Attempt {
    /// How often its locks have met others.
    pub(super) conflicts: u32,
    /// How often the lifetime of its locks is doubled.
    pub(super) doublings: u32,
    /// Time for the work between the locks and the decision.
    pub(super) extra_ms: u64,
}

/// How the shards after the coordinator are locked.
#[derive(Clone, Copy)]
enum LockOrder {
    Parallel,
    Ascending,
}

/// How a transaction has ended.
pub(super) enum Ended {
    /// All parts run, even if the replies of some are unknown.
    Committed(PartReplies),
    /// Nothing has run, and this is the reply.
    Refused(Bytes),
}

/// How the attempts to take all locks have ended.
pub(super) enum Locking {
    Held(Locked),
    /// A shard refuses the transaction with this reply.
    Refused(Bytes),
}

/// What the locks of one attempt have returned so far.
#[derive(Default)]
struct Grants {
    /// The buckets that the locked shards own.
    buckets: Buckets,
    /// The size of the values that they have copied for the coordinator.
    gathered_bytes: usize,
}

/// Whether a lock may lead to a deadlock, because its transaction does not take it in ascending order. See
/// [`ShardLock::is_parallel`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Precedence {
    InOrder,
    OutOfOrder,
}

impl<'a> Transaction<'a> {
    /// A transaction of the member itself, without remote reads.
    pub(super) fn new(routes: &'a Routes, parts: &'a [Part]) -> Self {
        Self {
            parts,
            reads_remotely: false,
            client: None,
            is_batch: false,
            list_ends: None,
            may_relocate: false,
            routes,
            level: routes.level(),
        }
    }

    /// Locks and commits. Makes at least one attempt, and more until the deadline.
    pub(super) async fn run(&self, deadline: Instant) -> Result<Ended, ExecError> {
        let mut attempt = Attempt::default();
        loop {
            let locked = match self.lock(&mut attempt, deadline).await {
                Ok(Locking::Held(locked)) => locked,
                Ok(Locking::Refused(reply)) => return Ok(Ended::Refused(reply)),
                // A lock changes no key, so it does not matter whether a silent shard has granted it.
                Err(ExecError::Unknown(_)) if Instant::now() < deadline => continue,
                Err(ExecError::Unknown(_)) => return Err(ExecError::silent_shard()),
                Err(error) => return Err(error),
            };

            if let Some(replies) = locked.commit().await? {
                return Ok(Ended::Committed(replies));
            }

            // The coordinator's lock has ended before the decision, so the next attempt asks for more time.
            if Instant::now() >= deadline {
                return Err(ExecError::NotDone(Refusal::TooSlow));
            }
            attempt.doublings += 1;
        }
    }

    /// Takes all locks. If another transaction keeps one for long, releases the rest and begins anew.
    pub(super) async fn lock(&self, attempt: &mut Attempt, deadline: Instant) -> Result<Locking, ExecError> {
        loop {
            match self.try_to_lock(attempt).await {
                Err(ExecError::NotDone(Refusal::Locked)) if Instant::now() < deadline => attempt.conflicts += 1,
                done => return done,
            }
        }
    }

    fn coordinator(&self) -> &'a Part {
        &self.parts[0]
    }

    /// Whether the transaction locks whole shards, and not slots.
    fn is_whole(&self) -> bool {
        self.coordinator().slots.is_none()
    }

    fn order(&self, attempt: &Attempt) -> LockOrder {
        let supports_parallel_locks = self.level >= SHARED_TRANSACTIONS;
        // Locks of slots give way to those of whole shards, so the latter need no order.
        let may_deadlock = attempt.conflicts > 0 && !self.is_whole();

        if supports_parallel_locks && !may_deadlock { LockOrder::Parallel } else { LockOrder::Ascending }
    }

    /// The parts that are locked together, in their order.
    fn rounds(&self, order: LockOrder) -> Vec<&'a [Part]> {
        #[cfg(madsim)]
        if mutants::on(Mutant::CoordinatorLockedInParallel) {
            return vec![self.parts];
        }
        match order {
            LockOrder::Parallel => vec![&self.parts[..1], &self.parts[1..]],
            LockOrder::Ascending => self.parts.chunks(1).collect(),
        }
    }

    /// The lifetime that an attempt asks for. `None` at a level whose locks cannot state one.
    fn lifetime_ms(&self, attempt: &Attempt, order: LockOrder) -> Option<u64> {
        if self.level < SHARED_TRANSACTIONS {
            return None;
        }

        let shard_ms = match order {
            LockOrder::Parallel => PARALLEL_SHARD_MS,
            LockOrder::Ascending => ASCENDING_SHARD_MS,
        };
        let megabytes = self.parts.iter().map(|part| part.unit.len() as u64).sum::<u64>() >> 20;
        let first_ms = LIFETIME_MS + self.parts.len() as u64 * shard_ms + megabytes * MEGABYTE_MS;

        let doubled_ms = first_ms << attempt.doublings.min(MOST_DOUBLINGS);
        Some(doubled_ms.min(LONGEST_LIFETIME_MS) + attempt.extra_ms)
    }

    /// One attempt to take all locks. An early return drops `locked`, which aborts the transaction.
    async fn try_to_lock(&self, attempt: &Attempt) -> Result<Locking, ExecError> {
        self.debug_assert_order_of_parts();

        let mut locked = Locked::none(self.coordinator().shard.engine(), self.reads_remotely, self.client);
        let order = self.order(attempt);
        let lifetime_ms = self.lifetime_ms(attempt, order);

        let mut grants = Grants::default();
        for round in self.rounds(order) {
            let replies = self.lock_round(round, attempt, lifetime_ms, &mut locked).await;
            for (part, reply) in round.iter().zip(replies) {
                if let Some(refusal) = self.accept_grant(part, reply?, &mut grants, &mut locked)? {
                    return Ok(Locking::Refused(refusal));
                }
            }
        }

        // The decision names the participants by this list. A shard that it lacks would never run its part.
        assert!(
            locked.shards.iter().map(LockedShard::id).eq(self.parts.iter().map(Part::id)),
            "invariant: a transaction has locked the shards of all its parts before its decision"
        );

        // During a move, some buckets may belong to none of the locked shards.
        if self.is_whole() && grants.buckets != ALL_BUCKETS {
            return Err(ExecError::MOVED);
        }

        if grants.gathered_bytes > LARGE_COPY_BYTES {
            self.report_large_copy();
        }
        Ok(Locking::Held(locked))
    }

    fn debug_assert_order_of_parts(&self) {
        let coordinator = self.coordinator().id();
        let others = || self.parts[1..].iter().map(Part::id);
        debug_assert!(
            others().is_sorted_by(|one, next| one < next) && others().all(|other| other != coordinator),
            "invariant: each shard has one part, and those after the coordinator ascend"
        );
        debug_assert!(
            !self.is_whole() || coordinator == self.routes.primary().group().id(),
            "invariant: the primary shard coordinates all locks of whole shards (not group {coordinator})"
        );
    }

    /// Adds a shard's reply to a lock to `grants` and `locked`. If the attempt cannot go on, returns the refusal with
    /// which the transaction ends.
    fn accept_grant(
        &self,
        part: &Part,
        reply: StepReply,
        grants: &mut Grants,
        locked: &mut Locked,
    ) -> Result<Option<Bytes>, ExecError> {
        let (now_ms, buckets, values) = match reply {
            StepReply::Granted { clocks: [_revision, now_ms], buckets, values } => (now_ms, buckets, values),
            StepReply::Refused(reply) => return Ok(Some(reply)),
            StepReply::TooLarge(stored_bytes) => {
                self.note_size(part, least_copy_bytes(stored_bytes));
                return Ok(Some(Bytes::from_static(RELOCATE)));
            }
            _ => return Err(ExecError::invalid("a shard has sent a malformed reply")),
        };
        locked.now_ms = locked.now_ms.max(now_ms);

        // The lock of a whole shard is granted whatever keys the part names, so this member checks who owns them.
        #[cfg(madsim)]
        let buckets = if mutants::on(Mutant::CommitWithoutAllBuckets) { ALL_BUCKETS } else { buckets };
        let has_lost_buckets = part.buckets & !buckets != 0;
        if has_lost_buckets {
            return Err(ExecError::MOVED);
        }
        grants.buckets |= buckets;

        // A shard returns no values if they exceed the limit.
        let bytes = values.as_ref().map_or(GATHERED_BYTES + 1, Bytes::len);
        let is_better_coordinator = self.note_size(part, bytes);
        if is_better_coordinator && self.may_relocate {
            return Ok(Some(Bytes::from_static(RELOCATE)));
        }

        let most_bytes = if self.is_batch { BATCH_BYTES } else { GATHERED_BYTES };
        grants.gathered_bytes += bytes;
        if grants.gathered_bytes > most_bytes {
            return Ok(Some(self.too_much_to_gather()));
        }

        locked.values.extend(values.filter(|values| !values.is_empty()));
        Ok(None)
    }

    /// Records the size of a part's values. Returns whether its shard would be a better coordinator.
    fn note_size(&self, part: &Part, bytes: usize) -> bool {
        let coordinator = self.coordinator();
        let has_copied_whole_values = self.reads_remotely && self.list_ends.is_none() && part.id() != coordinator.id();

        // The values of a batch belong to many requests, so their size says nothing about one slot.
        if !has_copied_whole_values || self.is_batch || self.level < SHARED_TRANSACTIONS {
            return false;
        }

        let (Some(slots), Some(coordinator_slots)) = (&part.slots, &coordinator.slots) else { return false };
        self.routes.large_slots.note(slots, bytes, coordinator_slots)
    }

    /// Reports a large copy to the operator. Returns the colocation rule that would avoid it.
    fn report_large_copy(&self) -> Option<String> {
        let keys = self.parts.iter().flat_map(|part| &part.keys).map(|(_db, key)| &key[..]);
        let rule = common_rule(keys);
        self.routes.primary().engine().report_large_copy(rule.as_deref());
        rule
    }

    /// The reply to a transaction whose values are too large to copy.
    fn too_much_to_gather(&self) -> Bytes {
        // No client gets this reply from a batch, because its requests then run alone.
        let rule = if self.is_batch { None } else { self.report_large_copy() };
        let advice = rule.map(|rule| format!(", or the colocation rule {}", quoted(&rule))).unwrap_or_default();
        CmdError::new(format!("{}{advice}", TOO_MUCH_TO_GATHER.text())).to_reply()
    }

    /// Asks for the locks of these parts at once, and adds the shards that may have granted theirs to `locked`.
    async fn lock_round(
        &self,
        round: &[Part],
        attempt: &Attempt,
        lifetime_ms: Option<u64>,
        locked: &mut Locked,
    ) -> Vec<Result<StepReply, ExecError>> {
        let coordinator = self.coordinator().id();
        let has_locked_coordinator = locked.shards.first().is_some_and(|first| first.id() == coordinator);
        assert!(
            has_locked_coordinator || round.iter().all(|part| part.id() == coordinator),
            "invariant: the coordinator is locked before any other shard"
        );

        // If this future is dropped, any shard of the round may have a lock, and needs an abort.
        let of_earlier_rounds = locked.shards.len();
        locked.shards.extend(round.iter().map(|part| LockedShard { shard: part.shard.clone(), revision: 0 }));

        // Invariant: all locks return before an abort is sent, which could otherwise overtake one.
        let lock = |part| self.lock_part(locked.id, part, lifetime_ms, self.precedence(part, round, attempt));
        let replies = join_all(round.iter().map(lock).collect::<Vec<_>>()).await;

        // Now the replies show which shards certainly have no lock.
        locked.shards.truncate(of_earlier_rounds);
        for (part, reply) in round.iter().zip(&replies) {
            let revision = match reply {
                Ok(StepReply::Granted { clocks: [revision, _now_ms], .. }) => *revision,
                // This does not hold for a whole shard, which may have promised its lock.
                Ok(StepReply::Refused(_) | StepReply::TooLarge(_)) | Err(ExecError::NotDone(_)) if !self.is_whole() => {
                    continue;
                }
                _ => 0,
            };
            locked.shards.push(LockedShard { shard: part.shard.clone(), revision });
        }
        replies
    }

    /// Decides which locks of a round are marked as out of order.
    fn precedence(&self, part: &Part, round: &[Part], attempt: &Attempt) -> Precedence {
        if self.is_whole() {
            return Precedence::InOrder;
        }
        if round.len() > 1 {
            return Precedence::OutOfOrder;
        }

        // The coordinator is locked first, even if other shards have lower ids. One attempt marks the locks of those
        // shards, which then give way. The next *insists*: it marks the coordinator's lock, which makes others give
        // way.
        let coordinator = self.coordinator().id();
        let insists = attempt.conflicts % 2 == 1 && self.parts.iter().any(|other| other.id() < coordinator);
        let is_marked = if insists { part.id() == coordinator } else { part.id() < coordinator };
        if is_marked { Precedence::OutOfOrder } else { Precedence::InOrder }
    }

    /// Asks one shard for its lock, and for the values that the coordinator needs from it.
    async fn lock_part(
        &self,
        id: TransactionId,
        part: &Part,
        lifetime_ms: Option<u64>,
        precedence: Precedence,
    ) -> Result<StepReply, ExecError> {
        let coordinator = self.coordinator().id();
        let lock = ShardLock {
            coordinator,
            slots: part.slots.clone(),
            gathers: self.reads_remotely,
            part: &part.unit,
            lifetime_ms,
            is_parallel: precedence == Precedence::OutOfOrder,
            is_batch: self.is_batch,
            list_ends: self.list_ends,
            colocation: part.colocation,
        };

        let is_copied = self.reads_remotely && part.id() != coordinator;
        let keys = if is_copied { distinct_keys(part) } else { Vec::new() };
        let max_bytes = if keys.is_empty() { None } else { self.largest_useful_copy() };

        let step = match max_bytes {
            Some(max_bytes) => Step::TakeLockIfSmall { id, lock, keys, max_bytes: max_bytes as u64 },
            None => Step::TakeLock(id, lock, keys),
        };
        part.shard.step(&step).await
    }

    /// The size of a participant's values above which this transaction would start over, and discard their copy.
    fn largest_useful_copy(&self) -> Option<usize> {
        let copies_whole_values = self.list_ends.is_none();
        let coordinator_is_large = self.routes.large_slots.has_recent_size(self.coordinator().slots.as_ref()?);
        if self.level < SIZED_LOCKS || !copies_whole_values || coordinator_is_large {
            return None;
        }

        // The requests of a batch start over alone.
        if self.is_batch { Some(BATCH_BYTES) } else { self.may_relocate.then_some(LARGE_BYTES) }
    }
}

/// The names of a part's keys, sorted and without repetitions.
fn distinct_keys(part: &Part) -> Vec<&[u8]> {
    let keys: BTreeSet<&[u8]> = part.keys.iter().map(|(_db, key)| &key[..]).collect();
    Vec::from_iter(keys)
}
