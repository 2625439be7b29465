//! A script pays for the work that its calls did, and the same on every member.

use quorate_keyspace::{
    ApplyOptions, Effect, Keyspace, LEVEL, Level, Proto, UnitHead, UnitKind, commands, encode_level_unit, encode_unit,
    level,
};
use rustix::time::{ClockId, clock_gettime};

use crate::common::{Member, shown, words};
use crate::determinism::calls_of_each_command;

const LARGE: usize = 8000;

fn at_level(level: Level) -> Member {
    let mut member = Member::default();
    member.apply(encode_level_unit(level));
    member
}

fn eval(member: &mut Member, script: &str) -> String {
    member.run_args(&[b"EVAL".to_vec(), script.into(), b"0".to_vec()])
}

/// Of each type, key 0 is large, key 1 has few long elements, and key 2 is small.
fn filled() -> Member {
    let mut member = at_level(LEVEL);
    for (key, count, padding) in [(0, LARGE, 0), (1, 20, 4000), (2, 1, 0)] {
        let member_of = |nth: usize| format!("m{nth}{}", "x".repeat(padding));
        let all = |each: &dyn Fn(usize) -> String| (0..count).map(each).collect::<Vec<_>>().join(" ");
        for line in [
            format!("RPUSH list{key} {}", all(&member_of)),
            format!("SADD set{key} {}", all(&member_of)),
            format!("PFADD hyperloglog{key} {}", all(&member_of)),
            format!("HSET hash{key} {}", all(&|nth| format!("m{nth} {}", member_of(nth)))),
            format!("GEOADD sorted-set{key} {}", all(&|nth| format!("{} {} {}", nth % 90, nth / 100, member_of(nth)))),
            format!("SET string{key} {}", all(&|nth| format!("{}{:0>30}", member_of(nth), nth * nth)).replace(' ', "")),
        ] {
            assert!(!member.run(&line).starts_with('-'), "{line:.40}");
        }
        let entries: Vec<String> =
            (0..count.min(1000)).map(|nth| format!("XADD stream{key} {}-1 f {}", nth + 1, member_of(nth))).collect();
        member.transaction(&[], &entries.iter().map(String::as_str).collect::<Vec<_>>());
        member.run(&format!("XGROUP CREATE stream{key} g1 0"));
        member.run(&format!("XGROUP CREATE stream{key} g2 0"));
        member.run(&format!("XREADGROUP GROUP g1 g1 STREAMS stream{key} >"));
    }
    member.run(&format!("RPUSH list0 {}", "last ".repeat(3 * LARGE)));
    member.run("SETRANGE zeros 999999 x");
    member.run(&format!("SET text {}", "abcdefg".repeat(100)));
    member
}

