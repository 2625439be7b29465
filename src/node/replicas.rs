//! Opens and deletes this member's replicas of all shards but the meta group. `tenants/jobs.rs` schedules this work.
//!
//! A shard's *placement* in the catalog lists the members that should have a replica, each with a *number*. A member
//! that loses a replica and later gets another one of the same shard gets a new number, and so a new log and directory.
//!
//! Invariant: a member deletes a replica only if its catalog has allocated it and no longer lists it, and if the
//! shard's leader confirms that the group has removed it. Until then the group may need its vote.

use std::collections::BTreeSet;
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
use quorate_storage::checkpoint::CheckpointStore;
use tokio::sync::Semaphore;

use super::environment::MemberEnvironment;
use super::layout::{CHANGES, replica_dir, tenant_dir};
use super::raft_config;
use super::services::ServedShard;

/// Maximum number of replicas that load at the same time.
const PARALLEL_LOADS: usize = 4;

/// What has to happen to the replica with this number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplicaJob {
    /// Load or create the replica, and let it take part in its group.
    Open(u32),
    /// Delete the open replica, once the group has removed it.
    Retire(u32),
    /// Delete the files of a replica that is not open: it has never had a log, or its deletion was interrupted.
    Clear(u32),
}

/// The replicas of this member.
pub(super) struct Replicas<'a> {
    pub(super) environment: &'a dyn MemberEnvironment,
    pub(super) member: Arc<Member>,
    /// The shard of the meta group.
    pub(super) meta: Arc<Executor>,
    /// A replica holds a permit while it loads.
    loads: Semaphore,
}

impl<'a> Replicas<'a> {
    pub(super) fn new(environment: &'a dyn MemberEnvironment, member: Arc<Member>, meta: Arc<Executor>) -> Self {
        let loads = Semaphore::new(PARALLEL_LOADS.min(member.metrics.local.headroom().parallel_loads()));
        Self { environment, member, meta, loads }
    }

    pub(super) fn node(&self) -> &Node {
        self.meta.node()
    }

    fn dir_of(&self, id: ReplicaId) -> PathBuf {
        replica_dir(&self.member.settings.dir(), id)
    }

    /// The numbers of the replicas of a group that have a directory.
    pub(super) fn numbers_with_files(&self, group: GroupId) -> impl Iterator<Item = u32> + use<> {
        self.environment.replicas_in(&tenant_dir(&self.member.settings.dir(), group)).into_iter()
    }

    /// Decides the next job for a shard. `oldest_stored` is the lowest number of its replicas that may have a log or
    /// files here.
    pub(super) fn next_job(&self, served: &ServedShard, oldest_stored: Option<u32>) -> Option<ReplicaJob> {
        let node = self.node();
        let group = served.shard.group();
        let own_id = group.member_id();
        let placement = group.placement();
        let id = |number| ReplicaId { group: group.id(), number };

        // A replica may be newer than this member's catalog, which then says nothing about it.
        let is_allocated = |number: u32| u64::from(number) <= placement.version && !placement.replicas.is_empty();
        let is_dropped = |number: u32| is_allocated(number) && !placement.wants(own_id, number);

        // A member has one open replica of a group at a time.
        if let Some(open) = group.replica_number() {
            return is_dropped(open).then_some(ReplicaJob::Retire(open));
        }

        match oldest_stored {
            // A deletion was interrupted.
            Some(number) if node.is_deleted(id(number)) => Some(ReplicaJob::Clear(number)),
            // Without a log, the replica has never voted.
            Some(number) if is_dropped(number) && !node.has_log(id(number)) => Some(ReplicaJob::Clear(number)),
            // After a restart, the catalog may not have its role yet. It must not begin as a copy if it is a witness.
            Some(number) if u64::from(number) > placement.version && !node.has_log(id(number)) => None,
            // Even a dropped replica opens, because its group may need its vote to remove it.
            Some(number) => Some(ReplicaJob::Open(number)),
            None => {
                let placed = *placement.replicas.get(&own_id)?;
                (!node.is_deleted(id(placed))).then_some(ReplicaJob::Open(placed))
            }
        }
    }

    pub(super) async fn run(&self, served: &ServedShard, record: &TenantRecord, job: ReplicaJob) -> anyhow::Result<()> {
        let group = served.shard.group().id();
        match job {
            ReplicaJob::Open(number) => self.open(served, record, ReplicaId { group, number }).await,
            ReplicaJob::Retire(number) => self.retire(served, ReplicaId { group, number }).await,
            ReplicaJob::Clear(number) => self.delete(None, ReplicaId { group, number }).await,
        }
    }

