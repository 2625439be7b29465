//! Describes the edits of a text as changes of its values, for sites that merge documents by path.

use std::ops::Range;

use crate::document::{Document, Kind, Node};
use crate::edit::{Edit, splice};
use crate::error::Result;

/// Below a path whose names have more bytes, a value changes only as a whole. Each change repeats that path.
pub const PATH_BYTES: usize = 1024;

/// What edits do to one value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// The value gets this text.
    Replace(Vec<u8>),
    /// Some of its children change. They are in their order, and indexes count before all changes.
    Children(Vec<ChildChange>),
}

/// A change within an object or an array. A name is the text of a string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChildChange {
    /// Changes the member with this name.
    Member(Vec<u8>, Change),
    /// Removes the member with this name.
    RemoveMember(Vec<u8>),
    /// Adds members at the end.
    AddMembers {
        /// The name of the last member so far.
        last: Option<Vec<u8>>,
        /// An object with the new ones.
        text: Vec<u8>,
    },
    /// Changes the element at an index.
    Element(usize, Change),
    /// Removes the elements at these indexes.
    RemoveElements(Range<usize>),
    /// Inserts the elements of an array before an index.
    Insert(usize, Vec<u8>),
}

/// A child with its index.
type Child = (usize, Node);

/// Removes the first edits while `is_wanted` holds, and returns them.
fn take_while<'e, 'v>(edits: &mut &'e [&'e Edit<'v>], is_wanted: impl Fn(&Edit<'v>) -> bool) -> &'e [&'e Edit<'v>] {
    let taken;
    (taken, *edits) = edits.split_at(edits.iter().take_while(|edit| is_wanted(edit)).count());
    taken
}

/// The texts of insertions at one offset, as an object or an array.
fn inserted(edits: &[&Edit<'_>], [open, close]: [u8; 2]) -> Vec<u8> {
    let text = Vec::from_iter(edits.iter().flat_map(|edit| edit.text.iter().copied()));
    let children = text.strip_prefix(b",").or(text.strip_suffix(b",")).unwrap_or(&text);
    [&[open], children, &[close]].concat()
}

impl Document<'_> {
    /// Describes settled edits that the methods of this document have planned.
    pub fn change_of(&self, edits: &[Edit<'_>]) -> Result<Change> {
        let edits = Vec::from_iter(edits.iter().filter(|edit| !edit.range.is_empty() || !edit.text.is_empty()));
        if edits.is_empty() {
            return Ok(Change::Children(Vec::new()));
        }
        self.change_within(Node::ROOT, self.range(Node::ROOT)?, 0, &edits)
    }

    /// `range` is that of the node, and `path_bytes` the size of the names that lead to it.
    fn change_within(&self, node: Node, range: Range<usize>, path_bytes: usize, edits: &[&Edit<'_>]) -> Result<Change> {
        let is_container = matches!(self.kind(node), Kind::Object | Kind::Array);
        if is_container && edits[0].range.start > node.at && path_bytes <= PATH_BYTES {
            return self.child_changes(node, range.end - 1, path_bytes, edits).map(Change::Children);
        }

        let borrowed = Vec::from_iter(edits.iter().map(|edit| Edit::new(edit.range.clone(), &edit.text[..])));
        Ok(Change::Replace(splice(self, range, &borrowed)))
    }

    /// `close` is the offset of the parent's closing bracket.
    fn child_changes<'e>(
        &self,
        parent: Node,
        close: usize,
        path_bytes: usize,
        mut edits: &'e [&'e Edit<'_>],
    ) -> Result<Vec<ChildChange>> {
        let is_object = self.kind(parent) == Kind::Object;
        let mut changes = Vec::new();
        let mut reached: Option<Child> = self.child(parent, 0)?.map(|first| (0, first));

        while let Some(edit) = edits.first() {
            // A removal takes one comma along, which may precede its children.
            let is_removal = edit.text.is_empty();
            let start = edit.range.start + usize::from(is_removal && self.rest(edit.range.start).starts_with(b","));
            reached = reached.map(|known| self.child_at(known, start)).transpose()?;

            let Some((index, child)) = reached.filter(|_| start < close) else {
                let added = std::mem::take(&mut edits);
                changes.push(if is_object {
                    let last = reached.map(|(_, last)| self.name(last).to_vec());
                    ChildChange::AddMembers { last, text: inserted(added, *b"{}") }
                } else {
                    ChildChange::Insert(reached.map_or(0, |(last, _)| last + 1), inserted(added, *b"[]"))
                });
                break;
            };

            if is_removal && start == child.start() {
                let (last, _) = self.child_at((index, child), edit.range.end - 1)?;
                self.note_removal(child, index..last + 1, &mut changes)?;
                edits = &edits[1..];
            } else if edit.range == (child.at..child.at) {
                let added = take_while(&mut edits, |edit| edit.range == (child.at..child.at));
                changes.push(ChildChange::Insert(index, inserted(added, *b"[]")));
            } else {
                let range = self.range(child)?;
                let within = take_while(&mut edits, |edit| edit.range.start < range.end);
                let name = self.name(child);
                let change = self.change_within(child, range, path_bytes + name.len(), within)?;
                changes.push(if is_object {
                    ChildChange::Member(name.to_vec(), change)
                } else {
                    ChildChange::Element(index, change)
                });
            }
        }
        Ok(changes)
    }

    /// Adds the removal of the children at these indexes, which begin with `first`.
    fn note_removal(&self, first: Node, indexes: Range<usize>, changes: &mut Vec<ChildChange>) -> Result<()> {
        if first.is_element() {
            changes.push(ChildChange::RemoveElements(indexes));
            return Ok(());
        }

        let mut member = Some(first);
        for _ in indexes {
            let Some(removed) = member else { break };
            changes.push(ChildChange::RemoveMember(self.name(removed).to_vec()));
            member = self.sibling(removed, 1)?;
        }
        Ok(())
    }

    /// The last child that starts at or before an offset, by a galloping search from an earlier one.
    fn child_at(&self, mut known: Child, offset: usize) -> Result<Child> {
        let mut distance = 1;
        let mut has_overshot = false;
        while distance > 0 {
            match self.sibling(known.1, distance)?.filter(|next| next.start() <= offset) {
                Some(next) => known = (known.0 + distance, next),
                None => has_overshot = true,
            }
            distance = if has_overshot { distance / 2 } else { distance * 2 };
        }
        Ok(known)
    }
}
