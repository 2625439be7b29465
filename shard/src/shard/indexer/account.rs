//! Reports the memory of a replica's indexes to its tenant and member, and pauses a rescan that would take too much.

use std::cell::RefCell;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_common::memory::local::{Charge, Purpose};
use quorate_common::memory::{IndexShortage, Limit, Need, Pressure, Reservation};
use quorate_common::metrics::Metrics;
use quorate_keyspace::View;
use quorate_search::{Compaction, Indexes, Memory};

/// A rescan checks the limits after about this many milliseconds of work.
const CHECK_EVERY_MS: usize = 2;
/// A step may always add this much. So ordinary writes start no rescan, even while memory is short.
const SMALL_STEP_BYTES: u64 = 1 << 20;
/// While the member has memory, a step may add this much. So a burst of writes starts no rescan under a small
/// `--index-memory`.
const LEAST_ROOM: u64 = 16 << 20;
/// The assumed growth of the indexes by one document of a large step.
const DOCUMENT_BYTES: u64 = 1 << 20;
/// The versions of indexes that slow queries keep may take this many times the tenant's `--index-memory`.
const COPIES_OF_LIMIT: u64 = 2;

/// The positions of words are kept while they fit this many times into the room of the indexes. They are restored only
/// with twice that room, so that they do not come and go.
const ROOM_FOR_POSITIONS: u64 = 2;
/// A step restores positions for about this long.
const RESTORE_MS: usize = 2;

/// Invariant: only the holder of the indexer's exclusive lock records memory.
pub(super) struct Account {
    metrics: Arc<Metrics>,
    /// The memory that counts towards no limit: of removed documents, and of the positions of words.
    uncounted: Charge,
    pause: Mutex<Option<IndexShortage>>,
}

impl Account {
    /// `metrics` are those of the replica.
    pub(super) fn new(metrics: Arc<Metrics>) -> Self {
        Self { uncounted: metrics.local.work_charge(Purpose::Indexing), metrics, pause: Mutex::default() }
    }

    /// Records the size of the indexes, and returns their memory.
    pub(super) fn note(&self, indexes: &Indexes) -> Memory {
        let documents = indexes.document_count();
        let memory = indexes.memory();

        // In this order, the first documents of a cache never seem to exceed the limit with nothing to evict.
        self.metrics.note_documents(documents.all, documents.with_ttl);
        self.metrics.note_indexes(memory.used);
        self.uncounted.set((memory.wasted + indexes.spare_bytes()) as usize);
        memory
    }

    fn has_room_for_positions(&self, indexes: &Indexes, times: u64) -> bool {
        let fits = indexes.bytes_for_positions().saturating_mul(times) <= self.metrics.index_room();
        fits && !self.metrics.is_index_memory_short()
    }

    /// Frees the positions of words if memory is short. Phrases only get slower without them.
    pub(super) fn limit_positions(&self, indexes: &mut Indexes) {
        if !self.has_room_for_positions(indexes, ROOM_FOR_POSITIONS) {
            indexes.give_up_positions();
        }
    }

    /// Waits until the member is so short of memory that [`Account::limit_positions`] frees them.
    pub(super) async fn until_pressure(&self) {
        self.metrics.memory_pressure().until(|| self.metrics.is_index_memory_short()).await;
    }

    /// Restores some of the positions that were given up, if memory is plentiful. The indexes must equal the view.
    pub(super) fn restore_positions(&self, indexes: &mut Indexes, view: &View) {
        if indexes.can_restore_positions() && self.has_room_for_positions(indexes, 2 * ROOM_FOR_POSITIONS) {
            indexes.restore_positions(view, RESTORE_MS);
        }
    }

    /// How soon the indexes free the memory of removed documents.
    pub(super) fn compaction(&self) -> Compaction {
        if self.metrics.is_index_memory_short() { Compaction::Eager } else { Compaction::Lazy }
    }

    /// Decides whether a step may continue, from the bytes by which it has grown the indexes. A step cannot pause, so
    /// it leaves the rest to a rescan.
    pub(super) fn limit_of_step(&self) -> impl Fn(u64) -> bool {
        let room = self.metrics.index_room().max(LEAST_ROOM);

        let reservation = RefCell::new(None);

        // The steps of other replicas use the same room meanwhile, so the member is asked each time.
        move |grown| {
            if grown < SMALL_STEP_BYTES {
                return true;
            }
            let is_within_limits = grown < room && self.metrics.has_member_room_for_indexes();
            is_within_limits && self.reserve_document(&mut reservation.borrow_mut()).is_ok()
        }
    }

    /// Replaces the reservation of the last document of a large step by one for the next.
    fn reserve_document(&self, reservation: &mut Option<Reservation>) -> Result<(), Limit> {
        *reservation = None;
        *reservation = Some(self.metrics.local.headroom().try_reserve(Need::Indexing, DOCUMENT_BYTES)?);
        Ok(())
    }

    /// Reserves the memory for the copy of an index that a query reads, if there is plenty.
    pub(super) fn reserve_copy(&self, bytes: u64) -> Option<Reservation> {
        let local = &self.metrics.local;
        let headroom = local.headroom();
        let fits_member = headroom.pressure() == Pressure::Low && bytes <= headroom.free_bytes() / 2;

        let limit = self.metrics.index_limit();
        let kept_bytes = local.work_bytes(Purpose::Indexing) + bytes;
        let fits_tenant = limit == 0 || kept_bytes <= limit.saturating_mul(COPIES_OF_LIMIT);

        let has_room = fits_member && fits_tenant && self.metrics.index_shortage().is_none();
        has_room.then(|| headroom.try_reserve(Need::Indexing, bytes).ok()).flatten()
    }

    /// Continues a rescan for about this long, or until it has to pause.
    ///
    /// Only a rescan that grows the indexes pauses. Another one may be about to remove documents, for example after a
    /// move.
    pub(super) fn rescan(&self, indexes: &mut Indexes, view: &View, duration_ms: usize) {
        for _ in 0..duration_ms.div_ceil(CHECK_EVERY_MS) {
            let before = indexes.memory().used;
            indexes.rescan(view, CHECK_EVERY_MS);
            if !indexes.needs_rescan() {
                return;
            }

            self.limit_positions(indexes);
            let memory = self.note(indexes);
            if let Some(shortage) = self.metrics.index_shortage().filter(|_| memory.used > before) {
                *self.pause.lock() = Some(shortage);
                return;
            }
        }
    }

    /// Why the rescan has paused, if it has.
    pub(super) fn pause(&self) -> Option<IndexShortage> {
        *self.pause.lock()
    }

    /// Ends a pause if the shortage is over.
    pub(super) fn review_pause(&self) {
        if self.pause().is_some() {
            *self.pause.lock() = self.metrics.index_shortage();
        }
    }

    /// Ends a pause, because the rescan has changed.
    pub(super) fn resume(&self) {
        *self.pause.lock() = None;
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.metrics.note_indexes(0);
        self.metrics.note_documents(0, 0);
    }
}
