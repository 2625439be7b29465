//! The steps of FT.AGGREGATE.
//!
//! Each shard loads the fields of its matches, and runs the steps that concern single rows. It also begins the step
//! after those, so that it sends few rows. The member that merges the shards' rows does the rest.

mod arrangement;
mod groups;
pub(crate) mod properties;
mod reducers;

use quorate_keyspace::CmdError;

pub(crate) use self::arrangement::{Arrangement, MAX_SORT_KEYS};
pub(crate) use self::groups::Grouping;
use self::groups::Groups;
pub(crate) use self::reducers::{Reducer, ReducerKind};
use crate::budget::Budget;
use crate::expression::{Evaluator, Expression, MATCHED_TERMS, MissingOperand};
use crate::row::Row;

#[derive(Debug)]
pub(crate) enum Step {
    Apply { expression: Expression, name: Vec<u8> },
    Filter(Expression),
    Group(Grouping),
    Arrange(Arrangement),
}

impl Step {
    pub(crate) fn concerns_single_rows(&self) -> bool {
        matches!(self, Self::Apply { .. } | Self::Filter(_))
    }

    /// Its name in a profile.
    fn stage(&self) -> &'static str {
        match self {
            Self::Apply { .. } => "Projector",
            Self::Filter(_) => "Filter",
            Self::Group(_) => "Grouper",
            Self::Arrange(_) => "Sorter",
        }
    }

    /// Runs an APPLY or a FILTER, and returns whether the row stays.
    pub(crate) fn run_on(&self, row: &mut Row, budget: &Budget<'_>) -> Result<bool, CmdError> {
        let evaluator = Evaluator { properties: &row.fields, missing_operand: MissingOperand::Fails, budget };
        match self {
            Self::Apply { expression, name } => {
                let value = evaluator.value(expression)?.into_owned();
                row.set(name, value);
                Ok(true)
            }
            Self::Filter(expression) => Ok(evaluator.value(expression)?.is_true()),
            Self::Group(_) | Self::Arrange(_) => Ok(true),
        }
    }
}

/// A shard's part of the `steps` that concern several rows. [`finish`] takes the results of all shards.
pub(crate) fn begin(
    steps: &[Step],
    rows: impl Iterator<Item = Result<Row, CmdError>>,
    budget: &Budget<'_>,
) -> Result<Vec<Row>, CmdError> {
    match steps.first() {
        Some(Step::Arrange(arrangement)) => arrangement.first_rows(rows, Row::bytes, budget),
        Some(Step::Group(grouping)) if grouping.has_partial_rows() => {
            let mut groups = Groups::new(grouping, budget);
            for row in rows {
                groups.add(&row?)?;
            }
            Ok(groups.into_partial_rows())
        }
        _ => rows.map(|row| row.and_then(|row| budget.reserve(row.bytes()).map(|()| row))).collect(),
    }
}

/// Like [`run`], for the rows that [`begin`] has returned for these `steps`.
pub(crate) fn finish(
    steps: &[Step],
    rows: Vec<Row>,
    total: &mut u64,
    budget: &Budget<'_>,
) -> Result<Vec<Row>, CmdError> {
    match steps {
        [Step::Group(grouping), later_steps @ ..] if grouping.has_partial_rows() => {
            let mut groups = Groups::new(grouping, budget);
            rows.into_iter().try_for_each(|row| groups.add_partial(row))?;

            let rows = groups.into_rows();
            *total = rows.len() as u64;
            budget.end_stage(steps[0].stage(), *total);
            run(later_steps, rows, total, budget)
        }
        _ => run(steps, rows, total, budget),
    }
}

/// Runs the last steps on the rows of all shards. `total` becomes the number of rows before the last limit.
pub(crate) fn run(
    steps: &[Step],
    mut rows: Vec<Row>,
    total: &mut u64,
    budget: &Budget<'_>,
) -> Result<Vec<Row>, CmdError> {
    for step in steps {
        match step {
            Step::Group(grouping) => {
                let mut groups = Groups::new(grouping, budget);
                rows.into_iter().try_for_each(|row| groups.add(&row))?;
                rows = groups.into_rows();
                *total = rows.len() as u64;
            }
            Step::Arrange(arrangement) => {
                rows = arrangement.first_rows(rows.into_iter().map(Ok), |_| 0, budget)?;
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
        budget.end_stage(step.stage(), rows.len() as u64);
    }

    rows.iter_mut().for_each(|row| row.fields.retain(|(name, _)| name != MATCHED_TERMS));
    Ok(rows)
}
