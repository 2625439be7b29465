//! Decides the next step towards the number of shards that a tenant should have. A pure function of a survey of the cluster.
//!
//! Buckets move from a shard with too many to one with too few, one move at a time. Before a move, the smaller of the two shards gets
//! its replicas on the members of the other. Every step can be repeated, so a new leader continues where the last one stopped.

use std::collections::BTreeMap;

use quorate_keyspace::Buckets;
use quorate_raft::{GroupId, MemberId};
use quorate_shard::catalog::{MAX_SHARDS, Moving, Sharding};
use serde::{Deserialize, Serialize};

use crate::placer::{Health, Host, Placer, Shard};

/// A move brings no member above this percentage of its `maxmemory`. The rest is for the writes that arrive meanwhile.
const FULL_PERCENT: u64 = 90;
/// The allocator rounds sizes up, so data takes up to one of this many parts more than its estimate.
const ROUNDING_PARTS: u64 = 4;

/// What the leader of a group reports about its part in moves.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Ownership {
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
pub(crate) enum Step {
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
    pub(crate) sharding: &'a Sharding,
    /// Its other groups, in ascending order.
    pub(crate) others: Vec<GroupId>,
    pub(crate) hosts: &'a BTreeMap<MemberId, Host>,
    pub(crate) shards: &'a BTreeMap<GroupId, Shard>,
    /// By group; missing if it has no leader.
    pub(crate) reports: &'a BTreeMap<GroupId, Ownership>,
}

