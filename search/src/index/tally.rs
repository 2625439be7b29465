//! Counts the words of one document for its scores, over all its text fields.

use crate::words::Numbering;

/// How much one occurrence counts in a field with some `WEIGHT`. As in Redis, that is a whole number, and at least 1.
#[derive(Clone, Copy)]
pub(crate) struct FieldWeight {
    pub(crate) of_word: u32,
    /// For the stem of the word.
    pub(crate) of_stem: u32,
}

impl FieldWeight {
    pub(crate) fn new(weight: f64) -> Self {
        const STEM_PARTS: u32 = 5;

        let whole = weight as u32;
        Self { of_word: whole.max(1), of_stem: (whole / STEM_PARTS).max(1) }
    }
}

/// Identifies a word or a stem across fields, each of which has its own numbers for words.
pub(super) type Digest = u32;

/// What is known of the words of the document that is being indexed.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) numbering: Numbering,
    /// The weighted number of words.
    pub(super) length: u32,
    /// Weighted frequencies of words and stems. A digest can occur several times.
    pub(super) frequencies: Vec<(Digest, u32)>,
}

impl Tally {
    /// The weighted frequency of the most frequent word or stem.
    pub(super) fn top_frequency(mut self) -> u32 {
        self.frequencies.sort_unstable_by_key(|(digest, _)| *digest);

        let terms = self.frequencies.chunk_by(|one, other| one.0 == other.0);
        let sums = terms.map(|term| term.iter().map(|(_, frequency)| *frequency).fold(0, u32::saturating_add));
        sums.max().unwrap_or(0)
    }
}
