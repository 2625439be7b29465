//! Marks background work whose memory the allocator cannot tell from other memory.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::thread::panicking;

/// The sum of the bounds of all [`Hold`]s. Global, like the allocator.
static HELD: AtomicU64 = AtomicU64::new(0);
/// More than any member has, and small enough for a million holds.
const UNBOUNDED: u64 = 1 << 44;

/// Exists as long as background work holds data that may no longer be part of the state: a view, removed values that
/// wait to be freed, or a snapshot that is arriving. The allocator cannot tell these bytes from others, so all
/// unexplained growth is put down to them, up to their bound. A deletion thus makes room at once, as in Redis, which
/// does not count the memory of its child processes.
#[derive(Debug)]
pub struct Hold(u64);

impl Hold {
    /// The sum of the bounds of all holds.
    #[inline]
    pub(super) fn total_bound() -> u64 {
        HELD.load(SeqCst)
    }

    /// For work that a client can prolong. Without a bound, it would hide a leak.
    pub fn at_most(bytes: u64) -> Self {
        let bound = bytes.clamp(1, UNBOUNDED);
        HELD.fetch_add(bound, SeqCst);
        Self(bound)
    }
}

impl Default for Hold {
    fn default() -> Self {
        Self::at_most(UNBOUNDED)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let held = HELD.fetch_sub(self.0, SeqCst);
        debug_assert!(held >= self.0 || panicking(), "invariant: the sum of all holds includes each of them");
    }
}
