//! The task that keeps a replica's indexes current. It sleeps while they have no work, and so always in a tenant
//! without an index.
//!
//! Besides steps, it does *upkeep*: it continues rescans, and links vectors into their graphs. Upkeep needs the
//! exclusive lock, so it runs in short slices, between which queries get their turn.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use quorate_keyspace::View;
use quorate_raft::Backoff;
use quorate_search::Indexes;
use tokio::sync::OwnedRwLockWriteGuard;
use tokio::time::{Instant, sleep, timeout};

use super::{IndexedView, Indexer, LONGEST_HOLD, NO_STEP};
use crate::shard::engine::TakenChanges;
use crate::shard::executor::{Executor, Pool};

/// The pause before a step for which no query waits. Each step's view makes the next entries copy the paths that they
/// change.
const STEP_PAUSE: Duration = Duration::from_millis(20);
/// A slice of upkeep lasts as long as its wait for the lock, within these bounds. So busy queries leave it about half
/// of the time.
const SHORTEST_SLICE: Duration = Duration::from_millis(5);
const LONGEST_SLICE: Duration = Duration::from_millis(250);
/// A paused rescan checks the memory at this interval. Nothing signals that a limit has risen, or that other replicas
/// have shrunk.
const SHORTAGE_CHECK: Duration = Duration::from_millis(250);
/// The pauses before the indexes are built again after a failure.
const FAILURE_PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));

type Lock = OwnedRwLockWriteGuard<Indexes>;

/// What follows a step, under the same lock.
#[derive(Clone, Copy)]
enum Sequel {
    Nothing,
    /// Queries run on the step's view.
    Queries,
    /// A slice of upkeep of about this length.
    Upkeep(Upkeep, Duration),
}

#[derive(Clone, Copy)]
enum Upkeep {
    Rescan,
    Graphs,
}

/// The result of applying some changes.
enum Applied {
    /// The definitions have changed. The step continues once the keyspace watches these prefixes.
    NewPrefixes(Vec<Vec<u8>>),
    /// The step has ended. It keeps its view only for queries.
    Done(Option<Box<View>>),
}

/// What the indexes needed after their last change.
#[derive(Clone, Copy, Default)]
struct Needs {
    has_indexes: bool,
    has_rescan: bool,
    has_graph_work: bool,
    has_large_graphs: bool,
    could_load_graphs: bool,
    should_save_graphs: bool,
}

impl Needs {
    fn of(indexes: &Indexes) -> Self {
        Self {
            has_indexes: !indexes.is_empty(),
            has_rescan: indexes.needs_rescan(),
            has_graph_work: indexes.has_graph_work(),
            has_large_graphs: indexes.has_large_graphs(),
            could_load_graphs: indexes.could_load_graphs(),
            should_save_graphs: indexes.should_save_graphs(),
        }
    }
}

/// The state of the task. Its methods return `None` if their work has panicked, or could not read flash.
struct IndexerTask {
    executor: Arc<Executor>,
    indexer: Arc<Indexer>,
    needs: Needs,
    /// Whether the replica was loading when the last step began.
    was_loading: bool,
    /// Whether the graphs had their chance to load since [`Needs::could_load_graphs`] became true.
    has_tried_loading: bool,
    /// Whether a graph has been large since the file of the graphs was last removed.
    had_large_graphs: bool,
}

/// Keeps the indexes current until the shard closes.
pub(in crate::shard) async fn index_keys(executor: Arc<Executor>) {
    let indexer = executor.indexer().clone();
    let mut task = IndexerTask {
        executor,
        indexer,
        needs: Needs::default(),
        was_loading: false,
        has_tried_loading: false,
        had_large_graphs: false,
    };
    let mut pauses = FAILURE_PAUSES;

    loop {
        task.until_due().await;
        if task.work().await.is_some() {
            if !task.needs.has_rescan {
                pauses = FAILURE_PAUSES;
            }
            continue;
        }

        tracing::error!("the search indexer has failed; this member builds the shard's indexes again from its keys");
        task.reset().await;
        pauses.pause().await;
    }
}

impl IndexerTask {
    fn due_upkeep(&self) -> Option<Upkeep> {
        if self.needs.has_rescan && self.indexer.pause().is_none() {
            return Some(Upkeep::Rescan);
        }
        (self.needs.has_graph_work && !self.was_loading).then_some(Upkeep::Graphs)
    }

