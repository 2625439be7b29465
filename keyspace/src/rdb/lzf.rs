//! LZF, the compression of longer strings in DUMP payloads.
//!
//! A byte below 32 announces one more than that many literal bytes. Any other byte starts a reference to one of the
//! last 8 KiB. Clients supply the input of [`unpack`], so it must never produce more than it announced.

use std::borrow::Cow;

const WINDOW: usize = 1 << 13;
const LONGEST: usize = 264;
const LITERALS: usize = 32;
const MAX_HASH_BITS: u32 = 14;

/// Returns the bytes of a string from one position to before another.
pub(crate) type Ranges<'r, 'a> = &'r dyn Fn(usize, usize) -> Cow<'a, [u8]>;

/// Compresses a string that is not empty. Each piece of the result stands for about `step` bytes, and reads little
/// more.
///
/// Invariant: the joined pieces do not depend on `step`. Scripts see them, so they belong to a feature level.
pub(super) fn pack(total: usize, range: Ranges<'_, '_>, step: usize) -> impl Iterator<Item = Vec<u8>> {
    // Last position (plus one) where three bytes with this hash began. Outdated positions are detected by comparing the
    // bytes. The size follows the input: a collection may have many short strings.
    let hash_bits = (total.ilog2() + 1).min(MAX_HASH_BITS);
    let mut seen = vec![0_usize; 1 << hash_bits];
    let (mut at, mut literals) = (0_usize, 0);
    std::iter::from_fn(move || {
        if literals == total {
            return None;
        }
        let (base, stop) = (at.saturating_sub(WINDOW), (at + step).min(total.saturating_sub(2)));
        let bytes = range(base, (stop + LONGEST + 2).min(total));
        let mut out = Vec::with_capacity(bytes.len());
        while at < stop {
            let here = &bytes[at - base..];
            let three = u32::from_le_bytes([here[0], here[1], here[2], 0]);
            let slot = (three.wrapping_mul(0x9e37_79b1) >> (32 - hash_bits)) as usize;
            let before = std::mem::replace(&mut seen[slot], at + 1);
            if before == 0 || at - before >= WINDOW || bytes[before - 1 - base..][..3] != here[..3] {
                at += 1;
                continue;
            }
            put_literals(&mut out, &bytes[literals - base..at - base]);
            let (earlier, most) = (&bytes[before - 1 - base..], LONGEST.min(total - at));
            let length = match earlier[..most] == here[..most] {
                true => most,
                false => (3..most).find(|more| earlier[*more] != here[*more]).unwrap_or(most),
            };
            put_reference(&mut out, at - before, length - 2);
            at += length;
            literals = at;
        }
        // The next step continues an incomplete run of literals.
        let end = if at + 2 >= total { total } else { at - (at - literals) % LITERALS };
        put_literals(&mut out, &bytes[literals - base..end - base]);
        literals = end;
        Some(out)
    })
}

fn put_literals(out: &mut Vec<u8>, bytes: &[u8]) {
    for run in bytes.chunks(LITERALS) {
        out.push(run.len() as u8 - 1);
        out.extend_from_slice(run);
    }
}

fn put_reference(out: &mut Vec<u8>, offset: usize, length: usize) {
    let high = (offset >> 8) as u8;
    if length < 7 {
        out.push((length as u8) << 5 | high);
    } else {
        out.push(7 << 5 | high);
        out.push((length - 7) as u8);
    }
    out.push(offset as u8);
}

/// Decompresses an LZF string, if the result has exactly `length` bytes. Allocates nothing before that is
/// certain.
pub fn unpack(bytes: &[u8], length: usize) -> Option<Vec<u8>> {
    if length_of(bytes, length)? != length {
        return None;
    }
    let mut out = Vec::with_capacity(length);
    unpack_start(bytes, &mut out).map(|_| out)
}

/// Decompresses the complete elements at the start of `bytes`, and returns their size. `out` must end with the last
/// 8 KiB of the earlier output, and grows by at most 88 times that size. Returns `None` for an invalid reference.
pub fn unpack_start(bytes: &[u8], out: &mut Vec<u8>) -> Option<usize> {
    let mut input = bytes;
    loop {
        let done = bytes.len() - input.len();
        let Some(next) = step(&mut input) else { return Some(done) };
        match next {
            Token::Literals(run) => out.extend_from_slice(run),
            Token::Reference { back, mut length } => {
                let from = out.len().checked_sub(back)?;
                // The source may overlap the destination: that is how repeated bytes are stored.
                while length > 0 {
                    let now = length.min(out.len() - from);
                    out.extend_from_within(from..from + now);
                    length -= now;
                }
            }
        }
    }
}

