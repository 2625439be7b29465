//! The task that keeps a replica's indexes current. It does what `state.rs` decides, in a loop:
//!
//! 1. It waits until a *turn* is due. It sleeps while the indexes have no work, and so always in a tenant without one.
//! 2. It takes the exclusive lock, and runs a step (`step.rs`). Upkeep runs in short slices, one in each turn, so that
//!    queries can begin between them. Before each change, it reclaims the lent indexes (`reclaim.rs`).
//! 3. It hands the lock to the queries that wait, or releases it.
//! 4. It loads, saves or removes the file of the graphs, if that is due.
//!
//! After a failure it discards the indexes, pauses, and builds them again.

use std::sync::Arc;
use std::time::Duration;

use quorate_keyspace::View;
use quorate_raft::Backoff;
use quorate_search::{IndexWork, Indexes};
use tokio::sync::OwnedRwLockWriteGuard;
use tokio::time::{Instant, timeout};

use super::reclaim::Urgency;
use super::state::{FileAction, IndexSummary, NextAction, ReplicaPhase, Surroundings, TaskState, Turn, Upkeep};
use super::step::{AfterStep, StepProgress};
use super::{IndexedView, Indexer, SHORTAGE_CHECK};
use crate::shard::executor::{Executor, Pool};

/// The pause before a step for which no query waits. Each step's view makes the next entries copy the paths that they
/// change.
const STEP_PAUSE: Duration = Duration::from_millis(20);
/// A slice of upkeep lasts as long as its wait for queries, within these bounds. So busy queries leave it about half of
/// the time.
const SHORTEST_SLICE: Duration = Duration::from_millis(5);
const LONGEST_SLICE: Duration = Duration::from_millis(250);
/// The pauses before the indexes are built again after a failure.
const FAILURE_PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));

type ExclusiveLock = OwnedRwLockWriteGuard<Indexes>;

/// Work on the indexes has panicked, or could not read flash.
struct IndexingFailed;

/// What a step leaves to its caller.
struct FinishedStep {
    lock: ExclusiveLock,
    /// The view that the indexes equal, if queries follow.
    view: Option<Box<View>>,
}

struct IndexerTask {
    executor: Arc<Executor>,
    indexer: Arc<Indexer>,
    state: TaskState,
}

/// Keeps the indexes current until the shard closes.
pub(in crate::shard) async fn index_keys(executor: Arc<Executor>) {
    let indexer = executor.indexer().clone();
    let mut task = IndexerTask { executor, indexer, state: TaskState::default() };
    let mut pauses = FAILURE_PAUSES;

    loop {
        let turn = task.wait_for_turn().await;
        match task.take_turn(turn).await {
            // The rescan may yet meet the cause of the last failure, so the pauses keep their length.
            Ok(()) if task.state.indexes.needs_rescan() => {}
            Ok(()) => pauses = FAILURE_PAUSES,
            Err(IndexingFailed) => {
                tracing::error!(
                    "the search indexer has failed; this member builds the shard's indexes again from its keys"
                );
                task.discard_indexes().await;
                pauses.pause().await;
            }
        }
    }
}

impl IndexerTask {
    fn next_action(&self) -> NextAction {
        self.state.next(Surroundings {
            replica: self.indexer.replica_phase(),
            is_step_awaited: self.indexer.has_changes_or_waiters(),
            is_rescan_paused: self.indexer.pause().is_some(),
        })
    }

    /// Waits until a turn is due.
    async fn wait_for_turn(&self) -> Turn {
        // Upkeep continues without a pause.
        self.indexer.account.review_pause();
        if let NextAction::Take(turn @ Turn::Upkeep(_)) = self.next_action() {
            return turn;
        }

        // Changes collect for a while, unless a query waits for them.
        let wakeup = self.indexer.engine.indexer_wakeup();
        let _ = timeout(STEP_PAUSE, wakeup.until(|| self.indexer.has_waiters())).await;

        let is_turn_due = || matches!(self.next_action(), NextAction::Take(_));
        loop {
            match self.next_action() {
                NextAction::Take(turn) => return turn,
                NextAction::PollMemory => {
                    let _ = timeout(SHORTAGE_CHECK, wakeup.until(is_turn_due)).await;
                    self.indexer.account.review_pause();
                }
                // Only a step frees positions, so an idle index needs one when the member is short of memory.
                NextAction::Sleep if self.state.indexes.has_positions => tokio::select! {
                    biased;
                    () = wakeup.until(is_turn_due) => {}
                    () = self.indexer.account.until_pressure() => return Turn::Step,
                },
                NextAction::Sleep => wakeup.until(is_turn_due).await,
            }
        }
    }

    /// Updates the indexes, and then the file of their graphs.
    async fn take_turn(&mut self, turn: Turn) -> Result<(), IndexingFailed> {
        let before_turn = self.state.indexes;
        self.update_indexes(turn).await?;

        match self.state.next_file_action(before_turn, self.indexer.engine.is_fed()) {
            Some(FileAction::Load) => self.load_graphs().await?,
            Some(FileAction::Save) => self.save_graphs().await?,
            Some(FileAction::Remove) => self.indexer.graph_file.remove().await,
            None => {}
        }
        Ok(())
    }

