//! The part of a key's merge that concerns its [JSON document](crate::types::cells::document).

use std::borrow::Cow;

use crate::item::NEVER;
use crate::keyspace::sites::key_merge::KeyMerge;
use crate::sites::value_of;
use crate::state::sites::shadow::{Difference, element};
use crate::types::cells::Kind;
use crate::types::cells::document::{self, Nodes, is_whole_document};

/// What a merge does about concurrent changes of a document.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Resolution {
    /// Nothing yet, because further pages have cells of this key.
    Later,
    /// A peer knows only whole documents. So the later one wins, unless the document has paths already.
    KeepWhole,
    ByPath,
}

/// Whether the cells are at most one whole document, whose cell then defines its value like that of a string.
fn is_whole(nodes: &Nodes) -> bool {
    nodes.iter().filter(|(_, cell)| cell.is_live()).all(|(name, cell)| is_whole_document(name, &cell.shares))
}

impl KeyMerge {
    /// Whether the merge has changed a cell of a document so far.
    pub(super) fn has_changed_document(&self) -> bool {
        self.of_kind(Kind::Json).next().is_some()
    }

    /// Corrects the joined cells of the document, and finds its text.
    pub(super) fn resolve_document(&mut self, resolution: Resolution) {
        // The visible key may be about to differ from a text that the root omits.
        if self.cells.find_live(Kind::Json, &[]).is_some() {
            self.include(Kind::Json, vec![Vec::new()]);
        }

        let has_paths =
            self.cells.positions(Kind::Json).len() > 1 || self.of_kind(Kind::Json).any(|(name, _)| !name.is_empty());
        if resolution == Resolution::Later && has_paths {
            // A text for each page would take quadratic time.
            self.document = Some(self.visible_text().map_or_else(|| b"null".to_vec(), Cow::into_owned));
            return;
        }

        let mut nodes = self.cells.nodes();
        nodes.extend(self.of_kind(Kind::Json).map(|(name, merged)| (name.to_vec(), merged.cell.clone())));
        let has_conflict = nodes.get(&[][..]).is_some_and(|root| root.writes().count() > 1);
        if is_whole(&nodes) && !(has_conflict && resolution == Resolution::ByPath) {
            return;
        }

        if resolution != Resolution::Later {
            let stored = |name: &[u8]| self.current(Kind::Json, name);
            for name in document::resolve(&mut nodes, &stored, self.author) {
                self.correct(Kind::Json, &name, |shares| shares.clone_from(&nodes[&name].shares));
            }
        }
        self.document = (!is_whole(&nodes)).then(|| document::render(&nodes));
    }

    fn visible_text(&self) -> Option<Cow<'_, [u8]>> {
        let visible = self.visible.as_ref().filter(|_| self.cells.visible_kind() == Some(Kind::Json))?;
        element(visible.value(), &[], 0).map(|(text, _)| text)
    }

    /// The new text of the document, unless the visible key has it.
    pub(super) fn document_difference(&self) -> Option<Difference> {
        let whole = || value_of(Kind::Json, &self.merged.get(&(Kind::Json, Vec::new()))?.cell);
        let text = self.document.clone().or_else(whole)?;

        let old = self.visible_text();
        let is_same = old.as_deref() == Some(&text[..]);
        (!is_same).then(|| Difference {
            name: Vec::new(),
            value: Some(text),
            end: NEVER,
            index: 0,
            exists: old.is_some(),
        })
    }
}
