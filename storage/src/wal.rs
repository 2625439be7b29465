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
//! A [`Wal`] is the whole log, and a [`GroupLog`] is one group's part of it. Besides its entries, a group has three
//! *marks*: its vote, how far its log is committed, and how far it is purged. This file opens and closes the log.
//! `group_log.rs` has a group's operations, and `read.rs` its reads.
//!
//! A call changes the in-memory state (`state.rs`, under one lock) and joins the queue. From then on entries can be
//! read. The *driver* ([`WalDriver`]) takes the queued operations of all groups, writes them as one batch with one
//! write and one sync, and runs the callbacks in order. It runs on the log's own thread (`thread.rs`), or in a task of
//! the simulator. Batches go to *segments*: preallocated files (`segment.rs`) in the format of `format.rs`. A second
//! thread prepares the next file before it is needed. Callers can write the data of a large entry there in advance
//! (`ahead.rs`).
//!
//! A committed mark needs no sync: it is written with the next batch, or when the log idles.
//!
//! A purge removes entries. Segments without live entries are reused, oldest first. Before that, the log rewrites the
//! votes and marks of all groups at its end, together with the number of the oldest live segment (the base), and syncs
//! them. Recovery reads from the base on. A caller can also move entries that it cannot purge to the end
//! (`relocation.rs`).
//!
//! Invariant: this module never interprets an entry, and never runs a callback under its lock.

mod ahead;
mod background;
#[cfg(test)]
mod crash_tests;
mod driver;
mod error;
mod format;
mod group_log;
mod inspect;
mod margin;
mod payload;
mod read;
mod recovery;
mod relocation;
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
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

pub use crate::histogram::Buckets;
pub use driver::WalDriver;
pub use error::WalError;
pub use inspect::{Damage, Inspection, LostEntries};
pub use recovery::Recovered;
#[doc(hidden)]
pub use relocation::Relocation;
pub use state::RecoveredGroup;
pub use stats::{BYTES_BOUNDS, LATENCY_BOUNDS_US, OPS_BOUNDS, WalStats};
#[doc(hidden)]
pub use sync::SyncNeed;
pub use sync::SyncPolicy;

use crate::disk::Disk;
use format::{BLOCK_BYTES, LEAST_SEGMENT_BYTES};
use segment::Maker;
use state::LogState;
use stats::Counters;
use sync::{Policy, Syncer};
use thread::Threads;

/// Limits the configured sizes of segments and batches, because offsets in a segment have 32 bits.
const MOST_CONFIGURED_BYTES: usize = 1 << 30;

/// Called when an operation is durable, or with the reason why it never will be. Runs on the log's thread, in the order
/// of its group's operations: it must be short and must not block.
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
    /// See [`Wal::salt`].
    salt: u64,
    state: Mutex<LogState>,
    /// Wakes the log's thread when there is new work.
    work: Condvar,
    /// Wakes blocked callers when the queue has become shorter.
    room: Condvar,
    /// Notifies a driver that does not run on the log's own thread.
    wake: Option<Box<dyn Fn() + Send + Sync>>,
    counters: Counters,
    policy: Policy,
    /// The data of large entries that was written in advance.
    ahead: ahead::Ahead,
    /// True if the disk had no room for the next segment at the last attempt.
    no_room: AtomicBool,
    /// True if, in addition, little is left of the current segment.
    nearly_full: AtomicBool,
    /// The unused part of the current segment.
    left_bytes: AtomicU64,
    /// Watches the free disk space that writes which add data must leave.
    margin: margin::Margin,
    /// Counts the beginning and the end of the work on each batch, so it is odd in between.
    steps: AtomicU64,
    /// True while callbacks wait for a sync in the background.
    has_unanswered: AtomicBool,
}

