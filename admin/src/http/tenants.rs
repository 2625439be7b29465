//! The routes below `/v1/tenants`.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use axum::body::{Body, BodyDataStream, Bytes};
use axum::extract::rejection::{BytesRejection, QueryRejection};
use axum::extract::{Extension, Path, Query, Request as HttpRequest, State};
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::Response;
use futures_util::StreamExt;
use quorate_common::memory::Pressure;
use quorate_common::metrics::Metrics;
use quorate_keyspace::acl::DEFAULT;
use quorate_keyspace::{Setting, View, level};
use quorate_raft::{Backoff, ReplicaRole};
use quorate_shard::backup::changes::{for_import, with_flash_ram, without_link};
use quorate_shard::backup::{self, load_tenants_in};
use quorate_shard::catalog::{DEFAULT_TENANT, Importing, TenantFsync, TenantRecord, check_name};
use quorate_shard::shard::executor::Executor;
use serde::Deserialize;
use serde_json::{Value, json};

use super::data::read_query;
use super::{App, Connection, answer, read_body, refuse};
use crate::service::AdminService;
use quorate_cluster::Cluster;
use quorate_cluster::api::extension::{ExtendedOptions, ExtendedRequest, OptionsExtension};
use quorate_cluster::api::{ApiError, Request, TenantOptions, TenantRequest};
use quorate_cluster::tenants::{generate_password, no_such_tenant};

/// How long a restore waits for the next bytes of the backup.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// How often it tries again to finish, while the cluster has no leader or is busy. The pauses add up to 30 seconds.
const ACTIVATIONS: u32 = 33;
/// Maximum size that a restore can announce, so that the placer's sums do not overflow.
const MAX_IMPORT_BYTES: u64 = 1 << 50;
/// How often a restore checks whether the other members have the data. It polls, because the answer also depends on
/// which members are connected.
const COPIED_EVERY: Duration = Duration::from_millis(50);

/// Lets a route of one group concern the tenant in its path.
pub(super) async fn select(
    State(app): State<App>,
    Path(name): Path<String>,
    mut request: HttpRequest,
    next: Next,
) -> Response {
    let service = match app.service.find(&name) {
        Some(service) => service,
        None if name == DEFAULT_TENANT => app.service.clone(),
        None => return refuse(not_found(&app.service, &name)),
    };
    request.extensions_mut().insert(App { service, is_one_tenant: true, ..app });
    next.run(request).await
}

/// Why this member has no service for a tenant, or for `TENANT:SHARD`.
fn not_found(service: &AdminService, name: &str) -> ApiError {
    let Ok(Cluster { member, .. }) = service.cluster() else { return no_such_tenant(name) };
    if member.may_have_tenant(name) {
        return ApiError::new(503, "loading", "this member has not loaded the tenant yet", "try again");
    }
    let Some((tenant, shard)) = name.split_once(':').filter(|(tenant, _)| member.tenants.get(tenant).is_some()) else {
        return no_such_tenant(name);
    };
    let hint = "nothing was changed: 'quorate shard list' shows the shards";
    ApiError::new(404, "no_such_tenant", format!("the tenant {tenant} has no shard {shard:.20}"), hint)
}

pub(super) async fn create(
    Extension(app): Extension<App>,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    let create = async {
        let mut body: serde_json::Map<String, Value> = read_body(&headers, body, None)?;
        let Some(Value::String(name)) = body.remove("name") else { return Err(invalid_body("it has no name")) };
        let ExtendedOptions { base: options, extension } = ExtendedOptions::read(body).map_err(invalid_body)?;
        change(&app, TenantRequest::Create { name, options }, extension).await
    };
    answer(create.await)
}

fn invalid_body(why: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("invalid request body: {why}"), "GET /openapi.json describes the body")
}

pub(super) async fn set(
    Extension(app): Extension<App>,
    Path(name): Path<String>,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    let set = async {
        let body = read_body(&headers, body, None)?;
        let ExtendedOptions { base: options, extension } = ExtendedOptions::read(body).map_err(invalid_body)?;
        change(&app, TenantRequest::Set { name, options }, extension).await
    };
    answer(set.await)
}

