//! The reads that other members do not know of yet.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_keyspace::KeyUse;
use quorate_keyspace::flash::without_io;
use quorate_raft::Signal;

use super::Engine;

/// Maximum number of waiting reads: 3 MB. Further ones are dropped, which only makes eviction less exact.
const MOST: usize = 1 << 18;

/// Number of reads that are looked up under one acquisition of the lock.
pub(in crate::shard) const USES_AT_ONCE: usize = 256;

impl Engine {
    /// Records reads that were served elsewhere.
    pub(crate) async fn merge_uses(self: &Arc<Self>, reads: &[KeyUse]) {
        for reads in reads.chunks(USES_AT_ONCE) {
            let now_ms = self.now_ms();
            let merge = || self.with(|keyspace| reads.iter().for_each(|read| keyspace.merge_use(read, now_ms)));
            let ((), misses) = without_io(merge);
            self.warm(misses).await;
            tokio::task::yield_now().await;
        }
    }
}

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
