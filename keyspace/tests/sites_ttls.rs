//! TTLs at sites lose no data and revive none. Convergence alone would show neither.

use std::collections::BTreeSet;

use quorate_keyspace::base::hasher::Rng;
use quorate_keyspace::effects::event;
use quorate_keyspace::sites::compare::{Position, Query};
use quorate_keyspace::sites::{PAGE_BYTES, Reply, Step};
use quorate_keyspace::{ApplyOptions, Effect, Interests, LEVEL, LinkStep, encode_level_unit};

use crate::common::Member;
use crate::sites::{
    AllKeys, contents, create, join, join_at, numbered, pages, probe, run_all, send, settle, sites, sites_at, step,
    unexpired,
};
use crate::{determinism, effects, links};

/// What `a` and `b` do during a cut, and a command with its reply afterwards. A number lets that many milliseconds
/// pass.
const CUTS: &[(&str, &str, &str)] = &[
    ("a SET k v PX 100; sync; a PEXPIRE k 900; 200; b EXPIRE k 5; b GETEX k EX 5; b SET k w XX; b DEL k", "GET k", "v"),
    ("a SADD k v; a PEXPIRE k 100; sync; a PERSIST k; 200; b SADD j w; b SUNIONSTORE i j k", "SMEMBERS k", "v"),
    ("a HSETEX h PX 100 FIELDS 1 f v; a HSET h g 1; sync; a HPERSIST h FIELDS 1 f; 200; b HSET h g 2", "HGET h f", "v"),
    ("a HSETEX h PX 100 FIELDS 1 f v; a HSET h g 1; sync; a HPERSIST h FIELDS 1 f; 200; b HDEL h g", "HGET h f", "v"),
    ("b HSETEX h PX 1000 FIELDS 1 f temp; 1; a HSET h f keep; 2000", "HGET h f", "keep"),
    ("b HSETEX h PX 1000 FIELDS 1 f temp; 1; a HSET h f keep; sync; 2000", "HGET h f", "keep"),
    ("a HSET h f old; sync; b HPEXPIRE h 100 FIELDS 1 f; a HSET h f keep; 200", "HGET h f", "keep"),
    ("a HSET h f v; sync; b HPEXPIRE h 100 FIELDS 1 f", "HPTTL h FIELDS 1 f", ":100"),
    ("a HSET h f 1; sync; b HPEXPIRE h 100 FIELDS 1 f; a HINCRBY h f 1", "HPTTL h FIELDS 1 f", ":100"),
    ("a HSET h f v; sync; b HPEXPIRE h 100 FIELDS 1 f; 200; a HPEXPIRE h 900 FIELDS 1 f", "HGET h f", "v"),
    ("b HINCRBY h f 5; b HPEXPIRE h 100 FIELDS 1 f; b HSET h g 1; 200; a HINCRBY h f 1", "HGET h f", "1"),
    ("b HINCRBY h f 5; b HPEXPIRE h 100 FIELDS 1 f; 200; a HINCRBY h f 1; a HEXPIRE h 9 FIELDS 1 f", "HGET h f", "1"),
    ("a HINCRBY h f 5; a HSET h g 1; a HPEXPIRE h 100 FIELDS 1 f; sync; 200; a HINCRBY h f 1", "HGET h f", "1"),
    ("a HSET s g 1; a HSETEX s PX 9 FIELDS 1 f temp; b HSET h f keep; 200; a RENAME s h", "HGET h f", "keep"),
    ("a HSET s g 1; a HSETEX s PX 9 FIELDS 1 f temp; b HSET h f keep; 200; a COPY s h", "HGET h f", "keep"),
    ("a SET k x; a DEL k; b SET k t EX 10", "TTL k", ":10"),
    ("a SET lock a NX EX 86400; a DEL lock; b SET lock b NX EX 10", "TTL lock", ":10"),
    ("a HSETEX h EX 900 FIELDS 1 f x; a HDEL h f; b HSETEX h EX 10 FIELDS 1 f t", "HTTL h FIELDS 1 f", ":10"),
    ("a HSET h f x; a>b; a HDEL h f; b HSETEX h EX 10 FIELDS 1 f t", "HTTL h FIELDS 1 f", ":10"),
    ("b HSETEX h EX 10 FIELDS 1 f t; a HSET h f x; a>b; a HDEL h f", "HTTL h FIELDS 1 f", ":10"),
    ("b HSETEX k PX 100 FIELDS 1 f temp; 200; a SET k other EX 9", "TTL k", ":9"),
    ("b SADD s temp; b PEXPIRE s 500; 600; a SADD s other", "SMEMBERS s", "other"),
    // A write after a deadline that its site did not know.
    ("a SADD k old; sync; a PEXPIRE k 200; 200; b SADD k new", "SMEMBERS k", "new"),
    ("a SADD k old new; sync; a SADD k unseen; a PEXPIRE k 200; 900; b SADD k new", "SCARD k", ":1"),
    ("a SADD k old; a EXPIRE k 10; sync; a PEXPIRE k 200; 1000; b SADD k new", "TTL k", ":9"),
    ("a SADD k old; sync; a PEXPIRE k 200; 900; b SADD k new; a SADD k newer", "SCARD k", ":2"),
    ("a ZADD k 5 m; sync; a PEXPIRE k 200; 900; b ZINCRBY k 1 m", "ZSCORE k m", "1"),
    ("a HSET k old 1; sync; a PEXPIRE k 200; 900; b HSET k new 1", "HKEYS k", "new"),
    ("a RPUSH k old; sync; a PEXPIRE k 200; 900; b RPUSH k new", "LRANGE k 0 -1", "new"),
    ("a XADD k 1 f old; sync; a PEXPIRE k 200; 900; b XADD k 2 f new", "XRANGE k - +", "new"),
    ("b INCRBY k 5; sync; a PEXPIRE k 200; 900; b INCR k", "GET k", "1"),
    ("a SET k old; sync; a SET k short PX 200; 900; b APPEND k er", "GET k", "older"),
    ("a HSET h f 5; sync; a HPEXPIRE h 200 FIELDS 1 f; 900; b HINCRBY h f 1", "HGET h f", "1"),
    (
        "b HINCRBY h f 5; a HSET h g 1; sync; a HPEXPIRE h 200 FIELDS 1 f; 900; b HINCRBYFLOAT h f 1.5",
        "HGET h f",
        "1.5",
    ),
    ("a HSETEX h EX 9 FIELDS 1 f 5; sync; a HEXPIRE h 1 FIELDS 1 f; 2000; b HINCRBY h f 1", "HTTL h FIELDS 1 f", ":7"),
    ("a HSET h f 5; sync; a HPEXPIRE h 100 FIELDS 1 f; a PEXPIRE h 200; 900; b HINCRBY h f 1", "HGET h f", "1"),
    // These are no such writes.
    ("a SADD k old; sync; a PEXPIRE k 200; 199; b SADD k new; 900", "EXISTS k", ":0"),
    ("a SADD k x y; sync; a PEXPIRE k 200; b SADD k new; 900; b SREM k x", "EXISTS k", ":0"),
    ("a HSET h f 5; sync; a HPEXPIRE h 200 FIELDS 1 f; b HINCRBY h f 1; 900; b HINCRBY h g 1", "HKEYS h", "g"),
];

