//! Describes a survey to operators: the response to `GET /v1/shards`.
//!
//! The command line acts on these states too. For example, a restore waits until no shard is `moving`.

use std::collections::BTreeSet;

use quorate_raft::{GroupId, MemberId, ReplicaRole};
use quorate_shard::catalog::{DEFAULT_TENANT, TenantRecord};
use serde_json::{Value, json};

use super::{PendingResharding, Survey, size_after_import};
use crate::api::extension::{READ_REPLICA, WITNESS};
use crate::api::{HostView, NO_DATA, ReplicaView, ReshardingView, ShardView, ShardsView};
use crate::placer::{Health, Host, PlacementPlan, Placer, is_damaged};
use crate::report::ListedReplica;
use crate::resharder::ReshardingStep;

/// The values of [`ReplicaView::state`].
#[derive(Clone, Copy)]
enum ReplicaCondition {
    Leaving,
    Down,
    NoData,
    Voter,
    Learner,
    ReadReplica,
    Witness,
    Unknown,
    Copying,
}

impl ReplicaCondition {
    fn name(self) -> &'static str {
        match self {
            Self::Leaving => "leaving",
            Self::Down => "down",
            Self::NoData => NO_DATA,
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::ReadReplica => READ_REPLICA,
            Self::Witness => WITNESS,
            Self::Unknown => "unknown",
            Self::Copying => "copying",
        }
    }

    fn is_moving(self) -> bool {
        matches!(self, Self::Leaving | Self::Copying)
    }

    fn is_unusable(self) -> bool {
        matches!(self, Self::Down | Self::NoData)
    }
}

/// The values of [`ShardView::state`], with the reason where there is one.
enum ShardCondition {
    Restoring,
    NoLeader,
    Waiting(String),
    Moving(Option<String>),
    Degraded,
    Ok,
}

impl ShardCondition {
    fn name(&self) -> &'static str {
        match self {
            Self::Restoring => "restoring",
            Self::NoLeader => "no leader",
            Self::Waiting(_) => "waiting",
            Self::Moving(_) => "moving",
            Self::Degraded => "degraded",
            Self::Ok => "ok",
        }
    }

    fn into_reason(self) -> Option<String> {
        match self {
            Self::Waiting(why) => Some(why),
            Self::Moving(why) => why,
            Self::Restoring | Self::NoLeader | Self::Degraded | Self::Ok => None,
        }
    }
}

impl Survey {
    /// Returns the view, with the fields of [`RolesView`](crate::api::extension::RolesView).
    pub(crate) fn response(&self) -> Value {
        let view = self.view();
        let mut response = json!(view);
        let placer = Placer::new(&self.hosts, &self.shards);

        for (at, shard) in view.shards.iter().enumerate() {
            let extended = &mut response["shards"][at];
            let state = self.shards.get(&shard.group);
            extended["read_replicas"] = json!(state.map_or(0, |state| state.wanted_read_replicas));
            let placed_witnesses = shard.replicas.iter().filter(|replica| self.is_witness(shard.group, replica.member));
            let witnesses = state.map_or_else(|| placed_witnesses.count(), |state| placer.wanted_witnesses(state));
            extended["witnesses"] = json!(witnesses);

            for (at, replica) in shard.replicas.iter().enumerate() {
                extended["replicas"][at]["role"] = json!(self.role_of(shard.group, replica.member));
            }
        }
        response
    }

    /// The learners of the meta group are its read replicas. A read replica that leaves keeps no role in the catalog.
    fn role_of(&self, group: GroupId, id: MemberId) -> ReplicaRole {
        if self.is_witness(group, id) {
            ReplicaRole::Witness
        } else if group == self.meta && !self.voters().contains(&id) {
            ReplicaRole::ReadReplica
        } else {
            self.extensions[&group].role_of(id)
        }
    }

    /// The placement decides. For a member that it does not list, the leader of the group does.
    fn is_witness(&self, group: GroupId, id: MemberId) -> bool {
        if self.records.get(&group).is_some_and(|record| record.number_on(id).is_some()) {
            return self.extensions[&group].role_of(id) == ReplicaRole::Witness;
        }
        let mut listed = self.leaders.get(&group).into_iter().flat_map(|leader| &leader.report.replicas);
        listed.any(|replica| replica.member == id && replica.is_witness)
    }

