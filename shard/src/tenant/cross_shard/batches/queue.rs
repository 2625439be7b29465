//! Decides which requests of this member form a batch, and when it starts.
//!
//! A request starts at once, unless it shares a slot with one that runs or waits. The requests that have waited then
//! form a batch, in the order of their arrival. Its first request *leads* it, and passes the outcomes on to the others.
//!
//! A pipeline also waits for the previous batch of pipelines, because a few large transactions cost far less than many
//! small ones. Changes of scripts and functions form batches of their own, because each of their transactions stops all
//! shards.
//!
//! Invariant: no request in this queue overtakes one with which it shares a slot, unless its wait has timed out.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_keyspace::base::hasher::SLOTS;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::CommitRequest;
use crate::shard::executor::ExecError;
use crate::tenant::cross_shard::commit::{BATCH_BYTES, Ended};

/// Maximum number of a batch's requests. A shard holds all their replies at once.
const BATCH_REQUESTS: usize = 64;
/// How long a batch of pipelines holds back those with other slots. It may wait for a shard that they do not need.
const HOLD_PIPELINES: Duration = Duration::from_millis(100);
/// In this queue, requests that lock whole shards want this slot, which no key has. So they wait only for each other.
const WHOLE_SHARDS: u16 = SLOTS as u16;

/// How the wait of a request ends.
pub(super) enum WaitOutcome {
    /// The request leads this batch, of which it is the first.
    Run(Running),
    /// The request has run in a batch.
    Done(Result<Ended, ExecError>),
    /// The request must run by itself, outside the queue.
    Alone,
}

impl WaitOutcome {
    /// The task that has led the request's batch has ended without passing on an outcome.
    pub(super) fn interrupted() -> Self {
        Self::Done(Err(ExecError::unknown("this member is shutting down")))
    }
}

/// The queue of one tenant, attached to its primary shard while it has requests. Each session has at most one request
/// in it, of at most [`BATCH_BYTES`].
#[derive(Default)]
pub(super) struct Batches {
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    /// The slots of the requests that run.
    running: SlotSet,
    /// The slots of the requests that run or wait.
    wanted: SlotSet,
    /// In the order of their arrival.
    waiting: Vec<Waiting>,
    /// When the last batch of pipelines began, unless one has ended since.
    pipelines_since: Option<Instant>,
}

/// A request that waits for its turn.
struct Waiting {
    request: CommitRequest,
    /// Ends its wait. It is closed if the request's client has gone.
    wake: oneshot::Sender<WaitOutcome>,
}

/// Requests that have their turn. Dropping them starts the next ones.
pub(super) struct Running {
    batches: Arc<Batches>,
    pub(super) requests: Vec<CommitRequest>,
    /// Ends the waits of the requests after the first. The leader takes these when the batch begins.
    pub(super) others: Vec<oneshot::Sender<WaitOutcome>>,
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut queue = self.batches.queue.lock();
        for request in &self.requests {
            queue.running.remove(request);
            if request.plan.is_pipeline {
                queue.pipelines_since = None;
            }
        }
        drop(queue);

        // If any are left, the leader's client has gone before the batch began.
        for other in self.others.drain(..) {
            let _ = other.send(WaitOutcome::Alone);
        }
        self.batches.start_ready();
    }
}

impl Batches {
    /// Waits for the turn of a request. After `limit` it runs alone, because those before it may wait for a shard that
    /// it does not need.
    pub(super) async fn turn_of(self: &Arc<Self>, request: &CommitRequest, limit: Duration) -> WaitOutcome {
        let (wake, mut woken) = oneshot::channel();
        {
            let mut queue = self.queue.lock();
            let is_held = request.plan.is_pipeline && queue.holds_pipelines();
            if !is_held && !queue.wanted.meets(request) {
                queue.start(request);
                let running = Running { batches: self.clone(), requests: vec![request.clone()], others: Vec::new() };
                return WaitOutcome::Run(running);
            }
            queue.add_waiting(Waiting { request: request.clone(), wake });
        }

        let deadline = Instant::now() + limit;
        let outcome = loop {
            // Nothing signals that the hold on pipelines has expired, so a pipeline checks that itself.
            let left = deadline.saturating_duration_since(Instant::now());
            let until_check = if request.plan.is_pipeline { left.min(HOLD_PIPELINES) } else { left };
            if let Ok(outcome) = timeout(until_check, &mut woken).await {
                break outcome;
            }

            if Instant::now() < deadline {
                self.start_ready();
            } else if self.leave(request) {
                return WaitOutcome::Alone;
            } else {
                // The request is in a batch, so running it alone could run it twice.
                break woken.await;
            }
        };
        outcome.unwrap_or_else(|_| WaitOutcome::interrupted())
    }

