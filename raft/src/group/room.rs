//! Decides which units a leader accepts while disks are full.
//!
//! A follower cannot choose among its entries. If the leader accepted writes while a majority had full disks, these
//! would use up the rest of their logs, and no deletion could commit any more. So the leader asks the voters while its
//! log grows.
//!
//! The same questions show whether the kept log of a witness has reached its cap (`witness.rs`).

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use super::Group;
use super::replica::Replica;
use crate::chain::Chain;
use crate::codec::witness::KeptLog;
use crate::error::ProposeError;
use crate::runtime::spawn;
use crate::types::{MemberId, Metrics};

/// The reason with which a member answers [`GroupRequest::Fit`](super::messages::GroupRequest::Fit). All versions use
/// these words.
pub(super) const DISK_IS_FULL: &str = "its disk is full";
/// The reason if even deletions could use up its log. It ends with [`DISK_IS_FULL`].
pub(super) const LOG_IS_FULL: &str = "its log cannot grow, and its disk is full";
/// The reason with which a witness answers at the cap of its kept log.
const KEPT_LOG_IS_FULL: &str = "its kept log is full";
/// The reason at twice the cap, which only deletions can reach. It ends with [`KEPT_LOG_IS_FULL`].
const KEPT_LOG_OVERFLOWS: &str = "it takes no deletions, and its kept log is full";
/// The leader asks again once the log has grown by this much, at most once in a round of maintenance.
const ASK_EVERY_BYTES: u64 = 256 << 10;
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

impl Group {
    /// Like [`Group::propose_chain`], for a unit that adds no data. A full disk accepts it while the log has room to
    /// delete.
    pub async fn propose_deletion(&self, unit: Chain) -> Result<Bytes, ProposeError> {
        self.hand_in(unit, Replica::has_room_to_delete).await
    }

    /// Whether this member's log can take more of the leader's entries. It still can within the margin of a full disk.
    pub fn can_append(&self) -> bool {
        self.handle.with(Replica::can_append) == Some(true)
    }

    /// Whether this member leads, and rejects writes because the kept log of a witness has reached its cap.
    #[doc(hidden)]
    pub fn is_kept_log_full(&self) -> bool {
        self.handle.voter_disks.is_kept_log_full.load(Relaxed)
    }

    /// Whether this member leads, and would reject a unit of this size that adds data.
    pub fn lacks_room_for(&self, bytes: usize) -> bool {
        self.handle.with(|replica| !replica.has_room_for(bytes) && replica.consensus.raft.is_leader()) == Some(true)
    }
}

impl Replica {
    fn can_append(&self) -> bool {
        self.consensus.log.has_room_to_delete(0) && !self.consensus.disk.hangs()
    }

    pub(super) fn has_room_for(&self, bytes: usize) -> bool {
        self.consensus.log.has_room_for(bytes) && !self.voter_disks.are_full.load(Relaxed)
    }

    fn has_room_to_delete(&self, bytes: usize) -> bool {
        self.consensus.log.has_room_to_delete(bytes) && !self.voter_disks.are_logs_full.load(Relaxed)
    }

    /// Asks the other voters about their disks in the background, if that is due.
    pub(super) fn watch_voter_disks(self: &Arc<Self>, metrics: &Metrics) {
        let disks = &self.voter_disks;
        if !self.consensus.raft.is_leader() {
            disks.is_kept_log_full.store(false, Relaxed);
            disks.are_logs_full.store(false, Relaxed);
            return disks.are_full.store(false, Relaxed);
        }

        let log_bytes = self.consensus.machine.checkpoints().log_bytes.load(Relaxed);
        let has_grown = log_bytes.abs_diff(disks.asked_at_bytes.load(Relaxed)) >= ASK_EVERY_BYTES;
        let is_due = has_grown || disks.are_full.load(Relaxed);
        if !is_due || disks.is_asking.swap(true, Relaxed) {
            return;
        }
        disks.asked_at_bytes.store(log_bytes, Relaxed);

        let replica = self.clone();
        let voters = Vec::from_iter(metrics.membership_config.voter_ids());
        spawn(async move {
            let answers = replica.ask_followers(&voters).await;
            let disks = &replica.voter_disks;
            // A cap counts even if the leader has a majority without that witness, which would get the entries anyway.
            let is_reported = |reason: &str| answers.iter().any(|answer| answer.ends_with(reason.as_bytes()));
            let is_capped = is_reported(KEPT_LOG_IS_FULL);
            let are_full = is_capped || prevents_majority(DISK_IS_FULL, &answers, voters.len());
            let are_logs_full =
                is_reported(KEPT_LOG_OVERFLOWS) || prevents_majority(LOG_IS_FULL, &answers, voters.len());

            disks.is_kept_log_full.store(is_capped, Relaxed);
            disks.are_full.store(are_full, Relaxed);
            disks.are_logs_full.store(are_logs_full, Relaxed);
            disks.is_asking.store(false, Relaxed);
        });
    }

    /// Asks the other connected voters whether they are fit. A missing answer is empty.
    async fn ask_followers(&self, voters: &[MemberId]) -> Vec<Bytes> {
        let ask = |id: &MemberId| self.ask_if_fit(*id, 0, ANSWER_TIMEOUT);
        let followers = voters.iter().filter(|id| **id != self.me.member && self.transport.is_connected(**id));
        join_all(followers.map(ask).collect::<Vec<_>>()).await
    }
}

/// Returns the reason with which a witness reports that its kept log is full, if it is.
pub(super) fn kept_log_refusal(kept: &KeptLog) -> Option<&'static str> {
    let overflows = kept.bytes / 2 >= kept.cap_bytes;
    kept.is_full().then_some(if overflows { KEPT_LOG_OVERFLOWS } else { KEPT_LOG_IS_FULL })
}

/// Whether the leader needs a follower that has answered with this reason for its majority.
fn prevents_majority(reason: &str, answers: &[Bytes], voters: usize) -> bool {
    let full = answers.iter().filter(|answer| answer.ends_with(reason.as_bytes())).count();
    let with_room = 1 + answers.len() - full;
    full > 0 && with_room <= voters / 2
}
