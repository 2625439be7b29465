//! Writes one checkpoint in the background: in small steps, at the pace of `pace.rs`.
//!
//! A [`Job`] goes through the [`Stage`]s in their order. Each *step* does a little work on a thread of low priority,
//! and between steps nothing runs. The job releases the parts of the view that are written, so that entries applied
//! meanwhile don't have to keep the old data in memory.
//!
//! Until the commit, the previous checkpoint stays valid, so a job can be dropped at any point. The stages after it
//! only free space. The store keeps each chunk in one or more *rows* (`storage/src/checkpoint.rs`).
//!
//! The slow pace must not delay other work. So an arriving snapshot ends the job. The job speeds up if a caller waits
//! for it, or if the member needs the memory of its view.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

use bytes::Bytes;
use quorate_storage::checkpoint::{CheckpointError, Writer};
use quorate_storage::space::{Borrower, Loan};
use tokio::sync::OwnedMutexGuard;

use super::{Applied, Checkpoints, Contents};
use crate::api::{Change, READ_AHEAD_CHUNKS, Relief, View};
use crate::codec::manifest::encode_manifest;
use crate::config::CHECKPOINT_STEP_BYTES;
use crate::consensus::pace::{self, Pace, Progress, Speed};
use crate::events::Event;
use crate::runtime::{self, Background, Instant};

/// A step has a budget in bytes. Removing a row, or the chunk in it, costs this much.
const REMOVAL_COST_BYTES: usize = 8 << 10;
/// Reserving a chunk's row costs this much of a step's budget.
const RESERVATION_COST_BYTES: usize = 256;
/// Writing a chunk costs at least this much of a step's budget, so that a step of empty chunks ends too.
const LEAST_PUT_COST_BYTES: usize = 64;
/// The encoding buffer keeps this capacity. Few chunks need more.
const BUFFER_BYTES: usize = 64 << 10;
/// While the member is short of memory, the job runs this many steps for each switch to another thread.
const URGENT_STEPS: usize = 64;
/// A job that is on schedule writes its rows to the disk in pieces of this size. The store's own pieces would keep a
/// thread of normal priority, and the disk, busy for more than a millisecond.
const WRITE_BACK_BYTES: u64 = 96 << 10;
/// Bytes of an obsolete file that are given back in one step.
const DISCARD_BYTES: u64 = 1 << 20;

/// Which chunks a checkpoint must write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    /// Only the chunks that have changed since the last checkpoint. The job writes all chunks anyway if that is cheaper
    /// or necessary.
    Changed,
    /// All chunks, because the view does not descend from the last checkpoint.
    Full,
}

/// One checkpoint, from taking the view to removing the last old row.
pub(crate) struct Job {
    checkpoints: Arc<Checkpoints>,
    view: Arc<dyn View>,
    /// What the last checkpoint holds. The lock excludes other jobs.
    contents: OwnedMutexGuard<Contents>,
    /// The position of the view.
    applied: Applied,
    /// The position and the view's header, encoded. Storing it commits the checkpoint.
    manifest: Bytes,
    /// The revision of the view.
    revision: u64,
    /// An estimate of the number of chunks in the whole state.
    chunks: u64,
    stage: Stage,
    /// The amount of work in this stage: chunks, rows or pieces of a file.
    total: u64,
    /// The part of `total` that is done.
    done: u64,
    /// The chunks written so far, and their size. They give an estimate of the state's size.
    chunks_put: u64,
    bytes_put: u64,
    /// Holds one encoded chunk.
    buffer: Vec<u8>,
    /// When this stage began.
    begun: Instant,
    /// [`Checkpoints::log_bytes`] when this stage began.
    log_then: u64,
    /// Reserved disk space, if the disk is nearly full.
    ///
    /// This is the last field, so that an abandoned store is deleted before the reserve takes its space back.
    loan: Option<Loan>,
}

/// What the next step of a [`Job`] does.
enum Stage {
    /// Finds the changes, and opens the store.
    Begin(Extent),
    /// Writes the changes.
    Put {
        writer: Box<Writer>,
        changes: Changes,
        /// How many of `changes.puts` have a reserved row.
        reserved: usize,
        /// How many changes are written: first the puts, and then the removals.
        at: usize,
    },
    /// Makes the written changes durable. The view has been released.
    Commit {
        writer: Box<Writer>,
        changes: Changes,
    },
    /// Removes the rows that an incremental checkpoint has replaced.
    Sweep,
    /// Deletes the store that a full checkpoint has replaced, piece by piece.
    Discard,
    Done,
}

