//! Tests of [`Calls`] without a group, and the helpers that the tests of its other files share.

use std::sync::Arc;

use bytes::Bytes;
use quorate_keyspace::level::KEPT_OUTCOMES;
use quorate_keyspace::{CallId, Effect, Outcome};

use super::{CallOutcome, Calls, Step, Ticket};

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
    let stamp = quorate_keyspace::entry::Stamp { era: 0, time_ms: 1, seed: 1 };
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
