//! Takes a unit of writes from a session to the leader's proposer, and returns its replies. From the outside in:
//!
//! 1. [`Executor::commit`] makes attempts until the unit has run, or the deadline has passed.
//! 2. `write_once` (`calls/once.rs`) numbers an attempt, so that the log shows its outcome if the response is lost.
//! 3. [`Executor::write_on`] sends the unit to the leader with [`Executor::ask`] (`peers.rs`), unless this member
//!    leads.
//! 4. [`Executor::write_here`] runs on the leader. It waits until the unit may enter the log, and proposes it.
//!
//! A unit travels as a [`Chain`] of pieces, so that large arguments are not copied. The piece `first` begins with the
//! unit's kind.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quorate_common::headroom::no_room_for_request;
use quorate_common::metrics::Metrics;
use quorate_keyspace::base::deferred;
use quorate_keyspace::entry::{encode_floor, is_commands, is_step};
use quorate_keyspace::level::SCRIPTS;
use quorate_keyspace::{Obstacle, Origin, Rejection};
use quorate_raft::{Backoff, Chain, MemberId, Pieces, ProposeError};
use tokio::time::{Instant, timeout};

use super::eviction::LARGE_WRITE_BYTES;
use super::lock_queue::GaveWay;
use super::wire::Request;
use super::{Attempt, ExecError, Executor, OnLock, Refusal, Unit, left, response_grace};
use crate::shard::log_share::{LARGE_UNIT_BYTES, Turn};

/// The leader accepts a smaller unit however little memory it has, so that deletions always work.
const CHECKED_UNIT_BYTES: usize = 24 << 10;
/// A unit is copied into the log, and into the data.
const UNIT_COPIES: usize = 2;
/// For how long a unit is sent again after it has exceeded the budget of its entry. Then its client gets that error.
const BUDGET_PATIENCE: Duration = Duration::from_secs(1);
pub(crate) const BUDGET_PAUSES: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));

/// The result of a pipeline of writes.
pub struct WriteReplies {
    /// The replies to the commands that have run.
    pub replies: Pieces,
    /// The number of commands at the end that have not run, because the scripts before them took long, or the entry's
    /// budget was used up. Send them again.
    pub deferred: usize,
}

impl WriteReplies {
    /// Takes the number of deferred commands from the end of a unit's replies.
    fn of(mut replies: Pieces) -> Self {
        let deferred = deferred::take(&mut replies);
        Self { replies, deferred }
    }
}

/// What happens to a unit that has not run, because its keys are locked or it has exceeded the budget of its entry.
#[derive(Clone, Copy)]
pub(super) enum Resend {
    /// It is sent again: after a lock for at most this time, and after an exceeded budget for [`BUDGET_PATIENCE`].
    Within(Duration),
    /// It has the commands of several clients, which must not wait for each other. It fails with [`Refusal::Locked`] in
    /// both cases, so that the caller runs the commands separately.
    Never,
}

impl Executor {
    /// Proposes a unit to this shard, and returns the replies of its commands once it is applied.
    pub fn commit(&self, unit: Unit) -> impl Future<Output = Result<Pieces, ExecError>> {
        self.commit_with(unit, Resend::Within(self.write_timeout()))
    }

    /// Like [`Executor::commit`], for a pipeline of clients' commands, which the shard may end early.
    pub async fn commit_pipeline(&self, unit: Unit) -> Result<WriteReplies, ExecError> {
        self.commit(unit).await.map(WriteReplies::of)
    }

    /// Like [`Executor::commit_pipeline`], for the commands of several clients, none of which may delay the others.
    /// Fails with [`Refusal::Locked`] instead of sending the unit again.
    pub async fn commit_bundle(&self, unit: Unit) -> Result<WriteReplies, ExecError> {
        self.commit_with(unit, Resend::Never).await.map(WriteReplies::of)
    }

    /// Like [`Executor::commit`], with the caller's rule for a unit that has not run.
    pub(super) async fn commit_with(&self, unit: Unit, resend: Resend) -> Result<Pieces, ExecError> {
        let began = Instant::now();
        let mut deadline = self.begin()?;
        let origin = self.origin_of(&unit);
        let mut budget_pauses = BUDGET_PAUSES;

        loop {
            let leader = self.leader_elsewhere();
            // Read before the attempt, so that a lock that ends during the attempt also ends the wait for it.
            let unlocks = self.engine.unlocks();

            let attempt = if unit.is_call && !self.learns_outcomes() {
                // The call could pop an element, and its client would never get that.
                self.skip_attempt(deadline)
            } else if let Some(origin) = origin {
                self.write_once(leader, origin, &unit, deadline).await
            } else {
                self.write_on(leader, None, &unit, deadline, response_grace()).await
            };
            if matches!(attempt, Attempt::Done(_)) {
                self.metrics.propose.record(began.elapsed().as_nanos() as u64);
            }

            let Some(result) = self.end_of(attempt, deadline).await else { continue };
            let mut replies = result?;

            // The budget of an entry is small while many others are in flight. The replies to other kinds of units may
            // end in any byte.
            if is_commands(&unit.bytes.first) && deferred::take_over_budget(&mut replies) {
                if matches!(resend, Resend::Never) {
                    return Err(Rejection::Locked.into());
                }
                if Box::pin(self.wait_for_larger_budget(began, &mut budget_pauses)).await {
                    deadline = self.deadline();
                    continue;
                }
            }

            // A shard that cannot run the unit sends a rejection in place of the replies.
            let Some(rejection) = Rejection::of_pieces(&replies) else { return Ok(replies) };
            let lock_timeout = match resend {
                Resend::Within(timeout) => timeout,
                Resend::Never => Duration::ZERO,
            };
            Box::pin(self.wait_after(rejection, unlocks, began + lock_timeout, lock_timeout)).await?;

            // The leader has answered, and may let the next attempt wait in its queue. So that attempt gets a new
            // deadline.
            deadline = self.deadline();
        }
    }

