//! The flash file: swap space for the blocks of a member that are in no [segment](crate::segments).
//!
//! The file has no name, no format and no checksums, and is never synced. A block takes whole pages, as direct IO
//! requires. Adjacent blocks form a [`Run`], which takes one system call. The caller may transfer several runs in
//! parallel.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::{Mutex, RwLock};

use crate::disk::{Disk, DiskFile};

pub(crate) const PAGE: usize = 4096;
/// A run ends with the block that reaches this size.
const RUN_BYTES: usize = 256 << 10;
/// The file shrinks when half of it, and at least this much, is free at its end.
const TRIM_BYTES: u64 = 16 << 20;

fn padded(len: usize) -> usize {
    len.max(1).next_multiple_of(PAGE)
}

/// The allocation of pages. All numbers are bytes.
#[derive(Default)]
struct Space {
    /// The lengths of the holes by address, and the holes by length. Invariant: no hole touches another one, or `end`.
    holes: BTreeMap<u64, u64>,
    by_length: BTreeSet<(u64, u64)>,
    /// The end of the last block, and its maximum since the file has last shrunk.
    end: u64,
    size: u64,
    used: u64,
}

impl Space {
    /// Takes the smallest hole that fits, or else the end.
    fn allocate(&mut self, len: u64) -> u64 {
        self.used += len;
        let Some((hole, address)) = self.by_length.range((len, 0)..).next().copied() else {
            self.end += len;
            return self.end - len;
        };
        self.take_hole(address);
        if hole > len {
            self.add_hole(address + len, hole - len);
        }
        address
    }

    fn free(&mut self, address: u64, len: u64) {
        // Pages that were freed twice would go to two blocks.
        assert!(
            address + len <= self.end && self.last_hole_end(address + len).is_none_or(|end| end <= address),
            "invariant: only pages in use are freed, but not all of the {len} bytes at {address} are"
        );

        self.used -= len;
        let end = address + len + self.take_hole(address + len);
        let before = self.holes.range(..address).next_back().filter(|(start, hole)| **start + **hole == address);
        let start = before.map_or(address, |(start, _)| *start);
        self.take_hole(start);
        if end == self.end {
            self.end = start;
        } else {
            self.add_hole(start, end - start);
        }
    }

    /// Returns the end of the last hole that begins before this address.
    fn last_hole_end(&self, before: u64) -> Option<u64> {
        self.holes.range(..before).next_back().map(|(start, len)| start + len)
    }

    fn add_hole(&mut self, address: u64, len: u64) {
        debug_assert!(
            address + len < self.end && self.last_hole_end(address + len + 1).is_none_or(|end| end < address),
            "invariant: the hole of {len} bytes at {address} touches neither another one nor the end"
        );

        self.holes.insert(address, len);
        self.by_length.insert((len, address));
    }

    /// Returns its length; 0 if no hole begins there.
    fn take_hole(&mut self, address: u64) -> u64 {
        self.holes.remove(&address).inspect(|len| _ = self.by_length.remove(&(*len, address))).unwrap_or(0)
    }
}

/// Blocks that are adjacent in the file.
pub struct Run {
    address: u64,
    lens: Vec<usize>,
    /// The size of their pages.
    bytes: usize,
}

impl Run {
    /// Divides blocks, given by address and length, into runs. Their order stays the same.
    pub fn of(blocks: impl IntoIterator<Item = (u64, usize)>) -> Vec<Self> {
        let mut runs: Vec<Self> = Vec::new();
        for (address, len) in blocks {
            match runs.last_mut().filter(|run| run.address + run.bytes as u64 == address && run.bytes < RUN_BYTES) {
                Some(run) => {
                    run.lens.push(len);
                    run.bytes += padded(len);
                }
                None => runs.push(Self { address, lens: vec![len], bytes: padded(len) }),
            }
        }
        runs
    }

    /// The offset and the length of each block.
    fn blocks(&self) -> impl Iterator<Item = (usize, usize)> + '_ {
        self.lens.iter().scan(0, |next, len| Some((std::mem::replace(next, *next + padded(*len)), *len)))
    }
}

/// Memory for the pages of a run, aligned for direct IO.
pub(crate) struct Pages(Vec<u8>);

impl Pages {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(vec![0; bytes + PAGE])
    }

    pub(crate) fn aligned(&mut self) -> &mut [u8] {
        let (start, len) = (self.0.as_ptr().addr().wrapping_neg() % PAGE, self.0.len() - PAGE);
        &mut self.0[start..start + len]
    }
}

