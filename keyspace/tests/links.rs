//! The units of a link, and the change log.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_keyspace::base::resp::{put_command, read_command};
use quorate_keyspace::entry::encode_link_unit;
use quorate_keyspace::{ApplyOptions, Garbage, Link, LinkPosition, LinkStep, UnitKind, View, encode_expire_unit};

use crate::common::{Member, fingerprint, words};

const LIBRARY: &str = "FUNCTION LOAD \"#!lua name=a\\nredis.register_function('f', function() return 1 end)\"";

pub fn resp(lines: &[&str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for line in lines {
        put_command(&mut bytes, &words(line).iter().map(Vec::as_slice).collect::<Vec<_>>());
    }
    bytes
}

fn loading(follows: bool) -> Link {
    Link { id: 7, follows, is_loading: true, positions: vec![LinkPosition::default()], ..Link::default() }
}

pub fn following() -> Link {
    Link { is_loading: false, has_loaded: true, ..loading(true) }
}

pub fn step(member: &mut Member, step: &LinkStep<'_>) -> String {
    let version = member.keyspace.link().map_or(0, |link| link.version);
    member.apply(encode_link_unit(7, version, step))
}

pub fn send(member: &mut Member, bytes: &[u8]) -> String {
    step(member, &LinkStep::Commands { shard: 0, is_partial: false, bytes })
}

#[test]
fn a_unit_is_applied_once_and_clients_cannot_write() {
    let mut member = Member::newest();
    step(&mut member, &LinkStep::Set(following()));
    let bytes = resp(&["SELECT 2", "MULTI", "INCR n", "EXEC", "PING"]);
    let unit = encode_link_unit(7, 1, &LinkStep::Commands { shard: 0, is_partial: false, bytes: &bytes });
    assert_eq!([member.apply(unit.clone()), member.apply(unit)], [r":2\r\n", r":-2\r\n"]);
    assert_eq!(member.keyspace.link().unwrap().positions, [LinkPosition { offset: bytes.len() as u64, db: 2 }]);
    member.db = 2;
    for line in ["INCR n", "FLUSHALL", "FUNCTION FLUSH", "EVAL \"return redis.call('del', 'n')\" 0"] {
        assert!(member.run(line).starts_with("-READONLY"), "{line}");
    }
    member.expect("GET n", "$1\r\n1\r\n");
    step(&mut member, &LinkStep::End);
    member.expect("INCR n", ":2\r\n");
}

#[test]
fn only_the_source_expires_keys_and_fields() {
    let mut member = Member::newest();
    step(&mut member, &LinkStep::Set(following()));
    send(&mut member, &resp(&["SET n 1 PXAT 5", "HSET h a 1 b 2", "HPEXPIREAT h 5 FIELDS 1 a"]));
    member.expect("GET n", "$-1\r\n");
    assert_eq!(member.expire_due(10), 0);
    send(&mut member, &resp(&["INCR n", "PERSIST n", "HINCRBY h a 4", "HPERSIST h FIELDS 1 a", "SET gone v PXAT 5"]));
    member.expect("GET n", "$1\r\n2\r\n");
    member.expect("HGET h a", "$1\r\n5\r\n");
    step(&mut member, &LinkStep::End);
    assert_eq!(member.expire_due(10), 1);
}

#[test]
fn a_link_stops_before_a_command_that_fails_and_can_skip_it() {
    let mut member = Member::newest();
    step(&mut member, &LinkStep::Set(following()));
    let (good, rest) = (resp(&["INCR n"]), resp(&["TS.ADD series 1 1", "INCR n"]));
    assert!(send(&mut member, &[&good[..], &rest].concat()).contains("cannot apply TS.ADD"));
    assert!(send(&mut member, &rest).starts_with("-ERR"));
    let stopped = member.keyspace.link().unwrap().clone();
    assert_eq!(stopped.positions[0].offset, good.len() as u64);
    step(&mut member, &LinkStep::Set(Link { error: String::new(), skips: true, ..stopped }));
    send(&mut member, &rest);
    member.expect("GET n", "$1\r\n2\r\n");
    assert!(send(&mut member, b"no command").starts_with("-ERR"));
}

/// A checkpoint that gets only the changes.
#[derive(Default)]
struct Checkpoint {
    revision: u64,
    chunks: BTreeMap<u128, u128>,
}

impl Checkpoint {
    #[track_caller]
    fn follow(&mut self, view: &View) {
        for change in view.changes(self.revision) {
            self.chunks.retain(|id, _| !change.ids.contains(id));
            self.chunks.extend(change.chunks.iter().map(|(id, _)| (*id, view.digest(*id))));
        }
        self.revision = view.revision();
        assert_eq!(self.chunks, fingerprint(view).into_iter().collect());
    }
}

#[test]
fn a_load_is_invisible_until_its_commit_and_survives_restarts() {
    let long = resp(&[&format!("SET long {}", "x".repeat(100_000)), "SELECT 1", "RPUSH list a b", LIBRARY]);
    let steps = [
        LinkStep::Set(Link { replaces: true, ..loading(false) }),
        LinkStep::Commands { shard: 0, is_partial: true, bytes: &long[..10] },
        LinkStep::Commands { shard: 0, is_partial: true, bytes: &long[10..90_000] },
        LinkStep::Commands { shard: 0, is_partial: false, bytes: &long[90_000..] },
        LinkStep::Commit(Link { id: 7, ..Link::default() }),
        LinkStep::End,
    ];
    let (mut member, mut checkpoint) = (Member::newest(), Checkpoint::default());
    member.run("SET old 1");
    member.run("COPY old kept DB 2");
    let mut restarted = member.restored();
    for (nth, next) in steps.iter().enumerate() {
        member.expect("EXISTS old long old", if nth < 5 { ":2\r\n" } else { ":1\r\n" });
        assert_eq!(member.run("FCALL f 0") == r":1\r\n", nth == 5);
        restarted.run("FCALL f 0");
        assert_eq!(step(&mut member, next), step(&mut restarted, next));
        checkpoint.follow(&member.keyspace.view());
        restarted = restarted.restored();
        assert_eq!(
            (member.keyspace.header(), fingerprint(&member.keyspace)),
            (restarted.keyspace.header(), fingerprint(&restarted.keyspace))
        );
    }
    assert_eq!(member.keyspace.keys_by_database().take(3).collect::<Vec<_>>(), [1, 1, 1]);
}

#[test]
fn readers_do_not_make_a_load_copy_its_nodes() {
    let mut member = Member::newest();
    step(&mut member, &LinkStep::Set(loading(false)));
    let sets: Vec<u8> = (0..2000).flat_map(|n| resp(&[&format!("SET {n} v")])).collect();
    send(&mut member, &sets);
    for (shares, view_of) in [(false, View::for_readers as fn(&View) -> View), (true, View::clone)] {
        let view = view_of(&member.keyspace);
        assert_eq!((view.staged_keys(), view.footprint()), (2000, member.keyspace.footprint()));
        send(&mut member, &sets);
        assert_eq!(Garbage::from(view).free(100), shares);
    }
}

#[test]
fn a_load_that_fails_changes_nothing() {
    for (lines, error) in [
        (&["SET new 1"][..], "database 0 of the group is not empty"),
        (&["SELECT 1", "SET new 1", "FUNCTION LOAD nonsense"], "cannot apply FUNCTION"),
        (&["SELECT 1", "LOAD k 0 \"\\x00\\x01a\"", "LOAD k 0 \"\\x00\\x01a\""], "occurs twice"),
        (&["SELECT 1", "LOAD k 0 \"\\x04\\x05a\""], "is damaged"),
        (&["SELECT 16", "SET a b"], "16 databases"),
        (&["SCRIPT FLUSH", "SCRIPT LOAD \"return 2\"", "EVAL \"return 3\" 0", "BOGUS"], "cannot apply BOGUS"),
        (&["SCRIPT LOAD \"return 2\"", "FUNCTION FLUSH"], "would change a library"),
        (&["SELECT 1", "FUNCTION FLUSH"], "would change a library"),
        (&["SELECT 1", "SETBIT a 6000000 1", "BITOP NOT b a", "BITOP NOT c a", "BITOP NOT d a"], "write-memory-limit"),
    ] {
        let mut member = Member::newest();
        member.run("SET old 1");
        member.run(LIBRARY);
        member.run("SCRIPT LOAD \"return 1\"");
        member.set("write-memory-limit", 1 << 20);
        let before = fingerprint(&member.keyspace);
        step(&mut member, &LinkStep::Set(loading(false)));
        send(&mut member, &resp(lines));
        let reply = step(&mut member, &LinkStep::Commit(Link::default()));
        assert!(reply.contains(error), "{reply}");
        step(&mut member, &LinkStep::End);
        assert_eq!(fingerprint(&member.keyspace), before);
    }
}

#[test]
fn a_load_runs_its_own_scripts_and_caches_them_at_its_commit() {
    let mut other = Member::newest();
    let sources = ["return 0", "return 1", "return redis.call('incr', 'a')", "return redis.call('incr', 'b')"];
    let [ours, flushed, loaded, evaluated] =
        sources.map(|source| other.run(&format!("SCRIPT LOAD \"{source}\""))[7..47].to_owned());
    let (mut member, exists) = (Member::newest(), format!("SCRIPT EXISTS {ours} {flushed} {loaded} {evaluated}"));
    member.run("SCRIPT LOAD \"return 0\"");
    step(&mut member, &LinkStep::Set(loading(false)));
    let (load, eval) = (format!("SCRIPT LOAD \"{}\"", sources[2]), format!("EVAL \"{}\" 0", sources[3]));
    send(&mut member, &resp(&["SCRIPT LOAD \"return 1\"", "SCRIPT FLUSH", &load, &eval]));
    let mut member = member.restored();
    send(&mut member, &resp(&[&format!("EVALSHA {loaded} 0"), &format!("EVALSHA {evaluated} 0")]));
    member.expect(&exists, "*4\r\n:1\r\n:0\r\n:0\r\n:0\r\n");
    step(&mut member, &LinkStep::Commit(Link::default()));
    member.expect(&exists, "*4\r\n:1\r\n:0\r\n:1\r\n:1\r\n");
    member.expect("MGET a b", "*2\r\n$1\r\n1\r\n$1\r\n2\r\n");
}

#[test]
fn the_change_log_omits_a_string_that_is_not_replaced() {
    let mut member = Member::newest();
    member.set("change-log", 1);
    member.run("SETRANGE sparse 1000000 x");
    member.run("GEOADD g 1 1 m");
    let unit = member.unit(UnitKind::Batch, &[], &["GEORADIUS g 1 1 1 km STORE sparse STORE near"]);
    let changes = lines(&recorded(&mut member, unit));
    assert!(changes.starts_with("SELECT 0, RESTORE near") && changes.len() < 200, "{changes:.200}");
}

#[test]
fn level_4_has_neither_newer_payloads_nor_restore_asking() {
    let mut members = [Member::default(), Member::newest()];
    members[0].apply(quorate_keyspace::encode_level_unit(4));
    for (line, replies) in [
        (
            r#"RESTORE k 0 "\x1f\x01\x01\x01f\x01v\x0f\x00\x00\x00\x00\x00\x00\x00\x00\x00""#,
            ["version or checksum", "+OK"],
        ),
        (r#"RESTORE s 0 "\x00\x01v\x0e\x00\x00\x00\x00\x00\x00\x00\x00\x00""#, ["version or checksum", "+OK"]),
        ("EVAL \"return redis.call('restore-asking', 'new', 0, 'x')\" 0", ["not allowed", "version or checksum"]),
    ] {
        for (member, expected) in members.iter_mut().zip(replies) {
            let reply = member.run(line);
            assert!(reply.contains(expected), "{line}: {reply}");
        }
    }
}

/// Applies a unit without replies, as a follower does, and returns what the change log records.
pub fn recorded(member: &mut Member, unit: Bytes) -> Bytes {
    let entry = member.entry(&[unit]);
    member.keyspace.apply_with(&entry, ApplyOptions::default()).unwrap().changes
}

fn lines(mut bytes: &[u8]) -> String {
    let (mut lines, mut args) = (Vec::new(), Vec::new());
    while let Ok(size) = read_command(bytes, &mut args) {
        lines.push(String::from_utf8_lossy(&args.join(&b' ')).into_owned());
        bytes = &bytes[size..];
    }
    lines.join(", ")
}

#[test]
fn the_change_log_has_no_clock_no_chance_and_no_part_of_a_transaction() {
    let mut member = Member::newest();
    member.set("change-log", 1);
    let check = |member: &mut Member, kind, given: &[&str], expected: &str| {
        let unit = member.unit(kind, &[], given);
        assert_eq!(lines(&recorded(member, unit)), expected);
    };
    let (batch, multi) = (UnitKind::Batch, UnitKind::Transaction);
    check(
        &mut member,
        batch,
        &["SET a 1 EX 1", "SET a 2 NX", "SADD s x", "SPOP s"],
        "SELECT 0, SET a 1 PXAT 1700000001000, SADD s x, SREM s x",
    );
    check(
        &mut member,
        batch,
        &["HSET h f 1 g 2 k 3", "HPEXPIRE h 5 FIELDS 1 f"],
        "SELECT 0, HSET h f 1 g 2 k 3, HPEXPIREAT h 1700000000005 FIELDS 1 f",
    );
    check(&mut member, batch, &["HGETDEL h FIELDS 3 k k k"], "SELECT 0, HDEL h k");
    check(&mut member, batch, &["GET a", "DEL nothing", "INCR h"], "");
    member.now_ms += 2000;
    check(
        &mut member,
        multi,
        &["INCR a", "HSETNX h f 4"],
        "MULTI, SELECT 0, DEL a, INCR a, HDEL h f, HSETNX h f 4, EXEC",
    );
    member.set("script-work-limit", 1);
    check(&mut member, batch, &["EVAL \"redis.call('incr', 'a') while true do end\" 0"], "");
    check(&mut member, batch, &["PEXPIRE a 1"], "SELECT 0, PEXPIREAT a 1700000002001");
    member.now_ms += 1000;
    assert_eq!(lines(&recorded(&mut member, encode_expire_unit([(0, &b"a"[..])].into_iter()))), "SELECT 0, DEL a");
    assert_eq!(member.restored().keyspace.change_position(), member.keyspace.change_position());
}
