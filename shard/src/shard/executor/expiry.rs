//! Proposes the entries that remove expired keys.
//!
//! Only an entry can expire a key for good, because the replicated state knows only the time of its last entry. A read
//! uses the present time instead. It *hides* a key that has expired between the two, and
//! [`Moment::hidden`](quorate_keyspace::Moment::hidden) counts such keys.
//!
//! Invariant: a linearizable read that has hidden a key is answered only after an entry with a later time is committed.
//! Otherwise a new leader with a slower clock could show the key again.

use std::time::Duration;

use bytes::Bytes;
use quorate_keyspace::encode_expire_unit;
use tokio::time::Instant;

use super::{Attempt, ExecError, Executor};

/// Minimum and maximum size of a batch: the number of expired keys that one entry removes, if there are so many.
const LEAST_KEYS: usize = 200;
const MOST_KEYS: usize = 1000;
/// Active expiry removes a key in this time. Applying that takes about a fifth of it.
const TIME_PER_KEY: Duration = Duration::from_micros(5);

/// The size of the batch after one that has taken this long. Requests wait while a batch is applied, so it is small
/// while commits are quick. With slow commits, only larger batches keep up with the writes.
fn next_batch_keys(took: Duration) -> usize {
    (took.div_duration_f64(TIME_PER_KEY) as usize).clamp(LEAST_KEYS, MOST_KEYS)
}

impl Executor {
    /// Advances group time to the present with an entry, for a read that has hidden keys. The error ends the read's
    /// attempt.
    pub(super) async fn advance_time<T>(&self, deadline: Instant) -> Result<(), Attempt<T>> {
        // Only the entry's time matters. It removes expired keys too if they can be listed now, so that later reads
        // need no entry.
        let listed = self.unless_disk_hangs(self.engine.load_due(MOST_KEYS)).await;
        let due = listed.ok().flatten().unwrap_or_default();
        self.remove_expired(&due, deadline).await
    }

    /// Like [`Executor::advance_time`], but changes no key. So it outdates no view, and need not wait at the fence.
    pub(super) async fn advance_only_time<T>(&self, deadline: Instant) -> Result<(), Attempt<T>> {
        self.propose_expiry(&[], deadline).await
    }

    /// Active expiry: proposes the removal of expired keys in batches until none are left. Runs on the leader. Keys
    /// that could not be removed stay hidden, and the next call proposes them again.
    pub async fn expire(&self) {
        let mut batch_keys = LEAST_KEYS;
        loop {
            let began = Instant::now();

            // The expired keys cannot be listed while a long entry is applied.
            let Some(due) = self.engine.load_due(batch_keys).await else { return };
            if due.is_empty() && !self.engine.is_in_earlier_era() {
                return;
            }

            let has_failed = self.remove_expired::<()>(&due, self.deadline()).await.is_err();
            let was_last_batch = due.len() < batch_keys;
            if has_failed || was_last_batch {
                return;
            }
            batch_keys = next_batch_keys(began.elapsed());
        }
    }

    /// Proposes an entry that removes these keys, each with its database, if they have expired by the time of the
    /// entry.
    async fn remove_expired<T>(&self, due: &[(u16, Bytes)], deadline: Instant) -> Result<(), Attempt<T>> {
        let _passage = self.pass_fence(deadline).await;
        self.propose_expiry(due, deadline).await
    }

    async fn propose_expiry<T>(&self, due: &[(u16, Bytes)], deadline: Instant) -> Result<(), Attempt<T>> {
        // Reads depend on this unit, so it is proposed as *upkeep*, which may use the reserve of a full disk.
        let unit = encode_expire_unit(due.iter().map(|(db, key)| (*db, &key[..])));
        match self.propose(self.group.propose_upkeep(unit), deadline).await {
            Attempt::Done(Ok(_)) => Ok(()),
            // The unit may run twice, so a read can retry even if the outcome is unknown.
            Attempt::Done(Err(ExecError::Unknown(_))) | Attempt::Again => Err(Attempt::Again),
            Attempt::Done(Err(error)) => Err(Attempt::Done(Err(error))),
        }
    }
}
