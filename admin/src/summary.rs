//! Sums up the cluster and finds the tenants in trouble, for `quorate status` and the dashboard.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_common::metrics::process::format_size;
use quorate_link::sites::SiteView;
use quorate_shard::member::Member;
use serde::{Deserialize, Serialize};

use crate::inventory::open_tenants;
pub use crate::repairs::REPAIR_WARNING;
use crate::service::AdminService;
pub use crate::threads::SHARD_ADVICE;
use quorate_cluster::api::{ShardView, ShardsView, TenantView};

/// A tenant that cannot evict is in trouble above this percentage of its quota.
const NEAR_QUOTA_PERCENT: u64 = 90;
/// A tenant is in trouble above this percentage of its limit of local memory. From three quarters on, members reject some requests.
const NEAR_LOCAL_PERCENT: u64 = 70;
/// A step of a resharding may take this long, and as long again for each GB of the tenant's data.
const STEP_TIME: Duration = Duration::from_secs(60);
/// A link is in trouble if it has applied nothing for this long. An idle source sends a PING every 10 s.
const LINK_SILENCE_MS: u64 = 60_000;

/// The whole cluster in figures.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterView {
    /// The number of tenants, including `default`.
    pub tenants: usize,
    /// The number of shards that they have, or are getting.
    pub shards: usize,
    /// The keys of all tenants.
    pub keys: u64,
    /// The estimated size of their data. Each key counts once, however many replicas it has.
    pub data_bytes: u64,
    /// The memory that the responding members have allocated together.
    pub used_memory: u64,
    /// The number of shards whose replicas are moving to other members.
    pub moving_shards: usize,
    /// The problems that need an operator.
    pub troubles: Vec<TroubleView>,
}

/// One problem of one tenant.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TroubleView {
    /// The tenant's name.
    pub tenant: String,
    /// The shard that has the problem, if the tenant has several.
    pub shard: Option<u64>,
    /// `no_leader`, `no_password`, `replica_down`, `placement`, `resharding`, `quota`, `local_memory`, `flash_ram`,
    /// `flash_disk`, `index_paused`, `index_memory`, `link`, `site` or `tombstones`.
    pub code: String,
    /// The problem in words.
    pub message: String,
}

/// The problems of one shard, each with its code.
fn shard_troubles(shard: &ShardView) -> Vec<(&'static str, String)> {
    let mut found = Vec::new();
    // A new shard needs a moment to elect its first leader. No request needs it until it gets buckets.
    let is_needed = shard.buckets > 0 || shard.tenant == shard.tenant_name();
    match (shard.state.as_str(), &shard.why) {
        ("no leader", _) if is_needed => found.push(("no_leader", "no leader".to_owned())),
        ("waiting", Some(why)) => found.push(("placement", format!("a replica cannot move: {why}"))),
        _ => {}
    }
    for replica in shard.replicas.iter().filter(|replica| replica.state == "down") {
        found.push(("replica_down", format!("the replica on member {} is down", replica.member)));
    }
    found
}

impl AdminService {
    /// `placement` is `None` if the cluster has only `default`, or no leader.
    pub(crate) fn summary(
        &self,
        member: &Member,
        tenants: &[TenantView],
        placement: Option<&ShardsView>,
        used_memory: u64,
    ) -> ClusterView {
        let open: BTreeMap<_, _> = open_tenants(member).into_iter().map(|tenant| (tenant.id(), tenant)).collect();
        let mut shards: BTreeMap<&str, Vec<&ShardView>> = BTreeMap::new();
        for shard in placement.iter().flat_map(|view| &view.shards) {
            shards.entry(shard.tenant_name()).or_default().push(shard);
        }
        let mut troubles = Vec::new();
        for tenant in tenants {
            let (name, own) = (&tenant.name, shards.get(tenant.name.as_str()).map_or(&[][..], Vec::as_slice));
            let mut add = |shard, code: &str, message| {
                troubles.push(TroubleView { tenant: name.clone(), shard, code: code.to_owned(), message });
            };
            for shard in own {
                for (code, message) in shard_troubles(shard) {
                    add(Some(shard.group).filter(|_| own.len() > 1), code, message);
                }
            }
            match tenant.state.as_str() {
                "no leader" if own.is_empty() => add(None, "no_leader", "no leader".to_owned()),
                "no password" => add(None, "no_password", "no password: set one with 'quorate tenant set'".to_owned()),
                _ => {}
            }
            if let Some(message) = placement.and_then(|placement| self.stuck_resharding(tenant, placement)) {
                add(None, "resharding", message);
            }
            let used = tenant.stored_bytes.filter(|_| tenant.enforced).unwrap_or(tenant.used_memory);
            if let Some(quota) = tenant.maxmemory.filter(|quota| used > quota / 100 * NEAR_QUOTA_PERCENT)
                && open.get(&tenant.group).is_some_and(|open| !open.can_evict())
            {
                let state = if used > quota { "over" } else { "near" };
                let (used, quota) = (format_size(used), format_size(quota));
                add(None, "quota", format!("{state} its quota ({used} of {quota}), and cannot evict"));
            }
            if let Some((used, limit)) = tenant.local_bytes.zip(tenant.local_memory).filter(|_| tenant.enforced)
                && used > limit / 100 * NEAR_LOCAL_PERCENT
            {
                let (used, limit) = (format_size(used), format_size(limit));
                add(None, "local_memory", format!("near its limit of local memory on a member ({used} of {limit})"));
            }
            for (code, message) in crate::flash::troubles(tenant) {
                add(None, code, message);
            }
            if let Some(message) = crate::indexes::pause_trouble(tenant) {
                add(None, "index_paused", message);
            }
            if let Some(message) = crate::indexes::limit_trouble(tenant) {
                add(None, "index_memory", message);
            }
            if let Some(message) = self.failing_link(name) {
                add(None, "link", message);
            }
            for (code, message) in self.site_of(name).iter().flat_map(crate::site::troubles) {
                add(None, code, message);
            }
        }
        ClusterView {
            tenants: tenants.len(),
            shards: tenants.iter().map(|tenant| tenant.shards.max(1)).sum(),
            keys: tenants.iter().map(|tenant| tenant.keys).sum(),
            data_bytes: tenants.iter().map(|tenant| tenant.used_memory).sum(),
            used_memory,
            moving_shards: shards.values().flatten().filter(|shard| shard.state == "moving").count(),
            troubles,
        }
    }

    fn stuck_resharding(&self, tenant: &TenantView, placement: &ShardsView) -> Option<String> {
        let state = &placement.resharding.iter().find(|view| view.tenant == tenant.name)?.state;
        let waited = self.activity.tenant_events.since_last_step(&tenant.name);
        let allowed = STEP_TIME.mul_f64(1.0 + tenant.used_memory as f64 / f64::from(1 << 30));
        (waited > allowed).then(|| format!("resharding has taken no step for {} min; {state}", waited.as_secs() / 60))
    }

    /// A tenant's site, as far as this member knows it.
    pub(crate) fn site_of(&self, tenant: &str) -> Option<SiteView> {
        self.find(tenant)?.links().ok()?.site_without_backlog()
    }

    fn failing_link(&self, tenant: &str) -> Option<String> {
        let link = self.find(tenant)?.links().ok()?.view()?;
        match link.state.as_str() {
            "stopped" => Some(format!("its link has stopped: {}", link.error.unwrap_or_default())),
            "importing" => None,
            _ => (link.age_ms > LINK_SILENCE_MS)
                .then(|| format!("its link has received nothing for {} min", link.age_ms / 60_000)),
        }
    }
}
