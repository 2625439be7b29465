//! Splits a document's strings into the words and tags to index, and limits what one document can add to an index.
//!
//! Invariant: the limit depends only on the document and the schema, so all replicas leave out the same documents.

use std::borrow::Cow;
use std::collections::BTreeMap;

use quorate_keyspace::schema::{Field, FieldKind};

use crate::content::{Failure, Values};
use crate::words::{Language, lower_case};

/// The most that one document can take in an index, by the estimates below.
const MAX_DOCUMENT_BYTES: usize = 64 << 20;
/// A word or a tag that no other document has, with its stem, but without their texts.
const TERM_BYTES: usize = 200;
/// A number or a place, and a vector without its elements and links.
const VALUE_BYTES: usize = 48;

const TOO_LARGE: Failure = "with it, the document would take more than 64 MB in the index";

/// The words of a field with their frequencies, or its tags.
pub(super) type Terms = Vec<(Vec<u8>, u32)>;

/// What the fields of one document may still take.
pub(super) struct Allowance(usize);

impl Allowance {
    pub(super) fn of_document() -> Self {
        Self(MAX_DOCUMENT_BYTES)
    }

    fn take(&mut self, bytes: usize) -> Result<(), Failure> {
        self.0 = self.0.checked_sub(bytes).ok_or(TOO_LARGE)?;
        Ok(())
    }

    /// Counts the values of a field, and returns its terms. Only an indexed text or tag field has any.
    pub(super) fn admit(&mut self, field: &Field, language: &Language, values: &Values<'_>) -> Result<Terms, Failure> {
        self.take(size_of_values(&field.kind, values))?;

        match (values, &field.kind) {
            (Values::Strings(strings), FieldKind::Text { .. }) if field.is_indexed => {
                self.words(field, language, strings)
            }
            (Values::Strings(strings), FieldKind::Tag { separator, is_case_sensitive }) if field.is_indexed => {
                let tags = strings.iter().flat_map(|string| split_tags(string, *separator));
                let kept = tags.filter(|tag| !tag.is_empty() || field.indexes_empty);
                let normalized = kept.map(|tag| if *is_case_sensitive { tag.to_vec() } else { lower_case(tag) });
                normalized.map(|tag| self.take(TERM_BYTES).map(|()| (tag, 1))).collect()
            }
            _ => Ok(Terms::new()),
        }
    }

    fn words(&mut self, field: &Field, language: &Language, strings: &[Cow<'_, [u8]>]) -> Result<Terms, Failure> {
        let mut frequencies: BTreeMap<Vec<u8>, u32> = BTreeMap::new();
        for word in strings.iter().flat_map(|string| language.words(string)) {
            let frequency = frequencies.entry(word).or_default();
            if *frequency == 0 {
                self.take(TERM_BYTES)?;
            }
            *frequency += 1;
        }

        if field.indexes_empty && strings.iter().any(|string| string.is_empty()) {
            frequencies.insert(Vec::new(), 1);
        }
        Ok(frequencies.into_iter().collect())
    }
}

/// The memory of values in an index, without that of their terms.
fn size_of_values(kind: &FieldKind, values: &Values<'_>) -> usize {
    match (values, kind) {
        (Values::Strings(strings), _) => strings.iter().map(|string| string.len()).sum(),
        (Values::Numbers(numbers), _) => numbers.len() * VALUE_BYTES,
        (Values::Places(places), _) => places.len() * VALUE_BYTES,
        (Values::Vectors(vectors), FieldKind::Vector(spec)) => {
            let links = spec.graph.map_or(0, |graph| 2 * graph.links);
            vectors.len() * (VALUE_BYTES + spec.dimensions * size_of::<f32>() + links * size_of::<u32>())
        }
        (Values::Missing | Values::Vectors(_), _) => 0,
    }
}

/// The tags in one string of a document.
fn split_tags(text: &[u8], separator: Option<u8>) -> impl Iterator<Item = &[u8]> {
    let parts = text.split(move |byte| Some(*byte) == separator);
    parts.map(move |part| if separator.is_some() { part.trim_ascii() } else { part })
}
