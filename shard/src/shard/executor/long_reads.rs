//! Runs long reads, for example KEYS, BITCOUNT of a long string, or reads with a long reply.
//!
//! They run on a view of their own, without the keyspace's lock, on a few threads of low priority. Each client can have
//! one such command running and then queues again, so no client can occupy the threads permanently. A read is skipped
//! if its client has disconnected.
//!
//! The read is linearizable if this member led when it took the view, however long the read takes. So a long read is
//! never repeated because a lease expires.

use std::sync::Arc;

use bytes::Bytes;
#[cfg(not(madsim))]
use quorate_common::background::BackgroundThreads;
use quorate_common::config::ReadMode;
use quorate_common::offload::Workers;
use quorate_keyspace::reply::{LARGEST, ReplyBuf};
use quorate_keyspace::{Budget, Moment};
use quorate_raft::Group;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::error::Refusal;
use super::reply_memory::{ReplyMemory, Reservation};
use super::{ANSWER_BYTES, Attempt, ExecError, Executor, ReadReplies};
use crate::shard::engine::{Engine, lacks_data};

/// Work budget for quick commands that follow a long read in the same unit.
const MORE_STEPS: u64 = 1000;
/// Maximum number of exports in progress for one tenant, and for all tenants of a member. Each has a thread and a view.
const EXPORTS: [usize; 2] = [8, 32];

/// The right to run one export, until this is dropped.
pub(crate) struct ExportTurn {
    _permits: [OwnedSemaphorePermit; 2],
}

/// The result of a read on a view.
struct Read {
    answered: Result<ReadReplies, ExecError>,
    moment: Moment,
    /// The term in which this member led when the view was taken.
    term: Option<u64>,
}

/// Takes a view and reads. Returns `None` if this member may no longer lead and `confirmed` is false.
fn read(
    engine: &Engine,
    group: &Group,
    unit: &[u8],
    confirmed: bool,
    may_need_memory: bool,
    memory: Arc<Reservation>,
) -> Option<Read> {
    let (moment, term) = (engine.moment().with_switch(engine.scripts().begin()), group.leading_term());
    // The view keeps what entries replace meanwhile.
    let _relief = engine.memory().local.headroom().begin_view_relief();
    let view = engine.current();
    if !confirmed && !group.lease_ready() {
        return None;
    }
    // The member that has received the read may not know of the link yet.
    if lacks_data(&view) {
        return Some(Read { answered: Err(ExecError::NotDone(Refusal::Loading)), moment, term });
    }
    let (steps, bytes, first_bytes) = (MORE_STEPS, ANSWER_BYTES, LARGEST);
    let budget = Budget { steps, bytes, first_bytes, must: true, may_need_memory };
    let mut out = ReplyBuf::asking(memory.grant());
    let malformed = |corrupt| ExecError::invalid(format!("a malformed request from another member: {corrupt}"));
    let answered = engine.read_long_unit(&view, &moment, unit, budget, &mut out).map_err(malformed);
    let answered =
        answered.map(|commands| ReadReplies { commands, replies: memory.with_all(out.take_pieces()), revision: None });
    Some(Read { answered, moment, term })
}

impl Executor {
    /// The memory for this tenant's long replies.
    pub(super) fn reply_memory(&self) -> &Arc<ReplyMemory> {
        let LongReads { memory, own_memory, .. } = &*self.long_reads;
        if self.metrics.local.limit().is_some() { own_memory } else { memory }
    }

    /// The tenant's threads for long and for blocking work.
    pub fn workers(&self) -> &Workers {
        self.long_reads.workers()
    }

    /// Waits up to `write-timeout` until another export may run.
    pub(crate) async fn export_turn(&self) -> Result<ExportTurn, ExecError> {
        let [own, of_member] = self.long_reads.exports.clone();
        let both = async { Some([own.acquire_owned().await.ok()?, of_member.acquire_owned().await.ok()?]) };
        match timeout(self.write_timeout(), both).await {
            Ok(Some(permits)) => Ok(ExportTurn { _permits: permits }),
            _ => Err(ExecError::unavailable(
                "Too many exports, full syncs and migrations of large keys are running on this member; nothing was done. \
                 Try again later, or use another member",
            )),
        }
    }

