//! Sums up the cluster and finds the tenants in trouble, for `quorate status` and the dashboard.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_common::metrics::process::format_size;
use quorate_link::sites::SiteView;
use quorate_raft::ReplicaRole;
use quorate_shard::catalog::DEFAULT_TENANT;
use quorate_shard::member::Member;
use serde::{Deserialize, Serialize};

use crate::inventory::{OpenTenant, open_tenants};
use crate::repairs::DamagedReplica;
pub use crate::repairs::REPAIR_WARNING;
use crate::service::{AdminService, DISK_HANGS};
pub use crate::threads::SHARD_ADVICE;
use crate::trouble_code::TroubleCode;
use crate::witnesses::WitnessLog;
use quorate_cluster::api::extension::RolesView;
use quorate_cluster::api::{MembersView, ShardView, ShardsView, TenantView};

/// A tenant that cannot evict is in trouble above this percentage of its quota.
const NEAR_QUOTA_PERCENT: u64 = 90;
/// A tenant is in trouble above this percentage of its limit of local memory. From three quarters on, members reject
/// some requests.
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
    /// The kind of problem, such as `no_leader`. `docs/operations.md` lists all of them.
    pub code: String,
    /// The problem in words.
    pub message: String,
}

/// What the overview has gathered about the cluster.
pub(crate) struct Findings<'a> {
    pub(crate) tenants: &'a [TenantView],
    /// As the leader sees them, or else as this member does.
    pub(crate) members: &'a MembersView,
    /// `None` if the cluster has only `default`, or if no leader has answered.
    pub(crate) placement: Option<&'a ShardsView>,
    /// The roles in that placement.
    pub(crate) roles: RolesView,
    pub(crate) damaged: Vec<DamagedReplica>,
    pub(crate) disputed: Vec<DamagedReplica>,
    pub(crate) lost_writes: Vec<DamagedReplica>,
    pub(crate) witness_logs: Vec<WitnessLog>,
    pub(crate) used_memory: u64,
}

impl Findings<'_> {
    /// The problem that a replica has because of its member.
    fn member_trouble(&self, id: u64) -> Option<(TroubleCode, String)> {
        let member = self.members.members.iter().find(|member| member.id == id)?;
        match member.health.as_str() {
            "unreachable" | "lost data" | DISK_HANGS => Some(replica_down(id)),
            "disk full" => Some((TroubleCode::DiskFull, format!("the disk of member {id} is full"))),
            _ => None,
        }
    }

    /// The problems of a shard in the placement.
    fn shard_troubles(&self, shard: &ShardView) -> Vec<(TroubleCode, String)> {
        let mut found = Vec::new();
        // A new shard needs a moment to elect its first leader. No request needs it until it gets buckets.
        let is_needed = shard.buckets > 0 || shard.tenant == shard.tenant_name();
        match (shard.state.as_str(), &shard.why) {
            ("no leader", _) if is_needed => found.push(no_leader()),
            ("waiting", Some(why)) => found.push((TroubleCode::Placement, format!("a replica cannot move: {why}"))),
            _ => {}
        }

        for replica in &shard.replicas {
            match replica.state.as_str() {
                "down" => found.push(self.placed_replica_down(shard, replica.member)),
                "leaving" => {}
                // The placement asks only the voters, and only whether they respond.
                _ => found.extend(self.member_trouble(replica.member)),
            }
        }
        found.extend(self.lack_of_read_replicas(shard));
        found
    }

    /// Read replicas that have no member. Those that are down, or still copy the data, have one.
    fn lack_of_read_replicas(&self, shard: &ShardView) -> Option<(TroubleCode, String)> {
        let roles = self.roles.shards.iter().find(|roles| roles.group == shard.group)?;
        let placed = roles.replicas.iter().filter(|replica| replica.role == ReplicaRole::ReadReplica).count();
        let wanted = roles.read_replicas;

        let message = || format!("{placed} of {wanted} read replicas have a member: add one, or lower --read-replicas");
        (placed < wanted).then(|| (TroubleCode::ReadReplicas, message()))
    }

    fn placed_replica_down(&self, shard: &ShardView, member: u64) -> (TroubleCode, String) {
        match self.roles.role_of(shard.group, member) {
            ReplicaRole::ReadReplica if shard.tenant != DEFAULT_TENANT => {
                (TroubleCode::ReplicaDown, format!("the read replica on member {member} is down"))
            }
            ReplicaRole::Witness => (TroubleCode::ReplicaDown, format!("the witness on member {member} is down")),
            _ => replica_down(member),
        }
    }

    /// Like [`Self::shard_troubles`], for a tenant that no placement lists.
    fn unplaced_troubles(&self, tenant: &TenantView) -> Vec<(TroubleCode, String)> {
        let is_default = tenant.name == DEFAULT_TENANT;
        // A leader keeps its role for a while after it has lost its majority.
        let lacks_leader = tenant.state == "no leader" || is_default && self.members.lost_majority().is_some();

        let ids = self.members.members.iter().map(|member| member.id);
        let holders = ids.filter(|id| is_default || tenant.voters.contains(id));
        lacks_leader.then(no_leader).into_iter().chain(holders.filter_map(|id| self.member_trouble(id))).collect()
    }

    /// The problems with the leaders and the replicas of a tenant. `shards` is its part of the placement.
    fn replica_troubles(&self, tenant: &TenantView, shards: &[&ShardView]) -> Vec<TroubleView> {
        let view = |shard: Option<u64>, (code, message)| {
            TroubleView::of(tenant, shard.filter(|_| shards.len() > 1), code, message)
        };
        // The dashboard shows a tenant's first trouble, and these say more than that a copy is down.
        let mut found = Vec::new();
        for log in self.witness_logs.iter().filter(|log| log.tenant == tenant.name) {
            found.extend(log.trouble().map(|trouble| view(Some(log.shard), trouble)));
        }

        if shards.is_empty() {
            found.extend(self.unplaced_troubles(tenant).into_iter().map(|trouble| view(None, trouble)));
        }
        for shard in shards {
            found.extend(self.shard_troubles(shard).into_iter().map(|trouble| view(Some(shard.group), trouble)));
        }

        for DamagedReplica { shard, member, .. } in self.damaged.iter().filter(|one| one.tenant == tenant.name) {
            let message = format!("the replica on member {member} is damaged or unloaded");
            found.push(view(Some(*shard), (TroubleCode::ReplicaDamaged, message)));
        }

        let disputed = self.disputed.iter().filter(|one| one.tenant == tenant.name);
        for shard in BTreeSet::from_iter(disputed.map(|one| one.shard)) {
            let message = "its replicas have different data, and nothing shows which is right".to_owned();
            found.push(view(Some(shard), (TroubleCode::ReplicasDiffer, message)));
        }
        for replica in self.lost_writes.iter().filter(|one| one.tenant == tenant.name) {
            let message = format!("it has lost acknowledged writes, which member {} keeps in a file", replica.member);
            found.push(view(Some(replica.shard), (TroubleCode::WritesLost, message)));
        }
        found
    }
}

