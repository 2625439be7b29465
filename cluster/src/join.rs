//! Joins a group: `--join URL…` asks the admin port of any member to add this one.
//!
//! Retrying after a lost response is safe: until the new member has contacted the group, the group returns the same
//! response for the same addresses. A rejection is final; any other error is retried at the next address.

use std::time::Duration;

use tokio::time::{Instant, sleep};

pub use crate::admin_client::Access;
use crate::admin_client::{AdminPort, InvalidUrl, RETRY_PAUSES, RequestFailure};
use crate::api::extension::NewMember;
use crate::api::{AddMember, AddedView, ApiError, StatusView};

/// The identity that a new member stores.
pub type Identity = AddedView;

/// Why a member could not join.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The address is invalid.
    #[error("invalid address {url:?}: {why}")]
    Url {
        /// The address.
        url: String,
        /// The problem.
        why: &'static str,
    },
    /// The group rejected the member.
    #[error("{url} rejected the new member: {}. {}", error.message, error.hint)]
    Refused {
        /// The address that answered.
        url: String,
        /// The response.
        error: ApiError,
    },
    /// No group added the member in time.
    #[error("could not join a cluster within {} s; the last error was: {last}", timeout.as_secs())]
    TimedOut {
        /// The timeout.
        timeout: Duration,
        /// The last error.
        last: String,
    },
}

impl From<InvalidUrl> for JoinError {
    fn from(invalid: InvalidUrl) -> Self {
        Self::Url { url: invalid.url, why: invalid.why }
    }
}

/// Checks that these are admin addresses, without contacting them.
///
/// # Errors
/// For the first invalid one.
pub fn check_urls(urls: &[String]) -> Result<(), JoinError> {
    AdminPort::parse_all(urls, &Access::default())?;
    Ok(())
}

/// Asks the members at the addresses in turn until one has added this member. Without a `timeout`, it waits forever.
pub async fn join(
    urls: &[String],
    access: &Access,
    wish: &AddMember,
    timeout: Option<Duration>,
) -> Result<Identity, JoinError> {
    join_as(urls, access, &wish.clone().into(), timeout).await
}

/// Like [`join`], for a member that may be a witness.
#[doc(hidden)]
pub async fn join_as(
    urls: &[String],
    access: &Access,
    wish: &NewMember,
    timeout: Option<Duration>,
) -> Result<Identity, JoinError> {
    let ports = AdminPort::parse_all(urls, access)?;
    if ports.is_empty() {
        return Err(JoinError::Url { url: String::new(), why: "at least one address is required" });
    }
    tracing::info!(urls = urls.join(" "), "joining a cluster");

    let begun = Instant::now();
    let mut pauses = RETRY_PAUSES;
    let mut last_problem = String::new();
    loop {
        for port in &ports {
            match ask_to_add(port, access, wish).await {
                Ok(identity) => return Ok(identity),
                Err(RequestFailure::Rejected(error)) => {
                    return Err(JoinError::Refused { url: port.url.clone(), error });
                }
                Err(RequestFailure::Temporary(problem)) => {
                    if problem != last_problem {
                        tracing::warn!(url = port.url, "cannot join the cluster yet, retrying: {problem}");
                    }
                    last_problem = problem;
                }
            }
        }

        let pause = pauses.next_pause();
        if let Some(timeout) = timeout
            && begun.elapsed() + pause >= timeout
        {
            return Err(JoinError::TimedOut { timeout, last: last_problem });
        }
        sleep(pause).await;
    }
}

/// Asks one member to add this one, and logs a success.
pub(crate) async fn ask_to_add(
    port: &AdminPort,
    access: &Access,
    wish: &NewMember,
) -> Result<Identity, RequestFailure> {
    // Check `expected-group` first, because another group would keep the member that it has added.
    if access.group.is_some() {
        let status: StatusView = port.call("GET", "/v1/status", access, b"").await?;
        access.check_group(&status.group).map_err(RequestFailure::Temporary)?;
    }

    // A group of older builds rejects the fields that it does not know, so each retry omits one more.
    let mut wish = wish.clone();
    let mut answer = post_member(port, access, &wish).await;
    while let Err(RequestFailure::Rejected(error)) = &answer
        && let Some(older) = wish.base.for_old_group(error)
    {
        wish.base = older;
        answer = post_member(port, access, &wish).await;
    }

    let identity = answer?;
    tracing::info!(member = identity.id, group = identity.group, "joined the cluster");
    Ok(identity)
}

