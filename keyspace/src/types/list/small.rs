//! A small list, stored inline with its key. Unlike a page, it can only be read forwards: the lengths after the
//! elements are missing.

use std::ops::RangeBounds;

use crate::sequence::{self, Page, StoredPage, Strings, Text};

/// The elements of a small list.
#[derive(Clone, Copy)]
pub(crate) struct Small<'a> {
    bytes: &'a [u8],
    len: usize,
}

impl<'a> Small<'a> {
    /// Encodes the elements of a page.
    pub(super) fn encode(page: &Strings) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(page.weight());
        Text::shorten(&page.bytes(), &mut bytes);
        bytes
    }

    /// What [`Small::encode`] has made of `len` elements.
    pub(super) fn new(bytes: &'a [u8], len: usize) -> Self {
        Self { bytes, len }
    }

    pub(super) fn len(self) -> usize {
        self.len
    }

    /// About the size of the elements in a page. Replicated state.
    pub(super) fn weight(self) -> usize {
        self.bytes.len() + self.len
    }

    pub(super) fn range(self, positions: impl RangeBounds<usize>) -> Iter<'a> {
        let (from, to) = sequence::clamp(positions, self.len);
        let mut iter = Iter { bytes: self.bytes, left: to, listed: None };
        if from > 0 {
            iter.nth(from - 1);
        }
        iter
    }

    pub(super) fn to_page(self) -> Strings {
        let mut bytes = Vec::with_capacity(self.weight());
        Text::lengthen(self.bytes, &mut bytes);
        Strings::of(bytes, self.len)
    }
}

/// Iterates over the elements of a small list.
#[derive(Clone)]
pub(crate) struct Iter<'a> {
    bytes: &'a [u8],
    left: usize,
    /// The elements that are left, once an iteration has begun at the end: the bytes can only be read forwards.
    listed: Option<std::vec::IntoIter<Text<'a>>>,
}

impl<'a> Iterator for Iter<'a> {
    type Item = Text<'a>;

    fn next(&mut self) -> Option<Text<'a>> {
        if let Some(listed) = &mut self.listed {
            return listed.next();
        }
        self.left = self.left.checked_sub(1)?;
        Text::take_short(&mut self.bytes)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = self.listed.as_ref().map_or(self.left, ExactSizeIterator::len);
        (left, Some(left))
    }
}

impl<'a> DoubleEndedIterator for Iter<'a> {
    fn next_back(&mut self) -> Option<Text<'a>> {
        if self.listed.is_none() {
            self.listed = Some(self.by_ref().collect::<Vec<_>>().into_iter());
        }
        self.listed.as_mut()?.next_back()
    }
}
