//! Confirms that this member still leads, before it reads its replica.
//!
//! A deposed leader may not know of its successor, and would return stale data. Each of these rules that out:
//!
//! * A majority confirms the leadership after the read has arrived (`read-mode quorum`).
//! * The *lease* is a majority's promise to elect no other leader for a while (`read-mode lease`). While it lasts, a
//!   read needs no message. It relies on this member's clock.
//! * A *barrier* (Raft's read index) has a majority confirm the leadership, and also waits until the committed entries
//!   are applied. Reads can do without that wait, because no client sees an entry before the leader has applied it.
//!
//! The functions that only confirm return `None` on success. Otherwise they return the failure with which the caller
//! ends its attempt.

use quorate_common::config::ReadMode;
use quorate_keyspace::level::SHARED_QUORUMS;
use quorate_keyspace::{Moment, Obstacle};
use quorate_raft::ReadError;
use tokio::time::Instant;

use super::{Attempt, ExecError, Executor};

impl Executor {
    /// Passes a barrier. Returns the result of the attempt if that fails, otherwise `None`.
    pub(in crate::shard) async fn barrier<T>(&self, deadline: Instant) -> Option<Attempt<T>> {
        self.confirm(self.group.read_index(), deadline).await
    }

    /// Makes sure that this member has led since the call, as `mode` demands. Unlike a barrier, this does not wait for
    /// a long entry.
    pub(super) async fn confirm_leadership<T>(&self, mode: ReadMode, deadline: Instant) -> Option<Attempt<T>> {
        match mode {
            ReadMode::Lease if self.group.lease_ready() => None,
            ReadMode::Lease => Box::pin(self.confirm(self.group.lease_or_confirmation(), deadline)).await,
            _ => Box::pin(self.confirm(self.group.confirm_leadership(), deadline)).await,
        }
    }

    /// Whether the leader accepts one request for the reads of several clients in this mode.
    pub(super) fn can_share_reads(&self, mode: ReadMode) -> bool {
        mode == ReadMode::Lease || self.engine.level() >= SHARED_QUORUMS
    }

    /// Waits for a confirmation by consensus until the deadline, and converts its failure.
    async fn confirm<T>(
        &self,
        confirmation: impl Future<Output = Result<(), ReadError>>,
        deadline: Instant,
    ) -> Option<Attempt<T>> {
        let began = Instant::now();
        let confirmed = self.within(deadline, confirmation).await;
        self.record_wait_for_majority(began);

        match confirmed {
            Some(Ok(())) => None,
            Some(Err(ReadError::NotLeader { .. } | ReadError::NoQuorum)) => Some(Attempt::Again),
            Some(Err(ReadError::Stopped)) => Some(Attempt::Done(Err(ExecError::stopped()))),
            // The pause before the retry reports the timeout.
            None => Some(Attempt::Again),
        }
    }

    /// Makes one attempt to read the latest state: passes a barrier, and runs `look`, which returns its result and the
    /// moment that it has used.
    ///
    /// If `look` has hidden keys (`expiry.rs`), this advances group time, and runs `look` again with the time of the
    /// last applied entry. A key that is hidden then has expired for good, even if it still waits for its removal.
    pub(super) async fn fresh<T, F: Future<Output = (T, Moment)>>(
        &self,
        deadline: Instant,
        mut look: impl FnMut(Moment) -> F,
    ) -> Attempt<T> {
        let mut moment = self.engine.moment();
        let mut has_advanced_time = false;
        loop {
            if let Some(failure) = self.barrier(deadline).await {
                return failure;
            }
            let (found, used) = match self.unless_disk_hangs(look(moment)).await {
                Ok(looked) => looked,
                Err(error) => return Attempt::Done(Err(error)),
            };

            // The moment records whether a key belongs to another shard by now, or is locked by a cross-shard
            // transaction.
            match used.obstacle() {
                Some(Obstacle::Moved(_)) => return Attempt::Done(Err(ExecError::MOVED)),
                Some(Obstacle::Locked) => return Attempt::Again,
                None => {}
            }
            if used.hidden() == 0 || has_advanced_time {
                self.count(&used);
                return Attempt::Done(Ok(found));
            }

            if let Err(failure) = self.advance_time(deadline).await {
                return failure;
            }
            moment = self.engine.applied_moment();
            has_advanced_time = true;
        }
    }
}
