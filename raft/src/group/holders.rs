//! Finds out which replicas have the data, and decides from that which membership changes are safe.
//!
//! A damaged or unloaded replica votes and appends like any other. So Raft's majorities protect only the log, and these
//! rules protect the state:
//!
//! * A replica that may have the data leaves only if a majority of the remaining voters has it.
//! * A replica that moves leaves only once its successor has the data.
//! * A learner becomes a voter only once it has the data.
//!
//! A group with a witness has further rules, which keep the invariant of `consensus/settled.rs` for the new voters:
//!
//! * A copy counts only once it has synced all that the witness may have purged.
//! * A witness becomes a voter only beside two copies, and only if enough copies count.
//! * A copy that may have the data never leaves a witness with a single copy.
//!
//! A replica that is damaged or dead may always leave, so no rule outlasts the repairs.
//!
//! A replica may lose its state between its answer and the commit of the change. That is no worse than a loss just
//! after the commit, which no check can prevent, and for which the majority is the margin. Two changes never rely on
//! the same answers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::Group;
use super::messages::{GroupRequest, MALFORMED, outcome};
use super::replica::{Handle, Replica};
use super::state::GroupState;
use crate::backoff::Backoff;
use crate::codec::repair::{Condition, RepairRequest};
use crate::consensus::followers::Trouble;
use crate::consensus::settled::needed_copies;
use crate::error::{CallError, ChangeError};
use crate::placement::number_of;
use crate::runtime::Instant;
use crate::services::GROUPS;
use crate::types::{GroupId, MemberId, Metrics, witnesses_in};

/// How long a replica may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a change waits for replicas that are behind or slow. It does not wait for repairs.
const PATIENCE: Duration = Duration::from_secs(2);
/// The pauses between two rounds of questions. They begin short, because a follower applies the previous change just
/// after the leader.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

/// A change of one replica's part in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RoleChange {
    Promote(MemberId),
    Remove(MemberId),
}

/// What a replica has of the group's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Holding {
    /// Its state is intact, and includes the latest membership change. So a new replica has loaded all that it has
    /// joined for.
    Data,
    /// It is a witness, and its log includes the latest membership change.
    Log,
    /// Its state is intact, or it is a witness, but it lacks entries.
    Behind,
    /// It is damaged or unloaded.
    Damaged,
    /// It is getting a snapshot, or the copy for its repair.
    Receiving,
    /// Its member is dead, or has lost its disk.
    Gone,
    /// Its member runs, but has not answered for it.
    Unknown,
}

impl Holding {
    fn of(condition: Condition, since: u64) -> Self {
        match condition {
            Condition::Intact { applied, .. } if applied >= since => Self::Data,
            Condition::Witness { last_log, .. } if last_log >= since => Self::Log,
            Condition::Intact { .. } | Condition::Witness { .. } => Self::Behind,
            Condition::Damaged { .. } => Self::Damaged,
            Condition::Receiving => Self::Receiving,
        }
    }

    fn of_answer(answer: &Bytes, since: u64) -> Self {
        match (condition_in(answer), answer.split_first()) {
            (Some(condition), _) => Self::of(condition, since),
            // A version without repairs stops on damage.
            (None, Some((_, MALFORMED))) => Self::Data,
            (None, _) => Self::Unknown,
        }
    }

    /// Whether the next question may have another answer, without any repair or restart.
    fn is_passing(self) -> bool {
        matches!(self, Self::Behind | Self::Unknown)
    }

    /// The words that follow "member 2".
    fn as_str(self) -> &'static str {
        match self {
            Self::Data => "has the data",
            Self::Log => "is a witness",
            Self::Behind => "is catching up",
            Self::Damaged => "is damaged or unloaded",
            Self::Receiving => "is still receiving the data",
            Self::Gone => "is unreachable or has lost its disk",
            Self::Unknown => "has not reported its data",
        }
    }
}

/// Reads the answer to [`RepairRequest::Condition`], unless the member has rejected that request.
fn condition_in(answer: &Bytes) -> Option<Condition> {
    let is_answered = answer.first() == Some(&outcome::DONE);
    if is_answered { Condition::read(answer.slice(1..)).ok() } else { None }
}

/// The answers of a group's replicas.
struct Census {
    group: GroupId,
    voters: BTreeSet<MemberId>,
    /// They may be voters or learners.
    witnesses: BTreeSet<MemberId>,
    /// For each replica that moves to another member, the voters that take its place.
    successors: BTreeMap<MemberId, Vec<MemberId>>,
    holdings: BTreeMap<MemberId, Holding>,
}

