//! The canonical text of a document: in one piece up to [`LONG`] bytes, and otherwise in pages.

use std::borrow::Cow;
use std::ops::Range;

use quorate_json::{Document, Edit, Shape, Text, cut, splice};

use super::page::TextPage;
use crate::base::relocate::relocate_field;
use crate::chunking::Elements;
use crate::sequence::{PAGE_WEIGHT, Sequence};
use crate::types::string::LONG;

#[derive(Clone)]
pub(crate) enum Json {
    Flat(Vec<u8>),
    Paged(Box<Sequence<TextPage>>),
}

relocate_field!(Json: Self::Flat(bytes) => bytes, Self::Paged(pages) => pages);

/// A read-only reference to a document.
#[derive(Clone, Copy)]
pub(crate) enum JsonRef<'a> {
    Flat(&'a [u8]),
    Paged(&'a Sequence<TextPage>),
}

impl Default for Json {
    fn default() -> Self {
        Self::Flat(Vec::new())
    }
}

impl Text for JsonRef<'_> {
    fn bytes(&self) -> usize {
        match self {
            Self::Flat(text) => text.len(),
            Self::Paged(pages) => pages.len(),
        }
    }

    fn page(&self, at: usize) -> (usize, &[u8]) {
        match self {
            Self::Flat(text) => (0, text),
            Self::Paged(pages) => {
                let (start, page) = pages.page_at(at);
                (start, &page.0)
            }
        }
    }

    fn pass(&self, at: usize, passes: &mut dyn FnMut(Shape) -> bool) -> usize {
        if let Self::Paged(pages) = self { pages.pass_pages(at, |bits| passes(Shape::from_bits(bits))) } else { at }
    }

    fn expect(&self, range: Range<usize>) {
        if let Self::Paged(pages) = self {
            pages.load(range);
        }
    }
}

impl<'a> JsonRef<'a> {
    /// A range of the text after settled edits within it.
    pub(super) fn spliced(self, range: Range<usize>, edits: &[Edit<'_>]) -> Vec<u8> {
        splice(&Document::new(&self, 0), range, edits)
    }

    pub(crate) fn whole(self) -> Cow<'a, [u8]> {
        if let Self::Flat(text) = self { text.into() } else { self.spliced(0..self.bytes(), &[]).into() }
    }
}

/// The length of a text after edits.
pub(super) fn bytes_after(bytes: usize, edits: &[Edit<'_>]) -> usize {
    edits.iter().fold(bytes, |bytes, edit| bytes + edit.text.len() - edit.range.len())
}

impl Json {
    pub(super) fn of(mut text: Vec<u8>, revision: u64) -> Self {
        if text.len() <= LONG {
            text.shrink_to_fit();
            return Self::Flat(text);
        }

        let mut pages = Sequence::new(revision);
        cut(&text, PAGE_WEIGHT).into_iter().for_each(|page| pages.insert_page(pages.len(), TextPage(page.to_vec())));
        pages.moved(revision);
        Self::Paged(Box::new(pages))
    }

    pub(super) fn as_ref(&self) -> JsonRef<'_> {
        match self {
            Self::Flat(text) => JsonRef::Flat(text),
            Self::Paged(pages) => JsonRef::Paged(pages),
        }
    }

    /// Makes settled edits. Which pages result is replicated state.
    pub(super) fn apply(&mut self, mut edits: &[Edit<'_>], revision: u64) {
        let bytes = self.as_ref().bytes();
        let pages = match self {
            Self::Paged(pages) if bytes_after(bytes, edits) > LONG => pages,
            _ => return *self = Self::of(self.as_ref().spliced(0..bytes, edits), revision),
        };

        // From the end, so that the offsets of the other edits stay valid.
        while let Some(last) = edits.last() {
            // The byte after an edit stays, and so does the comma that ends its page.
            let (mut start, page) = pages.page_at(last.range.end);
            let (end, mut first) = (start + page.0.len(), edits.len());
            while first > 0 && edits[first - 1].range.end >= start {
                first -= 1;
                start = pages.page_at(edits[first].range.start).0;
            }

            // A page that overflows leaves room in both halves, except at the end, where most documents grow.
            let text = JsonRef::Paged(pages).spliced(start..end, &edits[first..]);
            let is_halved = end < pages.len() && (PAGE_WEIGHT + 1..PAGE_WEIGHT * 3 / 2).contains(&text.len());
            let new = cut(&text, if is_halved { text.len() * 2 / 3 } else { PAGE_WEIGHT });
            pages.replace_pages(start..end, new.into_iter().map(|page| TextPage(page.to_vec())));
            edits = &edits[..first];
        }
    }
}
