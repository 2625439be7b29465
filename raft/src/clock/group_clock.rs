//! The time of a group: a replicated value that never stands still, and never goes back within an era.
//!
//! The leader stamps entries with it, and every member uses it to expire keys. It follows the monotonic clock from the
//! last applied stamp. It jumps forward only if a majority of the voters' clocks is later. While it is a little ahead
//! of them it runs 3 % slower, so a TTL lasts at most 3 % longer. If it is far ahead, the next era begins at their
//! time.
//!
//! Invariant: a time of an earlier era changes nothing. So a member or a shard that has not heard of the correction yet
//! cannot set the time ahead again.

use std::cmp::Ordering;
use std::fmt;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, fence};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::agreement::Span;
use crate::runtime::Instant;
use crate::signal::Signal;

/// While group time is ahead, it loses one part in this many: its rate is 0.969.
const SLOWDOWN: i64 = 32;

/// The bits of a [`GroupTime`]'s milliseconds. They reach beyond the year 10000.
const MS_BITS: u32 = 48;
/// A later stamp is damaged. Up to this value no calculation overflows.
const LATEST_MS: u64 = (1 << MS_BITS) - 1;

/// Before there is an agreement, any time is possible.
const UNKNOWN: Span = Span { lower: i64::MIN / 4, upper: i64::MAX / 4 };

/// A moment in group time. Each moment of an era follows all moments of earlier eras.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupTime {
    /// How often the time has gone back.
    pub era: u16,
    /// Milliseconds since 1970.
    pub ms: u64,
}

impl GroupTime {
    /// One number with the same order, for an atomic.
    fn to_bits(self) -> u64 {
        u64::from(self.era) << MS_BITS | self.ms.min(LATEST_MS)
    }

    fn from_bits(bits: u64) -> Self {
        Self { era: (bits >> MS_BITS) as u16, ms: bits & LATEST_MS }
    }
}

