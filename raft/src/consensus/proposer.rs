//! Turns the units of a leader's clients into log entries, and returns each unit's result to its caller.
//!
//! [`Proposer::propose`] adds a unit to the backlog (`backlog.rs`), which decides when the next entry is due. One task
//! for each group, the [`Worker`], then passes the gate (`gate.rs`), encodes the waiting units as one entry, and hands
//! that to openraft. It does not wait for the commit, so several entries are *in flight*. openraft answers once this
//! member has applied an entry, with a reply for each unit.
//!
//! A caller gets one of these results:
//!
//! | what happened | result | the unit |
//! |---|---|---|
//! | the entry was applied | its reply | has run |
//! | the backlog has rejected the unit | `TooLarge`, `Overloaded` or `Stopped` | has not run |
//! | this member does not lead, or openraft answered `ForwardToLeader`, which it does only before it appends | `NotLeader` | has not run |
//! | a later leader removed the entry, and the log proves that it is lost (`discarded.rs`) | `NotLeader` | has not run |
//! | openraft had stopped before it got the entry | `Stopped` | has not run |
//! | anything else | `Unknown` | may have run |
//!
//! Invariant: a caller hears that its unit has not run only if that is certain, because the executor then retries the
//! unit.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use openraft::errors::{ClientWriteError, ForwardToLeader};
use openraft::impls::ProgressResponder;
use openraft::type_config::alias::OneshotReceiverOf;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use quorate_storage::wal::GroupLog;

use crate::api::{BoxFuture, StateMachine};
use crate::chain::Chain;
use crate::config::Limits;
use crate::consensus::backlog::{Backlog, Outcome, Proposal, Sent};
use crate::consensus::discarded::last_possible_index;
use crate::consensus::gate::{Gate, InFlight};
use crate::consensus::log_store::write_ahead;
use crate::consensus::state_machine::{RaftHandle, StateMachineAdapter};
use crate::counters::Counters;
use crate::cpu_shortage::EntryInterval;
use crate::error::ProposeError;
use crate::runtime::{Instant, copying, spawn};
use crate::types::{Data, Member, MemberId, TypeConfig, leader_of};

/// openraft's answer to a proposed entry.
type Answer = openraft::raft::ClientWriteResult<TypeConfig>;

/// The handle through which callers propose units to one group. Dropping it ends its [`Worker`], after the last answer.
pub(crate) struct Proposer {
    backlog: Arc<Backlog>,
    /// While another task keeps it closed, waiting units stay in the backlog.
    gate: Arc<Gate>,
}

impl Proposer {
    /// Starts the group's [`Worker`].
    pub(crate) fn start(
        raft: RaftHandle,
        machine: Arc<dyn StateMachine>,
        adapter: StateMachineAdapter,
        log: GroupLog,
        limits: &Limits,
        interval: Arc<EntryInterval>,
        counters: Arc<Counters>,
    ) -> Self {
        let gate = Arc::new(Gate::default());
        let backlog = Backlog::new(limits, interval);
        spawn(Worker { raft, machine, adapter, log, counters, gate: gate.clone(), backlog: backlog.clone() }.run());
        Self { backlog, gate }
    }

    /// Returns the number of units that wait for an entry.
    pub(crate) fn waiting(&self) -> u64 {
        self.backlog.len() as u64
    }

    /// Returns the gate, with which other tasks hold new entries back.
    pub(crate) fn gate(&self) -> &Arc<Gate> {
        &self.gate
    }

    /// Answers the callers of all entries in flight that the outcome is unknown. A member calls this when it is cut off
    /// from the majority, because it may then never learn whether these entries are committed.
    pub(crate) fn abandon(&self) {
        self.gate.abandon();
    }

    /// Queues a unit, and waits for its reply. If the caller stops waiting before the unit is in an entry, the unit
    /// does not run.
    pub(crate) async fn propose(&self, unit: Chain) -> Outcome {
        let outcome = self.backlog.add(unit)?;

        // The worker answers every unit unless the group stops.
        outcome.await.unwrap_or(Err(ProposeError::Unknown("the group stopped before it responded")))
    }
}

impl Drop for Proposer {
    fn drop(&mut self) {
        self.backlog.close();
    }
}

