//! Decides where replicas and leaders belong. A pure function of a survey of the cluster; `placement.rs` carries out
//! its plan.
//!
//! The rules, by priority:
//!
//! 1. Each shard has its number of copies and its witness, and none on a member that is lost, drained or removed.
//! 2. No zone has a majority of a shard's replicas, if another zone could take one.
//! 3. Members stay below 70 % of their `maxmemory` and `flash-max-bytes`. A replica with flash counts its budget
//!    against the first, and its data against the second.
//! 4. Members hold about the same number of bytes, and lead about the same number of shards.
//! 5. Each shard has its number of read replicas (`read_replicas.rs`).
//!
//! Rule 1 (`required.rs`, `witnesses.rs`) always applies. Rules 2 to 4 (`optional.rs`) wait while a member is down,
//! because it will probably return. They leave a shard alone while it has a damaged replica, or is *pinned* because its
//! tenant is being resharded. Each of their steps narrows a difference by more than the step is worth, so the placement
//! converges, and then stays.
//!
//! Invariant: a plan changes at most one replica of each shard.

mod input;
mod optional;
mod read_replicas;
mod required;
mod witnesses;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_raft::{GroupId, MemberId, ReplicaRole};

pub(crate) use self::input::{Health, Host, HostKind, ShardState, fits_within, is_damaged};

/// A member takes no replica that would bring it above this percentage of its `maxmemory` or `flash-max-bytes`, unless
/// a shard lacks a replica.
const FULL_PERCENT: u64 = 70;
/// Maximum number of replicas that a member receives at the same time.
const MAX_INCOMING: usize = 4;

/// A change of one shard's placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaMove {
    /// The member that loses its replica; `None` if the shard only gains one.
    pub(crate) from: Option<MemberId>,
    /// The member that gets a replica; `None` if the shard only loses one. A read replica there is promoted to a
    /// copy. Any other replica there is replaced.
    pub(crate) to: Option<MemberId>,
    /// The role of the new replica, or else of the one that goes.
    pub(crate) role: ReplicaRole,
    /// The reason, for operators.
    pub(crate) why: String,
}

/// The next steps towards the placement that the rules demand.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PlacementPlan {
    pub(crate) moves: BTreeMap<GroupId, ReplicaMove>,
    /// The next leader of each shard whose leadership should move.
    pub(crate) leaders: BTreeMap<GroupId, MemberId>,
    /// Why a shard cannot get a replica that it needs.
    pub(crate) stuck: BTreeMap<GroupId, String>,
}

/// What a member will have once all running and planned moves have ended.
#[derive(Clone, Copy, Default)]
struct Load {
    /// The sum of the [weights](ShardState::weight) of its replicas.
    weight: u64,
    memory: u64,
    flash: u64,
    /// The number of replicas that it has yet to copy.
    incoming: usize,
    /// The number of shards that it leads.
    leaders: u64,
    /// The number of its witnesses, which count for none of the other figures.
    witnesses: usize,
}

impl Load {
    /// Adds the room for a replica that the member's report does not include yet.
    fn reserve(&mut self, shard: &ShardState) {
        self.memory += shard.memory_bytes();
        self.flash += shard.flash_bytes();
        self.incoming += 1;
    }

    /// Subtracts the room of a replica that the member is going to delete.
    fn release(&mut self, shard: &ShardState) {
        self.memory = self.memory.saturating_sub(shard.memory_bytes());
        self.flash = self.flash.saturating_sub(shard.flash_bytes());
    }
}

/// The voters of a shard that share a zone with a member. Copies weigh more, because they should be in different zones
/// even if the witness cannot be.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Crowding {
    copies: usize,
    witnesses: usize,
}

/// How badly a member suits a new shard. Earlier fields weigh more, and the lowest rank wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FounderRank {
    /// Members that are down come last. But they count, so that no write is ever acknowledged by too few.
    is_down: bool,
    crowding: Crowding,
    is_full: bool,
    weight: u64,
}

/// The cluster as the placer sees it, including the steps that it has planned.
pub(crate) struct Placer<'a> {
    hosts: &'a BTreeMap<MemberId, Host>,
    shards: &'a BTreeMap<GroupId, ShardState>,
    /// Has the same keys as `hosts`.
    loads: BTreeMap<MemberId, Load>,
    plan: PlacementPlan,
}

impl<'a> Placer<'a> {
    pub(crate) fn new(hosts: &'a BTreeMap<MemberId, Host>, shards: &'a BTreeMap<GroupId, ShardState>) -> Self {
        let reported_load = |host: &Host| Load { memory: host.memory_used, flash: host.flash_used, ..Load::default() };
        let loads = hosts.iter().map(|(id, host)| (*id, reported_load(host))).collect();

        let mut placer = Self { hosts, shards, loads, plan: PlacementPlan::default() };
        for shard in shards.values() {
            placer.count_shard(shard);
        }
        placer
    }

    /// Applies the rules in the order of their priority.
    pub(crate) fn plan(mut self) -> PlacementPlan {
        let shards = self.shards;
        let with_leader = || shards.iter().filter(|(_, shard)| shard.leader.is_some());

        for (group, shard) in with_leader() {
            self.plan_required_move(*group, shard);
            self.plan_witness(*group, shard);
        }

        let is_awaited =
            |host: &Host| host.kind != HostKind::Learner && host.health == Health::Down && !host.is_draining;
        if !self.hosts.values().any(is_awaited) {
            for (group, shard) in with_leader() {
                // A witness moves first, because that copies no data.
                self.improve_witness(*group, shard);
                self.spread_over_zones(*group, shard);
            }
            self.even_out_replicas();
            self.even_out_leaders();
        }

        for (group, shard) in with_leader() {
            self.plan_read_replicas(*group, shard);
        }
        self.plan
    }

