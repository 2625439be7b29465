//! Iteration over a range of positions, from either end.

use super::Sequence;
use super::page::Page;
use crate::flash::store::WINDOW;

/// An iterator over elements. It descends once for each page.
pub struct Range<'a, P: Page> {
    sequence: &'a Sequence<P>,
    /// Positions of the elements that are left.
    from: usize,
    to: usize,
    /// What is left of the page at each end. Both may be in the same page, for only `from` and `to` say where to stop.
    front: Option<P::Iter<'a>>,
    back: Option<P::Iter<'a>>,
    /// The number of pages that it has entered. It loads as many ahead from flash, because many iterations end early.
    entered: usize,
}

impl<'a, P: Page> Range<'a, P> {
    pub(super) fn new(sequence: &'a Sequence<P>, from: usize, to: usize) -> Self {
        Self { sequence, from, to, front: None, back: None, entered: 0 }
    }

    fn load_ahead(&mut self, at: usize, next: impl Fn(std::ops::Range<usize>) -> Option<usize>) {
        if self.entered > 0 {
            self.sequence.pages.load_ahead(at, (2 * self.entered).min(WINDOW), next);
        }
        self.entered += 1;
    }

    /// Moves the front to the page that holds a position, and returns the element there.
    #[cold]
    fn enter_page(&mut self, at: usize) -> Option<P::Element<'a>> {
        let to = self.to;
        self.load_ahead(at, |page| Some(page.end).filter(|next| *next < to));
        let place = self.sequence.pages.at(at);
        self.front.insert(place.page.iter()).nth(at - place.start)
    }
}

impl<'a, P: Page> Iterator for Range<'a, P> {
    type Item = P::Element<'a>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.from >= self.to {
            return None;
        }
        let at = self.from;
        self.from += 1;
        if let Some(element) = self.front.as_mut().and_then(Iterator::next) {
            return Some(element);
        }
        self.enter_page(at)
    }

    fn nth(&mut self, n: usize) -> Option<P::Element<'a>> {
        /// Elements that are farther away are reached faster by another descent.
        const NEAR: usize = 16;
        if n > NEAR {
            self.from = self.from.saturating_add(n).min(self.to);
            self.front = None;
        } else {
            (0..n).for_each(|_| _ = self.next());
        }
        self.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = self.to.saturating_sub(self.from);
        (left, Some(left))
    }
}

impl<P: Page> DoubleEndedIterator for Range<'_, P> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.from >= self.to {
            return None;
        }
        self.to -= 1;
        if let Some(element) = self.back.as_mut().and_then(DoubleEndedIterator::next_back) {
            return Some(element);
        }
        let from = self.from;
        self.load_ahead(self.to, |page| page.start.checked_sub(1).filter(|next| *next >= from));
        let place = self.sequence.pages.at(self.to);
        self.back.insert(place.page.iter()).nth_back(place.end() - 1 - self.to)
    }
}

impl<P: Page> ExactSizeIterator for Range<'_, P> {}
