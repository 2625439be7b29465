//! Lets the requests of one member share a transaction if they want the same slots.
//!
//! A request starts at once, unless it shares a slot with one that runs or waits. The requests that have waited then
//! form a *batch*, in the order of their arrival, and the first of them starts it. Only speed depends on this queue:
//! the shards' locks keep transactions apart, so any request may also run alone.
//!
//! A pipeline also waits for the previous batch of pipelines, because a few large transactions cost far less than many
//! small ones. Changes of scripts and functions form batches of their own, because each of their transactions stops all
//! shards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_keyspace::CmdError;
use quorate_keyspace::base::hasher::SLOTS;
use quorate_keyspace::level::{Level, SHARED_LOADS, SHARED_TRANSACTIONS};
use quorate_keyspace::steps::{TOO_MUCH_TO_GATHER, batch_replies, encode_batch};
use quorate_raft::GroupId;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::commit::{BATCH_BYTES, Ended, LOST_REPLY, RELOCATE, Transaction};
use super::plan::{Part, Plan};
use crate::shard::executor::ExecError;
use crate::tenant::router::Routes;

/// Maximum number of a batch's requests. A shard holds all their replies at once.
const BATCH_REQUESTS: usize = 64;
/// How long a batch of pipelines holds back those with other slots. It may wait for a shard that they do not need.
const HOLD_PIPELINES: Duration = Duration::from_millis(100);
/// In this queue, requests that lock whole shards want this slot, which no key has. So they wait only for each other.
const WHOLE_SHARDS: u16 = SLOTS as u16;

/// What a client wants to commit.
#[derive(Clone)]
pub(super) struct CommitRequest {
    pub(super) plan: Arc<Plan>,
    /// See [`Unit::sent_by`](crate::shard::executor::Unit::sent_by).
    pub(super) client: Option<u64>,
}

impl CommitRequest {
    fn slots(&self) -> impl Iterator<Item = u16> {
        self.plan.parts.iter().flat_map(|part| part.slots.as_deref().unwrap_or(&[WHOLE_SHARDS])).copied()
    }

    fn bytes(&self) -> usize {
        self.plan.parts.iter().map(|part| part.unit.len()).sum()
    }

    /// Whether it may be in any batch. One that needs a shard without a leader would delay the others.
    fn may_share(&self, level: Level) -> bool {
        let plan = &self.plan;
        let can_share_locks = match plan.is_whole {
            true => level >= SHARED_LOADS && plan.only_changes_code,
            false => level >= SHARED_TRANSACTIONS,
        };
        let has_leaders = plan.parts.iter().all(|part| part.shard.group().leader().is_some());
        can_share_locks && has_leaders && !plan.runs_alone && self.bytes() <= BATCH_BYTES
    }

    /// Whether the same locks suit both.
    fn is_like(&self, other: &Self) -> bool {
        let kind =
            |plan: &Plan| (plan.is_whole, plan.reads_remotely, plan.list_ends.is_some(), plan.parts[0].colocation);
        kind(&self.plan) == kind(&other.plan) && self.anchor() == other.anchor()
    }

    /// The shard that must coordinate it.
    fn anchor(&self) -> Option<GroupId> {
        self.plan.is_anchored.then(|| self.plan.parts[0].id())
    }
}

#[derive(Clone)]
struct SlotSet([u64; WHOLE_SHARDS as usize / 64 + 1]);

impl Default for SlotSet {
    fn default() -> Self {
        Self([0; _])
    }
}

impl SlotSet {
    fn meets(&self, request: &CommitRequest) -> bool {
        request.slots().any(|slot| self.0[usize::from(slot / 64)] & 1 << (slot % 64) != 0)
    }

    fn add(&mut self, request: &CommitRequest) {
        request.slots().for_each(|slot| self.0[usize::from(slot / 64)] |= 1 << (slot % 64));
    }

    fn remove(&mut self, request: &CommitRequest) {
        request.slots().for_each(|slot| self.0[usize::from(slot / 64)] &= !(1 << (slot % 64)));
    }
}

/// How the wait of a request ends.
enum WaitOutcome {
    /// The request leads this batch, of which it is the first.
    Run(Running),
    /// The request has run in a batch.
    Done(Result<Ended, ExecError>),
    /// The request must run by itself, outside the queue.
    Alone,
}

/// The queue of one tenant, attached to its primary shard while it has requests. Each session has at most one request
/// in it, of at most [`BATCH_BYTES`].
#[derive(Default)]
struct Batches(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    running: SlotSet,
    /// The slots of the requests that run or wait.
    wanted: SlotSet,
    waiting: Vec<(CommitRequest, oneshot::Sender<WaitOutcome>)>,
    /// When the last batch of pipelines began, unless one has ended since.
    pipelines_since: Option<Instant>,
}

