//! Changes of the membership.
//!
//! A new member joins as a learner and becomes a voter when it has caught up. Its id comes from the log and is never
//! used again. A change that would leave no majority that answers is rejected before it begins, and so is one that
//! would leave too few replicas with the data (`holders.rs`). There is one change at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::future::join_all;
use openraft::ChangeMembers;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use tokio::sync::MutexGuard;
use uuid::Uuid;

use super::Group;
use super::hand_over::Target;
use super::holders::RoleChange;
use super::majority::{majority_stays, no_majority};
use super::messages::{GroupRequest, outcome};
use super::replica::{CAUGHT_UP, Replica};
use super::state::GroupState;
use crate::backoff::Backoff;
use crate::codec::system::SystemCommand;
use crate::error::{CallError, ChangeError};
use crate::runtime::{Instant, random_u128};
use crate::services::GROUPS;
use crate::types::{Data, Listing, Member, MemberId, Metrics, TypeConfig, leader_of, owned};

/// A change takes two entries. If it takes longer than this, the majority is gone.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The pauses before a change that could not begin is tried again. They stay short, because the obstacle usually ends
/// with one commit.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(20));
/// How long a change waits for the one before it.
const TURN_TIMEOUT: Duration = Duration::from_secs(2);

/// The data that a member receives when it joins.
#[derive(Clone, Debug)]
pub struct Joined {
    /// Its id.
    pub id: MemberId,
    /// The group's UUID.
    pub cluster: Uuid,
    /// Its incarnation, which it has to keep on its disk.
    pub incarnation: Uuid,
    /// All members, including itself.
    pub members: Vec<(MemberId, Member)>,
}

type Changes = ChangeMembers<MemberId, Arc<Listing>>;

/// The promotion or removal among some changes. Invariant: there is at most one, because each check assumes that all
/// others stay.
fn role_change(changes: &Changes) -> Option<RoleChange> {
    let only = |ids: &BTreeSet<MemberId>| {
        assert!(ids.len() <= 1, "invariant: one member comes or goes at a time");
        ids.first().copied()
    };
    match changes {
        ChangeMembers::AddVoterIds(ids) => only(ids).map(RoleChange::Promote),
        ChangeMembers::RemoveVoters(ids) | ChangeMembers::RemoveNodes(ids) => only(ids).map(RoleChange::Remove),
        ChangeMembers::AddNodes(_) | ChangeMembers::SetNodes(_) => None,
        other => unreachable!("no rule covers the membership change {other:?}"),
    }
}

impl Group {
    /// Adds a member: allocates its id, makes it a learner and, if `voter`, a voter as soon as it has caught up. Sets
    /// `member.incarnation` and `member.wants_vote`. `fits` decides on the state of the group just before the change;
    /// if it returns false, the result is [`ChangeError::Busy`]. Leader only.
    pub async fn add_member(
        &self,
        member: Member,
        voter: bool,
        fits: impl Fn() -> bool,
    ) -> Result<Joined, ChangeError> {
        self.add(Listing::with_data(Member { wants_vote: voter, ..member }), fits).await
    }

    /// Like [`Group::add_member`], for a witness. It votes as soon as two copies do, and have synced the log.
    #[doc(hidden)]
    pub async fn add_witness(&self, member: Member, fits: impl Fn() -> bool) -> Result<Joined, ChangeError> {
        self.add(Listing::witness(Member { wants_vote: true, ..member }), fits).await
    }

