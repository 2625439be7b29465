//! Decides when a leader compares its replicas: regularly, and soon after one of them has become a copy.
//!
//! A copy has no vote until a comparison confirms it. So each copy asks its leader for one.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::Pace;
use crate::codec::comparison::{ComparisonRequest, Digest, Standing};
use crate::config::paged_interval;
use crate::group::replica::Replica;
use crate::runtime::Instant;
use crate::types::MemberId;

/// The next comparison waits for this many times the work of the last one, so that they take less than 1 % of a core.
const REST: u32 = 150;
/// The pause between two checks whether a comparison is due. That depends on the clock and on the cost of the last digest.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What a replica remembers of past comparisons, and those that it owes as a leader.
#[derive(Default)]
pub(crate) struct Comparisons(Mutex<Record>);

#[derive(Default)]
struct Record {
    running: usize,
    /// The completed comparison with the highest index.
    last: Option<Completed>,
    /// A copy waits for a comparison after this entry.
    wanted_after: Option<u64>,
    /// A removal waits for a comparison, so that does not rest.
    is_urgent: bool,
    /// The index of the last comparison that has outvoted this replica, and the right digest there.
    outvoted_by: Option<(u64, Digest)>,
}

struct Completed {
    index: u64,
    ended: Instant,
    /// The replicas that have got their verdict, or that apply no entries.
    examined: BTreeSet<MemberId>,
}

/// Counts a comparison as running until it is dropped.
pub(super) struct Running<'a>(&'a Comparisons);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.0.lock().running -= 1;
    }
}

impl Comparisons {
    pub(super) fn begin(&self) -> Running<'_> {
        self.0.lock().running += 1;
        Running(self)
    }

    pub(super) fn complete(&self, index: u64, examined: BTreeSet<MemberId>) {
        let mut record = self.0.lock();
        record.is_urgent = false;
        record.wanted_after.take_if(|after| *after < index);
        if record.last.as_ref().is_none_or(|last| last.index < index) {
            record.last = Some(Completed { index, ended: Instant::now(), examined });
        }
    }

    /// Notes that a copy waits for a comparison after this entry.
    pub(super) fn schedule(&self, after: u64) {
        let mut record = self.0.lock();
        record.wanted_after = record.wanted_after.max(Some(after));
    }

    /// Notes that a removal waits for a comparison.
    pub(super) fn schedule_urgently(&self) {
        self.0.lock().is_urgent = true;
    }

    /// Returns whether a replica has taken part in a comparison after this entry.
    pub(super) fn has_compared(&self, id: MemberId, after: u64) -> bool {
        self.0.lock().last.as_ref().is_some_and(|last| last.index > after && last.examined.contains(&id))
    }

    pub(super) fn note_outvoted(&self, index: u64, right: Digest) {
        self.0.lock().outvoted_by = Some((index, right));
    }

    pub(super) fn outvoted_by(&self) -> Option<(u64, Digest)> {
        self.0.lock().outvoted_by
    }

    /// Returns why a comparison is due, if one is. `regular_at` is the time of the next regular one.
    fn occasion(&self, regular_at: Instant, rest: Duration) -> Option<Occasion> {
        let record = self.0.lock();
        // A later comparison voids the digests that replicas still compute for an earlier one.
        if record.running > 0 {
            return None;
        }

        let has_rested = record.last.as_ref().is_none_or(|last| last.ended.elapsed() >= rest);
        if record.is_urgent {
            Some(Occasion::Removal)
        } else if Instant::now() >= regular_at {
            Some(Occasion::Regular)
        } else {
            (record.wanted_after.is_some() && has_rested).then_some(Occasion::Copy)
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    Regular,
    Copy,
    Removal,
}

/// What a copy has asked for. A new leader knows nothing of it, so the term is a part of it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Plea {
    since: u64,
    term: u64,
}

/// Compares the replicas while this member leads, and asks for comparisons while it has a copy. Runs as long as the replica.
pub(crate) async fn watch(group: Weak<Replica>, every: Duration) {
    if every.is_zero() {
        return;
    }
    // Groups that open together take turns.
    let Some(turn) = group.upgrade().map(|replica| (replica.id.wrapping_sub(1) % 256 * 97 % 256) as u32) else {
        return;
    };
    let mut last = Instant::now() + every / 256 * turn;
    let mut heard_plea = None;

    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(replica) = group.upgrade().filter(|replica| !replica.is_stopping()) else { return };
        replica.ask_for_comparison(&mut heard_plea).await;
        if !replica.consensus.raft.is_leader() {
            continue;
        }

        let machine = &replica.consensus.machine;
        let rest = (machine.digest_work() * REST).max(paged_interval(machine.paged_bytes()));
        let Some(occasion) = replica.comparisons.occasion(last + every.max(rest), rest) else { continue };

        // A member that returns may have copies of hundreds of groups, and each digest takes a tenth of a core.
        let turn = (occasion == Occasion::Copy).then(|| replica.siblings.comparison_turn.try_lock());
        let Ok(_turn) = turn.transpose() else { continue };

        // The comparison logs and counts its result itself.
        let pace = if occasion == Occasion::Removal { Pace::Hurried } else { Pace::Background };
        if let Err(error) = replica.compare(pace).await {
            tracing::info!(group = replica.id, %error, "cannot compare the members' data");
        }
        last = Instant::now();
    }
}

impl Replica {
    /// Asks the leader for a comparison if this replica is a copy, unless that leader has heard the same plea before.
    async fn ask_for_comparison(self: &Arc<Self>, heard: &mut Option<Plea>) {
        let Standing::Copy { since } = self.consensus.machine.independence().standing() else { return };
        let Some((leader, _)) = self.known_leader() else { return };
        let plea = Plea { since, term: self.leader.lock().term };

        // The copy may not be installed yet.
        let has_state = !self.consensus.is_damaged() && self.consensus.machine.applied_index() >= Some(since);
        let is_alone = || self.consensus.metrics().membership_config.nodes().count() == 1;
        if *heard == Some(plea) || !has_state || is_alone() {
            return;
        }

        // A leader before 0.7.0 rejects the request, and would reject the next one too.
        if self.ask_about_comparison(leader, ComparisonRequest::Schedule { after: since }).await.is_ok() {
            *heard = Some(plea);
        }
    }
}
