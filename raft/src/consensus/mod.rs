//! One group's consensus on this member: openraft between its log, its state machine and its network.
//!
//! A write takes this path: `proposer` combines the units that wait in `backlog` into one entry, openraft appends it to
//! `log_store` and sends it through `network`, and `state_machine` applies it once a majority has it. `lease` and
//! `barrier` decide whether a read is current. `requests` answers the other members.
//!
//! `docs/internals/consensus.md` explains why leases and the fast failover are safe.

pub(crate) mod activity;
mod backlog;
pub(crate) mod barrier;
pub(crate) mod catch_up;
pub(crate) mod checkpoint;
pub(crate) mod consistency;
pub(crate) mod digests;
mod discarded;
pub(crate) mod disk_watch;
pub(crate) mod evidence;
pub(crate) mod followers;
pub(crate) mod fork;
pub(crate) mod gate;
pub(crate) mod health;
mod held_log;
pub(crate) mod independence;
pub(crate) mod lease;
pub(crate) mod log_store;
pub(crate) mod marker;
pub(crate) mod network;
mod own_flush;
pub(crate) mod pace;
mod paced_input;
pub(crate) mod panics;
pub(crate) mod promise;
pub(crate) mod proposer;
pub(crate) mod receive_snapshot;
mod recovery;
pub(crate) mod requests;
pub(crate) mod send_snapshot;
pub(crate) mod settled;
mod staged;
pub(crate) mod stand_back;
pub(crate) mod state_machine;
pub(crate) mod successor;
pub(crate) mod supply;
pub(crate) mod unsynced;
mod wanted_room;

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{SnapshotPolicy, StepDownPolicy};
use quorate_storage::checkpoint::CheckpointStore;
use quorate_storage::wal::GroupLog;
use tokio::sync::broadcast;

use crate::api::StateMachine;
use crate::apply_threads::ApplyThreads;
use crate::codec::manifest::decode_manifest;
use crate::config::{Heartbeats, NodeConfig, RaftTimings};
use crate::consensus::activity::Activity;
use crate::consensus::barrier::{Applied, Barrier};
use crate::consensus::catch_up::CatchUp;
use crate::consensus::checkpoint::Checkpoints;
use crate::consensus::disk_watch::DiskWatch;
use crate::consensus::followers::Followers;
use crate::consensus::fork::Fork;
use crate::consensus::health::Health;
use crate::consensus::lease::{LastContact, Lease};
use crate::consensus::log_store::{Durable, LogStore};
use crate::consensus::marker::Marker;
use crate::consensus::network::Network;
use crate::consensus::own_flush::OwnFlush;
use crate::consensus::promise::{Promise, Promises};
use crate::consensus::proposer::Proposer;
use crate::consensus::receive_snapshot::SnapshotReceiver;
use crate::consensus::recovery::{Recovered, Recovery};
use crate::consensus::requests::Requests;
use crate::consensus::settled::SyncInquiry;
use crate::consensus::stand_back::StandBack;
use crate::consensus::state_machine::{RaftHandle, StateMachineAdapter};
use crate::consensus::successor::Successor;
use crate::counters::Counters;
use crate::cpu_shortage::{CpuShortage, EntryInterval};
use crate::error::{ChangeError, NodeError, plain};
use crate::events::Event;
use crate::placement::ReplicaRole;
use crate::runtime::{self, Instant};
use crate::transport::Transport;
use crate::types::{GroupId, Member, MemberId, Metrics};

pub(crate) struct Consensus {
    /// The replica's [key](crate::ReplicaId::key).
    pub(crate) group: GroupId,
    pub(crate) me: MemberId,
    pub(crate) raft: RaftHandle,
    pub(crate) machine: StateMachineAdapter,
    pub(crate) log: GroupLog,
    pub(crate) disk: Arc<DiskWatch>,
    pub(crate) proposer: Proposer,
    pub(crate) barrier: Barrier,
    /// Like `barrier`, but its rounds do not wait for entries that are being applied.
    pub(crate) confirmation: Barrier,
    pub(crate) activity: Arc<Activity>,
    pub(crate) lease: Arc<Lease>,
    pub(crate) last_contact: LastContact,
    pub(crate) followers: Arc<Followers>,
    pub(crate) own_flush: Arc<OwnFlush>,
    pub(crate) catch_up: Arc<CatchUp>,
    pub(crate) successor: Arc<Successor>,
    pub(crate) health: Arc<Health>,
    pub(crate) counters: Arc<Counters>,
    /// Says that this directory has held a log of the group.
    pub(crate) begun: Marker,
    pub(crate) requests: Arc<Requests>,
    pub(crate) sync_inquiry: SyncInquiry,
}