/// Group time as a function of the monotonic clock. All in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ClockMapping {
    era: u16,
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
    /// The latest time that was returned or observed, as [`GroupTime::to_bits`].
    latest: AtomicU64,
    mapping: Mutex<ClockMapping>,
    /// A copy of the mapping that readers use without a lock. It is valid if `version` is even, and the same before and
    /// after.
    version: AtomicU64,
    copy: [AtomicI64; 5],
    /// Whether all members know eras.
    may_begin_eras: AtomicBool,
    /// Signals that an era has begun, or that the clocks have first agreed in it.
    changed: Signal,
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
        let mapping = ClockMapping { era: 0, from: 0, time: 0, agreed: UNKNOWN };
        let clock = Self {
            wall_us: Box::new(wall_us),
            latest: AtomicU64::new(0),
            mapping: Mutex::new(mapping),
            version: AtomicU64::new(0),
            copy: Default::default(),
            may_begin_eras: AtomicBool::new(false),
            changed: Signal::default(),
            membership: AtomicU64::new(0),
        };
        clock.publish(mapping);
        clock
    }

    /// Returns the group's time. It never returns less than before.
    pub fn now(&self) -> GroupTime {
        let mapping = self.read();
        let now_us = mapping.at(monotonic_us());
        #[cfg(madsim)]
        let now_us = if mutants::on(Mutant::WallClockExpiry) { self.wall_us() } else { now_us };

        let now = GroupTime { era: mapping.era, ms: (now_us / 1000) as u64 }.to_bits();
        let latest = self.latest.load(Relaxed);
        // One write per millisecond, not one per reader.
        GroupTime::from_bits(if now <= latest { latest } else { now.max(self.latest.fetch_max(now, Relaxed)) })
    }

    /// Returns the group's time in milliseconds since 1970. It goes back when an era begins.
    pub fn now_ms(&self) -> u64 {
        self.now().ms
    }

    /// Moves on to a group time seen elsewhere: in an applied entry, an installed state, or on another member.
    pub fn observe(&self, stamp: GroupTime) {
        if stamp.to_bits() <= self.latest.load(Relaxed) {
            return;
        }

        let now = monotonic_us();
        let stamp_us = stamp.ms.min(LATEST_MS) as i64 * 1000;
        let before = self.read();
        if (stamp.era, stamp_us) > (before.era, before.at(now)) {
            self.steer(|mapping| match stamp.era.cmp(&mapping.era) {
                Ordering::Less => mapping,
                Ordering::Equal => ClockMapping { from: now, time: stamp_us.max(mapping.at(now)), ..mapping },
                // The former agreement is that of the wrong clocks.
                Ordering::Greater => ClockMapping { era: stamp.era, from: now, time: stamp_us, agreed: UNKNOWN },
            });
        }
        self.latest.fetch_max(stamp.to_bits(), Relaxed);
    }

    /// Lets the time go back from now on. Call it once all members know eras.
    pub fn allow_eras(&self) {
        self.may_begin_eras.store(true, Relaxed);
    }

    /// Begins the era after `era` at an earlier time, unless it has begun already.
    pub(super) fn go_back(&self, era: u16, to_ms: u64) {
        let Some(next) = era.checked_add(1).filter(|_| self.may_begin_eras.load(Relaxed)) else { return };
        if self.era() == era {
            self.observe(GroupTime { era: next, ms: to_ms });
        }
    }

    /// Returns the latest era that this member knows.
    pub(crate) fn era(&self) -> u16 {
        self.read().era
    }

    /// Returns that era, if the clocks have agreed in it. Until then, this member's time may be an old one from the
    /// log, to which no shard should go back.
    pub fn agreed_era(&self) -> Option<u16> {
        let mapping = self.read();
        (mapping.agreed != UNKNOWN).then_some(mapping.era)
    }

    /// Signals that the era or [`GroupClock::agreed_era`] has changed.
    pub fn changed(&self) -> &Signal {
        &self.changed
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

    /// Sets the agreed span of the wall clocks, minus this member's monotonic clock, unless they were read in an
    /// earlier era.
    pub(super) fn bound(&self, era: u16, agreed: Span) {
        let now = monotonic_us();
        self.steer(|mapping| {
            if mapping.era == era { ClockMapping { era, from: now, time: mapping.at(now), agreed } } else { mapping }
        });
    }

    /// Returns the machine's wall clock, in microseconds since 1970.
    pub(crate) fn wall_us(&self) -> i64 {
        (self.wall_us)() as i64
    }

    fn steer(&self, change: impl FnOnce(ClockMapping) -> ClockMapping) {
        let mut mapping = self.mapping.lock();
        let before = *mapping;
        let after = change(before);
        *mapping = after;
        self.publish(after);
        drop(mapping);

        if before.era != after.era || before.agreed == UNKNOWN && after.agreed != UNKNOWN {
            self.changed.notify();
        }
    }

    /// The caller holds the lock of the mapping, or is the only one that knows this clock.
    fn publish(&self, mapping: ClockMapping) {
        let version = self.version.load(Relaxed);
        self.version.store(version + 1, Relaxed);
        fence(Release);
        let words = [mapping.era.into(), mapping.from, mapping.time, mapping.agreed.lower, mapping.agreed.upper];
        for (place, word) in self.copy.iter().zip(words) {
            place.store(word, Relaxed);
        }
        self.version.store(version + 2, Release);
    }

    fn read(&self) -> ClockMapping {
        let before = self.version.load(Acquire);
        let [era, from, time, lower, upper] = [0, 1, 2, 3, 4].map(|nth| self.copy[nth].load(Relaxed));
        fence(Acquire);
        if before.is_multiple_of(2) && before == self.version.load(Relaxed) {
            return ClockMapping { era: era as u16, from, time, agreed: Span { lower, upper } };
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
        let mapping = ClockMapping { era: 0, from: 5 * SECOND, time: 1000 * SECOND, agreed: UNKNOWN };
        assert_eq!(mapping.at(5 * SECOND), 1000 * SECOND);
        assert_eq!(mapping.at(65 * SECOND), 1060 * SECOND);
    }

    #[test]
    fn time_jumps_forward_to_the_agreed_time_but_never_back() {
        let behind = ClockMapping { era: 0, from: 0, time: 1000 * SECOND, agreed: at(5000 * SECOND) };
        assert_eq!(behind.at(0), 5000 * SECOND);
        let ahead = ClockMapping { era: 0, from: 0, time: 5000 * SECOND, agreed: at(4999 * SECOND) };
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
            let (mut now, mut mapping) = (0, ClockMapping { era: 0, from: 0, time: 1 << 50, agreed: UNKNOWN });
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
                    mapping = ClockMapping { era: 0, from: now, time, agreed };
                    last = mapping.at(now);
                    assert!(last >= time);
                }
            }
        }
    }

    #[test]
    fn time_never_goes_below_an_observed_stamp() {
        let clock = GroupClock::default();
        clock.bound(0, at(0));
        let stamp = clock.now_ms() + 3_600_000;
        clock.observe(GroupTime { era: 0, ms: stamp });
        let first = clock.now_ms();
        assert!(first >= stamp);
        assert!(clock.ahead_us() > 3_599 * SECOND);
        clock.observe(GroupTime { era: 0, ms: 5 });
        assert!(clock.now_ms() >= first);
        clock.bound(0, at(2 * 3600 * SECOND));
        assert!(clock.now_ms() >= 2 * 3_600_000, "a majority says that it is later");
        assert_eq!(clock.ahead_us(), 0);
    }

    #[test]
    fn nothing_from_an_earlier_era_sets_the_time_ahead_again() {
        const DAY_MS: u64 = 86_400_000;
        let clock = GroupClock::default();
        let wrong = GroupTime { era: 0, ms: 10 * DAY_MS };
        clock.observe(wrong);
        clock.go_back(0, 9 * DAY_MS);
        assert!(clock.now() >= wrong && clock.era() == 0, "a member may not know eras");

        clock.allow_eras();
        clock.go_back(0, 9 * DAY_MS);
        clock.observe(wrong);
        clock.bound(0, at(10 * DAY_MS as i64 * 1000));
        clock.go_back(0, DAY_MS);
        assert_eq!((clock.now().era, clock.now_ms() / DAY_MS, clock.agreed_era()), (1, 9, None));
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
