//! Access to whole leaves, to store their items in another way without changing them.

use triomphe::Arc;

use super::items::Items;
use super::map::Trie;
use super::node::{BITS, Leaf, Node, TAG_BITS, child_of};
use super::totals::Keyed;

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

impl<I: Items> Trie<I> {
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
