//! Lets entries wait for the sweep while the member is near its `memory-limit`.
//!
//! Invariant: the wait ends by itself. Reads can keep the sweep busy for any time, so only a new low of the memory
//! counts as progress.

use std::sync::Arc;

use quorate_common::memory::{Headroom, Relief};

/// The relief ends after this many batches without progress.
const IDLE_BATCHES: u32 = 64;
/// A smaller gain is no progress.
const STEP_BYTES: u64 = 256 << 10;

/// The relief of one sweep under pressure.
#[derive(Default)]
pub(super) struct SweepRelief {
    relief: Option<Relief>,
    lowest_bytes: Option<u64>,
    idle_batches: u32,
}

impl SweepRelief {
    /// Follows the replica's memory. The first batch has no relief, because the sweep has not shown that it frees
    /// anything.
    pub(super) fn before_batch(&mut self, headroom: &Arc<Headroom>, memory_bytes: u64) {
        let lowest_bytes = self.lowest_bytes.get_or_insert(memory_bytes);
        if memory_bytes + STEP_BYTES <= *lowest_bytes {
            *lowest_bytes = memory_bytes;
            self.idle_batches = 0;
            self.relief.get_or_insert_with(|| headroom.begin_relief());
        } else if self.idle_batches < IDLE_BATCHES {
            self.idle_batches += 1;
        } else {
            self.relief = None;
        }
    }
}
