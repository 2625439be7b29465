//! Items whose split value is on flash: as a whole ([`crate::flash::value`]), or page by page
//! ([`crate::flash::pages`]).

use std::borrow::Cow;

use super::Item;
use crate::chunking::ChangeCollector;
use crate::flash::account::LARGE_VALUE;
use crate::flash::misses;
use crate::flash::pages::{Paged, Swap};
use crate::flash::store::BlockWriter;
use crate::flash::value::{StoredValue, Unloaded};
use crate::trie::Keyed;
use crate::types::string::StringValue;
use crate::types::value::Value;

impl Item {
    /// The handle of its value, if that is on flash.
    #[inline]
    pub(crate) fn unloaded(&self) -> Option<&Unloaded<Value>> {
        if let Some(Value::Unloaded(unloaded)) = self.own_value() { Some(unloaded) } else { None }
    }

    /// The pages of a split list or stream, unless it is on flash as a whole.
    pub(crate) fn paged(&self) -> Option<&dyn Paged> {
        self.own_value().filter(|_| self.unloaded().is_none())?.elements()?.paged()
    }

    /// Like [`Self::paged`], but only if some of the pages are on flash.
    pub(crate) fn cold_pages(&self) -> Option<&dyn Paged> {
        self.paged().filter(|pages| pages.cold_weight() > 0)
    }

    /// Whether it holds a [large value](LARGE_VALUE), resident or cached.
    pub(crate) fn is_large_in_memory(&self) -> bool {
        let is_large = || self.sizes().heap > LARGE_VALUE && self.paged().is_none();
        self.unloaded().map_or_else(is_large, Unloaded::caches_large_value)
    }

    /// A copy of this item, with some pages in other places.
    pub(crate) fn with_pages(&self, swap: impl FnOnce(&mut dyn Paged)) -> Self {
        let mut value = self.value().to_value();
        value.elements_mut().and_then(|elements| elements.paged_mut()).map(swap);
        self.with_value(value)
    }

    /// Whether both are the same allocation.
    pub(crate) fn is(&self, other: &Self) -> bool {
        self.0.is(&other.0)
    }

    /// What it counts in memory and on flash: [`Item::stored_bytes`] without the gaps of a sparse string.
    ///
    /// Invariant: it depends on the contents only, so a decoded item counts as much as the original.
    pub(crate) fn tier_bytes(&self) -> u64 {
        self.stored_bytes() - self.gap_bytes()
    }

    #[inline]
    pub(crate) fn gap_bytes(&self) -> u64 {
        match self.own_value() {
            Some(Value::String(string @ StringValue::Rope(rope))) => {
                string.as_str().len().min(u32::MAX as usize).saturating_sub(rope.memory_bytes()) as u64
            }
            Some(Value::Unloaded(value)) => value.stored().gap_bytes,
            _ => 0,
        }
    }

    /// A copy of this item, with an equal value in another form.
    pub(crate) fn with_value(&self, value: Value) -> Self {
        let item = Self::new(self.head(), self.key(), Some(Box::new(value)), [&[], &[]]);
        item.set_access(self.access());
        item
    }

    /// The item for a scan, which must not fill caches.
    #[inline]
    pub(crate) fn detached(&self) -> Cow<'_, Self> {
        if self.own_value().is_none() { Cow::Borrowed(self) } else { self.detached_value() }
    }

    fn detached_value(&self) -> Cow<'_, Self> {
        if let Some(unloaded) = self.unloaded().filter(|unloaded| unloaded.cached().is_none()) {
            return Cow::Owned(self.with_value(Value::Unloaded(unloaded.detached())));
        }
        let Some(old) = self.cold_pages().filter(|_| misses::may_wait()) else { return Cow::Borrowed(self) };
        let missing = old.pages_from(0).filter(|page| page.cold.is_some_and(|cold| cold.cached().is_none()));
        Cow::Owned(
            self.with_pages(|new| missing.for_each(|page| new.swap(page.facts.label, page.identity, Swap::Detached))),
        )
    }

    /// Like [`Item::detached`] for the live keyspace: the new handles count in place of the old ones.
    pub(crate) fn renewed(&self) -> Self {
        if let Some(unloaded) = self.unloaded().filter(|unloaded| unloaded.cached().is_none()) {
            return self.with_value(Value::Unloaded(unloaded.renewed()));
        }
        let Some(old) = self.cold_pages() else { return self.clone() };
        self.with_pages(|new| {
            for page in old.pages_from(0) {
                if let Some(cold) = page.cold.filter(|cold| cold.cached().is_none()) {
                    new.swap(page.facts.label, page.identity, Swap::Cold(cold.extent().clone(), cold.account()));
                }
            }
        })
    }

    /// Drops what it has cached of its value. Only for an item that has left the live keyspace.
    pub(crate) fn drop_caches(&mut self) {
        if let Some(unloaded) = self.unloaded().filter(|unloaded| unloaded.cached().is_some()) {
            *self = self.with_value(Value::Unloaded(unloaded.detached()));
        } else if let Some(old) = self.cold_pages() {
            let cached = old.pages_from(0).filter(|page| page.cold.is_some_and(|cold| cold.cached().is_some()));
            *self = self
                .with_pages(|new| cached.for_each(|page| new.swap(page.facts.label, page.identity, Swap::Detached)));
        }
    }

    /// Appends the chunks of a split value to `blocks`. The caller adds their extents to the result.
    pub(crate) fn encode_value(&self, blocks: &mut BlockWriter<'_>) -> Option<StoredValue> {
        let (elements, value, mut head) = (self.split()?, self.value(), Vec::new());
        let mut collector = ChangeCollector::of_slot(0, 0, 0);
        elements.parts(None, &mut collector);
        // The last 32 bits of an id are the start.
        let chunks = collector.finish().into_iter().flat_map(|change| change.chunks);
        let chunks: Box<[(u32, u64)]> = chunks.map(|(id, revision)| (id as u32, revision)).collect();
        for (start, _) in &chunks {
            let mut block = Vec::new();
            elements.put_part(*start, &mut block);
            blocks.push(block);
        }
        value.put(&mut head);
        let super::Sizes { footprint, stored: stored_bytes, .. } = self.sizes();
        Some(StoredValue {
            form: value.form(),
            head: head.into(),
            weight: value.weight(),
            type_name: value.type_name(),
            event_class: value.event_class(),
            elements: value.len(),
            footprint,
            stored_bytes,
            gap_bytes: self.gap_bytes(),
            dense_bytes: self.dense_bytes(),
            next_expiry: value.next_expiry(),
            last_expiry: value.last_expiry(),
            changed_at: chunks.iter().fold(self.revision(), |last, (_, revision)| last.max(*revision)),
            chunks,
            extents: Box::default(),
        })
    }

    /// Reports the chunks of a split value that may have changed since a revision.
    pub(crate) fn report_chunks(&self, since: Option<u64>, out: &mut ChangeCollector) {
        if let Some(stored) = self.unloaded().map(Unloaded::stored) {
            out.whole(&stored.chunks, stored.changed_at, since);
        } else if let Some(elements) = self.split() {
            elements.parts(since, out);
        }
    }

    /// When the next of its elements expires.
    #[inline]
    pub(crate) fn next_element_expiry(&self) -> u64 {
        self.own_value().map_or(super::NEVER, Value::next_expiry)
    }
}
