//! Limits in `apply`: everything that can be written can be read, and a unit creates no more memory than allowed.

use crate::common::{Member, fingerprint, restore};
use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use quorate_keyspace::{
    ApplyOptions, Corrupt, Keyspace, LEVEL, Stamp, UnitKind, encode_entry_at, encode_level_unit, encode_setting_unit,
    encode_unit,
};

/// An offset after the last page with a unique number.
const BEHIND_ALL_PAGES: u64 = 3984 << 32;
const MB: i64 = 1 << 20;

/// A member of a group at this build's feature level.
fn newest() -> Member {
    let mut member = Member::default();
    member.apply(encode_level_unit(LEVEL));
    member
}

fn assert_restores(member: &Member) {
    let view = member.keyspace.view();
    let restored = restore(&view);
    assert_eq!(restored.header(), view.header());
    assert_eq!(fingerprint(&restored), fingerprint(&view));
}

#[test]
fn no_setting_allows_strings_that_cannot_be_read_back() {
    let mut member = newest();
    member.set("proto-max-bulk-len", i64::MAX);
    let too_long = "-ERR string exceeds maximum allowed size (proto-max-bulk-len)\r\n";
    for offset in [512 << 20, 4 << 30, BEHIND_ALL_PAGES - 1, BEHIND_ALL_PAGES, i64::MAX as u64] {
        member.expect(&format!("SETRANGE k {offset} x"), too_long);
    }
    member.expect(&format!("SETBIT k {} 1", 512_u64 << 23), "-ERR bit offset is not an integer or out of range\r\n");
    member.expect("EXISTS k", ":0\r\n");
    member.expect(&format!("SETRANGE k {} x", (512 << 20) - 1), &format!(":{}\r\n", 512 << 20));
    member.expect("APPEND k x", too_long);
    assert_restores(&member);
}

/// Earlier builds could create such a string, and then not restart.
#[test]
fn an_old_log_and_checkpoint_with_a_string_beyond_all_limits_load() {
    for offset in [BEHIND_ALL_PAGES - 3984, BEHIND_ALL_PAGES - 1, BEHIND_ALL_PAGES, BEHIND_ALL_PAGES * 5 + 1] {
        let mut old = Member::default();
        old.set("proto-max-bulk-len", i64::MAX);
        old.expect(&format!("SETRANGE k {offset} x"), &format!(":{}\r\n", offset + 1));
        old.run("SETRANGE k 100000 more");
        assert_restores(&old);
        let mut member = old.restored();
        // No command tries to hold the whole string in memory.
        for line in ["GET k", "STRLEN k", "BITCOUNT k", "DUMP k", "GETRANGE k 0 -1"] {
            member.expect(line, "-ERR string exceeds maximum allowed size (proto-max-bulk-len)\r\n");
        }
        member.apply(encode_level_unit(LEVEL));
        assert!(member.run("BITOP NOT other k").starts_with("-ERR"), "{offset}");
        assert!(member.run("GETDEL k").starts_with("-ERR"), "{offset}");
        member.expect("RENAME k other", "+OK\r\n");
        member.expect("DEL other", ":1\r\n");
    }
}

#[test]
fn a_transaction_creates_no_more_than_its_limit_at_level_3() {
    let mut member = Member::default();
    member.apply(encode_level_unit(3));
    member.set("write-memory-limit", 4 * MB);
    member.run("SETRANGE k 999999 x");
    let lines: Vec<String> = (0..12).map(|n| format!("BITOP NOT d{n} k")).collect();
    let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
    let replies = member.transaction(&[], &lines);
    assert_eq!(replies.matches(":1000000").count(), 3, "{replies}");
    assert_eq!(replies.matches("-ERR command not executed: it exceeds the memory limit").count(), 9, "{replies}");
    member.expect("EXISTS d0 d1 d2 d3 d11", ":3\r\n");
    // The next unit has its own account, even in the same entry.
    let unit = |line: &str| member.unit(UnitKind::Batch, &[], &[line]);
    let units = [unit("BITOP NOT e1 k"), unit("BITOP NOT e2 k"), unit("BITOP NOT e3 k"), unit("BITOP NOT e4 k")];
    let entry = member.entry(&units);
    assert!(member.keyspace.apply(&entry, true).unwrap().iter().all(|reply| reply.starts_with(b":")));
}

