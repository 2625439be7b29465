//! Replaces one store with another.
//!
//! The new store is written beside the old one. Once it is complete and synced, the two directories are exchanged in
//! one atomic rename, and the old one is removed gradually. A crash leaves either store intact plus one extra
//! directory, which the next start removes. Where the file system cannot exchange two names, the old store is first
//! moved aside; a start that finds it there, with nothing in its place, uses the new one, which was complete by then.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::{HEALTHY, Open, SUSPENSIONS, SledRows, no_panic, parent, text};
use crate::checkpoint::rows::Rows as _;
use crate::disk::{Disk as _, OsDisk};

/// Path of the new store before the exchange, and of the old one afterwards.
fn next_path(path: &Path) -> PathBuf {
    path.with_extension("next")
}

/// Path of the old store where the file system cannot exchange names.
fn old_path(path: &Path) -> PathBuf {
    path.with_extension("old")
}

/// Completes an exchange that a crash interrupted, and removes unused directories.
pub(super) fn clear(path: &Path) -> io::Result<()> {
    if !path.exists() && old_path(path).exists() {
        fs::rename(if next_path(path).exists() { next_path(path) } else { old_path(path) }, path)?;
        OsDisk.sync_dir(parent(path))?;
    }
    for left in [next_path(path), old_path(path)] {
        match fs::remove_dir_all(left) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Makes a file, or a directory with its content, durable.
pub(super) fn sync_all(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            sync_all(&entry?.path())?;
        }
    }
    File::open(path)?.sync_all()
}

#[cfg(any(target_os = "linux", target_os = "android"))]
fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    Ok(renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?)
}

#[cfg(not(any(target_os = "linux", target_os = "android")))]
fn exchange(_one: &Path, _other: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

fn one_after_the_other(path: &Path) -> io::Result<()> {
    fs::rename(path, old_path(path))?;
    fs::rename(next_path(path), path)
}

fn exchange_stores(path: &Path) -> io::Result<()> {
    match exchange(path, &next_path(path)) {
        // Old kernels and some file systems do not support it.
        Err(error) if matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::InvalidInput) => {
            one_after_the_other(path)
        }
        changed => changed,
    }
}

impl SledRows {
    pub(super) fn make_next(&self) -> Result<Arc<Self>, String> {
        let mut slot = self.next.lock();
        if let Some(earlier) = slot.take() {
            earlier.close();
        }
        clear(&self.path).map_err(text)?;
        let made = Self::open_made(&next_path(&self.path), self.config.clone()).map_err(text);
        let next = Arc::new(made.inspect_err(|_| self.clear())?);
        *slot = Some(Arc::clone(&next));
        Ok(next)
    }

    /// Closes sled, ignoring errors: it may panic over damaged files.
    fn close(&self) {
        let db = self.open.write().db.take();
        let _ = no_panic(|| {
            drop(db);
            Ok(())
        });
    }

    pub(super) fn remove_next(&self) {
        if let Some(next) = self.next.lock().take() {
            next.close();
            self.clear();
        }
    }

    fn clear(&self) {
        if let Err(error) = clear(&self.path) {
            tracing::warn!(%error, "cannot delete an unfinished checkpoint, which uses disk space");
        }
    }

    pub(super) fn install(&self) -> Result<(), String> {
        let Some(next) = self.next.lock().take() else { return Err("there is none".to_owned()) };
        // Writes the row that later proves that all data is there, and everything that sled writes when it closes.
        if let Err(error) = next.finish() {
            // The old store is still in place. Free the space at once: on a full disk nothing else will.
            next.close();
            self.clear();
            return Err(format!("cannot finish the new store: {error}"));
        }
        next.to_the_disk(|| sync_all(&next.path).and_then(|()| OsDisk.sync_dir(parent(&self.path))))?;
        self.close();
        let mut open = self.open.write();
        // If a step fails here, either store may be in place after a power loss.
        self.to_the_disk(|| {
            exchange_stores(&self.path)?;
            OsDisk.sync_dir(parent(&self.path))?;
            *open = Open { db: None, file: File::open(self.path.join("db"))? };
            Ok(())
        })?;
        drop(open);
        self.suspensions.store(next.suspensions.load(Relaxed), Relaxed);
        self.damaged.store(false, Relaxed);
        self.health.store(HEALTHY, Relaxed);
        self.new_bytes.store(self.disk_bytes(), Relaxed);
        Ok(())
    }

    /// The data file of the replaced store, and its remaining size.
    pub(super) fn old_file(&self) -> Option<(PathBuf, u64)> {
        if self.next.lock().is_some() {
            return None;
        }
        [next_path(&self.path), old_path(&self.path)].into_iter().find_map(|old| {
            let file = old.join("db");
            let bytes = fs::metadata(&file).ok()?.len();
            Some((file, bytes))
        })
    }

    /// Truncates that file by `by` bytes, or removes the rest of the store; returns true if more remains.
    pub(super) fn shorten_old_file(&self, by: u64) -> bool {
        let Some((file, bytes)) = self.old_file() else { return false };
        let shorter = bytes.checked_sub(by).filter(|shorter| *shorter > 0);
        let shortened = shorter.map(|bytes| File::options().write(true).open(file)?.set_len(bytes));
        match shortened {
            Some(Ok(())) => true,
            // Removal may work where truncation fails.
            Some(Err(_)) | None => {
                self.clear();
                false
            }
        }
    }

    /// Rewrites all rows to new places on the disk.
    pub(super) fn copy_all(&self) -> Result<(), String> {
        let next = self.make_next()?;
        for row in self.scan(&[], &[u8::MAX]) {
            let (key, value) =
                row.map_err(|error| if self.found_damage() { self.record_damage(error) } else { error })?;
            if key != SUSPENSIONS {
                next.put(&key, &value)?;
            }
        }
        for group in self.witnesses()? {
            if let Some(bytes) = self.witness(group)? {
                next.set_witness(group, &bytes)?;
            }
        }
        next.sync()?;
        self.install()?;
        self.clear();
        Ok(())
    }
}
