//! The environment of a simulated member: an in-memory disk and checkpoint store that outlive its process, a clock that
//! may be wrong, seeded randomness, and a small replacement for axum's HTTP server.
//!
//! It only implements what `quorate::node::MemberEnvironment` asks for, and reimplements nothing of the server.

use std::future::ready;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate::admin::AdminService;
use quorate::config::Settings;
use quorate::env::Env;
use quorate::node::MemberEnvironment;
use quorate::shard::engine::Engine;
use quorate_keyspace::Level;
use quorate_raft::{BoxFuture, Group, Limits, Node, NodeConfig, NodeError, Restart, StateMachine, Stores};
use quorate_shard::tenant::Tenant;
use quorate_storage::checkpoint::{CheckpointConfig, CheckpointStore, Rows};
use quorate_storage::disk::Disk;
use quorate_storage::wal::{Wal, WalConfig, WalDriver};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::plan::TENANT;
use crate::plan::mutant::Mutant;
use crate::record::coverage;
use crate::record::trace::{Kind, Lane, Mark};
use crate::world::context::Context;
use crate::world::engine::CheckedEngine;
use crate::world::env::{SimEnv, restart_after};
use crate::world::flash::WithFlash;
use crate::world::lying_disk::{LyingDisk, LyingRows};
use crate::world::machine::{Machine, RunningMember};
use crate::world::{admin, events};

/// The environment of one process on a machine.
pub struct SimWorld(pub Arc<Machine>);

impl MemberEnvironment for SimWorld {
    fn env(&self) -> Arc<dyn Env> {
        Arc::new(SimEnv(self.0.clone()))
    }

    fn disk(&self) -> Arc<dyn Disk> {
        let disk = self.0.disk.lock().clone();
        let disk: Arc<dyn Disk> =
            if self.0.has(Mutant::AckBeforeFsync) { Arc::new(LyingDisk(disk)) } else { Arc::new(disk) };
        Arc::new(WithFlash(disk, Arc::downgrade(&self.0)))
    }

