//! Eviction keeps the data near the smallest voter's `maxmemory` (`docs/memory.md`, "Eviction").
//!
//! A simulated member's memory is what its data has allocated, including the stored replies of idempotent writes.

use super::refusals::Shortages;
use crate::plan::LEAST_MAXMEMORY;
use crate::record::history::Op;
use crate::record::trace::Trace;

pub const NAME: &str = "eviction keeps the data near maxmemory";
/// No member exceeds its `memory-limit`. The machine checks that (`world/memory.rs`).
pub const BELOW_LIMIT: &str = "no member is killed for memory";

/// Clients also delete data, and the last evicted key may be large.
const FLOOR: u64 = LEAST_MAXMEMORY - (24 << 10);

/// The data after an entry.
pub struct Contents {
    pub bytes: u64,
    /// The policy may evict at least one of the keys.
    pub has_victims: bool,
}

/// The size of the data.
#[derive(Default)]
pub struct Memory {
    bytes: u64,
    pub was_full: bool,
    pub shortages: Shortages,
}

impl Memory {
    /// Checks the size after an entry that was applied for the first time.
    pub fn applied(&mut self, contents: Contents, trace: &Trace) {
        let bytes = contents.bytes;
        if self.was_full && bytes < FLOOR && self.bytes >= FLOOR {
            trace.violation(NAME, format!("too much was evicted: {bytes} of {} bytes are left", self.bytes));
        }

        let is_full = bytes > LEAST_MAXMEMORY;
        self.bytes = bytes;
        self.was_full |= is_full;

        if is_full && !contents.has_victims {
            self.shortages.begin(trace.now_ns());
        } else {
            self.shortages.end(trace.now_ns());
        }
    }

    /// Checks that no write got `-OOM` while there was room, or a key to evict.
    pub fn check_replies(&self, ops: &[Op], trace: &Trace) {
        if let Some(op) = self.shortages.wrong_refusal(ops) {
            trace.violation_by(NAME, format!("a write was rejected: {op}"), vec![(op.client, op.call)]);
        }
    }
}

/// Checks a voter in an idle group. Sizes differ between members, because a snapshot has no spare capacity.
pub fn fits(machine: usize, bytes: u64, limit: u64, trace: &Trace) {
    if bytes > limit {
        trace.violation(NAME, format!("the data keeps {bytes} bytes on machine {machine}, whose limit is {limit}"));
    }
}
