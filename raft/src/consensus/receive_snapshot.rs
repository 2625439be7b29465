//! Receives a snapshot and installs it.
//!
//! The receiver answers each piece, and builds the new state while pieces arrive. The state counts only when the end
//! has come, the totals are right, and openraft has accepted it. If the connection breaks, the complete chunks are kept
//! for a while, and the sender resumes from there.
//!
//! A member without the memory for two states keeps the chunks on its disk instead (`staged.rs`). If it finds that out
//! only on the way, it rejects the snapshot, and stages the next one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use quorate_storage::checkpoint::{CheckpointError, CheckpointStore};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use quorate_storage::space::Borrower;
use quorate_storage::wal::GroupLog;
use tokio::sync::mpsc;

use crate::activity::Activity;
use crate::api::{Arrival, Restore, StateMachine};
use crate::codec::rpc::Append;
use crate::codec::snapshot::{Begin, Resume, read_end, read_piece};
use crate::codec::system::SystemState;
use crate::codec::wire::put_vote;
use crate::codec::witness::{SETTLED_POSITION, UNSETTLED_POSITION};
use crate::consensus::staged::StagedSnapshot;
use crate::consensus::state_machine::{RaftHandle, SnapshotData};
use crate::consensus::wanted_room::WantedRoom;
use crate::counters::Counters;
use crate::error::plain;
use crate::transport::{Answers, Frame, Kind, code};
#[cfg(any(test, madsim))]
use crate::types::StoredMembership;
use crate::types::{GroupId, SnapshotMeta, TypeConfig, Vote};

/// No valid chunk is larger.
const MAX_CHUNK_BYTES: usize = 4 << 30;
/// Bytes that may arrive before the room on the disk is checked again.
const CHECK_ROOM_EVERY: u64 = 1 << 20;
/// A checkpoint needs about one of this many parts of the data in files to describe it.
const DESCRIPTION_PARTS: u64 = 6;

/// How long a partial snapshot is kept after its connection broke.
const KEEP_PARTIAL: Duration = Duration::from_secs(60);

/// Where the chunks of a snapshot go.
enum Destination {
    Memory(Box<dyn Restore>),
    Disk(StagedSnapshot),
}

/// A snapshot of which the first chunks have arrived.
struct Partial {
    destination: Destination,
    chunks: u64,
    total: u64,
    /// [`StateMachine::file_bytes`] at its start.
    file_bytes: u64,
    /// The last complete chunk.
    before: Option<u128>,
    /// Chunks that wait for a destination that may block, and their size.
    pending: Vec<(u128, Vec<u8>)>,
    pending_bytes: usize,
}

impl Partial {
    /// Chunks of this size go to another thread together.
    const BATCH_BYTES: usize = 256 << 10;

    fn new(destination: Destination, file_bytes: u64) -> Self {
        Self { destination, chunks: 0, total: 0, file_bytes, before: None, pending: Vec::new(), pending_bytes: 0 }
    }

    async fn add(mut self, id: u128, bytes: &[u8]) -> Result<Self, String> {
        if let Destination::Memory(restore) = &mut self.destination
            && !restore.may_block()
        {
            restore.add(id, bytes).map_err(|e| e.to_string())?;
            return Ok(self);
        }
        self.pending.push((id, bytes.to_vec()));
        self.pending_bytes += bytes.len();
        if self.pending_bytes < Self::BATCH_BYTES {
            return Ok(self);
        }
        crate::runtime::blocking(move || self.add_pending()).await.map_err(|e| e.to_string())?
    }

    fn add_pending(mut self) -> Result<Self, String> {
        let pending = std::mem::take(&mut self.pending);
        let added = match &mut self.destination {
            Destination::Memory(restore) => pending.iter().try_for_each(|(id, bytes)| restore.add(*id, bytes)),
            Destination::Disk(staged) => staged.chunks.add(&pending),
        };
        added.map_err(|e| e.to_string())?;
        Ok(Self { pending_bytes: 0, ..self })
    }

