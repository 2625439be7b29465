//! The two layouts of an archive of changes: files that grow, and objects that never change.
//!
//! An object's name describes its records, so a listing shows all gaps, and two members that write at once only cause
//! overlaps.
//!
//! Only objects can be compressed and encrypted, so a local folder changes to that layout with its first packed record.
//! Its older files stay readable until no backup needs them.

use std::fs;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use quorate_storage::changes::{Cursor, Gap, Record, Store};
use quorate_storage::disk::{Disk, OsDisk};
use quorate_storage::space::Leave;

use crate::objects::{self, Entry};
use crate::packing::{Packing, Unpacker};

const MAGIC: &[u8] = b"QCHANGES\x01";
const SUFFIX: &str = ".segment";
/// The head of an encoded record, and where it has the record's index and the size of its commands.
const RECORD_HEAD_BYTES: usize = 52;
const RECORD_INDEX_AT: usize = 20;
const RECORD_SIZE_AT: usize = 44;
/// An object with less content is replaced by one that also has the next records.
const LEAST_BYTES: usize = 256 << 10;
/// Maximum size of a record's commands. The change log has none above 768 MB.
const MAX_COMMAND_BYTES: u64 = 1 << 30;
/// Maximum size of an object's records before its last one. A writer adds about 4 MB at once, to less than
/// [`LEAST_BYTES`].
const MAX_EARLIER_BYTES: usize = 16 << 20;
/// Maximum number of objects that one call deletes in a store. New records wait meanwhile, and a backup can make
/// thousands obsolete.
const DELETIONS: usize = 16;

/// The folder of an archive. The methods are those of [`Store`], and block.
pub(super) struct ArchiveStore {
    /// `None` in a store, and once a folder has only objects.
    files: Option<Store>,
    objects: Objects,
}

impl ArchiveStore {
    /// A local folder may be the copy of one in a store.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let files = if objects::is_url(dir) { None } else { Some(Store::open(Arc::new(OsDisk), dir.to_owned())?) };
        Ok(Self { files, objects: Objects::open(dir)? })
    }

    /// Deletes the records of an archive, and a local one's directory. Calls `on_progress` now and then.
    pub(super) fn remove(dir: &Path, on_progress: impl Fn()) -> io::Result<()> {
        if !objects::is_url(dir) {
            return fs::remove_dir_all(dir);
        }

        let mut store = Objects::open(dir)?;
        while !store.segments.is_empty() {
            store.trim(0, 0)?;
            on_progress();
        }
        Ok(())
    }

    pub(super) fn end(&self) -> Option<(u64, u64)> {
        let of_files = self.files.as_ref().and_then(Store::end);
        of_files.into_iter().chain(self.objects.end()).max_by_key(|(_, index)| *index)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.files.as_ref().map_or(0, Store::bytes) + self.objects.bytes()
    }

    pub(super) fn has_series(&self, series: u64) -> bool {
        self.objects.has_series(series) || self.files.as_ref().is_some_and(|files| files.has_series(series))
    }

    pub(super) fn gaps(&mut self) -> io::Result<Vec<Gap>> {
        // Objects can fill the gaps between files, so both layouts count as runs of consecutive records.
        let of_files = self.files.as_mut().map(runs_of).transpose()?.unwrap_or_default();
        let mut runs = Vec::from_iter(of_files.iter().chain(&self.objects.segments));
        runs.sort_by_key(|run| run.first.index);

        let mut gaps = Vec::new();
        let mut after = 0;
        for ArchiveSegment { first, last, .. } in runs {
            if first.offset > 0 && first.previous > after {
                gaps.push(Gap { after, next: first.clone() });
            }
            after = after.max(*last);
        }
        Ok(gaps)
    }

    pub(super) fn read(&self, series: u64, after: u64) -> io::Result<Vec<Record>> {
        let records = self.objects.read(series, after)?;
        match &self.files {
            Some(files) if records.is_empty() => files.read(series, Cursor::Index(after)),
            _ => Ok(records),
        }
    }

    /// The time of the last record that follows this index without a gap.
    pub(super) fn reach(&mut self, series: u64, after: u64) -> io::Result<Option<u64>> {
        let gap = self.gaps()?.into_iter().find(|gap| gap.next.series == series && gap.next.previous > after);
        // Bisects, because only a read shows where a series ends.
        let (mut low, mut high) = (after, gap.map(|gap| gap.after).or(self.end().map(|(_, end)| end)).unwrap_or(0));
        let (mut time_ms, mut probe) = (None, high.saturating_sub(1));
        while low < high {
            match self.read(series, probe)?.last() {
                Some(last) => (low, time_ms) = (last.index, Some(last.time_ms)),
                None => high = probe,
            }
            probe = low.midpoint(high);
        }
        Ok(time_ms)
    }

    /// Also makes the records durable.
    pub(super) fn insert(&mut self, records: &[Record], packing: &Packing) -> io::Result<()> {
        match &mut self.files {
            Some(files) if packing.is_plain() && self.objects.segments.is_empty() => {
                files.insert(records).and_then(|()| files.sync())
            }
            _ => self.objects.insert(records, packing),
        }
    }

    pub(super) fn trim(&mut self, bytes: u64, index: u64) -> io::Result<()> {
        // The files are older than the objects, so they go first.
        if let Some(files) = &mut self.files {
            let has_objects = !self.objects.segments.is_empty();
            // By itself, a store keeps its last file, for further records.
            let are_superseded = has_objects && files.end().is_none_or(|(_, last)| last <= index);
            let file_bytes = if are_superseded { 0 } else { bytes.saturating_sub(self.objects.bytes()) };
            files.trim(file_bytes, index)?;

            if has_objects && files.bytes() == 0 {
                self.files = None;
            }
        }
        self.objects.trim(bytes, index)
    }

    /// Whether somebody may have deleted files, so that it should be opened again.
    pub(super) fn is_outdated(&self) -> bool {
        self.objects.is_outdated() || self.files.as_ref().is_some_and(|files| !files.has_its_files())
    }

    /// An object's name shows its last record, so damage there never looks like the end.
    pub(super) fn ends_at_damage(&self) -> io::Result<bool> {
        match &self.files {
            Some(files) if self.objects.segments.is_empty() => files.ends_at_damage(),
            _ => Ok(false),
        }
    }
}

