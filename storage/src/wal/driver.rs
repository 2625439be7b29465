//! The writer of the log, as a plain struct. It takes operations, writes them as one batch, syncs, and runs callbacks.
//! It also switches to the next segment and reuses old ones. In a server a thread drives it; in the simulator, a task.
//!
//! The first failed write or sync ends the log, because after a failed sync the content of the disk is unknown. That
//! includes the segment file prepared in advance. Only a full disk is retried.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use bytes::Bytes;

use super::background::Work as _;
use super::format::{BATCH_HEADER_BYTES, BLOCK_BYTES, BatchBuilder, BatchNumbers, Kind, RECORD_HEADER_BYTES, blocks};
use super::payload::Payload;
use super::segment::{Job, Maker, Segment};
use super::state::{Action, Marks, Op};
use super::sync::{self, SYNC_EVERY, SYNC_TIMEOUT, SyncNeed, SyncPolicy, Syncer, Unanswered};
use super::{Shared, WalError};
use crate::disk::is_no_space;

/// A segment at or above the base.
pub(super) struct Live {
    pub(super) segment: Arc<Segment>,
    /// Number of live entries in it.
    pub(super) entries: u64,
    /// Bytes used by batches.
    pub(super) used: u64,
}

/// Entries that were removed before they were written. They count as live until the removal is written too.
struct Orphans {
    segment: u64,
    entries: u64,
    /// The removal has an operation number below this one.
    before_op: u64,
}

/// The position after recovery: the next batch goes to `end` of the newest live segment.
pub(super) struct Position {
    pub(super) live: BTreeMap<u64, Live>,
    pub(super) active: Arc<Segment>,
    pub(super) end: u64,
    pub(super) next: Option<Arc<Segment>>,
    pub(super) free: VecDeque<Arc<Segment>>,
    pub(super) marks: BTreeMap<u64, Marks>,
    pub(super) number: u64,
    pub(super) base: u64,
    pub(super) chain: u32,
}

/// The log's writer, for callers that drive it themselves (see [`Wal::open_manual`](super::Wal::open_manual)).
pub struct WalDriver {
    shared: Arc<Shared>,
    builder: BatchBuilder,
    maker: Maker,
    syncer: Syncer,
    at: Position,
    /// Every batch up to this number is durable.
    synced: u64,
    /// The active segment has unsynced bytes.
    dirty: bool,
    /// Since when written entries wait for a sync.
    unsynced_since: Option<Instant>,
    /// The last batch with entries that the policy has exempted from the sync.
    last_exempt: u64,
    /// The last batch with entries that need a sync [soon](SyncNeed::Soon).
    last_soon: u64,
    /// When the log last got entries that do not wait for a sync.
    deferred_at: Option<Instant>,
    unanswered: Unanswered,
    /// The queued operations do not fit on the disk.
    out_of_room: bool,
    /// A later batch records that everything before it was synced.
    sealed: bool,
    orphans: VecDeque<Orphans>,
    /// When a segment last became free.
    freed_at: Instant,
}

/// Size of all records of a batch.
fn body_bytes(ops: &[Op]) -> usize {
    let records = ops.iter().map(|op| match &op.what {
        Action::Append(entries, _) => (entries.len(), entries.iter().map(|(_, entry)| entry.len()).sum()),
        Action::Copy(entries) => (entries.len(), entries.iter().map(|(_, entry)| entry.len()).sum()),
        Action::Truncate { .. } | Action::UseCopies { .. } => (1, 0),
        Action::Sync => (0, 0),
        Action::Vote(bytes) | Action::Committed(bytes) | Action::Purge { mark: bytes, .. } => (1, bytes.len()),
    });
    records.map(|(count, bytes): (usize, usize)| count * RECORD_HEADER_BYTES + bytes).sum()
}