    async fn finish(self, system: SystemState) -> Result<SnapshotData, String> {
        let may_block = match &self.destination {
            Destination::Memory(restore) => restore.may_block(),
            Destination::Disk(_) => true,
        };

        let bytes = self.total;
        let finish = move || match self.add_pending()?.destination {
            Destination::Memory(restore) => {
                Ok(SnapshotData::received(restore.finish().map_err(|e| e.to_string())?, system, bytes))
            }
            Destination::Disk(staged) => Ok(SnapshotData::staged(staged, system, bytes)),
        };
        if may_block { crate::runtime::blocking(finish).await.map_err(|e| e.to_string())? } else { finish() }
    }
}

/// Keeps the last partial snapshot, under the bytes of its first message. An equal message means the same position of
/// the same log, and so the same chunks.
#[derive(Clone, Default)]
struct PartialStore(Arc<Mutex<Kept>>);

#[derive(Default)]
struct Kept {
    /// Counts the calls of `put`, so that a snapshot that is interrupted again gets its full time again.
    times: u64,
    partial: Option<(Bytes, Partial)>,
}

impl PartialStore {
    /// Takes what there is of a snapshot. The part of any other snapshot is dropped.
    fn take(&self, begin: &Bytes) -> Option<Partial> {
        let (kept, partial) = self.0.lock().partial.take()?;
        (kept == *begin).then_some(partial)
    }

    fn keep(&self, begin: Bytes, partial: Partial) {
        let times = self.put(begin, partial);
        let kept = self.clone();
        crate::runtime::spawn(async move {
            tokio::time::sleep(KEEP_PARTIAL).await;
            kept.expire(times);
        });
    }

    fn put(&self, begin: Bytes, partial: Partial) -> u64 {
        let mut kept = self.0.lock();
        kept.times += 1;
        kept.partial = Some((begin, partial));
        kept.times
    }

    /// Drops the partial snapshot of that call of `put`, if it is still there.
    fn expire(&self, times: u64) {
        let mut kept = self.0.lock();
        if kept.times == times {
            kept.partial = None;
        }
    }
}

/// Why a snapshot was rejected: the code and the text of the answer.
struct Rejected(u8, String);

impl From<String> for Rejected {
    fn from(reason: String) -> Self {
        Self(code::SNAPSHOT, reason)
    }
}

/// Receives the snapshots of one group.
pub(crate) struct SnapshotReceiver {
    group: GroupId,
    raft: RaftHandle,
    machine: Arc<dyn StateMachine>,
    log: GroupLog,
    store: CheckpointStore,
    counters: Arc<Counters>,
    /// The known size of the last snapshot that was rejected because the disk was full.
    wanted_room: WantedRoom,
    /// The last snapshot was rejected because it did not fit beside the state.
    lacked_memory: AtomicBool,
    partial: PartialStore,
    /// In progress while a snapshot arrives or is installed.
    receiving: Activity,
}

impl SnapshotReceiver {
    pub(crate) fn new(
        group: GroupId,
        raft: RaftHandle,
        machine: Arc<dyn StateMachine>,
        log: GroupLog,
        store: CheckpointStore,
        counters: Arc<Counters>,
    ) -> Self {
        let partial = PartialStore::default();
        Self {
            group,
            raft,
            machine,
            log,
            store,
            counters,
            wanted_room: WantedRoom::default(),
            lacked_memory: AtomicBool::new(false),
            partial,
            receiving: Activity::default(),
        }
    }

    /// Whether a snapshot is arriving or being installed.
    pub(crate) fn is_receiving(&self) -> bool {
        self.receiving.is_in_progress()
    }

    /// Receives one snapshot and hands it to openraft.
    pub(crate) async fn receive(&self, begin: Begin, mut frames: mpsc::Receiver<Frame>, answers: Answers) {
        let _loan = super::checkpoint::borrow(self.log.reserve(), Borrower::Checkpoint).await;
        let is_witness = self.machine.repairable().is_some_and(|machine| machine.integrity().is_witness());
        let lacks_data = [SETTLED_POSITION, UNSETTLED_POSITION].contains(&&begin.header[..]);
        let done = match self.check_log_and_room() {
            _ if is_witness != lacks_data => {
                Err("the leader and this member disagree on whether it is a witness".to_owned().into())
            }
            Ok(()) if is_witness => self.move_witness(begin).await.map(Some),
            Ok(()) => self.run(begin, &mut frames, &answers).await,
            Err(rejected) => Err(rejected),
        };
        // Further pieces are ignored from here on.
        drop(frames);
        match done {
            Ok(Some(vote)) => {
                answers.reply(|out| put_vote(out, &vote));
            }
            // The sender gave up, or the connection broke.
            Ok(None) => {}
            Err(Rejected(code, reason)) => {
                if code != code::NO_ROOM {
                    tracing::warn!(group = self.group, %reason, "a snapshot was rejected");
                }
                answers.fail(code, &reason);
            }
        }
    }