/// What consensus needs from the group on this member.
pub(crate) struct Host {
    pub(crate) is_dependent: bool,
    /// The role that a new replica takes. One that exists keeps its own.
    pub(crate) role: ReplicaRole,
    pub(crate) stand_back: Arc<StandBack>,
    pub(crate) events: broadcast::Sender<Event>,
    pub(crate) promises: Arc<Promises>,
    pub(crate) cpu_shortage: Arc<CpuShortage>,
    pub(crate) disk: Arc<DiskWatch>,
    pub(crate) apply_threads: Arc<ApplyThreads>,
}

impl Consensus {
    /// Recovers a replica from its checkpoint and its log, and starts openraft.
    pub(crate) async fn open(
        Host { is_dependent, role, stand_back, events, promises, cpu_shortage, disk, apply_threads }: Host,
        machine: Arc<dyn StateMachine>,
        config: &NodeConfig,
        log: GroupLog,
        store: CheckpointStore,
        transport: &Transport,
    ) -> Result<Self, NodeError> {
        let me = config.identity.member;
        let timings = &config.timings;
        let limits = &config.limits;
        let group = log.id();
        let durable = Durable::default();
        let counters = Arc::new(Counters::sending_to(events));
        let checkpoints = Checkpoints::new(group, store.clone(), durable.clone(), counters.clone());
        let checkpoints = checkpoints.with_reserve(log.reserve().cloned());
        let skips = config.skips.as_ref().map(|(skips, _)| skips.clone());
        let log_store = LogStore::new(log.clone(), durable.clone()).skipping(skips.clone(), machine.clone());
        pause_for_skips(group, config, &store, &log_store, transport).await?;
        let purged = log.purged().map(|(index, _)| index);
        let recovery = Recovery {
            machine: machine.clone(),
            checkpoints,
            log: log_store.clone(),
            purged,
            role,
            config: config.clone(),
        };
        let recovered = runtime::blocking(move || recovery.run()).await;
        let Recovered { machine: adapter, difference } =
            recovered.map_err(|e| NodeError::Storage(format!("group {group} can't be recovered: {e}")))??;
        skips.into_iter().for_each(|skips| adapter.report_to(skips));
        adapter.offload_to(apply_threads);
        adapter.belong_to(me);
        let begun = Marker::begun(config.disk.clone(), &config.dir, group);
        let damaged = Marker::damaged(config.disk.clone(), &config.dir, group);

        // What this member promised before it stopped may bind it, so openraft grants no vote for one election timeout.
        let is_new = log_store.is_empty() && adapter.applied_index().is_none();
        let guard = if is_new { Duration::ZERO } else { timings.election_max };

        let followers = Arc::new(Followers::default());
        let last_contact = LastContact::default();
        let promise = Arc::new(Promise::new(promises));
        let own_flush = log_store.own_flush.clone();
        let unsynced = log_store.unsynced.clone();
        let interval = Arc::new(EntryInterval::new(cpu_shortage));
        let sync_inquiry = SyncInquiry {
            me,
            is_dependent,
            transport: transport.clone(),
            log: log.clone(),
            machine: adapter.clone(),
            known: Arc::default(),
        };
        let network = Network {
            group,
            is_dependent,
            transport: transport.clone(),
            log: log.clone(),
            machine: adapter.clone(),
            sync_inquiry: sync_inquiry.clone(),
            followers: followers.clone(),
            own_flush: own_flush.clone(),
            last_contact: last_contact.clone(),
            interval: interval.clone(),
            stand_back,
            promise: promise.clone(),
            counters: counters.clone(),
            piece_bytes: limits.snapshot_frame_bytes,
            snapshot_rate: limits.snapshot_rate,
        };
        adapter.begin_replay(log.bytes_after(adapter.applied_index()), config.progress.clone());
        let heartbeats = if is_dependent { timings.dependent_heartbeats() } else { timings.main_heartbeats() };
        let raft_config = Arc::new(raft_config(timings, heartbeats)?);
        let applying = adapter.applying(log_store.clone());
        let start = |log_store| RaftHandle::new(me, raft_config.clone(), network.clone(), log_store, applying.clone());
        let raft = match start(log_store.clone()).await {
            Err(_) if adapter.has_deferred() => start(log_store.clone().without_replay()).await,
            started => started,
        };
        let raft = raft.map_err(|e| NodeError::Storage(format!("group {group} can't be recovered: {}", plain(&e))))?;
        adapter.checkpoints().set_limits(limits.clone());
        let lease = Arc::new(Lease::default());
        let integrity = machine.repairable().map(|machine| machine.integrity().clone());
        let health = Arc::new(Health::new(group, lease.clone(), counters.clone(), damaged).repairing(integrity));
        adapter.go_live(health.clone());
        if let Some(reason) = difference {
            adapter.integrity().report_difference(&reason);
        }
        if let Some(applied) = adapter.applied_index().filter(|index| Some(*index) > durable.index()) {
            tracing::info!(group, applied, "replayed the log after the checkpoint");
        }

        let catch_up = Arc::new(CatchUp::new(Instant::now() + guard + timings.election_max * 2));
        let successor = Arc::new(Successor::new(timings.election_min / 2));
        let barrier_timeout = (timings.election_max * 4).max(Duration::from_secs(2));
        let snapshots =
            SnapshotReceiver::new(group, raft.clone(), machine.clone(), log.clone(), store, counters.clone());
        let activity = Arc::new(Activity::default());
        let requests = Requests {
            activity: activity.clone(),
            raft: raft.clone(),
            log: log.clone(),
            machine: machine.clone(),
            disk: disk.clone(),
            promise,
            held_log: Arc::default(),
            unsynced,
            fork: Fork::new(group, raft.clone(), log_store, adapter.clone()),
            adapter: adapter.clone(),
            lease: lease.clone(),
            round_trips: transport.round_trips(),
            catch_up: catch_up.clone(),
            successor: successor.clone(),
            snapshots,
        };
        Ok(Self {
            group,
            me,
            proposer: Proposer::start(
                raft.clone(),
                machine,
                adapter.clone(),
                log.clone(),
                limits,
                interval,
                counters.clone(),
            ),
            barrier: Barrier::start(raft.clone(), me, last_contact.clone(), Applied::Committed, barrier_timeout),
            confirmation: Barrier::start(raft.clone(), me, last_contact.clone(), Applied::OwnEntry, barrier_timeout),
            activity,
            raft,
            machine: adapter,
            log,
            disk,
            lease,
            last_contact,
            followers,
            own_flush,
            catch_up,
            successor,
            health,
            counters,
            begun,
            requests: Arc::new(requests),
            sync_inquiry,
        })
    }

