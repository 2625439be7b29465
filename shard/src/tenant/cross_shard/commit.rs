//! The client's member in a transaction across shards. `keyspace/src/keyspace/shards/transactions.rs` has the protocol.
//!
//! Whatever this member leaves undone, the leaders of the shards finish (`recovery.rs`). So it never has to wait for a
//! cleanup.
//!
//! Invariant: the coordinator is locked first. Otherwise it could commit after it has told another shard that the
//! transaction is unknown. The others are locked in parallel. That can deadlock, so after a conflict the member locks
//! them in ascending order. If the coordinator is not the first in that order, the attempts alternate: one gives way,
//! and the next makes others do so.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_common::metrics::cross_slot::{LARGE_COPY_BYTES, common_rule};
use quorate_keyspace::colocation::advice::quoted;
use quorate_keyspace::level::{SHARED_TRANSACTIONS, SIZED_LOCKS};
use quorate_keyspace::steps::{GATHERED_BYTES, Step, StepReply, TOO_MUCH_TO_GATHER};
use quorate_keyspace::{ALL_BUCKETS, CmdError, Decision, Level, ShardLock, TransactionId};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::Instant;

use super::plan::Part;
use crate::shard::executor::{ExecError, Executor, Refusal};
use crate::tenant::large_slots::{LARGE_BYTES, least_copy_bytes};
use crate::tenant::router::Routes;

/// The lifetime of locks without any allowance, and of those that state none. If their member dies, their keys wait
/// this long.
pub(super) const LIFETIME_MS: u64 = 1000;
/// The allowance for each shard that is locked in parallel, for each that is locked after another, and for each
/// megabyte.
const PARALLEL_SHARD_MS: u64 = 20;
const ASCENDING_SHARD_MS: u64 = 100;
const MEGABYTE_MS: u64 = 200;
const LONGEST_LIFETIME_MS: u64 = 30_000;

/// Maximum size of a batch's units, and of the values that it reads from other shards.
pub(super) const BATCH_BYTES: usize = 1 << 20;

/// Why the outcome of a part is unknown.
pub(super) const LOST_REPLY: &str = "the reply of one of its shards was lost";

/// The refusal of a transaction that should be planned again. No client gets it.
pub(super) const RELOCATE: &[u8] = b"-TRYAGAIN another shard has larger values\r\n";

/// The reply to each part of a committed transaction, if it is known.
pub(super) type PartReplies = Vec<Result<Bytes, ExecError>>;

/// Parts that run together or not at all.
pub(super) struct Transaction<'a> {
    /// The coordinator, and then the others in ascending order of their groups.
    pub(super) parts: &'a [Part],
    pub(super) reads_remotely: bool,
    /// See [`Unit::sent_by`](crate::shard::executor::Unit::sent_by).
    pub(super) client: Option<u64>,
    /// See [`ShardLock::is_batch`].
    pub(super) is_batch: bool,
    /// See [`ShardLock::list_ends`].
    pub(super) list_ends: Option<u16>,
    /// It ends with [`RELOCATE`] if a participant has larger values than the coordinator.
    pub(super) may_relocate: bool,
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

/// The locks of a transaction that is not decided. Dropping them aborts it.
pub(crate) struct Locked {
    pub(super) id: TransactionId,
    /// The shards that may have a lock, each with the revision at which it was granted.
    pub(crate) shards: Vec<(Arc<Executor>, u64)>,
    now_ms: u64,
    values: Vec<Bytes>,
    reads_remotely: bool,
    client: Option<u64>,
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