/// The text of a reply with one value.
fn value(reply: &str) -> &str {
    reply.rsplit("\\r\\n").nth(1).unwrap()
}

fn play(both: &mut [Member; 2], script: &str) {
    for step in script.split("; ") {
        let [a, b] = both;
        match step.split_once(' ') {
            Some(("a", line)) => run_all(a, line),
            Some((_, line)) => run_all(b, line),
            None if step == "sync" => settle(both),
            None if step == "a>b" => send(a, b, PAGE_BYTES),
            None => pass(both, step.parse().unwrap()),
        }
    }
}

fn pass(all: &mut [Member], ms: u64) {
    for member in all {
        member.now_ms += ms;
        member.run("DEL nothing");
    }
}

#[test]
fn a_cut_loses_no_data_and_revives_none() {
    for ((script, line, expected), first) in CUTS.iter().flat_map(|cut| [(cut, 0), (cut, 1), (cut, 2)]) {
        let mut both = sites();
        play(&mut both, script);

        // Either site merges first, or both at once.
        let [a, b] = &mut both;
        match first {
            0 => send(a, b, PAGE_BYTES),
            1 => send(b, a, PAGE_BYTES),
            _ => {
                let (for_b, for_a) = (pages(a, b, PAGE_BYTES), pages(b, a, PAGE_BYTES));
                [(a, for_a), (b, for_b)].into_iter().for_each(|(to, pages)| _ = crate::sites::merge(to, &pages[0]));
            }
        }
        settle(&mut both);

        let reply = both[0].run(line);
        assert!(value(&reply) == *expected && !reply.starts_with("*2"), "{script} ({first}): {reply}");
    }
}

