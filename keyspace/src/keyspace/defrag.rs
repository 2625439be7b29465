//! Walks through all databases in small pieces, to survey or to move their allocations ([`crate::base::relocate`]).
//!
//! Entries may be applied between two pieces. A pass can then miss some data or visit it twice, which only lowers its
//! gain.

use super::Keyspace;
use crate::base::relocate::{Allocation, MoveCounts, MovePlan, Mover, Position, Relocate};
use crate::state::expiries::{Expiries, ExpiryRun};
use crate::state::keys::{Key, KeyItems};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::view::View;
use crate::trie::{Items, Keyed};

/// The next piece of a pass. The default is the first one.
#[derive(Clone, Copy, Debug)]
pub struct DefragCursor(Piece);

impl Default for DefragCursor {
    fn default() -> Self {
        Self(Piece::Rows { db: 0 })
    }
}

#[derive(Clone, Copy, Debug)]
enum Piece {
    Rows {
        db: u16,
    },
    /// A leaf of keys, with the values that are not split.
    Keys(KeyPlace),
    /// A piece of a split value. `next_leaf` is the position after the leaf of its key.
    Value {
        key: KeyPlace,
        at: Position,
        next_leaf: Option<Position>,
    },
    /// A piece of the nth index of expiries.
    Expiries {
        nth: usize,
        run: ExpiryRun,
    },
}

/// Names a key by its tag, because its index in the leaf changes with other keys.
#[derive(Clone, Copy, Debug)]
struct KeyPlace {
    db: u16,
    slot: u16,
    tag: u32,
    /// The number of earlier keys with the same tag.
    collisions: usize,
}

impl KeyPlace {
    fn leaf(self, view: &View) -> Option<(&[u32], &KeyItems)> {
        view.slots(self.db)?.slot(self.slot)?.leaf_at(self.tag)
    }

    /// The index of the key in its leaf, or that of the next key if it is gone.
    fn index(self, tags: &[u32]) -> usize {
        let first = tags.partition_point(|tag| *tag < self.tag);
        first + tags[first..].iter().take(self.collisions).filter(|tag| **tag == self.tag).count()
    }

    /// The first key with a split value in this leaf, from this place on.
    fn next_split(self, view: &View) -> Option<Self> {
        let (tags, items) = self.leaf(view)?;
        let index = (self.index(tags)..tags.len()).find(|index| items.at(*index).is_split())?;
        let collisions = tags[..index].iter().filter(|tag| **tag == tags[index]).count();
        Some(Self { tag: tags[index], collisions, ..self })
    }
}

impl Piece {
    /// The first piece from a slot on.
    fn from_slot(view: &View, db: u16, slot: u16) -> Self {
        if let Some(slot) = view.slots(db).and_then(|slots| slots.occupied_slot_from(slot)) {
            return Self::Keys(KeyPlace { db, slot, tag: 0, collisions: 0 });
        }

        match view.numbered().find(|(number, slots)| *number > db && slots.row_bytes() > 0) {
            Some((db, _)) => Self::Rows { db },
            None => Self::Expiries { nth: 0, run: ExpiryRun::default() },
        }
    }

    /// The next split value of a leaf, or else the piece after that leaf.
    fn from_key(view: &View, key: KeyPlace, next_leaf: Option<Position>) -> Self {
        match (key.next_split(view), next_leaf) {
            (Some(key), _) => Self::Value { key, at: 0, next_leaf },
            (None, Some(tag)) => Self::Keys(KeyPlace { tag: tag as u32, collisions: 0, ..key }),
            (None, None) => Self::from_slot(view, key.db, key.slot + 1),
        }
    }

    /// The piece after one of a split value. `next` is the position that the value has returned.
    fn after_value(view: &View, key: KeyPlace, next: Option<Position>, next_leaf: Option<Position>) -> Self {
        match next {
            Some(at) => Self::Value { key, at, next_leaf },
            None => Self::from_key(view, KeyPlace { collisions: key.collisions + 1, ..key }, next_leaf),
        }
    }

