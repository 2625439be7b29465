//! The 80-bit floating-point numbers of INCRBYFLOAT and HINCRBYFLOAT.
//!
//! Redis uses C's `long double`; with 64 bits clients would see other digits. Rust has no such type, so this module
//! implements parsing, addition and printing with integers: exact, and rounded once to the nearest, ties to even, as
//! the hardware does. Replicas on different platforms therefore agree. Invariant: no native float arithmetic is used
//! here.

use std::cmp::Ordering;

use crate::base::error::Corrupt;
use crate::base::meter::Meter;
use crate::base::wire::{self, Reader};
use std::ops::Neg;

/// Maximum length of a number, the size of Redis' buffer.
const MAX_TEXT: usize = 5 * 1024;
/// Exponent of the lowest bit of the smallest (denormal) number.
const MIN_EXPONENT: i64 = -16445;
/// Exponent of the lowest bit of the largest number.
const MAX_EXPONENT: i64 = 16383 - 63;

/// A number `±mantissa × 2^exponent`, or an infinity. Never NaN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LongDouble {
    negative: bool,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Finite { mantissa: u64, exponent: i64 },
    Infinite,
}

impl LongDouble {
    /// The largest finite number.
    pub const MAX: Self = Self { negative: false, kind: Kind::Finite { mantissa: u64::MAX, exponent: MAX_EXPONENT } };
    /// Positive infinity.
    pub const INFINITY: Self = Self { negative: false, kind: Kind::Infinite };

    /// Like [`LongDouble::parse`]. Charges the work of parsing the number and of formatting one of its size, which is
    /// quadratic in the number of digits that it has without an exponent.
    pub(crate) fn parse_metered(text: &[u8], meter: &mut Meter) -> Option<Self> {
        let text_or_none = if text.len() < MAX_TEXT { text } else { &[] };
        let mark = text_or_none.iter().rposition(|byte| matches!(byte, b'e' | b'E' | b'p' | b'P'));
        let exponent = mark.and_then(|at| parse_exponent(&text[at..], text[at].to_ascii_lowercase()));
        let digits = text_or_none.len() as u64 + exponent.map_or(0, i64::unsigned_abs).min(MAX_TEXT as u64);
        meter.allows(1000 + digits * digits / 50);
        Self::parse(text)
    }

    /// Parses a whole text like C's `strtold`: decimal, hexadecimal or `inf`. Rejects `nan`, blanks, overflow and
    /// underflow to zero.
    pub fn parse(text: &[u8]) -> Option<Self> {
        if text.len() >= MAX_TEXT {
            return None;
        }
        let (negative, rest) = match text {
            [b'-', rest @ ..] => (true, rest),
            [b'+', rest @ ..] => (false, rest),
            rest => (false, rest),
        };
        if rest.eq_ignore_ascii_case(b"inf") || rest.eq_ignore_ascii_case(b"infinity") {
            return Some(Self { negative, kind: Kind::Infinite });
        }
        let scaled = match rest {
            [b'0', b'x' | b'X', hex @ ..] => parse_hex(hex)?,
            decimal => parse_decimal(decimal)?,
        };
        let number = Self { negative, kind: scaled.kind };
        let vanished = !scaled.was_zero && number.kind == ZERO;
        (number.is_finite() && !vanished).then_some(number)
    }

    /// Converts an integer, which is always exact.
    pub fn from_int(value: i64) -> Self {
        let kind = Kind::Finite { mantissa: value.unsigned_abs(), exponent: 0 };
        Self { negative: value < 0, kind }
    }

    /// The number as an integer, if it is one of 64 bits.
    pub fn to_int(self) -> Option<i64> {
        let Kind::Finite { mantissa, exponent } = self.kind else { return None };
        let by = u32::try_from(exponent.unsigned_abs()).ok();
        let size = match (exponent, by) {
            _ if mantissa == 0 => 0,
            (0.., Some(by)) if by <= mantissa.leading_zeros() => mantissa << by,
            (..0, Some(by)) if by <= mantissa.trailing_zeros() => mantissa >> by,
            _ => return None,
        };
        if self.negative { 0i64.checked_sub_unsigned(size) } else { i64::try_from(size).ok() }
    }

