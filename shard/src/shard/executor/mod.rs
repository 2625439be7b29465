//! The [`Executor`] runs the commands of sessions on one shard: here if this member leads, otherwise through the
//! leader.
//!
//! A session hands over a [`Unit`] of writes, or some adjacent reads. The executor makes *attempts* until one has a
//! result or the deadline has passed. This file has the executor's state. Each of the other files adds the methods for
//! one job:
//!
//! | job | files |
//! |---|---|
//! | deadlines and retries | `attempts.rs`, `backlog.rs`, `rejections.rs` |
//! | whether this member can serve a request | `availability.rs` |
//! | writes | `writes.rs`, `outcome.rs`; on the leader: `proposal.rs`, `eviction.rs`, `lock_queue.rs`, `full_disk.rs` |
//! | reads | `reads.rs`, whose header lists the others |
//! | reads of several shards that name no keys | `views.rs`, `fence.rs` |
//! | requests between members | `peers.rs`, `leader_queries.rs`, [`wire`] |
//! | the requests of pools | `quick_reads.rs`, `shared_reads.rs` |
//!
//! Two other types build on it: the `Searcher` runs search queries (`search.rs`, `query_limits.rs`), and the `Exporter`
//! takes keys out of the shard (`portable.rs`, `export_turns.rs`).
//!
//! The executor's files use these terms:
//!
//! * A *revision* numbers the states of a shard. It grows with each write.
//! * A member is *fed* while it has no usable replica of the shard. The leader then sends it the *effects* of entries,
//!   such as invalidations and the outcomes of calls (`feed/`).
//! * A *call* is a blocking command, such as BLPOP (`calls/`).
//! * A *step* is a unit that a member writes for work across shards, such as locking a shard for a transaction. In a
//!   budget, *steps* are instead the measure of estimated work.
//! * A *bucket* is a range of 128 hash slots. A shard owns whole buckets, and resharding *moves* them.
//! * *Group time* is the clock that a group's members share. The leader writes it into each entry.
//! * A *moment* has the group time at which reads see the keys. It also collects what those reads find, such as hits
//!   and locks.
//! * A *long entry* takes so long to apply that it runs on another thread. Reads may see the state before it meanwhile.
//!
//! Rules that the layers above rely on:
//!
//! * A write is retried only if it has certainly not run and never will. If the leader's response is lost, the log
//!   shows whether it has run (`calls/once.rs`). If nothing shows it in time, the reply is `-UNKNOWN`.
//! * A read may be retried until the timeout, because it changes nothing.
//! * No request times out while the group works through committed entries (`backlog.rs`).
//! * A request from another member is executed here or rejected, never forwarded ([`wire`]).

mod attempts;
mod availability;
mod backlog;
mod barriers;
mod error;
mod eviction;
mod expiry;
mod export_turns;
mod fence;
mod follower_reads;
mod full_disk;
mod inspections;
mod lag;
mod leader_queries;
mod level;
mod link;
mod listings;
mod lock_queue;
mod long_reads;
mod outcome;
mod peers;
mod portable;
mod proposal;
mod query_limits;
mod query_turns;
mod quick_reads;
mod read_batches;
mod reads;
mod rejections;
mod replica_reads;
mod reply_memory;
mod rounds;
mod search;
mod searcher;
mod shared_reads;
mod sites;
mod steps;
mod unit;
mod uses;
mod views;
pub mod wire;
mod writes;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use quorate_common::metrics::Metrics;
use quorate_keyspace::{Probe, View};
use quorate_raft::{Group, Node, Pieces, Signal};
use tokio::sync::Semaphore;
use tokio::time::Instant;

pub(crate) use self::sites::Receipt;
pub(super) use self::uses::USES_PACE;
use super::engine::Engine;
use super::indexer::Indexer;
use crate::attachments::Attachments;
use attempts::NO_GRACE;
pub(crate) use attempts::RETRY_PAUSE;
pub(super) use attempts::{Attempt, RESPONSE_GRACE, left, response_grace};
use backlog::Backlog;
pub use error::{ExecError, Refusal};
pub(crate) use export_turns::ExportTurn;
use lag::Lag;
pub use long_reads::LongReads;
pub(in crate::shard) use long_reads::Pool;
pub use outcome::{CommandOutcome, NotRun, SharedOutcome, UnitOutcome, WriteReplies};
pub(super) use peers::NO_TIMEOUT;
pub use peers::ServerCommandRunner;
pub use portable::Portable;
pub(crate) use portable::{Exporter, LARGE_BYTES};
pub(crate) use query_limits::Query;
pub use query_limits::QueryMemory;
pub use quick_reads::QuickReads;
pub use rounds::Rounds;
pub(crate) use searcher::Searcher;
pub use shared_reads::SharedReads;
pub(super) use unit::OnLock;
pub use unit::{ClientCommand, Permitted, Unit};
pub(crate) use views::{RaisedFence, ShardView};
pub use views::{ViewDemand, ViewUse};
pub(crate) use writes::BUDGET_PAUSES;
pub use writes::CommitPolicy;