    /// Gives the other entries in flight the time to end, and eviction the time to make room. Returns false at once if
    /// a request that `began` then should not be sent again.
    pub(crate) async fn wait_for_larger_budget(&self, began: Instant, pauses: &mut Backoff) -> bool {
        // A full member would not admit the unit again.
        if began.elapsed() >= BUDGET_PATIENCE || self.engine.memory().is_memory_used_up() {
            return false;
        }

        pauses.pause().await;
        if self.engine.memory().is_eviction_behind() {
            self.await_room(Metrics::is_eviction_behind).await;
        }
        true
    }

    /// The *origin* of a unit, which names its member and its client in the log. `None` if the group's feature level
    /// has no origins, if this member still replays its log, or if this kind of unit cannot have one, such as a
    /// blocking call.
    #[inline]
    fn origin_of(&self, unit: &Unit) -> Option<Origin> {
        if self.engine.level() < SCRIPTS {
            return None;
        }
        unit.origin(self.engine.calls().owner()?)
    }

    /// Takes the place of an attempt that must not be made now.
    fn skip_attempt(&self, deadline: Instant) -> Attempt<Pieces> {
        if Instant::now() >= deadline { Attempt::Done(Err(self.too_late())) } else { Attempt::Again }
    }

    /// Makes one attempt to write a unit: on `leader`, or here if that is `None`.
    ///
    /// If `leader` loses its leadership or is overdue, it may still report the outcome. The attempt then polls
    /// `response_grace`, and keeps waiting for the response until that future ends.
    pub(in crate::shard) async fn write_on(
        &self,
        leader: Option<MemberId>,
        origin: Option<Origin>,
        unit: &Unit,
        deadline: Instant,
        response_grace: impl Future<Output = ()>,
    ) -> Attempt<Pieces> {
        let prefix = self.prefix_of(unit, origin);

        let Some(leader) = leader else {
            let bytes = match &prefix {
                Some(prefix) => unit.bytes.after(prefix),
                None => unit.bytes.clone(),
            };
            return self.write_here(bytes, unit.on_lock, deadline).await.map(|replies| vec![replies]);
        };

        let request = write_request(&prefix.unwrap_or_default(), unit);
        // Boxed, to keep the future of every session small.
        let attempt = Box::pin(self.ask(leader, request, deadline, Some(response_grace))).await;
        attempt.map(|answer| {
            // The client gets its reply now, although this member may not have applied the write yet.
            self.acknowledged.fetch_max(answer.revision.unwrap_or(0), Ordering::Relaxed);
            answer.replies
        })
    }

    /// Encodes what precedes a unit in the log: the floor, and then the origin.
    ///
    /// The *floor* is the highest revision that this member has seen in any shard of the tenant. It makes the change
    /// log order the unit after all that its client may have read. Only tenants with a change log and several shards
    /// have a floor.
    #[inline]
    fn prefix_of(&self, unit: &Unit, origin: Option<Origin>) -> Option<Bytes> {
        let origin = origin.map(|origin| origin.encode());
        let Some(floor) = self.engine.floor() else { return origin };

        let mut prefix = encode_floor(&unit.bytes.first, floor);
        prefix.extend_from_slice(&origin.unwrap_or_default());
        Some(prefix.into())
    }