/// Requests that have their turn. Dropping them starts the next ones.
struct Running {
    batches: Arc<Batches>,
    requests: Vec<CommitRequest>,
    /// The requests after the first, until the batch begins.
    others: Vec<oneshot::Sender<WaitOutcome>>,
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut queue = self.batches.0.lock();
        self.requests.iter().for_each(|request| queue.running.remove(request));
        if self.requests.iter().any(|request| request.plan.is_pipeline) {
            queue.pipelines_since = None;
        }
        drop(queue);
        for other in self.others.drain(..) {
            let _ = other.send(WaitOutcome::Alone);
        }
        self.batches.start_ready();
    }
}

impl Queue {
    fn holds_pipelines(&self) -> bool {
        self.waiting.len() < BATCH_REQUESTS && self.pipelines_since.is_some_and(|at| at.elapsed() < HOLD_PIPELINES)
    }

    fn start(&mut self, request: &CommitRequest) {
        self.running.add(request);
        self.wanted.add(request);
        if request.plan.is_pipeline {
            self.pipelines_since = Some(Instant::now());
        }
    }

    /// Takes waiting requests that share no slot with one that runs, or with an earlier one that stays.
    fn next_batch(&mut self) -> (Vec<CommitRequest>, Vec<oneshot::Sender<WaitOutcome>>) {
        let (mut requests, mut turns, mut bytes) = (Vec::<CommitRequest>::new(), Vec::new(), 0);
        let holds_pipelines = self.holds_pipelines();
        self.wanted = self.running.clone();
        for (request, turn) in std::mem::take(&mut self.waiting).into_iter().filter(|(_, turn)| !turn.is_closed()) {
            let fits = requests.len() < BATCH_REQUESTS
                && bytes + request.bytes() <= BATCH_BYTES
                && !(holds_pipelines && request.plan.is_pipeline)
                && requests.first().is_none_or(|first| first.is_like(&request));
            if fits && !self.wanted.meets(&request) {
                bytes += request.bytes();
                requests.push(request);
                turns.push(turn);
            } else {
                self.wanted.add(&request);
                self.waiting.push((request, turn));
            }
        }
        requests.iter().for_each(|request| self.start(request));
        (requests, turns)
    }
}

impl Batches {
    fn start_ready(self: &Arc<Self>) {
        loop {
            let (requests, mut turns) = self.0.lock().next_batch();
            if requests.is_empty() {
                return;
            }
            let first = turns.remove(0);
            let _ = first.send(WaitOutcome::Run(Running { batches: self.clone(), requests, others: turns }));
        }
    }

    /// Waits for the turn of a request. After `limit` it runs alone, because those before it may wait for a shard that
    /// it does not need.
    async fn turn_of(self: &Arc<Self>, request: &CommitRequest, limit: Duration) -> WaitOutcome {
        let (sender, mut turn) = oneshot::channel();
        {
            let mut queue = self.0.lock();
            let is_held = request.plan.is_pipeline && queue.holds_pipelines();
            if !is_held && !queue.wanted.meets(request) {
                queue.start(request);
                return WaitOutcome::Run(Running {
                    batches: self.clone(),
                    requests: vec![request.clone()],
                    others: Vec::new(),
                });
            }
            queue.wanted.add(request);
            queue.waiting.push((request.clone(), sender));
        }
        let ends = Instant::now() + limit;
        let turn = loop {
            let left = ends.saturating_duration_since(Instant::now());
            match timeout(if request.plan.is_pipeline { left.min(HOLD_PIPELINES) } else { left }, &mut turn).await {
                Ok(turn) => break turn,
                Err(_) if Instant::now() < ends => self.start_ready(),
                Err(_) if self.leave(request) => return WaitOutcome::Alone,
                Err(_) => break turn.await,
            }
        };
        turn.unwrap_or_else(interrupted)
    }

    /// Returns false if the request is in a batch already.
    fn leave(self: &Arc<Self>, request: &CommitRequest) -> bool {
        let left = self.0.lock().waiting.extract_if(.., |(one, _)| Arc::ptr_eq(&one.plan, &request.plan)).count();
        self.start_ready();
        left > 0
    }
}

fn interrupted(_: oneshot::error::RecvError) -> WaitOutcome {
    WaitOutcome::Done(Err(ExecError::unknown("this member is shutting down")))
}

impl Routes {
    /// Runs the parts of a plan as a transaction, or within one.
    pub(super) async fn commit(&self, request: CommitRequest) -> Result<Ended, ExecError> {
        let deadline = self.primary().deadline();
        let turn = match request.may_share(self.level()) {
            true => {
                let batches = self.primary().attachments.get_or_default::<Batches>();
                batches.turn_of(&request, self.primary().write_timeout() / 2).await
            }
            false => WaitOutcome::Alone,
        };
        let turn = match turn {
            WaitOutcome::Run(running) if !running.others.is_empty() => {
                // In a task, because a blocking command ends when its client disconnects.
                let (routes, (own, turn)) = (self.clone(), oneshot::channel());
                quorate_raft::spawn(async move { _ = own.send(routes.lead(running, deadline).await) });
                turn.await.unwrap_or_else(interrupted)
            }
            turn => turn,
        };
        // A request that has its turn keeps it until it ends.
        let _turn = match turn {
            WaitOutcome::Done(outcome) => return outcome,
            turn => turn,
        };
        if request.plan.is_pipeline {
            return Ok(self.commit_batch(&[request], deadline).await?.remove(0));
        }
        if request.plan.should_relocate(self) {
            return Ok(Ended::Refused(Bytes::from_static(RELOCATE)));
        }

        let Plan { ref parts, reads_remotely, list_ends, may_relocate, .. } = *request.plan;
        Transaction { reads_remotely, list_ends, may_relocate, client: request.client, ..Transaction::new(self, parts) }
            .run(deadline)
            .await
    }

