//! The part of a step that runs on a background thread, under the exclusive lock: it indexes the changes that the task
//! has taken, and then does the turn's upkeep.

use std::time::Duration;

use quorate_keyspace::{IndexChanges, View};
use quorate_search::Indexes;

use super::Indexer;
use super::state::Upkeep;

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
    pub(super) fn run_step(&self, indexes: &mut Indexes, changes: IndexChanges, after: AfterStep) -> StepProgress {
        if let Some(prefixes) = self.index_changes(indexes, &changes) {
            return StepProgress::NewPrefixes(prefixes);
        }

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
    fn index_changes(&self, indexes: &mut Indexes, changes: &IndexChanges) -> Option<Vec<Vec<u8>>> {
        // A long step slows writes down. Freeing a whole index takes long as well, but slower writes would not help.
        let may_free_index = changes.has_new_definitions || changes.is_replaced;
        if !may_free_index {
            self.running_step.begin_indexing();
        }

        let may_change_rescan = may_free_index || changes.stale_buckets != 0;
        if may_change_rescan {
            self.account.resume();
        }

        let prefixes = indexes.apply(changes, self.account.limit_of_step());
        self.running_step.end_indexing();
        self.running_step.set_changed_at_ms(0);
        prefixes
    }
}
