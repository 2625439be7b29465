//! Reads, for this member's clients and for those of other members.
//!
//! Invariant: the lease is checked after the reads and before their replies leave, so that one check covers a pause at any
//! point. Without a lease, the reads run again after a barrier. Long reads are checked when their view is taken
//! (`long_reads.rs`).
//!
//! A quick read never waits for flash. It records the keys that it misses, and runs again once they are loaded. After a second
//! miss, it becomes a long read.

use std::future::ready;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_common::config::ReadMode;
use quorate_keyspace::flash::{Misses, try_without_io};
use quorate_keyspace::level::SCRIPTS;
use quorate_keyspace::level::USERS;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::{Budget, Moment, Obstacle, Rejection, View, encode_expire_unit};
use quorate_raft::{MemberId, ReadError};
use tokio::time::Instant;

use super::error::{ExecError, Refusal};
use super::listings::AwaitedLocks;
use super::unit::Unit;
use super::wire::Request;
use super::{ANSWER_BYTES, Attempt, Executor, NO_GRACE, ReadReplies};
use crate::shard::engine::lacks_data;

/// Maximum number of expired keys that one entry removes.
const EXPIRE_KEYS: usize = 1000;

/// Adjacent reads. [`Executor::read`] describes the fields.
pub(super) struct Reads<'a, R, U> {
    pub(super) mode: ReadMode,
    pub(super) may_need_memory: bool,
    pub(super) out: &'a mut ReplyBuf,
    pub(super) run: R,
    pub(super) unit: U,
    /// Set when the reads first have to wait: most never look at the clock.
    pub(super) deadline: Option<Instant>,
    /// The keys on flash that the last attempt has missed.
    pub(super) misses: Option<Box<Misses>>,
    /// Set when the reads first meet a lock: when to give up waiting for it.
    pub(super) lock_deadline: Option<Instant>,
    pub(super) awaited_locks: AwaitedLocks,
}

impl<'a, R, U> Reads<'a, R, U> {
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

/// The result of [`Executor::read_quickly`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Quick {
    /// The replies to this many reads are in the buffer.
    Answered(u32),
    /// The replies may have been stale, so the reads need a barrier or the leader.
    Unconfirmed,
    /// The first read exceeds the budget, or needs keys on flash.
    Long,
}

/// Runs the reads of an encoded unit. A malformed unit counts as a long read, which reports it.
pub(super) fn reads_of_bytes(unit: &Bytes) -> impl FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32 {
    move |view, moment, budget, out| view.read_unit_into(moment, unit, budget, out).unwrap_or(0)
}

/// The reads of another member, under the lease.
pub(super) fn reads_of_unit<'a>(
    unit: &'a Bytes,
    may_need_memory: bool,
    out: &'a mut ReplyBuf,
) -> Reads<'a, impl FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32, impl Fn() -> Unit> {
    let run = reads_of_bytes(unit);
    let unit = || Unit::of_member(unit.clone());
    Reads::new(ReadMode::Lease, may_need_memory, out, run, unit)
}

/// Runs reads without waiting for flash. Returns 0 after a miss. Not inlined, so that other tenants do not pay for it.
#[inline(never)]
fn run_in_memory(run: &mut dyn FnMut() -> u32, missed: &mut Option<Box<Misses>>) -> u32 {
    try_without_io(run).unwrap_or_else(|misses| {
        *missed = Some(Box::new(misses));
        0
    })
}

impl Executor {
    /// Runs an encoded unit with one read or one transaction of reads, and returns its reply.
    pub async fn read_unit(&self, mode: ReadMode, unit: Unit) -> Result<ReadReplies, ExecError> {
        let (mut out, bytes) = (ReplyBuf::new(Proto::Resp2), unit.bytes.joined());
        let run = reads_of_bytes(&bytes);
        let awaited_locks = AwaitedLocks::of(mode, &bytes);
        let mut answer = self.read_after(awaited_locks, mode, &mut out, run, || unit.clone()).await?;
        if answer.replies.is_empty() {
            answer.replies.push(out.take());
        }
        Ok(answer)
    }

