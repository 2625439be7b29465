//! The blocking calls of this member's clients.
//!
//! Waiting calls are part of the group's state (`quorate_keyspace::effects::Outcome`). The log determines their
//! outcomes, and each member learns those of its own calls when it applies the log. So an election does not affect
//! blocked clients. A session holds a [`Ticket`] for its call, and waits until the call is settled.
//!
//! A member that does not see the entries, because it installs a snapshot or cannot reach the leader, learns the same from
//! a report of its calls (`reports.rs`).
//!
//! [`Calls`] has all state. `proposals.rs` puts calls into the log, `outcomes.rs` acknowledges their outcomes, and `sweep.rs` removes
//! those of lost members. `once.rs` uses the same epochs for ordinary writes. `notifying.rs` serves commands with keys of several slots.
//!
//! Invariant: each outcome reaches its client, or this module returns it to the executor, which gives popped elements back.

mod connections;
pub(crate) mod notifying;
mod once;
mod outcomes;
mod proposals;
mod reports;
mod sweep;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_keyspace::level::KEPT_OUTCOMES;
use quorate_keyspace::{CallId, Effect, Level, Outcome, is_pop};
use quorate_raft::{Pieces, Signal};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::sync::Notify;

use connections::Connections;
use writes::AwaitedWrite;
pub use writes::{Fate, SentWrite};

/// Pause before a member retries a proposal for its clients.
pub(crate) const PAUSE: Duration = Duration::from_millis(100);
/// A member acknowledges outcomes at once when their replies have this size, because the group keeps only a limited amount.
const URGENT_BYTES: usize = 1 << 20;

/// How a call began.
pub enum CallStart {
    /// The call did not wait. Holds the reply.
    Done(Pieces),
    /// The call waits for up to this duration. `None`: without a limit.
    Waiting(Option<Duration>),
}

/// The state of a call, as far as this member knows.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    /// The call is not in the log, or the group has removed it. It must be proposed.
    New,
    /// The call was proposed, but this member has not seen it in the log yet.
    Proposed {
        /// Once this member has applied a later epoch, the call can no longer reach the log.
        epoch: u64,
        /// A snapshot has replaced part of the log, which may have contained the outcome.
        missed: bool,
    },
    /// The call waits, with this timeout in milliseconds.
    Waiting(u64),
    /// A snapshot has replaced the outcome. The call may have run.
    Missed,
    /// It has run.
    Done { reply: Bytes, call: Bytes },
    /// The client has received the reply from the leader. The log will show the outcome later.
    Answered,
    /// The client has received the reply, and the log has shown the outcome.
    Over,
    /// It was cancelled before it ran.
    Cancelled,
}

/// The next step for a call without a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Open an epoch after this one.
    Open(Option<u64>),
    /// Propose the call.
    Propose(CallId),
    /// Wait until the call is settled. Holds its timeout in milliseconds.
    Wait(u64),
    /// Give up: it is unknown whether the call has run.
    GiveUp,
}

/// How a call ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// It has run, and this is the reply.
    Done(Bytes),
    /// It was cancelled.
    Cancelled,
    /// The call no longer waits. [`Ticket::next`] returns the next step.
    Lost,
}

/// A call that has run after its client disconnected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UndeliveredReply {
    /// The reply.
    pub reply: Bytes,
    /// The call.
    pub call: Bytes,
}

struct Slot {
    phase: Mutex<Phase>,
    /// The call as it began to wait.
    call: OnceLock<Bytes>,
    /// The call changes nothing, so it can run twice.
    is_read: bool,
    /// A revision by which the last proposal had begun to wait, according to the leader; 0 if unknown.
    waited_by: AtomicU64,
    /// The group may no longer put its elements back, because this member has seen them or has cancelled the call.
    may_be_final: AtomicBool,
    /// The call only notifies, and has done so.
    is_ready: AtomicBool,
    changed: Notify,
}

impl Slot {
    /// It has begun to wait. Proposed again, it must wait for the same: `$` of XREAD stands for the last entry at first.
    fn waits(&self, call: &Bytes, timeout_ms: u64) -> Phase {
        self.call.get_or_init(|| call.clone());
        Phase::Waiting(timeout_ms)
    }

