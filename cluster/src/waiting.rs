//! Serves the admin port of a process that has not joined a group yet: it reports that the process is alive, but not a
//! member.
//!
//! Without these responses, two new members that try to join through each other would both wait for a timeout.
//!
//! The responses are written by hand, and `httparse` reads the requests. The admin port's real server, axum, is not
//! built for the simulator, which has to run this code: its responses decide which process creates a cluster
//! ([`crate::forming`]).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_common::tls::{self, Tls};
use quorate_raft::{Backoff, Unauthenticated, spawn};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::admin_client::MAX_HEADERS;
use crate::api::extension::ExtendedNotJoined;
use crate::api::{ApiError, Candidate, NotJoined};

/// Maximum number of connections; further ones replace older ones.
const MAX_CONNECTIONS: usize = 64;
/// Timeout for a request and its response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a request.
const MAX_REQUEST_BYTES: usize = 64 << 10;

const NOT_JOINED: &str = "this member has not joined a cluster yet";

/// The state of a process that belongs to no group yet.
pub struct Waiting {
    state: Mutex<JoinProgress>,
}

struct JoinProgress {
    candidate: Candidate,
    is_witness: bool,
    /// What the process waits for; empty if unknown.
    reason: String,
}

impl Waiting {
    /// `run` is a random number; `initial_members` are sorted.
    pub fn new(run: u64, initial_members: Vec<String>) -> Self {
        let candidate = Candidate { run, initial_members, joining: false };
        Self { state: Mutex::new(JoinProgress { candidate, is_witness: false, reason: String::new() }) }
    }

    /// Sets whether the process will join as a witness. That must not change during a run.
    #[doc(hidden)]
    #[must_use]
    pub fn with_witness_role(mut self, is_witness: bool) -> Self {
        self.state.get_mut().is_witness = is_witness;
        self
    }

    pub(crate) fn is_witness(&self) -> bool {
        self.state.lock().is_witness
    }

    /// The state that this process reports to others.
    pub fn candidate(&self) -> Candidate {
        self.state.lock().candidate.clone()
    }

    /// Sets [`Candidate::joining`]. Invariant: true before this process asks a group to add it, until it is certain
    /// that it will not use the response.
    pub fn set_joining(&self, joining: bool) {
        self.state.lock().candidate.joining = joining;
    }

    /// Sets the reason why this process waits, for `/readyz`. Logs a new reason.
    pub fn explain(&self, reason: &str) {
        let mut state = self.state.lock();
        if state.reason != reason {
            reason.clone_into(&mut state.reason);
            tracing::info!("this member has not joined a cluster yet: {reason}");
        }
    }

    /// Returns the message for a client: that this process has not joined, and why.
    fn message(&self) -> String {
        match &*self.state.lock().reason {
            "" => NOT_JOINED.to_owned(),
            reason => format!("{NOT_JOINED}: {reason}"),
        }
    }

    /// Returns the HTTP response to a request. The process is alive, but not ready, and serves nothing else.
    fn response_to(&self, request: &Received<'_>) -> String {
        const UNAVAILABLE: &str = "503 Service Unavailable";

        match request {
            Received::Get(path) if path.starts_with("/livez") => http_response("200 OK", "text/plain", "ok\n"),
            Received::Get(path) if path.starts_with("/readyz") => {
                let body = format!("[-]joined failed: {}\nreadyz check failed\n", self.message());
                http_response(UNAVAILABLE, "text/plain", &body)
            }
            _ => {
                let error = ApiError::new(503, "joining", self.message(), "use a member of the cluster");
                let base = NotJoined { error, candidate: self.candidate() };
                let answer = ExtendedNotJoined { base, witness: self.is_witness() };
                http_response(UNAVAILABLE, "application/json", &serde_json::to_string(&answer).unwrap_or_default())
            }
        }
    }
}

