//! Groups that depend on the main group. Its catalog lists them, and their members follow their [`Placement`].
//!
//! A dependent group stores only the ids and placement numbers of its members; addresses and incarnations are those of
//! the main group.
//!
//! Invariant: the main group removes a member only after all dependent groups have. Afterwards nobody could reach it,
//! and they could lack a majority for good.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use super::Group;
use super::holders::RoleChange;
use super::majority::majority_stays;
use super::messages::{GroupRequest, outcome};
use super::replica::{CAUGHT_UP, Handle, Replica};
use crate::codec::catalog::{Catalog, CatalogChange};
use crate::codec::system::SystemCommand;
use crate::error::ChangeError;
use crate::placement::{PlacedReplicas, Placement, ReplicaRole, Roles, listing, number_of};
use crate::runtime::Instant;
use crate::services::GROUPS;
use crate::signal::Signal;
use crate::types::{GroupId, Listing, MemberId, Metrics};

/// How long the dependent groups may take to remove a member.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(12);
/// How long each founder waits for the one before it.
const FOUNDER_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two questions whether the other founders have opened a group. It is short, because a new tenant
/// waits for that.
const ASK_EVERY: Duration = Duration::from_millis(10);

/// The next step towards the placement.
#[derive(Debug)]
pub(super) enum Adjustment {
    Add(MemberId, Arc<Listing>),
    /// Any of these changes, if the replicas' data allows it. One that has to wait must not hold up the others.
    AnyOf(Vec<RoleChange>),
}

impl Group {
    /// Returns whether this group depends on a main group.
    pub fn is_dependent(&self) -> bool {
        self.handle.is_dependent()
    }

    /// Returns the catalog, as far as this member has applied the log.
    pub fn catalog(&self) -> Catalog {
        let applied = self.handle.with(|replica| replica.consensus.machine.applied().system.catalog);
        applied.unwrap_or_else(|| self.handle.early_catalog.lock().clone())
    }

    /// Signals that [`Group::catalog`] may have changed.
    pub fn catalog_changed(&self) -> &Signal {
        &self.handle.catalog_changed
    }

    /// Changes the catalog, if it still has the version `follows`. Otherwise returns [`ChangeError::Busy`]. Leader
    /// only.
    pub async fn change_catalog(&self, follows: u64, change: CatalogChange) -> Result<(), ChangeError> {
        self.leading_replica()?.change_catalog(follows, change).await
    }

    /// Returns the replicas that this dependent group should have.
    pub fn placement(&self) -> Placement {
        self.handle.placement.lock().placement.clone()
    }

    /// Sets them.
    pub fn set_placement(&self, placement: Placement) {
        self.set_placement_with_roles(placement, Roles::new());
    }

    /// Like [`Group::set_placement`], for replicas that are not all voters with data.
    #[doc(hidden)]
    pub fn set_placement_with_roles(&self, placement: Placement, roles: Roles) {
        let placed = PlacedReplicas { placement, roles };
        let before = std::mem::replace(&mut *self.handle.placement.lock(), placed.clone());

        if before.replicas != placed.replicas || before.roles != placed.roles {
            self.handle.listen_to_others();
        }
    }

    /// Returns the role that the placement gives to a member's replica, or `None` if the member should have none.
    #[doc(hidden)]
    pub fn role_of(&self, member: MemberId) -> Option<ReplicaRole> {
        self.handle.placement.lock().role_of(member)
    }

    /// Returns the placement number of this member's replica, if one is open.
    pub fn replica_number(&self) -> Option<u32> {
        self.handle.with(Replica::number)
    }

    /// Returns whether this member's replica is open, and gets the group's entries: it belongs to the group, and leads
    /// or is not about to be removed.
    pub fn keeps_replica(&self) -> bool {
        let is_kept = |replica: &Replica| {
            !replica.is_dependent()
                || replica.is_listed(&replica.consensus.metrics())
                    && (replica.is_wanted() || replica.consensus.raft.is_leader())
        };
        self.handle.with(|replica| is_kept(replica) && !replica.consensus.is_damaged()).unwrap_or(false)
    }

