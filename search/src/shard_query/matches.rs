//! The matches of a query in one shard, and the values of their fields.

use std::collections::BTreeMap;

use quorate_keyspace::schema::Source;
use quorate_keyspace::{ALL_BUCKETS, CmdError, View};
use roaring::RoaringBitmap;

use super::selection::Resolved;
use crate::budget::{Budget, Peak};
use crate::content::{Content, Selector, with_content};
use crate::expression::{KEY, MAX_MATCHED_TERMS};
use crate::index::Index;
use crate::index::field::Structure;
use crate::query::marks::Marker;
use crate::query::matched_terms::MatchedTerms;
use crate::query::matching::{Distances, Matcher};
use crate::query::scoring::{Scorer, Scores};
use crate::query::tree::{Node, Query};
use crate::request::Selection;
use crate::row::{Rank, Row, field_bytes};
use crate::value::Value;

/// The work of finding a document and one of its fields.
const READ_WORK: usize = 16;

/// Whether a request needs scores.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scoring {
    Needed,
    Skipped,
}

/// Where the values of a column come from.
pub(super) enum Origin<'a> {
    Key,
    Terms(MatchedTerms),
    Distances(&'a BTreeMap<u32, f32>),
    /// A field of a hash or a path, with its position if it is in the schema.
    Content(Selector, Option<usize>),
    /// From dialect 3 on: all matches of a JSON path.
    AllMatches(Selector, SingleMatch),
}

/// How a row shows the only match of a path. Redis omits the array if it takes the value from a sortable field.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SingleMatch {
    InArray,
    Bare,
}

/// A field of the rows.
pub(super) struct Column<'a> {
    pub(super) name: &'a [u8],
    pub(super) origin: Origin<'a>,
}

pub(super) struct Matches<'a> {
    pub(super) index: &'a Index,
    view: &'a View,
    budget: &'a Budget<'a>,
    pub(super) documents: RoaringBitmap,
    filter: Node,
    scores: Scores,
    distances: Distances,
    /// The name of the distance and the count, if the query has a `KNN`.
    nearest: Option<(Vec<u8>, usize)>,
    /// Whether rows show an array with all matches of a JSON path.
    shows_all_matches: bool,
}

impl<'a> Matches<'a> {
    pub(super) fn find(
        index: &'a Index,
        view: &'a View,
        selection: &Selection,
        scoring: Scoring,
        budget: &'a Budget<'a>,
    ) -> Result<Self, CmdError> {
        let resolved = Resolved::new(selection, view);
        Self::of_query(index, view, resolved, resolved.parse(index, budget)?, scoring, budget)
    }

    /// Like [`Matches::find`], for a query that has been parsed.
    pub(super) fn of_query(
        index: &'a Index,
        view: &'a View,
        resolved: Resolved<'_>,
        query: Query,
        scoring: Scoring,
        budget: &'a Budget<'a>,
    ) -> Result<Self, CmdError> {
        let selection = resolved.selection;
        let matcher = Matcher::new(index, view, budget);
        let mut documents = matcher.matches(&query.filter, &*resolved.candidates(index, budget)?)?;
        budget.end_stage("Index", documents.len());
        if let Some(knn) = &query.nearest {
            documents = matcher.nearest(knn, &documents)?;
            budget.end_stage("Vector", documents.len());
        }

        let scorer = if scoring == Scoring::Needed { selection.scorer } else { Scorer::Constant };
        let scores = matcher.scores(&query, scorer, &documents)?;
        if scoring == Scoring::Needed {
            budget.end_stage("Scorer", documents.len());
        }

        let shows_all_matches = resolved.dialect.shows_all_matches() && index.definition.source == Source::Json;
        let nearest = query.nearest.map(|knn| (knn.name, knn.count));
        Ok(Self {
            index,
            view,
            budget,
            documents,
            filter: query.filter,
            scores,
            distances: matcher.into_distances(),
            nearest,
            shows_all_matches,
        })
    }

    /// Whether no other shard has matches.
    pub(super) fn is_whole(&self) -> bool {
        self.view.layout().buckets == ALL_BUCKETS
    }

    /// The count of a `KNN`, if other shards may have nearer documents.
    pub(super) fn open_nearest_count(&self) -> Option<usize> {
        self.nearest.as_ref().filter(|_| !self.is_whole()).map(|(_, count)| *count)
    }

