//! What `apply` reports besides replies: the events that Redis announces, and changed keys.

use std::collections::BTreeSet;

use crate::common::{Member, fingerprint, words};
use crate::links;
use quorate_keyspace::LinkStep;
use quorate_keyspace::commands;
use quorate_keyspace::effects::event;
use quorate_keyspace::entry::encode_subscribers_unit;
use quorate_keyspace::spec::{Handler, flag};
use quorate_keyspace::{
    ApplyOptions, Effect, Interests, LEVEL, SubscriberReport, TopicKind, UnitKind, encode_expire_unit,
    encode_level_unit, encode_panic_unit, level,
};

const EVERYTHING: Interests = Interests::events(event::ALL).and(Interests::CHANGES);

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// `set k` for an event, `~k` for a changed key, `*0` for a database.
fn shown(effects: &[Effect]) -> Vec<String> {
    let show = |effect: &Effect| match effect {
        Effect::Changed { key, .. } => format!("~{}", text(key)),
        Effect::DatabaseChanged { db } => format!("*{db}"),
        Effect::Read { .. } | Effect::Call { .. } | Effect::Reply { .. } | Effect::Epoch(_) | Effect::Owner(_) => {
            unreachable!("no client of this member waits")
        }
        Effect::Event { key, event, .. } => format!("{} {}", event.name, text(key)),
        Effect::Message { sharded, channel, payload } => {
            format!("{}{}: {}", if *sharded { "shard " } else { "" }, text(channel), text(payload))
        }
        Effect::Script(calls) => format!("{calls:?}"),
    };
    effects.iter().map(show).collect()
}

impl Member {
    fn effects_of(&mut self, units: &[bytes::Bytes], effects: Interests) -> Vec<String> {
        let entry = self.entry(units);
        let options = ApplyOptions { effects, ..ApplyOptions::default() };
        shown(&self.keyspace.apply_with(&entry, options).unwrap().effects)
    }

    fn effects(&mut self, line: &str, wanted: Interests) -> Vec<String> {
        let unit = self.unit(UnitKind::Batch, &[], &[line]);
        self.effects_of(&[unit], wanted)
    }
}