/// A run that has its pages, and must be passed to [`FlashFile::write`].
pub struct NewRun(Run, Pages);

/// A run with the memory for [`FlashFile::read`]. Create it on the thread that needs the blocks: the allocator keeps a
/// heap for each thread, so a pool that allocated them would hold megabytes on each of its threads.
pub struct RunBuffer(Run, Pages);

impl RunBuffer {
    /// Allocates the memory.
    pub fn new(run: Run) -> Self {
        let pages = Pages::new(run.bytes);
        Self(run, pages)
    }

    /// Copies the blocks that were read.
    pub fn into_blocks(mut self) -> Vec<Vec<u8>> {
        let bytes = self.1.aligned();
        self.0.blocks().map(|(at, len)| bytes[at..at + len].to_vec()).collect()
    }
}

/// See the module's documentation.
pub struct FlashFile {
    file: Arc<dyn DiskFile>,
    space: Mutex<Space>,
    /// Writes share it, so that [`FlashFile::trim`] cannot cut off a block that was allocated meanwhile.
    resizing: RwLock<()>,
    transfers: Transfers,
}

/// The number of the next read or write, and those of the ones that have not returned.
#[derive(Default)]
pub struct Transfers(AtomicU64, Mutex<BTreeSet<u64>>);

impl Transfers {
    /// A number for the oldest one. It stays the same while the disk hangs.
    pub fn pending(&self) -> Option<u64> {
        self.1.lock().first().copied()
    }

    /// Runs one.
    pub fn run<T>(&self, io: impl FnOnce() -> T) -> T {
        let number = self.0.fetch_add(1, Relaxed);
        self.1.lock().insert(number);
        let done = io();
        self.1.lock().remove(&number);
        done
    }
}

impl FlashFile {
    /// Creates an empty file. `path` exists only during this call.
    pub fn create(disk: &dyn Disk, path: &Path) -> io::Result<Self> {
        let (space, resizing, transfers) = Default::default();
        Ok(Self { file: disk.create_swap(path)?, space, resizing, transfers })
    }

    /// See [`Transfers::pending`].
    pub fn pending_transfer(&self) -> Option<u64> {
        self.transfers.pending()
    }

    /// The size of the file, and of its allocated pages.
    pub fn sizes(&self) -> (u64, u64) {
        let space = self.space.lock();
        (space.size, space.used)
    }

    /// Allocates pages for blocks, and copies them. Their order stays the same.
    pub fn allocate(&self, blocks: &[Vec<u8>]) -> Vec<NewRun> {
        let mut space = self.space.lock();
        let runs = Run::of(blocks.iter().map(|block| (space.allocate(padded(block.len()) as u64), block.len())));
        drop(space);
        let mut blocks = blocks.iter();
        let fill = |run: Run| {
            let mut pages = Pages::new(run.bytes);
            for ((at, len), block) in run.blocks().zip(blocks.by_ref()) {
                pages.aligned()[at..at + len].copy_from_slice(block);
            }
            NewRun(run, pages)
        };
        runs.into_iter().map(fill).collect()
    }

    /// Returns the address of each block. After an error there is none, and the pages are free again.
    pub fn write(&self, NewRun(run, mut pages): NewRun) -> (Vec<Option<u64>>, io::Result<()>) {
        let _resizing = self.resizing.read();
        let written = self.transfers.run(|| self.file.write_at(pages.aligned(), run.address));
        let mut space = self.space.lock();
        match written {
            Ok(()) => space.size = space.size.max(run.address + run.bytes as u64),
            Err(_) => space.free(run.address, run.bytes as u64),
        }
        (run.blocks().map(|(at, _)| written.is_ok().then_some(run.address + at as u64)).collect(), written)
    }

    /// Reads the blocks of a run.
    pub fn read(&self, mut buffer: RunBuffer) -> io::Result<RunBuffer> {
        self.transfers.run(|| self.file.read_at(buffer.1.aligned(), buffer.0.address))?;
        Ok(buffer)
    }

    /// Frees a block, without IO. Returns whether to call [`FlashFile::trim`].
    pub fn free(&self, address: u64, len: usize) -> bool {
        let mut space = self.space.lock();
        space.free(address, padded(len) as u64);
        let shrinks = space.size >= space.end + space.end.max(TRIM_BYTES);
        if shrinks {
            space.size = space.end;
        }
        shrinks
    }

