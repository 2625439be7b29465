//! Makes the joined cells of a document fit together again.
//!
//! Sites may have written concurrently to a value and to its children. The corrections are ordinary cancellations,
//! expansions and writes, which travel like any change. So sites converge although each corrects other things.

use std::collections::BTreeSet;
use std::ops::Bound;

use quorate_json::PATH_BYTES;

use super::name::{self, Step};
use super::node::expand;
use super::{Node, Nodes, Value};
use crate::types::cells::{Author, Cell, Share, position};

/// Completes a join: of two states of one write, the expanded one is the later.
pub(crate) fn prefer_expanded(joined: &mut [Share], theirs: &[Share]) {
    for expanded in theirs.iter().filter(|share| share.has_write() && Node::of(share).value.is_expanded()) {
        let same = joined.iter_mut().find(|share| share.has_write() && is_same_write(share, expanded));
        if let Some(whole) = same.filter(|share| !Node::of(share).value.is_expanded()) {
            whole.content = expanded.content.clone();
        }
    }
}

fn is_same_write(one: &Share, other: &Share) -> bool {
    (one.site, one.written) == (other.site, other.written)
}

/// Corrects the live cells of a document, and returns the names of those that it has changed or added. `stored`
/// returns the cell of any other name.
pub(crate) fn resolve(nodes: &mut Nodes, stored: &dyn Fn(&[u8]) -> Cell, author: Author) -> BTreeSet<Vec<u8>> {
    let mut resolver = Resolver { nodes, stored, author, changed: BTreeSet::new() };
    resolver.top_down(Resolver::cancel_stale_inheritance);
    resolver.top_down(Resolver::provide_parent);
    resolver.top_down(Resolver::decide);
    resolver.changed
}

struct Resolver<'a> {
    nodes: &'a mut Nodes,
    stored: &'a dyn Fn(&[u8]) -> Cell,
    author: Author,
    changed: BTreeSet<Vec<u8>>,
}

impl Resolver<'_> {
    /// Visits each live node after its parent, also those that a visit adds.
    fn top_down(&mut self, visit: fn(&mut Self, &[u8])) {
        let mut next = self.nodes.keys().next().cloned();
        while let Some(name) = next {
            if self.nodes[&name].is_live() {
                visit(self, &name);
            }
            next = self.nodes.range((Bound::Excluded(name), Bound::Unbounded)).next().map(|(name, _)| name.clone());
        }
    }

    /// Returns a cell that is about to change.
    fn edit(&mut self, name: &[u8]) -> &mut Cell {
        self.changed.insert(name.to_vec());
        self.nodes.entry(name.to_vec()).or_insert_with(|| (self.stored)(name))
    }

    /// Cancels the live writes of a cell for which `is_void` holds.
    fn cancel_writes(&mut self, name: &[u8], is_void: impl Fn(&Nodes, &Share) -> bool) {
        let writes = self.nodes[name].shares.iter().filter(|share| share.has_write());
        let sites = Vec::from_iter(writes.filter(|share| is_void(self.nodes, share)).map(|share| share.site));
        if !sites.is_empty() {
            self.edit(name).shares.iter_mut().filter(|share| sites.contains(&share.site)).for_each(Share::cancel_write);
        }
    }

    /// A site that has replaced or removed a value knew all that it was written with, even if not as cells.
    fn cancel_stale_inheritance(&mut self, name: &[u8]) {
        let Some((parent, _)) = name::parent(name) else { return };
        self.cancel_writes(name, |nodes, share| {
            let mut of_parent = nodes.get(&parent).into_iter().flat_map(|parent| &parent.shares);
            Node::of(share).is_inherited && !of_parent.any(|write| write.has_write() && is_same_write(write, share))
        });
    }

    /// Expands the parent of a node. A write survives the concurrent removal of its parents, as that of a field does:
    /// they return without their other children, and lose against any concurrent write.
    fn provide_parent(&mut self, name: &[u8]) {
        let Some((parent, step)) = name::parent(name) else { return };
        let lacks_parent = |nodes: &Nodes| nodes.get(&parent).and_then(Cell::node).is_none();

        // The parent may be a part of a whole value.
        if lacks_parent(self.nodes) {
            self.provide_parent(&parent);
        }
        if lacks_parent(self.nodes) {
            let value = if matches!(step, Step::Member(_)) { Value::Object } else { Value::Array { tag: 0 } };
            let content = Node { value, order: 0, is_inherited: false }.content(&parent);
            let author = self.author;
            self.edit(&parent).write_at(author, 0, content);
        }
        self.expand(&parent);
    }

    /// Decides between the writes of a node. Objects merge; otherwise the later write wins, with its children.
    fn decide(&mut self, name: &[u8]) {
        if !self.fits_parent(name) {
            let revision = self.author.revision;
            return self.edit(name).cancel(revision);
        }

        if merging_writes(&self.nodes[name]).count() > 1 && name.len() <= PATH_BYTES {
            self.expand(name);
        }

        // Such a loser could not return, because its children are about to be cancelled.
        self.cancel_writes(name, |nodes, share| {
            let value = Node::of(share).value;
            value.is_expanded() && nodes[name].node().is_some_and(|winner| winner.value != value)
        });
    }

    /// Whether the value that has won in the parent can have this child.
    fn fits_parent(&self, name: &[u8]) -> bool {
        let Some((parent, step)) = name::parent(name) else { return true };
        match (self.nodes.get(&parent).and_then(Cell::node).map(|node| node.value), step) {
            (Some(Value::Object), Step::Member(_)) => true,
            (Some(Value::Array { tag }), Step::Element(at)) => {
                tag == 0 || position::tag_of(at).is_none_or(|of| of == tag)
            }
            _ => false,
        }
    }

    /// Expands the writes of a node that make up its value.
    fn expand(&mut self, name: &[u8]) {
        let is_whole_container = |share: &&Share| matches!(Node::of(share).value, Value::Whole([b'{' | b'[', ..]));
        let whole = merging_writes(&self.nodes[name]).filter(is_whole_container);
        let revision = self.author.revision;

        for site in Vec::from_iter(whole.map(|share| share.site)) {
            let write = self.edit(name).shares.iter_mut().find(|share| share.site == site);
            for (child, share) in write.map(|write| expand(name, write)).unwrap_or_default() {
                self.edit(&child).inherit(share, revision);
            }
        }
    }
}

/// The write that wins in a cell, and all other objects if it is one.
fn merging_writes(cell: &Cell) -> impl Iterator<Item = &Share> {
    let is_object = |share: &Share| Node::of(share).value.is_object();
    let winner = cell.winner();
    let merges = move |share: &&Share| {
        winner.is_some_and(|winner| share.site == winner.site || is_object(winner) && is_object(share))
    };
    cell.shares.iter().filter(|share| share.has_write()).filter(merges)
}
