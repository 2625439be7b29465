//! Checks the options of a request by themselves and against the cluster's feature level, and applies them to a
//! tenant's record.

use quorate_keyspace::colocation::check_rules;
use quorate_keyspace::eviction::POLICIES;
use quorate_keyspace::{Level, level};
use quorate_shard::catalog::{MAX_READ_REPLICAS, MAX_SHARDS, RecordExtension, Sharding, TenantRecord};

use crate::api::extension::OptionsExtension;
use crate::api::{ApiError, TenantOptions, TenantRequest};
use crate::cluster::Cluster;
use crate::errors::rejected;

/// Maximum length of a password.
const MAX_PASSWORD_BYTES: usize = 4096;
/// Minimum limit of local memory. A lower one would keep all clients out.
const MIN_LOCAL_BYTES: u64 = 1 << 20;
/// Minimum limit of a change log: two of its segment files.
const MIN_CHANGE_LOG_BYTES: u64 = 8 << 20;
/// Minimum limit of search indexes. A lower one has probably lost its unit.
const MIN_INDEX_BYTES: u64 = 1 << 20;
/// Minimum cap on written bytes. A lower one has probably lost its unit.
const MIN_WRITE_BYTES: u64 = 1 << 10;

impl Cluster {
    /// Checks that all members support tenants. Call this before a request goes to the leader too, because an older one
    /// would not understand it.
    pub fn supports_tenants(&self) -> Result<(), ApiError> {
        if self.level()? < level::TENANTS {
            return Err(ApiError::too_old("not all members run a version that supports tenants"));
        }
        Ok(())
    }

    /// Like [`Cluster::supports_tenants`], for a request with options that an older leader would not understand.
    pub fn supports_options_in(&self, request: &TenantRequest) -> Result<(), ApiError> {
        use TenantRequest::{Create, Reserve, Set};
        let (Create { options, .. } | Set { options, .. } | Reserve { options, .. }) = request else { return Ok(()) };

        if options.colocate.is_some() {
            self.require_level(level::COLOCATION, "colocation rules")?;
        }
        if options.enforce.is_some() || options.local_memory.is_some() {
            self.require_level(level::ENFORCED_LIMITS, "enforcement and a limit of local memory")?;
        }
        if options.rebalance.is_some() {
            self.require_level(level::REBALANCING, "shards that are balanced by size")?;
        }
        if options.ram.is_some() {
            self.require_level(level::FLASH, "tenants with flash")?;
        }
        if options.has_resource_limits() {
            self.require_level(level::RESOURCE_LIMITS, "rate caps and a limit of the change log")?;
        }
        if matches!(options.replicas, Some(2 | 4)) {
            self.require_level(level::REPLICA_ROLES, "2 or 4 replicas with a witness")?;
        }
        if options.index_memory.is_some() {
            self.require_level(level::SEARCH, "limits of index memory")?;
        }
        Ok(())
    }

    /// Like [`Cluster::supports_options_in`], for the further options.
    #[doc(hidden)]
    pub fn supports_extension(&self, extension: &OptionsExtension) -> Result<(), ApiError> {
        if extension.read_replicas.is_some() {
            self.require_level(level::REPLICA_ROLES, "read replicas")?;
        }
        if extension.appendfsync.is_some() {
            self.require_level(level::SYNC_MARKS, "tenants with their own appendfsync")?;
        }
        Ok(())
    }

    /// `features` is the plural subject of the error message.
    fn require_level(&self, needed: Level, features: &str) -> Result<(), ApiError> {
        if self.level()? < needed {
            return Err(ApiError::too_old(format!(
                "{features} need version {} on all members",
                level::required_version(needed)
            )));
        }
        Ok(())
    }
}

/// Returns whether `default` can have these options. Its limits and its port come from the members' settings.
pub(super) fn suit_default(options: &TenantOptions) -> bool {
    let has_limit = options.maxmemory.is_some()
        || options.local_memory.is_some()
        || options.enforce.is_some()
        || options.index_memory.is_some()
        || options.has_resource_limits();
    let has_network_option = options.port.is_some() || options.tls.is_some() || options.allow_migrate.is_some();
    !has_limit && !has_network_option
}

