//! Chooses where a client's reads run, and retries them until they have a result.
//!
//! | where | file |
//! |---|---|
//! | on this member's replica, under the keyspace's lock (*quick* reads) | `replica_reads.rs` |
//! | on this member's replica, on a background thread (*long* reads) | `long_reads.rs` |
//! | on a follower's replica, once it has caught up with the leader | `follower_reads.rs` |
//! | on the leader, with the reads of other sessions | `read_batches.rs` |
//! | on the leader, alone | this file, and `peers.rs` for the leader's side |
//!
//! The session's [`ReadMode`] says what makes a state recent enough. `Lease` accepts the leader's lease, `Quorum`
//! demands a confirmation by a majority (`barriers.rs`), and `Local` accepts whatever this member has applied.
//!
//! Invariant: an attempt that is repeated leaves nothing in the caller's buffer.

use bytes::Bytes;
use quorate_common::config::ReadMode;
use quorate_keyspace::flash::Misses;
use quorate_keyspace::level::SCRIPTS;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::{Budget, Moment, Rejection, View};
use quorate_raft::MemberId;
use tokio::time::Instant;

use super::listings::AwaitedLocks;
use super::wire::Request;
use super::{Attempt, ExecError, Executor, NO_GRACE, ReadReplies, Unit};

/// The result of [`Executor::read_quickly`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Quick {
    /// The replies to this many reads are in the buffer.
    Answered(u32),
    /// The replies may have been stale, so the reads need a barrier or the leader.
    Unconfirmed,
    /// The first read exceeds the budget, or the reads need keys on flash.
    Long,
}

/// Adjacent reads of one client, and what their attempts have found out so far.
pub(super) struct Reads<'a, R, U> {
    /// The mode of the present attempt.
    pub(super) mode: ReadMode,
    /// Whether scripts may call commands that need memory. They may not while the client's member exceeds `maxmemory`.
    pub(super) may_need_memory: bool,
    /// Receives the replies of quick reads. It may already hold replies to earlier commands.
    pub(super) out: &'a mut ReplyBuf,
    /// Runs the reads on a view. See [`Executor::read`].
    pub(super) run: R,
    /// Encodes the reads. See [`Executor::read`].
    pub(super) unit: U,
    /// Set when the reads first have to wait: most never look at the clock.
    pub(super) deadline: Option<Instant>,
    /// The keys that the last attempt has needed, and that are on flash.
    pub(super) misses: Option<Box<Misses>>,
    /// Set when the reads first meet the lock of a cross-shard transaction: when to give up waiting for such locks.
    pub(super) lock_deadline: Option<Instant>,
    pub(super) awaited_locks: AwaitedLocks,
}

impl<'a, R, U> Reads<'a, R, U> {
    /// Reads that have not been attempted yet.
    pub(super) fn new(mode: ReadMode, may_need_memory: bool, out: &'a mut ReplyBuf, run: R, unit: U) -> Self {
        Self {
            mode,
            may_need_memory,
            out,
            run,
            unit,
            deadline: None,
            misses: None,
            lock_deadline: None,
            awaited_locks: AwaitedLocks::OfKeys,
        }
    }
}

/// Returns the function [`Reads::run`] for an encoded unit. A malformed unit counts as a long read, which reports the
/// error.
pub(super) fn reads_of_bytes(unit: &Bytes) -> impl FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32 {
    move |view, moment, budget, out| view.read_unit_into(moment, unit, budget, out).unwrap_or(0)
}

/// Prepares the reads that another member has forwarded, in the mode `Lease`.
pub(super) fn reads_of_unit<'a>(
    unit: &'a Bytes,
    may_need_memory: bool,
    out: &'a mut ReplyBuf,
) -> Reads<'a, impl FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32, impl Fn() -> Unit> {
    let run = reads_of_bytes(unit);
    let unit = || Unit::of_member(unit.clone());
    Reads::new(ReadMode::Lease, may_need_memory, out, run, unit)
}

/// How a follower sends reads to the leader.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Forwarding {
    /// In a request of their own.
    Alone,
    /// In the next batch, and alone if that does not answer them.
    InBatch,
}

impl Executor {
    /// Runs an encoded unit with one read or one transaction of reads, and returns its reply.
    pub async fn read_unit(&self, mode: ReadMode, unit: Unit) -> Result<ReadReplies, ExecError> {
        let mut out = ReplyBuf::new(Proto::Resp2);
        let bytes = unit.bytes.joined();
        let run = reads_of_bytes(&bytes);
        let awaited_locks = AwaitedLocks::of(mode, &bytes);
        let mut answer = self.read_after(awaited_locks, mode, &mut out, run, || unit.clone()).await?;

        // A quick read has written its reply to the buffer, which the caller does not see.
        if answer.replies.is_empty() {
            answer.replies.push(out.take());
        }
        Ok(answer)
    }

