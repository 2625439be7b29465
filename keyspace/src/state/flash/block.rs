//! The handle of a block of keys, and the stubs that point into it ([`crate::flash`]).
//!
//! A block holds items in their chunk encoding, each after its length. The handle has the weight of each, so that totals,
//! splits and merges need no IO, and its record of use, for eviction.
//!
//! Invariant: a handle belongs to one live leaf. A split gives each new leaf its own handle of the same block.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use triomphe::Arc;

use crate::base::eviction::Access;
use crate::base::wire::Reader;
use crate::chunking::Element;
use crate::flash::account::{Account, Charge};
use crate::flash::misses::{self, Miss};
use crate::flash::store::{Extent, ReadAhead, decoded};
use crate::item::Item;
use crate::trie::Keyed;

/// Keys share the allocation of their cache in groups. Hot keys are scattered, so larger groups would be mostly empty.
const GROUP: usize = 4;
type Cache = [OnceLock<Item>; GROUP];

/// The bits of a key's state: its [`Access`], whether it has a TTL, and whether it was used since the last visit of the sweep.
const ACCESS: u32 = 0x00ff_ffff;
const TIMED: u32 = 1 << 24;
const USED: u32 = 1 << 25;

#[derive(Default)]
struct Group {
    weights: [u16; GROUP],
    states: [AtomicU32; GROUP],
    cache: OnceLock<Box<Cache>>,
}

/// The handle of a range of a block's keys.
pub(crate) struct Block {
    extent: Arc<Extent>,
    charge: Charge,
    groups: Box<[Group]>,
    /// The position of the first key of the range, and the number of keys in the whole block.
    first: u8,
    count: u8,
}

/// What a new handle gets to know of a key.
pub(crate) struct KeyState<'a> {
    weight: u16,
    state: u32,
    cached: Option<&'a Item>,
}

impl<'a> KeyState<'a> {
    /// The item must [fit](Block::fits).
    pub(crate) fn of(item: &'a Item, is_cached: bool) -> Self {
        let state = item.access().0 | if item.expire_at().is_some() { TIMED } else { 0 };
        Self { weight: item.weight() as u16, state, cached: is_cached.then_some(item) }
    }
}

impl Block {
    /// Maximum number of keys. Only a leaf of colliding hashes has more.
    pub(crate) const KEYS: usize = u8::MAX as usize;

    /// Whether an item can be in a block. The key of a split value and a very long key stay in memory.
    pub(crate) fn fits(item: &Item) -> bool {
        !item.is_split() && item.weight() <= usize::from(u16::MAX)
    }

    /// The handle of a new block with these keys.
    pub(crate) fn new(extent: Arc<Extent>, account: &Arc<Account>, keys: &[KeyState<'_>]) -> Arc<Self> {
        Self::of_range(extent, account, [0, keys.len() as u8], keys)
    }

    fn of_range(
        extent: Arc<Extent>,
        account: &Arc<Account>,
        [first, count]: [u8; 2],
        keys: &[KeyState<'_>],
    ) -> Arc<Self> {
        /// The allocations of a leaf, its handle and its extent, and its share of the branches.
        const LEAF_BYTES: usize = 352;
        /// A tag, a stub, and a share of a group.
        const KEY_BYTES: usize = 6 + size_of::<Group>() / GROUP;
        let mut groups: Box<[Group]> = keys.chunks(GROUP).map(|_| Group::default()).collect();
        for (at, key) in keys.iter().enumerate() {
            let group = &mut groups[at / GROUP];
            (group.weights[at % GROUP], group.states[at % GROUP]) = (key.weight, AtomicU32::new(key.state));
        }
        let charge = Charge::new(account, LEAF_BYTES + KEY_BYTES * keys.len());
        let block = Arc::new(Self { extent, charge, groups, first, count });
        for (nth, key) in keys.iter().enumerate() {
            key.cached.inspect(|item| Stub { block: &block, at: first + nth as u8 }.put(Item::clone(item)));
        }
        block
    }

    /// Retires a handle, and returns one for these positions, which ascend. It caches the items that `keeps` accepts.
    pub(crate) fn renewed(block: &Arc<Self>, positions: &[u8], keeps: impl Fn(Stub<'_>) -> bool) -> Arc<Self> {
        let (first, last) = (positions[0], positions[positions.len() - 1]);
        let state = |at| {
            let stub = Stub { block, at };
            stub.key_state(positions.binary_search(&at).is_ok() && keeps(stub))
        };
        let keys: Vec<_> = (first..=last).map(state).collect();
        block.retire();
        Self::of_range(block.extent.clone(), &block.charge.account, [first, block.count], &keys)
    }

    /// Returns an item that becomes resident. It leaves the cache, unless a view shares that.
    pub(crate) fn take(block: &mut Arc<Self>, at: u8) -> Item {
        let item = Stub { block, at }.loaded().clone();
        if let Some(block) = Arc::get_mut(block) {
            let nth = usize::from(at - block.first);
            let cache = &mut block.groups[nth / GROUP].cache;
            if let Some(items) = cache.get_mut() {
                items[nth % GROUP].take();
                // The sweep only looks for cached items, so it would never free an empty group.
                if items.iter().all(|item| item.get().is_none()) {
                    cache.take();
                    block.charge.remove_cached(size_of::<Cache>() as u64);
                }
            }
            block.charge.remove_cached(item.tier_bytes());
        }
        item
    }

    pub(crate) fn extent(&self) -> &Arc<Extent> {
        &self.extent
    }

    /// The number of keys in the whole block, including those that no leaf needs any more.
    pub(crate) fn count(&self) -> usize {
        self.count.into()
    }

    /// The number of cached items, also including those.
    pub(crate) fn cached(&self) -> usize {
        let caches = self.groups.iter().filter_map(|group| group.cache.get());
        caches.map(|cache| cache.iter().filter_map(OnceLock::get).count()).sum()
    }

    pub(crate) fn retire(&self) {
        self.charge.retire();
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.charge.is_retired()
    }
}

/// A key in a block.
#[derive(Clone, Copy)]
pub(crate) struct Stub<'a> {
    pub(crate) block: &'a Arc<Block>,
    pub(crate) at: u8,
}

impl<'a> Stub<'a> {
    /// Its group, and its index in that.
    fn group(self) -> (&'a Group, usize) {
        let nth = usize::from(self.at - self.block.first);
        (&self.block.groups[nth / GROUP], nth % GROUP)
    }

    fn state(self) -> &'a AtomicU32 {
        let (group, nth) = self.group();
        &group.states[nth]
    }

    pub(crate) fn weight(self) -> usize {
        let (group, nth) = self.group();
        group.weights[nth].into()
    }

    pub(crate) fn has_ttl(self) -> bool {
        self.state().load(Relaxed) & TIMED != 0
    }

    pub(crate) fn is_used(self) -> bool {
        self.state().load(Relaxed) & USED != 0
    }

    /// Returns whether it was used, and clears that.
    pub(crate) fn take_use(self) -> bool {
        self.is_used() && self.state().fetch_and(!USED, Relaxed) & USED != 0
    }

    pub(crate) fn mark_used(self) {
        if !self.is_used() {
            self.state().fetch_or(USED, Relaxed);
        }
    }

    /// The record of its use. While the item is cached, that has the newer one.
    pub(crate) fn access(self) -> Access {
        self.cached().map_or(Access(self.state().load(Relaxed) & ACCESS), Item::access)
    }

    /// Changes the record of a key that is not cached.
    pub(crate) fn set_access(self, access: Access) {
        self.state().store(self.state().load(Relaxed) & !ACCESS | access.0, Relaxed);
    }

    pub(crate) fn key_state(self, stays_cached: bool) -> KeyState<'a> {
        let state = self.state().load(Relaxed) & !ACCESS | self.access().0;
        KeyState { weight: self.weight() as u16, state, cached: self.cached().filter(|_| stays_cached) }
    }

