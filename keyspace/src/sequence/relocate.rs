//! Defragments a sequence ([`crate::base::relocate`]).

use triomphe::Arc;

use super::Sequence;
use super::page::{Content, Page, PageRef};
use super::pages::Pages;
use crate::base::relocate::{Census, Mover, Position, Relocate};

impl<P: Page + Relocate> Relocate for Sequence<P> {
    fn survey(&self, at: Position, census: &mut Census<'_>) -> Option<Position> {
        match &self.pages {
            Pages::One { page, .. } => page.survey(at, census),
            Pages::Trie(pages) => pages.survey(at, census),
        }
    }

    fn relocate(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        match &mut self.pages {
            Pages::One { page, .. } => page.relocate(at, mover),
            Pages::Trie(pages) => pages.relocate(at, mover),
        }
    }
}

/// The sweep recognizes a page by its address. It also shares the page meanwhile, so that address stays.
impl<P: Page + Relocate> Relocate for PageRef<P> {
    fn survey(&self, at: Position, census: &mut Census<'_>) -> Option<Position> {
        match &self.content {
            Content::Resident(page) => page.survey(at, census),
            Content::Cold(cold) => cold.cached()?.downcast_ref::<Arc<P>>()?.survey(at, census),
        }
    }

    fn relocate(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        match &mut self.content {
            Content::Resident(page) => page.relocate(at, mover),
            Content::Cold(cold) => cold.unshared_cache()?.downcast_mut::<Arc<P>>()?.relocate(at, mover),
        }
    }
}

impl<P: Page> Sequence<P> {
    /// The page of the element before [`Sequence::partition_point`], unless it is shared or on flash.
    ///
    /// Invariant: the caller only replaces elements by equal ones, because nothing counts as changed.
    pub(crate) fn unshared_page(&mut self, key: u64, before: impl Fn(P::Element<'_>) -> bool) -> Option<&mut P> {
        let label = self.pages.before_key(key, before).label;
        let trie = match &mut self.pages {
            Pages::One { page, .. } => return Arc::get_mut(page),
            Pages::Trie(pages) => pages.trie_mut(),
        };

        let (labels, pages) = trie.unshared_leaf(label)?;
        match &mut pages[labels.binary_search(&label).ok()?].content {
            Content::Resident(page) => Arc::get_mut(page),
            Content::Cold(_) => None,
        }
    }
}
