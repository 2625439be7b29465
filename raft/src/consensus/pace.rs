//! Controls the speed at which a checkpoint is written: slow enough not to disturb clients, and fast enough to finish
//! in time.
//!
//! A checkpoint is on schedule while the written part is at least as large as the part of its time that has passed. Its
//! time is measured by the growth of the log. So a group with more writes has faster checkpoints, and the log can't
//! outgrow them. With few writes, the clock counts instead.

use std::time::Duration;

use crate::config::Limits;

/// The pause while a checkpoint is ahead of schedule.
pub(crate) const PAUSE: Duration = Duration::from_millis(4);
/// Minimum bytes per second, even without writes.
const LEAST_RATE: u64 = 4 << 20;
/// The clock counts this many times while a move waits for the checkpoint. Full speed would delay clients.
pub(crate) const MOVE_SPEED: u32 = 8;
/// Smaller states count as this many bytes.
const LEAST_STATE: u64 = 4 << 20;
/// If it is behind schedule by more than this part, it runs at normal priority.
const LATE: f64 = 0.1;
/// The guess for the rest of a checkpoint that has not written a chunk yet.
pub(crate) const UNKNOWN_TIME: Duration = Duration::from_secs(2);
/// A [`Speed`] covers about this much of the latest work.
const SPEED_WINDOW: Duration = Duration::from_secs(1);

/// How fast a checkpoint has lately written chunks, without its pauses.
#[derive(Default)]
pub(crate) struct Speed {
    chunks: f64,
    work: Duration,
}

impl Speed {
    /// Adds some steps. Those that write no chunk, such as opening the store, say nothing about the remaining ones.
    pub(crate) fn record(&mut self, chunks: u64, work: Duration) {
        if chunks == 0 {
            return;
        }

        if self.work > SPEED_WINDOW {
            self.chunks /= 2.0;
            self.work /= 2;
        }
        self.chunks += chunks as f64;
        self.work += work;
    }

    /// Estimates how long this many further chunks take.
    pub(crate) fn time_for(&self, chunks: u64) -> Duration {
        if self.work.is_zero() { UNKNOWN_TIME } else { self.work.mul_f64(chunks as f64 / self.chunks) }
    }
}

/// The progress of a checkpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    /// The part that is done, from 0 to 1.
    pub(crate) done: f64,
    /// Growth of the log since it began, in bytes.
    pub(crate) log_bytes: u64,
    /// Time since the start.
    pub(crate) elapsed: Duration,
    /// Estimated bytes of the whole state; zero: not known yet.
    pub(crate) state_bytes: u64,
}

/// The next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    /// Pause.
    Pause,
    /// Do the next step in the background.
    Step,
    /// Do the next step at normal priority, because the checkpoint is late.
    Urgent,
}

/// Decides the next action for a checkpoint.
pub(crate) fn decide(limits: &Limits, seen: &Progress) -> Pace {
    if seen.state_bytes == 0 {
        return Pace::Step;
    }
    let state = seen.state_bytes.max(LEAST_STATE);
    // At most half of the growth that triggers the next checkpoint, and half of the state. Data that is overwritten
    // meanwhile stays in memory until its chunk is written. With a budget of half the state, that is at most an eighth
    // of it.
    let log = (limits.checkpoint_log_bytes / 2).min(state / 2).max(1);
    let time = limits.checkpoint_interval.as_secs_f64().min(2.0 * state as f64 / LEAST_RATE as f64) / 2.0;
    let due = (seen.log_bytes as f64 / log as f64).max(seen.elapsed.as_secs_f64() / time.max(1e-3));
    if seen.done > due {
        Pace::Pause
    } else if seen.done + LATE < due {
        Pace::Urgent
    } else {
        Pace::Step
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn seen(done: f64, log_mib: u64, seconds: u64, state_mib: u64) -> Progress {
        let elapsed = Duration::from_secs(seconds);
        Progress { done, log_bytes: log_mib * MIB, elapsed, state_bytes: state_mib * MIB }
    }

    fn of(done: f64, log_mib: u64, seconds: u64, state_mib: u64) -> Pace {
        decide(&Limits::default(), &seen(done, log_mib, seconds, state_mib))
    }

    #[test]
    fn the_pace_depends_on_the_schedule() {
        // 256 MiB of log trigger the next checkpoint, so this one has 128 MiB.
        assert_eq!(of(0.5, 60, 1, 1000), Pace::Pause);
        assert_eq!(of(0.5, 66, 1, 1000), Pace::Step);
        assert_eq!(of(0.5, 80, 1, 1000), Pace::Urgent);
    }

    #[test]
    fn a_small_state_is_saved_before_half_of_it_changes() {
        assert_eq!(of(0.5, 10, 1, 100), Pace::Pause);
        assert_eq!(of(0.5, 26, 1, 100), Pace::Step);
        assert_eq!(of(0.5, 31, 1, 100), Pace::Urgent);
    }

    #[test]
    fn without_writes_a_checkpoint_has_a_steady_rate() {
        assert_eq!(of(0.5, 0, 124, 1000), Pace::Pause);
        assert_eq!(of(0.5, 0, 126, 1000), Pace::Step);
        // A state of any size is written before the next checkpoint is due.
        assert_eq!(of(0.5, 0, 224, 100_000), Pace::Pause);
        assert_eq!(of(0.5, 0, 226, 100_000), Pace::Step);
    }

    #[test]
    fn limits_of_nothing_are_no_division_by_zero() {
        let limits = Limits { checkpoint_log_bytes: 0, checkpoint_interval: Duration::ZERO, ..Limits::default() };
        assert_eq!(decide(&limits, &seen(0.5, 0, 0, 1)), Pace::Pause);
        assert_eq!(decide(&limits, &seen(0.5, 1, 1, 1)), Pace::Urgent);
    }

    /// A disk that is slow enough never lets it rest; one that is not lets it end within its time, and not much
    /// earlier.
    #[test]
    fn the_log_grows_by_its_budget_and_no_more() {
        let limits = Limits::default();
        for (writes_mib_s, rate_mib_s, grown) in [(5, 150, 120..131), (18, 150, 120..131), (30, 50, 590..610)] {
            let (state, step_s) = (1000.0, 64.0 / 1024.0 / f64::from(rate_mib_s));
            let (mut time, mut done) = (0.0, 0.0);
            while done < state {
                let log_bytes = (time * f64::from(writes_mib_s) * MIB as f64) as u64;
                let elapsed = Duration::from_secs_f64(time);
                let seen = Progress { done: done / state, log_bytes, elapsed, state_bytes: 1000 * MIB };
                if decide(&limits, &seen) == Pace::Pause {
                    time += PAUSE.as_secs_f64();
                } else {
                    (time, done) = (time + step_s, done + 64.0 / 1024.0);
                }
            }
            let log = (time * f64::from(writes_mib_s)) as i32;
            assert!(grown.contains(&log), "{writes_mib_s} MiB/s: the log has grown by {log} MiB");
        }
    }
}
