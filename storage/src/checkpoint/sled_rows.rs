//! Rows in sled. The only file that names it.
//!
//! sled 0.34.7 is used in the one way that measured sound and cheap: rows of about 8 KB written one by one, no batches,
//! a small cache, no timed flush. On Linux its `flush` only calls `sync_file_range`, which does not protect against
//! power loss, so [`Rows::sync`] here then syncs sled's file, and its blobs if it ever writes any.
//!
//! * **Size.** sled's file grows with every change. It shrinks only when another store replaces it: see `next`.
//! * **Writing a new store.** A put of a new row writes the row three times, because its page splits at 17 rows and is
//!   rewritten. So a full checkpoint first writes all keys without values.
//! * **Silent losses.** When sled opens, it mistakes damage near the end of its log, or a failed read, for a torn
//!   write: it silently returns to an earlier state and overwrites the rest with zeros. Three measures detect that. A
//!   file of its own holds the newest epoch (`epoch-` and the group in 16 hex digits). A new process reads all files
//!   once before sled does. And before sled is suspended, the last row written (`r`) counts the suspensions: if it is
//!   missing after the reopen, rows are lost.
//! * **Slow to open.** sled reads its whole file first. So a large store keeps a copy of each manifest in a file.
//! * **Panics.** Other damage makes sled return an error or panic; this module turns panics into errors.

mod next;

use std::fs::{self, File};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::format::manifest_key;
use super::rows::{Row, Rows};
use super::{CheckpointConfig, CheckpointError};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use crate::disk::{self, Disk as _, OsDisk};

/// Rows in a sled database.
pub(super) struct SledRows {
    open: RwLock<Open>,
    path: PathBuf,
    config: CheckpointConfig,
    /// Why sled accepts no more changes, if anything failed.
    health: AtomicU8,
    /// See [`Rows::found_damage`].
    damaged: Arc<AtomicBool>,
    /// The store that is to replace this one.
    next: Mutex<Option<Arc<SledRows>>>,
    /// Its size on disk when it was created.
    new_bytes: AtomicU64,
    /// Value of the row [`SUSPENSIONS`].
    suspensions: AtomicU64,
    /// This is the store of a full checkpoint, which writes all rows in order.
    is_filled_in_order: AtomicBool,
}

/// Key of the last row written before each suspension; its value counts them, as a big-endian `u64`. sled loses the
/// last writes first, so if this row is there, all others are.
const SUSPENSIONS: &[u8] = b"r";

/// Prefix of a group's witness file, followed by the group's number in 16 hex digits.
const WITNESS: &str = "epoch-";

/// Prefix of the file with a copy of a group's manifest row, followed by the group's number. Only a large store has it.
const MANIFEST_COPY: &str = "manifest-";

/// Maximum size of the file, in halves of the live data, before it is rewritten.
const MOST_HALVES: u64 = 5;

/// sled releases its file lock shortly after it closes. No other process can hold it: the data directory has a lock of
/// its own.
const LOCK_TRIES: u32 = 500;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// sled evicts from a cache shard only after 64 accesses to that shard, and there are 256 shards: 128 MB of rows that
/// are written once would stay in memory, and 2 GB of those that a scan reads. So each row is read this many more
/// times.
const EXTRA_READS: usize = 8;
/// An incremental checkpoint often changes only one row of a page. Then that row has to cause all these accesses, or
/// each shard would keep seven pages.
const SCATTERED_READS: usize = 64;

/// sled allocates 41 histograms of 512 KB when it first opens, and keeps them. It writes to only a few of their pages.
const HISTOGRAM_BYTES: u64 = 41 << 19;

static WAS_OPENED: AtomicBool = AtomicBool::new(false);

/// Bytes that the stores of this process have allocated but never touch, so that they take no memory.
#[must_use]
pub fn untouched_bytes() -> u64 {
    if WAS_OPENED.load(Relaxed) { HISTOGRAM_BYTES } else { 0 }
}

/// Nothing has failed.
const HEALTHY: u8 = 0;
/// The disk was full; a new store may work.
const DISK_FULL: u8 = 1;
/// A sync, or an unknown operation, failed. Only a restart reveals what the disk holds.
const DISK_FAILED: u8 = 2;
/// The files are damaged. Only a caller that still has the data can write it to a new store.
const DAMAGED: u8 = 3;

/// An open sled database.
struct Open {
    /// `None` while it is suspended.
    db: Option<sled::Db>,
    /// Our own handle on sled's data file, to sync it.
    file: File,
}

