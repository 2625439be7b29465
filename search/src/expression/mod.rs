//! Computes the values of expressions, with the conversions between types that Redis makes. The keyspace parses them,
//! because the FILTER of a definition is replicated.

pub(crate) mod document_filter;
mod functions;
mod times;

use std::borrow::Cow;
use std::cmp::Ordering;

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::expression::{Arithmetic, Comparison, Function, Operator};
pub(crate) use quorate_keyspace::schema::expression::{Expression, MATCHED_TERMS, parse};

use crate::budget::Budget;
use crate::value::Value;

/// The name of a document's key among its properties.
pub(crate) const KEY: &[u8] = b"__key";

/// Maximum number of the terms that `matched_terms` returns, as in Redis.
pub(crate) const MAX_MATCHED_TERMS: usize = 100;

/// What a missing property does as the operand of a comparison, of `&&` or of `||`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MissingOperand {
    /// In a query.
    Fails,
    /// In the FILTER of a definition.
    IsFalse,
}

/// Computes expressions for one row or document.
pub(crate) struct Evaluator<'a> {
    pub(crate) properties: &'a [(Vec<u8>, Value)],
    pub(crate) missing_operand: MissingOperand,
    pub(crate) budget: &'a Budget<'a>,
}

/// The result of an expression that may only name a property.
enum Operand<'a> {
    Value(Cow<'a, Value>),
    /// The row lacks the property with this name.
    Missing(&'a [u8]),
}

impl<'a> Operand<'a> {
    fn of_bool(is_true: bool) -> Self {
        Self::Value(Cow::Owned(Value::of_bool(is_true)))
    }

    fn required(self) -> Result<Cow<'a, Value>, CmdError> {
        match self {
            Self::Value(value) => Ok(value),
            Self::Missing(name) => Err(CmdError::new(format!(
                "Could not find the value for a parameter name, consider using EXISTS if applicable for {}",
                CmdError::excerpt(name)
            ))),
        }
    }
}

impl<'a> Evaluator<'a> {
    pub(crate) fn value(&self, expression: &'a Expression) -> Result<Cow<'a, Value>, CmdError> {
        self.operand(expression)?.required()
    }

    fn property(&self, name: &[u8]) -> Option<&'a Value> {
        self.properties.iter().find(|(own, _)| own == name).map(|(_, value)| value)
    }

