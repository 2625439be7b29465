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

use crate::shard::calls::PAUSE;
use crate::shard::executor::{Executor, Rounds};
use crate::tenant::router::Router;

/// A transaction that has held a lock for this time is aborted, unless it is decided.
const ABORT_AFTER: Duration = Duration::from_secs(1);
/// One that is decided is committed for its member after this time. Its client then gets `-UNKNOWN`.
const COMMIT_AFTER: Duration = Duration::from_secs(2);
/// Maximum number of transactions that are finished at the same time.
const AT_ONCE: usize = 256;

/// Ends locks and decisions that have lasted too long, while this member leads. Runs until the shard closes.
pub(in crate::tenant) async fn finish_transactions(router: Router, shard: Arc<Executor>) {
    let (router, shard, engine, group) = (&router, &*shard, shard.engine(), shard.group());
    engine.reconfigured().until(|| engine.moves() > 0).await;
    // By transaction, and for a lock by its coordinator.
    let mut seen: BTreeMap<(TransactionId, Option<GroupId>), Instant> = BTreeMap::new();
    let mut rounds = Rounds::new(shard, PAUSE);
    loop {
        if !group.is_leader() {
            seen.clear();
            group.leadership().until(|| group.is_leader()).await;
        }
        let open: Vec<_> = engine.with(|view| {
            let locks = view.lock_holders().map(|(id, coordinator)| (id, Some(coordinator)));
            locks.chain(view.decided().map(|id| (id, None))).collect()
        });
        seen = open.into_iter().map(|one| (one, seen.get(&one).copied().unwrap_or_else(Instant::now))).collect();
        let due = seen.iter().filter(|(_, since)| since.elapsed() >= ABORT_AFTER).take(AT_ONCE);
        let finish = due.map(|((id, coordinator), since)| async move {
            let may_commit = since.elapsed() >= COMMIT_AFTER;
            match coordinator {
                Some(coordinator) => resolve_lock(router, shard, *id, *coordinator, may_commit).await,
                None if may_commit => spread_decision(router, shard, *id).await,
                None => None,
            }
        });
        // What fails is tried again. A shard without a leader must not delay the locks of others for long.
        let _ = tokio::time::timeout(ABORT_AFTER, join_all(finish.collect::<Vec<_>>())).await;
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
    may_commit: bool,
) -> Option<()> {
    let step = match step_in(router, shard, coordinator, &Step::Abort(id)).await? {
        _ if coordinator == shard.group().id() => return Some(()),
        StepReply::Committed(decision, _) => may_commit.then_some(Step::Commit(id, decision))?,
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
