//! One process: its peer port, its log, its checkpoints, and the groups that it hosts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, join_all};
use quorate_storage::checkpoint::{CheckpointConfig, CheckpointError, CheckpointStore};
use quorate_storage::space::{Borrower, Loan, Reserve};
use quorate_storage::wal::{SyncPolicy, Wal, WalError, WalStats};

use crate::api::{AnswerSize, Pieces, Service, ServiceId, StateMachine};
use crate::apply_threads::ApplyThreads;
use crate::chain::Chain;
use crate::config::{ClientAddress, Dependent, NodeConfig, Start};
use crate::consensus::disk_watch::{self, DiskWatch};
use crate::consensus::log_store::{Durable, LogStore};
use crate::consensus::promise::Promises;
use crate::consensus::{Consensus, Host, raft_config};
use crate::error::{CallError, NodeError};
use crate::group::replica::{Handle, Replica};
use crate::group::service::{self, Groups};
use crate::group::siblings::Siblings;
use crate::group::state::GroupState;
use crate::group::{Group, clocks};
use crate::offline::{NewGroup, chunks_of, write_group};
use crate::placement::{ReplicaId, ReplicaRole};
use crate::runtime::{self, Instant, Spawner, ThreadLoad, spawn};
use crate::services::{self, service_fn};
use crate::transport::{Directory, Runs, Security, Transport, WENT_BACK};
use crate::types::{GroupId, Member, MemberId};

/// A dependent group with less log than this takes no checkpoint when the node stops: a replay is faster.
const QUICK_REPLAY_BYTES: u64 = 1 << 20;
const CHECKPOINT_DIR: &str = "checkpoint";

/// One process of the store; cheap to clone.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    config: NodeConfig,
    wal: Wal,
    /// Empty until [`Node::open_group`] if there are `manifests`.
    checkpoints: OnceLock<CheckpointStore>,
    /// What a large store has revealed without opening, which takes long.
    manifests: BTreeMap<GroupId, Bytes>,
    transport: Transport,
    groups: Arc<Groups>,
    siblings: Arc<Siblings<Handle>>,
    promises: Arc<Promises>,
    disk: Arc<DiskWatch>,
    /// See [`Node::watch_file`].
    other_file: OnceLock<Box<dyn Fn() -> Option<u64> + Send + Sync>>,
    runs: Arc<Runs>,
    /// The runtime on which the node was opened.
    consensus: Spawner,
    stopped: AtomicBool,
    /// See [`Node::become_witness`].
    is_witness: AtomicBool,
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

/// Runs until the node is dropped, and not on the consensus thread, which waits for the disk once the log's queue is
/// full.
fn watch_disk(node: Weak<Inner>) -> std::io::Result<()> {
    let mut before = [None; 2];
    runtime::repeat("disk-watch", disk_watch::SAMPLE_INTERVAL, move || {
        let node = node.upgrade()?;
        let pending = [node.wal.pending_batch(), node.other_file.get().and_then(|pending| pending())];
        let is_stalled = |at: usize| pending[at].is_some() && pending[at] == before[at];
        node.disk.look(is_stalled(0), is_stalled(1));
        before = pending;
        Some(())
    })
}

impl Node {
    /// Opens the log and the checkpoints and listens on the peer port. Large checkpoints wait for [`Node::open_group`].
    pub async fn open(config: NodeConfig) -> Result<Node, NodeError> {
        let (disk, dir, wal, checkpoint) =
            (config.disk.clone(), config.dir.clone(), config.wal.clone(), config.checkpoint.clone());
        let (wal, checkpoints, manifests) = runtime::blocking(move || {
            let (wal, recovered) = Wal::open(disk, &dir.join("wal"), wal).map_err(log_error)?;
            if let Some((file, offset)) = recovered.cut {
                tracing::warn!(%file, offset, "truncated an incomplete, unsynced write at the end of the log");
            }
            let manifests = CheckpointStore::peek(&dir.join(CHECKPOINT_DIR));
            let checkpoints = manifests.is_empty().then(|| Self::open_checkpoints(&dir, checkpoint)).transpose()?;
            Ok::<_, NodeError>((wal, checkpoints, manifests))
        })
        .await
        .map_err(storage)??;
        Self::listen(config, wal, checkpoints, manifests).await
    }

