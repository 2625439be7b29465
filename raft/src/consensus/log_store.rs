//! openraft's log, on top of the node's write-ahead log.
//!
//! This only translates: entries into bytes, and the callbacks of the log into openraft's.
//!
//! Invariant: the log is never purged beyond the last durable checkpoint. `purge` checks this itself.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use futures_util::Stream;
use openraft::OptionalSend;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use quorate_storage::wal::{GroupLog, Relocation, SyncNeed};
use tokio::sync::oneshot;

use crate::api::StateMachine;
use crate::chain::SHARED_BYTES;
use crate::codec::entry::{
    HEADER_BYTES, decode_entry, decode_log_id, encode_entry, join_entry, payload_bytes, split_entry,
};
use crate::codec::wire::{Malformed, Reader, put_log_id, put_maybe_log_id, put_vote};
use crate::consensus::own_flush::OwnFlush;
use crate::consensus::unsynced::Unsynced;
use crate::runtime::{blocking, copying};
use crate::skips::Skips;
use crate::types::{Data, Entry, LeaderId, LogId, Membership, Payload, TypeConfig, Vote};

/// Maximum bytes of entries in one message to a follower, and in one step of reading.
const READ_BYTES: u64 = 1 << 20;
/// Entries that wait to be applied keep their data until they hold this much. So a single large entry is read only
/// once.
const WAITING_BYTES: u64 = 1 << 20;
/// Stands for the data of an entry that waits to be applied.
const LEFT_OUT: Payload = Payload::Normal(Data::App(Bytes::new()));
/// The log of a deleted group is purged up to this index.
pub const DELETED: u64 = u64::MAX - 1;

/// The last index in a durable checkpoint. The log and the state machine share it. Holds the index plus one; zero means
/// none.
#[derive(Clone, Default)]
pub(crate) struct Durable(Arc<AtomicU64>);

impl Durable {
    pub(crate) fn raise(&self, index: u64) {
        self.0.fetch_max(index + 1, SeqCst);
    }

    pub(crate) fn index(&self) -> Option<u64> {
        self.0.load(SeqCst).checked_sub(1)
    }

    fn holds(&self, index: u64) -> bool {
        self.0.load(SeqCst) > index
    }
}

/// The log of one group.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: GroupLog,
    durable: Durable,
    machine: Option<Arc<dyn StateMachine>>,
    /// Amends the entries that are read.
    skips: Option<Arc<Skips>>,
    /// Whether openraft applies the committed entries while it starts. Otherwise it waits for a leader.
    replays: bool,
    /// The bytes of data in the entries that wait to be applied.
    waiting_bytes: Arc<AtomicU64>,
    /// The last large entry, until it is applied. It exceeds the log's cache, so each reader would get a copy from the
    /// disk.
    large: Arc<Mutex<Option<Entry>>>,
    pub(super) own_flush: Arc<OwnFlush>,
    pub(super) unsynced: Arc<Unsynced>,
    /// The last vote that openraft has saved through this handle.
    saved_vote: Option<Vote>,
    /// Assert that openraft takes back no vote and no entry of a checkpoint. Off only for its test suite.
    is_strict: bool,
}

fn damaged(error: Malformed) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

fn log_id_bytes(id: &LogId) -> Bytes {
    let mut out = BytesMut::new();
    put_log_id(&mut out, id);
    out.freeze()
}

pub(crate) fn read_log_id(bytes: Bytes) -> io::Result<LogId> {
    let mut reader = Reader(bytes);
    reader.log_id().and_then(|id| reader.end().map(|()| id)).map_err(damaged)
}

/// Returns the last commit position that a log has recorded.
pub(super) fn committed_in(log: &GroupLog) -> io::Result<Option<LogId>> {
    let Some(bytes) = log.committed() else { return Ok(None) };
    let mut reader = Reader(bytes);
    reader.maybe_log_id().and_then(|id| reader.end().map(|()| id)).map_err(damaged)
}

