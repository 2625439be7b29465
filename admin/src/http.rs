//! Serves the admin service over HTTP on its own port, with axum and hyper. Every wait and every size is bounded.
//!
//! This layer adds only transport and access control. Health endpoints and the dashboard's files are open; everything
//! else needs the token, if one is set. Without a token the port listens on loopback only, and requests that a foreign
//! web page could have sent are rejected. So are those of other system users, once clients need a password.

mod access;
mod connection;
mod dashboard;
mod data;
mod guard;
mod site_health;
mod tenants;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, Extension, Path, RawQuery};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, delete, get, patch, post};
use quorate_common::acl::Attempts;
use quorate_common::memory::Reservation;
use quorate_common::tls::Tls;
use quorate_link::state::UNIT_BYTES;
use quorate_raft::{Backoff, ChangeError, Throttle, Unauthenticated, blocking};
use quorate_shard::backup::ClusterCut;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use self::access::check_token;
use self::connection::Connection;
use self::guard::guard;
use crate::backend::APPLY_TIMEOUT;
use crate::health::Report;
use crate::service::AdminService;
use quorate_cluster::api::extension::NewMember;
use quorate_cluster::api::{
    ApiError, LinkRequest, PermitOptions, Request, ShardRequest, SiteRequest, TenantRequest, TransferTo,
};

/// Limits and the token.
#[derive(Clone)]
pub struct HttpConfig {
    /// The token that `Authorization: Bearer` must contain.
    pub token: Option<String>,
    /// For HTTPS.
    pub tls: Option<Arc<dyn Tls>>,
    /// Maximum number of connections that have sent an authorized request, and of others. Health checks need no
    /// authorization, and a connection beyond the limit replaces an older one.
    pub connections: usize,
    /// Timeout for the header of a request, and for an idle connection.
    pub head_timeout: Duration,
    /// Timeout for the response.
    pub request_timeout: Duration,
    /// Maximum duration of a connection.
    pub connection_timeout: Duration,
    /// Maximum size of a request body.
    pub body_bytes: usize,
}

impl HttpConfig {
    /// The default limits with this token.
    pub fn new(token: Option<String>) -> Self {
        Self {
            token,
            tls: None,
            connections: 128,
            head_timeout: Duration::from_secs(10),
            request_timeout: Duration::from_secs(60),
            connection_timeout: Duration::from_secs(15 * 60),
            body_bytes: 64 << 10,
        }
    }
}

/// Every endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    Status,
    Overview,
    Members,
    Add,
    Promote,
    Remove,
    Leader,
    Snapshot,
    Backup,
    StartBackup,
    Check,
    ResetDefaultUser,
    SetSettings,
    Link,
    StartLink,
    CancelLink,
    ResumeLink,
    VerifyLink,
    PromoteLink,
    Site,
    CreateSite,
    SetSite,
    JoinSites,
    ReconnectSites,
    RemoveSite,
    LeaveSites,
    VerifySite,
    Import,
    Export,
    Skips,
    Skip,
    Tenants,
    CreateTenant,
    SetTenant,
    DeleteTenant,
    RestoreTenant,
    ActivateTenant,
    ClearIdempotencyKeys,
    Shards,
    Drain,
    EndDrain,
    GrantStopPermit,
    ReleaseStopPermit,
    Livez,
    Readyz,
    Sitez,
    Databases,
    Availability,
    Metrics,
    OpenApi,
}

