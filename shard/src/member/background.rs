//! Counts the background work that a member has yet to finish. Its figures of memory and disk change until that has
//! ended.
//!
//! The counts come from local state only, so no idle shard wakes up. They leave out work that waits for a timer, such
//! as the next checkpoint, and work that a client or another site can prolong, such as a backup.

use super::Member;
use crate::shard::Shard;

fn is_below_known_level(shard: &Shard) -> bool {
    let engine = shard.executor().engine();
    engine.level() < engine.known_level()
}

fn has_keys_to_evict(shard: &Shard) -> bool {
    let engine = shard.executor().engine();
    engine.has_policy() && !engine.is_fed() && engine.memory().excess().is_some()
}

impl Member {
    /// Returns each kind of work, and how many shards or tasks have some left.
    #[doc(hidden)]
    pub fn background_work(&self) -> [(&'static str, usize); 7] {
        let lags_catalog = self.meta().is_none_or(|meta| self.tenants.followed() < meta.group().catalog().version);
        let shards = Vec::from_iter(self.tenants.all().iter().flat_map(|tenant| tenant.shards()));
        let count = |has_work: fn(&Shard) -> bool| shards.iter().filter(|shard| has_work(shard)).count();

        [
            ("catalog", usize::from(lags_catalog)),
            ("feature_level", count(is_below_known_level)),
            ("indexing", count(|shard| shard.executor().indexer().has_work())),
            ("flash", count(|shard| shard.executor().engine().is_sweeping())),
            ("eviction", count(has_keys_to_evict)),
            ("checkpoint", count(|shard| shard.group().is_compacting())),
            // Last, because the other kinds leave memory to free.
            ("freeing", self.metrics.local.headroom().running_reliefs()),
        ]
    }
}
