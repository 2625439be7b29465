//! A write gets `-OOM` only while the data is full and the policy can evict no key (`docs/memory.md`, "Eviction").
//!
//! That is rare: only in a very productive run does the data that the policy protects fill the limit.

use crate::record::history::{Op, Outcome};

/// In nanoseconds of simulated time.
struct Period {
    start: u64,
    /// `None` while the period lasts.
    end: Option<u64>,
}

/// The periods in which the data was full and no key could be evicted.
#[derive(Default)]
pub struct Shortages {
    periods: Vec<Period>,
}

impl Shortages {
    /// Begins a period, unless one lasts.
    pub fn begin(&mut self, now: u64) {
        if self.lasting().is_none() {
            self.periods.push(Period { start: now, end: None });
        }
    }

    /// Ends the period that lasts, if there is one.
    pub fn end(&mut self, now: u64) {
        if let Some(period) = self.lasting() {
            period.end = Some(now);
        }
    }

    fn lasting(&mut self) -> Option<&mut Period> {
        self.periods.last_mut().filter(|period| period.end.is_none())
    }

    /// Whether there was a shortage at some time between a call and its reply.
    pub fn any_between(&self, call: u64, reply: u64) -> bool {
        self.periods.iter().any(|period| period.start <= reply && period.end.is_none_or(|end| call <= end))
    }

    /// The first operation that got `-OOM` although there was no shortage between its call and its reply.
    pub fn wrong_refusal<'a>(&self, ops: &'a [Op]) -> Option<&'a Op> {
        let got_oom = |op: &&Op| matches!(&op.outcome, Outcome::Failed(why) if why.contains("OOM"));
        ops.iter().filter(got_oom).find(|op| !self.any_between(op.call, op.ret))
    }
}
