//! The lock of a transaction across shards refuses a part that would reach a limit. A granted part runs to its end.

use bytes::Bytes;
use quorate_keyspace::entry::UnitKind;
use quorate_keyspace::steps::{Step, StepReply, encode_batch};
use quorate_keyspace::{CmdError, Decision, ShardLock, discarded_by_shard, level, slot_of};

use crate::common::{Member, fingerprint};
use crate::sites::sites;

const ENDLESS: &str = "EVAL \"while true do end\" 1 a";

fn limited(mut shard: Member) -> Member {
    shard.set("script-work-limit", 20);
    shard.set("write-memory-limit", 1 << 20);
    shard
}

fn apply(shard: &mut Member, step: &Step<'_>) -> Bytes {
    let entry = shard.entry(&[step.encode()]);
    shard.keyspace.apply(&entry, true).unwrap().remove(0)
}

fn lock_of(part: &[u8]) -> ShardLock<'_> {
    ShardLock { coordinator: 1, slots: Some(vec![slot_of(b"a")]), part, ..ShardLock::default() }
}

/// The error with which a shard refuses a lock.
fn refusal_of(shard: &mut Member, id: u128, lock: ShardLock<'_>) -> Option<CmdError> {
    match StepReply::decode(apply(shard, &Step::TakeLock(id, lock, Vec::new()))) {
        StepReply::Granted { .. } => None,
        StepReply::Refused(reply) => Some(CmdError::of_reply(&reply).unwrap()),
        other => panic!("{other:?}"),
    }
}

fn refusal(shard: &mut Member, id: u128, lines: &[&str]) -> Option<CmdError> {
    let part = shard.unit(UnitKind::Transaction, &[], lines);
    refusal_of(shard, id, lock_of(&part))
}

/// Commits a lock, and returns whether all its commands have succeeded.
fn commits(shard: &mut Member, id: u128) -> bool {
    let decision = Decision { revision: 1, time: shard.now_ms, ..Decision::default() };
    let reply = StepReply::decode(apply(shard, &Step::Commit(id, decision)));
    let StepReply::Committed(_, replies) = reply else { panic!("{reply:?}") };
    !replies.windows(2).any(|pair| pair == b"\n-")
}

#[test]
fn a_part_is_refused_exactly_if_one_shard_would_discard_it() {
    let scripts = Vec::from_iter((0..12).map(|nth| format!("EVAL \"for i = 1, {} do end\" 1 a", 20_000 << nth)));
    let mut parts = vec![vec!["SET a 1", ENDLESS]];
    for count in [1, 3, 12] {
        parts.extend(scripts.iter().map(|script| [vec!["SET a 1"], vec![script.as_str(); count]].concat()));
        parts.push([vec!["SETRANGE a 0 x", "BITOP NOT a {a}large"], vec!["COPY a {a}copy REPLACE"; count]].concat());
    }

    let mut refusals = 0;
    for lines in &parts {
        let mut shard = limited(Member::newest());
        shard.run(&format!("SET {{a}}large {}", "x".repeat(200_000)));
        let before = fingerprint(&shard.keyspace);
        let on_one_shard = shard.restored().transaction(&[], lines);

        match refusal(&mut shard, 9, lines) {
            Some(error) => {
                let discarded = discarded_by_shard(&error).unwrap();
                let (same_limit, _) = discarded.text().split_once(" in one of its shards").unwrap();
                assert!(on_one_shard.contains(same_limit), "{lines:?}: {on_one_shard}");
                assert_eq!(fingerprint(&shard.keyspace), before, "{lines:?}");
                refusals += 1;
            }
            None => assert!(on_one_shard.starts_with('*') && commits(&mut shard, 9), "{lines:?}: {on_one_shard}"),
        }
    }
    assert!((4..parts.len() - 4).contains(&refusals), "{refusals} of {}", parts.len());
}

#[test]
fn below_its_level_a_command_fails_alone() {
    let mut shard = limited(Member::at_level(level::CHARGED_READS));
    assert_eq!(refusal(&mut shard, 9, &["SET a 1", ENDLESS]), None);
    assert!(!commits(&mut shard, 9));
    shard.expect("GET a", "$1\r\n1\r\n");
}

#[test]
fn a_part_draws_the_random_numbers_of_its_trial() {
    let mut shard = limited(Member::newest());
    shard.run("SADD a good bad");
    let script = "EVAL \"if redis.call('srandmember', KEYS[1]) == 'bad' then while true do end end\" 1 a";

    let mut grants = 0;
    for id in 1..=40 {
        if refusal(&mut shard, id, &[script]).is_none() {
            assert!(commits(&mut shard, id));
            grants += 1;
        }
    }
    assert!((1..40).contains(&grants), "{grants}");
}

#[test]
fn the_grant_for_a_script_ends_when_its_key_expires() {
    let mut shard = Member::newest();
    shard.run("SET a 1 PX 50");
    let part = shard.unit(UnitKind::Transaction, &[], &["EVAL \"return redis.call('exists', KEYS[1])\" 1 a"]);

    let (_, valid_until_ms) =
        StepReply::decode_with_validity(apply(&mut shard, &Step::TakeLock(9, lock_of(&part), Vec::new())));

    assert_eq!(valid_until_ms, shard.now_ms + 50);
}

#[test]
fn a_batch_is_refused_if_any_of_its_transactions_reaches_a_limit() {
    let mut shard = limited(Member::newest());
    let units = [&["SET a 1"][..], &["INCR a", ENDLESS]].map(|lines| shard.unit(UnitKind::Transaction, &[], lines));
    let part = encode_batch(units.iter().map(|unit| (None, &unit[..])));

    assert!(refusal_of(&mut shard, 9, ShardLock { is_batch: true, ..lock_of(&part) }).is_some());
    shard.expect("EXISTS a", ":0\r\n");
}

#[test]
fn a_site_refuses_its_piece_of_an_mset_that_it_could_not_store() {
    let [mut site, _] = sites();
    let error = refusal(&mut site, 9, &[&format!("MSET a {}", "x".repeat(17 << 20))]).unwrap();
    assert!(error.text().contains("a tenant with sites limits"), "{error:?}");
}
