//! Holds the units that wait for an entry, and decides when the next entry is *due*.
//!
//! Callers add units from their own threads. The proposer's task, the *worker*, waits in [`Backlog::due`] and then
//! takes them. An entry is *in flight* from then until its callers are answered.
//!
//! Each entry costs every member a write, a sync and two messages, whatever its size. So three rules let small entries
//! grow:
//!
//! * *Gathering*: the entry waits while the callers' runtime keeps adding units, for about a millisecond at most
//!   (`gather.rs`). A single client does not wait for this.
//! * *Nagle's rule* (RFC 896): the entry waits while it has fewer bytes than are in flight.
//! * *Pacing* replaces both rules on a member that lacks CPU time. The entry waits for an interval (`cpu_shortage.rs`),
//!   and until none is in flight.
//!
//! Invariant: each change that can make an entry due ends in [`Backlog::wake_if_due`], so the worker needs no polling.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::chain::Chain;
use crate::config::Limits;
use crate::cpu_shortage::EntryInterval;
use crate::error::ProposeError;
use crate::gather;
use crate::runtime::mpsc::KEPT_MESSAGES;
use crate::runtime::{Instant, Spawner, sleep};

/// An entry of this size does not wait to grow.
const LARGE_BYTES: usize = 64 << 10;
/// For Nagle's rule, sizes that differ by less than this count as equal. So two clients with short commands do not wait
/// for each other.
const SIMILAR_BYTES: usize = 256;
/// After this many units in a row have found no other unit waiting or in flight, the backlog assumes a single client.
const LONE_UNITS: u64 = 4;
/// A shorter interval between entries is ignored, because timers are too coarse for it.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(2);

/// The reply to a unit, or why it has none.
pub(super) type Outcome = Result<Bytes, ProposeError>;

/// A unit, and the caller that waits for it.
pub(super) struct Proposal {
    pub(super) unit: Chain,
    /// When the unit was added, for the metric of the commit latency.
    pub(super) since: Instant,
    pub(super) tx: oneshot::Sender<Outcome>,
}

/// The waiting units of one group.
pub(super) struct Backlog {
    limits: Limits,
    interval: Arc<EntryInterval>,
    queue: Mutex<Queue>,
}

/// The part of a [`Backlog`] that changes.
#[derive(Default)]
struct Queue {
    units: VecDeque<Proposal>,
    /// The size of `units`.
    bytes: usize,
    entries_in_flight: usize,
    bytes_in_flight: usize,
    /// Counts the units that were ever added. Gathering goes on while this grows.
    added: u64,
    /// How many units in a row have found no other unit waiting or in flight.
    lone_units: u64,
    /// A [`Gathering`] holds the next entry back.
    is_gathering: bool,
    /// While entries are paced: the end of the interval after the last one.
    paced_until: Option<Instant>,
    /// The runtime of the last [`Gathering`], which is where the callers run. `None` while entries are paced, because
    /// no gathering may start then.
    gathered_on: Option<Spawner>,
    /// The task that waits in [`Backlog::due`].
    worker: Option<Waker>,
    /// No more units can arrive.
    is_closed: bool,
}

/// Holds the next entry back until it is dropped, which also happens if its runtime ends.
struct Gathering(Arc<Backlog>);

impl Gathering {
    /// Runs among the callers' tasks, and ends when these stop adding units.
    async fn run(self, began: Instant) {
        gather::since(began, || self.0.queue.lock().added).await;
    }
}

impl Drop for Gathering {
    fn drop(&mut self) {
        let mut queue = self.0.queue.lock();
        queue.is_gathering = false;
        self.0.wake_if_due(queue);
    }
}

/// Counts an entry as in flight until it is dropped.
pub(super) struct Sent {
    backlog: Arc<Backlog>,
    bytes: usize,
    /// When the entry was taken from the backlog.
    at: Instant,
}

impl Drop for Sent {
    fn drop(&mut self) {
        self.backlog.interval.note_commit(self.at.elapsed());

        let mut queue = self.backlog.queue.lock();
        queue.entries_in_flight -= 1;
        queue.bytes_in_flight -= self.bytes;
        debug_assert!(
            queue.entries_in_flight > 0 || queue.bytes_in_flight == 0,
            "invariant: no bytes are in flight without an entry"
        );

        // The clients of this entry are about to send their next units. If units wait, with less than twice the bytes
        // of this entry, gathering lets old and new units share one entry. Without that, the clients would stay divided
        // between two small entries that alternate.
        let few_wait = (1..2 * self.bytes).contains(&queue.bytes);
        if few_wait
            && !queue.is_gathering
            && let Some(runtime) = queue.gathered_on.clone()
        {
            self.backlog.gather(queue, &runtime);
        } else {
            self.backlog.wake_if_due(queue);
        }
    }
}

