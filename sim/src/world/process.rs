//! The environment of a simulated member: an in-memory disk and checkpoint store that outlive its process, a clock that
//! may be wrong, seeded randomness, and a small replacement for axum's HTTP server.
//!
//! It only implements what `quorate::node::MemberEnvironment` asks for, and reimplements nothing of the server.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate::admin::AdminService;
use quorate::config::Settings;
use quorate::engine::Engine;
use quorate::env::Env;
use quorate::node::MemberEnvironment;
use quorate_keyspace::{Level, LocalFailure};
use quorate_raft::{BoxFuture, Event, Group, Limits, Node, NodeConfig, NodeError, Restart, StateMachine, Stores};
use quorate_storage::checkpoint::{CheckpointStore, Rows};
use quorate_storage::disk::Disk;
use quorate_storage::wal::{Wal, WalConfig, WalDriver};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::invariants::state_machine::CheckedEngine;
use crate::plan::Tuning;
use crate::record::coverage;
use crate::record::trace::{Kind, Lane, Mark, Trace};
use crate::run::mutants::{LyingDisk, LyingRows, Mutant};
use crate::world::admin;
use crate::world::machine::{Machine, RunningMember};

/// A clock with an offset and a drift, and the run's random numbers.
pub struct SimEnv {
    pub skew_us: Arc<AtomicI64>,
    trace: Trace,
    /// Clock rate; 1,000,000 is correct.
    rate: u64,
    machine: Arc<Machine>,
}

impl SimEnv {
    /// The environment of the server on that machine.
    pub fn of(machine: &Arc<Machine>) -> Self {
        Self {
            skew_us: machine.skew_us.clone(),
            trace: machine.run.trace.clone(),
            rate: machine.run.plan.clock_rate(machine.number),
            machine: machine.clone(),
        }
    }
}

impl Env for SimEnv {
    fn wall_us(&self) -> u64 {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
        let since = self.trace.now().as_micros() as i64;
        let drift = since * (self.rate as i64 - 1_000_000) / 1_000_000;
        now.saturating_add_signed(self.skew_us.load(Relaxed) + drift)
    }

    fn random(&self) -> u64 {
        madsim::rand::random()
    }

    fn step_ns(&self) -> u64 {
        match self.machine.tuning.step_us {
            0 => 100,
            us => us * 1000,
        }
    }

    fn was_busy(&self, time: Duration) {
        self.machine.is_busy(time);
    }

    fn stop(&self, reason: &str) {
        self.machine.record(Kind::Process, format!("stops itself: {reason}"));
        self.machine.run.cover(coverage::LOCAL_FAILURES);
        restart_after(&self.machine, Duration::from_millis(300));
    }

    fn map_script_memory(&self) {
        if self.machine.refuses_memory.load(Relaxed) && !self.machine.run.is_healed() {
            assert!(!self.machine.has(Mutant::LocalFailureIsPanic), "no memory for scripts");
            // Without the hook, which would print it.
            std::panic::resume_unwind(Box::new(LocalFailure("no memory for scripts".into())));
        }
    }
}

/// Ends the process from inside, and lets a supervisor start the next one. Nothing of the process runs after this call.
fn restart_after(machine: &Arc<Machine>, time: Duration) {
    machine.kill(false);
    let restarted = machine.clone();
    machine.run.operator().spawn(async move {
        sleep(time).await;
        restarted.start();
    });
}

/// The environment of one process on a machine.
pub struct SimWorld {
    pub machine: Arc<Machine>,
    pub tuning: Tuning,
}

impl MemberEnvironment for SimWorld {
    fn env(&self) -> Arc<dyn Env> {
        Arc::new(SimEnv::of(&self.machine))
    }

    fn disk(&self) -> Arc<dyn Disk> {
        let disk = self.machine.disk.lock().clone();
        if self.machine.has(Mutant::AckBeforeFsync) { Arc::new(LyingDisk(disk)) } else { Arc::new(disk) }
    }

    fn open(&self, mut config: NodeConfig) -> BoxFuture<Result<Node, NodeError>> {
        let (machine, tuning) = (self.machine.clone(), self.tuning.clone());
        Box::pin(async move {
            config.limits = Limits {
                batch_units: tuning.batch_units,
                in_flight: tuning.in_flight,
                checkpoint_log_bytes: tuning.checkpoint_log_bytes,
                checkpoint_interval: tuning.checkpoint_interval,
                checkpoint_step_bytes: tuning.checkpoint_step_bytes,
                keep_log_bytes: tuning.keep_log_bytes,
                snapshot_frame_bytes: tuning.snapshot_frame_bytes,
                snapshot_rate: tuning.snapshot_rate,
                ..config.limits
            };
            let wal_config = WalConfig {
                segment_bytes: tuning.segment_bytes,
                cache_bytes: tuning.log_cache_bytes,
                spare_segments: 1,
                salt: Some(madsim::rand::random()),
                ..config.wal.clone()
            };
            let work = Arc::new(Notify::new());
            let wake = work.clone();
            let opened = Wal::open_manual(
                config.disk.clone(),
                &config.dir.join("wal"),
                wal_config,
                Box::new(move || wake.notify_one()),
            );
            let (wal, driver, recovered) = opened.map_err(|error| NodeError::Storage(error.to_string()))?;
            if let Some((file, offset)) = recovered.cut {
                machine.run.cover(coverage::TORN_TAILS);
                machine.record(Kind::Process, format!("truncated a torn write in its log: {file} at {offset}"));
            }
            let (vote, trace) = (wal.group(1).vote(), &machine.run.trace);
            machine.run.oracles.elections.wakes(machine.number, vote.as_deref(), trace);
            *machine.wal.lock() = Some(wal.clone());
            tokio::spawn(drive(machine.clone(), wal.clone(), driver, work));
            let rows = machine.rows.lock().clone();
            let rows: Arc<dyn Rows> =
                if machine.has(Mutant::CheckpointNotDurable) { Arc::new(LyingRows(rows)) } else { Arc::new(rows) };
            let checkpoints = CheckpointStore::over(rows);
            Node::open_with(config, Stores { wal, checkpoints }).await
        })
    }

