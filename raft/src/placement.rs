//! Which members hold the replicas of a dependent group, and the ids of those replicas.
//!
//! A member may hold a group again after it has deleted its replica, and its votes with it. So each replica has a
//! *placement number*, which the membership stores. Requests, log records and files name the group together with that
//! number, and a request for a deleted replica never reaches its successor.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::types::{GroupId, Member, MemberId};

/// The replicas that a dependent group should have. Its leader changes the membership until they match.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// The version of the catalog that it comes from. No replica of that time has a higher number.
    pub version: u64,
    /// The placement number of each member's replica. Invariant: a replica that was left out never returns.
    pub replicas: BTreeMap<MemberId, u32>,
}

impl Placement {
    /// Whether it lists this replica.
    pub fn wants(&self, member: MemberId, number: u32) -> bool {
        self.replicas.get(&member) == Some(&number)
    }
}

/// The part that a replica takes in its group.
///
/// Invariant: a replica keeps its role as long as its placement number, except that a read replica may become a voter.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaRole {
    /// It votes, and has the data.
    #[default]
    Voter,
    /// It has the data, and stays a learner. So no commit and no election waits for it.
    ReadReplica,
    /// It votes and keeps the log, but has no data.
    Witness,
}

/// The roles in a [`Placement`] other than [`ReplicaRole::Voter`].
#[doc(hidden)]
pub type Roles = BTreeMap<MemberId, ReplicaRole>;

/// A placement with its roles.
#[derive(Clone, Debug, Default)]
pub(crate) struct PlacedReplicas {
    pub(crate) placement: Placement,
    pub(crate) roles: Roles,
}

impl Deref for PlacedReplicas {
    type Target = Placement;

    fn deref(&self) -> &Placement {
        &self.placement
    }
}

impl PlacedReplicas {
    /// Returns `None` if the member should have no replica.
    pub(crate) fn role_of(&self, member: MemberId) -> Option<ReplicaRole> {
        self.replicas.contains_key(&member).then(|| self.roles.get(&member).copied().unwrap_or_default())
    }

    pub(crate) fn is_read_replica(&self, member: MemberId) -> bool {
        self.role_of(member) == Some(ReplicaRole::ReadReplica)
    }

    /// The members whose replicas should be witnesses.
    pub(crate) fn witnesses(&self) -> BTreeSet<MemberId> {
        self.replicas.keys().copied().filter(|id| self.role_of(*id) == Some(ReplicaRole::Witness)).collect()
    }

    /// The members whose replicas should vote.
    pub(crate) fn voters(&self) -> BTreeSet<MemberId> {
        self.replicas.keys().copied().filter(|id| !self.is_read_replica(*id)).collect()
    }
}

/// One replica of a group on a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaId {
    /// The group.
    pub group: GroupId,
    /// The placement number; 0 for the first replicas of a group.
    pub number: u32,
}

impl ReplicaId {
    /// The id in requests, in the log and in the names of files.
    pub fn key(self) -> u64 {
        u64::from(self.number) << 32 | self.group
    }

    /// The inverse of [`ReplicaId::key`].
    pub fn of_key(key: u64) -> Self {
        Self { group: key & u64::from(u32::MAX), number: (key >> 32) as u32 }
    }
}

/// A replica in the membership of a dependent group. The number takes the place of the incarnation.
pub(crate) fn listing(number: u32) -> Member {
    Member { incarnation: Uuid::from_u128(number.into()), ..Member::default() }
}

/// The inverse of [`listing`].
pub(crate) fn number_of(listed: &Member) -> u32 {
    listed.incarnation.as_u128() as u32
}
