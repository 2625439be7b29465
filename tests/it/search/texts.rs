//! Highlights and explanations on several shards, and the memory of the positions of words.

use quorate_testkit::cli::run;
use quorate_testkit::replies::{ok, text};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Conn, Value, wait_until};

use super::helpers::{count, create_index, patiently};
use crate::common::one_member;

#[test]
fn highlights_and_explanations_are_the_same_on_several_shards() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop --shards 4");

    for mut conn in [member.conn(), log_in(member, "shop")] {
        ok(&mut conn, "FT.CREATE notes SCHEMA t TEXT n NUMERIC");
        for number in 0..12 {
            patiently(&mut conn, &format!("HSET {number} n {number} t 'note {number} about green teas and more'"));
        }

        let query = "FT.SEARCH notes tea SORTBY n LIMIT 9 2 RETURN 1 t HIGHLIGHT";
        let whole = "12 9 t note 9 about green <b>teas</b> and more 10 t note 10 about green <b>teas</b> and more";
        assert_eq!(text(&patiently(&mut conn, query)), whole);
        let summary = patiently(&mut conn, &format!("{query} SUMMARIZE LEN 0 SEPARATOR |"));
        assert_eq!(text(&summary), "12 9 t <b>teas</b>| 10 t <b>teas</b>|");

        assert_eq!(text(&patiently(&mut conn, "FT.EXPLAIN notes -te*")), "NOT{\n  PREFIX{te*}\n}\n");
        let lines = patiently(&mut conn, "FT.EXPLAINCLI notes -te*");
        assert_eq!(Vec::from_iter(lines.items().iter().map(text)), ["NOT{", "  PREFIX{te*}", "}", ""]);
    }
}

fn account(conn: &mut Conn, name: &str) -> u64 {
    conn.info("memory", &format!("mem_account_{name}")).parse().unwrap()
}

/// The bytes of the positions of [`add_long_notes`], at least.
const ALL_POSITIONS: u64 = 400_000;
const ITEMS: usize = 40;

/// The index takes a few bytes for each of these texts, and their positions one for each word.
fn add_long_notes(conn: &mut Conn) {
    create_index(conn);
    let note = "red fox ".repeat(ALL_POSITIONS as usize / ITEMS / 2);
    for number in 0..ITEMS {
        assert_eq!(conn.call(&["HSET", &format!("item:{number}"), "note", &note]).unwrap(), Value::Int(1));
    }
    assert_eq!(count(conn, "\"fox red\""), ITEMS);
    assert!(account(conn, "indexing") >= ALL_POSITIONS);
}

#[test]
fn an_idle_index_frees_its_positions_near_the_limit_of_the_process() {
    let cluster = one_member("");
    let mut conn = cluster.members[0].conn();
    add_long_notes(&mut conn);

    ok(&mut conn, "CONFIG SET memory-limit 16mb");
    wait_until("freed positions", || (account(&mut conn, "indexing") < ALL_POSITIONS / 10).then_some(()));
    ok(&mut conn, "CONFIG SET memory-limit 4gb");
    assert_eq!(count(&mut conn, "\"fox red\""), ITEMS);
}

#[test]
fn positions_yield_to_the_limit_of_indexes_and_come_back() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "cache --maxmemory 100mb --maxmemory-policy allkeys-lru");
    let mut conn = log_in(member, "cache");
    add_long_notes(&mut conn);

    // Each call causes a step, and returns the memory of the positions after it.
    let mut version = 0;
    let mut step = |conn: &mut Conn| {
        version += 1;
        patiently(conn, &format!("HSET item:other n {version}"));
        assert_eq!(count(conn, "\"fox red\""), ITEMS);
        account(conn, "indexing")
    };

    run(member, "tenant set cache --index-memory 1mb");
    assert!((0..100).any(|_| step(&mut conn) < ALL_POSITIONS / 10));
    assert_eq!(conn.info("stats", "evicted_keys"), "0");

    run(member, "tenant set cache --index-memory 100mb");
    assert!((0..200).any(|_| step(&mut conn) >= ALL_POSITIONS));
}
