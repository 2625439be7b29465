//! Groups that depend on the main group. Its catalog lists them, and their members follow its members.
//!
//! A dependent group stores only the ids of its members; addresses and incarnations are those of the main group.
//!
//! Invariant: the main group removes a member only after all dependent groups have. Afterwards nobody could reach it, and they
//! could lack a majority for good.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use super::Group;
use super::majority::majority_stays;
use super::messages::{Request, SERVICE, outcome};
use super::replica::{CAUGHT_UP, Dependency, Replica};
use crate::codec::catalog::{Catalog, CatalogChange};
use crate::codec::system::SystemCommand;
use crate::error::ChangeError;
use crate::runtime::Instant;
use crate::signal::Signal;
use crate::types::{GroupId, Member, MemberId, Metrics};

/// How long the dependent groups may take to remove a member.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(12);
/// How long each founder waits for the one before it.
const FOUNDER_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two questions whether the other founders have opened a group.
const ASK_EVERY: Duration = Duration::from_millis(10);

/// The next step towards the members of the main group.
#[derive(Debug)]
pub(super) enum Adjustment {
    Add(MemberId),
    Promote(MemberId),
    Remove(MemberId),
}

impl Group {
    /// Returns whether this group depends on a main group.
    pub fn is_dependent(&self) -> bool {
        self.replica.dependency.is_some()
    }

    /// Returns the catalog, as far as this member has applied the log.
    pub fn catalog(&self) -> Catalog {
        self.replica.consensus.machine.applied().system.catalog
    }

    /// Signals that [`Group::catalog`] may have changed.
    pub fn catalog_changed(&self) -> &Signal {
        self.replica.consensus.machine.system_changed()
    }

    /// Changes the catalog, if it still has the version `follows`. Otherwise returns [`ChangeError::Busy`]. Leader only.
    pub async fn change_catalog(&self, follows: u64, change: CatalogChange) -> Result<(), ChangeError> {
        self.replica.change_catalog(follows, change).await
    }
}

impl Replica {
    pub(super) async fn change_catalog(&self, follows: u64, change: CatalogChange) -> Result<(), ChangeError> {
        let answer = self.system(SystemCommand::Catalog { follows, change }).await?;
        if answer.is_empty() { Ok(()) } else { Err(ChangeError::Busy) }
    }

    /// Returns what the group knows about a member that its membership lists.
    pub(crate) fn describe(&self, id: MemberId, listed: &Member) -> Member {
        let Some(on) = &self.dependency else { return listed.clone() };
        let member = self.transport.directory().member(id).unwrap_or_default();
        Member { client: (on.client_address)(id, &member.client), ..member }
    }

    /// Waits until all dependent groups have removed a member. The caller holds `changing`. Once it releases that, maintenance
    /// clears the mark, and the groups add the member again if it still belongs to the main group.
    pub(super) async fn remove_from_dependents(&self, id: MemberId) -> Result<(), ChangeError> {
        // A new leader may not have applied the latest catalog.
        let (last, deadline) = (self.consensus.metrics().last_log_index, Instant::now() + LEAVE_TIMEOUT);
        let is_current = |metrics: &Metrics| metrics.last_applied.map(|id| id.index()) >= last;
        self.consensus.wait_for(deadline, is_current).await.ok_or(ChangeError::Busy)?;
        let Catalog { version, records, .. } = self.consensus.machine.applied().system.catalog;
        if records.is_empty() {
            return Ok(());
        }
        self.change_catalog(version, CatalogChange::Leaving(Some(id))).await?;
        let is_late = async |group: &GroupId| match self.siblings.get(*group) {
            Some(replica) if tokio::time::timeout(LEAVE_TIMEOUT, replica.until_absent(id)).await.is_ok() => None,
            _ => Some(*group),
        };
        let late: Vec<GroupId> =
            join_all(records.keys().map(is_late).collect::<Vec<_>>()).await.into_iter().flatten().collect();
        if late.is_empty() {
            return Ok(());
        }
        Err(ChangeError::Refused(format!(
            "{} tenants still need member {id}, among them that with group {}: try again when 'quorate tenant list' shows all \
             of them as ok, and new members are ready; delete a tenant whose restore was interrupted",
            late.len(),
            late[0]
        )))
    }

