//! Recovery: finds which part of a log was acknowledged, which is the torn tail of an unfinished write, and which is
//! damaged.
//!
//! # The rule
//!
//! Batches are numbered 1, 2, 3, … across all segments. The field `synced` of a batch says up to which number all
//! batches were known to be durable when it was written. The log acknowledges a batch only after its sync, and writes
//! the next one after that. Recovery reads in order up to the first place where batch `n + 1` is missing or invalid
//! (a checksum fails, or it does not continue batch `n`; `format.rs` has the fields). Then it decides:
//!
//! * **Corruption**: a valid batch header anywhere after that place says `synced >= n + 1`. So batch `n + 1` had been
//!   durable. Recovery returns an error with file and offset, and changes nothing. It searches every block of the rest
//!   of the segment, and all later segments.
//! * **Torn tail**: no such header exists, so nothing proves that the batch was ever synced. Whatever a disk does with
//!   unsynced writes (keep only a later one, or half of each) ends here, since each of them says `synced <= n`.
//!
//! A torn tail is removed: recovery writes zeros to the end of the segment, removes later segments, and syncs
//! everything before the log accepts operations. So no byte of the tail can reappear after new batches. Before that,
//! recovery rewrites in place the last batches that no later one proves durable: they may have come from the page cache
//! and never have reached the disk.
//!
//! Recovery cannot distinguish damage to the very last batch from a torn write of it. That window is short: the next
//! batch closes it, or an empty one that the log writes when it idles.
//!
//! # The steps
//!
//! A *segment* is one file of the log, and `seq` is its number. Each batch names the *base*: the oldest segment that is
//! still needed. The *salt* is a random number of the log, which is mixed into the checksums of its batches and
//! records.
//!
//! 1. `scan.rs` reads the valid batches of a segment, and looks for batch headers in the rest of the file.
//! 2. `plan.rs` finds the base and the end of the log, and applies the rule.
//! 3. `replay.rs` rebuilds the state in memory from the batches between the two.
//! 4. This file removes the tail. `inspect.rs` runs only the first three steps, which change nothing.

mod plan;
mod replay;
mod scan;

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;

pub(super) use self::plan::{RecoveryScan, place_of};
pub(super) use self::replay::{apply, replay};
pub(super) use self::scan::{Batch, Pieces, find_salt, follows, is_unfinished, read_batch, segment_files};

use self::plan::RecoveryPlan;
use super::background::Work as _;
use super::driver::{Live, Position};
use super::format::{self, BLOCK_BYTES};
use super::segment::{self, Job, Segment};
use super::state::{LogState, RecoveredGroup};
use super::{WalConfig, WalError};
use crate::disk::Disk;

/// The content of a log when it was opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recovered {
    /// Every group with a record in the log.
    pub groups: BTreeMap<u64, RecoveredGroup>,
    /// Bytes read from live segments.
    pub bytes: u64,
    /// Number of batches read.
    pub batches: u64,
    /// Start of the removed torn tail: file name and offset.
    pub cut: Option<(String, u64)>,
}

/// A log that is ready for use.
pub(super) struct Opened {
    /// The marks of each group, and the places of its entries.
    pub(super) state: LogState,
    /// Where the driver continues to write.
    pub(super) position: Position,
    pub(super) recovered: Recovered,
    pub(super) salt: u64,
}

/// Returns the error for damage at a place in a file.
pub(super) fn corrupt(path: &Path, offset: u64, what: impl Into<String>) -> WalError {
    WalError::Corrupt { path: path.to_owned(), offset, what: what.into() }
}

/// Opens the log in `dir`, or creates it. Removes a torn tail, and fails on corruption.
pub(super) fn open(disk: &Arc<dyn Disk>, dir: &Path, config: &WalConfig) -> Result<Opened, WalError> {
    let dir_error = |what| move |error| WalError::io(what, dir, error);
    disk.create_dir_all(dir).map_err(dir_error("create"))?;
    // The previous process may have created names that are not durable yet.
    disk.sync_dir(dir).map_err(dir_error("sync"))?;

    let names = disk.list(dir).map_err(dir_error("list"))?;
    let mut files = segment_files(&names, dir);
    let salt = find_salt(&**disk, &files)?;

    // A crash may have interrupted the preparation of the newest file. It then holds no batch.
    if let Some(newest) = files.last_entry()
        && is_unfinished(&**disk, *newest.key(), newest.get(), salt)?
    {
        disk.remove(newest.get()).map_err(|error| WalError::io("remove", newest.get(), error))?;
        disk.sync_dir(dir).map_err(dir_error("sync"))?;
        newest.remove();
    }

    let Some((_, oldest)) = files.first_key_value() else {
        return create(disk, dir, config);
    };
    let Some(salt) = salt else {
        return Err(corrupt(oldest, 0, "the segment's header is damaged"));
    };

    // Nothing else changes before both the plan and the replay have found no damage.
    let plan = RecoveryScan::new(&**disk, dir, &files, salt).plan()?;
    let mut opened = replay(&plan, config, salt)?;
    make_end_durable(&plan, &opened.position)?;
    remove_later_segments(&**disk, dir, &plan, &mut opened, config)?;

    // Segments below the base wait to be reused.
    for (seq, path) in files.range(..opened.position.base) {
        let file = disk.open(path).map_err(|error| WalError::io("open", path, error))?;
        let bytes = file.size().map_err(|error| WalError::io("measure", path, error))?;
        opened.position.free.push_back(Arc::new(Segment { seq: *seq, path: path.clone(), file, bytes }));
    }
    Ok(opened)
}

