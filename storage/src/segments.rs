//! The segments of flash: append-only files with the blocks of one replica. Its checkpoints refer to them, so its data
//! is on disk only once.
//!
//! An address is the random id of a segment, and an offset in it. Each write begins a new page, so it never touches a
//! synced sector. A segment has no format of its own: the index has the length and the checksum of each block.
//!
//! A segment is deleted once none of its blocks is in use and no checkpoint *holds* it. To empty one, its owner writes
//! the remaining blocks again. A *mirror* is a nameless copy of each segment on a faster disk, which serves the reads
//! and may fail at any time.
//!
//! Invariant: a segment is synced and held before a checkpoint that names it commits, and until a later full one has.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::disk::{Disk, DiskFile};
use crate::flash::{PAGE, Pages};
use crate::space::Leave;
use crate::splitmix::mix;

const SUFFIX: &str = ".blocks";
/// Exists from a failed read until a restore has verified all blocks.
const SUSPECT: &str = "suspect";
/// A segment takes one of this many parts of all blocks, so that the number of open files grows slowly.
const SEGMENT_PARTS: u64 = 16;
const LARGEST_SEGMENT: u64 = 1 << 30;
/// A full checkpoint takes about one of this many parts of the blocks that it describes, if values are small.
const CHECKPOINT_PARTS: u64 = 6;
/// The most that one system call transfers, unless a block is larger.
const TRANSFER_BYTES: usize = 1 << 20;
/// Blocks that are no further apart share a read, up to this size.
const GAP_BYTES: u64 = 8 << 10;
const READ_BYTES: u64 = 256 << 10;

/// Where the segments of a replica are.
#[derive(Clone, Debug)]
pub struct SegmentConfig {
    /// Their directory. The first write creates it.
    pub dir: PathBuf,
    /// The directory of the mirror.
    pub mirror: Option<PathBuf>,
    /// The least size of a full segment.
    pub least_bytes: u64,
    /// A random number, for the ids.
    pub seed: u64,
}

/// The sizes of a replica's segments, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SegmentSizes {
    /// All files.
    pub files: u64,
    /// The files that only a checkpoint needs.
    pub held: u64,
    /// The blocks in use.
    pub used: u64,
    /// All that was written since they were opened.
    pub written: u64,
    /// The size at which a segment is full now.
    pub segment: u64,
}

/// What a checkpoint has replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replaced {
    /// Some chunks of the last one.
    Part,
    /// All of it.
    All,
}

struct FlashSegment {
    file: Arc<dyn DiskFile>,
    mirror: Option<Arc<dyn DiskFile>>,
    size: u64,
    used: u64,
    /// Whether it was written to since its last sync.
    is_dirty: bool,
    /// Whether it was there at the start, and the restore has not ended.
    is_found: bool,
    /// Whether a checkpoint on disk may name it, and whether the one that is being written does.
    is_held: bool,
    is_named: bool,
}

impl FlashSegment {
    fn new(file: Arc<dyn DiskFile>, mirror: Option<Arc<dyn DiskFile>>) -> Self {
        Self { file, mirror, size: 0, used: 0, is_dirty: false, is_found: false, is_held: false, is_named: false }
    }

    fn is_needed(&self) -> bool {
        self.used > 0 || self.is_found || self.is_held || self.is_named
    }
}

#[derive(Default)]
struct SegmentFiles {
    segments: BTreeMap<u32, FlashSegment>,
    /// The segment that takes the next write.
    open: Option<u32>,
    random: u64,
    written: u64,
    has_new_names: bool,
    is_suspect: bool,
    has_failed_sync: bool,
    is_closed: bool,
}

/// See the module's documentation.
pub struct Segments {
    disk: Arc<dyn Disk>,
    config: SegmentConfig,
    state: Mutex<SegmentFiles>,
}

