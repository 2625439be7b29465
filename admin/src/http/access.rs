//! Who may send a request: anybody with the token, or else only programs and pages on this machine.

use std::net::IpAddr;

use axum::http::{HeaderMap, Method, header};

use quorate_cluster::api::ApiError;

pub(super) fn too_many_attempts() -> ApiError {
    ApiError::new(
        429,
        "too_many_attempts",
        "too many requests from this address had a missing or wrong admin token",
        "use the right token, and try again in a few seconds",
    )
}

pub(super) fn check_token(headers: &HeaderMap, token: &str) -> Result<(), ApiError> {
    let given = headers.get(header::AUTHORIZATION).map(|value| value.as_bytes()).and_then(|value| {
        let (scheme, token) = value.split_at_checked(7)?;
        scheme.eq_ignore_ascii_case(b"bearer ").then_some(token.trim_ascii())
    });
    match given {
        Some(given) if same(given, token.as_bytes()) => Ok(()),
        // Only a client that knows the token learns this.
        Some(given) if !given.is_empty() && same(given, token.as_bytes().trim_ascii()) => Err(ApiError::new(
            401,
            "unauthorized",
            "this member's admin token begins or ends with whitespace, which HTTP cannot carry",
            "remove the whitespace from 'admin-token' or from its file, and restart the member",
        )),
        _ => Err(ApiError::new(
            401,
            "unauthorized",
            "missing or wrong admin token",
            "send Authorization: Bearer TOKEN; on the command line, pass --token or set QUORATE_ADMIN_TOKEN",
        )),
    }
}

/// The `viewer-token` gets only these routes, also those of a tenant.
pub(super) fn check_view(method: &Method, path: &str) -> Result<(), ApiError> {
    const VIEWS: [&str; 9] =
        ["/status", "/overview", "/members", "/tenants", "/shards", "/link", "/site", "/metrics", "/openapi.json"];

    let refusal =
        || ApiError::new(403, "viewer", "this token may only look", "nothing was changed: use the admin token");
    (method == Method::GET && VIEWS.iter().any(|end| path.ends_with(end))).then_some(()).ok_or_else(refusal)
}

/// Compares in constant time, so that the duration reveals nothing about the token.
fn same(given: &[u8], wanted: &[u8]) -> bool {
    let mut differ = u8::from(given.len() != wanted.len());
    for (at, byte) in given.iter().enumerate() {
        differ |= byte ^ wanted.get(at % wanted.len().max(1)).copied().unwrap_or(0);
    }
    std::hint::black_box(differ) == 0
}

/// A web page in a local browser can reach loopback, too. Its requests name another site in `Origin` or
/// `Sec-Fetch-Site`, or, after DNS rebinding, have a host name in `Host`.
pub(super) fn check_origin(headers: &HeaderMap) -> Result<(), ApiError> {
    let host = direct_host(headers).ok_or_else(foreign_origin)?;
    let is_own = |origin: &str| ["http://", "https://"].iter().any(|scheme| origin.strip_prefix(scheme) == Some(host));
    let own_origin = headers.get(header::ORIGIN).is_none_or(|origin| origin.to_str().is_ok_and(is_own));
    let own_site = headers.get("sec-fetch-site").is_none_or(|site| site == "none" || site == "same-origin");
    (own_origin && own_site).then_some(()).ok_or_else(foreign_origin)
}

/// The `Host` header, if it names an IP address or localhost.
pub(super) fn direct_host(headers: &HeaderMap) -> Option<&str> {
    let host = headers.get(header::HOST).and_then(|h| h.to_str().ok()).unwrap_or("localhost");
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        _ => host,
    };
    let name = name.trim_start_matches('[').trim_end_matches(']');
    (name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()).then_some(host)
}

pub(super) fn foreign_origin() -> ApiError {
    ApiError::new(
        403,
        "foreign_origin",
        "without an admin token, requests must go to an IP address or localhost and must not come from another web page",
        "set admin-token to allow other requests",
    )
}

pub(super) fn foreign_user() -> ApiError {
    ApiError::new(
        403,
        "foreign_user",
        "clients need a password, so without an admin token this port serves only root and the member's system user",
        "nothing was changed: use one of these users, or set admin-token",
    )
}
