//! The registry of a member's tenants, and how far it matches the catalog.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};
use quorate_keyspace::View;
use quorate_raft::{Catalog, MemberId, Signal};
use tokio::sync::oneshot;

use crate::catalog::{DEFAULT_TENANT, TenantRecord};
use crate::shard::Shard;
use crate::shard::executor::Executor;
use crate::tenant::Tenant;

/// Receives the executor of a restored tenant, or the reason why there is none.
pub(crate) type Planted = oneshot::Sender<Result<Arc<Executor>, String>>;

/// The tenants that are open on this member, `default` included. The node owns them.
#[derive(Default)]
pub struct Tenants {
    open: RwLock<BTreeMap<String, Weak<Tenant>>>,
    /// The version of the catalog that they match, and what has failed.
    followed: Mutex<Option<(u64, Vec<String>)>>,
    changed: Signal,
    seeds: Mutex<BTreeMap<String, Option<(View, Planted)>>>,
}

/// A state that waits for the tenant that it restores. Dropping this withdraws it.
pub struct Seed<'a> {
    tenants: &'a Tenants,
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

impl Tenants {
    pub(super) fn insert(&self, tenant: &Arc<Tenant>) {
        self.open.write().insert(tenant.name().to_owned(), Arc::downgrade(tenant));
    }

    /// Removes a tenant that was deleted.
    pub fn remove(&self, name: &str) {
        self.open.write().remove(name);
    }

    /// Finds a tenant.
    pub fn get(&self, name: &str) -> Option<Arc<Tenant>> {
        self.open.read().get(name)?.upgrade()
    }

    /// All tenants: `default`, and then the others in the order of their names.
    pub fn all(&self) -> Vec<Arc<Tenant>> {
        let mut all: Vec<_> = self.open.read().values().filter_map(Weak::upgrade).collect();
        all.sort_by_key(|tenant| tenant.name() != DEFAULT_TENANT);
        all
    }

    /// Finds a shard by the name of its record: `shop` for the primary shard of that tenant, and `shop:7` for its
    /// shard 7.
    pub fn shard(&self, name: &str) -> Option<(Arc<Tenant>, Arc<Shard>)> {
        let (tenant, id) = name.split_once(':').map_or((name, None), |(tenant, id)| (tenant, Some(id)));
        let tenant = self.get(tenant)?;
        let shard = match id {
            Some(id) => tenant.shard(id.parse().ok()?),
            None => tenant.shard(tenant.router()?.primary().group().id()),
        };
        Some((tenant, shard?))
    }

    /// The version of the catalog that the open tenants match.
    pub fn followed(&self) -> u64 {
        self.followed.lock().as_ref().map_or(0, |(version, _)| *version)
    }

    /// Records that, and what has failed.
    pub fn set_followed(&self, version: u64, problems: Vec<String>) {
        *self.followed.lock() = Some((version, problems));
        self.changed.notify();
    }

    /// Why tenants or their replicas could not be opened.
    pub fn problems(&self) -> Vec<String> {
        self.followed.lock().as_ref().map(|(_, problems)| problems.clone()).unwrap_or_default()
    }

    /// Whether all tenants and shards of this catalog are open.
    pub(super) fn match_all_of(&self, catalog: &Catalog) -> bool {
        self.followed
            .lock()
            .as_ref()
            .is_some_and(|(version, problems)| *version == catalog.version && problems.is_empty())
    }

    /// Waits until the open tenants match this version of the catalog, and clients can use the named one if it exists.
    pub async fn until_followed(&self, version: u64, name: &str) {
        let is_ready = || self.get(name).is_none_or(|tenant| tenant.ready().is_some());
        self.changed.until(|| self.followed() >= version && is_ready()).await;
    }

    /// Makes a tenant ready once this member has its users, and no restore is in progress.
    pub async fn until_usable(&self, tenant: &Tenant) {
        tenant.users.changed.until(|| tenant.users.version() > 0).await;
        self.changed.until(|| tenant.record().restoring_on.is_none()).await;
        tenant.set_ready();
        self.changed.notify();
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
    pub fn take_seed(&self, tenant: &TenantRecord, me: MemberId) -> Option<(View, Planted)> {
        self.seeds.lock().get_mut(&tenant.name).filter(|_| tenant.restoring_on == Some(me))?.take()
    }
}