    fn set(&self, phase: Phase) {
        *self.phase.lock() = phase;
        self.changed.notify_waiters();
    }
}

#[derive(Default)]
struct State {
    /// The member's epoch in the applied part of the log.
    epoch: Option<u64>,
    /// The epochs that this process has proposed, but not applied yet. The log may still contain those of the previous
    /// process.
    proposed: BTreeSet<u64>,
    last_epoch: u64,
    /// The last epoch that this process has proposed as its first. Opening it removes all calls and outcomes.
    last_reset: u64,
    /// An epoch of this process was applied. Until then, the log shows calls of the previous process, whose clients may
    /// have received the replies.
    has_begun: bool,
    last_number: u64,
    slots: BTreeMap<u64, Arc<Slot>>,
    /// Calls without a client, to be cancelled.
    to_cancel: Vec<u64>,
    /// Calls whose clients have disconnected, in the order in which they ran.
    undelivered: Vec<UndeliveredReply>,
    /// Calls without a client whose cancellation this member has not applied yet.
    cancelling: BTreeSet<u64>,
    /// The executor is putting popped elements back.
    gives_back: bool,
    /// This member knows the outcomes up to this revision.
    seen: u64,
    /// The revision of the last report. The entries up to it show nothing new.
    reported: Option<u64>,
    /// Calls that wait according to the leader, and that this member may not have seen in the log yet.
    unseen: Vec<u64>,
    /// Size of the replies that this member has seen since its last acknowledgement.
    unacknowledged: usize,
    /// The group holds elements for a client until the next acknowledgement.
    is_held: bool,
    /// The writes that this member has not applied yet.
    writes: BTreeMap<u64, AwaitedWrite>,
    /// The last epoch of this process that a leader has confirmed.
    confirmed_epoch: u64,
    /// A revision that includes the entry of that epoch.
    confirmed_revision: u64,
    /// The last epoch of this process that the log or a report has shown.
    reached_epoch: u64,
    /// The group rejects the epochs that this member knows, so writes go without one.
    is_behind: bool,
}

impl State {
    /// Handles an epoch of this member in the log. Ignores those of earlier processes.
    fn enter(&mut self, epoch: Option<u64>) {
        let before = self.epoch;
        self.epoch = epoch.filter(|epoch| self.epoch == Some(*epoch) || self.proposed.contains(epoch));
        if let Some(epoch) = self.epoch {
            self.is_behind &= before == self.epoch;
            self.has_begun = true;
            self.reached_epoch = self.reached_epoch.max(epoch);
            self.proposed = self.proposed.split_off(&(epoch + 1));
        }
    }

    fn cancel(&mut self, number: u64) {
        self.cancelling.insert(number);
        self.to_cancel.push(number);
    }
}

/// See the module's documentation.
#[derive(Default)]
pub struct Calls {
    owner: OnceLock<u128>,
    state: Mutex<State>,
    on_epoch: Notify,
    on_confirmation: Signal,
    on_cancel: Notify,
    on_undelivered: Notify,
    on_outcome: Notify,
    on_enter: Notify,
    /// Signals that [`Calls::are_finished`] may have become true.
    on_finish: Signal,
    connections: Arc<Connections>,
    /// Held while this member opens an epoch.
    opening_epoch: tokio::sync::Mutex<()>,
}

impl Calls {
    /// Starts tracking the calls of this member, once the log is replayed.
    pub(super) fn begin(&self, owner: u128) {
        let _ = self.owner.set(owner);
    }

    /// The incarnation of this member, once the log is replayed.
    pub fn owner(&self) -> Option<u128> {
        self.owner.get().copied()
    }

    /// The epoch in which this member may propose calls and writes.
    pub fn epoch(&self) -> Option<u64> {
        self.state.lock().epoch
    }

    /// Whether this process has named an epoch, so that the calls in it have clients here.
    pub fn has_named(&self, epoch: u64) -> bool {
        let state = self.state.lock();
        state.epoch == Some(epoch) || state.proposed.contains(&epoch)
    }

    /// Waits until this member has applied an epoch after `seen`. Returns false after `timeout`.
    pub async fn epoch_after(&self, seen: Option<u64>, timeout: Duration) -> bool {
        let opened = async {
            loop {
                let changed = self.on_epoch.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                if self.epoch() > seen {
                    return;
                }
                changed.await;
            }
        };
        tokio::time::timeout(timeout, opened).await.is_ok()
    }

