//! What must not wait: queries for other queries, and writes or FT.INFO for an index that is being built.

use quorate_testkit::cli::run;
use quorate_testkit::figures::metric;
use quorate_testkit::replies::{ok, shown, text};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Conn, Member, Value, wait_until};

use super::helpers::{add_items, count, create_index};
use crate::common::one_member;

/// It counts the overlaps in the long note for hours, and has the index meanwhile.
const ENDLESS: &str = "FT.AGGREGATE items -@parity:{odd|even} TIMEOUT 600000 LOAD 1 @note APPLY contains(@note,substr(@note,0,2000000)) AS n";

fn add_long_notes(conn: &mut Conn, notes: usize) {
    for number in 0..notes {
        let key = format!("item:long{number}");
        assert_eq!(conn.call(&["HSET", &key, "note", &"a".repeat(4_000_000)]).unwrap(), Value::Int(1));
    }
}

fn send(conn: &mut Conn, line: &str) {
    conn.send(&Vec::from_iter(line.split(' '))).unwrap();
}

/// The memory of the outdated versions of indexes, and of removed documents.
fn kept_bytes(member: &Member) -> u64 {
    metric(member, "quorate_memory_account_bytes{account=\"indexing\"}") as u64
}

/// Writes items and finds each, until a query keeps an outdated version of a large index. Returns their number.
fn write_until_copied(member: &Member, conn: &mut Conn, others: usize) -> usize {
    let mut items = 0;
    wait_until("the index is copied", || {
        add_items(conn, items..items + 1);
        items += 1;
        assert_eq!(count(conn, "*"), others + items);
        (kept_bytes(member) > 1 << 20).then_some(items)
    })
}

/// Fails if the connection's query has ended.
#[track_caller]
fn assert_is_running(conn: &Conn) {
    conn.stream().set_nonblocking(true).unwrap();
    let mut reply = [0; 200];
    let peeked = conn.stream().peek(&mut reply);
    conn.stream().set_nonblocking(false).unwrap();

    assert!(peeked.is_err(), "{}", String::from_utf8_lossy(&reply));
}

#[test]
fn slow_queries_are_not_cancelled_for_writes_and_keep_no_query_waiting() {
    /// More than a tenant has cores for queries.
    const SLOW_QUERIES: usize = 6;

    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop --shards 4");
    for connect in [&(|| member.conn()) as &dyn Fn() -> Conn, &|| log_in(member, "shop")] {
        let mut conn = connect();
        create_index(&mut conn);
        add_long_notes(&mut conn, 2);
        assert_eq!(count(&mut conn, "*"), 2);

        let mut slow = Vec::from_iter((0..SLOW_QUERIES).map(|_| connect()));
        slow.iter_mut().for_each(|conn| send(conn, ENDLESS));
        let items = write_until_copied(member, &mut conn, 2);

        add_items(&mut conn, items..items + 1);
        assert_eq!(count(&mut conn, "*"), items + 3);
        slow.iter().for_each(assert_is_running);

        conn.cmd("CLIENT KILL TYPE normal").unwrap();
        wait_until("the copies are freed", || (kept_bytes(member) == 0).then_some(()));
    }
}

#[test]
fn a_slow_query_gives_way_to_writes_if_its_index_cannot_be_copied() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop");
    let mut conn = log_in(member, "shop");
    create_index(&mut conn);
    add_long_notes(&mut conn, 1);
    add_items(&mut conn, 0..1000);
    assert_eq!(count(&mut conn, "*"), 1001);
    run(member, "tenant set shop --index-memory 1mb");

    let mut slow = log_in(member, "shop");
    send(&mut slow, ENDLESS);
    let mut deleted = 0;
    wait_until("the query has ended", || {
        assert_eq!(conn.cmd(&format!("DEL item:{deleted}")).unwrap(), Value::Int(1));
        deleted += 1;
        assert_eq!(text(&conn.cmd("FT.SEARCH items * LIMIT 0 0 TIMEOUT 60000").unwrap()), (1001 - deleted).to_string());
        shown(&mut conn, "INFO commandstats").contains("cmdstat_ft.aggregate").then_some(())
    });
    let reply = slow.read().unwrap();
    assert!(reply.error().is_some_and(|error| error.contains("no memory for a copy")), "{reply:?}");
}

