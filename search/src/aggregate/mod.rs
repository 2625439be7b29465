//! The steps of FT.AGGREGATE.
//!
//! Each shard loads the fields of its matches, and runs the steps that concern single rows. The member that merges the shards' rows
//! runs the others.

mod expression;
mod functions;
mod parser;
pub(crate) mod properties;
mod reducers;

use std::cmp::Ordering;
use std::collections::BTreeMap;

use quorate_keyspace::CmdError;

pub(crate) use self::expression::Expression;
pub(crate) use self::parser::parse as parse_expression;
use self::reducers::Accumulator;
pub(crate) use self::reducers::{Reducer, ReducerKind};
use crate::budget::Budget;
use crate::row::{Direction, Row, field_bytes};
use crate::value::Value;

/// As in Redis, `SORTBY` keeps this many rows unless it has `MAX` or `LIMIT`.
const DEFAULT_SORTED_ROWS: usize = 10;

#[derive(Debug)]
pub(crate) enum Step {
    Apply { expression: Expression, name: Vec<u8> },
    Filter(Expression),
    Group { keys: Vec<Vec<u8>>, reducers: Vec<Reducer> },
    Arrange(Arrangement),
}

/// The `SORTBY` and the `LIMIT` between two `GROUPBY`s. As in Redis, they act as one step.
#[derive(Debug, Default)]
pub(crate) struct Arrangement {
    pub(crate) keys: Vec<(Vec<u8>, Direction)>,
    pub(crate) offset: usize,
    pub(crate) count: Option<usize>,
}

impl Arrangement {
    /// The number of first rows that it needs.
    pub(crate) fn end(&self) -> usize {
        self.offset.saturating_add(self.count.unwrap_or(DEFAULT_SORTED_ROWS))
    }

    pub(crate) fn compare(&self, one: &Row, other: &Row) -> Ordering {
        let by_key = |(name, direction): &(Vec<u8>, Direction)| direction.compare(one.value(name), other.value(name));
        let by_keys = self.keys.iter().map(by_key).find(|ordering| ordering.is_ne());
        by_keys.unwrap_or_else(|| one.rank.by_nearness(&other.rank))
    }
}

impl Step {
    pub(crate) fn concerns_single_rows(&self) -> bool {
        matches!(self, Self::Apply { .. } | Self::Filter(_))
    }

    /// Runs an APPLY or a FILTER, and returns whether the row stays.
    pub(crate) fn run_on(&self, row: &mut Row, budget: &Budget<'_>) -> Result<bool, CmdError> {
        match self {
            Self::Apply { expression, name } => {
                let value = expression.evaluate(row, budget)?.into_owned();
                row.set(name, value);
                Ok(true)
            }
            Self::Filter(expression) => Ok(expression.evaluate(row, budget)?.is_true()),
            Self::Group { .. } | Self::Arrange(_) => Ok(true),
        }
    }
}

/// Runs steps on the rows of all shards. `total` becomes the number of rows before the last limit.
pub(crate) fn run(
    steps: &[Step],
    mut rows: Vec<Row>,
    total: &mut u64,
    budget: &Budget<'_>,
) -> Result<Vec<Row>, CmdError> {
    for step in steps {
        match step {
            Step::Group { keys, reducers } => {
                rows = group(rows, keys, reducers, budget)?;
                *total = rows.len() as u64;
            }
            Step::Arrange(arrangement) => {
                budget.spend(rows.len())?;
                rows.sort_by(|one, other| arrangement.compare(one, other));
                rows.truncate(arrangement.end());
                rows.drain(..arrangement.offset.min(rows.len()));
            }
            Step::Apply { .. } | Step::Filter(_) => {
                let mut kept = Vec::new();
                for mut row in rows {
                    let former_bytes = row.bytes();
                    if step.run_on(&mut row, budget)? {
                        budget.reserve(row.bytes().saturating_sub(former_bytes))?;
                        kept.push(row);
                    } else {
                        *total = total.saturating_sub(1);
                    }
                }
                rows = kept;
            }
        }
    }
    Ok(rows)
}

fn group(rows: Vec<Row>, keys: &[Vec<u8>], reducers: &[Reducer], budget: &Budget<'_>) -> Result<Vec<Row>, CmdError> {
    let mut groups: BTreeMap<Vec<Value>, Vec<Accumulator>> = BTreeMap::new();
    for row in rows {
        for values in combinations(&row, keys, budget)? {
            budget.spend(1 + reducers.len())?;
            if !groups.contains_key(&values) {
                let of_keys: usize = keys.iter().zip(&values).map(|(key, value)| field_bytes(key, value)).sum();
                let of_reducers: usize =
                    reducers.iter().map(|reducer| size_of::<Accumulator>() + reducer.name.len()).sum();
                budget.reserve(size_of::<Row>() + of_keys + of_reducers)?;
            }

            let accumulators = groups.entry(values).or_insert_with(|| reducers.iter().map(Reducer::begin).collect());
            for (reducer, accumulator) in reducers.iter().zip(accumulators) {
                reducer.add(accumulator, &row, budget)?;
            }
        }
    }

    let row_of = |(values, accumulators): (Vec<Value>, Vec<Accumulator>)| {
        let results =
            reducers.iter().zip(accumulators).map(|(reducer, state)| (reducer.name.clone(), reducer.finish(state)));
        Row { fields: keys.iter().cloned().zip(values).chain(results).collect(), ..Row::default() }
    };
    Ok(groups.into_iter().map(row_of).collect())
}

/// The groups of a row. A list puts the row into a group for each of its elements.
fn combinations(row: &Row, keys: &[Vec<u8>], budget: &Budget<'_>) -> Result<Vec<Vec<Value>>, CmdError> {
    let mut combinations: Vec<Vec<Value>> = vec![Vec::new()];
    for key in keys {
        match row.value(key) {
            Value::List(elements) if !elements.is_empty() => {
                let mut extended = Vec::new();
                for (start, element) in
                    combinations.iter().flat_map(|start| elements.iter().map(move |last| (start, last)))
                {
                    budget.reserve(start.iter().chain([element]).map(Value::bytes).sum())?;
                    extended.push(start.iter().chain([element]).cloned().collect());
                }
                combinations = extended;
            }
            value => {
                budget.reserve((combinations.len() - 1) * value.bytes())?;
                combinations.iter_mut().for_each(|start| start.push(value.clone()));
            }
        }
    }
    Ok(combinations)
}
