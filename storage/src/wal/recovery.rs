//! Recovery: finds which part of a log was acknowledged, which is the torn tail of an unfinished write, and which is
//! damaged.
//!
//! # The rule
//!
//! Batches are numbered 1, 2, 3, … across all segments. The field `synced` of a batch says up to which number all
//! batches were known to be durable when it was written. The log acknowledges a batch only after its sync, and writes
//! the next one after that. Recovery reads in order up to the first place where batch `n + 1` is missing or invalid
//! (header, number, chain, a record or the digest). Then it decides:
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

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::background::Work as _;
use super::driver::{Live, Position};
use super::format::{
    self, BLOCK_BYTES, BatchHeader, Kind, LEAST_SEGMENT_BYTES, MOST_SEGMENT_BYTES, SegmentHeader, VERSION,
    decode_batch, decode_batch_header,
};
use super::segment::{self, Job, Segment};
use super::state::{GroupState, RecoveredGroup, Releases, Slot, State};
use super::{WalConfig, WalError};
use crate::disk::{Disk, DiskFile};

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

/// A record of a valid batch, without the bytes of an entry.
pub(super) struct RecordInfo {
    pub(super) kind: Kind,
    pub(super) group: u64,
    pub(super) index: u64,
    pub(super) offset: u32,
    bytes: u32,
    /// Set for marks only.
    payload: Bytes,
}

pub(super) struct Batch {
    pub(super) header: BatchHeader,
    pub(super) offset: u64,
    pub(super) records: Vec<RecordInfo>,
}

/// The content of one file.
pub(super) struct Scan {
    pub(super) segment: Arc<Segment>,
    /// The valid batches from the beginning, with consecutive numbers.
    batches: Vec<Batch>,
    /// Offset after the last of them.
    pub(super) end: u64,
    /// The highest `synced` of any valid batch header at or after `end`.
    proof_behind: Option<u64>,
    /// The highest base of those headers.
    base_behind: Option<u64>,
    /// True if all bytes after `end` are zero.
    clean_behind: bool,
}

/// The end of the log: the segment, and the number of its batches that count. `torn` if there is a tail to remove.
#[derive(Clone, Copy)]
pub(super) struct End {
    pub(super) segment: u64,
    batches: usize,
    torn: bool,
}

/// Recovery's decision about a directory, before any change.
pub(super) struct RecoveryPlan {
    pub(super) scans: BTreeMap<u64, Scan>,
    base: u64,
    pub(super) end: End,
}

pub(super) struct Opened {
    pub(super) state: State,
    pub(super) position: Position,
    pub(super) recovered: Recovered,
    pub(super) salt: u64,
}

pub(super) fn corrupt(path: &Path, offset: u64, what: impl Into<String>) -> WalError {
    WalError::Corrupt { path: path.to_owned(), offset, what: what.into() }
}

/// Opens the log in `dir` and repairs it if possible.
pub(super) fn open(disk: &Arc<dyn Disk>, dir: &Path, config: &WalConfig) -> Result<Opened, WalError> {
    let dir_error = |what| move |error| WalError::io(what, dir, error);
    disk.create_dir_all(dir).map_err(dir_error("create"))?;
    // The previous process may have created names that are not durable yet.
    disk.sync_dir(dir).map_err(dir_error("sync"))?;
    let names = disk.list(dir).map_err(dir_error("list"))?;
    let mut files = segment_files(&names, dir);
    let salt = find_salt(&**disk, &files)?;
    if let Some(newest) = files.last_entry()
        && is_unfinished(&**disk, *newest.key(), newest.get(), salt)?
    {
        disk.remove(newest.get()).map_err(|error| WalError::io("remove", newest.get(), error))?;
        disk.sync_dir(dir).map_err(dir_error("sync"))?;
        newest.remove();
    }
    let Some((_, oldest)) = files.first_key_value() else {
        return start(disk, dir, config);
    };
    let Some(salt) = salt else {
        return Err(corrupt(oldest, 0, "the segment's header is damaged"));
    };
    let plan = RecoveryScan::new(&**disk, dir, &files, salt).plan()?;
    let mut opened = replay(&plan, config, salt)?;
    repair(&**disk, dir, &plan, &mut opened, config)?;
    for (seq, path) in files.range(..opened.position.base) {
        // Segments below the base wait to be reused.
        let file = disk.open(path).map_err(|error| WalError::io("open", path, error))?;
        let bytes = file.size().map_err(|error| WalError::io("measure", path, error))?;
        opened.position.free.push_back(Arc::new(Segment { seq: *seq, path: path.clone(), file, bytes }));
    }
    Ok(opened)
}