    /// Runs a batch, and passes on the outcomes. Returns the outcome of its first request.
    async fn lead(&self, mut running: Running, deadline: Instant) -> WaitOutcome {
        let others = std::mem::take(&mut running.others);
        let outcomes = match self.commit_batch(&running.requests, deadline).await {
            Ok(all) => all.into_iter().map(Ok).collect(),
            Err(error) => Vec::from_iter(running.requests.iter().map(|_| Err(error.clone()))),
        };
        let reads_remotely = running.requests[0].plan.reads_remotely;
        drop(running);
        let is_too_much = |reply: &Bytes| CmdError::of_reply(reply) == Some(TOO_MUCH_TO_GATHER);
        // Any other request may have caused the refusal.
        let mut turns = outcomes.into_iter().map(|outcome| match outcome {
            Ok(Ended::Refused(_)) => WaitOutcome::Alone,
            Ok(Ended::Committed(replies)) if reads_remotely && replies[0].as_ref().is_ok_and(is_too_much) => {
                WaitOutcome::Alone
            }
            Err(ExecError::NotDone(_)) if Instant::now() < deadline => WaitOutcome::Alone,
            outcome => WaitOutcome::Done(outcome),
        });
        let own = turns.next().unwrap_or(WaitOutcome::Alone);
        for (other, turn) in others.into_iter().zip(turns) {
            let _ = other.send(turn);
        }
        own
    }

    /// Runs requests as one transaction. Returns the end of each.
    async fn commit_batch(&self, requests: &[CommitRequest], deadline: Instant) -> Result<Vec<Ended>, ExecError> {
        let (parts, reads_remotely) = (merge(requests), requests[0].plan.reads_remotely);
        // If a step names any client, the log names this member, to which all clients of the batch belong.
        let client = requests.iter().find_map(|request| request.client);
        let list_ends = requests.iter().map(|request| request.plan.list_ends).sum();
        let transaction =
            Transaction { reads_remotely, list_ends, client, is_batch: true, ..Transaction::new(self, &parts) };
        let replies = match transaction.run(deadline).await? {
            Ended::Committed(replies) => replies,
            Ended::Refused(reply) => return Ok(requests.iter().map(|_| Ended::Refused(reply.clone())).collect()),
        };
        let failure = replies.iter().find(|reply| reads_remotely && reply.is_err()).cloned();
        let units = replies.into_iter().map(|reply| reply.map(|reply| batch_replies(&reply).into_iter()));
        let mut units: BTreeMap<GroupId, _> = parts.iter().map(Part::id).zip(units).collect();
        let mut next_of = |group: GroupId| match units.get_mut(&group) {
            Some(Err(error)) => Err(error.clone()),
            rest => rest.and_then(|rest| rest.as_mut().ok()?.next()).ok_or_else(|| ExecError::unknown(LOST_REPLY)),
        };
        let end_of = |request: &CommitRequest| {
            Ended::Committed(match reads_remotely {
                true => [next_of(parts[0].id())].into_iter().chain(failure.clone()).collect(),
                false => request.plan.parts.iter().map(|part| next_of(part.id())).collect(),
            })
        };
        Ok(requests.iter().map(end_of).collect())
    }
}

/// The parts of a batch. With remote reads, its first shard gets all commands, which each request has in its own first
/// part.
fn merge(requests: &[CommitRequest]) -> Vec<Part> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for request in requests {
        for part in &request.plan.parts {
            groups.entry((request.anchor() != Some(part.id()), part.id())).or_default().push((request.client, part));
        }
    }
    let reads_remotely = requests[0].plan.reads_remotely;
    let merged = |(nth, own): (usize, Vec<(Option<u64>, &Part)>)| {
        let parts = || own.iter().map(|(_, part)| *part);
        let mut slots: Vec<u16> = parts().flat_map(|part| part.slots.iter().flatten().copied()).collect();
        slots.sort_unstable();
        slots.dedup();
        let unit = match (reads_remotely, nth) {
            (false, _) => encode_batch(own.iter().map(|(client, part)| (*client, &part.unit[..]))),
            (true, 0) => encode_batch(requests.iter().map(|one| (one.client, &one.plan.parts[0].unit[..]))),
            (true, _) => Bytes::new(),
        };
        Part {
            shard: own[0].1.shard.clone(),
            unit,
            slots: (!requests[0].plan.is_whole).then_some(slots),
            colocation: own[0].1.colocation,
            buckets: parts().fold(0, |all, part| all | part.buckets),
            keys: parts().filter(|_| reads_remotely).flat_map(|part| part.keys.iter().cloned()).collect(),
        }
    };
    groups.into_values().enumerate().map(merged).collect()
}
