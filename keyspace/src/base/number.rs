//! Parses and formats numbers like Redis.

use crate::base::grisu;

/// Maximum length of a 64-bit integer in decimal.
pub const INT_LEN: usize = 20;

/// Parses an integer as strictly as Redis: no blanks, no plus, no leading zeros, within 64 bits.
pub fn parse_int(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    };
    match digits {
        [b'0'] => return (!negative).then_some(0),
        [b'1'..=b'9', ..] if digits.len() <= 19 => {}
        _ => return None,
    }
    let mut n: u64 = 0;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        // 19 digits cannot exceed 64 bits.
        n = n * 10 + u64::from(digit - b'0');
    }
    if negative { 0i64.checked_sub_unsigned(n) } else { i64::try_from(n).ok() }
}

/// Formats an integer in decimal.
pub fn write_int(n: i64, into: &mut [u8; INT_LEN]) -> &[u8] {
    let mut at = INT_LEN;
    let mut left = n.unsigned_abs();
    loop {
        at -= 1;
        into[at] = b'0' + (left % 10) as u8;
        left /= 10;
        if left == 0 {
            break;
        }
    }
    if n < 0 {
        at -= 1;
        into[at] = b'-';
    }
    &into[at..]
}

/// Parses a double argument as strictly as Redis: a text that [`strtod`] accepts, unless the number is too large or too
/// small for a double.
pub fn parse_double(text: &[u8]) -> Option<f64> {
    // Most scores are integers, which are exact up to this length.
    if (1..=15).contains(&text.len()) && text.iter().all(u8::is_ascii_digit) {
        return Some(text.iter().fold(0, |number, digit| number * 10 + i64::from(digit - b'0')) as f64);
    }
    let value = strtod(text)?;
    let bare = text.strip_prefix(b"-").or_else(|| text.strip_prefix(b"+")).unwrap_or(text);
    let is_hex = bare.get(1).is_some_and(|mark| mark.eq_ignore_ascii_case(&b'x'));
    let (digits, exponent) = if is_hex { (&bare[2..], b'p') } else { (bare, b'e') };
    let mut digits = digits.iter().take_while(|digit| !digit.eq_ignore_ascii_case(&exponent));
    let overflowed = value.is_infinite() && !bare.starts_with(b"i") && !bare.starts_with(b"I");
    let vanished = value == 0.0 && digits.any(|digit| !matches!(digit, b'0' | b'.'));
    (!overflowed && !vanished).then_some(value)
}

/// Parses a whole text like C's strtod: decimal, hexadecimal or `inf`. Rejects blanks and NaN.
pub fn strtod(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    let bare = text.strip_prefix(['+', '-']).unwrap_or(text);
    let value = match bare.strip_prefix("0x").or_else(|| bare.strip_prefix("0X")) {
        Some(digits) if text.starts_with('-') => -hex_double(digits)?,
        Some(digits) => hex_double(digits)?,
        None => text.parse::<f64>().ok()?,
    };
    (!value.is_nan()).then_some(value)
}

fn hex_double(text: &str) -> Option<f64> {
    /// Beyond this exponent, every double is 0 or infinite.
    const FARTHEST: u32 = 2200;
    let (digits, exponent) = match text.split_once(['p', 'P']) {
        Some((digits, exponent)) => (digits, exponent.parse::<i32>().ok()?),
        None => (text, 0),
    };
    let (whole, part) = digits.split_once('.').unwrap_or((digits, ""));
    if whole.is_empty() && part.is_empty() {
        return None;
    }
    let mut value = 0f64;
    for digit in whole.chars().chain(part.chars()) {
        value = value * 16.0 + f64::from(digit.to_digit(16)?);
    }
    // `powi` may round differently on other platforms.
    let exponent = exponent.saturating_sub(4 * part.len() as i32);
    let factor = if exponent < 0 { 0.5 } else { 2.0 };
    Some((0..exponent.unsigned_abs().min(FARTHEST)).fold(value, |value, _| value * factor))
}

/// Formats a double like Redis 7.2: few digits that parse to the same value, with an exponent for very large and very
/// small numbers.
pub fn format_double(value: f64) -> String {
    if value.is_infinite() {
        return if value > 0.0 { "inf".into() } else { "-inf".into() };
    }
    if value.is_nan() {
        return "nan".into();
    }
    if value == 0.0 {
        return if value.is_sign_negative() { "-0".into() } else { "0".into() };
    }
    if value.fract() == 0.0 && value.abs() <= (i64::MAX / 2) as f64 {
        return format!("{}", value as i64);
    }
    let sign = if value < 0.0 { "-" } else { "" };
    let (digits, power) = grisu::digits(value.abs());
    let (first, rest) = digits.split_at(1);
    // The value is the first digit, a point and the others, times ten to this power.
    let exponent = power + rest.len() as i32;
    match exponent {
        _ if (0..8).contains(&power) => format!("{sign}{digits}{:0<1$}", "", power as usize),
        _ if power >= 0 || power <= -7 && exponent.abs() >= 4 => {
            let point = if rest.is_empty() { "" } else { "." };
            format!("{sign}{first}{point}{rest}e{exponent:+}")
        }
        0.. => {
            let (whole, part) = digits.split_at(exponent as usize + 1);
            format!("{sign}{whole}.{part}")
        }
        _ => format!("{sign}0.{:0<1$}{digits}", "", exponent.unsigned_abs() as usize - 1),
    }
}