/// The difference between a view and the last checkpoint.
struct Changes {
    /// All chunks are written, and nothing of the last checkpoint stays.
    full: bool,
    /// The id and the revision of each chunk to write, in the order of the ids.
    puts: Vec<(u128, u64)>,
    /// Chunks that no longer exist.
    removals: Vec<u128>,
}

impl Changes {
    /// Lists all chunks of a view.
    fn all(view: &dyn View) -> Self {
        Self { full: true, puts: view.chunks().collect(), removals: Vec::new() }
    }

    /// Lists the chunks in which a view differs from the last checkpoint.
    fn since(contents: &Contents, view: &dyn View) -> Self {
        let mut puts = Vec::new();
        let mut removals = Vec::new();

        // The view names ranges of ids in which something may have changed, each with the chunks that it has there now.
        for Change { ids, chunks } in view.changes(contents.revision) {
            let still_exists = |id: &u128| chunks.binary_search_by_key(id, |(id, _)| *id).is_ok();
            removals.extend(contents.chunks.range(ids).map(|(id, _)| *id).filter(|id| !still_exists(id)));
            puts.extend(chunks.into_iter().filter(|(id, revision)| contents.chunks.get(id) != Some(revision)));
        }
        Self { full: false, puts, removals }
    }

    /// Updates the list of the checkpoint's chunks, after the commit.
    fn apply(self, contents: &mut Contents) {
        if self.full {
            contents.chunks.clear();
        }
        for id in self.removals {
            contents.chunks.remove(&id);
        }
        contents.chunks.extend(self.puts);
    }
}

/// How a checkpoint ended.
pub(super) enum Outcome {
    /// It is committed.
    Written,
    /// Nothing was committed: no checkpoint was needed, a newer snapshot has arrived, or the state is damaged.
    Abandoned,
}

/// Tells the member how long a job still needs its view, so that entries can spread the free memory over that time.
struct Forecast<'a> {
    relief: Option<&'a dyn Relief>,
    speed: Speed,
}

impl Forecast<'_> {
    fn report(&self, job: &Job) {
        let time_left = match &job.stage {
            Stage::Begin(_) => pace::UNKNOWN_TIME,
            Stage::Put { changes, at, .. } => self.speed.time_for(changes.puts.len().saturating_sub(*at) as u64),
            Stage::Commit { .. } | Stage::Sweep | Stage::Discard | Stage::Done => Duration::ZERO,
        };
        self.relief.inspect(|relief| relief.note_time_left(time_left));
    }
}

impl Drop for Forecast<'_> {
    fn drop(&mut self) {
        self.relief.inspect(|relief| relief.note_time_left(Duration::ZERO));
    }
}

impl Job {
    /// Prepares a checkpoint of `view`, which is at the position `applied`. Nothing is written yet.
    pub(crate) fn new(
        checkpoints: Arc<Checkpoints>,
        view: Arc<dyn View>,
        contents: OwnedMutexGuard<Contents>,
        applied: &Applied,
        extent: Extent,
    ) -> Self {
        // The log may be purged up to the last checkpoint, so it would not continue an earlier one.
        let durable = checkpoints.durable.index();
        assert!(
            durable <= applied.index(),
            "invariant: a checkpoint never goes back, as from {durable:?} to {:?}",
            applied.index()
        );

        let meta = applied.meta();
        let manifest = encode_manifest(&meta, &applied.system, &view.header());
        let log_then = checkpoints.log_bytes.load(Relaxed);
        Self {
            checkpoints,
            view,
            contents,
            applied: applied.clone(),
            manifest,
            revision: 0,
            chunks: 0,
            stage: Stage::Begin(extent),
            total: 0,
            done: 0,
            chunks_put: 0,
            bytes_put: 0,
            buffer: Vec::new(),
            begun: Instant::now(),
            log_then,
            loan: None,
        }
    }