    /// Takes the lock once: for the turn's upkeep, and for the queries that wait. Runs at least one step.
    async fn update_indexes(&mut self, turn: Turn) -> Result<(), IndexingFailed> {
        let wait_began = Instant::now();
        let mut lock = self.lock().await;
        self.state.replica_at_last_turn = self.indexer.replica_phase();

        if let Turn::Upkeep(upkeep) = turn {
            lock = match upkeep {
                Upkeep::Rescan => self.reclaim(lock, IndexWork::Rescan, Urgency::Always).await?,
                Upkeep::Graphs => self.reclaim(lock, IndexWork::Graphs, Urgency::WhileAwaited).await?,
            };
            let slice = wait_began.elapsed().clamp(SHORTEST_SLICE, LONGEST_SLICE);
            lock = self.step(lock, AfterStep::Upkeep(upkeep, slice)).await?.lock;
        }

        // Invariant: these queries have arrived before their step takes its view. So they cannot share the step of the
        // upkeep.
        let waiters = std::mem::take(&mut *self.indexer.waiters.lock());
        if !waiters.is_empty() {
            let FinishedStep { lock, view } = self.step(lock, AfterStep::Queries).await?;
            let view = view.expect("invariant: a step keeps its view for queries");
            let indexed = Arc::new(IndexedView { indexes: lock.downgrade(), view: *view });
            for waiter in waiters {
                let _ = waiter.send(indexed.clone());
            }
        } else if turn == Turn::Step {
            self.step(lock, AfterStep::Nothing).await?;
        }
        Ok(())
    }

    async fn lock(&self) -> ExclusiveLock {
        self.indexer.indexes.clone().write_owned().await
    }

    /// Makes sure that no query has an index that some work changes.
    async fn reclaim(
        &mut self,
        mut lock: ExclusiveLock,
        work: IndexWork<'_>,
        urgency: Urgency,
    ) -> Result<ExclusiveLock, IndexingFailed> {
        for (name, bytes) in lock.shared_in_way_of(work) {
            let permit = self.indexer.reclaim(&lock, name, bytes, urgency).await;
            if let Some(permit) = permit {
                (lock, ()) = self.change(lock, move |indexes| permit.copy(indexes)).await?;
            }
        }
        Ok(lock)
    }

    /// Makes the indexes equal the latest state. After new definitions, it takes changes a second time.
    async fn step(&mut self, mut lock: ExclusiveLock, after: AfterStep) -> Result<FinishedStep, IndexingFailed> {
        let mut new_prefixes = None;
        loop {
            // While a member starts, its clock follows the replayed entries, so they do not look old.
            if self.indexer.replica_phase() == ReplicaPhase::Loading {
                self.indexer.engine.note_replay();
            }
            let taken = self.indexer.engine.take_index_changes(new_prefixes).await.ok_or(IndexingFailed)?;
            self.indexer.running_step.set_changed_at_ms(taken.changed_at_ms);
            lock = self.reclaim(lock, IndexWork::Apply(&taken.changes), Urgency::Always).await?;

            // The simulator has no background thread, so the duration of the step passes here.
            #[cfg(madsim)]
            tokio::time::sleep(Duration::from_micros(200)).await;

            let indexer = self.indexer.clone();
            let progress;
            (lock, progress) = self.change(lock, move |indexes| indexer.run_step(indexes, taken, after)).await?;

            match progress {
                StepProgress::NewPrefixes(prefixes) => new_prefixes = Some(prefixes),
                StepProgress::Done(view) => return Ok(FinishedStep { lock, view }),
            }
        }
    }

    /// Changes the indexes on a background thread, and records their new state. Returns the lock, and the result of
    /// `change`.
    async fn change<T: Send + 'static>(
        &mut self,
        mut lock: ExclusiveLock,
        change: impl FnOnce(&mut Indexes) -> T + Send + 'static,
    ) -> Result<(ExclusiveLock, T), IndexingFailed> {
        let indexer = self.indexer.clone();
        let work = move || {
            // If the change unwinds, the lock guards empty indexes, which no query accepts.
            let mut indexes = std::mem::take(&mut *lock);
            let result = change(&mut indexes);
            indexer.publish(&indexes);

            let summary = IndexSummary::of(&indexes);
            *lock = indexes;
            (lock, result, summary)
        };

        let (lock, result, summary) = self.executor.in_background(Pool::Indexing, work).await.ok_or(IndexingFailed)?;
        self.state.indexes = summary;
        self.executor.follow_index_memory();
        Ok((lock, result))
    }

    /// Starts over after a failure.
    async fn discard_indexes(&mut self) {
        let mut lock = self.lock().await;
        *lock = Indexes::default();
        self.state.indexes = IndexSummary::discarded();

        self.indexer.running_step.end_indexing();
        self.indexer.account.resume();
        self.indexer.publish(&lock);
    }

    async fn lock_for_graph_file(&mut self) -> Result<ExclusiveLock, IndexingFailed> {
        let lock = self.lock().await;
        self.reclaim(lock, IndexWork::GraphFile, Urgency::WhileAwaited).await
    }

    async fn load_graphs(&mut self) -> Result<(), IndexingFailed> {
        let Some(saved) = self.indexer.graph_file.read().await else { return Ok(()) };

        let lock = self.lock_for_graph_file().await?;
        self.change(lock, move |indexes| indexes.load_graphs(saved.bytes())).await.map(drop)
    }

    async fn save_graphs(&mut self) -> Result<(), IndexingFailed> {
        // During an earlier save, the graphs stay due until their next change.
        let Some(writer) = self.indexer.graph_file.writer() else { return Ok(()) };

        let lock = self.lock_for_graph_file().await?;
        let (_, bytes) = self.change(lock, Indexes::save_graphs).await?;
        writer.start(bytes);
        Ok(())
    }
}
