//! Ends a transaction across shards whose locks `commit.rs` has taken: commits it, or aborts it when it is dropped.
//!
//! The transaction is committed once the coordinator has applied its *decision*. The other shards then get that
//! decision, and run their parts. The coordinator keeps it until all have done so.
//!
//! Invariant: once the decision is sent, this member aborts only if the coordinator has certainly not committed.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_keyspace::steps::{Step, StepReply};
use quorate_keyspace::{Decision, TransactionId};
use quorate_raft::GroupId;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use crate::shard::engine::Engine;
use crate::shard::executor::{ExecError, Executor};

/// Why the outcome of a part is unknown.
pub(super) const LOST_REPLY: &str = "the reply of one of its shards was lost";

/// The reply to each part of a committed transaction, if it is known.
pub(super) type PartReplies = Vec<Result<Bytes, ExecError>>;

/// The locks of a transaction that is not decided. Dropping them aborts it.
pub(crate) struct Locked {
    pub(super) id: TransactionId,
    /// The shards that may have a lock, the coordinator first.
    pub(crate) shards: Vec<LockedShard>,
    /// The latest time at which a lock was granted. All parts run at this time. Like the next one, it includes its era
    /// ([`ShardTime::encode`](quorate_keyspace::ShardTime::encode)).
    pub(super) time: u64,
    /// The time at which the first key expires on which the checks of a lock rely, such as a watched one.
    pub(super) valid_until: u64,
    /// The copies of the other shards' values, if the coordinator runs all commands.
    pub(super) values: Vec<Bytes>,
    /// See [`Plan::reads_remotely`](super::plan::Plan::reads_remotely).
    reads_remotely: bool,
    /// See [`Unit::sent_by`](crate::shard::executor::Unit::sent_by).
    client: Option<u64>,
}

/// A shard that may have the lock of a transaction.
pub(crate) struct LockedShard {
    pub(crate) shard: Arc<Executor>,
    /// The revision at which the lock was granted; 0 if that is unknown.
    pub(crate) revision: u64,
}

impl LockedShard {
    pub(super) fn id(&self) -> GroupId {
        self.shard.group().id()
    }
}

impl Locked {
    /// A new attempt of a transaction, without locks. `engine` provides the randomness for its id.
    pub(super) fn none(engine: &Engine, reads_remotely: bool, client: Option<u64>) -> Self {
        let id = u128::from(engine.random()) << 64 | u128::from(engine.random());
        Self { id, shards: Vec::new(), time: 0, valid_until: u64::MAX, values: Vec::new(), reads_remotely, client }
    }

    /// Commits the transaction, and returns the reply to each part. `None` if it was aborted because it took too long.
    pub(crate) async fn commit(mut self) -> Result<Option<PartReplies>, ExecError> {
        // From here on, only the coordinator may abort. Without the shards, dropping `self` sends no abort.
        let shards = std::mem::take(&mut self.shards);
        let coordinator = &shards[0].shard;
        let participants = &shards[1..];

        let proposed = Decision {
            participants: participants.iter().map(LockedShard::id).collect(),
            revision: shards.iter().map(|locked| locked.revision).max().unwrap_or(0),
            time: self.time,
            changes: Bytes::new(),
        };
        let decide = Step::Decide(self.id, proposed, self.values.iter().map(|values| &values[..]).collect());
        let (decision, first_reply) = match coordinator.step_of(self.client, &decide).await {
            Ok(StepReply::Committed(decision, reply)) => (decision, reply),
            // The coordinator may have committed. The leaders of the shards will find out (`recovery.rs`).
            Err(unknown @ ExecError::Unknown(_)) => return Err(unknown),
            not_committed => {
                self.shards = shards;
                return not_committed.map(|_| None);
            }
        };

        #[cfg(madsim)]
        if mutants::on(Mutant::DecisionForgottenEarly) {
            let _ = coordinator.step(&Step::Forget(vec![self.id])).await;
        }

        let commit = Step::Commit(self.id, decision);
        let commits = participants.iter().map(|locked| locked.shard.step_of(self.client, &commit));
        let outcomes = join_all(commits.collect::<Vec<_>>()).await;

        // A participant that has not answered may still need the decision. Without participants, none is stored.
        if outcomes.iter().all(Result::is_ok) && !participants.is_empty() {
            coordinator.forget_later(self.id);
        }

        let other_replies = outcomes.into_iter().map(|outcome| self.reply_of_participant(outcome));
        Ok(Some([Ok(first_reply)].into_iter().chain(other_replies).collect()))
    }

    /// The reply to a participant's part, from the outcome of its commit.
    fn reply_of_participant(&self, outcome: Result<StepReply, ExecError>) -> Result<Bytes, ExecError> {
        match outcome {
            Ok(StepReply::Committed(_, reply)) => Ok(reply),
            Ok(StepReply::Refused(_)) => Err(ExecError::unknown("it has failed in one of its shards")),
            // The coordinator has the whole reply, and the participant's keys stay locked until it has the changes.
            _ if self.reads_remotely => Ok(Bytes::new()),
            _ => Err(ExecError::unknown(LOST_REPLY)),
        }
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        // Outside the runtime, the member has stopped, and nothing may keep its groups alive.
        if self.shards.is_empty() || tokio::runtime::Handle::try_current().is_err() {
            return;
        }

        // If an abort fails, the shard's leader ends the lock after its lifetime.
        let id = self.id;
        for LockedShard { shard, .. } in self.shards.drain(..) {
            quorate_raft::spawn(async move { _ = shard.step(&Step::Abort(id)).await });
        }
    }
}