/// The ranges between the gaps of the files, as if each were one object.
fn runs_of(files: &mut Store) -> io::Result<Vec<ArchiveSegment>> {
    let mut runs = Vec::new();
    let mut first = Record::default();
    for gap in files.gaps()? {
        runs.push(ArchiveSegment { first, last: gap.after, bytes: 0 });
        first = gap.next;
    }

    runs.push(ArchiveSegment { first, last: files.end().map_or(0, |(_, index)| index), bytes: 0 });
    Ok(runs)
}

/// An object with consecutive records.
#[derive(Clone)]
struct ArchiveSegment {
    /// Without its commands.
    first: Record,
    /// The index of the last record.
    last: u64,
    bytes: u64,
}

impl ArchiveSegment {
    /// What its name has in common with that of an object that replaces it.
    fn stem(&self) -> String {
        let Record { index, previous, series, offset, time_ms, .. } = self.first;
        format!("{index:020}-{previous}-{series}-{offset}-{time_ms}-")
    }

    fn name(&self) -> String {
        format!("{}{}{SUFFIX}", self.stem(), self.last)
    }

    fn of(entry: Entry) -> Option<Self> {
        let numbers: Option<Vec<u64>> = entry.name.strip_suffix(SUFFIX)?.split('-').map(|n| n.parse().ok()).collect();
        let [index, previous, series, offset, time_ms, last] = numbers?.try_into().ok()?;
        let first = Record { series, previous, index, time_ms, offset, commands: Bytes::new() };
        let segment = Self { first, last, bytes: entry.bytes };

        // Numbers have other spellings, and no object has the name that they would lead to.
        (segment.name() == entry.name && index <= last).then_some(segment)
    }
}

struct Objects {
    dir: PathBuf,
    /// Ordered by their first records.
    segments: Vec<ArchiveSegment>,
    /// The content of the last one, if it is small and this process has written it.
    tail: Vec<u8>,
    listed: std::time::Instant,
    /// This value has created its local folder, and removed the incomplete files that a crash may have left there.
    is_prepared: bool,
}

