//! Locks that state their lifetime, and that hold the units of several clients.

use bytes::Bytes;
use quorate_keyspace::entry::{UnitKind, encode_ping_unit};
use quorate_keyspace::steps::{Step, StepReply, batch_replies, encode_batch};
use quorate_keyspace::{CallId, Decision, Proto, ShardLock, encode_call_unit, encode_open_unit, level, slot_of};

use crate::common::{Member, admitted_unit, fingerprint, shown, user_unit, words};

fn step(shard: &mut Member, step: &Step<'_>) -> StepReply {
    let entry = shard.entry(&[step.encode()]);
    StepReply::decode(shard.keyspace.apply(&entry, true).unwrap().remove(0))
}

/// Locks a key for a batch. With `gathers`, a lock without units returns the key's value.
fn lock(shard: &mut Member, key: &str, gathers: bool, units: &[Bytes]) -> StepReply {
    let (part, slots) = (encode_batch(units.iter().map(|unit| (None, &unit[..]))), Some(vec![slot_of(key.as_bytes())]));
    let lock = ShardLock { coordinator: 1, slots, gathers, part: &part, is_batch: true, ..ShardLock::default() };
    step(shard, &Step::TakeLock(9, lock, Vec::from_iter(units.is_empty().then_some(key.as_bytes()))))
}

fn decide(shard: &mut Member, values: &[&[u8]]) -> (Decision, Vec<String>) {
    let decision = Decision { participants: vec![2], revision: 100, time: shard.now_ms, ..Decision::default() };
    let StepReply::Committed(decision, reply) = step(shard, &Step::Decide(9, decision, values.to_vec())) else {
        panic!("the lock is gone");
    };
    (decision, batch_replies(&reply).iter().map(|reply| String::from_utf8_lossy(reply).into_owned()).collect())
}

fn block(shard: &mut Member, line: &str) {
    shard.apply(encode_open_unit(7, 1, false));
    shard.apply(encode_call_unit(CallId { owner: 7, epoch: 1, number: 1 }, Proto::Resp2, 0, &words(line)));
}

#[test]
fn a_lifetime_survives_a_snapshot_and_needs_level_5() {
    let lock = ShardLock { coordinator: 1, part: &encode_ping_unit(), lifetime_ms: Some(7000), ..ShardLock::default() };
    let unit = Step::TakeLock(9, lock, Vec::new()).encode();
    let mut shard = Member::newest();
    shard.apply(unit.clone());
    assert_eq!(shard.restored().keyspace.lock_lifetime_ms(9), Some(7000));
    let mut old = Member::at_level(level::SHARDS);
    let entry = old.entry(&[unit]);
    assert!(old.keyspace.apply(&entry, true).is_err());
}

#[test]
fn each_unit_of_a_batch_has_its_own_user() {
    let mut shard = Member::newest();
    shard.apply(user_unit("eve", "on ~* +@all -decr"));
    let script = ["EVAL return(redis.pcall('decr',KEYS[1])) 1 a"];
    let units = ["default", "eve", "default"].map(|user| admitted_unit(&shard.admission(user), &script));
    assert!(matches!(lock(&mut shard, "a", false, &units), StepReply::Granted { .. }));
    let (mut follower, (_, replies)) = (shard.restored(), decide(&mut shard, &[]));
    assert!(replies[0] == ":-1\r\n" && replies[1].starts_with('-') && replies[2] == ":-2\r\n", "{replies:?}");
    decide(&mut follower, &[]);
    assert_eq!(fingerprint(&follower.keyspace), fingerprint(&shard.keyspace));

    shard.apply(user_unit("eve", "on ~* +@all"));
    assert!(matches!(lock(&mut shard, "a", false, &units), StepReply::Refused(_)), "the second admission is outdated");
    assert!(!shard.keyspace.has_locks());
}

#[test]
fn a_waiting_call_runs_between_the_units_and_commands_of_a_batch() {
    let (push, pop) = ("RPUSH a 1", "LPOP a");
    for (kind, units, expected) in [
        (UnitKind::Batch, &[&[push, pop][..]][..], ":1\r\n$-1\r\n"),
        (UnitKind::Transaction, &[&[push][..], &[pop][..]][..], "*1\r\n:1\r\n*1\r\n$-1\r\n"),
    ] {
        let mut shard = Member::newest();
        block(&mut shard, "BLPOP a 0");
        let units: Vec<Bytes> = units.iter().map(|lines| shard.unit(kind, &[], lines)).collect();
        lock(&mut shard, "a", false, &units);
        assert_eq!(decide(&mut shard, &[]).1.concat(), expected);
    }
}

#[test]
fn a_batch_with_remote_reads_returns_the_changes_of_all_units() {
    let (mut coordinator, mut other) = (Member::newest(), Member::newest());
    other.run("RPUSH b 1 2 3");
    let units = [(); 2].map(|()| coordinator.unit(UnitKind::Transaction, &[], &["LMOVE b a LEFT RIGHT"]));
    lock(&mut coordinator, "a", true, &units);
    let StepReply::Granted { values: Some(values), .. } = lock(&mut other, "b", true, &[]) else { panic!("no lock") };
    let (decision, replies) = decide(&mut coordinator, &[&values]);
    assert_eq!(replies, ["*1\r\n$1\r\n1\r\n", "*1\r\n$1\r\n2\r\n"]);
    step(&mut other, &Step::Commit(9, decision));
    assert_eq!([coordinator.run("LLEN a"), coordinator.run("EXISTS b")], [shown(b":2\r\n"), shown(b":0\r\n")]);
    other.expect("RPOP b", "$1\r\n3\r\n");

    block(&mut other, "BLPOP b 0");
    assert!(matches!(lock(&mut other, "b", true, &[]), StepReply::Refused(_)), "a unit could overtake the call");
}
