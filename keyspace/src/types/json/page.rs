//! A page of a large document. Its elements are bytes, so positions in the sequence are offsets in the text.

use std::borrow::Cow;

use quorate_json::Shape;

use crate::base::relocate::relocate_field;
use crate::sequence::{Page, StoredPage};

/// Only [`quorate_json::cut`] may decide where a page ends.
#[derive(Clone, Default)]
pub(crate) struct TextPage(pub(super) Vec<u8>);

relocate_field!(TextPage: Self(bytes) => bytes);

impl Page for TextPage {
    type Element<'a> = u8;
    type Iter<'a> = std::iter::Copied<std::slice::Iter<'a, u8>>;

    fn len(&self) -> usize {
        self.0.len()
    }

    fn weight(&self) -> usize {
        self.0.len()
    }

    /// A long string cannot be cut.
    fn load(&self) -> usize {
        self.0.len().min(Self::MAX_WEIGHT)
    }

    fn weight_of(_: u8) -> usize {
        1
    }

    fn iter(&self) -> Self::Iter<'_> {
        self.0.iter().copied()
    }

    fn insert(&mut self, at: usize, byte: u8) {
        self.0.insert(at, byte);
    }

    fn remove(&mut self, at: usize) {
        self.0.remove(at);
    }

    fn split_off(&mut self, at: usize) -> Self {
        Self(self.0.split_off(at))
    }

    fn append(&mut self, next: &Self) {
        self.0 = [&self.0[..], &next.0].concat();
    }

    /// Its shape, which so stays in memory while the page is on flash.
    fn first_key(&self) -> u64 {
        Shape::of(&self.0).to_bits()
    }
}

impl StoredPage for TextPage {
    const KIND: u8 = 8;

    fn bytes(&self) -> Cow<'_, [u8]> {
        Cow::Borrowed(&self.0)
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Some(Self(bytes.to_vec()))
    }

    fn may_precede(&self, _: &Self) -> bool {
        self.0.ends_with(b",")
    }
}