/// Answers requests until it is dropped.
pub async fn answer(port: &TcpListener, tls: Option<Arc<dyn Tls>>, waiting: &Arc<Waiting>) -> std::convert::Infallible {
    let connections = Arc::new(Unauthenticated::default());
    let mut backoff = Backoff::brief();
    loop {
        let Ok((stream, address)) = port.accept().await else {
            // Probably out of file descriptors; retrying at once would spin.
            backoff.pause().await;
            continue;
        };
        backoff.reset();

        let (place, replaced) = connections.enter(address.ip(), MAX_CONNECTIONS);
        let tls = tls.clone();
        let waiting = waiting.clone();
        spawn(async move {
            tokio::select! {
                biased;
                _ = timeout(CONNECTION_TIMEOUT, serve_connection(stream, tls, &waiting)) => {}
                () = replaced => {}
            }
            drop(place);
        });
    }
}

/// Answers one request, and closes the connection.
async fn serve_connection(stream: TcpStream, tls: Option<Arc<dyn Tls>>, waiting: &Waiting) -> std::io::Result<()> {
    let mut stream = tls::accept_admin(tls.as_ref(), stream).await?;

    // Read the body too, because closing a socket with unread bytes would discard the response.
    let mut input = Vec::new();
    while Received::parse(&input) == Received::Incomplete && input.len() < MAX_REQUEST_BYTES {
        if stream.read_buf(&mut input).await? == 0 {
            return Ok(());
        }
    }

    let response = waiting.response_to(&Received::parse(&input));
    stream.write_all(response.as_bytes()).await?;
    stream.flush().await?;
    stream.shutdown().await
}

/// What a connection has sent so far.
#[derive(PartialEq, Eq)]
enum Received<'a> {
    /// A part of the head or of the body is missing.
    Incomplete,
    /// A GET request for this path.
    Get(&'a str),
    /// Another request, or bytes that are not HTTP.
    Other,
}

impl<'a> Received<'a> {
    fn parse(input: &'a [u8]) -> Self {
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut request = httparse::Request::new(&mut headers);
        let head_len = match request.parse(input) {
            Ok(httparse::Status::Complete(head_len)) => head_len,
            Ok(httparse::Status::Partial) => return Self::Incomplete,
            Err(_) => return Self::Other,
        };

        if input.len() - head_len < content_length(request.headers).unwrap_or(0) {
            return Self::Incomplete;
        }

        match request.path {
            Some(path) if request.method == Some("GET") => Self::Get(path),
            _ => Self::Other,
        }
    }
}

fn content_length(headers: &[httparse::Header<'_>]) -> Option<usize> {
    let header = headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"))?;
    str::from_utf8(header.value).ok()?.parse().ok()
}

fn http_response(status: &str, content_type: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status}\r\ncontent-type: {content_type}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{AddMember, WantedRole};
    use crate::join::{Access, JoinError, join};

    #[tokio::test]
    async fn silent_connections_keep_nobody_out() {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap();
        let waiting = Arc::new(Waiting::new(1, Vec::new()));
        let ask = async {
            let mut silent = Vec::new();
            for _ in 0..=MAX_CONNECTIONS {
                silent.push(TcpStream::connect(address).await.unwrap());
            }
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(b"GET /livez HTTP/1.1\r\n\r\n").await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            answer
        };
        let answer = tokio::select! {
            answer = ask => answer,
            never = answer(&port, None, &waiting) => match never {},
        };
        assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
    }

    #[tokio::test]
    async fn a_waiting_process_says_so_at_once() {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", port.local_addr().unwrap());
        let address = |port: u16| format!("127.0.0.1:{port}");
        let role = WantedRole::Voter;
        let wish = AddMember {
            peer: address(17004),
            client: address(7004),
            admin: address(8004),
            role,
            level: 0,
            proof: None,
        };
        let (urls, access) = ([url], Access::default());
        let waiting = Arc::new(Waiting::new(1, Vec::new()));
        let error = tokio::select! {
            joined = join(&urls, &access, &wish, Some(Duration::from_millis(1))) => joined.unwrap_err(),
            never = answer(&port, None, &waiting) => match never {},
        };
        // With this error instead of a timeout, the caller asks the next address without waiting.
        assert!(matches!(&error, JoinError::TimedOut { last, .. } if last == NOT_JOINED), "{error}");
    }
}
