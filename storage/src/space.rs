//! Divides the last free bytes of a disk, so that a member can always start, delete keys, and free their space.
//!
//! Writers stop in this order:
//!
//! 1. Backups, temporary files and writes that add data leave the *margin*. From there on, the disk counts as full. The
//!    margin takes the blocks and the checkpoint of the writes that were accepted, and the log of deletions.
//! 2. New segments of the log, blocks and the change log leave the *last bytes*.
//! 3. Only a start, and a checkpoint that is no larger than the one that it replaces, use those up
//!    (`checkpoint/room.rs`).
//!
//! Other programs follow no such rules. So the [`Reserve`], a file without content, keeps the last bytes from them. It
//! gives its space back only during a [`Loan`]: a program that has filled the disk may still be writing. Such a program
//! can take what a checkpoint has borrowed, so a part of the reserve is only for a start.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use parking_lot::Mutex;

use crate::disk::{Disk, DiskFile};

const RESERVE_FILE: &str = "reserve";
/// The part of the reserve that a checkpoint may borrow, while all checkpoint stores are small.
const CHECKPOINT_BYTES: u64 = 16 << 20;
/// The part that only a start may borrow, while all checkpoint stores are small.
const START_BYTES: u64 = 4 << 20;
/// A store writes its index anew when it opens. That takes less than one of this many parts of its size.
const INDEX_PARTS: u64 = 256;
/// The reserve grows in steps, because some file systems allocate nothing if they lack a part.
const STEP_BYTES: u64 = 256 << 10;
/// See [`Leave::LastBytes`].
const LAST_BYTES: u64 = 12 << 20;
/// The margin is one of this many parts of the file system, within the following limits.
const MARGIN_PARTS: u64 = 8;
const LEAST_MARGIN_BYTES: u64 = 32 << 20;
const MOST_MARGIN_BYTES: u64 = 256 << 20;
/// These rules would leave no room for data on a smaller file system, so they do not apply there.
const LEAST_DISK_BYTES: u64 = 48 << 20;

/// The space that a writer leaves free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Leave {
    /// Enough for the member to go on accepting writes.
    Margin,
    /// Enough for a start and a small checkpoint.
    LastBytes,
}

/// The work that borrows from the [`Reserve`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Borrower {
    /// The start of a member or a replica. It gets the whole reserve.
    Start,
    /// A checkpoint, or a snapshot that arrives. It leaves enough for a start.
    Checkpoint,
}

/// A measurement of a file system.
struct Space {
    free_bytes: u64,
    margin_bytes: u64,
}

impl Space {
    /// `None` if the rules do not apply.
    fn of(disk: &dyn Disk, dir: &Path) -> Option<Self> {
        let total_bytes = disk.total_bytes(dir).filter(|bytes| *bytes >= LEAST_DISK_BYTES)?;
        let margin_bytes = (total_bytes / MARGIN_PARTS).clamp(LEAST_MARGIN_BYTES, MOST_MARGIN_BYTES);
        Some(Self { free_bytes: disk.free_bytes(dir)?, margin_bytes })
    }
}

impl Leave {
    /// How much such a writer may add to the file system of `path`.
    pub(crate) fn usable_bytes(self, disk: &dyn Disk, path: &Path) -> u64 {
        let Some(space) = Space::of(disk, path) else { return u64::MAX };
        space.free_bytes.saturating_sub(match self {
            Self::Margin => space.margin_bytes,
            Self::LastBytes => LAST_BYTES,
        })
    }

    /// Checks that such a writer may add `bytes` to the file system of `path`.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] if it may not.
    pub fn check(self, disk: &dyn Disk, path: &Path, bytes: u64) -> io::Result<()> {
        if bytes < self.usable_bytes(disk, path) {
            return Ok(());
        }
        let why = "the disk is nearly full, and the rest is reserved for deletions and checkpoints";
        Err(io::Error::new(io::ErrorKind::StorageFull, why))
    }
}

/// The reserve of a data directory. All methods block on the disk.
pub struct Reserve {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    state: Mutex<ReserveFile>,
    /// Grows only under the lock of `state`.
    loans: AtomicUsize,
}

struct ReserveFile {
    /// `None` until the disk has had room to create it.
    file: Option<Arc<dyn DiskFile>>,
    held_bytes: u64,
    /// What the largest checkpoint store needs to open. Both parts of the reserve grow by this.
    index_bytes: u64,
}

