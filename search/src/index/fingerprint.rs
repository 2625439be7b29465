//! Recognizes a new version of a document in which at most single numbers of the schema have changed.
//!
//! Most writes change a counter, a price, or a field that is not indexed. Such a version keeps the number of its
//! document, so it costs no work on words, tags and vectors, and leaves nothing to compact.

use std::hash::{BuildHasher, Hash, Hasher, RandomState};

use crate::content::Values;
use crate::growth;
use crate::renumbering::Renumbering;

/// In place of the fingerprint of a document that has to be indexed in full.
const UNKNOWN: u64 = 0;

/// A hash of all values of each document, except its single numbers.
#[derive(Clone, Default)]
pub(super) struct Fingerprints {
    /// The key is secret, so no client can choose two versions that collide.
    key: RandomState,
    column: Vec<u64>,
}

impl Fingerprints {
    pub(super) fn compute(&self, all_values: &[Values<'_>]) -> u64 {
        let mut hasher = self.key.build_hasher();
        for values in all_values {
            std::mem::discriminant(values).hash(&mut hasher);
            match values {
                Values::Missing => {}
                Values::Strings(strings) => strings.hash(&mut hasher),
                Values::Numbers(numbers) => {
                    hasher.write_usize(numbers.len());
                    if numbers.len() > 1 {
                        numbers.iter().for_each(|number| hasher.write_u64(number.to_bits()));
                    }
                }
                Values::Places(places) => {
                    hasher.write_usize(places.len());
                    let coordinates = places.iter().flat_map(|place| [place.longitude, place.latitude]);
                    coordinates.for_each(|coordinate| hasher.write_u64(coordinate.to_bits()));
                }
                Values::Vectors(vectors) => {
                    hasher.write_usize(vectors.len());
                    for vector in vectors {
                        vector.iter().map(|element| element.to_bits()).collect::<Vec<u32>>().hash(&mut hasher);
                    }
                }
            }
        }
        hasher.finish()
    }

    pub(super) fn is_that_of(&self, document: u32, fingerprint: u64) -> bool {
        fingerprint != UNKNOWN && self.column.get(document as usize) == Some(&fingerprint)
    }

    /// Records that of the newest document.
    pub(super) fn push(&mut self, document: u32, fingerprint: u64) {
        growth::push_at(&mut self.column, document, fingerprint, UNKNOWN);
    }

    /// Makes the next version of each document be indexed in full.
    pub(super) fn forget(&mut self) {
        self.column = Vec::new();
    }

    pub(super) fn compact(&mut self, renumbering: &Renumbering) {
        renumbering.apply_to_column(&mut self.column);
    }

    pub(super) fn bytes(&self) -> usize {
        self.column.capacity() * size_of::<u64>()
    }
}