#[test]
fn each_cut_converges_with_a_site_of_an_earlier_release() {
    for (script, ..) in CUTS {
        for [level_of_a, level_of_b] in [[5, LEVEL], [LEVEL, 5], [6, LEVEL], [LEVEL, 6]] {
            let mut a = create(Member::at_level(level_of_a));
            let b = join_at(&mut a, 2, level_of_b);
            let mut both = [a, b];
            play(&mut both, &format!("{script}; sync"));
            assert_eq!(hashes(&both[0]), hashes(&both[1]), "{script}");
        }
    }
}

/// What `quorate site verify` compares.
fn hashes(member: &Member) -> BTreeSet<u64> {
    let segments = member.keyspace.compare(&Query::Scan(Position::default())).unwrap().segments;
    let answer = member.keyspace.compare(&Query::Digests { peer: 0, in_detail: true, segments }).unwrap();
    answer.digests.into_iter().flat_map(|digest| digest.hashes).collect()
}

#[test]
fn late_writes_survive_once_both_sites_have_level_7() {
    let cut = "a SADD k old; sync; a PEXPIRE k 200; 900; b SADD k new; sync";
    let mut both = sites_at(6);
    for upgraded in [1, 0] {
        play(&mut both, cut);
        assert_eq!(value(&both[0].run("SCARD k")), ":0");

        let [a, b] = &mut both;
        assert!(probe(b, a).may_upgrade(LEVEL));
        both[upgraded].apply(encode_level_unit(LEVEL));
    }

    play(&mut both, cut);
    let [a, b] = &mut both;
    assert_eq!(value(&a.run("SMEMBERS k")), "new");
    assert!(!probe(b, a).may_upgrade(LEVEL));
}

#[test]
fn each_late_write_survives_an_expiry_as_it_survives_a_delete() {
    let writes = effects::EVENTS.iter().map(|(line, _)| *line).filter(|line| !line.starts_with("BF."));
    for (nth, line) in writes.enumerate() {
        let mut written = AllKeys::new();
        let [deleted, expired] = [0, 100].map(|ttl_ms| {
            let mut eu = create(effects::filled());
            let mut us = join(&mut eu, 2);
            send(&eu, &mut us, PAGE_BYTES);

            let start_ms = eu.now_ms;
            expire_all(&mut eu, start_ms + ttl_ms);
            us.now_ms = start_ms + 100;
            us.run(line);
            written = unexpired(&us);
            settled(if nth % 2 == 0 { [eu, us] } else { [us, eu] })
        });

        // An increment that also sets a TTL keeps the old sum, because the longest TTL wins.
        let extends_ttl = ["INCREX s UBOUND 1 SATURATE EX 10", "INCREX s PERSIST", "INCREX t PERSIST"].contains(&line);
        for (key, survivor) in &deleted {
            let expected = if extends_ttl { &written[key] } else { survivor };
            assert_eq!(expired.get(key), Some(expected), "{line}");
        }
    }
}

#[test]
fn late_writes_of_a_large_key_survive_an_expiry_between_their_pages() {
    let mut both = sites();
    let old = numbered("old", 500);
    let new = numbered("new", 400);
    play(&mut both, &format!("a SADD k{old}; sync; a PEXPIRE k 200; 900; b SADD k{new}"));

    let [a, b] = &mut both;
    let pages = pages(&b.restored(), a, 500);
    assert!(pages.len() > 5);
    for page in pages {
        assert_eq!(crate::sites::merge(a, &page), Reply::Done);
        a.expire_due(10);
        send(&a.restored(), b, 500);
        b.expire_due(10);
    }

    settle(&mut both);
    assert_eq!(value(&both[0].run("SCARD k")), ":400");
}