    async fn run(
        &self,
        begin: Begin,
        frames: &mut mpsc::Receiver<Frame>,
        answers: &Answers,
    ) -> Result<Option<Vote>, Rejected> {
        let _receiving = self.receiving.begin();
        let mut partial = match self.partial.take(&begin.message) {
            Some(partial) => {
                let chunks = partial.chunks;
                let bytes = partial.total;
                tracing::info!(group = self.group, chunks, bytes, "resuming a snapshot");
                partial
            }
            None => Partial::new(self.destination_for(&begin).await?, self.machine.file_bytes()),
        };
        let from = partial.before.map_or(0, |before| before + 1);
        answers.reply(|out| Resume { from, chunks: partial.chunks, bytes: partial.total }.put(out));
        // Bytes of all pieces, including those of an incomplete chunk.
        let mut total = partial.total;
        let mut open: Option<(u128, Vec<u8>)> = None;
        let mut checked_at = 0;
        while let Some(frame) = frames.recv().await {
            if frame.kind == Kind::SnapshotEnd {
                let (chunks, bytes) = read_end(frame.body).map_err(|e| e.to_string())?;
                if open.is_some() || (chunks, bytes) != (partial.chunks, total) {
                    let here = partial.chunks;
                    return Err(format!("{here} chunks and {total} bytes arrived of {chunks} and {bytes}").into());
                }
                return self.install(begin, partial, total).await.map(Some);
            }
            let (chunk, last, bytes) = read_piece(frame.body).map_err(|e| e.to_string())?;
            total += bytes.len() as u64;
            if total >= checked_at + CHECK_ROOM_EVERY {
                checked_at = total;
                self.check_room_for(&partial, total)?;
                self.check_memory_for(&partial)?;
            }
            if let Some((id, whole)) = assemble(&mut open, chunk, last, bytes)? {
                if partial.before.is_some_and(|before| before >= id) {
                    return Err("the chunks are not in order".to_owned().into());
                }
                partial = partial.add(id, &whole).await?;
                (partial.before, partial.total) = (Some(id), total);
                partial.chunks += 1;
                // Building takes CPU time: let heartbeats run in between.
                tokio::task::yield_now().await;
            }
            answers.reply(|out| out.put_u64(total));
        }
        if partial.chunks > 0 {
            self.partial.keep(begin.message, partial);
        }
        Ok(None)
    }

    fn needs_staging(&self, progress: Arrival) -> bool {
        self.machine.memory_limit().is_some_and(|limit| limit.needs_staging(progress))
    }

    async fn destination_for(&self, begin: &Begin) -> Result<Destination, String> {
        let should_stage = self.lacked_memory.load(Relaxed) || self.needs_staging(Arrival::Beginning);
        // A full disk can stage nothing, but the snapshot may be small, and free it.
        if !should_stage || !self.log.has_room() {
            return self.machine.restore(&begin.header, false).map(Destination::Memory).map_err(|e| e.to_string());
        }

        tracing::info!(
            group = self.group,
            "staging a snapshot on the disk, because two copies of the data do not fit in memory"
        );
        let machine = self.machine.clone();
        let header = Bytes::copy_from_slice(&begin.header);
        let stage = move || {
            let limit = machine.memory_limit().ok_or("the state machine has no memory limit")?;
            let chunks = limit.stage(&header).map_err(|e| e.to_string())?;
            Ok(Destination::Disk(StagedSnapshot { header, chunks }))
        };
        crate::runtime::blocking(stage).await.map_err(|e| e.to_string())?
    }

    fn check_memory_for(&self, partial: &Partial) -> Result<(), String> {
        if matches!(partial.destination, Destination::Memory(_)) && self.needs_staging(Arrival::Partial) {
            self.lacked_memory.store(true, Relaxed);
            return Err("it does not fit in memory beside the present data; the next one is staged on the disk".into());
        }
        Ok(())
    }

