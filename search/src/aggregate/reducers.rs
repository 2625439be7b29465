//! The functions of REDUCE. All are exact, because one member sees all rows of a group.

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
    Numbers(Vec<f64>),
    Distinct(BTreeSet<Value>),
    /// The value, and that by which its row is ordered.
    First(Option<(Value, Value)>),
    Sample {
        seen: u64,
        values: Vec<Value>,
    },
}

impl Reducer {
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
            _ => Accumulator::Numbers(Vec::new()),
        }
    }

    pub(super) fn add(&self, accumulator: &mut Accumulator, row: &Row, budget: &Budget<'_>) -> Result<(), CmdError> {
        let value = self.property.as_ref().map_or(&Value::Null, |name| row.value(name));
        let elements = match value {
            Value::Null => &[],
            Value::List(elements) => elements.as_slice(),
            single => std::slice::from_ref(single),
        };

        match (accumulator, &self.kind) {
            (Accumulator::Count(count), _) => *count += 1,
            (Accumulator::Numbers(numbers), _) => {
                budget.reserve(2 * elements.len() * size_of::<f64>())?;
                numbers.extend(elements.iter().filter_map(Value::to_number));
            }
            (Accumulator::Distinct(values), _) => {
                for element in elements {
                    if !values.contains(element) {
                        budget.reserve(size_of::<Value>() + element.bytes())?;
                        values.insert(element.clone());
                    }
                }
            }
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
            (Accumulator::Sample { seen, values }, ReducerKind::Sample(size)) if !value.is_null() => {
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
            _ => {}
        }
        Ok(())
    }

    pub(super) fn finish(&self, accumulator: Accumulator) -> Value {
        match (accumulator, &self.kind) {
            (Accumulator::Count(count), _) => Value::Number(count as f64),
            (Accumulator::Numbers(numbers), kind) => Value::Number(statistic(kind, numbers)),
            (Accumulator::Distinct(values), ReducerKind::ToList) => Value::List(values.into_iter().collect()),
            (Accumulator::Distinct(values), _) => Value::Number(values.len() as f64),
            (Accumulator::First(first), _) => first.map_or(Value::Null, |(value, _)| value),
            (Accumulator::Sample { values, .. }, _) => Value::List(values),
        }
    }
}

fn statistic(kind: &ReducerKind, mut numbers: Vec<f64>) -> f64 {
    let count = numbers.len() as f64;
    let sum = numbers.iter().fold(0.0, |sum, number| sum + number);

    match kind {
        ReducerKind::Min => numbers.into_iter().fold(f64::INFINITY, f64::min),
        ReducerKind::Max => numbers.into_iter().fold(f64::NEG_INFINITY, f64::max),
        ReducerKind::Average => sum / count,
        ReducerKind::Deviation if numbers.len() < 2 => 0.0,
        ReducerKind::Deviation => {
            let squares: f64 = numbers.iter().map(|number| (number - sum / count).powi(2)).sum();
            (squares / (count - 1.0)).sqrt()
        }
        ReducerKind::Quantile(_) if numbers.is_empty() => f64::NAN,
        ReducerKind::Quantile(fraction) => {
            let position = ((fraction * count).ceil() as usize).clamp(1, numbers.len()) - 1;
            *numbers.select_nth_unstable_by(position, f64::total_cmp).1
        }
        _ => sum,
    }
}