impl Open {
    fn new(path: &Path, cache_bytes: u64) -> Result<Self, CheckpointError> {
        let store = |error: io::Error| CheckpointError::Store(text(error));
        fs::create_dir_all(path).map_err(store)?;
        remove_unfinished(path).map_err(store)?;
        let config =
            sled::Config::new().path(path).cache_capacity(cache_bytes).flush_every_ms(None).mode(sled::Mode::LowSpace);
        let opened = (0..LOCK_TRIES).find_map(|tries| {
            // On a new thread, whose allocator has fresh zeroed memory: untouched pages take no RAM.
            let opened = std::thread::scope(|scope| scope.spawn(|| config.open()).join());
            let is_locked = matches!(&opened, Ok(Err(error)) if error.to_string().contains("could not acquire lock"));
            if is_locked && tries + 1 < LOCK_TRIES {
                std::thread::sleep(LOCK_PAUSE);
                return None;
            }
            Some(opened)
        });
        WAS_OPENED.store(true, Relaxed);
        let Some(opened) = opened else { return Err(CheckpointError::Store("cannot lock the store".to_owned())) };
        let db = match opened {
            Ok(Ok(db)) => Some(db),
            Ok(Err(error)) if is_damage(&error) => return Err(CheckpointError::Damaged(text(error))),
            Ok(Err(error)) => return Err(CheckpointError::Store(text(error))),
            Err(_) => return Err(CheckpointError::Damaged("sled panicked while it read its files".to_owned())),
        };
        Ok(Self { db, file: File::open(path.join("db")).map_err(store)? })
    }

    /// The stored number of suspensions.
    fn suspensions(&self) -> Result<u64, String> {
        let row = no_panic(|| self.db.as_ref().map_or(Ok(None), |db| db.get(SUSPENSIONS)))?;
        Ok(row.and_then(|row| row.as_ref().try_into().ok()).map_or(0, u64::from_be_bytes))
    }

    fn db(&self) -> Result<&sled::Db, String> {
        self.db.as_ref().ok_or_else(|| "the store is being reopened".to_owned())
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Removes an index (`snap.*`) that sled had not finished when its process ended. sled would take it for the newest one
/// and report damage; without it, it builds a new one.
fn remove_unfinished(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().ends_with(".generating") {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Reads all files to their end, because sled treats a failed read as damage and makes it worse. sled then finds the
/// data in the page cache.
fn read_through(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => read_through(&entry.path())?,
            false => io::copy(&mut File::open(entry.path())?, &mut io::sink()).map(drop)?,
        }
    }
    Ok(())
}

/// A marker file that exists from a disk failure until all rows have been rewritten.
fn mark(path: &Path) -> PathBuf {
    path.with_extension("failed")
}

/// The directory that holds the store.
fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("."))
}

/// Blobs that sled keeps outside its file for rows that are too large, followed by their directory.
fn blobs(dir: &Path) -> io::Result<Vec<File>> {
    let mut found = Vec::new();
    for blob in fs::read_dir(dir)? {
        match File::open(blob?.path()) {
            Ok(blob) => found.push(blob),
            // sled removes unreferenced blobs itself.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    if !found.is_empty() {
        found.push(File::open(dir)?);
    }
    Ok(found)
}

/// True if sled cannot understand its own files. Trouble with its configuration, disk or lock may pass.
fn is_damage(error: &sled::Error) -> bool {
    match error {
        sled::Error::Io(error) => matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof),
        _ => true,
    }
}

/// Makes sled evict older pages after an access to this row: see [`EXTRA_READS`].
fn evict(db: &sled::Db, key: &[u8], reads: usize) -> sled::Result<()> {
    (0..reads).try_for_each(|_| db.get(key).map(drop))
}

/// Calls sled for a read, and records damage.
fn read<T>(damaged: &AtomicBool, call: impl FnOnce() -> sled::Result<T>) -> Result<T, String> {
    let mut passes = false;
    let result = no_panic(|| call().inspect_err(|error| passes = !is_damage(error)));
    if result.is_err() && !passes {
        damaged.store(true, Relaxed);
    }
    result
}

/// Calls sled and turns a panic into an error. sled panics on some damage; the call touches no state of ours.
fn no_panic<T>(call: impl FnOnce() -> sled::Result<T>) -> Result<T, String> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(result) => result.map_err(text),
        Err(_) => Err("sled panicked; its files may be damaged".to_owned()),
    }
}

