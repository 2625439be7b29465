//! One process: its peer port, its log, its checkpoints, and the groups that it hosts.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use quorate_storage::checkpoint::{CheckpointConfig, CheckpointError, CheckpointStore};
use quorate_storage::wal::{SyncPolicy, Wal, WalError, WalStats};

use crate::api::{Pieces, Service, ServiceId, StateMachine};
use crate::config::{Dependent, NodeConfig, Start};
use crate::consensus::log_store::{Durable, LogStore};
use crate::consensus::{Consensus, raft_config};
use crate::error::{CallError, NodeError};
use crate::group::Group;
use crate::group::clocks::{self, ClockService};
use crate::group::messages;
use crate::group::replica::Dependency;
use crate::group::replica::Replica;
use crate::group::service::{GroupService, Groups};
use crate::group::siblings::{self, Siblings};
use crate::offline::{NewGroup, chunks_of, write_group};
use crate::runtime::{self, Instant};
use crate::transport::{Directory, Security, Transport};
use crate::types::{GroupId, Member, MemberId};

/// A dependent group with less log than this takes no checkpoint when the node stops: a replay is faster.
const QUICK_REPLAY_BYTES: u64 = 1 << 20;

/// One process of the store; cheap to clone.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    config: NodeConfig,
    stores: Stores,
    transport: Transport,
    groups: Arc<Groups>,
    siblings: Arc<Siblings<Replica>>,
    opened_at: Instant,
    stopped: AtomicBool,
}

/// A node's log and checkpoints, opened.
#[derive(Clone)]
pub struct Stores {
    /// The log.
    pub wal: Wal,
    /// The checkpoints.
    pub checkpoints: CheckpointStore,
}

fn storage(error: impl std::fmt::Display) -> NodeError {
    NodeError::Storage(error.to_string())
}

fn log_error(error: WalError) -> NodeError {
    match error {
        WalError::Corrupt { .. } => NodeError::Damaged(error.to_string()),
        error => storage(error),
    }
}

fn checkpoint_error(path: &Path, error: &CheckpointError) -> NodeError {
    let reason = format!("{}: {error}", path.display());
    if error.is_damage() { NodeError::Damaged(reason) } else { NodeError::Storage(reason) }
}

impl Node {
    /// Opens the log and the checkpoints and listens on the peer port.
    pub async fn open(config: NodeConfig) -> Result<Node, NodeError> {
        let (disk, dir, wal, checkpoint) =
            (config.disk.clone(), config.dir.clone(), config.wal.clone(), config.checkpoint.clone());
        let stores = runtime::blocking(move || {
            let (wal, recovered) = Wal::open(disk, &dir.join("wal"), wal).map_err(log_error)?;
            if let Some((file, offset)) = recovered.cut {
                tracing::warn!(%file, offset, "truncated an incomplete, unsynced write at the end of the log");
            }
            Ok::<_, NodeError>(Stores { wal, checkpoints: Self::open_checkpoints(&dir, checkpoint)? })
        })
        .await
        .map_err(storage)??;
        Self::open_with(config, stores).await
    }

    /// Opens the checkpoint store in a directory. Blocks.
    pub fn open_checkpoints(dir: &Path, config: CheckpointConfig) -> Result<CheckpointStore, NodeError> {
        let path = dir.join("checkpoint");
        CheckpointStore::open(&path, config).map_err(|error| checkpoint_error(&path, &error))
    }

    /// Like [`Node::open`], over a log and checkpoints that the caller has opened.
    pub async fn open_with(config: NodeConfig, stores: Stores) -> Result<Node, NodeError> {
        let opened_at = Instant::now();
        if config.limits.unit_bytes + (1 << 20) > config.limits.frame_bytes {
            return Err(NodeError::Config("a unit at its limit must fit into a frame, with 1 MiB to spare".into()));
        }
        raft_config(&config.timings, true)?;
        let directory = Directory::new(config.identity);
        let security = Security { secret: config.secret.clone(), tls: config.tls.clone() };
        let transport = Transport::listen(directory, &config.listen, security, config.limits.frame_bytes)
            .await
            .map_err(|source| NodeError::Listen { addr: config.listen.clone(), source })?;
        let inner = Arc::new(Inner {
            config,
            stores,
            transport,
            groups: Arc::default(),
            siblings: Arc::default(),
            opened_at,
            stopped: AtomicBool::new(false),
        });
        inner.transport.serve(messages::SERVICE, Arc::new(GroupService(Arc::downgrade(&inner.groups))));
        inner.transport.serve(clocks::SERVICE, Arc::new(ClockService(inner.config.clock.clone())));
        inner.transport.serve(siblings::SERVICE, inner.siblings.clone());
        Ok(Node { inner })
    }

