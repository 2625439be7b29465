//! Runs reads on this member's replica, for its own clients and for those of other members.
//!
//! Most reads are *quick*: they run at once under the keyspace's shared lock, within a small budget of work and reply
//! bytes. A read that exceeds the budget becomes a long read (`long_reads.rs`).
//!
//! Invariant: the lease is checked after the reads and before their replies leave, so that one check covers a pause of
//! the process at any point. Without a lease, the reads run again after a barrier. Long reads are checked when their
//! view is taken.
//!
//! A quick read never waits for flash. It records the keys that are not in memory as its *misses*, and runs again once
//! they are loaded. After a second miss, it becomes a long read.

use std::future::ready;

use bytes::BytesMut;
use quorate_common::config::ReadMode;
use quorate_common::metrics::waits::Cause;
use quorate_keyspace::flash::{Misses, try_without_io};
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::{Budget, Moment, View};
use tokio::time::Instant;

use super::listings::AwaitedLocks;
use super::reads::{Quick, Reads};
use super::{ANSWER_BYTES, Attempt, ExecError, Executor, ReadReplies, Unit};
use crate::shard::engine::lacks_data;

impl Attempt<ReadReplies> {
    /// The attempt has written the replies to this many reads to the caller's buffer.
    #[inline]
    pub(super) fn answered(commands: u32) -> Self {
        Self::Done(Ok(ReadReplies::in_buffer(commands)))
    }
}

/// A buffer keeps at most this much unused memory while its reads wait.
const SPARE_BUFFER_BYTES: usize = 16 << 10;

/// Frees the room that dropped replies have taken in a buffer. Their reads wait next, and thousands may do so at once.
#[cold]
fn free_dropped_replies(out: &mut ReplyBuf) {
    if out.capacity() > 2 * out.bytes().len() + SPARE_BUFFER_BYTES {
        let is_muted = out.is_muted();
        *out = ReplyBuf::over(BytesMut::from(out.bytes()), out.proto());
        out.mute(is_muted);
    }
}