    async fn add(&self, new: Arc<Listing>, fits: impl Fn() -> bool) -> Result<Joined, ChangeError> {
        let replica = self.leading_replica()?;
        let _one = replica.lock_changes().await?;
        replica.majority_answers().await?;
        let metrics = replica.leading()?;
        if let Some((id, known)) = replica.same_address(&metrics, &new)? {
            return Ok(replica.joined(id, known.incarnation));
        }
        let answer = replica.system(SystemCommand::AllocateMember).await?;
        let id = (answer.len() == 8).then(|| answer.clone().get_u64()).ok_or(ChangeError::Stopped)?;
        // This leader has applied an entry of its own term, so it knows everything that is committed.
        if !fits() {
            return Err(ChangeError::Busy);
        }
        let incarnation = Uuid::from_u128(random_u128());
        let listed = new.updated(Member { incarnation, ..new.member.clone() });
        tracing::debug!(group = replica.id, member = id, peer = %new.peer, voter = new.wants_vote, "a member joins");
        replica.change(ChangeMembers::AddNodes(BTreeMap::from([(id, listed)])), true).await?;
        Ok(replica.joined(id, incarnation))
    }

    /// Waits for the membership change in progress. No other one begins on this leader while the result exists.
    pub async fn keep_members(&self) -> Result<MutexGuard<'_, ()>, ChangeError> {
        self.leading_replica()?;
        self.handle.lock_changes().await
    }

    /// Makes a learner a voter: now if it has caught up and has the data, otherwise as soon as it has. Leader only.
    pub async fn promote(&self, id: MemberId) -> Result<(), ChangeError> {
        let replica = self.leading_replica()?;
        let _one = replica.lock_changes().await?;
        replica.majority_answers().await?;
        let metrics = replica.leading()?;
        let membership = metrics.membership_config.membership();
        let member = membership.get_node(&id).ok_or(ChangeError::NoSuchMember(id))?;
        if membership.voter_ids().any(|v| v == id) {
            return Ok(());
        }
        let matched = metrics.replication.as_ref().and_then(|r| r.get(&id).cloned().flatten()).map(|l| l.index());
        let has_caught_up = matched.is_some_and(|m| m + CAUGHT_UP >= metrics.last_log_index.unwrap_or(0));
        if has_caught_up && replica.check_safe(RoleChange::Promote(id)).await.is_ok() {
            return replica.change(ChangeMembers::AddVoterIds(BTreeSet::from([id])), true).await;
        }
        let listed = member.updated(Member { wants_vote: true, ..Member::clone(member) });
        replica.change(ChangeMembers::SetNodes(BTreeMap::from([(id, listed)])), true).await
    }

    /// Removes a member. Rejected if the remaining members that answer are no majority, or if too few of them have the
    /// data. A leader that removes itself first hands leadership to another member, which then removes it. Leader only.
    pub async fn remove(&self, id: MemberId) -> Result<(), ChangeError> {
        self.leading_replica()?.remove(id).await
    }

    /// Hands leadership to a member, by default to the voter with the most complete log. Returns the new leader. Leader
    /// only.
    pub async fn transfer(&self, to: Option<MemberId>) -> Result<MemberId, ChangeError> {
        self.transfer_to(to.map_or(Target::Any(None), Target::Only)).await
    }

    /// Like [`Group::transfer`], but chooses another voter instead of waiting for this one.
    pub async fn transfer_preferring(&self, preferred: Option<MemberId>) -> Result<MemberId, ChangeError> {
        self.transfer_to(Target::Any(preferred)).await
    }

    async fn transfer_to(&self, to: Target) -> Result<MemberId, ChangeError> {
        let replica = self.leading_replica()?;
        let _one = replica.lock_changes().await?;
        replica.hand_over(to).await
    }
}

impl GroupState {
    /// Waits for the change before this one. The changes that a leader makes by itself are short.
    async fn lock_changes(&self) -> Result<MutexGuard<'_, ()>, ChangeError> {
        tokio::time::timeout(TURN_TIMEOUT, self.changing.lock()).await.map_err(|_| ChangeError::Busy)
    }
}

impl Replica {
    fn joined(&self, id: MemberId, incarnation: Uuid) -> Joined {
        let metrics = self.consensus.metrics();
        let mut members: Vec<_> = metrics.membership_config.nodes().map(owned).collect();
        members.sort_by_key(|(id, _)| *id);
        Joined { id, cluster: self.me.cluster, incarnation, members }
    }

