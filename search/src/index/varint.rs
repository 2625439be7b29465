//! Integers of variable length: seven bits in each byte, the lowest first.

use crate::growth;

const HAS_MORE: u8 = 0x80;

#[inline]
pub(super) fn push(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= HAS_MORE.into() {
        growth::push(bytes, number as u8 | HAS_MORE);
        number >>= 7;
    }
    growth::push(bytes, number as u8);
}

/// Takes the first integer. `None` at the end.
#[inline]
pub(super) fn take(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & !HAS_MORE) << shift;
        if byte < HAS_MORE {
            return Some(number);
        }
        shift += 7;
    }
}