    /// Compares two numbers. Both zeros are equal.
    pub fn compare(self, other: Self) -> Ordering {
        /// Orders numbers by magnitude.
        fn size(kind: Kind) -> (u8, i64, u64) {
            match kind {
                Kind::Finite { mantissa: 0, .. } => (0, 0, 0),
                Kind::Finite { mantissa, exponent } => {
                    let (mantissa, exponent) = normalised(mantissa, exponent);
                    (1, exponent, mantissa)
                }
                Kind::Infinite => (2, 0, 0),
            }
        }
        let (one, two) = (size(self.kind), size(other.kind));
        match (self.negative && one.0 > 0, other.negative && two.0 > 0) {
            (false, false) => one.cmp(&two),
            (true, true) => two.cmp(&one),
            (one_negative, two_negative) => two_negative.cmp(&one_negative),
        }
    }

    /// Whether the number is finite, so that it can be stored.
    pub fn is_finite(self) -> bool {
        self.kind != Kind::Infinite
    }

    /// The sum, or `None` if it is not finite.
    pub fn plus(self, other: Self) -> Option<Self> {
        let (Kind::Finite { mantissa: a, exponent: ea }, Kind::Finite { mantissa: b, exponent: eb }) =
            (self.kind, other.kind)
        else {
            return None;
        };
        if a == 0 && b == 0 {
            return Some(Self { negative: self.negative && other.negative, kind: ZERO });
        }
        if a == 0 {
            return Some(other);
        }
        if b == 0 {
            return Some(self);
        }

        // From here on, `a` is the number with the larger magnitude.
        let ((na, a, ea), (nb, b, eb)) = {
            let (a, ea) = normalised(a, ea);
            let (b, eb) = normalised(b, eb);
            let own = (self.negative, a, ea);
            let others = (other.negative, b, eb);
            if (ea, a) >= (eb, b) { (own, others) } else { (others, own) }
        };
        // 63 extra bits below the mantissa: lost bits can only decide a tie.
        let high = u128::from(a) << 63;
        let low = shift_right_jam(u128::from(b) << 63, (ea - eb).unsigned_abs());
        let sum = if na == nb { high + low } else { high - low };
        if sum == 0 {
            return Some(Self { negative: false, kind: ZERO });
        }
        let sum = Self { negative: na, kind: round(sum, ea - 63) };
        sum.is_finite().then_some(sum)
    }

    /// Formats with up to 17 decimals, without trailing zeros or an exponent.
    pub fn to_text(self) -> String {
        let sign = if self.negative { "-" } else { "" };
        let Kind::Finite { mantissa, exponent } = self.kind else {
            return format!("{sign}inf");
        };
        let mut whole;
        let mut decimals = 0;
        if exponent >= 0 {
            let mut big = Big::from(mantissa);
            big.shift_left(exponent.unsigned_abs());
            whole = big.to_text();
        } else {
            const UNIT: u128 = 100_000_000_000_000_000;
            let scaled = shift_right_even(u128::from(mantissa) * UNIT, exponent.unsigned_abs());
            whole = (scaled / UNIT).to_string();
            decimals = scaled % UNIT;
        }
        if decimals != 0 {
            whole.push('.');
            whole.push_str(format!("{decimals:017}").trim_end_matches('0'));
        }
        if whole == "0" { whole } else { format!("{sign}{whole}") }
    }
}

/// What the sums of cells need.
impl LongDouble {
    pub(crate) const ZERO: Self = Self { negative: false, kind: ZERO };

    /// The nearest number.
    pub(crate) fn from_wide(value: i128) -> Self {
        Self { negative: value < 0, kind: round(value.unsigned_abs(), 0) }
    }

    /// Converts a finite double, which is always exact.
    pub(crate) fn from_f64(value: f64) -> Option<Self> {
        let (fraction, biased) = (value.to_bits() & ((1 << 52) - 1), (value.to_bits() >> 52 & 0x7ff).cast_signed());
        let kind = Kind::Finite { mantissa: fraction | u64::from(biased > 0) << 52, exponent: biased.max(1) - 1075 };
        value.is_finite().then_some(Self { negative: value.is_sign_negative(), kind })
    }

