//! Runs the rounds that merge the changes of a tenant's shards into its change log.
//! [`quorate_keyspace::record_transfer`] has the protocol.
//!
//! The leader of the primary shard runs them while the leader of any shard asks for one. So an idle tenant has none.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use quorate_keyspace::View;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::record_transfer::{CLOCK_START, Collected, Round};
use quorate_keyspace::steps::Step;
use quorate_raft::Throttle;
use quorate_raft::services::{RELAY_ROUNDS, service_fn};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::router::{Retries, Router};
use crate::shard::executor::{ExecError, Executor};

/// Minimum time between the starts of two rounds. Each costs an entry in every shard, so more shards have fewer.
const ROUND_EVERY: Duration = Duration::from_millis(10);
const PER_SHARD: Duration = Duration::from_millis(2);
/// The size of the records that all shards return in a round.
const ROUND_BYTES: u64 = 16 << 20;
/// Timeout of a request for a round.
const ROUND_REQUEST_TIMEOUT: Duration = Duration::from_millis(100);
/// The pause after a round has failed. A round needs the leaders of all shards, and only another attempt shows whether
/// they answer. The pause does not grow, so that the change log resumes soon after a failover.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How far a round has got.
struct Progress {
    /// The change log has all records up to this revision.
    relayed: u64,
    /// See [`Round`].
    last: u64,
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
        if revision < CLOCK_START || primary.engine().known(|view| view.revision() >= revision && !view.has_outbox()) {
            return Ok(revision);
        }
        let (mut relayed, mut goal, mut retries) = (0, None, Retries::default());
        loop {
            // Boxed, to keep the future of every session small.
            match Box::pin(self.transfer_round(relayed)).await {
                Ok(Some(round)) if round.relayed < *goal.get_or_insert(round.last) => relayed = round.relayed,
                Ok(_) => return primary.latest_revision().await,
                Err(error @ ExecError::NotDone(_)) if error != ExecError::MOVED => return Err(error),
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
        let (primary, (others, moves)) = (self.primary(), self.others_and_moves());
        let relayed = relayed.max(primary.engine().known(View::relayed));
        let step = Step::Collect { relayed, bytes: ROUND_BYTES / others.len().max(4) as u64 }.encode();
        let replies = join_all(others.iter().map(|shard| collect(shard, &step)).collect::<Vec<_>>());
        let (first, replies) = join(collect(primary, &step), replies).await;
        let first = first?;
        let Some(mut relayed) = first.relayed() else { return Ok(None) };
        let replies = [Ok(first)].into_iter().chain(replies).collect::<Result<Vec<_>, _>>()?;
        let round =
            primary.workers().blocking(move || Round::of(&replies, moves)).await.map_err(ExecError::unavailable)?;
        let Round { appends, last, is_cut } = round.map_err(ExecError::invalid)?.ok_or(ExecError::MOVED)?;
        for append in appends {
            let (until, restarts) = (append.until, append.commands.is_none());
            let reply = take(primary, &Step::Append(append).encode()).await?;
            let end = reply.trim_ascii_end().strip_prefix(b":").and_then(parse_int);
            relayed = end.map_or(relayed, i64::unsigned_abs);
            if relayed != until {
                // Another member has run a round meanwhile.
                break;
            }
            if restarts {
                tracing::warn!(
                    "a new change log begins after an import, a huge change or a full outbox: its readers must start again"
                );
            }
        }
        Ok(Some(Progress { relayed, last, is_cut }))
    }

    fn round_period(&self) -> Duration {
        ROUND_EVERY.max(PER_SHARD * self.others_and_moves().0.len() as u32)
    }
}

async fn take(shard: &Executor, step: &Bytes) -> Result<Bytes, ExecError> {
    let reply = shard.write_idempotent(step, shard.deadline()).await?;
    Ok(if let [whole] = &reply[..] { whole.clone() } else { reply.concat().into() })
}

async fn collect(shard: &Executor, step: &Bytes) -> Result<Collected, ExecError> {
    Collected::decode(&take(shard, step).await?).map_err(ExecError::invalid)
}

/// Runs rounds when they are `wanted`, until all outboxes are empty. Runs until the primary shard closes.
pub(super) async fn run_rounds(router: Router, wanted: Arc<Notify>) {
    let (primary, asked) = (router.primary(), wanted.clone());
    let service = service_fn(move |_, _| {
        asked.notify_one();
        async { Vec::new() }
    });
    primary.node().serve(primary.group().service(RELAY_ROUNDS), service);
    let (mut relayed, mut failures) = (0, Throttle::default());
    loop {
        wanted.notified().await;
        let began = Instant::now();
        match Box::pin(router.transfer_round(relayed)).await {
            Ok(Some(round)) => {
                // The next round also lets the shards delete what this one has transferred.
                if round.last > relayed && primary.group().is_leader() {
                    wanted.notify_one();
                }
                relayed = round.relayed;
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

/// Asks for rounds while this member leads a shard whose outbox has records. Runs until the shard closes.
pub(super) async fn ask_for_rounds(router: Router, shard: Arc<Executor>, wanted: Arc<Notify>) {
    let (engine, group, primary) = (shard.engine(), shard.group(), router.primary().group());
    loop {
        engine.reconfigured().until(|| engine.with(View::has_outbox)).await;
        group.leadership().until(|| group.is_leader()).await;
        engine.progress().until(|| engine.with(|view| view.awaits_relay() || !view.has_outbox())).await;
        match primary.leader().filter(|_| group.is_leader() && engine.with(View::awaits_relay)) {
            Some((leader, _)) if leader == group.member_id() => wanted.notify_one(),
            // If it fails, the next request follows soon.
            Some((leader, _)) => {
                _ = shard.node().call(leader, primary.service(RELAY_ROUNDS), Bytes::new(), ROUND_REQUEST_TIMEOUT).await;
            }
            None => {}
        }
        sleep(2 * router.round_period()).await;
    }
}
