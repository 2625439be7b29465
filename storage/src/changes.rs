//! The files of the change log: a directory of numbered segments, each with consecutive records.
//!
//! The log may have gaps, and segments may end with a torn record. Each record names the one before it, so a reader
//! gets an unbroken series or nothing. `docs/internals/formats.md` specifies the bytes.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

use crate::disk::{Disk, DiskFile};
use crate::space::Leave;

/// The first bytes of a segment, with the version of the format.
const MAGIC: &[u8] = b"QCHANGES\x01";
const SUFFIX: &str = ".changes";
/// A checksum and six numbers.
const HEAD_BYTES: usize = 4 + 6 * 8;
/// Readers load a whole segment, so segments are small.
const SEGMENT_BYTES: u64 = 4 << 20;

/// The changes of one log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// Names an unbroken series of records.
    pub series: u64,
    /// The index of the record before, or of the entry after which the series begins.
    pub previous: u64,
    /// The index of the entry.
    pub index: u64,
    /// The group's time, in milliseconds since 1970.
    pub time_ms: u64,
    /// The size of all earlier commands of the series.
    pub offset: u64,
    /// Redis commands in RESP.
    pub commands: Bytes,
}

/// How much of a series a reader has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cursor {
    /// The changes of all entries up to this one.
    Index(u64),
    /// This many bytes of commands.
    Offset(u64),
}

impl Record {
    /// Whether a reader lacks some of its commands.
    pub fn is_after(&self, cursor: Cursor) -> bool {
        match cursor {
            Cursor::Index(index) => self.index > index,
            Cursor::Offset(offset) => self.offset + self.commands.len() as u64 > offset,
        }
    }

    /// Whether a reader of this series has all records before this one.
    pub fn reaches_back_to(&self, series: u64, cursor: Cursor) -> bool {
        self.series == series
            && match cursor {
                Cursor::Index(index) => self.previous <= index,
                Cursor::Offset(offset) => self.offset <= offset,
            }
    }

    /// Encodes records as in a segment.
    pub fn encode_all(records: &[Self]) -> Bytes {
        let mut out = Vec::new();
        records.iter().for_each(|record| record.put(&mut out));
        out.into()
    }

    /// Decodes them up to the first damaged one.
    pub fn decode_all(mut bytes: Bytes) -> Vec<Self> {
        std::iter::from_fn(|| Self::take(&mut bytes)).collect()
    }

    fn put(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.put_u32_le(0);
        let Self { series, previous, index, time_ms, offset, ref commands } = *self;
        [series, previous, index, time_ms, offset, commands.len() as u64].into_iter().for_each(|n| out.put_u64_le(n));
        out.extend_from_slice(commands);
        let checksum = crc32fast::hash(&out[start + 4..]);
        out[start..start + 4].copy_from_slice(&checksum.to_le_bytes());
    }

    /// The record without its commands, its checksum, and the size of the commands.
    fn head(mut bytes: &[u8]) -> Option<(Self, u32, usize)> {
        let checksum = bytes.try_get_u32_le().ok()?;
        let [series, previous, index, time_ms, offset, size] = std::array::from_fn(|_| bytes.try_get_u64_le().ok());
        let head = Self {
            series: series?,
            previous: previous?,
            index: index?,
            time_ms: time_ms?,
            offset: offset?,
            ..Self::default()
        };
        Some((head, checksum, usize::try_from(size?).ok()?))
    }

    fn take(bytes: &mut Bytes) -> Option<Self> {
        let (head, checksum, size) = Self::head(bytes)?;
        let covered = bytes.get(4..size.checked_add(HEAD_BYTES)?)?;
        (crc32fast::hash(covered) == checksum)
            .then(|| Self { commands: bytes.split_to(HEAD_BYTES + size).slice(HEAD_BYTES..), ..head })
    }
}

/// Records that a store lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The index of the record before them; 0 if there is none.
    pub after: u64,
    /// The record after them, without its commands.
    pub next: Record,
}

struct ChangeSegment {
    number: u64,
    /// Its first record, without the commands. Only a hint, because no checksum was verified.
    first: Record,
    bytes: u64,
    /// The index of its last record once that is known; 0 if it has none.
    last: Option<u64>,
}

/// The number of the segment with this name. `None` for any other file, even one with another spelling of a number.
fn number_of(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(SUFFIX)?;
    digits.parse().ok().filter(|number| format!("{number:016}") == digits)
}

/// A directory of segments. It is created with the first record. All methods block.
pub struct Store {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// In the order of their records. Invariant: if a full segment is followed by the next number, no record is missing
    /// between them.
    segments: Vec<ChangeSegment>,
    /// The last segment, if this process has written all of it.
    file: Option<Arc<dyn DiskFile>>,
    /// The last segment of an earlier process, which may have been killed before it could sync.
    inherited: Option<Arc<dyn DiskFile>>,
    /// The series and the index of the last record.
    end: Option<(u64, u64)>,
    /// A write or a sync of the last segment has failed, so it may lack records up to `end`.
    may_be_torn: bool,
}

