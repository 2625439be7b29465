//! Decides the next step towards the number of shards that a tenant should have. A pure function of a survey of the
//! cluster; `resharding.rs` takes the steps.
//!
//! A *plan* (`plan.rs`) names the shard of each bucket. It gives all shards equal numbers, unless the catalog has one
//! that goes by their sizes. Buckets follow it, one move at a time:
//!
//! 1. The target is created if it does not exist, and the smaller of the two shards gets its replicas on the members of
//!    the other (`prepare.rs`).
//! 2. The catalog records the move.
//! 3. The source *releases* the buckets, and its leader has the target *adopt* them.
//! 4. The move *settles*: the target's replicas take a checkpoint, and then the source drops its copy.
//! 5. The catalog records the new owner. A shard that is left without buckets is deleted.
//!
//! The catalog records only that a move is open. Its phase follows from the reports of the two shards' leaders
//! ([`Ownership`]). So a new phase needs a field there, a case in `continue_move`, and a [`ReshardingStep`].
//!
//! Invariant: every step can be repeated, so a new leader continues where the last one stopped.

mod plan;
mod prepare;

use std::collections::BTreeMap;

use quorate_raft::{GroupId, MemberId};
use quorate_shard::catalog::{MAX_SHARDS, Moving, TenantRecord};
use serde::{Deserialize, Serialize};

use self::plan::BucketPlan;
use crate::balance;
use crate::placer::{Host, HostKind, ShardState};

/// A move of buckets brings no member above this percentage of its `maxmemory`. The rest is for the writes that arrive
/// meanwhile.
pub(crate) const MOVE_FULL_PERCENT: u64 = 90;

/// Why the next step has to wait, in words for operators.
type WaitReason = String;

/// What the leader of a group reports about its part in moves. Members exchange it as JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Ownership {
    /// The bytes in each of the group's buckets, if the tenant is balanced by size.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) sizes: BTreeMap<u8, u64>,
    /// The group's revision, for [`TenantRecord::floors`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) floor: Option<u64>,
    /// The group has applied its first entry.
    pub(crate) is_created: bool,
    /// The number of the group's last move.
    pub(crate) moves: u64,
    /// The group is the source of a move that has not ended.
    pub(crate) is_source: bool,
    /// Other shards may still ask the group about a transaction.
    pub(crate) has_decisions: bool,
    /// Why the group releases no buckets.
    pub(crate) refusal: Option<String>,
}

/// How far the source of a move has got.
enum SourcePhase {
    /// The source does not know of the move yet.
    NotAsked,
    /// The source waits for the transactions that use the buckets.
    Releasing,
    /// The source no longer serves the buckets, but keeps their keys.
    Released,
    /// The source has dropped the keys.
    Dropped,
}

impl Ownership {
    /// Returns the phase of this group as the source of the move with this number.
    fn source_phase(&self, number: u64) -> SourcePhase {
        let has_released = self.moves >= number;
        match (has_released, self.is_source) {
            (false, false) => SourcePhase::NotAsked,
            (false, true) => SourcePhase::Releasing,
            (true, true) => SourcePhase::Released,
            (true, false) => SourcePhase::Dropped,
        }
    }

    fn check_can_release(&self) -> Result<(), WaitReason> {
        match &self.refusal {
            Some(why) => Err(why.clone()),
            None => Ok(()),
        }
    }
}

/// What has to happen next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReshardingStep {
    /// Record a [plan](TenantRecord::plan) in the catalog.
    Plan(Vec<u8>),
    /// Create a shard on these members. With `None`, the placer chooses them.
    Create(Option<Vec<MemberId>>),
    /// Put the copies of a shard on these members.
    Place(GroupId, Vec<MemberId>),
    /// Put the witness of a shard on this member.
    PlaceWitness(GroupId, MemberId),
    /// Record a move in the catalog.
    Begin(Moving),
    /// Have the source release the buckets. Its leader then has the target adopt them.
    Release(Moving),
    /// Have the target's replicas make the adoption permanent, and then the source drop the buckets.
    Settle(Moving),
    /// Record that the move has ended.
    End,
    /// Delete a shard that has no bucket.
    Delete(GroupId),
    /// Nothing can be done now.
    Wait(WaitReason),
}

/// One tenant in a survey.
pub(crate) struct Resharder<'a> {
    pub(crate) primary: GroupId,
    /// The tenant is `default`, so every member has a replica of its primary group.
    pub(crate) is_default: bool,
    pub(crate) tenant: &'a TenantRecord,
    pub(crate) now_ms: u64,
    /// The tenant's groups besides the primary one, in ascending order.
    pub(crate) others: Vec<GroupId>,
    pub(crate) hosts: &'a BTreeMap<MemberId, Host>,
    pub(crate) shards: &'a BTreeMap<GroupId, ShardState>,
    /// The report of each group that has a leader.
    pub(crate) reports: &'a BTreeMap<GroupId, Ownership>,
}

