//! Deliberate faults for the simulator, like `quorate_storage::mutants`. This crate must not depend on that one.

use std::cell::Cell;

/// A deliberate fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// A shard serves slots that it has released.
    OwnershipUnchecked,
    /// A read outside the log sees keys that a transaction has locked.
    ReadsIgnoreLocks,
    /// Buckets that have moved do not count as changed, so the next checkpoint omits them.
    FloorNotRaised,
    /// All units of a batch run as the user of the first.
    FirstAdmissionForAll,
    /// The writes of a pipeline run in parallel, although `pipeline-order` is `strict`. Sessions have this fault.
    StrictRunsInParallel,
    /// A key notifies one call, however many elements it has.
    OnlyOneCallNotified,
    /// The removal of a notified call does not notify the next one.
    NoCheckAfterCancel,
}

thread_local!(static HERE: Cell<Option<Mutant>> = const { Cell::new(None) });

/// Sets the fault for all members of the run on this thread.
pub fn set(mutant: Option<Mutant>) {
    HERE.set(mutant);
}

/// Whether this fault is set.
pub fn on(mutant: Mutant) -> bool {
    HERE.get() == Some(mutant)
}
