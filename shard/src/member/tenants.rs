//! What the context of a tenant has in addition, and what that of `default` knows about the others.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_common::acl::Users;
use quorate_common::config::Id;
use quorate_keyspace::View;
use quorate_raft::{GroupId, MemberId, Signal};
use tokio::sync::oneshot;
use uuid::Uuid;

use super::{ProcessCx, ServerFacts};
use crate::executor::Executor;
use crate::tenants::{DEFAULT_TENANT, Registry, Tenant};

/// The part of a context that only tenants other than `default` have.
pub struct Tenancy {
    /// The tenant's name.
    pub name: String,
    /// The context of `default`.
    pub member: Arc<ProcessCx>,
    /// Set if the context is only that of a further shard of this tenant. It shares the tenant's settings, users and hub.
    pub shard_of: Option<Arc<ProcessCx>>,
    /// Adds the name to log lines.
    pub span: tracing::Span,
    record: Mutex<Tenant>,
}

impl Tenancy {
    /// The tenant's record in the catalog.
    pub fn record(&self) -> Tenant {
        self.record.lock().clone()
    }

    /// The tenant's own port on a member, if it has one.
    pub fn port_on(&self, id: MemberId) -> Option<u16> {
        if let Some(tenant) = &self.shard_of {
            return tenant.tenant.as_ref()?.port_on(id);
        }
        let member = &self.member;
        let is_own = id == member.facts().member;
        let offset = if is_own { member.settings.tenant_port_offset() } else { member.roster.tenant_port_offset(id) };
        self.record.lock().port_with(offset)
    }
}

/// Receives the executor of a restored tenant, or the reason why there is none.
type Planted = oneshot::Sender<Result<Arc<Executor>, String>>;

/// The tenants other than `default` on this member.
#[derive(Default)]
pub struct OtherTenants {
    /// Those that are open.
    pub open: Registry<ProcessCx>,
    /// The version of the catalog that they match, and what has failed.
    followed: Mutex<Option<(u64, Vec<String>)>>,
    changed: Signal,
    seeds: Mutex<BTreeMap<String, Option<(View, Planted)>>>,
}

/// A state that waits for the tenant that it restores. Dropping this withdraws it.
pub struct Seed<'a> {
    tenants: &'a OtherTenants,
    name: String,
    planted: oneshot::Receiver<Result<Arc<Executor>, String>>,
}

impl Seed<'_> {
    /// Waits until this member has opened the tenant with the state.
    ///
    /// # Errors
    /// Why it could not.
    pub async fn planted(&mut self) -> Result<Arc<Executor>, String> {
        (&mut self.planted).await.unwrap_or_else(|_| Err("this member stops".to_owned()))
    }
}

impl Drop for Seed<'_> {
    fn drop(&mut self) {
        self.tenants.seeds.lock().remove(&self.name);
    }
}

impl OtherTenants {
    /// The version of the catalog that the open tenants match.
    pub fn followed(&self) -> u64 {
        self.followed.lock().as_ref().map_or(0, |(version, _)| *version)
    }

    /// Records that, and what has failed.
    pub fn set_followed(&self, version: u64, problems: Vec<String>) {
        *self.followed.lock() = Some((version, problems));
        self.changed.notify();
    }

    pub(super) fn problems(&self) -> Vec<String> {
        self.followed.lock().as_ref().map(|(_, problems)| problems.clone()).unwrap_or_default()
    }

    /// Waits until the open tenants match this version of the catalog, and clients can use the named one if it exists.
    pub async fn until_followed(&self, version: u64, name: &str) {
        let is_ready = || self.open.get(name).is_none_or(|tenant| tenant.ready().is_some());
        self.changed.until(|| self.followed() >= version && is_ready()).await;
    }

    /// Keeps a state for a tenant that this member is about to restore. `None` if it restores that tenant already.
    pub fn offer_seed(&self, name: &str, state: View) -> Option<Seed<'_>> {
        let ((sender, planted), mut seeds) = (oneshot::channel(), self.seeds.lock());
        (!seeds.contains_key(name)).then(|| {
            seeds.insert(name.to_owned(), Some((state, sender)));
            Seed { tenants: self, name: name.to_owned(), planted }
        })
    }

    /// Takes the state of a tenant that the member `me` restores.
    pub fn take_seed(&self, tenant: &Tenant, me: MemberId) -> Option<(View, Planted)> {
        self.seeds.lock().get_mut(&tenant.name).filter(|_| tenant.restoring_on == Some(me))?.take()
    }
}

