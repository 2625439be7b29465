//! Members that should lead only if no other member can: those with priority 0, a damaged state, or many entries to
//! apply.
//!
//! Such a member withholds its pre-vote requests for a while, so that any other voter that can win does so first. It
//! votes as usual, and accepts a transfer that names it. Safety: a withheld request is the same as a lost one.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::Instant;
use crate::types::MemberId;

/// A member withholds its requests for this many maximum election timeouts: another voter has at least two attempts.
const DELAY: u32 = 3;
/// A request after this many timeouts without one begins a new campaign. openraft repeats its requests within three.
const PAUSE: u32 = 20;
/// A member stands back with more entries to apply, because it could answer no write before them.
const BACKLOG: u64 = 256;

/// This member's attempts to be elected in one term.
#[derive(Clone, Copy)]
struct Campaign {
    term: u64,
    began: Instant,
    last_request: Instant,
}

/// The members that stand back, as far as this member knows.
pub(crate) struct StandBack {
    me: MemberId,
    election_max: Duration,
    members: Mutex<BTreeSet<MemberId>>,
    campaign: Mutex<Option<Campaign>>,
    is_damaged: AtomicBool,
}

impl StandBack {
    pub(crate) fn new(me: MemberId, election_max: Duration) -> Self {
        Self {
            me,
            election_max,
            members: Mutex::default(),
            campaign: Mutex::default(),
            is_damaged: AtomicBool::new(false),
        }
    }

    pub(crate) fn set_damaged(&self, is_damaged: bool) {
        self.is_damaged.store(is_damaged, Relaxed);
    }

    pub(crate) fn set(&self, id: MemberId, stands_back: bool) {
        let mut members = self.members.lock();
        if stands_back {
            members.insert(id);
        } else {
            members.remove(&id);
        }
    }

    pub(crate) fn contains(&self, id: MemberId) -> bool {
        self.members.lock().contains(&id)
    }

    /// Whether this member stands back. `backlog` counts the entries that it has not applied.
    pub(crate) fn applies(&self, backlog: u64) -> bool {
        self.contains(self.me) || backlog > BACKLOG || self.is_damaged.load(Relaxed)
    }

    /// Records that this member wants to request pre-votes for `term`, and returns whether it must not do so yet.
    /// `backlog`: the entries that it has not applied.
    pub(crate) fn withholds_request(&self, term: u64, backlog: u64, now: Instant) -> bool {
        if !self.applies(backlog) {
            return false;
        }
        let mut campaign = self.campaign.lock();
        let continued =
            campaign.filter(|last| last.term == term && now - last.last_request < self.election_max * PAUSE);
        let began = continued.map_or(now, |campaign| campaign.began);
        *campaign = Some(Campaign { term, began, last_request: now });
        now - began < self.election_max * DELAY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_campaign_begins_with_a_delay() {
        let (start, stand_back) = (Instant::now(), StandBack::new(1, Duration::from_millis(100)));
        let withholds = |term, ms| stand_back.withholds_request(term, 0, start + Duration::from_millis(ms));
        stand_back.set(2, true);
        assert!(!withholds(5, 0), "only another member stands back");
        stand_back.set(1, true);
        assert_eq!([0, 299, 300, 2000].map(|ms| withholds(5, ms)), [true, true, false, false]);
        assert_eq!([9000, 9300].map(|ms| withholds(5, ms)), [true, false], "the leader was back in between");
        assert!(withholds(6, 9400), "another term");
        stand_back.set(1, false);
        assert!(!withholds(6, 9401));
        assert!(stand_back.withholds_request(7, BACKLOG + 1, start));
    }
}
