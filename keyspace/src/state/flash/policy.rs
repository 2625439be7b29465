//! Decides what a visit of a leaf writes to flash, and what it leaves in memory.

use std::ops::Range;
use std::sync::Arc;

use crate::base::eviction::Access;
use crate::flash::account::LARGE_VALUE;
use crate::flash::pages::{ColdPage, PageView, Paged};
use crate::flash::store::{Extent, Flash};
use crate::flash::value::Unloaded;
use crate::item::Item;
use crate::state::flash::block::{Block, Stub};
use crate::state::keys::{Key, KeyItems};
use crate::trie::Items;
use crate::types::value::Value;

/// A larger value that loads as a whole always stays in memory.
const LARGEST_VALUE: u64 = 2 << 30;
/// A list or a stream moves page by page from this multiple of
/// [`BlockStore::least_block`](crate::flash::BlockStore::least_block) on.
const PAGED_BLOCKS: u64 = 320;
/// Its first and last page stay in memory for this long after a write.
const ACTIVE_SECONDS: u64 = 10;
/// A leaf with this many blocks gets no further fragment. Each costs a handle, and each merge rewrites the whole leaf.
const MOST_BLOCKS: usize = 4;

/// The purpose of a visit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unload {
    /// Unloads resident items that were not written after this revision, and cached ones without a use since the last
    /// visit.
    Unused(u64),
    All,
    /// Writes what a checkpoint needs, and keeps it in memory.
    Save,
    /// Like [`Self::Save`], but keeps only the items that were ever read.
    SaveCold,
    /// Only moves blocks.
    Clean,
}

/// The block that a leaf gets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NewBlock {
    /// Its resident items.
    Fragment,
    /// Its stubs.
    Compacted,
    /// Both.
    Merged,
}

impl NewBlock {
    pub(crate) fn has(self, key: Key<'_>) -> bool {
        key.resident().map_or(self != Self::Fragment, |item| self != Self::Compacted && Block::fits(item))
    }
}

/// See the module's documentation.
#[derive(Clone)]
pub(crate) struct Policy {
    pub(crate) flash: Flash,
    pub(crate) unload: Unload,
    pub(crate) now_ms: u64,
    /// Values up to this size move as a whole.
    largest_value: u64,
    least_block: u64,
    /// If set, blocks at these addresses move, and so do those of other stores.
    leaving: Option<Arc<[Range<u64>]>>,
}

impl Policy {
    pub(crate) fn new(flash: Flash, unload: Unload, now_ms: u64) -> Self {
        let leaving = match unload {
            Unload::Unused(_) | Unload::All => None,
            Unload::Save | Unload::SaveCold => Some([].into()),
            Unload::Clean => Some(flash.store().leaving().into()),
        };
        Self { least_block: flash.store().least_block(), flash, unload, now_ms, largest_value: LARGE_VALUE, leaving }
    }

    pub(crate) fn with_large_values(self) -> Self {
        Self { largest_value: LARGEST_VALUE, ..self }
    }

    /// Whether it frees caches.
    pub(crate) fn trims(&self) -> bool {
        matches!(self.unload, Unload::Unused(_) | Unload::All)
    }

    fn is_due(&self, item: &Item) -> bool {
        if let Unload::Unused(since) = self.unload { item.revision() <= since } else { self.unload != Unload::Clean }
    }

    /// Whether an item enters the cache when it stops being resident. One that was ever read gets a second chance.
    pub(crate) fn caches(&self, item: &Item) -> bool {
        match self.unload {
            Unload::All => false,
            Unload::Save => true,
            _ => !self.is_due(item) || item.access() != Access::default(),
        }
    }

    /// Whether something that is cached stays so.
    pub(crate) fn keeps(&self, is_used: bool) -> bool {
        !self.trims() || is_used && self.unload != Unload::All
    }

    /// Whether a cached key stays so. While the policy trims, this clears the key's mark of use, which begins a new
    /// period.
    pub(crate) fn keeps_key(&self, stub: Stub<'_>) -> bool {
        !self.trims() || self.keeps(stub.take_use())
    }

    pub(crate) fn moves(&self, extent: &Extent) -> bool {
        let Some(leaving) = &self.leaving else { return false };
        let address = extent.span().address;
        let range = leaving.get(leaving.partition_point(|range| range.end <= address));
        !extent.flash().is(&self.flash) || range.is_some_and(|range| range.contains(&address))
    }

