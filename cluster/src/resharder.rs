//! Decides the next step towards the number of shards that a tenant should have. A pure function of a survey of the
//! cluster.
//!
//! A *plan* names the shard of each bucket. It gives all shards equal numbers, unless the catalog has one that goes by
//! their sizes. Buckets follow it, one move at a time. Before a move, the smaller of the two shards gets its replicas
//! on the members of the other. Every step can be repeated, so a new leader continues where the last one stopped.

use std::collections::BTreeMap;

use quorate_common::metrics::process::format_size;
use quorate_raft::{GroupId, MemberId};
use quorate_shard::catalog::{MAX_SHARDS, Moving, TenantRecord};
use serde::{Deserialize, Serialize};

use crate::balance;
use crate::placer::{Health, Host, Placer, Shard};

/// A move brings no member above this percentage of its `maxmemory`. The rest is for the writes that arrive meanwhile.
pub(crate) const FULL_PERCENT: u64 = 90;
/// The allocator rounds sizes up, so data takes up to one of this many parts more than its estimate.
const ROUNDING_PARTS: u64 = 4;

/// What the leader of a group reports about its part in moves.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Ownership {
    /// The bytes in each of its buckets, if the tenant is balanced by size.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) sizes: BTreeMap<u8, u64>,
    /// Its revision, for [`TenantRecord::floors`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) floor: Option<u64>,
    /// It has had its first entry.
    pub(crate) is_created: bool,
    /// The number of its last move.
    pub(crate) moves: u64,
    /// It is the source of a move that has not ended.
    pub(crate) is_source: bool,
    /// Other shards may still ask it about a transaction.
    pub(crate) has_decisions: bool,
    /// Why it releases no buckets.
    pub(crate) refusal: Option<String>,
}

/// What has to happen next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReshardingStep {
    /// Record a [plan](TenantRecord::plan) in the catalog.
    Plan(Vec<u8>),
    /// Create a shard on these members, or anywhere.
    Create(Option<Vec<MemberId>>),
    /// Put the replicas of a shard on these members.
    Place(GroupId, Vec<MemberId>),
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
    /// Nothing can be done now, for this reason.
    Wait(String),
}

/// One tenant in a survey.
pub(crate) struct Resharder<'a> {
    pub(crate) primary: GroupId,
    /// Every member has a replica of the primary group.
    pub(crate) is_default: bool,
    pub(crate) tenant: &'a TenantRecord,
    pub(crate) now_ms: u64,
    /// Its other groups, in ascending order.
    pub(crate) others: Vec<GroupId>,
    pub(crate) hosts: &'a BTreeMap<MemberId, Host>,
    pub(crate) shards: &'a BTreeMap<GroupId, Shard>,
    /// By group; missing if it has no leader.
    pub(crate) reports: &'a BTreeMap<GroupId, Ownership>,
}

