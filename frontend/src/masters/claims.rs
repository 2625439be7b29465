//! Which buckets each master must list for scans of all masters. Pure state; times are group time in milliseconds.
//!
//! A *claim* obliges a member to list some buckets until a time, even if it no longer leads them. There are two
//! sources:
//!
//! * A scan that begins claims each bucket for its present master. So the first scan of a client fixes a division of
//!   all buckets, which the client's scans of the other masters still cover.
//! * When a member becomes a master that the last list of masters lacks, that list becomes claims. Its clients do not
//!   scan the new one. Each scan renews these claims, until a client gets a new list.
//!
//! Claims for the present masters change nothing, so a calm cluster lists each key once.

use std::collections::BTreeMap;

use quorate_keyspace::{ALL_BUCKETS, Buckets};
use quorate_raft::MemberId;

/// The buckets of each master.
pub(crate) type Assignment = BTreeMap<MemberId, Buckets>;
/// Members with buckets, and a time for each pair.
pub(super) type Times = BTreeMap<(MemberId, Buckets), u64>;

/// The lifetime of the claims of SCAN, of a file, and of an outdated list. Half of it is for the pauses of the client.
pub(super) const LIFETIME_MS: u64 = 10 * 60_000;
/// Maximum number of claims for one member. More become one.
const MEMBER_CLAIMS: usize = 16;
/// Maximum number of scans whose [`Pass`] is kept between two pages.
const CURSORS: usize = 1024;

/// A scan of one master. Its claims do not age while it runs, because the scans of other masters may follow.
pub(crate) struct Pass {
    /// The claims at its start, each with the time that it keeps.
    left: Times,
}

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Claims {
    /// With the time at which each ends.
    until: Times,
    /// The last list that a client has got.
    listed: Option<Assignment>,
    /// Whether [`Claims::observe`] has turned that list into claims.
    is_outdated: bool,
    /// By the cursor of the next page, each with the time of the last one.
    passes: BTreeMap<u64, (u64, Pass)>,
}

impl Claims {
    /// Whether a client has got a list or begun a scan lately.
    pub(super) fn is_in_use(&self) -> bool {
        self.listed.is_some() || !self.until.is_empty()
    }

    /// The claims that have not ended.
    pub(super) fn current(&mut self, now: u64) -> &Times {
        self.until.retain(|_, until| *until > now);
        &self.until
    }

    /// Adds claims. Returns whether one is new, or ends later than before.
    pub(super) fn merge(&mut self, claims: impl IntoIterator<Item = ((MemberId, Buckets), u64)>, now: u64) -> bool {
        self.current(now);
        let mut has_grown = false;
        for ((member, buckets), until) in claims.into_iter().filter(|(_, until)| *until > now) {
            let own = || self.until.range((member, 0)..=(member, ALL_BUCKETS));
            if own().any(|((_, known), ends)| known & buckets == buckets && *ends >= until) {
                continue;
            }
            let mut claim = (buckets, until);
            if own().count() >= MEMBER_CLAIMS {
                claim = own().fold(claim, |(all, last), ((_, known), ends)| (all | known, last.max(*ends)));
                self.until.retain(|(id, _), _| *id != member);
            }
            self.until.insert((member, claim.0), claim.1);
            has_grown = true;
        }
        has_grown
    }

    /// Claims each bucket for its master.
    pub(super) fn claim(&mut self, masters: &Assignment, lifetime: u64, now: u64) {
        self.merge(masters.iter().map(|(id, buckets)| ((*id, *buckets), now + lifetime)), now);
    }

    fn list_that_lacks(&self, masters: &Assignment) -> Option<&Assignment> {
        self.listed.as_ref().filter(|listed| masters.keys().any(|id| !listed.contains_key(id)))
    }

    /// Turns the last list into claims if it lacks one of these masters. Returns whether it does.
    pub(super) fn compare(&mut self, masters: &Assignment, now: u64) -> bool {
        let Some(outdated) = self.list_that_lacks(masters).cloned() else { return false };
        self.claim(&outdated, LIFETIME_MS, now);
        true
    }

    /// Calls `compare` with the masters that this member sees, but only at the change that outdates the list.
    pub(super) fn observe(&mut self, masters: &Assignment, now: u64) -> bool {
        let was_outdated = self.is_outdated;
        self.is_outdated = self.list_that_lacks(masters).is_some();
        !was_outdated && self.compare(masters, now)
    }

    /// Records a list that a client has got. It stands for earlier lists that have all its masters.
    pub(super) fn list(&mut self, masters: &Assignment, now: u64) {
        self.observe(masters, now);
        (self.listed, self.is_outdated) = (Some(masters.clone()), false);
    }

    /// The buckets that a member must list now.
    pub(super) fn covered(&mut self, me: MemberId, masters: &Assignment, now: u64) -> Buckets {
        // The client's list is outdated, and may be older than any claim.
        let Some(own) = masters.get(&me) else { return ALL_BUCKETS };
        // A client that gets a new list between two scans omits a former master, and may have scanned its successor
        // already.
        let is_mine = |id: &MemberId| *id == me || !masters.contains_key(id);
        self.current(now).keys().filter(|(id, _)| is_mine(id)).fold(*own, |all, (_, buckets)| all | buckets)
    }

