//! Elements in the encoding of listpacks. Pages of lists hold the same bytes, so integers take a fraction of their
//! digits, and DUMP copies whole pages.

use std::borrow::Cow;
use std::cmp::Ordering;

use bytes::BufMut;

use super::input::Input;
use crate::base::number::{INT_LEN, parse_int, write_int};
use crate::base::reply::ReplyBuf;

/// The text of an element.
///
/// Invariant: an integer in its shortest decimal form is always an `Int`, so equal texts are equal values. Only
/// `Text::read` may break it, for bytes that a client supplies.
#[derive(Clone, Copy, Debug, Eq)]
pub enum Text<'a> {
    /// A 64-bit integer in its shortest decimal form.
    Int(i64),
    /// Any other bytes.
    Bytes(&'a [u8]),
    /// Like `Bytes`, in two parts: the prefix that the strings of a page share, and the rest.
    Prefixed(&'a [u8], &'a [u8]),
}

impl PartialEq for Text<'_> {
    fn eq(&self, other: &Self) -> bool {
        match (*self, *other) {
            (Self::Int(one), Self::Int(other)) => one == other,
            (Self::Int(_), _) | (_, Self::Int(_)) => false,
            (one, other) => one.length() == other.length() && one.cmp_bytes(other).is_eq(),
        }
    }
}

/// Number of bytes before a string of this length.
fn head_size(length: usize) -> usize {
    match length {
        0..64 => 1,
        64..4096 => 2,
        _ => 5,
    }
}

fn back_length_size(length: usize) -> usize {
    match length {
        0..=127 => 1,
        128..16383 => 2,
        16383..2_097_151 => 3,
        2_097_151..268_435_455 => 4,
        _ => 5,
    }
}

/// The length that follows an element, so that a list can be read backwards, and the number of bytes of that length.
fn back_length(length: usize) -> ([u8; 5], usize) {
    let size = back_length_size(length);
    let mut bytes = [0; 5];
    for (at, byte) in bytes[..size].iter_mut().enumerate() {
        let bits = (length >> (7 * (size - 1 - at))) as u8 & 0x7f;
        *byte = if at == 0 { bits } else { bits | 0x80 };
    }
    (bytes, size)
}

fn put_back_length(length: usize, out: &mut impl BufMut) {
    let (back, size) = back_length(length);
    out.put_slice(&back[..size]);
}

impl<'a> Text<'a> {
    /// Returns the element for these bytes.
    pub fn new(bytes: &'a [u8]) -> Self {
        parse_int(bytes).map_or(Self::Bytes(bytes), Self::Int)
    }

