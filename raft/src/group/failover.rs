//! Replaces a leader that seems to be gone, without waiting for openraft's timeouts.
//!
//! Each voter that suspects the leader (`transport/suspicion.rs`) runs a *campaign*:
//!
//! 1. It waits until its promises to that leader have ended.
//! 2. It *canvasses* the other voters, as in a pre-vote (dissertation, §9.6). Voters that suspect the leader too become
//!    its *supporters*, and name their last entries.
//! 3. It ranks the supporters, and *stands* for election only if it is the best that can win. Voters with the same
//!    supporters reach the same result, so no random wait is needed to avoid a split vote (§3.4).
//!
//! Safety rests on `consensus/promise.rs` alone: a wrong suspicion costs only an election. Whatever fails here,
//! openraft's own election follows. A leader is named by its [`Vote`], so that nothing here affects a later term of the
//! same member.
//!
//! An election deposes the leader even if it fails. So a candidate stands only while its supporters hold their logs
//! (`consensus/held_log.rs`).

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
use super::messages::{GroupRequest, outcome};
use super::replica::Replica;
use crate::codec::wire::{Reader, put_bool, put_maybe_log_id};
use crate::runtime::Instant;
use crate::services::GROUPS;
use crate::types::{LogId, MemberId, Metrics, Vote};

/// How often a voter canvasses for one suspicion. Each round lets one more of the best candidates stand.
const ROUNDS: usize = 3;
/// A voter counts as stalled if it answers no ping within `election_min` divided by this number, plus two round trips.
const STALLED_PARTS: u32 = 20;
/// Limits for how long a supporter holds its log. If the leader returns and no election follows, its writes wait that
/// long.
const LONGEST_HOLD: Duration = Duration::from_secs(1);

/// The result of one round of canvassing.
struct Canvass {
    /// The voters that agree, including this member.
    supporters: Vec<Supporter>,
    /// When the first of the other supporters answered. Its hold on its log is the first to end.
    first_answer: Option<Instant>,
}

/// A voter that agrees to replace the leader.
#[derive(Clone, Copy)]
struct Supporter {
    id: MemberId,
    last_entry: Option<LogId>,
    /// It *stands back*: it should lead only if no other voter can. See `consensus/stand_back.rs`.
    stands_back: bool,
}

impl Supporter {
    /// Encodes the answer to a canvass. The id is left out, because the caller knows whom it has asked.
    fn encode(self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(outcome::DONE);
        put_maybe_log_id(&mut out, self.last_entry.as_ref());
        put_bool(&mut out, self.stands_back);
        out.freeze()
    }

    /// Decodes the answer of voter `id`. Returns `None` if it does not agree, or the answer is malformed.
    fn decode(id: MemberId, answer: Bytes) -> Option<Self> {
        let mut reader = Reader(answer);
        if reader.u8().ok()? != outcome::DONE {
            return None;
        }
        Some(Self { id, last_entry: reader.maybe_log_id().ok()?, stands_back: reader.bool().ok()? })
    }
}

impl Replica {
    /// Runs a campaign whenever this member begins to suspect its leader. Never returns.
    pub(super) async fn replace_lost_leaders(&self) {
        let mut suspicion = Box::pin(self.transport.suspicion().next());
        loop {
            suspicion.await;
            // Listen again before the campaign, so that a suspicion during it is not missed.
            suspicion = Box::pin(self.transport.suspicion().next());

            // The signal fires for any peer, so check that it concerns the leader. A follower's stored vote names its
            // leader.
            let leader = self.consensus.metrics().vote;
            if self.suspects(leader) {
                #[cfg(madsim)]
                self.consensus.requests.promise.forget_if(Mutant::RefusalTakenAsProof);
                // Boxed, so that an idle group does not keep the memory of a campaign.
                let has_stood = Box::pin(self.campaign(leader)).await;
                tracing::debug!(group = self.id, %leader, has_stood, "the leader seemed to be gone");
            }
        }
    }

    /// Returns whether this leader seems to be gone, and this member has given it only short promises, which a failover
    /// can wait out.
    fn suspects(&self, leader: Vote) -> bool {
        let seems_gone = self.transport.suspects(leader.leader_id().node_id) || self.has_restarted(leader);
        seems_gone && self.consensus.requests.promise.is_short_to(leader)
    }

