//! Catches up with this member's calls without their entries: from a snapshot, or from a report of the leader.
//!
//! Invariant: each outcome is processed once, from an entry or from a report, whichever comes first.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;

use quorate_keyspace::level::KEPT_OUTCOMES;
use quorate_keyspace::snapshot::CallReport;
use quorate_keyspace::{Level, Outcome, View};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::{Calls, Fate, Phase, Slot};

impl Calls {
    /// Handles a snapshot. `level` is the feature level of the state that it replaces.
    pub(in crate::shard) fn replaced(&self, view: &View, level: Level) {
        let Some(owner) = self.owner() else { return };
        self.skipped(&CallReport::of(view, owner, self.seen()), level);
    }

    /// Handles entries that this member will never see. The report describes the state after them.
    pub(in crate::shard) fn skipped(&self, report: &CallReport, level: Level) {
        let fate = Fate::Missed;
        #[cfg(madsim)]
        let fate = if mutants::on(Mutant::GapMeansNotRun) { Fate::NotDone } else { fate };
        self.state.lock().settle_writes(|write| !write.follows(report), &fate);
        self.catch_up(report, level);
    }

    /// This member knows the outcomes up to this revision.
    pub fn seen(&self) -> u64 {
        self.state.lock().seen
    }

    /// Processes a report, unless this member knows a later state. `level` is the feature level of this member's state.
    pub fn catch_up(&self, report: &CallReport, level: Level) {
        let state = &mut *self.state.lock();
        if report.revision < state.seen {
            return;
        }
        // Then a call that the report lacks has changed nothing.
        let has_all_outcomes = level >= KEPT_OUTCOMES;
        let seen = std::mem::replace(&mut state.seen, report.revision);
        let epoch = state.epoch;
        state.reported = Some(report.revision);
        state.enter_epoch(report.epoch);
        self.on_epoch.notify_waiters();
        state.cancelling.clear();
        self.on_finish.notify();
        let mut present = BTreeSet::new();
        for (revision, number, outcome) in &report.calls {
            #[cfg(madsim)]
            if mutants::on(Mutant::KeptOutcomeIgnored) && matches!(outcome, Outcome::Done { .. }) {
                continue;
            }
            present.insert(*number);
            if *revision > seen || matches!(outcome, Outcome::Waiting { .. } | Outcome::Ready) {
                self.settle(state, *number, outcome);
            }
        }
        for (_, slot) in state.slots.iter().filter(|(number, _)| !present.contains(number)) {
            slot.handle_absence(report, has_all_outcomes);
        }
        // Within an epoch, the outcome of an answered call may still follow.
        if state.epoch != epoch {
            state.slots.retain(|_, slot| *slot.phase.lock() != Phase::Answered);
        }
    }

    /// Waits until a call is in progress. One task may wait.
    pub async fn until_busy(&self) {
        let is_idle = || {
            let state = self.state.lock();
            state.slots.is_empty() && state.cancelling.is_empty()
        };
        while is_idle() {
            self.on_enter.notified().await;
        }
    }

    /// Whether a call began to wait before the revision `applied`, and this member has not seen it. Then it has ended
    /// without a kept outcome, in entries that this member has skipped, and only another report can show that.
    pub fn has_skipped_a_call(&self, applied: u64) -> bool {
        let state = &mut *self.state.lock();
        let is_proposed = |slot: &Slot| matches!(*slot.phase.lock(), Phase::Proposed { .. });
        state.unseen.retain(|number| state.slots.get(number).is_some_and(|slot| is_proposed(slot)));
        state.unseen.iter().any(|number| (1..=applied).contains(&state.slots[number].waited_by.load(SeqCst)))
    }
}

