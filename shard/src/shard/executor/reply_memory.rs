//! Memory for long replies. All long replies that are being built, or that wait for a client or another member, share
//! one limit. A tenant with a limit of local memory shares it with no other tenant, and its replies must also fit into
//! its account.
//!
//! A read gets an error if it would exceed that limit, or the member's headroom.
//! Short replies are not counted, because a connection holds few of them.
//!
//! Replies to writes are never rejected here, because the write has already taken effect. The *budget* that the leader
//! writes into each entry bounds them instead, while the entry is applied (`keyspace/src/base/entry_budget.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::thread::panicking;

use bytes::Bytes;
use quorate_common::metrics::local::{Charge, LocalAccount};
use quorate_keyspace::reply::Grant;
use quorate_raft::Pieces;

use super::ANSWER_BYTES;

/// The memory of the long replies of one or several tenants.
#[derive(Debug)]
pub(super) struct ReplyMemory {
    limit: AtomicUsize,
    used: AtomicUsize,
    /// How often there was not enough.
    refused: AtomicU64,
}

impl ReplyMemory {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit: AtomicUsize::new(limit), used: AtomicUsize::new(0), refused: AtomicU64::new(0) })
    }

    pub(super) fn set_limit(&self, limit: usize) {
        self.limit.store(limit, Relaxed);
    }

    /// Starts the account of one reply.
    pub(super) fn begin(self: &Arc<Self>, account: &Arc<LocalAccount>) -> Arc<Reservation> {
        Arc::new(Reservation {
            memory: self.clone(),
            account: account.clone(),
            charge: account.shared_charge(),
            bytes: AtomicUsize::new(0),
            counted: AtomicUsize::new(0),
        })
    }

    /// Counts replies from another member. `None` if they exceed the limit.
    pub(super) fn hold(self: &Arc<Self>, account: &Arc<LocalAccount>, replies: Pieces) -> Option<Pieces> {
        let bytes = replies.iter().map(Bytes::len).sum();
        if bytes <= ANSWER_BYTES {
            return Some(replies);
        }
        let reservation = self.begin(account);
        let fits = reservation.count(bytes, Allocation::Done);
        reservation.hand_over();
        fits.then(|| reservation.with_all(replies))
    }

    /// How often there was not enough memory for a reply.
    pub(super) fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }

    fn take(&self, bytes: usize, allocation: Allocation, account: &LocalAccount) -> bool {
        // Bytes that are allocated already need only that some headroom is left.
        let has_headroom = account.has_headroom_for(if allocation == Allocation::Pending { bytes } else { 1 });
        let own_limit = self.limit.load(Relaxed).min(account.limit().unwrap_or(usize::MAX));
        // Replies may take a part of the reserve. Otherwise gaps between keys could make every long read fail.
        let limit = if has_headroom { own_limit } else { own_limit.min(account.headroom().share()) };

        let room = account.room();
        let more = |used: usize| used.checked_add(bytes).filter(|used| *used <= limit && bytes <= room);
        let has_taken = self.used.fetch_update(Relaxed, Relaxed, more).is_ok();
        self.refused.fetch_add(u64::from(!has_taken), Relaxed);
        has_taken
    }
}

/// Whether the memory of a reply exists when it is counted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Allocation {
    Pending,
    Done,
}

/// Memory is reserved in steps of this size.
const STEP: usize = 1 << 20;
/// Replies up to this size are not counted.
const FREE: usize = 64 << 10;

/// The memory of one reply, released when this is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    memory: Arc<ReplyMemory>,
    account: Arc<LocalAccount>,
    /// Until [`Reservation::hand_over`].
    charge: Charge,
    /// Size of the reply, and the part of it that is reserved.
    bytes: AtomicUsize,
    counted: AtomicUsize,
}

impl Reservation {
    /// Reserves more. Returns false if that exceeds the limit. Only one thread at a time may build the reply.
    pub(super) fn grow(&self, bytes: usize) -> bool {
        self.count(bytes, Allocation::Pending)
    }

    fn count(&self, bytes: usize, allocation: Allocation) -> bool {
        let wanted = self.bytes.load(Relaxed).saturating_add(bytes);
        let counted = self.counted.load(Relaxed);
        if wanted > counted + FREE {
            let more = (wanted - FREE - counted).next_multiple_of(STEP);
            if !self.memory.take(more, allocation, &self.account) {
                return false;
            }
            self.counted.store(counted + more, Relaxed);
            self.charge.set(counted + more);
        }
        self.bytes.store(wanted, Relaxed);
        true
    }

    /// Ends the charge, because the session or the response to another member charges the complete reply.
    pub(super) fn hand_over(&self) {
        self.charge.set(0);
    }

    /// A grant for a growing buffer.
    pub(super) fn grant(self: &Arc<Self>) -> Grant {
        let reservation = self.clone();
        Grant::new(move |bytes| reservation.grow(bytes))
    }

    /// Keeps the reservation until all pieces are dropped.
    pub(super) fn with_all(self: Arc<Self>, pieces: Pieces) -> Pieces {
        if self.counted.load(Relaxed) == 0 {
            return pieces;
        }
        let owned = |bytes| Bytes::from_owner(ReservedBytes { bytes, _reservation: self.clone() });
        pieces.into_iter().map(owned).collect()
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let used = self.memory.used.fetch_sub(*self.counted.get_mut(), Relaxed);
        debug_assert!(
            used >= *self.counted.get_mut() || panicking(),
            "invariant: a reply returns only the memory that it has reserved"
        );
    }
}

struct ReservedBytes {
    bytes: Bytes,
    _reservation: Arc<Reservation>,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_memory_is_returned_with_the_last_byte() {
        let (memory, account) = (ReplyMemory::new(100 * STEP), Arc::default());
        let begin = || memory.begin(&account);
        let (one, other) = (begin(), begin());
        assert!(one.grow(60 * STEP) && !other.grow(50 * STEP) && other.grow(40 * STEP) && !one.grow(STEP));
        assert!(begin().grow(FREE), "short answers are always possible");
        drop(other);
        let pieces = one.with_all(vec![Bytes::from_static(b"re"), Bytes::from_static(b"ply")]);
        let part = pieces[1].slice(1..);
        drop(pieces);
        assert!(!begin().grow(50 * STEP), "a part is still reservation");
        drop(part);
        assert!(begin().grow(100 * STEP));
    }
}
