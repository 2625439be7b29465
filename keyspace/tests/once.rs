//! Units with a number: they run once, and the member that has sent them can produce their replies.

use crate::common::{Member, fingerprint, shown};
use bytes::Bytes;
use quorate_keyspace::{
    ApplyOptions, CallReply, Effect, Interests, LEVEL, Origin, UnitKind, encode_close_unit, encode_level_unit,
    encode_open_unit, encode_panic_unit, encode_setting_unit,
};

const OWNER: u128 = 7;

fn member() -> Member {
    let mut member = Member::default();
    member.apply(encode_level_unit(LEVEL));
    member.apply(encode_open_unit(OWNER, 1, false));
    member
}

fn once(epoch: u64, number: u64, unit: &[u8]) -> Bytes {
    assert!(Origin::fits(unit));
    let origin = Origin { owner: OWNER, once: Some((epoch, number)), client: None };
    [&origin.encode(), unit].concat().into()
}

/// What a member that is no leader learns from an entry: numbers and replies.
fn learned(member: &mut Member, owner: u128, entry: &[u8], awaits: &dyn Fn(u64) -> bool) -> Vec<(u64, String)> {
    let options = ApplyOptions { owner: Some(owner), awaits: Some(awaits), guard: true, ..ApplyOptions::default() };
    let applied = member.keyspace.apply_with(entry, options).unwrap();
    assert!(applied.replies.is_empty());
    let reply = |effect| match effect {
        Effect::Reply { number, reply } => Some((number, shown(&reply))),
        _ => None,
    };
    applied.effects.into_iter().filter_map(reply).collect()
}

#[test]
fn a_unit_of_another_epoch_has_no_effect() {
    let mut member = member();
    let unit = |epoch| once(epoch, 1, &Member::default().unit(UnitKind::Batch, &[], &["INCR n", "GET n"]));
    let stale = |member: &mut Member, epoch| {
        let before = fingerprint(&member.keyspace.view());
        let entry = member.entry(&[unit(epoch)]);
        let reply = member.keyspace.apply(&entry, true).unwrap().remove(0);
        let is_stale = CallReply::decode(reply) == CallReply::Stale;
        assert_eq!(is_stale, before == fingerprint(&member.keyspace.view()));
        is_stale
    };
    assert!(!stale(&mut member, 1) && stale(&mut member, 2));
    member.apply(encode_open_unit(OWNER, 2, true));
    assert!(stale(&mut member, 1) && !stale(&mut member, 2));
    member.apply(encode_close_unit(OWNER, 2));
    assert!(stale(&mut member, 2));
    member.expect("GET n", "$1\r\n2\r\n");
    // An epoch in the same entry counts, too, and the member learns nothing of a unit without effect.
    let entry = member.entry(&[encode_open_unit(OWNER, 3, true), unit(2), unit(3)]);
    assert_eq!(learned(&mut member, OWNER, &entry, &|_| true), [(1, ":3\\r\\n$1\\r\\n3\\r\\n".into())]);
}

#[test]
fn members_with_and_without_waiting_clients_agree() {
    let mut leader = member();
    let batch = |lines: &[&str]| leader.unit(UnitKind::Batch, &[], lines);
    let units = [
        batch(&["RPUSH l a b c", "LRANGE l 0 -1", "SRANDMEMBER missing", "INCR l"]),
        leader.unit(
            UnitKind::Transaction,
            &[],
            &["SPOP s 2", "SADD s 1 2 3 4 5 6 7 8 9", "SPOP s 2", "SRANDMEMBER s 3"],
        ),
        batch(&["EVAL \"redis.call('INCR', KEYS[1]); return math.random(1, 1000)\" 1 n"]),
        encode_setting_unit("hash-max-listpack-entries", 3),
        encode_panic_unit(b"half"),
        batch(&["SPOP s", "HSET h a 1 b 2 c 3 d 4", "DUMP h"]),
    ];
    let units: Vec<Bytes> = units.iter().zip(1..).map(|(unit, number)| once(1, number, unit)).collect();
    let entry = leader.entry(&units);
    let (mut owner, mut forgetful, mut other) = (leader.restored(), leader.restored(), leader.restored());

    let options = ApplyOptions { replies: true, guard: true, ..ApplyOptions::default() };
    let replies = leader.keyspace.apply_with(&entry, options).unwrap().replies;
    let replies: Vec<(u64, String)> = (1..).zip(replies.iter().map(|reply| shown(reply))).collect();
    assert!(replies[4].1.starts_with("-PANIC "), "{replies:?}");
    assert_eq!(learned(&mut owner, OWNER, &entry, &|_| true), replies);
    assert_eq!(learned(&mut forgetful, OWNER, &entry, &|number| number == 2), replies[1..2]);
    assert_eq!(learned(&mut other, OWNER + 1, &entry, &|_| true), []);
    let digests = [leader, owner, forgetful, other].map(|member| fingerprint(&member.keyspace.view()));
    assert!(digests.windows(2).all(|pair| pair[0] == pair[1]));
}

#[test]
fn reads_are_estimated_where_they_run() {
    for level in [7, quorate_keyspace::LEVEL] {
        let mut member = Member::at_level(level);
        let values: Vec<String> = (0..10_000).map(|n| n.to_string()).collect();
        member.run(&format!("RPUSH l {}", values.join(" ")));
        let unit = member.unit(UnitKind::Batch, &[], &["LRANGE l 0 -1", "INCR n"]);
        let entry = member.entry(&[once(1, 5, &unit)]);
        let steps = |replies: bool, awaits: &dyn Fn(u64) -> bool| {
            let options = ApplyOptions { replies, owner: Some(OWNER), awaits: Some(awaits), ..ApplyOptions::default() };
            member.keyspace.work_of_entry(&entry, options).unwrap().steps
        };

        let all = steps(true, &|_| false);
        let without_client = if level == 7 { 0 } else { all };
        assert!(all > 0);
        assert_eq!((steps(false, &|_| false), steps(false, &|number| number == 5)), (without_client, all));
    }
}

#[test]
fn a_change_names_its_client_to_the_client_s_member_only() {
    let mut member = member();
    let unit = member.unit(UnitKind::Batch, &[], &["SET s 2"]);
    let origin = Origin { owner: OWNER, once: None, client: Some(5) };
    let entry = member.entry(&[[&origin.encode(), &unit[..]].concat().into(), unit]);
    for (owner, named) in [(OWNER, Some(5)), (OWNER + 1, None)] {
        let options = ApplyOptions { effects: Interests::CHANGES, owner: Some(owner), ..ApplyOptions::default() };
        let effects = member.keyspace.apply_with(&entry, options).unwrap().effects;
        let by = effects.iter().map(|effect| if let Effect::Changed { by, .. } = effect { *by } else { None });
        let by: Vec<Option<u64>> = by.collect();
        assert_eq!(by.first(), Some(&named));
        assert!(by[1..].iter().all(Option::is_none));
    }
}
