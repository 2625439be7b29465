//! Batches units into entries: all waiting units become one entry, and several entries are in flight.
//!
//! Each entry costs every member a write, a sync and two messages, whatever its size. So the next entry waits, unless its
//! units are large:
//!
//! * while the proposing threads are busy, and each of their turns adds units. A single client never waits for this;
//! * while fewer units wait than are in flight. (This is Nagle's rule, RFC 896, for units.)
//!
//! Only this file decides which result a caller gets. openraft answers `ForwardToLeader` only before it appends
//! anything, so this answer proves that nothing happened. If an entry was discarded, has no answer, or the group
//! stopped, the outcome is unknown.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};

use bytes::{Bytes, BytesMut};
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use parking_lot::Mutex;
use quorate_storage::wal::GroupLog;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};

use crate::api::StateMachine;
use crate::chain::Chain;
use crate::config::Limits;
use crate::consensus::log_store::write_ahead;
use crate::consensus::state_machine::RaftHandle;
use crate::counters::Counters;
use crate::error::ProposeError;
use crate::gather;
use crate::runtime::{Instant, Spawner, copying, spawn};
use crate::types::{Data, Member, MemberId};

type Outcome = Result<Bytes, ProposeError>;

struct Proposal {
    unit: Chain,
    since: Instant,
    tx: oneshot::Sender<Outcome>,
}

/// The queue of proposed units.
pub(crate) struct Proposer {
    queue: mpsc::Sender<Proposal>,
    unit_limit: usize,
    backlog: Arc<Backlog>,
    /// Closed during a transfer of leadership, a pause or sleep. Waiting units stay in the queue.
    gate: Arc<Gate>,
}

/// Holds entries back while it is closed, and counts those in flight.
#[derive(Default)]
pub(crate) struct Gate {
    /// The number of [`ClosedGate`]s.
    closed: AtomicU64,
    opened: Notify,
    in_flight: AtomicU64,
    became_empty: Notify,
    /// Counts how often the entries in flight were abandoned.
    abandoned: AtomicU64,
    on_abandon: Notify,
}

/// Keeps new proposals in the queue until it is dropped.
pub(crate) struct ClosedGate(Arc<Gate>);

impl Drop for ClosedGate {
    fn drop(&mut self) {
        self.0.closed.fetch_sub(1, SeqCst);
        self.0.opened.notify_waiters();
    }
}

/// Counts an entry as in flight until it is dropped.
struct InFlight(Arc<Gate>);

impl Drop for InFlight {
    fn drop(&mut self) {
        if self.0.in_flight.fetch_sub(1, SeqCst) == 1 {
            self.0.became_empty.notify_waiters();
        }
    }
}

impl Gate {
    pub(crate) fn close(self: &Arc<Self>) -> ClosedGate {
        self.closed.fetch_add(1, SeqCst);
        ClosedGate(self.clone())
    }

    /// Waits until the gate is open. Invariant: the entry counts before the check, so another thread that closes the gate
    /// either holds it back or waits for it in [`Gate::drained`].
    async fn pass(self: &Arc<Self>) -> InFlight {
        loop {
            let opened = self.opened.notified();
            tokio::pin!(opened);
            opened.as_mut().enable();
            self.in_flight.fetch_add(1, SeqCst);
            let entry = InFlight(self.clone());
            if self.closed.load(SeqCst) == 0 {
                return entry;
            }
            drop(entry);
            opened.await;
        }
    }

    fn abandon(&self) {
        self.abandoned.fetch_add(1, SeqCst);
        self.on_abandon.notify_waiters();
    }

    /// Waits until entries that left when `abandoned` was `before` are abandoned.
    async fn wait_abandoned(&self, before: u64) {
        loop {
            let on_abandon = self.on_abandon.notified();
            tokio::pin!(on_abandon);
            on_abandon.as_mut().enable();
            if self.abandoned.load(SeqCst) != before {
                return;
            }
            on_abandon.await;
        }
    }

    /// Waits until no entry is in flight.
    pub(crate) async fn drained(&self) {
        loop {
            let became_empty = self.became_empty.notified();
            tokio::pin!(became_empty);
            became_empty.as_mut().enable();
            if self.in_flight.load(SeqCst) == 0 {
                return;
            }
            became_empty.await;
        }
    }
}

