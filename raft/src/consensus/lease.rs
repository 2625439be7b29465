//! The leader's lease: until it expires, reads on this member can't be stale (dissertation, §6.4.1).
//!
//! The network records each answer of a follower in [`LastContact`]. The group's watch (`group/watch.rs`) derives
//! [`LeaseFacts`] from these answers and openraft's metrics, and passes them to [`Lease::update`]. A read then only
//! compares the clock with one atomic. `docs/internals/consensus.md` has the whole argument.
//!
//! With each answer, a follower promises not to vote for another leader for some time (`promise.rs`). The leader counts
//! that time from when it SENT the request, and relies on nine tenths of it, because clocks may differ in speed: one
//! may be 5 % too slow and another 5 % too fast. The lease lasts while a majority is bound. The lease's clock continues
//! while the machine is suspended. A read checks the lease after it has run, so the check also detects a pause of the
//! process during the read.
//!
//! The leader is part of that majority. openraft's *guard* makes it reject votes for its own `election_max` after a
//! majority has answered. openraft only estimates that moment, from the log positions in the answers. [`LastContact`]
//! records it for each request, and the lease uses the earlier of the two times.
//!
//! Entries and heartbeats extend the lease. A read that finds half of it gone asks for a renewal, because promises can
//! be short.
//!
//! A follower of a version before 0.4.0 does not state its promise, so the leader counts it as a promise of zero time.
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
use tokio::sync::Notify;

use crate::runtime::Instant;
use crate::signal::Signal;
use crate::types::{MemberId, Metrics, Vote};

/// The value of [`Lease::renew_at`] while a read has asked for a renewal already.
const RENEWAL_WANTED: u64 = u64::MAX;

/// Returns the part of a promise that a lease relies on. The rest allows for clocks of different speed.
fn reliable(promise: Duration) -> Duration {
    #[cfg(madsim)]
    if mutants::on(Mutant::LeaseWithoutMargin) {
        return promise;
    }
    promise - promise / 10
}

/// Returns whether the last applied entry is one of the present leadership.
pub(crate) fn has_applied_own_entry(metrics: &Metrics) -> bool {
    // A log id names the leader that has appended the entry, with its term.
    let leader = metrics.vote.leader_id();
    let is_own = metrics.last_applied.as_ref().is_some_and(|id| id.committed_leader_id() == leader);
    is_own && leader.term == metrics.current_term
}

/// The last request that a member has answered.
#[derive(Clone, Copy)]
struct Contact {
    /// The leadership in which the request was sent: this member's vote at that time.
    under: Vote,
    sent: Instant,
    /// For how long the answer has promised to elect no other leader.
    promise: Duration,
}

/// This member, and the time with which it counts towards a majority. A leader sends no requests to itself, so it has
/// no [`Contact`].
#[derive(Clone, Copy)]
struct OwnTime {
    member: MemberId,
    time: Instant,
}

/// The last contact of a leader with each member. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct LastContact {
    contacts: Arc<Mutex<BTreeMap<MemberId, Contact>>>,
    /// Signals each answer.
    pub(crate) answered: Arc<Signal>,
}

impl LastContact {
    /// Records that a member has answered a request, which was sent at `sent` during the leadership `under`.
    pub(crate) fn record(&self, member: MemberId, under: Vote, sent: Instant, promise: Duration) {
        let mut all = self.contacts.lock();
        // Answers to an earlier request or leadership may still arrive.
        if all.get(&member).is_none_or(|known| (known.under, known.sent) < (under, sent)) {
            all.insert(member, Contact { under, sent, promise });
        }

        drop(all);
        self.answered.notify();
    }

    /// Returns the latest time such that a majority of each configuration has answered requests sent since then.
    ///
    /// `configs` has one set of voters, or two during a membership change (joint consensus; dissertation, §4.3).
    pub(crate) fn by_majorities(&self, configs: &[BTreeSet<MemberId>], me: MemberId, under: &Vote) -> Option<Instant> {
        self.majority_time(configs, OwnTime { member: me, time: Instant::now() }, under, |contact| contact.sent)
    }