    /// Runs some of a client's adjacent reads, from the first on, and at least one. The caller then calls this again
    /// for the rest. The replies of quick reads go to `out`. Long and forwarded reads return their replies.
    ///
    /// `run` gets the keyspace, the moment (the time and randomness of the reads) and a budget. It writes replies and
    /// returns their number, or 0 if the first read exceeds the budget. It runs again if its result may have been
    /// stale. `unit` encodes the same reads, for the leader and for the threads of long reads.
    #[inline]
    pub fn read(
        &self,
        mode: ReadMode,
        out: &mut ReplyBuf,
        run: impl FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
        unit: impl Fn() -> Unit,
    ) -> impl Future<Output = Result<ReadReplies, ExecError>> {
        self.read_after(AwaitedLocks::OfKeys, mode, out, run, unit)
    }

    /// Like [`Executor::read`], with a choice of the locks to wait for.
    async fn read_after(
        &self,
        awaited_locks: AwaitedLocks,
        mode: ReadMode,
        out: &mut ReplyBuf,
        run: impl FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
        unit: impl Fn() -> Unit,
    ) -> Result<ReadReplies, ExecError> {
        self.check_membership()?;
        self.check_data()?;

        // After a restart, local reads wait until the replica has applied all that it may have shown before.
        let is_local = mode == ReadMode::Local;
        if is_local && !self.engine.is_fed() {
            // The member may have become fed during the wait. The leader then answers.
            let can_answer = self.group.caught_up().await || self.engine.is_fed();
            if !can_answer {
                return Err(ExecError::unavailable("This member has no data yet; connect to another member"));
            }
        }

        let mark = out.mark();
        let start = out.bytes().len();
        let mut reads = Reads::new(mode, self.engine.has_memory(), out, run, unit);
        reads.awaited_locks = awaited_locks;

        // The rare paths in this loop are boxed, to keep the future of every session small.
        loop {
            debug_assert!(
                reads.out.bytes().len() <= start,
                "invariant: an attempt that is repeated leaves nothing in the caller's buffer"
            );

            let is_fed = self.engine.is_fed();
            reads.mode = mode;
            if is_local && is_fed {
                // Without a replica, even a local read needs the leader. The feed records that, because a replica that
                // this member gets later may at first be older than the state that the client sees now.
                self.engine.feed.read_ahead();
                reads.mode = mode.linearizable();
            } else if is_local && self.engine.feed.has_read_ahead() {
                // The replica must reach the state that the leader has shown to earlier local reads.
                Box::pin(self.until_reads_have_caught_up()).await?;
            }

            // Read before the attempt, so that a lock that ends during the attempt also ends the wait for it.
            let unlocks = self.engine.unlocks();
            let leader = if reads.mode == ReadMode::Local { None } else { self.leader_elsewhere() };
            let attempt = match leader {
                Some(leader) => self.read_as_follower(leader, &mut reads).await?,
                None => {
                    // Other reads first confirm that this replica is recent, because the dispute may have ended.
                    if reads.mode == ReadMode::Local {
                        self.check_undisputed()?;
                    }

                    let trust = self.engine.integrity().trust();
                    let attempt = self.read_here(&mut reads).await;
                    let attempt = self.if_intact(trust, attempt);
                    if !matches!(attempt, Attempt::Done(Ok(_))) {
                        reads.out.truncate(mark);
                    }
                    attempt
                }
            };

            let answer = match attempt {
                // The replica has come or gone meanwhile, so the attempt has chosen the wrong source for a local read.
                Attempt::Done(_) if is_local && self.engine.is_fed() != is_fed => {
                    reads.out.truncate(mark);
                    continue;
                }
                Attempt::Done(result) => result?,
                Attempt::Again => {
                    Box::pin(self.pause_before_retry(self.deadline_of(&mut reads)?)).await?;
                    continue;
                }
            };

            // A shard that cannot run the reads, for example because their keys are locked, puts a rejection in place
            // of the replies.
            let in_buffer = reads.out.bytes().get(start..).unwrap_or_default();
            let Some(rejection) = Rejection::of(in_buffer).or_else(|| Rejection::of_pieces(&answer.replies)) else {
                return Ok(answer);
            };
            reads.out.truncate(mark);

            // Only a lock ends by itself.
            if rejection != Rejection::Locked {
                self.note_rejection(rejection);
                return Err(rejection.into());
            }

            // The leader has answered, and may let the next attempt wait. So that attempt gets a deadline of its own,
            // and the first deadline limits the wait for locks.
            let deadline = reads.deadline.take().unwrap_or_else(|| self.deadline());
            let lock_deadline = *reads.lock_deadline.get_or_insert(deadline);
            let may_retry = Box::pin(self.wait_for_unlock(unlocks, lock_deadline, self.write_timeout())).await;
            if !may_retry {
                return Err(rejection.into());
            }
        }
    }