impl Resharder<'_> {
    fn owner(&self, bucket: usize) -> GroupId {
        self.tenant.sharding.owners.get(bucket).copied().unwrap_or(self.primary)
    }

    /// The groups that stay, in ascending order; `None` for a shard that does not exist yet.
    fn kept(&self) -> Vec<Option<GroupId>> {
        let wanted = self.tenant.sharding.wanted.clamp(1, MAX_SHARDS);
        let mut kept = if wanted == 1 { vec![self.primary] } else { self.others.clone() };
        kept.sort_by_cached_key(|group| !self.tenant.sharding.owners.contains(group));
        kept.truncate(wanted);
        kept.sort_unstable();
        (0..wanted).map(|nth| kept.get(nth).copied()).collect()
    }

    /// For each bucket, a position in `kept`.
    fn plan(&self, kept: &[Option<GroupId>]) -> Vec<u8> {
        let (stored, wanted) = (&self.tenant.plan, kept.len());
        if stored.len() == MAX_SHARDS && stored.iter().max() == Some(&(wanted as u8 - 1)) {
            return stored.clone();
        }
        let quota = |nth: usize| MAX_SHARDS / wanted + usize::from(nth < MAX_SHARDS % wanted);
        let (mut room, mut plan, mut rest) = (Vec::from_iter((0..wanted).map(quota)), vec![0; MAX_SHARDS], Vec::new());
        // A shard that stays keeps its first buckets, so that shards own few ranges of slots.
        for (bucket, planned) in plan.iter_mut().enumerate() {
            match kept.iter().position(|group| *group == Some(self.owner(bucket))).filter(|nth| room[*nth] > 0) {
                Some(nth) => (*planned, room[nth]) = (nth as u8, room[nth] - 1),
                None => rest.push(bucket),
            }
        }
        rest.sort_by_key(|bucket| self.owner(*bucket));
        for (bucket, nth) in rest.into_iter().zip((0..wanted).flat_map(|nth| std::iter::repeat_n(nth, room[nth]))) {
            plan[bucket] = nth as u8;
        }
        plan
    }

    fn misplaced(&self, kept: &[Option<GroupId>], plan: &[u8]) -> Vec<usize> {
        (0..MAX_SHARDS).filter(|bucket| kept[usize::from(plan[*bucket])] != Some(self.owner(*bucket))).collect()
    }

    /// The number of buckets that have yet to reach their shard.
    pub(crate) fn buckets_left(&self) -> u32 {
        let kept = self.kept();
        self.misplaced(&kept, &self.plan(&kept)).len() as u32
    }

    /// `None` if the tenant has its shards, and no others.
    pub(crate) fn next_step(&self) -> Option<ReshardingStep> {
        if self.others.is_empty() && self.tenant.sharding.wanted <= 1 {
            return None;
        }
        self.tenant
            .sharding
            .moving
            .as_ref()
            .map(|open| self.continue_move(open))
            .or_else(|| self.next_move())
            .map(|step| step.unwrap_or_else(ReshardingStep::Wait))
    }

    fn report(&self, group: GroupId) -> Result<&Ownership, String> {
        self.reports
            .get(&group)
            .filter(|report| report.is_created)
            .ok_or_else(|| format!("shard {group} has no leader yet"))
    }

    fn continue_move(&self, open: &Moving) -> Result<ReshardingStep, String> {
        let (source, number) = (self.report(open.from)?, self.tenant.sharding.moves);
        match (source.moves >= number, source.is_source) {
            (true, false) => Ok(ReshardingStep::End),
            (false, false) => {
                source.refusal.clone().map_or(Ok(()), Err)?;
                self.all_intact(open.to)?;
                Ok(ReshardingStep::Release(open.clone()))
            }
            (false, true) => Err(format!("transactions still use buckets of shard {}", open.from)),
            (true, true) if self.report(open.to)?.moves >= number => Ok(ReshardingStep::Settle(open.clone())),
            (true, true) => Err(format!("shard {} adopts the buckets", open.to)),
        }
    }

    fn next_move(&self) -> Option<Result<ReshardingStep, String>> {
        let kept = self.kept();
        let plan = self.plan(&kept);
        let Some(step) = self.follow(&kept, &plan) else {
            let Some(&empty) = self.others.iter().find(|group| !kept.contains(&Some(**group))) else {
                return self.rebalance(&kept, &plan).filter(Result::is_ok);
            };
            return Some(self.report(empty).and_then(|report| match report.has_decisions || report.is_source {
                true => Err(format!("other shards still need shard {empty}")),
                false => Ok(ReshardingStep::Delete(empty)),
            }));
        };
        // Buckets move anyway, so they go straight to where their sizes would bring them.
        let by_size = self.sizes().filter(|_| self.tenant.plan.is_empty()).and_then(|sizes| {
            std::iter::successors(balance::improve(&plan, &sizes), |plan| balance::improve(plan, &sizes)).last()
        });
        Some(by_size.map_or(step, |plan| Ok(ReshardingStep::Plan(plan))))
    }

    /// The next step towards a plan. `None` if each bucket is in its shard.
    fn follow(&self, kept: &[Option<GroupId>], plan: &[u8]) -> Option<Result<ReshardingStep, String>> {
        let (misplaced, route) = (self.misplaced(kept, plan), |bucket: &usize| (plan[*bucket], self.owner(*bucket)));
        // A shard gives before it takes, so that it does not grow beyond its final size.
        let sources: Vec<_> = misplaced.iter().map(|bucket| Some(self.owner(*bucket))).collect();
        let order = |(nth, from): &(u8, GroupId)| (sources.contains(&kept[usize::from(*nth)]), *nth, *from);
        let (nth, from) = misplaced.iter().map(route).min_by_key(order)?;
        let buckets = misplaced.iter().filter(|bucket| route(bucket) == (nth, from)).map(|bucket| *bucket as u8);
        let (to, sizes) = (kept[usize::from(nth)], self.sizes().unwrap_or_else(|| vec![0; MAX_SHARDS]));
        let size_of = |group: Option<GroupId>| {
            let own = (0..MAX_SHARDS).filter(|bucket| Some(self.owner(*bucket)) == group);
            (own.clone().map(|bucket| sizes[bucket]).sum::<u64>() >> 20, own.count())
        };
        Some(self.prepare(from, to, size_of(to) <= size_of(Some(from)), buckets.collect()))
    }

    /// The bytes in each bucket, if the tenant is balanced by size and all its leaders have reported them.
    fn sizes(&self) -> Option<Vec<u64>> {
        if !self.tenant.rebalance || self.tenant.restoring_on.is_some() {
            return None;
        }
        (0..MAX_SHARDS)
            .map(|bucket| self.reports.get(&self.owner(bucket))?.sizes.get(&(bucket as u8)).copied())
            .collect()
    }

    /// A better plan than the one that is fulfilled. Its move must be possible now, because a tenant that waits keeps
    /// its placement.
    fn rebalance(&self, kept: &[Option<GroupId>], plan: &[u8]) -> Option<Result<ReshardingStep, String>> {
        // The clock of a former leader may have been far ahead.
        if self.tenant.planned_at_ms.is_some_and(|at_ms| at_ms.abs_diff(self.now_ms) < balance::PAUSE_MS) {
            return None;
        }
        let better = balance::improve(plan, &self.sizes()?)?;
        Some(self.follow(kept, &better)?.map(|_| ReshardingStep::Plan(better)))
    }

    /// Why a move that the sizes call for does not begin.
    pub(crate) fn why_unbalanced(&self) -> Option<String> {
        let kept = self.kept();
        self.rebalance(&kept, &self.plan(&kept))?.err()
    }

    /// The members with a replica of a group, if all are up and have it. `None` for the group that all members have.
    fn members_of(&self, group: GroupId) -> Result<Option<Vec<MemberId>>, String> {
        let Some(shard) = self.shards.get(&group).filter(|_| !self.is_default || group != self.primary) else {
            return Ok(None);
        };
        self.all_up(&shard.placed)?;
        let mut members = shard.placed.clone();
        members.sort_unstable();
        if shard.is_settled() {
            Ok(Some(members))
        } else {
            Err(format!("shard {group} copies its data to other members"))
        }
    }

    /// A move would have to wait for a member that is down before it ends.
    fn all_up(&self, members: &[MemberId]) -> Result<(), String> {
        let is_down = |id: &&MemberId| self.hosts.get(id).is_none_or(|host| host.health != Health::Up);
        let Some(id) = members.iter().find(is_down) else { return Ok(()) };
        Err(match self.hosts.get(id).filter(|host| host.is_disk_full) {
            Some(host) => format!("member {id} {}", host.trouble()),
            None => format!("member {id} is down, or has only just returned"),
        })
    }

    /// Buckets that move to a shard with a damaged replica would have one copy less.
    fn all_intact(&self, target: GroupId) -> Result<(), String> {
        match self.hosts.iter().find(|(_, host)| host.damaged.contains(&target)) {
            Some((id, _)) => Err(format!("the replica of shard {target} on member {id} is damaged or unloaded")),
            None => Ok(()),
        }
    }

    /// Checks that enough members could hold a shard of the wanted size, if they had nothing else.
    pub(crate) fn check_merge(&self) -> Result<(), String> {
        let (wanted, own) =
            (self.tenant.sharding.wanted as u64, || self.others.iter().filter_map(|id| self.shards.get(id)));
        let memory = own().map(|shard| shard.ram.unwrap_or(shard.bytes)).sum::<u64>() / wanted;
        let flash = own().filter(|shard| shard.ram.is_some()).map(|shard| shard.bytes).sum::<u64>() / wanted;

        let lack = |(id, host): (&MemberId, &Host)| {
            let limits = [(memory, host.limit, "maxmemory"), (flash, host.flash_limit, "flash-max-bytes")];
            let (bytes, _, name) =
                limits.into_iter().find(|(bytes, limit, _)| *limit != 0 && *bytes > limit / 100 * FULL_PERCENT)?;
            Some(format!(
                "a shard would take {}, over {FULL_PERCENT} % of the {name} of member {id}",
                format_size(bytes)
            ))
        };
        // A member that holds as much already needs no room, even if it is a full cache.
        let total: u64 = own().map(|shard| shard.bytes).sum();
        let held = |id| own().filter(|shard| shard.placed.contains(id)).map(|shard| shard.bytes).sum::<u64>();
        let growing = self.hosts.iter().filter(|(id, _)| held(*id) < total / wanted);

        // Every member holds the only shard of `default`.
        let spare =
            if self.is_default && wanted == 1 { 0 } else { self.hosts.len().saturating_sub(self.tenant.replicas) };
        growing.filter_map(lack).nth(spare).map_or(Ok(()), Err)
    }

    /// Checks that those of the members that lack a group's data have room for it.
    fn check_room<'a>(&self, members: impl IntoIterator<Item = &'a MemberId>, group: GroupId) -> Result<(), String> {
        let (shard, placer) = (&self.shards[&group], Placer::new(self.hosts, self.shards));
        for id in members.into_iter().filter(|id| !shard.placed.contains(id)) {
            let (host, no_room) = (&self.hosts[id], format!("member {id} has no room for a replica of shard {group}"));
            // A tenant must not evict its own keys to make room for their move.
            let own = if self.is_default { host.evictable } else { 0 };
            let needed = placer.used_with(*id, shard) + shard.ram.unwrap_or(shard.bytes) / ROUNDING_PARTS + own;
            if host.lacks_disk {
                return Err(format!("{no_room} on its disk"));
            }
            if host.limit != 0 && needed > host.limit / 100 * FULL_PERCENT {
                return Err(format!("{no_room} below {FULL_PERCENT} % of its maxmemory"));
            }
            if !placer.has_flash_for(*id, shard, FULL_PERCENT) {
                return Err(format!("{no_room} below {FULL_PERCENT} % of its flash-max-bytes"));
            }
        }
        Ok(())
    }

    fn prepare(
        &self,
        from: GroupId,
        to: Option<GroupId>,
        is_target_smaller: bool,
        buckets: Vec<u8>,
    ) -> Result<ReshardingStep, String> {
        self.report(from)?.refusal.clone().map_or(Ok(()), Err)?;
        let source = self.members_of(from)?;
        let Some(to) = to else { return Ok(ReshardingStep::Create(source)) };
        self.report(to)?;
        self.all_intact(to)?;
        let (mover, members) = match (source, self.members_of(to)?) {
            (Some(source), Some(target)) if target.iter().any(|id| !source.contains(id)) => {
                if is_target_smaller {
                    (to, source)
                } else {
                    (from, target)
                }
            }
            (Some(source), None) => {
                let all: Vec<MemberId> =
                    self.hosts.iter().filter(|(_, host)| !host.is_draining).map(|(id, _)| *id).collect();
                self.all_up(&all)?;
                // A drained member gets no replica of the source, but it does get the buckets.
                self.check_room(self.hosts.keys(), from)?;
                if all.iter().all(|id| source.contains(id)) {
                    return Ok(ReshardingStep::Begin(Moving { from, to, buckets }));
                }
                (from, all)
            }
            _ => return Ok(ReshardingStep::Begin(Moving { from, to, buckets })),
        };
        self.check_room(&members, mover)?;
        Ok(ReshardingStep::Place(mover, members))
    }
}

