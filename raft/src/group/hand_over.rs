//! Hands leadership to another member: on request, before a stop, when this member is removed, when its state is
//! damaged, and when its disk is full or hangs. This is the leadership transfer of the dissertation, §3.10.
//!
//! Writes continue until the successor lacks only the last few entries. Only then new writes wait, for at most one
//! election timeout. So a successor that hangs or has just died does not affect the group. A successor must also have
//! applied its log, because it answers no write before that.
//!
//! Invariant: the lease ends before the transfer begins, because a transfer releases the followers from their promises.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use futures_util::stream::{FuturesUnordered, StreamExt};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::messages::{GroupRequest, NOT_OPEN, outcome};
use super::replica::{CAUGHT_UP, Replica};
use crate::error::ChangeError;
use crate::runtime::Instant;
use crate::services::GROUPS;
use crate::types::{MemberId, Metrics, witnesses_in};

/// How long a successor may take to catch up while writes continue.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a voter may take to answer whether it is fit, when this member must hand over because of its disk or its
/// state.
const FIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the index of the last entry that a member is known to hold. Only a leader knows that.
fn matched(metrics: &Metrics, id: MemberId) -> Option<u64> {
    let matched = metrics.replication.as_ref()?;
    matched.get(&id).cloned().flatten().map(|log_id| log_id.index())
}

/// Returns whether a member lacks at most [`CAUGHT_UP`] entries, and the leader's log still has them.
fn has_caught_up(metrics: &Metrics, id: MemberId) -> bool {
    let matched = matched(metrics, id);
    let lacks_few = matched.map(|index| index + CAUGHT_UP) >= metrics.last_log_index;
    let needs_snapshot = matched < metrics.purged.map(|log_id| log_id.index());
    lacks_few && !needs_snapshot
}

/// Returns whether this member still leads in this term.
fn leads_in(metrics: &Metrics, term: u64) -> bool {
    metrics.state.is_leader() && metrics.current_term == term
}

/// Returns the error for a transfer that has not begun.
fn stays(why: impl std::fmt::Display) -> ChangeError {
    ChangeError::Refused(format!("{why}; leadership stays with this member"))
}

/// Returns the error for a successor that lags.
fn too_slow(id: MemberId) -> ChangeError {
    stays(format_args!("member {id} did not catch up in time"))
}

/// Which member may succeed the leader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// The given member. If it cannot take over, the transfer fails.
    Only(MemberId),
    /// The best voter. If a member is given, it is asked first.
    Any(Option<MemberId>),
    /// A voter without a state, which only passes its log on to one that has the data.
    Courier(MemberId),
}

/// What a probe has shown about a possible successor.
#[derive(Clone, Copy)]
enum Fitness {
    /// It can lead now.
    Fit,
    /// It runs, but is still applying entries or repairing its state, or has not answered the question in time.
    NotYet,
    /// It would rather not lead, because its disk is full or hangs.
    Refuses,
    /// It answers no ping, or its replica is not open.
    Absent,
}

impl Replica {
    /// Hands leadership over, and returns the new leader.
    ///
    /// [`ChangeError::Unknown`] means that the transfer has begun, but the successor does not lead. After any other
    /// error, nothing has changed.
    pub(crate) async fn hand_over(&self, to: Target) -> Result<MemberId, ChangeError> {
        let metrics = self.leading()?;
        if to == Target::Only(self.me.member) {
            return Ok(self.me.member);
        }

        // A sleeping group sends nothing, so no successor would catch up.
        self.wake();
        let term = metrics.current_term;
        let target = self.choose_successor(to, &metrics).await?;
        tracing::debug!(group = self.id, to = target, term, "transferring leadership");
        let _announced = Announced::new(self);

        // Writes continue while the successor gets most of the log.
        let may_go_on = |metrics: &Metrics| !leads_in(metrics, term) || has_caught_up(metrics, target);
        let caught_up = self.consensus.wait_for(Instant::now() + CATCH_UP_TIMEOUT, may_go_on).await;
        caught_up.ok_or_else(|| too_slow(target))?;

        // New writes wait at the gate until this function ends, and then go to the new leader.
        let _gate = self.consensus.proposer.gate().close();
        self.replicate_rest(term, target).await?;

        // From here on the followers may elect the successor at any moment, so lease reads end.
        self.consensus.lease.revoke(term);
        self.consensus.raft.trigger().transfer_leader(target).await.map_err(|_| ChangeError::Stopped)?;

        // The successor's vote request waits on this member until `name` is called (`consensus/successor.rs`). openraft
        // rejects that request while it leads, so the vote of `step_aside` must reach it first. `join` polls in order,
        // so `name` runs as soon as that vote is on its way.
        join(self.step_aside(term, target), async { self.consensus.successor.name(term, target) }).await;

        self.await_new_leader(term, target).await
    }

