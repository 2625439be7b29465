//! Calls, time and failures per command, indexed by the command's number in the catalogue.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::histogram::Histogram;

/// The statistics of one command.
#[derive(Debug, Default)]
pub struct CommandStat {
    calls: AtomicU64,
    nanos: AtomicU64,
    rejected: AtomicU64,
    failed: AtomicU64,
    /// Allocated at the first call, because most commands are never called.
    latency: OnceLock<Histogram>,
}

impl CommandStat {
    /// Number of executed calls.
    pub fn calls(&self) -> u64 {
        self.calls.load(Relaxed)
    }
    /// Their total duration in nanoseconds.
    pub fn nanos(&self) -> u64 {
        self.nanos.load(Relaxed)
    }
    /// Calls rejected before execution.
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Relaxed)
    }
    /// Executed calls that returned an error.
    pub fn failed(&self) -> u64 {
        self.failed.load(Relaxed)
    }
    /// The distribution of their duration, if there was a call.
    pub fn latency(&self) -> Option<&Histogram> {
        self.latency.get().filter(|h| h.count() > 0)
    }
}

/// One [`CommandStat`] per command and subcommand.
#[derive(Debug)]
pub struct CommandStats {
    stats: Box<[CommandStat]>,
}

impl CommandStats {
    /// Creates the statistics for `commands` commands.
    pub fn new(commands: usize) -> Self {
        Self { stats: (0..commands).map(|_| CommandStat::default()).collect() }
    }

    /// Counts `calls` calls with a total duration of `nanos`. A run of the same command in a pipeline is recorded once.
    pub fn called(&self, index: usize, calls: u64, nanos: u64) {
        let Some(stat) = self.stats.get(index).filter(|_| calls > 0) else {
            return;
        };
        stat.calls.fetch_add(calls, Relaxed);
        stat.nanos.fetch_add(nanos, Relaxed);
        stat.latency.get_or_init(Histogram::new).record_many(nanos / calls, calls);
    }

    /// Counts a rejected call (arity, permission, state).
    pub fn rejected(&self, index: usize) {
        self.refused(index, 1, 0);
    }

    /// Counts a call that returned an error.
    pub fn failed(&self, index: usize) {
        self.refused(index, 0, 1);
    }

    /// Counts rejected calls, and those that returned an error.
    pub fn refused(&self, index: usize, rejected: u64, failed: u64) {
        if let Some(stat) = self.stats.get(index) {
            stat.rejected.fetch_add(rejected, Relaxed);
            stat.failed.fetch_add(failed, Relaxed);
        }
    }

    /// The statistics of one command.
    pub fn get(&self, index: usize) -> Option<&CommandStat> {
        self.stats.get(index)
    }

    /// All statistics, ordered by index.
    pub fn iter(&self) -> impl Iterator<Item = (usize, &CommandStat)> {
        self.stats.iter().enumerate()
    }

    /// Number of calls of all commands.
    pub fn total_calls(&self) -> u64 {
        self.stats.iter().map(CommandStat::calls).sum()
    }

    /// Resets all counters.
    pub fn reset(&self) {
        for stat in &self.stats {
            for counter in [&stat.calls, &stat.nanos, &stat.rejected, &stat.failed] {
                counter.store(0, Relaxed);
            }
            if let Some(histogram) = stat.latency.get() {
                histogram.reset();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_counts_as_its_calls_and_unknown_indexes_are_ignored() {
        let stats = CommandStats::new(2);
        stats.called(1, 16, 32_000);
        stats.called(1, 0, 5);
        stats.called(9, 1, 1);
        stats.rejected(0);
        stats.failed(1);
        let one = stats.get(1).unwrap();
        assert_eq!((one.calls(), one.nanos(), one.failed()), (16, 32_000, 1));
        assert!(one.latency().unwrap().quantile(0.99) >= 2000);
        assert!(stats.get(0).unwrap().latency().is_none());
        assert_eq!(stats.total_calls(), 16);
        stats.reset();
        assert_eq!(stats.total_calls(), 0);
        assert!(stats.get(1).unwrap().latency().is_none());
    }
}
