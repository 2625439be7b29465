//! Limits how many checkpoint stores are open at a time. Each takes tens of megabytes that no setting reduces, and
//! cannot wait once it is open.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::thread::panicking;

use super::Headroom;

/// The resident memory of an open store, with its gaps.
const STORE_BYTES: u64 = 64 << 20;
/// The stores of loading replicas may take this many shares of the headroom.
const LOADING_SHARES: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Stores {
    writing: AtomicU64,
    /// Held by the checkpoint that gets the next turn.
    queue: tokio::sync::Mutex<()>,
}

/// The right to write a checkpoint, until this is dropped.
#[derive(Debug)]
pub struct StoreTurn(Arc<Headroom>);

impl Headroom {
    /// Waits until no other checkpoint is written, or the member has plenty of memory for all. The others hurry
    /// meanwhile.
    pub async fn store_turn(self: &Arc<Self>) -> StoreTurn {
        let _waiting = self.count_as_waiter();
        let _first = self.stores.queue.lock().await;

        let has_room = |others: u64| others == 0 || self.free_bytes() / 2 >= (others + 1) * STORE_BYTES;
        self.changed.until(|| has_room(self.stores.writing.load(SeqCst))).await;
        self.stores.writing.fetch_add(1, SeqCst);
        StoreTurn(self.clone())
    }

    /// How many replicas may load their checkpoints at a time. The free memory cannot tell, because their data is still
    /// to come.
    pub fn parallel_loads(&self) -> usize {
        (self.share().saturating_mul(LOADING_SHARES) / STORE_BYTES as usize).max(1)
    }
}

impl Drop for StoreTurn {
    fn drop(&mut self) {
        let writing = self.0.stores.writing.fetch_sub(1, SeqCst);
        debug_assert!(writing > 0 || panicking(), "invariant: each turn of a store counts until it ends");
        self.0.changed.notify();
    }
}
