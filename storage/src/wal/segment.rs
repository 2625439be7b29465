//! Segment files: their names, and how they are prepared in advance.
//!
//! A file counts as a segment once its header is synced, and batches are written only after that. So if the newest file
//! has no valid header, it was never completed and is empty.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::WalError;
use super::background::{Background, Work};
use super::format::{self, BLOCK_BYTES};
use crate::disk::{Disk, DiskFile};
use crate::space::Leave;

/// Bytes of zeros between two syncs while a file is filled, so that syncs of the log do not wait long.
const FILL_BYTES: usize = 1 << 20;

pub(super) struct Segment {
    pub(super) seq: u64,
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) bytes: u64,
}

pub(super) fn file_name(seq: u64) -> String {
    format!("{seq:016x}.wal")
}

pub(super) fn seq_of(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".wal").filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

/// Prepares one segment, on any thread. One at a time per log.
pub(super) struct Job {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) seq: u64,
    pub(super) salt: u64,
    pub(super) bytes: u64,
    /// An unused segment to overwrite. Its old batches stay, but have another sequence number.
    pub(super) reuse: Option<Arc<Segment>>,
}

impl Work for Job {
    type Outcome = Result<Segment, WalError>;

    fn run(self) -> Self::Outcome {
        let path = self.dir.join(file_name(self.seq));
        let result = self.make(&path);
        if result.is_err() {
            // Free the space of the incomplete file. If that fails, the next attempt replaces it.
            let _ = self.disk.remove(&path);
        }
        result
    }
}

impl Job {
    fn make(&self, path: &Path) -> Result<Segment, WalError> {
        let io = |what| move |error| WalError::io(what, path, error);
        let file = if let Some(old) = &self.reuse {
            self.disk.rename(&old.path, path).map_err(io("rename a segment to"))?;
            Arc::clone(&old.file)
        } else {
            Leave::LastBytes.check(&*self.disk, &self.dir, self.bytes).map_err(io("allocate"))?;
            let file = self.disk.create(path).map_err(io("create"))?;
            file.allocate(self.bytes).map_err(io("allocate"))?;
            fill(&*file, BLOCK_BYTES, self.bytes).map_err(io("fill"))?;
            file
        };
        file.write_at(&format::encode_segment_header(self.seq, self.salt), 0).map_err(io("write"))?;
        file.sync_data().map_err(io("sync"))?;
        self.disk.sync_dir(&self.dir).map_err(|error| WalError::io("sync", &self.dir, error))?;
        Ok(Segment { seq: self.seq, path: path.to_owned(), file, bytes: self.bytes })
    }
}

/// Fills a range with zeros. Overwriting allocated bytes changes no metadata, which makes later syncs cheaper. The
/// caller syncs the last piece.
pub(super) fn fill(file: &dyn DiskFile, from: u64, to: u64) -> std::io::Result<()> {
    let zeros = vec![0; FILL_BYTES.min(usize::try_from(to - from).unwrap_or(FILL_BYTES))];
    let mut at = from;
    while at < to {
        let len = (zeros.len() as u64).min(to - at);
        file.write_at(&zeros[..usize::try_from(len).unwrap_or(zeros.len())], at)?;
        at += len;
        if at < to {
            file.sync_data()?;
        }
    }
    Ok(())
}

/// Prepares segments in the background, so that filling a file does not delay the log.
pub(super) type Maker = Background<Job>;

#[cfg(test)]
mod tests {
    use std::io;

    use parking_lot::Mutex;

    use super::*;

    /// Records how many bytes are written between syncs.
    struct Recorder(Mutex<Vec<usize>>);

    impl DiskFile for Recorder {
        fn write_at(&self, data: &[u8], _offset: u64) -> io::Result<()> {
            *self.0.lock().last_mut().unwrap() += data.len();
            Ok(())
        }

        fn sync_data(&self) -> io::Result<()> {
            self.0.lock().push(0);
            Ok(())
        }

        fn read_at(&self, _buf: &mut [u8], _offset: u64) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn size(&self) -> io::Result<u64> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn set_len(&self, _bytes: u64) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn allocate(&self, _bytes: u64) -> io::Result<()> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }

    #[test]
    fn zeros_reach_the_disk_in_small_pieces() {
        let file = Recorder(Mutex::new(vec![0]));
        fill(&file, BLOCK_BYTES, 3 * FILL_BYTES as u64).unwrap();
        assert_eq!(*file.0.lock(), [FILL_BYTES, FILL_BYTES, FILL_BYTES - BLOCK_BYTES as usize]);
    }
}
