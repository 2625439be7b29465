//! What feature level 4 has changed in commands: each case before and after. `replies/` compares the results with those
//! of Redis and Valkey.

use crate::common::{Member, fingerprint};
use quorate_keyspace::level::{Level, NEWER_OPTIONS};
use quorate_keyspace::{ApplyOptions, UnitKind, Watch, encode_level_unit};

const BEFORE: Level = NEWER_OPTIONS - 1;
const DONE: &str = "*0\\r\\n";
const ABORTED: &str = "*-1\\r\\n";

fn member_at(level: Level, lines: &[&str]) -> Member {
    let mut member = Member::default();
    member.apply(encode_level_unit(level));
    for line in lines {
        assert!(!member.run(line).starts_with('-'), "{line}");
    }
    member
}

#[test]
fn newer_options_need_their_level_also_in_transactions_and_scripts() {
    const SYNTAX: &str = "ERR syntax error";
    const BAD_ID: &str = "ERR Invalid stream ID specified as stream command argument";
    for (line, error) in [
        ("HSCAN h 0 NOVALUES", SYNTAX),
        ("HSETEX h XX FIELDS 1 a 2", "ERR unknown argument: XX"),
        ("ZSCAN z 0 NOSCORES", SYNTAX),
        ("ZINTER 1 z AGGREGATE COUNT", SYNTAX),
        ("ZUNIONSTORE y 1 z AGGREGATE COUNT", SYNTAX),
        ("GEOSEARCH z BYPOLYGON 3 0 0 1 0 1 1", SYNTAX),
        ("GEOSEARCHSTORE y z BYPOLYGON 3 0 0 1 0 1 1", SYNTAX),
        ("XREAD STREAMS s +", BAD_ID),
        ("XADD s KEEPREF * f v", BAD_ID),
        ("XTRIM s MAXLEN 5 ACKED", SYNTAX),
    ] {
        for level in [BEFORE, NEWER_OPTIONS] {
            let mut member = member_at(level, &["HSET h a 1", "ZADD z 1 a", "XADD s 1 f v"]);
            let script = format!("EVAL \"return redis.pcall(unpack(ARGV))\" 0 {line}");
            for reply in [member.run(line), member.transaction(&[], &[line]), member.run(&script)] {
                let wanted = if level == BEFORE { reply.contains(error) } else { !reply.contains("ERR") };
                assert!(wanted, "{line} at level {level}: {reply}");
            }
        }
    }
}

const STREAM: &[&str] =
    &["XADD s 1 f v", "XADD s 2 f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g c COUNT 1 STREAMS s >"];

#[test]
fn watch_ignores_consumer_groups_but_checkpoints_and_migrate_do_not() {
    for line in [
        "XREADGROUP GROUP g d STREAMS s s > >",
        "XACK s g 1",
        "XCLAIM s g d 0 1",
        "XAUTOCLAIM s g d 0 0",
        "XGROUP CREATE s h 0 MKSTREAM",
        "XGROUP SETID s g $",
        "XGROUP CREATECONSUMER s g d",
        "XGROUP DELCONSUMER s g c",
        "XGROUP DESTROY s g",
        "XSETID s 9",
    ] {
        for (level, expected) in [(BEFORE, ABORTED), (NEWER_OPTIONS, DONE)] {
            let mut member = member_at(level, STREAM);
            let (watch, before) = (member.watch("s"), member.keyspace.view());
            let sent = member.keyspace.portable(&member.moment(), 0, b"s").expect("a key").revision();
            assert!(!member.run(line).starts_with('-'), "{line}");
            assert!(
                member.keyspace.view().changes(before.revision()).any(|change| !change.chunks.is_empty()),
                "{line}"
            );
            let restored = member.restored();
            assert_eq!(fingerprint(&restored.keyspace.view()), fingerprint(&member.keyspace.view()));
            for mut member in [member, restored] {
                assert_eq!(member.transaction(std::slice::from_ref(&watch), &[]), expected, "{line} at level {level}");
                assert_eq!(member.transaction(&[Watch { revision: sent, ..watch.clone() }], &[]), ABORTED, "{line}");
            }
        }
    }
}