#[test]
fn a_page_of_version_2_cannot_have_times() {
    for script in ["a SADD k x; a SADD k y", "a HINCRBY h f 1"] {
        // The head of version 3 is that of version 2.
        let mut both = crate::sites::sites_at(7);
        play(&mut both, script);

        let [a, b] = &mut both;
        let page = pages(a, b, PAGE_BYTES).remove(0);
        let mut older = [&[2], &page[1..page.len() - 8]].concat();
        older.extend(xxhash_rust::xxh3::xxh3_64(&older).to_le_bytes());
        assert!(b.keyspace.check_page(&older).unwrap_err().text().contains("an invalid cell"), "{script}");
    }
}

/// The oracle knows no TTLs of fields.
#[test]
fn a_late_increment_of_a_field_survives_any_order_of_delivery() {
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let [mut first, mut second] = sites();
        let third = join(&mut first, 3);
        step(&mut second, &Step::Hello { from: 1, list: first.keyspace.sites().unwrap().list().to_vec() });
        let mut all = [first, second, third];

        let starts = ["HSET h f 10", "HINCRBY h f 10", "HSETEX h EX 90 FIELDS 1 f 10", "HSET h f 10 g 1"];
        run_all(&mut all[rng.below(3) as usize], starts[rng.below(4) as usize]);
        settle(&mut all);

        let others =
            ["HPEXPIRE h 50 FIELDS 1 f", "HINCRBY h f 10", "HDEL h f", "PEXPIRE h 70", "HSETEX h PX 9 FIELDS 1 f 20"];
        run_all(&mut all[0], "HPEXPIRE h 100 FIELDS 1 f");
        for _ in 0..rng.below(4) {
            run_all(&mut all[rng.below(2) as usize], others[rng.below(5) as usize]);
        }
        pass(&mut all, 100);
        run_all(&mut all[2], "HINCRBY h f 1");

        let mut in_flight = Vec::new();
        for _ in 0..12 {
            let from = rng.below(3) as usize;
            let to = (from + 1 + rng.below(2) as usize) % 3;
            let [sender, receiver] = all.get_disjoint_mut([from, to]).unwrap();
            in_flight.push((to, pages(sender, receiver, PAGE_BYTES).remove(0)));

            let (to, page) = &in_flight[rng.below(in_flight.len() as u64) as usize];
            crate::sites::merge(&mut all[*to], page);
            all[*to].expire_due(10);
        }

        settle(&mut all);
        let reply = all[0].run("HGET h f");
        assert_eq!(value(&reply).parse().map(|sum: u64| sum % 10), Ok(1), "seed {seed}: {reply}");
    }
}

/// Runs random commands, while a little time passes.
fn run_random(member: &mut Member, seed: u64, count: usize) {
    let mut rng = Rng::new(seed);
    member.set("script-work-limit", 2);
    for _ in 0..count {
        member.now_ms += rng.below(60);
        let call = determinism::random_call(member, (seed / 2) as usize, rng.next_u64());
        member.run_args(&call);
    }
}

/// Exchanges all changes at the later of the two clocks. Returns what clients see.
fn settled(mut both: [Member; 2]) -> AllKeys {
    let now_ms = both[0].now_ms.max(both[1].now_ms);
    both.iter_mut().for_each(|member| member.now_ms = now_ms);
    pass(&mut both, 0);
    settle(&mut both);
    unexpired(&both[0])
}

fn assert_same(found: &AllKeys, expected: &AllKeys, seed: u64) {
    for key in found.keys().chain(expected.keys()) {
        assert_eq!(found.get(key), expected.get(key), "seed {seed}: {}", key.1.escape_ascii());
    }
}

fn expire_all(member: &mut Member, at_ms: u64) {
    for (db, key) in unexpired(member).into_keys() {
        member.db = db;
        member.run_args(&[b"PEXPIREAT".to_vec(), key, at_ms.to_string().into()]);
    }
    member.db = 0;
}

