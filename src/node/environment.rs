//! The environment of a member: clock, randomness, disk, and the server of its admin port.
//!
//! `process.rs` implements it for a real process, and the simulator has its own implementation. A member must not
//! depend on which one it runs in.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_admin::AdminService;
use quorate_common::config::Settings;
use quorate_common::env::Env;
use quorate_common::metrics::Metrics;
use quorate_common::tls::Tls;
use quorate_keyspace::{LEVEL, Level};
use quorate_raft::{BoxFuture, Group, Node, NodeConfig, NodeError, Restart, Skips, Spawner, StateMachine, blocking};
use quorate_shard::shard::engine::Engine;
use quorate_shard::shard::executor::Executor;
use quorate_shard::tenant::Tenant;
use quorate_storage::checkpoint::{CheckpointConfig, CheckpointStore};
use quorate_storage::disk::Disk;
use tokio::net::TcpListener;
use tokio::sync::Notify;

use super::layout::numeric_names;

/// What a member needs from its environment.
pub trait MemberEnvironment: Send + Sync + 'static {
    /// Clock and randomness.
    fn env(&self) -> Arc<dyn Env>;

    /// The disk that holds the data directory.
    fn disk(&self) -> Arc<dyn Disk>;

    /// The runtime for consensus: log completions, peers and elections.
    fn consensus(&self) -> Spawner {
        Spawner::current()
    }

    /// Encrypts connections; `None` in the simulator.
    fn tls(&self) -> Option<Arc<dyn Tls>> {
        None
    }

    /// How long no member may call the peer port before this process creates a cluster.
    fn quiet_before_founding(&self) -> Duration {
        Duration::ZERO
    }

    /// Opens log and checkpoints, and listens for peers.
    fn open(&self, config: NodeConfig) -> BoxFuture<Result<Node, NodeError>> {
        Box::pin(Node::open(config))
    }

    /// Opens the checkpoints in the directory of a tenant.
    fn open_checkpoints(
        &self,
        dir: PathBuf,
        config: CheckpointConfig,
    ) -> BoxFuture<Result<CheckpointStore, NodeError>> {
        Box::pin(async move {
            let opened = blocking(move || Node::open_checkpoints(&dir, config)).await;
            opened.map_err(|error| NodeError::Storage(error.to_string()))?
        })
    }

    /// The placement numbers of the replicas in a tenant's directory.
    fn replicas_in(&self, dir: &Path) -> Vec<u32> {
        numeric_names(dir).unwrap_or_default()
    }

    /// Deletes the directory of a tenant, if it exists.
    fn remove_dir(&self, dir: PathBuf) -> BoxFuture<io::Result<()>> {
        Box::pin(async move {
            match blocking(move || std::fs::remove_dir_all(dir)).await? {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed,
            }
        })
    }

    /// Called before a replica loads. In the simulator, the load itself takes no time.
    fn before_load(&self) -> BoxFuture<()> {
        Box::pin(std::future::ready(()))
    }

    /// The state machine for committed entries: the engine, or a wrapper that checks it.
    fn machine(&self, engine: Arc<Engine>) -> Arc<dyn StateMachine> {
        engine
    }

    /// Like [`Self::machine`], for a replica of another tenant than `default`.
    fn tenant_machine(&self, _tenant: &str, engine: Arc<Engine>) -> Arc<dyn StateMachine> {
        engine
    }

    /// The highest feature level that this member supports. The simulator also runs older members.
    fn known_level(&self) -> Level {
        LEVEL
    }

    /// Restarts this member's process at once.
    fn restart(&self) -> Restart;

    /// Records the unit in which the process crashes, or hangs for `timeout`.
    fn watch(&self, _skips: &Arc<Skips>, _timeout: Duration) -> io::Result<()> {
        Ok(())
    }

    /// Serves the admin service until `stopped` is notified.
    fn serve_admin(&self, port: TcpListener, admin: Arc<AdminService>, settings: &Settings, stopped: Arc<Notify>);

    /// Takes backups according to the settings.
    fn start_backups(&self, _group: Group, _settings: Settings, _env: Arc<dyn Env>, _metrics: Arc<Metrics>) {}

    /// Takes backups of all tenants according to the settings, with the change log of `default`.
    fn start_cluster_backups(&self, executor: &Executor, default: &Arc<Tenant>) {
        self.start_backups(
            executor.group().clone(),
            default.settings.clone(),
            default.env.clone(),
            default.metrics.clone(),
        );
    }

    /// Called when the member is up.
    fn up(&self, _node: &Node, _group: &Group) {}

    /// Called when another tenant than `default` is open.
    fn tenant_up(&self, _tenant: &Arc<Tenant>) {}
}
