//! The time of a group: a replicated value that never goes back and never stands still.
//!
//! The leader stamps entries with it, and every member uses it to expire keys. It follows the monotonic clock from the
//! last applied stamp. It jumps forward only if a majority of the voters' clocks is later. While it is ahead of them it
//! runs 3 % slower, so a TTL lasts at most 3 % longer.

use std::fmt;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Acquire, Ordering::Relaxed, Ordering::Release, fence};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::agreement::Span;
use crate::runtime::Instant;

/// While group time is ahead, it loses one part in this many: its rate is 0.969.
const SLOWDOWN: i64 = 32;

/// A later stamp is damaged. Up to this value no calculation overflows.
const LATEST_MS: u64 = i64::MAX as u64 / 4000;

/// Before there is an agreement, any time is possible.
const UNKNOWN: Span = Span { lower: i64::MIN / 4, upper: i64::MAX / 4 };

/// Group time as a function of the monotonic clock. All in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ClockMapping {
    /// The monotonic clock when this mapping began.
    from: i64,
    /// Group time at that moment.
    time: i64,
    /// The agreed wall clock minus the monotonic clock.
    agreed: Span,
}

impl ClockMapping {
    fn at(&self, monotonic: i64) -> i64 {
        let passed = (monotonic - self.from).max(0);
        let free = self.time + passed;
        let slow = free - passed / SLOWDOWN;
        free.clamp(self.agreed.lower + monotonic, self.agreed.upper + monotonic).max(slow)
    }
}

/// Group time on one member, and the machine's wall clock, which only takes part in the agreement.
///
/// Reading it takes one reading of the monotonic clock and no lock.
pub struct GroupClock {
    wall_us: Box<dyn Fn() -> u64 + Send + Sync>,
    /// The latest time that was returned or observed, in milliseconds.
    latest_ms: AtomicU64,
    mapping: Mutex<ClockMapping>,
    /// A copy of the mapping that readers use without a lock. It is valid if `version` is even, and the same before and
    /// after.
    version: AtomicU64,
    copy: [AtomicI64; 4],
    /// The index of the latest membership in this member's log. Others read it with the wall clock.
    pub(crate) membership: AtomicU64,
}

impl fmt::Debug for GroupClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupClock").field("mapping", &*self.mapping.lock()).finish_non_exhaustive()
    }
}

impl Default for GroupClock {
    /// Uses the machine's own wall clock.
    fn default() -> Self {
        Self::new(|| SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64)
    }
}

pub(crate) fn monotonic_us() -> i64 {
    (Instant::now().as_nanos() / 1000) as i64
}

impl GroupClock {
    /// Uses a wall clock that returns microseconds since 1970.
    pub fn new(wall_us: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        let mapping = ClockMapping { from: 0, time: 0, agreed: UNKNOWN };
        let clock = Self {
            wall_us: Box::new(wall_us),
            latest_ms: AtomicU64::new(0),
            mapping: Mutex::new(mapping),
            version: AtomicU64::new(0),
            copy: Default::default(),
            membership: AtomicU64::new(0),
        };
        clock.publish(mapping);
        clock
    }

    /// Returns the group's time, in milliseconds since 1970. It never returns less than before.
    pub fn now_ms(&self) -> u64 {
        #[cfg(madsim)]
        if mutants::on(Mutant::WallClockExpiry) {
            let wall = self.wall_us() as u64 / 1000;
            return wall.max(self.latest_ms.fetch_max(wall, Relaxed));
        }
        let now = (self.read().at(monotonic_us()) / 1000) as u64;
        let latest = self.latest_ms.load(Relaxed);
        // One write per millisecond, not one per reader.
        if now <= latest { latest } else { now.max(self.latest_ms.fetch_max(now, Relaxed)) }
    }

    /// Moves forward to a group time seen elsewhere: in an applied entry, an installed state, or on another member. In
    /// milliseconds since 1970.
    pub fn observe(&self, stamp_ms: u64) {
        if stamp_ms <= self.latest_ms.load(Relaxed) {
            return;
        }
        self.latest_ms.fetch_max(stamp_ms, Relaxed);
        let (now, stamp) = (monotonic_us(), stamp_ms.min(LATEST_MS) as i64 * 1000);
        if stamp > self.read().at(now) {
            self.steer(|mapping| ClockMapping { from: now, time: stamp.max(mapping.at(now)), ..mapping });
        }
    }

    /// Returns how far group time is ahead of a majority of the clocks; zero if it is not. In microseconds.
    pub(super) fn ahead_us(&self) -> i64 {
        let (mapping, now) = (self.read(), monotonic_us());
        (mapping.at(now) - mapping.agreed.upper - now).max(0)
    }

    /// Returns whether any clocks have agreed since this member started. Until then its time lacks the outage, if all
    /// members were down.
    pub(super) fn is_bounded(&self) -> bool {
        self.read().agreed != UNKNOWN
    }

    /// Sets the agreed span of the wall clocks, minus this member's monotonic clock.
    pub(super) fn bound(&self, agreed: Span) {
        let now = monotonic_us();
        self.steer(|mapping| ClockMapping { from: now, time: mapping.at(now), agreed });
    }

