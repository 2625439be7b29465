//! The write-ahead log: one stream of records for all Raft groups of a node, synced before anything is acknowledged.
//!
//! # Guarantees
//!
//! * Once `done` receives `Ok`, its operation and all earlier ones are on disk and survive a power cut. Under a looser
//!   [`SyncPolicy`] than the default, acknowledged entries survive only a kill of the process; `sync.rs` says what a
//!   power cut may lose.
//! * After a crash the log is in the state after some operation: the last acknowledged one or a later one. It never has
//!   a hole, truncated entries or an older vote.
//! * Bytes that do not read back as written cause an error with file and offset. The log never serves them, and never
//!   silently drops them if they were acknowledged (`wal/recovery.rs` explains how it knows).
//! * The first failed write or sync ends the log: every later call fails. Nothing is retried.
//!
//! # How it works
//!
//! A call changes the in-memory state (`state.rs`, under one lock) and joins the queue. From then on entries can be
//! read. One thread (`thread.rs`, which drives the plain struct [`WalDriver`]) takes the queued operations of all
//! groups, writes them as one batch with one write and one sync, and runs the callbacks in order. Batches go to
//! preallocated files of zeros (`segment.rs`) in the format of `format.rs`. A second thread prepares the next file
//! before it is needed. Callers can write the data of a large entry there in advance (`ahead.rs`).
//!
//! A committed mark needs no sync: it is written with the next batch, or when the log idles.
//!
//! A purge removes entries. Segments without live entries are reused, oldest first. Before that, the log rewrites the
//! votes and marks of all groups at its end, together with the number of the oldest live segment (the base), and syncs
//! them. Recovery reads from the base on. A caller can also move entries that it cannot purge to the end.
//!
//! Invariant: this module never interprets an entry, and never runs a callback under its lock.

mod ahead;
mod background;
#[cfg(test)]
mod crash_tests;
mod driver;
mod error;
mod format;
mod inspect;
mod margin;
mod payload;
mod recovery;
mod segment;
mod state;
mod stats;
mod sync;
#[cfg(test)]
mod sync_tests;
#[cfg(test)]
mod tests;
mod thread;

use std::fmt;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

pub use crate::histogram::Buckets;
pub use driver::WalDriver;
pub use error::WalError;
pub use inspect::{Damage, Inspection, LostEntries};
pub use recovery::Recovered;
pub use state::RecoveredGroup;
pub use stats::{BYTES_BOUNDS, LATENCY_BOUNDS_US, OPS_BOUNDS, WalStats};
pub use sync::SyncPolicy;

use crate::disk::Disk;
use format::{BLOCK_BYTES, Kind, LEAST_SEGMENT_BYTES, RECORD_HEADER_BYTES};
use payload::Payload;
use segment::{Maker, Segment};
use state::{FoundEntry, GroupState, Slot, State};
use stats::Counters;
use sync::{Policy, Syncer};
use thread::Threads;

/// Called when an operation is durable, or with the reason why it never will be. Runs on the log's thread, in the order
/// of the operations: it must be short and must not block.
pub type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Layout and memory limits of a log.
#[derive(Debug, Clone)]
pub struct WalConfig {
    /// Size of a segment file. A larger batch gets a segment of its own size.
    pub segment_bytes: u64,
    /// Memory for recent entries, shared by all groups.
    pub cache_bytes: usize,
    /// Maximum size of a batch; one operation may exceed it.
    pub batch_bytes: usize,
    /// Queue size above which callers block (never with [`Wal::open_manual`]).
    pub queue_bytes: usize,
    /// Number of unused segment files to keep for reuse, besides the one that is always ready.
    pub spare_segments: usize,
    /// How long an idle log keeps these files.
    pub keep_spares: Duration,
    /// Idle time after which marks that need no sync are written. They also prove that everything before them was
    /// synced.
    pub idle_after: Duration,
    /// When entries are synced; see [`Wal::set_sync_policy`].
    pub sync: SyncPolicy,
    /// A secret random number, mixed into every checksum of a new log; drawn at random if `None`.
    pub salt: Option<u64>,
}

impl Default for WalConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            cache_bytes: 8 << 20,
            batch_bytes: 4 << 20,
            queue_bytes: 256 << 20,
            spare_segments: 2,
            keep_spares: Duration::from_secs(3),
            idle_after: Duration::from_millis(50),
            sync: SyncPolicy::Always,
            salt: None,
        }
    }
}