    /// Returns until when a majority of each configuration is bound by its promises. This member is bound until
    /// `own.time`.
    fn bound_until(&self, configs: &[BTreeSet<MemberId>], own: OwnTime, under: &Vote) -> Option<Instant> {
        #[cfg(madsim)]
        if mutants::on(Mutant::OwnTimeoutAssumed) {
            return Some(own.time);
        }
        let bound = self.majority_time(configs, own, under, |contact| contact.sent + reliable(contact.promise))?;

        // Even if the followers alone are bound for longer, the lease must end before this member may vote for another
        // leader.
        Some(bound.min(own.time))
    }

    /// Gives each voter a time, and returns the latest time that a majority of each configuration reaches. Returns
    /// `None` if too few voters have answered during the leadership `under`.
    fn majority_time(
        &self,
        configs: &[BTreeSet<MemberId>],
        own: OwnTime,
        under: &Vote,
        time_of: impl Fn(&Contact) -> Instant,
    ) -> Option<Instant> {
        let all = self.contacts.lock();
        let time_of_voter = |id: &MemberId| {
            if *id == own.member {
                return Some(own.time);
            }
            all.get(id).filter(|contact| contact.under == *under).map(&time_of)
        };

        // With the latest time first, the voters up to the one in the middle are the smallest majority.
        let of_majority = |voters: &BTreeSet<MemberId>| {
            let mut times: Vec<Instant> = voters.iter().filter_map(time_of_voter).collect();
            times.sort_unstable_by(|a, b| b.cmp(a));
            times.get(voters.len() / 2).copied()
        };

        // `None` is the least value, so one configuration without a majority decides.
        configs.iter().map(of_majority).min().flatten()
    }
}

/// The lease of one group. Its times are [`Instant::as_nanos`], so that reads need no lock.
#[derive(Default)]
pub(crate) struct Lease {
    /// When the lease ends; zero: there is none.
    until: AtomicU64,
    /// When a read should ask for a renewal, or [`RENEWAL_WANTED`].
    renew_at: AtomicU64,
    /// Wakes the task that renews the lease, when a read has asked for that.
    pub(crate) wanted: Notify,
    /// Signals that the lease ends later than before.
    pub(crate) extended: Signal,
    /// Terms below this one get no lease: in the last of them a transfer has begun, or this member has voted for
    /// another leader.
    revoked: AtomicU64,
    /// For a mutant: the end that the previous update has computed.
    #[cfg(madsim)]
    seen_last: AtomicU64,
    /// See [`Lease::freeze`].
    #[cfg(madsim)]
    is_frozen: std::sync::atomic::AtomicBool,
}

impl Lease {
    /// Returns whether reads that have run until now were current.
    pub(crate) fn holds(&self) -> bool {
        self.holds_at(Instant::now().as_nanos())
    }

    /// Like [`Lease::holds`], but also asks for a renewal once half of the lease is gone, because more reads are likely
    /// to follow.
    pub(crate) fn covers_read(&self) -> bool {
        let now = Instant::now().as_nanos();

        // The load keeps most reads from writing to shared memory. The swap lets only one of them ask.
        let is_renewal_due = now >= self.renew_at.load(SeqCst);
        if is_renewal_due && self.renew_at.swap(RENEWAL_WANTED, SeqCst) != RENEWAL_WANTED {
            self.wanted.notify_one();
        }
        self.holds_at(now)
    }

    fn holds_at(&self, now: u64) -> bool {
        let until = self.until.load(SeqCst);
        #[cfg(madsim)]
        if mutants::on(Mutant::StaleLeaseCheck) || self.is_frozen.load(SeqCst) {
            return until != 0;
        }
        now < until
    }

    /// Ends the lease for good, in this term and all earlier ones.
    pub(crate) fn revoke(&self, term: u64) {
        #[cfg(madsim)]
        if mutants::on(Mutant::LeaseDuringTransfer) || mutants::on(Mutant::DeposedLeaderKeepsLease) {
            return;
        }
        // `update` relies on this order.
        self.revoked.fetch_max(term + 1, SeqCst);
        self.until.store(0, SeqCst);
    }

    /// Returns whether [`Lease::revoke`] has ended the lease of this term.
    pub(crate) fn is_revoked_in(&self, term: u64) -> bool {
        self.revoked.load(SeqCst) > term
    }

    /// A deliberate fault of the simulator: the lease does not run out.
    #[cfg(madsim)]
    pub(crate) fn freeze(&self, is_frozen: bool) {
        self.is_frozen.store(is_frozen, SeqCst);
    }

