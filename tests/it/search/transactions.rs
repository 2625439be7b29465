//! Queries in transactions.

use quorate_testkit::replies::{ok, shown, text};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Conn, Value, wait_until};

use super::helpers::{add_items, count, create_index};
use crate::common::{one_member, with_proxy};

/// Queues the commands, and returns the reply to EXEC.
#[track_caller]
fn exec(conn: &mut Conn, lines: &[&str]) -> Value {
    ok(conn, "MULTI");
    for line in lines {
        assert_eq!(shown(conn, line), "+QUEUED\r\n", "{line}");
    }
    conn.cmd("EXEC").unwrap()
}

/// `conn` reads, and `writer` writes.
fn check_reading_transactions(conn: &mut Conn, writer: &mut Conn) {
    create_index(writer);
    add_items(writer, 0..20);

    let lines = [
        "HGET item:1 n",
        "FT.SEARCH items @parity:{odd} LIMIT 0 0",
        "PING",
        "FT.AGGREGATE items * GROUPBY 0 REDUCE MAX 1 @n AS last",
        "EXISTS item:2 item:3 item:4 item:5",
        "FT.TAGVALS items parity",
        "FT._LIST",
    ];
    let replies = Vec::from_iter(exec(conn, &lines).items().iter().map(text));
    assert_eq!(replies, ["1", "10", "PONG", "1 last 19", "4", "even odd", "items"]);

    let replies = exec(conn, &["FT.SEARCH missing *", "FT.INFO items"]).items();
    assert!(replies[0].error().is_some() && text(&replies[1]).contains("num_docs 20"), "{replies:?}");

    ok(conn, "WATCH item:1 item:2 item:3");
    add_items(writer, 20..21);
    assert_eq!(text(&exec(conn, &["FT.SEARCH items * LIMIT 0 0"])), "21");

    ok(conn, "WATCH item:1 item:2 item:3");
    writer.cmd("DEL item:2").unwrap();
    assert_eq!(exec(conn, &["FT.SEARCH items * LIMIT 0 0"]), Value::Null);
    assert_eq!(count(conn, "*"), 20);
}

#[test]
fn a_transaction_that_only_reads_has_queries_on_one_shard_and_on_several() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    check_reading_transactions(&mut member.conn(), &mut member.conn());

    create(member, "shop --shards 4");
    check_reading_transactions(&mut log_in(member, "shop"), &mut log_in(member, "shop"));
}

#[test]
fn a_member_without_a_replica_runs_the_queries_of_a_transaction() {
    let (cluster, proxy, host) = with_proxy("");
    let [mut conn, mut writer] = [proxy, host].map(|at| log_in(&cluster.members[at], "shop"));
    check_reading_transactions(&mut conn, &mut writer);
}

#[test]
fn a_query_follows_the_select_of_its_transaction_and_a_cursor_its_outcome() {
    let cluster = one_member("");
    let mut conn = cluster.members[0].conn();
    create_index(&mut conn);
    add_items(&mut conn, 0..3);

    let query = "FT.SEARCH items * LIMIT 0 0";
    let replies = exec(&mut conn, &["SELECT 1", query, "SELECT 0", query]).items();
    assert!(replies[1].error().is_some_and(|error| error.contains("Only database 0")), "{replies:?}");
    assert_eq!(text(&replies[3]), "3");

    let opened = exec(&mut conn, &["FT.AGGREGATE items * LOAD 1 @n SORTBY 2 @n ASC WITHCURSOR COUNT 1"]).items();
    let read = format!("FT.CURSOR READ items {}", opened[0].items()[1].as_int().unwrap());
    ok(&mut conn, "WATCH other");
    ok(&mut conn, "SET other 1");
    assert_eq!(exec(&mut conn, &[&read]), Value::Null);

    let page = exec(&mut conn, &[&read]).items()[0].items();
    assert_eq!(text(&page[0].items()[1]), "n 1");
}

#[test]
fn watch_covers_the_time_in_which_the_queries_run() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    let mut conn = member.conn();
    let mut other = member.conn();
    create_index(&mut conn);
    conn.call(&["HSET", "item:long", "note", &"a".repeat(4_000_000)]).unwrap();

    // The first query shows that EXEC has begun. The second one runs until it times out.
    ok(&mut conn, "WATCH flag");
    ok(&mut conn, "MULTI");
    conn.cmd("FT.INFO items").unwrap();
    conn.cmd("FT.AGGREGATE items * TIMEOUT 3000 LOAD 1 @note APPLY contains(@note,substr(@note,0,2000000)) AS n")
        .unwrap();
    conn.send(&["EXEC"]).unwrap();

    let has_begun = |conn: &mut Conn| shown(conn, "INFO commandstats").contains("cmdstat_ft.info:calls=1");
    wait_until("EXEC has begun", || has_begun(&mut other).then_some(()));
    ok(&mut other, "SET flag 1");
    let was_running = !shown(&mut other, "INFO commandstats").contains("cmdstat_ft.aggregate:calls=1");

    let reply = conn.read().unwrap();
    assert!(reply == Value::Null || !was_running, "{reply:?}");
}

#[test]
fn a_transaction_with_a_query_and_a_write_changes_nothing() {
    let cluster = one_member("");
    let mut conn = cluster.members[0].conn();
    create_index(&mut conn);

    for write in ["SET key 1", "EVAL \"return redis.call('SET', 'key', 1)\" 0", "FT.DROPINDEX items", "PUBLISH news 1"]
    {
        for query in ["FT.SEARCH items *", "FT.INFO items", "FT.CURSOR READ items 1"] {
            for lines in [[write, query], [query, write]] {
                let reply = exec(&mut conn, &lines);
                let is_clear = |error: &str| error.starts_with("EXECABORT") && error.contains("transaction=False");
                assert!(reply.error().is_some_and(is_clear), "{lines:?}: {reply:?}");
            }
        }
    }
    assert_eq!(conn.cmd("EXISTS key").unwrap(), Value::Int(0));
    assert_eq!(count(&mut conn, "*"), 0);
}