    /// The nearest finite double.
    pub(crate) fn to_f64(self) -> f64 {
        let bits = match self.kind {
            Kind::Finite { mantissa: 0, .. } => 0,
            Kind::Finite { mantissa, exponent } => {
                let (mantissa, exponent) = normalised(mantissa, exponent);
                let lowest = (exponent + 11).max(-1074);
                // The highest bit of a normal number adds 1 to the exponent's field.
                (((lowest + 1074) as u128) << 52)
                    + shift_right_even(mantissa.into(), (lowest - exponent).unsigned_abs())
            }
            Kind::Infinite => u128::MAX,
        };
        f64::from_bits(bits.min(f64::MAX.to_bits().into()) as u64 | u64::from(self.negative) << 63)
    }

    /// The sum of two finite numbers, or the largest number with their sign.
    pub(crate) fn saturating_plus(self, other: Self) -> Self {
        self.plus(other).unwrap_or(Self { negative: self.negative, ..Self::MAX })
    }

    /// Encodes a finite number, or none.
    pub(crate) fn put(number: Option<Self>, out: &mut Vec<u8>) {
        let Some(Self { negative, kind: Kind::Finite { mantissa, exponent } }) = number else { return out.push(0) };
        out.push(1 + u8::from(negative));
        [mantissa, (exponent - MIN_EXPONENT).unsigned_abs()].into_iter().for_each(|field| wire::put_u64(out, field));
    }

    /// The inverse of [`LongDouble::put`].
    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Option<Self>, Corrupt> {
        let sign = reader.u8()?;
        if sign == 0 {
            return Ok(None);
        }
        let (mantissa, exponent) = (reader.u64()?, i64::from(reader.u16()?) + MIN_EXPONENT);
        let number = Self { negative: sign == 2, kind: Kind::Finite { mantissa, exponent } };
        if sign <= 2 && fits_high(mantissa, exponent) { Ok(Some(number)) } else { Err(reader.corrupt("number")) }
    }
}

impl Neg for LongDouble {
    type Output = Self;

    fn neg(self) -> Self {
        Self { negative: !self.negative, ..self }
    }
}

const ZERO: Kind = Kind::Finite { mantissa: 0, exponent: 0 };

struct Scaled {
    kind: Kind,
    was_zero: bool,
}

/// Shifts a mantissa until its highest bit is set, so that exponents compare like magnitudes. Returns the mantissa and
/// the exponent.
fn normalised(mantissa: u64, exponent: i64) -> (u64, i64) {
    let by = mantissa.leading_zeros();
    (mantissa << by, exponent - i64::from(by))
}

/// Shifts right; the lowest bit of the result records whether any bits were lost.
fn shift_right_jam(value: u128, by: u64) -> u128 {
    match u32::try_from(by) {
        Ok(0) => value,
        Ok(by) if by < 128 => (value >> by) | u128::from(value << (128 - by) != 0),
        _ => u128::from(value != 0),
    }
}

/// Shifts right and rounds to the nearest, ties to even.
fn shift_right_even(value: u128, by: u64) -> u128 {
    let Some(by) = u32::try_from(by).ok().filter(|by| *by < 128) else {
        return 0;
    };
    if by == 0 {
        return value;
    }
    let (kept, lost, half) = (value >> by, value << (128 - by), 1 << 127);
    match lost.cmp(&half) {
        Ordering::Less => kept,
        Ordering::Greater => kept + 1,
        Ordering::Equal => kept + (kept & 1),
    }
}

/// Rounds `value × 2^exponent` to 80 bits. The lowest bit of `value` may stand for further bits below it.
fn round(value: u128, exponent: i64) -> Kind {
    if value == 0 {
        return ZERO;
    }
    let bits = 128 - i64::from(value.leading_zeros());
    let target = (exponent + bits - 64).max(MIN_EXPONENT);
    let drop = target - exponent;
    if drop <= 0 {
        // At most 64 bits, which fit without rounding.
        let mantissa = value as u64;
        return if exponent > MAX_EXPONENT && !fits_high(mantissa, exponent) {
            Kind::Infinite
        } else {
            Kind::Finite { mantissa, exponent }
        };
    }
    let mut mantissa = shift_right_even(value, drop.unsigned_abs());
    let mut exponent = target;
    if mantissa >> 64 != 0 {
        mantissa >>= 1;
        exponent += 1;
    }
    if mantissa == 0 {
        ZERO
    } else if exponent > MAX_EXPONENT {
        Kind::Infinite
    } else {
        Kind::Finite { mantissa: mantissa as u64, exponent }
    }
}

