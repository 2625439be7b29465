//! The session's side of a call.
//!
//! A session gets a [`Ticket`] from [`Calls::enter`]. The executor then follows [`Ticket::next`] until the call is in
//! the log (`proposals.rs`), and waits in [`Ticket::settled`]. If the group loses the call, both steps repeat.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use quorate_keyspace::CallId;
use quorate_raft::Pieces;

use super::{Calls, Phase, Slot, UndeliveredReply};

/// How a call began.
pub enum CallStart {
    /// The call did not wait. Holds the reply.
    Done(Pieces),
    /// The call waits for up to this duration. `None`: without a limit.
    Waiting(Option<Duration>),
}

/// What the executor must do next for a call without a reply. It has nothing to do with the steps of work across
/// shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Open an epoch after this one, or any epoch if it is `None`.
    Open(Option<u64>),
    /// Propose the call with this id.
    Propose(CallId),
    /// Wait until the call is settled. Holds its timeout in milliseconds; 0 means no limit.
    Wait(u64),
    /// Give up: it is unknown whether the call has run.
    GiveUp,
}

/// How a call ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// The call has run, and this is the reply.
    Done(Bytes),
    /// The call was cancelled before it ran.
    Cancelled,
    /// The call no longer waits. [`Ticket::next`] returns the next step.
    Lost,
}

/// A client's blocking call. If it is dropped before the client has a reply, the call is cancelled.
pub struct Ticket {
    calls: Arc<Calls>,
    pub(super) number: u64,
    pub(super) slot: Arc<Slot>,
}

impl Calls {
    /// Registers a new call. `is_read` says that it changes nothing.
    pub fn enter(self: &Arc<Self>, is_read: bool) -> Ticket {
        let slot = Arc::new(Slot::new(is_read));

        let mut state = self.state.lock();
        state.last_number += 1;
        let number = state.last_number;
        state.slots.insert(number, slot.clone());

        self.on_enter.notify_one();
        Ticket { calls: self.clone(), number, slot }
    }

    /// Ends a call whose client has disconnected or has received its reply.
    fn leave(&self, number: u64, slot: &Slot) {
        let mut state = self.state.lock();
        let phase = std::mem::replace(&mut *slot.phase.lock(), Phase::Cancelled);

        // The slot of an answered call stays until the log shows the outcome. Otherwise the reply would count as
        // undelivered, and its elements would go back although the client has them.
        if phase == Phase::Answered {
            *slot.phase.lock() = phase;
            return;
        }

        let was_registered = state.slots.remove(&number).is_some();
        debug_assert!(
            was_registered || phase == Phase::Over || std::thread::panicking(),
            "invariant: a call is registered until its client has the reply ({phase:?})"
        );
        match phase {
            Phase::Proposed { .. } | Phase::Waiting(_) => state.cancel(number),
            Phase::Done { reply, call } => state.undelivered.push(UndeliveredReply { reply, call }),
            Phase::New | Phase::Missed | Phase::Answered | Phase::Over | Phase::Cancelled => return,
        }
        drop(state);
        self.notify_executor();
    }
}

impl Ticket {
    /// Returns the next step. Call it again after [`Step::Open`], and if the outcome of a proposal is unknown.
    pub fn next(&self) -> Step {
        let state = self.calls.state.lock();
        let mut phase = self.slot.phase.lock();

        match (&*phase, state.epoch) {
            (Phase::Waiting(timeout_ms), _) => Step::Wait(*timeout_ms),

            (Phase::New, None) => Step::Open(None),
            // This process has proposed several epochs as its first, and a later one may still be on its way. That
            // epoch would remove the call and its outcome, so the call waits for it.
            (Phase::New, Some(epoch)) if epoch < state.last_reset => Step::Open(Some(epoch)),
            // The last proposal may still reach the log. Only a later epoch rules that out.
            (Phase::Proposed { epoch, .. }, current) if current.is_none_or(|current| current == *epoch) => {
                Step::Open(Some(*epoch))
            }

            // The call may have run in entries that this member has not seen, so it must not be repeated.
            (Phase::Missed | Phase::Proposed { missed: true, .. }, _) => {
                *phase = Phase::Missed;
                Step::GiveUp
            }

            // The call is new, or the epoch of its last proposal has ended without it.
            (Phase::New | Phase::Proposed { .. }, Some(epoch)) => {
                debug_assert!(
                    !matches!(*phase, Phase::Proposed { epoch: last, .. } if last >= epoch),
                    "invariant: a call that may be on its way is proposed again only in a later epoch"
                );
                *phase = Phase::Proposed { epoch, missed: false };
                self.slot.waited_by.store(0, SeqCst);
                let owner = self.calls.owner().unwrap_or_default();
                Step::Propose(CallId { owner, epoch, number: self.number })
            }

            // The call has ended already. `settled` returns its outcome at once, so the timeout does not matter.
            _ => Step::Wait(0),
        }
    }

