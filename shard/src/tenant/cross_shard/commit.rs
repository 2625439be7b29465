//! The client's member in a transaction across shards. `keyspace/src/keyspace/transactions.rs` has the protocol.
//!
//! Whatever this member leaves undone, the leaders of the shards finish (`recovery.rs`). So it never has to wait for a cleanup.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_keyspace::steps::{GATHERED_BYTES, Step, StepReply, TOO_MUCH_TO_GATHER};
use quorate_keyspace::{ALL_BUCKETS, Decision, Lock, TransactionId};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::Instant;

use super::plan::Part;
use crate::shard::executor::{ExecError, Executor, Refusal};

/// Parts that run together or not at all.
pub(super) struct Transaction<'a> {
    /// In ascending order of their groups. The first is the coordinator.
    pub(super) parts: &'a [Part],
    pub(super) reads_remotely: bool,
    /// See [`Unit::sent_by`](crate::shard::executor::Unit::sent_by).
    pub(super) client: Option<u64>,
}

/// How a transaction has ended.
pub(super) enum Ended {
    /// The reply to each part.
    Committed(Vec<Bytes>),
    /// Nothing has run, and this is the reply.
    Refused(Bytes),
}

/// The locks of a transaction that is not decided. Dropping them aborts it.
pub(crate) struct Locked {
    id: TransactionId,
    /// The shards that may have a lock, each with the revision at which it was granted.
    pub(crate) shards: Vec<(Arc<Executor>, u64)>,
    now_ms: u64,
    values: Vec<Bytes>,
    reads_remotely: bool,
    client: Option<u64>,
}

impl Transaction<'_> {
    pub(super) async fn run(&self) -> Result<Ended, ExecError> {
        let deadline = self.parts[0].shard.deadline();
        loop {
            match self.lock(deadline).await {
                Ok(Ok(locked)) => match locked.commit().await? {
                    Some(replies) => return Ok(Ended::Committed(replies)),
                    None if Instant::now() < deadline => {}
                    None => return Err(ExecError::NotDone(Refusal::TooSlow)),
                },
                Ok(Err(reply)) => return Ok(Ended::Refused(reply)),
                // A lock changes nothing.
                Err(ExecError::Unknown(_)) if Instant::now() < deadline => {}
                Err(ExecError::Unknown(_)) => {
                    return Err(ExecError::unavailable("A shard did not respond in time; nothing was done"));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Takes all locks, and begins anew if one takes long. The inner error is the reply of a shard that refuses the transaction.
    pub(super) async fn lock(&self, deadline: Instant) -> Result<Result<Locked, Bytes>, ExecError> {
        loop {
            match self.try_to_lock().await {
                Err(ExecError::NotDone(Refusal::Locked)) if Instant::now() < deadline => {}
                done => return done,
            }
        }
    }

    async fn try_to_lock(&self) -> Result<Result<Locked, Bytes>, ExecError> {
        let (first, reads_remotely, client) = (&self.parts[0], self.reads_remotely, self.client);
        let id = u128::from(first.shard.engine().random()) << 64 | u128::from(first.shard.engine().random());
        let mut locked = Locked { id, shards: Vec::new(), now_ms: 0, values: Vec::new(), reads_remotely, client };
        let (mut covered, mut bytes) = (0, 0);
        for part in self.parts {
            let lock =
                Lock { coordinator: first.id(), slots: part.slots.clone(), gathers: reads_remotely, part: &part.unit };
            let wanted = part.keys.iter().filter(|_| reads_remotely && part.id() != first.id());
            let keys: BTreeSet<&[u8]> = wanted.map(|(_, key)| &key[..]).collect();
            locked.shards.push((part.shard.clone(), 0));
            let (clocks, buckets, values) =
                match part.shard.step(&Step::Lock(id, lock, keys.into_iter().collect())).await? {
                    StepReply::Granted { clocks, buckets, values } => (clocks, buckets, values),
                    StepReply::Refused(reply) => {
                        locked.shards.pop_if(|_| part.slots.is_some());
                        return Ok(Err(reply));
                    }
                    _ => return Err(ExecError::invalid("a shard has sent a malformed reply")),
                };
            #[cfg(madsim)]
            let buckets = if mutants::on(Mutant::CommitWithoutAllBuckets) { ALL_BUCKETS } else { buckets };
            // The lock of a whole shard is granted whatever keys the part names.
            if part.buckets & !buckets != 0 {
                return Err(ExecError::MOVED);
            }
            locked.shards.last_mut().into_iter().for_each(|(_, revision)| *revision = clocks[0]);
            (locked.now_ms, covered) = (locked.now_ms.max(clocks[1]), covered | buckets);
            bytes += values.as_ref().map_or(GATHERED_BYTES + 1, Bytes::len);
            if bytes > GATHERED_BYTES {
                return Ok(Err(format!("-{}\r\n", TOO_MUCH_TO_GATHER.text()).into()));
            }
            locked.values.extend(values.filter(|values| !values.is_empty()));
        }
        if first.slots.is_none() && covered != ALL_BUCKETS { Err(ExecError::MOVED) } else { Ok(Ok(locked)) }
    }
}

impl Locked {
    /// Returns the reply to each part, or `None` if the transaction was aborted because it took too long.
    pub(crate) async fn commit(mut self) -> Result<Option<Vec<Bytes>>, ExecError> {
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
            _ => Err(ExecError::unknown("the reply of one of its shards was lost")),
        };
        [Ok(reply)].into_iter().chain(outcomes.into_iter().map(reply_of)).collect::<Result<_, _>>().map(Some)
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
