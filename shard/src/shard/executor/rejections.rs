//! Decides whether to send a unit again that its shard has rejected.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_keyspace::Rejection;
use tokio::time::{Instant, timeout};

use super::{ExecError, Executor};

/// How long a request waits to see a lock end before it tries again. A follower learns of it late.
const UNLOCK_TIMEOUT: Duration = Duration::from_millis(4);
/// The same on a member without a replica, which does not see it at all.
const BLIND_PAUSE: Duration = Duration::from_millis(1);

impl Executor {
    /// Waits until a rejected unit may be sent again. `unlocks` is the engine's count from before the unit was sent. The request
    /// began `lock_timeout` before its deadline.
    ///
    /// # Errors
    /// If the unit must not be sent to this shard again.
    pub(super) async fn wait_after(
        &self,
        rejection: Rejection,
        unlocks: u64,
        deadline: Instant,
        lock_timeout: Duration,
    ) -> Result<(), ExecError> {
        // Only a lock ends by itself.
        match rejection {
            Rejection::Locked => {}
            Rejection::UsersChanged => return Err(rejection.into()),
            Rejection::Moved(number) => {
                self.heard_moves.fetch_max(number, Relaxed);
                return Err(rejection.into());
            }
        }
        let left = deadline.checked_duration_since(Instant::now()).ok_or(rejection)?;

        // A lock that has lasted long may wait for an election.
        let waited = lock_timeout.saturating_sub(left);
        let pause = (waited / 8).max(if self.engine.is_fed() { BLIND_PAUSE } else { UNLOCK_TIMEOUT });
        let _ = timeout(pause, self.engine.unlocked().until(|| self.engine.unlocks() != unlocks)).await;
        Ok(())
    }
}
