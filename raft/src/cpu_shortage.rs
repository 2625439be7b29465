//! Notices that a member lacks CPU time, so that it can send fewer and larger messages.
//!
//! In a large cluster, a member's requests spread over many shards, and most of their cost is that of their messages. A
//! member with a CPU limit runs at full speed and then stands still, so its batches do not grow by themselves. But its
//! timers fire late. Batches wait only while there is such a *shortage*, which a slow disk or network does not cause.
//! A shortage affects only performance, never correctness.
//!
//! A member with many peers samples its timers ([`CpuShortage`], driven by `group/exchange.rs`). Each group derives an
//! [`EntryInterval`] from that, by which `consensus/backlog.rs` paces its entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::runtime::{Instant, sleep};

/// The length of one sample. [`CpuShortage`] keeps 32 samples, so it forgets a shortage after 1.6 s.
const SAMPLE_EVERY: Duration = Duration::from_millis(50);
/// A sample counts as late if its timer is overdue by this much. Timers on an idle machine are more punctual.
const LATE: Duration = Duration::from_millis(3);
/// This many late samples do not count as a shortage: they are single stalls, however long they were.
const EXCUSED: u32 = 2;

/// The interval between entries never exceeds this time.
const LONGEST_INTERVAL: Duration = Duration::from_millis(20);
/// The interval may grow by this much with each level of the shortage ([`CpuShortage::level`]).
const LEVEL_INTERVAL: Duration = Duration::from_millis(5);
/// The interval never exceeds the time of this many commits.
const INTERVAL_COMMITS: u32 = 6;
/// The time of a commit is a moving average over about this many commits.
const AVERAGED_COMMITS: u64 = 16;

/// Measures how much CPU time a member lacks.
#[derive(Default)]
pub(crate) struct CpuShortage {
    /// A bit for each of the last 32 samples, set if its timer fired late. The newest is the lowest bit.
    late: AtomicU32,
}

impl CpuShortage {
    /// Returns the number of recent late samples beyond [`EXCUSED`]. It is zero while the member has enough CPU time.
    pub(crate) fn level(&self) -> u32 {
        self.late.load(Relaxed).count_ones().saturating_sub(EXCUSED)
    }

    /// Sleeps for `time`, in steps. Each step is a sample of how late a timer fires.
    pub(crate) async fn measure_for(&self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            let began = Instant::now();
            let step = (end - began).min(SAMPLE_EVERY);
            sleep(step).await;
            self.record(began.elapsed().saturating_sub(step));
        }
    }

    /// Forgets all samples, when the member stops measuring.
    pub(crate) fn clear(&self) {
        self.late.store(0, Relaxed);
    }

    /// Adds a sample, and forgets the oldest. Only one task samples, so the load and the store need not be one atomic
    /// step.
    fn record(&self, lateness: Duration) {
        let is_late = lateness >= LATE;
        self.late.store(self.late.load(Relaxed) << 1 | u32::from(is_late), Relaxed);
    }
}

/// Computes the least time between two small entries of a group. Only the group's proposer reports to it.
#[derive(Default)]
pub(crate) struct EntryInterval {
    cpu_shortage: Arc<CpuShortage>,
    /// The average time from an entry's departure to its answer.
    commit_us: AtomicU64,
    /// A bit for each of the last eight entries, set if it had several units.
    had_several_units: AtomicU8,
}

impl EntryInterval {
    pub(crate) fn new(cpu_shortage: Arc<CpuShortage>) -> Self {
        Self { cpu_shortage, ..Self::default() }
    }

    /// Records that an entry with this many units has left.
    pub(crate) fn note_entry(&self, units: usize) {
        let earlier = self.had_several_units.load(Relaxed);
        self.had_several_units.store(earlier << 1 | u8::from(units > 1), Relaxed);
    }

    /// Records how long an entry was in flight.
    pub(crate) fn note_commit(&self, took: Duration) {
        // The limit keeps one long stall from dominating the average.
        let took_us = took.min(LONGEST_INTERVAL).as_micros() as u64;
        let sum_us = (AVERAGED_COMMITS - 1) * self.commit_us.load(Relaxed) + took_us;
        self.commit_us.store(sum_us / AVERAGED_COMMITS, Relaxed);
    }

    /// If most entries have a single unit, there is probably one client. Waiting would slow it, and enlarge no message.
    fn has_several_senders(&self) -> bool {
        self.had_several_units.load(Relaxed).count_ones() >= u8::BITS / 2
    }

    /// Returns the time in which the group's entries follow each other without any pacing: that of a commit, because
    /// its senders wait for that. Zero for a single client.
    pub(crate) fn unpaced(&self) -> Duration {
        if self.has_several_senders() { Duration::from_micros(self.commit_us.load(Relaxed)) } else { Duration::ZERO }
    }

    /// Returns how long the next entry should wait after the last one. Zero without a shortage.
    pub(crate) fn get(&self) -> Duration {
        if !self.has_several_senders() {
            return Duration::ZERO;
        }

        // Clients send less while they wait. So the interval must stay short on a member that stalls only now and then,
        // and whose commits are still fast.
        let by_commits = INTERVAL_COMMITS * Duration::from_micros(self.commit_us.load(Relaxed));
        let by_shortage = LEVEL_INTERVAL * self.cpu_shortage.level();
        LONGEST_INTERVAL.min(by_shortage).min(by_commits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_wait_only_for_several_senders_in_a_lasting_shortage() {
        let interval = EntryInterval::default();
        let send = |units| (0..8).for_each(|_| interval.note_entry(units));
        let after = |samples, late_ms, commit_us| {
            for _ in 0..samples {
                interval.cpu_shortage.record(Duration::from_millis(late_ms));
                interval.note_commit(Duration::from_micros(commit_us));
            }
            interval.get()
        };

        send(10);
        assert!(after(200, 1, 50_000).is_zero(), "a slow disk");
        assert!(after(1, 60_000, 50_000).is_zero(), "one stall");
        assert!(after(200, 10, 100) < Duration::from_millis(1), "commits are still fast");
        assert_eq!(after(200, 10, 50_000), LONGEST_INTERVAL);

        send(1);
        assert!(interval.get().is_zero() && interval.unpaced().is_zero(), "one sender");
        send(10);
        assert!(after(40, 1, 50_000).is_zero(), "two seconds without a shortage");
        assert!(interval.unpaced() > LONGEST_INTERVAL / 2, "commits are still slow");
    }
}
