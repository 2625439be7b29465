//! A leader steps down when no majority responds.
//!
//! Otherwise its heartbeats would prevent every follower that receives them from starting an election, even one that
//! can reach a majority, and its clients would wait in vain. openraft only rejects new proposals of such a leader, and
//! has no call that ends a leadership. A vote does: a member that votes in a later term no longer leads.
//!
//! If any member can reach a majority, such a member becomes leader within about ten times `election-timeout-ms`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::raft::VoteRequest;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::majority::no_majority;
use super::replica::Replica;
use crate::consensus::lease::LeaseFacts;
use crate::runtime::{Instant, spawn};
use crate::types::{LeaderId, LogId, MemberId, Vote};

/// No member has this id. A vote for it elects no member, and any member's own request in the same term outranks it.
const NOBODY: MemberId = 0;
/// Longest time between two checks that counts as silence. A process that was paused for longer may have missed
/// messages.
const MAX_CHECK_GAP: Duration = Duration::from_millis(100);

/// Measures how long this member has been unable to serve clients: as leader without an answer of a majority, as
/// follower without a sign of its leader.
pub(crate) struct QuorumWatch {
    /// The term in which this member leads.
    leads: Option<u64>,
    /// When the last request that a majority has answered was sent.
    answered: Option<Instant>,
    checked_at: Instant,
    silence: Duration,
    /// This member has led or followed since its start. Before that its clients wait for the first leader.
    served: bool,
    /// A task asks the voters for a sign of life, or waits until this member is no longer cut off.
    asking: Arc<AtomicBool>,
}

impl QuorumWatch {
    pub(crate) fn new() -> Self {
        Self {
            leads: None,
            answered: None,
            checked_at: Instant::now(),
            silence: Duration::ZERO,
            served: false,
            asking: Arc::default(),
        }
    }

    /// Measures the silence; call it often. After `election_max` of silence this asks the voters for a sign of life. If
    /// no majority gives one within `election_min`, this member is cut off, and steps down if it leads.
    pub(crate) fn check(&mut self, replica: &Arc<Replica>, facts: &LeaseFacts, leader: Option<MemberId>) {
        #[cfg(madsim)]
        if mutants::on(Mutant::LeaderWithoutMajority) {
            return;
        }
        let limit = replica.timings.election_max;
        let hears_leader = leader.is_some_and(|id| replica.hears(id));
        self.served |= facts.leads || hears_leader;
        let silence = self.measure(facts, hears_leader, Instant::now());
        if silence < limit || !self.served || self.asking.swap(true, SeqCst) {
            return;
        }
        let (replica, asking, leads) = (replica.clone(), self.asking.clone(), self.leads);
        spawn(async move {
            replica.ask_for_signs_of_life(leads).await;
            asking.store(false, SeqCst);
        });
    }

    fn measure(&mut self, facts: &LeaseFacts, hears_leader: bool, now: Instant) -> Duration {
        let since_check = (now - self.checked_at).min(MAX_CHECK_GAP);
        self.checked_at = now;
        let leads = facts.leads.then_some(facts.term);
        let served = match leads {
            Some(_) => facts.alone || facts.acked > self.answered || self.leads != leads,
            None => hears_leader,
        };
        if served {
            (self.answered, self.silence) = (facts.acked, Duration::ZERO);
        } else {
            self.silence += since_check;
        }
        self.leads = leads;
        self.silence
    }
}

impl Replica {
    /// Returns at once if a majority gives a sign of life: the answers to heartbeats may be late because the other members
    /// are busy, and an election would not help. Otherwise this member is cut off until this returns. `leads` is the term in which it
    /// leads.
    async fn ask_for_signs_of_life(&self, leads: Option<u64>) {
        let Err(why) = self.reach_majority(self.timings.election_min).await else { return };
        match leads {
            Some(term) if self.step_down(term, None).await => {
                tracing::warn!(group = self.id, term, %why, "stepping down: this leader cannot reach a majority");
            }
            None if !self.consensus.raft.is_leader() => {}
            // Meanwhile a majority has answered, or has elected this member.
            _ => return,
        }
        self.cut_off.begin(why);
        self.leader_changed.notify();
        self.consensus.proposer.abandon();
        while self.cut_off.reason().is_some() && !self.is_stopping() && !self.removed.load(SeqCst) {
            let hears_leader = self.other_leader().is_some_and(|(id, _)| self.hears(id));
            if hears_leader || self.reach_majority(self.timings.election_min).await.is_ok() {
                self.cut_off.end();
            }
        }
    }

    /// Whether this member has recently received anything from this leader. Heartbeats count.
    fn hears(&self, leader: MemberId) -> bool {
        self.transport.was_active_within(leader, self.timings.heartbeat * 2)
    }

    /// Ends this member's leadership of `term` by a vote in the next term, for `successor` or for no member. Returns
    /// false if this member no longer led or, without a successor, if a majority has answered it within its lease.
    pub(crate) async fn step_down(&self, term: u64, successor: Option<MemberId>) -> bool {
        let next = LeaderId { term: term + 1, node_id: successor.unwrap_or(NOBODY) };
        // Greater than any log: this vote must not depend on what this member has appended. A successor's own request
        // does.
        let mut request = VoteRequest::new(Vote::new(next.term, next.node_id), Some(LogId::new(next, u64::MAX)));
        request.leadership_transfer_from = successor.map(|_| Vote::new_committed(term, self.me.member));
        self.consensus.raft.vote(request).await.is_ok_and(|answer| answer.vote_granted)
    }

    /// Waits until a majority of the voters has answered, including this member. After `timeout` it returns who is
    /// silent.
    async fn reach_majority(&self, timeout: Duration) -> Result<(), String> {
        let metrics = self.consensus.metrics();
        let me = self.me.member;
        let mut answering = BTreeSet::from([me]);
        let others = metrics.membership_config.voter_ids().filter(|id| *id != me);
        let mut asked: FuturesUnordered<_> =
            others.map(|id| async move { self.transport.answers(id, timeout).await.then_some(id) }).collect();
        while let Some(why) = no_majority(&metrics, &answering) {
            match asked.next().await {
                Some(answered) => answering.extend(answered),
                None => return Err(why),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_of_this_member_do_not_count_as_silence() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let acked = |ms| LeaseFacts {
            term: 3,
            leads: true,
            own_applied: true,
            votes: true,
            alone: false,
            acked: Some(at(ms)),
            bound_until: None,
        };
        let mut watch = QuorumWatch::new();
        let mut silence =
            |facts: LeaseFacts, hears_leader, now| watch.measure(&facts, hears_leader, at(now)).as_millis();
        assert_eq!(silence(acked(0), false, 10), 0);
        assert_eq!(silence(acked(0), false, 60), 50);
        assert_eq!(silence(acked(0), true, 110), 100);
        assert_eq!(silence(acked(0), false, 5110), 200, "it stood still");
        assert_eq!(silence(acked(5000), false, 5120), 0, "a majority has answered");
        assert_eq!(silence(acked(5000), false, 5170), 50);
        let next = LeaseFacts { term: 4, acked: None, ..acked(0) };
        assert_eq!(silence(next, false, 5180), 0, "its silence begins with its leadership");
        assert_eq!(silence(next, false, 5190), 10);
        assert_eq!(silence(LeaseFacts { alone: true, ..next }, false, 5200), 0);
        let follows = LeaseFacts { leads: false, ..next };
        assert_eq!(silence(follows, true, 5210), 0);
        assert_eq!(silence(follows, false, 5220), 10);
        assert_eq!(silence(LeaseFacts { term: 5, ..follows }, false, 5230), 20, "an election does not end it");
    }
}
