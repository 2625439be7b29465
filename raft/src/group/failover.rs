//! Replaces a leader that seems to be gone, without waiting for openraft's timeouts.
//!
//! Each voter that suspects the leader *canvasses* the others. Those that suspect it too agree, and name their logs. With a majority, the
//! best of them starts an election, so no random wait is needed. Safety rests on `consensus/promise.rs` alone: a wrong suspicion costs
//! only an election. Whatever fails here, openraft's own election follows.
//!
//! An election deposes the leader even if it fails. So a candidate stands only while its supporters hold their logs (`consensus/held_log.rs`).

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::{sleep, timeout};

use super::majority::no_majority;
use super::messages::{Request, outcome};
use super::replica::Replica;
use crate::codec::wire::{Reader, put_bool, put_maybe_log_id};
use crate::runtime::Instant;
use crate::services::GROUPS;
use crate::types::{LogId, MemberId, Metrics, Vote};

/// How often a voter canvasses for one suspicion. Each round lets one more of the best candidates stand.
const ROUNDS: usize = 3;
/// A voter counts as stalled if it answers no ping within this part of the election timeout and two round trips.
const STALLED_PARTS: u32 = 20;
/// If the leader returns and no election follows, its writes wait for the held logs.
const LONGEST_HOLD: Duration = Duration::from_secs(1);

/// The result of one round.
struct Canvass {
    supporters: Vec<Supporter>,
    /// When the first of the other supporters answered.
    first_answer: Option<Instant>,
}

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
        let seems_gone = self.transport.suspects(leader.leader_id().node_id) || self.has_restarted(leader);
        seems_gone && self.consensus.requests.promise.is_short_to(leader)
    }

    /// Whether another process answers for the leader's member. That process does not lead.
    fn has_restarted(&self, leader: Vote) -> bool {
        #[cfg(madsim)]
        if mutants::on(Mutant::RestartClearsSuspicion) {
            return false;
        }
        let connected = self.transport.connected_run(leader.leader_id().node_id);
        connected.zip(self.consensus.activity.run_of(leader)).is_some_and(|(connected, elected)| connected != elected)
    }

    /// For how long a supporter holds its log. The canvass may use the first half, and leaves the rest for the vote.
    fn hold_time(&self) -> Duration {
        self.timings.election_min.min(LONGEST_HOLD)
    }

    /// How much later than this member another one may suspect the leader.
    fn patience(&self) -> Duration {
        self.silence.unwrap_or_default() / 2
    }

    async fn campaign(&self, leader: Vote) -> Option<()> {
        // The answers show which voters are worth waiting for. A single one is needed in any case.
        let pinged = Instant::now();
        let voters = self.other_voters(&self.consensus.metrics(), leader);
        if voters.len() > 1 {
            voters.iter().for_each(|id| self.transport.ping_if_quiet(*id, Duration::ZERO));
        }

        // No election is possible earlier, and by then the last entries have reached all logs.
        self.consensus.requests.promise.outlast().await;

        for round in 0..ROUNDS {
            let own = self.support(leader).await?;
            let metrics = self.consensus.metrics();
            let Canvass { supporters, first_answer } = self.canvass(own, &metrics, leader, pinged).await;

            let may_stand = self.candidates(&metrics, supporters).iter().take(round + 1).any(|one| one.id == own.id);
            if !may_stand {
                sleep(self.patience()).await;
            } else if self.stand(leader, first_answer).await.is_some() {
                return Some(());
            }
        }
        None
    }

    /// The voters besides this member and the leader.
    fn other_voters(&self, metrics: &Metrics, leader: Vote) -> BTreeSet<MemberId> {
        let is_other = |id: &MemberId| *id != self.me.member && *id != leader.leader_id().node_id;
        metrics.membership_config.voter_ids().filter(is_other).collect()
    }

    /// Collects supporters until all voters have answered, or a majority agrees and the others stall.
    async fn canvass(&self, own: Supporter, metrics: &Metrics, leader: Vote, pinged: Instant) -> Canvass {
        let mut missing = self.other_voters(metrics, leader);
        let ask = |id| async move { (id, self.ask_for_support(id, leader).await) };
        let mut answers: FuturesUnordered<_> = missing.iter().copied().map(ask).collect();
        let mut canvass = Canvass { supporters: vec![own], first_answer: None };

        loop {
            let has_majority = no_majority(metrics, &canvass.supporters.iter().map(|one| one.id).collect()).is_none();
            #[cfg(madsim)]
            let has_majority = has_majority && !mutants::on(Mutant::CanvassAwaitsAll);
            let answer = tokio::select! {
                biased;
                answer = answers.next() => answer,
                () = self.wait_for_stragglers(&missing, pinged), if has_majority => None,
            };
            let Some((id, supporter)) = answer else { return canvass };

            missing.remove(&id);
            if let Some(supporter) = supporter {
                canvass.supporters.push(supporter);
                canvass.first_answer.get_or_insert_with(Instant::now);
            }
        }
    }

    /// A voter that runs canvasses too. If the two compared different supporters, both might stand.
    async fn wait_for_stragglers(&self, missing: &BTreeSet<MemberId>, pinged: Instant) {
        let round_trip = missing.iter().map(|id| self.transport.round_trip(*id)).max().unwrap_or_default();
        let ping_time = self.timings.election_min / STALLED_PARTS + 2 * round_trip;
        let longest = self.hold_time() / 5;
        sleep(ping_time.saturating_sub(pinged.elapsed()).min(longest)).await;

        if missing.iter().any(|id| self.transport.was_active_within(*id, pinged.elapsed())) {
            sleep(longest).await;
        }
    }

    async fn ask_for_support(&self, id: MemberId, leader: Vote) -> Option<Supporter> {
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
        self.transport.share_suspicion(leader.leader_id().node_id);
        let suspected = self.transport.suspicion().until(|| self.suspects(leader));
        if timeout(self.patience(), suspected).await.is_err() {
            return Bytes::from_static(&[outcome::REJECTED]);
        }

        self.consensus.requests.held_log.hold(leader, self.hold_time());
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
    async fn stand(&self, leader: Vote, first_answer: Option<Instant>) -> Option<()> {
        let raft = &self.consensus.raft;
        let elect = async {
            self.support(leader).await?;
            let is_outdated = first_answer.is_some_and(|at| at.elapsed() > self.hold_time() / 2);
            if is_outdated {
                return None;
            }
            raft.trigger().elect(false).await.ok()
        };
        self.consensus.requests.promise.withdrawn(raft, elect).await
    }
}
