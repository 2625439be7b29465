//! Decides when the member defragments, and how fast.

use std::time::Duration;

use quorate_common::config::{Id, Settings};
use quorate_common::memory::Pressure;
use quorate_common::metrics::process;

use crate::member::Member;

/// Stacks and the allocator's spare pages take about this much, so only `activedefrag` cares about smaller gaps.
const LEAST_GAP_BYTES: u64 = 8 << 20;
/// Near a limit, gaps may take one of this many parts of the data. That keeps them below a tenth of `maxmemory`.
const GAP_PARTS: u64 = 12;
/// The share of a core for passes near a limit, and under pressure.
const NEAR_LIMIT_PERCENT: u32 = 25;
pub(super) const FULL_SPEED: u32 = 100;

/// The delay after a pass without gain is a multiple of its work, or of this time if that is more.
const LEAST_DELAY: Duration = Duration::from_millis(100);
/// How often that delay doubles at most, without and with pressure.
const DOUBLINGS: u32 = 9;
const PRESSED_DOUBLINGS: u32 = 4;

/// A sample of the member's memory, in bytes.
#[derive(Clone, Copy)]
pub(super) struct Memory {
    pub(super) allocated: u64,
    /// Resident, but not allocated. That includes memory that no pass can free, such as the interpreters of scripts.
    pub(super) gaps: u64,
    /// `memory-limit`; 0: none.
    limit: u64,
    pub(super) pressure: Pressure,
}

impl Memory {
    pub(super) fn of(member: &Member) -> Self {
        let allocated = member.metrics.process_bytes();
        // A program with another allocator counts nothing.
        let gaps = if allocated == 0 { 0 } else { process::anonymous_bytes().saturating_sub(allocated) };
        Self {
            allocated,
            gaps,
            limit: member.metrics.process_limit(),
            pressure: member.metrics.local.headroom().pressure(),
        }
    }

    /// The share of a core that defragmenting should take. `None` if the gaps can stay.
    pub(super) fn cpu_percent(&self, settings: &Settings) -> Option<u32> {
        self.percent_for_limits(settings.maxmemory()).max(self.percent_for_activedefrag(settings))
    }

    fn percent_for_limits(&self, maxmemory: u64) -> Option<u32> {
        if self.gaps < LEAST_GAP_BYTES {
            return None;
        }
        if self.pressure > Pressure::Low {
            return Some(FULL_SPEED);
        }

        let resident = self.allocated + self.gaps;
        let has_little_headroom = self.limit > 0 && resident > self.limit / 2;
        let exceeds_maxmemory = maxmemory > 0 && resident > maxmemory;
        let is_near_limit = has_little_headroom || exceeds_maxmemory;

        let data = if maxmemory > 0 { self.allocated.min(maxmemory) } else { self.allocated };
        (is_near_limit && self.gaps > data / GAP_PARTS).then_some(NEAR_LIMIT_PERCENT)
    }

    /// As in Redis, the effort rises evenly between the two thresholds.
    fn percent_for_activedefrag(&self, settings: &Settings) -> Option<u32> {
        let setting = |id| settings.number(id).unsigned_abs();
        let is_on = setting(Id::Activedefrag) == 1;
        if !is_on || self.gaps < setting(Id::ActiveDefragIgnoreBytes) {
            return None;
        }

        let lower = setting(Id::ActiveDefragThresholdLower);
        let excess = (self.gaps * 100 / self.allocated.max(1)).checked_sub(lower)?;
        let span = setting(Id::ActiveDefragThresholdUpper).saturating_sub(lower).max(1);

        let most = setting(Id::ActiveDefragCycleMax);
        let least = setting(Id::ActiveDefragCycleMin).min(most);
        Some((least + (most - least) * excess.min(span) / span) as u32)
    }
}

/// The result of a pass.
#[derive(Clone, Copy, Default)]
pub(super) struct Outcome {
    pub(super) has_gained: bool,
    /// The gaps at its end.
    pub(super) gaps: u64,
    /// The data that it has left out because of views.
    pub(super) shared_bytes: u64,
    /// Whether the pressure was critical at its start. Otherwise new gaps from entries may have hidden its gain.
    pub(super) was_critical: bool,
    /// Its duration without its pauses.
    pub(super) work: Duration,
}