    /// Returns its bytes. `digits` receives those of an integer.
    pub fn bytes<'d>(self, digits: &'d mut [u8; INT_LEN]) -> Cow<'d, [u8]>
    where
        'a: 'd,
    {
        match self.parts(digits) {
            [[], bytes] => bytes.into(),
            parts => parts.concat().into(),
        }
    }

    /// Like [`Text::bytes`], in two parts and without a copy.
    fn parts<'d>(self, digits: &'d mut [u8; INT_LEN]) -> [&'d [u8]; 2]
    where
        'a: 'd,
    {
        match self {
            Self::Int(n) => [&[], write_int(n, digits)],
            Self::Bytes(bytes) => [&[], bytes],
            Self::Prefixed(prefix, rest) => [prefix, rest],
        }
    }

    /// Compares the bytes of two elements.
    pub(crate) fn cmp_bytes(self, other: Text<'_>) -> Ordering {
        let [digits, other_digits] = &mut [[0; INT_LEN]; 2];
        let ([prefix, rest], [other_prefix, other_rest]) = (self.parts(digits), other.parts(other_digits));
        let Some((aligned, surplus)) = other_prefix.split_at_checked(prefix.len()) else {
            return other.cmp_bytes(self).reverse();
        };
        let (middle, rest) = rest.split_at(surplus.len().min(rest.len()));
        (prefix, middle, rest).cmp(&(aligned, surplus, other_rest))
    }

    /// Writes it as a string in a reply.
    #[inline]
    pub(crate) fn reply(self, out: &mut ReplyBuf) {
        match self {
            Self::Int(n) => out.bulk_int(n),
            Self::Bytes(bytes) => out.bulk(bytes),
            Self::Prefixed(prefix, rest) => out.bulk_pieces(prefix.len() + rest.len(), [prefix, rest].into_iter()),
        }
    }

    /// Returns a copy of its bytes.
    pub fn to_vec(self) -> Vec<u8> {
        self.bytes(&mut [0; INT_LEN]).into_owned()
    }

    /// Size without the length after it.
    fn length(self) -> usize {
        match self {
            Self::Int(0..=127) => 1,
            Self::Int(-4096..=4095) => 2,
            Self::Int(-0x8000..=0x7fff) => 3,
            Self::Int(-0x80_0000..=0x7f_ffff) => 4,
            Self::Int(-0x8000_0000..=0x7fff_ffff) => 5,
            Self::Int(_) => 9,
            Self::Bytes(bytes) => head_size(bytes.len()) + bytes.len(),
            Self::Prefixed(prefix, rest) => head_size(prefix.len() + rest.len()) + prefix.len() + rest.len(),
        }
    }

    /// Size in a listpack.
    pub fn size(self) -> usize {
        let length = self.length();
        length + back_length_size(length)
    }

    /// Writes it as listpacks hold it. A string must be shorter than 4 GB.
    pub(crate) fn put(self, out: &mut impl BufMut) {
        self.put_short(out);
        put_back_length(self.length(), out);
    }

    /// Like [`Text::put`], without the length after it.
    fn put_short(self, out: &mut impl BufMut) {
        match self {
            Self::Int(n) => put_int(out, n),
            Self::Bytes(bytes) => {
                put_head(out, bytes.len());
                out.put_slice(bytes);
            }
            Self::Prefixed(prefix, rest) => {
                put_head(out, prefix.len() + rest.len());
                out.put_slice(prefix);
                out.put_slice(rest);
            }
        }
    }

    /// Removes the lengths after several elements that were checked.
    pub(crate) fn shorten(mut elements: &'a [u8], out: &mut Vec<u8>) {
        while let Some((length, rest)) = Self::measure(elements) {
            out.extend_from_slice(&elements[..length]);
            elements = &rest[back_length_size(length)..];
        }
    }

    /// Puts the lengths after the elements again.
    pub(crate) fn lengthen(mut elements: &'a [u8], out: &mut Vec<u8>) {
        while let Some((length, rest)) = Self::measure(elements) {
            out.extend_from_slice(&elements[..length]);
            put_back_length(length, out);
            elements = rest;
        }
    }

    /// The size of the first element without the length after it, and the bytes that follow.
    fn measure(elements: &'a [u8]) -> Option<(usize, &'a [u8])> {
        let mut rest = elements;
        Self::take_short(&mut rest)?;
        Some((elements.len() - rest.len(), rest))
    }

    /// Takes the first of several elements without lengths after them.
    pub(crate) fn take_short(elements: &mut &'a [u8]) -> Option<Self> {
        let mut input = Input(elements);
        let text = Self::read(&mut input)?;
        *elements = input.0;
        Some(text)
    }

    /// Reads an element without the length after it.
    #[inline]
    fn read(input: &mut Input<'a>) -> Option<Self> {
        let first = input.byte()?;
        let length = match first {
            0..0x80 => return Some(Self::Int(first.into())),
            0x80..0xc0 => usize::from(first & 0x3f),
            0xc0..0xe0 => {
                let raw = i64::from(first & 0x1f) << 8 | i64::from(input.byte()?);
                return Some(Self::Int(if raw >= 0x1000 { raw - 0x2000 } else { raw }));
            }
            0xe0..0xf0 => usize::from(first & 0x0f) << 8 | usize::from(input.byte()?),
            0xf0 => usize::try_from(input.u32_le()?).ok()?,
            0xf1 => return input.int_le(2).map(Self::Int),
            0xf2 => return input.int_le(3).map(Self::Int),
            0xf3 => return input.int_le(4).map(Self::Int),
            0xf4 => return input.int_le(8).map(Self::Int),
            _ => return None,
        };
        input.take(length).map(Self::Bytes)
    }

    /// Reads an element of a listpack that may be damaged. Its writer may have chosen another form than we do.
    pub(super) fn read_any(input: &mut Input<'a>) -> Option<Self> {
        let before = input.0.len();
        let text = Self::read(input)?;
        let (back, size) = back_length(before - input.0.len());
        (input.take(size)? == &back[..size]).then_some(text)
    }

    /// Reads the first of several elements, if its bytes are those that [`Text::put`] writes.
    pub(crate) fn check_first(elements: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let mut input = Input(elements);
        let text = Self::read_any(&mut input)?;
        let is_text = matches!(text, Self::Bytes(bytes) if parse_int(bytes).is_some());
        (!is_text && text.size() == elements.len() - input.0.len()).then_some((text, input.0))
    }

    /// Splits off the first of several elements that were checked.
    #[inline]
    pub(crate) fn split_first(elements: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let mut input = Input(elements);
        let text = Self::read(&mut input)?;
        let length = elements.len() - input.0.len();
        input.0.split_at_checked(back_length_size(length)).map(|(_, rest)| (text, rest))
    }

    /// Splits off the last of several elements that were checked.
    #[inline]
    pub(crate) fn split_last(elements: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (mut length, mut size) = (0, 0);
        for byte in elements.iter().rev().take(5) {
            length |= usize::from(byte & 0x7f) << (7 * size);
            size += 1;
            if *byte < 0x80 {
                break;
            }
        }
        let (rest, last) = elements.split_at_checked(elements.len().checked_sub(length + size)?)?;
        Some((Self::read(&mut Input(last))?, rest))
    }
}

