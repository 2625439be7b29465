//! The files of the dashboard. They hold no data, so they need no token.

use axum::Router;
use axum::http::header;
use axum::routing::get;

/// Only the member's own files and routes, no markup from strings, and no frame around the page.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Path, media type and content.
const FILES: [(&str, &str, &str); 16] = [
    ("/", "text/html; charset=utf-8", include_str!("dashboard/index.html")),
    ("/dashboard/icon.svg", "image/svg+xml", include_str!("dashboard/icon.svg")),
    ("/dashboard/style.css", "text/css; charset=utf-8", include_str!("dashboard/style.css")),
    ("/dashboard/main.js", SCRIPT, include_str!("dashboard/main.js")),
    ("/dashboard/api.js", SCRIPT, include_str!("dashboard/api.js")),
    ("/dashboard/charts.js", SCRIPT, include_str!("dashboard/charts.js")),
    ("/dashboard/dom.js", SCRIPT, include_str!("dashboard/dom.js")),
    ("/dashboard/events.js", SCRIPT, include_str!("dashboard/events.js")),
    ("/dashboard/indexes.js", SCRIPT, include_str!("dashboard/indexes.js")),
    ("/dashboard/lists.js", SCRIPT, include_str!("dashboard/lists.js")),
    ("/dashboard/memory.js", SCRIPT, include_str!("dashboard/memory.js")),
    ("/dashboard/dialogs.js", SCRIPT, include_str!("dashboard/dialogs.js")),
    ("/dashboard/sites.js", SCRIPT, include_str!("dashboard/sites.js")),
    ("/dashboard/tenants.js", SCRIPT, include_str!("dashboard/tenants.js")),
    ("/dashboard/usage.js", SCRIPT, include_str!("dashboard/usage.js")),
    ("/dashboard/views.js", SCRIPT, include_str!("dashboard/views.js")),
];

pub(super) fn has(path: &str) -> bool {
    FILES.iter().any(|(known, _, _)| *known == path)
}

pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    FILES.into_iter().fold(Router::new(), |router, (path, kind, content)| {
        let headers = [
            (header::CONTENT_TYPE, kind),
            (header::CACHE_CONTROL, "no-cache"),
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_FRAME_OPTIONS, "DENY"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        ];
        router.route(path, get(async move || (headers, content)))
    })
}
