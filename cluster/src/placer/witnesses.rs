//! The part of rule 1 that concerns witnesses: a shard with an even number of copies has one, on a member without a
//! copy.
//!
//! That covers a tenant that asks for two or four copies, and one that asks for more than the cluster has members with
//! data. Witness members come first, so that the others stay free to replace a copy.
//!
//! A member has one replica of a shard at a time. So a shard survives no failure while a member exchanges its witness
//! for a copy, or the reverse. Invariant: the placer does that only to change the number of copies, and only if no
//! other member could take the new replica.

use quorate_raft::{GroupId, MemberId, ReplicaRole};

use super::input::{Health, HostKind, ShardState, is_damaged};
use super::{Crowding, FULL_PERCENT, Placer, ReplicaMove};

/// How badly a member suits a witness, whatever its health and its load are. The lowest rank wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WitnessRank {
    could_hold_copy: bool,
    crowding: Crowding,
}

impl Placer<'_> {
    /// Returns the number of witnesses that a shard should have.
    pub(crate) fn wanted_witnesses(&self, shard: &ShardState) -> usize {
        usize::from(self.expected_copies(shard).is_multiple_of(2))
    }

    /// Returns the number of copies that a shard will have in this cluster.
    fn expected_copies(&self, shard: &ShardState) -> usize {
        let hosts = self.hosts.values().filter(|host| host.kind == HostKind::Voter && !host.is_draining).count();
        shard.wanted.min(hosts.max(shard.placed.len()))
    }

    /// Plans the next change that a shard's witness needs, unless the plan changes one of its copies.
    pub(super) fn plan_witness(&mut self, group: GroupId, shard: &ShardState) {
        if self.plan.moves.contains_key(&group) {
            return;
        }

        // A new witness can vote only beside two copies.
        let can_use_witness = self.wanted_witnesses(shard) > 0 && shard.placed.len() >= 2;
        let Some(witness) = shard.witness else {
            if can_use_witness && self.witness_targets(shard).next().is_some() {
                self.plan_new_witness(group, shard, None, "it needs a witness".to_owned());
            }
            return;
        };

        match self.why_witness_must_go(shard, witness) {
            Some(why) if can_use_witness => self.plan_new_witness(group, shard, Some(witness), why),
            Some(why) => self.plan_witness_move(group, Some(witness), None, why),
            None => self.plan_end_of_witness(group, shard, witness),
        }
    }

    /// Returns whether a shard that has too many copies gets its witness before it gives one up. Then it survives a
    /// failure throughout.
    pub(super) fn gets_witness_first(&self, group: GroupId, shard: &ShardState) -> bool {
        let lacks_witness = shard.witness.is_none() && self.wanted_witnesses(shard) > 0;
        lacks_witness && self.are_copies_ready(group, shard) && self.best_witness(shard, &[]).is_some()
    }

    /// Moves a witness to a witness member, or to a zone with fewer replicas.
    pub(super) fn improve_witness(&mut self, group: GroupId, shard: &ShardState) {
        let Some(from) = shard.witness.filter(|_| self.may_move(group, shard)) else { return };
        let Some(to) = self.best_witness(shard, &[]) else { return };

        if self.witness_rank(shard, to) < self.witness_rank(shard, from) {
            self.plan_witness_move(group, Some(from), Some(to), format!("member {to} suits its witness better"));
        }
    }

    /// Returns a member that suits a shard's witness as well as the present one.
    pub(super) fn equal_place_for_witness(&self, shard: &ShardState) -> Option<MemberId> {
        let present = self.witness_rank(shard, shard.witness?);
        self.best_witness(shard, &[]).filter(|to| self.witness_rank(shard, *to) <= present)
    }

    /// Returns the best member for a new witness among those that are up, and not `excluded`.
    pub(crate) fn best_witness(&self, shard: &ShardState, excluded: &[MemberId]) -> Option<MemberId> {
        // A replica that is leaving may still be needed, and a witness would take its place at once.
        let is_free = |id: &MemberId| self.hosts[id].is_up() && !shard.leaving.contains(id) && !excluded.contains(id);
        let rank =
            |id: &MemberId| (self.witness_rank(shard, *id), shard.read_replicas.contains(id), self.loads[id].witnesses);
        self.witness_targets(shard).filter(is_free).min_by_key(rank)
    }

    /// Returns the witness of a new shard with these copies. If there is none yet, a later round adds it.
    pub(crate) fn witness_for_new_shard(&self, wanted: usize, copies: &[MemberId]) -> Option<MemberId> {
        let shard = ShardState { wanted: wanted.max(copies.len()), placed: copies.to_vec(), ..ShardState::default() };
        let can_use_witness = self.wanted_witnesses(&shard) > 0 && copies.len() >= 2;
        self.best_witness(&shard, &[]).filter(|_| can_use_witness)
    }

    pub(super) fn plan_witness_move(
        &mut self,
        group: GroupId,
        from: Option<MemberId>,
        to: Option<MemberId>,
        why: String,
    ) {
        self.plan_move(group, ReplicaMove { from, to, role: ReplicaRole::Witness, why });
    }

    fn why_witness_must_go(&self, shard: &ShardState, id: MemberId) -> Option<String> {
        let Some(host) = self.hosts.get(&id) else { return Some(format!("member {id} was removed")) };
        let votes = shard.voters.contains(&id);

        if host.health == Health::Lost {
            Some(format!("member {id} has been silent for replace-after"))
        } else if !votes && shard.placed.len() < 2 {
            Some("a witness needs two copies".to_owned())
        } else if !votes && !host.is_up() && shard.leaving.is_empty() {
            Some(format!("member {id} cannot take its witness"))
        } else if host.is_draining && shard.is_settled() {
            Some(format!("member {id} is drained"))
        } else {
            None
        }
    }

    /// Plans a witness in place of the one on `from`, or records why the shard has to wait.
    fn plan_new_witness(&mut self, group: GroupId, shard: &ShardState, from: Option<MemberId>, why: String) {
        let to = self.best_witness(shard, &[]);
        // A removed member never returns, so its witness leaves the placement even without a successor.
        let is_removed = from.is_some_and(|id| !self.hosts.contains_key(&id));
        let awaits_leaving_replica = self.witness_targets(shard).any(|id| shard.leaving.contains(&id));

        if to.is_some() || is_removed {
            self.plan_witness_move(group, from, to, why);
        } else if !awaits_leaving_replica {
            self.plan.stuck.entry(group).or_insert_with(|| format!("{why}, but no other member is up"));
        }
    }

    /// Drops a witness that its shard no longer needs, or exchanges it for a copy that no other member could take.
    fn plan_end_of_witness(&mut self, group: GroupId, shard: &ShardState, id: MemberId) {
        // Beside a single copy, the witness has the second disk for each write.
        if !shard.is_settled() || shard.placed.len() < 2 {
            return;
        }

        let lacks_copy = shard.placed.len() < self.expected_copies(shard);
        if !lacks_copy && self.wanted_witnesses(shard) == 0 {
            self.plan_witness_move(group, Some(id), None, "it needs no witness".to_owned());
            return;
        }

        let is_only_candidate =
            self.hosts[&id].kind == HostKind::Voter && self.possible_targets(shard).next().is_none();
        if !lacks_copy || !is_only_candidate {
            return;
        }

        let why = format!("it needs {} replicas", shard.wanted);
        if !self.hosts[&id].is_up() || !self.are_copies_ready(group, shard) {
            self.plan.stuck.insert(group, format!("{why}, but keeps its witness until all its replicas work"));
        } else if !self.has_room(id, shard, FULL_PERCENT) {
            self.plan.stuck.insert(group, format!("{why}, but no other member has enough room"));
        } else if !self.is_busy_copying(id) {
            self.plan_move(group, ReplicaMove { from: Some(id), to: Some(id), role: ReplicaRole::Voter, why });
        }
    }

    fn are_copies_ready(&self, group: GroupId, shard: &ShardState) -> bool {
        let is_up = |id: &MemberId| self.hosts.get(id).is_some_and(|host| host.is_up());
        shard.placed.iter().all(|id| is_up(id) && !is_damaged(self.hosts, group, *id))
    }

    /// Returns the members that could get a witness of a shard, now or later.
    fn witness_targets(&self, shard: &ShardState) -> impl Iterator<Item = MemberId> {
        let voters = self.hosts.iter().filter(|(_, host)| host.kind != HostKind::Learner && !host.is_draining);
        voters.map(|(id, _)| *id).filter(|id| !shard.has_vote_on(*id))
    }

    fn witness_rank(&self, shard: &ShardState, id: MemberId) -> WitnessRank {
        WitnessRank {
            could_hold_copy: self.hosts[&id].kind != HostKind::Witness,
            crowding: self.crowding(shard, id, shard.witness),
        }
    }
}
