//! Lets the requests of one member share a transaction if they want the same slots.
//!
//! Such requests would otherwise wait for each other's locks, one transaction each. `queue.rs` collects them into a
//! *batch*. This file merges their parts, runs the transaction, and divides its replies among the requests.
//!
//! Only speed depends on batches: the shards' locks keep transactions apart, so any request may also run alone. It does
//! so whenever its batch has certainly not run it.

mod queue;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_keyspace::CmdError;
use quorate_keyspace::level::{Level, SHARED_LOADS, SHARED_TRANSACTIONS};
use quorate_keyspace::steps::{TOO_MUCH_TO_GATHER, batch_replies, encode_batch};
use quorate_raft::GroupId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::queue::{Batches, Running, WaitOutcome};
use super::commit::{BATCH_BYTES, Ended, RELOCATE, Transaction};
use super::locked::{LOST_REPLY, PartReplies};
use super::plan::{Part, Plan};
use crate::shard::executor::ExecError;
use crate::tenant::router::Routes;

/// What a client wants to commit.
#[derive(Clone)]
pub(super) struct CommitRequest {
    pub(super) plan: Arc<Plan>,
    /// See [`Unit::sent_by`](crate::shard::executor::Unit::sent_by).
    pub(super) client: Option<u64>,
}

impl CommitRequest {
    /// Whether the request may be in any batch.
    fn may_share(&self, level: Level) -> bool {
        let plan = &self.plan;
        let can_share_locks =
            if plan.is_whole { level >= SHARED_LOADS && plan.only_changes_code } else { level >= SHARED_TRANSACTIONS };

        // A request that needs a shard without a leader would delay the others.
        let has_leaders = plan.parts.iter().all(|part| part.shard.group().leader().is_some());
        can_share_locks && has_leaders && !plan.runs_alone && plan.bytes() <= BATCH_BYTES
    }

    /// Whether the same kind of locks and the same coordinator suit both requests.
    fn needs_same_locks(&self, other: &Self) -> bool {
        let (own, theirs) = (&self.plan, &other.plan);
        own.is_whole == theirs.is_whole
            && own.reads_remotely == theirs.reads_remotely
            && own.list_ends.is_some() == theirs.list_ends.is_some()
            && own.parts[0].colocation == theirs.parts[0].colocation
            && self.anchor() == other.anchor()
    }

    /// The shard that must coordinate the request, because it has its large values.
    fn anchor(&self) -> Option<GroupId> {
        self.plan.is_anchored.then(|| self.plan.parts[0].id())
    }
}

impl Routes {
    /// Runs the parts of a plan as a transaction, or within one.
    pub(super) async fn commit(&self, request: CommitRequest) -> Result<Ended, ExecError> {
        let deadline = self.primary().deadline();

        let mut outcome = WaitOutcome::Alone;
        if request.may_share(self.level()) {
            let batches = self.primary().attachments.get_or_default::<Batches>();
            outcome = batches.turn_of(&request, self.primary().write_timeout() / 2).await;
        }

        let outcome = match outcome {
            WaitOutcome::Run(running) if !running.others.is_empty() => self.lead_in_task(running, deadline).await,
            outcome => outcome,
        };

        // The only request of a batch keeps its turn until it ends.
        let _turn = match outcome {
            WaitOutcome::Done(result) => return result,
            WaitOutcome::Run(running) => Some(running),
            WaitOutcome::Alone => None,
        };

        // The parts of a pipeline are no transactions, and only the lock of a batch takes such units.
        if request.plan.is_pipeline {
            return Ok(self.commit_batch(&[request], deadline).await?.remove(0));
        }

        // Another request may have found large values during the wait.
        if request.plan.should_relocate(self) {
            return Ok(Ended::Refused(Bytes::from_static(RELOCATE)));
        }

        let Plan { ref parts, reads_remotely, list_ends, may_relocate, .. } = *request.plan;
        let client = request.client;
        let transaction =
            Transaction { reads_remotely, list_ends, may_relocate, client, ..Transaction::new(self, parts) };
        transaction.run(deadline).await
    }

    /// Like [`Routes::lead`], but the batch goes on if this future is dropped. That happens when the client of a
    /// blocking command disconnects.
    async fn lead_in_task(&self, running: Running, deadline: Instant) -> WaitOutcome {
        let routes = self.clone();
        let (sender, outcome) = oneshot::channel();
        quorate_raft::spawn(async move { _ = sender.send(routes.lead(running, deadline).await) });
        outcome.await.unwrap_or_else(|_| WaitOutcome::interrupted())
    }

    /// Runs a batch, and passes on the outcomes. Returns the outcome of its first request.
    async fn lead(&self, mut running: Running, deadline: Instant) -> WaitOutcome {
        let others = std::mem::take(&mut running.others);
        let results: Vec<Result<Ended, ExecError>> = match self.commit_batch(&running.requests, deadline).await {
            Ok(ends) => ends.into_iter().map(Ok).collect(),
            Err(error) => running.requests.iter().map(|_| Err(error.clone())).collect(),
        };

        // All requests of a batch agree in whether they read remotely.
        let first_plan = running.requests[0].plan.clone();
        drop(running);

        let mut outcomes = results.into_iter().map(|result| outcome_of(result, &first_plan, deadline));
        let own = outcomes.next().unwrap_or(WaitOutcome::Alone);
        for (other, outcome) in others.into_iter().zip(outcomes) {
            let _ = other.send(outcome);
        }
        own
    }

