//! Event streams: their entries, their limits, and the protocol between shards.

use bytes::Bytes;
use quorate_keyspace::base::hasher::Rng;
use quorate_keyspace::effects::event;
use quorate_keyspace::entry::{UnitKind, has_steps};
use quorate_keyspace::steps::{Step, StepReply};
use quorate_keyspace::{
    ApplyOptions, Decision, Effect, Evictor, Interests, Keyspace, LinkStep, ShardLock, UnitHead, encode_expire_unit,
    encode_unit, slot_of,
};

use crate::chunking::Checkpoint;
use crate::colocation::colocate;
use crate::common::{Member, admitted_unit, fingerprint, user_unit};
use crate::formats::golden;
use crate::list_ends::step;
use crate::moves::{adopt, release, shards, shards_at};
use crate::{determinism, effects, links, sites};

const EVENT_STREAMS_V10: &str = include_str!("../../tests/formats/event-streams-v10.hex");

const OK: &str = "+OK\r\n";

fn with_rule(options: &str) -> Member {
    let mut member = Member::newest();
    member.expect(&format!("EVENTSTREAM CREATE {options}"), OK);
    member
}

/// The fields of each entry, as names and values in turn. No field may contain a line break.
fn fields(member: &mut Member, stream: &str) -> Vec<Vec<String>> {
    let reply = member.run(&format!("XRANGE {stream} - +"));
    let mut lines = reply.split("\\r\\n").skip(1);
    let mut entries = Vec::new();
    while let Some(header) = lines.nth(3) {
        let count: usize = header[1..].parse().unwrap();
        entries.push((0..count).map(|_| lines.nth(1).unwrap().to_owned()).collect());
    }
    entries
}

/// Each entry in the form `k set value=1`, without its revision.
fn entries(member: &mut Member, stream: &str) -> Vec<String> {
    let show = |fields: Vec<String>| {
        let shown = fields.chunks(2).filter_map(|pair| match &*pair[0] {
            "revision" => None,
            "key" | "event" => Some(pair[1].clone()),
            name => Some(format!("{name}={}", pair[1])),
        });
        Vec::from_iter(shown).join(" ")
    };
    fields(member, stream).into_iter().map(show).collect()
}

fn run_all(member: &mut Member, lines: &str) {
    for line in lines.split("; ") {
        let reply = member.run(line);
        assert!(!reply.starts_with('-'), "{line}: {reply}");
    }
}

/// The waiting and the dropped events of the first rule.
fn counts(member: &Member) -> [u64; 2] {
    let rule = member.keyspace.event_streams().remove(0);
    [rule.waiting, rule.dropped]
}

#[test]
fn an_entry_has_the_key_the_event_the_revision_and_the_value() {
    let mut member = with_rule("log VALUES");
    run_all(&mut member, "SET s 1; APPEND s 2; HSET h f v; JSON.SET j $ [1]; RPUSH l x; RENAME s t; DEL t h");
    run_all(&mut member, "SETRANGE long 65535 x; APPEND long x");

    let mut found = entries(&mut member, "log");
    assert!(found.remove(9).starts_with("long setrange value=\\x00"));
    let expected = [
        "s set value=1",
        "s append value=12",
        "h hset value.f=v",
        "j json.set value=[1]",
        "l rpush missing=type",
        "s rename_from missing=gone",
        "t rename_to value=12",
        "t del value=12",
        "h del value.f=v",
        "long append missing=size",
    ];
    assert_eq!(found, expected);

    let last = fields(&mut member, "log").pop().unwrap();
    member.expect("OBJECT REVISION long", &format!(":{}\r\n", last[5]));
}

#[test]
fn an_expired_key_leaves_one_event_with_its_value_whoever_removes_it() {
    for removal in ["", "SET k new", "DEL k", "APPEND k new", "RPUSH k new", "RENAME other k"] {
        let mut member = with_rule("log EVENTS 1 EXPIRED VALUES");
        run_all(&mut member, "SET k old PX 5; SET other 1");
        member.now_ms += 5;
        if !removal.is_empty() {
            member.run(removal);
        }
        member.expire_due(10);
        assert_eq!(entries(&mut member, "log"), ["k expired value=old"], "{removal}");
    }
}