/// Adjacent reads stop running once their replies have this size, so the last reply may exceed it. The remaining reads
/// run when the client, or the member that has forwarded them, has taken those replies.
pub const ANSWER_BYTES: usize = quorate_common::memory::QUICK_ANSWER_BYTES;
/// Maximum number of forwarded requests in flight. The leader accepts 1024 requests of a member at once, and some must
/// be left for [`wire::Request::Position`], by which late requests ask the leader about its backlog.
const MAX_FORWARDED: usize = 1000;

/// Connects commands with consensus. One per shard.
pub struct Executor {
    pub(super) node: Node,
    pub(super) group: Group,
    pub(super) engine: Arc<Engine>,
    metrics: Arc<Metrics>,
    write_timeout_ms: AtomicU64,
    /// See [`Executor::acknowledged`].
    pub(super) acknowledged: AtomicU64,
    /// Limits how long clients wait until this member has applied their writes.
    lag: Lag,
    follower_reads: follower_reads::FollowerReads,
    read_batches: read_batches::Queue,
    /// When the executor was created. Longer timeouts of blocking calls are rounded up to regular ticks, which count
    /// from here.
    pub(super) created: Instant,
    /// See [`Executor::caches_confirmed_at`].
    pub(super) caches_confirmed_at: parking_lot::Mutex<Instant>,
    /// Extends deadlines while the group works through committed entries.
    backlog: Backlog,
    /// Limits the requests in flight to [`MAX_FORWARDED`].
    forwarded: Semaphore,
    long_reads: Arc<LongReads>,
    indexer: Arc<Indexer>,
    /// Limits the search queries that this member runs for others.
    forwarded_queries: Semaphore,
    eviction: eviction::Eviction,
    /// The highest number of a move of buckets that a rejection by this shard has named. The replica may not have
    /// applied it yet.
    heard_moves: AtomicU64,
    /// The decisions to commit or abort cross-shard transactions that all participants have carried out. This shard may
    /// delete them.
    followed: steps::Followed,
    lock_queue: lock_queue::LockQueue,
    fence: fence::Fence,
    kept_views: views::KeptViews,
    /// Whether the catalog no longer lists this shard.
    is_deleted: AtomicBool,
    /// Signals that `is_deleted` was set.
    deleted: Signal,
    /// Only for `compat.rs`.
    pub(crate) this: Weak<Self>,
    /// Only for `compat.rs`.
    pub(crate) attachments: Attachments,
}

/// The result of reads, or of a request to the leader.
pub struct ReadReplies {
    /// For a unit of reads: the number of executed commands, counted from the first.
    pub commands: u32,
    /// The replies to those commands. Empty if the replies are in the caller's buffer.
    pub replies: Pieces,
    /// If another member has run the reads: a lower bound for the revision that they have seen.
    pub revision: Option<u64>,
}

impl ReadReplies {
    /// The result of reads that have run on this member, and have written their replies to the caller's buffer.
    fn in_buffer(commands: u32) -> Self {
        Self { commands, replies: Vec::new(), revision: None }
    }

    /// Separates the replies to a [probed](Probe::unit) unit from their probe.
    ///
    /// # Errors
    /// If they are too short to have one.
    pub fn split_probe(self) -> Result<(Pieces, Probe), ExecError> {
        let malformed = || ExecError::invalid("a shard has sent a malformed reply");

        // The probe may lie in several pieces.
        let mut pieces = self.replies;
        let mut last = pieces.pop().ok_or_else(malformed)?;
        while last.len() < Probe::BYTES {
            last = [pieces.pop().ok_or_else(malformed)?, last].concat().into();
        }

        let probe = Probe::take(&mut last).ok_or_else(malformed)?;
        pieces.push(last);
        Ok((pieces, probe))
    }