    pub(super) fn rank(&self, number: u32, sort_value: Value) -> Rank<&'a [u8]> {
        let entry = self.index.documents.entry(number);
        let score = self.scores.of(self.index, number);
        let distance = self.nearest.as_ref().and_then(|(name, _)| self.distances.get(name)?.get(&number).copied());
        Rank { sort_value, score, distance: distance.unwrap_or(0.0), revision: entry.revision, key: &entry.key }
    }

    /// Finds the matching words in the texts of some of the documents.
    pub(super) fn marker(&self, documents: &RoaringBitmap) -> Result<Marker<'_>, CmdError> {
        Marker::new(&Matcher::new(self.index, self.view, self.budget), &self.filter, documents)
    }

    /// The origin of the words and tags through which each document matches.
    pub(super) fn origin_of_terms(&self) -> Result<Origin<'_>, CmdError> {
        let mut terms = MatchedTerms::new();
        Matcher::new(self.index, self.view, self.budget).add_terms(&self.filter, &self.documents, &mut terms)?;
        Ok(Origin::Terms(terms))
    }

    /// A column for each distance that the query has named.
    pub(super) fn distance_columns(&self) -> Vec<Column<'_>> {
        self.distances.iter().map(|(name, distances)| Column { name, origin: Origin::Distances(distances) }).collect()
    }

    /// The origin of a distance, of a field of the schema, or of any other field or path.
    pub(super) fn origin_of(&self, source: &[u8]) -> Origin<'_> {
        if let Some(distances) = self.distances.get(source) {
            return Origin::Distances(distances);
        }
        if source == KEY {
            return Origin::Key;
        }

        let definition = &self.index.definition;
        let position = definition.position_of(source);
        let path = position.map_or(source, |at| &definition.fields[at].path);
        Origin::Content(Selector::new(definition.source, path), position)
    }

    /// The origin of a field that RETURN or LOAD names.
    pub(super) fn loaded_origin_of(&self, source: &[u8]) -> Origin<'_> {
        let is_json = self.index.definition.source == Source::Json;
        match self.implied_origin_of(source) {
            // The path may lead to an array, of which the index keeps only the first number.
            Origin::Content(selector, position) if is_json && !self.is_sortable(position) => {
                Origin::Content(selector, None)
            }
            other => other,
        }
    }

    /// The origin of a field that rows have because a step or SORTBY uses it.
    pub(super) fn implied_origin_of(&self, source: &[u8]) -> Origin<'_> {
        match self.origin_of(source) {
            Origin::Content(selector, position) if self.shows_all_matches => {
                let single = if self.is_sortable(position) { SingleMatch::Bare } else { SingleMatch::InArray };
                Origin::AllMatches(selector, single)
            }
            other => other,
        }
    }

    fn is_sortable(&self, position: Option<usize>) -> bool {
        position.is_some_and(|at| self.index.definition.fields[at].is_sortable)
    }

    /// The value of a numeric field, which the index keeps.
    pub(super) fn number_of(&self, number: u32, origin: &Origin<'_>) -> Option<f64> {
        let Origin::Content(_, Some(position)) = origin else { return None };
        let Structure::Numbers(numbers) = &self.index.fields[*position].structure else { return None };
        numbers.first_value(number)
    }

    pub(super) fn value(&self, number: u32, origin: &Origin<'_>) -> Result<Option<Value>, CmdError> {
        let key = &self.index.documents.entry(number).key;
        let value = match origin {
            Origin::Key => Some(Value::Text(key.to_vec())),
            Origin::Terms(terms) => {
                self.budget.spend(terms.len())?;
                let own = terms.iter().filter(|(_, documents)| documents.contains(number)).take(MAX_MATCHED_TERMS);
                Some(Value::List(own.map(|(term, _)| Value::Text(term.clone())).collect()))
            }
            Origin::Distances(distances) => distances.get(&number).map(|distance| Value::Number((*distance).into())),
            Origin::Content(selector, _) => self.read(key, |content| Ok(content.value(selector)))?,
            Origin::AllMatches(selector, single) => self.read(key, |content| {
                let is_bare = *single == SingleMatch::Bare && content.is_single(selector);
                if is_bare { Ok(content.value(selector)) } else { content.all_matches(selector, self.budget) }
            })?,
        };
        self.budget.spend(READ_WORK)?;
        self.budget.spend_on_bytes(value.as_ref().map_or(0, Value::bytes))?;
        Ok(value)
    }

    fn read(
        &self,
        key: &[u8],
        read: impl FnOnce(&Content<'_>) -> Result<Option<Value>, CmdError>,
    ) -> Result<Option<Value>, CmdError> {
        let Some(document) = self.view.document(key) else { return Ok(None) };
        with_content(&document, |content| {
            self.budget.spend_on_bytes(content.searched_bytes())?;
            read(content)
        })
    }

    /// Adds all fields of a hash that the row lacks, or the whole JSON document.
    pub(super) fn add_content(&self, number: u32, row: &mut Row, memory: &mut RowMemory<'_>) -> Result<(), CmdError> {
        let Some(document) = self.view.document(&self.index.documents.entry(number).key) else { return Ok(()) };
        let named = row.fields.len();

        with_content(&document, |content| {
            content.for_each_field(|name, value| {
                self.budget.spend(named)?;
                self.budget.spend_on_bytes(value.len())?;
                let value = if self.shows_all_matches { [b"[", &value[..], b"]"].concat() } else { value };
                let is_new = row.fields[..named].iter().all(|(own, _)| own != name);
                if is_new { memory.push(row, name, Value::Text(value)) } else { Ok(()) }
            })
        })
    }
}

/// Charges a query for the largest row that it has been building. It pays separately for the rows that it keeps.
pub(super) struct RowMemory<'a> {
    bytes: usize,
    peak: Peak<'a>,
}

impl<'a> RowMemory<'a> {
    pub(super) fn new(budget: &'a Budget<'a>) -> Self {
        Self { bytes: 0, peak: Peak::new(budget) }
    }

    pub(super) fn begin_row(&mut self, rank: Rank<&[u8]>) -> Row {
        self.bytes = 0;
        Row { rank: rank.into_owned(), fields: Vec::new() }
    }

    /// Adds a field that the row lacks.
    pub(super) fn push(&mut self, row: &mut Row, name: &[u8], value: Value) -> Result<(), CmdError> {
        let bytes = self.bytes + field_bytes(name, &value);
        row.fields.push((name.to_vec(), value));
        self.grow_to(bytes)
    }

    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), CmdError> {
        self.bytes = bytes;
        self.peak.note(bytes)
    }
}