/// Size of the records that repeat a group's marks.
fn marks_bytes(marks: &Marks) -> usize {
    let marks = [&marks.vote, &marks.committed, &marks.purged.as_ref().map(|(_, mark)| mark.clone())];
    marks.into_iter().flatten().map(|mark| RECORD_HEADER_BYTES + mark.len()).sum()
}

/// For each operation of a batch, the segment offsets of its entries.
type Offsets = Vec<Vec<u32>>;

impl WalDriver {
    pub(super) fn new(shared: Arc<Shared>, maker: Maker, syncer: Syncer, at: Position) -> Self {
        let mut driver = Self {
            builder: BatchBuilder::new(shared.salt),
            shared,
            maker,
            syncer,
            synced: at.number,
            at,
            dirty: false,
            unsynced_since: None,
            last_exempt: 0,
            last_soon: 0,
            deferred_at: None,
            unanswered: Unanswered::default(),
            out_of_room: false,
            sealed: true,
            orphans: VecDeque::new(),
            freed_at: Instant::now(),
        };
        driver.shared.ahead.offer(driver.at.next.clone());
        if let Err(error) = driver.prepare() {
            driver.end(error);
        }
        driver.count();
        driver
    }

    /// Writes the queued operations as one batch, syncs it if necessary, and runs the callbacks. Returns false if no
    /// queued operation is urgent, or if the disk has no room for them: then they stay queued. Errors go to the
    /// callbacks and end the log.
    pub fn run_once(&mut self) -> bool {
        if !self.unanswered.is_empty() {
            self.sync_acknowledged(false);
        }
        let ops = {
            let mut state = self.shared.state.lock();
            if state.urgent == 0 || state.failed.is_some() {
                return false;
            }
            state.take(self.shared.config.batch_bytes)
        };
        self.shared.steps.fetch_add(1, Relaxed);
        let is_written = self.write_if_there_is_room(ops);
        self.shared.steps.fetch_add(1, Relaxed);
        is_written
    }

    fn write_if_there_is_room(&mut self, ops: Vec<Op>) -> bool {
        let room = self.has_room_for(&ops);
        self.out_of_room = matches!(room, Ok(false));
        if !matches!(room, Ok(true)) {
            self.shared.state.lock().put_back(ops);
            return self.unless_failed(room);
        }
        self.shared.room.notify_all();
        self.write_ops(ops, true);
        self.sync_acknowledged(false);
        true
    }

    /// Writes the marks that are still queued, and with them the proof that everything before was synced. Call it after
    /// [`WalConfig::idle_after`](super::WalConfig::idle_after) without work.
    pub fn idle(&mut self) {
        // Sync first: after a failure here nothing may be written, least of all that proof.
        self.sync_acknowledged(true);
        self.shared.margin.update(0);
        // A log with pauses has the time to create its segments, so it need not hold disk space for them.
        let are_spares_old = self.freed_at.elapsed() >= self.shared.config.keep_spares;
        if (are_spares_old || self.shared.margin.is_reached()) && self.at.next.is_some() && !self.at.free.is_empty() {
            self.drop_excess(0);
            self.count();
        }
        let mut state = self.shared.state.lock();
        if state.failed.is_some() {
            return;
        }
        let ops = state.take(self.shared.config.batch_bytes);
        drop(state);
        if ops.is_empty() && (self.sealed || self.has_unsynced_entries()) {
            let polled = self.poll_maker(false).map(|()| true);
            self.unless_failed(polled);
            return;
        }
        let room = self.has_room_for(&ops);
        if matches!(room, Ok(true)) {
            let sync = ops.iter().any(Op::is_urgent);
            self.write_ops(ops, sync);
            if !self.unanswered.is_empty() {
                self.sync_acknowledged(false);
            }
        } else {
            self.shared.state.lock().put_back(ops);
            self.unless_failed(room);
        }
    }

    /// Returns the outcome; ends the log and returns false on an error.
    fn unless_failed(&mut self, outcome: Result<bool, WalError>) -> bool {
        outcome.unwrap_or_else(|error| {
            self.end(error);
            false
        })
    }

