//! Budgets for reads, the estimates behind them, and replies in pieces.

#![expect(clippy::disallowed_types, reason = "the tests keep the account that a member keeps; nothing here is applied")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::common::Member;
use quorate_keyspace::reply::{Grant, LARGEST, Proto, ReplyBuf};
use quorate_keyspace::{ApplyOptions, Budget, CmdError, Moment, UnitKind};

const QUICK: Budget = Budget { steps: 100, bytes: 1000, first_bytes: 5000, must: false, may_need_memory: true };
const LONG: Budget = Budget { first_bytes: LARGEST, must: true, ..QUICK };

/// 1000 keys, a string of 1 MB, one of 2000 bytes, and a hash of 1000 fields.
fn filled() -> Member {
    let mut member = Member::default();
    let pairs: Vec<String> = (0..1000).map(|n| format!("f{n} v")).collect();
    member.run(&format!("MSET {}", pairs.join(" ")));
    member.run(&format!("HSET hash {}", pairs.join(" ")));
    member.run("SETRANGE long 1048575 x");
    member.run("SETRANGE short 1999 x");
    member
}

fn answered(member: &Member, kind: UnitKind, lines: &[&str], budget: Budget) -> (u32, usize, [u64; 2]) {
    let unit = member.unit(kind, &[], lines);
    let moment = Moment::new(member.now_ms, 1);
    let (answered, replies) = member.keyspace.read_unit(&moment, &unit, budget).unwrap();
    (answered, replies.len(), [moment.hits(), moment.misses()])
}

#[test]
fn a_read_beyond_the_budget_writes_nothing() {
    let member = filled();
    for line in
        ["KEYS nomatch*", "HGETALL hash", "GET long", "BITCOUNT long", "SCAN 0 COUNT 500", "MGET short short short"]
    {
        assert_eq!(answered(&member, UnitKind::Batch, &[line], QUICK), (0, 0, [0, 0]), "{line}");
        assert_eq!(answered(&member, UnitKind::Transaction, &["GET f1", line], QUICK).0, 0, "{line} in a transaction");
        assert_eq!(answered(&member, UnitKind::Batch, &["GET f1", line], QUICK), (1, 7, [1, 0]), "{line} behind a GET");
        assert_eq!(answered(&member, UnitKind::Batch, &[line], LONG).0, 1, "{line} where it must run");
    }
    for line in ["GET short", "STRLEN long", "HGET hash f1", "SCAN 0", "RANDOMKEY", "DBSIZE"] {
        assert_eq!(answered(&member, UnitKind::Batch, &[line], QUICK).0, 1, "{line}");
    }
    // One long read at a time; the next one queues again.
    assert_eq!(answered(&member, UnitKind::Batch, &["KEYS nomatch*"; 3], LONG).0, 1);
}

#[test]
fn each_argument_counts_whatever_the_command_does_with_it() {
    let mut member = filled();
    let keys = |count| format!("{} ", "none ".repeat(count));
    for name in ["EXISTS", "TOUCH", "MGET", "SINTER", "PING"].map(|name| name.to_owned() + " ") {
        let line = name.clone() + &keys(200);
        assert_eq!(answered(&member, UnitKind::Batch, &[&line], QUICK).0, 0, "{name}");
        assert_eq!(answered(&member, UnitKind::Transaction, &["GET f1", &line], QUICK).0, 0, "{name}");
    }
    let exists = |count| format!("EXISTS {}", keys(count));
    assert_eq!(answered(&member, UnitKind::Batch, &[&exists(200)], LONG).0, 1);
    // Several commands share a budget.
    assert_eq!(answered(&member, UnitKind::Batch, &[&*exists(100); 3], QUICK).0, 1);
    let mut long = |line: &str| {
        let unit = member.unit(UnitKind::Batch, &[], &["SET a b", line, "SET a b"]);
        let entry = member.entry(&[unit]);
        let work = member.keyspace.work_of_entry(&entry, ApplyOptions::default()).unwrap();
        (work.steps == u64::MAX, work.arguments)
    };
    assert_eq!(long(&format!("DEL {}", keys(1000))), (false, 1007));
    // What follows is not even decoded.
    assert_eq!(long(&format!("DEL {}", keys(50_000))), (true, 50_004));
}