#[derive(Deserialize)]
pub(super) struct DeleteQuery {
    confirm: Option<String>,
    group: Option<u64>,
}

pub(super) async fn delete(
    Extension(app): Extension<App>,
    Path(name): Path<String>,
    query: Result<Query<DeleteQuery>, QueryRejection>,
) -> Response {
    let delete = async {
        let DeleteQuery { confirm, group } = read_query(query)?;
        if confirm.as_ref() != Some(&name) {
            let hint = "nothing was changed: repeat the tenant's name as ?confirm=NAME";
            return Err(ApiError::bad_request(
                "deleting a tenant destroys all its data, so it needs a confirmation",
                hint,
            ));
        }
        change(&app, TenantRequest::Delete { name, group }, OptionsExtension::default()).await
    };
    answer(delete.await)
}

pub(super) async fn clear_idempotency_keys(Extension(app): Extension<App>, Path(name): Path<String>) -> Response {
    let clear = async move {
        let cluster = app.service.cluster()?;
        if cluster.member.tenants.get(&name).is_none() {
            return Err(not_found(&app.service, &name));
        }
        cluster.clear_idempotency_keys(&name).await
    };
    answer(detached(clear).await)
}

/// In a task of its own: a change must not end half done when its client disconnects.
async fn change(app: &App, request: TenantRequest, extension: OptionsExtension) -> Result<Value, ApiError> {
    app.service.cluster()?.supports_tenants()?;
    app.service.cluster()?.supports_options_in(&request)?;
    app.service.cluster()?.supports_extension(&extension)?;

    let service = app.service.clone();
    let request = ExtendedRequest { extension, ..Request::Tenant(request).into() };
    detached(async move { service.respond_extended(request).await }).await
}

async fn detached(work: impl Future<Output = Result<Value, ApiError>> + Send + 'static) -> Result<Value, ApiError> {
    quorate_raft::spawn(work).await.map_err(|_| ApiError::unknown_outcome("the request was interrupted"))?
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RestoreQuery {
    from: Option<String>,
    maxmemory: Option<u64>,
    ram: Option<u64>,
    local_memory: Option<u64>,
    enforce: Option<bool>,
    change_log_bytes: Option<u64>,
    max_requests: Option<u64>,
    max_write_bytes: Option<u64>,
    index_memory: Option<u64>,
    port: Option<u16>,
    tls: Option<bool>,
    allow_migrate: Option<bool>,
    replicas: Option<usize>,
    read_replicas: Option<usize>,
    appendfsync: Option<TenantFsync>,
    shards: Option<usize>,
    import_bytes: Option<u64>,
}

/// An [`Upload`] checks the member's memory after at most this many bytes, which gzip can expand a thousandfold.
const CHECK_MEMORY_EVERY: usize = 16 << 10;

/// A request's body for a thread that may block.
struct Upload {
    pieces: BodyDataStream,
    piece: Bytes,
    runtime: tokio::runtime::Handle,
    connection: Arc<Connection>,
    metrics: Arc<Metrics>,
}

impl Read for Upload {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.metrics.exceeds_limit_without_cache() {
            return Err(io::Error::other("this member has reached its maxmemory"));
        }
        let headroom = self.metrics.local.headroom();
        let is_short = || headroom.pressure() == Pressure::Critical;
        if self.piece.is_empty() || is_short() {
            self.runtime.block_on(headroom.until_relieved(|_| is_short()));
        }
        if is_short() {
            return Err(io::Error::other("this member is near its memory-limit"));
        }

        while self.piece.is_empty() {
            let next = self.runtime.block_on(async { tokio::time::timeout(READ_TIMEOUT, self.pieces.next()).await })?;
            let Some(piece) = next else { return Ok(0) };
            self.piece = piece.map_err(io::Error::other)?;
            self.connection.pieces.fetch_add(1, Relaxed);
        }
        let taken = self.piece.split_to(buffer.len().min(self.piece.len()).min(CHECK_MEMORY_EVERY));
        buffer[..taken.len()].copy_from_slice(&taken);
        Ok(taken.len())
    }
}