    /// Returns the replies in one piece.
    pub(crate) fn joined(self) -> Bytes {
        joined(self.replies)
    }
}

/// Concatenates pieces. A single piece is not copied.
pub(crate) fn joined(mut pieces: Pieces) -> Bytes {
    if pieces.len() == 1 { pieces.swap_remove(0) } else { pieces.concat().into() }
}

impl Executor {
    /// Creates the executor of a group, with threads and memory of its own for long reads.
    pub fn new(node: Node, group: Group, engine: Arc<Engine>, metrics: Arc<Metrics>) -> Arc<Self> {
        Self::sharing(node, group, engine, metrics, Arc::default())
    }

    /// Creates the executor of a group that shares the threads and memory for long reads with other groups.
    pub fn sharing(
        node: Node,
        group: Group,
        engine: Arc<Engine>,
        metrics: Arc<Metrics>,
        long_reads: Arc<LongReads>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            node,
            group,
            indexer: Arc::new(Indexer::new(engine.clone())),
            forwarded_queries: Semaphore::new(search::MAX_FORWARDED_QUERIES),
            engine,
            metrics,
            write_timeout_ms: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            lag: Lag::default(),
            follower_reads: follower_reads::FollowerReads::default(),
            read_batches: read_batches::Queue::new(),
            created: Instant::now(),
            caches_confirmed_at: Instant::now().into(),
            backlog: Backlog::default(),
            forwarded: Semaphore::new(MAX_FORWARDED),
            long_reads,
            eviction: eviction::Eviction::default(),
            heard_moves: AtomicU64::new(0),
            followed: steps::Followed::default(),
            lock_queue: lock_queue::LockQueue::default(),
            fence: fence::Fence::default(),
            kept_views: views::KeptViews::default(),
            is_deleted: AtomicBool::new(false),
            deleted: Signal::default(),
            this: this.clone(),
            attachments: Attachments::default(),
        })
    }

    /// Records that the catalog no longer lists this shard. Call it before the group ends, so that the requests that
    /// the end interrupts look for the keys' new shard (`check_membership`).
    pub(crate) fn set_deleted(&self) {
        self.is_deleted.store(true, Ordering::SeqCst);
        self.deleted.notify();
    }

    /// Waits until the catalog no longer lists this shard.
    pub async fn until_deleted(&self) {
        self.deleted.until(|| self.is_deleted.load(Ordering::SeqCst)).await;
    }

    /// The number of the last move in which this shard is known to have released or adopted buckets.
    pub fn moves(&self) -> u64 {
        self.heard_moves.load(Ordering::Relaxed).max(self.engine.moves())
    }

    /// The node that hosts the group.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// The shard's Raft group.
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// The shard's keys on this member.
    pub fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// The search indexes of this member's replica.
    pub(crate) fn indexer(&self) -> &Arc<Indexer> {
        &self.indexer
    }

    /// Sets `write-timeout` and `reply-memory-limit`. Call it before the first command.
    pub fn set_limits(&self, write_timeout: Duration, reply_memory: usize) {
        self.write_timeout_ms.store(write_timeout.as_millis() as u64, Ordering::Relaxed);
        self.long_reads.memory.set_limit(reply_memory);
        self.long_reads.own_memory.set_limit(reply_memory);
    }

    /// How long a request may wait for a leader and a majority. Despite its name, the setting also limits reads.
    pub fn write_timeout(&self) -> Duration {
        Duration::from_millis(self.write_timeout_ms.load(Ordering::Relaxed))
    }

    /// The revision of this member's state. Grows with each write that this member applies.
    pub fn revision(&self) -> u64 {
        self.engine.with(View::revision)
    }

    /// A revision that includes all writes that other members have acknowledged to clients of this one. This member may
    /// not have applied them yet.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// This member has invalidated the cached values of all writes that the shard had acknowledged before this time. It
    /// advances only while clients use CLIENT TRACKING (`tasks/cached_values.rs`).
    pub fn caches_confirmed_at(&self) -> Instant {
        *self.caches_confirmed_at.lock()
    }

    /// How many long replies this member has refused for lack of memory (`reply-memory-limit`).
    pub fn refused_replies(&self) -> u64 {
        self.reply_memory().refused()
    }
}
