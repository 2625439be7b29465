//! Moves between the lists of two shards, whose locks return only the ends of the lists.

use quorate_keyspace::steps::{Step, StepReply};
use quorate_keyspace::{Decision, ShardLock, UnitKind, slot_of};

use crate::common::Member;

pub fn step(shard: &mut Member, step: &Step<'_>) -> StepReply {
    let entry = shard.entry(&[step.encode()]);
    StepReply::decode(shard.keyspace.apply(&entry, true).unwrap().remove(0))
}

/// Runs a move whose coordinator has the key `a` with the element `x`, and `other` the key `b`. Returns its reply.
/// `other` gets the decision a second late.
fn run_move(other: &mut Member, line: &str) -> String {
    let mut coordinator = Member::newest();
    coordinator.run("RPUSH a x");
    let part = coordinator.unit(UnitKind::Transaction, &[], &[line]);
    let lock = |key: &[u8]| {
        let slots = Some(vec![slot_of(key)]);
        ShardLock { coordinator: 1, slots, gathers: true, part: &part, list_ends: Some(1), ..ShardLock::default() }
    };
    step(&mut coordinator, &Step::TakeLock(9, lock(b"a"), Vec::new()));
    let granted = step(other, &Step::TakeLock(9, lock(b"b"), vec![&b"b"[..]]));
    let StepReply::Granted { values: Some(values), .. } = granted else { panic!("no lock") };
    let decision = Decision { participants: vec![2], revision: 100, time: other.now_ms, ..Decision::default() };
    let decided = step(&mut coordinator, &Step::Decide(9, decision, vec![&values[..]]));
    let StepReply::Committed(decision, reply) = decided else { panic!("the lock is gone") };
    other.now_ms += 1000;
    other.expire_due(10);
    step(other, &Step::Commit(9, decision));
    String::from_utf8_lossy(&reply).replace("\r\n", " ")
}

/// A shard that has run these commands 100 ms ago.
fn shard_after(lines: [&str; 2]) -> Member {
    let mut shard = Member::newest();
    lines.into_iter().for_each(|line| _ = shard.run(line));
    shard.now_ms += 100;
    shard
}

#[test]
fn a_key_that_has_expired_counts_as_missing() {
    for lines in [["RPUSH b 1 2 3 4", "PEXPIRE b 100"], ["HSET b f v", "HPEXPIRE b 100 FIELDS 1 f"]] {
        assert_eq!(run_move(&mut shard_after(lines), "LMOVE b a LEFT LEFT"), "*1 $-1 ", "{lines:?}");
        let mut shard = shard_after(lines);
        assert_eq!(run_move(&mut shard, "LMOVE a b LEFT LEFT"), "*1 $1 x ", "{lines:?}");
        shard.expect("LRANGE b 0 -1", "*1\r\n$1\r\nx\r\n");
        shard.expect("PTTL b", ":-1\r\n");
    }
}

#[test]
fn a_list_keeps_its_ttl_even_if_that_ends_before_the_commit() {
    for (expire, length) in [("PEXPIRE b 101", ":0\r\n"), ("PEXPIRE b 1101", ":3\r\n")] {
        let mut shard = shard_after(["RPUSH b 1 2 3 4", expire]);
        assert_eq!(run_move(&mut shard, "LMOVE b a LEFT LEFT"), "*1 $1 1 ");
        shard.expect("LLEN b", length);
        shard.now_ms += 1;
        shard.expire_due(10);
        assert_eq!(shard.keyspace.keys(), 0);
    }
}
