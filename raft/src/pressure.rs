//! Notices that a member lacks CPU time, so that it can send fewer and larger messages.
//!
//! In a large cluster, a member's requests spread over many shards, and most of their cost is that of their messages. A member with
//! a CPU limit runs at full speed and then stands still, so its batches do not grow by themselves. But its timers fire late. Batches
//! wait only while there is such a *lag*, which a slow disk or network does not cause. Only speed depends on it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::runtime::{Instant, sleep};

const SAMPLE_EVERY: Duration = Duration::from_millis(50);
/// An average covers about this many samples.
const SAMPLES: u64 = 16;
/// Limits a sample, so that a single stall has little effect.
const LONGEST_SAMPLE: Duration = Duration::from_millis(16);
/// Timers are less late than this on an idle machine.
const TOLERANCE: Duration = Duration::from_millis(2);

/// The interval between entries is the least of these three.
const LONGEST_INTERVAL: Duration = Duration::from_millis(20);
const INTERVAL_LAGS: u32 = 16;
const INTERVAL_COMMITS: u32 = 4;

/// A moving average of times, in microseconds. It has one writer.
#[derive(Default)]
struct Average(AtomicU64);

impl Average {
    fn add(&self, sample: Duration) {
        let sum = (SAMPLES - 1) * self.0.load(Relaxed) + sample.min(LONGEST_SAMPLE).as_micros() as u64;
        self.0.store(sum / SAMPLES, Relaxed);
    }

    fn get(&self) -> Duration {
        Duration::from_micros(self.0.load(Relaxed))
    }
}

/// Measures the lag of a member.
#[derive(Default)]
pub(crate) struct Pressure {
    lateness: Average,
}

impl Pressure {
    /// Zero while the member has enough CPU time.
    pub(crate) fn lag(&self) -> Duration {
        self.lateness.get().saturating_sub(TOLERANCE)
    }

    /// Sleeps, and measures the lag meanwhile.
    pub(crate) async fn measure_for(&self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            let began = Instant::now();
            let step = (end - began).min(SAMPLE_EVERY);
            sleep(step).await;
            self.lateness.add(began.elapsed().saturating_sub(step));
        }
    }

    pub(crate) fn clear(&self) {
        self.lateness.0.store(0, Relaxed);
    }
}

/// The least time between two small entries of a group.
#[derive(Default)]
pub(crate) struct EntryInterval {
    pressure: Arc<Pressure>,
    /// Clients send less while they wait. So the interval must stay short on a member that stalls only now and then.
    commit_time: Average,
    has_several_senders: AtomicBool,
}

impl EntryInterval {
    pub(crate) fn new(pressure: Arc<Pressure>) -> Self {
        Self { pressure, ..Self::default() }
    }

    pub(crate) fn note_entry(&self, units: usize) {
        self.has_several_senders.store(units > 1, Relaxed);
    }

    pub(crate) fn note_commit(&self, took: Duration) {
        self.commit_time.add(took);
    }

    pub(crate) fn get(&self) -> Duration {
        if !self.has_several_senders.load(Relaxed) {
            return Duration::ZERO;
        }
        LONGEST_INTERVAL.min(INTERVAL_LAGS * self.pressure.lag()).min(INTERVAL_COMMITS * self.commit_time.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_wait_only_for_several_senders_under_lasting_pressure() {
        let interval = EntryInterval::default();
        let after = |samples, late_ms, commit_us| {
            for _ in 0..samples {
                interval.pressure.lateness.add(Duration::from_millis(late_ms));
                interval.note_commit(Duration::from_micros(commit_us));
            }
            interval.get()
        };

        interval.note_entry(10);
        assert!(after(200, 1, 50_000).is_zero(), "a slow disk");
        assert!(after(1, 60_000, 50_000).is_zero(), "one stall");
        assert!(after(200, 10, 100) < Duration::from_millis(1), "commits are still fast");
        assert_eq!(after(200, 10, 50_000), LONGEST_INTERVAL);

        interval.note_entry(1);
        assert!(interval.get().is_zero(), "one sender");
        interval.note_entry(10);
        assert!(after(40, 1, 50_000).is_zero(), "two seconds without pressure");
    }
}