/// The size of the result, if it is at most `most` and all references are valid.
fn length_of(mut input: &[u8], most: usize) -> Option<usize> {
    let mut made = 0;
    while !input.is_empty() {
        made += match step(&mut input)? {
            Token::Literals(run) => run.len(),
            Token::Reference { back, length } => (back <= made).then_some(length)?,
        };
        if made > most {
            return None;
        }
    }
    Some(made)
}

/// The next element.
enum Token<'a> {
    /// Literal bytes.
    Literals(&'a [u8]),
    /// `length` bytes, copied from `back` bytes before; both are never zero.
    Reference { back: usize, length: usize },
}

fn step<'a>(input: &mut &'a [u8]) -> Option<Token<'a>> {
    let control = usize::from(take(input)?);
    if control < LITERALS {
        let (run, rest) = input.split_at_checked(control + 1)?;
        *input = rest;
        return Some(Token::Literals(run));
    }
    let mut length = (control >> 5) + 2;
    if control >> 5 == 7 {
        length += usize::from(take(input)?);
    }
    let back = ((control & 0x1f) << 8 | usize::from(take(input)?)) + 1;
    Some(Token::Reference { back, length })
}

fn take(input: &mut &[u8]) -> Option<u8> {
    let (byte, rest) = input.split_first()?;
    *input = rest;
    Some(*byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packed(bytes: &[u8], step: usize) -> Vec<u8> {
        pack(bytes.len(), &|from, to| bytes[from..to].into(), step).flatten().collect()
    }

    #[test]
    fn runs_and_noise() {
        let run = vec![b'x'; 10_000];
        let short = packed(&run, 1 << 20);
        assert!(short.len() < 200, "{}", short.len());
        assert_eq!(unpack(&short, run.len()).as_deref(), Some(run.as_slice()));
        assert_eq!(packed(b"abcdef", 1 << 20), b"\x05abcdef");
    }

    #[test]
    fn wrong_lengths_are_refused() {
        assert_eq!(unpack(&[0, b'a'], 2), None, "shorter than announced");
        assert_eq!(unpack(&[1, b'a', b'b'], 1), None, "longer than announced");
        assert_eq!(unpack(&[5, b'a'], 6), None, "literals cut off");
        assert_eq!(unpack(&[0x20, 0], 3), None, "a reference before the beginning");
        assert_eq!(unpack(&[0, b'a', 0xe0], 9), None, "a reference cut off");
        // A size that the input could announce but does not produce.
        let noise = vec![0; 3 << 20];
        assert_eq!(unpack(&noise, noise.len() * LONGEST), None, "no memory is reserved for a lie");
        assert_eq!(length_of(&noise, usize::MAX), Some(noise.len() / 2));
    }

    proptest::proptest! {
        #[test]
        fn packed_bytes_survive_a_round_trip_in_any_steps(
            runs in proptest::collection::vec((0_u8..40, proptest::sample::select(&[1, 1, 1, 2, 3, 300][..])), 1..400),
            step in 1_usize..3000,
        ) {
            let bytes: Vec<u8> = runs.into_iter().flat_map(|(byte, count)| std::iter::repeat_n(byte, count)).collect();
            let whole = packed(&bytes, 1 << 20);
            proptest::prop_assert_eq!(&packed(&bytes, step), &whole);
            let (mut out, mut rest) = (Vec::new(), &whole[..]);
            while !rest.is_empty() {
                rest = &rest[unpack_start(&rest[..rest.len().min(LITERALS + step)], &mut out).unwrap()..];
            }
            proptest::prop_assert_eq!(&out, &bytes);
            proptest::prop_assert_eq!(unpack(&whole, bytes.len()), Some(bytes));
        }

        #[test]
        fn any_bytes_are_safe(bytes in proptest::collection::vec(0_u8.., 0..100), length in 0_usize..5000) {
            if let Some(out) = unpack(&bytes, length) {
                proptest::prop_assert_eq!(out.len(), length);
            }
        }
    }
}