    /// Forms all batches that can run now, and wakes their leaders.
    fn start_ready(self: &Arc<Self>) {
        loop {
            let batch = self.queue.lock().next_batch();
            if batch.is_empty() {
                return;
            }

            let (requests, mut others): (Vec<_>, Vec<_>) =
                batch.into_iter().map(|waiting| (waiting.request, waiting.wake)).unzip();
            let leader = others.remove(0);

            // If the leader has gone, this drops the batch, and the others run alone.
            let _ = leader.send(WaitOutcome::Run(Running { batches: self.clone(), requests, others }));
        }
    }

    /// Removes a waiting request. Returns false if it is in a batch already.
    fn leave(self: &Arc<Self>, request: &CommitRequest) -> bool {
        let is_own = |waiting: &mut Waiting| Arc::ptr_eq(&waiting.request.plan, &request.plan);
        let removed = self.queue.lock().waiting.extract_if(.., is_own).count();

        // Later requests may have waited only for this one.
        self.start_ready();
        removed > 0
    }
}

impl Queue {
    /// Whether pipelines must wait for the batch of pipelines that runs, even if they share no slot with it.
    fn holds_pipelines(&self) -> bool {
        let has_full_batch = self.waiting.len() >= BATCH_REQUESTS;
        !has_full_batch && self.pipelines_since.is_some_and(|since| since.elapsed() < HOLD_PIPELINES)
    }

    fn add_waiting(&mut self, waiting: Waiting) {
        self.wanted.add(&waiting.request);
        self.waiting.push(waiting);
    }

    fn start(&mut self, request: &CommitRequest) {
        self.running.add(request);
        self.wanted.add(request);
        if request.plan.is_pipeline {
            self.pipelines_since = Some(Instant::now());
        }
    }

    /// Takes waiting requests that share no slot with one that runs, or with an earlier one that stays.
    fn next_batch(&mut self) -> Vec<Waiting> {
        let holds_pipelines = self.holds_pipelines();
        let mut batch = Vec::<Waiting>::new();
        let mut batch_bytes = 0;

        // `wanted` is built again from the requests that stay. So those of one batch may share slots with each other.
        self.wanted = self.running.clone();
        for waiting in std::mem::take(&mut self.waiting) {
            if waiting.wake.is_closed() {
                continue;
            }

            let request = &waiting.request;
            let bytes = request.plan.bytes();
            let has_room = batch.len() < BATCH_REQUESTS && batch_bytes + bytes <= BATCH_BYTES;
            let is_held = holds_pipelines && request.plan.is_pipeline;
            let suits_batch = || batch.first().is_none_or(|first| first.request.needs_same_locks(request));

            if has_room && !is_held && suits_batch() && !self.wanted.meets(request) {
                batch_bytes += bytes;
                batch.push(waiting);
            } else {
                self.add_waiting(waiting);
            }
        }

        for waiting in &batch {
            self.start(&waiting.request);
        }
        batch
    }
}

/// One bit for each slot, and one for [`WHOLE_SHARDS`].
#[derive(Clone)]
struct SlotSet([u64; WHOLE_SHARDS as usize / 64 + 1]);

impl Default for SlotSet {
    fn default() -> Self {
        Self([0; _])
    }
}

impl SlotSet {
    /// Whether the set has any slot of the request.
    fn meets(&self, request: &CommitRequest) -> bool {
        bits_of(request).any(|(word, bit)| self.0[word] & bit != 0)
    }

    fn add(&mut self, request: &CommitRequest) {
        bits_of(request).for_each(|(word, bit)| self.0[word] |= bit);
    }

    fn remove(&mut self, request: &CommitRequest) {
        bits_of(request).for_each(|(word, bit)| self.0[word] &= !bit);
    }
}

/// For each slot of a request, the index of its word in a [`SlotSet`], and its bit in that word.
fn bits_of(request: &CommitRequest) -> impl Iterator<Item = (usize, u64)> {
    let slots = request.plan.parts.iter().flat_map(|part| part.slots.as_deref().unwrap_or(&[WHOLE_SHARDS]));
    slots.map(|slot| (usize::from(slot / 64), 1 << (slot % 64)))
}
