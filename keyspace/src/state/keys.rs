//! The keys of a slot. Each position of a leaf holds a resident item, or a stub of one on flash ([`crate::flash`]).

use std::mem::take;

use triomphe::Arc;

use crate::base::relocate::{Allocation, Census, Mover, Position, Relocate, relocate_field};
use crate::item::Item;
use crate::state::flash::block::{Block, Stub};
use crate::trie::{self, FreeInSteps, Items, Keyed, Trie};

/// The keys of a slot. The trie knows the revision of its last change.
pub(crate) type Keys = Trie<KeyItems>;

/// A position of a leaf.
#[derive(Clone, Copy)]
pub(crate) enum Key<'a> {
    Resident(&'a Item),
    Stub(Stub<'a>),
}

impl<'a> Key<'a> {
    /// The item; loads and caches it if necessary. `None` after a miss within [`without_io`](crate::flash::without_io).
    #[inline]
    pub(crate) fn item(self) -> Option<&'a Item> {
        match self {
            Self::Resident(item) => Some(item),
            Self::Stub(stub) => stub.item(),
        }
    }

    #[inline]
    pub(crate) fn resident(self) -> Option<&'a Item> {
        if let Self::Resident(item) = self { Some(item) } else { None }
    }

    #[inline]
    pub(crate) fn stub(self) -> Option<Stub<'a>> {
        if let Self::Stub(stub) = self { Some(stub) } else { None }
    }

    /// The item if it is resident or cached. This does not count as a use.
    #[inline]
    pub(crate) fn in_memory(self) -> Option<&'a Item> {
        self.resident().or_else(|| self.stub()?.cached())
    }

    /// Whether both are the same item, or the same place in a block.
    pub(crate) fn is(self, other: Key<'_>) -> bool {
        match (self, other) {
            (Self::Resident(one), Key::Resident(other)) => one.is(other),
            (Self::Stub(one), Key::Stub(other)) => {
                one.at == other.at && Arc::ptr_eq(one.block.extent(), other.block.extent())
            }
            _ => false,
        }
    }

    pub(crate) fn expire_at(self) -> Option<u64> {
        match self {
            Self::Resident(item) => item.expire_at(),
            Self::Stub(stub) => stub.facts().expire_at(),
        }
    }

    pub(crate) fn has_ttl(self) -> bool {
        self.expire_at().is_some()
    }
}

impl Keyed for Key<'_> {
    type Summary = ();

    /// The trie needs it only for a key with the tag that it looks for.
    #[inline]
    fn key(&self) -> &[u8] {
        match self {
            Self::Resident(item) => item.key(),
            Self::Stub(stub) => stub.loaded().key(),
        }
    }

    #[inline]
    fn weight(&self) -> usize {
        match self {
            Self::Resident(item) => item.weight(),
            Self::Stub(stub) => stub.weight(),
        }
    }

    #[inline]
    fn is_split(&self) -> bool {
        self.resident().is_some_and(Item::is_split)
    }
}

/// The items of a leaf.
#[derive(Clone)]
pub(crate) enum KeyItems {
    Resident(Vec<Item>),
    /// With at least one stub.
    Mixed(Box<Mixed>),
}

relocate_field!(KeyItems: Self::Resident(items) => items, Self::Mixed(mixed) => mixed);

/// A tenant without flash pays no memory for it.
const _: () = assert!(size_of::<KeyItems>() == size_of::<Vec<Item>>());

#[derive(Clone)]
pub(crate) struct Mixed {
    /// For each key: the index of its block and its position in that, or `RESIDENT`.
    stubs: Vec<[u8; 2]>,
    resident: Vec<Item>,
    blocks: Vec<Arc<Block>>,
}

const RESIDENT: [u8; 2] = [u8::MAX; 2];

impl Mixed {
    /// The number of resident items before a position.
    fn rank(&self, at: usize) -> usize {
        self.stubs[..at].iter().filter(|stub| **stub == RESIDENT).count()
    }

    /// The index of an item that a write changes.
    #[inline(never)]
    fn index(&self, at: usize) -> usize {
        assert!(self.stubs[at] == RESIDENT, "invariant: a write makes its key resident first");
        self.rank(at)
    }

