//! Checks what each entry must preserve, in builds with debug assertions. The checks of single changes stand beside
//! those changes.
//!
//! Only an entry that breaks an invariant fails a check. A state that has broken it before may have come from a file or
//! a peer. No check visits keys.

use crate::base::buckets::Buckets;
use crate::base::level::{self, Level};
use crate::base::time::ShardTime;
use crate::state::view::View;

/// What the checks know about a state.
pub(super) struct Facts {
    is_created: bool,
    revision: u64,
    time: ShardTime,
    level: Level,
    /// The buckets of other shards in which this one has keys, at a level that forbids that.
    foreign_keys: Buckets,
    /// Whether a lock covers a slot of another shard.
    has_foreign_lock: bool,
    /// The first database without keys that still counts bytes or TTLs.
    miscounted_db: Option<usize>,
}

impl Facts {
    pub(super) fn of(view: &View) -> Self {
        let foreign = !view.layout.buckets;
        let filled = || view.dbs.iter().fold(0, |all, slots| all | slots.filled_buckets());
        let must_own_keys = view.layout.is_sharded() && view.level >= level::ONLY_OWN_KEYS;
        let miscounted_db =
            view.dbs.iter().position(|slots| slots.len() == 0 && (slots.stored_bytes() > 0 || slots.expires() > 0));

        Self {
            is_created: view.is_created(),
            revision: view.revision,
            time: view.time(),
            level: view.level,
            foreign_keys: if must_own_keys { filled() & foreign } else { 0 },
            has_foreign_lock: view.locks.has_slots_in(foreign),
            miscounted_db,
        }
    }

    /// Compares the state after an entry with these facts from before it.
    pub(super) fn check_entry(&self, view: &View) {
        // The first step of a further shard replaces its level and its layout.
        if !self.is_created {
            return;
        }
        let after = Self::of(view);

        debug_assert!(
            after.revision >= self.revision,
            "invariant: an entry never lowers the revision ({} to {})",
            self.revision,
            after.revision
        );
        debug_assert!(
            after.time >= self.time,
            "invariant: a shard's time never goes back within an era ({:?} to {:?})",
            self.time,
            after.time
        );
        debug_assert!(
            after.level >= self.level,
            "invariant: the feature level never falls ({} to {})",
            self.level,
            after.level
        );
        debug_assert!(
            self.foreign_keys != 0 || after.foreign_keys == 0,
            "invariant: between entries, a shard has keys only in its own buckets (others: {:#x})",
            after.foreign_keys
        );
        debug_assert!(
            self.has_foreign_lock || !after.has_foreign_lock,
            "invariant: a shard owns each slot that it has locked"
        );
        debug_assert!(
            self.miscounted_db.is_some() || after.miscounted_db.is_none(),
            "invariant: a database without keys counts no bytes and no TTLs (database {:?})",
            after.miscounted_db
        );
    }
}
