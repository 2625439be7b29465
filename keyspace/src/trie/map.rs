//! Look-ups and changes of single items.

use super::items::{self, Items};
use super::node::{self, BITS, Leaf, Node, TAG_BITS, ascends, child_of};
use super::totals::{Keyed, Totals};

/// An ordered map from `(tag, key)` to items.
#[derive(Clone)]
pub struct Trie<I: Items> {
    pub(super) root: Node<I>,
    pub(super) totals: Totals<I::Summary>,
}

/// The leaf in which a look-up ends, before it is read.
pub(crate) struct LeafAhead<'a, I> {
    pub(super) leaf: &'a Leaf<I>,
    shift: u32,
}

impl<'a, I: Items> LeafAhead<'a, I> {
    /// Reads the tag at which a look-up starts. No branch depends on it.
    pub(crate) fn touch(&self, tag: u32) -> u32 {
        self.leaf.tags.get(self.leaf.guess(tag, self.shift)).copied().unwrap_or(0)
    }

    /// Returns the item that a look-up of the tag compares first, without reading the memory that it refers to.
    pub(crate) fn first(&self, tag: u32) -> Option<I::Ref<'a>> {
        let at = self.leaf.lower_bound(tag, self.shift);
        (at < self.leaf.tags.len()).then(|| self.leaf.items.at(at))
    }

    /// Returns the first result of `find` for the items with this tag.
    #[inline]
    pub(crate) fn find<R>(&self, tag: u32, mut find: impl FnMut(I::Ref<'a>) -> Option<R>) -> Option<R> {
        let (leaf, mut at) = (self.leaf, self.leaf.lower_bound(tag, self.shift));
        while leaf.tags.get(at) == Some(&tag) {
            if let found @ Some(_) = find(leaf.items.at(at)) {
                return found;
            }
            at += 1;
        }
        None
    }
}

impl<I: Items> Default for Trie<I> {
    fn default() -> Self {
        Self::EMPTY
    }
}

impl<I: Items> Trie<I> {
    /// A trie without items.
    pub const EMPTY: Self = Self { root: Node::Empty, totals: Totals::NONE };

    /// Returns an empty trie, which owns no memory.
    pub fn new() -> Self {
        Self::default()
    }

    /// Builds a trie from items and their tags. Returns None unless `(tag, key)` ascends strictly.
    pub fn from_sorted(tags: Vec<u32>, mut items: I, at: u64) -> Option<Self> {
        if !ascends(&tags, &items) {
            return None;
        }
        let (root, totals) = node::build(&tags, &mut items, TAG_BITS, at);
        Some(Self { root, totals })
    }

    /// Number of items.
    pub fn len(&self) -> usize {
        self.totals.len as usize
    }

    /// Whether there are no items.
    pub fn is_empty(&self) -> bool {
        self.totals.len == 0
    }

    /// Weight of all items together.
    pub fn weight(&self) -> usize {
        self.totals.weight as usize
    }

    /// Summary of all items together.
    pub fn summary(&self) -> I::Summary {
        self.totals.summary
    }

    /// Sets the moment to which the following changes belong. Moments never go back.
    pub fn stamp(&mut self, at: u64) {
        self.totals.changed_at = at;
    }

    /// The moment that was set last.
    pub fn changed_at(&self) -> u64 {
        self.totals.changed_at
    }

    /// Returns the item of a key.
    pub fn get(&self, tag: u32, key: &[u8]) -> Option<I::Ref<'_>> {
        let mut node = &self.root;
        let mut shift = TAG_BITS;
        loop {
            match node {
                Node::Empty => return None,
                Node::Leaf(leaf) => return leaf.locate(tag, key, shift).ok().map(|at| leaf.items.at(at)),
                Node::Branch(branch) => {
                    shift -= BITS;
                    node = &branch.children[child_of(tag, shift)];
                }
            }
        }
    }

    /// Returns the leaf in which a look-up of the tag ends.
    pub(crate) fn leaf(&self, tag: u32) -> Option<LeafAhead<'_, I>> {
        let (mut node, mut shift) = (&self.root, TAG_BITS);
        while let Node::Branch(branch) = node {
            shift -= BITS;
            node = &branch.children[child_of(tag, shift)];
        }
        if let Node::Leaf(leaf) = node { Some(LeafAhead { leaf, shift }) } else { None }
    }

    /// Changes or inserts an item in one descent. `edit` gets the items of the leaf, and the position of the key: `Ok`
    /// if it exists, else `Err` where it belongs. It may change or insert that item alone, and returns whether it
    /// inserted it. A path that a view shares is copied first. Returns whether an item was added.
    pub(crate) fn change(
        &mut self,
        tag: u32,
        key: &[u8],
        edit: impl FnOnce(&mut I, Result<usize, usize>) -> bool,
    ) -> bool {
        let before = self.totals.len;
        node::change(&mut self.root, &mut self.totals, TAG_BITS, tag, key, edit);
        self.totals.len > before
    }

    /// Removes and returns the item of a key.
    pub fn remove(&mut self, tag: u32, key: &[u8]) -> Option<I::Removed> {
        let at = self.totals.changed_at;
        node::remove(&mut self.root, &mut self.totals, TAG_BITS, tag, key, at)
    }

    /// Returns the n-th item.
    pub fn nth(&self, n: usize) -> Option<I::Ref<'_>> {
        let mut node = &self.root;
        let mut n = n;
        loop {
            match node {
                Node::Empty => return None,
                Node::Leaf(leaf) => return (n < leaf.items.len()).then(|| leaf.items.at(n)),
                Node::Branch(branch) => {
                    let child = branch.totals.iter().position(|totals| {
                        let here = n < totals.len as usize;
                        if !here {
                            n -= totals.len as usize;
                        }
                        here
                    })?;
                    node = &branch.children[child];
                }
            }
        }
    }
}

impl<T: Keyed> Trie<Vec<T>> {
    /// Changes an item in place. A path that a view shares is copied first.
    pub fn edit<R>(&mut self, tag: u32, key: &[u8], edit: impl FnOnce(&mut T) -> R) -> Option<R> {
        let mut result = None;
        self.upsert(tag, key, |found| {
            result = found.map(edit);
            None
        });
        result
    }

    /// Looks up, changes and inserts in one descent. `edit` gets the item of the key, if there is one, and may change
    /// it in place or return an item of the same key that replaces it. Returns whether an item was added.
    pub fn upsert(&mut self, tag: u32, key: &[u8], edit: impl FnOnce(Option<&mut T>) -> Option<T>) -> bool {
        self.change(tag, key, |items, place| {
            let new = edit(place.ok().map(|at| &mut items[at]));
            debug_assert!(new.as_ref().is_none_or(|new| new.key() == key));
            match (new, place) {
                (Some(new), Ok(at)) => items[at] = new,
                (Some(new), Err(at)) => {
                    items::insert(items, at, new);
                    return true;
                }
                (None, _) => {}
            }
            false
        })
    }

    /// Inserts an item, and returns the one that it replaced.
    pub fn insert(&mut self, tag: u32, key: &[u8], item: T) -> Option<T> {
        let mut old = None;
        self.upsert(tag, key, |found| match found {
            Some(place) => {
                old = Some(std::mem::replace(place, item));
                None
            }
            None => Some(item),
        });
        old
    }
}