fn file_of(path: &Path, prefix: &str, group: u64) -> PathBuf {
    path.join(format!("{prefix}{group:016x}"))
}

/// The groups that have a file with this prefix.
fn groups_with(path: &Path, prefix: &str) -> io::Result<Vec<u64>> {
    let mut groups = Vec::new();
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(prefix));
        groups.extend(number.and_then(|number| u64::from_str_radix(number, 16).ok()));
    }
    groups.sort_unstable();
    Ok(groups)
}

/// The group, the witness and the copy of the manifest row, wherever both files can be read.
pub(super) fn manifest_copies(path: &Path) -> impl Iterator<Item = (u64, Vec<u8>, Vec<u8>)> {
    groups_with(path, MANIFEST_COPY).unwrap_or_default().into_iter().filter_map(|group| {
        let read = |prefix| fs::read(file_of(path, prefix, group)).ok();
        Some((group, read(WITNESS)?, read(MANIFEST_COPY)?))
    })
}

impl SledRows {
    pub(super) fn open(path: &Path, config: CheckpointConfig) -> Result<Self, CheckpointError> {
        next::clear(path).map_err(|error| CheckpointError::Store(text(error)))?;
        if !path.exists() {
            Self::make(path)?;
        }
        read_through(path).map_err(|error| CheckpointError::Store(format!("cannot read the store: {error}")))?;
        let rows = Self::open_made(path, config)?;
        rows.rewrite_after_failure().map_err(|error| match rows.is_damaged() {
            true => CheckpointError::Damaged(error),
            false => CheckpointError::Store(error),
        })?;
        Ok(rows)
    }

    /// Rewrites all rows to a new file if a write or sync failed in an earlier process. Data of a failed sync stays
    /// readable while the machine runs, but no later sync makes it durable (Rebello et al., "Can Applications Recover
    /// from fsync Failures?", 2020).
    fn rewrite_after_failure(&self) -> Result<(), String> {
        let mark = mark(&self.path);
        if !mark.exists() {
            return Ok(());
        }
        tracing::warn!(dir = %self.path.display(), "the disk failed while writing an earlier checkpoint: writing it again");
        self.copy_all()?;
        fs::remove_file(&mark).and_then(|()| OsDisk.sync_dir(parent(&self.path))).map_err(text)
    }

    /// Records a disk failure, for this process and for the next one.
    fn record_disk_failure(&self) {
        self.health.store(DISK_FAILED, Relaxed);
        let mark = mark(&self.path);
        let noted = File::create(&mark).and_then(|file| file.sync_all()).and_then(|()| OsDisk.sync_dir(parent(&mark)));
        if let Err(error) = noted {
            tracing::warn!(%error, file = %mark.display(), "cannot record the disk failure for the next start");
        }
    }

    /// Creates an empty store atomically, because sled cannot open one that a power loss left half created.
    fn make(path: &Path) -> Result<(), CheckpointError> {
        let store = |error: io::Error| CheckpointError::Store(text(error));
        let new = path.with_extension("new");
        if new.exists() {
            fs::remove_dir_all(&new).map_err(store)?;
        }
        drop(Self::open_made(&new, CheckpointConfig { cache_bytes: 1 << 20, ..CheckpointConfig::default() })?);
        // sled writes more when it is closed.
        next::sync_all(&new).map_err(store)?;
        fs::rename(&new, path).map_err(store)?;
        OsDisk.sync_dir(parent(path)).map_err(store)
    }

    fn open_made(path: &Path, config: CheckpointConfig) -> Result<Self, CheckpointError> {
        let open = Open::new(path, config.cache_bytes)?;
        let suspensions = open.suspensions().map_err(CheckpointError::Damaged)?;
        let rows = Self::new(open, path, config, suspensions);
        rows.sync_new().map_err(CheckpointError::Store)?;
        Ok(rows)
    }

    /// A store that sled cannot open. It can only be replaced.
    pub(super) fn damaged(path: &Path, config: CheckpointConfig) -> Result<Self, CheckpointError> {
        // The data file may be missing, and a damaged store is never synced.
        let file = File::open(path).map_err(|error| CheckpointError::Store(text(error)))?;
        let rows = Self::new(Open { db: None, file }, path, config, 0);
        rows.first_failure(DAMAGED);
        Ok(rows)
    }

