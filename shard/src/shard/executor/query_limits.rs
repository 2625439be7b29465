//! The timeout and the memory of a search query, and the background thread on which it computes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use quorate_common::config::ReadMode;
use quorate_keyspace::CmdError;
use quorate_search::{Budget, Limits, Request};
use tokio::time::{Instant, timeout};

use super::query_turns::QueryTurn;
use super::reply_memory::LongReply;
use super::{ExecError, Pool, Refusal, Searcher, left};
use crate::shard::indexer::Version;

/// How long after its timeout a query waits for the leader's error, which names the cause.
pub(super) const ERROR_GRACE: Duration = Duration::from_millis(500);
/// The limit for the option `TIMEOUT`.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(600);

/// It begins with the text of RediSearch, which libraries look for.
const TIMED_OUT: CmdError =
    CmdError::fixed("Timeout limit was reached; the query has no result. Narrow the query, or raise its TIMEOUT");
const NO_MEMORY: CmdError = CmdError::fixed(
    "OOM the query needs more memory than is available (local-memory, reply-memory-limit, memory-limit). Narrow it, load fewer \
     fields, or lower its LIMIT",
);

/// A search query that has begun.
#[derive(Clone)]
pub(crate) struct Query {
    pub(super) request: Arc<Request>,
    /// `Lease` or `Quorum`.
    pub(super) mode: ReadMode,
    /// When it times out.
    pub(crate) ends_at: Instant,
}

/// The timeout that a request names.
pub(super) fn own_timeout(request: &Request) -> Option<Duration> {
    request.timeout_ms().map(|ms| Duration::from_millis(ms).min(LONGEST_TIMEOUT))
}

impl Query {
    /// Begins a query of this member's client. The request's own timeout replaces `default_timeout`.
    pub(crate) fn begin(request: Arc<Request>, mode: ReadMode, default_timeout: Duration) -> Self {
        let time_left = own_timeout(&request).unwrap_or(default_timeout);
        Self::within(request, mode, time_left)
    }

    /// Begins a query that has this much time left.
    pub(super) fn within(request: Arc<Request>, mode: ReadMode, time_left: Duration) -> Self {
        Self { request, mode: mode.linearizable(), ends_at: Instant::now() + time_left }
    }

    pub(crate) fn request(&self) -> &Arc<Request> {
        &self.request
    }

    /// Waits for shards until the query times out, and a little longer for their errors, which name the cause.
    pub(crate) async fn await_shards<T>(
        &self,
        work: impl Future<Output = Result<T, ExecError>>,
    ) -> Result<T, ExecError> {
        timeout(left(self.ends_at) + 2 * ERROR_GRACE, work).await.map_err(|_| timed_out())?
    }

    /// Waits for some work until the query times out.
    pub(super) async fn in_time<T>(&self, work: impl Future<Output = T>) -> Result<T, ExecError> {
        timeout(left(self.ends_at), work).await.map_err(|_| timed_out())
    }
}

pub(super) fn timed_out() -> ExecError {
    refused(&TIMED_OUT)
}

pub(super) fn refused(error: &CmdError) -> ExecError {
    ExecError::NotDone(Refusal::of(error))
}

/// Counts the result of a query towards `reply-memory-limit` and the tenant's local memory, until this is dropped.
pub struct QueryMemory {
    _reservation: Arc<LongReply>,
}

/// The limits of one computation.
pub(super) struct QueryLimits {
    began: Instant,
    ends_at: Instant,
    is_abandoned: Arc<AtomicBool>,
    reservation: Arc<LongReply>,
    turn: QueryTurn,
    /// The version of the index that the computation reads.
    version: Option<Arc<Version>>,
}

impl QueryLimits {
    /// For a computation that reads this version of an index.
    pub(super) fn reading(self, version: Arc<Version>) -> Self {
        Self { version: Some(version), ..self }
    }
}

impl Limits for QueryLimits {
    fn check(&self) -> Result<(), CmdError> {
        let now = Instant::now();
        if now >= self.ends_at || self.is_abandoned.load(Relaxed) {
            return Err(TIMED_OUT);
        }

        if let Some(version) = &self.version {
            version.check(self.began, now)?;
        }

        self.turn.pass_if_due(now);
        Ok(())
    }

    fn reserve(&self, bytes: usize) -> Result<(), CmdError> {
        if self.reservation.grow(bytes) { Ok(()) } else { Err(NO_MEMORY) }
    }

    fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }
}

/// Ends a computation when its caller stops waiting.
struct AbandonOnDrop(Arc<AtomicBool>);

impl Drop for AbandonOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

impl Searcher<'_> {
    /// Runs a part of a query in the background. What it reserves is released when it ends.
    pub(super) async fn run_limited<T: Send + 'static>(
        self,
        query: &Query,
        work: impl FnOnce(QueryLimits) -> Result<T, CmdError> + Send + 'static,
    ) -> Result<T, ExecError> {
        let abandon = AbandonOnDrop(Arc::default());
        let is_abandoned = abandon.0.clone();
        let reservation = self.executor.reply_memory().begin(&self.executor.metrics.local);
        let ends_at = query.ends_at;
        let running = async {
            let turn = self.executor.long_reads.query_turns.begin().await;
            let limits =
                move || QueryLimits { began: Instant::now(), ends_at, is_abandoned, reservation, turn, version: None };
            self.executor.in_background(Pool::Queries, move || work(limits())).await
        };

        let done = query.in_time(self.executor.unless_disk_hangs(running)).await??;
        let result = done.ok_or_else(|| ExecError::invalid("the query failed on this member; see its log"))?;
        result.map_err(|error| refused(&error))
    }

    /// Runs a part of a query that needs no index, and charges the `bytes_of` its result.
    pub(crate) async fn compute<T: Send + 'static>(
        self,
        query: &Query,
        work: impl FnOnce(&Budget<'_>) -> Result<T, CmdError> + Send + 'static,
        bytes_of: fn(&T) -> usize,
    ) -> Result<(T, QueryMemory), ExecError> {
        let measured = move |limits| work(&Budget::new(&limits)).map(|result| (bytes_of(&result), result));
        let (bytes, result) = self.run_limited(query, measured).await?;
        Ok((result, self.charge_result(bytes)?))
    }

    /// Charges the tenant for a result of this size.
    pub(crate) fn charge_result(self, bytes: usize) -> Result<QueryMemory, ExecError> {
        let reservation = self.executor.reply_memory().begin(&self.executor.metrics.local);
        if !reservation.grow(bytes) {
            return Err(ExecError::NotDone(Refusal::NoMemory));
        }
        Ok(QueryMemory { _reservation: reservation })
    }
}
