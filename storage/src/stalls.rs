//! Remembers when an activity has lately taken long, so that a slow request can learn what it has waited for.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Shorter work is no stall, and costs one comparison.
const LEAST: Duration = Duration::from_millis(2);
/// The number of stalls that are remembered.
const KEPT: usize = 256;

#[derive(Clone, Copy, Debug)]
struct Stall {
    end: Instant,
    took: Duration,
}

/// The latest stalls of one activity, such as the syncs of a log.
#[derive(Debug, Default)]
pub struct Stalls {
    /// Oldest first.
    latest: Mutex<VecDeque<Stall>>,
}

impl Stalls {
    /// Records work that has just ended.
    #[inline]
    pub fn record(&self, took: Duration) {
        if took >= LEAST {
            self.add(Stall { end: Instant::now(), took });
        }
    }

    #[cold]
    fn add(&self, stall: Stall) {
        let mut latest = self.latest.lock();
        if latest.len() == KEPT {
            latest.pop_front();
        }
        latest.push_back(stall);
    }

    /// How much of this latest time the stalls have taken. A stall counts only once it has ended.
    pub fn part_of_last(&self, time: Duration) -> Duration {
        self.part_before(Instant::now(), time)
    }

    fn part_before(&self, now: Instant, time: Duration) -> Duration {
        let overlap = |stall: &Stall| stall.took.min(time.saturating_sub(now.saturating_duration_since(stall.end)));

        // A saturated member asks for each batch, so this must not visit the older stalls.
        self.latest.lock().iter().rev().map(overlap).take_while(|part| !part.is_zero()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_overlap_of_each_stall_counts() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        let stalls = Stalls::default();
        for (end, took) in [(10, 10), (60, 30), (90, 5)] {
            stalls.add(Stall { end: start + ms(end), took: ms(took) });
        }

        let parts = [5, 20, 50, 1000].map(|time| stalls.part_before(start + ms(100), ms(time)));
        assert_eq!(parts, [ms(0), ms(5), ms(15), ms(45)]);
    }
}