async fn post_member(port: &AdminPort, access: &Access, wish: &NewMember) -> Result<Identity, RequestFailure> {
    let body = serde_json::to_vec(wish).unwrap_or_default();
    let identity: Identity = match port.call("POST", "/v1/members", access, &body).await {
        Err(RequestFailure::Rejected(error)) => return Err(RequestFailure::Rejected(wish.explain(error))),
        answer => answer?,
    };
    access.check_group(&identity.group).map_err(RequestFailure::Temporary)?;
    Ok(identity)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::api::WantedRole;

    fn wish() -> AddMember {
        let address = |port: u16| format!("127.0.0.1:{port}");
        let role = WantedRole::Voter;
        AddMember { peer: address(17004), client: address(7004), admin: address(8004), role, level: 0, proof: None }
    }

    /// Serves one connection after the other with the given responses. Returns the requests.
    async fn answering(answers: Vec<String>) -> (String, tokio::task::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let task = tokio::spawn(async move {
            let mut seen = Vec::new();
            for answer in answers {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = vec![0; 4096];
                let mut len = 0;
                while !String::from_utf8_lossy(&request[..len]).ends_with('}') {
                    len += stream.read(&mut request[len..]).await.unwrap();
                }
                seen.push(String::from_utf8_lossy(&request[..len]).into_owned());
                stream.write_all(answer.as_bytes()).await.unwrap();
                stream.shutdown().await.unwrap();
            }
            seen
        });
        (url, task)
    }

    fn http(status: u16, body: &str) -> String {
        format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len())
    }

    #[tokio::test]
    async fn joining_retries_all_addresses() {
        let (url, task) = answering(vec![
            http(503, r#"{"code":"no_leader","message":"no leader","hint":""}"#),
            http(200, r#"{"id":4,"group":"g","incarnation":"i","members":[]}"#),
        ])
        .await;
        let closed = {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            format!("http://{}", listener.local_addr().unwrap())
        };
        let access = Access { token: Some("s3cret".into()), ..Access::default() };
        let added = join(&[closed, url], &access, &wish(), None).await.unwrap();
        assert_eq!((added.id, added.incarnation.as_str()), (4, "i"));
        let seen = task.await.unwrap();
        assert_eq!(seen.len(), 2);
        assert!(seen[1].starts_with("POST /v1/members HTTP/1.1\r\n"), "{}", seen[1]);
        assert!(seen[1].contains("\r\nauthorization: Bearer s3cret\r\n"));
        assert!(seen[1].ends_with(r#""role":"voter"}"#));
    }

    #[tokio::test]
    async fn a_rejection_is_final_and_includes_the_hint() {
        let (url, _task) = answering(vec![http(
            409,
            r#"{"code":"address_in_use","message":"member 2 has it","hint":"remove it first"}"#,
        )])
        .await;
        let error = join(&[url], &Access::default(), &wish(), None).await.unwrap_err();
        assert!(error.to_string().ends_with("rejected the new member: member 2 has it. remove it first"), "{error}");
    }

    /// Old builds reject unknown fields.
    #[tokio::test]
    async fn a_group_of_old_builds_is_asked_again_without_newer_fields() {
        let (url, task) = answering(vec![
            http(400, r#"{"code":"bad_request","message":"unknown field `level`","hint":""}"#),
            http(400, r#"{"code":"bad_request","message":"unknown field `level`","hint":""}"#),
            http(200, r#"{"id":4,"group":"g","incarnation":"i","members":[]}"#),
        ])
        .await;
        let added = join(&[url], &Access::default(), &AddMember { level: 7, ..wish() }.prove("s"), None).await.unwrap();
        assert_eq!(added.id, 4);
        let seen = task.await.unwrap();
        assert!(seen[0].contains(r#""level":7,"proof":"#), "{seen:?}");
        assert!(seen[1].ends_with(r#""level":7}"#) && !seen[2].contains("level"), "{seen:?}");
    }

    #[tokio::test]
    async fn a_witness_never_falls_back_to_a_role_that_an_old_group_knows() {
        let refusal = r#"{"code":"bad_request","message":"unknown variant `witness`","hint":""}"#;
        let (url, task) = answering(vec![http(400, refusal)]).await;
        let witness = NewMember { base: AddMember { level: 8, ..wish() }.prove("s"), is_witness: true };

        let error = join_as(&[url], &Access::default(), &witness, None).await.unwrap_err();
        assert!(error.to_string().contains("a witness needs version 0.7.0 or later on all members"), "{error}");
        assert!(task.await.unwrap()[0].contains(r#""role":"witness""#));
    }

    #[test]
    fn a_proof_fits_one_secret_and_one_address() {
        let proven = wish().prove("one");
        assert!(proven.fits("one") && !proven.fits("two") && wish().fits("any"));
        assert!(!AddMember { peer: "127.0.0.1:1".to_owned(), ..proven }.fits("one"));
    }

    #[tokio::test]
    async fn joining_ends_after_the_timeout() {
        let (url, _task) = answering(vec![]).await;
        let error = join(&[url], &Access::default(), &wish(), Some(Duration::from_millis(10))).await.unwrap_err();
        assert!(matches!(error, JoinError::TimedOut { .. }), "{error}");
    }
}
