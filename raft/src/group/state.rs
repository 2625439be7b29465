//! What this member knows about a group, whether or not it has a replica of it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::broadcast;

use super::cut_off::CutOff;
use crate::codec::catalog::Catalog;
use crate::config::{ClientAddress, Identity, NodeConfig, RaftTimings};
use crate::consensus::stand_back::StandBack;
use crate::counters::event_channel;
use crate::events::Event;
use crate::placement::{PlacedReplicas, number_of};
use crate::signal::Signal;
use crate::transport::{Refusal, Transport};
use crate::types::{GroupId, Member, MemberId};

/// The part of a group that outlives this member's replicas of it.
pub(crate) struct GroupState {
    pub(crate) id: GroupId,
    pub(crate) me: Identity,
    pub(crate) timings: RaftTimings,
    /// See [`NodeConfig::silence`].
    pub(crate) silence: Option<Duration>,
    pub(crate) transport: Transport,
    /// `None` for the main group.
    client_address: Option<ClientAddress>,
    /// For the main group: its voters before it was loaded.
    pub(crate) placement: Mutex<PlacedReplicas>,
    /// The catalog of the main group before it was loaded.
    pub(crate) early_catalog: Mutex<Catalog>,
    pub(crate) catalog_changed: Signal,
    pub(crate) leader_hint: LeaderHint,
    /// Also notified when this member is cut off or removed, and when its replica or the placement changes.
    pub(crate) leader_changed: Signal,
    pub(crate) stand_back: Arc<StandBack>,
    pub(crate) events: broadcast::Sender<Event>,
    /// See [`super::Group::transfers`].
    pub(crate) transfers: AtomicU64,
    pub(crate) voter_disks: VoterDisks,
    pub(crate) removed: AtomicBool,
    /// Held during each change of the membership or the leadership, so that there is one at a time.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// The last refusal by a peer.
    pub(crate) refused: Mutex<Option<Event>>,
}

/// What the other members say about the leadership (`exchange.rs`).
#[derive(Default)]
pub(crate) struct LeaderHint {
    pub(crate) leader: Mutex<Option<MemberId>>,
    /// The highest term in which another member has claimed to lead.
    pub(crate) term: AtomicU64,
    pub(crate) cut_off: CutOff,
}

/// What a leader knows about the disks of the other voters (`room.rs`).
#[derive(Default)]
pub(crate) struct VoterDisks {
    /// No majority is possible without a voter whose disk is full, or a kept log is full.
    pub(super) are_full: AtomicBool,
    /// No majority is possible without a voter that has no room to delete.
    pub(super) are_logs_full: AtomicBool,
    /// The kept log of a witness has reached its cap.
    pub(super) is_kept_log_full: AtomicBool,
    pub(super) is_asking: AtomicBool,
    /// The size of all applied entries at the last question.
    pub(super) asked_at_bytes: AtomicU64,
}

impl GroupState {
    /// A member that has been silent for longer is not healthy.
    pub(crate) fn max_silence(&self) -> Duration {
        (self.timings.election_max * 2).max(Duration::from_secs(1))
    }

    pub(crate) fn new(
        id: GroupId,
        config: &NodeConfig,
        transport: Transport,
        client_address: Option<ClientAddress>,
    ) -> Self {
        Self {
            id,
            me: config.identity,
            timings: config.timings.clone(),
            silence: config.silence,
            transport,
            client_address,
            placement: Mutex::default(),
            early_catalog: Mutex::default(),
            catalog_changed: Signal::default(),
            leader_hint: LeaderHint::default(),
            leader_changed: Signal::default(),
            stand_back: Arc::new(StandBack::new(config.identity.member, config.timings.election_max)),
            events: event_channel(),
            transfers: 0.into(),
            voter_disks: VoterDisks::default(),
            removed: AtomicBool::new(false),
            changing: tokio::sync::Mutex::default(),
            refused: Mutex::new(None),
        }
    }

    pub(crate) fn is_dependent(&self) -> bool {
        self.client_address.is_some()
    }

    /// Returns a member of the cluster with its addresses for this group.
    pub(crate) fn member(&self, id: MemberId) -> Member {
        let mut member = self.transport.directory().member(id).unwrap_or_default();
        if let Some(address) = &self.client_address {
            member.client = address(id, &member.client);
            let placement = self.placement.lock();
            member.wants_vote = placement.replicas.contains_key(&id) && !placement.is_read_replica(id);
        }
        member
    }

    /// Returns what the group knows about a member that its membership lists.
    pub(crate) fn describe(&self, id: MemberId, listed: &Member) -> Member {
        if !self.is_dependent() {
            return listed.clone();
        }
        let member = self.member(id);
        let wants_vote = member.wants_vote && self.placement.lock().wants(id, number_of(listed));
        Member { wants_vote, ..member }
    }

    /// This member was removed from the group, or the group was deleted.
    pub(crate) fn set_removed(&self) {
        if !self.removed.swap(true, SeqCst) {
            tracing::debug!(group = self.id, "this member was removed from the group");
            self.leader_changed.notify();
            let _ = self.events.send(Event::Removed);
        }
    }

    /// Records that a peer refuses this member. Returns whether that is because it was removed.
    pub(crate) fn note_refusal(&self, by: MemberId, refusal: Refusal, reason: &str) -> bool {
        // A busy peer has just started. The next attempt gets a real answer.
        if refusal != Refusal::Busy {
            let event = Event::Refused { by, reason: reason.to_owned() };
            *self.refused.lock() = Some(event.clone());
            let _ = self.events.send(event);
        }
        refusal == Refusal::Removed
    }
}
