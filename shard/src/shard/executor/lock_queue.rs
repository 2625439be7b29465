//! The leader's queue of units that wait for locks.
//!
//! Without it, all that wait for a slot would race for it through the log whenever its lock ends: each attempt would
//! take a unit, and the leader's own clients would always win. So a unit is proposed once no lock delays it, and all
//! earlier units that conflict with it are applied.
//!
//! A lock of the whole shard waits only for others of its kind, and only at its coordinator, where it keeps no shard
//! waiting. Then the log promises it the shard (`keyspace/src/keyspace/shards/locking.rs`). If it had to wait, it
//! first leaves the shards free for as long as the last one has held them. Otherwise a series of them would starve all
//! other requests, including reads.
//!
//! Reads take no place. They run when the lock on their keys ends, before the next one has passed the log.
//!
//! Transactions that lock in ascending order cannot deadlock: a unit waits only for earlier ones of its shard, and for
//! transactions that have already passed that shard. One that locks slots in parallel waits only briefly. Whole shards
//! are locked in parallel too, and any transaction with locks elsewhere soon gives way to them. It also gives way to a
//! coordinator's lock that is marked as parallel: that one *insists* on shards that come earlier. Only fairness depends
//! on the queue, so it is lost with the leadership.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_keyspace::entry::is_step;
use quorate_keyspace::{SlotClaim, View};
use quorate_raft::{GroupId, Signal};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Executor;

/// A transaction that has locks in other shards waits for this time. Then it gives them up, before their leaders abort
/// it (`tenant/cross_shard/recovery.rs`).
const LONGEST_WAIT: Duration = Duration::from_millis(500);
/// Replaces [`LONGEST_WAIT`] for a transaction whose wait may be part of a deadlock.
pub(super) const BRIEF_WAIT: Duration = Duration::from_millis(20);
/// Further units race through the log, and further reads poll. Each waiter may hold one of a member's calls, and the
/// steps that end locks need some too.
const MOST_WAITERS: usize = 256;

/// A lock has left the queue without being proposed.
pub(super) struct GaveWay;

struct Waiter {
    claim: SlotClaim,
    is_gone: AtomicBool,
    has_left: Signal,
}

pub(super) struct LockQueue {
    /// The units that wait or are in the log, in the order of their arrival.
    waiters: Mutex<BTreeMap<u64, Arc<Waiter>>>,
    /// When the last lock of the whole shard was proposed, or when the next one may be.
    whole_at: Mutex<Option<Instant>>,
    /// The locks that insist and may still be held, each with the time of its turn.
    insisting: Mutex<Vec<(Arc<Waiter>, Instant)>>,
    readers: Semaphore,
}

impl Default for LockQueue {
    fn default() -> Self {
        Self {
            waiters: Mutex::default(),
            whole_at: Mutex::default(),
            insisting: Mutex::default(),
            readers: Semaphore::new(MOST_WAITERS),
        }
    }
}

/// A place in the queue. Drop it when the unit is applied.
pub(super) struct Place<'a> {
    queue: &'a LockQueue,
    number: u64,
    waiter: Arc<Waiter>,
}

impl LockQueue {
    /// Counts a read that waits for locks. Returns `None` if too many wait already.
    pub(super) fn try_add_reader(&self) -> Option<SemaphorePermit<'_>> {
        self.readers.try_acquire().ok()
    }

    fn enter(&self, claim: SlotClaim) -> Option<Place<'_>> {
        let mut waiters = self.waiters.lock();
        if waiters.len() >= MOST_WAITERS {
            return None;
        }

        let number = waiters.last_key_value().map_or(0, |(last, _)| last + 1);
        let waiter = Arc::new(Waiter { claim, is_gone: AtomicBool::new(false), has_left: Signal::default() });
        waiters.insert(number, waiter.clone());
        Some(Place { queue: self, number, waiter })
    }

    /// Waits until the next lock of the whole shard may be proposed. `has_waited`: the last one has only just ended.
    async fn leave_shard_free(&self, has_waited: bool, longest: Duration) {
        let now = Instant::now();
        let last = self.whole_at.lock().unwrap_or(now);
        let next = last.max(if has_waited { now + now.duration_since(last).min(longest) } else { now });
        *self.whole_at.lock() = Some(next);
        if next > now {
            sleep_until(next).await;
        }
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
        let waiters = self.queue.waiters.lock();
        let mut earlier = waiters.range(..self.number).map(|(_, other)| other);
        earlier.rfind(|other| other.claim.conflicts_with(&self.waiter.claim)).cloned()
    }

    /// Records that its turn has come in this shard, so the locks that conflict with it have ended.
    fn note_turn(&self, shard: GroupId) {
        let claim = &self.waiter.claim;
        let mut insisting = self.queue.insisting.lock();
        insisting.retain(|(other, at)| !other.claim.conflicts_with(claim) && at.elapsed() < 2 * LONGEST_WAIT);
        if claim.is_parallel() && claim.coordinator() == Some(shard) {
            insisting.push((self.waiter.clone(), Instant::now()));
        }
    }

    async fn until_first(&self) {
        while let Some(other) = self.predecessor() {
            other.until_gone().await;
        }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let removed = self.queue.waiters.lock().remove(&self.number);
        debug_assert!(
            removed.is_some_and(|waiter| Arc::ptr_eq(&waiter, &self.waiter)) || std::thread::panicking(),
            "invariant: no two places in a lock queue have the same number"
        );
        self.waiter.is_gone.store(true, SeqCst);
        self.waiter.has_left.notify();
    }
}

