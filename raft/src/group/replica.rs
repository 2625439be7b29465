//! This member's replica of a group: its consensus, and the state for maintenance.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use super::comparison::record::Comparisons;
use super::cut_off::CutOff;
use super::keeping::Keeping;
use super::siblings::Siblings;
use super::state::GroupState;
use crate::activity::Activity;
use crate::clock::Clocks;
use crate::config::Limits;
use crate::consensus::Consensus;
use crate::consensus::supply::Supplies;
use crate::error::ChangeError;
use crate::placement::{ReplicaId, number_of};
use crate::signal::Signal;
use crate::transport::GroupView;
use crate::types::{Member, MemberId, Membership, Metrics, owned};

/// A learner that lacks no more entries than this has caught up.
pub(crate) const CAUGHT_UP: u64 = 64;

/// The leader, as this member last saw it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaderInfo {
    pub(crate) leader: Option<(MemberId, Member)>,
    /// This member leads.
    pub(crate) is_self: bool,
    pub(crate) term: u64,
}

/// A group on this member: its state, and its replica while there is one.
pub(crate) struct Handle {
    pub(crate) state: Arc<GroupState>,
    pub(crate) siblings: Arc<Siblings<Handle>>,
    pub(crate) replica: RwLock<Option<Arc<Replica>>>,
}

impl Deref for Handle {
    type Target = GroupState;

    fn deref(&self) -> &GroupState {
        &self.state
    }
}

impl Handle {
    /// Looks at the replica. `look` must not use this handle.
    #[inline]
    pub(crate) fn with<T>(&self, look: impl FnOnce(&Replica) -> T) -> Option<T> {
        self.replica.read().as_deref().map(look)
    }

    pub(crate) fn replica(&self) -> Option<Arc<Replica>> {
        self.replica.read().clone()
    }

    /// Whether the replica knows no less about the leadership than the other members say. One that is new or was
    /// removed does not.
    #[inline]
    pub(crate) fn is_informed(&self, replica: &Replica) -> bool {
        let heard = self.leader_hint.term.load(SeqCst);
        if heard == 0 {
            return true;
        }
        let (term, knows_leader) = {
            let own = replica.leader.lock();
            (own.term, own.leader.is_some())
        };
        heard <= term && (knows_leader || !self.is_dependent() || replica.is_wanted())
    }

    pub(crate) fn leader(&self) -> Option<(MemberId, Member)> {
        self.with(|replica| self.is_informed(replica).then(|| replica.known_leader())).flatten().unwrap_or_else(|| {
            let heard = *self.leader_hint.leader.lock();
            heard.map(|id| (id, self.member(id)))
        })
    }

    pub(crate) fn leader_id(&self) -> Option<MemberId> {
        let known = |replica: &Replica| replica.leader.lock().leader.as_ref().map(|(id, _)| *id);
        let own = self.with(|replica| self.is_informed(replica).then(|| known(replica)));
        own.flatten().unwrap_or_else(|| *self.leader_hint.leader.lock())
    }

    pub(crate) fn cut_off(&self) -> Option<String> {
        let own = self.with(|replica| self.is_informed(replica).then(|| replica.cut_off.reason()));
        own.flatten().unwrap_or_else(|| self.leader_hint.cut_off.reason())
    }

    pub(crate) fn was_removed(&self) {
        self.set_removed();
        self.with(Replica::was_removed);
    }
}

pub(crate) struct Replica {
    pub(crate) state: Arc<GroupState>,
    /// The replica of the main group, unless this is that.
    pub(crate) main: Option<Arc<Replica>>,
    pub(crate) siblings: Arc<Siblings<Handle>>,
    /// Ends the pauses of all groups; see `pause.rs`.
    pub(crate) resumed: Signal,
    /// This member's current addresses. The group may still know older ones.
    pub(crate) own: Member,
    /// The member's data directory.
    pub(crate) data_dir: PathBuf,
    pub(crate) limits: Limits,
    pub(crate) consensus: Consensus,
    pub(crate) clocks: Clocks,
    pub(crate) leader: Mutex<LeaderInfo>,
    pub(crate) cut_off: CutOff,
    pub(crate) comparisons: Comparisons,
    pub(crate) supplies: Supplies,
    /// In progress while a repair copies or installs a state.
    pub(crate) copying: Activity,
    /// Used only by a witness.
    pub(crate) keeping: Keeping,
    /// Ends the task that watches openraft's metrics.
    pub(crate) stop: Notify,
}

