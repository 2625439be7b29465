//! Runs the commands of sessions: here if this member leads, otherwise through the leader.
//!
//! Rules that the layers above rely on:
//!
//! * A write is retried only if it has certainly not run and never will. If the leader's response is lost, the log shows
//!   whether it has run (`calls/once.rs`). If nothing shows it in time, the reply is `-UNKNOWN`.
//! * A read may be retried until the timeout, because it changes nothing.
//! * No request times out while the group works through committed entries (`backlog.rs`).
//! * A request from another member is executed here or rejected, never forwarded ([`wire`]).

mod backlog;
mod error;
mod eviction;
mod follower_reads;
mod full_disk;
mod lag;
mod level;
mod link;
mod listings;
mod lock_queue;
mod long_reads;
mod peers;
mod portable;
mod quick_reads;
mod read_batches;
mod reads;
mod rejections;
mod reply_memory;
mod rounds;
mod shared_units;
mod sites;
mod steps;
mod unit;
mod uses;
pub mod wire;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use quorate_common::headroom::no_room_for_request;
use quorate_common::metrics::Metrics;
use quorate_keyspace::base::deferred;
use quorate_keyspace::entry::{encode_floor, is_step};
use quorate_keyspace::level::{KEPT_OUTCOMES, SCRIPTS};
use quorate_keyspace::{Obstacle, Origin, Rejection, View};
use quorate_raft::{Chain, Group, GroupId, MemberId, Node, Pieces, ProposeError, Signal};
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::sites::Receipt;
pub(super) use self::uses::USES_PACE;
use super::engine::Engine;
use super::log_share::{LARGE_UNIT_BYTES, LogShare, Turn};
use crate::attachments::Attachments;
use backlog::Backlog;
pub use error::{ExecError, Refusal};
use lag::Lag;
use lock_queue::GaveWay;
pub(crate) use long_reads::ExportTurn;
pub use long_reads::LongReads;
pub(super) use peers::NO_TIMEOUT;
pub use peers::ServerCommandRunner;
pub(crate) use portable::LARGE_BYTES;
pub use portable::Portable;
pub use quick_reads::QuickReads;
pub use rounds::Rounds;
pub(super) use unit::OnLock;
pub use unit::{ClientCommand, Permitted, Unit};
use wire::Request;

/// Maximum size of the replies to adjacent reads that are produced at once, plus one reply beyond it. The rest follows
/// when the client or the follower has taken these.
pub const ANSWER_BYTES: usize = 256 << 10;
/// After another leader is elected: how long to wait for the former leader to report the outcome of a write that the
/// log does not show.
pub(super) const RESPONSE_GRACE: Duration = Duration::from_millis(500);
/// Reads do not wait for the former leader, because they can be retried.
const NO_GRACE: Option<std::future::Ready<()>> = None;
/// Pause before another attempt with the same leader.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// Maximum number of forwarded requests in flight. The leader accepts 1024 calls of a member, and some must be left for
/// [`Request::Position`].
const FORWARDED: usize = 1000;
/// The leader accepts a smaller unit however little memory it has, so that deletions always work.
const CHECKED_UNIT_BYTES: usize = 24 << 10;
/// A unit is copied into the log, and into the data.
const UNIT_COPIES: usize = 2;

/// Connects commands with consensus. One per shard.
pub struct Executor {
    pub(super) node: Node,
    pub(super) group: Group,
    pub(super) engine: Arc<Engine>,
    metrics: Arc<Metrics>,
    write_timeout_ms: AtomicU64,
    /// See [`Executor::acknowledged`].
    pub(super) acknowledged: AtomicU64,
    lag: Lag,
    follower_reads: follower_reads::FollowerReads,
    read_batches: read_batches::Queue,
    /// The origin of the ticks at which blocking calls time out.
    pub(super) created: Instant,
    backlog: Backlog,
    forwarded: tokio::sync::Semaphore,
    long_reads: Arc<LongReads>,
    eviction: eviction::Eviction,
    /// The highest move that a refusal of this group has named.
    heard_moves: AtomicU64,
    followed: steps::Followed,
    lock_queue: lock_queue::LockQueue,
    is_deleted: AtomicBool,
    deleted: Signal,
    /// These two are only for `compat.rs`.
    pub(crate) this: Weak<Self>,
    pub(crate) attachments: Attachments,
}

