//! SORTBY and LIMIT of an aggregation.

use std::cmp::Ordering;

use quorate_keyspace::CmdError;

use crate::budget::Budget;
use crate::row::{Best, Direction, Row};
use crate::value::Value;

/// As in Redis, `SORTBY` keeps this many rows unless it has `MAX` or `LIMIT`.
const DEFAULT_SORTED_ROWS: usize = 10;
/// Maximum number of the fields of `SORTBY`, as in Redis.
pub(crate) const MAX_SORT_KEYS: usize = 8;

/// The `SORTBY` and the `LIMIT` between two `GROUPBY`s. As in Redis, they act as one step.
#[derive(Debug, Default)]
pub(crate) struct Arrangement {
    pub(crate) keys: Vec<(Vec<u8>, Direction)>,
    pub(crate) offset: usize,
    pub(crate) count: Option<usize>,
}

/// A row in a sort. A comparison must not search its fields, because nothing can interrupt a sort.
struct Entry {
    row: Row,
    /// For each key of the sort: the position of its field in the row.
    positions: Vec<Option<usize>>,
    /// The number of rows that were added before it. It orders groups, which have no rank.
    arrival: usize,
}

impl Entry {
    fn key(&self, at: usize) -> &Value {
        self.positions[at].map_or(&Value::Null, |position| &self.row.fields[position].1)
    }
}

impl Arrangement {
    /// The number of first rows that it needs.
    fn end(&self) -> usize {
        self.offset.saturating_add(self.count.unwrap_or(DEFAULT_SORTED_ROWS))
    }

    fn compare(&self, one: &Entry, other: &Entry) -> Ordering {
        let directions = self.keys.iter().map(|(_, direction)| direction).enumerate();
        let mut by_keys = directions.map(|(at, direction)| direction.compare(one.key(at), other.key(at)));
        let by_rank = || one.row.rank.by_nearness(&other.row.rank).then(one.arrival.cmp(&other.arrival));
        by_keys.find(|ordering| ordering.is_ne()).unwrap_or_else(by_rank)
    }

    /// The first rows in its order, including those before its offset. It keeps only about twice as many at a time, and
    /// charges the `unpaid_bytes` of those.
    pub(crate) fn first_rows(
        &self,
        rows: impl Iterator<Item = Result<Row, CmdError>>,
        unpaid_bytes: fn(&Row) -> usize,
        budget: &Budget<'_>,
    ) -> Result<Vec<Row>, CmdError> {
        let mut best = Best::new(self.end(), budget, |one: &Entry, other: &Entry| self.compare(one, other));
        for (arrival, row) in rows.enumerate() {
            let row = row?;
            budget.spend(self.keys.len() * row.lookup_work())?;

            let positions = self.keys.iter().map(|(name, _)| row.position_of(name)).collect();
            let bytes = size_of::<Entry>() - size_of::<Row>() + unpaid_bytes(&row);
            best.add(Entry { row, positions, arrival }, bytes)?;
        }
        Ok(best.into_sorted().into_iter().map(|entry| entry.row).collect())
    }
}
