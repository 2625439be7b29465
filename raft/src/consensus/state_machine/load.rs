//! Brings the state machine back at a start: loads its last checkpoint, and counts the progress of the log's replay.
//!
//! `recovery.rs` decides what follows from an error, by its [`io::ErrorKind`]:
//!
//! | kind | meaning |
//! |---|---|
//! | `InvalidData` | the checkpoint is damaged, so another replica's data may replace it |
//! | `OutOfMemory` | the state does not fit within the member's memory limit |
//! | any other | a disk error, or the format of another version: the checkpoint must be kept |

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::time::Duration;

use quorate_storage::checkpoint::CheckpointError;

use super::{ApplyReason, StateMachineAdapter};
use crate::api::{Residency, StateMachine, can_hold};
use crate::codec::manifest::decode_manifest;
use crate::codec::wire::Malformed;
use crate::config::LoadProgress;
use crate::consensus::checkpoint::{Applied, Checkpoints, Contents, corrupt};
use crate::consensus::panics::Panics;
use crate::integrity::TOO_LARGE;
use crate::runtime::Instant;
use crate::types::{Entry, GroupId};

/// Minimum time between two log lines about the progress of loading.
const LOG_EVERY: Duration = Duration::from_secs(2);

impl StateMachineAdapter {
    /// Loads the last checkpoint into the state machine, without the checks and repairs of `recovery.rs`. Blocks.
    pub(crate) fn recover(
        machine: Arc<dyn StateMachine>,
        checkpoints: Checkpoints,
        progress: &LoadProgress,
        panics: Panics,
    ) -> io::Result<Self> {
        let applied = Self::load(&*machine, &checkpoints, progress)?;
        Ok(Self::new(machine, checkpoints, applied, panics))
    }

    /// Installs the last checkpoint, and returns its position. Without a checkpoint, that is the beginning. Blocks.
    pub(in crate::consensus) fn load(
        machine: &dyn StateMachine,
        checkpoints: &Checkpoints,
        progress: &LoadProgress,
    ) -> io::Result<Applied> {
        let store = &checkpoints.store;
        if store.is_damaged() {
            return Err(corrupt("its store is corrupt"));
        }
        let Some(loaded) = store.load(checkpoints.group).map_err(unreadable_checkpoint)? else {
            return Ok(Applied::default());
        };

        // The manifest has the position, and the header with which the application begins to build its state. `true`
        // lets the application use all processors for that, because no client is served yet.
        let (meta, system, header) = decode_manifest(loaded.manifest).map_err(unreadable_manifest)?;
        let mut restore = machine.restore(&header, true).map_err(|error| unreadable(&error, error.of_other_version))?;

        let mut reporter = LoadReporter::new(checkpoints.group, loaded.bytes, progress);
        let mut loaded_bytes = 0;
        for chunk in loaded.chunks {
            let (id, bytes) = chunk.map_err(unreadable_checkpoint)?;
            restore.add(id, &bytes).map_err(corrupt)?;
            reporter.loaded(bytes.len() as u64);

            // Give up before the kernel kills the process. Only a replica that can be repaired can go on without a
            // state.
            loaded_bytes += bytes.len() as u64;
            if checkpoints.is_repairable() && !can_hold(machine, Residency::Loading(loaded_bytes)) {
                return Err(io::Error::new(io::ErrorKind::OutOfMemory, TOO_LARGE));
            }
        }
        machine.install_at(meta.last_log_id.map_or(0, |id| id.index()), restore.finish().map_err(corrupt)?);
        reporter.done();

        // The log may be purged up to here, and the next checkpoint writes only what differs from these contents.
        if let Some(last) = &meta.last_log_id {
            checkpoints.durable.raise(last.index());
        }
        let applied = Applied { last: meta.last_log_id, membership: meta.last_membership.clone(), system };
        let contents = checkpoints.contents.try_lock();
        *contents.map_err(io::Error::other)? = Contents::of(meta, &*machine.view());

        // An open store keeps in memory what it has read.
        store.suspend();
        Ok(applied)
    }

