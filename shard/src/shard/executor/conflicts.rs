//! Handles the replies of a shard that cannot run a unit now: it is the wrong shard, or a transaction holds a lock.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use quorate_keyspace::Obstacle;
use tokio::time::{Instant, timeout};

use super::{ExecError, Executor, Refusal};

/// How long a request waits to see a lock end before it tries again. A follower learns of it late.
const UNLOCK_TIMEOUT: Duration = Duration::from_millis(4);
/// The same on a member without a replica, which does not see it at all.
const BLIND_PAUSE: Duration = Duration::from_millis(1);

/// The conflict that the replies to a unit stand for, if any.
#[inline]
pub(crate) fn conflict_in(replies: &[Bytes]) -> Option<Obstacle> {
    match replies {
        [] => None,
        [reply] => Obstacle::of(reply),
        pieces if pieces.iter().map(Bytes::len).sum::<usize>() <= Obstacle::MAX_BYTES => Obstacle::of(&pieces.concat()),
        _ => None,
    }
}

impl Executor {
    /// Waits for a lock to end. `unlocks` is the engine's count from before the unit was sent. The request began
    /// `lock_timeout` before its deadline.
    ///
    /// # Errors
    /// If the unit must not be sent to this shard again.
    pub(super) async fn wait_for_lock(
        &self,
        conflict: Obstacle,
        unlocks: u64,
        deadline: Instant,
        lock_timeout: Duration,
    ) -> Result<(), ExecError> {
        if let Obstacle::Moved(number) = conflict {
            self.heard_moves.fetch_max(number, Relaxed);
            return Err(ExecError::MOVED);
        }
        let Some(left) = deadline.checked_duration_since(Instant::now()) else {
            return Err(ExecError::NotDone(Refusal::Locked));
        };
        // A lock that has lasted long may wait for an election.
        let waited = lock_timeout.saturating_sub(left);
        let pause = (waited / 8).max(if self.engine.is_fed() { BLIND_PAUSE } else { UNLOCK_TIMEOUT });
        let _ = timeout(pause, self.engine.unlocked().until(|| self.engine.unlocks() != unlocks)).await;
        Ok(())
    }

    /// Whether the reply to a blocking call says that a move has ended it.
    pub fn was_moved(&self, reply: &[Bytes]) -> bool {
        conflict_in(reply).is_some()
    }
}
