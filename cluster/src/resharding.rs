//! Takes the steps that the resharder decides on, on the leader of the meta group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_common::metrics::cross_slot::{PIPELINE, SAMPLED_BATCHES};
use quorate_keyspace::{Move, View, steps};
use quorate_raft::{Catalog, CatalogChange, ChangeError, GroupId, MemberId};
use quorate_shard::catalog::{Moving, TenantRecord};
use quorate_shard::shard::executor::Executor;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use serde_json::{Value, json};

use crate::api::{ApiError, Request, ReshardingView, ShardRequest, TenantOptions, TenantRequest};
use crate::cluster::Cluster;
use crate::colocation::check_recent;
use crate::placer::Placer;
use crate::resharder::{Resharder, ReshardingStep};
use crate::shards::Survey;

/// How long the leader of a target may take to ask its replicas.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
/// A split warns from this number of recent pipelines that would span shards.
const MANY_PIPELINES: u64 = 500;

fn failed(why: impl ToString) -> ApiError {
    ChangeError::Refused(why.to_string()).into()
}

/// The record of a group, which may be that of `default`.
fn record_of(catalog: &Catalog, meta: GroupId, group: GroupId) -> Option<TenantRecord> {
    if group == meta {
        Some(TenantRecord::of_default(catalog))
    } else {
        catalog.records.get(&group).map(|record| TenantRecord::decode(record))
    }
}

impl Survey {
    fn resharder<'a>(&'a self, primary: GroupId, tenant: &'a TenantRecord, others: Vec<GroupId>) -> Resharder<'a> {
        let Self { hosts, shards, reports, now_ms, .. } = self;
        Resharder { primary, is_default: primary == self.meta, tenant, now_ms: *now_ms, others, hosts, shards, reports }
    }

    /// [`Resharder::why_unbalanced`] for operators.
    pub(crate) fn why_unbalanced(&self, primary: GroupId, tenant: &TenantRecord) -> Option<String> {
        let owners = tenant.sharding.buckets(primary).into_keys().filter(|group| *group != primary).collect();
        Some(format!("cannot rebalance: {}", self.resharder(primary, tenant, owners).why_unbalanced()?))
    }

    /// The tenants whose shards or buckets have to change, each with its next step.
    pub(crate) fn resharding(&self) -> Vec<(GroupId, &TenantRecord, ReshardingStep, u32)> {
        let mut others: BTreeMap<GroupId, Vec<GroupId>> = BTreeMap::new();
        self.tenants.iter().for_each(|(id, record)| {
            record.shard_of.into_iter().for_each(|primary| others.entry(primary).or_default().push(*id))
        });
        let tenants = [(&self.meta, &self.default)].into_iter().chain(&self.tenants);
        let tenants = tenants.filter(|(_, tenant)| tenant.shard_of.is_none() && !tenant.is_seeding());
        let next = |(primary, tenant): (&GroupId, &'_ TenantRecord)| {
            let resharder = self.resharder(*primary, tenant, others.get(primary).cloned().unwrap_or_default());
            Some((resharder.next_step()?, resharder.buckets_left()))
        };
        tenants
            .filter_map(|(primary, tenant)| next((primary, tenant)).map(|(step, left)| (*primary, tenant, step, left)))
            .collect()
    }

    /// Names a member that holds a part of a tenant and has a full disk, or else one that is down.
    fn troubled_member(&self, primary: GroupId) -> Option<String> {
        let own = self.tenants.iter().filter(|(id, record)| record.shard_of.unwrap_or(**id) == primary);
        let holds =
            |id: MemberId| primary == self.meta || own.clone().any(|(_, record)| record.number_on(id).is_some());
        let troubled = self.hosts.iter().filter(|(id, host)| host.is_disk_full || self.silent.contains(id));
        let (id, host) = troubled.filter(|(id, _)| holds(**id)).min_by_key(|(_, host)| !host.is_disk_full)?;
        Some(format!("member {id} {}", host.trouble()))
    }

    /// [`Survey::resharding`] for operators.
    pub(crate) fn resharding_views(&self) -> Vec<ReshardingView> {
        let view = |(primary, tenant, step, buckets_left): (GroupId, &TenantRecord, ReshardingStep, u32)| {
            let moving = |open: Moving| {
                format!("moving {} buckets from shard {} to shard {}", open.buckets.len(), open.from, open.to)
            };
            let state = match step {
                ReshardingStep::Plan(_) => "dividing its buckets by size".to_owned(),
                ReshardingStep::Create(_) => "creating a shard".to_owned(),
                ReshardingStep::Place(group, _) => format!("moving replicas of shard {group}"),
                ReshardingStep::Begin(open) | ReshardingStep::Release(open) => moving(open),
                ReshardingStep::Settle(open) => {
                    format!("waiting until every replica of shard {} has a checkpoint", open.to)
                }
                ReshardingStep::End => "ending a move".to_owned(),
                ReshardingStep::Delete(group) => format!("deleting shard {group}"),
                ReshardingStep::Wait(why) => format!("waiting: {why}"),
            };
            // Any step may fail or wait because of it.
            let state = match self.troubled_member(primary) {
                Some(trouble) if !state.contains(&trouble) => format!("{state}; {trouble}"),
                _ => state,
            };
            ReshardingView { tenant: tenant.name.clone(), shards: tenant.sharding.wanted, buckets_left, state }
        };
        self.resharding().into_iter().map(view).collect()
    }
}