impl LogStore {
    pub(crate) fn new(log: GroupLog, durable: Durable) -> Self {
        Self {
            log,
            durable,
            machine: None,
            skips: None,
            replays: true,
            waiting_bytes: Arc::default(),
            large: Arc::default(),
            own_flush: Arc::default(),
            unsynced: Arc::default(),
            saved_vote: None,
            is_strict: true,
        }
    }

    /// Accepts any vote and any truncation.
    #[cfg(test)]
    pub(crate) fn lenient(self) -> Self {
        Self { is_strict: false, ..self }
    }

    /// Reads entries without the units that are skipped.
    pub(crate) fn skipping(self, skips: Option<Arc<Skips>>, machine: Arc<dyn StateMachine>) -> Self {
        Self { skips, machine: Some(machine), ..self }
    }

    pub(crate) fn without_replay(self) -> Self {
        Self { replays: false, ..self }
    }

    /// Only the application's entries may count before they are synced. Other groups rely on the catalog, and a lost
    /// membership could elect two leaders. A leader's blank entry commits those of earlier terms, which a later leader
    /// could overwrite without it (dissertation, §3.6.2).
    fn sync_need(&self, entry: &Entry) -> SyncNeed {
        match (&entry.payload, &self.machine) {
            (Payload::Normal(Data::App(bytes)), Some(machine)) => machine.sync_need(bytes),
            (Payload::Normal(Data::App(_)), None) => SyncNeed::Policy,
            _ => SyncNeed::Now,
        }
    }

    /// Returns whether this replica has synced an entry before it acknowledged it. For a purged one, the policy
    /// decides.
    pub(super) fn has_synced_at_once(&self, index: u64) -> bool {
        let entry = self.entries(index, index + 1, READ_BYTES).ok().and_then(|mut entries| entries.pop());
        let need = entry.map_or(SyncNeed::Policy, |entry| self.sync_need(&entry));
        need.under(self.log.sync_policy()) == SyncNeed::Now
    }

    /// Returns the last membership in the log. Reads all of it.
    pub(crate) fn last_membership(&self) -> io::Result<Option<Membership>> {
        let mut next = self.log.first_index();
        let mut found = None;
        while let Some(from) = next.take() {
            for entry in self.entries(from, u64::MAX, READ_BYTES)? {
                next = Some(entry.log_id.index() + 1);
                if let Payload::Membership(membership) = entry.payload {
                    found = Some(membership);
                }
            }
        }
        Ok(found)
    }

    /// Returns whether the log holds nothing: no entries, no purge and no vote.
    pub(crate) fn is_empty(&self) -> bool {
        self.log.vote().is_none() && self.log.last_index().is_none() && self.log.purged().is_none()
    }

    /// Removes all entries for good, and waits until that is durable.
    pub(crate) async fn delete(&self) -> io::Result<()> {
        if self.is_empty() || self.is_deleted() {
            return Ok(());
        }
        self.forget_large(..);
        let (done, durable) = wait();
        self.log.purge(DELETED, log_id_bytes(&LogId::new(LeaderId { term: 0, node_id: 0 }, DELETED)), done);
        durable.await
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.log.purged().is_some_and(|(upto, _)| upto == DELETED)
    }

    pub(crate) fn entries(&self, from: u64, to: u64, limit: u64) -> io::Result<Vec<Entry>> {
        let found = self.log.read_pieces(from..to, limit)?;
        // openraft's task that applies entries outlives its shutdown.
        if found.len() == 0 && self.is_deleted() {
            return Err(io::Error::other("the group was deleted"));
        }
        let mut entries = Vec::with_capacity(found.len());
        for (index, head, tail) in found {
            let mut entry = read_entry(index, head)?;
            if let Some(data) = tail {
                entry = join_entry(entry, data);
            }
            entries.push(self.amend(entry));
        }
        Ok(entries)
    }

