//! Adapts the application's [`StateMachine`] to openraft, which calls it with committed entries and with snapshots.
//!
//! The adapter keeps the *position* ([`Applied`]): the last applied entry, with the membership and this crate's own
//! replicated state there. The application keeps the *state*. openraft's snapshots are our checkpoints
//! (`checkpoint.rs`), but a member that lags gets a fresh view of the state, never a file.
//!
//! This file has the shared fields and openraft's traits. The work is in its submodules:
//!
//! | file | job |
//! |---|---|
//! | `load.rs` | loads the last checkpoint at the start, and reports the progress of the log's replay |
//! | `apply.rs` | applies one entry |
//! | `offload.rs` | hands series of entries to an apply thread, on a busy member |
//! | `install.rs` | replaces the state with a snapshot of the leader |
//! | `damage.rs` | *passes over* entries while the state is damaged, which advances only the position; installs a repair |
//! | `keeping.rs` | keeps a state in a file if a comparison calls it into question |
//! | `disputes.rs` | follows the disputes in the system state, and gives up a state that has lost one |
//! | `replay.rs` | builds the state again from the checkpoint and the log, beside the one in use |
//!
//! Invariant: openraft has one queue for entries and snapshots, so only one of them changes the state at a time. An
//! error that is returned to openraft stops the member, with the reason.

mod apply;
mod damage;
mod disputes;
mod install;
mod keeping;
mod load;
mod offload;
mod replay;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use parking_lot::Mutex;

pub(crate) use self::damage::Rebuilt;
use self::disputes::LastRuling;
use self::load::Replay;
use crate::api::{MemoryLimit, StateMachine, View};
use crate::apply_threads::ApplyThreads;
use crate::codec::system::SystemState;
use crate::consensus::checkpoint::{Applied, Builder, Checkpoints};
use crate::consensus::digests::{DigestAt, Digests};
use crate::consensus::evidence::{Evidence, Exhibit};
use crate::consensus::health::Health;
use crate::consensus::independence::Independence;
use crate::consensus::log_store::LogStore;
use crate::consensus::panics::Panics;
use crate::consensus::staged::StagedSnapshot;
use crate::integrity::Integrity;
use crate::runtime::{Instant, blocking};
use crate::signal::Signal;
use crate::skips::Skips;
use crate::types::{LogId, MemberId, Replies, SnapshotMeta, StoredMembership, TypeConfig};

/// After applying entries for this long, the task yields, so that its thread can send and answer heartbeats.
const LONGEST_TURN: Duration = Duration::from_millis(5);

/// The handle on openraft's core.
pub(crate) type RaftHandle = openraft::Raft<TypeConfig, StateMachineAdapter>;
/// A committed entry. It has a responder if this member has proposed it, and waits for its replies.
type Committed = EntryResponder<TypeConfig>;
/// A snapshot as openraft sees it: a position, and its contents.
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// The contents of a snapshot. The default has none: openraft often asks only for the position.
#[derive(Default)]
pub(crate) struct SnapshotData {
    /// The state, if it is in memory.
    pub(crate) view: Option<Arc<dyn View>>,
    /// The state in a temporary file, if the memory cannot hold it beside the present one. Takes the place of the view.
    staged: Option<StagedSnapshot>,
    pub(crate) system: SystemState,
    /// The size of the snapshot, if it came from another member.
    received_bytes: Option<u64>,
}

impl SnapshotData {
    /// A snapshot from the leader, whose state was built in memory as it arrived.
    pub(crate) fn received(view: Arc<dyn View>, system: SystemState, bytes: u64) -> Self {
        Self { view: Some(view), staged: None, system, received_bytes: Some(bytes) }
    }

    /// A snapshot from the leader for a witness, which has no state.
    pub(super) fn without_state(system: SystemState) -> Self {
        Self { system, ..Self::default() }
    }

    /// A snapshot from the leader, whose state still has to be built from a file.
    pub(super) fn staged(staged: StagedSnapshot, system: SystemState, bytes: u64) -> Self {
        Self { view: None, staged: Some(staged), system, received_bytes: Some(bytes) }
    }
}