    /// Ends the lease now. Unlike after [`Lease::revoke`], the next update can begin a new one.
    pub(crate) fn end(&self) {
        self.until.store(0, SeqCst);
    }

    /// Sets the end of the lease to what the facts allow, which may be no lease.
    pub(crate) fn update(&self, facts: &LeaseFacts) {
        #[cfg(madsim)]
        if mutants::on(Mutant::DeposedLeaderKeepsLease) && !facts.leads {
            return;
        }
        let until = facts.until();
        #[cfg(madsim)]
        let until = if mutants::on(Mutant::StaleLeaseCheck) {
            self.seen_last.swap(if until > Instant::now().as_nanos() { until } else { 0 }, SeqCst)
        } else {
            until
        };

        debug_assert!(
            until == 0 || (facts.leads && facts.votes && facts.own_applied),
            "invariant: only a voting leader that has applied an entry of its own has a lease: {facts:?}"
        );

        let is_revoked = || self.is_revoked_in(facts.term);
        let until = if is_revoked() { 0 } else { until };
        let before = self.until.swap(until, SeqCst);

        // A `revoke` may have run since the check, and the swap would have undone it. It stores `revoked` first, so
        // either this second check sees it, or its own store to `until` comes after the swap.
        if is_revoked() {
            self.until.store(0, SeqCst);
        } else if until > before {
            // The lease is extended. Reads ask for the next renewal once half of it is gone.
            self.renew_at.store(Instant::now().as_nanos().midpoint(until), SeqCst);
            self.extended.notify();
        }
    }
}

/// What the lease depends on, at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseFacts {
    pub(crate) term: u64,
    /// This member is the leader.
    pub(crate) leads: bool,
    /// This member has applied an entry of its own leadership, and with it all earlier commits (dissertation, §6.4).
    pub(crate) own_applied: bool,
    /// This member is a voter. A leader that removes itself leads for a while without being one.
    pub(crate) votes: bool,
    /// This member is the only voter.
    pub(crate) alone: bool,
    /// When the last request that a majority has answered was sent.
    pub(crate) acked: Option<Instant>,
    /// Until when a majority certainly elects no other leader.
    pub(crate) bound_until: Option<Instant>,
}

impl LeaseFacts {
    /// Derives the facts from openraft's metrics and the followers' answers. `election_max` is the length of openraft's
    /// guard.
    pub(crate) fn of(me: MemberId, metrics: &Metrics, last_contact: &LastContact, election_max: Duration) -> Self {
        let leader = metrics.vote.leader_id();
        let leads = metrics.state.is_leader() && metrics.current_leader == Some(me) && leader.node_id == me;
        let own_applied = has_applied_own_entry(metrics);

        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config();
        let votes = configs.iter().any(|voters| voters.contains(&me));
        let alone = votes && matches!(&configs[..], [voters] if voters.len() == 1);

        // openraft only estimates when a majority has answered, but starts this member's guard from there. So the
        // earlier time counts.
        let counted = last_contact.by_majorities(configs, me, &metrics.vote);
        let acked = metrics.last_quorum_acked.zip(counted).map(|(openraft, here)| here.min(*openraft));

        // A single voter is its own majority.
        let guarded_since = if alone { Some(Instant::now()) } else { acked };
        let bound_until = guarded_since.and_then(|since| {
            let own = OwnTime { member: me, time: since + reliable(election_max) };
            last_contact.bound_until(configs, own, &metrics.vote)
        });

        // No promise counts for longer than this member's guard. One clock may be 5 % slow, and another 5 % fast.
        debug_assert!(
            bound_until.is_none_or(|until| until - Instant::now() <= election_max * 95 / 105),
            "invariant: a lease is shorter than the guard of {election_max:?} by the margin for clocks"
        );

        Self { term: metrics.current_term, leads, own_applied, votes, alone, acked, bound_until }
    }

