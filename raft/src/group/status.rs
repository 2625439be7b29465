//! The status of a group, for INFO, `/v1/members` and `/metrics`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

use super::Group;
use super::replica::{Handle, Replica};
use crate::consensus::Consensus;
use crate::consensus::followers::{SnapshotProgress, Trouble};
use crate::runtime::Instant;
use crate::types::{Member, MemberId, Metrics};
use quorate_storage::histogram::HistogramSnapshot;

/// A member's role in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The leader.
    Leader,
    /// A voter that follows the leader.
    Follower,
    /// A voter that asks for votes.
    Candidate,
    /// A member that receives the log and does not vote.
    Learner,
    /// The group has stopped on this member.
    Stopped,
}

impl Role {
    /// Returns the role's name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Learner => "learner",
            Role::Stopped => "stopped",
        }
    }
}

/// The status of one member. Only the leader knows `matched`, `lag` and `last_ack_age` of the others.
#[derive(Clone, Debug)]
pub struct MemberStatus {
    /// Its id.
    pub id: MemberId,
    /// Its addresses.
    pub member: Member,
    /// Whether the member is a voter.
    pub voter: bool,
    /// Its role, as far as this member knows.
    pub role: Role,
    /// The last entry known to be on its disk.
    pub matched: Option<u64>,
    /// Number of entries that the member lacks. `None`: unknown to this member, or it never answered this leader.
    pub lag: Option<u64>,
    /// Age of the last request that it has answered to the leader.
    pub last_ack_age: Option<Duration>,
    /// Whether the member has answered recently. `None`: unknown to this member.
    pub healthy: Option<bool>,
    /// Whether this member's connection to it uses TLS. `None`: there is no connection.
    pub encrypted: Option<bool>,
    /// The snapshot that is being sent to it.
    pub snapshot: Option<SnapshotProgress>,
    /// How far its wall clock is ahead of the time on which a majority of the voters agrees, in milliseconds. `None`:
    /// the clock was not read lately.
    pub clock_skew_ms: Option<i64>,
    /// Its problem, if it has one. The leader knows those of all members, the others only their own.
    pub trouble: Option<Trouble>,
}

/// Counts comparisons of the members' data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckStatus {
    /// Comparisons that this member led.
    pub runs: u64,
    /// Members found to differ from the majority.
    pub differences: u64,
    /// Comparisons in which members differed and no majority agreed.
    pub undecided: u64,
    /// The last position at which all members that answered had the same data.
    pub last_good: Option<u64>,
}

/// The status of a group as one member sees it.
#[derive(Clone, Debug)]
pub struct GroupStatus {
    /// This member.
    pub id: MemberId,
    /// This member's role.
    pub role: Role,
    /// The term.
    pub term: u64,
    /// The leader.
    pub leader: Option<MemberId>,
    /// The last entry in the log.
    pub last_log: Option<u64>,
    /// The last committed entry.
    pub committed: Option<u64>,
    /// The last applied entry.
    pub applied: Option<u64>,
    /// The last entry in a durable checkpoint.
    pub checkpoint: Option<u64>,
    /// The last entry that was purged from the log.
    pub purged: Option<u64>,
    /// Bytes of the entries in the log.
    pub log_bytes: u64,
    /// Age of the last request that a majority has answered (leader only).
    pub quorum_ack_age: Option<Duration>,
    /// Whether this member holds a lease for reads now.
    pub lease: bool,
    /// Whether a change of the membership is in progress.
    pub membership_changing: bool,
    /// All members, in order of their ids.
    pub members: Vec<MemberStatus>,
    /// How far the group's time is ahead of a majority of the voters' clocks. It runs slower until they meet.
    pub time_ahead: Duration,
    /// Whether this member's disk has no room for the log, a checkpoint or a snapshot.
    pub no_room: bool,
    /// For how long this member's disk has hung, if it does.
    pub disk_hangs: Option<Duration>,
    /// Units proposed.
    pub proposals: u64,
    /// Units whose outcome is unknown.
    pub proposals_unknown: u64,
    /// Units that wait for an entry.
    pub proposals_waiting: u64,
    /// Proposed entries without an outcome.
    pub entries_in_flight: u64,
    /// Elections in which this member was a candidate.
    pub elections: u64,
    /// Changes of the leader.
    pub leader_changes: u64,
    /// Units per entry.
    pub batch_units: HistogramSnapshot,
    /// Bytes per entry.
    pub batch_bytes: HistogramSnapshot,
    /// Time from proposal to reply, in microseconds.
    pub commit_us: HistogramSnapshot,
    /// Time to apply an entry, in microseconds.
    pub apply_us: HistogramSnapshot,
    /// Checkpoints written.
    pub checkpoints: u64,
    /// Checkpoints that failed.
    pub checkpoint_failures: u64,
    /// Duration of the last checkpoint.
    pub checkpoint_took: Option<Duration>,
    /// Whether the last checkpoint failed.
    pub checkpoint_failed: bool,
    /// Time since the current checkpoint began.
    pub checkpoint_running: Option<Duration>,
    /// Snapshots sent.
    pub snapshots_sent: u64,
    /// Bytes of them.
    pub snapshot_bytes_sent: u64,
    /// Snapshots received.
    pub snapshots_received: u64,
    /// Bytes of them.
    pub snapshot_bytes_received: u64,
    /// Whether a snapshot is arriving or being installed.
    pub receiving_snapshot: bool,
    /// Comparisons of the members' data.
    pub check: CheckStatus,
    /// Whether this member's data is damaged, and not repaired yet.
    pub damaged: bool,
    /// Whether this member was removed from the group. Its view of the group is outdated then.
    pub removed: bool,
    /// The unreachable voters, if this member can reach neither a majority nor a leader.
    pub cut_off: Option<String>,
    /// Why the group has failed, if it has.
    pub failed: Option<String>,
}

