//! Defragments a trie ([`crate::base::relocate`]). A position is a tag, and its piece is the node in which a look-up
//! ends.

use triomphe::Arc;

use super::items::Items;
use super::map::Trie;
use super::node::{BITS, Leaf, Node, TAG_BITS, child_of};
use crate::base::relocate::{Allocation, Census, Mover, Position, Relocate};

/// Whether a tag is the first one of its node. `shift` is the number of tag bits below that node.
fn begins_node(tag: u32, shift: u32) -> bool {
    tag.trailing_zeros() >= shift
}

/// The first tag after the node of a tag.
fn after_node(tag: u32, shift: u32) -> Option<Position> {
    let next = ((Position::from(tag) >> shift) + 1) << shift;
    (next < 1 << TAG_BITS).then_some(next)
}

impl<I: Items + Relocate> Relocate for Trie<I> {
    fn survey(&self, at: Position, census: &mut Census<'_>) -> Option<Position> {
        let tag = u32::try_from(at).ok()?;
        let mut node = &self.root;
        let mut shift = TAG_BITS;

        while let Node::Branch(branch) = node {
            if begins_node(tag, shift) {
                census(Allocation::of_arc(branch));
            }
            shift -= BITS;
            node = &branch.children[child_of(tag, shift)];
        }

        if let Node::Leaf(leaf) = node {
            leaf.survey(0, census);
        }
        after_node(tag, shift)
    }

    fn relocate(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        let tag = u32::try_from(at).ok()?;
        let mut node = &mut self.root;
        let mut shift = TAG_BITS;

        while let Node::Branch(branch) = node {
            let unshared =
                if begins_node(tag, shift) { mover.arc(branch, |old| old.clone()) } else { Arc::get_mut(branch) };
            let Some(branch) = unshared else { return after_node(tag, shift) };
            shift -= BITS;
            node = &mut branch.children[child_of(tag, shift)];
        }

        if let Node::Leaf(leaf) = node {
            leaf.relocate(0, mover);
        }
        after_node(tag, shift)
    }
}

impl<I: Relocate> Relocate for Leaf<I> {
    fn survey(&self, at: Position, census: &mut Census<'_>) -> Option<Position> {
        census(Allocation::of_vec(&self.tags));
        self.items.survey(at, census)
    }

    fn relocate(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        mover.vec(&mut self.tags);
        self.items.relocate(at, mover)
    }
}

impl<I: Items> Trie<I> {
    /// The tags and items of the leaf in which a look-up of the tag ends.
    pub(crate) fn leaf_at(&self, tag: u32) -> Option<(&[u32], &I)> {
        self.leaf(tag).map(|found| (&found.leaf.tags[..], &found.leaf.items))
    }

    /// Like [`Trie::leaf_mut`], but returns `None` instead of copying a shared path.
    pub(crate) fn unshared_leaf(&mut self, tag: u32) -> Option<(&[u32], &mut I)> {
        let mut node = &mut self.root;
        let mut shift = TAG_BITS;

        while let Node::Branch(branch) = node {
            shift -= BITS;
            node = &mut Arc::get_mut(branch)?.children[child_of(tag, shift)];
        }

        let Node::Leaf(leaf) = node else { return None };
        Arc::get_mut(leaf).map(|leaf| (&leaf.tags[..], &mut leaf.items))
    }
}