impl Census {
    fn new(group: GroupId, voters: BTreeSet<MemberId>) -> Self {
        Self { group, voters, witnesses: BTreeSet::new(), successors: BTreeMap::new(), holdings: BTreeMap::new() }
    }

    fn holding(&self, id: MemberId) -> Holding {
        self.holdings.get(&id).copied().unwrap_or(Holding::Unknown)
    }

    fn has_data(&self, id: MemberId) -> bool {
        #[cfg(madsim)]
        if mutants::on(Mutant::RemovalCountsDamaged)
            && matches!(self.holding(id), Holding::Damaged | Holding::Receiving)
        {
            return true;
        }
        self.holding(id) == Holding::Data
    }

    fn describe(&self, id: MemberId) -> String {
        format!("member {id} {}", self.holding(id).as_str())
    }

    /// Applies the rules of this module. An answer that is still missing never turns a permission into a refusal.
    fn allows(&self, change: RoleChange) -> Result<(), String> {
        match change {
            RoleChange::Promote(id) if self.witnesses.contains(&id) => {
                self.allows_witness(id).map_err(|why| format!("the witness {id} cannot vote yet: {why}"))
            }
            RoleChange::Remove(id) if self.leaves_single_copy(id) => Err(format!(
                "group {} needs the data on member {id}: without it, a witness would remain with a single copy. First \
                 add another copy (drain the member), or remove the witness",
                self.group
            )),
            RoleChange::Promote(id) if self.has_data(id) => Ok(()),
            RoleChange::Promote(id) => Err(format!("{}, and can vote only once it has the data", self.describe(id))),
            RoleChange::Remove(id) => self.allows_removal(id).map_err(|why| {
                format!(
                    "group {} needs the data on member {id}: {why}. Wait for the repairs that 'quorate status' shows, \
                     or first remove the members without the data",
                    self.group
                )
            }),
        }
    }

    fn allows_witness(&self, id: MemberId) -> Result<(), String> {
        #[cfg(madsim)]
        if mutants::on(Mutant::WitnessVotesEarly) {
            return Ok(());
        }
        if self.holding(id) != Holding::Log {
            return Err(self.describe(id));
        }
        if self.voters.difference(&self.witnesses).count() < 2 {
            return Err("fewer than two copies of the data vote".into());
        }
        self.check_majority(&self.voters.iter().copied().chain([id]).collect())
    }

    /// Whether a replica certainly has no data.
    fn is_lost(&self, id: MemberId) -> bool {
        matches!(self.holding(id), Holding::Damaged | Holding::Receiving | Holding::Gone)
    }

    fn leaves_single_copy(&self, id: MemberId) -> bool {
        let copies = &self.voters - &self.witnesses;
        let has_voting_witness = copies.len() < self.voters.len();
        has_voting_witness && copies.len() == 2 && copies.contains(&id) && !self.is_lost(id)
    }

    fn allows_removal(&self, id: MemberId) -> Result<(), String> {
        // No commit has counted on such a witness.
        let is_new_witness = self.witnesses.contains(&id) && !self.voters.contains(&id);
        if self.is_lost(id) || is_new_witness {
            return Ok(());
        }

        let remaining = self.voters.iter().copied().filter(|voter| *voter != id).collect();
        self.check_majority(&remaining).map_err(|why| format!("without it, {why}"))?;

        // A successor that has died is a dead voter like any other, which the placer replaces.
        let is_awaited =
            |next: &&MemberId| !self.has_data(**next) && !matches!(self.holding(**next), Holding::Log | Holding::Gone);
        match self.successors.get(&id).into_iter().flatten().find(is_awaited) {
            Some(next) => Err(format!("its successor on {}", self.describe(*next))),
            None => Ok(()),
        }
    }

    fn check_majority(&self, voters: &BTreeSet<MemberId>) -> Result<(), String> {
        let lacking: Vec<String> =
            voters.iter().filter(|id| !self.has_data(**id)).map(|id| self.describe(*id)).collect();
        let holders = voters.len() - lacking.len();
        if holders >= needed_copies(voters.len(), voters.difference(&self.witnesses).count()) {
            return Ok(());
        }
        Err(format!(
            "only {holders} of {} voters have the data, which is no majority ({})",
            voters.len(),
            lacking.join(", ")
        ))
    }
}

impl GroupState {
    async fn ask_condition(&self, id: MemberId) -> Result<Bytes, CallError> {
        let request = GroupRequest::Repair(RepairRequest::Condition).encode(self.id);
        self.transport.call(id, GROUPS, request, ANSWER_TIMEOUT).await
    }

