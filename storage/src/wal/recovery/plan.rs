//! Finds where a log begins and ends, and decides whether a break in it is a torn tail or corruption. `recovery.rs`
//! states the rule.
//!
//! A *break* is a place where the next batch is missing or invalid, although valid data follows. The batches that
//! *count* are those before the first break: recovery keeps them. Nothing is written here.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::corrupt;
use super::scan::{Scan, block_at, follows, scan};
use crate::disk::Disk;
use crate::wal::format::{self, BLOCK_BYTES, BatchHeader, LEAST_SEGMENT_BYTES, decode_batch_header};
use crate::wal::{WalError, segment};

/// The end of the log.
#[derive(Clone, Copy)]
pub(super) struct End {
    /// The segment with the last batch that counts.
    pub(super) segment: u64,
    /// The number of batches that count in that segment. It is zero only in a log without any batch.
    pub(super) batches: usize,
    /// Valid data follows that was never proven durable, and has to be removed.
    pub(super) torn: bool,
}

/// Recovery's decision about a directory, before any change.
pub(in crate::wal) struct RecoveryPlan {
    /// The segments from the base on, including those after the end.
    pub(super) scans: BTreeMap<u64, Scan>,
    /// The oldest segment that is still needed.
    pub(super) base: u64,
    pub(super) end: End,
}

/// The last valid batch that a search has seen.
#[derive(Clone, Copy)]
struct LastBatch {
    segment: u64,
    number: u64,
}

/// The segment in which a search has noticed a break.
#[derive(Clone, Copy)]
struct Break {
    segment: u64,
    /// The segment's valid batches continue the log, so the break lies behind them. Otherwise it lies before them.
    continues_log: bool,
}

/// Reads the segments to find what recovery has to do.
pub(in crate::wal) struct RecoveryScan<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    files: &'a BTreeMap<u64, PathBuf>,
    salt: u64,
    /// The segments that were read so far. Each is read only once.
    scans: BTreeMap<u64, Scan>,
}

impl<'a> RecoveryScan<'a> {
    pub(in crate::wal) fn new(disk: &'a dyn Disk, dir: &'a Path, files: &'a BTreeMap<u64, PathBuf>, salt: u64) -> Self {
        Self { disk, dir, files, salt, scans: BTreeMap::new() }
    }

    /// Finds the base and the end of the log, or the place of its damage.
    ///
    /// The last batch that counts names the base, but finding that batch needs a read from the base. So this starts
    /// with a guess, and goes back further if the guess came from a torn tail.
    pub(in crate::wal) fn plan(mut self) -> Result<RecoveryPlan, WalError> {
        // Guess from the newest valid batch. A log without any begins at segment 1.
        let mut base = 1;
        let mut last = None;
        for seq in self.files.keys().rev() {
            if let Some(batch) = self.scanned(*seq)?.batches.last() {
                base = batch.header.numbers.base;
                last = Some(LastBatch { segment: *seq, number: batch.header.numbers.number });
                break;
            }
        }

        loop {
            let end = match self.find_end(base) {
                // The base's file is gone. A later batch may have raised the base, so that the file was reused, and
                // that batch may now be damaged. Its place is then the more useful error.
                Err(error) if !self.files.contains_key(&base) => {
                    let behind = self.damage_behind(base).or_else(|| self.gap_behind(last?));
                    return Err(behind.unwrap_or(error));
                }
                end => end?,
            };

            let true_base = match end.batches.checked_sub(1) {
                Some(at) => {
                    let numbers = self.scanned(end.segment)?.batches[at].header.numbers;
                    last = Some(LastBatch { segment: end.segment, number: numbers.number });
                    numbers.base
                }
                None => 1,
            };
            if true_base >= base {
                return Ok(RecoveryPlan { scans: self.scans.split_off(&base), base, end });
            }

            // A batch of the tail has raised the base. That never took effect, so the older segments are still needed.
            base = true_base;
        }
    }

    /// Locates the damage if the segment `base` is gone, but headers behind the valid batches name a newer base.
    /// Reading from there finds the invalid batch.
    fn damage_behind(&mut self, base: u64) -> Option<WalError> {
        let files: Vec<u64> = self.files.keys().copied().collect();
        let newer = files.into_iter().filter_map(|seq| self.scanned(seq).ok()?.base_behind).max()?;
        if newer > base { self.find_end(newer).err() } else { None }
    }

    /// Locates the damage if the base's segment is gone, and no later header has survived. A file is prepared only when
    /// the log writes to the one before it, so the existing files show how far the log had come after `last`.
    fn gap_behind(&self, last: LastBatch) -> Option<WalError> {
        let LastBatch { segment: seq, number } = last;
        let end = self.scans.get(&seq)?.end;
        if !self.files.contains_key(&(seq + 1)) {
            return Some(corrupt(&self.dir.join(segment::file_name(seq + 1)), 0, "the segment is missing"));
        }

        // If the next file is the newest, it may only have been prepared. A file after it proves that it has had
        // batches.
        if *self.files.keys().next_back()? == seq + 1 {
            return None;
        }

        let (seq, offset) = place_of(self.disk, self.salt, self.files, seq, end, number + 1).ok()?;
        let what = format!("batch {} is damaged or missing, but later batches exist", number + 1);
        Some(corrupt(self.files.get(&seq)?, offset, what))
    }

