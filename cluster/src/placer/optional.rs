//! Rules 2 to 4 of the placer, which improve a placement that works: they spread replicas over zones, relieve full
//! members, and even out bytes and leaders.
//!
//! Invariant: no step breaks a rule of a higher priority. So rules 3 and 4 never crowd a zone more, and no rule moves a
//! replica to a member that it would make full.

use quorate_raft::{GroupId, MemberId, ReplicaRole};

use super::input::{EMPTY_REPLICA_BYTES, Host, HostKind, ShardState, is_damaged};
use super::{Crowding, FULL_PERCENT, Load, Placer, ReplicaMove};

/// A member may differ from the mean by this percentage.
const SPREAD_PERCENT: u64 = 20;
/// Maximum number of leaders that move in one round.
const MAX_TRANSFERS: usize = 16;

/// Something of which a member has a limited amount.
#[derive(Clone, Copy)]
enum Resource {
    Memory,
    Flash,
}

impl Resource {
    /// The name of the setting that limits it.
    fn setting(self) -> &'static str {
        match self {
            Self::Memory => "maxmemory",
            Self::Flash => "flash-max-bytes",
        }
    }

    fn used(self, load: &Load) -> u64 {
        match self {
            Self::Memory => load.memory,
            Self::Flash => load.flash,
        }
    }

    fn limit(self, host: &Host) -> u64 {
        match self {
            Self::Memory => host.memory_limit,
            Self::Flash => host.flash_limit,
        }
    }

    /// Returns whether a member frees some of the resource if it gives up a replica of this shard.
    fn is_used_by(self, shard: &ShardState) -> bool {
        match self {
            Self::Memory => true,
            Self::Flash => shard.flash_bytes() > 0,
        }
    }
}

/// A member, and one figure of its load. Sorts by that figure.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct MemberFigure {
    figure: u64,
    id: MemberId,
}

/// Two members whose loads differ, of which at least one is far from the mean.
struct Imbalance {
    /// The member with the higher load.
    from: MemberId,
    to: MemberId,
    difference: u64,
}

/// What the member that is to get a copy has of that shard.
#[derive(Clone, Copy)]
enum Target {
    Free,
    /// It has the witness, which another member could take.
    WithWitness,
}

/// A replica that a rule wants on another member.
struct Improvement {
    group: GroupId,
    from: MemberId,
    to: MemberId,
    why: String,
}

