//! Drives a transaction across shards from the client's member: takes its locks, and retries until it can commit.
//!
//! # The model
//!
//! This is a two-phase commit. A transaction has one [`Part`] for each of its shards. The first shard is the
//! *coordinator*, and the others are *participants*. Each message is a [`Step`] in the log of one shard
//! (`keyspace/src/keyspace/shards/transactions.rs`), so this member keeps nothing that must survive it.
//!
//! An *attempt* has a new id, and takes these steps:
//!
//! 1. It locks the coordinator, and then the participants. A lock covers the slots of its part, or the *whole* shard.
//!    It carries the part, and a shard grants it only if it can then run that part.
//! 2. It checks the grants: the shards own the expected buckets, and the values that they have copied for the
//!    coordinator are not too large (`commit/copies.rs`).
//! 3. It asks the coordinator to decide, and then the participants to follow (`locked.rs`).
//!
//! Each lock has a *lifetime*, after which the shard's leader ends it (`recovery.rs`). So this member may die at any
//! point, and never waits for a cleanup. `commit/tactics.rs` chooses the lifetime and the order of the locks.
//!
//! | an attempt fails because | then |
//! |---|---|
//! | another transaction keeps a lock | the next attempt locks in an order that avoids a deadlock |
//! | a shard does not answer a lock | the next attempt is the same |
//! | the coordinator's lock has ended before the decision | the next attempt asks for a longer lifetime |
//! | a shard refuses its part, or the copies are too large | the caller gets [`Ended::Refused`] |
//! | buckets have moved | the caller gets [`ExecError::MOVED`], and needs new routes |
//! | the coordinator does not answer the decision | the caller gets [`ExecError::Unknown`] |
//!
//! # Invariants
//!
//! * No part runs before the decision. So a new attempt is safe unless a decision may have been applied.
//! * The coordinator is locked first. A participant's leader aborts an abandoned lock if the coordinator does not know
//!   the transaction, so the coordinator must not get its lock after that, and commit.
//! * [`Locked`] lists every shard that may have a lock, at every `await`. Dropping it sends the aborts, so an early
//!   return or a cancelled future needs no cleanup of its own.
//! * The decision needs a grant from every shard of the transaction.
//!
//! `sim/tests/locks.rs` is a model of the protocol.

mod copies;
mod tactics;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_keyspace::steps::{Step, StepReply};
use quorate_keyspace::{ALL_BUCKETS, Buckets, Level, ShardLock, ShardTime, TransactionId, level};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::Instant;

use self::tactics::{Precedence, Tactics};
use super::locked::{Locked, LockedShard, PartReplies};
use super::plan::Part;
use crate::shard::executor::{ExecError, Refusal};
use crate::tenant::router::Routes;

/// The least lifetime of a lock, and that of a lock which states none. If a member dies, its keys wait this long.
pub(super) const LIFETIME_MS: u64 = 1000;

/// Maximum size of a batch's units, and of the values that it reads from other shards.
pub(super) const BATCH_BYTES: usize = 1 << 20;

/// The refusal of a transaction that should be planned again with another coordinator. No client gets it.
pub(super) const RELOCATE: &[u8] = b"-TRYAGAIN another shard has larger values\r\n";

/// Parts that run together or not at all.
pub(super) struct Transaction<'a> {
    /// The coordinator's part, and then the others in ascending order of their groups.
    pub(super) parts: &'a [Part],
    /// The coordinator runs all commands, on copies of the participants' values.
    pub(super) reads_remotely: bool,
    /// See [`Unit::sent_by`](crate::shard::executor::Unit::sent_by).
    pub(super) client: Option<u64>,
    /// The parts hold the units of several requests (`batches.rs`).
    pub(super) is_batch: bool,
    /// If all commands move an element between lists: their number. Copies then keep that many elements of each end.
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
    /// The number of attempts that have failed because another transaction had a lock.
    pub(super) conflicts: u32,
    /// How often the lifetime of its locks is doubled.
    pub(super) doublings: u32,
    /// Additional lifetime, for slow trials, or for the caller's work between the locks and the decision.
    pub(super) extra_ms: u64,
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