/// Creates a tenant from the backup in the body. The catalog changes only after all of it has been loaded.
pub(super) async fn restore(
    Extension(app): Extension<App>,
    Extension(connection): Extension<Arc<Connection>>,
    Path(name): Path<String>,
    query: Result<Query<RestoreQuery>, QueryRejection>,
    body: Body,
) -> Response {
    let restore = async {
        let RestoreQuery {
            from,
            maxmemory,
            ram,
            local_memory,
            enforce,
            change_log_bytes,
            max_requests,
            max_write_bytes,
            index_memory,
            port,
            tls,
            allow_migrate,
            replicas,
            read_replicas,
            appendfsync,
            shards,
            import_bytes,
        } = read_query(query)?;
        app.service.cluster()?.supports_tenants()?;
        let default = app.service.cluster()?.meta()?.engine().known(View::outline);
        if import_bytes.is_some() && app.service.cluster()?.level()? < level::STREAMED_RESTORES {
            let message = format!(
                "this restore needs version {} on all members",
                level::required_version(level::STREAMED_RESTORES)
            );
            return Err(ApiError::new(409, "too_old", message, "nothing was changed: upgrade all members"));
        }
        check_name(&name).map_err(|why| ApiError::bad_request(why, "nothing was changed"))?;
        let (runtime, metrics) = (tokio::runtime::Handle::current(), app.service.cluster()?.member.metrics.clone());
        let upload = Upload { pieces: body.into_data_stream(), piece: Bytes::new(), runtime, connection, metrics };
        let wanted = from.unwrap_or_else(|| name.clone());
        let flash_dir = app.service.cluster()?.member.settings.flash_dir();
        // Members of early versions cannot work with revisions that have jumped.
        let shows_revisions = app.service.cluster()?.level()? >= level::REVISIONS;
        let now_ms = app.service.cluster()?.member.clock.now_ms();
        let prepare = move || {
            let (view, record) = load(upload, &wanted, &flash_dir, ram)?;
            let view = if shows_revisions { view.after_lost_history(now_ms) } else { view };
            let Some(bytes) = import_bytes else { return Ok((view, record, None)) };
            let (view, settings) = for_import(&view, &default).map_err(|error| error.to_string())?;
            Ok((view, record, Some(Importing { bytes: bytes.min(MAX_IMPORT_BYTES), settings })))
        };
        let loaded = tokio::task::spawn_blocking(prepare).await.map_err(|error| error.to_string());
        let bad = |why: String| ApiError::new(400, "bad_backup", why, "nothing was changed");
        let (view, record, importing) = loaded.and_then(|loaded| loaded).map_err(bad)?;
        // Without a record, the tenant gets the limits of a new one.
        let record = record.unwrap_or(app.service.cluster()?.new_tenant());
        let options = TenantOptions {
            maxmemory,
            ram: Some(view.settings().get(Setting::FlashRam).unsigned_abs()).filter(|ram| *ram > 0),
            local_memory,
            change_log_bytes,
            max_requests,
            max_write_bytes,
            index_memory,
            enforce: enforce.or(record.enforced.then_some(true)),
            port,
            tls,
            allow_migrate,
            replicas,
            shards,
            ..TenantOptions::default()
        };
        let extension = OptionsExtension { read_replicas, appendfsync };
        let options = ExtendedOptions { base: options.or_limits_of(&record), extension };
        let service = app.service.clone();
        detached(async move { service.restore_tenant(name, options, view, importing).await }).await
    };
    answer(restore.await)
}

#[derive(Deserialize)]
pub(super) struct ActivateQuery {
    group: u64,
}

/// Ends a restore after its import.
pub(super) async fn activate(
    Extension(app): Extension<App>,
    Path(name): Path<String>,
    query: Result<Query<ActivateQuery>, QueryRejection>,
) -> Response {
    let activate = async move {
        let ActivateQuery { group } = read_query(query)?;
        let tenant = app.service.cluster()?.member.tenants.get(&name).ok_or_else(|| not_found(&app.service, &name))?;
        if tenant.record().is_seeding() {
            let message = format!("the replicas of {name} still receive the backup");
            return Err(ApiError::new(409, "refused", message, "nothing was changed: wait, or delete the tenant"));
        }
        app.service.insist_on(TenantRequest::Activate { name, group }).await
    };
    answer(detached(activate).await)
}

