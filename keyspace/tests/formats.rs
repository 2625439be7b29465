//! Compares the keyspace's formats with the golden files of each version (`docs/internals/formats.md` describes them):
//! log entries, and the header and chunks of a view.

#[path = "../../tests/formats/mod.rs"]
pub mod golden;

use crate::common::{Member, admitted_unit, fingerprint, user_unit};
use bytes::{Bytes, BytesMut};
use golden::Files;
use quorate_keyspace::sites::compare::{Position, Query};
use quorate_keyspace::snapshot::Restore;
use quorate_keyspace::{
    Admission, CallId, Evictor, Keyspace, LEVEL, Proto, Stamp, UnitHead, UnitKind, View, Watch, encode_call_unit,
    encode_create_unit, encode_entry, encode_entry_at, encode_expire_unit, encode_level_unit, encode_open_unit,
    encode_setting_unit, encode_unit,
};

const ENTRIES_V1: &str = include_str!("../../tests/formats/entries-v1.hex");
const ENTRIES_V2: &str = include_str!("../../tests/formats/entries-v2.hex");
const HEADER_V3: &str = include_str!("../../tests/formats/header-v3.hex");
const VIEW_V2_HASH_EXPIRY: &str = include_str!("../../tests/formats/view-v2-hash-expiry.hex");
const VIEW_V2_LIST: &str = include_str!("../../tests/formats/view-v2-list.hex");
const VIEW_V2_SET: &str = include_str!("../../tests/formats/view-v2-set.hex");
const VIEW_V2_STREAM: &str = include_str!("../../tests/formats/view-v2-stream.hex");
const VIEW_V2_ZSET: &str = include_str!("../../tests/formats/view-v2-zset.hex");
const VIEW_V6_OUTCOMES: &str = include_str!("../../tests/formats/view-v6-outcomes.hex");
const QUOTA_V8: &str = include_str!("../../tests/formats/quota-v8.hex");
const COLOCATION_V7: &str = include_str!("../../tests/formats/colocation-v7.hex");
const LEDGER_V7: &str = include_str!("../../tests/formats/ledger-v7.hex");
const OUTBOX_V7: &str = include_str!("../../tests/formats/outbox-v7.hex");
const QUOTA_V7: &str = include_str!("../../tests/formats/quota-v7.hex");
const ROUTED_V7: &str = include_str!("../../tests/formats/routed-v7.hex");
const SITES_V7: &str = include_str!("../../tests/formats/sites-v7.hex");
const DESCRIPTORS_V1: &str = include_str!("../../tests/formats/descriptors-v1.hex");
const VIEW_V8_MODULES: &str = include_str!("../../tests/formats/view-v8-modules.hex");
const SITES_V8: &str = include_str!("../../tests/formats/sites-v8.hex");
const SITES_V9: &str = include_str!("../../tests/formats/sites-v9.hex");
const SITES_V10: &str = include_str!("../../tests/formats/sites-v10.hex");
const SITES_V7_STREAMS: &str = include_str!("../../tests/formats/sites-v7-streams.hex");
const SYNC_MARK_V10: &str = include_str!("../../tests/formats/sync-mark-v10.hex");
const ENTRY_BUDGET_V9: &str = include_str!("../../tests/formats/budget-v9.hex");
const OUTLINE_V9: &str = include_str!("../../tests/formats/outline-v9.hex");
const DIALECTS_V9: &str = include_str!("../../tests/formats/dialects-v9.hex");
const LINK_V6: &str = include_str!("../../tests/formats/link-v6.hex");
const USERS_V6: &str = include_str!("../../tests/formats/users-v6.hex");
const VIEW_V5_WAITING: &str = include_str!("../../tests/formats/view-v5-waiting.hex");
const VIEW_V5_SCRIPTS: &str = include_str!("../../tests/formats/view-v5-scripts.hex");
const VIEW_V6_STREAM_MARKS: &str = include_str!("../../tests/formats/view-v6-stream-marks.hex");
const VIEW_V2: &str = include_str!("../../tests/formats/view-v2.hex");

fn unit(kind: UnitKind, proto: Proto, watches: &[Watch], commands: &[(u16, &str)]) -> Bytes {
    let commands: Vec<(u16, Vec<Vec<u8>>)> =
        commands.iter().map(|(db, line)| (*db, crate::common::words(line))).collect();
    encode_unit(UnitHead { kind, proto, watches }, commands.iter().map(|(db, args)| (*db, &args[..])))
}

