//! The leader's queue of units that wait for locks.
//!
//! Without it, all that wait for a slot would race for it through the log whenever its lock ends: each attempt would take a unit,
//! and the leader's own clients would always win. So a unit is proposed once no lock delays it, and all earlier units that
//! conflict with it are applied.
//!
//! A lock of the whole shard takes no place, because it keeps the shards before this one waiting. The log promises it the shard
//! as soon as it arrives (`keyspace/src/keyspace/transactions.rs`).
//!
//! Nothing deadlocks, because a unit waits only for earlier ones of its shard, and for transactions that have already passed that
//! shard. Only fairness depends on the queue, so it is lost with the leadership.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_keyspace::entry::is_step;
use quorate_keyspace::{Claim, View};
use quorate_raft::Signal;
use tokio::time::timeout;

use super::Executor;

/// After this time a unit is proposed anyway, so that its member gets a reply. A transaction then gives up the locks that it has,
/// before their leaders abort it (`across/recovery.rs`).
const LONGEST_WAIT: Duration = Duration::from_millis(500);
/// Further units race through the log. Each waiter may hold one of a member's calls, and the steps that end locks need some too.
const MOST_WAITERS: usize = 256;

struct Waiter {
    claim: Claim,
    is_gone: AtomicBool,
    has_left: Signal,
}

/// The units that wait or are in the log, in the order of their arrival.
#[derive(Default)]
pub(super) struct LockQueue(Mutex<BTreeMap<u64, Arc<Waiter>>>);

/// A place in the queue. Drop it when the unit is applied.
pub(super) struct Place<'a> {
    queue: &'a LockQueue,
    number: u64,
    waiter: Arc<Waiter>,
}

impl LockQueue {
    fn enter(&self, claim: Claim) -> Option<Place<'_>> {
        let (mut waiters, waiter) =
            (self.0.lock(), Arc::new(Waiter { claim, is_gone: AtomicBool::new(false), has_left: Signal::default() }));
        let number = waiters.last_key_value().map_or(0, |(last, _)| last + 1);
        (waiters.len() < MOST_WAITERS).then(|| {
            waiters.insert(number, waiter.clone());
            Place { queue: self, number, waiter }
        })
    }

    fn oldest(&self) -> Option<Arc<Waiter>> {
        self.0.lock().values().next().cloned()
    }
}

impl Waiter {
    async fn until_gone(&self) {
        self.has_left.until(|| self.is_gone.load(SeqCst)).await;
    }
}

impl Place<'_> {
    /// The nearest earlier unit that conflicts with this one. Waiting for that alone, a unit is woken about once.
    fn predecessor(&self) -> Option<Arc<Waiter>> {
        let waiters = self.queue.0.lock();
        let mut earlier = waiters.range(..self.number).map(|(_, other)| other);
        earlier.rfind(|other| other.claim.conflicts_with(&self.waiter.claim)).cloned()
    }

    async fn until_first(&self) {
        while let Some(other) = self.predecessor() {
            other.until_gone().await;
        }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.queue.0.lock().remove(&self.number);
        self.waiter.is_gone.store(true, SeqCst);
        self.waiter.has_left.notify();
    }
}

impl Executor {
    /// How long a unit waits in the queue. The rest of `write-timeout` is for the log.
    pub(super) fn longest_wait(&self) -> Duration {
        LONGEST_WAIT.min(self.write_timeout() / 2)
    }

    /// Whether a unit may have to wait for its turn, or others for it.
    #[inline]
    pub(super) fn may_queue(&self, unit: &[u8]) -> bool {
        self.engine.moves() > 0
            && (is_step(unit) || !self.lock_queue.0.lock().is_empty() || self.engine.with(View::has_locks))
    }

    /// Waits until a unit should be proposed.
    pub(super) async fn turn_of(&self, unit: &[u8]) -> Option<Place<'_>> {
        let (claim, is_delayed) = (Claim::of(unit)?, |claim: &Claim| self.engine.with(|view| view.delays(claim)));
        if claim.is_whole() {
            // Those that the last such lock has delayed go first. Otherwise a series of them would starve all others.
            let oldest = self.lock_queue.oldest().filter(|oldest| !is_delayed(&oldest.claim))?;
            let _ = timeout(self.longest_wait(), oldest.until_gone()).await;
            return None;
        }
        let place = self.lock_queue.enter(claim)?;
        let is_free = || !is_delayed(&place.waiter.claim);
        if place.predecessor().is_none() && is_free() {
            // A later lock enters the log after this unit in any case.
            return Some(place).filter(|place| place.waiter.claim.is_lock());
        }
        let turn = async {
            tokio::select! {
                biased;
                () = self.group.leadership().until(|| !self.group.is_leader()) => {}
                () = async { place.until_first().await; self.engine.unlocked().until(is_free).await } => {}
            }
        };
        let _ = timeout(self.longest_wait(), turn).await;
        Some(place)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use quorate_keyspace::entry::{UnitHead, UnitKind, encode_call_unit, encode_ping_unit, encode_unit};
    use quorate_keyspace::steps::Step;
    use quorate_keyspace::{CallId, Lock, Proto, slot_of};

    use super::*;

    fn lock(keys: &[&str]) -> Claim {
        let mut slots: Vec<u16> = keys.iter().map(|key| slot_of(key.as_bytes())).collect();
        slots.sort_unstable();
        let lock = Lock { coordinator: 2, slots: Some(slots), gathers: false, part: &encode_ping_unit() };
        Claim::of(&Step::Lock(1, lock, Vec::new()).encode()).unwrap()
    }

    fn set(key: &str) -> Claim {
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        Claim::of(&encode_unit(head, [(0, &["SET", key, "1"][..])].into_iter())).unwrap()
    }

    #[test]
    fn units_go_in_the_order_of_their_arrival_unless_they_do_not_conflict() {
        let queue = LockQueue::default();
        let claims = [lock(&["a"]), set("a"), set("a"), set("b"), lock(&["a", "c"]), set("c"), lock(&["d"])];
        let mut places: Vec<_> = claims.into_iter().map(|claim| queue.enter(claim).unwrap()).collect();
        for expected in [&[0, 3, 6][..], &[1, 2], &[4], &[5]] {
            let first = places.extract_if(.., |place| place.until_first().now_or_never().is_some()).collect::<Vec<_>>();
            assert_eq!(first.iter().map(|place| place.number).collect::<Vec<_>>(), expected);
        }
        assert!(queue.0.lock().is_empty());
    }

    #[test]
    fn the_queue_is_bounded_and_takes_no_blocking_call() {
        let queue = LockQueue::default();
        let places: Vec<_> = (0..1000).filter_map(|_| queue.enter(set("a"))).collect();
        assert_eq!(places.len(), MOST_WAITERS);
        let id = CallId { owner: 1, epoch: 1, number: 1 };
        assert_eq!(Claim::of(&encode_call_unit(id, Proto::Resp2, 0, &["BLPOP", "a", "0"])), None);
    }
}
