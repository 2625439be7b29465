//! Reads the CBOR in which Redis 8.8 saves documents: RFC 8949, with the typed arrays of RFC 8746.

use crate::error::MAX_DEPTH;
use crate::number::{Number, Precision};
use crate::parse::{Canonical, parse, quote};

/// The tag that RedisJSON has chosen for arrays of bfloat16.
const BF16_ARRAY: u64 = 0x10000;

/// `None` if it is malformed, or its text would exceed about `limit` bytes.
pub fn from_cbor(input: &[u8], limit: usize) -> Option<Canonical> {
    let mut decoder = Decoder { input, out: Vec::new(), limit };
    decoder.value(0).filter(|()| decoder.input.is_empty())?;
    // This checks the strings and the names.
    parse(&decoder.out, None).ok()
}

struct Decoder<'a> {
    input: &'a [u8],
    out: Vec<u8>,
    limit: usize,
}

impl<'a> Decoder<'a> {
    fn take(&mut self, count: u64) -> Option<&'a [u8]> {
        self.input.split_off(..usize::try_from(count).ok()?)
    }

    /// The major type, the rest of the first byte, and the number that follows from it.
    fn head(&mut self) -> Option<(u8, u8, u64)> {
        let first = self.take(1)?[0];
        let number = match first & 31 {
            short @ ..24 => short.into(),
            long @ 24..28 => self.take(1 << (long - 24))?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)),
            _ => return None,
        };
        Some((first >> 5, first & 31, number))
    }

    fn put(&mut self, text: &[u8]) -> Option<()> {
        self.out.extend_from_slice(text);
        (self.out.len() <= self.limit).then_some(())
    }

    fn list(&mut self, brackets: &[u8; 2], count: u64, mut element: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.put(&brackets[..1])?;
        for nth in 0..count {
            self.put(if nth > 0 { b"," } else { b"" })?;
            element(self)?;
        }
        self.put(&brackets[1..])
    }

    fn value(&mut self, depth: usize) -> Option<()> {
        match self.head().filter(|_| depth <= MAX_DEPTH)? {
            (0, _, number) => self.put(number.to_string().as_bytes()),
            (1, _, number) => self.put((-1 - i128::from(number)).to_string().as_bytes()),
            (3, _, length) => self.take(length).and_then(|string| self.put(&quote(string))),
            (4, _, count) => self.list(b"[]", count, |this| this.value(depth + 1)),
            (5, _, count) => self.list(b"{}", count, |this| {
                this.value(depth + 1)?;
                this.put(b":")?;
                this.value(depth + 1)
            }),
            (6, _, tag) => self.typed_array(tag),
            (7, 20, _) => self.put(b"false"),
            (7, 21, _) => self.put(b"true"),
            (7, 22, _) => self.put(b"null"),
            (7, size @ 25..28, bits) => {
                let float = [Precision::F16, Precision::F32, Precision::F64][usize::from(size - 25)].decode(bits);
                float.is_finite().then(|| Number::Float(float).put(&mut self.out))
            }
            _ => None,
        }
    }

    fn typed_array(&mut self, tag: u64) -> Option<()> {
        let (size, precision) = match tag {
            64 | 69..=72 | 77..=79 => (1 << (tag & 3), None),
            84 => (2, Some(Precision::F16)),
            85 => (4, Some(Precision::F32)),
            86 => (8, Some(Precision::F64)),
            BF16_ARRAY => (2, Some(Precision::BF16)),
            _ => return None,
        };
        let (_, _, bytes) = self.head().filter(|(major, _, bytes)| *major == 2 && bytes % size == 0)?;

        self.list(b"[]", bytes / size, |this| {
            let bits = this.take(size)?.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte));
            let number = match precision {
                Some(precision) => precision.shortest(precision.decode(bits))?,
                None if tag < 72 => return this.put(bits.to_string().as_bytes()),
                None => Number::Int((bits << (64 - 8 * size)).cast_signed() >> (64 - 8 * size)),
            };
            number.put(&mut this.out);
            Some(())
        })
    }
}