/// Returns the record with the options, unless one of them is invalid.
pub(super) fn apply_options(tenant: TenantRecord, options: &TenantOptions) -> Result<TenantRecord, ApiError> {
    check_values(options).map_err(|why| rejected(400, "bad_request", why))?;

    // A plan is for one number of shards.
    let shards = options.shards.unwrap_or(tenant.sharding.wanted);
    let plan = if shards == tenant.sharding.wanted { tenant.plan } else { Vec::new() };

    Ok(TenantRecord {
        plan,
        rebalance: options.rebalance.unwrap_or(tenant.rebalance),
        sharding: Sharding { wanted: shards, ..tenant.sharding },
        replicas: options.replicas.unwrap_or(tenant.replicas),
        maxmemory: options.maxmemory.unwrap_or(tenant.maxmemory),
        local_memory: options.local_memory.or(tenant.local_memory).filter(|bytes| *bytes > 0),
        enforced: options.enforce.unwrap_or(tenant.enforced),
        change_log_bytes: options.change_log_bytes.or(tenant.change_log_bytes),
        index_memory: options.index_memory.unwrap_or(tenant.index_memory),
        max_requests: options.max_requests.unwrap_or(tenant.max_requests),
        max_write_bytes: options.max_write_bytes.unwrap_or(tenant.max_write_bytes),
        port: options.port.unwrap_or(tenant.port),
        tls: options.tls.unwrap_or(tenant.tls),
        allow_migrate: options.allow_migrate.unwrap_or(tenant.allow_migrate),
        ..tenant
    })
}

/// Like [`apply_options`], for the further options.
pub(super) fn apply_extension(
    tenant: RecordExtension,
    options: &OptionsExtension,
) -> Result<RecordExtension, ApiError> {
    if options.read_replicas.is_some_and(|count| count > MAX_READ_REPLICAS) {
        return Err(rejected(400, "bad_request", format!("a tenant has 0 to {MAX_READ_REPLICAS} read replicas")));
    }

    Ok(RecordExtension {
        read_replicas: options.read_replicas.unwrap_or(tenant.read_replicas),
        appendfsync: options.appendfsync.unwrap_or(tenant.appendfsync),
        ..tenant
    })
}

/// Checks each option that is present.
fn check_values(options: &TenantOptions) -> Result<(), String> {
    if options.maxmemory_policy.as_ref().is_some_and(|policy| !POLICIES.contains(&policy.as_str())) {
        return Err(format!("the eviction policy must be one of {}", POLICIES.join(", ")));
    }
    if options.password.as_ref().is_some_and(|password| !(1..=MAX_PASSWORD_BYTES).contains(&password.len())) {
        return Err(format!("the password must have 1 to {MAX_PASSWORD_BYTES} bytes"));
    }

    check_limits(options).map_err(str::to_owned)?;

    if options.replicas.is_some_and(|replicas| !(2..=5).contains(&replicas)) {
        return Err("a tenant has 2 to 5 replicas; with fewer, the loss of one disk would lose data".to_owned());
    }
    if options.shards.is_some_and(|shards| !(1..=MAX_SHARDS).contains(&shards)) {
        return Err(format!("a tenant has 1 to {MAX_SHARDS} shards"));
    }
    check_rules(options.colocate.as_deref().unwrap_or_default())
}

fn check_limits(options: &TenantOptions) -> Result<(), &'static str> {
    // Settings hold signed numbers.
    let is_too_large = |bytes: Option<u64>| bytes.is_some_and(|bytes| i64::try_from(bytes).is_err());
    if is_too_large(options.maxmemory) {
        return Err("maxmemory is too large");
    }
    if is_too_large(options.ram) {
        return Err("ram is too large");
    }

    // 0 is valid for each of these limits: it selects the default.
    let is_below = |bytes: Option<u64>, least: u64| bytes.is_some_and(|bytes| bytes > 0 && bytes < least);
    if is_below(options.local_memory, MIN_LOCAL_BYTES) {
        return Err("the limit of local memory must be at least 1mb, or 0 for the default");
    }
    if is_below(options.change_log_bytes, MIN_CHANGE_LOG_BYTES) {
        return Err("the limit of the change log must be at least 8mb, or 0 for the default");
    }
    if is_below(options.index_memory, MIN_INDEX_BYTES) {
        return Err("the limit of index memory must be at least 1mb, or 0 for the quota");
    }
    if is_below(options.max_write_bytes, MIN_WRITE_BYTES) {
        return Err("the cap on written bytes must be at least 1kb, or 0 for none");
    }
    Ok(())
}
