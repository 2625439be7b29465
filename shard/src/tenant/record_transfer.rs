//! Runs the rounds that merge the changes of a tenant's shards into its change log.
//! [`quorate_keyspace::record_transfer`] has the protocol.
//!
//! Each shard keeps the *records* of its changes in its *outbox*. A round collects them from all shards, orders them by
//! their revisions, and appends them to the change log in the primary shard. They are *relayed* then, and the next
//! round lets the shards delete them.
//!
//! The leader of the primary shard runs rounds while the leader of any shard asks for one. So an idle tenant has none.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use quorate_keyspace::View;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::record_transfer::{Append, CLOCK_START, Collected, Round};
use quorate_keyspace::steps::Step;
use quorate_raft::Throttle;
use quorate_raft::services::{RELAY_ROUNDS, service_fn};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::router::{Retries, Router};
use crate::shard::executor::{ExecError, Executor};

/// Minimum time between the starts of two rounds. Each costs an entry in every shard, so more shards have fewer.
const ROUND_EVERY: Duration = Duration::from_millis(10);
/// The share of each further shard in that time, if their sum is larger.
const PER_SHARD: Duration = Duration::from_millis(2);
/// The size of the records that all shards return in a round.
const ROUND_BYTES: u64 = 16 << 20;
/// Each shard may return an equal part of that size. There are at least this many parts.
const LEAST_PARTS: usize = 4;
/// Timeout of a request for a round.
const ROUND_REQUEST_TIMEOUT: Duration = Duration::from_millis(100);
/// The pause after a round has failed. A round needs the leaders of all shards, and only another attempt shows whether
/// they answer. The pause does not grow, so that the change log resumes soon after a failover.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How far a round has got.
struct Progress {
    /// The change log has all records up to this revision.
    relayed: u64,
    /// The highest revision of any record, including those that have to wait for a later round.
    last: u64,
    /// Records wait only because of the size of the round.
    is_cut: bool,
}

impl Router {
    /// Returns once the change log has all writes that were acknowledged before, with a revision of the primary shard
    /// that shows it.
    ///
    /// # Errors
    /// If a shard does not respond, or the log lags by more than `write-timeout`.
    pub async fn flush_changes(&self) -> Result<u64, ExecError> {
        let primary = self.primary();
        let revision = primary.latest_revision().await?;

        // Without outboxes, the primary shard writes its changes straight to the change log.
        let never_had_outbox = revision < CLOCK_START;
        if never_had_outbox || primary.engine().known(|view| view.revision() >= revision && !view.has_outbox()) {
            return Ok(revision);
        }

        // The goal is the last record that the first round has seen. Writes after that must not prolong the wait.
        let mut goal = None;
        let mut relayed = 0;
        let mut retries = Retries::default();
        loop {
            // Boxed, to keep the future of every session small.
            match Box::pin(self.transfer_round(relayed)).await {
                Ok(Some(round)) if round.relayed < *goal.get_or_insert(round.last) => relayed = round.relayed,
                Ok(_) => return primary.latest_revision().await,
                Err(error @ ExecError::NotDone(_)) if error != ExecError::MOVED => return Err(error),
                // A round can be repeated after a move, and if its outcome is unknown.
                Err(_) => {}
            }

            if !retries.pause(primary.write_timeout()).await {
                return Err(ExecError::unavailable("The change log lags behind the shards; try again"));
            }
        }
    }

    /// Runs one round. `relayed` is the revision up to which an earlier round has transferred the records, or 0.
    /// Returns `None` if the tenant has no outboxes.
    async fn transfer_round(&self, relayed: u64) -> Result<Option<Progress>, ExecError> {
        let primary = self.primary();
        let (others, moves) = self.others_and_moves();

        // Collect the records of all shards.
        let relayed = relayed.max(primary.engine().known(View::relayed));
        let bytes = ROUND_BYTES / others.len().max(LEAST_PARTS) as u64;
        let step = Step::Collect { relayed, bytes }.encode();
        let of_others = join_all(others.iter().map(|shard| collect(shard, &step)).collect::<Vec<_>>());
        let (of_primary, of_others) = join(collect(primary, &step), of_others).await;

        let of_primary = of_primary?;
        let Some(log_end) = of_primary.relayed() else { return Ok(None) };
        let collected = [Ok(of_primary)].into_iter().chain(of_others).collect::<Result<Vec<_>, _>>()?;

        // Order them. There is no round if a move may have taken buckets to a shard that was not asked.
        let ordering = primary.workers().blocking(move || Round::of(&collected, moves));
        let round = ordering.await.map_err(ExecError::unavailable)?.map_err(ExecError::invalid)?;
        let Some(Round { appends, last, is_cut }) = round else { return Err(ExecError::MOVED) };

        let relayed = append_all(primary, appends, log_end).await?;
        Ok(Some(Progress { relayed, last, is_cut }))
    }

