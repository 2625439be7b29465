//! The stored account of a tenant, and the ceiling of an entry.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use quorate_keyspace::entry::{encode_limited_entry, encode_users_unit, without_unit};
use quorate_keyspace::steps::Step;
use quorate_keyspace::{
    Admission, ApplyOptions, CallId, Ceiling, Decision, LEVEL, Move, Proto, ShardLock, ShowView, Stamp, UserChange,
    bucket_of, encode_call_unit, encode_open_unit, level, slot_of,
};

use crate::common::{Member, admitted_unit, fingerprint, user_unit, words};

/// A member whose entries have a ceiling. The spare room beyond it is 256 KB.
struct Shard {
    member: Member,
    ceiling: u64,
}

impl Shard {
    fn new(ceiling: u64) -> Self {
        let mut member = Member::newest();
        member.apply(encode_open_unit(7, 1, false));
        Self { member, ceiling }
    }

    fn entry(&self, units: &[Bytes]) -> Bytes {
        let (stamp, mut entry) = (Stamp { era: 0, time_ms: self.member.now_ms, seed: 5 }, BytesMut::new());
        encode_limited_entry(LEVEL, stamp, Some(Ceiling { bytes: self.ceiling, quota: 100_000 }), units, &mut entry);
        entry.freeze()
    }

    /// Also applies the unit on a member that has just restarted, needs no replies, and tries each script first.
    fn apply(&mut self, unit: Bytes) -> String {
        let (entry, mut other) = (self.entry(&[unit]), self.member.restored().keyspace);
        let keyspace = &mut self.member.keyspace;
        let show: ShowView = Arc::new(|_| ());
        let reply = keyspace.apply(&entry, true).unwrap().remove(0);
        other.apply_with(&entry, ApplyOptions { show: Some(&show), ..ApplyOptions::default() }).unwrap();
        assert!(fingerprint(keyspace) == fingerprint(&other) && keyspace.header() == other.header());
        assert_eq!(keyspace.stored_bytes(), other.stored_bytes());
        String::from_utf8_lossy(&reply).into_owned()
    }

    fn stored(&self) -> u64 {
        self.member.keyspace.stored_bytes()
    }

    #[track_caller]
    fn accepts(&mut self, unit: Bytes) {
        let reply = self.apply(unit);
        assert!(!reply.starts_with('-') && !reply.contains("-OOM"), "{reply:.200}");
    }

    #[track_caller]
    fn refuses(&mut self, unit: Bytes) {
        let (before, reply) = (self.member.keyspace.keys(), self.apply(unit));
        assert!(reply.starts_with("-OOM") && reply.contains("quota"), "{reply:.200}");
        assert_eq!(self.member.keyspace.keys(), before);
    }

    /// A change of a user by a client.
    fn set_user(&self, name: &str, rules: &str) -> Bytes {
        let mut other = Member::newest();
        other.apply(user_unit(name, rules));
        let definition = other.keyspace.users().by_name[name.as_bytes()].definition.encode();
        let change = UserChange { follows: None, replaces: false, users: vec![(name.as_bytes(), &definition)] };
        encode_users_unit(&self.member.admission("default"), &change)
    }
}

fn unit(line: &str) -> Bytes {
    admitted_unit(&Admission::DEFAULT, &[line])
}

fn once(key: &str, line: &str) -> Bytes {
    admitted_unit(&Admission { idempotency_key: Some(key.as_bytes()), ..Admission::DEFAULT }, &[line])
}

fn call(number: u64, line: &str) -> Bytes {
    encode_call_unit(CallId { owner: 7, epoch: 1, number }, Proto::Resp2, 0, &words(line))
}

fn x(bytes: usize) -> String {
    "x".repeat(bytes)
}