impl ReserveFile {
    fn start_part_bytes(&self) -> u64 {
        START_BYTES + self.index_bytes
    }

    fn wanted_bytes(&self) -> u64 {
        CHECKPOINT_BYTES + self.index_bytes + self.start_part_bytes()
    }
}

/// While a loan exists, the reserve does not take its space back.
pub struct Loan(Arc<Reserve>);

impl Reserve {
    /// Finds the reserve of a locked directory, and changes nothing. The log [fills it](crate::wal::Wal::keep_reserve).
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf) -> Arc<Self> {
        let file = disk.open(&dir.join(RESERVE_FILE)).ok();
        let held_bytes = file.as_ref().and_then(|file| file.size().ok()).unwrap_or(0);
        let index_bytes = held_bytes.saturating_sub(CHECKPOINT_BYTES + START_BYTES) / 2;
        let state = ReserveFile { file, held_bytes, index_bytes };
        Arc::new(Self { disk, dir, state: Mutex::new(state), loans: AtomicUsize::new(0) })
    }

    /// Frees the borrower's part of the reserve. Returns `None` if the disk has enough without it.
    #[must_use]
    pub fn lend(self: &Arc<Self>, borrower: Borrower) -> Option<Loan> {
        let space = Space::of(&*self.disk, &self.dir)?;
        let mut state = self.state.lock();
        let free_beside_reserve = (space.free_bytes + state.held_bytes).saturating_sub(state.wanted_bytes());
        if free_beside_reserve >= space.margin_bytes.max(state.wanted_bytes()) {
            return None;
        }

        let kept_bytes = match borrower {
            Borrower::Start => 0,
            Borrower::Checkpoint => state.start_part_bytes(),
        };
        if let Some(file) = state.file.clone().filter(|_| state.held_bytes > kept_bytes) {
            // A journaling file system reuses blocks only once their release is durable.
            if let Err(error) = file.set_len(kept_bytes).and_then(|()| file.sync_data()) {
                tracing::warn!(%error, "cannot free the reserved disk space");
            }
            state.held_bytes = file.size().unwrap_or(0);
        }
        self.loans.fetch_add(1, SeqCst);
        Some(Loan(self.clone()))
    }

    /// Lets the reserve grow, so that it suffices to open a checkpoint store of this size.
    pub fn cover_store(&self, store_bytes: u64) {
        let index_bytes = store_bytes / INDEX_PARTS / STEP_BYTES * STEP_BYTES;
        let mut state = self.state.lock();
        state.index_bytes = state.index_bytes.max(index_bytes);
    }

    /// The free space above the margin. A loan does not change the result.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let state = self.state.lock();
        let Some(space) = Space::of(&*self.disk, &self.dir) else { return u64::MAX };
        // The margin includes `CHECKPOINT_BYTES`, but not the rest of the reserve.
        let beyond_margin = state.wanted_bytes() - CHECKPOINT_BYTES;
        (space.free_bytes + state.held_bytes).saturating_sub(space.margin_bytes + beyond_margin)
    }

    /// Takes as much of the missing space as the disk has, unless it is lent. After an error, the next call tries
    /// again.
    pub(crate) fn fill(&self) {
        let mut state = self.state.lock();
        if self.loans.load(SeqCst) > 0
            || state.held_bytes >= state.wanted_bytes()
            || Space::of(&*self.disk, &self.dir).is_none()
        {
            return;
        }

        if state.file.is_none() {
            state.file = self.disk.create(&self.dir.join(RESERVE_FILE)).ok();
        }
        let Some(file) = state.file.clone() else { return };
        if file.allocate(state.wanted_bytes()).is_ok() {
            state.held_bytes = state.wanted_bytes();
        }
        while state.held_bytes < state.wanted_bytes() && file.allocate(state.held_bytes + STEP_BYTES).is_ok() {
            state.held_bytes += STEP_BYTES;
        }
    }
}

impl Loan {
    /// Ends the loan, and fills the reserve at once. Blocks.
    pub fn repay(self) {
        let reserve = self.0.clone();
        drop(self);
        reserve.fill();
    }
}

/// This never waits for the disk. The log's writer fills the reserve soon afterwards.
impl Drop for Loan {
    fn drop(&mut self) {
        self.0.loans.fetch_sub(1, SeqCst);
    }
}
