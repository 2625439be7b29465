//! A leader steps down when no majority responds (dissertation, §6.2).
//!
//! Otherwise its heartbeats would prevent every follower that receives them from starting an election, even one that
//! can reach a majority, and its clients would wait in vain. openraft only rejects new proposals of such a leader, and
//! has no call that ends a leadership. A vote does: a member that votes in a later term no longer leads.
//!
//! Here the *silence* is the time for which a leader has had no answer of a majority, or a follower no sign of its
//! leader. `watch.rs` measures it with a [`QuorumWatch`]. After a long silence, a task pings the voters. If no majority
//! answers, this member is *cut off* (`cut_off.rs`), whether it has led or followed, until it reaches a leader or a
//! majority again.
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
/// One check adds at most this much to the silence. A longer gap means that this process was paused, which says nothing
/// about the other members.
const MAX_CHECK_GAP: Duration = Duration::from_millis(100);

/// Measures how long this member has been unable to serve clients: as leader without an answer of a majority, as
/// follower without a sign of its leader.
pub(crate) struct QuorumWatch {
    /// The term in which this member led at the last check, if it did.
    led_term: Option<u64>,
    /// When the last request that a majority has answered was sent.
    answered: Option<Instant>,
    checked_at: Instant,
    /// For how long this member has been unable to serve, without the time in which its process stood still.
    silence: Duration,
    /// This member has led or followed since its start. Before that its clients wait for the first leader.
    has_served: bool,
    /// A task asks the voters for a sign of life, or waits until this member is no longer cut off.
    is_asking: Arc<AtomicBool>,
}

impl QuorumWatch {
    pub(crate) fn new() -> Self {
        Self {
            led_term: None,
            answered: None,
            checked_at: Instant::now(),
            silence: Duration::ZERO,
            has_served: false,
            is_asking: Arc::default(),
        }
    }

    /// Measures the silence; call it often. After `election_max` of silence this asks the voters for a sign of life. If
    /// no majority gives one within `election_min`, this member is cut off, and steps down if it leads.
    pub(crate) fn check(&mut self, replica: &Arc<Replica>, facts: &LeaseFacts, leader: Option<MemberId>) {
        #[cfg(madsim)]
        if mutants::on(Mutant::LeaderWithoutMajority) {
            return;
        }

        let hears_leader = leader.is_some_and(|id| replica.hears(id));
        self.has_served |= facts.leads || hears_leader;
        let silence = self.measure(facts, hears_leader, Instant::now());

        // One task at a time asks the voters.
        let is_too_long = self.has_served && silence >= replica.timings.election_max;
        if !is_too_long || self.is_asking.swap(true, SeqCst) {
            return;
        }

        let replica = replica.clone();
        let is_asking = self.is_asking.clone();
        let led_term = self.led_term;
        spawn(async move {
            replica.ask_for_signs_of_life(led_term).await;
            is_asking.store(false, SeqCst);
        });
    }

    /// Adds the time since the last check to the silence, or ends the silence. Returns its length.
    fn measure(&mut self, facts: &LeaseFacts, hears_leader: bool, now: Instant) -> Duration {
        let since_check = (now - self.checked_at).min(MAX_CHECK_GAP);
        self.checked_at = now;

        let led_term = facts.leads.then_some(facts.term);
        let can_serve = if facts.leads {
            // A new leader has had no time to get answers, so its silence begins now.
            let is_new_leader = self.led_term != led_term;
            let has_new_answers = facts.acked > self.answered;
            facts.alone || has_new_answers || is_new_leader
        } else {
            hears_leader
        };

        if can_serve {
            self.answered = facts.acked;
            self.silence = Duration::ZERO;
        } else {
            self.silence += since_check;
        }
        self.led_term = led_term;
        self.silence
    }
}

impl Replica {
    /// Pings the voters after a long silence. If no majority answers, this member is cut off until this function
    /// returns. `led_term` is the term in which it led during the silence.
    async fn ask_for_signs_of_life(&self, led_term: Option<u64>) {
        // If a majority answers pings, its members are only too busy for heartbeats, and an election would not help.
        let Err(why) = self.reach_majority(self.timings.election_min).await else { return };

        match led_term {
            Some(term) => {
                let has_stepped_down = self.step_down(term, None).await;
                if !has_stepped_down {
                    // Meanwhile a majority has answered, or this leadership has ended in another way.
                    return;
                }
                tracing::warn!(group = self.id, term, %why, "stepping down: this leader cannot reach a majority");
            }
            // Meanwhile a majority has elected this member.
            None if self.consensus.raft.is_leader() => return,
            None => {}
        }

        // Wake the waiting clients, so that they get an error. This member may never learn whether its entries in
        // flight are committed.
        self.cut_off.begin(why);
        self.leader_changed.notify();
        self.consensus.proposer.abandon();

        // The loop needs no pause: while the other voters are silent, each round lasts until its pings time out.
        while self.cut_off.reason().is_some() && !self.is_stopping() && !self.removed.load(SeqCst) {
            let hears_leader = self.other_leader().is_some_and(|(id, _)| self.hears(id));
            if hears_leader || self.reach_majority(self.timings.election_min).await.is_ok() {
                self.cut_off.end();
                self.leader_changed.notify();
            }
        }
    }

    /// Returns whether this member has received anything from this leader within two heartbeats.
    fn hears(&self, leader: MemberId) -> bool {
        self.transport.was_active_within(leader, self.timings.heartbeat * 2)
    }

    /// Ends this member's leadership of `term` by a vote in the next term, for `successor` or for no member. Returns
    /// false if this member no longer led. Without a successor, openraft also rejects the vote if a majority has
    /// answered lately.
    pub(crate) async fn step_down(&self, term: u64, successor: Option<MemberId>) -> bool {
        let next = LeaderId { term: term + 1, node_id: successor.unwrap_or(NOBODY) };

        // The request is made up, and goes only to this member's own openraft. A voter rejects a candidate with a
        // shorter log (dissertation, §3.6.1), so the request claims the greatest possible one. A successor's real
        // request has its real log.
        let mut request = VoteRequest::new(Vote::new(next.term, next.node_id), Some(LogId::new(next, u64::MAX)));
        // This mark makes openraft grant the vote although a majority has answered lately.
        request.leadership_transfer_from = successor.map(|_| Vote::new_committed(term, self.me.member));

        self.consensus.raft.vote(request).await.is_ok_and(|answer| answer.vote_granted)
    }

    /// Pings the other voters, and waits until those that answer are a majority together with this member. After
    /// `timeout`, the error says who is silent.
    async fn reach_majority(&self, timeout: Duration) -> Result<(), String> {
        let metrics = self.consensus.metrics();
        let me = self.me.member;
        let mut answering = BTreeSet::from([me]);
        let others = metrics.membership_config.voter_ids().filter(|id| *id != me);
        let mut asked: FuturesUnordered<_> =
            others.map(|id| async move { self.transport.answers(id, timeout).await.then_some(id) }).collect();

        while let Some(why) = no_majority(&metrics, &answering) {
            match asked.next().await {
                // `answered` is `None` for a voter whose ping has timed out.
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
