//! Makes the state of a tenant with one shard from the views of a tenant with several, such as those of a backup.
//!
//! No log entry does this. The result has no locks, no move and no outbox, because those concern shards that no longer
//! exist.

use crate::base::error::Corrupt;
use crate::keyspace::Keyspace;
use crate::keyspace::shards::bucket_keys::ShardClocks;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::view::View;

const MISMATCH: Corrupt = Corrupt::Bytes { what: "backup", why: "the shards of a tenant do not fit together" };

impl Keyspace {
    /// Makes the state of a tenant with one shard from views of all its groups, the first group first. They must have
    /// been taken under one lock of all buckets. Visits all keys.
    ///
    /// # Errors
    /// Unless each bucket is in exactly one view.
    pub fn join(views: &[View]) -> Result<View, Corrupt> {
        let (primary, others) = views.split_first().ok_or(MISMATCH)?;
        if !primary.layout.is_home {
            return Err(MISMATCH);
        }

        let mut joined = KeyspaceState::detached_from_shards(primary);
        for view in others {
            let overlaps = view.layout.buckets & joined.layout.buckets != 0;
            if overlaps || !places_keys_alike(view, primary) {
                return Err(MISMATCH);
            }
            joined.add_shard(view)?;
        }

        let lacks_buckets = joined.layout.is_sharded();
        if lacks_buckets {
            return Err(MISMATCH);
        }
        Ok(joined.into_only_shard(primary))
    }

    /// Makes the state of a tenant that has only the keys of this one shard. Visits all keys.
    #[doc(hidden)]
    #[must_use]
    pub fn alone(shard: &View) -> View {
        KeyspaceState::detached_from_shards(shard).into_only_shard(shard)
    }
}

/// Whether the primary shard would find the keys of `shard` where they are.
fn places_keys_alike(shard: &View, primary: &View) -> bool {
    // A shard without buckets gets new colocation rules only with its next buckets.
    let has_same_rules = shard.layout.buckets == 0 || shard.colocation == primary.colocation;
    has_same_rules && shard.hasher.seed() == primary.hasher.seed() && shard.databases() == primary.databases()
}

impl KeyspaceState {
    /// The state of a shard without what it holds for other shards.
    fn detached_from_shards(shard: &View) -> Self {
        let mut state = Self::of(shard);
        state.drop_foreign_keys();
        state.view.events.take_buckets(!shard.layout.buckets, state.view.revision);
        state.tallies = Default::default();
        state.close_outbox();
        state
    }

    /// Takes over all buckets of another shard.
    fn add_shard(&mut self, view: &View) -> Result<(), Corrupt> {
        let mut shard = Self::of(view);

        // Only keys are taken over. So elements that were popped for clients who do not have them yet go back first.
        for owner in shard.waiters.owners().collect::<Vec<_>>() {
            shard.run_close(owner.id, owner.epoch)?;
        }

        let moved = shard.take_buckets(view.layout.buckets);
        self.put_buckets(view.layout.buckets, ShardClocks::of(&shard.view), moved);
        self.view.events.put_buckets(shard.events_in(view.layout.buckets), self.view.revision);
        self.minimums.adopt(view.layout.buckets, &view.minimums);
        Ok(())
    }

    /// Lets this state own all buckets. `origin` is the shard from which it began.
    fn into_only_shard(mut self, origin: &View) -> View {
        if origin.layout.is_sharded() {
            self.drop_sites();
        }

        View {
            layout: Default::default(),
            released: Default::default(),
            outgoing_shadows: Default::default(),
            lock_items: Default::default(),
            locks: Default::default(),
            ..self.view
        }
    }
}
