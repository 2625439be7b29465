//! Readings of the members' wall clocks, and the time on which a majority of the voters agrees.
//!
//! Wall clocks decide nothing but this bound on group time: see [`GroupClock`].
//!
//! Invariant: former voters agree on nothing. A member that replays the log passes through old memberships, in which
//! one wrong clock can be a majority. So it ignores the clocks of members that know a later one. Every majority of
//! former voters has such a member, because a majority of them has stored the change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::agreement::{Span, agreement};
use super::group_clock::{GroupClock, GroupTime, monotonic_us};
use crate::types::MemberId;

/// A clock that was not read for this long counts as silent. In microseconds.
const FORGOTTEN_AFTER: i64 = 10_000_000;
/// Maximum drift between two clocks: one part in this many. NTP slews by half of that.
const DRIFT: i64 = 1000;
/// Group time goes back if it is ahead by more than this, in microseconds. It makes up for less within a minute.
const MOST_AHEAD: i64 = 2_000_000;
/// Minimum time between two warnings about the same clock, in microseconds.
const WARN_EVERY: i64 = 600_000_000;

/// One reading of a wall clock. All in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reading {
    /// This member's monotonic clock when the answer arrived.
    at: i64,
    wall: i64,
    /// The wall clock minus the monotonic clock, up to `error`.
    offset: i64,
    error: i64,
}

impl Reading {
    /// A clock that showed `wall` at some time between `asked` and `answered` on this member's monotonic clock.
    pub(crate) fn new(asked: i64, wall: i64, answered: i64) -> Self {
        Self { at: answered, wall, offset: wall - asked.midpoint(answered), error: (answered - asked) / 2 + 1 }
    }

    /// Returns the possible offsets at `now`.
    fn span(self, now: i64) -> Span {
        let error = self.error + (now - self.at).max(0) / DRIFT;
        Span { lower: self.offset - error, upper: self.offset + error }
    }

    /// Returns the more exact of two readings of the same clock. The newer one also wins if the clock was set in
    /// between.
    fn or_newer(self, newer: Self) -> Self {
        let (old, new) = (self.span(newer.at), newer.span(newer.at));
        let apart = old.upper < new.lower || new.upper < old.lower;
        if apart || newer.error <= (old.upper - old.lower) / 2 { newer } else { self }
    }
}

/// What this member knows about another member's clock.
#[derive(Clone, Copy, Debug)]
struct MemberClock {
    /// The most exact reading.
    best: Reading,
    /// The monotonic clock at the last answer, in microseconds.
    last: i64,
    /// The index of the latest membership that it knows.
    membership: u64,
}

/// The voters of a membership, and its index in the log.
pub(crate) struct Voters {
    pub(crate) ids: BTreeSet<MemberId>,
    pub(crate) index: u64,
}

/// One round of readings, which decides whether group time goes back.
///
/// It compares wall clocks with the group time from before they were read. That needs no monotonic clock, so a member
/// that was frozen meanwhile cannot take the others' progress for an error.
pub(crate) struct Round {
    began: GroupTime,
    /// The wall clocks of the voters that have answered, in microseconds since 1970.
    walls: Vec<Span>,
}

impl Round {
    /// Returns the time on which a majority of the voters agrees, in milliseconds, if group time was far ahead of it.
    fn earlier_agreement(&self, voters: usize) -> Option<u64> {
        let agreed = agreement(voters, &self.walls).filter(|agreed| agreed.is_exact())?;
        let is_far_ahead = self.began.ms as i64 * 1000 - agreed.upper > MOST_AHEAD;
        is_far_ahead.then_some(agreed.upper.max(0) as u64 / 1000)
    }
}

#[derive(Default)]
struct Readings {
    /// The era in which the clocks were read.
    era: u16,
    clocks: BTreeMap<MemberId, MemberClock>,
    /// The last agreement that was exact.
    exact: Option<Span>,
    /// When the last warning about a member, or about group time (`None`), was logged. In microseconds of the monotonic
    /// clock.
    warned: BTreeMap<Option<MemberId>, i64>,
}

impl Readings {
    fn add(&mut self, id: MemberId, reading: Reading, membership: u64) {
        let best = self.clocks.get(&id).map_or(reading, |clock| clock.best.or_newer(reading));
        self.clocks.insert(id, MemberClock { best, last: reading.at, membership });
    }

