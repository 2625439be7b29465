//! The indexer's state machine. It only decides, without a clock, a lock or IO; `task.rs` acts.
//!
//! The task takes *turns*. In each, it holds the exclusive lock once, and runs a step. A turn may also do a slice of
//! *upkeep*: it continues the rescans, or works on the graphs of vector fields. After each change of the indexes, the
//! task reads their [`IndexState`] from them.
//!
//! | state | upkeep | next state |
//! |---|---|---|
//! | `NoIndexes` | none | `Rescanning` when a step finds a definition |
//! | `Rescanning` | the rescan; while that has paused for memory, the graphs | `Linking` or `Complete` when all rescans end |
//! | `Linking` | the graphs | `Complete` when they have no work left |
//! | `Complete` | none | `Linking` when a step changes vectors |
//! | `Discarded` | the rescan, whose step finds the definitions again | `Rescanning` |
//!
//! Three transitions start in any state. A step that begins a rescan leads to `Rescanning`, and one that finds no
//! definition to `NoIndexes`. A failure leads to `Discarded`.
//!
//! [`TaskState::next`] chooses the next turn, or a wait. After each turn, [`TaskState::next_file_action`] chooses what
//! to do with the file of the graphs (`graph_file.rs`):
//!
//! | first condition that holds | action | transition |
//! |---|---|---|
//! | the replica is loading | none | none |
//! | no rescan runs, a graph could load, and the load is `Untried` | `Load` | `Tried`, while the first two hold |
//! | the graphs have changed much | `Save` | none |
//! | the last index is gone, or the file is `Needed` and no graph is large any more | `Remove` | `Unneeded`, until a graph is large |
//!
//! Invariant: while the replica loads, the graphs get no upkeep. The saved graphs fit only the state at the end of the
//! log, and load only into graphs without links.

use quorate_search::Indexes;

/// How far the indexes are built.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum IndexState {
    /// The last step found no definition, or no step has run yet.
    #[default]
    NoIndexes,
    /// An index is incomplete.
    Rescanning { has_graph_work: bool },
    /// All indexes are complete, but a graph has nodes to link or to remove.
    Linking,
    /// Only a change of the keyspace causes more work.
    Complete,
    /// The indexes were thrown away after a failure.
    Discarded,
}

impl IndexState {
    fn of(indexes: &Indexes) -> Self {
        if indexes.is_empty() {
            Self::NoIndexes
        } else if indexes.needs_rescan() {
            Self::Rescanning { has_graph_work: indexes.has_graph_work() }
        } else if indexes.has_graph_work() {
            Self::Linking
        } else {
            Self::Complete
        }
    }

    fn has_indexes(self) -> bool {
        !matches!(self, Self::NoIndexes | Self::Discarded)
    }

    fn needs_rescan(self) -> bool {
        matches!(self, Self::Rescanning { .. } | Self::Discarded)
    }

    fn has_graph_work(self) -> bool {
        matches!(self, Self::Rescanning { has_graph_work: true } | Self::Linking)
    }
}

/// What the task remembers of the indexes after a change, so that it can decide without their lock.
#[derive(Clone, Copy, Default)]
pub(super) struct IndexSummary {
    state: IndexState,
    has_large_graphs: bool,
    could_load_graphs: bool,
    should_save_graphs: bool,
    pub(super) has_positions: bool,
}

impl IndexSummary {
    pub(super) fn of(indexes: &Indexes) -> Self {
        Self {
            state: IndexState::of(indexes),
            has_large_graphs: indexes.has_large_graphs(),
            could_load_graphs: indexes.could_load_graphs(),
            should_save_graphs: indexes.should_save_graphs(),
            has_positions: indexes.has_positions(),
        }
    }

    /// The summary after a failure. It makes a turn due, even if no key changes.
    pub(super) fn discarded() -> Self {
        Self { state: IndexState::Discarded, ..Self::default() }
    }

    pub(super) fn needs_rescan(self) -> bool {
        self.state.needs_rescan()
    }
}

/// Whether the replica has reached the end of its own log.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ReplicaPhase {
    /// It loads its checkpoint, or replays its log.
    Loading,
    #[default]
    Running,
}

/// Whether the file was read for the graphs that could load now. A second read would find nothing new.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum GraphLoad {
    #[default]
    Untried,
    Tried,
}

/// Whether a graph has been large enough for the file since the file was last removed.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum FileNeed {
    #[default]
    Unneeded,
    Needed,
}

/// What the decisions need to know of the rest of the member.
#[derive(Clone, Copy)]
pub(super) struct Surroundings {
    pub(super) replica: ReplicaPhase,
    /// Whether changes or queries wait for a step.
    pub(super) is_step_awaited: bool,
    /// Whether the rescan has paused for lack of memory.
    pub(super) is_rescan_paused: bool,
}

/// What the task does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextAction {
    Take(Turn),
    /// Wait for a step to become due, and meanwhile check whether the paused rescan may continue.
    PollMemory,
    /// Wait for a step to become due.
    Sleep,
}

/// Why the task takes the exclusive lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// For a step alone.
    Step,
    /// For a step, and a slice of this upkeep.
    Upkeep(Upkeep),
}

/// Work that takes too long for one turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Upkeep {
    Rescan,
    Graphs,
}

