//! The search indexes of this member's replica. [`task`] keeps them current, and queries borrow them
//! (`executor/search.rs`).
//!
//! A *step* takes the changed keys together with a view, and indexes them under the exclusive lock. The indexes then
//! equal that view. A query gets an [`IndexedView`]: at once if nothing has changed since the last step, and otherwise
//! from the next step. It borrows its index from that, and runs without the lock.
//!
//! A *rescan* builds an index from the stored keys instead, in many short slices. A new index needs one, and so do
//! changes that a step has no memory for, or that a replay of the log has piled up. An index is *incomplete* until its
//! rescan ends.
//!
//! Invariant: only the holder of the exclusive lock takes changes, and it applies them before it releases the lock.
//!
//! | file | job |
//! |---|---|
//! | this one | what the task shares with queries, writes and metrics |
//! | `state.rs` | the task's states and transitions, and the decision what it does next |
//! | `task.rs` | the loop that waits, takes the lock, and acts on those decisions |
//! | `step.rs` | the work of a step, on a background thread |
//! | `running_step.rs` | how far the running step is behind |
//! | `loans.rs` | the versions of indexes that queries read |
//! | `reclaim.rs` | how the task gets a lent index back, or a copy of it |
//! | `account.rs` | the memory of the indexes, and the pause of a rescan |
//! | `graph_file.rs` | the file that caches the graphs of vector fields |

mod account;
mod graph_file;
mod loans;
mod reclaim;
mod running_step;
mod state;
mod step;
pub(super) mod task;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_common::memory::IndexShortage;
use quorate_keyspace::View;
use quorate_keyspace::keyspace::IndexedPrefixes;
use quorate_raft::Signal;
use quorate_search::{IndexStatus, Indexes};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::sync::{OwnedRwLockReadGuard, RwLock, oneshot};
use tokio::time::timeout;

use self::account::Account;
use self::graph_file::GraphFile;
use self::loans::Loans;
pub(super) use self::loans::{Loan, Version};
use self::running_step::RunningStep;
use self::state::ReplicaPhase;
use super::engine::Engine;

/// The task checks at this interval whether a shortage of memory is over. Nothing signals that a limit has risen, or
/// that other replicas have shrunk.
const SHORTAGE_CHECK: Duration = Duration::from_millis(250);
/// Writes of documents slow down once a step has run for this long.
const LONG_STEP: Duration = Duration::from_secs(1);
/// The longest wait of one write for the end of such a step.
const WRITE_DELAY: Duration = Duration::from_millis(100);

/// The indexes, and a view that they equal. No step runs while this exists, so keep it only briefly.
pub(super) struct IndexedView {
    pub(super) indexes: OwnedRwLockReadGuard<Indexes>,
    pub(super) view: View,
}

/// See the module's documentation.
pub(crate) struct Indexer {
    engine: Arc<Engine>,
    indexes: Arc<RwLock<Indexes>>,
    pub(super) loans: Loans,
    account: Account,
    pub(super) graph_file: GraphFile,

    // Others write these, and the task reads them.
    /// The queries that wait for the next step.
    waiters: Mutex<Vec<oneshot::Sender<Arc<IndexedView>>>>,
    replica_phase: Mutex<ReplicaPhase>,

    // The task writes these, and others read them.
    prefixes: Mutex<Arc<IndexedPrefixes>>,
    running_step: RunningStep,
    /// The figures of the indexes after their last change.
    figures: Mutex<Vec<IndexStatus>>,
    /// Signals new figures, and the end of a step.
    progress: Signal,
    /// Whether any index has a rescan, and the signal for a change of that.
    is_rescanning: AtomicBool,
    pub(super) rescans_changed: Signal,
}

/// See [`Indexer::begin_loading`].
pub(super) struct Loading<'a>(&'a Indexer);

impl Drop for Loading<'_> {
    fn drop(&mut self) {
        // The last entries of the log may still await their step.
        self.0.engine.note_replay();
        *self.0.replica_phase.lock() = ReplicaPhase::Running;
        self.0.engine.indexer_wakeup().notify();
    }
}

impl Indexer {
    pub(super) fn new(engine: Arc<Engine>) -> Self {
        Self {
            loans: Loans::new(engine.memory().clone()),
            account: Account::new(engine.memory().clone()),
            engine,
            indexes: Arc::default(),
            graph_file: GraphFile::default(),
            waiters: Mutex::default(),
            replica_phase: Mutex::default(),
            prefixes: Mutex::default(),
            running_step: RunningStep::new(),
            figures: Mutex::default(),
            progress: Signal::default(),
            is_rescanning: AtomicBool::new(false),
            rescans_changed: Signal::default(),
        }
    }

    /// Waits for indexes that include every entry that was applied before this call. `None` if their step has failed.
    pub(super) async fn current(&self) -> Option<Arc<IndexedView>> {
        if let Some(indexed) = self.unchanged() {
            return Some(Arc::new(indexed));
        }

        let (sender, receiver) = oneshot::channel();
        {
            let mut waiters = self.waiters.lock();
            // Queries that have timed out must not pile up while no step runs.
            if waiters.len() == waiters.capacity() {
                waiters.retain(|waiter| !waiter.is_closed());
            }
            waiters.push(sender);
        }
        self.engine.indexer_wakeup().notify();
        receiver.await.ok()
    }

