//! Marker files with facts that a restarted member needs before it reads its log.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_storage::disk::{Disk, read_file, write_file_atomically};

use crate::types::GroupId;

/// A file in the data directory that records one fact about a group or the member.
#[derive(Clone)]
pub(crate) struct Marker {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl Marker {
    /// Records that this directory has held a log of the group. Without the marker, a member that has lost its log, its
    /// checkpoint and so its votes would look like a new one.
    pub(crate) fn begun(disk: Arc<dyn Disk>, dir: &Path, group: GroupId) -> Self {
        Self { disk, path: dir.join(format!("group-{group}.begun")) }
    }

    /// Records that this member's data is damaged, so that it must not start again. Contains the reason.
    pub(crate) fn damaged(disk: Arc<dyn Disk>, dir: &Path, group: GroupId) -> Self {
        Self { disk, path: dir.join(format!("group-{group}.damaged")) }
    }

    /// Holds the indexes of the entries on which the state machine panicked.
    pub(crate) fn panicked(disk: Arc<dyn Disk>, dir: &Path, group: GroupId) -> Self {
        Self { disk, path: dir.join(format!("group-{group}.panicked")) }
    }

    /// Holds the longest promise to a leader that may bind this member after a restart, in milliseconds.
    pub(crate) fn promise(disk: Arc<dyn Disk>, dir: &Path) -> Self {
        Self { disk, path: dir.join("promise") }
    }

    pub(crate) fn exists(&self) -> bool {
        self.disk.open(&self.path).is_ok()
    }

    /// Returns its text.
    pub(crate) fn read(&self) -> Option<String> {
        let bytes = read_file(&*self.disk, &self.path).ok()?;
        Some(String::from_utf8_lossy(&bytes).trim().to_owned())
    }

    /// Writes it durably. Blocks.
    pub(crate) fn write(&self, text: &str) -> io::Result<()> {
        write_file_atomically(&*self.disk, &self.path, format!("{text}\n").as_bytes())
    }
}
