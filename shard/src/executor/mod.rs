//! Runs the commands of sessions: here if this member leads, otherwise through the leader.
//!
//! Rules that the layers above rely on:
//!
//! * A write is retried only if it has certainly not run and never will. If the leader's response is lost, the log shows
//!   whether it has run (`once.rs`). If nothing shows it in time, the reply is `-UNKNOWN`.
//! * A read may be retried until the timeout, because it changes nothing.
//! * No request times out while the group works through committed entries (`backlog.rs`).
//! * A request from another member is executed here or rejected, never forwarded ([`wire`]).
//! * The lease is checked after the reads and before their replies leave, so that one check covers a pause at any
//!   point. Long reads are checked when their view is taken (`long_reads.rs`).

mod backlog;
mod calls;
mod lag;
mod level;
mod long_reads;
mod once;
mod outcomes;
mod portable;
mod reply_memory;
mod router;
mod unit;
pub mod wire;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use quorate_common::config::ReadMode;
use quorate_common::metrics::Metrics;
use quorate_keyspace::error::{CmdError, Corrupt};
use quorate_keyspace::level::{KEPT_OUTCOMES, SCRIPTS};
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::{Budget, Moment, Origin, View, encode_expire_unit};
use quorate_raft::{BoxFuture, CallError, Group, MemberId, Node, Pieces, ProposeError, ReadError, Service};
use tokio::time::{Instant, sleep};

use crate::engine::Engine;
use backlog::Backlog;
pub use calls::CallStart;
use lag::Lag;
use long_reads::LongReads;
pub use portable::Portable;
use reply_memory::ReplyMemory;
pub use router::Router;
pub use unit::{ClientCommand, Permitted, Unit};
use wire::{Request, Response};

/// Maximum size of the replies to adjacent reads that are produced at once, plus one reply beyond it. The rest follows
/// when the client or the follower has taken these.
pub const ANSWER_BYTES: usize = 256 << 10;
/// After another leader is elected: how long to wait for the former leader to report the outcome of a write that the
/// log does not show.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);
/// Reads do not wait for the former leader, because they can be retried.
const NO_GRACE: Option<std::future::Ready<()>> = None;
/// Polling interval while no leader is known.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time that a local read waits until this member has applied the client's writes.
const MAX_LAG_WAIT: Duration = Duration::from_secs(1);
/// Redis' error code for a server that cannot write because of its disk. Clients do not retry it automatically.
const NO_ROOM: &str = "MISCONF The leader's disk is full; nothing was done. Reads still work, and writes resume when \
                       there is free space";
/// Maximum number of forwarded requests in flight. The leader accepts 1024 calls of a member, and some must be left for
/// [`Request::Position`].
const FORWARDED: usize = 1000;
/// The transport needs a timeout, but the executor decides when a request is overdue.
const NO_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of expired keys that one entry removes.
const EXPIRE_KEYS: usize = 1000;

/// Why there is no reply. The text is an error line without the leading `-`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExecError {
    /// The command was certainly not executed.
    #[error("{0}")]
    NotDone(String),
    /// The command may or may not have been executed, or may still be.
    #[error("{0}")]
    Unknown(String),
}

impl ExecError {
    fn unknown(why: &str) -> Self {
        Self::Unknown(format!(
            "UNKNOWN The outcome is unknown: the write may or may not take effect ({why}). Check before you repeat it"
        ))
    }

    /// A snapshot has replaced the entries that show whether a blocking call has run.
    pub fn missed() -> Self {
        Self::unknown("this member was too far behind the others")
    }

    /// The error if a blocking call has timed out, and the log has not shown in time whether the call has run.
    pub fn unsettled() -> Self {
        Self::unknown("no leader has confirmed in time that the command no longer waits")
    }

    /// Whether the error is caused by the command itself, so that a retry would fail again. Errors of the group have
    /// other codes.
    fn is_final(&self) -> bool {
        matches!(self, Self::NotDone(line) if line.starts_with("ERR "))
    }

