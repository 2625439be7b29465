//! Ids, members, and openraft's type configuration.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// A member's id. The group allocates it and never uses it again. No member has id 0.
pub type MemberId = u64;

/// A group's id on a node.
pub type GroupId = u64;

/// What the group knows about one of its members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The address for its peers, `host:port`.
    pub peer: String,
    /// The address for clients, `host:port`.
    pub client: String,
    /// The address of its admin HTTP, `host:port`.
    pub admin: String,
    /// True: the member becomes a voter as soon as it has caught up. False: it stays a learner.
    pub wants_vote: bool,
    /// Identifies the member's disk. The member gets it when it joins, and keeps it there. A member that returns
    /// without it has lost its disk, and with it the votes and entries that it had promised to keep.
    pub incarnation: Uuid,
}

impl Member {
    /// Returns whether both have the same addresses.
    pub(crate) fn has_same_addresses(&self, other: &Member) -> bool {
        (&self.peer, &self.client, &self.admin) == (&other.peer, &other.client, &other.admin)
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.peer)
    }
}

/// A member in the [`Membership`] of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    pub(crate) member: Member,
    /// Its replica has the log, and never the data. Invariant: this does not change while the replica exists.
    pub(crate) is_witness: bool,
}

impl Listing {
    pub(crate) fn with_data(member: Member) -> Arc<Self> {
        Arc::new(Self { member, is_witness: false })
    }

    pub(crate) fn witness(member: Member) -> Arc<Self> {
        Arc::new(Self { member, is_witness: true })
    }

    /// The same replica, with other addresses or wishes.
    pub(crate) fn updated(&self, member: Member) -> Arc<Self> {
        Arc::new(Self { member, is_witness: self.is_witness })
    }
}

impl Deref for Listing {
    type Target = Member;

    fn deref(&self) -> &Member {
        &self.member
    }
}

/// Returns the witnesses of a membership, whether they vote already or not.
pub(crate) fn witnesses_in(membership: &Membership) -> BTreeSet<MemberId> {
    membership.nodes().filter(|(_, listed)| listed.is_witness).map(|(id, _)| *id).collect()
}

/// Copies a member out of a [`Membership`].
pub(crate) fn owned((id, member): (&MemberId, &Arc<Listing>)) -> (MemberId, Member) {
    (*id, member.member.clone())
}

/// The leader that openraft names in a refusal.
pub(crate) fn leader_of(refusal: &openraft::errors::ForwardToLeader<TypeConfig>) -> Option<(MemberId, Member)> {
    refusal.leader_id.as_ref().zip(refusal.leader_node.as_ref()).map(owned)
}

/// The payload of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Data {
    /// An entry of the upper layer.
    App(Bytes),
    /// An encoded command to this crate's own replicated state (see `codec/system.rs`).
    System(Bytes),
}

impl Data {
    pub(crate) fn bytes(&self) -> &Bytes {
        match self {
            Data::App(b) | Data::System(b) => b,
        }
    }
}

impl fmt::Display for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Data::App(b) => write!(f, "app({} bytes)", b.len()),
            Data::System(b) => write!(f, "system({} bytes)", b.len()),
        }
    }
}

/// The replies of an applied entry, one for each unit.
pub(crate) type Replies = Vec<Bytes>;

openraft::declare_raft_types!(
    /// openraft's type parameters.
    pub(crate) TypeConfig:
        D = Data,
        R = Replies,
        NodeId = MemberId,
        // openraft clones the leader several times for each entry that a follower gets.
        Node = Arc<Listing>,
        AsyncRuntime = crate::runtime::Runtime,
);

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(crate) type Payload = openraft::EntryPayload<Data, Membership>;
pub(crate) type Membership = openraft::Membership<MemberId, Arc<Listing>>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type LeaderId = openraft::type_config::alias::LeaderIdOf<TypeConfig>;
pub(crate) type Metrics = openraft::RaftMetrics<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