#[test]
fn watch_notices_other_changes_between_those_of_consumer_groups() {
    for lines in [
        &["XADD s 3 f v"][..],
        &["XDEL s 2"],
        &["XTRIM s MAXLEN 1"],
        &["EXPIRE s 100"],
        &["RENAME s t", "RENAME t s"],
        &["COPY s t", "COPY t s REPLACE"],
        &["DEL s", "XGROUP CREATE s g 0 MKSTREAM"],
        &["COPY s s DB 1", "SWAPDB 0 1"],
    ] {
        let mut member = member_at(NEWER_OPTIONS, STREAM);
        let watch = member.watch("s");
        for line in ["XACK s g 1"].iter().chain(lines).chain(&["XGROUP CREATECONSUMER s g d"]) {
            assert!(!member.run(line).starts_with('-'), "{line}");
        }
        assert_eq!(member.restored().transaction(&[watch], &[]), ABORTED, "{lines:?}");
    }
}

/// The lengths of a stream after each of its trims.
fn lengths(level: Level, with_snapshots: bool) -> Vec<String> {
    let mut member = member_at(level, &[]);
    let (mut lengths, mut last) = (Vec::new(), 0);
    for n in 1..=260 {
        let fields =
            if n % 2 == 0 { "event waiting prev delayed" } else { "event completed returnvalue null prev active" };
        member.run(&format!("XADD s MAXLEN ~ 20 {n} {fields} jobId {n}"));
        let length = member.run("XLEN s").trim_matches([':', '\\', 'r', 'n']).parse().expect("a number");
        if length < last {
            lengths.push(format!("{n}:{length}"));
        }
        last = length;
        if with_snapshots {
            member = member.restored();
        }
    }
    lengths
}

#[test]
fn approximate_trims_end_where_the_nodes_of_redis_do() {
    for with_snapshots in [false, true] {
        assert_eq!(lengths(NEWER_OPTIONS, with_snapshots), ["115:20", "197:20"], "as Redis 7.2");
        assert_eq!(lengths(BEFORE, with_snapshots), ["120:20", "220:20"]);
    }
}

#[test]
fn a_long_approximate_trim_removes_whole_nodes_and_is_estimated() {
    let mut member = member_at(NEWER_OPTIONS, &[]);
    member.run("EVAL \"for n = 1, 12345 do redis.call('xadd', 's', n, 'f', 'v') end\" 0");
    member.expect("XTRIM s MAXLEN 12340", ":5\r\n");
    let mut steps = |line: &str| {
        let unit = member.unit(UnitKind::Batch, &[], &[line]);
        let entry = member.entry(&[unit]);
        member.keyspace.work_of_entry(&entry, ApplyOptions::default()).expect("our own entry").steps
    };
    assert_eq!(steps("XTRIM s MAXLEN 0"), 0);
    assert!(steps("XTRIM s MAXLEN ~ 1") >= 10_000 && steps("XADD s ACKED MAXLEN 0 * f v") >= 12_000);
    member.expect("XTRIM s MAXLEN ~ 50 LIMIT 0", ":12195\r\n");
}

/// Valkey searches only around the mean of the vertices, which is on the other side of the earth here.
#[test]
fn a_polygon_can_be_wider_than_half_of_the_map() {
    let mut member = member_at(NEWER_OPTIONS, &["GEOADD g 0 0 inside 179.5 10 east 0 50 north"]);
    member.expect("GEOSEARCH g BYPOLYGON 4 -179 -1 179 -1 179 40 -179 40", "*1\r\n$6\r\ninside\r\n");
}

#[test]
fn a_polygon_with_too_much_work_is_refused() {
    let members: String = (0..20_000).map(|n| format!(" 1.5 1.2 {n}")).collect();
    let mut member = member_at(NEWER_OPTIONS, &[&format!("GEOADD g{members}")]);
    let reply = member.run(&format!("GEOSEARCHSTORE out g BYPOLYGON 90000{}", " 1 1 2 1 2 2".repeat(30_000)));
    assert!(reply.starts_with("-ERR the polygon has too many vertices"), "{reply}");
}