    /// Begins a scan of one of this many masters. Each scan costs a claim some time, so that scans without a pause
    /// cannot keep it indefinitely. The scans of all masters together cost half of [`LIFETIME_MS`].
    pub(super) fn begin(&mut self, masters: usize, now: u64) -> Pass {
        let cost = LIFETIME_MS / 2 / masters.max(1) as u64;
        let left = self.current(now).iter().map(|(claim, until)| (*claim, (until - now).saturating_sub(cost)));
        Pass { left: left.collect() }
    }

    /// Notes that a scan still runs. Returns whether that extends a claim.
    pub(super) fn renew(&mut self, pass: &Pass, now: u64) -> bool {
        self.merge(pass.left.iter().map(|(claim, left)| (*claim, now + left)), now)
    }

    /// Keeps a scan until its next page, and returns its cursor. If another scan has this cursor, it gets a slightly
    /// lower one, which can only repeat keys.
    pub(super) fn suspend(&mut self, cursor: u64, pass: Pass, now: u64) -> u64 {
        if self.passes.len() >= CURSORS
            && let Some(oldest) = self.passes.iter().min_by_key(|(_, (at, _))| *at).map(|(cursor, _)| *cursor)
        {
            self.passes.remove(&oldest);
        }
        let free = (1..=cursor).rev().find(|cursor| !self.passes.contains_key(cursor)).unwrap_or(cursor);
        self.passes.insert(free, (now, pass));
        free
    }

    /// The scan that has returned this cursor, if it is known.
    pub(super) fn resume(&mut self, cursor: u64) -> Option<Pass> {
        self.passes.remove(&cursor).map(|(_, pass)| pass)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn masters(buckets: &[Buckets]) -> Assignment {
        (1..).zip(buckets.iter().copied()).filter(|(_, buckets)| *buckets != 0).collect()
    }

    #[test]
    fn claims_outlast_long_scans_of_all_masters_but_not_an_endless_series() {
        let (mut claims, mut now) = (Claims::default(), 0);
        let (before, after) = (masters(&[1, 2, 4 | 8]), masters(&[1 | 8, 2, 4]));
        claims.claim(&before, LIFETIME_MS, now);
        let mut scan = |claims: &mut Claims, pause: u64| {
            let (pass, covered) = (claims.begin(3, now), claims.covered(3, &after, now));
            now += HOUR;
            claims.renew(&pass, now);
            now += pause;
            covered
        };
        assert_eq!([(); 3].map(|()| scan(&mut claims, LIFETIME_MS / 4)), [4 | 8; 3]);
        assert_eq!([(); 3].map(|()| scan(&mut claims, 0))[2], 4);
    }

    #[test]
    fn a_paused_scan_keeps_its_claims_although_a_later_one_passes_it() {
        let (mut claims, after) = (Claims::default(), masters(&[1 | 4, 2]));
        let mut first_page = |masters: &Assignment, now| {
            claims.claim(masters, LIFETIME_MS, now);
            let pass = claims.begin(2, now);
            claims.suspend(77, pass, now)
        };
        let (paused, later) = (first_page(&masters(&[1, 2 | 4]), 0), first_page(&after, HOUR));
        assert!(claims.resume(later).is_some());
        let pass = claims.resume(paused).unwrap();
        claims.renew(&pass, HOUR);
        assert_eq!(claims.covered(2, &after, HOUR), 2 | 4);
    }

    #[test]
    fn a_list_becomes_claims_only_when_it_lacks_a_master() {
        let (mut claims, listed) = (Claims::default(), masters(&[1 | 2, 4 | 8]));
        claims.list(&listed, 0);
        let (swapped, grown) = (masters(&[1, 2 | 4 | 8]), masters(&[1, 4 | 8, 2]));
        assert!(!claims.observe(&swapped, HOUR));
        assert_eq!(claims.covered(1, &swapped, HOUR), 1);
        assert!(claims.observe(&grown, 2 * HOUR));
        assert_eq!([1, 2, 3].map(|id| claims.covered(id, &grown, 2 * HOUR)), [1 | 2, 4 | 8, 2]);
        assert!(!claims.observe(&grown, 3 * HOUR));
        // An idle client begins a scan with its old list.
        assert!(claims.compare(&grown, 3 * HOUR));
        assert_eq!(claims.covered(1, &grown, 3 * HOUR), 1 | 2);
        claims.list(&grown, 4 * HOUR);
        assert!(!claims.compare(&grown, 4 * HOUR));
        assert_eq!(claims.covered(1, &grown, 4 * HOUR), 1);
    }

    #[test]
    fn all_masters_cover_a_former_one_and_that_covers_everything() {
        let (mut claims, after) = (Claims::default(), masters(&[1 | 4, 2]));
        claims.claim(&masters(&[1, 2, 4]), LIFETIME_MS, 0);
        assert_eq!([1, 2, 3].map(|id| claims.covered(id, &after, 1)), [1 | 4, 2 | 4, ALL_BUCKETS]);
    }

    #[test]
    fn many_claims_become_one_that_covers_them() {
        let mut claims = Claims::default();
        (0..100).for_each(|bucket| claims.claim(&masters(&[1 << bucket]), LIFETIME_MS, bucket));
        assert!(claims.current(100).len() <= MEMBER_CLAIMS);
        assert_eq!(claims.covered(1, &masters(&[1]), 100), (1 << 100) - 1);
    }
}
