//! The memory of a read of several shards. Its parts wait for each other, and are then copied into one reply.
//!
//! Nothing shows their size beforehand. So each part reserves when it arrives. If it cannot, the read drops all its
//! parts, waits in the member's queue for the size that it has seen, and runs again. A session does the same for the
//! reads of one shard.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_common::memory::local::LocalAccount;
use quorate_common::memory::{Limit, Need, Reservation, no_room_for_reply};

use crate::shard::executor::{ANSWER_BYTES, ExecError, Refusal};

/// Parts of this size together take less than their connection, and need no reservation.
const UNRESERVED_BYTES: usize = 4 << 10;
/// The parts, and the joined reply.
const COPIES: usize = 2;

/// See the module's documentation.
pub(super) struct ReadRoom {
    account: Arc<LocalAccount>,
    /// The parts of a round arrive concurrently.
    arrived: Mutex<Arrived>,
}

#[derive(Default)]
struct Arrived {
    /// The size of the parts of this attempt, including those that were dropped.
    bytes: usize,
    reservation: Option<Reservation>,
    /// Whether a part has been dropped.
    is_short: bool,
}

impl ReadRoom {
    pub(super) fn new(account: &Arc<LocalAccount>) -> Self {
        Self { account: account.clone(), arrived: Mutex::default() }
    }

    /// Forgets the parts of the last attempt, but keeps their reservation for the next one.
    pub(super) fn begin_attempt(&self) {
        let mut arrived = self.arrived.lock();
        arrived.bytes = 0;
        arrived.is_short = false;
    }

    /// Reserves for a part that has arrived. After an error, the caller drops the part.
    pub(super) fn admit(&self, part_bytes: usize) -> Result<(), ExecError> {
        let mut arrived = self.arrived.lock();
        arrived.bytes += part_bytes;

        let is_long = arrived.bytes > ANSWER_BYTES;
        if is_long && arrived.bytes > self.account.room() {
            return Err(refusal(Limit::Tenant));
        }

        let headroom = self.account.headroom();
        if arrived.bytes <= UNRESERVED_BYTES || !is_long && headroom.has_plenty() {
            return Ok(());
        }

        let bytes = (COPIES * arrived.bytes) as u64;
        let reserved = headroom.try_cover(&mut arrived.reservation, Need::Reply, bytes);
        arrived.is_short |= reserved.is_err();
        reserved.map_err(refusal)
    }

    /// Whether the attempt has failed for memory that [`ReadRoom::wait`] may get.
    pub(super) fn is_short(&self) -> bool {
        self.arrived.lock().is_short
    }

    /// Waits for the memory of the parts that the last attempt has seen. The caller must have dropped them.
    pub(super) async fn wait(&mut self) -> Result<(), ExecError> {
        // This also ends the earlier reservation, which nobody may hold while waiting.
        let bytes = (COPIES * std::mem::take(self.arrived.get_mut()).bytes) as u64;

        let reservation = self.account.reserve_for_client(Need::Reply, bytes).await.map_err(refusal)?;
        self.arrived.get_mut().reservation = Some(reservation);
        Ok(())
    }

    /// Keeps the reservation of the joined reply until the client has taken it.
    pub(super) fn attach_to(self, reply: Bytes) -> Bytes {
        let Some(mut reservation) = self.arrived.into_inner().reservation else { return reply };

        reservation.shrink_to(reply.len() as u64);
        Bytes::from_owner(ReservedReply { reply, _reservation: reservation })
    }
}

fn refusal(limit: Limit) -> ExecError {
    ExecError::NotDone(Refusal::of(&no_room_for_reply(limit)))
}

struct ReservedReply {
    reply: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedReply {
    fn as_ref(&self) -> &[u8] {
        &self.reply
    }
}
