//! Finds the words of a text that have made its document match, for `HIGHLIGHT` and `SUMMARIZE`.

use std::cell::LazyCell;
use std::ops::Range;

use quorate_keyspace::CmdError;
use roaring::RoaringBitmap;

use super::formula::{Formula, Scorer};
use super::matching::Matcher;
use super::pattern::Pattern;
use super::tree::Node;
use crate::budget::Budget;
use crate::words::{self, Language};

/// A word of a text that a term of the query finds.
pub(crate) struct Mark {
    pub(crate) span: Range<usize>,
    /// The number of words before it, without stopwords.
    pub(crate) position: usize,
    /// The number of the query's term that has found the word.
    pub(crate) term: usize,
    pub(crate) rarity: f64,
}

struct Term<'a> {
    pattern: &'a Pattern,
    /// The documents whose match it is part of.
    documents: RoaringBitmap,
    rarity: f64,
}

/// The terms of a query, for some of its matches.
pub(crate) struct Marker<'a> {
    terms: Vec<Term<'a>>,
    language: &'a Language,
    budget: &'a Budget<'a>,
}

impl<'a> Marker<'a> {
    /// The `documents` must match the node.
    pub(crate) fn new(matcher: &Matcher<'a>, node: &'a Node, documents: &RoaringBitmap) -> Result<Self, CmdError> {
        let mut marker = Self { terms: Vec::new(), language: &matcher.index.language, budget: matcher.budget };
        marker.collect(matcher, node, documents)?;
        Ok(marker)
    }

    fn collect(&mut self, matcher: &Matcher<'_>, node: &'a Node, documents: &RoaringBitmap) -> Result<(), CmdError> {
        if documents.is_empty() {
            return Ok(());
        }

        match node {
            Node::And(children, _) | Node::Phrase(children) => {
                children.iter().try_for_each(|child| self.collect(matcher, child, documents))
            }
            Node::Or(children) | Node::Stemmed(children) => {
                children.iter().try_for_each(|child| self.collect(matcher, child, &matcher.matches(child, documents)?))
            }
            Node::Optional(child) => self.collect(matcher, child, &matcher.matches(child, documents)?),
            Node::Weighted(_, child) | Node::InFields(_, child) => self.collect(matcher, child, documents),
            Node::Word(fields, pattern) => {
                let containing = matcher.word(fields, pattern, matcher.index.documents.live())?.len();
                let rarity = Formula::new(Scorer::TfIdf, matcher.index).rarity(containing);

                self.budget.reserve(size_of::<Term<'_>>() + documents.serialized_size())?;
                self.terms.push(Term { pattern, documents: documents.clone(), rarity });
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// The marks in a text of a document. As in Redis, a term marks its words in any text field.
    pub(crate) fn marks(&self, document: u32, text: &[u8], has_stems: bool) -> Result<Vec<Mark>, CmdError> {
        self.budget.spend(self.terms.len())?;
        let own_terms = self.terms.iter().filter(|term| term.documents.contains(document));
        let terms: Vec<&Term<'_>> = own_terms.collect();

        let mut marks = Vec::new();
        let tokens = words::tokens(text).filter(|token| !self.language.is_stopword(&token.word));
        for (position, token) in tokens.enumerate() {
            self.budget.spend(1)?;
            if let Some(term) = self.first_finding(&terms, &token.word, has_stems)? {
                self.budget.reserve(size_of::<Mark>())?;
                marks.push(Mark { span: token.span, position, term, rarity: terms[term].rarity });
            }
        }
        Ok(marks)
    }

    /// The place of the first of the terms that finds a word.
    fn first_finding(&self, terms: &[&Term<'_>], word: &[u8], has_stems: bool) -> Result<Option<usize>, CmdError> {
        let own_stem = LazyCell::new(|| self.language.indexed_stem(word));
        for (at, term) in terms.iter().enumerate() {
            let is_form =
                matches!(term.pattern, Pattern::Forms(stem) if has_stems && own_stem.as_deref() == Some(stem));
            if is_form || term.pattern.accepts(word, self.budget)? {
                return Ok(Some(at));
            }
        }
        Ok(None)
    }
}