    /// Runs the first commands of a unit of reads, at least one.
    pub(super) async fn read_long(
        &self,
        mode: ReadMode,
        unit: Bytes,
        may_need_memory: bool,
        deadline: Instant,
    ) -> Attempt<ReadReplies> {
        let mut confirmed = mode == ReadMode::Local;
        if mode == ReadMode::Quorum {
            if let Some(nothing) = self.barrier(deadline).await {
                return nothing;
            }
            confirmed = true;
        }
        loop {
            let (engine, group, unit) = (self.engine.clone(), self.group.clone(), unit.clone());
            let reservation = self.reply_memory().begin(&self.metrics.local);
            let memory = reservation.clone();
            let run = move || {
                engine.catching_failures(|| read(&engine, &group, &unit, confirmed, may_need_memory, memory)).ok()
            };
            let failed = || ExecError::invalid("the command failed on this member; see its log");
            let done = self.unless_disk_hangs(self.long_reads.run(run)).await;
            let done = match done.and_then(|done| done.flatten().ok_or_else(failed)) {
                Ok(done) => done,
                Err(error) => return Attempt::Done(Err(error)),
            };
            let Some(Read { answered, moment, term }) = done else {
                if let Some(nothing) = self.lease_or_barrier(self.deadline()).await {
                    return nothing;
                }
                confirmed = true;
                continue;
            };
            // The simulator has no such thread, so simulate the duration here.
            #[cfg(madsim)]
            tokio::time::sleep(self.engine.time_of(moment.steps())).await;
            if mode != ReadMode::Local && moment.hidden() > 0 {
                match self.advance_time(self.deadline()).await {
                    // If no other leader was elected since, no client can have read the keys that this read treats as
                    // expired.
                    Ok(()) if self.group.leading_term() == term => {}
                    Ok(()) => return Attempt::Again,
                    Err(nothing) => return nothing,
                }
            }
            self.count(&moment);
            reservation.hand_over();
            return Attempt::Done(answered);
        }
    }
}

/// The threads and the reply memory for long reads.
pub struct LongReads {
    #[cfg(not(madsim))]
    threads: BackgroundThreads,
    /// The tenants without a limit of local memory share it.
    pub(super) memory: Arc<ReplyMemory>,
    /// Replaces it while this tenant has such a limit.
    pub(super) own_memory: Arc<ReplyMemory>,
    /// See [`EXPORTS`].
    exports: [Arc<Semaphore>; 2],
    workers: Workers,
}

impl Default for LongReads {
    fn default() -> Self {
        Self {
            #[cfg(not(madsim))]
            threads: BackgroundThreads::new(
                "long-reads",
                std::thread::available_parallelism().map_or(1, usize::from).clamp(2, 4),
            ),
            memory: ReplyMemory::new(0),
            own_memory: ReplyMemory::new(0),
            exports: EXPORTS.map(|most| Arc::new(Semaphore::new(most))),
            workers: Workers::default(),
        }
    }
}

impl LongReads {
    /// The same memory with other threads, so that the reads of one tenant do not wait for those of another.
    #[must_use]
    pub(crate) fn with_own_threads(&self) -> Self {
        let mut reads = Self { workers: self.workers.for_neighbour(), ..Self::default() };
        reads.memory.clone_from(&self.memory);
        reads.exports[1].clone_from(&self.exports[1]);
        reads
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
    pub(super) async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (answer, answered) = tokio::sync::oneshot::channel();
        self.threads.spawn(move || {
            // Skip the work if the client has disconnected.
            if !answer.is_closed() {
                let _ = answer.send(work());
            }
        });
        answered.await.ok()
    }

    /// The simulator has only one thread.
    #[cfg(madsim)]
    pub(super) async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        tokio::task::yield_now().await;
        quorate_raft::unless_unwound(work).ok()
    }
}
