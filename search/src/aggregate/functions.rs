//! The functions of expressions.

use std::borrow::Cow;
use std::fmt::Write;
use std::ops::RangeInclusive;

use chrono::format::{Parsed, StrftimeItems};
use chrono::{DateTime, Datelike, NaiveDate, NaiveDateTime, NaiveTime, Timelike};
use quorate_keyspace::CmdError;

use crate::budget::Budget;
use crate::place::Place;
use crate::value::Value;

/// Maximum size of a computed value, and of the computed arguments of one call.
const MAX_COMPUTED_BYTES: usize = 16 << 20;
/// Maximum number of the parts that `split` returns, as in Redis.
const MAX_PARTS: usize = 1024;
/// Maximum length of the format of a time.
const MAX_TIME_FORMAT_BYTES: usize = 1024;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Function {
    Math(fn(f64) -> f64),
    /// A part of a time, or the start of a period as a time.
    Calendar(fn(NaiveDateTime) -> Option<i64>),
    Lower,
    Upper,
    Length,
    StartsWith,
    Contains,
    Substring,
    Format,
    Split,
    ToNumber,
    ToText,
    FormatTime,
    ParseTime,
    GeoDistance,
    Exists,
    Case,
}

pub(super) fn check_size(bytes: usize) -> Result<(), CmdError> {
    if bytes > MAX_COMPUTED_BYTES { Err(CmdError::fixed("ERR an expression computes more than 16 MB")) } else { Ok(()) }
}

fn seconds(time: NaiveDateTime) -> i64 {
    time.and_utc().timestamp()
}

fn midnight(date: NaiveDate) -> i64 {
    seconds(date.and_time(NaiveTime::MIN))
}

impl Function {
    /// The function with this name in lower case, and its possible numbers of arguments.
    pub(super) fn named(name: &[u8]) -> Option<(Self, RangeInclusive<usize>)> {
        let function = match name {
            b"abs" => Self::Math(f64::abs),
            b"ceil" => Self::Math(f64::ceil),
            b"floor" => Self::Math(f64::floor),
            b"exp" => Self::Math(f64::exp),
            b"log" => Self::Math(f64::ln),
            b"log2" => Self::Math(f64::log2),
            b"sqrt" => Self::Math(f64::sqrt),
            b"minute" => Self::Calendar(|time| time.with_second(0).map(seconds)),
            b"hour" => Self::Calendar(|time| time.with_second(0)?.with_minute(0).map(seconds)),
            b"day" => Self::Calendar(|time| Some(midnight(time.date()))),
            b"month" => Self::Calendar(|time| time.date().with_day(1).map(midnight)),
            b"year" => Self::Calendar(|time| Some(time.year().into())),
            b"dayofweek" => Self::Calendar(|time| Some(time.weekday().num_days_from_sunday().into())),
            b"dayofmonth" => Self::Calendar(|time| Some(time.day().into())),
            b"dayofyear" => Self::Calendar(|time| Some(time.ordinal0().into())),
            b"monthofyear" => Self::Calendar(|time| Some(time.month0().into())),
            b"lower" => Self::Lower,
            b"upper" => Self::Upper,
            b"strlen" => Self::Length,
            b"to_number" => Self::ToNumber,
            b"to_str" => Self::ToText,
            b"exists" => Self::Exists,
            b"startswith" => return Some((Self::StartsWith, 2..=2)),
            b"contains" => return Some((Self::Contains, 2..=2)),
            b"substr" => return Some((Self::Substring, 3..=3)),
            b"format" => return Some((Self::Format, 1..=usize::MAX)),
            b"split" => return Some((Self::Split, 1..=3)),
            b"timefmt" => return Some((Self::FormatTime, 1..=2)),
            b"parsetime" => return Some((Self::ParseTime, 2..=2)),
            b"geodistance" => return Some((Self::GeoDistance, 2..=4)),
            b"case" => return Some((Self::Case, 3..=3)),
            _ => return None,
        };
        Some((function, 1..=1))
    }

