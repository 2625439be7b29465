//! The members and the shards as the placer and the resharder see them. A survey (`survey.rs`) fills them in.

use std::collections::BTreeMap;

use quorate_raft::{GroupId, MemberId};

/// The memory of an empty replica.
pub(super) const EMPTY_REPLICA_BYTES: u64 = 3 << 20;

/// Whether a member can take replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Health {
    /// The member can take replicas.
    #[default]
    Up,
    /// The member does not respond, loads, stops, has a full disk, or has only just returned. It keeps its replicas.
    Down,
    /// The member has been silent for `replace-after`, so other members replace its replicas.
    Lost,
}

/// Which replicas of tenants a member can hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum HostKind {
    /// A voter of the cluster holds replicas in any role.
    #[default]
    Voter,
    /// A learner of the cluster holds only read replicas.
    Learner,
    /// A witness of the cluster holds only witnesses.
    Witness,
}

/// A member of the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Host {
    pub(crate) kind: HostKind,
    pub(crate) zone: Option<String>,
    pub(crate) health: Health,
    /// An operator wants its replicas to move to other members.
    pub(crate) is_draining: bool,
    /// It has lately refused the copy of a replica, for lack of disk space.
    pub(crate) has_refused_copy: bool,
    /// Its disk has no room for the log, or for the checkpoint that ends a move of buckets.
    pub(crate) is_disk_full: bool,
    /// The groups whose replica on it is damaged or unloaded. Such a replica votes, but is no copy of the data.
    pub(crate) damaged: Vec<GroupId>,
    /// The memory that eviction cannot free.
    pub(crate) memory_used: u64,
    /// The memory that eviction can free: the keys of the first group of `default`.
    pub(crate) memory_evictable: u64,
    /// `maxmemory`, or else the data that fits into `memory-limit`; 0: no limit.
    pub(crate) memory_limit: u64,
    /// The data of its replicas with flash.
    pub(crate) flash_used: u64,
    /// `flash-max-bytes`; 0: no limit.
    pub(crate) flash_limit: u64,
    /// `leader-priority`.
    pub(crate) leader_priority: u32,
}

impl Host {
    pub(crate) fn is_up(&self) -> bool {
        self.health == Health::Up
    }

    /// Returns whether the member is up, and is meant to keep its replicas.
    pub(crate) fn is_up_and_stays(&self) -> bool {
        self.is_up() && !self.is_draining
    }

    /// Says why member `id`, which is this host, holds up a move.
    pub(crate) fn describe_trouble(&self, id: MemberId) -> String {
        let trouble = if self.is_disk_full { "has a full disk" } else { "is down" };
        format!("member {id} {trouble}")
    }
}

/// Returns whether a member has reported that its replica of a group is damaged or unloaded.
pub(crate) fn is_damaged(hosts: &BTreeMap<MemberId, Host>, group: GroupId, id: MemberId) -> bool {
    hosts.get(&id).is_some_and(|host| host.damaged.contains(&group))
}

/// Returns whether these bytes stay within a percentage of a host's limit. A limit of 0 is no limit.
pub(crate) fn fits_within(bytes: u64, limit: u64, percent: u64) -> bool {
    limit == 0 || bytes <= limit / 100 * percent
}

/// A shard's placement in the catalog, and what its leader reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardState {
    /// The number of *copies* that it should have: voters with data.
    pub(crate) wanted: usize,
    /// The members that should have a copy, according to the catalog.
    pub(crate) placed: Vec<MemberId>,
    /// The member that should have its witness, according to the catalog.
    pub(crate) witness: Option<MemberId>,
    /// The number of read replicas that it should have.
    pub(crate) wanted_read_replicas: usize,
    /// The members that should have a read replica, according to the catalog.
    pub(crate) read_replicas: Vec<MemberId>,
    /// Those of them that have not caught up.
    pub(crate) lagging_read_replicas: Vec<MemberId>,
    /// `None` if the shard has no leader, or must not be touched. Then its placement stays.
    pub(crate) leader: Option<MemberId>,
    /// The placed members that vote, including the witness. The others still catch up.
    pub(crate) voters: Vec<MemberId>,
    /// The members whose replicas are about to be removed.
    pub(crate) leaving: Vec<MemberId>,
    /// Those of them that have a witness.
    pub(crate) leaving_witnesses: Vec<MemberId>,
    /// The estimated size of its data.
    pub(crate) bytes: u64,
    /// With flash: the memory that a replica needs for those bytes.
    pub(crate) ram: Option<u64>,
    /// Its tenant is being resharded, so only rule 1 of the placer applies.
    pub(crate) is_pinned: bool,
    /// It is the target of a move of buckets, which ends only when each of its replicas has them.
    pub(crate) is_adopting: bool,
}

impl ShardState {
    /// Returns whether the catalog gives a member a replica with data, in any role.
    pub(crate) fn has_copy_on(&self, id: MemberId) -> bool {
        self.placed.contains(&id) || self.read_replicas.contains(&id)
    }

    /// Returns whether the catalog gives a member a copy or the witness.
    pub(crate) fn has_vote_on(&self, id: MemberId) -> bool {
        self.placed.contains(&id) || self.witness == Some(id)
    }

    /// The number of voters in its placement.
    pub(crate) fn placed_votes(&self) -> usize {
        self.placed.len() + usize::from(self.witness.is_some())
    }

    /// Returns whether the shard's voters are those of its placement, and no replica is leaving.
    pub(crate) fn is_settled(&self) -> bool {
        self.leader.is_some() && self.voters.len() == self.placed_votes() && self.leaving.is_empty()
    }

    /// The memory that the data of a replica takes.
    pub(crate) fn data_in_memory(&self) -> u64 {
        self.ram.unwrap_or(self.bytes)
    }

    /// What a replica counts against `flash-max-bytes`.
    pub(crate) fn flash_bytes(&self) -> u64 {
        if self.ram.is_some() { self.bytes } else { 0 }
    }

    /// What a replica counts against `maxmemory`.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.data_in_memory() + EMPTY_REPLICA_BYTES
    }

    /// What a replica counts when members are balanced. Empty replicas count too, so that they spread.
    pub(super) fn weight(&self) -> u64 {
        self.bytes + EMPTY_REPLICA_BYTES
    }
}
