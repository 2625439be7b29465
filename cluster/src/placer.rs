//! Decides where replicas and leaders belong. A pure function of a survey of the cluster.
//!
//! The rules, by priority:
//!
//! 1. Each shard has its number of replicas, and none on a member that is lost, drained or removed.
//! 2. No zone has a majority of a shard's replicas, if another zone could take one.
//! 3. Members stay below 70 % of their `maxmemory` and `flash-max-bytes`. A replica with flash counts its budget
//!    against the first, and its data against the second.
//! 4. Members hold about the same number of bytes, and lead about the same number of shards.
//!
//! Rules 2 to 4 wait while a member is down, because it will probably return, and leave a shard alone while it has a
//! damaged replica. Each of their steps narrows a difference by more than the step is worth, so the placement
//! converges, and then stays.

use std::collections::BTreeMap;

use quorate_raft::{GroupId, MemberId};
use tokio::time::Instant;

/// The memory of an empty replica.
const REPLICA_BYTES: u64 = 3 << 20;
/// A member takes no replica that would bring it above this percentage of its `maxmemory` or `flash-max-bytes`.
const FULL_PERCENT: u64 = 70;
/// A member may differ from the mean by this percentage.
const SPREAD_PERCENT: u64 = 20;
/// Maximum number of replicas that a member receives at the same time.
const INCOMING: usize = 4;
/// Maximum number of leaders that move in one round.
const TRANSFERS: usize = 16;

/// Whether a member can take replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Health {
    /// It can.
    #[default]
    Up,
    /// It does not respond, loads, stops, has a full disk, or has only just returned.
    Down,
    /// It has been silent for `replace-after`.
    Lost,
}

/// A voter of the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Host {
    pub(crate) zone: Option<String>,
    pub(crate) health: Health,
    pub(crate) is_draining: bool,
    /// It has lately refused a copy.
    pub(crate) lacks_disk: bool,
    /// Its disk has no room for the log, or for the checkpoint that ends a move of buckets.
    pub(crate) is_disk_full: bool,
    /// The groups whose replica on it is damaged or unloaded. Such a replica votes, but is no copy of the data.
    pub(crate) damaged: Vec<GroupId>,
    /// The memory that eviction cannot free, and `maxmemory`, or else the data that fits into `memory-limit`.
    pub(crate) used: u64,
    pub(crate) limit: u64,
    /// The memory that eviction can free: the keys of the first group of `default`.
    pub(crate) evictable: u64,
    /// The data of its replicas with flash, and `flash-max-bytes`.
    pub(crate) flash: u64,
    pub(crate) flash_limit: u64,
    pub(crate) priority: u32,
}

impl Host {
    /// What keeps a member from its part, to follow "member 2".
    pub(crate) fn trouble(&self) -> &'static str {
        if self.is_disk_full { "has a full disk" } else { "is down" }
    }
}

/// Whether a member has reported that its replica of a group is damaged or unloaded.
pub(crate) fn is_damaged(hosts: &BTreeMap<MemberId, Host>, group: GroupId, id: MemberId) -> bool {
    hosts.get(&id).is_some_and(|host| host.damaged.contains(&group))
}

/// What the placer remembers of a member while it leads.
#[derive(Clone)]
pub(crate) struct Sighting {
    pub(crate) zone: Option<String>,
    pub(crate) answered_at: Instant,
    pub(crate) unfit_at: Option<Instant>,
    /// When it last had no room for a copy.
    pub(crate) full_at: Option<Instant>,
}

/// The term of the leader that has seen the members, and what it has seen.
pub(crate) type Sightings = (u64, BTreeMap<MemberId, Sighting>);

/// A group with its placement, and what its leader reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shard {
    pub(crate) wanted: usize,
    pub(crate) placed: Vec<MemberId>,
    /// `None` if it has none, or must not be touched. Then its placement stays.
    pub(crate) leader: Option<MemberId>,
    /// The placed members that vote.
    pub(crate) voters: Vec<MemberId>,
    /// The members whose replicas are about to be removed.
    pub(crate) leaving: Vec<MemberId>,
    pub(crate) bytes: u64,
    /// With flash: the memory that a replica needs for those bytes.
    pub(crate) ram: Option<u64>,
    /// Its tenant is being resharded, so only rule 1 applies.
    pub(crate) is_pinned: bool,
}

impl Shard {
    pub(crate) fn is_settled(&self) -> bool {
        self.leader.is_some() && self.voters.len() == self.placed.len() && self.leaving.is_empty()
    }

