//! Opens a shard that is new in the catalog, and with a primary shard also its tenant.
//!
//! A tenant's primary group has a lower id than its other shards, so it opens before them.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use quorate_common::config::Id;
use quorate_frontend::session::Shared;
use quorate_raft::{ClientAddress, Group, GroupId};
use quorate_shard::Task;
use quorate_shard::catalog::TenantRecord;
use quorate_shard::tenant::Tenant;

use super::open_tenant::OpenTenant;
use super::{ListedShard, Tenants};
use crate::node::layout::tenant_dir;
use crate::node::services::{self, OpeningTenant, ShardLocation, StartedShard};

impl Tenants<'_> {
    /// Opens a shard, still without a replica.
    pub(super) fn open(&mut self, id: GroupId, record: &TenantRecord) -> anyhow::Result<()> {
        #[cfg(not(madsim))]
        crate::node::open_files::allow_tenants();

        let dir = tenant_dir(&self.replicas.member.settings.dir(), id);
        let disk = self.replicas.environment.disk();
        disk.create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;

        let mut started = match record.shard_of {
            Some(primary) => self.open_further_shard(primary, ShardLocation { id, name: &record.name, dir: &dir })?,
            None => self.open_tenant(id, record, &dir)?,
        };
        started.tasks.push(self.report_failure(started.served.shard.group().clone(), record.name.clone()));

        self.shards.insert(id, ListedShard::new(started, record.clone()));
        Ok(())
    }

    /// Opens a tenant, and returns its primary shard.
    fn open_tenant(&mut self, id: GroupId, record: &TenantRecord, dir: &Path) -> anyhow::Result<StartedShard> {
        let environment = self.replicas.environment;
        let tenant = self.replicas.member.add_tenant(id, record.clone());
        tenant.settings.assign(Id::Dir, &dir.to_string_lossy());

        let sessions = Shared::new(tenant.clone());
        let opening = OpeningTenant::begin(environment, sessions.clone(), id)?;
        let mut started = opening.finish(environment, self.replicas.node(), self.register_group(id, &tenant));
        self.tenants.insert(id, OpenTenant::new(sessions));

        environment.tenant_up(&tenant);
        started.tasks.push(Task::start(async move { tenant.member().tenants.until_usable(&tenant).await }));
        Ok(started)
    }

    /// Opens another shard of the tenant with this primary group.
    fn open_further_shard(&self, primary: GroupId, location: ShardLocation<'_>) -> anyhow::Result<StartedShard> {
        let sessions = &self.tenants.get(&primary).context("its tenant is not open")?.sessions;
        let register_group = || self.register_group(location.id, sessions.tenant());
        services::open_shard(self.replicas.environment, sessions, self.replicas.node(), location, register_group)
    }

    /// Makes a shard's Raft group known to this member's node.
    fn register_group(&self, id: GroupId, tenant: &Arc<Tenant>) -> Group {
        self.replicas.node().dependent_group(id, self.replicas.meta.group(), client_address(tenant))
    }

    /// Starts the task that stops the member if this group fails.
    fn report_failure(&self, group: Group, name: String) -> Task<()> {
        let failure_sender = self.failure_sender.clone();
        Task::start(async move {
            let reason = group.failed().await;
            // If the channel is full, another failure stops the member already.
            let _ = failure_sender.try_send(format!("tenant {name}: {reason}"));
        })
    }
}

/// Returns the function that finds the address at which a member serves a tenant. It has the host of the member's
/// client address, and the tenant's own port, or else the port that all tenants share.
fn client_address(tenant: &Arc<Tenant>) -> ClientAddress {
    // The tenant owns the group that keeps this function.
    let tenant = Arc::downgrade(tenant);
    Arc::new(move |member, shared_address| {
        let own_port = tenant.upgrade().and_then(|tenant| tenant.member().port_of(&tenant, member));
        match (own_port, shared_address.rsplit_once(':')) {
            (Some(port), Some((host, _shared_port))) => format!("{host}:{port}"),
            _ => shared_address.to_owned(),
        }
    })
}
