//! Takes a unit of writes from a session to the leader, and returns its outcome. From the outside in:
//!
//! 1. [`Executor::commit_with`] makes attempts until the unit has run, or its [`CommitPolicy`] gives up. It decodes the
//!    replies (`outcome.rs`).
//! 2. `write_once` (`calls/once.rs`) numbers an attempt, so that the log shows its outcome if the response is lost.
//! 3. [`Executor::write_on`] sends the unit to the leader with [`Executor::ask`] (`peers.rs`), unless this member
//!    leads.
//! 4. [`Executor::write_here`] (`proposal.rs`) runs on the leader. It waits until the unit may enter the log, and
//!    proposes it.
//!
//! A unit travels as a [`Chain`] of pieces, so that large arguments are not copied. The piece `first` begins with the
//! unit's kind.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use quorate_common::metrics::Metrics;
use quorate_keyspace::base::deferred;
use quorate_keyspace::entry::encode_floor;
use quorate_keyspace::level::SCRIPTS;
use quorate_keyspace::{Origin, Rejection};
use quorate_raft::{Backoff, Chain, MemberId, Pieces};
use tokio::time::{Instant, timeout};

use super::wire::Request;
use super::{Attempt, ExecError, Executor, NotRun, OnLock, Unit, UnitOutcome, WriteReplies, left, response_grace};

/// For how long a unit is sent again after it has exceeded the budget of its entry. Then its client gets that error.
const BUDGET_PATIENCE: Duration = Duration::from_secs(1);
pub(crate) const BUDGET_PAUSES: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));

/// How long a unit may wait if its keys are locked, or if it has exceeded the budget of its entry. Under every policy,
/// it waits for a leader until `write-timeout`.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CommitPolicy {
    /// The unit is sent again: after a lock until `write-timeout`, and after an exceeded budget for a second.
    Resend,
    /// Like `Resend`, with another timeout for locks. For a transaction that holds locks in other shards meanwhile.
    ResendWithin(Duration),
    /// The unit may wait in the leader's lock queue, but is not sent again. For a pool, whose sessions then retry.
    Once,
    /// The unit waits for no lock, and is not sent again. For the commands of several clients in a tenant with several
    /// shards, because none of them may delay the others. Needs feature level 6.
    Shared,
}

impl Executor {
    /// Proposes a unit to this shard, and returns the replies of its commands once it is applied.
    ///
    /// The shard may end a pipeline early. The number of its remaining commands then follows the replies
    /// ([`deferred::take`]).
    pub fn commit(&self, unit: Unit) -> impl Future<Output = Result<Pieces, ExecError>> {
        self.commit_with(unit, CommitPolicy::Resend).map(|outcome| {
            let WriteReplies { mut replies, deferred } = outcome.into_result()?;
            deferred::restore(deferred, &mut replies);
            Ok(replies)
        })
    }

    /// Proposes a unit to this shard, and returns what has become of it. Every write of a client enters here.
    #[doc(hidden)]
    pub async fn commit_with(&self, mut unit: Unit, policy: CommitPolicy) -> UnitOutcome {
        if policy == CommitPolicy::Shared {
            unit.on_lock = OnLock::Reject;
        }

        let began = Instant::now();
        let mut deadline = match self.begin() {
            Ok(deadline) => deadline,
            Err(error) => return UnitOutcome::decode(&unit, Err(error)),
        };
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
            let cause = match UnitOutcome::decode(&unit, result) {
                UnitOutcome::NotRun(cause) => cause,
                ended => return ended,
            };

            // Boxed, to keep the future of every session small.
            let may_resend = Box::pin(self.wait_to_resend(&cause, policy, began, unlocks, &mut budget_pauses)).await;
            if !may_resend {
                return UnitOutcome::NotRun(cause);
            }

            // The leader has answered, and may let the next attempt wait in its queue. So that attempt gets a new
            // deadline.
            deadline = self.deadline();
        }
    }

    /// Waits until a unit that has not run may succeed. Returns false at once if it must not be sent again.
    ///
    /// `began` is the time of its first attempt. `unlocks` is the engine's count of ended locks from before its last
    /// attempt.
    async fn wait_to_resend(
        &self,
        cause: &NotRun,
        policy: CommitPolicy,
        began: Instant,
        unlocks: u64,
        budget_pauses: &mut Backoff,
    ) -> bool {
        let lock_timeout = match policy {
            CommitPolicy::Resend => Some(self.write_timeout()),
            CommitPolicy::ResendWithin(timeout) => Some(timeout),
            CommitPolicy::Once | CommitPolicy::Shared => None,
        };

        match (cause, lock_timeout) {
            (NotRun::Rejected(Rejection::Locked), Some(timeout)) => {
                self.wait_for_unlock(unlocks, began + timeout, timeout).await
            }
            // The budget of an entry is small while many others are in flight.
            (NotRun::OverBudget(_), Some(_)) => self.wait_for_larger_budget(began, budget_pauses).await,
            (NotRun::Rejected(rejection), _) => {
                self.note_rejection(*rejection);
                false
            }
            (NotRun::OverBudget(_) | NotRun::Refused(_), _) => false,
        }
    }

    /// Gives the other entries in flight the time to end, and eviction and other clients the time to make room. Returns
    /// false if the request should not be sent again. `began` is the time of its first attempt.
    pub(crate) async fn wait_for_larger_budget(&self, began: Instant, pauses: &mut Backoff) -> bool {
        // A full member would not admit the unit again.
        if began.elapsed() >= BUDGET_PATIENCE || self.engine.memory().is_memory_used_up() {
            return false;
        }

        pauses.pause().await;
        if self.engine.memory().is_eviction_behind() {
            self.await_room(Metrics::is_eviction_behind).await;
        }

        // The budget knows only the leader's memory, while the replies that fit into it pile up here.
        let room_for_replies = self.metrics.local.until_room_for_write_replies();
        timeout(left(began + BUDGET_PATIENCE), room_for_replies).await.is_ok()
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