    /// Returns the free pages at the end of the file to the file system.
    pub fn trim(&self) -> io::Result<()> {
        let _resizing = self.resizing.write();
        let space = self.space.lock();
        let end = space.end;
        debug_assert_eq!(
            space.used + space.holes.values().sum::<u64>(),
            end,
            "invariant: each page before the end is in a block or in a hole"
        );
        drop(space);

        self.file.set_len(end)?;
        self.space.lock().size = end;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::disk::OsDisk;
    use crate::memdisk::MemDisk;

    fn in_memory() -> (MemDisk, FlashFile) {
        let disk = MemDisk::new();
        disk.create_dir_all("/d".as_ref()).unwrap();
        let file = FlashFile::create(&disk, "/d/flash".as_ref()).unwrap();
        (disk, file)
    }

    fn write(file: &FlashFile, blocks: &[Vec<u8>]) -> Vec<Option<u64>> {
        file.allocate(blocks).into_iter().flat_map(|run| file.write(run).0).collect()
    }

    fn read(file: &FlashFile, blocks: &[(u64, Vec<u8>)]) -> Vec<Vec<u8>> {
        let runs = Run::of(blocks.iter().map(|(address, block)| (*address, block.len())));
        runs.into_iter().flat_map(|run| file.read(RunBuffer::new(run)).unwrap().into_blocks()).collect()
    }

    #[test]
    fn a_real_file_has_no_name_and_shrinks_when_its_blocks_are_freed() {
        let dir = tempfile::tempdir().unwrap();
        let file = FlashFile::create(&OsDisk, &dir.path().join("flash")).unwrap();
        assert_eq!(OsDisk.list(dir.path()).unwrap(), [""; 0]);
        let blocks = [vec![1; 20], vec![2; PAGE + 1], vec![3; TRIM_BYTES as usize]];
        let stored: Vec<_> = write(&file, &blocks).into_iter().flatten().zip(blocks.clone()).collect();
        assert!(read(&file, &stored) == blocks);
        assert!(file.free(stored[2].0, blocks[2].len()));
        file.trim().unwrap();
        assert_eq!((file.file.size().unwrap(), file.sizes()), (3 * 4096, (3 * 4096, 3 * 4096)));
        assert_eq!(read(&file, &stored[..2]), blocks[..2]);
    }

    #[test]
    #[should_panic = "invariant: only pages in use are freed"]
    fn a_block_cannot_be_freed_twice() {
        let (_disk, file) = in_memory();
        write(&file, &[vec![1], vec![2]]);
        file.free(0, 1);
        file.free(0, 1);
    }

    #[test]
    fn a_failed_write_keeps_no_pages() {
        let (disk, file) = in_memory();
        disk.set_capacity(Some(0));
        assert_eq!(write(&file, &[vec![1], vec![2]]), [None, None]);
        assert_eq!(file.sizes(), (0, 0));
        disk.set_capacity(None);
        assert_eq!(write(&file, &[vec![1], vec![2]]), [Some(0), Some(4096)]);
    }

    #[test]
    fn a_transfer_that_hangs_stays_pending_while_others_return() {
        let (_disk, file) = in_memory();
        file.transfers.run(|| {
            let hung = file.pending_transfer();
            write(&file, &[vec![1]]);
            assert!(hung.is_some() && file.pending_transfer() == hung);
        });
        assert_eq!(file.pending_transfer(), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn blocks_never_overlap_and_all_holes_merge(steps in prop::collection::vec((0..20_000usize, 0..40usize), 1..80)) {
            let (_disk, file) = in_memory();
            let mut stored: Vec<(u64, Vec<u8>)> = Vec::new();
            for (nth, (len, freed)) in steps.into_iter().enumerate() {
                let blocks = [vec![nth as u8; len], vec![!nth as u8; len / 3]];
                stored.extend(write(&file, &blocks).into_iter().flatten().zip(blocks));
                for at in [freed, freed / 2] {
                    if at < stored.len() {
                        let (address, block) = stored.remove(at);
                        file.free(address, block.len());
                    }
                }
            }
            prop_assert!(read(&file, &stored).iter().eq(stored.iter().map(|(_, block)| block)));
            stored.iter().for_each(|(address, block)| _ = file.free(*address, block.len()));
            let space = file.space.lock();
            prop_assert_eq!((space.end, space.used, space.holes.len(), space.by_length.len()), (0, 0, 0, 0));
        }
    }
}
