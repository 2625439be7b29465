//! Removed state that takes long to free. It is freed in steps on another thread, so that neither commands nor the
//! allocator's other threads have to wait.
//!
//! Invariant: garbage is not part of the state and never influences a reply.

use crate::item::Item;
use crate::state::db::{Expiries, Slots};
use crate::state::view::View;
use crate::trie::{FreeInSteps, Keyed};

/// Less work than this is done at once: handing it over would cost about as much.
const HEAVY: usize = 512;

/// Removed state. Dropping it frees everything at once; [`Garbage::free`] does it in steps.
#[derive(Default)]
pub struct Garbage {
    dbs: Vec<Slots>,
    items: Vec<Item>,
    /// Parts of removed state, which are freed in steps.
    pieces: Vec<Box<dyn FreeInSteps>>,
    work: usize,
}

impl Garbage {
    /// The databases of an unused state. A view's databases have no index of expiries.
    pub(crate) fn databases(dbs: Vec<Slots>, expiries: Vec<Expiries>) -> Self {
        let pieces = expiries.into_iter().map(|expiries| Box::new(expiries) as Box<dyn FreeInSteps>).collect();
        Self { dbs, pieces, ..Self::default() }
    }

    /// Adds a database that was flushed. One with few keys is freed at once, except for large values: a script can fill
    /// and flush it very often.
    pub(crate) fn database(&mut self, slots: Slots, expiries: Expiries) {
        if slots.len() < HEAVY as u64 {
            slots.keys().for_each(|(_, key)| _ = self.item(key.resident().cloned()));
            return;
        }
        self.dbs.push(slots);
        self.pieces.push(Box::new(expiries));
    }

    /// Adds an item that was removed or replaced, and returns whether there was one. Small values are freed at once.
    pub(crate) fn item(&mut self, item: Option<Item>) -> bool {
        let Some(item) = item else { return false };
        let work = item.work_to_free();
        if work > 0 {
            self.work += work;
            self.items.push(item);
        }
        true
    }

    /// Adds elements that were removed from a collection, and the steps of work to free them.
    pub(crate) fn pieces(&mut self, work: usize, removed: Box<dyn FreeInSteps>) {
        if work > 0 {
            self.work += work;
            self.pieces.push(removed);
        }
    }

    /// The number of whole values in it, including those of flushed databases.
    pub fn values(&self) -> u64 {
        self.items.len() as u64 + self.dbs.iter().map(Slots::len).sum::<u64>()
    }

    /// Whether freeing it takes long enough to be done elsewhere.
    pub(crate) fn is_heavy(&self) -> bool {
        !self.dbs.is_empty() || self.work >= HEAVY
    }

    /// Frees up to about `items` elements. Returns false when nothing is left.
    pub fn free(&mut self, items: usize) -> bool {
        let mut left = items;
        while left > 0 {
            if let Some(mut pieces) = self.pieces.pop() {
                let freed = pieces.free(left, &mut self.pieces);
                if freed > 0 {
                    self.pieces.push(pieces);
                }
                left = left.saturating_sub(freed.max(1));
            } else if let Some(mut item) = self.items.pop() {
                self.pieces.extend(item.take_content());
                left -= 1;
            } else if let Some(slots) = self.dbs.pop() {
                self.pieces.extend(slots.into_content());
            } else {
                return false;
            }
        }
        true
    }
}

impl From<View> for Garbage {
    fn from(view: View) -> Self {
        Garbage::databases(view.into_databases(), Vec::new())
    }
}