    /// Allocates the next epoch: at least `least`, and greater than all that this process has allocated. Also returns
    /// whether calls that already wait keep waiting.
    pub fn next_epoch(&self, least: u64) -> (u64, bool) {
        let mut state = self.state.lock();
        let epoch = least.max(state.last_epoch + 1);
        state.last_epoch = epoch;
        state.proposed.insert(epoch);
        if !state.has_begun {
            state.last_reset = epoch;
        }
        (epoch, state.has_begun)
    }

    /// Begins a call. `is_read`: it changes nothing.
    pub fn enter(self: &Arc<Self>, is_read: bool) -> Ticket {
        let (phase, waited_by, may_be_final) = (Mutex::new(Phase::New), AtomicU64::new(0), AtomicBool::new(false));
        let (call, is_ready, changed) = (OnceLock::new(), AtomicBool::new(false), Notify::new());
        let slot = Arc::new(Slot { phase, call, is_read, waited_by, may_be_final, is_ready, changed });
        let mut state = self.state.lock();
        state.last_number += 1;
        let number = state.last_number;
        state.slots.insert(number, slot.clone());
        self.on_enter.notify_one();
        Ticket { calls: self.clone(), number, slot }
    }

    /// Processes the effects of an entry that leads to `revision`.
    pub(super) fn apply(&self, effects: &[Effect], revision: u64) {
        let concerns =
            |effect: &Effect| matches!(effect, Effect::Call { .. } | Effect::Reply { .. } | Effect::Epoch(_));
        if !effects.iter().any(concerns) {
            return;
        }
        let state = &mut *self.state.lock();
        let is_new = Some(revision) > state.reported;
        state.seen = state.seen.max(revision);
        for effect in effects {
            match effect {
                Effect::Call { number, outcome } if is_new => self.settle(state, *number, outcome),
                Effect::Reply { number, reply } => state.replied(*number, reply, revision),
                Effect::Epoch(epoch) if is_new => {
                    state.end_epochs_before(epoch.unwrap_or(u64::MAX));
                    self.open(state, *epoch);
                }
                // A report has shown a later epoch, in which writes may be on their way.
                Effect::Epoch(Some(epoch)) => state.end_epochs_before(*epoch),
                _ => {}
            }
        }
    }

    fn open(&self, state: &mut State, epoch: Option<u64>) {
        state.enter(epoch);
        // All calls of earlier epochs are applied or can no longer reach the log.
        state.slots.retain(|_, slot| *slot.phase.lock() != Phase::Answered);
        if epoch.is_none() {
            state.cancelling.clear();
            let waiting = state.slots.values().filter(|slot| matches!(*slot.phase.lock(), Phase::Waiting(_)));
            waiting.for_each(|slot| slot.set(Phase::New));
        }
        self.on_epoch.notify_waiters();
        self.on_finish.notify();
    }

    fn settle(&self, state: &mut State, number: u64, outcome: &Outcome) {
        if !state.has_begun {
            return;
        }
        match outcome {
            Outcome::Held => state.is_held = true,
            Outcome::Done { reply, call } => state.unacknowledged += reply.len() + call.len(),
            Outcome::Waiting { .. } | Outcome::Cancelled | Outcome::Ready => {}
        }
        if state.is_held || state.unacknowledged > 0 {
            self.on_outcome.notify_one();
        }
        #[cfg(madsim)]
        let number = if mutants::on(Mutant::LastWaiterFirst) && matches!(outcome, Outcome::Done { .. }) {
            let waits = |slot: &Slot| matches!(*slot.phase.lock(), Phase::Waiting(_));
            state.slots.iter().rfind(|(_, slot)| waits(slot)).map_or(number, |(last, _)| *last)
        } else {
            number
        };
        let slot = state.slots.get(&number).cloned();
        let Some(slot) = slot else { return self.unclaimed(state, number, outcome) };
        slot.may_be_final.fetch_or(matches!(outcome, Outcome::Held), SeqCst);
        if matches!(outcome, Outcome::Ready) {
            slot.is_ready.store(true, SeqCst);
            return slot.changed.notify_waiters();
        }
        let mut phase = slot.phase.lock();
        *phase = match (&*phase, outcome) {
            (Phase::New | Phase::Proposed { .. }, Outcome::Waiting { timeout_ms, call }) => {
                slot.waits(call, *timeout_ms)
            }
            (Phase::New | Phase::Proposed { .. } | Phase::Waiting(_), Outcome::Done { reply, call }) => {
                Phase::Done { reply: reply.clone(), call: call.clone() }
            }
            (Phase::Answered, Outcome::Done { .. }) => {
                state.slots.remove(&number);
                Phase::Over
            }
            (Phase::Proposed { .. } | Phase::Waiting(_), Outcome::Cancelled) => Phase::Cancelled,
            (Phase::Cancelled, _) => return self.unclaimed(state, number, outcome),
            _ => return,
        };
        drop(phase);
        slot.changed.notify_waiters();
    }