pub(super) fn segment_files(names: &[String], dir: &Path) -> BTreeMap<u64, PathBuf> {
    names.iter().filter_map(|name| Some((segment::seq_of(name)?, dir.join(name)))).collect()
}

/// Creates an empty log.
fn start(disk: &Arc<dyn Disk>, dir: &Path, config: &WalConfig) -> Result<Opened, WalError> {
    let salt = config.salt.unwrap_or_else(random);
    let job =
        Job { disk: Arc::clone(disk), dir: dir.to_owned(), seq: 1, salt, bytes: config.segment_bytes, reuse: None };
    let active = Arc::new(job.run()?);
    let live = Live { segment: Arc::clone(&active), entries: 0, used: BLOCK_BYTES };
    let mut state = State::new(config.cache_bytes);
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

fn random() -> u64 {
    use std::hash::{BuildHasher, Hasher};
    std::hash::RandomState::new().build_hasher().finish()
}

/// The block of a file at `offset`; `None` if the file ends before it.
fn block_at(disk: &dyn Disk, path: &Path, offset: u64) -> Result<Option<Vec<u8>>, WalError> {
    let file = disk.open(path).map_err(|error| WalError::io("open", path, error))?;
    let mut block = vec![0; BLOCK_BYTES as usize];
    match file.read_at(&mut block, offset) {
        Ok(()) => Ok(Some(block)),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(WalError::io("read", path, error)),
    }
}

/// Where the invalid batch `next` begins: at `end` of the segment, or at the beginning of the next segment if it had no
/// room there. A reused segment may hold old bytes after `end`.
pub(super) fn place_of(
    disk: &dyn Disk,
    salt: u64,
    files: &BTreeMap<u64, PathBuf>,
    (seq, end): (u64, u64),
    next: u64,
) -> Result<(u64, u64), WalError> {
    let block = |seq: u64, at| match files.get(&seq) {
        Some(path) => block_at(disk, path, at),
        None => Ok(None),
    };
    if !files.contains_key(&(seq + 1)) || block(seq, end)?.is_some_and(|block| format::is_batch_of(None, seq, &block)) {
        return Ok((seq, end));
    }
    let later = block(seq + 1, BLOCK_BYTES)?.and_then(|block| decode_batch_header(salt, seq + 1, &block));
    let is_here = later.is_some_and(|later| later.numbers.number > next);
    Ok(if is_here { (seq, end) } else { (seq + 1, BLOCK_BYTES) })
}

pub(super) fn find_salt(disk: &dyn Disk, files: &BTreeMap<u64, PathBuf>) -> Result<Option<u64>, WalError> {
    for path in files.values().rev() {
        match block_at(disk, path, 0)?.as_deref().map(format::decode_segment_header) {
            Some(SegmentHeader::Valid { salt, .. }) => return Ok(Some(salt)),
            Some(SegmentHeader::Unknown { version }) => {
                return Err(WalError::Version { path: path.clone(), found: version, known: VERSION });
            }
            Some(SegmentHeader::Blank) | None => {}
        }
    }
    Ok(None)
}

/// True if the segment was never completed. That can only be the newest file; its header is then missing, or still that
/// of the segment's previous use. Headers are synced before the first batch is written, so a batch without a valid
/// header is damage.
pub(super) fn is_unfinished(disk: &dyn Disk, seq: u64, path: &Path, salt: Option<u64>) -> Result<bool, WalError> {
    match block_at(disk, path, 0)?.as_deref().map(format::decode_segment_header) {
        Some(SegmentHeader::Valid { seq: found, .. }) if found == seq => return Ok(false),
        None => return Ok(true),
        _ => {}
    }
    let file = disk.open(path).map_err(|error| WalError::io("open", path, error))?;
    let mut pieces = Pieces::of(&*file, path)?;
    for at in (0..pieces.size).step_by(BLOCK_BYTES as usize) {
        if format::is_batch_of(salt, seq, pieces.at(at, BLOCK_BYTES)?) {
            let what = format!("the segment's header is damaged; block {} holds a batch", at / BLOCK_BYTES);
            return Err(corrupt(path, 0, what));
        }
    }
    Ok(true)
}

/// Reads a segment in pieces, so that recovery does not allocate 64 MiB at once.
pub(super) struct Pieces<'a> {
    file: &'a dyn DiskFile,
    path: &'a Path,
    pub(super) size: u64,
    /// Offset of `bytes` in the file.
    start: u64,
    bytes: Vec<u8>,
}