    pub(crate) fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Waits until openraft's metrics fulfil a condition, and returns them. `None`: not before the deadline, or the
    /// group has stopped.
    pub(crate) async fn wait_for(&self, deadline: Instant, is: impl Fn(&Metrics) -> bool) -> Option<Metrics> {
        let mut watch = self.raft.metrics();
        loop {
            let metrics = watch.borrow_watched().clone();
            if is(&metrics) {
                return Some(metrics);
            }
            let left = deadline - Instant::now();
            if left.is_zero() || metrics.running_state.is_err() {
                return None;
            }
            let _ = tokio::time::timeout(left, watch.changed()).await;
        }
    }

    /// Waits until this member may serve reads of its own state. Returns false if it has not joined the group yet.
    pub(crate) async fn caught_up(&self) -> bool {
        self.catch_up.wait(self.me, &self.raft, &self.machine).await
    }

    /// Returns whether nothing may be served from this replica's state.
    #[inline]
    pub(crate) fn is_damaged(&self) -> bool {
        self.machine.integrity().is_damaged()
    }

    /// Returns whether this replica never has a state. It then counts as [damaged](Consensus::is_damaged) too.
    pub(crate) fn is_witness(&self) -> bool {
        self.machine.integrity().is_witness()
    }

    pub(crate) fn check_intact(&self) -> Result<(), ChangeError> {
        const WITNESS: &str =
            "this member's replica is a witness, which has no data; nothing was done. Use another member";
        const DAMAGED: &str =
            "this member is repairing its data; nothing was done. Use another member, or try again later";
        let why = if self.is_witness() { WITNESS } else { DAMAGED };
        if self.is_damaged() { Err(ChangeError::Refused(why.into())) } else { Ok(()) }
    }

