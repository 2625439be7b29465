//! Deliberate faults for the simulator and for unit tests, like `quorate_storage::mutants`. This crate must not depend
//! on that one.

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
    /// A connection receives a large request without a reservation. Sessions have this fault.
    RequestsNotReserved,
    /// A key notifies one call, however many elements it has.
    OnlyOneCallNotified,
    /// The removal of a notified call does not notify the next one.
    NoCheckAfterCancel,
    /// A shard's watermark passes its locks.
    WatermarkIgnoresLocks,
    /// The change log accepts records that do not continue it.
    AppendUnchecked,
    /// A round of the record transfer counts although it may lack a shard.
    RelayIgnoresMoves,
    /// A unit does not follow what its member has seen in other shards.
    FloorIgnored,
    /// The change log has a SWAPDB for each shard.
    KeylessCommandRepeated,
    /// All runs of increments in a cell have the same number.
    RunReused,
    /// A write leaves the cells of other types alive.
    OtherTypesKept,
    /// A group skips an entry that arrives behind its last id.
    LateEntrySkipped,
    /// A group acknowledges all entries of a site up to one whose round is incomplete.
    IncompleteRoundAcknowledged,
    /// WAITSITES treats local writes like merges.
    WriteNotAwaited,
    /// A round omits the cells that came from other sites.
    NoRelay,
    /// A peer merges each page of a large key at once.
    PartsNotHeld,
    /// A site merges a page whose round starts after its cursor.
    GapAccepted,
    /// A site merges a page from a view before its cursor.
    StalePageAccepted,
    /// Collection waits for only one peer.
    OneAckIsEnough,
    /// A merge stores tombstones that were collected.
    TombstonesAlwaysStored,
    /// Expiry does not wait for the peers.
    ExpiredEarly,
    /// A round reports the latest time of any site.
    HorizonFromHybridClock,
    /// The removal of a key cancels its TTL.
    DeleteCancelsTtl,
    /// Collection drops a TTL without a tombstone.
    LiveTtlDropped,
    /// Collection cancels a TTL whose data may still arrive.
    UnstableTtlCancelled,
    /// Each write of a TTL counts as the creation of its key.
    BirthForgotten,
    /// A new key revives the expired data of another site.
    LapseIgnored,
    /// The TTL of a deleted key applies to the data of another site.
    DeletedTtlCounts,
    /// A site accepts the list of a site that it does not know.
    StrangerAccepted,
    /// A change of the list of sites keeps the acks and times.
    NewListKeepsAcks,
    /// A site merges a page from a sender with another list.
    OtherListAccepted,
    /// The target of a move keeps its own revision.
    RevisionKeptInMove,
    /// Clients see the old revisions of the keys of a swapped database.
    MinimumNotRaised,
    /// The target of a move does not get the minimums of the revisions.
    MinimumsLeftBehind,
    /// The mark of a missing key that a client watches stays when the key is created.
    MarkOutlivesCreation,
    /// WATCH does not notice that a database was swapped.
    SwapUnnoticed,
    /// An event stream takes the events of a repeated batch again.
    RepeatedBatchAccepted,
    /// The target of a move does not get the queues of event streams.
    QueueLeftBehind,
    /// A rollback keeps the events of its changes.
    RolledBackEventKept,
    /// A round covers the buckets that its shard has released.
    ReleasedBucketSent,
    /// Cells that return from a coordinator keep its revisions.
    CoordinatorRevisionsKept,
    /// The sweep installs a leaf that has changed since it was written to flash.
    StaleLeafInstalled,
    /// The sweep frees a block that a view still needs.
    BlockFreedUnderView,
    /// A quick read treats a key on flash as missing.
    MissCountsAsAbsent,
    /// A split value that was loaded from flash has lost the revisions of its chunks.
    ChunkRevisionsLost,
    /// A block from flash is used although its checksum is wrong.
    BlockChecksumIgnored,
    /// Search indexes overlook the buckets that a shard has adopted or released.
    MoveWithoutRescan,
    /// A query overlooks the vectors that are not linked into the graph yet. The crate `search` has this fault.
    UnlinkedVectorsIgnored,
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

#[cfg(madsim)]
thread_local!(static PAGE_BYTES: Cell<usize> = const { Cell::new(usize::MAX) });

/// Limits the pages of all sites of the run on this thread. That is no fault.
#[cfg(madsim)]
pub fn limit_pages(bytes: usize) {
    PAGE_BYTES.set(bytes);
}

/// See [`limit_pages`].
#[cfg(madsim)]
pub(crate) fn page_limit() -> usize {
    PAGE_BYTES.get()
}