impl Route {
    const ALL: &'static [Self] = &[
        Self::Status,
        Self::Overview,
        Self::Members,
        Self::Add,
        Self::Promote,
        Self::Remove,
        Self::Leader,
        Self::Snapshot,
        Self::Backup,
        Self::StartBackup,
        Self::Check,
        Self::ResetDefaultUser,
        Self::SetSettings,
        Self::Link,
        Self::StartLink,
        Self::CancelLink,
        Self::ResumeLink,
        Self::VerifyLink,
        Self::PromoteLink,
        Self::Site,
        Self::CreateSite,
        Self::SetSite,
        Self::JoinSites,
        Self::ReconnectSites,
        Self::RemoveSite,
        Self::LeaveSites,
        Self::VerifySite,
        Self::Import,
        Self::Export,
        Self::Skips,
        Self::Skip,
        Self::Tenants,
        Self::CreateTenant,
        Self::SetTenant,
        Self::DeleteTenant,
        Self::RestoreTenant,
        Self::ActivateTenant,
        Self::ClearIdempotencyKeys,
        Self::Shards,
        Self::Drain,
        Self::EndDrain,
        Self::GrantStopPermit,
        Self::ReleaseStopPermit,
        Self::Livez,
        Self::Readyz,
        Self::Sitez,
        Self::Databases,
        Self::Availability,
        Self::Metrics,
        Self::OpenApi,
    ];

    const fn method_and_path(self) -> (&'static str, &'static str) {
        match self {
            Self::Status => ("get", "/v1/status"),
            Self::Overview => ("get", "/v1/overview"),
            Self::Members => ("get", "/v1/members"),
            Self::Add => ("post", "/v1/members"),
            Self::Promote => ("post", "/v1/members/{id}/promote"),
            Self::Remove => ("delete", "/v1/members/{id}"),
            Self::Leader => ("post", "/v1/leader"),
            Self::Snapshot => ("post", "/v1/snapshot"),
            Self::Backup => ("get", "/v1/backup"),
            Self::StartBackup => ("post", "/v1/backup"),
            Self::Check => ("post", "/v1/check"),
            Self::ResetDefaultUser => ("post", "/v1/users/default/reset"),
            Self::SetSettings => ("patch", "/v1/settings"),
            Self::Link => ("get", "/v1/link"),
            Self::StartLink => ("post", "/v1/link"),
            Self::CancelLink => ("delete", "/v1/link"),
            Self::ResumeLink => ("post", "/v1/link/resume"),
            Self::VerifyLink => ("post", "/v1/link/verify"),
            Self::PromoteLink => ("post", "/v1/link/promote"),
            Self::Site => ("get", "/v1/site"),
            Self::CreateSite => ("post", "/v1/site"),
            Self::SetSite => ("patch", "/v1/site"),
            Self::JoinSites => ("post", "/v1/site/join"),
            Self::ReconnectSites => ("post", "/v1/site/reconnect"),
            Self::RemoveSite => ("post", "/v1/site/remove"),
            Self::LeaveSites => ("post", "/v1/site/leave"),
            Self::VerifySite => ("post", "/v1/site/verify"),
            Self::Import => ("post", "/v1/import"),
            Self::Export => ("get", "/v1/export"),
            Self::Skips => ("get", "/v1/skip"),
            Self::Skip => ("post", "/v1/skip"),
            Self::Tenants => ("get", "/v1/tenants"),
            Self::CreateTenant => ("post", "/v1/tenants"),
            Self::SetTenant => ("patch", "/v1/tenants/{name}"),
            Self::DeleteTenant => ("delete", "/v1/tenants/{name}"),
            Self::RestoreTenant => ("post", "/v1/tenants/{name}/restore"),
            Self::ActivateTenant => ("post", "/v1/tenants/{name}/activate"),
            Self::ClearIdempotencyKeys => ("delete", "/v1/tenants/{name}/idempotency-keys"),
            Self::Shards => ("get", "/v1/shards"),
            Self::Drain => ("post", "/v1/members/{id}/drain"),
            Self::EndDrain => ("delete", "/v1/members/{id}/drain"),
            Self::GrantStopPermit => ("post", "/v1/members/{id}/permit"),
            Self::ReleaseStopPermit => ("delete", "/v1/members/{id}/permit"),
            Self::Livez => ("get", "/livez"),
            Self::Readyz => ("get", "/readyz"),
            Self::Sitez => ("get", "/sitez"),
            Self::Databases => ("get", "/v1/bdbs"),
            Self::Availability => ("get", "/v1/bdbs/{name}/availability"),
            Self::Metrics => ("get", "/metrics"),
            Self::OpenApi => ("get", "/openapi.json"),
        }
    }

    /// The path of this route for one tenant, if the route concerns one group.
    fn path_for_tenant(self) -> Option<String> {
        use Route::*;
        let is_of_group = matches!(
            self,
            Status | Members | Leader | Snapshot | Backup | Check | Import | Export | Skips | Skip | Metrics
        );
        let path = self.method_and_path().1;
        (is_of_group || path.starts_with("/v1/link") || path.starts_with("/v1/site"))
            .then(|| format!("/v1/tenants/{{name}}{}", path.trim_start_matches("/v1")))
    }

    fn handler(self) -> MethodRouter<App> {
        match self {
            Self::Status => get(|app| ask(app, Request::Status)),
            Self::Overview => get(overview),
            Self::Members => get(|app| ask(app, Request::Members)),
            Self::Add => post(add),
            Self::Promote => post(promote),
            Self::Remove => delete(remove),
            Self::Leader => post(transfer),
            Self::Snapshot => post(|app| ask(app, Request::Snapshot)),
            Self::Backup => get(backup),
            Self::StartBackup => post(|app| ask(app, Request::Backup)),
            Self::Check => post(check),
            Self::ResetDefaultUser => post(|app| ask(app, Request::ResetDefaultUser)),
            Self::SetSettings => patch(set_settings),
            Self::Link => get(link),
            Self::StartLink => data::with_body(LinkRequest::Start),
            Self::CancelLink => delete(|app| ask(app, Request::Link(LinkRequest::Cancel))),
            Self::ResumeLink => data::with_body(LinkRequest::Resume),
            Self::VerifyLink => data::with_body(LinkRequest::Verify),
            Self::PromoteLink => data::with_body(LinkRequest::Promote),
            Self::Site => get(|app| ask(app, Request::Site(SiteRequest::Status))),
            Self::CreateSite => data::of_site(MethodFilter::POST, SiteRequest::Create),
            Self::SetSite => data::of_site(MethodFilter::PATCH, SiteRequest::Set),
            Self::JoinSites => data::of_site(MethodFilter::POST, SiteRequest::Join),
            Self::ReconnectSites => data::of_site(MethodFilter::POST, SiteRequest::Reconnect),
            Self::RemoveSite => data::of_site(MethodFilter::POST, SiteRequest::Remove),
            Self::LeaveSites => data::of_site(MethodFilter::POST, SiteRequest::Leave),
            Self::VerifySite => data::of_site(MethodFilter::POST, SiteRequest::Verify),
            Self::Import => post(data::import).layer(DefaultBodyLimit::max(UNIT_BYTES)),
            Self::Export => get(data::export),
            Self::Skips => get(skips),
            Self::Skip => post(skip),
            Self::Tenants => get(|app| ask(app, Request::Tenant(TenantRequest::List))),
            Self::CreateTenant => post(tenants::create),
            Self::SetTenant => patch(tenants::set),
            Self::DeleteTenant => delete(tenants::delete),
            Self::RestoreTenant => post(tenants::restore),
            Self::ActivateTenant => post(tenants::activate),
            Self::ClearIdempotencyKeys => delete(tenants::clear_idempotency_keys),
            Self::Shards => get(|app| ask_about_shards(app, Ok(ShardRequest::List))),
            Self::Drain => post(|app, Path(id): Path<String>| ask_about_shards(app, drain(&id, true))),
            Self::EndDrain => delete(|app, Path(id): Path<String>| ask_about_shards(app, drain(&id, false))),
            Self::GrantStopPermit => post(|app, Path(id): Path<String>, headers: HeaderMap, body| {
                let options = read_body(&headers, body, Some(PermitOptions::default()));
                ask_about_shards(app, options.and_then(|options| stop_permit(&id, Some(options))))
            }),
            Self::ReleaseStopPermit => {
                delete(|app, Path(id): Path<String>| ask_about_shards(app, stop_permit(&id, None)))
            }
            Self::Livez => get(livez),
            Self::Readyz => get(readyz),
            Self::Sitez => get(site_health::sitez),
            Self::Databases => get(site_health::databases),
            Self::Availability => get(site_health::availability),
            Self::Metrics => get(metrics),
            Self::OpenApi => get(async || json(StatusCode::OK, OPENAPI.to_owned())),
        }
    }
}

