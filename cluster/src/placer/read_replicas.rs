//! Rule 5 of the placer: each shard has its number of read replicas, on members without another replica of it.
//!
//! A shard is safe without its read replicas. So they come after all other rules, and one that has to go is dropped at
//! once; a later round adds its successor. They never move for the sake of the balance.

use quorate_raft::{GroupId, MemberId, ReplicaRole};

use super::input::{Health, HostKind, ShardState, is_damaged};
use super::{FULL_PERCENT, Placer, ReplicaMove};

/// How badly a member suits a read replica. Earlier fields weigh more. The lowest rank gets one, and the highest rank
/// gives one up.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ReadReplicaRank {
    is_unusable: bool,
    is_voter: bool,
    copies_in_zone: usize,
    weight: u64,
}

impl Placer<'_> {
    /// Plans the next change of a shard's read replicas, unless the plan changes one of its voters.
    pub(super) fn plan_read_replicas(&mut self, group: GroupId, shard: &ShardState) {
        if self.plan.moves.contains_key(&group) {
            return;
        }

        let role = ReplicaRole::ReadReplica;
        if let Some((from, why)) = self.read_replica_to_drop(group, shard) {
            self.plan_move(group, ReplicaMove { from: Some(from), to: None, role, why });
            return;
        }

        // The voters get their members and their copies first.
        let may_grow = shard.is_settled() && !shard.is_adopting;
        if shard.read_replicas.len() >= shard.wanted_read_replicas || !may_grow {
            return;
        }

        let why = describe_need(shard);
        match self.target_for_read_replica(group, shard) {
            Ok(to) => self.plan_move(group, ReplicaMove { from: None, to: Some(to), role, why }),
            Err(obstacle) => {
                self.plan.stuck.entry(group).or_insert_with(|| format!("{why}, but {obstacle}"));
            }
        }
    }

    /// Returns a member that has to give up its read replica, and the reason.
    fn read_replica_to_drop(&self, group: GroupId, shard: &ShardState) -> Option<(MemberId, String)> {
        let placed = || shard.read_replicas.iter().copied();
        let unfit = placed().find_map(|id| Some((id, format!("member {id} {}", self.why_unfit(group, shard, id)?))));
        if unfit.is_some() || shard.read_replicas.len() <= shard.wanted_read_replicas {
            return unfit;
        }

        let least_needed = placed().max_by_key(|id| self.read_replica_rank(group, shard, *id))?;
        Some((least_needed, describe_need(shard)))
    }

    /// Returns why a member cannot keep its read replica, in the words that follow "member 2".
    fn why_unfit(&self, group: GroupId, shard: &ShardState, id: MemberId) -> Option<&'static str> {
        let Some(host) = self.hosts.get(&id) else { return Some("was removed") };
        let is_lagging = shard.lagging_read_replicas.contains(&id);

        if host.health == Health::Lost {
            Some("has been silent for replace-after")
        } else if host.is_draining {
            Some("is drained")
        } else if host.has_refused_copy && is_lagging {
            Some("has no room on its disk")
        } else if shard.is_adopting && (is_lagging && !host.is_up() || is_damaged(self.hosts, group, id)) {
            // The source could not drop the buckets before this replica has them.
            Some("holds up a move of buckets with its read replica")
        } else {
            None
        }
    }

    /// Returns the best member for another read replica, or why there is none.
    fn target_for_read_replica(&self, group: GroupId, shard: &ShardState) -> Result<MemberId, String> {
        let is_free = |id: &MemberId| {
            let host = &self.hosts[id];
            let has_replica = shard.has_vote_on(*id) || shard.read_replicas.contains(id);
            host.kind != HostKind::Witness && !host.is_draining && !has_replica
        };
        let free: Vec<MemberId> = self.hosts.keys().copied().filter(is_free).collect();
        let up: Vec<MemberId> = free.iter().copied().filter(|id| self.hosts[id].is_up()).collect();

        let with_room = up.iter().copied().filter(|id| self.has_room(*id, shard, FULL_PERCENT));
        match with_room.min_by_key(|id| self.read_replica_rank(group, shard, *id)) {
            Some(to) if self.is_busy_copying(to) => Err(format!("member {to} receives other replicas first")),
            Some(to) => Ok(to),
            None if free.is_empty() => Err("all members have a replica or are drained".to_owned()),
            None if up.is_empty() => Err("no other member is up".to_owned()),
            None => Err("no other member has enough room".to_owned()),
        }
    }

    fn read_replica_rank(&self, group: GroupId, shard: &ShardState, id: MemberId) -> ReadReplicaRank {
        let host = &self.hosts[&id];
        let shares_zone = |other: &&MemberId| {
            **other != id && host.zone.is_some() && self.hosts.get(other).is_some_and(|other| other.zone == host.zone)
        };

        ReadReplicaRank {
            is_unusable: !host.is_up() || is_damaged(self.hosts, group, id),
            is_voter: host.kind != HostKind::Learner,
            copies_in_zone: shard.placed.iter().chain(&shard.read_replicas).filter(shares_zone).count(),
            weight: self.loads[&id].weight,
        }
    }
}

fn describe_need(shard: &ShardState) -> String {
    match shard.wanted_read_replicas {
        0 => "it needs no read replica".to_owned(),
        1 => "it needs 1 read replica".to_owned(),
        count => format!("it needs {count} read replicas"),
    }
}