    /// Continues a call that has waited in another shard. `call` is its form there, from [`Ticket::call`].
    pub fn resume(&self, call: Bytes) {
        let _ = self.slot.call.set(call);
    }

    /// The encoded call as it first began to wait. A later proposal must use this form.
    pub fn call(&self) -> Option<&Bytes> {
        self.slot.call.get()
    }

    /// Records that the leader's response has brought the reply, and that the client gets it.
    pub fn answered(&self) {
        let mut phase = self.slot.phase.lock();
        let log_has_shown_outcome = matches!(*phase, Phase::Done { .. } | Phase::Over);
        *phase = if log_has_shown_outcome { Phase::Over } else { Phase::Answered };
    }

    /// Records the leader's response that the call waits. `revision` includes the call. If this member passes that
    /// revision without seeing the call, it has skipped the entry ([`Calls::has_skipped_a_call`]).
    pub fn waited_by(&self, revision: u64) {
        let mut state = self.calls.state.lock();
        let is_unseen = matches!(*self.slot.phase.lock(), Phase::Proposed { .. });
        if is_unseen {
            self.slot.waited_by.store(revision, SeqCst);
            state.unseen.push(self.number);
        }
    }

    /// Whether the outcome is lost: this member can no longer determine if the call has run.
    pub fn is_missed(&self) -> bool {
        *self.slot.phase.lock() == Phase::Missed
    }

    /// Whether the call has certainly not run, and no proposal of it is on its way.
    pub fn has_not_run(&self) -> bool {
        matches!(*self.slot.phase.lock(), Phase::New | Phase::Cancelled)
    }

    /// Whether the call may have changed something.
    pub(crate) fn may_have_written(&self) -> bool {
        !self.slot.is_read && !self.has_not_run()
    }

    /// Records that the last proposal has not run and never will.
    pub fn rejected(&self) {
        let mut phase = self.slot.phase.lock();
        if matches!(*phase, Phase::Proposed { .. }) {
            *phase = Phase::New;
        }
    }

    /// Requests the cancellation of the call. [`Ticket::settled`] returns whether it ran first.
    pub fn cancel(&self) {
        // If the call has popped elements already, the cancellation makes that pop final.
        self.slot.may_be_final.store(true, SeqCst);
        self.calls.cancel_later(vec![self.number]);
        self.calls.on_cancel.notify_one();
    }

    /// Waits until the call is settled. The caller must deliver the reply to the client.
    pub async fn settled(&self) -> CallOutcome {
        loop {
            // The wait is registered before the check, so that no change in between is lost.
            let changed = self.slot.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();

            if let Some(outcome) = self.take_outcome() {
                return outcome;
            }
            changed.await;
        }
    }

    /// Returns the outcome of a settled call. Taking a reply ends the call, so that dropping the ticket puts no element
    /// back.
    fn take_outcome(&self) -> Option<CallOutcome> {
        let mut phase = self.slot.phase.lock();
        match &mut *phase {
            Phase::Done { reply, .. } => {
                let reply = std::mem::take(reply);
                *phase = Phase::Over;
                Some(CallOutcome::Done(reply))
            }
            Phase::Cancelled => Some(CallOutcome::Cancelled),
            Phase::New | Phase::Missed | Phase::Proposed { missed: true, .. } => Some(CallOutcome::Lost),
            Phase::Proposed { missed: false, .. } | Phase::Waiting(_) | Phase::Answered | Phase::Over => None,
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.calls.leave(self.number, &self.slot);
    }
}
