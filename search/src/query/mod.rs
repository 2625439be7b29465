//! Queries: their text becomes a tree, which finds the matching documents of an index and scores them.

mod attributes;
mod distances;
mod expansion;
pub(crate) mod explain;
mod formula;
mod locator;
pub(crate) mod marks;
pub(crate) mod matched_terms;
pub(crate) mod matching;
mod parser;
mod pattern;
mod proximity;
mod scanner;
pub(crate) mod scoring;
mod terms;
pub(crate) mod tree;
mod values;
mod vectors;

use std::collections::BTreeMap;

pub(crate) use self::parser::parse;
use self::tree::Proximity;

/// The values of `PARAMS` by their names.
pub(crate) type Parameters = BTreeMap<Vec<u8>, Vec<u8>>;

/// The version of the grammar.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// `|` binds more tightly than a space, except between plain words, and `-` or a field covers all the words after
    /// it.
    #[default]
    One,
    /// A space binds more tightly than `|`, and `-` or a field covers one term.
    Two,
}

/// The text of a query, with the arguments that change its meaning.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueryText {
    pub(crate) text: Vec<u8>,
    pub(crate) dialect: Dialect,
    pub(crate) parameters: Parameters,
    /// `VERBATIM`: a word does not find the other words with its stem.
    pub(crate) is_verbatim: bool,
    /// `NOSTOPWORDS`
    pub(crate) keeps_stopwords: bool,
    /// `INFIELDS`: the only fields in which words are searched. Empty stands for all.
    pub(crate) default_fields: Vec<Vec<u8>>,
    /// `SLOP` and `INORDER`
    pub(crate) proximity: Proximity,
}
