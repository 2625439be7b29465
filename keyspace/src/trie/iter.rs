//! Iteration in the order of tags.

use super::items::Items;
use super::map::Trie;
use super::node::{BITS, Branch, FANOUT, Leaf, Node, TAG_BITS, child_of};

impl<I: Items> Trie<I> {
    /// Iterates over all items in order, each with its tag.
    pub fn iter(&self) -> Iter<'_, I> {
        Iter::over(&self.root)
    }

    /// Iterates over the items whose tag is not below `tag`.
    pub fn iter_from(&self, tag: u32) -> Iter<'_, I> {
        let mut iter = Iter { above: Vec::new(), leaf: None, at: 0 };
        let mut node = &self.root;
        let mut shift = TAG_BITS;
        loop {
            match node {
                Node::Empty => return iter,
                Node::Leaf(leaf) => {
                    iter.at = leaf.tags.partition_point(|other| *other < tag);
                    iter.leaf = Some(leaf);
                    return iter;
                }
                Node::Branch(branch) => {
                    shift -= BITS;
                    let child = child_of(tag, shift);
                    iter.above.push((branch, child + 1));
                    node = &branch.children[child];
                }
            }
        }
    }

    /// Iterates over the items with this tag.
    pub(crate) fn with_tag(&self, tag: u32) -> impl Iterator<Item = I::Ref<'_>> {
        self.iter_from(tag).take_while(move |(other, _)| *other == tag).map(|(_, item)| item)
    }

    /// Calls `each` for at least `count` items from the tag `from` on, and for all that share a tag with the last of
    /// them. Returns the tag to continue from, or None at the end.
    pub fn scan_page<'a>(&'a self, from: u32, count: usize, mut each: impl FnMut(I::Ref<'a>)) -> Option<u32> {
        let mut last = None;
        for (seen, (tag, item)) in self.iter_from(from).enumerate() {
            if seen >= count && last != Some(tag) {
                return Some(tag);
            }
            last = Some(tag);
            each(item);
        }
        None
    }
}

/// An iterator over items in order, each with its tag.
#[derive(Clone)]
pub struct Iter<'a, I: Items> {
    above: Vec<(&'a Branch<I>, usize)>,
    leaf: Option<&'a Leaf<I>>,
    at: usize,
}

impl<'a, I: Items> Iter<'a, I> {
    pub(super) fn over(node: &'a Node<I>) -> Self {
        let mut iter = Iter { above: Vec::new(), leaf: None, at: 0 };
        iter.enter(node);
        iter
    }

    fn enter(&mut self, node: &'a Node<I>) {
        match node {
            Node::Empty => self.leaf = None,
            Node::Leaf(leaf) => {
                self.leaf = Some(leaf);
                self.at = 0;
            }
            Node::Branch(branch) => {
                self.leaf = None;
                self.above.push((branch, 0));
            }
        }
    }
}

impl<'a, I: Items> Iterator for Iter<'a, I> {
    type Item = (u32, I::Ref<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        self.nth(0)
    }

    /// Skips whole subtrees, so it costs a few steps for any `n`.
    fn nth(&mut self, n: usize) -> Option<Self::Item> {
        let mut n = n;
        loop {
            if let Some(leaf) = self.leaf {
                self.at += n;
                if let Some(tag) = leaf.tags.get(self.at) {
                    self.at += 1;
                    return Some((*tag, leaf.items.at(self.at - 1)));
                }
                n = self.at - leaf.tags.len();
                self.leaf = None;
            }
            let (branch, next) = self.above.last_mut()?;
            let branch: &'a Branch<I> = branch;
            if *next == FANOUT {
                self.above.pop();
                continue;
            }
            let child = *next;
            *next += 1;
            let len = branch.totals[child].len as usize;
            if n < len {
                self.enter(&branch.children[child]);
            } else {
                n -= len;
            }
        }
    }
}