    fn after_run(nth: usize, next: Option<ExpiryRun>) -> Self {
        match next {
            Some(run) => Self::Expiries { nth, run },
            None => Self::Expiries { nth: nth + 1, run: ExpiryRun::default() },
        }
    }
}

fn expiries(state: &KeyspaceState, nth: usize) -> Option<&Expiries> {
    let KeyspaceState { due, staged_due, shadow_due, record_index, .. } = state;
    due.iter().chain(staged_due).chain(shadow_due).chain([&record_index.due]).nth(nth)
}

fn expiries_mut(state: &mut KeyspaceState, nth: usize) -> Option<&mut Expiries> {
    let KeyspaceState { due, staged_due, shadow_due, record_index, .. } = state;
    due.iter_mut().chain(staged_due).chain(shadow_due).chain([&mut record_index.due]).nth(nth)
}

fn relocate_value(view: &mut View, key: KeyPlace, at: Position, mover: &mut Mover<'_>) -> Option<Position> {
    let (tags, items) = view.slots_mut(key.db)?.unshared_slot(key.slot)?.unshared_leaf(key.tag)?;
    let index = key.index(tags);
    items.iter_from(index).next()?.resident()?;
    items.item_mut(index).relocate_value(at, mover)
}

impl Keyspace {
    /// Reports the allocations of one piece, which has about the size of a chunk. Returns the next piece, unless the
    /// pass is over.
    pub fn survey(&self, cursor: DefragCursor, census: &mut dyn FnMut(Allocation)) -> Option<DefragCursor> {
        let view = &self.state.view;
        let next = match cursor.0 {
            Piece::Rows { db } => {
                if let Some(slots) = view.slots(db) {
                    slots.survey_rows(census);
                }
                Piece::from_slot(view, db, 0)
            }
            Piece::Keys(first) => {
                let keys = view.slots(first.db).and_then(|slots| slots.slot(first.slot));
                let next_leaf = keys.and_then(|keys| keys.survey(first.tag.into(), census));
                Piece::from_key(view, first, next_leaf)
            }
            Piece::Value { key, at, next_leaf } => {
                let found = key.leaf(view).and_then(|(tags, items)| items.iter_from(key.index(tags)).next());
                let next = found.and_then(Key::resident).and_then(|item| item.survey_value(at, census));
                Piece::after_value(view, key, next, next_leaf)
            }
            Piece::Expiries { nth, run } => Piece::after_run(nth, expiries(&self.state, nth)?.survey(run, census)),
        };
        Some(DefragCursor(next))
    }

    /// Moves the allocations of one piece that the plan includes. Returns the next piece, unless the pass is over.
    ///
    /// No revision, chunk or estimate changes. Data that a view shares stays in place, and nothing is loaded from
    /// flash.
    pub fn defragment(
        &mut self,
        cursor: DefragCursor,
        plan: &mut dyn MovePlan,
        counts: &mut MoveCounts,
    ) -> Option<DefragCursor> {
        let mover = &mut Mover { plan, counts };
        let view = &mut self.state.view;
        let next = match cursor.0 {
            Piece::Rows { db } => {
                if let Some(slots) = view.slots_mut(db) {
                    slots.relocate_rows(mover);
                }
                Piece::from_slot(view, db, 0)
            }
            Piece::Keys(first) => {
                let keys = view.slots_mut(first.db).and_then(|slots| slots.unshared_slot(first.slot));
                let next_leaf = keys.and_then(|keys| keys.relocate(first.tag.into(), mover));
                Piece::from_key(view, first, next_leaf)
            }
            Piece::Value { key, at, next_leaf } => {
                let next = relocate_value(view, key, at, mover);
                Piece::after_value(view, key, next, next_leaf)
            }
            Piece::Expiries { nth, run } => {
                Piece::after_run(nth, expiries_mut(&mut self.state, nth)?.relocate(run, mover))
            }
        };
        Some(DefragCursor(next))
    }
}