    fn amend(&self, entry: Entry) -> Entry {
        match (&self.skips, &self.machine) {
            (Some(skips), Some(machine)) => skips.amend(&**machine, entry),
            _ => entry,
        }
    }

    /// Drops [`LogStore::large`] if it has one of these indexes.
    fn forget_large(&self, indexes: impl RangeBounds<u64>) {
        self.large.lock().take_if(|entry| indexes.contains(&entry.log_id.index()));
    }

    /// Reads up to [`READ_BYTES`] of entries, or a single larger one.
    async fn next_entries(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        let bytes = self.log.uncached_bytes(from);
        if bytes > 0 && from < to {
            let large = self.large.lock().clone().filter(|entry| entry.log_id.index() == from);
            if let Some(entry) = large {
                return Ok(vec![self.amend(entry)]);
            }
        }
        copying(bytes, self, move |log| log.entries(from, to, READ_BYTES)).await?
    }

    /// Counts an entry that waits to be applied, or drops its data if the others hold [`WAITING_BYTES`].
    fn admit(&self, entry: Entry) -> Entry {
        if matches!(entry.payload, Payload::Normal(Data::App(_))) && self.waiting_bytes.load(SeqCst) >= WAITING_BYTES {
            return Entry { payload: LEFT_OUT, ..entry };
        }
        self.waiting_bytes.fetch_add(payload_bytes(&entry) as u64, SeqCst);
        entry
    }

    /// Ends the wait of an entry, and reads the data that [`RaftLogReader::entries_stream`] has left out.
    pub(crate) async fn complete(&self, entry: Entry) -> io::Result<Entry> {
        if entry.payload != LEFT_OUT {
            // The entries that openraft replays while it starts were never counted.
            let bytes = payload_bytes(&entry) as u64;
            self.waiting_bytes.update(SeqCst, SeqCst, |waiting| waiting.saturating_sub(bytes));
            if bytes >= SHARED_BYTES as u64 {
                self.forget_large(..=entry.log_id.index());
            }
            return Ok(entry);
        }
        let index = entry.log_id.index();
        let whole = self.next_entries(index, index + 1).await?.pop().filter(|whole| whole.log_id == entry.log_id);
        self.forget_large(..=index);
        whole.ok_or_else(|| io::Error::other(format!("entry {index} has left the log before it was applied")))
    }
}

/// Writes the data of a large entry before it is appended, if other groups would have to wait for that write.
pub(crate) async fn write_ahead(log: &GroupLog, data: &Bytes) {
    if data.len() >= SHARED_BYTES && log.delays_others(data.len()) {
        let log = log.clone();
        let data = data.clone();
        // The append reports a failure.
        let _ = blocking(move || log.write_ahead(HEADER_BYTES, &data)).await;
    }
}

/// Waits until all earlier operations of the log are synced, whatever its policy.
pub(crate) async fn sync(log: &GroupLog) -> io::Result<()> {
    let (done, synced) = wait();
    log.sync(done);
    synced.await
}

/// Moves a log of any size to the end of the shared one. Gives up if the disk is full.
pub(crate) async fn relocate_in_pieces(log: &GroupLog) -> io::Result<()> {
    while log.has_room() {
        let (done, written) = wait();
        let mover = log.clone();
        let progress = blocking(move || mover.relocate_piece(done)).await??;
        written.await?;

        if progress == Relocation::Finished {
            break;
        }
    }
    Ok(())
}

/// Decodes the entry at an index.
pub(crate) fn read_entry(index: u64, bytes: Bytes) -> io::Result<Entry> {
    let entry = decode_entry(bytes).map_err(damaged)?;
    if entry.log_id.index() == index {
        Ok(entry)
    } else {
        Err(io::Error::new(io::ErrorKind::InvalidData, format!("entry {index} has the index of another entry")))
    }
}

