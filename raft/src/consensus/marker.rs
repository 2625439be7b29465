//! Marker files with facts that a restarted member needs before it reads its log.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_storage::disk::{Disk, read_file, write_file_atomically};

use crate::types::GroupId;

/// Begins the text of [`Marker::damaged`] while the replica repairs itself.
pub(crate) const REPAIRING: &str = "repairing: ";
/// Precedes the path of a file in that text, once the replica has kept the state that it gave up.
pub(crate) const KEPT_IN: &str = ". The former data is kept in ";

/// Returns the file that marks the state of the replica in `dir` as damaged.
#[doc(hidden)]
pub fn damage_marker_path(dir: &Path, group: GroupId) -> PathBuf {
    dir.join(format!("group-{group}.damaged"))
}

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

    /// Records that this member's data differs from what the log says, so that its checkpoint must not be served.
    /// Contains the reason. Unless that begins with [`REPAIRING`], the member does not start again.
    pub(crate) fn damaged(disk: Arc<dyn Disk>, dir: &Path, group: GroupId) -> Self {
        Self { disk, path: damage_marker_path(dir, group) }
    }

    /// Records that the replica's state is no unconfirmed copy of another one (`independence.rs`).
    pub(crate) fn independent(disk: Arc<dyn Disk>, dir: &Path, group: GroupId) -> Self {
        Self { disk, path: dir.join(format!("group-{group}.independent")) }
    }

    /// Holds the position and the membership of the last checkpoint, so that the replica can vote without that
    /// checkpoint.
    pub(crate) fn position(disk: Arc<dyn Disk>, dir: &Path, group: GroupId) -> Self {
        Self { disk, path: dir.join(format!("group-{group}.position")) }
    }

    /// Records that the replica is a witness. The catalog forgets that as soon as it drops the replica.
    pub(crate) fn witness(disk: Arc<dyn Disk>, dir: &Path, group: GroupId) -> Self {
        Self { disk, path: dir.join(format!("group-{group}.witness")) }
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
        let bytes = self.read_bytes()?;
        Some(String::from_utf8_lossy(&bytes).trim().to_owned())
    }

    /// Writes it durably. Blocks.
    pub(crate) fn write(&self, text: &str) -> io::Result<()> {
        self.write_bytes(format!("{text}\n").as_bytes())
    }

    pub(crate) fn read_bytes(&self) -> Option<Vec<u8>> {
        read_file(&*self.disk, &self.path).ok()
    }

    pub(crate) fn write_bytes(&self, bytes: &[u8]) -> io::Result<()> {
        write_file_atomically(&*self.disk, &self.path, bytes)
    }

    /// Removes it durably. Blocks.
    pub(crate) fn remove(&self) -> io::Result<()> {
        self.disk.remove(&self.path)?;
        self.path.parent().map_or(Ok(()), |dir| self.disk.sync_dir(dir))
    }
}
