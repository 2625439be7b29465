//! Splits a trie into parts: subtrees of bounded weight, each stored and restored separately.
//!
//! A part is the largest subtree that weighs at most [`PART_WEIGHT`], or that holds a single item or items of a single
//! hash. So the boundaries depend only on the content, and a changed item changes one part (or a few, if a part crosses
//! the limit). The first hash that a part covers identifies it.
//!
//! If two views of a trie have a part with the same hash and the same time of the last change, the parts are equal.
//!
//! Invariant: restoring never accepts parts into which no trie would be split.

use super::items::Items;
use super::iter::Iter;
use super::leaves::leaves_mut;
use super::map::Trie;
use super::node::{BITS, Branch, FANOUT, Node, TAG_BITS, WithTotals, ascends, branch_of, build, child_of};
use super::totals::{Keyed, Totals};

pub use super::totals::PART_WEIGHT;

/// Read access to a part.
pub struct Part<'a, I: Items> {
    node: &'a Node<I>,
    totals: &'a Totals<I::Summary>,
    start: u32,
    shift: u32,
}

fn is_part<I: Items>(node: &Node<I>, totals: &Totals<I::Summary>) -> bool {
    totals.fits_in_part() || totals.len <= 1 || !matches!(node, Node::Branch(_))
}

/// The first hash of a child.
fn start_of(start: u32, child: usize, shift: u32) -> u32 {
    start | (child as u32) << shift
}

impl<'a, I: Items> Part<'a, I> {
    /// The first hash that it covers.
    pub fn start(&self) -> u32 {
        self.start
    }

    /// Number of branch levels above it.
    pub fn depth(&self) -> u8 {
        ((TAG_BITS - self.shift) / BITS) as u8
    }

    /// Number of items; never zero.
    pub fn items(&self) -> usize {
        self.totals.len as usize
    }

    /// Time of the last change.
    pub fn changed_at(&self) -> u64 {
        self.totals.changed_at
    }

    /// Its items with their hashes, in order.
    pub fn iter(&self) -> Iter<'a, I> {
        Iter::over(self.node)
    }
}

/// A range of a trie, compared with an earlier moment.
pub enum DiffRange<'a, I: Items> {
    /// A part that has changed since.
    Changed(Part<'a, I>),
    /// Nothing has changed between these two hashes.
    Same(u32, u32),
}

/// Iterates over the ranges of a trie in order. Hashes outside all ranges have no items now.
pub struct Changes<'a, I: Items> {
    ahead: Vec<Part<'a, I>>,
    since: Option<u64>,
}

impl<'a, I: Items> Iterator for Changes<'a, I> {
    type Item = DiffRange<'a, I>;

    fn next(&mut self) -> Option<DiffRange<'a, I>> {
        loop {
            let Part { node, totals, start, shift } = self.ahead.pop()?;
            match node {
                _ if self.since.is_some_and(|since| totals.changed_at <= since) => {
                    let last = u64::from(start) + (1 << shift) - 1;
                    return Some(DiffRange::Same(start, last as u32));
                }
                Node::Empty => {}
                Node::Branch(branch) if !is_part(node, totals) => {
                    let shift = shift - BITS;
                    let children = branch.children.iter().zip(&branch.totals).enumerate().rev();
                    self.ahead.extend(children.map(|(child, (node, totals))| {
                        let start = start_of(start, child, shift);
                        Part { node, totals, start, shift }
                    }));
                }
                _ => return Some(DiffRange::Changed(Part { node, totals, start, shift })),
            }
        }
    }
}

/// Iterates over the split items in order, and skips subtrees without any.
pub struct Splits<'a, T: Keyed> {
    ahead: Vec<&'a Branch<Vec<T>>>,
    at: Vec<usize>,
    leaf: std::slice::Iter<'a, T>,
}

impl<'a, T: Keyed> Iterator for Splits<'a, T> {
    type Item = &'a T;

    fn next(&mut self) -> Option<&'a T> {
        loop {
            if let Some(item) = self.leaf.find(|item| item.is_split()) {
                return Some(item);
            }
            let (branch, next) = (self.ahead.last().copied()?, self.at.last_mut()?);
            let child = *next;
            *next += 1;
            if child == FANOUT {
                self.ahead.pop();
                self.at.pop();
            } else if branch.totals[child].split > 0 {
                self.enter(&branch.children[child]);
            }
        }
    }
}

impl<'a, T: Keyed> Splits<'a, T> {
    fn enter(&mut self, node: &'a Node<Vec<T>>) {
        match node {
            Node::Empty => {}
            Node::Leaf(leaf) => self.leaf = leaf.items.iter(),
            Node::Branch(branch) => {
                self.ahead.push(branch);
                self.at.push(0);
            }
        }
    }
}

