//! Reads what a stored backup says about itself: its head, and its position in each archive.
//!
//! Invariant: one file never fails its caller. What is wrong with it becomes its [`Condition`].

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use quorate_storage::backup::{BackupError, Head, Reader};

use super::file::Start;
use super::history::is_lasting;
use super::names::{BACKUP, CHANGES, POSITIONS, tenant_of};
use crate::catalog::DEFAULT_TENANT;
use crate::objects::{self, Entry};
use crate::packing::{Unpacker, is_key_error};

/// A larger file of positions is foreign.
const MAX_POSITIONS_BYTES: u64 = 16 << 20;

/// A backup's position in each archive, by the archive's name without the prefix.
pub(super) type Positions = BTreeMap<String, Start>;

/// Whether the head of a backup can be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Readable {
        taken_ms: u64,
    },
    /// Its content is not a backup.
    Damaged,
    /// It may be intact, as in Glacier.
    Unreadable(Obstacle),
}

/// Why a backup or an archive cannot be read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Obstacle {
    pub(super) text: String,
    /// Its key is missing, wrong or unusable.
    pub(super) lacks_key: bool,
}

impl From<&io::Error> for Obstacle {
    fn from(error: &io::Error) -> Self {
        Self { text: error.to_string(), lacks_key: is_key_error(error) }
    }
}

/// A file with the extension of a backup.
#[derive(Clone, Debug)]
pub(super) struct Stored {
    pub(super) entry: Entry,
    pub(super) condition: Condition,
    /// `None` if they are unknown: the backup may then need any archive.
    pub(super) positions: Option<Positions>,
}

impl Stored {
    pub(super) fn is_readable(&self) -> bool {
        matches!(self.condition, Condition::Readable { .. })
    }
}

/// The files of a folder, at one moment.
pub(super) struct Listing<'a> {
    dir: &'a Path,
    prefix: &'a str,
    entries: BTreeMap<String, Entry>,
}

impl<'a> Listing<'a> {
    /// Lists the files whose names begin with `prefix`. Blocks.
    pub(super) fn read(dir: &'a Path, prefix: &'a str) -> io::Result<Self> {
        let entries = objects::list(dir, prefix)?.into_iter().map(|entry| (entry.name.clone(), entry)).collect();
        Ok(Self { dir, prefix, entries })
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    /// Reads a backup's head and its positions. Returns `None` if it has been deleted meanwhile. Blocks.
    ///
    /// # Errors
    /// If the whole folder has become unreadable.
    pub(super) fn examine(&self, entry: &Entry) -> io::Result<Option<Stored>> {
        // Opening a pipe would block.
        let head = if entry.bytes == 0 { Ok(None) } else { read_head(&self.dir.join(&entry.name)) };
        let condition = match &head {
            Ok(Some(head)) => Condition::Readable { taken_ms: head.taken_ms },
            Ok(None) => Condition::Damaged,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                self.check_outage(error)?;
                Condition::Unreadable(error.into())
            }
        };
        let start_of_default = head.ok().flatten().and_then(|head| Start::of(&head));

        let stem = entry.name.strip_suffix(BACKUP).unwrap_or(&entry.name);
        let mut positions = match self.entries.get(&format!("{stem}{POSITIONS}")) {
            Some(file) => self.positions_in(file)?,
            None if matches!(condition, Condition::Unreadable(_)) => None,
            // No change log was on, or an early release has taken it, which archived only `default`.
            None => Some(start_of_default.map(|start| (CHANGES.to_owned(), start)).into_iter().collect()),
        };

        // The positions of version 0.5.0 lack the checksum, but the head has that of `default`.
        for (folder, start) in positions.iter_mut().flatten() {
            if tenant_of(folder) == Some(DEFAULT_TENANT) {
                *start = start_of_default.unwrap_or(*start);
            }
        }
        Ok(Some(Stored { entry: entry.clone(), condition, positions }))
    }

    /// Reads a file of positions. Returns `None` if it is damaged or unreadable. Blocks.
    ///
    /// # Errors
    /// If the whole folder has become unreadable.
    pub(super) fn positions_in(&self, file: &Entry) -> io::Result<Option<Positions>> {
        if !(1..=MAX_POSITIONS_BYTES).contains(&file.bytes) {
            return Ok(None);
        }
        let json = match objects::read(&self.dir.join(&file.name)) {
            Ok(json) => json,
            Err(error) => return self.check_outage(&error).map(|()| None),
        };

        // Retention deletes the folders that it finds here.
        let names_archives = |positions: &Positions| positions.keys().all(|folder| tenant_of(folder).is_some());
        Ok(serde_json::from_slice(&json).ok().filter(names_archives))
    }

    /// Fails if the error of one file is that of its store. Otherwise each further file would wait for all its retries.
    fn check_outage(&self, error: &io::Error) -> io::Result<()> {
        if is_lasting(error) { Ok(()) } else { objects::list(self.dir, self.prefix).map(drop) }
    }
}

/// Returns `None` if the file is not a backup. Blocks.
fn read_head(path: &Path) -> io::Result<Option<Head>> {
    let content = Unpacker::new(objects::open(path)?).map_err(BackupError::Io);
    match content.and_then(Reader::open) {
        Ok(reader) => Ok(Some(reader.head().clone())),
        // Its compression or its encryption is damaged.
        Err(BackupError::Io(error)) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
        Err(BackupError::Io(error)) => Err(error),
        Err(error @ BackupError::Version(_)) => Err(io::Error::new(io::ErrorKind::InvalidData, error)),
        Err(BackupError::Foreign | BackupError::Cut(_) | BackupError::Damaged { .. }) => Ok(None),
    }
}
