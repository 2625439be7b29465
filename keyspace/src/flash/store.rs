//! Writes, reads and verifies blocks, in a store that the engine supplies.

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use quorate_lua::LocalFailure;
use triomphe::Arc;
use xxhash_rust::xxh3::xxh3_64;

use crate::base::error::Corrupt;
use crate::base::mutant;
use crate::base::wire::{self, Reader};

/// Maximum number of blocks that a scan or a load reads together.
pub(crate) const WINDOW: usize = 64;

/// The position of a block in its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The address that [`BlockStore::write`] returned.
    pub address: u64,
    /// The length of the block in bytes.
    pub len: u32,
}

/// Space for blocks. It needs no checksums. Unless checkpoints refer to it, it may discard its content when the process
/// ends.
pub trait BlockStore: Send + Sync {
    /// Writes blocks, preferably in parallel. Returns the address of each, or `None` if its write has failed.
    fn write(&self, blocks: &[Vec<u8>]) -> Vec<Option<u64>>;

    /// Reads blocks, preferably in parallel. An error raises a [`LocalFailure`].
    fn read(&self, blocks: &[Span]) -> Result<Vec<Vec<u8>>, String>;

    /// Frees a block. Any thread calls it, also under the keyspace's lock, so it must not wait for IO.
    fn free(&self, block: Span);

    /// Takes a block of a checkpoint into use, until it is freed. Returns whether it exists.
    fn claim(&self, _block: Span) -> bool {
        false
    }

    /// Reads a block whose checksum was wrong once more, from its durable copy.
    fn read_again(&self, _block: Span) -> Option<Vec<u8>> {
        None
    }

    /// Learns that a block is unreadable, just before the member stops.
    fn note_damage(&self) {}

    /// Whether a restore must read and verify each block that it claims.
    fn is_suspect(&self) -> bool {
        false
    }

    /// The ranges of addresses that cleaning should empty, in ascending order.
    fn leaving(&self) -> Vec<Range<u64>> {
        Vec::new()
    }

    /// Keys that take less memory together are not worth the handle of a block. 0 moves as much as possible, for tests.
    fn least_block(&self) -> u64 {
        0
    }
}

/// Access to a store. Each block knows its own, so a keyspace can have blocks of several.
#[derive(Clone)]
pub struct Flash(std::sync::Arc<Shared>);

struct Shared {
    store: std::sync::Arc<dyn BlockStore>,
    loads: std::sync::Arc<AtomicI64>,
}

// Blocks never change, so a view stays valid after a panic.
impl UnwindSafe for Shared {}
impl RefUnwindSafe for Shared {}

impl Flash {
    /// Uses this store.
    pub fn new(store: std::sync::Arc<dyn BlockStore>) -> Self {
        Self(Shared { store, loads: Default::default() }.into())
    }

    /// Uses another store, whose [loads](Flash::loads) add up with those of this one.
    #[must_use]
    pub fn beside(&self, store: std::sync::Arc<dyn BlockStore>) -> Self {
        Self(Shared { store, loads: self.0.loads.clone() }.into())
    }

    pub(crate) fn store(&self) -> &dyn BlockStore {
        &*self.0.store
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        std::sync::Arc::ptr_eq(&self.0, &other.0)
    }

    /// The inverse of [`Extent::put`].
    pub(crate) fn claim(&self, reader: &mut Reader<'_>) -> Result<Arc<Extent>, Corrupt> {
        let (address, len, checksum) = (reader.u64_le()?, reader.u64()? as u32, reader.u32_le()?);
        if !self.store().claim(Span { address, len }) {
            return Err(reader.corrupt("a segment of blocks is missing or too short"));
        }

        let extent = Extent { flash: self.clone(), address, len, checksum };
        if self.store().is_suspect() && extent.read_again().is_none() {
            return Err(reader.corrupt("a block is unreadable, or has a wrong checksum"));
        }
        Ok(Arc::new(extent))
    }

    /// The number of cache misses: keys and values that reads and writes have loaded. Scans do not count.
    pub fn loads(&self) -> u64 {
        self.0.loads.load(Relaxed).unsigned_abs()
    }

    /// Returns `None` for each block that the store has rejected.
    fn write(&self, blocks: &[Vec<u8>]) -> Vec<Option<Arc<Extent>>> {
        let addresses = if blocks.is_empty() { Vec::new() } else { self.0.store.write(blocks) };
        let extent = |(at, bytes): (usize, &Vec<u8>)| {
            let (address, len) = (addresses.get(at).copied().flatten()?, bytes.len() as u32);
            Some(Arc::new(Extent { flash: self.clone(), address, len, checksum: checksum(bytes) }))
        };
        blocks.iter().enumerate().map(extent).collect()
    }
}

/// Writes any number of blocks with a bounded buffer.
pub(crate) struct BlockWriter<'a> {
    flash: &'a Flash,
    pending: Vec<Vec<u8>>,
    pending_bytes: usize,
    written: Vec<Option<Arc<Extent>>>,
}

impl<'a> BlockWriter<'a> {
    const BUFFER_BYTES: usize = 1 << 20;