/// Entries with every kind of unit.
fn entries() -> Files {
    let (batch, resp2) = (UnitKind::Batch, Proto::Resp2);
    let watch = Watch { db: 3, key: Bytes::from_static(b"watched"), revision: 0 };
    let long = "x".repeat(200);
    let hash: String = (0..40).map(|n| format!(" field{n} value{n}")).collect();
    let entries = [
        vec![encode_create_unit(16, [0x0102_0304_0506_0709, 0x1112_1314_1516_1718])],
        vec![encode_setting_unit("hash-max-listpack-entries", 32)],
        vec![
            unit(batch, resp2, &[], &[(0, "SET text hello"), (0, "SET number 12345"), (0, "APPEND text ,world")]),
            unit(batch, Proto::Resp3, &[], &[(5, "HSET small a 1 b 2"), (5, "SET gone soon PX 1000")]),
            unit(UnitKind::Transaction, resp2, &[watch], &[(0, &format!("SET long {long}")), (0, "INCR n")]),
        ],
        vec![unit(batch, resp2, &[], &[(0, &format!("HSET big{hash}")), (0, "SET lasting v PX 100000000")])],
        vec![encode_expire_unit([(5_u16, &b"gone"[..]), (0, b"absent")].into_iter())],
    ];
    let name = |at| format!("entry-{at}");
    let encode = |(at, units): (usize, &Vec<Bytes>)| {
        let mut out = BytesMut::new();
        let stamp = Stamp { era: 0, time_ms: 1_700_000_000_000 + 2000 * at as u64, seed: 0x5eed_0000 + at as u64 };
        encode_entry(stamp, units, &mut out);
        (name(at), out.to_vec())
    };
    entries.iter().enumerate().map(encode).collect()
}

/// Large values in chunks. Their bytes are zeros, which golden files omit.
fn large() -> Files {
    let zeros = |count: usize| "\\x00".repeat(count);
    let fields: String = (0..10).map(|n| format!(" f{n} \"{}\"", zeros(2000))).collect();
    let commands = [
        (7, format!("SET long \"{}\"", zeros(20_000))),
        (7, "SETRANGE sparse 100000 x".to_owned()),
        (7, format!("HSET wide{fields}")),
    ];
    let commands: Vec<(u16, &str)> = commands.iter().map(|(db, line)| (*db, &line[..])).collect();
    let mut out = BytesMut::new();
    let unit = unit(UnitKind::Batch, Proto::Resp2, &[], &commands);
    encode_entry(Stamp { era: 0, time_ms: 1_700_000_010_000, seed: 1 }, &[unit], &mut out);
    vec![("large".to_owned(), out.to_vec())]
}

fn apply(files: &Files) -> Keyspace {
    let mut keyspace = Keyspace::new(1, [0, 0]);
    for (name, entry) in files {
        keyspace.apply(entry, true).unwrap_or_else(|error| panic!("{name}: {error}"));
    }
    keyspace
}

fn view_files(view: &View) -> Files {
    let mut files = vec![("header".to_owned(), view.header())];
    for (chunk, _) in view.chunks() {
        let mut bytes = Vec::new();
        view.encode(chunk, &mut bytes);
        files.push((format!("chunk-{chunk:032x}"), bytes));
    }
    files
}

/// Checks what clients see after these entries.
fn check_contents(keyspace: Keyspace) {
    let mut member = Member::over(keyspace);
    member.now_ms = 1_700_000_020_000;
    for (db, line, reply) in [
        (0, "GET text", "$11\\r\\nhello,world\\r\\n"),
        (0, "GET number", "$5\\r\\n12345\\r\\n"),
        (0, "OBJECT ENCODING number", "$3\\r\\nint\\r\\n"),
        (0, "STRLEN long", ":200\\r\\n"),
        (0, "GET n", "$1\\r\\n1\\r\\n"),
        (0, "HGET big field39", "$7\\r\\nvalue39\\r\\n"),
        (0, "HLEN big", ":40\\r\\n"),
        (0, "OBJECT ENCODING big", "$9\\r\\nhashtable\\r\\n"),
        (0, "PEXPIRETIME lasting", ":1700100006000\\r\\n"),
        (0, "DBSIZE", ":6\\r\\n"),
        (5, "HGETALL small", "*4\\r\\n$1\\r\\na\\r\\n$1\\r\\n1\\r\\n$1\\r\\nb\\r\\n$1\\r\\n2\\r\\n"),
        (5, "DBSIZE", ":1\\r\\n"),
    ] {
        member.db = db;
        assert_eq!(member.run(line), reply, "{line}");
    }
}

#[test]
fn entries_of_version_one_are_applied_and_written_unchanged() {
    golden::check("the log's entries", ENTRIES_V1, &entries());
    check_contents(apply(&golden::parse(ENTRIES_V1)));
}

