//! Access to whole leaves, to store their items in another way without changing them.

use triomphe::Arc;

use super::items::{self, Items};
use super::map::Trie;
use super::node::{BITS, Leaf, Node, TAG_BITS, WithTotals, branch_of, child_of};
use super::totals::{Keyed, Summary, Totals};

/// A reference to a leaf. While it exists, each change copies the leaf.
pub(crate) struct SharedLeaf<I>(Arc<Leaf<I>>);

impl<I> SharedLeaf<I> {
    /// Never empty.
    pub(crate) fn tags(&self) -> &[u32] {
        &self.0.tags
    }

    pub(crate) fn items(&self) -> &I {
        &self.0.items
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

fn leaf_from<I: Items>(node: &Node<I>, tag: u32, shift: u32) -> Option<&Arc<Leaf<I>>> {
    match node {
        Node::Empty => None,
        Node::Leaf(leaf) => Some(leaf).filter(|leaf| leaf.tags.last() >= Some(&tag)),
        Node::Branch(branch) => {
            let first = child_of(tag, shift - BITS);
            let mut children = branch.children.iter().enumerate().skip(first);
            children.find_map(|(at, child)| leaf_from(child, if at == first { tag } else { 0 }, shift - BITS))
        }
    }
}

/// Appends the items of all leaves below a node.
pub(super) fn leaves_mut<'a, I: Items>(node: &'a mut Node<I>, all: &mut Vec<&'a mut I>) {
    match node {
        Node::Empty => {}
        Node::Leaf(leaf) => all.push(&mut Arc::make_mut(leaf).items),
        Node::Branch(branch) => Arc::make_mut(branch).children.iter_mut().for_each(|child| leaves_mut(child, all)),
    }
}

fn each_split<'a, I: Items>(node: &'a Node<I>, each: &mut impl FnMut(I::Ref<'a>)) {
    match node {
        Node::Empty => {}
        Node::Leaf(leaf) => leaf.items.iter_from(0).filter(|item| item.is_split()).for_each(each),
        Node::Branch(branch) => {
            let children = branch.children.iter().zip(&branch.totals).filter(|(_, totals)| totals.split > 0);
            children.for_each(|(child, _)| each_split(child, each));
        }
    }
}

/// Builds the node for leaves whose tags differ only in their last `shift` bits. `None` if no trie has these leaves.
fn node_of<I: Items>(mut leaves: Vec<Leaf<I>>, shift: u32, at: u64) -> Option<WithTotals<I>> {
    let Some(first) = leaves.first() else { return Some((Node::Empty, Totals::none_since(at))) };
    if leaves.len() == 1 {
        let totals = items::totals(&first.items, 0, at);
        if totals.fits_in_part() || totals.len == 1 || shift == 0 {
            return Some((Node::Leaf(Arc::new(leaves.pop()?)), totals));
        }
    }

    let (below, mut is_whole) = (shift.checked_sub(BITS)?, true);
    let branch = branch_of(at, |child| {
        let is_within =
            |leaf: &&Leaf<I>| [0, leaf.tags.len() - 1].map(|at| child_of(leaf.tags[at], below)) == [child; 2];
        let count = leaves.iter().take_while(is_within).count();
        let node = node_of(leaves.drain(..count).collect(), below, at);
        is_whole &= node.is_some();
        node.unwrap_or((Node::Empty, Totals::NONE))
    });
    (is_whole && leaves.is_empty()).then_some(branch)
}

impl<T: Keyed> Trie<Vec<T>> {
    /// Replaces the item with this tag by an equal one, which may have another summary. Nothing counts as changed.
    pub(crate) fn rearrange(&mut self, tag: u32, new: T) {
        let Some((_, old)) = self.iter_from(tag).next().filter(|(found, _)| *found == tag) else { return };
        let (before, after) = (old.summary(), new.summary());
        let (mut node, mut totals, mut shift) = (&mut self.root, &mut self.totals, TAG_BITS);
        loop {
            totals.summary.subtract(before);
            totals.summary.add(after);
            match node {
                Node::Empty => return,
                Node::Leaf(leaf) => {
                    let Leaf { tags, items } = Arc::make_mut(leaf);
                    return items[tags.partition_point(|other| *other < tag)] = new;
                }
                Node::Branch(branch) => {
                    shift -= BITS;
                    let (branch, child) = (Arc::make_mut(branch), child_of(tag, shift));
                    (node, totals) = (&mut branch.children[child], &mut branch.totals[child]);
                }
            }
        }
    }
}

impl<I: Items> Trie<I> {
    /// Builds a trie from the tags and items of its leaves, without a look at any key. `None` if no trie has these
    /// leaves.
    pub(crate) fn of_leaves(leaves: Vec<(Vec<u32>, I)>, at: u64) -> Option<Self> {
        let is_sound =
            |(tags, items): &(Vec<u32>, I)| !tags.is_empty() && tags.len() == items.len() && tags.is_sorted();
        leaves.iter().all(is_sound).then_some(())?;
        let (root, totals) =
            node_of(leaves.into_iter().map(|(tags, items)| Leaf { tags, items }).collect(), TAG_BITS, at)?;
        Some(Self { root, totals })
    }

    /// The leaves, beginning with that of [`Trie::leaf_from`].
    pub(crate) fn leaves_from(&self, tag: u32) -> impl Iterator<Item = SharedLeaf<I>> {
        std::iter::successors(self.leaf_from(tag), |leaf| self.leaf_from(leaf.tags().last()?.checked_add(1)?))
    }

    /// The leaf of the first item whose tag is not below `tag`.
    pub(crate) fn leaf_from(&self, tag: u32) -> Option<SharedLeaf<I>> {
        leaf_from(&self.root, tag, TAG_BITS).cloned().map(SharedLeaf)
    }

    /// The tags and items of the leaf in which a look-up of the tag ends. A path that a view shares is copied first.
    ///
    /// Invariant: the caller keeps the order and the weights, because no total and no moment changes.
    pub(crate) fn leaf_mut(&mut self, tag: u32) -> Option<(&[u32], &mut I)> {
        let (mut node, mut shift) = (&mut self.root, TAG_BITS);
        loop {
            match node {
                Node::Empty => return None,
                Node::Leaf(leaf) => {
                    let Leaf { tags, items } = Arc::make_mut(leaf);
                    return Some((tags, items));
                }
                Node::Branch(branch) => {
                    shift -= BITS;
                    node = &mut Arc::make_mut(branch).children[child_of(tag, shift)];
                }
            }
        }
    }

    pub(crate) fn has_splits(&self) -> bool {
        self.totals.split > 0
    }

    /// Passes the split items to `each` in order, and skips subtrees without any.
    pub(crate) fn each_split<'a>(&'a self, mut each: impl FnMut(I::Ref<'a>)) {
        if self.has_splits() {
            each_split(&self.root, &mut each);
        }
    }
}
