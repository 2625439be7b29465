//! Runs long reads, for example KEYS, BITCOUNT of a long string, or reads with a long reply.
//!
//! They run on a view of their own, without the keyspace's lock, on a few threads of low priority. A client runs one
//! such command at a time, and its next one queues behind those of other clients. So no client can occupy the threads
//! permanently. A read is skipped if its client has disconnected.
//!
//! The read is linearizable if this member led when it took the view, however long the read takes. So a long read is
//! never repeated because a lease expires.

use std::sync::Arc;

use bytes::Bytes;
#[cfg(not(madsim))]
use quorate_common::background::BackgroundThreads;
use quorate_common::config::ReadMode;
use quorate_common::memory::{Limit, no_room_for_reply};
use quorate_common::metrics::waits::Cause;
use quorate_common::offload::Workers;
use quorate_keyspace::level::NAMED_LIMITS;
use quorate_keyspace::reply::{LARGEST, ReplyBuf};
use quorate_keyspace::{Budget, Moment, View};
use quorate_raft::Group;
use tokio::time::Instant;

use super::error::Refusal;
use super::export_turns::ExportLimits;
#[cfg(not(madsim))]
use super::query_turns::QUERY_THREADS;
use super::query_turns::QueryTurns;
use super::reply_memory::{LongReply, ReplyMemory};
use super::{ANSWER_BYTES, Attempt, ExecError, Executor, ReadReplies};
use crate::shard::engine::{Engine, lacks_data};

/// Work budget for quick commands that follow a long read in the same unit.
const MORE_STEPS: u64 = 1000;

/// A unit of reads on its way to a background thread.
struct LongRead {
    unit: Bytes,
    /// Whether this member must hold the lease when the view is taken. A local read needs no lease, and neither does a
    /// read for which the leadership was confirmed after it arrived.
    needs_lease: bool,
    /// Whether scripts may call commands that need memory.
    may_need_memory: bool,
    /// Counts the memory of the replies while they grow.
    reservation: Arc<LongReply>,
}

/// A long read that has run.
struct FinishedRead {
    result: Result<ReadReplies, ExecError>,
    /// The time of the read, with its statistics and the number of keys that it has hidden.
    moment: Moment,
    /// The term in which this member led when the view was taken.
    term: Option<u64>,
}

impl LongRead {
    /// Takes a view, and runs the reads on it. Returns `None` if they need the lease, and this member does not hold it.
    fn run(self, engine: &Engine, group: &Group) -> Option<FinishedRead> {
        // The *switch* is a flag that SCRIPT KILL sets to stop a script of the unit.
        let moment = engine.moment().with_switch(engine.script_switch());
        let term = group.leading_term();

        // The view keeps the data that entries replace meanwhile. If memory is short, entries can wait for the end of
        // this read.
        let _relief = engine.memory().local.headroom().begin_view_relief();
        let view = engine.current();

        // The lease is checked after the view is taken, so that a pause of the process in between cannot hide a new
        // leader.
        if self.needs_lease && !group.lease_ready() {
            return None;
        }
        // A link is loading its first copy. The member that has forwarded the read may not know of the link yet.
        if lacks_data(&view) {
            return Some(FinishedRead { result: Err(ExecError::NotDone(Refusal::Loading)), moment, term });
        }

        let result = self.run_on(engine, &view, &moment);
        Some(FinishedRead { result, moment, term })
    }

    fn run_on(self, engine: &Engine, view: &View, moment: &Moment) -> Result<ReadReplies, ExecError> {
        // The first command runs whatever it costs. Later commands run only while they are cheap.
        let budget = Budget {
            must: true,
            first_bytes: LARGEST,
            steps: MORE_STEPS,
            bytes: ANSWER_BYTES,
            may_need_memory: self.may_need_memory,
        };
        let mut out = ReplyBuf::asking(self.reservation.grant());
        match engine.read_long_unit(view, moment, &self.unit, budget, &mut out) {
            Ok(commands) => {
                let mut replies = out.take_pieces();
                if engine.level() >= NAMED_LIMITS {
                    replies = self.reservation.name_limit(replies);
                }
                let replies = self.reservation.with_all(replies);
                Ok(ReadReplies { commands, replies, revision: None })
            }
            Err(corrupt) => Err(ExecError::invalid(format!("a malformed request from another member: {corrupt}"))),
        }
    }
}

