//! Runs the placer and the resharder on the leader of the meta group, and carries out the placer's plan.
//!
//! In each *round*, the leader surveys the members, and writes new placements into the catalog. Each shard's leader
//! then changes its membership (`raft/src/group/dependents.rs`), and each member opens or deletes its replica
//! (`src/node/replicas.rs`). A round keeps no state, so the next round, or the next leader, repeats what has failed.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_raft::{CatalogChange, ChangeError, GroupId, MemberId, ReplicaRole};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::api::{ApiError, Request, ShardRequest};
use crate::cluster::Cluster;
use crate::placer::{Host, Placer, ReplicaMove};
use crate::survey::Survey;

/// The pause between two rounds while replicas or buckets move. The leader polls, because it has to ask the other
/// members for their progress.
const BUSY_PAUSE: Duration = Duration::from_millis(200);
/// The pause at other times. A change of the catalog shortens it.
const CALM_PAUSE: Duration = Duration::from_secs(2);
/// How long a member may take to transfer its leaderships.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(6);

/// Whether a round has left work for the next one.
#[derive(PartialEq, Eq)]
enum Pace {
    /// Replicas or buckets are moving.
    Busy,
    Calm,
}

impl Cluster {
    /// Runs the placer whenever this member leads a cluster with tenants.
    pub async fn place_shards(&self) {
        let Some(meta) = self.member.meta().map(|meta| meta.group()) else { return };
        // A cluster with only a plain `default` has nothing to place, and must not wake any task.
        let has_records = || {
            let catalog = meta.catalog();
            !catalog.records.is_empty() || !catalog.main.is_empty()
        };

        loop {
            meta.catalog_changed().until(has_records).await;
            // A witness leads only until a copy has its log.
            meta.leadership().until(|| meta.is_leader() && !meta.is_witness()).await;

            let pace = self.run_round().await.unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot change the placement now");
                Pace::Busy
            });

            // Listen before the first pause, so that a change during it is not missed.
            let catalog_change = meta.catalog_changed().next();
            sleep(BUSY_PAUSE).await;
            if pace == Pace::Calm {
                let _ = timeout(CALM_PAUSE - BUSY_PAUSE, catalog_change).await;
            }
        }
    }

    async fn run_round(&self) -> Result<Pace, ApiError> {
        let survey = self.survey().await?;
        let plan = Placer::new(&survey.hosts, &survey.shards).plan();
        let has_new_moves = !plan.moves.is_empty();

        // Each move raises the catalog's version by one. Any other change in between ends the round.
        for (version, (group, planned)) in (survey.catalog.version..).zip(plan.moves) {
            self.move_replica(&survey, group, planned, version).await?;
        }
        self.move_leaders(&survey, plan.leaders).await?;

        self.delete_orphaned_shards(&survey).await?;
        let reshardings = survey.pending_reshardings();
        self.advance_reshardings(&survey, &reshardings).await;

        let has_running_moves = survey.shards.values().any(|shard| shard.leader.is_some() && !shard.is_settled());
        let is_busy = has_new_moves || has_running_moves || !reshardings.is_empty();
        Ok(if is_busy { Pace::Busy } else { Pace::Calm })
    }

    /// Writes a shard's new placement, if the catalog still has this version.
    pub(crate) async fn move_replica(
        &self,
        survey: &Survey,
        group: GroupId,
        planned: ReplicaMove,
        version: u64,
    ) -> Result<(), ApiError> {
        let ReplicaMove { from, to, role, why } = planned;

        // The placement number tells the new replica from any that the same member has had before.
        let number = u32::try_from(version + 1).map_err(|_| ChangeError::Refused("too many changes".into()))?;
        #[cfg(madsim)]
        let number = if mutants::on(Mutant::ReplicaIdReused) { 0 } else { number };

        let mut record = survey.records[&group].clone();
        let mut extension = survey.extensions[&group].clone();
        record.placement.retain(|(id, _)| Some(*id) != from);
        extension.roles.retain(|id, _| Some(*id) != from);
        record.moved_because.clone_from(&why);

        if let Some(to) = to {
            // A promoted read replica keeps its number, and so its data.
            let is_promotion = extension.role_of(to) == ReplicaRole::ReadReplica && role == ReplicaRole::Voter;
            if !is_promotion {
                record.placement.retain(|(id, _)| *id != to);
                record.placement.push((to, number));
            }
            extension.set_role(to, role);
        }

        self.change_catalog(|catalog, voters| {
            let can_take_replica = match to {
                Some(to) if role == ReplicaRole::ReadReplica => self.has_member(to)?,
                Some(to) => voters.contains(&to),
                None => true,
            };
            if catalog.version != version || !can_take_replica {
                return Err(ChangeError::Busy.into());
            }
            Ok(CatalogChange::Update(group, extension.encode_with(&record)))
        })
        .await?;

        tracing::info!(tenant = record.name, from, to, ?role, why, "moving a replica");
        Ok(())
    }

    /// Asks the present leaders to pass their groups to the planned ones. The next survey shows what has failed.
    async fn move_leaders(&self, survey: &Survey, next_leaders: BTreeMap<GroupId, MemberId>) -> Result<(), ApiError> {
        let mut by_present_leader: BTreeMap<MemberId, Vec<(GroupId, MemberId)>> = BTreeMap::new();
        for (group, to) in next_leaders {
            if !waits_for_indexes(survey, group, to) {
                by_present_leader.entry(survey.leaders[&group].id).or_default().push((group, to));
            }
        }

        let me = self.meta()?.group().member_id();
        let request_transfers = async |(leader, moves): (MemberId, Vec<(GroupId, MemberId)>)| {
            if leader == me {
                self.transfer_leaderships(&moves).await
            } else {
                self.ask(leader, &Request::Shards(ShardRequest::Lead { moves }), TRANSFER_TIMEOUT).await
            }
        };
        let requests: Vec<_> = by_present_leader.into_iter().map(request_transfers).collect();
        join_all(requests).await;
        Ok(())
    }

    /// Answers [`ShardRequest::Lead`]. Each pair is a group and its next leader.
    pub(crate) async fn transfer_leaderships(&self, moves: &[(GroupId, MemberId)]) -> Result<Value, ApiError> {
        let node = self.meta()?.node();
        let groups: Vec<_> = moves.iter().filter_map(|(group, to)| Some((node.group(*group)?, *to))).collect();

        let transfers: Vec<_> = groups.iter().map(|(group, to)| group.transfer(Some(*to))).collect();
        join_all(transfers).await;
        Ok(Value::Null)
    }
}

/// Returns whether a transfer of leadership should wait, because the new leader could answer no query, and the present
/// one may stay.
fn waits_for_indexes(survey: &Survey, group: GroupId, to: MemberId) -> bool {
    let present_leader = survey.leader_of(group).and_then(|id| survey.hosts.get(&id));
    survey.is_indexing(to, group) && present_leader.is_some_and(Host::is_up_and_stays)
}