    /// Handles an outcome whose client has disconnected.
    fn unclaimed(&self, state: &mut State, number: u64, outcome: &Outcome) {
        match outcome {
            Outcome::Waiting { .. } => state.cancel(number),
            Outcome::Done { reply, call } => {
                state.undelivered.push(UndeliveredReply { reply: reply.clone(), call: call.clone() });
            }
            Outcome::Held | Outcome::Ready => return,
            Outcome::Cancelled => {
                state.cancelling.remove(&number);
                return self.on_finish.notify();
            }
        }
        self.notify_executor();
    }

    fn notify_executor(&self) {
        self.on_cancel.notify_one();
        self.on_undelivered.notify_one();
    }

    /// Waits for outcomes that have to be acknowledged, and returns the revision up to which this member has all. Unless a
    /// client waits for the acknowledgement, collects further outcomes for `delay`. One task may wait.
    pub async fn to_acknowledge(&self, delay: Duration) -> u64 {
        self.until_outcomes(1).await;
        let _ = tokio::time::timeout(delay, self.until_outcomes(URGENT_BYTES)).await;
        let mut state = self.state.lock();
        (state.is_held, state.unacknowledged) = (false, 0);
        state.seen
    }

    async fn until_outcomes(&self, bytes: usize) {
        let is_due = |state: &State| state.is_held || state.unacknowledged >= bytes;
        while !is_due(&self.state.lock()) {
            self.on_outcome.notified().await;
        }
    }

    /// Waits for calls that have to be cancelled. One task may wait.
    pub async fn to_cancel(&self) -> Vec<u64> {
        loop {
            let numbers = std::mem::take(&mut self.state.lock().to_cancel);
            if !numbers.is_empty() {
                return numbers;
            }
            self.on_cancel.notified().await;
        }
    }

    /// Waits for calls whose clients have disconnected, and returns them in the order in which they ran. One task may
    /// wait.
    pub async fn undelivered(&self) -> Vec<UndeliveredReply> {
        loop {
            {
                let mut state = self.state.lock();
                let undelivered = std::mem::take(&mut state.undelivered);
                state.gives_back = !undelivered.is_empty();
                if state.gives_back {
                    return undelivered;
                }
            }
            self.on_finish.notify();
            self.on_undelivered.notified().await;
        }
    }

    /// Whether no call of a disconnected client can still pop an element, and all popped elements are put back.
    pub fn are_finished(&self) -> bool {
        let state = self.state.lock();
        state.cancelling.is_empty() && !state.gives_back && state.undelivered.is_empty()
    }

    /// Waits until [`Calls::are_finished`].
    pub async fn finished(&self) {
        self.on_finish.until(|| self.are_finished()).await;
    }

    /// Ends all calls because this member was removed from its group, and will not learn their outcomes. Call it again
    /// for later calls.
    pub fn end(&self) {
        self.end_at(0);
    }

    /// The same in a group with this feature level, which decides whether popped elements go back.
    pub(crate) fn end_at(&self, level: Level) {
        let mut state = self.state.lock();
        state.to_cancel.clear();
        for slot in state.slots.values() {
            let phase = slot.phase.lock().clone();
            let is_put_back = level >= KEPT_OUTCOMES
                && !slot.may_be_final.load(SeqCst)
                && slot.call.get().is_some_and(|call| is_pop(call));
            match phase {
                Phase::Proposed { epoch, missed: false } => slot.set(Phase::Proposed { epoch, missed: true }),
                Phase::Waiting(_) if !slot.is_read && !is_put_back => slot.set(Phase::Missed),
                _ => {}
            }
        }
        state.settle_writes(|_| true, &Fate::Missed);
        self.open(&mut state, None);
    }

