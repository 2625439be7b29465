//! Calls that only notify, and calls that do not wait: the parts of a blocking command with keys of several slots.

use crate::common::{Member, shown, words};
use bytes::Bytes;
use quorate_keyspace::commands::DividedCommand;
use quorate_keyspace::entry::encode_attempt_unit;
use quorate_keyspace::snapshot::CallReport;
use quorate_keyspace::{
    Admission, ApplyOptions, CallId, Effect, Outcome, Proto, UnitKind, encode_cancel_unit, encode_open_unit,
    encode_suspend_unit, encode_waiting_call_unit,
};

const OWNER: u128 = 7;
const OTHER: u128 = 8;
const NONE: [u64; 0] = [];

fn member() -> Member {
    let mut member = Member::newest();
    [OWNER, OTHER].into_iter().for_each(|owner| drop(member.apply(encode_open_unit(owner, 1, false))));
    member
}

fn line(text: &str) -> Vec<Bytes> {
    words(text).into_iter().map(Bytes::from).collect()
}

/// Applies a unit, and returns the calls of [`OWNER`] that it notifies.
fn notified(member: &mut Member, unit: Bytes) -> Vec<u64> {
    let entry = member.entry(&[unit]);
    let options = ApplyOptions { owner: Some(OWNER), ..ApplyOptions::default() };
    let ready = |effect| match effect {
        Effect::Call { number, outcome: Outcome::Ready } => Some(number),
        _ => None,
    };
    member.keyspace.apply_with(&entry, options).unwrap().effects.into_iter().filter_map(ready).collect()
}

fn add(member: &mut Member, owner: u128, number: u64, text: &str) -> Vec<u64> {
    let command = DividedCommand::parse(&line(text), 0).unwrap();
    let call = command.notifying_call(0, &Vec::from_iter(0..command.sources().len()));
    notified(member, encode_waiting_call_unit(CallId { owner, epoch: 1, number }, &call).unwrap())
}

fn run(member: &mut Member, text: &str) -> Vec<u64> {
    let unit = member.unit(UnitKind::Batch, &[], &[text]);
    notified(member, unit)
}

#[test]
fn a_key_notifies_as_many_calls_as_it_has_elements() {
    let member = &mut member();
    (1..=3).for_each(|number| assert_eq!(add(member, OWNER, number, "BLPOP a b 0"), NONE));
    assert_eq!(add(member, OWNER, 4, "BZPOPMIN a b 0"), NONE);
    assert_eq!(run(member, "RPUSH b 1"), [1]);
    assert_eq!(run(member, "RPUSH b 2"), [1, 2]);
    assert_eq!(notified(member, encode_cancel_unit(OWNER, &[1])), [2, 3]);
    assert_eq!(run(member, "DEL b"), NONE);
    assert_eq!(run(member, "SET a 1"), NONE);
    *member = member.restored();
    assert_eq!(run(member, "RPUSH b 1"), [2], "a call keeps its place");
    assert_eq!(run(member, "SWAPDB 0 1"), NONE);
    assert_eq!(run(member, "ZADD a 1 x"), [4]);
    assert_eq!(add(member, OWNER, 5, "BLPOP other b 0"), NONE);
    assert_eq!(run(member, "SWAPDB 0 1"), [2]);
}

#[test]
fn the_calls_of_a_lost_member_keep_nothing_from_others() {
    let member = &mut member();
    assert_eq!(run(member, "RPUSH a 1"), NONE);
    add(member, OTHER, 1, "BLPOP a b 0");
    assert_eq!(add(member, OWNER, 2, "BLPOP a b 0"), NONE);
    assert_eq!(notified(member, encode_suspend_unit(OTHER, 1, true)), [2]);
    assert_eq!(notified(member, encode_suspend_unit(OTHER, 1, false)), NONE);
    assert_eq!(notified(member, encode_open_unit(OTHER, 2, false)), [2]);
}

#[test]
fn a_stream_notifies_all_readers_and_one_consumer_for_each_entry() {
    let member = &mut member();
    run(member, "XGROUP CREATE s g 0 MKSTREAM");
    let lines = ["XREAD BLOCK 0 STREAMS s 0", "XREAD BLOCK 0 STREAMS s +", "XREAD BLOCK 0 STREAMS s 5"];
    let lines = lines.into_iter().chain(["XREADGROUP GROUP g c BLOCK 0 STREAMS s >"; 2]);
    (1..).zip(lines).for_each(|(number, text)| assert_eq!(add(member, OWNER, number, text), NONE));
    assert_eq!(run(member, "XADD s 1 f v"), [1, 2, 4]);
    assert_eq!(run(member, "XREADGROUP GROUP g c STREAMS s >"), [1, 2]);
    assert_eq!(run(member, "DEL s"), [4, 5]);
}

#[test]
fn a_report_shows_the_calls_that_are_ready() {
    let member = &mut member();
    add(member, OWNER, 1, "BLPOP a b 0");
    add(member, OWNER, 2, "BLPOP a c 0");
    run(member, "RPUSH c 1");
    let report = CallReport::decode(&CallReport::of(&member.restored().keyspace, OWNER, 0).encode()).unwrap();
    let ready = report.calls.iter().filter(|(.., outcome)| *outcome == Outcome::Ready);
    assert_eq!(Vec::from_iter(ready.map(|(_, number, _)| *number)), [2]);
}

#[test]
fn an_attempt_pops_but_does_not_wait() {
    let member = &mut member();
    let attempt = |member: &mut Member, number| {
        let id = CallId { owner: OWNER, epoch: 1, number };
        member.apply(encode_attempt_unit(id, Proto::Resp2, &Admission::DEFAULT, 0, &line("BLPOP a 0")))
    };
    assert_eq!(attempt(member, 1), shown(b"*-1\r\n"));
    run(member, "RPUSH a 1");
    assert_eq!(attempt(member, 2), shown(b"*2\r\n$1\r\na\r\n$1\r\n1\r\n"));
}