impl Executor {
    /// How long a transaction waits in the queue if it has locks in other shards.
    pub(super) fn longest_wait(&self) -> Duration {
        LONGEST_WAIT.min(self.write_timeout() / 2)
    }

    /// Whether a unit may have to wait for its turn, or others for it.
    #[inline]
    pub(super) fn may_queue(&self, unit: &[u8]) -> bool {
        self.engine.moves() > 0
            && (is_step(unit) || !self.lock_queue.waiters.lock().is_empty() || self.engine.with(View::has_locks))
    }

    /// Waits a while for the locks on the keys of another member's reads. That member learns of their end too late.
    pub(super) async fn until_readable(&self, unit: &[u8]) {
        if self.may_queue(unit)
            && let Some(claim) = SlotClaim::under(&self.engine.colocation(), unit)
            && let Some(_place) = self.lock_queue.try_add_reader()
        {
            let is_free = || !self.engine.with(|view| view.delays(&claim));
            let _ = timeout(self.longest_wait(), self.engine.unlocked().until(is_free)).await;
        }
    }

    /// Waits until a unit should be proposed.
    ///
    /// # Errors
    /// If a lock gives way, or one of the whole shard has waited in vain. In the log, that could take the time that is
    /// left to others.
    pub(super) async fn turn_of(&self, unit: &[u8]) -> Result<Option<Place<'_>>, GaveWay> {
        let has_locks = |claim: &SlotClaim| claim.coordinator().is_some_and(|first| first != self.group.id());
        let waits_here = |claim: &SlotClaim| {
            !claim.is_whole() || !has_locks(claim) && !self.engine.with(|view| view.is_promised(claim))
        };
        let Some(place) = SlotClaim::under(&self.engine.colocation(), unit)
            .filter(waits_here)
            .and_then(|claim| self.lock_queue.enter(claim))
        else {
            return Ok(None);
        };
        let claim = &place.waiter.claim;
        let is_whole = claim.is_whole();
        let is_free = || !self.engine.with(|view| view.delays(claim));
        if !is_whole && place.predecessor().is_none() && is_free() {
            place.note_turn(self.group.id());
            // A later lock enters the log after this unit in any case.
            return Ok(claim.coordinator().map(|_| place));
        }
        let turn = async {
            place.until_first().await;
            let has_waited = !is_free();
            self.engine.unlocked().until(is_free).await;
            place.note_turn(self.group.id());
            if is_whole {
                self.lock_queue.leave_shard_free(has_waited, self.longest_wait() / 2).await;
            }
        };
        // A unit that is proposed out of turn loses its place, so it waits while its member does. The rest is for the
        // log.
        let longest = if has_locks(claim) { self.longest_wait() } else { self.write_timeout() * 3 / 4 };
        tokio::select! {
            biased;
            () = self.group.leadership().until(|| !self.group.is_leader()) => {}
            turn = timeout(longest, turn) => if turn.is_err() && is_whole {
                return Err(GaveWay);
            },
            () = self.until_deadlock_is_possible(claim), if has_locks(claim) => return Err(GaveWay),
        }
        Ok(Some(place))
    }

    /// Returns when a transaction that waits here should give up its locks in other shards.
    async fn until_deadlock_is_possible(&self, claim: &SlotClaim) {
        let must_yield = || self.lock_queue.insisting.lock().iter().any(|(other, _)| other.claim.conflicts_with(claim));
        let is_possible = || claim.is_parallel() || must_yield() || self.engine.with(View::has_whole_lock);
        loop {
            self.engine.progress().until(is_possible).await;
            sleep(BRIEF_WAIT).await;
            if is_possible() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use quorate_keyspace::entry::{UnitHead, UnitKind, encode_call_unit, encode_ping_unit, encode_unit};
    use quorate_keyspace::steps::Step;
    use quorate_keyspace::{CallId, Proto, ShardLock, slot_of};

    use super::*;

    fn lock(keys: &[&str]) -> SlotClaim {
        let mut slots: Vec<u16> = keys.iter().map(|key| slot_of(key.as_bytes())).collect();
        slots.sort_unstable();
        let lock = ShardLock { coordinator: 2, slots: Some(slots), part: &encode_ping_unit(), ..ShardLock::default() };
        SlotClaim::of(&Step::TakeLock(1, lock, Vec::new()).encode()).unwrap()
    }

    fn set(key: &str) -> SlotClaim {
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        SlotClaim::of(&encode_unit(head, [(0, &["SET", key, "1"][..])].into_iter())).unwrap()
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
        assert!(queue.waiters.lock().is_empty());
    }

    #[test]
    fn the_queue_is_bounded_and_takes_no_blocking_call() {
        let queue = LockQueue::default();
        let places: Vec<_> = (0..1000).filter_map(|_| queue.enter(set("a"))).collect();
        assert_eq!(places.len(), MOST_WAITERS);
        let id = CallId { owner: 1, epoch: 1, number: 1 };
        assert_eq!(SlotClaim::of(&encode_call_unit(id, Proto::Resp2, 0, &["BLPOP", "a", "0"])), None);
    }
}
