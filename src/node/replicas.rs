//! Opens and deletes this member's replicas of all shards but the meta group.
//!
//! Invariant: a member deletes a replica only if its catalog has allocated it and no longer lists it, and if the
//! shard's leader confirms that the group has removed it. Until then the group may need its vote.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use quorate_common::errors::with_causes;
use quorate_keyspace::View;
use quorate_raft::{Dependent, GroupId, Node, ReplicaId, blocking};
use quorate_shard::Task;
use quorate_shard::catalog::TenantRecord;
use quorate_shard::member::Member;
use quorate_shard::shard::Replica;
use quorate_shard::shard::engine::state_of;
use quorate_shard::shard::executor::Executor;
use quorate_storage::changes::Store;
use quorate_storage::checkpoint::{CheckpointConfig, CheckpointStore};
use tokio::sync::Semaphore;

use super::environment::MemberEnvironment;
use super::identity::CHANGES;
use super::services::ServedShard;
use super::{replica_dir, services, tenant_dir};

/// Maximum number of replicas that load at the same time.
const LOADS: usize = 4;

/// What has to happen to one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Job {
    Open(u32),
    /// Delete it once the group has removed it.
    Retire(u32),
    /// Delete the files of one that has no votes, or has deleted them.
    Clear(u32),
}

/// The replicas of this member.
pub(super) struct Replicas<'a> {
    pub(super) environment: &'a dyn MemberEnvironment,
    pub(super) member: Arc<Member>,
    pub(super) meta: Arc<Executor>,
    loads: Semaphore,
}

impl<'a> Replicas<'a> {
    pub(super) fn new(environment: &'a dyn MemberEnvironment, member: Arc<Member>, meta: Arc<Executor>) -> Self {
        let loads = Semaphore::new(LOADS.min(member.metrics.local.headroom().parallel_loads()));
        Self { environment, member, meta, loads }
    }

    pub(super) fn node(&self) -> &Node {
        self.meta.node()
    }

    fn dir_of(&self, id: ReplicaId) -> PathBuf {
        replica_dir(&self.member.settings.dir(), id)
    }

    /// The placement numbers of the replicas of a group that have a directory.
    pub(super) fn with_files(&self, group: GroupId) -> impl Iterator<Item = u32> + use<> {
        self.environment.replicas_in(&tenant_dir(&self.member.settings.dir(), group)).into_iter()
    }

    /// The next job for a shard. `stored` are the numbers of its replicas that may have a log or files here.
    pub(super) fn next_job(&self, served: &ServedShard, mut stored: impl Iterator<Item = u32>) -> Option<Job> {
        let group = served.shard.group();
        let (me, placement, node) = (group.member_id(), group.placement(), self.node());
        let id = |number| ReplicaId { group: group.id(), number };
        let is_known = |number: u32| u64::from(number) <= placement.version && !placement.replicas.is_empty();
        let is_dropped = |number: u32| is_known(number) && !placement.wants(me, number);
        if let Some(open) = group.replica_number() {
            return is_dropped(open).then_some(Job::Retire(open));
        }
        match stored.next() {
            Some(number) if node.is_deleted(id(number)) => Some(Job::Clear(number)),
            Some(number) if is_dropped(number) && !node.has_log(id(number)) => Some(Job::Clear(number)),
            Some(number) => Some(Job::Open(number)),
            None => placement.replicas.get(&me).copied().filter(|number| !node.is_deleted(id(*number))).map(Job::Open),
        }
    }

    /// Does a job.
    pub(super) async fn run(&self, served: &ServedShard, record: &TenantRecord, job: Job) -> anyhow::Result<()> {
        let (group, name) = (served.shard.group(), &record.name);
        let id = |number| ReplicaId { group: group.id(), number };
        match job {
            Job::Open(number) => {
                let (state, planted) = self.member.tenants.take_seed(record, group.member_id()).unzip();
                let opened = self.open(served, record, id(number), state).await;
                let opened = opened.with_context(|| format!("cannot open the replica of the tenant {name}"));
                if let Some(planted) = planted {
                    let _ =
                        planted.send(opened.as_ref().map(|()| served.shard.executor().clone()).map_err(with_causes));
                }
                opened
            }
            Job::Retire(number) => {
                tokio::select! {
                    biased;
                    // The shard was deleted, and its next job deletes all replicas.
                    () = served.shard.executor().until_deleted() => return Ok(()),
                    () = group.until_released(number) => {}
                }
                tracing::info!("deleting this member's replica, because it has moved");
                self.delete(Some(served), id(number)).await
            }
            Job::Clear(number) => self.delete(None, id(number)).await,
        }
    }

    /// Deletes the log and the files of a replica, and stops it if it is open in `served`.
    pub(super) async fn delete(&self, served: Option<&ServedShard>, id: ReplicaId) -> anyhow::Result<()> {
        let delete = async {
            if let Some(served) = served {
                served.shard.unload(id).await?;
            } else {
                let node = self.node().clone();
                Task::on(&self.environment.consensus(), async move { node.delete_replica(id).await })
                    .opened()
                    .await??;
            }
            Ok::<(), anyhow::Error>(self.environment.remove_dir(self.dir_of(id)).await?)
        };
        delete.await.context("cannot delete a replica that is no longer needed")
    }

    async fn open(
        &self,
        served: &ServedShard,
        record: &TenantRecord,
        id: ReplicaId,
        seed: Option<View>,
    ) -> anyhow::Result<()> {
        let (environment, dir, _turn) = (self.environment, self.dir_of(id), self.loads.acquire().await);
        // The buffers that a group reserves would otherwise get the pages that sled has just used.
        #[cfg(not(madsim))]
        let _purge = quorate_common::metrics::allocator::EagerPurge::begin();
        if record.restoring_on.is_some() && !self.node().has_log(id) {
            // An interrupted restore may have left a checkpoint without a log.
            environment.remove_dir(dir.clone()).await?;
        }
        let _loan = self.node().borrow_reserve().await;
        environment.disk().create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let dependent = Dependent {
            number: id.number,
            founders: record.founders.clone(),
            dir: dir.clone(),
            checkpoints: self.open_store(id.group, &dir, seed).await?,
            skips: Some((served.skips.clone(), services::hang_timeout(&served.shard.tenant().settings))),
            progress: served.shard.progress.clone(),
        };
        let changes = Store::open(environment.disk(), dir.join(CHANGES)).context("cannot open the change log")?;
        served.shard.executor().engine().open_blocks(&dir).context("cannot open the blocks of flash")?;
        served.shard.cache_graphs_in(environment.disk(), &dir).await;
        if self.node().has_log(id) {
            environment.before_load().await;
        }
        let machine = environment.tenant_machine(&record.name, served.shard.executor().engine().clone());
        Ok(served.shard.load(Replica::Dependent(self.meta.group().clone(), dependent), machine, Some(changes)).await?)
    }

    /// Opens a replica's checkpoints, and writes the state with which a restored one begins.
    async fn open_store(&self, id: GroupId, dir: &Path, seed: Option<View>) -> anyhow::Result<CheckpointStore> {
        let cache_bytes = self.member.settings.checkpoint_cache_bytes();
        let config = CheckpointConfig { cache_bytes, ..CheckpointConfig::default() };
        let store = self.environment.open_checkpoints(dir.to_owned(), config).await?;
        if let Some(view) = seed {
            let (node, store) = (self.node().clone(), store.clone());
            blocking(move || node.seed_group(id, &store, &*state_of(view))).await??;
        }
        Ok(store)
    }
}