    /// The number of `values` must be one that [`Function::named`] allows.
    pub(super) fn call(self, values: &[Cow<'_, Value>], budget: &Budget<'_>) -> Result<Value, CmdError> {
        let first = &*values[0];
        let text = |at: usize| match &*values[at] {
            Value::Text(text) => Ok(text.as_slice()),
            _ => Err(CmdError::new(format!("Invalid type for argument {at} of a function: expected a string"))),
        };
        let text_or = |at: usize, default: &'static [u8]| if at < values.len() { text(at) } else { Ok(default) };
        let number = |at: usize| match &*values[at] {
            Value::Number(number) => Ok(*number),
            _ => Err(CmdError::new(format!("Invalid type for argument {at} of a function: expected a number"))),
        };
        let or_null = |value: Option<Value>| value.unwrap_or(Value::Null);

        Ok(match self {
            Self::Math(compute) => Value::Number(first.to_number().map_or(f64::NAN, compute)),
            Self::Calendar(part) => or_null(time_of(first).and_then(part).map(|part| Value::Number(part as f64))),
            Self::Lower => or_null(text(0).ok().map(lower_case).map(Value::Text)),
            Self::Upper => or_null(text(0).ok().map(upper_case).map(Value::Text)),
            Self::Length => Value::Number(text(0)?.len() as f64),
            Self::StartsWith => Value::of_bool(text(0)?.starts_with(text(1)?)),
            Self::Contains => Value::Number(occurrences(text(0)?, text(1)?, budget)? as f64),
            Self::Substring => Value::Text(substring(text(0)?, number(1)? as i64, number(2)? as i64).to_vec()),
            Self::Format => Value::Text(format(text(0)?, &values[1..])?),
            Self::Split => split(text(0)?, text_or(1, b",")?, text_or(2, b" ")?),
            Self::ToNumber => {
                Value::Number(first.to_number().ok_or(CmdError::fixed("to_number: cannot convert the value"))?)
            }
            Self::ToText => Value::Text(first.to_text().into_owned()),
            Self::FormatTime => or_null(format_time(first, text_or(1, b"%FT%TZ")?)),
            Self::ParseTime => or_null(parse_time(text(0)?, text(1)?).map(|time| Value::Number(time as f64))),
            Self::GeoDistance => Value::Number(distance(values).unwrap_or(f64::NAN)),
            // The expression itself evaluates `case`, and `exists` of a property.
            Self::Exists | Self::Case => Value::of_bool(!first.is_null()),
        })
    }
}

fn lower_case(text: &[u8]) -> Vec<u8> {
    std::str::from_utf8(text).map_or_else(|_| text.to_ascii_lowercase(), |text| text.to_lowercase().into_bytes())
}

fn upper_case(text: &[u8]) -> Vec<u8> {
    std::str::from_utf8(text).map_or_else(|_| text.to_ascii_uppercase(), |text| text.to_uppercase().into_bytes())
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

/// A negative offset counts from the end. A negative length leaves that many bytes out at the end.
fn substring(text: &[u8], offset: i64, length: i64) -> &[u8] {
    let size = text.len() as i64;
    let start = if offset < 0 { size.saturating_add(offset) } else { offset }.clamp(0, size);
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

/// The time that a value gives in seconds since 1970.
fn time_of(value: &Value) -> Option<NaiveDateTime> {
    let seconds = value.to_number().filter(|seconds| *seconds >= 0.0)?;
    Some(DateTime::from_timestamp(seconds as i64, 0)?.naive_utc())
}

fn format_time(value: &Value, format: &[u8]) -> Option<Value> {
    let format =
        std::str::from_utf8(format).ok().filter(|format| (1..=MAX_TIME_FORMAT_BYTES).contains(&format.len()))?;
    let time = DateTime::from_timestamp(value.to_number()? as i64, 0)?;
    let mut text = String::new();
    write!(text, "{}", time.format(format)).ok()?;
    Some(Value::Text(text.into_bytes()))
}

/// The parts that the format lacks are those of the start of 1970.
fn parse_time(text: &[u8], format: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(text).ok()?;
    let format = std::str::from_utf8(format).ok()?;
    let mut parts = Parsed::new();
    chrono::format::parse(&mut parts, text, StrftimeItems::new(format)).ok()?;
    if let Some(seconds) = parts.timestamp() {
        return Some(seconds);
    }

    // A setter fails if the part has another value already, which then stays.
    if parts.to_naive_date().is_err() {
        let has_year = parts.year().or(parts.year_mod_100()).is_some();
        if !has_year {
            let _ = parts.set_year(1970);
        }
        let _ = parts.set_month(1);
        let _ = parts.set_day(1);
    }
    let _ = parts.set_ampm(false);
    let _ = parts.set_hour12(12);
    let _ = parts.set_minute(0);
    parts.to_naive_datetime_with_offset(0).ok().map(seconds)
}

/// The meters between two places, each given as one string or as two numbers.
fn distance(values: &[Cow<'_, Value>]) -> Option<f64> {
    let mut values = values.iter();
    let mut place = || {
        let first = values.next()?;
        match first.to_number() {
            Some(longitude) => Place::new(longitude, values.next()?.to_number()?),
            None => Place::parse(&first.to_text()),
        }
    };
    Some((place()?.meters_to(place()?) * 100.0).round() / 100.0)
}
