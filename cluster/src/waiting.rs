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

use crate::api::{ApiError, Candidate, NotJoined};
use crate::join::HEADERS;

/// Maximum number of connections; further ones replace older ones.
const CONNECTIONS: usize = 64;
/// Timeout for a request and its response.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a request.
const REQUEST_BYTES: usize = 64 << 10;

const WORDS: &str = "this member has not joined a cluster yet";

/// The state of a process that belongs to no group yet.
pub struct Waiting {
    state: Mutex<JoinProgress>,
}

struct JoinProgress {
    candidate: Candidate,
    /// What the process waits for; empty if unknown.
    reason: String,
}

impl Waiting {
    /// `run` is a random number; `initial_members` are sorted.
    pub fn new(run: u64, initial_members: Vec<String>) -> Self {
        let candidate = Candidate { run, initial_members, joining: false };
        Self { state: Mutex::new(JoinProgress { candidate, reason: String::new() }) }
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

    fn words(&self) -> String {
        match &*self.state.lock().reason {
            "" => WORDS.to_owned(),
            reason => format!("{WORDS}: {reason}"),
        }
    }
}

/// Answers requests until it is dropped.
pub async fn answer(port: &TcpListener, tls: Option<Arc<dyn Tls>>, waiting: &Arc<Waiting>) -> std::convert::Infallible {
    let open = Arc::new(Unauthenticated::default());
    let mut backoff = Backoff::brief();
    loop {
        match port.accept().await {
            Ok((stream, address)) => {
                backoff.reset();
                let (pending, replaced) = open.enter(address.ip(), CONNECTIONS);
                let (tls, waiting) = (tls.clone(), waiting.clone());
                spawn(async move {
                    tokio::select! {
                        biased;
                        _ = tokio::time::timeout(TIMEOUT, one(stream, tls, &waiting)) => {}
                        () = replaced => {}
                    }
                    drop(pending);
                });
            }
            // Probably out of file descriptors; retrying at once would spin.
            Err(_) => backoff.pause().await,
        }
    }
}

async fn one(stream: TcpStream, tls: Option<Arc<dyn Tls>>, waiting: &Waiting) -> std::io::Result<()> {
    let mut stream = tls::accept_admin(tls.as_ref(), stream).await?;
    let mut request = Vec::new();
    while path_of(&request).is_none() && request.len() < REQUEST_BYTES {
        if stream.read_buf(&mut request).await? == 0 {
            return Ok(());
        }
    }
    let (words, path) = (waiting.words(), path_of(&request).unwrap_or_default());
    let (status, kind, body) = if path.starts_with("/livez") {
        ("200 OK", "text/plain", "ok\n".to_owned())
    } else if path.starts_with("/readyz") {
        ("503 Service Unavailable", "text/plain", format!("[-]joined failed: {words}\nreadyz check failed\n"))
    } else {
        let error = ApiError::new(503, "joining", words, "use a member of the cluster");
        let answer = NotJoined { error, candidate: waiting.candidate() };
        ("503 Service Unavailable", "application/json", serde_json::to_string(&answer).unwrap_or_default())
    };
    let answer = format!(
        "HTTP/1.1 {status}\r\ncontent-type: {kind}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(answer.as_bytes()).await?;
    stream.flush().await?;
    stream.shutdown().await
}

/// The path of a GET request, and an empty one for anything else. `None` while head or body are incomplete: closing
/// with unread bytes would discard the response.
fn path_of(bytes: &[u8]) -> Option<&str> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS];
    let mut request = httparse::Request::new(&mut headers);
    let head = match request.parse(bytes) {
        Ok(httparse::Status::Complete(head)) => head,
        Ok(httparse::Status::Partial) => return None,
        Err(_) => return Some(""),
    };
    let length = request.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"));
    let length: Option<usize> = length.and_then(|header| str::from_utf8(header.value).ok()?.parse().ok());
    let path = request.path.filter(|_| request.method == Some("GET"));
    (bytes.len() - head >= length.unwrap_or(0)).then(|| path.unwrap_or_default())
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
            for _ in 0..=CONNECTIONS {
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
        assert!(matches!(&error, JoinError::TimedOut { last, .. } if last == WORDS), "{error}");
    }
}