#[test]
fn a_rule_selects_by_database_prefix_and_event_and_streams_cause_no_entries() {
    let mut member = with_rule("some PREFIX 2 a: b: EVENTS 2 new del");
    run_all(&mut member, "EVENTSTREAM CREATE all; SET a:1 x; SET a:1 y; SET c:1 x; DEL a:1 c:1; XADD some * f v");
    member.db = 1;
    member.run("SET a:2 x");
    member.expect("EVENTSTREAM LIST", "*0\r\n");
    member.db = 0;

    assert_eq!(entries(&mut member, "some"), ["a:1 new", "a:1 del", "f=v"]);
    assert_eq!(entries(&mut member, "all"), ["a:1 set", "a:1 set", "c:1 set", "a:1 del", "c:1 del"]);

    member.expect("EVENTSTREAM DROP some", ":1\r\n");
    member.expect("EVENTSTREAM DROP some", ":0\r\n");
    member.run("SET a:3 x");
    member.expect("XLEN some", ":3\r\n");
}

#[test]
fn an_invalid_rule_changes_nothing() {
    let mut member = with_rule("log PREFIX 2 a b");
    member.run("SET string x");
    let rules = member.run("EVENTSTREAM LIST");

    for (options, error) in [
        ("log", "another rule"),
        ("string", "WRONGTYPE"),
        ("new PREFIX 0", "PREFIX needs a count"),
        ("new PREFIX 3 a b", "PREFIX needs a count"),
        ("new EVENTS 1 expird", "unknown event"),
        ("new MAXLEN 0", "MAXLEN"),
        ("new MAXBYTES 5", "MAXBYTES"),
        ("new VALUE", "syntax"),
        (&format!("new PREFIX 1 {}", "x".repeat(5000)), "4 KB"),
    ] {
        let reply = member.run(&format!("EVENTSTREAM CREATE {options}"));
        assert!(reply.starts_with('-') && reply.contains(error), "{options}: {reply}");
    }
    member.expect("EVENTSTREAM CREATE log prefix 3 b a b", OK);
    assert_eq!(member.run("EVENTSTREAM LIST"), rules);

    (1..16).for_each(|nth| member.expect(&format!("EVENTSTREAM CREATE log{nth}"), OK));
    assert!(member.run("EVENTSTREAM CREATE more").contains("16 event streams"));
}

#[test]
fn a_user_must_be_able_to_read_the_keys_and_to_write_the_stream() {
    let mut member = with_rule("secrets");
    member.apply(user_unit("app", "on nopass +@all %R~open:* ~log ~secrets"));

    for (line, is_permitted) in [
        ("EVENTSTREAM CREATE log", false),
        ("EVENTSTREAM CREATE log PREFIX 2 open: closed:", false),
        ("EVENTSTREAM CREATE open:log PREFIX 1 open:", false),
        ("EVENTSTREAM DROP secrets", false),
        ("EVENTSTREAM CREATE log PREFIX 1 open:a", true),
        ("EVENTSTREAM DROP log", true),
    ] {
        let reply = member.apply(admitted_unit(&member.admission("app"), &[line]));
        assert_eq!(!reply.starts_with("-NOPERM"), is_permitted, "{line}: {reply}");
    }
}

#[test]
fn a_change_that_is_rolled_back_has_no_event() {
    let mut member = with_rule("log");
    member.set("script-work-limit", 1);
    let endless = "EVAL \"redis.call('SET', 'b', 1) while true do end\" 0";

    assert!(member.run(endless).starts_with('-'));
    assert!(member.transaction(&[], &["SET a 1", "FLUSHDB", "EVENTSTREAM DROP log", endless]).contains("EXECABORT"));
    member.run("SET c 1");
    assert_eq!(entries(&mut member, "log"), ["c set"]);
}

#[test]
fn a_script_pays_for_the_values_of_its_events() {
    let mut member = with_rule("log VALUES");
    member.set("write-memory-limit", 1 << 20);
    member.run("SETRANGE k 60000 x");

    assert!(member.run("EVAL \"for i = 1, 100 do redis.call('PEXPIRE', 'k', 9000) end\" 0").starts_with('-'));
    member.expect("XLEN log", ":1\r\n");
}

