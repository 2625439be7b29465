//! ReadIndex: confirms with a majority that this member leads, and waits until it has applied enough.
//!
//! Callers share rounds. A round begins after all callers that it serves have arrived.
//!
//! openraft matches responses to requests by their log positions. If it took an old response for a new one, a leader
//! that was replaced during a pause would still confirm its leadership. Therefore a majority must also have answered
//! requests that were sent after the round began, counted one by one (`lease.rs`).

use std::sync::Arc;
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::consensus::lease::{LastContact, has_applied_own_entry};
use crate::consensus::state_machine::RaftHandle;
use crate::error::ReadError;
use crate::runtime::{self, Instant, spawn};
use crate::types::{MemberId, Vote, leader_of};

/// Maximum number of concurrent rounds.
const ROUNDS: usize = 4;
/// Maximum number of waiting callers.
const QUEUE: usize = 65_536;

type Outcome = Result<(), ReadError>;

/// What the leader must have applied before a round ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Applied {
    /// All entries that were committed when the round began.
    Committed,
    /// An entry of its own leadership, and so all that earlier leaders have committed. No member applies one of its
    /// later entries before it does, so its state then has all that any client has seen.
    OwnEntry,
}

/// Confirms this member's leadership for reads.
pub(crate) struct Barrier {
    queue: mpsc::Sender<oneshot::Sender<Outcome>>,
}

impl Barrier {
    pub(crate) fn start(
        raft: RaftHandle,
        me: MemberId,
        last_contact: LastContact,
        applied: Applied,
        timeout: Duration,
    ) -> Self {
        let (queue, rx) = mpsc::channel(QUEUE);
        spawn(run(Confirmer { raft, me, last_contact, applied, timeout }, rx));
        Self { queue }
    }

    pub(crate) async fn wait(&self) -> Outcome {
        let (tx, rx) = oneshot::channel();
        self.queue.send(tx).await.map_err(|_| ReadError::Stopped)?;
        rx.await.unwrap_or(Err(ReadError::Stopped))
    }
}

/// Runs rounds.
#[derive(Clone)]
struct Confirmer {
    raft: RaftHandle,
    me: MemberId,
    last_contact: LastContact,
    applied: Applied,
    timeout: Duration,
}

async fn run(confirmer: Confirmer, mut queue: mpsc::Receiver<oneshot::Sender<Outcome>>) {
    let rounds = Arc::new(Semaphore::new(ROUNDS));
    loop {
        let Ok(reservation) = rounds.clone().acquire_owned().await else { return };
        let Some(first) = queue.recv().await else { return };
        let mut callers = vec![first];
        while let Ok(caller) = queue.try_recv() {
            callers.push(caller);
        }
        let confirmer = confirmer.clone();
        spawn(async move {
            let outcome = confirmer.round().await;
            for caller in callers {
                let _ = caller.send(outcome.clone());
            }
            drop(reservation);
        });
    }
}

impl Confirmer {
    async fn round(&self) -> Outcome {
        let began = Instant::now();
        let vote = self.raft.metrics().borrow_watched().vote;
        let asked = async {
            match self.applied {
                Applied::Committed => self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.map(drop),
                Applied::OwnEntry => self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await.map(drop),
            }
        };
        match tokio::time::timeout(self.timeout, asked).await {
            Err(_) => Err(ReadError::NoQuorum),
            Ok(Ok(())) => self.confirmed(vote, began).await,
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Err(ReadError::NotLeader { leader: leader_of(&forward) })
            }
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) => Err(ReadError::NoQuorum),
            Ok(Err(RaftError::Fatal(_))) => Err(ReadError::Stopped),
        }
    }

    /// Waits until a majority has answered requests that were sent after `began`, all in the same term. Usually it
    /// already has.
    async fn confirmed(&self, vote: Vote, began: Instant) -> Outcome {
        let mut metrics = self.raft.metrics();
        loop {
            let answered = self.last_contact.answered.next();
            {
                let now = metrics.borrow_watched();
                if now.vote != vote || !now.state.is_leader() {
                    return Err(ReadError::NotLeader { leader: None });
                }
                let configs = now.membership_config.membership().get_joint_config();
                let has_majority = self.last_contact.by_majorities(configs, self.me, &vote) >= Some(began);
                if has_majority && (self.applied == Applied::Committed || has_applied_own_entry(&now)) {
                    return Ok(());
                }
            }
            tokio::select! {
                biased;
                () = runtime::sleep(self.timeout.saturating_sub(began.elapsed())) => return Err(ReadError::NoQuorum),
                () = answered => {}
                changed = metrics.changed() => changed.map_err(|_| ReadError::Stopped)?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite_tests::in_memory;
    use crate::{Member, Start};

    /// The group has one voter, so openraft confirms each round at once. This round runs as another member, which
    /// depends on the voter's answers.
    #[tokio::test]
    async fn answers_to_earlier_requests_do_not_confirm_a_round() {
        let (_node, group) = in_memory(1, Start::Bootstrap(Member::default())).await;
        while group.read_index().await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let (raft, last_contact) = (group.handle.replica().unwrap().consensus.raft.clone(), LastContact::default());
        let vote = raft.metrics().borrow_watched().vote;
        let timeout = Duration::from_millis(50);
        let confirmer =
            Confirmer { raft, me: 2, last_contact: last_contact.clone(), applied: Applied::OwnEntry, timeout };
        assert!(matches!(confirmer.round().await, Err(ReadError::NoQuorum)), "no member has answered");
        // This request was sent before the round started, so its answer must not count.
        last_contact.record(1, vote, Instant::now(), Duration::ZERO);
        assert!(matches!(confirmer.round().await, Err(ReadError::NoQuorum)), "an old answer was accepted");
        // This request was sent during the round.
        last_contact.record(1, vote, Instant::now() + Duration::from_secs(60), Duration::ZERO);
        confirmer.round().await.unwrap();
    }
}
