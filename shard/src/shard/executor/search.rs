//! The [`Searcher`] gets one shard's answer to a search query: from this member's indexes, or from the leader's.
//!
//! A query first makes sure that the replica is recent enough, as other reads do. It names no keys, so it also waits
//! for the cross-shard locks that it finds, like a listing. Then it runs on indexes that include that state
//! (`indexer/`).
//!
//! Only the leader waits for locks, for rescans, and for the entry that expires keys. A follower forwards such queries.
//!
//! With several shards, or in a transaction, these steps take a view instead, on which the query runs later
//! (`views.rs`).

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_common::config::ReadMode;
use quorate_common::metrics::waits::Cause;
use quorate_keyspace::{CmdError, View, level};
use quorate_raft::MemberId;
use quorate_search::{Answer, Budget, Limits, Request};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::{Instant, timeout};

use super::query_limits::{ERROR_GRACE, Query, QueryLimits, QueryMemory, refused, timed_out};
use super::searcher::Searcher;
use super::{Attempt, ExecError, NO_GRACE, ReadReplies, Refusal, left, wire};
use crate::shard::engine::lacks_data;
use crate::shard::indexer::{IndexedView, Loan};

/// Maximum number of queries that the leader runs for other members. They can wait long, and must leave room for other
/// requests.
pub(super) const MAX_FORWARDED_QUERIES: usize = 256;

/// The simulator has no background thread. So a query with a `TIMEOUT` counts as slow there, and keeps its index for
/// this long.
#[cfg(madsim)]
const SLOW_QUERY: Duration = Duration::from_millis(60);

const BEHIND_WRITES: CmdError = CmdError::fixed(
    "TRYAGAIN The index has not caught up with a burst of writes yet. Retry later, or raise the query's TIMEOUT",
);

/// The result of running a query on this replica.
enum Run {
    /// The answer, and its size.
    Answered(Box<Answer>, usize),
    /// The index with this name has a rescan.
    Incomplete(Vec<u8>),
    /// A document has expired since the last entry (`expiry.rs`).
    ExpiryDue,
    /// Its index became outdated while the query waited for a thread, so it has to borrow it anew.
    Displaced,
    /// The replica has lost its state, or its indexer has failed.
    Unusable,
}

/// The least that a query must see.
#[derive(Clone, Copy)]
pub(super) struct Floor {
    pub(super) revision: u64,
    pub(super) now_ms: u64,
}

