//! Two shards apply their parts of a link's commands. The second has the keys with the tag `{q}`.

use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::select;
use quorate_keyspace::entry::encode_link_unit;
use quorate_keyspace::keyspace::link::{Batch, Division};
use quorate_keyspace::steps::Step;
use quorate_keyspace::{Colocation, Decision, Link, LinkRoute, LinkStep, ShardLock};

use crate::colocation::split;
use crate::common::Member;
use crate::links::{following, resp, step};

const KEYS: &[&str] = &["a", "b", "{q}c", "{q}d"];
const LINES: &str = "RPOPLPUSH $ %|RPOPLPUSH $ %|LMOVE $ % LEFT RIGHT|LMOVE $ % LEFT LEFT|LPOP $ 3|RPOP $|LPUSH $ #|\
    RPUSH $ # 1 2 3 4 5 6 7 8 9 10 11 12|RPUSH $ # 21 22 23 24 25 26 27 28 29|LREM $ 1 5|RENAME $ %|RENAMENX $ %|COPY $ % DB 1|\
    MOVE $ 1|SWAPDB 0 1|DEL $ %|MSETNX $ # % #|PEXPIREAT $ 400000000000#|SADD $ 1 #|SMOVE $ % 1|SUNIONSTORE $ % a|SORT $ STORE %";

fn shards() -> [Member; 2] {
    let mut first = Member::newest();
    step(&mut first, &LinkStep::Set(following()));
    let second = split(&mut first, "q");
    [first, second]
}

/// Returns the refusal of the lock, if there is one.
fn commit(shard: &mut Member, step: &LinkStep<'_>) -> Result<(), String> {
    let part = encode_link_unit(7, shard.keyspace.link().unwrap().version, step);
    let lock = ShardLock { coordinator: 1, part: &part, ..ShardLock::default() };
    let reply = shard.apply(Step::TakeLock(1, lock, Vec::new()).encode());
    shard.apply(Step::Commit(1, Decision { time: shard.now_ms, ..Decision::default() }).encode());
    if reply.starts_with('-') { Err(reply) } else { Ok(()) }
}

/// Sends each part twice, with the same version.
fn send(shards: &mut [Member; 2], commands: Vec<u8>) {
    let (link, owners) =
        (shards[0].keyspace.link().unwrap().clone(), shards.each_ref().map(|one| one.keyspace.layout().buckets));
    let batch =
        Batch { commands: commands.into(), link, shard: 0, owners: owners.into(), colocation: Colocation::NONE };
    let mut answers = Vec::new();
    if let Division::Needs(queries) = batch.divide(&[]).unwrap() {
        answers.extend(queries.iter().map(|(at, query)| Bytes::from(query.answer(&shards[*at].keyspace).unwrap())));
    }
    let Division::Parts(parts, to) = batch.divide(&answers).unwrap() else { panic!("the batch was cut") };
    for at in [0, 1, 0, 1] {
        let route =
            LinkRoute { buckets: owners[at], from: batch.link.positions[0].offset, to, progress: 1, needs_trial: true };
        commit(&mut shards[at], &LinkStep::Routed { shard: 0, route, bytes: &parts[at].commands }).unwrap();
    }
}

fn batches() -> impl Strategy<Value = Vec<Vec<String>>> {
    let line = (select(Vec::from_iter(LINES.split('|'))), select(KEYS), select(KEYS), 100..999u32)
        .prop_map(|(line, one, other, n)| line.replace('$', one).replace('%', other).replace('#', &n.to_string()));
    prop::collection::vec(prop::collection::vec(line, 1..16), 1..8)
}

proptest! {
    #[test]
    fn the_parts_have_the_effect_of_their_batch_once(batches in batches()) {
        let (mut source, mut shards) = (Member::newest(), shards());
        for mut lines in batches {
            // A source sends only the commands that have changed something.
            lines.retain(|line| {
                let reply = source.run(line);
                !reply.starts_with('-') && (reply != r":0\r\n" || line.contains("STORE"))
            });
            send(&mut shards, resp(&Vec::from_iter(lines.iter().map(String::as_str))));
            for (db, (nth, key)) in KEYS.iter().enumerate().flat_map(|key| [(0, key), (1, key)]) {
                let value = |member: &Member| {
                    member.keyspace.stored(db, key.as_bytes()).map(|key| (key.outline(), key.digest()))
                };
                prop_assert_eq!(value(&source), value(&shards[nth / 2]), "{} in database {}", key, db);
            }
        }
    }
}

#[test]
fn only_a_failure_without_a_trial_needs_a_new_load() {
    let ([_, mut shard], bytes) = (shards(), resp(&["INCR {q}n", "SCRIPT LOAD return", "LPOP {q}n"]));
    let routed = |needs_trial| LinkStep::Routed {
        shard: 0,
        route: LinkRoute { needs_trial, ..LinkRoute::default() },
        bytes: &bytes,
    };
    let stop = LinkStep::Set(Link { error: "full".into(), failed_shard: Link::BETWEEN_COMMANDS, ..following() });
    assert!(commit(&mut shard, &routed(true)).unwrap_err().contains("cannot apply LPOP"));
    assert_eq!(shard.keyspace.keys(), 0);
    for step in [&stop, &LinkStep::Set(following()), &routed(false), &stop] {
        commit(&mut shard, step).unwrap();
    }
    assert!(commit(&mut shard, &LinkStep::Set(following())).is_err() && shard.keyspace.why_unsplittable().is_some());
    commit(&mut shard, &LinkStep::Set(Link { is_loading: true, ..following() })).unwrap();
}

#[test]
fn a_command_across_shards_ignores_its_keys_in_other_databases() {
    let mut shards = shards();
    send(&mut shards, resp(&["SETRANGE a 40000000 x"]));
    send(&mut shards, resp(&["APPEND a x", "SELECT 1", "SET a small", "RENAME a {q}c"]));
    assert_eq!(shards[1].keyspace.stored(1, b"{q}c").unwrap().outline(), ("string", 5, None));
}