    fn removed() -> Self {
        Self::NotDone("CLUSTERDOWN This member was removed from its group; connect to another member".into())
    }

    fn cut_off(why: &str) -> Self {
        Self::NotDone(format!("CLUSTERDOWN This member cannot reach a majority: {why}; nothing was done"))
    }

    /// The error after a timeout, depending on the leader known by then.
    fn too_late(leader: Option<MemberId>, me: MemberId) -> Self {
        let why = match leader {
            None => "No leader was elected in time".to_owned(),
            Some(id) if id == me => "No majority confirmed this leader in time".to_owned(),
            Some(id) => format!("The leader, member {id}, did not respond in time"),
        };
        Self::NotDone(format!("CLUSTERDOWN {why}; nothing was done"))
    }
}

/// Runs a forwarded server command on the leader ([`Request::Server`]). `node` implements it.
pub trait ServerCommandRunner: Send + Sync + 'static {
    /// Runs the command and returns its reply.
    fn run(&self, proto: Proto, db: u16, args: Vec<Bytes>) -> BoxFuture<Bytes>;
}

/// Connects commands with consensus. One per group.
pub struct Executor {
    node: Node,
    group: Group,
    engine: Arc<Engine>,
    metrics: Arc<Metrics>,
    command_runner: parking_lot::RwLock<Option<Arc<dyn ServerCommandRunner>>>,
    write_timeout_ms: AtomicU64,
    /// See [`Executor::acknowledged`].
    acknowledged: AtomicU64,
    lag: Lag,
    backlog: Backlog,
    forwarded: tokio::sync::Semaphore,
    long_reads: LongReads,
    reply_memory: Arc<ReplyMemory>,
    connections: Arc<calls::Connections>,
    /// Held while opening an epoch for blocking calls and writes.
    opening_epoch: tokio::sync::Mutex<()>,
}

/// The result of an attempt.
enum Attempt<T> {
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

    fn joined(mut self) -> Bytes {
        if self.replies.len() == 1 { self.replies.swap_remove(0) } else { self.replies.concat().into() }
    }
}

/// The time left until the deadline. (The simulator's tokio has no `timeout_at`.)
fn left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

impl Executor {
    /// Creates the executor of a group, and starts to answer other members.
    pub fn new(node: Node, group: Group, engine: Arc<Engine>, metrics: Arc<Metrics>) -> Arc<Self> {
        let executor = Arc::new(Self {
            node,
            group,
            engine,
            metrics,
            command_runner: parking_lot::RwLock::new(None),
            write_timeout_ms: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            lag: Lag::default(),
            backlog: Backlog::default(),
            forwarded: tokio::sync::Semaphore::new(FORWARDED),
            reply_memory: ReplyMemory::new(0),
            long_reads: LongReads::new(),
            connections: Arc::default(),
            opening_epoch: tokio::sync::Mutex::default(),
        });
        executor.node.serve(executor.group.service(wire::SERVICE), Arc::new(ForPeers(Arc::downgrade(&executor))));
        executor
    }

    /// Sets the handler for forwarded server commands.
    pub fn set_command_runner(&self, runner: Arc<dyn ServerCommandRunner>) {
        *self.command_runner.write() = Some(runner);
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
        self.reply_memory.set_limit(reply_memory);
    }

    /// How long a write may wait for the group.
    pub fn write_timeout(&self) -> Duration {
        Duration::from_millis(self.write_timeout_ms.load(Ordering::Relaxed))
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.write_timeout()
    }

