//! Streams: entries, trims, consumer groups, and what snapshots and payloads keep of them.

use crate::common::{Member, fingerprint, shown};
use crate::links::{following, send, step};
use quorate_keyspace::{ApplyOptions, LEVEL, LinkStep, Proto, UnitKind, encode_level_unit};

fn strings(reply: &str) -> Vec<String> {
    let lines: Vec<&str> = reply.split("\\r\\n").collect();
    lines.windows(2).filter(|two| two[0].starts_with('$')).map(|two| two[1].to_owned()).collect()
}

/// The number after the first `:` or `*`.
fn number(reply: &str) -> i64 {
    reply[1..].split("\\r\\n").next().and_then(|digits| digits.parse().ok()).unwrap_or_else(|| panic!("{reply}"))
}

/// What clients see of a stream and its groups.
fn description(member: &mut Member, key: &str) -> [String; 3] {
    [format!("XINFO STREAM {key} FULL COUNT 0"), format!("XPENDING {key} g"), format!("XINFO GROUPS {key}")]
        .map(|line| member.run(&line))
}

/// Checks that a restored member has the same chunks and replies, and that DUMP and RESTORE keep everything, too.
fn check_copies(member: &mut Member, key: &str) {
    let mut other = member.restored();
    assert_eq!(fingerprint(&member.keyspace.view()), fingerprint(&other.keyspace.view()));
    let wanted = description(member, key);
    assert!(description(&mut other, key) == wanted, "{key} differs after a restore");
    member.run(&format!("COPY {key} copy REPLACE"));
    assert!(description(member, "copy") == wanted, "the copy of {key} differs");
    member.run("DEL copy");
}

#[test]
fn entries_follow_the_time_and_never_go_back() {
    let mut member = Member::default();
    member.expect("XADD s * a 1", "$15\r\n1700000000000-0\r\n");
    member.expect("XADD s * a 2", "$15\r\n1700000000000-1\r\n");
    member.now_ms -= 5000;
    member.expect("XADD s * a 3", "$15\r\n1700000000000-2\r\n");
    member.now_ms += 6000;
    member.expect("XADD s * b 4 c 5", "$15\r\n1700000001000-0\r\n");
    member.expect("XADD s 1700000001000-* a 6", "$15\r\n1700000001000-1\r\n");
    member.expect("XLEN s", ":5\r\n");
    member.expect(
        "XREVRANGE s + - COUNT 2",
        "*2\r\n*2\r\n$15\r\n1700000001000-1\r\n*2\r\n$1\r\na\r\n$1\r\n6\r\n*2\r\n$15\r\n1700000001000-0\r\n*4\r\n$1\r\nb\r\n$1\r\n4\r\n$1\r\nc\r\n$1\r\n5\r\n",
    );
}

#[test]
fn an_empty_stream_keeps_its_last_id() {
    let mut member = Member::default();
    member.run("XADD s 5-1 a 1");
    member.expect("XDEL s 5-1 5-1 6-1", ":1\r\n");
    for _ in 0..2 {
        member.expect("EXISTS s", ":1\r\n");
        member.expect("XLEN s", ":0\r\n");
        member.expect(
            "XADD s 5-1 a 1",
            "-ERR The ID specified in XADD is equal or smaller than the target stream top item\r\n",
        );
        member = member.restored();
    }
    member.expect("XADD s 5-* a 1", "$3\r\n5-2\r\n");
    member.expect("XGROUP CREATE new g $ MKSTREAM", "+OK\r\n");
    member.expect("TYPE new", "+stream\r\n");
    check_copies(&mut member, "new");
}