    fn view(&self) -> ShardsView {
        let plan = Placer::new(&self.hosts, &self.shards).plan();

        // The meta group has no placement, so only its leader's report can describe it.
        let is_shown = |group: GroupId| group != self.meta || self.leaders.contains_key(&group);
        let shown = self.all_records().filter(|(group, _)| is_shown(*group));
        let mut shards: Vec<ShardView> = shown.map(|(group, record)| self.shard_view(group, record, &plan)).collect();
        shards.sort_by_key(|shard| {
            let name = shard.tenant_name();
            (name != DEFAULT_TENANT, name.to_owned(), shard.group)
        });

        ShardsView {
            members: self.hosts.iter().map(|(id, host)| self.host_view(*id, host, &shards)).collect(),
            shards,
            resharding: self.pending_reshardings().iter().map(|pending| self.resharding_view(pending)).collect(),
        }
    }

    fn shard_view(&self, group: GroupId, record: &TenantRecord, plan: &PlacementPlan) -> ShardView {
        let leader = self.leaders.get(&group);
        let membership: &[ListedReplica] = leader.map_or(&[], |leader| &leader.report.replicas);

        // During a move, the placement and the membership each have a replica that the other lacks.
        let mut members: BTreeSet<MemberId> = record.placement.iter().map(|(id, _)| *id).collect();
        members.extend(membership.iter().map(|listed| listed.member));

        let mut replicas = Vec::new();
        let mut conditions = Vec::new();
        for member in members {
            let listed = membership.iter().find(|listed| listed.member == member);
            let condition = self.replica_condition(group, record, member, listed);
            let progress = listed.and_then(|listed| listed.progress);
            replicas.push(ReplicaView { member, state: condition.name().to_owned(), progress });
            conditions.push(condition);
        }

        let condition = self.shard_condition(group, record, &conditions, plan);
        ShardView {
            group,
            tenant: record.name.clone(),
            state: condition.name().to_owned(),
            why: condition.into_reason().or_else(|| self.why_unbalanced(group, record)),
            leader: leader.map(|leader| leader.id),
            bytes: leader.map_or(0, |leader| leader.report.bytes),
            replicas,
            buckets: self.bucket_count(group, record),
        }
    }

    /// `listed` is the replica in the membership of the group, if the leader reports it.
    fn replica_condition(
        &self,
        group: GroupId,
        record: &TenantRecord,
        id: MemberId,
        listed: Option<&ListedReplica>,
    ) -> ReplicaCondition {
        // Every member keeps a replica of the meta group, whether it votes or not.
        let is_meta_group = record.name == DEFAULT_TENANT;
        let is_placed = is_meta_group || record.number_on(id).is_some();
        let is_current_read_replica = self.role_of(group, id) == ReplicaRole::ReadReplica
            && listed.is_some_and(|listed| listed.is_wanted && listed.is_sound);

        // While a member exchanges a witness and a copy, the leader still lists the former replica.
        let is_witness = self.is_witness(group, id);
        let votes = listed.is_some_and(|listed| listed.votes && listed.is_wanted && listed.is_witness == is_witness);

        if listed.is_some() && !is_placed {
            ReplicaCondition::Leaving
        } else if self.silent.contains(&id) {
            ReplicaCondition::Down
        } else if is_damaged(&self.hosts, group, id) {
            ReplicaCondition::NoData
        } else if votes && is_witness {
            ReplicaCondition::Witness
        } else if votes {
            ReplicaCondition::Voter
        } else if is_meta_group {
            ReplicaCondition::Learner
        } else if !self.leaders.contains_key(&group) {
            ReplicaCondition::Unknown
        } else if is_current_read_replica {
            ReplicaCondition::ReadReplica
        } else {
            ReplicaCondition::Copying
        }
    }

    fn shard_condition(
        &self,
        group: GroupId,
        record: &TenantRecord,
        replicas: &[ReplicaCondition],
        plan: &PlacementPlan,
    ) -> ShardCondition {
        if record.restoring_on.is_some() {
            return ShardCondition::Restoring;
        }
        if !self.leaders.contains_key(&group) {
            return ShardCondition::NoLeader;
        }
        if let Some(why) = plan.stuck.get(&group) {
            return ShardCondition::Waiting(why.clone());
        }
        if replicas.iter().any(|replica| replica.is_moving()) {
            return ShardCondition::Moving(Some(record.moved_because.clone()).filter(|why| !why.is_empty()));
        }
        if replicas.iter().any(|replica| replica.is_unusable()) {
            return ShardCondition::Degraded;
        }

        // A shard is not safe between the two steps in which a member exchanges its copy for a witness.
        if let Some(planned) = plan.moves.get(&group).filter(|planned| planned.role == ReplicaRole::Witness) {
            return ShardCondition::Moving(Some(planned.why.clone()));
        }

        // A restore imports once no shard moves, so it must also see the moves that are about to begin or to end.
        let is_importing = size_after_import(&self.records, group).is_some();
        if is_importing && (plan.moves.contains_key(&group) || !self.shards[&group].is_settled()) {
            return ShardCondition::Moving(None);
        }
        ShardCondition::Ok
    }

