//! GROUPBY. It keeps no rows, but only its groups with what their reducers need.
//!
//! A shard can group its own rows, and send each group as a *partial row*: the keys, and then the state of each
//! reducer.

use std::collections::BTreeMap;

use quorate_keyspace::CmdError;

use super::reducers::{Accumulator, Reducer};
use crate::budget::{Budget, Peak};
use crate::row::{Row, field_bytes};
use crate::value::Value;

/// The arguments of GROUPBY.
#[derive(Debug)]
pub(crate) struct Grouping {
    pub(crate) keys: Vec<Vec<u8>>,
    pub(crate) reducers: Vec<Reducer>,
}

impl Grouping {
    /// Whether shards can send partial rows instead of all their rows.
    pub(super) fn has_partial_rows(&self) -> bool {
        !self.reducers.iter().any(Reducer::depends_on_order)
    }
}

/// The groups of the rows that were added.
pub(super) struct Groups<'a> {
    grouping: &'a Grouping,
    accumulators: BTreeMap<Vec<Value>, Vec<Accumulator>>,
    /// The memory of the combinations of one row's keys.
    combinations: Peak<'a>,
    budget: &'a Budget<'a>,
}

impl<'a> Groups<'a> {
    pub(super) fn new(grouping: &'a Grouping, budget: &'a Budget<'a>) -> Self {
        Self { grouping, accumulators: BTreeMap::new(), combinations: Peak::new(budget), budget }
    }

    pub(super) fn add(&mut self, row: &Row) -> Result<(), CmdError> {
        let Self { grouping, budget, .. } = *self;
        budget.spend((grouping.keys.len() + grouping.reducers.len()) * row.lookup_work())?;

        for keys in self.combinations_of(row)? {
            for (reducer, accumulator) in grouping.reducers.iter().zip(self.group(keys)?) {
                reducer.add(accumulator, row, budget)?;
            }
        }
        Ok(())
    }

    /// Adds one of the rows of [`Groups::into_partial_rows`].
    pub(super) fn add_partial(&mut self, row: Row) -> Result<(), CmdError> {
        let Self { grouping, budget, .. } = *self;
        let mut values = row.fields.into_iter().map(|(_, value)| value);
        let keys = values.by_ref().take(grouping.keys.len()).collect();

        for (accumulator, state) in self.group(keys)?.iter_mut().zip(values) {
            accumulator.merge(&state, budget)?;
        }
        Ok(())
    }

    /// The accumulators of the group with these keys. It begins the group if that is new.
    fn group(&mut self, keys: Vec<Value>) -> Result<&mut Vec<Accumulator>, CmdError> {
        let Grouping { keys: names, reducers } = self.grouping;
        let of_keys: usize = names.iter().zip(&keys).map(|(name, value)| field_bytes(name, value)).sum();
        self.budget.spend_on_bytes(of_keys)?;
        self.budget.spend(reducers.len())?;

        if !self.accumulators.contains_key(&keys) {
            let of_reducer = |reducer: &Reducer| size_of::<Accumulator>() + reducer.name.len();
            self.budget.reserve(size_of::<Row>() + of_keys + reducers.iter().map(of_reducer).sum::<usize>())?;
        }
        Ok(self.accumulators.entry(keys).or_insert_with(|| reducers.iter().map(Reducer::begin).collect()))
    }

    /// The keys of a row's groups. A list puts the row into a group for each of its elements, and an empty one
    /// counts as null.
    fn combinations_of(&mut self, row: &Row) -> Result<Vec<Vec<Value>>, CmdError> {
        let mut combinations: Vec<Vec<Value>> = vec![Vec::new()];
        let mut bytes = size_of::<Vec<Value>>();

        for name in &self.grouping.keys {
            let choices = match row.value(name) {
                Value::List(elements) if elements.is_empty() => &[Value::Null],
                Value::List(elements) => elements.as_slice(),
                single => std::slice::from_ref(single),
            };
            let of_choices: usize = choices.iter().map(Value::bytes).sum();
            bytes = bytes.saturating_mul(choices.len()).saturating_add(of_choices.saturating_mul(combinations.len()));
            self.combinations.note(bytes)?;

            if let [only] = choices {
                combinations.iter_mut().for_each(|start| start.push(only.clone()));
            } else {
                let pairs = combinations.iter().flat_map(|start| choices.iter().map(move |last| (start, last)));
                combinations = pairs.map(|(start, last)| start.iter().chain([last]).cloned().collect()).collect();
            }
        }
        Ok(combinations)
    }

    pub(super) fn into_rows(self) -> Vec<Row> {
        self.rows_with(Reducer::finish)
    }

    pub(super) fn into_partial_rows(self) -> Vec<Row> {
        self.rows_with(|_, accumulator| accumulator.into_state())
    }

    /// A row for each group, in the order of their keys.
    fn rows_with(self, value_of: impl Fn(&Reducer, Accumulator) -> Value) -> Vec<Row> {
        let Grouping { keys: names, reducers } = self.grouping;
        let field_of =
            |(reducer, accumulator): (&Reducer, Accumulator)| (reducer.name.clone(), value_of(reducer, accumulator));
        let row_of = |(keys, accumulators): (Vec<Value>, Vec<Accumulator>)| {
            let results = reducers.iter().zip(accumulators).map(field_of);
            Row { fields: names.iter().cloned().zip(keys).chain(results).collect(), ..Row::default() }
        };
        self.accumulators.into_iter().map(row_of).collect()
    }
}