    /// Recovers a group from disk, or begins it, and takes part in it.
    pub fn open_group(
        &self,
        id: GroupId,
        machine: Arc<dyn StateMachine>,
        start: Start,
    ) -> BoxFuture<'_, Result<Group, NodeError>> {
        // The caller's crate compiles the body of an `async fn`. The box makes this crate compile openraft, in parallel.
        Box::pin(async move {
            let (config, checkpoints) = (&self.inner.config, self.inner.stores.checkpoints.clone());
            let group = self.start_group(id, machine, &start, config, checkpoints, None).await?;
            if let Start::Bootstrap(own) = start {
                group.bootstrap(own).await?;
            }
            Ok(group)
        })
    }

    /// Like [`Node::open_group`], for a group in the catalog of `main`.
    pub fn open_dependent(
        &self,
        id: GroupId,
        machine: Arc<dyn StateMachine>,
        main: Group,
        dependent: Dependent,
    ) -> BoxFuture<'_, Result<Group, NodeError>> {
        Box::pin(async move {
            let Dependent { founders, dir, checkpoints, skips, progress, client_address } = dependent;
            let config = NodeConfig { dir, skips, progress, ..self.inner.config.clone() };
            let (start, on) = (Start::Open(Member::default()), Dependency { main: main.replica, client_address });
            let group = self.start_group(id, machine, &start, &config, checkpoints.clone(), Some(on)).await?;
            group.found(founders);
            runtime::blocking(move || checkpoints.suspend()).await.map_err(storage)?;
            Ok(group)
        })
    }

    async fn start_group(
        &self,
        id: GroupId,
        machine: Arc<dyn StateMachine>,
        start: &Start,
        config: &NodeConfig,
        checkpoints: CheckpointStore,
        dependency: Option<Dependency>,
    ) -> Result<Group, NodeError> {
        let node = &*self.inner;
        if node.groups.lock().contains_key(&id) || self.is_deleted(id) {
            return Err(NodeError::Config(format!("group {id} is open already, or was deleted")));
        }
        let (log, transport) = (node.stores.wal.group(id), &node.transport);
        let consensus = Consensus::open(id, machine, config, log, checkpoints, transport, node.opened_at).await?;
        let group = Group::new(consensus, config, transport.clone(), start, node.siblings.clone(), dependency).await?;
        node.groups.lock().insert(id, group.clone());
        group.run();
        Ok(group)
    }

    /// Gives a dependent group that has not begun anywhere a state, with this member as its only voter. Call it before the group
    /// opens. Blocks.
    pub fn seed_group(&self, id: GroupId, store: &CheckpointStore, state: &dyn crate::View) -> Result<(), NodeError> {
        let new = NewGroup::dependent(self.inner.config.identity, (0, 0, 0));
        write_group(&self.inner.stores.wal, store, id, &new, Default::default(), &state.header(), chunks_of(state))
    }

    /// Stops a dependent group that the catalog has deleted, and removes its entries from the log. Afterwards the caller may
    /// delete its directory.
    pub fn delete_group(&self, id: GroupId) -> BoxFuture<'_, Result<(), NodeError>> {
        Box::pin(async move {
            let node = &*self.inner;
            let group = node.groups.lock().remove(&id);
            if let Some(group) = group {
                node.siblings.remove(id);
                node.transport.remove_group(id);
                group.begin_stop();
                group.replica.was_removed();
                let checkpoints = group.replica.consensus.machine.checkpoints();
                group.replica.consensus.machine.mark_deleted();
                let _ = group.replica.consensus.raft.shutdown().await;
                drop(checkpoints.contents.lock().await);
            }
            LogStore::new(node.stores.wal.group(id), Durable::default()).delete().await.map_err(storage)
        })
    }

    /// Returns whether this member has a vote or an entry of a group.
    pub fn has_log(&self, id: GroupId) -> bool {
        !LogStore::new(self.inner.stores.wal.group(id), Durable::default()).is_empty()
    }

    /// Returns whether this member has deleted its votes in a group. It must never open the group again.
    pub fn is_deleted(&self, id: GroupId) -> bool {
        LogStore::new(self.inner.stores.wal.group(id), Durable::default()).is_deleted()
    }

    /// Returns an open group.
    pub fn group(&self, id: GroupId) -> Option<Group> {
        self.inner.groups.lock().get(&id).cloned()
    }

    /// Returns the address of the peer port. If port 0 was configured, this is the port that the system has chosen.
    pub fn peer_addr(&self) -> SocketAddr {
        self.inner.transport.local_addr()
    }

    /// Returns the counters of the log.
    pub fn wal_stats(&self) -> WalStats {
        self.inner.stores.wal.stats()
    }

    /// Returns the number that all files of this log contain, and no files of another log.
    pub fn log_salt(&self) -> u64 {
        self.inner.stores.wal.salt()
    }

    /// Sets when the log is synced from now on (`appendfsync`).
    pub fn set_sync_policy(&self, policy: SyncPolicy) {
        self.inner.stores.wal.set_sync_policy(policy);
    }

    /// Syncs everything that the log holds at the time of the call, whatever the policy.
    pub async fn sync_log(&self) -> std::io::Result<()> {
        let (tx, rx) = tokio::sync::oneshot::channel();
        // The groups share one log, so any group will do.
        self.inner.stores.wal.group(0).sync(Box::new(move |result| drop(tx.send(result))));
        rx.await.unwrap_or_else(|_| Err(std::io::Error::other("the log was closed before it responded")))
    }

    /// Returns false if the disk has no room for the log. Reject writes then.
    pub fn has_room(&self) -> bool {
        self.inner.stores.wal.has_room()
    }

    /// Returns the size of the checkpoints on disk, in bytes.
    pub fn checkpoint_disk_bytes(&self) -> u64 {
        self.inner.stores.checkpoints.disk_bytes()
    }

    /// Calls a service of another member. See [`CallError`] for what a failure means.
    pub async fn call(
        &self,
        to: MemberId,
        service: impl Into<ServiceId>,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        self.inner.transport.call(to, service, body, timeout).await
    }

    /// Like [`Self::call`], for long answers: they are returned in the pieces in which they arrived. If this node does
    /// not reach the member, the call goes through another one, and may overtake earlier calls. Gives up if `over`
    /// resolves, with a reason, before the first piece has arrived.
    pub async fn call_unless(
        &self,
        to: MemberId,
        service: impl Into<ServiceId>,
        body: Bytes,
        timeout: Duration,
        over: impl Future<Output = String>,
    ) -> Result<Pieces, CallError> {
        self.inner.transport.call_unless(to, service, body, timeout, over).await
    }

    /// Returns the maximum size of a call, in bytes. Answers have no limit.
    pub fn largest_call(&self) -> usize {
        self.inner.transport.largest_call()
    }

    /// Serves calls to one service from now on, on the runtime from which this is called. Replaces an earlier handler
    /// of the same service. The numbers from 252 on are reserved.
    pub fn serve(&self, service: impl Into<ServiceId>, handler: Arc<dyn Service>) {
        let service = service.into();
        if service.number < siblings::SERVICE {
            self.inner.transport.serve(service, handler);
        }
    }

    /// Stops in order: hands leadership over, takes checkpoints, stops consensus and closes the log. Takes little
    /// longer than `timeout`.
    pub async fn shutdown(&self, timeout: Duration) {
        if self.inner.stopped.swap(true, SeqCst) {
            return;
        }
        let deadline = Instant::now() + timeout;
        let groups: Vec<Group> = self.inner.groups.lock().values().cloned().collect();
        let left = timeout / 3;
        let may_hand_over = |group: &&Group| group.is_leader() && group.voters().len() > 1;
        let hand_over = async |group: &Group| match tokio::time::timeout(left, group.transfer(None)).await {
            Ok(Ok(to)) => tracing::info!(to, "leadership transferred before shutdown"),
            Ok(Err(error)) => tracing::warn!(%error, "cannot transfer leadership before shutdown"),
            Err(_) => tracing::warn!("cannot transfer leadership before shutdown: timed out"),
        };
        join_all(groups.iter().filter(may_hand_over).map(hand_over).collect::<Vec<_>>()).await;
        for Group { replica } in &groups {
            let (consensus, left) = (&replica.consensus, (deadline - Instant::now()) / 2);
            let unsaved = || consensus.log.bytes_after(consensus.machine.checkpoints().durable.index());
            if consensus.machine.applied_index().is_some()
                && (replica.dependency.is_none() || unsaved() >= QUICK_REPLAY_BYTES)
                && let Ok(Err(error)) = tokio::time::timeout(left, consensus.checkpoint(left)).await
            {
                tracing::warn!(%error, "cannot take a checkpoint before shutdown; no data is lost, because the log holds it");
            }
        }
        self.stop_groups(&groups, deadline).await;
        let wal = self.inner.stores.wal.clone();
        if let Ok(Err(error)) = runtime::blocking(move || wal.close()).await {
            tracing::error!(%error, "cannot close the log");
        }
    }

    async fn stop_groups(&self, groups: &[Group], deadline: Instant) {
        for group in groups {
            group.begin_stop();
        }
        for group in groups {
            let left = (deadline - Instant::now()).max(Duration::from_millis(100));
            let _ = tokio::time::timeout(left, group.replica.consensus.raft.shutdown()).await;
        }
        self.inner.transport.stop();
        self.inner.groups.lock().clear();
    }

    /// Stops at once, like a crash: hands nothing over and saves nothing.
    pub async fn kill(&self) {
        if self.inner.stopped.swap(true, SeqCst) {
            return;
        }
        self.inner.transport.stop();
        let groups: Vec<Group> = self.inner.groups.lock().values().cloned().collect();
        self.stop_groups(&groups, Instant::now()).await;
    }
}
