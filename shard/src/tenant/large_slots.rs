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

/// The size of the values that a lock of each slot has last returned, and when. It has at most one entry for each slot.
#[derive(Default)]
pub(super) struct LargeSlots(Mutex<BTreeMap<u16, (usize, Instant)>>);

impl LargeSlots {
    /// 0 unless the values of these slots are large.
    pub(super) fn bytes(&self, slots: &[u16]) -> usize {
        let sizes = self.0.lock();
        slots.iter().filter_map(|slot| Some(sizes.get(slot)?.0)).max().unwrap_or(0)
    }

    /// Whether a lock has recently found large values in one of these slots.
    pub(super) fn has_recent_size(&self, slots: &[u16]) -> bool {
        let sizes = self.0.lock();
        slots.iter().filter_map(|slot| sizes.get(slot)).any(|(_, at)| at.elapsed() < TRUSTED_FOR)
    }

    /// Records what the lock of a participant has returned. Returns whether that shard would be a better coordinator.
    pub(super) fn note(&self, slots: &[u16], bytes: usize, coordinator: &[u16]) -> bool {
        if bytes < LARGE_BYTES {
            self.forget(slots);
            return false;
        }

        let (mut sizes, now) = (self.0.lock(), Instant::now());
        sizes.extend(slots.iter().map(|slot| (*slot, (bytes, now))));
        let outweighs =
            |(own, at): &(usize, Instant)| *own >= bytes && bytes <= GATHERED_BYTES && now < *at + TRUSTED_FOR;
        let is_better = !coordinator.iter().filter_map(|slot| sizes.get(slot)).any(outweighs);
        coordinator.iter().filter(|_| is_better).for_each(|slot| _ = sizes.remove(slot));
        is_better
    }

    pub(super) fn forget(&self, slots: &[u16]) {
        let mut sizes = self.0.lock();
        slots.iter().for_each(|slot| _ = sizes.remove(slot));
    }
}
