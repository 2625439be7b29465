//! The units that wait for an entry, and when the next entry leaves.
//!
//! Each entry costs every member a write, a sync and two messages, whatever its size. So the next entry waits, unless its
//! units are large:
//!
//! * while the proposing threads are busy, and each of their turns adds units. A single client never waits for this;
//! * while fewer bytes wait than are in flight. (This is Nagle's rule, RFC 896.)
//! * if the member lacks CPU time, for the last entry and for an interval (`pressure.rs`).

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
use crate::error::ProposeError;
use crate::gather;
use crate::pressure::EntryInterval;
use crate::runtime::mpsc::KEPT_MESSAGES;
use crate::runtime::{Instant, Spawner, sleep};

/// This many bytes leave as an entry whatever is in flight.
const LARGE_BYTES: usize = 64 << 10;
/// Sizes that differ by less count as equal, so that two clients with short commands do not wait for each other.
const SIMILAR_BYTES: usize = 256;
/// After this many units in a row have found no other one, they seem to come from a single client.
const LONE_UNITS: u64 = 4;
/// Timers are too coarse for less.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(2);

pub(super) type Outcome = Result<Bytes, ProposeError>;

pub(super) struct Proposal {
    pub(super) unit: Chain,
    pub(super) since: Instant,
    pub(super) tx: oneshot::Sender<Outcome>,
}

pub(super) struct Backlog {
    limits: Limits,
    interval: Arc<EntryInterval>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    units: VecDeque<Proposal>,
    bytes: usize,
    entries_in_flight: usize,
    bytes_in_flight: usize,
    /// Counts the units that were added.
    added: u64,
    /// How many of the last ones have found no other unit waiting or in flight.
    alone: u64,
    is_gathering: bool,
    /// The end of the interval after the last entry, if it has one. That replaces gathering.
    paced_until: Option<Instant>,
    /// The runtime of the last [`Gathering`].
    gathered_on: Option<Spawner>,
    /// The task that waits in [`Backlog::due`].
    worker: Option<Waker>,
    /// No more units can arrive.
    is_closed: bool,
}

/// Holds the next entry back until it is dropped, which also happens if its runtime ends.
struct Gathering(Arc<Backlog>);

impl Gathering {
    async fn run(self, began: Instant) {
        gather::since(began, || self.0.state.lock().added).await;
    }
}

impl Drop for Gathering {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_gathering = false;
        self.0.wake_if_due(state);
    }
}

/// Counts an entry as in flight until it is dropped.
pub(super) struct Sent {
    backlog: Arc<Backlog>,
    bytes: usize,
    at: Instant,
}

impl Drop for Sent {
    /// If few units wait, the entry's clients get the chance to join them.
    fn drop(&mut self) {
        self.backlog.interval.note_commit(self.at.elapsed());

        let mut state = self.backlog.state.lock();
        state.entries_in_flight -= 1;
        state.bytes_in_flight -= self.bytes;
        let is_few = (1..2 * self.bytes).contains(&state.bytes) && !state.is_gathering;
        match state.gathered_on.as_ref().filter(|_| is_few).cloned() {
            Some(runtime) => self.backlog.gather(state, &runtime),
            None => self.backlog.wake_if_due(state),
        }
    }
}

impl Backlog {
    pub(super) fn new(limits: &Limits, interval: Arc<EntryInterval>) -> Arc<Self> {
        Arc::new(Self { limits: limits.clone(), interval, state: Mutex::default() })
    }

    pub(super) fn len(&self) -> usize {
        self.state.lock().units.len()
    }