/// Each stores at least this many bytes.
fn one_of_each_kind(shard: &Shard, bytes: usize) -> Vec<Bytes> {
    let text = x(bytes);
    vec![
        unit(&format!("SET string {text}")),
        unit(&format!("HSET hash field {text}")),
        unit(&format!("SADD set {text}")),
        unit(&format!("ZADD sorted 1 {text}")),
        unit(&format!("RPUSH list {text}")),
        unit(&format!("XADD stream * field {text}")),
        unit(&format!("SETRANGE sparse {bytes} x")),
        unit(&format!("SCRIPT LOAD --{text}")),
        unit(&format!("FUNCTION LOAD \"#!lua name=lib\\nredis.register_function('f', function() end) --{text}\"")),
        once(&text, "DEL missing"),
        shard.set_user("ann", &format!("on ~{text}")),
    ]
}

#[test]
fn everything_that_a_tenant_stores_counts() {
    let mut shard = Shard::new(u64::MAX);
    let waits = call(1, &format!("BLPOP {} 0", x(20_000)));
    for (nth, unit) in one_of_each_kind(&shard, 20_000).into_iter().chain([waits]).enumerate() {
        let before = shard.stored();
        shard.accepts(unit);
        assert!((20_000..45_000).contains(&(shard.stored() - before)), "unit {nth}: {}", shard.stored() - before);
    }
    let view = shard.member.keyspace.view();
    let fed = view.outline().next_outline(&view.encode_outline(0)).unwrap();
    assert_eq!([view.outline().stored_bytes(), fed.stored_bytes()], [shard.stored(); 2]);
}

#[test]
fn an_event_stream_without_a_consumer_leaves_room_for_writes() {
    let mut shard = Shard::new(100_000);
    shard.member.run("EVENTSTREAM CREATE log VALUES");
    shard.member.run(&format!("SET other {}", x(20_000)));

    for _ in 0..300 {
        assert_eq!(shard.apply(unit(&format!("SET k {}", x(1000)))), "+OK\r\n");
    }
}

#[test]
fn no_kind_grows_beyond_the_ceiling() {
    let mut shard = Shard::new(200_000);
    let before = shard.stored();
    one_of_each_kind(&shard, 300_000).into_iter().for_each(|unit| shard.refuses(unit));
    assert_eq!(shard.stored(), before);
    let waits = |number| call(number, &format!("BLPOP {} 0", x(20_000)));
    let accepted = (1..100).take_while(|number| !shard.apply(waits(*number)).starts_with("-OOM")).count();
    assert_eq!(accepted, 6, "they may use the spare room");
}

#[test]
fn what_grows_beyond_the_ceiling_is_rolled_back() {
    let mut shard = Shard::new(200_000);
    let members: String = (0..1000).map(|n| format!(" member{n}")).collect();
    shard.accepts(unit(&format!("SET a {}", x(110_000))));
    shard.accepts(unit(&format!("SADD s{members}")));
    let script = |body: &str| format!("EVAL \"{body}\" 0");
    for line in [
        "SETBIT b 2000000000 1".to_owned(),
        "SETRANGE a 500000 x".to_owned(),
        "BITOP NOT b a".to_owned(),
        "COPY a b DB 3".to_owned(),
        "SUNIONSTORE b s".to_owned(),
        "ZUNIONSTORE b 1 s".to_owned(),
        format!("RENAME a {}", x(300_000)),
        script("redis.call('del', 'a') redis.call('set', 'b', string.rep('x', 150000))"),
        script("redis.call('del', 'a') for i = 1, 1e9 do redis.pcall('set', i, string.rep('x', 50000)) end"),
    ] {
        shard.refuses(unit(&line));
        shard.member.expect("STRLEN a", ":110000\r\n");
    }
    shard.refuses(admitted_unit(&Admission::DEFAULT, &["DEL s", "COPY a b"]));

    // These end below the ceiling.
    shard.accepts(unit("BITOP NOT a a"));
    shard.accepts(admitted_unit(&Admission::DEFAULT, &["COPY a b", "DEL a"]));
    shard.accepts(unit(&script("redis.call('copy', 'b', 'a') redis.call('del', 'b')")));

    // A write that was rolled back can be repeated with its key.
    shard.refuses(once("k", "COPY a b"));
    shard.ceiling *= 2;
    assert_eq!(shard.apply(once("k", "COPY a b")), ":1\r\n");
}

