//! Colocation rules: changing them, and what they mean for scripts, scans and moves. `determinism.rs` compares random
//! commands with and without rules.

use std::collections::BTreeSet;

use quorate_keyspace::base::resp::put_command;
use quorate_keyspace::entry::{encode_call_unit, encode_link_unit, encode_open_unit, encode_ping_unit};
use quorate_keyspace::steps::Step;
use quorate_keyspace::{
    ALL_BUCKETS, Admission, CallId, Decision, Keyspace, Link, LinkPosition, LinkStep, Move, Obstacle, Parcel, Proto,
    ShardLock, UnitKind, bucket_of, slot_of,
};

use crate::chunking::Checkpoint;
use crate::common::{Member, admitted_unit, fingerprint, restore, words};
use crate::links::{following, step};

const OK: &str = r"+OK\r\n";

pub fn colocate(member: &mut Member, rules: &[&str]) -> String {
    member.apply(Step::Colocate(rules.iter().map(|rule| (*rule).to_owned()).collect()).encode())
}

fn release(source: &mut Member, buckets: u128) -> String {
    source.apply(Step::Release(Move { number: 1, to: 2, buckets, is_first: true }).encode())
}

/// Moves the bucket of these bytes to a new shard, and returns that.
pub fn split(source: &mut Member, hashed: &str) -> Member {
    let mut target = Member::over(Keyspace::new(16, [7, 11]).without_buckets());
    target.apply(source.keyspace.founding().unwrap().encode());
    assert_eq!(release(source, bucket_of(slot_of(hashed.as_bytes()))), OK);
    let released = restore(&source.keyspace.released(1).unwrap());
    target.keyspace.offer(Parcel::of(1, &released));
    target.apply(Step::Adopt(source.keyspace.adoption(1, &mut Vec::new()).unwrap()).encode());
    target.restored()
}

fn obstacle_to(shard: &mut Member, line: &str) -> Option<Obstacle> {
    let entry = shard.entry(&[shard.unit(UnitKind::Batch, &[], &[line])]);
    Obstacle::of(&shard.keyspace.apply(&entry, true).unwrap()[0])
}

#[test]
fn a_checkpoint_follows_a_large_value_to_its_new_slot() {
    let (mut member, mut checkpoint) = (Member::newest(), Checkpoint::default());
    (0..100).for_each(|_| _ = member.run(&format!("RPUSH q:list {}", "x".repeat(1000))));
    for rules in [&[][..], &["q:"], &["q"], &[]] {
        colocate(&mut member, rules);
        checkpoint.take(&member.keyspace.view());
        assert_eq!(fingerprint(&checkpoint.load().unwrap()), fingerprint(&member.keyspace));
    }
}

#[test]
fn watches_and_waiting_calls_notice_no_change() {
    let mut member = Member::newest();
    member.run("SET q:watched 1");
    let watch = [member.watch("q:watched")];
    member.apply(encode_open_unit(5, 1, false));
    let id = CallId { owner: 5, epoch: 1, number: 1 };
    member.apply(encode_call_unit(id, Proto::Resp2, 0, &["BLMOVE", "q:wait", "q:active", "LEFT", "LEFT", "0"]));
    colocate(&mut member, &["q:"]);
    assert_eq!(member.transaction(&watch, &["RPUSH q:wait job"]), r"*1\r\n:1\r\n");
    member.expect("LRANGE q:active 0 -1", "*1\r\n$3\r\njob\r\n");
}

#[test]
fn a_scan_finds_every_key_although_the_rules_change() {
    let mut member = Member::newest();
    (0..300).for_each(|n| _ = member.run(&format!("SET q:{}:{n} 1", n % 7)));
    let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
    for page in 0.. {
        match page {
            8 => _ = colocate(&mut member, &["q:*:"]),
            20 => _ = colocate(&mut member, &[]),
            _ => {}
        }
        let reply = member.run(&format!("SCAN {cursor} COUNT 20"));
        let words: Vec<&str> = reply.split(r"\r\n").collect();
        found.extend(words.iter().filter(|word| word.starts_with("q:")).map(|key| (*key).to_owned()));
        words[2].clone_into(&mut cursor);
        if cursor == "0" {
            assert!(page > 20, "the scan has not restarted");
            break;
        }
    }
    assert_eq!(found.len(), 300);
}

#[test]
fn rules_do_not_change_during_a_load_a_lock_or_a_move() {
    let mut member = Member::newest();
    let loading = Link { id: 7, is_loading: true, positions: vec![LinkPosition::default()], ..Link::default() };
    step(&mut member, &LinkStep::Set(loading));
    assert!(colocate(&mut member, &["a"]).starts_with("-ERR it imports"));
    step(&mut member, &LinkStep::End);
    let lock = ShardLock { coordinator: 1, part: &encode_ping_unit(), ..ShardLock::default() };
    member.apply(Step::TakeLock(9, lock, Vec::new()).encode());
    assert_eq!(colocate(&mut member, &["a"]), "-LOCKED");
    member.apply(Step::Abort(9).encode());
    assert_eq!(colocate(&mut member, &["q:"]), OK);
    let mut target = split(&mut member, "q:");
    for shard in [&mut member, &mut target] {
        assert!(colocate(shard, &["a"]).starts_with("-ERR it has several shards"));
        assert_eq!(colocate(shard, &["q:"]), OK);
        assert_eq!(shard.keyspace.colocation().version(), 1);
    }
}