#[test]
fn a_long_stream_finds_every_entry() {
    let mut member = Member::default();
    member.run("XGROUP CREATE s g 0 MKSTREAM");
    let mut all = Vec::new();
    for n in 0..3000u64 {
        // Field names change from time to time, and some values fill a page.
        let value = "v".repeat(if n % 500 == 0 { 5000 } else { 1 + n as usize % 20 });
        let id = format!("{}-{}", 1000 + n / 3 * 7, n % 3 + 1);
        member.run(&format!("XADD s {id} field{} {value}", n / 100));
        all.push((id, value));
    }
    for (n, (id, value)) in all.iter().enumerate().step_by(37) {
        let found = strings(&member.run(&format!("XRANGE s {id} {id}")));
        assert_eq!(found, [id.clone(), format!("field{}", n / 100), value.clone()]);
        let after = strings(&member.run(&format!("XRANGE s ({id} + COUNT 1")));
        assert_eq!(after.first(), all.get(n + 1).map(|(id, _)| id));
    }
    for (id, _) in all.iter().skip(1).step_by(2) {
        member.expect(&format!("XDEL s {id}"), ":1\r\n");
    }
    all = all.into_iter().step_by(2).collect();
    check_copies(&mut member, "s");
    member.expect("XTRIM s MAXLEN 600", ":900\r\n");
    let kept = &all[900..];
    let found: Vec<_> = strings(&member.run("XRANGE s - +")).into_iter().step_by(3).collect();
    assert!(found.iter().eq(kept.iter().map(|(id, _)| id)));
    member.expect(&format!("XTRIM s MINID {}", kept[100].0), ":100\r\n");
    check_copies(&mut member, "s");
}

#[test]
fn a_change_in_a_long_stream_rewrites_few_chunks() {
    let mut member = Member::default();
    let long = "v".repeat(100);
    member.run("XGROUP CREATE s g $ MKSTREAM");
    for n in 1..=20_000 {
        member.run(&format!("XADD s {n}-1 f {long}"));
    }
    member.run("XREADGROUP GROUP g c STREAMS s >");
    for line in ["XADD s 20001-1 f v", "XDEL s 10000-1", "XACK s g 10000-1", "XACK s g 1-1"] {
        let before = member.keyspace.view();
        assert!(before.chunks().count() > 100);
        assert!(!member.run(line).starts_with('-'));
        let changed: usize = member.keyspace.view().changes(before.revision()).map(|change| change.chunks.len()).sum();
        assert!(changed <= 4, "{line} changed {changed} chunks");
    }
    check_copies(&mut member, "s");
}

#[test]
fn approximate_trims_remove_whole_nodes() {
    let mut member = Member::default();
    member.set("stream-node-max-entries", 10);
    for n in 0..100 {
        member.run(&format!("XADD s * item {n}"));
    }
    member.run("XADD s MAXLEN ~ 55 LIMIT 30 * item v");
    member.expect("XLEN s", ":71\r\n");
    member.run("XADD s MAXLEN ~ 55 LIMIT 30 * item v");
    member.expect("XLEN s", ":62\r\n");
    member.expect("XTRIM s MAXLEN ~ 0 LIMIT 5", ":0\r\n");
    member.expect("XTRIM s MAXLEN ~ 0 LIMIT 25", ":20\r\n");
    member.expect("XTRIM s MAXLEN = 33", ":9\r\n");
    // One entry of the first node is left.
    member.expect("XTRIM s MAXLEN ~ 30", ":1\r\n");
    member.expect("XTRIM s MAXLEN ~ 0", ":32\r\n");
    // Long entries fill a node before they are many.
    let long = "v".repeat(3000);
    (0..8).for_each(|_| _ = member.run(&format!("XADD s * item {long}")));
    member.expect("XTRIM s MAXLEN ~ 5", ":3\r\n");
}

