//! Limits how long clients wait for a member that has not applied their writes yet.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Polling interval for an entry that the leader has applied.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The lag of a member behind its clients' writes. Clients wait for a short lag. If the member lags far behind, for
/// example because it installs a snapshot, they wait only once.
#[derive(Debug, Default)]
pub(super) struct Lag {
    /// A wait for this revision has timed out.
    missed: AtomicU64,
}

impl Lag {
    /// Waits until `applied` returns this revision or a later one, at most for `limit`. After a timeout, further calls
    /// return at once until the member has applied `known`, the latest revision that it knew of at the timeout. `None`
    /// from `applied` ends the wait.
    pub(super) async fn wait(
        &self,
        revision: u64,
        limit: Duration,
        known: impl Fn() -> u64,
        applied: impl Fn() -> Option<u64>,
    ) {
        let deadline = Instant::now() + limit;
        while let Some(applied) = applied()
            && applied < revision
            && applied >= self.missed.load(Relaxed)
        {
            if Instant::now() >= deadline {
                self.missed.fetch_max(revision.max(known()), Relaxed);
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn clients_wait_once_for_a_member_that_is_far_behind() {
        const LONG: Duration = Duration::from_secs(1 << 20);
        let (lag, applied) = (Lag::default(), AtomicU64::new(5));
        let wait = |revision, limit| lag.wait(revision, limit, || 20, || Some(applied.load(Relaxed)));
        wait(10, Duration::ZERO).await;
        // These calls return only if they do not wait.
        wait(11, LONG).await;
        applied.store(19, Relaxed);
        wait(30, LONG).await;
        // It has caught up.
        applied.store(20, Relaxed);
        let catch_up = async {
            sleep(POLL_INTERVAL).await;
            applied.store(30, Relaxed);
        };
        tokio::join!(wait(30, LONG), catch_up);
        assert_eq!((applied.load(Relaxed), lag.missed.load(Relaxed)), (30, 20));
    }
}