    /// Waits until the leader of this group confirms that it does not have a member. This member's own view may be old.
    async fn until_absent(&self, id: MemberId) {
        loop {
            let is_absent = match self.known_leader() {
                Some((leader, _)) if leader == self.me.member => self.confirms_absence(id).await,
                Some((leader, _)) => {
                    let answer =
                        self.transport.call(leader, SERVICE, Request::Lacks(id).encode(self.id), FOUNDER_TIMEOUT).await;
                    answer.is_ok_and(|answer| answer.first() == Some(&outcome::DONE))
                }
                None => false,
            };
            if is_absent {
                return;
            }
            tokio::time::sleep(self.timings.heartbeat).await;
        }
    }

    /// Answers [`Request::Lacks`].
    pub(super) async fn confirms_absence(&self, id: MemberId) -> bool {
        let is_absent = || {
            let metrics = self.consensus.metrics();
            metrics.membership_config.get_node(&id).or(metrics.committed_membership_config.get_node(&id)).is_none()
        };
        self.wake();
        is_absent() && self.consensus.barrier.wait().await.is_ok() && is_absent()
    }

    /// Compares the members of this leader's group with those of the main group.
    pub(super) fn next_adjustment(&self, on: &Dependency, metrics: &Metrics) -> Option<Adjustment> {
        let (main, own) = (on.main.consensus.machine.applied(), metrics.membership_config.membership());
        let is_wanted =
            |id: &MemberId| main.membership.get_node(id).is_some() && main.system.catalog.leaving != Some(*id);
        let is_ready = |id: &MemberId| is_wanted(id) && self.siblings.is_alive(*id);
        let has_caught_up = |id: &MemberId| {
            let matched = metrics.replication.as_ref().and_then(|all| all.get(id).copied().flatten());
            matched.map(|matched| matched.index() + CAUGHT_UP) >= metrics.last_log_index
        };
        let mut missing = main.membership.nodes().map(|(id, _)| *id).filter(|id| own.get_node(id).is_none());
        let mut learners = main.membership.voter_ids().filter(|id| own.learner_ids().any(|learner| learner == *id));
        let (voters, answering) = (own.voter_ids().collect(), self.answering(metrics));
        // This member may lag in the main group, and not know a new member yet.
        let may_go = |id: &MemberId| {
            *id < main.system.next_member
                && !is_wanted(id)
                && (!own.voter_ids().any(|voter| voter == *id) || majority_stays(&voters, &answering, *id).is_ok())
        };
        (missing.find(is_ready).map(Adjustment::Add))
            .or_else(|| learners.find(|id| is_ready(id) && has_caught_up(id)).map(Adjustment::Promote))
            .or_else(|| own.nodes().map(|(id, _)| *id).find(may_go).map(Adjustment::Remove))
    }

    /// Writes the first entry of a new group, unless another founder does. That entry is the same on all of them, so it is safe
    /// if several write it.
    pub(super) async fn found(self: Arc<Self>, founders: Vec<MemberId>) {
        let Some(rank) = founders.iter().position(|id| *id == self.me.member) else { return };
        let is_needed = || !self.is_stopping() && self.consensus.log.vote().is_none();
        tokio::time::sleep(FOUNDER_TIMEOUT * rank as u32).await;
        // An election that begins too early is repeated only after a timeout.
        let (deadline, request) = (Instant::now() + FOUNDER_TIMEOUT, Request::Room.encode(self.id));
        while is_needed() && Instant::now() < deadline {
            let others = founders.iter().filter(|id| **id != self.me.member && self.transport.is_connected(**id));
            let answers =
                join_all(others.map(|id| self.transport.call(*id, SERVICE, request.clone(), FOUNDER_TIMEOUT))).await;
            let is_open = |answer: &&Bytes| answer.first() == Some(&outcome::DONE);
            if 1 + answers.iter().flatten().filter(is_open).count() > founders.len() / 2 {
                break;
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
        if is_needed() {
            let members: BTreeMap<MemberId, Member> = founders.iter().map(|id| (*id, Member::default())).collect();
            // openraft refuses this if the member has an entry or a vote by now.
            let _ = self.consensus.raft.initialize(members).await;
        }
    }
}
