//! Numbers and text, for Lua and its libraries: the same on every machine, namely as on x86-64 Linux. `shim.h` puts the
//! functions for C in place of those of its library.

#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_int, c_ulong};

/// `^`, and `math.pow`.
#[unsafe(no_mangle)]
extern "C" fn quorate_pow(base: f64, exponent: f64) -> f64 {
    libm::pow(base, exponent)
}

/// Writes a number as Lua shows it (`%.14g`) into 32 bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn quorate_format(text: *mut c_char, number: f64) -> c_int {
    let mut formatted = Vec::new();
    write(&mut formatted, number);
    // Safety: the longest text is `-1.2345678901234e-300`.
    unsafe { put(text, &formatted) }
}

/// Writes an address like glibc's `%p`.
#[unsafe(no_mangle)]
unsafe extern "C" fn quorate_pointer(text: *mut c_char, address: u32) -> c_int {
    let formatted = if address == 0 { "(nil)".to_owned() } else { format!("{address:#x}") };
    // Safety: Lua has room for twice as many digits.
    unsafe { put(text, formatted.as_bytes()) }
}

/// Writes a text and the zero that ends it. Returns its length.
///
/// # Safety
/// There must be room for both.
unsafe fn put(to: *mut c_char, text: &[u8]) -> c_int {
    // Safety: see above.
    unsafe {
        to.cast::<u8>().copy_from_nonoverlapping(text.as_ptr(), text.len());
        to.add(text.len()).write(0);
    }
    text.len() as c_int
}

/// C's `strtod`.
#[unsafe(no_mangle)]
unsafe extern "C" fn quorate_parse(text: *const c_char, end: *mut *mut c_char) -> f64 {
    // Safety: Lua passes a text that ends with a zero, and a place for the end.
    let (number, length) = parse(unsafe { CStr::from_ptr(text) }.to_bytes());
    unsafe { end.write(text.add(length).cast_mut()) };
    number
}

/// C's `frexp`.
#[unsafe(no_mangle)]
unsafe extern "C" fn quorate_frexp(number: f64, exponent: *mut c_int) -> f64 {
    let (fraction, power) = libm::frexp(number);
    // Safety: Lua passes a place for the exponent.
    unsafe { exponent.write(if number.is_finite() { power } else { 0 }) };
    fraction
}

/// C's `strtoul`.
#[unsafe(no_mangle)]
unsafe extern "C" fn quorate_digits(text: *const c_char, end: *mut *mut c_char, base: c_int) -> c_ulong {
    // Safety: as in `quorate_parse`.
    let (number, length) = digits(unsafe { CStr::from_ptr(text) }.to_bytes(), base as u32);
    unsafe { end.write(text.add(length).cast_mut()) };
    number
}

/// Parses an integer at the start of a text, after blanks and a sign. Negative ones wrap around, and the largest stands
/// for all that do not fit. Returns the number and where it ends; 0 if there is none.
fn digits(text: &[u8], base: u32) -> (u64, usize) {
    let (is_negative, mut at) = sign(text);
    let value = |at: usize| text.get(at).and_then(|&byte| char::from(byte).to_digit(base));
    if base == 16 && matches!(text[at..], [b'0', b'x' | b'X', ..]) && value(at + 2).is_some() {
        at += 2;
    }
    let start = at;
    let mut number = Some(0u64);
    while let Some(digit) = value(at) {
        number = number.and_then(|number| number.checked_mul(base.into())?.checked_add(digit.into()));
        at += 1;
    }
    match number {
        _ if at == start => (0, 0),
        Some(number) if is_negative => (number.wrapping_neg(), at),
        number => (number.unwrap_or(u64::MAX), at),
    }
}

