//! Describes tenants to operators, from the catalog and from what this member has opened. The admin service adds the
//! figures of other members, such as those of flash and of search indexes.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_keyspace::View;
use quorate_raft::{Catalog, GroupId, MemberId};
use quorate_shard::catalog::{DEFAULT_TENANT, RecordExtension, TenantRecord};
use quorate_shard::member::Member;
use quorate_shard::shard::executor::Executor;
use quorate_shard::tenant::{Router, Tenant};
use serde::Serialize;

use super::records::{CatalogTenant, find_tenant};
use crate::api::extension::{ExtendedTenantView, ViewExtension};
use crate::api::{ApiError, TenantView};
use crate::cluster::Cluster;

/// The response to a request that has created or changed a tenant.
#[derive(Serialize)]
pub(super) struct ChangeResponse {
    tenant: ExtendedTenantView,
    /// The password of a new tenant, if the cluster has generated it.
    password: Option<String>,
    warning: Option<String>,
}

impl ChangeResponse {
    pub(super) fn with_password(self, password: Option<String>) -> Self {
        Self { password, ..self }
    }

    /// Appends a warning to the one that the response may have.
    pub(super) fn with_warning(self, further: Option<String>) -> Self {
        let warning = match (self.warning, further) {
            (Some(first), Some(second)) => Some(format!("{first}; {second}")),
            (first, second) => first.or(second),
        };
        Self { warning, ..self }
    }
}

impl Cluster {
    /// All tenants as this member sees them, `default` first.
    pub fn tenants(&self) -> Vec<TenantView> {
        self.views_where(|record, _| record.shard_of.is_none())
    }

    /// Like [`Self::tenants`], but also lists each shard that is not primary, as if it were a tenant. Omits the shards
    /// of deleted tenants.
    pub fn tenants_and_shards(&self) -> Vec<TenantView> {
        self.views_where(|record, all| record.shard_of.is_none_or(|primary| all.contains_key(&primary)))
    }

    /// Adds the further fields to the views of tenants.
    #[doc(hidden)]
    pub fn extend_views(&self, views: Vec<TenantView>) -> Vec<ExtendedTenantView> {
        let catalog = self.member.meta().map(|meta| meta.group().catalog()).unwrap_or_default();
        views.into_iter().map(|view| extend_view(&catalog, view)).collect()
    }

    /// `is_listed` gets one record, and all records by their groups.
    fn views_where(&self, is_listed: fn(&TenantRecord, &BTreeMap<GroupId, TenantRecord>) -> bool) -> Vec<TenantView> {
        let Some(meta) = self.member.meta().map(|meta| meta.group()) else { return Vec::new() };
        let catalog = meta.catalog();
        let mut all = TenantRecord::all(&catalog);
        all.insert(meta.id(), TenantRecord::of_default(&catalog));

        let mut listed: Vec<_> = all.iter().filter(|(_, record)| is_listed(record, &all)).collect();
        listed.sort_by_key(|(group, record)| (**group != meta.id(), &record.name));
        listed.into_iter().map(|(group, record)| self.tenant_view(*group, record.clone())).collect()
    }

    /// Waits until clients of all members see a change of this tenant, and returns the response to that change.
    pub(super) async fn describe_change(&self, name: &str) -> Result<ChangeResponse, ApiError> {
        self.until_members_follow_tenant(name).await?;

        let meta = self.meta()?.group();
        let catalog = meta.catalog();
        let CatalogTenant { primary, record } = find_tenant(&catalog, meta.id(), name)?;
        let warning = self.quota_warning(&record).await;
        let tenant = extend_view(&catalog, self.tenant_view(primary, record));
        Ok(ChangeResponse { tenant, password: None, warning })
    }

