//! What this member has for other sites besides changes: published messages, and the keys that its clients have read.
//!
//! Each peer has a *lane*, so that a slow one delays no other. A full lane drops what arrives.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_raft::Signal;

use crate::memory::local::{Charge, LocalAccount};

/// Maximum size of a lane. Nor may all lanes take more than one of this many parts of the local account.
const LANE_BYTES: usize = 32 << 20;
const ACCOUNT_PARTS: usize = 8;
/// Reads take at most this much of a lane, so that they displace no message.
const READ_BYTES: usize = 1 << 20;
/// A lane gives out this much at once, or one item.
const BATCH_BYTES: usize = 1 << 20;

/// Something for another site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// A published message.
    Message {
        /// Whether it is for a shard channel.
        sharded: bool,
        /// The channel.
        channel: Bytes,
        /// The payload.
        payload: Bytes,
    },
    /// Reads, in the format of [`quorate_keyspace::sites::reads`].
    Reads(Bytes),
}

impl Item {
    /// Approximate memory.
    fn bytes(&self) -> usize {
        match self {
            Self::Message { channel, payload, .. } => 128 + channel.len() + payload.len(),
            Self::Reads(reads) => reads.len(),
        }
    }
}

struct Queue {
    /// With their size.
    items: Mutex<(VecDeque<Item>, usize)>,
    /// Follows that size, under the lock.
    charge: Charge,
    arrived: Signal,
}

/// See the module's documentation.
pub struct Outbound {
    account: Arc<LocalAccount>,
    queues: Mutex<Vec<Arc<Queue>>>,
    lanes: AtomicUsize,
}

/// The items for one peer. They are collected until it is dropped.
pub struct Lane<'a> {
    outbound: &'a Outbound,
    queue: Arc<Queue>,
}

impl Outbound {
    pub(super) fn new(account: Arc<LocalAccount>) -> Self {
        Self { account, queues: Mutex::default(), lanes: AtomicUsize::new(0) }
    }

    /// Whether the tenant has other sites.
    #[inline]
    pub fn has_lanes(&self) -> bool {
        self.lanes() > 0
    }

    /// The number of lanes.
    pub fn lanes(&self) -> usize {
        self.lanes.load(Relaxed)
    }

    /// Opens a lane.
    pub fn lane(&self) -> Lane<'_> {
        let queue = Queue { items: Mutex::default(), charge: self.account.shared_charge(), arrived: Signal::default() };
        let queue = Arc::new(queue);
        self.queues.lock().push(queue.clone());
        self.lanes.fetch_add(1, Relaxed);
        Lane { outbound: self, queue }
    }

    /// Adds an item to all lanes. Returns the number of those that are too full.
    pub fn push(&self, item: &Item) -> usize {
        let (queues, mut full) = (self.queues.lock(), 0);
        let most = if matches!(item, Item::Reads(_)) { READ_BYTES } else { LANE_BYTES };
        for queue in queues.iter() {
            let mut items = queue.items.lock();
            if items.1 > most.min(queue.charge.share(ACCOUNT_PARTS * queues.len())) {
                full += 1;
                continue;
            }
            items.0.push_back(item.clone());
            items.1 += item.bytes();
            queue.charge.set(items.1);
            drop(items);
            queue.arrived.notify();
        }
        full
    }
}

impl Lane<'_> {
    /// Waits for items, and takes the oldest ones.
    pub async fn take(&self) -> Vec<Item> {
        let Queue { items, charge, arrived } = &*self.queue;
        let take = || {
            let (mut items, mut batch, mut bytes) = (items.lock(), Vec::new(), 0);
            while bytes < BATCH_BYTES
                && let Some(item) = items.0.pop_front()
            {
                bytes += item.bytes();
                batch.push(item);
            }
            items.1 -= bytes;
            debug_assert!(!items.0.is_empty() || items.1 == 0, "invariant: an empty lane counts no bytes");
            charge.set(items.1);
            Some(batch).filter(|batch| !batch.is_empty())
        };
        arrived.find(take).await
    }

    /// Drops all items. Returns the number of messages among them.
    pub fn clear(&self) -> usize {
        let mut items = self.queue.items.lock();
        self.queue.charge.set(0);
        std::mem::take(&mut *items).0.iter().filter(|item| matches!(item, Item::Message { .. })).count()
    }
}

impl Drop for Lane<'_> {
    fn drop(&mut self) {
        self.outbound.queues.lock().retain(|queue| !Arc::ptr_eq(queue, &self.queue));
        self.outbound.lanes.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_lane_drops_items_and_delays_no_other() {
        let outbound = Outbound::new(Arc::default());
        let (slow, quick) = (outbound.lane(), outbound.lane());
        let message = Item::Message { sharded: false, channel: "c".into(), payload: vec![0; LANE_BYTES].into() };
        for lost in [0, 1] {
            assert_eq!(outbound.push(&message), lost);
            assert!(quick.take().await == [message.clone()]);
        }

        drop((slow, quick));
        assert!(!outbound.has_lanes());
    }
}
