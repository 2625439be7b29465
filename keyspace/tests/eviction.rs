//! Which keys each policy evicts, and that reads leave the replicated state alone.

use quorate_keyspace::Evictor;
use quorate_keyspace::eviction::POLICIES;

use crate::common::{Member, fingerprint};

fn with_policy(name: &str) -> Member {
    let mut member = Member::newest();
    member.set("maxmemory-policy", POLICIES.iter().position(|policy| *policy == name).unwrap() as i64);
    member
}

/// Keys of each of four kinds.
const EACH: usize = 500;

#[test]
fn each_policy_evicts_its_kind_of_keys() {
    // About how many quarters of each kind are left after a quarter of all keys is evicted.
    for (policy, expected) in [
        ("allkeys-random", [3, 3, 3, 3]),
        ("allkeys-lru", [2, 4, 2, 4]),
        ("allkeys-lfu", [2, 4, 2, 4]),
        ("volatile-random", [4, 4, 2, 2]),
        ("volatile-lru", [4, 4, 0, 4]),
        ("volatile-lfu", [4, 4, 0, 4]),
        ("volatile-ttl", [4, 4, 4, 0]),
        ("noeviction", [4, 4, 4, 4]),
    ] {
        let kinds = [("idle", ""), ("read", ""), ("idle-late", "EX 9000"), ("read-early", "EX 5000")];
        let keys = |kind: &str| (0..EACH).map(|n| format!(" {kind}:{n}")).collect::<String>();
        let (mut member, mut evictor) = (with_policy(policy), Evictor::new(1));
        for n in 0..EACH {
            kinds.iter().for_each(|(kind, ttl)| member.expect(&format!("SET {kind}:{n} value {ttl}"), "+OK\r\n"));
        }
        member.now_ms += 10_000;
        let before = fingerprint(&member.keyspace.view());
        member.run(&format!("MGET{}{}", keys("read"), keys("read-early")));
        assert_eq!(fingerprint(&member.keyspace.view()), before);
        while member.keyspace.keys() > 3 * EACH as u64
            && let Some(unit) = evictor.choose(&member.keyspace, member.now_ms, 1000)
        {
            member.apply(unit);
        }
        let left = kinds.map(|(kind, _)| member.run(&format!("EXISTS{}", keys(kind))));
        let quarters = |reply: &String| (reply[1..reply.len() - 4].parse::<usize>().unwrap() * 4 + EACH / 2) / EACH;
        assert_eq!(left.each_ref().map(quarters), expected, "{policy}: {left:?}");
    }
}

#[test]
fn a_key_stays_if_it_or_the_policy_has_changed_since_it_was_chosen() {
    type Change = fn(&mut Member);
    let changes: [(Change, &str); 3] = [
        (|_| {}, ":0\r\n"),
        (|member| member.expect("APPEND k v", ":2\r\n"), ":1\r\n"),
        (|member| member.set("maxmemory-policy", 0), ":1\r\n"),
    ];
    for (change, exists) in changes {
        let mut member = with_policy("allkeys-lru");
        member.run("SET k v");
        let unit = Evictor::new(1).choose(&member.keyspace, member.now_ms, 1).unwrap();
        change(&mut member);
        member.apply(unit);
        member.expect("EXISTS k", exists);
    }
}

#[test]
fn counts_decay_as_the_setting_says() {
    for (decay_minutes, count) in [(0, ":5\r\n"), (1, ":1\r\n"), (2, ":3\r\n")] {
        let mut member = with_policy("allkeys-lfu");
        member.set("lfu-decay-time", decay_minutes);
        member.run("SET k v");
        member.now_ms += 4 * 60_000;
        member.expect("OBJECT FREQ k", count);
    }
}

#[test]
fn more_samples_choose_better_keys() {
    // Evicts a tenth of all keys, and counts those that are left of the oldest tenth.
    let old_keys_left = |samples: i64| {
        let mut member = with_policy("allkeys-lru");
        let mut evictor = Evictor::new(1);
        member.set("maxmemory-samples", samples);
        for n in 0..2000 {
            member.run(&format!("SET {n} value"));
            member.now_ms += 1000;
        }

        while member.keyspace.keys() > 1800 {
            let unit = evictor.choose(&member.keyspace, member.now_ms, 3000).unwrap();
            member.apply(unit);
        }
        (0..200).filter(|n| member.run(&format!("EXISTS {n}")).starts_with(":1")).count()
    };

    let [rough, exact] = [1, 30].map(old_keys_left);
    assert!(exact < rough, "{exact} and {rough} keys");
}