    /// Returns the content of a segment, and reads it at the first call. Fails if the file is missing or truncated.
    fn scanned(&mut self, seq: u64) -> Result<&Scan, WalError> {
        if !self.scans.contains_key(&seq) {
            let Some(path) = self.files.get(&seq) else {
                return Err(corrupt(&self.dir.join(segment::file_name(seq)), 0, "the segment is missing"));
            };
            let scan = scan(self.disk, seq, path, self.salt)?;

            // Only the newest file can be incomplete: the others were synced, including their length.
            let bytes = scan.segment.bytes;
            let is_newest = self.files.range(seq + 1..).next().is_none();
            if bytes < LEAST_SEGMENT_BYTES && !is_newest {
                return Err(corrupt(path, bytes, "the file is truncated"));
            }
            self.scans.insert(seq, scan);
        }
        Ok(&self.scans[&seq])
    }

    /// Reads from `base` to the first missing or invalid batch, and applies the rule there.
    fn find_end(&mut self, base: u64) -> Result<End, WalError> {
        let newest = self.files.keys().next_back().copied().unwrap_or(base);
        let mut last: Option<BatchHeader> = None;
        let mut end = End { segment: base, batches: 0, torn: false };

        for seq in base..=newest {
            let scan = self.scanned(seq)?;
            let continues_log = match (scan.batches.first(), &last) {
                // A segment without batches contradicts nothing. If batches are missing, the next segment shows that.
                (None, _) => true,
                (Some(first), Some(last)) => follows(last, &first.header),
                // A log that was never shortened begins with batch 1.
                (Some(first), None) if base == 1 => first.header.numbers.number == 1,
                // The predecessor of the first batch is gone. But a base always points to a segment with a batch.
                (Some(_), None) => seq == base,
            };
            if continues_log && let Some(batch) = scan.batches.last() {
                last = Some(batch.header);
                end = End { segment: seq, batches: scan.batches.len(), torn: false };
            }

            // Other bytes behind the batches are no break: a reused file has old data there, and a torn batch may lack
            // its header.
            let has_later_header = scan.proof_behind.is_some();
            if !continues_log || has_later_header {
                return self.classify_break(end, last, Break { segment: seq, continues_log });
            }
        }

        // A base above 1 must have a batch, so finding none is a break too.
        if last.is_none() && base > 1 {
            return self.classify_break(end, None, Break { segment: base, continues_log: true });
        }
        Ok(end)
    }

    /// Applies the rule to a break after the batch `last`, which ends at `end`. Returns that end for a torn tail, and
    /// an error for corruption.
    fn classify_break(&mut self, end: End, last: Option<BatchHeader>, found: Break) -> Result<End, WalError> {
        let next = last.map_or(1, |last| last.numbers.number + 1);
        let proof = self.highest_proof_after(found)?;
        let scan = self.scanned(end.segment)?;

        // A base above 1 always points to a segment with a batch. If none is valid there, that needs no further proof.
        let lacks_first_batch = last.is_none() && end.segment > 1;
        let was_durable = proof.is_some_and(|proof| proof >= next) || lacks_first_batch;
        if !was_durable {
            return Ok(End { torn: true, ..end });
        }

        // The rest only finds the place for the error. A later header in the same segment shows that the damage is in
        // that segment.
        let valid_end = if end.batches == 0 { BLOCK_BYTES } else { scan.end };
        let is_number_known = last.is_some() || end.segment == 1;
        let (seq, offset) = match scan.proof_behind {
            None if is_number_known => place_of(self.disk, self.salt, self.files, end.segment, valid_end, next)?,
            _ => (end.segment, valid_end),
        };
        let batch = if is_number_known { format!("batch {next}") } else { "the first batch".to_owned() };
        let what = format!("{batch} is damaged or missing, although it was acknowledged");
        Err(corrupt(&self.files[&seq], offset, what))
    }

    /// Returns the highest `synced` of all valid batch headers after a break, in its segment and in all later ones.
    fn highest_proof_after(&mut self, found: Break) -> Result<Option<u64>, WalError> {
        let batches_before_break = if found.continues_log { self.scanned(found.segment)?.batches.len() } else { 0 };
        let mut proof = self.scanned(found.segment)?.proof_behind;

        for seq in self.files.range(found.segment..).map(|(seq, _)| *seq).collect::<Vec<_>>() {
            let skip = if seq == found.segment { batches_before_break } else { 0 };
            let scan = self.scanned(seq)?;
            let synced = scan.batches.iter().skip(skip).map(|batch| batch.header.numbers.synced);
            proof = synced.chain(scan.proof_behind).chain(proof).max();
        }
        Ok(proof)
    }
}

/// Returns the segment and the offset at which the invalid batch `next` begins, for an error message. Its predecessor
/// ends at offset `end` of segment `seq`. So it is there, or at the beginning of the next segment if it had no room.
pub(in crate::wal) fn place_of(
    disk: &dyn Disk,
    salt: u64,
    files: &BTreeMap<u64, PathBuf>,
    seq: u64,
    end: u64,
    next: u64,
) -> Result<(u64, u64), WalError> {
    let block = |seq: u64, at| match files.get(&seq) {
        Some(path) => block_at(disk, path, at),
        None => Ok(None),
    };

    // A reused segment may hold old bytes after `end`, so only the start of a batch of its present use counts.
    if !files.contains_key(&(seq + 1)) || block(seq, end)?.is_some_and(|block| format::is_batch_of(None, seq, &block)) {
        return Ok((seq, end));
    }

    // If the next segment begins with a later batch, the invalid one must lie before it.
    let later = block(seq + 1, BLOCK_BYTES)?.and_then(|block| decode_batch_header(salt, seq + 1, &block));
    let is_here = later.is_some_and(|later| later.numbers.number > next);
    Ok(if is_here { (seq, end) } else { (seq + 1, BLOCK_BYTES) })
}
