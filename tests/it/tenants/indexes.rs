//! The limit of a tenant's search indexes, and how operators see them.

use std::ops::Range;

use quorate_testkit::cli::{refuses, run};
use quorate_testkit::figures::metric;
use quorate_testkit::flash::wait_for_level;
use quorate_testkit::replies::{eventually, fails, ok};
use quorate_testkit::resp::encode_into;
use quorate_testkit::tenants::{create, listed, log_in};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, TIMEOUT, Value, http, wait_until};

use crate::BINARY;
use crate::common::one_member;

const LIMIT: u64 = 2 << 20;
const CREATE: &str = "FT.CREATE books PREFIX 1 book: SCHEMA text TEXT year NUMERIC";
const COUNT: &str = "FT.SEARCH books * LIMIT 0 0";
/// The index of this many documents takes several times the limit.
const MANY: u64 = 3000;

/// Writes documents with 20 words that no other one has, and returns the first error.
fn try_write(conn: &mut Conn, numbers: Range<u64>) -> Result<(), String> {
    for first in numbers.clone().step_by(50) {
        let batch = first..numbers.end.min(first + 50);
        let mut bytes = Vec::new();
        for n in batch.clone() {
            let text: String = (0..20).map(|word| format!("w{n}x{word} ")).collect();
            encode_into(&["HSET", &format!("book:{n}"), "text", &text, "year", "2000"], &mut bytes);
        }
        conn.send_bytes(&bytes).unwrap();

        let replies = Vec::from_iter(batch.map(|_| conn.read().unwrap()));
        replies.iter().find_map(Value::error).map_or(Ok(()), |error| Err(error.to_owned()))?;
    }
    Ok(())
}

fn index_bytes(conn: &mut Conn) -> u64 {
    conn.info("memory", "mem_account_indexes").parse().unwrap()
}

fn indexed(conn: &mut Conn) -> Option<i64> {
    match conn.cmd(COUNT).unwrap() {
        Value::Array(reply) => reply[0].as_int(),
        _ => None,
    }
}

/// Creates the tenant `shop` with the limit, and connects to it.
fn shop(member: &Member, options: &str) -> Conn {
    wait_for_level(member);
    create(member, &format!("shop --index-memory {LIMIT} {options}"));
    log_in(member, "shop")
}

#[test]
fn the_limit_rejects_growing_writes_until_documents_are_deleted() {
    let cluster = one_member("--appendfsync no");
    let member = &cluster.members[0];
    let mut conn = shop(member, "--maxmemory 100mb");
    ok(&mut conn, CREATE);

    // Each query waits for the indexer, so the next writes meet a current figure.
    let mut write_and_query = |batch: u64| {
        let outcome = try_write(&mut conn, batch * 50..(batch + 1) * 50);
        wait_until("the index answers", || indexed(&mut conn));
        outcome.err()
    };
    let error = (0..MANY / 50).find_map(&mut write_and_query).expect("the limit was not reached");
    assert!(error.starts_with("OOM") && error.contains("'index-memory' (2 MB)"), "{error}");
    assert!(run(member, "status").contains("its indexes are over their limit"));
    ok(&mut member.conn(), "SET neighbour 1");

    (0..200).for_each(|n| assert_eq!(conn.cmd(&format!("DEL book:{n}")).unwrap().as_int(), Some(1)));
    eventually(&mut conn, "SET key value", "OK");

    run(member, "tenant set shop --index-memory 0");
    assert_eq!(listed(member, "shop")["index_memory"], 100 << 20);
    refuses(member, "tenant set shop --index-memory 1kb", "at least 1mb");
    refuses(member, "tenant set default --index-memory 1gb", "has no quota");

    ok(&mut conn, "FT.DROPINDEX books");
    wait_until("the account is empty", || (index_bytes(&mut member.conn()) == 0).then_some(()));
}

#[test]
fn a_cache_evicts_just_enough_for_its_indexes() {
    let cluster = one_member("--appendfsync no");
    let mut conn = shop(&cluster.members[0], "--maxmemory 100mb --maxmemory-policy allkeys-lru");
    ok(&mut conn, CREATE);

    try_write(&mut conn, 0..MANY).unwrap();

    let bytes = wait_until("eviction has caught up", || {
        let is_settled = indexed(&mut conn) == conn.cmd("DBSIZE").unwrap().as_int();
        Some(index_bytes(&mut conn)).filter(|bytes| is_settled && *bytes <= LIMIT)
    });
    let keys = conn.cmd("DBSIZE").unwrap().as_int().unwrap();
    assert!(bytes > LIMIT / 2 && (100..MANY as i64).contains(&keys), "{keys} keys take {bytes} bytes");
}

