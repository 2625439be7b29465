//! The values in the rows of a result.

use std::borrow::Cow;
use std::cmp::Ordering;

use quorate_keyspace::number::strtod;

/// The number of significant digits with which Redis prints a fraction in a row.
const DIGITS: usize = 12;

/// A value of a row.
#[derive(Clone, Debug)]
pub(crate) enum Value {
    Null,
    Number(f64),
    Text(Vec<u8>),
    List(Vec<Value>),
    Matches(Box<PathMatches>),
}

/// From dialect 3 on: all that a path matches in a JSON document.
#[derive(Clone, Debug)]
pub(crate) struct PathMatches {
    /// Steps compute with this: the first match, or its first element. It is null, a number or a string.
    pub(crate) first: Value,
    /// Replies show this: the text of an array with all matches.
    pub(crate) json: Vec<u8>,
}

/// Parses a number in a document or in a query. It may be infinite.
pub(crate) fn parse_number(text: &[u8]) -> Option<f64> {
    strtod(text).filter(|number| !number.is_nan() && !text.is_empty())
}

/// The number that a string spells in an expression. It may be `inf` or `nan`, but neither hexadecimal nor too large.
fn spelled_number(text: &[u8]) -> Option<f64> {
    let number: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    let has_overflowed = number.is_infinite() && text.iter().any(u8::is_ascii_digit);
    (!has_overflowed).then_some(number)
}

/// Prints an integer exactly, and any other number like C's `%.12g`.
pub(crate) fn format_number(number: f64) -> String {
    if number.is_nan() {
        return "nan".to_owned();
    }
    if number.is_infinite() {
        return if number > 0.0 { "inf" } else { "-inf" }.to_owned();
    }
    if number.fract() == 0.0 && number.abs() < i64::MAX as f64 {
        return (number as i64).to_string();
    }

    let without_zeros = |digits: &str| match digits.contains('.') {
        true => digits.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => digits.to_owned(),
    };
    let scientific = format!("{number:.*e}", DIGITS - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if (-4..DIGITS as i32).contains(&exponent) {
        let decimals = (DIGITS as i32 - 1 - exponent) as usize;
        return without_zeros(&format!("{number:.decimals$}"));
    }

    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{}e{sign}{:02}", without_zeros(mantissa), exponent.abs())
}

impl Value {
    pub(crate) fn of_bool(is_true: bool) -> Self {
        Self::Number(u8::from(is_true).into())
    }

    /// The value with which steps compute. It is never [`Value::Matches`].
    pub(crate) fn plain(&self) -> &Self {
        if let Self::Matches(matches) = self { &matches.first } else { self }
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self.plain(), Self::Null)
    }

    pub(crate) fn is_true(&self) -> bool {
        match self {
            Self::Null => false,
            Self::Number(number) => *number != 0.0,
            Self::Text(text) => !text.is_empty(),
            Self::List(values) => !values.is_empty(),
            Self::Matches(matches) => matches.first.is_true(),
        }
    }

    /// The number that it is or spells.
    pub(crate) fn to_number(&self) -> Option<f64> {
        match self {
            Self::Number(number) => Some(*number),
            Self::Text(text) => spelled_number(text),
            Self::Null | Self::List(_) => None,
            Self::Matches(matches) => matches.first.to_number(),
        }
    }

    /// The text of a number or a string; empty for other values.
    pub(crate) fn to_text(&self) -> Cow<'_, [u8]> {
        match self {
            Self::Number(number) => format_number(*number).into_bytes().into(),
            Self::Text(text) => text.into(),
            Self::Null | Self::List(_) => Cow::default(),
            Self::Matches(matches) => matches.first.to_text(),
        }
    }

    /// Its estimated memory.
    pub(crate) fn bytes(&self) -> usize {
        let content = match self {
            Self::Null | Self::Number(_) => 0,
            Self::Text(text) => text.len(),
            Self::List(values) => values.iter().map(Self::bytes).sum(),
            Self::Matches(matches) => matches.first.bytes() + size_of::<Vec<u8>>() + matches.json.len(),
        };
        size_of::<Self>() + content
    }

    /// The position of its type in the order of values.
    fn type_rank(&self) -> u8 {
        match self {
            Self::Null => 0,
            Self::Number(_) => 1,
            Self::Text(_) => 2,
            Self::List(_) => 3,
            Self::Matches(matches) => matches.first.type_rank(),
        }
    }
}

/// A total order, for sorting and grouping. The comparisons in expressions also convert between strings and numbers.
impl Ord for Value {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self.plain(), other.plain()) {
            (Self::Number(one), Self::Number(other)) => {
                one.partial_cmp(other).unwrap_or_else(|| one.is_nan().cmp(&other.is_nan()))
            }
            (Self::Text(one), Self::Text(other)) => one.cmp(other),
            (Self::List(one), Self::List(other)) => one.cmp(other),
            _ => self.type_rank().cmp(&other.type_rank()),
        }
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Value {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_printed_like_redis_does() {
        let cases = [
            (3.0, "3"),
            (-0.5, "-0.5"),
            (1.0 / 3.0, "0.333333333333"),
            (-2.384_185_791_015_625e-7, "-2.38418579102e-07"),
            (1e30, "1e+30"),
            (1_700_000_000_000.0, "1700000000000"),
            (0.999_999_999_999_9, "1"),
        ];
        for (number, text) in cases {
            assert_eq!(format_number(number), text);
        }
    }
}