    async fn install(&self, begin: Begin, partial: Partial, total: u64) -> Result<Vote, Rejected> {
        if let Some(vote) = self.already_held(&begin).await? {
            return Ok(vote);
        }
        self.check_room_for(&partial, total)?;
        let snapshot = partial.finish(begin.system.clone()).await?;
        self.counters.snapshot_bytes_received.fetch_add(total, Relaxed);
        self.hand_to_raft(begin, snapshot).await
    }

    /// Moves a witness to the position of a snapshot without data.
    async fn move_witness(&self, begin: Begin) -> Result<Vote, Rejected> {
        if let Some(vote) = self.already_held(&begin).await? {
            return Ok(vote);
        }
        if begin.header != SETTLED_POSITION {
            const UNSETTLED: &str = "a witness can skip only entries that the copies of the data have. Start the \
                                     members that 'quorate status' shows as unreachable";
            return Err(UNSETTLED.to_owned().into());
        }

        let snapshot = SnapshotData::without_state(begin.system.clone());
        self.hand_to_raft(begin, snapshot).await
    }

    async fn hand_to_raft(&self, begin: Begin, snapshot: SnapshotData) -> Result<Vote, Rejected> {
        let last_membership = begin.membership;
        #[cfg(madsim)]
        let last_membership =
            if mutants::on(Mutant::SnapshotWithoutMembership) { StoredMembership::default() } else { last_membership };
        let meta = SnapshotMeta { last_log_id: begin.last_log_id, last_membership };
        let installed = self
            .raft
            .install_full_snapshot(begin.vote, openraft::storage::Snapshot { meta, snapshot })
            .await
            .map_err(|fatal: openraft::errors::Fatal<TypeConfig>| plain(&fatal))?;
        self.wanted_room.set(0);
        self.lacked_memory.store(false, Relaxed);
        Ok(installed.vote)
    }

    /// Returns this member's vote if its log holds the snapshot's last entry, and so all before it. Returns only when
    /// these entries are on disk, because the leader counts the answer as their acknowledgement.
    ///
    /// A new leader does not know yet how far the others are, and may send a snapshot to a member that lacks nothing.
    /// If that member installed it, openraft would reset its record of the log to the end of the snapshot.
    async fn already_held(&self, begin: &Begin) -> Result<Option<Vote>, String> {
        let last = begin.last_log_id;
        let vote = begin.vote;
        let held = self.raft.with_raft_state(move |state| {
            let holds = last.is_some_and(|last| state.log_ids.get(last.index()) == Some(last));
            holds && *state.vote_ref() == vote
        });
        if !held.await.map_err(|fatal| fatal.to_string())? {
            return Ok(None);
        }
        // openraft answers this when the entries up to `last` are on disk.
        let confirmation = Append { vote, prev_log_id: last, entries: Vec::new(), leader_commit: None };
        let answer = self.raft.append_entries(confirmation).await.map_err(|error| error.to_string())?;
        Ok(answer.is_ok().then_some(vote))
    }

    /// Checks that the disk has room for the log, and for the last snapshot that was rejected.
    fn check_log_and_room(&self) -> Result<(), Rejected> {
        self.store.check_room(self.wanted_room.bytes()).map_err(|error| self.no_room(&error))?;
        // A snapshot replaces the log, and may be the only way to learn of deletions. But it needs the reserve for
        // that.
        if self.log.has_room() || self.log.reserve().is_some() {
            Ok(())
        } else {
            Err(self.no_room(&CheckpointError::NoRoom(0)))
        }
    }

    /// Checks that the disk has room for a snapshot of at least this size. If not, the next one needs that room to
    /// begin.
    fn check_room(&self, bytes: u64) -> Result<(), Rejected> {
        self.store.check_room(bytes).map_err(|error| {
            self.wanted_room.set(bytes);
            self.no_room(&error)
        })
    }

    /// Checks that the disk has room for a snapshot that has begun to arrive.
    fn check_room_for(&self, partial: &Partial, total: u64) -> Result<(), Rejected> {
        let bytes = checkpoint_bytes(&*self.machine, partial.file_bytes, total);
        self.store.check_room(bytes).or_else(|_| self.check_room(total))
    }