/// Blocks that are near each other, with the memory to read them.
pub struct Read {
    files: Vec<Arc<dyn DiskFile>>,
    offset: u64,
    bytes: usize,
    /// `None` if they fit on the stack.
    pages: Option<Pages>,
    /// The index of each block among those that were asked for, its place in the pages, and the memory for it.
    blocks: Vec<(usize, Range<usize>, Vec<u8>)>,
}

/// The buffer of one short read. A buffer for a whole batch would drop out of the CPU cache before its data is used.
#[repr(align(4096))]
struct StackPages([u8; 4 * PAGE]);

impl Read {
    /// Reads the pages: from the mirror, or else from the segment.
    pub fn run(mut self) -> io::Result<Self> {
        let mut stack = StackPages([0; 4 * PAGE]);
        let pages = &mut self.pages.as_mut().map_or(&mut stack.0[..], Pages::aligned)[..self.bytes];

        let mut read = Err(io::ErrorKind::NotFound.into());
        for file in &self.files {
            read = read.or_else(|_| file.read_at(pages, self.offset));
        }
        read?;

        self.blocks.iter_mut().for_each(|(_, range, block)| block.extend_from_slice(&pages[range.clone()]));
        Ok(Self { pages: None, ..self })
    }

    /// Puts the blocks at their indexes.
    pub fn copy_to(self, all: &mut [Vec<u8>]) {
        self.blocks.into_iter().for_each(|(index, _, block)| all[index] = block);
    }
}

fn id_of(address: u64) -> u32 {
    (address >> 32) as u32
}

fn offset_of(address: u64) -> u64 {
    address & u64::from(u32::MAX)
}

/// Writes blocks without gaps, and fills up the last page.
fn write_blocks(file: &dyn DiskFile, mut offset: u64, blocks: &[Vec<u8>], bytes: usize) -> io::Result<()> {
    let (mut pages, mut filled) = (Pages::new(bytes.min(TRANSFER_BYTES)), 0);
    let buffer = pages.aligned();
    for mut rest in blocks.iter().map(Vec::as_slice) {
        while !rest.is_empty() {
            let count = rest.len().min(buffer.len() - filled);
            buffer[filled..filled + count].copy_from_slice(&rest[..count]);
            (rest, filled) = (&rest[count..], filled + count);
            if filled == buffer.len() {
                file.write_at(buffer, offset)?;
                (offset, filled) = (offset + buffer.len() as u64, 0);
            }
        }
    }
    if filled == 0 { Ok(()) } else { file.write_at(&buffer[..filled.next_multiple_of(PAGE)], offset) }
}

