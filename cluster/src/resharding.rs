//! Takes the steps that the resharder decides on, on the leader of the meta group. The header of `resharder.rs` lists
//! the steps of a move.
//!
//! Each round of `placement.rs` takes one step for each tenant. A step that fails, or finds something not ready yet,
//! returns an error, and a later round decides anew.
//!
//! Invariant: a step changes the catalog only if the tenant's records are still those of the survey. So the survey of a
//! former leader, or one that an operator has overtaken, changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_keyspace::steps::Step;
use quorate_keyspace::{Move, View};
use quorate_raft::{Catalog, CatalogChange, ChangeError, GroupId, MemberId, ReplicaRole};
use quorate_shard::catalog::{Moving, RecordExtension, TenantRecord, update};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use serde_json::{Value, json};

use crate::api::{ApiError, Request, ShardRequest};
use crate::cluster::{Cluster, record_of};
use crate::errors::refused;
use crate::placer::{Placer, ReplicaMove};
use crate::resharder::ReshardingStep;
use crate::survey::{PendingResharding, Survey};

/// How long the leader of a target may take to ask its replicas.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Why the resharder moves a replica.
const SAME_MEMBERS: &str = "a move of buckets needs both shards on the same members";

impl Cluster {
    /// Deletes the shards whose tenant is deleted. The deletion of a tenant removes only its primary group.
    pub(crate) async fn delete_orphaned_shards(&self, survey: &Survey) -> Result<(), ApiError> {
        let is_deleted = |primary: GroupId| primary != survey.meta && !survey.records.contains_key(&primary);

        for (group, record) in &survey.records {
            if record.shard_of.is_some_and(is_deleted) {
                self.change_catalog(|_, _| Ok(CatalogChange::Delete(*group))).await?;
            }
        }
        Ok(())
    }

    /// Takes the next step of each of these tenants.
    pub(crate) async fn advance_reshardings(&self, survey: &Survey, reshardings: &[PendingResharding<'_>]) {
        for pending in reshardings {
            let resharding = Resharding { cluster: self, survey, primary: pending.primary, tenant: pending.tenant };

            // One tenant must not keep the others from their steps.
            if let Err(error) = resharding.take_step(&pending.step).await {
                tracing::debug!(tenant = pending.tenant.name, %error, "cannot reshard now");
            }
        }
    }

    /// Answers [`ShardRequest::Settle`] on the leader of a move's target. Returns the members that still lack a
    /// checkpoint with the adopted buckets.
    pub(crate) async fn checkpoint_adoption(&self, target: GroupId, number: u64) -> Result<Value, ApiError> {
        let target = self.executor_of(target)?;
        let has_adopted = target.engine().with(View::layout).moves >= number;
        if !has_adopted {
            return Err(ChangeError::Busy.into());
        }

        #[cfg(madsim)]
        if mutants::on(Mutant::DropBeforeCheckpoints) {
            return Ok(json!([]));
        }

        let unfinished = target.group().compact(target.engine().moved_at()).await?;
        Ok(json!(unfinished))
    }
}

/// One tenant that is being resharded, as a survey has found it.
struct Resharding<'a> {
    cluster: &'a Cluster,
    survey: &'a Survey,
    primary: GroupId,
    tenant: &'a TenantRecord,
}

