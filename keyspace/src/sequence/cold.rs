//! Moves the pages of a split sequence between memory and flash ([`crate::flash::pages`]).

use std::borrow::Cow;

use triomphe::Arc;

use super::page::{Content, PageRef, StoredPage};
use super::single_page::put_page;
use crate::base::wire;
use crate::chunking::{self, AnyPart};
use crate::flash::pages::{AnyPage, ClaimedPages, ColdPage, PageFacts, PageView, Paged, Swap};
use crate::flash::store::ReadAhead;
use crate::trie::Trie;
use crate::trie::parts::DiffRange;

fn decode<P: StoredPage>(bytes: &[u8]) -> Option<AnyPage> {
    Some(Box::new(Arc::new(P::from_bytes(bytes)?)))
}

fn view_of<P: StoredPage>(label: u32, page: &PageRef<P>) -> PageView<'_> {
    let identity = match &page.content {
        Content::Resident(page) => Arc::as_ptr(page).addr(),
        Content::Cold(page) => page.identity(),
    };
    let facts = PageFacts { label, len: page.len, weight: page.weight, first_key: page.first_key };
    PageView { facts, identity, cold: page.cold() }
}

fn in_memory<P: StoredPage>(page: &PageRef<P>) -> Option<&Arc<P>> {
    page.cold().map_or_else(|| Some(page.page()), |cold| cold.cached()?.downcast_ref())
}

/// The pages that a checkpoint names. `None` if they are out of order.
pub(super) fn trie_of<P: StoredPage>(parts: Vec<AnyPart>, at: u64) -> Option<Trie<Vec<PageRef<P>>>> {
    let (mut labels, mut pages) = (Vec::new(), Vec::new());
    for part in parts {
        let ClaimedPages { account, pages: claimed } = *part.downcast().ok()?;
        for (PageFacts { label, len, weight, first_key }, extent) in claimed {
            let content = Content::Cold(ColdPage::new(extent, decode::<P>, &account, None));
            labels.push(label);
            pages.push(PageRef { content, first_key, weight, len, saved_bytes: 0 });
        }
    }
    Trie::from_sorted(labels, pages, at)
}

impl<P: StoredPage> Paged for Trie<Vec<PageRef<P>>> {
    fn cold_weight(&self) -> usize {
        self.summary().cold_weight
    }

    fn pages_from(&self, label: u32) -> Box<dyn Iterator<Item = PageView<'_>> + '_> {
        Box::new(self.iter_from(label).map(|(label, page)| view_of(label, page)))
    }

    fn ends(&self) -> Option<[PageView<'_>; 2]> {
        Some([self.first()?, self.last()?].map(|(label, page)| view_of(label, page)))
    }

    fn changed_labels(&self, since: u64) -> Vec<u32> {
        let changed = |range| if let DiffRange::Changed(part) = range { Some(part) } else { None };
        self.changes(Some(since)).filter_map(changed).flat_map(|part| part.iter()).map(|(label, _)| label).collect()
    }

    fn bytes_of(&self, label: u32) -> Cow<'_, [u8]> {
        self.get(label, &[]).map(|page| page.page().bytes()).unwrap_or_default()
    }

    fn swap(&mut self, label: u32, identity: usize, swap: Swap<'_>) {
        let Some(old) = self.get(label, &[]).filter(|old| view_of(label, old).identity == identity) else { return };
        let with_handle = |extent, account, cached: Option<&Arc<P>>| {
            old.cold().inspect(|cold| cold.retire());
            let cached = cached.map(|page| Box::new(page.clone()) as AnyPage);
            PageRef { content: Content::Cold(ColdPage::new(extent, decode::<P>, account, cached)), ..*old }
        };

        let new = match (swap, old.cold()) {
            (Swap::Cold(extent, account), _) => with_handle(extent, account, None),
            (Swap::Cached(extent, account), _) => with_handle(extent, account, in_memory(old)),
            (Swap::Detached, Some(cold)) => PageRef { content: Content::Cold(cold.detached()), ..*old },
            (Swap::Resident, Some(_)) => old.made_resident(),
            (_, None) => return,
        };
        self.rearrange(label, new);
    }

    fn want_part(&self, start: u32, blocks: &mut ReadAhead) {
        let pages = self.part(start).into_iter().flat_map(|part| part.iter());
        pages.filter_map(|(_, page)| page.cold()).for_each(|cold| blocks.want(cold.extent()));
    }

    fn put_part_from(&self, start: u32, blocks: &ReadAhead, out: &mut Vec<u8>) {
        let Some(part) = self.part(start) else { return };
        out.extend_from_slice(&[chunking::VERSION, P::KIND, part.depth()]);
        wire::put_len(out, part.items());
        for (label, page) in part.iter() {
            match page.cold() {
                Some(cold) => put_page(label, blocks.get(cold.extent()), out),
                None => put_page(label, &page.page().bytes(), out),
            }
        }
    }
}