impl TroubleView {
    fn of(tenant: &TenantView, shard: Option<u64>, code: TroubleCode, message: String) -> Self {
        Self { tenant: tenant.name.clone(), shard, code: code.as_str().to_owned(), message }
    }
}

fn no_leader() -> (TroubleCode, String) {
    (TroubleCode::NoLeader, "no leader".to_owned())
}

fn replica_down(member: u64) -> (TroubleCode, String) {
    (TroubleCode::ReplicaDown, format!("the replica on member {member} is down"))
}

impl AdminService {
    pub(crate) fn summary(&self, member: &Member, findings: &Findings<'_>) -> ClusterView {
        let Findings { tenants, placement, used_memory, .. } = *findings;
        let open: BTreeMap<_, _> = open_tenants(member).into_iter().map(|tenant| (tenant.id(), tenant)).collect();
        let mut shards: BTreeMap<&str, Vec<&ShardView>> = BTreeMap::new();
        for shard in placement.iter().flat_map(|view| &view.shards) {
            shards.entry(shard.tenant_name()).or_default().push(shard);
        }

        let mut troubles = Vec::new();
        for tenant in tenants {
            let own = shards.get(tenant.name.as_str()).map_or(&[][..], Vec::as_slice);
            troubles.extend(findings.replica_troubles(tenant, own));
            let of_tenant = self.tenant_troubles(tenant, open.get(&tenant.group), placement);
            troubles.extend(of_tenant.into_iter().map(|(code, message)| TroubleView::of(tenant, None, code, message)));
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

    /// The problems of a tenant as a whole.
    fn tenant_troubles(
        &self,
        tenant: &TenantView,
        open: Option<&OpenTenant>,
        placement: Option<&ShardsView>,
    ) -> Vec<(TroubleCode, String)> {
        let mut found = Vec::new();
        if tenant.state == "no password" {
            found.push((TroubleCode::NoPassword, "no password: set one with 'quorate tenant set'".to_owned()));
        }
        if let Some(message) = placement.and_then(|placement| self.stuck_resharding(tenant, placement)) {
            found.push((TroubleCode::Resharding, message));
        }

        let used = tenant.stored_bytes.filter(|_| tenant.enforced).unwrap_or(tenant.used_memory);
        if let Some(quota) = tenant.maxmemory.filter(|quota| used > quota / 100 * NEAR_QUOTA_PERCENT)
            && open.is_some_and(|open| !open.can_evict())
        {
            let state = if used > quota { "over" } else { "near" };
            let used = format_size(used);
            let quota = format_size(quota);
            found.push((TroubleCode::Quota, format!("{state} its quota ({used} of {quota}), and cannot evict")));
        }
        if let Some((used, limit)) = tenant.local_bytes.zip(tenant.local_memory).filter(|_| tenant.enforced)
            && used > limit / 100 * NEAR_LOCAL_PERCENT
        {
            let used = format_size(used);
            let limit = format_size(limit);
            let message = format!("near its limit of local memory on a member ({used} of {limit})");
            found.push((TroubleCode::LocalMemory, message));
        }

        found.extend(crate::flash::troubles(tenant));
        found.extend(crate::indexes::pause_trouble(tenant).map(|message| (TroubleCode::IndexPaused, message)));
        found.extend(crate::indexes::limit_trouble(tenant).map(|message| (TroubleCode::IndexMemory, message)));
        found.extend(self.failing_link(&tenant.name).map(|message| (TroubleCode::Link, message)));
        found.extend(self.site_of(&tenant.name).iter().flat_map(crate::site::troubles));
        found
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
            // The reason may name a key, which the `viewer-token` must not see.
            "stopped" => Some("its link has stopped: 'quorate follow status' says why".to_owned()),
            "importing" => None,
            _ => (link.age_ms > LINK_SILENCE_MS)
                .then(|| format!("its link has received nothing for {} min", link.age_ms / 60_000)),
        }
    }
}
