//! Divides the quota of a tenant among its shards, so that it limits their sum however the keys are spread.
//!
//! Each shard evicts keys on its own, down to its *share*. A task divides the quota again whenever a shard has changed.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, select_all};
use tokio::time::sleep;

use super::{Router, Tenant};
use crate::shard::Shard;

/// Minimum time between two divisions of the quota. Each entry of any shard signals the next one, so this limits their
/// rate.
const SHARE_EVERY: Duration = Duration::from_millis(100);

/// The share of a shard that has `own_bytes` of the tenant's `all_bytes`.
fn share(quota: u64, own_bytes: u64, all_bytes: u64, shards: u64) -> u64 {
    match quota.checked_sub(all_bytes) {
        // Below the quota, each shard is sure of an equal part of the rest.
        Some(rest) => own_bytes + rest / shards,
        // Above it, each has to shrink in proportion.
        None => (u128::from(own_bytes) * u128::from(quota) / u128::from(all_bytes)) as u64,
    }
}

/// Keeps the shares up to date, until the task is aborted.
pub(super) async fn share_quota(tenant: Arc<Tenant>, router: Router) {
    // The shards of `default` have no quota: the limit of each member applies to all that it holds.
    if tenant.metrics.shard_sizes().is_none() {
        return;
    }
    tenant.shards_changed.until(|| tenant.shards.read().len() > 1).await;

    loop {
        // Listen before the division, so that no change during it is missed. A new quota comes from the catalog, and
        // arrives together with the routes.
        let rerouted = tenant.shards_changed.next().boxed();
        let shards = tenant.shards();
        let applied = shards.iter().map(|shard| shard.executor().engine().progress().next().boxed());
        let changed = select_all(applied.chain([rerouted]));

        let owners = router.routes().map_or(1, |routes| routes.shards().len() as u64);
        let quota = tenant.metrics.memory_limit.get();
        for shard in &shards {
            set_share(shard, quota, owners);
        }

        sleep(SHARE_EVERY).await;
        changed.await;
    }
}

/// Gives a shard its share of a quota (0: none). `owners` is the number of shards that own buckets.
fn set_share(shard: &Shard, quota: u64, owners: u64) {
    // A shard with all buckets needs no share, and the primary group of several shards has no data.
    let has_some_buckets =
        shard.executor().engine().known(|view| view.layout().is_sharded() && view.layout().buckets != 0);
    let (own_bytes, all_bytes) = shard.metrics.shard_sizes().map_or((0, 0), |sizes| (sizes.own(), sizes.total()));

    let needs_share = quota > 0 && has_some_buckets;
    shard.metrics.set_share(needs_share.then(|| share(quota, own_bytes, all_bytes.max(own_bytes), owners)));

    // An idle shard has to shrink when another one grows.
    if shard.metrics.excess().is_some() {
        shard.executor().want_room();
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