impl Slot {
    /// Handles a report in which the call neither waits nor has an outcome.
    fn handle_absence(&self, report: &CallReport, has_all_outcomes: bool) {
        let mut phase = self.phase.lock();
        let has_waited = (1..=report.revision).contains(&self.waited_by.load(SeqCst));
        *phase = match *phase {
            Phase::Waiting(_) if has_all_outcomes || self.is_read => Phase::New,
            Phase::Waiting(_) => Phase::Missed,
            Phase::Proposed { epoch, missed: false } if has_all_outcomes => {
                if report.epoch == Some(epoch) && !has_waited {
                    // It may still be on its way.
                    return;
                }
                Phase::New
            }
            Phase::Proposed { .. } if self.is_read => Phase::New,
            Phase::Proposed { epoch, .. } => Phase::Proposed { epoch, missed: true },
            _ => return,
        };
        drop(phase);
        self.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use quorate_keyspace::Effect;

    use super::super::tests::{begun, done, left_over, waiting};
    use super::super::{CallOutcome, Step, Ticket};
    use super::*;

    fn report(revision: u64, epoch: Option<u64>, calls: &[(u64, Effect)]) -> CallReport {
        let call = |(revision, effect): &(u64, Effect)| {
            let Effect::Call { number, outcome } = effect else { panic!("no call") };
            (*revision, *number, outcome.clone())
        };
        CallReport { revision, epoch, is_suspended: false, calls: calls.iter().map(call).collect() }
    }

    fn proposed<const N: usize>(calls: &std::sync::Arc<Calls>) -> [Ticket; N] {
        let tickets = [(); N].map(|()| calls.enter(false));
        tickets.iter().for_each(|ticket| assert!(matches!(ticket.next(), Step::Propose(_))));
        tickets
    }

    #[tokio::test]
    async fn each_outcome_is_processed_once_from_entries_and_reports() {
        let (calls, epoch) = begun();
        let [early, late, gone] = proposed(&calls);
        calls.apply(&[waiting(1), waiting(2), waiting(3), done(1)], 10);
        assert!(matches!(early.settled().await, CallOutcome::Done(_)));
        drop((early, gone));
        let kept = report(20, Some(epoch), &[(10, done(1)), (15, done(2)), (20, done(3))]);
        calls.catch_up(&kept, KEPT_OUTCOMES);
        assert_eq!(late.settled().await, CallOutcome::Done(Bytes::from_static(b"+1\r\n")));
        drop(late);
        calls.catch_up(&kept, KEPT_OUTCOMES);
        calls.apply(&[done(2), done(3)], 20);
        calls.catch_up(&report(15, None, &[(15, done(2))]), KEPT_OUTCOMES);
        assert_eq!((left_over(&calls).1, calls.epoch()), (1, Some(epoch)), "only the third is put back");
        assert_eq!(calls.to_acknowledge(Duration::ZERO).await, 20);
    }

    #[test]
    fn a_call_without_an_outcome_is_proposed_again_once_it_cannot_run() {
        let (calls, epoch) = begun();
        let [waited, confirmed, on_its_way] = proposed(&calls);
        calls.apply(&[waiting(1)], 10);
        confirmed.waited_by(25);
        calls.catch_up(&report(20, Some(epoch), &[]), KEPT_OUTCOMES);
        assert_eq!([&waited, &confirmed, &on_its_way].map(Ticket::has_not_run), [true, false, false]);
        assert!(!calls.has_skipped_a_call(24) && calls.has_skipped_a_call(25));
        calls.catch_up(&report(25, Some(epoch), &[]), KEPT_OUTCOMES);
        assert!(confirmed.has_not_run() && !on_its_way.has_not_run() && !calls.has_skipped_a_call(25));
        calls.catch_up(&report(30, None, &[]), KEPT_OUTCOMES);
        assert_eq!(on_its_way.next(), Step::Open(None));
    }

    #[test]
    fn no_call_is_proposed_before_a_second_first_epoch() {
        let calls = std::sync::Arc::new(Calls::default());
        calls.begin(7);
        let [(first, _), (second, _)] = [calls.next_epoch(1), calls.next_epoch(1)];
        calls.applied(&[Effect::Epoch(Some(first))]);
        let ticket = calls.enter(false);
        assert_eq!(ticket.next(), Step::Open(Some(first)));
        calls.catch_up(&report(20, Some(second), &[]), KEPT_OUTCOMES);
        assert!(matches!(ticket.next(), Step::Propose(id) if id.epoch == second));
    }

    #[tokio::test]
    async fn the_log_still_settles_writes_after_a_report() {
        let (calls, _) = begun();
        let (mut ran, mut lost) = (calls.begin_write().unwrap(), calls.begin_write().unwrap());
        let (next, _) = calls.next_epoch(0);
        calls.catch_up(&report(20, Some(next), &[]), KEPT_OUTCOMES);
        let later = calls.begin_write().unwrap();
        calls.apply(&[Effect::Reply { number: ran.number, reply: Bytes::new() }, Effect::Epoch(Some(next))], 20);
        assert_eq!((ran.fate().await, lost.fate().await), (Fate::Done(Bytes::new()), Fate::NotDone));
        assert!(calls.awaits(later.number));
    }
}