/// The state machine of one group; clones share it.
#[derive(Clone)]
pub(crate) struct StateMachineAdapter {
    shared: Arc<Shared>,
    /// The log, from which `apply` reads the data of entries. Only openraft's own clone has it: see
    /// [`StateMachineAdapter::applying`].
    log: Option<LogStore>,
}

/// What the clones of a [`StateMachineAdapter`] share.
struct Shared {
    machine: Arc<dyn StateMachine>,
    checkpoints: Arc<Checkpoints>,
    /// The position.
    applied: Mutex<Applied>,
    /// Set before openraft replays the log at the start.
    replay: OnceLock<Replay>,
    /// Set when openraft has started and the log is replayed. Damage is reported here.
    health: OnceLock<Arc<Health>>,
    /// Reject an entry that does not follow the one before it. Off only for openraft's test suite, which leaves gaps.
    strict: AtomicBool,
    /// The replica is being deleted from this member, so nothing may change its state or its files any more.
    is_deleted: AtomicBool,
    /// Held while an entry or a repair changes the state outside of openraft's task, which a deletion does not stop.
    entry_in_progress: Mutex<()>,
    /// See [`StateMachineAdapter::has_deferred`].
    has_deferred: AtomicBool,
    /// The state machine has dropped a damaged state, and has no replacement yet, or belongs to a witness.
    is_stateless: AtomicBool,
    /// Counts changes of the system state and of the membership.
    version: AtomicU64,
    /// The index of the last entry that was handed to the application. Reads may see its effects before it counts as
    /// applied.
    begun: AtomicU64,
    /// Signals a change of the last applied entry.
    advanced: Signal,
    /// Digests of the state, with which the leader compares the replicas.
    digests: Arc<Digests>,
    /// Where the replica keeps a state that a comparison calls into question. Set when the replica is attached to its
    /// group.
    evidence: OnceLock<Evidence>,
    /// Held while such a state is written.
    keeping: tokio::sync::Mutex<()>,
    /// The state that was given up for its digest, until it is in a file.
    given_up: Mutex<Option<Exhibit>>,
    /// The replica's member, which a ruling may name. Empty in tools that replay a log.
    member: OnceLock<MemberId>,
    last_ruling: Mutex<Option<LastRuling>>,
    /// The entries that have panicked in an earlier process.
    panics: Panics,
    /// Records which entry is being applied, so that an operator can skip a unit that crashes or hangs the member.
    skips: OnceLock<Arc<Skips>>,
    /// The member's apply threads. Empty in tools that replay a log.
    apply_threads: OnceLock<Arc<ApplyThreads>>,
    /// The number of the apply thread that this group has used last.
    last_thread: AtomicUsize,
}

/// Why an entry is applied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ApplyReason {
    /// The entry follows the last applied one, and no caller on this member waits for its replies.
    Next,
    /// The entry follows the last applied one, and this member's proposer waits for the replies.
    Awaited,
    /// The entry was passed over while the state was damaged, so the position includes it already.
    Missed,
}

impl ApplyReason {
    /// The reason for the entry after the last applied one.
    fn of_next(responder: Option<&ApplyResponder<TypeConfig>>) -> Self {
        if responder.is_some() { Self::Awaited } else { Self::Next }
    }
}

/// Keeps a long series of entries from starving the other tasks of its thread, such as heartbeats.
struct Turn {
    began: Instant,
}

impl Turn {
    fn begin() -> Self {
        Self { began: Instant::now() }
    }

    /// Call this before each entry.
    async fn yield_if_over(&mut self) {
        if self.began.elapsed() >= LONGEST_TURN {
            tokio::task::yield_now().await;
            *self = Self::begin();
        }
    }
}