#[test]
fn a_tenant_above_the_ceiling_can_make_room() {
    let mut shard = Shard::new(u64::MAX);
    for line in ["RPUSH list 1 2 3", "XGROUP CREATE log g 0 MKSTREAM", "XADD log * a b", "SET a 1"] {
        shard.accepts(unit(line));
    }
    shard.accepts(shard.set_user("ann", &format!("on #{} ~{}", "a".repeat(64), x(140_000))));
    shard.ceiling = shard.stored() - 1000;
    shard.refuses(unit("SET b 1"));
    shard.refuses(shard.set_user("bob", "on"));
    shard.accepts(shard.set_user("ann", &format!("on #{} ~{}", "b".repeat(64), x(140_000))));
    shard.accepts(user_unit("bob", "on nopass"));
    assert_eq!(shard.apply(call(1, "BLPOP list 0")), "*2\r\n$4\r\nlist\r\n$1\r\n1\r\n");
    shard.accepts(call(2, "BLPOP empty 0"));
    assert_eq!(shard.apply(once("k", "LPOP list")), "$1\r\n2\r\n");
    for line in
        ["XREADGROUP GROUP g c STREAMS log >", "EXPIRE a 100", "EVAL return(redis.call('del','a')) 0", "FLUSHALL"]
    {
        shard.accepts(unit(line));
    }
    assert_eq!(shard.apply(Step::ClearRecords.encode()), ":1\r\n");
    assert_eq!(shard.apply(once("k", "LPOP list")), "$-1\r\n");
}

#[test]
fn a_part_of_a_transaction_is_refused_at_its_lock_or_not_at_all() {
    let (mut shard, part) = (Shard::new(100_000), unit(&format!("MSET a {}", x(60_000))));
    let lock = |id, key: &str| {
        let lock = ShardLock {
            coordinator: 1,
            slots: Some(vec![slot_of(key.as_bytes())]),
            part: &part,
            ..ShardLock::default()
        };
        Step::TakeLock(id, lock, Vec::new()).encode()
    };
    assert!(shard.apply(lock(1, "a")).starts_with('G'));
    shard.refuses(lock(2, "b"));
    shard.ceiling = 0;
    let decision = Decision { revision: 100, time: shard.member.now_ms, ..Decision::default() };
    assert!(shard.apply(Step::Commit(1, decision).encode()).ends_with("+OK\r\n"));
    shard.member.expect("STRLEN a", ":60000\r\n");
}

#[test]
fn a_lock_reserves_the_room_that_arguments_do_not_show() {
    let mut shard = Shard::new(200_000);
    let lock = |id, key: &str, line: &str| {
        let part = admitted_unit(&Admission::DEFAULT, &[&format!("INCR {{{key}}}count"), line]);
        let slots = Some(vec![slot_of(key.as_bytes())]);
        Step::TakeLock(id, ShardLock { coordinator: 1, slots, part: &part, ..ShardLock::default() }, Vec::new())
            .encode()
    };
    let script = |bytes: u32| format!("EVAL \"redis.call('set', KEYS[1], string.rep('x', {bytes}))\" 1 a");
    let before = shard.stored();
    shard.refuses(lock(1, "a", "SETRANGE a 250000 x"));
    shard.refuses(lock(1, "a", &script(250_000)));
    assert!(shard.apply(lock(1, "a", &script(120_000))).starts_with('G'));
    assert_eq!(shard.stored(), before, "a trial leaves nothing");
    shard.refuses(lock(2, "b", "SETRANGE b 120000 x"));
    assert!(shard.apply(lock(2, "b", "SETRANGE b 50000 x")).starts_with('G'));

    // Other shards have taken the room meanwhile.
    shard.ceiling = 0;
    for id in [1, 2] {
        let decision = Decision { revision: 100, time: shard.member.now_ms, ..Decision::default() };
        shard.accepts(Step::Commit(id, decision).encode());
    }
    for (line, reply) in [("STRLEN a", ":120000\r\n"), ("STRLEN b", ":50001\r\n"), ("GET {a}count", "$1\r\n1\r\n")] {
        shard.member.expect(line, reply);
    }
}