/// State shared by the handles and the driver.
struct Shared {
    config: WalConfig,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    salt: u64,
    state: Mutex<State>,
    /// Signals new work.
    work: Condvar,
    /// Signals that the queue has become shorter.
    room: Condvar,
    /// Notifies a driver that does not run on the log's own thread.
    wake: Option<Box<dyn Fn() + Send + Sync>>,
    counters: Counters,
    policy: Policy,
    ahead: ahead::Ahead,
    /// True if the disk had no room for the next segment at the last attempt.
    no_room: AtomicBool,
    /// True if, in addition, little is left of the current segment.
    nearly_full: AtomicBool,
    /// The unused part of the current segment.
    left_bytes: AtomicU64,
    margin: margin::Margin,
    /// Counts the beginning and the end of the work on each batch, so it is odd in between.
    steps: AtomicU64,
}

impl Shared {
    fn has_room(&self) -> bool {
        !self.no_room.load(Relaxed) && !self.margin.is_reached()
    }

    /// Ends the log. Returns the error for all later callers.
    fn fail(&self, error: WalError) -> WalError {
        let mut state = self.state.lock();
        if let Some(first) = &state.failed {
            return first.clone();
        }
        tracing::error!(%error, "the write-ahead log has failed");
        let failed = WalError::Failed(Arc::new(error));
        state.failed = Some(failed.clone());
        failed
    }

    /// Fails all queued operations.
    fn fail_queue(&self) {
        let (ops, error) = {
            let mut state = self.state.lock();
            let error = state.failed.clone().unwrap_or(WalError::Closed);
            (state.take(usize::MAX), error)
        };
        self.room.notify_all();
        for done in ops.into_iter().filter_map(|op| op.done) {
            done(Err(error.clone().into()));
        }
    }

    fn notify(&self) {
        self.work.notify_one();
        if let Some(wake) = &self.wake {
            wake();
        }
    }

    /// The reason why the log accepts no operation, if there is one.
    fn refusal(state: &State) -> Option<WalError> {
        state.failed.clone().or_else(|| state.closing.then_some(WalError::Closed))
    }
}

/// Closes the log when the last handle is dropped.
struct Handle {
    shared: Arc<Shared>,
    threads: Option<Threads>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        // Callers that need the error call `close` themselves.
        let _ = self.close();
    }
}

impl Handle {
    fn close(&self) -> Result<(), WalError> {
        self.shared.state.lock().closing = true;
        self.shared.notify();
        if let Some(threads) = &self.threads {
            threads.join();
        }
        self.shared.state.lock().failed.clone().map_or(Ok(()), Err)
    }
}

/// A handle to the log. Clones are cheap and share the log; dropping the last one closes it.
#[derive(Clone)]
pub struct Wal {
    handle: Arc<Handle>,
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wal").field("dir", &self.handle.shared.dir).finish_non_exhaustive()
    }
}

/// The log of one group: what a Raft log store needs, with entries as opaque bytes.
///
/// Every operation takes effect in memory before the call returns, so an appended entry can be read at once. Operations
/// reach the disk in the order of the calls; `done` runs when its operation is durable.
#[derive(Clone)]
pub struct GroupLog {
    handle: Arc<Handle>,
    group: u64,
}

impl fmt::Debug for GroupLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupLog").field("group", &self.group).finish_non_exhaustive()
    }
}

fn prepare(
    disk: Arc<dyn Disk>,
    dir: &Path,
    config: WalConfig,
    wake: Option<Box<dyn Fn() + Send + Sync>>,
) -> Result<(Arc<Shared>, driver::Position, Recovered), WalError> {
    // Offsets in a segment have 32 bits.
    let segment_bytes = config.segment_bytes.clamp(LEAST_SEGMENT_BYTES, 1 << 30) / BLOCK_BYTES * BLOCK_BYTES;
    let config = WalConfig { segment_bytes, batch_bytes: config.batch_bytes.min(1 << 30), ..config };
    let opened = recovery::open(&disk, dir, &config)?;
    let shared = Shared {
        disk,
        dir: dir.to_owned(),
        salt: opened.salt,
        state: Mutex::new(opened.state),
        work: Condvar::new(),
        room: Condvar::new(),
        wake,
        counters: Counters::new(),
        policy: Policy::new(config.sync),
        ahead: ahead::Ahead::default(),
        no_room: AtomicBool::new(false),
        nearly_full: AtomicBool::new(false),
        left_bytes: AtomicU64::new(0),
        margin: margin::Margin::default(),
        steps: AtomicU64::new(0),
        config,
    };
    Ok((Arc::new(shared), opened.position, opened.recovered))
}

