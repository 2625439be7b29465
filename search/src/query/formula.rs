//! The formulas of the scorers. Their statistics count only live documents, so all replicas of a shard agree.

use crate::index::Index;
use crate::index::documents::Entry;

/// The parameters of BM25: how soon repetitions of a word stop counting, and how much the length of a document counts.
/// Redis has them in single precision, which shows in the digits of a score.
const K1: f64 = 1.2_f32 as f64;
const B: f64 = 0.75;
/// `BM25STD.TANH` divides a score by this first.
const TANH_STRETCH: f64 = 4.0;

/// The formula of a score.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Scorer {
    #[default]
    Bm25,
    /// Divided by the best score.
    NormalizedBm25,
    TanhBm25,
    /// The variant that Redis calls `BM25`. It ignores the length of a document.
    LegacyBm25,
    /// Divided by the frequency of the document's most frequent word.
    TfIdf,
    /// Divided by the length of the document.
    TfIdfByLength,
    /// The sum of the frequencies, in which a union counts only its best operand.
    DisMax,
    /// The score of the index.
    Constant,
}

impl Scorer {
    pub(crate) fn named(name: &[u8]) -> Option<Self> {
        Some(match name.to_ascii_uppercase().as_slice() {
            b"BM25STD" => Self::Bm25,
            b"BM25STD.NORM" => Self::NormalizedBm25,
            b"BM25STD.TANH" => Self::TanhBm25,
            b"BM25" => Self::LegacyBm25,
            b"TFIDF" => Self::TfIdf,
            b"TFIDF.DOCNORM" => Self::TfIdfByLength,
            b"DISMAX" => Self::DisMax,
            b"DOCSCORE" => Self::Constant,
            _ => return None,
        })
    }

    /// Whether it is a variant of `BM25STD`.
    pub(super) fn is_standard(self) -> bool {
        matches!(self, Self::Bm25 | Self::NormalizedBm25 | Self::TanhBm25)
    }

    /// Whether it divides a score by the distances of the words.
    pub(super) fn counts_distances(self) -> bool {
        matches!(self, Self::LegacyBm25 | Self::TfIdf | Self::TfIdfByLength)
    }
}

/// A scorer with the statistics of an index.
#[derive(Clone, Copy)]
pub(super) struct Formula {
    pub(super) scorer: Scorer,
    documents: u64,
    average_length: f64,
    /// The `SCORE` of the index.
    factor: f64,
}

impl Formula {
    pub(super) fn new(scorer: Scorer, index: &Index) -> Self {
        Self {
            scorer,
            documents: index.documents.live().len(),
            average_length: index.documents.average_words(),
            factor: index.definition.score,
        }
    }

    /// The inverse document frequency of a term that this many documents have.
    pub(super) fn rarity(&self, containing: u64) -> f64 {
        let containing = containing.max(1);
        match self.scorer {
            Scorer::Bm25 | Scorer::NormalizedBm25 | Scorer::TanhBm25 => {
                let lacking = self.documents.saturating_sub(containing);
                f64::from(1.0 + (lacking as f32 + 0.5) / (containing as f32 + 0.5)).ln()
            }
            Scorer::LegacyBm25 | Scorer::TfIdf | Scorer::TfIdfByLength => {
                (1 + (self.documents + 1) / containing).ilog2().into()
            }
            Scorer::DisMax | Scorer::Constant => 1.0,
        }
    }

    /// What a term adds to the sum of a document of this length. Its `importance` is its weight times its rarity.
    #[inline]
    pub(super) fn of_term(&self, importance: f64, frequency: f64, length: f64) -> f64 {
        match self.scorer {
            Scorer::Bm25 | Scorer::NormalizedBm25 | Scorer::TanhBm25 => {
                // Without any text, all documents have the average length.
                let of_length = if self.average_length > 0.0 { B * length / self.average_length } else { B };
                importance * frequency * (K1 + 1.0) / (frequency + K1 * (1.0 - B + of_length))
            }
            Scorer::LegacyBm25 => importance * frequency / (frequency + K1 * (1.0 + self.average_length) / 2.0),
            Scorer::TfIdf | Scorer::TfIdfByLength | Scorer::DisMax | Scorer::Constant => importance * frequency,
        }
    }

    /// The score of a document from the sum of its terms.
    #[inline]
    pub(super) fn of_document(&self, sum: f64, entry: &Entry) -> f64 {
        let divided_by = |norm: u32| if norm == 0 { 0.0 } else { self.factor * sum / f64::from(norm) };
        match self.scorer {
            Scorer::TfIdf => divided_by(entry.top_frequency),
            Scorer::TfIdfByLength => divided_by(entry.words),
            _ => self.of_sum(sum),
        }
    }

    /// The score from a sum, for the scorers that need nothing else of the document.
    #[inline]
    pub(super) fn of_sum(&self, sum: f64) -> f64 {
        match self.scorer {
            Scorer::DisMax => sum,
            Scorer::TanhBm25 => (self.factor * sum / TANH_STRETCH).tanh(),
            _ => self.factor * sum,
        }
    }
}
