//! Limits how long clients wait for a member that has not applied their writes yet.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use quorate_raft::Signal;
use tokio::time::timeout;

use super::{ExecError, Executor};

/// Maximum time that a client waits until this member has applied its writes.
const MAX_WAIT: Duration = Duration::from_secs(1);

impl Executor {
    /// Asks the leader for the latest revision, waits for it like [`Executor::until_applied`], and returns it. That
    /// wait can give up, so compare the result with a view's revision if the view must be current.
    pub async fn catch_up(&self) -> Result<u64, ExecError> {
        let latest = self.latest_revision().await?;
        self.until_applied(latest).await;
        Ok(latest)
    }

    /// Waits until this member has applied all entries up to a revision. Gives up after a second, or if no leader is
    /// reachable. Later calls then return at once until the member has caught up.
    pub async fn until_applied(&self, revision: u64) {
        if self.engine.applied() >= revision {
            return;
        }
        self.engine.ask_for(revision);
        let known = || self.acknowledged();
        let applied = || self.engine.applied();
        // Boxed, to keep the future of every session small.
        Box::pin(async {
            tokio::select! {
                biased;
                () = self.group.leadership().until(|| self.check_reach().is_err()) => {}
                () = self.lag.wait(revision, MAX_WAIT, self.engine.progress(), known, applied) => {}
            }
        })
        .await;
    }
}

/// The lag of a member behind its clients' writes. Clients wait for a short lag. If the member lags far behind, for
/// example because it installs a snapshot, they wait only once.
#[derive(Debug, Default)]
pub(super) struct Lag {
    /// A wait for this revision has timed out.
    missed: AtomicU64,
}

impl Lag {
    /// Waits until `applied` returns this revision or a later one, at most for `limit`. After a timeout, further calls
    /// return at once until the member has applied `known`, the latest revision that it knew of at the timeout.
    async fn wait(
        &self,
        revision: u64,
        limit: Duration,
        progress: &Signal,
        known: impl Fn() -> u64,
        applied: impl Fn() -> u64,
    ) {
        let is_over = || !(self.missed.load(Relaxed)..revision).contains(&applied());
        if timeout(limit, progress.until(is_over)).await.is_err() {
            self.missed.fetch_max(revision.max(known()), Relaxed);
            progress.notify();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn clients_wait_once_for_a_member_that_is_far_behind() {
        const LONG: Duration = Duration::from_secs(1 << 20);
        let (lag, applied, progress) = (Lag::default(), AtomicU64::new(5), Signal::default());
        let wait = |revision, limit| lag.wait(revision, limit, &progress, || 20, || applied.load(Relaxed));
        wait(10, Duration::ZERO).await;
        // These calls return only if they do not wait.
        wait(11, LONG).await;
        applied.store(19, Relaxed);
        wait(30, LONG).await;
        // It has caught up.
        applied.store(20, Relaxed);
        let catch_up = async {
            tokio::task::yield_now().await;
            applied.store(30, Relaxed);
            progress.notify();
        };
        tokio::join!(wait(30, LONG), catch_up);
        assert_eq!((applied.load(Relaxed), lag.missed.load(Relaxed)), (30, 20));
    }
}
