//! Tells balancers and clients whether to use a tenant's site. Like the other health checks, these routes need no
//! token.
//!
//! Two of them imitate Redis Enterprise, for the `LagAwareHealthCheck` of redis-py.

use axum::extract::rejection::QueryRejection;
use axum::extract::{Extension, Path, Query};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate_cluster::api::ApiError;
use quorate_link::sites::Counted;
use quorate_shard::catalog::DEFAULT_TENANT;
use serde::Deserialize;
use serde_json::json;

use super::{App, answer, health, refuse};
use crate::health::Report;

/// Whether a path is one of these routes.
pub(super) fn has(path: &str) -> bool {
    path == "/sitez" || path == "/v1/bdbs" || path.starts_with("/v1/bdbs/")
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct Conditions {
    tenant: Option<String>,
    max_lag_ms: Option<u64>,
    exclude: Option<Excluded>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Excluded {
    Unreachable,
}

#[derive(Deserialize)]
pub(super) struct Tolerance {
    availability_lag_tolerance_ms: Option<u64>,
}

fn bad_query(rejection: &QueryRejection) -> Response {
    refuse(ApiError::bad_request(rejection.body_text(), "GET /openapi.json describes the parameters"))
}

async fn check(app: &App, tenant: &str, max_lag_ms: Option<u64>, counted: Counted) -> Response {
    let links = app.service.find(tenant).and_then(|service| service.links().ok().cloned());
    let checked = match links {
        _ if app.service.stopping() => Err("the member is stopping"),
        Some(links) => links.check_site(max_lag_ms, counted).await,
        None => Err("the tenant is not a site"),
    };
    health(Report { healthy: checked.is_ok(), text: format!("{}\n", checked.err().unwrap_or("ok")) })
}

pub(super) async fn sitez(
    Extension(app): Extension<App>,
    query: Result<Query<Conditions>, QueryRejection>,
) -> Response {
    let Conditions { tenant, max_lag_ms, exclude } = match query {
        Ok(Query(conditions)) => conditions,
        Err(rejection) => return bad_query(&rejection),
    };
    let counted = exclude.map_or(Counted::All, |Excluded::Unreachable| Counted::Reachable);
    check(&app, tenant.as_deref().unwrap_or(DEFAULT_TENANT), max_lag_ms, counted).await
}

/// Reveals nothing: the request itself names the host, and the tenant as the user of basic authentication.
pub(super) async fn databases(headers: HeaderMap) -> Response {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let login =
        text(header::AUTHORIZATION).and_then(|value| BASE64_STANDARD.decode(value.strip_prefix("Basic ")?).ok());
    let login = login.and_then(|login| String::from_utf8(login).ok());
    let tenant = login.as_deref().and_then(|login| login.split(':').next()).unwrap_or(DEFAULT_TENANT);

    let authority = text(header::HOST).and_then(|host| host.parse::<Authority>().ok());
    let host = authority.as_ref().map_or("", Authority::host).trim_matches(['[', ']']);
    answer(Ok(json!([{ "uid": tenant, "endpoints": [{ "dns_name": host, "addr": [host] }] }])))
}

pub(super) async fn availability(
    Extension(app): Extension<App>,
    Path(tenant): Path<String>,
    query: Result<Query<Tolerance>, QueryRejection>,
) -> Response {
    match query {
        Ok(Query(tolerance)) => check(&app, &tenant, tolerance.availability_lag_tolerance_ms, Counted::Reachable).await,
        Err(rejection) => bad_query(&rejection),
    }
}