#[test]
fn the_history_of_a_consumer_is_its_own() {
    let mut member = Member::default();
    (1..=5).for_each(|n| _ = member.run(&format!("XADD s {n}-0 f {n}")));
    member.expect("XGROUP CREATE s g 0", "+OK\r\n");
    assert_eq!(
        strings(&member.run("XREADGROUP GROUP g alice COUNT 2 STREAMS s >")),
        ["s", "1-0", "f", "1", "2-0", "f", "2"]
    );
    assert_eq!(strings(&member.run("XREADGROUP GROUP g bob STREAMS s >")).len(), 10);
    member.expect("XREADGROUP GROUP g bob STREAMS s >", "*-1\r\n");
    member.run("XDEL s 2-0");
    member.expect(
        "XREADGROUP GROUP g alice STREAMS s 0",
        "*1\r\n*2\r\n$1\r\ns\r\n*2\r\n*2\r\n$3\r\n1-0\r\n*2\r\n$1\r\nf\r\n$1\r\n1\r\n*2\r\n$3\r\n2-0\r\n*-1\r\n",
    );
    member.expect("XACK s g 1-0 1-0 9-9", ":1\r\n");
    member.expect(
        "XPENDING s g",
        "*4\r\n:4\r\n$3\r\n2-0\r\n$3\r\n5-0\r\n*2\r\n*2\r\n$5\r\nalice\r\n$1\r\n1\r\n*2\r\n$3\r\nbob\r\n$1\r\n3\r\n",
    );
    check_copies(&mut member, "s");
    member.expect("XGROUP DELCONSUMER s g bob", ":3\r\n");
    member.expect("XPENDING s g - + 10", "*1\r\n*4\r\n$3\r\n2-0\r\n$5\r\nalice\r\n:0\r\n:1\r\n");
    member.expect("XGROUP DESTROY s g", ":1\r\n");
    member.expect("XLEN s", ":4\r\n");
    member.expect("XINFO GROUPS s", "*0\r\n");
}

#[test]
fn the_same_key_twice_delivers_each_entry_once() {
    let mut member = Member::default();
    (1..=3).for_each(|n| _ = member.run(&format!("XADD s {n}-0 f {n}")));
    member.run("XGROUP CREATE s g 0");
    assert_eq!(number(&member.run("XREADGROUP GROUP g c STREAMS s s > >")), 1);
    assert_eq!(number(&member.run("XPENDING s g")), 4);
    assert_eq!(strings(&member.run("XPENDING s g - + 10")).len(), 6);
}

#[test]
fn many_groups_and_consumers_are_told_apart() {
    let mut member = Member::default();
    (1..=40).for_each(|n| _ = member.run(&format!("XADD s {n}-0 f {n}")));
    for group in 0..30 {
        member.run(&format!("XGROUP CREATE s group{group} 0"));
        for consumer in 0..20 {
            member.run(&format!("XREADGROUP GROUP group{group} consumer{consumer} COUNT 2 STREAMS s >"));
        }
    }
    for group in (0..30).step_by(2) {
        member.expect(&format!("XGROUP DESTROY s group{group}"), ":1\r\n");
    }
    member.run("XGROUP CREATE s g 0");
    check_copies(&mut member, "s");
    for group in (1..30).step_by(2) {
        for consumer in 0..20 {
            let own = strings(&member.run(&format!("XREADGROUP GROUP group{group} consumer{consumer} STREAMS s 0")));
            assert_eq!(
                own[1..].iter().step_by(3).collect::<Vec<_>>(),
                [&format!("{}-0", 2 * consumer + 1), &format!("{}-0", 2 * consumer + 2)]
            );
        }
        member.expect(&format!("XGROUP DELCONSUMER s group{group} consumer7"), ":2\r\n");
    }
    assert_eq!(number(&member.run("XINFO CONSUMERS s group1")), 19);
}

