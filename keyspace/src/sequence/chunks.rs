//! Sequences in chunks: what a checkpoint writes and a snapshot sends.

use triomphe::Arc;

use super::page::{PAGE_HEAD, PageRef, StoredPage};
use super::pages::Pages;
use super::rules::{self, FIRST_LABEL};
use super::single_page::{put_page, put_single_page};
use super::{Sequence, cold};
use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::wire::Reader;
use crate::chunking::{AnyPart, ChangeCollector, Chunked, Element, Elements};
use crate::flash::pages::{ClaimedPages, Paged};
use crate::trie::{FreeInSteps, Trie};

impl<P: StoredPage> Element for PageRef<P> {
    const KIND: u8 = P::KIND;

    fn put(&self, label: u32, out: &mut Vec<u8>) {
        put_page(label, &self.page().bytes(), out);
    }

    fn touch(&self) -> u8 {
        self.page().iter().next().map_or(0, |first| P::weight_of(first) as u8)
    }

    fn read(reader: &mut Reader<'_>, _hasher: &Hasher) -> Result<(u32, Self), Corrupt> {
        let label = u32::try_from(reader.u64()?).map_err(|_| reader.corrupt("label of a page"))?;
        let page = P::from_bytes(reader.bytes()?).filter(|page| {
            // No writer leaves an empty page, or a heavy one with several elements.
            page.len() == 1 || page.len() > 1 && page.load() <= P::MAX_WEIGHT
        });
        let page = page.ok_or(reader.corrupt("page of a sequence"))?;
        Ok((label.wrapping_add(FIRST_LABEL), Self::new(Arc::new(page))))
    }
}

/// Whether these can be all pages of a sequence.
fn is_whole<P: StoredPage>(pages: &Trie<Vec<PageRef<P>>>) -> bool {
    let follows = |(one, next): ((_, &PageRef<P>), (_, &PageRef<P>))| one.1.page().may_precede(next.1.page());
    let lone = pages.len() == 1;
    !pages.is_empty()
        && (!lone || pages.get(FIRST_LABEL, &[]).is_some())
        && pages.iter().zip(pages.iter().skip(1)).all(follows)
}

impl<P: StoredPage> Elements for Sequence<P> {
    fn is_split(&self) -> bool {
        match &self.pages {
            Pages::One { .. } => false,
            Pages::Trie(pages) => pages.is_split(),
        }
    }

    fn weight(&self) -> usize {
        match &self.pages {
            Pages::One { page, .. } => page.weight() + PAGE_HEAD,
            Pages::Trie(pages) => pages.weight(),
        }
    }

    fn full_weight(&self) -> usize {
        self.pages.weight()
    }

    fn saved_bytes(&self) -> usize {
        match &self.pages {
            Pages::One { page, .. } => page.saved_bytes(),
            Pages::Trie(pages) => pages.trie().summary().saved_bytes,
        }
    }

    fn stamp(&mut self, at: u64) {
        match &mut self.pages {
            Pages::One { changed_at, .. } => *changed_at = at,
            Pages::Trie(pages) => pages.stamp(at),
        }
    }

    fn moved(&mut self, at: u64) {
        // A page that is alone has no chunk of its own.
        if let Pages::Trie(pages) = &mut self.pages {
            pages.moved(at);
        }
    }

    fn work_to_free(&self) -> usize {
        match &self.pages {
            Pages::One { .. } => 0,
            Pages::Trie(pages) => pages.work_to_free(),
        }
    }

    fn put(&self, out: &mut Vec<u8>) {
        match &self.pages {
            Pages::One { page, .. } => put_single_page(&page.bytes(), out),
            Pages::Trie(pages) => {
                out.push(rules::VERSION);
                pages.put(out);
            }
        }
    }

    fn read(reader: &mut Reader<'_>, split: bool, hasher: &Hasher, at: u64) -> Result<Self, Corrupt> {
        reader.version(rules::VERSION)?;
        let pages = Chunked::<Vec<PageRef<P>>>::read(reader, split, hasher, at)?;
        let pages = match split {
            true => Pages::Trie(Box::new(pages)),
            false if is_whole(pages.trie()) => Pages::of(pages),
            false => return Err(reader.corrupt("pages of a sequence")),
        };
        Ok(Self { pages })
    }

    fn parts(&self, since: Option<u64>, out: &mut ChangeCollector) {
        if let Pages::Trie(pages) = &self.pages {
            pages.parts(since, out);
        }
    }

    fn put_part(&self, start: u32, out: &mut Vec<u8>) {
        if let Pages::Trie(pages) = &self.pages {
            pages.put_part(start, out);
        }
    }

    fn take_content(&mut self) -> Box<dyn FreeInSteps> {
        std::mem::replace(self, Self::new(0)).into_content()
    }

    fn is_unfilled(&self) -> bool {
        matches!(&self.pages, Pages::Trie(pages) if pages.is_unfilled())
    }

    fn fill(&mut self, parts: Vec<AnyPart>, at: u64) -> bool {
        let Pages::Trie(pages) = &mut self.pages else { return false };
        if parts.first().is_some_and(|part| part.is::<ClaimedPages>()) {
            let filled =
                cold::trie_of(parts, at).filter(|trie| pages.is_unfilled() && trie.len() == pages.trie().len());
            return filled.map(|trie| *pages.trie_mut() = trie).is_some() && pages.is_split();
        }
        pages.fill(parts, at) && is_whole(pages.trie())
    }

    fn paged(&self) -> Option<&dyn Paged> {
        let Pages::Trie(pages) = &self.pages else { return None };
        pages.is_split().then_some(pages.trie())
    }

    fn paged_mut(&mut self) -> Option<&mut dyn Paged> {
        let Pages::Trie(pages) = &mut self.pages else { return None };
        pages.is_split().then_some(pages.trie_mut())
    }
}
