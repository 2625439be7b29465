//! Sequences: ordered collections of any length, for lists, streams and the order of sorted sets.
//!
//! The elements are packed into pages of about 4 KB, and the pages are in a [`Trie`] under ascending
//! 32-bit *labels*. Branches count the elements below them and know the first key. So the element at a position, the
//! position of a key, and the start of a range each cost one descent of a few steps. Elements before and after need no
//! change when one is inserted or removed.
//!
//! As everywhere in the keyspace, a clone is a view that costs one reference. The first write after it copies one path
//! and one page. A large sequence is cut into chunks like other values: one changed element rewrites one chunk.
//!
//! To store a type of elements, implement [`Page`], and [`StoredPage`] if snapshots contain it. [`Strings`] is an
//! example.
//!
//! Invariant: which elements share a page, and under which label, is replicated state. `rules` holds all decisions
//! about it.

mod bulk;
mod chunks;
mod cold;
mod page;
mod pages;
mod range;
mod relocate;
mod rules;
mod single_page;
mod strings;
#[cfg(test)]
mod tests;

use std::ops::{Bound, RangeBounds};

use triomphe::Arc;

pub use self::page::{Page, PageRef, Span, StoredPage};
use self::pages::Pages;
pub use self::range::Range;
pub use self::rules::PAGE_WEIGHT;
pub(crate) use self::single_page::{put_single_page, weight_of_single_page};
pub use self::strings::Strings;
use crate::chunking::Chunked;
pub use crate::rdb::Text;
use crate::trie::{FreeInSteps, Trie};

/// An ordered collection. Positions count from 0. *n* is the number of elements in the costs below.
#[derive(Clone)]
pub struct Sequence<P: Page> {
    pages: Pages<P>,
}

impl<P: Page> Sequence<P> {
    /// Returns an empty sequence that was created at this moment (see [`Trie::stamp`](crate::trie::Trie::stamp)).
    pub fn new(at: u64) -> Self {
        Self { pages: Pages::empty(at) }
    }

    /// Number of elements. O(1).
    pub fn len(&self) -> usize {
        self.pages.len()
    }

    /// Whether there are no elements. O(1).
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Size of all elements in bytes. O(1).
    pub fn bytes(&self) -> usize {
        self.pages.weight()
    }

