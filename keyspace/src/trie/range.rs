//! Removal of all items in a range of tags.

use std::ops::RangeInclusive;

use triomphe::Arc;

use super::items;
use super::map::Trie;
use super::node::{BITS, Leaf, Node, TAG_BITS, WithTotals, branch_of, merge_if_small};
use super::totals::{Keyed, Totals};

impl<T: Keyed> Trie<Vec<T>> {
    /// Removes all items whose tags are in the range, and returns them as a trie. Costs two descents, however many
    /// items there are: whole subtrees change hands.
    pub fn take_range(&mut self, tags: RangeInclusive<u32>) -> Self {
        let at = self.totals.changed_at;
        let (root, totals) = take(&mut self.root, &mut self.totals, 0, TAG_BITS, &tags, at);
        Self { root, totals }
    }
}

/// Removes the range from a node that covers `shift` bits of tags from `start` on. Where nothing is removed, nothing
/// counts as changed.
fn take<T: Keyed>(
    node: &mut Node<Vec<T>>,
    totals: &mut Totals<T::Summary>,
    start: u32,
    shift: u32,
    tags: &RangeInclusive<u32>,
    at: u64,
) -> WithTotals<Vec<T>> {
    let last = (u64::from(start) + (1 << shift) - 1) as u32;
    let taken = match node {
        _ if *tags.end() < start || last < *tags.start() => return (Node::Empty, Totals::none_since(at)),
        Node::Empty => return (Node::Empty, Totals::none_since(at)),
        _ if *tags.start() <= start && last <= *tags.end() => {
            let taken = (std::mem::replace(node, Node::Empty), *totals);
            *totals = Totals::NONE;
            taken
        }
        Node::Leaf(shared) => {
            let from = shared.tags.partition_point(|tag| tag < tags.start());
            let to = shared.tags.partition_point(|tag| tag <= tags.end());
            if from == to {
                return (Node::Empty, Totals::none_since(at));
            }
            let leaf = Arc::make_mut(shared);
            let own: Leaf<Vec<T>> =
                Leaf { tags: leaf.tags.drain(from..to).collect(), items: leaf.items.drain(from..to).collect() };
            own.items.iter().for_each(|item| totals.remove_item(item));
            leaf.shrink();
            if leaf.tags.is_empty() {
                *node = Node::Empty;
            }
            let own_totals = items::totals(&own.items, 0, at);
            (Node::Leaf(Arc::new(own)), own_totals)
        }
        Node::Branch(shared) => {
            let branch = Arc::make_mut(shared);
            let below = shift - BITS;
            let (mut taken, mut taken_totals) = branch_of(at, |child| {
                let before = branch.totals[child];
                let start = start | (child as u32) << below;
                let taken = take(&mut branch.children[child], &mut branch.totals[child], start, below, tags, at);
                totals.replace_child(before, branch.totals[child]);
                taken
            });
            if taken_totals.len == 0 {
                return (Node::Empty, taken_totals);
            }
            merge_if_small(&mut taken, &taken_totals, shift, at);
            taken_totals.update_start(&taken);
            merge_if_small(node, totals, shift, at);
            (taken, taken_totals)
        }
    };
    totals.changed_at = at;
    totals.update_start(node);
    taken
}