    /// Waits until the leader confirms that the group does not have this member's replica with that placement number.
    pub async fn until_released(&self, number: u32) {
        #[cfg(madsim)]
        if quorate_storage::mutants::on(quorate_storage::mutants::Mutant::CatalogDeletesReplica) {
            return;
        }
        self.handle.until_absent(self.member_id(), Some(number)).await;
    }
}

impl Handle {
    /// Waits until the leader answers [`GroupRequest::Lacks`]. This member's own view may be old.
    async fn until_absent(&self, id: MemberId, number: Option<u32>) {
        loop {
            let is_absent = match (self.leader(), self.replica()) {
                (Some((leader, _)), Some(own)) if leader == self.me.member => own.confirms_absence(id, number).await,
                (Some((leader, _)), _) => {
                    let request = GroupRequest::Lacks(id, number).encode(self.id);
                    let answer = self.transport.call(leader, GROUPS, request, FOUNDER_TIMEOUT).await;
                    answer.is_ok_and(|answer| answer.first() == Some(&outcome::DONE))
                }
                (None, _) => false,
            };
            if is_absent {
                return;
            }
            tokio::time::sleep(self.timings.election_min).await;
        }
    }
}

impl Replica {
    pub(super) async fn change_catalog(&self, follows: u64, change: CatalogChange) -> Result<(), ChangeError> {
        let answer = self.system(SystemCommand::Catalog { follows, change }).await?;
        if answer.is_empty() { Ok(()) } else { Err(ChangeError::Busy) }
    }

    /// Waits until all dependent groups have removed a member. The caller holds `changing`. Once it releases that,
    /// maintenance clears the mark, and the groups add the member again if it still belongs to the main group.
    pub(super) async fn remove_from_dependents(&self, id: MemberId) -> Result<(), ChangeError> {
        // A new leader may not have applied the latest catalog.
        let last = self.consensus.metrics().last_log_index;
        let deadline = Instant::now() + LEAVE_TIMEOUT;
        let is_current = |metrics: &Metrics| metrics.last_applied.map(|id| id.index()) >= last;
        self.consensus.wait_for(deadline, is_current).await.ok_or(ChangeError::Busy)?;
        let Catalog { version, records, .. } = self.consensus.machine.applied().system.catalog;
        if records.is_empty() {
            return Ok(());
        }
        self.change_catalog(version, CatalogChange::Leaving(Some(id))).await?;
        let is_late = async |group: &GroupId| match self.siblings.get(*group) {
            Some(open) if tokio::time::timeout(LEAVE_TIMEOUT, open.until_absent(id, None)).await.is_ok() => None,
            _ => Some(*group),
        };
        let late: Vec<GroupId> =
            join_all(records.keys().map(is_late).collect::<Vec<_>>()).await.into_iter().flatten().collect();
        if late.is_empty() {
            return Ok(());
        }
        Err(ChangeError::Refused(format!(
            "{} tenants still need member {id} or have no leader, among them that with group {}: try again when 'quorate shard \
             list' shows all of them as ok; delete a tenant that has lost its majority or whose restore was interrupted",
            late.len(),
            late[0]
        )))
    }

    /// Answers [`GroupRequest::Lacks`].
    pub(super) async fn confirms_absence(&self, id: MemberId, number: Option<u32>) -> bool {
        let is_absent = || {
            let metrics = self.consensus.metrics();
            let listed = [metrics.membership_config.get_node(&id), metrics.committed_membership_config.get_node(&id)];
            listed.into_iter().flatten().all(|listed| number.is_some_and(|number| number != number_of(listed)))
        };
        self.wake();
        is_absent() && self.consensus.barrier.wait().await.is_ok() && is_absent()
    }

