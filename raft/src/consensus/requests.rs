//! Answers the requests that other members send to this group: entries, votes, transfers and snapshots.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use openraft::raft::{VoteRequest, VoteResponse};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use quorate_storage::wal::GroupLog;
use tokio::sync::mpsc;

use crate::api::{BoxFuture, MemoryLimit, StateMachine};
use crate::codec::rpc::{Append, AppendAnswer, Terms, put_append_answer, put_vote_response};
use crate::codec::snapshot::Begin;
use crate::consensus::activity::Activity;
use crate::consensus::catch_up::CatchUp;
use crate::consensus::disk_watch::{DiskWatch, HANGS};
use crate::consensus::fork::Fork;
use crate::consensus::held_log::HeldLog;
use crate::consensus::lease::Lease;
use crate::consensus::log_store::{committed_in, write_ahead};
use crate::consensus::promise::{BOUND, Promise};
use crate::consensus::receive_snapshot::SnapshotReceiver;
use crate::consensus::state_machine::{RaftHandle, StateMachineAdapter};
use crate::consensus::successor::Successor;
use crate::consensus::unsynced::Unsynced;
use crate::runtime::Instant;
use crate::runtime::branch::rare;
use crate::transport::{Answers, Election, Frame, RequestHandler, RoundTrips, code};
use crate::types::{Data, LogId, Payload, TypeConfig};

/// Enough to answer a heartbeat, which needs no disk.
const APPEND_GRACE: Duration = Duration::from_millis(500);
/// A snapshot may itself keep a slow disk busy, and so would the next one.
const SNAPSHOT_GRACE: Duration = Duration::from_secs(10);

pub(crate) struct Requests {
    pub(crate) raft: RaftHandle,
    pub(crate) log: GroupLog,
    pub(crate) machine: Arc<dyn StateMachine>,
    pub(crate) disk: Arc<DiskWatch>,
    pub(crate) promise: Arc<Promise>,
    pub(crate) held_log: Arc<HeldLog>,
    pub(crate) unsynced: Arc<Unsynced>,
    pub(crate) fork: Arc<Fork>,
    pub(crate) adapter: StateMachineAdapter,
    pub(crate) lease: Arc<Lease>,
    pub(crate) round_trips: RoundTrips,
    pub(crate) activity: Arc<Activity>,
    pub(crate) catch_up: Arc<CatchUp>,
    pub(crate) successor: Arc<Successor>,
    pub(crate) snapshots: SnapshotReceiver,
}

/// The positions in the leader's log that a request names.
fn log_ids(request: &Append) -> impl Iterator<Item = LogId> {
    let entries = request.entries.iter().map(|entry| entry.log_id);
    request.prev_log_id.into_iter().chain(request.leader_commit).chain(entries)
}

impl Requests {
    /// The last entry that this replica knows to be committed.
    fn committed(&self) -> Option<LogId> {
        committed_in(&self.log).ok().flatten().max(self.adapter.last_applied())
    }

    /// Answers a request without entries. openraft answers none while it installs a snapshot, but the leader may need
    /// this member for its lease. So this gives the same answer as soon as openraft's state allows it.
    async fn heartbeat(&self, request: Append) -> Result<AppendAnswer, String> {
        let vote = request.vote;
        let last = request.prev_log_id;
        let arrived = Instant::now();
        let is_confirmed = async {
            // The contact has renewed this member's promise not to vote for another leader.
            let follows = self.raft.with_raft_state(move |state| {
                *state.vote_ref() == vote
                    && state.last_leader_contact() >= Some(arrived)
                    && state.local_committed() >= last.as_ref()
            });
            let mut on_disk = self.raft.watch_log_progress();
            let is_on_disk =
                on_disk.wait_until(|to| to.as_ref().is_some_and(|to| to.vote == vote && to.last_log_id >= last));
            follows.await.unwrap_or(false) && is_on_disk.await.is_ok()
        };
        tokio::select! {
            biased;
            answer = self.raft.append_entries(request) => answer.map_err(|fatal| fatal.to_string()),
            true = is_confirmed => Ok(Ok(last)),
        }
    }