    /// Ends the log and fails all queued operations.
    fn end(&mut self, error: WalError) {
        self.fail(error);
        self.shared.fail_queue();
    }

    /// Ends the log and fails the operations that wait for a sync. Returns the error for all later callers.
    fn fail(&mut self, error: WalError) -> WalError {
        let error = self.shared.fail(error);
        self.unanswered.fail(&error);
        self.shared.has_unanswered.store(false, Relaxed);
        error
    }

    /// Writes and syncs all queued operations, and the proof that they were synced. Call it after
    /// [`Wal::close`](super::Wal::close).
    pub fn close(&mut self) {
        while self.run_once() {}
        self.idle();
        if self.shared.state.lock().failed.is_some() || self.at.number == 0 {
            return;
        }
        // Sync even what needs no sync, and record it: after an orderly stop recovery can then tell any damage from a
        // torn write.
        let synced = if self.dirty { self.sync() } else { Ok(()) };
        let room = synced.and_then(|()| self.has_room_for(&[]));
        if self.unless_failed(room) {
            self.write_ops(Vec::new(), true);
        }
    }

    /// True if the disk has no room for the queued operations.
    pub(super) fn is_out_of_room(&self) -> bool {
        self.out_of_room
    }

    /// True if [`WalDriver::idle`] has nothing to do.
    pub(super) fn is_idle(&self) -> bool {
        let has_no_jobs = self.syncer.busy_since().is_none() && self.shared.ahead.expire();
        // Nothing signals that a disk has room again.
        let has_room = self.at.next.is_some() && !self.shared.margin.is_reached();
        self.is_sealed() && has_room && self.at.free.is_empty() && has_no_jobs
    }

    /// True if `idle` has nothing to write; the next segment may still be missing.
    pub(super) fn is_sealed(&self) -> bool {
        self.sealed && !self.has_unsynced_entries()
    }

    /// True if written entries wait for a sync.
    fn has_unsynced_entries(&self) -> bool {
        let is_sync_promised = || {
            self.shared.policy.get() != SyncPolicy::Never || self.last_soon > self.synced || !self.unanswered.is_empty()
        };
        self.unsynced_since.is_some() && is_sync_promised()
    }

    /// Starts or completes the syncs that acknowledged entries wait for.
    fn sync_acknowledged(&mut self, idle: bool) {
        if self.unsynced_since.is_none() && self.syncer.busy_since().is_none() {
            return;
        }
        if let Err(error) = self.try_sync_acknowledged(idle) {
            self.end(error);
        }
        self.count();
    }

    fn try_sync_acknowledged(&mut self, idle: bool) -> Result<(), WalError> {
        self.take_synced(false)?;
        if !self.has_unsynced_entries() || self.shared.state.lock().failed.is_some() {
            return Ok(());
        }
        if let Some(begun) = self.syncer.busy_since() {
            if begun.elapsed() >= SYNC_TIMEOUT {
                // Wait for the slow sync, so that a power cut cannot lose more entries.
                self.shared.counters.delayed_syncs.fetch_add(1, Relaxed);
                self.take_synced(true)?;
            }
            return Ok(());
        }
        if self.shared.policy.get() == SyncPolicy::Always && self.last_exempt > self.synced {
            // The policy has just changed from a looser one.
            return self.sync();
        }
        let is_due = || self.unsynced_since.is_some_and(|since| since.elapsed() >= SYNC_EVERY);
        if idle || !self.unanswered.is_empty() || is_due() {
            self.syncer.start(sync::Job::new(Arc::clone(&self.at.active), self.at.number));
            self.take_synced(false)?;
        }
        Ok(())
    }