impl StateMachineAdapter {
    /// Wraps a state machine whose state is at the position `applied`.
    pub(super) fn new(
        machine: Arc<dyn StateMachine>,
        checkpoints: Checkpoints,
        applied: Applied,
        panics: Panics,
    ) -> Self {
        let is_witness = checkpoints.integrity.is_witness();
        checkpoints.integrity.set_disputed(applied.system.dispute.is_some());
        let shared = Shared {
            machine,
            checkpoints: Arc::new(checkpoints),
            applied: Mutex::new(applied),
            replay: OnceLock::new(),
            health: OnceLock::new(),
            strict: AtomicBool::new(true),
            is_deleted: AtomicBool::new(false),
            entry_in_progress: Mutex::new(()),
            has_deferred: AtomicBool::new(false),
            is_stateless: AtomicBool::new(is_witness),
            version: AtomicU64::new(1),
            begun: AtomicU64::new(0),
            advanced: Signal::default(),
            digests: Arc::default(),
            evidence: OnceLock::new(),
            keeping: tokio::sync::Mutex::default(),
            given_up: Mutex::default(),
            member: OnceLock::new(),
            last_ruling: Mutex::default(),
            panics,
            skips: OnceLock::new(),
            apply_threads: OnceLock::new(),
            last_thread: AtomicUsize::new(0),
        };
        Self { shared: Arc::new(shared), log: None }
    }

    /// Reports each entry that is applied from now on to `skips`.
    pub(crate) fn report_to(&self, skips: Arc<Skips>) {
        let _ = self.shared.skips.set(skips);
    }

    /// Lets these threads apply entries from now on, while they are active.
    pub(crate) fn offload_to(&self, threads: Arc<ApplyThreads>) {
        let _ = self.shared.apply_threads.set(threads);
    }

    /// Returns a handle for openraft, which applies the entries of this log.
    pub(crate) fn applying(&self, log: LogStore) -> Self {
        Self { shared: self.shared.clone(), log: Some(log) }
    }

    /// Records that openraft has started and the log is replayed. Damage found from now on is reported to `health`.
    pub(crate) fn go_live(&self, health: Arc<Health>) {
        let _ = self.shared.health.set(health);
        // The total of the replay's progress includes entries that were not committed, and are applied later. They must
        // not keep the progress below 100 %.
        if let Some(replay) = self.shared.replay.get() {
            replay.applied(u64::MAX);
        }
    }

    /// Accepts entries that do not follow the last one.
    #[cfg(test)]
    pub(crate) fn allow_gaps(&self) {
        self.shared.strict.store(false, SeqCst);
    }

    /// Returns a copy of the position.
    pub(crate) fn applied(&self) -> Applied {
        self.shared.applied.lock().clone()
    }

    /// Returns the id of the last applied entry. `None` before the first one.
    pub(crate) fn last_applied(&self) -> Option<LogId> {
        self.shared.applied.lock().last
    }

    /// Returns the index of the last applied entry.
    pub(crate) fn applied_index(&self) -> Option<u64> {
        self.last_applied().as_ref().map(LogId::index)
    }

    /// Returns an index that covers all that a read on this member may have seen, including an entry that is being
    /// applied.
    pub(crate) fn visible_index(&self) -> u64 {
        self.shared.begun.load(SeqCst).max(self.applied_index().unwrap_or(0))
    }

    /// Waits until the entry with this index is applied.
    pub(crate) async fn until_applied(&self, index: u64) {
        self.shared.advanced.until(|| self.applied_index() >= Some(index)).await;
    }

    /// Returns a number that changes whenever the system state or the membership does.
    pub(crate) fn version(&self) -> u64 {
        self.shared.version.load(SeqCst)
    }

    pub(crate) fn checkpoints(&self) -> &Checkpoints {
        &self.shared.checkpoints
    }

    /// Returns the record of whether the state is damaged.
    #[inline]
    pub(crate) fn integrity(&self) -> &Arc<Integrity> {
        &self.shared.checkpoints.integrity
    }

    pub(crate) fn independence(&self) -> &Independence {
        &self.shared.checkpoints.independence
    }

    /// Records durably that the state will have data of another replica after the entry `since`. Call this before it
    /// has.
    pub(crate) async fn note_copy(&self, since: u64) -> io::Result<()> {
        // A verdict about the former state must not apply to the copy.
        self.shared.digests.reset();
        self.independence().note_copy(since).await
    }

    /// See [`StateMachine::paged_bytes`].
    pub(crate) fn paged_bytes(&self) -> u64 {
        self.shared.machine.paged_bytes()
    }