#[test]
fn views_of_version_two_are_restored_and_written_unchanged() {
    let now = apply(&[entries(), large()].concat());
    golden::check("a view", VIEW_V2, &view_files(&now.view()));

    let files = golden::parse(VIEW_V2);
    let mut restore = Restore::new(&files[0].1).unwrap();
    for (name, bytes) in &files[1..] {
        let chunk = u128::from_str_radix(name.strip_prefix("chunk-").unwrap(), 16).unwrap();
        restore.add(chunk, bytes).unwrap();
    }
    let restored = restore.finish().unwrap();
    golden::check("a view that was restored", VIEW_V2, &view_files(&restored));
    let mut member = Member::over(Keyspace::from_view(&restored));
    member.db = 7;
    for (line, reply) in
        [("STRLEN long", ":20000\r\n"), ("GETRANGE sparse 99999 -1", "$2\r\n\0x\r\n"), ("HLEN wide", ":10\r\n")]
    {
        member.expect(line, reply);
    }
    check_contents(member.keyspace);
    assert_eq!(fingerprint(&now.view()), fingerprint(&restored));
}

/// The name of a family, its golden file, and commands that create values of each form.
type Family = (&'static str, &'static str, fn() -> Vec<String>);

const COLLECTIONS: &[Family] = &[
    ("fields that expire", VIEW_V2_HASH_EXPIRY, hashes),
    ("lists", VIEW_V2_LIST, lists),
    ("sets", VIEW_V2_SET, sets),
    ("streams", VIEW_V2_STREAM, streams),
    ("sorted sets", VIEW_V2_ZSET, sorted_sets),
];

fn hashes() -> Vec<String> {
    let zeros = "\\x00".repeat(2000);
    let large: String = (0..10).map(|n| format!(" f{n} \"{zeros}\"")).collect();
    vec![
        "HSET packed a 1 b 2".to_owned(),
        "HPEXPIREAT packed 1700000100000 FIELDS 1 a".to_owned(),
        "HSET past a 1 b 2".to_owned(),
        "HPEXPIREAT past 1700000100000 FIELDS 1 a".to_owned(),
        "HPERSIST past FIELDS 1 a".to_owned(),
        format!("HSET split{large}"),
        "HPEXPIREAT split 1700000200000 FIELDS 2 f1 f2".to_owned(),
    ]
}

fn lists() -> Vec<String> {
    let zeros = |count| "\\x00".repeat(count);
    let many = format!(" \"{}\"", zeros(300)).repeat(30);
    let (long, longer) = (zeros(4000), zeros(5000));
    vec![
        "RPUSH small a 1 -5000 70000 \"more than one word\"".to_owned(),
        format!("RPUSH pages{many}"),
        "LPUSH pages first".to_owned(),
        format!("RPUSH split \"{long}\" \"{longer}\" \"{long}\" between \"{longer}\" last"),
    ]
}

fn sets() -> Vec<String> {
    let zeros = "\\x00".repeat(2000);
    let large: String = (0..10).map(|n| format!(" \"{zeros}{n}\"")).collect();
    vec![
        "SADD small 1 -5 300".to_owned(),
        "SADD wide 5000000000 1".to_owned(),
        "SADD strings b a 5".to_owned(),
        "SADD table a 7 \"a name of more than 64 bytes, so that it is not packed as others are\"".to_owned(),
        format!("SADD split{large}"),
    ]
}

fn streams() -> Vec<String> {
    let zeros = "\\x00".repeat(3000);
    let large = (1..=6).map(|n| format!("XADD split {n}-0 f \"{zeros}\""));
    let lines = [
        "XADD s 5-1 a 1 b 2",
        "XADD s 5-2 a 3 b 4",
        "XADD s 1000-0 other x",
        "XADD s 1000-7 other y",
        "XDEL s 1000-0",
        "XGROUP CREATE s group 0",
        "XREADGROUP GROUP group one COUNT 2 STREAMS s >",
        "XREADGROUP GROUP group two STREAMS s >",
        "XACK s group 5-1",
        "XGROUP CREATE empty group 0 MKSTREAM",
        "XADD bare 1-1 a b",
        "XDEL bare 1-1",
    ];
    lines.map(str::to_owned).into_iter().chain(large).collect()
}

fn sorted_sets() -> Vec<String> {
    let zeros = "\\x00".repeat(2000);
    let large: String = (0..10).map(|n| format!(" {n} \"{zeros}{n}\"")).collect();
    vec![
        "ZADD packed -1 a 0 b 300 c 1.5 d inf e".to_owned(),
        "ZADD table 0 zero 7 seven 1700000000000 time 0.1 \"a name of more than 64 bytes, so that it is not packed as others are\"".to_owned(),
        "ZADD table -0 minus".to_owned(),
        format!("ZADD split{large}"),
    ]
}

