//! A shard's part in transactions across shards and in moves: it takes their steps, and deletes the decisions that
//! nobody needs.

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_keyspace::TransactionId;
use quorate_keyspace::steps::{Step, StepReply};
use quorate_raft::Signal;
use tokio::time::sleep;

use super::lock_queue::BRIEF_WAIT;
use super::{CommitPolicy, ExecError, Executor, Unit, joined};
use crate::shard::calls::PAUSE;

/// The decisions of this shard that all participants have followed.
#[derive(Default)]
pub(super) struct Followed {
    ids: Mutex<Vec<TransactionId>>,
    added: Signal,
}

impl Executor {
    /// Takes a step, exactly once.
    pub async fn step(&self, step: &Step<'_>) -> Result<StepReply, ExecError> {
        self.step_of(None, step).await
    }

    /// Like [`Executor::step`], on behalf of a client. See [`Unit::sent_by`].
    pub(crate) async fn step_of(&self, client: Option<u64>, step: &Step<'_>) -> Result<StepReply, ExecError> {
        self.commit_step(client, step).await.map(StepReply::decode)
    }

    /// Like [`Executor::step`] for a lock. Also returns the time before which a grant holds.
    pub(crate) async fn lock_step(&self, step: &Step<'_>) -> Result<(StepReply, u64), ExecError> {
        self.commit_step(None, step).await.map(StepReply::decode_with_validity)
    }

    async fn commit_step(&self, client: Option<u64>, step: &Step<'_>) -> Result<Bytes, ExecError> {
        let lock_timeout = match step {
            // The transaction has other locks. From level 5 on, the leader's queue decides whether it may wait for
            // longer.
            Step::TakeLock(_, lock, _) | Step::TakeLockIfSmall { lock, .. }
                if lock.slots.is_some() && lock.coordinator != self.group.id() =>
            {
                if lock.lifetime_ms.is_some() {
                    BRIEF_WAIT
                } else {
                    self.longest_wait()
                }
            }
            Step::Lock(_, lock, _) if lock.slots.is_some() && lock.coordinator != self.group.id() => {
                self.longest_wait()
            }
            _ => self.write_timeout(),
        };

        let unit = Unit::of_member(step.encode()).sent_by(client);
        let written = self.commit_with(unit, CommitPolicy::ResendWithin(lock_timeout)).await.into_result()?;
        Ok(joined(written.replies))
    }

    /// Waits for the transactions that have a lock now. Their coordinator may have replied before this shard has run
    /// its part.
    pub(super) async fn end_of_present_locks(&self) {
        let held = self.engine.with(|view| Vec::from_iter(view.lock_holders()));
        let have_ended = || self.engine.with(|view| view.lock_holders().all(|lock| held.binary_search(&lock).is_err()));
        self.engine.progress().until(have_ended).await;
    }

    /// Notes that all participants have followed a decision of this shard.
    pub(crate) fn forget_later(&self, id: TransactionId) {
        self.followed.ids.lock().push(id);
        self.followed.added.notify();
    }

    /// Deletes those decisions, many with one entry. Runs until the shard closes.
    pub(crate) async fn forget_decisions(&self) {
        let Followed { ids, added } = &self.followed;
        loop {
            added.until(|| !ids.lock().is_empty()).await;
            sleep(PAUSE).await;
            let forget = Step::Forget(std::mem::take(&mut *ids.lock()));
            // If it fails, the leader finds them later.
            let _ = self.step(&forget).await;
        }
    }
}
