//! Work on many elements that costs O(log n) for each page, and not for each element.

use std::ops::RangeBounds;

use triomphe::Arc;

use super::Sequence;
use super::page::{PAGE_HEAD, Page};
use super::pages::{Pages, Place};
use crate::flash::misses;
use crate::flash::store::WINDOW;

/// The memory of a page without its elements: its reference in the trie, and some unused space.
const PAGE_OVERHEAD: usize = 96;

impl<P: Page> Sequence<P> {
    /// Iterates over the pages.
    pub fn pages(&self) -> impl Iterator<Item = &P> {
        let (one, many) = match &self.pages {
            Pages::One { page, .. } => (Some(&**page), None),
            Pages::Trie(pages) => {
                let cold = pages.trie().iter().take_while(|_| pages.trie().summary().cold_weight > 0);
                misses::load_or_abandon(
                    cold.filter_map(|(_, page)| page.cold().filter(|cold| cold.cached().is_none())).cloned(),
                );
                (None, Some(pages.trie().iter().map(|(_, page)| &**page.page())))
            }
        };
        one.into_iter().chain(many.into_iter().flatten())
    }

    /// The page with the element at a position, or else the last one, and the position of its first element.
    pub(crate) fn page_at(&self, position: usize) -> (usize, &P) {
        let place = self.pages.at(position);
        (place.start, place.page)
    }

    /// Loads a window of the pages at these positions from flash together, if the first one is there.
    pub(crate) fn load(&self, positions: std::ops::Range<usize>) {
        self.pages.load_ahead(positions.start, WINDOW, |page| Some(page.end).filter(|next| *next < positions.end));
    }

    /// From the page that starts at a position, passes those whose [`Page::first_key`] is accepted. Returns the
    /// position after them. It loads no page from flash.
    pub(crate) fn pass_pages(&self, position: usize, mut passes: impl FnMut(u64) -> bool) -> usize {
        let Pages::Trie(pages) = &self.pages else { return position };
        let Some(first) = pages.trie().search(|start| start.before.len <= position) else { return position };
        let passed = pages.trie().iter_from(first.tag).take_while(|(_, page)| passes(page.first_key));
        passed.fold(position, |end, (_, page)| end + page.len as usize)
    }

    /// Replaces the whole pages at these positions by at least one other. The first keeps its label.
    pub(crate) fn replace_pages(&mut self, positions: std::ops::Range<usize>, pages: impl IntoIterator<Item = P>) {
        let first = self.pages.at(positions.start);
        let (label, rest, mut end) = (first.label, positions.end - first.end(), positions.start);
        for page in pages {
            let at = end;
            end += page.len();
            if at == positions.start { self.pages.edit(label, |old| *old = page) } else { self.insert_page(at, page) }
        }

        self.remove_range(end..end + rest);
        self.join_if_light(end - 1);
    }

    /// The pages that may have changed after a moment, in order. Skips unchanged parts.
    pub(crate) fn changed_pages(&self, since: u64) -> Vec<Arc<P>> {
        let pages = match &self.pages {
            Pages::One { page, .. } => return vec![page.clone()],
            Pages::Trie(pages) => pages.trie(),
        };
        pages.changed_items(since).map(|page| page.page().clone()).collect()
    }

    /// Weight of all elements together. O(1).
    pub fn total_weight(&self) -> usize {
        match &self.pages {
            Pages::One { page, .. } => page.weight(),
            Pages::Trie(pages) => pages.trie().weight() - pages.trie().len() * PAGE_HEAD,
        }
    }

    /// Estimated memory. A function of the pages only, however they are kept.
    pub fn memory_bytes(&self) -> usize {
        self.bytes() + self.bytes() / P::MAX_WEIGHT * PAGE_OVERHEAD
    }

    /// Like [`Self::memory_bytes`], for pages whose weight is far below their load.
    pub(crate) fn memory_bytes_of_pages(&self) -> usize {
        self.bytes() + (self.bytes() - self.total_weight()) / PAGE_HEAD * PAGE_OVERHEAD
    }

    /// Weight of the elements at these positions. O(log n).
    pub fn weight_of(&self, positions: impl RangeBounds<usize>) -> usize {
        let (from, to) = self.clamp(positions);
        if from >= to {
            return 0;
        }
        let within = |place: &Place<'_, P>| {
            let (from, to) = (from.max(place.start), to.min(place.end()));
            if to - from == place.page.len() {
                place.page.weight()
            } else {
                place.page.iter().skip(from - place.start).take(to - from).map(P::weight_of).sum()
            }
        };
        let first = self.pages.at(from);
        if to <= first.end() {
            return within(&first);
        }
        let last = self.pages.at(to - 1);
        let between =
            self.pages.weight_before(last.label) - self.pages.weight_before(first.label) - first.page.weight();
        within(&first) + between + within(&last)
    }

    /// Removes those elements at these positions for which `unwanted` is true. Returns how many there were.
    pub fn remove_where(
        &mut self,
        positions: impl RangeBounds<usize>,
        unwanted: impl Fn(P::Element<'_>) -> bool,
    ) -> usize {
        let (mut at, mut to) = self.clamp(positions);
        let before = self.len();
        while at < to {
            let place = self.pages.at(at);
            let (label, start, len, end) = (place.label, place.start, place.page.len(), place.end().min(to));
            let found = self.range(at..end).filter(|element| unwanted(*element)).count();
            if found == len {
                self.pages.remove(label);
                self.join_at(start);
            } else if found > 0 {
                let mut left = found;
                let mut keep = |element: P::Element<'_>| {
                    let goes = left > 0 && unwanted(element);
                    left -= usize::from(goes);
                    !goes
                };
                self.pages.edit(label, |page| page.retain(at - start, &mut keep));
                self.join_if_light(start);
            }
            (at, to) = (end - found, to - found);
        }
        before - self.len()
    }
}