    /// Returns whether the leader's member is connected with another process than the one that was elected. The new
    /// process does not lead.
    fn has_restarted(&self, leader: Vote) -> bool {
        #[cfg(madsim)]
        if mutants::on(Mutant::RestartClearsSuspicion) {
            return false;
        }

        // A *run* identifies one process of a member. If either run is unknown, no restart is assumed.
        let connected = self.transport.connected_run(leader.leader_id().node_id);
        connected.zip(self.consensus.activity.run_of(leader)).is_some_and(|(connected, elected)| connected != elected)
    }

    /// Returns for how long a supporter holds its log. The canvass may use the first half, and leaves the rest for the
    /// vote.
    fn hold_time(&self) -> Duration {
        self.timings.election_min.min(LONGEST_HOLD)
    }

    /// Returns how much later than this member another voter may begin to suspect the leader.
    fn patience(&self) -> Duration {
        self.silence.unwrap_or_default() / 2
    }

    /// Tries to replace this leader. Returns whether this member has started an election, whatever its result.
    async fn campaign(&self, leader: Vote) -> bool {
        // The answers to these pings show which voters are worth waiting for. If there is only one, it is needed in any
        // case.
        let pinged = Instant::now();
        let voters = self.other_voters(&self.consensus.metrics(), leader);
        if voters.len() > 1 {
            for id in &voters {
                self.transport.ping_if_quiet(*id, Duration::ZERO);
            }
        }

        // No election is possible before the promises end. The wait also lets the leader's last entries reach the
        // voters' logs.
        self.consensus.requests.promise.outlast().await;

        for round in 0..ROUNDS {
            // The leader may have returned, or another candidate may have been faster.
            let Some(own) = self.support(leader).await else { return false };
            let metrics = self.consensus.metrics();
            let Canvass { supporters, first_answer } = self.canvass(own, &metrics, leader, pinged).await;

            // The best candidate may fail to stand, so each round admits the next best too.
            let may_stand = self.candidates(&metrics, supporters).iter().take(round + 1).any(|one| one.id == own.id);
            if !may_stand {
                // Give a better candidate, or a missing supporter, the time to suspect the leader.
                sleep(self.patience()).await;
            } else if self.stand(leader, first_answer).await {
                return true;
            }
        }
        false
    }

    /// Returns the voters besides this member and the leader.
    fn other_voters(&self, metrics: &Metrics, leader: Vote) -> BTreeSet<MemberId> {
        let is_other = |id: &MemberId| *id != self.me.member && *id != leader.leader_id().node_id;
        metrics.membership_config.voter_ids().filter(is_other).collect()
    }