impl Deref for Replica {
    type Target = GroupState;

    fn deref(&self) -> &GroupState {
        &self.state
    }
}

impl Replica {
    pub(crate) fn is_stopping(&self) -> bool {
        self.consensus.health.is_stopping()
    }

    /// Its placement number.
    pub(crate) fn number(&self) -> u32 {
        ReplicaId::of_key(self.consensus.group).number
    }

    /// Whether the membership of a dependent group lists this replica. An earlier one may list its predecessor.
    pub(crate) fn is_listed(&self, metrics: &Metrics) -> bool {
        metrics.membership_config.get_node(&self.me.member).is_some_and(|listed| number_of(listed) == self.number())
    }

    /// Returns the index of the last entry that the log has purged, or 0.
    pub(super) fn purged(&self) -> u64 {
        self.consensus.log.purged().map_or(0, |(index, _)| index)
    }

    /// Returns the index at which the log ends. A log that has purged all its entries ends at the last of them.
    pub(super) fn last_log(&self) -> u64 {
        self.consensus.log.last_index().unwrap_or_else(|| self.purged())
    }

    pub(crate) fn known_leader(&self) -> Option<(MemberId, Member)> {
        self.leader.lock().leader.clone()
    }

    /// Returns whether the placement lists this replica of a dependent group.
    pub(crate) fn is_wanted(&self) -> bool {
        self.placement.lock().wants(self.me.member, self.number())
    }

    /// Returns the leader unless this member is the last known one.
    pub(crate) fn other_leader(&self) -> Option<(MemberId, Member)> {
        self.known_leader().filter(|(id, _)| *id != self.me.member)
    }

    /// Returns openraft's metrics if this member leads.
    pub(crate) fn leading(&self) -> Result<Metrics, ChangeError> {
        let metrics = self.consensus.metrics();
        if metrics.running_state.is_err() {
            return Err(ChangeError::Stopped);
        }
        if metrics.state.is_leader() && metrics.current_leader == Some(self.me.member) {
            return Ok(metrics);
        }
        Err(ChangeError::NotLeader { leader: self.other_leader() })
    }

    /// Returns the voters that have answered lately, including this member.
    pub(crate) fn answering(&self, metrics: &Metrics) -> BTreeSet<MemberId> {
        let answers = |id: &MemberId| {
            if self.is_dependent() {
                return *id == self.me.member || self.siblings.is_alive(*id);
            }
            let last = metrics.heartbeat.as_ref().and_then(|all| all.get(id).cloned().flatten());
            *id == self.me.member || last.is_some_and(|at| at.elapsed() < self.max_silence())
        };
        metrics.membership_config.voter_ids().filter(answers).collect()
    }

    /// Hands the members' addresses and identities to the transport.
    pub(crate) fn publish_members(&self, effective: &Membership, committed: &Membership) {
        if self.is_dependent() {
            return;
        }
        // Both memberships count: an uncommitted change may be undone, and the members that it concerns take part in
        // that.
        let members = committed.nodes().chain(effective.nodes()).map(owned).collect();
        let system = self.consensus.machine.applied().system;
        let view = GroupView { members, removed: system.removed };
        if self.transport.directory().update(self.id, view) {
            self.transport.refresh();
        }
    }

    /// This member was removed from the group, and asks for no more votes.
    pub(crate) fn was_removed(&self) {
        self.consensus.lease.end();
        self.set_removed();
        self.allow_elections(false);
    }

    /// Starts or stops the election timer. A removed member's timer stays off.
    pub(crate) fn allow_elections(&self, is_wanted: bool) {
        let config = self.consensus.raft.runtime_config();
        let is_allowed = || is_wanted && !self.removed.load(SeqCst);
        // Each call wakes openraft. The loop notices a removal on another thread.
        while config.is_elect_enabled() != is_allowed() {
            config.elect(is_allowed());
        }
    }
}