impl GroupStatus {
    /// The status before the group is loaded.
    pub fn loading(id: MemberId) -> Self {
        Self {
            id,
            role: Role::Follower,
            term: 0,
            leader: None,
            last_log: None,
            committed: None,
            applied: None,
            checkpoint: None,
            purged: None,
            log_bytes: 0,
            quorum_ack_age: None,
            lease: false,
            membership_changing: false,
            members: Vec::new(),
            time_ahead: Duration::ZERO,
            no_room: false,
            disk_hangs: None,
            proposals: 0,
            proposals_unknown: 0,
            proposals_waiting: 0,
            entries_in_flight: 0,
            elections: 0,
            leader_changes: 0,
            batch_units: HistogramSnapshot::default(),
            batch_bytes: HistogramSnapshot::default(),
            commit_us: HistogramSnapshot::default(),
            apply_us: HistogramSnapshot::default(),
            checkpoints: 0,
            checkpoint_failures: 0,
            checkpoint_took: None,
            checkpoint_failed: false,
            checkpoint_running: None,
            snapshots_sent: 0,
            snapshot_bytes_sent: 0,
            snapshots_received: 0,
            snapshot_bytes_received: 0,
            receiving_snapshot: false,
            check: CheckStatus::default(),
            damaged: false,
            removed: false,
            cut_off: None,
            failed: None,
        }
    }
}

/// The failures that this member has counted in one group.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct FailureCounts {
    /// See [`CheckStatus::differences`].
    pub check_differences: u64,
    /// See [`CheckStatus::undecided`].
    pub checks_undecided: u64,
    /// See [`GroupStatus::checkpoint_failures`].
    pub checkpoint_failures: u64,
}

impl Group {
    /// A part of [`Group::status`] that is cheap enough to read for every group. All zero without a replica.
    #[doc(hidden)]
    pub fn failure_counts(&self) -> FailureCounts {
        let counts = self.handle.with(|replica| {
            let counters = &replica.consensus.counters;
            FailureCounts {
                check_differences: counters.check_differences.load(Relaxed),
                checks_undecided: counters.checks_undecided.load(Relaxed),
                checkpoint_failures: counters.checkpoint_failures.load(Relaxed),
            }
        });
        counts.unwrap_or_default()
    }

    /// Returns whether this member's replica writes a checkpoint, or has yet to purge its log after one.
    #[doc(hidden)]
    pub fn is_compacting(&self) -> bool {
        let is_compacting = |consensus: &Consensus| {
            let is_writing = consensus.counters.checkpoint_since.load(SeqCst) != 0;
            let durable = consensus.machine.checkpoints().durable.index().unwrap_or(0);
            // A repair decides by itself which entries it still needs.
            let awaits_purge = !consensus.is_damaged() && consensus.counters.purged_for.load(SeqCst) < durable;
            is_writing || awaits_purge
        };
        self.handle.with(|replica| is_compacting(&replica.consensus)) == Some(true)
    }

