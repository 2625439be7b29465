//! openraft's state machine: applies entries, takes snapshots, and recovers from the last checkpoint.
//!
//! openraft's snapshots are our checkpoints (see `checkpoint.rs`). A member that lags gets a fresh view of the state,
//! never a file.
//!
//! An entry that can't be applied stops the member, with the reason. A damaged state is replaced instead (`damage.rs`).

mod damage;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use parking_lot::Mutex;
use quorate_storage::checkpoint::CheckpointError;

use crate::api::{ApplyError, BoxFuture, MemoryLimit, Residency, StateMachine, View, can_hold};
use crate::codec::manifest::decode_manifest;
use crate::codec::system::{SystemCommand, SystemState};
use crate::codec::wire::Malformed;
use crate::config::LoadProgress;
use crate::consensus::checkpoint::{Applied, Builder, Checkpoints, Contents, Job, corrupt, store_turn};
use crate::consensus::digests::{DigestAt, Digests};
use crate::consensus::health::Health;
use crate::consensus::log_store::LogStore;
use crate::consensus::panics::Panics;
use crate::consensus::staged::{Loaded, StagedSnapshot};
use crate::integrity::{Integrity, TOO_LARGE};
use crate::runtime::{self, Instant};
use crate::signal::Signal;
use crate::skips::Skips;
use crate::types::{Data, Entry, GroupId, LogId, Payload, Replies, SnapshotMeta, StoredMembership, TypeConfig};

/// The pause before a snapshot that waits for room on the disk is tried again.
const ROOM_EVERY: Duration = Duration::from_secs(1);
/// How often an entry that waits for data checks whether its group still runs.
const STOP_EVERY: Duration = Duration::from_millis(100);
/// Approximate size of an entry in the log in addition to its payload.
const ENTRY_HEAD_BYTES: u64 = 64;
/// Minimum time between two log lines about the progress of loading.
const LOG_EVERY: Duration = Duration::from_secs(2);

/// How long short entries are applied without a break, in which heartbeats can be sent and answered.
const LONGEST_TURN: Duration = Duration::from_millis(5);

/// The handle on openraft's core.
pub(crate) type RaftHandle = openraft::Raft<TypeConfig, StateMachineAdapter>;
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// The contents of a snapshot. The default has none: openraft often asks only for the position.
#[derive(Default)]
pub(crate) struct SnapshotData {
    pub(crate) view: Option<Arc<dyn View>>,
    /// Takes the place of the view.
    staged: Option<StagedSnapshot>,
    pub(crate) system: SystemState,
    /// Its size, if it came from another member.
    received_bytes: Option<u64>,
}

impl SnapshotData {
    pub(crate) fn received(view: Arc<dyn View>, system: SystemState, bytes: u64) -> Self {
        Self { view: Some(view), staged: None, system, received_bytes: Some(bytes) }
    }

    pub(super) fn staged(staged: StagedSnapshot, system: SystemState, bytes: u64) -> Self {
        Self { view: None, staged: Some(staged), system, received_bytes: Some(bytes) }
    }
}

/// The state machine of one group; clones share it.
#[derive(Clone)]
pub(crate) struct StateMachineAdapter {
    shared: Arc<Shared>,
    /// Has the data of the entries that openraft applies.
    log: Option<LogStore>,
}

struct Shared {
    machine: Arc<dyn StateMachine>,
    checkpoints: Arc<Checkpoints>,
    applied: Mutex<Applied>,
    replay: OnceLock<Replay>,
    /// Set when openraft has started and the log is replayed. Damage is reported here.
    health: OnceLock<Arc<Health>>,
    /// Reject an entry that does not follow the one before it. Off only for openraft's test suite, which leaves gaps.
    strict: AtomicBool,
    is_deleted: AtomicBool,
    has_deferred: AtomicBool,
    /// The state machine has dropped a damaged state, and has got no other one yet.
    is_stateless: AtomicBool,
    /// Counts changes of the system state and of the membership.
    version: AtomicU64,
    /// The last entry of the state machine that was handed to it. Reads may see its effects before it counts as applied.
    begun: AtomicU64,
    /// Signals a change of the last applied entry.
    advanced: Signal,
    digests: Arc<Digests>,
    panics: Panics,
    skips: OnceLock<Arc<Skips>>,
}

