//! Periodic maintenance: every member takes checkpoints and purges the log before them. A leader also completes
//! interrupted membership changes, promotes learners, and transfers leadership when it should not keep it.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::ChangeMembers;
use parking_lot::Mutex;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::dependents::Adjustment;
use super::hand_over::Target;
use super::holders::RoleChange;
use super::replica::{CAUGHT_UP, LeaderInfo, Replica};
use crate::codec::catalog::CatalogChange;
use crate::codec::system::SystemCommand;
use crate::config::paged_interval;
use crate::consensus::log_store::relocate_in_pieces;
use crate::error::ChangeError;
use crate::runtime::{self, Instant, spawn};
use crate::throttle::Throttle;
use crate::types::{Data, Listing, Member, MemberId, Metrics};

/// The pause between two rounds.
const ROUND_EVERY: Duration = Duration::from_millis(200);
/// The pause while the group's first entry is missing.
const FIRST_ENTRY_EVERY: Duration = Duration::from_millis(3);
/// How long the leader may take to confirm this member's addresses.
const ADDRESSES_TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum time between two checkpoints because of the size of the log.
const CHECKPOINT_PAUSE: Duration = Duration::from_secs(5);
/// How much of the log is kept for the receivers of snapshots. If more is written meanwhile, they need another
/// snapshot.
const SNAPSHOT_LOG_BYTES: u64 = 1 << 30;
/// For a paged state, that limit and `checkpoint_log_bytes` are at least one of this many parts of its size.
const PAGED_LOG_PARTS: u64 = 8;
/// For how long a member may delay a purge without acknowledging an entry.
const STALLED_AFTER: Duration = Duration::from_secs(3);
/// Time between two syncs that only test the disk.
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// A disk that is full for this long will not get room by itself.
const FULL_FOR: Duration = Duration::from_secs(1);
/// Minimum time between two attempts to get room.
const SEEK_ROOM_EVERY: Duration = Duration::from_secs(5);
/// Maximum time for which the checkpoint of a dependent group keeps others from starting theirs.
const TURN_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of blank entries in flight.
const BLANKS_AT_ONCE: u64 = 256;

pub(super) struct Maintenance {
    replica: Arc<Replica>,
    next_round: Instant,
    /// The marker that this directory holds a log of the group is written, or about to be.
    is_marked: bool,
    last_checkpoint: Instant,
    /// This group's part of the node's `extra_log_bytes`.
    extra_log_bytes: u64,
    /// Since when the disk has had no room for the log.
    full_since: Option<Instant>,
    /// When this leader last looked for a member with room.
    last_room_search: Instant,
    last_probe: Instant,
    /// Since when a purge is due, and the last entry that each other member had acknowledged then.
    purge_due: Option<(Instant, BTreeMap<MemberId, Option<u64>>)>,
    /// A [`MaintenanceTask`] is running.
    busy: Arc<AtomicBool>,
    /// A leader has confirmed this member's addresses since the start.
    announced: Arc<AtomicBool>,
    failures: Arc<Failures>,
}

/// Throttles the log lines about failed tasks, which run again until they succeed.
type Failures = Mutex<Throttle<Discriminant<MaintenanceTask>>>;

/// A change that the group waits for. One runs at a time, in the background.
#[derive(Debug)]
enum MaintenanceTask {
    /// Write the group's UUID into the log.
    CreateGroup,
    /// Complete an interrupted membership change.
    FinishChange,
    /// Transfer leadership, because this member is no longer a voter.
    HandOver,
    /// Transfer leadership, because this member's disk is full or hangs.
    SeekRoom,
    /// Promote a learner that has caught up, or remove a member from a dependent group: one of these that is safe.
    ChangeRole(Vec<RoleChange>),
    /// Correct a member's addresses.
    SetAddresses(MemberId, Member),
    /// Report this member's addresses to the leader.
    ReportAddresses(MemberId),
    /// Add a learner to a dependent group.
    Add(MemberId, Arc<Listing>),
    /// Clear the catalog's mark of a removal that has ended. Holds the catalog's version.
    ClearLeaving(u64),
    /// Append blank entries up to this index, because a member that has forked accepts no earlier snapshot.
    FillLog(u64),
}

impl Drop for Maintenance {
    fn drop(&mut self) {
        self.set_extra_log_bytes(0);
    }
}