impl<'a> Pieces<'a> {
    pub(super) fn of(file: &'a dyn DiskFile, path: &'a Path) -> Result<Self, WalError> {
        let size = file.size().map_err(|error| WalError::io("measure", path, error))?;
        // The size from the file system may be wrong, too.
        if size > MOST_SEGMENT_BYTES {
            return Err(corrupt(path, MOST_SEGMENT_BYTES, format!("{size} bytes exceed the maximum segment size")));
        }
        Ok(Self { file, path, size, start: 0, bytes: Vec::new() })
    }

    /// Returns `bytes` bytes at `offset`, fewer at the end of the file.
    pub(super) fn at(&mut self, offset: u64, bytes: u64) -> Result<&[u8], WalError> {
        const PIECE: u64 = 1 << 20;
        let left = self.size.saturating_sub(offset);
        let wanted = bytes.min(left);
        if offset < self.start || offset + wanted > self.start + self.bytes.len() as u64 {
            self.bytes = vec![0; wanted.max(PIECE).min(left) as usize];
            self.start = offset;
            self.file.read_at(&mut self.bytes, offset).map_err(|error| WalError::io("read", self.path, error))?;
        }
        let from = (offset - self.start) as usize;
        Ok(&self.bytes[from..from + wanted as usize])
    }
}

fn scan(disk: &dyn Disk, seq: u64, path: &Path, salt: u64) -> Result<Scan, WalError> {
    let file = disk.open(path).map_err(|error| WalError::io("open", path, error))?;
    let mut pieces = Pieces::of(&*file, path)?;
    match format::decode_segment_header(pieces.at(0, BLOCK_BYTES)?) {
        SegmentHeader::Valid { seq: found_seq, salt: found } if (found_seq, found) == (seq, salt) => {}
        SegmentHeader::Unknown { version } => {
            return Err(WalError::Version { path: path.to_owned(), found: version, known: VERSION });
        }
        SegmentHeader::Valid { .. } => return Err(corrupt(path, 0, "the header belongs to another segment")),
        SegmentHeader::Blank => return Err(corrupt(path, 0, "the segment's header is damaged")),
    }
    let mut batches: Vec<Batch> = Vec::new();
    let mut end = BLOCK_BYTES;
    while let Some(batch) = read_batch(salt, seq, &mut pieces, end)? {
        if batches.last().is_some_and(|last| !follows(&last.header, &batch.header)) {
            break;
        }
        end += batch.header.batch_bytes();
        batches.push(batch);
    }
    let (mut proof_behind, mut base_behind, mut clean_behind) = (None, None, true);
    for at in (end..pieces.size).step_by(BLOCK_BYTES as usize) {
        let block = pieces.at(at, BLOCK_BYTES)?;
        if let Some(BatchHeader { numbers, .. }) = decode_batch_header(salt, seq, block) {
            (proof_behind, base_behind) = (proof_behind.max(Some(numbers.synced)), base_behind.max(Some(numbers.base)));
        }
        clean_behind &= *block == [0; BLOCK_BYTES as usize][..block.len()];
    }
    let bytes = pieces.size;
    let segment = Segment { seq, path: path.to_owned(), file, bytes };
    Ok(Scan { segment: Arc::new(segment), batches, end, proof_behind, base_behind, clean_behind })
}

pub(super) fn follows(one: &BatchHeader, next: &BatchHeader) -> bool {
    next.numbers.number == one.numbers.number + 1 && next.numbers.chain == one.crc
}

pub(super) fn read_batch(salt: u64, seq: u64, pieces: &mut Pieces<'_>, offset: u64) -> Result<Option<Batch>, WalError> {
    let Some(header) = decode_batch_header(salt, seq, pieces.at(offset, BLOCK_BYTES)?) else { return Ok(None) };
    let bytes = pieces.at(offset, header.batch_bytes())?;
    // Writes cover whole blocks, so a shorter batch is a torn tail even if its records are complete.
    let is_whole = bytes.len() as u64 == header.batch_bytes();
    let Some(records) = is_whole.then(|| decode_batch(salt, seq, &header, bytes)).flatten() else { return Ok(None) };
    let found = |(in_batch, record): &(u32, format::Record<'_>)| RecordInfo {
        kind: record.kind,
        group: record.group,
        index: record.index,
        offset: offset as u32 + in_batch,
        bytes: record.payload.len() as u32,
        payload: match record.kind {
            Kind::Entry => Bytes::new(),
            _ => Bytes::copy_from_slice(record.payload),
        },
    };
    let records = records.iter().map(found).collect();
    Ok(Some(Batch { header, offset, records }))
}