    async fn append_all(&self, mut requests: mpsc::Receiver<Append>, answers: &Answers) {
        // All requests of a stream belong to one leadership.
        let mut first = requests.recv().await;
        let Some(leader) = first.as_ref().map(|request| request.vote) else { return };
        let terms = || {
            let round_trip = answers.may_promise_briefly().then(|| (self.round_trips)(leader.leader_id().node_id));
            Terms { promise: self.promise.give(leader, round_trip), syncs: self.unsynced.is_empty() }
        };

        // Only the entries of earlier leaders can be a fork, so one look at the commit position is enough.
        let committed = self.committed();
        let fork = self.fork.clone();
        if first.as_ref().is_some_and(|request| fork.rejects(committed, log_ids(request), answers)) {
            return;
        }

        // Returns whether the stream goes on.
        let answer = |answer: Result<AppendAnswer, String>| match answer {
            Ok(answer) => {
                answers.reply(|out| put_append_answer(out, &answer, answers.may_state_terms().then(terms)))
                    && answer.is_ok()
            }
            Err(reason) => {
                answers.fail(code::RAFT, &reason);
                false
            }
        };
        if let Some(request) = first.take_if(|request| request.entries.is_empty())
            && !answer(self.heartbeat(request).await)
        {
            return;
        }
        let state =
            (first, requests, self.log.clone(), self.machine.clone(), self.held_log.clone(), fork, answers.clone());
        let input = futures_util::stream::unfold(state, move |state| async move {
            let (first, mut requests, log, machine, held_log, fork, answers) = state;
            let request = match first {
                Some(request) => request,
                None => requests.recv().await?,
            };
            if fork.rejects(committed, log_ids(&request), &answers) {
                return None;
            }
            // Heartbeats go on: they take next to nothing.
            if !request.entries.is_empty() && !log.has_reserve() {
                // This ends the stream: later requests can't be accepted without this one.
                answers.fail(code::NO_ROOM, "the disk of this member has no room for the log");
                return None;
            }
            // Each group has its own window, so together they could queue more than the member holds.
            let most_queued = machine.memory_limit().and_then(MemoryLimit::most_queued_bytes);
            if !request.entries.is_empty() && most_queued.is_some_and(|most| log.queued_bytes() > most) {
                answers.fail(code::BUSY, "this member is short of memory, and its disk is behind");
                return None;
            }
            if let Some(Payload::Normal(Data::App(data))) = request.entries.last().map(|entry| &entry.payload) {
                write_ahead(&log, data).await;
            }
            if !request.entries.is_empty() {
                held_log.admit(request.vote).await;
            }
            Some((request, (None, requests, log, machine, held_log, fork, answers)))
        });
        let mut output = std::pin::pin!(self.raft.stream_append(input));
        while let Some(next) = output.next().await {
            if !answer(next.map_err(|fatal| fatal.to_string())) {
                return;
            }
        }
    }

    async fn vote(&self, mut request: VoteRequest<TypeConfig>) -> Result<VoteResponse<TypeConfig>, String> {
        // openraft ignores the lease of exactly this leader, as if that had named the candidate.
        request.leadership_transfer_from = self.promise.consented();
        let response = match request.leadership_transfer_from {
            Some(_) => self.promise.withdrawn(&self.raft, self.raft.vote(request)).await,
            None => self.raft.vote(request).await,
        };

        // A higher term can have deposed this member within its own lease, for which it was a part of the majority.
        let response = response.map_err(|error| error.to_string())?;
        if response.vote_granted {
            self.lease.revoke(response.vote.leader_id().term);
        }
        Ok(response)
    }

    /// Fails a stream of entries or a snapshot once the disk has hung for `grace` longer. The leader would keep its log
    /// for it.
    async fn unless_disk_hangs(&self, grace: Duration, answers: &Answers, work: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = work => {}
            () = rare(self.disk.until_it_hangs(grace)) => {
                answers.fail(code::DISK_HANGS, HANGS);
            }
        }
    }
}

impl RequestHandler for Requests {
    fn append_arrived(&self, request: &Append, answers: &Answers) {
        if !answers.may_state_terms() {
            self.promise.renew_assumed();
        }
        self.activity.hear(request.vote.leader_id().term);
        self.catch_up.leader_committed(&request.vote, request.leader_commit.as_ref());
    }

    fn stream_opened(&self, first: &Append, run: u128) {
        self.activity.set_run_of(first.vote, run);
    }

    fn append(self: Arc<Self>, requests: mpsc::Receiver<Append>, answers: Answers) -> BoxFuture<()> {
        Box::pin(
            async move { self.unless_disk_hangs(APPEND_GRACE, &answers, self.append_all(requests, &answers)).await },
        )
    }

    fn elect(self: Arc<Self>, request: Election, answers: Answers) -> BoxFuture<()> {
        Box::pin(async move {
            // The sender lacks a heartbeat.
            self.activity.request();
            let outcome = match request {
                Election::PreVote(_) if self.activity.has_leader() => {
                    answers.fail(code::GUARD, "the leader is alive");
                    return;
                }
                Election::PreVote(_) if self.promise.binds() => {
                    answers.fail(code::GUARD, BOUND);
                    return;
                }
                Election::PreVote(request) => {
                    self.raft.pre_vote(request).await.map(Some).map_err(|error| error.to_string())
                }
                Election::Vote(request) => {
                    #[cfg(madsim)]
                    if mutants::on(Mutant::StaleTransferVoteAccepted) && request.leadership_transfer_from.is_some() {
                        let leader = self.raft.with_raft_state(|state| *state.vote_ref()).await.ok();
                        let _ = self.raft.vote(VoteRequest { leadership_transfer_from: leader, ..request }).await;
                    }
                    let request = self.successor.without_mark(request).await;
                    if self.promise.binds() && !self.successor.is_named(&request, self.activity.heard_term()) {
                        answers.fail(code::GUARD, BOUND);
                        return;
                    }
                    self.vote(request).await.map(Some)
                }
                Election::Transfer(request) => {
                    let term = request.from_leader().leader_id().term;
                    let successor = *request.to_node_id();
                    match self.raft.handle_transfer_leader(request).await {
                        Ok(Ok(())) => {
                            self.successor.name(term, successor);
                            Ok(None)
                        }
                        Ok(Err(error)) => Err(error.to_string()),
                        Err(fatal) => Err(fatal.to_string()),
                    }
                }
            };
            match outcome {
                Ok(Some(response)) => answers.reply(|out| put_vote_response(out, &response)),
                Ok(None) => answers.reply(|_| {}),
                Err(reason) => answers.fail(code::RAFT, &reason),
            };
        })
    }