    fn operand(&self, expression: &'a Expression) -> Result<Operand<'a>, CmdError> {
        let computed = |value: Value| Operand::Value(Cow::Owned(value));
        let operand = match expression {
            Expression::Null => computed(Value::Null),
            Expression::Number(number) => computed(Value::Number(*number)),
            Expression::Text(text) => computed(Value::Text(text.clone())),
            Expression::Property(name) => match self.property(name) {
                Some(value) => Operand::Value(Cow::Borrowed(value)),
                None => Operand::Missing(name),
            },
            Expression::Not(inner) => Operand::of_bool(!self.value(inner)?.is_true()),
            Expression::Chain(first, others) => {
                let mut left = self.operand(first)?;
                for (operator, right) in others {
                    left = computed(self.apply(*operator, left, right)?);
                }
                left
            }
            Expression::Call(function, arguments) => self.call(*function, arguments)?,
        };

        let bytes = if let Operand::Value(value) = &operand { value.bytes() } else { 0 };
        self.budget.spend_on_bytes(bytes)?;
        Ok(operand)
    }

    fn call(&self, function: Function, arguments: &'a [Expression]) -> Result<Operand<'a>, CmdError> {
        match (function, arguments) {
            // As in Redis, a null value exists.
            (Function::Exists, [only]) => Ok(Operand::of_bool(matches!(self.operand(only)?, Operand::Value(_)))),
            (Function::Case, [condition, then, otherwise]) => {
                self.operand(if self.value(condition)?.is_true() { then } else { otherwise })
            }
            (Function::MatchedTerms, _) => Ok(Operand::Value(Cow::Owned(self.matched_terms(arguments.first())?))),
            _ => {
                let mut values = Vec::with_capacity(arguments.len());
                let mut computed_bytes = 0;
                for argument in arguments {
                    let value = self.value(argument)?;
                    computed_bytes += if let Cow::Owned(computed) = &value { computed.bytes() } else { 0 };
                    functions::check_size(computed_bytes)?;
                    values.push(value);
                }
                Ok(Operand::Value(Cow::Owned(functions::call(function, &values, self.budget)?)))
            }
        }
    }

    /// Null for a group, and for a document that has matched through no term. An invalid maximum is ignored.
    fn matched_terms(&self, most: Option<&'a Expression>) -> Result<Value, CmdError> {
        let most = most.map(|most| self.value(most)).transpose()?.and_then(|most| most.to_number());
        let most = most.filter(|most| *most >= 1.0).map_or(MAX_MATCHED_TERMS, |most| most as usize);

        Ok(match self.property(MATCHED_TERMS) {
            Some(Value::List(terms)) if !terms.is_empty() => Value::List(terms.iter().take(most).cloned().collect()),
            _ => Value::Null,
        })
    }

    /// `&&` and `||` evaluate their right operand only if they need it.
    fn apply(&self, operator: Operator, left: Operand<'a>, right: &'a Expression) -> Result<Value, CmdError> {
        let is_true = match operator {
            Operator::Or => self.is_true(left)? || self.is_true(self.operand(right)?)?,
            Operator::And => self.is_true(left)? && self.is_true(self.operand(right)?)?,
            Operator::Comparison(comparison) => match (self.tolerated(left)?, self.tolerated(self.operand(right)?)?) {
                (Some(left), Some(right)) => holds(comparison, left.plain(), right.plain())?,
                _ => false,
            },
            Operator::Arithmetic(arithmetic) => {
                let left = number_of(&*left.required()?)?;
                let right = number_of(&*self.value(right)?)?;
                return Ok(Value::Number(compute(arithmetic, left, right)));
            }
        };
        Ok(Value::of_bool(is_true))
    }

    fn is_true(&self, operand: Operand<'a>) -> Result<bool, CmdError> {
        Ok(self.tolerated(operand)?.is_some_and(|value| value.is_true()))
    }

    /// `None` for a missing operand that counts as false.
    fn tolerated(&self, operand: Operand<'a>) -> Result<Option<Cow<'a, Value>>, CmdError> {
        match operand {
            Operand::Missing(_) if self.missing_operand == MissingOperand::IsFalse => Ok(None),
            other => other.required().map(Some),
        }
    }
}

fn compute(arithmetic: Arithmetic, left: f64, right: f64) -> f64 {
    match arithmetic {
        Arithmetic::Add => left + right,
        Arithmetic::Subtract => left - right,
        Arithmetic::Multiply => left * right,
        Arithmetic::Divide => left / right,
        Arithmetic::Remainder => left % right,
        Arithmetic::Power => left.powf(right),
    }
}

fn number_of(value: &Value) -> Result<f64, CmdError> {
    let error = || format!("Could not convert value to a number: `{}`", CmdError::excerpt(&value.to_text()));
    value.to_number().ok_or_else(|| CmdError::new(error()))
}

fn holds(comparison: Comparison, left: &Value, right: &Value) -> Result<bool, CmdError> {
    let ordering = compare(left, right);
    Ok(match comparison {
        Comparison::Equal => ordering.is_ok_and(Ordering::is_eq),
        Comparison::Unequal => !ordering.is_ok_and(Ordering::is_eq),
        Comparison::Less => ordering?.is_lt(),
        Comparison::LessOrEqual => ordering?.is_le(),
        Comparison::Greater => ordering?.is_gt(),
        Comparison::GreaterOrEqual => ordering?.is_ge(),
    })
}

/// Null is less than any other value. A value that is compared with a number has to spell one. Two lists are compared
/// by their first elements.
fn compare(left: &Value, right: &Value) -> Result<Ordering, CmdError> {
    let number = |value: &Value| {
        let error = || format!("Error converting string '{}' to number", CmdError::excerpt(&value.to_text()));
        value.to_number().ok_or_else(|| CmdError::new(error()))
    };

    match (left, right) {
        (Value::Null, _) | (_, Value::Null) => Ok(left.cmp(right)),
        (Value::Number(_), _) | (_, Value::Number(_)) => {
            Ok(number(left)?.partial_cmp(&number(right)?).unwrap_or(Ordering::Equal))
        }
        (Value::List(one), Value::List(other)) => match one.first().zip(other.first()) {
            Some((one, other)) => compare(one.plain(), other.plain()),
            None => Ok(one.len().cmp(&other.len())),
        },
        _ => Ok(left.to_text().cmp(&right.to_text())),
    }
}