/// Whether a number is negative, and where it starts after blanks and a sign.
fn sign(text: &[u8]) -> (bool, usize) {
    let blanks = text.iter().take_while(|byte| matches!(byte, b' ' | b'\t'..=b'\r')).count();
    match text.get(blanks) {
        Some(b'-') => (true, blanks + 1),
        Some(b'+') => (false, blanks + 1),
        _ => (false, blanks),
    }
}

/// The NaN that x86-64 computes. Its bits can be seen by scripts, those of other platforms differ.
pub const NAN: f64 = f64::from_bits(0xfff8_0000_0000_0000);

/// Replaces any NaN by [`NAN`].
pub fn canonical(value: f64) -> f64 {
    if value.is_nan() { NAN } else { value }
}

/// Converts to an integer by truncation, like x86-64: what does not fit becomes the least integer.
pub fn to_i64(value: f64) -> i64 {
    if (-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&value) { value as i64 } else { i64::MIN }
}

/// Like [`to_i64`], with 32 bits.
pub fn to_i32(value: f64) -> i32 {
    i32::try_from(to_i64(value)).unwrap_or(i32::MIN)
}

/// Converts to an unsigned integer like compiled C code of x86-64: negative numbers wrap around.
pub fn to_u64(value: f64) -> u64 {
    const HALF: f64 = 9_223_372_036_854_775_808.0;
    if value >= HALF { (to_i64(value - HALF) as u64) ^ (1 << 63) } else { to_i64(value) as u64 }
}

/// How a conversion such as `%-08.3f` fills its place.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    /// `-`: pads on the right.
    pub left: bool,
    /// `+`: signs positive numbers, too.
    pub plus: bool,
    /// ` `: puts a blank where a sign could be.
    pub blank: bool,
    /// `#`: prefixes of octal and hexadecimal numbers, points and zeros of decimals.
    pub alternate: bool,
    /// `0`: pads with zeros after the sign.
    pub zeros: bool,
    /// Minimum length.
    pub width: usize,
    /// Digits or bytes after the point of the conversion.
    pub precision: Option<usize>,
}

impl Layout {
    /// Appends an item, padded to the width. `prefix` stays before padding zeros.
    pub fn pad(&self, out: &mut Vec<u8>, prefix: &str, body: &[u8], zeros: bool) {
        let missing = self.width.saturating_sub(prefix.len() + body.len());
        let zeros = zeros && !self.left;
        if !self.left && !zeros {
            out.resize(out.len() + missing, b' ');
        }
        out.extend_from_slice(prefix.as_bytes());
        if zeros {
            out.resize(out.len() + missing, b'0');
        }
        out.extend_from_slice(body);
        if self.left {
            out.resize(out.len() + missing, b' ');
        }
    }

