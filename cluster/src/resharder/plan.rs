//! A tenant's *plan*: the shard that should own each bucket, and the order in which the buckets get there.
//!
//! A plan may include shards that do not exist yet. So it names a shard by its *position* among the shards that stay,
//! and not by its group. A tenant has [`MAX_SHARDS`] buckets, because each shard needs one.

use quorate_raft::GroupId;
use quorate_shard::catalog::{MAX_SHARDS, TenantRecord};

/// Returns the group that owns a bucket now.
pub(super) fn owner_of(tenant: &TenantRecord, primary: GroupId, bucket: usize) -> GroupId {
    tenant.sharding.owners.get(bucket).copied().unwrap_or(primary)
}

/// Where a tenant's buckets are, and where they belong.
pub(super) struct BucketPlan {
    /// The group that owns each bucket now.
    owners: Vec<GroupId>,
    /// The group at each position, in ascending order; `None` for a shard that does not exist yet.
    kept: Vec<Option<GroupId>>,
    /// The position of the shard that should own each bucket.
    positions: Vec<u8>,
}

/// Buckets that have the same owner, and belong to the same other shard.
pub(super) struct WantedMove {
    pub(super) from: GroupId,
    /// `None` if the target does not exist yet.
    pub(super) to: Option<GroupId>,
    pub(super) buckets: Vec<u8>,
}

/// The way of a bucket to its shard. Earlier fields weigh more, and the lowest route is taken first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    /// A shard gives before it takes, so that it does not grow beyond its final size.
    target_has_to_give: bool,
    target_position: u8,
    from: GroupId,
}

impl BucketPlan {
    /// Returns the catalog's plan if it has the wanted number of shards, and otherwise a plan with equal numbers of
    /// buckets. `others` are the tenant's groups besides the primary one, in ascending order.
    pub(super) fn of_tenant(tenant: &TenantRecord, primary: GroupId, others: &[GroupId]) -> Self {
        let owners: Vec<GroupId> = (0..MAX_SHARDS).map(|bucket| owner_of(tenant, primary, bucket)).collect();
        let kept = kept_groups(tenant, primary, others);

        let stored = &tenant.plan;
        let last_position = (kept.len() - 1) as u8;
        let is_stored_usable = stored.len() == MAX_SHARDS && stored.iter().max() == Some(&last_position);
        let positions = if is_stored_usable { stored.clone() } else { equal_parts(&owners, &kept) };

        Self { owners, kept, positions }
    }

    /// The plan in the form of [`TenantRecord::plan`].
    pub(super) fn positions(&self) -> &[u8] {
        &self.positions
    }

    /// Returns another plan for the same shards.
    pub(super) fn with_positions(&self, positions: Vec<u8>) -> Self {
        Self { owners: self.owners.clone(), kept: self.kept.clone(), positions }
    }

    /// Returns whether a group is one of the shards that stay.
    pub(super) fn keeps(&self, group: GroupId) -> bool {
        self.kept.contains(&Some(group))
    }

    /// Returns the buckets that have yet to reach their shard.
    pub(super) fn misplaced_buckets(&self) -> Vec<usize> {
        (0..MAX_SHARDS).filter(|bucket| self.target_of(*bucket) != Some(self.owners[*bucket])).collect()
    }

    /// Returns the buckets that should move next, or `None` if each bucket is in its shard.
    pub(super) fn next_move(&self) -> Option<WantedMove> {
        let misplaced = self.misplaced_buckets();
        let sources: Vec<GroupId> = misplaced.iter().map(|bucket| self.owners[*bucket]).collect();
        let route_of = |bucket: usize| Route {
            target_has_to_give: self.target_of(bucket).is_some_and(|target| sources.contains(&target)),
            target_position: self.positions[bucket],
            from: self.owners[bucket],
        };

        let first = misplaced.iter().copied().map(route_of).min()?;
        let on_route = misplaced.iter().copied().filter(|bucket| route_of(*bucket) == first);
        Some(WantedMove {
            from: first.from,
            to: self.kept[usize::from(first.target_position)],
            buckets: on_route.map(|bucket| bucket as u8).collect(),
        })
    }

    /// Returns the group that should own a bucket, if it exists.
    fn target_of(&self, bucket: usize) -> Option<GroupId> {
        self.kept[usize::from(self.positions[bucket])]
    }
}

/// Chooses the groups that stay, one for each wanted shard. See [`BucketPlan::kept`].
fn kept_groups(tenant: &TenantRecord, primary: GroupId, others: &[GroupId]) -> Vec<Option<GroupId>> {
    // A plan gives the primary group either all buckets, or none.
    let wanted = tenant.sharding.wanted.clamp(1, MAX_SHARDS);
    let mut groups = if wanted == 1 { vec![primary] } else { others.to_vec() };

    // If there are too many groups, those without buckets go first.
    groups.sort_by_cached_key(|group| !tenant.sharding.owners.contains(group));
    groups.truncate(wanted);
    groups.sort_unstable();

    (0..wanted).map(|position| groups.get(position).copied()).collect()
}

/// Gives each position about the same number of buckets, and moves as few as possible.
fn equal_parts(owners: &[GroupId], kept: &[Option<GroupId>]) -> Vec<u8> {
    let shards = kept.len();
    let share = |position: usize| MAX_SHARDS / shards + usize::from(position < MAX_SHARDS % shards);
    let mut room: Vec<usize> = (0..shards).map(share).collect();

    // A shard that stays keeps its first buckets, so that shards own few ranges of slots.
    let mut positions = vec![0; MAX_SHARDS];
    let mut leaving = Vec::new();
    for (bucket, owner) in owners.iter().enumerate() {
        match kept.iter().position(|group| *group == Some(*owner)) {
            Some(position) if room[position] > 0 => {
                positions[bucket] = position as u8;
                room[position] -= 1;
            }
            _ => leaving.push(bucket),
        }
    }

    // The other buckets fill the remaining room. Those of one owner stay together, which needs the fewest moves.
    leaving.sort_by_key(|bucket| owners[*bucket]);
    let free_places = (0..shards).flat_map(|position| std::iter::repeat_n(position, room[position]));
    for (bucket, position) in leaving.into_iter().zip(free_places) {
        positions[bucket] = position as u8;
    }
    positions
}