impl Resharder<'_> {
    /// The groups that stay, each with the number of buckets that it should have; `None` for a shard that does not exist yet.
    fn quotas(&self, owned: &BTreeMap<GroupId, Buckets>) -> Vec<(Option<GroupId>, u32)> {
        let wanted = self.sharding.wanted.clamp(1, MAX_SHARDS);
        let mut kept = if wanted == 1 { vec![self.primary] } else { self.others.clone() };
        kept.sort_by_key(|group| !owned.contains_key(group));
        kept.truncate(wanted);
        kept.sort_unstable();
        let quota = |nth: usize| (MAX_SHARDS / wanted + usize::from(nth < MAX_SHARDS % wanted)) as u32;
        (0..wanted).map(|nth| (kept.get(nth).copied(), quota(nth))).collect()
    }

    /// The number of buckets that have yet to reach their shard.
    pub(crate) fn buckets_left(&self) -> u32 {
        let owned = self.sharding.buckets(self.primary);
        let has = |group: Option<GroupId>| group.and_then(|group| owned.get(&group)).map_or(0, |set| set.count_ones());
        self.quotas(&owned).into_iter().map(|(group, quota)| quota.saturating_sub(has(group))).sum()
    }

    /// `None` if the tenant has its shards, and no others.
    pub(crate) fn next_step(&self) -> Option<Step> {
        self.sharding
            .moving
            .as_ref()
            .map(|open| self.continue_move(open))
            .or_else(|| self.next_move())
            .map(|step| step.unwrap_or_else(Step::Wait))
    }

    fn report(&self, group: GroupId) -> Result<&Ownership, String> {
        self.reports
            .get(&group)
            .filter(|report| report.is_created)
            .ok_or_else(|| format!("shard {group} has no leader yet"))
    }

    fn continue_move(&self, open: &Moving) -> Result<Step, String> {
        let (source, number) = (self.report(open.from)?, self.sharding.moves);
        match (source.moves >= number, source.is_source) {
            (true, false) => Ok(Step::End),
            (false, false) => source.refusal.clone().map_or(Ok(Step::Release(open.clone())), Err),
            (false, true) => Err(format!("transactions still use buckets of shard {}", open.from)),
            (true, true) if self.report(open.to)?.moves >= number => Ok(Step::Settle(open.clone())),
            (true, true) => Err(format!("shard {} adopts the buckets", open.to)),
        }
    }

    fn next_move(&self) -> Option<Result<Step, String>> {
        let owned = self.sharding.buckets(self.primary);
        let quotas = self.quotas(&owned);
        let has = |group: Option<GroupId>| group.and_then(|group| owned.get(&group)).map_or(0, |set| set.count_ones());
        let quota_of = |group| quotas.iter().find(|(kept, _)| *kept == Some(group)).map_or(0, |(_, quota)| *quota);
        let Some((to, quota)) = quotas.iter().copied().find(|(group, quota)| has(*group) < *quota) else {
            let empty = *self.others.iter().find(|group| quota_of(**group) == 0)?;
            return Some(self.report(empty).and_then(|report| match report.has_decisions || report.is_source {
                true => Err(format!("other shards still need shard {empty}")),
                false => Ok(Step::Delete(empty)),
            }));
        };
        let (&from, &set) = owned.iter().find(|(group, set)| set.count_ones() > quota_of(**group))?;
        // A shard that stays keeps its first buckets, so that shards own few ranges of slots.
        let numbers = (0..MAX_SHARDS as u8).filter(|bucket| set >> bucket & 1 == 1).skip(quota_of(from) as usize);
        let buckets = numbers.take((quota - has(to)) as usize).collect();
        Some(self.prepare(from, to, has(to) <= has(Some(from)), buckets))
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
    ) -> Result<Step, String> {
        self.report(from)?.refusal.clone().map_or(Ok(()), Err)?;
        let source = self.members_of(from)?;
        let Some(to) = to else { return Ok(Step::Create(source)) };
        self.report(to)?;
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
                    return Ok(Step::Begin(Moving { from, to, buckets }));
                }
                (from, all)
            }
            _ => return Ok(Step::Begin(Moving { from, to, buckets })),
        };
        self.check_room(&members, mover)?;
        Ok(Step::Place(mover, members))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes steps until none is left, and returns the number of buckets of each shard, and of those that have moved.
    fn reshard(sharding: &mut Sharding, shards: &mut BTreeMap<GroupId, Shard>, wanted: usize) -> (Vec<u32>, usize) {
        let hosts = (1..=6).map(|id| (id, Host::default())).collect();
        let settled = |placed: Vec<MemberId>| Shard {
            leader: Some(placed[0]),
            voters: placed.clone(),
            placed,
            ..Shard::default()
        };
        let (mut moved, primary) = (0, 1);
        sharding.wanted = wanted;
        loop {
            let report = Ownership { is_created: true, moves: sharding.moves, ..Ownership::default() };
            let reports = shards.keys().chain([&primary]).map(|group| (*group, report.clone())).collect();
            let others = shards.keys().copied().collect();
            let resharder =
                Resharder { primary, is_default: true, sharding, others, hosts: &hosts, shards, reports: &reports };
            match resharder.next_step() {
                None => return (sharding.buckets(primary).values().map(|set| set.count_ones()).collect(), moved),
                Some(Step::Create(members)) => {
                    let (id, first) = (sharding.moves + 1000, sharding.moves % 2 * 3);
                    shards.insert(id, settled(members.unwrap_or_else(|| (first + 1..first + 4).collect())));
                }
                Some(Step::Place(group, members)) => _ = shards.insert(group, settled(members)),
                Some(Step::Begin(open)) => {
                    let members = |group| {
                        shards.get(&group).map_or_else(|| (1..=6).collect(), |shard: &Shard| shard.placed.clone())
                    };
                    assert!(members(open.to).iter().all(|id| members(open.from).contains(id)), "{open:?}");
                    moved += open.buckets.len();
                    (sharding.moves, sharding.moving) = (sharding.moves + 1, Some(open));
                }
                Some(Step::End) => sharding.end_move(primary),
                Some(Step::Delete(group)) => _ = shards.remove(&group),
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
            let (sharding, others) = (&Sharding { owners: vec![2; MAX_SHARDS], ..Sharding::default() }, vec![2]);
            Resharder {
                primary: 1,
                is_default: true,
                sharding,
                others,
                hosts: &hosts,
                shards: &shards,
                reports: &reports,
            }
            .next_step()
        };
        let using = |used| Host { used: used * MB, ..Host::default() };
        assert_eq!(step(using(300), 0), Some(Step::Place(2, vec![1, 2, 3, 4])));
        let waits = |why| Some(Step::Wait(format!("member 4 has no room for a replica of shard 2 {why}")));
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
    fn shards_get_equal_parts_and_no_bucket_moves_twice() {
        let (sharding, shards) = (&mut Sharding::default(), &mut BTreeMap::new());
        assert_eq!(reshard(sharding, shards, 4), (vec![32; 4], 128));
        assert_eq!(reshard(sharding, shards, 3), (vec![43, 43, 42], 32));
        assert_eq!(reshard(sharding, shards, 128), (vec![1; 128], 125));
        assert_eq!(reshard(sharding, shards, 1), (vec![128], 128));
        assert!(shards.is_empty() && sharding.owners.is_empty());
    }
}