    /// Makes one attempt, and more until the deadline.
    pub(super) async fn run(&self, deadline: Instant) -> Result<Ended, ExecError> {
        let mut attempt = Attempt::default();
        loop {
            match self.lock(&mut attempt, deadline).await {
                Ok(Locking::Held(locked)) => match locked.commit().await? {
                    Some(replies) => return Ok(Ended::Committed(replies)),
                    None if Instant::now() < deadline => attempt.doublings += 1,
                    None => return Err(ExecError::NotDone(Refusal::TooSlow)),
                },
                Ok(Locking::Refused(reply)) => return Ok(Ended::Refused(reply)),
                // A lock changes nothing.
                Err(ExecError::Unknown(_)) if Instant::now() < deadline => {}
                Err(ExecError::Unknown(_)) => return Err(ExecError::silent_shard()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Takes all locks, and begins anew if one takes long.
    pub(super) async fn lock(&self, attempt: &mut Attempt, deadline: Instant) -> Result<Locking, ExecError> {
        loop {
            match self.try_to_lock(attempt).await {
                Err(ExecError::NotDone(Refusal::Locked)) if Instant::now() < deadline => attempt.conflicts += 1,
                done => return done,
            }
        }
    }

    fn order(&self, attempt: &Attempt) -> LockOrder {
        // Locks of slots give way to those of whole shards, so these need no order.
        let needs_order = self.level < SHARED_TRANSACTIONS || attempt.conflicts > 0 && !self.is_whole();
        if needs_order { LockOrder::Ascending } else { LockOrder::Parallel }
    }

    fn is_whole(&self) -> bool {
        self.parts[0].slots.is_none()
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

    fn lifetime_ms(&self, attempt: &Attempt, order: LockOrder) -> u64 {
        let shard_ms = match order {
            LockOrder::Parallel => PARALLEL_SHARD_MS,
            LockOrder::Ascending => ASCENDING_SHARD_MS,
        };
        let megabytes = self.parts.iter().map(|part| part.unit.len() as u64).sum::<u64>() >> 20;
        let lifetime_ms = LIFETIME_MS + self.parts.len() as u64 * shard_ms + megabytes * MEGABYTE_MS;
        (lifetime_ms << attempt.doublings.min(5)).min(LONGEST_LIFETIME_MS) + attempt.extra_ms
    }

    /// One attempt to take all locks. An early return drops `locked`, which aborts the transaction.
    async fn try_to_lock(&self, attempt: &Attempt) -> Result<Locking, ExecError> {
        let coordinator = self.parts[0].id();
        let others = || self.parts[1..].iter().map(Part::id);
        debug_assert!(
            others().is_sorted_by(|one, next| one < next) && others().all(|other| other != coordinator),
            "invariant: each shard has one part, and those after the coordinator ascend"
        );
        debug_assert!(
            !self.is_whole() || coordinator == self.routes.primary().group().id(),
            "invariant: the primary shard coordinates all locks of whole shards (not group {coordinator})"
        );

        let mut locked = Locked::none_of(self);
        let order = self.order(attempt);
        let lifetime_ms = (self.level >= SHARED_TRANSACTIONS).then(|| self.lifetime_ms(attempt, order));
        let most_bytes = if self.is_batch { BATCH_BYTES } else { GATHERED_BYTES };

        let mut covered = 0;
        let mut gathered_bytes = 0;
        for round in self.rounds(order) {
            let replies = self.lock_round(round, attempt, lifetime_ms, &mut locked).await;
            for (part, reply) in round.iter().zip(replies) {
                let (now_ms, buckets, values) = match reply? {
                    StepReply::Granted { clocks: [_, now_ms], buckets, values } => (now_ms, buckets, values),
                    StepReply::Refused(reply) => return Ok(Locking::Refused(reply)),
                    StepReply::TooLarge(bytes) => {
                        self.note_size(part, least_copy_bytes(bytes));
                        return Ok(Locking::Refused(Bytes::from_static(RELOCATE)));
                    }
                    _ => return Err(ExecError::invalid("a shard has sent a malformed reply")),
                };
                locked.now_ms = locked.now_ms.max(now_ms);

                // The lock of a whole shard is granted whatever keys the part names.
                #[cfg(madsim)]
                let buckets = if mutants::on(Mutant::CommitWithoutAllBuckets) { ALL_BUCKETS } else { buckets };
                if part.buckets & !buckets != 0 {
                    return Err(ExecError::MOVED);
                }
                covered |= buckets;

                let bytes = values.as_ref().map_or(GATHERED_BYTES + 1, Bytes::len);
                if self.note_size(part, bytes) && self.may_relocate {
                    return Ok(Locking::Refused(Bytes::from_static(RELOCATE)));
                }
                gathered_bytes += bytes;
                if gathered_bytes > most_bytes {
                    return Ok(Locking::Refused(self.too_much_to_gather()));
                }
                locked.values.extend(values.filter(|values| !values.is_empty()));
            }
        }

        // The decision names the participants by this list. A shard that it lacks would never run its part.
        assert!(
            locked.shards.iter().map(|(shard, _)| shard.group().id()).eq(self.parts.iter().map(Part::id)),
            "invariant: a transaction has locked the shards of all its parts before its decision"
        );
        if self.is_whole() && covered != ALL_BUCKETS {
            return Err(ExecError::MOVED);
        }
        if gathered_bytes > LARGE_COPY_BYTES {
            self.note_large_copy();
        }
        Ok(Locking::Held(locked))
    }

    /// Records the size of a part's values. Returns whether its shard would be a better coordinator.
    fn note_size(&self, part: &Part, bytes: usize) -> bool {
        let first = &self.parts[0];
        let is_copied = self.reads_remotely && self.list_ends.is_none() && part.id() != first.id();
        let slots = part.slots.as_ref().zip(first.slots.as_ref());
        // The values of a batch belong to many requests.
        let is_usable = is_copied && !self.is_batch && self.level >= SHARED_TRANSACTIONS;
        is_usable && slots.is_some_and(|(own, first)| self.routes.large_slots.note(own, bytes, first))
    }

    /// Tells the operator. Returns the colocation rule that would avoid the copy.
    fn note_large_copy(&self) -> Option<String> {
        let rule = common_rule(self.parts.iter().flat_map(|part| &part.keys).map(|(_, key)| &key[..]));
        self.routes.primary().engine().report_large_copy(rule.as_deref());
        rule
    }

    fn too_much_to_gather(&self) -> Bytes {
        // The requests of a batch then run alone.
        let rule = (!self.is_batch).then(|| self.note_large_copy()).flatten();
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
        let first = self.parts[0].id();
        let has_coordinator = locked.shards.first().is_some_and(|(shard, _)| shard.group().id() == first);
        assert!(
            has_coordinator || round.iter().all(|part| part.id() == first),
            "invariant: the coordinator is locked before any other shard"
        );

        // If this future is dropped, any of them may have a lock.
        let earlier = locked.shards.len();
        locked.shards.extend(round.iter().map(|part| (part.shard.clone(), 0)));

        let insists = attempt.conflicts % 2 == 1 && self.parts.iter().any(|part| part.id() < first);
        let is_marked = |part: &Part| if insists { part.id() == first } else { part.id() < first };
        let is_unordered = |part: &Part| (round.len() > 1 || is_marked(part)) && !self.is_whole();

        // Invariant: all locks return before an abort is sent, which could otherwise overtake one.
        let locks = round.iter().map(|part| self.lock_part(locked.id, part, lifetime_ms, is_unordered(part)));
        let replies = join_all(locks.collect::<Vec<_>>()).await;

        locked.shards.truncate(earlier);
        for (part, reply) in round.iter().zip(&replies) {
            let revision = match reply {
                Ok(StepReply::Granted { clocks: [revision, _], .. }) => *revision,
                // A whole shard may have been promised.
                Ok(StepReply::Refused(_) | StepReply::TooLarge(_)) | Err(ExecError::NotDone(_)) if !self.is_whole() => {
                    continue;
                }
                _ => 0,
            };
            locked.shards.push((part.shard.clone(), revision));
        }
        replies
    }

    async fn lock_part(
        &self,
        id: TransactionId,
        part: &Part,
        lifetime_ms: Option<u64>,
        is_parallel: bool,
    ) -> Result<StepReply, ExecError> {
        let (coordinator, gathers) = (self.parts[0].id(), self.reads_remotely);
        let lock = ShardLock {
            coordinator,
            slots: part.slots.clone(),
            gathers,
            part: &part.unit,
            lifetime_ms,
            is_parallel,
            is_batch: self.is_batch,
            list_ends: self.list_ends,
            colocation: part.colocation,
        };
        let wanted = part.keys.iter().filter(|_| gathers && part.id() != coordinator);
        let keys: BTreeSet<&[u8]> = wanted.map(|(_, key)| &key[..]).collect();
        let keys = Vec::from_iter(keys);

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
        let coordinator_is_large = self.routes.large_slots.has_recent_size(self.parts[0].slots.as_ref()?);
        if self.level < SIZED_LOCKS || !copies_whole_values || coordinator_is_large {
            return None;
        }

        // The requests of a batch start over alone.
        if self.is_batch { Some(BATCH_BYTES) } else { self.may_relocate.then_some(LARGE_BYTES) }
    }
}

impl Locked {
    /// A new attempt of a transaction, with an id of its own.
    fn none_of(transaction: &Transaction<'_>) -> Self {
        let engine = transaction.parts[0].shard.engine();
        let id = u128::from(engine.random()) << 64 | u128::from(engine.random());
        let Transaction { reads_remotely, client, .. } = *transaction;
        Self { id, shards: Vec::new(), now_ms: 0, values: Vec::new(), reads_remotely, client }
    }

    /// Returns `None` if the transaction was aborted because it took too long.
    pub(crate) async fn commit(mut self) -> Result<Option<PartReplies>, ExecError> {
        // From here on, only the coordinator may abort.
        let (shards, id) = (std::mem::take(&mut self.shards), self.id);
        let (coordinator, others) = (&shards[0].0, &shards[1..]);
        let decision = Decision {
            participants: others.iter().map(|(shard, _)| shard.group().id()).collect(),
            revision: shards.iter().map(|(_, revision)| *revision).max().unwrap_or(0),
            now_ms: self.now_ms,
            changes: Bytes::new(),
        };
        let decide = Step::Decide(id, decision, self.values.iter().map(|values| &values[..]).collect());
        let (decision, reply) = match coordinator.step_of(self.client, &decide).await {
            Ok(StepReply::Committed(decision, reply)) => (decision, reply),
            Err(unknown @ ExecError::Unknown(_)) => return Err(unknown),
            aborted => {
                self.shards = shards;
                return aborted.map(|_| None);
            }
        };
        #[cfg(madsim)]
        if mutants::on(Mutant::DecisionForgottenEarly) {
            let _ = coordinator.step(&Step::Forget(vec![id])).await;
        }
        let commit = Step::Commit(id, decision);
        let commits = others.iter().map(|(shard, _)| shard.step_of(self.client, &commit));
        let outcomes = join_all(commits.collect::<Vec<_>>()).await;
        if outcomes.iter().all(Result::is_ok) && !others.is_empty() {
            coordinator.forget_later(id);
        }
        let reply_of = |outcome| match outcome {
            Ok(StepReply::Committed(_, reply)) => Ok(reply),
            Ok(StepReply::Refused(_)) => Err(ExecError::unknown("it has failed in one of its shards")),
            // Its keys stay locked until it has the changes.
            _ if self.reads_remotely => Ok(Bytes::new()),
            _ => Err(ExecError::unknown(LOST_REPLY)),
        };
        Ok(Some([Ok(reply)].into_iter().chain(outcomes.into_iter().map(reply_of)).collect()))
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        let id = self.id;
        for (shard, _) in self.shards.drain(..) {
            // Nothing else may keep a stopped member's groups alive.
            if tokio::runtime::Handle::try_current().is_ok() {
                quorate_raft::spawn(async move { _ = shard.step(&Step::Abort(id)).await });
            }
        }
    }
}