/// Reads the segments to find what recovery has to do.
pub(super) struct RecoveryScan<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    files: &'a BTreeMap<u64, PathBuf>,
    salt: u64,
    scans: BTreeMap<u64, Scan>,
}

impl<'a> RecoveryScan<'a> {
    pub(super) fn new(disk: &'a dyn Disk, dir: &'a Path, files: &'a BTreeMap<u64, PathBuf>, salt: u64) -> Self {
        Self { disk, dir, files, salt, scans: BTreeMap::new() }
    }

    /// Finds the base and the end. The last valid batch holds the base, but finding that batch needs a read from the
    /// base. So this starts with the last batch of the newest segment, and goes back further if that one is torn.
    pub(super) fn plan(mut self) -> Result<RecoveryPlan, WalError> {
        let (mut base, mut last) = (1, None);
        for seq in self.files.keys().rev() {
            if let Some(batch) = self.scanned(*seq)?.batches.last() {
                (base, last) = (batch.header.numbers.base, Some((*seq, batch.header.numbers.number)));
                break;
            }
        }
        loop {
            let end = match self.find_end(base) {
                Err(error) if !self.files.contains_key(&base) => {
                    let behind = self.damage_behind(base).or_else(|| self.gap_behind(last?));
                    return Err(behind.unwrap_or(error));
                }
                end => end?,
            };
            let true_base = match end.batches.checked_sub(1) {
                Some(at) => {
                    let numbers = self.scanned(end.segment)?.batches[at].header.numbers;
                    last = Some((end.segment, numbers.number));
                    numbers.base
                }
                None => 1,
            };
            if true_base >= base {
                return Ok(RecoveryPlan { scans: self.scans.split_off(&base), base, end });
            }
            base = true_base;
        }
    }

    /// Handles a base that points to a segment reused since, which means that the batch with the newer base is invalid.
    /// Later batches hold the newer base; reading from there locates the damage.
    fn damage_behind(&mut self, base: u64) -> Option<WalError> {
        let files: Vec<u64> = self.files.keys().copied().collect();
        let newer = files.into_iter().filter_map(|seq| self.scanned(seq).ok()?.base_behind).max()?;
        if newer > base { self.find_end(newer).err() } else { None }
    }

    /// The same case without any later batch. A file is prepared only when the log writes to the one before it, so the
    /// existing files show how far the log had come.
    fn gap_behind(&self, (seq, number): (u64, u64)) -> Option<WalError> {
        let end = self.scans.get(&seq)?.end;
        if !self.files.contains_key(&(seq + 1)) {
            return Some(corrupt(&self.dir.join(segment::file_name(seq + 1)), 0, "the segment is missing"));
        }
        if *self.files.keys().next_back()? == seq + 1 {
            return None;
        }
        let (seq, offset) = place_of(self.disk, self.salt, self.files, (seq, end), number + 1).ok()?;
        let what = format!("batch {} is damaged or missing, but later batches exist", number + 1);
        Some(corrupt(self.files.get(&seq)?, offset, what))
    }

