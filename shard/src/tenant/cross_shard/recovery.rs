//! What the leader of a shard finishes for members that have died.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_keyspace::TransactionId;
use quorate_keyspace::steps::{Step, StepReply};
use quorate_raft::GroupId;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::Instant;

use super::commit::LIFETIME_MS;
use crate::shard::calls::PAUSE;
use crate::shard::executor::{Executor, Rounds};
use crate::tenant::router::Router;

/// A shard whose lock has outlived its lifetime commits for the member this long after it has learned of the decision.
/// The client then gets `-UNKNOWN`.
const COMMIT_AFTER: Duration = Duration::from_secs(1);
/// The coordinator commits in all shards this long after it has first seen its decision. It should not overtake a
/// member that only waits for an election in one of them.
const SPREAD_AFTER: Duration = Duration::from_secs(2);
/// A shard without a leader delays the other transactions of a round for this time. It doubles after each round that
/// was too short, up to `write-timeout`, so that a slow disk cannot keep a lock forever.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of transactions that are finished at the same time.
const AT_ONCE: usize = 256;

/// A lock or a decision that this leader has seen.
#[derive(Clone, Copy)]
struct Open {
    /// When the leader begins to finish it.
    due: Instant,
    /// Its coordinator has shown a decision before.
    is_decided: bool,
}

/// Ends locks and decisions that have lasted too long, while this member leads. Runs until the shard closes.
pub(in crate::tenant) async fn finish_transactions(router: Router, shard: Arc<Executor>) {
    let (router, shard, engine, group) = (&router, &*shard, shard.engine(), shard.group());
    engine.reconfigured().until(|| engine.moves() > 0).await;
    // By transaction, and for a lock by its coordinator.
    let mut seen: BTreeMap<(TransactionId, Option<GroupId>), Open> = BTreeMap::new();
    let (mut rounds, mut limit) = (Rounds::new(shard, PAUSE), ROUND_TIMEOUT);
    loop {
        if !group.is_leader() {
            seen.clear();
            group.leadership().until(|| group.is_leader()).await;
        }
        let found: Vec<_> = engine.with(|view| {
            let lifetime = |id| Duration::from_millis(view.lock_lifetime_ms(id).unwrap_or(LIFETIME_MS));
            let locks = view.lock_holders().map(|(id, coordinator)| ((id, Some(coordinator)), lifetime(id)));
            locks.chain(view.decided().map(|id| ((id, None), SPREAD_AFTER))).collect()
        });
        let now = Instant::now();
        let open = |(one, wait)| (one, seen.get(&one).copied().unwrap_or(Open { due: now + wait, is_decided: false }));
        seen = found.into_iter().map(open).collect();
        let due = seen.iter_mut().filter(|(_, open)| open.due <= now).take(AT_ONCE);
        let finish = due.map(|((id, coordinator), open)| async move {
            match coordinator {
                Some(coordinator) => resolve_lock(router, shard, *id, *coordinator, open).await,
                None => spread_decision(router, shard, *id).await,
            }
        });
        // What fails is tried again.
        limit = match tokio::time::timeout(limit, join_all(finish.collect::<Vec<_>>())).await {
            Ok(_) => ROUND_TIMEOUT,
            Err(_) => (2 * limit).min(shard.write_timeout()).max(ROUND_TIMEOUT),
        };
        rounds.next(!seen.is_empty()).await;
    }
}

/// Takes a step in a shard of the tenant. A deleted one knows of no transaction: it stays while it has a decision.
async fn step_in(router: &Router, own: &Executor, group: GroupId, step: &Step<'_>) -> Option<StepReply> {
    if group == own.group().id() {
        return own.step(step).await.ok();
    }
    match router.group(group) {
        Some(shard) => shard.step(step).await.ok(),
        None => router.is_deleted(group).then_some(StepReply::Unknown),
    }
}

async fn resolve_lock(
    router: &Router,
    shard: &Executor,
    id: TransactionId,
    coordinator: GroupId,
    open: &mut Open,
) -> Option<()> {
    let step = match step_in(router, shard, coordinator, &Step::Abort(id)).await? {
        _ if coordinator == shard.group().id() => return Some(()),
        StepReply::Committed(decision, _) if open.is_decided => Step::Commit(id, decision),
        StepReply::Committed(..) => {
            *open = Open { due: Instant::now() + COMMIT_AFTER, is_decided: true };
            return None;
        }
        #[cfg(madsim)]
        _ if mutants::on(Mutant::CommitAfterAbort) => Step::Commit(id, Default::default()),
        _ => Step::Abort(id),
    };
    shard.step(&step).await.ok().map(drop)
}

async fn spread_decision(router: &Router, shard: &Executor, id: TransactionId) -> Option<()> {
    let decision = shard.engine().with(|view| view.decision_of(id))?;
    let (participants, commit) = (decision.participants.clone(), Step::Commit(id, decision));
    let commits = participants.into_iter().map(|group| step_in(router, shard, group, &commit));
    join_all(commits.collect::<Vec<_>>()).await.iter().all(Option::is_some).then(|| shard.forget_later(id))
}