    fn weight(&self) -> u64 {
        self.bytes + REPLICA_BYTES
    }

    fn memory(&self) -> u64 {
        self.ram.unwrap_or(self.bytes) + REPLICA_BYTES
    }

    fn flash(&self) -> u64 {
        self.ram.map_or(0, |_| self.bytes)
    }
}

/// A change of one shard's placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Move {
    pub(crate) from: Option<MemberId>,
    pub(crate) to: Option<MemberId>,
    pub(crate) why: String,
}

/// The next steps.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) moves: BTreeMap<GroupId, Move>,
    pub(crate) leaders: BTreeMap<GroupId, MemberId>,
    /// Why a shard cannot get a replica that it needs.
    pub(crate) stuck: BTreeMap<GroupId, String>,
}

/// What a member has once all moves have ended.
#[derive(Clone, Copy, Default)]
struct Load {
    bytes: u64,
    used: u64,
    flash: u64,
    incoming: usize,
    leads: u64,
}

impl Load {
    fn release(&mut self, shard: &Shard) {
        self.used = self.used.saturating_sub(shard.memory());
        self.flash = self.flash.saturating_sub(shard.flash());
    }
}

/// The cluster as the placer sees it, including the steps that it has planned.
pub(crate) struct Placer<'a> {
    hosts: &'a BTreeMap<MemberId, Host>,
    shards: &'a BTreeMap<GroupId, Shard>,
    loads: BTreeMap<MemberId, Load>,
    plan: Plan,
}

impl<'a> Placer<'a> {
    pub(crate) fn new(hosts: &'a BTreeMap<MemberId, Host>, shards: &'a BTreeMap<GroupId, Shard>) -> Self {
        let load = |host: &Host| Load { used: host.used, flash: host.flash, ..Load::default() };
        let loads = hosts.iter().map(|(id, host)| (*id, load(host))).collect();
        let mut placer = Self { hosts, shards, loads, plan: Plan::default() };
        for shard in shards.values() {
            for id in &shard.placed {
                placer.add(shard, *id, shard.leader.is_some() && !shard.voters.contains(id));
            }
            for id in &shard.leaving {
                placer.change(*id, |load| load.release(shard));
            }
            shard.leader.inspect(|id| placer.change(*id, |load| load.leads += 1));
        }
        placer
    }

    fn change(&mut self, id: MemberId, change: impl FnOnce(&mut Load)) {
        self.loads.entry(id).and_modify(change);
    }

    fn add(&mut self, shard: &Shard, id: MemberId, is_new: bool) {
        self.change(id, |load| {
            load.bytes += shard.weight();
            if is_new {
                load.used += shard.memory();
                load.flash += shard.flash();
                load.incoming += 1;
            }
        });
    }

    /// The members for a new shard, the first leader first. `first` must be among them.
    pub(crate) fn place(&self, wanted: usize, first: Option<MemberId>) -> Vec<MemberId> {
        let mut shard = Shard { placed: first.into_iter().collect(), ..Shard::default() };
        while shard.placed.len() < wanted {
            // Members that are down come last, but they count, so that no write is ever acknowledged by too few.
            let rank = |id: &MemberId| {
                let (is_down, is_full) =
                    (self.hosts[id].health != Health::Up, !self.has_room(*id, &shard, FULL_PERCENT));
                (is_down, self.neighbours(&shard, *id, None), is_full, self.loads[id].bytes)
            };
            let Some(id) = self.others(&shard).min_by_key(rank) else { break };
            shard.placed.push(id);
        }
        let rank = |id: &MemberId| {
            let host = &self.hosts[id];
            (host.health != Health::Up, std::cmp::Reverse(host.priority), self.loads[id].leads)
        };
        shard.placed.sort_by_key(rank);
        shard.placed
    }

    pub(crate) fn plan(mut self) -> Plan {
        let shards = || self.shards.iter().filter(|(_, shard)| shard.leader.is_some());
        shards().for_each(|(group, shard)| self.complete(*group, shard));
        if self.hosts.values().all(|host| host.health != Health::Down || host.is_draining) {
            shards().for_each(|(group, shard)| self.spread(*group, shard));
            while self.relieve().or_else(|| self.balance()).is_some() {}
            while self.plan.leaders.len() < TRANSFERS && self.balance_leaders().is_some() {}
        }
        self.plan
    }

