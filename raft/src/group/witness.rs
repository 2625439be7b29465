//! A witness: a voter that keeps the log, and never has the data. `docs/internals/witness.md` has the argument.
//!
//! A witness passes over entries, stands back and hands over like a damaged replica (`repair.rs`). This file has what
//! differs: it purges only settled entries (`consensus/settled.rs`), and the rest is its *kept log*. At the cap of that
//! log, the leader rejects writes (`room.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;

use super::Group;
use super::keeping::Attempt;
use super::messages::{GroupRequest, outcome};
use super::replica::Replica;
use crate::codec::witness::KeptLog;
use crate::runtime::{Instant, spawn};
use crate::services::GROUPS;
use crate::types::{MemberId, witnesses_in};

/// Minimum time between two regular attempts to purge, because each makes the copies sync their logs.
const PURGE_PAUSE: Duration = Duration::from_millis(500);
/// How long a witness may take to report its kept log.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

impl Group {
    /// Returns whether this member's replica is open, and is a witness.
    #[doc(hidden)]
    pub fn is_witness(&self) -> bool {
        self.handle.with(|replica| replica.consensus.is_witness()) == Some(true)
    }

    /// Returns whether this member's replica is open, and has an intact state. A witness has none, and neither has a
    /// damaged or unloaded replica.
    #[doc(hidden)]
    pub fn has_data(&self) -> bool {
        self.intact_replica().is_some()
    }

    /// Returns the members whose replicas are witnesses, including those that do not vote yet.
    #[doc(hidden)]
    pub fn witnesses(&self) -> BTreeSet<MemberId> {
        let listed =
            self.handle.with(|replica| witnesses_in(replica.consensus.metrics().membership_config.membership()));
        listed.unwrap_or_else(|| self.handle.placement.lock().witnesses())
    }

    /// Returns the [`Group::voters`] that are no witnesses.
    #[doc(hidden)]
    pub fn voters_with_data(&self) -> Vec<MemberId> {
        let witnesses = self.witnesses();
        self.voters().into_iter().filter(|id| !witnesses.contains(id)).collect()
    }

    /// Returns the kept log of this member's replica, if that is a witness.
    #[doc(hidden)]
    pub fn own_kept_log(&self) -> Option<KeptLog> {
        self.handle.with(Replica::kept_log)?
    }

    /// Asks the witness on any member for its kept log. `None` if the member has no witness, or does not respond.
    #[doc(hidden)]
    pub async fn kept_log(&self, id: MemberId) -> Option<KeptLog> {
        if id == self.member_id() {
            return self.own_kept_log();
        }

        let request = GroupRequest::KeptLog.encode(self.id());
        let answer = self.handle.transport.call(id, GROUPS, request, REPORT_TIMEOUT).await.ok()?;
        let is_answered = answer.first() == Some(&outcome::DONE);
        if is_answered { KeptLog::read(answer.slice(1..)).ok() } else { None }
    }
}

// The witness' own part.
impl Replica {
    /// Returns what the last attempt to purge has left. `None` unless this replica is a witness.
    pub(super) fn kept_log(&self) -> Option<KeptLog> {
        if !self.consensus.is_witness() {
            return None;
        }
        let last = self.keeping.last.lock();
        let cap_bytes = self.siblings.kept_log_cap.load(Relaxed);
        Some(KeptLog { bytes: last.kept_bytes, cap_bytes, awaited: last.awaited.clone() })
    }

    /// Returns the size up to which a log is not worth a purge, nor a report.
    fn small_log_bytes(&self) -> u64 {
        let cap_bytes = self.siblings.kept_log_cap.load(Relaxed);
        self.limits.keep_log_bytes.min(self.limits.checkpoint_log_bytes).min(cap_bytes / 4)
    }

