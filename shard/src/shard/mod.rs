//! One Raft group on this member. A shard knows no other shard and no tenant.
//!
//! | module | contents |
//! |---|---|
//! | [`engine`] | the keyspace as the group's state machine |
//! | [`executor`] | runs reads and writes here or on the leader |
//! | [`calls`] | blocking commands, and writes that run exactly once |
//! | `feed` | the effects of entries, for a member without a replica |
//! | [`flash`] | connects keyspaces with the member's flash file |
//! | `indexer` | the search indexes of the replica |
//! | [`changes`] | this member's copy of the change log |
//! | `log_share` | keeps a tenant that floods the member from delaying the others |
//! | [`roster`] | zones, priorities and planned stops of the members |
//! | `tasks` | the background tasks |

pub mod calls;
pub mod changes;
pub mod engine;
pub mod executor;
mod feed;
pub mod flash;
pub(crate) mod indexer;
pub(crate) mod log_share;
pub mod roster;
pub(crate) mod tasks;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use quorate_common::acl::Users;
use quorate_common::config::{Id, Settings};
use quorate_common::env::Env;
use quorate_common::hub::Hub;
use quorate_common::memory::IndexShortage;
use quorate_common::metrics::Metrics;
use quorate_common::pauses::Pauses;
use quorate_keyspace::{Keyspace, Level};
use quorate_raft::{
    Applying, Dependent, Group, GroupClock, GroupId, LoadProgress, Node, NodeError, ReplicaId, Spawner, Start,
    StateMachine,
};
use quorate_search::IndexStatus;
use quorate_storage::changes::Store;
use quorate_storage::disk::Disk;

use self::engine::Engine;
use self::executor::{Executor, LongReads, ServerCommandRunner};
use self::flash::TenantFlash;
use self::log_share::LogShare;
use self::roster::Roster;
use crate::attachments::Attachments;
use crate::task::Task;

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

/// What a shard gets from its owner.
pub(crate) struct Resources {
    pub(crate) settings: Settings,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) clock: Arc<GroupClock>,
    /// Gets the effects of its entries.
    pub(crate) hub: Arc<Hub>,
    pub(crate) long_reads: Arc<LongReads>,
    pub(crate) flash: Arc<TenantFlash>,
    pub(crate) log_share: Arc<LogShare>,
    pub(crate) active_expire: Arc<AtomicBool>,
    /// The highest revision that this member has seen in any shard of the owner, once these have had outboxes;
    /// otherwise 0.
    pub(crate) floor: Arc<AtomicU64>,
    /// Counts its commands, together with those of the owner's other shards.
    pub(crate) statistics: Arc<Metrics>,
    /// Only for the primary shard, which publishes its users and settings to the process.
    pub(crate) users: Option<Arc<Users>>,
    /// The primary shard publishes the tenant's pause to these.
    pub(crate) pauses: Arc<Pauses>,
    /// These three become fields of [`Shard`].
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) roster: Arc<Roster>,
    pub(crate) progress: Arc<LoadProgress>,
}

/// Which replica a shard loads.
pub enum Replica {
    /// The replica of the meta group. Says whether this member creates the group, and its addresses.
    Main(Start),
    /// A replica of any other group, with the meta group.
    Dependent(Group, Dependent),
}

/// See the module's documentation.
pub struct Shard {
    /// The size of its data, its events and its last checkpoint.
    pub metrics: Arc<Metrics>,
    /// What the members say about themselves in this group.
    pub roster: Arc<Roster>,
    /// How much of this member's replica is loaded.
    pub progress: Arc<LoadProgress>,
    /// What higher crates keep for this shard: its admin service.
    pub attachments: Attachments,
    executor: Arc<Executor>,
    settings: Settings,
    consensus: Spawner,
}

impl Shard {
    /// Creates a shard, and starts its tasks. It serves clients through other members until it has loaded a replica.
    pub(crate) fn start(node: &Node, config: ShardConfig, resources: Resources) -> (Arc<Self>, Vec<Task<()>>) {
        let ShardConfig { group, known_level, applying, consensus, runner } = config;
        let Resources { settings, env, clock, hub, long_reads, statistics, users, metrics, .. } = &resources;
        let keyspace = Keyspace::new(settings.databases(), [0, 0]).with_known_level(known_level);
        let engine = Engine::new(keyspace, env.clone(), statistics.clone()).sharing(clock.clone(), applying);
        let engine = match users {
            Some(users) => engine.with_users(users.clone()).with_pauses(resources.pauses.clone()),
            None => engine.without_buckets(metrics.clone()),
        };
        let engine = engine.with_flash(resources.flash.clone()).sharing_floor(resources.floor.clone());
        let engine = engine.syncing_as(settings.clone());
        let engine = Arc::new(engine.sharing_history_limit(metrics.feed_bytes().clone()));
        engine.share_log(resources.log_share.clone());
        engine.begin_fed(group.member_id());
        engine.report_to(hub.clone(), group.incarnation().as_u128());

        let executor = Executor::sharing(node.clone(), group, engine, statistics.clone(), long_reads.clone());
        follow_settings(settings, &executor, &resources.roster);
        executor.set_command_runner(runner.clone());
        let tasks = tasks::start(&executor, &resources, runner);
        let Resources { settings, metrics, roster, progress, .. } = resources;
        let attachments = Attachments::default();
        (Arc::new(Self { metrics, roster, progress, attachments, executor, settings, consensus }), tasks)
    }