impl Resharder<'_> {
    /// Returns `None` if the tenant has the shards that it should have, and no others.
    pub(crate) fn next_step(&self) -> Option<ReshardingStep> {
        let stays_unsplit = self.others.is_empty() && self.tenant.sharding.wanted <= 1;
        if stays_unsplit {
            return None;
        }

        let step = match &self.tenant.sharding.moving {
            Some(moving) => self.continue_move(moving),
            None => self.step_between_moves()?,
        };
        Some(step.unwrap_or_else(ReshardingStep::Wait))
    }

    /// The number of buckets that have yet to reach their shard.
    pub(crate) fn buckets_left(&self) -> u32 {
        self.plan().misplaced_buckets().len() as u32
    }

    /// Returns why a move that the sizes call for does not begin.
    pub(crate) fn why_unbalanced(&self) -> Option<WaitReason> {
        self.rebalance(&self.plan())?.err()
    }

    fn plan(&self) -> BucketPlan {
        BucketPlan::of_tenant(self.tenant, self.primary, &self.others)
    }

    /// Returns the next step of the move that the catalog has recorded.
    fn continue_move(&self, moving: &Moving) -> Result<ReshardingStep, WaitReason> {
        let number = self.tenant.sharding.moves;
        let source = self.report_of(moving.from)?;

        match source.source_phase(number) {
            SourcePhase::NotAsked => {
                source.check_can_release()?;
                self.check_intact(moving.to)?;
                Ok(ReshardingStep::Release(moving.clone()))
            }
            SourcePhase::Releasing => Err(format!("transactions still use buckets of shard {}", moving.from)),
            SourcePhase::Released => {
                let has_adopted = self.report_of(moving.to)?.moves >= number;
                if !has_adopted {
                    return Err(format!("shard {} adopts the buckets", moving.to));
                }
                Ok(ReshardingStep::Settle(moving.clone()))
            }
            SourcePhase::Dropped => Ok(ReshardingStep::End),
        }
    }

    /// Returns the next step while no move is recorded, or `None` if nothing is left to do.
    fn step_between_moves(&self) -> Option<Result<ReshardingStep, WaitReason>> {
        let plan = self.plan();

        if let Some(step) = self.step_towards(&plan) {
            // Buckets move anyway, so they go straight to where their sizes would bring them.
            return Some(match self.first_plan_by_size(&plan) {
                Some(by_size) => Ok(ReshardingStep::Plan(by_size)),
                None => step,
            });
        }

        // Every bucket is in place, so a shard outside the plan is empty.
        if let Some(empty) = self.others.iter().find(|group| !plan.keeps(**group)) {
            return Some(self.delete_step(*empty));
        }

        // Any pending step, even `Wait`, pins the tenant's shards against the placer (`survey.rs`). A better balance is
        // not worth that, so a rebalancing that would have to wait is no step at all.
        self.rebalance(&plan).filter(Result::is_ok)
    }

    /// Returns the next step towards a plan, or `None` if each bucket is in its shard.
    fn step_towards(&self, plan: &BucketPlan) -> Option<Result<ReshardingStep, WaitReason>> {
        Some(self.prepare_move(plan.next_move()?))
    }

    fn delete_step(&self, empty: GroupId) -> Result<ReshardingStep, WaitReason> {
        let report = self.report_of(empty)?;
        if report.has_decisions || report.is_source {
            return Err(format!("other shards still need shard {empty}"));
        }
        Ok(ReshardingStep::Delete(empty))
    }

    /// Returns the plan at which balancing by size would end, if the catalog has no plan yet and the sizes call for
    /// one.
    fn first_plan_by_size(&self, plan: &BucketPlan) -> Option<Vec<u8>> {
        if !self.tenant.plan.is_empty() {
            return None;
        }

        let sizes = self.bucket_sizes()?;
        let mut best = balance::improve(plan.positions(), &sizes)?;
        while let Some(better) = balance::improve(&best, &sizes) {
            best = better;
        }
        Some(best)
    }

    /// Returns the step that records a better plan than the fulfilled one, or the reason why its move could not begin
    /// now. Returns `None` if there is no better plan, or it is too early for one.
    fn rebalance(&self, plan: &BucketPlan) -> Option<Result<ReshardingStep, WaitReason>> {
        // The difference is absolute, because the clock of a former leader may have been far ahead.
        let is_recent = |at_ms: u64| at_ms.abs_diff(self.now_ms) < balance::PAUSE_MS;
        if self.tenant.planned_at_ms.is_some_and(is_recent) {
            return None;
        }

        let better = balance::improve(plan.positions(), &self.bucket_sizes()?)?;
        let first_step = self.step_towards(&plan.with_positions(better.clone()))?;
        Some(first_step.map(|_| ReshardingStep::Plan(better)))
    }

    /// Returns the bytes in each bucket, if the tenant is balanced by size and all its leaders have reported them.
    fn bucket_sizes(&self) -> Option<Vec<u64>> {
        if !self.tenant.rebalance || self.tenant.restoring_on.is_some() {
            return None;
        }

        let size_of = |bucket: usize| {
            let owner = plan::owner_of(self.tenant, self.primary, bucket);
            self.reports.get(&owner)?.sizes.get(&(bucket as u8)).copied()
        };
        (0..MAX_SHARDS).map(size_of).collect()
    }

    /// The members that can hold the copies of shards.
    fn voters(&self) -> impl Iterator<Item = (&MemberId, &Host)> {
        self.hosts.iter().filter(|(_, host)| host.kind == HostKind::Voter)
    }

    fn report_of(&self, group: GroupId) -> Result<&Ownership, WaitReason> {
        match self.reports.get(&group) {
            Some(report) if report.is_created => Ok(report),
            _ => Err(format!("shard {group} has no leader yet")),
        }
    }

    /// Checks the target of a move. Buckets that move to a shard with a damaged replica would have one copy less.
    fn check_intact(&self, target: GroupId) -> Result<(), WaitReason> {
        let read_replicas = self.shards.get(&target).map_or(&[][..], |shard| &shard.read_replicas);
        match self.voters().find(|(id, host)| host.damaged.contains(&target) && !read_replicas.contains(id)) {
            Some((id, _)) => Err(format!("the replica of shard {target} on member {id} is damaged or unloaded")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
