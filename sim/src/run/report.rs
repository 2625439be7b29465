//! The result of a run.

use std::fmt;
use std::time::Duration;

use crate::record::coverage::Coverage;
use crate::record::history::Op;
use crate::record::trace::{Event, Lane, Mark, Violation};

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    pub seed: u64,
    pub events: Vec<Event>,
    pub violations: Vec<Violation>,
    pub fingerprint: u64,
    pub figures: Figures,
    /// Marks for the HTML page.
    pub marks: Vec<(Duration, Lane, Mark)>,
    pub ops: Vec<Op>,
}

/// Totals of a run.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    pub done: usize,
    pub unknown: usize,
    pub failed: usize,
    pub applied: usize,
    pub leaders: usize,
    pub not_judged: usize,
    pub seen: Coverage,
}

impl Figures {
    pub fn add(&mut self, other: &Self) {
        self.done += other.done;
        self.unknown += other.unknown;
        self.failed += other.failed;
        self.applied += other.applied;
        self.leaders += other.leaders;
        self.not_judged += other.not_judged;
        self.seen.add(&other.seen);
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { done, unknown, failed, applied, leaders, not_judged, seen } = self;
        write!(f, "{done} operations succeeded, {failed} failed, {unknown} with unknown outcome; {applied} entries, ")?;
        write!(f, "{leaders} leaders, {not_judged} objects undecided; {seen}")
    }
}