#[test]
fn the_values_of_one_command_or_part_are_bounded() {
    let text = "v".repeat(60_000);
    let assert_bounded = |member: &mut Member, stream: &str| {
        assert!(member.keyspace.stored_bytes() < 40 << 20, "{}", member.keyspace.stored_bytes());
        member.expect(&format!("XLEN {stream}"), ":1001\r\n");
        assert!(member.run(&format!("XREVRANGE {stream} + - COUNT 1")).contains("missing"));
    };

    let mut member = with_rule("log VALUES");
    member.run(&format!("JSON.SET j $ [1,\"{text}\"]"));
    member.run(&format!("JSON.MSET{}", " j $[0] 2".repeat(1000)));
    assert_bounded(&mut member, "log");

    let (mut home, mut other) = two_shards();
    home.run(&format!("SET c {text}"));
    run_on_all([&mut home, &mut other], &["PEXPIRE c 9000"; 1000]);
    assert_bounded(&mut home, "b");
}

#[test]
fn the_backlog_of_one_rule_drops_no_event_of_another() {
    let mut member = with_rule("stuck PREFIX 1 s VALUES");
    run_all(&mut member, "EVENTSTREAM CREATE brief PREFIX 1 k VALUES MAXBYTES 1048576; MSET stuck wrong brief wrong");
    (0..40).for_each(|_| run_all(&mut member, "SETRANGE s 50000 x"));
    (0..5).for_each(|_| run_all(&mut member, "SETRANGE k 10000 x"));

    let dropped: u64 = member.keyspace.event_streams().iter().map(|rule| rule.dropped).sum();
    assert_eq!(dropped, 0);
}

#[test]
fn a_stream_drops_what_all_groups_have_acknowledged_and_counts_what_a_limit_drops() {
    let mut member = with_rule("log MAXLEN 4");
    run_all(&mut member, "XGROUP CREATE log quick 0 MKSTREAM; XGROUP CREATE log slow 0; MSET a 1 b 1 c 1");
    run_all(&mut member, "XREADGROUP GROUP quick c NOACK STREAMS log >; XREADGROUP GROUP slow c COUNT 2 STREAMS log >");
    member.expect("XLEN log", ":3\r\n");

    run_all(&mut member, "XACK log slow 1700000000000-0");
    assert_eq!(entries(&mut member, "log"), ["b set", "c set"]);

    run_all(&mut member, "MSET d 1 e 1 f 1 g 1");
    assert_eq!(entries(&mut member, "log"), ["d set", "e set", "f set", "g set"]);
    assert_eq!(counts(&member.restored()), [0, 2]);
    assert!(member.run("XPENDING log slow").starts_with("*4\\r\\n:0\\r\\n"));
}

#[test]
fn a_stream_stays_near_its_size_limit() {
    let mut member = with_rule("log VALUES MAXBYTES 1048576");
    (0..100).for_each(|_| run_all(&mut member, "SETRANGE k 50000 x"));
    assert!((900_000..1_200_000).contains(&member.keyspace.stored_bytes()), "{}", member.keyspace.stored_bytes());
}

#[test]
fn eviction_frees_memory_although_each_key_leaves_its_value_and_never_takes_the_stream() {
    let mut member = Member::newest();
    member.set("maxmemory-policy", 6);
    (0..400).for_each(|nth| run_all(&mut member, &format!("SETRANGE k{nth} 1000 x")));
    run_all(&mut member, "EVENTSTREAM CREATE log EVENTS 1 evicted VALUES; XGROUP CREATE log absent 0 MKSTREAM");
    let goal = member.keyspace.stored_bytes() / 2;

    let mut evictor = Evictor::new(1);
    while member.keyspace.stored_bytes() > goal {
        let unit = evictor.choose(&member.keyspace, member.now_ms, 10_000).unwrap();
        member.apply(unit);
    }
    assert!(member.keyspace.keys() > 50 && counts(&member)[1] > 0);
    assert!(entries(&mut member, "log")[0].contains(" evicted value="));

    member.run("FLUSHDB");
    assert_eq!((member.keyspace.keys(), evictor.choose(&member.keyspace, member.now_ms, 10_000)), (1, None));
}