/// The OpenAPI description. A test compares it with the routes.
pub const OPENAPI: &str = include_str!("openapi.json");

#[derive(Clone)]
struct App {
    service: Arc<AdminService>,
    /// The path names a tenant, and `service` is its own.
    is_one_tenant: bool,
    config: Arc<HttpConfig>,
    authorized: Arc<Semaphore>,
    attempts: Arc<Attempts>,
}

impl App {
    /// Whether a request has the `viewer-token`.
    fn is_viewer(&self, headers: &HeaderMap) -> bool {
        let token = self.service.backend().local().process().and_then(|process| process.settings.viewer_token());
        token.is_some_and(|token| self.config.token.as_deref() != Some(&*token) && check_token(headers, &token).is_ok())
    }
}

/// All routes behind the access checks.
fn router(service: Arc<AdminService>, config: HttpConfig) -> Router {
    let body_bytes = config.body_bytes;
    let authorized = Arc::new(Semaphore::new(config.connections));
    let app = App { service, is_one_tenant: false, config: Arc::new(config), authorized, attempts: Arc::default() };
    let routes = Route::ALL
        .iter()
        .fold(dashboard::routes(), |router, route| router.route(route.method_and_path().1, route.handler()));
    let select = || middleware::from_fn_with_state(app.clone(), tenants::select);
    let of_tenants =
        Route::ALL.iter().filter_map(|route| Some((route.path_for_tenant()?, route.handler().route_layer(select()))));
    of_tenants
        .fold(routes, |router, (path, handler)| router.route(&path, handler))
        .fallback(async || {
            refuse(ApiError::new(404, "not_found", "unknown path", "GET /openapi.json describes all paths"))
        })
        .method_not_allowed_fallback(async || {
            refuse(ApiError::new(
                405,
                "method_not_allowed",
                "method not allowed for this path",
                "GET /openapi.json describes all methods",
            ))
        })
        .layer(DefaultBodyLimit::max(body_bytes))
        .layer(Extension(app.clone()))
        .layer(middleware::from_fn_with_state(app.clone(), guard))
        .with_state(app)
}