    /// Returns the time on which a majority of the voters agrees. `None`: the last agreement stands.
    fn agree(&mut self, now: i64, voters: &Voters) -> Option<Span> {
        self.clocks.retain(|_, clock| now - clock.last <= FORGOTTEN_AFTER);
        let clocks = voters.ids.iter().filter_map(|id| self.clocks.get(id));
        let spans: Vec<Span> =
            clocks.filter(|clock| clock.membership <= voters.index).map(|clock| clock.best.span(now)).collect();
        let agreed = agreement(voters.ids.len(), &spans)?;
        if agreed.is_exact() {
            self.exact = Some(agreed);
        }
        Some(agreed)
    }

    /// Two of three clocks are a majority, but if they differ, only the third one can show which is wrong.
    fn are_settled(&self, voters: &BTreeSet<MemberId>) -> bool {
        let all_are_known = !voters.is_empty() && voters.iter().all(|id| self.clocks.contains_key(id));
        self.exact.is_some() || all_are_known
    }
}

/// The clocks of a group's members, and the group time that they agree on.
pub(crate) struct Clocks {
    clock: Arc<GroupClock>,
    readings: Mutex<Readings>,
}

impl Clocks {
    pub(crate) fn new(clock: Arc<GroupClock>) -> Self {
        Self { clock, readings: Mutex::default() }
    }

