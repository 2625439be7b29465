//! The leader's part in the restore of a tenant from a backup. The member that has the backup drives it
//! (`admin/src/http/tenants.rs`):
//!
//! 1. *Reserve* adds the tenant to the catalog, closed to clients. That member supplies its first state.
//! 2. *Import*, only for several shards, lets the resharder split the tenant while it is empty. Its keys follow.
//! 3. *Activate* opens the tenant to clients.
//!
//! The later steps name the tenant's primary group, so that they never affect a newer tenant of the same name.

use quorate_keyspace::encode_setting_unit;
use quorate_raft::{GroupId, MemberId};
use quorate_shard::catalog::{Importing, TenantRecord, update};
use serde_json::{Value, json};

use super::create::FirstState;
use super::records::{find_created_tenant, find_in_group, no_such_tenant};
use super::views::extend_view;
use crate::api::extension::OptionsExtension;
use crate::api::{ApiError, TenantOptions};
use crate::cluster::Cluster;

impl Cluster {
    /// Adds a tenant that `restorer` is going to restore.
    pub(super) async fn reserve_tenant(
        &self,
        name: &str,
        options: &TenantOptions,
        extension: &OptionsExtension,
        restorer: MemberId,
    ) -> Result<Value, ApiError> {
        let group = self.add_tenant(name, options, extension, FirstState::RestoredOn(restorer)).await?;
        Ok(json!({ "group": group }))
    }

    /// Records that a reserved tenant has its first state, and may be split now.
    pub(super) async fn begin_import(
        &self,
        name: &str,
        group: GroupId,
        importing: Importing,
    ) -> Result<Value, ApiError> {
        self.change_catalog(|catalog, _| {
            let record = find_in_group(catalog, name, group)?;
            if record.restoring_on.is_none() {
                return Err(no_such_tenant(name));
            }
            Ok(update(catalog, group, &TenantRecord { importing: Some(importing), ..record }))
        })
        .await?;

        // Clients cannot use the tenant yet, so the members only have to open it.
        self.until_members_follow_catalog().await?;
        let catalog = self.meta()?.group().catalog();
        let record = find_created_tenant(&catalog, name)?.record;
        Ok(json!({ "tenant": extend_view(&catalog, self.tenant_view(group, record)) }))
    }

    /// Opens a restored tenant to clients.
    pub(super) async fn activate_tenant(&self, name: &str, group: GroupId) -> Result<Value, ApiError> {
        self.write_deferred_settings(name, group).await?;

        self.change_catalog(|catalog, _| {
            let record = find_in_group(catalog, name, group)?;
            Ok(update(catalog, group, &TenantRecord { restoring_on: None, importing: None, ..record }))
        })
        .await?;

        Ok(json!(self.describe_change(name).await?))
    }

    /// Gives a restored tenant the settings that it could not have during its import.
    async fn write_deferred_settings(&self, name: &str, group: GroupId) -> Result<(), ApiError> {
        let meta = self.meta()?.group();
        meta.read_index().await?;

        let tenant = find_created_tenant(&meta.catalog(), name)?;
        let Some(importing) = tenant.record.importing.filter(|_| tenant.primary == group) else { return Ok(()) };

        for (setting, value) in importing.settings {
            let router = self.router_of(name).ok_or_else(ApiError::loading)?;
            let written = router.change_metadata(encode_setting_unit(&setting, value)).await;
            written.map_err(|error| ApiError::new(503, "unavailable", error.to_string(), "try again"))?;
        }
        Ok(())
    }
}