#[test]
fn an_entry_is_estimated_before_it_is_applied() {
    let mut member = filled();
    let mut steps = |lines: &[&str], want_replies| {
        let unit = member.unit(UnitKind::Batch, &[], lines);
        let entry = member.entry(&[unit]);
        let options = ApplyOptions { replies: want_replies, ..ApplyOptions::default() };
        member.keyspace.work_of_entry(&entry, options).unwrap().steps
    };
    for line in ["SET long x", "SET long x EX 5", "DEL long hash", "INCR n", "SETRANGE new 500000000 x", "FLUSHALL"] {
        assert_eq!(steps(&[line], true), 0, "{line}");
    }
    for line in ["GETDEL long", "SET long x GET", "BITOP NOT new long"] {
        assert!(steps(&[line], false) >= 1000, "{line}");
    }
    // Followers create no replies.
    assert!(steps(&["SET a b", "KEYS *"], true) >= 1000 && steps(&["SET a b", "GET long"], true) >= 1000);
    assert_eq!(steps(&["SET a b", "KEYS *", "GET long"], false), 0);
    // The entry reads a value that it creates itself.
    assert_eq!(steps(&["SETRANGE new 500000000 x", "GET new"], true), u64::MAX);
    assert_eq!(steps(&["SETRANGE new 500000000 x", "BITOP NOT other new"], false), u64::MAX);
}

#[test]
fn pieces_contain_the_same_bytes_as_one_buffer() {
    let mut member = filled();
    member.run("SETRANGE longer 3500000 x");
    let lines = ["MGET f1 long longer f2 hash long", "HGETALL hash"];
    let unit = member.unit(UnitKind::Transaction, &[], &lines);
    let moment = Moment::new(member.now_ms, 1);
    let (_, whole) = member.keyspace.read_unit(&moment, &unit, LONG).unwrap();
    let asked = Arc::new(AtomicUsize::new(0));
    let counted = asked.clone();
    let mut out = ReplyBuf::asking(Grant::new(move |bytes| {
        counted.fetch_add(bytes, Relaxed);
        true
    }));
    assert_eq!(member.keyspace.read_unit_into(&moment, &unit, LONG, &mut out).unwrap(), 2);
    assert_eq!(out.written(), whole.len());
    let pieces = out.take_pieces();
    assert!(pieces.len() > 5 && pieces.iter().all(|piece| piece.len() <= (1 << 20) + 100));
    assert!(pieces.concat() == whole[..] && asked.load(Relaxed) >= whole.len());
}

#[test]
fn refused_replies_are_replaced_by_an_error() {
    let member = filled();
    let unit = member.unit(UnitKind::Transaction, &[], &["GET f1", "MGET long long long", "GET f2"]);
    let moment = Moment::new(member.now_ms, 1);
    let left = AtomicUsize::new(2_500_000);
    let take = move |bytes: usize| left.try_update(Relaxed, Relaxed, |left| left.checked_sub(bytes)).is_ok();
    let mut out = ReplyBuf::asking(Grant::new(take));
    member.keyspace.read_unit_into(&moment, &unit, LONG, &mut out).unwrap();
    let expected = format!("*3\r\n$1\r\nv\r\n-{}\r\n$1\r\nv\r\n", CmdError::NO_MEMORY_FOR_REPLY.text());
    assert_eq!(String::from_utf8(out.take_pieces().concat()).unwrap(), expected);
}

#[test]
fn a_buffer_of_pieces_truncates_to_any_mark() {
    let part = vec![b'x'; 700_000];
    for keep in 0..6 {
        let (mut pieces, mut flat) = (ReplyBuf::asking(Grant::new(|_| true)), ReplyBuf::new(Proto::Resp2));
        let mut marks = Vec::new();
        for _ in 0..6 {
            marks.push((pieces.mark(), flat.mark()));
            pieces.bulk(&part);
            flat.bulk(&part);
        }
        pieces.truncate(marks[keep].0);
        flat.truncate(marks[keep].1);
        pieces.ok();
        flat.ok();
        assert!(pieces.take_pieces().concat() == flat.bytes(), "{keep}");
    }
}
