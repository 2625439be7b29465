//! Rule 1 of the placer: each shard has its number of copies, and none on a member that is lost, drained or removed.
//!
//! The placer first finds the shard's most pressing [`Defect`], and then a member that can mend it. If there is no such
//! member, the plan says why the shard is stuck. Among the members in the best zones, one with a read replica comes
//! first, because its promotion copies no data.

use quorate_raft::{GroupId, MemberId, ReplicaRole};

use super::input::{Health, ShardState, is_damaged};
use super::{Crowding, FULL_PERCENT, Placer, ReplicaMove};

/// A way in which a shard's placement breaks rule 1.
#[derive(Clone, Copy)]
enum Defect {
    /// This member has a replica, but is no voter of the cluster any more.
    Removed(MemberId),
    /// This member has a replica, and has been silent for `replace-after`.
    Lost(MemberId),
    /// This member should copy the shard, but has no room on its disk.
    CopyRefused(MemberId),
    /// This member should copy the shard, but is down.
    CopyStalled(MemberId),
    /// The shard has too few replicas.
    TooFew,
    /// This member has a replica, and is drained.
    Drained(MemberId),
    /// The shard has too many replicas, and misses the one on this member least.
    TooMany(MemberId),
}

impl Defect {
    /// The member that has to give up its replica.
    fn member(self) -> Option<MemberId> {
        match self {
            Self::Removed(id)
            | Self::Lost(id)
            | Self::CopyRefused(id)
            | Self::CopyStalled(id)
            | Self::Drained(id)
            | Self::TooMany(id) => Some(id),
            Self::TooFew => None,
        }
    }

    /// Returns whether the shard lacks a working replica. That is worse than a crowded zone or member, so any member
    /// that is up and has room will do. A drain can wait for a better one.
    fn is_urgent(self) -> bool {
        !matches!(self, Self::Drained(_) | Self::TooMany(_))
    }

    fn describe(self, shard: &ShardState) -> String {
        match self {
            Self::Removed(id) => format!("member {id} was removed"),
            Self::Lost(id) => format!("member {id} has been silent for replace-after"),
            Self::CopyRefused(id) => format!("member {id} has no room on its disk"),
            Self::CopyStalled(id) => format!("member {id} cannot take its copy"),
            Self::Drained(id) => format!("member {id} is drained"),
            Self::TooFew | Self::TooMany(_) => format!("it needs {} replicas", shard.wanted),
        }
    }
}

/// How the placer mends a defect.
enum Remedy {
    /// This member gets a replica.
    CopyTo(MemberId),
    /// The shard gives up a replica, and gets no other.
    DropReplica,
    /// No member can take a replica now, for this reason.
    Stuck(String),
}

/// How badly a member suits a replica. Earlier fields weigh more, and the lowest rank wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TargetRank {
    is_source: bool,
    crowding: Crowding,
    is_down: bool,
    needs_copy: bool,
    is_full: bool,
    weight: u64,
}

/// How easily a shard can spare a replica. Earlier fields weigh more, and the highest rank goes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SurplusRank {
    is_damaged: bool,
    is_down: bool,
    crowding: Crowding,
    is_follower: bool,
    weight: u64,
}

