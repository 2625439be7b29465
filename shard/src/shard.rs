//! Opens and closes a group with everything that belongs to it.

use std::sync::Arc;
use std::time::Duration;

use quorate_common::config::Id;
use quorate_keyspace::{Keyspace, Level};
use quorate_raft::{Applying, Dependent, Group, GroupId, Node, NodeError, Spawner, Start, StateMachine};
use quorate_storage::changes::Store;

use crate::engine::Engine;
use crate::executor::{Executor, Router, ServerCommandRunner};
use crate::process::ProcessCx;
use crate::tasks::{self, Task};

/// How a shard opens.
pub struct ShardConfig {
    /// The group's id within the node.
    pub id: GroupId,
    /// Whether this member creates the group, and its addresses.
    pub start: Start,
    /// For a tenant other than `default`: the main group, and how to open this one.
    pub dependent: Option<(Group, Dependent)>,
    /// The highest feature level that this member supports.
    pub known_level: Level,
    /// Records the unit that is being applied, for the watchdog.
    pub applying: Arc<Applying>,
    /// The runtime of consensus. Everything else runs on that of the caller.
    pub consensus: Spawner,
    /// Runs the server commands that other members forward.
    pub runner: Arc<dyn ServerCommandRunner>,
    /// Where to keep the change log. `None`: only its latest records, in memory.
    pub changes: Option<Store>,
}

/// A Raft group on this member. Owns its engine, its executor and its periodic tasks, which end when it is dropped.
pub struct Shard {
    executor: Arc<Executor>,
    _tasks: Vec<Task<()>>,
}

impl Shard {
    /// Loads the group's data, takes part in the group, and registers it in the process. `machine` may wrap the engine.
    pub async fn open(
        process: &Arc<ProcessCx>,
        node: &Node,
        config: ShardConfig,
        machine: impl FnOnce(Arc<Engine>) -> Arc<dyn StateMachine>,
    ) -> Result<Self, NodeError> {
        let ShardConfig { id, start, dependent, known_level, applying, consensus, runner, changes } = config;
        let keyspace = Keyspace::new(process.settings.databases(), [0, 0]).with_known_level(known_level);
        let engine = Engine::new(keyspace, process.env.clone(), process.metrics.clone());
        let engine = Arc::new(engine.sharing(process.clock.clone(), applying).with_users(process.users.clone()));
        if let Some(store) = changes {
            engine.changes().keep_in(store, process.settings.clone());
        }
        let (Start::Bootstrap(me) | Start::Open(me)) = &start;
        let (incarnation, creates) = (me.incarnation.as_u128(), matches!(start, Start::Bootstrap(_)));
        let (host, machine) = (node.clone(), machine(engine.clone()));
        let open = async move {
            match dependent {
                Some((main, dependent)) => host.open_dependent(id, machine, main, dependent).await,
                None => host.open_group(id, machine, start).await,
            }
        };
        let group = Task::on(&consensus, open).opened().await??;
        // Not before, because clients have received the effects of the replayed entries before the restart.
        engine.report_to(process.hub.clone(), incarnation);

        let executor =
            Executor::sharing(node.clone(), group, engine, process.metrics.clone(), process.long_reads.clone());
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
        executor.measure_overhead();
        process.register(Router::new(executor.clone()));
        executor.set_command_runner(runner.clone());
        let running = tasks::start(process, &executor, runner, creates).await;
        Ok(Self { executor, _tasks: running })
    }

    /// The executor.
    pub fn executor(&self) -> &Arc<Executor> {
        &self.executor
    }

    /// Waits at most for `timeout` until the calls of blocked clients are cancelled, and ends the periodic tasks. Call it after
    /// the clients have disconnected, and before the node stops.
    pub async fn close(self, timeout: Duration) {
        self.until_calls_end(timeout).await;
    }

    /// The wait of [`Shard::close`].
    pub async fn until_calls_end(&self, timeout: Duration) {
        // Otherwise the group would pop elements for disconnected clients.
        let _ = tokio::time::timeout(timeout, self.executor.engine().calls().finished()).await;
    }
}
