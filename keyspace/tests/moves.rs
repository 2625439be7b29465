//! The steps of moves and of transactions across shards, between two keyspaces.

use quorate_keyspace::entry::{UnitKind, encode_level_unit, encode_ping_unit, encode_setting_unit, has_steps};
use quorate_keyspace::steps::{Step, StepReply};
use quorate_keyspace::{Decision, Keyspace, LEVEL, Level, Lock, Move, Obstacle, Parcel, bucket_of, level, slot_of};

use crate::common::{Member, fingerprint, shown};

/// A source with the keys `a` and `b`, and a new shard.
pub fn shards() -> (Member, Member) {
    shards_at(LEVEL)
}

pub fn shards_at(level: Level) -> (Member, Member) {
    let (mut source, mut target) =
        (Member::at_level(level), Member::over(Keyspace::new(16, [7, 11]).without_buckets()));
    source.run("MSET a 1 b 2");
    target.apply(source.keyspace.founding().unwrap().encode());
    (source, target)
}

/// Begins to move the bucket of `a`.
pub fn release(source: &mut Member) {
    source.apply(Step::Release(Move { number: 1, to: 2, buckets: bucket_of(slot_of(b"a")), is_first: true }).encode());
}

pub fn adopt(source: &Member, target: &mut Member) -> String {
    target.keyspace.offer(Parcel::of(1, &source.keyspace.released(1).unwrap()));
    target.apply(Step::Adopt(source.keyspace.adoption(1, &mut Vec::new()).unwrap()).encode())
}

fn lock(shard: &mut Member, key: Option<&str>, part: &[u8]) -> Option<Obstacle> {
    let slots = key.map(|key| vec![slot_of(key.as_bytes())]);
    let entry =
        shard.entry(&[Step::Lock(9, Lock { coordinator: 1, slots, gathers: false, part }, Vec::new()).encode()]);
    assert!(has_steps(&entry), "it would not be synced");
    Obstacle::of(&shard.keyspace.apply(&entry, true).unwrap()[0])
}

fn obstacle_to(shard: &mut Member, line: &str) -> Option<Obstacle> {
    let entry = shard.entry(&[shard.unit(UnitKind::Batch, &[], &[line])]);
    Obstacle::of(&shard.keyspace.apply(&entry, true).unwrap()[0])
}

#[test]
fn level_4_refuses_a_change_log_with_shards_in_the_words_of_its_release() {
    let turn_on = encode_setting_unit("change-log", 1);
    let (mut logged, _) = shards_at(4);
    logged.apply(turn_on.clone());
    assert_eq!(logged.keyspace.why_unsplittable().unwrap().text(), "ERR its change log is on");

    let (mut split, mut target) = shards_at(4);
    release(&mut split);
    adopt(&split, &mut target);
    let lock = Step::Lock(9, Lock { coordinator: 1, slots: None, gathers: false, part: &turn_on }, Vec::new());
    let refusal = shown(b"-ERR the change log needs a tenant with one shard; nothing was changed\r\n");
    assert_eq!(target.apply(lock.encode()), refusal);
}

#[test]
fn a_watched_key_never_gets_its_revision_again_in_the_target() {
    let (mut source, mut target) = shards();
    (0..20).for_each(|_| _ = source.run("INCR a"));
    let watch = [source.watch("a")];
    release(&mut source);
    adopt(&source, &mut target);
    assert_eq!(target.transaction(&watch, &["EXISTS a"]), shown(b"*1\r\n:1\r\n"));
    for _ in 0..40 {
        target.run("INCR a");
        assert_eq!(target.transaction(&watch, &["EXISTS a"]), shown(b"*-1\r\n"));
    }
}

#[test]
fn an_expired_key_stays_gone_in_a_target_with_an_earlier_clock() {
    let (mut source, mut target) = shards();
    source.run("PEXPIRE a 100");
    source.now_ms += 200;
    release(&mut source);
    adopt(&source, &mut target);
    target.expect("SETNX a new", ":1\r\n");
}