    /// Runs the first of several reads, at least one. Replies of quick reads go to `out`, others are returned.
    ///
    /// `run` gets the keyspace, the moment and a budget, writes replies, and returns their number, or 0 if the first
    /// read exceeds the budget. It runs again if the first result may have been stale. `unit` encodes the same reads
    /// for the leader and for the threads of long reads.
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

    /// [`Executor::read`] with a choice of the locks to wait for.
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
        let is_local = mode == ReadMode::Local;
        if is_local && !self.engine.is_fed() && !self.group.caught_up().await && !self.engine.is_fed() {
            return Err(ExecError::unavailable("This member has no data yet; connect to another member"));
        }

        // The rare paths are boxed, to keep the future of every session small.
        let (mark, start) = (out.mark(), out.bytes().len());
        let mut reads = Reads::new(mode, self.engine.has_memory(), out, run, unit);
        reads.awaited_locks = awaited_locks;
        loop {
            // Without a replica, even a local read needs the leader. Later ones must not see an older state than that.
            let is_fed = self.engine.is_fed();
            if is_local && is_fed {
                self.engine.feed.read_ahead();
            } else if is_local && self.engine.feed.has_read_ahead() {
                Box::pin(self.until_reads_have_caught_up()).await?;
            }
            reads.mode = if is_local && is_fed { ReadMode::Lease } else { mode };

            let unlocks = self.engine.unlocks();
            let leader = if reads.mode == ReadMode::Local { None } else { self.leader_elsewhere() };
            let attempt = match leader {
                None => {
                    let trust = self.engine.integrity().trust();
                    let attempt = self.read_here(&mut reads).await;
                    if self.engine.integrity().holds(trust) {
                        attempt
                    } else {
                        reads.out.truncate(mark);
                        Attempt::Again
                    }
                }
                Some(leader) => self.read_as_follower(leader, &mut reads).await?,
            };

            let answer = match attempt {
                // The replica has come or gone meanwhile.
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
            let in_buffer = reads.out.bytes().get(start..).unwrap_or_default();
            let Some(rejection) = Rejection::of(in_buffer).or_else(|| Rejection::of_pieces(&answer.replies)) else {
                return Ok(answer);
            };

            // The leader has answered, and may let the next attempt wait. So that attempt gets a deadline of its own.
            reads.out.truncate(mark);
            let deadline = reads.deadline.take().unwrap_or_else(|| self.deadline());
            let lock_deadline = *reads.lock_deadline.get_or_insert(deadline);
            Box::pin(self.wait_after(rejection, unlocks, lock_deadline, self.write_timeout())).await?;
        }
    }

    /// One attempt while another member leads: on this replica once it has caught up, or else at the leader.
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
        // The leader lets a read wait for locks only if that arrives alone.
        let waits_for_locks = reads.lock_deadline.is_some() || reads.awaited_locks == AwaitedLocks::AllPresent;
        let may_share = reads.mode == ReadMode::Lease && !reading.is_alone && !waits_for_locks;

        if may_share && !is_fed && self.catch_up_for_read(leader).await {
            let is_whole = |moment: &Moment| moment.hidden() == 0 && !self.engine.is_fed();
            let mut quick = self.read_quickly(reads, is_whole);
            if let Some(misses) = reads.misses.take()
                && Box::pin(self.load_misses(*misses, reads)).await == Ok(true)
            {
                quick = self.read_quickly(reads, is_whole);
            }
            if let Quick::Answered(commands) = quick {
                return Ok(Attempt::Done(Ok(ReadReplies::in_buffer(commands))));
            }
        }

