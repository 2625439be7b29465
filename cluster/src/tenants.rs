//! Creates, changes, lists and deletes tenants. The leader of the meta group changes the catalog, and each member then
//! opens or closes them (`src/node/tenants.rs`).

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use quorate_common::acl::digest;
use quorate_common::config::Settings;
use quorate_common::metrics::cross_slot::{BLOCKING_COMMAND, LARGE_COPY, PIPELINE};
use quorate_keyspace::colocation::check_rules;
use quorate_keyspace::eviction::POLICIES;
use quorate_keyspace::{View, encode_setting_unit, level};
use quorate_raft::{Catalog, CatalogChange, ChangeError, GroupId, MemberId};
use quorate_shard::catalog::{DEFAULT_TENANT, Importing, MAX_SHARDS, MAX_TENANTS, Sharding, TenantRecord, check_name};
use quorate_shard::member::Member;
use quorate_shard::shard::executor::ExecError;
use quorate_shard::tenant::Router;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::api::{ApiError, Request, TenantOptions, TenantRequest, TenantView};
use crate::cluster::Cluster;
use crate::flash::check_least;
use crate::placer::Placer;
use crate::shards::Survey;

/// How long the leader waits for a new tenant's first entries.
const START_TIMEOUT: Duration = Duration::from_secs(12);
/// How long it waits for another member to follow a change. One that takes longer follows later.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum length of a password.
const PASSWORD_BYTES: usize = 4096;
/// Minimum limit of local memory. A lower one would keep all clients out.
const MIN_LOCAL_BYTES: u64 = 1 << 20;
/// Minimum limit of a change log: two of its segment files.
const MIN_CHANGE_LOG_BYTES: u64 = 8 << 20;
/// Minimum limit of search indexes. A lower one has probably lost its unit.
const MIN_INDEX_BYTES: u64 = 1 << 20;
/// Minimum cap on written bytes. A lower one has probably lost its unit.
const MIN_WRITE_BYTES: u64 = 1 << 10;

const UPGRADE_HINT: &str = "nothing was changed: upgrade all members, and check that all of them run";

fn refused(status: u16, code: &str, message: String) -> ApiError {
    ApiError::new(status, code, message, "nothing was changed")
}

/// The error for a name that no tenant has.
pub fn no_such_tenant(name: &str) -> ApiError {
    let hint = "nothing was changed: 'quorate tenant list' shows the tenants";
    ApiError::new(404, "no_such_tenant", format!("there is no tenant {name:.80?}"), hint)
}

fn find(catalog: &Catalog, name: &str) -> Result<(GroupId, TenantRecord), ApiError> {
    if name == DEFAULT_TENANT {
        let message =
            "the tenant 'default' cannot be deleted, and has no quota, other limits, port, TLS or MIGRATE option";
        let hint = "nothing was changed: it uses the members' settings, such as maxmemory and port";
        return Err(ApiError::new(409, "refused", message, hint));
    }
    let is_named = |tenant: &TenantRecord| tenant.name == name && tenant.shard_of.is_none();
    TenantRecord::all(catalog).into_iter().find(|(_, tenant)| is_named(tenant)).ok_or_else(|| no_such_tenant(name))
}

/// Finds the tenant that a change with these options applies to. `default` has a record only for its shards.
fn find_for(
    catalog: &Catalog,
    meta: GroupId,
    name: &str,
    options: &TenantOptions,
) -> Result<(GroupId, TenantRecord), ApiError> {
    let TenantOptions { maxmemory, local_memory, enforce, port, tls, allow_migrate, .. } = *options;
    let limits = (maxmemory, local_memory, enforce, options.index_memory, options.resource_limits());
    let only_for_others = (limits, port, tls, allow_migrate);
    match name == DEFAULT_TENANT && only_for_others == Default::default() {
        true => Ok((meta, TenantRecord::of_default(catalog))),
        false => find(catalog, name),
    }
}

