//! Decides whether the disk has room for a checkpoint, and when a full checkpoint is better than an incremental one.
//!
//! A checkpoint lets the log be purged, so it is what frees a full disk. `space.rs` lists who may use the last free
//! bytes.
//!
//! Invariant: a checkpoint that makes the store grow leaves enough room for a later one that does not.

use super::rows::Rows;
use super::{CheckpointError, CheckpointStore};

/// Free disk space that every checkpoint leaves, because a store that runs into a full disk fails.
pub(super) const RESERVED_BYTES: u64 = 4 << 20;
/// Free disk space that a checkpoint leaves if the store grows. So a later one that shrinks the store always fits.
pub(super) const GROWTH_RESERVED_BYTES: u64 = 10 << 20;
/// A full checkpoint may exceed the last one by this much without counting as growth: even an empty state has some
/// chunks.
const NO_GROWTH_BYTES: u64 = 64 << 10;

/// Returns the disk space that a full checkpoint of `bytes` must leave free, if it replaces one of `replaced_bytes`.
pub(super) fn reserved_by_full(bytes: u64, replaced_bytes: u64) -> u64 {
    if bytes > replaced_bytes + NO_GROWTH_BYTES { GROWTH_RESERVED_BYTES } else { RESERVED_BYTES }
}

/// Checks that the disk has room for chunks of `bytes` in addition to the existing data, and `reserved_bytes` more. If
/// the free space is unknown, the check passes.
pub(super) fn check_room(rows: &dyn Rows, bytes: u64, reserved_bytes: u64) -> Result<(), CheckpointError> {
    // Rows have headers, and pages are never quite full.
    let wanted = reserved_bytes + bytes + bytes / 2;
    match rows.free_bytes() {
        Some(free) if free < wanted => Err(CheckpointError::NoRoom(free)),
        _ => Ok(()),
    }
}

impl CheckpointStore {
    /// Checks that the disk has room for a full checkpoint of `bytes` beside the current one.
    ///
    /// # Errors
    /// [`CheckpointError::NoRoom`].
    pub fn check_room(&self, bytes: u64) -> Result<(), CheckpointError> {
        // Try the stricter reserve first. The exact one depends on the size of the store, whose locks a running
        // checkpoint may hold.
        check_room(&*self.rows, bytes, GROWTH_RESERVED_BYTES)
            .or_else(|_| check_room(&*self.rows, bytes, reserved_by_full(bytes, self.bytes())))
    }

    /// [`CheckpointStore::should_be_full_without`] for a checkpoint that removes no chunk.
    #[must_use]
    pub fn should_be_full(&self, group: u64, news: usize, chunks: usize) -> bool {
        self.should_be_full_without(group, news, chunks, &[])
    }

    /// Returns whether the next checkpoint of a group should be full, given that it writes `news` of the group's
    /// `chunks` chunks, and removes the chunks `removed`. It should if most chunks change, or the store takes much more
    /// disk space than the data that remains.
    #[must_use]
    pub fn should_be_full_without(&self, group: u64, news: usize, chunks: usize, removed: &[u128]) -> bool {
        let own = self.group(group);
        let freed: u64 = own.state.lock().directory.as_ref().map_or(0, |directory| {
            removed.iter().filter_map(|chunk| directory.chunks.get(chunk)).map(|chunk| chunk.bytes).sum()
        });

        // Without `Writer::reserve`, the underlying store writes each new row about three times. An incremental
        // checkpoint cannot reserve its rows, and must also remove each old one.
        let changed = news + removed.len();
        let mostly_changed = changed > 0 && changed * 2 >= chunks;

        // Only a new store gives space back for certain. That space is needed if the disk has too little left for any
        // growth, or if the store is larger than both the free space and twice its data.
        let live = self.bytes().saturating_sub(freed);
        let needs_space = self.rows.free_bytes().is_some_and(|free| {
            let stored = self.rows.disk_bytes();
            free < GROWTH_RESERVED_BYTES || stored > free.max(2 * live)
        });

        // The new store must fit beside the current one. Otherwise an incremental checkpoint is the only one that may
        // succeed.
        let is_worthwhile = mostly_changed || needs_space || self.rows.has_outgrown(live);
        is_worthwhile && self.check_room(own.bytes().saturating_sub(freed)).is_ok()
    }

    /// Returns the size of the chunks of all groups.
    fn bytes(&self) -> u64 {
        // The list is copied, so that its lock is not held while this waits for a group's lock.
        let groups: Vec<_> = self.groups.lock().values().cloned().collect();
        groups.iter().map(|group| group.bytes()).sum()
    }
}