    /// Returns the member that has this peer address, if it asked before and never got the answer. Any other member
    /// with one of these addresses is a conflict.
    fn same_address(&self, metrics: &Metrics, new: &Listing) -> Result<Option<(MemberId, Member)>, ChangeError> {
        let membership = metrics.membership_config.membership();
        let voters: Vec<_> = membership.voter_ids().collect();
        for (id, member) in membership.nodes() {
            if member.peer != new.peer {
                if member.client == new.client || member.admin == new.admin {
                    return Err(ChangeError::Refused(format!(
                        "member {id} has the address {} already",
                        if member.client == new.client { &new.client } else { &new.admin }
                    )));
                }
                continue;
            }
            let contacted = metrics.replication.as_ref().and_then(|r| r.get(id).cloned().flatten()).is_some()
                || metrics.heartbeat.as_ref().and_then(|h| h.get(id).cloned().flatten()).is_some();
            if voters.contains(id) || contacted || member.is_witness != new.is_witness {
                return Err(ChangeError::Refused(format!(
                    "member {id} has the peer address {} already: give the new member its own 'advertise-peer'. Only if \
                     member {id} has lost its disk, remove it first, then let the machine join as a new member",
                    new.peer
                )));
            }
            return Ok(Some(owned((id, member))));
        }
        Ok(None)
    }

    /// Writes a command to this crate's replicated state and returns its answer.
    pub(super) async fn system(&self, command: SystemCommand) -> Result<Bytes, ChangeError> {
        self.write_system(command).await.map(|(answer, _)| answer)
    }

    /// Writes a command to this crate's replicated state and returns its index in the log.
    pub(crate) async fn system_at(&self, command: SystemCommand) -> Result<u64, ChangeError> {
        self.write_system(command).await.map(|(_, index)| index)
    }