impl Maintenance {
    pub(super) fn new(replica: Arc<Replica>) -> Self {
        let now = Instant::now();
        Self {
            replica,
            next_round: now,
            is_marked: false,
            last_checkpoint: now,
            extra_log_bytes: 0,
            full_since: None,
            last_room_search: now,
            last_probe: now,
            purge_due: None,
            busy: Arc::default(),
            announced: Arc::default(),
            failures: Arc::default(),
        }
    }

    /// Makes the next round due now.
    pub(super) fn run_soon(&mut self) {
        self.next_round = Instant::now();
    }

    pub(super) fn run_if_due(&mut self, metrics: &Metrics, leader: &LeaderInfo) {
        if Instant::now() < self.next_round {
            return;
        }
        let consensus = &self.replica.consensus;
        // The log should say as early as possible which group it belongs to.
        let is_unfounded = leader.is_self && consensus.machine.applied().system.cluster.is_nil();
        self.next_round = Instant::now() + if is_unfounded { FIRST_ENTRY_EVERY } else { ROUND_EVERY };
        if let Some(error) = consensus.log.failed() {
            // Without writes, only this notices that the log has failed.
            consensus.health.fail(error.to_string());
            return;
        }
        if consensus.log.has_room() {
            self.full_since = None;
        } else {
            self.full_since.get_or_insert_with(Instant::now);
        }
        self.set_extra_log_bytes(self.paged_log_bytes().saturating_sub(self.replica.limits.checkpoint_log_bytes));
        self.probe_disk();
        self.replica.watch_voter_disks(metrics);
        self.mark();
        // A repair decides by itself which entries it still needs.
        if self.replica.consensus.is_witness() {
            self.replica.purge_witness_if_due();
        } else if !self.replica.consensus.is_damaged() {
            self.checkpoint(metrics);
            self.purge(metrics);
            self.purge_for_forks(leader);
        }
        self.relocate(metrics);
        self.start_task(metrics, leader);
    }

    /// Only the log notices a disk that hangs, and it has no work of its own while the leader waits for a snapshot's
    /// receiver.
    fn probe_disk(&mut self) {
        let consensus = &self.replica.consensus;
        if !consensus.requests.snapshots.is_receiving() || consensus.disk.hangs() {
            self.last_probe = Instant::now();
        } else if self.last_probe.elapsed() >= PROBE_EVERY {
            self.last_probe = Instant::now();
            consensus.log.sync(Box::new(drop));
        }
    }

    /// Records once, on disk, that this directory holds a log of the group.
    fn mark(&mut self) {
        let replica = self.replica.clone();
        if self.is_marked || replica.consensus.machine.applied_index().is_none() {
            return;
        }
        self.is_marked = true;
        spawn(async move {
            let begun = replica.consensus.begun.clone();
            let write =
                move || if begun.exists() { Ok(()) } else { begun.write("this directory holds the log of a group") };
            if let Err(error) = runtime::blocking(write).await.and_then(|written| written) {
                // Continue: without the marker, the member might only fail to detect a later loss of its log.
                tracing::warn!(group = replica.id, %error, "cannot write the marker of the group's log");
            }
        });
    }

    fn is_full(&self) -> bool {
        self.full_since.is_some_and(|since| since.elapsed() >= FULL_FOR)
    }

    /// Whether old entries of this group keep the log from reusing the space that other groups have freed.
    fn pins_log(&self) -> bool {
        #[cfg(madsim)]
        if mutants::on(Mutant::IdleGroupsKeepLog) {
            return false;
        }
        // All groups share the log, so it grows by the sum of their limits.
        let of_others = self.replica.siblings.extra_log_bytes.load(SeqCst).saturating_sub(self.extra_log_bytes);
        self.replica.consensus.log.pinned_bytes() > self.most_log_bytes() + 2 * of_others
    }

    /// Twice the size that the log reaches between two checkpoints.
    fn most_log_bytes(&self) -> u64 {
        2 * (self.replica.limits.checkpoint_log_bytes + self.extra_log_bytes + self.replica.limits.keep_log_bytes)
    }

    fn paged_log_bytes(&self) -> u64 {
        self.replica.consensus.machine.paged_bytes() / PAGED_LOG_PARTS
    }

