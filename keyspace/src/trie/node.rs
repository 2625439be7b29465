//! The nodes of a trie, and the changes to them.

use triomphe::Arc;

use super::items::{self, Items};
use super::totals::{Keyed, PART_WEIGHT, Summary, Totals};

/// Tag bits that one level of branches consumes. A small fan-out keeps leaves well filled after a split (16 items,
/// where 16 children would leave 4) and makes the copied path short.
pub(super) const BITS: u32 = 2;
pub(super) const FANOUT: usize = 1 << BITS;
pub(super) const TAG_BITS: u32 = 32;
/// A branch with this many items becomes a leaf again. It is lower than `LEAF_MAX`, so that adding and removing one key
/// does not split and merge each time. The order of items does not depend on either.
const LEAF_MERGE: usize = 32;

#[derive(Clone)]
pub(super) enum Node<I: Items> {
    Empty,
    Leaf(Arc<Leaf<I>>),
    Branch(Arc<Branch<I>>),
}

/// Tags and items stand apart: a search reads 4 bytes per item, and nothing is lost to padding.
#[derive(Clone, Default)]
pub(super) struct Leaf<I> {
    pub(super) tags: Vec<u32>,
    pub(super) items: I,
}

#[derive(Clone)]
pub(super) struct Branch<I: Items> {
    pub(super) totals: [Totals<I::Summary>; FANOUT],
    pub(super) children: [Node<I>; FANOUT],
}

/// A node and what its parent knows about it.
pub(super) type WithTotals<I> = (Node<I>, Totals<<I as Items>::Summary>);

/// `Arc::make_mut`, whose copy is out of line. Each write calls it for every level, and hardly ever copies.
#[inline(always)]
pub(crate) fn make_mut<T: Clone>(shared: &mut Arc<T>) -> &mut T {
    #[cold]
    #[inline(never)]
    fn copy<T: Clone>(shared: &mut Arc<T>) -> &mut T {
        Arc::make_mut(shared)
    }
    if shared.is_unique() { Arc::get_mut(shared).expect("no other reference exists") } else { copy(shared) }
}

/// Whether `(tag, key)` ascends strictly.
pub(super) fn ascends<I: Items>(tags: &[u32], items: &I) -> bool {
    let ascends = |at: usize| (tags[at - 1], items.at(at - 1).key()) < (tags[at], items.at(at).key());
    items.len() == tags.len() && (1..tags.len()).all(ascends)
}

pub(super) fn child_of(tag: u32, shift: u32) -> usize {
    (tag >> shift) as usize & (FANOUT - 1)
}

impl<I: Items> Leaf<I> {
    /// Returns the index of the first tag that is not below `tag`. The tags of a leaf differ in their last `shift` bits
    /// only, and hashes spread them evenly. So the search starts at an estimate and moves a step or two: that reads one
    /// or two cache lines, where a binary search would read three or four.
    pub(super) fn lower_bound(&self, tag: u32, shift: u32) -> usize {
        let (len, mut at) = (self.tags.len(), self.guess(tag, shift));
        while at > 0 && self.tags[at - 1] >= tag {
            at -= 1;
        }
        while at < len && self.tags[at] < tag {
            at += 1;
        }
        at
    }

    /// Returns the index that a tag has if the tags are spread evenly.
    pub(super) fn guess(&self, tag: u32, shift: u32) -> usize {
        let free = u64::from(tag) & ((1 << shift) - 1);
        ((free * self.tags.len() as u64) >> shift) as usize
    }

    /// Returns the index of a key, or the index at which to insert it.
    #[inline(always)]
    pub(super) fn locate(&self, tag: u32, key: &[u8], shift: u32) -> Result<usize, usize> {
        let mut at = self.lower_bound(tag, shift);
        while at < self.tags.len() && self.tags[at] == tag {
            match self.items.at(at).key().cmp(key) {
                std::cmp::Ordering::Less => at += 1,
                std::cmp::Ordering::Equal => return Ok(at),
                std::cmp::Ordering::Greater => return Err(at),
            }
        }
        Err(at)
    }