impl<I: Items> Trie<I> {
    fn whole(&self) -> Part<'_, I> {
        Part { node: &self.root, totals: &self.totals, start: 0, shift: TAG_BITS }
    }

    /// The parts in order.
    pub fn parts(&self) -> impl Iterator<Item = Part<'_, I>> {
        self.changes(None).filter_map(|range| match range {
            DiffRange::Changed(part) => Some(part),
            DiffRange::Same(..) => None,
        })
    }

    /// The changes since that moment, or everything. Skips unchanged subtrees.
    pub fn changes(&self, since: Option<u64>) -> Changes<'_, I> {
        Changes { ahead: vec![self.whole()], since }
    }

    /// The items in the parts that have changed since that moment.
    pub(crate) fn changed_items(&self, since: u64) -> impl Iterator<Item = I::Ref<'_>> {
        let parts = self.changes(Some(since)).filter_map(|range| match range {
            DiffRange::Changed(part) => Some(part),
            DiffRange::Same(..) => None,
        });
        parts.flat_map(|part| part.iter()).map(|(_, item)| item)
    }

    /// The part that begins at this hash, if it exists.
    pub fn part(&self, start: u32) -> Option<Part<'_, I>> {
        let mut part = self.whole();
        while let Node::Branch(branch) = part.node
            && !is_part(part.node, part.totals)
        {
            let shift = part.shift - BITS;
            let child = child_of(start, shift);
            let (node, totals) = (&branch.children[child], &branch.totals[child]);
            part = Part { node, totals, start: start_of(part.start, child, shift), shift };
        }
        (part.start == start && !matches!(part.node, Node::Empty)).then_some(part)
    }

    /// The first hash of the last part.
    pub fn last_start(&self) -> u32 {
        let mut part = self.whole();
        while let Node::Branch(branch) = part.node
            && !is_part(part.node, part.totals)
        {
            let shift = part.shift - BITS;
            let child = branch.totals.iter().rposition(|totals| totals.len > 0).unwrap_or(0);
            let (node, totals) = (&branch.children[child], &branch.totals[child]);
            part = Part { node, totals, start: start_of(part.start, child, shift), shift };
        }
        part.start
    }

    /// A placeholder for a trie of this many items until its parts have been restored.
    pub fn unfilled(items: u32) -> Self {
        let totals = Totals { len: items, weight: PART_WEIGHT as u64 + 1, ..Totals::NONE };
        Self { root: Node::Empty, totals }
    }

    /// Whether this is such a placeholder.
    pub fn is_unfilled(&self) -> bool {
        self.totals.len > 0 && matches!(self.root, Node::Empty)
    }

    /// Builds a trie from all its parts, in order. `None` if no trie would be split like that.
    pub fn assemble(parts: Vec<Subtree<I>>, at: u64) -> Option<Self> {
        let mut parts = parts.into_iter().peekable();
        let (root, totals) = join(&mut parts, 0, TAG_BITS, at)?;
        parts.next().is_none().then_some(Self { root, totals })
    }
}

impl<T: Keyed> Trie<Vec<T>> {
    /// The split items in order.
    pub fn splits(&self) -> Splits<'_, T> {
        let mut splits = Splits { ahead: Vec::new(), at: Vec::new(), leaf: [].iter() };
        if self.totals.split > 0 {
            splits.enter(&self.root);
        }
        splits
    }
}

/// A restored part.
pub struct Subtree<I: Items> {
    node: Node<I>,
    totals: Totals<I::Summary>,
    start: u32,
    shift: u32,
}

impl<I: Items> Subtree<I> {
    /// Creates a part from items with their hashes. `None` if they do not form a part at that position and depth.
    pub fn new(start: u32, depth: u8, tags: &[u32], mut items: I, at: u64) -> Option<Self> {
        let shift = TAG_BITS.checked_sub(u32::from(depth) * BITS)?;
        let above = |hash: u32| u64::from(hash) >> shift;
        let within = tags.iter().all(|tag| above(*tag) == above(start));
        if tags.is_empty() || !within || above(start) << shift != u64::from(start) || !ascends(tags, &items) {
            return None;
        }
        let (node, totals) = build(tags, &mut items, shift, at);
        is_part(&node, &totals).then_some(Self { node, totals, start, shift })
    }

    /// Its items, in order.
    pub fn iter(&self) -> impl Iterator<Item = I::Ref<'_>> {
        Iter::over(&self.node).map(|(_, item)| item)
    }

    /// Only its position and totals, with which [`Trie::assemble`] checks the boundaries. That trie is of no other use.
    pub(crate) fn without_items(self) -> Self {
        Self { node: Node::Empty, ..self }
    }

    /// The items of each leaf. The caller must keep their order and their weights.
    pub(crate) fn leaves_mut(&mut self) -> Vec<&mut I> {
        let mut all = Vec::new();
        leaves_mut(&mut self.node, &mut all);
        all
    }
}

type Rest<I> = std::iter::Peekable<std::vec::IntoIter<Subtree<I>>>;

/// Builds the node for the parts within `shift` bits from `start` on. `None` if they do not form one.
fn join<I: Items>(parts: &mut Rest<I>, start: u32, shift: u32, at: u64) -> Option<WithTotals<I>> {
    let last = u64::from(start) + (1 << shift) - 1;
    let Some(next) = parts.peek().filter(|part| part.start >= start && u64::from(part.start) <= last) else {
        return Some((Node::Empty, Totals::none_since(at)));
    };
    if next.shift >= shift {
        return parts.next().filter(|part| part.shift == shift).map(|part| (part.node, part.totals));
    }
    let below = shift - BITS;
    let mut complete = true;
    let (node, whole) = branch_of(at, |child| {
        let joined = join(parts, start_of(start, child, below), below, at);
        complete &= joined.is_some();
        joined.unwrap_or((Node::Empty, Totals::NONE))
    });
    // A smaller node would have been one part, or a leaf.
    (complete && !is_part(&node, &whole)).then_some((node, whole))
}