    fn sign(&self, is_negative: bool) -> &'static str {
        match (is_negative, self.plus, self.blank) {
            (true, ..) => "-",
            (_, true, _) => "+",
            (_, _, true) => " ",
            _ => "",
        }
    }

    /// `%d`.
    pub fn signed(&self, out: &mut Vec<u8>, value: i64) {
        self.integer(out, self.sign(value < 0), value.unsigned_abs().to_string());
    }

    /// `%u`, `%o`, `%x` or `%X`.
    pub fn unsigned(&self, out: &mut Vec<u8>, conversion: u8, value: u64) {
        let (prefix, mut digits) = match conversion {
            b'o' => ("", format!("{value:o}")),
            b'x' => ("0x", format!("{value:x}")),
            b'X' => ("0X", format!("{value:X}")),
            _ => ("", value.to_string()),
        };
        if conversion == b'o' && self.alternate && value != 0 && self.precision.unwrap_or(0) <= digits.len() {
            digits.insert(0, '0');
        }
        if conversion == b'o' && self.alternate && value == 0 && self.precision == Some(0) {
            return self.pad(out, "", b"0", false);
        }
        self.integer(out, if self.alternate && value != 0 { prefix } else { "" }, digits);
    }

    fn integer(&self, out: &mut Vec<u8>, prefix: &str, digits: String) {
        match self.precision {
            None => self.pad(out, prefix, digits.as_bytes(), self.zeros),
            Some(0) if digits == "0" => self.pad(out, prefix, b"", false),
            Some(least) => self.pad(out, prefix, format!("{digits:0>least$}").as_bytes(), false),
        }
    }

    /// `%e`, `%E`, `%f`, `%g` or `%G`.
    pub fn float(&self, out: &mut Vec<u8>, conversion: u8, value: f64) {
        let value = canonical(value);
        let (magnitude, sign) = (value.abs(), self.sign(value.is_sign_negative()));
        let is_upper = conversion.is_ascii_uppercase();
        if !value.is_finite() {
            let name = match (value.is_nan(), is_upper) {
                (true, false) => "nan",
                (true, true) => "NAN",
                (false, false) => "inf",
                (false, true) => "INF",
            };
            return self.pad(out, sign, name.as_bytes(), false);
        }
        let precision = self.precision.unwrap_or(6);
        let mut text = match conversion.to_ascii_lowercase() {
            b'f' => format!("{magnitude:.precision$}"),
            b'e' => scientific(&format!("{magnitude:.precision$e}"), self.alternate),
            _ => general(magnitude, precision.max(1), self.alternate),
        };
        if self.alternate && !text.contains('.') {
            // Only `%f` comes here: the others place their point before the exponent.
            text.push('.');
        }
        if is_upper {
            text.make_ascii_uppercase();
        }
        self.pad(out, sign, text.as_bytes(), self.zeros);
    }
}

