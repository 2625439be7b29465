//! Finds tenants in the catalog, and checks a new or changed record against the rest of the catalog.
//!
//! A request makes these checks again within `change_catalog`, because another request may have changed the catalog
//! since the first time.

use quorate_raft::{Catalog, Group, GroupId};
use quorate_shard::catalog::{DEFAULT_TENANT, MAX_TENANTS, TenantRecord};

use crate::api::extension::OptionsExtension;
use crate::api::{ApiError, TenantOptions};
use crate::errors::rejected;
use crate::hosts::Hosts;

/// A tenant in the catalog.
pub(super) struct CatalogTenant {
    pub(super) primary: GroupId,
    pub(super) record: TenantRecord,
}

/// The error for a name that no tenant has.
pub fn no_such_tenant(name: &str) -> ApiError {
    let hint = "nothing was changed: 'quorate tenant list' shows the tenants";
    ApiError::new(404, "no_such_tenant", format!("there is no tenant {name:.80?}"), hint)
}

/// Finds any tenant by its name.
pub(super) fn find_tenant(catalog: &Catalog, meta: GroupId, name: &str) -> Result<CatalogTenant, ApiError> {
    if name == DEFAULT_TENANT {
        return Ok(CatalogTenant { primary: meta, record: TenantRecord::of_default(catalog) });
    }
    find_created_tenant(catalog, name)
}

/// Finds a tenant for a request that does not apply to `default`.
pub(super) fn find_created_tenant(catalog: &Catalog, name: &str) -> Result<CatalogTenant, ApiError> {
    if name == DEFAULT_TENANT {
        let message =
            "the tenant 'default' cannot be deleted, and has no quota, other limits, port, TLS or MIGRATE option";
        let hint = "nothing was changed: it uses the members' settings, such as maxmemory and port";
        return Err(ApiError::new(409, "refused", message, hint));
    }

    let is_named = |record: &TenantRecord| record.name == name && record.shard_of.is_none();
    match TenantRecord::all(catalog).into_iter().find(|(_, record)| is_named(record)) {
        Some((primary, record)) => Ok(CatalogTenant { primary, record }),
        None => Err(no_such_tenant(name)),
    }
}

/// Returns the record of a tenant that still has this primary group. A newer tenant of the same name has another.
pub(super) fn find_in_group(catalog: &Catalog, name: &str, primary: GroupId) -> Result<TenantRecord, ApiError> {
    let tenant = find_created_tenant(catalog, name)?;
    if tenant.primary == primary { Ok(tenant.record) } else { Err(no_such_tenant(name)) }
}

/// Checks the number of groups that the cluster would have with this new or changed tenant.
pub(super) fn check_group_count(catalog: &Catalog, tenant: &TenantRecord) -> Result<(), ApiError> {
    let records = TenantRecord::all(catalog).into_values().chain([TenantRecord::of_default(catalog)]);
    let other_tenants = records.filter(|other| other.shard_of.is_none() && other.name != tenant.name);
    let other_groups: usize = other_tenants.map(|other| wanted_groups(&other)).sum();

    if other_groups + wanted_groups(tenant) > MAX_TENANTS {
        let why = format!("a cluster can have at most {MAX_TENANTS} tenants and shards together");
        return Err(rejected(409, "too_many_tenants", why));
    }
    Ok(())
}

/// Returns the number of groups that a tenant needs besides the meta group. Shards count before they exist.
fn wanted_groups(tenant: &TenantRecord) -> usize {
    let primary_groups = usize::from(tenant.name != DEFAULT_TENANT);
    // A single shard is the primary group itself.
    let shard_groups = if tenant.sharding.wanted > 1 { tenant.sharding.wanted } else { 0 };
    primary_groups + shard_groups
}

/// Checks that the cluster has members for the replicas that a request asks for. Without that option, one member is
/// enough: the tenant gets its other replicas when members join.
pub(super) fn check_replicas(catalog: &Catalog, meta: &Group, options: &TenantOptions) -> Result<(), ApiError> {
    let copies = options.replicas.unwrap_or(1);
    let hosts = Hosts::of(catalog, meta, None);

    let why = if copies > hosts.for_copies {
        let which = if hosts.witnesses > 0 { "vote, are no witnesses," } else { "vote" };
        format!("{copies} replicas need as many members, but only {} {which} and are not drained", hosts.for_copies)
    } else if copies.is_multiple_of(2) && hosts.voters() == copies {
        format!("{copies} replicas need another member for their witness, but only {copies} vote and are not drained")
    } else {
        return Ok(());
    };
    Err(ApiError::new(409, "too_few_members", why, "nothing was changed: add members first"))
}

/// Checks that the cluster has members for the read replicas that a request asks for, besides those for the tenant's
/// voters.
pub(super) fn check_read_replicas(
    catalog: &Catalog,
    meta: &Group,
    tenant: &TenantRecord,
    options: &OptionsExtension,
) -> Result<(), ApiError> {
    let wanted = options.read_replicas.unwrap_or(0);
    let hosts = Hosts::of(catalog, meta, None);
    let copies = tenant.replicas.min(hosts.for_copies);
    let witness_takes_host = copies.is_multiple_of(2) && hosts.witnesses == 0 && copies < hosts.for_copies;
    let members = hosts.for_copies + hosts.learners;
    let spare = members - copies - usize::from(witness_takes_host);

    if wanted > spare {
        let why = format!(
            "each read replica needs a member without another replica of the shard, but only {spare} of the {members} \
             members that could hold one are free"
        );
        return Err(ApiError::new(409, "too_few_members", why, "nothing was changed: add members or learners first"));
    }
    Ok(())
}

/// Checks that no other tenant has the port of this one.
pub(super) fn check_unique_port(catalog: &Catalog, tenant: &TenantRecord) -> Result<(), ApiError> {
    if tenant.port == 0 {
        return Ok(());
    }

    let has_same_port = |other: &TenantRecord| other.port == tenant.port && other.name != tenant.name;
    match TenantRecord::all(catalog).into_values().find(has_same_port) {
        Some(other) => {
            Err(rejected(409, "bad_port", format!("the tenant {} has port {} already", other.name, tenant.port)))
        }
        None => Ok(()),
    }
}