impl Placer<'_> {
    /// Plans the move that rule 1 demands of a shard, or records why the shard has to wait.
    pub(super) fn plan_required_move(&mut self, group: GroupId, shard: &ShardState) {
        let Some(defect) = self.find_defect(group, shard) else {
            if !shard.is_settled() {
                self.note_wait_for_repair(group, shard);
            }
            return;
        };

        let from = defect.member();
        let why = defect.describe(shard);
        let role = ReplicaRole::Voter;
        match self.find_remedy(group, shard, defect) {
            Remedy::CopyTo(to) => self.plan_move(group, ReplicaMove { from, to: Some(to), role, why }),
            Remedy::DropReplica => self.plan_move(group, ReplicaMove { from, to: None, role, why }),
            Remedy::Stuck(obstacle) => {
                self.plan.stuck.insert(group, format!("{why}, but {obstacle}"));
            }
        }
    }

    /// Returns the most pressing defect that the placer should act on now.
    fn find_defect(&self, group: GroupId, shard: &ShardState) -> Option<Defect> {
        // The urgent defects do not wait for a running move.
        let placed = || shard.placed.iter().copied();
        if let Some(gone) = placed().find_map(|id| self.gone_member(id)) {
            return Some(gone);
        }
        if let Some(failed) = placed().find_map(|id| self.failed_copy(shard, id)) {
            return Some(failed);
        }
        // A witness beside a single copy looks like a group that survives a failure, so operators must hear of it.
        let is_single_copy = shard.placed.len() == 1 && shard.witness.is_some_and(|id| shard.voters.contains(&id));
        let can_grow = self.possible_targets(shard).next().is_some();
        if shard.placed.len() < shard.wanted && (can_grow || is_single_copy) {
            return Some(Defect::TooFew);
        }

        // The running move may be waiting for a damaged replica. So such a replica leaves a drained member first, and
        // does not wait for that move.
        let drained = || placed().filter(|id| self.hosts[id].is_draining);
        if let Some(id) = drained().find(|id| is_damaged(self.hosts, group, *id)) {
            return Some(Defect::Drained(id));
        }
        if !shard.is_settled() {
            return None;
        }

        if let Some(id) = drained().next() {
            return Some(Defect::Drained(id));
        }
        if shard.placed.len() > shard.wanted && !self.gets_witness_first(group, shard) {
            return self.least_needed_replica(group, shard).map(Defect::TooMany);
        }
        None
    }

    /// Returns the defect of a replica on this member, if the member will not return.
    fn gone_member(&self, id: MemberId) -> Option<Defect> {
        match self.hosts.get(&id) {
            None => Some(Defect::Removed(id)),
            Some(host) if host.health == Health::Lost => Some(Defect::Lost(id)),
            Some(_) => None,
        }
    }

    /// Returns the defect of a placed member that should copy the shard, and cannot.
    fn failed_copy(&self, shard: &ShardState, id: MemberId) -> Option<Defect> {
        if shard.voters.contains(&id) {
            return None;
        }

        let host = self.hosts.get(&id)?;
        if host.has_refused_copy {
            return Some(Defect::CopyRefused(id));
        }

        // While the source of the move remains, the shard lacks no replica, and can wait for the member to return.
        let has_source = shard.leaving.iter().any(|other| self.is_source(shard, *other));
        (host.health == Health::Down && !has_source).then_some(Defect::CopyStalled(id))
    }

    /// Returns whether a member is the *source* of the shard's running move: its replica is leaving, but stays until
    /// the successor votes.
    fn is_source(&self, shard: &ShardState, id: MemberId) -> bool {
        shard.leaving.contains(&id) && !shard.leaving_witnesses.contains(&id) && self.gone_member(id).is_none()
    }

    fn least_needed_replica(&self, group: GroupId, shard: &ShardState) -> Option<MemberId> {
        shard.placed.iter().copied().max_by_key(|id| SurplusRank {
            is_damaged: is_damaged(self.hosts, group, *id),
            is_down: !self.hosts[id].is_up(),
            crowding: self.crowding(shard, *id, None),
            is_follower: Some(*id) != shard.leader,
            weight: self.loads[id].weight,
        })
    }

    fn find_remedy(&self, group: GroupId, shard: &ShardState, defect: Defect) -> Remedy {
        if shard.placed.len() > shard.wanted {
            return Remedy::DropReplica;
        }

        match self.best_target(group, shard, defect) {
            Some(to) if !self.hosts[&to].is_up() => Remedy::Stuck(self.hosts[&to].describe_trouble(to)),
            Some(to) if shard.read_replicas.contains(&to) => Remedy::CopyTo(to),
            Some(to) if self.is_busy_copying(to) => Remedy::Stuck(format!("member {to} receives other replicas first")),
            Some(to) => Remedy::CopyTo(to),
            // A removed member never returns, so its replica leaves the placement even without a successor.
            None if matches!(defect, Defect::Removed(_)) => Remedy::DropReplica,
            None => Remedy::Stuck(self.why_no_target(shard, defect)),
        }
    }

    /// Returns the best member for the replica that mends a defect. Unless the defect is urgent, that member may be
    /// down.
    fn best_target(&self, group: GroupId, shard: &ShardState, defect: Defect) -> Option<MemberId> {
        let percent = if defect.is_urgent() { 100 } else { FULL_PERCENT };
        // Placing a replica on a source would delete its present one first. That is only worth it if a member is gone.
        // A group refuses it if that would leave its witness with a single copy.
        let needs_source = shard.witness.is_some() && shard.wanted <= 2;
        let may_use_source = matches!(defect, Defect::Removed(_) | Defect::Lost(_)) && !needs_source;

        self.possible_targets(shard)
            .filter(|id| self.is_healthy_enough(*id, defect))
            .filter(|id| may_use_source || !self.is_source(shard, *id))
            .filter(|id| self.has_room(*id, shard, percent))
            // A read replica without its data could not vote, and may lack the memory for a repair.
            .filter(|id| !(shard.read_replicas.contains(id) && is_damaged(self.hosts, group, *id)))
            .min_by_key(|id| TargetRank {
                is_source: self.is_source(shard, *id),
                crowding: self.crowding(shard, *id, defect.member()),
                is_down: !self.hosts[id].is_up(),
                needs_copy: !shard.read_replicas.contains(id),
                is_full: !self.has_room(*id, shard, FULL_PERCENT),
                weight: self.loads[id].weight,
            })
    }

    /// Returns whether a member's health lets it be chosen to mend a defect.
    fn is_healthy_enough(&self, id: MemberId, defect: Defect) -> bool {
        match self.hosts[&id].health {
            Health::Up => true,
            Health::Down => !defect.is_urgent(),
            Health::Lost => false,
        }
    }

    /// Explains to operators why [`Self::best_target`] has found no member.
    fn why_no_target(&self, shard: &ShardState, defect: Defect) -> String {
        if self.possible_targets(shard).any(|id| self.is_healthy_enough(id, defect)) {
            return "no other member has enough room".to_owned();
        }

        match self.possible_targets(shard).find(|id| self.hosts[id].is_disk_full) {
            Some(id) => self.hosts[&id].describe_trouble(id),
            None if shard.witness.is_some() && self.possible_targets(shard).next().is_none() => {
                "no other member can hold a copy: add one".to_owned()
            }
            None => "no other member is up".to_owned(),
        }
    }

    /// Records that a move waits, if only damaged replicas keep it from ending. The shard's leader decides that
    /// (`raft/src/group/holders.rs`).
    fn note_wait_for_repair(&mut self, group: GroupId, shard: &ShardState) {
        let has_damage = |id: MemberId| is_damaged(self.hosts, group, id);
        let is_copying = shard.placed.iter().any(|id| !has_damage(*id) && !shard.voters.contains(id));
        if is_copying {
            return;
        }

        if let Some(id) = shard.placed.iter().find(|id| has_damage(**id)) {
            self.plan.stuck.insert(group, format!("the replica on member {id} is damaged or unloaded"));
        }
    }
}
