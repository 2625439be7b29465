//! Decides whether to send a unit again that its shard has rejected.
//!
//! A rejected unit has not run. If a cross-shard transaction has locked its keys, the executor waits and sends it
//! again. The other rejections return to the session, which must find the keys' new shard, or check the client's
//! permissions again.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_common::metrics::waits::Cause;
use quorate_keyspace::Rejection;
use tokio::time::{Instant, timeout};

use super::Executor;

/// How long a request waits to see a lock end before it tries again anyway. A follower learns of the end later than the
/// leader.
const UNLOCK_TIMEOUT: Duration = Duration::from_millis(4);
/// The pause on a member without a replica. That member never sees a lock end, so it tries again sooner.
const BLIND_PAUSE: Duration = Duration::from_millis(1);
/// The pause grows to the time that the request has already waited, divided by this number.
const WAIT_PER_PAUSE: u32 = 8;

impl Executor {
    /// Learns from a rejection that this member's routes are out of date, if it says so.
    pub(super) fn note_rejection(&self, rejection: Rejection) {
        if let Rejection::Moved(number) = rejection {
            self.heard_moves.fetch_max(number, Relaxed);
        }
    }

    /// Waits until a unit that has met a lock may be sent again. Returns false at once if its time is over.
    ///
    /// `unlocks` is the engine's count of ended locks from before the unit was sent. The request may wait for locks
    /// during `lock_timeout` in total, and that time ends at `lock_deadline`.
    pub(super) async fn wait_for_unlock(&self, unlocks: u64, lock_deadline: Instant, lock_timeout: Duration) -> bool {
        let Some(time_left) = lock_deadline.checked_duration_since(Instant::now()) else { return false };

        // A lock that has lasted long may be waiting for an election, so frequent attempts would only fill the log.
        let waited = lock_timeout.saturating_sub(time_left);
        let shortest_pause = if self.engine.is_fed() { BLIND_PAUSE } else { UNLOCK_TIMEOUT };
        let pause = (waited / WAIT_PER_PAUSE).max(shortest_pause);

        // The end of any lock ends the pause. The next attempt shows whether it was the lock on these keys.
        let any_unlock = self.engine.unlocked().until(|| self.engine.unlocks() != unlocks);
        let _wait = self.metrics.waits.begin(Cause::Lock);
        let _ = timeout(pause, any_unlock).await;
        true
    }
}
