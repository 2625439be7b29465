//! The functions of times. Formats mean what they do in C's `strftime` and `strptime`, which Redis calls.

use std::fmt::Write;

use chrono::format::{Fixed, Item, Parsed, StrftimeItems};
use chrono::{DateTime, Datelike, NaiveDate, NaiveTime, TimeDelta, Utc};
use quorate_keyspace::schema::expression::Calendar;

/// Maximum length of a format, and of a formatted time.
const MAX_FORMAT_BYTES: usize = 1023;
/// The conversions of `strftime` that chrono has too: those that give a number, and the others.
const NUMERIC_CONVERSIONS: &[u8] = b"CdeGgHIjklMmSsUuVWwYy";
const OTHER_CONVERSIONS: &[u8] = b"AaBbcDFhnPpRrTtXxz%";

const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

fn time_of(seconds: f64) -> Option<DateTime<Utc>> {
    if seconds.is_nan() { None } else { DateTime::from_timestamp(seconds as i64, 0) }
}

/// A part of the time that many seconds after the start of 1970.
pub(super) fn part(calendar: Calendar, seconds: f64) -> Option<i64> {
    let time = time_of(seconds).filter(|_| seconds >= 0.0)?;
    let start_of = |period: i64| time.timestamp() / period * period;

    Some(match calendar {
        Calendar::StartOfMinute => start_of(MINUTE),
        Calendar::StartOfHour => start_of(HOUR),
        Calendar::StartOfDay => start_of(DAY),
        Calendar::StartOfMonth => start_of(DAY) - i64::from(time.day0()) * DAY,
        Calendar::Year => time.year().into(),
        Calendar::DayOfWeek => time.weekday().num_days_from_sunday().into(),
        Calendar::DayOfMonth => time.day().into(),
        Calendar::DayOfYear => time.ordinal0().into(),
        Calendar::MonthOfYear => time.month0().into(),
    })
}

/// `None` if the result is empty or too long.
pub(super) fn format(seconds: f64, format: &[u8]) -> Option<Vec<u8>> {
    let time = time_of(seconds)?;
    let mut text = Vec::new();
    let mut rest = Some(format).filter(|format| format.len() <= MAX_FORMAT_BYTES)?;

    while let Some((byte, after)) = rest.split_first() {
        if *byte != b'%' {
            text.push(*byte);
            rest = after;
            continue;
        }

        // Flags and modifiers stand between `%` and the letter. An unknown conversion is copied.
        let flag_count = after.iter().take_while(|byte| b"-_0^EO".contains(byte)).count();
        let (conversion, after) = rest.split_at((flag_count + 2).min(rest.len()));
        match convert(time, &conversion[1..]) {
            Some(converted) => text.extend_from_slice(converted.as_bytes()),
            None => text.extend_from_slice(conversion),
        }
        rest = after;
    }
    Some(text).filter(|text| (1..=MAX_FORMAT_BYTES).contains(&text.len()))
}

/// The text for one conversion without its `%`.
fn convert(time: DateTime<Utc>, conversion: &[u8]) -> Option<String> {
    let (letter, flags) = conversion.split_last()?;
    if *letter == b'Z' {
        return Some("GMT".to_owned());
    }
    let is_numeric = NUMERIC_CONVERSIONS.contains(letter);
    if !is_numeric && !OTHER_CONVERSIONS.contains(letter) {
        return None;
    }

    let padding = flags.iter().rfind(|flag| is_numeric && b"-_0".contains(flag));
    let format: String = b"%".iter().chain(padding).chain([letter]).map(|byte| char::from(*byte)).collect();
    let mut text = String::new();
    write!(text, "{}", time.format(&format)).ok()?;
    Some(if flags.contains(&b'^') { text.to_ascii_uppercase() } else { text })
}

/// The seconds since 1970 that the start of a text gives. As in Redis, an offset from UTC is read and ignored, and a
/// missing part is that of day 0 of January 1900.
pub(super) fn parse(text: &[u8], format: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(text).ok()?;
    let format = std::str::from_utf8(format).ok().filter(|format| format.len() <= MAX_FORMAT_BYTES)?;
    let mut parts = Parsed::new();
    chrono::format::parse_and_remainder(&mut parts, text, StrftimeItems::new(format).map(lenient)).ok()?;
    if let Some(seconds) = parts.timestamp() {
        return Some(seconds);
    }

    let century = |short: i32| parts.year_div_100().unwrap_or(if short < 69 { 20 } else { 19 });
    let year = parts.year().or(parts.year_mod_100().map(|short| 100 * century(short) + short)).unwrap_or(1900);
    let day = parts.day().or(parts.ordinal().filter(|_| parts.month().is_none())).unwrap_or(0);
    // A day beyond the end of its month belongs to the next one.
    let first_of_month = NaiveDate::from_ymd_opt(year, parts.month().unwrap_or(1), 1)?;
    let date = first_of_month.checked_add_signed(TimeDelta::days(i64::from(day) - 1))?;

    let number = |part: Option<u32>| i64::from(part.unwrap_or(0));
    let hour = 12 * number(parts.hour_div_12()) + number(parts.hour_mod_12());
    let midnight = date.and_time(NaiveTime::MIN).and_utc().timestamp();
    Some(midnight + hour * HOUR + number(parts.minute()) * MINUTE + number(parts.second()))
}

/// `strptime` accepts full and short names alike, and `Z` as an offset.
fn lenient(item: Item<'_>) -> Item<'_> {
    match item {
        Item::Fixed(Fixed::ShortMonthName) => Item::Fixed(Fixed::LongMonthName),
        Item::Fixed(Fixed::ShortWeekdayName) => Item::Fixed(Fixed::LongWeekdayName),
        Item::Fixed(Fixed::TimezoneOffset) => Item::Fixed(Fixed::TimezoneOffsetZ),
        other => other,
    }
}