    pub(crate) fn block_for(&self, leaf: &KeyItems) -> Option<NewBlock> {
        let (blocks, fitting) = (leaf.blocks(), || leaf.resident().iter().filter(|item| Block::fits(item)));
        let is_due = leaf.len() <= Block::KEYS && fitting().any(|item| self.is_due(item));
        let is_small = is_due && fitting().map(|item| item.sizes().heap).sum::<u64>() < self.least_block;

        let stored: usize = blocks.iter().map(|block| block.stored().weight as usize).sum();
        let needed: usize = leaf.keys().take_while(|_| stored > 0).filter_map(Key::stub).map(Stub::weight).sum();
        let is_sparse = if self.unload == Unload::Clean { 4 * needed < 3 * stored } else { 3 * needed < 2 * stored };
        let must_rewrite = is_sparse || blocks.iter().any(|block| self.moves(block.extent()));

        match () {
            () if must_rewrite => Some(if is_due { NewBlock::Merged } else { NewBlock::Compacted }),
            // A checkpoint contains such items itself.
            () if !is_due || is_small && (blocks.is_empty() || !self.trims()) => None,
            () if is_small || blocks.is_empty() || blocks.len() >= MOST_BLOCKS => Some(NewBlock::Merged),
            () => Some(NewBlock::Fragment),
        }
    }

    /// The pages of an item that moves page by page.
    pub(crate) fn pages_of<'a>(&self, item: &'a Item) -> Option<&'a dyn Paged> {
        let is_large = || item.stored_bytes() > (PAGED_BLOCKS * self.least_block).min(LARGE_VALUE / 2);
        item.paged().filter(|pages| pages.cold_weight() > 0 || is_large())
    }

    /// The pages of an item that get a new block or a new handle.
    pub(crate) fn changed_pages<'a>(&'a self, item: &'a Item) -> impl Iterator<Item = PageView<'a>> {
        self.pages_of(item).into_iter().flat_map(move |pages| {
            let mut active = Vec::new();
            if let Unload::Unused(since) = self.unload {
                active = pages.changed_labels(since);
                let ends = pages.ends().filter(|_| item.idle_seconds(self.now_ms) < ACTIVE_SECONDS);
                active.extend(ends.into_iter().flatten().map(|page| page.facts.label));
                active.sort_unstable();
            }
            pages.pages_from(0).filter(move |page| match page.cold {
                Some(cold) => self.moves(cold.extent()) || self.renews_page(cold),
                None => self.unload != Unload::Clean && active.binary_search(&page.facts.label).is_err(),
            })
        })
    }

    fn renews_page(&self, page: &ColdPage) -> bool {
        self.trims() && (page.is_retired() || page.cached().is_some() && !self.keeps(page.is_used()))
    }

    /// Whether a resident value moves as a whole. A checkpoint contains the chunks of such a value itself.
    pub(crate) fn writes_value(&self, item: &Item) -> bool {
        let may_move = self.trims() && item.unloaded().is_none() && self.is_due(item) && self.pages_of(item).is_none();
        may_move && item.split().is_some_and(|split| !split.is_unfilled()) && item.sizes().heap <= self.largest_value
    }

    /// Whether the visit leaves the cache of a value and the record of its use as they are.
    pub(crate) fn spares(&self, value: &Unloaded<Value>) -> bool {
        self.largest_value == LARGE_VALUE && value.caches_large_value()
    }

    /// Whether a cached value stays so.
    pub(crate) fn keeps_value(&self, value: &Unloaded<Value>) -> bool {
        self.spares(value) || self.keeps(value.is_used())
    }

    pub(crate) fn renews_value(&self, value: &Unloaded<Value>) -> bool {
        self.trims() && (value.is_retired() || value.cached().is_some() && !self.keeps_value(value))
    }

    /// Whether a visit has anything to do in a leaf.
    pub(crate) fn changes(&self, leaf: &KeyItems) -> bool {
        let stays = |stub: &Stub<'_>| stub.cached().is_some() && self.keeps(stub.is_used());
        let cached: usize = leaf.blocks().iter().map(|block| block.cached()).sum();
        let renews = || {
            leaf.blocks().iter().any(|block| block.is_retired())
                || cached > 0 && cached > leaf.keys().filter_map(Key::stub).filter(stays).count()
        };
        let changes_value = |item: &Item| match item.unloaded() {
            Some(value) => self.renews_value(value) || value.stored().extents.iter().any(|extent| self.moves(extent)),
            None => self.writes_value(item) || self.changed_pages(item).next().is_some(),
        };
        self.trims() && renews() || self.block_for(leaf).is_some() || leaf.resident().iter().any(changes_value)
    }
}