/// Calls that do much less than their worst case, or much more than their arguments and replies show.
const CALLS: &[&str] = &[
    "LREM list0 1 m0",
    "LREM list0 -1 last",
    "LREM list0 0 none",
    "LPOS list0 m1",
    "LPOS list0 none MAXLEN 5",
    "LPOS list0 none",
    "LINSERT list0 BEFORE m1 x",
    "LINSERT list0 BEFORE none x",
    "LINDEX list0 4000",
    "LTRIM list0 1 -2",
    "LRANGE list0 0 -1",
    "LPOP list0 5000",
    "SINTER set0 set2",
    "SINTERCARD 2 set0 set0 LIMIT 1",
    "SINTERSTORE set0 set2 set2",
    "SINTERSTORE d set0 set0",
    "SDIFF set2 set0",
    "SDIFFSTORE d set0 set1",
    "SUNIONSTORE set0 set2",
    "SUNIONSTORE d set0 set1",
    "SMEMBERS list0",
    "SPOP set0 4000",
    "SRANDMEMBER set0 -5000",
    "SSCAN set0 0 COUNT 9000 MATCH *none*",
    "ZINTERSTORE d 2 sorted-set0 sorted-set2",
    "ZINTERCARD 2 sorted-set0 set0 LIMIT 1",
    "ZINTERCARD 2 sorted-set0 set0",
    "ZDIFF 2 sorted-set2 sorted-set0",
    "ZDIFF 2 sorted-set0 set0",
    "ZUNIONSTORE d 2 sorted-set0 set0",
    "ZRANGE sorted-set0 -inf +inf BYSCORE LIMIT 7000 2",
    "ZRANGE sorted-set0 0 -1 WITHSCORES",
    "ZRANGESTORE d sorted-set0 0 -1",
    "ZREMRANGEBYRANK sorted-set0 0 -2",
    "ZREMRANGEBYRANK sorted-set0 0 -1",
    "ZPOPMIN sorted-set0 4000",
    "ZSCAN sorted-set0 0 COUNT 9000",
    "GEOSEARCH sorted-set0 FROMLONLAT 9 9 BYRADIUS 9000 km COUNT 1 ANY",
    "GEOSEARCH sorted-set0 FROMLONLAT 9 9 BYRADIUS 9000 km COUNT 1",
    "GEORADIUS sorted-set0 9 9 2000 km WITHCOORD WITHDIST",
    "HKEYS hash1",
    "XRANGE stream0 - + COUNT 1",
    "XRANGE stream0 - +",
    "XINFO STREAM stream0 FULL COUNT 1",
    "XINFO STREAM stream0 FULL COUNT 200",
    "XPENDING stream0 g1 IDLE 1 - + 1",
    "XPENDING stream0 g1 IDLE 999999 - + 1",
    "XPENDING stream0 g1 IDLE 999999 - + 1 g1",
    "XREADGROUP GROUP g2 c COUNT 200 STREAMS stream0 >",
    "XREADGROUP GROUP g1 g1 COUNT 100 STREAMS stream0 0",
    "XAUTOCLAIM stream0 g1 c 0 0 COUNT 100 JUSTID",
    "XAUTOCLAIM stream0 g1 c 999999 0 COUNT 20",
    "XGROUP DELCONSUMER stream0 g1 g1",
    "XGROUP DELCONSUMER stream0 g1 none",
    "XTRIM stream0 MAXLEN 1",
    "XTRIM stream0 MAXLEN ~ 1",
    "XTRIM stream0 MAXLEN 800 DELREF",
    "XTRIM stream0 MAXLEN 1 ACKED",
    "SORT list0 BY nosort LIMIT 0 1",
    "SORT list0 ALPHA LIMIT 0 1",
    "SORT list0 BY w* GET v* GET # STORE d",
    "SORT list1 ALPHA",
    "SCAN 0",
    "SCAN 0 COUNT 9000 TYPE none",
    "KEYS *none*",
    "SSCAN set1 0 COUNT 2 MATCH *xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxy",
    "BITPOS zeros 0",
    "BITPOS zeros 1",
    "BITCOUNT zeros 0 1",
    "BITCOUNT zeros",
    "BITOP AND zeros string2",
    "BITOP AND d zeros string2 string2",
    "DELEX zeros",
    "LCS text text",
    "INCRBYFLOAT f 1e4900",
    "INCRBYFLOAT f 1e-4900",
    "MEMORY USAGE list0",
    "CLUSTER COUNTKEYSINSLOT 1",
    "COMMAND COUNT",
];

/// The reply of a call from a script, its charge and the CPU time of this thread, both in microseconds.
fn measure(member: &Member, call: &[Vec<u8>]) -> (String, f64, f64) {
    let now = || {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
    };
    let mut member = Member { keyspace: Keyspace::from_view(&member.keyspace.view()), ..*member };
    member.now_ms += 5;
    let script = "local reply = redis.pcall(unpack(ARGV)) return type(reply) == 'table' and (reply.err or #reply) or \
                  type(reply) == 'string' and #reply or reply";
    let args = [&words(&format!("EVAL \"{script}\" 0")), call].concat();
    let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
    let entry = member.entry(&[encode_unit(head, [(0, &args[..])].into_iter())]);
    let began = now();
    let applied =
        member.keyspace.apply_with(&entry, ApplyOptions { replies: true, ..ApplyOptions::default() }).unwrap();
    let took = now() - began;
    let charge = |effect: &Effect| match effect {
        Effect::Script(calls) => calls.counts.values().map(|counts| counts.micros).sum(),
        _ => 0,
    };
    (shown(&applied.replies[0]), applied.effects.iter().map(charge).sum::<u64>() as f64, took)
}