#[cfg(test)]
mod tests {
    use quorate_shard::catalog::Sharding;

    use super::*;

    /// Takes steps until none is left, and returns the number of buckets of each shard, and of those that have moved.
    fn reshard(tenant: &mut TenantRecord, shards: &mut BTreeMap<GroupId, Shard>, wanted: usize) -> (Vec<u32>, usize) {
        tenant.sharding.wanted = wanted;
        reshard_at(0, tenant, shards, 0..0)
    }

    /// Like [`reshard`], at a time when these buckets have a gigabyte each.
    fn reshard_at(
        now_ms: u64,
        tenant: &mut TenantRecord,
        shards: &mut BTreeMap<GroupId, Shard>,
        full: std::ops::Range<u8>,
    ) -> (Vec<u32>, usize) {
        let hosts = (1..=6).map(|id| (id, Host::default())).collect();
        let settled = |placed: Vec<MemberId>| Shard {
            leader: Some(placed[0]),
            voters: placed.clone(),
            placed,
            ..Shard::default()
        };
        let (mut moved, primary) = (0, 1);
        loop {
            let sizes = (0..128).map(|bucket| (bucket, u64::from(full.contains(&bucket)) << 30)).collect();
            let report = Ownership { is_created: true, moves: tenant.sharding.moves, sizes, ..Ownership::default() };
            let reports = shards.keys().chain([&primary]).map(|group| (*group, report.clone())).collect();
            let others = shards.keys().copied().collect();
            let resharder = Resharder {
                primary,
                is_default: true,
                tenant,
                now_ms,
                others,
                hosts: &hosts,
                shards,
                reports: &reports,
            };
            let (step, sharding) = (resharder.next_step(), &mut tenant.sharding);
            match step {
                Some(ReshardingStep::Plan(plan)) => (tenant.plan, tenant.planned_at_ms) = (plan, Some(now_ms)),
                None => return (sharding.buckets(primary).values().map(|set| set.count_ones()).collect(), moved),
                Some(ReshardingStep::Create(members)) => {
                    let (id, first) = (sharding.moves + 1000, sharding.moves % 2 * 3);
                    shards.insert(id, settled(members.unwrap_or_else(|| (first + 1..first + 4).collect())));
                }
                Some(ReshardingStep::Place(group, members)) => _ = shards.insert(group, settled(members)),
                Some(ReshardingStep::Begin(open)) => {
                    let members = |group| {
                        shards.get(&group).map_or_else(|| (1..=6).collect(), |shard: &Shard| shard.placed.clone())
                    };
                    assert!(members(open.to).iter().all(|id| members(open.from).contains(id)), "{open:?}");
                    moved += open.buckets.len();
                    (sharding.moves, sharding.moving) = (sharding.moves + 1, Some(open));
                }
                Some(ReshardingStep::End) => sharding.end_move(primary),
                Some(ReshardingStep::Delete(group)) => _ = shards.remove(&group),
                Some(step) => panic!("{step:?}"),
            }
        }
    }

