//! The handle of a block of keys, and the stubs that point into it ([`crate::flash`]).
//!
//! A block holds items in their chunk encoding, each after its length. The handle has the weight and the [`Facts`] of
//! each, so that totals, splits, merges and checkpoints need no IO, and its record of use, for eviction.
//!
//! Invariant: a handle belongs to one live leaf. A split gives each new leaf its own handle of the same block.

mod relocate;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use triomphe::Arc;

use crate::base::buffer::block_bytes;
use crate::base::eviction::Access;
use crate::base::wire::Reader;
use crate::chunking::Element;
use crate::flash::account::{Account, Charge};
use crate::flash::misses::{self, Miss};
use crate::flash::store::{Extent, ReadAhead, decoded};
use crate::item::{Item, NEVER};
use crate::trie::Keyed;

/// Keys share the allocation of their cache in groups. Hot keys are scattered, so larger groups would be mostly empty.
const GROUP: usize = 4;
type Cache = [OnceLock<Item>; GROUP];

/// The bits of a key's state: its [`Access`], and whether it was used since the last visit of the sweep.
const ACCESS: u32 = 0x00ff_ffff;
const USED: u32 = 1 << 25;

/// The expiries and sizes of a key, in a form in which most are 0.
#[derive(Clone, Copy, Default)]
pub(crate) struct Facts(pub(crate) [u64; 3]);

impl Facts {
    /// What a string counts towards a quota in addition to its weight.
    const USUAL: u32 = 36;

    fn of(item: &Item) -> Self {
        let end = item.expire_at().unwrap_or(NEVER);
        let unusual = (item.stored_bytes() as u32).wrapping_sub(item.weight() as u32 + Self::USUAL);
        Self([!end, end ^ item.due_at(), item.gap_bytes() << 32 | u64::from(unusual)])
    }

    pub(crate) fn expire_at(self) -> Option<u64> {
        Some(!self.0[0]).filter(|end| *end != NEVER)
    }

    /// See [`Item::due_at`].
    pub(crate) fn due_at(self) -> u64 {
        !self.0[0] ^ self.0[1]
    }

    /// [`Item::stored_bytes`] and [`Item::tier_bytes`] of a key with this weight.
    pub(crate) fn sizes(self, weight: usize) -> (u64, u64) {
        let stored = u64::from((self.0[2] as u32).wrapping_add(weight as u32 + Self::USUAL));
        (stored, stored.saturating_sub(self.0[2] >> 32))
    }
}

#[derive(Default)]
struct Group {
    weights: [u16; GROUP],
    states: [AtomicU32; GROUP],
    cache: OnceLock<Box<Cache>>,
}

/// A block of keys.
#[derive(Clone)]
pub(crate) struct Stored {
    pub(crate) extent: Arc<Extent>,
    /// The weight and the number of its keys, including those that no leaf needs any more.
    pub(crate) weight: u32,
    pub(crate) count: u8,
    /// Whether it adds keys to the other blocks of a leaf. Otherwise its handle counts the memory of the leaf.
    pub(crate) is_fragment: bool,
}

/// The handle of a range of a block's keys.
pub(crate) struct Block {
    stored: Stored,
    charge: Charge,
    groups: Box<[Group]>,
    /// For each key, those of its facts that are not 0 for all keys. `columns` has a bit for each of them.
    facts: Box<[u64]>,
    columns: u8,
    /// The position of the first key of the range.
    first: u8,
}

/// What a new handle gets to know of a key.
#[derive(Clone, Copy, Default)]
pub(crate) struct KeyState<'a> {
    pub(crate) weight: u16,
    pub(crate) facts: Facts,
    pub(crate) state: u32,
    pub(crate) cached: Option<&'a Item>,
}

impl<'a> KeyState<'a> {
    /// The item must [fit](Block::fits).
    pub(crate) fn of(item: &'a Item, is_cached: bool) -> Self {
        let cached = is_cached.then_some(item);
        Self { weight: item.weight() as u16, facts: Facts::of(item), state: item.access().0, cached }
    }
}

impl Block {
    /// Maximum number of keys. Only a leaf of colliding hashes has more.
    pub(crate) const KEYS: usize = u8::MAX as usize;

    /// Whether an item can be in a block. The key of a split value and a very long key stay in memory.
    pub(crate) fn fits(item: &Item) -> bool {
        !item.is_split() && item.weight() <= usize::from(u16::MAX) && item.stored_bytes() <= u64::from(u32::MAX)
    }