impl Wal {
    /// Opens the log in `dir`, creating it if necessary, and starts its threads.
    ///
    /// # Errors
    /// [`WalError::Corrupt`] if acknowledged data cannot be read back.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, config: WalConfig) -> Result<(Self, Recovered), WalError> {
        let (shared, position, recovered) = prepare(disk, dir, config, None)?;
        let threads =
            Threads::start(&shared, position).map_err(|error| WalError::io("start a thread for", dir, error))?;
        let handle = Handle { shared, threads: Some(threads) };
        Ok((Self { handle: Arc::new(handle) }, recovered))
    }

    /// Like [`Wal::open`], but starts no threads: the log calls `wake` when there is work for the driver.
    ///
    /// # Errors
    /// As [`Wal::open`].
    pub fn open_manual(
        disk: Arc<dyn Disk>,
        dir: &Path,
        config: WalConfig,
        wake: Box<dyn Fn() + Send + Sync>,
    ) -> Result<(Self, WalDriver, Recovered), WalError> {
        let (shared, position, recovered) = prepare(disk, dir, config, Some(wake))?;
        let driver = WalDriver::new(Arc::clone(&shared), Maker::inline(), Syncer::inline(), position);
        let handle = Handle { shared, threads: None };
        Ok((Self { handle: Arc::new(handle) }, driver, recovered))
    }

    /// A random number drawn when the log was created. It distinguishes the log's segments from those of any other log.
    #[must_use]
    pub fn salt(&self) -> u64 {
        self.handle.shared.salt
    }

    /// The groups of which the log has a record.
    #[must_use]
    pub fn groups(&self) -> Vec<u64> {
        self.handle.shared.state.lock().groups.keys().copied().collect()
    }

    /// The log of one group. A new group is empty.
    #[must_use]
    pub fn group(&self, group: u64) -> GroupLog {
        GroupLog { handle: Arc::clone(&self.handle), group }
    }

    /// Writes and syncs all queued operations, then stops. Later operations fail with [`WalError::Closed`]; reads still
    /// work. With a manual driver this only stops new operations; [`WalDriver::close`] does the rest.
    ///
    /// # Errors
    /// If the log has failed.
    pub fn close(&self) -> Result<(), WalError> {
        self.handle.close()
    }

    /// The failure that ended this log, if any. The member must then stop.
    #[must_use]
    pub fn failed(&self) -> Option<WalError> {
        self.handle.shared.state.lock().failed.clone()
    }

    /// False if the disk had no room for the next segment at the last attempt, or only its [margin](Wal::keep_reserve) is left:
    /// the caller should reject proposals that add data.
    /// The log keeps retrying. Meanwhile accepted operations go to the rest of the current segment, and then wait in
    /// the queue; none fails.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.handle.shared.has_room()
    }

    /// A number for the batch that callers wait for, if any. It stays the same while the disk hangs. A full disk does not count.
    #[must_use]
    pub fn pending_batch(&self) -> Option<u64> {
        let shared = &self.handle.shared;
        let steps = shared.steps.load(Relaxed);
        (steps % 2 == 1 || !shared.no_room.load(Relaxed) && shared.state.lock().urgent > 0).then_some(steps)
    }

    /// Changes the sync policy. Entries acknowledged under a looser policy are synced soon.
    pub fn set_sync_policy(&self, policy: SyncPolicy) {
        self.handle.shared.policy.set(policy);
        self.handle.shared.notify();
    }

    /// Counters for metrics.
    #[must_use]
    pub fn stats(&self) -> WalStats {
        let shared = &self.handle.shared;
        let stats = shared.counters.read();
        let state = shared.state.lock();
        WalStats {
            queue_bytes: state.queue_bytes as u64,
            cache_bytes: state.cache_bytes as u64,
            index_bytes: state.index_bytes(),
            entries: state.entries(),
            ..stats
        }
    }
}

