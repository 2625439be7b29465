//! Answers requests about the group's link.

use std::sync::Arc;

use quorate_link::{Error, Links, promote, verify};
use serde_json::{Value, json};

use quorate_cluster::api::{ApiError, LinkRequest};

/// Works only on the leader.
pub(crate) async fn answer(links: &Arc<Links>, request: LinkRequest) -> Result<Value, ApiError> {
    let links = links.clone();
    let answer = async move {
        Ok(match request {
            LinkRequest::Status => json!(links.view()),
            LinkRequest::Start(origin) => json!(links.start(origin).await?),
            LinkRequest::Resume(resume) => json!(links.resume(resume).await?),
            LinkRequest::Verify(cursor) => json!(verify::page(&links, cursor).await?),
            LinkRequest::Promote(how) => json!(promote::promote(&links, how).await?),
            LinkRequest::Cancel => json!(links.cancel().await?),
        })
    };
    // In a task of its own: a cut-over must not end half done when its client disconnects.
    quorate_raft::spawn(answer)
        .await
        .map_err(|_| ApiError::unknown_outcome("the request was interrupted"))?
        .map_err(api_error)
}

/// Converts an error of a link.
pub(crate) fn api_error(error: Error) -> ApiError {
    match error {
        Error::Temporary(message) => ApiError::new(503, "unavailable", message, "remove the cause, and try again"),
        error => ApiError::new(409, "refused", error.to_string(), "the tenant's data was not changed"),
    }
}
