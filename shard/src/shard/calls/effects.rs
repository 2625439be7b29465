//! Passes what the log shows about this member's calls on to their sessions.
//!
//! The engine calls [`Calls::apply`] after each entry. To *settle* a call is to move it to the phase that its outcome
//! implies.

use std::sync::atomic::Ordering::SeqCst;

use quorate_keyspace::level::KEPT_OUTCOMES;
use quorate_keyspace::{Effect, Level, Outcome, is_pop};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::{Calls, CallsState, Fate, Phase, Slot, UndeliveredReply};

impl Calls {
    /// Processes the effects of an entry that leads to `revision`.
    pub(in crate::shard) fn apply(&self, effects: &[Effect], revision: u64) {
        // Most entries concern no call or write of this member, and need not take the lock.
        let is_relevant =
            |effect: &Effect| matches!(effect, Effect::Call { .. } | Effect::Reply { .. } | Effect::Epoch(_));
        if !effects.iter().any(is_relevant) {
            return;
        }

        let state = &mut *self.state.lock();
        // A report may have overtaken the log. It has shown the calls and the epoch, but not the replies to writes.
        let is_reported = state.reported.is_some_and(|reported| revision <= reported);
        state.seen = state.seen.max(revision);

        for effect in effects {
            match effect {
                Effect::Call { number, outcome } if !is_reported => self.settle(state, *number, outcome),
                Effect::Reply { number, reply } => state.replied(*number, reply, revision),
                Effect::Epoch(epoch) if !is_reported => {
                    // Without an epoch, the group accepts no write of any earlier one.
                    state.end_epochs_before(epoch.unwrap_or(u64::MAX));
                    self.begin_epoch(state, *epoch);
                }
                // The report has shown this epoch or a later one, in which writes may be on their way. Only earlier
                // writes end.
                Effect::Epoch(Some(epoch)) => state.end_epochs_before(*epoch),
                _ => {}
            }
        }
    }

    /// Processes the outcome of the call with this number, from an entry or from a report.
    pub(super) fn settle(&self, state: &mut CallsState, number: u64, outcome: &Outcome) {
        // The call belongs to the previous process, which has used the same numbers.
        if !state.has_begun {
            return;
        }
        self.note_unacknowledged(state, outcome);

        #[cfg(madsim)]
        let number = if mutants::on(Mutant::LastWaiterFirst) && matches!(outcome, Outcome::Done { .. }) {
            state.slots.iter().rfind(|(_, slot)| slot.is_waiting()).map_or(number, |(last, _)| *last)
        } else {
            number
        };
        let Some(slot) = state.slots.get(&number).cloned() else {
            return self.settle_without_client(state, number, outcome);
        };

        // Two outcomes leave the call waiting. After `Held`, the reply follows once this member has acknowledged the
        // pop. `Ready` only says that a key has something for the client.
        match outcome {
            Outcome::Held => slot.may_be_final.store(true, SeqCst),
            Outcome::Ready => {
                slot.is_ready.store(true, SeqCst);
                slot.changed.notify_waiters();
                return;
            }
            Outcome::Waiting { .. } | Outcome::Done { .. } | Outcome::Cancelled => {}
        }

        let mut phase = slot.phase.lock();
        *phase = match (&*phase, outcome) {
            (Phase::New | Phase::Proposed { .. }, Outcome::Waiting { timeout_ms, call }) => {
                slot.remember_call(call);
                Phase::Waiting(*timeout_ms)
            }
            (Phase::New | Phase::Proposed { .. } | Phase::Waiting(_), Outcome::Done { reply, call }) => {
                Phase::Done { reply: reply.clone(), call: call.clone() }
            }
            // The client has its reply already, so nothing must be delivered or put back.
            (Phase::Answered, Outcome::Done { .. }) => {
                state.slots.remove(&number);
                Phase::Over
            }
            (Phase::Proposed { .. } | Phase::Waiting(_), Outcome::Cancelled) => Phase::Cancelled,
            (Phase::Cancelled, _) => return self.settle_without_client(state, number, outcome),
            _ => return,
        };
        drop(phase);
        slot.changed.notify_waiters();
    }

    /// Records that the group keeps an outcome until this member acknowledges it, and wakes the task that does so.
    fn note_unacknowledged(&self, state: &mut CallsState, outcome: &Outcome) {
        match outcome {
            Outcome::Held => state.is_held = true,
            Outcome::Done { reply, call } => state.unacknowledged += reply.len() + call.len(),
            Outcome::Waiting { .. } | Outcome::Cancelled | Outcome::Ready => {}
        }
        if state.is_held || state.unacknowledged > 0 {
            self.on_outcome.notify_one();
        }
    }

    /// Handles an outcome that no client waits for. A waiting call must be cancelled, and popped elements must go back.
    fn settle_without_client(&self, state: &mut CallsState, number: u64, outcome: &Outcome) {
        match outcome {
            Outcome::Waiting { .. } => {
                state.cancel(number);
                self.notify_executor();
            }
            Outcome::Done { reply, call } => {
                state.undelivered.push(UndeliveredReply { reply: reply.clone(), call: call.clone() });
                self.notify_executor();
            }
            Outcome::Cancelled => {
                state.cancelling.remove(&number);
                self.on_finish.notify();
            }
            Outcome::Held | Outcome::Ready => {}
        }
    }

    /// Ends all calls because this member was removed from its group, and will not learn their outcomes. Calls that
    /// begin afterwards are not affected, so call this repeatedly. It assumes that the group puts no popped elements
    /// back.
    pub fn end(&self) {
        self.end_at(0);
    }

    /// Like [`Calls::end`], in a group with this feature level. The level decides whether the group puts popped
    /// elements back.
    pub(crate) fn end_at(&self, level: Level) {
        let mut state = self.state.lock();
        state.to_cancel.clear();

        // The client of a call that may have changed something must learn that the outcome is unknown.
        for slot in state.slots.values() {
            let phase = slot.phase.lock().clone();
            match phase {
                Phase::Proposed { epoch, missed: false } => slot.set(Phase::Proposed { epoch, missed: true }),
                Phase::Waiting(_) if !slot.is_read && !is_put_back(slot, level) => slot.set(Phase::Missed),
                _ => {}
            }
        }
        state.settle_writes(|_| true, &Fate::Missed);

        // The calls that still wait have no lasting effect. They become new, and their sessions report that nothing was
        // done.
        self.begin_epoch(&mut state, None);
    }
}

/// Whether the group will undo whatever a waiting call does, now that its member acknowledges nothing more.
fn is_put_back(slot: &Slot, level: Level) -> bool {
    level >= KEPT_OUTCOMES && !slot.may_be_final.load(SeqCst) && slot.call.get().is_some_and(|call| is_pop(call))
}
