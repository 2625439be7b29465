//! Decides which documents of an index have stored positions: all below some number.
//!
//! A new document gets positions if all earlier ones have them. So after an index has given them up, it stores none
//! until it has restored those of the earlier documents.

use quorate_keyspace::View;

use super::Index;
use super::field::Structure;
use super::text::{FieldText, Positioning, TextIndex};
use crate::content::{Selector, Values, with_content};
use crate::words::Numbering;

/// The work of finding a document, and the bytes of text in a unit of work. A unit is about a tenth of a microsecond.
const DOCUMENT_WORK: usize = 10;
pub(super) const TEXT_BYTES_PER_UNIT: usize = 4;

impl Index {
    pub(super) fn texts(&self) -> impl Iterator<Item = &TextIndex> {
        self.fields.iter().filter_map(|field| field.text())
    }

    pub(crate) fn has_positions_of(&self, document: u32) -> bool {
        document < self.positioned_end
    }

    pub(crate) fn has_any_positions(&self) -> bool {
        self.positioned_end > 0
    }

    /// Whether the next document gets positions.
    pub(super) fn positioning(&self) -> Positioning {
        if self.has_all_positions() && self.wants_positions() { Positioning::Stored } else { Positioning::Omitted }
    }

    fn has_all_positions(&self) -> bool {
        self.documents.live().max().is_none_or(|newest| self.has_positions_of(newest))
    }

    fn wants_positions(&self) -> bool {
        self.definition.stores_positions && self.texts().next().is_some()
    }

    /// The memory that only saves time. It is not part of [`Index::memory`].
    pub(crate) fn spare_bytes(&self) -> u64 {
        (self.fingerprints.bytes() + self.texts().map(TextIndex::spare_bytes).sum::<usize>()) as u64
    }

    /// The estimated memory of the positions of all documents, whether or not they are stored.
    pub(crate) fn bytes_for_positions(&self) -> u64 {
        if self.wants_positions() { self.texts().map(TextIndex::bytes_for_positions).sum() } else { 0 }
    }

    pub(crate) fn give_up_positions(&mut self) {
        self.positioned_end = 0;
        for field in &mut self.fields {
            if let Structure::Text(text) = &mut field.structure {
                text.remove_positions();
            }
        }
    }

    /// Whether [`Index::restore_positions`] has work. During a rescan, the documents may differ from their keys.
    pub(crate) fn can_restore_positions(&self) -> bool {
        !self.has_all_positions() && self.rescan.is_none() && self.wants_positions()
    }

    /// Stores the positions of more documents, with about this much work. The index must equal the view.
    pub(crate) fn restore_positions(&mut self, view: &View, most_work: usize) {
        let selectors = Selector::of_fields(&self.definition);
        let mut work = 0;
        while work < most_work && !self.has_all_positions() {
            let number = self.positioned_end;
            if self.documents.live().contains(number) {
                work += self.insert_positions(view, &selectors, number) / TEXT_BYTES_PER_UNIT;
            }
            work += DOCUMENT_WORK;
            self.positioned_end += 1;
        }
    }

    /// Returns the bytes that it has read.
    fn insert_positions(&mut self, view: &View, selectors: &[Selector], number: u32) -> usize {
        let key = self.documents.entry(number).key.clone();
        let Some(document) = view.document(&key) else { return 0 };

        with_content(&document, |content| {
            let mut numbering = Numbering::default();
            let mut bytes = 0;
            for ((field, selector), index) in self.definition.fields.iter().zip(selectors).zip(&mut self.fields) {
                if let Structure::Text(index) = &mut index.structure
                    && field.is_indexed
                    && let Ok(Values::Strings(values)) = content.values(selector, &field.kind)
                {
                    let text = FieldText { field, language: &self.language, values: &values };
                    index.insert_positions(number, &text, &mut numbering);
                    bytes += content.searched_bytes() + values.iter().map(|value| value.len()).sum::<usize>();
                }
            }
            bytes
        })
    }
}