    /// Takes a checkpoint at full speed and waits until it is durable. Returns the last index in it.
    pub(crate) async fn checkpoint(&self, timeout: Duration) -> Result<u64, ChangeError> {
        // The position of a witness counts as a checkpoint below.
        if self.is_witness() {
            self.check_intact()?;
        }
        let Some(target) = self.machine.applied_index() else {
            return Err(ChangeError::Refused("there is no data to save yet".into()));
        };
        let deadline = Instant::now() + timeout;
        let checkpoints = self.machine.checkpoints();
        let failures = || self.counters.checkpoint_failures.load(SeqCst);
        let failed_before = failures();
        while checkpoints.durable.index() < Some(target) {
            self.check_intact()?;
            checkpoints.hurry();
            // openraft ignores this while it writes another checkpoint, so the loop asks again.
            self.raft.trigger().snapshot().await.map_err(|_| ChangeError::Stopped)?;
            if checkpoints.wait_durable(target, Duration::from_millis(200)).await {
                break;
            }
            if failures() > failed_before
                && let Some(error) = self.counters.checkpoint_error.lock().clone()
            {
                return Err(error.into());
            }
            if self.health.failure().is_some() || self.health.is_stopping() && Instant::now() >= deadline {
                return Err(ChangeError::Stopped);
            }
            if Instant::now() >= deadline {
                return Err(ChangeError::Unknown("the checkpoint is not durable yet".into()));
            }
        }
        checkpoints.durable.index().ok_or(ChangeError::Stopped)
    }
}

/// Gives an operator the chance to skip a unit that has crashed or hung this member.
async fn pause_for_skips(
    group: GroupId,
    config: &NodeConfig,
    store: &CheckpointStore,
    log: &LogStore,
    transport: &Transport,
) -> Result<(), NodeError> {
    let Some((skips, pause)) = &config.skips else { return Ok(()) };
    // Loading the checkpoint reports why it is unreadable.
    let manifest = store.manifest(group).ok().flatten().and_then(|(_, bytes)| decode_manifest(bytes).ok());
    let meta = manifest.map(|(meta, ..)| meta);
    let checkpoint = meta.as_ref().and_then(|meta| Some(meta.last_log_id?.index()));
    let members = || {
        let last = log.last_membership()?.or_else(|| Some(meta?.last_membership.membership().clone()));
        // A dependent group stores no addresses.
        let known =
            |id: &MemberId, listed: &Member| transport.directory().member(*id).unwrap_or_else(|| listed.clone());
        Ok(last.iter().flat_map(|membership| membership.nodes()).map(|(id, listed)| (*id, known(id, listed))).collect())
    };
    skips.pause_start(checkpoint, *pause, members).await.map_err(|error| NodeError::Storage(error.to_string()))
}

/// Translates the timings into openraft's configuration, and validates them.
pub(crate) fn raft_config(timings: &RaftTimings, heartbeats: Heartbeats) -> Result<openraft::Config, NodeError> {
    let ms = |d: Duration| d.as_millis() as u64;
    openraft::Config {
        heartbeat_interval: ms(heartbeats.interval),
        // A member that has answered lately needs none. So entries replace heartbeats, and long timeouts need fewer.
        heartbeat_min_interval: Some(ms(heartbeats.spared)),
        election_timeout_min: ms(timings.election_min),
        election_timeout_max: ms(timings.election_max),
        // This crate triggers checkpoints and purges, by bytes and not by number of entries.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // A restarted leader would begin an election without a pre-vote, even if it has been removed.
        enable_leader_restore: Some(false),
        // openraft would transfer the leadership by itself, while lease reads still run.
        removed_leader_step_down: StepDownPolicy::Never,
        // Committed entries wait here while a long one is applied. A full queue would stop heartbeats.
        state_machine_channel_size: Some(1 << 24),
        // `network` decides about members that have lost entries. openraft would stop the leader.
        allow_log_reversion: Some(true),
        // The proposer has batched already, so an entry can leave for the followers at once.
        broadcast_submitted_on_append: Some(true),
        ..Default::default()
    }
    .validate()
    .map_err(|e| NodeError::Config(e.to_string()))
}