impl ProcessCx {
    /// The context of another tenant of this member. It is loading.
    pub fn for_tenant(self: &Arc<Self>, group: GroupId, record: Tenant) -> Arc<Self> {
        let (settings, name) = (self.settings.for_tenant(), record.name.clone());
        settings.assign(Id::SentinelMasterName, &name);
        let span = tracing::info_span!(parent: None, "tenant", name);
        let process = Arc::new(Self {
            tenant: Some(Tenancy {
                name,
                member: self.clone(),
                shard_of: None,
                span,
                record: Mutex::new(record.clone()),
            }),
            users: Arc::new(Users::of_tenant(settings.clone())),
            clock: self.clock.clone(),
            long_reads: Arc::new(self.long_reads.for_tenant()),
            ..Self::with_metrics(
                settings,
                self.env.clone(),
                self.tls.clone(),
                Arc::default(),
                self.metrics.for_tenant(),
            )
        });
        // Clients and links tell servers apart by the first digits of their ids.
        let (member, started) = (self.facts(), self.facts().started);
        let cluster = Uuid::parse_str(&member.group).unwrap_or_default().as_u128();
        process.identify(Uuid::from_u128(cluster ^ u128::from(group) << 96).to_string(), member.member);
        let (dir, executable) = (String::new(), String::new());
        let facts = ServerFacts { started, dir, executable, ..(*process.facts()).clone() };
        *process.facts.lock() = Arc::new(facts);
        process.set_record(record);
        process
    }

    /// The context of a further shard of this tenant. It has no clients, and lets operators treat the shard like a tenant.
    pub fn for_shard(self: &Arc<Self>, record: Tenant) -> Arc<Self> {
        let (name, member) = (record.name.clone(), self.tenant.as_ref().map_or(self, |tenant| &tenant.member).clone());
        let span = tracing::info_span!(parent: None, "tenant", name);
        let (settings, env) = (self.settings.clone(), self.env.clone());
        let process = Arc::new(Self {
            tenant: Some(Tenancy { name, member, shard_of: Some(self.clone()), span, record: Mutex::new(record) }),
            users: self.users.clone(),
            hub: self.hub.clone(),
            clock: self.clock.clone(),
            long_reads: self.long_reads.clone(),
            facts: Mutex::new(self.facts()),
            ..Self::with_metrics(settings, env, self.tls.clone(), Arc::default(), self.metrics.for_shard())
        });
        process.set_ready();
        process
    }

    /// The context of the tenant, if this is that of a further shard.
    pub fn shard_of(&self) -> Option<&Arc<Self>> {
        self.tenant.as_ref()?.shard_of.as_ref()
    }

    /// The name of this context's tenant.
    pub fn tenant_name(&self) -> &str {
        self.tenant.as_ref().map_or(DEFAULT_TENANT, |tenant| &tenant.name)
    }

    /// Applies a tenant's record.
    pub fn set_record(&self, record: Tenant) {
        let Some(tenant) = &self.tenant else { return };
        if tenant.shard_of.is_some() {
            return *tenant.record.lock() = record;
        }
        let shared = &tenant.member.settings;
        let port = record.port_with(shared.tenant_port_offset()).unwrap_or(shared.client_port());
        let address = shared.advertise_client();
        let address = address
            .rsplit_once(':')
            .filter(|_| record.port != 0)
            .map(|(host, _)| format!("{host}:{port}"))
            .unwrap_or(address);
        self.settings.assign(Id::Maxmemory, &record.maxmemory.to_string());
        self.settings.assign(Id::Port, &port.to_string());
        self.settings.assign(Id::AdvertiseClient, &address);
        let facts = ServerFacts { port, ..(*self.facts()).clone() };
        *self.facts.lock() = Arc::new(facts);
        *tenant.record.lock() = record;
    }

    /// Makes an open tenant ready once this member has its users, and no restore is in progress.
    pub async fn until_usable(self: Arc<Self>) {
        let Some(tenant) = self.tenant.as_ref().filter(|tenant| tenant.shard_of.is_none()) else { return };
        let tenants = &tenant.member.tenants;
        self.users.changed.until(|| self.users.version() > 0).await;
        tenants.changed.until(|| tenant.record().restoring_on.is_none()).await;
        self.set_ready();
        tenants.changed.notify();
    }

    /// Whether the cluster may have a tenant of this name, although this member does not serve it.
    pub fn may_have_tenant(&self, name: &str) -> bool {
        let Some(main) = self.ready().map(|router| router.main().group()) else { return true };
        let is_behind = || {
            let (catalog, followed) = (main.catalog(), self.tenants.followed.lock());
            followed.as_ref().is_none_or(|(version, problems)| *version != catalog.version || !problems.is_empty())
                && Tenant::all(&catalog).values().any(|tenant| tenant.name == name)
        };
        self.tenants.open.get(name).is_some() || is_behind()
    }
}