impl Placer<'_> {
    /// Rule 2: moves a replica out of a zone that has a majority of the shard's replicas.
    pub(super) fn spread_over_zones(&mut self, group: GroupId, shard: &ShardState) {
        if !self.may_move(group, shard) {
            return;
        }

        // Of the members in that zone, the one with the highest load gives up its replica.
        let is_in_majority = |id: &MemberId| {
            let Crowding { copies, witnesses } = self.crowding(shard, *id, None);
            copies + witnesses + 1 > shard.placed_votes() / 2
        };
        let crowded = shard.placed.iter().copied().filter(is_in_majority);
        let Some(from) = crowded.max_by_key(|id| self.loads[id].weight) else { return };

        let crowding = self.crowding(shard, from, None);
        let best_target = self
            .possible_targets(shard)
            .filter(|id| self.welcomes(*id, shard))
            .filter(|id| self.crowding(shard, *id, Some(from)) < crowding)
            .min_by_key(|id| (self.crowding(shard, *id, None), self.loads[id].weight));
        let Some(to) = best_target else { return };

        let zone = self.hosts[&from].zone.as_deref().unwrap_or_default();
        let why = format!("zone {zone} has a majority of its replicas");
        self.plan_improvement(Improvement { group, from, to, why });
    }

    /// Rule 3, and rule 4 for bytes. Each move changes the loads, so the search begins anew with rule 3.
    pub(super) fn even_out_replicas(&mut self) {
        while let Some(improvement) = self.find_improvement(Target::Free) {
            self.plan_improvement(improvement);
        }
        self.make_way_for_copy();
    }

    /// Moves one witness away from a member that should get a copy of its shard. A later round moves that copy.
    fn make_way_for_copy(&mut self) {
        let has_witness = self.shards.values().any(|shard| shard.witness.is_some());
        let is_moving = self.shards.values().any(|shard| shard.leader.is_some() && !shard.leaving.is_empty());
        if !has_witness || is_moving || !self.plan.moves.is_empty() {
            return;
        }

        if let Some(Improvement { group, to: from, why, .. }) = self.find_improvement(Target::WithWitness) {
            let to = self.equal_place_for_witness(&self.shards[&group]);
            self.plan_witness_move(group, Some(from), to, why);
        }
    }

    fn find_improvement(&self, target: Target) -> Option<Improvement> {
        self.find_relief(Resource::Memory, target)
            .or_else(|| self.find_relief(Resource::Flash, target))
            .or_else(|| self.find_balancing_move(target))
    }

    /// Rule 4 for leaders.
    pub(super) fn even_out_leaders(&mut self) {
        while self.plan.leaders.len() < MAX_TRANSFERS {
            let imbalances = self.imbalances(|load| load.leaders);
            let transfer = imbalances.iter().find_map(|pair| Some((self.leadership_to_transfer(pair)?, pair)));
            let Some((group, pair)) = transfer else { return };

            self.change_load(pair.from, |load| load.leaders -= 1);
            self.change_load(pair.to, |load| load.leaders += 1);
            self.plan.leaders.insert(group, pair.to);
        }
    }

    fn plan_improvement(&mut self, improvement: Improvement) {
        let Improvement { group, from, to, why } = improvement;
        self.plan_move(group, ReplicaMove { from: Some(from), to: Some(to), role: ReplicaRole::Voter, why });
    }

    /// Finds a replica that can leave a member that is too near to a limit. It goes to the emptiest member that can
    /// take it.
    fn find_relief(&self, resource: Resource, target: Target) -> Option<Improvement> {
        let members = self.members_by(|load| resource.used(load));
        let is_full = |member: &&MemberFigure| {
            let mark = resource.limit(&self.hosts[&member.id]) / 100 * FULL_PERCENT;
            mark > 0 && member.figure > mark
        };

        for from in members.iter().filter(is_full).map(|member| member.id) {
            for to in members.iter().map(|member| member.id) {
                if let Some(group) = self.largest_movable(from, to, target, |shard| resource.is_used_by(shard)) {
                    let why = format!("member {from} uses more than {FULL_PERCENT} % of its {}", resource.setting());
                    return Some(Improvement { group, from, to, why });
                }
            }
        }
        None
    }

    /// Finds a replica whose move narrows the difference between the bytes of two members.
    fn find_balancing_move(&self, target: Target) -> Option<Improvement> {
        for Imbalance { from, to, difference } in self.imbalances(|load| load.weight) {
            // No shard could move, so skip the search.
            if self.is_busy_copying(to) || difference <= EMPTY_REPLICA_BYTES {
                continue;
            }

            // A move shifts the difference by twice the weight. With this bound, the gap narrows by the weight at
            // least.
            let is_worth_moving = |shard: &ShardState| shard.weight() / 2 * 3 < difference;
            if let Some(group) = self.largest_movable(from, to, target, is_worth_moving) {
                return Some(Improvement {
                    group,
                    from,
                    to,
                    why: format!("member {from} holds more than member {to}"),
                });
            }
        }
        None
    }

    /// Finds a shard whose leadership can pass between two members that lead different numbers of shards.
    fn leadership_to_transfer(&self, pair: &Imbalance) -> Option<GroupId> {
        // A difference of one would only change sides.
        if pair.difference <= 1 {
            return None;
        }

        // `leader-priority` comes before the balance, and a member with priority 0 should not lead.
        let least_priority = self.hosts[&pair.from].leader_priority.max(1);
        if self.hosts[&pair.to].leader_priority < least_priority {
            return None;
        }

        let may_pass = |(group, shard): &(&GroupId, &ShardState)| {
            shard.leader == Some(pair.from)
                && shard.placed.contains(&pair.to)
                && self.may_move(**group, shard)
                && !self.plan.leaders.contains_key(*group)
        };
        self.shards.iter().find(may_pass).map(|(group, _)| *group)
    }

    /// Returns the largest suitable shard that can go from one member to another without crowding a zone more.
    fn largest_movable(
        &self,
        from: MemberId,
        to: MemberId,
        target: Target,
        is_suitable: impl Fn(&ShardState) -> bool,
    ) -> Option<GroupId> {
        let fits_target = |shard: &ShardState| match target {
            Target::Free => !shard.has_copy_on(to) && shard.witness != Some(to),
            // The copy must still be able to move once the witness has.
            Target::WithWitness if shard.witness == Some(to) => {
                self.equal_place_for_witness(shard).is_some_and(|next| {
                    let moved = ShardState { witness: Some(next), ..shard.clone() };
                    self.crowding(&moved, to, Some(from)) <= self.crowding(&moved, from, None)
                })
            }
            Target::WithWitness => false,
        };
        let may_go = |(group, shard): &(&GroupId, &ShardState)| {
            shard.placed.contains(&from)
                && fits_target(shard)
                && is_suitable(shard)
                && self.may_move(**group, shard)
                && self.welcomes(to, shard)
                && self.crowding(shard, to, Some(from)) <= self.crowding(shard, from, None)
        };
        self.shards.iter().filter(may_go).max_by_key(|(_, shard)| shard.bytes).map(|(group, _)| *group)
    }

    /// Returns whether rules 2 to 4 may touch a shard.
    pub(super) fn may_move(&self, group: GroupId, shard: &ShardState) -> bool {
        let has_damage = shard.placed.iter().any(|id| is_damaged(self.hosts, group, *id));
        let is_in_plan = self.plan.moves.contains_key(&group) || self.plan.stuck.contains_key(&group);
        shard.is_settled() && !shard.is_pinned && !has_damage && !is_in_plan
    }

    /// Returns whether a member can take a replica that need not move.
    fn welcomes(&self, id: MemberId, shard: &ShardState) -> bool {
        self.hosts[&id].is_up_and_stays() && !self.is_busy_copying(id) && self.has_room(id, shard, FULL_PERCENT)
    }

    /// Returns the voters that are up and stay, ordered by a figure of their loads, the lowest first.
    fn members_by(&self, figure_of: impl Fn(&Load) -> u64) -> Vec<MemberFigure> {
        let staying = self.hosts.iter().filter(|(_, host)| host.kind == HostKind::Voter && host.is_up_and_stays());
        let mut members: Vec<_> =
            staying.map(|(id, _)| MemberFigure { figure: figure_of(&self.loads[id]), id: *id }).collect();
        members.sort_unstable();
        members
    }

    /// Returns the imbalances in a figure of the loads. They begin with the highest member, paired with the lowest.
    fn imbalances(&self, figure_of: impl Fn(&Load) -> u64) -> Vec<Imbalance> {
        let members = self.members_by(figure_of);

        // The comparison with the mean is multiplied out, so that no division rounds.
        let total: u128 = members.iter().map(|member| u128::from(member.figure)).sum();
        let count = members.len() as u128;
        let is_far_from_mean = |member: &MemberFigure| {
            (u128::from(member.figure) * count).abs_diff(total) * 100 > total * u128::from(SPREAD_PERCENT)
        };

        let mut imbalances = Vec::new();
        for high in members.iter().rev() {
            for low in &members {
                if high.figure > low.figure && (is_far_from_mean(high) || is_far_from_mean(low)) {
                    imbalances.push(Imbalance { from: high.id, to: low.id, difference: high.figure - low.figure });
                }
            }
        }
        imbalances
    }
}
