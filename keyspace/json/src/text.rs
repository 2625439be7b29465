//! Canonical text in pages.
//!
//! Invariant: each page but the last ends with a comma outside of strings. So no token spans two pages, and neither do
//! a name and the start of its value.

use crate::parse::plain_bytes;

/// The text of a document.
pub trait Text {
    /// Its length.
    fn bytes(&self) -> usize;

    /// The page with the byte at an offset, or else the last one, and the offset of its start.
    fn page(&self, at: usize) -> (usize, &[u8]);

    /// From the page that starts at `at`, passes those whose shapes `passes` accepts. Returns the offset after them.
    fn pass(&self, at: usize, _passes: &mut dyn FnMut(Shape) -> bool) -> usize {
        at
    }

    /// Announces a read of this range.
    fn expect(&self, _range: std::ops::Range<usize>) {}
}

impl Text for Vec<u8> {
    fn bytes(&self) -> usize {
        self.len()
    }

    fn page(&self, _: usize) -> (usize, &[u8]) {
        (0, self)
    }
}

/// What a search needs to pass a page without reading it. Depths are relative to its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shape {
    pub(crate) end: i8,
    pub(crate) lowest: i8,
    /// The number of commas at the lowest depth.
    pub(crate) commas: u32,
}

impl Shape {
    /// Measures the shape of a page.
    pub fn of(page: &[u8]) -> Self {
        let mut shape = Self::default();
        for (_, change) in structure(page) {
            shape.end = shape.end.saturating_add(change);
            if shape.end < shape.lowest {
                (shape.lowest, shape.commas) = (shape.end, 0);
            }
            shape.commas += u32::from(change == 0 && shape.end == shape.lowest);
        }
        shape
    }

    /// As it is stored.
    pub fn to_bits(self) -> u64 {
        u64::from(self.commas) << 16 | u64::from(self.lowest.cast_unsigned()) << 8 | u64::from(self.end.cast_unsigned())
    }

    /// The reverse.
    #[inline]
    pub fn from_bits(bits: u64) -> Self {
        Self { end: bits as i8, lowest: (bits >> 8) as i8, commas: (bits >> 16) as u32 }
    }
}

/// The length of the string at the start, with its quotes.
pub(crate) fn string_bytes(text: &[u8]) -> usize {
    let mut at = 1;
    while let Some(rest) = text.get(at..) {
        at += plain_bytes(rest);
        if text.get(at) == Some(&b'"') {
            return at + 1;
        }
        at += 2;
    }
    text.len()
}

/// The offsets of the brackets and commas outside of strings, each with its change of the depth.
pub(crate) fn structure(text: &[u8]) -> impl Iterator<Item = (usize, i8)> {
    let mut at = 0;
    std::iter::from_fn(move || {
        loop {
            at += 1;
            match text.get(at - 1)? {
                b'"' => at += string_bytes(&text[at - 1..]) - 1,
                b'[' | b'{' => return Some((at - 1, 1)),
                b']' | b'}' => return Some((at - 1, -1)),
                b',' => return Some((at - 1, 0)),
                _ => {}
            }
        }
    })
}

/// Cuts text into pages. One has more than `most` bytes only if it cannot be cut.
pub fn cut(text: &[u8], most: usize) -> Vec<&[u8]> {
    if text.len() <= most {
        return vec![text];
    }

    let (mut pages, mut start, mut last) = (Vec::new(), 0, 0);
    for end in structure(text).filter(|(_, change)| *change == 0).map(|(at, _)| at + 1).chain([text.len()]) {
        if end - start > most && last > start && last < text.len() {
            pages.push(&text[start..last]);
            start = last;
        }
        last = end;
    }
    pages.push(&text[start..]);
    pages
}