    #[inline(never)]
    fn at(&self, at: usize) -> Key<'_> {
        match self.stubs[at] {
            RESIDENT => Key::Resident(&self.resident[self.rank(at)]),
            [block, at] => Key::Stub(Stub { block: &self.blocks[usize::from(block)], at }),
        }
    }

    fn push(&mut self, key: Key<'_>) {
        match key {
            Key::Resident(item) => {
                self.resident.push(item.clone());
                self.stubs.push(RESIDENT);
            }
            Key::Stub(Stub { block, at }) => {
                let known = self.blocks.iter().position(|known| Arc::ptr_eq(known, block));
                self.stubs.push([known.unwrap_or(self.blocks.len()) as u8, at]);
                self.blocks.extend(known.is_none().then(|| block.clone()));
            }
        }
    }
}

impl Default for KeyItems {
    fn default() -> Self {
        Self::Resident(Vec::new())
    }
}

impl From<Vec<Item>> for KeyItems {
    fn from(items: Vec<Item>) -> Self {
        Self::Resident(items)
    }
}

impl<'a> FromIterator<Key<'a>> for KeyItems {
    fn from_iter<K: IntoIterator<Item = Key<'a>>>(keys: K) -> Self {
        let mut all = Mixed { stubs: Vec::new(), resident: Vec::new(), blocks: Vec::new() };
        keys.into_iter().for_each(|key| all.push(key));
        // A clone has no spare capacity.
        if all.blocks.is_empty() { Self::Resident(all.resident) } else { Self::Mixed(Box::new(all.clone())) }
    }
}

impl KeyItems {
    pub(crate) fn keys(&self) -> impl Iterator<Item = Key<'_>> {
        self.iter_from(0)
    }

    pub(crate) fn resident(&self) -> &[Item] {
        match self {
            Self::Resident(items) => items,
            Self::Mixed(mixed) => &mixed.resident,
        }
    }

    /// The resident items, to replace some by equal ones.
    pub(crate) fn resident_mut(&mut self) -> &mut [Item] {
        match self {
            Self::Resident(items) => items,
            Self::Mixed(mixed) => &mut mixed.resident,
        }
    }

    pub(crate) fn blocks(&self) -> &[Arc<Block>] {
        if let Self::Mixed(mixed) = self { &mixed.blocks } else { &[] }
    }

    #[inline]
    pub(crate) fn item_mut(&mut self, at: usize) -> &mut Item {
        match self {
            Self::Resident(items) => &mut items[at],
            Self::Mixed(mixed) => {
                let index = mixed.index(at);
                &mut mixed.resident[index]
            }
        }
    }

    fn insert(&mut self, at: usize, item: Item) {
        match self {
            Self::Resident(items) => trie::insert(items, at, item),
            Self::Mixed(mixed) => {
                let index = mixed.rank(at);
                trie::insert(&mut mixed.resident, index, item);
                trie::insert(&mut mixed.stubs, at, RESIDENT);
            }
        }
    }

    /// Replaces a stub by its item, which it loads unless it is `known`. Drops the block with its last stub.
    pub(crate) fn make_resident(&mut self, at: usize, known: Option<&Item>) {
        let Self::Mixed(mixed) = self else { return };
        let (stub @ [block, position], index) = (mixed.stubs[at], mixed.rank(at));
        if stub == RESIDENT {
            return;
        }
        let item = known.cloned().unwrap_or_else(|| Block::take(&mut mixed.blocks[usize::from(block)], position));
        trie::insert(&mut mixed.resident, index, item);
        mixed.stubs[at] = RESIDENT;
        if mixed.stubs.iter().all(|[other, _]| *other != block) {
            mixed.blocks[usize::from(block)].retire();
            *self = self.keys().collect();
        }
    }

    /// Replaces the handles that other leaves share by [temporary ones](Block::detached).
    pub(crate) fn detach_handles(&mut self) {
        let Self::Mixed(mixed) = self else { return };
        for block in mixed.blocks.iter_mut().filter(|block| !block.is_unique()) {
            *block = block.detached();
        }
    }

    /// Replaces the `wanted` handles by ones that only this leaf has. They cache the items that `keeps` accepts.
    pub(crate) fn renew_handles(&mut self, wanted: impl Fn(&Arc<Block>) -> bool, keeps: impl Fn(Stub<'_>) -> bool) {
        let Self::Mixed(mixed) = self else { return };
        let Mixed { stubs, blocks, .. } = &mut **mixed;
        for (block, index) in blocks.iter_mut().zip(0u8..).filter(|(block, _)| wanted(block)) {
            let positions: Vec<u8> = stubs.iter().filter(|[of, _]| *of == index).map(|[_, at]| *at).collect();
            *block = Block::renewed(block, &positions, &keeps);
        }
    }
}