/// Serves until `stop` is notified, then gives running requests a moment to finish. The caller has bound and checked
/// the address.
pub async fn serve(
    listener: TcpListener,
    service: Arc<AdminService>,
    config: HttpConfig,
    stop: impl Future<Output = ()>,
) {
    let (limit, others) = (config.connections, Arc::new(Unauthenticated::default()));
    let mut failures = Throttle::default();
    let mut backoff = Backoff::brief();
    let (head, lifetime, tls) = (config.head_timeout, config.connection_timeout, config.tls.clone());
    let router = router(service, config);
    let mut open = JoinSet::new();
    tokio::pin!(stop);
    loop {
        tokio::select! {
            biased;
            () = &mut stop => break,
            Some(_) = open.join_next(), if !open.is_empty() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, address)) => {
                    backoff.reset();
                    let (pending, replaced) = others.enter(address.ip(), limit);
                    let state = Connection::new(address, stream.local_addr().ok(), pending);
                    let served = connection::serve(stream, tls.clone(), state, router.clone(), head, lifetime);
                    open.spawn(async move {
                        tokio::select! {
                            biased;
                            () = served => {}
                            () = replaced => tracing::debug!(%address, "closed an admin connection: there are newer ones"),
                        }
                    });
                }
                Err(error) => {
                    // Probably out of file descriptors; retrying at once would spin.
                    if failures.is_due(error.kind()) {
                        tracing::warn!(%error, "cannot accept a connection on the admin port");
                    }
                    backoff.pause().await;
                }
            },
        }
    }
    drop(listener);
    let ended = async { while open.join_next().await.is_some() {} };
    let _ = tokio::time::timeout(Duration::from_secs(1), ended).await;
}

async fn ask(Extension(app): Extension<App>, request: Request) -> Response {
    answer(app.service.respond(request).await)
}

async fn link(Extension(app): Extension<App>, headers: HeaderMap) -> Response {
    let mut status = app.service.respond(Request::Link(LinkRequest::Status)).await;
    if app.is_viewer(&headers) {
        status.iter_mut().for_each(crate::overview::hide_link_error);
    }
    answer(status)
}

async fn set_settings(
    Extension(app): Extension<App>,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    match read_body(&headers, body, None) {
        Ok(values) => answer(crate::settings::set(&app.service, &values).await),
        Err(error) => refuse(error),
    }
}

async fn overview(Extension(app): Extension<App>, headers: HeaderMap, RawQuery(query): RawQuery) -> Response {
    let tenant = query.as_deref().and_then(|query| query.split('&').find_map(|pair| pair.strip_prefix("tenant=")));
    let mut overview = app.service.overview_of(tenant).await;
    if app.is_viewer(&headers) {
        crate::overview::hide_data(&mut overview);
    }
    answer(Ok(overview))
}

fn drain(id: &str, drains: bool) -> Result<ShardRequest, ApiError> {
    Ok(ShardRequest::Drain { id: read_id(id)?, drains })
}

fn stop_permit(id: &str, options: Option<PermitOptions>) -> Result<ShardRequest, ApiError> {
    Ok(ShardRequest::Permit { id: read_id(id)?, options })
}

async fn ask_about_shards(app: Extension<App>, request: Result<ShardRequest, ApiError>) -> Response {
    match request.and_then(|request| app.service.cluster()?.supports_tenants().map(|()| request)) {
        Ok(request) => ask(app, Request::Shards(request)).await,
        Err(error) => refuse(error),
    }
}