    /// Writes the checkpoint at its pace. `relief` says when the member needs the memory of the view.
    ///
    /// The outer error means that a step did not return, because it has unwound or the runtime stops. The inner error
    /// is the store's.
    pub(super) async fn run(mut self, relief: Option<&dyn Relief>) -> io::Result<Result<Outcome, CheckpointError>> {
        let checkpoints = self.checkpoints.clone();
        // A thread for this checkpoint alone: the memory that it has freed goes back to the system when it ends.
        let background = Background::start().ok();
        let mut forecast = Forecast { relief, speed: Speed::default() };

        loop {
            // A snapshot replaces this checkpoint, and a damaged state must not be stored.
            if checkpoints.installing.load(SeqCst) || checkpoints.integrity.needs_repair() {
                let committed = matches!(self.stage, Stage::Sweep | Stage::Discard | Stage::Done);
                return Ok(Ok(if committed { Outcome::Written } else { Outcome::Abandoned }));
            }

            forecast.report(&self);
            let lacks_memory = relief.is_some_and(Relief::is_urgent);
            let pace = if lacks_memory { Pace::Urgent } else { self.pace() };
            if pace == Pace::Pause {
                tokio::time::sleep(pace::PAUSE).await;
                continue;
            }

            // The job moves to another thread for the step, and comes back. Only the background thread has a low
            // priority.
            let steps = if lacks_memory { URGENT_STEPS } else { 1 };
            let written_before = self.chunks_put;
            let start = Instant::now();
            let work = move || {
                let outcome = if pace == Pace::Step { self.run_gentle_step() } else { self.run_steps(steps) };
                (self, outcome)
            };
            let (job, outcome) = match &background {
                Some(background) if pace == Pace::Step => background.run(work).await?,
                _ => runtime::blocking(work).await?,
            };
            self = job;
            forecast.speed.record(self.chunks_put - written_before, start.elapsed());

            if let Err(error) = outcome {
                return Ok(Err(error));
            }
            if matches!(self.stage, Stage::Done) {
                return Ok(Ok(Outcome::Written));
            }
        }
    }

    /// Writes the checkpoint at full speed, and returns the lock of its contents. Blocks.
    pub(crate) fn run_now(mut self) -> Result<OwnedMutexGuard<Contents>, CheckpointError> {
        while !matches!(self.stage, Stage::Done) {
            self.step()?;
        }
        Ok(self.contents)
    }

    /// Decides whether the next step waits, runs in the background, or runs at normal priority.
    fn pace(&self) -> Pace {
        // Before the group runs, there are no clients to disturb.
        let Some(limits) = self.checkpoints.limits.get() else { return Pace::Urgent };

        // A loan means that the disk is nearly full, so writes wait for the space that this checkpoint frees.
        let is_awaited = self.checkpoints.hurry.load(SeqCst) || self.loan.is_some();
        if is_awaited || self.view.files().is_some_and(|files| files.is_urgent()) {
            return Pace::Urgent;
        }

        let speed = if self.checkpoints.ends_move.load(SeqCst) { pace::MOVE_SPEED } else { 1 };
        let seen = Progress {
            done: self.done as f64 / self.total.max(1) as f64,
            log_bytes: self.checkpoints.log_bytes.load(Relaxed) - self.log_then,
            elapsed: self.begun.elapsed() * speed,
            state_bytes: match self.stage {
                // Discarding is cheap, so it counts for an eighth of its bytes.
                Stage::Discard => self.total * DISCARD_BYTES / 8,
                // Chunks are of similar size, because keys are spread over them by hash.
                _ => (self.bytes_put * self.chunks).checked_div(self.chunks_put).unwrap_or(0),
            },
        };
        match pace::decide(limits, &seen) {
            // A pause spreads writes over time, and none are left.
            Pace::Pause if matches!(self.stage, Stage::Commit { .. }) => Pace::Step,
            pace => pace,
        }
    }

    /// Begins a stage with `total` units of work. The pace is measured anew for each stage. `what` names the stage in
    /// the debug log.
    fn enter(&mut self, what: &str, stage: Stage, total: u64) {
        tracing::debug!(group = self.checkpoints.group, total, "next stage of the checkpoint: {what}");
        self.stage = stage;
        self.total = total;
        self.done = 0;
        self.begun = Instant::now();
        self.log_then = self.checkpoints.log_bytes.load(Relaxed);
    }

    /// Does up to this many steps. It stops before the commit, whose syncs take long, so that the caller can report
    /// that the view is no longer needed. Blocks.
    fn run_steps(&mut self, count: usize) -> Result<(), CheckpointError> {
        for _ in 0..count {
            self.step()?;
            if matches!(self.stage, Stage::Commit { .. }) {
                break;
            }
        }
        Ok(())
    }

