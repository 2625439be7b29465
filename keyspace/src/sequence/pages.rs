//! Where the pages of a sequence are: a small page that is alone by itself, others in a trie under their labels.

use std::ops::{Range, RangeInclusive};

use triomphe::Arc;

use super::page::{PAGE_HEAD, Page, PageRef};
use super::rules::{self, FIRST_LABEL, Spread};
use crate::chunking::Chunked;
use crate::flash::misses;
use crate::flash::pages::ColdPage;
use crate::trie::parts::PART_WEIGHT;
use crate::trie::{Start, Trie};

/// The pages of a sequence, at least one.
///
/// Invariant: a page that is alone has the label [`FIRST_LABEL`]. Only such a page may be empty.
#[derive(Clone)]
pub(super) enum Pages<P: Page> {
    /// One page that fits in a part. Most sequences stay that small, and need no trie.
    One { page: Arc<P>, changed_at: u64 },
    /// Several pages, or a heavy one.
    Trie(Box<Chunked<Vec<PageRef<P>>>>),
}

/// A page, and where it is.
pub(super) struct Place<'a, P> {
    pub(super) label: u32,
    /// Position of its first element.
    pub(super) start: usize,
    pub(super) page: &'a P,
}

impl<P: Page> Place<'_, P> {
    /// Position after its last element.
    pub(super) fn end(&self) -> usize {
        self.start + self.page.len()
    }
}

impl<P: Page> Pages<P> {
    pub(super) fn empty(changed_at: u64) -> Self {
        Self::One { page: Arc::new(P::default()), changed_at }
    }

    /// Takes over any number of pages.
    pub(super) fn of(pages: Chunked<Vec<PageRef<P>>>) -> Self {
        let mut pages = Self::Trie(Box::new(pages));
        pages.normalize();
        pages
    }

    /// Number of elements.
    pub(super) fn len(&self) -> usize {
        match self {
            Self::One { page, .. } => page.len(),
            Self::Trie(pages) => pages.trie().summary().len,
        }
    }

    /// Weight of all pages.
    pub(super) fn weight(&self) -> usize {
        match self {
            Self::One { page, .. } => page.weight() + PAGE_HEAD,
            Self::Trie(pages) => pages.trie().weight(),
        }
    }

    /// Weight of the elements in the pages before a label.
    pub(super) fn weight_before(&self, label: u32) -> usize {
        match self {
            Self::One { .. } => 0,
            Self::Trie(pages) => {
                let (len, weight) = pages.trie().before(label);
                weight - len * PAGE_HEAD
            }
        }
    }