#[test]
fn flushes_and_swaps_keep_the_stream_also_for_a_reader_of_the_change_log() {
    let mut member = with_rule("log");
    member.set("change-log", 1);
    let mut replica = Member::newest();
    links::step(&mut replica, &LinkStep::Set(links::following()));

    let lines =
        "SET log other; SET a 1; XGROUP CREATE log g 0; FLUSHDB; SET b 1; SWAPDB 0 1; SET c 1; FLUSHALL; SET d 1";
    for line in lines.split("; ") {
        member.db = u16::from(line == "SET log other");
        let unit = member.unit(UnitKind::Batch, &[], &[line]);
        let changes = links::recorded(&mut member, unit);
        assert!(!links::send(&mut replica, &changes).starts_with('-'), "{line}");
        assert_eq!(sites::contents(&member), sites::contents(&replica), "{line}");
        assert_eq!(member.keyspace.dbsize(1) > 0, !matches!(line, "FLUSHALL" | "SET d 1"), "{line}");
    }
    assert_eq!(entries(&mut member, "log"), ["a set", "flushdb", "b set", "swapdb", "c set", "flushdb", "d set"]);
}

#[test]
fn events_wait_while_the_key_of_their_stream_holds_another_type() {
    let mut member = with_rule("log");
    run_all(&mut member, "SET log wrong; SET a 1; SWAPDB 0 1; SET b 1");
    assert_eq!(counts(&member), [130, 0]);

    colocate(&mut member, &["a*"]);
    run_all(&mut member, "SET a 2; DEL log");
    let mut member = member.restored();
    while deliver_to_itself(&mut member) {}
    assert_eq!(entries(&mut member, "log"), ["a set", "swapdb", "b set", "a set"]);
    assert_eq!(counts(&member), [0, 0]);
}

#[test]
fn a_flush_removes_a_key_of_another_type_from_the_place_of_the_stream() {
    let mut member = with_rule("log");
    run_all(&mut member, "SET log wrong; FLUSHDB");
    assert_eq!(entries(&mut member, "log"), ["flushdb"]);
}

#[test]
fn each_write_causes_the_events_that_subscribers_get() {
    for (line, expected) in effects::EVENTS {
        let mut member = effects::filled();
        member.expect("EVENTSTREAM CREATE log", OK);
        member.run(line);

        let found = fields(&mut member, "log").into_iter().filter(|fields| fields[0] == "key");
        let found = Vec::from_iter(found.map(|fields| format!("{} {}", fields[3], fields[1])));
        // The last is an event of another database.
        let is_of_rule = |event: &&str| !event.is_empty() && !event.starts_with('~') && !event.starts_with("move_to");
        assert_eq!(found, Vec::from_iter(expected.split(", ").filter(is_of_rule)), "{line}");
    }
}

#[test]
fn random_calls_leave_the_events_of_subscribers_on_each_member_and_in_each_checkpoint() {
    for seed in 0..18 {
        let mut rng = Rng::new(seed);
        let mut member = with_rule("log");
        member.expect("EVENTSTREAM CREATE values VALUES MAXLEN 20", OK);
        member.set("script-work-limit", 1);
        let mut follower = member.restored();
        let mut checkpoint = Checkpoint::default();
        let mut heard = Vec::new();

        for nth in 0..150 {
            member.now_ms += rng.below(60);
            let unit = if nth % 10 == 0 {
                encode_expire_unit(member.keyspace.due(member.now_ms, 10).iter().map(|(db, key)| (*db, &key[..])))
            } else {
                let call = determinism::random_call(&member, seed as usize, rng.next_u64());
                encode_unit(
                    UnitHead { kind: UnitKind::Batch, proto: member.proto, watches: &[] },
                    [(0, &call[..])].into_iter(),
                )
            };

            let entry = member.entry(&[unit]);
            let options = ApplyOptions { effects: Interests::events(event::ALL), ..ApplyOptions::default() };
            for effect in member.keyspace.apply_with(&entry, options).unwrap().effects {
                if let Effect::Event { db: 0, key, event } = effect
                    && !matches!(&key[..], b"log" | b"values")
                {
                    heard.push(format!("{} {}", key.escape_ascii(), event.name));
                }
            }
            follower.keyspace.apply(&entry, false).unwrap();
            if nth % 40 == 0 {
                checkpoint.take(&follower.keyspace.view());
                assert!(fingerprint(&checkpoint.load().unwrap()) == fingerprint(&member.keyspace), "seed {seed}");
            }
        }

        let of_keys = entries(&mut member, "log").into_iter().filter(|entry| entry.contains(' '));
        assert_eq!(Vec::from_iter(of_keys), heard, "seed {seed}");
        assert!(fingerprint(&follower.keyspace) == fingerprint(&member.keyspace), "seed {seed}");
    }
}