    /// Asks the replica on another member. Its state counts if it includes the entry `since`.
    async fn ask_holding(&self, id: MemberId, since: u64) -> Holding {
        match self.ask_condition(id).await {
            Ok(answer) => Holding::of_answer(&answer, since),
            Err(CallError::Unknown(_)) if self.transport.was_active_within(id, self.max_silence()) => Holding::Unknown,
            Err(_) => Holding::Gone,
        }
    }
}

impl Handle {
    /// Asks the replicas on these members. This member needs neither a replica nor the leadership.
    async fn holdings(&self, members: &BTreeSet<MemberId>) -> BTreeMap<MemberId, Holding> {
        let ask = async |id: &MemberId| {
            if *id == self.me.member {
                return (*id, self.replica().map_or(Holding::Unknown, |own| Holding::of(own.condition(), 0)));
            }
            (*id, self.ask_holding(*id, 0).await)
        };
        join_all(members.iter().map(ask).collect::<Vec<_>>()).await.into_iter().collect()
    }

    /// Rejects the removal of a member at once if this dependent group has too few intact copies to spare it.
    ///
    /// Otherwise the other groups would drop their replicas for a removal that fails. The placement only approximates
    /// the voters, so the group's leader still decides, and may wait for replicas that are on their way.
    pub(super) async fn foresee_removal(&self, id: MemberId) -> Result<(), ChangeError> {
        let placed = self.placement.lock().voters();
        if !placed.contains(&id) {
            return Ok(());
        }

        let holdings = self.holdings(&placed).await;
        let has_damage = holdings.values().any(|holding| *holding == Holding::Damaged);
        let witnesses = self.placement.lock().witnesses();
        let census = Census { holdings, witnesses, ..Census::new(self.id, placed) };
        if !has_damage && !census.leaves_single_copy(id) {
            return Ok(());
        }
        census.allows(RoleChange::Remove(id)).map_err(ChangeError::Refused)
    }
}

/// What a replica on another member reports to an operator.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplicaReport {
    /// Its state is intact, and includes this entry.
    Applied(u64),
    /// It is damaged or unloaded, or still receives its data.
    NoData,
    /// It is a witness, and its log includes this entry.
    Witness(u64),
    /// Its member has responded, but has not opened the replica, or runs a version without repairs.
    Unknown,
    /// Its member has not responded.
    Silent,
}

impl Group {
    /// Asks the replica on another member how far it is.
    #[doc(hidden)]
    pub async fn ask_replica(&self, id: MemberId) -> ReplicaReport {
        let Ok(answer) = self.handle.ask_condition(id).await else { return ReplicaReport::Silent };

        match condition_in(&answer) {
            Some(Condition::Intact { applied, .. }) => ReplicaReport::Applied(applied),
            Some(Condition::Damaged { .. } | Condition::Receiving) => ReplicaReport::NoData,
            Some(Condition::Witness { last_log, .. }) => ReplicaReport::Witness(last_log),
            None => ReplicaReport::Unknown,
        }
    }
}

impl Replica {
    /// Returns a safe one of these changes, or the reason against the first. Leader only.
    pub(super) async fn choose_safe(&self, changes: &[RoleChange]) -> Result<RoleChange, ChangeError> {
        let (first, others) = changes.split_first().expect("there is a change to choose");
        self.decide(|census| match census.allows(*first) {
            Ok(()) => Ok(*first),
            Err(why) => others.iter().copied().find(|other| census.allows(*other).is_ok()).ok_or(why),
        })
        .await
    }

    /// Rejects a change that the rules of this module forbid. Leader only.
    pub(super) async fn check_safe(&self, change: RoleChange) -> Result<(), ChangeError> {
        self.decide(|census| census.allows(change)).await
    }

    /// Checks that a majority of the voters has the data. Leader only.
    pub(super) async fn check_majority_has_data(&self) -> Result<(), ChangeError> {
        self.decide(|census| census.check_majority(&census.voters)).await
    }

    /// Asks all replicas until their answers satisfy a rule. The result holds for the membership at the time of the
    /// return.
    async fn decide<T>(&self, rule: impl Fn(&Census) -> Result<T, String>) -> Result<T, ChangeError> {
        let before = self.leading()?;
        let deadline = Instant::now() + PATIENCE;
        let mut pauses = PAUSES;
        // A witness lacks only committed entries, and learns of a commit only after the leader has applied it.
        let committed = self.consensus.machine.applied_index();
        loop {
            let census = self.census(&before, committed, |census| rule(census).is_ok()).await;

            // The answers belong to one membership, and another leader may have changed it meanwhile.
            let now = self.leading()?;
            if now.current_term != before.current_term
                || now.membership_config.log_id() != before.membership_config.log_id()
            {
                return Err(ChangeError::Busy);
            }

            let may_improve = census.holdings.values().any(|holding| holding.is_passing());
            match rule(&census) {
                Err(_) if may_improve && Instant::now() < deadline => pauses.pause().await,
                verdict => return verdict.map_err(ChangeError::Refused),
            }
        }
    }