/// Returns the state and the record of one tenant. The backup of a single tenant has no record.
fn load(
    upload: Upload,
    wanted: &str,
    flash_dir: &std::path::Path,
    ram: Option<u64>,
) -> Result<(View, Option<TenantRecord>), String> {
    let (mut found, mut names) = (None, Vec::new());
    let is_wanted = |name: Option<&str>| {
        names.extend(name.map(str::to_owned));
        name.is_none_or(|name| name == wanted)
    };
    load_tenants_in(flash_dir, ram, "the upload".as_ref(), upload, is_wanted, |tenant, _, view| {
        found = Some((view, tenant.cloned()));
        Ok::<(), quorate_shard::backup::FileError>(())
    })
    .map_err(|error| error.to_string())?;
    let (view, record) = found.ok_or_else(|| backup::no_such_tenant(wanted, &names))?;
    let view = without_link(view).and_then(|view| ram.into_iter().try_fold(view, with_flash_ram));
    Ok((view.map_err(|error| error.to_string())?.without_change_position(), record))
}

impl AdminService {
    async fn restore_tenant(
        &self,
        name: String,
        options: ExtendedOptions,
        view: View,
        importing: Option<Importing>,
    ) -> Result<Value, ApiError> {
        let cluster = self.cluster()?;
        let (member, meta) = (&cluster.member, cluster.meta()?);
        let default = view.users().by_name.get(DEFAULT.as_bytes());
        let needs_password = default.is_none_or(|user| user.definition.passwords.follow_requirepass());
        let busy = || ApiError::new(409, "busy", format!("{name} is being restored already"), "nothing was changed");
        let ExtendedOptions { base: options, extension } = options;
        let reserve = TenantRequest::Reserve { name: name.clone(), options, member: meta.group().member_id() };
        cluster.supports_options_in(&reserve)?;
        cluster.supports_extension(&extension)?;
        let reserve = ExtendedRequest { extension, ..Request::Tenant(reserve).into() };
        let mut seed = member.tenants.offer_seed(&name, view).ok_or_else(busy)?;
        let group = self.respond_extended(reserve).await?["group"].as_u64().unwrap_or_default();
        let password = needs_password.then(|| generate_password(member));
        let filled = async {
            let failed = |why: String| ApiError::new(500, "not_restored", why, "the new tenant was deleted again");
            let executor = seed.planted().await.map_err(failed)?;
            while !has_all_voters(meta, &executor) {
                if executor.group().is_removed() {
                    return Err(no_such_tenant(&name));
                }
                tokio::time::sleep(COPIED_EVERY).await;
            }
            cluster.configure(&name, &TenantOptions { password: password.clone(), ..TenantOptions::default() }).await
        };
        if let Err(error) = filled.await {
            let _ = self.respond(Request::Tenant(TenantRequest::Delete { name, group: Some(group) })).await;
            return Err(error);
        }
        let next = match importing {
            Some(importing) => TenantRequest::Import { name, group, importing },
            None => TenantRequest::Activate { name, group },
        };
        let mut done = self.insist_on(next).await?;
        done["password"] = json!(password);
        Ok(done)
    }

    /// For a step of a restore that can be repeated. Giving up would waste the whole copy.
    async fn insist_on(&self, request: TenantRequest) -> Result<Value, ApiError> {
        let mut attempts = 0;
        let mut backoff = Backoff::patient();
        loop {
            match self.respond(Request::Tenant(request.clone())).await {
                Err(error) if error.status != 404 && attempts < ACTIVATIONS => attempts += 1,
                done => return done,
            }
            backoff.pause().await;
        }
    }
}

/// Whether a majority of a tenant's replicas votes, and so does each one whose member runs.
fn has_all_voters(meta: &Executor, tenant: &Executor) -> bool {
    let group = tenant.group();
    let mut wanted = group.placement().replicas;
    wanted.retain(|id, _| group.role_of(*id) != Some(ReplicaRole::ReadReplica));

    let found = group.settled_voters();
    found.len() > wanted.len() / 2
        && wanted.keys().all(|id| found.contains(id) || meta.group().connected_run(*id).is_none())
}
