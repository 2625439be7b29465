//! Items by their positions in the trie's order.

use triomphe::Arc;

use super::items::Items;
use super::map::Trie;
use super::node::{BITS, FANOUT, Node, TAG_BITS, child_of, merge_if_small};
use super::totals::{Keyed, Totals};

impl<I: Items> Trie<I> {
    /// Returns the position of a key: the number of items before it.
    pub fn position(&self, tag: u32, key: &[u8]) -> Option<usize> {
        let (mut node, mut shift, mut before) = (&self.root, TAG_BITS, 0);
        loop {
            match node {
                Node::Empty => return None,
                Node::Leaf(leaf) => return leaf.locate(tag, key, shift).ok().map(|at| before + at),
                Node::Branch(branch) => {
                    shift -= BITS;
                    let child = child_of(tag, shift);
                    before += branch.totals[..child].iter().map(|totals| totals.len as usize).sum::<usize>();
                    node = &branch.children[child];
                }
            }
        }
    }

    /// Returns the number of items whose tags are lower, and their weight.
    pub fn before(&self, tag: u32) -> (usize, usize) {
        let (mut node, mut shift, mut len, mut weight) = (&self.root, TAG_BITS, 0, 0);
        loop {
            match node {
                Node::Empty => return (len, weight),
                Node::Leaf(leaf) => {
                    let below = leaf.lower_bound(tag, shift);
                    let weights = leaf.items.iter_from(0).take(below).map(|item| item.weight());
                    return (len + below, weight + weights.sum::<usize>());
                }
                Node::Branch(branch) => {
                    shift -= BITS;
                    let child = child_of(tag, shift);
                    for totals in &branch.totals[..child] {
                        len += totals.len as usize;
                        weight += totals.weight as usize;
                    }
                    node = &branch.children[child];
                }
            }
        }
    }

    /// Removes and returns the items at these positions, which must ascend. Visits only nodes that contain some of
    /// them.
    pub fn remove_at(&mut self, positions: &[u32]) -> Vec<I::Removed> {
        let (at, mut removed) = (self.totals.changed_at, Vec::with_capacity(positions.len()));
        remove_at(&mut self.root, &mut self.totals, TAG_BITS, 0, positions, at, &mut removed);
        removed
    }
}

/// Moves items below a node to `removed`. `first` is the position of its first item; all `positions` are below the
/// node.
fn remove_at<I: Items>(
    node: &mut Node<I>,
    totals: &mut Totals<I::Summary>,
    shift: u32,
    first: u32,
    positions: &[u32],
    at: u64,
    removed: &mut Vec<I::Removed>,
) {
    if positions.is_empty() {
        return;
    }
    match node {
        Node::Empty => return,
        Node::Leaf(shared) => {
            let leaf = Arc::make_mut(shared);
            for position in positions.iter().rev() {
                let place = (position - first) as usize;
                totals.remove_item(leaf.items.at(place));
                leaf.tags.remove(place);
                removed.push(leaf.items.remove(place));
            }
            leaf.shrink();
            if leaf.tags.is_empty() {
                *node = Node::Empty;
            }
        }
        Node::Branch(shared) => {
            let branch = Arc::make_mut(shared);
            let below = shift - BITS;
            let (mut first, mut rest) = (first + totals.len, positions);
            for child in (0..FANOUT).rev() {
                let before = branch.totals[child];
                first -= before.len;
                let own = rest.partition_point(|position| *position < first);
                let in_child = &rest[own..];
                rest = &rest[..own];
                remove_at(&mut branch.children[child], &mut branch.totals[child], below, first, in_child, at, removed);
                totals.replace_child(before, branch.totals[child]);
            }
            merge_if_small(node, totals, shift, at);
        }
    }
    totals.changed_at = at;
    totals.update_start(node);
}