    fn scanned(&mut self, seq: u64) -> Result<&Scan, WalError> {
        if !self.scans.contains_key(&seq) {
            let Some(path) = self.files.get(&seq) else {
                return Err(corrupt(&self.dir.join(segment::file_name(seq)), 0, "the segment is missing"));
            };
            let scan = scan(self.disk, seq, path, self.salt)?;
            let bytes = scan.segment.bytes;
            // Only the newest file can be incomplete: the others were synced, including their length.
            if bytes < LEAST_SEGMENT_BYTES && self.files.range(seq + 1..).next().is_some() {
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
            let fits = match (scan.batches.first(), &last) {
                (None, _) => true,
                (Some(first), Some(last)) => follows(last, &first.header),
                // The base always points to a segment with a batch, so its first batch needs no predecessor.
                (Some(first), None) => {
                    if base == 1 {
                        first.header.numbers.number == 1
                    } else {
                        seq == base
                    }
                }
            };
            if fits && let Some(batch) = scan.batches.last() {
                last = Some(batch.header);
                end = End { segment: seq, batches: scan.batches.len(), torn: false };
            }
            if !fits || scan.proof_behind.is_some() {
                return self.classify_break(end, last, seq, fits);
            }
        }
        if last.is_none() && base > 1 {
            return self.classify_break(end, None, base, true);
        }
        Ok(end)
    }

    /// Decides about a break: `end` is the end of the last valid batch, and `seq` or a later segment holds valid data
    /// after it.
    fn classify_break(&mut self, end: End, last: Option<BatchHeader>, seq: u64, fits: bool) -> Result<End, WalError> {
        let next = last.map_or(1, |last| last.numbers.number + 1);
        let good_in_seq = if fits { self.scanned(seq)?.batches.len() } else { 0 };
        let mut proof = self.scanned(seq)?.proof_behind;
        for later in self.files.range(seq..).map(|(seq, _)| *seq).collect::<Vec<_>>() {
            let skip = if later == seq { good_in_seq } else { 0 };
            let scan = self.scanned(later)?;
            let synced = scan.batches.iter().skip(skip).map(|batch| batch.header.numbers.synced);
            proof = synced.chain(scan.proof_behind).chain(proof).max();
        }
        let scan = self.scanned(end.segment)?;
        if proof.is_some_and(|proof| proof >= next) || (last.is_none() && end.segment > 1) {
            let here = (end.segment, if end.batches == 0 { BLOCK_BYTES } else { scan.end });
            let known = last.is_some() || end.segment == 1;
            let (seq, offset) = match scan.proof_behind {
                None if known => place_of(self.disk, self.salt, self.files, here, next)?,
                _ => here,
            };
            let batch = if known { format!("batch {next}") } else { "the first batch".to_owned() };
            let what = format!("{batch} is damaged or missing, although it was acknowledged");
            return Err(corrupt(&self.files[&seq], offset, what));
        }
        Ok(End { torn: true, ..end })
    }
}

/// Rebuilds the in-memory state from the valid batches.
pub(super) fn replay(plan: &RecoveryPlan, config: &WalConfig, salt: u64) -> Result<Opened, WalError> {
    let mut groups: BTreeMap<u64, GroupState> = BTreeMap::new();
    let mut state = State::new(config.cache_bytes);
    let mut live = BTreeMap::new();
    let mut recovered = Recovered::default();
    let (mut number, mut chain) = (0, 0);
    for (seq, scan) in plan.scans.range(..=plan.end.segment) {
        let good = if *seq == plan.end.segment { plan.end.batches } else { scan.batches.len() };
        for batch in &scan.batches[..good] {
            for record in &batch.records {
                apply(&mut groups, *seq, record)
                    .map_err(|what| corrupt(&scan.segment.path, u64::from(record.offset), what))?;
            }
            (number, chain) = (batch.header.numbers.number, batch.header.crc);
        }
        let used = scan.batches[..good].last().map_or(BLOCK_BYTES, |last| last.offset + last.header.batch_bytes());
        live.insert(*seq, Live { segment: Arc::clone(&scan.segment), entries: 0, used });
        state.segments.insert(*seq, Arc::clone(&scan.segment));
        recovered.bytes += used;
        recovered.batches += good as u64;
    }
    let Some(active) = live.get(&plan.end.segment) else {
        return Err(corrupt(Path::new(&segment::file_name(plan.end.segment)), 0, "the segment is missing"));
    };
    let (active, end) = (Arc::clone(&active.segment), active.used);
    for (id, group) in &groups {
        let gap = group.first_index().zip(group.marks.purged.as_ref()).filter(|(first, (upto, _))| *first > upto + 1);
        if let Some((first, (upto, _))) = gap {
            let what = format!("group {id} was purged up to entry {upto}, but its next entry is {first}");
            return Err(corrupt(&active.path, end, what));
        }
        for slot in group.slots() {
            if let Some(live) = live.get_mut(&slot.segment) {
                live.entries += 1;
            }
        }
        recovered.groups.insert(*id, group.recovered());
    }
    if plan.end.torn {
        recovered.cut = Some((segment::file_name(active.seq), end));
    }
    let marks = groups.iter().map(|(id, group)| (*id, group.marks.clone())).collect();
    state.groups = groups;
    let free = VecDeque::new();
    let position = Position { live, active, end, next: None, free, marks, number, base: plan.base, chain };
    Ok(Opened { state, position, recovered, salt })
}

pub(super) fn apply(groups: &mut BTreeMap<u64, GroupState>, segment: u64, record: &RecordInfo) -> Result<(), String> {
    let group = groups.entry(record.group).or_default();
    match record.kind {
        Kind::Entry => {
            // The first entry may follow entries in a removed segment. The purge mark that removed them comes later in
            // the log; the end of the replay checks that they match.
            let fits = match (group.last_index(), &group.marks.purged) {
                (Some(last), _) => record.index == last + 1,
                (None, Some((upto, _))) => record.index > *upto,
                (None, None) => true,
            };
            if !fits {
                let next = group.next_index().unwrap_or(0);
                return Err(format!("found entry {} of group {}, expected entry {next}", record.index, record.group));
            }
            group.push_on_disk(record.index, Slot { op: 0, segment, offset: record.offset, bytes: record.bytes });
        }
        Kind::Truncate => {
            group.truncate(record.index, &mut Releases::new());
        }
        Kind::Vote => group.marks.vote = Some(record.payload.clone()),
        Kind::Committed => group.marks.committed = Some(record.payload.clone()),
        Kind::Purge => {
            group.purge(record.index, record.payload.clone(), &mut Releases::new());
        }
    }
    Ok(())
}

/// Applies the decision to the directory: removes the tail and makes the rest durable.
fn repair(
    disk: &dyn Disk,
    dir: &Path,
    plan: &RecoveryPlan,
    opened: &mut Opened,
    config: &WalConfig,
) -> Result<(), WalError> {
    let (position, salt) = (&mut opened.position, opened.salt);
    let active = Arc::clone(&position.active);
    let scan = &plan.scans[&active.seq];
    let good = &scan.batches[..plan.end.batches];
    let io = |what| move |error| (what, error);
    let tail = || -> Result<(), (&'static str, io::Error)> {
        // No later batch proves these durable. Rewriting them makes their pages dirty, so that the sync covers them.
        let proven = good.last().map_or(0, |last| last.header.numbers.synced);
        if let Some(first) = good.iter().find(|batch| batch.header.numbers.number > proven) {
            let mut bytes = vec![0; (position.end - first.offset) as usize];
            active.file.read_at(&mut bytes, first.offset).map_err(io("read"))?;
            active.file.write_at(&bytes, first.offset).map_err(io("write"))?;
        }
        if !(scan.clean_behind && position.end == scan.end) {
            segment::fill(&*active.file, position.end, active.bytes).map_err(io("fill"))?;
        }
        active.file.sync_data().map_err(io("sync"))
    };
    tail().map_err(|(what, error)| WalError::io(what, &active.path, error))?;
    // From the newest back, each durable before the next: a crash must not leave a gap between segments.
    for (seq, scan) in plan.scans.range(active.seq + 1..).rev() {
        let path = &scan.segment.path;
        let pristine = scan.batches.is_empty() && scan.clean_behind && scan.segment.bytes == config.segment_bytes;
        if *seq == active.seq + 1 && pristine {
            // The previous process may have ended before it synced this header, which batches rely on.
            let header = scan.segment.file.write_at(&format::encode_segment_header(*seq, salt), 0);
            header.and_then(|()| scan.segment.file.sync_data()).map_err(|error| WalError::io("sync", path, error))?;
            position.next = Some(Arc::clone(&scan.segment));
        } else {
            disk.remove(path).map_err(|error| WalError::io("remove", path, error))?;
            disk.sync_dir(dir).map_err(|error| WalError::io("sync", dir, error))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memdisk::MemDisk;

    #[test]
    fn a_segment_is_read_in_pieces() {
        const SIZE: usize = (5 << 20) + 100;
        let disk = MemDisk::new();
        let path = Path::new("/segment");
        let bytes: Vec<u8> = (0..SIZE).map(|at| (at % 251) as u8).collect();
        let file = disk.create(path).unwrap();
        file.write_at(&bytes, 0).unwrap();
        let mut pieces = Pieces::of(&*file, path).unwrap();
        let mut at = 0;
        for wanted in [1, 4096, (1 << 20) - 4096, 4097, 3 << 20, 4096, 7, 1 << 20, 1, 1] {
            let end = SIZE.min(at + wanted);
            assert!(*pieces.at(at as u64, wanted as u64).unwrap() == bytes[at..end], "{wanted} bytes at {at}");
            at = end;
        }
        assert_eq!(at, SIZE, "to the end, and not a byte beyond it");
        // Read backwards, as when a header is read again.
        assert!(*pieces.at(4096, 4096).unwrap() == bytes[4096..8192]);
        assert!(pieces.bytes.capacity() <= 1 << 20);
    }
}
