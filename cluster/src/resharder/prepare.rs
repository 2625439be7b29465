//! Brings the two shards of a move onto the same members, and checks that those members have room.
//!
//! Invariant: a move begins only when each member with a copy of the target has a copy of the source. The exceptions
//! arise from drained members, and from one whose witness has nowhere else to go. Members without the source then fetch
//! the buckets from its leader, as read replicas do.

use quorate_common::metrics::process::format_size;
use quorate_raft::{GroupId, MemberId};
use quorate_shard::catalog::{MAX_SHARDS, Moving};

use super::plan::{WantedMove, owner_of};
use super::{MOVE_FULL_PERCENT, Resharder, ReshardingStep, WaitReason};
use crate::placer::{Host, Placer, ShardState, fits_within};

/// The allocator rounds sizes up, so data takes up to one of this many parts more than its estimate.
const ROUNDING_PARTS: u64 = 4;

/// The members that have a replica of a group.
enum Holders {
    /// Every member, as for the primary group of `default`.
    Everyone,
    /// These members, in ascending order.
    Only(Vec<MemberId>),
}

/// What it costs to copy a shard. Sizes count in whole megabytes, so that the number of buckets decides between small
/// shards.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CopyCost {
    megabytes: u64,
    buckets: usize,
}

impl Resharder<'_> {
    /// Returns the step that begins a move, or else the step that has to precede it.
    pub(super) fn prepare_move(&self, wanted: WantedMove) -> Result<ReshardingStep, WaitReason> {
        let WantedMove { from, to, buckets } = wanted;
        self.report_of(from)?.check_can_release()?;
        let source_holders = self.settled_holders(from)?;

        let Some(to) = to else {
            return Ok(match source_holders {
                Holders::Everyone => ReshardingStep::Create(None),
                Holders::Only(members) => ReshardingStep::Create(Some(members)),
            });
        };
        self.report_of(to)?;
        self.check_intact(to)?;
        let target_holders = self.settled_holders(to)?;

        let begin = ReshardingStep::Begin(Moving { from, to, buckets });
        match (source_holders, target_holders) {
            (Holders::Everyone, _) => Ok(begin),
            (Holders::Only(sources), Holders::Only(targets)) => {
                if includes_all(&sources, &targets) {
                    return Ok(begin);
                }

                let is_target_cheaper = self.copy_cost(to) <= self.copy_cost(from);
                let step =
                    if is_target_cheaper { self.place_step(to, sources) } else { self.place_step(from, targets) };
                Ok(step?.unwrap_or(begin))
            }
            // The shards of `default` merge into the meta group, which cannot move.
            (Holders::Only(sources), Holders::Everyone) => {
                let undrained: Vec<MemberId> =
                    self.voters().filter(|(_, host)| !host.is_draining).map(|(id, _)| *id).collect();
                self.check_all_up(&undrained)?;
                // A drained member gets no replica of the source, but it does get the buckets.
                self.check_room(self.voters().map(|(id, _)| id), from)?;

                if includes_all(&sources, &undrained) {
                    return Ok(begin);
                }
                Ok(self.place_step(from, undrained)?.unwrap_or(begin))
            }
        }
    }

    /// Checks that enough members could hold a shard of the wanted size, if they had nothing else.
    pub(crate) fn check_merge(&self) -> Result<(), String> {
        let wanted = self.tenant.sharding.wanted as u64;
        let present: Vec<&ShardState> = self.others.iter().filter_map(|group| self.shards.get(group)).collect();
        let per_merged_shard =
            |size_of: fn(&ShardState) -> u64| present.iter().copied().map(size_of).sum::<u64>() / wanted;
        let bytes = per_merged_shard(|shard| shard.bytes);
        let memory = per_merged_shard(ShardState::data_in_memory);
        let flash = per_merged_shard(ShardState::flash_bytes);

        // A member that holds as much already needs no room, even if it is a full cache.
        let held_by = |id: &MemberId| -> u64 {
            present.iter().filter(|shard| shard.placed.contains(id)).map(|shard| shard.bytes).sum()
        };
        let growing = self.voters().filter(|(id, _)| held_by(id) < bytes);
        let mut too_small = growing.filter_map(|(id, host)| why_too_small(*id, host, memory, flash));

        // Every member holds the only shard of `default`. Other shards can avoid the members that they do not need.
        let needs_every_member = self.is_default && wanted == 1;
        let spare_members =
            if needs_every_member { 0 } else { self.voters().count().saturating_sub(self.tenant.replicas) };
        match too_small.nth(spare_members) {
            Some(why) => Err(why),
            None => Ok(()),
        }
    }

    /// Returns the next step that brings the copies of a group onto these members. Returns `None` if that would give a
    /// drained member a copy, or if only the member with its witness is missing, and no other can take the witness.
    fn place_step(&self, group: GroupId, members: Vec<MemberId>) -> Result<Option<ReshardingStep>, WaitReason> {
        self.check_room(&members, group)?;
        let shard = &self.shards[&group];

        // The placer would move such a copy away again, without end.
        if members.iter().any(|id| self.hosts[id].is_draining && !shard.placed.contains(id)) {
            return Ok(None);
        }

        let Some(witness) = shard.witness.filter(|id| members.contains(id)) else {
            return Ok(Some(ReshardingStep::Place(group, members)));
        };

        // The shard would survive no failure if that member gave up the witness before another has it.
        if let Some(to) = Placer::new(self.hosts, self.shards).best_witness(shard, &members) {
            return Ok(Some(ReshardingStep::PlaceWitness(group, to)));
        }

        // The other copies move first, which may free a member. One of those that have to go stays for now.
        let mut next: Vec<MemberId> = members.iter().copied().filter(|id| *id != witness).collect();
        if includes_all(&shard.placed, &next) {
            return Ok(None);
        }
        next.extend(shard.placed.iter().find(|id| !members.contains(id)));
        Ok(Some(ReshardingStep::Place(group, next)))
    }

    /// Returns the members with a copy of a group, once all its voters are up and have caught up.
    fn settled_holders(&self, group: GroupId) -> Result<Holders, WaitReason> {
        let is_meta_group = self.is_default && group == self.primary;
        let shard = match self.shards.get(&group) {
            Some(shard) if !is_meta_group => shard,
            _ => return Ok(Holders::Everyone),
        };

        self.check_all_up(&shard.placed)?;
        self.check_all_up(shard.witness.as_slice())?;
        if !shard.is_settled() {
            return Err(format!("shard {group} copies its data to other members"));
        }

        let mut members = shard.placed.clone();
        members.sort_unstable();
        Ok(Holders::Only(members))
    }

    /// Checks that these members are up. A move would have to wait for any other before it ends.
    fn check_all_up(&self, members: &[MemberId]) -> Result<(), WaitReason> {
        for id in members {
            match self.hosts.get(id) {
                Some(host) if host.is_up() => {}
                Some(host) if host.is_disk_full => return Err(host.describe_trouble(*id)),
                _ => return Err(format!("member {id} is down, or has only just returned")),
            }
        }
        Ok(())
    }

    /// Checks that those of the members that lack a group's data have room for it.
    fn check_room<'a>(
        &self,
        members: impl IntoIterator<Item = &'a MemberId>,
        group: GroupId,
    ) -> Result<(), WaitReason> {
        let shard = &self.shards[&group];
        let placer = Placer::new(self.hosts, self.shards);

        for id in members.into_iter().filter(|id| !shard.has_copy_on(**id)) {
            let host = &self.hosts[id];
            let no_room = format!("member {id} has no room for a replica of shard {group}");
            if host.has_refused_copy {
                return Err(format!("{no_room} on its disk"));
            }

            // A tenant must not evict its own keys to make room for their move.
            let own_evictable = if self.is_default { host.memory_evictable } else { 0 };
            let rounding = shard.data_in_memory() / ROUNDING_PARTS;
            let memory = placer.memory_with(*id, shard) + rounding + own_evictable;
            if !fits_within(memory, host.memory_limit, MOVE_FULL_PERCENT) {
                return Err(format!("{no_room} below {MOVE_FULL_PERCENT} % of its maxmemory"));
            }

            if !placer.has_flash_for(*id, shard, MOVE_FULL_PERCENT) {
                return Err(format!("{no_room} below {MOVE_FULL_PERCENT} % of its flash-max-bytes"));
            }
        }
        Ok(())
    }

    /// Only a tenant that is balanced by size reports the sizes of its buckets. Otherwise they count as empty.
    fn copy_cost(&self, group: GroupId) -> CopyCost {
        let buckets: Vec<usize> =
            (0..MAX_SHARDS).filter(|bucket| owner_of(self.tenant, self.primary, *bucket) == group).collect();
        let bytes: u64 = self.bucket_sizes().map_or(0, |sizes| buckets.iter().map(|bucket| sizes[*bucket]).sum());
        CopyCost { megabytes: bytes >> 20, buckets: buckets.len() }
    }
}

fn includes_all(members: &[MemberId], required: &[MemberId]) -> bool {
    required.iter().all(|id| members.contains(id))
}

/// Returns why a member could not hold a shard that takes this memory and this flash, if it could not.
fn why_too_small(id: MemberId, host: &Host, memory: u64, flash: u64) -> Option<String> {
    let exceeds = |bytes: u64, setting: &str| {
        format!("a shard would take {}, over {MOVE_FULL_PERCENT} % of the {setting} of member {id}", format_size(bytes))
    };

    if !fits_within(memory, host.memory_limit, MOVE_FULL_PERCENT) {
        Some(exceeds(memory, "maxmemory"))
    } else if !fits_within(flash, host.flash_limit, MOVE_FULL_PERCENT) {
        Some(exceeds(flash, "flash-max-bytes"))
    } else {
        None
    }
}