/// Creates the n-th command of a kind.
type Nth<'c> = &'c dyn Fn(u32) -> Vec<Vec<u8>>;

/// Short commands that can create thousands of times their size.
#[test]
fn commands_that_multiply_bytes_count_the_created_memory() {
    let mut dump = Member::default();
    dump.run_args(&[b"SET".to_vec(), b"k".to_vec(), vec![b'x'; 900_000]]);
    let payload = dump.keyspace.portable(&quorate_keyspace::Moment::new(0, 0), 0, b"k").unwrap().payload();
    let restore = |n: u32| vec![b"RESTORE".to_vec(), format!("r{n}").into_bytes(), b"0".to_vec(), payload.clone()];
    let line = |line: String| crate::common::words(&line);
    let amplifiers: &[(&str, Nth<'_>)] = &[
        ("BITOP", &|n| line(format!("BITOP NOT d{n} long"))),
        ("SETRANGE", &|n| line(format!("SETRANGE s{n} 15000 x"))),
        ("SETRANGE, sparse", &|n| line(format!("SETRANGE sparse{} {} x", n % 2, n / 2 * 4000))),
        ("SETBIT", &|n| line(format!("SETBIT b{n} 120000 1"))),
        ("BITFIELD", &|n| line(format!("BITFIELD f{n} SET u8 120000 1"))),
        ("COPY", &|n| line(format!("COPY short c{n}"))),
        ("a write to a copy", &|n| line(format!("SETRANGE long {} y", n * 4000 % 900_000))),
        ("INCRBYFLOAT", &|n| line(format!("INCRBYFLOAT i{n} 1e4000"))),
        ("HINCRBYFLOAT", &|n| line(format!("HINCRBYFLOAT h f{n} 1e4000"))),
        ("HPEXPIRE", &|n| line(format!("HPEXPIRE heavy {} FIELDS 1 f", 100_000 + n))),
        ("HPEXPIRE on a copy", &|n| match n % 2 {
            0 => line(format!("COPY fields f{n}")),
            _ => line(format!("HPEXPIRE f{} 100000 FIELDS 1 1", n - 1)),
        }),
        ("SADD to a copy", &|n| match n % 2 {
            0 => line(format!("COPY members m{n}")),
            _ => line(format!("SADD m{} x", n - 1)),
        }),
        ("GETEX", &|_| line("GETEX long".to_owned())),
        ("RESTORE", &restore),
        ("ZRANGESTORE", &|n| line(format!("ZRANGESTORE z{n} ranked 0 -1"))),
        ("ZUNIONSTORE", &|n| line(format!("ZUNIONSTORE z{n} 1 ranked"))),
        ("ZINTERSTORE", &|n| line(format!("ZINTERSTORE z{n} 2 ranked ranked"))),
        ("ZDIFFSTORE", &|n| line(format!("ZDIFFSTORE z{n} 1 ranked"))),
    ];
    let ranked: String = (0..200).map(|n| format!(" {n} m{n}")).collect();
    let members: String = (0..200).map(|n| format!(" {n} {n:0>200}")).collect();
    for (name, command) in amplifiers {
        let mut member = newest();
        member.set("write-memory-limit", MB);
        member.run("SETRANGE long 900000 x");
        member.run("SETRANGE short 15000 x");
        member.run(&format!("ZADD ranked{ranked}"));
        member.run(&format!("SADD members{members}"));
        member.run(&format!("HSET fields{members}"));
        member.run(&format!("HSET heavy f {}", "x".repeat(15_000)));
        let commands: Vec<Vec<Vec<u8>>> = (0..1200).map(command).collect();
        let head =
            quorate_keyspace::UnitHead { kind: UnitKind::Batch, proto: quorate_keyspace::Proto::Resp2, watches: &[] };
        let replies = member.apply(encode_unit(head, commands.iter().map(|args| (0, args.as_slice()))));
        assert!(replies.contains("-ERR command not executed: it exceeds the memory limit"), "{name}");
        assert_restores(&member);
    }
}

/// Elements that were removed must not be lost because the reply does not fit.
#[test]
fn pops_pay_for_their_whole_reply() {
    let mut member = newest();
    let elements: String = (0..50_000).map(|n| format!(" {n:05}")).collect();
    member.run(&format!("RPUSH list{elements}"));
    member.run(&format!("SADD set{elements}"));
    member.set("write-memory-limit", MB);
    for line in
        ["LPOP list 50000", "RPOP list 50000", "LMPOP 1 list LEFT COUNT 50000", "SPOP set 49999", "SPOP set 50000"]
    {
        assert!(member.run(line).contains("write-memory-limit"), "{line}");
    }
    member.expect("LLEN list", ":50000\r\n");
    member.expect("SCARD set", ":50000\r\n");
}

#[test]
fn reads_beyond_the_memory_limit_undo_their_transaction_or_script() {
    let mut member = newest();
    member.set("write-memory-limit", MB);
    member.run(&format!("SETRANGE k {} x", MB - 1));
    member.run("SET job 1");

    assert!(member.transaction(&[], &["DEL job", "GET k", "GET k"]).starts_with("-EXECABORT"));
    let script = "local job = redis.call('getdel', 'job') return {job, redis.call('mget', 'k', 'k')}";
    assert!(member.run(&format!("EVAL \"{script}\" 0")).starts_with('-'));
    member.expect("EXISTS job", ":1\r\n");

    // The longest string fits.
    assert!(member.transaction(&[], &["GET k", "DEL k"]).ends_with("x\\r\\n:1\\r\\n"));
}

#[test]
fn a_sort_in_a_script_cannot_build_an_unbounded_reply() {
    let mut member = newest();
    member.set("write-memory-limit", MB);
    member.run(&format!("SET value:a {}", "v".repeat(MB as usize / 4)));
    member.run(&format!("RPUSH list{}", " a".repeat(20)));

    let script = "redis.call('set', 'x', 1) return #redis.call('sort', 'list', 'by', 'nosort', 'get', 'value:*')";
    assert!(member.run(&format!("EVAL \"{script}\" 0")).starts_with('-'));
    member.expect("EXISTS x", ":0\r\n");
}

/// At that level, reads in a unit of writes run only where replies are wanted, and must not exhaust that member's
/// memory.
#[test]
fn replies_of_reads_in_a_transaction_of_level_7_are_bounded() {
    let mut member = Member::at_level(7);
    member.set("write-memory-limit", MB);
    member.run("SETRANGE k 900000 x");
    let replies = member.transaction(&[], &["SET a b", "GET k", "GET k", "MGET k k", "GET a"]);
    assert_eq!(replies.matches("$900001").count(), 1);
    assert_eq!(replies.matches("-ERR the command was executed, but its reply was not sent").count(), 2);
    assert!(replies.ends_with("$1\\r\\nb\\r\\n"), "the transaction goes on");
}

#[test]
fn a_packed_hash_stays_small_with_any_settings() {
    let mut member = newest();
    member.set("hash-max-listpack-entries", i64::MAX);
    member.set("hash-max-listpack-value", i64::MAX);
    let pairs = |count: u32| (0..count).map(|n| format!(" f{n} v")).collect::<String>();
    member.run(&format!("HSET small{}", pairs(8000)));
    member.expect("OBJECT ENCODING small", "$8\r\nlistpack\r\n");
    member.run(&format!("HSET large{}", pairs(9000)));
    member.expect("OBJECT ENCODING large", "$9\r\nhashtable\r\n");
    assert_restores(&member);
}

/// Below the feature level no limit applies, because members of earlier builds apply the same entries.
#[test]
fn an_old_group_is_not_limited() {
    let mut member = Member::default();
    member.set("proto-max-bulk-len", i64::MAX);
    member.expect(&format!("SETRANGE k {} x", 1_u64 << 32), &format!(":{}\r\n", (1_u64 << 32) + 1));
    member.expect("SETRANGE k 999999 x", &format!(":{}\r\n", (1_u64 << 32) + 1));
    assert_restores(&member);
}

fn apply_at(keyspace: &mut Keyspace, level: u8, unit: Bytes) -> Result<Vec<Bytes>, Corrupt> {
    let mut entry = BytesMut::new();
    encode_entry_at(level, Stamp { era: 0, time_ms: 1, seed: 1 }, &[unit], &mut entry);
    keyspace.apply(&entry, true)
}

#[test]
fn a_member_stops_at_an_unknown_entry() {
    let unit = Member::default().unit(UnitKind::Batch, &[], &["SET k v"]);
    let unknown = Member::default().unit(UnitKind::Batch, &[], &["FROMTHEFUTURE k"]);
    // An old build applies the entries of an old group, and rejects the one that raises the level.
    let mut old = Keyspace::new(1, [7, 8]).with_known_level(0);
    apply_at(&mut old, 0, unit.clone()).unwrap();
    let refused = apply_at(&mut old, 0, encode_level_unit(1)).unwrap_err();
    assert_eq!(refused, Corrupt::Level { what: "log entry", needed: 1, known: 0 });
    assert!(refused.is_of_other_version() && refused.to_string().contains("run a newer version"), "{refused}");
    assert!(apply_at(&mut old, 1, unit.clone()).is_err());

    let mut new = Keyspace::new(1, [7, 8]);
    assert!(apply_at(&mut new, 0, unknown.clone()).unwrap()[0].starts_with(b"-ERR unknown command"));
    apply_at(&mut new, 0, encode_level_unit(LEVEL)).unwrap();
    apply_at(&mut new, LEVEL, unit).unwrap();
    assert_eq!(apply_at(&mut new, LEVEL, unknown).unwrap_err(), Corrupt::Unknown { what: "command" });
    let setting = encode_setting_unit("from-the-future", 1);
    assert_eq!(apply_at(&mut new, LEVEL, setting).unwrap_err(), Corrupt::Unknown { what: "setting" });
    // Checkpoints, snapshots and backups include the level.
    let header = new.view().header();
    assert_eq!(restore(&new.view()).header(), header);
    let refused = quorate_keyspace::snapshot::Restore::with_known_level(LEVEL - 1, &header).map(drop).unwrap_err();
    assert!(refused.is_of_other_version(), "{refused}");
}

#[test]
fn older_groups_reject_newer_options() {
    let mut member = Member::default();
    member.run("SET k 1");
    for line in ["SET k 2 IFEQ 1", "SET k 2 IFDNE 0000000000000000", "BITOP ONE k k", "BITOP DIFF k k k"] {
        member.expect(line, "-ERR syntax error\r\n");
    }
    member.expect("GET k", "$1\r\n1\r\n");
    member.apply(encode_level_unit(LEVEL));
    member.expect("SET k 2 IFEQ 1", "+OK\r\n");
    member.expect("BITOP ONE k k", ":1\r\n");
}

#[test]
fn bitop_one_counts_the_memory_for_its_second_buffer() {
    let mut member = newest();
    member.set("write-memory-limit", MB);
    member.expect("SETRANGE k 699999 x", ":700000\r\n");
    member.expect("BITOP OR d k", ":700000\r\n");
    assert!(member.run("BITOP ONE d k").contains("write-memory-limit"));
}

const TOO_MUCH: &str = "-ERR command not executed: it exceeds the memory limit";

/// The members `m0`, `m1` and so on, each after `before`.
fn members(count: u32, before: &str) -> String {
    (0..count).map(|n| format!("{before} m{n}")).collect()
}

#[test]
fn a_source_that_comes_many_times_is_charged_before_the_work() {
    let mut member = newest();
    member.run(&format!("ZADD z{}", members(10_000, " 1")));
    member.run(&format!("SADD s{}", members(10_000, "")));
    let again = |key: &str| format!(" {key}").repeat(100_000);
    for line in [
        format!("ZDIFFSTORE d 100000{}", again("z")),
        format!("ZINTERSTORE d 100000{}", again("z")),
        format!("ZUNIONSTORE d 100000{}", again("z")),
        format!("SINTERSTORE d{}", again("s")),
        format!("SUNIONSTORE d{}", again("s")),
    ] {
        assert!(member.run(&line).starts_with(TOO_MUCH), "{}", &line[..20]);
    }
    member.expect("EXISTS d", ":0\r\n");
}

#[test]
fn the_memory_of_a_union_follows_its_distinct_members() {
    let mut member = newest();
    member.run(&format!("ZADD long{}", members(17_000, " 1")));
    member.set("write-memory-limit", MB);
    member.run(&format!("ZADD z{}", members(3000, " 1")));
    member.run("ZADD other 1 m7 1 more");
    let sources = format!("11 other{}", " z".repeat(10));
    member.expect(&format!("ZUNIONSTORE d {sources}"), ":3001\r\n");
    member.expect("ZMSCORE d m7 m8 more", "*3\r\n$2\r\n11\r\n$2\r\n10\r\n$1\r\n1\r\n");
    assert!(member.run(&format!("ZUNION {sources}")).starts_with("*3001\\r"));
    member.expect(&format!("ZDIFF 11 other{}", " z".repeat(10)), "*1\r\n$4\r\nmore\r\n");
    member.expect(&format!("ZDIFFSTORE d 11 z{}", " other".repeat(10)), ":2999\r\n");
    assert!(member.run("ZUNION 2 long other").starts_with(TOO_MUCH));
}

#[test]
fn a_history_that_grows_within_the_call_is_charged() {
    let mut member = newest();
    let unit = member.unit(UnitKind::Batch, &[], &vec!["XADD s * f v"; 20_000]);
    member.apply(unit);
    member.run("XGROUP CREATE s g 0");
    member.set("write-memory-limit", MB);
    assert!(member.run("XREADGROUP GROUP g c STREAMS s s > 0").starts_with(TOO_MUCH));
    let reply = member.run("XREADGROUP GROUP g c COUNT 2 STREAMS s s > 0");
    assert_eq!(reply.matches("$1\\r\\nv\\r").count(), 4, "{reply}");
}

#[test]
fn a_stream_with_long_names_takes_no_more_memory_restored() {
    let mut member = newest();
    let line = format!("XADD s * {} v", "f".repeat(300));
    let unit = member.unit(UnitKind::Batch, &[], &vec![line.as_str(); 5000]);
    member.apply(unit);
    let payload = member.dump("s");
    member.set("write-memory-limit", MB);
    let restore = [b"RESTORE".to_vec(), b"again".to_vec(), b"0".to_vec(), payload];
    assert_eq!(member.run_args(&restore), "+OK\\r\\n");
}

#[test]
fn estimates_follow_the_parsed_options() {
    let mut member = newest();
    for key in ["z", "count"] {
        member.run(&format!("ZADD {key}{}", members(1000, " 1")));
    }
    member.run(&format!("RPUSH l{}", members(1000, "")));
    // A sparse value can be longer than a dense one.
    member.run(&format!("SET h \"HYLL\\x01{}\"", "x".repeat(20_000)));
    let many = format!("PFADD h{}", members(100, ""));
    member.run("BF.RESERVE present 0.01 10");
    let filters = ["present", "new"].map(|key| format!("BF.MADD {key}{}", members(1000, "")));
    for (line, least) in [
        ("ZMPOP 1 count MIN COUNT 1000", 1000),
        ("BZMPOP 0 1 z MIN COUNT 1000", 1000),
        ("BLMPOP 0 1 l LEFT COUNT 1000", 100),
        ("ZSCAN z 0 MATCH count COUNT 1000", 1000),
        ("SORT l BY w_* GET a_* GET b_*", 3000),
        (many.as_str(), 1000),
        (filters[0].as_str(), 50_000),
        (filters[1].as_str(), 50_000),
    ] {
        let words = crate::common::words(line);
        let args: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        let (command, _) = quorate_keyspace::commands::lookup_full(&args).unwrap();
        let steps = member.keyspace.view().steps_of(0, command, &args);
        assert!((least..100 * least).contains(&steps), "{line}: {steps}");
    }
}

#[test]
fn restored_collections_are_estimated_by_their_elements() {
    let mut member = newest();
    member.run(&format!("RPUSH l{}", " 1".repeat(10_000)));
    member.run(&format!("SET s {}", "1".repeat(100_000)));
    for (key, least) in [("l", 1000), ("s", 0)] {
        let args = [b"RESTORE".to_vec(), b"d".to_vec(), b"0".to_vec(), member.dump(key)];
        let head =
            quorate_keyspace::UnitHead { kind: UnitKind::Batch, proto: quorate_keyspace::Proto::Resp2, watches: &[] };
        let entry = member.entry(&[encode_unit(head, [(0, &args[..])].into_iter())]);
        let steps = member.keyspace.work_of_entry(&entry, ApplyOptions::default()).unwrap().steps;
        assert!(if least == 0 { steps == 0 } else { steps >= least }, "{key}: {steps}");
    }
}

fn command() -> impl Strategy<Value = String> {
    let key = prop_oneof![Just("a"), Just("b"), Just("c")];
    // Sizes around the boundaries between encodings: a page, a part, and the maximum.
    let size =
        prop_oneof![0_u64..100, 3900..4100_u64, 15_900..16_100_u64, 31_000..33_000_u64, 2_097_000..2_097_200_u64];
    (key.clone(), key, size, 0..9_u8).prop_map(|(key, other, size, kind)| match kind {
        0 => format!("SETRANGE {key} {size} x"),
        1 => format!("SETBIT {key} {} 1", size * 8),
        2 => format!("SET {key} {}", "v".repeat(size as usize % 40_000)),
        3 => format!("APPEND {key} {}", "w".repeat(size as usize % 20_000)),
        4 => format!("COPY {key} {other} REPLACE"),
        5 => format!("BITOP NOT {key} {other}"),
        6 => format!("BITFIELD {key} SET u8 {} 1", size * 8),
        7 => format!("PEXPIRE {key} {}", i64::MAX as u64 / 2 - size),
        _ => format!("DEL {key}"),
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn every_written_value_can_be_read_back(
        lines in proptest::collection::vec(command(), 1..24),
        limit in prop_oneof![Just(MB), Just(2 * MB)],
        newest_level in any::<bool>(),
    ) {
        let mut member = if newest_level { newest() } else { Member::default() };
        member.set("proto-max-bulk-len", i64::MAX);
        member.set("write-memory-limit", limit);
        for line in &lines {
            member.run(line);
        }
        assert_restores(&member);
    }
}

#[test]
fn a_copy_of_a_string_is_charged_for_its_pages_from_level_8_on() {
    for (level, dense_copies) in [(7, 3), (8, 1)] {
        let mut member = Member::at_level(level);
        member.set("write-memory-limit", MB);
        member.run(&format!("SET dense {}", "v".repeat(MB as usize)));
        member.run("SETRANGE sparse 900000 x");

        for (key, copies) in [("dense", dense_copies), ("sparse", 3)] {
            let lines = [1, 2, 3].map(|n| format!("COPY {key} {key}{n}"));
            let replies = member.apply(member.unit(UnitKind::Batch, &[], &lines.each_ref().map(String::as_str)));
            assert_eq!(replies.matches(":1").count(), copies, "{key} at level {level}: {replies}");
        }
    }
}