    #[test]
    fn a_merge_waits_for_room_on_each_member_that_gets_the_data() {
        const MB: u64 = 1 << 20;
        let on =
            |placed: Vec<MemberId>, voters, bytes| Shard { leader: Some(1), placed, voters, bytes, ..Shard::default() };
        // Member 4 lacks the buckets of group 2, and receives a replica of another tenant.
        let step = |host: Host, incoming: u64| {
            let hosts =
                (1..=3).map(|id| (id, Host::default())).chain([(4, Host { limit: 1000 * MB, ..host })]).collect();
            let shards =
                [(2, on(vec![1, 2, 3], vec![1, 2, 3], 400 * MB)), (3, on(vec![1, 4], vec![1], incoming))].into();
            let reports = [1, 2].map(|group| (group, Ownership { is_created: true, ..Ownership::default() })).into();
            let (sharding, others) = (Sharding { owners: vec![2; MAX_SHARDS], ..Sharding::default() }, vec![2]);
            Resharder {
                primary: 1,
                is_default: true,
                tenant: &TenantRecord { sharding, ..TenantRecord::default() },
                now_ms: 0,
                others,
                hosts: &hosts,
                shards: &shards,
                reports: &reports,
            }
            .next_step()
        };
        let using = |used| Host { used: used * MB, ..Host::default() };
        assert_eq!(step(using(300), 0), Some(ReshardingStep::Place(2, vec![1, 2, 3, 4])));
        let waits = |why| Some(ReshardingStep::Wait(format!("member 4 has no room for a replica of shard 2 {why}")));
        for (host, incoming) in [
            (using(450), 0),
            (using(300), 200 * MB),
            (Host { evictable: 200 * MB, ..using(300) }, 0),
            (Host { is_draining: true, ..using(700) }, 0),
        ] {
            assert_eq!(step(host, incoming), waits("below 90 % of its maxmemory"));
        }
        assert_eq!(step(Host { lacks_disk: true, ..using(0) }, 0), waits("on its disk"));
    }

