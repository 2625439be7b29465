//! Changes the options of a tenant, or deletes it.
//!
//! A change is checked before its first write, so that a refusal changes nothing. Then it writes the colocation rules,
//! the catalog record, the password and the eviction policy, and the RAM, in that order.

use quorate_raft::{Catalog, CatalogChange, Group, GroupId, MemberId};
use quorate_shard::catalog::RecordExtension;
use serde_json::{Value, json};

use super::options::{apply_extension, apply_options, suit_default};
use super::records::{
    CatalogTenant, check_group_count, check_read_replicas, check_replicas, check_unique_port, find_created_tenant,
    find_tenant, no_such_tenant,
};
use crate::api::extension::OptionsExtension;
use crate::api::{ApiError, TenantOptions};
use crate::cluster::Cluster;

impl Cluster {
    pub(super) async fn set_tenant(
        &self,
        name: &str,
        options: &TenantOptions,
        extension: &OptionsExtension,
    ) -> Result<Value, ApiError> {
        let split_warning = self.check_change(name, options, extension).await?;

        // The rules come before the catalog, because they cannot change once buckets move.
        if let Some(rules) = &options.colocate {
            self.set_colocation_rules(name, rules).await?;
        }
        self.update_record(name, options, extension).await?;
        self.configure(name, options).await?;
        if let Some(ram) = options.ram {
            self.set_ram(name, ram).await?;
        }

        let response = self.describe_change(name).await?;
        Ok(json!(response.with_warning(split_warning)))
    }

    /// With `group`, deletes the tenant only if it still has that primary group. The placer deletes its other shards
    /// later.
    pub(super) async fn delete_tenant(&self, name: &str, group: Option<GroupId>) -> Result<Value, ApiError> {
        self.change_catalog(|catalog, _| {
            let primary = find_created_tenant(catalog, name)?.primary;
            if group.is_some_and(|group| group != primary) {
                return Err(no_such_tenant(name));
            }
            Ok(CatalogChange::Delete(primary))
        })
        .await?;
        tracing::warn!(tenant = name, "tenant deleted on request");

        self.until_members_follow_tenant(name).await?;
        Ok(json!({ "deleted": name }))
    }

    /// Checks all options of a change. Returns a warning if the change splits a tenant whose pipelines will suffer.
    async fn check_change(
        &self,
        name: &str,
        options: &TenantOptions,
        extension: &OptionsExtension,
    ) -> Result<Option<String>, ApiError> {
        let meta = self.meta()?.group();
        meta.read_index().await?;

        let CatalogTenant { primary, record: before } = find_for_change(&meta.catalog(), meta.id(), name, options)?;
        let after = apply_options(before.clone(), options)?;
        self.check_ram(name, options, after.sharding.wanted).await?;

        let is_first_split = before.sharding.wanted == 1 && after.sharding.wanted > 1;
        let warning = if is_first_split { self.check_split(primary, name, options).await? } else { None };

        let is_merge = after.sharding.wanted < before.sharding.wanted;
        if is_merge && options.force != Some(true) {
            self.check_merge(primary, &after).await?;
        }

        if after.port != before.port || after.tls != before.tls {
            self.check_port(&after, Some(before.port)).await?;
        }

        // The change of the catalog makes checks of its own, so try it without committing it.
        record_change(&meta.catalog(), meta, name, options, extension)?;
        Ok(warning)
    }

    /// Writes the options that belong to the tenant's catalog record.
    async fn update_record(
        &self,
        name: &str,
        options: &TenantOptions,
        extension: &OptionsExtension,
    ) -> Result<(), ApiError> {
        // The catalog has no rules. A needless write to it could fail while the members are still busy with the moved
        // keys.
        let has_rules = options.colocate.is_some();
        let other_options = TenantOptions { colocate: None, ..options.clone() };
        if has_rules && other_options == TenantOptions::default() && *extension == OptionsExtension::default() {
            return Ok(());
        }

        let change = |catalog: &Catalog, _: Vec<MemberId>| {
            record_change(catalog, self.meta()?.group(), name, options, extension)
        };
        match self.change_catalog(change).await {
            Ok(_) => Ok(()),
            Err(error) if has_rules => {
                let hint = "the colocation rules were set, but the other options may not be: repeat the request";
                Err(ApiError { hint: hint.to_owned(), ..error })
            }
            Err(error) => Err(error),
        }
    }
}

/// Finds the tenant that a change applies to. Fails for `default` with an option that it cannot have.
fn find_for_change(
    catalog: &Catalog,
    meta: GroupId,
    name: &str,
    options: &TenantOptions,
) -> Result<CatalogTenant, ApiError> {
    if suit_default(options) { find_tenant(catalog, meta, name) } else { find_created_tenant(catalog, name) }
}

/// Returns the change of the catalog that sets these options of a tenant.
fn record_change(
    catalog: &Catalog,
    meta: &Group,
    name: &str,
    options: &TenantOptions,
    extension: &OptionsExtension,
) -> Result<CatalogChange, ApiError> {
    check_replicas(catalog, meta, options)?;
    let CatalogTenant { primary, record } = find_for_change(catalog, meta.id(), name, options)?;
    let mut record = apply_options(record, options)?;
    let extended = apply_extension(RecordExtension::of(catalog, primary), extension)?;
    check_read_replicas(catalog, meta, &record, extension)?;
    if primary == meta.id() && extended.appendfsync.own().is_some() {
        let message = "the tenant 'default' has no appendfsync of its own";
        let hint = "nothing was changed: it uses the members' setting, which CONFIG SET appendfsync changes";
        return Err(ApiError::new(409, "refused", message, hint));
    }

    // When balancing ends, the present owners become the plan, so that the buckets stay where they are.
    if options.rebalance == Some(false) && !record.plan.is_empty() {
        record.plan = record.sharding.as_plan(primary).unwrap_or(record.plan);
    }

    check_group_count(catalog, &record)?;
    check_unique_port(catalog, &record)?;
    Ok(CatalogChange::Update(primary, extended.encode_with(&record)))
}
