//! Examples for the expiry oracle. Times are in nanoseconds, as in a run.

use crate::invariants::expiry;
use crate::record::history::{Act, Ret};
use crate::record::trace::Trace;
use crate::{Op, done, op, text};

const MS: u64 = 1_000_000;
/// The true time at the start, in milliseconds.
const EPOCH: u64 = 1_700_000_000_000;

fn finds(ops: &[Op], right: bool) -> bool {
    let trace = Trace::begin();
    let precision = expiry::Precision { percent: 0, slack: 2 * MS, epoch: EPOCH * MS };
    expiry::check(ops, right.then_some(precision), &trace);
    !trace.take().violations.is_empty()
}

fn set(call: u64, ret: u64, ms: u64) -> Op {
    done(1, call * MS, ret * MS, &[(0, Act::SetPx("a;".into(), ms))], &[Ret::Done])
}

fn asked(act: Act, call: u64, ret: u64, answer: Ret) -> Op {
    done(2, call * MS, ret * MS, &[(0, act)], &[answer])
}

#[test]
fn a_value_shown_before_its_expiry_is_correct() {
    let ops = [
        asked(Act::Get, 1, 2, Ret::Nil),
        set(10, 20, 100),
        asked(Act::Get, 30, 109, text("a;")),
        asked(Act::Pttl, 60, 61, Ret::Int(60)),
        asked(Act::Get, 111, 125, Ret::Nil),
        asked(Act::SetNx("b;".into()), 130, 140, Ret::Done),
        asked(Act::Get, 300, 301, text("b;")),
    ];
    assert!(!finds(&ops, true));
}

#[test]
fn values_shown_too_long_or_too_short_are_detected() {
    let late = [set(10, 20, 100), asked(Act::Get, 125, 126, text("a;"))];
    assert!(finds(&late, true));
    assert!(!finds(&late, false), "a clock may be slow");
    let early = [set(10, 20, 100), asked(Act::Get, 50, 60, Ret::Nil)];
    assert!(finds(&early, true));
    let again = [set(10, 20, 100), set(90, 95, 100), asked(Act::Get, 150, 160, Ret::Nil)];
    assert!(finds(&again, true), "the second write lasts longer");
    let unknown = op(
        3,
        5 * MS,
        u64::MAX,
        &[(0, Act::SetPx("c;".into(), 10))],
        crate::record::history::Outcome::Unknown("lost".into()),
    );
    assert!(!finds(&[unknown, early[0].clone(), early[1].clone()], true), "it may have come later, and be gone");
}

#[test]
fn a_time_to_live_never_grows() {
    let grown = [set(10, 20, 100), asked(Act::Pttl, 30, 31, Ret::Int(120))];
    assert!(finds(&grown, false), "so much was never asked for");
    let stands = [set(10, 20, 100), asked(Act::Pttl, 80, 81, Ret::Int(90))];
    assert!(finds(&stands, true), "it was less by then");
    assert!(!finds(&stands, false));
}

#[test]
fn a_moment_to_expire_at_is_judged_by_the_true_time() {
    let set = |at: u64| done(1, 10 * MS, 20 * MS, &[(0, Act::SetPxAt("a;".into(), EPOCH + at))], &[Ret::Done]);
    let fine = [set(100), asked(Act::Get, 30, 99, text("a;")), asked(Act::Pttl, 60, 61, Ret::Int(40))];
    assert!(!finds(&fine, true));
    assert!(!finds(&[set(5), asked(Act::Get, 30, 31, Ret::Nil)], true), "it was over before it was written");
    for wrong in [
        asked(Act::Get, 50, 60, Ret::Nil),
        asked(Act::Get, 110, 111, text("a;")),
        asked(Act::Pttl, 60, 61, Ret::Int(3_600_000)),
        asked(Act::Pttl, 60, 61, Ret::Int(5)),
    ] {
        assert!(finds(&[set(100), wrong.clone()], true), "{wrong}");
        assert!(!finds(&[set(100), wrong], false), "a majority of the clocks may be wrong");
    }
}
