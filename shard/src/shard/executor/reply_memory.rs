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
use parking_lot::Mutex;
use quorate_common::memory::local::{Charge, LocalAccount};
use quorate_common::memory::{Limit, Need, OwnLimit, Reservation, no_room_for_reply};
use quorate_common::resp::replace_errors;
use quorate_keyspace::error::CmdError;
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
    pub(super) fn begin(self: &Arc<Self>, account: &Arc<LocalAccount>) -> Arc<LongReply> {
        Arc::new(LongReply {
            memory: self.clone(),
            account: account.clone(),
            charge: account.shared_charge(),
            of_headroom: Mutex::default(),
            refused_by: Mutex::default(),
            bytes: AtomicUsize::new(0),
            counted: AtomicUsize::new(0),
        })
    }

    /// Counts replies from another member. Fails with the limit that they exceed.
    pub(super) fn hold(self: &Arc<Self>, account: &Arc<LocalAccount>, replies: Pieces) -> Result<Pieces, Limit> {
        let bytes = replies.iter().map(Bytes::len).sum();
        if bytes <= ANSWER_BYTES {
            return Ok(replies);
        }

        let reservation = self.begin(account);
        reservation.try_grow(bytes)?;
        reservation.hand_over();
        Ok(reservation.with_all(replies))
    }

    /// How often there was not enough memory for a reply.
    pub(super) fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }

    /// The tighter one of the limit of these replies, and of the tenant's account.
    fn own_limit(&self, account: &LocalAccount, used: usize) -> OwnLimit {
        let of_replies = self.limit.load(Relaxed).saturating_sub(used);
        let of_tenant = account.room().min(account.limit().map_or(usize::MAX, |limit| limit.saturating_sub(used)));

        if of_replies <= of_tenant {
            OwnLimit::new(Limit::Replies, of_replies as u64)
        } else {
            OwnLimit::new(Limit::Tenant, of_tenant as u64)
        }
    }
}

/// Memory is reserved in steps of this size.
const STEP: usize = 1 << 20;
/// Replies up to this size are not counted.
const FREE: usize = 64 << 10;

/// The memory of one reply, released when this is dropped.
#[derive(Debug)]
pub(super) struct LongReply {
    memory: Arc<ReplyMemory>,
    account: Arc<LocalAccount>,
    /// Until [`LongReply::hand_over`].
    charge: Charge,
    /// `None` while the reply is short.
    of_headroom: Mutex<Option<Reservation>>,
    /// The last limit that has kept the reply from growing.
    refused_by: Mutex<Option<Limit>>,
    /// Size of the reply, and the part of it that is reserved.
    bytes: AtomicUsize,
    counted: AtomicUsize,
}

impl LongReply {
    /// Reserves more. Returns false if that exceeds the limit. Only one thread at a time may build the reply.
    pub(super) fn grow(&self, bytes: usize) -> bool {
        self.try_grow(bytes).is_ok()
    }

    fn try_grow(&self, bytes: usize) -> Result<(), Limit> {
        let wanted = self.bytes.load(Relaxed).saturating_add(bytes);
        let counted = self.counted.load(Relaxed);
        if wanted > counted + FREE {
            let more = (wanted - FREE - counted).next_multiple_of(STEP);
            if let Err(limit) = self.take(more) {
                self.memory.refused.fetch_add(1, Relaxed);
                *self.refused_by.lock() = Some(limit);
                return Err(limit);
            }
            self.counted.store(counted + more, Relaxed);
            self.charge.set(counted + more);
        }
        self.bytes.store(wanted, Relaxed);
        Ok(())
    }

    /// Names the limit in the errors that the keyspace, which knows none, has written for a refused reply.
    pub(super) fn name_limit(&self, replies: Pieces) -> Pieces {
        let Some(limit) = *self.refused_by.lock() else { return replies };

        // Longer replies are not searched, because that would copy them. Only a transaction has them beside an error.
        if replies.iter().map(Bytes::len).sum::<usize>() > ANSWER_BYTES {
            return replies;
        }
        vec![replace_errors(&replies.concat(), &CmdError::NO_MEMORY_FOR_REPLY, &no_room_for_reply(limit)).into()]
    }

    /// Takes more of the shared limit, and of the member's headroom.
    fn take(&self, bytes: usize) -> Result<(), Limit> {
        // The bytes count at once, so that no other thread gets the same room.
        let used = self.memory.used.fetch_add(bytes, Relaxed);
        let own_limit = self.memory.own_limit(&self.account, used);

        let mut of_headroom = self.of_headroom.lock();
        let of_headroom = of_headroom.get_or_insert_with(|| self.account.headroom().reserve_nothing(Need::LongReply));
        let taken = of_headroom.grow(bytes as u64, Some(own_limit));
        if taken.is_err() {
            self.memory.used.fetch_sub(bytes, Relaxed);
        }
        taken
    }

    /// Ends the charge, because the session or the response to another member charges the complete reply.
    pub(super) fn hand_over(&self) {
        self.charge.set(0);
        if let Some(reservation) = self.of_headroom.lock().as_mut() {
            reservation.note_allocated();
        }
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

impl Drop for LongReply {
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
    _reservation: Arc<LongReply>,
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
        assert!(!begin().grow(50 * STEP), "a part is still reserved");
        drop(part);
        assert!(begin().grow(100 * STEP));
    }
}
