//! Counts what the changes since a rollback point take in memory. `keyspace/script_memory.rs` charges that to a script.
//!
//! The real memory differs between replicas: only some have listeners, views share different nodes, and flash holds
//! different keys. So these are estimates for the replica that needs the most.
//!
//! Invariant: every number depends only on the changes and on [`Item::stored_bytes`](crate::Item::stored_bytes). They
//! decide results, so only a new feature level can change them.

use std::ops::{Add, Sub};

use crate::types::string::LONG;

/// A value up to this size is one allocation, so a change copies all of it. A larger one is a trie of leaves or pages,
/// and a change copies only those that it touches.
const FLAT_BYTES: u64 = LONG as u64;
/// A kept key in the undo log, apart from its name.
const KEPT_KEY_BYTES: u64 = 64;
/// An effect in its growing list, apart from its key.
const EFFECT_BYTES: u64 = 128;
/// A typical change has an invalidation and an event.
const EFFECTS_PER_CHANGE: u64 = 2;

/// The change of one key.
#[derive(Clone, Copy)]
pub(in crate::state) struct Change {
    pub(in crate::state) key_bytes: u64,
    /// The stored bytes of its item; 0 if it has none.
    pub(in crate::state) bytes_before: u64,
    pub(in crate::state) bytes_after: u64,
}

/// Sums over changes.
#[derive(Clone, Copy, Default)]
pub(crate) struct Tally {
    /// The effects for listeners. They last until the entry is applied.
    pub(crate) effect_bytes: u64,
    /// The growth of the items, up to [`FLAT_BYTES`] for each change. Commands reserve more than that themselves,
    /// unless it takes no memory, like a renamed collection or the gap in a sparse string.
    pub(crate) grown_bytes: u64,
    /// The keys in the undo log.
    pub(crate) kept_keys: u64,
    /// The undo log, and the copies that the first change of each key makes.
    pub(crate) kept_bytes: u64,
    /// The size of the large values in the undo log. Changes can copy no more than this from them.
    pub(crate) kept_large_bytes: u64,
    /// The changes to large values.
    pub(crate) large_edits: u64,
}

impl Tally {
    /// Counts any change.
    #[inline]
    pub(super) fn count(&mut self, Change { key_bytes, bytes_before, bytes_after }: Change) {
        self.effect_bytes += EFFECTS_PER_CHANGE * (EFFECT_BYTES + key_bytes);
        self.grown_bytes += bytes_after.saturating_sub(bytes_before).min(FLAT_BYTES);
        self.large_edits += u64::from(bytes_before > FLAT_BYTES && bytes_after > 0);
    }

    /// Also counts that a change has added its key to the undo log.
    #[inline]
    pub(super) fn count_kept(&mut self, Change { key_bytes, bytes_before, bytes_after }: Change) {
        // The former item was in memory already, so a removal takes nothing for it.
        let copy_bytes = bytes_before.min(bytes_after).min(FLAT_BYTES);

        self.kept_keys += 1;
        self.kept_bytes += KEPT_KEY_BYTES + key_bytes + copy_bytes;
        if bytes_before > FLAT_BYTES {
            self.kept_large_bytes += bytes_before;
        }
    }

    #[inline]
    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            effect_bytes: operation(self.effect_bytes, other.effect_bytes),
            grown_bytes: operation(self.grown_bytes, other.grown_bytes),
            kept_keys: operation(self.kept_keys, other.kept_keys),
            kept_bytes: operation(self.kept_bytes, other.kept_bytes),
            kept_large_bytes: operation(self.kept_large_bytes, other.kept_large_bytes),
            large_edits: operation(self.large_edits, other.large_edits),
        }
    }
}

impl Add for Tally {
    type Output = Self;

    #[inline]
    fn add(self, other: Self) -> Self {
        self.combine(other, u64::add)
    }
}

impl Sub for Tally {
    type Output = Self;

    /// The changes after those of an earlier tally.
    #[inline]
    fn sub(self, earlier: Self) -> Self {
        self.combine(earlier, u64::sub)
    }
}