    /// Returns the element at a position. O(log n).
    pub fn get(&self, position: usize) -> Option<P::Element<'_>> {
        self.range(position..).next()
    }

    /// Iterates over the elements at these positions, as far as they exist. Use `rev` for the opposite order. O(log n)
    /// for each page, so hardly more than the elements cost.
    pub fn range(&self, positions: impl RangeBounds<usize>) -> Range<'_, P> {
        let (from, to) = self.clamp(positions);
        Range::new(self, from, to)
    }

    /// Iterates over all elements.
    pub fn iter(&self) -> Range<'_, P> {
        self.range(..)
    }

    /// Returns the position of the first element for which `before` is false, or the length if there is none. The
    /// elements must be sorted such that `before` is true for a run of them from the first one on.
    ///
    /// `key` is the number that [`Page::first_key`] gives to the wanted key: `before` must be true for smaller numbers
    /// and false for greater ones. It spares most look-ups of elements. O(log n).
    ///
    /// This finds the rank of a key, the bounds of a range of keys (inclusive or exclusive), and the place for a new
    /// element.
    pub fn partition_point(&self, key: u64, before: impl Fn(P::Element<'_>) -> bool) -> usize {
        let place = self.pages.before_key(key, &before);
        place.start + place.page.partition_point(before)
    }

    /// Returns the element before [`Sequence::partition_point`] with its position, and reads its page only once. O(log
    /// n).
    pub(crate) fn last_before(
        &self,
        key: u64,
        before: impl Fn(P::Element<'_>) -> bool,
    ) -> Option<(usize, P::Element<'_>)> {
        let place = self.pages.before_key(key, &before);
        (place.start..).zip(place.page.iter().take_while(|element| before(*element))).last()
    }

    /// Inserts an element before the one at `position`, or at the end. O(log n).
    #[inline]
    pub fn insert(&mut self, position: usize, element: P::Element<'_>) {
        self.insert_growing(position, element, 0);
    }

    /// Like [`Sequence::insert`], for an element that adds up to `growth` to the weight of its neighbours.
    pub(crate) fn insert_growing(&mut self, position: usize, element: P::Element<'_>, growth: usize) {
        let weight = P::weight_of(element) + growth;
        let fits = |page: &P| rules::fits(page.load(), weight, P::MAX_WEIGHT);
        let position = position.min(self.len());
        // The page of the element before it. So a sequence that grows at its end leaves full pages behind.
        let place = self.pages.at(position.saturating_sub(1));
        let (label, within, len) = (place.label, position - place.start, place.page.len());
        if fits(place.page) {
            return self.pages.edit(label, |page| page.insert(within, element));
        }
        if within == 0 || within == len {
            let next = self.pages.at(position);
            if within == len && position < self.len() && fits(next.page) {
                let label = next.label;
                return self.pages.edit(label, |page| page.insert(0, element));
            }
            let mut page = P::default();
            page.insert(0, element);
            return self.insert_page(position, page);
        }
        let is_boundary = rules::is_heavy(weight, P::MAX_WEIGHT) || place.page.ends_run(within, element);
        let cut = if is_boundary { within } else { middle(place.page) };
        let start = place.start;
        let rest = self.pages.edit(label, |page| page.split_off(cut));
        self.insert_page(start + cut, rest);
        self.insert_growing(position, element, growth);
    }

    /// Inserts an element at [`Sequence::partition_point`], usually with one descent less. O(log n).
    pub fn insert_sorted(&mut self, key: u64, before: impl Fn(P::Element<'_>) -> bool, element: P::Element<'_>) {
        let place = self.pages.before_key(key, &before);
        let within = place.page.partition_point(before);
        if rules::fits(place.page.load(), P::weight_of(element), P::MAX_WEIGHT) {
            self.pages.edit(place.label, |page| page.insert(within, element));
        } else {
            self.insert(place.start + within, element);
        }
    }

    /// Inserts an element before all others. O(log n).
    pub fn push_front(&mut self, element: P::Element<'_>) {
        self.insert(0, element);
    }

    /// Appends an element. O(log n).
    pub fn push_back(&mut self, element: P::Element<'_>) {
        self.insert(self.len(), element);
    }

    /// Appends elements. The result is the same as with [`Sequence::push_back`], but it costs only O(1) for each.
    pub fn extend<'e>(&mut self, elements: impl IntoIterator<Item = P::Element<'e>>)
    where
        P: 'e,
    {
        let mut page = P::default();
        for element in elements {
            let weight = P::weight_of(element);
            if page.is_empty() && rules::fits(self.pages.at(self.len()).page.load(), weight, P::MAX_WEIGHT) {
                self.push_back(element);
                continue;
            }
            if !rules::fits(page.load(), weight, P::MAX_WEIGHT) {
                self.insert_page(self.len(), std::mem::take(&mut page));
            }
            page.insert(page.len(), element);
        }
        if !page.is_empty() {
            self.insert_page(self.len(), page);
        }
    }

    /// Replaces the element at a position. Returns false if there is none. O(log n).
    pub fn set(&mut self, position: usize, element: P::Element<'_>) -> bool {
        if position >= self.len() {
            return false;
        }
        let place = self.pages.at(position);
        let (label, start, within) = (place.label, place.start, position - place.start);
        let old = place.page.iter().nth(within).map_or(0, P::weight_of);
        let others = place.page.load().saturating_sub(old);
        if place.page.len() > 1 && rules::fits(others, P::weight_of(element), P::MAX_WEIGHT) {
            self.pages.edit(label, |page| {
                page.remove(within);
                page.insert(within, element);
            });
            self.join_if_light(start);
        } else {
            self.remove(position, |_| ());
            self.insert(position, element);
        }
        true
    }

    /// Removes the element at a position and returns the result of `read` for it. O(log n).
    pub fn remove<R>(&mut self, position: usize, read: impl FnOnce(P::Element<'_>) -> R) -> Option<R> {
        if position >= self.len() {
            return None;
        }
        let place = self.pages.at(position);
        let (label, start, within) = (place.label, place.start, position - place.start);
        let result = place.page.iter().nth(within).map(read);
        self.remove_from_page(label, start..place.end(), within);
        result
    }

    /// Removes the element before [`Sequence::partition_point`], if there is one, with one descent less. O(log n).
    pub fn remove_sorted(&mut self, key: u64, before: impl Fn(P::Element<'_>) -> bool) {
        let place = self.pages.before_key(key, &before);
        if let Some(within) = place.page.partition_point(before).checked_sub(1) {
            self.remove_from_page(place.label, place.start..place.end(), within);
        }
    }

    /// Removes an element from the page with this label, which holds these positions.
    fn remove_from_page(&mut self, label: u32, positions: std::ops::Range<usize>, within: usize) {
        if positions.len() == 1 {
            self.pages.remove(label);
            self.join_at(positions.start);
        } else {
            let is_light = self.pages.edit(label, |page| {
                page.remove(within);
                rules::is_light(page.load(), P::MAX_WEIGHT)
            });
            if is_light {
                self.join_if_light(positions.start);
            }
        }
    }

    /// Removes the first element and returns the result of `read` for it. O(log n).
    pub fn pop_front<R>(&mut self, read: impl FnOnce(P::Element<'_>) -> R) -> Option<R> {
        self.remove(0, read)
    }

    /// Removes the last element and returns the result of `read` for it. O(log n).
    pub fn pop_back<R>(&mut self, read: impl FnOnce(P::Element<'_>) -> R) -> Option<R> {
        self.remove(self.len().checked_sub(1)?, read)
    }

    /// Removes the elements at these positions, and returns them as a sequence of their own: to read them, or to free
    /// them later. O(log n), however many there are.
    pub fn remove_range(&mut self, positions: impl RangeBounds<usize>) -> Self {
        let (from, to) = self.clamp(positions);
        if from >= to {
            return Self::new(0);
        }
        let (first, last) = (self.pages.at(from), self.pages.at(to - 1));
        let (first_label, last_label) = (first.label, last.label);
        // How many elements stay before the range in its first page, and how many the range has in its last page.
        let (head, tail) = (from - first.start, to - last.start);
        let (keeps_head, keeps_tail) = (head > 0, tail < last.page.len());
        let removed = if first_label == last_label && (keeps_head || keeps_tail) {
            let removed = self.pages.edit(first_label, |page| {
                let behind = page.split_off(tail);
                let removed = page.split_off(head);
                page.append(&behind);
                removed
            });
            let mut pages = Pages::empty(0);
            pages.insert(rules::FIRST_LABEL, Arc::new(removed));
            pages
        } else {
            let head = keeps_head.then(|| self.pages.edit(first_label, |page| page.split_off(head)));
            let tail = keeps_tail.then(|| {
                self.pages.edit(last_label, |page| {
                    let behind = page.split_off(tail);
                    std::mem::replace(page, behind)
                })
            });
            let labels = first_label + u32::from(keeps_head)..=last_label - u32::from(keeps_tail);
            let mut removed = self.pages.take_range(labels);
            for (label, page) in [(first_label, head), (last_label, tail)] {
                if let Some(page) = page {
                    removed.insert(label, &[], PageRef::new(Arc::new(page)));
                }
            }
            Pages::of(Chunked::of(removed))
        };
        self.join_if_light(from);
        self.join_if_light(from.saturating_sub(1));
        Self { pages: removed }
    }

    /// Returns the pages, to be freed in steps.
    pub(crate) fn into_content(self) -> Box<dyn FreeInSteps> {
        match self.pages {
            // A small page costs nothing to free here.
            Pages::One { .. } => Trie::<Vec<PageRef<P>>>::new().take_content(),
            Pages::Trie(mut pages) => pages.trie_mut().take_content(),
        }
    }

    fn clamp(&self, positions: impl RangeBounds<usize>) -> (usize, usize) {
        clamp(positions, self.len())
    }

    /// Inserts a page whose elements begin at `position`, which must be between two pages or at an end.
    pub(crate) fn insert_page(&mut self, position: usize, page: P) {
        let label = loop {
            let before = (position > 0).then(|| self.pages.at(position - 1).label);
            let after = (position < self.len()).then(|| self.pages.at(position).label);
            match rules::label_between(before, after) {
                Some(label) => break label,
                None => self.pages.make_room(before.filter(|_| after.is_some())),
            }
        };
        self.pages.insert(label, Arc::new(page));
    }

    /// Joins the page that holds the element at a position with its neighbours if it is light.
    fn join_if_light(&mut self, position: usize) {
        let place = self.pages.at(position);
        if rules::is_light(place.page.load(), P::MAX_WEIGHT) {
            let (start, end) = (place.start, place.end());
            self.join_at(end);
            self.join_at(start);
        }
    }

    /// Joins the two pages that meet at a position if both are light enough together.
    fn join_at(&mut self, position: usize) {
        if position == 0 || position >= self.len() {
            return;
        }
        let (before, after) = (self.pages.at(position - 1), self.pages.at(position));
        if before.label != after.label && rules::join(before.page.load(), after.page.load(), P::MAX_WEIGHT) {
            let (before, after) = (before.label, after.label);
            if let Some(next) = self.pages.remove(after) {
                self.pages.edit(before, |page| page.append(&next));
            }
        }
    }
}

/// The first position of a range and the one after its last, in a collection of this length.
pub(crate) fn clamp(positions: impl RangeBounds<usize>, len: usize) -> (usize, usize) {
    let from = match positions.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match positions.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => usize::MAX,
    };
    (from, to.min(len))
}

/// Returns the position in a page before which about half of its weight is.
fn middle<P: Page>(page: &P) -> usize {
    let mut weight = 0;
    let before_middle = page.iter().take_while(|element| {
        weight += P::weight_of(*element);
        weight <= page.load() / 2
    });
    before_middle.count().clamp(1, page.len() - 1)
}
