//! Writes, reads and verifies blocks, in a store that the engine supplies.

use std::collections::BTreeMap;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use quorate_lua::LocalFailure;
use triomphe::Arc;
use xxhash_rust::xxh3::xxh3_64;

use crate::base::error::Corrupt;
use crate::base::mutant;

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

/// Swap space for blocks. It needs neither syncs nor checksums, and may discard its content when the process ends.
pub trait BlockStore: Send + Sync {
    /// Writes blocks, preferably in parallel. Returns the address of each, or `None` if its write has failed.
    fn write(&self, blocks: &[Vec<u8>]) -> Vec<Option<u64>>;

    /// Reads blocks, preferably in parallel. An error raises a [`LocalFailure`].
    fn read(&self, blocks: &[Span]) -> Result<Vec<Vec<u8>>, String>;

    /// Frees a block. Any thread calls it, also under the keyspace's lock, so it must not wait for IO.
    fn free(&self, block: Span);
}

/// A tenant's access to a store. All its shards share one, because blocks move between them.
#[derive(Clone)]
pub struct Flash(std::sync::Arc<Shared>);

struct Shared {
    store: std::sync::Arc<dyn BlockStore>,
    loads: AtomicI64,
}

// Blocks never change, so a view stays valid after a panic.
impl UnwindSafe for Shared {}
impl RefUnwindSafe for Shared {}

impl Flash {
    /// Uses this store.
    pub fn new(store: std::sync::Arc<dyn BlockStore>) -> Self {
        Self(Shared { store, loads: AtomicI64::new(0) }.into())
    }

    /// The number of cache misses: keys and values that reads and writes have loaded. Scans do not count.
    pub fn loads(&self) -> u64 {
        self.0.loads.load(Relaxed).unsigned_abs()
    }

    /// Returns `None` for each block that the store has rejected.
    pub(crate) fn write(&self, blocks: &[Vec<u8>]) -> Vec<Option<Arc<Extent>>> {
        let addresses = if blocks.is_empty() { Vec::new() } else { self.0.store.write(blocks) };
        let extent = |(at, bytes): (usize, &Vec<u8>)| {
            let (address, len) = (addresses.get(at).copied().flatten()?, bytes.len() as u32);
            Some(Arc::new(Extent { flash: self.clone(), address, len, checksum: checksum(bytes) }))
        };
        blocks.iter().enumerate().map(extent).collect()
    }
}

fn checksum(bytes: &[u8]) -> u32 {
    xxh3_64(bytes) as u32
}

fn fail(why: &str) -> ! {
    LocalFailure::raise(format!(
        "cannot read the flash file: {why}. No data is lost, because a restart rebuilds the file. Check the disk"
    ))
}

/// The result of decoding a block. An error stops the member.
pub(crate) fn decoded<T>(result: Result<T, Corrupt>) -> T {
    result.unwrap_or_else(|error| fail(&error.to_string()))
}

/// A stored block. Dropping it frees the block. The checksum stays in memory, so it also detects lost and misdirected writes.
pub(crate) struct Extent {
    flash: Flash,
    address: u64,
    len: u32,
    checksum: u32,
}

impl Extent {
    fn span(&self) -> Span {
        Span { address: self.address, len: self.len }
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
        for extents in missing.chunk_by(|one, next| std::sync::Arc::ptr_eq(&one.flash.0, &next.flash.0)) {
            let spans: Vec<Span> = extents.iter().map(|extent| extent.span()).collect();
            let blocks = extents[0].flash.0.store.read(&spans).unwrap_or_else(|why| fail(&why));
            let is_intact = |(block, extent): (&Vec<u8>, &Arc<Extent>)| {
                checksum(block) == extent.checksum || mutant!(BlockChecksumIgnored)
            };
            if blocks.len() != extents.len() || !blocks.iter().zip(extents).all(is_intact) {
                fail("a block has a wrong checksum");
            }
            self.blocks.extend(blocks);
        }
    }

    /// The content of a block that was wanted and read.
    pub(crate) fn get(&self, extent: &Arc<Extent>) -> &[u8] {
        &self.blocks[self.indexes[&Arc::as_ptr(extent).addr()]]
    }
}
