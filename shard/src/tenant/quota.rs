//! Divides the quota of a tenant among its shards, so that it limits their sum however the keys are spread.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, select_all};
use tokio::time::sleep;

use super::{Router, Tenant};

/// Minimum time between two divisions of the quota. Each entry of any shard signals the next one, so this limits their
/// rate.
const SHARE_EVERY: Duration = Duration::from_millis(100);

/// Below the quota, each shard is sure of an equal part of the rest. Above it, each has to shrink in proportion.
fn share(quota: u64, own: u64, all: u64, shards: u64) -> u64 {
    let shrunk = || (u128::from(own) * u128::from(quota) / u128::from(all)) as u64;
    quota.checked_sub(all).map_or_else(shrunk, |rest| own + rest / shards)
}

/// Runs until the task is aborted. The shards of `default` have no quota: the limit of each member applies to all that
/// it holds.
pub(super) async fn share_quota(tenant: Arc<Tenant>, router: Router) {
    if tenant.metrics.shard_sizes().is_none() {
        return;
    }
    tenant.shards_changed.until(|| tenant.shards.read().len() > 1).await;
    loop {
        // The catalog's quota arrives together with the routes.
        let (rerouted, shards) = (tenant.shards_changed.next().boxed(), tenant.shards());
        let applied = shards.iter().map(|shard| shard.executor().engine().progress().next().boxed());
        let changed = select_all(applied.chain([rerouted]));
        let owners = router.routes().map_or(1, |routes| routes.shards().len() as u64);
        let quota = tenant.metrics.memory_limit.get();
        for shard in &shards {
            // The primary group of several shards has no data.
            let has_part =
                shard.executor().engine().known(|view| view.layout().is_sharded() && view.layout().buckets != 0);
            let (own, all) = shard.metrics.shard_sizes().map_or((0, 0), |sizes| (sizes.own(), sizes.total()));
            shard.metrics.set_share((quota > 0 && has_part).then(|| share(quota, own, all.max(own), owners)));
            // An idle shard has to shrink when another one grows.
            if shard.metrics.excess().is_some() {
                shard.executor().want_room();
            }
        }
        sleep(SHARE_EVERY).await;
        changed.await;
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