impl Proposer {
    pub(crate) fn start(
        raft: RaftHandle,
        machine: Arc<dyn StateMachine>,
        log: GroupLog,
        limits: &Limits,
        counters: Arc<Counters>,
    ) -> Self {
        let (queue, rx) = mpsc::channel(limits.queue_units.max(1));
        let gate = Arc::new(Gate::default());
        let backlog = Arc::new(Backlog::default());
        let worker = Worker {
            raft,
            machine,
            log,
            batch_bytes: limits.batch_bytes,
            batch_units: limits.batch_units.max(1),
            in_flight: Arc::new(Semaphore::new(limits.in_flight.max(1))),
            counters: counters.clone(),
            gate: gate.clone(),
            backlog: backlog.clone(),
        };
        spawn(worker.run(rx));
        Self { queue, unit_limit: limits.unit_bytes, backlog, gate }
    }

    /// Returns the number of units that wait for an entry.
    pub(crate) fn waiting(&self) -> u64 {
        self.backlog.waiting_units.load(SeqCst).try_into().unwrap_or(0)
    }

    pub(crate) fn gate(&self) -> &Arc<Gate> {
        &self.gate
    }

    /// Answers the callers of all entries in flight that the outcome is unknown. This member no longer leads and may
    /// never learn it.
    pub(crate) fn abandon(&self) {
        self.gate.abandon();
    }

    pub(crate) async fn propose(&self, unit: Chain) -> Outcome {
        let bytes = unit.size();
        if bytes > self.unit_limit {
            return Err(ProposeError::TooLarge { bytes, limit: self.unit_limit });
        }
        let (tx, rx) = oneshot::channel();
        let handed_in = self.queue.try_send(Proposal { unit, since: Instant::now(), tx });
        if let Err(error) = handed_in {
            return Err(match error {
                mpsc::error::TrySendError::Full(_) => ProposeError::Overloaded,
                mpsc::error::TrySendError::Closed(_) => ProposeError::Stopped,
            });
        }
        self.backlog.add(bytes);
        self.backlog.gather(Spawner::current);
        self.backlog.wake_if_due();
        // The worker answers every unit unless the group stops.
        rx.await.unwrap_or(Err(ProposeError::Unknown("the group stopped before it responded")))
    }
}

/// Counts the units that wait and those in flight, and decides when the next entry leaves.
#[derive(Default)]
struct Backlog {
    // The worker may take a unit before it is counted, so these may be negative for a moment.
    waiting_units: AtomicI64,
    waiting_bytes: AtomicI64,
    units_in_flight: AtomicI64,
    /// Counts the units that were added.
    added: AtomicU64,
    is_gathering: AtomicBool,
    /// The runtime of the last [`Gathering`].
    gathered_on: Mutex<Option<Spawner>>,
    wake_up: Notify,
    /// No more units can arrive.
    over: AtomicBool,
}

/// This many bytes leave as an entry whatever is in flight.
const LARGE_BYTES: i64 = 64 << 10;

/// Holds the next entry back until it is dropped, which also happens if its runtime ends.
struct Gathering(Arc<Backlog>);

impl Gathering {
    async fn run(self, began: Instant) {
        gather::since(began, || self.0.added.load(Relaxed)).await;
    }
}

impl Drop for Gathering {
    fn drop(&mut self) {
        self.0.is_gathering.store(false, SeqCst);
        self.0.wake_if_due();
    }
}

impl Backlog {
    /// Holds the next entry back while a runtime keeps adding units.
    fn gather(self: &Arc<Self>, runtime: impl FnOnce() -> Spawner) {
        if !self.is_gathering.load(SeqCst) && !self.is_gathering.swap(true, SeqCst) {
            let runtime = runtime();
            runtime.spawn(Gathering(self.clone()).run(Instant::now()));
            *self.gathered_on.lock() = Some(runtime);
        }
    }

    /// Returns the runtime from which units have come lately.
    fn runtime(&self) -> Option<Spawner> {
        self.gathered_on.lock().clone()
    }

    /// Records that an entry has got its replies. If few units wait, its clients get the chance to join them.
    fn settled(self: &Arc<Self>, units: i64) {
        if let Some(runtime) = self.runtime().filter(|_| (1..2 * units).contains(&self.waiting_units.load(SeqCst))) {
            self.gather(|| runtime);
        }
        self.units_in_flight.fetch_sub(units, SeqCst);
        self.wake_if_due();
    }

    fn add(&self, bytes: usize) {
        self.added.fetch_add(1, Relaxed);
        self.waiting_units.fetch_add(1, SeqCst);
        self.waiting_bytes.fetch_add(bytes as i64, SeqCst);
    }