impl Objects {
    fn open(dir: &Path) -> io::Result<Self> {
        let mut entries = objects::list(dir, "")?;
        if !objects::is_url(dir) {
            // A member may replace the last file meanwhile, and one listing of a directory can then miss both names.
            entries.extend(objects::list(dir, "")?);
            entries.sort_by(|one, other| one.name.cmp(&other.name));
            entries.dedup_by(|one, other| one.name == other.name);
        }

        let mut segments: Vec<ArchiveSegment> = entries.into_iter().filter_map(ArchiveSegment::of).collect();
        segments.sort_by_key(|segment| (segment.first.index, segment.last));
        Ok(Self {
            dir: dir.to_owned(),
            segments,
            tail: Vec::new(),
            listed: std::time::Instant::now(),
            is_prepared: false,
        })
    }

    fn is_outdated(&self) -> bool {
        // Listing a store costs money.
        if objects::is_url(&self.dir) {
            return self.listed.elapsed().as_secs() > 3600;
        }
        // A folder can have hundreds of thousands of files.
        let mut outermost = self.segments.first().into_iter().chain(self.segments.last());
        outermost.any(|segment| !self.dir.join(segment.name()).exists())
    }

    fn end(&self) -> Option<(u64, u64)> {
        self.segments.iter().map(|segment| (segment.first.series, segment.last)).max_by_key(|(_, last)| *last)
    }

    fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    fn has_series(&self, series: u64) -> bool {
        self.segments.iter().any(|segment| segment.first.series == series)
    }

    fn read(&self, series: u64, after: u64) -> io::Result<Vec<Record>> {
        let has_next =
            |one: &&ArchiveSegment| one.first.reaches_back_to(series, Cursor::Index(after)) && one.last > after;
        let Some(wanted) = self.segments.iter().rfind(has_next) else { return Ok(Vec::new()) };

        let mut present = wanted.clone();
        let stored = loop {
            match objects::read(&self.dir.join(present.name())) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    let mut others =
                        objects::list(&self.dir, &wanted.stem())?.into_iter().filter_map(ArchiveSegment::of);
                    present = others.find(|longer| longer.last > present.last).ok_or(error)?;
                }
                stored => break stored?,
            }
        };

        let mut records = Vec::new();
        let unpacked = unpack_records(&stored, wanted.last, &mut records);
        records.retain(|record| record.index > after);

        // The records before any damage have checksums of their own, so they remain usable.
        match unpacked {
            Ok(Unpacked::TooLarge) if records.is_empty() => {
                let name = present.name();
                let text = format!("{name} is damaged or forged: its content is larger than any that Quorate writes");
                Err(io::Error::new(io::ErrorKind::InvalidData, text))
            }
            Err(error) if !matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) => {
                Err(error)
            }
            _ => Ok(records),
        }
    }

    /// After an error, the folder must be opened again.
    fn insert(&mut self, records: &[Record], packing: &Packing) -> io::Result<()> {
        let Some((first, last)) = records.first().zip(records.last()) else { return Ok(()) };
        let continues = |tail: &mut ArchiveSegment| (tail.first.series, tail.last) == (first.series, first.previous);
        let tail = std::mem::take(&mut self.tail);
        let replaced = self.segments.pop_if(|last| !tail.is_empty() && continues(last));

        let (start, first) = replaced.as_ref().map_or((MAGIC, first), |old| (&tail, &old.first));
        let content = [start, &Record::encode_all(records)].concat();
        let first = Record { commands: Bytes::new(), ..*first };
        let stored = packing.pack(&content)?;
        let new = ArchiveSegment { first, last: last.index, bytes: stored.len() as u64 };
        self.write(&new.name(), &stored)?;

        let at = self.segments.partition_point(|other| other.first.index <= new.first.index);
        if at == self.segments.len() && content.len() < LEAST_BYTES {
            self.tail = content;
        }
        self.segments.insert(at, new);
        replaced.map_or(Ok(()), |old| objects::remove(&self.dir.join(old.name())))
    }

    fn write(&mut self, name: &str, stored: &[u8]) -> io::Result<()> {
        if !objects::is_url(&self.dir) {
            if !self.is_prepared {
                OsDisk.create_dir_all(&self.dir)?;
                objects::remove_parts(&self.dir, "")?;
                self.is_prepared = true;
            }
            Leave::LastBytes.check(&OsDisk, &self.dir, stored.len() as u64)?;
        }
        objects::write(&self.dir.join(name), stored)
    }

    /// Like [`Store::trim`], but it deletes at most [`DELETIONS`] objects in a store, and goes on after one that the
    /// store refuses to delete.
    fn trim(&mut self, bytes: u64, index: u64) -> io::Result<()> {
        let mut total = self.bytes();
        let mut refused = 0;
        let mut outcome = Ok(());

        let deletions = if objects::is_url(&self.dir) { DELETIONS } else { usize::MAX };
        for _ in 0..deletions {
            let [oldest, rest @ ..] = &self.segments[refused..] else { break };
            total -= oldest.bytes;
            if total < bytes && (rest.is_empty() || oldest.last > index) {
                break;
            }

            match objects::remove(&self.dir.join(oldest.name())) {
                Ok(()) => drop(self.segments.remove(refused)),
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    refused += 1;
                    outcome = Err(error);
                }
                Err(error) => return Err(error),
            }
        }
        outcome
    }
}