#[test]
fn a_command_that_finds_no_key_changes_nothing_at_other_sites() {
    let (mut eu, mut checked) = (create(effects::filled()), 0);
    let end_ms = eu.now_ms + 100;
    expire_all(&mut eu, end_ms);
    let mut us = join(&mut eu, 2);
    send(&eu, &mut us, PAGE_BYTES);
    us.now_ms = end_ms;
    us.set("script-work-limit", 2);

    let mut rng = Rng::new(1);
    let random = Vec::from_iter((0..1500).map(|focus| determinism::random_call(&us, focus, rng.next_u64())));
    for call in effects::EVENTS.iter().map(|(line, _)| crate::common::words(line)).chain(random) {
        let mut member =
            Member { now_ms: us.now_ms, ..Member::over(quorate_keyspace::Keyspace::from_view(&us.keyspace)) };
        member.run_args(&call);
        let name = String::from_utf8_lossy(&call[0]).to_lowercase();
        if unexpired(&member).is_empty() && !["flushall", "flushdb", "swapdb"].contains(&&name[..]) {
            assert_eq!(member.keyspace.cells_changed_at(), us.keyspace.cells_changed_at(), "{name}");
            checked += 1;
        }
    }
    assert!(checked > 500 && contents(&us).len() > 5, "{checked}");
}

#[test]
fn keys_that_were_deleted_before_any_other_site_saw_them_leave_no_trace() {
    for seed in 0..28 {
        let [without, with] = [0, 60].map(|count| {
            let [mut eu, mut us] = sites();
            let end_ms = eu.now_ms + 60 * 60;
            run_random(&mut eu, seed ^ 1, count);
            run_all(&mut eu, "FLUSHALL");
            eu.now_ms = end_ms;
            run_random(&mut us, seed, 60);
            settled(if seed % 2 == 0 { [eu, us] } else { [us, eu] })
        });
        assert_same(&with, &without, seed);
    }
}

#[test]
fn a_write_does_not_revive_what_has_expired_at_another_site() {
    for seed in 0..28 {
        let [without, with] = [0, 60].map(|count| {
            let [mut eu, mut us] = sites();
            let end_ms = eu.now_ms + 60 * 60;
            run_random(&mut eu, seed ^ 1, count);
            expire_all(&mut eu, end_ms);
            us.now_ms = end_ms;
            run_random(&mut us, seed, 60);
            settled(if seed % 2 == 0 { [eu, us] } else { [us, eu] })
        });
        assert_same(&with, &without, seed);
    }
}

#[test]
fn the_change_log_follows_a_site_that_keeps_expired_data() {
    let (mut eu, mut replica) = (create(Member::newest()), Member::newest());
    eu.set("change-log", 1);
    links::step(&mut replica, &LinkStep::Set(links::following()));
    let lines = "SADD gone a; PEXPIRE gone 1; SADD s b; HSET h n 5 m 5 live 1; HPEXPIRE h 1 FIELDS 2 n m; \
                 SUNIONSTORE u s gone; COPY h c; HINCRBY h n 1; HDEL h n live; RPUSH l a b c; \
                 LMPOP 2 gone l LEFT COUNT 2; BLMPOP 0 2 gone l RIGHT; DEL gone s";
    for line in lines.split("; ") {
        eu.now_ms += 10;
        let unit = eu.unit(quorate_keyspace::UnitKind::Batch, &[], &[line]);
        links::send(&mut replica, &links::recorded(&mut eu, unit));
        assert_eq!(contents(&replica), contents(&eu), "{line}");
    }
}

#[test]
fn a_key_expires_with_the_same_events_at_each_site() {
    let mut both = sites();
    play(&mut both, "a SET k v PX 9; a SADD s m; a PEXPIRE s 9; a HSET h f 1 g 1; a HPEXPIRE h 9 FIELDS 1 f; sync; 10");
    let [eu, us] = &mut both;
    send(us, eu, PAGE_BYTES);
    assert_eq!(eu.expire_due(10), 3);

    let page = pages(eu, us, PAGE_BYTES).remove(0);
    let entry = us.entry(&[Step::Merge { page: &page, has_memory: true }.encode()]);
    let options = ApplyOptions { effects: Interests::events(event::ALL), ..ApplyOptions::default() };
    let name = |effect| if let Effect::Event { event, .. } = effect { Some(event.name) } else { None };
    let mut events =
        Vec::from_iter(us.keyspace.apply_with(&entry, options).unwrap().effects.into_iter().filter_map(name));
    events.sort_unstable();
    assert_eq!(events, ["expired", "expired", "hexpired"]);
}