impl Backlog {
    pub(super) fn new(limits: &Limits, interval: Arc<EntryInterval>) -> Arc<Self> {
        Arc::new(Self { limits: limits.clone(), interval, queue: Mutex::default() })
    }

    /// Returns the number of waiting units.
    pub(super) fn len(&self) -> usize {
        self.queue.lock().units.len()
    }

    /// Queues a unit, and returns where its outcome will arrive. After an error, nothing is queued.
    pub(super) fn add(self: &Arc<Self>, unit: Chain) -> Result<oneshot::Receiver<Outcome>, ProposeError> {
        let bytes = unit.size();
        let limit = self.limits.unit_bytes;
        if bytes > limit {
            return Err(ProposeError::TooLarge { bytes, limit });
        }
        let (tx, outcome) = oneshot::channel();
        let since = Instant::now();

        let mut queue = self.queue.lock();
        if queue.is_closed {
            return Err(ProposeError::Stopped);
        }
        if queue.units.len() >= self.limits.queue_units.max(1) {
            return Err(ProposeError::Overloaded);
        }

        let is_lone = queue.units.is_empty() && queue.entries_in_flight == 0;
        queue.lone_units = if is_lone { queue.lone_units + 1 } else { 0 };
        queue.units.push_back(Proposal { unit, since, tx });
        queue.bytes += bytes;
        queue.added += 1;

        if self.should_gather(&queue) {
            let runtime = queue.gathered_on.insert(Spawner::current()).clone();
            self.gather(queue, &runtime);
        } else {
            self.wake_if_due(queue);
        }
        Ok(outcome)
    }

    /// Returns whether the unit that was just added should start a [`Gathering`].
    #[inline]
    fn should_gather(&self, queue: &Queue) -> bool {
        let is_held_back = queue.is_gathering || queue.paced_until.is_some();
        // A single client sends nothing more before its reply, so gathering would only delay it.
        let is_single_client = queue.lone_units > LONE_UNITS;

        // An entry that is not due yet waits in any case, so it needs no gathering.
        !is_held_back && !is_single_client && self.is_due(queue)
    }

    /// Holds the next entry back while a runtime keeps adding units.
    fn gather(self: &Arc<Self>, mut queue: MutexGuard<'_, Queue>, runtime: &Spawner) {
        queue.is_gathering = true;
        // A large entry is due despite the gathering. This also releases the lock, which a `Gathering` takes when it is
        // dropped.
        self.wake_if_due(queue);
        runtime.spawn(Gathering(self.clone()).run(Instant::now()));
    }

    /// Returns the runtime from which units have come lately.
    pub(super) fn callers_runtime(&self) -> Option<Spawner> {
        self.queue.lock().gathered_on.clone()
    }

    /// Returns whether the worker should go on: to send an entry, or to see that the backlog is closed.
    fn is_due(&self, queue: &Queue) -> bool {
        if queue.entries_in_flight >= self.limits.in_flight.max(1) {
            return false;
        }
        // No unit can join any more, so waiting gains nothing.
        if queue.is_closed {
            return true;
        }
        if queue.units.is_empty() {
            return false;
        }
        if queue.bytes >= LARGE_BYTES {
            return true;
        }

        // The interval of pacing is not checked here, because `due` sleeps through it first.
        if queue.paced_until.is_some() {
            return queue.entries_in_flight == 0;
        }
        let satisfies_nagle = queue.bytes + SIMILAR_BYTES >= queue.bytes_in_flight;
        satisfies_nagle && !queue.is_gathering
    }

    /// Releases the lock, and wakes the worker if an entry is due.
    fn wake_if_due(&self, mut queue: MutexGuard<'_, Queue>) {
        if self.is_due(&queue)
            && let Some(worker) = queue.worker.take()
        {
            // The worker takes the lock as soon as it runs.
            drop(queue);
            worker.wake();
        }
    }

    /// Accepts no more units. The waiting units are still sent.
    pub(super) fn close(&self) {
        let mut queue = self.queue.lock();
        queue.is_closed = true;
        self.wake_if_due(queue);
    }

    /// Accepts no more units, and drops the waiting ones. Their callers see that the group has stopped.
    pub(super) fn discard(&self) {
        self.close();
        // The named variable outlives the lock's guard, so the units are dropped after the lock is released.
        let _units = std::mem::take(&mut self.queue.lock().units);
    }