/// Why [`unpack_records`] has stopped.
enum Unpacked {
    /// It has reached the last record, or a damaged one.
    Ended,
    /// The next record exceeds [`MAX_COMMAND_BYTES`], or those before it exceed [`MAX_EARLIER_BYTES`].
    TooLarge,
}

/// Adds the records of an object up to the index `last`. It unpacks one at a time, and stops at the first that is out
/// of place or beyond the limits, because gzip can expand a file a thousandfold.
fn unpack_records(stored: &[u8], last: u64, records: &mut Vec<Record>) -> io::Result<Unpacked> {
    let mut content = BufReader::new(Unpacker::new(stored)?);
    let mut magic = [0; MAGIC.len()];
    content.read_exact(&mut magic)?;
    if magic != MAGIC {
        return Ok(Unpacked::Ended);
    }

    let mut previous = 0;
    let mut earlier_bytes = 0;
    while previous < last {
        let mut encoded = vec![0; RECORD_HEAD_BYTES];
        content.read_exact(&mut encoded)?;
        let index = (&encoded[RECORD_INDEX_AT..]).get_u64_le();
        let command_bytes = (&encoded[RECORD_SIZE_AT..]).get_u64_le();
        if index <= previous || index > last {
            break;
        }
        if command_bytes > MAX_COMMAND_BYTES || earlier_bytes > MAX_EARLIER_BYTES {
            return Ok(Unpacked::TooLarge);
        }

        content.by_ref().take(command_bytes).read_to_end(&mut encoded)?;
        earlier_bytes += encoded.len();
        let Some(record) = Record::decode_all(encoded.into()).pop() else { break };
        records.push(record);
        previous = index;
    }
    Ok(Unpacked::Ended)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(indexes: std::ops::RangeInclusive<u64>) -> Vec<Record> {
        let record = |index| Record {
            series: 7,
            previous: index - 1,
            index,
            time_ms: index * 10,
            offset: index - 1,
            commands: "x".into(),
        };
        indexes.map(record).collect()
    }

    #[test]
    fn overlaps_of_two_writers_and_replaced_objects_are_read_as_one_series() {
        let dir = tempfile::tempdir().unwrap();
        let [mut one, mut other] = [(); 2].map(|()| Objects::open(dir.path()).unwrap());
        one.insert(&records(1..=3), &Packing::PLAIN).unwrap();
        let early = ArchiveStore::open(dir.path()).unwrap();
        one.insert(&records(4..=6), &Packing::PLAIN).unwrap();
        assert_eq!(early.read(7, 1).unwrap(), records(2..=3));

        other.insert(&records(3..=4), &Packing::PLAIN).unwrap();
        other.insert(&records(9..=9), &Packing::PLAIN).unwrap();
        let mut late = ArchiveStore::open(dir.path()).unwrap();
        assert_eq!(objects::list(dir.path(), "").unwrap().len(), 3);
        assert_eq!(late.read(7, 4).unwrap(), records(5..=6));
        assert_eq!([2, 6, 8].map(|after| late.reach(7, after).unwrap()), [Some(60), None, Some(90)]);

        late.insert(&records(7..=8), &Packing::PLAIN).unwrap();
        late.trim(u64::MAX, 5).unwrap();
        assert_eq!((late.gaps().unwrap(), late.reach(7, 5).unwrap()), (Vec::new(), Some(90)));
    }

    /// A folder with one compressed object, whose records have commands of these sizes.
    fn compressed(dir: &Path, sizes: &[usize]) -> Objects {
        let mut all = records(1..=sizes.len() as u64);
        for (record, size) in all.iter_mut().zip(sizes) {
            record.commands = vec![0_u8; *size].into();
        }

        let mut folder = Objects::open(dir).unwrap();
        folder.insert(&all, &Packing::new(crate::packing::Compression::Gzip).unwrap()).unwrap();
        folder
    }

    #[track_caller]
    fn assert_too_large_after(folder: &Objects, index: u64) {
        assert_eq!(folder.read(7, 0).unwrap().len() as u64, index, "the earlier records remain usable");

        let error = folder.read(7, index).map(drop).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(error.to_string().contains(".segment is damaged or forged"), "{error}");
    }

    #[test]
    fn a_full_object_that_ends_with_a_large_record_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let sizes = [LEAST_BYTES, 4 << 20, MAX_EARLIER_BYTES + 1];
        let read = compressed(dir.path(), &sizes).read(7, 0).unwrap();
        assert_eq!(Vec::from_iter(read.iter().map(|record| record.commands.len())), sizes);
    }

    #[test]
    fn an_object_that_expands_to_too_many_records_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        assert_too_large_after(&compressed(dir.path(), &[MAX_EARLIER_BYTES / 4; 6]), 4);
    }

    #[test]
    fn a_record_that_announces_too_many_bytes_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let folder = compressed(dir.path(), &[1, 1]);

        let mut forged = Record::encode_all(&records(2..=2)).to_vec();
        forged[RECORD_SIZE_AT..RECORD_HEAD_BYTES].copy_from_slice(&(MAX_COMMAND_BYTES + 1).to_le_bytes());
        let content = [MAGIC, &Record::encode_all(&records(1..=1))[..], &forged[..]].concat();
        let stored = Packing::new(crate::packing::Compression::Gzip).unwrap().pack(&content).unwrap();
        fs::write(dir.path().join(folder.segments[0].name()), stored).unwrap();

        assert_too_large_after(&folder, 1);
    }

    #[test]
    fn packed_objects_continue_older_files_and_fill_their_gaps() {
        let dir = tempfile::tempdir().unwrap();
        let open = || ArchiveStore::open(dir.path()).unwrap();
        let gaps = |segments: &mut ArchiveStore| Vec::from_iter(segments.gaps().unwrap().iter().map(|gap| gap.after));
        let gzip = Packing::new(crate::packing::Compression::Gzip).unwrap();

        let mut archive = open();
        archive.insert(&records(1..=3), &Packing::PLAIN).unwrap();
        archive.insert(&records(6..=7), &Packing::PLAIN).unwrap();
        archive.insert(&records(8..=9), &gzip).unwrap();
        archive.insert(&records(12..=12), &gzip).unwrap();
        assert_eq!([gaps(&mut archive), gaps(&mut open())], [[3, 9]; 2]);

        archive.insert(&records(4..=5), &gzip).unwrap();
        assert_eq!(gaps(&mut open()), [9]);
        assert_eq!(open().reach(7, 0).unwrap(), Some(90));
        assert_eq!([0, 3, 5, 7].map(|after| open().read(7, after).unwrap()), [1..=3, 4..=5, 6..=7, 8..=9].map(records));

        archive.trim(u64::MAX, 7).unwrap();
        let left = objects::list(dir.path(), "").unwrap();
        assert!(left.len() == 2 && left.iter().all(|entry| entry.name.ends_with(SUFFIX)), "{left:?}");
        assert_eq!(archive.bytes(), left.iter().map(|entry| entry.bytes).sum::<u64>());
    }
}
