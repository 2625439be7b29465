//! Scores the matches of a query by its words. The statistics count only live documents, so all replicas of a shard
//! agree.

use std::collections::BTreeMap;

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::FieldKind;
use roaring::RoaringBitmap;

use super::expansion::{self, Occurrences};
use super::matching::Matcher;
use super::tree::Node;

/// The memory of a document's score in a map.
const SCORE_BYTES: usize = 24;
/// The parameters of BM25: how soon repetitions of a word stop counting, and how much the length of a document counts.
const K1: f64 = 1.2;
const B: f64 = 0.75;
/// `BM25STD.TANH` divides a score by this first.
const TANH_STRETCH: f64 = 4.0;

/// The scores of documents. A document without any of the query's words has none.
pub(crate) type Scores = BTreeMap<u32, f64>;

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
}

/// Whether any words of a node can add to a score.
fn has_words(node: &Node) -> bool {
    match node {
        Node::Word(..) => true,
        Node::And(children, _) | Node::Or(children) => children.iter().any(has_words),
        Node::Optional(child) | Node::Weighted(_, child) => has_words(child),
        _ => false,
    }
}

impl Matcher<'_> {
    /// The scores of `documents` that match a node. `None` if all have the score of the index.
    pub(crate) fn scores(
        &self,
        node: &Node,
        scorer: Scorer,
        documents: &RoaringBitmap,
    ) -> Result<Option<Scores>, CmdError> {
        if scorer == Scorer::Constant || !has_words(node) {
            return Ok(None);
        }

        // The sums, the scores of one operand, and the frequencies of one word.
        self.budget.reserve(3 * documents.len() as usize * SCORE_BYTES)?;
        let mut scores = self.scores_of(node, scorer, documents)?;
        for (number, score) in &mut scores {
            let entry = self.index.documents.entry(*number);
            let weighted = *score * self.index.definition.score;
            *score = match scorer {
                Scorer::TfIdf => weighted / f64::from(entry.top_frequency.max(1)),
                Scorer::TfIdfByLength => weighted / f64::from(entry.words.max(1)),
                Scorer::TanhBm25 => (weighted / TANH_STRETCH).tanh(),
                Scorer::DisMax => *score,
                _ => weighted,
            };
        }
        Ok(Some(scores))
    }

    /// All `documents` must match the node.
    fn scores_of(&self, node: &Node, scorer: Scorer, documents: &RoaringBitmap) -> Result<Scores, CmdError> {
        let of_matches = |child: &Node| self.scores_of(child, scorer, &self.matches(child, documents)?);
        let mut scores = Scores::new();

        match node {
            Node::And(children, _) => {
                for child in children {
                    self.combine(&mut scores, self.scores_of(child, scorer, documents)?, sum)?;
                }
            }
            Node::Or(children) => {
                for child in children.iter().filter(|child| has_words(child)) {
                    self.combine(&mut scores, of_matches(child)?, of_union(scorer))?;
                }
            }
            Node::Optional(child) => scores = of_matches(child)?,
            Node::Weighted(weight, child) => {
                scores = self.scores_of(child, scorer, documents)?;
                scores.values_mut().for_each(|score| *score *= weight);
            }
            Node::Word(fields, pattern) => {
                let mut words = expansion::words(self.index, fields, pattern, self.budget)?;
                words.sort_by(|one, other| one.term.cmp(&other.term));
                for term in words.chunk_by(|one, other| one.term == other.term) {
                    self.combine(&mut scores, self.scores_of_term(term, scorer, documents)?, of_union(scorer))?;
                }
            }
            _ => {}
        }
        Ok(scores)
    }

    fn combine(&self, scores: &mut Scores, more: Scores, how: fn(f64, f64) -> f64) -> Result<(), CmdError> {
        self.budget.spend(more.len())?;
        if scores.is_empty() {
            *scores = more;
            return Ok(());
        }

        for (number, score) in more {
            scores.entry(number).and_modify(|present| *present = how(*present, score)).or_insert(score);
        }
        Ok(())
    }

    fn scores_of_term(
        &self,
        term: &[Occurrences<'_>],
        scorer: Scorer,
        documents: &RoaringBitmap,
    ) -> Result<Scores, CmdError> {
        let all = &self.index.documents;
        let mut with_term = RoaringBitmap::new();
        let mut frequencies = Scores::new();
        for Occurrences { field, postings, .. } in term {
            let FieldKind::Text { weight, .. } = self.index.definition.fields[*field].kind else { continue };
            self.budget.spend(postings.len())?;
            with_term.extend(postings.iter().map(|(number, _)| number));
            for (number, frequency) in postings.iter().filter(|(number, _)| documents.contains(*number)) {
                *frequencies.entry(number).or_default() += weight * f64::from(frequency);
            }
        }

        let total = all.live().len() as f64;
        let containing = with_term.intersection_len(all.live()).max(1) as f64;
        let classic_idf = (1.0 + total / containing).log2().floor();
        let bm25_idf = (1.0 + (total - containing + 0.5) / (containing + 0.5)).ln();

        for (number, value) in &mut frequencies {
            let frequency = *value;
            let relative_length = f64::from(all.entry(*number).words) / all.average_words();
            *value = match scorer {
                Scorer::Bm25 | Scorer::NormalizedBm25 | Scorer::TanhBm25 => {
                    bm25_idf * frequency * (K1 + 1.0) / (frequency + K1 * (1.0 - B + B * relative_length))
                }
                Scorer::LegacyBm25 => classic_idf * frequency / (frequency + K1 * (1.0 + all.average_words()) / 2.0),
                Scorer::TfIdf | Scorer::TfIdfByLength => classic_idf * frequency,
                Scorer::DisMax | Scorer::Constant => frequency,
            };
        }
        Ok(frequencies)
    }
}

fn sum(one: f64, other: f64) -> f64 {
    one + other
}

/// How a scorer combines the scores of alternatives.
fn of_union(scorer: Scorer) -> fn(f64, f64) -> f64 {
    if scorer == Scorer::DisMax { f64::max } else { sum }
}
