//! The functions of REDUCE. All are exact.

use std::collections::BTreeSet;

use quorate_keyspace::CmdError;
use xxhash_rust::xxh3::xxh3_64;

use crate::budget::Budget;
use crate::row::{Direction, Row};
use crate::value::Value;

#[derive(Debug)]
pub(crate) struct Reducer {
    pub(crate) kind: ReducerKind,
    /// The field that it reads. `COUNT` has none.
    pub(crate) property: Option<Vec<u8>>,
    /// The name of its result.
    pub(crate) name: Vec<u8>,
}

#[derive(Debug)]
pub(crate) enum ReducerKind {
    Count,
    CountDistinct,
    Sum,
    Min,
    Max,
    Average,
    Deviation,
    Quantile(f64),
    ToList,
    /// The value of the first row, in this order if there is one.
    FirstValue(Option<(Vec<u8>, Direction)>),
    Sample(usize),
}

/// What a reducer keeps for one group.
pub(super) enum Accumulator {
    Count(u64),
    Summary(Summary),
    Numbers(Vec<f64>),
    Distinct(BTreeSet<Value>),
    /// The value, and that by which its row is ordered.
    First(Option<(Value, Value)>),
    Sample {
        seen: u64,
        values: Vec<Value>,
    },
}

/// What `SUM`, `MIN`, `MAX` and `AVG` need to know of some numbers.
#[derive(Clone, Copy)]
pub(super) struct Summary {
    count: f64,
    sum: f64,
    least: f64,
    greatest: f64,
}

impl Summary {
    const EMPTY: Self = Self { count: 0.0, sum: 0.0, least: f64::INFINITY, greatest: f64::NEG_INFINITY };

    fn of(number: f64) -> Self {
        Self { count: 1.0, sum: number, least: number, greatest: number }
    }

    fn add(&mut self, other: Self) {
        self.count += other.count;
        self.sum += other.sum;
        self.least = self.least.min(other.least);
        self.greatest = self.greatest.max(other.greatest);
    }
}

/// The elements of a list, or any other value as the only element.
fn elements_of(value: &Value) -> &[Value] {
    if let Value::List(elements) = value { elements } else { std::slice::from_ref(value) }
}

/// A string that stands for a whole list among distinct values, because partial rows cannot have lists of lists.
fn identity_of(elements: &[Value]) -> Value {
    /// No UTF-8 text has this byte.
    const MARK: u8 = 0xFF;

    let mut identity = vec![MARK];
    for text in elements.iter().map(Value::to_text) {
        identity.extend_from_slice(&text.len().to_le_bytes());
        identity.extend_from_slice(&text);
    }
    Value::Text(identity)
}

impl Accumulator {
    /// Adds the elements of a value, unless the reducer counts rows or depends on their order.
    fn add_elements(&mut self, value: &Value, budget: &Budget<'_>) -> Result<(), CmdError> {
        budget.spend_on_bytes(value.bytes())?;
        let elements = elements_of(value);

        match self {
            Self::Summary(summary) => {
                elements.iter().filter_map(Value::to_number).for_each(|number| summary.add(Summary::of(number)));
            }
            Self::Numbers(numbers) => {
                // In a partial row, each number becomes a value.
                budget.reserve(size_of_val(elements))?;
                numbers.extend(elements.iter().filter_map(Value::to_number));
            }
            Self::Distinct(values) => {
                for element in elements {
                    if !values.contains(element) {
                        budget.reserve(size_of::<Value>() + element.bytes())?;
                        values.insert(element.clone());
                    }
                }
            }
            Self::Count(_) | Self::First(_) | Self::Sample { .. } => {}
        }
        Ok(())
    }

    /// Its field in a partial row. A reducer that [depends on the order](Reducer::depends_on_order) has none.
    pub(super) fn into_state(self) -> Value {
        match self {
            Self::Count(count) => Value::Number(count as f64),
            Self::Summary(Summary { count, sum, least, greatest }) => {
                Value::List([count, sum, least, greatest].map(Value::Number).into())
            }
            Self::Numbers(numbers) => Value::List(numbers.into_iter().map(Value::Number).collect()),
            Self::Distinct(values) => Value::List(values.into_iter().collect()),
            Self::First(_) | Self::Sample { .. } => Value::Null,
        }
    }

    /// Adds the result of [`Accumulator::into_state`] in a shard.
    pub(super) fn merge(&mut self, state: &Value, budget: &Budget<'_>) -> Result<(), CmdError> {
        use Value::Number;

        match (self, elements_of(state)) {
            (Self::Count(count), &[Number(more)]) => *count += more as u64,
            (Self::Summary(summary), &[Number(count), Number(sum), Number(least), Number(greatest)]) => {
                summary.add(Summary { count, sum, least, greatest });
            }
            (accumulator, _) => accumulator.add_elements(state, budget)?,
        }
        Ok(())
    }
}

impl Reducer {
    /// Whether its result depends on the order of the rows, so that one member has to see all of them.
    pub(super) fn depends_on_order(&self) -> bool {
        matches!(self.kind, ReducerKind::FirstValue(_) | ReducerKind::Sample(_))
    }