#[test]
fn claims_respect_the_idle_time() {
    let mut member = Member::default();
    (1..=6).for_each(|n| _ = member.run(&format!("XADD s {n}-0 f {n}")));
    member.run("XGROUP CREATE s g 0");
    member.run("XREADGROUP GROUP g a COUNT 3 STREAMS s >");
    member.now_ms += 1000;
    member.run("XREADGROUP GROUP g a COUNT 2 STREAMS s >");
    member.run("XDEL s 2-0");
    member.expect("XCLAIM s g b 500 1-0 4-0 6-0 JUSTID", "*1\r\n$3\r\n1-0\r\n");
    member.expect("XCLAIM s g b 0 6-0 FORCE JUSTID", "*1\r\n$3\r\n6-0\r\n");
    member.expect("XAUTOCLAIM s g b 500 - COUNT 2 JUSTID", "*3\r\n$3\r\n4-0\r\n*1\r\n$3\r\n3-0\r\n*1\r\n$3\r\n2-0\r\n");
    member.expect("XAUTOCLAIM s g b 500 - JUSTID", "*3\r\n$3\r\n0-0\r\n*0\r\n*0\r\n");
    let owners: Vec<_> = strings(&member.run("XPENDING s g - + 10"));
    assert_eq!(owners, ["1-0", "b", "3-0", "b", "4-0", "a", "5-0", "a", "6-0", "b"]);
    check_copies(&mut member, "s");
}

#[test]
fn payloads_keep_entries_and_groups() {
    let mut member = Member::default();
    member.apply(encode_level_unit(LEVEL));
    for n in 1..=250 {
        member.run(&format!("XADD s {n}-{n} field {n} name{} \"\\x00{n}\"", n % 2));
    }
    member.run("XGROUP CREATE s g 0 ENTRIESREAD 7");
    member.run("XGROUP CREATE s empty $");
    member.run("XREADGROUP GROUP g a COUNT 150 STREAMS s >");
    member.run("XREADGROUP GROUP g b COUNT 10 STREAMS s >");
    member.run("XDEL s 3-3 240-240");
    member.run("XGROUP CREATECONSUMER s g idle");
    let wanted = description(&mut member, "s");
    let restore = [b"RESTORE".to_vec(), b"t".to_vec(), b"0".to_vec(), member.dump("s")];
    assert_eq!(member.run_args(&restore), shown(b"+OK\r\n"));
    assert_eq!(description(&mut member, "t"), wanted);
    check_copies(&mut member, "t");
}

#[test]
fn resp3_returns_streams_as_a_map() {
    let mut member = Member { proto: Proto::Resp3, ..Member::default() };
    member.run("XADD s 1-1 f v");
    member.expect("XREAD STREAMS s none 0 0", "%1\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n1-1\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n");
    member.expect("XREAD BLOCK 10 STREAMS s $", "_\r\n");
}

/// The field `entries-read` or `lag` of each group, or -1 if it is unknown.
fn counts(member: &mut Member, field: &str) -> Vec<i64> {
    let reply = member.run("XINFO GROUPS s");
    let lines: Vec<&str> = reply.split("\\r\\n").collect();
    let values = lines.windows(2).filter(|two| two[0] == field);
    values.map(|two| two[1].trim_start_matches([':', '$']).parse().expect("a number")).collect()
}

/// As Redis 7.4 and later versions count.
#[test]
fn the_lag_of_a_group_survives_trims_and_wrong_counters() {
    let mut member = Member::default();
    for n in 1..=5 {
        member.run(&format!("XADD s {n}-0 a 1"));
    }
    member.run("XGROUP CREATE s g1 0");
    member.run("XGROUP CREATE s g2 0 ENTRIESREAD 2");
    member.run("XGROUP CREATE s g3 3-0 ENTRIESREAD 3");
    assert_eq!(counts(&mut member, "lag"), [5, 5, 2]);
    member.run("XTRIM s MINID 3-0");
    assert_eq!(counts(&mut member, "lag"), [3, 3, 2]);
    // The counter of the second group becomes right with its first entry.
    member.run("XREADGROUP GROUP g2 c COUNT 1 STREAMS s >");
    assert_eq!(counts(&mut member, "entries-read"), [-1, 3, 3]);
    assert_eq!(counts(&mut member, "lag"), [3, 2, 2]);
    // Of the entries after the first group, one is missing.
    member.run("XDEL s 4-0");
    member.run("XREADGROUP GROUP g1 c COUNT 1 STREAMS s >");
    assert_eq!(counts(&mut member, "entries-read"), [-1, 3, 3]);
    assert_eq!(counts(&mut member, "lag"), [-1, -1, -1]);
    member.run("XTRIM s MAXLEN 0");
    assert_eq!(counts(&mut member, "lag"), [0, 0, 0]);
}