/// Checks the number of groups that the cluster would have with this new or changed tenant. Shards count before they
/// exist.
fn check_groups(catalog: &Catalog, tenant: &TenantRecord) -> Result<(), ApiError> {
    let groups = |tenant: &TenantRecord| {
        let shards = Some(tenant.sharding.wanted).filter(|shards| *shards > 1).unwrap_or(0);
        usize::from(tenant.name != DEFAULT_TENANT) + shards
    };
    let all = TenantRecord::all(catalog).into_values().chain([TenantRecord::of_default(catalog)]);
    let others: usize =
        all.filter(|one| one.shard_of.is_none() && one.name != tenant.name).map(|one| groups(&one)).sum();
    if others + groups(tenant) > MAX_TENANTS {
        let why = format!("a cluster can have at most {MAX_TENANTS} tenants and shards together");
        return Err(refused(409, "too_many_tenants", why));
    }
    Ok(())
}

/// Returns the record with the options, unless one of them is invalid.
fn amend(tenant: TenantRecord, options: &TenantOptions) -> Result<TenantRecord, ApiError> {
    let invalid = |why: String| Err(refused(400, "bad_request", why));
    if options.maxmemory_policy.as_ref().is_some_and(|policy| !POLICIES.contains(&policy.as_str())) {
        return invalid(format!("the eviction policy must be one of {}", POLICIES.join(", ")));
    }
    if options.password.as_ref().is_some_and(|password| !(1..=PASSWORD_BYTES).contains(&password.len())) {
        return invalid(format!("the password must have 1 to {PASSWORD_BYTES} bytes"));
    }
    if options.maxmemory.is_some_and(|bytes| i64::try_from(bytes).is_err()) {
        return invalid("maxmemory is too large".to_owned());
    }
    if options.ram.is_some_and(|bytes| i64::try_from(bytes).is_err()) {
        return invalid("ram is too large".to_owned());
    }
    if options.local_memory.is_some_and(|bytes| (1..MIN_LOCAL_BYTES).contains(&bytes)) {
        return invalid("the limit of local memory must be at least 1mb, or 0 for the default".to_owned());
    }
    if options.change_log_bytes.is_some_and(|bytes| (1..MIN_CHANGE_LOG_BYTES).contains(&bytes)) {
        return invalid("the limit of the change log must be at least 8mb, or 0 for the default".to_owned());
    }
    if options.index_memory.is_some_and(|bytes| (1..MIN_INDEX_BYTES).contains(&bytes)) {
        return invalid("the limit of index memory must be at least 1mb, or 0 for the quota".to_owned());
    }
    if options.max_write_bytes.is_some_and(|bytes| (1..MIN_WRITE_BYTES).contains(&bytes)) {
        return invalid("the cap on written bytes must be at least 1kb, or 0 for none".to_owned());
    }
    if options.replicas.is_some_and(|replicas| ![3, 5].contains(&replicas)) {
        return invalid("a tenant has 3 or 5 replicas".to_owned());
    }
    if options.shards.is_some_and(|shards| !(1..=MAX_SHARDS).contains(&shards)) {
        return invalid(format!("a tenant has 1 to {MAX_SHARDS} shards"));
    }
    check_rules(options.colocate.as_deref().unwrap_or_default()).map_err(|why| refused(400, "bad_request", why))?;
    let keeps_shards = options.shards.is_none_or(|shards| shards == tenant.sharding.wanted);
    Ok(TenantRecord {
        plan: if keeps_shards { tenant.plan } else { Vec::new() },
        rebalance: options.rebalance.unwrap_or(tenant.rebalance),
        sharding: Sharding { wanted: options.shards.unwrap_or(tenant.sharding.wanted), ..tenant.sharding },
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

/// Checks that the cluster has members for the replicas that a request asks for.
fn check_replicas(options: &TenantOptions, catalog: &Catalog, voters: &[MemberId]) -> Result<(), ApiError> {
    let hosts = catalog.hosts(voters).len();
    let Some(replicas) = Some(options.replicas.unwrap_or(1)).filter(|replicas| *replicas > hosts) else {
        return Ok(());
    };
    let why = format!("{replicas} replicas need as many members, but only {hosts} vote and are not drained");
    Err(ApiError::new(409, "too_few_members", why, "nothing was changed: add members first"))
}

/// The change of the catalog that sets these options of a tenant.
fn change_of(
    catalog: &Catalog,
    voters: &[MemberId],
    meta: GroupId,
    name: &str,
    options: &TenantOptions,
) -> Result<CatalogChange, ApiError> {
    check_replicas(options, catalog, voters)?;
    let (id, tenant) = find_for(catalog, meta, name, options)?;

    let mut tenant = amend(tenant, options)?;
    if options.rebalance == Some(false) && !tenant.plan.is_empty() {
        // The buckets stay where they are.
        tenant.plan = tenant.sharding.as_plan(id).unwrap_or(tenant.plan);
    }

    check_groups(catalog, &tenant)?;
    check_unique_port(catalog, &tenant)?;
    Ok(CatalogChange::Update(id, tenant.encode()))
}

/// Checks that this member could open a tenant's port. `is_new`: the tenant does not have that port yet.
async fn probe(settings: &Settings, tenant: &TenantRecord, is_new: bool) -> Result<(), String> {
    if tenant.tls && settings.tls_cert_file().is_none() {
        return Err("it has no 'tls-cert-file'".to_owned());
    }
    let port =
        tenant.port_with(settings.tenant_port_offset()).ok_or("its 'tenant-port-offset' leads to no valid port")?;
    for (host, is_optional) in settings.bind().into_iter().filter(|_| is_new) {
        match tokio::net::TcpListener::bind((host.as_str(), port)).await {
            Err(error) if !is_optional || error.kind() == std::io::ErrorKind::AddrInUse => {
                return Err(format!("it cannot listen on port {port} of {host}: {error}"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// The view of a tenant, or of a shard as if it were one.
fn view(member: &Member, id: GroupId, tenant: TenantRecord) -> TenantView {
    let (open, shard) = member.tenants.shard(&tenant.name).filter(|(_, shard)| shard.id() == id).unzip();
    let executor = shard.as_ref().map(|shard| shard.executor());
    let leader = executor.and_then(|executor| executor.group().leader()).map(|(id, _)| id);
    let whole = open.as_ref().filter(|_| tenant.shard_of.is_none());
    let router = whole.and_then(|whole| whole.router());
    let groups = router.map_or_else(|| executor.into_iter().cloned().collect(), Router::groups);
    let total = |of: fn(&View) -> u64| groups.iter().map(|group| group.engine().known(of)).sum();
    let has_shard_without_leader = router.and_then(Router::routes).is_some_and(|routes| !routes.have_leaders());
    let lacks_users = whole.is_some_and(|whole| tenant.name != DEFAULT_TENANT && whole.users.version() == 0);
    let accounts = whole.filter(|whole| !whole.controls_member()).map(|whole| &whole.metrics);
    let state = match () {
        () if tenant.restoring_on.is_some() => "restoring",
        // Its creation was interrupted, unless it is still running.
        () if leader.is_some() && lacks_users => "no password",
        () if executor.is_none() || whole.is_some_and(|whole| whole.ready().is_none()) => "loading",
        () if leader.is_none() || has_shard_without_leader => "no leader",
        () => "ok",
    };
    TenantView {
        group: id,
        state: state.to_owned(),
        leader,
        replicas: Some(tenant.replicas).filter(|_| tenant.name != DEFAULT_TENANT || tenant.sharding.wanted > 1),
        voters: executor.map(|executor| executor.group().settled_voters()).unwrap_or_default(),
        keys: total(View::keys),
        shards: tenant.sharding.wanted,
        colocate: router.map(|router| router.colocation().rules().to_vec()).unwrap_or_default(),
        used_memory: total(View::data_bytes),
        maxmemory: Some(tenant.maxmemory).filter(|bytes| *bytes > 0),
        stored_bytes: accounts.map(|metrics| metrics.stored_bytes()),
        local_bytes: accounts.map(|metrics| metrics.local_bytes()),
        local_memory: tenant.local_limit(),
        change_log_bytes: tenant.change_log_limit(),
        max_requests: Some(tenant.max_requests).filter(|cap| *cap > 0),
        max_write_bytes: Some(tenant.max_write_bytes).filter(|cap| *cap > 0),
        enforced: tenant.enforced,
        rebalance: tenant.rebalance,
        ram: whole.map(|whole| whole.flash_ram()).filter(|bytes| *bytes > 0),
        flash: None,
        index_memory: tenant.index_limit(),
        index_bytes: whole.map_or(0, |whole| whole.metrics.index_bytes()),
        index_can_evict: false,
        indexes: Vec::new(),
        maxmemory_policy: open.and_then(|open| open.settings.get("maxmemory-policy")).unwrap_or_default(),
        port: Some(tenant.port).filter(|port| *port != 0),
        tls: tenant.tls,
        allow_migrate: tenant.allow_migrate,
        name: tenant.name,
    }
}

impl Cluster {
    /// All tenants as this member sees them, `default` first.
    pub fn tenants(&self) -> Vec<TenantView> {
        self.list_where(|record, _| record.shard_of.is_none())
    }

    /// Like [`Self::tenants`], but also lists each shard that is not primary, as if it were a tenant. Omits the shards
    /// of deleted tenants.
    pub fn tenants_and_shards(&self) -> Vec<TenantView> {
        self.list_where(|record, all| record.shard_of.is_none_or(|primary| all.contains_key(&primary)))
    }

    fn list_where(&self, is_listed: fn(&TenantRecord, &BTreeMap<GroupId, TenantRecord>) -> bool) -> Vec<TenantView> {
        let Some(meta) = self.member.meta().map(|meta| meta.group()) else { return Vec::new() };
        let catalog = meta.catalog();
        let mut all = TenantRecord::all(&catalog);
        all.insert(meta.id(), TenantRecord::of_default(&catalog));
        let mut listed: Vec<_> = all.iter().filter(|(_, record)| is_listed(record, &all)).collect();
        listed.sort_by_key(|(id, record)| (**id != meta.id(), &record.name));
        listed.into_iter().map(|(id, record)| view(&self.member, *id, record.clone())).collect()
    }

    /// Call this before a request goes to the leader too, because an older one would not understand it.
    pub fn supports_tenants(&self) -> Result<(), ApiError> {
        let message = "not all members run a version that supports tenants";
        let too_old = || ApiError::new(409, "too_old", message, UPGRADE_HINT);
        (self.level()? >= level::TENANTS).then_some(()).ok_or_else(too_old)
    }

    /// Like [`Cluster::supports_tenants`], for a request with options that an older leader would not understand.
    pub fn supports_options_in(&self, request: &TenantRequest) -> Result<(), ApiError> {
        use TenantRequest::{Create, Reserve, Set};
        let (Create { options, .. } | Set { options, .. } | Reserve { options, .. }) = request else { return Ok(()) };
        let has_limits = options.enforce.is_some() || options.local_memory.is_some();
        for (is_used, needed, what) in [
            (options.colocate.is_some(), level::COLOCATION, "colocation rules"),
            (has_limits, level::ENFORCED_LIMITS, "enforcement and a limit of local memory"),
            (options.rebalance.is_some(), level::REBALANCING, "shards that are balanced by size"),
            (options.ram.is_some(), level::FLASH, "tenants with flash"),
            (options.resource_limits() != [None; 3], level::RESOURCE_LIMITS, "rate caps and a limit of the change log"),
            (options.index_memory.is_some(), level::SEARCH, "limits of index memory"),
        ] {
            if is_used && self.level()? < needed {
                let message = format!("{what} need version {} on all members", level::required_version(needed));
                return Err(ApiError::new(409, "too_old", message, UPGRADE_HINT));
            }
        }
        Ok(())
    }

    /// Answers a request on this member.
    pub async fn answer_tenants(&self, request: TenantRequest) -> Result<Value, ApiError> {
        self.meta()?;
        self.supports_options_in(&request)?;

        match request {
            // What operators ask for.
            TenantRequest::List => Ok(json!({ "tenants": self.tenants() })),
            TenantRequest::Create { name, options } => self.create_tenant(&name, options).await,
            TenantRequest::Set { name, options } => self.set_tenant(&name, &options).await,
            TenantRequest::Delete { name, group } => self.delete_tenant(&name, group).await,

            // The steps of a restore.
            TenantRequest::Reserve { name, options, member } => {
                Ok(json!({ "group": self.add_tenant(&name, &options, Some(member)).await? }))
            }
            TenantRequest::Import { name, group, importing } => self.begin_import(&name, group, importing).await,
            TenantRequest::Activate { group, name } => self.activate_tenant(&name, group).await,

            // What the leader asks each member.
            TenantRequest::Probe { tenant, is_new } => self.probe_port(&tenant, is_new).await,
            TenantRequest::CrossSlot { name } => Ok(self.recent_cross_slot_requests(&name)),
            TenantRequest::CheckRam { name, ram } => self.judge_ram(&name, ram),
            TenantRequest::Follow { version, name } => {
                let _ = timeout(FOLLOW_TIMEOUT, self.member.tenants.until_followed(version, &name)).await;
                Ok(Value::Null)
            }
            // The admin service answers this.
            TenantRequest::Activity { name } => Err(no_such_tenant(&name)),
        }
    }

    async fn create_tenant(&self, name: &str, options: TenantOptions) -> Result<Value, ApiError> {
        self.add_tenant(name, &options, None).await?;

        let generated = options.password.is_none().then(|| generate_password(&self.member));
        let options = TenantOptions { password: options.password.or(generated.clone()), ..options };
        self.configure(name, &options).await?;

        // A tenant with rules begins with one shard, and gets the others after its rules.
        if let Some(colocate) = options.colocate.clone() {
            let later = TenantOptions { colocate: Some(colocate), shards: options.shards, ..TenantOptions::default() };
            let hint = format!("the tenant exists: run 'quorate tenant set {name}' with these options, or delete it");
            self.set_tenant(name, &later).await.map_err(|error| ApiError { hint, ..error })?;
        }

        self.set_ram(name, &options).await?;
        self.report(name, generated).await
    }

    async fn set_tenant(&self, name: &str, options: &TenantOptions) -> Result<Value, ApiError> {
        let meta = self.meta()?.group();
        meta.read_index().await?;

        // Check all options first, so that a refusal changes nothing.
        let (primary, before) = find_for(&meta.catalog(), meta.id(), name, options)?;
        let wanted = amend(before.clone(), options)?;
        self.check_ram(name, options, wanted.sharding.wanted).await?;
        let is_split = wanted.sharding.wanted > 1 && before.sharding.wanted == 1;
        let warning = if is_split { self.check_split(primary, name, options).await? } else { None };
        if wanted.sharding.wanted < before.sharding.wanted && options.force != Some(true) {
            self.check_merge(primary, &wanted).await?;
        }
        if (wanted.port, wanted.tls) != (before.port, before.tls) {
            self.check_port(&wanted, wanted.port != before.port).await?;
        }
        let change = |catalog: &Catalog, voters: Vec<MemberId>| change_of(catalog, &voters, meta.id(), name, options);
        change(&meta.catalog(), meta.voters())?;

        // The rules come before the catalog, because they cannot change once buckets move.
        self.colocate(name, options).await?;

        // The catalog has no rules. A needless write to it could fail while the members are still busy with the moved
        // keys.
        let other_options = TenantOptions { colocate: None, ..options.clone() };
        let has_only_rules = options.colocate.is_some() && other_options == TenantOptions::default();
        if !has_only_rules && let Err(error) = self.change_catalog(change).await {
            let hint = "the colocation rules were set, but the other options may not be: repeat the request".to_owned();
            return Err(if options.colocate.is_some() { ApiError { hint, ..error } } else { error });
        }

        self.configure(name, options).await?;
        self.set_ram(name, options).await?;
        let mut report = self.report(name, None).await?;
        if let Some(warning) = warning {
            report["warning"] =
                json!(report["warning"].as_str().map_or(warning.clone(), |first| format!("{first}; {warning}")));
        }
        Ok(report)
    }

    /// With `group`, deletes the tenant only if it still has that primary group.
    async fn delete_tenant(&self, name: &str, group: Option<GroupId>) -> Result<Value, ApiError> {
        self.change_catalog(|catalog, _| match find(catalog, name)? {
            (id, _) if group.is_none_or(|group| group == id) => Ok(CatalogChange::Delete(id)),
            _ => Err(no_such_tenant(name)),
        })
        .await?;
        tracing::warn!(tenant = name, "tenant deleted on request");

        self.until_members_follow(name).await?;
        Ok(json!({ "deleted": name }))
    }

    async fn begin_import(&self, name: &str, group: GroupId, importing: Importing) -> Result<Value, ApiError> {
        self.change_catalog(|catalog, _| match find(catalog, name)? {
            (id, tenant) if id == group && tenant.restoring_on.is_some() => {
                Ok(CatalogChange::Update(id, TenantRecord { importing: Some(importing), ..tenant }.encode()))
            }
            _ => Err(no_such_tenant(name)),
        })
        .await?;

        self.until_members_follow("").await?;
        let (_, tenant) = find(&self.meta()?.group().catalog(), name)?;
        Ok(json!({ "tenant": view(&self.member, group, tenant) }))
    }

    /// Opens a restored tenant to clients.
    async fn activate_tenant(&self, name: &str, group: GroupId) -> Result<Value, ApiError> {
        self.end_import(name, group).await?;

        self.change_catalog(|catalog, _| match find(catalog, name)? {
            (id, tenant) if id == group => {
                Ok(CatalogChange::Update(id, TenantRecord { restoring_on: None, importing: None, ..tenant }.encode()))
            }
            _ => Err(no_such_tenant(name)),
        })
        .await?;
        self.report(name, None).await
    }

    async fn probe_port(&self, tenant: &TenantRecord, is_new: bool) -> Result<Value, ApiError> {
        let Err(why) = probe(&self.member.settings, tenant, is_new).await else { return Ok(Value::Null) };

        let message = format!("member {} cannot open the tenant's port: {why}", self.meta()?.group().member_id());
        let hint = "nothing was changed: choose another port; members on one machine need different values of \
                    'tenant-port-offset'";
        Err(ApiError::new(409, "bad_port", message, hint))
    }

    /// The number of this member's recent requests to a tenant that would fail with several shards, by kind.
    fn recent_cross_slot_requests(&self, name: &str) -> Value {
        let Some(tenant) = self.member.tenants.get(name) else { return Value::Null };
        let mut counts = tenant.metrics.cross_slot.recent(self.member.env.wall_ms());

        // The member may have counted these during an upgrade.
        if tenant.ready().is_some_and(|router| router.level() >= level::CROSS_SLOT_CALLS) {
            counts.remove(BLOCKING_COMMAND);
        }
        // An older leader would refuse the split for these.
        if tenant.ready().is_none_or(|router| router.level() < level::SHARED_UNITS) {
            counts.retain(|kind, _| kind != PIPELINE && !kind.starts_with(LARGE_COPY));
        }
        json!(counts)
    }

    /// Gives a restored tenant the settings that it could not have during its import.
    async fn end_import(&self, name: &str, group: GroupId) -> Result<(), ApiError> {
        let meta = self.meta()?.group();
        meta.read_index().await?;
        let (id, tenant) = find(&meta.catalog(), name)?;
        for (setting, value) in tenant.importing.filter(|_| id == group).unwrap_or_default().settings {
            let router = self.member.tenants.get(name).and_then(|tenant| tenant.router().cloned());
            let written =
                router.ok_or_else(ApiError::loading)?.change_metadata(encode_setting_unit(&setting, value)).await;
            written.map_err(|error| ApiError::new(503, "unavailable", error.to_string(), "try again"))?;
        }
        Ok(())
    }

    /// Adds a tenant to the catalog, and returns its group.
    async fn add_tenant(
        &self,
        name: &str,
        options: &TenantOptions,
        restoring_on: Option<MemberId>,
    ) -> Result<GroupId, ApiError> {
        let (member, meta) = (&self.member, self.meta()?);
        let check = |catalog: &Catalog, tenant: &TenantRecord| {
            let is_reserved = name == DEFAULT_TENANT || *member.settings.sentinel_master_name() == *name;
            if is_reserved || find(catalog, name).is_ok() {
                return Err(refused(409, "tenant_exists", format!("the name {name} is in use")));
            }
            check_groups(catalog, tenant)?;
            check_unique_port(catalog, tenant)
        };
        check_name(name).map_err(|why| refused(400, "bad_request", why))?;
        meta.group().read_index().await?;
        self.supports_tenants()?;
        // For a restored tenant, the member that has read the backup decides.
        let limits = if restoring_on.is_none() { self.new_tenant() } else { TenantRecord::default() };
        let new = TenantRecord { name: name.to_owned(), restoring_on, ..limits };
        let tenant = amend(TenantRecord { rebalance: meta.engine().level() >= level::REBALANCING, ..new }, options)?;
        check_least(name, options.ram.unwrap_or(0), tenant.sharding.wanted, 0)?;
        check(&meta.group().catalog(), &tenant)?;
        self.check_port(&tenant, true).await?;
        let Survey { mut hosts, shards, .. } = self.survey().await?;
        let before = self.change_catalog(|catalog, voters| {
            check(catalog, &tenant)?;
            check_replicas(options, catalog, &voters)?;
            hosts.retain(|id, _| voters.contains(id) && !catalog.draining.contains(id));
            if let Some(unfit) = restoring_on.filter(|id| !hosts.contains_key(id)) {
                let why = format!("member {unfit} is a learner or is drained: send the backup to another one");
                return Err(refused(409, "refused", why));
            }
            let mut founders = Placer::new(&hosts, &shards).place(tenant.replicas, restoring_on);
            let placement: Vec<_> = founders.iter().map(|id| (*id, 0)).collect();
            if placement.is_empty() {
                return Err(ChangeError::Busy.into());
            }
            founders.retain(|_| restoring_on.is_none());
            // Rules cannot change while buckets move, so the split follows them.
            let sharding = if options.colocate.is_some() { Sharding::default() } else { tenant.sharding.clone() };
            Ok(CatalogChange::Create(TenantRecord { founders, placement, sharding, ..tenant.clone() }.encode()))
        });
        let group = before.await?.next_id();
        tracing::info!(tenant = name, group, "tenant created on request");
        Ok(group)
    }

    /// The box lets a handler call this again.
    fn answer_tenants_here(&self, request: TenantRequest) -> BoxFuture<'_, Result<Value, ApiError>> {
        Box::pin(self.answer_tenants(request))
    }

    /// Asks each member that responds.
    pub(crate) async fn ask_members(&self, request: TenantRequest) -> Result<Vec<Result<Value, ApiError>>, ApiError> {
        let (group, sent) = (self.meta()?.group(), Request::Tenant(request.clone()));
        let ids = group.members().into_iter().map(|(id, ..)| id);
        let ids: Vec<_> = ids.filter(|id| *id == group.member_id() || group.connected_run(*id).is_some()).collect();
        let ask = |id: MemberId| -> BoxFuture<'_, Result<Value, ApiError>> {
            match id == group.member_id() {
                true => self.answer_tenants_here(request.clone()),
                false => Box::pin(self.ask(id, &sent, FOLLOW_TIMEOUT * 2)),
            }
        };
        Ok(join_all(ids.into_iter().map(ask).collect::<Vec<_>>()).await)
    }

    async fn check_port(&self, tenant: &TenantRecord, is_new: bool) -> Result<(), ApiError> {
        if tenant.port == 0 {
            return Ok(());
        }
        let group = self.meta()?.group();
        check_unique_port(&group.catalog(), tenant)?;
        let answers = self.ask_members(TenantRequest::Probe { tenant: tenant.clone(), is_new }).await?;
        answers.into_iter().filter_map(Result::err).find(|error| error.code == "bad_port").map_or(Ok(()), Err)
    }

    /// Waits until clients of all members see the catalog's latest change.
    pub(crate) async fn until_members_follow(&self, name: &str) -> Result<(), ApiError> {
        let version = self.meta()?.group().catalog().version;
        self.ask_members(TenantRequest::Follow { version, name: name.to_owned() }).await.map(drop)
    }

    /// Writes the options that belong to the tenant's own log.
    pub async fn configure(&self, name: &str, options: &TenantOptions) -> Result<(), ApiError> {
        if options.password.is_none() && options.maxmemory_policy.is_none() {
            return Ok(());
        }
        let (member, meta) = (&self.member, self.meta()?);
        let failed = |why: String| {
            let message =
                format!("the catalog has the tenant {name}, but its password or policy may not be set: {why}");
            let hint =
                format!("when it has a leader, run 'quorate tenant set {name}' with these options; or delete it");
            ApiError::new(504, "unknown_outcome", message, hint)
        };
        let started = async {
            member.tenants.until_followed(meta.group().catalog().version, "").await;
            let tenant = member.tenants.get(name)?;
            let router = tenant.router()?.clone();
            router.primary().engine().progress().until(|| router.level() >= level::TENANTS).await;
            Some((tenant, router))
        };
        let started = timeout(START_TIMEOUT, started).await.ok().flatten();
        let (tenant, router) = started.ok_or_else(|| failed("its group has not started".to_owned()))?;
        let write = async {
            if let Some(policy) = &options.maxmemory_policy {
                let value = tenant.settings.replicated_number("maxmemory-policy", policy).unwrap_or_default();
                router.change_metadata(encode_setting_unit("maxmemory-policy", value)).await?;
                router.primary().until_applied(router.primary().acknowledged()).await;
            }
            if let Some(password) = &options.password {
                router.reset_default_user_to(digest(password.as_bytes())).await?;
            }
            Ok::<(), ExecError>(())
        };
        write.await.map_err(|error| failed(error.to_string()))
    }

    async fn report(&self, name: &str, password: Option<String>) -> Result<Value, ApiError> {
        self.until_members_follow(name).await?;
        let (member, meta) = (&self.member, self.meta()?);
        let (id, tenant) = find_for(&meta.group().catalog(), meta.group().id(), name, &TenantOptions::default())?;
        let warning = self.quota_warning(&tenant).await;
        Ok(json!({ "tenant": view(member, id, tenant), "password": password, "warning": warning }))
    }
}

/// 192 random bits.
pub fn generate_password(member: &Member) -> String {
    (0..3).map(|_| format!("{:016x}", member.env.random())).collect()
}

fn check_unique_port(catalog: &Catalog, tenant: &TenantRecord) -> Result<(), ApiError> {
    let has_port = |other: &TenantRecord| tenant.port != 0 && other.port == tenant.port && other.name != tenant.name;
    match TenantRecord::all(catalog).into_values().find(has_port) {
        Some(other) => {
            Err(refused(409, "bad_port", format!("the tenant {} has port {} already", other.name, tenant.port)))
        }
        None => Ok(()),
    }
}
