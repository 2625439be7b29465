//! A disk that fails or fills up: acknowledged writes stay, others are never reported as done, and a failed sync is not
//! retried.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_raft::{Group, Identity, Node, NodeConfig, NodeError, ProposeError, Start};
use quorate_storage::codec;
use quorate_storage::memdisk::MemDisk;
use uuid::Uuid;

use crate::cluster::{GROUP, LONG, addresses, eventually};
use crate::toy::Toy;

const SEGMENT_BYTES: u64 = 64 << 10;

struct Alone {
    disk: MemDisk,
    dir: tempfile::TempDir,
    member: quorate_raft::Member,
}

impl Alone {
    fn new() -> Self {
        Self { disk: MemDisk::new(), dir: tempfile::tempdir().unwrap(), member: addresses() }
    }

    async fn start(&self) -> (Node, Group, Arc<Toy>) {
        let (node, group, toy) = self.try_start().await.unwrap();
        group.wait_leader(LONG).await.unwrap();
        (node, group, toy)
    }

    async fn try_start(&self) -> Result<(Node, Group, Arc<Toy>), NodeError> {
        let identity = Identity { cluster: Uuid::from_u128(1), member: 1, incarnation: Uuid::from_u128(2) };
        let mut config = NodeConfig::new(identity, self.dir.path(), self.member.peer.clone());
        config.disk = Arc::new(self.disk.clone());
        config.wal.segment_bytes = SEGMENT_BYTES;
        let node = Node::open(config).await?;
        let toy = Arc::new(Toy::default());
        let group = node.open_group(GROUP, toy.clone(), Start::Bootstrap(self.member.clone())).await?;
        Ok((node, group, toy))
    }
}

async fn add(group: &Group, name: &str, padding: usize) -> Result<Bytes, ProposeError> {
    let unit = Bytes::from(format!("add {name} 1 {}", "x".repeat(padding)));
    tokio::time::timeout(LONG, group.propose_with_retries(unit, LONG)).await.expect("the write gets an answer")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_sync_stops_the_member_and_loses_no_acknowledged_write() {
    let mut alone = Alone::new();
    let (node, group, _) = alone.start().await;
    for _ in 0..5 {
        add(&group, "n", 10).await.unwrap();
    }
    // Otherwise the sync that fails could be that of the next segment, after the write has had its own.
    eventually("the next segment exists", || (node.wal_stats().spare_segments > 0).then_some(())).await;
    // It could also be that of the marker, whose failure is only logged.
    let marker = alone.dir.path().join(format!("group-{GROUP}.begun"));
    eventually("the marker exists", || alone.disk.contents(&marker).ok()).await;
    alone.disk.fail_sync_after(0);
    let outcome = tokio::time::timeout(LONG, group.propose(Bytes::from_static(b"add n 1"))).await.unwrap();
    assert!(matches!(outcome, Err(ProposeError::Unknown(_) | ProposeError::Stopped)), "{outcome:?}");
    let reason = tokio::time::timeout(LONG, group.failed()).await.expect("the member is told to stop");
    assert!(reason.contains("sync"), "{reason}");
    // Later syncs would succeed, but must not be tried.
    assert!(group.propose(Bytes::from_static(b"add n 1")).await.is_err());
    node.kill().await;
    drop((group, node));
    for seed in 0..4 {
        alone.disk = alone.disk.crash(seed);
    }
    let (_node, group, toy) = alone.start().await;
    eventually("the log is replayed", || group.applied_index().filter(|_| toy.value("n") >= 5)).await;
    assert!(toy.value("n") <= 6, "the one whose outcome is not known, at most");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_rejects_writes_until_there_is_room() {
    let alone = Alone::new();
    let (node, group, toy) = alone.start().await;
    add(&group, "n", 10).await.unwrap();
    eventually("the next segment exists", || (node.wal_stats().spare_segments > 0).then_some(())).await;
    alone.disk.set_capacity(Some(0));
    // The log accepts this write before it learns that the disk is full.
    let mut accepted = pin!(add(&group, "n", 3 * SEGMENT_BYTES as usize));
    tokio::select! {
        outcome = &mut accepted => panic!("a write that does not fit must wait: {outcome:?}"),
        () = eventually("the disk is full", || (!node.has_room()).then_some(())) => {}
    }
    let refused = add(&group, "n", 10).await;
    assert!(matches!(refused, Err(ProposeError::NoRoom)), "{refused:?}");
    assert_eq!(toy.value("n"), 1);
    tokio::time::timeout(LONG, group.read_index()).await.unwrap().expect("reads go on");
    alone.disk.set_capacity(None);
    accepted.await.unwrap();
    let begun = Instant::now();
    while let Err(error) = add(&group, "n", 10).await {
        assert!(begun.elapsed() < LONG, "{error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(toy.value("n"), 3, "what was refused was not done");
}

/// Returns the error of a start after `epoch` has changed the store's epoch file.
async fn start_with(epoch: impl FnOnce(&Path)) -> NodeError {
    let alone = Alone::new();
    let store = alone.dir.path().join("checkpoint");
    std::fs::create_dir(&store).unwrap();
    epoch(&store.join(format!("epoch-{GROUP:016x}")));
    alone.try_start().await.map(drop).unwrap_err()
}

/// `--rebuild` removes a damaged member from the group and adds it again. A disk error or data of another version must
/// not cause that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_damage_is_reported_as_damage() {
    let number = |version| codec::encode(version, &1_u64).unwrap();
    // A directory instead of a file can't be read, like a file on a broken disk.
    let error = start_with(|path| std::fs::create_dir(path).unwrap()).await;
    assert!(matches!(&error, NodeError::Storage(words) if words.contains("epoch-")), "{error:?}");
    let error = start_with(|path| std::fs::write(path, number(9)).unwrap()).await;
    assert!(matches!(&error, NodeError::Storage(words) if words.contains("version 9")), "{error:?}");
    let error = start_with(|path| std::fs::write(path, number(1)).unwrap()).await;
    assert!(matches!(&error, NodeError::Damaged(words) if words.contains("fell back")), "{error:?}");
    let error = start_with(|path| std::fs::write(path, b"who knows").unwrap()).await;
    assert!(matches!(error, NodeError::Damaged(_)), "{error:?}");
}