    /// Returns whether the application wants a checkpoint ([`StateMachine::wants_checkpoint`]), or a full disk calls
    /// for a smaller store.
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

    /// Returns whether the replay has ended early, at an entry that needs data of another group
    /// ([`StateMachine::prepare`]) or begins a repair. That entry and the later ones have to wait until openraft has
    /// started.
    pub(crate) fn has_deferred(&self) -> bool {
        self.shared.has_deferred.load(SeqCst)
    }

    /// Applies no more entries, and ends a checkpoint that is being written and all later ones.
    pub(crate) fn mark_deleted(&self) {
        self.shared.is_deleted.store(true, SeqCst);
        // No snapshot is installed here. The flag is set because every checkpoint ends when it sees it.
        self.shared.checkpoints.installing.store(true, SeqCst);
    }

    /// Waits for an entry that another thread has begun before [`StateMachineAdapter::mark_deleted`]. The application
    /// may reuse its state machine for a new replica, which that entry must not change.
    pub(crate) async fn until_last_entry_ends(&self) {
        if self.shared.entry_in_progress.try_lock().is_some() {
            return;
        }

        // The work fails only if the process is ending.
        let shared = self.shared.clone();
        let _ = blocking(move || drop(shared.entry_in_progress.lock())).await;
    }

    /// Fails after [`StateMachineAdapter::mark_deleted`].
    fn check_not_deleted(&self) -> io::Result<()> {
        if self.shared.is_deleted.load(SeqCst) { Err(io::Error::other("the group was deleted")) } else { Ok(()) }
    }

    /// Reads the data of an entry if it lacks that. To save memory, the log gives openraft most entries of a long
    /// series without it.
    async fn with_data(&self, (entry, responder): Committed) -> io::Result<Committed> {
        let Some(log) = &self.log else { return Ok((entry, responder)) };
        Ok((log.complete(entry).await?, responder))
    }

    /// Applies the next entry without an apply thread, and hands its replies to the proposer if that waits for them.
    async fn apply_and_respond(&self, (entry, responder): Committed) -> io::Result<()> {
        let replies = self.apply_or_pass_over(entry, ApplyReason::of_next(responder.as_ref())).await?;
        respond(responder, replies);
        Ok(())
    }
}

/// Hands an entry's replies to its proposer, if that waits for them.
fn respond(responder: Option<ApplyResponder<TypeConfig>>, replies: Replies) {
    if let Some(responder) = responder {
        responder.send(replies);
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let meta = self.build().await?;
        self.checkpoints.assert_is_durable(meta.last_log_id);

        // openraft keeps only the position. A member that needs the state gets a fresh view.
        Ok(Snapshot { meta, snapshot: SnapshotData::default() })
    }
}

impl RaftStateMachine<TypeConfig> for StateMachineAdapter {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    /// Returns the position after which openraft replays the log at the start.
    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = self.shared.applied.lock();
        Ok((applied.last, applied.membership.clone()))
    }

    /// Applies committed entries in order.
    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut turn = Turn::begin();
        while let Some(item) = entries.next().await {
            turn.yield_if_over().await;

            let committed = self.with_data(item?).await?;
            if self.should_offload() {
                // Boxed, because openraft moves this future for each call.
                Box::pin(self.offload(committed, &mut entries, &mut turn)).await?;
            } else {
                self.apply_and_respond(committed).await?;
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Builder> {
        Some(self.get_snapshot_builder().await)
    }

    /// Captures the state for a checkpoint. openraft calls this between two entries, so the view matches the position.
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
        if self.integrity().is_witness() {
            return self.install_position(meta, snapshot).await;
        }
        self.install(meta, snapshot).await
    }

    /// Returns the last checkpoint's position during the start. Afterwards returns the present state, for a member that
    /// lags.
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

        // A damaged state must not be sent. Without any snapshot, openraft would stop; without a view, it tries again
        // later.
        let view = if self.integrity().needs_repair() { None } else { Some(self.shared.machine.view()) };
        Ok(Some(Snapshot { meta, snapshot: SnapshotData { view, system: applied.system, ..SnapshotData::default() } }))
    }
}