    /// Records a completed background sync. With `wait`, waits for the current one.
    fn take_synced(&mut self, wait: bool) -> Result<(), WalError> {
        let Some(synced) = self.syncer.take(wait) else { return Ok(()) };
        if let Err(error) = synced.result {
            self.shared.counters.sync_failures.fetch_add(1, Relaxed);
            return Err(WalError::io("sync", &synced.segment.path, error));
        }
        self.shared.counters.synced(synced.took);
        self.synced = self.synced.max(synced.number);
        self.dirty &= self.at.number > self.synced;
        // Entries written since it began wait for the next sync.
        self.unsynced_since = self.unsynced_since.filter(|_| self.dirty).map(|since| since.max(synced.begun));
        self.answer_synced();
        Ok(())
    }

    /// Runs the callbacks whose sync has ended.
    fn answer_synced(&mut self) {
        if self.unanswered.is_empty() {
            return;
        }
        self.count_unsynced_batches();
        self.unanswered.answer(self.synced);
        self.shared.has_unanswered.store(!self.unanswered.is_empty(), Relaxed);
    }

    /// Whether this thread syncs a batch of these operations. Otherwise the entries that need a sync wait for one in
    /// the background.
    fn syncs_inline(&mut self, ops: &[Op], policy: SyncPolicy) -> bool {
        let needs = || ops.iter().filter_map(Op::sync_need).map(|need| need.under(policy));
        if needs().any(|need| need != SyncNeed::Now) {
            self.deferred_at = Some(Instant::now());
        }
        if ops.is_empty() || ops.iter().any(Op::needs_sync) {
            return true;
        }

        // A sync on this thread is faster, but it would delay the entries that need none.
        self.deferred_at.take_if(|at| at.elapsed() >= SYNC_EVERY);
        self.deferred_at.is_none() && (policy == SyncPolicy::Always || needs().next().is_some())
    }

    fn write_ops(&mut self, mut ops: Vec<Op>, sync: bool) {
        let policy = self.shared.policy.get();
        let sync = sync && self.syncs_inline(&ops, policy);
        let last_op = ops.last().map_or(0, |op| op.id);
        let outcome = self.write_batch(&mut ops, sync).map_err(|error| self.fail(error));

        assert!(
            !self.dirty || outcome.is_err() || !ops.iter().any(Op::needs_sync),
            "invariant: an operation other than an append is synced before it is acknowledged"
        );

        // Update the counters before the callbacks: a caller may read them at once.
        self.count_unsynced_batches();
        for op in &mut ops {
            let awaited = if self.dirty && outcome.is_ok() { self.note_unsynced(op, policy) } else { None };
            match (op.done.take(), awaited) {
                (Some(done), Some(batch)) => {
                    self.unanswered.push(op.group, batch, done);
                    self.shared.has_unanswered.store(true, Relaxed);
                }
                (Some(done), None) => done(outcome.clone().map_err(io::Error::from)),
                (None, _) => {}
            }
        }
        let after = if sync && outcome.is_ok() { self.reclaim(last_op) } else { Ok(()) };
        if let Err(error) = outcome.and(after).and_then(|()| self.poll_maker(false)) {
            self.end(error);
        }
        self.count();
    }

    /// Records that an operation of the last batch is not synced. Returns the batch for whose sync its callback waits.
    fn note_unsynced(&mut self, op: &Op, policy: SyncPolicy) -> Option<u64> {
        match op.sync_need()?.under(policy) {
            SyncNeed::Now => return Some(self.at.number),
            SyncNeed::Soon => self.last_soon = self.at.number,
            SyncNeed::Policy => self.last_exempt = self.at.number,
        }
        // The callbacks of a group keep their order.
        self.unanswered.awaited_by(op.group)
    }

