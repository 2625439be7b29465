//! Notices that a member lacks CPU time, so that it can send fewer and larger messages.
//!
//! In a large cluster, a member's requests spread over many shards, and most of their cost is that of their messages. A member with
//! a CPU limit runs at full speed and then stands still, so its batches do not grow by themselves. But its timers fire late. Batches
//! wait only while there is such *pressure*, which a slow disk or network does not cause. Only speed depends on it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::runtime::{Instant, sleep};

const SAMPLE_EVERY: Duration = Duration::from_millis(50);
/// Timers are less late than this on an idle machine.
const LATE: Duration = Duration::from_millis(3);
/// This many late timers are single stalls, however long they were.
const EXCUSED: u32 = 2;

/// The interval between entries is the least of these three: a time, a time for each level of pressure, and a number of commits.
const LONGEST_INTERVAL: Duration = Duration::from_millis(20);
const LEVEL_INTERVAL: Duration = Duration::from_millis(5);
const INTERVAL_COMMITS: u32 = 6;
/// The time of a commit is the average of about this many.
const COMMITS: u64 = 16;

/// Measures the pressure on a member.
#[derive(Default)]
pub(crate) struct Pressure {
    /// A bit for each of the last samples.
    late: AtomicU32,
}

impl Pressure {
    /// Zero while the member has enough CPU time.
    pub(crate) fn level(&self) -> u32 {
        self.late.load(Relaxed).count_ones().saturating_sub(EXCUSED)
    }

    /// Sleeps, and takes samples meanwhile.
    pub(crate) async fn measure_for(&self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            let began = Instant::now();
            let step = (end - began).min(SAMPLE_EVERY);
            sleep(step).await;
            self.record(began.elapsed().saturating_sub(step));
        }
    }

    pub(crate) fn clear(&self) {
        self.late.store(0, Relaxed);
    }

    fn record(&self, lateness: Duration) {
        self.late.store(self.late.load(Relaxed) << 1 | u32::from(lateness >= LATE), Relaxed);
    }
}

/// The least time between two small entries of a group.
#[derive(Default)]
pub(crate) struct EntryInterval {
    pressure: Arc<Pressure>,
    /// Clients send less while they wait. So the interval must stay short on a member that stalls only now and then.
    commit_us: AtomicU64,
    /// A bit for each of the last entries: whether it had several units.
    shared: AtomicU8,
}

impl EntryInterval {
    pub(crate) fn new(pressure: Arc<Pressure>) -> Self {
        Self { pressure, ..Self::default() }
    }

    pub(crate) fn note_entry(&self, units: usize) {
        self.shared.store(self.shared.load(Relaxed) << 1 | u8::from(units > 1), Relaxed);
    }

    pub(crate) fn note_commit(&self, took: Duration) {
        let sum = (COMMITS - 1) * self.commit_us.load(Relaxed) + took.min(LONGEST_INTERVAL).as_micros() as u64;
        self.commit_us.store(sum / COMMITS, Relaxed);
    }

    pub(crate) fn get(&self) -> Duration {
        if self.shared.load(Relaxed).count_ones() < u8::BITS / 2 {
            return Duration::ZERO;
        }
        let commit = Duration::from_micros(self.commit_us.load(Relaxed));
        LONGEST_INTERVAL.min(LEVEL_INTERVAL * self.pressure.level()).min(INTERVAL_COMMITS * commit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_wait_only_for_several_senders_under_lasting_pressure() {
        let interval = EntryInterval::default();
        let send = |units| (0..8).for_each(|_| interval.note_entry(units));
        let after = |samples, late_ms, commit_us| {
            for _ in 0..samples {
                interval.pressure.record(Duration::from_millis(late_ms));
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
        assert!(interval.get().is_zero(), "one sender");
        send(10);
        assert!(after(40, 1, 50_000).is_zero(), "two seconds without pressure");
    }
}
