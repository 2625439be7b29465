//! Finds what can be restored from a folder of backups.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry::{Occupied, Vacant};
use std::io;
use std::path::{Path, PathBuf};

use quorate_storage::backup::Reader;
use serde::Serialize;

use super::archives::CHANGES;
use super::retention::positions_of;
use super::segments::Segments;
use crate::catalog::DEFAULT_TENANT;
use crate::objects;

/// A backup in a folder.
#[derive(Debug, Serialize)]
pub struct ListedBackup {
    /// Its path or URL.
    pub file: PathBuf,
    /// Its size.
    pub bytes: u64,
    /// When it was taken, in milliseconds since 1970; `None` if its head is damaged.
    pub taken_ms: Option<u64>,
    /// The archives that continue it.
    pub changes: Vec<ListedChanges>,
}

/// How far an archive continues a backup.
#[derive(Debug, Serialize)]
pub struct ListedChanges {
    /// Its tenant.
    pub tenant: String,
    /// Its path or URL.
    pub dir: PathBuf,
    /// The time of its last change before any gap.
    pub until_ms: u64,
}

/// Lists the files named `*.backup`, the oldest first. Reads only their heads.
///
/// # Errors
/// If the folder or one of its archives cannot be read.
pub fn list(dir: &Path) -> io::Result<Vec<ListedBackup>> {
    let (mut listed, mut archives) = (Vec::new(), BTreeMap::new());
    for entry in objects::list(dir, "")?.into_iter().filter(|entry| entry.name.ends_with(".backup")) {
        let file = dir.join(&entry.name);
        let taken_ms = match objects::open(&file) {
            // A member has just deleted it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            input => Reader::open(input?).ok().map(|reader| reader.head().taken_ms),
        };

        let (prefix, mut changes) = (String::from_iter(entry.name.split_inclusive('-').take(3)), Vec::new());
        for (folder, start) in positions_of(&file)?.unwrap_or_default() {
            let dir = dir.join(format!("{prefix}{folder}"));
            let archive = match archives.entry(dir.clone()) {
                Occupied(open) => open.into_mut(),
                Vacant(place) => place.insert(Segments::open(&dir)?),
            };
            let tenant = folder.split_once(&format!("-{CHANGES}-")).map_or(DEFAULT_TENANT, |(_, name)| name).to_owned();
            changes.extend(archive.reach(start.series, start.index)?.map(|until_ms| ListedChanges {
                tenant,
                dir,
                until_ms,
            }));
        }
        listed.push(ListedBackup { file, bytes: entry.bytes, taken_ms, changes });
    }

    listed.sort_by_key(|backup| backup.taken_ms);
    Ok(listed)
}