    /// Writes one batch with one write and, with `sync`, one sync.
    fn write_batch(&mut self, ops: &mut [Op], sync: bool) -> Result<(), WalError> {
        let has_tail = self.shared.ahead.take_for(ops);
        if has_tail {
            assert!(self.at.next.is_some(), "invariant: data that was written ahead lies in the prepared segment");
            self.switch_segment(body_bytes(ops))?;
        } else {
            self.make_room(body_bytes(ops))?;
            ops.iter_mut().for_each(Op::join_short_entries);
        }
        self.builder.begin(self.at.active.seq);
        let start = self.at.end;
        let offsets: Offsets = ops.iter().map(|op| self.push(op, start)).collect();
        self.write_built(sync, has_tail)?;
        if !sync && ops.iter().any(Op::is_urgent) {
            self.unsynced_since.get_or_insert_with(Instant::now);
        }
        self.sealed = ops.is_empty() || ops.iter().all(|op| !op.is_urgent());
        self.shared.counters.wrote(self.at.end - start, ops.len() as u64);
        self.note(ops, &offsets);
        self.shared.margin.update(self.at.end - start);
        Ok(())
    }

    /// Encodes one operation. Returns the segment offsets of its entries.
    fn push(&mut self, op: &Op, start: u64) -> Vec<u32> {
        let group = op.group;
        let marks = self.at.marks.entry(group).or_default();
        match &op.what {
            Action::Append(entries, _) => {
                let place = |(index, entry): &(u64, Payload)| {
                    start as u32
                        + self.builder.push_pieces(Kind::Entry, group, *index, &entry.head, entry.tail.as_deref())
                };
                return entries.iter().map(place).collect();
            }
            Action::Copy(entries) => {
                let place =
                    |(index, entry): &(u64, Bytes)| start as u32 + self.builder.push(Kind::Copy, group, *index, entry);
                return entries.iter().map(place).collect();
            }
            Action::UseCopies { first, .. } => self.builder.push(Kind::UseCopies, group, *first, &[]),
            Action::Truncate { from, .. } => self.builder.push(Kind::Truncate, group, *from, &[]),
            Action::Sync => return Vec::new(),
            Action::Vote(vote) => {
                marks.vote = Some(vote.clone());
                self.builder.push(Kind::Vote, group, 0, vote)
            }
            Action::Committed(committed) => {
                marks.committed = Some(committed.clone());
                self.builder.push(Kind::Committed, group, 0, committed)
            }
            Action::Purge { upto, mark } => {
                let before = marks.purged.as_ref().map(|(before, _)| *before);
                assert!(before <= Some(*upto), "invariant: a purge mark never goes back, as from {before:?} to {upto}");
                marks.purged = Some((*upto, mark.clone()));
                self.builder.push(Kind::Purge, group, *upto, mark)
            }
        };
        Vec::new()
    }

    /// Writes the builder's batch to the end of the active segment. `has_tail`: the data of its only entry is there
    /// already.
    fn write_built(&mut self, sync: bool, has_tail: bool) -> Result<(), WalError> {
        let numbers =
            BatchNumbers { number: self.at.number + 1, synced: self.synced, base: self.at.base, chain: self.at.chain };
        let segment = &self.at.active;
        let crc = self.builder.finish(numbers);
        let mut end = self.at.end;
        let written = self.builder.write(|piece, is_tail| {
            let offset = end;
            end += piece.len() as u64;
            if is_tail && has_tail { Ok(()) } else { segment.file.write_at(piece, offset) }
        });
        written.map_err(|error| WalError::io("write", &segment.path, error))?;
        assert!(
            end <= segment.bytes && end.is_multiple_of(BLOCK_BYTES),
            "invariant: a batch ends with a block of its segment, but it ends at {end} of {} bytes",
            segment.bytes
        );

        self.at.end = end;
        self.at.number += 1;
        self.at.chain = crc;
        self.dirty = true;
        if let Some(live) = self.at.live.get_mut(&segment.seq) {
            live.used = self.at.end;
        }
        if sync { self.sync() } else { Ok(()) }
    }

