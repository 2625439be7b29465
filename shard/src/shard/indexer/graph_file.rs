//! The file in which a replica caches its HNSW graphs, so that a restart need not link all vectors again.
//!
//! Only speed depends on the file. So its errors are logged, and never stop the member.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_common::memory::Hold;
use quorate_raft::{blocking, spawn};
use quorate_storage::disk::{Disk, read_file, write_file_atomically};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tracing::Instrument;

const NAME: &str = "graphs";
/// The name under which [`write_file_atomically`] writes it.
const TEMPORARY_NAME: &str = "graphs.tmp";
/// A save must leave one of this many parts of the disk free, because the log and the checkpoints need the space more.
const FREE_PARTS: u64 = 10;
/// On a large disk, this much is enough.
const MOST_FREE_BYTES: u64 = 2 << 30;

/// The directory of a replica.
#[derive(Clone)]
struct Directory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

/// See the module's documentation.
#[derive(Default)]
pub(in crate::shard) struct GraphFile {
    /// `None` without a replica. Only a save holds the lock during its IO.
    directory: Arc<Mutex<Option<Directory>>>,
}

/// The content of the file. Its memory counts as temporary, and so causes no eviction.
pub(super) struct SavedGraphs {
    bytes: Vec<u8>,
    _hold: Hold,
}

impl SavedGraphs {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// The right to replace the file.
pub(super) struct Writer {
    directory: OwnedMutexGuard<Option<Directory>>,
    /// Covers the encoded graphs.
    _hold: Hold,
}

impl GraphFile {
    /// Keeps the file in this directory from now on.
    pub(in crate::shard) async fn keep_in(&self, disk: Arc<dyn Disk>, path: &Path) {
        *self.directory.lock().await = Some(Directory { disk, path: path.to_owned() });
    }

    /// Stops using the directory, so that it can be removed. Waits for a running save.
    pub(in crate::shard) async fn close(&self) {
        *self.directory.lock().await = None;
    }

    /// Reads the file, if there is one.
    pub(super) async fn read(&self) -> Option<SavedGraphs> {
        let Directory { disk, path } = self.directory.lock().await.clone()?;
        let hold = Hold::default();
        match blocking(move || read_file(&*disk, &path.join(NAME))).await.ok()? {
            Ok(bytes) => Some(SavedGraphs { bytes, _hold: hold }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(%error, "cannot read the saved graphs of vector indexes; building them again");
                None
            }
        }
    }

    /// `None` without a replica, and while a save runs.
    pub(super) fn writer(&self) -> Option<Writer> {
        let directory = self.directory.clone().try_lock_owned().ok()?;
        directory.is_some().then(|| Writer { directory, _hold: Hold::default() })
    }

    /// Removes the file, if there is one.
    pub(super) async fn remove(&self) {
        let Some(Directory { disk, path }) = self.directory.lock().await.clone() else { return };
        let remove = move || [NAME, TEMPORARY_NAME].map(|name| disk.remove(&path.join(name)));
        let _ = blocking(remove).await;
    }
}

impl Writer {
    /// Writes the file in the background, so that steps continue meanwhile.
    pub(super) fn start(self, bytes: Vec<u8>) {
        let Some(directory) = self.directory.clone() else { return };
        let save = async move {
            let _writer = self;
            if let Ok(Err(error)) = blocking(move || directory.write(&bytes)).await {
                tracing::warn!(%error, "cannot save the graphs of vector indexes; a restart takes longer to build them");
            }
        };
        spawn(save.in_current_span());
    }
}

impl Directory {
    fn write(&self, bytes: &[u8]) -> io::Result<()> {
        let reserve = (self.disk.total_bytes(&self.path).unwrap_or(0) / FREE_PARTS).min(MOST_FREE_BYTES);
        let lacks_room = self.disk.free_bytes(&self.path).is_some_and(|free| free < reserve + bytes.len() as u64);
        if lacks_room {
            return Err(io::Error::other(format!("less than {} MB of the disk would stay free", reserve >> 20)));
        }

        let written = write_file_atomically(&*self.disk, &self.path.join(NAME), bytes);
        if written.is_err() {
            let _ = self.disk.remove(&self.path.join(TEMPORARY_NAME));
        }
        written
    }
}