    fn set_extra_log_bytes(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.extra_log_bytes, bytes);
        self.replica.siblings.extra_log_bytes.fetch_add(bytes.wrapping_sub(before), SeqCst);
    }

    /// Starts a checkpoint when the log has grown, after some time, or when the disk is full.
    fn checkpoint(&mut self, metrics: &Metrics) {
        let Replica { consensus, limits, .. } = &*self.replica;
        let checkpoints = consensus.machine.checkpoints();
        let applied = metrics.last_applied.as_ref().map(|id| id.index());
        let elapsed = self.last_checkpoint.elapsed();
        let is_lost = checkpoints.store.is_damaged();
        let is_wanted = elapsed >= CHECKPOINT_PAUSE && consensus.machine.wants_checkpoint();
        let is_needed = applied > checkpoints.durable.index() || is_lost || is_wanted;
        let is_large = consensus.log.bytes() > self.most_log_bytes() / 2;
        let interval = limits.checkpoint_interval.max(paged_interval(consensus.machine.paged_bytes()));
        let is_urgent = (is_large || is_lost || is_wanted || self.pins_log()) && elapsed >= CHECKPOINT_PAUSE;
        // The log that a checkpoint makes obsolete may be just the room that is missing.
        let gives_room = self.is_full() && elapsed >= SEEK_ROOM_EVERY;
        if !is_needed || !(is_urgent || gives_room || elapsed >= interval) {
            return;
        }
        // The log may grow by another half while the member finishes work that the view would interrupt.
        let can_wait =
            !(gives_room || is_lost || self.pins_log()) && consensus.log.bytes() < self.most_log_bytes() / 4 * 3;
        if can_wait && consensus.machine.memory_limit().is_some_and(|limit| limit.is_bad_time_for_view()) {
            return;
        }
        let is_dependent = self.replica.is_dependent();
        if gives_room || is_lost || is_dependent && self.pins_log() && !is_large {
            checkpoints.hurry();
        }
        if is_dependent && checkpoints.counters.checkpoint_since.load(SeqCst) != 0 {
            return;
        }
        let turn = is_dependent.then(|| self.replica.siblings.checkpoint_turns.clone().try_acquire_owned());
        let Ok(turn) = turn.transpose() else { return };
        let replica = self.replica.clone();
        spawn(async move {
            let ended = replica.consensus.machine.checkpoints().ended.next();
            // openraft ignores this while it writes another checkpoint.
            if replica.consensus.raft.trigger().snapshot().await.is_ok() && turn.is_some() {
                let _ = tokio::time::timeout(TURN_TIMEOUT, ended).await;
            }
        });
        self.last_checkpoint = Instant::now();
    }

    /// Purges the entries that the durable checkpoint covers. Keeps some for members that lag a little, and those that
    /// the receiver of a snapshot needs next.
    fn purge(&mut self, metrics: &Metrics) {
        let Replica { consensus, limits, .. } = &*self.replica;
        let Some(durable) = consensus.machine.checkpoints().durable.index() else { return };
        let (Some(first), Some(last)) = (consensus.log.first_index(), metrics.last_log_index) else {
            consensus.counters.purged_for.store(durable, SeqCst);
            return;
        };

        let entries = last.saturating_sub(first) + 1;
        let average = (consensus.log.bytes() / entries).max(1);
        let (keep_bytes, keep_needed) = if self.is_full() {
            (0, 0)
        } else {
            (limits.keep_log_bytes, SNAPSHOT_LOG_BYTES.max(self.paged_log_bytes()))
        };
        // On a full disk, even a single entry may keep the segment that the log needs.
        let pins_log = self.pins_log() || self.is_full();
        let keep_bytes = if pins_log { 0 } else { keep_bytes };
        let all_but = |bytes: u64| durable.min(last.saturating_sub(bytes / average));
        let upto = all_but(keep_bytes);
        let upto = consensus.followers.purgeable(upto).max(all_but(keep_needed)).min(upto);
        // Not for a few entries: each purge writes a record to the log.
        if upto < first + u64::from(!pins_log) || (upto - first) * average < keep_bytes / 4 {
            consensus.counters.purged_for.store(durable, SeqCst);
            self.purge_due = None;
            return;
        }

        consensus.counters.purged_for.store(0, SeqCst);
        let replica = self.replica.clone();
        let must_purge = self.must_purge();
        spawn(async move {
            let upto = if must_purge { upto } else { replica.spare_witnesses(upto).await };
            // A repair may have begun meanwhile, and may need these entries.
            if upto > replica.purged() && !replica.consensus.is_damaged() {
                let _ = replica.consensus.raft.trigger().purge_log(upto).await;
            }
        });
        self.cut_streams_before(upto, metrics);
    }

    /// Whether the log is too large to wait for any member.
    fn must_purge(&self) -> bool {
        self.is_full() || self.replica.consensus.log.bytes() > self.most_log_bytes()
    }

    /// The index that this log must purge, so that openraft sends a snapshot to the members that have forked.
    fn fork_end(&self) -> Option<u64> {
        let consensus = &self.replica.consensus;
        consensus.followers.purge_for_forks(consensus.log.purged().map(|(index, _)| index))
    }

    /// Unlike other purges, this one waits for no witness, which may be the member that has forked.
    fn purge_for_forks(&self, leader: &LeaderInfo) {
        let Some(index) = self.fork_end().filter(|_| leader.is_self) else { return };
        let consensus = &self.replica.consensus;
        let raft = consensus.raft.clone();

        if consensus.machine.checkpoints().durable.index() >= Some(index) {
            spawn(async move { raft.trigger().purge_log(index).await });
        } else if consensus.machine.applied_index() >= Some(index) {
            consensus.machine.checkpoints().hurry();
            // openraft ignores this while it writes a checkpoint.
            spawn(async move { raft.trigger().snapshot().await });
        }
    }

    /// A purge waits for each member whose stream still covers the entries. A member that makes progress may delay it
    /// while the log is not too large. Otherwise its stream ends, and it gets a snapshot.
    fn cut_streams_before(&mut self, upto: u64, metrics: &Metrics) {
        #[cfg(madsim)]
        if mutants::on(Mutant::StalledStreamKept) {
            return;
        }
        let consensus = &self.replica.consensus;
        let must_purge = self.must_purge();
        let matched = metrics.replication.iter().flatten().map(|(id, last)| (*id, last.map(|last| last.index())));
        let lagging: BTreeMap<_, _> = matched.filter(|(id, last)| *id != consensus.me && *last < Some(upto)).collect();
        if let Some((_, before)) = self.purge_due.take_if(|(since, _)| since.elapsed() >= STALLED_AFTER) {
            for (id, last) in &lagging {
                if before.get(id).is_some_and(|before| must_purge || before == last) {
                    tracing::warn!(
                        group = self.replica.id,
                        member = id,
                        "a member does not keep up with the log: it will need a snapshot"
                    );
                    consensus.followers.cut_stream(*id);
                }
            }
        }
        self.purge_due.get_or_insert_with(|| (Instant::now(), lagging));
    }

    /// Without a majority, the last entries are never committed, so no purge removes them. Nor does a witness purge
    /// what a copy lacks. Other groups go on writing.
    fn relocate(&self, metrics: &Metrics) {
        let consensus = &self.replica.consensus;
        let applied = metrics.last_applied.map(|id| id.index());
        let cannot_purge = consensus.log.first_index() > applied || consensus.is_witness();
        let is_stuck = cannot_purge && self.pins_log() && consensus.log.has_room();
        if is_stuck
            && consensus.log.bytes() < consensus.log.pinned_bytes() / 4
            && let Ok(turn) = self.replica.siblings.checkpoint_turns.clone().try_acquire_owned()
        {
            let log = consensus.log.clone();
            let id = self.replica.id;
            let is_witness = consensus.is_witness();
            spawn(async move {
                let moved = if is_witness {
                    relocate_in_pieces(&log).await
                } else {
                    runtime::blocking(move || log.relocate()).await.and_then(|moved| moved)
                };
                if let Err(error) = moved {
                    tracing::warn!(group = id, %error, "cannot move old entries to the end of the log");
                }
                drop(turn);
            });
        }
    }

    /// Starts the next task.
    fn start_task(&mut self, metrics: &Metrics, leader: &LeaderInfo) {
        if self.busy.load(SeqCst) || self.replica.removed.load(SeqCst) {
            return;
        }
        let Some(task) = self.next_task(metrics, leader) else { return };
        if matches!(task, MaintenanceTask::SeekRoom) {
            self.last_room_search = Instant::now();
        }
        self.busy.store(true, SeqCst);
        let replica = self.replica.clone();
        let busy = self.busy.clone();
        let announced = self.announced.clone();
        let failures = self.failures.clone();
        spawn(async move {
            let announces = matches!(task, MaintenanceTask::ReportAddresses(_));
            if replica.perform(task, &failures).await && announces {
                announced.store(true, SeqCst);
            }
            busy.store(false, SeqCst);
        });
    }

    fn next_task(&self, metrics: &Metrics, leader: &LeaderInfo) -> Option<MaintenanceTask> {
        let replica = &self.replica;
        let me = replica.me.member;
        let membership = metrics.membership_config.membership();
        if !leader.is_self && replica.is_dependent() {
            return None;
        }
        if !leader.is_self {
            let has_moved = !membership.get_node(&me)?.has_same_addresses(&replica.own);
            let (leader, _) = leader.leader.as_ref().filter(|(id, _)| *id != me)?;
            // Even if nothing has changed: the leader's membership may be newer than this member's.
            return (has_moved || !self.announced.load(SeqCst)).then_some(MaintenanceTask::ReportAddresses(*leader));
        }
        let applied = replica.consensus.machine.applied();
        // A new leader first needs an entry of its own term. Before that, entries that it knows may still be replaced.
        applied.last.as_ref().filter(|id| id.committed_leader_id() == metrics.vote.leader_id())?;
        if applied.system.cluster.is_nil() {
            return Some(MaintenanceTask::CreateGroup);
        }
        if metrics.membership_config.log_id() != metrics.committed_membership_config.log_id() {
            return None;
        }
        if membership.get_joint_config().len() > 1 {
            return Some(MaintenanceTask::FinishChange);
        }
        if !membership.voter_ids().any(|id| id == me) {
            return Some(MaintenanceTask::HandOver);
        }
        if !replica.is_dependent() && !membership.get_node(&me)?.has_same_addresses(&replica.own) {
            return Some(MaintenanceTask::SetAddresses(me, replica.own.clone()));
        }
        if (self.is_full() || replica.consensus.disk.hangs()) && self.last_room_search.elapsed() >= SEEK_ROOM_EVERY {
            return Some(MaintenanceTask::SeekRoom);
        }
        if let Some(index) = self.fork_end().filter(|index| metrics.last_log_index < Some(*index)) {
            return Some(MaintenanceTask::FillLog(index));
        }
        if let Some(main) = &replica.main {
            return replica.next_adjustment(main, metrics).map(|adjustment| match adjustment {
                Adjustment::Add(id, listed) => MaintenanceTask::Add(id, listed),
                Adjustment::AnyOf(changes) => MaintenanceTask::ChangeRole(changes),
            });
        }
        if applied.system.catalog.leaving.is_some() {
            return Some(MaintenanceTask::ClearLeaving(applied.system.catalog.version));
        }
        let last = metrics.last_log_index.unwrap_or(0);
        let candidates = membership.non_write_voter_ids().filter(|id| {
            let wants_vote = membership.get_node(id).is_some_and(|m| m.wants_vote);
            let matched = metrics.replication.as_ref().and_then(|r| r.get(id).cloned().flatten());
            let answered = metrics.heartbeat.as_ref().and_then(|h| h.get(id).cloned().flatten());
            wants_vote
                && matched.is_some_and(|id| id.index() + CAUGHT_UP >= last)
                && answered.is_some_and(|at| at.elapsed() < replica.timings.election_max)
        });
        let promotions: Vec<RoleChange> = candidates.map(RoleChange::Promote).collect();
        (!promotions.is_empty()).then_some(MaintenanceTask::ChangeRole(promotions))
    }
}

