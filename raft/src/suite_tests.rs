//! Runs openraft's storage tests on this log and this state machine. Also a node in memory for other tests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::TryStreamExt;
use openraft::StorageError;
use openraft::entry::RaftEntry;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{RaftLogReader, RaftLogStorageExt};
use openraft::testing::log::{StoreBuilder, Suite};
use quorate_storage::checkpoint::{CheckpointConfig, CheckpointStore, MemRows};
use quorate_storage::disk::{Disk, OsDisk};
use quorate_storage::memdisk::MemDisk;
use quorate_storage::wal::{Wal, WalConfig};

use crate::api::{ApplyError, Restore, StateMachine, View};
use crate::codec::entry::payload_bytes;
use crate::config::LoadProgress;
use crate::consensus::checkpoint::Checkpoints;
use crate::consensus::health::Health;
use crate::consensus::log_store::{Durable, LogStore};
use crate::consensus::marker::Marker;
use crate::consensus::panics::Panics;
use crate::consensus::state_machine::StateMachineAdapter;
use crate::counters::Counters;
use crate::types::{Data, Entry, LeaderId, Listing, LogId, MemberId, Membership, Payload, TypeConfig, Vote};
use crate::{Group, Identity, Node, NodeConfig, Start, Stores};
use bytes::{Bytes, BytesMut};
use uuid::Uuid;

/// An empty state machine. The tests look only at log ids and memberships.
pub(crate) struct Nothing;

/// Starts a node on a disk in memory, and its group.
pub(crate) async fn in_memory(member: MemberId, start: Start) -> (Node, Group) {
    let disk = Arc::new(MemDisk::new());
    let (wal, _) = Wal::open(disk.clone(), "/data/wal".as_ref(), WalConfig::default()).unwrap();
    in_memory_with(disk, wal, member, start).await
}

/// Like [`in_memory`], with a log in `/data/wal` on that disk.
pub(crate) async fn in_memory_with(disk: Arc<MemDisk>, wal: Wal, member: MemberId, start: Start) -> (Node, Group) {
    let identity = Identity { cluster: Uuid::from_u128(7), member, incarnation: Uuid::from_u128(8) };
    let mut config = NodeConfig::new(identity, "/data", "127.0.0.1:0");
    config.disk = disk;
    let stores = Stores { wal, checkpoints: CheckpointStore::over(Arc::new(MemRows::new())) };
    let node = Node::open_with(config, stores).await.unwrap();
    let group = node.open_group(1, Arc::new(Nothing), start).await.unwrap();
    (node, group)
}

/// The leader of the test's groups.
pub(crate) const LEADER: LeaderId = LeaderId { term: 1, node_id: 1 };

/// A request to append these entries. The first one holds the members.
pub(crate) fn entries(range: std::ops::Range<u64>) -> AppendEntriesRequest<TypeConfig> {
    let id = |index| LogId::new(LEADER, index);
    let nodes: BTreeMap<u64, Arc<Listing>> = [1, 2, 3].map(|id| (id, Arc::default())).into();
    let members = Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap();
    let payload = |index| if index == 0 { Payload::Membership(members.clone()) } else { Payload::Blank };
    AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: range.start.checked_sub(1).map(id),
        entries: range.map(|index| Entry::new(id(index), payload(index))).collect(),
        leader_commit: None,
    }
}

impl View for Nothing {
    fn header(&self) -> Vec<u8> {
        Vec::new()
    }
    fn chunks(&self) -> Box<dyn Iterator<Item = (u128, u64)> + '_> {
        Box::new(std::iter::once((7, 1)))
    }
    fn encode(&self, _chunk: u128, out: &mut Vec<u8>) {
        out.push(7);
    }
    fn digest(&self, _chunk: u128, _buffer: &mut Vec<u8>) -> u128 {
        0
    }
    fn as_any(&self) -> &dyn std::any::Any {
        self
    }
}

impl Restore for Nothing {
    fn add(&mut self, _chunk: u128, _bytes: &[u8]) -> Result<(), ApplyError> {
        Ok(())
    }
    fn finish(self: Box<Self>) -> Result<Arc<dyn View>, ApplyError> {
        Ok(Arc::new(Nothing))
    }
}

impl StateMachine for Nothing {
    fn encode_batch(&self, _units: &[Bytes], _out: &mut BytesMut) {}
    fn apply(&self, _entry: &Bytes, _want_replies: bool) -> Result<Vec<Bytes>, ApplyError> {
        Ok(Vec::new())
    }
    fn view(&self) -> Arc<dyn View> {
        Arc::new(Nothing)
    }
    fn restore(&self, _header: &[u8], _fast: bool) -> Result<Box<dyn Restore>, ApplyError> {
        Ok(Box::new(Nothing))
    }
    fn install(&self, _view: Arc<dyn View>) {}
}

struct Builder(fn() -> Arc<dyn Disk>);

impl StoreBuilder<TypeConfig, LogStore, StateMachineAdapter, tempfile::TempDir> for Builder {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, StateMachineAdapter), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let config = WalConfig { segment_bytes: 1 << 20, ..WalConfig::default() };
        let (wal, _) = Wal::open((self.0)(), &dir.path().join("wal"), config).unwrap();
        let store = CheckpointStore::open(&dir.path().join("checkpoint"), CheckpointConfig::default()).unwrap();
        // The tests truncate the log without a checkpoint. A real group never does.
        let durable = Durable::default();
        durable.raise(u64::MAX - 1);
        let log = LogStore::new(wal.group(3), durable).lenient();
        let (counters, disk) = (Arc::new(Counters::default()), Arc::new(MemDisk::new()));
        let checkpoints = Checkpoints::new(3, store, Durable::default(), counters.clone());
        let machine =
            StateMachineAdapter::recover(Arc::new(Nothing), checkpoints, &LoadProgress::default(), Panics::guard_all())
                .unwrap();
        let damaged = Marker::damaged(disk, dir.path(), 3);
        machine.go_live(Arc::new(Health::new(3, Arc::default(), counters, damaged)));
        machine.allow_gaps();
        Ok((dir, log, machine))
    }
}

#[tokio::test]
async fn entries_that_wait_to_be_applied_hold_a_limited_amount_of_data() {
    let (_dir, mut log, _) = Builder(|| Arc::new(MemDisk::new())).build().await.unwrap();
    let mut written = entries(0..9).entries;
    for entry in &mut written[1..] {
        entry.payload = Payload::Normal(Data::App(
            vec![entry.index() as u8; [2_000_000, 400_000][entry.index() as usize % 2]].into(),
        ));
    }
    log.blocking_append(written.clone()).await.unwrap();
    for _ in 0..2 {
        let mut waiting: Vec<Entry> = log.entries_stream(0..5).await.try_collect().await.unwrap();
        waiting.extend(log.entries_stream(5..9).await.try_collect::<Vec<_>>().await.unwrap());
        assert_eq!(waiting.len(), written.len());
        assert_eq!(waiting[0], written[0], "openraft needs the membership");
        assert_eq!(waiting[1..].iter().map(payload_bytes).sum::<usize>(), 400_000 + 2_000_000);
        for (entry, written) in waiting.into_iter().zip(&written) {
            assert!(log.complete(entry).await.unwrap() == *written);
        }
    }
}

#[test]
fn openrafts_suite_passes_on_the_real_disk() {
    run(|| Arc::new(OsDisk));
}

#[test]
fn openrafts_suite_passes_on_a_disk_in_memory() {
    run(|| Arc::new(MemDisk::new()));
}

fn run(disk: fn() -> Arc<dyn Disk>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(Suite::test_all(Builder(disk))).unwrap();
}
