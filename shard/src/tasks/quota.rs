//! Divides the quota of a tenant among its shards, so that it limits their sum however the keys are spread.

use std::sync::Arc;
use std::time::Duration;

use quorate_keyspace::View;
use tokio::time::sleep;

use crate::executor::Executor;
use crate::process::ProcessCx;

const SHARE_EVERY: Duration = Duration::from_millis(100);

/// Below the quota, each shard may take an equal part of the rest. Above it, each has to shrink in proportion.
fn share(quota: u64, own: u64, all: u64, shards: u64) -> u64 {
    let shrunk = || (u128::from(own) * u128::from(quota) / u128::from(all)) as u64;
    quota.checked_sub(all).map_or_else(shrunk, |rest| own + rest / shards).max(1)
}

/// Runs until the task is aborted. The shards of `default` have no quota: the limit of each member applies to all that it holds.
pub(super) async fn share_quota(process: Arc<ProcessCx>, executor: Arc<Executor>) {
    let engine = executor.engine();
    if process.shard_of().unwrap_or(&process).tenant.is_none() {
        return;
    }
    engine.reconfigured().until(|| engine.moves() > 0).await;
    loop {
        let (quota, routes) = (process.settings.maxmemory(), executor.routes());
        let sizes = routes.iter().filter(|_| quota > 0).flat_map(|routes| routes.shards());
        let sizes: Vec<u64> = sizes.map(|(shard, _)| shard.engine().known(View::footprint)).collect();
        let (own, all) = (engine.known(View::footprint), sizes.iter().sum::<u64>());
        // The home of several shards has no data, and its metrics show the tenant's limit.
        let is_divided = !sizes.is_empty() && engine.known(View::layout).buckets != 0;
        engine.memory().memory_limit.set(if is_divided {
            share(quota, own, all.max(own), sizes.len() as u64)
        } else {
            quota
        });
        sleep(SHARE_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::share;

    #[test]
    fn the_shares_add_up_to_the_quota() {
        assert_eq!([0, 700].map(|own| share(1000, own, 700, 2)), [150, 850]);
        assert_eq!([500, 1500].map(|own| share(1000, own, 2000, 2)), [250, 750]);
    }
}