    /// The members that could get a replica of a shard, now or later.
    fn others(&self, shard: &Shard) -> impl Iterator<Item = MemberId> {
        let may_host = |(id, host): &(&MemberId, &Host)| !host.is_draining && !shard.placed.contains(id);
        self.hosts.iter().filter(may_host).map(|(id, _)| *id)
    }

    /// The number of a shard's other replicas in a member's zone, without that on `leaving`.
    fn neighbours(&self, shard: &Shard, id: MemberId, leaving: Option<MemberId>) -> usize {
        let zone = |id: &MemberId| self.hosts.get(id).and_then(|host| host.zone.as_ref());
        let others = shard.placed.iter().filter(|other| **other != id && Some(**other) != leaving);
        zone(&id).map_or(0, |own| others.filter(|other| zone(other) == Some(own)).count())
    }

    /// The memory that a member would use with one more replica, once it has those that it is receiving.
    pub(crate) fn used_with(&self, id: MemberId, shard: &Shard) -> u64 {
        self.loads[&id].used + shard.memory()
    }

    /// Whether a member would stay within this percentage of its `flash-max-bytes` with one more replica.
    pub(crate) fn has_flash_for(&self, id: MemberId, shard: &Shard, percent: u64) -> bool {
        let limit = self.hosts[&id].flash_limit;
        shard.ram.is_none() || limit == 0 || self.loads[&id].flash + shard.bytes <= limit / 100 * percent
    }

    pub(crate) fn has_room(&self, id: MemberId, shard: &Shard, percent: u64) -> bool {
        let Host { limit, lacks_disk, .. } = self.hosts[&id];
        let has_memory = limit == 0 || self.used_with(id, shard) <= limit / 100 * percent;
        !lacks_disk && has_memory && self.has_flash_for(id, shard, percent)
    }

    /// Whether a member can take a replica that need not move.
    fn welcomes(&self, id: MemberId, shard: &Shard) -> bool {
        let (host, is_busy) = (&self.hosts[&id], self.loads[&id].incoming >= INCOMING);
        host.health == Health::Up && !host.is_draining && !is_busy && self.has_room(id, shard, FULL_PERCENT)
    }

    /// Records that a move waits, if only damaged replicas keep it from ending. The shard's leader decides that
    /// (`raft/src/group/holders.rs`).
    fn note_wait_for_repair(&mut self, group: GroupId, shard: &Shard) {
        let (damaged, intact): (Vec<MemberId>, Vec<MemberId>) =
            shard.placed.iter().partition(|id| is_damaged(self.hosts, group, **id));
        let is_copying = intact.iter().any(|id| !shard.voters.contains(id));
        if let Some(id) = damaged.first().filter(|_| !is_copying) {
            self.plan.stuck.insert(group, format!("the replica on member {id} is damaged or unloaded"));
        }
    }

    fn may_move(&self, group: GroupId, shard: &Shard) -> bool {
        shard.is_settled()
            && !shard.is_pinned
            && !shard.placed.iter().any(|id| is_damaged(self.hosts, group, *id))
            && !self.plan.moves.contains_key(&group)
            && !self.plan.stuck.contains_key(&group)
    }

    fn decide(&mut self, group: GroupId, from: Option<MemberId>, to: Option<MemberId>, why: String) {
        let shard = &self.shards[&group];
        to.inspect(|to| self.add(shard, *to, true));
        from.inspect(|from| {
            self.change(*from, |load| {
                load.bytes -= shard.weight();
                load.release(shard);
            });
        });
        self.plan.moves.insert(group, Move { from, to, why });
    }

