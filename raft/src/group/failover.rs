//! Replaces a leader that seems to be gone, without waiting for openraft's timeouts.
//!
//! Each voter that suspects the leader *canvasses* the others. Those that suspect it too agree, and name their logs. With a majority, the
//! best of them starts an election, so no random wait is needed. Safety rests on `consensus/promise.rs` alone: a wrong suspicion costs
//! only an election. Whatever fails here, openraft's own election follows.

use std::cmp::Reverse;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::join_all;
#[cfg(madsim)]
use quorate_storage::mutants::Mutant;
use tokio::time::{sleep, timeout};

use super::majority::no_majority;
use super::messages::{Request, outcome};
use super::replica::Replica;
use crate::codec::wire::{Reader, put_bool, put_maybe_log_id};
use crate::services::GROUPS;
use crate::types::{LogId, MemberId, Metrics, Vote};

/// How often a voter canvasses for one suspicion. Each round lets one more of the best candidates stand.
const ROUNDS: usize = 3;

/// A voter that agrees.
#[derive(Clone, Copy)]
struct Supporter {
    id: MemberId,
    last_entry: Option<LogId>,
    stands_back: bool,
}

impl Supporter {
    fn encode(self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(outcome::DONE);
        put_maybe_log_id(&mut out, self.last_entry.as_ref());
        put_bool(&mut out, self.stands_back);
        out.freeze()
    }

    fn decode(id: MemberId, answer: Bytes) -> Option<Self> {
        let mut reader = Reader(answer);
        reader.u8().ok().filter(|code| *code == outcome::DONE)?;
        Some(Self { id, last_entry: reader.maybe_log_id().ok()?, stands_back: reader.bool().ok()? })
    }
}

impl Replica {
    /// Never returns.
    pub(super) async fn replace_lost_leaders(&self) {
        let mut suspicion = Box::pin(self.transport.suspicion().next());
        loop {
            suspicion.await;
            suspicion = Box::pin(self.transport.suspicion().next());

            let leader = self.consensus.metrics().vote;
            if self.suspects(leader) {
                #[cfg(madsim)]
                self.consensus.requests.promise.forget_if(Mutant::RefusalTakenAsProof);
                let has_stood = Box::pin(self.campaign(leader)).await.is_some();
                tracing::debug!(group = self.id, %leader, has_stood, "the leader seemed to be gone");
            }
        }
    }

    fn suspects(&self, leader: Vote) -> bool {
        self.consensus.requests.promise.is_short_to(leader) && self.transport.suspects(leader.leader_id().node_id)
    }

    /// How much later than this member another one may suspect the leader.
    fn patience(&self) -> Duration {
        self.silence.unwrap_or_default() / 2
    }

    async fn campaign(&self, leader: Vote) -> Option<()> {
        // No election is possible earlier, and by then the last entries have reached all logs.
        self.consensus.requests.promise.outlast().await;

        for round in 0..ROUNDS {
            let (own, metrics) = (self.support(leader).await?, self.consensus.metrics());
            let others = metrics.membership_config.voter_ids().map(|id| self.canvass(id, leader));
            let supporters = join_all(Vec::from_iter(others)).await.into_iter().flatten().chain([own]);

            if self.candidates(&metrics, supporters.collect()).iter().take(round + 1).any(|one| one.id == own.id) {
                return self.stand(leader).await;
            }
            sleep(self.patience()).await;
        }
        None
    }

    async fn canvass(&self, id: MemberId, leader: Vote) -> Option<Supporter> {
        if !self.transport.is_connected(id) || self.transport.suspects(id) {
            return None;
        }
        let time = self.patience() + 4 * self.transport.round_trip(id);
        Supporter::decode(
            id,
            self.transport.call(id, GROUPS, Request::Replace(leader).encode(self.id), 2 * time).await.ok()?,
        )
    }

    /// Answers [`Request::Replace`].
    pub(super) async fn answer_canvass(&self, leader: Vote) -> Bytes {
        let _ = timeout(self.patience(), self.transport.suspicion().until(|| self.suspects(leader))).await;
        self.support(leader).await.map_or(Bytes::from_static(&[outcome::REJECTED]), Supporter::encode)
    }

    /// Agrees to the replacement of a leader, if this member follows and suspects it.
    async fn support(&self, leader: Vote) -> Option<Supporter> {
        let (consensus, id) = (&self.consensus, self.me.member);
        let state = consensus.raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied()));
        let ((vote, last_entry), metrics) = (state.await.ok()?, consensus.metrics());

        let votes = metrics.membership_config.voter_ids().any(|voter| voter == id)
            && (!self.is_dependent() || self.is_listed(&metrics));
        if vote != leader || !votes || !self.suspects(leader) || consensus.disk.hangs() {
            return None;
        }
        consensus.requests.promise.consent(leader);

        let backlog =
            last_entry.map_or(0, |last| last.index).saturating_sub(consensus.machine.applied_index().unwrap_or(0));
        Some(Supporter { id, last_entry, stands_back: self.stand_back.applies(backlog) || !consensus.log.has_room() })
    }

    /// The supporters that can win, the best first. Ties go another way in each group, so that new leaders spread.
    fn candidates(&self, metrics: &Metrics, mut supporters: Vec<Supporter>) -> Vec<Supporter> {
        supporters.sort_by_key(|one| one.id);
        let first = self.id as usize % supporters.len();
        supporters.rotate_left(first);
        supporters.sort_by_key(|one| (one.stands_back, Reverse(one.last_entry)));

        let can_win = |one: &Supporter| {
            let voters = supporters.iter().filter(|voter| voter.last_entry <= one.last_entry).map(|voter| voter.id);
            no_majority(metrics, &voters.collect()).is_none()
        };
        supporters.iter().copied().filter(can_win).collect()
    }

    /// Starts an election. A candidate's own vote must respect its promises like any other.
    async fn stand(&self, leader: Vote) -> Option<()> {
        let raft = &self.consensus.raft;
        let elect = async {
            self.support(leader).await?;
            raft.trigger().elect(false).await.ok()
        };
        self.consensus.requests.promise.withdrawn(raft, elect).await
    }
}
