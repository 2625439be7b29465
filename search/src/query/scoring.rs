//! Scores the matches of a query: each word and each tag that a document has adds to its sum.

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::FieldKind;
use roaring::RoaringBitmap;

use super::expansion::{self, Occurrences};
use super::formula::Formula;
pub(crate) use super::formula::Scorer;
use super::matching::Matcher;
use super::pattern::Pattern;
use super::tree::{Node, Query};
use crate::budget::Peak;
use crate::index::Index;
use crate::index::field::Structure;
use crate::index::tags::Tagged;
use crate::index::tally::FieldWeight;

/// Nested weights stop growing here, so that no score is infinite.
const MAX_TOTAL_WEIGHT: f64 = 1e100;

/// The scores of the matches of a query.
pub(crate) struct Scores {
    kind: Kind,
    /// `BM25STD.NORM` divides by the best score, and the other scorers by 1.
    divisor: f64,
}

enum Kind {
    Equal(f64),
    /// All documents have the same terms once, of this importance in all. So a plain filter needs no memory for scores.
    ByLength(Formula, f64),
    Listed(List),
}

impl Scores {
    /// The score of a match.
    #[inline]
    pub(crate) fn of(&self, index: &Index, number: u32) -> f64 {
        let score = match &self.kind {
            Kind::Equal(score) => *score,
            Kind::ByLength(formula, importance) => {
                formula.of_sum(formula.of_term(*importance, 1.0, index.documents.entry(number).words.into()))
            }
            Kind::Listed(list) => list.numbers.binary_search(&number).map_or(0.0, |at| list.values[at]),
        };
        score / self.divisor
    }
}

/// A value for each of some documents.
struct List {
    /// In ascending order.
    numbers: Vec<u32>,
    values: Vec<f64>,
}

impl List {
    const DOCUMENT_BYTES: usize = size_of::<u32>() + size_of::<f64>();

    fn of_zeros(documents: &RoaringBitmap) -> Self {
        Self { numbers: documents.iter().collect(), values: vec![0.0; documents.len() as usize] }
    }

    fn iter(&self) -> impl Iterator<Item = (u32, f64)> {
        self.numbers.iter().copied().zip(self.values.iter().copied())
    }

    /// Combines its values with those of some of its documents, which come in ascending order.
    fn combine(&mut self, more: impl Iterator<Item = (u32, f64)>, how: impl Fn(f64, f64) -> f64) {
        let mut at = 0;
        for (number, value) in more {
            // The numbers are distinct, so the document is at most as many places away as its number is higher.
            let most_steps = (number - self.numbers[at]) as usize;
            let candidates = &self.numbers[at..self.numbers.len().min(at + most_steps)];
            at += candidates.partition_point(|own| *own < number);
            self.values[at] = how(self.values[at], value);
        }
    }

    fn add(&mut self, more: impl Iterator<Item = (u32, f64)>) {
        self.combine(more, |sum, value| sum + value);
    }
}

impl Matcher<'_> {
    /// The scores of the `documents`, which match the query.
    pub(crate) fn scores(&self, query: &Query, scorer: Scorer, documents: &RoaringBitmap) -> Result<Scores, CmdError> {
        let mut scores = Scores { kind: self.kind_of_scores(query, scorer, documents)?, divisor: 1.0 };
        if scorer == Scorer::NormalizedBm25 {
            self.budget.spend(documents.len() as usize)?;
            let all = documents.iter().map(|number| scores.of(self.index, number));
            scores.divisor = all.fold(f64::MIN_POSITIVE, f64::max);
        }
        Ok(scores)
    }

    fn kind_of_scores(&self, query: &Query, scorer: Scorer, documents: &RoaringBitmap) -> Result<Kind, CmdError> {
        if scorer == Scorer::Constant {
            return Ok(Kind::Equal(self.index.definition.score));
        }
        if query.nearest.is_some() && matches!(query.filter, Node::All) {
            return Ok(Kind::Equal(0.0));
        }

        let formula = Formula::new(scorer, self.index);
        let mut summer = Summer { matcher: self, formula, held_bytes: 0, memory: Peak::new(self.budget) };
        if scorer.is_standard()
            && let Some(importance) = summer.common_importance(&query.filter)?
        {
            // The lengths of the documents would disturb the order of a KNN, which is by distance among equal scores.
            let has_lengths = query.nearest.is_none();
            return Ok(if has_lengths {
                Kind::ByLength(formula, importance)
            } else {
                Kind::Equal(formula.of_sum(importance))
            });
        }

        let mut list = summer.new_list(documents)?;
        summer.add(&query.filter, 1.0, Candidates::Matching(documents), &mut list)?;
        for (number, value) in list.numbers.iter().zip(&mut list.values) {
            *value = formula.of_document(*value, self.index.documents.entry(*number));
        }
        if scorer.counts_distances() {
            self.divide_by_distances(&query.filter, documents, &mut list.values)?;
        }
        Ok(Kind::Listed(list))
    }
}