fn without_data(entry: Entry) -> Entry {
    match entry.payload {
        Payload::Normal(Data::App(_)) => Entry { payload: LEFT_OUT, ..entry },
        _ => entry,
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(n) => *n,
        Bound::Excluded(n) => n + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(n) => n + 1,
        Bound::Excluded(n) => *n,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<TypeConfig> for LogStore {
    /// openraft calls this while it starts, for 64 entries at a time, whatever their size. So those after the first
    /// [`READ_BYTES`] come without their data, until [`LogStore::complete`].
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (from, to) = bounds(&range);
        let mut entries = self.entries(from, to, READ_BYTES)?;

        while let Some(next) = entries.last().map(|last| last.log_id.index() + 1).filter(|next| *next < to) {
            let more = self.entries(next, to, READ_BYTES)?;
            if more.is_empty() {
                break;
            }
            entries.extend(more.into_iter().map(without_data));
        }
        Ok(entries)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.next_entries(start, end).await
    }

    /// openraft collects all committed entries before it applies the first, and a lagging member may have gigabytes of
    /// them. So most come without their data, until [`LogStore::complete`].
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend {
        let (mut next, to) = bounds(&range);
        let mut entries = Vec::new();
        let read = async {
            while next < to {
                if !entries.is_empty() {
                    // Heartbeats go between the steps.
                    tokio::task::yield_now().await;
                }
                let from = next;
                for entry in self.next_entries(from, to).await? {
                    next = entry.log_id.index() + 1;
                    entries.push(self.admit(entry));
                }
                // The range ends after the log. The state machine detects gaps.
                if next == from {
                    break;
                }
            }
            Ok(())
        };
        let error = read.await.err();
        futures_util::stream::iter(entries.into_iter().map(Ok).chain(error.map(Err)))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let Some(vote) = self.stored_vote()? else { return Ok(None) };
        #[cfg(madsim)]
        if mutants::on(Mutant::VoteForgotten) {
            return self.vote_of_last_entry();
        }
        // Only a committed vote tells openraft that a leader may rely on this member.
        #[cfg(madsim)]
        let vote = Vote { committed: vote.committed && !mutants::on(Mutant::NoRestartGuard), ..vote };
        Ok(Some(vote))
    }
}

impl LogStore {
    /// A deliberate fault of the simulator: derives the vote from the last entry.
    #[cfg(madsim)]
    fn vote_of_last_entry(&self) -> io::Result<Option<Vote>> {
        let Some(last) = self.log.last_index() else { return Ok(None) };
        let entries = self.entries(last, last + 1, u64::MAX)?;
        let leader = entries.first().map(|entry| *entry.log_id.committed_leader_id());
        Ok(leader.map(|leader| Vote::new_committed(leader.term, leader.node_id)))
    }

    fn stored_vote(&self) -> io::Result<Option<Vote>> {
        let Some(bytes) = self.log.vote() else { return Ok(None) };
        let mut reader = Reader(bytes);
        reader.vote().and_then(|vote| reader.end().map(|()| Some(vote))).map_err(damaged)
    }

    /// Returns the last recorded commit position.
    pub(crate) fn committed(&self) -> io::Result<Option<LogId>> {
        committed_in(&self.log)
    }

    /// Makes an empty log continue after `last`. Blocks until this is durable.
    pub(crate) fn begin_behind(&self, last: LogId, vote: Vote) -> io::Result<()> {
        let mut bytes = BytesMut::new();
        put_vote(&mut bytes, &vote);
        let (tx, rx) = std::sync::mpsc::channel();
        let done = || {
            let tx = tx.clone();
            Box::new(move |result| {
                let _ = tx.send(result);
            })
        };
        self.log.save_vote(bytes.freeze(), done());
        self.log.purge(last.index(), log_id_bytes(&last), done());
        for _ in 0..2 {
            rx.recv().map_err(io::Error::other)??;
        }
        Ok(())
    }
}

/// Returns a callback for the log's thread, and a future that waits for it.
fn wait() -> (quorate_storage::wal::Done, impl Future<Output = io::Result<()>>) {
    let (tx, rx) = oneshot::channel();
    let done = Box::new(move |result| {
        let _ = tx.send(result);
    });
    (done, async move { rx.await.unwrap_or_else(|_| Err(io::Error::other("the log was closed before it responded"))) })
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let purged = self.log.purged().map(|(_, mark)| read_log_id(mark)).transpose()?;
        let last = match self.log.last()? {
            Some((_, bytes)) => Some(decode_log_id(&bytes).map_err(damaged)?),
            None => purged,
        };
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        // A member that takes back a vote could elect two leaders in a term (dissertation, §3.8).
        let stored = self.stored_vote()?;
        assert!(
            self.saved_vote.is_none() || self.saved_vote == stored,
            "invariant: only openraft changes the vote, but the log has {stored:?} in place of {:?}",
            self.saved_vote
        );
        assert!(
            !self.is_strict || stored <= Some(*vote),
            "invariant: a vote never goes back, as from {stored:?} to {vote:?}"
        );

        let mut out = BytesMut::new();
        put_vote(&mut out, vote);
        let (done, durable) = wait();
        self.log.save_vote(out.freeze(), done);
        durable.await?;

        self.saved_vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut out = BytesMut::with_capacity(1 + size_of::<LogId>());
        put_maybe_log_id(&mut out, committed.as_ref());
        self.log.save_committed(out.freeze())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        if self.replays { self.committed() } else { Ok(None) }
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let policy = self.log.sync_policy();
        let mut need = SyncNeed::Policy;
        let entries = entries.into_iter().inspect(|entry| need = need.max(self.sync_need(entry).under(policy)));
        let own_flush = self.own_flush.clone();
        let mut last = None;
        let encode = |entry: Entry| {
            last = Some(entry.log_id);
            let index = entry.log_id().index();
            let Some((header, data)) = split_entry(&entry) else { return (index, encode_entry(&entry), None) };
            if data.len() >= SHARED_BYTES {
                *self.large.lock() = Some(entry);
            }
            (index, header, Some(data))
        };
        let entries = entries.map(encode).collect::<Vec<_>>().into_iter();

        let covered = if need == SyncNeed::Now {
            Some((self.unsynced.clone(), self.unsynced.earlier()))
        } else {
            self.unsynced.defer();
            None
        };
        let done = Box::new(move |result: io::Result<()>| {
            if let Some((unsynced, earlier)) = covered.filter(|_| result.is_ok()) {
                unsynced.cover(earlier);
            }
            own_flush.completed(last, callback, result);
        });
        self.log.append_with(entries, need, done);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        // Whatever a leader sends, openraft keeps the entries up to its commit index, and a checkpoint has no others.
        let from = last.map_or(0, |id| id.index() + 1);
        assert!(
            !self.is_strict || !self.durable.holds(from),
            "invariant: no entry of the checkpoint at {:?} is truncated, but those from {from} on are",
            self.durable.index()
        );

        // Readers see the effect at once, and later entries reach the disk after it. Waiting only reports a failure, as
        // every later operation does, too.
        self.forget_large(from..);
        let (done, durable) = wait();
        self.log.truncate_after(last.map(|id| id.index()), done);
        durable.await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        if !self.durable.holds(upto.index()) {
            return Err(io::Error::other(format!(
                "refused to purge the log up to {} while the durable checkpoint ends at {:?}",
                upto.index(),
                self.durable.index()
            )));
        }
        self.forget_large(..=upto.index());
        let (done, durable) = wait();
        self.log.purge(upto.index(), log_id_bytes(&upto), done);
        // openraft sends and answers no heartbeats while it waits here, and nothing depends on when a purge reaches the
        // disk.
        durable.now_or_never().unwrap_or(Ok(()))
    }
}