/// The calls come from the command table, so a new command takes part at once.
///
/// Times count only in relation to others of this thread, with wide margins. A build without optimizations slows some
/// commands down much more than others, so each bound has its own reference. Other processes slow even the CPU time of
/// a thread down, through caches and shared cores. So a call counts only if it exceeds a bound each time, beside fresh
/// references.
#[test]
fn charges_follow_the_work_and_are_the_same_after_a_snapshot() {
    let mut member = filled();
    member.set("script-work-limit", 60);
    let mut crowded = member.restored();
    crowded.run(&format!("MSET{}", (0..LARGE).map(|nth| format!(" key{nth} 1")).collect::<String>()));
    let (few_keys, many_keys) = ((&member, member.restored()), (&crowded, crowded.restored()));
    let least = |member: &Member, call: &[Vec<u8>]| (0..5).map(|_| measure(member, call).2).fold(f64::MAX, f64::min);
    let time_of_unit = |line| least(&member, &words(line)) / measure(&member, &words(line)).1;
    let references = || {
        let fixed = least(&member, &words("TYPE none"));
        (fixed, time_of_unit("XAUTOCLAIM stream0 g1 c 0 0 COUNT 20"), time_of_unit("SMEMBERS set0"))
    };
    let mut latest = references();
    let mut outliers = Vec::new();
    for call in CALLS.iter().map(|line| words(line)).chain(calls_of_each_command(&member, 4)) {
        // It takes as long as all others together, and is charged a constant.
        if call[0] == b"pfselftest" {
            continue;
        }
        let line = call.iter().map(|word| shown(&word[..word.len().min(30)])).collect::<Vec<_>>().join(" ");
        let has_keys = commands::lookup(&call[0])
            .is_some_and(|command| !command.meta.keys.is_empty() || !command.subcommands.is_empty());
        let (member, restored) = if has_keys { &few_keys } else { &many_keys };
        let ((reply, charge, one), (other_reply, other_charge, other)) =
            (measure(member, &call), measure(restored, &call));
        assert_eq!((&reply, charge), (&other_reply, other_charge), "{line}");
        if reply.contains("the script was stopped") {
            assert!(!CALLS.contains(&&line[..]), "{line}: {reply}");
            continue;
        }
        // The fixed time varies more than the time of a short call.
        let is_outlier = |took: f64, (fixed, slow, fast): (f64, f64, f64)| {
            took > 20.0 * fixed + 4.0 * slow * charge || charge * fast.min(slow) > 30.0 * took
        };
        let (mut took, mut repeats) = (one.min(other), 0);
        while is_outlier(took, latest) && repeats < 5 {
            (latest, took, repeats) = (references(), least(member, &call), repeats + 1);
        }
        if is_outlier(took, latest) {
            outliers.push(format!("{line}: charged {charge}, took {took:.0}; fixed, slow and fast: {latest:.2?}"));
        }
    }
    assert!(outliers.is_empty(), "{outliers:#?}");
}

#[test]
fn calls_that_end_early_cost_little_from_level_4() {
    let members: String = (0..LARGE).map(|nth| format!(" 1 m{nth}")).collect();
    for (level, is_measured) in [(level::SCRIPTS, false), (level::MEASURED_WORK, true)] {
        let mut member = at_level(level);
        member.set("script-work-limit", 10);
        member.run(&format!("RPUSH l{members}"));
        member.run(&format!("ZADD z{members}"));
        member.run(&format!("SADD s{members}"));
        member.run("ZADD one 1 m1");
        member.run("SADD single m1");
        member.run("SETRANGE b 9999999 x");
        for call in [
            "'lrem', 'l', 1, 1",
            "'lpos', 'l', 'm2'",
            "'linsert', 'l', 'after', 'm0', 'x'",
            "'zinterstore', 'd', 2, 'one', 'z'",
            "'zintercard', 2, 'z', 's', 'limit', 1",
            "'zdiff', 2, 'one', 'z'",
            "'sdiff', 'single', 's'",
            "'sintercard', 2, 's', 's', 'limit', 1",
            "'sort', 'l', 'by', 'nosort', 'limit', 0, 1",
            "'bitpos', 'b', 0",
            "'bitcount', 'b', 0, 9",
        ] {
            let reply = eval(&mut member, &format!("for i = 1, 200 do redis.call({call}) end return 1"));
            assert!(
                reply.contains(if is_measured { ":1" } else { "script-work-limit" }),
                "level {level}: {call}: {reply}"
            );
        }
    }
}

