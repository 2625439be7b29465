//! The task that keeps indexes current: beside costly queries, and after a restart.

use quorate_testkit::cli::run;
use quorate_testkit::figures::metric;
use quorate_testkit::replies::ok;
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Conn, Member, Value, wait_until};

use super::helpers::{add_items, count, create_index};
use crate::common::one_member;

fn figure(member: &Member, name: &str) -> u64 {
    metric(member, &format!("quorate_index_{name}{{tenant=\"default\",index=\"items\"}}")) as u64
}

#[test]
fn the_indexer_continues_while_queries_occupy_all_their_threads() {
    /// A tenant has at most this many threads for queries.
    const THREADS: usize = 32;

    let cluster = one_member("");
    let member = &cluster.members[0];
    let mut conn = member.conn();
    create_index(&mut conn);
    assert_eq!(conn.call(&["HSET", "item:long", "note", &"a".repeat(4_000_000)]).unwrap(), Value::Int(1));
    assert_eq!(count(&mut conn, "*"), 1);

    // After GROUPBY, a query does not hold the index any more.
    let endless = "FT.AGGREGATE items * TIMEOUT 600000 GROUPBY 1 @note APPLY contains(@note,substr(@note,0,2000000))";
    let mut clients = Vec::from_iter((0..THREADS).map(|_| member.conn()));
    clients.iter_mut().for_each(|client| client.send(&Vec::from_iter(endless.split(' '))).unwrap());
    wait_until("a query finds no thread", || {
        conn.cmd("FT.SEARCH items * NOCONTENT TIMEOUT 1000").unwrap().error().map(drop)
    });

    // This query has got the index, and waits for a thread.
    let mut waiting = member.conn();
    waiting.send(&["FT.SEARCH", "items", "*", "NOCONTENT", "TIMEOUT", "600000"]).unwrap();
    for number in 0..2 {
        add_items(&mut conn, number..number + 1);
        wait_until("the item is indexed", || (figure(member, "documents") == 2 + number as u64).then_some(()));
    }
}

fn add_vectors(conn: &mut Conn, numbers: std::ops::Range<u64>) {
    for number in numbers.clone() {
        let vector = format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        conn.send(&["HSET", &format!("item:{number}"), "vector", &vector]).unwrap();
    }
    numbers.for_each(|_| assert_eq!(conn.read().unwrap(), Value::Int(1)));
}

#[test]
fn a_restart_uses_the_saved_graph_although_the_checkpoint_lacks_most_vectors() {
    /// The graph is saved once, when it has a thousand nodes.
    const VECTORS: u64 = 1900;

    let mut cluster = one_member("");
    let member = &mut cluster.members[0];
    let mut conn = member.conn();
    ok(
        &mut conn,
        "FT.CREATE items SCHEMA vector VECTOR HNSW 8 TYPE UINT8 DIM 16 DISTANCE_METRIC L2 EF_CONSTRUCTION 20",
    );
    add_vectors(&mut conn, 0..300);
    run(member, "snapshot");

    // The replay takes a while until it reaches the other vectors.
    let slow = "for n = 1, 100000 do redis.call('SET', 'other', n) end return 1";
    (0..3).for_each(|_| assert_eq!(conn.call(&["EVAL", slow, "0"]).unwrap(), Value::Int(1)));
    add_vectors(&mut conn, 300..VECTORS);

    let wait_linked = |member: &Member| {
        assert_eq!(count(&mut member.conn(), "*") as u64, VECTORS);
        wait_until("all vectors are linked", || (figure(member, "unlinked_vectors") == 0).then_some(()));
    };
    let file = member.dir.join("graphs");
    let saved_at = || file.metadata().and_then(|metadata| metadata.modified()).ok();
    wait_linked(member);
    wait_until("the graph is saved", saved_at);
    member.kill();

    // A member that links a thousand vectors saves its graph again.
    let before = saved_at();
    member.start();
    member.wait_ready();
    wait_linked(member);
    assert_eq!(saved_at(), before);
}

#[test]
fn a_query_gives_way_to_an_eviction_that_takes_no_more_keys_than_it_needs() {
    const ITEMS: usize = 500;

    let cluster = one_member("--appendfsync no");
    let member = &cluster.members[0];
    create(member, "cache --maxmemory 100mb --index-memory 4mb --maxmemory-policy allkeys-lru");
    let mut conn = log_in(member, "cache");
    create_index(&mut conn);
    let write = |conn: &mut Conn, number: usize| {
        let note: String = (0..100).map(|word| format!("w{number}x{word} ")).collect();
        assert_eq!(conn.call(&["HSET", &format!("item:{number}"), "note", &note]).unwrap(), Value::Int(1));
    };
    (0..ITEMS).for_each(|number| write(&mut conn, number));

    // The query must not meet the last eviction for this limit. Within an eighth above it, the indexer has room for a
    // copy of the index, so the query would hold up no eviction, and would never be cancelled.
    let documents = wait_until("eviction has caught up", || {
        let documents = count(&mut conn, "*");
        let index_bytes: u64 = conn.info("memory", "mem_account_indexes").parse().unwrap();
        (index_bytes <= 4 << 20).then_some(documents)
    });

    // For each document, the query counts the overlaps in a long text.
    let text = format!("format('{}',{})", "%s".repeat(50), vec![format!("'{}'", "a".repeat(1000)); 50].join(","));
    let overlaps = format!("contains({text},substr({text},0,25000))");
    let mut asking = log_in(member, "cache");
    asking.send(&["FT.AGGREGATE", "items", "*", "TIMEOUT", "600000", "APPLY", &overlaps, "AS", "n"]).unwrap();

    run(member, "tenant set cache --index-memory 3mb");
    let reply = asking.read().unwrap();
    assert!(reply.error().is_some_and(|error| error.contains("writes wait for an eviction")), "{reply:?}");

    write(&mut conn, ITEMS);
    assert!((documents / 2..documents).contains(&count(&mut conn, "*")));
}