/// Why an entry is applied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    /// It follows the last applied entry.
    Next,
    /// It follows that entry, and its proposer waits for the replies.
    Awaited,
    /// It was passed over while the state was damaged, so the position includes it already.
    Missed,
}

/// The progress of replaying the log.
struct Replay {
    progress: Arc<LoadProgress>,
    bytes: u64,
    done: AtomicU64,
}

impl Replay {
    /// Counts applied entries. Uncommitted entries follow later and count as done at the end.
    fn applied(&self, bytes: u64) {
        let done = self.done.load(Relaxed);
        let more = bytes.min(self.bytes - done);
        self.done.store(done + more, Relaxed);
        self.progress.loaded.fetch_add(more, SeqCst);
    }
}

/// Data of another version is not damage: nothing may be rebuilt or set aside because of it.
fn unreadable(error: impl std::fmt::Display, of_other_version: bool) -> io::Error {
    let kind = if of_other_version { io::ErrorKind::Unsupported } else { io::ErrorKind::InvalidData };
    io::Error::new(kind, error.to_string())
}

/// A disk error is not damage either.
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
    total: u64,
    progress: &'p LoadProgress,
    begun: Instant,
    logged: Instant,
}

impl<'p> LoadReporter<'p> {
    fn new(group: GroupId, total: u64, progress: &'p LoadProgress) -> Self {
        progress.total.fetch_add(total, SeqCst);
        let now = Instant::now();
        Self { group, total, progress, begun: now, logged: now }
    }

    fn loaded(&mut self, bytes: u64) {
        let loaded = self.progress.loaded.fetch_add(bytes, SeqCst) + bytes;
        if self.logged.elapsed() >= LOG_EVERY {
            self.logged = Instant::now();
            let percent = (loaded * 100).checked_div(self.total).unwrap_or(100);
            tracing::info!(group = self.group, percent, loaded, total = self.total, "loading the checkpoint");
        }
    }

    fn done(self) {
        let took_ms = self.begun.elapsed().as_millis() as u64;
        tracing::info!(group = self.group, bytes = self.total, took_ms, "checkpoint loaded and verified");
    }
}

impl StateMachineAdapter {
    /// Loads the last checkpoint into the state machine. Blocks.
    pub(crate) fn recover(
        machine: Arc<dyn StateMachine>,
        checkpoints: Checkpoints,
        progress: &LoadProgress,
        panics: Panics,
    ) -> io::Result<Self> {
        let applied = Self::load(&*machine, &checkpoints, progress)?;
        Ok(Self::new(machine, checkpoints, applied, panics))
    }

    /// Installs the last checkpoint, and returns its position. Blocks.
    pub(super) fn load(
        machine: &dyn StateMachine,
        checkpoints: &Checkpoints,
        progress: &LoadProgress,
    ) -> io::Result<Applied> {
        if checkpoints.store.is_damaged() {
            return Err(corrupt("its store is corrupt"));
        }

        let mut applied = Applied::default();
        let (group, store) = (checkpoints.group, &checkpoints.store);
        if let Some(loaded) = store.load(group).map_err(unreadable_checkpoint)? {
            let manifest = decode_manifest(loaded.manifest);
            let (meta, system, header) =
                manifest.map_err(|e| unreadable(&e, matches!(e, Malformed::Version { .. })))?;
            let mut restore = machine.restore(&header, true).map_err(|e| unreadable(&e, e.of_other_version))?;
            let mut reporter = LoadReporter::new(group, loaded.bytes, progress);
            let mut loaded_bytes = 0;
            for chunk in loaded.chunks {
                let (id, bytes) = chunk.map_err(unreadable_checkpoint)?;
                restore.add(id, &bytes).map_err(corrupt)?;
                reporter.loaded(bytes.len() as u64);

                loaded_bytes += bytes.len() as u64;
                if checkpoints.is_repairable() && !can_hold(machine, Residency::Loading(loaded_bytes)) {
                    return Err(io::Error::new(io::ErrorKind::OutOfMemory, TOO_LARGE));
                }
            }
            machine.install_at(meta.last_log_id.map_or(0, |id| id.index()), restore.finish().map_err(corrupt)?);
            reporter.done();
            if let Some(last) = &meta.last_log_id {
                checkpoints.durable.raise(last.index());
            }
            applied = Applied { last: meta.last_log_id, membership: meta.last_membership.clone(), system };
            let contents = checkpoints.contents.try_lock();
            *contents.map_err(io::Error::other)? = Contents::of(meta, &*machine.view());
            store.suspend();
        }
        Ok(applied)
    }