    /// Call this in each round of maintenance.
    pub(super) fn purge_witness_if_due(self: &Arc<Self>) {
        let log = &self.consensus.log;
        let last = self.keeping.last.lock();
        let rested = last.ended.elapsed();
        let is_reported = last.kept_bytes > 0;
        drop(last);

        let is_large = log.bytes() > self.small_log_bytes();
        let blocks_others = log.pinned_bytes() > self.limits.checkpoint_log_bytes || !log.has_room();
        // The log has users' values, which should not outlast their deletion for longer than on a copy.
        let is_old = rested >= self.limits.checkpoint_interval;
        let is_wanted = log.first_index().is_some() && (is_large || blocks_others || is_old);

        if (is_wanted || is_reported) && rested >= PURGE_PAUSE {
            self.begin_witness_purge();
        }
    }

    /// Purges the settled entries in the background, unless that is under way.
    pub(super) fn begin_witness_purge(self: &Arc<Self>) {
        if self.keeping.purging.is_in_progress() {
            return;
        }
        let replica = self.clone();
        spawn(async move {
            let _purging = replica.keeping.purging.begin();
            let attempt = replica.purge_settled().await;
            *replica.keeping.last.lock() = attempt;
        });
    }

    async fn purge_settled(&self) -> Attempt {
        let consensus = &self.consensus;
        // The position comes first, so that the memberships are at least as new as the entries that go.
        let position = consensus.machine.applied();
        let Some(applied) = position.index() else { return Attempt::default() };
        let effective = consensus.metrics().membership_config;

        // A change that is not committed may be undone, so both memberships count.
        let mut memberships = vec![position.membership.membership()];
        if effective.log_id() > position.membership.log_id() {
            memberships.push(effective.membership());
        }
        let settled = consensus.sync_inquiry.settled(&memberships).await;

        let upto = settled.index.map(|index| index.min(applied));
        if let Some(upto) = upto.filter(|upto| *upto > self.purged())
            && let Err(error) = self.purge_without_state(upto).await
        {
            tracing::warn!(group = self.id, %error, "a witness cannot save its position, and keeps its log; retrying");
        }

        let kept_bytes = consensus.log.bytes_after(upto).saturating_sub(consensus.log.bytes_after(Some(applied)));
        if kept_bytes <= self.small_log_bytes() {
            return Attempt::default();
        }
        Attempt { ended: Instant::now(), kept_bytes, awaited: settled.awaited }
    }
}

// The part of the copies. A witness that lacks purged entries catches up only while enough copies run, so until then
// the group would not survive the loss of a copy.
impl Replica {
    /// Returns how far a copy may purge its log, at most `upto`, so that no witness that runs needs a snapshot.
    pub(super) async fn spare_witnesses(&self, upto: u64) -> u64 {
        let membership = self.consensus.metrics().membership_config;
        let synced = self.synced_by_witnesses().await;
        let upto = synced.values().flatten().copied().filter(|index| *index >= self.purged()).fold(upto, u64::min);

        // If a copy is missing as well, the group may need that witness as soon as it returns.
        let has_silent_voter = membership.voter_ids().any(|id| synced.get(&id) == Some(&None));
        if !has_silent_voter {
            return upto;
        }
        let settled = self.consensus.sync_inquiry.settled_position(self.consensus.machine.applied()).await;
        upto.min(settled.and_then(|position| position.index()).unwrap_or(0))
    }

    /// Returns whether all witnesses have an entry on their disks.
    pub(super) async fn have_witnesses_synced(&self, index: u64) -> bool {
        self.synced_by_witnesses().await.into_values().all(|synced| synced >= Some(index))
    }

    async fn synced_by_witnesses(&self) -> BTreeMap<MemberId, Option<u64>> {
        let membership = self.consensus.metrics().membership_config;
        let inquiry = &self.consensus.sync_inquiry;
        let witnesses = membership.nodes().filter(|(_, listed)| listed.is_witness);
        let questions: Vec<_> =
            witnesses.map(|(id, listed)| async move { (*id, inquiry.synced_by(*id, listed).await) }).collect();
        join_all(questions).await.into_iter().collect()
    }
}