impl Cluster {
    /// Takes one step for each tenant that needs one. Returns whether any does.
    pub(crate) async fn reshard(&self, survey: &Survey) -> Result<bool, ApiError> {
        let is_orphan = |record: &TenantRecord| {
            record.shard_of.is_some_and(|primary| primary != survey.meta && !survey.tenants.contains_key(&primary))
        };
        for (group, _) in survey.tenants.iter().filter(|(_, record)| is_orphan(record)) {
            self.change_catalog(|_, _| Ok(CatalogChange::Delete(*group))).await?;
        }
        let steps = survey.resharding();
        for (primary, tenant, step, _) in &steps {
            // One tenant must not keep the others from their steps.
            if let Err(error) = self.take_step(survey, *primary, tenant, step.clone()).await {
                tracing::debug!(tenant = tenant.name, %error, "cannot reshard now");
            }
        }
        Ok(!steps.is_empty())
    }

    async fn take_step(
        &self,
        survey: &Survey,
        primary: GroupId,
        tenant: &TenantRecord,
        step: ReshardingStep,
    ) -> Result<(), ApiError> {
        let (name, number, mut next) = (&tenant.name, tenant.sharding.moves, tenant.clone());
        // A survey of a former leader, or one that an operator has overtaken, must change nothing.
        let change = async |change: &(dyn Fn(&Catalog) -> CatalogChange + Sync)| {
            let is_current = |catalog: &Catalog| {
                let is_own = |record: &TenantRecord| record.shard_of == Some(primary);
                let own = TenantRecord::all(catalog).into_iter().filter(|(_, record)| is_own(record));
                record_of(catalog, survey.meta, primary).as_ref() == Some(tenant)
                    && own.eq(survey.tenants.clone().into_iter().filter(|(_, record)| is_own(record)))
            };
            let changed = self.change_catalog(|catalog, _| {
                is_current(catalog).then(|| change(catalog)).ok_or(ChangeError::Busy.into())
            });
            changed.await.map(drop)
        };
        match step {
            ReshardingStep::Plan(plan) => {
                tracing::info!(tenant = name, "balancing shards by size");
                (next.plan, next.planned_at_ms) = (plan, Some(survey.now_ms));
                change(&|_| CatalogChange::Update(primary, next.encode())).await
            }
            ReshardingStep::Create(members) => {
                let mut hosts = survey.hosts.clone();
                hosts.retain(|_, host| !host.is_draining);
                hosts.retain(|id, _| members.as_ref().is_none_or(|members| members.contains(id)));
                let founders =
                    Placer::new(&hosts, &survey.shards).place(members.map_or(tenant.replicas, |all| all.len()), None);
                let placement: Vec<_> = founders.iter().map(|id| (*id, 0)).collect();
                founders.first().ok_or(ChangeError::Busy)?;
                let record = TenantRecord {
                    founders,
                    placement,
                    replicas: tenant.replicas,
                    shard_of: Some(primary),
                    ..TenantRecord::default()
                };
                let named = |catalog: &Catalog| TenantRecord {
                    name: format!("{name}:{}", catalog.next_id()),
                    ..record.clone()
                };
                change(&|catalog| CatalogChange::Create(named(catalog).encode())).await
            }
            ReshardingStep::Place(group, members) => {
                let record = &survey.tenants[&group];
                change(&|catalog| {
                    let number = |id: &MemberId| record.number_on(*id).unwrap_or(catalog.version as u32 + 1);
                    let placement = members.iter().map(|id| (*id, number(id))).collect();
                    let moved_because = "a move of buckets needs both shards on the same members".to_owned();
                    CatalogChange::Update(group, TenantRecord { placement, moved_because, ..record.clone() }.encode())
                })
                .await
            }
            ReshardingStep::Begin(open) => {
                tracing::info!(tenant = name, open.from, open.to, buckets = open.buckets.len(), "moving buckets");
                (next.sharding.moves, next.sharding.moving) = (number + 1, Some(open));
                change(&|_| CatalogChange::Update(primary, next.encode())).await
            }
            ReshardingStep::Release(open) => {
                // Otherwise their clients would wait until they know the target.
                self.until_members_follow("").await?;
                let is_first = !tenant.sharding.buckets(primary).contains_key(&open.to);
                let release = steps::Step::Release(Move { number, to: open.to, buckets: open.set(), is_first });
                self.executor_of(open.from)?.step(&release).await.map(drop).map_err(failed)
            }
            ReshardingStep::Settle(open) => {
                let (leader, request) =
                    (survey.leader_of(open.to), Request::Shards(ShardRequest::Settle { group: open.to, number }));
                let left = match leader.ok_or(ChangeError::Busy)? {
                    leader if leader == self.meta()?.group().member_id() => self.settle(open.to, number).await?,
                    leader => self.ask(leader, &request, SETTLE_TIMEOUT).await?,
                };
                (left == json!([])).then_some(()).ok_or(ChangeError::Busy)?;
                self.executor_of(open.from)?.step(&steps::Step::Drop(number)).await.map(drop).map_err(failed)
            }
            ReshardingStep::End => {
                next.sharding.end_move(primary);
                let owners = next.sharding.buckets(primary);
                if tenant.sharding.moving.iter().any(|open| open.from != primary && !owners.contains_key(&open.from)) {
                    // The source's tallies of transactions will be deleted with it, so a recovery needs these floors
                    // instead.
                    let floor = |group| {
                        let reported = survey.reports.get(&group).and_then(|report| report.floor);
                        Some((group, reported.or(tenant.floors.get(&group).copied())?))
                    };
                    next.floors = owners.into_keys().chain([primary]).filter_map(floor).collect();
                }
                change(&|_| CatalogChange::Update(primary, next.encode())).await
            }
            ReshardingStep::Delete(group) => {
                // No member should still send requests to it.
                self.until_members_follow("").await?;
                let router = self.member.tenants.get(name).and_then(|open| open.router().cloned());
                router.ok_or(ChangeError::Busy)?.flush_changes().await.map_err(failed)?;
                change(&|_| CatalogChange::Delete(group)).await
            }
            ReshardingStep::Wait(_) => Ok(()),
        }
    }

