//! TTLs at sites lose no data and revive none. Convergence alone would show neither.

use quorate_keyspace::base::hasher::Rng;
use quorate_keyspace::effects::event;
use quorate_keyspace::sites::{PAGE_BYTES, Step};
use quorate_keyspace::{ApplyOptions, Effect, Interests, LinkStep};

use crate::common::Member;
use crate::sites::{AllKeys, contents, create, join, join_at, pages, run_all, send, settle, sites, unexpired};
use crate::{determinism, effects, links};

/// What `a` and `b` do during a cut, and a command with its reply afterwards. A number lets that many milliseconds pass.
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

fn pass(both: &mut [Member; 2], ms: u64) {
    for member in both {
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
fn each_cut_converges_with_a_site_of_the_last_release() {
    for ((script, ..), is_swapped) in CUTS.iter().flat_map(|cut| [(cut, false), (cut, true)]) {
        let mut new = create(Member::newest());
        let old = join_at(&mut new, 2, 5);
        let mut both = if is_swapped { [old, new] } else { [new, old] };
        play(&mut both, &format!("{script}; sync"));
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