    /// Returns the machine's wall clock, in microseconds since 1970.
    pub(crate) fn wall_us(&self) -> i64 {
        (self.wall_us)() as i64
    }

    fn steer(&self, change: impl FnOnce(ClockMapping) -> ClockMapping) {
        let mut mapping = self.mapping.lock();
        *mapping = change(*mapping);
        self.publish(*mapping);
    }

    /// The caller holds the lock of the mapping, or is the only one that knows this clock.
    fn publish(&self, mapping: ClockMapping) {
        let version = self.version.load(Relaxed);
        self.version.store(version + 1, Relaxed);
        fence(Release);
        let words = [mapping.from, mapping.time, mapping.agreed.lower, mapping.agreed.upper];
        for (place, word) in self.copy.iter().zip(words) {
            place.store(word, Relaxed);
        }
        self.version.store(version + 2, Release);
    }

    fn read(&self) -> ClockMapping {
        let before = self.version.load(Acquire);
        let [from, time, lower, upper] = [0, 1, 2, 3].map(|nth| self.copy[nth].load(Relaxed));
        fence(Acquire);
        if before.is_multiple_of(2) && before == self.version.load(Relaxed) {
            return ClockMapping { from, time, agreed: Span { lower, upper } };
        }
        // A writer is changing the copy.
        *self.mapping.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000;

    fn at(offset: i64) -> Span {
        Span { lower: offset, upper: offset }
    }

    #[test]
    fn without_an_agreement_time_continues_from_the_last_stamp() {
        let mapping = ClockMapping { from: 5 * SECOND, time: 1000 * SECOND, agreed: UNKNOWN };
        assert_eq!(mapping.at(5 * SECOND), 1000 * SECOND);
        assert_eq!(mapping.at(65 * SECOND), 1060 * SECOND);
    }

    #[test]
    fn time_jumps_forward_to_the_agreed_time_but_never_back() {
        let behind = ClockMapping { from: 0, time: 1000 * SECOND, agreed: at(5000 * SECOND) };
        assert_eq!(behind.at(0), 5000 * SECOND);
        let ahead = ClockMapping { from: 0, time: 5000 * SECOND, agreed: at(4999 * SECOND) };
        assert_eq!(ahead.at(0), 5000 * SECOND);
        let (after, wall) = (ahead.at(16 * SECOND), 5015 * SECOND);
        assert_eq!(after, 5015 * SECOND + SECOND / 2, "half of the second is made up for");
        assert!(after > wall);
        assert_eq!(ahead.at(60 * SECOND), 5059 * SECOND, "they have met");
    }

    /// Whatever is agreed on and whenever it is read: time goes forward, by 0.96 of real time at least, and by more
    /// than real time only to reach what a majority says.
    #[test]
    fn the_rate_of_time_is_bounded() {
        let mut chance = super::super::tests::chance(3);
        for _ in 0..200 {
            let (mut now, mut mapping) = (0, ClockMapping { from: 0, time: 1 << 50, agreed: UNKNOWN });
            let mut last = mapping.at(now);
            for _ in 0..200 {
                let passed = 1000 + chance(2_000_000) as i64;
                now += passed;
                let time = mapping.at(now);
                assert!(time - last >= passed * 96 / 100, "{mapping:?} at {now}: {last}, then {time}");
                let floor = mapping.agreed.lower + now;
                assert!(time - last <= passed || time == floor, "{mapping:?} at {now}: {last}, then {time}");
                last = time;
                if chance(3) == 0 {
                    let lower = time - now + chance(20_000_000) as i64 - 10_000_000;
                    let agreed = Span { lower, upper: lower + chance(1_000_000) as i64 };
                    mapping = ClockMapping { from: now, time, agreed };
                    last = mapping.at(now);
                    assert!(last >= time);
                }
            }
        }
    }

    #[test]
    fn time_never_goes_below_an_observed_stamp() {
        let clock = GroupClock::default();
        clock.bound(at(0));
        let stamp = clock.now_ms() + 3_600_000;
        clock.observe(stamp);
        let first = clock.now_ms();
        assert!(first >= stamp);
        assert!(clock.ahead_us() > 3_599 * SECOND);
        clock.observe(5);
        assert!(clock.now_ms() >= first);
        clock.bound(at(2 * 3600 * SECOND));
        assert!(clock.now_ms() >= 2 * 3_600_000, "a majority says that it is later");
        assert_eq!(clock.ahead_us(), 0);
    }

    #[test]
    fn readers_never_see_half_a_change() {
        let clock = std::sync::Arc::new(GroupClock::default());
        let (writer, limit) = (clock.clone(), 1 << 40);
        let writing = std::thread::spawn(move || {
            for round in 0..200_000i64 {
                // Mixing the fields of two courses would give a time that is years ahead.
                let (from, time) = if round % 2 == 0 { (0, 0) } else { (-limit * 4, -limit * 4) };
                writer.steer(|mapping| ClockMapping { from, time, ..mapping });
            }
        });
        while !writing.is_finished() {
            let mapping = clock.read();
            assert_eq!(mapping.from, mapping.time);
        }
        writing.join().unwrap();
    }
}