impl Store {
    /// Finds the segments, and changes nothing.
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf) -> io::Result<Self> {
        let names = match disk.list(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names?,
        };
        let mut store =
            Self { disk, dir, segments: Vec::new(), file: None, inherited: None, end: None, may_be_torn: false };
        for number in names.iter().filter_map(|name| number_of(name)) {
            let (file, mut start) = (store.disk.open(&store.path(number))?, [0; MAGIC.len() + HEAD_BYTES]);
            let head = file.read_at(&mut start, 0).ok().and_then(|()| Record::head(start.strip_prefix(MAGIC)?));
            store.segments.push(ChangeSegment {
                number,
                first: head.unwrap_or_default().0,
                bytes: file.size()?,
                last: None,
            });
        }
        store.segments.sort_by_key(|segment| (segment.first.index, segment.number));
        for segment in store.segments.iter().rev() {
            if let Some(last) = store.records_of(segment)?.pop() {
                store.end = Some((last.series, last.index));
                store.inherited = Some(store.disk.open(&store.path(segment.number))?);
                break;
            }
        }
        Ok(store)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{number:016}{SUFFIX}"))
    }

    /// The records up to the first damaged one.
    fn records_of(&self, segment: &ChangeSegment) -> io::Result<Vec<Record>> {
        let mut bytes = vec![0; segment.bytes as usize];
        self.disk.open(&self.path(segment.number))?.read_at(&mut bytes, 0)?;
        Ok(if bytes.starts_with(MAGIC) {
            Record::decode_all(Bytes::from(bytes).slice(MAGIC.len()..))
        } else {
            Vec::new()
        })
    }

    /// The series and the index of the last record.
    pub fn end(&self) -> Option<(u64, u64)> {
        self.end
    }

    /// The size of all segments.
    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Adds the records that are later than the last one: a restart applies entries again.
    pub fn append(&mut self, records: &[Record]) -> io::Result<()> {
        let mut pending = Vec::new();
        for record in records {
            if self.end.is_some_and(|(_, index)| record.index <= index) {
                continue;
            }
            let is_full = self.segments.last().is_none_or(|last| last.bytes + pending.len() as u64 >= SEGMENT_BYTES);
            if is_full || self.file.is_none() || self.end != Some((record.series, record.previous)) {
                self.write(&mut pending)?;
                self.begin_segment(record)?;
                pending.extend_from_slice(MAGIC);
            }
            record.put(&mut pending);
            self.end = Some((record.series, record.index));
        }
        self.write(&mut pending)
    }

    /// Adds consecutive records that the store lacks, at its end or in a gap.
    pub fn insert(&mut self, records: &[Record]) -> io::Result<()> {
        let Some(first) = records.first().filter(|first| self.end.is_some_and(|(_, end)| first.index < end)) else {
            return self.append(records);
        };
        let ((segment, file), bytes) = (self.create_segment(first)?, [MAGIC, &Record::encode_all(records)].concat());
        let at = self.segments.partition_point(|other| other.first.index <= first.index);
        self.segments.insert(at, segment);
        file.write_at(&bytes, 0)?;
        self.segments[at].bytes = bytes.len() as u64;
        file.sync_data().and_then(|()| self.disk.sync_dir(&self.dir))
    }

    fn create_segment(&self, first: &Record) -> io::Result<(ChangeSegment, Arc<dyn DiskFile>)> {
        let follows_directly = self.end == Some((first.series, first.previous)) && !self.may_be_torn;
        let step = if follows_directly { 1 } else { 2 };
        let number = self.segments.iter().map(|segment| segment.number + step).max().unwrap_or(1);
        self.disk.create_dir_all(&self.dir)?;
        Leave::LastBytes.check(&*self.disk, &self.dir, first.commands.len() as u64)?;
        let first = Record { commands: Bytes::new(), ..first.clone() };
        Ok((ChangeSegment { number, first, bytes: 0, last: None }, self.disk.create(&self.path(number))?))
    }

    fn begin_segment(&mut self, first: &Record) -> io::Result<()> {
        self.sync()?;
        self.file = None;
        let (segment, file) = self.create_segment(first)?;
        self.segments.push(segment);
        self.may_be_torn = false;
        self.disk.sync_dir(&self.dir)?;
        self.file = Some(file);
        Ok(())
    }

    fn write(&mut self, pending: &mut Vec<u8>) -> io::Result<()> {
        if pending.is_empty() {
            return Ok(());
        }

        // After an error, the next record begins another segment.
        let open = self.file.take().zip(self.segments.last_mut());
        let (file, last) = open.expect("invariant: records wait only for a segment that is open");
        let has_room = Leave::LastBytes.check(&*self.disk, &self.dir, pending.len() as u64);
        let written = has_room.and_then(|()| file.write_at(pending, last.bytes));
        written.inspect_err(|_| self.may_be_torn = true)?;

        last.bytes += std::mem::take(pending).len() as u64;
        self.file = Some(file);
        Ok(())
    }

    /// Makes all records durable.
    pub fn sync(&mut self) -> io::Result<()> {
        let inherited = self.inherited.take();
        let synced = inherited.iter().chain(&self.file).try_for_each(|file| file.sync_data());
        if synced.is_err() {
            self.file = None;
            self.may_be_torn = true;
        }
        synced
    }

    /// Removes the oldest segments as long as the others exceed `bytes`, or hold all records after `index`.
    pub fn trim(&mut self, bytes: u64, index: u64) -> io::Result<()> {
        let mut total = self.bytes();
        while let [oldest, rest @ ..] = &self.segments[..] {
            total -= oldest.bytes;
            let next = rest.iter().find(|next| next.first.series != 0);
            if total < bytes && next.is_none_or(|next| next.first.previous > index) {
                break;
            }
            self.disk.remove(&self.path(oldest.number))?;
            self.segments.remove(0);
            self.file.take_if(|_| self.segments.is_empty());
        }
        Ok(())
    }

    /// Whether the directory still has as many segments as the store knows.
    pub fn has_its_files(&self) -> bool {
        let names = self.disk.list(&self.dir).unwrap_or_default();
        names.iter().filter_map(|name| number_of(name)).count() >= self.segments.len()
    }

    /// Whether a record that is complete but damaged follows the last one. An incomplete one may still be written.
    pub fn ends_at_damage(&self) -> io::Result<bool> {
        let Some(segment) = self.segments.last() else { return Ok(false) };
        let intact: usize = self.records_of(segment)?.iter().map(|record| HEAD_BYTES + record.commands.len()).sum();
        let (at, mut head) = ((MAGIC.len() + intact) as u64, [0; HEAD_BYTES]);
        let Some(rest) = segment.bytes.checked_sub(at + HEAD_BYTES as u64) else { return Ok(false) };
        self.disk.open(&self.path(segment.number))?.read_at(&mut head, at)?;
        Ok(Record::head(&head).is_none_or(|(head, _, size)| size as u64 <= rest || head.series != segment.first.series))
    }

    /// Whether it has records of a series.
    pub fn has_series(&self, series: u64) -> bool {
        self.segments.iter().any(|segment| segment.first.series == series)
    }

    /// The gaps within its series, and before its first record. Reads only segments that may end at one, and each only
    /// once.
    pub fn gaps(&mut self) -> io::Result<Vec<Gap>> {
        let (mut gaps, mut after) = (Vec::new(), 0);
        for at in 0..self.segments.len() {
            let segment = &self.segments[at];
            if segment.first.offset > 0 && segment.first.previous > after {
                gaps.push(Gap { after, next: segment.first.clone() });
            }
            let Some(next) = self.segments.get(at + 1) else { break };
            let last = match segment.last {
                Some(last) => last,
                None if segment.bytes >= SEGMENT_BYTES && next.number == segment.number + 1 => next.first.previous,
                None => self.records_of(segment)?.last().map_or(0, |last| last.index),
            };
            (self.segments[at].last, after) = (Some(last), after.max(last));
        }
        Ok(gaps)
    }

    /// The earliest records between two indexes, up to the end of their segment.
    pub fn between(&self, after: u64, before: u64) -> io::Result<Vec<Record>> {
        let start = self.segments.iter().rposition(|segment| segment.first.previous <= after).unwrap_or(0);
        for segment in self.segments[start..].iter().filter(|segment| segment.first.index < before) {
            let mut records = self.records_of(segment)?;
            records.retain(|record| after < record.index && record.index < before);
            if !records.is_empty() {
                return Ok(records);
            }
        }
        Ok(Vec::new())
    }

    /// The next records of a series, up to the end of their segment. Empty if the store lacks them.
    pub fn read(&self, series: u64, cursor: Cursor) -> io::Result<Vec<Record>> {
        let Some(segment) = self.segments.iter().rfind(|segment| segment.first.reaches_back_to(series, cursor)) else {
            return Ok(Vec::new());
        };
        let mut records = self.records_of(segment)?;
        records.retain(|record| record.is_after(cursor));
        Ok(records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::OsDisk;
    use crate::memdisk::MemDisk;

    fn record(series: u64, index: u64) -> Record {
        let commands = vec![index as u8; 1 << 20].into();
        Record { series, previous: index - 1, index, time_ms: index, offset: (index - 1) << 20, commands }
    }

    fn after(store: &Store, series: u64, mut index: u64) -> Vec<u64> {
        let mut found = Vec::new();
        while let records = store.read(series, Cursor::Index(index)).unwrap()
            && let Some(last) = records.last()
        {
            index = last.index;
            found.extend(records.iter().map(|record| record.index));
        }
        found
    }

    #[test]
    fn gaps_are_found_after_a_restart_and_can_be_filled() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Store::open(Arc::new(OsDisk), dir.path().join("changes")).unwrap();
        let gaps =
            |store: &mut Store| Vec::from_iter(store.gaps().unwrap().iter().map(|gap| (gap.after, gap.next.index)));
        // The second gap follows a full segment.
        open().append(&[2, 3, 4, 5, 8, 10].map(|index| record(7, index))).unwrap();
        let mut store = open();
        assert_eq!(gaps(&mut store), [(0, 2), (5, 8), (8, 10)]);
        assert!(store.between(5, 10).unwrap() == [record(7, 8)] && store.between(5, 8).unwrap().is_empty());
        for index in [7, 11, 9, 1, 12] {
            store.insert(&[record(7, index)]).unwrap();
        }
        assert_eq!([gaps(&mut store), gaps(&mut open())], [[(5, 7)]; 2]);
        store.insert(&[record(7, 6)]).unwrap();
        assert_eq!((gaps(&mut store), after(&open(), 7, 0)), (vec![], Vec::from_iter(1..=12)));
        OsDisk.remove(&store.path(1)).unwrap();
        assert_eq!(gaps(&mut open()), [(1, 6)]);
    }

    #[test]
    fn a_sync_covers_the_records_of_a_killed_process() {
        let open = |disk: &MemDisk| Store::open(Arc::new(disk.clone()), "/changes".into()).unwrap();
        for seed in 0..5 {
            let disk = MemDisk::new();
            open(&disk).append(&[record(7, 1)]).unwrap();

            let disk = disk.restart();
            open(&disk).sync().unwrap();
            assert_eq!(after(&open(&disk.crash(seed)), 7, 0), [1]);
        }
    }

    #[test]
    fn a_failed_write_that_fills_its_segment_leaves_a_gap_that_a_restart_finds() {
        let disk = MemDisk::new();
        let open = || Store::open(Arc::new(disk.clone()), "/changes".into()).unwrap();
        let mut store = open();
        store.append(&[record(7, 1)]).unwrap();

        // Half of this record reaches the file.
        let large = Record { commands: vec![2; 2 * SEGMENT_BYTES as usize].into(), ..record(7, 2) };
        disk.fail_write_after(0);
        store.append(&[large]).unwrap_err();
        disk.clear_faults();
        store.append(&[record(7, 3)]).unwrap();

        let gaps = open().gaps().unwrap();
        assert_eq!(Vec::from_iter(gaps.iter().map(|gap| (gap.after, gap.next.index))), [(1, 3)]);
    }

    #[test]
    fn the_format_is_unchanged() {
        let mut bytes = MAGIC.to_vec();
        Record { series: 1, previous: 2, index: 3, time_ms: 4, offset: 5, commands: "PING".into() }.put(&mut bytes);
        let numbers = [1u64, 2, 3, 4, 5, 4].map(u64::to_le_bytes);
        assert_eq!(bytes, [b"QCHANGES\x01\xc6\xe8\x08\x89", numbers.as_flattened(), b"PING"].concat());
    }

    #[test]
    fn a_reader_stops_at_a_gap_a_torn_record_and_another_series() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Store::open(Arc::new(OsDisk), dir.path().join("changes")).unwrap();
        let mut store = open();
        store.append(&[1, 2, 3, 4, 5, 6].map(|index| record(7, index))).unwrap();
        let last = OsDisk.open(&store.path(2)).unwrap();
        last.set_len(last.size().unwrap() - 1).unwrap();
        let mut store = open();
        assert_eq!(after(&store, 7, 2), [3, 4, 5]);
        assert!(!store.ends_at_damage().unwrap());
        store.append(&[record(7, 5), record(7, 6), record(7, 8), record(9, 9)]).unwrap();
        assert_eq!((after(&store, 7, 0), after(&store, 7, 7)), (vec![1, 2, 3, 4, 5, 6], vec![8]));
        assert_eq!((after(&store, 9, 8), after(&store, 9, 7)), (vec![9], vec![]));
        assert_eq!(store.read(7, Cursor::Offset((2 << 20) + 1)).unwrap()[0], record(7, 3));

        store.trim(u64::MAX, 4).unwrap();
        assert_eq!((after(&store, 7, 3), after(&store, 7, 4)), (vec![], vec![5, 6]));
        store.trim(0, 0).unwrap();
        assert_eq!(open().bytes(), 0);
    }
}
