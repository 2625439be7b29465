//! AWS' Signature Version 4.

use std::time::SystemTime;

use base16ct::lower::encode_string as hex;
use hmac::{Hmac, KeyInit, Mac};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use sha2::{Digest, Sha256};

use super::http::Headers;

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Not `Debug`, so that no log can have them.
#[derive(Clone)]
pub(super) struct Credentials {
    pub(super) id: String,
    pub(super) secret: String,
    pub(super) token: Option<String>,
}

/// Credentials that expire.
#[derive(Clone)]
pub(super) struct Temporary {
    pub(super) credentials: Credentials,
    pub(super) expires: SystemTime,
}

/// What a signature covers. The path and the query are encoded.
pub(super) struct Request<'a> {
    pub(super) method: &'a str,
    pub(super) path: &'a str,
    pub(super) query: &'a str,
    pub(super) headers: Headers,
    pub(super) body: &'a [u8],
}

pub(super) fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

pub(super) fn query_string(pairs: &[(&str, &str)]) -> String {
    let mut pairs = pairs.to_vec();
    pairs.sort_unstable();
    Vec::from_iter(pairs.iter().map(|(name, value)| format!("{name}={}", encode(value)))).join("&")
}

fn hmac(key: &[u8], text: &str) -> sha2::digest::Output<Sha256> {
    let mac = Hmac::<Sha256>::new_from_slice(key).expect("a key may have any length");
    mac.chain_update(text).finalize().into_bytes()
}

/// Returns the headers with the signature. That covers the digest of the body, so the store rejects a damaged one.
/// `time` is like `20260131T120000Z`.
pub(super) fn sign(request: Request<'_>, credentials: &Credentials, region: &str, time: &str) -> Headers {
    let Request { method, path, query, mut headers, body } = request;
    let digest = hex(&Sha256::digest(body));
    headers.extend([("x-amz-content-sha256".to_owned(), digest.clone()), ("x-amz-date".to_owned(), time.to_owned())]);
    headers.extend(credentials.token.clone().map(|token| ("x-amz-security-token".to_owned(), token)));

    let names = Vec::from_iter(headers.keys().cloned()).join(";");
    let lines: String = headers.iter().flat_map(|(name, value)| [name, ":", value, "\n"]).collect();
    let canonical = hex(&Sha256::digest(format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{digest}")));

    let scope = format!("{}/{region}/s3/aws4_request", &time[..8]);
    let key = scope
        .split('/')
        .fold(format!("AWS4{}", credentials.secret).into_bytes(), |key, part| hmac(&key, part).to_vec());
    let signature = hex(&hmac(&key, &format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{canonical}")));

    let id = &credentials.id;
    let value = format!("AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}");
    headers.insert("authorization".to_owned(), value);
    headers
}
