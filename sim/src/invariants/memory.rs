//! Eviction keeps the data near the smallest voter's `maxmemory`, and no write gets `-OOM` (`docs/memory.md`,
//! "Eviction").
//!
//! A simulated member's memory is what its data has allocated, including the stored replies of idempotent writes. In a
//! rare, very productive run, what the policy protects fills the limit. Only then is `-OOM` right.

use crate::plan::LEAST_MAXMEMORY;
use crate::record::history::{Op, Outcome};
use crate::record::trace::Trace;

pub const NAME: &str = "eviction keeps the data near maxmemory";
/// No member exceeds its `memory-limit`. The machine checks that (`world/memory.rs`).
pub const BELOW_LIMIT: &str = "no member is killed for memory";

/// Clients also delete data, and the last evicted key may be large.
const FLOOR: u64 = LEAST_MAXMEMORY - (24 << 10);

/// The size of the data.
#[derive(Default)]
pub struct Memory {
    bytes: u64,
    pub was_full: bool,
    /// The data has exceeded the smallest limit while no key could be evicted.
    pub lacked_victims: bool,
}

impl Memory {
    /// Checks the size after an entry that was applied for the first time.
    pub fn applied(&mut self, bytes: u64, trace: &Trace) {
        if self.was_full && bytes < FLOOR && self.bytes >= FLOOR {
            trace.violation(NAME, format!("too much was evicted: {bytes} of {} bytes are left", self.bytes));
        }
        self.bytes = bytes;
        self.was_full |= bytes > LEAST_MAXMEMORY;
    }
}

/// Checks a voter in an idle group. Sizes differ between members, because a snapshot has no spare capacity.
pub fn fits(machine: usize, bytes: u64, limit: u64, trace: &Trace) {
    if bytes > limit {
        trace.violation(NAME, format!("the data keeps {bytes} bytes on machine {machine}, whose limit is {limit}"));
    }
}

pub fn check(ops: &[Op], trace: &Trace) {
    if let Some(op) = ops.iter().find(|op| matches!(&op.outcome, Outcome::Failed(why) if why.contains("OOM"))) {
        trace.violation_by(NAME, format!("a write was rejected: {op}"), vec![(op.client, op.call)]);
    }
}