    /// Makes one attempt while another member leads: on this replica once it has caught up, or else at the leader.
    /// Fails if the reads need the leader, and this member is cut off.
    async fn read_as_follower<R, U>(
        &self,
        leader: MemberId,
        reads: &mut Reads<'_, R, U>,
    ) -> Result<Attempt<ReadReplies>, ExecError>
    where
        R: FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
        U: Fn() -> Unit,
    {
        let is_fed = self.engine.is_fed();
        let reading = self.follower_reads.enter();

        // Concurrent reads can share one request to the leader. The leader lets none of its reads wait for locks, so
        // such reads go alone.
        let waits_for_locks = reads.lock_deadline.is_some() || reads.awaited_locks == AwaitedLocks::AllPresent;
        let may_share = self.can_share_reads(reads.mode) && !reading.is_alone && !waits_for_locks;

        if may_share && !is_fed && self.catch_up_for_read(leader, reads.mode).await {
            // Only the leader can commit the expiry of hidden keys (`expiry.rs`). The replica may also have gone
            // meanwhile.
            let is_valid = |moment: &Moment| moment.hidden() == 0 && !self.engine.is_fed();
            let mut quick = self.read_quickly(reads, is_valid);

            // Reads that need keys on flash get a second run. If the load fails, the leader answers them.
            if let Some(misses) = reads.misses.take()
                && Box::pin(self.load_misses(*misses, reads)).await == Ok(true)
            {
                quick = self.read_quickly(reads, is_valid);
            }
            if let Quick::Answered(commands) = quick {
                return Ok(Attempt::answered(commands));
            }
        }

        // Misses refer to blocks of flash, and keep in memory whatever other reads load from those. So they are dropped
        // before the wait for the leader.
        reads.misses = None;
        let forwarding = if may_share && is_fed { Forwarding::InBatch } else { Forwarding::Alone };
        Box::pin(self.forward_reads(leader, forwarding, reads)).await
    }

    /// Returns the deadline of the reads, which begins at the first call. That call fails if this member is cut off.
    pub(super) fn deadline_of<R, U>(&self, reads: &mut Reads<'_, R, U>) -> Result<Instant, ExecError> {
        if let Some(deadline) = reads.deadline {
            return Ok(deadline);
        }

        let deadline = self.begin()?;
        reads.deadline = Some(deadline);
        Ok(deadline)
    }

    /// Makes one attempt to run the reads on the leader.
    async fn forward_reads<R, U: Fn() -> Unit>(
        &self,
        leader: MemberId,
        forwarding: Forwarding,
        reads: &mut Reads<'_, R, U>,
    ) -> Result<Attempt<ReadReplies>, ExecError> {
        // The request has two flags: `revision` asks for the leader's revision, and `no_memory` keeps scripts from
        // calling commands that need memory. Below this feature level, the leader may run a version that knows neither.
        let knows_flags = self.engine.level() >= SCRIPTS;
        let no_memory = knows_flags && !reads.may_need_memory;
        let unit = (reads.unit)().bytes.joined();
        let deadline = self.deadline_of(reads)?;

        if forwarding == Forwarding::InBatch
            && let Some(answer) = self.read_in_batch(reads.mode, &unit, no_memory).await
        {
            return Ok(Attempt::Done(self.charge_forwarded(answer)));
        }

        let quorum = reads.mode == ReadMode::Quorum;
        let request = Request::Read { unit, quorum, revision: knows_flags, no_memory };
        // Boxed, because most reads of a busy member have ended in the batch.
        match Box::pin(self.ask(leader, request.encode().into(), deadline, NO_GRACE)).await {
            Attempt::Done(Ok(answer)) => Ok(Attempt::Done(self.charge_forwarded(answer))),
            failure => Ok(failure),
        }
    }

    /// Counts the memory of the leader's replies until the client has taken them. Fails if they exceed
    /// `reply-memory-limit` or the tenant's account.
    pub(super) fn charge_forwarded(&self, answer: ReadReplies) -> Result<ReadReplies, ExecError> {
        match self.reply_memory().hold(&self.metrics.local, answer.replies) {
            Ok(replies) => Ok(ReadReplies { replies, ..answer }),
            Err(limit) => Err(self.lacks_reply_memory(limit)),
        }
    }
}