impl Executor {
    /// Makes one attempt on this member: under the lease, after a confirmation, or as a long read.
    pub(super) async fn read_here<R, U>(&self, reads: &mut Reads<'_, R, U>) -> Attempt<ReadReplies>
    where
        R: FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
        U: Fn() -> Unit,
    {
        // A listing, such as KEYS, first waits for the cross-shard transactions in progress (`listings.rs`).
        if reads.awaited_locks == AwaitedLocks::AllPresent {
            let failure = match self.deadline_of(reads) {
                Ok(deadline) => Box::pin(self.pass_present_locks(reads.mode, deadline)).await,
                Err(error) => Some(Attempt::Done(Err(error))),
            };
            if let Some(failure) = failure {
                return failure;
            }
            // Further attempts need not wait for later locks.
            reads.awaited_locks = AwaitedLocks::OfKeys;
        }

        match self.read_without_barrier(reads) {
            Quick::Answered(commands) => Attempt::answered(commands),
            // Boxed, to keep the future of every session small.
            unanswered => Box::pin(self.read_here_slowly(reads, unanswered)).await,
        }
    }

    /// Runs quick reads now, if their mode lets them do without a barrier.
    #[inline]
    fn read_without_barrier<R, U>(&self, reads: &mut Reads<'_, R, U>) -> Quick
    where
        R: FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
    {
        let mode = reads.mode;
        if mode == ReadMode::Quorum {
            return Quick::Unconfirmed;
        }
        self.read_quickly(reads, |moment| mode == ReadMode::Local || self.is_leased(moment))
    }

    /// Continues [`Executor::read_here`] for reads that have to wait. `quick` is the result of their first run.
    async fn read_here_slowly<R, U>(&self, reads: &mut Reads<'_, R, U>, mut quick: Quick) -> Attempt<ReadReplies>
    where
        R: FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
        U: Fn() -> Unit,
    {
        let deadline = match self.deadline_of(reads) {
            Ok(deadline) => deadline,
            // A local read needs no other member, so it also works while this one is cut off.
            Err(_) if reads.mode == ReadMode::Local => self.deadline(),
            Err(error) => return Attempt::Done(Err(error)),
        };

        // The loop runs at most twice: before and after one load from flash.
        let mut has_loaded = false;
        loop {
            if quick == Quick::Unconfirmed
                && let Some(attempt) = self.confirm_and_read(reads, deadline).await
            {
                return attempt;
            }

            // The reads exceed their budget, or need keys on flash. A load helps only in the second case.
            let Some(misses) = reads.misses.take() else { break };
            if has_loaded {
                break;
            }
            has_loaded = true;
            match self.load_misses(*misses, reads).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => return Attempt::Done(Err(error)),
            }

            quick = self.read_without_barrier(reads);
            if let Quick::Answered(commands) = quick {
                return Attempt::answered(commands);
            }
        }

        let _wait = self.metrics.waits.begin(Cause::Command);
        self.read_long(reads.mode, (reads.unit)().bytes.joined(), reads.may_need_memory, deadline).await
    }

    /// Confirms that this member leads, and then runs quick reads. Returns `None` if the reads exceed their budget, or
    /// need keys on flash.
    async fn confirm_and_read<R, U>(
        &self,
        reads: &mut Reads<'_, R, U>,
        deadline: Instant,
    ) -> Option<Attempt<ReadReplies>>
    where
        R: FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
    {
        let began = Instant::now();
        if let Some(failure) = self.confirm_leadership(reads.mode, deadline).await {
            return Some(failure);
        }
        self.metrics.barrier.record(began.elapsed().as_nanos() as u64);

        // The leadership was confirmed after the reads arrived, so no lease needs to last until they have run.
        match self.read_quickly(reads, |moment| moment.hidden() == 0 && self.group.is_leader()) {
            Quick::Answered(commands) => return Some(Attempt::answered(commands)),
            Quick::Long => return None,
            Quick::Unconfirmed => {}
        }

        // `fresh` passes a barrier, and commits the expiry of hidden keys. It may run the reads twice.
        let mark = reads.out.mark();
        let look = |mut moment: Moment| {
            reads.out.truncate(mark);
            let answered = self.run_reads(reads, &mut moment);
            ready((answered, moment))
        };
        let attempt = self.fresh(deadline, look).await;

        let has_replies = matches!(attempt, Attempt::Done(Ok(1..)));
        if !has_replies {
            reads.out.truncate(mark);
        }
        match attempt {
            Attempt::Done(Ok(0)) => None,
            attempt => Some(attempt.map(ReadReplies::in_buffer)),
        }
    }

    /// Runs quick reads now. Keeps their replies only if `is_current`, which runs afterwards, confirms that they are
    /// not stale.
    pub(super) fn read_quickly<R, U>(
        &self,
        reads: &mut Reads<'_, R, U>,
        is_current: impl FnOnce(&Moment) -> bool,
    ) -> Quick
    where
        R: FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
    {
        let mark = reads.out.mark();
        let mut moment = self.engine.moment();
        let answered = self.run_reads(reads, &mut moment);

        let integrity = self.engine.integrity();
        let is_valid = answered > 0 && is_current(&moment) && !integrity.is_disputed() && !integrity.is_damaged();
        if is_valid {
            self.count(&moment);
            return Quick::Answered(answered);
        }

        reads.out.truncate(mark);
        free_dropped_replies(reads.out);
        if answered == 0 { Quick::Long } else { Quick::Unconfirmed }
    }

    /// Runs reads under the keyspace's lock, and returns how many have a reply. Returns 0 if the first read exceeds the
    /// budget, or if any read needs a key on flash; `reads.misses` then names those keys.
    fn run_reads<R, U>(&self, reads: &mut Reads<'_, R, U>, moment: &mut Moment) -> u32
    where
        R: FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
    {
        let budget = self.engine.quick(ANSWER_BYTES, reads.may_need_memory);
        let mark = reads.out.mark();
        reads.misses = None;

        let answered = self.engine.with(|view| {
            // While a link loads its first copy, the read counts as long, and `read_long` reports the error.
            if lacks_data(view) {
                return 0;
            }
            let mut run = || (reads.run)(view, moment, budget, reads.out);
            if self.engine.uses_flash() { run_in_memory(&mut run, &mut reads.misses) } else { run() }
        });

        // The work counts even if its result is dropped: as time in the simulator, and towards the tenant's share of
        // the threads.
        self.engine.worked(moment.steps());
        self.long_reads.workers().charge(moment.steps());

        if reads.misses.is_some() {
            // The moment has counted the keys on flash as missing, which must not reach the statistics.
            *moment = self.engine.moment();
            return 0;
        }

        // If keys are locked or have moved, `is_obstructed` replaces all replies in the buffer with one rejection.
        if moment.is_obstructed(mark, reads.out) { 1 } else { answered }
    }

    /// Whether reads that have just run need no barrier: this member holds the lease, and they have hidden no key
    /// (`expiry.rs`).
    pub(super) fn is_leased(&self, moment: &Moment) -> bool {
        self.group.lease_ready() && moment.hidden() == 0
    }

    /// Loads the keys on flash that reads have missed. Returns whether another quick run may succeed.
    pub(super) async fn load_misses<R, U>(&self, misses: Misses, reads: &mut Reads<'_, R, U>) -> Result<bool, ExecError>
    where
        R: FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
    {
        // Before a load waits for memory, it drops the misses, because they keep loaded keys in memory. After the wait,
        // it calls this closure to learn what the reads still miss. The replies of that run are discarded.
        let look_again = || {
            self.read_quickly(reads, |_| false);
            reads.misses.take().map(|misses| *misses)
        };

        let _wait = self.metrics.waits.begin(Cause::Flash);
        self.unless_disk_hangs(self.engine.load_for_read(misses, look_again)).await
    }

    /// Waits for work that may read flash. Fails once the disk hangs, so that the client can turn to another member.
    pub(super) async fn unless_disk_hangs<T>(&self, work: impl Future<Output = T>) -> Result<T, ExecError> {
        tokio::select! {
            biased;
            done = work => Ok(done),
            () = async { self.node.until_disk_hangs().await }, if self.engine.uses_flash() => {
                let id = self.group.member_id();
                Err(ExecError::unavailable(format!("The disk of member {id} hangs; nothing was done. Try again")))
            }
        }
    }

    /// Records the statistics of reads, and publishes their `keymiss` events. Call it only for the run whose replies
    /// the client gets.
    pub(super) fn count(&self, moment: &Moment) {
        if moment.hits() > 0 {
            self.metrics.hits.add(moment.hits());
        }
        if moment.misses() > 0 {
            self.metrics.misses.add(moment.misses());
        }
        self.engine.report_reads(moment);
    }
}

/// Runs reads without waiting for flash. After a miss, stores the misses in `missed` and returns 0. Not inlined, so
/// that tenants without flash do not pay for it.
#[inline(never)]
fn run_in_memory(run: &mut dyn FnMut() -> u32, missed: &mut Option<Box<Misses>>) -> u32 {
    match try_without_io(run) {
        Ok(answered) => answered,
        Err(misses) => {
            *missed = Some(Box::new(misses));
            0
        }
    }
}