    /// Does the next step of a job that is on schedule. Blocks.
    fn run_gentle_step(&mut self) -> Result<(), CheckpointError> {
        self.step()?;
        match &mut self.stage {
            Stage::Put { writer, .. } => writer.write_back_from(WRITE_BACK_BYTES),
            _ => Ok(()),
        }
    }

    /// Does the next step. Blocks.
    fn step(&mut self) -> Result<(), CheckpointError> {
        match self.stage {
            Stage::Begin(extent) => self.begin(extent)?,
            Stage::Put { .. } => self.put()?,
            Stage::Commit { .. } => self.commit()?,
            Stage::Sweep => self.sweep(),
            Stage::Discard => self.discard(),
            Stage::Done => {}
        }
        Ok(())
    }

    /// Returns the budget of one step.
    fn step_bytes(&self) -> usize {
        self.checkpoints.limits.get().map_or(CHECKPOINT_STEP_BYTES, |limits| limits.checkpoint_step_bytes)
    }

    /// Chooses between a full and an incremental checkpoint, lists its changes, and opens the store.
    fn begin(&mut self, extent: Extent) -> Result<(), CheckpointError> {
        let store = &self.checkpoints.store;
        let group = self.checkpoints.group;
        self.loan = self.checkpoints.reserve.as_ref().and_then(|reserve| reserve.lend(Borrower::Checkpoint));
        self.view.before_checkpoint();

        // The application's own files, such as those of flash, can require a full checkpoint too.
        let files_need_full = self.view.files().is_some_and(|files| files.begin());
        let must_be_full = files_need_full || extent == Extent::Full;
        let mut changes =
            if must_be_full { Changes::all(&*self.view) } else { Changes::since(&self.contents, &*self.view) };

        // The store prefers a full checkpoint once half of the chunks have changed. For a state on flash, that pays off
        // from a fifth already. So the job passes only two fifths of such a state's chunks as the total: half of that
        // is a fifth.
        let chunks = self.contents.chunks.len().max(changes.puts.len());
        let weighed = if self.view.is_paged() { chunks * 2 / 5 } else { chunks };
        let full = must_be_full || store.should_be_full_without(group, changes.puts.len(), weighed, &changes.removals);
        let writer = if full { store.begin_full(group)? } else { store.begin(group)? };

        // After a failure, the store starts a full checkpoint even if the job has asked for an incremental one.
        if writer.is_full_checkpoint() && !changes.full {
            changes = Changes::all(&*self.view);
        }

        self.revision = self.view.revision();
        self.chunks = chunks as u64;
        let total = (changes.puts.len() + changes.removals.len()) as u64;
        let what = if changes.full { "write all chunks" } else { "write changed chunks" };
        self.enter(what, Stage::Put { writer: Box::new(writer), changes, reserved: 0, at: 0 }, total);
        Ok(())
    }

    /// Writes as many changes as one step's budget allows.
    fn put(&mut self) -> Result<(), CheckpointError> {
        let mut budget = self.step_bytes();
        let Stage::Put { writer, changes, reserved, at } = &mut self.stage else { return Ok(()) };

        // A full checkpoint first reserves all rows, which lets the store write each of them only once.
        if changes.full && *reserved < changes.puts.len() {
            let end = changes.puts.len().min(*reserved + (budget / RESERVATION_COST_BYTES).max(1));
            changes.puts[*reserved..end].iter().try_for_each(|(id, _)| writer.reserve(*id))?;
            *reserved = end;
            return Ok(());
        }

        let mut last_written = None;
        while budget > 0 {
            if let Some((id, _)) = changes.puts.get(*at).copied() {
                if at.is_multiple_of(READ_AHEAD_CHUNKS) && self.view.is_paged() {
                    prepare_paged_chunks(&*self.view, &changes.puts[*at..])?;
                }

                self.buffer.clear();
                self.view.encode(id, &mut self.buffer);
                writer.put(id, &self.buffer)?;
                last_written = Some(id);
                self.chunks_put += 1;
                self.bytes_put += self.buffer.len() as u64;
                budget = budget.saturating_sub(self.buffer.len().max(LEAST_PUT_COST_BYTES));

                // Don't keep the capacity that one giant chunk needed.
                self.buffer.shrink_to(BUFFER_BYTES);
            } else if let Some(id) = changes.removals.get(*at - changes.puts.len()).copied() {
                writer.remove(id)?;
                budget = budget.saturating_sub(REMOVAL_COST_BYTES);
            } else {
                self.end_puts();
                return Ok(());
            }
            *at += 1;
            self.done += 1;
        }

        // Free the written part of the view. The view of a snapshot that is being installed is shared, and can't
        // release anything.
        if let (Some(id), Some(view)) = (last_written, Arc::get_mut(&mut self.view)) {
            view.release(id);
        }
        Ok(())
    }