    #[test]
    fn a_split_goes_by_size_and_later_moves_keep_their_distance() {
        let sharding = Sharding { wanted: 4, ..Sharding::default() };
        let (tenant, shards) =
            (&mut TenantRecord { rebalance: true, sharding, ..TenantRecord::default() }, &mut BTreeMap::new());
        assert_eq!(reshard_at(0, tenant, shards, 0..8), (vec![26, 34, 34, 34], 128));
        let moved = [9, 10, 19, 20, 30, 40].map(|minute| reshard_at(minute * 60_000, tenant, shards, 120..128).1);
        assert_eq!(moved, [0, 4, 0, 2, 2, 0]);
        tenant.rebalance = false;
        assert_eq!(reshard_at(u64::MAX, tenant, shards, 40..48).1, 0);
    }

    #[test]
    fn a_shard_gives_before_it_takes() {
        let sharding = Sharding { wanted: 3, owners: [[2; 64], [3; 64]].concat(), ..Sharding::default() };
        let plan = [[0; 32], [2; 32], [0; 32], [1; 32]].concat();
        let tenant = &TenantRecord { sharding, plan, ..TenantRecord::default() };
        let reports = &[2, 3].map(|group| (group, Ownership { is_created: true, ..Ownership::default() })).into();
        let (hosts, shards, others) = (&BTreeMap::new(), &BTreeMap::new(), vec![2, 3]);
        let resharder = Resharder { primary: 1, is_default: true, tenant, now_ms: 0, others, hosts, shards, reports };
        assert_eq!(resharder.next_step(), Some(ReshardingStep::Create(None)));
    }