/// The documents to which a node may add.
#[derive(Clone, Copy)]
enum Candidates<'a> {
    /// All of them match it.
    Matching(&'a RoaringBitmap),
    Unchecked(&'a RoaringBitmap),
}

/// The occurrences of a term in one field of a document.
struct Hit {
    number: u32,
    frequency: u32,
    /// Whether the query searches that field.
    is_searched: bool,
}

/// Adds up the terms of a query.
struct Summer<'a> {
    matcher: &'a Matcher<'a>,
    formula: Formula,
    /// The memory of the lists that exist.
    held_bytes: usize,
    memory: Peak<'a>,
}

/// The weight of a child inside a `weight`. As in Redis, that of several tags counts for each tag, and again for their
/// union.
fn inner_weight(outer: f64, weight: f64, child: &Node) -> f64 {
    let has_several_tags = matches!(child, Node::Tags(_, patterns) if patterns.len() > 1);
    let own = if has_several_tags { weight * weight } else { weight };
    (outer * own).min(MAX_TOTAL_WEIGHT)
}

impl<'a> Summer<'a> {
    fn new_list(&mut self, documents: &RoaringBitmap) -> Result<List, CmdError> {
        self.held_bytes += documents.len() as usize * List::DOCUMENT_BYTES;
        self.memory.note(self.held_bytes)?;
        self.matcher.budget.spend(documents.len() as usize)?;
        Ok(List::of_zeros(documents))
    }

    fn free_list(&mut self, list: List) {
        self.held_bytes -= list.numbers.len() * List::DOCUMENT_BYTES;
    }

    /// For `BM25STD`: the summed importance of a node's terms, if each of its matches has all of them once.
    fn common_importance(&self, node: &Node) -> Result<Option<f64>, CmdError> {
        let of_all = |children: &[Node]| -> Result<Option<f64>, CmdError> {
            children.iter().map(|child| self.common_importance(child)).sum()
        };

        Ok(match node {
            Node::All => Some(1.0),
            Node::And(children, _) => of_all(children)?,
            Node::Or(children) => of_all(children)?.filter(|importance| *importance == 0.0),
            Node::Optional(child) => self.common_importance(child)?.filter(|importance| *importance == 0.0),
            Node::InFields(_, child) => self.common_importance(child)?,
            Node::Weighted(weight, _) if *weight == 0.0 => Some(0.0),
            Node::Weighted(weight, child) => {
                self.common_importance(child)?.map(|own| inner_weight(own, *weight, child))
            }
            Node::Tags(field, patterns) if let [pattern @ Pattern::Exact(_)] = &patterns[..] => {
                Some(self.tags(*field, pattern)?.into_iter().next().map_or(0.0, |tagged| self.rarity_of_tag(tagged)))
            }
            Node::Word(..) | Node::Stemmed(_) | Node::Phrase(_) | Node::Tags(..) => None,
            Node::Nothing
            | Node::Not(_)
            | Node::Numbers(..)
            | Node::Places(..)
            | Node::Missing(_)
            | Node::Vectors(_) => Some(0.0),
        })
    }

    /// Adds the terms of a node to the sums of the candidates that match it.
    fn add(&mut self, node: &Node, weight: f64, candidates: Candidates<'_>, sums: &mut List) -> Result<(), CmdError> {
        let (Candidates::Matching(documents) | Candidates::Unchecked(documents)) = candidates;
        let scorer = self.formula.scorer;

        match node {
            Node::Nothing | Node::Not(_) | Node::Missing(_) | Node::Vectors(_) => Ok(()),
            Node::Numbers(..) | Node::Places(..) if scorer.is_standard() => Ok(()),
            Node::InFields(_, child) => self.add(child, weight, candidates, sums),
            Node::Weighted(own, child) => self.add(child, inner_weight(weight, *own, child), candidates, sums),
            Node::Optional(child) => self.add(child, weight, Candidates::Unchecked(documents), sums),
            Node::Or(children) | Node::Stemmed(children) if scorer == Scorer::DisMax => {
                self.add_best(children, weight, documents, sums)
            }
            Node::Or(children) | Node::Stemmed(children) => {
                children.iter().try_for_each(|child| self.add(child, weight, Candidates::Unchecked(documents), sums))
            }
            Node::Word(fields, pattern) => self.add_words(fields, pattern, weight, documents, sums),
            Node::Tags(field, patterns) if scorer != Scorer::DisMax => {
                patterns.iter().try_for_each(|pattern| self.add_tags(*field, pattern, weight, documents, sums))
            }
            _ if matches!(candidates, Candidates::Unchecked(_)) => {
                let matching = self.matcher.matches(node, documents)?;
                self.add(node, weight, Candidates::Matching(&matching), sums)
            }
            Node::And(children, _) | Node::Phrase(children) => {
                children.iter().try_for_each(|child| self.add(child, weight, candidates, sums))
            }
            Node::All | Node::Numbers(..) | Node::Places(..) | Node::Tags(..) => self.add_once(weight, documents, sums),
        }
    }

