//! The functions of expressions.

use std::borrow::Cow;

use quorate_keyspace::CmdError;
use quorate_keyspace::schema::expression::{Function, Math};

use super::times;
use crate::budget::Budget;
use crate::place::Place;
use crate::value::Value;

/// Maximum size of a computed value, and of the computed arguments of one call.
const MAX_COMPUTED_BYTES: usize = 16 << 20;
/// Maximum number of the parts that `split` returns, as in Redis.
const MAX_PARTS: usize = 1024;

pub(super) fn check_size(bytes: usize) -> Result<(), CmdError> {
    if bytes > MAX_COMPUTED_BYTES { Err(CmdError::fixed("ERR an expression computes more than 16 MB")) } else { Ok(()) }
}

/// The number of `values` must be one that the parser allows for the function.
pub(super) fn call(function: Function, values: &[Cow<'_, Value>], budget: &Budget<'_>) -> Result<Value, CmdError> {
    let first = values[0].plain();
    let text = |at: usize| match values[at].plain() {
        Value::Text(text) => Ok(text.as_slice()),
        _ => Err(CmdError::new(format!("Invalid type for argument {at} of a function: expected a string"))),
    };
    let text_or = |at: usize, default: &'static [u8]| if at < values.len() { text(at) } else { Ok(default) };
    let number = |at: usize| match values[at].plain() {
        Value::Number(number) => Ok(*number),
        _ => Err(CmdError::new(format!("Invalid type for argument {at} of a function: expected a number"))),
    };
    let text_or_null = |text: Option<Vec<u8>>| text.map_or(Value::Null, Value::Text);
    let number_or_null = |number: Option<i64>| number.map_or(Value::Null, |number| Value::Number(number as f64));

    Ok(match function {
        Function::Math(math) => Value::Number(first.to_number().map_or(f64::NAN, |number| compute(math, number))),
        Function::Calendar(part) => number_or_null(first.to_number().and_then(|seconds| times::part(part, seconds))),
        // As in Redis, only ASCII letters change.
        Function::Lower => text_or_null(text(0).ok().map(<[u8]>::to_ascii_lowercase)),
        Function::Upper => text_or_null(text(0).ok().map(<[u8]>::to_ascii_uppercase)),
        Function::Length => Value::Number(text(0)?.len() as f64),
        Function::StartsWith => Value::of_bool(text(0)?.starts_with(text(1)?)),
        Function::Contains => Value::Number(occurrences(text(0)?, text(1)?, budget)? as f64),
        Function::Substring => Value::Text(substring(text(0)?, number(1)? as i64, number(2)? as i64).to_vec()),
        Function::Format => Value::Text(format(text(0)?, &values[1..])?),
        Function::Split => split(text(0)?, text_or(1, b",")?, text_or(2, b" ")?),
        Function::ToNumber => {
            let error = || format!("to_number: cannot convert string '{}'", CmdError::excerpt(&first.to_text()));
            Value::Number(first.to_number().ok_or_else(|| CmdError::new(error()))?)
        }
        Function::ToText => Value::Text(first.to_text().into_owned()),
        Function::FormatTime => {
            let format = text_or(1, b"%FT%TZ")?;
            text_or_null(first.to_number().and_then(|seconds| times::format(seconds, format)))
        }
        Function::ParseTime => number_or_null(times::parse(text(0)?, text(1)?)),
        Function::GeoDistance => Value::Number(distance(values).unwrap_or(f64::NAN)),
        Function::Exists | Function::Case | Function::MatchedTerms => {
            unreachable!("the evaluator computes these itself")
        }
    })
}

fn compute(math: Math, number: f64) -> f64 {
    match math {
        Math::Abs => number.abs(),
        Math::Ceil => number.ceil(),
        Math::Floor => number.floor(),
        Math::Exp => number.exp(),
        Math::Log => number.ln(),
        Math::Log2 => number.log2(),
        Math::Sqrt => number.sqrt(),
    }
}

/// Overlapping occurrences count too.
fn occurrences(text: &[u8], part: &[u8], budget: &Budget<'_>) -> Result<usize, CmdError> {
    if part.is_empty() {
        return Ok(text.len() + 1);
    }

    let finder = memchr::memmem::Finder::new(part);
    let next = |previous: &usize| Some(previous + 1 + finder.find(&text[previous + 1..])?);
    std::iter::successors(finder.find(text), next).map(|_| budget.spend_on_bytes(part.len()).map(|()| 1)).sum()
}

/// A negative offset counts from the end. A negative length leaves that many bytes out at the end. As in Redis, an
/// offset before the start gives nothing.
fn substring(text: &[u8], offset: i64, length: i64) -> &[u8] {
    let size = text.len() as i64;
    let start = if offset < 0 { size.saturating_add(offset) } else { offset };
    if !(0..size).contains(&start) {
        return b"";
    }

    let end = if length < 0 { size.saturating_add(length) } else { start.saturating_add(length) };
    &text[start as usize..end.clamp(start, size) as usize]
}

fn format(pattern: &[u8], values: &[Cow<'_, Value>]) -> Result<Vec<u8>, CmdError> {
    let mut text = Vec::new();
    let mut values = values.iter();
    let mut bytes = pattern.iter();

    while let Some(byte) = bytes.next() {
        match (*byte == b'%').then(|| bytes.next()) {
            None => text.push(*byte),
            Some(Some(b'%')) => text.push(b'%'),
            Some(Some(b's')) => {
                let value = values.next().ok_or(CmdError::fixed("Not enough arguments for format"))?;
                let piece = if value.is_null() { Cow::Borrowed(&b"(null)"[..]) } else { value.to_text() };
                check_size(text.len() + piece.len())?;
                text.extend_from_slice(&piece);
            }
            Some(None) => return Err(CmdError::fixed("Bad format string! It ends with %")),
            Some(_) => return Err(CmdError::fixed("Unknown format specifier passed; format knows only %s and %%")),
        }
    }
    Ok(text)
}

fn split(text: &[u8], separators: &[u8], padding: &[u8]) -> Value {
    let set_of = |bytes: &[u8]| std::array::from_fn::<bool, 256, _>(|byte| bytes.contains(&(byte as u8)));
    let is_separator = set_of(separators);
    let is_padding = set_of(padding);

    let trimmed = |part: &[u8]| {
        let start = part.iter().position(|byte| !is_padding[usize::from(*byte)])?;
        let last = part.iter().rposition(|byte| !is_padding[usize::from(*byte)])?;
        Some(Value::Text(part[start..=last].to_vec()))
    };
    Value::List(text.split(|byte| is_separator[usize::from(*byte)]).filter_map(trimmed).take(MAX_PARTS).collect())
}

/// The meters between two places, each given as one string or as two numbers. Any coordinates are accepted.
fn distance(values: &[Cow<'_, Value>]) -> Option<f64> {
    let mut values = values.iter();
    let mut place = || {
        let first = values.next()?;
        match first.to_number() {
            Some(longitude) => Some(Place { longitude, latitude: values.next()?.to_number()? }),
            None => Place::parse_unchecked(&first.to_text()),
        }
    };

    let meters = place()?.meters_to(place()?);
    values.next().is_none().then_some((meters * 100.0).round() / 100.0)
}