    /// Rule 1.
    fn complete(&mut self, group: GroupId, shard: &Shard) {
        let is_gone = |id: &MemberId| match self.hosts.get(id).map(|host| host.health) {
            None => Some((*id, format!("member {id} was removed"))),
            Some(Health::Lost) => Some((*id, format!("member {id} has been silent for replace-after"))),
            Some(_) => None,
        };
        // A replica that is leaving stays until its successor votes. Placing it anew would delete it first.
        let is_source = |id: &MemberId| shard.leaving.contains(id) && is_gone(id).is_none();
        let cannot_copy = |id: &MemberId| match self.hosts.get(id).filter(|_| !shard.voters.contains(id))? {
            host if host.lacks_disk => Some((*id, format!("member {id} has no room on its disk"))),
            host if host.health == Health::Down && !shard.leaving.iter().any(is_source) => {
                Some((*id, format!("member {id} cannot take its copy")))
            }
            _ => None,
        };
        let gone = shard.placed.iter().find_map(is_gone);
        let (may_use_source, failed) = (gone.is_some(), gone.or_else(|| shard.placed.iter().find_map(cannot_copy)));
        let drained = shard.placed.iter().filter(|id| self.hosts.get(id).is_some_and(|host| host.is_draining));
        let drained = drained.min_by_key(|id| !is_damaged(self.hosts, group, **id));
        let count = format!("it needs {} replicas", shard.wanted);
        let (from, why, is_urgent) = match (failed, drained) {
            (Some((id, why)), _) => (Some(id), why, true),
            (None, _) if shard.placed.len() < shard.wanted && self.others(shard).next().is_some() => {
                (None, count, true)
            }
            // Another move may be waiting for a damaged replica, so its drain must not wait for that move.
            (None, Some(id)) if shard.is_settled() || is_damaged(self.hosts, group, *id) => {
                (Some(*id), format!("member {id} is drained"), false)
            }
            _ if !shard.is_settled() => return self.note_wait_for_repair(group, shard),
            _ if shard.placed.len() > shard.wanted => {
                let rank = |id: &&MemberId| {
                    let (is_down, bytes) = (self.hosts[*id].health != Health::Up, self.loads[*id].bytes);
                    let lacks_data = is_damaged(self.hosts, group, **id);
                    (lacks_data, is_down, self.neighbours(shard, **id, None), Some(**id) != shard.leader, bytes)
                };
                (shard.placed.iter().max_by_key(rank).copied(), count, false)
            }
            _ => return,
        };
        if shard.placed.len() > shard.wanted {
            return self.decide(group, from, None, why);
        }
        // A missing replica is worse than a crowded zone or member. A drain can wait for a better one.
        let percent = if is_urgent { 100 } else { FULL_PERCENT };
        let is_there = |id: &MemberId| {
            [Health::Up, if is_urgent { Health::Up } else { Health::Down }].contains(&self.hosts[id].health)
        };
        let rank = |id: &MemberId| {
            let (is_down, is_full) = (self.hosts[id].health != Health::Up, !self.has_room(*id, shard, FULL_PERCENT));
            (is_source(id), self.neighbours(shard, *id, from), is_down, is_full, self.loads[id].bytes)
        };
        let candidates = self.others(shard).filter(is_there).filter(|id| may_use_source || !is_source(id));
        let to = candidates.filter(|id| self.has_room(*id, shard, percent)).min_by_key(rank);
        let lacks = match to {
            Some(to) if self.hosts[&to].health != Health::Up => format!("member {to} {}", self.hosts[&to].trouble()),
            Some(to) if self.loads[&to].incoming >= INCOMING => format!("member {to} receives other replicas first"),
            Some(_) => return self.decide(group, from, to, why),
            None if from.is_some_and(|id| !self.hosts.contains_key(&id)) => return self.decide(group, from, None, why),
            None if self.others(shard).any(|id| is_there(&id)) => "no other member has enough room".to_owned(),
            None => match self.others(shard).find(|id| self.hosts[id].is_disk_full) {
                Some(id) => format!("member {id} {}", self.hosts[&id].trouble()),
                None => "no other member is up".to_owned(),
            },
        };
        self.plan.stuck.insert(group, format!("{why}, but {lacks}"));
    }

    /// Rule 2.
    fn spread(&mut self, group: GroupId, shard: &Shard) {
        let has_majority = |id: &&MemberId| self.neighbours(shard, **id, None) + 1 > shard.placed.len() / 2;
        let crowded = shard.placed.iter().filter(|_| self.may_move(group, shard)).filter(has_majority);
        let Some(from) = crowded.max_by_key(|id| self.loads[*id].bytes).copied() else { return };
        let is_better = |id: &MemberId| self.neighbours(shard, *id, Some(from)) < self.neighbours(shard, from, None);
        let others = self.others(shard).filter(|id| self.welcomes(*id, shard)).filter(is_better);
        if let Some(to) = others.min_by_key(|id| (self.neighbours(shard, *id, None), self.loads[id].bytes)) {
            let zone = self.hosts[&from].zone.as_deref().unwrap_or_default();
            self.decide(group, Some(from), Some(to), format!("zone {zone} has a majority of its replicas"));
        }
    }

    /// The largest shard that fits, and can go from one member to another without crowding a zone more.
    fn movable(&self, from: MemberId, to: MemberId, fits: impl Fn(&Shard) -> bool) -> Option<GroupId> {
        let may_go = |(group, shard): &(&GroupId, &Shard)| {
            shard.placed.contains(&from)
                && !shard.placed.contains(&to)
                && fits(shard)
                && self.may_move(**group, shard)
                && self.welcomes(to, shard)
                && self.neighbours(shard, to, Some(from)) <= self.neighbours(shard, from, None)
        };
        self.shards.iter().filter(may_go).max_by_key(|(_, shard)| shard.bytes).map(|(group, _)| *group)
    }

