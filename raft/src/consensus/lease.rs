//! The leader's lease: until it expires, reads on this member can't be stale.
//!
//! It starts when the last request that a majority has answered was SENT. For `election_max` from then on, no member of
//! that majority votes for another leader. The lease ends after nine tenths of that time, because clocks may differ in
//! speed: one may be 5 % too slow and another 5 % too fast. Its clock continues while the machine sleeps. So a check
//! after the read covers any pause between the two.
//!
//! openraft estimates that time from the positions in the answers. [`LastContact`] counts request by request, and the lease
//! uses the earlier of the two.
//!
//! Once a transfer of leadership has begun, there is no lease for the rest of the term, even if the transfer fails: the
//! followers no longer keep their promise.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use crate::runtime::Instant;
use crate::signal::Signal;
use crate::types::{MemberId, Metrics, Vote};

/// For each member, when the last request that it answered was sent, and in which term.
#[derive(Clone, Default)]
pub(crate) struct LastContact {
    sent: Arc<Mutex<BTreeMap<MemberId, (Vote, Instant)>>>,
    pub(crate) answered: Arc<Signal>,
}

impl LastContact {
    /// Records that a member has answered a request that was sent at `sent`.
    pub(crate) fn record(&self, member: MemberId, under: Vote, sent: Instant) {
        let mut all = self.sent.lock();
        // Answers to an earlier leadership may still arrive.
        if all.get(&member).is_none_or(|known| *known < (under, sent)) {
            all.insert(member, (under, sent));
        }
        drop(all);
        self.answered.notify();
    }

    /// Returns the latest time such that a majority of each configuration has answered requests sent since then.
    pub(crate) fn by_majorities(&self, configs: &[BTreeSet<MemberId>], me: MemberId, under: &Vote) -> Option<Instant> {
        let (all, now) = (self.sent.lock(), Instant::now());
        let since = |voters: &BTreeSet<MemberId>| {
            let sent_at = |id: &MemberId| match all.get(id) {
                _ if *id == me => Some(now),
                Some((vote, at)) if vote == under => Some(*at),
                _ => None,
            };
            let mut times: Vec<Instant> = voters.iter().filter_map(sent_at).collect();
            times.sort_unstable_by(|a, b| b.cmp(a));
            times.get(voters.len() / 2).copied()
        };
        configs.iter().map(since).min().flatten()
    }
}

/// The lease of one group.
#[derive(Default)]
pub(crate) struct Lease {
    /// When the lease ends; zero: there is none.
    until: AtomicU64,
    /// One more than the term in which a transfer has begun.
    revoked: AtomicU64,
    #[cfg(madsim)]
    seen_last: AtomicU64,
    #[cfg(madsim)]
    is_frozen: std::sync::atomic::AtomicBool,
}

impl Lease {
    /// Returns whether reads that have run until now were current.
    pub(crate) fn holds(&self) -> bool {
        let until = self.until.load(SeqCst);
        #[cfg(madsim)]
        if mutants::on(Mutant::StaleLeaseCheck) || self.is_frozen.load(SeqCst) {
            return until != 0;
        }
        until != 0 && Instant::now().as_nanos() < until
    }

    /// Ends the lease for the rest of the term, because a transfer begins.
    pub(crate) fn revoke(&self, term: u64) {
        #[cfg(madsim)]
        if mutants::on(Mutant::LeaseDuringTransfer) {
            return;
        }
        self.revoked.store(term + 1, SeqCst);
        self.until.store(0, SeqCst);
    }

    /// A deliberate fault of the simulator: the lease does not run out.
    #[cfg(madsim)]
    pub(crate) fn freeze(&self, is_frozen: bool) {
        self.is_frozen.store(is_frozen, SeqCst);
    }

    /// Ends the lease now.
    pub(crate) fn end(&self) {
        self.until.store(0, SeqCst);
    }

    /// Extends or ends the lease.
    pub(crate) fn update(&self, me: MemberId, metrics: &LeaseFacts, lease: Duration) {
        let until = metrics.until(me, lease);
        #[cfg(madsim)]
        let until = if mutants::on(Mutant::StaleLeaseCheck) {
            self.seen_last.swap(if until > Instant::now().as_nanos() { until } else { 0 }, SeqCst)
        } else {
            until
        };
        self.until.store(until, SeqCst);
        // A transfer may have begun meanwhile. It stores `revoked` first, so at least one side sees the other.
        if self.revoked.load(SeqCst) == metrics.term + 1 {
            self.until.store(0, SeqCst);
        }
    }
}

/// What the lease depends on, at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseFacts {
    pub(crate) term: u64,
    pub(crate) leads: bool,
    /// This member has applied an entry of its own leadership.
    pub(crate) own_applied: bool,
    pub(crate) votes: bool,
    pub(crate) alone: bool,
    pub(crate) acked: Option<Instant>,
}

