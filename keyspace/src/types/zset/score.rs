//! Scores and entries: their order and their bytes.
//!
//! An entry is the varint `9 × length of the member + size of the score`, the score and the member. Most scores are
//! small integers: an integer takes as few bytes as it needs (two's complement, LE, none for 0), up to seven. Every
//! other score takes the eight bytes of its double.

use std::ops::Deref;

use bytes::BufMut;

use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};

/// A member and its score.
pub type Entry<'a> = (&'a [u8], f64);

/// How many sizes a score can have.
pub(super) const SIZES: usize = 9;

/// Integers from here on take the bytes of their double.
const INT_END: u64 = 1 << 55;

/// Returns a number that ascends with the score. Both zeros have the same one.
pub(super) fn ascending(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if bits >> 63 == 1 { !bits } else { bits | 1 << 63 }
}

/// The position of an entry in the order of sorted sets: by score, then by member.
pub(super) fn place((member, score): Entry<'_>) -> (u64, &[u8]) {
    (ascending(score), member)
}

/// Sorts entries as sorted sets do.
pub(crate) fn in_order<M: Deref<Target = [u8]>>(mut entries: Vec<(M, f64)>) -> Vec<(M, f64)> {
    entries.sort_unstable_by(|one, other| place((&one.0, one.1)).cmp(&place((&other.0, other.1))));
    entries
}

/// Returns the bytes of a score and how many of them count.
fn encode(score: f64) -> ([u8; 8], usize) {
    let int = score as i64;
    let is_minus_zero = int == 0 && score.is_sign_negative();
    if int as f64 != score || int.unsigned_abs() >= INT_END || is_minus_zero {
        return (score.to_le_bytes(), 8);
    }
    let bits = 65 - (int ^ (int >> 63)).leading_zeros();
    (int.to_le_bytes(), if int == 0 { 0 } else { bits.div_ceil(8) as usize })
}

/// Reads the bytes of a score.
pub(super) fn decode(bytes: &[u8]) -> f64 {
    let mut whole = [0; 8];
    whole[8 - bytes.len()..].copy_from_slice(bytes);
    match bytes.len() {
        0 => 0.0,
        8 => f64::from_le_bytes(whole),
        size => (i64::from_le_bytes(whole) >> (64 - 8 * size)) as f64,
    }
}

/// Writes an entry.
pub(super) fn put((member, score): Entry<'_>, out: &mut impl BufMut) {
    let (bytes, size) = encode(score);
    wire::put_len(out, member.len() * SIZES + size);
    out.put_slice(&bytes[..size]);
    out.put_slice(member);
}

/// Reads what [`put`] wrote, and nothing else: equal entries must have equal bytes.
pub(super) fn read<'a>(reader: &mut Reader<'a>) -> Result<Entry<'a>, Corrupt> {
    let head = reader.u64()?;
    let bytes = reader.take((head % SIZES as u64) as usize)?;
    let score = decode(bytes);
    let (expected, size) = encode(score);
    if score.is_nan() || &expected[..size] != bytes {
        return Err(reader.corrupt("score of a sorted set"));
    }
    let len = usize::try_from(head / SIZES as u64).map_err(|_| reader.corrupt("length of a member"))?;
    Ok((reader.take(len)?, score))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(score: f64) -> Vec<u8> {
        let mut out = Vec::new();
        put((b"m", score), &mut out);
        out
    }

    #[test]
    fn every_score_survives_a_round_trip() {
        let sizes = [
            (0.0, 0),
            (1.0, 1),
            (-128.0, 1),
            (128.0, 2),
            (-129.0, 2),
            (1_700_000_000.0, 4),
            (1_700_000_000_123.0, 6),
            ((1u64 << 55) as f64 - 8.0, 7),
            ((1u64 << 55) as f64, 8),
            (-0.0, 8),
            (0.1, 8),
            (f64::INFINITY, 8),
            (f64::NEG_INFINITY, 8),
            (f64::MAX, 8),
            (5e-324, 8),
        ];
        for (score, size) in sizes {
            let bytes = bytes(score);
            assert_eq!(bytes.len(), 2 + size, "{score}");
            let (member, found) = read(&mut Reader::new("entry", &bytes)).unwrap();
            assert_eq!((member, found.to_bits()), (&b"m"[..], score.to_bits()));
        }
    }

    #[test]
    fn each_score_has_one_form() {
        let whole = |score: f64| [&[9 + 8][..], &score.to_le_bytes(), b"m"].concat();
        for damaged in [whole(1.0), whole(f64::NAN), vec![9 + 1, 0, b'm'], vec![9 + 2, 1, 0, b'm'], vec![9 + 3, 1, 0]] {
            assert!(read(&mut Reader::new("entry", &damaged)).is_err(), "{damaged:?}");
        }
    }

    #[test]
    fn the_order_is_that_of_the_numbers() {
        let scores = [f64::NEG_INFINITY, f64::MIN, -1.5, -5e-324, 0.0, 5e-324, 1.0, 1.5, f64::MAX, f64::INFINITY];
        assert!(scores.windows(2).all(|two| ascending(two[0]) < ascending(two[1])));
        assert_eq!(ascending(-0.0), ascending(0.0));
    }
}
