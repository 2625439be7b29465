//! Remembers which slots have large values, so that a request with remote reads runs beside them and copies only the
//! small ones.
//!
//! The sizes come from the replies to locks. Only speed depends on them.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_keyspace::steps::GATHERED_BYTES;
use tokio::time::Instant;

/// Smaller values cost less to copy than another attempt. The simulator has only small ones.
pub(super) const LARGE_BYTES: usize = if cfg!(madsim) { 160 } else { 64 << 10 };
/// A coordinator returns no values, so its own may have shrunk unseen. After this time, its size no longer outweighs a
/// new one.
const TRUSTED_FOR: Duration = Duration::from_secs(10);

/// A low estimate for the copy of large values of which a shard has reported only the stored size. That size counts the
/// overhead of each element and the gaps of a sparse string, so it must not outweigh the real size of another copy.
pub(super) fn least_copy_bytes(stored_bytes: u64) -> usize {
    const OVERHEAD_FACTOR: usize = 16;
    (stored_bytes.min(GATHERED_BYTES as u64) as usize / OVERHEAD_FACTOR).max(LARGE_BYTES)
}

/// The slots of one tenant whose locks have last returned large values.
#[derive(Default)]
pub(super) struct LargeSlots {
    by_slot: Mutex<BTreeMap<u16, Measured>>,
}

/// The size of all values that one lock has returned.
#[derive(Clone, Copy)]
struct Measured {
    bytes: usize,
    at: Instant,
}

impl LargeSlots {
    /// The largest size that is known for one of these slots; 0 if none has large values.
    pub(super) fn bytes(&self, slots: &[u16]) -> usize {
        let by_slot = self.by_slot.lock();
        slots.iter().filter_map(|slot| by_slot.get(slot)).map(|measured| measured.bytes).max().unwrap_or(0)
    }

    /// Whether a lock has recently found large values in one of these slots.
    pub(super) fn has_recent_size(&self, slots: &[u16]) -> bool {
        let by_slot = self.by_slot.lock();
        slots.iter().filter_map(|slot| by_slot.get(slot)).any(|measured| measured.at.elapsed() < TRUSTED_FOR)
    }

    /// Records what the lock of a participant has returned. Returns whether that shard would be a better coordinator
    /// than the one with `coordinator_slots`.
    pub(super) fn note(&self, slots: &[u16], bytes: usize, coordinator_slots: &[u16]) -> bool {
        if bytes < LARGE_BYTES {
            self.forget(slots);
            return false;
        }

        let mut by_slot = self.by_slot.lock();
        let now = Instant::now();
        by_slot.extend(slots.iter().map(|slot| (*slot, Measured { bytes, at: now })));

        // The coordinator stays if its own values are at least as large, and the participant's can be copied.
        let can_be_copied = bytes <= GATHERED_BYTES;
        let outweighs = |own: &Measured| own.bytes >= bytes && now < own.at + TRUSTED_FOR;
        if can_be_copied && coordinator_slots.iter().filter_map(|slot| by_slot.get(slot)).any(outweighs) {
            return false;
        }

        // Otherwise the next plan could choose the same coordinator again, for an outdated size.
        for slot in coordinator_slots {
            by_slot.remove(slot);
        }
        true
    }

    /// Treats the values of these slots as small from now on.
    pub(super) fn forget(&self, slots: &[u16]) {
        let mut by_slot = self.by_slot.lock();
        for slot in slots {
            by_slot.remove(slot);
        }
    }
}
