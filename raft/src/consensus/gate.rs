//! Lets other tasks stop a leader's new entries for a while, and wait for the entries that have left already.
//!
//! The proposer passes the gate before each entry. An entry is *in flight* from when it passes until its callers are
//! answered. While the gate is closed, units stay in the backlog. Three tasks close it, because they need a log that no
//! longer grows:
//!
//! * a transfer of leadership (`group/hand_over.rs`),
//! * a pause, in which a member reads all groups at one instant (`group/pause.rs`),
//! * an idle leader that stops its heartbeats (`group/sleep.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::task::Waker;

use futures_util::task::AtomicWaker;

use crate::signal::Signal;

/// Holds entries back while it is closed, and counts those in flight.
#[derive(Default)]
pub(crate) struct Gate {
    /// The number of [`ClosedGate`]s. The gate is open while there is none.
    closed: AtomicU64,
    opened: Signal,
    /// The number of [`InFlight`]s.
    in_flight: AtomicU64,
    became_empty: Signal,
    /// Counts how often the entries in flight were abandoned.
    abandonments: AtomicU64,
    /// Wakes the proposer's task when `abandonments` grows.
    on_abandon: AtomicWaker,
}

/// Keeps the gate closed until it is dropped. New units wait in the backlog meanwhile.
pub(crate) struct ClosedGate(Arc<Gate>);

impl Drop for ClosedGate {
    fn drop(&mut self) {
        self.0.closed.fetch_sub(1, SeqCst);
        self.0.opened.notify();
    }
}

/// Counts an entry as in flight until it is dropped.
pub(super) struct InFlight(Arc<Gate>);

impl Drop for InFlight {
    fn drop(&mut self) {
        let was_last = self.0.in_flight.fetch_sub(1, SeqCst) == 1;
        if was_last {
            self.0.became_empty.notify();
        }
    }
}

impl Gate {
    /// Closes the gate until the result is dropped. Several tasks may close it at the same time.
    pub(crate) fn close(self: &Arc<Self>) -> ClosedGate {
        self.closed.fetch_add(1, SeqCst);
        ClosedGate(self.clone())
    }

    /// Waits until the gate is open, and counts one more entry as in flight.
    pub(super) async fn pass(self: &Arc<Self>) -> InFlight {
        loop {
            // Invariant: the entry counts before the check. So another thread that closes the gate either holds the
            // entry back, or waits for it in `drained`.
            self.in_flight.fetch_add(1, SeqCst);
            let entry = InFlight(self.clone());
            if self.closed.load(SeqCst) == 0 {
                return entry;
            }

            // The task that has closed the gate must not wait for an entry that waits for the gate.
            drop(entry);
            self.opened.until(|| self.closed.load(SeqCst) == 0).await;
        }
    }

    /// Waits until no entry is in flight.
    pub(crate) async fn drained(&self) {
        self.became_empty.until(|| self.in_flight.load(SeqCst) == 0).await;
    }

    /// Makes the proposer stop waiting for the entries that are in flight now. They stay in the log, and may still be
    /// committed.
    pub(super) fn abandon(&self) {
        self.abandonments.fetch_add(1, SeqCst);
        self.on_abandon.wake();
    }

    /// Returns how often [`Gate::abandon`] was called. An entry is abandoned if this has changed since it left.
    #[inline]
    pub(super) fn abandonments(&self) -> u64 {
        self.abandonments.load(SeqCst)
    }

    /// Registers the task that the next [`Gate::abandon`] wakes.
    #[inline]
    pub(super) fn wake_on_abandon(&self, waker: &Waker) {
        self.on_abandon.register(waker);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn an_entry_is_held_back_by_the_gate_or_awaited() {
        let gate = Arc::new(Gate::default());
        let entry = gate.pass().now_or_never().unwrap();
        let _closed = gate.close();
        assert!(gate.drained().now_or_never().is_none(), "it has passed, and may still be appended");
        let mut next = std::pin::pin!(gate.pass());
        assert!(next.as_mut().now_or_never().is_none());
        drop(entry);
        assert!(gate.drained().now_or_never().is_some());
    }
}