fn member_with(lines: &[&str]) -> Member {
    let mut member = Member::newest();
    lines.iter().for_each(|line| assert!(!member.run(line).starts_with('-'), "{line}"));
    member
}

const TWO_PENDING: &[&str] = &[
    "XADD s 1 f v",
    "XADD s 2 f v",
    "XADD s 3 f v",
    "XGROUP CREATE s g 0",
    "XREADGROUP GROUP g a COUNT 2 STREAMS s >",
];

#[test]
fn claim_returns_released_then_idle_then_new_entries() {
    let mut member = member_with(TWO_PENDING);
    member.now_ms += 50;
    member.run("XNACK s g SILENT IDS 1 2");
    check_copies(&mut member, "s");
    let entry = |id, idle, count| format!("*4\r\n$3\r\n{id}-0\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n:{idle}\r\n:{count}\r\n");
    let entries = [entry(2, member.now_ms, 0), entry(1, 50, 1), entry(3, 0, 0)].concat();
    member.expect("XREADGROUP GROUP g b CLAIM 50 STREAMS s >", &format!("*1\r\n*2\r\n$1\r\ns\r\n*3\r\n{entries}"));
    member.now_ms += 49;
    member.expect("XREADGROUP GROUP g a CLAIM 50 STREAMS s >", "*-1\r\n");
    member.now_ms += 1;
    member.run("XDEL s 1");
    let reply = format!("*1\r\n*2\r\n$1\r\ns\r\n*1\r\n{}", entry(2, 50, 1));
    member.expect("XREADGROUP GROUP g a COUNT 1 CLAIM 50 STREAMS s >", &reply);
}

#[test]
fn claim_needs_its_level() {
    let mut member = Member::default();
    member.apply(encode_level_unit(3));
    member.expect("XREADGROUP GROUP g b CLAIM 0 STREAMS s >", "-ERR syntax error\r\n");
}

/// A random write on the streams `s` and `t`, whose ids are near `top`.
fn random_write(below: &mut impl FnMut(usize) -> usize, top: usize) -> String {
    const LINES: &[&str] = &[
        "XADD K TOP-* f v",
        "XADD K TOP-* g w",
        "XADD K TOP f v",
        "XADD K R MAXLEN A 9 TOP f v",
        "XADD t * f v",
        "XTRIM K MAXLEN A N R",
        "XTRIM K MINID A I R",
        "XDEL K I I",
        "XDELEX K R IDS 3 I I I",
        "XACKDEL K G R IDS 3 I I I",
        "XACK K G I I",
        "XNACK K G M IDS 3 I I I",
        "XNACK K G M IDS 2 I I RETRYCOUNT N FORCE",
        "XREADGROUP GROUP G C COUNT N STREAMS K >",
        "XREADGROUP GROUP G C COUNT N NOACK STREAMS K >",
        "XREADGROUP GROUP G C COUNT N CLAIM N STREAMS K K > >",
        "XREADGROUP GROUP G C COUNT N STREAMS K K > I",
        "XCLAIM K G C N I I I",
        "XCLAIM K G C 0 I I IDLE N FORCE JUSTID LASTID I",
        "XCLAIM K G C 0 I TIME N",
        "XAUTOCLAIM K G C N I COUNT 2",
        "XGROUP CREATE K G I MKSTREAM",
        "XGROUP CREATECONSUMER K G C",
        "XGROUP DELCONSUMER K G C",
        "XGROUP SETID K G I ENTRIESREAD N",
        "XSETID K TOP",
    ];
    let line = LINES[below(LINES.len())];
    let word = |word: &'static str| {
        let choices = match word {
            "K" => "s s s t",
            "G" => "g h",
            "C" => "a b \"\"",
            "R" => "KEEPREF DELREF ACKED",
            "M" => "SILENT FAIL FATAL",
            "A" => "= ~",
            "N" => "0 1 2 3 9",
            "I" => return top.saturating_sub(below(8)).to_string(),
            _ => return word.replace("TOP", &top.to_string()),
        };
        let choices: Vec<&str> = choices.split(' ').collect();
        choices[below(choices.len())].to_owned()
    };
    line.split(' ').map(word).collect::<Vec<_>>().join(" ")
}