    /// Runs requests as one transaction. Returns the end of each.
    async fn commit_batch(&self, requests: &[CommitRequest], deadline: Instant) -> Result<Vec<Ended>, ExecError> {
        let parts = merge(requests);
        let transaction = Transaction {
            reads_remotely: requests[0].plan.reads_remotely,
            list_ends: requests.iter().map(|request| request.plan.list_ends).sum(),
            // If a step names any client, the log names this member, to which all clients of the batch belong.
            client: requests.iter().find_map(|request| request.client),
            is_batch: true,
            ..Transaction::new(self, &parts)
        };

        match transaction.run(deadline).await? {
            Ended::Committed(replies) => Ok(divide_replies(requests, &parts, replies)),
            Ended::Refused(reply) => Ok(requests.iter().map(|_| Ended::Refused(reply.clone())).collect()),
        }
    }
}

/// Decides whether a request's result from a batch is final. If the request has not run, another one may be the cause,
/// so it tries again alone.
fn outcome_of(result: Result<Ended, ExecError>, plan: &Plan, deadline: Instant) -> WaitOutcome {
    let is_too_much = |reply: &Bytes| CmdError::of_reply(reply) == Some(TOO_MUCH_TO_GATHER);
    let tries_alone = match &result {
        Ok(Ended::Refused(_)) => true,
        Ok(Ended::Committed(replies)) => plan.reads_remotely && replies[0].as_ref().is_ok_and(is_too_much),
        Err(ExecError::NotDone(_)) => Instant::now() < deadline,
        Err(_) => false,
    };
    if tries_alone { WaitOutcome::Alone } else { WaitOutcome::Done(result) }
}

/// The part of one request in one shard.
struct Share<'a> {
    client: Option<u64>,
    part: &'a Part,
}

/// The parts of a batch: the coordinator, and then the others in ascending order of their groups.
fn merge(requests: &[CommitRequest]) -> Vec<Part> {
    // `false` sorts first, so an anchor becomes the coordinator. All requests of a batch have the same one.
    let mut by_shard = BTreeMap::<(bool, GroupId), Vec<Share<'_>>>::new();
    for request in requests {
        for part in &request.plan.parts {
            let follows_anchor = request.anchor() != Some(part.id());
            by_shard.entry((follows_anchor, part.id())).or_default().push(Share { client: request.client, part });
        }
    }

    let first_plan = &requests[0].plan;
    let mut merged = Vec::with_capacity(by_shard.len());
    for shares in by_shard.into_values() {
        let is_coordinator = merged.is_empty();
        let unit = if !first_plan.reads_remotely {
            encode_batch(shares.iter().map(|share| (share.client, &share.part.unit[..])))
        } else if is_coordinator {
            // The coordinator gets all commands, which each request has in its own first part.
            encode_batch(requests.iter().map(|request| (request.client, &request.plan.parts[0].unit[..])))
        } else {
            Bytes::new()
        };
        merged.push(merge_shares(&shares, first_plan, unit));
    }
    merged
}

/// The part of a batch in one shard, which locks all that the shares need. `plan` is that of any request in the batch.
fn merge_shares(shares: &[Share<'_>], plan: &Plan, unit: Bytes) -> Part {
    let parts = || shares.iter().map(|share| share.part);

    let mut slots: Vec<u16> = parts().flat_map(|part| part.slots.iter().flatten().copied()).collect();
    slots.sort_unstable();
    slots.dedup();

    // A transaction needs the keys only to copy their values.
    let keys =
        if plan.reads_remotely { parts().flat_map(|part| part.keys.iter().cloned()).collect() } else { Vec::new() };

    let first = shares[0].part;
    Part {
        shard: first.shard.clone(),
        unit,
        slots: if plan.is_whole { None } else { Some(slots) },
        colocation: first.colocation,
        buckets: parts().fold(0, |all, part| all | part.buckets),
        keys,
    }
}

/// Divides the replies to the merged `parts` of a committed batch among its requests.
fn divide_replies(requests: &[CommitRequest], parts: &[Part], replies: PartReplies) -> Vec<Ended> {
    let reads_remotely = requests[0].plan.reads_remotely;
    let failure = if reads_remotely { replies.iter().find(|reply| reply.is_err()).cloned() } else { None };

    // Each shard has replied to its units in the order of the requests.
    let unit_replies = replies.into_iter().map(|reply| reply.map(|reply| batch_replies(&reply).into_iter()));
    let mut undivided: BTreeMap<GroupId, _> = parts.iter().map(Part::id).zip(unit_replies).collect();
    let mut next_reply = |group: GroupId| match undivided.get_mut(&group) {
        Some(Ok(replies)) => replies.next().ok_or_else(|| ExecError::unknown(LOST_REPLY)),
        Some(Err(error)) => Err(error.clone()),
        None => Err(ExecError::unknown(LOST_REPLY)),
    };

    let mut ends = Vec::with_capacity(requests.len());
    for request in requests {
        let replies = if reads_remotely {
            // The coordinator has the whole reply. But if any shard has failed, no request's outcome is certain.
            [next_reply(parts[0].id())].into_iter().chain(failure.clone()).collect()
        } else {
            request.plan.parts.iter().map(|part| next_reply(part.id())).collect()
        };
        ends.push(Ended::Committed(replies));
    }
    ends
}