    /// Whether a step is due. One follows the end of loading, so that the saved graphs can load before any node is
    /// linked.
    fn is_step_due(&self) -> bool {
        let has_loaded = self.was_loading && !self.indexer.is_loading.load(SeqCst);
        self.indexer.has_changes_or_waiters() || has_loaded && self.needs.has_indexes
    }

    /// Waits until there is work.
    async fn until_due(&self) {
        self.indexer.account.review_pause();
        if self.due_upkeep().is_some() {
            return;
        }

        let wakeup = self.indexer.engine.indexer_wakeup();
        let _ = timeout(STEP_PAUSE, wakeup.until(|| self.indexer.has_waiters())).await;
        while self.indexer.pause().is_some() && !self.is_step_due() {
            let _ = timeout(SHORTAGE_CHECK, wakeup.until(|| self.is_step_due())).await;
            self.indexer.account.review_pause();
            if self.due_upkeep().is_some() {
                return;
            }
        }
        wakeup.until(|| self.is_step_due()).await;
    }

    /// Takes the lock once: for a slice of upkeep, and for a step.
    async fn work(&mut self) -> Option<()> {
        let before = self.needs;
        let upkeep = self.due_upkeep();
        let began = Instant::now();
        let mut lock = self.lock().await;
        self.was_loading = self.indexer.is_loading.load(SeqCst);

        if let Some(upkeep) = upkeep {
            let slice = began.elapsed().clamp(SHORTEST_SLICE, LONGEST_SLICE);
            (lock, _) = self.step(lock, Sequel::Upkeep(upkeep, slice)).await?;
        }

        // Invariant: these queries have arrived before the step takes its view.
        let waiters = std::mem::take(&mut *self.indexer.waiters.lock());
        if !waiters.is_empty() {
            let (lock, view) = self.step(lock, Sequel::Queries).await?;
            let indexed = Arc::new(IndexedView { indexes: lock.downgrade(), view: *view? });
            for waiter in waiters {
                let _ = waiter.send(indexed.clone());
            }
        } else if upkeep.is_some() {
            drop(lock);
        } else {
            self.step(lock, Sequel::Nothing).await?;
        }

        if self.was_loading { Some(()) } else { self.follow_graphs(before).await }
    }

    /// Takes the exclusive lock. Cancels long queries if changes or other queries wait for it, but not for work on
    /// graphs.
    async fn lock(&self) -> Lock {
        let indexer = &self.indexer;
        let cancel_queries = async {
            sleep(LONGEST_HOLD).await;
            indexer.engine.indexer_wakeup().until(|| self.needs.has_rescan || indexer.has_changes_or_waiters()).await;
            indexer.is_held_up.store(true, SeqCst);
            indexer.held_up.notify();
            std::future::pending().await
        };

        let lock = tokio::select! {
            biased;
            lock = indexer.indexes.clone().write_owned() => lock,
            never = cancel_queries => never,
        };
        indexer.is_held_up.store(false, SeqCst);
        lock
    }

    /// Makes the indexes equal the latest state. Returns that state if queries follow.
    async fn step(&mut self, mut lock: Lock, sequel: Sequel) -> Option<(Lock, Option<Box<View>>)> {
        let mut prefixes = None;
        loop {
            let taken = self.indexer.engine.take_index_changes(prefixes).await?;
            self.indexer.changed_at_ms.store(taken.changed_at_ms, SeqCst);

            // The simulator has no background thread, so the duration of the step passes here.
            #[cfg(madsim)]
            sleep(Duration::from_micros(200)).await;

            let indexer = self.indexer.clone();
            let applied;
            (lock, applied) = self.change(lock, move |indexes| indexer.apply(indexes, taken, sequel)).await?;
            match applied {
                Applied::NewPrefixes(new) => prefixes = Some(new),
                Applied::Done(view) => return Some((lock, view)),
            }
        }
    }