#[test]
fn a_stream_stays_within_its_site_and_records_merges() {
    let [mut eu, mut us] = sites::sites();
    run_all(&mut us, "XADD shared * f v");
    sites::send(&us, &mut eu, 1 << 20);
    assert!(eu.run("EVENTSTREAM CREATE shared").contains("stays within its site"));

    for site in [&mut eu, &mut us] {
        run_all(site, "EVENTSTREAM CREATE log VALUES; XGROUP CREATE log g 0 MKSTREAM");
    }
    run_all(&mut eu, "SET k 1; XREADGROUP GROUP g c STREAMS log >");
    run_all(&mut us, "XADD log * own entry");
    sites::send(&eu, &mut us, 1 << 20);
    sites::send(&us, &mut eu, 1 << 20);

    assert_eq!(entries(&mut eu, "log"), ["k set value=1"]);
    assert_eq!(entries(&mut us, "log"), ["own=entry", "k set value=1"]);
    run_all(&mut us, "EVENTSTREAM DROP log");
    sites::send(&us, &mut eu, 1 << 20);
    assert_eq!([&eu, &us].map(|site| site.keyspace.check_shadows()), [Ok(()), Ok(())]);
    eu.expect("XLEN log", ":1\r\n");
}

/// A rule for the stream `b`. The first shard has that key, and the second has the key `a`.
fn two_shards() -> (Member, Member) {
    two_shards_at(quorate_keyspace::LEVEL)
}

fn two_shards_at(level: quorate_keyspace::Level) -> (Member, Member) {
    let (mut home, mut other) = shards_at(level);
    run_all(&mut home, "DEL b; EVENTSTREAM CREATE b VALUES");
    release(&mut home);
    adopt(&home, &mut other);
    home.apply(Step::Drop(1).encode());
    (home, other)
}

/// Applies a unit of the protocol, and returns its reply.
fn reply_to(shard: &mut Member, unit: &Bytes) -> Bytes {
    let entry = shard.entry(std::slice::from_ref(unit));
    assert!(has_steps(&entry), "it would not be synced");
    shard.keyspace.apply(&entry, true).unwrap().remove(0)
}

/// Sends a batch of the first rule. Returns whether it was confirmed.
fn deliver(from: &mut Member, to: &mut Member) -> bool {
    let Some(batch) = from.keyspace.event_batch(1, from.seed) else { return false };
    batch.confirmation(&reply_to(to, &batch.unit)).map(|unit| reply_to(from, &unit)).is_some()
}

fn deliver_to_itself(shard: &mut Member) -> bool {
    let Some(batch) = shard.keyspace.event_batch(1, shard.seed) else { return false };
    batch.confirmation(&reply_to(shard, &batch.unit)).map(|unit| reply_to(shard, &unit)).is_some()
}

#[test]
fn repeated_and_late_batches_add_nothing_even_after_the_stream_or_its_rule_was_replaced() {
    let (mut home, mut other) = two_shards();
    other.run("SET a 1");
    let first = other.keyspace.event_batch(1, 0).unwrap();
    other.run("SET a 2");
    assert_eq!(counts(&other), [2, 0]);

    reply_to(&mut home, &first.unit);
    assert!(deliver(&mut other, &mut home));
    assert_eq!(entries(&mut home, "b"), ["a set value=1", "a set value=2"]);
    assert_eq!(counts(&other), [0, 0]);

    home.run("DEL b");
    let mut home = home.restored();
    reply_to(&mut home, &first.unit);
    run_on_all([&mut home, &mut other], &["EVENTSTREAM DROP b", "EVENTSTREAM CREATE b VALUES"]);
    reply_to(&mut home, &first.unit);
    home.expect("EXISTS b", ":0\r\n");
}