    fn sync(&mut self) -> Result<(), WalError> {
        // The kernel reports a write-back failure only once: wait for the background sync, so that this one cannot miss
        // its error.
        self.take_synced(true)?;
        let segment = &self.at.active;
        let start = Instant::now();
        if let Err(error) = segment.file.sync_data() {
            self.shared.counters.sync_failures.fetch_add(1, Relaxed);
            return Err(WalError::io("sync", &segment.path, error));
        }
        self.shared.counters.synced(start.elapsed());
        self.synced = self.at.number;
        self.dirty = false;
        self.unsynced_since = None;
        self.answer_synced();
        Ok(())
    }

    /// Records the positions of the written entries.
    fn note(&mut self, ops: &[Op], offsets: &Offsets) {
        let seq = self.at.active.seq;
        let mut entries = 0;
        let mut state = self.shared.state.lock();
        for (op, offsets) in ops.iter().zip(offsets) {
            let orphans = state.located(op, seq, offsets);
            match &op.what {
                Action::Append(..) => entries += offsets.len() as u64,
                // Copies count as entries only from now on.
                Action::UseCopies { counts, .. } => {
                    for (segment, copies) in counts {
                        let live = self.at.live.get_mut(segment).expect("invariant: a copy lies after its entry");
                        live.entries += copies;
                    }
                }
                _ => {}
            }
            if orphans > 0 {
                self.orphans.push_back(Orphans { segment: seq, entries: orphans, before_op: state.next_op });
            }
        }
        state.trim_cache();
        drop(state);
        self.at.live.get_mut(&seq).expect("invariant: the active segment is live").entries += entries;
        for (segment, entries) in ops.iter().flat_map(|op| &op.releases) {
            self.release(*segment, *entries);
        }
    }

    fn release(&mut self, segment: u64, entries: u64) {
        let live = self.at.live.get_mut(&segment).expect("invariant: a segment is live until its last entry leaves");
        assert!(
            entries <= live.entries,
            "invariant: each entry leaves its segment once, but segment {segment} loses {entries} of {}",
            live.entries
        );
        live.entries -= entries;
    }

    /// Whether the disk has room for a batch of these operations. Nothing is written yet, so a full disk is not a
    /// failure here; any other error is.
    fn has_room_for(&mut self, ops: &[Op]) -> Result<bool, WalError> {
        self.has_room_for_bytes(body_bytes(ops))
    }

    fn has_room_for_bytes(&mut self, body: usize) -> Result<bool, WalError> {
        let need = blocks((BATCH_HEADER_BYTES + body) as u64);
        if self.at.end + need <= self.at.active.bytes {
            return Ok(true);
        }
        self.poll_maker(true)?;
        if self.at.next.is_none() {
            let made = self.job().run();
            self.take_made(made)?;
        }
        let Some(next) = &self.at.next else { return Ok(false) };
        if BLOCK_BYTES + need <= next.bytes {
            return Ok(true);
        }
        match next.file.allocate(BLOCK_BYTES + need) {
            Ok(()) => Ok(true),
            Err(error) if is_no_space(&error) => {
                self.shared.no_room.store(true, Relaxed);
                Ok(false)
            }
            Err(error) => Err(WalError::io("allocate", &next.path, error)),
        }
    }

    /// Ensures that `body` bytes of records fit into the active segment, or switches to the next one.
    fn make_room(&mut self, body: usize) -> Result<(), WalError> {
        let need = blocks((BATCH_HEADER_BYTES + body) as u64);
        if self.at.end + need <= self.at.active.bytes {
            return Ok(());
        }
        self.switch_segment(body)
    }