    /// Opens a replica. If a restore on this member has created the shard, the replica begins with the restored state,
    /// its *seed*, and the restore learns the outcome.
    async fn open(&self, served: &ServedShard, record: &TenantRecord, id: ReplicaId) -> anyhow::Result<()> {
        let own_id = served.shard.group().member_id();
        let (seed, waiting_restore) = self.member.tenants.take_seed(record, own_id).unzip();

        let loaded = self.load(served, record, id, seed).await;
        let loaded = loaded.with_context(|| format!("cannot open the replica of the tenant {}", record.name));

        if let Some(restore) = waiting_restore {
            let outcome = loaded.as_ref().map(|()| served.shard.executor().clone()).map_err(with_causes);
            let _ = restore.send(outcome);
        }
        loaded
    }

    async fn load(
        &self,
        served: &ServedShard,
        record: &TenantRecord,
        id: ReplicaId,
        seed: Option<View>,
    ) -> anyhow::Result<()> {
        let environment = self.environment;
        let shard = &served.shard;
        let engine = shard.executor().engine();
        let dir = self.dir_of(id);

        let _permit = self.loads.acquire().await;
        // The buffers that a group reserves would otherwise get the pages that sled has just used.
        #[cfg(not(madsim))]
        let _purge = quorate_common::allocator::EagerPurge::begin();

        // An interrupted restore may have left a checkpoint without a log.
        if record.restoring_on.is_some() && !self.node().has_log(id) {
            environment.remove_dir(dir.clone()).await?;
        }

        // Opening writes to the disk, which must also work if that is full.
        let _loan = self.node().borrow_reserve().await;
        environment.disk().create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let dependent = Dependent {
            number: id.number,
            founders: record.founders.clone(),
            dir: dir.clone(),
            checkpoints: self.open_checkpoints(id.group, &dir, seed).await?,
            skips: Some((served.skips.clone(), raft_config::hang_timeout(&shard.tenant().settings))),
            progress: shard.progress.clone(),
        };
        let changes = Store::open(environment.disk(), dir.join(CHANGES)).context("cannot open the change log")?;
        engine.open_blocks(&dir).context("cannot open the blocks of flash")?;
        shard.cache_graphs_in(environment.disk(), &dir).await;

        if self.node().has_log(id) {
            environment.before_load().await;
        }
        let machine = environment.tenant_machine(&record.name, engine.clone());
        let replica = Replica::Dependent(self.meta.group().clone(), dependent);
        Ok(shard.load(replica, machine, Some(changes)).await?)
    }

    /// Opens a replica's checkpoints. The `seed` of a restored replica becomes its first checkpoint.
    async fn open_checkpoints(&self, id: GroupId, dir: &Path, seed: Option<View>) -> anyhow::Result<CheckpointStore> {
        let config = raft_config::checkpoint_config(&self.member.settings);
        let store = self.environment.open_checkpoints(dir.to_owned(), config).await?;

        if let Some(view) = seed {
            let node = self.node().clone();
            let store = store.clone();
            blocking(move || node.seed_group(id, &store, &*state_of(view))).await??;
        }
        Ok(store)
    }

    /// Waits until the group has removed an open replica, and deletes it.
    async fn retire(&self, served: &ServedShard, id: ReplicaId) -> anyhow::Result<()> {
        tokio::select! {
            biased;
            // The shard was deleted, and its next job deletes all replicas.
            () = served.shard.executor().until_deleted() => return Ok(()),
            () = served.shard.group().until_released(id.number) => {}
        }

        tracing::info!("deleting this member's replica, because it has moved");
        self.delete(Some(served), id).await
    }

    /// Deletes the replicas with these numbers, and then all other files of a deleted shard. `served` is the shard, if
    /// it was open.
    pub(super) async fn delete_shard(
        &self,
        served: Option<&ServedShard>,
        group: GroupId,
        numbers: BTreeSet<u32>,
    ) -> anyhow::Result<()> {
        for number in numbers {
            let open_in = served.filter(|served| served.shard.group().replica_number() == Some(number));
            self.delete(open_in, ReplicaId { group, number }).await?;
        }

        self.node().forget_group(group);
        let dir = tenant_dir(&self.member.settings.dir(), group);
        self.environment.remove_dir(dir).await.context("cannot delete the files of a deleted tenant")
    }

    /// Deletes the log of a replica, and then its files. If the replica is `open_in` a shard, it stops first.
    async fn delete(&self, open_in: Option<&ServedShard>, id: ReplicaId) -> anyhow::Result<()> {
        const FAILURE: &str = "cannot delete a replica that is no longer needed";

        self.delete_log(open_in, id).await.context(FAILURE)?;
        self.environment.remove_dir(self.dir_of(id)).await.context(FAILURE)
    }

    async fn delete_log(&self, open_in: Option<&ServedShard>, id: ReplicaId) -> anyhow::Result<()> {
        if let Some(served) = open_in {
            served.shard.unload(id).await?;
        } else {
            let node = self.node().clone();
            let deletion = async move { node.delete_replica(id).await };
            Task::on(&self.environment.consensus(), deletion).result("the deletion was interrupted").await??;
        }
        Ok(())
    }
}
