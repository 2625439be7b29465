//! Shares a few cores among a tenant's search queries, so that none waits for the end of another.
//!
//! Each running query has a thread of its own, but it computes only while it has one of a few *turns*. It passes its
//! turn on after each short slice, and queues for the next one. So slow queries use no more cores than quick ones do.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The most queries of a tenant that run on one member. A query counts once for each shard.
pub(super) const QUERY_THREADS: usize = 32;
const SLICE: Duration = Duration::from_millis(5);

pub(super) struct QueryTurns {
    /// Invariant: a query takes its thread before its turn. Otherwise the queries with the turns could wait for the
    /// threads of those that wait for the turns.
    threads: Arc<Semaphore>,
    turns: Arc<Semaphore>,
}

impl QueryTurns {
    pub(super) fn new(cores: usize) -> Self {
        Self { threads: Arc::new(Semaphore::new(QUERY_THREADS)), turns: Arc::new(Semaphore::new(cores)) }
    }

    /// Waits for a thread, and for the first turn.
    pub(super) async fn begin(&self) -> QueryTurn {
        let thread = self.threads.clone().acquire_owned().await.ok();
        let turn = self.turns.clone().acquire_owned().await.ok();
        QueryTurn {
            turns: self.turns.clone(),
            turn: Cell::new(turn),
            slice_ends_at: Cell::new(Instant::now() + SLICE),
            _thread: thread,
        }
    }
}

/// The right of one query to run.
pub(super) struct QueryTurn {
    turns: Arc<Semaphore>,
    turn: Cell<Option<OwnedSemaphorePermit>>,
    slice_ends_at: Cell<Instant>,
    _thread: Option<OwnedSemaphorePermit>,
}

impl QueryTurn {
    /// At the end of a slice, blocks the query's thread until the queries that wait have had a turn.
    pub(super) fn pass_if_due(&self, now: Instant) {
        if now < self.slice_ends_at.get() {
            return;
        }

        self.turn.set(None);
        self.turn.set(await_turn(self.turns.clone()));
        self.slice_ends_at.set(Instant::now() + SLICE);
    }
}

#[cfg(not(madsim))]
fn await_turn(turns: Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
    tokio::runtime::Handle::current().block_on(turns.acquire_owned()).ok()
}

/// The simulator has only one thread, which must not block.
#[cfg(madsim)]
fn await_turn(turns: Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
    turns.try_acquire_owned().ok()
}