    pub(super) fn new(
        machine: Arc<dyn StateMachine>,
        checkpoints: Checkpoints,
        applied: Applied,
        panics: Panics,
    ) -> Self {
        let shared = Shared {
            machine,
            checkpoints: Arc::new(checkpoints),
            applied: Mutex::new(applied),
            replay: OnceLock::new(),
            health: OnceLock::new(),
            strict: AtomicBool::new(true),
            is_deleted: AtomicBool::new(false),
            has_deferred: AtomicBool::new(false),
            is_stateless: AtomicBool::new(false),
            version: AtomicU64::new(1),
            begun: AtomicU64::new(0),
            advanced: Signal::default(),
            digests: Arc::default(),
            panics,
            skips: OnceLock::new(),
        };
        Self { shared: Arc::new(shared), log: None }
    }

    /// Applies all entries after the checkpoint, committed or not. Only for a node that does not run.
    pub(crate) fn replay(&self, entries: impl Iterator<Item = io::Result<Entry>>) -> io::Result<()> {
        for entry in entries {
            let entry = entry?;
            self.apply_at_once(&entry.payload, entry.log_id, Turn::Next)?;
        }
        Ok(())
    }

    /// Reports the entries that are applied from now on.
    pub(crate) fn report_to(&self, skips: Arc<Skips>) {
        let _ = self.shared.skips.set(skips);
    }

    /// A handle for openraft, which applies the entries of this log.
    pub(crate) fn applying(&self, log: LogStore) -> Self {
        Self { shared: self.shared.clone(), log: Some(log) }
    }

    /// Announces that this many bytes of the log are about to be replayed.
    pub(crate) fn begin_replay(&self, bytes: u64, progress: Arc<LoadProgress>) {
        progress.total.fetch_add(bytes, SeqCst);
        let _ = self.shared.replay.set(Replay { progress, bytes, done: AtomicU64::new(0) });
    }

    /// openraft has started and the log is replayed. Damage found from now on is reported to `health`.
    pub(crate) fn go_live(&self, health: Arc<Health>) {
        let _ = self.shared.health.set(health);
        if let Some(replay) = self.shared.replay.get() {
            replay.applied(u64::MAX);
        }
    }

    #[cfg(test)]
    pub(crate) fn allow_gaps(&self) {
        self.shared.strict.store(false, SeqCst);
    }

    pub(crate) fn applied(&self) -> Applied {
        self.shared.applied.lock().clone()
    }

    pub(crate) fn last_applied(&self) -> Option<LogId> {
        self.shared.applied.lock().last
    }

    pub(crate) fn applied_index(&self) -> Option<u64> {
        self.last_applied().as_ref().map(LogId::index)
    }

    /// An index that covers all that a read on this member may have seen.
    pub(crate) fn visible_index(&self) -> u64 {
        self.shared.begun.load(SeqCst).max(self.applied_index().unwrap_or(0))
    }

    pub(crate) async fn until_applied(&self, index: u64) {
        self.shared.advanced.until(|| self.applied_index() >= Some(index)).await;
    }

    /// Changes whenever the system state or the membership does.
    pub(crate) fn version(&self) -> u64 {
        self.shared.version.load(SeqCst)
    }

    pub(crate) fn checkpoints(&self) -> &Checkpoints {
        &self.shared.checkpoints
    }

    #[inline]
    pub(crate) fn integrity(&self) -> &Integrity {
        &self.shared.checkpoints.integrity
    }

    /// See [`StateMachine::paged_bytes`].
    pub(crate) fn paged_bytes(&self) -> u64 {
        self.shared.machine.paged_bytes()
    }

    /// See [`StateMachine::wants_checkpoint`].
    pub(crate) fn wants_checkpoint(&self) -> bool {
        self.shared.machine.wants_checkpoint() || self.checkpoints().wants_rewrite.load(SeqCst)
    }

