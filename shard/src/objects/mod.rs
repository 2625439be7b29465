//! Files that may be objects in an S3-compatible store: each function takes a local path, or `s3://BUCKET/KEY`. All of
//! them block.
//!
//! | module | contents |
//! |---|---|
//! | `transfer` | uploads in parts, and downloads that resume |
//! | `parts` | the sizes of those parts |
//! | `listing` | the entries of a folder, however its URL is spelled |
//! | `s3` | S3's requests, with retries |
//! | `credentials`, `container`, `signature` | who sends them |
//! | `options` | the variables `QUORATE_S3_*` |
//! | `http` | the connection |

mod container;
mod credentials;
mod http;
mod listing;
mod options;
mod parts;
mod s3;
mod signature;
mod transfer;

use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use self::s3::Object;
use self::transfer::Download;
pub use self::transfer::Upload;

/// Whether the path is a URL, of any scheme.
pub fn is_url(path: &Path) -> bool {
    path.to_str().is_some_and(quorate_common::config::is_url)
}

/// Checks a URL, the variables for its store, and that there are credentials for it. Sends nothing.
///
/// # Errors
/// If it cannot work.
pub fn check(path: &Path) -> io::Result<()> {
    if Object::at(path)?.is_some() {
        credentials::Source::find()?;
        options::kms_key()?;
        options::part_bytes()?;
    }
    Ok(())
}

/// A file or a folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its name within its folder.
    pub name: String,
    /// The size of a file.
    pub bytes: u64,
    /// When a file was written; `None` for a folder.
    pub modified: Option<SystemTime>,
}

/// The entries of a folder whose names begin with `prefix`. A missing folder has none.
///
/// # Errors
/// If the folder cannot be read.
pub fn list(dir: &Path, prefix: &str) -> io::Result<Vec<Entry>> {
    if let Some(folder) = Object::at(dir)? {
        return folder.list(prefix);
    }

    let entry = |found: fs::DirEntry| {
        let name = found.file_name().into_string().ok().filter(|name| name.starts_with(prefix))?;
        let facts = fs::metadata(found.path()).ok()?;
        Some(Entry { name, bytes: facts.len(), modified: facts.modified().ok().filter(|_| !facts.is_dir()) })
    };
    match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => Ok(entries?.flatten().filter_map(entry).collect()),
    }
}

/// The spelling of a folder that its store accepts. Some stores reject a URL with doubled slashes, and then it loses
/// them. Sends nothing for any other URL.
///
/// # Errors
/// If the store accepts neither spelling.
pub(crate) fn accepted_spelling(dir: &Path) -> io::Result<PathBuf> {
    match Object::at(dir) {
        Ok(Some(folder)) => Ok(folder.replacement()?.unwrap_or_else(|| dir.to_owned())),
        // The first use of an invalid URL reports it.
        Ok(None) | Err(_) => Ok(dir.to_owned()),
    }
}

/// Whether a file exists.
///
/// # Errors
/// If its store does not say.
pub fn exists(path: &Path) -> io::Result<bool> {
    let Some(object) = Object::at(path)? else { return Ok(path.exists()) };
    match Download::begin(object) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => found.map(|_| true),
    }
}

/// A file that is open for reading.
pub struct Input(Origin);

enum Origin {
    File(File),
    Object(Box<Download>),
}

/// Opens a file.
///
/// # Errors
/// If it cannot be read.
pub fn open(path: &Path) -> io::Result<Input> {
    Ok(Input(match Object::at(path)? {
        Some(object) => Origin::Object(Box::new(Download::begin(object)?)),
        None => Origin::File(File::open(path)?),
    }))
}

impl Input {
    /// Goes back to the start of the same content.
    ///
    /// # Errors
    /// For a pipe.
    pub fn rewind(&mut self) -> io::Result<()> {
        match &mut self.0 {
            Origin::File(file) => file.rewind()?,
            Origin::Object(download) => download.rewind(),
        }
        Ok(())
    }
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Origin::File(file) => file.read(buffer),
            Origin::Object(download) => download.read(buffer),
        }
    }
}

pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open(path)?.read_to_end(&mut bytes).map(|_| bytes)
}

/// Writes a small file durably. Readers see all of it or nothing.
pub(crate) fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let Some(object) = Object::at(path)? else { return write_local(path, bytes) };
    let (response, _) = object.create("PUT", &[], &[], bytes)?;

    // The object must not stay without the encryption that the operator has asked for.
    s3::check_encryption(&response).inspect_err(|_| drop(remove(path)))
}

/// A crash leaves a file for [`remove_parts`].
fn write_local(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let part = path.with_added_extension("part");
    let written = File::create(&part).and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
    written.and_then(|()| fs::rename(&part, path)).inspect_err(|_| drop(fs::remove_file(&part)))?;

    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(dir)?.sync_all()
}

pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match Object::at(path)? {
        Some(object) => object.call("DELETE", &[], &[], &[]).map(drop),
        None => fs::remove_file(path),
    }
}

/// Removes what interrupted writers have left of the files whose names begin with `prefix`.
pub(crate) fn remove_parts(dir: &Path, prefix: &str) -> io::Result<()> {
    if let Some(objects) = Object::at(&dir.join(prefix))? {
        return transfer::abort_old_uploads(&objects);
    }
    let mut parts = list(dir, prefix)?.into_iter().filter(|entry| entry.name.ends_with(".part"));
    parts.try_for_each(|part| fs::remove_file(dir.join(part.name)))
}
