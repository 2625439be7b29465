//! The results of `JSON.NUMINCRBY`, `NUMMULTBY` and `NUMPOWBY`.
//!
//! Since 8.4, Redis computes exactly up to `u64` in arrays of integers. Elsewhere it rounds an integer beyond `i64` to
//! a float. Our clients get the exact result there too, but a link must round as its source did.

use quorate_json::{Node, Number};

use super::access::Done;
use crate::base::dialect::Dialect;
use crate::base::error::CmdError;
use crate::base::level;
use crate::cx::WriteCx;

const OVERFLOW: CmdError = CmdError::fixed("ERR numeric overflow");
const NOT_FINITE: CmdError = CmdError::fixed("ERR result is not a number");

#[derive(Clone, Copy)]
pub(super) enum Operator {
    Add,
    Multiply,
    Power,
}

/// Where integers beyond `i64` stay exact.
#[derive(Clone, Copy)]
pub(super) enum Exactness {
    Nowhere,
    InArrays,
    Everywhere,
}

impl Exactness {
    pub(super) fn of(cx: &WriteCx<'_>) -> Self {
        match cx.dialect() {
            _ if cx.group().level < level::REVISED_DOCUMENTS => Self::Nowhere,
            Some(Dialect::Quorate | Dialect::Redis7 | Dialect::Redis8) => Self::Nowhere,
            Some(Dialect::Redis8_4 | Dialect::Redis8_10) => Self::InArrays,
            None => Self::Everywhere,
        }
    }
}

/// The value of a canonical text, if it is an integer.
fn integer(text: &[u8]) -> Option<i128> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Whether a canonical text is an integer beyond `i64`.
pub(super) fn is_wide(text: &[u8]) -> bool {
    text.len() > 18 && integer(text).is_some_and(|int| i64::try_from(int).is_err())
}

impl Operator {
    /// The new text of the number at `node`. `old` and `by` are canonical texts.
    pub(super) fn apply(self, node: Node, old: &[u8], by: &[u8], exactness: Exactness) -> Done<Vec<u8>> {
        let rounded = || self.within_i64(old, by);
        let exact = || self.within_u64(old, by);
        let has_integers = || integer(old).is_some() && integer(by).is_some();

        match exactness {
            // The command has succeeded at the source. So if it overflows, the array has other types too, and Redis has
            // rounded.
            Exactness::InArrays if node.is_element() => exact().map_or_else(rounded, Ok),
            Exactness::InArrays | Exactness::Nowhere => rounded(),
            Exactness::Everywhere => match (node.is_element(), has_integers()) {
                (true, true) => exact().ok_or(OVERFLOW),
                (true, false) => rounded().map_err(|_| OVERFLOW),
                (false, true) if is_wide(old) || is_wide(by) => exact().map_or_else(rounded, Ok),
                (false, true) => exact().filter(|result| !is_wide(result)).ok_or(OVERFLOW),
                (false, false) => rounded(),
            },
        }
    }

    /// `None` unless both operands are integers, and the result fits `i64` or `u64`.
    fn within_u64(self, old: &[u8], by: &[u8]) -> Option<Vec<u8>> {
        let old = integer(old)?;
        let by = integer(by)?;
        let result = match self {
            Self::Add => old.checked_add(by),
            Self::Multiply => old.checked_mul(by),
            Self::Power => old.checked_pow(by.try_into().ok()?),
        }?;

        let fits = (i64::MIN.into()..=u64::MAX.into()).contains(&result);
        fits.then(|| result.to_string().into_bytes())
    }

    /// The arithmetic of feature level 6, in which an integer beyond `i64` is a float.
    fn within_i64(self, old: &[u8], by: &[u8]) -> Done<Vec<u8>> {
        let result = match Number::of(old).zip(Number::of(by)).ok_or(CmdError::SYNTAX)? {
            (Number::Int(old), Number::Int(by)) => {
                let int = match self {
                    Self::Add => old.checked_add(by),
                    Self::Multiply => old.checked_mul(by),
                    Self::Power => old.checked_pow(by as u32),
                };
                Number::Int(int.ok_or(OVERFLOW)?)
            }
            (old, by) => {
                let float = match self {
                    Self::Add => old.to_float() + by.to_float(),
                    Self::Multiply => old.to_float() * by.to_float(),
                    Self::Power => libm::pow(old.to_float(), by.to_float()),
                };
                float.is_finite().then_some(Number::Float(float)).ok_or(NOT_FINITE)?
            }
        };

        let mut text = Vec::new();
        result.put(&mut text);
        Ok(text)
    }
}