    /// See [`StateMachine::memory_limit`].
    pub(crate) fn memory_limit(&self) -> Option<&dyn MemoryLimit> {
        self.shared.machine.memory_limit()
    }

    /// Returns the CPU time that the last digest of the state took.
    pub(crate) fn digest_work(&self) -> Duration {
        self.shared.digests.work()
    }

    /// Returns the digest of this member's state at a position.
    pub(crate) fn digest_at(&self, index: u64) -> DigestAt {
        self.shared.digests.at(index, self.applied_index())
    }

    /// Builds the state of a snapshot in place of the present one. An error stops the member, but is no damage.
    async fn load_staged(&self, staged: StagedSnapshot) -> io::Result<Loaded> {
        let shared = &*self.shared;
        // A digest and a checkpoint would keep the present state in memory.
        shared.digests.reset();
        drop(shared.checkpoints.contents.lock().await);

        tracing::info!(group = shared.checkpoints.group, "replacing the data with a staged snapshot");
        let loaded = staged.load(&shared.machine, || shared.is_deleted.load(SeqCst)).await;
        loaded.map_err(|error| {
            io::Error::other(format!("cannot load a snapshot: {error}; the log and the last checkpoint are intact"))
        })
    }

    /// Makes the state of a snapshot durable. If the disk has filled up meanwhile, this waits for room: openraft would
    /// stop the member on an error.
    async fn write_installed(
        &self,
        view: &Arc<dyn View>,
        applied: &Applied,
    ) -> io::Result<tokio::sync::OwnedMutexGuard<Contents>> {
        let checkpoints = &self.shared.checkpoints;
        let may_wait = || self.shared.health.get().is_some_and(|health| !health.is_stopping());
        let _turn = match checkpoints.install_turn.get() {
            Some(turns) => turns.acquire().await.ok(),
            None => None,
        };
        loop {
            let contents = checkpoints.contents.clone().lock_owned().await;
            self.check_not_deleted()?;
            let reports = self.integrity().reports();
            let job = Job::new(
                checkpoints.clone(),
                self.shared.machine.for_checkpoint(view.clone()),
                contents,
                applied,
                true,
            );
            let store_turn = store_turn(&*self.shared.machine).await;
            let written = runtime::blocking(move || job.run_now()).await?;
            drop(store_turn);

            match written {
                Err(error @ CheckpointError::NoRoom(_)) if may_wait() => {
                    // An unreadable block causes the same error.
                    self.check_no_damage_since(reports)?;
                    checkpoints.counters.snapshot_refused(checkpoints.group, &error);
                    tokio::time::sleep(ROOM_EVERY).await;
                }
                written => return written.map_err(io::Error::other),
            }
        }
    }

    /// Applies an entry without delaying heartbeats: an entry that takes long is applied on another thread.
    async fn apply_entry(&self, payload: Payload, log_id: LogId, turn: Turn) -> io::Result<Replies> {
        let want_replies = turn == Turn::Awaited;
        if let Payload::Normal(Data::App(bytes)) = &payload {
            if let Some(relieved) = self.memory_limit().and_then(|limit| limit.wait_for(bytes.len())) {
                relieved.await;
                self.check_fit(turn)?;
            }
            if let Some(preparation) = self.shared.machine.prepare(bytes) {
                self.prepare(preparation).await?;
            }
        }
        if !self.shared.panics.needs_guard(log_id.index()) {
            let quickly = |bytes: &Bytes| self.shared.machine.apply_quickly(bytes, want_replies);
            if let Some(replies) = self.apply_one(&payload, log_id, turn, quickly)? {
                return Ok(replies);
            }
        }
        // Invariant: position and state change together, even if this future is dropped.
        let machine = self.clone();
        runtime::blocking(move || machine.apply_at_once(&payload, log_id, turn)).await?
    }

    /// Waits for what an entry needs. Before openraft has started, ends the replay instead: the data may come from a group that
    /// opens only after this one.
    async fn prepare(&self, mut preparation: BoxFuture<()>) -> io::Result<()> {
        let Some(health) = self.shared.health.get() else {
            self.shared.has_deferred.store(true, SeqCst);
            return Err(io::Error::other("the next entry needs data of another group"));
        };
        let reports = self.integrity().reports();
        while tokio::time::timeout(STOP_EVERY, &mut preparation).await.is_err() {
            self.check_no_damage_since(reports)?;
            if health.is_stopping() || self.shared.is_deleted.load(SeqCst) {
                return Err(io::Error::other("the group has stopped"));
            }
        }
        Ok(())
    }

