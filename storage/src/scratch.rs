//! Temporary files for chunks that do not fit in memory.
//!
//! Such a file has no name, so it disappears with its handle or its process. Its index and its checksums stay in
//! memory, and it needs no format.

use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

use parking_lot::Mutex;

use crate::disk::{Disk, DiskFile};
use crate::space::Leave;

/// A file has this name for a moment. A crash can leave it behind empty, and the next file replaces it.
const NAME: &str = "scratch.tmp";
/// Free disk space that these files leave in any case. [`Leave::Margin`] is less on a small disk, and a temporary file
/// that reached it would make the member reject writes.
const LEAST_FREE_BYTES: u64 = 128 << 20;
/// A container's memory includes the pages that are not written yet. So a file is synced after this many bytes.
const SYNC_BYTES: u64 = 16 << 20;

/// The directory for a member's temporary files.
pub struct ScratchDir {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Held while a file has the name.
    naming: Mutex<()>,
}

impl fmt::Debug for ScratchDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

impl ScratchDir {
    /// Uses an existing directory.
    pub fn new(disk: Arc<dyn Disk>, path: PathBuf) -> Arc<Self> {
        Arc::new(Self { disk, path, naming: Mutex::new(()) })
    }

    /// Creates an empty file.
    pub fn create(self: &Arc<Self>) -> io::Result<ChunkFile> {
        let path = self.path.join(NAME);
        let _naming = self.naming.lock();
        let file = self.disk.create(&path)?;
        self.disk.remove(&path)?;

        Ok(ChunkFile { dir: self.clone(), file, index: Mutex::default() })
    }

    fn check_room(&self, bytes: u64) -> io::Result<()> {
        match self.disk.free_bytes(&self.path) {
            Some(free) if free < LEAST_FREE_BYTES + bytes => {
                let why = format!("only {} MB are free in {}", free >> 20, self.path.display());
                Err(io::Error::new(io::ErrorKind::StorageFull, why))
            }
            _ => Leave::Margin.check(&*self.disk, &self.path, bytes),
        }
    }
}

/// Where a chunk is in its file or batch.
#[derive(Clone, Copy)]
struct Extent {
    id: u128,
    offset: u64,
    length: usize,
    checksum: u32,
}

/// Chunks that are written together, in ascending order of their ids.
#[derive(Default)]
pub struct ChunkBatch {
    bytes: Vec<u8>,
    extents: Vec<Extent>,
}

impl ChunkBatch {
    /// Adds the chunk that `encode` appends to its argument.
    pub fn add(&mut self, id: u128, encode: impl FnOnce(&mut Vec<u8>)) {
        let start = self.bytes.len();
        encode(&mut self.bytes);

        let chunk = &self.bytes[start..];
        self.extents.push(Extent { id, offset: start as u64, length: chunk.len(), checksum: crc32fast::hash(chunk) });
    }

    /// The size of its chunks.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }
}

/// A temporary file with chunks. One thread may append to it while others read.
pub struct ChunkFile {
    dir: Arc<ScratchDir>,
    file: Arc<dyn DiskFile>,
    index: Mutex<Vec<Extent>>,
}

impl ChunkFile {
    /// The size of its chunks.
    pub fn bytes(&self) -> u64 {
        self.index.lock().last().map_or(0, |last| last.offset + last.length as u64)
    }

    /// Appends chunks whose ids follow all earlier ones.
    pub fn append(&self, batch: &ChunkBatch) -> io::Result<()> {
        let start = self.bytes();
        let end = start + batch.bytes.len() as u64;
        self.dir.check_room(end - start)?;
        self.file.write_at(&batch.bytes, start)?;
        if start / SYNC_BYTES != end / SYNC_BYTES {
            self.file.sync_data()?;
        }

        let in_file = |extent: &Extent| Extent { offset: start + extent.offset, ..*extent };
        self.index.lock().extend(batch.extents.iter().map(in_file));
        Ok(())
    }

    /// The lowest id that is not below `first`.
    pub fn id_from(&self, first: u128) -> Option<u128> {
        self.extent_from(first).map(|extent| extent.id)
    }

    /// Reads and verifies a chunk.
    pub fn read(&self, id: u128) -> io::Result<Vec<u8>> {
        let extent = self.extent_from(id).filter(|extent| extent.id == id);
        let extent = extent.ok_or_else(|| io::Error::other("a temporary file lacks a chunk"))?;

        let mut bytes = vec![0; extent.length];
        self.file.read_at(&mut bytes, extent.offset)?;
        if crc32fast::hash(&bytes) != extent.checksum {
            return Err(io::Error::other("the disk has returned other bytes than a temporary file got"));
        }
        Ok(bytes)
    }

    fn extent_from(&self, first: u128) -> Option<Extent> {
        let index = self.index.lock();
        index.get(index.partition_point(|extent| extent.id < first)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::OsDisk;

    #[test]
    fn a_file_has_no_name_and_returns_only_what_it_got() {
        let dir = tempfile::tempdir().unwrap();
        let file = ScratchDir::new(Arc::new(OsDisk), dir.path().into()).create().unwrap();
        for ids in [[1, 3], [5, 9]] {
            let mut batch = ChunkBatch::default();
            for id in ids {
                batch.add(id, |out| out.extend(vec![id as u8; id as usize]));
            }
            file.append(&batch).unwrap();
        }

        assert!(OsDisk.list(dir.path()).unwrap().is_empty());
        assert_eq!([0, 4, 9, 10].map(|first| file.id_from(first)), [Some(1), Some(5), Some(9), None]);
        assert_eq!(file.read(5).unwrap(), [5; 5]);
        assert!(file.read(4).is_err());

        file.file.write_at(&[0], 2).unwrap();
        assert!(file.read(3).is_err());
        assert_eq!(file.read(9).unwrap(), [9; 9]);
    }
}
