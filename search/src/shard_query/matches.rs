//! The matches of a query in one shard, and the values of their fields.

use std::collections::BTreeMap;

use quorate_keyspace::{ALL_BUCKETS, CmdError, View};
use roaring::RoaringBitmap;

use crate::aggregate::properties::KEY;
use crate::budget::{Budget, Peak};
use crate::content::{Selector, with_content};
use crate::index::Index;
use crate::index::field::Structure;
use crate::query;
use crate::query::matching::{Distances, Matcher};
use crate::query::scoring::{Scorer, Scores};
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
    Distances(&'a BTreeMap<u32, f32>),
    /// A field of a hash or a path, with its position if it is in the schema.
    Content(Selector, Option<usize>),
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
    scores: Option<Scores>,
    distances: Distances,
    /// The name of the distance and the count, if the query has a `KNN`.
    nearest: Option<(Vec<u8>, usize)>,
}

impl<'a> Matches<'a> {
    pub(super) fn find(
        index: &'a Index,
        view: &'a View,
        selection: &Selection,
        scoring: Scoring,
        budget: &'a Budget<'a>,
    ) -> Result<Self, CmdError> {
        let language = index.definition.language;
        if selection.language.as_ref().is_some_and(|own| own != language.as_bytes()) {
            return Err(CmdError::new(format!(
                "ERR a LANGUAGE other than that of the index ({language}) is not supported"
            )));
        }
        let query = query::parse(&selection.query, &index.definition, &index.language, budget)?;

        let matcher = Matcher::new(index, view, budget);
        let mut documents = matcher.matches(&query.filter, index.documents.live())?;
        if let Some(knn) = &query.nearest {
            documents = matcher.nearest(knn, &documents)?;
        }
        let scorer = if scoring == Scoring::Needed { selection.scorer } else { Scorer::Constant };
        let mut scores = matcher.scores(&query.filter, scorer, &documents)?;
        if scorer == Scorer::NormalizedBm25 {
            scores.iter_mut().for_each(normalize);
        }

        let nearest = query.nearest.map(|knn| (knn.name, knn.count));
        Ok(Self { index, view, budget, documents, scores, distances: matcher.into_distances(), nearest })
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
        let score = match &self.scores {
            Some(scores) => scores.get(&number).copied().unwrap_or(0.0),
            None => self.index.definition.score,
        };
        let distance = self.nearest.as_ref().and_then(|(name, _)| self.distances.get(name)?.get(&number).copied());
        Rank { sort_value, score, distance: distance.unwrap_or(0.0), revision: entry.revision, key: &entry.key }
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
            Origin::Distances(distances) => distances.get(&number).map(|distance| Value::Number((*distance).into())),
            Origin::Content(selector, _) => self.content_value(key, selector)?,
        };
        self.budget.spend(READ_WORK)?;
        self.budget.spend_on_bytes(value.as_ref().map_or(0, Value::bytes))?;
        Ok(value)
    }

    fn content_value(&self, key: &[u8], selector: &Selector) -> Result<Option<Value>, CmdError> {
        let Some(document) = self.view.document(key) else { return Ok(None) };
        with_content(&document, |content| {
            self.budget.spend_on_bytes(content.searched_bytes())?;
            Ok(content.value(selector))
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
                let is_new = row.fields[..named].iter().all(|(own, _)| own != name);
                if is_new { memory.push(row, name, Value::Text(value)) } else { Ok(()) }
            })
        })
    }
}

/// Divides scores by the best of them.
fn normalize(scores: &mut Scores) {
    let best = scores.values().copied().fold(f64::MIN_POSITIVE, f64::max);
    scores.values_mut().for_each(|score| *score /= best);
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