    /// The members that are up and stay, each with a figure, the lowest first.
    fn ranked(&self, figure: impl Fn(&Load) -> u64) -> Vec<(u64, MemberId)> {
        let stays = |(_, host): &(&MemberId, &Host)| host.health == Health::Up && !host.is_draining;
        let mut all: Vec<_> = self.hosts.iter().filter(stays).map(|(id, _)| (figure(&self.loads[id]), *id)).collect();
        all.sort_unstable();
        all
    }

    /// The pairs of members of which one is far from the mean, with their difference. The most different come first.
    fn uneven(&self, figure: impl Fn(&Load) -> u64) -> Vec<(MemberId, MemberId, u64)> {
        let all = self.ranked(figure);
        let (total, count) = (all.iter().map(|(own, _)| u128::from(*own)).sum::<u128>(), all.len() as u128);
        let is_far = |own: u64| (u128::from(own) * count).abs_diff(total) * 100 > total * u128::from(SPREAD_PERCENT);
        let pairs = all.iter().rev().flat_map(|high| all.iter().map(move |low| (*high, *low)));
        let pairs = pairs.filter(|((high, _), (low, _))| high > low && (is_far(*high) || is_far(*low)));
        pairs.map(|((high, from), (low, to))| (from, to, high - low)).collect()
    }

    /// One step of rule 3.
    fn relieve(&mut self) -> Option<()> {
        self.relieve_of("maxmemory", |load| load.used, |host| host.limit, |_| true).or_else(|| {
            self.relieve_of("flash-max-bytes", |load| load.flash, |host| host.flash_limit, |shard| shard.flash() > 0)
        })
    }

    /// Moves a shard that `helps` off a member that is too near to the limit of a setting.
    fn relieve_of(
        &mut self,
        setting: &str,
        figure: fn(&Load) -> u64,
        limit: fn(&Host) -> u64,
        helps: fn(&Shard) -> bool,
    ) -> Option<()> {
        let (all, hosts) = (self.ranked(figure), self.hosts);
        let is_full = |(used, id): &&(u64, MemberId)| (1..*used).contains(&(limit(&hosts[id]) / 100 * FULL_PERCENT));
        let mut pairs = all.iter().filter(is_full).flat_map(|(_, from)| all.iter().map(|(_, to)| (*from, *to)));
        let (group, from, to) = pairs.find_map(|(from, to)| Some((self.movable(from, to, helps)?, from, to)))?;
        let why = format!("member {from} uses more than {FULL_PERCENT} % of its {setting}");
        self.decide(group, Some(from), Some(to), why);
        Some(())
    }

    /// One step of rule 4, for bytes.
    fn balance(&mut self) -> Option<()> {
        let step = |(from, to, difference): (_, _, u64)| {
            let is_free = self.loads[&to].incoming < INCOMING && difference > REPLICA_BYTES;
            Some((is_free.then(|| self.movable(from, to, |shard| shard.weight() / 2 * 3 < difference))??, from, to))
        };
        let (group, from, to) = self.uneven(|load| load.bytes).into_iter().find_map(step)?;
        self.decide(group, Some(from), Some(to), format!("member {from} holds more than member {to}"));
        Some(())
    }

    /// One step of rule 4, for leaders. `leader-priority` comes first.
    fn balance_leaders(&mut self) -> Option<()> {
        let step = |(from, to, difference): (MemberId, MemberId, u64)| {
            let may_go = |(group, shard): &(&GroupId, &Shard)| {
                shard.leader == Some(from)
                    && shard.voters.contains(&to)
                    && self.may_move(**group, shard)
                    && !self.plan.leaders.contains_key(*group)
            };
            let is_fit = difference > 1 && self.hosts[&to].priority >= self.hosts[&from].priority.max(1);
            Some((*is_fit.then(|| self.shards.iter().find(may_go))??.0, from, to))
        };
        let (group, from, to) = self.uneven(|load| load.leads).into_iter().find_map(step)?;
        self.change(from, |load| load.leads -= 1);
        self.change(to, |load| load.leads += 1);
        self.plan.leaders.insert(group, to);
        Some(())
    }
}

#[cfg(test)]
#[path = "placer_tests.rs"]
mod tests;