async fn add(Extension(app): Extension<App>, headers: HeaderMap, body: Result<Bytes, BytesRejection>) -> Response {
    match read_body::<NewMember>(&headers, body, None) {
        Ok(new) => answer(app.service.respond_extended(new.into()).await),
        Err(error) => refuse(error),
    }
}

async fn transfer(Extension(app): Extension<App>, headers: HeaderMap, body: Result<Bytes, BytesRejection>) -> Response {
    match read_body(&headers, body, Some(TransferTo::default())) {
        Ok(to) => answer(app.service.respond(Request::Transfer(to)).await),
        Err(error) => refuse(error),
    }
}

/// The body of `POST /v1/check`.
#[derive(Default, serde::Deserialize)]
struct CheckOptions {
    trust: Option<u64>,
}

async fn check(Extension(app): Extension<App>, headers: HeaderMap, body: Result<Bytes, BytesRejection>) -> Response {
    match read_body(&headers, body, Some(CheckOptions::default())) {
        Ok(CheckOptions { trust: Some(trust) }) => answer(app.service.respond(Request::EndDispute { trust }).await),
        Ok(CheckOptions { trust: None }) => answer(app.service.respond(Request::Check).await),
        Err(error) => refuse(error),
    }
}

fn no_skips() -> ApiError {
    ApiError::new(404, "not_found", "this member keeps no records of failed units", "use another member")
}

async fn skips(Extension(app): Extension<App>) -> Response {
    // A replica that is leaving may have applied the entry.
    let has_log = app.service.backend().local().main().is_some_and(|main| {
        let (node, group) = (main.node(), main.group().id());
        node.replicas().into_iter().any(|id| id.group == group && !node.is_deleted(id))
    });
    if app.service.is_elsewhere() && !has_log {
        let hint = "use a member that has one: see 'quorate shard list'";
        return refuse(ApiError::new(409, "no_replica", "this member has no replica of the tenant", hint));
    }
    answer(app.service.backend().skips().map(|(skips, group)| json!(skips.view(group))).ok_or_else(no_skips))
}

async fn skip(Extension(app): Extension<App>, headers: HeaderMap, body: Result<Bytes, BytesRejection>) -> Response {
    let take = async {
        let (skips, group) = app.service.backend().skips().ok_or_else(no_skips)?;
        skips.take_step(group, read_body(&headers, body, None)?).await.map(|()| json!({}))
    };
    answer(take.await)
}

/// Streams a backup, encoded as fast as the client reads it.
async fn backup(
    Extension(app): Extension<App>,
    Extension(connection): Extension<Arc<Connection>>,
    RawQuery(query): RawQuery,
) -> Response {
    let after = match query.as_deref().and_then(|query| query.strip_prefix("after=")) {
        Some(number) => match number.parse() {
            Ok(number) => Some(number),
            Err(_) => {
                let words = format!("{number:?} is not a log index");
                return refuse(ApiError::bad_request(words, "GET /v1/status shows the log indexes of this member"));
            }
        },
        None => None,
    };
    let turn = match reserve_backup(&app) {
        Ok(turn) => turn,
        Err(error) => return refuse(error.into()),
    };

    let take = async {
        let Some(router) = app.service.router()? else { return app.service.backend().backup(after).await };
        let (group, mut cut) = (router.primary().group(), None);
        if let Some(cluster) = app.service.cluster().ok().filter(|_| !app.is_one_tenant) {
            // This member must know all tenants that were created before the request.
            group.capture(after, APPLY_TIMEOUT).await?;
            cut = ClusterCut::of_member(&cluster.member).await?;
        }
        if cut.is_none() {
            cut = ClusterCut::of_shards(router).await?;
        }
        if let Some(cut) = cut {
            return Ok(cut.into_source(
                *group.cluster().as_bytes(),
                group.member_id(),
                app.service.backend().local().now_ms(),
            ));
        }
        app.service.backend().backup(after).await
    };
    let source = match take.await {
        Ok(source) => source,
        Err(error) => return refuse(error.into()),
    };
    // An error breaks the connection, so that no client takes the backup for complete.
    let body = Body::from_stream(futures_util::stream::try_unfold((source, turn), move |(mut source, turn)| {
        let connection = connection.clone();
        async move {
            // Encoding takes CPU time and must not delay other tasks.
            let next = blocking(move || source.next().map(|piece| (piece, (source, turn)))).await;
            connection.pieces.fetch_add(1, Relaxed);
            next
        }
    }));
    let kind = [(header::CONTENT_TYPE, "application/octet-stream"), (header::CACHE_CONTROL, "no-store")];
    (StatusCode::OK, kind, body).into_response()
}