    /// Locks the readings, and forgets those of an earlier era, which may be those of the wrong clocks.
    fn readings(&self) -> MutexGuard<'_, Readings> {
        let mut readings = self.readings.lock();
        let era = self.clock.era();
        if readings.era != era {
            *readings = Readings { era, ..Readings::default() };
        }
        readings
    }

    /// Begins a round with this member's own clock.
    pub(crate) fn begin_round(&self, me: MemberId, voters: &Voters) -> Round {
        let mut round = Round { began: self.clock.now(), walls: Vec::new() };
        if voters.ids.contains(&me) {
            self.count(&mut round, self.clock.wall_us(), voters);
        }
        self.agree(me, voters);
        round
    }

    /// Records a reading of another member's clock, and the index of the latest membership that it knows.
    pub(crate) fn add(&self, round: &mut Round, id: MemberId, reading: Reading, membership: u64, voters: &Voters) {
        if voters.ids.contains(&id) && membership <= voters.index {
            self.count(round, reading.wall, voters);
        }

        let mut readings = self.readings();
        if readings.era == round.began.era {
            readings.add(id, reading, membership);
        }
    }

    /// Adds a voter's wall clock to a round. Begins the next era if that completes a majority for an earlier time.
    fn count(&self, round: &mut Round, wall: i64, voters: &Voters) {
        round.walls.push(Span { lower: wall, upper: wall });
        if let Some(agreed_ms) = round.earlier_agreement(voters.ids.len()) {
            self.clock.go_back(round.began.era, agreed_ms);
        }
    }

    /// Returns group time.
    pub(crate) fn clock(&self) -> &Arc<GroupClock> {
        &self.clock
    }

    /// Notes the index of the latest membership in this member's log.
    pub(crate) fn note_membership(&self, index: u64) {
        self.clock.membership.store(index, Relaxed);
    }

    /// Returns whether a majority of the voters' clocks has agreed exactly, or no further clock could help.
    pub(crate) fn are_settled(&self, voters: &BTreeSet<MemberId>) -> bool {
        self.readings().are_settled(voters)
    }

    /// Reads this member's own clock, and bounds group time by what a majority of the voters agrees on.
    pub(crate) fn agree(&self, me: MemberId, voters: &Voters) {
        let mut readings = self.readings();
        let asked = monotonic_us();
        let wall = self.clock.wall_us();
        let own = Reading::new(asked, wall, monotonic_us());
        // Reading this member's own clock takes no time, so the newest reading is the best.
        readings.clocks.insert(me, MemberClock { best: own, last: own.at, membership: voters.index });
        if let Some(span) = readings.agree(own.at, voters) {
            self.clock.bound(readings.era, span);
        }
    }

    /// Bounds group time by the voters of a dependent group that this member leads, unless a majority of all members
    /// has done that. They may return first after an outage, and serve clients for any time. One clock alone is never
    /// believed.
    pub(crate) fn agree_at_first(&self, voters: impl Iterator<Item = MemberId>) {
        if self.clock.is_bounded() {
            return;
        }
        let (voters, readings, now) = (voters.collect::<Vec<_>>(), self.readings(), monotonic_us());
        let spans: Vec<Span> = voters.iter().filter_map(|id| Some(readings.clocks.get(id)?.best.span(now))).collect();
        if let Some(span) = agreement(voters.len(), &spans).filter(|span| spans.len() > 1 && span.is_exact()) {
            self.clock.bound(readings.era, span);
        }
    }

    /// Returns how far each clock is ahead of the agreed time, in milliseconds. Empty until there is an agreement.
    pub(crate) fn skews_ms(&self) -> BTreeMap<MemberId, i64> {
        let readings = self.readings();
        let Some(agreed) = readings.exact.map(Span::middle) else { return BTreeMap::new() };
        readings.clocks.iter().map(|(id, clock)| (*id, (clock.best.offset - agreed) / 1000)).collect()
    }

    /// Returns how far group time is ahead of the agreed time.
    pub(crate) fn time_ahead(&self) -> Duration {
        Duration::from_micros(self.clock.ahead_us().unsigned_abs())
    }

    /// Returns whether to log a warning about a member's clock, or about group time (`None`). If so, it counts as
    /// logged.
    pub(crate) fn may_warn(&self, about: Option<MemberId>, now: i64) -> bool {
        let warned = &mut self.readings.lock().warned;
        let due = warned.get(&about).is_none_or(|at| now - at >= WARN_EVERY);
        if due {
            warned.insert(about, now);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: i64 = 1000;
    const HOUR: i64 = 3_600_000_000;

    #[test]
    fn time_goes_back_only_if_a_majority_agrees_on_a_much_earlier_one() {
        let goes_back_to = |walls: &[i64]| {
            let walls = walls.iter().map(|wall| Span { lower: *wall, upper: *wall }).collect();
            Round { began: GroupTime { era: 0, ms: 24 * HOUR as u64 / 1000 }, walls }.earlier_agreement(3)
        };
        assert_eq!(goes_back_to(&[HOUR, HOUR + MS]), Some(3_600_001));
        assert_eq!(goes_back_to(&[24 * HOUR, HOUR, HOUR]), Some(3_600_000));

        assert_eq!(goes_back_to(&[HOUR]), None);
        assert_eq!(goes_back_to(&[HOUR, 24 * HOUR]), None);
        assert_eq!(goes_back_to(&[HOUR, 24 * HOUR, 24 * HOUR]), None);
        assert_eq!(goes_back_to(&[HOUR, 2 * HOUR, 3 * HOUR]), None);
        assert_eq!(goes_back_to(&[24 * HOUR - MOST_AHEAD; 3]), None);
    }

    fn first_three() -> Voters {
        Voters { ids: BTreeSet::from([1, 2, 3]), index: 0 }
    }

    #[test]
    fn a_reading_contains_the_offset_for_any_delay() {
        let mut chance = super::super::tests::chance(5);
        for _ in 0..1000 {
            let (there, back, offset) = (chance(50_000) as i64, chance(50_000) as i64, chance(1 << 50) as i64);
            let reading = Reading::new(7, 7 + there + offset, 7 + there + back);
            let span = reading.span(reading.at);
            assert!(span.lower <= offset && offset <= span.upper);
        }
    }

    #[test]
    fn the_most_exact_reading_counts_until_it_is_outdated() {
        let quick = Reading::new(0, 100, 200);
        let slow = Reading::new(MS, 10 * MS, 20 * MS);
        assert_eq!(quick.or_newer(slow), quick);
        let much_later = Reading::new(30_000 * MS, 30_010 * MS, 30_020 * MS);
        assert_eq!(quick.or_newer(much_later), much_later);
        let set = Reading::new(MS, HOUR, 20 * MS);
        assert_eq!(quick.or_newer(set), set);
    }

    #[test]
    fn the_last_agreement_holds_without_a_majority() {
        let voters = first_three();
        let mut readings = Readings::default();
        let reading = |at: i64, offset: i64| Reading { at, wall: at + offset, offset, error: 1 };
        for id in 1..=3 {
            readings.add(id, reading(0, 5 * MS), 0);
        }
        assert_eq!(readings.agree(0, &voters).map(Span::middle), Some(5 * MS));
        // Two clocks are silent for a long time, and the third one is set to another time.
        readings.add(1, reading(2 * FORGOTTEN_AFTER, HOUR), 0);
        assert_eq!(readings.agree(2 * FORGOTTEN_AFTER, &voters), None);
        assert_eq!(readings.exact.map(Span::middle), Some(5 * MS));
        // Of two one must be wrong: together they only bound the time.
        readings.add(2, reading(2 * FORGOTTEN_AFTER, 5 * MS), 0);
        assert!(readings.agree(2 * FORGOTTEN_AFTER, &voters).is_some_and(|span| !span.is_exact()));
        assert_eq!(readings.exact.map(Span::middle), Some(5 * MS));
    }

    #[test]
    fn a_wrong_clock_settles_nothing_until_the_others_are_read() {
        let voters = first_three();
        for (third, is_exact) in [(5 * MS, true), (-HOUR, false)] {
            let mut readings = Readings::default();
            assert!(!readings.are_settled(&BTreeSet::new()), "the group is not known yet");
            for (id, offset, settled) in [(1, 5 * MS, false), (2, HOUR, false), (3, third, true)] {
                readings.add(id, Reading { at: 0, wall: offset, offset, error: 1 }, 0);
                readings.agree(0, &voters);
                assert_eq!(readings.are_settled(&voters.ids), settled, "{id}");
            }
            assert_eq!(readings.exact.is_some(), is_exact);
        }
    }

    #[test]
    fn former_voters_agree_on_nothing() {
        let mut readings = Readings::default();
        // Of five voters, the first two are wrong, and one of them lags too.
        for (id, offset, membership) in [(1, HOUR, 0), (2, HOUR, 9), (3, 0, 9), (4, 0, 9), (5, 0, 9)] {
            readings.add(id, Reading { at: 0, wall: offset, offset, error: 1 }, membership);
        }
        assert_eq!(readings.agree(0, &first_three()), None);
        assert_eq!(readings.agree(0, &Voters { ids: (1..=5).collect(), index: 9 }).map(Span::middle), Some(0));
    }

    #[test]
    fn members_without_a_vote_are_shown_and_decide_nothing() {
        let clocks = Clocks::new(Arc::default());
        for (id, ahead) in [(2, 0), (3, HOUR), (4, HOUR), (5, HOUR)] {
            let now = monotonic_us();
            let wall = clocks.clock.wall_us();
            clocks.readings().add(id, Reading::new(now, wall + ahead, monotonic_us()), 0);
        }
        clocks.agree(1, &first_three());
        let skews = clocks.skews_ms();
        let hours: Vec<i64> = skews.values().map(|ms| (ms + 1000) / 3_600_000).collect();
        assert_eq!(hours, [0, 0, 1, 1, 1]);
    }

    #[test]
    fn the_voters_of_a_dependent_group_agree_only_while_all_members_have_not() {
        let clocks = Clocks::new(Arc::default());
        let read = |id, ahead| {
            clocks.readings().add(id, Reading::new(monotonic_us(), clocks.clock.wall_us() + ahead, monotonic_us()), 0)
        };
        let hours_ahead = || (clocks.clock.now_ms() as i64 * MS - clocks.clock.wall_us() + HOUR / 2).div_euclid(HOUR);
        for (id, ahead) in [(1, 0), (2, 0), (4, HOUR), (5, HOUR)] {
            read(id, ahead);
        }
        for voters in [&[4][..], &[4, 6, 7], &[2, 4, 6]] {
            clocks.agree_at_first(voters.iter().copied());
            assert!(!clocks.clock.is_bounded(), "{voters:?}");
        }
        clocks.agree_at_first([1, 2, 3].into_iter());
        assert_eq!(hours_ahead(), 0);
        clocks.agree_at_first([1, 4, 5].into_iter());
        assert_eq!(hours_ahead(), 0);
    }

    #[test]
    fn warnings_are_rare_for_each_clock() {
        let clocks = Clocks::new(Arc::default());
        assert!(clocks.may_warn(Some(1), 5) && clocks.may_warn(Some(2), 6) && clocks.may_warn(None, 7));
        assert!(!clocks.may_warn(Some(1), 8));
        assert!(clocks.may_warn(Some(1), 5 + WARN_EVERY));
    }
}