/// Writes Rust's `1.5e7` like C's `1.5e+07`.
fn scientific(text: &str, with_point: bool) -> String {
    let (digits, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let point = if with_point && !digits.contains('.') { "." } else { "" };
    let (sign, exponent) = exponent.strip_prefix('-').map_or(('+', exponent), |exponent| ('-', exponent));
    format!("{digits}{point}e{sign}{exponent:0>2}")
}

/// `%g` of a number that is not negative.
fn general(magnitude: f64, precision: usize, keeps_zeros: bool) -> String {
    let rounded = format!("{magnitude:.*e}", precision - 1);
    let (digits, exponent) = rounded.split_once('e').unwrap_or((&rounded, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let trim = |text: &mut String| {
        if text.contains('.') && !keeps_zeros {
            text.truncate(text.trim_end_matches('0').trim_end_matches('.').len());
        }
    };
    if exponent < -4 || exponent >= precision as i32 {
        let mut digits = digits.to_owned();
        trim(&mut digits);
        return scientific(&format!("{digits}e{exponent}"), keeps_zeros);
    }
    let mut text: String = digits.chars().filter(|&digit| digit != '.').collect();
    if exponent < 0 {
        text.insert_str(0, &"0.0000"[..1 + exponent.unsigned_abs() as usize]);
    } else if precision > exponent as usize + 1 || keeps_zeros {
        text.insert(exponent as usize + 1, '.');
    }
    trim(&mut text);
    text
}

/// Nanoseconds that [`Layout::float`] takes. Beyond 17 digits, each needs arithmetic with as many bits as the exponent
/// says.
pub fn writing_time(value: f64, conversion: u8, precision: usize) -> usize {
    let exponent = if value.is_finite() { libm::frexp(value).1 } else { 0 };
    let digits = precision.saturating_add_signed(if conversion == b'f' { exponent as isize * 3 / 10 } else { 0 });
    300 + if digits > 17 { digits * (20 + exponent.unsigned_abs() as usize / 16) } else { 0 }
}

/// Appends a number as Lua's `tostring` shows it: C's `%.14g`.
pub fn write(out: &mut Vec<u8>, value: f64) {
    write_digits(out, value, 14);
}

/// Whether [`write_digits`] takes its fast path.
pub fn is_short_integer(value: f64, digits: usize) -> bool {
    const EXACT: f64 = 1e14;
    let integer = value as i64;
    digits == 14 && value.abs() < EXACT && integer as f64 == value && (integer != 0 || value.is_sign_positive())
}

/// Appends a number with this many significant digits, like C's `%.*g`.
pub fn write_digits(out: &mut Vec<u8>, value: f64, digits: usize) {
    if is_short_integer(value, digits) {
        let integer = value as i64;
        // Most numbers of scripts: ten times as fast.
        let mut text = [0; 20];
        let mut at = text.len();
        let mut left = integer.unsigned_abs();
        loop {
            at -= 1;
            text[at] = b'0' + (left % 10) as u8;
            left /= 10;
            if left == 0 {
                break;
            }
        }
        if integer < 0 {
            out.push(b'-');
        }
        return out.extend_from_slice(&text[at..]);
    }
    Layout { precision: Some(digits), ..Layout::default() }.float(out, b'g', value);
}

/// Parses the longest number at the start of a text like C's `strtod`: after blanks and a sign, decimal or hexadecimal
/// digits, `inf` or `nan`. Returns the number and where it ends; 0 if there is none.
pub fn parse(text: &[u8]) -> (f64, usize) {
    let (is_negative, start) = sign(text);
    let bare = &text[start..];
    let starts_with = |word: &[u8]| bare.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
    let (magnitude, length) = match bare {
        [b'0', b'x' | b'X', digits @ ..] => match hexadecimal(digits) {
            // Only the zero before the `x` is a number.
            (_, 0) => (0.0, 1),
            (value, length) => (value, length + 2),
        },
        _ if starts_with(b"infinity") => (f64::INFINITY, 8),
        _ if starts_with(b"inf") => (f64::INFINITY, 3),
        _ if starts_with(b"nan") => (NAN, 3 + payload(&bare[3..])),
        _ => decimal(bare),
    };
    match length {
        0 => (0.0, 0),
        _ if is_negative && !magnitude.is_nan() => (-magnitude, start + length),
        _ => (magnitude, start + length),
    }
}

/// Length of the payload in `nan(123)`.
fn payload(text: &[u8]) -> usize {
    let [b'(', rest @ ..] = text else { return 0 };
    let length = rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count();
    if rest.get(length) == Some(&b')') { length + 2 } else { 0 }
}

/// Length of the digits at the start and whether there is one, of the whole and of the part after a point.
fn mantissa(text: &[u8], is_digit: fn(&u8) -> bool) -> (usize, usize) {
    let whole = text.iter().take_while(|byte| is_digit(byte)).count();
    let part = match &text[whole..] {
        [b'.', part @ ..] => part.iter().take_while(|byte| is_digit(byte)).count(),
        _ => return (whole, whole),
    };
    // A point alone is no number.
    (if whole + part == 0 { 0 } else { whole + 1 + part }, whole)
}

/// Length and value of an exponent such as `e-7`; the length is 0 if there is none.
fn exponent(text: &[u8], mark: u8) -> (usize, i64) {
    let [first, rest @ ..] = text else { return (0, 0) };
    if !first.eq_ignore_ascii_case(&mark) {
        return (0, 0);
    }
    let (is_negative, digits) = match rest {
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    };
    let count = digits.iter().take_while(|byte| byte.is_ascii_digit()).count();
    if count == 0 {
        return (0, 0);
    }
    let value = digits[..count].iter().fold(0i64, |value, digit| {
        // Far beyond the doubles, yet without overflow when a long mantissa is added.
        (value * 10 + i64::from(digit - b'0')).min(1 << 50)
    });
    (text.len() - digits.len() + count, if is_negative { -value } else { value })
}

fn decimal(text: &[u8]) -> (f64, usize) {
    let (digits, _) = mantissa(text, u8::is_ascii_digit);
    if digits == 0 {
        return (0.0, 0);
    }
    let length = digits + exponent(&text[digits..], b'e').0;
    let value = str::from_utf8(&text[..length]).ok().and_then(|number| number.parse().ok());
    (value.unwrap_or(0.0), length)
}

fn hexadecimal(text: &[u8]) -> (f64, usize) {
    let (length, whole) = mantissa(text, u8::is_ascii_hexdigit);
    if length == 0 {
        return (0.0, 0);
    }
    // 64 bits hold more than any double; what follows them only decides halves.
    let mut bits = 0u64;
    let mut dropped = 0;
    let mut is_inexact = false;
    for digit in text[..length].iter().filter_map(|&byte| char::from(byte).to_digit(16)) {
        if bits >> 60 == 0 {
            bits = bits << 4 | u64::from(digit);
        } else {
            dropped += 4;
            is_inexact |= digit != 0;
        }
    }
    let part = length.saturating_sub(whole + 1) as i64;
    let (marked, scale) = exponent(&text[length..], b'p');
    (scaled(bits, is_inexact, scale + dropped - 4 * part), length + marked)
}

/// The double next to `bits * 2^scale`, ties to even. `is_inexact`: the number is a little larger.
fn scaled(bits: u64, is_inexact: bool, scale: i64) -> f64 {
    if bits == 0 {
        return 0.0;
    }
    // The exponent of the first bit decides how many bits a double keeps.
    let shift = bits.leading_zeros();
    let bits = bits << shift;
    let top = scale - i64::from(shift) + 63;
    if top > 1023 {
        return f64::INFINITY;
    }
    let kept = if top >= -1022 { 53 } else { 53 - (-1022 - top) };
    if kept < 0 {
        return 0.0;
    }
    let cut = 64 - kept as u32;
    let (mut mantissa, rest) = if cut == 64 { (0, bits) } else { (bits >> cut, bits << (64 - cut)) };
    const HALF: u64 = 1 << 63;
    if rest > HALF || rest == HALF && (is_inexact || mantissa & 1 == 1) {
        mantissa += 1;
    }
    // Adding carries over into the exponent, also from the subnormal numbers and into infinity.
    if top >= -1022 { f64::from_bits((((top + 1022) as u64) << 52) + mantissa) } else { f64::from_bits(mantissa) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(value: f64) -> String {
        let mut text = Vec::new();
        write(&mut text, value);
        String::from_utf8(text).unwrap()
    }

    #[test]
    fn numbers_are_shown_like_c_does() {
        for (number, text) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (-12345678901234.0, "-12345678901234"),
            (1e14, "1e+14"),
            (123456789012345.0, "1.2345678901234e+14"),
            (1.0 / 3.0, "0.33333333333333"),
            (0.00012345, "0.00012345"),
            (0.000012345, "1.2345e-05"),
            (99999999999999.9, "1e+14"),
            (f64::MAX, "1.7976931348623e+308"),
            (5e-324, "4.9406564584125e-324"),
            (f64::INFINITY, "inf"),
            (f64::NAN, "-nan"),
        ] {
            assert_eq!(written(number), text);
        }
    }

    #[test]
    fn conversions_are_laid_out_like_in_c() {
        let layout = |flags: &str, width, precision| Layout {
            left: flags.contains('-'),
            plus: flags.contains('+'),
            blank: flags.contains(' '),
            alternate: flags.contains('#'),
            zeros: flags.contains('0'),
            width,
            precision,
        };
        // Printed by glibc.
        for (flags, width, precision, conversion, value, text) in [
            ("0", 8, Some(2), b'f', -2.5, "-0002.50"),
            ("", 0, Some(0), b'f', 2.5, "2"),
            ("#", 0, Some(0), b'f', 2.5, "2."),
            ("-", 9, Some(1), b'e', 12345.0, "1.2e+04  "),
            ("+", 0, Some(3), b'g', 1234.0, "+1.23e+03"),
            ("#", 0, None, b'g', 1.0, "1.00000"),
            (" ", 0, None, b'G', 1e-10, " 1E-10"),
            ("0", 6, None, b'f', f64::INFINITY, "   inf"),
            ("0+", 6, None, b'd', 42.0, "+00042"),
            ("0", 6, Some(3), b'd', -42.0, "  -042"),
            ("", 3, Some(0), b'd', 0.0, "   "),
            ("#", 8, None, b'x', 255.0, "    0xff"),
            ("#0", 8, None, b'X', 255.0, "0X0000FF"),
            ("#", 0, None, b'o', 8.0, "010"),
            ("", 0, None, b'u', -1.0, "18446744073709551615"),
        ] {
            let (layout, mut out) = (layout(flags, width, precision), Vec::new());
            match conversion {
                b'd' => layout.signed(&mut out, to_i64(value)),
                b'o' | b'u' | b'x' | b'X' => layout.unsigned(&mut out, conversion, to_u64(value)),
                _ => layout.float(&mut out, conversion, value),
            }
            assert_eq!(String::from_utf8(out).unwrap(), text, "{layout:?} {}", char::from(conversion));
        }
    }

    #[test]
    fn numbers_are_read_like_c_does() {
        for (text, number, length) in [
            ("", 0.0, 0),
            (" \t12 ", 12.0, 4),
            ("-1.5e3x", -1500.0, 6),
            ("1e", 1.0, 1),
            ("1e+", 1.0, 1),
            (".", 0.0, 0),
            (".5", 0.5, 2),
            ("5.", 5.0, 2),
            ("+", 0.0, 0),
            ("0x", 0.0, 1),
            ("0x.p1", 0.0, 1),
            ("0xfF", 255.0, 4),
            ("0x1.8p1", 3.0, 7),
            ("0x.8p", 0.5, 4),
            ("-0x10", -16.0, 5),
            // Halves go to the even number, anything above them up.
            ("0x20000000000001", 9007199254740992.0, 16),
            ("0x20000000000003", 9007199254740996.0, 16),
            ("0x200000000000010000000001p-40", 9007199254740994.0, 30),
            ("0x1p-1075", 0.0, 9),
            ("0x1.00000000000001p-1075", 5e-324, 24),
            ("0x1.fffffffffffff8p1023", f64::INFINITY, 23),
            ("0x1p-99999999999999999999", 0.0, 25),
            ("inf", f64::INFINITY, 3),
            ("-Infinity!", f64::NEG_INFINITY, 9),
            ("1e999", f64::INFINITY, 5),
        ] {
            assert_eq!(parse(text.as_bytes()), (number, length), "{text}");
        }
        assert!(parse(b"nan").0.is_nan());
        assert_eq!(parse(b"NaN(12)").1, 7);
        assert_eq!(parse(b"NaN(12").1, 3);
    }

    #[test]
    fn digits_are_read_like_c_does() {
        for (text, base, number, length) in [
            (" 12", 10, 12, 3),
            ("-1z", 16, u64::MAX, 2),
            ("0xfg", 16, 15, 3),
            ("0xg", 16, 0, 1),
            ("0b11", 2, 0, 1),
            ("Zz", 36, 1295, 2),
            ("-99999999999999999999", 10, u64::MAX, 21),
            ("-", 10, 0, 0),
            ("8", 8, 0, 0),
        ] {
            assert_eq!(digits(text.as_bytes(), base), (number, length), "{text}");
        }
    }

    #[test]
    fn integers_wrap_like_on_x86() {
        assert_eq!([1.9, -1.9, 1e30, f64::NAN].map(to_i64), [1, -1, i64::MIN, i64::MIN]);
        assert_eq!([2147483648.0, -2147483648.5, 1e30].map(to_i32), [i32::MIN; 3]);
        assert_eq!([-1.0, 9.3e18, 1e30].map(to_u64), [u64::MAX, 9_300_000_000_000_000_000, 0]);
    }
}