    fn remove(&self, bytes: usize) {
        self.waiting_units.fetch_sub(1, SeqCst);
        self.waiting_bytes.fetch_sub(bytes as i64, SeqCst);
    }

    fn is_due(&self) -> bool {
        let waiting = self.waiting_units.load(SeqCst);
        let is_enough = waiting >= self.units_in_flight.load(SeqCst) && !self.is_gathering.load(SeqCst);
        waiting > 0 && (is_enough || self.waiting_bytes.load(SeqCst) >= LARGE_BYTES)
    }

    /// Wakes the worker if it should send. Otherwise it sleeps on.
    fn wake_if_due(&self) {
        if self.is_due() {
            self.wake_up.notify_one();
        }
    }

    fn end(&self) {
        self.over.store(true, SeqCst);
        self.wake_up.notify_one();
    }

    /// Waits until the next entry should leave. Returns false if there will be none.
    async fn due(&self) -> bool {
        loop {
            if self.is_due() {
                return true;
            }
            if self.over.load(SeqCst) {
                return self.waiting_units.load(SeqCst) > 0;
            }
            self.wake_up.notified().await;
        }
    }
}

impl Drop for Proposer {
    fn drop(&mut self) {
        self.backlog.end();
    }
}

struct Worker {
    raft: RaftHandle,
    machine: Arc<dyn StateMachine>,
    log: GroupLog,
    batch_bytes: usize,
    batch_units: usize,
    in_flight: Arc<Semaphore>,
    counters: Arc<Counters>,
    gate: Arc<Gate>,
    backlog: Arc<Backlog>,
}

impl Worker {
    async fn run(self, mut queue: mpsc::Receiver<Proposal>) {
        let mut held: VecDeque<Proposal> = VecDeque::new();
        loop {
            let Ok(permit) = self.in_flight.clone().acquire_owned().await else { return };
            if !self.backlog.due().await {
                return;
            }
            let entry = self.gate.pass().await;
            let batch = self.collect(&mut held, &mut queue);
            if batch.is_empty() {
                continue;
            }
            self.send(batch, permit, entry).await;
        }
    }

    /// Takes waiting units up to the limits. The rest stays in `held` or in the queue.
    fn collect(&self, held: &mut VecDeque<Proposal>, queue: &mut mpsc::Receiver<Proposal>) -> Vec<Proposal> {
        let mut batch: Vec<Proposal> = Vec::new();
        let mut bytes = 0;
        while batch.len() < self.batch_units {
            let Some(one) = held.pop_front().or_else(|| queue.try_recv().ok()) else { break };
            if one.tx.is_closed() {
                // The caller has gone, and the unit was not sent.
                self.backlog.remove(one.unit.size());
                continue;
            }
            if !batch.is_empty() && bytes + one.unit.size() > self.batch_bytes {
                held.push_front(one);
                break;
            }
            bytes += one.unit.size();
            batch.push(one);
        }
        batch.iter().for_each(|one| self.backlog.remove(one.unit.size()));
        batch
    }

    /// Takes the units out of the batch, so that they are freed before the entry is applied.
    async fn encode(&self, batch: &mut [Proposal]) -> Option<Bytes> {
        let (machine, bytes) = (self.machine.clone(), batch.iter().map(|one| one.unit.size()).sum());
        let units: Vec<Chain> = batch.iter_mut().map(|one| std::mem::take(&mut one.unit)).collect();
        let encode = move || {
            let mut entry = BytesMut::new();
            if units.len() == 1 && !units[0].rest.is_empty() {
                machine.encode_chain(&units[0], &mut entry);
            } else {
                let whole = |unit: Chain| if unit.rest.is_empty() { unit.first } else { unit.joined() };
                machine.encode_batch(&units.into_iter().map(whole).collect::<Vec<_>>(), &mut entry);
            }
            entry.freeze()
        };
        let entry = copying(bytes, encode).await.ok()?;
        self.counters.batch_bytes.record(entry.len() as u64);
        write_ahead(&self.log, &entry).await;
        Some(entry)
    }