/// Runs a write, and returns the commands that it adds to the change log. Their arguments must not contain line ends.
fn changes_of(member: &mut Member, line: &str) -> Vec<Vec<Vec<u8>>> {
    let entry = member.entry(&[member.unit(UnitKind::Batch, &[], &[line])]);
    let changes = member.keyspace.apply_with(&entry, ApplyOptions::default()).expect("our own entry").changes;
    let text = std::str::from_utf8(&changes).expect("text");
    let mut lines = text.split_terminator("\r\n");
    let mut commands = Vec::new();
    while let Some(head) = lines.next() {
        let words = lines.by_ref().skip(1).step_by(2).take(head[1..].parse().expect("a count"));
        commands.push(words.map(Vec::from).collect());
    }
    commands
}

/// XINFO STREAM FULL without the times of consumers.
fn replicated_state(member: &mut Member, key: &str) -> String {
    let reply = member.run(&format!("XINFO STREAM {key} FULL COUNT 0"));
    let lines: Vec<&str> = reply.split("\\r\\n").collect();
    lines.windows(2).filter(|two| !two[0].ends_with("-time")).map(|two| two[1]).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_later_replay_of_the_change_log_gives_the_same_streams() {
    const KNOWN_TO_7_0: &[&str] =
        &["SELECT", "MULTI", "EXEC", "XADD", "XTRIM", "XDEL", "XACK", "XCLAIM", "XGROUP", "XSETID"];
    for seed in 1..=20u64 {
        let mut state = seed;
        let mut below = |limit: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % limit
        };
        let (mut source, mut replica) = (Member::newest(), Member::newest());
        source.set("change-log", 1);
        [&mut source, &mut replica].into_iter().for_each(|member| member.set("stream-node-max-entries", 3));
        for step in 0..300 {
            let line = random_write(&mut below, 1 + step / 6);
            source.now_ms += below(3) as u64;
            replica.now_ms = source.now_ms + 1000;
            for command in changes_of(&mut source, &line) {
                let name = String::from_utf8_lossy(&command[0]).into_owned();
                assert!(KNOWN_TO_7_0.contains(&&*name), "{line} recorded {name}");
                if name.starts_with('X') {
                    let reply = replica.run_args(&command);
                    assert!(!reply.starts_with('-'), "{line}: {reply}");
                }
            }
            for key in ["s", "t"] {
                let wanted = replicated_state(&mut source, key);
                assert_eq!(replicated_state(&mut replica, key), wanted, "seed {seed}, step {step}: {line}");
            }
        }
    }
}

#[test]
fn a_link_applies_the_trims_and_claims_of_redis_8_8() {
    let mut member = Member::newest();
    step(&mut member, &LinkStep::Set(following()));
    let mut bytes = String::new();
    for line in [
        "XADD s 1-0 f v",
        "XADD s 2-0 f v",
        "XADD s MINID = 1-0 LIMIT 1000 3-0 f v",
        "XTRIM s MAXLEN = 1 LIMIT 1 ACKED",
        "XGROUP CREATE s g 0",
        "XCLAIM s g c 0 3-0 TIME 1800000000000 RETRYCOUNT 1 FORCE JUSTID LASTID 0-0",
    ] {
        let words: Vec<_> = line.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        bytes += &format!("*{}\r\n{}", words.len(), words.concat());
    }
    assert_eq!(send(&mut member, bytes.as_bytes()), r":2\r\n");
    member.expect("XLEN s", ":1\r\n");
    assert!(member.run("XINFO STREAM s FULL").contains(":1800000000000"));
}