    /// Queues calls again whose cancellation has failed.
    pub fn cancel_later(&self, numbers: Vec<u64>) {
        self.state.lock().to_cancel.extend(numbers);
    }

    /// Ends a call whose client has disconnected or has received its reply.
    fn leave(&self, number: u64, slot: &Slot) {
        let mut state = self.state.lock();
        let phase = std::mem::replace(&mut *slot.phase.lock(), Phase::Cancelled);
        if phase == Phase::Answered {
            *slot.phase.lock() = phase;
            return;
        }
        state.slots.remove(&number);
        match phase {
            Phase::Proposed { .. } | Phase::Waiting(_) => state.cancel(number),
            Phase::Done { reply, call } => state.undelivered.push(UndeliveredReply { reply, call }),
            _ => return,
        }
        drop(state);
        self.notify_executor();
    }
}

/// A client's blocking call. If it is dropped before the client has a reply, the call is cancelled.
pub struct Ticket {
    calls: Arc<Calls>,
    number: u64,
    slot: Arc<Slot>,
}

impl Ticket {
    /// Returns the next step. Call it again after [`Step::Open`], and if the outcome of a proposal is unknown.
    pub fn next(&self) -> Step {
        let state = self.calls.state.lock();
        let mut phase = self.slot.phase.lock();
        match (&*phase, state.epoch) {
            (Phase::Waiting(timeout_ms), _) => Step::Wait(*timeout_ms),
            (Phase::New, None) => Step::Open(None),
            // An epoch that removes all calls and outcomes may still be on its way.
            (Phase::New, Some(epoch)) if epoch < state.last_reset => Step::Open(Some(epoch)),
            (Phase::Proposed { epoch, .. }, current) if current.is_none_or(|current| current == *epoch) => {
                Step::Open(Some(*epoch))
            }
            (Phase::Missed | Phase::Proposed { missed: true, .. }, _) => {
                *phase = Phase::Missed;
                Step::GiveUp
            }
            (Phase::New | Phase::Proposed { .. }, Some(epoch)) => {
                *phase = Phase::Proposed { epoch, missed: false };
                self.slot.waited_by.store(0, SeqCst);
                Step::Propose(CallId { owner: self.calls.owner().unwrap_or_default(), epoch, number: self.number })
            }
            _ => Step::Wait(0),
        }
    }

    /// Continues a call that has waited in another shard.
    pub fn resume(&self, call: Bytes) {
        let _ = self.slot.call.set(call);
    }

    /// The call as it waited before, if it has to be proposed again.
    pub fn call(&self) -> Option<&Bytes> {
        self.slot.call.get()
    }

    /// The leader has sent the reply, and the client gets it.
    pub fn answered(&self) {
        let mut phase = self.slot.phase.lock();
        *phase = match *phase {
            Phase::Done { .. } | Phase::Over => Phase::Over,
            _ => Phase::Answered,
        };
    }

    /// The leader has answered that the call waits. `revision` includes the call.
    pub fn waited_by(&self, revision: u64) {
        let mut state = self.calls.state.lock();
        if matches!(*self.slot.phase.lock(), Phase::Proposed { .. }) {
            self.slot.waited_by.store(revision, SeqCst);
            state.unseen.push(self.number);
        }
    }

    /// Returns whether the outcome is lost: nobody can determine any more if the call has run.
    pub fn is_missed(&self) -> bool {
        *self.slot.phase.lock() == Phase::Missed
    }