/// Writes the bytes before a string of this length.
fn put_head(out: &mut impl BufMut, length: usize) {
    let bytes = (length as u32).to_le_bytes();
    match length {
        0..64 => out.put_u8(0x80 | bytes[0]),
        64..4096 => out.put_slice(&[0xe0 | bytes[1], bytes[0]]),
        _ => {
            out.put_u8(0xf0);
            out.put_slice(&bytes);
        }
    }
}

fn put_int(out: &mut impl BufMut, n: i64) {
    let bytes = n.to_le_bytes();
    match n {
        0..=127 => out.put_u8(bytes[0]),
        -4096..=4095 => out.put_slice(&[0xc0 | (bytes[1] & 0x1f), bytes[0]]),
        -0x8000..=0x7fff => {
            out.put_u8(0xf1);
            out.put_slice(&bytes[..2]);
        }
        -0x80_0000..=0x7f_ffff => {
            out.put_u8(0xf2);
            out.put_slice(&bytes[..3]);
        }
        -0x8000_0000..=0x7fff_ffff => {
            out.put_u8(0xf3);
            out.put_slice(&bytes[..4]);
        }
        _ => {
            out.put_u8(0xf4);
            out.put_slice(&bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_survive_a_round_trip_from_both_ends() {
        let long = vec![b'x'; 3 << 20];
        let mut texts: Vec<Text<'_>> = [0, 1, 63, 64, 4095, 4096, 16377, 16378, 16379, 2_097_146, 3 << 20]
            .iter()
            .map(|length| Text::new(&long[..*length]))
            .collect();
        for n in [0, 127, 128, 4095, 4096, 0x7fff, 0x8000, 0x7f_ffff, 0x80_0000, 0x7fff_ffff, 0x8000_0000, i64::MAX] {
            texts.extend([n, -n, -n - 1].map(Text::Int));
        }
        let mut bytes = Vec::new();
        for text in &texts {
            let start = bytes.len();
            text.put(&mut bytes);
            assert_eq!(bytes.len() - start, text.size(), "{:?} …", &bytes[start..][..1]);
        }
        let (mut from_start, mut from_end) = (&bytes[..], &bytes[..]);
        for (one, other) in texts.iter().zip(texts.iter().rev()) {
            let (first, rest) = Text::split_first(from_start).unwrap();
            assert!(first == *one && Text::check_first(from_start) == Some((first, rest)));
            let (last, before) = Text::split_last(from_end).unwrap();
            assert!(last == *other);
            (from_start, from_end) = (rest, before);
        }
        assert!(from_start.is_empty() && from_end.is_empty());
    }

    #[test]
    fn order_and_equality_do_not_depend_on_where_the_prefix_ends() {
        let words: [&[u8]; 7] = [b"", b"a", b"ab", b"abc", b"abd", b"b", b"bab"];
        let splits = |word: &'static [u8]| (0..=word.len()).map(move |at| Text::Prefixed(&word[..at], &word[at..]));
        let texts: Vec<Text<'_>> =
            words.into_iter().flat_map(splits).chain(words.map(Text::Bytes)).chain([9, 10].map(Text::Int)).collect();
        for one in &texts {
            for other in &texts {
                let order = one.to_vec().cmp(&other.to_vec());
                assert_eq!((one.cmp_bytes(*other), one == other), (order, order.is_eq()), "{one:?}, {other:?}");
            }
        }
    }

    #[test]
    fn only_one_form_of_an_element_is_valid_in_a_page() {
        assert_eq!(Text::new(b"12"), Text::Int(12));
        assert_eq!(Text::new(b"012"), Text::Bytes(b"012"));
        for (bytes, why) in [
            (&[0x82, b'1', b'2', 3][..], "an integer as a string"),
            (&[0xc0, 12, 2], "a small integer in 13 bits"),
            (&[0xf1, 12, 0, 3], "a small integer in 16 bits"),
            (&[0xe0, 1, b'a', 3], "a short string with a long head"),
            (&[0x81, b'a', 3], "another length behind it"),
            (&[0x81, b'a'], "no length behind it"),
        ] {
            assert_eq!(Text::check_first(bytes), None, "{why}");
        }
        assert_eq!(Text::check_first(&[0x81, b'a', 2]), Some((Text::Bytes(b"a"), &[][..])));
    }
}