    /// The minimum time between the starts of two rounds.
    fn round_period(&self) -> Duration {
        let (others, _moves) = self.others_and_moves();
        ROUND_EVERY.max(PER_SHARD * others.len() as u32)
    }
}

/// Appends records to a change log that ends at the revision `log_end`. Returns where it ends afterwards.
async fn append_all(primary: &Executor, appends: Vec<Append<'static>>, mut log_end: u64) -> Result<u64, ExecError> {
    for append in appends {
        let expected_end = append.until;
        let begins_new_series = append.commands.is_none();

        // The reply is the end of the log, whether or not this step has had an effect.
        let reply = take_step(primary, &Step::Append(append).encode()).await?;
        let reported_end = reply.trim_ascii_end().strip_prefix(b":").and_then(parse_int);
        log_end = reported_end.map_or(log_end, i64::unsigned_abs);
        if log_end != expected_end {
            // Another member has run a round meanwhile.
            break;
        }

        if begins_new_series {
            tracing::warn!(
                "a new change log begins after an import, a huge change or a full outbox: its readers must start again"
            );
        }
    }
    Ok(log_end)
}

/// Commits an encoded step of a round, and returns its reply. Repeating such a step does no harm.
async fn take_step(shard: &Executor, step: &Bytes) -> Result<Bytes, ExecError> {
    let reply = shard.write_idempotent(step, shard.deadline()).await?;
    Ok(if let [whole] = &reply[..] { whole.clone() } else { reply.concat().into() })
}

async fn collect(shard: &Executor, step: &Bytes) -> Result<Collected, ExecError> {
    Collected::decode(&take_step(shard, step).await?).map_err(ExecError::invalid)
}

/// Runs rounds when they are `wanted`, until all outboxes are empty. Runs until the primary shard closes.
pub(super) async fn run_rounds(router: Router, wanted: Arc<Notify>) {
    let primary = router.primary();
    serve_requests_for_rounds(primary, wanted.clone());

    let mut relayed = 0;
    let mut failures = Throttle::default();
    loop {
        wanted.notified().await;
        let began = Instant::now();
        match Box::pin(router.transfer_round(relayed)).await {
            Ok(Some(round)) => {
                // The next round also lets the shards delete what this one has transferred.
                let has_found_records = round.last > relayed;
                if has_found_records && primary.group().is_leader() {
                    wanted.notify_one();
                }
                relayed = round.relayed;

                // With a backlog, the next round follows at once.
                if !round.is_cut {
                    sleep(router.round_period().saturating_sub(began.elapsed())).await;
                }
            }
            Err(error) if error != ExecError::MOVED && failures.is_due(()) => {
                tracing::warn!(%error, "the change log waits for a shard");
            }
            Ok(None) | Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}

/// Lets the leaders of shards on other members ask for a round.
fn serve_requests_for_rounds(primary: &Executor, wanted: Arc<Notify>) {
    let service = service_fn(move |_, _| {
        wanted.notify_one();
        async { Vec::new() }
    });
    primary.node().serve(primary.group().service(RELAY_ROUNDS), service);
}

/// Asks for rounds while this member leads a shard whose outbox has records. Runs until the shard closes.
pub(super) async fn ask_for_rounds(router: Router, shard: Arc<Executor>, wanted: Arc<Notify>) {
    let engine = shard.engine();
    let group = shard.group();
    let primary = router.primary().group();
    loop {
        engine.reconfigured().until(|| engine.with(View::has_outbox)).await;
        group.leadership().until(|| group.is_leader()).await;
        engine.progress().until(|| engine.with(|view| view.awaits_relay() || !view.has_outbox())).await;

        // The leadership or the outbox may have ended during the last wait.
        let needs_round = group.is_leader() && engine.with(View::awaits_relay);
        if needs_round && let Some((leader, _)) = primary.leader() {
            if leader == group.member_id() {
                wanted.notify_one();
            } else {
                // If it fails, the next request follows soon.
                let service = primary.service(RELAY_ROUNDS);
                let _ = shard.node().call(leader, service, Bytes::new(), ROUND_REQUEST_TIMEOUT).await;
            }
        }

        // While rounds find records, they follow each other without a request.
        sleep(2 * router.round_period()).await;
    }
}
