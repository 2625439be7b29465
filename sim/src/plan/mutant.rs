//! Deliberate faults (mutants) of the kinds that similar stores have had, to prove that the oracles detect them.
//!
//! Most are injected around the server, into parts that only the simulator provides: the disk, the rows, the checked
//! engine, the client. A fault that must be inside the server is one line there, guarded by `quorate_storage::mutants`,
//! which exists only under `--cfg madsim`. No release contains any of them.

pub use quorate_keyspace::base::mutants::Mutant as InKeyspace;
pub use quorate_storage::mutants::Mutant as Inside;

/// A deliberate fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    AckBeforeFsync,
    CheckpointNotDurable,
    SegmentsNotSynced,
    LocalReads,
    LocalClockInApply,
    SkippedEntry,
    EntryAppliedTwice,
    RepliesSwapped,
    OldView,
    ChunkLost,
    OrderLost,
    RetriedAfterUnknown,
    FailureThatHappened,
    SplitExec,
    LocalReadsAnywhere,
    CoarseClock,
    TimeLost,
    LoadNotAwaited,
    MessagesLost,
    PublishedAtOnce,
    LocalFailureIsPanic,
    IdempotencyKeysForgotten,
    ProtectedKeysEvicted,
    Inside(Inside),
    InKeyspace(InKeyspace),
}

/// Sets the fault inside the server, if it is one, for the run on this thread.
pub fn inject(mutant: Option<Mutant>) {
    quorate_storage::mutants::set(if let Some(Mutant::Inside(inside)) = mutant { Some(inside) } else { None });
    quorate_keyspace::base::mutants::set(if let Some(Mutant::InKeyspace(inside)) = mutant {
        Some(inside)
    } else {
        None
    });
}