/// The result of an attempt.
pub(super) enum Attempt<T> {
    Done(Result<T, ExecError>),
    /// Retry after a pause.
    Again,
}

impl<T> Attempt<T> {
    fn map<U>(self, change: impl FnOnce(T) -> U) -> Attempt<U> {
        match self {
            Attempt::Done(done) => Attempt::Done(done.map(change)),
            Attempt::Again => Attempt::Again,
        }
    }
}

/// The result of a pipeline of writes.
pub struct WriteReplies {
    /// The replies to the commands that have run.
    pub replies: Pieces,
    /// The number of commands at the end that have not run, because the scripts before them took long. Send them again.
    pub deferred: usize,
}

/// The result of a request.
pub struct ReadReplies {
    /// For a unit of reads: the number of executed commands, counted from the first.
    pub commands: u32,
    /// Their replies, unless they are in the caller's buffer.
    pub replies: Pieces,
    /// If another member has run the reads: a lower bound for the revision that they have seen.
    pub revision: Option<u64>,
}

impl ReadReplies {
    fn in_buffer(commands: u32) -> Self {
        Self { commands, replies: Vec::new(), revision: None }
    }

    pub(crate) fn joined(self) -> Bytes {
        joined(self.replies)
    }
}

fn joined(mut pieces: Pieces) -> Bytes {
    if pieces.len() == 1 { pieces.swap_remove(0) } else { pieces.concat().into() }
}

/// The time left until the deadline. (The simulator's tokio has no `timeout_at`.)
pub(super) fn left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

impl Executor {
    /// Creates the executor of a group, with threads and memory of its own for long reads.
    pub fn new(node: Node, group: Group, engine: Arc<Engine>, metrics: Arc<Metrics>) -> Arc<Self> {
        Self::sharing(node, group, engine, metrics, Arc::default())
    }