    /// Returns whether the replay has ended early, and the rest has to wait until openraft has started.
    pub(crate) fn has_deferred(&self) -> bool {
        self.shared.has_deferred.load(SeqCst)
    }

    /// Applies no more entries, and ends a checkpoint that is being written and all later ones.
    pub(crate) fn mark_deleted(&self) {
        self.shared.is_deleted.store(true, SeqCst);
        self.shared.checkpoints.installing.store(true, SeqCst);
    }

    fn check_not_deleted(&self) -> io::Result<()> {
        if self.shared.is_deleted.load(SeqCst) { Err(io::Error::other("the group was deleted")) } else { Ok(()) }
    }

    /// Applies an entry on this thread, however long it takes.
    fn apply_at_once(&self, payload: &Payload, log_id: LogId, turn: Turn) -> io::Result<Replies> {
        let want_replies = turn == Turn::Awaited;
        let Shared { machine, panics, .. } = &*self.shared;
        let applied = self.apply_one(payload, log_id, turn, |bytes| {
            Some(if panics.needs_guard(log_id.index()) {
                machine.apply_guarded(bytes, want_replies)
            } else {
                machine.apply(bytes, want_replies)
            })
        })?;
        Ok(applied.unwrap_or_default())
    }

    /// Applies an entry, with `apply` if it belongs to the state machine. Returns `None`, and has changed nothing, if
    /// `apply` does.
    fn apply_one(
        &self,
        payload: &Payload,
        log_id: LogId,
        turn: Turn,
        apply: impl FnOnce(&Bytes) -> Option<Result<Vec<Bytes>, ApplyError>>,
    ) -> io::Result<Option<Replies>> {
        let shared = &*self.shared;
        self.check_not_deleted()?;
        let before = shared.applied.lock().last.as_ref().map(LogId::index);
        let must_follow = turn != Turn::Missed && shared.strict.load(SeqCst);
        if must_follow && before.is_some_and(|before| log_id.index() != before + 1) {
            return Err(corrupt(format!("entry {} comes after entry {before:?}", log_id.index())));
        }
        let replies = match payload {
            Payload::Normal(Data::App(bytes)) => {
                let (start, index, skips) = (Instant::now(), log_id.index(), shared.skips.get());
                let leader = log_id.committed_leader_id();
                skips.inspect(|skips| skips.before_entry(leader.term, leader.node_id, index));
                shared.begun.store(index, SeqCst);
                let Some(applied) = apply(bytes) else { return Ok(None) };
                let replies = applied.map_err(|error| match error {
                    error if error.is_damaged_state() => io::Error::other(error),
                    ApplyError { panicked: true, .. } => shared.panics.record(shared.checkpoints.group, index),
                    ApplyError { words, of_other_version, .. } => {
                        unreadable(format!("entry {index} can't be applied: {words}"), of_other_version)
                    }
                })?;
                skips.inspect(|skips| skips.after_entry(index));
                shared.checkpoints.counters.apply_us.record(start.elapsed().as_micros() as u64);
                shared.checkpoints.log_bytes.fetch_add(bytes.len() as u64 + ENTRY_HEAD_BYTES, Relaxed);
                if shared.health.get().is_none()
                    && let Some(replay) = shared.replay.get()
                {
                    replay.applied(bytes.len() as u64);
                }
                replies
            }
            Payload::Normal(Data::System(bytes)) => {
                let command = SystemCommand::decode(bytes.clone()).map_err(corrupt)?;
                // Replayed positions are not compared.
                if let (SystemCommand::Check { hurry }, Some(health)) = (&command, shared.health.get())
                    && !self.integrity().needs_repair()
                {
                    shared.digests.mark(log_id.index(), &*shared.machine, *hurry, health.clone());
                }
                let answer = shared.applied.lock().system.apply(&command);
                shared.version.fetch_add(1, SeqCst);
                vec![answer]
            }
            Payload::Membership(membership) => {
                let mut applied = shared.applied.lock();
                let stored = StoredMembership::new(Some(log_id), membership.clone());
                let before = std::mem::replace(&mut applied.membership, stored);
                applied.system.change_members(before.membership(), membership);
                drop(applied);
                shared.version.fetch_add(1, SeqCst);
                Vec::new()
            }
            Payload::Blank => Vec::new(),
        };
        if turn != Turn::Missed {
            shared.applied.lock().last = Some(log_id);
            shared.advanced.notify();
        }
        Ok(Some(replies))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let meta = self.build().await?;
        // openraft keeps only the position. A member that needs the state gets a fresh view.
        Ok(Snapshot { meta, snapshot: SnapshotData::default() })
    }
}