#[test]
fn repeated_steps_change_nothing() {
    let (mut source, mut target) = shards();
    release(&mut source);
    assert_eq!(obstacle_to(&mut source, "INCR a"), Some(Obstacle::Moved(1)));
    adopt(&source, &mut target);
    target.expect("INCR a", ":2\r\n");
    adopt(&source.restored(), &mut target);
    target.expect("INCR a", ":3\r\n");
    source.apply(Step::Drop(1).encode());
    release(&mut source);
    assert_eq!(source.keyspace.layout().outgoing, None);
    source.expect("INCR b", ":3\r\n");
}

#[test]
fn a_move_waits_for_a_lock_and_takes_its_changes_along() {
    let (mut source, mut target) = shards();
    let part = source.unit(UnitKind::Transaction, &[], &["INCR a"]);
    assert_eq!(lock(&mut source, Some("a"), &part), None);
    release(&mut source);
    let mut source = source.restored();
    assert_eq!(obstacle_to(&mut source, "INCR a"), Some(Obstacle::Locked));
    assert!(source.keyspace.released(1).is_none());
    source.apply(Step::Commit(9, Decision { time: source.now_ms, ..Decision::default() }).encode());
    adopt(&source, &mut target);
    target.expect("INCR a", ":3\r\n");
}

#[test]
fn an_aborted_transaction_cannot_commit() {
    let (mut source, _) = shards();
    let part = source.unit(UnitKind::Transaction, &[], &["INCR a"]);
    assert_eq!(lock(&mut source, Some("a"), &part), None);
    source.apply(Step::Abort(9).encode());
    source.apply(Step::Decide(9, Decision::default(), Vec::new()).encode());
    source.expect("INCR a", ":2\r\n");
}

#[test]
fn a_new_shard_takes_no_lock_that_would_keep_it_from_adopting() {
    let (mut source, mut target) = shards();
    assert_eq!(lock(&mut target, None, &encode_ping_unit()), Some(Obstacle::Moved(0)));
    release(&mut source);
    assert_eq!(adopt(&source, &mut target), shown(b"+OK\r\n"));
}

#[test]
fn level_5_and_restores_drop_the_copies_of_watched_keys_that_level_4_has_left() {
    let (mut source, mut target) = shards_at(level::SHARDS);
    source.run("EXPIRE a 1000");
    release(&mut source);
    adopt(&source, &mut target);
    source.apply(Step::Drop(1).encode());
    // Version 0.3.0 also requested `a` if the transaction only watched it.
    let part = source.unit(UnitKind::Transaction, &[], &["INCR b"]);
    let lock_of = |key: &[u8]| Lock { coordinator: 1, slots: Some(vec![slot_of(key)]), gathers: true, part: &part };
    source.apply(Step::Lock(9, lock_of(b"b"), Vec::new()).encode());
    let entry = target.entry(&[Step::Lock(9, lock_of(b"a"), vec![&b"a"[..]]).encode()]);
    let reply = StepReply::decode(target.keyspace.apply(&entry, true).unwrap().remove(0));
    let StepReply::Granted { values: Some(values), .. } = reply else { panic!("no lock") };
    let decision = Decision { time: source.now_ms, ..Decision::default() };
    source.apply(Step::Decide(9, decision.clone(), vec![&values[..]]).encode());
    target.apply(Step::Commit(9, decision).encode());
    target.expect("DEL a", ":1\r\n");
    assert_eq!(source.keyspace.keys(), 2, "level 4 must keep the copy");
    assert_eq!(Keyspace::join(&[source.keyspace.view(), target.keyspace.view()]).unwrap().keys(), 1);

    let mut follower = source.restored();
    for replica in [&mut source, &mut follower] {
        replica.apply(encode_level_unit(LEVEL));
        assert_eq!((replica.keyspace.keys(), replica.keyspace.next_due_ms()), (1, None));
    }
    assert_eq!(fingerprint(&source.keyspace), fingerprint(&follower.keyspace));
    source.expect("INCR b", ":4\r\n");
}