    /// Compares the members of this leader's group with its placement. A voter goes only after all new ones vote,
    /// unless its member leaves the cluster or needs the place for its next replica. A read replica stays a learner,
    /// and no other change waits for it.
    pub(super) fn next_adjustment(&self, main: &Replica, metrics: &Metrics) -> Option<Adjustment> {
        let main = main.consensus.machine.applied();
        let own = metrics.membership_config.membership();
        let placement = self.placement.lock().clone();
        #[cfg(madsim)]
        let placement = if quorate_storage::mutants::on(quorate_storage::mutants::Mutant::ReadReplicaVotes) {
            PlacedReplicas { roles: Roles::new(), ..placement }
        } else {
            placement
        };
        // This member may lag in the main group.
        let is_unknown = |(id, listed): (&MemberId, &Arc<Listing>)| {
            *id >= main.system.next_member || u64::from(number_of(listed)) > placement.version
        };
        if placement.replicas.is_empty() || own.nodes().any(is_unknown) {
            return None;
        }
        let stays = |id: &MemberId| main.membership.get_node(id).is_some() && main.system.catalog.leaving != Some(*id);
        let is_wanted =
            |id: &MemberId| stays(id) && own.get_node(id).is_some_and(|listed| placement.wants(*id, number_of(listed)));
        let has_caught_up = |id: &MemberId| {
            let matched = metrics.replication.as_ref().and_then(|all| all.get(id).copied().flatten());
            matched.map(|matched| matched.index() + CAUGHT_UP) >= metrics.last_log_index
        };
        let voters: BTreeSet<_> = own.voter_ids().collect();
        // A promotion changes no placement number, so only the vote shows that this member's catalog is older.
        if voters.iter().any(|id| placement.is_read_replica(*id) && is_wanted(id)) {
            return None;
        }
        let answering = self.answering(metrics);
        let mut awaited = placement.voters();
        awaited.retain(|id| !(is_wanted(id) && voters.contains(id)));
        let may_go = |id: &MemberId| {
            // A copy does not wait for a new witness, which may be unable to vote until that copy has gone.
            let is_witness = own.get_node(id).is_some_and(|listed| listed.is_witness);
            let is_complete = awaited.is_empty() || !is_witness && awaited.is_subset(&placement.witnesses());
            let is_due = is_complete || !stays(id) || placement.replicas.contains_key(id);
            !is_wanted(id) && (!voters.contains(id) || is_due && majority_stays(&voters, &answering, *id).is_ok())
        };
        let is_missing = |id: &MemberId| own.get_node(id).is_none() && stays(id) && self.siblings.is_alive(*id);
        let should_vote = |id: &MemberId| is_wanted(id) && !placement.is_read_replica(*id);
        let is_ready = |id: &MemberId| should_vote(id) && self.siblings.is_alive(*id) && has_caught_up(id);
        if let Some((id, number)) = placement.replicas.iter().find(|(id, _)| is_missing(id)) {
            let is_witness = placement.role_of(*id) == Some(ReplicaRole::Witness);
            return Some(Adjustment::Add(*id, Arc::new(Listing { member: listing(*number), is_witness })));
        }

        let promotions = own.non_write_voter_ids().filter(is_ready).map(RoleChange::Promote);
        let removals = own.nodes().map(|(id, _)| *id).filter(may_go).map(RoleChange::Remove);
        let changes: Vec<RoleChange> = promotions.chain(removals).collect();
        (!changes.is_empty()).then_some(Adjustment::AnyOf(changes))
    }

    /// Writes the first entry of a new group, unless another founder does. That entry is the same on all of them, so it
    /// is safe if several write it.
    pub(crate) async fn found(self: Arc<Self>, founders: Vec<MemberId>) {
        let Some(rank) = founders.iter().position(|id| *id == self.me.member && self.number() == 0) else { return };
        let is_needed = || !self.is_stopping() && self.consensus.log.vote().is_none();
        tokio::time::sleep(FOUNDER_TIMEOUT * rank as u32).await;
        // An election that begins too early is repeated only after a timeout.
        let deadline = Instant::now() + FOUNDER_TIMEOUT;
        let request = GroupRequest::Fit(0).encode(self.id);
        while is_needed() && Instant::now() < deadline {
            let others = founders.iter().filter(|id| **id != self.me.member && self.transport.is_connected(**id));
            let answers =
                join_all(others.map(|id| self.transport.call(*id, GROUPS, request.clone(), FOUNDER_TIMEOUT))).await;
            let is_open = |answer: &&Bytes| answer.first() == Some(&outcome::DONE);
            if 1 + answers.iter().flatten().filter(is_open).count() > founders.len() / 2 {
                break;
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
        if is_needed() {
            let members: BTreeMap<MemberId, Arc<Listing>> =
                founders.iter().map(|id| (*id, Listing::with_data(listing(0)))).collect();
            // openraft refuses this if the member has an entry or a vote by now.
            let _ = self.consensus.raft.initialize(members).await;
        }
    }
}