impl RaftStateMachine<TypeConfig> for StateMachineAdapter {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = self.shared.applied.lock();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut turn_began = Instant::now();
        while let Some(item) = entries.next().await {
            if turn_began.elapsed() >= LONGEST_TURN {
                tokio::task::yield_now().await;
                turn_began = Instant::now();
            }
            let (mut entry, responder) = item?;
            if let Some(log) = &self.log {
                entry = log.complete(entry).await?;
            }
            let turn = if responder.is_some() { Turn::Awaited } else { Turn::Next };
            let replies = self.apply_or_pass_over(entry, turn).await?;
            if let Some(responder) = responder {
                responder.send(replies);
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Builder> {
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            checkpoints: self.shared.checkpoints.clone(),
            trust: self.integrity().trust(),
            view: Some(self.shared.machine.for_checkpoint(self.shared.machine.view())),
            applied: self.applied(),
            is_wanted: self.wants_checkpoint(),
            machine: self.shared.machine.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let is_repair = self.integrity().needs_repair();
        if is_repair {
            self.drop_damaged_state().await?;
        }

        let applied =
            Applied { last: meta.last_log_id, membership: meta.last_membership.clone(), system: snapshot.system };
        // A checkpoint that is being written is older than the snapshot and ends here.
        self.shared.checkpoints.installing.store(true, SeqCst);
        let Loaded { view, _staging } = match snapshot.staged {
            Some(staged) => self.load_staged(staged).await?,
            None => {
                Loaded { view: snapshot.view.ok_or_else(|| corrupt("a snapshot without a state"))?, _staging: None }
            }
        };
        let written = self.write_installed(&view, &applied).await;
        self.shared.checkpoints.installing.store(false, SeqCst);
        let mut contents = written?;
        let (shared, meta_here) = (self.shared.clone(), meta.clone());
        // Before the state, so that no status shows that without its snapshot.
        let is_received = snapshot.received_bytes.is_some() && meta.last_log_id.is_some();
        shared.checkpoints.counters.snapshots_received.fetch_add(is_received.into(), SeqCst);
        // Both steps walk through all keys.
        let installed = runtime::blocking(move || {
            shared.machine.install_at(meta_here.last_log_id.map_or(0, |id| id.index()), view);
            // This member counts the revisions itself from now on.
            *contents = Contents::of(meta_here, &*shared.machine.view());
            *shared.applied.lock() = applied;
        });
        installed.await?;
        let shared = &*self.shared;
        shared.digests.reset();
        shared.version.fetch_add(1, SeqCst);
        shared.advanced.notify();
        if let (Some(bytes), Some(last)) = (snapshot.received_bytes, &meta.last_log_id) {
            shared.checkpoints.counters.snapshot_installed(last.index(), bytes);
        }
        if is_repair {
            self.end_repair().await?;
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        if self.shared.health.get().is_none() {
            // While it starts, openraft purges the log up to this position: it must be durable.
            let meta = self.shared.checkpoints.contents.lock().await.meta.clone();
            return Ok(meta.map(|meta| Snapshot { meta, snapshot: SnapshotData::default() }));
        }
        let applied = self.applied();
        if applied.last.is_none() {
            return Ok(None);
        }
        let meta = applied.meta();
        // Without any snapshot, openraft would stop. Without a view, it tries again later.
        let view = (!self.integrity().needs_repair()).then(|| self.shared.machine.view());
        Ok(Some(Snapshot { meta, snapshot: SnapshotData { view, system: applied.system, ..SnapshotData::default() } }))
    }
}
