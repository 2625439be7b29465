//! Limits how long a client can use an outdated value from its cache (CLIENT TRACKING).
//!
//! A member invalidates cached values when it applies a change. If it is cut off, or lags far behind, it misses
//! changes. So while clients use tracking, it regularly confirms that it has applied all writes that were acknowledged
//! before a given moment. If it cannot confirm this within [`Settings::staleness_limit`], it invalidates everything.

use std::sync::Arc;
use std::time::Duration;

use quorate_common::config::Settings;
use quorate_common::hub::Hub;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::{Instant, sleep, timeout};

use crate::shard::executor::Executor;

/// Number of confirmations per limit.
const PROOFS: u32 = 10;
/// Pause after the leader has not confirmed its revision. The request itself waits for a leader, so this only keeps a
/// request that fails at once from spinning. It does not grow, because a late confirmation invalidates all cached
/// values.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// Runs until the task is aborted.
pub(super) async fn limit_staleness(executor: Arc<Executor>, hub: Arc<Hub>, settings: Settings) {
    #[cfg(madsim)]
    if mutants::on(Mutant::CachesKept) {
        return;
    }
    let limit = settings.staleness_limit();
    // All changes that were acknowledged before are invalidated.
    let mut proven = Instant::now();
    loop {
        // Clients cache nothing that is older than their tracking.
        proven = proven.max(hub.listeners_changed().find(|| hub.tracking_since()).await);
        let began = Instant::now();
        let left = (proven + limit).saturating_duration_since(began);
        if timeout(left, catch_up(&executor, &hub)).await.is_ok() {
            proven = began;
        } else {
            // Values that clients cache from now on are current, because they come from the leader.
            hub.everything_changed();
            proven = Instant::now();
        }
        *executor.caches_confirmed_at.lock() = proven;
        sleep(limit / PROOFS).await;
    }
}

/// Returns when this member has invalidated all writes that were acknowledged before the call.
async fn catch_up(executor: &Executor, hub: &Hub) {
    let revision = loop {
        match executor.latest_revision().await {
            Ok(revision) => break revision,
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    };
    executor.engine().ask_for(revision);
    executor.engine().progress().until(|| executor.engine().applied() >= revision).await;
    hub.until_flushed().await;
}