impl Items for KeyItems {
    type Summary = ();
    type Ref<'a> = Key<'a>;
    type Removed = Item;

    #[inline]
    fn len(&self) -> usize {
        match self {
            Self::Resident(items) => items.len(),
            Self::Mixed(mixed) => mixed.stubs.len(),
        }
    }

    #[inline]
    fn at(&self, at: usize) -> Key<'_> {
        match self {
            Self::Resident(items) => Key::Resident(&items[at]),
            Self::Mixed(mixed) => mixed.at(at),
        }
    }

    fn remove(&mut self, at: usize) -> Item {
        match self {
            Self::Resident(items) => items.remove(at),
            Self::Mixed(mixed) => {
                let index = mixed.index(at);
                mixed.stubs.remove(at);
                mixed.resident.remove(index)
            }
        }
    }

    fn split_off(&mut self, at: usize) -> Self {
        match self {
            Self::Resident(items) => Self::Resident(Items::split_off(items, at)),
            Self::Mixed(_) if at == 0 => take(self),
            Self::Mixed(_) => {
                let mut rest: Self = self.iter_from(at).collect();
                *self = self.keys().take(at).collect();
                self.renew_handles(|_| true, |_| true);
                rest.renew_handles(|_| true, |_| true);
                rest
            }
        }
    }

    fn append(&mut self, next: &Self) {
        match (&mut *self, next) {
            (Self::Resident(items), Self::Resident(more)) => items.extend_from_slice(more),
            _ => *self = self.keys().chain(next.keys()).collect(),
        }
    }

    fn shrink(&mut self) {
        match self {
            Self::Resident(items) => Items::shrink(items),
            Self::Mixed(mixed) => Items::shrink(&mut mixed.resident),
        }
    }

    fn take_content(&mut self, nested: &mut Vec<Box<dyn FreeInSteps>>) {
        nested.extend(self.resident_mut().iter_mut().filter_map(Keyed::take_content));
    }
}

impl Keys {
    /// Like `upsert` of a trie of vectors. The key must be missing or resident.
    #[inline]
    pub(crate) fn upsert_item(
        &mut self,
        tag: u32,
        key: &[u8],
        edit: impl FnOnce(Option<&mut Item>) -> Option<Item>,
    ) -> bool {
        self.change(tag, key, |items, place| {
            let new = edit(place.ok().map(|at| items.item_mut(at)));
            debug_assert!(new.as_ref().is_none_or(|new| new.key() == key));
            match (new, place) {
                (Some(new), Ok(at)) => *items.item_mut(at) = new,
                (Some(new), Err(at)) => {
                    items.insert(at, new);
                    return true;
                }
                (None, _) => {}
            }
            false
        })
    }

    /// Changes a resident item in place.
    #[inline]
    pub(crate) fn edit_item<R>(&mut self, tag: u32, key: &[u8], edit: impl FnOnce(&mut Item) -> R) -> Option<R> {
        let mut result = None;
        self.upsert_item(tag, key, |found| {
            result = found.map(edit);
            None
        });
        result
    }

    /// The items with split values, in order. They are always resident.
    pub(crate) fn split_items(&self) -> Vec<&Item> {
        let mut found = Vec::new();
        self.each_split(|key| found.extend(key.resident()));
        found
    }
}

impl Relocate for Mixed {
    fn survey(&self, at: Position, census: &mut Census<'_>) -> Option<Position> {
        census(Allocation::of_vec(&self.stubs));
        census(Allocation::of_vec(&self.blocks));
        for block in &self.blocks {
            census(Allocation::of_arc(block));
            block.survey(at, census);
        }
        self.resident.survey(at, census)
    }

    fn relocate(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        mover.vec(&mut self.stubs);
        mover.vec(&mut self.blocks);
        for index in 0..self.blocks.len() {
            let block = self.blocks.remove(index);
            self.blocks.insert(index, Block::relocated(block, mover));
        }
        self.resident.relocate(at, mover)
    }
}