#[test]
fn a_slow_query_gives_way_to_writes_that_wait_for_the_memory_of_its_view() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    let mut conn = member.conn();
    create_index(&mut conn);
    add_long_notes(&mut conn, 1);
    assert_eq!(count(&mut conn, "*"), 1);

    // These keys have no index, so the query's index stays current.
    let replaced = Vec::from_iter((0..200).map(|number| format!("other:{number}")));
    let value = "v".repeat(10_000);
    let replace_all = |conn: &mut Conn| replaced.iter().for_each(|key| ok(conn, &format!("SET {key} {value}")));
    replace_all(&mut conn);

    let mut slow = member.conn();
    send(&mut slow, ENDLESS);
    wait_until("the query keeps replaced values", || {
        replace_all(&mut conn);
        (metric(member, "quorate_memory_account_bytes{account=\"views\"}") > 1e6).then_some(())
    });
    assert_is_running(&slow);

    ok(&mut conn, "CONFIG SET memory-limit 16mb");
    assert_eq!(conn.cmd("DEL other:0").unwrap(), Value::Int(1));
    let reply = slow.read().unwrap();
    assert!(reply.error().is_some_and(|error| error.contains("data that writes have replaced")), "{reply:?}");
}

#[test]
fn the_replay_after_a_restart_leaves_its_documents_to_a_rescan_with_progress() {
    const ITEMS: usize = 3000;

    let mut cluster = one_member("");
    let member = &mut cluster.members[0];
    let mut conn = member.conn();

    // Indexing each note in all these fields takes many seconds, even in an optimized build.
    let fields: String = (0..32).map(|field| format!(" note AS note{field} TEXT")).collect();
    ok(&mut conn, &format!("FT.CREATE items PREFIX 1 item: SCHEMA{fields}"));

    // The replay reaches the documents only after the indexer has completed the empty index. One entry has them all.
    let slow = "for n = 1, 100000 do redis.call('SET', 'other', n) end return 1";
    assert_eq!(conn.call(&["EVAL", slow, "0"]).unwrap(), Value::Int(1));
    let note: String = (0..1000).map(|word| format!("word{word} ")).collect();
    let fill = format!("for n = 1, {ITEMS} do redis.call('HSET', 'item:' .. n, 'note', ARGV[1]) end return 1");
    assert_eq!(conn.call(&["EVAL", &fill, "0", &note]).unwrap(), Value::Int(1));
    ok(&mut conn, "SET other done");

    member.kill();
    member.start();
    member.wait_ready();
    let mut conn = member.conn();

    wait_until("FT.INFO and a query report the progress", || {
        let info = conn.cmd("FT.INFO items").unwrap();
        assert_eq!(info.error(), None);

        // One long step would show all documents at once.
        let reply = conn.cmd("FT.SEARCH items * LIMIT 0 0 TIMEOUT 100").unwrap();
        let error = reply.error().expect("the index is incomplete");
        let reports_progress = error.starts_with("TRYAGAIN") && error.contains("% complete");
        (reports_progress && text(&info).contains(" indexing 1 ")).then_some(())
    });

    let thin_out = format!("for n = 11, {ITEMS} do redis.call('DEL', 'item:' .. n) end return 1");
    assert_eq!(conn.call(&["EVAL", &thin_out, "0"]).unwrap(), Value::Int(1));
    assert_eq!(text(&conn.cmd("FT.SEARCH items word7 LIMIT 0 0 TIMEOUT 60000").unwrap()), "10");
}