/// The one task that proposes all entries of a group, and waits for their answers.
struct Worker {
    raft: RaftHandle,
    /// The application's state machine, which encodes the entries.
    machine: Arc<dyn StateMachine>,
    /// openraft's side of the state machine, which knows the applied index.
    adapter: StateMachineAdapter,
    log: GroupLog,
    counters: Arc<Counters>,
    gate: Arc<Gate>,
    backlog: Arc<Backlog>,
}

impl Drop for Worker {
    /// The task can end with its runtime. The callers of waiting units must not wait forever then.
    fn drop(&mut self) {
        self.backlog.discard();
    }
}

/// An entry whose callers have no answer yet.
struct Proposed {
    /// The callers, in the order of their units in the entry.
    batch: Vec<Proposal>,
    answer: OneshotReceiverOf<TypeConfig, Answer>,
    /// The value of [`Gate::abandonments`] before the entry was encoded. Once that count differs, the entry is
    /// abandoned.
    abandonments: u64,
    /// The highest index that is known to be applied, and to lie before this entry. openraft does not report the
    /// entry's own index.
    applied_before: u64,
    /// Once openraft has discarded the entry: the search for the last index at which it may have been committed anyway.
    search: Option<BoxFuture<Option<u64>>>,
    /// Count the entry as in flight: in the backlog, at the gate, and in the member's memory limit.
    _sent: Sent,
    _in_flight: InFlight,
    _claim: MemoryClaim,
}

/// Counts an entry in [`MemoryLimit::entries_in_flight`](crate::MemoryLimit::entries_in_flight) until it is dropped.
struct MemoryClaim(Arc<dyn StateMachine>);

impl MemoryClaim {
    fn new(machine: Arc<dyn StateMachine>) -> Self {
        if let Some(limit) = machine.memory_limit() {
            limit.entries_in_flight().fetch_add(1, Relaxed);
        }
        Self(machine)
    }
}

impl Drop for MemoryClaim {
    fn drop(&mut self) {
        if let Some(limit) = self.0.memory_limit() {
            limit.entries_in_flight().fetch_sub(1, Relaxed);
        }
    }
}

impl Proposed {
    /// Polls openraft's answer. `None` means that the group has stopped without one.
    ///
    /// openraft *discards* an entry when a later leader overwrites it. Another member may still commit its copy
    /// (dissertation, figure 3.7), so the answer then waits for a search in the log.
    fn poll_answer(&mut self, raft: &RaftHandle, cx: &mut Context<'_>) -> Poll<Option<Answer>> {
        let search = match &mut self.search {
            Some(search) => search,
            None => match ready!(self.answer.poll_unpin(cx)).ok() {
                Some(Err(ClientWriteError::LogEntryDiscarded(_))) => {
                    self.search.insert(Box::pin(last_possible_index(raft.clone(), self.applied_before)))
                }
                answer => return Poll::Ready(answer),
            },
        };

        // The search returns `applied_before` if no later index can hold the entry.
        let is_lost = ready!(search.poll_unpin(cx)).is_some_and(|last| last <= self.applied_before);
        #[cfg(madsim)]
        let is_lost = is_lost && !mutants::on(Mutant::DiscardedStaysUnknown);

        // A lost entry has had no effect, like one that openraft has refused. So its callers may retry.
        let error = if is_lost {
            ClientWriteError::ForwardToLeader(ForwardToLeader::empty())
        } else {
            ClientWriteError::LogEntryDiscarded(ForwardToLeader::empty())
        };
        Poll::Ready(Some(Err(error)))
    }
}

impl Worker {
    /// Proposes entries until the backlog is closed and empty.
    async fn run(self) {
        let mut proposed = Vec::new();
        loop {
            // Answers must be collected during the wait, because the next entry may be due only after them.
            let mut next = std::pin::pin!(self.next_entry());
            let next = poll_fn(|cx| {
                let _ = self.poll_answers(&mut proposed, cx);
                next.poll_unpin(cx)
            });
            let Some(entry) = next.await else { break };
            proposed.push(entry);
        }

        // No entry follows, but the callers of the last ones still wait.
        poll_fn(|cx| self.poll_answers(&mut proposed, cx)).await;
    }