    fn executor_of(&self, group: GroupId) -> Result<Arc<Executor>, ApiError> {
        let meta = self.meta()?.group();
        let open =
            record_of(&meta.catalog(), meta.id(), group).and_then(|record| self.member.tenants.shard(&record.name));
        Ok(open.filter(|(_, shard)| shard.id() == group).ok_or(ChangeError::Busy)?.1.executor().clone())
    }

    /// Answers [`ShardRequest::Settle`].
    pub(crate) async fn settle(&self, group: GroupId, number: u64) -> Result<Value, ApiError> {
        let target = self.executor_of(group)?;
        (target.engine().with(View::layout).moves >= number).then_some(()).ok_or(ChangeError::Busy)?;
        #[cfg(madsim)]
        if mutants::on(Mutant::DropBeforeCheckpoints) {
            return Ok(json!([]));
        }
        Ok(json!(target.group().compact(target.engine().moved_at()).await?))
    }

    /// Checks that a tenant with one shard can get more. Returns a warning if its pipelines will become slow.
    pub(crate) async fn check_split(
        &self,
        primary: GroupId,
        name: &str,
        options: &TenantOptions,
    ) -> Result<Option<String>, ApiError> {
        let colocation = self.executor_of(primary)?.engine().known(|view| view.colocation().clone());
        let mut recent: BTreeMap<String, u64> = BTreeMap::new();
        for answer in self.ask_members(TenantRequest::CrossSlot { name: name.to_owned() }).await?.into_iter().flatten()
        {
            let counts: BTreeMap<String, u64> = serde_json::from_value(answer).unwrap_or_default();
            counts.into_iter().for_each(|(kind, count)| *recent.entry(kind).or_default() += count);
        }

        let is_strict = self.executor_of(primary)?.engine().has_strict_pipelines();
        let pipelines = recent.remove(PIPELINE).unwrap_or(0) * SAMPLED_BATCHES;
        let warning = (is_strict && pipelines >= MANY_PIPELINES).then(|| {
            format!(
                "many recent pipelines of {name} span shards, and keeping their order takes further round trips. With 'CONFIG SET \
                 pipeline-order key', shards run them in parallel, which is two or more times as fast. Then only the commands on \
                 one key keep their order"
            )
        });
        if options.force == Some(true) {
            return Ok(warning);
        }

        let rules = options.colocate.as_deref().unwrap_or(colocation.rules());
        check_recent(name, rules, options.shards.unwrap_or_default(), &recent).map(|()| warning)
    }

    /// Checks that the members have room for the larger shards of a merge. Otherwise it would wait without an end.
    pub(crate) async fn check_merge(&self, primary: GroupId, wanted: &TenantRecord) -> Result<(), ApiError> {
        let survey = self.survey().await?;
        let others = survey.tenants.iter().filter(|(_, record)| record.shard_of == Some(primary));
        survey.resharder(primary, wanted, others.map(|(id, _)| *id).collect()).check_merge().map_err(|why| {
            let message = format!("{} is too large for --shards {}: {why}", wanted.name, wanted.sharding.wanted);
            ApiError::new(
                409,
                "refused",
                message,
                "nothing was changed: keep more shards, raise that limit, or pass --force",
            )
        })
    }
}
