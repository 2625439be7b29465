//! Large keys at sites: the memory of their cells, their removal, and transfers that are interrupted.

use quorate_keyspace::base::hasher::Rng;
use quorate_keyspace::sites::{Bookmarks, PAGE_BYTES, Reply};
use quorate_keyspace::{LEVEL, encode_level_unit};

use crate::common::Member;
use crate::sites::{contents, create, merge, numbered, probe, run_all, send, settle, sites, sites_at};

/// Commands that fill a tenant with the smallest elements of each type. `#` is a number, and `%` its hundreds.
const TYPES: &[&str] = &[
    "INCR counter:#",
    "SET key:# value",
    "HSET user:# name ann age 42",
    "HSET h:% f# 1",
    "HINCRBY h:% f# 1",
    "SADD ints:% #",
    "SADD set #",
    "ZADD z:% # #",
    "RPUSH list #",
    "LPUSH list:% #",
    "XADD stream * f #",
];

fn fill(member: &mut Member, line: &str) {
    for number in 0..3000 {
        member.now_ms += number % 2;
        run_all(member, &line.replace('#', &number.to_string()).replace('%', &(number / 100).to_string()));
    }
}

#[test]
fn no_type_takes_more_than_four_times_its_memory() {
    for line in TYPES {
        let ([mut eu, mut us], mut plain) = (sites(), Member::newest());
        [&mut eu, &mut plain].into_iter().for_each(|member| fill(member, line));
        send(&eu, &mut us, PAGE_BYTES);

        let (growth, converted) = (plain.keyspace.growth_as_site(), create(plain.restored()));
        for site in [&eu, &us, &converted] {
            let heap = site.keyspace.heap_bytes() as f64 / plain.keyspace.heap_bytes() as f64;
            let stored = site.keyspace.stored_bytes() as f64 / plain.keyspace.stored_bytes() as f64;
            println!("{line}: {heap:.2} times in memory, {stored:.2} times for a quota");
            assert!(heap.max(stored) <= 4.0, "{line}");
        }

        let (estimate, real) = (growth.stored_bytes + growth.added_stored_bytes, converted.keyspace.stored_bytes());
        assert!((real * 4 / 5..real * 2).contains(&estimate), "{line}: an estimate of {estimate} for {real}");
    }
}

#[test]
fn the_removal_of_a_large_key_changes_no_cell_and_follows_the_conflict_rules() {
    for old_level in [5, LEVEL] {
        let mut both = sites_at(old_level);
        run_all(&mut both[0], &format!("SADD s{0}; HSET h n 5{0}; RPUSH l{0}; EXPIRE h 100", numbered("m", 6000)));
        settle(&mut both);
        let [eu, us] = &mut both;
        eu.apply(encode_level_unit(LEVEL));

        let mut checkpoint = crate::chunking::Checkpoint::default();
        checkpoint.take(&eu.keyspace.view());
        let before = crate::common::fingerprint(&eu.keyspace);
        run_all(eu, "UNLINK s");
        let changed = crate::common::fingerprint(&eu.keyspace).into_iter().filter(|chunk| !before.contains(chunk));
        assert!(changed.count() <= 4 && eu.keyspace.site_counts().tombstones > 6000);

        run_all(eu, "RENAME l other; DEL h; SADD s m1 new; RPUSH l again");
        run_all(us, "SADD s m2; HINCRBY h n 1; RPUSH l late");
        checkpoint.take(&eu.keyspace.view());
        eu.keyspace = quorate_keyspace::Keyspace::from_view(&checkpoint.load().unwrap());
        send(us, eu, PAGE_BYTES);
        eu.expect("SCARD s", ":3\r\n");
        settle(&mut both);
        for (line, reply) in
            [("SCARD s", ":3"), ("HGET h n", "$1\r\n1"), ("TTL h", ":100"), ("LLEN l", ":2"), ("LLEN other", ":6000")]
        {
            both[1].expect(line, &format!("{reply}\r\n"));
        }
    }
}

#[test]
fn interrupted_transfers_continue_while_the_keys_change() {
    for seed in 0..6 {
        let (mut both, mut rng, mut bookmarks) = (sites(), Rng::new(seed), Bookmarks::default());
        let [eu, us] = &mut both;
        run_all(
            eu,
            &format!(
                "HSET {{k}}h{}; SADD {{k}}s{}; MSET{}",
                numbered("f", 1200),
                numbered("m", 300),
                numbered("{k}", 200)
            ),
        );
        run_all(eu, "SET elsewhere 1");

        // Each connection delivers three pages of about a hundred.
        for attempt in 0.. {
            assert!(attempt < 100, "seed {seed}: the transfer makes no progress");
            let pages = Vec::from_iter(eu.keyspace.round(2, &probe(eu, us), 300).unwrap().after(&bookmarks));
            for page in pages.iter().take(3) {
                assert_eq!(merge(us, &page.bytes), Reply::Done);
                bookmarks.accept(page.receipt.clone());
            }
            if pages.len() <= 3 {
                break;
            }
            bookmarks.postpone(&pages[3].receipt);
            assert!(attempt == 0 || us.keyspace.contents(0, b"elsewhere").is_some(), "other buckets go first");

            let changes =
                ["HSET {k}h f# x", "HDEL {k}h f#", "HEXPIRE {k}h 9 FIELDS 1 f#", "SREM {k}s m#", "SET {k}# y"];
            let line = if attempt == 40 + seed { "DEL {k}s" } else { changes[rng.below(5) as usize] };
            run_all(eu, &line.replace('#', &(rng.below(100) * 2).to_string()));
        }
        assert!(contents(eu) == contents(us), "seed {seed}");
        settle(&mut both);
    }
}
