//! A member's report on its resources, its replicas and the shards that it leads. The leader of the meta group asks
//! each voter for one, and combines them into a survey (`survey.rs`).
//!
//! Invariant: members of different versions exchange these types as JSON. So their fields keep their names, and a new
//! field has a default.

use std::collections::BTreeMap;

use quorate_keyspace::View;
use quorate_keyspace::level::SHARED_TRANSACTIONS;
use quorate_raft::{GroupId, MemberId, MemberStatus, ReplicaRole, Role, Trouble};
use quorate_shard::catalog::TenantRecord;
use quorate_shard::shard::Shard;
use quorate_shard::shard::executor::Executor;
use serde::{Deserialize, Serialize};

use crate::api::ProgressView;
use crate::cluster::Cluster;
use crate::resharder::Ownership;

/// A replica that lacks more entries cannot stand in for another.
const MAX_SOUND_LAG: u64 = 1000;

/// The answer to [`ShardRequest::Report`](crate::api::ShardRequest::Report).
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MemberReport {
    pub(crate) zone: Option<String>,
    /// The member has loaded `default`, does not stop, and has a working disk with room.
    pub(crate) is_fit: bool,
    pub(crate) is_disk_full: bool,
    /// The groups whose last checkpoint did not fit on its disk.
    pub(crate) unsaved: Vec<GroupId>,
    /// The groups of which it has loaded a replica.
    pub(crate) loaded: Vec<GroupId>,
    /// The groups whose replica waits for a repair. Only those that are also in `loaded` count.
    pub(crate) damaged: Vec<GroupId>,
    /// The groups whose replica builds a search index. A paused rescan does not count, because waiting would not
    /// complete it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) indexing: Vec<GroupId>,
    /// The memory that eviction cannot free.
    pub(crate) used: u64,
    /// The memory that eviction can free.
    pub(crate) evictable: u64,
    /// The limit of both together; 0: none.
    pub(crate) limit: u64,
    /// `leader-priority`.
    pub(crate) priority: u32,
    /// The data of its replicas with flash.
    pub(crate) flash: u64,
    /// `flash-max-bytes`; 0: no limit.
    pub(crate) flash_limit: u64,
    /// The groups that it leads.
    pub(crate) leads: Vec<LeaderReport>,
}

/// What the leader of a group reports about it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct LeaderReport {
    pub(crate) group: GroupId,
    /// If two members report as leaders of one group, the later term counts.
    pub(crate) term: u64,
    /// The estimated size of the group's data.
    pub(crate) bytes: u64,
    /// With flash: the memory that a replica needs for those bytes.
    pub(crate) ram: Option<u64>,
    /// A change of the group's membership is in progress.
    pub(crate) is_changing: bool,
    /// The group's membership.
    pub(crate) replicas: Vec<ListedReplica>,
    #[serde(default)]
    pub(crate) ownership: Ownership,
}

/// A replica in a group's membership, as the group's leader sees it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ListedReplica {
    pub(crate) member: MemberId,
    pub(crate) votes: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_witness: bool,
    /// The leader means to keep the replica.
    pub(crate) is_wanted: bool,
    /// The replica cannot copy the data, because its disk has no room.
    pub(crate) lacks_disk: bool,
    /// The replica has caught up, and can store entries.
    #[serde(default)]
    pub(crate) is_sound: bool,
    /// The snapshot that is being sent to it.
    pub(crate) progress: Option<ProgressView>,
}

impl Cluster {
    /// Collects this member's report. A member that is still loading reports too, as unfit.
    pub(crate) async fn own_report(&self) -> MemberReport {
        let member = &self.member;
        let meta = self.meta().ok();

        let mut report = MemberReport::default();
        for tenant in member.tenants.all() {
            let record = tenant.record();
            for shard in tenant.shards() {
                report.leads.extend(leader_report(shard.executor(), &record).await);
                report.add_replica(&shard);
            }
        }

        let has_usable_disk = match meta {
            Some(meta) => meta.node().has_room() && meta.group().status().await.disk_hangs.is_none(),
            None => false,
        };
        let evictable = meta.map_or(0, |meta| evictable_bytes(meta));
        let allocated = member.metrics.all_allocated_bytes() + member.metrics.shared_bytes();
        let device = member.flash.stats();

        MemberReport {
            zone: member.settings.zone().map(|zone| zone.to_string()),
            is_fit: has_usable_disk && !member.roster.is_stopping(),
            is_disk_full: meta.is_some_and(|meta| meta.node().is_disk_full()),
            used: allocated.saturating_sub(evictable),
            evictable,
            limit: member.metrics.effective_maxmemory(),
            priority: member.settings.leader_priority(),
            flash: device.data_bytes,
            flash_limit: device.max_bytes,
            ..report
        }
    }
}