/// Removes zeros from the end of a fraction.
fn trim(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}

/// Formats a double with up to 17 decimals, as replies show coordinates.
pub fn format_decimal(value: f64) -> String {
    trim(&format!("{value:.17}")).to_owned()
}

/// Formats a double like C's `%.17g`, as ZSCAN does.
pub fn format_double_17(value: f64) -> String {
    if !value.is_finite() || value == 0.0 {
        return format_double(value);
    }
    let text = format!("{value:.16e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if (-4..17).contains(&exponent) {
        return trim(&format!("{value:.*}", (16 - exponent) as usize)).to_owned();
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{}e{sign}{:02}", trim(digits), exponent.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_read_strictly() {
        for (text, value) in [
            ("0", Some(0)),
            ("-1", Some(-1)),
            ("9223372036854775807", Some(i64::MAX)),
            ("-9223372036854775808", Some(i64::MIN)),
            ("9223372036854775808", None),
            ("-9223372036854775809", None),
            ("99999999999999999999", None),
            ("-0", None),
            ("00", None),
            ("01", None),
            ("+1", None),
            (" 1", None),
            ("1 ", None),
            ("1.0", None),
            ("", None),
            ("-", None),
            ("1\u{661}", None),
        ] {
            assert_eq!(parse_int(text.as_bytes()), value, "{text:?}");
        }
        for n in [0, 7, -7, 10, i64::MAX, i64::MIN] {
            assert_eq!(write_int(n, &mut [0; INT_LEN]), n.to_string().as_bytes());
        }
    }

    #[test]
    fn doubles_are_read_as_strtod_does() {
        for (text, value) in [
            ("1.5", Some(1.5)),
            ("-.5", Some(-0.5)),
            ("5.", Some(5.0)),
            ("+3e2", Some(300.0)),
            ("0x10", Some(16.0)),
            ("-0X1.8p1", Some(-3.0)),
            ("inf", Some(f64::INFINITY)),
            ("-Infinity", Some(f64::NEG_INFINITY)),
            ("nan", None),
            ("1e400", None),
            ("-1e-400", None),
            ("0e-400", Some(0.0)),
            ("0x1p-1074", Some(5e-324)),
            ("0x1p-1080", None),
            ("", None),
            ("+-1", None),
            ("1 ", None),
            ("0x", None),
            ("a\u{e9}", None),
            ("\u{e9}", None),
        ] {
            assert_eq!(parse_double(text.as_bytes()), value, "{text:?}");
        }
        assert_eq!(parse_double(b"\xff"), None);
    }

    #[test]
    fn doubles_are_written_as_redis_writes_them() {
        for (value, text) in [
            (3.0, "3"),
            (-17.0, "-17"),
            (0.1, "0.1"),
            (-0.0, "-0"),
            (4e18, "4000000000000000000"),
            (1e19, "1e+19"),
            (1.5e300, "1.5e+300"),
            (123_456_789.125, "123456789.125"),
            (0.000001, "0.000001"),
            (1e-7, "1e-7"),
            (1.5e-7, "1.5e-7"),
            (0.001234, "0.001234"),
            (0.0001234, "1.234e-4"),
            (-2.5e-100, "-2.5e-100"),
            (f64::NEG_INFINITY, "-inf"),
            (5e-324, "5e-324"),
            (f64::MAX, "1.7976931348623157e+308"),
            // Not the shortest, or not the nearest digits: Redis' algorithm is faster than exact.
            (5251.900000000001, "5251.9000000000005"),
            (7e22, "70000000000000004000000"),
            (3.0000000000000003e-30, "3.0000000000000002e-30"),
        ] {
            assert_eq!(format_double(value), text);
        }
    }

    #[test]
    fn bounds_of_ranges_may_exceed_the_doubles() {
        for (text, value) in [
            ("1e400", Some(f64::INFINITY)),
            ("1e-400", Some(0.0)),
            ("-inf", Some(f64::NEG_INFINITY)),
            ("nan", None),
            ("", None),
        ] {
            assert_eq!(strtod(text.as_bytes()), value, "{text:?}");
        }
    }

    #[test]
    fn doubles_have_17_digits_in_scans() {
        // Printed by C's `%.17g`.
        for (value, text) in [
            (3.0, "3"),
            (-0.0, "-0"),
            (0.1, "0.10000000000000001"),
            (0.5, "0.5"),
            (1e16, "10000000000000000"),
            (1e17, "1e+17"),
            (1.5e300, "1.5000000000000001e+300"),
            (0.0001, "0.0001"),
            (0.00001, "1.0000000000000001e-05"),
            (-1234.5678, "-1234.5678"),
            (f64::INFINITY, "inf"),
        ] {
            assert_eq!(format_double_17(value), text);
        }
    }
}
