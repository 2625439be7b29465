//! The routes that move data in and out: links, sites, imports and exports.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use axum::body::{Body, Bytes};
use axum::extract::rejection::{BytesRejection, QueryRejection};
use axum::extract::{DefaultBodyLimit, Extension, Query};
use axum::http::{HeaderMap, header};
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on};
use quorate_link::links::ImportStep;
use quorate_shard::tenant::export::{Export, Target, series_id};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{App, Connection, answer, read_body, refuse};
use crate::link::api_error;
use quorate_cluster::api::{ApiError, LinkRequest, Request, SiteRequest};

/// Room for a system's bundle of certificate authorities.
const LINK_BODY_BYTES: usize = 1 << 20;

pub(super) fn with_body<T: DeserializeOwned + Default + Send + 'static>(
    request: fn(T) -> LinkRequest,
) -> MethodRouter<App> {
    route(MethodFilter::POST, request, Request::Link)
}

pub(super) fn of_site<T: DeserializeOwned + Default + Send + 'static>(
    method: MethodFilter,
    request: fn(T) -> SiteRequest,
) -> MethodRouter<App> {
    route(method, request, Request::Site)
}

fn route<T: DeserializeOwned + Default + Send + 'static, R: 'static>(
    method: MethodFilter,
    request: fn(T) -> R,
    wrap: fn(R) -> Request,
) -> MethodRouter<App> {
    let handler = move |Extension(app): Extension<App>, headers: HeaderMap, body: Result<Bytes, BytesRejection>| async move {
        match read_body(&headers, body, Some(T::default())) {
            Ok(body) => {
                let request = wrap(request(body));
                answer(app.service.respond(request).await)
            }
            Err(error) => refuse(error),
        }
    };
    on(method, handler).layer(DefaultBodyLimit::max(LINK_BODY_BYTES))
}

pub(super) fn read_query<T>(query: Result<Query<T>, QueryRejection>) -> Result<T, ApiError> {
    query
        .map(|query| query.0)
        .map_err(|error| ApiError::bad_request(error.body_text(), "GET /openapi.json describes the parameters"))
}

#[derive(Deserialize)]
pub(super) struct ImportQuery {
    id: u64,
    version: u32,
    step: ImportStep,
}

pub(super) async fn import(
    Extension(app): Extension<App>,
    query: Result<Query<ImportQuery>, QueryRejection>,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    let step = async {
        let ImportQuery { id, version, step } = read_query(query)?;
        let body = body
            .map_err(|_| ApiError::bad_request("cannot read the request body", "send all of it, and at most 4 MB"))?;
        app.service.links()?.import(id, version.into(), step, &body).await.map_err(api_error)?;
        Ok(json!({ "version": u64::from(version) + 1 }))
    };
    answer(step.await)
}

#[derive(Deserialize)]
pub(super) struct ExportQuery {
    r#for: Option<String>,
    #[serde(default)]
    lossy: bool,
}

pub(super) async fn export(
    Extension(app): Extension<App>,
    Extension(connection): Extension<Arc<Connection>>,
    query: Result<Query<ExportQuery>, QueryRejection>,
) -> Response {
    let begin = async {
        let (query, local) = (read_query(query)?, app.service.backend().local());
        let target = match query.r#for.as_deref() {
            None | Some("redis") => Target::Redis,
            Some("redis-6") => Target::Redis6,
            Some("valkey") => Target::Valkey,
            Some(_) => return Err(ApiError::bad_request("unknown value of 'for'", "use redis, redis-6 or valkey")),
        };
        app.service.links()?;
        let router = app.service.router()?.ok_or_else(ApiError::no_leader)?;
        let export = Export::of(router, target, true).await.map_err(|error| api_error(error.into()))?;
        let losses = if query.lossy || target == Target::Redis { Vec::new() } else { export.losses().await };
        if !losses.is_empty() {
            let server = if target == Target::Valkey { "Valkey" } else { "Redis 6" };
            let message = format!("{server} cannot hold the tenant's {}", losses.join(" and "));
            return Err(ApiError::new(409, "lossy", message, "nothing was written: pass --lossy to leave them out"));
        }
        let mut response = Response::builder().header(header::CONTENT_TYPE, "application/octet-stream");
        if export.position.id != 0 {
            response = response.header("quorate-change-id", series_id(&local.group(), export.position.id));
            response = response.header("quorate-change-index", export.position.index);
        }
        let (outcome, mut pieces) = (export.outcome(), export.pieces());
        let pieces = futures_util::stream::poll_fn(move |cx| {
            connection.pieces.fetch_add(1, Relaxed);
            pieces.poll_recv(cx).map(|piece| piece.map(Ok).or_else(|| outcome().err().map(Err)))
        });
        Ok(response.header(header::CACHE_CONTROL, "no-store").body(Body::from_stream(pieces)).unwrap_or_default())
    };
    begin.await.unwrap_or_else(refuse)
}