    /// Applies all entries after the checkpoint, committed or not. Only for a node that does not run.
    pub(crate) fn replay(&self, entries: impl Iterator<Item = io::Result<Entry>>) -> io::Result<()> {
        for entry in entries {
            let entry = entry?;
            self.apply_at_once(&entry.payload, entry.log_id, ApplyReason::Next)?;
        }
        Ok(())
    }

    /// Announces that this many bytes of the log are about to be replayed.
    pub(crate) fn begin_replay(&self, bytes: u64, progress: Arc<LoadProgress>) {
        progress.total.fetch_add(bytes, SeqCst);
        let _ = self.shared.replay.set(Replay { progress, bytes, done: AtomicU64::new(0) });
    }
}

/// The progress of replaying the log.
pub(super) struct Replay {
    /// The progress of the whole start, which all groups share.
    progress: Arc<LoadProgress>,
    /// The size of this group's log after its checkpoint.
    bytes: u64,
    /// The part of `bytes` that is counted in `progress`.
    done: AtomicU64,
}

impl Replay {
    /// Counts applied bytes, but in total no more than were announced.
    pub(super) fn applied(&self, bytes: u64) {
        let done = self.done.load(Relaxed);
        let more = bytes.min(self.bytes - done);
        self.done.store(done + more, Relaxed);
        self.progress.loaded.fetch_add(more, SeqCst);
    }
}

/// Returns the error for data that cannot be read. Data of another version is not damage: nothing may be rebuilt or set
/// aside because of it.
pub(super) fn unreadable(error: impl std::fmt::Display, of_other_version: bool) -> io::Error {
    let kind = if of_other_version { io::ErrorKind::Unsupported } else { io::ErrorKind::InvalidData };
    io::Error::new(kind, error.to_string())
}

/// Converts the error of decoding a manifest. A manifest of another version does not count as damage.
fn unreadable_manifest(error: Malformed) -> io::Error {
    let of_other_version = matches!(error, Malformed::Version { .. });
    unreadable(error, of_other_version)
}

/// Classifies an error of the store: another version, damage, or a disk error, which is no damage.
fn unreadable_checkpoint(error: CheckpointError) -> io::Error {
    match error {
        CheckpointError::Version { .. } => unreadable(error, true),
        error if error.is_damage() => unreadable(error, false),
        error => io::Error::other(error),
    }
}

/// Reports the progress of loading a checkpoint, to the caller and in the log.
struct LoadReporter<'p> {
    group: GroupId,
    /// The size of the checkpoint in bytes.
    total: u64,
    progress: &'p LoadProgress,
    begun: Instant,
    /// When the last line was logged.
    logged: Instant,
}

impl<'p> LoadReporter<'p> {
    /// Adds a checkpoint of `total` bytes to the work of the start.
    fn new(group: GroupId, total: u64, progress: &'p LoadProgress) -> Self {
        progress.total.fetch_add(total, SeqCst);
        let now = Instant::now();
        Self { group, total, progress, begun: now, logged: now }
    }

    /// Counts a loaded chunk, and logs the progress if that is due.
    fn loaded(&mut self, bytes: u64) {
        let loaded = self.progress.loaded.fetch_add(bytes, SeqCst) + bytes;
        if self.logged.elapsed() >= LOG_EVERY {
            self.logged = Instant::now();
            let percent = (loaded * 100).checked_div(self.total).unwrap_or(100);
            tracing::info!(group = self.group, percent, loaded, total = self.total, "loading the checkpoint");
        }
    }

    /// Logs the end of the loading.
    fn done(self) {
        let took_ms = self.begun.elapsed().as_millis() as u64;
        tracing::info!(group = self.group, bytes = self.total, took_ms, "checkpoint loaded and verified");
    }
}