    /// Adds only the best operand of a union.
    fn add_best(
        &mut self,
        children: &[Node],
        weight: f64,
        documents: &RoaringBitmap,
        sums: &mut List,
    ) -> Result<(), CmdError> {
        let mut best = self.new_list(documents)?;
        for child in children {
            let matching = self.matcher.matches(child, documents)?;
            let mut own = self.new_list(&matching)?;
            self.add(child, weight, Candidates::Matching(&matching), &mut own)?;
            best.combine(own.iter(), f64::max);
            self.free_list(own);
        }

        sums.add(best.iter());
        self.free_list(best);
        Ok(())
    }

    fn term_in(&self, number: u32, importance: f64, frequency: f64) -> (u32, f64) {
        let length = self.matcher.index.documents.entry(number).words;
        (number, self.formula.of_term(importance, frequency, length.into()))
    }

    /// Adds a term that each of the documents has once.
    fn add_once(&self, importance: f64, documents: &RoaringBitmap, sums: &mut List) -> Result<(), CmdError> {
        self.matcher.budget.spend(documents.len() as usize)?;
        sums.add(documents.iter().map(|number| self.term_in(number, importance, 1.0)));
        Ok(())
    }

    fn tags(&self, field: usize, pattern: &Pattern) -> Result<Vec<&'a Tagged>, CmdError> {
        let Structure::Tags(index) = &self.matcher.index.fields[field].structure else { return Ok(Vec::new()) };
        let entries = expansion::entries(index.tags(), pattern, self.matcher.budget)?;
        Ok(entries.into_iter().map(|(_, tagged)| tagged).collect())
    }

    fn rarity_of_tag(&self, tagged: &Tagged) -> f64 {
        self.formula.rarity(tagged.count_in(self.matcher.index.documents.live()))
    }

    /// As in Redis, a pattern counts only the first of its tags that a document has.
    fn add_tags(
        &self,
        field: usize,
        pattern: &Pattern,
        weight: f64,
        documents: &RoaringBitmap,
        sums: &mut List,
    ) -> Result<(), CmdError> {
        let mut counted = RoaringBitmap::new();
        for tagged in self.tags(field, pattern)? {
            self.matcher.budget.spend_on_bytes(tagged.len())?;
            let mut found = RoaringBitmap::new();
            tagged.add_to(&mut found, documents);
            found -= &counted;

            self.add_once(weight * self.rarity_of_tag(tagged), &found, sums)?;
            counted.extend(found);
        }
        Ok(())
    }

    /// As in Redis, a pattern counts only the first of its words that a document has.
    fn add_words(
        &mut self,
        fields: &[usize],
        pattern: &Pattern,
        weight: f64,
        documents: &RoaringBitmap,
        sums: &mut List,
    ) -> Result<(), CmdError> {
        let words = expansion::terms(self.matcher.index, fields, pattern, self.matcher.budget)?;
        let mut counted = RoaringBitmap::new();

        let mut terms = words.chunk_by(|one, other| one.term == other.term).peekable();
        while let Some(term) = terms.next() {
            let hits =
                self.hits(term, fields, pattern, |number| documents.contains(number) && !counted.contains(number))?;
            if hits.is_empty() {
                continue;
            }

            let by_document = hits.chunk_by(|one, other| one.number == other.number);
            let matching = by_document.filter(|hits| hits.iter().any(|hit| hit.is_searched));
            if terms.peek().is_some() {
                counted.extend(matching.clone().map(|hits| hits[0].number));
            }

            let importance = weight * self.formula.rarity(self.count_documents(term));
            let frequency = |hits: &[Hit]| hits.iter().map(|hit| f64::from(hit.frequency)).sum();
            sums.add(matching.map(|hits| self.term_in(hits[0].number, importance, frequency(hits))));
        }
        Ok(())
    }

    /// The weighted frequencies of a term in some documents, in their order.
    fn hits(
        &mut self,
        term: &[Occurrences<'_>],
        searched: &[usize],
        pattern: &Pattern,
        is_wanted: impl Fn(u32) -> bool,
    ) -> Result<Vec<Hit>, CmdError> {
        let mut hits = Vec::new();
        for Occurrences { field, postings, .. } in term {
            let FieldKind::Text { weight, .. } = self.matcher.index.definition.fields[*field].kind else { continue };
            let weight = FieldWeight::new(weight);
            let weight = if matches!(pattern, Pattern::Forms(_)) { weight.of_stem } else { weight.of_word };
            let is_searched = searched.binary_search(field).is_ok();

            self.matcher.budget.spend(postings.len())?;
            for (number, frequency) in postings.iter().filter(|(number, _)| is_wanted(*number)) {
                hits.push(Hit { number, frequency: frequency.saturating_mul(weight), is_searched });
            }
            self.memory.note(self.held_bytes + size_of_val(hits.as_slice()))?;
        }

        hits.sort_by_key(|hit| hit.number);
        Ok(hits)
    }

    /// The number of live documents that have a term in any field.
    fn count_documents(&self, term: &[Occurrences<'_>]) -> u64 {
        let mut documents = RoaringBitmap::new();
        for occurrences in term {
            documents |= occurrences.postings.documents();
        }
        documents.intersection_len(self.matcher.index.documents.live())
    }
}
