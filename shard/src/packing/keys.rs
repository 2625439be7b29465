//! The keys of this process, in a file as `age-keygen` writes it. The first key encrypts, and all keys decrypt.
//!
//! Like the credentials of a store, the file belongs to the process, and is read for each use. So a new key needs no
//! restart.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use age::secrecy::zeroize::Zeroizing;
use age::x25519::Identity;
use parking_lot::Mutex;

/// The public half of a key.
#[expect(deprecated, reason = "age prefers post-quantum keys, but released key files have these")]
pub(super) type Recipient = age::x25519::Recipient;

/// Room for 300 keys with their comments.
const MAX_FILE_BYTES: u64 = 64 << 10;

static KEY_FILE: Mutex<Option<PathBuf>> = Mutex::new(None);

/// Selects the file whose keys this process uses from now on.
pub fn use_key_file(file: &Path) {
    *KEY_FILE.lock() = Some(file.to_owned());
}

/// Checks that a file has valid keys.
///
/// # Errors
/// If it has none, or cannot be read.
pub fn check_key_file(file: &Path) -> io::Result<()> {
    Keys::read_from(file.to_owned()).map(drop)
}

pub(crate) fn key_file() -> Option<PathBuf> {
    KEY_FILE.lock().clone()
}

/// A key is missing, wrong or unusable. The file that needs the key may be intact.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct KeyError(String);

/// Its kind is never `NotFound`, which callers would take for a missing backup.
pub(super) fn key_error(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, KeyError(text))
}

/// Whether the cause of an error is a missing, wrong or unusable key.
pub fn is_key_error(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<KeyError>())
}

/// The content of the key file.
pub(super) struct Keys {
    pub(super) file: PathBuf,
    /// Invariant: there is at least one.
    pub(super) identities: Vec<Identity>,
}

impl Keys {
    /// Returns `None` if this process has no key file.
    pub(super) fn read() -> io::Result<Option<Self>> {
        key_file().map(Self::read_from).transpose()
    }

    pub(super) fn read_from(file: PathBuf) -> io::Result<Self> {
        match read_text(&file).and_then(|text| parse(&text)) {
            Ok(identities) => Ok(Self { file, identities }),
            Err(why) => Err(key_error(format!("cannot use the key file {}: {why}", file.display()))),
        }
    }

    /// Their public halves, in the same order.
    pub(super) fn recipients(&self) -> Vec<Recipient> {
        self.identities.iter().map(Identity::to_public).collect()
    }
}

fn read_text(file: &Path) -> io::Result<Zeroizing<String>> {
    // A pipe would be empty at the second use, or block.
    let metadata = fs::metadata(file)?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        return Err(io::Error::other("it must be a regular file of at most 64 KB"));
    }

    let mut text = Zeroizing::new(String::with_capacity(metadata.len() as usize));
    File::open(file)?.take(MAX_FILE_BYTES).read_to_string(&mut text)?;
    Ok(text)
}

/// No error repeats a line, which may be a key with a typo.
fn parse(text: &str) -> io::Result<Vec<Identity>> {
    let mut identities = Vec::new();
    for (line, number) in text.lines().map(str::trim).zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let invalid = format!("line {number} is not a secret key like AGE-SECRET-KEY-1..., which 'age-keygen' creates");
        identities.push(line.parse().map_err(|_| io::Error::other(invalid))?);
    }

    if identities.is_empty() {
        return Err(io::Error::other("it has no key; create one with 'age-keygen'"));
    }
    Ok(identities)
}