    fn machine(&self, engine: Arc<Engine>) -> Arc<dyn StateMachine> {
        Arc::new(CheckedEngine::new(engine, self.machine.clone()))
    }

    fn restart(&self) -> Restart {
        let machine = self.machine.clone();
        Arc::new(move || {
            machine.record(Kind::Process, "restarts itself after a panic");
            machine.run.cover(coverage::STARTED_ANEW);
            restart_after(&machine, Duration::from_millis(20));
        })
    }

    fn known_level(&self) -> Level {
        self.machine.known_level.load(Relaxed)
    }

    fn serve_admin(&self, port: TcpListener, admin: Arc<AdminService>, _settings: &Settings, _stopped: Arc<Notify>) {
        tokio::spawn(admin::serve(port, admin));
    }

    fn up(&self, node: &Node, group: &Group) {
        let machine = self.machine.clone();
        machine.record(Kind::Process, format!("serves as member {}", group.member_id()));
        machine.run.trace.mark(Lane::Member(machine.number), Mark::Serves);
        *machine.live.lock() = Some(RunningMember { group: group.clone(), node: node.clone() });
        tokio::spawn(watch(machine, group.clone()));
    }
}

/// Replaces the log's thread: writes queued operations after the simulated duration of a disk access.
async fn drive(machine: Arc<Machine>, wal: Wal, mut driver: WalDriver, work: Arc<Notify>) {
    let idle_after = Duration::from_millis(50);
    while wal.failed().is_none() {
        if timeout(idle_after, work.notified()).await.is_err() {
            driver.idle();
            continue;
        }
        sleep(machine.sync_time()).await;
        while driver.run_once() {}
        if let Some(vote) = wal.group(1).vote().filter(|_| wal.failed().is_none()) {
            machine.run.oracles.elections.voted(machine.number, &vote, &machine.run.trace);
        }
    }
}

async fn watch(machine: Arc<Machine>, group: Group) {
    let mut events = group.events();
    let lane = Lane::Member(machine.number);
    let life = (machine.number, machine.life());
    // The first leader of a group leads before anything can subscribe to its events.
    if group.is_leader() {
        let term = group.status().await.term;
        machine.run.trace.mark(lane, Mark::Leads(term));
        machine.run.oracles.elections.leads((term, group.member_id()), life, &machine.run.trace);
    }
    while let Some(event) = events.next().await {
        let trace = &machine.run.trace;
        if let Event::BecameLeader { term } | Event::LostLeadership { term } | Event::LeaderIs { term, .. } = &event {
            machine.run.oracles.elections.acts(machine.number, *term, trace);
        }
        match &event {
            Event::BecameLeader { term } => {
                trace.mark(lane, Mark::Leads(*term));
                machine.run.oracles.elections.leads((*term, group.member_id()), life, trace);
                machine.run.oracles.logs.lock().leads(&machine, (*term, group.member_id()), trace);
            }
            Event::Failed(why) => machine.note_failure(why),
            Event::SnapshotInstalled { .. } => machine.run.cover(coverage::SNAPSHOTS),
            Event::MemberAdded { .. } if group.is_leader() => machine.run.cover(coverage::ADDED),
            Event::MemberPromoted { .. } if group.is_leader() => machine.run.cover(coverage::PROMOTED),
            Event::LostLeadership { .. } => trace.mark(lane, Mark::LeadsNoMore),
            _ => {}
        }
        let text = match event {
            Event::BecameLeader { term } => format!("leader in term {term}"),
            Event::LostLeadership { term } => format!("no longer the leader, term {term}"),
            Event::LeaderIs { leader, term } => match leader {
                Some(leader) => format!("follower of member {leader} in term {term}"),
                None => format!("no known leader in term {term}"),
            },
            Event::MemberAdded { id, .. } => format!("member {id} added"),
            Event::MemberPromoted { id } => format!("member {id} is a voter"),
            Event::MemberRemoved { id } => format!("member {id} removed"),
            Event::SnapshotSent { to, bytes } => format!("sent a snapshot of {bytes} bytes to member {to}"),
            Event::SnapshotInstalled { index, bytes } => format!("installed a snapshot up to {index}, {bytes} bytes"),
            Event::Checkpoint { index, .. } => format!("checkpoint up to {index}"),
            Event::Removed => "was removed from the group".to_owned(),
            Event::Refused { by, reason } => format!("rejected by member {by}: {reason}"),
            Event::Failed(why) => format!("failed: {why}"),
        };
        trace.record(lane, Kind::Raft, text);
    }
}