/// Commits a transaction on whole shards. Returns the refusal of a lock instead, if there is one.
fn run_on_all(mut all: [&mut Member; 2], lines: &[&str]) -> Option<Bytes> {
    let part = all[0].unit(UnitKind::Transaction, &[], lines);
    let lock = ShardLock { coordinator: 1, part: &part, ..ShardLock::default() };
    let mut revision = 0;
    for shard in &mut all {
        match step(shard, &Step::TakeLock(9, lock.clone(), Vec::new())) {
            StepReply::Granted { clocks, .. } => revision = clocks[0].max(revision),
            StepReply::Refused(reply) => return Some(reply),
            reply => panic!("{reply:?}"),
        }
    }

    let decision = Decision { revision, time: all[0].now_ms, ..Decision::default() };
    all.into_iter().for_each(|shard| _ = step(shard, &Step::Commit(9, decision.clone())));
    None
}

#[test]
fn the_shard_of_a_key_refuses_to_make_it_a_stream() {
    let (mut home, mut other) = two_shards();
    let refusal = run_on_all([&mut home, &mut other], &["EVENTSTREAM CREATE a"]).unwrap();
    assert!(refusal.starts_with(b"-WRONGTYPE"));
}

/// It would show the user which forbidden keys exist. The command fails later, for lack of permission.
#[test]
fn a_lock_does_not_check_the_stream_of_a_forbidden_rule() {
    let (mut shard, _) = shards();
    shard.apply(user_unit("app", "on nopass +@all ~open:*"));

    let part = admitted_unit(&shard.admission("app"), &["EVENTSTREAM CREATE a PREFIX 1 open:"]);
    let lock = ShardLock { coordinator: 1, part: &part, ..ShardLock::default() };
    let reply = step(&mut shard, &Step::TakeLock(10, lock, Vec::new()));
    assert!(matches!(reply, StepReply::Granted { .. }), "{reply:?}");
}

#[test]
fn the_entry_of_a_flush_separates_the_events_of_all_shards() {
    let (mut home, mut other) = two_shards();
    other.run("SET a before");
    run_on_all([&mut home, &mut other], &["FLUSHDB"]);
    other.run("SET a after");
    home.run("SET c after");
    assert_eq!(entries(&mut home, "b"), [""; 0]);

    while deliver_to_itself(&mut home) | deliver(&mut other, &mut home) {}
    let mut found = entries(&mut home, "b");
    found[2..].sort();
    assert_eq!(found, ["a set value=before", "flushdb", "a set value=after", "c set value=after"]);
}

#[test]
fn queues_move_with_their_buckets_and_survive_a_join() {
    let (mut source, mut target) = shards();
    run_all(&mut source, "EVENTSTREAM CREATE log VALUES; SET log wrong; SET a 1; SET b 1");
    release(&mut source);
    adopt(&source.restored(), &mut target);
    run_all(&mut target, "SET a 2");
    run_all(&mut source, "DEL log");
    assert_eq!([counts(&source), counts(&target)], [[1, 0], [2, 0]]);

    let joined = Keyspace::join(&[source.keyspace.view(), target.keyspace.view()]).unwrap();
    let mut joined = Member::over(Keyspace::from_view(&joined)).restored();
    while deliver_to_itself(&mut joined) {}
    let mut found = entries(&mut joined, "log");
    found.sort_by_key(|entry| entry.starts_with('b'));
    assert_eq!(found, ["a set value=1", "a set value=2", "b set value=1"]);
}

#[test]
fn a_recovery_announces_itself_and_removes_a_barrier_that_a_shard_has_lost() {
    let (mut home, mut other) = two_shards();
    let stale = other.keyspace.view();
    run_on_all([&mut home, &mut other], &["FLUSHDB"]);

    let now_ms = home.now_ms;
    let [mut home, mut other] = [home.restored().keyspace.view(), stale]
        .map(|view| Member::over(Keyspace::from_view(&view.after_lost_history(now_ms))));
    other.run("SET a 1");
    while deliver_to_itself(&mut home) | deliver(&mut other, &mut home) {}
    assert_eq!(entries(&mut home, "b"), ["restored", "a set value=1"]);
}