    /// The indexes with the latest state, if they need no step.
    fn unchanged(&self) -> Option<IndexedView> {
        // This fails while the task waits for the lock, so a series of queries cannot keep it out.
        let indexes = self.indexes.clone().try_read_owned().ok()?;

        #[cfg(madsim)]
        if mutants::on(Mutant::QuerySkipsWait) && !indexes.is_empty() {
            return Some(IndexedView { indexes, view: self.engine.current() });
        }

        let view = self.engine.view_without_index_changes()?;
        indexes.is_current_at(&view).then_some(IndexedView { indexes, view })
    }

    fn has_waiters(&self) -> bool {
        !self.waiters.lock().is_empty()
    }

    fn has_changes(&self) -> bool {
        self.engine.index_changed_at_ms() != 0
    }

    fn has_changes_or_waiters(&self) -> bool {
        self.has_changes() || self.has_waiters()
    }

    /// Leaves the graphs alone until the result is dropped. The saved graphs fit only the state at the end of the log.
    pub(super) fn begin_loading(&self) -> Loading<'_> {
        *self.replica_phase.lock() = ReplicaPhase::Loading;
        Loading(self)
    }

    fn replica_phase(&self) -> ReplicaPhase {
        *self.replica_phase.lock()
    }

    /// How much of an index is complete, from 0 to 1. `None` unless it has a rescan.
    pub(super) fn rescan_progress(&self, name: &[u8]) -> Option<f64> {
        let figures = self.figures.lock();
        let status = figures.iter().find(|status| status.name == name)?;
        (status.pending_buckets > 0).then(|| status.progress())
    }

    /// Whether any index is incomplete.
    pub(crate) fn is_rescanning(&self) -> bool {
        self.is_rescanning.load(SeqCst)
    }

    /// Whether changes wait for a step, a step runs, or a rescan goes on. A paused rescan does not count.
    pub(crate) fn has_work(&self) -> bool {
        // Changes move from the engine into a step, which may begin a rescan. This order of the checks cannot miss
        // them.
        self.has_changes() || self.is_locked() || (self.is_rescanning() && self.pause().is_none())
    }

    /// Why the rescan has paused, if it has.
    pub(crate) fn pause(&self) -> Option<IndexShortage> {
        self.account.pause()
    }

    /// Waits until an index is complete, or no longer exists.
    pub(super) async fn until_complete(&self, name: &[u8]) {
        self.progress.until(|| self.rescan_progress(name).is_none()).await;
    }

    /// Whether writes arrive faster than the indexer can follow. Waits for queries, rescans and replays do not count.
    #[inline]
    pub(super) fn is_behind(&self) -> bool {
        self.running_step.is_indexing_for(LONG_STEP)
    }

    /// Whether a unit may add to the indexer's work.
    pub(super) fn is_concerned_by(&self, unit: &[u8]) -> bool {
        let prefixes = self.prefixes.lock().clone();
        prefixes.may_be_written_by(unit)
    }

    /// Delays a write while the indexer [is behind](Self::is_behind), at most for [`WRITE_DELAY`].
    pub(super) async fn delay_write(&self) {
        let _ = timeout(WRITE_DELAY, self.progress.until(|| !self.is_behind())).await;
    }

    /// For how long the oldest change has been waiting for the end of its step, in milliseconds.
    pub(super) fn lag_ms(&self) -> u64 {
        // The changes of the running step are older than those that the engine still has.
        let times_ms = [self.running_step.changed_at_ms(), self.engine.index_changed_at_ms()];
        let oldest_ms = times_ms.into_iter().find(|time_ms| *time_ms != 0);
        oldest_ms.map_or(0, |oldest_ms| self.engine.now_ms().saturating_sub(oldest_ms))
    }

    /// The figures of each index, in the order of their names.
    pub(crate) fn status(&self) -> Vec<IndexStatus> {
        let lag_ms = self.lag_ms();
        let mut indexes = self.figures.lock().clone();
        for status in &mut indexes {
            status.lag_ms = lag_ms;
        }
        indexes
    }

    /// Whether the task holds the exclusive lock, or waits for it.
    fn is_locked(&self) -> bool {
        self.indexes.try_read().is_err()
    }

    /// Records the figures of the indexes. Call it under the exclusive lock, after each change.
    fn publish(&self, indexes: &Indexes) {
        debug_assert!(self.is_locked(), "invariant: only the holder of the exclusive lock records the indexes' memory");
        self.account.note(indexes);
        *self.figures.lock() = indexes.status();

        let is_rescanning = indexes.needs_rescan();
        let was_rescanning = self.is_rescanning.swap(is_rescanning, SeqCst);
        if is_rescanning != was_rescanning {
            self.rescans_changed.notify();
        }
        self.progress.notify();
    }
}
