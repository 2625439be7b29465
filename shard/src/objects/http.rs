//! Sends one HTTP request, and reads the XML in which S3 and STS respond.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use roxmltree::{Document, Node};

/// A listing of 1,000 objects with the longest keys takes less.
const XML_BYTES: u64 = 8 << 20;
const MAX_TOKEN_BYTES: u64 = 64 << 10;

/// By their names in lower case.
pub(super) type Headers = BTreeMap<String, String>;

pub(super) struct Response {
    pub(super) status: u16,
    pub(super) headers: Headers,
    pub(super) body: Box<dyn Read + Send>,
}

impl Response {
    /// Reads the body, and fails if it or the status is an error. S3 also reports errors after it has sent the
    /// status 200.
    ///
    /// The kind of an error is `ResourceBusy` if another attempt may succeed.
    pub(super) fn text(&mut self) -> io::Result<String> {
        let text = io::read_to_string((&mut self.body).take(XML_BYTES))?;
        let document = parse(&text).ok();
        let error = document.as_ref().and_then(|document| elements(document.root(), "Error").next());
        if self.status < 300 && error.is_none() {
            return Ok(text);
        }

        let [code, message] = ["Code", "Message"].map(|name| error.map_or("", |error| field(error, name)));
        let kind = match (self.status, code) {
            (404, "NoSuchKey" | "") => io::ErrorKind::NotFound,
            (..300 | 408 | 429 | 500 | 502..=504, _)
            | (_, "RequestTimeout" | "IncompleteBody" | "OperationAborted")
            | (_, "XAmzContentSHA256Mismatch" | "BadDigest" | "IDPCommunicationError") => io::ErrorKind::ResourceBusy,
            _ => io::ErrorKind::PermissionDenied,
        };
        let region = self.headers.get("x-amz-bucket-region").filter(|_| matches!(self.status, 301 | 400));
        let hint = region.map(|region| format!("; set AWS_REGION to {region:.40?}")).unwrap_or_default();
        // The other fields of an error repeat the request, with its credentials.
        let said = format!("{code:.80}: {message:.300}").replace(char::is_control, " ");
        Err(io::Error::new(kind, format!("the store responds with {} {said}{hint}", self.status)))
    }
}

pub(super) fn parse(text: &str) -> io::Result<Document<'_>> {
    // Whitespace keeps the connection of a slow request alive.
    Document::parse(text.trim_start()).map_err(|_| io::Error::other("the response of the store is not XML"))
}

pub(super) fn elements<'a, 'b>(parent: Node<'a, 'b>, name: &'static str) -> impl Iterator<Item = Node<'a, 'b>> {
    parent.descendants().filter(move |node| node.tag_name().name() == name)
}

/// The text of the first such element; empty without one.
pub(super) fn field<'a>(parent: Node<'a, '_>, name: &'static str) -> &'a str {
    elements(parent, name).next().and_then(|node| node.text()).unwrap_or_default()
}

pub(super) fn time_field(parent: Node<'_, '_>, name: &'static str) -> Option<SystemTime> {
    parse_time(field(parent, name))
}

/// Parses a time like `2026-01-31T12:00:00Z`.
pub(super) fn parse_time(text: &str) -> Option<SystemTime> {
    let ms = chrono::DateTime::parse_from_rfc3339(text).ok()?.timestamp_millis();
    Some(UNIX_EPOCH + Duration::from_millis(ms.try_into().ok()?))
}

/// Reads a file with a token, which a platform may replace at any time.
pub(super) fn read_token(file: &str) -> io::Result<String> {
    let text = std::fs::File::open(file).and_then(|open| io::read_to_string(open.take(MAX_TOKEN_BYTES)));
    let unreadable = |error| io::Error::new(io::ErrorKind::InvalidInput, format!("cannot read {file}: {error}"));
    Ok(text.map_err(unreadable)?.trim().to_owned())
}

/// An environment variable, unless it is empty.
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

