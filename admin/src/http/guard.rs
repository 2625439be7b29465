//! What each request passes before its handler: the checks of `access.rs` that its path needs, and a timeout.

use std::sync::Arc;

use axum::extract::{Extension, Request, State};
use axum::http::header;
use axum::middleware::Next;
use axum::response::Response;
use quorate_cluster::api::ApiError;

use super::access::{
    check_origin, check_token, check_view, direct_host, foreign_origin, foreign_user, too_many_attempts,
};
use super::connection::Connection;
use super::{App, dashboard, refuse, site_health};

/// The ends of the paths whose duration depends on the amount of data, and the factor for their timeout.
const LONG: [&str; 5] = ["/check", "/snapshot", "/link/verify", "/link/promote", "/restore"];
const LONGER: u32 = 16;

pub(super) async fn guard(
    State(app): State<App>,
    Extension(connection): Extension<Arc<Connection>>,
    request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    // New colocation rules move keys.
    let is_long = LONG.iter().any(|end| path.ends_with(end)) || request.method() == "PATCH";
    let factor = if is_long { LONGER } else { 1 };
    if dashboard::has(path) {
        if app.config.token.is_none() && direct_host(request.headers()).is_none() {
            return refuse(foreign_origin());
        }
    } else if path != "/livez" && path != "/readyz" && !site_health::has(path) {
        let is_scrape = request.method() == "GET" && path.ends_with("/metrics");
        let allowed = match &app.config.token {
            Some(token) => {
                let given = request.headers().get(header::AUTHORIZATION).map_or(&b""[..], |value| value.as_bytes());
                let attempt = app.attempts.begin(connection.address.ip(), given).await;
                attempt.map_err(|_| too_many_attempts()).and_then(|attempt| {
                    if app.is_viewer(request.headers()) {
                        attempt.succeeded();
                        return check_view(request.method(), path);
                    }
                    let checked = check_token(request.headers(), token);
                    if checked.is_ok() {
                        attempt.succeeded()
                    } else {
                        attempt.failed()
                    }
                    checked
                })
            }
            None if !is_scrape && has_passwords(&app) && !connection.is_of_own_user() => Err(foreign_user()),
            None => check_origin(request.headers()),
        };
        if let Err(error) = allowed.and_then(|()| connection.authorize(&app.authorized)) {
            return refuse(error);
        }
    }
    let timeout = app.config.request_timeout * factor;
    match tokio::time::timeout(timeout, next.run(request)).await {
        Ok(response) => response,
        Err(_) => refuse(ApiError::unknown_outcome("the request timed out")),
    }
}

fn has_passwords(app: &App) -> bool {
    app.service.cluster().is_ok_and(|cluster| cluster.member.has_passwords())
}