/// Each writing command, and its events as Redis 7.2 announces them, or the first later version that has the command.
/// `~k` is a change of `k` without an event. [`filled`] creates the keys.
pub const EVENTS: &[(&str, &str)] = &[
    ("APPEND s 2", "append s"),
    ("BITFIELD s SET u8 0 5 SET u8 8 6", "setbit s"),
    ("BITFIELD s SET u8 0 49", ""),
    ("BITOP NOT new s", "set new"),
    ("BITOP AND s missing", "del s"),
    ("BLMOVE l new LEFT LEFT 0", "lpush new, lpop l"),
    ("BLMPOP 0 1 l LEFT", "lpop l"),
    ("BLPOP l 0", "lpop l"),
    ("BLPOP missing 0", ""),
    ("BRPOP l 0", "rpop l"),
    ("BRPOPLPUSH l new 0", "lpush new, rpop l"),
    ("BZMPOP 0 1 z MIN COUNT 2", "zpopmin z, del z"),
    ("BZPOPMAX z 0", "zpopmax z"),
    ("BZPOPMIN z 0", "zpopmin z"),
    ("COPY s new", "copy_to new"),
    ("DELEX s IFEQ 1", "del s"),
    ("DELEX s IFNE 1", ""),
    ("DELIFEQ s 1", "del s"),
    ("DELIFEQ s 2", ""),
    ("DECR s", "incrby s"),
    ("DECRBY s 2", "incrby s"),
    ("DEL s missing h", "del s, del h"),
    ("EXPIRE s 10", "expire s"),
    ("EXPIRE s -1", "del s"),
    ("EXPIREAT s 99999999999", "expire s"),
    ("FLUSHALL", ""),
    ("FLUSHDB", ""),
    ("GEOADD z 1 1 o", "zadd z"),
    ("GEORADIUS z -180 -85 100 km", ""),
    ("GEORADIUS z -180 -85 100 km STORE new", "georadiusstore new"),
    ("GEORADIUSBYMEMBER g m 100 km", ""),
    ("GEOSEARCHSTORE new g FROMMEMBER m BYRADIUS 100 km", "geosearchstore new"),
    ("GEOSEARCHSTORE s missing FROMMEMBER m BYRADIUS 100 km", "del s"),
    ("GETDEL s", "del s"),
    ("GETEX s EX 10", "expire s"),
    ("GETEX t PERSIST", "persist t"),
    ("GETSET s 2", "set s"),
    ("HDEL h missing", ""),
    ("HDEL h f", "hdel h, del h"),
    ("HEXPIRE h 10 FIELDS 2 missing f", "hexpire h"),
    ("HEXPIRE h 10 XX FIELDS 1 f", ""),
    ("HEXPIREAT h 1 FIELDS 1 f", "hdel h, del h"),
    ("HGETDEL h FIELDS 1 f", "hdel h, del h"),
    ("HGETDEL h FIELDS 1 missing", ""),
    ("HGETEX h EX 10 FIELDS 1 f", "hexpire h"),
    ("HGETEX h FIELDS 1 f", ""),
    ("HINCRBY h n 1", "hincrby h"),
    ("HINCRBYFLOAT h n 1", "hincrbyfloat h"),
    ("HMSET h g 1", "hset h"),
    ("HPERSIST h FIELDS 1 f", ""),
    ("HPERSIST x FIELDS 1 f", "hpersist x"),
    ("HPEXPIRE h 10 FIELDS 1 f", "hexpire h"),
    ("HPEXPIREAT h 99999999999 FIELDS 1 f", "hdel h, del h"),
    ("HSET h g 1", "hset h"),
    ("HSETEX h EX 10 FIELDS 1 g 1", "hset h, hexpire h"),
    ("HSETEX h EX 0 FIELDS 1 f 1", "hdel h, del h"),
    ("HSETEX h EX 0 FIELDS 1 g 1", ""),
    ("HSETEX h FIELDS 1 g 1", "hset h"),
    ("HSETNX h f 1", ""),
    ("HSETNX new f 1", "hset new"),
    ("INCR s", "incrby s"),
    ("INCRBY s 2", "incrby s"),
    ("INCRBYFLOAT s 2", "incrbyfloat s"),
    ("INCREX s", "incrby s"),
    ("INCREX s BYFLOAT 0", "incrbyfloat s"),
    ("INCREX s UBOUND 1", ""),
    ("INCREX s UBOUND 1 SATURATE EX 10", "incrby s, expire s"),
    ("INCREX s PERSIST", "incrby s"),
    ("INCREX s EXAT 1", "del s"),
    ("INCREX new EXAT 1", ""),
    ("INCREX t ENX EX 10", "incrby t"),
    ("INCREX t PERSIST", "incrby t, persist t"),
    ("LINSERT l BEFORE a b", "linsert l"),
    ("LINSERT l BEFORE x b", ""),
    ("LMOVE l new LEFT LEFT", "lpush new, lpop l"),
    ("LMPOP 1 l LEFT COUNT 5", "lpop l, del l"),
    ("LPOP l", "lpop l"),
    ("LPUSH l a", "lpush l"),
    ("LPUSHX l a", "lpush l"),
    ("LPUSHX new a", ""),
    ("LREM l 0 a", "lrem l"),
    ("LREM l 0 x", ""),
    ("LSET l 0 a", "lset l"),
    ("LTRIM l 0 -1", "ltrim l"),
    ("MOVE s 1", "move_from s, move_to s"),
    ("MSET s 1 new 2", "set s, set new"),
    ("MSETEX 2 s 1 new 2", "set s, set new"),
    ("MSETEX 2 s 1 new 2 XX", ""),
    ("MSETEX 2 s 1 new 2 EX 10", "expire s, set s, expire new, set new"),
    ("MSETNX s 1 new 2", ""),
    ("MSETNX new 2", "set new"),
    ("PERSIST t", "persist t"),
    ("PEXPIRE s 10", "expire s"),
    ("PEXPIREAT s 99999999999999", "expire s"),
    ("PFADD new a", "pfadd new"),
    ("PFADD p a", ""),
    ("PFDEBUG GETREG p", "~p"),
    ("PFMERGE new p", "pfadd new"),
    ("PSETEX s 10 2", "set s, expire s"),
    ("RENAME s h", "rename_from s, rename_to h"),
    ("RENAMENX s new", "rename_from s, rename_to new"),
    (r#"RESTORE new 0 "\x00\x03bar\x0a\x00\xe6\xbe\x49\x60\xee\x66\xfd\x17""#, "restore new"),
    (r#"RESTORE-ASKING new 0 "\x00\x03bar\x0a\x00\xe6\xbe\x49\x60\xee\x66\xfd\x17""#, "restore new"),
    ("RPOP l 2", "rpop l, del l"),
    ("RPOPLPUSH l l", "lpush l, rpop l"),
    ("RPUSH new a", "rpush new"),
    ("RPUSHX l a", "rpush l"),
    ("SADD m a", ""),
    ("SADD m a b", "sadd m"),
    ("SDIFFSTORE new m", "sdiffstore new"),
    ("SDIFFSTORE s m m", "del s"),
    ("SET s 2", "set s"),
    ("SET s 2 EX 10", "set s, expire s"),
    ("SET s 2 GET", "set s"),
    ("SET s 2 IFEQ 1 EX 10", "set s, expire s"),
    ("SET s 2 IFNE 1 EX 10", ""),
    ("SET s 2 NX", ""),
    ("SETBIT s 1 1", "setbit s"),
    ("SETBIT s 1 0", ""),
    ("SETEX s 10 2", "set s, expire s"),
    ("SETNX new 2", "set new"),
    ("SETRANGE s 1 x", "setrange s"),
    ("SORT l ALPHA STORE s", "sortstore s"),
    ("SINTERSTORE new m", "sinterstore new"),
    ("SINTERSTORE s m missing", "del s"),
    ("SMOVE m new a", "srem m, del m, sadd new"),
    ("SMOVE m m a", ""),
    ("SORT l ALPHA", ""),
    ("SORT missing STORE s", "del s"),
    ("SPOP m", "spop m, del m"),
    ("SPOP m 0", ""),
    ("SPOP m 1", "spop m, del m"),
    ("SREM m missing", ""),
    ("SREM m a", "srem m, del m"),
    ("SUNIONSTORE new m", "sunionstore new"),
    ("SWAPDB 0 1", ""),
    ("UNLINK s", "del s"),
    ("XACK q g 1-1", "~q"),
    ("XACK q g 2-1", ""),
    ("XACKDEL q g IDS 1 1-1", "xdel q"),
    ("XACKDEL q g IDS 1 2-1", ""),
    ("XADD q 3-1 f 1", "xadd q"),
    ("XADD q MAXLEN 1 3-1 f 1", "xadd q, xtrim q"),
    ("XADD new NOMKSTREAM 3-1 f 1", ""),
    ("XAUTOCLAIM q g d 0 0", "xgroup-createconsumer q"),
    ("XCLAIM q g c 0 1-1", "~q"),
    ("XDEL q 1-1", "xdel q"),
    ("XDEL q 3-1", ""),
    ("XDELEX q DELREF IDS 1 1-1", "xdel q"),
    ("XDELEX q ACKED IDS 1 1-1", ""),
    ("XNACK q g FAIL IDS 1 1-1", "~q"),
    ("XNACK q g FAIL IDS 1 2-1", ""),
    ("XREADGROUP GROUP g c STREAMS q >", "~q"),
    ("XSETID q 9-9", "xsetid q"),
    ("XTRIM q MAXLEN 1", "xtrim q"),
    ("ZADD z 3 o", "zadd z"),
    ("ZDIFFSTORE new 1 z", "zdiffstore new"),
    ("ZINCRBY z 1 m", "zincr z"),
    ("ZINTERSTORE new 1 z", "zinterstore new"),
    ("ZMPOP 1 z MIN", "zpopmin z"),
    ("ZPOPMAX z", "zpopmax z"),
    ("ZPOPMIN z 2", "zpopmin z, del z"),
    ("ZRANGESTORE new z 0 -1", "zrangestore new"),
    ("ZREM z m", "zrem z"),
    ("ZREMRANGEBYLEX z - +", "zremrangebylex z, del z"),
    ("ZREMRANGEBYRANK z 0 0", "zremrangebyrank z"),
    ("ZREMRANGEBYSCORE z 1 1", "zremrangebyscore z"),
    ("ZUNIONSTORE new 1 z", "zunionstore new"),
    ("JSON.SET new $ 1", "json.set new"),
    ("JSON.SET j $.new 1", "json.set j"),
    ("JSON.SET j $.n 2 NX", ""),
    ("JSON.MSET j $.n 2 new $ 1", "json.mset j, json.mset new"),
    ("JSON.MERGE j $.n 3", "json.merge j"),
    ("JSON.DEL j", "json.del j"),
    ("JSON.FORGET j $.n", "json.del j"),
    ("JSON.CLEAR j", "json.clear j"),
    ("JSON.NUMINCRBY j $.n 0.1", "json.numincrby j"),
    ("JSON.NUMMULTBY j $.n 3", "json.nummultby j"),
    ("JSON.NUMPOWBY j $.n 3", "json.numpowby j"),
    ("JSON.TOGGLE j $.*", "json.toggle j"),
    (r#"JSON.STRAPPEND j $.a[0] "\"x\"""#, "json.strappend j"),
    ("JSON.ARRAPPEND j $.a 1", "json.arrappend j"),
    ("JSON.ARRINSERT j $.a 0 1", "json.arrinsert j"),
    ("JSON.ARRPOP j $.a", "json.arrpop j"),
    ("JSON.ARRPOP j $.e", ""),
    ("JSON.ARRTRIM j $.a 1 0", "json.arrtrim j"),
    ("BF.RESERVE new 0.1 10", "~new"),
    ("BF.ADD new a", "~new"),
    ("BF.MADD new a b", "~new"),
    ("BF.INSERT new NOCREATE ITEMS a", ""),
    ("BF.LOADCHUNK new 1 damaged", ""),
    ("FT.CREATE i SCHEMA f TAG", ""),
    ("FT._CREATEIFNX i SCHEMA f TAG", ""),
    ("FT.ALTER i SCHEMA ADD g TAG", ""),
    ("FT._ALTERIFNX i SCHEMA ADD g TAG", ""),
    ("FT.DROPINDEX i", ""),
    ("FT._DROPINDEXIFX i", ""),
    ("FT.ALIASADD a i", ""),
    ("FT._ALIASADDIFNX a i", ""),
    ("FT.ALIASUPDATE a i", ""),
    ("FT.ALIASDEL a", ""),
    ("FT._ALIASDELIFX a", ""),
];

pub fn filled() -> Member {
    filled_with("")
}

/// A member with a key of each type. All values and elements begin with `prefix`.
fn filled_with(prefix: &str) -> Member {
    let mut member = Member::default();
    member.apply(encode_level_unit(LEVEL));
    let lines = [
        "SET s ~1",
        "HSET h f ~1",
        "RPUSH l ~a ~b",
        "SADD m ~a",
        "ZADD z 1 ~m 2 ~n",
        "GEOADD g 1 1 m 1 1 ~n",
        "PFADD p a",
        "XADD q 1-1 f ~1",
        "XADD q 2-1 f ~1",
        "XGROUP CREATE q g 0",
        "XREADGROUP GROUP g c COUNT 1 STREAMS q >",
        "SET t ~1 EX 100",
        "HSETEX x EX 100 FIELDS 1 f ~1",
        r#"JSON.SET j $ {"a":["~"],"e":[],"n":2,"b":true}"#,
    ];
    lines.iter().for_each(|line| drop(member.run(&line.replace('~', prefix))));
    member
}

#[test]
fn each_write_announces_the_events_of_redis_and_every_key_that_it_changed() {
    for (line, expected) in EVENTS {
        let (mut member, mut plain) = (filled(), filled());
        let effects = member.effects(line, EVERYTHING);
        let (mut changed, events): (Vec<&str>, Vec<&str>) = effects
            .iter()
            .map(String::as_str)
            .filter(|effect| !effect.starts_with('*'))
            .partition(|e| e.starts_with('~'));
        let key_of = |event: &&str| event.split_once(' ').unwrap().1.to_owned();
        let announced: BTreeSet<String> = events.iter().map(key_of).collect();
        assert!(announced.iter().all(|key| changed.contains(&&*format!("~{key}"))), "{line}");
        changed.dedup();
        let silent = changed.into_iter().filter(|key| !announced.contains(&key[1..]));
        assert_eq!(events.iter().copied().chain(silent).collect::<Vec<_>>().join(", "), *expected, "{line}");
        assert!(plain.effects(line, Interests::NONE).is_empty(), "{line}");
        assert_eq!(fingerprint(&member.keyspace.view()), fingerprint(&plain.keyspace.view()), "{line}");
    }
}

#[test]
fn the_events_of_every_writing_command_are_checked() {
    let known: BTreeSet<String> = EVENTS.iter().map(|(line, _)| text(&words(line)[0]).to_lowercase()).collect();
    let writes = commands::table().iter().copied().flatten().filter(|c| matches!(c.handler, Handler::Write(_)));
    let missing: Vec<&str> = writes.map(|command| command.meta.name).filter(|name| !known.contains(*name)).collect();
    assert!(missing.is_empty(), "add a line to EVENTS for {missing:?}");
}

#[test]
fn writes_that_return_values_say_so() {
    let prefix = "x".repeat(1000);
    let returns_value = |line: &&str| filled_with(&prefix).run(line).len() > prefix.len();
    let lines = EVENTS.iter().map(|(line, _)| *line).filter(returns_value);
    let found: BTreeSet<String> = lines.map(|line| text(&words(line)[0]).to_lowercase()).collect();
    let all = commands::table().iter().copied().flatten();
    let flagged = all.filter(|command| command.meta.flags & flag::RETURNS_VALUE != 0);
    assert_eq!(found, flagged.map(|command| command.meta.name.to_owned()).collect());
}

#[test]
fn transactions_publish_messages_if_they_run() {
    let mut member = filled();
    let lines = ["PUBLISH news a", "SET s 2", "SPUBLISH news b"];
    let expected = ["news: a", "shard news: b"];
    let unit = member.unit(UnitKind::Transaction, &[], &lines);
    assert_eq!(member.effects_of(&[unit], Interests::MESSAGES), expected);
    let unit = member.unit(UnitKind::Transaction, &[member.watch("s")], &lines);
    member.run("SET s 3");
    assert_eq!(member.effects_of(&[unit], Interests::MESSAGES), [""; 0]);
    assert_eq!(member.effects("PUBLISH news a", Interests::CHANGES), [""; 0]);
}

#[test]
fn only_requested_effects_are_reported() {
    let mut member = filled();
    assert_eq!(member.effects("SET s 2", Interests::events(event::GENERIC)), [""; 0]);
    assert_eq!(member.effects("SET s 2 EX 9", Interests::events(event::GENERIC)), ["expire s"]);
    assert_eq!(member.effects("SET s 2", Interests::CHANGES), ["~s"]);
    assert_eq!(member.effects("SET new 2", Interests::events(event::NEW)), ["new new"]);
    assert_eq!(member.effects("SET new 2", Interests::events(event::NEW)), [""; 0]);
    assert_eq!(member.effects("FLUSHDB", Interests::CHANGES), ["*0"]);
}

/// A copied or renamed key is a new one, even if it replaces another.
#[test]
fn new_keys_are_announced_before_the_command() {
    let all = Interests::events(event::ALL | event::NEW);
    for (line, events) in [
        ("RENAME s new", ["new new", "rename_from s", "rename_to new"].as_slice()),
        ("RENAME s h", &["new h", "rename_from s", "rename_to h"]),
        ("MOVE s 1", &["new s", "move_from s", "move_to s"]),
        ("COPY s h REPLACE", &["new h", "copy_to h"]),
        ("BITFIELD new OVERFLOW FAIL INCRBY u1 13 2", &["new new"]),
        ("BITFIELD new SET u1 13 0", &["new new", "setbit new"]),
    ] {
        assert_eq!(filled().effects(line, all), events, "{line}");
    }
}

/// The order is that of Redis 8.8.
#[test]
fn overwritten_keys_and_changed_types_are_announced() {
    let all = Interests::events("Aoc".chars().map(event::class).sum());
    for (line, events) in [
        ("SET s 2 KEEPTTL", "overwritten s, set s"),
        ("SET new 2", "set new"),
        ("SETEX h 9 2", "overwritten h, type_changed h, set h, expire h"),
        ("MSETEX 1 s 2 EX 9", "overwritten s, expire s, set s"),
        ("APPEND s 2", "append s"),
        ("BITOP NOT h s", "overwritten h, type_changed h, set h"),
        ("SORT l ALPHA STORE l", "overwritten l, sortstore l"),
        ("ZRANGESTORE s z 0 -1", "overwritten s, type_changed s, zrangestore s"),
        ("RENAME s h", "rename_from s, rename_to h, overwritten h, type_changed h"),
        ("COPY s t REPLACE", "copy_to t, overwritten t"),
    ] {
        assert_eq!(filled().effects(line, all).join(", "), events, "{line}");
    }
}

#[test]
fn expired_keys_are_announced_once() {
    let expired = Interests::events(event::EXPIRED | event::STRING | event::NEW);
    for (line, events) in [
        ("SET t 2", vec!["expired t", "new t", "set t"]),
        ("APPEND t 2", vec!["expired t", "new t", "append t"]),
        ("DEL t", vec!["expired t"]),
    ] {
        let mut member = filled();
        member.now_ms += 200_000;
        assert_eq!(member.effects(line, expired), events, "{line}");
    }
    let mut member = filled();
    member.now_ms += 200_000;
    let unit = encode_expire_unit([(0, &b"t"[..]), (0, b"s")].into_iter());
    assert_eq!(member.effects_of(&[unit.clone(), unit], EVERYTHING), ["~t", "expired t"]);
}

#[test]
fn expired_fields_are_announced_once() {
    let unit = encode_expire_unit([(0, &b"x"[..])].into_iter());
    let mut member = filled();
    member.run("HSET x stays 1");
    member.now_ms += 200_000;
    assert_eq!(member.effects_of(&[unit.clone(), unit.clone()], EVERYTHING), ["~x", "hexpired x"]);
    let mut member = filled();
    member.now_ms += 200_000;
    assert_eq!(member.effects_of(&[unit.clone(), unit], EVERYTHING), ["~x", "hexpired x", "del x"]);
    let mut member = filled();
    member.now_ms += 200_000;
    assert_eq!(member.effects("DEL x", EVERYTHING), ["~x", "hexpired x", "del x"]);
}

#[test]
fn effects_of_a_transaction_are_ordered_and_none_without_execution() {
    let mut member = filled();
    let watch = member.watch("s");
    let unit = member.unit(UnitKind::Transaction, std::slice::from_ref(&watch), &["SET s 2", "INCR h", "DEL s"]);
    let events = Interests::events(event::ALL);
    assert_eq!(member.effects_of(std::slice::from_ref(&unit), events), ["set s", "del s"]);
    assert_eq!(member.effects_of(&[unit], events), [""; 0], "the watched key has changed");
}

#[test]
fn a_panicking_unit_has_no_effects() {
    let mut member = Member::default();
    member.apply(encode_level_unit(LEVEL));
    let unit = |line: &str| member.unit(UnitKind::Batch, &[], &[line]);
    let units = [unit("SET a 1"), encode_panic_unit(b"k"), unit("SET b 1")];
    let entry = member.entry(&units);
    let options = ApplyOptions { effects: EVERYTHING, guard: true, ..ApplyOptions::default() };
    let applied = member.keyspace.apply_with(&entry, options).unwrap();
    assert_eq!(
        (applied.panicked, shown(&applied.effects)),
        (1, ["~a", "set a", "~b", "set b"].map(String::from).into())
    );
}

#[test]
fn publish_counts_the_receivers_that_members_have_reported() {
    use TopicKind::{Channel, Pattern, ShardChannel};
    fn report(group: &mut Member, [member, follows, id]: [u64; 3], counts: &[(TopicKind, &str, u64)]) {
        let counts = counts.iter().map(|(kind, name, count)| (*kind, name.as_bytes(), *count)).collect();
        group.apply(encode_subscribers_unit(&SubscriberReport { member, follows, id, counts }));
    }
    let mut group = Member::default();
    group.apply(encode_level_unit(level::SCRIPTS));
    group.expect("PUBLISH news a", ":1\r\n");
    group.apply(encode_level_unit(LEVEL));
    group.expect("PUBLISH news a", ":0\r\n");

    report(&mut group, [1, 0, 11], &[(Channel, "news", 2), (Pattern, "n*", 1), (ShardChannel, "news", 7)]);
    report(&mut group, [2, 0, 21], &[(Channel, "news", 10), (Pattern, "x*", 1)]);
    let mut group = group.restored();
    group.expect("PUBLISH news a", ":13\r\n");
    group.expect("SPUBLISH news a", ":7\r\n");
    report(&mut group, [1, 11, 12], &[(Channel, "news", 0)]);
    report(&mut group, [1, 11, 13], &[(Channel, "news", 100)]);
    group.expect("PUBLISH news a", ":11\r\n");
    assert_eq!(group.keyspace.last_subscriber_report(1), 12, "the late report had no effect");

    report(&mut group, [1, 0, 0], &[]);
    group.expect("PUBLISH news a", ":10\r\n");
    assert_eq!(group.keyspace.subscriber_members(), [2]);
    report(&mut group, [2, 0, 0], &[]);
    assert_eq!(group.keyspace.view().chunks().count(), 0);
}

/// The replica applies the commands much later, and with other random numbers.
#[test]
fn a_replica_of_the_change_log_reaches_the_same_keys_after_each_write() {
    for ((line, _), age_ms) in EVENTS.iter().flat_map(|event| [(event, 0), (event, 200_000)]) {
        let (mut member, mut replica) = (filled(), filled());
        member.set("change-log", 1);
        member.now_ms += age_ms;
        let unit = member.unit(UnitKind::Batch, &[], &[line]);
        let changes = links::recorded(&mut member, unit);
        (replica.now_ms, replica.seed) = (member.now_ms + (1 << 30), 99);
        links::step(&mut replica, &LinkStep::Set(links::following()));
        assert_eq!(links::send(&mut replica, &changes), r":2\r\n", "{line}");
        for db in 0..16 {
            let [keys, copied] = [&member, &replica].map(|side| side.keyspace.stored_keys(db, 0, 100).0);
            assert_eq!(keys, copied, "{line}");
            for key in keys {
                let [one, other] = [&member, &replica].map(|side| side.keyspace.stored(db, &key).unwrap());
                assert_eq!((one.outline(), one.digest()), (other.outline(), other.digest()), "{line}");
            }
        }
    }
}