    /// Waits until the entries in flight are answered, and the successor has the whole log. The gate must be closed.
    /// Fails if that takes longer than an election would, or if this member no longer leads in `term`.
    async fn replicate_rest(&self, term: u64, target: MemberId) -> Result<(), ChangeError> {
        let most = self.timings.election_max;
        #[cfg(madsim)]
        let most = if mutants::on(Mutant::SuccessorNotProbed) { CATCH_UP_TIMEOUT } else { most };
        let deadline = Instant::now() + most;

        // An entry that waits for a hanging file of flash never drains. Waiting for it would keep this member the
        // leader for good, because its heartbeats go on.
        if !self.consensus.disk.only_file_hangs() {
            let drained = self.consensus.proposer.gate().drained();
            tokio::time::timeout(deadline - Instant::now(), drained).await.map_err(|_| too_slow(target))?;
        }

        // With a shorter log, the successor could lose the election.
        let last = self.last_log();
        let may_go_on = |metrics: &Metrics| !leads_in(metrics, term) || matched(metrics, target) >= Some(last);
        self.consensus.wait_for(deadline, may_go_on).await.ok_or_else(|| too_slow(target))?;

        if !leads_in(&self.leading()?, term) {
            return Err(stays("there was an election meanwhile"));
        }
        Ok(())
    }

    /// Waits for the result of a transfer that began in `term`.
    async fn await_new_leader(&self, term: u64, target: MemberId) -> Result<MemberId, ChangeError> {
        // If the successor has died meanwhile, the others elect one of them, or this member.
        let deadline = Instant::now() + self.timings.election_max * 2;
        let has_new_leader = |metrics: &Metrics| metrics.current_leader.is_some() && metrics.current_term > term;
        let elected = self.consensus.wait_for(deadline, has_new_leader).await;

        match elected.and_then(|metrics| metrics.current_leader) {
            Some(leader) if leader == target => Ok(leader),
            Some(leader) => Err(ChangeError::Unknown(format!("member {leader} leads now instead of member {target}"))),
            None => Err(ChangeError::Unknown("no member has become leader yet".into())),
        }
    }

    /// Votes for the successor at once. openraft would wait for its request. If that request never came, this member
    /// would reject every write until the transfer has timed out.
    async fn step_aside(&self, term: u64, successor: MemberId) {
        assert!(self.consensus.lease.is_revoked_in(term), "invariant: the lease of term {term} ends before a transfer");

        // The lease of a leader that has stepped down ends anyway, a few milliseconds later. That would hide
        // `LeaseDuringTransfer`.
        #[cfg(madsim)]
        if mutants::on(Mutant::LeaderWaitsForSuccessor) || mutants::on(Mutant::LeaseDuringTransfer) {
            self.allow_elections(!mutants::on(Mutant::LeaderWaitsForSuccessor));
            return;
        }
        self.step_down(term, Some(successor)).await;
    }

    /// Returns the other voters with data that have answered lately, the best successor first: those that have caught
    /// up, do not stand back (`consensus/stand_back.rs`) and will keep their replica. Among equals, the longer log
    /// comes first.
    fn successors(&self, metrics: &Metrics) -> Vec<MemberId> {
        let witnesses = witnesses_in(metrics.membership_config.membership());
        let may_lead = |id: &MemberId| *id != self.me.member && !witnesses.contains(id);
        let mut candidates: Vec<_> = self.answering(metrics).into_iter().filter(may_lead).collect();
        candidates.sort_by_key(|id| {
            // The placement of a dependent group may be about to move a replica away.
            let keeps_replica = !self.is_dependent() || self.placement.lock().replicas.contains_key(id);
            let is_preferred = has_caught_up(metrics, *id) && !self.stand_back.contains(*id) && keeps_replica;
            std::cmp::Reverse((is_preferred, matched(metrics, *id)))
        });
        candidates
    }

    /// Chooses a voter that answers right now. The metrics do not show that: a hanging one still counts as healthy for
    /// a while.
    async fn choose_successor(&self, to: Target, metrics: &Metrics) -> Result<MemberId, ChangeError> {
        let preferred = match to {
            Target::Only(id) => return self.await_successor(id, metrics).await.map(|()| id),
            Target::Any(preferred) => preferred,
            Target::Courier(id) => return Ok(id),
        };

        // The stable sort moves the preferred member to the front, and keeps the order of the others.
        let mut candidates = self.successors(metrics);
        candidates.sort_by_key(|id| Some(*id) != preferred);

        // If no voter is fit, the best one that runs is still better than none.
        let mut fallback = None;
        for id in candidates {
            match self.probe(id).await {
                Fitness::Fit => return Ok(id),
                Fitness::NotYet | Fitness::Refuses => fallback = fallback.or(Some(id)),
                Fitness::Absent => {}
            }
        }
        fallback.ok_or_else(|| stays("no other voter responds"))
    }

