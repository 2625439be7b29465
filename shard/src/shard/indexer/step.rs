//! The part of a step that runs on a background thread, under the exclusive lock: it indexes the changes that the task
//! has taken, and then does the turn's upkeep.

use std::sync::Arc;
use std::time::Duration;

use quorate_keyspace::View;
use quorate_keyspace::keyspace::IndexedPrefixes;
use quorate_search::Indexes;
use tokio::time::Instant;

use super::Indexer;
use super::state::Upkeep;
use crate::shard::engine::TakenChanges;

/// A step leaves replayed changes to a rescan after this time. A replay can pile up any number of them, and during a
/// step, queries and FT.INFO can only wait.
const LONGEST_REPLAY_STEP: Duration = Duration::from_millis(250);

/// What follows a step, under the same lock.
#[derive(Clone, Copy)]
pub(super) enum AfterStep {
    Nothing,
    /// Queries run on the step's view.
    Queries,
    /// A slice of upkeep of about this length.
    Upkeep(Upkeep, Duration),
}

/// The result of indexing some changes.
pub(super) enum StepProgress {
    /// The definitions have changed. The step continues once the keyspace watches these prefixes.
    NewPrefixes(Vec<Vec<u8>>),
    /// The step has ended. It keeps its view only for queries.
    Done(Option<Box<View>>),
}

impl Indexer {
    /// Indexes the changes, and does what follows the step. Frees their view on this thread, unless queries need it.
    pub(super) fn run_step(&self, indexes: &mut Indexes, taken: TakenChanges, after: AfterStep) -> StepProgress {
        if let Some(prefixes) = self.index_changes(indexes, &taken) {
            *self.prefixes.lock() = Arc::new(IndexedPrefixes::new(prefixes.clone()));
            return StepProgress::NewPrefixes(prefixes);
        }

        let changes = taken.changes;
        self.account.restore_positions(indexes, &changes.view);
        let view = match after {
            AfterStep::Nothing => None,
            AfterStep::Queries => Some(Box::new(changes.view)),
            AfterStep::Upkeep(Upkeep::Rescan, slice) => {
                self.account.rescan(indexes, &changes.view, slice.as_millis() as usize);
                None
            }
            AfterStep::Upkeep(Upkeep::Graphs, slice) => {
                // The graphs need no view, which would keep old data alive meanwhile.
                drop(changes);
                indexes.work_on_graphs(slice.as_millis() as usize);
                None
            }
        };

        self.account.limit_positions(indexes);
        indexes.compact(self.account.compaction());
        StepProgress::Done(view)
    }

    /// Returns the prefixes of all indexes if the definitions have changed.
    fn index_changes(&self, indexes: &mut Indexes, taken: &TakenChanges) -> Option<Vec<Vec<u8>>> {
        let changes = &taken.changes;

        // A long step slows writes down. That would help neither a replay, nor the freeing of a whole index.
        let may_free_index = changes.has_new_definitions || changes.is_replaced;
        if !may_free_index && !taken.are_replayed {
            self.running_step.begin_indexing();
        }

        let may_change_rescan = may_free_index || changes.stale_buckets != 0;
        if may_change_rescan {
            self.account.resume();
        }

        let ends_at = taken.are_replayed.then(|| Instant::now() + LONGEST_REPLAY_STEP);
        let has_time = || ends_at.is_none_or(|ends_at| Instant::now() < ends_at);
        let has_room = self.account.limit_of_step();
        let prefixes = indexes.apply(changes, |grown| has_time() && has_room(grown));
        self.running_step.end_indexing();
        self.running_step.set_changed_at_ms(0);
        prefixes
    }
}