    pub(crate) fn new(flash: &'a Flash) -> Self {
        Self { flash, pending: Vec::new(), pending_bytes: 0, written: Vec::new() }
    }

    pub(crate) fn push(&mut self, block: Vec<u8>) {
        self.pending_bytes += block.len();
        self.pending.push(block);
        if self.pending_bytes >= Self::BUFFER_BYTES {
            self.flush();
        }
    }

    /// Adds copies of other blocks.
    pub(crate) fn copy(&mut self, extents: &[&Arc<Extent>]) {
        for extents in extents.chunks(WINDOW) {
            let mut old = ReadAhead::default();
            extents.iter().for_each(|extent| old.want(extent));
            old.read();
            extents.iter().for_each(|extent| self.push(old.get(extent).to_vec()));
        }
    }

    fn flush(&mut self) {
        self.written.extend(self.flash.write(&std::mem::take(&mut self.pending)));
        self.pending_bytes = 0;
    }

    /// Returns the blocks in their order, or `None` if the store has rejected one.
    pub(crate) fn finish(mut self) -> Option<Vec<Arc<Extent>>> {
        self.flush();
        self.written.into_iter().collect()
    }
}

fn checksum(bytes: &[u8]) -> u32 {
    xxh3_64(bytes) as u32
}

fn fail(why: &str) -> ! {
    LocalFailure::raise(format!(
        "cannot read the flash file: {why}. Check the disk. The next start repairs the file, or reports that the member needs --rebuild"
    ))
}

/// The result of decoding a block. An error stops the member.
pub(crate) fn decoded<T>(result: Result<T, Corrupt>) -> T {
    result.unwrap_or_else(|error| fail(&error.to_string()))
}

/// A stored block. Dropping it frees the block. The checksum stays in memory, so it also detects lost and misdirected
/// writes.
pub(crate) struct Extent {
    flash: Flash,
    address: u64,
    len: u32,
    checksum: u32,
}

impl Extent {
    pub(crate) fn span(&self) -> Span {
        Span { address: self.address, len: self.len }
    }

    /// Writes it as a checkpoint names it.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.address.to_le_bytes());
        wire::put_u64(out, self.len.into());
        out.extend_from_slice(&self.checksum.to_le_bytes());
    }

    fn is_intact(&self, block: &[u8]) -> bool {
        checksum(block) == self.checksum || mutant!(BlockChecksumIgnored)
    }

    fn read_again(&self) -> Option<Vec<u8>> {
        self.flash.store().read_again(self.span()).filter(|block| self.is_intact(block))
    }

    fn fail(&self, why: &str) -> ! {
        self.flash.store().note_damage();
        fail(why)
    }

    pub(crate) fn flash(&self) -> &Flash {
        &self.flash
    }

    pub(crate) fn count_load(&self) {
        self.flash.0.loads.fetch_add(1, Relaxed);
    }

    /// Call it when the live keyspace has stopped using the block. Views may still need it.
    pub(crate) fn replaced(&self) {
        if mutant!(BlockFreedUnderView) {
            self.flash.0.store.free(self.span());
        }
    }
}

impl Drop for Extent {
    fn drop(&mut self) {
        self.flash.0.store.free(self.span());
    }
}

/// Blocks that are read together. See [`View::read_ahead`](crate::View::read_ahead).
#[derive(Default)]
pub struct ReadAhead {
    extents: Vec<Arc<Extent>>,
    /// The index of each extent, by its address in memory.
    indexes: BTreeMap<usize, usize>,
    /// The content of the extents that were read.
    blocks: Vec<Vec<u8>>,
}

impl ReadAhead {
    /// Adds a block to the next [`ReadAhead::read`].
    pub(crate) fn want(&mut self, extent: &Arc<Extent>) {
        self.indexes.entry(Arc::as_ptr(extent).addr()).or_insert_with(|| {
            self.extents.push(extent.clone());
            self.extents.len() - 1
        });
    }

    pub(crate) fn has(&self, extent: &Arc<Extent>) -> bool {
        self.indexes.contains_key(&Arc::as_ptr(extent).addr())
    }

    /// The number of wanted blocks.
    pub(crate) fn count(&self) -> usize {
        self.extents.len()
    }

    /// Reads the wanted blocks that are still missing.
    pub(crate) fn read(&mut self) {
        let missing = &self.extents[self.blocks.len()..];
        for extents in missing.chunk_by(|one, next| one.flash.is(&next.flash)) {
            let spans: Vec<Span> = extents.iter().map(|extent| extent.span()).collect();
            let mut blocks = extents[0].flash.store().read(&spans).unwrap_or_else(|why| extents[0].fail(&why));
            blocks.resize(extents.len(), Vec::new());
            for (block, extent) in blocks.iter_mut().zip(extents).filter(|(block, extent)| !extent.is_intact(block)) {
                *block = extent.read_again().unwrap_or_else(|| extent.fail("a block has a wrong checksum"));
            }
            self.blocks.extend(blocks);
        }
    }

    /// The content of a block that was wanted and read.
    pub(crate) fn get(&self, extent: &Arc<Extent>) -> &[u8] {
        &self.blocks[self.indexes[&Arc::as_ptr(extent).addr()]]
    }
}