    /// Releases memory that a leaf no longer needs after items were removed.
    pub(super) fn shrink(&mut self) {
        items::shrink(&mut self.tags);
        self.items.shrink();
    }
}

impl<I: Items> Branch<I> {
    /// Marks all children as changed: they were one part together, and are parts of their own from now on.
    fn restamp(&mut self, at: u64) {
        self.totals.iter_mut().for_each(|totals| totals.changed_at = at);
    }
}

impl<S: Summary> Totals<S> {
    /// Updates what does not follow from the changed items alone, after a change below the node.
    #[inline(always)]
    pub(super) fn update_start<I: Items<Summary = S>>(&mut self, node: &Node<I>) {
        match node {
            Node::Empty => self.summary.settle(std::iter::empty()),
            Node::Leaf(leaf) => self.summary.settle(leaf.items.iter_from(0).map(|item| item.summary())),
            Node::Branch(branch) => self.summary.settle(branch.totals.iter().map(|totals| totals.summary)),
        }
        self.summary.start_with(|| match node {
            Node::Empty => S::EMPTY,
            Node::Leaf(leaf) => leaf.items.iter_from(0).next().map_or(S::EMPTY, |first| first.summary()),
            Node::Branch(branch) => {
                branch.totals.iter().find(|totals| totals.len > 0).map_or(S::EMPTY, |totals| totals.summary)
            }
        });
    }
}

/// Builds the node for the last `tags.len()` of the sorted `items`, which it removes. `shift` is the number of tag bits
/// below this node. All of it counts as changed at that moment.
pub(super) fn build<I: Items>(tags: &[u32], items: &mut I, shift: u32, at: u64) -> WithTotals<I> {
    if tags.is_empty() {
        return (Node::Empty, Totals::none_since(at));
    }
    if tags.len() <= I::LEAF_MAX || shift == 0 {
        let from = items.len() - tags.len();
        let totals = items::totals(items, from, at);
        if totals.fits_in_part() || tags.len() == 1 || shift == 0 {
            let mut own = Vec::with_capacity(items::capacity_for(tags.len()));
            own.extend_from_slice(tags);
            return (Node::Leaf(Arc::new(Leaf { tags: own, items: items.split_off(from) })), totals);
        }
    }
    build_branch(tags, items, shift, at)
}

fn build_branch<I: Items>(tags: &[u32], items: &mut I, shift: u32, at: u64) -> WithTotals<I> {
    let shift = shift - BITS;
    let mut rest = tags;
    let mut children = [const { None }; FANOUT];
    for (n, child) in children.iter_mut().enumerate().rev() {
        let (before, own) = rest.split_at(rest.partition_point(|tag| child_of(*tag, shift) < n));
        rest = before;
        *child = Some(build(own, items, shift, at));
    }
    branch_of(at, |n| children[n].take().unwrap_or((Node::Empty, Totals::NONE)))
}

/// Builds a branch from its children.
pub(super) fn branch_of<I: Items>(at: u64, mut child: impl FnMut(usize) -> WithTotals<I>) -> WithTotals<I> {
    let mut totals = [Totals::NONE; FANOUT];
    let mut children = [const { Node::Empty }; FANOUT];
    let mut whole = Totals::none_since(at);
    for n in 0..FANOUT {
        (children[n], totals[n]) = child(n);
        whole.replace_child(Totals::NONE, totals[n]);
    }
    let node = Node::Branch(Arc::new(Branch { totals, children }));
    whole.update_start(&node);
    (node, whole)
}

/// Replaces a leaf by a branch.
fn split_leaf<I: Items>(node: &mut Node<I>, shift: u32, at: u64) {
    if let Node::Leaf(shared) = node {
        let leaf = make_mut(shared);
        let tags = std::mem::take(&mut leaf.tags);
        let mut items = std::mem::take(&mut leaf.items);
        *node = build_branch(&tags, &mut items, shift, at).0;
    }
}

