//! Remembers how the members have behaved over several surveys, and derives their [`Health`] from that. One report
//! cannot show that a member has been silent for long, or has only just returned.
//!
//! Only the leader of the meta group has this state, and only in memory. A new leader begins anew, so it replaces no
//! member before it has waited for `replace-after` itself.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_raft::MemberId;
use tokio::time::Instant;

use crate::placer::Health;

/// A member gets no replica and no leadership until it has served for this time.
const PROBATION: Duration = Duration::from_secs(3);
/// A member whose disk was too full for a copy gets no other one for this time.
const REFUSED_COPY_PAUSE: Duration = Duration::from_secs(300);

/// What the leader has seen of the members.
#[derive(Default)]
pub(crate) struct Sightings {
    /// The term in which this member has made these sightings.
    term: u64,
    members: BTreeMap<MemberId, Sighting>,
}

impl Sightings {
    /// Forgets the sightings of another term, and those of members that the surveys no longer ask.
    pub(crate) fn forget_outdated(&mut self, term: u64, surveyed: &[MemberId]) {
        if self.term != term {
            *self = Self { term, members: BTreeMap::new() };
        }
        self.members.retain(|id, _| surveyed.contains(id));
    }

    /// Adds what a survey has found out about a member, and returns all that is known about it.
    pub(crate) fn record(&mut self, id: MemberId, observed: Observation, now: Instant) -> &Sighting {
        let first = Sighting { zone: None, answered_at: now, unfit_at: None, refused_copy_at: None };
        let sighting = self.members.entry(id).or_insert(first);

        match observed.contact {
            Contact::Reported { zone } => {
                sighting.zone = zone;
                sighting.answered_at = now;
            }
            Contact::Alive => sighting.answered_at = now,
            Contact::Silent => {}
        }

        if !observed.is_fit {
            sighting.unfit_at = Some(now);
        }
        if observed.refuses_copy {
            sighting.refused_copy_at = Some(now);
        }
        sighting
    }
}

/// What one survey has found out about a member.
pub(crate) struct Observation {
    pub(crate) contact: Contact,
    /// The member can take replicas and leaderships at present.
    pub(crate) is_fit: bool,
    /// The leader of a shard reports that the member has no room for its copy.
    pub(crate) refuses_copy: bool,
}

/// How a member has responded to a survey.
#[derive(PartialEq, Eq)]
pub(crate) enum Contact {
    /// It has sent its report.
    Reported { zone: Option<String> },
    /// It has not reported, but answers Raft's messages. It may be busy, or run an earlier version.
    Alive,
    /// It does not respond.
    Silent,
}

/// What the leader has seen of one member.
pub(crate) struct Sighting {
    /// The zone in its last report. A member that is down still counts for its zone.
    pub(crate) zone: Option<String>,
    answered_at: Instant,
    /// When it was last unable to take replicas.
    unfit_at: Option<Instant>,
    /// When it last had no room for a copy.
    refused_copy_at: Option<Instant>,
}

impl Sighting {
    /// `replace_after` is the setting of that name; `None` if members are never replaced.
    pub(crate) fn health(&self, now: Instant, replace_after: Option<Duration>) -> Health {
        if replace_after.is_some_and(|limit| now - self.answered_at >= limit) {
            Health::Lost
        } else if self.unfit_at.is_some_and(|at| now - at < PROBATION) {
            Health::Down
        } else {
            Health::Up
        }
    }

    pub(crate) fn has_lately_refused_copy(&self, now: Instant) -> bool {
        self.refused_copy_at.is_some_and(|at| now - at < REFUSED_COPY_PAUSE)
    }
}
