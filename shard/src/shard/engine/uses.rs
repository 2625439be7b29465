//! The reads that other members do not know of yet.

use parking_lot::Mutex;
use quorate_keyspace::KeyUse;
use quorate_raft::Signal;

/// Maximum number of waiting reads: 3 MB. Further ones are dropped, which only makes eviction less exact.
const MOST: usize = 1 << 18;

/// A queue of reads.
#[derive(Default)]
pub struct Uses {
    waiting: Mutex<Vec<KeyUse>>,
    arrived: Signal,
}

impl Uses {
    pub(super) fn add(&self, reads: Vec<KeyUse>) {
        if reads.is_empty() {
            return;
        }
        let mut waiting = self.waiting.lock();
        let (was_empty, room) = (waiting.is_empty(), MOST - waiting.len());
        waiting.extend(reads.into_iter().take(room));
        drop(waiting);
        if was_empty {
            self.arrived.notify();
        }
    }

    /// Waits for reads, and takes all.
    pub async fn take(&self) -> Vec<KeyUse> {
        self.arrived.find(|| Some(std::mem::take(&mut *self.waiting.lock())).filter(|reads| !reads.is_empty())).await
    }
}
