//! Joins a group: `--join URL…` asks the admin port of any member to add this one.
//!
//! Retrying after a lost response is safe: until the new member has contacted the group, the group returns the same
//! response for the same addresses. A rejection is final; any other error is retried at the next address.
//!
//! `Target::request` writes its HTTP request by hand, and `httparse` reads the response. The command line's client,
//! ureq, does not fit here: it blocks on sockets of the operating system, while the simulator runs this code on its own
//! network. This client also has to use the member's own [`Tls`]. It only ever talks to an admin port, with one request
//! on each connection.

use std::io::{Error, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use quorate_common::config::Settings;
use quorate_common::tls::Tls;
use quorate_raft::{Backoff, Stream};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use crate::api::{AddMember, AddedView, ApiError, StatusView};

/// The identity that a new member stores.
pub type Identity = AddedView;

/// Maximum size of a response; it has a few hundred bytes per member.
const ANSWER_BYTES: u64 = 4 << 20;
/// Maximum number of header lines in a request or a response, as in hyper.
pub(crate) const HEADERS: usize = 100;
/// Timeout of one attempt: a membership change may have to wait for an election.
pub(crate) const ATTEMPT: Duration = Duration::from_secs(30);
const CONNECT: Duration = Duration::from_secs(3);
/// The pauses between two rounds over all addresses.
pub(crate) const PAUSES: Backoff = Backoff::new(Duration::from_millis(300), Duration::from_secs(5));

const NOT_HTTP: &str = "the response is not HTTP: is this the port for clients or peers, and not the admin port?";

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

/// Credentials for requests to other members, and what those must be.
#[derive(Clone, Default)]
pub struct Access {
    /// The admin token.
    pub token: Option<Arc<str>>,
    /// Needed for HTTPS.
    pub tls: Option<Arc<dyn Tls>>,
    /// Whether an address without a scheme means `https://`. The token must not travel without TLS if members require
    /// it.
    pub https: bool,
    /// `expected-group`. Invariant: this process asks no other group for a change, and accepts no identity from one.
    pub group: Option<Arc<str>>,
}

impl Access {
    /// The access that a member with these settings has.
    pub fn new(settings: &Settings, tls: Option<Arc<dyn Tls>>) -> Self {
        Self { token: settings.admin_token(), tls, https: settings.requires_https(), group: settings.expected_group() }
    }

    /// Checks the group of the member that has answered. Another address may still lead to the expected group.
    pub(crate) fn check_group(&self, found: &str) -> Result<(), String> {
        match &self.group {
            Some(expected) if **expected != *found => {
                Err(format!("it belongs to cluster {found}, but 'expected-group' is {expected}"))
            }
            _ => Ok(()),
        }
    }
}

/// Checks that these are admin addresses, without contacting them.
///
/// # Errors
/// For the first invalid one.
pub fn check_urls(urls: &[String]) -> Result<(), JoinError> {
    Target::all(urls, &Access::default()).map(drop)
}

/// Asks the members at the addresses in turn until one has added this member. `timeout`: `None` waits
/// forever.
pub async fn join(
    urls: &[String],
    access: &Access,
    wish: &AddMember,
    timeout: Option<Duration>,
) -> Result<Identity, JoinError> {
    let targets = Target::all(urls, access)?;
    if targets.is_empty() {
        return Err(JoinError::Url { url: String::new(), why: "at least one address is required" });
    }
    let begun = Instant::now();
    let mut pauses = PAUSES;
    let mut last = String::new();
    tracing::info!(urls = urls.join(" "), "joining a cluster");
    loop {
        for target in &targets {
            match ask(target, access, wish).await {
                Ok(added) => {
                    tracing::info!(member = added.id, group = added.group, "joined the cluster");
                    return Ok(added);
                }
                Err(Failure::Refused(error)) => {
                    return Err(JoinError::Refused { url: target.url.clone(), error });
                }
                Err(Failure::Later(problem)) => {
                    if problem != last {
                        tracing::warn!(url = target.url, "cannot join the cluster yet, retrying: {problem}");
                    }
                    last = problem;
                }
            }
        }

        let pause = pauses.next_pause();
        if let Some(timeout) = timeout.filter(|timeout| begun.elapsed() + pause >= *timeout) {
            return Err(JoinError::TimedOut { timeout, last });
        }
        sleep(pause).await;
    }
}

/// Reasons why a group did not add a member.
pub(crate) enum Failure {
    /// A final rejection.
    Refused(ApiError),
    /// A temporary error, for which the request can be retried.
    Later(String),
}

/// Asks one member to add this one.
pub(crate) async fn ask(target: &Target, access: &Access, wish: &AddMember) -> Result<AddedView, Failure> {
    if access.group.is_some() {
        // First, because another group would keep the member that it has added.
        let status: StatusView = request(target, "GET", "/v1/status", access, b"").await?;
        access.check_group(&status.group).map_err(Failure::Later)?;
    }
    let mut answer = ask_once(target, access, wish).await;
    let mut wish = wish.clone();
    while let Err(Failure::Refused(error)) = &answer
        && let Some(older) = wish.for_old_group(error)
    {
        wish = older;
        answer = ask_once(target, access, &wish).await;
    }
    answer
}

async fn ask_once(target: &Target, access: &Access, wish: &AddMember) -> Result<AddedView, Failure> {
    let body = serde_json::to_vec(wish).unwrap_or_default();
    let added: AddedView = request(target, "POST", "/v1/members", access, &body).await?;
    access.check_group(&added.group).map_err(Failure::Later)?;
    Ok(added)
}

pub(crate) async fn request<T: DeserializeOwned>(
    target: &Target,
    method: &str,
    path: &str,
    access: &Access,
    body: &[u8],
) -> Result<T, Failure> {
    let answer = tokio::time::timeout(ATTEMPT, target.request(method, path, access, body));
    let (status, body) = match answer.await {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) => return Err(Failure::Later(error.to_string())),
        Err(_) => {
            return Err(Failure::Later(format!("no response within {} s", ATTEMPT.as_secs())));
        }
    };
    if status == 200 {
        return parse(&body).map_err(Failure::Later);
    }
    let error: ApiError = parse(&body).unwrap_or_else(|_| {
        ApiError::new(status, "unknown", format!("unexpected HTTP status {status}"), "check that this is an admin port")
    });
    let again = status >= 500 || status == 429 || error.code == "busy" || error.code == "unknown";
    if again { Err(Failure::Later(error.message)) } else { Err(Failure::Refused(error)) }
}

pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    serde_json::from_slice(body).map_err(|error| format!("unexpected response: {error}"))
}

/// An address to ask.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) url: String,
    secure: bool,
    address: String,
    prefix: String,
}

impl Target {
    pub(crate) fn all(urls: &[String], access: &Access) -> Result<Vec<Self>, JoinError> {
        urls.iter().map(|url| Self::parse(url, access)).collect()
    }

    pub(crate) fn parse(url: &str, access: &Access) -> Result<Self, JoinError> {
        let bad = |why| Err(JoinError::Url { url: url.to_owned(), why });
        let (secure, rest) = match url.split_once("://") {
            Some(("http", rest)) => (false, rest),
            Some(("https", rest)) => (true, rest),
            Some(_) => return bad("expected http://HOST:PORT or https://HOST:PORT"),
            None => (access.https, url),
        };
        let (address, prefix) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if !address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()) {
            return bad("expected http://HOST:PORT with the admin port of a member");
        }
        if rest.bytes().any(|b| b <= b' ' || b == 0x7f) {
            return bad("it contains a space or a control character");
        }
        let (address, prefix) = (address.to_owned(), prefix.trim_end_matches('/').to_owned());
        Ok(Self { url: url.to_owned(), secure, address, prefix })
    }

    /// The URL of another member of the same group, which has this admin address.
    pub(crate) fn url_of(&self, admin: &str) -> String {
        format!("{}://{admin}", if self.secure { "https" } else { "http" })
    }

    async fn connect(&self, access: &Access) -> std::io::Result<Stream> {
        let stream = tokio::time::timeout(CONNECT, TcpStream::connect(self.address.as_str()))
            .await
            .map_err(|_| Error::new(ErrorKind::TimedOut, "connection timed out after 3 s"))??;
        if !self.secure {
            return Ok(Stream::Plain(stream));
        }
        let tls = access.tls.as_ref().ok_or_else(|| Error::other("HTTPS is not available"))?;
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host);
        tls.connect_admin(host.trim_matches(['[', ']']), stream).await
    }

    /// Sends one request. Returns the status and the body.
    pub(crate) async fn request(
        &self,
        method: &str,
        path: &str,
        access: &Access,
        body: &[u8],
    ) -> std::io::Result<(u16, Vec<u8>)> {
        let mut stream = self.connect(access).await?;
        let authorization = match &access.token {
            // A line end in the token would inject another header.
            Some(token) if token.bytes().all(|b| b > b' ' && b < 0x7f) => {
                format!("authorization: Bearer {token}\r\n")
            }
            _ => String::new(),
        };
        let head = format!(
            "{method} {}{path} HTTP/1.1\r\nhost: {}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
             {authorization}connection: close\r\n\r\n",
            self.prefix,
            self.address,
            body.len(),
        );
        stream.write_all(head.as_bytes()).await?;
        stream.write_all(body).await?;
        stream.flush().await?;
        let mut answer = Vec::new();
        stream.take(ANSWER_BYTES).read_to_end(&mut answer).await?;
        split_answer(&answer).ok_or_else(|| Error::new(ErrorKind::InvalidData, NOT_HTTP))
    }
}

/// Splits a response into status and body. Our server always sends a length, so chunked encoding is not supported.
fn split_answer(answer: &[u8]) -> Option<(u16, Vec<u8>)> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head) = response.parse(answer).ok()? else { return None };
    Some((response.code?, answer[head..].to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::WantedRole;
    use tokio::net::TcpListener;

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

    #[test]
    fn addresses_are_checked() {
        let parse = |url, https| Target::parse(url, &Access { https, ..Access::default() });
        assert_eq!(parse("http://a:1/x/", false).unwrap().prefix, "/x");
        assert_eq!(parse("a:1", false).unwrap().address, "a:1");
        for bad in ["http://a", "ftp://a:1", "http://:1", "http://a:99999", "http://a:1/ b"] {
            assert!(parse(bad, false).is_err(), "{bad}");
        }
        let secure = |url, https| parse(url, https).unwrap().secure;
        assert!(secure("a:1", true) && secure("https://a:1", false));
        assert!(!secure("a:1", false) && !secure("http://a:1", true));
        assert!(split_answer(b"SSH-2.0\r\n\r\n").is_none());
    }
}