    async fn write_system(&self, command: SystemCommand) -> Result<(Bytes, u64), ChangeError> {
        let deadline = Instant::now() + TIMEOUT;
        let mut backoff = RETRY_PAUSES;
        loop {
            self.wake();
            let write = self.consensus.raft.client_write(Data::System(command.encode()));
            let error = match tokio::time::timeout(deadline - Instant::now(), write).await {
                Ok(Ok(response)) => {
                    let index = response.log_id.index();
                    return Ok((response.data.into_iter().next().unwrap_or_default(), index));
                }
                Ok(Err(error)) => self.write_error(error, false),
                Err(_) => return Err(ChangeError::Unknown("no majority responded in time".into())),
            };
            let again = matches!(error, ChangeError::NotLeader { leader: None });
            let pause = backoff.next_pause();
            if !again || self.leading().is_err() || Instant::now() + pause >= deadline {
                return Err(self.while_leading(error));
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Changes the membership. One voter comes or goes in a single entry; earlier versions may have left a joint
    /// configuration.
    pub(crate) async fn change(&self, changes: Changes, retain: bool) -> Result<(), ChangeError> {
        let deadline = Instant::now() + TIMEOUT;
        let mut backoff = RETRY_PAUSES;
        loop {
            self.wake();
            let _no_ruling = match role_change(&changes) {
                Some(RoleChange::Remove(_)) => Some(self.comparisons.giving_up_states.lock().await),
                _ => None,
            };
            self.check_change(&changes).await?;

            let before = *self.consensus.metrics().membership_config.log_id();
            let left = deadline - Instant::now();
            let attempt = self.consensus.raft.change_membership(changes.clone(), retain);
            let error = match tokio::time::timeout(left, attempt).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(error)) => {
                    let begun = *self.consensus.metrics().membership_config.log_id() != before;
                    self.write_error(error, begun)
                }
                Err(_) => return Err(ChangeError::Unknown("no majority responded in time".into())),
            };
            // Nothing has begun, and it may work in a moment: the last change or this leader's first entry is not
            // committed yet, or no majority has answered since this member was elected.
            let again = matches!(error, ChangeError::Busy | ChangeError::NotLeader { leader: None });
            let pause = backoff.next_pause();
            if !again || self.leading().is_err() || Instant::now() + pause >= deadline {
                return Err(self.while_leading(error));
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Rejects a change that could lose data. Each attempt needs its own check, because replicas may fail between two
    /// attempts.
    async fn check_change(&self, changes: &Changes) -> Result<(), ChangeError> {
        // A damaged leader could remove the last intact replica. It may need a new address to reach that one.
        if !matches!(changes, ChangeMembers::SetNodes(_)) {
            self.consensus.check_intact()?;
        }
        match role_change(changes) {
            Some(change) => self.check_safe(change).await,
            None => Ok(()),
        }
    }

    fn write_error(&self, error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>, begun: bool) -> ChangeError {
        match error {
            RaftError::Fatal(_) => ChangeError::Stopped,
            RaftError::APIError(error) => match error {
                ClientWriteError::ForwardToLeader(_) if begun => ChangeError::Unknown(
                    "this member lost leadership during the change; the next leader completes it".into(),
                ),
                ClientWriteError::ForwardToLeader(forward) => ChangeError::NotLeader { leader: leader_of(&forward) },
                ClientWriteError::LogEntryDiscarded(_) => {
                    ChangeError::Unknown("this member lost leadership before the change was committed".into())
                }
                ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
                ) => ChangeError::Busy,
                other => ChangeError::Refused(other.to_string()),
            },
        }
    }

    /// Rejects a change if no majority answers, before anything begins.
    async fn majority_answers(&self) -> Result<(), ChangeError> {
        let silent = |m: &Metrics| no_majority(m, &self.answering(m));
        // A new leader has no answers yet: give the others time.
        let answered = self.consensus.wait_for(Instant::now() + self.max_silence(), |m| silent(m).is_none()).await;
        if answered.is_some() {
            return Ok(());
        }
        let metrics = self.leading()?;
        silent(&metrics).map_or(Ok(()), |reason| Err(ChangeError::NoMajority(reason)))
    }

    /// openraft says that a leader without a majority does not lead. That would mislead the caller.
    fn while_leading(&self, error: ChangeError) -> ChangeError {
        match (error, self.leading()) {
            (ChangeError::NotLeader { leader: None }, Ok(metrics)) => {
                let reason = no_majority(&metrics, &self.answering(&metrics));
                ChangeError::NoMajority(reason.unwrap_or_else(|| "no majority of the voters responded in time".into()))
            }
            (error, _) => error,
        }
    }

    pub(crate) async fn remove(self: &Arc<Self>, id: MemberId) -> Result<(), ChangeError> {
        self.leading()?;
        let _one = self.lock_changes().await?;
        let metrics = self.leading()?;
        let membership = metrics.membership_config.membership();
        if membership.get_node(&id).is_none() {
            return Err(ChangeError::NoSuchMember(id));
        }
        let voters: BTreeSet<MemberId> = membership.voter_ids().collect();
        if !voters.contains(&id) {
            self.foresee_removal(id).await?;
            self.remove_from_dependents(id).await?;
            self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id])), false).await?;
            return self.record_removal(id).await;
        }
        // A new leader has no answers yet: give the others time.
        let enough = |m: &Metrics| majority_stays(&voters, &self.answering(m), id);
        let answered = self.consensus.wait_for(Instant::now() + self.max_silence(), |m| enough(m).is_ok()).await;
        if answered.is_none() {
            enough(&self.consensus.metrics()).map_err(ChangeError::Refused)?;
        }
        self.foresee_removal(id).await?;
        if id == self.me.member {
            let leader = self.hand_over(Target::Any(None)).await?;
            let asked = self.ask_leader(leader, &GroupRequest::Remove(id)).await;
            if asked.is_err() && self.learns_of_its_removal().await {
                return Ok(());
            }
            return asked;
        }
        self.remove_from_dependents(id).await?;
        self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id])), false).await?;
        self.record_removal(id).await
    }

    /// Rejects a removal for lack of data before it moves the leadership or any replica.
    async fn foresee_removal(self: &Arc<Self>, id: MemberId) -> Result<(), ChangeError> {
        self.check_safe(RoleChange::Remove(id)).await?;
        self.compare_before_removal(id).await?;

        let catalog = self.consensus.machine.applied().system.catalog;
        let dependents: Vec<_> = catalog.records.keys().filter_map(|group| self.siblings.get(*group)).collect();
        let verdicts = join_all(dependents.iter().map(|group| group.foresee_removal(id)).collect::<Vec<_>>()).await;
        verdicts.into_iter().collect()
    }

    /// The connection to a removed member is closed, sometimes before the answer has left.
    async fn learns_of_its_removal(&self) -> bool {
        let removed = self.leader_changed.until(|| self.removed.load(SeqCst));
        let _ = tokio::time::timeout(TURN_TIMEOUT, removed).await;
        self.removed.load(SeqCst)
    }

    /// Makes members of 0.4.0 and earlier refuse a removed member. Later ones do so as they apply the membership.
    async fn record_removal(&self, id: MemberId) -> Result<(), ChangeError> {
        tracing::debug!(group = self.id, member = id, "a member was removed");
        let _ = self.system(SystemCommand::Removed(id)).await;
        Ok(())
    }

    /// Sets a member's addresses to those that it has reported. Leader only; the caller holds `changing`.
    pub(crate) async fn set_addresses(&self, id: MemberId, own: &Member) -> Result<(), ChangeError> {
        let metrics = self.leading()?;
        let known = metrics.membership_config.get_node(&id).ok_or(ChangeError::NoSuchMember(id))?;
        let member = Member {
            peer: own.peer.clone(),
            client: own.client.clone(),
            admin: own.admin.clone(),
            ..Member::clone(known)
        };
        tracing::info!(group = self.id, member = id, peer = %member.peer, "a member's addresses have changed");
        self.change(ChangeMembers::SetNodes(BTreeMap::from([(id, known.updated(member))])), true).await
    }

    /// Whether this member leads and knows these addresses of a member.
    pub(crate) fn has_addresses(&self, id: MemberId, own: &Member) -> bool {
        let knows = |metrics: Metrics| {
            metrics.membership_config.get_node(&id).is_some_and(|known| known.has_same_addresses(own))
        };
        self.leading().is_ok_and(knows)
    }

    /// Reports this member's addresses to the leader.
    pub(crate) async fn report_addresses(&self, leader: MemberId) -> Result<(), ChangeError> {
        self.ask_leader(leader, &GroupRequest::Addresses(self.own.clone())).await
    }

    /// Asks the leader for a change, and again while it is not ready.
    async fn ask_leader(&self, leader: MemberId, request: &GroupRequest) -> Result<(), ChangeError> {
        let deadline = Instant::now() + TIMEOUT;
        let mut backoff = RETRY_PAUSES;
        loop {
            let body = request.encode(self.id);
            let answer = self.transport.call(leader, GROUPS, body, TIMEOUT * 2).await;
            let again = match answer {
                Ok(answer) => match answer.first() {
                    Some(&outcome::DONE) => return Ok(()),
                    // A new leader that is not ready for changes yet.
                    Some(&outcome::NOT_YET) => ChangeError::Busy,
                    _ => {
                        let reason = String::from_utf8_lossy(answer.get(1..).unwrap_or_default()).into_owned();
                        return Err(ChangeError::Refused(reason));
                    }
                },
                Err(CallError::NotSent(reason)) => ChangeError::Refused(reason),
                Err(CallError::Unknown(reason)) => return Err(ChangeError::Unknown(reason)),
            };
            if Instant::now() >= deadline {
                return Err(again);
            }
            backoff.pause().await;
        }
    }
}