    /// Changes the indexes on a background thread.
    async fn change<T: Send + 'static>(
        &mut self,
        mut lock: Lock,
        change: impl FnOnce(&mut Indexes) -> T + Send + 'static,
    ) -> Option<(Lock, T)> {
        let indexer = self.indexer.clone();
        let work = move || {
            // If the change unwinds, the lock guards empty indexes, which no query accepts.
            let mut indexes = std::mem::take(&mut *lock);
            let result = change(&mut indexes);
            indexer.publish(&indexes);

            let needs = Needs::of(&indexes);
            *lock = indexes;
            (lock, result, needs)
        };

        let (lock, result, needs) = self.executor.in_background(Pool::Indexing, work).await?;
        self.needs = needs;
        self.executor.follow_index_memory();
        Some((lock, result))
    }

    /// Starts over after a failure.
    async fn reset(&mut self) {
        let mut lock = self.lock().await;
        *lock = Indexes::default();
        self.indexer.step_began_ms.store(NO_STEP, SeqCst);
        self.indexer.account.resume();
        self.indexer.publish(&lock);

        // The next step finds the definitions again, even if no key changes.
        self.needs = Needs { has_rescan: true, ..Needs::default() };
    }

    /// Loads, saves or removes the file of the graphs, if that is due.
    async fn follow_graphs(&mut self, before: Needs) -> Option<()> {
        let needs = self.needs;
        let could_load = needs.could_load_graphs && !needs.has_rescan;
        self.has_tried_loading &= could_load;
        self.had_large_graphs |= needs.has_large_graphs;

        let has_dropped_all = before.has_indexes && !needs.has_indexes;
        let has_shrunk = self.had_large_graphs && !needs.has_large_graphs && !needs.has_rescan;
        // A replica that has freed its state for a snapshot needs its graphs again.
        let is_obsolete = (has_dropped_all || has_shrunk) && !self.indexer.engine.is_fed();

        if could_load && !self.has_tried_loading {
            self.has_tried_loading = true;
            self.load_graphs().await?;
        } else if needs.should_save_graphs {
            self.save_graphs().await?;
        } else if is_obsolete {
            self.had_large_graphs = false;
            self.indexer.graph_file.remove().await;
        }
        Some(())
    }

    async fn load_graphs(&mut self) -> Option<()> {
        let Some(saved) = self.indexer.graph_file.read().await else { return Some(()) };
        let lock = self.lock().await;
        self.change(lock, move |indexes| indexes.load_graphs(saved.bytes())).await.map(drop)
    }

    async fn save_graphs(&mut self) -> Option<()> {
        // During an earlier save, the graphs stay due until their next change.
        let Some(writer) = self.indexer.graph_file.writer() else { return Some(()) };
        let lock = self.lock().await;
        let (_, bytes) = self.change(lock, Indexes::save_graphs).await?;
        writer.start(bytes);
        Some(())
    }
}

impl Indexer {
    fn has_changes_or_waiters(&self) -> bool {
        self.engine.index_changed_at_ms() != 0 || self.has_waiters()
    }

    /// The part of a step that runs on a background thread. The view is freed there too, unless queries need it.
    fn apply(&self, indexes: &mut Indexes, taken: TakenChanges, sequel: Sequel) -> Applied {
        let changes = taken.changes;

        // Freeing a whole index takes long as well, but slower writes would not help with that.
        let may_free_index = changes.has_new_definitions || changes.is_replaced;
        if !may_free_index {
            self.step_began_ms.store(self.created.elapsed().as_millis() as u64, SeqCst);
        }
        if may_free_index || changes.stale_buckets != 0 {
            self.account.resume();
        }
        let prefixes = indexes.apply(&changes, self.account.limit_of_step());
        self.step_began_ms.store(NO_STEP, SeqCst);
        self.changed_at_ms.store(0, SeqCst);

        if let Some(prefixes) = prefixes {
            return Applied::NewPrefixes(prefixes);
        }

        let view = match sequel {
            Sequel::Nothing => None,
            Sequel::Queries => Some(Box::new(changes.view)),
            Sequel::Upkeep(Upkeep::Rescan, slice) => {
                self.account.rescan(indexes, &changes.view, slice.as_millis() as usize);
                None
            }
            Sequel::Upkeep(Upkeep::Graphs, slice) => {
                drop(changes);
                indexes.work_on_graphs(slice.as_millis() as usize);
                None
            }
        };
        indexes.compact(self.account.compaction());
        Applied::Done(view)
    }
}