        reads.misses = None;
        Box::pin(self.forward_reads(leader, may_share && is_fed, reads)).await
    }

    fn deadline_of<R, U>(&self, reads: &mut Reads<'_, R, U>) -> Result<Instant, ExecError> {
        match reads.deadline {
            Some(deadline) => Ok(deadline),
            None => Ok(*reads.deadline.insert(self.begin()?)),
        }
    }

    async fn forward_reads<R, U: Fn() -> Unit>(
        &self,
        leader: MemberId,
        in_batch: bool,
        reads: &mut Reads<'_, R, U>,
    ) -> Result<Attempt<ReadReplies>, ExecError> {
        let (has_scripts, unit, deadline) =
            (self.engine.level() >= SCRIPTS, (reads.unit)().bytes.joined(), self.deadline_of(reads)?);
        let (quorum, no_memory) = (reads.mode == ReadMode::Quorum, has_scripts && !reads.may_need_memory);
        if in_batch && let Some(answer) = self.read_in_batch(&unit, no_memory).await {
            return Ok(Attempt::Done(self.keep(answer)));
        }
        let request = Request::Read { unit, quorum, revision: has_scripts, no_memory };
        // Boxed, because most reads of a busy member do not need it.
        Ok(match Box::pin(self.ask(leader, request.encode().into(), deadline, NO_GRACE)).await {
            Attempt::Done(Ok(answer)) => Attempt::Done(self.keep(answer)),
            attempt => attempt,
        })
    }

    /// Runs reads under the lock. Returns how many were answered.
    fn run_reads<R, U>(&self, reads: &mut Reads<'_, R, U>, moment: &mut Moment) -> u32
    where
        R: FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
    {
        let (budget, mark) = (self.engine.quick(ANSWER_BYTES, reads.may_need_memory), reads.out.mark());
        reads.misses = None;
        let answered = self.engine.with(|view| {
            let mut run = || (reads.run)(view, moment, budget, reads.out);
            match () {
                // A view without data counts as a long read, which reports it.
                () if lacks_data(view) => 0,
                () if self.engine.uses_flash() => run_in_memory(&mut run, &mut reads.misses),
                () => run(),
            }
        });
        self.engine.worked(moment.steps());
        self.long_reads.workers().charge(moment.steps());
        if reads.misses.is_some() {
            // It has counted the keys on flash as missing.
            *moment = self.engine.moment();
            return 0;
        }
        if moment.is_obstructed(mark, reads.out) { 1 } else { answered }
    }

    /// Runs reads now, and keeps their replies if `is_current` holds afterwards.
    pub(super) fn read_quickly<R, U>(
        &self,
        reads: &mut Reads<'_, R, U>,
        is_current: impl FnOnce(&Moment) -> bool,
    ) -> Quick
    where
        R: FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
    {
        let (mark, mut moment) = (reads.out.mark(), self.engine.moment());
        let answered = self.run_reads(reads, &mut moment);
        if answered > 0 && is_current(&moment) && !self.engine.integrity().is_damaged() {
            self.count(&moment);
            return Quick::Answered(answered);
        }
        reads.out.truncate(mark);
        if answered == 0 { Quick::Long } else { Quick::Unconfirmed }
    }

    /// Whether reads that have just run need no barrier.
    pub(super) fn is_leased(&self, moment: &Moment) -> bool {
        self.group.lease_ready() && moment.hidden() == 0
    }

    /// One attempt on this member: under the lease, else after a barrier, or as a long read.
    pub(super) async fn read_here<R, U>(&self, reads: &mut Reads<'_, R, U>) -> Attempt<ReadReplies>
    where
        R: FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
        U: Fn() -> Unit,
    {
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

        let (mode, mark) = (reads.mode, reads.out.mark());
        let is_current = |moment: &Moment| mode == ReadMode::Local || self.is_leased(moment);
        let is_quorum = mode == ReadMode::Quorum;
        let mut quick = if is_quorum { Quick::Unconfirmed } else { self.read_quickly(reads, is_current) };
        if let Quick::Answered(commands) = quick {
            return Attempt::Done(Ok(ReadReplies::in_buffer(commands)));
        }

        // Boxed, to keep the future of every session small.
        Box::pin(async {
            let deadline = match self.deadline_of(reads) {
                Ok(deadline) => deadline,
                // A local read needs no other member.
                Err(_) if mode == ReadMode::Local => self.deadline(),
                Err(error) => return Attempt::Done(Err(error)),
            };

            let mut may_load = true;
            loop {
                if quick == Quick::Unconfirmed && !is_quorum {
                    if let Some(nothing) = self.lease_or_barrier(deadline).await {
                        return nothing;
                    }
                    quick = self.read_quickly(reads, |moment| moment.hidden() == 0 && self.group.is_leader());
                    if let Quick::Answered(commands) = quick {
                        return Attempt::Done(Ok(ReadReplies::in_buffer(commands)));
                    }
                }

                if quick == Quick::Unconfirmed {
                    let began = Instant::now();
                    let look = |mut moment: Moment| {
                        self.metrics.barrier.record(began.elapsed().as_nanos() as u64);
                        reads.out.truncate(mark);
                        ready((self.run_reads(reads, &mut moment), moment))
                    };
                    let attempt = self.fresh(deadline, look).await;
                    if !matches!(attempt, Attempt::Done(Ok(1..))) {
                        reads.out.truncate(mark);
                    }
                    if !matches!(attempt, Attempt::Done(Ok(0))) {
                        return attempt.map(ReadReplies::in_buffer);
                    }
                }

                let Some(misses) = reads.misses.take().filter(|_| std::mem::take(&mut may_load)) else { break };
                match self.load_misses(*misses, reads).await {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => return Attempt::Done(Err(error)),
                }
                quick = if is_quorum { Quick::Unconfirmed } else { self.read_quickly(reads, is_current) };
                if let Quick::Answered(commands) = quick {
                    return Attempt::Done(Ok(ReadReplies::in_buffer(commands)));
                }
            }

            self.read_long(mode, (reads.unit)().bytes.joined(), reads.may_need_memory, deadline).await
        })
        .await
    }

    /// Loads what reads have missed. Returns whether another quick attempt may succeed.
    async fn load_misses<R, U>(&self, misses: Misses, reads: &mut Reads<'_, R, U>) -> Result<bool, ExecError>
    where
        R: FnMut(&View, &Moment, Budget, &mut ReplyBuf) -> u32,
    {
        let look_again = || {
            self.read_quickly(reads, |_| false);
            reads.misses.take().map(|misses| *misses)
        };
        self.unless_disk_hangs(self.engine.load_for_read(misses, look_again)).await
    }

    /// Waits for work that may read flash, until the disk hangs.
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

    /// Accepts the replies of another member unless they exceed `reply-memory-limit` or the local account.
    fn keep(&self, answer: ReadReplies) -> Result<ReadReplies, ExecError> {
        let no_memory = ExecError::NotDone(Refusal::NoMemory);
        let replies = self.reply_memory().hold(&self.metrics.local, answer.replies).ok_or(no_memory)?;
        Ok(ReadReplies { replies, ..answer })
    }

    /// A revision that includes every write that was acknowledged before this call.
    ///
    /// # Errors
    /// If no leader confirms it in time.
    pub async fn latest_revision(&self) -> Result<u64, ExecError> {
        let revision = self.revisions(&[]).await?.first().copied();
        let old = "The leader runs an older version that does not support this; nothing was done. Upgrade all members";
        revision.ok_or_else(|| ExecError::unavailable(old))
    }

    /// A version of the users that includes every change that was acknowledged before this call. `by_lease`: the leader may
    /// rely on its lease, and then does not wait for long entries.
    ///
    /// # Errors
    /// If no leader confirms it in time.
    pub async fn latest_users(&self, by_lease: bool) -> Result<u64, ExecError> {
        if self.engine.level() < USERS {
            // The leader may not know the other request.
            return Ok(self.revisions(&[]).await?.get(1).copied().unwrap_or(0));
        }
        self.number_of_leader(Request::Users { by_lease }, |deadline| self.users_here(by_lease, deadline)).await
    }

    pub(super) async fn users_here(&self, by_lease: bool, deadline: Instant) -> Attempt<Bytes> {
        let version = || Bytes::from(self.engine.with(|keyspace| keyspace.users().version).to_be_bytes().to_vec());
        let failure = if by_lease { self.lease_or_barrier(deadline).await } else { self.barrier(deadline).await };
        failure.unwrap_or_else(|| Attempt::Done(Ok(version())))
    }

    /// Sends the leader a request whose response is a number. `here` answers it if this member leads.
    pub(super) async fn number_of_leader<F: Future<Output = Attempt<Bytes>>>(
        &self,
        request: Request,
        here: impl Fn(Instant) -> F,
    ) -> Result<u64, ExecError> {
        self.at_leader(|| request.clone(), here, Ok).await?.try_get_u64().map_err(ExecError::invalid)
    }

    /// Repeats a request that changes nothing until a leader has answered it. `here` answers it if this member leads, and `accept`
    /// converts the answer of another member.
    pub(super) async fn at_leader<T, F: Future<Output = Attempt<T>>>(
        &self,
        request: impl Fn() -> Request,
        here: impl Fn(Instant) -> F,
        accept: impl Fn(Bytes) -> Result<T, ExecError>,
    ) -> Result<T, ExecError> {
        let deadline = self.begin()?;
        loop {
            let attempt = match self.leader_elsewhere() {
                None => {
                    let trust = self.engine.integrity().trust();
                    let attempt = here(deadline).await;
                    if self.engine.integrity().holds(trust) { attempt } else { Attempt::Again }
                }
                Some(leader) => match self.ask(leader, request().encode().into(), deadline, NO_GRACE).await {
                    Attempt::Done(answer) => Attempt::Done(answer.and_then(|answer| accept(answer.joined()))),
                    Attempt::Again => Attempt::Again,
                },
            };
            if let Some(result) = self.end_of(attempt, deadline).await {
                return result;
            }
        }
    }

    /// The revisions of keys for WATCH; 0 for a missing key. Without keys, that of the keyspace, and the version of the users
    /// if they were changed.
    pub async fn revisions(&self, keys: &[(u16, Bytes)]) -> Result<Vec<u64>, ExecError> {
        let here = |deadline| self.revisions_here(keys, deadline);
        let bytes = self.at_leader(|| Request::Revisions(keys.to_vec()), here, Ok).await?;
        Ok(bytes.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect())
    }

    /// Runs a server command on the leader, because its reply depends on the latest keys. `None` means that this member
    /// leads and has passed a barrier, so that the caller must run it here.
    pub async fn run_on_leader(&self, proto: Proto, db: u16, args: &[Bytes]) -> Result<Option<Bytes>, ExecError> {
        let here = |deadline| async move { self.barrier(deadline).await.unwrap_or(Attempt::Done(Ok(None))) };
        self.at_leader(|| Request::Server { proto, db, args: args.to_vec() }, here, |reply| Ok(Some(reply))).await
    }

    pub(super) fn count(&self, moment: &Moment) {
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
    pub(super) async fn advance_time<T>(&self, deadline: Instant) -> Result<(), Attempt<T>> {
        let due = self.unless_disk_hangs(self.engine.load_due(EXPIRE_KEYS)).await.ok().flatten();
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
        while let Some(due) = self.engine.load_due(EXPIRE_KEYS).await.filter(|due| !due.is_empty()) {
            if self.remove::<()>(&due, self.deadline()).await.is_err() || due.len() < EXPIRE_KEYS {
                return;
            }
        }
    }

    pub(super) async fn revisions_here(&self, keys: &[(u16, Bytes)], deadline: Instant) -> Attempt<Bytes> {
        let look = |keyspace: &View, moment: &Moment| {
            let mut out = BytesMut::with_capacity(8 * keys.len());
            if keys.is_empty() {
                let users = Some(keyspace.users().version).filter(|version| *version > 0);
                [keyspace.revision()].into_iter().chain(users).for_each(|number| out.put_u64(number));
            }
            keys.iter().for_each(|(db, key)| out.put_u64(keyspace.revision_of(moment, *db, key)));
            out.freeze()
        };
        self.fresh(deadline, |moment| self.engine.look_at(moment, look)).await
    }

    /// Passes a read barrier. Returns the result of the attempt if that fails, otherwise `None`.
    pub(in crate::shard) async fn barrier<T>(&self, deadline: Instant) -> Option<Attempt<T>> {
        self.confirm(self.group.read_index(), deadline).await
    }

    /// The same for reads that may rely on the lease. Unlike the barrier, its renewal does not wait for a long entry.
    pub(super) async fn lease_or_barrier<T>(&self, deadline: Instant) -> Option<Attempt<T>> {
        if self.group.lease_ready() {
            return None;
        }
        Box::pin(self.confirm(self.group.lease_or_read_index(), deadline)).await
    }

    async fn confirm<T>(
        &self,
        confirmed: impl Future<Output = Result<(), ReadError>>,
        deadline: Instant,
    ) -> Option<Attempt<T>> {
        match self.within(deadline, confirmed).await {
            Some(Ok(())) => None,
            Some(Err(ReadError::NotLeader { .. } | ReadError::NoQuorum)) | None => Some(Attempt::Again),
            Some(Err(ReadError::Stopped)) => Some(Attempt::Done(Err(ExecError::stopped()))),
        }
    }

    /// Reads after a barrier. If the result omits keys that another leader might show again, advances group time and
    /// reads a second time as of that moment. A third read is never needed. `look` also returns the moment that it used.
    pub(super) async fn fresh<T, F: Future<Output = (T, Moment)>>(
        &self,
        deadline: Instant,
        mut look: impl FnMut(Moment) -> F,
    ) -> Attempt<T> {
        let mut moment = self.engine.moment();
        loop {
            if let Some(nothing) = self.barrier(deadline).await {
                return nothing;
            }
            let found;
            (found, moment) = match self.unless_disk_hangs(look(moment)).await {
                Ok(looked) => looked,
                Err(error) => return Attempt::Done(Err(error)),
            };
            match moment.obstacle() {
                Some(Obstacle::Moved(_)) => return Attempt::Done(Err(ExecError::MOVED)),
                Some(Obstacle::Locked) => return Attempt::Again,
                None => {}
            }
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
        let (deadline, mut next) = (self.begin()?, Some(self.engine.moment()));
        while let Some(moment) = next {
            let ((), moment) = self.unless_disk_hangs(self.engine.look_at(moment, &mut *look)).await?;
            next = self.next_inspection(moment, deadline).await?;
        }
        Ok(())
    }

    /// Like [`Executor::inspect`], but on another thread, so that `look` may scan keys on flash.
    pub async fn inspect_off_thread<T: Send + 'static>(
        &self,
        look: impl Fn(&View, &Moment) -> T + Clone + Send + 'static,
    ) -> Result<T, ExecError> {
        let (deadline, mut moment) = (self.begin()?, self.engine.moment());
        loop {
            let (view, look) = (self.engine.current(), look.clone());
            let done = self.engine.read_off_thread(move || (look(&view, &moment), moment));
            let done = self.unless_disk_hangs(done).await?;
            let (found, used) =
                done.ok_or_else(|| ExecError::invalid("the command failed on this member; see its log"))?;
            let Some(next) = self.next_inspection(used, deadline).await? else { return Ok(found) };
            moment = next;
        }
    }

    /// The moment at which to repeat an inspection, unless its result is valid.
    async fn next_inspection(&self, moment: Moment, deadline: Instant) -> Result<Option<Moment>, ExecError> {
        if !self.group.is_leader() {
            self.check_replica()?;
        }
        if moment.obstacle().is_some() {
            return Err(ExecError::MOVED);
        }
        if moment.hidden() == 0 || !self.group.is_leader() {
            return Ok(None);
        }
        let Err(attempt) = self.advance_time::<()>(deadline).await else {
            return Ok(Some(self.engine.applied_moment()));
        };
        match self.end_of(attempt, deadline).await {
            Some(result) => result.map(|()| None),
            None => Ok(Some(self.engine.moment())),
        }
    }
}