    /// Creates the executor of one of the groups of a process.
    pub fn sharing(
        node: Node,
        group: Group,
        engine: Arc<Engine>,
        metrics: Arc<Metrics>,
        long_reads: Arc<LongReads>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            heard_moves: AtomicU64::new(0),
            followed: steps::Followed::default(),
            lock_queue: lock_queue::LockQueue::default(),
            node,
            group,
            engine,
            metrics,
            write_timeout_ms: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            lag: Lag::default(),
            follower_reads: follower_reads::FollowerReads::default(),
            read_batches: read_batches::Queue::new(),
            created: Instant::now(),
            backlog: Backlog::default(),
            forwarded: tokio::sync::Semaphore::new(FORWARDED),
            long_reads,
            eviction: eviction::Eviction::default(),
            is_deleted: AtomicBool::new(false),
            deleted: Signal::default(),
            attachments: Attachments::default(),
        })
    }

    /// Records that the catalog no longer lists this shard. Call it before the group ends.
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

    /// The group.
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// The engine.
    pub fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// Sets `write-timeout` and `reply-memory-limit`. Call it before the first command.
    pub fn set_limits(&self, write_timeout: Duration, reply_memory: usize) {
        self.write_timeout_ms.store(write_timeout.as_millis() as u64, Ordering::Relaxed);
        self.long_reads.memory.set_limit(reply_memory);
        self.long_reads.own_memory.set_limit(reply_memory);
    }

    /// How long a write may wait for the group.
    pub fn write_timeout(&self) -> Duration {
        Duration::from_millis(self.write_timeout_ms.load(Ordering::Relaxed))
    }

    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.write_timeout()
    }

    /// Proposes a unit to this shard, and returns the replies of its commands once it is applied.
    pub fn commit(&self, unit: Unit) -> impl Future<Output = Result<Pieces, ExecError>> {
        self.commit_within(unit, self.write_timeout())
    }

    /// The same for a pipeline of clients' commands, which the shard may end early.
    pub async fn commit_pipeline(&self, unit: Unit) -> Result<WriteReplies, ExecError> {
        let mut replies = self.commit(unit).await?;
        let deferred = deferred::take(&mut replies);
        Ok(WriteReplies { replies, deferred })
    }

    /// `lock_timeout`: how long the unit waits for locks.
    async fn commit_within(&self, unit: Unit, lock_timeout: Duration) -> Result<Pieces, ExecError> {
        let began = Instant::now();
        let mut deadline = self.begin()?;
        let has_origins = self.engine.level() >= SCRIPTS;
        let origin = self.engine.calls().owner().filter(|_| has_origins).and_then(|owner| unit.origin(owner));
        loop {
            let (leader, unlocks) = (self.leader_elsewhere(), self.engine.unlocks());
            let attempt = match origin {
                _ if unit.is_call && !self.learns_outcomes() => {
                    if Instant::now() >= deadline {
                        Attempt::Done(Err(self.too_late()))
                    } else {
                        Attempt::Again
                    }
                }
                Some(origin) => self.write_once(leader, origin, &unit, deadline).await,
                None => self.write_on(leader, None, &unit, deadline, response_grace()).await,
            };
            if matches!(attempt, Attempt::Done(_)) {
                self.metrics.propose.record(began.elapsed().as_nanos() as u64);
            }
            if let Some(result) = self.end_of(attempt, deadline).await {
                let replies = result?;
                let Some(rejection) = Rejection::of_pieces(&replies) else { return Ok(replies) };
                Box::pin(self.wait_after(rejection, unlocks, began + lock_timeout, lock_timeout)).await?;
                // The leader has answered, and may let the next attempt wait in its queue.
                deadline = self.deadline();
            }
        }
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

    /// How many long replies this member has refused for lack of memory (`reply-memory-limit`).
    pub fn refused_replies(&self) -> u64 {
        self.reply_memory().refused()
    }

    /// The deadline for all attempts.
    pub(super) fn begin(&self) -> Result<Instant, ExecError> {
        self.check_reach()?;
        Ok(self.deadline())
    }

    /// The final result of an attempt, or `None` after a pause if another attempt should follow.
    pub(super) async fn end_of<T>(&self, attempt: Attempt<T>, deadline: Instant) -> Option<Result<T, ExecError>> {
        match attempt {
            Attempt::Done(result) => Some(result),
            // Boxed, to keep the future of every session small.
            Attempt::Again => Box::pin(self.pause_before_retry(deadline)).await.err().map(Err),
        }
    }

    /// The leader, if it is another member.
    pub(super) fn leader_elsewhere(&self) -> Option<MemberId> {
        if self.group.is_leader() {
            return None;
        }
        self.group.leader_id().filter(|id| *id != self.group.member_id())
    }

    /// Whether entries can reach this member. They do not travel through a third member, as requests do.
    pub(super) fn receives_log(&self) -> bool {
        self.leader_elsewhere().is_none_or(|leader| self.group.connected_run(leader).is_some())
    }

    /// Whether this member can learn the outcomes of its blocking calls.
    pub(super) fn learns_outcomes(&self) -> bool {
        self.engine.level() >= KEPT_OUTCOMES || self.receives_log()
    }

    pub(super) fn too_late(&self) -> ExecError {
        ExecError::too_late(self.group.leader_id(), self.group.member_id(), self.shard_id())
    }

    fn shard_id(&self) -> Option<GroupId> {
        (!self.engine.is_primary()).then(|| self.group.id())
    }

    /// A removed member receives no more entries, so its clients must neither wait nor get stale data.
    pub(super) fn check_membership(&self) -> Result<(), ExecError> {
        match self.group.is_removed() {
            false => Ok(()),
            // It was merged into others.
            true if !self.engine.is_primary() && self.is_deleted.load(Ordering::SeqCst) => Err(ExecError::MOVED),
            true if self.engine.is_primary() && self.group.is_dependent() => {
                Err(ExecError::unavailable("The tenant was deleted, or this member was removed; nothing was done"))
            }
            true => Err(ExecError::removed()),
        }
    }

    /// For requests that need this member's own copy of the data.
    ///
    /// # Errors
    /// If it has none.
    pub fn check_replica(&self) -> Result<(), ExecError> {
        if self.engine.integrity().is_damaged() && self.group.replica_number().is_some() {
            return Err(ExecError::unavailable(
                "This member is repairing its data; nothing was done. Use another member",
            ));
        }
        if !self.engine.is_fed() {
            return Ok(());
        }
        if !self.group.is_dependent() {
            return Err(ExecError::NotDone(Refusal::Loading));
        }
        let others = self.group.members().into_iter().filter(|(id, _, votes)| *votes && *id != self.group.member_id());
        let addresses: Vec<String> = others.map(|(_, member, _)| member.client).collect();
        Err(ExecError::invalid(format!("this member has no replica of the tenant; use {}", addresses.join(" or "))))
    }

    /// An empty reply would be wrong while a link loads its first copy.
    #[inline]
    pub(crate) fn check_data(&self) -> Result<(), ExecError> {
        if self.engine.lacks_data() { Err(ExecError::NotDone(Refusal::Loading)) } else { Ok(()) }
    }

    /// Returns an error for requests that need a leader, if this member can reach neither a majority nor a leader.
    pub(super) fn check_reach(&self) -> Result<(), ExecError> {
        self.check_membership()?;
        self.group.cut_off().map_or(Ok(()), |why| Err(ExecError::cut_off(&why, self.shard_id())))
    }

    /// Waits for another leader. A known leader is tried again soon, because it may only have been busy or reconnecting.
    async fn pause_before_retry(&self, deadline: Instant) -> Result<(), ExecError> {
        self.check_reach()?;
        if self.extended(deadline).await <= Instant::now() + RETRY_PAUSE {
            return Err(self.too_late());
        }
        let leader = || self.group.leader_id();
        let known = leader();
        let changed = self.group.leadership().until(|| leader() != known || self.check_reach().is_err());
        if known.is_some() {
            let _ = timeout(RETRY_PAUSE, changed).await;
        } else if self.within(deadline, changed).await.is_none() {
            return Err(self.too_late());
        }
        self.check_reach()
    }

    async fn propose(
        &self,
        proposal: impl Future<Output = Result<Bytes, ProposeError>>,
        deadline: Instant,
    ) -> Attempt<Bytes> {
        let too_late = || Attempt::Done(Err(ExecError::unknown("no majority confirmed it in time")));
        self.within(deadline, proposal).await.map_or_else(too_late, from_proposal)
    }

    pub(super) async fn write_here(
        &self,
        unit: impl Into<Chain>,
        on_lock: OnLock,
        deadline: Instant,
    ) -> Attempt<Bytes> {
        let mut unit: Chain = unit.into();
        if unit.size() >= eviction::LARGE_WRITE_BYTES && !Box::pin(self.evict_before(unit.size(), deadline)).await {
            return Attempt::Again;
        }
        if unit.size() >= CHECKED_UNIT_BYTES
            && !self.metrics.local.has_headroom_for(UNIT_COPIES * unit.size())
            && let Err(error) = Box::pin(self.check_headroom(&unit)).await
        {
            return Attempt::Done(Err(error));
        }

        let mut turn = Ok(None);
        if on_lock == OnLock::Wait && self.may_queue(&unit.first) {
            unit = unit.joined().into();
            // Boxed, to keep the future of every session small.
            turn = Box::pin(self.turn_of(&unit.first)).await;
        }
        let place = match turn {
            Ok(place) => place,
            // The sender may be another member, which expects the reply that the log would have given.
            Err(GaveWay) => return Attempt::Done(Ok(Bytes::from_static(Obstacle::LOCKED_REPLY))),
        };

        // The coordinator of a step has its turn already, and may be waiting for this unit's place.
        let waits = unit.size() >= LARGE_UNIT_BYTES && place.is_none() && !is_step(&unit.first);
        let _log_turn = if waits { Box::pin(self.log_turn(unit.size(), deadline)).await } else { None };

        self.follow_connections();
        if self.group.lacks_room_for(unit.size()) {
            return Box::pin(self.propose(self.propose_on_full_disk(unit), deadline)).await;
        }
        self.propose(self.group.propose_chain(unit), deadline).await
    }

    /// Rejects a unit whose copies in the log and in the data would not fit in memory. Its session has checked only single commands,
    /// and maybe on another member. A step belongs to work that has begun.
    async fn check_headroom(&self, unit: &Chain) -> Result<(), ExecError> {
        let bytes = (UNIT_COPIES * unit.size()) as u64;
        if is_step(&unit.first) || self.metrics.local.headroom().make_room_for(bytes).await {
            return Ok(());
        }
        Err(ExecError::NotDone(Refusal::of(&no_room_for_request(bytes))))
    }

    /// Waits for the tenant's earlier large units while other tenants write, but only for half of the time that is left.
    pub(crate) async fn log_turn(&self, bytes: usize, deadline: Instant) -> Option<Turn<'_>> {
        let is_due = |share: &&LogShare| bytes >= LARGE_UNIT_BYTES && share.is_contended(self.engine.now_ms());
        timeout(left(deadline) / 2, self.engine.log_share().filter(is_due)?.turn(bytes)).await.ok()?
    }

    /// Writes a unit here or on another member that leads: a single attempt. When that member loses its leadership,
    /// waits for its reply until `response_grace` ends.
    pub(super) async fn write_on(
        &self,
        leader: Option<MemberId>,
        origin: Option<Origin>,
        &Unit { bytes: ref unit, on_lock, .. }: &Unit,
        deadline: Instant,
        response_grace: impl Future<Output = ()>,
    ) -> Attempt<Pieces> {
        let mut origin = origin.map(|origin| origin.encode());
        if let Some(floor) = self.engine.floor() {
            let mut head = encode_floor(&unit.first, floor);
            head.extend_from_slice(&origin.unwrap_or_default());
            origin = Some(head.into());
        }
        match (leader, origin) {
            (None, None) => self.write_here(unit.clone(), on_lock, deadline).await.map(|replies| vec![replies]),
            (None, Some(origin)) => {
                self.write_here(unit.after(&origin), on_lock, deadline).await.map(|replies| vec![replies])
            }
            (Some(leader), origin) => {
                let encode = if on_lock == OnLock::Wait { Request::encode_write } else { Request::encode_shared_write };
                let first = encode(&origin.unwrap_or_default(), &unit.first);
                let request = Chain { first, rest: unit.rest.clone() };
                // Boxed, to keep the future of every session small.
                Box::pin(self.ask(leader, request, deadline, Some(response_grace))).await.map(|answer| {
                    self.acknowledged.fetch_max(answer.revision.unwrap_or(0), Ordering::Relaxed);
                    answer.replies
                })
            }
        }
    }
}

pub(super) async fn response_grace() {
    sleep(RESPONSE_GRACE).await;
}

/// Converts the result of a proposal for the client.
fn from_proposal(proposed: Result<Bytes, ProposeError>) -> Attempt<Bytes> {
    Attempt::Done(Err(match proposed {
        Ok(replies) => return Attempt::Done(Ok(replies)),
        Err(ProposeError::NotLeader { .. }) => return Attempt::Again,
        Err(ProposeError::Unknown(why)) => ExecError::unknown(why),
        Err(ProposeError::Overloaded) => ExecError::NotDone(Refusal::Overloaded),
        Err(ProposeError::NoRoom) => ExecError::NotDone(Refusal::NoRoom),
        Err(ProposeError::TooLarge { bytes, limit }) => {
            ExecError::invalid(format!("the command is too large to replicate: {bytes} bytes, the limit is {limit}"))
        }
        Err(ProposeError::Stopped) => ExecError::stopped(),
    }))
}
