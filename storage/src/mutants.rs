//! Deliberate faults, with which the simulator proves that its checks detect them. They exist only in simulator builds
//! (`--cfg madsim`), never in a release.
//!
//! They live in this crate because all other crates of a member depend on it. Each fault is one line where the real bug
//! would be.

use std::cell::Cell;

/// A deliberate fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// Recovery accepts the end of the log although its checksums are wrong.
    TornTailAccepted,
    /// Members acknowledge the entries of a tenant with `appendfsync always` like those of its neighbour with
    /// `everysec`.
    LedgerSyncedLater,
    /// A replica keeps committed entries that a power failure has taken from the majority.
    ForkIgnored,
    /// The copy of a replica counts as a second witness in a comparison.
    CopiesVote,
    /// A replica serves its keys during a dispute.
    DisputedStateServes,
    /// A dispute ends once the replicas agree, although one has left or copied another.
    AgreementEndsDispute,
    /// A replica leaves although the others may all be copies of one wrong state.
    RemovalBeforeComparison,
    /// A replica drops an outvoted state without keeping it in a file.
    OutvotedStateNotKept,
    /// A restarted member forgets its vote.
    VoteForgotten,
    /// A restarted member takes part in elections at once.
    NoRestartGuard,
    /// The lease lasts as long as the followers' promise, without the safety margin.
    LeaseWithoutMargin,
    /// The lease stays valid during a leadership transfer.
    LeaseDuringTransfer,
    /// The lease is valid before the leader has applied an entry of its own term.
    ReadBeforeOwnTerm,
    /// The leader checks its lease now and then, and relies on the last result however old it is.
    StaleLeaseCheck,
    /// With `read-mode quorum`, a leader that holds its lease asks no majority.
    QuorumTrustsLease,
    /// Installing a snapshot keeps the old membership.
    SnapshotWithoutMembership,
    /// A member does not reconnect to a peer after the connection broke.
    NoReconnect,
    /// A new leader evicts for a member that has not applied the evictions of the old one.
    NewLeaderEvictsAgain,
    /// Members refuse a removed one only after a further entry, which its leader may never write.
    RemovalNotRecorded,
    /// A candidate ignores a vote that takes longer than an election timeout.
    LateVoteIgnored,
    /// Slow work runs in place: reads under the lock, entries on the consensus thread.
    SlowWorkInline,
    /// A follower reads before it has applied the leader's index.
    FollowerReadsAtOnce,
    /// A restarted member serves reads before it has caught up with the state that it served earlier.
    NoCatchUp,
    /// Keys expire by the wall clock of the member that serves the request.
    WallClockExpiry,
    /// A leader that reaches no majority keeps leading.
    LeaderWithoutMajority,
    /// A vote request for a transfer by a former leader overrides the current leader's lease.
    StaleTransferVoteAccepted,
    /// A leader that has named its successor waits for that member's vote request instead of voting for it at once.
    LeaderWaitsForSuccessor,
    /// The leader holds back writes for a successor that has not proved to be alive.
    SuccessorNotProbed,
    /// The leader raises the feature level without asking the members what they support.
    LevelRaisedUnchecked,
    /// A member does not record the entry that made it panic, so the next start panics again.
    PanicNotRecorded,
    /// A blocking command whose outcome is unknown is proposed again although it may still run.
    BlockingCallRepeated,
    /// A forwarded write whose outcome is unknown is sent again although it may still run.
    WriteRepeated,
    /// Elements that were popped for a disconnected client are not put back.
    NothingGivenBack,
    /// The group stays below the feature level at which it keeps the outcomes of blocking calls.
    OutcomesNotKept,
    /// A member that has skipped entries overlooks the outcomes that the group has kept for it.
    KeptOutcomeIgnored,
    /// Elements for the clients of a member go to the one that has waited for the shortest time.
    LastWaiterFirst,
    /// A member that is cut off does not invalidate what its clients have cached.
    CachesKept,
    /// The messages and events of an entry are delivered in reverse order.
    LastEffectFirst,
    /// The group runs a unit although its user has changed since the member checked it.
    OutdatedAdmission,
    /// A member that is cut off relies on its copy of the users without a time limit.
    UsersNeverOutdated,
    /// A link repeats a unit, and the group applies it although the link's position has moved on.
    LinkPositionIgnored,
    /// A link on shards that resumes after a failed command repeats the commands of its batch before that one.
    PartRepeatedAfterResume,
    /// A group that follows a source removes expired keys itself.
    FollowerExpires,
    /// A leader that sleeps answers reads from its lease.
    LeaseWhileAsleep,
    /// A group without writes never purges its entries, so that the shared log grows.
    IdleGroupsKeepLog,
    /// A backup of several tenants does not check that their writes were paused.
    BackupTrustsPause,
    /// After a gap in its feed, a member takes its writes in flight for not run.
    GapMeansNotRun,
    /// The leader takes members without a replica for dead, and removes their blocked clients.
    SweepsFedMembers,
    /// A member gives a new replica the id of one that it has deleted.
    ReplicaIdReused,
    /// A member deletes a replica as soon as its catalog no longer lists it.
    CatalogDeletesReplica,
    /// A read across shards does not check that its keys have stayed the same.
    NoSecondRound,
    /// KEYS, DBSIZE and SCAN do not wait for the transactions that have locks in a shard.
    ListingsIgnoreLocks,
    /// A listing or a query of several shards does not check that they have stayed the same while it took their views.
    ViewsUnchecked,
    /// A coordinator deletes its decision before the other shards have followed it.
    DecisionForgottenEarly,
    /// A shard commits a transaction although its coordinator has aborted it.
    CommitAfterAbort,
    /// A transaction on a whole tenant commits although its locks do not cover all buckets.
    CommitWithoutAllBuckets,
    /// A transaction locks its coordinator at the same time as the other shards.
    CoordinatorLockedInParallel,
    /// A write to a shard whose outcome is unknown is routed again, as if its buckets had moved.
    DoubtRerouted,
    /// The source of a move drops its buckets before the replicas of the target have checkpoints.
    DropBeforeCheckpoints,
    /// A leader assumes that its followers have its own election timeout.
    OwnTimeoutAssumed,
    /// A member that restarts with a shorter election timeout keeps its promise only for that time.
    LongerPromiseForgotten,
    /// Neither side ends a replication stream that makes no progress.
    StalledStreamKept,
    /// In a fast failover, a member votes before its promise has ended.
    VoteBeforePromiseEnds,
    /// A member that is about to vote makes further promises.
    PromiseAfterWithdrawal,
    /// A member forgets its promise when the leader's port refuses a connection.
    RefusalTakenAsProof,
    /// A leader that a higher term has deposed lets its lease run out.
    DeposedLeaderKeepsLease,
    /// A probe sends a single SYN.
    SingleKnock,
    /// After an outage, members wait for TCP's retransmission.
    RetransmissionAwaited,
    /// A deposed leader never learns that its entries are lost.
    DiscardedStaysUnknown,
    /// A voter's log grows between a canvass and its vote.
    SupporterTakesEntries,
    /// A canvass waits for a stalled voter.
    CanvassAwaitsAll,
    /// A restarted leader counts as alive.
    RestartClearsSuspicion,
    /// A member reads its own replica after that has freed its data for a snapshot.
    VacantReplicaServes,
    /// A replica keeps serving its state after it has found damage.
    DamagedStateServes,
    /// A repair resets the vote together with the state.
    RepairForgetsVote,
    /// A membership change counts damaged and unloaded replicas as copies of the data.
    RemovalCountsDamaged,
    /// A search query does not wait until the indexer has applied the latest changes.
    QuerySkipsWait,
    /// A search query does not wait for the transactions that have locks in a shard.
    QueryIgnoresLocks,
    /// A read replica gets a vote once it has caught up.
    ReadReplicaVotes,
    /// A witness purges the entries that any one copy has.
    WitnessPurgesEarly,
    /// A new witness skips entries and gets its vote, although a copy lacks those entries.
    WitnessVotesEarly,
    /// A witness serves reads from its empty state.
    WitnessServes,
}

thread_local!(static HERE: Cell<Option<Mutant>> = const { Cell::new(None) });

/// Sets the fault for all members of the run on this thread.
pub fn set(mutant: Option<Mutant>) {
    HERE.set(mutant);
}

/// True if this fault is set.
pub fn on(mutant: Mutant) -> bool {
    HERE.get() == Some(mutant)
}
