//! Moves [large values](quorate_keyspace::FlashUsage::large) to flash once they are no longer used.
//!
//! A command loads such a value whole. The ordinary sweep can circle many times between two commands, so it would
//! unload the value after each of them. This sweep pauses between its circles instead.

use std::sync::Arc;
use std::time::Duration;

use quorate_keyspace::{SweepGoal, Sweeper};

use super::{Engine, Tier, TierState};

/// A pause takes a second for this many bytes of large values. So moving them takes a small part of the time, whatever
/// clients do.
const BYTES_PER_SECOND: u64 = 16 << 20;
/// Minimum pause between two circles. It is the time that clients get to use a value before the value counts as unused.
const SHORTEST_PAUSE: Duration = Duration::from_secs(5);

impl TierState {
    /// Whether the replica has large values, and exceeds its budget.
    pub(super) fn has_excess_large_values(&self) -> bool {
        self.usage.large > 0 && self.budget.is_some_and(|budget| self.usage.memory() > self.usable(budget))
    }
}

impl Engine {
    /// Runs until the shard closes.
    pub(super) async fn unload_large_values(self: &Arc<Self>, tier: &Tier) {
        loop {
            tier.has_large_values.notified().await;

            // A new sweeper counts all values as recently written.
            let mut next = Some(Sweeper::of_large_values(tier.tenant.flash.clone()));
            while let Some(sweeper) = next.filter(|_| tier.state.lock().has_excess_large_values()) {
                next = self.off_thread(|engine| engine.circle_large_values(sweeper)).await.flatten();

                let large_bytes = tier.state.lock().usage.large;
                tokio::time::sleep(Duration::from_secs(large_bytes / BYTES_PER_SECOND).max(SHORTEST_PAUSE)).await;
            }
        }
    }

    /// Unloads the large values that were not used since the last circle. It waits for the disk.
    fn circle_large_values(&self, mut sweeper: Sweeper) -> Option<Sweeper> {
        let tier = self.used_tier()?;
        loop {
            let keyspace = self.keyspace.read();
            sweeper.set_flash(tier.flash_at(keyspace.level()));
            let plan = sweeper.plan(&keyspace, SweepGoal::UnloadUnused);
            drop(keyspace);

            let ends_circle = plan.ends_circle();
            if !plan.is_empty() {
                self.install_batch(tier, &mut plan.run());
            }
            if ends_circle {
                return Some(sweeper);
            }
        }
    }
}
