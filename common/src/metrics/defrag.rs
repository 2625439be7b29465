//! The statistics of defragmenting, for INFO. They belong to the member, so those of other tenants stay 0.

use quorate_keyspace::MoveCounts;

use super::histogram::{Counter, Gauge};

/// See the module's documentation.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct DefragStats {
    /// The share of a core that the running pass may take; 0 between passes.
    pub cpu_percent: Gauge,
    /// Allocations that have moved.
    pub hits: Counter,
    /// Allocations that were left in place.
    pub misses: Counter,
    /// Keys of which an allocation has moved, apart from the elements of large values.
    pub key_hits: Counter,
    /// The other keys that passes have visited.
    pub key_misses: Counter,
    /// The duration of the passes that have ended.
    pub ended_ms: Counter,
    /// The duration of the running pass so far.
    pub current_ms: Gauge,
}

impl DefragStats {
    /// Counts the moves of a step.
    pub fn add(&self, counts: MoveCounts) {
        self.hits.add(counts.hits);
        self.misses.add(counts.misses);
        self.key_hits.add(counts.key_hits);
        self.key_misses.add(counts.key_misses);
    }

    pub(super) fn reset(&self) {
        for counter in [&self.hits, &self.misses, &self.key_hits, &self.key_misses, &self.ended_ms] {
            counter.reset();
        }
    }
}
