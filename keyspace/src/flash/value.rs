//! A split value on flash, with one block for each of its chunks. Its key stays in memory.
//!
//! The handle has all that totals, expiry and checkpoints need. Only a look at the value itself loads it, as a whole.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use triomphe::Arc;

use super::account::{Account, Charge, LARGE_VALUE};
use super::misses::{self, Miss};
use super::store::{Extent, ReadAhead, decoded};
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::relocate::{Census, Mover, Position, Relocate};

/// A load reads this many chunks together. With all of them, it would hold the value twice.
pub(crate) const CHUNK_WINDOW: usize = 256;

/// What stays in memory of such a value.
#[derive(Clone)]
pub(crate) struct StoredValue {
    /// Its form and its bytes in the chunk of its key, and their weight.
    pub(crate) form: u8,
    pub(crate) head: Box<[u8]>,
    pub(crate) weight: usize,
    pub(crate) type_name: &'static str,
    pub(crate) event_class: u16,
    pub(crate) elements: usize,
    /// The sizes of its item.
    pub(crate) footprint: u64,
    pub(crate) stored_bytes: u64,
    pub(crate) gap_bytes: u64,
    pub(crate) dense_bytes: u64,
    /// When the next and the last of its elements expire.
    pub(crate) next_expiry: u64,
    pub(crate) last_expiry: u64,
    /// No chunk was changed or removed after this revision.
    pub(crate) changed_at: u64,
    /// The start and the revision of each chunk, and its block.
    pub(crate) chunks: Box<[(u32, u64)]>,
    pub(crate) extents: Box<[Arc<Extent>]>,
}

impl StoredValue {
    pub(crate) fn tier_bytes(&self) -> u64 {
        self.stored_bytes - self.gap_bytes
    }

    /// The block of the chunk that begins at `start`, if there is one.
    pub(crate) fn extent(&self, start: u32) -> Option<&Arc<Extent>> {
        self.extents.get(self.chunks.binary_search_by_key(&start, |(start, _)| *start).ok()?)
    }
}

/// The type of values, which a higher layer defines.
pub(crate) trait Assemble: Clone + Send + Sync + 'static {
    /// Decodes a value. `blocks` has its first [`CHUNK_WINDOW`] chunks; this reads the others.
    fn assemble(stored: &StoredValue, blocks: &ReadAhead, hasher: &Hasher) -> Result<Self, Corrupt>;
}

/// The handle of a split value on flash.
#[derive(Clone)]
pub(crate) struct Unloaded<V>(Arc<Handle<V>>);

struct Handle<V> {
    stored: Arc<StoredValue>,
    cache: OnceLock<V>,
    /// Whether it was used since the last visit of the sweep.
    is_used: AtomicBool,
    charge: Charge,
}

impl<V: Assemble> Unloaded<V> {
    pub(crate) fn new(stored: Arc<StoredValue>, account: &Arc<Account>, cached: Option<V>) -> Self {
        /// The item with its handle, and each chunk with its extent.
        const HEAD_BYTES: usize = 416;
        const CHUNK_BYTES: usize = 56;
        let charge = Charge::new(account, HEAD_BYTES + CHUNK_BYTES * stored.chunks.len());
        let unloaded = Self::with_charge(stored, charge);
        cached.into_iter().for_each(|value| unloaded.put(value));
        unloaded
    }

    fn with_charge(stored: Arc<StoredValue>, charge: Charge) -> Self {
        Self(Arc::new(Handle { stored, cache: OnceLock::new(), is_used: AtomicBool::new(false), charge }))
    }

    /// A temporary handle, so that a scan does not fill this one's cache.
    pub(crate) fn detached(&self) -> Self {
        Self::with_charge(self.0.stored.clone(), Charge::retired(&self.0.charge.account))
    }

    /// Retires this handle, and returns one with an empty cache.
    pub(crate) fn renewed(&self) -> Self {
        self.retire();
        Self::new(self.0.stored.clone(), &self.0.charge.account, None)
    }

    fn put(&self, value: V) {
        if self.0.cache.set(value).is_ok() {
            self.0.charge.add_cached(self.0.stored.tier_bytes());
        }
    }

    /// The value. `None` after a miss within [`misses::without_io`].
    pub(crate) fn get(&self) -> Option<&V> {
        if self.cached().is_none() && misses::record(self) {
            return None;
        }
        Some(self.loaded())
    }

    fn loaded(&self) -> &V {
        if !self.is_used() {
            self.0.is_used.store(true, Relaxed);
        }
        self.cached().unwrap_or_else(|| {
            self.load();
            self.cached().expect("invariant: a load fills the cache")
        })
    }

    /// The value, to replace this handle in the live keyspace.
    pub(crate) fn take(&self) -> V {
        let value = self.loaded().clone();
        self.retire();
        value
    }
}

impl<V> Unloaded<V> {
    pub(crate) fn stored(&self) -> &Arc<StoredValue> {
        &self.0.stored
    }

    pub(crate) fn cached(&self) -> Option<&V> {
        self.0.cache.get()
    }

    /// Whether its cache holds a [large value](LARGE_VALUE).
    pub(crate) fn caches_large_value(&self) -> bool {
        self.cached().is_some() && self.stored().tier_bytes() > LARGE_VALUE
    }

    pub(crate) fn is_used(&self) -> bool {
        self.0.is_used.load(Relaxed)
    }

    pub(crate) fn clear_use(&self) {
        self.0.is_used.store(false, Relaxed);
    }

    pub(crate) fn retire(&self) {
        self.0.charge.retire();
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.0.charge.is_retired()
    }
}

impl<V: Assemble> Miss for Unloaded<V> {
    fn id(&self) -> (usize, u8) {
        (Arc::as_ptr(&self.0).addr(), 0)
    }

    fn bytes(&self) -> u64 {
        self.stored().tier_bytes()
    }

    /// A load keeps its first window of blocks while it reads and decodes each later one.
    fn buffer_bytes(&self) -> u64 {
        let bytes_of = |window: &[Arc<Extent>]| window.iter().map(|extent| u64::from(extent.span().len)).sum::<u64>();
        let mut windows = self.stored().extents.chunks(CHUNK_WINDOW).map(bytes_of);
        windows.next().unwrap_or(0) + windows.max().unwrap_or(0)
    }

    fn want(&self, blocks: &mut ReadAhead) {
        if self.cached().is_none() {
            self.stored().extents.iter().take(CHUNK_WINDOW).for_each(|extent| blocks.want(extent));
        }
    }

    fn fill(&self, blocks: &ReadAhead) -> u64 {
        if self.cached().is_some() {
            return 0;
        }
        self.stored().extents[0].count_load();
        self.0.is_used.store(true, Relaxed);
        self.put(decoded(V::assemble(self.stored(), blocks, &self.0.charge.account.hasher)));
        self.stored().tier_bytes()
    }
}

impl<V: Relocate> Relocate for Unloaded<V> {
    fn survey(&self, at: Position, census: &mut Census<'_>) -> Option<Position> {
        self.0.cache.survey(at, census)
    }

    fn relocate(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        Arc::get_mut(&mut self.0)?.cache.relocate(at, mover)
    }
}
