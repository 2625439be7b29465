//! Streams large objects to and from a store.

use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use super::http::{elements, field, parse, time_field};
use super::options;
use super::parts::PartSizes;
use super::s3::{Object, check_encryption, retry};

/// Metadata that tells which upload has created an object.
const MARK: &str = "x-amz-meta-quorate-upload";
/// An upload of this age has lost its process.
const ABANDONED: Duration = Duration::from_secs(24 * 3600);

/// An object that is being written. Nothing of it is visible before [`Upload::finish`].
#[derive(Debug)]
pub struct Upload {
    object: Object,
    /// Empty once it is complete.
    id: String,
    mark: String,
    /// The ETags of the parts so far.
    parts: Vec<String>,
    sizes: PartSizes,
    buffer: Vec<u8>,
}

impl Upload {
    /// Returns `None` for a local path.
    ///
    /// # Errors
    /// If the URL is invalid, or the store fails.
    pub fn begin(path: &Path) -> io::Result<Option<Self>> {
        Self::begin_sized(path, 0)
    }

    /// Like [`Upload::begin`], for an object of about this size. Some stores accept more than 62 GB only with an
    /// estimate.
    ///
    /// # Errors
    /// If the URL is invalid, or the store fails.
    pub fn begin_sized(path: &Path, estimated_bytes: u64) -> io::Result<Option<Self>> {
        let Some(object) = Object::at(path)? else { return Ok(None) };
        check_name(&object)?;
        let sizes = options::part_bytes()?.map_or_else(|| PartSizes::for_object(estimated_bytes), PartSizes::of);

        let mark = uuid::Uuid::new_v4().to_string();
        let (_, text) = object.create("POST", &[("uploads", "")], &[(MARK, &mark)], &[])?;
        let id = field(parse(&text)?.root(), "UploadId").to_owned();
        if id.is_empty() {
            return Err(io::Error::other("the store has not begun the upload"));
        }
        Ok(Some(Self { object, id, mark, parts: Vec::new(), sizes, buffer: Vec::with_capacity(sizes.bytes_after(0)) }))
    }

    /// The size at which the present part is full.
    fn part_bytes(&self) -> usize {
        self.sizes.bytes_after(self.parts.len())
    }

    fn send_part(&mut self) -> io::Result<()> {
        let query = [("partNumber", &*(self.parts.len() + 1).to_string()), ("uploadId", &self.id)];
        let (mut headers, _) = self.object.call("PUT", &query, &[], &self.buffer)?;
        check_encryption(&headers)?;
        self.parts.push(headers.remove("etag").ok_or_else(|| io::Error::other("the store has not named a part"))?);
        self.buffer.clear();
        Ok(())
    }

    /// Makes the object visible.
    ///
    /// # Errors
    /// If the store has not confirmed that.
    pub fn finish(mut self) -> io::Result<()> {
        self.send_part()?;
        let part =
            |(tag, number): (&String, u32)| format!("<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>");
        let parts: String = self.parts.iter().zip(1..).map(part).collect();
        let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        let kind = [("content-type", "application/xml")];
        let completed = self.object.call("POST", &[("uploadId", &self.id)], &kind, body.as_bytes());

        // Only the object tells: after a lost response, the store no longer knows the upload, and a cut one can look
        // like a success.
        let found = self.object.call("HEAD", &[], &[], &[]);
        if !found.as_ref().is_ok_and(|(headers, _)| headers.get(MARK) == Some(&self.mark)) {
            return completed.and(found).and(Err(io::Error::other("the store has another object of this name")));
        }
        self.id.clear();
        Ok(())
    }
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == self.part_bytes() && !bytes.is_empty() {
            self.send_part()?;
        }
        let taken = bytes.len().min(self.part_bytes() - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if !self.id.is_empty() {
            // If this fails, the parts only take space.
            let _ = self.object.send("DELETE", &[("uploadId", &self.id)], &[], &[]);
        }
    }
}

/// Frees the parts of up to 1,000 abandoned uploads with this prefix.
pub(super) fn abort_old_uploads(prefix: &Object) -> io::Result<()> {
    let (_, text) = prefix.with_key("").call("GET", &[("uploads", ""), ("prefix", &prefix.key)], &[], &[])?;
    for upload in elements(parse(&text)?.root(), "Upload") {
        let (key, age) = (field(upload, "Key"), time_field(upload, "Initiated").and_then(|time| time.elapsed().ok()));
        if key.starts_with(&prefix.key) && age > Some(ABANDONED) {
            prefix.with_key(key).call("DELETE", &[("uploadId", field(upload, "UploadId"))], &[], &[])?;
        }
    }
    Ok(())
}

fn check_name(object: &Object) -> io::Result<()> {
    if object.key.is_empty() || object.key.ends_with('/') {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the URL names a folder: add the name of a file"));
    }
    Ok(())
}

/// Reads one version of an object, through any number of connections.
pub(super) struct Download {
    object: Object,
    etag: Option<String>,
    position: u64,
    body: Option<Box<dyn Read + Send>>,
}

impl Download {
    pub(super) fn begin(object: Object) -> io::Result<Self> {
        check_name(&object)?;
        let mut download = Self { object, etag: None, position: 0, body: None };
        download.body = Some(retry(|| download.request())?);
        Ok(download)
    }

    pub(super) fn rewind(&mut self) {
        (self.position, self.body) = (0, None);
    }

    fn request(&mut self) -> io::Result<Box<dyn Read + Send>> {
        let range = (self.position > 0).then(|| format!("bytes={}-", self.position));
        let headers = [("range", &range), ("if-match", &self.etag)];
        let headers = Vec::from_iter(headers.iter().filter_map(|(name, value)| Some((*name, value.as_deref()?))));

        let mut response = self.object.send("GET", &[], &headers, &[])?;
        if response.status != if range.is_some() { 206 } else { 200 } {
            return response.text().and(Err(io::Error::other("the store cannot resume a download")));
        }
        self.etag = response.headers.remove("etag");
        Ok(response.body)
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        retry(|| {
            let mut body = self.body.take().map_or_else(|| self.request(), Ok)?;
            let read = body.read(buffer).map_err(io::Error::other)?;
            (self.position, self.body) = (self.position + read as u64, Some(body));
            Ok(read)
        })
    }
}
