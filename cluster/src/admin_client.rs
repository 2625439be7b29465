//! Sends HTTP requests to the admin ports of other processes. A process needs this while it cannot use the peer
//! protocol: before it has joined a group, or after all addresses have changed.
//!
//! The requests are written by hand, and `httparse` reads the responses. The command line's client, ureq, does not fit
//! here: it blocks on sockets of the operating system, while the simulator runs this code on its own network. This
//! client also has to use the member's own [`Tls`]. It only ever talks to an admin port, with one request on each
//! connection.

use std::io::{Error, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use quorate_common::config::Settings;
use quorate_common::tls::Tls;
use quorate_raft::{Backoff, Stream};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::api::ApiError;

/// Maximum size of a response; it has a few hundred bytes per member.
const MAX_RESPONSE_BYTES: u64 = 4 << 20;
/// Maximum number of header lines in a request or a response, as in hyper.
pub(crate) const MAX_HEADERS: usize = 100;
/// Timeout of one request. It is long, because a membership change may have to wait for an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The pauses between two rounds over all addresses, for a caller that retries a membership change.
pub(crate) const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(300), Duration::from_secs(5));

const NOT_HTTP: &str = "the response is not HTTP: is this the port for clients or peers, and not the admin port?";

/// Credentials for requests to other members, and the group to which those members must belong.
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

    /// Returns the header line that carries the token, or an empty string without a usable token.
    fn authorization_header(&self) -> String {
        match &self.token {
            // A line end in the token would inject another header.
            Some(token) if token.bytes().all(|byte| byte.is_ascii_graphic()) => {
                format!("authorization: Bearer {token}\r\n")
            }
            _ => String::new(),
        }
    }
}

/// A text that is not the address of an admin port.
#[derive(Debug)]
pub(crate) struct InvalidUrl {
    pub(crate) url: String,
    pub(crate) why: &'static str,
}

/// Why a request has not succeeded.
pub(crate) enum RequestFailure {
    /// The member has rejected the request, and would do so again.
    Rejected(ApiError),
    /// The request can be retried. Holds the reason.
    Temporary(String),
}

/// An HTTP response.
pub(crate) struct Response {
    pub(crate) status: u16,
    body: Vec<u8>,
}

impl Response {
    /// Returns `None` if the bytes are not HTTP. The admin port always sends a length, so chunked encoding is not
    /// supported.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut head = httparse::Response::new(&mut headers);
        let httparse::Status::Complete(head_len) = head.parse(bytes).ok()? else { return None };
        Some(Self { status: head.code?, body: bytes[head_len..].to_vec() })
    }

    /// Decodes the body, whatever the status is.
    pub(crate) fn json<T: DeserializeOwned>(&self) -> Result<T, String> {
        serde_json::from_slice(&self.body).map_err(|error| format!("unexpected response: {error}"))
    }
}

/// Returns whether a retry may succeed after an error with this HTTP status and this code. Callers give the code
/// `unknown` to a response that is no [`ApiError`].
pub(crate) fn is_temporary(status: u16, code: &str) -> bool {
    status >= 500 || status == 429 || matches!(code, "busy" | "unknown")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scheme {
    Http,
    Https,
}

/// The admin port of another process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AdminPort {
    /// The address as the operator has written it, for messages.
    pub(crate) url: String,
    scheme: Scheme,
    /// `HOST:PORT`.
    address: String,
    /// The path of the URL, which precedes that of each request.
    path_prefix: String,
}

impl AdminPort {
    pub(crate) fn parse_all(urls: &[String], access: &Access) -> Result<Vec<Self>, InvalidUrl> {
        urls.iter().map(|url| Self::parse(url, access)).collect()
    }

    /// Parses `[SCHEME://]HOST:PORT[/PATH]`.
    pub(crate) fn parse(url: &str, access: &Access) -> Result<Self, InvalidUrl> {
        let invalid = |why| Err(InvalidUrl { url: url.to_owned(), why });

        let (scheme, rest) = match url.split_once("://") {
            Some(("http", rest)) => (Scheme::Http, rest),
            Some(("https", rest)) => (Scheme::Https, rest),
            Some(_) => return invalid("expected http://HOST:PORT or https://HOST:PORT"),
            None if access.https => (Scheme::Https, url),
            None => (Scheme::Http, url),
        };
        let (address, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));