impl MemberReport {
    /// Adds a replica to the lists that describe its condition.
    fn add_replica(&mut self, shard: &Shard) {
        let group = shard.id();

        if shard.group().replica_number().is_some() {
            self.loaded.push(group);
        }
        if shard.executor().engine().integrity().status().is_damaged {
            self.damaged.push(group);
        }
        if shard.is_rescanning() && shard.rescan_pause().is_none() {
            self.indexing.push(group);
        }
        if shard.group().lacks_room_for_checkpoint() {
            self.unsaved.push(group);
        }
    }
}

/// Returns the memory that this member could free by evicting keys of the meta group.
fn evictable_bytes(meta: &Executor) -> u64 {
    let engine = meta.engine();
    if !engine.has_policy() {
        0
    } else if engine.uses_flash() {
        engine.flash_stats().memory()
    } else {
        engine.with(View::data_bytes)
    }
}

/// Returns the report on a shard of this tenant, if this member leads it with an intact replica.
async fn leader_report(executor: &Executor, tenant: &TenantRecord) -> Option<LeaderReport> {
    let group = executor.group();
    let engine = executor.engine();
    let trust = engine.integrity().trust();

    // The first check saves followers the status. The second makes sure that the status is that of a leader.
    if !group.is_leader() {
        return None;
    }
    let status = group.status().await;
    if status.role != Role::Leader {
        return None;
    }

    let witnesses = group.witnesses();
    let listed = |replica: &MemberStatus| ListedReplica {
        member: replica.id,
        votes: replica.voter,
        is_witness: witnesses.contains(&replica.id),
        // The meta group also keeps the members that want no vote.
        is_wanted: replica.member.wants_vote
            || !group.is_dependent()
            || group.role_of(replica.id) == Some(ReplicaRole::ReadReplica) && !replica.voter,
        lacks_disk: !replica.voter && replica.trouble == Some(Trouble::NoRoom),
        is_sound: is_sound(replica, status.id),
        progress: replica.snapshot.map(Into::into),
    };
    let report = LeaderReport {
        group: group.id(),
        term: status.term,
        bytes: engine.with(View::data_bytes),
        ram: ram_with_flash(executor),
        is_changing: status.membership_changing,
        ownership: engine.with(|view| ownership_of(view, tenant)),
        replicas: status.members.iter().map(listed).collect(),
    };

    // A replica that was damaged meanwhile has dropped its state, so these figures would be wrong.
    engine.integrity().holds(trust).then_some(report)
}

/// See [`ListedReplica::is_sound`].
fn is_sound(replica: &MemberStatus, leader: MemberId) -> bool {
    let keeps_up = replica.healthy == Some(true) && replica.lag.is_some_and(|lag| lag <= MAX_SOUND_LAG);
    let has_caught_up = replica.id == leader || keeps_up;
    has_caught_up && replica.trouble.is_none() && replica.snapshot.is_none()
}

/// Returns the memory that a replica with flash needs: its budget, unless its data needs less or its index needs more.
fn ram_with_flash(executor: &Executor) -> Option<u64> {
    let stats = executor.engine().flash_stats();
    let bytes = executor.engine().with(View::data_bytes);
    (stats.budget > 0).then(|| stats.budget.min(bytes).max(stats.index + stats.fixed))
}

/// Returns what the resharder has to know about a shard of this tenant.
fn ownership_of(view: &View, tenant: &TenantRecord) -> Ownership {
    let layout = view.layout();
    let is_balanced_by_size = tenant.rebalance && tenant.sharding.wanted > 1;
    let has_floor = layout.moves > 0 && view.level() >= SHARED_TRANSACTIONS;
    let obstacle = view.why_unsplittable();

    Ownership {
        sizes: if is_balanced_by_size { view.bucket_bytes().collect() } else { BTreeMap::new() },
        floor: has_floor.then(|| view.revision()),
        is_created: view.founding().is_some(),
        moves: layout.moves,
        is_source: layout.outgoing.is_some(),
        has_decisions: view.decided().next().is_some(),
        refusal: obstacle.map(|error| format!("the tenant cannot move buckets while {}", error.reason())),
    }
}
