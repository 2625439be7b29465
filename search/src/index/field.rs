//! All that an index keeps for one field of its schema.

use std::borrow::Cow;

use quorate_keyspace::schema::{Field, FieldKind, Source};
use roaring::RoaringBitmap;

use super::numbers::{NumberIndex, PlaceIndex};
use super::tags::{self, TagIndex};
use super::tally::Tally;
use super::text::{FieldText, Positioning, TextIndex};
use crate::content::Values;
use crate::growth;
use crate::renumbering::Renumbering;
use crate::vector::VectorIndex;
use crate::words::{Language, lower_case};

/// The structure that finds the documents with a value.
#[derive(Clone)]
pub(crate) enum Structure {
    Text(TextIndex),
    Tags(TagIndex),
    Numbers(NumberIndex),
    Places(PlaceIndex),
    Vectors(Box<VectorIndex>),
}

#[derive(Clone)]
pub(crate) struct FieldIndex {
    pub(crate) structure: Structure,
    /// With `INDEXMISSING`: the documents that lack the field.
    pub(crate) missing: RoaringBitmap,
    /// For a `SORTABLE` text or tag: the [`sort_text`] of each document.
    sort_texts: Vec<Option<Box<[u8]>>>,
    sort_text_bytes: usize,
}

/// The text by which a value of this field is sorted.
pub(crate) fn sort_text(field: &Field, source: Source, value: &[u8]) -> Vec<u8> {
    let is_case_sensitive = matches!(field.kind, FieldKind::Tag { is_case_sensitive: true, .. });
    // As in Redis, `UNF` is implied for JSON.
    let ignores_case = field.is_sortable && source == Source::Hash && !field.sorts_by_case && !is_case_sensitive;
    if ignores_case { lower_case(value) } else { value.to_vec() }
}

/// A document that is being added to the fields of an index.
pub(super) struct Insertion<'a> {
    pub(super) document: u32,
    /// The number of the version that it replaces.
    pub(super) former: Option<u32>,
    pub(super) source: Source,
    pub(super) language: &'a Language,
    pub(super) positioning: Positioning,
    pub(super) tally: Tally,
}

impl FieldIndex {
    pub(super) fn new(field: &Field) -> Self {
        let structure = match field.kind {
            FieldKind::Text { .. } => Structure::Text(TextIndex::default()),
            FieldKind::Tag { .. } => Structure::Tags(TagIndex::default()),
            FieldKind::Numeric => Structure::Numbers(NumberIndex::default()),
            FieldKind::Geo => Structure::Places(PlaceIndex::default()),
            FieldKind::Vector(spec) => Structure::Vectors(Box::new(VectorIndex::new(spec))),
        };
        Self { structure, missing: RoaringBitmap::new(), sort_texts: Vec::new(), sort_text_bytes: 0 }
    }

    pub(crate) fn sort_text_of(&self, document: u32) -> Option<&[u8]> {
        self.sort_texts.get(document as usize)?.as_deref()
    }

    /// Adds the values of a document. Returns what they add to its weight. The memory of vectors is known without an
    /// estimate.
    pub(super) fn insert(&mut self, field: &Field, values: &Values<'_>, insertion: &mut Insertion<'_>) -> usize {
        let Insertion { document, former, .. } = *insertion;
        match (&mut self.structure, values) {
            (Structure::Vectors(index), Values::Vectors(vectors)) => {
                index.insert(document, vectors, former);
                0
            }
            (Structure::Numbers(index), Values::Numbers(numbers)) => {
                index.insert(document, numbers);
                numbers.len()
            }
            (Structure::Places(index), Values::Places(places)) => {
                index.insert(document, places);
                places.len()
            }
            (_, Values::Strings(strings)) => {
                if let Some(first) = strings.first().filter(|_| field.is_sortable) {
                    self.sort_text_bytes += first.len();
                    let text = sort_text(field, insertion.source, first);
                    growth::push_at(&mut self.sort_texts, document, Some(text.into()), None);
                }
                if field.is_indexed { self.insert_terms(field, strings, insertion) } else { 0 }
            }
            _ => {
                former.inspect(|former| self.remove(*former));
                self.missing.extend(field.indexes_missing.then_some(document));
                0
            }
        }
    }

    /// Returns the number of tags or distinct words.
    fn insert_terms(&mut self, field: &Field, values: &[Cow<'_, [u8]>], insertion: &mut Insertion<'_>) -> usize {
        match &mut self.structure {
            Structure::Tags(index) => {
                let mut count = 0;
                for tag in tags::of_values(values, field) {
                    index.insert(insertion.document, &tag);
                    count += 1;
                }
                count
            }
            Structure::Text(index) => {
                let text = FieldText { field, language: insertion.language, values };
                index.insert(insertion.document, &text, insertion.positioning, &mut insertion.tally)
            }
            _ => 0,
        }
    }

    /// Only vectors are removed at once. The other structures keep a dead document until the next compaction.
    pub(super) fn remove(&mut self, document: u32) {
        if let Structure::Vectors(index) = &mut self.structure {
            index.remove(document);
        }
    }

    pub(crate) fn text(&self) -> Option<&TextIndex> {
        if let Structure::Text(index) = &self.structure { Some(index) } else { None }
    }

    pub(crate) fn vectors(&self) -> Option<&VectorIndex> {
        if let Structure::Vectors(index) = &self.structure { Some(index) } else { None }
    }

    pub(crate) fn vectors_mut(&mut self) -> Option<&mut VectorIndex> {
        if let Structure::Vectors(index) = &mut self.structure { Some(index) } else { None }
    }

    pub(super) fn compact(&mut self, renumbering: &Renumbering) {
        match &mut self.structure {
            Structure::Text(index) => index.compact(renumbering),
            Structure::Tags(index) => index.compact(renumbering),
            Structure::Numbers(index) => index.compact(renumbering),
            Structure::Places(index) => index.compact(renumbering),
            Structure::Vectors(index) => index.renumber_documents(renumbering),
        }

        renumbering.apply_to_set(&mut self.missing);
        renumbering.apply_to_column(&mut self.sort_texts);
        self.sort_text_bytes = self.sort_texts.iter().flatten().map(|text| text.len()).sum();
    }

    /// Its estimated memory, without that of vectors.
    pub(super) fn bytes(&self) -> usize {
        /// An element of `sort_texts`, and what its allocation takes besides the text.
        const SORT_TEXT_BYTES: usize = 24;

        let of_structure = match &self.structure {
            Structure::Text(index) => index.bytes(),
            Structure::Tags(index) => index.bytes(),
            Structure::Numbers(index) => index.bytes(),
            Structure::Places(index) => index.bytes(),
            Structure::Vectors(_) => 0,
        };
        size_of::<Self>() + of_structure + self.sort_texts.capacity() * SORT_TEXT_BYTES + self.sort_text_bytes
    }
}