    /// Returns the number of buckets that a group owns.
    fn bucket_count(&self, group: GroupId, record: &TenantRecord) -> u32 {
        let primary = record.shard_of.unwrap_or(group);
        let tenant = self.records.get(&primary).unwrap_or(&self.default);
        tenant.sharding.buckets(primary).get(&group).map_or(0, |buckets| buckets.count_ones())
    }

    /// Returns why a move that the sizes of a tenant's shards call for does not begin.
    fn why_unbalanced(&self, primary: GroupId, tenant: &TenantRecord) -> Option<String> {
        let owners = tenant.sharding.buckets(primary).into_keys().filter(|group| *group != primary).collect();
        let why = self.resharder(primary, tenant, owners).why_unbalanced()?;
        Some(format!("cannot rebalance: {why}"))
    }

    fn resharding_view(&self, pending: &PendingResharding<'_>) -> ReshardingView {
        let mut state = describe_step(&pending.step);

        // Any step may fail or wait because of a member's trouble.
        if let Some(trouble) = self.trouble_among_holders(pending.primary)
            && !state.contains(&trouble)
        {
            state = format!("{state}; {trouble}");
        }

        ReshardingView {
            tenant: pending.tenant.name.clone(),
            shards: pending.tenant.sharding.wanted,
            buckets_left: pending.buckets_left,
            state,
        }
    }

    /// Names a member that holds a part of a tenant and has a full disk, or else one that is down.
    fn trouble_among_holders(&self, primary: GroupId) -> Option<String> {
        let own_records =
            || self.records.iter().filter(|(group, record)| record.shard_of.unwrap_or(**group) == primary);
        let is_holder =
            |id: MemberId| primary == self.meta || own_records().any(|(_, record)| record.number_on(id).is_some());

        let with_full_disk = self.hosts.iter().filter(|(_, host)| host.is_disk_full);
        let down = self.hosts.iter().filter(|(id, _)| self.silent.contains(id));
        let (id, host) = with_full_disk.chain(down).find(|(id, _)| is_holder(**id))?;
        Some(host.describe_trouble(*id))
    }

    fn host_view(&self, id: MemberId, host: &Host, shards: &[ShardView]) -> HostView {
        // Every member has the meta group, so it does not count.
        let placeable = || shards.iter().filter(|shard| shard.tenant != DEFAULT_TENANT);
        let held: Vec<&ShardView> =
            placeable().filter(|shard| shard.replicas.iter().any(|replica| replica.member == id)).collect();

        let state = match host.health {
            _ if host.is_draining && held.is_empty() => "drained",
            _ if host.is_draining => "draining",
            Health::Lost => "lost",
            Health::Down => "down",
            Health::Up => "up",
        };

        HostView {
            id,
            zone: host.zone.clone(),
            state: state.to_owned(),
            replicas: held.len(),
            leaders: placeable().filter(|shard| shard.leader == Some(id)).count(),
            bytes: held.iter().filter(|shard| !self.is_witness(shard.group, id)).map(|shard| shard.bytes).sum(),
        }
    }
}

fn describe_step(step: &ReshardingStep) -> String {
    match step {
        ReshardingStep::Plan(_) => "dividing its buckets by size".to_owned(),
        ReshardingStep::Create(_) => "creating a shard".to_owned(),
        ReshardingStep::Place(group, _) | ReshardingStep::PlaceWitness(group, _) => {
            format!("moving replicas of shard {group}")
        }
        ReshardingStep::Begin(moving) | ReshardingStep::Release(moving) => {
            format!("moving {} buckets from shard {} to shard {}", moving.buckets.len(), moving.from, moving.to)
        }
        ReshardingStep::Settle(moving) => {
            format!("waiting until every replica of shard {} has a checkpoint", moving.to)
        }
        ReshardingStep::End => "ending a move".to_owned(),
        ReshardingStep::Delete(group) => format!("deleting shard {group}"),
        ReshardingStep::Wait(why) => format!("waiting: {why}"),
    }
}