    fn new(open: Open, path: &Path, config: CheckpointConfig, suspensions: u64) -> Self {
        Self {
            open: RwLock::new(open),
            path: path.to_owned(),
            config,
            health: AtomicU8::new(HEALTHY),
            damaged: Arc::default(),
            next: Mutex::default(),
            is_filled_in_order: AtomicBool::new(false),
            new_bytes: AtomicU64::new(0),
            suspensions: AtomicU64::new(suspensions),
        }
    }

    /// Makes durable what sled created while it opened: its settings, its directories and their names.
    fn sync_new(&self) -> Result<(), String> {
        self.sync()?;
        self.to_the_disk(|| {
            File::open(self.path.join("conf")).and_then(|conf| conf.sync_all())?;
            OsDisk.sync_dir(&self.path)?;
            OsDisk.sync_dir(parent(&self.path))
        })
    }

    /// Syncs a file of sled's. After a failure the content of the disk is unknown, and no sync is retried.
    fn to_the_disk(&self, sync: impl FnOnce() -> io::Result<()>) -> Result<(), String> {
        sync().map_err(text).inspect_err(|_| self.record_disk_failure())
    }

    /// Writes the last row and closes sled.
    fn finish(&self) -> Result<(), String> {
        const BROKEN: &str = "an earlier write or sync failed";
        if self.is_broken() {
            return Err(BROKEN.to_owned());
        }
        if self.open.read().db.is_none() {
            return Ok(());
        }
        // Sync before closing: sled also writes when it closes, but does not report a failure then.
        let suspensions = self.suspensions.load(Relaxed) + 1;
        self.write(|db| db.insert(SUSPENSIONS, &suspensions.to_be_bytes())).and_then(|()| self.sync())?;
        let mut open = self.open.write();
        if self.is_broken() {
            return Err(BROKEN.to_owned());
        }
        self.suspensions.store(suspensions, Relaxed);
        open.db = None;
        Ok(())
    }

    /// Returns sled, reopened if it was suspended.
    fn opened(&self) -> Result<RwLockReadGuard<'_, Open>, String> {
        loop {
            let open = self.open.read();
            if open.db.is_some() {
                return Ok(open);
            }
            drop(open);
            let mut open = self.open.write();
            if self.is_broken() {
                return Err("an earlier call failed".to_owned());
            }
            if open.db.is_none() {
                self.open_again(&mut open)?;
            }
        }
    }

    /// Reopens a suspended store and checks that nothing is missing.
    fn open_again(&self, open: &mut Open) -> Result<(), String> {
        let opened = match Open::new(&self.path, self.config.cache_bytes) {
            Err(CheckpointError::Damaged(error)) => return Err(self.record_damage(error)),
            opened => opened.map_err(text)?,
        };
        let suspensions = opened.suspensions().map_err(|error| self.record_damage(error))?;
        let known = self.suspensions.load(Relaxed);
        if suspensions != known {
            return Err(self.record_damage(format!(
                "rows are missing: the store was closed {known} times, but recorded {suspensions}"
            )));
        }
        *open = opened;
        Ok(())
    }

    /// Records the first failure only; later ones follow from it.
    fn first_failure(&self, failure: u8) -> bool {
        self.health.compare_exchange(HEALTHY, failure, Relaxed, Relaxed).is_ok()
    }

    fn record_damage(&self, error: String) -> String {
        self.first_failure(DAMAGED);
        error
    }

    /// Changes a row, then makes sled evict its page.
    fn change<T>(&self, key: &[u8], call: impl FnOnce(&sled::Db) -> sled::Result<T>) -> Result<(), String> {
        self.write(|db| {
            // A failure here is the first one; errors of the reads below follow from it.
            let before = call(db)?;
            evict(db, key, if self.is_filled_in_order.load(Relaxed) { EXTRA_READS } else { SCATTERED_READS })?;
            Ok(before)
        })
    }

    /// Calls sled for a write, and records a failure.
    fn write<T>(&self, call: impl FnOnce(&sled::Db) -> sled::Result<T>) -> Result<(), String> {
        if self.is_broken() {
            return Err("an earlier call failed".to_owned());
        }
        let open = self.opened()?;
        let db = open.db()?;
        // sled panics only on damage.
        let mut failure = DAMAGED;
        let result = no_panic(|| {
            call(db).map(drop).inspect_err(|error| match error {
                sled::Error::Io(error) if disk::is_no_space(error) => failure = DISK_FULL,
                error if !is_damage(error) => failure = DISK_FAILED,
                _ => {}
            })
        });
        result.inspect_err(|_| {
            if self.first_failure(failure) && failure == DISK_FAILED {
                self.record_disk_failure();
            }
        })
    }
}