    /// The fields that it reads.
    pub(super) fn properties(&self) -> impl Iterator<Item = &[u8]> {
        let order = if let ReducerKind::FirstValue(Some((name, _))) = &self.kind { Some(name) } else { None };
        self.property.iter().chain(order).map(Vec::as_slice)
    }

    pub(super) fn begin(&self) -> Accumulator {
        match self.kind {
            ReducerKind::Count => Accumulator::Count(0),
            ReducerKind::CountDistinct | ReducerKind::ToList => Accumulator::Distinct(BTreeSet::new()),
            ReducerKind::FirstValue(_) => Accumulator::First(None),
            ReducerKind::Sample(_) => Accumulator::Sample { seen: 0, values: Vec::new() },
            ReducerKind::Deviation | ReducerKind::Quantile(_) => Accumulator::Numbers(Vec::new()),
            ReducerKind::Sum | ReducerKind::Min | ReducerKind::Max | ReducerKind::Average => {
                Accumulator::Summary(Summary::EMPTY)
            }
        }
    }

    pub(super) fn add(&self, accumulator: &mut Accumulator, row: &Row, budget: &Budget<'_>) -> Result<(), CmdError> {
        let present = self.property.as_ref().and_then(|name| row.get(name));
        let value = present.unwrap_or(&Value::Null);

        match (accumulator, &self.kind) {
            (Accumulator::Count(count), _) => *count += 1,
            (Accumulator::First(first), ReducerKind::FirstValue(order)) => {
                let key = order.as_ref().map_or(&Value::Null, |(name, _)| row.value(name));
                let precedes =
                    |other: &Value| order.as_ref().is_some_and(|(_, direction)| direction.compare(key, other).is_lt());
                if first.as_ref().is_none_or(|(_, present)| precedes(present)) {
                    let former_bytes = first.as_ref().map_or(0, |(value, key)| value.bytes() + key.bytes());
                    budget.reserve((value.bytes() + key.bytes()).saturating_sub(former_bytes))?;
                    *first = Some((value.clone(), key.clone()));
                }
            }
            _ if present.is_none() => {}
            (Accumulator::Sample { seen, values }, ReducerKind::Sample(size)) => {
                // Reservoir sampling. The crate has no source of randomness, so a hash stands in for it.
                *seen += 1;
                let random = xxh3_64(&row.rank.key) ^ xxh3_64(&seen.to_le_bytes());
                if values.len() < *size {
                    budget.reserve(value.bytes())?;
                    values.push(value.clone());
                } else if let Some(replaced) = values.get_mut((random % *seen) as usize) {
                    budget.reserve(value.bytes().saturating_sub(replaced.bytes()))?;
                    replaced.clone_from(value);
                }
            }
            // As in Redis, these reducers do not look into a list.
            (Accumulator::Summary(_), _) if matches!(value, Value::List(_)) => {}
            (accumulator, ReducerKind::CountDistinct) => match value {
                Value::Null => {}
                Value::List(elements) => accumulator.add_elements(&identity_of(elements), budget)?,
                single => accumulator.add_elements(single, budget)?,
            },
            (accumulator, _) => accumulator.add_elements(value, budget)?,
        }
        Ok(())
    }

    pub(super) fn finish(&self, accumulator: Accumulator) -> Value {
        match (accumulator, &self.kind) {
            (Accumulator::Count(count), _) => Value::Number(count as f64),
            (Accumulator::Summary(summary), ReducerKind::Min) => Value::Number(summary.least),
            (Accumulator::Summary(summary), ReducerKind::Max) => Value::Number(summary.greatest),
            (Accumulator::Summary(summary), ReducerKind::Average) => Value::Number(summary.sum / summary.count),
            (Accumulator::Summary(summary), _) if summary.count == 0.0 => Value::Number(f64::NAN),
            (Accumulator::Summary(summary), _) => Value::Number(summary.sum),
            (Accumulator::Numbers(numbers), ReducerKind::Quantile(fraction)) => {
                Value::Number(quantile(numbers, *fraction))
            }
            (Accumulator::Numbers(numbers), _) => Value::Number(deviation(&numbers)),
            (Accumulator::Distinct(values), ReducerKind::ToList) => Value::List(values.into_iter().collect()),
            (Accumulator::Distinct(values), _) => Value::Number(values.len() as f64),
            (Accumulator::First(first), _) => first.map_or(Value::Null, |(value, _)| value),
            (Accumulator::Sample { values, .. }, _) => Value::List(values),
        }
    }
}

/// The standard deviation of a sample.
fn deviation(numbers: &[f64]) -> f64 {
    if numbers.len() < 2 {
        return 0.0;
    }

    let count = numbers.len() as f64;
    let mean = numbers.iter().sum::<f64>() / count;
    let squares: f64 = numbers.iter().map(|number| (number - mean).powi(2)).sum();
    (squares / (count - 1.0)).sqrt()
}

fn quantile(mut numbers: Vec<f64>, fraction: f64) -> f64 {
    if numbers.is_empty() {
        return f64::NAN;
    }

    let position = ((fraction * numbers.len() as f64).ceil() as usize).clamp(1, numbers.len()) - 1;
    *numbers.select_nth_unstable_by(position, f64::total_cmp).1
}
