//! The expressions of APPLY and FILTER, and their values. The conversions between types are those of Redis.

use std::borrow::Cow;
use std::cmp::Ordering;

use quorate_keyspace::CmdError;

use super::functions::Function;
use crate::budget::Budget;
use crate::row::Row;
use crate::value::Value;

#[derive(Debug)]
pub(crate) enum Expression {
    Constant(Value),
    Property(Vec<u8>),
    Not(Box<Expression>),
    /// Operators of one precedence, from left to right. A long chain thus needs no deep recursion.
    Chain(Box<Expression>, Vec<(Operator, Expression)>),
    Call(Function, Vec<Expression>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operator {
    Or,
    And,
    Equal,
    Unequal,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
    Power,
}

impl Expression {
    pub(super) fn collect_properties<'a>(&'a self, names: &mut Vec<&'a [u8]>) {
        match self {
            Self::Constant(_) => {}
            Self::Property(name) => names.push(name),
            Self::Not(operand) => operand.collect_properties(names),
            Self::Chain(first, others) => {
                first.collect_properties(names);
                others.iter().for_each(|(_, operand)| operand.collect_properties(names));
            }
            Self::Call(_, arguments) => arguments.iter().for_each(|argument| argument.collect_properties(names)),
        }
    }

    pub(super) fn evaluate<'a>(&'a self, row: &'a Row, budget: &Budget<'_>) -> Result<Cow<'a, Value>, CmdError> {
        let value = match self {
            Self::Constant(value) => Cow::Borrowed(value),
            Self::Property(name) => Cow::Borrowed(row.get(name).ok_or_else(|| missing(name))?),
            Self::Not(operand) => Cow::Owned(Value::of_bool(!operand.evaluate(row, budget)?.is_true())),
            Self::Chain(first, others) => {
                let mut value = first.evaluate(row, budget)?;
                for (operator, operand) in others {
                    value = Cow::Owned(operator.apply(&value, || operand.evaluate(row, budget))?);
                }
                value
            }
            Self::Call(function, arguments) => call(*function, arguments, row, budget)?,
        };
        budget.spend_on_bytes(value.bytes())?;
        Ok(value)
    }
}

fn missing(name: &[u8]) -> CmdError {
    let name = CmdError::excerpt(name);
    CmdError::new(format!(
        "Could not find the value for a parameter name, consider using EXISTS if applicable for {name}"
    ))
}

fn call<'a>(
    function: Function,
    arguments: &'a [Expression],
    row: &'a Row,
    budget: &Budget<'_>,
) -> Result<Cow<'a, Value>, CmdError> {
    match (function, arguments) {
        (Function::Exists, [Expression::Property(name)]) => Ok(Cow::Owned(Value::of_bool(row.get(name).is_some()))),
        (Function::Case, [condition, then, otherwise]) => {
            let chosen = if condition.evaluate(row, budget)?.is_true() { then } else { otherwise };
            chosen.evaluate(row, budget)
        }
        _ => {
            let mut values = Vec::with_capacity(arguments.len());
            let mut computed_bytes = 0;
            for argument in arguments {
                let value = argument.evaluate(row, budget)?;
                computed_bytes += if let Cow::Owned(computed) = &value { computed.bytes() } else { 0 };
                super::functions::check_size(computed_bytes)?;
                values.push(value);
            }
            function.call(&values, budget).map(Cow::Owned)
        }
    }
}

impl Operator {
    /// `&&` and `||` evaluate their right operand only if they need it.
    fn apply<'a>(
        self,
        left: &Value,
        right: impl FnOnce() -> Result<Cow<'a, Value>, CmdError>,
    ) -> Result<Value, CmdError> {
        let is_true = match self {
            Self::Or => left.is_true() || right()?.is_true(),
            Self::And => left.is_true() && right()?.is_true(),
            Self::Equal => compare(left, &*right()?).is_ok_and(Ordering::is_eq),
            Self::Unequal => !compare(left, &*right()?).is_ok_and(Ordering::is_eq),
            Self::Less => compare(left, &*right()?)?.is_lt(),
            Self::LessOrEqual => compare(left, &*right()?)?.is_le(),
            Self::Greater => compare(left, &*right()?)?.is_gt(),
            Self::GreaterOrEqual => compare(left, &*right()?)?.is_ge(),
            _ => return self.compute(left, &*right()?).map(Value::Number),
        };
        Ok(Value::of_bool(is_true))
    }

    fn compute(self, left: &Value, right: &Value) -> Result<f64, CmdError> {
        let left = number_of(left)?;
        let right = number_of(right)?;
        Ok(match self {
            Self::Add => left + right,
            Self::Subtract => left - right,
            Self::Multiply => left * right,
            Self::Divide if right == 0.0 => f64::NAN,
            Self::Divide => left / right,
            Self::Remainder => left % right,
            _ => left.powf(right),
        })
    }
}

fn number_of(value: &Value) -> Result<f64, CmdError> {
    let error = || format!("Could not convert value to a number: `{}`", CmdError::excerpt(&value.to_text()));
    value.to_number().ok_or_else(|| CmdError::new(error()))
}

/// A string that is compared with a number has to spell one.
fn compare(left: &Value, right: &Value) -> Result<Ordering, CmdError> {
    match (left, right) {
        (Value::Number(_), Value::Number(_) | Value::Text(_)) | (Value::Text(_), Value::Number(_)) => {
            Ok(number_of(left)?.partial_cmp(&number_of(right)?).unwrap_or(Ordering::Equal))
        }
        _ => Ok(left.cmp(right)),
    }
}