/// Whether an attempt continues after a shard's reply.
enum Verdict {
    Continue,
    /// The transaction ends with this reply.
    Refuse(Bytes),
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
            let began = Instant::now();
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
            // Each lock runs its part in a trial, which will take as long again.
            attempt.extra_ms = began.elapsed().as_millis() as u64;
        }
    }

    /// Takes all locks. If another transaction keeps one for long, releases the rest and makes a new attempt.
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

    /// One attempt to take all locks. An early return drops `locked`, which aborts the attempt.
    async fn try_to_lock(&self, attempt: &Attempt) -> Result<Locking, ExecError> {
        self.debug_assert_order_of_parts();

        let tactics = Tactics::of(self, attempt);
        let mut locked = Locked::none(self.coordinator().shard.engine(), self.reads_remotely, self.client);
        let mut grants = Grants::default();

        for round in tactics.rounds() {
            let replies = self.lock_round(round, &tactics, &mut locked).await;
            for (part, reply) in round.iter().zip(replies) {
                match self.accept_grant(part, reply?, &mut grants, &mut locked)? {
                    Verdict::Continue => {}
                    Verdict::Refuse(reply) => return Ok(Locking::Refused(reply)),
                }
            }
        }

        // The decision names the participants by this list. A shard that it lacks would never run its part.
        assert!(
            locked.shards.iter().map(LockedShard::id).eq(self.parts.iter().map(Part::id)),
            "invariant: a transaction has locked the shards of all its parts before its decision"
        );

        // During a move, some buckets may belong to none of the locked shards.
        let lacks_buckets = self.is_whole() && grants.buckets != ALL_BUCKETS;
        if lacks_buckets {
            return Err(ExecError::MOVED);
        }

        // A key has expired since its lock has checked it. The next attempt checks it again.
        if locked.time >= locked.valid_until {
            return Err(ExecError::NotDone(Refusal::Locked));
        }

        self.report_copies_if_large(grants.gathered_bytes);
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

    /// Asks for the locks of these parts at once, and adds the shards that may have granted theirs to `locked`.
    async fn lock_round(
        &self,
        round: &[Part],
        tactics: &Tactics<'_>,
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
        let lock = |part| self.lock_part(locked.id, part, tactics.lifetime_ms, tactics.precedence(part, round));
        let mut replies = Vec::with_capacity(round.len());
        for reply in join_all(round.iter().map(lock).collect::<Vec<_>>()).await {
            replies.push(reply.map(|(reply, valid_until)| {
                locked.valid_until = locked.valid_until.min(valid_until);
                reply
            }));
        }

        // The replies show which shards certainly have no lock.
        locked.shards.truncate(of_earlier_rounds);
        for (part, reply) in round.iter().zip(&replies) {
            if self.may_have_locked(reply) {
                locked.shards.push(LockedShard { shard: part.shard.clone(), revision: granted_revision(reply) });
            }
        }
        replies
    }

    /// Whether a shard may have a lock after this reply, and so needs a commit or an abort.
    fn may_have_locked(&self, reply: &Result<StepReply, ExecError>) -> bool {
        let is_denied =
            matches!(reply, Ok(StepReply::Refused(_) | StepReply::TooLarge(_)) | Err(ExecError::NotDone(_)));

        // A shard that cannot grant a whole lock yet may store it as the next one.
        !is_denied || self.is_whole()
    }

    /// Asks one shard for its lock, and for the values that the coordinator needs from it.
    async fn lock_part(
        &self,
        id: TransactionId,
        part: &Part,
        lifetime_ms: Option<u64>,
        precedence: Precedence,
    ) -> Result<(StepReply, u64), ExecError> {
        let lock = ShardLock {
            coordinator: self.coordinator().id(),
            slots: part.slots.clone(),
            gathers: self.reads_remotely,
            part: &part.unit,
            lifetime_ms,
            // One flag serves both: it means `Insists` at the coordinator, and `GivesWay` at a participant.
            is_parallel: precedence != Precedence::InOrder,
            is_batch: self.is_batch,
            list_ends: self.list_ends,
            colocation: part.colocation,
        };

        let keys = self.keys_to_copy(part);
        let max_bytes = if keys.is_empty() { None } else { self.largest_useful_copy() };

        let step = match max_bytes {
            Some(max_bytes) => Step::TakeLockIfSmall { id, lock, keys, max_bytes: max_bytes as u64 },
            None => Step::TakeLock(id, lock, keys),
        };
        part.shard.lock_step(&step).await
    }

    /// Checks a shard's reply to a lock, and adds what it has returned to `grants` and `locked`.
    fn accept_grant(
        &self,
        part: &Part,
        reply: StepReply,
        grants: &mut Grants,
        locked: &mut Locked,
    ) -> Result<Verdict, ExecError> {
        let (time, buckets, values) = match reply {
            StepReply::Granted { clocks: [_revision, time], buckets, values } => (time, buckets, values),
            StepReply::Refused(reply) => return Ok(Verdict::Refuse(reply)),
            StepReply::TooLarge(stored_bytes) => {
                self.note_uncopied_values(part, stored_bytes);
                return Ok(Verdict::Refuse(Bytes::from_static(RELOCATE)));
            }
            _ => return Err(ExecError::invalid("a shard has sent a malformed reply")),
        };

        // Shards of different eras disagree on what has expired. The one that is behind follows in a moment.
        let era_of = |time| ShardTime::decode(time, level::ERAS).era;
        if locked.time > 0 && era_of(locked.time) != era_of(time) {
            return Err(ExecError::NotDone(Refusal::Locked));
        }
        locked.time = locked.time.max(time);

        // The lock of a whole shard is granted whatever keys the part names, so this member checks who owns them.
        #[cfg(madsim)]
        let buckets = if mutants::on(Mutant::CommitWithoutAllBuckets) { ALL_BUCKETS } else { buckets };
        let has_lost_buckets = part.buckets & !buckets != 0;
        if has_lost_buckets {
            return Err(ExecError::MOVED);
        }
        grants.buckets |= buckets;

        if let Verdict::Refuse(reply) = self.count_copy(part, values.as_ref(), grants) {
            return Ok(Verdict::Refuse(reply));
        }
        locked.values.extend(values.filter(|values| !values.is_empty()));
        Ok(Verdict::Continue)
    }
}

/// The revision at which a shard has granted its lock; 0 after any other reply.
fn granted_revision(reply: &Result<StepReply, ExecError>) -> u64 {
    match reply {
        Ok(StepReply::Granted { clocks: [revision, _time], .. }) => *revision,
        _ => 0,
    }
}
