//! The leader's record of the logs and disks of the other members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;

use crate::consensus::fork;
use crate::runtime::Instant;
use crate::signal::Signal;
use crate::throttle::Throttle;
use crate::transport::{RequestError, code};
use crate::types::{MemberId, Vote};

/// A member's report about its disk counts for this long. The leader asks again sooner.
const REPORT_LASTS: Duration = Duration::from_secs(5);
/// After a snapshot, the log is kept as long as its receiver acknowledges more of it within this time.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// A member gets each entry at once for this time after a request of its clients.
const SERVES_FOR: Duration = Duration::from_millis(100);

/// The progress of a snapshot that is being sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotProgress {
    /// Chunks sent and confirmed.
    pub chunks_done: u64,
    /// Chunks in all.
    pub chunks_total: u64,
    /// Bytes sent.
    pub bytes_sent: u64,
}

/// A problem of a member that an operator has to solve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// The member no longer has entries that it had acknowledged. Remove it, and let it join again as a new member.
    LostData,
    /// The member's disk is full.
    NoRoom,
    /// The member's disk completes no write or sync.
    DiskHangs,
}

/// How far a member's log is known to match, and the leadership under which it was confirmed.
struct Matched {
    vote: Vote,
    /// The placement number of the replica that has confirmed it.
    replica: u32,
    index: u64,
    /// The member has lost acknowledged entries, and this was reported.
    lost_data: bool,
}

/// A member's last report that its disk is full or hangs.
struct DiskReport {
    trouble: Trouble,
    reported: Instant,
}

/// The entries that the receiver of a snapshot needs next.
struct NeededLog {
    /// The last index that the receiver has, or that the snapshot covers.
    after: u64,
    /// When the receiver got there. `None` while the snapshot is sent.
    since: Option<Instant>,
}

/// The members that this member replicates to.
#[derive(Default)]
pub(crate) struct Followers {
    /// A request to some follower has lacked the commit of entries that the leader had yet to apply. The streams only
    /// set this, because one does not know what the others have sent. The group's watch clears it, and sends
    /// heartbeats.
    pub(crate) lack_commit: AtomicBool,
    matched: Mutex<BTreeMap<MemberId, Matched>>,
    disks: Mutex<BTreeMap<MemberId, DiskReport>>,
    /// The last leadership under which each member acknowledged entries that it had not synced.
    unsynced: Mutex<BTreeMap<MemberId, Vote>>,
    /// The last committed index of a member that has forked (`fork.rs`).
    forked: Mutex<Option<u64>>,
    /// How often the stream to each member was cut.
    cuts: Mutex<BTreeMap<MemberId, u64>>,
    was_cut: Signal,
    snapshots: Mutex<BTreeMap<MemberId, SnapshotProgress>>,
    /// Limits the log lines about the snapshots that each member refuses, by the code of the refusal.
    refusals: Mutex<BTreeMap<MemberId, Throttle<u8>>>,
    needed_logs: Mutex<BTreeMap<MemberId, NeededLog>>,
    voters: Mutex<BTreeSet<MemberId>>,
    witnesses: Mutex<BTreeSet<MemberId>>,
    /// When each member last sent a request of its clients.
    served: Mutex<BTreeMap<MemberId, Instant>>,
}

impl Followers {
    pub(crate) fn set_voters(&self, voters: BTreeSet<MemberId>, witnesses: BTreeSet<MemberId>) {
        *self.voters.lock() = voters;
        *self.witnesses.lock() = witnesses;
    }

    /// Forgets the logs of former members. One of them may return with an empty replica.
    pub(crate) fn forget_all_but(&self, is_member: impl Fn(MemberId) -> bool) {
        self.matched.lock().retain(|id, _| is_member(*id));
    }

    /// Records that clients of a member may wait until it has applied an entry.
    pub(crate) fn serves_clients(&self, id: MemberId) {
        self.served.lock().insert(id, Instant::now());
    }

    /// Returns whether nobody has waited for a member's acknowledgement of an entry: the leader and other voters have a
    /// majority without it, and the member serves no clients. This only decides about latency, never about a commit.
    pub(crate) fn is_spare(&self, id: MemberId, vote: Vote, index: u64) -> bool {
        let voters = self.voters.lock();
        // A witness that is ahead of a copy would win the next election, and then have to hand over.
        let witnesses = self.witnesses.lock();
        let matched = self.matched.lock();
        let has_entry = |other: &&MemberId| {
            **other != id && matched.get(other).is_some_and(|matched| matched.vote == vote && matched.index >= index)
        };
        voters.difference(&witnesses).filter(has_entry).count() >= voters.len() / 2
            && !self.has_served_within(id, SERVES_FOR)
    }

    pub(crate) fn has_served_within(&self, id: MemberId, time: Duration) -> bool {
        self.served.lock().get(&id).is_some_and(|at| at.elapsed() < time)
    }