impl Shared {
    /// Recovers the log in `dir`. Returns its state, the position at which the driver continues, and what the log
    /// holds.
    fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        config: WalConfig,
        wake: Option<Box<dyn Fn() + Send + Sync>>,
    ) -> Result<(Arc<Shared>, driver::Position, Recovered), WalError> {
        let segment_bytes = config.segment_bytes.clamp(LEAST_SEGMENT_BYTES, MOST_CONFIGURED_BYTES as u64);
        let config = WalConfig {
            // The log writes whole blocks.
            segment_bytes: segment_bytes / BLOCK_BYTES * BLOCK_BYTES,
            batch_bytes: config.batch_bytes.min(MOST_CONFIGURED_BYTES),
            ..config
        };

        let opened = recovery::open(&disk, dir, &config)?;
        let shared = Self {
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
            has_unanswered: AtomicBool::new(false),
            config,
        };
        Ok((Arc::new(shared), opened.position, opened.recovered))
    }

    /// See [`Wal::has_room`].
    fn has_room(&self) -> bool {
        !self.no_room.load(Relaxed) && !self.margin.is_reached()
    }

    /// Ends the log. Returns the error for all later callers, which is that of the first failure.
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

    /// Empties the queue of a log that has failed or is closed, and reports that to each operation's callback.
    fn fail_queue(&self) {
        let (ops, error) = {
            let mut state = self.state.lock();
            let error = state.failed.clone().unwrap_or(WalError::Closed);
            (state.take(usize::MAX), error)
        };

        // The lock is released, so callbacks may call the log again.
        self.room.notify_all();
        for done in ops.into_iter().filter_map(|op| op.done) {
            done(Err(error.clone().into()));
        }
    }

    /// Wakes the driver, on the log's own thread or elsewhere.
    fn notify(&self) {
        self.work.notify_one();
        if let Some(wake) = &self.wake {
            wake();
        }
    }

    /// Returns why the log accepts no more operations: it has failed, or is closing.
    fn refusal(state: &LogState) -> Option<WalError> {
        state.failed.clone().or_else(|| state.closing.then_some(WalError::Closed))
    }
}

/// Closes the log when the last [`Wal`] or [`GroupLog`] is dropped. The log's threads hold only [`Shared`], so they do
/// not keep it open.
struct Handle {
    shared: Arc<Shared>,
    /// `None` if the caller drives the log.
    threads: Option<Threads>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        // Callers that need the error call `close` themselves.
        let _ = self.close();
    }
}

impl Handle {
    /// See [`Wal::close`].
    fn close(&self) -> Result<(), WalError> {
        self.shared.state.lock().closing = true;
        self.shared.notify();

        // The log's thread writes the rest of the queue before it ends. That can fail, so the error is read afterwards.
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

impl Wal {
    /// Opens the log in `dir`, creating it if necessary, and starts its threads.
    ///
    /// # Errors
    /// [`WalError::Corrupt`] if acknowledged data cannot be read back.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, config: WalConfig) -> Result<(Self, Recovered), WalError> {
        let (shared, position, recovered) = Shared::open(disk, dir, config, None)?;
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
        let (shared, position, recovered) = Shared::open(disk, dir, config, Some(wake))?;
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

    /// False if the disk had no room for the next segment at the last attempt, or only its [margin](Wal::keep_reserve)
    /// is left: the caller should reject proposals that add data.
    /// The log keeps retrying. Meanwhile accepted operations go to the rest of the current segment, and then wait in
    /// the queue; none fails.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.handle.shared.has_room()
    }

    /// Returns a number for the batch that callers wait for, if any. A watchdog that sees the same number for long
    /// knows that the disk hangs. Operations that wait for room on a full disk do not count.
    #[must_use]
    pub fn pending_batch(&self) -> Option<u64> {
        let shared = &self.handle.shared;
        let steps = shared.steps.load(Relaxed);
        let is_writing = steps % 2 == 1 || shared.has_unanswered.load(Relaxed);
        // `urgent` counts the queued operations other than committed marks, which nobody waits for.
        let is_about_to_write = || !shared.no_room.load(Relaxed) && shared.state.lock().urgent > 0;
        (is_writing || is_about_to_write()).then_some(steps)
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

    /// The time that the log's thread has spent on batches, including its waits for the disk.
    #[must_use]
    pub fn busy_time(&self) -> Duration {
        Duration::from_nanos(self.handle.shared.counters.busy_ns.load(Relaxed))
    }
}