    fn snapshot(self: Arc<Self>, begin: Begin, frames: mpsc::Receiver<Frame>, answers: Answers) -> BoxFuture<()> {
        Box::pin(async move {
            if self.disk.hangs() {
                answers.fail(code::DISK_HANGS, HANGS);
                return;
            }
            if self.fork.rejects(self.committed(), begin.last_log_id, &answers) {
                return;
            }
            self.unless_disk_hangs(SNAPSHOT_GRACE, &answers, self.snapshots.receive(begin, frames, answers.clone()))
                .await;
        })
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use quorate_storage::memdisk::MemDisk;
    use quorate_storage::wal::{Wal, WalConfig, WalDriver};

    use super::*;
    use crate::consensus::state_machine::{Snapshot, SnapshotData};
    use crate::suite_tests::{Nothing, entries, in_memory, in_memory_with};
    use crate::types::SnapshotMeta;
    use crate::{Member, Start};

    const LONG: Duration = Duration::from_secs(30);

    /// Lets the log write until `work` is done. At other times nothing reaches the disk.
    async fn with_disk<T>(driver: &mut WalDriver, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            driver.run_once();
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = tokio::task::yield_now() => {}
            }
        }
    }

    #[tokio::test]
    async fn heartbeats_do_not_wait_for_entries_that_are_not_on_disk() {
        let disk = Arc::new(MemDisk::new());
        let (wal, mut driver, _) =
            Wal::open_manual(disk.clone(), "/data/wal".as_ref(), WalConfig::default(), Box::new(|| {})).unwrap();
        let opened = in_memory_with(disk, wal, 2, Start::Open(Member::default()));
        let (_node, group) = with_disk(&mut driver, opened).await;
        let requests = &group.handle.replica().unwrap().consensus.requests;
        with_disk(&mut driver, requests.raft.append_entries(entries(0..3))).await.unwrap().unwrap();

        let mut append = pin!(requests.raft.append_entries(entries(3..4)));
        assert!(append.as_mut().now_or_never().is_none());
        // This request would confirm the new entry.
        let mut too_early = pin!(requests.heartbeat(entries(4..4)));
        assert!(too_early.as_mut().now_or_never().is_none());
        let heartbeat = entries(3..3);
        let last = heartbeat.prev_log_id;
        let answer = tokio::time::timeout(LONG, requests.heartbeat(heartbeat)).await;
        assert_eq!(answer.expect("an answer without the disk").unwrap(), Ok(last));
        assert!(append.as_mut().now_or_never().is_none() && too_early.as_mut().now_or_never().is_none());

        with_disk(&mut driver, append).await.unwrap().unwrap();
        assert_eq!(with_disk(&mut driver, too_early).await.unwrap(), Ok(entries(4..4).prev_log_id));
        let unknown = with_disk(&mut driver, requests.heartbeat(entries(9..9))).await.unwrap();
        assert!(unknown.is_err(), "this member lacks the entry before");
    }

    #[tokio::test]
    async fn heartbeats_do_not_wait_until_a_snapshot_is_installed() {
        let (_node, group) = in_memory(2, Start::Open(Member::default())).await;
        let consensus = &group.handle.replica().unwrap().consensus;
        consensus.raft.append_entries(entries(0..3)).await.unwrap().unwrap();

        let slow_disk = consensus.machine.checkpoints().contents.lock().await;
        let meta = SnapshotMeta { last_log_id: entries(9..9).prev_log_id, ..consensus.machine.applied().meta() };
        let snapshot = Snapshot { meta, snapshot: SnapshotData::received(Arc::new(Nothing), Default::default(), 1) };
        let mut install = pin!(consensus.raft.install_full_snapshot(entries(0..0).vote, snapshot));
        assert!(install.as_mut().now_or_never().is_none());
        for heartbeat in [entries(0..0), entries(3..3)] {
            let last = heartbeat.prev_log_id;
            let answer = tokio::time::timeout(LONG, consensus.requests.heartbeat(heartbeat)).await;
            assert_eq!(answer.expect("an answer during the installation").unwrap(), Ok(last));
        }
        assert!(install.as_mut().now_or_never().is_none());
        drop(slow_disk);
        install.await.unwrap();
    }
}