    /// Opens the checkpoint store in a directory. Its group reports damage when it opens. Blocks.
    pub fn open_checkpoints(dir: &Path, config: CheckpointConfig) -> Result<CheckpointStore, NodeError> {
        let path = dir.join(CHECKPOINT_DIR);
        let opened = match CheckpointStore::open(&path, config.clone()) {
            Err(error) if error.is_damage() => {
                tracing::error!(dir = %path.display(), %error, "cannot open a checkpoint");
                CheckpointStore::open_damaged(&path, config)
            }
            opened => opened,
        };
        opened.map_err(|error| checkpoint_error(&path, &error))
    }

    /// Like [`Node::open`], over a log and checkpoints that the caller has opened.
    pub async fn open_with(config: NodeConfig, stores: Stores) -> Result<Node, NodeError> {
        Self::listen(config, stores.wal, Some(stores.checkpoints), BTreeMap::new()).await
    }

    async fn listen(
        config: NodeConfig,
        wal: Wal,
        checkpoints: Option<CheckpointStore>,
        manifests: BTreeMap<GroupId, Bytes>,
    ) -> Result<Node, NodeError> {
        if config.limits.unit_bytes + (1 << 20) > config.limits.frame_bytes {
            return Err(NodeError::Config("a unit at its limit must fit into a frame, with 1 MiB to spare".into()));
        }
        raft_config(&config.timings, config.timings.main_heartbeats())?;
        let promises = Promises::open(&config).await;
        let runs = Arc::new(Runs::begin(config.disk.clone(), &config.dir, config.identity.incarnation).await);
        if runs.has_gone_back() {
            return Err(NodeError::Damaged(format!("this member {WENT_BACK}")));
        }

        let directory = Directory::new(config.identity);
        let security =
            Security { secret: config.secret.clone(), filter: config.peer_filter.clone(), tls: config.tls.clone() };
        let transport = Transport::listen(directory, runs.clone(), &config.listen, security, config.limits.frame_bytes)
            .await
            .map_err(|source| NodeError::Listen { addr: config.listen.clone(), source })?;
        let inner = Arc::new(Inner {
            config,
            wal,
            checkpoints: checkpoints.map_or_else(OnceLock::new, OnceLock::from),
            manifests,
            transport,
            runs,
            groups: Arc::default(),
            siblings: Arc::default(),
            promises,
            disk: Arc::default(),
            other_file: OnceLock::new(),
            consensus: Spawner::current(),
            stopped: AtomicBool::new(false),
            is_witness: AtomicBool::new(false),
        });
        let (groups, clock) = (Arc::downgrade(&inner.groups), inner.config.clock.clone());
        let answer = move |from, body| service::answer(groups.clone(), from, body).map(|answer| vec![answer]);
        inner.transport.serve(services::GROUPS, service_fn(answer));
        inner.transport.serve(services::CLOCKS, service_fn(move |_, _| clocks::answer(clock.clone())));
        inner.transport.serve(services::LEADS, inner.siblings.clone());
        watch_disk(Arc::downgrade(&inner)).map_err(storage)?;
        Ok(Node { inner })
    }

    /// Waits until a peer has found that this member has started from an older copy of its data directory. The member
    /// must then stop. Returns the reason.
    pub async fn gone_back(&self) -> String {
        self.inner.runs.until_gone_back().await;
        format!("it {WENT_BACK}, and its data counts as damaged")
    }

