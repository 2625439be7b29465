//! The names of the functions in expressions, and the numbers of their arguments.

use std::ops::RangeInclusive;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Function {
    Math(Math),
    Calendar(Calendar),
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
    MatchedTerms,
}

/// A function of one number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Math {
    Abs,
    Ceil,
    Floor,
    Exp,
    Log,
    Log2,
    Sqrt,
}

/// A part of a time, or the start of a period as a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Calendar {
    StartOfMinute,
    StartOfHour,
    StartOfDay,
    StartOfMonth,
    Year,
    DayOfWeek,
    DayOfMonth,
    DayOfYear,
    MonthOfYear,
}

impl Function {
    /// The function with this name in lower case.
    pub(super) fn named(name: &[u8]) -> Option<Self> {
        Some(match name {
            b"abs" => Self::Math(Math::Abs),
            b"ceil" => Self::Math(Math::Ceil),
            b"floor" => Self::Math(Math::Floor),
            b"exp" => Self::Math(Math::Exp),
            b"log" => Self::Math(Math::Log),
            b"log2" => Self::Math(Math::Log2),
            b"sqrt" => Self::Math(Math::Sqrt),
            b"minute" => Self::Calendar(Calendar::StartOfMinute),
            b"hour" => Self::Calendar(Calendar::StartOfHour),
            b"day" => Self::Calendar(Calendar::StartOfDay),
            b"month" => Self::Calendar(Calendar::StartOfMonth),
            b"year" => Self::Calendar(Calendar::Year),
            b"dayofweek" => Self::Calendar(Calendar::DayOfWeek),
            b"dayofmonth" => Self::Calendar(Calendar::DayOfMonth),
            b"dayofyear" => Self::Calendar(Calendar::DayOfYear),
            b"monthofyear" => Self::Calendar(Calendar::MonthOfYear),
            b"lower" => Self::Lower,
            b"upper" => Self::Upper,
            b"strlen" => Self::Length,
            b"startswith" => Self::StartsWith,
            b"contains" => Self::Contains,
            b"substr" => Self::Substring,
            b"format" => Self::Format,
            b"split" => Self::Split,
            b"to_number" => Self::ToNumber,
            b"to_str" => Self::ToText,
            b"timefmt" => Self::FormatTime,
            b"parsetime" => Self::ParseTime,
            b"geodistance" => Self::GeoDistance,
            b"exists" => Self::Exists,
            b"case" => Self::Case,
            b"matched_terms" => Self::MatchedTerms,
            _ => return None,
        })
    }

    /// The possible numbers of its arguments.
    pub(super) fn arity(self) -> RangeInclusive<usize> {
        match self {
            Self::Math(_) | Self::Calendar(_) => 1..=1,
            Self::Lower | Self::Upper | Self::Length | Self::ToNumber | Self::ToText | Self::Exists => 1..=1,
            Self::StartsWith | Self::Contains | Self::ParseTime => 2..=2,
            Self::Substring | Self::Case => 3..=3,
            Self::MatchedTerms => 0..=1,
            Self::FormatTime => 1..=2,
            Self::Split => 1..=3,
            Self::GeoDistance => 2..=4,
            Self::Format => 1..=u16::MAX.into(),
        }
    }
}