    fn switch_segment(&mut self, body: usize) -> Result<(), WalError> {
        let need = blocks((BATCH_HEADER_BYTES + body) as u64);
        if self.dirty {
            // A later sync of the next file would not cover this one.
            self.sync()?;
        }
        self.poll_maker(true)?;
        self.shared.ahead.offer(None);
        if let Some(error) = self.shared.state.lock().failed.clone() {
            return Err(error);
        }
        let mut next = match self.at.next.take() {
            Some(next) => next,
            // The last attempt found no room.
            None => Arc::new(self.job().run()?),
        };
        if BLOCK_BYTES + need > next.bytes {
            let bytes = BLOCK_BYTES + need;
            next.file.allocate(bytes).map_err(|error| WalError::io("allocate", &next.path, error))?;
            let Segment { seq, path, file, .. } = &*next;
            next = Arc::new(Segment { seq: *seq, path: path.clone(), file: Arc::clone(file), bytes });
        }
        self.at.live.insert(next.seq, Live { segment: Arc::clone(&next), entries: 0, used: BLOCK_BYTES });
        self.shared.state.lock().segments.insert(next.seq, Arc::clone(&next));
        self.at.active = next;
        self.at.end = BLOCK_BYTES;
        self.prepare()
    }

    fn job(&mut self) -> Job {
        let config = &self.shared.config;
        // A segment that a reader still holds is left for later.
        let usable = |free: &Arc<Segment>| Arc::strong_count(free) == 1 && free.bytes == config.segment_bytes;
        let reuse = match self.at.free.front() {
            Some(free) if usable(free) => self.at.free.pop_front(),
            _ => None,
        };
        if let Some(reused) = &reuse {
            self.assert_is_obsolete(reused);
            self.shared.counters.recycled.fetch_add(1, Relaxed);
        }
        Job {
            disk: Arc::clone(&self.shared.disk),
            dir: self.shared.dir.clone(),
            seq: self.at.active.seq + 1,
            salt: self.shared.salt,
            bytes: config.segment_bytes,
            reuse,
        }
    }

    /// Call this before a segment is overwritten or removed.
    fn assert_is_obsolete(&self, segment: &Segment) {
        let base = self.at.base;
        assert!(segment.seq < base, "invariant: a free segment ({}) lies below the base ({base})", segment.seq);
    }

    /// Starts to prepare the segment after the active one, so that no batch has to wait for it.
    fn prepare(&mut self) -> Result<(), WalError> {
        if self.at.next.is_some() {
            return Ok(());
        }
        let job = self.job();
        self.maker.start(job);
        self.poll_maker(false)
    }

    /// Takes the prepared segment. Lack of room is only recorded and retried, because nothing was acknowledged in that
    /// segment.
    fn poll_maker(&mut self, wait: bool) -> Result<(), WalError> {
        match self.maker.take(wait) {
            Some(made) => self.take_made(made),
            None => {
                let again = self.at.next.is_none() && !wait && self.shared.no_room.load(Relaxed);
                if again && self.maker.busy_since().is_none() {
                    let job = self.job();
                    self.maker.start(job);
                }
                Ok(())
            }
        }
    }