    /// Waits until the member that the caller has named can take over.
    async fn await_successor(&self, id: MemberId, metrics: &Metrics) -> Result<(), ChangeError> {
        if !metrics.membership_config.voter_ids().any(|voter| voter == id) {
            return Err(match metrics.membership_config.get_node(&id) {
                Some(_) => ChangeError::Refused(format!("member {id} does not vote, so it can't lead")),
                None => ChangeError::NoSuchMember(id),
            });
        }

        if metrics.membership_config.get_node(&id).is_some_and(|listed| listed.is_witness) {
            return Err(stays(format_args!("member {id} is a witness, which has no data")));
        }

        // The loop needs no pause: each probe takes a round trip, and a member that is not ready delays its answer.
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            match self.probe(id).await {
                // The caller's choice overrides the member's refusal.
                Fitness::Fit | Fitness::Refuses => return Ok(()),
                Fitness::Absent => return Err(stays(format_args!("member {id} does not respond"))),
                Fitness::NotYet if Instant::now() >= deadline => return Err(too_slow(id)),
                Fitness::NotYet => {}
            }
        }
    }

    /// Pings a member, and then asks whether it is fit to lead now.
    async fn probe(&self, id: MemberId) -> Fitness {
        #[cfg(madsim)]
        if mutants::on(Mutant::SuccessorNotProbed) {
            return Fitness::Fit;
        }
        if !self.transport.answers(id, self.timings.election_min).await {
            return Fitness::Absent;
        }

        // The successor must have applied nearly as much as this member.
        let index = self.consensus.machine.applied_index().unwrap_or(0).saturating_sub(CAUGHT_UP);
        match self.ask_if_fit(id, index, self.timings.election_min * 2).await.split_first() {
            // An answer is an outcome and a text. Released builds have no outcome for a replica that is not open, so
            // only the text shows it.
            Some((_, NOT_OPEN)) => Fitness::Absent,
            Some((&outcome::DONE, _)) => Fitness::Fit,
            Some((&outcome::NOT_YET, _)) | None => Fitness::NotYet,
            Some(_) => Fitness::Refuses,
        }
    }

    /// Sends [`GroupRequest::Fit`], and returns the answer: an [`outcome`] and perhaps a reason. It is empty if there
    /// is none.
    pub(super) async fn ask_if_fit(&self, id: MemberId, index: u64, timeout: Duration) -> Bytes {
        self.transport.call(id, GROUPS, GroupRequest::Fit(index).encode(self.id), timeout).await.unwrap_or_default()
    }

    /// Hands leadership to the first voter that reports an intact state, because this member's is damaged.
    pub(crate) async fn hand_over_for_repair(&self) -> Result<MemberId, ChangeError> {
        // All voters are asked at once, because a damaged one delays its answer. Index 0 asks only about the disk and
        // the state.
        let ask = async |id| (id, self.ask_if_fit(id, 0, FIT_TIMEOUT).await);
        let mut answers: FuturesUnordered<_> = self.successors(&self.leading()?).into_iter().map(ask).collect();

        while let Some((id, answer)) = answers.next().await {
            if answer.first() == Some(&outcome::DONE) {
                return self.hand_over(Target::Any(Some(id))).await;
            }
        }
        Err(stays("no other voter is fit to lead"))
    }

    /// Hands leadership to a member whose disk has room, because this one's is full or hangs.
    pub(crate) async fn hand_over_for_room(&self) -> Result<(), ChangeError> {
        for id in self.successors(&self.leading()?) {
            let is_fit = self.ask_if_fit(id, 0, FIT_TIMEOUT).await.first() == Some(&outcome::DONE);
            if is_fit {
                let why = if self.consensus.disk.hangs() {
                    "the disk hangs: transferring leadership to another member"
                } else {
                    "the disk is full: transferring leadership to a member with free space"
                };
                tracing::warn!(group = self.id, to = id, "{why}");
                return self.hand_over(Target::Any(Some(id))).await.map(drop);
            }
        }
        Err(ChangeError::Refused("no other voter has a working disk with free space".into()))
    }
}

/// Counts the start of a transfer in [`Group::transfers`](super::Group::transfers), and its end when it is dropped.
struct Announced<'a>(&'a Replica);

impl<'a> Announced<'a> {
    fn new(replica: &'a Replica) -> Self {
        let announced = Self(replica);
        announced.count();
        announced
    }

    /// Raises the count, and wakes the tasks that watch the leadership.
    fn count(&self) {
        self.0.transfers.fetch_add(1, SeqCst);
        self.0.leader_changed.notify();
    }
}

impl Drop for Announced<'_> {
    fn drop(&mut self) {
        self.count();
    }
}