#[test]
fn collections_are_restored_and_written_unchanged() {
    for (family, golden, commands) in COLLECTIONS {
        let mut member = Member::over(Keyspace::new(1, [0, 0]));
        for command in commands() {
            let reply = member.run(&command);
            assert!(!reply.starts_with('-'), "{reply}");
        }
        golden::check(family, golden, &view_files(&member.keyspace.view()));
        golden::check(
            &format!("restored {family}"),
            golden,
            &view_files(&crate::common::restore(&member.keyspace.view())),
        );
    }
}

#[test]
fn streams_with_marks_are_restored_and_written_unchanged() {
    let mut member = Member::over(Keyspace::new(1, [0, 0]));
    member.apply(encode_level_unit(4));
    for line in streams().iter().take_while(|line| !line.contains("split")) {
        member.run(line);
    }
    let view = member.keyspace.view();
    golden::check("streams with marks", VIEW_V6_STREAM_MARKS, &view_files(&view));
    golden::check("restored streams with marks", VIEW_V6_STREAM_MARKS, &view_files(&crate::common::restore(&view)));
}

#[test]
fn documents_and_filters_have_the_bytes_of_version_8() {
    let mut member = Member::over(Keyspace::new(1, [0, 0]));
    member.apply(encode_level_unit(6));
    member.run(r#"JSON.SET small $ {"a":[1,2.5,"x"]}"#);
    member.run(&format!("JSON.SET paged $ [{}0]", "[1],".repeat(4200)));
    member.run("BF.INSERT small-filter CAPACITY 2 ITEMS a b c");
    member.run("BF.INSERT large-filter CAPACITY 20000 ITEMS a");

    let view = member.keyspace.view();
    golden::check("documents and filters", VIEW_V8_MODULES, &view_files(&view));
    golden::check("restored documents and filters", VIEW_V8_MODULES, &view_files(&crate::common::restore(&view)));
}

/// A member with two blocked clients, one of which has also waited in an earlier epoch.
fn waiting() -> Member {
    let mut member = Member::over(Keyspace::new(1, [0, 0]));
    let owner = 0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10;
    let call = |epoch, number, line: &str| {
        encode_call_unit(CallId { owner, epoch, number }, Proto::Resp3, 0, &crate::common::words(line))
    };
    // The level that introduced them.
    member.apply(encode_level_unit(3));
    for unit in [
        encode_open_unit(owner, 1, true),
        call(1, 1, "BLPOP first second 0"),
        encode_open_unit(owner, 2, true),
        call(2, 2, "BZPOPMIN scores 1.5"),
    ] {
        member.apply(unit);
    }
    member
}

#[test]
fn outcomes_are_restored_and_written_unchanged() {
    let mut member = waiting();
    member.apply(encode_level_unit(4));
    member.run("RPUSH second element");
    member.apply(quorate_keyspace::entry::encode_acknowledge_unit(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10, u64::MAX));
    member.run("ZADD scores 1.5 member");
    let view = member.keyspace.view();
    golden::check("outcomes", VIEW_V6_OUTCOMES, &view_files(&view));
    golden::check("restored outcomes", VIEW_V6_OUTCOMES, &view_files(&crate::common::restore(&view)));
}

#[test]
fn users_records_and_evictions_are_written_unchanged() {
    let (mut member, mut files) = (Member::at_level(4), Files::new());
    member.set("maxmemory-policy", 3);
    member.run("SET evicted value EX 100");
    let evict = Evictor::new(1).choose(&member.keyspace, member.now_ms, 1).unwrap();
    let admission = Admission { user: Some(b"ann"), version: 99, idempotency_key: Some(b"once"), ..Admission::DEFAULT };
    let user = user_unit("ann", &format!("on #{} %R~r:* &news +@read -keys \"(~n +incr)\"", "0f".repeat(32)));
    for (name, unit) in [("evict", evict), ("user", user), ("admitted", admitted_unit(&admission, &["INCR n"]))] {
        files.push((name.to_owned(), unit.to_vec()));
        member.apply(unit);
    }
    for view in [member.keyspace.view(), member.restored().keyspace.view()] {
        golden::check("users and records", USERS_V6, &[files.clone(), view_files(&view)].concat());
    }
}

#[test]
fn a_ledger_is_written_unchanged() {
    use quorate_keyspace::{Decision, ShardLock, entry::encode_ping_unit, steps::Step};
    let (mut member, part) = (Member::at_level(5), encode_ping_unit());
    let decision = Decision { participants: vec![4, 300], ..Decision::default() };
    for (id, end) in [(7, Step::Decide(7, decision.clone(), Vec::new())), (9, Step::Commit(9, decision))] {
        let lock = ShardLock {
            coordinator: 2,
            part: &part,
            lifetime_ms: Some(1),
            slots: Some(vec![0]),
            ..ShardLock::default()
        };
        member.apply(Step::TakeLock(id, lock, Vec::new()).encode());
        member.apply(end.encode());
    }
    for view in [member.keyspace.view(), member.restored().keyspace.view()] {
        golden::check("ledger", LEDGER_V7, &[("header".to_owned(), view.header())]);
    }
}

#[test]
fn colocation_rules_are_written_unchanged() {
    let mut member = Member::at_level(5);
    member.run("SET bull:mail:7 job");
    let step = quorate_keyspace::steps::Step::Colocate(vec!["bull:*:".to_owned(), "dramatiq".to_owned()]).encode();
    member.apply(step.clone());
    for view in [member.keyspace.view(), member.restored().keyspace.view()] {
        golden::check(
            "colocation",
            COLOCATION_V7,
            &[vec![("step".to_owned(), step.to_vec())], view_files(&view)].concat(),
        );
    }
}

#[test]
fn outboxes_and_their_steps_are_written_unchanged() {
    use quorate_keyspace::record_transfer::{Collected, Round};
    use quorate_keyspace::{Move, entry::encode_floor, steps::Step};
    let mut member = Member::at_level(5);
    member.set("change-log", 1);
    member.apply(Step::Release(Move { number: 1, to: 2, buckets: 1, is_first: true }).encode());
    let set = member.unit(UnitKind::Batch, &[], &["SET a 1"]);
    let set = Bytes::from([&encode_floor(&set, 1 << 51), &set[..]].concat());
    let collect = Step::Collect { relayed: 0, bytes: 100 }.encode();
    let entry = member.entry(&[set, collect]);
    let reply = member.keyspace.apply(&entry, true).unwrap().remove(1);
    let mut round = Round::of(&[Collected::decode(&reply).unwrap()], 1).unwrap().unwrap();
    let files =
        [("entry", entry.freeze()), ("collected", reply), ("append", Step::Append(round.appends.remove(0)).encode())];
    let files = files.map(|(name, bytes)| (name.to_owned(), bytes.to_vec())).to_vec();
    for view in [member.keyspace.view(), member.restored().keyspace.view()] {
        golden::check("outbox", OUTBOX_V7, &[files.clone(), view_files(&view)].concat());
    }
}

#[test]
fn the_routed_commands_of_a_link_are_written_unchanged() {
    use quorate_keyspace::{LinkPosition, LinkRoute, LinkStep, entry::encode_link_unit};
    let route =
        LinkRoute { buckets: 3, from: 4, to: LinkPosition { offset: 5, db: 6 }, progress: 8, needs_trial: true };
    let unit = encode_link_unit(7, 1, &LinkStep::Routed { shard: 2, route, bytes: b"\n" });
    golden::check("routed commands", ROUTED_V7, &[("unit".to_owned(), unit.to_vec())]);
}

#[test]
fn the_dialects_of_a_link_are_written_unchanged() {
    use quorate_keyspace::{Dialect, Link, LinkStep, entry::encode_link_unit};
    let mut link = Link { description: Link::REPLACES_ALL.to_vec(), ..Link::default() };
    link.set_dialects([Dialect::Quorate, Dialect::Redis7, Dialect::Redis8, Dialect::Redis8_4, Dialect::Redis8_10]);
    let unit = encode_link_unit(7, 1, &LinkStep::Set(link));
    golden::check("dialects", DIALECTS_V9, &[("unit".to_owned(), unit.to_vec())]);
}

#[test]
fn an_outline_with_the_size_of_the_data_is_written_unchanged() {
    let mut member = Member::at_level(7);
    for field in 0..30 {
        member.run(&format!("HSET hash {field} {}", "v".repeat(2000)));
    }
    let view = member.keyspace.view();
    golden::check("outline", OUTLINE_V9, &[("outline".to_owned(), view.encode_outline(0))]);

    let outline = view.outline().next_outline(&golden::parse(OUTLINE_V9)[0].1).unwrap();
    assert_eq!(outline.data_bytes(), view.data_bytes());
}

#[test]
fn the_formats_of_quotas_are_written_unchanged() {
    use quorate_keyspace::{Ceiling, entry::encode_limited_entry, steps::Step};
    let mut member = Member::at_level(5);
    // The expiry counts for the footprint, but not for the stored size.
    member.run("SET key value PX 1000");
    let (step, view, mut entry) = (Step::ClearRecords.encode(), member.keyspace.view(), BytesMut::new());
    let (stamp, ceiling) = (Stamp { era: 0, time_ms: member.now_ms, seed: 7 }, Ceiling { bytes: 300, quota: 200 });
    encode_limited_entry(5, stamp, Some(ceiling), std::slice::from_ref(&step), &mut entry);
    let files = [("step", step.to_vec()), ("entry", entry.to_vec()), ("outline", view.encode_outline(0))];
    golden::check("quotas", QUOTA_V7, &files.map(|(name, bytes)| (name.to_owned(), bytes)));

    let files = golden::parse(QUOTA_V7);
    assert_eq!(member.keyspace.apply(&files[1].1, true).unwrap(), [":0\r\n"]);
    assert_eq!(view.outline().next_outline(&files[2].1).unwrap().stored_bytes(), 64);
}

#[test]
fn an_entry_that_records_more_than_its_limit_begins_a_new_change_log() {
    use quorate_keyspace::{Ceiling, entry::encode_bounded_entry, steps::Step};
    let mut member = Member::at_level(6);
    let (stamp, ceiling) = (Stamp { era: 0, time_ms: member.now_ms, seed: 7 }, Ceiling { bytes: 300, quota: 200 });
    let limited = |unit: Bytes| {
        let mut entry = BytesMut::new();
        encode_bounded_entry(6, stamp, Some((ceiling, 100)), &[unit], &mut entry);
        entry.to_vec()
    };
    golden::check("record limit", QUOTA_V8, &[("entry".to_owned(), limited(Step::ClearRecords.encode()))]);

    member.set("change-log", 1);
    for (sets, is_continued) in [(1, true), (10, false)] {
        let series = member.keyspace.change_position().id;
        let entry = limited(member.unit(UnitKind::Batch, &[], &vec!["SET key value"; sets]));
        assert_eq!(member.keyspace.apply(&entry, true).unwrap(), ["+OK\r\n".repeat(sets)]);
        assert_eq!(member.keyspace.change_position().id == series, is_continued);
    }
}

#[test]
fn the_sync_mark_of_an_entry_is_written_unchanged() {
    use quorate_keyspace::entry::{EntryLimits, SyncMark, encode_entry_within, sync_mark_of};
    let encode = |level, mark| {
        let mut limits = EntryLimits::new(None, 0);
        limits.sync = mark;
        let mut entry = BytesMut::new();
        encode_entry_within(level, Stamp { era: 0, time_ms: 1, seed: 7 }, limits, &[], &mut entry);
        entry.to_vec()
    };

    let marks = [("members", SyncMark::Members), ("always", SyncMark::Always), ("everysec", SyncMark::Everysec)];
    golden::check("sync-mark", SYNC_MARK_V10, &marks.map(|(name, mark)| (name.to_owned(), encode(8, mark))));
    for (_, mark) in marks {
        assert_eq!(sync_mark_of(&encode(8, mark)), mark);
        assert_eq!(encode(7, mark), encode(7, SyncMark::Members));
    }
}

#[test]
fn the_budget_of_an_entry_is_written_unchanged() {
    use quorate_keyspace::entry::{EntryLimits, encode_entry_within};
    let mut entry = BytesMut::new();
    encode_entry_within(7, Stamp { era: 0, time_ms: 1, seed: 7 }, EntryLimits::new(None, 300), &[], &mut entry);
    golden::check("budget", ENTRY_BUDGET_V9, &[("entry".to_owned(), entry.to_vec())]);
}

#[test]
fn links_and_the_change_log_are_written_unchanged() {
    use quorate_keyspace::{Link, LinkPosition, LinkStep, entry};
    let (mut member, mut files) = (Member::at_level(4), Files::new());
    member.set("change-log", 1);
    let (positions, description) = (vec![LinkPosition { offset: 300, db: 1 }], b"{}".to_vec());
    let link = Link { id: 7, follows: true, is_loading: true, positions, description, ..Link::default() };
    let commands = |is_partial, bytes| LinkStep::Commands { shard: 0, is_partial, bytes };
    let steps =
        [LinkStep::Set(link.clone()), commands(false, b"*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n"), commands(true, b"*1")];
    for (step, version) in steps.iter().chain(&[LinkStep::Commit(link), LinkStep::End]).zip(0..) {
        let unit = entry::encode_link_unit(7, version, step);
        files.push((format!("step-{version}"), unit.to_vec()));
        if version < 3 {
            member.apply(unit);
        }
    }
    member.apply(entry::encode_ping_unit());
    for view in [member.keyspace.view(), member.restored().keyspace.view()] {
        golden::check("link", LINK_V6, &[files.clone(), view_files(&view)].concat());
    }
}

#[test]
fn waiting_calls_are_restored_and_written_unchanged() {
    let view = waiting().keyspace.view();
    golden::check("waiting calls", VIEW_V5_WAITING, &view_files(&view));
    golden::check("restored waiting calls", VIEW_V5_WAITING, &view_files(&crate::common::restore(&view)));
}

#[test]
fn scripts_are_restored_and_written_unchanged() {
    let mut member = Member::over(Keyspace::new(1, [0, 0]));
    member.apply(encode_level_unit(3));
    for line in [
        "EVAL \"return 1\" 0",
        "SCRIPT LOAD \"return 2\"",
        "FUNCTION LOAD \"#!lua name=l\\nredis.register_function('F', function() return 3 end)\"",
    ] {
        let reply = member.run(line);
        assert!(!reply.starts_with('-'), "{reply}");
    }
    let view = member.keyspace.view();
    golden::check("scripts", VIEW_V5_SCRIPTS, &view_files(&view));
    golden::check("restored scripts", VIEW_V5_SCRIPTS, &view_files(&crate::common::restore(&view)));
}

/// The formats at feature level 1: the entry that raises the level, a later one, and the header of a view.
#[test]
fn older_levels_write_older_versions() {
    let encode = |level, time_ms, units: &[Bytes]| {
        let mut out = BytesMut::new();
        encode_entry_at(level, Stamp { era: 0, time_ms, seed: 7 }, units, &mut out);
        out.to_vec()
    };
    let set = unit(UnitKind::Batch, Proto::Resp2, &[], &[(0, "SET text hello")]);
    let raise = encode(0, 1_700_000_000_000, &[encode_create_unit(2, [3, 4]), encode_level_unit(1)]);
    let limit = encode_setting_unit("write-memory-limit", 1 << 20);
    let now = vec![("raise".to_owned(), raise), ("entry".to_owned(), encode(1, 1_700_000_001_000, &[set, limit]))];
    golden::check("entries at level 1", ENTRIES_V2, &now);
    let view = apply(&golden::parse(ENTRIES_V2)).view();
    golden::check("a header at level 1", HEADER_V3, &[("header".to_owned(), view.header())]);
    let files = golden::parse(HEADER_V3);
    assert!(Restore::new(&files[0].1).is_ok());
    assert_eq!(apply(&golden::parse(ENTRIES_V2)).level(), 1);
}

/// The bytes of another version are distinguished from damage, and never decoded as this version's.
#[test]
fn data_of_another_version_is_refused() {
    let mut member = Member::default();
    member.run("SET key value");
    let view = member.keyspace.view();
    let (id, _) = view.chunks().next().unwrap();
    let mut chunk = Vec::new();
    view.encode(id, &mut chunk);
    let of_version = |bytes: &[u8], version: u8| [&[version], &bytes[1..]].concat();
    let newer = |error: quorate_keyspace::Corrupt| {
        assert!(matches!(error, quorate_keyspace::Corrupt::Level { .. }), "{error}");
        assert!(error.to_string().contains("run a newer version"), "{error}");
    };
    let check = |what: &str, error: quorate_keyspace::Corrupt, found: u8, known: u8| {
        assert!(matches!(error, quorate_keyspace::Corrupt::Version { .. }), "{what}: {error}");
        let error = error.to_string();
        assert!(
            error.contains(&format!("version {found},")) && error.contains(&format!("supports only version {known}")),
            "{error}"
        );
        assert!(error.contains("run the version that wrote it"), "{error}");
    };
    let header = |version| Restore::new(&of_version(&view.header(), version)).map(drop).unwrap_err();
    for version in [0, 1] {
        check("header", header(version), version, 2);
    }
    for version in [LEVEL + 3, 255] {
        newer(header(version));
    }
    for version in [0, 1, 3, 255] {
        let mut restore = Restore::new(&view.header()).unwrap();
        check("chunk", restore.add(id, &of_version(&chunk, version)).unwrap_err(), version, 2);
    }
    let (_, entry) = entries().remove(0);
    let apply = |version| Keyspace::new(16, [0, 0]).apply(&of_version(&entry, version), true).unwrap_err();
    check("entry", apply(0), 0, 1);
    newer(apply(LEVEL + 2));
}

#[test]
fn streams_and_comparisons_of_sites_have_the_bytes_of_version_7() {
    let [mut eu, mut us] = crate::sites::sites_at(5);
    crate::sites::run_all(&mut eu, "XADD q * f v; XGROUP CREATE q g 5; XREADGROUP GROUP g c NOACK STREAMS q >");
    let mut files = vec![("page".to_owned(), crate::sites::pages(&eu, &mut us, usize::MAX)[0].to_vec())];
    let scan = Query::Scan(Position::default());
    let digests = Query::Digests { peer: 2, in_detail: true, segments: eu.keyspace.compare(&scan).unwrap().segments };
    for query in [scan, digests] {
        files.push(("query".to_owned(), query.encode()));
        files.push(("answer".to_owned(), eu.keyspace.compare(&query).unwrap().encode()));
    }
    golden::check("streams of sites", SITES_V7_STREAMS, &files);
}

#[test]
fn descriptors_have_the_bytes_of_version_1() {
    let (mut tiered, mut checkpoint) = (crate::flash::Tiered::at_level(6), crate::flash_blocks::Descriptors::default());
    tiered.add_split_values();
    for line in ["MSET {a}1 v {a}2 v", "SET {a}3 v PX 5000", "HSETEX {a}4 PX 70 FIELDS 1 f 1", "SETRANGE {a}5 100000 x"]
    {
        tiered.run(line);
        tiered.sweep(quorate_keyspace::SweepGoal::UnloadAll);
    }
    checkpoint.take(&mut tiered, quorate_keyspace::snapshot::Saving::Keep);
    golden::check("descriptors", DESCRIPTORS_V1, &checkpoint.files());
}

#[test]
fn sites_have_the_bytes_of_version_7() {
    golden::check("sites", SITES_V7, &files_of_sites(5, &[]));
}

#[test]
fn sites_have_the_bytes_of_version_8() {
    let many = format!("SADD deleted{}", crate::sites::numbered("", 130));
    golden::check("sites", SITES_V8, &files_of_sites(6, &["XADD q * f v", "XADD q * f v", &many]));
}

#[test]
fn sites_have_the_bytes_of_version_9() {
    let timed = ["HINCRBY h f 1", "HINCRBY h g 1", "SADD deleted a", "SADD deleted b"];
    golden::check("sites", SITES_V9, &files_of_sites(7, &timed));
}

#[test]
fn the_parts_of_a_key_have_the_bytes_of_version_10() {
    let [mut eu, mut us] = crate::sites::sites_at(8);
    crate::sites::run_all(&mut eu, "SADD {3560} a b c");
    let pages = crate::sites::pages(&eu, &mut us, 1);
    let mut files = Vec::from_iter(pages.iter().map(|page| ("page".to_owned(), page.to_vec())));

    pages[..2].iter().for_each(|page| _ = crate::sites::merge(&mut us, page));
    files.extend(view_files(&us.keyspace.view()));
    golden::check("sites", SITES_V10, &files);
}

#[test]
fn a_site_of_level_6_gets_the_same_page_from_a_newer_one() {
    let [old, new] = [6, LEVEL].map(|level| {
        let mut eu = crate::sites::create(Member::at_level(level));
        let mut us = crate::sites::join_at(&mut eu, 2, 6);
        crate::sites::run_all(
            &mut eu,
            "HINCRBY h f 1; HINCRBY h f 1; SADD s a; SADD s b; EXPIRE s 9; INCR n; INCR n; DEL n",
        );
        crate::sites::pages(&eu, &mut us, usize::MAX)
    });
    assert_eq!(old, new);
}

/// A page, and the state of the site that merges it. With more commands, that site then deletes a key and marks its
/// peer.
fn files_of_sites(level: u8, more: &[&str]) -> Vec<(String, Vec<u8>)> {
    let [mut eu, mut us] = crate::sites::sites_at(level);
    let lines = ["SET s text PX 5000", "INCRBY n -3", "INCRBYFLOAT n 0.5", "HSETEX h PX 70 FIELDS 1 f 1", "SADD m a b"];
    lines.iter().chain(&["SREM m a", "ZADD z 1.5 a", "RPUSH l a b"]).chain(more).for_each(|line| drop(eu.run(line)));
    let page = crate::sites::pages(&eu, &mut us, usize::MAX).remove(0);
    let unit = quorate_keyspace::sites::Step::Merge { page: &page, has_memory: true }.encode();
    us.apply(unit.clone());
    if !more.is_empty() {
        us.run("DEL deleted");
        us.apply(quorate_keyspace::sites::Step::RolledBack(1).encode());
    }

    let view = us.keyspace.view();
    let mut files = vec![("merge".to_owned(), unit.to_vec()), ("header".to_owned(), view.header())];
    for (chunk, _) in view.chunks().filter(|(chunk, _)| chunk >> 112 == 8192) {
        let mut bytes = Vec::new();
        view.encode(chunk, &mut bytes);
        files.push((format!("{chunk:032x}"), bytes));
    }
    files
}