        let has_host_and_port =
            address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        if !has_host_and_port {
            return invalid("expected http://HOST:PORT with the admin port of a member");
        }
        if rest.bytes().any(|byte| byte == b' ' || byte.is_ascii_control()) {
            return invalid("it contains a space or a control character");
        }

        let path_prefix = path.trim_end_matches('/').to_owned();
        Ok(Self { url: url.to_owned(), scheme, address: address.to_owned(), path_prefix })
    }

    /// Returns the URL of another member of the same group, which has this admin address.
    pub(crate) fn url_of_other(&self, admin: &str) -> String {
        match self.scheme {
            Scheme::Http => format!("http://{admin}"),
            Scheme::Https => format!("https://{admin}"),
        }
    }

    /// Sends a request, and decodes the response of a success.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        method: &str,
        path: &str,
        access: &Access,
        body: &[u8],
    ) -> Result<T, RequestFailure> {
        let response = self.send_with_timeout(method, path, access, body).await.map_err(RequestFailure::Temporary)?;
        let status = response.status;
        if status == 200 {
            return response.json().map_err(RequestFailure::Temporary);
        }

        match response.json::<ApiError>() {
            Ok(error) if is_temporary(status, &error.code) => Err(RequestFailure::Temporary(error.message)),
            Ok(error) => Err(RequestFailure::Rejected(error)),
            Err(_) => Err(RequestFailure::Temporary(format!("unexpected HTTP status {status}"))),
        }
    }

    /// Sends a request, and waits for [`REQUEST_TIMEOUT`]. The error says why there is no response.
    pub(crate) async fn send_with_timeout(
        &self,
        method: &str,
        path: &str,
        access: &Access,
        body: &[u8],
    ) -> Result<Response, String> {
        match timeout(REQUEST_TIMEOUT, self.send(method, path, access, body)).await {
            Ok(response) => response.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no response within {} s", REQUEST_TIMEOUT.as_secs())),
        }
    }

    /// Sends a request on a new connection. Only the connecting has a timeout.
    pub(crate) async fn send(
        &self,
        method: &str,
        path: &str,
        access: &Access,
        body: &[u8],
    ) -> std::io::Result<Response> {
        let mut stream = self.connect(access).await?;

        let authorization = access.authorization_header();
        let head = format!(
            "{method} {}{path} HTTP/1.1\r\nhost: {}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
             {authorization}connection: close\r\n\r\n",
            self.path_prefix,
            self.address,
            body.len(),
        );
        stream.write_all(head.as_bytes()).await?;
        stream.write_all(body).await?;
        stream.flush().await?;

        // The server closes the connection after its response.
        let mut received = Vec::new();
        stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut received).await?;
        Response::parse(&received).ok_or_else(|| Error::new(ErrorKind::InvalidData, NOT_HTTP))
    }

    async fn connect(&self, access: &Access) -> std::io::Result<Stream> {
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(self.address.as_str()))
            .await
            .map_err(|_| Error::new(ErrorKind::TimedOut, "connection timed out after 3 s"))??;
        if self.scheme == Scheme::Http {
            return Ok(Stream::Plain(stream));
        }

        let tls = access.tls.as_ref().ok_or_else(|| Error::other("HTTPS is not available"))?;
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host);
        // A certificate names an IPv6 address without its brackets.
        tls.connect_admin(host.trim_matches(['[', ']']), stream).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_checked() {
        let parse = |url, https| AdminPort::parse(url, &Access { https, ..Access::default() });
        assert_eq!(parse("http://a:1/x/", false).unwrap().path_prefix, "/x");
        assert_eq!(parse("a:1", false).unwrap().address, "a:1");
        for bad in ["http://a", "ftp://a:1", "http://:1", "http://a:99999", "http://a:1/ b"] {
            assert!(parse(bad, false).is_err(), "{bad}");
        }

        let is_secure = |url, https| parse(url, https).unwrap().scheme == Scheme::Https;
        assert!(is_secure("a:1", true) && is_secure("https://a:1", false));
        assert!(!is_secure("a:1", false) && !is_secure("http://a:1", true));
        assert!(Response::parse(b"SSH-2.0\r\n\r\n").is_none());
    }
}