    fn open(&self, mut config: NodeConfig) -> BoxFuture<Result<Node, NodeError>> {
        let machine = self.0.clone();
        Box::pin(async move {
            let tuning = machine.tuning();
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
                machine.context.cover(coverage::TORN_TAILS);
                machine.record(Kind::Process, format!("truncated a torn write in its log: {file} at {offset}"));
            }
            let (vote, trace) = (wal.group(1).vote(), &machine.context.trace);
            machine.context.oracles.main.elections.wakes(machine.number, vote.as_deref(), trace);
            *machine.wal.lock() = Some(wal.clone());
            tokio::spawn(drive(machine.clone(), wal.clone(), driver, work));
            let rows = machine.rows.lock().clone();
            let rows: Arc<dyn Rows> =
                if machine.has(Mutant::CheckpointNotDurable) { Arc::new(LyingRows(rows)) } else { Arc::new(rows) };
            let checkpoints = CheckpointStore::over(rows);
            Node::open_with(config, Stores { wal, checkpoints }).await
        })
    }

    fn open_checkpoints(
        &self,
        dir: PathBuf,
        _config: CheckpointConfig,
    ) -> BoxFuture<Result<CheckpointStore, NodeError>> {
        let rows = self.0.tenant_rows.lock().entry(dir).or_default().clone();
        Box::pin(ready(Ok(CheckpointStore::over(Arc::new(rows)))))
    }

    fn replicas_in(&self, dir: &Path) -> Vec<u32> {
        let stores = self.0.tenant_rows.lock();
        let inside = stores.keys().filter_map(|store| store.strip_prefix(dir).ok()?.iter().next());
        inside.filter_map(|name| name.to_str()?.parse().ok()).collect()
    }

    fn remove_dir(&self, dir: PathBuf) -> BoxFuture<io::Result<()>> {
        let disk = self.disk();
        self.0.tenant_rows.lock().remove(&dir);
        Box::pin(ready(disk.list(&dir).unwrap_or_default().iter().try_for_each(|name| disk.remove(&dir.join(name)))))
    }

    fn tenant_up(&self, tenant: &Arc<Tenant>) {
        self.0.record(Kind::Process, format!("opened the tenant {}", tenant.name()));
        *self.0.member.lock() = Arc::downgrade(tenant.member());
        if let Some(group) = self.0.tenant_group().filter(|_| tenant.name() == TENANT) {
            tokio::spawn(events::watch_tenant(self.0.clone(), group));
        }
    }

    fn machine(&self, engine: Arc<Engine>) -> Arc<dyn StateMachine> {
        if self.0.context.plan.has_tenant {
            return engine;
        }
        Arc::new(CheckedEngine::new("default", engine, self.0.clone()))
    }

    fn tenant_machine(&self, tenant: &str, engine: Arc<Engine>) -> Arc<dyn StateMachine> {
        self.0.record(Kind::Process, format!("opens a replica of {tenant}"));
        self.0.context.cover("replicas of tenants");
        let is_watched = tenant.split(':').next() == Some(TENANT);
        if is_watched { Arc::new(CheckedEngine::new(tenant, engine, self.0.clone())) } else { engine }
    }

    fn before_load(&self) -> BoxFuture<()> {
        let most = self.0.tuning().load_ms;
        let time = (most > 0).then(|| Duration::from_millis(most / 2 + madsim::rand::random::<u64>() % (most / 2)));
        Box::pin(async move {
            if let Some(time) = time {
                sleep(time).await;
            }
        })
    }

    fn restart(&self) -> Restart {
        let machine = self.0.clone();
        Arc::new(move || {
            machine.record(Kind::Process, "restarts itself after a panic");
            machine.context.cover(coverage::STARTED_ANEW);
            restart_after(&machine, Duration::from_millis(20));
        })
    }

    fn known_level(&self) -> Level {
        self.0.known_level.load(Relaxed)
    }

    fn serve_admin(&self, port: TcpListener, admin: Arc<AdminService>, _settings: &Settings, _stopped: Arc<Notify>) {
        tokio::spawn(admin::serve(port, admin, self.0.clone()));
    }

    fn up(&self, node: &Node, group: &Group) {
        let machine = self.0.clone();
        machine.record(Kind::Process, format!("serves as member {}", group.member_id()));
        machine.context.trace.mark(Lane::Member(machine.number), Mark::Serves);
        *machine.live.lock() = Some(RunningMember { group: group.clone(), node: node.clone() });
        tokio::spawn(events::watch(machine, group.clone()));
    }
}

/// Replaces the log's thread: writes queued operations after the simulated duration of a disk access.
async fn drive(machine: Arc<Machine>, wal: Wal, mut driver: WalDriver, work: Arc<Notify>) {
    let idle_after = Duration::from_millis(50);
    while wal.failed().is_none() {
        let has_work = timeout(idle_after, work.notified()).await.is_ok();
        while machine.disk_hangs.load(Relaxed) {
            sleep(idle_after).await;
        }
        if !has_work {
            driver.idle();
            continue;
        }
        sleep(machine.sync_time()).await;
        while driver.run_once() {
            machine.syncs.fetch_add(1, Relaxed);
        }
        if let Some(vote) = wal.group(1).vote().filter(|_| wal.failed().is_none()) {
            machine.context.oracles.main.elections.voted(machine.number, &vote, &machine.context.trace);
        }
        if let Some(log) = machine.tenant_group().and_then(|group| machine.log(&group))
            && let Some(vote) = log.log.vote().filter(|_| wal.failed().is_none())
        {
            let Context { oracles, trace, .. } = &*machine.context;
            oracles.tenant.elections.replica_voted(machine.number, log.replica, &vote, trace);
        }
    }
}