    /// Returns the view of a tenant, or of a shard as if it were one.
    pub(super) fn tenant_view(&self, group: GroupId, record: TenantRecord) -> TenantView {
        let open = OpenGroup::find(&self.member, group, &record);
        let open = open.as_ref();
        let leader = open.and_then(OpenGroup::leader);
        let whole_tenant = open.and_then(OpenGroup::whole_tenant);
        let router = open.and_then(OpenGroup::router);

        let data_groups = open.map(OpenGroup::data_groups).unwrap_or_default();
        let total = |figure: fn(&View) -> u64| data_groups.iter().map(|group| group.engine().known(figure)).sum();
        // `default` has no accounts of its own, because the member's limits apply to it.
        let accounts = whole_tenant.filter(|tenant| !tenant.controls_member()).map(|tenant| &tenant.metrics);
        let is_on_every_member = record.name == DEFAULT_TENANT && record.sharding.wanted <= 1;

        TenantView {
            group,
            state: state_of(&record, open, leader).to_owned(),
            leader,
            replicas: (!is_on_every_member).then_some(record.replicas),
            voters: open.map(|open| open.executor.group().settled_voters()).unwrap_or_default(),
            keys: total(View::keys),
            shards: record.sharding.wanted,
            colocate: router.map(|router| router.colocation().rules().to_vec()).unwrap_or_default(),
            used_memory: total(View::data_bytes),
            maxmemory: unless_zero(record.maxmemory),
            maxmemory_policy: open.and_then(|open| open.tenant.settings.get("maxmemory-policy")).unwrap_or_default(),
            stored_bytes: accounts.map(|metrics| metrics.stored_bytes()),
            local_bytes: accounts.map(|metrics| metrics.local_bytes()),
            local_memory: record.local_limit(),
            change_log_bytes: record.change_log_limit(),
            max_requests: unless_zero(record.max_requests),
            max_write_bytes: unless_zero(record.max_write_bytes),
            enforced: record.enforced,
            rebalance: record.rebalance,
            ram: whole_tenant.and_then(|tenant| unless_zero(tenant.flash_ram())),
            flash: None,
            index_memory: record.index_limit(),
            index_bytes: whole_tenant.map_or(0, |tenant| tenant.metrics.index_bytes()),
            index_can_evict: false,
            indexes: Vec::new(),
            port: (record.port != 0).then_some(record.port),
            tls: record.tls,
            allow_migrate: record.allow_migrate,
            name: record.name,
        }
    }
}

pub(super) fn extend_view(catalog: &Catalog, base: TenantView) -> ExtendedTenantView {
    let RecordExtension { read_replicas, appendfsync, .. } = RecordExtension::of(catalog, base.group);
    ExtendedTenantView { base, extension: ViewExtension { read_replicas, appendfsync } }
}

/// A group of the catalog that this member has opened.
struct OpenGroup {
    /// The tenant to which the group belongs.
    tenant: Arc<Tenant>,
    executor: Arc<Executor>,
    is_primary: bool,
}

impl OpenGroup {
    fn find(member: &Member, group: GroupId, record: &TenantRecord) -> Option<Self> {
        // The name may still lead to the shard of a deleted tenant.
        let (tenant, shard) = member.tenants.shard(&record.name).filter(|(_, shard)| shard.id() == group)?;
        Some(Self { tenant, executor: shard.executor().clone(), is_primary: record.shard_of.is_none() })
    }

    fn leader(&self) -> Option<MemberId> {
        self.executor.group().leader().map(|(id, _)| id)
    }

    /// The view of a primary group describes the whole tenant. That of another shard describes only the shard.
    fn whole_tenant(&self) -> Option<&Tenant> {
        self.is_primary.then_some(&*self.tenant)
    }

    fn router(&self) -> Option<&Router> {
        self.whole_tenant()?.router()
    }

    /// Returns the groups whose keys the view counts.
    fn data_groups(&self) -> Vec<Arc<Executor>> {
        self.router().map_or_else(|| vec![self.executor.clone()], Router::groups)
    }
}

/// Returns the value of [`TenantView::state`].
fn state_of(record: &TenantRecord, open: Option<&OpenGroup>, leader: Option<MemberId>) -> &'static str {
    if record.restoring_on.is_some() {
        return "restoring";
    }
    let Some(open) = open else { return "loading" };

    if let Some(tenant) = open.whole_tenant() {
        // A tenant gets its first user with its password. So its creation was interrupted, or is still running.
        let lacks_users = record.name != DEFAULT_TENANT && tenant.users.version() == 0;
        if leader.is_some() && lacks_users {
            return "no password";
        }
        if tenant.ready().is_none() {
            return "loading";
        }
    }

    let has_shard_without_leader = open.router().and_then(Router::routes).is_some_and(|routes| !routes.have_leaders());
    if leader.is_none() || has_shard_without_leader { "no leader" } else { "ok" }
}

/// A record has 0 where a view has null.
fn unless_zero(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
}
