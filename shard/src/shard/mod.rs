//! Opens and closes a group with everything that belongs to it.

use std::sync::Arc;
use std::time::Duration;

use quorate_common::config::Id;
use quorate_keyspace::{Keyspace, Level};
use quorate_raft::{Applying, Dependent, Group, Node, NodeError, ReplicaId, Spawner, Start, StateMachine};
use quorate_storage::changes::Store;

use crate::engine::Engine;
use crate::executor::{Executor, Router, ServerCommandRunner};
use crate::process::ProcessCx;
use crate::tasks::{self, Task};
use crate::{backup, parcels};

/// How a shard opens.
pub struct ShardConfig {
    /// The group, still without a replica.
    pub group: Group,
    /// The highest feature level that this member supports.
    pub known_level: Level,
    /// Records the unit that is being applied, for the watchdog.
    pub applying: Arc<Applying>,
    /// The runtime of consensus. Everything else runs on that of the caller.
    pub consensus: Spawner,
    /// Runs the server commands that other members forward.
    pub runner: Arc<dyn ServerCommandRunner>,
}

/// Which replica a shard loads.
pub enum Replica {
    /// That of `default`. Says whether this member creates the group, and its addresses.
    Main(Start),
    /// One of another tenant, with the main group.
    Dependent(Group, Dependent),
}

/// A Raft group on this member. Owns its engine, its executor and its periodic tasks, which end when it is dropped.
pub struct Shard {
    process: Arc<ProcessCx>,
    executor: Arc<Executor>,
    consensus: Spawner,
    _tasks: Vec<Task<()>>,
}

impl Shard {
    /// Registers a group in the process. It serves clients through other members until it has [loaded](Shard::load) a replica.
    pub fn open(process: &Arc<ProcessCx>, node: &Node, config: ShardConfig) -> Self {
        let ShardConfig { group, known_level, applying, consensus, runner } = config;
        let keyspace = Keyspace::new(process.settings.databases(), [0, 0]).with_known_level(known_level);
        let (tenant, home) =
            (process.shard_of().unwrap_or(process), process.shard_of().and_then(|tenant| tenant.router()));
        let engine = Engine::new(keyspace, process.env.clone(), tenant.metrics.clone());
        let engine = engine.sharing(process.clock.clone(), applying).with_users(process.users.clone());
        let engine = if home.is_some() { engine.of_further_shard(process.metrics.clone()) } else { engine };
        let engine = Arc::new(engine.sharing_history_limit(process.metrics.feed_bytes().clone()));
        engine.begin_fed();
        engine.report_to(process.hub.clone(), group.incarnation().as_u128());

        let executor = match home {
            Some(home) => home.main().for_shard(group, engine),
            None => Executor::sharing(node.clone(), group, engine, process.metrics.clone(), process.long_reads.clone()),
        };
        let limited = Arc::downgrade(&executor);
        process.settings.follow(&[Id::WriteTimeout, Id::ReplyMemoryLimit], move |settings| {
            limited
                .upgrade()
                .inspect(|group| group.set_limits(settings.write_timeout(), settings.reply_memory_limit()));
        });
        let ranked = Arc::downgrade(&executor);
        process.settings.follow(&[Id::LeaderPriority], move |settings| {
            if let Some(executor) = ranked.upgrade() {
                let group = executor.group();
                group.set_stands_back(group.member_id(), settings.leader_priority() == 0);
            }
        });
        process.register(Router::new(executor.clone()));
        executor.set_command_runner(runner.clone());
        backup::serve_states(&executor);
        parcels::supply(&executor);
        let running = tasks::start(process, &executor, runner);
        Self { process: process.clone(), executor, consensus, _tasks: running }
    }

    /// Loads a replica and takes part in the group. `machine` is the engine, or wraps it. Without `changes`, the change log keeps
    /// only its latest records, in memory.
    pub async fn load(
        &self,
        replica: Replica,
        machine: Arc<dyn StateMachine>,
        changes: Option<Store>,
    ) -> Result<(), NodeError> {
        let (executor, creates) = (&self.executor, matches!(replica, Replica::Main(Start::Bootstrap(_))));
        // The tasks run already. If one began to initialize the keyspace, clients would be served before it has finished.
        let turn = if creates { Some(self.process.initializing.lock().await) } else { None };
        if let Some(store) = changes {
            executor.engine().changes().keep_in(store, self.process.settings.clone());
        }
        let (node, group) = (executor.node().clone(), executor.group().clone());
        let open = async move {
            match replica {
                Replica::Main(start) => node.open_group(group.id(), machine, start).await.map(drop),
                Replica::Dependent(main, dependent) => node.open_replica(group, machine, main, dependent).await,
            }
        };
        if let Err(error) = Task::on(&self.consensus, open).opened().await? {
            // The next attempt replays the log from its start.
            executor.engine().discard().await;
            return Err(error);
        }
        executor.update_collection();
        executor.return_to_replica();
        executor.measure_overhead();
        if let Some(turn) = turn {
            // Before the first client is served, so that initial settings cannot overwrite a client's.
            tasks::init_keyspace(&self.process, executor, true, turn).await;
        }
        Ok(())
    }

    /// Stops this member's replica of a tenant for good, and frees its data. Clients continue through other members.
    pub async fn unload(&self, id: ReplicaId) -> Result<(), NodeError> {
        let (executor, node) = (&self.executor, self.executor.node().clone());
        let deleted = Task::on(&self.consensus, async move { node.delete_replica(id).await }).opened().await?;
        executor.leave_replica();
        executor.update_collection();
        executor.engine().discard().await;
        deleted
    }

    /// The executor.
    pub fn executor(&self) -> &Arc<Executor> {
        &self.executor
    }

    /// Waits at most for `timeout` until the calls of blocked clients are cancelled. Call it after the clients have disconnected,
    /// and before the node stops.
    pub async fn until_calls_end(&self, timeout: Duration) {
        // Otherwise the group would pop elements for disconnected clients.
        let _ = tokio::time::timeout(timeout, self.executor.engine().calls().finished()).await;
    }
}

impl Drop for Shard {
    fn drop(&mut self) {
        match self.process.shard_of() {
            // This member may not have seen the shard's last changes.
            Some(tenant) => tenant.hub.everything_changed(),
            None => self.executor.forget_routes(),
        }
    }
}