    /// Waits until this member has the entry at `index`, knows that it is committed and, with `applied`, has applied
    /// it. Returns false after the timeout.
    pub async fn reaches(&self, index: u64, applied: bool, timeout: Duration) -> bool {
        let has_reached = |metrics: &Metrics| {
            let last = if applied { &metrics.last_applied } else { &metrics.local_committed };
            last.as_ref().is_some_and(|last| last.index() >= index)
        };
        let Some(replica) = self.handle.replica() else { return false };
        replica.consensus.wait_for(Instant::now() + timeout, has_reached).await.is_some()
    }

    /// Returns the group's status as this member sees it.
    pub async fn status(&self) -> GroupStatus {
        match self.handle.replica() {
            Some(replica) if self.handle.is_informed(&replica) => replica.status(),
            _ => self.handle.status_by_leader_hint(),
        }
    }
}

impl Handle {
    /// The status without a replica. It lists the placement, the leader and this member.
    fn status_by_leader_hint(&self) -> GroupStatus {
        let me = self.me.member;
        let leader = *self.leader_hint.leader.lock();
        let placement = self.placement.lock().clone();
        let voters: BTreeSet<MemberId> = placement.voters().into_iter().chain(leader).collect();
        let listed: BTreeSet<MemberId> = placement.replicas.keys().copied().chain(leader).chain([me]).collect();
        let member = |id: MemberId| MemberStatus {
            id,
            member: self.member(id),
            voter: voters.contains(&id) && (id != me || !self.is_dependent()),
            role: match () {
                () if leader == Some(id) => Role::Leader,
                () if voters.contains(&id) => Role::Follower,
                () => Role::Learner,
            },
            matched: None,
            lag: None,
            last_ack_age: None,
            healthy: Some(id == me || self.siblings.is_alive(id)),
            encrypted: self.transport.is_encrypted(id),
            snapshot: None,
            clock_skew_ms: None,
            trouble: None,
        };
        GroupStatus {
            term: self.leader_hint.term.load(SeqCst),
            leader,
            members: listed.into_iter().map(member).collect(),
            removed: self.removed.load(SeqCst),
            cut_off: self.leader_hint.cut_off.reason(),
            ..GroupStatus::loading(me)
        }
    }
}

impl Replica {
    fn role(&self, metrics: &Metrics) -> Role {
        if self.consensus.health.failure().is_some() {
            return Role::Stopped;
        }
        match metrics.state {
            openraft::ServerState::Leader => Role::Leader,
            openraft::ServerState::Candidate => Role::Candidate,
            openraft::ServerState::Follower => Role::Follower,
            openraft::ServerState::Learner => Role::Learner,
            openraft::ServerState::Shutdown => Role::Stopped,
        }
    }

