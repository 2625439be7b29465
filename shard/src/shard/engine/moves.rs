//! The engine's part in moves and locks: what it tells others about them, and the buckets that an entry adopts.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use quorate_keyspace::entry::adoptions_of;
use quorate_keyspace::{Parcel, View};
use quorate_raft::{BoxFuture, GroupId, Signal};

use super::{Engine, LOCK_TIMEOUT};

/// Gets the parcel of a move, by its number and its source, and [offers](Engine::offer) it.
pub(crate) type Supplier = Box<dyn Fn(u64, GroupId) -> BoxFuture<()> + Send + Sync>;

#[derive(Default)]
pub(super) struct Moves {
    /// [`Layout::moves`](quorate_keyspace::Layout::moves), from the replica or from a feed.
    known: AtomicU64,
    /// The replica has had its present buckets since this entry, or longer.
    changed_at: AtomicU64,
    /// The entry in which the replica last dropped the buckets that it had released.
    dropped_at: AtomicU64,
    unlocks: AtomicU64,
    unlocked: Signal,
    supplier: OnceLock<Supplier>,
}

impl Engine {
    /// The number of the last move in which the shard has released or adopted buckets, as far as this member knows.
    pub fn moves(&self) -> u64 {
        self.moves.known.load(SeqCst)
    }

    /// The index of an entry that includes the replica's last adoption.
    pub fn moved_at(&self) -> u64 {
        self.moves.changed_at.load(SeqCst)
    }

    /// Call this before readers see a state of the replica in which the buckets may have changed.
    pub(super) fn note_moved_at(&self, index: u64) {
        self.moves.changed_at.store(index, SeqCst);
    }

    /// The index of the entry in which the replica last dropped buckets, or 0. [`Engine::reconfigured`] signals a
    /// change.
    pub(crate) fn dropped_at(&self) -> u64 {
        self.moves.dropped_at.load(SeqCst)
    }

    pub(super) fn note_dropped_at(&self, index: u64) {
        self.moves.dropped_at.store(index, SeqCst);
        self.reconfigured.notify();
    }

    pub(in crate::shard) fn note_moves(&self, moves: u64) {
        if self.moves.known.fetch_max(moves, SeqCst) < moves {
            self.reconfigured.notify();
        }
    }

    pub(super) fn note_unlock(&self) {
        self.moves.unlocks.fetch_add(1, SeqCst);
        self.moves.unlocked.notify();
    }

    /// Changes when a lock of the replica may have ended.
    #[inline]
    pub(crate) fn unlocks(&self) -> u64 {
        self.moves.unlocks.load(SeqCst)
    }

    pub(crate) fn unlocked(&self) -> &Signal {
        &self.moves.unlocked
    }

    pub(crate) fn supply_parcels_with(&self, supplier: Supplier) {
        let _ = self.moves.supplier.set(supplier);
    }

    /// What has to happen before an entry can be applied.
    pub(super) fn parcel_for(&self, entry: &[u8]) -> Option<BoxFuture<()>> {
        let adoption = adoptions_of(entry).find(|adoption| self.keyspace.read().needs_parcel(adoption.number))?;
        if self.twin_hold.is_some() {
            // Nothing supplies a twin.
            return Some(Box::pin(std::future::pending()));
        }
        Some(self.moves.supplier.get()?(adoption.number, adoption.from))
    }

    /// The parcel that this replica has released in a move. The error is a view of it, if its keys have to be indexed
    /// again.
    pub(crate) fn take_parcel(&self, number: u64) -> Option<Result<Parcel, View>> {
        let view = self.with(|view| view.released(number)).filter(|_| !self.integrity.is_damaged())?;
        Some(
            self.keyspace.try_write_for(LOCK_TIMEOUT).and_then(|mut keyspace| keyspace.take_parcel(number)).ok_or(view),
        )
    }

    /// Provides the parcel for the next entry.
    pub fn offer(&self, parcel: Parcel) {
        let mut keyspace = self.keyspace.write();
        keyspace.offer(parcel);
        self.expect_stubs();
    }
}
