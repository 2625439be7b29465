//! Runs several nodes in one process, with real TCP and real disks. Each has its own runtime, so that a test can kill
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_raft::{
    ChangeError, Group, GroupClock, Identity, Limits, LoadProgress, Member, MemberId, Node, NodeConfig, ProposeError,
    RaftTimings, ReplicaRole, Start,
};
use quorate_testkit::ports::{PORTS_PER_BLOCK, PortBlock};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use uuid::Uuid;

use crate::toy::Toy;

pub const GROUP: u64 = 0;
/// Longer than any successful step takes on a slow machine.
pub const LONG: Duration = Duration::from_secs(30);

/// One running member.
pub struct Running {
    runtime: Option<Runtime>,
    pub node: Node,
    pub group: Group,
    pub toy: Arc<Toy>,
    pub clock: Arc<GroupClock>,
    progress: Arc<LoadProgress>,
}

impl Running {
    /// Returns the number of bytes to load at the start, and of those loaded.
    pub fn loaded(&self) -> (u64, u64) {
        (self.progress.total.load(Relaxed), self.progress.loaded.load(Relaxed))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// What a member keeps while it is stopped.
#[derive(Clone)]
pub struct Home {
    pub identity: Identity,
    pub member: Member,
    pub dir: PathBuf,
    pub secret: String,
    /// How far its wall clock is ahead, in microseconds.
    pub ahead_us: Arc<AtomicI64>,
}

pub struct Cluster {
    _temp: TempDir,
    pub homes: BTreeMap<MemberId, Home>,
    pub running: BTreeMap<MemberId, Running>,
    pub limits: Limits,
    pub timings: RaftTimings,
    /// The members that start from now on can run without a state.
    pub is_repairable: bool,
    witnesses: BTreeSet<MemberId>,
    next_dir: Mutex<u32>,
}

/// Returns a port that no other test uses, and that was not used before.
fn fresh_port() -> u16 {
    static BLOCKS: Mutex<Vec<(PortBlock, u16)>> = Mutex::new(Vec::new());
    let mut blocks = BLOCKS.lock();
    if blocks.last().is_none_or(|(_, used)| *used == PORTS_PER_BLOCK) {
        blocks.push((PortBlock::take(), 0));
    }
    let (block, used) = blocks.last_mut().unwrap();
    *used += 1;
    block.next_port()
}

pub fn addresses() -> Member {
    let address = || format!("127.0.0.1:{}", fresh_port());
    Member { peer: address(), client: address(), admin: address(), ..Member::default() }
}

/// Checks a condition repeatedly until it holds.
pub async fn eventually<T>(what: &str, mut is: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = is() {
            return value;
        }
        assert!(start.elapsed() < LONG, "it never came: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The real time in microseconds since 1970.
pub fn true_us() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros() as u64
}

/// Returns the result of a future that is ready at once, such as `status`.
pub fn now<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
    match future.as_mut().poll(&mut cx) {
        std::task::Poll::Ready(value) => value,
        std::task::Poll::Pending => panic!("status waited"),
    }
}

impl Cluster {
    pub async fn new(size: u64) -> Self {
        Self::with_limits(size, Limits::default()).await
    }

    pub async fn with_limits(size: u64, limits: Limits) -> Self {
        Self::with(size, limits, RaftTimings::default()).await
    }

    pub async fn with(size: u64, limits: Limits, timings: RaftTimings) -> Self {
        init_log();
        let mut cluster = Self {
            _temp: tempfile::tempdir().unwrap(),
            homes: BTreeMap::new(),
            running: BTreeMap::new(),
            limits,
            timings,
            is_repairable: false,
            witnesses: BTreeSet::new(),
            next_dir: Mutex::new(0),
        };
        let member = addresses();
        let identity = Identity { cluster: Uuid::from_u128(0xC1), member: 1, incarnation: Uuid::from_u128(0xA1) };
        let dir = cluster.fresh_dir();
        cluster.homes.insert(1, Home { identity, member, dir, secret: "s3cret".into(), ahead_us: Arc::default() });
        cluster.start_with(1, true).await;
        cluster.leader().await;
        for _ in 1..size {
            let id = cluster.join(true).await;
            cluster.wait_voter(id).await;
        }
        cluster
    }

    pub fn fresh_dir(&self) -> PathBuf {
        let mut next = self.next_dir.lock();
        *next += 1;
        self._temp.path().join(format!("member-{next}"))
    }

    pub fn config(&self, home: &Home) -> NodeConfig {
        let mut config = NodeConfig::new(home.identity, home.dir.clone(), home.member.peer.clone());
        config.secret = home.secret.clone();
        config.limits = self.limits.clone();
        config.timings = self.timings.clone();
        config.wal.segment_bytes = 4 << 20;
        config.checkpoint.cache_bytes = 8 << 20;
        let ahead = home.ahead_us.clone();
        config.clock = Arc::new(GroupClock::new(move || true_us().saturating_add_signed(ahead.load(Relaxed))));
        config
    }

    pub async fn try_start(&self, home: &Home, bootstrap: bool) -> Result<Running, quorate_raft::NodeError> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let config = self.config(home);
        let (clock, progress) = (config.clock.clone(), config.progress.clone());
        let member = home.member.clone();
        let toy = Arc::new(Toy::new(self.is_repairable));
        let is_witness = self.witnesses.contains(&home.identity.member);
        let machine = toy.clone();
        let opened = runtime
            .spawn(async move {
                std::fs::create_dir_all(&config.dir).unwrap();
                let node = Node::open(config).await?;
                if is_witness {
                    node.become_witness();
                }
                let start = if bootstrap { Start::Bootstrap(member) } else { Start::Open(member) };
                let group = node.open_group(GROUP, machine, start).await?;
                Ok::<_, quorate_raft::NodeError>((node, group))
            })
            .await
            .unwrap();
        match opened {
            Ok((node, group)) => Ok(Running { runtime: Some(runtime), node, group, toy, clock, progress }),
            Err(error) => {
                runtime.shutdown_background();
                Err(error)
            }
        }
    }

    async fn start_with(&mut self, id: MemberId, bootstrap: bool) {
        let home = self.homes[&id].clone();
        let start = Instant::now();
        let running = loop {
            match self.try_start(&home, bootstrap).await {
                Ok(running) => break running,
                // The port or the log's files of the killed node may be in use for a moment.
                Err(error) if start.elapsed() < LONG => {
                    eprintln!("member {id} can't start yet: {error}");
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Err(error) => panic!("member {id} can't start: {error}"),
            }
        };
        self.running.insert(id, running);
    }

    /// Restarts a member with the data on its disk.
    pub async fn start(&mut self, id: MemberId) {
        self.start_with(id, false).await;
    }

    /// Kills a member without an orderly stop.
    pub fn kill(&mut self, id: MemberId) {
        let running = self.running.remove(&id).expect("it runs");
        let node = running.node.clone();
        if let Some(runtime) = &running.runtime {
            // The log has its own thread, which must not write any more.
            runtime.spawn(async move { node.kill().await });
        }
        drop(running);
    }

    /// Waits for a leader that has applied an entry of its own term, and returns it.
    pub async fn leader(&self) -> MemberId {
        eventually("a leader", || self.running.iter().find(|(_, r)| r.group.lease_ready()).map(|(id, _)| *id)).await
    }

    pub async fn leader_among(&self, ids: &[MemberId]) -> MemberId {
        eventually("a leader among some", || {
            self.running.iter().find(|(id, r)| ids.contains(id) && r.group.lease_ready()).map(|(id, _)| *id)
        })
        .await
    }

    /// Adds a new member, and returns when it runs.
    pub async fn join(&mut self, voter: bool) -> MemberId {
        self.join_as(if voter { ReplicaRole::Voter } else { ReplicaRole::ReadReplica }).await
    }

    pub async fn join_as(&mut self, role: ReplicaRole) -> MemberId {
        let member = addresses();
        let begun = Instant::now();
        let joined = loop {
            let leader = self.leader().await;
            let group = self.running[&leader].group.clone();
            let added = match role {
                ReplicaRole::Witness => group.add_witness(member.clone(), || true).await,
                _ => group.add_member(member.clone(), role == ReplicaRole::Voter, || true).await,
            };
            match added {
                Ok(joined) => break joined,
                Err(error @ ChangeError::Refused(_)) => panic!("no join ever: {error}"),
                Err(error) => {
                    assert!(begun.elapsed() < LONG, "no join: {error}");
                    eprintln!("no join yet: {error}");
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        };
        let identity = Identity { cluster: joined.cluster, member: joined.id, incarnation: joined.incarnation };
        let home = Home { identity, member, dir: self.fresh_dir(), secret: "s3cret".into(), ahead_us: Arc::default() };
        self.homes.insert(joined.id, home);
        if role == ReplicaRole::Witness {
            self.witnesses.insert(joined.id);
        }
        self.start(joined.id).await;
        joined.id
    }

    pub fn voters(&self, seen_by: MemberId) -> Vec<MemberId> {
        self.running[&seen_by].group.members().into_iter().filter(|m| m.2).map(|m| m.0).collect()
    }

    /// Waits until all members know that this one votes, and the change is complete.
    pub async fn wait_voter(&self, id: MemberId) {
        let settled = |group: &Group| {
            let seen = now(group.status());
            !seen.membership_changing && seen.members.iter().any(|m| m.id == id && m.voter)
        };
        eventually("a new voter", || self.running.values().all(|r| settled(&r.group)).then_some(())).await;
    }

    /// Proposes to the leader, and retries as long as nothing was appended.
    pub async fn add(&self, name: &str, n: i64) -> Result<i64, ProposeError> {
        let start = Instant::now();
        loop {
            let leader = self.leader().await;
            let unit = Bytes::from(format!("add {name} {n}"));
            match self.running[&leader].group.propose(unit).await {
                Ok(reply) => return Ok(std::str::from_utf8(&reply).unwrap().parse().unwrap()),
                Err(ProposeError::NotLeader { .. }) if start.elapsed() < LONG => {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits until all running members with data have the same counters, and returns them.
    pub async fn agree(&self) -> BTreeMap<Bytes, i64> {
        eventually("agreement", || {
            let copies = self.running.values().filter(|r| !r.group.is_witness());
            let mut all = copies.map(|r| (r.group.applied_index(), r.toy.values()));
            let first = all.next()?;
            all.all(|other| other == first).then_some(first.1)
        })
        .await
    }
}

/// `RUST_LOG=info cargo test` shows the log of the nodes.
pub fn init_log() {
    use tracing_subscriber::{filter::Targets, fmt, prelude::*};
    let filter: Targets = std::env::var("RUST_LOG").as_deref().unwrap_or("error").parse().expect("a valid RUST_LOG");
    let _ = tracing_subscriber::registry().with(fmt::layer().with_test_writer()).with(filter).try_init();
}