    /// Makes one attempt to write a unit through this member's proposer. The unit may come from another member.
    pub(in crate::shard) async fn write_here(
        &self,
        unit: impl Into<Chain>,
        on_lock: OnLock,
        deadline: Instant,
    ) -> Attempt<Bytes> {
        // Most units skip all waits before the proposal. The waits are boxed, to keep the future of every session
        // small.
        let mut unit: Chain = unit.into();

        // Eviction usually follows the writes, but one large write could exceed the tenant's ceiling by far.
        if unit.size() >= LARGE_WRITE_BYTES {
            let may_proceed = Box::pin(self.evict_before(unit.size(), deadline)).await;
            if !may_proceed {
                return Attempt::Again;
            }
        }

        let lacks_headroom =
            unit.size() >= CHECKED_UNIT_BYTES && !self.metrics.local.has_headroom_for(UNIT_COPIES * unit.size());
        if lacks_headroom && let Err(error) = Box::pin(self.check_headroom(&unit)).await {
            return Attempt::Done(Err(error));
        }

        // A step may end a lock for which others wait, so it is not delayed.
        if self.indexer.is_behind() && !is_step(&unit.first) {
            Box::pin(self.indexer.delay_write()).await;
        }

        // The unit keeps its place in the lock queue until it is applied, so that later units on its keys wait for it.
        let mut place = None;
        if on_lock == OnLock::Wait && self.may_queue(&unit.first) {
            // The queue decodes the unit to find its keys, and needs it in one piece.
            unit = unit.joined().into();
            place = match Box::pin(self.turn_of(&unit.first)).await {
                Ok(place) => place,
                // The unit would take locks, and has left the queue to avoid a deadlock, or after waiting in vain. The
                // sender may be another member, which expects the reply that the log would have given.
                Err(GaveWay) => return Attempt::Done(Ok(Bytes::from_static(Obstacle::LOCKED_REPLY))),
            };
        }

        // A tenant's large units take turns in the log (`log_turn`). A cross-shard transaction takes one turn for all
        // its steps, and may hold it while it waits behind this unit in the lock queue. So neither a step nor a unit
        // with a place waits for one.
        let needs_log_turn = unit.size() >= LARGE_UNIT_BYTES && place.is_none() && !is_step(&unit.first);
        let _log_turn = if needs_log_turn { Box::pin(self.log_turn(unit.size(), deadline)).await } else { None };

        // The write must not hand an element to a blocked client whose member has disconnected.
        self.follow_connections();

        if self.group.lacks_room_for(unit.size()) {
            return Box::pin(self.propose(self.propose_on_full_disk(unit), deadline)).await;
        }
        self.propose(self.group.propose_chain(unit), deadline).await
    }

    /// Rejects a unit if no memory can be freed for its copies in the log and in the data. The session's own check of
    /// the headroom does not suffice: it covers one command at a time, and may have run on another member.
    async fn check_headroom(&self, unit: &Chain) -> Result<(), ExecError> {
        // A step belongs to work that has begun, and that must be able to end.
        if is_step(&unit.first) {
            return Ok(());
        }

        let bytes = (UNIT_COPIES * unit.size()) as u64;
        if self.metrics.local.headroom().make_room_for(bytes).await {
            return Ok(());
        }
        Err(ExecError::NotDone(Refusal::of(&no_room_for_request(bytes))))
    }

    /// Makes a large unit wait for the tenant's earlier ones while other tenants write, because all tenants share the
    /// member's log. Keep the turn until the unit is applied. `None` means that the unit proceeds without a turn.
    pub(crate) async fn log_turn(&self, bytes: usize, deadline: Instant) -> Option<Turn<'_>> {
        let share = self.engine.log_share()?;
        let must_wait = bytes >= LARGE_UNIT_BYTES && share.is_contended(self.engine.now_ms());
        if !must_wait {
            return None;
        }

        // Fairness must not make the write fail, so half of the time stays for the write itself.
        timeout(left(deadline) / 2, share.turn(bytes)).await.ok().flatten()
    }

    /// Waits for the result of a proposal, until the deadline.
    pub(super) async fn propose(
        &self,
        proposal: impl Future<Output = Result<Bytes, ProposeError>>,
        deadline: Instant,
    ) -> Attempt<Bytes> {
        match self.within(deadline, proposal).await {
            Some(result) => from_proposal(result),
            // The entry may be in the log, and may still be committed.
            None => Attempt::Done(Err(ExecError::unknown("no majority confirmed it in time"))),
        }
    }
}

/// Encodes the request that forwards a unit to the leader. The unit's large arguments are not copied.
#[inline]
fn write_request(prefix: &[u8], unit: &Unit) -> Chain {
    let first = match unit.on_lock {
        OnLock::Wait => Request::encode_write(prefix, &unit.bytes.first),
        OnLock::Reject => Request::encode_shared_write(prefix, &unit.bytes.first),
    };
    Chain { first, rest: unit.bytes.rest.clone() }
}

/// Converts the result of a proposal for the client.
fn from_proposal(proposed: Result<Bytes, ProposeError>) -> Attempt<Bytes> {
    let error = match proposed {
        Ok(replies) => return Attempt::Done(Ok(replies)),
        // The unit has certainly not run, so the next leader may get it.
        Err(ProposeError::NotLeader { .. }) => return Attempt::Again,
        Err(ProposeError::Unknown(why)) => ExecError::unknown(why),
        Err(ProposeError::Overloaded) => ExecError::NotDone(Refusal::Overloaded),
        Err(ProposeError::NoRoom) => ExecError::NotDone(Refusal::NoRoom),
        Err(ProposeError::TooLarge { bytes, limit }) => {
            ExecError::invalid(format!("the command is too large to replicate: {bytes} bytes, the limit is {limit}"))
        }
        Err(ProposeError::Stopped) => ExecError::stopped(),
    };
    Attempt::Done(Err(error))
}
