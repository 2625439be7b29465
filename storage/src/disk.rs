//! The file system as the log and the identity file use it: a few blocking calls with one meaning each.
//!
//! Everything that must survive a power cut goes through this trait, so that a simulated disk can decide what survives.
//! Callers may rely on these rules and on nothing else:
//!
//! * Written bytes and the file's length are durable once [`DiskFile::sync_data`] has returned `Ok`.
//! * A created, renamed or removed name is durable once [`Disk::sync_dir`] of its directory has returned `Ok`.
//! * Until then any part may survive or get lost, in any order, down to single sectors.
//!
//! An implementation must never retry a failed sync: the kernel may have dropped the dirty pages, and a second sync
//! would falsely succeed.

use std::any::Any;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

/// Holds a file lock until it is dropped.
pub type LockGuard = Box<dyn Any + Send + Sync>;

/// A file system. The module's documentation says when a change is durable.
pub trait Disk: Send + Sync + 'static {
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Creates a file, or truncates an existing one, and opens it for reading and writing.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Creates a file that disappears with its handle. Its callers transfer only whole, aligned pages of 4 KB, so it
    /// may bypass the page cache.
    fn create_swap(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.create(path)?;
        self.remove(path)?;
        Ok(file)
    }
    /// Like [`Disk::create`], for callers that transfer only such pages.
    fn create_direct(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.create(path)
    }
    /// Like [`Disk::open`], for callers that transfer only whole, aligned pages.
    fn open_direct(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.open(path)
    }
    /// The free space for the files of a directory, if it is known.
    fn free_bytes(&self, _dir: &Path) -> Option<u64> {
        None
    }
    /// The size of a directory's file system, if it is known.
    fn total_bytes(&self, _dir: &Path) -> Option<u64> {
        None
    }
    /// Renames a file, replacing the destination.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Lists the files of a directory, sorted by name.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates a directory and its missing parents, durably.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Locks a directory, or a file (created if missing), against every other process. Returns `WouldBlock` if another
    /// process holds the lock.
    fn lock(&self, path: &Path) -> io::Result<LockGuard>;
}

/// An open file. Offsets are absolute and there is no cursor, so threads can share one handle.
pub trait DiskFile: Send + Sync {
    /// Fills `buf` from `offset`. Returns `UnexpectedEof` if the file ends earlier.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `data` at `offset`, growing the file if needed.
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()>;
    /// Makes all written bytes and the file's length durable.
    fn sync_data(&self) -> io::Result<()>;
    /// The file's length in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Truncates or extends the file. New bytes read as zero.
    fn set_len(&self, bytes: u64) -> io::Result<()>;
    /// Reserves space up to `bytes` and extends the file to it, so that a full disk fails here and not in a later
    /// write.
    fn allocate(&self, bytes: u64) -> io::Result<()>;
}

/// Reads a whole file.
pub fn read_file(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path)?;
    let bytes = usize::try_from(file.size()?).map_err(io::Error::other)?;
    let mut out = vec![0; bytes];
    file.read_at(&mut out, 0)?;
    Ok(out)
}

/// Replaces a file's content atomically: after a crash the file holds the old bytes or the new ones, and after `Ok` the
/// new ones.
///
/// # Errors
/// The old content is still in place, unless only the last `sync_dir` failed.
pub fn write_file_atomically(disk: &dyn Disk, path: &Path, data: &[u8]) -> io::Result<()> {
    let mut name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned();
    name.push(".tmp");
    let tmp = path.with_file_name(name);
    let file = disk.create(&tmp)?;
    file.write_at(data, 0)?;
    file.sync_data()?;
    disk.rename(&tmp, path)?;
    disk.sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// True if the disk was full. Such a failure may pass, and it changed nothing that existed before.
pub(crate) fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge)
}

/// The real file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct OsDisk;

struct OsFile(File);

fn direct(file: File) -> Arc<dyn DiskFile> {
    // Some file systems have no direct IO.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fcntl_setfl(&file, rustix::fs::OFlags::DIRECT);
    Arc::new(OsFile(file))
}

impl Disk for OsDisk {
    fn total_bytes(&self, dir: &Path) -> Option<u64> {
        rustix::fs::statvfs(dir).ok().map(|facts| facts.f_blocks * facts.f_frsize)
    }

    fn free_bytes(&self, dir: &Path) -> Option<u64> {
        rustix::fs::statvfs(dir).ok().map(|facts| facts.f_bavail * facts.f_frsize)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(OsFile(OpenOptions::new().read(true).write(true).open(path)?)))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)?;
        Ok(Arc::new(OsFile(file)))
    }

    fn create_swap(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.create_direct(path)?;
        fs::remove_file(path)?;
        Ok(file)
    }

    fn create_direct(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path).map(direct)
    }

    fn open_direct(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        OpenOptions::new().read(true).write(true).open(path).map(direct)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            // Quorate creates no names that are not UTF-8.
            if entry.file_type()?.is_file()
                && let Ok(name) = entry.file_name().into_string()
            {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let missing: Vec<&Path> = dir.ancestors().filter(|dir| !dir.as_os_str().is_empty() && !dir.exists()).collect();
        fs::create_dir_all(dir)?;
        missing.into_iter().filter_map(Path::parent).try_for_each(|parent| self.sync_dir(parent))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        // The parent of a relative path with one component is "", which cannot be opened.
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        File::open(dir)?.sync_all()
    }

    fn lock(&self, path: &Path) -> io::Result<LockGuard> {
        let file = match path.is_dir() {
            true => File::open(path)?,
            false => OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?,
        };
        match file.try_lock() {
            Ok(()) => Ok(Box::new(file)),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

impl DiskFile for OsFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        if self.size()? >= bytes {
            return Ok(());
        }
        #[cfg(target_os = "linux")]
        // A signal during the call is not a disk failure.
        match rustix::io::retry_on_intr(|| {
            rustix::fs::fallocate(&self.0, rustix::fs::FallocateFlags::empty(), 0, bytes)
        }) {
            Ok(()) => return Ok(()),
            // Some file systems cannot reserve space. A full disk then shows when the caller writes zeros.
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {}
            Err(errno) => return Err(errno.into()),
        }
        self.0.set_len(bytes)
    }
}