    fn take_made(&mut self, made: Result<Segment, WalError>) -> Result<(), WalError> {
        match made {
            Ok(segment) => {
                assert!(
                    self.at.next.is_none() && segment.seq == self.at.active.seq + 1,
                    "invariant: the only prepared segment ({}) follows the active one ({})",
                    segment.seq,
                    self.at.active.seq
                );
                self.at.next = Some(Arc::new(segment));
                self.shared.ahead.offer(self.at.next.clone());
                if self.shared.no_room.swap(false, Relaxed) {
                    tracing::warn!("the disk has free space for the log again: accepting writes");
                }
                Ok(())
            }
            Err(error) if error.is_no_space() => {
                if !self.shared.no_room.swap(true, Relaxed) {
                    tracing::error!(%error, "the disk is too full for the log: rejecting writes until there is free space");
                }
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Frees the oldest segments without live entries. First it makes their live marks (votes and the like) durable
    /// again at the end of the log, together with the new base. Then they may be overwritten.
    fn reclaim(&mut self, last_op: u64) -> Result<(), WalError> {
        assert!(!self.dirty, "invariant: the removal of entries is durable before their segments are freed");

        while self.orphans.front().is_some_and(|orphans| orphans.before_op <= last_op + 1) {
            if let Some(orphans) = self.orphans.pop_front() {
                self.release(orphans.segment, orphans.entries);
            }
        }
        let active = self.at.active.seq;
        let needed = self.at.live.iter().find(|(seq, live)| **seq >= active || live.entries > 0);
        let base = needed.map_or(active, |(seq, _)| *seq);
        let marks = self.at.marks.values().map(marks_bytes).sum();
        if base <= self.at.base || !self.has_room_for_bytes(marks)? {
            return Ok(());
        }

        let oldest = self.shared.state.lock().oldest_segment_in_use();
        assert!(
            oldest.is_none_or(|oldest| oldest >= base),
            "invariant: no entry lies below the base ({base}), but one is in segment {oldest:?}"
        );
        if cfg!(debug_assertions) {
            self.shared.state.lock().check_invariants();
        }

        self.carry_over(base, marks)?;
        let mut state = self.shared.state.lock();
        while let Some(oldest) = self.at.live.first_entry().filter(|oldest| *oldest.key() < base) {
            let live = oldest.remove();
            state.segments.remove(&live.segment.seq);
            self.at.free.push_back(live.segment);
        }
        drop(state);
        self.freed_at = Instant::now();
        // A full disk needs the space, except that of the next segment.
        let spares = match self.shared.margin.is_reached() {
            true => usize::from(self.at.next.is_none()),
            false => self.shared.config.spare_segments,
        };
        self.drop_excess(spares);
        Ok(())
    }

    fn carry_over(&mut self, base: u64, marks: usize) -> Result<(), WalError> {
        self.make_room(marks)?;
        self.builder.begin(self.at.active.seq);
        for (group, marks) in &self.at.marks {
            if let Some(vote) = &marks.vote {
                self.builder.push(Kind::Vote, *group, 0, vote);
            }
            if let Some(committed) = &marks.committed {
                self.builder.push(Kind::Committed, *group, 0, committed);
            }
            if let Some((upto, mark)) = &marks.purged {
                self.builder.push(Kind::Purge, *group, *upto, mark);
            }
        }
        self.at.base = base;
        self.sealed = false;
        self.write_built(true, false)
    }

    /// Removes all but `keep` free segments. After a power cut their names may reappear, but they are below the base.
    fn drop_excess(&mut self, keep: usize) {
        let config = &self.shared.config;
        let odd = |free: &Segment| free.bytes != config.segment_bytes;
        while self.at.free.len() > keep || self.at.free.front().is_some_and(|free| odd(free)) {
            let Some(free) = self.at.free.pop_front() else { return };
            self.assert_is_obsolete(&free);
            if let Err(error) = self.shared.disk.remove(&free.path) {
                tracing::warn!(%error, path = %free.path.display(), "cannot delete an old log segment");
            }
        }
    }

    fn count_unsynced_batches(&self) {
        let unsynced = if self.unsynced_since.is_some() { self.at.number - self.synced } else { 0 };
        self.shared.counters.unsynced_batches.store(unsynced, Relaxed);
    }

    fn count(&self) {
        let at = &self.at;
        let counters = &self.shared.counters;
        let left = at.active.bytes.saturating_sub(at.end);
        self.shared.left_bytes.store(left, Relaxed);
        self.shared.nearly_full.store(at.next.is_none() && left < at.active.bytes / 4, Relaxed);
        self.count_unsynced_batches();
        counters.live_segments.store(at.live.len() as u64, Relaxed);
        counters.spare_segments.store((at.free.len() + usize::from(at.next.is_some())) as u64, Relaxed);
        counters.live_bytes.store(at.live.values().map(|live| live.used).sum(), Relaxed);
        let live = at.live.values().map(|live| live.segment.bytes);
        let spare = at.free.iter().chain(&at.next).map(|segment| segment.bytes);
        counters.disk_bytes.store(live.chain(spare).sum(), Relaxed);
    }
}

impl Drop for WalDriver {
    /// No write may outlive the log, whose directory may be opened again.
    fn drop(&mut self) {
        self.shared.ahead.offer(None);
    }
}