#[test]
fn a_rescan_pauses_far_beyond_the_limit_and_continues_once_that_is_raised() {
    let cluster = one_member("--appendfsync no");
    let member = &cluster.members[0];
    let mut conn = shop(member, "--maxmemory 100mb");
    try_write(&mut conn, 0..MANY).unwrap();

    ok(&mut conn, CREATE);
    wait_until("the rescan has paused", || {
        run(member, "status").contains("has paused building the index books").then_some(())
    });
    assert!(index_bytes(&mut conn) < 2 * LIMIT);
    fails(&mut conn, &format!("{COUNT} TIMEOUT 500"), "OOM Building the index has paused");

    run(member, "tenant set shop --index-memory 0");
    wait_until("the index is complete", || (indexed(&mut conn) == Some(MANY as i64)).then_some(()));
}

#[test]
fn operators_see_each_index_and_viewers_see_no_key() {
    let options = ClusterOptions::new(BINARY).members(2).admin_token("secret").args("--viewer-token look");
    let cluster = Cluster::start(options);
    let leader = &cluster.members[cluster.leader()];
    let follower = &cluster.members[cluster.follower()];
    let mut conn = leader.conn();
    // The feature level rises shortly after the start.
    eventually(&mut conn, &CREATE.replace("books", "b\x1bks"), "OK");
    try_write(&mut conn, 0..10).unwrap();
    conn.call(&["HSET", "book:\nhidden", "year", "soon"]).unwrap();

    let series = r#"{tenant="default",index="b\\u{1b}ks"}"#;
    for member in [leader, follower] {
        let line = format!("quorate_index_failed_documents{series} 1\n");
        wait_until("the member has indexed all", || member.ask("/metrics").ok()?.body.contains(&line).then_some(()));
    }
    assert_eq!(metric(follower, &format!("quorate_index_documents{series}")) as u64, 10);

    let status = wait_until("the index is complete", || {
        let status = run(follower, "status --token secret");
        let row = status.lines().find(|line| line.starts_with("  default "))?;
        row.split_whitespace().take(4).eq(["default", r"b\u{1b}ks", "ok", "10"]).then_some(status)
    });
    assert!(status.contains(r"leaves out book:\nhidden: "), "{status}");

    for path in ["/v1/overview", "/v1/tenants", "/v1/overview?tenant=default"] {
        let answer = http::request(leader.admin, "GET", path, None, &[("Authorization", "Bearer look")], TIMEOUT);
        let body = answer.unwrap().body;
        assert!(body.contains("failed_documents") && !body.contains("nhidden"), "{body}");
    }
}

#[test]
fn leadership_avoids_a_member_until_its_index_is_complete() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(3).args("--appendfsync no"));
    let leader = cluster.leader();
    let slow = cluster.follower();
    let other = 3 - leader - slow;
    wait_for_level(&cluster.members[leader]);
    let (mut conn, mut slow_conn) = (cluster.members[leader].conn(), cluster.members[slow].conn());
    try_write(&mut conn, 0..MANY).unwrap();

    ok(&mut slow_conn, "CONFIG SET maxmemory 1mb");
    ok(&mut conn, CREATE);
    let has_line = |at: usize, line: &str| cluster.members[at].ask("/metrics").ok()?.body.find(line);
    wait_until("the rescan has paused", || has_line(slow, "quorate_tenant_index_paused{tenant=\"default\"} 1\n"));
    wait_until("the other follower has the index", || {
        has_line(other, "quorate_index_progress_ratio{tenant=\"default\",index=\"books\"} 1\n")
    });
    ok(&mut slow_conn, "CONFIG SET leader-priority 5");
    assert_eq!(wait_until("the leader has the index", || indexed(&mut slow_conn)), MANY as i64);

    drop(conn);
    cluster.members[leader].stop();
    assert_eq!(cluster.leader(), other);

    ok(&mut slow_conn, "CONFIG SET maxmemory 0");
    wait_until("the preferred member leads", || (cluster.find_leader() == Some(slow)).then_some(()));
}