    pub(crate) fn status(&self) -> GroupStatus {
        let Replica { consensus, .. } = self;
        let Consensus { counters, .. } = consensus;
        let metrics = consensus.metrics();
        let role = self.role(&metrics);
        let membership = metrics.membership_config.membership();
        let voters: Vec<MemberId> = membership.voter_ids().collect();
        let last = metrics.last_log_index;
        let snapshots = consensus.followers.snapshots();
        let skews = self.clocks.skews_ms();
        let no_room = !consensus.log.has_room() || counters.is_short_of_room();
        let members: BTreeMap<MemberId, Member> =
            membership.nodes().map(|(id, m)| (*id, self.describe(*id, m))).collect();
        let members = members
            .into_iter()
            .map(|(id, member)| {
                let voter = voters.contains(&id);
                let mine = id == self.me.member;
                let matched = if mine {
                    last
                } else {
                    metrics.replication.as_ref().and_then(|r| r.get(&id).cloned().flatten()).map(|l| l.index())
                };
                let leads = metrics.replication.is_some();
                let last_ack_age = metrics
                    .heartbeat
                    .as_ref()
                    .filter(|_| !mine)
                    .and_then(|h| h.get(&id).cloned().flatten().map(|at| at.elapsed()));
                let healthy = if mine {
                    Some(role != Role::Stopped)
                } else if self.is_dependent() {
                    Some(self.siblings.is_alive(id))
                } else if leads {
                    // Before the first answer to a new leader, any other message shows that the member is alive.
                    let is_active = || self.transport.was_active_within(id, self.max_silence());
                    Some(last_ack_age.map_or_else(is_active, |age| age < self.max_silence()))
                } else {
                    Some(self.transport.is_connected(id))
                };
                let role = match () {
                    () if mine => role,
                    () if metrics.current_leader == Some(id) => Role::Leader,
                    () if voter => Role::Follower,
                    () => Role::Learner,
                };
                let trouble = match () {
                    () if mine && consensus.disk.hangs() => Some(Trouble::DiskHangs),
                    () if mine => no_room.then_some(Trouble::NoRoom),
                    () if leads => consensus.followers.trouble(id, &metrics.vote),
                    () => None,
                };
                MemberStatus {
                    id,
                    member,
                    voter,
                    role,
                    matched,
                    // A member that never answered this leader may lack all entries or none.
                    lag: matched.filter(|_| leads).map(|matched| last.map_or(0, |last| last.saturating_sub(matched))),
                    last_ack_age,
                    healthy,
                    encrypted: self.transport.is_encrypted(id),
                    snapshot: snapshots.get(&id).copied(),
                    clock_skew_ms: skews.get(&id).copied(),
                    trouble,
                }
            })
            .collect();
        GroupStatus {
            id: self.me.member,
            role,
            term: metrics.current_term,
            leader: metrics.current_leader,
            last_log: last,
            committed: metrics.local_committed.as_ref().map(|l| l.index()),
            applied: consensus.machine.applied_index(),
            checkpoint: consensus.machine.checkpoints().durable.index(),
            purged: metrics.purged.as_ref().map(|l| l.index()),
            log_bytes: consensus.log.bytes(),
            quorum_ack_age: metrics.last_quorum_acked.map(|at| at.elapsed()),
            lease: consensus.lease.holds(),
            membership_changing: membership.get_joint_config().len() > 1
                || metrics.membership_config.log_id() != metrics.committed_membership_config.log_id(),
            members,
            time_ahead: self.clocks.time_ahead(),
            no_room,
            disk_hangs: consensus.disk.hangs_for(),
            proposals: counters.proposals.load(Relaxed),
            proposals_unknown: counters.proposals_unknown.load(Relaxed),
            proposals_waiting: consensus.proposer.waiting(),
            entries_in_flight: counters.in_flight.load(Relaxed),
            elections: counters.elections.load(Relaxed),
            leader_changes: counters.leader_changes.load(Relaxed),
            batch_units: counters.batch_units.snapshot(),
            batch_bytes: counters.batch_bytes.snapshot(),
            commit_us: counters.commit_us.snapshot(),
            apply_us: counters.apply_us.snapshot(),
            checkpoints: counters.checkpoints.load(Relaxed),
            checkpoint_failures: counters.checkpoint_failures.load(Relaxed),
            checkpoint_took: match counters.checkpoint_us.load(Relaxed) {
                0 => None,
                us => Some(Duration::from_micros(us)),
            },
            checkpoint_failed: counters.checkpoint_failed.load(Relaxed),
            checkpoint_running: match counters.checkpoint_since.load(Relaxed) {
                0 => None,
                since => Some(Duration::from_nanos(Instant::now().as_nanos().saturating_sub(since))),
            },
            snapshots_sent: counters.snapshots_sent.load(Relaxed),
            snapshot_bytes_sent: counters.snapshot_bytes_sent.load(Relaxed),
            snapshots_received: counters.snapshots_received.load(Relaxed),
            snapshot_bytes_received: counters.snapshot_bytes_received.load(Relaxed),
            receiving_snapshot: consensus.requests.snapshots.is_receiving(),
            check: CheckStatus {
                runs: counters.checks.load(Relaxed),
                differences: counters.check_differences.load(Relaxed),
                undecided: counters.checks_undecided.load(Relaxed),
                last_good: counters.check_good.load(Relaxed).checked_sub(1),
            },
            damaged: counters.damaged.load(Relaxed) || consensus.is_damaged() && !consensus.is_witness(),
            removed: self.removed.load(SeqCst),
            cut_off: self.cut_off.reason(),
            failed: consensus.health.failure(),
        }
    }
}