#[test]
fn a_shard_refuses_a_lock_that_was_planned_under_other_rules() {
    let mut member = Member::newest();
    colocate(&mut member, &["q:"]);
    let part = member.unit(UnitKind::Transaction, &[], &["INCR q:1"]);
    for (colocation, hashed, is_granted) in [(0, "q:1", false), (2, "q", false), (1, "q:", true)] {
        let slots = Some(vec![slot_of(hashed.as_bytes())]);
        let lock = ShardLock { coordinator: 1, slots, part: &part, colocation, ..ShardLock::default() };
        assert_eq!(member.apply(Step::TakeLock(9, lock, Vec::new()).encode()) != "-MOVED0", is_granted);
        assert_eq!(obstacle_to(&mut member.restored(), "INCR q:2"), is_granted.then_some(Obstacle::Locked));
    }
}

#[test]
fn a_split_waits_for_idempotency_records_of_earlier_rules() {
    let mut member = Member::newest();
    let once = |member: &mut Member, key: &str| {
        let admission = Admission { idempotency_key: Some(key.as_bytes()), ..Admission::DEFAULT };
        member.apply(admitted_unit(&admission, &["EVAL \"return redis.call('incr', ARGV[1])\" 0 q:n"]))
    };
    once(&mut member, "old");
    colocate(&mut member, &["q:"]);
    member.now_ms += 599_000;
    member = member.restored();
    assert_eq!([once(&mut member, "old"), once(&mut member, "new")], [r":1\r\n", r":2\r\n"]);
    assert!(release(&mut member, ALL_BUCKETS).starts_with("-ERR idempotency keys"));
    member.now_ms += 1000;
    let mut target = split(&mut member, "q:");
    target.now_ms = member.now_ms;
    assert_eq!(once(&mut target, "new"), r":2\r\n");
}

#[test]
fn a_script_may_use_all_keys_under_its_rule() {
    let mut source = Member::newest();
    source.run("MSET q:a:1 one q:a:2 two q:b:1 other");
    source.run("RPUSH q:a:ids 2 1");
    colocate(&mut source, &["q:*:"]);
    let mut target = split(&mut source, "q:a:");
    let script = |call: &str, keys: &str| format!("EVAL \"return redis.call({call})\" {keys}");
    // Declared, with a placeholder, and only as an argument.
    for keys in ["1 q:a:meta", "2 \"\" q:a:meta", "0 unrelated q:a:meta q:b:meta"] {
        target.expect(&script("'get', 'q:a:1'", keys), "$3\r\none\r\n");
        target.expect(&script("'keys', 'q:a:2*'", keys), "*1\r\n$5\r\nq:a:2\r\n");
        target.expect(&script("'sort', 'q:a:ids', 'get', 'q:a:*'", keys), "*2\r\n$3\r\none\r\n$3\r\ntwo\r\n");
        for call in ["'get', ''", "'get', 'q:b:1'", "'keys', 'q:a*'", "'dbsize'", "'sort', 'q:a:ids', 'get', 'q:*'"] {
            assert!(target.run(&script(call, keys)).starts_with("-CROSSSLOT"), "{call} with {keys}");
        }
        assert_eq!(obstacle_to(&mut source, &script("'get', 'q:a:1'", keys)), Some(Obstacle::Moved(1)));
    }
    let error = target.run(&script("'get', 'q:b:1'", "1 q:a:meta"));
    assert!(error.contains(r"run: quorate tenant set TENANT --colocate \'q:\'"), "{error}");
}

#[test]
fn the_error_of_a_script_advises_a_merge_only_below_level_7() {
    let with_merge =
        r"merge the shards with --shards 1 and then run: quorate tenant set TENANT --colocate \'q:*:\' --shards N";
    let without_merge = r"run: quorate tenant set TENANT --colocate \'q:*:\'";

    for (level, advice) in [(5, with_merge), (6, with_merge), (7, without_merge)] {
        let mut target = split(&mut Member::at_level(level), "q:a:meta");
        target.run("EVAL \"redis.call('set', KEYS[1], redis.pcall('get', 'q:a:1').err)\" 1 q:a:meta");

        let stored = target.run("GET q:a:meta");
        assert!(stored.ends_with(&format!(r"Declare each key, or {advice}\r\n")), "level {level}: {stored}");
    }
}

#[test]
fn the_error_of_a_script_has_no_advice_at_level_4() {
    let mut target = split(&mut Member::at_level(4), "q:a:meta");
    let error = target.run("EVAL \"return redis.call('get', 'q:a:1')\" 1 q:a:meta");
    assert!(error.starts_with("-CROSSSLOT") && !error.contains("colocate"), "{error}");
}

#[test]
fn one_shard_applies_the_commands_of_a_link_under_a_rule() {
    let mut source = Member::newest();
    colocate(&mut source, &["q:"]);
    let mut target = split(&mut source, "q:");
    let mut commands = Vec::new();
    for line in ["SET q:1 1", "RENAME q:1 q:2", "EVAL \"return redis.call('incr', ARGV[1])\" 0 q:2"] {
        let words = words(line);
        put_command(&mut commands, &words.iter().map(Vec::as_slice).collect::<Vec<_>>());
    }
    for shard in [&mut source, &mut target] {
        let parts = [LinkStep::Set(following()), LinkStep::Commands { shard: 0, is_partial: false, bytes: &commands }];
        for (version, part) in (0..).zip(parts) {
            let (id, part) = (u128::from(version), encode_link_unit(7, version, &part));
            let lock = ShardLock { coordinator: 1, part: &part, colocation: 1, ..ShardLock::default() };
            shard.apply(Step::TakeLock(id, lock, Vec::new()).encode());
            let decision = Decision { time: shard.now_ms, ..Decision::default() };
            shard.apply(Step::Commit(id, decision).encode());
        }
        assert!(shard.keyspace.link().unwrap().error.is_empty());
    }
    target.expect("GET q:2", "$1\r\n2\r\n");
    assert_eq!(source.keyspace.keys(), 0);
}
