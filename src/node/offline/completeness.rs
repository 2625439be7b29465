//! Checks that the replicas that a recovery has chosen hold all of a tenant's keys, and explains what is missing
//! otherwise.
//!
//! A tenant's slots are grouped into 128 *buckets*, and each shard's *layout* says which of them it owns. In a *move*,
//! the source releases buckets but keeps their keys, the target adopts them, and the source then drops the keys. Moves
//! are numbered, and the catalog has at most one open move for a tenant. In the catalog, `moves` is the number of the
//! last move that has begun. In a layout, it is the number of the last move in which that shard has released or adopted
//! buckets.
//!
//! The catalog and each shard have their own logs, so the chosen replicas may end on different sides of a move. A
//! bucket may then be in two shards, or in none.

use quorate_keyspace::{ALL_BUCKETS, Buckets, Layout};
use quorate_raft::GroupId;
use quorate_shard::catalog::{DEFAULT_TENANT, TenantRecord};

use super::choice::Recovery;

impl Recovery {
    /// Whether each bucket of a tenant is in exactly one of its chosen replicas.
    pub(super) fn is_complete(&self, primary: GroupId, tenant: &TenantRecord) -> bool {
        let last_move = tenant.sharding.moves;
        let open_move = tenant.sharding.moving.as_ref();

        // These two groups are needed even without buckets: one has the tenant's metadata, and the other has to finish
        // the move.
        let has_primary = self.chosen(primary).is_some();
        let has_move_source = open_move.is_none_or(|open_move| self.chosen(open_move.from).is_some());
        if !has_primary || !has_move_source {
            return false;
        }

        let awaits_adoption = open_move.is_some_and(|open_move| {
            self.layout_in_use(open_move.to, primary).is_none_or(|target| target.moves < last_move)
        });
        let buckets_of = |id: GroupId| {
            let Some(layout) = self.layout_in_use(id, primary) else { return 0 };
            // The new cluster could not finish a move that its catalog does not know, so such a shard counts as
            // missing.
            if layout.moves > last_move {
                return 0;
            }

            // Released buckets count for the source until the target has adopted them.
            match layout.released() {
                Some(released) if awaits_adoption && released.number == last_move => layout.buckets | released.buckets,
                _ => layout.buckets,
            }
        };
        has_each_bucket_once(self.groups_of(primary).into_iter().map(buckets_of))
    }

    /// The layout of a group's chosen replica. `None` also for a new shard before its first entry, whose blank state
    /// claims all buckets. For the primary group that claim is right, because a tenant begins with all buckets there.
    fn layout_in_use(&self, id: GroupId, primary: GroupId) -> Option<Layout> {
        let outline = &self.chosen(id)?.outline;
        let is_in_use = id == primary || outline.is_created();
        is_in_use.then_some(outline.layout())
    }

    /// The error for a tenant that is not complete. It has a line for each shard for which another directory could
    /// help.
    pub(super) fn describe_incomplete(&self, primary: GroupId, tenant: &TenantRecord) -> String {
        let name = &tenant.name;
        let or_without =
            if name == DEFAULT_TENANT { String::new() } else { format!(" leave it out with --without {name},") };
        let mut text = format!(
            "the directories have only a part of the tenant {name}; nothing was changed: add the directories of other members \
             with --dir,{or_without} or restore a backup"
        );

        // The buckets that the catalog expects in each shard. The primary group and both sides of a move matter even if
        // they own none.
        let moving = Vec::from_iter(tenant.sharding.moving.iter().flat_map(|open_move| [open_move.from, open_move.to]));
        let mut expected = tenant.sharding.buckets(primary);
        for id in moving.iter().chain([&primary]) {
            expected.entry(*id).or_default();
        }

        for (id, buckets) in expected {
            let problem = match self.chosen(id).map(|replica| replica.outline.layout()) {
                None => "is missing",
                Some(_) if moving.contains(&id) => "may lack its part of a move",
                Some(layout) if layout.moves > tenant.sharding.moves => "has a move that the catalog lacks",
                Some(layout) if layout.buckets != buckets => "lacks its part of a move",
                Some(_) => continue,
            };
            text += &format!("\n  shard {id} {problem}; it was on {}", self.holders_of(&[id]));
        }
        text
    }
}

/// Whether these sets of buckets do not overlap, and together are all buckets.
fn has_each_bucket_once(shards: impl IntoIterator<Item = Buckets>) -> bool {
    let mut seen: Buckets = 0;
    for buckets in shards {
        if seen & buckets != 0 {
            return false;
        }
        seen |= buckets;
    }
    seen == ALL_BUCKETS
}

#[cfg(test)]
mod tests {
    use super::{ALL_BUCKETS, has_each_bucket_once};

    #[test]
    fn shards_on_both_sides_of_a_move_are_not_whole() {
        assert!(has_each_bucket_once([ALL_BUCKETS]) && has_each_bucket_once([0, 0b11, !0b11]));
        assert!(!has_each_bucket_once([0b01, !0b11]) && !has_each_bucket_once([0b11, !0b01]));
    }
}
