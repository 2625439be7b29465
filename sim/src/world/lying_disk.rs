//! For mutants: storage that reports data as durable before it is.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_storage::checkpoint::{MemRows, Row, Rows};
use quorate_storage::disk::{Disk, DiskFile, LockGuard};
use quorate_storage::memdisk::MemDisk;

/// A disk whose syncs lag behind: the last write becomes durable only with the next one.
pub struct LyingDisk(pub MemDisk);

struct LyingFile {
    file: Arc<dyn DiskFile>,
    owes: Mutex<bool>,
}

impl LyingFile {
    fn over(file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(Self { file, owes: Mutex::new(false) })
    }

    fn pay(&self) -> io::Result<()> {
        if std::mem::take(&mut *self.owes.lock()) { self.file.sync_data() } else { Ok(()) }
    }
}

impl Disk for LyingDisk {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(LyingFile::over(self.0.open(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(LyingFile::over(self.0.create(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<LockGuard> {
        self.0.lock(path)
    }
}

impl DiskFile for LyingFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_at(buf, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.pay()?;
        self.file.write_at(data, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        *self.owes.lock() = true;
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.file.allocate(bytes)
    }
}

/// Rows whose syncs do nothing.
pub struct LyingRows(pub MemRows);

impl Rows for LyingRows {
    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), String> {
        self.0.put(key, value)
    }

    fn remove(&self, key: &[u8]) -> Result<(), String> {
        self.0.remove(key)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, String> {
        self.0.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8]) -> Box<dyn Iterator<Item = Result<Row, String>> + Send> {
        self.0.scan(from, to)
    }

    fn sync(&self) -> Result<(), String> {
        Ok(())
    }

    fn set_witness(&self, _group: u64, _bytes: &[u8]) -> Result<(), String> {
        Ok(())
    }

    fn witness(&self, group: u64) -> Result<Option<Vec<u8>>, String> {
        self.0.witness(group)
    }

    fn witnesses(&self) -> Result<Vec<u64>, String> {
        self.0.witnesses()
    }

    fn create_next(&self) -> Result<Arc<dyn Rows>, String> {
        Ok(Arc::new(Self(self.0.make_next()?)))
    }

    fn install_next(&self) -> Result<(), String> {
        self.0.install_next()
    }

    fn discard_next(&self) {
        self.0.discard_next();
    }

    fn disk_bytes(&self) -> u64 {
        self.0.disk_bytes()
    }
}
