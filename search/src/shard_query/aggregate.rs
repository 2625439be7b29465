//! FT.AGGREGATE in one shard: it loads the fields of its matches, and runs the first steps.

use quorate_keyspace::{CmdError, View};

use super::matches::{Column, Matches, RowMemory, Scoring};
use crate::aggregate::properties::{self, Loaded};
use crate::aggregate::{self, Step};
use crate::answer::Answer;
use crate::budget::Budget;
use crate::index::Index;
use crate::request::Aggregation;
use crate::row::Row;
use crate::value::Value;

/// The name of a row's score.
const SCORE: &[u8] = b"__score";

pub(super) fn answer(
    index: &Index,
    view: &View,
    aggregation: &Aggregation,
    budget: &Budget<'_>,
) -> Result<Answer, CmdError> {
    let scoring = if aggregation.has_scores { Scoring::Needed } else { Scoring::Skipped };
    let matches = Matches::find(index, view, &aggregation.selection, scoring, budget)?;
    let columns = columns(&matches, aggregation)?;

    // No step can run before the nearest documents of all shards are known.
    let nearest_count = matches.open_nearest_count();
    let (own_steps, later_steps) = if nearest_count.is_some() { (&[][..], &[][..]) } else { aggregation.split_steps() };

    let mut memory = RowMemory::new(budget);
    let mut total = 0;
    let mut row_if_passing = |number: u32| {
        let mut row = load(&matches, number, aggregation, &columns, &mut memory)?;
        let stays = passes(own_steps, &mut row, &mut memory, budget)?;
        total += u64::from(stays);
        Ok(stays.then_some(row))
    };

    let passing = matches.documents.iter().filter_map(|number| row_if_passing(number).transpose());
    let rows = aggregate::begin(later_steps, passing, budget)?;
    Ok(Answer { total, nearest_count, rows, ..Answer::default() })
}

/// The distances, the fields of LOAD, and those that the steps need.
fn columns<'a>(matches: &'a Matches<'_>, aggregation: &'a Aggregation) -> Result<Vec<Column<'a>>, CmdError> {
    let column = |source: &[u8], name: &'a [u8]| Column { name, origin: matches.origin_of(source) };
    let mut columns = matches.distance_columns();
    columns.extend(aggregation.loads.iter().map(|load| column(&load.source, &load.name)));

    let names = columns.iter().map(|column| column.name).chain(aggregation.has_scores.then_some(SCORE)).collect();
    let loaded = Loaded { names, has_all: aggregation.loads_all };
    let implied = properties::implied(&aggregation.steps, loaded, &matches.index.definition)?;
    columns.extend(implied.into_iter().map(|name| column(name, name)));
    Ok(columns)
}

fn load(
    matches: &Matches<'_>,
    number: u32,
    aggregation: &Aggregation,
    columns: &[Column<'_>],
    memory: &mut RowMemory<'_>,
) -> Result<Row, CmdError> {
    let mut row = memory.begin_row(matches.rank(number, Value::Null));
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