impl GroupLog {
    /// The group's number.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.group
    }

    /// Queues an operation, or fails `done` at once.
    fn submit(&self, done: Done, act: impl FnOnce(&mut State, Done) -> Result<(), (WalError, Done)>) {
        let shared = &self.handle.shared;
        let mut state = shared.state.lock();
        // Block callers that are faster than the disk, but never the log's own thread, which makes room.
        while state.queue_bytes > shared.config.queue_bytes
            && Shared::refusal(&state).is_none()
            && self.handle.threads.as_ref().is_some_and(|threads| !threads.is_current())
        {
            shared.room.wait(&mut state);
        }
        let outcome = match Shared::refusal(&state) {
            Some(error) => Err((error, done)),
            None => act(&mut state, done),
        };
        drop(state);
        match outcome {
            Ok(()) => shared.notify(),
            Err((error, done)) => done(Err(error.into())),
        }
    }

    /// Appends entries. Their indexes must be consecutive and follow the last entry, or the purge mark if there is no
    /// entry (a log with neither accepts any first index). Otherwise `done` gets [`WalError::Refused`] and nothing
    /// changes.
    ///
    /// The cache keeps the given `Bytes`: a slice of a larger buffer keeps the whole buffer in memory.
    pub fn append(&self, entries: Vec<(u64, Bytes)>, done: Done) {
        self.append_pieces(entries.into_iter().map(|(index, entry)| (index, entry, None)), done);
    }

    /// Like [`GroupLog::append`], for entries that may have a second piece. The log writes that piece without a copy.
    pub fn append_pieces(&self, entries: impl Iterator<Item = (u64, Bytes, Option<Bytes>)>, done: Done) {
        let entries = entries.map(|(index, head, tail)| (index, Payload { head, tail: tail.map(Box::new) })).collect();
        let batch_bytes = self.handle.shared.config.batch_bytes;
        self.submit(done, |state, done| state.append(self.group, entries, batch_bytes, done));
    }

    /// Saves the vote.
    pub fn save_vote(&self, vote: Bytes, done: Done) {
        self.submit(done, |state, done| {
            if let Err(error) = state::check_bytes(self.group, vote.len()) {
                return Err((error, done));
            }
            state.vote(self.group, vote, done);
            Ok(())
        });
    }

    /// Saves the committed mark without a sync: it reaches the disk with the next batch, or when the log idles.
    ///
    /// # Errors
    /// If the log has failed or is closed.
    pub fn save_committed(&self, committed: Bytes) -> io::Result<()> {
        let shared = &self.handle.shared;
        let mut state = shared.state.lock();
        if let Some(error) = Shared::refusal(&state) {
            return Err(error.into());
        }
        state::check_bytes(self.group, committed.len())?;
        // A thread that is awake, or waits for `idle_after`, finds the mark by itself.
        let must_wake = state.is_queue_empty() && (state.is_asleep || shared.wake.is_some());
        state.committed(self.group, committed);
        drop(state);
        if must_wake {
            shared.notify();
        }
        Ok(())
    }

    /// Removes all entries after `index`, or all entries if `None`.
    pub fn truncate_after(&self, index: Option<u64>, done: Done) {
        let from = index.map_or(0, |index| index.saturating_add(1));
        self.submit(done, |state, done| {
            state.truncate(self.group, from, Some(done));
            Ok(())
        });
    }

    /// Moves all entries to the end of the log in one batch, so that their segments can be reused. Does nothing if they change
    /// meanwhile, or exceed half a segment: the disk may have no room for a larger one. May block on the disk.
    ///
    /// # Errors
    /// As [`GroupLog::read`].
    pub fn relocate(&self) -> io::Result<()> {
        let fits = |group: &GroupState| group.bytes <= self.handle.shared.config.segment_bytes / 2;
        let Some(version) = self.with(|group| group.version().filter(|_| fits(group))) else { return Ok(()) };
        // A slice would keep the whole buffer of the read in the cache.
        let entries =
            self.read(..)?.into_iter().map(|(index, entry)| (index, Bytes::copy_from_slice(&entry).into())).collect();
        self.submit(Box::new(drop), |state, done| {
            if state.groups.get(&self.group).and_then(GroupState::version) != Some(version) {
                return Ok(());
            }
            state.truncate(self.group, 0, None);
            state.append(self.group, entries, usize::MAX, done)
        });
        Ok(())
    }

    /// Removes all entries up to and including `upto` and stores `mark`. `upto` may lie beyond the last entry: the log
    /// is then empty and continues at `upto + 1`. The content of the entries must already be durable elsewhere. A purge
    /// below an earlier one has no effect.
    pub fn purge(&self, upto: u64, mark: Bytes, done: Done) {
        self.submit(done, |state, done| {
            if let Err(error) = state::check_bytes(self.group, mark.len()) {
                return Err((error, done));
            }
            state.purge(self.group, upto, mark, done);
            Ok(())
        });
    }

    /// The existing entries of the range, in order, from the cache or from disk. Each comes with its index, so that the
    /// caller sees a gap at either end. May block on the disk.
    ///
    /// # Errors
    /// [`WalError::Corrupt`], with file and offset, if an entry does not read back as written.
    pub fn read(&self, range: impl RangeBounds<u64>) -> io::Result<Vec<(u64, Bytes)>> {
        self.read_limited(range, u64::MAX)
    }

    /// Like [`GroupLog::read`], but stops before the total size exceeds `limit_bytes`. Returns at least the first
    /// entry.
    ///
    /// # Errors
    /// As [`GroupLog::read`].
    pub fn read_limited(&self, range: impl RangeBounds<u64>, limit_bytes: u64) -> io::Result<Vec<(u64, Bytes)>> {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(to) => *to,
            Bound::Excluded(0) => return Ok(Vec::new()),
            Bound::Excluded(end) => end - 1,
            Bound::Unbounded => u64::MAX,
        };
        let shared = &self.handle.shared;
        let found = {
            let state = shared.state.lock();
            if let Some(error) = &state.failed {
                return Err(error.clone().into());
            }
            state.find(self.group, from, to, limit_bytes)
        };
        let cached = found.iter().filter(|(_, found)| matches!(found, FoundEntry::Cached(_))).count() as u64;
        shared.counters.cache_hits.fetch_add(cached, Relaxed);
        shared.counters.cache_misses.fetch_add(found.len() as u64 - cached, Relaxed);
        Ok(self.fetch(found)?)
    }

    /// The size of an entry if a read of it needs the disk or a copy, else 0.
    #[must_use]
    pub fn uncached_bytes(&self, index: u64) -> usize {
        self.handle.shared.state.lock().uncached_bytes(self.group, index).unwrap_or(0) as usize
    }

    /// Reads entries from disk, adjacent ones with one read.
    fn fetch(&self, found: Vec<(u64, FoundEntry)>) -> Result<Vec<(u64, Bytes)>, WalError> {
        const MAX_READ_BYTES: usize = 1 << 20;
        let mut out = Vec::with_capacity(found.len());
        let mut run: Vec<(u64, Slot)> = Vec::new();
        let mut run_segment: Option<Arc<Segment>> = None;
        for (index, found) in found {
            let (segment, slot) = match found {
                FoundEntry::Cached(entry) => {
                    self.fetch_run(run_segment.as_deref(), &mut run, &mut out)?;
                    out.push((index, entry.joined()));
                    continue;
                }
                FoundEntry::OnDisk(Some(segment), slot) => (segment, slot),
                FoundEntry::OnDisk(None, slot) => {
                    let path = self.handle.shared.dir.join(segment::file_name(slot.segment));
                    let what = format!("the segment of entry {index} of group {} is gone", self.group);
                    return Err(WalError::Corrupt { path, offset: u64::from(slot.offset), what });
                }
            };
            let same = run_segment.as_ref().is_some_and(|last| last.seq == segment.seq);
            let near = run.first().is_some_and(|(_, first)| {
                slot.offset > first.offset && (slot.offset - first.offset + slot.bytes) as usize <= MAX_READ_BYTES
            });
            if !(same && near) {
                self.fetch_run(run_segment.as_deref(), &mut run, &mut out)?;
            }
            run_segment = Some(segment);
            run.push((index, slot));
        }
        self.fetch_run(run_segment.as_deref(), &mut run, &mut out)?;
        Ok(out)
    }

    fn fetch_run(
        &self,
        segment: Option<&Segment>,
        run: &mut Vec<(u64, Slot)>,
        out: &mut Vec<(u64, Bytes)>,
    ) -> Result<(), WalError> {
        let (Some(segment), Some((_, first)), Some((_, last))) = (segment, run.first(), run.last()) else {
            return Ok(());
        };
        let start = first.offset;
        let mut bytes = vec![0; (last.offset - start + last.bytes) as usize + RECORD_HEADER_BYTES];
        let read = segment.file.read_at(&mut bytes, u64::from(start));
        read.map_err(|error| WalError::io("read", &segment.path, error))?;
        let bytes = Bytes::from(bytes);
        for (index, slot) in run.drain(..) {
            let at = (slot.offset - start) as usize;
            let record = format::decode_record(self.handle.shared.salt, segment.seq, &bytes[at..])
                .filter(|record| (record.kind, record.group, record.index) == (Kind::Entry, self.group, index));
            let Some(record) = record else {
                let what = format!("entry {index} of group {} does not read back as it was written", self.group);
                return Err(WalError::Corrupt { path: segment.path.clone(), offset: u64::from(slot.offset), what });
            };
            out.push((index, bytes.slice_ref(record.payload)));
        }
        Ok(())
    }

    fn with<T>(&self, look: impl FnOnce(&GroupState) -> Option<T>) -> Option<T> {
        self.handle.shared.state.lock().groups.get(&self.group).and_then(look)
    }

    /// The last vote saved or recovered.
    #[must_use]
    pub fn vote(&self) -> Option<Bytes> {
        self.with(|group| group.marks.vote.clone())
    }

    /// The last committed mark saved or recovered.
    #[must_use]
    pub fn committed(&self) -> Option<Bytes> {
        self.with(|group| group.marks.committed.clone())
    }

    /// The purge mark: the last purged index and the caller's bytes.
    #[must_use]
    pub fn purged(&self) -> Option<(u64, Bytes)> {
        self.with(|group| group.marks.purged.clone())
    }

    /// Index of the first entry.
    #[must_use]
    pub fn first_index(&self) -> Option<u64> {
        self.with(GroupState::first_index)
    }

    /// Index of the last entry.
    #[must_use]
    pub fn last_index(&self) -> Option<u64> {
        self.with(GroupState::last_index)
    }

    /// The last entry, or `None` if the log is empty (the purge mark then gives its position).
    ///
    /// # Errors
    /// As [`GroupLog::read`].
    pub fn last(&self) -> io::Result<Option<(u64, Bytes)>> {
        let Some(last) = self.last_index() else { return Ok(None) };
        Ok(self.read(last..)?.pop())
    }

    /// Total size of this group's entries: what a purge after a checkpoint can free.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.with(|group| Some(group.bytes)).unwrap_or(0)
    }

    /// Size of the segments that cannot be reused as long as this group keeps its first entry. 0 if it is the only group.
    #[must_use]
    pub fn pinned_bytes(&self) -> u64 {
        let shared = &self.handle.shared;
        let state = shared.state.lock();
        let first = state.groups.get(&self.group).and_then(|group| group.slots().next()).map_or(0, |slot| slot.segment);
        let last = state.segments.last_key_value().map_or(0, |(last, _)| *last);
        if first == 0 || state.groups.len() == 1 { 0 } else { last.saturating_sub(first) * shared.config.segment_bytes }
    }

    /// Total size of this group's entries after an index, or of all entries if `None`.
    #[must_use]
    pub fn bytes_after(&self, index: Option<u64>) -> u64 {
        self.with(|group| Some(group.bytes_after(index))).unwrap_or(0)
    }

    /// As [`Wal::failed`].
    #[must_use]
    pub fn failed(&self) -> Option<WalError> {
        self.handle.shared.state.lock().failed.clone()
    }

    /// As [`Wal::has_room`].
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.handle.shared.has_room()
    }

    /// True if the log can grow, or if more than a quarter of the current segment is left. That is enough for small
    /// entries that must continue; the rest is reserved for votes and marks.
    #[must_use]
    pub fn has_reserve(&self) -> bool {
        !self.handle.shared.no_room.load(Relaxed) || !self.handle.shared.nearly_full.load(Relaxed)
    }

    /// The bytes of all groups that wait to be written.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.handle.shared.state.lock().queue_bytes
    }

    /// Syncs all earlier operations whatever the policy, then calls `done`.
    pub fn sync(&self, done: Done) {
        self.submit(done, |state, done| {
            state.sync(self.group, done);
            Ok(())
        });
    }

    /// The current sync policy.
    #[must_use]
    pub fn sync_policy(&self) -> SyncPolicy {
        self.handle.shared.policy.get()
    }

    /// Counters of the whole log.
    #[must_use]
    pub fn stats(&self) -> WalStats {
        Wal { handle: Arc::clone(&self.handle) }.stats()
    }
}