    /// A handle for the keys from a position on.
    pub(crate) fn new(stored: Stored, account: &Arc<Account>, first: u8, keys: &[KeyState<'_>]) -> Arc<Self> {
        /// The allocations of a leaf, and its share of the branches.
        const LEAF_BYTES: usize = 240;
        /// The allocations of a handle and its extent.
        const HANDLE_BYTES: usize = 120;
        /// A tag and a stub.
        const KEY_BYTES: usize = 7;

        let mut groups: Box<[Group]> = keys.chunks(GROUP).map(|_| Group::default()).collect();
        for (at, key) in keys.iter().enumerate() {
            let group = &mut groups[at / GROUP];
            (group.weights[at % GROUP], group.states[at % GROUP]) = (key.weight, AtomicU32::new(key.state));
        }
        let is_needed = |column: &usize| keys.iter().any(|key| key.facts.0[*column] != 0);
        let columns = (0..3).filter(is_needed).fold(0, |columns, column| columns | 1 << column);
        let facts: Box<[u64]> =
            keys.iter().flat_map(|key| columns_of(columns).map(|column| key.facts.0[column])).collect();

        let own_bytes =
            HANDLE_BYTES + block_bytes(size_of_val(&*groups)) + size_of_val(&*facts) + KEY_BYTES * keys.len();
        let charge = Charge::new(account, own_bytes + if stored.is_fragment { 0 } else { LEAF_BYTES });
        let block = Arc::new(Self { stored, charge, groups, facts, columns, first });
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
        Self::new(block.stored.clone(), &block.charge.account, first, &keys)
    }

    /// A temporary handle with the same cached items, so that a long read does not fill this one's cache.
    pub(crate) fn detached(&self) -> Arc<Self> {
        let copy = |group: &Group| Group {
            weights: group.weights,
            states: group.states.each_ref().map(|state| AtomicU32::new(state.load(Relaxed))),
            cache: group.cache.clone(),
        };
        Arc::new(Self {
            stored: self.stored.clone(),
            charge: Charge::retired(&self.charge.account),
            groups: self.groups.iter().map(copy).collect(),
            facts: self.facts.clone(),
            columns: self.columns,
            first: self.first,
        })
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
            block.charge.remove_cached(item.sizes().heap);
        }
        item
    }

    pub(crate) fn extent(&self) -> &Arc<Extent> {
        &self.stored.extent
    }

    pub(crate) fn stored(&self) -> &Stored {
        &self.stored
    }

    /// The number of cached items, including those that no leaf needs any more.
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

fn columns_of(columns: u8) -> impl Iterator<Item = usize> {
    (0..3).filter(move |column| columns >> column & 1 == 1)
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

    pub(crate) fn facts(self) -> Facts {
        let Block { facts, columns, first, .. } = &**self.block;
        let (own, mut all) = (&facts[usize::from(self.at - first) * columns.count_ones() as usize..], Facts::default());
        columns_of(*columns).zip(own).for_each(|(column, fact)| all.0[column] = *fact);
        all
    }

    /// See [`Item::tier_bytes`].
    pub(crate) fn tier_bytes(self) -> u64 {
        self.facts().sizes(self.weight()).1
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
        KeyState {
            weight: self.weight() as u16,
            facts: self.facts(),
            state,
            cached: self.cached().filter(|_| stays_cached),
        }
    }

    pub(crate) fn cached(self) -> Option<&'a Item> {
        let (group, nth) = self.group();
        group.cache.get()?[nth].get()
    }

    fn put(self, item: Item) {
        let ((group, nth), charge, bytes) = (self.group(), &self.block.charge, item.sizes().heap);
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
        let mut reader = Reader::new("flash block", blocks.get(self.block.extent()));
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
    fn id(&self) -> (usize, u8) {
        (Arc::as_ptr(&self.block).addr(), self.at)
    }

    fn bytes(&self) -> u64 {
        self.stub().tier_bytes()
    }

    fn want(&self, blocks: &mut ReadAhead) {
        if self.stub().cached().is_none() {
            blocks.want(self.block.extent());
        }
    }

    fn fill(&self, blocks: &ReadAhead) -> u64 {
        let stub = self.stub();
        if stub.cached().is_some() {
            return 0;
        }
        self.block.extent().count_load();
        stub.mark_used();
        stub.put(stub.decode(blocks));
        stub.cached().map_or(0, Item::tier_bytes)
    }
}
