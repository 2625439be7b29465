//! Lists a folder of a store.
//!
//! A URL with doubled slashes, such as `s3://bucket//x`, gives keys with empty parts. Stores treat those in three ways:
//!
//! | the store | example | so |
//! |---|---|---|
//! | keeps them | AWS | the URL works as it is |
//! | drops them from a key, but not from the prefix of a listing | MinIO, after the bucket | the listing uses the plain spelling |
//! | rejects them | MinIO, elsewhere | backups use the plain spelling for everything |

use std::io;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;

use super::Entry;
use super::http::{elements, field, parse, time_field};
use super::s3::Object;

/// A prefix for listings whose entries do not matter.
const PROBE: &str = "quorate-probe";

impl Object {
    /// See [`super::list`].
    pub(super) fn list(&self, prefix: &str) -> io::Result<Vec<Entry>> {
        let entries = self.list_as_spelled(prefix)?;
        let Some(plain) = self.plain_spelling().filter(|_| entries.is_empty()) else { return Ok(entries) };

        let candidates = match plain.list_as_spelled(prefix) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(entries),
            candidates => candidates?,
        };

        // If only the plain spelling has a file, the store keeps two folders. A file that neither has was just deleted.
        let Some(file) = candidates.iter().find(|entry| entry.modified.is_some()) else { return Ok(entries) };
        let is_other_folder = !self.has(&file.name)? && plain.has(&file.name)?;
        Ok(if is_other_folder { entries } else { candidates })
    }

    /// The URL of the plain spelling, if the store rejects this folder's and accepts that one.
    pub(super) fn replacement(&self) -> io::Result<Option<PathBuf>> {
        let Some(plain) = self.plain_spelling() else { return Ok(None) };
        match self.list_as_spelled(PROBE) {
            Ok(_) => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                plain.list_as_spelled(PROBE)?;

                // The first refusal may have been an outage that has just ended.
                let is_rejected = self.list_as_spelled(PROBE).is_err_and(|again| again.kind() == error.kind());
                Ok(is_rejected.then(|| format!("s3://{}/{}", plain.bucket, plain.key).into()))
            }
            Err(error) => Err(error),
        }
    }

    /// What the keys in this folder begin with.
    fn folder(&self) -> String {
        let separator = if self.key.is_empty() || self.key.ends_with('/') { "" } else { "/" };
        format!("{}{separator}", self.key)
    }

    /// The folder without the empty parts of its key; `None` if it has none.
    fn plain_spelling(&self) -> Option<Self> {
        let parts = Vec::from_iter(self.key.split('/').filter(|part| !part.is_empty()));
        Some(self.with_key(&parts.join("/"))).filter(|plain| plain.folder() != self.folder())
    }

    /// Whether the folder has an object of this name, readable or not.
    fn has(&self, name: &str) -> io::Result<bool> {
        match self.with_key(&format!("{}{name}", self.folder())).call("HEAD", &[], &[], &[]) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) if error.kind() != io::ErrorKind::PermissionDenied => Err(error),
            _ => Ok(true),
        }
    }

    fn list_as_spelled(&self, prefix: &str) -> io::Result<Vec<Entry>> {
        let folder = self.folder();
        let prefix = format!("{folder}{prefix}");
        let mut entries = Vec::new();
        let mut token = String::new();

        loop {
            // Without the encoding, one key with a control character would make the whole response invalid XML.
            let mut query = vec![("list-type", "2"), ("delimiter", "/"), ("encoding-type", "url"), ("prefix", &prefix)];
            query.extend((!token.is_empty()).then_some(("continuation-token", &*token)));
            let (_, text) = self.with_key("").call("GET", &query, &[], &[])?;
            let document = parse(&text)?;
            let page = elements(document.root(), "ListBucketResult").next();
            let page = page.ok_or_else(|| io::Error::other("the response of the store is not a listing"))?;

            let is_encoded = field(page, "EncodingType") == "url";
            for (element, key) in [("Contents", "Key"), ("CommonPrefixes", "Prefix")] {
                entries.extend(elements(page, element).filter_map(|node| {
                    let key = if is_encoded { decode(field(node, key))? } else { field(node, key).to_owned() };
                    let name = key.strip_prefix(&folder)?.trim_end_matches('/').to_owned();
                    let bytes = field(node, "Size").parse().unwrap_or(0);
                    Some(Entry { name, bytes, modified: time_field(node, "LastModified") })
                }));
            }

            match (field(page, "IsTruncated"), field(page, "NextContinuationToken")) {
                ("true", next) if !next.is_empty() && next != token => next.clone_into(&mut token),
                ("true", _) => return Err(io::Error::other("the store does not continue its listing")),
                _ => return Ok(entries),
            }
        }
    }
}

/// Decodes a key of a listing, in which `+` is a space. `None` unless it is UTF-8.
fn decode(key: &str) -> Option<String> {
    percent_decode_str(&key.replace('+', " ")).decode_utf8().ok().map(String::from)
}