    /// Loads a replica and takes part in the group.
    pub(crate) async fn load_replica(
        &self,
        replica: Replica,
        machine: Arc<dyn StateMachine>,
        changes: Option<Store>,
    ) -> Result<(), NodeError> {
        let executor = &self.executor;
        let _loading = executor.indexer().begin_loading();
        if let Some(store) = changes {
            executor.engine().changes().keep_in(store, self.settings.clone());
        }
        let (node, group) = (executor.node().clone(), executor.group().clone());
        let open = async move {
            match replica {
                Replica::Main(start) => node.open_group(group.id(), machine, start).await.map(drop),
                Replica::Dependent(meta, dependent) => node.open_replica(group, machine, meta, dependent).await,
            }
        };
        if let Err(error) = Task::on(&self.consensus, open).opened().await? {
            // The next attempt replays the log from its start.
            executor.engine().discard().await;
            return Err(error);
        }
        executor.engine().end_restore();
        executor.update_collection();
        executor.return_to_replica();
        executor.measure_overhead();
        Ok(())
    }

    /// Stops this member's replica for good, and frees its data. Clients continue through other members.
    pub async fn unload(&self, id: ReplicaId) -> Result<(), NodeError> {
        let (executor, node) = (&self.executor, self.executor.node().clone());
        let deletion = Task::on(&self.consensus, async move { node.delete_replica(id).await });
        let deleted = deletion.result("the deletion was interrupted").await?;
        executor.engine().leave_replica();
        executor.update_collection();
        executor.engine().discard().await;
        executor.indexer().graph_file.close().await;
        deleted
    }

    /// Lets the replica cache the graphs of its vector indexes in its directory. Call it before the replica loads.
    pub async fn cache_graphs_in(&self, disk: Arc<dyn Disk>, dir: &Path) {
        self.executor.indexer().graph_file.keep_in(disk, dir).await;
    }

    /// The figures of this replica's search indexes, in the order of their names. It never waits for the indexer.
    pub fn index_status(&self) -> Vec<IndexStatus> {
        self.executor.indexer().status()
    }

    /// Whether a search index of this replica is incomplete.
    pub fn is_rescanning(&self) -> bool {
        self.executor.indexer().is_rescanning()
    }

    /// Why this replica has paused building its indexes, if it has.
    pub fn rescan_pause(&self) -> Option<IndexShortage> {
        self.executor.indexer().pause()
    }

    /// The id of its group.
    pub fn id(&self) -> GroupId {
        self.group().id()
    }

    /// Its Raft group.
    pub fn group(&self) -> &Group {
        self.executor.group()
    }

    /// Runs its commands.
    pub fn executor(&self) -> &Arc<Executor> {
        &self.executor
    }

    /// Waits at most for `timeout` until the calls of blocked clients are cancelled. Call it after the clients have
    /// disconnected, and before the node stops.
    pub async fn until_calls_end(&self, timeout: Duration) {
        // Otherwise the group would pop elements for disconnected clients.
        let _ = tokio::time::timeout(timeout, self.executor.engine().calls().finished()).await;
    }
}

fn follow_settings(settings: &Settings, executor: &Arc<Executor>, roster: &Arc<Roster>) {
    let (executor, roster) = (Arc::downgrade(executor), Arc::downgrade(roster));
    let ids = [
        Id::WriteTimeout,
        Id::ReplyMemoryLimit,
        Id::LeaderPriority,
        Id::Maxmemory,
        Id::Appendfsync,
        Id::Zone,
        Id::FlashTestBudget,
    ];
    settings.follow(&ids, move |settings| {
        let Some((executor, roster)) = executor.upgrade().zip(roster.upgrade()) else { return };
        executor.set_limits(settings.write_timeout(), settings.reply_memory_limit());
        executor.group().set_stands_back(executor.group().member_id(), settings.leader_priority() == 0);
        executor.want_room();
        executor.engine().wake_sweep();
        roster.note_change();
    });
}
