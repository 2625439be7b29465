//! Finds the words and tags through which documents match a query, for the function `matched_terms`.

use quorate_keyspace::CmdError;
use roaring::RoaringBitmap;

use super::expansion;
use super::matching::Matcher;
use super::pattern::Pattern;
use super::tree::{Node, TERM_BYTES};
use crate::index::field::Structure;

/// Terms in the order of the query, each with the documents that match through it.
pub(crate) type MatchedTerms = Vec<(Vec<u8>, RoaringBitmap)>;

impl Matcher<'_> {
    /// Adds the terms of a node for the documents `within` a set.
    pub(crate) fn add_terms(
        &self,
        node: &Node,
        within: &RoaringBitmap,
        terms: &mut MatchedTerms,
    ) -> Result<(), CmdError> {
        match node {
            Node::And(children, _) | Node::Phrase(children) => {
                let matching = self.matches(node, within)?;
                children.iter().try_for_each(|child| self.add_terms(child, &matching, terms))
            }
            Node::Or(children) | Node::Stemmed(children) => {
                children.iter().try_for_each(|child| self.add_terms(child, within, terms))
            }
            Node::Optional(child) | Node::Weighted(_, child) | Node::InFields(_, child) => {
                self.add_terms(child, within, terms)
            }
            Node::Word(fields, pattern) => self.add_words(fields, pattern, within, terms),
            Node::Tags(field, patterns) => {
                patterns.iter().try_for_each(|pattern| self.add_tags(*field, pattern, within, terms))
            }
            _ => Ok(()),
        }
    }

    fn add_words(
        &self,
        fields: &[usize],
        pattern: &Pattern,
        within: &RoaringBitmap,
        terms: &mut MatchedTerms,
    ) -> Result<(), CmdError> {
        let mut found = expansion::words(self.index, fields, pattern, self.budget)?;
        found.sort_by_key(|occurrences| occurrences.term);

        for of_term in found.chunk_by(|one, other| one.term == other.term) {
            let mut documents = RoaringBitmap::new();
            for occurrences in of_term {
                self.budget.spend(occurrences.postings.len())?;
                documents |= occurrences.postings.documents() & within;
            }

            // Redis marks a stem with a plus.
            let term =
                if let Pattern::Forms(stem) = pattern { [b"+", &stem[..]].concat() } else { of_term[0].term.to_vec() };
            self.add_term(term, documents, terms)?;
        }
        Ok(())
    }

    fn add_tags(
        &self,
        field: usize,
        pattern: &Pattern,
        within: &RoaringBitmap,
        terms: &mut MatchedTerms,
    ) -> Result<(), CmdError> {
        let Structure::Tags(index) = &self.index.fields[field].structure else { return Ok(()) };
        for (tag, tagged) in expansion::entries(index.tags(), pattern, self.budget)? {
            self.budget.spend(tagged.len())?;
            let mut documents = RoaringBitmap::new();
            tagged.add_to(&mut documents, within);
            self.add_term(tag.to_vec(), documents, terms)?;
        }
        Ok(())
    }

    fn add_term(&self, term: Vec<u8>, documents: RoaringBitmap, terms: &mut MatchedTerms) -> Result<(), CmdError> {
        if !documents.is_empty() {
            self.budget.reserve(TERM_BYTES + term.len() + documents.serialized_size())?;
            terms.push((term, documents));
        }
        Ok(())
    }
}
