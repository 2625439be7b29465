//! The flash file and the segments of a machine. They have faults of their own.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_storage::disk::{Disk, DiskFile, LockGuard, read_file};

use crate::plan::mutant::Mutant;
use crate::world::machine::Machine;
use crate::world::memory::{TemporaryFile, is_temporary};

/// A machine's disk, with the flash file and the temporary files beside it.
pub struct WithFlash(pub Arc<dyn Disk>, pub Weak<Machine>);

/// Oracles keep views, and so this file, beyond the end of a process. So it must not keep its machine alive. For the
/// same reason, it has its own copy of a segment, and only writes to the one on the machine's disk.
struct FlashFile(Mutex<Vec<u8>>, Weak<Machine>, Option<FlashSegment>);

/// A segment on the machine's disk.
struct FlashSegment {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
}

impl Disk for WithFlash {
    fn create_swap(&self, _path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(FlashFile(Mutex::default(), self.1.clone(), None)))
    }

    fn create_direct(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(FlashFile(
            Mutex::default(),
            self.1.clone(),
            Some(FlashSegment { file: self.0.create(path)?, path: path.to_owned() }),
        )))
    }

    fn open_direct(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(FlashFile(
            read_file(&*self.0, path)?.into(),
            self.1.clone(),
            Some(FlashSegment { file: self.0.open(path)?, path: path.to_owned() }),
        )))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.0.open(path)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        if is_temporary(path) { Ok(Arc::new(TemporaryFile::new(self.1.clone()))) } else { self.0.create(path) }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if is_temporary(path) { Ok(()) } else { self.0.remove(path) }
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

impl DiskFile for FlashFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let range = offset as usize..offset as usize + buf.len();
        buf.copy_from_slice(self.0.lock().get(range).ok_or(io::ErrorKind::UnexpectedEof)?);
        let Some(machine) = self.1.upgrade().filter(|machine| !machine.flash.is_inspected.load(Relaxed)) else {
            return Ok(());
        };
        let disk = &machine.flash;
        if disk.reads.fetch_add(1, Relaxed) == 0 {
            machine.context.cover("machines that read from flash");
        }
        // Oracles on other nodes read the views that they have kept.
        if let Some(segment) = self.2.as_ref().filter(|_| machine.built() == Some(madsim::plugin::node())) {
            machine.damage.read(&segment.path, offset, buf);
        }
        // A read on a shared thread stalls the whole member.
        let time = Duration::from_millis(disk.read_ms.load(Relaxed));
        if !quorate_raft::delay_blocking_work(time) {
            machine.is_busy(time);
        }
        Ok(())
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.allocate(offset + data.len() as u64)?;
        self.2.iter().try_for_each(|segment| segment.file.write_at(data, offset))?;
        self.0.lock()[offset as usize..][..data.len()].copy_from_slice(data);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let is_lazy = self.1.upgrade().is_some_and(|machine| machine.has(Mutant::SegmentsNotSynced));
        self.2.iter().filter(|_| !is_lazy).try_for_each(|segment| segment.file.sync_data())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.0.lock().len() as u64)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.lock().resize(bytes as usize, 0);
        Ok(())
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        if self.1.upgrade().is_some_and(|machine| machine.flash.is_full.load(Relaxed)) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.set_len(bytes.max(self.size()?))
    }
}
