//! A queue of events and messages of applied entries. One task delivers them in log order.
//!
//! The consensus thread only queues them: a message to thousands of subscribers would hold up its heartbeats.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use parking_lot::Mutex;
use quorate_keyspace::Effect;
use quorate_raft::{MemberId, Signal};
use tokio::sync::Notify;

use crate::memory::local::Charge;

/// Maximum memory of the effects that wait. Above it, the effects of further entries are lost: entries cannot wait.
const WAITING_BYTES: usize = 64 << 20;
/// Nor may they take more than one of this many parts of the local account.
const ACCOUNT_PARTS: usize = 4;
/// Approximate memory of an effect in addition to its bytes.
const EFFECT_BYTES: usize = 128;

/// The effects of an entry.
struct Batch {
    effects: Vec<Effect>,
    /// The member that has logged it.
    leader: Option<MemberId>,
    bytes: usize,
    /// The keyspace's revision after the entry, and after later entries without effects.
    revision: u64,
}

#[derive(Default)]
struct Queue {
    /// The first one stays here until it is delivered.
    batches: VecDeque<Batch>,
    bytes: usize,
}

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Deliveries {
    queue: Mutex<Queue>,
    charge: Charge,
    wake: Notify,
    /// The revision whose effects are delivered.
    delivered: AtomicU64,
    pub(super) advanced: Signal,
}

pub(super) fn bytes(effect: &Effect) -> usize {
    let content = match effect {
        Effect::Event { key, .. } => key.len(),
        Effect::Message { channel, payload, .. } => channel.len() + payload.len(),
        _ => 0,
    };
    content + EFFECT_BYTES
}

impl Deliveries {
    pub(super) fn new(charge: Charge) -> Self {
        Self { charge, ..Self::default() }
    }

    /// Adds the effects of an entry, and the keyspace's revision after it. Returns how many effects are lost because
    /// too many wait.
    pub(super) fn push(&self, mut effects: Vec<Effect>, revision: u64, leader: Option<MemberId>) -> usize {
        let bytes = effects.iter().map(bytes).sum();
        let mut queue = self.queue.lock();
        let mut lost = 0;
        if queue.bytes > WAITING_BYTES.min(self.charge.share(ACCOUNT_PARTS)) {
            lost = effects.len();
            effects.clear();
        }
        match queue.batches.back_mut() {
            Some(last) if effects.is_empty() => last.revision = last.revision.max(revision),
            None if effects.is_empty() => {
                self.delivered.fetch_max(revision, SeqCst);
                self.advanced.notify();
            }
            _ => {
                queue.bytes += bytes;
                self.charge.set(queue.bytes);
                queue.batches.push_back(Batch { effects, leader, bytes, revision });
                drop(queue);
                self.wake.notify_one();
            }
        }
        lost
    }

    /// Takes the effects of the next entry, with its leader. Call [`Deliveries::done`] once they are delivered.
    pub(super) fn take(&self) -> Option<(Vec<Effect>, Option<MemberId>)> {
        self.queue.lock().batches.front_mut().map(|batch| (std::mem::take(&mut batch.effects), batch.leader))
    }

    /// The effects that [`Deliveries::take`] has returned are delivered.
    pub(super) fn done(&self) {
        let mut queue = self.queue.lock();
        if let Some(batch) = queue.batches.pop_front() {
            queue.bytes -= batch.bytes;
            debug_assert!(!queue.batches.is_empty() || queue.bytes == 0, "invariant: delivered effects count no bytes");
            self.charge.set(queue.bytes);
            self.delivered.fetch_max(batch.revision, SeqCst);
            self.advanced.notify();
        }
    }

    /// Returns when there may be effects to take.
    pub(super) async fn wait(&self) {
        self.wake.notified().await;
    }

    /// The revision whose effects are delivered.
    pub(super) fn delivered(&self) -> u64 {
        self.delivered.load(SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_is_delivered_with_all_before_it_and_lost_effects_are_counted() {
        let (deliveries, message) = (Deliveries::default(), |bytes: usize| {
            vec![Effect::Message { sharded: false, channel: "c".into(), payload: vec![0; bytes].into() }]
        });
        assert_eq!((deliveries.push(Vec::new(), 1, None), deliveries.delivered()), (0, 1));
        assert_eq!(deliveries.push(message(WAITING_BYTES), 2, None), 0);
        assert_eq!(deliveries.push(message(1), 3, None), 1);
        assert_eq!(deliveries.take().map(|(effects, _)| effects.len()), Some(1));
        assert_eq!((deliveries.push(Vec::new(), 4, None), deliveries.delivered()), (0, 1));
        deliveries.done();
        assert_eq!(deliveries.delivered(), 4);
        assert!(deliveries.take().is_none());
        assert_eq!(deliveries.push(message(1), 5, None), 0);
    }
}