    #[test]
    fn no_buckets_move_to_a_shard_with_a_damaged_replica() {
        let open = Moving { from: 2, to: 1, buckets: (0..128).collect() };
        let step = |damaged: GroupId, moving: Option<Moving>| {
            let sharding = Sharding { owners: vec![2; MAX_SHARDS], moves: 1, moving, ..Sharding::default() };
            let shard = Shard { leader: Some(1), placed: vec![1], voters: vec![1], ..Shard::default() };
            let report = Ownership { is_created: true, ..Ownership::default() };
            Resharder {
                primary: 1,
                is_default: true,
                tenant: &TenantRecord { sharding, ..TenantRecord::default() },
                now_ms: 0,
                others: vec![2],
                hosts: &[(1, Host { damaged: vec![damaged], ..Host::default() })].into(),
                shards: &[(2, shard)].into(),
                reports: &[(1, report.clone()), (2, report)].into(),
            }
            .next_step()
        };

        let waits = Some(ReshardingStep::Wait("the replica of shard 1 on member 1 is damaged or unloaded".to_owned()));
        assert_eq!(step(1, None), waits);
        assert_eq!(step(1, Some(open.clone())), waits);
        assert_eq!(step(2, None), Some(ReshardingStep::Begin(open)), "a damaged source loses nothing by a move");
    }

    #[test]
    fn shards_get_equal_parts_and_no_bucket_moves_twice() {
        let (tenant, shards) = (&mut TenantRecord::default(), &mut BTreeMap::new());
        assert_eq!(reshard(tenant, shards, 4), (vec![32; 4], 128));
        assert_eq!(reshard(tenant, shards, 3), (vec![43, 43, 42], 32));
        assert_eq!(reshard(tenant, shards, 128), (vec![1; 128], 125));
        assert_eq!(reshard(tenant, shards, 1), (vec![128], 128));
        assert!(shards.is_empty() && tenant.sharding.owners.is_empty());
    }
}