    /// Proposes a unit and returns the replies of its commands once it is applied.
    pub async fn write(&self, unit: Unit) -> Result<Pieces, ExecError> {
        let began = Instant::now();
        let deadline = self.begin()?;
        let has_origins = self.engine.level() >= SCRIPTS;
        let origin = self.engine.calls().owner().filter(|_| has_origins).and_then(|owner| unit.origin(owner));
        loop {
            let leader = self.leader_elsewhere();
            let attempt = match origin {
                _ if unit.is_call && !self.learns_outcomes() => {
                    if Instant::now() >= deadline {
                        Attempt::Done(Err(self.too_late()))
                    } else {
                        Attempt::Again
                    }
                }
                Some(origin) => self.write_once(leader, origin, &unit.bytes, deadline).await,
                None => self.write_on(leader, None, &unit.bytes, deadline, response_grace()).await,
            };
            if matches!(attempt, Attempt::Done(_)) {
                self.metrics.propose.record(began.elapsed().as_nanos() as u64);
            }
            if let Some(result) = self.end_of(attempt, deadline).await {
                return result;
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

    /// Waits until this member has applied all entries up to a revision. Gives up after a second, or if no leader is
    /// reachable. Later calls then return at once until the member has caught up.
    pub async fn until_applied(&self, revision: u64) {
        let applied = || self.check_reach().is_ok().then(|| self.engine.applied());
        self.lag.wait(revision, MAX_LAG_WAIT, || self.acknowledged(), applied).await;
    }

    /// Runs the first of several reads, at least one. Replies of quick reads go to `out`, others are returned.
    ///
    /// `run` gets the keyspace, the moment and a budget, writes replies, and returns their number, or 0 if the first
    /// read exceeds the budget. It runs again if the first result may have been stale. `unit` encodes the same reads
    /// for the leader and for the threads of long reads.
    pub async fn read(
        &self,
        mode: ReadMode,
        out: &mut ReplyBuf,
        mut run: impl FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
        unit: impl Fn() -> Unit,
    ) -> Result<ReadReplies, ExecError> {
        self.check_membership()?;
        let mark = out.mark();
        if mode == ReadMode::Local && !self.group.caught_up().await {
            return Err(ExecError::NotDone(
                "CLUSTERDOWN This member has not joined the group yet; connect to another member".into(),
            ));
        }
        let mut long = false;
        if mode == ReadMode::Local || (mode == ReadMode::Lease && self.group.is_leader()) {
            let moment = self.engine.moment();
            let answered = self.run_here(&moment, out, &mut run);
            if answered > 0 && (mode == ReadMode::Local || self.group.lease_ready() && moment.hidden() == 0) {
                self.count(&moment);
                return Ok(ReadReplies::in_buffer(answered));
            }
            long = answered == 0;
            out.truncate(mark);
        }
        let (began, deadline) = (Instant::now(), self.begin()?);
        loop {
            let attempt = match self.leader_elsewhere().filter(|_| mode != ReadMode::Local) {
                None if long => {
                    let attempt = self.read_long(mode, unit().bytes, self.engine.has_memory(), deadline).await;
                    attempt.map(|answered| answered.expect("a unit that this member has encoded"))
                }
                None => {
                    let look = |moment: &Moment| {
                        self.metrics.barrier.record(began.elapsed().as_nanos() as u64);
                        out.truncate(mark);
                        self.run_here(moment, out, &mut run)
                    };
                    match self.fresh(deadline, look).await {
                        Attempt::Done(Ok(0)) => {
                            long = true;
                            continue;
                        }
                        attempt => {
                            if !matches!(attempt, Attempt::Done(Ok(_))) {
                                out.truncate(mark);
                            }
                            attempt.map(ReadReplies::in_buffer)
                        }
                    }
                }
                Some(leader) => {
                    let has_scripts = self.engine.level() >= SCRIPTS;
                    let request = Request::Read {
                        unit: unit().bytes,
                        quorum: mode == ReadMode::Quorum,
                        revision: has_scripts,
                        no_memory: has_scripts && !self.engine.has_memory(),
                    };
                    match self.ask(leader, request.encode(), deadline, NO_GRACE).await {
                        Attempt::Done(Ok(answer)) => Attempt::Done(self.keep(answer)),
                        attempt => attempt,
                    }
                }
            };
            if let Some(result) = self.end_of(attempt, deadline).await {
                return result;
            }
        }
    }

    /// Accepts the replies of another member unless they exceed `reply-memory-limit`.
    fn keep(&self, answer: ReadReplies) -> Result<ReadReplies, ExecError> {
        let no_memory = || ExecError::NotDone(CmdError::NO_MEMORY_FOR_REPLY.text().to_owned());
        Ok(ReadReplies { replies: self.reply_memory.hold(answer.replies).ok_or_else(no_memory)?, ..answer })
    }

    /// How many long replies this member has refused for lack of memory (`reply-memory-limit`).
    pub fn refused_replies(&self) -> u64 {
        self.reply_memory.refused()
    }

    /// A revision that includes every write that was acknowledged before this call.
    ///
    /// # Errors
    /// If no leader confirms it in time.
    pub async fn latest_revision(&self) -> Result<u64, ExecError> {
        let revision = self.revisions(&[]).await?.first().copied();
        revision.ok_or_else(|| {
            ExecError::NotDone(
                "CLUSTERDOWN The leader runs an older version that does not support \
                 this; nothing was done. Upgrade all members"
                    .into(),
            )
        })
    }

    /// The revisions of keys for WATCH; 0 for a missing key. Without keys, that of the keyspace.
    pub async fn revisions(&self, keys: &[(u16, Bytes)]) -> Result<Vec<u64>, ExecError> {
        let deadline = self.begin()?;
        loop {
            let attempt = match self.leader_elsewhere() {
                None => self.revisions_here(keys, deadline).await,
                Some(leader) => {
                    let request = Request::Revisions(keys.to_vec());
                    self.ask(leader, request.encode(), deadline, NO_GRACE).await.map(ReadReplies::joined)
                }
            };
            if let Some(result) = self.end_of(attempt, deadline).await {
                let bytes = result?;
                return Ok(bytes.chunks_exact(8).map(|b| u64::from_be_bytes(b.try_into().expect("8 bytes"))).collect());
            }
        }
    }

    /// Runs a server command on the leader, because its reply depends on the latest keys. `None` means that this member
    /// leads and has passed a barrier, so that the caller must run it here.
    pub async fn run_on_leader(&self, proto: Proto, db: u16, args: &[Bytes]) -> Result<Option<Bytes>, ExecError> {
        let deadline = self.begin()?;
        loop {
            let attempt = match self.leader_elsewhere() {
                None => self.barrier(deadline).await.unwrap_or(Attempt::Done(Ok(None))),
                Some(leader) => {
                    let request = Request::Server { proto, db, args: args.to_vec() };
                    self.ask(leader, request.encode(), deadline, NO_GRACE).await.map(|answer| Some(answer.joined()))
                }
            };
            if let Some(result) = self.end_of(attempt, deadline).await {
                return result;
            }
        }
    }

    /// The deadline for all attempts.
    fn begin(&self) -> Result<Instant, ExecError> {
        self.check_reach()?;
        Ok(self.deadline())
    }

    /// The final result of an attempt, or `None` after a pause if another attempt should follow.
    async fn end_of<T>(&self, attempt: Attempt<T>, deadline: Instant) -> Option<Result<T, ExecError>> {
        match attempt {
            Attempt::Done(result) => Some(result),
            Attempt::Again => self.pause_before_retry(deadline).await.err().map(Err),
        }
    }

    /// The leader, if it is another member.
    fn leader_elsewhere(&self) -> Option<MemberId> {
        if self.group.is_leader() {
            return None;
        }
        self.group.leader().map(|(id, _)| id).filter(|id| *id != self.group.member_id())
    }

    /// Whether entries can reach this member. They do not travel through a third member, as requests do.
    fn receives_log(&self) -> bool {
        self.leader_elsewhere().is_none_or(|leader| self.group.connected_run(leader).is_some())
    }

    /// Whether this member can learn the outcomes of its blocking calls.
    fn learns_outcomes(&self) -> bool {
        self.engine.level() >= KEPT_OUTCOMES || self.receives_log()
    }

    fn too_late(&self) -> ExecError {
        ExecError::too_late(self.group.leader().map(|(id, _)| id), self.group.member_id())
    }

    /// A removed member receives no more entries, so its clients must neither wait nor get stale data.
    fn check_membership(&self) -> Result<(), ExecError> {
        if self.group.is_removed() { Err(ExecError::removed()) } else { Ok(()) }
    }

    /// Returns an error for requests that need a leader, if this member can reach neither a majority nor a leader.
    fn check_reach(&self) -> Result<(), ExecError> {
        self.check_membership()?;
        self.group.cut_off().map_or(Ok(()), |why| Err(ExecError::cut_off(&why)))
    }

    async fn pause_before_retry(&self, deadline: Instant) -> Result<(), ExecError> {
        self.check_reach()?;
        if self.extended(deadline).await <= Instant::now() + POLL_INTERVAL {
            return Err(self.too_late());
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }

    /// Runs quick reads under the lock. Returns the number of executed commands.
    fn run_here(
        &self,
        moment: &Moment,
        out: &mut ReplyBuf,
        run: &mut impl FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
    ) -> u32 {
        let budget = self.engine.quick(ANSWER_BYTES, self.engine.has_memory());
        let answered = self.engine.with(|keyspace| run(keyspace, moment, budget, out));
        self.engine.worked(moment.steps());
        answered
    }

    fn count(&self, moment: &Moment) {
        if moment.hits() > 0 {
            self.metrics.hits.add(moment.hits());
        }
        if moment.misses() > 0 {
            self.metrics.misses.add(moment.misses());
        }
        self.engine.report_reads(moment);
    }

    /// Advances group time to the present with a log entry, which also removes some of the expired keys.
    ///
    /// A read that omitted a key because of this member's clock must not be answered before this succeeds. Otherwise a
    /// new leader with a slower clock could show the key again.
    async fn advance_time<T>(&self, deadline: Instant) -> Result<(), Attempt<T>> {
        let due = self.engine.due(self.engine.now_ms(), EXPIRE_KEYS);
        self.remove(&due.unwrap_or_default(), deadline).await
    }

    /// Proposes a log entry that removes the given keys if they have expired.
    async fn remove<T>(&self, due: &[(u16, Bytes)], deadline: Instant) -> Result<(), Attempt<T>> {
        let unit = encode_expire_unit(due.iter().map(|(db, key)| (*db, &key[..])));
        match self.propose(self.group.propose_upkeep(unit), deadline).await {
            Attempt::Done(Ok(_)) => Ok(()),
            // Whatever the outcome, the read can run again.
            Attempt::Done(Err(ExecError::Unknown(_))) | Attempt::Again => Err(Attempt::Again),
            Attempt::Done(Err(error)) => Err(Attempt::Done(Err(error))),
        }
    }

    /// Active expiry: proposes the removal of expired keys in batches until none are left. Runs on the leader. Keys
    /// that could not be removed stay hidden and are proposed again.
    pub async fn expire(&self) {
        while let Some(due) = self.engine.due(self.engine.now_ms(), EXPIRE_KEYS).filter(|due| !due.is_empty()) {
            if self.remove::<()>(&due, self.deadline()).await.is_err() || due.len() < EXPIRE_KEYS {
                return;
            }
        }
    }

    async fn revisions_here(&self, keys: &[(u16, Bytes)], deadline: Instant) -> Attempt<Bytes> {
        let look = |moment: &Moment| {
            let mut out = BytesMut::with_capacity(8 * keys.len());
            let keyspace = self.engine.current();
            if keys.is_empty() {
                out.put_u64(keyspace.revision());
            }
            keys.iter().for_each(|(db, key)| out.put_u64(keyspace.revision_of(moment, *db, key)));
            out.freeze()
        };
        self.fresh(deadline, look).await
    }

    /// Passes a read barrier. Returns the result of the attempt if that fails, otherwise `None`.
    async fn barrier<T>(&self, deadline: Instant) -> Option<Attempt<T>> {
        match self.within(deadline, self.group.read_index()).await {
            Some(Ok(())) => None,
            Some(Err(ReadError::NotLeader { .. } | ReadError::NoQuorum)) | None => Some(Attempt::Again),
            Some(Err(ReadError::Stopped)) => Some(Attempt::Done(Err(stopped()))),
        }
    }

    /// Reads after a barrier. If the result omits keys that another leader might show again, advances group time and
    /// reads a second time as of that moment. A third read is never needed.
    async fn fresh<T>(&self, deadline: Instant, mut look: impl FnMut(&Moment) -> T) -> Attempt<T> {
        let mut moment = self.engine.moment();
        loop {
            if let Some(nothing) = self.barrier(deadline).await {
                return nothing;
            }
            let found = look(&moment);
            if moment.hidden() == 0 {
                self.count(&moment);
                return Attempt::Done(Ok(found));
            }
            if let Err(nothing) = self.advance_time(deadline).await {
                return nothing;
            }
            moment = self.engine.applied_moment();
        }
    }

    /// Runs a read that is not a keyspace command on this member's state. As for any read, keys that the leader reports
    /// as expired stay expired under the next leader. The caller has passed a barrier if it needs one.
    pub async fn inspect(&self, look: &mut (dyn FnMut(&View, &Moment) + Send)) -> Result<(), ExecError> {
        let deadline = self.begin()?;
        let mut moment = self.engine.moment();
        loop {
            look(&self.engine.current(), &moment);
            if moment.hidden() == 0 || !self.group.is_leader() {
                return Ok(());
            }
            match self.advance_time(deadline).await {
                Ok(()) => moment = self.engine.applied_moment(),
                Err(attempt) => {
                    if let Some(result) = self.end_of(attempt, deadline).await {
                        return result;
                    }
                }
            }
        }
    }

    async fn propose(
        &self,
        proposal: impl Future<Output = Result<Bytes, ProposeError>>,
        deadline: Instant,
    ) -> Attempt<Bytes> {
        let too_late = || Attempt::Done(Err(ExecError::unknown("no majority confirmed it in time")));
        self.within(deadline, proposal).await.map_or_else(too_late, from_proposal)
    }

    async fn write_here(&self, unit: Bytes, deadline: Instant) -> Attempt<Bytes> {
        self.follow_connections();
        self.propose(self.group.propose(unit), deadline).await
    }

    /// Writes a unit here or on another member that leads: a single attempt. When that member loses its leadership,
    /// waits for its reply until `response_grace` ends.
    async fn write_on(
        &self,
        leader: Option<MemberId>,
        origin: Option<Origin>,
        unit: &Bytes,
        deadline: Instant,
        response_grace: impl Future<Output = ()>,
    ) -> Attempt<Pieces> {
        let origin = origin.map(|origin| origin.encode());
        match (leader, origin) {
            (None, None) => self.write_here(unit.clone(), deadline).await.map(|replies| vec![replies]),
            (None, Some(origin)) => {
                let unit = [&origin[..], unit].concat().into();
                self.write_here(unit, deadline).await.map(|replies| vec![replies])
            }
            (Some(leader), origin) => {
                let request = Request::encode_write(&origin.unwrap_or_default(), unit);
                self.ask(leader, request, deadline, Some(response_grace)).await.map(|answer| {
                    self.acknowledged.fetch_max(answer.revision.unwrap_or(0), Ordering::Relaxed);
                    answer.replies
                })
            }
        }
    }

    /// Sends a request to another member, and waits until that stops leading or becomes unreachable. If the reply is
    /// lost, a read can be retried. The outcome of a write is unknown, so this waits for its reply until `response_grace` ends.
    async fn ask(
        &self,
        leader: MemberId,
        request: Bytes,
        deadline: Instant,
        response_grace: Option<impl Future<Output = ()>>,
    ) -> Attempt<ReadReplies> {
        let is_write = response_grace.is_some();
        let limit = self.node.largest_call();
        if request.len() > limit {
            return Attempt::Done(Err(ExecError::NotDone(format!(
                "ERR the command is too large to forward to the leader: {} bytes, the limit is {limit}",
                request.len()
            ))));
        }
        self.metrics.proxied.inc();
        let lost = async {
            let why = self.group.lost(leader).await;
            if let Some(response_grace) = response_grace {
                response_grace.await;
            }
            why
        };
        let mut over = std::pin::pin!(async {
            tokio::select! {
                biased;
                why = lost => why,
                () = self.overdue(deadline) => "no response in time".to_owned(),
            }
        });
        let _turn = tokio::select! {
            biased;
            turn = self.forwarded.acquire() => turn,
            _ = &mut over => return Attempt::Again,
        };
        match self.node.call_unless(leader, self.group.service(wire::SERVICE), request, NO_TIMEOUT, over).await {
            Ok(answer) => match Response::decode(answer) {
                Ok(Response::Done { answered, revision, replies }) => {
                    Attempt::Done(Ok(ReadReplies { commands: answered, replies, revision: Some(revision) }))
                }
                Ok(Response::NotLeader) => Attempt::Again,
                Ok(Response::Refused(line)) => Attempt::Done(Err(ExecError::NotDone(line))),
                Ok(Response::Unknown(line)) => Attempt::Done(Err(ExecError::Unknown(line))),
                Err(malformed) if is_write => Attempt::Done(Err(ExecError::unknown(&malformed.to_string()))),
                Err(_) => Attempt::Again,
            },
            Err(CallError::NotSent(_)) => Attempt::Again,
            Err(CallError::Unknown(why)) if is_write => Attempt::Done(Err(ExecError::unknown(&why))),
            Err(CallError::Unknown(_)) => Attempt::Again,
        }
    }

    /// Answers another member with a single attempt; the caller decides about retries.
    async fn answer(&self, request: Request) -> Response {
        if request != Request::Level && !self.group.is_leader() {
            return Response::NotLeader;
        }
        let deadline = self.deadline();
        match request {
            Request::Level => self.state_level(),
            Request::Calls { owner, seen, is_relayed } => self.state_calls(owner, seen, is_relayed),
            Request::Position => self.state_position().await,
            Request::Write(unit) => {
                let response = from_attempt(self.write_here(unit, deadline).await);
                // Members of earlier builds do not know revisions.
                if self.engine.level() >= SCRIPTS { response.at(self.revision()) } else { response }
            }
            Request::Read { unit, quorum, revision, no_memory } => {
                let mode = if quorum { ReadMode::Quorum } else { ReadMode::Lease };
                let seen = if revision { self.revision() } else { 0 };
                self.answer_read(mode, unit, !no_memory, deadline).await.at(seen)
            }
            Request::Revisions(keys) => from_attempt(self.revisions_here(&keys, deadline).await),
            Request::Portables { db, keys } => from_attempt(self.portables_here(db, &keys, deadline).await),
            Request::Server { proto, db, args } => {
                if let Some(nothing) = self.barrier(deadline).await {
                    return from_attempt(nothing);
                }
                let runner = self.command_runner.read().clone();
                match runner {
                    Some(runner) => Response::done(runner.run(proto, db, args).await),
                    None => Response::NotLeader,
                }
            }
        }
    }

    async fn answer_read(&self, mode: ReadMode, unit: Bytes, may_need_memory: bool, deadline: Instant) -> Response {
        // `commands` is 0 if the first read is too long to run under the lock.
        let look = |moment: &Moment| {
            let budget = self.engine.quick(ANSWER_BYTES, may_need_memory);
            let found = self.engine.with(|keyspace| keyspace.read_unit(moment, &unit, budget));
            self.engine.worked(moment.steps());
            found.map(|(commands, replies)| ReadReplies { commands, replies: vec![replies], revision: None })
        };
        let is_long =
            |found: &Result<ReadReplies, Corrupt>| found.as_ref().is_ok_and(|answered| answered.commands == 0);
        let mut attempt = None;
        if mode == ReadMode::Lease {
            let moment = self.engine.moment();
            let found = look(&moment);
            if self.group.lease_ready() && moment.hidden() == 0 || is_long(&found) {
                self.count(&moment);
                attempt = Some(Attempt::Done(Ok(found)));
            }
        }
        let attempt = match attempt {
            Some(attempt) => attempt,
            None => self.fresh(deadline, look).await,
        };
        let attempt = match attempt {
            Attempt::Done(Ok(found)) if is_long(&found) => self.read_long(mode, unit, may_need_memory, deadline).await,
            attempt => attempt,
        };
        match attempt {
            Attempt::Done(Ok(Ok(ReadReplies { commands, replies, .. }))) => {
                Response::Done { answered: commands, revision: 0, replies }
            }
            Attempt::Done(Ok(Err(corrupt))) => {
                Response::Refused(format!("ERR a malformed request from another member: {corrupt}"))
            }
            nothing => from_attempt(nothing.map(|_| Bytes::new())),
        }
    }
}

async fn response_grace() {
    sleep(RESPONSE_GRACE).await;
}

/// Converts the result of a proposal for the client.
fn from_proposal(proposed: Result<Bytes, ProposeError>) -> Attempt<Bytes> {
    match proposed {
        Ok(replies) => Attempt::Done(Ok(replies)),
        Err(ProposeError::NotLeader { .. }) => Attempt::Again,
        Err(ProposeError::Unknown(why)) => Attempt::Done(Err(ExecError::unknown(why))),
        Err(ProposeError::Overloaded) => {
            Attempt::Done(Err(ExecError::NotDone("BUSY Too many writes are pending; nothing was done".into())))
        }
        Err(ProposeError::NoRoom) => Attempt::Done(Err(ExecError::NotDone(NO_ROOM.into()))),
        Err(ProposeError::TooLarge { bytes, limit }) => Attempt::Done(Err(ExecError::NotDone(format!(
            "ERR the command is too large to replicate: {bytes} bytes, the limit is {limit}"
        )))),
        Err(ProposeError::Stopped) => Attempt::Done(Err(stopped())),
    }
}

fn stopped() -> ExecError {
    ExecError::NotDone("CLUSTERDOWN This member is shutting down; nothing was done".into())
}

fn from_attempt(attempt: Attempt<Bytes>) -> Response {
    match attempt {
        Attempt::Done(Ok(replies)) => Response::done(replies),
        Attempt::Done(Err(ExecError::NotDone(line))) => Response::Refused(line),
        Attempt::Done(Err(ExecError::Unknown(line))) => Response::Unknown(line),
        Attempt::Again => Response::NotLeader,
    }
}

/// Serves the requests of other members.
struct ForPeers(std::sync::Weak<Executor>);

impl Service for ForPeers {
    fn call(&self, _from: MemberId, body: Bytes) -> BoxFuture<Pieces> {
        let executor = self.0.upgrade();
        Box::pin(async move {
            let response = match (executor, Request::decode(body)) {
                (Some(executor), Ok(request)) => executor.answer(request).await,
                (_, Err(malformed)) => Response::Refused(format!("ERR {malformed}")),
                (None, _) => Response::NotLeader,
            };
            response.encode()
        })
    }
}
