//! Examples for the serializability check: histories to reject and to accept.

use crate::invariants::transactions::{Anomaly, PipelineOrder, judge_under};
use crate::record::history::{Act, Op, Outcome, Ret};
use crate::{append, done, op, text};

fn judge(ops: &[Op]) -> Result<(), Anomaly> {
    judge_under(PipelineOrder::Strict, ops)
}

#[test]
fn a_pipeline_must_take_effect_in_order() {
    let first = |key, outcome| op(1, 0, 20, &[(key, append("a;"))], outcome);
    let rest = [
        done(1, 0, 20, &[(1, append("b;"))], &[Ret::Int(2)]),
        done(2, 5, 10, &[(1, Act::Get)], &[text("b;")]),
        done(2, 11, 15, &[(0, Act::Get)], &[Ret::Nil]),
    ];
    let history = |first: Op| [&[first][..], &rest].concat();
    let overtaken = history(first(0, Outcome::Done(vec![Ret::Int(2)])));
    assert!(judge(&overtaken).is_err());
    assert_eq!(judge_under(PipelineOrder::Key, &overtaken), Ok(()));
    assert_eq!(judge(&history(first(0, Outcome::Unknown("lost".into())))), Ok(()));
    let on_one_key = history(first(1, Outcome::Done(vec![Ret::Int(4)])));
    assert!(judge_under(PipelineOrder::Key, &on_one_key).is_err());
}

#[test]
fn a_serializable_history_has_no_cycle() {
    let mut ops = vec![
        done(1, 0, 10, &[(0, append("a;")), (1, append("b;"))], &[Ret::Int(2), Ret::Int(2)]),
        done(2, 5, 30, &[(0, Act::Get), (1, Act::Get)], &[Ret::Nil, Ret::Nil]),
        done(2, 40, 50, &[(0, append("c;")), (0, Act::Get)], &[Ret::Int(4), text("a;c;")]),
        // It took effect, as a read shows, although its client got no reply.
        op(3, 42, u64::MAX, &[(1, append("d;"))], Outcome::Unknown("lost".into())),
        done(1, 60, 70, &[(1, Act::Get)], &[text("b;d;")]),
    ];
    assert_eq!(judge(&ops), Ok(()));
    // After a WATCH of the current value.
    let mut watched = done(4, 80, 90, &[(0, append("e;"))], &[Ret::Int(6)]);
    watched.watched = Some((0, text("a;c;")));
    ops.push(watched);
    assert_eq!(judge(&ops), Ok(()));
}

#[test]
fn write_skew_is_detected() {
    // Write skew, which no single key shows.
    let ops = [
        done(1, 0, 20, &[(0, Act::Get), (1, append("b;"))], &[Ret::Nil, Ret::Int(2)]),
        done(2, 0, 20, &[(1, Act::Get), (0, append("a;"))], &[Ret::Nil, Ret::Int(2)]),
    ];
    let anomaly = judge(&ops).unwrap_err();
    assert_eq!(anomaly.ops.len(), 2);
}

#[test]
fn a_partly_visible_transaction_is_detected() {
    let ops = [
        done(1, 0, 20, &[(0, append("a;")), (1, append("b;"))], &[Ret::Int(2), Ret::Int(2)]),
        done(2, 0, 20, &[(0, Act::Get), (1, Act::Get)], &[text("a;"), Ret::Nil]),
    ];
    assert!(judge(&ops).is_err());
}

#[test]
fn a_stale_read_is_detected() {
    let write = done(1, 0, 10, &[(0, append("a;"))], &[Ret::Int(2)]);
    let late = done(2, 11, 20, &[(0, Act::Get)], &[Ret::Nil]);
    assert!(judge(&[write.clone(), late]).is_err());
    let at_the_same_time = done(2, 9, 20, &[(0, Act::Get)], &[Ret::Nil]);
    assert_eq!(judge(&[write, at_the_same_time]), Ok(()));
}

#[test]
fn what_was_watched_must_still_be_there() {
    let first = done(1, 0, 10, &[(0, append("a;"))], &[Ret::Int(2)]);
    let mut second = done(2, 5, 20, &[(0, append("b;"))], &[Ret::Int(4)]);
    second.watched = Some((0, Ret::Nil));
    assert!(judge(&[first, second]).is_err());
}

#[test]
fn contradictory_orders_and_lengths_are_detected() {
    let reads = [
        done(1, 0, 10, &[(0, Act::Get)], &[text("a;b;")]),
        done(2, 0, 10, &[(0, Act::Get)], &[text("b;")]),
        op(3, 0, u64::MAX, &[(0, append("b;"))], Outcome::Unknown("lost".into())),
    ];
    assert!(judge(&reads).unwrap_err().text.contains("different orders"));
    let appends =
        [done(1, 0, 10, &[(0, append("a;"))], &[Ret::Int(2)]), done(2, 0, 10, &[(0, append("b;"))], &[Ret::Int(2)])];
    assert!(judge(&appends).unwrap_err().text.contains("2 bytes"));
}