    /// Returns up to `wanted` members for the copies of a new shard, its first leader first. They include `required`.
    pub(crate) fn place_new_shard(&self, wanted: usize, required: Option<MemberId>) -> Vec<MemberId> {
        let mut shard = ShardState { placed: required.into_iter().collect(), ..ShardState::default() };
        while shard.placed.len() < wanted {
            let rank = |id: &MemberId| FounderRank {
                is_down: !self.hosts[id].is_up(),
                crowding: self.crowding(&shard, *id, None),
                is_full: !self.has_room(*id, &shard, FULL_PERCENT),
                weight: self.loads[id].weight,
            };
            let Some(best) = self.possible_targets(&shard).min_by_key(rank) else { break };
            shard.placed.push(best);
        }

        // The first leader should be up, have the highest priority, and lead the fewest shards.
        shard.placed.sort_by_key(|id| {
            let host = &self.hosts[id];
            (!host.is_up(), Reverse(host.leader_priority), self.loads[id].leaders)
        });
        shard.placed
    }

    /// Returns whether a member can take a replica of a shard, and stay within this percentage of its limits.
    pub(crate) fn has_room(&self, id: MemberId, shard: &ShardState, percent: u64) -> bool {
        // A promotion needs no room.
        if shard.read_replicas.contains(&id) {
            return true;
        }

        let host = &self.hosts[&id];
        let has_memory = fits_within(self.memory_with(id, shard), host.memory_limit, percent);
        !host.has_refused_copy && has_memory && self.has_flash_for(id, shard, percent)
    }

    /// Returns the memory that a member would use with one more replica, once it has those that it is receiving.
    pub(crate) fn memory_with(&self, id: MemberId, shard: &ShardState) -> u64 {
        self.loads[&id].memory + shard.memory_bytes()
    }

    /// Returns whether a member would stay within this percentage of its `flash-max-bytes` with one more replica.
    pub(crate) fn has_flash_for(&self, id: MemberId, shard: &ShardState, percent: u64) -> bool {
        shard.ram.is_none() || fits_within(self.loads[&id].flash + shard.bytes, self.hosts[&id].flash_limit, percent)
    }

    /// Adds a shard to the loads of its members, as if its running move had ended.
    fn count_shard(&mut self, shard: &ShardState) {
        for id in shard.placed.iter().chain(&shard.read_replicas) {
            let is_new_voter = shard.placed.contains(id) && !shard.voters.contains(id);
            let is_copying = shard.leader.is_some() && (is_new_voter || shard.lagging_read_replicas.contains(id));
            self.change_load(*id, |load| {
                load.weight += shard.weight();
                if is_copying {
                    load.reserve(shard);
                }
            });
        }

        // The shard's size does not fit a witness that leaves.
        for id in shard.leaving.iter().filter(|id| !shard.leaving_witnesses.contains(id)) {
            self.change_load(*id, |load| load.release(shard));
        }
        if let Some(witness) = shard.witness {
            self.change_load(witness, |load| load.witnesses += 1);
        }
        if let Some(leader) = shard.leader {
            self.change_load(leader, |load| load.leaders += 1);
        }
    }

    /// Adds a move to the plan, and to the loads that later decisions see.
    fn plan_move(&mut self, group: GroupId, planned: ReplicaMove) {
        let shard = &self.shards[&group];
        match planned.to {
            Some(to) if planned.role == ReplicaRole::Witness => self.change_load(to, |load| load.witnesses += 1),
            Some(to) if !shard.read_replicas.contains(&to) => self.change_load(to, |load| {
                load.weight += shard.weight();
                load.reserve(shard);
            }),
            _ => {}
        }
        match planned.from {
            Some(from) if shard.witness == Some(from) => self.change_load(from, |load| load.witnesses -= 1),
            Some(from) => self.change_load(from, |load| {
                load.weight -= shard.weight();
                load.release(shard);
            }),
            None => {}
        }

        let earlier = self.plan.moves.insert(group, planned);
        debug_assert!(earlier.is_none(), "invariant: a plan has one move for each shard");
    }

    /// Ignores a member that was removed from the cluster, which a placement may still name.
    fn change_load(&mut self, id: MemberId, change: impl FnOnce(&mut Load)) {
        self.loads.entry(id).and_modify(change);
    }

    /// Returns the members that could get a copy of a shard, now or later.
    fn possible_targets(&self, shard: &ShardState) -> impl Iterator<Item = MemberId> {
        let may_host = |(id, host): &(&MemberId, &Host)| {
            host.kind == HostKind::Voter && !host.is_draining && !shard.has_vote_on(**id)
        };
        self.hosts.iter().filter(may_host).map(|(id, _)| *id)
    }

    /// Counts a shard's voters on the other members in the zone of member `id`, without the replica on `leaving`.
    fn crowding(&self, shard: &ShardState, id: MemberId, leaving: Option<MemberId>) -> Crowding {
        let zone_of = |id: MemberId| self.hosts.get(&id).and_then(|host| host.zone.as_ref());
        let Some(zone) = zone_of(id) else { return Crowding::default() };

        let counts = |other: &&MemberId| **other != id && Some(**other) != leaving && zone_of(**other) == Some(zone);
        Crowding {
            copies: shard.placed.iter().filter(counts).count(),
            witnesses: shard.witness.iter().filter(counts).count(),
        }
    }

    /// Returns whether a member receives as many replicas as it may.
    fn is_busy_copying(&self, id: MemberId) -> bool {
        self.loads[&id].incoming >= MAX_INCOMING
    }
}

#[cfg(test)]
mod tests;