impl Searcher<'_> {
    /// Repeats a query until this shard has answered it. Fails with [`ExecError::MOVED`] if the shard owns no bucket.
    pub(crate) async fn search(self, query: &Query) -> Result<(Answer, QueryMemory), ExecError> {
        self.executor.check_data()?;
        let deadline = self.executor.begin()?.max(query.ends_at);

        let attempts = async {
            loop {
                let attempt = match self.executor.leader_elsewhere() {
                    Some(leader) => self.search_as_follower(leader, query, deadline).await,
                    None => self.while_intact(self.search_as_leader(query, deadline)).await,
                };
                if let Some(result) = self.executor.end_of(attempt, deadline).await {
                    return result;
                }
            }
        };
        query.await_shards(attempts).await
    }

    /// Makes an attempt that counts only if the replica is intact throughout, and not disputed.
    async fn while_intact<T>(self, attempt: impl Future<Output = Attempt<T>>) -> Attempt<T> {
        let trust = self.executor.engine.integrity().trust();
        self.executor.if_intact(trust, attempt.await)
    }

    /// Makes one attempt while this member leads, or knows no leader.
    async fn search_as_leader(self, query: &Query, deadline: Instant) -> Attempt<(Answer, QueryMemory)> {
        if let Some(failure) = self.prepare_query(query.mode, deadline).await {
            return failure;
        }
        let floor = self.floor_of_query();

        let mut has_advanced_time = false;
        loop {
            match self.run_query(query, floor).await {
                Ok(Run::Answered(answer, bytes)) => return self.charged(*answer, bytes),
                Ok(Run::Incomplete(index)) => {
                    if let Some(failure) = self.await_rescan(query.ends_at, &index).await {
                        return failure;
                    }
                }
                Ok(Run::ExpiryDue) if !has_advanced_time => {
                    if let Err(failure) = self.executor.advance_time(deadline).await {
                        return failure;
                    }
                    has_advanced_time = true;
                }
                Ok(Run::Displaced) => {}
                Ok(Run::ExpiryDue | Run::Unusable) => return Attempt::Again,
                Err(error) => return Attempt::Done(Err(error)),
            }
        }
    }

    /// Confirms the leadership, and waits for the present locks. Returns the result of the attempt if that fails.
    pub(super) async fn prepare_query<T>(self, mode: ReadMode, deadline: Instant) -> Option<Attempt<T>> {
        #[cfg(madsim)]
        if mutants::on(Mutant::QueryIgnoresLocks) {
            return self.executor.confirm_leadership(mode, deadline).await;
        }
        self.executor.pass_present_locks(mode, deadline).await
    }

    /// Waits until an index is complete. Returns the result of the attempt if the query times out, or the leadership
    /// ends.
    pub(super) async fn await_rescan<T>(self, ends_at: Instant, index: &[u8]) -> Option<Attempt<T>> {
        let group = &self.executor.group;
        let waited = tokio::select! {
            biased;
            () = group.leadership().until(|| !group.is_leader()) => return Some(Attempt::Again),
            waited = timeout(left(ends_at), self.executor.indexer.until_complete(index)) => waited,
        };
        waited.err()?;
        Some(Attempt::Done(Err(self.error_of_rescan(index)?)))
    }

    /// The error for a query that has timed out while it waited for a step. `name` can be an alias.
    pub(super) fn error_of_step(self, name: &[u8]) -> ExecError {
        let index = self.executor.engine.with(|view| view.index_name(name).map(Cow::into_owned));
        if let Some(error) = index.and_then(|index| self.error_of_rescan(&index)) {
            return error;
        }
        if self.executor.indexer.is_behind() { refused(&BEHIND_WRITES) } else { timed_out() }
    }

    /// The error for a query that has timed out, if its index is incomplete.
    fn error_of_rescan(self, index: &[u8]) -> Option<ExecError> {
        let percent = (self.executor.indexer.rescan_progress(index)? * 100.0).floor();
        let place = self.executor.shard_id().map(|id| format!(" in shard {id}")).unwrap_or_default();
        let error = CmdError::new(match self.executor.indexer.pause() {
            Some(shortage) => {
                format!("OOM Building the index has paused at {percent}%{place}, because {}", shortage.explanation())
            }
            None => format!(
                "TRYAGAIN The index is being built, and is {percent}% complete{place}. Retry later, or raise the query's TIMEOUT"
            ),
        });
        Some(refused(&error))
    }

    /// Makes one attempt while another member leads: on this replica if that needs no wait, or else at the leader.
    async fn search_as_follower(
        self,
        leader: MemberId,
        query: &Query,
        deadline: Instant,
    ) -> Attempt<(Answer, QueryMemory)> {
        match self.while_intact(self.search_own_replica(leader, query)).await {
            Attempt::Again => self.forward_query(leader, query, deadline).await,
            done => done,
        }
    }

    /// Runs a query on a follower's replica. [`Attempt::Again`] means that it needs the leader.
    async fn search_own_replica(self, leader: MemberId, query: &Query) -> Attempt<(Answer, QueryMemory)> {
        if !self.prepare_own_replica(leader, query.mode).await {
            return Attempt::Again;
        }
        self.attempt_of(self.run_query(query, self.floor_of_query()).await)
    }

    /// Lets a follower's replica catch up. Returns whether a query may run on it: it is recent enough, and has no lock.
    pub(super) async fn prepare_own_replica(self, leader: MemberId, mode: ReadMode) -> bool {
        if self.executor.engine.is_fed() || !self.executor.catch_up_for_read(leader, mode).await {
            return false;
        }

        let has_locks = self.executor.engine.with(View::has_locks);
        #[cfg(madsim)]
        let has_locks = has_locks && !mutants::on(Mutant::QueryIgnoresLocks);
        !has_locks
    }

    /// Makes one attempt on an index that the caller has borrowed. `lag_ms` is for FT.INFO.
    pub(super) async fn search_loan(
        self,
        query: &Query,
        loan: Loan,
        view: View,
        lag_ms: u64,
    ) -> Attempt<(Answer, QueryMemory)> {
        self.attempt_of(self.run_on_loan(query, loan, view, lag_ms).await)
    }

    /// The end of an attempt that does not wait for any obstacle.
    fn attempt_of(self, run: Result<Run, ExecError>) -> Attempt<(Answer, QueryMemory)> {
        match run {
            Ok(Run::Answered(answer, bytes)) => self.charged(*answer, bytes),
            Ok(Run::Incomplete(_) | Run::ExpiryDue | Run::Displaced | Run::Unusable) => Attempt::Again,
            Err(error) => Attempt::Done(Err(error)),
        }
    }

    /// Call this once the replica is recent enough.
    pub(super) fn floor_of_query(self) -> Floor {
        Floor { revision: self.executor.revision(), now_ms: self.executor.engine.now_ms() }
    }

    fn charged(self, answer: Answer, bytes: usize) -> Attempt<(Answer, QueryMemory)> {
        Attempt::Done(self.charge_result(bytes).map(|memory| (answer, memory)))
    }

    /// Runs a query on the latest state of this replica.
    async fn run_query(self, query: &Query, floor: Floor) -> Result<Run, ExecError> {
        // A query for an unknown index does not wake the indexer.
        let checked = self.executor.engine.with(|view| check_view(view, &query.request));
        if !self.has_own_state() {
            return Ok(Run::Unusable);
        }
        checked?;

        let lag_ms = self.executor.indexer.lag_ms();
        let wait = self.executor.metrics.waits.begin(Cause::Index);
        let current = query.in_time(self.executor.indexer.current()).await;
        drop(wait);

        let Some(indexed) = current.map_err(|_| self.error_of_step(query.request.index()))? else {
            return Ok(Run::Unusable);
        };
        if indexed.view.revision() < floor.revision || !self.has_own_state() {
            return Ok(Run::Unusable);
        }
        check_view(&indexed.view, &query.request)?;

        if let Some(obstacle) = obstacle(&indexed, &query.request, floor) {
            return Ok(obstacle);
        }

        let view = indexed.view.clone();
        let name = view.index_name(query.request.index()).unwrap_or_default().into_owned();
        let loan = self.executor.indexer.loans.lend(&indexed.indexes, &name);
        let loan = loan.ok_or_else(|| refused(&query.request.unknown_index()))?;
        drop(indexed);
        self.run_on_loan(query, loan, view, lag_ms).await
    }

    /// Runs a query on a background thread, which also frees the index and the view if they are outdated by then.
    async fn run_on_loan(self, query: &Query, loan: Loan, view: View, lag_ms: u64) -> Result<Run, ExecError> {
        #[cfg(madsim)]
        if query.request.timeout_ms().is_some() {
            tokio::time::sleep(SLOW_QUERY).await;
        }

        // While the query waits for a thread, its loan stays here. So it can return that if it ends, or is recalled.
        let version = loan.version().clone();
        let waiting = Arc::new(Mutex::new(Some((loan, view))));
        let handover = Arc::downgrade(&waiting);
        let displaced = async {
            version.until_recalled().await;
            let has_begun = waiting.lock().take().is_none();
            if has_begun { std::future::pending().await } else { Ok(Run::Displaced) }
        };

        let request = query.request.clone();
        let headroom = self.executor.metrics.local.headroom().clone();
        let work = move |limits: QueryLimits| {
            let Some((loan, view)) = handover.upgrade().and_then(|waiting| waiting.lock().take()) else {
                return Ok(Run::Displaced);
            };

            // The view keeps the data that entries replace meanwhile. If memory is short, entries wait for this
            // relief, which cancels the query.
            let relief = headroom.begin_view_relief();
            let limits = limits.reading(loan.version().clone());
            let answered = loan.index.answer(&view, &request, &Budget::new(&limits));
            drop((loan, view, relief));

            let mut answer = answered?;
            answer.set_lag_ms(lag_ms);
            let bytes = answer.bytes();
            Ok(Run::Answered(Box::new(answer), bytes))
        };
        tokio::select! {
            biased;
            run = self.run_limited(query, work) => run,
            run = displaced => run,
        }
    }

    /// Whether the keyspace is still that of a replica. A member frees it only after it has become fed.
    pub(super) fn has_own_state(self) -> bool {
        !self.executor.engine.is_fed() || self.executor.group.is_leader()
    }

    /// Makes one attempt at the leader.
    async fn forward_query(self, leader: MemberId, query: &Query, deadline: Instant) -> Attempt<(Answer, QueryMemory)> {
        // The leader may run a version that does not know the request. If it does, this member soon learns the new
        // level.
        if self.executor.engine.level() < level::SEARCH {
            return Attempt::Again;
        }

        let request = wire::Request::Search {
            quorum: query.mode == ReadMode::Quorum,
            timeout_ms: u32::try_from(left(query.ends_at).as_millis()).unwrap_or(u32::MAX),
            user: query.request.user().map(Bytes::copy_from_slice),
            args: query.request.arguments().iter().map(|argument| Bytes::copy_from_slice(argument)).collect(),
        };
        match self.executor.ask(leader, request.encode().into(), deadline + ERROR_GRACE, NO_GRACE).await {
            Attempt::Done(Ok(response)) => Attempt::Done(self.decode_answer(query, response).await),
            Attempt::Done(Err(error)) => Attempt::Done(Err(error)),
            Attempt::Again => Attempt::Again,
        }
    }

    pub(super) async fn decode_answer(
        self,
        query: &Query,
        response: ReadReplies,
    ) -> Result<(Answer, QueryMemory), ExecError> {
        // The response exists twice while it is decoded.
        let encoded_bytes: usize = response.replies.iter().map(Bytes::len).sum();
        let memory = self.charge_result(2 * encoded_bytes)?;

        let decode = move |_: &Budget<'_>| {
            let _memory = memory;
            Answer::decode(&response.joined())
                .ok_or(CmdError::fixed("ERR the leader's answer to the query is malformed"))
        };
        self.compute(query, decode, Answer::bytes).await
    }

    /// The leader's half of [`Searcher::forward_query`]. Returns the encoded answer.
    pub(super) async fn search_for_peer(
        self,
        mode: ReadMode,
        time_left: Duration,
        user: Option<&[u8]>,
        args: &[Bytes],
    ) -> Attempt<Bytes> {
        let search = |query: Query| async move { self.search_as_leader(&query, self.executor.deadline()).await };
        self.answer_for_peer(mode, time_left, user, args, search).await
    }

    /// Parses the query of another member, lets `search` make one attempt, and encodes the answer.
    pub(super) async fn answer_for_peer<F: Future<Output = Attempt<(Answer, QueryMemory)>>>(
        self,
        mode: ReadMode,
        time_left: Duration,
        user: Option<&[u8]>,
        args: &[Bytes],
        search: impl FnOnce(Query) -> F,
    ) -> Attempt<Bytes> {
        let Ok(_place) = self.executor.forwarded_queries.try_acquire() else { return Attempt::Again };

        let arguments: Vec<&[u8]> = args.iter().map(|argument| &argument[..]).collect();
        let query = match Request::parse(&arguments, user) {
            Ok(request) => Query::within(Arc::new(request), mode, time_left),
            Err(error) => return Attempt::Done(Err(refused(&error))),
        };

        let (answer, memory) = match search(query.clone()).await {
            Attempt::Done(Ok(charged)) => charged,
            Attempt::Done(Err(error)) => return Attempt::Done(Err(error)),
            Attempt::Again => return Attempt::Again,
        };
        let encode = move |limits: QueryLimits| {
            let _memory = memory;
            limits.reserve(answer.bytes())?;
            Ok(Bytes::from(answer.encode()))
        };
        Attempt::Done(self.run_limited(&query, encode).await)
    }
}

