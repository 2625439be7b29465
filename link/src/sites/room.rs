//! Checks whether a tenant still fits into memory as a site, where each key also has a shadow.

use futures_util::future::join_all;
use quorate_common::memory::Fit;
use quorate_common::metrics::process::format_size;
use quorate_keyspace::ALL_BUCKETS;

use crate::error::{Error, Result};
use crate::links::Links;

impl Links {
    /// Estimates the tenant's size as a site. Returns a warning if keys will be evicted.
    ///
    /// # Errors
    /// If it cannot fit, and nothing can be evicted.
    pub(super) async fn check_room(&self) -> Result<Option<String>> {
        if !self.tenant.metrics.has_any_limit() {
            return Ok(None);
        }

        let shards = self.router.owners(ALL_BUCKETS);
        let answers = join_all(Vec::from_iter(shards.iter().map(|shard| self.ask_for_growth(shard)))).await;
        let Some(estimates) = answers.into_iter().collect::<Option<Vec<_>>>() else {
            return Ok(Some("not every shard has estimated its growth: watch the tenant's memory".into()));
        };

        let mut stored_before = 0;
        let mut stored_after = 0;
        let mut added_heap_bytes = 0;
        for (shard, growth) in shards.iter().zip(estimates) {
            stored_before += growth.stored_bytes;
            stored_after += growth.stored_bytes + growth.added_stored_bytes;
            // Only the shards with a replica on this member need its memory.
            if !shard.engine().is_fed() {
                added_heap_bytes += growth.added_heap_bytes;
            }
        }

        let can_evict = shards.iter().any(|shard| shard.engine().known(|view| view.policy_covers_keys()));
        let grows = stored_after > stored_before;
        let growth = format!(
            "as a site, the data grows from {} to about {}",
            format_size(stored_before),
            format_size(stored_after)
        );
        match self.tenant.metrics.fit_of(stored_after, added_heap_bytes, can_evict) {
            Fit::Evicts(bytes) if grows => Ok(Some(format!(
                "{growth}, which exceeds its memory limit by {}. Keys are evicted until the limit is raised",
                format_size(bytes)
            ))),
            Fit::Exceeds(bytes) if grows => Err(Error::Fatal(format!(
                "{growth}, which exceeds its memory limit by {}; nothing was changed. Raise the quota or maxmemory, \
                 delete keys, or set an eviction policy",
                format_size(bytes)
            ))),
            _ => Ok(None),
        }
    }
}