impl Executor {
    /// The memory for this tenant's long replies.
    pub(super) fn reply_memory(&self) -> &Arc<ReplyMemory> {
        let has_own_limit = self.metrics.local.limit().is_some();
        if has_own_limit { &self.long_reads.own_memory } else { &self.long_reads.memory }
    }

    /// The error of a read whose reply this limit has refused.
    pub(super) fn lacks_reply_memory(&self, limit: Limit) -> ExecError {
        let names_limits = self.engine.level() >= NAMED_LIMITS;
        ExecError::NotDone(if names_limits { Refusal::of(&no_room_for_reply(limit)) } else { Refusal::NoMemory })
    }

    /// The tenant's threads for long and for blocking work.
    pub fn workers(&self) -> &Workers {
        self.long_reads.workers()
    }

    /// Makes one attempt to run the first commands of a unit of reads, at least one, on a background thread.
    pub(super) async fn read_long(
        &self,
        mode: ReadMode,
        unit: Bytes,
        may_need_memory: bool,
        deadline: Instant,
    ) -> Attempt<ReadReplies> {
        if mode == ReadMode::Quorum
            && let Some(failure) = self.confirm_leadership(mode, deadline).await
        {
            return failure;
        }

        // The loop runs a second time only if the lease is missing. The wait for a thread and the read itself may take
        // any time, so each later wait for the group gets a new deadline.
        let mut needs_lease = mode == ReadMode::Lease;
        loop {
            let reservation = self.reply_memory().begin(&self.metrics.local);
            let read = LongRead { unit: unit.clone(), needs_lease, may_need_memory, reservation: reservation.clone() };
            let FinishedRead { result, moment, term } = match self.run_in_background(read).await {
                Ok(Some(finished)) => finished,
                Ok(None) => {
                    if let Some(failure) = self.confirm_leadership(mode, self.deadline()).await {
                        return failure;
                    }
                    needs_lease = false;
                    continue;
                }
                Err(error) => return Attempt::Done(Err(error)),
            };

            // The simulator has no background thread, so the duration of the read passes here.
            #[cfg(madsim)]
            tokio::time::sleep(self.engine.time_of(moment.steps())).await;

            // The expiry of hidden keys must be committed (`expiry.rs`). Unlike a quick read, a long one does not run
            // again then.
            if mode != ReadMode::Local && moment.hidden() > 0 {
                if let Err(failure) = self.advance_time(self.deadline()).await {
                    return failure;
                }
                // Another leader with a slower clock may have shown clients the keys that this read treats as expired.
                if self.group.leading_term() != term {
                    return Attempt::Again;
                }
            }

            self.count(&moment);
            // From here on, the session or the response to another member charges the replies to the tenant's account.
            reservation.hand_over();
            return Attempt::Done(result);
        }
    }

    /// Runs a unit of reads on a view that the caller has taken, at the time `now_ms`, on a background thread.
    pub(super) async fn read_view_long(
        &self,
        view: View,
        now_ms: u64,
        may_need_memory: bool,
        unit: Bytes,
    ) -> Result<(ReadReplies, Moment), ExecError> {
        let _wait = self.metrics.waits.begin(Cause::Command);
        let reservation = self.reply_memory().begin(&self.metrics.local);
        let read = LongRead { unit, needs_lease: false, may_need_memory, reservation: reservation.clone() };
        let engine = self.engine.clone();
        let work = move || {
            let mut moment = engine.moment().with_switch(engine.script_switch());
            moment.now_ms = now_ms;
            let _relief = engine.memory().local.headroom().begin_view_relief();
            (read.run_on(&engine, &view, &moment), moment)
        };

        let done = self.unless_disk_hangs(self.in_background(Pool::Reads, work)).await?;
        let (result, moment) = done.ok_or_else(failed_here)?;

        #[cfg(madsim)]
        tokio::time::sleep(self.engine.time_of(moment.steps())).await;

        reservation.hand_over();
        Ok((result?, moment))
    }

    /// Runs work on a background thread. Returns `None` if it has panicked, or could not read flash.
    pub(in crate::shard) async fn in_background<T: Send + 'static>(
        &self,
        pool: Pool,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let engine = self.engine.clone();
        self.long_reads.run(pool, move || engine.unless_flash_fails(work)).await.flatten()
    }

    /// Waits until a background thread has called [`LongRead::run`]. Fails if the disk hangs or fails, or if the read
    /// panics.
    async fn run_in_background(&self, read: LongRead) -> Result<Option<FinishedRead>, ExecError> {
        let engine = self.engine.clone();
        let group = self.group.clone();
        let work = move || engine.unless_flash_fails(|| read.run(&engine, &group));

        // `run` returns `None` after a panic, and `work` does so after a failure of the disk.
        let done = self.unless_disk_hangs(self.long_reads.run(Pool::Reads, work)).await?;
        done.flatten().ok_or_else(failed_here)
    }
}