/// Fails unless a state can answer the request.
fn check_view(view: &View, request: &Request) -> Result<(), ExecError> {
    check_buckets(view)?;
    if view.index_name(request.index()).is_none() {
        return Err(refused(&request.unknown_index()));
    }
    Ok(())
}

/// Fails unless a state has buckets, and their data.
pub(super) fn check_buckets(view: &View) -> Result<(), ExecError> {
    // The target of a move gets the definitions only with its first buckets.
    if view.layout().buckets == 0 {
        return Err(ExecError::MOVED);
    }
    if lacks_data(view) {
        return Err(ExecError::NotDone(Refusal::Loading));
    }
    Ok(())
}

/// Why a request cannot run on these indexes yet.
fn obstacle(indexed: &IndexedView, request: &Request, floor: Floor) -> Option<Run> {
    let IndexedView { indexes, view } = indexed;
    if indexes.progress_before(view, request).is_some() {
        let index = view.index_name(request.index()).unwrap_or_default();
        return Some(Run::Incomplete(index.into_owned()));
    }
    is_expiry_due(indexed, floor).then_some(Run::ExpiryDue)
}

/// Whether a document has expired since the last entry, whose time is the only one that the indexes know.
pub(super) fn is_expiry_due(IndexedView { indexes, view }: &IndexedView, floor: Floor) -> bool {
    let has_expired = indexes.next_expiry_ms().is_some_and(|expiry_ms| expiry_ms <= floor.now_ms);
    has_expired && view.now_ms() < floor.now_ms
}