impl LeaseFacts {
    pub(crate) fn of(me: MemberId, metrics: &Metrics, last_contact: &LastContact) -> Self {
        let leader = metrics.vote.leader_id();
        let membership = metrics.membership_config.membership();
        let mut voters = membership.voter_ids();
        let votes = membership.voter_ids().any(|id| id == me);
        Self {
            term: metrics.current_term,
            leads: metrics.state.is_leader() && metrics.current_leader == Some(me) && leader.node_id == me,
            own_applied: metrics
                .last_applied
                .as_ref()
                .is_some_and(|id| id.committed_leader_id() == leader && leader.term == metrics.current_term),
            votes,
            alone: voters.next() == Some(me) && voters.next().is_none() && membership.get_joint_config().len() == 1,
            acked: metrics
                .last_quorum_acked
                .map(|at| *at)
                .zip(last_contact.by_majorities(membership.get_joint_config(), me, &metrics.vote))
                .map(|(openraft, here)| openraft.min(here)),
        }
    }

    fn until(&self, _me: MemberId, lease: Duration) -> u64 {
        let own_applied = self.own_applied;
        #[cfg(madsim)]
        let own_applied = own_applied || mutants::on(Mutant::ReadBeforeOwnTerm);
        if !(self.leads && own_applied && self.votes) {
            return 0;
        }
        // A single voter is its own majority.
        let acked = if self.alone { Some(Instant::now()) } else { self.acked };
        let margin = lease / 10;
        #[cfg(madsim)]
        let margin = if mutants::on(Mutant::LeaseWithoutMargin) { Duration::ZERO } else { margin };
        acked.map_or(0, |at| (at + lease - margin).as_nanos())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_millis(100);

    fn facts() -> LeaseFacts {
        LeaseFacts { term: 4, leads: true, own_applied: true, votes: true, alone: false, acked: Some(Instant::now()) }
    }

    fn holds(facts: LeaseFacts) -> bool {
        let lease = Lease::default();
        lease.update(1, &facts, LEASE);
        lease.holds()
    }

    #[test]
    fn only_an_established_leader_with_recent_answers_has_a_lease() {
        assert!(holds(facts()));
        assert!(!holds(LeaseFacts { leads: false, ..facts() }));
        assert!(!holds(LeaseFacts { own_applied: false, ..facts() }));
        assert!(!holds(LeaseFacts { votes: false, ..facts() }));
        assert!(!holds(LeaseFacts { acked: None, ..facts() }));
        assert!(!holds(LeaseFacts { acked: Some(Instant::now() - LEASE * 9 / 10), ..facts() }));
        assert!(holds(LeaseFacts { alone: true, acked: None, ..facts() }));
    }

    #[test]
    fn a_majority_of_each_configuration_must_answer_this_leader() {
        let (last_contact, vote, older) =
            (LastContact::default(), Vote::new_committed(2, 1), Vote::new_committed(1, 1));
        let at = |ms| Instant::now() - Duration::from_secs(1) + Duration::from_millis(ms);
        let (early, late) = (at(0), at(500));
        let three = [BTreeSet::from([1, 2, 3])];
        assert_eq!(last_contact.by_majorities(&three, 1, &vote), None);
        last_contact.record(2, older, late);
        assert_eq!(last_contact.by_majorities(&three, 1, &vote), None);
        last_contact.record(2, vote, early);
        assert_eq!(last_contact.by_majorities(&three, 1, &vote), Some(early));
        last_contact.record(3, vote, late);
        assert_eq!(last_contact.by_majorities(&three, 1, &vote), Some(late));
        last_contact.record(3, vote, early);
        assert_eq!(last_contact.by_majorities(&three, 1, &vote), Some(late), "it never goes back");
        // A leader that does not vote does not count. Of four voters, three are needed.
        assert_eq!(last_contact.by_majorities(&[BTreeSet::from([2, 3])], 1, &vote), Some(early));
        assert_eq!(last_contact.by_majorities(&[BTreeSet::from([1, 2, 3, 4])], 1, &vote), Some(early));
        let joint = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 4, 5])];
        assert_eq!(last_contact.by_majorities(&joint, 1, &vote), None);
        last_contact.record(5, vote, early);
        assert_eq!(last_contact.by_majorities(&joint, 1, &vote), Some(early));
    }

    #[test]
    fn a_transfer_ends_the_lease_for_the_rest_of_the_term() {
        let lease = Lease::default();
        lease.update(1, &facts(), LEASE);
        lease.revoke(4);
        assert!(!lease.holds());
        lease.update(1, &facts(), LEASE);
        assert!(!lease.holds());
        lease.update(1, &LeaseFacts { term: 5, ..facts() }, LEASE);
        assert!(lease.holds());
    }
}
