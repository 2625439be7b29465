//! A member stays below its `memory-limit`. These tests check the resident peak, so they need no control group.

use quorate_testkit::cli::run;
use quorate_testkit::replies::{eventually, ok};
use quorate_testkit::resp::encode_into;
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Value, wait_until};

use super::{MB, TIGHT_CACHE, TIGHT_OVERFULL, assert_peak_below_limit, figure, try_write, write};
use crate::common::group;

#[test]
fn a_member_detects_its_limit_and_warns_if_maxmemory_does_not_fit() {
    let cluster = group(1, "--maxmemory 300mb");
    let mut conn = cluster.members[0].conn();
    assert!((1..=figure(&mut conn, "total_system_memory")).contains(&figure(&mut conn, "memory_limit")));
    ok(&mut conn, "CONFIG SET memory-limit 525mb");
    assert_eq!(figure(&mut conn, "memory_limit"), 525 * MB);
    assert!(!cluster.members[0].output().contains("does not fit"));

    let cluster = group(1, "--maxmemory 300mb --memory-limit 429mb");
    wait_until("the warning", || cluster.members[0].output().find("does not fit into memory-limit"));
}

#[test]
fn without_maxmemory_a_member_rejects_writes_before_its_limit() {
    let cluster = group(1, "--memory-limit 400mb --appendfsync no");
    let member = &cluster.members[0];
    create(member, "shop");
    let mut conn = member.conn();
    let mut shop = log_in(member, "shop");
    write(&mut conn, "key", 0..100);

    // All tenants share the limit.
    let refusal = (0..300).find_map(|n| try_write(&mut shop, &format!("key{n}")).err()).unwrap();
    assert!(refusal.contains("OOM") && refusal.contains("as its 'memory-limit' allows"), "{refusal}");
    assert!(member.status().unwrap()["warnings"].to_string().contains("memory-limit"));
    wait_until("the log has the warning", || member.output().find("because of its memory-limit"));
    assert_peak_below_limit(&mut conn);

    ok(&mut conn, "FLUSHALL");
    write(&mut shop, "after", 0..1);
}

/// Shards index at the same time, and each document takes fifty times its size in the indexes.
#[test]
fn documents_with_very_many_tags_do_not_grow_indexes_beyond_the_limit() {
    const WRITERS: usize = 8;
    const DOCUMENTS: usize = 25;
    const TAGS: usize = 20_000;

    let cluster = group(1, "--maxmemory 100mb --memory-limit 275mb --appendfsync no");
    let member = &cluster.members[0];
    create(member, "shop --shards 8");
    let mut shop = log_in(member, "shop");
    for index in 0..8 {
        ok(&mut shop, &format!("FT.CREATE index{index} SCHEMA tags TAG"));
    }

    let write_documents = |first: usize| {
        let mut bytes = Vec::new();
        for number in first..first + DOCUMENTS {
            let tags = Vec::from_iter((0..TAGS).map(|tag| format!("{:08x}", number * TAGS + tag)));
            encode_into(&["HSET", &format!("document{number}"), "tags", &tags.join(",")], &mut bytes);
        }

        let mut conn = log_in(member, "shop");
        conn.send_bytes(&bytes).unwrap();
        for _ in 0..DOCUMENTS {
            let reply = conn.read().unwrap();
            assert!(reply.error().is_none_or(|error| error.starts_with("OOM")), "{reply:?}");
        }
    };
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            scope.spawn(move || write_documents(writer * DOCUMENTS));
        }
    });

    wait_until("a rescan has paused", || run(member, "status").find("has paused building"));
    assert_peak_below_limit(&mut member.conn());

    ok(&mut shop, "FLUSHALL");
    eventually(&mut shop, "SET key value", "OK");
}

#[test]
fn a_reply_that_exceeds_the_headroom_gets_an_error() {
    let cluster = group(1, TIGHT_CACHE);
    let mut conn = cluster.members[0].conn();
    write(&mut conn, "key", 0..TIGHT_OVERFULL);
    let mut read = |megabytes: usize| conn.call(&[vec!["MGET"], vec!["key319:0"; 100 * megabytes]].concat()).unwrap();

    assert_eq!(read(20).items().len(), 2000);
    // This one may fit or not.
    read(150);
    assert!(read(250).error().is_some_and(|error| error.starts_with("OOM") && error.contains("memory-limit")));
    assert_peak_below_limit(&mut conn);
}

#[test]
fn generated_scripts_stay_within_the_headroom() {
    let cluster = group(1, "--maxmemory 50mb --memory-limit 213mb --maxmemory-policy allkeys-lru --appendfsync no");
    let mut conn = cluster.members[0].conn();
    write(&mut conn, "key", 0..55);

    for n in 0..4000 {
        let script = format!("redis.call('set', KEYS[1], {n}) return {n}");
        assert_eq!(conn.call(&["EVAL", &script, "1", "counter"]).unwrap(), Value::Int(n));
    }
    assert_peak_below_limit(&mut conn);
}

#[test]
fn what_a_command_takes_to_compute_its_result_stays_within_the_headroom() {
    const SETS: usize = 6;
    const MEMBERS: usize = 300_000;
    let cluster = group(1, "--maxmemory 100mb --memory-limit 275mb --appendfsync no");
    let mut conn = cluster.members[0].conn();

    for first in (0..SETS * MEMBERS).step_by(5000) {
        let mut words = vec!["SADD".to_owned(), format!("set{}", first / MEMBERS)];
        words.extend((first..first + 5000).map(|number| format!("user:{number}")));
        assert_eq!(conn.call(&words).unwrap(), Value::Int(5000));
    }
    ok(&mut conn, &format!("SET text {}", "x".repeat(10_000)));

    let all_sets = "6 set0 set1 set2 set3 set4 set5";
    for line in [format!("ZUNIONSTORE union {all_sets}"), "LCS text text LEN".to_owned()] {
        let reply = conn.cmd(&line).unwrap();
        assert!(reply.error().is_some_and(|error| error.starts_with("OOM")), "{line}: {reply:?}");
    }

    // This one may fit or not.
    conn.send(&Vec::from_iter(format!("ZUNION {all_sets}").split(' '))).unwrap();
    let reply = conn.read_raw().unwrap();
    assert!(reply.starts_with(b"-OOM") || reply.starts_with(format!("*{}\r\n", SETS * MEMBERS).as_bytes()));

    assert_eq!(conn.cmd("ZINTERCARD 2 set0 set1").unwrap(), Value::Int(0));
    assert_eq!(conn.cmd("ZUNION 2 set0 set0").unwrap().items().len(), MEMBERS);
    assert_peak_below_limit(&mut conn);
}
