//! Limits what one document can add to an index.
//!
//! Invariant: the limit depends only on the document and the schema, so all replicas leave out the same documents.

use std::borrow::Cow;
use std::collections::BTreeSet;

use quorate_keyspace::schema::{Field, FieldKind};

use super::tags;
use crate::content::{Failure, Values};
use crate::words::{self, Language};

/// The most that one document can take in an index, by the estimates below.
const MAX_DOCUMENT_BYTES: usize = 64 << 20;
/// A word or a tag that no other document has, with its stem, but without their texts.
const TERM_BYTES: usize = 200;
/// A number or a place, and a vector without its elements and links.
const VALUE_BYTES: usize = 48;

const TOO_LARGE: Failure = "with it, the document would take more than 64 MB in the index";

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

    /// Counts the values of a field, without their words and tags.
    pub(super) fn admit_values(&mut self, field: &Field, values: &Values<'_>) -> Result<(), Failure> {
        self.take(size_of_values(&field.kind, values))
    }

    /// Whether the words and tags of all fields fit even if each byte begins one. Then they need not be counted.
    pub(super) fn surely_fits(&self, all_values: &[Values<'_>]) -> bool {
        let most_terms = |values: &Values<'_>| match values {
            Values::Strings(strings) => strings.iter().map(|string| 1 + string.len()).sum(),
            _ => 0,
        };
        all_values.iter().map(most_terms).sum::<usize>() <= self.0 / TERM_BYTES
    }

    /// Counts the tags or the distinct words of a field.
    pub(super) fn admit_terms(
        &mut self,
        field: &Field,
        language: &Language,
        values: &Values<'_>,
    ) -> Result<(), Failure> {
        match (values, &field.kind) {
            (Values::Strings(strings), FieldKind::Text { .. }) if field.is_indexed => {
                self.admit_words(field, language, strings)
            }
            (Values::Strings(strings), FieldKind::Tag { .. }) if field.is_indexed => {
                tags::of_values(strings, field).try_for_each(|_| self.take(TERM_BYTES))
            }
            _ => Ok(()),
        }
    }

    fn admit_words(&mut self, field: &Field, language: &Language, strings: &[Cow<'_, [u8]>]) -> Result<(), Failure> {
        let mut distinct = BTreeSet::new();
        for word in strings.iter().flat_map(|string| words::of_value(string, field)) {
            if !word.is_empty() && !language.is_stopword(&word) && distinct.insert(word) {
                self.take(TERM_BYTES)?;
            }
        }
        Ok(())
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