    /// Collects answers until they suffice, so that a silent member delays only the changes that depend on it. Beside
    /// a witness, a copy has the data only once it has synced the entry `committed`.
    async fn census(&self, metrics: &Metrics, committed: Option<u64>, suffices: impl Fn(&Census) -> bool) -> Census {
        let membership = &metrics.membership_config;
        // A replica does not know whether it has lost a dispute until it has applied the ruling.
        let last_ruling = self.consensus.machine.last_ruling().map_or(0, |ruling| ruling.entry);
        let since = membership.log_id().map_or(0, |id| id.index()).max(last_ruling);
        let witnesses = witnesses_in(membership.membership());
        let has_witness = !witnesses.is_empty();
        let ask = async |id: MemberId| {
            let holding = if id == self.me.member {
                Holding::of(self.condition(), since)
            } else if self.consensus.followers.trouble(id, &metrics.vote) == Some(Trouble::LostData) {
                Holding::Gone
            } else {
                self.ask_holding(id, since).await
            };
            let must_sync = membership.get_node(&id).filter(|_| has_witness && holding == Holding::Data);
            match must_sync {
                Some(listed) if self.consensus.sync_inquiry.synced_by(id, listed).await < committed => {
                    (id, Holding::Behind)
                }
                _ => (id, holding),
            }
        };
        let members: Vec<MemberId> = membership.nodes().map(|(id, _)| *id).collect();
        let mut answers: FuturesUnordered<_> = members.into_iter().map(ask).collect();

        let voters = membership.voter_ids().collect();
        let mut census =
            Census { witnesses, successors: self.moving_replicas(metrics), ..Census::new(self.id, voters) };
        while let Some((id, holding)) = answers.next().await {
            census.holdings.insert(id, holding);
            if suffices(&census) {
                break;
            }
        }
        census
    }

    /// Pairs each voter that the placement has dropped with the voters that it has placed last.
    fn moving_replicas(&self, metrics: &Metrics) -> BTreeMap<MemberId, Vec<MemberId>> {
        let placement = self.placement.lock().clone();
        let mut placed = placement.replicas.clone();
        placed.retain(|id, _| !placement.is_read_replica(*id));
        let Some(newest) = placed.values().copied().max().filter(|_| self.is_dependent()) else {
            return BTreeMap::new();
        };

        let membership = &metrics.membership_config;
        let number = |id: &MemberId| membership.get_node(id).map(|listed| number_of(listed));
        let new: Vec<MemberId> =
            membership.voter_ids().filter(|id| placed.contains_key(id) && number(id) == Some(newest)).collect();
        let moving = membership.voter_ids().filter(|id| !placed.contains_key(id) && number(id) < Some(newest));
        moving.map(|id| (id, new.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Holding::{Behind, Damaged, Data, Gone, Receiving, Unknown};
    use super::*;

    /// The members 1, 2 and so on, which all vote.
    fn census(holdings: &[Holding]) -> Census {
        let holdings: BTreeMap<MemberId, Holding> = (1..).zip(holdings.iter().copied()).collect();
        Census { holdings: holdings.clone(), ..Census::new(1, holdings.into_keys().collect()) }
    }

    #[test]
    fn a_replica_that_may_have_the_data_leaves_only_a_majority_with_the_data() {
        let may_remove_first = |holdings: &[Holding]| census(holdings).allows(RoleChange::Remove(1)).is_ok();

        assert!(may_remove_first(&[Data, Data]));
        assert!(may_remove_first(&[Data, Data, Data, Data, Damaged]));
        for lacking in [Behind, Damaged, Receiving, Gone, Unknown] {
            assert!(!may_remove_first(&[Data, Data, Data, lacking, lacking]), "{lacking:?}");
        }
        for first in [Behind, Unknown] {
            assert!(!may_remove_first(&[first, Data, Damaged]), "{first:?}");
        }
        for first in [Damaged, Receiving, Gone] {
            assert!(may_remove_first(&[first, Data, Damaged]), "{first:?}");
        }
    }

    #[test]
    fn a_replica_that_moves_waits_for_its_successor() {
        let may_move = |successor| {
            let census = Census { successors: [(1, vec![4])].into(), ..census(&[Data, Data, Data, successor]) };
            census.allows(RoleChange::Remove(1)).is_ok()
        };
        assert_eq!([Data, Gone, Behind, Damaged, Receiving].map(may_move), [true, true, false, false, false]);
    }
}