impl Rows for SledRows {
    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), String> {
        self.change(key, |db| db.insert(key, value))
    }

    fn remove(&self, key: &[u8]) -> Result<(), String> {
        self.change(key, |db| db.remove(key))
    }

    fn reserve(&self, key: &[u8]) -> Result<(), String> {
        self.is_filled_in_order.store(true, Relaxed);
        self.write(|db| db.insert(key, &[]))
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, String> {
        let open = self.opened()?;
        let db = open.db()?;
        Ok(read(&self.damaged, || db.get(key))?.map(|value| value.to_vec()))
    }

    fn scan(&self, from: &[u8], to: &[u8]) -> Box<dyn Iterator<Item = Result<Row, String>> + Send> {
        let db = match self.opened().and_then(|open| open.db().cloned()) {
            Ok(db) => db,
            Err(error) => return Box::new(std::iter::once(Err(error))),
        };
        let mut rows = db.range(from.to_vec()..to.to_vec());
        let damaged = Arc::clone(&self.damaged);
        Box::new(std::iter::from_fn(move || {
            let next = || {
                let Some((key, value)) = rows.next().transpose()? else { return Ok(None) };
                evict(&db, &key, EXTRA_READS)?;
                Ok(Some((key.to_vec(), value.to_vec())))
            };
            read(&damaged, next).transpose()
        }))
    }

    fn write_back(&self) -> Result<(), String> {
        // This is `sync_file_range`.
        self.write(|db| db.flush())
    }

    fn sync(&self) -> Result<(), String> {
        self.write_back()?;
        let blobs = blobs(&self.path.join("blobs")).map_err(text)?;
        self.to_the_disk(|| {
            blobs.iter().try_for_each(File::sync_all)?;
            self.open.read().file.sync_data()
        })
    }

    fn is_broken(&self) -> bool {
        self.health.load(Relaxed) != HEALTHY
    }

    fn found_damage(&self) -> bool {
        // After a failed write reads fail too, which does not mean damage.
        self.damaged.load(Relaxed) && !self.is_broken()
    }

    fn disk_failed(&self) -> bool {
        self.health.load(Relaxed) == DISK_FAILED
    }

    fn is_damaged(&self) -> bool {
        self.health.load(Relaxed) == DAMAGED
    }

    fn resume(&self) -> Result<(), String> {
        if self.is_broken() {
            return Err("an earlier call failed".to_owned());
        }
        self.opened().map(drop)
    }

    fn create_next(&self) -> Result<Arc<dyn Rows>, String> {
        let next: Arc<dyn Rows> = self.make_next()?;
        Ok(next)
    }

    fn install_next(&self) -> Result<(), String> {
        self.install()
    }

    fn discard_next(&self) {
        self.remove_next();
    }

    fn replaced_bytes(&self) -> u64 {
        self.old_file().map_or(0, |(_, bytes)| bytes)
    }

    fn discard(&self, bytes: u64) -> bool {
        self.shorten_old_file(bytes)
    }

    fn suspend(&self) {
        // On failure the store stays open, and the next write reports the error.
        let _ = self.finish();
    }

    fn has_outgrown(&self, live: u64) -> bool {
        // A store that was large when it was new would otherwise be rewritten again and again.
        let grown = self.new_bytes.load(Relaxed).saturating_mul(3) / 2;
        let most = self.config.small_bytes.max(live.saturating_mul(MOST_HALVES) / 2).max(grown);
        !self.is_broken() && self.disk_bytes() > most
    }

    fn free_bytes(&self) -> Option<u64> {
        let facts = rustix::fs::statvfs(&self.path).ok()?;
        Some(facts.f_bavail * facts.f_frsize)
    }

    fn set_witness(&self, group: u64, bytes: &[u8]) -> Result<(), String> {
        let write = |prefix, bytes| disk::write_file_atomically(&OsDisk, &file_of(&self.path, prefix, group), bytes);
        let manifest = if self.disk_bytes() > self.config.small_bytes { self.get(&manifest_key(group))? } else { None };
        manifest.iter().try_for_each(|row| write(MANIFEST_COPY, row)).map_err(text)?;
        write(WITNESS, bytes).map_err(text)
    }

    fn witness(&self, group: u64) -> Result<Option<Vec<u8>>, String> {
        let path = file_of(&self.path, WITNESS, group);
        match fs::read(&path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(format!("cannot read {}: {error}", path.display())),
        }
    }

    fn witnesses(&self) -> Result<Vec<u64>, String> {
        groups_with(&self.path, WITNESS).map_err(text)
    }

    fn disk_bytes(&self) -> u64 {
        let open = self.open.read();
        let known = open.db.as_ref().and_then(|db| db.size_on_disk().ok());
        known.or_else(|| Some(open.file.metadata().ok()?.len())).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full() -> sled::Error {
        io::Error::from(io::ErrorKind::StorageFull).into()
    }

    /// Rows that exist only on disk, so that sled has to read them.
    fn resting() -> (tempfile::TempDir, SledRows) {
        let temp = tempfile::tempdir().unwrap();
        let rows = SledRows::open(&temp.path().join("checkpoint"), CheckpointConfig::default()).unwrap();
        (0..20_u8).for_each(|row| rows.put(&[row], &[row; 8000]).unwrap());
        rows.suspend();
        (temp, rows)
    }

    #[test]
    fn a_full_disk_is_distinguished_from_later_errors() {
        let (_temp, rows) = resting();
        let result = rows.change(&[7], |_| {
            // Truncate the file under sled.
            File::options().write(true).open(rows.path.join("db")).unwrap().set_len(0).unwrap();
            Err::<(), _>(full())
        });
        assert!(result.is_err());
        assert_eq!(rows.health.load(Relaxed), DISK_FULL);
    }

    #[test]
    fn a_store_can_be_replaced_after_a_full_disk_but_not_after_a_failed_one() {
        for kind in [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded] {
            let (_temp, rows) = resting();
            rows.change(&[7], |_| Err::<(), _>(io::Error::from(kind).into())).unwrap_err();
            assert!(rows.is_broken() && !rows.disk_failed() && !rows.is_damaged());
            assert!(rows.put(&[8], b"eight").is_err(), "sled may have lost what it had taken");
            let next = rows.create_next().unwrap();
            next.put(&[7], b"seven").unwrap();
            next.sync().unwrap();
            rows.install_next().unwrap();
            assert!(!rows.is_broken());
            assert_eq!(rows.get(&[7]).unwrap(), Some(b"seven".to_vec()));
            assert_eq!(rows.get(&[8]).unwrap(), None);
            // The next failure is recorded again.
            rows.change(&[7], |_| Err::<(), _>(sled::Error::ReportableBug("new".into()))).unwrap_err();
            assert!(rows.is_damaged());
        }
        let (_temp, rows) = resting();
        rows.to_the_disk(|| Err(io::ErrorKind::Other.into())).unwrap_err();
        assert!(rows.disk_failed());
    }

    #[test]
    fn a_store_that_fills_the_disk_while_closing_is_removed() {
        let (_temp, rows) = resting();
        let next = rows.make_next().unwrap();
        next.change(&[7], |_| Err::<(), _>(full())).unwrap_err();
        assert!(next.path.exists() && rows.install_next().is_err());
        assert!(!next.path.exists());
        assert_eq!(rows.get(&[7]).unwrap(), Some(vec![7; 8000]), "the old one is what it was");
    }

    #[test]
    fn data_of_a_failed_sync_is_rewritten_at_the_next_start() {
        use std::os::unix::fs::MetadataExt;
        let (temp, rows) = resting();
        let path = temp.path().join("checkpoint");
        let file = || fs::metadata(path.join("db")).unwrap().ino();
        rows.set_witness(3, b"seven").unwrap();
        let before = file();
        drop(rows);
        let rows = SledRows::open(&path, CheckpointConfig::default()).unwrap();
        assert_eq!(file(), before, "a start after no failure leaves it alone");
        rows.put(&[20], b"twenty").unwrap();
        rows.to_the_disk(|| Err(io::ErrorKind::Other.into())).unwrap_err();
        drop(rows);
        for _ in 0..2 {
            let rows = SledRows::open(&path, CheckpointConfig::default()).unwrap();
            assert_ne!(file(), before);
            assert_eq!(
                rows.scan(&[0], &[21]).map(|row| row.unwrap().0[0]).collect::<Vec<_>>(),
                (0..=20).collect::<Vec<_>>()
            );
            assert_eq!(rows.get(&[20]).unwrap(), Some(b"twenty".to_vec()));
            assert_eq!(rows.witness(3).unwrap(), Some(b"seven".to_vec()));
        }
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 1, "no mark and no copy is left");
    }
}