/// Whether a short mantissa compensates for an exponent that is too high.
fn fits_high(mantissa: u64, exponent: i64) -> bool {
    exponent - i64::from(mantissa.leading_zeros()) <= MAX_EXPONENT
}

/// Splits `digits[.digits]` off the front; `is` recognises a digit. At least one digit is required.
fn split_digits(text: &[u8], is: fn(&u8) -> bool) -> Option<(Vec<u8>, i64, &[u8])> {
    let run = |from: &[u8]| from.iter().take_while(|byte| is(byte)).count();
    let whole = run(text);
    let mut digits = text[..whole].to_vec();
    let mut rest = &text[whole..];
    let mut after_point = 0;
    if let [b'.', behind @ ..] = rest {
        after_point = run(behind);
        digits.extend_from_slice(&behind[..after_point]);
        rest = &behind[after_point..];
    }
    (!digits.is_empty()).then_some((digits, after_point as i64, rest))
}

/// Parses the optional exponent after the digits.
fn parse_exponent(text: &[u8], mark: u8) -> Option<i64> {
    let [first, rest @ ..] = text else {
        return Some(0);
    };
    if first.to_ascii_lowercase() != mark {
        return None;
    }
    let (negative, digits) = match rest {
        [b'-', rest @ ..] => (true, rest),
        [b'+', rest @ ..] => (false, rest),
        rest => (false, rest),
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    // Beyond this size the exact exponent does not matter.
    let size = digits.iter().fold(0_i64, |size, digit| (size * 10 + i64::from(digit - b'0')).min(1_000_000));
    Some(if negative { -size } else { size })
}

fn parse_decimal(text: &[u8]) -> Option<Scaled> {
    let (digits, after_point, rest) = split_digits(text, u8::is_ascii_digit)?;
    let power = parse_exponent(rest, b'e')? - after_point;
    let digits = digits.trim_ascii_start_zeros();
    if digits.is_empty() {
        return Some(Scaled { kind: ZERO, was_zero: true });
    }
    let size = digits.len() as i64 + power;
    if size > 5_000 {
        return Some(Scaled { kind: Kind::Infinite, was_zero: false });
    }
    if size < -5_000 {
        return Some(Scaled { kind: ZERO, was_zero: false });
    }
    let mut above = Big::from_decimal(digits);
    let mut below = Big::from(1);
    let scale = if power >= 0 { &mut above } else { &mut below };
    scale.multiply_by_power_of_ten(power.unsigned_abs());
    // Scale so that the quotient has 66 or 67 bits: the mantissa and some for rounding.
    let by = 67 - (above.bits() as i64 - below.bits() as i64);
    if by >= 0 {
        above.shift_left(by.unsigned_abs())
    } else {
        below.shift_left(by.unsigned_abs())
    }
    let (quotient, exact) = divide(above, &below);
    Some(Scaled { kind: round((quotient << 1) | u128::from(!exact), -by - 1), was_zero: false })
}

fn parse_hex(text: &[u8]) -> Option<Scaled> {
    let (digits, after_point, rest) = split_digits(text, u8::is_ascii_hexdigit)?;
    let mut exponent = parse_exponent(rest, b'p')? - 4 * after_point;
    let mut value = 0_u128;
    for digit in digits {
        let digit = u128::from((digit as char).to_digit(16).unwrap_or(0));
        if value >> 100 == 0 {
            value = (value << 4) | digit;
        } else {
            value |= u128::from(digit != 0);
            exponent += 4;
        }
    }
    Some(Scaled { kind: round(value, exponent), was_zero: value == 0 })
}

trait TrimZeros {
    fn trim_ascii_start_zeros(&self) -> &[u8];
}

impl TrimZeros for Vec<u8> {
    fn trim_ascii_start_zeros(&self) -> &[u8] {
        let zeros = self.iter().take_while(|byte| **byte == b'0').count();
        &self[zeros..]
    }
}

/// The quotient, which must have less than 127 bits, and whether there was no remainder.
fn divide(mut above: Big, below: &Big) -> (u128, bool) {
    let mut quotient = 0_u128;
    let mut shift = above.bits().saturating_sub(below.bits());
    let mut part = below.clone();
    part.shift_left(shift as u64);
    loop {
        quotient <<= 1;
        if above.cmp(&part) != Ordering::Less {
            above.subtract(&part);
            quotient |= 1;
        }
        if shift == 0 {
            return (quotient, above.0.is_empty());
        }
        shift -= 1;
        part.halve();
    }
}

/// An unsigned integer of any size: 32-bit limbs, the lowest first, without leading zeros.
#[derive(Clone)]
struct Big(Vec<u32>);

impl From<u64> for Big {
    fn from(value: u64) -> Self {
        let mut big = Self(vec![value as u32, (value >> 32) as u32]);
        big.trim();
        big
    }
}

impl Big {
    fn from_decimal(digits: &[u8]) -> Self {
        let mut big = Self(Vec::with_capacity(digits.len() / 9 + 1));
        for piece in digits.chunks(9) {
            let value = piece.iter().fold(0, |value, digit| value * 10 + u32::from(digit - b'0'));
            big.multiply_add(10_u32.pow(piece.len() as u32), value);
        }
        big
    }

    fn trim(&mut self) {
        while self.0.last() == Some(&0) {
            self.0.pop();
        }
    }

    fn bits(&self) -> usize {
        self.0.last().map_or(0, |top| self.0.len() * 32 - top.leading_zeros() as usize)
    }

    fn multiply_add(&mut self, factor: u32, plus: u32) {
        let mut carry = u64::from(plus);
        for limb in &mut self.0 {
            carry += u64::from(*limb) * u64::from(factor);
            *limb = carry as u32;
            carry >>= 32;
        }
        if carry != 0 {
            self.0.push(carry as u32);
        }
    }

    fn multiply_by_power_of_ten(&mut self, mut power: u64) {
        while power > 0 {
            let step = power.min(9);
            self.multiply_add(10_u32.pow(step as u32), 0);
            power -= step;
        }
    }

    fn shift_left(&mut self, by: u64) {
        let (limbs, bits) = ((by / 32) as usize, (by % 32) as u32);
        self.multiply_add(1 << bits, 0);
        self.0.splice(0..0, std::iter::repeat_n(0, limbs));
        self.trim();
    }

    fn halve(&mut self) {
        let mut carry = 0;
        for limb in self.0.iter_mut().rev() {
            let low = *limb & 1;
            *limb = (*limb >> 1) | (carry << 31);
            carry = low;
        }
        self.trim();
    }

    fn cmp(&self, other: &Self) -> Ordering {
        self.0.len().cmp(&other.0.len()).then_with(|| self.0.iter().rev().cmp(other.0.iter().rev()))
    }

    /// Subtracts a number that is not larger.
    fn subtract(&mut self, other: &Self) {
        let mut borrow = 0_i64;
        for (at, limb) in self.0.iter_mut().enumerate() {
            let value = i64::from(*limb) - i64::from(other.0.get(at).copied().unwrap_or(0)) + borrow;
            *limb = value as u32;
            borrow = value >> 32;
        }
        self.trim();
    }

    fn to_text(&self) -> String {
        let mut limbs = self.0.clone();
        let mut pieces = Vec::new();
        while !limbs.is_empty() {
            let mut rest = 0_u64;
            for limb in limbs.iter_mut().rev() {
                rest = (rest << 32) | u64::from(*limb);
                *limb = (rest / 1_000_000_000) as u32;
                rest %= 1_000_000_000;
            }
            pieces.push(rest);
            while limbs.last() == Some(&0) {
                limbs.pop();
            }
        }
        let mut text = pieces.pop().unwrap_or(0).to_string();
        for piece in pieces.iter().rev() {
            text.push_str(&format!("{piece:09}"));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(a: &str, b: &str) -> Option<String> {
        let (a, b) = (LongDouble::parse(a.as_bytes())?, LongDouble::parse(b.as_bytes())?);
        a.plus(b).map(LongDouble::to_text)
    }

    fn shown(text: &str) -> Option<String> {
        LongDouble::parse(text.as_bytes()).map(LongDouble::to_text)
    }

    #[test]
    fn decimal_fractions_survive_a_round_trip() {
        assert_eq!(sum("1.23", "0.77").as_deref(), Some("2"));
        assert_eq!(sum("2", "-0.1").as_deref(), Some("1.9"));
        assert_eq!(sum("10.5", "0.1").as_deref(), Some("10.6"));
        assert_eq!(sum("3.0e3", "200").as_deref(), Some("3200"));
        assert_eq!(sum("0.1", "-0.1").as_deref(), Some("0"));
        assert_eq!(sum("-0.0", "-0.0").as_deref(), Some("0"));
    }

    #[test]
    fn malformed_numbers_are_rejected() {
        for text in
            ["", " 1", "1 ", "1e", "e1", ".", "0x", "nan", "-nan", "1.2.3", "--1", "1\x002", "1e5000", "1e-5000"]
        {
            assert_eq!(shown(text), None, "{text:?}");
        }
        assert_eq!(shown("+inf").as_deref(), Some("inf"));
        assert_eq!(sum("1", "inf"), None);
        assert_eq!(sum("-inf", "inf"), None);
        assert_eq!(sum("1e4932", "1e4932"), None);
    }

    #[test]
    fn the_ends_of_the_range() {
        assert_eq!(shown("1e4932").map(|text| text.len()), Some(4933));
        assert_eq!(shown("1.18973149535723176502e+4932").map(|text| text.len()), Some(4933));
        assert_eq!(shown("1.18973149535723176509e+4932"), None);
        assert_eq!(shown("3.6e-4951").as_deref(), Some("0"));
        assert_eq!(shown("1e-4951"), None);
    }

    #[test]
    fn other_spellings() {
        assert_eq!(shown("0x10").as_deref(), Some("16"));
        assert_eq!(shown("0x1.8p1").as_deref(), Some("3"));
        assert_eq!(shown(".5").as_deref(), Some("0.5"));
        assert_eq!(shown("5.").as_deref(), Some("5"));
        assert_eq!(shown("1E+2").as_deref(), Some("100"));
        assert_eq!(LongDouble::from_int(i64::MIN).to_text(), i64::MIN.to_string());
    }

    #[test]
    fn numbers_have_an_order() {
        let texts = ["-inf", "-1e4932", "-1.5", "-1", "-1e-4940", "0", "1e-4940", "0.5", "1", "2", "1e4932", "inf"];
        let numbers = texts.map(|text| LongDouble::parse(text.as_bytes()).expect("a number"));
        for (at, one) in numbers.iter().enumerate() {
            for (other_at, other) in numbers.iter().enumerate() {
                assert_eq!(one.compare(*other), at.cmp(&other_at), "{} and {}", texts[at], texts[other_at]);
            }
        }
        assert_eq!((-LongDouble::from_int(0)).compare(LongDouble::from_int(0)), Ordering::Equal);
        assert_eq!(LongDouble::MAX.compare(LongDouble::INFINITY), Ordering::Less);
        assert_eq!(LongDouble::MAX.plus(LongDouble::MAX), None);
    }

    #[test]
    fn only_integers_of_64_bits_convert() {
        for (text, int) in [
            ("9223372036854775807", Some(i64::MAX)),
            ("-9223372036854775808", Some(i64::MIN)),
            ("9223372036854775808", None),
            ("-9223372036854775809", None),
            ("0x1p63", None),
            ("1e30", None),
            ("-1e4000", None),
            ("0.5", None),
            ("1e-4000", None),
            ("-0", Some(0)),
            ("12.50e1", Some(125)),
            ("inf", None),
        ] {
            assert_eq!(LongDouble::parse(text.as_bytes()).and_then(LongDouble::to_int), int, "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn a_sum_of_integers_converts_back(a: i64, b: i64) {
            let sum = LongDouble::from_int(a).plus(LongDouble::from_int(b));
            proptest::prop_assert_eq!(sum.and_then(LongDouble::to_int), a.checked_add(b));
            proptest::prop_assert_eq!(LongDouble::from_int(a).compare(LongDouble::from_int(b)), a.cmp(&b));
        }

        #[test]
        fn integers_are_exact(a in -(1_i64 << 62)..(1_i64 << 62), b in -(1_i64 << 62)..(1_i64 << 62)) {
            proptest::prop_assert_eq!(sum(&a.to_string(), &b.to_string()), Some((a + b).to_string()));
        }

        #[test]
        fn any_text_is_safe(text in "[0-9.eExXpP+-]{0,20}", other in "-?[0-9]{1,5}(\\.[0-9]{1,30})?(e-?[0-9]{1,4})?") {
            if let (Some(a), Some(b)) = (LongDouble::parse(text.as_bytes()), LongDouble::parse(other.as_bytes())) {
                proptest::prop_assert_eq!(a.plus(b), b.plus(a));
                a.plus(b).map(LongDouble::to_text);
            }
        }
    }
}
