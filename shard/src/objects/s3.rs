//! Requests about one key of a bucket.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use md5::{Digest, Md5};
use quorate_raft::Backoff;

use super::credentials::{Source, endpoint, region};
use super::http::{Headers, Response, send};
use super::is_url;
use super::options::{Addressing, addressing, invalid, kms_key};
use super::signature::{Request, encode, query_string, sign};

/// With their pauses, they outlast an outage of about 20 seconds.
const ATTEMPTS: usize = 9;

/// Asks for the store's own encryption, and confirms it in a response.
const ENCRYPTION: &str = "x-amz-server-side-encryption";
const KMS: &str = "aws:kms";

type Pairs<'a> = &'a [(&'a str, &'a str)];

/// An object, or the prefix of some.
#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) bucket: String,
    pub(super) key: String,
}

/// Where a request goes.
struct Address {
    /// With its colon.
    scheme: String,
    /// With its port, if it has one.
    host: String,
    /// Encoded.
    path: String,
}

fn is_ip_address(host: &str) -> bool {
    let name = host.split(':').next().unwrap_or_default();
    host.starts_with('[') || name.parse::<std::net::Ipv4Addr>().is_ok()
}

/// Fails if there is a KMS key, and the response to a PUT does not confirm it. A store may ignore headers that it does
/// not know.
pub(super) fn check_encryption(response: &Headers) -> io::Result<()> {
    let is_confirmed = response.get(ENCRYPTION).is_some_and(|kind| kind.starts_with(KMS));
    if kms_key()?.is_some() && !is_confirmed {
        return Err(invalid("the store ignores QUORATE_S3_KMS_KEY_ID; unset it, and encrypt with backup-key-file"));
    }
    Ok(())
}

/// Repeats a step while its errors may pass.
pub(super) fn retry<T>(mut step: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    use io::ErrorKind::{InvalidInput, NotFound, PermissionDenied};

    let mut pauses = Backoff::new(Duration::from_millis(100), Duration::from_secs(8));
    for _ in 1..ATTEMPTS {
        match step() {
            Err(error) if !matches!(error.kind(), InvalidInput | NotFound | PermissionDenied) => {
                tracing::debug!(%error, "retrying a request to the object store");
                std::thread::sleep(pauses.next_pause());
            }
            done => return done,
        }
    }
    step()
}

impl Object {
    /// `None` for a local path.
    pub(super) fn at(path: &Path) -> io::Result<Option<Self>> {
        let Some((scheme, rest)) = path.to_str().filter(|_| is_url(path)).and_then(|url| url.split_once("://")) else {
            return Ok(None);
        };
        if !scheme.eq_ignore_ascii_case("s3") {
            return Err(invalid("only s3:// URLs are supported; AWS_ENDPOINT_URL names a store other than AWS"));
        }

        let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.is_empty() || encode(bucket) != bucket || key.split('/').any(|part| matches!(part, "." | "..")) {
            return Err(invalid("expected s3://BUCKET/KEY; AWS_ENDPOINT_URL names a store other than AWS"));
        }
        let object = Self { bucket: bucket.to_owned(), key: key.to_owned() };
        object.address("").map(|_| Some(object))
    }

    /// Another key of the same bucket. The empty one is the bucket itself.
    pub(super) fn with_key(&self, key: &str) -> Self {
        Self { bucket: self.bucket.clone(), key: key.to_owned() }
    }

    fn address(&self, region: &str) -> io::Result<Address> {
        let custom = endpoint("S3");
        // AWS' certificate covers only one label, and a custom host may have no names below it.
        let prefers_path = custom.is_some() || self.bucket.contains('.');
        let style = addressing()?.unwrap_or(if prefers_path { Addressing::Path } else { Addressing::Virtual });

        let url = custom.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com")) + "/";
        let (scheme, host, base) = match url.splitn(4, '/').collect::<Vec<_>>()[..] {
            [scheme @ ("http:" | "https:"), "", host, base] if !host.contains('@') => (scheme.to_owned(), host, base),
            _ => return Err(invalid("AWS_ENDPOINT_URL_S3 and AWS_ENDPOINT_URL must be like https://HOST:PORT")),
        };

        let bucket = &self.bucket;
        let key = encode(&self.key).replace("%2F", "/");
        match style {
            Addressing::Path => Ok(Address { scheme, host: host.to_owned(), path: format!("/{base}{bucket}/{key}") }),
            Addressing::Virtual if is_ip_address(host) => Err(invalid(
                "QUORATE_S3_ADDRESSING_STYLE=virtual needs an endpoint with a host name, not an IP address",
            )),
            Addressing::Virtual => {
                Ok(Address { scheme, host: format!("{bucket}.{host}"), path: format!("/{base}{key}") })
            }
        }
    }

    /// Signs and sends a request, once.
    pub(super) fn send(&self, method: &str, query: Pairs<'_>, headers: Pairs<'_>, body: &[u8]) -> io::Result<Response> {
        let now = SystemTime::now();
        let region = region();
        let query = query_string(query);
        let Address { scheme, host, path } = self.address(&region)?;
        let url = format!("{scheme}//{host}{path}?{query}");

        let mut headers = Headers::from_iter(headers.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())));
        headers.insert("host".to_owned(), host);
        if method == "PUT" {
            // A bucket with Object Lock requires a checksum, although the signature covers the body already.
            headers.insert("content-md5".to_owned(), BASE64_STANDARD.encode(Md5::digest(body)));
        }

        let seconds = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let time = chrono::DateTime::from_timestamp(seconds as i64, 0).unwrap_or_default().format("%Y%m%dT%H%M%SZ");
        let request = Request { method, path: &path, query: &query, headers, body };
        let headers = sign(request, &Source::find()?.credentials(now)?, &region, &time.to_string());

        send(method, url.trim_end_matches('?'), &headers, body)
    }

    /// Sends a request that creates the object or begins its upload, with retries. Asks the store to encrypt the object
    /// if there is a KMS key. The caller must pass a response to [`check_encryption`].
    pub(super) fn create(
        &self,
        method: &str,
        query: Pairs<'_>,
        headers: Pairs<'_>,
        body: &[u8],
    ) -> io::Result<(Headers, String)> {
        let key = kms_key()?;
        let mut headers = headers.to_vec();
        if let Some(key) = &key {
            headers.extend([(ENCRYPTION, KMS), ("x-amz-server-side-encryption-aws-kms-key-id", key.as_str())]);
        }
        self.call(method, query, &headers, body)
    }

    /// The headers and the text of a successful response, with retries.
    pub(super) fn call(
        &self,
        method: &str,
        query: Pairs<'_>,
        headers: Pairs<'_>,
        body: &[u8],
    ) -> io::Result<(Headers, String)> {
        retry(|| {
            let mut response = self.send(method, query, headers, body)?;
            response.text().map(|text| (response.headers, text))
        })
    }
}
