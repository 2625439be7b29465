//! FT.AGGREGATE in one shard: it loads the fields of its matches, and runs the first steps.

use quorate_keyspace::{CmdError, View};

use super::matches::{Column, Matches, RowMemory, Scoring};
use crate::aggregate::properties::{self, Loaded, SCORE};
use crate::aggregate::{self, Step};
use crate::answer::Answer;
use crate::budget::Budget;
use crate::expression::MATCHED_TERMS;
use crate::index::Index;
use crate::request::Aggregation;
use crate::row::{Rank, Row};
use crate::value::Value;

pub(super) fn answer(
    index: &Index,
    view: &View,
    aggregation: &Aggregation,
    budget: &Budget<'_>,
) -> Result<Answer, CmdError> {
    let scoring = if aggregation.has_scores { Scoring::Needed } else { Scoring::Skipped };
    let matches = Matches::find(index, view, &aggregation.selection, scoring, budget)?;
    let columns = columns(&matches, aggregation, matches.distance_columns(), aggregation.has_scores.then_some(SCORE))?;

    // No step can run before the nearest documents of all shards are known.
    let nearest_count = matches.open_nearest_count();
    let (own_steps, later_steps) = if nearest_count.is_some() { (&[][..], &[][..]) } else { aggregation.split_steps() };

    let mut memory = RowMemory::new(budget);
    let mut total = 0;
    let mut row_if_passing = |number: u32| {
        let mut row = load(&matches, number, matches.rank(number, Value::Null), aggregation, &columns, &mut memory)?;
        let stays = passes(own_steps, &mut row, &mut memory, budget)?;
        total += u64::from(stays);
        Ok(stays.then_some(row))
    };

    let passing = matches.documents.iter().filter_map(|number| row_if_passing(number).transpose());
    let rows = aggregate::begin(later_steps, passing, budget)?;
    // These steps run row by row, so they share one stage.
    budget.end_stage("Loader and first steps", rows.len() as u64);
    Ok(Answer { total, nearest_count, rows, ..Answer::default() })
}

/// Adds the fields of LOAD to some `columns`, and those that the steps need besides the scores.
pub(super) fn columns<'a>(
    matches: &'a Matches<'_>,
    aggregation: &'a Aggregation,
    mut columns: Vec<Column<'a>>,
    score_names: impl IntoIterator<Item = &'a [u8]>,
) -> Result<Vec<Column<'a>>, CmdError> {
    let loads = aggregation.loads.iter();
    columns.extend(loads.map(|load| Column { name: &load.name, origin: matches.loaded_origin_of(&load.source) }));

    let names = columns.iter().map(|column| column.name).chain(score_names).collect();
    let loaded = Loaded { names, has_all: aggregation.loads_all };
    let implied = properties::implied(&aggregation.steps, loaded, &matches.index.definition)?;
    for name in implied {
        let origin = if name == MATCHED_TERMS { matches.origin_of_terms()? } else { matches.implied_origin_of(name) };
        columns.push(Column { name, origin });
    }
    Ok(columns)
}

/// The row of a document before the first step.
pub(super) fn load(
    matches: &Matches<'_>,
    number: u32,
    rank: Rank<&[u8]>,
    aggregation: &Aggregation,
    columns: &[Column<'_>],
    memory: &mut RowMemory<'_>,
) -> Result<Row, CmdError> {
    let mut row = memory.begin_row(rank);
    if aggregation.has_scores {
        let score = Value::Number(row.rank.score);
        memory.push(&mut row, SCORE, score)?;
    }

    for column in columns {
        let value = match matches.number_of(number, &column.origin) {
            Some(indexed) => Some(Value::Number(indexed)),
            None => matches.value(number, &column.origin)?,
        };
        if let Some(value) = value.filter(|_| row.get(column.name).is_none()) {
            memory.push(&mut row, column.name, value)?;
        }
    }

    if aggregation.loads_all {
        matches.add_content(number, &mut row, memory)?;
    }
    Ok(row)
}

/// Runs steps on a row, and returns whether it stays.
fn passes(steps: &[Step], row: &mut Row, memory: &mut RowMemory<'_>, budget: &Budget<'_>) -> Result<bool, CmdError> {
    for step in steps {
        if !step.run_on(row, budget)? {
            return Ok(false);
        }
        memory.grow_to(row.bytes())?;
    }
    Ok(true)
}