fn failed_here() -> ExecError {
    ExecError::invalid("the command failed on this member; see its log")
}

/// The threads and the reply memory for one tenant's long reads.
pub struct LongReads {
    #[cfg(not(madsim))]
    threads: BackgroundThreads,
    /// The threads of the tenant's search indexers, which must not wait behind long reads. Only an index starts them.
    #[cfg(not(madsim))]
    indexing_threads: std::sync::OnceLock<BackgroundThreads>,
    /// The threads of its search queries, and their turns.
    #[cfg(not(madsim))]
    query_threads: std::sync::OnceLock<BackgroundThreads>,
    pub(super) query_turns: QueryTurns,
    /// The reply memory that all tenants without a limit of local memory share.
    pub(super) memory: Arc<ReplyMemory>,
    /// Replaces `memory` while this tenant has such a limit.
    pub(super) own_memory: Arc<ReplyMemory>,
    pub(super) exports: ExportLimits,
    workers: Workers,
}

/// The number of cores that each of a tenant's pools may use.
fn cores_of_pool() -> usize {
    if cfg!(madsim) { 2 } else { std::thread::available_parallelism().map_or(1, usize::from).clamp(2, 4) }
}

#[cfg(not(madsim))]
fn start_threads(name: &str) -> BackgroundThreads {
    BackgroundThreads::new(name, cores_of_pool())
}

/// One of a tenant's pools of background threads.
#[derive(Clone, Copy)]
pub(in crate::shard) enum Pool {
    Reads,
    Indexing,
    /// Only for work that has a turn (`query_turns.rs`).
    Queries,
}

impl Default for LongReads {
    fn default() -> Self {
        Self {
            #[cfg(not(madsim))]
            threads: start_threads("long-reads"),
            #[cfg(not(madsim))]
            indexing_threads: std::sync::OnceLock::new(),
            #[cfg(not(madsim))]
            query_threads: std::sync::OnceLock::new(),
            query_turns: QueryTurns::new(cores_of_pool()),
            memory: ReplyMemory::new(0),
            own_memory: ReplyMemory::new(0),
            exports: ExportLimits::default(),
            workers: Workers::default(),
        }
    }
}

impl LongReads {
    /// Returns the resources for another tenant. That tenant shares the reply memory and the member's limit of exports.
    /// It gets its own threads, so that the reads of one tenant do not wait for those of another.
    #[must_use]
    pub(crate) fn with_own_threads(&self) -> Self {
        Self {
            workers: self.workers.for_neighbour(),
            memory: self.memory.clone(),
            exports: self.exports.for_neighbour(),
            ..Self::default()
        }
    }

    /// The tenant's threads for other long work, and its share of the IO threads.
    #[inline]
    pub fn workers(&self) -> &Workers {
        &self.workers
    }

    /// How many replies were refused for lack of memory (`reply-memory-limit`).
    pub fn refused_replies(&self) -> u64 {
        self.memory.refused()
    }

    /// Runs the work when a thread is free. Returns `None` if it panicked.
    #[cfg(not(madsim))]
    pub(super) async fn run<T: Send + 'static>(
        &self,
        pool: Pool,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let threads = match pool {
            Pool::Reads => &self.threads,
            Pool::Indexing => self.indexing_threads.get_or_init(|| start_threads("indexing")),
            Pool::Queries => self.query_threads.get_or_init(|| BackgroundThreads::new("queries", QUERY_THREADS)),
        };

        let (answer, answered) = tokio::sync::oneshot::channel();
        threads.spawn(move || {
            // Skip the work if the client has disconnected.
            if !answer.is_closed() {
                let _ = answer.send(work());
            }
        });
        answered.await.ok()
    }

    /// The simulator has only one thread.
    #[cfg(madsim)]
    pub(super) async fn run<T: Send + 'static>(
        &self,
        _pool: Pool,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        tokio::task::yield_now().await;
        quorate_raft::unless_unwound(work).ok()
    }
}