    /// Waits until the next entry should leave. Returns false if the backlog is closed and empty.
    pub(super) async fn due(&self) -> bool {
        let paced_until = self.queue.lock().paced_until;
        if let Some(until) = paced_until {
            sleep(until - Instant::now()).await;
        }

        poll_fn(|cx| {
            let mut queue = self.queue.lock();
            if self.is_due(&queue) {
                debug_assert!(queue.worker.is_none(), "invariant: the change that makes an entry due wakes the worker");
                return Poll::Ready(!queue.units.is_empty());
            }
            queue.worker.get_or_insert_with(|| cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Takes the units of the next entry, oldest first, and counts that entry as in flight. The batch may be empty.
    pub(super) fn take(self: &Arc<Self>) -> (Vec<Proposal>, Sent) {
        let mut queue = self.queue.lock();
        let most_units = self.limits.batch_units.max(1);
        let most_bytes = self.limits.batch_bytes;

        // The first unit is taken whatever its size, or a large one would block the queue.
        let mut batch = Vec::with_capacity(queue.units.len().min(most_units));
        let mut bytes = 0;
        while batch.len() < most_units
            && let Some(one) = queue.units.pop_front_if(|one| batch.is_empty() || bytes + one.unit.size() <= most_bytes)
        {
            queue.bytes -= one.unit.size();
            // The unit of a caller that has gone is not sent.
            if !one.tx.is_closed() {
                bytes += one.unit.size();
                batch.push(one);
            }
        }

        // Give back the memory that a burst has needed.
        if queue.units.is_empty() {
            debug_assert_eq!(queue.bytes, 0, "invariant: an empty backlog counts no bytes");
            queue.units.shrink_to(KEPT_MESSAGES);
        }

        // Decide whether the next entry is paced. A large entry shows that waiting is not needed to fill one.
        self.interval.note_entry(batch.len());
        let at = Instant::now();
        let interval = self.interval.get();
        if interval >= SHORTEST_INTERVAL && bytes < LARGE_BYTES {
            queue.paced_until = Some(at + interval);
            queue.gathered_on = None;
        } else {
            queue.paced_until = None;
        }

        debug_assert!(
            queue.entries_in_flight < self.limits.in_flight.max(1),
            "invariant: no more entries are in flight than the limit allows"
        );
        queue.entries_in_flight += 1;
        queue.bytes_in_flight += bytes;
        (batch, Sent { backlog: self.clone(), bytes, at })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(backlog: &Arc<Backlog>, bytes: usize) -> oneshot::Receiver<Outcome> {
        backlog.add(Bytes::from(vec![0; bytes]).into()).unwrap()
    }

    fn is_due(backlog: &Backlog) -> bool {
        backlog.is_due(&backlog.queue.lock())
    }

    #[tokio::test]
    async fn units_wait_until_they_are_as_large_as_those_in_flight() {
        let backlog = Backlog::new(&Limits::default(), Arc::default());
        assert!(!is_due(&backlog), "nothing waits");
        let _first = add(&backlog, 2000);
        assert!(!is_due(&backlog), "its runtime may add more");
        assert!(backlog.due().await);
        let _sent = backlog.take();
        let _second = add(&backlog, 1000);
        assert!(!is_due(&backlog) && !backlog.queue.lock().is_gathering);
        let _third = add(&backlog, 1000);
        assert!(backlog.due().await);
        assert_eq!(backlog.take().0.len(), 2);
        let _large = add(&backlog, LARGE_BYTES);
        assert!(is_due(&backlog), "a large one doesn't wait");
    }

    #[tokio::test]
    async fn waiting_units_leave_when_none_are_in_flight_or_at_the_end() {
        let backlog = Backlog::new(&Limits::default(), Arc::default());
        let _first = add(&backlog, 5000);
        assert!(backlog.due().await);
        let sent = backlog.take();
        let _second = add(&backlog, 2000);
        drop(sent);
        assert!(!is_due(&backlog), "the clients of the last entry may join");
        assert!(backlog.due().await);
        let _sent = backlog.take();
        let _third = add(&backlog, 1);
        backlog.close();
        assert!(backlog.due().await, "what waits at the end is still sent");
        backlog.take();
        assert!(!backlog.due().await);
    }

    #[tokio::test]
    async fn a_single_client_waits_for_nothing() {
        let backlog = Backlog::new(&Limits::default(), Arc::default());
        for earlier in 0..2 * LONE_UNITS {
            let _unit = add(&backlog, 10);
            assert_eq!(is_due(&backlog), earlier >= LONE_UNITS);
            assert!(backlog.due().await);
            backlog.take();
        }
    }

    #[test]
    fn a_runtime_that_ends_holds_nothing_back() {
        let backlog = Backlog::new(&Limits::default(), Arc::default());
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async { drop(add(&backlog, 1)) });
        drop(runtime);
        assert!(is_due(&backlog));
    }
}
