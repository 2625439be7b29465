//! A member acknowledges nothing that its disk has not synced yet.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use quorate_raft::{Group, Identity, Member, Node, NodeConfig, Start};
use quorate_storage::disk::{Disk, DiskFile, LockGuard, OsDisk};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use uuid::Uuid;

use crate::cluster::{GROUP, LONG, addresses, eventually, init_log, now};
use crate::toy::Toy;

/// A disk, or one of its files, whose syncs wait while `stalled` is set.
struct Stalling<T> {
    inner: T,
    stalled: Arc<AtomicBool>,
}

impl Disk for Stalling<OsDisk> {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(Stalling { inner: self.inner.open(path)?, stalled: self.stalled.clone() }))
    }
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(Stalling { inner: self.inner.create(path)?, stalled: self.stalled.clone() }))
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.inner.list(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.inner.create_dir_all(dir)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.inner.sync_dir(dir)
    }
    fn lock(&self, path: &Path) -> io::Result<LockGuard> {
        self.inner.lock(path)
    }
}

impl DiskFile for Stalling<Arc<dyn DiskFile>> {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.inner.read_at(buf, offset)
    }
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.inner.write_at(data, offset)
    }
    fn sync_data(&self) -> io::Result<()> {
        while self.stalled.load(SeqCst) {
            std::thread::sleep(Duration::from_millis(5));
        }
        self.inner.sync_data()
    }
    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }
    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.inner.set_len(bytes)
    }
    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.inner.allocate(bytes)
    }
}

/// Ends the stall, also when the test fails.
struct Stall(Arc<AtomicBool>);

impl Drop for Stall {
    fn drop(&mut self) {
        self.0.store(false, SeqCst);
    }
}

/// Forwards connections until `cut` is notified.
async fn relay(port: TcpListener, to: String, cut: Arc<Notify>) {
    while let Ok((mut near, _)) = port.accept().await {
        let (Ok(mut far), cut) = (TcpStream::connect(&to).await, cut.clone()) else { continue };
        tokio::spawn(async move {
            tokio::select! {
                _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                () = cut.notified() => {}
            }
        });
    }
}

/// A member whose connections all pass a relay.
struct Relayed {
    member: Member,
    listens_on: String,
    dir: tempfile::TempDir,
    stalled: Arc<AtomicBool>,
}

impl Relayed {
    async fn new(cut: &Arc<Notify>) -> Self {
        let (member, listens_on) = (addresses(), addresses().peer);
        tokio::spawn(relay(TcpListener::bind(&member.peer).await.unwrap(), listens_on.clone(), cut.clone()));
        Self { member, listens_on, dir: tempfile::tempdir().unwrap(), stalled: Arc::default() }
    }

    async fn start(&self, identity: Identity, start: fn(Member) -> Start) -> (Node, Group) {
        let mut config = NodeConfig::new(identity, self.dir.path(), self.listens_on.clone());
        config.disk = Arc::new(Stalling { inner: OsDisk, stalled: self.stalled.clone() });
        config.wal.segment_bytes = 1 << 20;
        config.limits.keep_log_bytes = 0;
        let node = Node::open(config).await.unwrap();
        let group = node.open_group(GROUP, Arc::new(Toy::default()), start(self.member.clone())).await.unwrap();
        (node, group)
    }

    /// Returns once this member leads a new group, and has applied a write.
    async fn found_group(&self) -> (Node, Group) {
        let identity = Identity { cluster: Uuid::from_u128(1), member: 1, incarnation: Uuid::from_u128(2) };
        let (node, leader) = self.start(identity, Start::Bootstrap).await;
        leader.propose_with_retries(Bytes::from_static(b"add n 1"), LONG).await.unwrap();
        (node, leader)
    }

    async fn join_as_learner(&self, leader: &Group) -> (Node, Group) {
        let joined = leader.add_member(self.member.clone(), false, || true).await.unwrap();
        let identity = Identity { cluster: joined.cluster, member: joined.id, incarnation: joined.incarnation };
        self.start(identity, Start::Open).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_the_log_covers_is_acknowledged_only_after_the_sync() {
    init_log();
    let cut = Arc::new(Notify::new());
    let (first, second) = (Relayed::new(&cut).await, Relayed::new(&cut).await);
    let (_first_node, leader) = first.found_group().await;
    let add = async || leader.propose_with_retries(Bytes::from_static(b"add n 1"), LONG).await.unwrap();
    let (_second_node, follower) = second.join_as_learner(&leader).await;
    let seen = || now(leader.status()).members.pop().expect("the new member");
    let has_all = || (seen().matched == now(leader.status()).last_log).then_some(());
    eventually("the new member has all entries", has_all).await;

    second.stalled.store(true, SeqCst);
    let (stall, synced) = (Stall(second.stalled.clone()), seen().matched);
    for _ in 0..5 {
        add().await;
    }
    let last = Some(leader.checkpoint().await.unwrap());
    eventually("the entries have arrived", || (now(follower.status()).last_log >= last).then_some(())).await;
    // The leader purges entries once they are no longer on their way, and then offers a snapshot instead.
    eventually("the log is purged", || {
        let is_purged = now(leader.status()).purged > synced;
        if !is_purged {
            cut.notify_waiters();
        }
        is_purged.then_some(())
    })
    .await;
    let has_arrived = || now(follower.status()).receiving_snapshot || now(leader.status()).snapshots_sent > 0;
    eventually("a snapshot has arrived", || has_arrived().then_some(())).await;
    // Time for a wrong acknowledgement.
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(seen().matched, synced, "entries that a power cut would take were acknowledged");

    drop(stall);
    eventually("the entries are acknowledged", has_all).await;
    assert_eq!(now(follower.status()).snapshots_received, 0, "its log was enough");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_is_not_settled_before_its_promotion_is_committed() {
    let cut = Arc::new(Notify::new());
    let first = Relayed::new(&cut).await;
    let second = Relayed::new(&cut).await;
    let (_first_node, leader) = first.found_group().await;
    let (_second_node, learner) = second.join_as_learner(&leader).await;
    // A learner may apply entries before it has synced them, and the leader promotes it only after that
    // acknowledgement.
    eventually("it has applied and acknowledged all entries", || {
        let status = now(leader.status());
        let is_acknowledged = status.members.last()?.matched == status.last_log;
        (is_acknowledged && learner.applied_index() == status.last_log).then_some(())
    })
    .await;

    second.stalled.store(true, SeqCst);
    let stall = Stall(second.stalled.clone());
    let id = learner.member_id();
    let promoting = leader.clone();
    tokio::spawn(async move { promoting.promote(id).await });
    eventually("the promotion begins", || (leader.voters() == [1, id]).then_some(())).await;
    assert_eq!(leader.settled_voters(), [1]);

    drop(stall);
    eventually("the promotion is committed", || (leader.settled_voters() == [1, id]).then_some(())).await;
}
