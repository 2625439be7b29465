//! Defragments an item ([`crate::base::relocate`]).
//!
//! An item is a single piece. That leaves out a split value, which can have any size; the pass visits its pieces
//! separately.

use super::Item;
use crate::base::compact_arc::CompactArc;
use crate::base::relocate::{Allocation, Census, Mover, Position, Relocate, each_piece};
use crate::trie::Keyed;

impl Item {
    /// [`Relocate::survey`] for a value that is not stored inline.
    pub(crate) fn survey_value(&self, at: Position, census: &mut Census<'_>) -> Option<Position> {
        self.own_value()?.survey(at, census)
    }

    /// [`Relocate::relocate`] for such a value.
    pub(crate) fn relocate_value(&mut self, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        self.unshared_value()?.relocate(at, mover)
    }
}

impl Relocate for Item {
    fn survey(&self, _at: Position, census: &mut Census<'_>) -> Option<Position> {
        census(self.0.allocation());
        census(Allocation::of_boxed(self.own_value()?));
        if !self.is_split() {
            each_piece(|at| self.survey_value(at, census));
        }
        None
    }

    fn relocate(&mut self, _at: Position, mover: &mut Mover<'_>) -> Option<Position> {
        let allocation = self.0.allocation();
        let unshared = self.0.get_mut()?;

        let hits_before = mover.counts.hits;
        if mover.wants(allocation) {
            let fixed = std::mem::take(unshared.header);
            let value = unshared.boxed.and_then(Option::take);
            self.0 = CompactArc::new(fixed, value, &[&*unshared.bytes]);
            mover.moved(self.0.allocation());
        }

        if let Some(room) = self.0.get_mut()?.boxed {
            *room = room.take().map(|value| mover.boxed(value));
            if !self.is_split() {
                each_piece(|at| self.relocate_value(at, mover));
            }
        }

        if mover.counts.hits > hits_before {
            mover.counts.key_hits += 1;
        } else {
            mover.counts.key_misses += 1;
        }
        None
    }
}
