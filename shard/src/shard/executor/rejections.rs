//! Decides whether to send a unit again that its shard has rejected.
//!
//! A rejected unit has not run. If a cross-shard transaction has locked its keys, the executor waits and sends it
//! again. The other rejections return to the session, which must find the keys' new shard, or check the client's
//! permissions again.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_keyspace::Rejection;
use tokio::time::{Instant, timeout};

use super::{ExecError, Executor};

/// How long a request waits to see a lock end before it tries again anyway. A follower learns of the end later than the
/// leader.
const UNLOCK_TIMEOUT: Duration = Duration::from_millis(4);
/// The pause on a member without a replica. That member never sees a lock end, so it tries again sooner.
const BLIND_PAUSE: Duration = Duration::from_millis(1);
/// The pause grows to the time that the request has already waited, divided by this number.
const WAIT_PER_PAUSE: u32 = 8;

impl Executor {
    /// Waits until a rejected unit may be sent again.
    ///
    /// `unlocks` is the engine's count of ended locks from before the unit was sent. The request may wait for locks
    /// during `lock_timeout` in total, and that time ends at `lock_deadline`.
    ///
    /// # Errors
    /// If the unit must not be sent to this shard again, or the deadline has passed.
    pub(super) async fn wait_after(
        &self,
        rejection: Rejection,
        unlocks: u64,
        lock_deadline: Instant,
        lock_timeout: Duration,
    ) -> Result<(), ExecError> {
        match rejection {
            // Only a lock ends by itself.
            Rejection::Locked => {}
            Rejection::UsersChanged => return Err(rejection.into()),
            Rejection::Moved(number) => {
                // The router learns from this number that its routes are out of date.
                self.heard_moves.fetch_max(number, Relaxed);
                return Err(rejection.into());
            }
        }

        let Some(time_left) = lock_deadline.checked_duration_since(Instant::now()) else {
            return Err(rejection.into());
        };

        // A lock that has lasted long may be waiting for an election, so frequent attempts would only fill the log.
        let waited = lock_timeout.saturating_sub(time_left);
        let shortest_pause = if self.engine.is_fed() { BLIND_PAUSE } else { UNLOCK_TIMEOUT };
        let pause = (waited / WAIT_PER_PAUSE).max(shortest_pause);

        // The end of any lock ends the pause. The next attempt shows whether it was the lock on these keys.
        let any_unlock = self.engine.unlocked().until(|| self.engine.unlocks() != unlocks);
        let _ = timeout(pause, any_unlock).await;
        Ok(())
    }
}