impl Segments {
    /// Opens the segments of a directory. It deletes none before [`Segments::end_restore`].
    pub fn open(disk: Arc<dyn Disk>, config: SegmentConfig) -> io::Result<Self> {
        let names = match disk.list(&config.dir) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Vec::new(),
            names => names?,
        };
        let mut state = SegmentFiles {
            random: config.seed,
            is_suspect: names.iter().any(|name| name == SUSPECT),
            ..SegmentFiles::default()
        };
        for name in &names {
            if let Some(id) = name.strip_suffix(SUFFIX).and_then(|id| u32::from_str_radix(id, 16).ok()) {
                let file = disk.open_direct(&config.dir.join(name))?;
                state
                    .segments
                    .insert(id, FlashSegment { size: file.size()?, is_found: true, ..FlashSegment::new(file, None) });
            }
        }
        Ok(Self { disk, config, state: Mutex::new(state) })
    }

    /// Their directory.
    pub fn dir(&self) -> &Path {
        &self.config.dir
    }

    fn path_of(&self, id: u32) -> PathBuf {
        self.config.dir.join(format!("{id:08x}{SUFFIX}"))
    }

    /// Takes a block that the last checkpoint names into use. Returns whether its segment has it.
    pub fn claim(&self, address: u64, len: usize) -> bool {
        let mut state = self.state.lock();
        let end = (offset_of(address) + len as u64).next_multiple_of(PAGE as u64);
        let segment = state.segments.get_mut(&id_of(address)).filter(|segment| end <= segment.size);
        segment.map(|segment| (segment.used, segment.is_held) = (segment.used + len as u64, true)).is_some()
    }

    /// Call this once the last checkpoint has claimed its blocks, and then [`Segments::remove_unused`].
    pub fn end_restore(&self) {
        let mut state = self.state.lock();
        state.segments.values_mut().for_each(|segment| segment.is_found = false);
        let is_suspect = state.is_suspect;
        drop(state);

        if is_suspect {
            self.clear_suspicion();
        }
    }

    /// Undoes [`Segments::mark_suspect`], because all blocks in use were verified or written anew.
    pub fn clear_suspicion(&self) {
        self.state.lock().is_suspect = false;
        // After an error, the next start only verifies the blocks again.
        let _ = self.disk.remove(&self.config.dir.join(SUSPECT));
    }

    /// Whether the last process could not read a block.
    pub fn is_suspect(&self) -> bool {
        self.state.lock().is_suspect
    }

    /// Makes the next process verify all blocks.
    pub fn mark_suspect(&self) -> io::Result<()> {
        self.disk.create(&self.config.dir.join(SUSPECT))?;
        self.disk.sync_dir(&self.config.dir)
    }

    /// Rejects further writes, and deletes nothing more. Blocks stay readable, also after the directory is gone.
    pub fn close(&self) {
        self.state.lock().is_closed = true;
    }

    /// Whether it [was closed](Segments::close).
    pub fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Their sizes.
    pub fn sizes(&self) -> SegmentSizes {
        self.sizes_of(&self.state.lock())
    }

    fn sizes_of(&self, state: &SegmentFiles) -> SegmentSizes {
        let mut sizes = SegmentSizes { written: state.written, ..SegmentSizes::default() };
        for segment in state.segments.values() {
            sizes.files += segment.size;
            sizes.held += if segment.used == 0 && segment.is_held { segment.size } else { 0 };
            sizes.used += segment.used;
        }
        SegmentSizes { segment: (sizes.used / SEGMENT_PARTS).clamp(self.config.least_bytes, LARGEST_SEGMENT), ..sizes }
    }

    /// The addresses of the full segments of which less than this percentage is in use, in ascending order.
    pub fn emptier_than(&self, percent: u64) -> Vec<Range<u64>> {
        let state = self.state.lock();
        let is_wanted = |(id, segment): &(&u32, &FlashSegment)| {
            Some(**id) != state.open && 100 * segment.used < percent * segment.size
        };
        let addresses =
            |(id, segment): (&u32, &FlashSegment)| u64::from(*id) << 32..u64::from(*id) << 32 | segment.size;
        state.segments.iter().filter(is_wanted).map(addresses).collect()
    }

    /// The space that cleaning may fill. Its copies free nothing before the next checkpoint, so that must still fit.
    pub fn room_for_cleaning(&self) -> u64 {
        let SegmentSizes { used, segment, .. } = self.sizes();
        self.disk
            .free_bytes(&self.config.dir)
            .map_or(u64::MAX, |free| free.saturating_sub(used / CHECKPOINT_PARTS + segment))
    }

    /// The highest argument for [`Segments::emptier_than`], up to `percent`, whose blocks in use fit into `room`.
    pub fn percent_that_fits(&self, percent: u64, room: u64) -> u64 {
        let sizes = Vec::from_iter(self.state.lock().segments.values().map(|segment| (segment.used, segment.size)));
        let copied =
            |percent: u64| sizes.iter().filter(move |(used, size)| 100 * used < percent * size).map(|(used, _)| used);
        (1..=percent).rfind(|percent| copied(*percent).sum::<u64>() <= room).unwrap_or(0)
    }

    /// Whether the disk has no more free space than its [margin](Leave::Margin).
    pub fn is_disk_full(&self) -> bool {
        Leave::Margin.check(&*self.disk, &self.config.dir, 0).is_err()
    }

    /// The space that cleaning may fill on a full disk, if the next checkpoint takes `checkpoint_bytes`.
    pub fn last_room(&self, checkpoint_bytes: u64) -> u64 {
        Leave::LastBytes.usable_bytes(&*self.disk, &self.config.dir).saturating_sub(checkpoint_bytes)
    }

    /// Like [`Segments::emptier_than`], but only the segments with the fewest blocks in use, as many as fit into
    /// `room`.
    pub fn emptiest(&self, percent: u64, mut room: u64) -> Vec<Range<u64>> {
        let mut found = self.emptier_than(percent);
        let state = self.state.lock();
        let used =
            |addresses: &Range<u64>| state.segments.get(&id_of(addresses.start)).map_or(0, |segment| segment.used);

        found.sort_by_key(used);
        found.retain(|addresses| {
            let fits = (1..=room).contains(&used(addresses));
            room = room.saturating_sub(used(addresses));
            fits
        });
        found.sort_by_key(|addresses| addresses.start);
        found
    }

    /// The mirror may share its disk with the log.
    fn check_mirror_room(&self, bytes: u64) -> io::Result<()> {
        self.config.mirror.as_ref().map_or(Ok(()), |dir| Leave::Margin.check(&*self.disk, dir, bytes))
    }

    /// Appends blocks, and returns their addresses. After an error, none of them is in use.
    pub fn write(&self, blocks: &[Vec<u8>]) -> io::Result<Vec<u64>> {
        let used: usize = blocks.iter().map(Vec::len).sum();
        let bytes = used.max(1).next_multiple_of(PAGE);
        let (first, file, mirror) = self.reserve(used as u64, bytes as u64)?;
        let written = Leave::LastBytes
            .check(&*self.disk, &self.config.dir, bytes as u64)
            .and_then(|()| write_blocks(&*file, offset_of(first), blocks, bytes));
        let is_mirrored = mirror
            .filter(|_| self.check_mirror_room(bytes as u64).is_ok())
            .is_some_and(|mirror| write_blocks(&*mirror, offset_of(first), blocks, bytes).is_ok());

        let mut state = self.state.lock();
        state.written += bytes as u64;
        if let Some(segment) = state.segments.get_mut(&id_of(first)) {
            segment.is_dirty = true;
            segment.mirror.take_if(|_| !is_mirrored);
            if written.is_err() {
                segment.used -= used as u64;
                segment.size -= if segment.size == offset_of(first) + bytes as u64 { bytes as u64 } else { 0 };
            }
        }
        written?;
        Ok(blocks.iter().scan(first, |next, block| Some(std::mem::replace(next, *next + block.len() as u64))).collect())
    }

    /// Returns the address of the space, the file of its segment, and the mirror.
    #[expect(clippy::type_complexity, reason = "it has one caller")]
    fn reserve(&self, used: u64, bytes: u64) -> io::Result<(u64, Arc<dyn DiskFile>, Option<Arc<dyn DiskFile>>)> {
        loop {
            let mut state = self.state.lock();
            if state.is_closed || bytes > u64::from(u32::MAX) {
                return Err(io::Error::other(if state.is_closed {
                    "the replica is closed"
                } else {
                    "a block is too large"
                }));
            }
            let (open, most) = (state.open, self.sizes_of(&state).segment);
            if let Some((id, segment)) = open.and_then(|id| Some((id, state.segments.get_mut(&id)?)))
                && (segment.size == 0 || segment.size + bytes <= most)
            {
                assert!(
                    segment.size.is_multiple_of(PAGE as u64) && segment.size + bytes <= 1 << 32,
                    "invariant: a write begins a page, and its offsets fit into an address: {bytes} bytes at {}",
                    segment.size
                );
                let address = u64::from(id) << 32 | segment.size;
                (segment.size, segment.used) = (segment.size + bytes, segment.used + used);
                return Ok((address, segment.file.clone(), segment.mirror.clone()));
            }

            state.random = mix(state.random);
            let id = state.random as u32;
            if !state.segments.contains_key(&id) {
                drop(state);
                self.begin_segment(id)?;
            }
        }
    }

    fn begin_segment(&self, id: u32) -> io::Result<()> {
        self.disk.create_dir_all(&self.config.dir)?;
        let segment = FlashSegment::new(self.disk.create_direct(&self.path_of(id))?, self.new_mirror(id));
        let mut state = self.state.lock();
        state.segments.insert(id, segment);
        (state.open, state.has_new_names) = (Some(id), true);
        Ok(())
    }

    fn new_mirror(&self, id: u32) -> Option<Arc<dyn DiskFile>> {
        // Several members may share the directory.
        let name = format!("flash-{:016x}", self.config.seed ^ u64::from(id));
        self.disk.create_swap(&self.config.mirror.as_ref()?.join(name)).ok()
    }

    /// Copies the segments that the start has found to the mirror. It takes long, and ends at the first error.
    pub fn fill_mirror(&self) -> io::Result<()> {
        let is_missing = |(id, segment): (&u32, &FlashSegment), open| {
            Some(*id) != open && segment.mirror.is_none() && segment.used > 0
        };
        let missing: Vec<_> = {
            let state = self.state.lock();
            let segments =
                state.segments.iter().filter(|found| self.config.mirror.is_some() && is_missing(*found, state.open));
            segments
                .map(|(id, segment)| (*id, segment.file.clone(), segment.size / PAGE as u64 * PAGE as u64))
                .collect()
        };

        for (id, file, size) in missing.into_iter().take_while(|_| !self.is_closed()) {
            let (mirror, mut pages) = (self.new_mirror(id).ok_or(io::ErrorKind::NotFound)?, Pages::new(TRANSFER_BYTES));
            for offset in (0..size).step_by(TRANSFER_BYTES) {
                let buffer = &mut pages.aligned()[..TRANSFER_BYTES.min((size - offset) as usize)];
                file.read_at(buffer, offset)?;
                self.check_mirror_room(buffer.len() as u64)?;
                mirror.write_at(buffer, offset)?;
            }
            self.state.lock().segments.entry(id).and_modify(|segment| segment.mirror = Some(mirror));
        }
        Ok(())
    }

    /// Divides blocks, given by address and length, into reads. The caller may run them in parallel.
    pub fn reads(&self, blocks: impl IntoIterator<Item = (u64, usize)>) -> Vec<Read> {
        let mut blocks = Vec::from_iter(blocks.into_iter().enumerate());
        blocks.sort_unstable_by_key(|(_, (address, _))| *address);
        let (mut reads, mut rest) = (Vec::new(), &blocks[..]);
        while let Some((_, (first, _))) = rest.first() {
            let (start, mut end, mut own) = (first / PAGE as u64 * PAGE as u64, *first, Vec::new());
            while let Some(((index, (address, len)), later)) = rest.split_first()
                && (own.is_empty()
                    || id_of(*address) == id_of(start) && *address <= end + GAP_BYTES && end - start < READ_BYTES)
            {
                let at = (address - start) as usize;
                own.push((*index, at..at + len, Vec::with_capacity(*len)));
                (end, rest) = (end.max(address + *len as u64), later);
            }

            let of_segment =
                |segment: &FlashSegment| Vec::from_iter(segment.mirror.iter().chain([&segment.file]).cloned());
            let files = self.state.lock().segments.get(&id_of(start)).map(of_segment).unwrap_or_default();
            let bytes = ((end - start) as usize).next_multiple_of(PAGE);
            let pages = (bytes > size_of::<StackPages>()).then(|| Pages::new(bytes));
            reads.push(Read { files, offset: offset_of(start), bytes, pages, blocks: own });
        }
        reads
    }

    /// Reads a block from its segment, and gives up the mirror of that.
    pub fn read_again(&self, address: u64, len: usize) -> io::Result<Vec<u8>> {
        let mirror = self.state.lock().segments.get_mut(&id_of(address)).and_then(|segment| segment.mirror.take());
        drop(mirror);
        let mut block = [Vec::new()];
        self.reads([(address, len)])
            .into_iter()
            .try_for_each(|read| read.run().map(|read| read.copy_to(&mut block)))?;
        Ok(std::mem::take(&mut block[0]))
    }

    /// Frees a block, without IO. Returns whether to call [`Segments::remove_unused`].
    pub fn free(&self, address: u64, len: usize) -> bool {
        let mut state = self.state.lock();
        let segment = state.segments.get_mut(&id_of(address));
        let used = segment.as_ref().map_or(0, |segment| segment.used);
        assert!(
            len as u64 <= used,
            "invariant: only blocks in use are freed, not {len} bytes at {address:x} of a segment with {used}"
        );

        segment.is_some_and(|segment| {
            segment.used -= len as u64;
            !segment.is_needed()
        })
    }

    /// Deletes the segments that nothing needs. After an error, the next start does so.
    pub fn remove_unused(&self) -> io::Result<()> {
        let unused: Vec<_> = {
            let state = &mut *self.state.lock();
            // A new segment is about to get its first write.
            let is_unused = |id: &u32, segment: &mut FlashSegment| {
                !segment.is_needed() && (segment.size > 0 || Some(*id) != state.open)
            };
            state.segments.extract_if(.., |id, segment| !state.is_closed && is_unused(id, segment)).collect()
        };
        unused.into_iter().try_for_each(|(id, _)| self.disk.remove(&self.path_of(id)))
    }

    /// Begins a checkpoint. The segments of an earlier attempt stay held if it was synced, because its commit may have
    /// reached the disk.
    pub fn begin_checkpoint(&self) {
        self.state.lock().segments.values_mut().for_each(|segment| segment.is_named = false);
    }

    /// Holds the segments of blocks that the checkpoint names. The blocks must still be in use.
    pub fn hold(&self, addresses: &[u64]) {
        let mut state = self.state.lock();
        for same in addresses.chunk_by(|one, next| id_of(*one) == id_of(*next)) {
            let segment = state.segments.get_mut(&id_of(same[0]));
            segment.expect("invariant: a checkpoint names only segments that exist").is_named = true;
        }
    }

    /// Makes the blocks of the checkpoint durable.
    ///
    /// # Errors
    /// They may be lost. No later call succeeds.
    pub fn sync(&self) -> io::Result<()> {
        let (files, has_new_names) = {
            let mut state = self.state.lock();
            if state.has_failed_sync {
                return Err(io::Error::other("an earlier sync has failed"));
            }
            state.segments.values_mut().for_each(|segment| segment.is_held |= segment.is_named);
            let dirty = state.segments.values_mut().filter(|segment| segment.is_named);
            let files = Vec::from_iter(
                dirty.filter_map(|segment| std::mem::take(&mut segment.is_dirty).then(|| segment.file.clone())),
            );
            (files, std::mem::take(&mut state.has_new_names))
        };

        let mut synced = files.iter().try_for_each(|file| file.sync_data());
        if has_new_names {
            synced = synced.and_then(|()| self.disk.sync_dir(&self.config.dir));
        }
        self.state.lock().has_failed_sync |= synced.is_err();
        synced
    }

    /// Call this after the commit, and then [`Segments::remove_unused`].
    pub fn end_checkpoint(&self, replaced: Replaced) {
        for (id, segment) in &mut self.state.lock().segments {
            assert!(
                segment.is_held || !segment.is_named,
                "invariant: segment {id:08x} is synced and held before a checkpoint that names it commits"
            );
            segment.is_held = std::mem::take(&mut segment.is_named) || segment.is_held && replaced == Replaced::Part;
        }
    }
}
