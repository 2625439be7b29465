//! Opens and closes the shards of a tenant.
//!
//! The node calls this as the catalog changes (`src/node/tenants.rs`). A shard starts its own tasks. The tasks that
//! need the tenant, or several of its shards, start here: once for each shard, or once with the primary shard.

use std::sync::Arc;

use quorate_common::metrics::Metrics;
use quorate_raft::{LoadProgress, Node, NodeError, Start, StateMachine};
use quorate_storage::changes::Store;

use super::cross_shard::recovery;
use super::init::{Initializer, Role};
use super::{Router, Tenant, begin_metrics, event_streams, moves, pops, quota, record_transfer, subscribers, users};
use crate::backup::{serve_changes, serve_states};
use crate::shard::roster::Roster;
use crate::shard::{Replica, Resources, Shard, ShardConfig};
use crate::task::Task;

/// Keeps a shard of a tenant running. Its tasks end when this is dropped.
pub struct OpenShard {
    tenant: Arc<Tenant>,
    shard: Arc<Shard>,
    initializer: Arc<Initializer>,
    tasks: Vec<Task<()>>,
}

impl Tenant {
    /// Opens the primary shard. Panics if it was opened before.
    pub fn open_primary(self: &Arc<Self>, node: &Node, config: ShardConfig) -> OpenShard {
        let resources = self.resources(self.metrics.clone(), self.roster.clone(), self.progress.clone());
        let (shard, tasks) = Shard::start(node, config, Resources { users: Some(self.users.clone()), ..resources });

        let router = Router::of(shard.executor().clone());
        self.set_router(router.clone());
        serve_changes(shard.executor());

        // The only group that depends on no other is the meta group.
        if !shard.group().is_dependent() {
            self.meta.get_or_init(|| shard.executor().clone());
        }

        let mut open = self.add(&router, shard, tasks);
        open.tasks.extend([
            Task::start(users::confirm_users(self.clone(), router.clone())),
            Task::start(quota::share_quota(self.clone(), router.clone())),
            Task::start(record_transfer::run_rounds(router.clone(), self.round_wanted.clone())),
            Task::start(subscribers::report_subscribers(router, self.hub.clone(), self.env.clone())),
        ]);
        open
    }

    /// Opens another shard. `None` if the primary one is not open. [`Tenant::follow_routes`] then sends requests to it.
    pub fn open_shard(self: &Arc<Self>, node: &Node, config: ShardConfig) -> Option<OpenShard> {
        let router = self.router()?;

        // Only the primary shard shares its statistics, its roster and its progress with the tenant.
        let metrics = Arc::new(self.metrics.for_shard());
        begin_metrics(&metrics, &self.settings, &*self.env);
        let roster = Arc::new(Roster::new(self.settings.clone()));
        let resources = self.resources(metrics, roster, Arc::default());

        let (shard, tasks) = Shard::start(node, config, resources);
        Some(self.add(router, shard, tasks))
    }

    /// What a shard gets from this tenant. The arguments differ between its shards.
    fn resources(&self, metrics: Arc<Metrics>, roster: Arc<Roster>, progress: Arc<LoadProgress>) -> Resources {
        Resources {
            settings: self.settings.clone(),
            env: self.env.clone(),
            clock: self.clock.clone(),
            hub: self.hub.clone(),
            long_reads: self.long_reads.clone(),
            flash: self.flash.clone(),
            log_share: self.log_share.clone(),
            active_expire: self.active_expire.clone(),
            floor: self.floor.clone(),
            statistics: self.metrics.clone(),
            users: None,
            pauses: self.pauses.clone(),
            metrics,
            roster,
            progress,
        }
    }

    /// Registers a shard, and starts its tasks that need the tenant or its other shards.
    fn add(self: &Arc<Self>, router: &Router, shard: Arc<Shard>, mut tasks: Vec<Task<()>>) -> OpenShard {
        let executor = shard.executor();
        router.attach_to(executor);
        serve_states(executor);
        moves::supply(router, executor);

        let initializer = Initializer::new(self.clone(), router.clone(), executor.clone());
        tasks.extend([
            Task::start(initializer.clone().raise_level()),
            Task::start(initializer.clone().keep_initialized()),
            Task::start(pops::undo_pops(router.clone(), executor.clone())),
            Task::start(moves::hand_over_buckets(router.clone(), executor.clone())),
            Task::start(record_transfer::ask_for_rounds(router.clone(), executor.clone(), self.round_wanted.clone())),
            Task::start(event_streams::send_events(self.clone(), router.clone(), executor.clone())),
            Task::start(recovery::finish_transactions(router.clone(), executor.clone())),
        ]);

        self.shards.write().insert(shard.id(), shard.clone());
        self.shards_changed.notify();
        OpenShard { tenant: self.clone(), shard, initializer, tasks }
    }
}

impl OpenShard {
    /// Its tenant.
    pub fn tenant(&self) -> &Arc<Tenant> {
        &self.tenant
    }

    /// Loads a replica and takes part in the group. `machine` is the engine, or wraps it. Without `changes`, the change
    /// log keeps only its latest records, in memory.
    pub async fn load(
        &self,
        replica: Replica,
        machine: Arc<dyn StateMachine>,
        changes: Option<Store>,
    ) -> Result<(), NodeError> {
        // The tasks run already. If one of them began to initialize the keyspace, clients would be served before it has
        // finished. So the founder takes the turn first.
        let is_founder = matches!(replica, Replica::Main(Start::Bootstrap(_)));
        let turn = if is_founder { Some(self.initializer.turn().await) } else { None };

        self.shard.load_replica(replica, machine, changes).await?;

        if let Some(turn) = turn {
            // Before the first client is served, so that initial settings cannot overwrite a client's.
            self.initializer.initialize(Role::Founder, turn).await;
        }
        Ok(())
    }

    /// Removes the shard from its tenant, because the catalog no longer lists it.
    pub fn set_deleted(&self) {
        self.shard.executor().set_deleted();
        self.leave_tenant();
    }

    fn leave_tenant(&self) {
        self.tenant.shards.write().remove(&self.shard.id());
        self.tenant.shards_changed.notify();
    }
}

impl std::ops::Deref for OpenShard {
    type Target = Arc<Shard>;

    fn deref(&self) -> &Arc<Shard> {
        &self.shard
    }
}

impl Drop for OpenShard {
    fn drop(&mut self) {
        self.leave_tenant();

        // This member may not have seen the shard's last changes, so clients must not rely on their caches.
        self.tenant.hub.everything_changed();
    }
}