    /// True if the call has certainly not run and never will.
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
        self.slot.may_be_final.store(true, SeqCst);
        self.calls.cancel_later(vec![self.number]);
        self.calls.on_cancel.notify_one();
    }

    /// Waits until the call is settled. The caller must deliver the reply to the client.
    pub async fn settled(&self) -> CallOutcome {
        loop {
            let changed = self.slot.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            {
                let mut phase = self.slot.phase.lock();
                match std::mem::replace(&mut *phase, Phase::Over) {
                    Phase::Done { reply, .. } => return CallOutcome::Done(reply),
                    before => *phase = before,
                }
                match *phase {
                    Phase::Cancelled => return CallOutcome::Cancelled,
                    Phase::New | Phase::Missed | Phase::Proposed { missed: true, .. } => return CallOutcome::Lost,
                    _ => {}
                }
            }
            changed.await;
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.calls.leave(self.number, &self.slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Calls {
        /// Processes the effects of the next entry.
        pub(super) fn applied(&self, effects: &[Effect]) {
            let revision = self.state.lock().seen + 1;
            self.apply(effects, revision);
        }
    }

    /// The state after these units, at a later revision than the entries of any test.
    pub(super) fn snapshot(units: &[Bytes]) -> quorate_keyspace::View {
        let later = vec![quorate_keyspace::encode_expire_unit(std::iter::empty()); 100];
        let (mut keyspace, mut entry) = (quorate_keyspace::Keyspace::new(1, [0, 0]), bytes::BytesMut::new());
        let stamp = quorate_keyspace::entry::Stamp { time_ms: 1, seed: 1 };
        quorate_keyspace::entry::encode_entry_at(0, stamp, &[&later[..], units].concat(), &mut entry);
        keyspace.apply(&entry, false).unwrap();
        keyspace.view()
    }

    pub(super) fn done(number: u64) -> Effect {
        let outcome = Outcome::Done { reply: Bytes::from_static(b"+1\r\n"), call: Bytes::from_static(b"call") };
        Effect::Call { number, outcome }
    }

    pub(super) fn waiting(number: u64) -> Effect {
        Effect::Call { number, outcome: Outcome::Waiting { timeout_ms: 0, call: Bytes::from_static(b"call") } }
    }

    pub(super) fn left_over(calls: &Calls) -> (Vec<u64>, usize) {
        let mut state = calls.state.lock();
        (std::mem::take(&mut state.to_cancel), std::mem::take(&mut state.undelivered).len())
    }

    /// The calls of a member in its first epoch.
    pub(super) fn begun() -> (Arc<Calls>, u64) {
        let calls = Arc::new(Calls::default());
        calls.begin(7);
        let (epoch, keep) = calls.next_epoch(1);
        assert!(!keep, "the process before may have left calls");
        calls.applied(&[Effect::Epoch(None), Effect::Epoch(Some(epoch))]);
        (calls, epoch)
    }

    #[test]
    fn calls_of_the_process_before_are_ignored() {
        let calls = Arc::new(Calls::default());
        calls.begin(7);
        calls.applied(&[Effect::Epoch(Some(5)), waiting(1), done(1), waiting(2)]);
        assert_eq!((left_over(&calls), calls.epoch()), ((vec![], 0), None));
        assert_eq!(calls.enter(false).next(), Step::Open(None));
    }

    #[test]
    fn a_proposal_is_repeated_only_after_the_log_has_reported_a_later_epoch() {
        let (calls, epoch) = begun();
        let (lost, ran) = (calls.enter(false), calls.enter(false));
        for ticket in [&lost, &ran] {
            assert!(matches!(ticket.next(), Step::Propose(CallId { owner: 7, epoch: at, .. }) if at == epoch));
            assert_eq!(ticket.next(), Step::Open(Some(epoch)));
        }
        let (next, keep) = calls.next_epoch(0);
        assert!(keep && next > epoch);
        calls.applied(&[done(ran.number), Effect::Epoch(Some(next))]);
        assert!(matches!(lost.next(), Step::Propose(id) if id.epoch == next));
        assert_eq!(ran.next(), Step::Wait(0));
    }

    #[test]
    fn what_no_client_receives_is_cancelled_or_given_back() {
        let (calls, _) = begun();
        let tickets: Vec<Ticket> = (0..4).map(|_| calls.enter(false)).collect();
        tickets.iter().for_each(|ticket| assert!(matches!(ticket.next(), Step::Propose(_))));
        calls.applied(&[waiting(1), done(2), waiting(3)]);
        tickets[3].answered();
        drop(tickets);
        assert_eq!(left_over(&calls), (vec![1, 3], 1));
        // The client of the last one has its reply. The third was served before it could be cancelled.
        calls.applied(&[done(4), done(3)]);
        assert_eq!(left_over(&calls), (vec![], 1));
        assert!(calls.state.lock().slots.is_empty());
    }

    #[tokio::test]
    async fn calls_that_the_group_has_removed_are_proposed_again() {
        let (calls, epoch) = begun();
        let ticket = calls.enter(false);
        ticket.next();
        calls.applied(&[waiting(1)]);
        assert_eq!(ticket.next(), Step::Wait(0));
        calls.applied(&[Effect::Epoch(None)]);
        assert_eq!((ticket.settled().await, ticket.next()), (CallOutcome::Lost, Step::Open(None)));
        assert_eq!(ticket.call().map(|call| &call[..]), Some(&b"call"[..]), "as it waited");
        let (next, keep) = calls.next_epoch(0);
        assert!(keep && next > epoch);
        calls.applied(&[Effect::Epoch(Some(next))]);
        assert!(matches!(ticket.next(), Step::Propose(_)));
        calls.applied(&[waiting(1), done(1)]);
        assert_eq!(ticket.settled().await, CallOutcome::Done(Bytes::from_static(b"+1\r\n")));
    }

    #[tokio::test]
    async fn at_level_3_a_call_that_may_have_run_before_a_snapshot_is_not_repeated() {
        let (calls, _) = begun();
        let ticket = calls.enter(false);
        ticket.next();
        calls.applied(&[waiting(1)]);
        calls.replaced(&snapshot(&[]), 3);
        assert_eq!((ticket.settled().await, ticket.next()), (CallOutcome::Lost, Step::GiveUp));
        assert!(ticket.is_missed());
        // A read can run twice.
        let (calls, _) = begun();
        let ticket = calls.enter(true);
        ticket.next();
        calls.applied(&[waiting(1)]);
        calls.replaced(&snapshot(&[]), 3);
        assert_eq!((ticket.settled().await, ticket.next()), (CallOutcome::Lost, Step::Open(None)));
    }

    #[test]
    fn a_reply_of_the_leader_counts_although_a_snapshot_comes_before_the_report() {
        let (calls, epoch) = begun();
        let ticket = calls.enter(false);
        ticket.next();
        ticket.answered();
        calls.replaced(&snapshot(&[quorate_keyspace::encode_open_unit(7, epoch, false)]), 3);
        drop(ticket);
        calls.applied(&[done(1)]);
        assert_eq!(left_over(&calls), (vec![], 0));
    }

    #[tokio::test]
    async fn a_removed_member_settles_calls_that_are_on_their_way() {
        let (calls, _) = begun();
        let ticket = calls.enter(false);
        ticket.next();
        calls.end();
        assert_eq!(ticket.settled().await, CallOutcome::Lost);
        assert!(ticket.may_have_written());
    }

    #[test]
    fn a_removed_member_knows_only_of_an_unacknowledged_pop_that_it_has_no_effect() {
        type Event = fn(&Calls, &Ticket);
        let nothing: Event = |_, _| {};
        let held: Event = |calls, _| calls.applied(&[Effect::Call { number: 1, outcome: Outcome::Held }]);
        let cases = [
            ("BLPOP a 0", KEPT_OUTCOMES, nothing, false),
            ("BLPOP a 0", KEPT_OUTCOMES, held, true),
            ("BLPOP a 0", KEPT_OUTCOMES, |_, ticket| ticket.cancel(), true),
            ("BLPOP a 0", KEPT_OUTCOMES - 1, nothing, true),
            ("BLMOVE a b LEFT LEFT 0", KEPT_OUTCOMES, nothing, true),
        ];
        for (line, level, happens, is_missed) in cases {
            let (calls, epoch) = begun();
            let ticket = calls.enter(false);
            let Step::Propose(id) = ticket.next() else { panic!("it has an epoch") };
            let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            let call = quorate_keyspace::entry::encode_call_unit(id, quorate_keyspace::Proto::Resp2, 0, &words);
            let state = snapshot(&[quorate_keyspace::encode_open_unit(7, epoch, false), call]);
            calls.replaced(&state, 3);
            happens(&calls, &ticket);
            assert_eq!(ticket.next(), Step::Wait(0));
            calls.end_at(level);
            assert_eq!(ticket.is_missed(), is_missed, "{line} at level {level}");
        }
    }
}