/// Delays passes while they gain nothing.
#[derive(Default)]
pub(super) struct PassDelay {
    /// The number of passes since the last gain.
    failures: u32,
    /// The largest gaps that one of them has left.
    gaps: u64,
    last: Outcome,
}

impl PassDelay {
    pub(super) fn record(&mut self, outcome: &Outcome) {
        *self = if outcome.has_gained {
            Self::default()
        } else {
            Self { failures: self.failures.saturating_add(1), gaps: self.gaps.max(outcome.gaps), last: *outcome }
        };
    }

    /// The time from the end of the last pass to the next one.
    pub(super) fn delay(&self, memory: &Memory, shared_bytes: u64) -> Duration {
        let has_new_gaps = memory.gaps > self.gaps + LEAST_GAP_BYTES.max(self.gaps / 8);
        let has_view_ended = shared_bytes + LEAST_GAP_BYTES <= self.last.shared_bytes;
        let has_become_critical = memory.pressure == Pressure::Critical && !self.last.was_critical;
        if self.failures == 0 || has_new_gaps || has_view_ended || has_become_critical {
            return Duration::ZERO;
        }

        let doublings = if memory.pressure == Pressure::Low { DOUBLINGS } else { PRESSED_DOUBLINGS };
        self.last.work.max(LEAST_DELAY) * (1 << doublings.min(self.failures - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    fn with_gaps(megabytes: u64) -> Memory {
        Memory { allocated: 1000 * MB, gaps: megabytes * MB, limit: 100_000 * MB, pressure: Pressure::Low }
    }

    #[test]
    fn the_effort_follows_the_limits_and_the_thresholds() {
        let settings = Settings::default();
        let percent = |memory: Memory| memory.cpu_percent(&settings);
        assert_eq!(percent(with_gaps(900)), None);
        assert_eq!(percent(Memory { limit: 1400 * MB, ..with_gaps(50) }), None);
        assert_eq!(percent(Memory { limit: 1400 * MB, ..with_gaps(100) }), Some(NEAR_LIMIT_PERCENT));
        assert_eq!(percent(Memory { pressure: Pressure::High, ..with_gaps(50) }), Some(FULL_SPEED));

        settings.assign(Id::Activedefrag, "yes");
        assert_eq!([99, 100, 550, 5000].map(with_gaps).map(percent), [None, Some(1), Some(13), Some(25)]);
    }

    #[test]
    fn each_setting_of_activedefrag_changes_the_effort() {
        // With the defaults, these gaps get 13 %.
        for (id, value, percent) in [
            (Id::Activedefrag, "no", None),
            (Id::ActiveDefragIgnoreBytes, "600mb", None),
            (Id::ActiveDefragThresholdLower, "55", Some(1)),
            (Id::ActiveDefragThresholdUpper, "55", Some(25)),
            (Id::ActiveDefragCycleMin, "15", Some(20)),
            (Id::ActiveDefragCycleMax, "61", Some(31)),
        ] {
            let settings = Settings::default();
            settings.assign(Id::Activedefrag, "yes");
            assert_eq!(with_gaps(550).cpu_percent(&settings), Some(13));
            settings.assign(id, value);
            assert_eq!(with_gaps(550).cpu_percent(&settings), percent, "{id:?}");
        }
    }

    #[test]
    fn passes_without_gain_become_rare_until_something_changes() {
        let mut pass_delay = PassDelay::default();
        let failure = Outcome { gaps: 100 * MB, work: Duration::from_secs(1), ..Outcome::default() };
        let critical = Memory { pressure: Pressure::Critical, ..with_gaps(105) };

        (0..50).for_each(|_| pass_delay.record(&failure));
        assert_eq!(pass_delay.delay(&with_gaps(105), 0).as_secs(), 512);
        assert!(pass_delay.delay(&with_gaps(120), 0).is_zero());
        assert!(pass_delay.delay(&critical, 0).is_zero());

        pass_delay.record(&Outcome { was_critical: true, shared_bytes: 50 * MB, ..failure });
        assert_eq!(pass_delay.delay(&critical, 50 * MB).as_secs(), 16);
        assert!(pass_delay.delay(&critical, 0).is_zero(), "the view has ended");

        pass_delay.record(&Outcome { has_gained: true, ..failure });
        assert!(pass_delay.delay(&with_gaps(105), 0).is_zero());
    }
}
