//! Turns the changes of a JSON document into [cells](crate::types::cells::document).

use std::ops::Range;

use quorate_json::{Change, ChildChange};

use crate::item::NEVER;
use crate::state::sites::shadow::{Difference, Shadow};
use crate::state::sites::touches::{DocumentEdit, Replacement, Touch};
use crate::types::cells::document::name::{self, Step};
use crate::types::cells::document::{Node, Value, children_of, render};
use crate::types::cells::{Content, Kind, position};

/// Records the edits of one command.
struct Recorder<'r, 'a> {
    shadow: &'r mut Shadow<'a>,
    replacement: Replacement,
    /// A sum differs from the command's result, by rounding or as an integer from a float.
    has_other_sum: bool,
}

impl Shadow<'_> {
    /// Replaces all cells of the document with one.
    pub(super) fn write_document(&mut self) {
        self.cancel_descendants(&[]);
        self.write(Kind::Json, &[], Content::Visible);
    }

    /// Records the touches of a document. Returns its text if the cells define another one than the command has left.
    pub(super) fn record_document(&mut self, touches: &[Touch]) -> Option<Difference> {
        let first = touches.first()?;
        let edits = touches.iter().map(Touch::document_edit).collect::<Option<Vec<&DocumentEdit>>>();
        let Some(edits) = edits.filter(|_| self.complete_root(first)) else {
            self.write_document();
            return None;
        };

        let mut recorder = Recorder { shadow: self, replacement: Replacement::Write, has_other_sum: false };
        for edit in edits {
            recorder.replacement = edit.replacement;
            recorder.change(&[], &edit.change);
        }

        let text = recorder.has_other_sum.then(|| render(&self.cells.nodes()))?;
        Some(Difference { name: Vec::new(), value: Some(text), end: NEVER, index: 0, exists: true })
    }

    /// Gives the root the text that it omits, which the visible key no longer has. Returns false if that is unknown.
    fn complete_root(&mut self, first: &Touch) -> bool {
        let Some(root) = self.cells.find_live(Kind::Json, &[]).map(|record| record.cell()) else { return false };
        if !root.omits() {
            return true;
        }

        let Some(text) = first.document_edit().and_then(|edit| edit.former_text.clone()) else { return false };
        self.update(Kind::Json, &[], |root| root.complete(|| text));
        true
    }

    /// The positions of the live cells whose names begin with a prefix.
    fn nodes_below(&self, prefix: &[u8]) -> Range<usize> {
        let start = self.cells.rank(Kind::Json, prefix);
        let records = self.cells.records().range(start..self.cells.positions(Kind::Json).end);
        start..start + records.take_while(|record| record.name.starts_with(prefix)).count()
    }

    fn cancel_descendants(&mut self, name: &[u8]) {
        // Each live cell has a live parent, so the first empty level is the last.
        for levels in 1.. {
            let descendants = self.nodes_below(&name::below(name, levels));
            if descendants.is_empty() {
                break;
            }
            let names = Vec::from_iter(self.cells.records().range(descendants.clone()).map(|cell| cell.name.to_vec()));
            names.iter().for_each(|name| self.backdate(name));
            self.cancel(descendants);
        }
    }

    /// Call this before a value is removed. See [`Cell::backdate`](crate::types::cells::Cell::backdate).
    fn backdate(&mut self, name: &[u8]) {
        let mut cell = self.cells.cell(Kind::Json, name);
        if cell.backdate(self.author) {
            self.update(Kind::Json, name, |stored| *stored = cell);
        }
    }
}

impl Recorder<'_, '_> {
    fn change(&mut self, name: &[u8], change: &Change) {
        match change {
            Change::Replace(text) if self.replacement == Replacement::Increment && self.increment(name, text) => {}
            Change::Replace(text) => {
                self.shadow.cancel_descendants(name);
                self.write(name, self.order_of(name), text);
            }
            Change::Children(changes) if changes.is_empty() => {}
            Change::Children(changes) => {
                self.expand(name);
                // From the end, so that the indexes of the other changes stay valid.
                let prefix = name::below(name, 1);
                changes.iter().rev().for_each(|change| self.change_child(&prefix, change));
            }
        }
    }

