//! What the leader of a shard finishes for members that have died, and the step of a move that clients wait for.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_keyspace::TransactionId;
use quorate_keyspace::steps::{Step, StepReply};
use quorate_raft::GroupId;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::{Instant, sleep};

use crate::executor::calls::PAUSE;
use crate::executor::obstacles::obstacle_in;
use crate::executor::{ExecError, Executor};

/// A transaction that has held a lock for this time is aborted, unless it is decided.
const ABORT_AFTER: Duration = Duration::from_secs(1);
/// One that is decided is committed for its member after this time. Its client then gets `-UNKNOWN`.
const COMMIT_AFTER: Duration = Duration::from_secs(2);
/// Maximum number of transactions that are finished at the same time.
const AT_ONCE: usize = 256;

impl Executor {
    /// Notes that all shards have followed a decision of this one.
    pub(super) fn forget_later(&self, id: TransactionId) {
        self.followed.lock().push(id);
    }

    async fn until_sharded(&self) {
        self.engine.reconfigured().until(|| self.engine.moves() > 0).await;
    }

    /// Deletes decisions that nobody needs, many with one entry. Runs until the shard closes.
    pub(crate) async fn forget_decisions(&self) {
        self.until_sharded().await;
        loop {
            sleep(PAUSE).await;
            let ids = std::mem::take(&mut *self.followed.lock());
            if !ids.is_empty() {
                // If it fails, the leader finds them later.
                let _ = self.step(&Step::Forget(ids)).await;
            }
        }
    }

    /// Ends locks and decisions that have lasted too long, while this member leads. Runs until the shard closes.
    pub(crate) async fn finish_transactions(&self) {
        self.until_sharded().await;
        // By transaction, and for a lock by its coordinator.
        let mut seen: BTreeMap<(TransactionId, Option<GroupId>), Instant> = BTreeMap::new();
        loop {
            if !self.group.is_leader() {
                seen.clear();
                self.group.leadership().until(|| self.group.is_leader()).await;
            }
            sleep(PAUSE).await;
            let open: Vec<_> = self.engine.with(|view| {
                let locks = view.lock_holders().map(|(id, coordinator)| (id, Some(coordinator)));
                locks.chain(view.decided().map(|id| (id, None))).collect()
            });
            seen = open.into_iter().map(|one| (one, seen.get(&one).copied().unwrap_or_else(Instant::now))).collect();
            let due = seen.iter().filter(|(_, since)| since.elapsed() >= ABORT_AFTER).take(AT_ONCE);
            let finish = due.map(|((id, coordinator), since)| async move {
                let may_commit = since.elapsed() >= COMMIT_AFTER;
                match coordinator {
                    Some(coordinator) => self.resolve_lock(*id, *coordinator, may_commit).await,
                    None if may_commit => self.spread_decision(*id).await,
                    None => None,
                }
            });
            // What fails is tried again. A shard without a leader must not delay the locks of others for long.
            let _ = tokio::time::timeout(ABORT_AFTER, join_all(finish.collect::<Vec<_>>())).await;
        }
    }

    /// Takes a step in another group of the tenant. A deleted one knows of no transaction: it stays while it has a decision.
    async fn step_in(&self, group: GroupId, step: &Step<'_>) -> Option<StepReply> {
        if group == self.group.id() {
            return self.step(step).await.ok();
        }
        match self.sibling(group) {
            Some(shard) => shard.step(step).await.ok(),
            None => self.shards.is_deleted(group).then_some(StepReply::Unknown),
        }
    }

    async fn resolve_lock(&self, id: TransactionId, coordinator: GroupId, may_commit: bool) -> Option<()> {
        let step = match self.step_in(coordinator, &Step::Abort(id)).await? {
            _ if coordinator == self.group.id() => return Some(()),
            StepReply::Committed(decision, _) => may_commit.then_some(Step::Commit(id, decision))?,
            #[cfg(madsim)]
            _ if mutants::on(Mutant::CommitAfterAbort) => Step::Commit(id, Default::default()),
            _ => Step::Abort(id),
        };
        self.step(&step).await.ok().map(drop)
    }

    async fn spread_decision(&self, id: TransactionId) -> Option<()> {
        let decision = self.engine.with(|view| view.decision_of(id))?;
        let (participants, commit) = (decision.participants.clone(), Step::Commit(id, decision));
        let commits = participants.into_iter().map(|group| self.step_in(group, &commit));
        join_all(commits.collect::<Vec<_>>()).await.iter().all(Option::is_some).then(|| self.forget_later(id))
    }

    /// Has the target adopt the buckets that this shard has released, while this member leads. Runs until the shard closes.
    pub(crate) async fn hand_over_buckets(&self) {
        let mut adopted = 0;
        loop {
            let released = || self.engine.with(|view| view.layout().released()).filter(|open| open.number > adopted);
            let outgoing = self.engine.reconfigured().find(released).await;
            if !self.group.is_leader() {
                tokio::select! {
                    biased;
                    () = self.group.leadership().until(|| self.group.is_leader()) => {}
                    // A replica that was removed keeps its last state.
                    () = self.engine.reconfigured().until(|| self.engine.moves() > outgoing.number) => adopted = outgoing.number,
                }
                continue;
            }
            let (view, mut definitions) = (self.engine.with(quorate_keyspace::View::outline), Vec::new());
            let target = self.sibling(outgoing.to);
            let done = match (view.adoption(self.group.id(), &mut definitions), target) {
                (Some(adoption), Some(target)) if adoption.number == outgoing.number => {
                    // Clients wait for this, and opening an epoch in a new shard would take longer than the step itself.
                    target.write_idempotent(&Step::Adopt(adoption).encode(), target.deadline()).await
                }
                _ => Err(ExecError::MOVED),
            };
            match done {
                Ok(reply) if obstacle_in(&reply).is_none() => adopted = outgoing.number,
                _ => sleep(crate::executor::RETRY_PAUSE).await,
            }
        }
    }
}