/// Replaces a branch by a leaf where few items are left below it. One item alone is always in a leaf: where parts are
/// cut depends on it.
pub(super) fn merge_if_small<I: Items>(node: &mut Node<I>, totals: &Totals<I::Summary>, shift: u32, at: u64) {
    let left = totals.len as usize;
    if left <= 1 || left <= LEAF_MERGE && totals.weight <= PART_WEIGHT as u64 / 2 {
        let (mut tags, mut items) = (Vec::with_capacity(left), I::default());
        collect(node, &mut tags, &mut items);
        *node = build(&tags, &mut items, shift, at).0;
    }
}

fn collect<I: Items>(node: &Node<I>, tags: &mut Vec<u32>, items: &mut I) {
    match node {
        Node::Empty => {}
        Node::Leaf(leaf) => {
            tags.extend_from_slice(&leaf.tags);
            items.append(&leaf.items);
        }
        Node::Branch(branch) => branch.children.iter().for_each(|child| collect(child, tags, items)),
    }
}

/// Changes or inserts an item, as `Trie::change` does. `totals` belongs to the node and is kept up to date; its
/// `changed_at` is the moment of this change.
pub(super) fn change<I: Items, F: FnOnce(&mut I, Result<usize, usize>) -> bool>(
    node: &mut Node<I>,
    totals: &mut Totals<I::Summary>,
    shift: u32,
    tag: u32,
    key: &[u8],
    edit: F,
) {
    let at = totals.changed_at;
    match node {
        Node::Empty => {
            let mut items = I::default();
            if !edit(&mut items, Err(0)) {
                return;
            }
            totals.add_item(items.at(0));
            *node = Node::Leaf(Arc::new(Leaf { tags: vec![tag], items }));
        }
        Node::Branch(branch) => {
            let branch = make_mut(branch);
            let shift = shift - BITS;
            let child = child_of(tag, shift);
            let was_one_part = totals.fits_in_part();
            let before = branch.totals[child];
            branch.totals[child].changed_at = at;
            change(&mut branch.children[child], &mut branch.totals[child], shift, tag, key, edit);
            totals.replace_child(before, branch.totals[child]);
            if was_one_part && !totals.fits_in_part() {
                branch.restamp(at);
            }
        }
        Node::Leaf(shared) => {
            let leaf = make_mut(shared);
            match leaf.locate(tag, key, shift) {
                Ok(place) => {
                    totals.remove_item(leaf.items.at(place));
                    edit(&mut leaf.items, Ok(place));
                    totals.add_item(leaf.items.at(place));
                }
                Err(_) if leaf.tags.len() >= I::LEAF_MAX && shift > 0 => {
                    split_leaf(node, shift, at);
                    return change(node, totals, shift, tag, key, edit);
                }
                Err(place) => {
                    if !edit(&mut leaf.items, Err(place)) {
                        return;
                    }
                    totals.add_item(leaf.items.at(place));
                    items::insert(&mut leaf.tags, place, tag);
                }
            }
            if !totals.fits_in_part() && totals.len > 1 && shift > 0 {
                split_leaf(node, shift, at);
            }
        }
    }
    totals.update_start(node);
}

/// Removes an item. Where the key does not exist, nothing counts as changed.
pub(super) fn remove<I: Items>(
    node: &mut Node<I>,
    totals: &mut Totals<I::Summary>,
    shift: u32,
    tag: u32,
    key: &[u8],
    at: u64,
) -> Option<I::Removed> {
    let removed = match node {
        Node::Empty => return None,
        Node::Leaf(shared) => {
            let place = shared.locate(tag, key, shift).ok()?;
            let leaf = make_mut(shared);
            totals.remove_item(leaf.items.at(place));
            leaf.tags.remove(place);
            let item = leaf.items.remove(place);
            if leaf.tags.is_empty() {
                *node = Node::Empty;
            } else {
                leaf.shrink();
            }
            item
        }
        Node::Branch(shared) => {
            let branch = make_mut(shared);
            let below = shift - BITS;
            let child = child_of(tag, below);
            let before = branch.totals[child];
            let item = remove(&mut branch.children[child], &mut branch.totals[child], below, tag, key, at)?;
            totals.replace_child(before, branch.totals[child]);
            merge_if_small(node, totals, shift, at);
            item
        }
    };
    totals.changed_at = at;
    totals.update_start(node);
    Some(removed)
}