impl Replica {
    /// Returns true if the task is done.
    async fn perform(self: &Arc<Self>, task: MaintenanceTask, failures: &Failures) -> bool {
        let _one = match (&task, self.changing.try_lock()) {
            // This changes nothing on this member. The other member may be gone, and this one may lead by the time it
            // answers: waiting for it must not block changes.
            (MaintenanceTask::ReportAddresses(_), _) => None,
            // This takes the lock only once a change is safe, which may take as long as a repair.
            (MaintenanceTask::ChangeRole(_), _) => None,
            (_, Ok(one)) => Some(one),
            // Another change runs. The next round tries again.
            (_, Err(_)) => return false,
        };
        self.wake();
        let outcome = match &task {
            MaintenanceTask::Add(id, listed) => {
                self.change(ChangeMembers::AddNodes(BTreeMap::from([(*id, listed.clone())])), true).await
            }
            MaintenanceTask::ChangeRole(changes) => self.change_a_role(changes).await,
            MaintenanceTask::ClearLeaving(version) => self.change_catalog(*version, CatalogChange::Leaving(None)).await,
            MaintenanceTask::CreateGroup => {
                let found = SystemCommand::Create { cluster: self.me.cluster, first: self.me.member };
                let _ = self.consensus.raft.client_write(Data::System(found.encode())).await;
                Ok(())
            }
            MaintenanceTask::FillLog(index) => self.fill_log(*index).await,
            MaintenanceTask::FinishChange => {
                tracing::info!(group = self.id, "completing an interrupted membership change");
                self.change(ChangeMembers::AddVoterIds(BTreeSet::new()), false).await
            }
            MaintenanceTask::HandOver => self.hand_over(Target::Any(None)).await.map(drop),
            MaintenanceTask::SeekRoom => {
                if let Err(error) = self.hand_over_for_room().await {
                    let (problem, advice) = if self.consensus.disk.hangs() {
                        ("hangs", "check the disk")
                    } else {
                        ("is full", "free disk space")
                    };
                    tracing::warn!(group = self.id, %error, "the leader's disk {problem}, and leadership cannot be transferred: {advice}");
                }
                Ok(())
            }
            MaintenanceTask::SetAddresses(id, own) => self.set_addresses(*id, own).await,
            MaintenanceTask::ReportAddresses(leader) => {
                tokio::time::timeout(ADDRESSES_TIMEOUT, self.report_addresses(*leader))
                    .await
                    .unwrap_or_else(|_| Err(ChangeError::Unknown("the leader has not responded yet".into())))
            }
        };
        if let Err(error) = &outcome {
            if failures.lock().is_due(discriminant(&task)) {
                tracing::info!(group = self.id, ?task, %error, "a maintenance task failed, retrying");
            }
            tokio::time::sleep(ROUND_EVERY).await;
        }
        outcome.is_ok()
    }