    pub(super) fn add(self: &Arc<Self>, unit: Chain) -> Result<oneshot::Receiver<Outcome>, ProposeError> {
        let (bytes, limit) = (unit.size(), self.limits.unit_bytes);
        if bytes > limit {
            return Err(ProposeError::TooLarge { bytes, limit });
        }
        let ((tx, outcome), since) = (oneshot::channel(), Instant::now());
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(ProposeError::Stopped);
        }
        if state.units.len() >= self.limits.queue_units.max(1) {
            return Err(ProposeError::Overloaded);
        }
        state.alone = if state.units.is_empty() && state.entries_in_flight == 0 { state.alone + 1 } else { 0 };
        state.units.push_back(Proposal { unit, since, tx });
        state.bytes += bytes;
        state.added += 1;
        // An entry that cannot leave yet grows by itself.
        if state.is_gathering || state.paced_until.is_some() || state.alone > LONE_UNITS || !self.is_due(&state) {
            self.wake_if_due(state);
        } else {
            let runtime = state.gathered_on.insert(Spawner::current()).clone();
            self.gather(state, &runtime);
        }
        Ok(outcome)
    }

    /// Holds the next entry back while a runtime keeps adding units.
    fn gather(self: &Arc<Self>, mut state: MutexGuard<'_, State>, runtime: &Spawner) {
        state.is_gathering = true;
        self.wake_if_due(state);
        runtime.spawn(Gathering(self.clone()).run(Instant::now()));
    }

    /// Returns the runtime from which units have come lately.
    pub(super) fn runtime(&self) -> Option<Spawner> {
        self.state.lock().gathered_on.clone()
    }

    fn is_due(&self, state: &State) -> bool {
        let is_enough = match state.paced_until {
            Some(_) => state.entries_in_flight == 0,
            None => state.bytes + SIMILAR_BYTES >= state.bytes_in_flight && !state.is_gathering,
        };
        state.entries_in_flight < self.limits.in_flight.max(1)
            && (state.is_closed || !state.units.is_empty() && (is_enough || state.bytes >= LARGE_BYTES))
    }

    /// Wakes the worker if it should send. Otherwise it sleeps on.
    fn wake_if_due(&self, mut state: MutexGuard<'_, State>) {
        if self.is_due(&state)
            && let Some(worker) = state.worker.take()
        {
            drop(state);
            worker.wake();
        }
    }

    /// Accepts no more units. Those that wait still leave.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        self.wake_if_due(state);
    }

    /// Accepts no more units, and fails those that wait.
    pub(super) fn discard(&self) {
        self.close();
        let _units = std::mem::take(&mut self.state.lock().units);
    }

    /// Waits until the next entry should leave. Returns false if there will be none.
    pub(super) async fn due(&self) -> bool {
        let paced_until = self.state.lock().paced_until;
        if let Some(until) = paced_until {
            sleep(until - Instant::now()).await;
        }

        poll_fn(|cx| {
            let mut state = self.state.lock();
            if self.is_due(&state) {
                return Poll::Ready(!state.units.is_empty());
            }
            state.worker.get_or_insert_with(|| cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Takes the units of the next entry.
    pub(super) fn take(self: &Arc<Self>) -> (Vec<Proposal>, Sent) {
        let (mut state, most) = (self.state.lock(), self.limits.batch_units.max(1));
        let (mut batch, mut bytes) = (Vec::with_capacity(state.units.len().min(most)), 0);
        while batch.len() < most
            && let Some(one) =
                state.units.pop_front_if(|one| batch.is_empty() || bytes + one.unit.size() <= self.limits.batch_bytes)
        {
            state.bytes -= one.unit.size();
            // The unit of a caller that has gone is not sent.
            if !one.tx.is_closed() {
                bytes += one.unit.size();
                batch.push(one);
            }
        }
        if state.units.is_empty() {
            state.units.shrink_to(KEPT_MESSAGES);
        }

        self.interval.note_entry(batch.len());
        let at = Instant::now();
        let interval =
            Some(self.interval.get()).filter(|interval| *interval >= SHORTEST_INTERVAL && bytes < LARGE_BYTES);
        state.paced_until = interval.map(|interval| at + interval);
        state.gathered_on.take_if(|_| interval.is_some());

        state.entries_in_flight += 1;
        state.bytes_in_flight += bytes;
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
        backlog.is_due(&backlog.state.lock())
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
        assert!(!is_due(&backlog) && !backlog.state.lock().is_gathering);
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
        let (sent, _second) = (backlog.take(), add(&backlog, 2000));
        drop(sent);
        assert!(!is_due(&backlog), "the clients of the last entry may join");
        assert!(backlog.due().await);
        let (_sent, _third) = (backlog.take(), add(&backlog, 1));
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
        let (backlog, runtime) = (
            Backlog::new(&Limits::default(), Arc::default()),
            tokio::runtime::Builder::new_current_thread().build().unwrap(),
        );
        runtime.block_on(async { drop(add(&backlog, 1)) });
        drop(runtime);
        assert!(is_due(&backlog));
    }
}