    /// Releases the rest of the view, once all changes are written.
    fn end_puts(&mut self) {
        if let Some(view) = Arc::get_mut(&mut self.view) {
            view.release(u128::MAX);
        }

        let Stage::Put { writer, changes, .. } = std::mem::replace(&mut self.stage, Stage::Done) else { return };
        self.stage = Stage::Commit { writer, changes };
    }

    /// Makes the checkpoint take effect, and lets the log be purged up to it.
    fn commit(&mut self) -> Result<(), CheckpointError> {
        let Stage::Commit { writer, changes } = std::mem::replace(&mut self.stage, Stage::Done) else { return Ok(()) };
        assert!(
            writer.is_full_checkpoint() == changes.full,
            "invariant: the store drops the last checkpoint exactly if all chunks are written"
        );

        // The files to which the chunks refer must be durable before the manifest is. They may free space only
        // afterwards.
        let files = self.view.files();
        if let Some(files) = files {
            files.sync().map_err(|error| CheckpointError::Disk(error.to_string()))?;
        }
        writer.commit_only(&self.manifest)?;
        if let Some(files) = files {
            files.end(changes.full);
        }

        // On a nearly full disk, ask the store whether a rewrite would free space even if no chunk changes. The
        // arguments 0 and 1 are the changed chunks and all chunks.
        let checkpoints = self.checkpoints.clone();
        let may_shrink = self.loan.is_some() && !changes.full;
        let wants_rewrite = may_shrink && checkpoints.store.should_be_full(checkpoints.group, 0, 1);
        checkpoints.wants_rewrite.store(wants_rewrite, SeqCst);

        changes.apply(&mut self.contents);
        self.contents.meta = Some(self.applied.meta());
        self.contents.revision = self.revision;

        // Copy the position before `durable` allows a purge. A start can use the copy only if the log still continues
        // it.
        if let Some(last) = &self.applied.last {
            checkpoints.save_position(&self.applied);
            checkpoints.durable.raise(last.index());
            checkpoints.counters.emit(Event::Checkpoint { index: last.index(), writes: self.view.writes() });
        }
        checkpoints.written.notify_waiters();

        self.enter("remove replaced rows", Stage::Sweep, checkpoints.store.replaced_rows(checkpoints.group) as u64);
        Ok(())
    }

    /// Removes some of the replaced rows.
    fn sweep(&mut self) {
        let rows = (self.step_bytes() / REMOVAL_COST_BYTES).max(1);
        self.done += rows as u64;

        let has_more = self.checkpoints.store.sweep(self.checkpoints.group, rows);
        if !has_more {
            let left = self.checkpoints.store.replaced_bytes() / DISCARD_BYTES;
            self.enter("discard the replaced store", Stage::Discard, left);
        }
    }

    /// Deletes a piece of the replaced store, and ends the job after the last one.
    fn discard(&mut self) {
        self.done += 1;
        let has_more = self.checkpoints.store.discard(DISCARD_BYTES);
        if has_more {
            return;
        }

        // As long as sled is open, it keeps in memory what it has read and written.
        self.checkpoints.store.suspend();

        // The next start needs disk space in proportion to the store, so the reserve follows its size.
        if let Some(reserve) = &self.checkpoints.reserve {
            reserve.cover_store(self.checkpoints.store.disk_bytes());
        }
        if let Some(loan) = self.loan.take() {
            loan.repay();
        }
        self.stage = Stage::Done;
    }
}

/// Prepares the first [`READ_AHEAD_CHUNKS`] of `puts` together, for a state that is partly on disk. The application
/// writes their data to its own files, if the checkpoint refers to these, and otherwise reads the data ahead.
fn prepare_paged_chunks(view: &dyn View, puts: &[(u128, u64)]) -> Result<(), CheckpointError> {
    let next = Vec::from_iter(puts.iter().take(READ_AHEAD_CHUNKS).map(|(id, _)| *id));
    let Some(files) = view.files() else {
        view.read_ahead(&next);
        return Ok(());
    };

    // The files do not report how much space is free, so the error says 0 bytes.
    let had_room = files.write(&next);
    if had_room { Ok(()) } else { Err(CheckpointError::NoRoom(0)) }
}