impl Resharding<'_> {
    async fn take_step(&self, step: &ReshardingStep) -> Result<(), ApiError> {
        match step {
            ReshardingStep::Plan(plan) => self.record_plan(plan).await,
            ReshardingStep::Create(members) => self.create_shard(members.as_deref()).await,
            ReshardingStep::Place(group, members) => self.place_shard(*group, members).await,
            ReshardingStep::PlaceWitness(group, member) => self.place_witness(*group, *member).await,
            ReshardingStep::Begin(moving) => self.begin_move(moving).await,
            ReshardingStep::Release(moving) => self.release_buckets(moving).await,
            ReshardingStep::Settle(moving) => self.settle_move(moving).await,
            ReshardingStep::End => self.end_move().await,
            ReshardingStep::Delete(group) => self.delete_shard(*group).await,
            ReshardingStep::Wait(_) => Ok(()),
        }
    }

    async fn record_plan(&self, plan: &[u8]) -> Result<(), ApiError> {
        tracing::info!(tenant = self.tenant.name, "balancing shards by size");

        let planned_at_ms = Some(self.survey.now_ms);
        self.update_tenant(TenantRecord { plan: plan.to_vec(), planned_at_ms, ..self.tenant.clone() }).await
    }

    /// Creates an empty shard on these members, or else where the placer wants it. Drained members get no replica.
    async fn create_shard(&self, members: Option<&[MemberId]>) -> Result<(), ApiError> {
        let mut hosts = self.survey.hosts.clone();
        hosts.retain(|id, host| !host.is_draining && members.is_none_or(|members| members.contains(id)));

        let wanted = members.map_or(self.tenant.replicas, <[MemberId]>::len);
        let founders = Placer::new(&hosts, &self.survey.shards).place_new_shard(wanted, None);
        if founders.is_empty() {
            return Err(ChangeError::Busy.into());
        }

        let placer = Placer::new(&self.survey.hosts, &self.survey.shards);
        let witness = placer.witness_for_new_shard(self.tenant.replicas, &founders);
        let extension = RecordExtension::default().with_witness(witness);

        self.change_catalog(|catalog| {
            let record = TenantRecord {
                name: format!("{}:{}", self.tenant.name, catalog.next_id()),
                placement: founders.iter().chain(&witness).map(|id| (*id, 0)).collect(),
                founders,
                replicas: self.tenant.replicas,
                shard_of: Some(self.primary),
                ..TenantRecord::default()
            };
            CatalogChange::Create(extension.encode_with(&record))
        })
        .await
    }

    async fn place_shard(&self, group: GroupId, members: &[MemberId]) -> Result<(), ApiError> {
        let record = &self.survey.records[&group];

        self.change_catalog(|catalog| {
            // A member that keeps its placement number keeps its replica.
            let number_for = |id: MemberId| record.number_on(id).unwrap_or(catalog.version as u32 + 1);

            // A read replica on one of these members becomes a voter. The others and the witness stay as they are.
            let mut extension = RecordExtension::of(catalog, group);
            let keeps_witness = members.iter().all(|id| extension.role_of(*id) != ReplicaRole::Witness);
            debug_assert!(keeps_witness, "invariant: a witness never becomes a copy");
            extension.roles.retain(|id, _| !members.contains(id));

            let placement = members.iter().chain(extension.roles.keys()).map(|id| (*id, number_for(*id))).collect();
            let record = TenantRecord { placement, moved_because: SAME_MEMBERS.to_owned(), ..record.clone() };
            CatalogChange::Update(group, extension.encode_with(&record))
        })
        .await
    }

    async fn place_witness(&self, group: GroupId, member: MemberId) -> Result<(), ApiError> {
        let from = self.survey.shards[&group].witness;
        let planned = ReplicaMove { from, to: Some(member), role: ReplicaRole::Witness, why: SAME_MEMBERS.to_owned() };
        self.cluster.move_replica(self.survey, group, planned, self.survey.catalog.version).await
    }

    async fn begin_move(&self, open: &Moving) -> Result<(), ApiError> {
        tracing::info!(tenant = self.tenant.name, open.from, open.to, buckets = open.buckets.len(), "moving buckets");

        let mut tenant = self.tenant.clone();
        tenant.sharding.moves += 1;
        tenant.sharding.moving = Some(open.clone());
        self.update_tenant(tenant).await
    }

    async fn release_buckets(&self, moving: &Moving) -> Result<(), ApiError> {
        // The clients of a member that does not know the target yet would have to wait.
        self.cluster.until_members_follow_catalog().await?;

        let sharding = &self.tenant.sharding;
        let is_first = !sharding.buckets(self.primary).contains_key(&moving.to);
        let release = Move { number: sharding.moves, to: moving.to, buckets: moving.set(), is_first };
        self.cluster.executor_of(moving.from)?.step(&Step::Release(release)).await.map_err(refused)?;
        Ok(())
    }

    /// Has the source drop the buckets, once every replica of the target has them in a checkpoint.
    async fn settle_move(&self, moving: &Moving) -> Result<(), ApiError> {
        let cluster = self.cluster;
        let number = self.tenant.sharding.moves;

        let leader = self.survey.leader_of(moving.to).ok_or(ChangeError::Busy)?;
        let unfinished = if leader == cluster.meta()?.group().member_id() {
            cluster.checkpoint_adoption(moving.to, number).await?
        } else {
            let request = Request::Shards(ShardRequest::Settle { group: moving.to, number });
            cluster.ask(leader, &request, SETTLE_TIMEOUT).await?
        };
        if unfinished != json!([]) {
            return Err(ChangeError::Busy.into());
        }

        cluster.executor_of(moving.from)?.step(&Step::Drop(number)).await.map_err(refused)?;
        Ok(())
    }

    async fn end_move(&self) -> Result<(), ApiError> {
        let mut tenant = self.tenant.clone();
        tenant.sharding.end_move(self.primary);

        // A source without buckets will be deleted, and with it the tallies from which `quorate recover` finds
        // incomplete transactions. So the catalog keeps the revision of each remaining group as its *floor*, which a
        // recovered log must reach (`keyspace/src/cuts.rs`).
        let owners = tenant.sharding.buckets(self.primary);
        let will_be_deleted = |group: GroupId| group != self.primary && !owners.contains_key(&group);
        if self.tenant.sharding.moving.as_ref().is_some_and(|moving| will_be_deleted(moving.from)) {
            let remaining = owners.keys().copied().chain([self.primary]);
            tenant.floors = remaining.filter_map(|group| Some((group, self.floor_of(group)?))).collect();
        }

        self.update_tenant(tenant).await
    }

    /// Returns the revision that a group's leader reports, or else the floor that the catalog has.
    fn floor_of(&self, group: GroupId) -> Option<u64> {
        let reported = self.survey.ownerships.get(&group).and_then(|ownership| ownership.floor);
        reported.or(self.tenant.floors.get(&group).copied())
    }

    async fn delete_shard(&self, group: GroupId) -> Result<(), ApiError> {
        // No member should still send requests to the shard.
        self.cluster.until_members_follow_catalog().await?;

        let router = self.cluster.router_of(&self.tenant.name).ok_or(ChangeError::Busy)?;
        router.flush_changes().await.map_err(refused)?;

        self.change_catalog(|_| CatalogChange::Delete(group)).await
    }

    async fn update_tenant(&self, tenant: TenantRecord) -> Result<(), ApiError> {
        self.change_catalog(|catalog| update(catalog, self.primary, &tenant)).await
    }

    /// Commits a change, unless the survey is outdated for this tenant.
    async fn change_catalog(&self, change: impl FnOnce(&Catalog) -> CatalogChange) -> Result<(), ApiError> {
        let checked_change = |catalog: &Catalog, _voters: Vec<MemberId>| {
            if self.matches_survey(catalog) { Ok(change(catalog)) } else { Err(ChangeError::Busy.into()) }
        };
        self.cluster.change_catalog(checked_change).await?;
        Ok(())
    }

    /// Returns whether a catalog has the surveyed records for the tenant and all its shards.
    fn matches_survey(&self, catalog: &Catalog) -> bool {
        let own_shards = |mut records: BTreeMap<GroupId, TenantRecord>| {
            records.retain(|_, record| record.shard_of == Some(self.primary));
            records
        };

        let has_same_tenant = record_of(catalog, self.survey.meta, self.primary).as_ref() == Some(self.tenant);
        // A promotion changes only the extension.
        let mut groups = self.survey.other_groups_of(self.primary).into_iter().chain([self.primary]);
        let has_same_roles = groups.all(|group| RecordExtension::of(catalog, group) == self.survey.extensions[&group]);
        has_same_tenant
            && has_same_roles
            && own_shards(TenantRecord::all(catalog)) == own_shards(self.survey.records.clone())
    }
}
