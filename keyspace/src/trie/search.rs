//! Descents that are led by the summaries of subtrees instead of a tag: to the n-th element, or to a key.

use super::items::Items;
use super::map::Trie;
use super::node::Node;
use super::totals::{Keyed, Summary};

/// Where an item or a subtree starts, for the decision whether a search has gone too far.
pub struct Start<'a, T: Keyed> {
    /// Summary of everything before it.
    pub before: T::Summary,
    /// Its own summary.
    pub own: T::Summary,
    node: At<'a, T>,
}

enum At<'a, T: Keyed> {
    Node(&'a Node<Vec<T>>),
    Item(&'a T),
}

impl<'a, T: Keyed> Start<'a, T> {
    /// Returns the first item. For a subtree this costs a descent, so look at the summary first.
    pub fn first(&self) -> Option<&'a T> {
        match self.node {
            At::Item(item) => Some(item),
            At::Node(node) => first(node).map(|(_, item)| item),
        }
    }
}

/// Returns the first item below a node, with its tag.
fn first<T: Keyed>(mut node: &Node<Vec<T>>) -> Option<(u32, &T)> {
    while let Node::Branch(branch) = node {
        node = &branch.children[branch.totals.iter().position(|totals| totals.len > 0)?];
    }
    let Node::Leaf(leaf) = node else { return None };
    leaf.tags.first().copied().zip(leaf.items.first())
}

/// An item, and where it is.
pub struct Found<'a, T: Keyed> {
    /// Its tag.
    pub tag: u32,
    /// Summary of everything before it.
    pub before: T::Summary,
    /// The item.
    pub item: &'a T,
}

/// Returns the index of the last start that `reaches` accepts, or of the first one if it accepts none; sets `before` to
/// the summary of everything before that one.
fn last_reached<'a, T: Keyed + 'a>(
    before: &mut T::Summary,
    starts: impl Iterator<Item = (usize, T::Summary, At<'a, T>)>,
    reaches: impl Fn(&Start<'a, T>) -> bool,
) -> Option<usize> {
    let (mut chosen, mut passed) = (None, *before);
    for (at, own, node) in starts {
        let start = Start { before: passed, own, node };
        if chosen.is_some() && !reaches(&start) {
            break;
        }
        chosen = Some(at);
        *before = passed;
        passed.add(own);
    }
    chosen
}

/// Passes selected items of a node to `each`, with their tags and positions; the node begins at `position`. Returns
/// false as soon as `each` does.
fn select<'a, I: Items>(
    node: &'a Node<I>,
    mut position: usize,
    wanted: &impl Fn(&I::Summary) -> bool,
    each: &mut impl FnMut(usize, u32, I::Ref<'a>) -> bool,
) -> bool {
    match node {
        Node::Empty => true,
        Node::Leaf(leaf) => {
            let items = leaf.tags.iter().zip(leaf.items.iter_from(0)).enumerate();
            let mut chosen = items.filter(|(_, (_, item))| wanted(&item.summary()));
            chosen.all(|(at, (tag, item))| each(position + at, *tag, item))
        }
        Node::Branch(branch) => branch.totals.iter().zip(&branch.children).all(|(totals, child)| {
            let start = position;
            position += totals.len as usize;
            totals.len == 0 || !wanted(&totals.summary) || select(child, start, wanted, each)
        }),
    }
}

impl<I: Items> Trie<I> {
    /// Passes the items that `wanted` accepts to `each`, with their positions and tags, until `each` returns false.
    /// `wanted` must accept the summary of a subtree if it accepts that of an item in it. Skips all other subtrees.
    pub fn select<'a>(
        &'a self,
        wanted: impl Fn(&I::Summary) -> bool,
        mut each: impl FnMut(usize, u32, I::Ref<'a>) -> bool,
    ) {
        if wanted(&self.totals.summary) {
            select(&self.root, 0, &wanted, &mut each);
        }
    }
}

impl<T: Keyed> Trie<Vec<T>> {
    /// Returns the first item, with its tag.
    pub fn first(&self) -> Option<(u32, &T)> {
        first(&self.root)
    }

    /// Returns the last item, with its tag.
    pub fn last(&self) -> Option<(u32, &T)> {
        let mut node = &self.root;
        while let Node::Branch(branch) = node {
            node = &branch.children[branch.totals.iter().rposition(|totals| totals.len > 0)?];
        }
        let Node::Leaf(leaf) = node else { return None };
        leaf.tags.last().copied().zip(leaf.items.last())
    }

    /// Returns the last item that `reaches` accepts, or the first item if it accepts none. `reaches` must accept a run
    /// of items from the first one on, and a subtree if it accepts the first item in it. Costs one descent.
    pub fn search(&self, reaches: impl Fn(&Start<'_, T>) -> bool) -> Option<Found<'_, T>> {
        let (mut node, mut before) = (&self.root, T::Summary::EMPTY);
        loop {
            match node {
                Node::Empty => return None,
                Node::Branch(branch) => {
                    let children = branch.totals.iter().zip(&branch.children).enumerate();
                    let children = children.filter(|(_, (totals, _))| totals.len > 0);
                    let starts = children.map(|(at, (totals, child))| (at, totals.summary, At::Node(child)));
                    node = &branch.children[last_reached(&mut before, starts, &reaches)?];
                }
                Node::Leaf(leaf) => {
                    let starts = leaf.items.iter().enumerate().map(|(at, item)| (at, item.summary(), At::Item(item)));
                    let at = last_reached(&mut before, starts, &reaches)?;
                    return Some(Found { tag: leaf.tags[at], before, item: &leaf.items[at] });
                }
            }
        }
    }
}