    pub(crate) fn cached(self) -> Option<&'a Item> {
        let (group, nth) = self.group();
        group.cache.get()?[nth].get()
    }

    fn put(self, item: Item) {
        let ((group, nth), charge, bytes) = (self.group(), &self.block.charge, item.tier_bytes());
        let cache = group.cache.get_or_init(|| {
            charge.add_cached(size_of::<Cache>() as u64);
            Box::default()
        });
        if cache[nth].set(item).is_ok() {
            charge.add_cached(bytes);
        }
    }

    /// The item. `None` after a miss within [`misses::without_io`].
    #[inline(never)]
    pub(crate) fn item(self) -> Option<&'a Item> {
        if self.cached().is_none() && misses::record(&self.owned()) {
            return None;
        }
        Some(self.loaded())
    }

    /// The item, even if this thread has to wait for it.
    #[inline(never)]
    pub(crate) fn loaded(self) -> &'a Item {
        self.mark_used();
        self.cached().unwrap_or_else(|| {
            self.owned().load();
            self.cached().expect("invariant: a load fills the cache")
        })
    }

    pub(crate) fn owned(self) -> OwnedStub {
        OwnedStub { block: self.block.clone(), at: self.at }
    }

    /// The item in its chunk encoding. `blocks` must have its block.
    pub(crate) fn bytes(self, blocks: &ReadAhead) -> &[u8] {
        let mut reader = Reader::new("flash block", blocks.get(&self.block.extent));
        decoded((0..=self.at).try_fold(&[][..], |_, _| reader.bytes()))
    }

    /// A copy of the item that is in no cache.
    pub(crate) fn decode(self, blocks: &ReadAhead) -> Item {
        let mut reader = Reader::new("flash block", self.bytes(blocks));
        let (_, item) = decoded(Item::read(&mut reader, &self.block.charge.account.hasher));
        item.set_access(self.access());
        item
    }
}

/// A stub that outlives the keyspace's lock.
#[derive(Clone)]
pub(crate) struct OwnedStub {
    block: Arc<Block>,
    at: u8,
}

impl OwnedStub {
    pub(crate) fn stub(&self) -> Stub<'_> {
        Stub { block: &self.block, at: self.at }
    }
}

impl Miss for OwnedStub {
    fn want(&self, blocks: &mut ReadAhead) {
        if self.stub().cached().is_none() {
            blocks.want(&self.block.extent);
        }
    }

    fn fill(&self, blocks: &ReadAhead) -> u64 {
        let stub = self.stub();
        if stub.cached().is_some() {
            return 0;
        }
        self.block.extent.count_load();
        stub.mark_used();
        stub.put(stub.decode(blocks));
        stub.cached().map_or(0, Item::tier_bytes)
    }
}