    /// Returns the end of the lease in nanoseconds, or zero if this member may not have one.
    fn until(&self) -> u64 {
        let own_applied = self.own_applied;
        #[cfg(madsim)]
        let own_applied = own_applied || mutants::on(Mutant::ReadBeforeOwnTerm);

        let may_have_lease = self.leads && own_applied && self.votes;
        match self.bound_until {
            Some(until) if may_have_lease => until.as_nanos(),
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(100);

    fn facts() -> LeaseFacts {
        let acked = Some(Instant::now());
        let bound_until = Some(Instant::now() + LEASE);
        LeaseFacts { term: 4, leads: true, own_applied: true, votes: true, alone: false, acked, bound_until }
    }

    fn holds(facts: LeaseFacts) -> bool {
        let lease = Lease::default();
        lease.update(&facts);
        lease.holds()
    }

    #[test]
    fn only_an_established_leader_with_recent_answers_has_a_lease() {
        assert!(holds(facts()));
        assert!(!holds(LeaseFacts { leads: false, ..facts() }));
        assert!(!holds(LeaseFacts { own_applied: false, ..facts() }));
        assert!(!holds(LeaseFacts { votes: false, ..facts() }));
        assert!(!holds(LeaseFacts { bound_until: None, ..facts() }));
        assert!(!holds(LeaseFacts { bound_until: Some(Instant::now()), ..facts() }));
    }

    #[test]
    fn a_lease_ends_with_nine_tenths_of_the_promises_of_a_majority() {
        let last_contact = LastContact::default();
        let vote = Vote::new_committed(2, 1);
        let sent = Instant::now();
        let after = |ms| sent + Duration::from_millis(ms);
        let promise = |id, ms| last_contact.record(id, vote, sent, Duration::from_millis(ms));
        let own = OwnTime { member: 1, time: after(2700) };
        let until = |voters: &[u64]| last_contact.bound_until(&[voters.iter().copied().collect()], own, &vote);
        assert_eq!((until(&[1]), until(&[1, 2, 3])), (Some(after(2700)), None));
        promise(2, 0);
        assert_eq!(until(&[1, 2, 3]), Some(sent), "a follower of an earlier version");
        promise(3, 400);
        assert_eq!(until(&[1, 2, 3]), Some(after(360)));
        [4, 5].into_iter().for_each(|id| promise(id, 5000));
        assert_eq!(until(&[1, 4, 5]), Some(after(2700)), "openraft lets the leader vote after its own timeout");
        assert_eq!(until(&[1, 2, 3, 4]), Some(after(360)));
    }

    #[test]
    fn a_majority_of_each_configuration_must_answer_this_leader() {
        let last_contact = LastContact::default();
        let vote = Vote::new_committed(2, 1);
        let older = Vote::new_committed(1, 1);
        let at = |ms| Instant::now() - Duration::from_secs(1) + Duration::from_millis(ms);
        let early = at(0);
        let late = at(500);
        let three = [BTreeSet::from([1, 2, 3])];
        assert_eq!(last_contact.by_majorities(&three, 1, &vote), None);
        last_contact.record(2, older, late, LEASE);
        assert_eq!(last_contact.by_majorities(&three, 1, &vote), None);
        last_contact.record(2, vote, early, LEASE);
        assert_eq!(last_contact.by_majorities(&three, 1, &vote), Some(early));
        last_contact.record(3, vote, late, LEASE);
        assert_eq!(last_contact.by_majorities(&three, 1, &vote), Some(late));
        last_contact.record(3, vote, early, LEASE);
        assert_eq!(last_contact.by_majorities(&three, 1, &vote), Some(late), "it never goes back");
        // A leader that does not vote does not count. Of four voters, three are needed.
        assert_eq!(last_contact.by_majorities(&[BTreeSet::from([2, 3])], 1, &vote), Some(early));
        assert_eq!(last_contact.by_majorities(&[BTreeSet::from([1, 2, 3, 4])], 1, &vote), Some(early));
        let joint = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 4, 5])];
        assert_eq!(last_contact.by_majorities(&joint, 1, &vote), None);
        last_contact.record(5, vote, early, LEASE);
        assert_eq!(last_contact.by_majorities(&joint, 1, &vote), Some(early));
    }

    #[test]
    fn a_transfer_ends_the_lease_for_the_rest_of_the_term() {
        let lease = Lease::default();
        lease.update(&facts());
        lease.revoke(4);
        assert!(!lease.holds());
        lease.update(&facts());
        assert!(!lease.holds());
        lease.update(&LeaseFacts { term: 5, ..facts() });
        assert!(lease.holds());
    }
}
