//! The rows of a result, and their order.

use std::cmp::Ordering;

use quorate_keyspace::CmdError;

use crate::budget::{Budget, Peak};
use crate::value::Value;

/// The place of a document among the results. All replicas agree on it.
#[derive(Clone, Debug)]
pub(crate) struct Rank<K> {
    /// The value of FT.SEARCH's `SORTBY` field.
    pub(crate) sort_value: Value,
    pub(crate) score: f64,
    /// The distance that `KNN` has found, or 0.
    pub(crate) distance: f32,
    pub(crate) revision: u64,
    pub(crate) key: K,
}

impl Default for Rank<Vec<u8>> {
    fn default() -> Self {
        Self { sort_value: Value::Null, score: 0.0, distance: 0.0, revision: 0, key: Vec::new() }
    }
}

impl Rank<&[u8]> {
    pub(crate) fn into_owned(self) -> Rank<Vec<u8>> {
        let Self { sort_value, score, distance, revision, key } = self;
        Rank { sort_value, score, distance, revision, key: key.to_vec() }
    }
}

/// The direction of a sort.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Ascending,
    Descending,
}

impl Direction {
    fn apply(self, ordering: Ordering) -> Ordering {
        if self == Self::Ascending { ordering } else { ordering.reverse() }
    }

    /// Missing values come last in both directions.
    pub(crate) fn compare(self, one: &Value, other: &Value) -> Ordering {
        one.is_null().cmp(&other.is_null()).then_with(|| self.apply(one.cmp(other)))
    }
}

impl<K: Ord> Rank<K> {
    /// The nearer document comes first, and then the one with the older change.
    pub(crate) fn by_nearness(&self, other: &Self) -> Ordering {
        let by_distance = self.distance.total_cmp(&other.distance);
        by_distance.then_with(|| (self.revision, &self.key).cmp(&(other.revision, &other.key)))
    }

    /// The order of FT.SEARCH: by the `SORTBY` field in this direction, or else by score.
    pub(crate) fn in_search(&self, other: &Self, sort: Option<Direction>) -> Ordering {
        match sort {
            Some(direction) => {
                let by_value = direction.compare(&self.sort_value, &other.sort_value);
                by_value.then_with(|| direction.apply(self.by_nearness(other)))
            }
            None => other.score.total_cmp(&self.score).then_with(|| self.by_nearness(other)),
        }
    }
}

/// A document or a group in a result.
#[derive(Clone, Debug, Default)]
pub(crate) struct Row {
    pub(crate) rank: Rank<Vec<u8>>,
    pub(crate) fields: Vec<(Vec<u8>, Value)>,
}

impl Row {
    pub(crate) fn position_of(&self, name: &[u8]) -> Option<usize> {
        self.fields.iter().position(|(own, _)| own == name)
    }

    /// The work of finding one of its fields, in the units of a budget.
    pub(crate) fn lookup_work(&self) -> usize {
        const FIELDS_PER_UNIT: usize = 8;
        1 + self.fields.len() / FIELDS_PER_UNIT
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&Value> {
        self.position_of(name).map(|position| &self.fields[position].1)
    }

    /// The value of a field, which is null if the row lacks it.
    pub(crate) fn value(&self, name: &[u8]) -> &Value {
        self.get(name).unwrap_or(&Value::Null)
    }

    pub(crate) fn set(&mut self, name: &[u8], value: Value) {
        match self.fields.iter_mut().find(|(own, _)| own == name) {
            Some((_, present)) => *present = value,
            None => self.fields.push((name.to_vec(), value)),
        }
    }

    /// Its estimated memory.
    pub(crate) fn bytes(&self) -> usize {
        let of_fields: usize = self.fields.iter().map(|(name, value)| field_bytes(name, value)).sum();
        size_of::<Self>() + self.rank.key.len() + self.rank.sort_value.bytes() + of_fields
    }
}

/// The estimated memory of a field, with the waste of its allocations.
pub(crate) fn field_bytes(name: &[u8], value: &Value) -> usize {
    2 * size_of::<Vec<u8>>() + name.len() + value.bytes()
}

/// Keeps the first `count` items in an order, and charges a query for the most memory that they take at once.
pub(crate) struct Best<'a, T, F> {
    count: usize,
    compare: F,
    /// Each item with its size.
    items: Vec<(T, usize)>,
    bytes: usize,
    peak: Peak<'a>,
    /// Whether the item at `count - 1` is the last of the best ones that the last pruning has seen.
    is_pruned: bool,
    budget: &'a Budget<'a>,
}

impl<'a, T, F: Fn(&T, &T) -> Ordering> Best<'a, T, F> {
    pub(crate) fn new(count: usize, budget: &'a Budget<'a>, compare: F) -> Self {
        Self { count, compare, items: Vec::new(), bytes: 0, peak: Peak::new(budget), is_pruned: false, budget }
    }

    pub(crate) fn add(&mut self, item: T, bytes: usize) -> Result<(), CmdError> {
        self.budget.spend(1)?;
        let is_beaten = || self.is_pruned && (self.compare)(&item, &self.items[self.count - 1].0).is_ge();
        if self.count == 0 || is_beaten() {
            return Ok(());
        }

        self.bytes += bytes;
        self.peak.note(self.bytes)?;
        self.items.push((item, bytes));

        if self.items.len() >= self.count.saturating_mul(2) {
            self.items.select_nth_unstable_by(self.count - 1, |one, other| (self.compare)(&one.0, &other.0));
            self.items.truncate(self.count);
            self.bytes = self.items.iter().map(|(_, bytes)| bytes).sum();
            self.is_pruned = true;
        }
        Ok(())
    }

    pub(crate) fn into_sorted(mut self) -> Vec<T> {
        self.items.sort_unstable_by(|one, other| (self.compare)(&one.0, &other.0));
        self.items.into_iter().take(self.count).map(|(item, _)| item).collect()
    }
}