#[cfg(madsim)]
pub(super) fn send(_: &str, _: &str, _: &Headers, _: &[u8]) -> io::Result<Response> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(not(madsim))]
pub(super) fn send(method: &str, url: &str, headers: &Headers, body: &[u8]) -> io::Result<Response> {
    let request = ureq::http::Request::builder().method(method).uri(url);
    let request = headers.iter().fold(request, |request, (name, value)| request.header(name, value));
    let invalid = |error| io::Error::new(io::ErrorKind::InvalidInput, format!("cannot build the request: {error}"));
    let sent = match method {
        "PUT" | "POST" => agent(url)?.run(request.body(body).map_err(invalid)?),
        _ => agent(url)?.run(request.body(()).map_err(invalid)?),
    };

    let (head, body) = sent.map_err(|error| unreachable_host(url, &error))?.into_parts();
    let headers = head.headers.iter().filter_map(|(name, value)| Some((name.to_string(), value.to_str().ok()?.into())));
    Ok(Response { status: head.status.as_u16(), headers: headers.collect(), body: Box::new(body.into_reader()) })
}

#[cfg(not(madsim))]
fn unreachable_host(url: &str, error: &ureq::Error) -> io::Error {
    let host = url.split('/').nth(2).unwrap_or_default();
    let text = format!("cannot reach {host}: {error}");

    // No retry would help. ureq passes on every error of rustls with the same kind, so only the text identifies this
    // one.
    if text.contains("invalid peer certificate") {
        let hint = "if a private authority has signed its certificate, set AWS_CA_BUNDLE";
        return io::Error::new(io::ErrorKind::PermissionDenied, format!("{text}; {hint}"));
    }
    io::Error::other(text)
}

/// The pool of connections for the URL's scheme.
#[cfg(not(madsim))]
fn agent(url: &str) -> io::Result<ureq::Agent> {
    static PLAIN: std::sync::OnceLock<ureq::Agent> = std::sync::OnceLock::new();

    if url.starts_with("http://") { Ok(PLAIN.get_or_init(|| agent_config().into()).clone()) } else { secure_agent() }
}

#[cfg(not(madsim))]
fn agent_config() -> ureq::config::Config {
    const SILENCE: Option<Duration> = Some(Duration::from_secs(60));

    ureq::Agent::config_builder()
        .timeout_connect(Some(Duration::from_secs(5)))
        .timeout_send_body(Some(Duration::from_secs(600)))
        .timeout_recv_response(SILENCE)
        .timeout_per_read(SILENCE)
        .http_status_as_error(false)
        .proxy(None)
        .max_redirects(0)
        .build()
}

/// The pool for `https://`. It is replaced when the file with the authorities changes, so a new authority needs no
/// restart.
#[cfg(not(madsim))]
fn secure_agent() -> io::Result<ureq::Agent> {
    use quorate_common::tls::{Authorities, SYSTEM_AUTHORITIES};

    struct Pool {
        agent: ureq::Agent,
        file_modified: SystemTime,
    }
    static POOL: parking_lot::Mutex<Option<Pool>> = parking_lot::Mutex::new(None);

    let given = variable("AWS_CA_BUNDLE").or_else(|| variable("SSL_CERT_FILE"));
    let found = SYSTEM_AUTHORITIES.into_iter().find(|file| std::path::Path::new(file).exists());
    let file = given.as_deref().or(found).unwrap_or(SYSTEM_AUTHORITIES[0]);
    let unusable = |why: &dyn std::fmt::Display| {
        let text = format!("cannot use the authorities in {file}: {why}; set AWS_CA_BUNDLE");
        io::Error::new(io::ErrorKind::InvalidInput, text)
    };

    let file_modified = std::fs::metadata(file).and_then(|facts| facts.modified()).map_err(|why| unusable(&why))?;
    if let Some(pool) = POOL.lock().as_ref().filter(|pool| pool.file_modified == file_modified) {
        return Ok(pool.agent.clone());
    }

    let pem = std::fs::read(file).map_err(|why| unusable(&why))?;
    let authorities = Authorities::new(&pem).map_err(|why| unusable(&why))?;
    let agent = authorities.https_agent(agent_config()).map_err(|why| unusable(&why))?;
    *POOL.lock() = Some(Pool { agent: agent.clone(), file_modified });
    Ok(agent)
}