    /// Returns the page that holds the element at a position, or the last page if the position is behind all elements.
    pub(super) fn at(&self, position: usize) -> Place<'_, P> {
        // Queues and streams work at the ends, which need no counting.
        if let Self::Trie(pages) = self {
            if position == 0
                && let Some((label, first)) = pages.trie().first()
            {
                return Place { label, start: 0, page: first.page() };
            }
            if position >= self.len().saturating_sub(1)
                && let Some((label, last)) = pages.trie().last()
            {
                return Place { label, start: self.len() - last.len as usize, page: last.page() };
            }
        }
        self.search(|start| start.before.len <= position)
    }

    /// Returns the last page whose first element is before a key, or the first page if there is none. `key` orders as
    /// [`Page::first_key`] does, and `before` decides between equal numbers.
    pub(super) fn before_key(&self, key: u64, before: impl Fn(P::Element<'_>) -> bool) -> Place<'_, P> {
        self.search(|start| match start.own.first_key.cmp(&key) {
            std::cmp::Ordering::Less => true,
            std::cmp::Ordering::Equal => {
                start.first().and_then(|first| first.page().iter().next()).is_some_and(&before)
            }
            std::cmp::Ordering::Greater => false,
        })
    }

    fn search(&self, reaches: impl Fn(&Start<'_, PageRef<P>>) -> bool) -> Place<'_, P> {
        match self {
            Self::One { page, .. } => Place { label: FIRST_LABEL, start: 0, page },
            Self::Trie(pages) => {
                let found = pages.trie().search(reaches).expect("invariant: there is at least one page");
                Place { label: found.tag, start: found.before.len, page: found.item.page() }
            }
        }
    }

    /// Loads the pages on flash for up to `count` pages together, if the first one is not in memory. `next` returns a
    /// position in the page to visit after the one with these positions.
    pub(super) fn load_ahead(&self, first: usize, count: usize, next: impl Fn(Range<usize>) -> Option<usize>) {
        let Self::Trie(pages) = self else { return };
        let at = |position| pages.trie().search(|start| start.before.len <= position);
        let is_missing = |page: &&ColdPage| page.cached().is_none();
        if pages.trie().summary().cold_weight == 0
            || at(first).and_then(|first| first.item.cold()).filter(is_missing).is_none()
        {
            return;
        }
        let ahead = std::iter::successors(at(first), |last| {
            at(next(last.before.len..last.before.len + last.item.len as usize)?)
        });
        misses::load_or_abandon(ahead.take(count).filter_map(|found| found.item.cold()).filter(is_missing).cloned());
    }

    /// Changes the elements of a page, but does not remove all of them.
    pub(super) fn edit<R>(&mut self, label: u32, edit: impl FnOnce(&mut P) -> R) -> R {
        match self {
            Self::One { page, .. } => {
                let result = edit(Arc::make_mut(page));
                if page.weight() + PAGE_HEAD > PART_WEIGHT {
                    self.trie_mut();
                }
                result
            }
            Self::Trie(pages) => {
                let result = pages.trie_mut().edit(label, &[], |page| page.edit(edit));
                load_unless_split(pages.trie_mut());
                result.expect("invariant: a label that was found has a page")
            }
        }
    }

    /// Inserts a page, or replaces the one under this label.
    pub(super) fn insert(&mut self, label: u32, page: Arc<P>) {
        self.trie_mut().insert(label, &[], PageRef::new(page));
        self.normalize();
    }

    /// Removes a page.
    pub(super) fn remove(&mut self, label: u32) -> Option<Arc<P>> {
        let removed = self.trie_mut().remove(label, &[]);
        self.normalize();
        removed.map(|removed| removed.page().clone())
    }

    /// Removes the pages whose labels are in a range.
    pub(super) fn take_range(&mut self, labels: RangeInclusive<u32>) -> Trie<Vec<PageRef<P>>> {
        let taken = self.trie_mut().take_range(labels);
        self.normalize();
        taken
    }

    /// Gives new labels to the pages around a label where no free one is left, or to all pages at an end of the labels.
    pub(super) fn make_room(&mut self, around: Option<u32>) {
        let trie = self.trie_mut();
        let (range, spread) = around
            .and_then(|label| crowded(trie, label))
            .unwrap_or_else(|| (0..=u32::MAX, rules::spread_all(trie.len())));
        let pages = trie.take_range(range);
        for (n, (_, page)) in pages.iter().enumerate() {
            trie.insert(spread.first + n as u32 * spread.step, &[], page.clone());
        }
    }

    /// Returns the trie, which may have any number of pages for a while: [`Pages::normalize`] ends that.
    fn trie_mut(&mut self) -> &mut Trie<Vec<PageRef<P>>> {
        if let Self::One { page, changed_at } = self {
            let mut trie = Trie::new();
            trie.stamp(*changed_at);
            if !page.is_empty() {
                trie.insert(FIRST_LABEL, &[], PageRef::new(page.clone()));
            }
            *self = Self::Trie(Box::new(Chunked::of(trie)));
        }
        match self {
            Self::Trie(pages) => pages.trie_mut(),
            Self::One { .. } => unreachable!("made a trie above"),
        }
    }

    /// Restores the invariant after pages came or went.
    fn normalize(&mut self) {
        let Self::Trie(pages) = self else { return };
        let trie = pages.trie_mut();
        load_unless_split(trie);
        let changed_at = trie.changed_at();
        match trie.len() {
            0 => *self = Self::empty(changed_at),
            1 if trie.weight() <= PART_WEIGHT => {
                let page = trie.nth(0).map(|only| only.page().clone()).unwrap_or_default();
                *self = Self::One { page, changed_at };
            }
            1 if trie.get(FIRST_LABEL, &[]).is_none() => {
                let only = trie.take_range(0..=u32::MAX);
                only.iter().for_each(|(_, page)| _ = trie.insert(FIRST_LABEL, &[], page.clone()));
            }
            _ => {}
        }
    }
}

/// Restores the invariant of [`crate::flash::pages`] after the pages have lost weight.
#[inline]
fn load_unless_split<P: Page>(trie: &mut Trie<Vec<PageRef<P>>>) {
    if trie.summary().cold_weight > 0 && trie.weight() <= PART_WEIGHT {
        let pages = Vec::from_iter(trie.iter().map(|(label, page)| (label, page.made_resident())));
        pages.into_iter().for_each(|(label, page)| trie.rearrange(label, page));
    }
}

/// Finds the smallest range around a label that is empty enough, and the new labels in it.
fn crowded<P: Page>(trie: &Trie<Vec<PageRef<P>>>, label: u32) -> Option<(RangeInclusive<u32>, Spread)> {
    (4..32).step_by(2).find_map(|bits| {
        let (first, last) = (label >> bits << bits, label | ((1 << bits) - 1));
        let pages = trie.iter_from(first).take_while(|(other, _)| *other <= last).count();
        Some((first..=last, rules::spread_within(first, bits, pages)?))
    })
}
