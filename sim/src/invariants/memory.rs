//! Eviction keeps the data near the smallest voter's `maxmemory`, and no write gets `-OOM` (`docs/memory.md`,
//! "Eviction").
//!
//! A simulated member's memory is what its data has allocated, including the stored replies of idempotent writes. In a
//! rare, very productive run, what the policy protects fills the limit. Only then is `-OOM` right.

use std::ops::RangeInclusive;

use crate::plan::LEAST_MAXMEMORY;
use crate::record::history::{Op, Outcome};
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
    /// The times at which the data exceeded the smallest limit while no key could be evicted. A period that lasts
    /// ends at [`u64::MAX`].
    without_victims: Vec<RangeInclusive<u64>>,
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

        let now = trace.now_ns();
        let lacks_victims = is_full && !contents.has_victims;
        let lasting = self.without_victims.last_mut().filter(|period| *period.end() == u64::MAX);
        match lasting {
            None if lacks_victims => self.without_victims.push(now..=u64::MAX),
            Some(period) if !lacks_victims => *period = *period.start()..=now,
            _ => {}
        }
    }

    /// Checks that no write got `-OOM`, unless victims were lacking at some time between its call and its reply.
    pub fn check_replies(&self, ops: &[Op], trace: &Trace) {
        let got_oom = |op: &&Op| matches!(&op.outcome, Outcome::Failed(why) if why.contains("OOM"));
        let lacked_victims =
            |op: &Op| self.without_victims.iter().any(|period| *period.start() <= op.ret && op.call <= *period.end());

        if let Some(op) = ops.iter().filter(got_oom).find(|op| !lacked_victims(op)) {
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
