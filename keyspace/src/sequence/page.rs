//! The traits for types of elements, which define how elements are packed into pages.

use std::borrow::Cow;

use triomphe::Arc;

use super::rules::PAGE_WEIGHT;
use crate::flash::pages::ColdPage;
use crate::trie::{Keyed, Summary};

/// A run of elements in one buffer of a few kilobytes.
///
/// A type decides how it encodes its elements, and how it finds one within a page. The sequence decides which elements
/// share a page.
pub trait Page: Clone + Default + Send + Sync + 'static {
    /// An element, as callers read and write it.
    type Element<'a>: Copy
    where
        Self: 'a;

    /// An iterator over the elements of a page. Override `nth` and `nth_back` where they can skip quickly.
    type Iter<'a>: DoubleEndedIterator<Item = Self::Element<'a>>
    where
        Self: 'a;

    /// Maximum [load](Page::load) of a page, unless it holds a single element.
    const MAX_WEIGHT: usize = PAGE_WEIGHT;

    /// Number of elements.
    fn len(&self) -> usize;

    /// Whether there are no elements.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Size in bytes. Replicated state: it must depend on the elements alone.
    fn weight(&self) -> usize;

    /// The part of the weight that takes no memory. Invariant: the page saves at least as much once it is loaded from a
    /// chunk.
    #[doc(hidden)]
    fn saved_bytes(&self) -> usize {
        0
    }

    /// What decides when pages split and join. A type that compresses its elements counts more than their weight, so
    /// that a search in a page stays short.
    fn load(&self) -> usize {
        self.weight()
    }

    /// Load that an element adds to any page, or a little more. Replicated state, too.
    fn weight_of(element: Self::Element<'_>) -> usize;

    /// Iterates over the elements.
    fn iter(&self) -> Self::Iter<'_>;

    /// Inserts an element before the one at `at`.
    fn insert(&mut self, at: usize, element: Self::Element<'_>);

    /// Removes the element at `at`.
    fn remove(&mut self, at: usize);

    /// Removes the elements from `at` on, and returns them as a page.
    fn split_off(&mut self, at: usize) -> Self;

    /// Appends the elements of another page.
    fn append(&mut self, next: &Self);

    /// Whether a full page splits where this element goes, and not in the middle, because more will follow it.
    fn ends_run(&self, _at: usize, _element: Self::Element<'_>) -> bool {
        false
    }

    /// Removes the elements from `from` on for which `keep` is false.
    fn retain(&mut self, from: usize, mut keep: impl FnMut(Self::Element<'_>) -> bool) {
        let mut at = from;
        while at < self.len() {
            if self.iter().nth(at).is_some_and(&mut keep) {
                at += 1;
            } else {
                self.remove(at);
            }
        }
    }

    /// A number that ascends with the keys of the elements: that of the first element here. Two keys may share a
    /// number. Only types that call [`super::Sequence::partition_point`] need it. Others can keep any fact about the
    /// page in it.
    fn first_key(&self) -> u64 {
        0
    }

    /// Returns the number of elements before the first one for which `before` is false.
    fn partition_point(&self, before: impl Fn(Self::Element<'_>) -> bool) -> usize {
        self.iter().take_while(|element| before(*element)).count()
    }
}

/// A page that snapshots contain.
pub trait StoredPage: Page {
    /// Kind of the elements in a chunk.
    const KIND: u8;

    /// The bytes of the page in a chunk.
    fn bytes(&self) -> Cow<'_, [u8]>;

    /// Returns the page with these bytes. None if `bytes` never returns them: equal pages must have equal bytes.
    fn from_bytes(bytes: &[u8]) -> Option<Self>;

    /// Whether the first element of `next` may follow the last one here. Types that order their elements check it.
    fn may_precede(&self, _next: &Self) -> bool {
        true
    }
}

/// A page in a trie, under its label.
pub struct PageRef<P> {
    pub(super) content: Content<P>,
    pub(super) first_key: u64,
    pub(super) weight: usize,
    pub(super) len: u32,
    /// See [`Page::saved_bytes`].
    pub(super) saved_bytes: u32,
}

/// Where the elements of a page are.
pub(super) enum Content<P> {
    Resident(Arc<P>),
    /// Its cache holds an `Arc<P>`.
    Cold(ColdPage),
}

impl<P> Clone for PageRef<P> {
    fn clone(&self) -> Self {
        let content = match &self.content {
            Content::Resident(page) => Content::Resident(page.clone()),
            Content::Cold(page) => Content::Cold(page.clone()),
        };
        Self { content, ..*self }
    }
}

impl<P: Page> PageRef<P> {
    pub(super) fn new(page: Arc<P>) -> Self {
        let (first_key, weight, len) = (page.first_key(), page.weight(), page.len() as u32);
        let saved_bytes = page.saved_bytes() as u32;
        Self { content: Content::Resident(page), first_key, weight, len, saved_bytes }
    }

    /// The page. One on flash is loaded into its cache.
    #[inline]
    pub(super) fn page(&self) -> &Arc<P> {
        #[cold]
        fn loaded<P: Page>(page: &ColdPage) -> &Arc<P> {
            page.get().downcast_ref().expect("invariant: a handle caches a page of its sequence's type")
        }
        match &self.content {
            Content::Resident(page) => page,
            Content::Cold(page) => loaded(page),
        }
    }

    pub(super) fn cold(&self) -> Option<&ColdPage> {
        if let Content::Cold(page) = &self.content { Some(page) } else { None }
    }

    /// A copy of this page that is in memory, to replace this one in the live keyspace.
    #[cold]
    pub(super) fn made_resident(&self) -> Self {
        let page = self.page().clone();
        self.cold().inspect(|cold| cold.retire());
        Self { content: Content::Resident(page), ..*self }
    }

    /// Changes the page; copies it first if a view shares it.
    pub(super) fn edit<R>(&mut self, edit: impl FnOnce(&mut P) -> R) -> R {
        if self.cold().is_some() {
            *self = self.made_resident();
        }
        let Content::Resident(page) = &mut self.content else { unreachable!("made resident above") };
        let page = Arc::make_mut(page);
        let result = edit(page);
        (self.first_key, self.weight, self.len) = (page.first_key(), page.weight(), page.len() as u32);
        self.saved_bytes = page.saved_bytes() as u32;
        result
    }
}

/// Weight of a page without its bytes.
pub(super) const PAGE_HEAD: usize = 8;

impl<P: Page> Keyed for PageRef<P> {
    type Summary = Span;

    /// Labels are unique.
    fn key(&self) -> &[u8] {
        &[]
    }

    fn weight(&self) -> usize {
        self.weight + PAGE_HEAD
    }

    fn summary(&self) -> Span {
        Span {
            len: self.len as usize,
            first_key: self.first_key,
            cold_weight: self.cold().map_or(0, |_| self.weight()),
            saved_bytes: self.cold().map_or(self.saved_bytes as usize, |_| 0),
        }
    }
}

/// The summary that branches store about the elements below them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub(super) len: usize,
    pub(super) first_key: u64,
    /// The weight of the pages on flash. No part of the state.
    pub(super) cold_weight: usize,
    /// What the pages in memory [save](Page::saved_bytes). No part of the state.
    pub(super) saved_bytes: usize,
}

impl Summary for Span {
    const EMPTY: Self = Self { len: 0, first_key: 0, cold_weight: 0, saved_bytes: 0 };

    fn add(&mut self, next: Self) {
        self.len += next.len;
        self.cold_weight += next.cold_weight;
        self.saved_bytes += next.saved_bytes;
    }

    fn subtract(&mut self, removed: Self) {
        self.len -= removed.len;
        self.cold_weight -= removed.cold_weight;
        self.saved_bytes -= removed.saved_bytes;
    }

    fn start_with(&mut self, first: impl FnOnce() -> Self) {
        self.first_key = first().first_key;
    }
}