    /// `prefix` begins the names of all children of the parent.
    fn change_child(&mut self, prefix: &[u8], change: &ChildChange) {
        const HAS_CELL: &str = "invariant: each element of an expanded array has a cell";
        let member = |text: &[u8]| name::child(prefix, Step::Member(text));

        match change {
            ChildChange::Member(text, change) => self.change(&member(text), change),
            ChildChange::RemoveMember(text) => self.remove(&member(text)),
            ChildChange::AddMembers { last, text } => {
                let last_order = last.as_ref().map_or(0, |last| self.order_of(&member(last)));
                for (order, (added, text)) in (last_order + 1..).zip(children_of(text)) {
                    self.write(&member(&added), order, &text);
                }
            }
            ChildChange::Element(index, change) => self.change(&self.element(prefix, *index).expect(HAS_CELL), change),
            ChildChange::RemoveElements(indexes) => {
                for index in indexes.clone().rev() {
                    self.remove(&self.element(prefix, index).expect(HAS_CELL));
                }
            }
            ChildChange::Insert(index, text) => self.insert(prefix, *index, text),
        }
    }

    /// The name of the element at an index.
    fn element(&self, prefix: &[u8], index: usize) -> Option<Vec<u8>> {
        let cells = &*self.shadow.cells;
        let record = cells.records().get(cells.rank(Kind::Json, prefix) + index)?;
        let is_element = record.is_live() && record.kind() == Kind::Json && record.name.starts_with(prefix);
        is_element.then(|| record.name.to_vec())
    }

    /// Inserts the elements of an array before an index.
    fn insert(&mut self, prefix: &[u8], index: usize, text: &[u8]) {
        let position_at = |index: usize| match Step::of(&self.element(prefix, index)?[prefix.len()..]) {
            Step::Element(at) => Some(at.to_vec()),
            Step::Member(_) => None,
        };
        let mut before = index.checked_sub(1).and_then(position_at);
        let after = position_at(index);

        for (_, text) in children_of(text) {
            let at = position::between(before.as_deref(), after.as_deref(), self.shadow.author);
            self.write(&name::child(prefix, Step::Element(&at)), 0, &text);
            before = Some(at);
        }
    }

    fn order_of(&self, name: &[u8]) -> u64 {
        self.shadow.cells.find_live(Kind::Json, name).map_or(0, |record| record.cell().order())
    }

    fn write(&mut self, name: &[u8], order: u64, text: &[u8]) {
        let node = Node { value: Value::Whole(text), order, is_inherited: false };
        self.shadow.write(Kind::Json, name, node.content(name));
    }

    fn remove(&mut self, name: &[u8]) {
        self.shadow.cancel_descendants(name);
        self.shadow.backdate(name);
        self.shadow.remove(Kind::Json, name);
    }

    /// Returns false if no increment leads to this number.
    fn increment(&mut self, name: &[u8], new: &[u8]) -> bool {
        let author = self.shadow.author;
        let mut has_added = false;
        self.shadow.update(Kind::Json, name, |cell| {
            has_added = cell.increment_to(author, new);
            self.has_other_sum |= has_added && *cell.text() != *new;
        });

        self.shadow.has_written |= has_added;
        has_added
    }

    /// Gives the children of a value cells of their own, unless they have them.
    fn expand(&mut self, name: &[u8]) {
        let cell = self.shadow.cells.find_live(Kind::Json, name).map(|record| record.cell()).unwrap_or_default();
        if !matches!(cell.node(), Some(Node { value: Value::Whole(_), .. })) {
            return;
        }

        let revision = self.shadow.author.revision;
        let mut children = Vec::new();
        self.shadow.update(Kind::Json, name, |cell| children = cell.expand_winner(name, revision));
        for (child, share) in children {
            self.shadow.update(Kind::Json, &child, |cell| cell.inherit(share, revision));
        }
    }
}