    /// Returns the main group, which has no replica until [`Node::open_group`].
    pub fn main_group(&self, id: GroupId) -> Group {
        self.group(id).unwrap_or_else(|| {
            let group = self.add_group(id, None);
            let handle = Arc::downgrade(&group.handle);
            self.inner.transport.on_refused(Box::new(move |by, refusal, reason| {
                if let Some(handle) = handle.upgrade().filter(|handle| handle.note_refusal(by, refusal, reason)) {
                    handle.was_removed();
                }
            }));
            group
        })
    }

    /// Returns a group in the catalog of `main`. It has no replica until [`Node::open_replica`].
    pub fn dependent_group(&self, id: GroupId, main: &Group, client_address: ClientAddress) -> Group {
        let group = self.add_group(id, Some(client_address));
        self.inner.siblings.add(&group.handle, &main.handle, &self.inner.consensus);
        group
    }

    fn add_group(&self, id: GroupId, client_address: Option<ClientAddress>) -> Group {
        let node = &*self.inner;
        let state = Arc::new(GroupState::new(id, &node.config, node.transport.clone(), client_address));
        let handle = Arc::new(Handle { state, siblings: node.siblings.clone(), replica: Default::default() });
        node.groups.lock().entry(id).insert_entry(Group { handle }).get().clone()
    }

    /// Connects to the members of the main group and finds its leader, without loading its data. Call it before
    /// [`Node::open_group`], which reports any damage.
    pub async fn preview(&self, main: &Group) {
        let (node, handle) = (&*self.inner, main.handle.clone());
        let (id, store) = (main.id(), node.checkpoints.get().cloned());
        let (peeked, log) = (node.manifests.get(&id).cloned(), self.log(id));
        let preview = move || {
            let manifest = match store {
                Some(store) => store.manifest(id).ok()?.map(|(_, bytes)| bytes),
                None => Some(peeked?),
            };
            handle.preview(manifest, &log).ok()
        };
        if matches!(runtime::blocking(preview).await, Ok(Some(()))) {
            node.transport.refresh();
            node.siblings.add(&main.handle, &main.handle, &node.consensus);
        }
    }

    /// The checkpoints of the main group. Opens them if necessary.
    async fn checkpoints(&self) -> Result<CheckpointStore, NodeError> {
        let node = &*self.inner;
        if let Some(store) = node.checkpoints.get() {
            return Ok(store.clone());
        }
        let (dir, config) = (node.config.dir.clone(), node.config.checkpoint.clone());
        tracing::info!("opening the checkpoint, which reads it once before it is loaded");
        let store = runtime::blocking(move || Self::open_checkpoints(&dir, config)).await.map_err(storage)??;
        Ok(node.checkpoints.get_or_init(|| store).clone())
    }

