//! Lists the tenants that are open on this member, and their shards. It reads local state only, so no idle shard wakes up.

use std::sync::Arc;

use quorate_common::config::Settings;
use quorate_common::metrics::Metrics;
use quorate_keyspace::View;
use quorate_raft::GroupId;
use quorate_shard::executor::Executor;
use quorate_shard::process::ProcessCx;

/// A tenant on this member.
pub(crate) struct OpenTenant {
    pub(crate) name: String,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) settings: Settings,
    pub(crate) primary: Arc<Executor>,
    /// All its groups, including the primary one.
    pub(crate) shards: Vec<Arc<Executor>>,
}

/// All open tenants, `default` first.
pub(crate) fn open_tenants(member: &ProcessCx) -> Vec<OpenTenant> {
    let others = member.tenants.open.all();
    let others = others.iter().map(Arc::as_ref).filter(|tenant| tenant.shard_of().is_none());
    let open = |tenant: &ProcessCx| {
        let (name, metrics, router) = (tenant.tenant_name().to_owned(), tenant.metrics.clone(), tenant.router()?);
        let settings = tenant.settings.clone();
        Some(OpenTenant { name, metrics, settings, primary: router.main().clone(), shards: router.groups() })
    };
    [member].into_iter().chain(others).filter_map(open).collect()
}

impl OpenTenant {
    /// The id of its primary group. Unlike its name, no later tenant gets it.
    pub(crate) fn id(&self) -> GroupId {
        self.primary.group().id()
    }

    /// The estimated size of its data, wherever its shards are.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.shards.iter().map(|shard| shard.engine().known(View::footprint)).sum()
    }

    /// Whether it makes room by eviction when it reaches its limit.
    pub(crate) fn can_evict(&self) -> bool {
        let policy = self.settings.get("maxmemory-policy").unwrap_or_default();
        if policy == "noeviction" || self.primary.engine().known(View::follows) {
            return false;
        }
        let (totals, now) = (self.primary.totals(), self.primary.engine().now_ms());
        policy.starts_with("allkeys") || (0..totals.databases()).any(|db| totals.keyspace_info(db, now).expires > 0)
    }
}
