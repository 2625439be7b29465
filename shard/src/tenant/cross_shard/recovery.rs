//! Finishes the transactions that their members have left undone. The leader of each shard runs this.
//!
//! * If a lock has outlived its lifetime, the leader asks the coordinator to abort. The coordinator either does, or
//!   returns its decision. The leader then ends its own lock in the same way.
//! * If a decision stays for long, the coordinator's leader commits it in all participants, and then deletes it.
//!
//! Safety does not depend on any of the times here, because only the coordinator's log decides a transaction.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_keyspace::steps::{Step, StepReply};
use quorate_keyspace::{TransactionId, View};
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

/// What a shard stores of a transaction that has not ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Unfinished {
    id: TransactionId,
    record: Record,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Record {
    /// This shard has decided the transaction, and some participants may not know that yet.
    Decision,
    Lock {
        coordinator: GroupId,
    },
}

/// What this leader plans for an [`Unfinished`] transaction.
#[derive(Clone, Copy)]
struct Schedule {
    /// When the leader begins to finish it.
    due: Instant,
    /// The coordinator has shown its decision before.
    is_decided: bool,
}

/// Ends locks and decisions that have lasted too long, while this member leads. Runs until the shard closes.
pub(in crate::tenant) async fn finish_transactions(router: Router, shard: Arc<Executor>) {
    let router = &router;
    let shard = &*shard;
    let engine = shard.engine();
    let group = shard.group();

    // Before its first move, a shard takes part in no transaction.
    engine.reconfigured().until(|| engine.moves() > 0).await;

    let mut schedules = BTreeMap::new();
    let mut rounds = Rounds::new(shard, PAUSE);
    let mut round_timeout = ROUND_TIMEOUT;
    loop {
        // Each term of leadership gives the transactions their full time again.
        if !group.is_leader() {
            schedules.clear();
            group.leadership().until(|| group.is_leader()).await;
        }

        let found = engine.with(find_unfinished);
        let now = Instant::now();
        schedules = reschedule(&schedules, found, now);

        // If finishing a transaction fails, the next round finds it again.
        let due = schedules.iter_mut().filter(|(_, schedule)| schedule.due <= now).take(AT_ONCE);
        let finishing = due.map(|(unfinished, schedule)| async move {
            match unfinished.record {
                Record::Lock { coordinator } => resolve_lock(router, shard, unfinished.id, coordinator, schedule).await,
                Record::Decision => spread_decision(router, shard, unfinished.id).await,
            }
        });
        round_timeout = match tokio::time::timeout(round_timeout, join_all(finishing.collect::<Vec<_>>())).await {
            Ok(_) => ROUND_TIMEOUT,
            Err(_) => (2 * round_timeout).min(shard.write_timeout()).max(ROUND_TIMEOUT),
        };

        let has_work = !schedules.is_empty();
        rounds.next(has_work).await;
    }
}

/// The locks and decisions of a shard, each with the time that its member gets to finish it.
fn find_unfinished(view: &View) -> Vec<(Unfinished, Duration)> {
    let locks = view.lock_holders().map(|(id, coordinator)| {
        let lifetime = Duration::from_millis(view.lock_lifetime_ms(id).unwrap_or(LIFETIME_MS));
        (Unfinished { id, record: Record::Lock { coordinator } }, lifetime)
    });
    let decisions = view.decided().map(|id| (Unfinished { id, record: Record::Decision }, SPREAD_AFTER));
    locks.chain(decisions).collect()
}

/// The schedules of the transactions that were `found`. Those that the last round has seen keep theirs.
fn reschedule(
    last: &BTreeMap<Unfinished, Schedule>,
    found: Vec<(Unfinished, Duration)>,
    now: Instant,
) -> BTreeMap<Unfinished, Schedule> {
    let mut schedules = BTreeMap::new();
    for (unfinished, wait) in found {
        let new = Schedule { due: now + wait, is_decided: false };
        schedules.insert(unfinished, last.get(&unfinished).copied().unwrap_or(new));
    }
    schedules
}

/// Takes a step in any shard of the tenant. `None` if that fails.
async fn step_in(router: &Router, own: &Executor, group: GroupId, step: &Step<'_>) -> Option<StepReply> {
    if group == own.group().id() {
        return own.step(step).await.ok();
    }

    match router.group(group) {
        Some(shard) => shard.step(step).await.ok(),
        // No shard is deleted while it has a decision. So a deleted one knows of no transaction.
        None if router.is_deleted(group) => Some(StepReply::Unknown),
        None => None,
    }
}

/// Ends a lock that has outlived its lifetime, as its coordinator decides.
async fn resolve_lock(
    router: &Router,
    shard: &Executor,
    id: TransactionId,
    coordinator: GroupId,
    schedule: &mut Schedule,
) {
    // The coordinator aborts the transaction, unless it has committed it.
    let Some(verdict) = step_in(router, shard, coordinator, &Step::Abort(id)).await else { return };
    if coordinator == shard.group().id() {
        return;
    }

    let step = match verdict {
        StepReply::Committed(decision, _) if schedule.is_decided => Step::Commit(id, decision),
        // The member may be alive. It gets some time to commit here itself, because only then does it learn the reply.
        StepReply::Committed(..) => {
            *schedule = Schedule { due: Instant::now() + COMMIT_AFTER, is_decided: true };
            return;
        }
        #[cfg(madsim)]
        _ if mutants::on(Mutant::CommitAfterAbort) => Step::Commit(id, Default::default()),
        _ => Step::Abort(id),
    };
    let _ = shard.step(&step).await;
}

/// Commits a decision of this shard in all its participants, and then has it deleted.
async fn spread_decision(router: &Router, shard: &Executor, id: TransactionId) {
    let Some(decision) = shard.engine().with(|view| view.decision_of(id)) else { return };
    let participants = decision.participants.clone();
    let commit = Step::Commit(id, decision);

    let commits = participants.into_iter().map(|group| step_in(router, shard, group, &commit));
    let replies = join_all(commits.collect::<Vec<_>>()).await;
    if replies.iter().all(Option::is_some) {
        shard.forget_later(id);
    }
}