/// Creates an empty log with its first segment.
fn create(disk: &Arc<dyn Disk>, dir: &Path, config: &WalConfig) -> Result<Opened, WalError> {
    let salt = config.salt.unwrap_or_else(random);
    let job =
        Job { disk: Arc::clone(disk), dir: dir.to_owned(), seq: 1, salt, bytes: config.segment_bytes, reuse: None };
    let active = Arc::new(job.run()?);

    // The first block of a segment is its header.
    let live = Live { segment: Arc::clone(&active), entries: 0, used: BLOCK_BYTES };
    let mut state = LogState::new(config.cache_bytes);
    state.segments.insert(1, Arc::clone(&active));
    let position = Position {
        live: BTreeMap::from([(1, live)]),
        active,
        end: BLOCK_BYTES,
        next: None,
        free: VecDeque::new(),
        marks: BTreeMap::new(),
        number: 0,
        base: 1,
        chain: 0,
    };
    Ok(Opened { state, position, recovered: Recovered::default(), salt })
}

/// Returns a random number. The standard library seeds its hashers from the operating system.
fn random() -> u64 {
    use std::hash::{BuildHasher, Hasher};
    std::hash::RandomState::new().build_hasher().finish()
}

/// Makes the segment in which the log ends durable, with nothing but zeros after that end.
fn make_end_durable(plan: &RecoveryPlan, position: &Position) -> Result<(), WalError> {
    let active = &*position.active;
    let scan = &plan.scans[&active.seq];
    let accepted = &scan.batches[..plan.end.batches];
    let failed = |what| move |error| WalError::io(what, &active.path, error);

    // No later batch proves the last ones durable, so they may have come from the page cache. Rewriting them makes
    // their pages dirty, so that the sync covers them.
    let proven = accepted.last().map_or(0, |last| last.header.numbers.synced);
    if let Some(first) = accepted.iter().find(|batch| batch.header.numbers.number > proven) {
        let mut bytes = vec![0; (position.end - first.offset) as usize];
        active.file.read_at(&mut bytes, first.offset).map_err(failed("read"))?;
        active.file.write_at(&bytes, first.offset).map_err(failed("write"))?;
    }

    // A remnant of the tail could otherwise pass for a part of the log, once new batches lie before it.
    let is_clean = scan.clean_behind && position.end == scan.end;
    if !is_clean {
        segment::fill(&*active.file, position.end, active.bytes).map_err(failed("fill"))?;
    }

    active.file.sync_data().map_err(failed("sync"))
}

/// Removes the segments after the end of the log. The very next one stays if it is prepared and unused.
fn remove_later_segments(
    disk: &dyn Disk,
    dir: &Path,
    plan: &RecoveryPlan,
    opened: &mut Opened,
    config: &WalConfig,
) -> Result<(), WalError> {
    let position = &mut opened.position;
    let next_seq = position.active.seq + 1;

    // From the newest back, each durable before the next: a crash must not leave a gap between segments.
    for (seq, scan) in plan.scans.range(next_seq..).rev() {
        let path = &scan.segment.path;
        let is_unused = scan.batches.is_empty() && scan.clean_behind && scan.segment.bytes == config.segment_bytes;
        if *seq == next_seq && is_unused {
            // The previous process may have ended before it synced this header, which batches rely on.
            let header = scan.segment.file.write_at(&format::encode_segment_header(*seq, opened.salt), 0);
            header.and_then(|()| scan.segment.file.sync_data()).map_err(|error| WalError::io("sync", path, error))?;
            position.next = Some(Arc::clone(&scan.segment));
        } else {
            disk.remove(path).map_err(|error| WalError::io("remove", path, error))?;
            disk.sync_dir(dir).map_err(|error| WalError::io("sync", dir, error))?;
        }
    }
    Ok(())
}
