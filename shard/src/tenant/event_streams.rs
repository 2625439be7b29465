//! Sends the events that wait in a shard to the shards of their streams. [`quorate_keyspace::event_streams`] has the
//! protocol.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_keyspace::View;
use quorate_keyspace::event_streams::Batch;
use quorate_raft::Backoff;
use tokio::time::{Instant, sleep_until};

use super::{Router, Tenant};
use crate::shard::executor::Executor;

/// Minimum time between the starts of two small batches of a rule. Each costs an entry in two shards.
const BATCH_EVERY: Duration = Duration::from_millis(5);
/// A batch of this size is followed by the next one at once.
const LARGE_BATCH_BYTES: usize = 64 << 10;
/// The pauses after batches that have achieved nothing. Only another attempt shows whether the cause has gone: a
/// failover, a move, a barrier that waits for another shard, or a key of the wrong type.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));

/// Sends the shard's events while this member leads it. Runs until the shard closes.
pub(super) async fn send_events(tenant: Arc<Tenant>, router: Router, shard: Arc<Executor>) {
    let engine = shard.engine();
    let group = shard.group();

    // Each rule has a sender of its own, so that a stream which is out of reach does not delay the others.
    let mut senders = FuturesUnordered::new();
    let mut busy_rules = BTreeSet::new();
    loop {
        if senders.is_empty() {
            engine.reconfigured().until(|| engine.with(View::has_event_streams)).await;
            group.leadership().until(|| group.is_leader()).await;
        }

        let idle_rule = |view: &View| view.rules_with_waiting_events().into_iter().find(|id| !busy_rules.contains(id));
        let next_work = || {
            engine.with(|view| match group.is_leader() && view.has_event_streams() {
                true => idle_rule(view).map(Some),
                false => busy_rules.is_empty().then_some(None),
            })
        };
        tokio::select! {
            biased;
            Some(rule) = senders.next() => {
                busy_rules.remove(&rule);
            }
            // `None`: nothing is left to do, until the member leads a shard with rules again.
            work = engine.progress().find(next_work) => {
                if let Some(rule) = work {
                    busy_rules.insert(rule);
                    senders.push(send_events_of_rule(&tenant, &router, &shard, rule));
                }
            }
        }
    }
}

/// Sends batches until no event of the rule waits, or the member has stopped leading. Returns the rule.
async fn send_events_of_rule(tenant: &Tenant, router: &Router, shard: &Executor, rule: u64) -> u64 {
    let mut backoff = RETRY_PAUSES;
    let mut round = 0;

    while shard.group().is_leader() {
        // A restored tenant has its queues before it has the streams that they continue.
        if tenant.record().restoring_on.is_some() {
            backoff.pause().await;
            continue;
        }

        let began = Instant::now();
        let Some(batch) = shard.engine().with(|view| view.event_batch(rule, round)) else { break };
        round += 1;

        if !send_batch(router, shard, &batch).await {
            backoff.pause().await;
            continue;
        }
        backoff = RETRY_PAUSES;
        if batch.unit.len() < LARGE_BATCH_BYTES {
            sleep_until(began + BATCH_EVERY).await;
        }
    }
    rule
}

/// Returns whether any event has left the queues. Repeating either step does no harm.
async fn send_batch(router: &Router, shard: &Executor, batch: &Batch) -> bool {
    let target = router.of_slot(batch.slot);
    let Ok(reply) = target.write_idempotent(&batch.unit, target.deadline()).await else { return false };
    let Some(confirmation) = batch.confirmation(&reply.concat()) else { return false };

    let confirmed = shard.write_idempotent(&confirmation, shard.deadline()).await;
    confirmed.is_ok_and(|reply| reply.concat() == b"+OK\r\n")
}