#[test]
fn the_entry_of_a_restore_follows_all_events_that_waited() {
    let mut member = with_rule("log");
    run_all(&mut member, "SET log wrong; MSET a 1 b 1 c 1 d 1");

    let mut member = Member::over(Keyspace::from_view(&member.keyspace.view().after_lost_history(member.now_ms)));
    run_all(&mut member, "DEL log; DEL a b c d");
    while deliver_to_itself(&mut member) {}
    let found = entries(&mut member, "log");
    assert!(found[..4].iter().all(|entry| entry.ends_with("set")) && found[4] == "restored", "{found:?}");
}

#[test]
fn a_recovery_removes_the_barriers_of_buckets_that_are_moving() {
    let (mut source, mut target) = shards();
    run_all(&mut source, "DEL b; EVENTSTREAM CREATE b VALUES; SET b wrong; SET a 1; SWAPDB 0 1");
    release(&mut source);

    let recovered = source.keyspace.view().after_lost_history(source.now_ms);
    let mut source = Member::over(Keyspace::from_view(&recovered));
    adopt(&source, &mut target);
    source.run("DEL b");
    target.run("SET a 2");
    while deliver_to_itself(&mut source) | deliver(&mut target, &mut source) {}
    assert_eq!(entries(&mut source, "b"), ["restored", "a set value=1", "a set value=2"]);
}

#[test]
fn the_owner_of_a_copied_key_queues_its_events_with_its_own_revision() {
    let (mut home, mut other) = two_shards();
    home.run("RPUSH c x");
    other.run("SET a old PX 5");
    [&mut home, &mut other].into_iter().for_each(|shard| shard.now_ms += 5);

    let part = home.unit(UnitKind::Transaction, &[], &["LMOVE c a LEFT LEFT"]);
    let lock = |key: &[u8]| {
        let slots = Some(vec![slot_of(key)]);
        ShardLock { coordinator: 1, slots, gathers: true, part: &part, list_ends: Some(1), ..ShardLock::default() }
    };
    step(&mut home, &Step::TakeLock(9, lock(b"c"), Vec::new()));
    let granted = step(&mut other, &Step::TakeLock(9, lock(b"a"), vec![&b"a"[..]]));
    let StepReply::Granted { values: Some(values), .. } = granted else { panic!("{granted:?}") };
    let decision = Decision { participants: vec![2], revision: 100, time: home.now_ms, ..Decision::default() };
    let StepReply::Committed(decision, _) = step(&mut home, &Step::Decide(9, decision, vec![&values[..]])) else {
        panic!("the lock is gone")
    };
    step(&mut other, &Step::Commit(9, decision));
    deliver(&mut other, &mut home);

    let of_a = Vec::from_iter(entries(&mut home, "b").into_iter().filter(|entry| entry.starts_with("a ")));
    assert_eq!(of_a, ["a set value=old", "a expire value=old", "a expired value=old", "a lpush missing=type"]);
    let last = fields(&mut home, "b").pop().unwrap();
    other.expect("OBJECT REVISION a", &format!(":{}\r\n", last[5]));
}

#[test]
fn rules_queues_and_steps_are_written_unchanged() {
    let (mut home, mut other) = two_shards_at(8);
    other.run("SET a 1");
    let batch = other.keyspace.event_batch(1, 0).unwrap();
    let receipts = reply_to(&mut home, &batch.unit);

    let mut files = vec![
        ("batch".to_owned(), batch.unit.to_vec()),
        ("receipts".to_owned(), receipts.to_vec()),
        ("confirmation".to_owned(), batch.confirmation(&receipts).unwrap().to_vec()),
    ];
    for (name, shard) in [("stream", &home), ("queue", &other)] {
        files.push((format!("{name}-header"), shard.keyspace.header()));
        for (chunk, _) in shard.keyspace.chunks() {
            let mut bytes = Vec::new();
            shard.keyspace.encode(chunk, &mut bytes);
            files.push((format!("{name}-{chunk:032x}"), bytes));
        }
    }
    golden::check("event streams", EVENT_STREAMS_V10, &files);
}
