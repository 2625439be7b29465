//! Limits the rate at which a replica applies entries, while its member waits for memory to come back.
//!
//! The member chooses the rate (`member/defrag/pacer.rs`). It learns here how long the replica's checkpoint still
//! takes.
//!
//! Invariant: an entry waits here only for time to pass, so the wait cannot deadlock.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// An entry may use what the rate has allowed during this time before it arrived. That makes up for the time that
/// applying takes, and for timers, which cannot wait less than a millisecond.
const BURST: Duration = Duration::from_millis(10);
/// A waiting entry notices a new rate within this time.
const LONGEST_SLEEP: Duration = Duration::from_millis(20);

/// The part of an entry that the rate has not allowed yet.
struct Debt {
    bytes: f64,
    /// What the rate allows up to this time is used.
    used_until: Instant,
}

impl Debt {
    /// The debt of an entry that arrives now. `used_until` is that of the entry before it.
    fn new(bytes: usize, used_until: Option<Instant>, now: Instant) -> Self {
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        Self { bytes: bytes as f64, used_until: used_until.map_or(earliest, |until| until.max(earliest)) }
    }

    /// Uses what the rate has allowed up to now. Returns how long the rest takes, if there is one.
    fn pay(&mut self, bytes_per_second: NonZeroU64, now: Instant) -> Option<Duration> {
        let rate = bytes_per_second.get() as f64;
        let due = self.used_until + Duration::from_secs_f64(self.bytes / rate);
        if due <= now {
            self.used_until = due;
            return None;
        }

        self.bytes = (due - now).as_secs_f64() * rate;
        self.used_until = now;
        Some(due - now)
    }
}

/// The pace of one replica's entries.
#[derive(Default)]
pub(crate) struct EntryPace {
    /// 0: any rate.
    bytes_per_second: AtomicU64,
    /// The earlier entries have used what the rate allows up to this time.
    used_until: Mutex<Option<Instant>>,
    /// Whether an entry has waited or passed since the last [`EntryPace::take_use`].
    is_used: AtomicBool,
    /// How long the running checkpoint still needs its view; 0 without one.
    checkpoint_ms: AtomicU64,
}

impl EntryPace {
    #[inline]
    fn rate(&self) -> Option<NonZeroU64> {
        NonZeroU64::new(self.bytes_per_second.load(Relaxed))
    }

    /// Whether entries have to call [`EntryPace::admit`].
    #[inline]
    pub(super) fn is_limited(&self) -> bool {
        self.rate().is_some()
    }

    /// Waits until the rate allows an entry of this size, or has been lifted.
    pub(super) async fn admit(&self, bytes: usize) {
        let mut debt = Debt::new(bytes, *self.used_until.lock(), Instant::now());

        while let Some(rate) = self.rate() {
            self.is_used.store(true, Relaxed);
            let Some(rest) = debt.pay(rate, Instant::now()) else { break };
            sleep(rest.min(LONGEST_SLEEP)).await;
        }
        *self.used_until.lock() = Some(debt.used_until);
    }

    /// Records how long the running checkpoint still needs its view.
    pub(super) fn note_checkpoint(&self, time_left: Duration) {
        self.checkpoint_ms.store(time_left.as_millis() as u64, Relaxed);
    }
}

/// The member's side. Simulated members have no gaps, and set no rate.
#[cfg(not(madsim))]
impl EntryPace {
    /// Limits the entries to this many bytes a second, or lifts the limit.
    pub(crate) fn set_rate(&self, bytes_per_second: Option<u64>) {
        self.bytes_per_second.store(bytes_per_second.map_or(0, |rate| rate.max(1)), Relaxed);
    }

    /// Whether the rate has applied to an entry since the last call.
    pub(crate) fn take_use(&self) -> bool {
        self.is_used.swap(false, Relaxed)
    }

    /// How long the running checkpoint still needs its view; zero without one.
    pub(crate) fn checkpoint_time_left(&self) -> Duration {
        Duration::from_millis(self.checkpoint_ms.load(Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEGABYTE_PER_SECOND: NonZeroU64 = NonZeroU64::new(1_000_000).unwrap();

    #[test]
    fn small_and_large_entries_get_the_same_rate() {
        for entry_bytes in [100, 10_000, 1_000_000] {
            let start = Instant::now();
            let mut now = start;
            let mut used_until = None;

            for _ in 0..1_000_000 / entry_bytes {
                let mut debt = Debt::new(entry_bytes, used_until, now);
                while let Some(rest) = debt.pay(MEGABYTE_PER_SECOND, now) {
                    // Timers are late.
                    now += rest.min(LONGEST_SLEEP) + Duration::from_millis(1);
                }
                used_until = Some(debt.used_until);
            }
            assert!((980..1000).contains(&(now - start).as_millis()), "{entry_bytes} bytes: {:?}", now - start);
        }
    }

    #[test]
    fn a_waiting_entry_follows_a_new_rate() {
        let start = Instant::now();
        let mut debt = Debt::new(1_000_000, Some(start), start);
        assert_eq!(debt.pay(NonZeroU64::MIN, start), Some(Duration::from_secs(1_000_000)));
        assert_eq!(debt.pay(MEGABYTE_PER_SECOND, start + Duration::from_secs(2)), None);
    }
}