    /// Waits until an entry is due, and hands it to openraft. Returns `None` once the backlog is closed and empty.
    async fn next_entry(&self) -> Option<Proposed> {
        while self.backlog.due().await {
            let in_flight = self.gate.pass().await;
            let (mut batch, sent) = self.backlog.take();

            // A batch is empty if its callers have gone. A follower could leave the refusal to openraft, but this is
            // cheaper.
            if batch.is_empty() || !self.raft.is_leader() {
                refuse(batch, None);
                continue;
            }
            self.counters.batch_units.record(batch.len() as u64);
            self.counters.proposals.fetch_add(batch.len() as u64, Relaxed);

            // An abandonment during the encoding, which can take long, must cover this entry too.
            let abandonments = self.gate.abandonments();
            let (responder, answer) = ProgressResponder::complete_only();
            let entry = self.encode(&mut batch).await;
            let claim = MemoryClaim::new(self.machine.clone());
            let applied_before = self.adapter.applied_index().unwrap_or(0);

            // `client_write_ff` ("fire and forget") only queues the entry. Its result comes through the responder.
            if let Some(entry) = entry
                && self.raft.client_write_ff(Data::App(entry), Some(responder)).await.is_ok()
            {
                self.counters.in_flight.fetch_add(1, Relaxed);
                return Some(Proposed {
                    batch,
                    answer,
                    abandonments,
                    applied_before,
                    search: None,
                    _sent: sent,
                    _in_flight: in_flight,
                    _claim: claim,
                });
            }

            // openraft or the runtime has stopped, and nothing was appended.
            for waiting in batch {
                let _ = waiting.tx.send(Err(ProposeError::Stopped));
            }
        }
        None
    }