/// Reserves the memory that a slow download keeps. A service without a member has no limit.
fn reserve_backup(app: &App) -> Result<Option<Reservation>, ChangeError> {
    let Some(router) = app.service.router()? else { return Ok(None) };
    let memory = router.primary().engine().memory();
    let refusal = "memory-limit leaves no room for another backup; try again when one has ended, or ask another member";

    let reservation = memory.local.headroom().reserve_backup(memory.member_data());
    reservation.map(Some).map_err(|_| ChangeError::Refused(refusal.into()))
}

async fn promote(Extension(app): Extension<App>, Path(id): Path<String>) -> Response {
    match read_id(&id) {
        Ok(id) => answer(app.service.respond(Request::Promote { id }).await),
        Err(error) => refuse(error),
    }
}

async fn remove(Extension(app): Extension<App>, Path(id): Path<String>) -> Response {
    match read_id(&id) {
        Ok(id) => answer(app.service.respond(Request::Remove { id }).await),
        Err(error) => refuse(error),
    }
}

async fn livez(Extension(app): Extension<App>, RawQuery(query): RawQuery) -> Response {
    let (verbose, exclude) = health_query(query.as_deref());
    health(app.service.livez(verbose, &exclude).await)
}

async fn readyz(Extension(app): Extension<App>, RawQuery(query): RawQuery) -> Response {
    let (verbose, exclude) = health_query(query.as_deref());
    health(app.service.readyz(verbose, &exclude).await)
}

async fn metrics(Extension(app): Extension<App>) -> Response {
    text(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", app.service.metrics().await)
}

fn read_id(id: &str) -> Result<u64, ApiError> {
    id.parse().map_err(|_| ApiError::bad_request(format!("{id:?} is not a member id"), "GET /v1/members lists the ids"))
}

fn read_body<T: DeserializeOwned>(
    headers: &HeaderMap,
    body: Result<Bytes, BytesRejection>,
    empty: Option<T>,
) -> Result<T, ApiError> {
    let body = body.map_err(|rejection| match rejection.status() {
        StatusCode::PAYLOAD_TOO_LARGE => ApiError::new(
            413,
            "too_large",
            "the request body is too large",
            "send at most 64 KB; 1 MB for a link or a site, and 4 MB for an import",
        ),
        _ => ApiError::bad_request("cannot read the request body", "send the complete body"),
    })?;
    if body.is_empty()
        && let Some(empty) = empty
    {
        return Ok(empty);
    }
    let json = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.split(';').next().unwrap_or("").trim().eq_ignore_ascii_case("application/json"));
    if !json {
        return Err(ApiError::new(
            415,
            "not_json",
            "the request body must be JSON",
            "send Content-Type: application/json",
        ));
    }
    serde_json::from_slice(&body).map_err(|error| {
        ApiError::bad_request(format!("invalid request body: {error}"), "GET /openapi.json describes the body")
    })
}

fn health_query(query: Option<&str>) -> (bool, Vec<String>) {
    let mut verbose = false;
    let mut exclude = Vec::new();
    for pair in query.unwrap_or_default().split('&') {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        match key {
            "verbose" => verbose = !matches!(value, "false" | "0"),
            "exclude" => exclude.extend(value.split(',').map(str::to_owned)),
            _ => {}
        }
    }
    (verbose, exclude)
}

fn health(report: Report) -> Response {
    let status = if report.healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    text(status, "text/plain; charset=utf-8", report.text)
}

fn answer(result: Result<Value, ApiError>) -> Response {
    match result {
        Ok(value) => json(StatusCode::OK, value.to_string()),
        Err(error) => refuse(error),
    }
}

fn refuse(mut error: ApiError) -> Response {
    let status = StatusCode::from_u16(error.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    // The status line contains it; the documented body has three fields only.
    error.status = 0;
    json(status, serde_json::to_string(&error).unwrap_or_default())
}

fn json(status: StatusCode, body: String) -> Response {
    text(status, "application/json", body)
}

fn text(status: StatusCode, kind: &'static str, body: String) -> Response {
    (status, [(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, "no-store")], Body::from(body)).into_response()
}

#[cfg(test)]
#[path = "http_tests.rs"]
mod tests;