    /// Does not pass the error to openraft, which would stop the member.
    fn no_room(&self, error: &CheckpointError) -> Rejected {
        self.counters.snapshot_refused(self.group, error);
        Rejected(code::NO_ROOM, format!("{error}: free disk space to accept the snapshot"))
    }
}

/// Estimates the checkpoint of a state of which `total` bytes have arrived. Data that the state machine has added to
/// its files since they had `file_bytes` needs only a short description.
pub(crate) fn checkpoint_bytes(machine: &dyn StateMachine, file_bytes: u64, total: u64) -> u64 {
    let in_files = machine.file_bytes().saturating_sub(file_bytes).min(total);
    total - in_files + in_files / DESCRIPTION_PARTS
}

/// Adds a piece to the chunk that is `open`. Returns the chunk if it is complete.
fn assemble(
    open: &mut Option<(u128, Vec<u8>)>,
    chunk: u128,
    last: bool,
    bytes: Bytes,
) -> Result<Option<(u128, Bytes)>, String> {
    match open.take() {
        None if last => Ok(Some((chunk, bytes))),
        None => {
            *open = Some((chunk, bytes.to_vec()));
            Ok(None)
        }
        Some((id, _)) if id != chunk => Err("a chunk is incomplete".into()),
        Some((id, mut so_far)) => {
            if so_far.len() + bytes.len() > MAX_CHUNK_BYTES {
                return Err("a chunk is too large".into());
            }
            so_far.extend_from_slice(&bytes);
            if last {
                return Ok(Some((id, so_far.into())));
            }
            *open = Some((id, so_far));
            Ok(None)
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use quorate_storage::checkpoint::MemRows;

    use super::*;
    use crate::codec::snapshot::{put_begin, put_end};
    use crate::suite_tests::{LEADER, Nothing, entries, in_memory};
    use crate::types::{LogId, Member};
    use crate::{Start, View};

    #[test]
    fn a_partial_snapshot_is_kept_for_the_full_time_after_each_interruption() {
        let (kept, begin) = (PartialStore::default(), Bytes::from_static(b"beginning"));
        let first = kept.put(begin.clone(), Partial::new(Destination::Memory(Box::new(Nothing)), 0));
        let partial = kept.take(&begin).unwrap();
        let second = kept.put(begin.clone(), partial);
        kept.expire(first);
        let partial = kept.take(&begin).expect("only the first time is over");
        kept.expire(second);
        kept.put(begin.clone(), partial);
        assert!(kept.take(&Bytes::from_static(b"another")).is_none() && kept.take(&begin).is_none());
    }

    /// A leader that was just elected does not know what the others have, and sends a snapshot to one that lacks
    /// nothing.
    #[tokio::test]
    async fn a_snapshot_that_the_log_already_covers_is_not_installed() {
        let (_node, group) = in_memory(2, Start::Open(Member::default())).await;
        let (consensus, vote) = (&group.handle.replica().unwrap().consensus, Vote::new_committed(1, 1));
        consensus.raft.append_entries(entries(0..6)).await.unwrap().unwrap();
        let receiver = SnapshotReceiver::new(
            1,
            consensus.raft.clone(),
            Arc::new(Nothing),
            consensus.log.clone(),
            CheckpointStore::over(Arc::new(MemRows::new())),
            consensus.counters.clone(),
        );
        let mut begin = BytesMut::new();
        let membership = StoredMembership::default();
        let (last, header) = (LogId::new(LEADER, 3), Nothing.header());
        put_begin(&mut begin, &vote, Some(&last), &membership, &SystemState::default(), &header);
        let (tx, rx) = mpsc::channel(2);
        let (answers, mut kinds) = Answers::observed(1, 9);
        let mut sums = BytesMut::new();
        put_end(&mut sums, 0, 0);
        let end = Frame { kind: Kind::SnapshotEnd, group: 1, request: 9, body: sums.freeze() };
        assert!(tx.send(end).await.is_ok());
        receiver.receive(Begin::read(begin.freeze()).unwrap(), rx, answers).await;
        assert_eq!(kinds(), [Kind::Reply as u8; 2], "the beginning and the end were answered");
        assert_eq!(group.applied_index(), None, "nothing is known to be committed, so nothing was installed");
        consensus.raft.append_entries(entries(6..8)).await.unwrap().unwrap();
        assert_eq!(consensus.log.last_index(), Some(7));
    }
}
