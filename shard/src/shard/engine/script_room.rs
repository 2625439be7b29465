//! Decides whether a script that runs as a long read may grow.
//!
//! An interpreter maps its memory itself, so the allocator's count does not show it. Only a sample of the resident
//! memory does, and a script can take hundreds of megabytes between two regular samples. So each step of a script takes
//! a new sample. The latest step of each script may not be resident yet, and counts as unallocated.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_common::memory::{Headroom, Limit, Need, OwnLimit, Reservation};

/// One of this many parts of a script's size must fit in addition, before the memory is exhausted. A table that doubles
/// within a native function cannot be refused.
const MARGIN_PARTS: u64 = 2;
/// Once all scripts together hold one of this many parts of a share, they grow in turns. Otherwise many could each take
/// a part of the free memory, and all would fail.
const TURN_PARTS: u64 = 2;

/// The memory of the scripts of one long read, which run one after another.
pub(super) struct ScriptRoom {
    headroom: Arc<Headroom>,
    reservation: Mutex<Reservation>,
}

impl ScriptRoom {
    pub(super) fn new(headroom: Arc<Headroom>) -> Self {
        let reservation = Mutex::new(headroom.reserve_nothing(Need::Script));
        Self { headroom, reservation }
    }

    /// Whether the running script may hold this many bytes. `resident_bytes` takes a sample.
    pub(super) fn resize(&self, bytes: u64, resident_bytes: impl FnOnce() -> u64) -> bool {
        let mut reservation = self.reservation.lock();
        let step = bytes.saturating_sub(reservation.bytes());
        if step == 0 {
            reservation.shrink_to(bytes);
            return true;
        }

        if self.headroom.reserved_bytes(Need::Script) + step > self.headroom.share() as u64 / TURN_PARTS {
            quorate_keyspace::await_script_turn();
        }

        self.headroom.note_resident(resident_bytes());
        let room_with_margin = self.headroom.last_bytes().saturating_sub(bytes / MARGIN_PARTS);
        reservation.grow(step, Some(OwnLimit::new(Limit::Member, room_with_margin))).is_ok()
    }
}