    /// Returns a member's problem, as known under the leadership `vote`.
    pub(crate) fn trouble(&self, id: MemberId, vote: &Vote) -> Option<Trouble> {
        if self.matched.lock().get(&id).is_some_and(|matched| matched.lost_data && matched.vote == *vote) {
            return Some(Trouble::LostData);
        }
        self.disk_trouble(id)
    }

    pub(crate) fn disk_trouble(&self, id: MemberId) -> Option<Trouble> {
        self.disks.lock().get(&id).filter(|disk| disk.reported.elapsed() < REPORT_LASTS).map(|disk| disk.trouble)
    }

    /// Ends the stream of entries to a member with an error, if there is one. openraft never purges entries that a
    /// stream still covers.
    pub(crate) fn cut_stream(&self, id: MemberId) {
        *self.cuts.lock().entry(id).or_default() += 1;
        self.was_cut.notify();
    }

    /// Resolves at the next [`Followers::cut_stream`] for this member.
    pub(crate) async fn stream_cut(&self, id: MemberId) {
        let cuts = || self.cuts.lock().get(&id).copied();
        let before = cuts();
        self.was_cut.until(|| cuts() != before).await;
    }

    /// Records what the failure of a request says about the member's log or disk.
    pub(crate) fn request_failed(&self, id: MemberId, error: &RequestError) {
        if let Some(index) = fork::reported_in(error) {
            let mut forked = self.forked.lock();
            *forked = forked.max(Some(index));
        }

        let trouble = match error {
            RequestError::Rejected(code::NO_ROOM, _) => Trouble::NoRoom,
            RequestError::Rejected(code::DISK_HANGS, _) => Trouble::DiskHangs,
            _ => return,
        };
        self.disks.lock().insert(id, DiskReport { trouble, reported: Instant::now() });
    }

    /// Returns the index that this log must purge, so that all members that have forked get a snapshot.
    pub(crate) fn purge_for_forks(&self, purged: Option<u64>) -> Option<u64> {
        let mut forked = self.forked.lock();
        forked.take_if(|index| purged > Some(*index));
        forked.map(|index| index + 1)
    }

    /// Records that a snapshot has failed. Returns whether to log it.
    pub(crate) fn snapshot_failed(&self, id: MemberId, error: &RequestError) -> bool {
        self.request_failed(id, error);
        error.refusal().is_none_or(|code| self.refusals.lock().entry(id).or_default().is_due(code))
    }

    /// Records that the log of a member's replica matches this one up to `index`. A replica that was removed may still
    /// answer.
    pub(crate) fn matches(&self, id: MemberId, replica: u32, vote: Vote, index: u64) {
        let mut all = self.matched.lock();
        if all.get(&id).is_none_or(|matched| (matched.vote, matched.replica, matched.index) < (vote, replica, index)) {
            all.insert(id, Matched { vote, replica, index, lost_data: false });
        }
    }

    /// Records that a power failure may take entries that a member has acknowledged under the leadership `vote`.
    pub(crate) fn syncs_later(&self, id: MemberId, vote: Vote) {
        self.unsynced.lock().insert(id, vote);
    }

    /// Returns whether [`Followers::syncs_later`] was called for any member under the leadership `vote`.
    pub(crate) fn any_syncs_later(&self, vote: &Vote) -> bool {
        self.unsynced.lock().values().any(|known| known == vote)
    }

    /// A member's log conflicts at `index`. Returns `None` if that is normal. Otherwise this replica had acknowledged
    /// this entry under the same leadership, so it has lost data: returns whether this is reported for the first time.
    pub(crate) fn conflicts(&self, id: MemberId, replica: u32, vote: Vote, index: u64) -> Option<bool> {
        if self.unsynced.lock().get(&id) == Some(&vote) {
            return None;
        }
        let mut all = self.matched.lock();
        let matched = all
            .get_mut(&id)
            .filter(|matched| (matched.vote, matched.replica) == (vote, replica) && matched.index >= index)?;
        Some(!std::mem::replace(&mut matched.lost_data, true))
    }

    pub(crate) fn snapshot_progress(&self, id: MemberId, progress: SnapshotProgress) {
        self.snapshots.lock().insert(id, progress);
    }

    /// A member has begun to receive a snapshot up to the index `after`.
    pub(crate) fn receives_snapshot(&self, id: MemberId, after: u64) {
        self.needed_logs.lock().insert(id, NeededLog { after, since: None });
    }

    /// A snapshot was installed, or could not be sent.
    fn snapshot_ended(&self, id: MemberId, installed: bool) {
        self.snapshots.lock().remove(&id);
        let mut needed = self.needed_logs.lock();
        match needed.get_mut(&id).filter(|_| installed) {
            Some(log) => log.since = Some(Instant::now()),
            None => drop(needed.remove(&id)),
        }
    }