/// Each of these would run for minutes.
#[test]
fn one_enormous_call_ends_with_the_limit() {
    let mut member = filled();
    member.set("script-work-limit", 5);
    member.run("COPY set0 copy");
    for call in [
        "'sunion', many('set0')",
        "'sinter', 'copy', many('set0')",
        "'zunion', 3000, many('sorted-set0')",
        "'zintercard', 3000, many('sorted-set0')",
        "'bitop', 'or', 'd', many('zeros')",
        "'srandmember', 'set0', -80000000",
        "'sort', 'list0', 'by', ('x'):rep(1e6) .. '*'",
        "'sscan', 'set1', 0, 'count', 40, 'match', '*' .. ('x'):rep(2000) .. 'y'",
    ] {
        let many = "local function many(key) local t = {} for i = 1, 3000 do t[i] = key end return unpack(t) end";
        let reply = eval(&mut member, &format!("{many} redis.call('set', 'k', 1) redis.pcall({call}) return 1"));
        assert!(reply.contains("script-work-limit"), "{call}: {reply}");
        member.expect("EXISTS k d", ":0\r\n");
    }
}

#[test]
fn memory_usage_is_the_same_after_a_snapshot_and_outside_scripts() {
    let mut member = filled();
    // These leave spare memory, or a form that the contents would not need.
    for line in [
        "APPEND grown abc",
        "APPEND grown defgh",
        "APPEND grown i",
        "LTRIM list0 0 5",
        "LTRIM list1 0 0",
        "XTRIM stream0 MAXLEN 2",
    ] {
        member.run(line);
    }
    let mut restored = member.restored();
    let types = ["string", "list", "set", "sorted-set", "hash", "stream", "hyperloglog"];
    for key in types.iter().flat_map(|name| (0..3).map(move |nth| format!("{name}{nth}"))).chain(["grown".into()]) {
        let bytes = member.keyspace.memory_usage(&member.moment(), 0, key.as_bytes()).unwrap();
        for member in [&mut member, &mut restored] {
            let reply = eval(member, &format!("return redis.call('MEMORY', 'USAGE', '{key}', 'samples', 0)"));
            assert_eq!(reply, format!(":{bytes}\\r\\n"), "{key}");
        }
    }
    // Part of the feature level.
    assert_eq!(eval(&mut member, "return redis.call('memory', 'usage', 'grown')"), ":70\\r\\n");
}

#[test]
fn scripts_call_the_server_commands_that_all_members_answer_alike() {
    const REFUSED: &str = "-ERR This Redis command is not allowed from script";
    let (mut old, mut new) = (at_level(level::SCRIPTS), at_level(level::MEASURED_WORK));
    new.run("SET k v");
    for (call, reply) in [
        ("MEMORY USAGE k", ":58\r\n"),
        ("MEMORY USAGE none", "$-1\r\n"),
        ("MEMORY USAGE k SAMPLES", "-ERR syntax error"),
        ("MEMORY USAGE", "-ERR Wrong number of args"),
        ("MEMORY PURGE", "+OK"),
        ("CLUSTER KEYSLOT k", ":7629\r\n"),
        ("CLUSTER COUNTKEYSINSLOT 7629", ":1\r\n"),
        ("CLUSTER GETKEYSINSLOT 7629 5", "*1\r\n$1\r\nk\r\n"),
        ("CLUSTER GETKEYSINSLOT 16384 5", "-ERR Invalid slot"),
        ("COMMAND COUNT", ":2"),
        ("COMMAND GETKEYS MSET a 1 b 2", "*2\r\n$1\r\na\r\n$1\r\nb\r\n"),
        ("COMMAND GETKEYSANDFLAGS MEMORY USAGE a", "*1\r\n*2\r\n$1\r\na\r\n*1\r\n+RO\r\n"),
        ("COMMAND GETKEYS PING a", "-ERR The command has no key arguments"),
        ("COMMAND GETKEYS NONE a", "-ERR Invalid command specified"),
        ("MEMORY HELP", "*7\r\n+MEMORY <subcommand>"),
        ("CONFIG HELP", "*3\r\n+CONFIG <subcommand>"),
        ("LOLWUT", "$24\r\nQuorate feature level 4\n"),
        ("WAITAOF 0 0 0", "*2\r\n:0\r\n:0\r\n"),
        ("READONLY", "+OK"),
        ("MEMORY STATS", REFUSED),
        ("CONFIG GET x", REFUSED),
        ("COMMAND", REFUSED),
    ] {
        let line = format!("EVAL \"return redis.pcall(unpack(ARGV))\" 0 {call}");
        let found = new.run(&line);
        assert!(found.starts_with(&shown(reply.as_bytes())), "{call}: {found}");
        assert!(old.run(&line).starts_with(REFUSED), "{call}");
    }
    let line = "EVAL \"return redis.pcall('site', 'help')\" 0";
    assert!(new.run(line).starts_with("-ERR Unknown") && at_level(level::SITES).run(line).starts_with(REFUSED));
}
