//! The scorers `TFIDF` and `BM25` divide a score by how far apart the document has the outermost operands of the query.
//!
//! The divisor is the root of the summed squares of the least distances between neighbouring operands, rounded down. If
//! that sum is 0, as for operands without words, it is the number of matching operands less one.

use quorate_keyspace::CmdError;
use roaring::RoaringBitmap;

use super::expansion::{self, Occurrences};
use super::locator::{Location, Locator};
use super::matching::Matcher;
use super::proximity::collect_words;
use super::tree::Node;

struct Operand<'a> {
    /// The documents that match it. `None` stands for all.
    documents: Option<RoaringBitmap>,
    words: Vec<Occurrences<'a>>,
}

impl Operand<'_> {
    fn matches(&self, document: u32) -> bool {
        self.documents.as_ref().is_none_or(|documents| documents.contains(document))
    }
}

/// A node without what only changes its weight or its fields.
fn unwrapped(node: &Node) -> &Node {
    match node {
        Node::Weighted(_, child) | Node::InFields(_, child) | Node::Optional(child) => unwrapped(child),
        other => other,
    }
}

impl<'a> Matcher<'a> {
    /// Divides the `scores` of the `documents`, which are in the same order.
    pub(super) fn divide_by_distances(
        &self,
        node: &Node,
        documents: &RoaringBitmap,
        scores: &mut [f64],
    ) -> Result<(), CmdError> {
        let mut operands = self.operands(unwrapped(node), documents)?;
        let words: Vec<_> = operands.iter_mut().map(|operand| std::mem::take(&mut operand.words)).collect();
        let with_words: Vec<usize> = (0..words.len()).filter(|at| !words[*at].is_empty()).collect();
        let mut locator = Locator::new(self.reader(), &words, (0..self.index.fields.len()).collect())?;

        let mut located = Vec::new();
        for (number, score) in documents.iter().zip(scores) {
            self.budget.spend(1 + operands.len())?;
            located.clear();
            located.extend(with_words.iter().copied().filter(|at| operands[*at].matches(number)));

            let mut squares: u64 = 0;
            if located.len() > 1 {
                let locations = locator.locate(number)?;
                located.retain(|at| !locations[*at].is_empty());
                let distances = located.windows(2).map(|pair| least_distance(&locations[pair[0]], &locations[pair[1]]));
                squares = distances.map(|distance| u64::from(distance).pow(2)).fold(0, u64::saturating_add);
            }

            let matching = || operands.iter().filter(|operand| operand.matches(number)).count() as u64;
            let divisor = if squares > 0 { squares.isqrt() } else { matching().saturating_sub(1) };
            *score /= divisor.max(1) as f64;
        }
        Ok(())
    }

    fn operands(&self, node: &Node, documents: &RoaringBitmap) -> Result<Vec<Operand<'a>>, CmdError> {
        let of_intersection = |child: &Node| Ok(Operand { documents: None, words: self.words_of(child)? });
        let of_union = |matching: RoaringBitmap, words: Vec<Occurrences<'a>>| {
            self.budget.reserve(matching.serialized_size())?;
            Ok(Operand { documents: Some(matching), words })
        };

        match node {
            Node::And(children, proximity) if !proximity.is_in_order => {
                let mut operands = Vec::new();
                for child in children {
                    let operand: Operand<'a> = of_intersection(child)?;
                    operands.push((self.estimate(child, &operand.words)?, operand));
                }
                operands.sort_by_key(|(estimate, _)| *estimate);
                Ok(operands.into_iter().map(|(_, operand)| operand).collect())
            }
            Node::And(children, _) | Node::Phrase(children) => children.iter().map(of_intersection).collect(),
            Node::Or(children) | Node::Stemmed(children) => {
                children.iter().map(|child| of_union(self.matches(child, documents)?, self.words_of(child)?)).collect()
            }
            Node::Tags(field, patterns) => {
                patterns.chunks(1).map(|pattern| of_union(self.tags(*field, pattern, documents)?, Vec::new())).collect()
            }
            _ => Ok(Vec::new()),
        }
    }

    fn words_of(&self, node: &Node) -> Result<Vec<Occurrences<'a>>, CmdError> {
        let mut terms = Vec::new();
        collect_words(unwrapped(node), &mut terms);

        let mut words = Vec::new();
        for (fields, pattern) in terms {
            let found = expansion::terms(self.index, fields, pattern, self.budget)?;
            self.budget.reserve(size_of_val(found.as_slice()))?;
            words.extend(found);
        }
        Ok(words)
    }

    /// Redis orders an intersection by the documents that it expects for each operand. That decides which are
    /// neighbours.
    fn estimate(&self, node: &Node, words: &[Occurrences<'_>]) -> Result<usize, CmdError> {
        match node {
            Node::Weighted(_, child) | Node::InFields(_, child) => self.estimate(child, words),
            Node::Optional(_) => Ok(usize::MAX),
            Node::And(..) => Ok(0),
            Node::Phrase(words) if words.len() > 1 => Ok(0),
            _ => {
                self.budget.spend(words.iter().map(|word| word.postings.len()).sum())?;
                let postings = words.iter().flat_map(|word| word.postings.iter());
                Ok(postings.filter(|(number, _)| self.index.documents.live().contains(*number)).count())
            }
        }
    }
}

/// The least distance between the locations of two operands. As in Redis, the search ends at the first below 2.
fn least_distance(mut ones: &[Location], mut others: &[Location]) -> u32 {
    let mut least = u32::MAX;
    while let ([one, later_ones @ ..], [other, later_others @ ..]) = (ones, others)
        && least > 1
    {
        least = least.min(one.position.abs_diff(other.position));
        if one.position < other.position {
            ones = later_ones;
        } else {
            others = later_others;
        }
    }
    least
}