    async fn send(&self, mut batch: Vec<Proposal>, permit: tokio::sync::OwnedSemaphorePermit, in_flight: InFlight) {
        if !self.raft.is_leader() {
            // Nothing was appended. This only saves the detour through openraft.
            refuse(batch, None);
            return;
        }
        self.counters.batch_units.record(batch.len() as u64);
        self.counters.proposals.fetch_add(batch.len() as u64, Relaxed);
        self.counters.in_flight.fetch_add(1, Relaxed);
        let units_in_flight = batch.len() as i64;
        self.backlog.units_in_flight.fetch_add(units_in_flight, SeqCst);

        let before = self.gate.abandoned.load(SeqCst);
        let (responder, answer) = ProgressResponder::complete_only();
        let is_handed_in = match self.encode(&mut batch).await {
            Some(entry) => self.raft.client_write_ff(Data::App(entry), Some(responder)).await.is_ok(),
            None => false,
        };
        let (counters, gate, backlog) = (self.counters.clone(), self.gate.clone(), self.backlog.clone());
        spawn(async move {
            match is_handed_in {
                // openraft or the runtime has stopped, and nothing was appended.
                false => batch.into_iter().for_each(|w| drop(w.tx.send(Err(ProposeError::Stopped)))),
                true => tokio::select! {
                    biased;
                    answer = answer => match backlog.runtime().filter(|_| batch.len() > 1) {
                        // Each reply from this thread would take a system call to wake the other one.
                        Some(runtime) => {
                            let counters = counters.clone();
                            runtime.spawn(async move { settle(batch, answer.ok(), &counters) });
                        }
                        None => settle(batch, answer.ok(), &counters),
                    },
                    () = gate.wait_abandoned(before) => {
                        unknown(batch, "the leader no longer reaches a majority", &counters);
                    }
                },
            }
            drop(permit);
            backlog.settled(units_in_flight);
            counters.in_flight.fetch_sub(1, Relaxed);
            drop(in_flight);
        });
    }
}

fn refuse(batch: Vec<Proposal>, leader: Option<(MemberId, Member)>) {
    for waiting in batch {
        let _ = waiting.tx.send(Err(ProposeError::NotLeader { leader: leader.clone() }));
    }
}

fn unknown(batch: Vec<Proposal>, why: &'static str, counters: &Counters) {
    counters.proposals_unknown.fetch_add(batch.len() as u64, Relaxed);
    for waiting in batch {
        let _ = waiting.tx.send(Err(ProposeError::Unknown(why)));
    }
}

type Answer = openraft::raft::ClientWriteResult<crate::types::TypeConfig>;