    /// Answers the callers of each entry that has a result or was abandoned, and removes it from `proposed`. Ready once
    /// none is left.
    fn poll_answers(&self, proposed: &mut Vec<Proposed>, cx: &mut Context<'_>) -> Poll<()> {
        // Registering before the read ensures that no abandonment is missed.
        self.gate.wake_on_abandon(cx.waker());
        let abandonments = self.gate.abandonments();

        let mut last_applied = 0;
        proposed.retain_mut(|entry| {
            // `proposed` is in the order of the log, so this entry lies after each earlier one that was applied. If it
            // is discarded, the search for it can begin there.
            entry.applied_before = entry.applied_before.max(last_applied);
            let answer = entry.poll_answer(&self.raft, cx);
            if let Poll::Ready(Some(Ok(response))) = &answer {
                last_applied = response.log_id.index;
                // Otherwise the search for a discarded entry could miss it, and its units would run twice.
                debug_assert!(
                    entry.applied_before < last_applied,
                    "invariant: entry {last_applied} lies after entry {}, which was applied before it",
                    entry.applied_before
                );
            }

            let is_abandoned = entry.abandonments != abandonments;
            if answer.is_pending() && !is_abandoned {
                return true;
            }

            self.counters.in_flight.fetch_sub(1, Relaxed);
            let batch = std::mem::take(&mut entry.batch);
            match answer {
                Poll::Pending => unknown(batch, "the leader no longer reaches a majority", &self.counters),
                Poll::Ready(answer) => self.deliver(batch, answer),
            }
            false
        });

        if proposed.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Answers the callers of an entry with [`settle`]. If there are several, that runs as one task on their runtime,
    /// because each reply from this thread would take a system call to wake their thread.
    #[inline]
    fn deliver(&self, batch: Vec<Proposal>, answer: Option<Answer>) {
        if batch.len() > 1
            && let Some(runtime) = self.backlog.callers_runtime()
        {
            let counters = self.counters.clone();
            runtime.spawn(async move { settle(batch, answer, &counters) });
        } else {
            settle(batch, answer, &self.counters);
        }
    }

    /// Encodes the units of a batch as one entry. Returns `None` if the runtime is stopping.
    async fn encode(&self, batch: &mut [Proposal]) -> Option<Bytes> {
        let bytes = batch.iter().map(|one| one.unit.size()).sum();
        // The batch lives until the answer. Taking its units out frees them before the entry is applied.
        let units: Vec<Chain> = batch.iter_mut().map(|one| std::mem::take(&mut one.unit)).collect();

        let encode = move |machine: &Arc<dyn StateMachine>| {
            let mut entry = BytesMut::new();
            let is_one_unit_in_pieces = units.len() == 1 && !units[0].rest.is_empty();
            if is_one_unit_in_pieces {
                // A large value comes in pieces. Joining them first would copy it twice.
                machine.encode_chain(&units[0], &mut entry);
            } else {
                let whole = |unit: Chain| if unit.rest.is_empty() { unit.first } else { unit.joined() };
                machine.encode_batch(&units.into_iter().map(whole).collect::<Vec<_>>(), &mut entry);
            }
            entry.freeze()
        };
        // `copying` moves a large copy to another thread, so that it delays no heartbeat.
        let entry = copying(bytes, &self.machine, encode).await.ok()?;
        self.counters.batch_bytes.record(entry.len() as u64);

        // A large entry goes to the disk in advance, so that it does not hold up the log, which all groups share.
        write_ahead(&self.log, &entry).await;
        Some(entry)
    }
}

/// Answers the callers that their units have not run, and who leads, if that is known.
fn refuse(batch: Vec<Proposal>, leader: Option<(MemberId, Member)>) {
    for waiting in batch {
        let _ = waiting.tx.send(Err(ProposeError::NotLeader { leader: leader.clone() }));
    }
}

/// Answers the callers that their units may or may not have run.
fn unknown(batch: Vec<Proposal>, why: &'static str, counters: &Counters) {
    counters.proposals_unknown.fetch_add(batch.len() as u64, Relaxed);
    for waiting in batch {
        let _ = waiting.tx.send(Err(ProposeError::Unknown(why)));
    }
}

/// Turns openraft's answer to an entry into the result of each of its units. `None`: the group has stopped without an
/// answer.
fn settle(batch: Vec<Proposal>, answer: Option<Answer>, counters: &Counters) {
    match answer {
        Some(Ok(response)) => {
            let replies = response.data;

            // A replica with a damaged state passes over an entry without running it. The intact replicas do run it.
            if replies.is_empty() {
                return unknown(batch, "the leader's data was damaged, so it has no reply", counters);
            }
            if replies.len() != batch.len() {
                tracing::error!(
                    units = batch.len(),
                    replies = replies.len(),
                    "the number of replies differs from the number of units"
                );
                return unknown(batch, "the replies don't match the units", counters);
            }

            let now = Instant::now();
            for (waiting, reply) in batch.into_iter().zip(replies) {
                counters.commit_us.record((now - waiting.since).as_micros() as u64);
                let _ = waiting.tx.send(Ok(reply));
            }
        }
        Some(Err(ClientWriteError::ForwardToLeader(forward))) => {
            refuse(batch, leader_of(&forward));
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
    use openraft::raft::ClientWriteResponse;
    use tokio::sync::oneshot;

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
    fn each_unit_gets_its_own_reply() {
        let data = vec![Bytes::from_static(b"a"), Bytes::from_static(b"b")];
        let ok = Ok(ClientWriteResponse { log_id: log_id(), data, membership: None });
        let got: Vec<_> = outcomes(Some(ok), 2).into_iter().map(Result::unwrap).collect();
        assert_eq!(got, [Bytes::from_static(b"a"), Bytes::from_static(b"b")]);
    }

    #[test]
    fn only_a_refusal_before_the_append_proves_that_nothing_happened() {
        let forward = || ForwardToLeader::new(3, Arc::default());
        let refused = outcomes(Some(Err(ClientWriteError::ForwardToLeader(forward()))), 1);
        assert!(matches!(&refused[0], Err(ProposeError::NotLeader { leader: Some((3, _)) })));

        let discarded = outcomes(Some(Err(ClientWriteError::LogEntryDiscarded(forward()))), 1);
        assert!(matches!(discarded[0], Err(ProposeError::Unknown(_))));

        assert!(matches!(outcomes(None, 1)[0], Err(ProposeError::Unknown(_))));

        let short = Ok(ClientWriteResponse { log_id: log_id(), data: vec![], membership: None });
        assert!(matches!(outcomes(Some(short), 1)[0], Err(ProposeError::Unknown(_))));
    }
}