    /// Recovers the main group from disk, or begins it, and takes part in it.
    pub fn open_group(
        &self,
        id: GroupId,
        machine: Arc<dyn StateMachine>,
        start: Start,
    ) -> BoxFuture<'_, Result<Group, NodeError>> {
        // The caller's crate compiles the body of an `async fn`. The box makes this crate compile openraft, in
        // parallel.
        Box::pin(async move {
            let (group, node) = (self.main_group(id), &*self.inner);
            let consensus = self.open_consensus(&group, 0, machine, &node.config, self.checkpoints().await?);
            let replica = group.handle.attach(consensus.await?, &node.config, &start, None).await?;
            if let Start::Bootstrap(own) = start {
                replica.bootstrap(own).await?;
            }
            Ok(group)
        })
    }

    /// Like [`Node::open_group`], for a replica of a dependent group. The replica of `main` must be open.
    pub fn open_replica(
        &self,
        group: Group,
        machine: Arc<dyn StateMachine>,
        main: Group,
        dependent: Dependent,
    ) -> BoxFuture<'_, Result<(), NodeError>> {
        Box::pin(async move {
            let Dependent { number, founders, dir, checkpoints, skips, progress } = dependent;
            let config = NodeConfig { dir, skips, progress, ..self.inner.config.clone() };
            let main = main.handle.replica().ok_or_else(|| NodeError::Config("the main group is not open".into()))?;
            let consensus = self.open_consensus(&group, number, machine, &config, checkpoints.clone()).await?;
            let replica = group.handle.attach(consensus, &config, &Start::Open(Member::default()), Some(main)).await?;
            spawn(replica.found(founders));
            runtime::blocking(move || checkpoints.suspend()).await.map_err(storage)
        })
    }

    async fn open_consensus(
        &self,
        Group { handle }: &Group,
        number: u32,
        machine: Arc<dyn StateMachine>,
        config: &NodeConfig,
        checkpoints: CheckpointStore,
    ) -> Result<Consensus, NodeError> {
        let (node, id) = (&*self.inner, ReplicaId { group: handle.id, number });
        if handle.replica().is_some() || self.is_deleted(id) {
            return Err(NodeError::Config(format!("group {} is open already, or was deleted", id.group)));
        }

        let log = node.wal.group(id.key());
        let cpu_shortage = if handle.is_dependent() { handle.siblings.cpu_shortage.clone() } else { Arc::default() };
        let role = if handle.is_dependent() {
            let placed = handle.placement.lock();
            placed.role_of(handle.me.member).filter(|_| placed.wants(handle.me.member, number))
        } else {
            node.is_witness.load(SeqCst).then_some(ReplicaRole::Witness)
        };
        let host = Host {
            is_dependent: handle.is_dependent(),
            role: role.unwrap_or_default(),
            stand_back: handle.stand_back.clone(),
            events: handle.events.clone(),
            promises: node.promises.clone(),
            cpu_shortage,
            disk: node.disk.clone(),
            apply_threads: self.apply_threads().clone(),
        };
        Consensus::open(host, machine, config, log, checkpoints, &node.transport).await
    }

    fn log(&self, key: u64) -> LogStore {
        LogStore::new(self.inner.wal.group(key), Durable::default())
    }

    /// Gives a dependent group that has not begun anywhere a state, with this member as its only voter. Call it before
    /// the replica opens. Blocks.
    pub fn seed_group(&self, id: GroupId, store: &CheckpointStore, state: &dyn crate::View) -> Result<(), NodeError> {
        let new = NewGroup::dependent(self.inner.config.identity, (0, 0, 0));
        write_group(&self.inner.wal, store, id, &new, Default::default(), &state.header(), chunks_of(state))
    }

    /// Ends the services of a dependent group that the catalog has deleted. Its replica still has to be deleted.
    pub fn end_group(&self, id: GroupId) {
        self.inner.siblings.remove(id);
        self.inner.transport.remove_services(id);
        self.group(id).inspect(|group| group.handle.was_removed());
    }

    /// Stops a replica of a dependent group, and removes its entries from the log. Afterwards the caller may delete its
    /// directory.
    pub fn delete_replica(&self, id: ReplicaId) -> BoxFuture<'_, Result<(), NodeError>> {
        Box::pin(async move {
            if let Some(group) = self.group(id.group).filter(|group| group.replica_number() == Some(id.number)) {
                group.handle.detach().await;
            }
            self.log(id.key()).delete().await.map_err(storage)
        })
    }

    /// Forgets a group after [`Node::end_group`] and [`Node::delete_replica`].
    pub fn forget_group(&self, id: GroupId) {
        self.inner.groups.lock().remove(&id);
    }

    /// Returns the replicas of which the log has a record, including the deleted ones.
    pub fn replicas(&self) -> Vec<ReplicaId> {
        self.inner.wal.groups().into_iter().map(ReplicaId::of_key).collect()
    }

    /// Returns whether this member has a vote or an entry of a replica.
    pub fn has_log(&self, id: ReplicaId) -> bool {
        !self.log(id.key()).is_empty()
    }

    /// Returns whether this member has deleted the votes of a replica. It must never open that replica again.
    pub fn is_deleted(&self, id: ReplicaId) -> bool {
        self.log(id.key()).is_deleted()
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
        self.inner.wal.stats()
    }

    /// Returns the threads that apply entries beside consensus.
    pub fn apply_threads(&self) -> &Arc<ApplyThreads> {
        self.inner.transport.apply_threads()
    }

    /// Returns the load of the runtime on which consensus runs.
    pub fn consensus_load(&self) -> ThreadLoad {
        self.inner.consensus.load()
    }

    /// Returns the load of the thread that writes the log. That includes its waits for the disk.
    pub fn log_load(&self) -> ThreadLoad {
        ThreadLoad::new(1, self.inner.wal.busy_time())
    }

    /// Returns the number that all files of this log contain, and no files of another log.
    pub fn log_salt(&self) -> u64 {
        self.inner.wal.salt()
    }

    /// Makes the replica of the main group a witness. Call it before [`Node::open_group`], on a member that
    /// [`Group::add_witness`] has added.
    #[doc(hidden)]
    pub fn become_witness(&self) {
        self.inner.is_witness.store(true, SeqCst);
    }

    /// Sets how much log each witness on this member keeps for copies that lack it, before its group rejects writes.
    #[doc(hidden)]
    pub fn cap_kept_logs(&self, bytes: u64) {
        self.inner.siblings.kept_log_cap.store(bytes, SeqCst);
    }

    /// Sets when the log is synced from now on (`appendfsync`).
    pub fn set_sync_policy(&self, policy: SyncPolicy) {
        self.inner.wal.set_sync_policy(policy);
    }

    /// Syncs everything that the log holds at the time of the call, whatever the policy.
    pub async fn sync_log(&self) -> std::io::Result<()> {
        let (tx, rx) = tokio::sync::oneshot::channel();
        // The groups share one log, so any group will do.
        self.inner.wal.group(0).sync(Box::new(move |result| drop(tx.send(result))));
        rx.await.unwrap_or_else(|_| Err(std::io::Error::other("the log was closed before it responded")))
    }

    /// Returns false if the disk has no room for the log. Reject writes then.
    pub fn has_room(&self) -> bool {
        self.inner.wal.has_room()
    }

    /// Keeps a reserve of disk space for checkpoints, and rejects writes before the disk is completely full. Call it
    /// before any group starts.
    pub fn keep_reserve(&self, reserve: Arc<Reserve>) {
        self.inner.wal.keep_reserve(reserve);
    }

    /// Frees the reserve for the start of a replica, if the disk is full.
    pub async fn borrow_reserve(&self) -> Option<Loan> {
        crate::consensus::checkpoint::borrow(self.inner.wal.reserve(), Borrower::Start).await
    }

    /// Treats a hang of the state machines' file like one of the log. `pending` identifies its oldest operation in
    /// progress.
    pub fn watch_file(&self, pending: impl Fn() -> Option<u64> + Send + Sync + 'static) {
        let _ = self.inner.other_file.set(Box::new(pending));
    }

    /// Ends each call whose long answer grows to a size that no longer `fits`. See [`CallError::lacks_memory`].
    pub fn limit_answers(&self, fits: impl Fn(usize) -> bool + Send + Sync + 'static) {
        self.inner.transport.limit_answers(fits);
    }

    /// Resolves once the disk hangs, but not at once: the log and that file may be on different disks.
    pub fn until_disk_hangs(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.inner.disk.until_it_hangs(disk_watch::SAMPLE_INTERVAL))
    }

    /// Makes this member wait at least `lease` after each request of a leader of a version before 0.4.0, before it
    /// takes part in an election. Such a leader assumes that all members have its own
    /// [`election_max`](crate::RaftTimings::election_max).
    pub async fn honour_earlier_lease(&self, lease: Duration) {
        self.inner.promises.assume(lease).await;
    }

    /// Returns whether the disk is too full for the log, or for even the smallest checkpoint.
    pub fn is_disk_full(&self) -> bool {
        !self.has_room() || self.inner.checkpoints.get().is_some_and(|store| store.check_room(0).is_err())
    }

    /// Returns the size of the checkpoints on disk, in bytes.
    pub fn checkpoint_disk_bytes(&self) -> u64 {
        self.inner.checkpoints.get().map_or(0, CheckpointStore::disk_bytes)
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

    /// Like [`Self::call_unless`], for a client's request, whose body may be in pieces. The member should react at
    /// once.
    pub fn call_with_chain(
        &self,
        to: MemberId,
        service: ServiceId,
        body: Chain,
        timeout: Duration,
        over: impl Future<Output = String>,
    ) -> impl Future<Output = Result<Pieces, CallError>> {
        self.call_for_client(to, service, body, timeout, AnswerSize::Limited, over)
    }

    /// Like [`Self::call_with_chain`], and the caller says whether [`Node::limit_answers`] applies.
    #[doc(hidden)]
    pub fn call_for_client(
        &self,
        to: MemberId,
        service: ServiceId,
        body: Chain,
        timeout: Duration,
        size: AnswerSize,
        over: impl Future<Output = String>,
    ) -> impl Future<Output = Result<Pieces, CallError>> {
        self.inner.transport.await_answer(to);
        self.inner.transport.call_for(to, service, body, timeout, size, over)
    }

    /// Returns the maximum size of a call, in bytes. Only [`Node::limit_answers`] limits answers.
    pub fn largest_call(&self) -> usize {
        self.inner.transport.largest_call()
    }

    /// Serves calls to one service from now on, on the runtime from which this is called. Replaces an earlier handler
    /// of the same service. The numbers from 252 on are reserved.
    pub fn serve(&self, service: impl Into<ServiceId>, handler: Arc<dyn Service>) {
        let service = service.into();
        if service.number < services::RESERVED {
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
        let may_hand_over = |group: &&Group| group.is_leader() && group.voters_with_data().len() > 1;
        let hand_over = async |group: &Group| match tokio::time::timeout(left, group.transfer(None)).await {
            Ok(Ok(to)) => tracing::info!(to, "leadership transferred before shutdown"),
            Ok(Err(error)) => tracing::warn!(%error, "cannot transfer leadership before shutdown"),
            Err(_) => tracing::warn!("cannot transfer leadership before shutdown: timed out"),
        };
        join_all(groups.iter().filter(may_hand_over).map(hand_over).collect::<Vec<_>>()).await;
        for replica in self.open_replicas() {
            let (consensus, left) = (&replica.consensus, (deadline - Instant::now()) / 2);
            let unsaved = || consensus.log.bytes_after(consensus.machine.checkpoints().durable.index());
            if consensus.machine.applied_index().is_some()
                && !consensus.is_witness()
                && (!replica.is_dependent() || unsaved() >= QUICK_REPLAY_BYTES)
                && let Ok(Err(error)) = tokio::time::timeout(left, consensus.checkpoint(left)).await
            {
                tracing::warn!(%error, "cannot take a checkpoint before shutdown; no data is lost, because the log holds it");
            }
        }
        self.stop_groups(deadline).await;
        let wal = self.inner.wal.clone();
        if let Ok(Err(error)) = runtime::blocking(move || wal.close()).await {
            tracing::error!(%error, "cannot close the log");
        }
    }

    fn open_replicas(&self) -> Vec<Arc<Replica>> {
        self.inner.groups.lock().values().filter_map(|group| group.handle.replica()).collect()
    }

    async fn stop_groups(&self, deadline: Instant) {
        let replicas = self.open_replicas();
        replicas.iter().for_each(|replica| replica.begin_stop());
        for replica in replicas {
            let left = (deadline - Instant::now()).max(Duration::from_millis(100));
            let _ = tokio::time::timeout(left, replica.consensus.raft.shutdown()).await;
        }
        self.inner.siblings.clear();
        self.inner.transport.stop();
        self.inner.groups.lock().clear();
    }

    /// Stops at once, like a crash: hands nothing over and saves nothing.
    pub async fn kill(&self) {
        if self.inner.stopped.swap(true, SeqCst) {
            return;
        }
        self.inner.transport.stop();
        self.stop_groups(Instant::now()).await;
    }
}
