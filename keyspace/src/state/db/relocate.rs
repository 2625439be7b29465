//! Defragments the rows of a database, and finds the slots that no view shares ([`crate::base::relocate`]).

use triomphe::Arc;

use super::{Slots, WIDTH};
use crate::base::hasher::SLOTS;
use crate::base::relocate::{Allocation, Census, Mover};
use crate::state::keys::Keys;

impl Slots {
    /// The first slot with keys, from this one on.
    pub(crate) fn occupied_slot_from(&self, first: u16) -> Option<u16> {
        let first = usize::from(first);
        let rows = (first / WIDTH..SLOTS / WIDTH).filter(|row| self.root.counts[*row] > 0);
        let mut slots = rows.flat_map(|row| first.max(row * WIDTH)..(row + 1) * WIDTH).map(|slot| slot as u16);
        slots.find(|slot| self.slot(*slot).is_some_and(|keys| !keys.is_empty()))
    }

    pub(crate) fn unshared_slot(&mut self, slot: u16) -> Option<&mut Keys> {
        let slot = usize::from(slot);
        let row = Arc::get_mut(&mut self.root)?.rows[slot / WIDTH].as_mut()?;
        Some(&mut Arc::get_mut(row)?.slots[slot % WIDTH])
    }

    pub(crate) fn survey_rows(&self, census: &mut Census<'_>) {
        self.root.rows.iter().flatten().map(Allocation::of_arc).for_each(census);
    }

    pub(crate) fn relocate_rows(&mut self, mover: &mut Mover<'_>) {
        let Some(root) = Arc::get_mut(&mut self.root) else { return };
        for row in root.rows.iter_mut().flatten() {
            mover.arc(row, |old| old.clone());
        }
    }
}
