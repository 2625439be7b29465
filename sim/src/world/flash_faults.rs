//! The faults that a scenario can give a machine's flash disk.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// The faults, and the server's use of the disk.
#[derive(Default)]
pub struct FlashFaults {
    /// Writes fail.
    pub is_full: AtomicBool,
    /// The duration of each read.
    pub read_ms: AtomicU64,
    /// The number of reads by the server.
    pub reads: AtomicU64,
    pub(super) is_inspected: AtomicBool,
}

impl FlashFaults {
    /// Lets an oracle read the keys without meeting a fault.
    pub fn without_faults<T>(&self, look: impl FnOnce() -> T) -> T {
        self.is_inspected.store(true, Relaxed);
        let found = look();
        self.is_inspected.store(false, Relaxed);
        found
    }
}
