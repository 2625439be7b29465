//! This member's replica of a group: its consensus, and the state for maintenance.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::cut_off::CutOff;
use super::siblings::Siblings;
use crate::clock::Clocks;
use crate::config::{ClientAddress, Identity, Limits, RaftTimings};
use crate::consensus::Consensus;
use crate::error::ChangeError;
use crate::events::Event;
use crate::signal::Signal;
use crate::transport::{GroupView, Refusal, Transport};
use crate::types::{GroupId, Member, MemberId, Membership, Metrics};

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

/// What a dependent group has in addition.
pub(crate) struct Dependency {
    pub(crate) main: Arc<Replica>,
    pub(crate) client_address: ClientAddress,
}

pub(crate) struct Replica {
    /// `None` for the main group.
    pub(crate) dependency: Option<Dependency>,
    pub(crate) siblings: Arc<Siblings<Replica>>,
    /// Ends the pauses of all groups; see `pause.rs`.
    pub(crate) resumed: Signal,
    pub(crate) id: GroupId,
    pub(crate) me: Identity,
    /// This member's current addresses. The group may still know older ones.
    pub(crate) own: Member,
    pub(crate) timings: RaftTimings,
    pub(crate) limits: Limits,
    pub(crate) consensus: Consensus,
    pub(crate) transport: Transport,
    pub(crate) clocks: Clocks,
    pub(crate) leader: Mutex<LeaderInfo>,
    /// Also notified when this member is cut off or removed.
    pub(crate) leader_changed: Signal,
    pub(crate) cut_off: CutOff,
    /// See [`super::Group::transfers`].
    pub(crate) transfers: AtomicU64,
    /// Held during each change of the membership or the leadership, so that there is one at a time.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// Ends the task that watches openraft's metrics.
    pub(crate) stop: Notify,
    pub(crate) removed: AtomicBool,
    /// The last refusal by a peer.
    pub(crate) refused: Mutex<Option<Event>>,
}

impl Replica {
    pub(crate) fn is_stopping(&self) -> bool {
        self.consensus.health.is_stopping()
    }

    pub(crate) fn known_leader(&self) -> Option<(MemberId, Member)> {
        self.leader.lock().leader.clone()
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

    /// A member that has been silent for longer is not healthy.
    pub(crate) fn max_silence(&self) -> Duration {
        (self.timings.election_max * 2).max(Duration::from_secs(1))
    }

    /// Returns the voters that have answered lately, including this member.
    pub(crate) fn answering(&self, metrics: &Metrics) -> BTreeSet<MemberId> {
        let answers = |id: &MemberId| {
            if self.dependency.is_some() {
                return *id == self.me.member || self.siblings.is_alive(*id);
            }
            let last = metrics.heartbeat.as_ref().and_then(|all| all.get(id).cloned().flatten());
            *id == self.me.member || last.is_some_and(|at| at.elapsed() < self.max_silence())
        };
        metrics.membership_config.voter_ids().filter(answers).collect()
    }

    /// Hands the members' addresses and identities to the transport.
    pub(crate) fn publish_members(&self, effective: &Membership, committed: &Membership) {
        if self.dependency.is_some() {
            return;
        }
        // Both memberships count: an uncommitted change may be undone, and the members that it concerns take part in
        // that.
        let members = committed.nodes().chain(effective.nodes()).map(|(id, m)| (*id, m.clone())).collect();
        let system = self.consensus.machine.applied().system;
        let view = GroupView { members, removed: system.removed };
        if self.transport.directory().update(self.id, view) {
            self.transport.refresh();
        }
    }

    /// This member was removed from the group, and asks for no more votes.
    pub(crate) fn was_removed(&self) {
        if self.removed.swap(true, SeqCst) {
            return;
        }
        tracing::debug!(group = self.id, "this member was removed from the group");
        self.consensus.lease.end();
        self.consensus.raft.runtime_config().elect(false);
        self.leader_changed.notify();
        self.consensus.counters.emit(Event::Removed);
    }

    /// A peer refuses this member.
    pub(crate) fn was_refused(&self, by: MemberId, refusal: Refusal, reason: &str) {
        if refusal == Refusal::Busy {
            // The peer has just started. The next attempt gets a real answer.
            return;
        }
        let event = Event::Refused { by, reason: reason.to_owned() };
        *self.refused.lock() = Some(event.clone());
        self.consensus.counters.emit(event);
        if refusal == Refusal::Removed {
            self.was_removed();
        }
    }
}