/// Answers the callers of all units in an entry.
fn settle(batch: Vec<Proposal>, answer: Option<Answer>, counters: &Counters) {
    match answer {
        Some(Ok(response)) => {
            let replies = response.data;
            if replies.len() != batch.len() {
                tracing::error!(
                    units = batch.len(),
                    replies = replies.len(),
                    "the number of replies differs from the number of units"
                );
                return unknown(batch, "the replies don't match the units", counters);
            }
            for (waiting, reply) in batch.into_iter().zip(replies) {
                counters.commit_us.record(waiting.since.elapsed().as_micros() as u64);
                let _ = waiting.tx.send(Ok(reply));
            }
        }
        Some(Err(ClientWriteError::ForwardToLeader(forward))) => {
            refuse(batch, forward.leader_id.zip(forward.leader_node));
        }
        Some(Err(ClientWriteError::LogEntryDiscarded(_))) => {
            unknown(batch, "the leader changed before the entry was known to be committed", counters);
        }
        // Neither is a valid answer to a write of data, so the outcome is unknown.
        Some(Err(ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_))) => {
            unknown(batch, "consensus returned an unexpected response", counters);
        }
        None => unknown(batch, "the group stopped before the entry was known to be committed", counters),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use openraft::errors::ForwardToLeader;
    use openraft::raft::ClientWriteResponse;

    fn log_id() -> crate::types::LogId {
        crate::types::LogId::new(crate::types::LeaderId { term: 1, node_id: 1 }, 1)
    }

    fn batch(n: usize) -> (Vec<Proposal>, Vec<oneshot::Receiver<Outcome>>) {
        (0..n)
            .map(|_| {
                let (tx, rx) = oneshot::channel();
                (Proposal { unit: Chain::default(), since: Instant::now(), tx }, rx)
            })
            .unzip()
    }

    fn outcomes(answer: Option<Answer>, n: usize) -> Vec<Outcome> {
        let (batch, rxs) = batch(n);
        settle(batch, answer, &Counters::default());
        rxs.into_iter().map(|mut rx| rx.try_recv().unwrap()).collect()
    }

    #[test]
    fn a_single_unit_leaves_at_once_and_others_are_batched() {
        let backlog = Backlog::default();
        assert!(!backlog.is_due(), "nothing waits");
        backlog.add(10);
        assert!(backlog.is_due(), "nothing is under way");
        backlog.remove(10);
        backlog.units_in_flight.fetch_add(2, SeqCst);
        backlog.add(10);
        assert!(!backlog.is_due(), "one waits, two are under way");
        backlog.add(10);
        assert!(backlog.is_due());
        backlog.remove(10);
        backlog.remove(10);
        backlog.add(LARGE_BYTES as usize);
        assert!(backlog.is_due(), "a large one doesn't wait");
    }

    #[tokio::test]
    async fn waiting_units_leave_when_none_are_in_flight_or_at_the_end() {
        let backlog = Arc::new(Backlog::default());
        backlog.units_in_flight.fetch_add(5, SeqCst);
        backlog.add(1);
        let waiter = tokio::spawn({
            let backlog = backlog.clone();
            async move { backlog.due().await }
        });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished());
        backlog.units_in_flight.fetch_sub(5, SeqCst);
        backlog.wake_if_due();
        assert!(waiter.await.unwrap());

        backlog.units_in_flight.fetch_add(5, SeqCst);
        backlog.end();
        assert!(backlog.due().await, "what waits at the end is still sent");
        backlog.remove(1);
        assert!(!backlog.due().await);
    }

    #[tokio::test]
    async fn units_wait_until_their_runtime_stops_adding_more() {
        let backlog = Arc::new(Backlog::default());
        backlog.add(1);
        backlog.gather(Spawner::current);
        assert!(!backlog.is_due());
        assert!(backlog.due().await);
        backlog.settled(1);
        assert!(!backlog.is_due(), "the clients of the last entry may join");
        backlog.add(LARGE_BYTES as usize);
        assert!(backlog.is_due());
    }

    #[test]
    fn a_runtime_that_ends_holds_nothing_back() {
        let (backlog, runtime) =
            (Arc::new(Backlog::default()), tokio::runtime::Builder::new_current_thread().build().unwrap());
        backlog.add(1);
        runtime.block_on(async { backlog.gather(Spawner::current) });
        drop(runtime);
        assert!(backlog.is_due());
    }

    #[tokio::test]
    async fn only_entries_in_flight_are_abandoned() {
        let gate = Arc::new(Gate::default());
        gate.abandon();
        let before = gate.abandoned.load(SeqCst);
        let in_flight = tokio::spawn({
            let gate = gate.clone();
            async move { gate.wait_abandoned(before).await }
        });
        tokio::task::yield_now().await;
        assert!(!in_flight.is_finished(), "it left after the others were given up");
        gate.abandon();
        in_flight.await.unwrap();
        gate.wait_abandoned(before).await;
    }

    #[test]
    fn an_entry_is_held_back_by_the_gate_or_awaited() {
        let gate = Arc::new(Gate::default());
        let entry = gate.pass().now_or_never().unwrap();
        let _closed = gate.close();
        assert!(gate.drained().now_or_never().is_none(), "it has passed, and may still be appended");
        let mut next = std::pin::pin!(gate.pass());
        assert!(next.as_mut().now_or_never().is_none());
        drop(entry);
        assert!(gate.drained().now_or_never().is_some());
    }

    #[test]
    fn each_unit_gets_its_own_reply() {
        let data = vec![Bytes::from_static(b"a"), Bytes::from_static(b"b")];
        let ok = Ok(ClientWriteResponse { log_id: log_id(), data, membership: None });
        let got: Vec<_> = outcomes(Some(ok), 2).into_iter().map(Result::unwrap).collect();
        assert_eq!(got, [Bytes::from_static(b"a"), Bytes::from_static(b"b")]);
    }

    #[test]
    fn only_a_refusal_before_the_append_proves_that_nothing_happened() {
        let forward = || ForwardToLeader::new(3, Member::default());
        let refused = outcomes(Some(Err(ClientWriteError::ForwardToLeader(forward()))), 1);
        assert!(matches!(&refused[0], Err(ProposeError::NotLeader { leader: Some((3, _)) })));

        let discarded = outcomes(Some(Err(ClientWriteError::LogEntryDiscarded(forward()))), 1);
        assert!(matches!(discarded[0], Err(ProposeError::Unknown(_))));

        assert!(matches!(outcomes(None, 1)[0], Err(ProposeError::Unknown(_))));

        let short = Ok(ClientWriteResponse { log_id: log_id(), data: vec![], membership: None });
        assert!(matches!(outcomes(Some(short), 1)[0], Err(ProposeError::Unknown(_))));
    }
}