/// What the task does with the file of the graphs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileAction {
    Load,
    Save,
    Remove,
}

/// See the module's documentation.
#[derive(Default)]
pub(super) struct TaskState {
    pub(super) indexes: IndexSummary,
    /// The replica's phase when the last turn got the lock.
    pub(super) replica_at_last_turn: ReplicaPhase,
    graph_load: GraphLoad,
    file_need: FileNeed,
}

impl TaskState {
    /// Decides what the task does next. Upkeep comes first, because its turn includes a step.
    pub(super) fn next(&self, surroundings: Surroundings) -> NextAction {
        let state = self.indexes.state;

        if state.needs_rescan() && !surroundings.is_rescan_paused {
            return NextAction::Take(Turn::Upkeep(Upkeep::Rescan));
        }
        if state.has_graph_work() && self.replica_at_last_turn == ReplicaPhase::Running {
            return NextAction::Take(Turn::Upkeep(Upkeep::Graphs));
        }

        // A step follows the end of loading, so that the saved graphs can load before any node is linked.
        let has_just_loaded =
            self.replica_at_last_turn == ReplicaPhase::Loading && surroundings.replica == ReplicaPhase::Running;
        if surroundings.is_step_awaited || (has_just_loaded && state.has_indexes()) {
            return NextAction::Take(Turn::Step);
        }

        if surroundings.is_rescan_paused { NextAction::PollMemory } else { NextAction::Sleep }
    }

    /// Decides what to do with the file of the graphs after a turn, and counts that as done.
    ///
    /// `is_fed`: this member's clients rely on a feed. That holds for a replica that has freed its state for a
    /// snapshot. It has no indexes then, but needs its graphs again.
    pub(super) fn next_file_action(&mut self, before_turn: IndexSummary, is_fed: bool) -> Option<FileAction> {
        if self.replica_at_last_turn == ReplicaPhase::Loading {
            return None;
        }

        let indexes = self.indexes;
        if indexes.has_large_graphs {
            self.file_need = FileNeed::Needed;
        }

        let could_load = indexes.could_load_graphs && !indexes.needs_rescan();
        if !could_load {
            self.graph_load = GraphLoad::Untried;
        } else if self.graph_load == GraphLoad::Untried {
            self.graph_load = GraphLoad::Tried;
            return Some(FileAction::Load);
        }

        if indexes.should_save_graphs {
            return Some(FileAction::Save);
        }

        let has_dropped_all = before_turn.state.has_indexes() && !indexes.state.has_indexes();
        // The graphs of an incomplete index do not count as large, but may be so again after its rescan.
        let has_shrunk = self.file_need == FileNeed::Needed && !indexes.has_large_graphs && !indexes.needs_rescan();
        if (has_dropped_all || has_shrunk) && !is_fed {
            self.file_need = FileNeed::Unneeded;
            return Some(FileAction::Remove);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUIET: Surroundings =
        Surroundings { replica: ReplicaPhase::Running, is_step_awaited: false, is_rescan_paused: false };
    const PAUSED: Surroundings = Surroundings { is_rescan_paused: true, ..QUIET };

    fn task_in(state: IndexState) -> TaskState {
        TaskState { indexes: IndexSummary { state, ..IndexSummary::default() }, ..TaskState::default() }
    }

    #[test]
    fn a_paused_rescan_leaves_its_turns_to_graphs_and_steps() {
        let task = task_in(IndexState::Rescanning { has_graph_work: true });
        assert_eq!(task.next(QUIET), NextAction::Take(Turn::Upkeep(Upkeep::Rescan)));
        assert_eq!(task.next(PAUSED), NextAction::Take(Turn::Upkeep(Upkeep::Graphs)));

        let task = task_in(IndexState::Rescanning { has_graph_work: false });
        assert_eq!(task.next(PAUSED), NextAction::PollMemory);
        assert_eq!(task.next(Surroundings { is_step_awaited: true, ..PAUSED }), NextAction::Take(Turn::Step));
    }

    #[test]
    fn saved_graphs_load_once_and_before_any_node_is_linked() {
        let mut task = task_in(IndexState::Linking);
        task.indexes.could_load_graphs = true;
        task.replica_at_last_turn = ReplicaPhase::Loading;
        assert_eq!(task.next(Surroundings { replica: ReplicaPhase::Loading, ..QUIET }), NextAction::Sleep);
        assert_eq!(task.next_file_action(task.indexes, false), None);
        assert_eq!(task.next(QUIET), NextAction::Take(Turn::Step));

        task.replica_at_last_turn = ReplicaPhase::Running;
        assert_eq!(task.next_file_action(task.indexes, false), Some(FileAction::Load));
        assert_eq!(task.next_file_action(task.indexes, false), None);
        assert_eq!(task.next(QUIET), NextAction::Take(Turn::Upkeep(Upkeep::Graphs)));
    }

    #[test]
    fn the_file_goes_with_the_last_index_unless_the_shard_is_fed() {
        let before_turn = task_in(IndexState::Complete).indexes;
        let mut task = task_in(IndexState::NoIndexes);
        assert_eq!(task.next_file_action(before_turn, true), None);
        assert_eq!(task.next_file_action(before_turn, false), Some(FileAction::Remove));
    }
}
