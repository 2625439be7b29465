//! FT.HYBRID in one shard: its best documents of each search. Ranks count among all shards, so the merge fuses them.
//!
//! A document that both searches find has two rows. The sort value of a row is null for the text, and the similarity
//! for the vector.

use quorate_keyspace::schema::{FieldKind, Metric, VectorSpec};
use quorate_keyspace::{CmdError, View};

use super::aggregate::{columns, load};
use super::matches::{Matches, RowMemory, Scoring};
use super::selection::{Resolved, default_dialect};
use crate::answer::Answer;
use crate::budget::Budget;
use crate::index::Index;
use crate::query::tree::{Knn, Query, Spelling};
use crate::request::{DialectNumber, Hybrid, VectorSearch};
use crate::row::{Best, Rank, Row};
use crate::value::Value;
use crate::vector::elements;

/// A document with its number.
type Ranked<'a> = (Rank<&'a [u8]>, u32);

pub(super) fn answer(index: &Index, view: &View, hybrid: &Hybrid, budget: &Budget<'_>) -> Result<Answer, CmdError> {
    let dialect = default_dialect(view).max(DialectNumber::SECOND);
    let (field, spec) = vector_field(index, &hybrid.vectors)?;
    let knn = nearest_of(&hybrid.vectors, field, spec)?;

    let text = Resolved { selection: &hybrid.aggregation.selection, dialect };
    let mut query = without_knn(text.parse(index, budget)?, "SEARCH")?;
    // As in Redis, tags only filter here.
    query.filter.mute_tags();
    let matches = Matches::of_query(index, view, text, query, Scoring::Needed, budget)?;
    let mut rows = rows_of(&matches, best_texts(&matches, hybrid.window, budget)?, hybrid, budget)?;

    let filter = Resolved { selection: &hybrid.vectors.filter, dialect };
    let mut query = without_knn(filter.parse(index, budget)?, "FILTER")?;
    query.nearest = Some(knn);
    let matches = Matches::of_query(index, view, filter, query, Scoring::Skipped, budget)?;
    rows.extend(rows_of(&matches, near_vectors(&matches, &hybrid.vectors, spec.metric), hybrid, budget)?);

    Ok(Answer { rows, ..Answer::default() })
}

fn without_knn(query: Query, clause: &str) -> Result<Query, CmdError> {
    match query.nearest {
        Some(_) => Err(CmdError::new(format!("Vector expressions are not allowed in FT.HYBRID {clause}"))),
        None => Ok(query),
    }
}

fn vector_field<'a>(index: &'a Index, search: &VectorSearch) -> Result<(usize, &'a VectorSpec), CmdError> {
    let name = CmdError::excerpt(&search.field);
    let position = index.definition.position_of(&search.field);
    let position = position.ok_or_else(|| CmdError::new(format!("Unknown field `{name}` in VSIM")))?;

    match &index.definition.fields[position].kind {
        FieldKind::Vector(spec) => Ok((position, spec)),
        _ => Err(CmdError::new(format!("Expected a VECTOR field `{name}` in VSIM"))),
    }
}

fn nearest_of(search: &VectorSearch, field: usize, spec: &VectorSpec) -> Result<Knn, CmdError> {
    let vector = elements::decode(spec, &search.vector)
        .map_err(|why| CmdError::new(format!("ERR the vector of the query is invalid: {why}")))?;
    Ok(Knn { field, vector, count: search.count, ef: search.ef, name: Vec::new(), spelling: Spelling::default() })
}

fn best_texts<'a>(matches: &Matches<'a>, count: usize, budget: &Budget<'_>) -> Result<Vec<Ranked<'a>>, CmdError> {
    let mut best = Best::new(count, budget, |one: &Ranked<'_>, other: &Ranked<'_>| one.0.in_search(&other.0, None));
    for number in &matches.documents {
        best.add((matches.rank(number, Value::Null), number), size_of::<Ranked<'_>>())?;
    }

    let best = best.into_sorted();
    budget.end_stage("Sorter", best.len() as u64);
    Ok(best)
}

fn near_vectors<'a>(matches: &Matches<'a>, search: &VectorSearch, metric: Metric) -> impl Iterator<Item = Ranked<'a>> {
    matches.documents.iter().filter_map(move |number| {
        let rank = matches.rank(number, Value::Null);
        let is_near = search.radius.is_none_or(|radius| rank.distance <= radius as f32);
        let sort_value = Value::Number(similarity(metric, rank.distance.into()));
        is_near.then_some((Rank { sort_value, ..rank }, number))
    })
}

/// The score of a distance, by the formulas that Redis documents. For unit vectors, it falls from 1 to 0 or near it.
fn similarity(metric: Metric, distance: f64) -> f64 {
    match metric {
        Metric::L2 => 1.0 / (1.0 + distance),
        Metric::InnerProduct | Metric::Cosine => 1.0 - distance / 2.0,
    }
}

fn rows_of<'a>(
    matches: &Matches<'a>,
    documents: impl IntoIterator<Item = Ranked<'a>>,
    hybrid: &Hybrid,
    budget: &Budget<'_>,
) -> Result<Vec<Row>, CmdError> {
    let columns = columns(matches, &hybrid.aggregation, Vec::new(), hybrid.score_names())?;
    let mut memory = RowMemory::new(budget);

    let mut rows = Vec::new();
    for (rank, number) in documents {
        let row = load(matches, number, rank, &hybrid.aggregation, &columns, &mut memory)?;
        budget.reserve(row.bytes())?;
        rows.push(row);
    }
    budget.end_stage("Loader", rows.len() as u64);
    Ok(rows)
}