    /// Collects supporters until all voters have answered, or a majority agrees and the others stall. `own` is this
    /// member as a supporter, and `pinged` is when the campaign has pinged the voters.
    async fn canvass(&self, own: Supporter, metrics: &Metrics, leader: Vote, pinged: Instant) -> Canvass {
        let mut missing = self.other_voters(metrics, leader);
        let ask = |id| async move { (id, self.ask_for_support(id, leader).await) };
        let mut answers: FuturesUnordered<_> = missing.iter().copied().map(ask).collect();
        let mut canvass = Canvass { supporters: vec![own], first_answer: None };

        loop {
            let has_majority = no_majority(metrics, &canvass.supporters.iter().map(|one| one.id).collect()).is_none();
            #[cfg(madsim)]
            let has_majority = has_majority && !mutants::on(Mutant::CanvassAwaitsAll);

            // Without a majority, only the timeouts of the requests end the wait.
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

    /// Waits a little for the voters that have not answered, and longer if one of them has shown that it runs.
    ///
    /// A voter that runs canvasses too. If the two compared different supporters, both might stand.
    async fn wait_for_stragglers(&self, missing: &BTreeSet<MemberId>, pinged: Instant) {
        let round_trip = missing.iter().map(|id| self.transport.round_trip(*id)).max().unwrap_or_default();
        let ping_time = self.timings.election_min / STALLED_PARTS + 2 * round_trip;
        // Both waits together stay within the half of the hold that the canvass may use.
        let longest = self.hold_time() / 5;
        sleep(ping_time.saturating_sub(pinged.elapsed()).min(longest)).await;

        let is_any_running = missing.iter().any(|id| self.transport.was_active_within(*id, pinged.elapsed()));
        if is_any_running {
            sleep(longest).await;
        }
    }

    /// Asks one voter whether it agrees to replace this leader. Returns `None` if it does not, or is unreachable.
    async fn ask_for_support(&self, id: MemberId, leader: Vote) -> Option<Supporter> {
        if !self.transport.is_connected(id) || self.transport.suspects(id) {
            return None;
        }

        // The voter may wait for its own suspicion before it answers. The timeout is twice the time that this should
        // take.
        let expected = self.patience() + 4 * self.transport.round_trip(id);
        let request = GroupRequest::Replace(leader).encode(self.id);
        let answer = self.transport.call(id, GROUPS, request, 2 * expected).await.ok()?;
        Supporter::decode(id, answer)
    }

    /// Answers another voter's canvass, [`GroupRequest::Replace`].
    pub(super) async fn answer_canvass(&self, leader: Vote) -> Bytes {
        // The sender's suspicion can shorten this member's wait for its own suspicion, but does not replace it. The
        // leader may be unreachable from the sender alone.
        self.transport.share_suspicion(leader.leader_id().node_id);
        let suspected = self.transport.suspicion().until(|| self.suspects(leader));
        if timeout(self.patience(), suspected).await.is_err() {
            return Bytes::from_static(&[outcome::REJECTED]);
        }

        // The hold comes first, so that the log does not grow after its last entry is reported.
        self.consensus.requests.held_log.hold(leader, self.hold_time());
        match self.support(leader).await {
            Some(supporter) => supporter.encode(),
            None => Bytes::from_static(&[outcome::REJECTED]),
        }
    }

    /// Consents to the replacement of a leader, and returns this member as a supporter. Returns `None` unless this
    /// member is a voter that still follows and suspects that leader.
    async fn support(&self, leader: Vote) -> Option<Supporter> {
        let consensus = &self.consensus;
        let id = self.me.member;

        // openraft's metrics lag behind, so the vote and the last entry come from its core.
        let state = consensus.raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied()));
        let (vote, last_entry) = state.await.ok()?;
        let metrics = consensus.metrics();

        // A member can lose its replica of a dependent group and get a new one. `is_listed` checks that the membership
        // names the present replica, and not an earlier one. A hanging disk cannot store a vote.
        let is_voter = metrics.membership_config.voter_ids().any(|voter| voter == id);
        let may_vote = is_voter && (!self.is_dependent() || self.is_listed(&metrics));
        let still_follows = vote == leader;
        if !still_follows || !may_vote || !self.suspects(leader) || consensus.disk.hangs() {
            return None;
        }
        consensus.requests.promise.consent(leader);

        // A leader serves nothing before it has applied its log, and accepts few writes on a full disk.
        let last_index = last_entry.map_or(0, |last| last.index);
        let unapplied = last_index.saturating_sub(consensus.machine.applied_index().unwrap_or(0));
        let stands_back = self.stand_back.applies(unapplied) || !consensus.log.has_room();
        Some(Supporter { id, last_entry, stands_back })
    }

    /// Returns the supporters that can win an election, the best first.
    fn candidates(&self, metrics: &Metrics, mut supporters: Vec<Supporter>) -> Vec<Supporter> {
        // The order of ties is the same on all voters, but differs between groups, so that the new leaders spread over
        // the members.
        supporters.sort_by_key(|one| one.id);
        let first = self.id as usize % supporters.len();
        supporters.rotate_left(first);
        // This sort is stable: first the voters that do not stand back, and among them the most recent logs.
        supporters.sort_by_key(|one| (one.stands_back, Reverse(one.last_entry)));

        // A voter grants its vote only to a log that is at least as recent as its own (dissertation, §3.6.1).
        let can_win = |one: &Supporter| {
            let voters = supporters.iter().filter(|voter| voter.last_entry <= one.last_entry).map(|voter| voter.id);
            no_majority(metrics, &voters.collect()).is_none()
        };
        supporters.iter().copied().filter(can_win).collect()
    }

    /// Starts an election, unless the canvass is outdated. Returns whether the election has started.
    async fn stand(&self, leader: Vote, first_answer: Option<Instant>) -> bool {
        let raft = &self.consensus.raft;
        let elect = async {
            // The withdrawal may have waited. Meanwhile the leader may have returned, or the supporters' holds may be
            // near their end.
            if self.support(leader).await.is_none() {
                return false;
            }
            let is_outdated = first_answer.is_some_and(|at| at.elapsed() > self.hold_time() / 2);
            if is_outdated {
                return false;
            }

            // `false` skips openraft's pre-vote, which the canvass has replaced.
            raft.trigger().elect(false).await.is_ok()
        };

        // A candidate's own vote must respect its promises like any other.
        self.consensus.requests.promise.withdrawn(raft, elect).await
    }
}
