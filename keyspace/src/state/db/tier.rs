//! The part of a database that deals with flash: leaves for the sweep, and the totals of what is where.

use std::borrow::Cow;

use triomphe::Arc;

use super::{Place, Row, Slots, Totals, WIDTH};
use crate::flash::account::Account;
use crate::flash::misses;
use crate::item::Item;
use crate::state::flash::scan::scan;
use crate::state::keys::{Key, KeyItems};
use crate::trie::{Keyed, SharedLeaf};

/// The memory of a bucket or of a database, in bytes.
#[derive(Clone, Copy, Default)]
pub(crate) struct Tiers {
    pub(crate) index: u64,
    pub(crate) resident: u64,
    /// The part of `resident` in large values. Both include the cached ones.
    pub(crate) large: u64,
    pub(crate) cached: u64,
    pub(crate) unloaded: u64,
}

impl Slots {
    /// Whether keys or values are on flash. Always false in a restored view that was never installed.
    #[inline]
    pub(crate) fn has_unloaded(&self) -> bool {
        self.totals.unloaded != 0
    }

    fn tiers_of<'a>(totals: Totals, rows: impl Iterator<Item = &'a Arc<Row>>) -> Tiers {
        let mut tiers =
            Tiers { resident: totals.heap, large: totals.large, unloaded: totals.unloaded, ..Tiers::default() };
        for account in rows.filter_map(|row| row.account.as_ref()) {
            tiers.index += account.index_bytes();
            tiers.cached += account.cached_bytes();

            let large_bytes = account.large_bytes();
            tiers.resident += large_bytes;
            tiers.large += large_bytes;
        }
        tiers
    }

    #[inline]
    pub(crate) fn tiers(&self) -> Tiers {
        let rows = if self.has_unloaded() { &self.root.rows[..] } else { &[] };
        Self::tiers_of(self.totals, rows.iter().flatten())
    }

    pub(crate) fn tiers_of_bucket(&self, slot: u16) -> Tiers {
        let row = self.root.rows[usize::from(slot) / WIDTH].as_ref();
        Self::tiers_of(row.map_or(Totals::default(), |row| row.totals), row.into_iter())
    }

    /// The account of a slot's bucket. `new` provides the first one.
    pub(crate) fn account(&mut self, slot: u16, new: impl FnOnce() -> Arc<Account>) -> Arc<Account> {
        self.row_mut(slot).account.get_or_insert_with(new).clone()
    }

    /// The leaf of the first key from a cursor of [`Slots::scan_page`] on, with its slot.
    pub(crate) fn leaf_from(&self, cursor: u64) -> Option<(u16, SharedLeaf<KeyItems>)> {
        let first = (cursor >> 32) as usize;
        self.filled_from(first).find_map(|(slot, keys)| {
            Some((slot, keys.leaf_from(if usize::from(slot) == first { cursor as u32 } else { 0 })?))
        })
    }

    /// Moves items of the leaf with this tag between memory and flash. `edit` also gets the tags. Nothing counts as
    /// changed.
    pub(crate) fn rearrange(&mut self, slot: u16, tag: u32, edit: impl FnOnce(&[u32], &mut KeyItems)) {
        let Some((tags, leaf)) = self.slot_mut(slot).leaf_mut(tag) else { return };
        let of_resident = |leaf: &KeyItems| {
            let mut sum = Totals::default();
            leaf.resident().iter().for_each(|item| sum.add(Totals::of(item)));
            (sum, leaf.resident().iter().map(Item::tier_bytes).sum::<u64>())
        };
        let before = of_resident(leaf);
        edit(tags, leaf);
        let after = of_resident(leaf);

        // The bytes that resident items lose are those that stubs gain. See `Totals::of_stub`.
        let changed = |own: Totals, tiered: u64| {
            let (footprint, unloaded) = (own.footprint + tiered, own.unloaded + tiered);
            Totals { footprint, heap: own.heap, large: own.large, unloaded, ..Totals::default() }
        };
        self.recount(slot, changed(before.0, after.1), changed(after.0, before.1));
    }

    /// Like [`Slots::get`], but a thread that may wait caches nothing.
    pub(crate) fn peek(&self, place: Place<'_>) -> Option<Cow<'_, Item>> {
        let is_missing = |key: Key<'_>| key.in_memory().is_none();
        if !self.has_unloaded() || !misses::may_wait() || !self.with_tag(place.slot, place.hash).any(is_missing) {
            return self.get(place).map(Cow::Borrowed);
        }
        let candidates = self.with_tag(place.slot, place.hash).map(|key| ((), key));
        scan(candidates).map(|((), item)| item).find(|item| item.key() == place.key)
    }

    /// Makes all keys with the tag of this one resident, before a write. `known`: the key exists, and has this item.
    #[inline(never)]
    pub(crate) fn make_resident(&mut self, place: Place<'_>, known: Option<&Item>) {
        let leaf = self.slot(place.slot).and_then(|keys| keys.leaf(place.hash));
        if leaf.and_then(|leaf| leaf.find(place.hash, Key::stub)).is_some() {
            self.rearrange(place.slot, place.hash, |tags, leaf| {
                let positions = (0..tags.len()).filter(|at| tags[*at] == place.hash);
                let known = known.filter(|_| positions.clone().count() == 1);
                positions.for_each(|at| leaf.make_resident(at, known));
            });
        }
    }
}
