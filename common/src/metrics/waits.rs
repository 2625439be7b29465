//! What a tenant's slow requests have waited for on this member, for `LATENCY DOCTOR`.
//!
//! Each place where a request can wait long times that wait. Requests that travel together, such as a pipeline, count
//! as one wait.

use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::Delay;
use tokio::time::Instant;

/// A shorter wait is not counted.
pub const SLOW: Duration = Duration::from_millis(10);

/// What a request has waited for. `docs/slow.md` has a row for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    Disk,
    Follower,
    Leader,
    Command,
    Lock,
    Memory,
    Index,
    Flash,
    Neighbour,
}

impl Cause {
    /// All causes, in the order of their declaration.
    pub const ALL: [Self; 9] = [
        Self::Disk,
        Self::Follower,
        Self::Leader,
        Self::Command,
        Self::Lock,
        Self::Memory,
        Self::Index,
        Self::Flash,
        Self::Neighbour,
    ];

    /// The name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Follower => "follower",
            Self::Leader => "leader",
            Self::Command => "command",
            Self::Lock => "lock",
            Self::Memory => "memory",
            Self::Index => "index",
            Self::Flash => "flash",
            Self::Neighbour => "neighbour",
        }
    }

    /// What has happened, and what an operator can do.
    pub fn advice(self) -> &'static str {
        match self {
            Self::Disk => {
                "This member's disk was slow to sync the log. Keep other writers off it, or use a faster one."
            }
            Self::Follower => {
                "A majority was slow to respond. Check the other members' disks and the network, and all members' CPU."
            }
            Self::Leader => {
                "The leader was slow to respond, or there was none. Run LATENCY DOCTOR there, and 'quorate status'."
            }
            Self::Command => "A long command or script ran. SLOWLOG GET shows it on the member that received it.",
            Self::Lock => "A transaction on several shards had locked the keys. Give such keys the same hash tag.",
            Self::Memory => "Memory had to be freed first. Run MEMORY DOCTOR; raise memory-limit, or store less.",
            Self::Index => "A search index was behind the writes. FT.INFO shows its lag; write more slowly.",
            Self::Flash => "Keys had to be read from flash, or to arrive from another shard. Raise the tenant's RAM.",
            Self::Neighbour => "Large writes took turns in the log with other tenants. Send smaller writes.",
        }
    }
}

impl From<Delay> for Cause {
    fn from(delay: Delay) -> Self {
        match delay {
            Delay::Disk => Self::Disk,
            Delay::Applying => Self::Command,
            Delay::Memory => Self::Memory,
            Delay::Preparing => Self::Flash,
            Delay::Followers => Self::Follower,
        }
    }
}

/// The slow waits of one cause.
#[derive(Clone, Copy, Debug)]
pub struct Summary {
    /// What they have waited for.
    pub cause: Cause,
    /// Their number.
    pub count: u64,
    /// The sum of their durations.
    pub total: Duration,
    /// The duration of the longest.
    pub longest: Duration,
    /// When the last one ended.
    pub last: Instant,
}

/// The slow waits since the start or the last reset.
#[derive(Debug, Default)]
pub struct Waits {
    by_cause: Mutex<[Option<Summary>; Cause::ALL.len()]>,
}

impl Waits {
    /// Begins a wait, which ends when the result is dropped.
    pub fn begin(&self, cause: Cause) -> Wait<'_> {
        Wait { waits: self, cause, began: Instant::now() }
    }

    /// Counts a wait that has just ended, if it was slow. Only then does it ask for the cause.
    #[inline]
    pub fn record(&self, waited: Duration, cause: impl FnOnce() -> Cause) {
        if waited >= SLOW {
            self.add(cause(), waited);
        }
    }

    #[cold]
    fn add(&self, cause: Cause, waited: Duration) {
        let now = Instant::now();
        let empty = Summary { cause, count: 0, total: Duration::ZERO, longest: Duration::ZERO, last: now };

        let mut by_cause = self.by_cause.lock();
        let summary = by_cause[cause as usize].get_or_insert(empty);
        summary.count += 1;
        summary.total += waited;
        summary.longest = summary.longest.max(waited);
        summary.last = now;
    }

    /// The causes that have occurred, first the one that has taken the most time.
    pub fn summaries(&self) -> Vec<Summary> {
        let mut summaries = Vec::from_iter(self.by_cause.lock().iter().flatten().copied());
        summaries.sort_by_key(|summary| std::cmp::Reverse(summary.total));
        summaries
    }

    /// Forgets all waits.
    pub fn reset(&self) {
        self.by_cause.lock().fill(None);
    }
}

/// A wait in progress. See [`Waits::begin`].
#[must_use = "the wait ends when this is dropped"]
pub struct Wait<'a> {
    waits: &'a Waits,
    cause: Cause,
    began: Instant,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.waits.record(self.began.elapsed(), || self.cause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slow_waits_are_summed_by_cause_and_ordered_by_their_time() {
        let ms = Duration::from_millis;
        let waits = Waits::default();
        waits.record(ms(9), || unreachable!("a quick wait has no cause"));
        for (cause, waited) in [(Cause::Disk, 10), (Cause::Neighbour, 25), (Cause::Disk, 20)] {
            waits.record(ms(waited), || cause);
        }

        let figures = waits.summaries().into_iter().map(|one| (one.cause, one.count, one.total, one.longest));
        let expected = [(Cause::Disk, 2, ms(30), ms(20)), (Cause::Neighbour, 1, ms(25), ms(25))];
        assert_eq!(Vec::from_iter(figures), expected);

        waits.reset();
        assert!(waits.summaries().is_empty());
    }
}