    /// Returns how far the log may be purged, at most `upto`. Without the log after its snapshot, a receiver would need
    /// another one, and under constant writes it would never catch up.
    pub(crate) fn purgeable(&self, upto: u64) -> u64 {
        let matched = self.matched.lock();
        let mut needed = self.needed_logs.lock();
        needed.retain(|id, log| {
            let Some(since) = &mut log.since else { return true };
            if let Some(matched) = matched.get(id).filter(|matched| matched.index > log.after) {
                (log.after, *since) = (matched.index, Instant::now());
            }
            log.after < upto && since.elapsed() < STALLED_AFTER
        });
        needed.values().map(|log| log.after).fold(upto, u64::min)
    }

    /// Returns the snapshots that are being sent.
    pub(crate) fn snapshots(&self) -> BTreeMap<MemberId, SnapshotProgress> {
        self.snapshots.lock().clone()
    }
}

/// A snapshot that is being sent to a member. It has failed unless [`Sending::installed`] is called.
pub(crate) struct Sending<'a> {
    followers: &'a Followers,
    to: MemberId,
    installed: bool,
}

impl<'a> Sending<'a> {
    pub(crate) fn new(followers: &'a Followers, to: MemberId) -> Self {
        Self { followers, to, installed: false }
    }

    pub(crate) fn installed(&mut self) {
        self.installed = true;
    }
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        self.followers.snapshot_ended(self.to, self.installed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_spare_only_if_other_voters_have_a_majority_and_it_serves_nobody() {
        let (followers, vote) = (Followers::default(), Vote::new(2, 1));
        followers.set_voters([1, 2, 3, 4, 5].into(), BTreeSet::new());
        [2, 3, 6].into_iter().for_each(|id| followers.matches(id, 0, vote, 10));
        followers.matches(4, 0, Vote::new(1, 1), 10);
        assert!(!followers.is_spare(2, vote, 10), "neither a learner nor an earlier term counts");
        assert!(followers.is_spare(5, vote, 10) && followers.is_spare(6, vote, 10) && !followers.is_spare(5, vote, 11));

        followers.set_voters([1, 2, 3, 4, 5].into(), [3].into());
        assert!(!followers.is_spare(5, vote, 10), "a witness does not count");

        followers.set_voters([1, 2, 3, 4, 5].into(), BTreeSet::new());
        followers.served.lock().insert(5, Instant::now() + Duration::from_secs(3600));
        assert!(!followers.is_spare(5, vote, 10));
    }

    #[test]
    fn a_new_replica_has_not_lost_what_its_predecessor_has_acknowledged() {
        let (followers, vote) = (Followers::default(), Vote::new(2, 1));
        followers.forget_all_but(|id| id != 3);
        followers.matches(3, 0, vote, 200);
        assert_eq!(followers.conflicts(3, 10, vote, 119), None);
        followers.matches(3, 10, vote, 50);
        followers.matches(3, 0, vote, 201);
        assert_eq!([119, 50].map(|index| followers.conflicts(3, 10, vote, index)), [None, Some(true)]);
        followers.syncs_later(3, vote);
        assert_eq!(followers.conflicts(3, 10, vote, 50), None, "whatever its policy after the power failure");
    }

    #[test]
    fn a_repeated_refusal_of_snapshots_is_logged_once() {
        let followers = Followers::default();
        let is_logged = |id, code| followers.snapshot_failed(id, &RequestError::Rejected(code, String::new()));

        assert!(is_logged(2, code::NO_GROUP));
        assert!(!is_logged(2, code::NO_GROUP));
        assert!(is_logged(3, code::NO_GROUP), "another member");
        assert!(is_logged(2, code::NO_ROOM), "another cause");
        assert!(is_logged(2, 0) && is_logged(2, 0), "a failure on this member");
    }

    #[test]
    fn the_log_behind_a_snapshot_is_kept_until_its_receiver_has_it() {
        let followers = Followers::default();
        let vote = Vote::new(1, 1);
        let mut sending = [2, 3, 4, 5].map(|id| Sending::new(&followers, id));
        assert_eq!(followers.purgeable(90), 90, "no member has received anything yet");
        [(2, 50), (3, 40), (4, 30)].into_iter().for_each(|(id, after)| followers.receives_snapshot(id, after));
        assert_eq!((followers.purgeable(90), followers.purgeable(20)), (30, 20));
        sending[..2].iter_mut().for_each(Sending::installed);
        drop(sending);
        assert_eq!(followers.purgeable(90), 40, "the fourth member is lost");
        followers.matches(2, 0, vote, 50);
        followers.matches(3, 0, vote, 70);
        assert_eq!(followers.purgeable(90), 50, "the second one lacks the entries behind its snapshot");
        followers.matches(2, 0, vote, 95);
        assert_eq!(followers.purgeable(90), 70);
        followers.matches(3, 0, vote, 90);
        assert_eq!(followers.purgeable(90), 90);
    }
}
