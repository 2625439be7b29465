//! One member's access to the catalog, to its own replicas and to the other members.
//!
//! The other modules add their methods to [`Cluster`]. All changes of the catalog go through
//! [`Cluster::change_catalog`].

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_keyspace::Level;
use quorate_raft::{Catalog, CatalogChange, ChangeError, GroupId, MemberId, services};
use quorate_shard::catalog::TenantRecord;
use quorate_shard::member::Member;
use quorate_shard::shard::executor::Executor;
use quorate_shard::tenant::{Router, Tenant};
use serde_json::Value;
use tokio::time::timeout;

use crate::api::{ApiError, Request};
use crate::peers::{decode_answer, encode_request};
use crate::sightings::Sightings;

/// How long the leader waits for a tenant's primary group to start, and to reach a feature level.
const START_TIMEOUT: Duration = Duration::from_secs(12);

/// The name to pass to `until_followed` in order to wait for the catalog alone. No tenant has it.
pub(crate) const NO_TENANT: &str = "";

/// The cluster as one member sees it. Only the leader of the meta group can change it.
pub struct Cluster {
    /// This member.
    pub member: Arc<Member>,
    pub(crate) sightings: Mutex<Sightings>,
}

/// A tenant whose primary group accepts changes.
pub(crate) struct StartedTenant {
    pub(crate) tenant: Arc<Tenant>,
    pub(crate) router: Router,
}

impl StartedTenant {
    /// Waits until this member has applied the writes that it has sent to the primary group.
    pub(crate) async fn until_own_writes_applied(&self) {
        let primary = self.router.primary();
        primary.until_applied(primary.acknowledged()).await;
    }
}

impl Cluster {
    /// The member need not be open yet.
    pub fn new(member: Arc<Member>) -> Self {
        Self { member, sightings: Mutex::default() }
    }

    /// The meta group.
    ///
    /// # Errors
    /// Until this member has loaded its replica.
    pub fn meta(&self) -> Result<&Arc<Executor>, ApiError> {
        self.member.meta().filter(|meta| meta.group().replica_number().is_some()).ok_or_else(ApiError::loading)
    }

    /// The cluster's feature level, or the error for a member that does not know it yet.
    #[doc(hidden)]
    pub fn level(&self) -> Result<Level, ApiError> {
        let engine = self.meta()?.engine();
        if engine.is_level_known() { Ok(engine.level()) } else { Err(ApiError::loading()) }
    }

    /// Returns whether the cluster has a voter or a learner with this id.
    pub(crate) fn has_member(&self, id: MemberId) -> Result<bool, ApiError> {
        Ok(self.meta()?.group().members().iter().any(|(member, ..)| *member == id))
    }

    /// Returns the router of a tenant that this member has opened, even if clients cannot use it yet.
    pub(crate) fn router_of(&self, name: &str) -> Option<Router> {
        self.member.tenants.get(name)?.router().cloned()
    }

    /// Returns this member's executor for a group. Fails with `busy` unless the member has opened that group.
    pub(crate) fn executor_of(&self, group: GroupId) -> Result<Arc<Executor>, ApiError> {
        let meta = self.meta()?.group();
        let record = record_of(&meta.catalog(), meta.id(), group).ok_or(ChangeError::Busy)?;

        // The name may still lead to the shard of a deleted tenant.
        match self.member.tenants.shard(&record.name) {
            Some((_, shard)) if shard.id() == group => Ok(shard.executor().clone()),
            _ => Err(ChangeError::Busy.into()),
        }
    }

    /// Waits until this member has opened a tenant, and the tenant's primary group has reached a feature level. A new
    /// group reaches the cluster's level only with its first entries. Returns `None` after a timeout, or if there is no
    /// such tenant.
    pub(crate) async fn until_started(&self, name: &str, level: Level) -> Result<Option<StartedTenant>, ApiError> {
        let version = self.meta()?.group().catalog().version;

        let started = async {
            self.member.tenants.until_followed(version, NO_TENANT).await;
            let tenant = self.member.tenants.get(name)?;
            let router = tenant.router()?.clone();
            router.primary().engine().progress().until(|| router.level() >= level).await;
            Some(StartedTenant { tenant, router })
        };
        Ok(timeout(START_TIMEOUT, started).await.ok().flatten())
    }

    /// Sends a request to another member, which answers it itself.
    pub(crate) async fn ask(&self, to: MemberId, request: &Request, timeout: Duration) -> Result<Value, ApiError> {
        let meta = self.meta()?;
        let service = meta.group().service(services::ADMIN);
        let body = encode_request(request)?;

        let never_cancelled = std::future::pending();
        let answer = meta.node().call_unless(to, service, body, timeout, never_cancelled).await?;
        decode_answer(&answer.concat())
    }

    /// Computes a change from the latest catalog and the voters, and commits it. Returns the catalog before it. No
    /// member is added or removed meanwhile.
    pub(crate) async fn change_catalog(
        &self,
        decide: impl FnOnce(&Catalog, Vec<MemberId>) -> Result<CatalogChange, ApiError>,
    ) -> Result<Catalog, ApiError> {
        let group = self.meta()?.group();
        // After the read barrier, this member's catalog has every committed change.
        group.read_index().await?;
        let _membership_guard = group.keep_members().await?;

        let catalog = group.catalog();
        let change = decide(&catalog, group.voters())?;

        match group.change_catalog(catalog.version, change).await {
            Ok(()) => Ok(catalog),
            Err(ChangeError::Unknown(why)) => {
                Err(ApiError::new(504, "unknown_outcome", why, "the change may have taken effect: list the tenants"))
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the record of a group, which may be the meta group.
pub(crate) fn record_of(catalog: &Catalog, meta: GroupId, group: GroupId) -> Option<TenantRecord> {
    if group == meta {
        Some(TenantRecord::of_default(catalog))
    } else {
        catalog.records.get(&group).map(|record| TenantRecord::decode(record))
    }
}