#[test]
fn an_entry_of_one_shard_among_many_takes_only_a_share_of_the_room() {
    let one_of_128 = || {
        let (mut shard, buckets) = (Shard::new(1_000_000), !bucket_of(slot_of(b"a")));
        shard.member.apply(Step::Release(Move { number: 1, to: 2, buckets, is_first: true }).encode());
        shard
    };
    let mut shard = one_of_128();
    shard.refuses(unit("SETRANGE a 20000 x"));
    // It reaches the ceiling in steps.
    for length in [7, 14, 28, 56, 112, 224, 448, 896, 990] {
        shard.accepts(unit(&format!("SETRANGE a {length}000 x")));
    }
    shard.refuses(unit("SETRANGE a 1000000 x"));

    // A value in the request can take all the room.
    let mut shard = one_of_128();
    shard.refuses(unit(&format!("SET a {}", x(1_000_000))));
    shard.accepts(unit(&format!("SET a {}", x(990_000))));
}

#[test]
fn a_write_in_the_entry_of_an_adoption_has_the_room_of_the_adopted_buckets() {
    for buckets in [bucket_of(slot_of(b"a")), quorate_keyspace::ALL_BUCKETS] {
        for (level, expected) in [(5, "-OOM"), (LEVEL, "+OK")] {
            let mut source = Member::at_level(level);
            source.run(&format!("SET {{a}}large {}", x(50_000)));
            let mut target = Member::over(quorate_keyspace::Keyspace::new(16, [7, 11]).without_buckets());
            target.apply(source.keyspace.founding().unwrap().encode());

            source.apply(Step::Release(Move { number: 1, to: 2, buckets, is_first: true }).encode());
            target.keyspace.offer(quorate_keyspace::Parcel::of(1, &source.keyspace.released(1).unwrap()));
            let adopt = Step::Adopt(source.keyspace.adoption(1, &mut Vec::new()).unwrap()).encode();

            let mut entry = BytesMut::new();
            let stamp = Stamp { era: 0, time_ms: source.now_ms, seed: 5 };
            let ceiling = Ceiling { bytes: 1 << 30, quota: 1 << 30 };
            encode_limited_entry(level, stamp, Some(ceiling), &[adopt, unit("SET a 1")], &mut entry);
            let replies = target.keyspace.apply(&entry, true).unwrap();
            assert!(replies[1].starts_with(expected.as_bytes()), "level {level}: {replies:?}");
        }
    }
}

#[test]
fn an_entry_keeps_its_ceiling_without_a_unit() {
    let shard = &mut Shard::new(0);
    let entry = without_unit(&shard.entry(&[unit("DEL a"), unit("SET a 1")]), 0).unwrap();
    assert!(shard.member.keyspace.apply(&entry, true).unwrap()[1].starts_with(b"-OOM"));
}

#[test]
fn restore_keeps_a_sparse_string_sparse() {
    for (level, is_sparse) in [(level::SHARDS, false), (LEVEL, true)] {
        let mut member = Member::at_level(level);
        member.run("SETRANGE a 1000000 x");
        let payload = member.dump("a");
        member.run_args(&[b"RESTORE".to_vec(), b"b".to_vec(), b"0".to_vec(), payload.clone()]);
        assert_eq!(member.keyspace.footprint() < 100_000, is_sparse);
        assert!(member.restored().dump("b") == payload);
    }
}

#[test]
fn edits_of_documents_that_fit_one_by_one_count_together() {
    let mut shard = Shard::new(200_000);
    (0..10).for_each(|key| shard.accepts(unit(&format!("JSON.SET {key} $ [{}[]]", "[],".repeat(100)))));

    let value = format!(r#"["{}"]"#, x(1000));
    shard.refuses(unit(&format!("JSON.MSET{}", String::from_iter((0..10).map(|key| format!(" {key} $[*] {value}"))))));
    shard.accepts(unit(&format!("JSON.SET nested $ [[{}[]]]", "[],".repeat(100))));
    shard.refuses(unit(&format!("JSON.ARRAPPEND nested $[0,0,0,0][*] {value}")));
}