    /// Appends blank entries until the log has this index.
    async fn fill_log(&self, index: u64) -> Result<(), ChangeError> {
        let consensus = &self.consensus;
        // A leader that has slept accepts no entry before a majority has answered.
        consensus.barrier.wait().await.map_err(|_| ChangeError::Busy)?;

        loop {
            let missing = index.saturating_sub(self.last_log());
            if missing == 0 {
                return Ok(());
            }

            let blanks =
                join_all((0..missing.min(BLANKS_AT_ONCE)).map(|_| consensus.raft.write_blank()).collect::<Vec<_>>());
            let written = tokio::time::timeout(self.max_silence(), blanks).await;
            if !written.is_ok_and(|written| written.iter().all(Result::is_ok)) {
                return Err(ChangeError::Busy);
            }
        }
    }

    /// Makes one of these changes, if any is safe.
    ///
    /// [`Replica::change`] asks the replicas again, and only that protects the data. The first round picks the change
    /// without the lock, and keeps an unsafe removal from starting a comparison or from moving the leadership.
    async fn change_a_role(self: &Arc<Self>, changes: &[RoleChange]) -> Result<(), ChangeError> {
        let change = self.choose_safe(changes).await?;
        if let RoleChange::Remove(id) = change {
            self.compare_before_removal(id).await?;
        }
        let _one = self.changing.try_lock().map_err(|_| ChangeError::Busy)?;

        let votes = |id| self.consensus.metrics().membership_config.voter_ids().any(|voter| voter == id);
        match change {
            RoleChange::Promote(id) => {
                self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id])), true).await?;
                tracing::debug!(group = self.id, member = id, "a learner has caught up and votes now");
                Ok(())
            }
            RoleChange::Remove(id) if id == self.me.member => self.hand_over(Target::Any(None)).await.map(drop),
            RoleChange::Remove(id) if votes(id) => {
                self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id])), false).await
            }
            RoleChange::Remove(id) => self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id])), false).await,
        }
    }
}
