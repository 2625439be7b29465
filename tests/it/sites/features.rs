//! Sites: the conflict rules as the manual shows them, and other features together with sites.

use std::time::Duration;

use quorate_testkit::cli::{run, said};
use quorate_testkit::replies::{changes, eventually, has, ok, text};
use quorate_testkit::sites::{Site, heal, pair, partition, settle};
use quorate_testkit::tenants::{create, log_in_with};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, wait_until};
use serde_json::Value as Json;

use crate::BINARY;
use crate::common::{one_member, quorate, start_site, two_sites, with_proxy};

#[track_caller]
fn run_all<'a>(conn: &mut Conn, lines: impl IntoIterator<Item = &'a str>) {
    for line in lines {
        let reply = conn.cmd(line).unwrap();
        assert!(reply.error().is_none() && reply != Value::Null, "{line}: {reply:?}");
    }
}

/// The pieces of code in a cell of a table.
fn code(cell: &str) -> Vec<&str> {
    cell.split('`').skip(1).step_by(2).collect()
}

#[test]
fn the_conflict_examples_of_the_manual_hold() {
    let section = include_str!("../../../docs/sites.md").split("\n## ").find(|part| part.starts_with("Conflict rules"));
    let rows = section.unwrap().lines().filter(|line| line.starts_with('|') && line.contains('→'));
    let rows: Vec<Vec<Vec<&str>>> = rows.map(|row| row.split('|').skip(2).map(code).collect()).collect();
    assert!(rows.len() >= 15, "{rows:?}");
    let sites = two_sites();
    let run_column = |site: &Site, at: usize| run_all(&mut site.conn(), rows.iter().flat_map(|row| row[at].clone()));
    run_column(&sites[0], 0);
    settle(&sites);
    partition(&sites);
    run_column(&sites[0], 1);
    // The second site's writes must have a later time.
    std::thread::sleep(Duration::from_millis(100));
    run_column(&sites[1], 2);
    heal(&sites);
    settle(&sites);
    for site in &sites {
        let mut conn = site.conn();
        rows.iter().for_each(|row| assert_eq!(text(&conn.cmd(row[3][0]).unwrap()), row[3][1], "{row:?}"));
        assert!(site.view()["conflicts"].as_u64() > Some(0));
    }
}

#[test]
fn scripts_and_transactions_travel_and_merges_act_like_local_writes() {
    let sites = two_sites();
    let [mut eu, mut us] = sites.each_ref().map(Site::conn);
    partition(&sites);
    for conn in [&mut eu, &mut us] {
        let script = "EVAL \"redis.call('incrby', 'total', 5) return redis.call('rpush', 'log', 'script')\" 0";
        run_all(conn, [script, "MULTI", "INCR total", "HINCRBY cart items 2", "EXEC"]);
    }
    heal(&sites);
    settle(&sites);
    for conn in [&mut eu, &mut us] {
        for (line, reply) in [("GET total", "12"), ("HGET cart items", "4"), ("LRANGE log 0 -1", "script script")] {
            assert_eq!(text(&conn.cmd(line).unwrap()), reply);
        }
    }

    let [mut blocked, mut subscriber] = [sites[1].conn(), sites[1].conn()];
    run_all(&mut us, ["CONFIG SET notify-keyspace-events KA", "WATCH total"]);
    run_all(&mut subscriber, ["SUBSCRIBE __keyspace@0__:total"]);
    blocked.send(&["BLPOP", "jobs", "0"]).unwrap();
    wait_until("the client is blocked", || (us.info("clients", "blocked_clients") == "1").then_some(()));
    run_all(&mut eu, ["SET total 0", "RPUSH jobs first second"]);
    assert_eq!(text(&blocked.read().unwrap()), "jobs first");
    assert_eq!(text(&subscriber.read().unwrap()), "message __keyspace@0__:total set");
    run_all(&mut us, ["MULTI", "INCR total"]);
    assert_eq!(us.cmd("EXEC").unwrap(), Value::Null, "the merge has changed a watched key");
    eventually(&mut eu, "LRANGE jobs 0 -1", "second");

    ok(&mut eu, "FLUSHDB");
    eventually(&mut us, "DBSIZE", "0");
}

#[test]
fn an_expired_key_stays_in_memory_until_no_site_can_extend_its_ttl() {
    let sites = two_sites();
    let [mut eu, mut us] = sites.each_ref().map(Site::conn);
    ok(&mut eu, "MSET extended 1 expired 1");
    settle(&sites);
    partition(&sites);
    run_all(&mut eu, ["PEXPIRE extended 20", "PEXPIRE expired 20"]);
    run_all(&mut us, ["EXPIRE extended 5000"]);
    eventually(&mut eu, "MGET extended expired", "nil nil");
    heal(&sites);
    for conn in [&mut eu, &mut us] {
        eventually(conn, "MGET extended expired", "1 nil");
        eventually(conn, "DBSIZE", "1");
    }
}

#[test]
fn a_write_survives_a_deadline_that_its_site_did_not_know() {
    let sites = two_sites();
    let [mut eu, mut us] = sites.each_ref().map(Site::conn);
    run_all(&mut eu, ["SADD cart old", "RPUSH log old", "SET visits 5", "JSON.SET doc $ [1]", "HSET user logins 5"]);
    run_all(&mut eu, ["SET untouched 1"]);
    settle(&sites);

    partition(&sites);
    run_all(&mut eu, ["PEXPIRE cart 200", "PEXPIRE log 200", "PEXPIRE visits 200", "PEXPIRE doc 200"]);
    run_all(&mut eu, ["HPEXPIRE user 200 FIELDS 1 logins", "PEXPIRE untouched 200", "SET clock 1 EX 1000"]);

    // Each site has its own clock, and both must pass the last deadline.
    let start_ms = text(&eu.cmd("PEXPIRETIME clock").unwrap()).parse::<u64>().unwrap() - 1_000_000;
    for conn in [&mut eu, &mut us] {
        ok(conn, &format!("SET clock 1 PXAT {}", start_ms + 500));
        eventually(conn, "EXISTS clock", "0");
    }
    run_all(
        &mut us,
        ["SADD cart new", "RPUSH log new", "INCR visits", "JSON.ARRAPPEND doc $ 2", "HINCRBY user logins 1"],
    );

    heal(&sites);
    settle(&sites);
    for conn in [&mut eu, &mut us] {
        eventually(conn, "SMEMBERS cart", "new");
        eventually(conn, "TTL cart", "-1");
        eventually(conn, "LRANGE log 0 -1", "new");
        eventually(conn, "GET visits", "1");
        eventually(conn, "JSON.GET doc", "[2]");
        eventually(conn, "HGET user logins", "1");
        eventually(conn, "DBSIZE", "5");
    }
}

#[test]
fn a_named_tenant_is_a_site_through_a_member_without_a_replica_and_its_evictions_travel() {
    let ((cluster, proxy, _), other) = (with_proxy("--maxmemory 1mb --maxmemory-policy allkeys-lru"), one_member(""));
    create(&other.members[0], "shop");
    let sites = pair(Site::of("eu", cluster, "shop", proxy), Site::of("us", other, "shop", 0));
    let [mut eu, mut us] = sites.each_ref().map(Site::conn);
    run_all(&mut eu, ["INCRBY n 2"]);
    run_all(&mut us, ["INCRBY n 3"]);
    for (site, conn) in sites.iter().zip([&mut eu, &mut us]) {
        eventually(conn, "GET n", "5");
        assert_eq!(site.member().conn().cmd("DBSIZE").unwrap(), Value::Int(0), "`default` is no site");
    }

    // Only eu has a quota, so each key that us loses was evicted there.
    let value = "x".repeat(20_000);
    for n in 0..100 {
        ok(&mut eu, &format!("SET k{n} {value}"));
        if n == 20 {
            eventually(&mut us, "DBSIZE", "22");
        }
    }
    let keys = |conn: &mut Conn| {
        let mut keys = Vec::from_iter(conn.cmd("KEYS *").unwrap().items().iter().map(text));
        keys.sort();
        keys
    };
    let left = wait_until("both have the same keys", || Some(keys(&mut eu)).filter(|left| *left == keys(&mut us)));
    assert!((10..80).contains(&left.len()), "{left:?}");
}

#[test]
fn a_pause_of_writes_delays_merges() {
    let sites = two_sites();
    let [mut eu, mut us] = sites.each_ref().map(Site::conn);
    ok(&mut us, "CLIENT PAUSE 600000 WRITE");
    ok(&mut eu, "SET k v");
    wait_until("a page waits", || (us.info("clients", "blocked_clients") != "0").then_some(()));
    assert_eq!(us.cmd("GET k").unwrap(), Value::Null);
    ok(&mut us, "CLIENT UNPAUSE");
    eventually(&mut us, "GET k", "v");
}

#[test]
fn pages_shrink_until_the_peer_accepts_them() {
    let sites = pair(start_site("eu", ""), start_site("us", "--client-query-buffer-limit 1mb"));
    let [mut eu, mut us] = sites.each_ref().map(Site::conn);
    ok(&mut eu, &format!("MSET{}", String::from_iter((0..150).map(|n| format!(" k{n} {}", "x".repeat(10_000))))));
    eventually(&mut us, "DBSIZE", "150");
}

#[test]
fn a_key_of_many_pages_appears_at_once_at_a_site_with_flash() {
    let sites = pair(start_site("eu", ""), start_site("us", "--client-query-buffer-limit 1mb"));
    run(sites[1].member(), "tenant set default --ram 16mb");
    let [mut eu, mut us] = sites.each_ref().map(Site::conn);

    let fields = String::from_iter((0..900).map(|n| format!(" f{n} {}", "x".repeat(10_000))));
    assert_eq!(eu.cmd(&format!("HSET large{fields}")).unwrap().as_int(), Some(900));
    let shown = wait_until("the key appears", || us.cmd("HLEN large").unwrap().as_int().filter(|fields| *fields > 0));
    assert_eq!(shown, 900);
}

#[test]
fn the_change_log_has_merged_changes() {
    let sites = pair(start_site("eu", ""), start_site("us", "--change-log yes"));
    let [mut eu, mut us] = sites.each_ref().map(Site::conn);
    let [id, index] = ["change_log_id", "change_log_index"].map(|field| us.info("replication", field));
    run_all(&mut eu, ["SADD tags a"]);
    eventually(&mut us, "SMEMBERS tags", "a");
    run_all(&mut us, ["SADD tags b"]);
    eventually(&mut eu, "SCARD tags", "2");
    run_all(&mut eu, ["SREM tags a"]);
    eventually(&mut us, "SMEMBERS tags", "b");
    let lines = changes(&mut us, &id, index.parse().unwrap()).0.into_iter().map(|line| line.to_lowercase());
    let lines = Vec::from_iter(lines.filter(|line| line.contains("tags")));
    assert_eq!(lines, ["sadd tags a", "sadd tags b", "srem tags a"]);
}

#[test]
fn a_restored_tenant_is_no_site_and_joins_only_empty() {
    let [eu, us] = ["eu", "us"].map(|name| start_site(name, ""));
    let token = eu.create();
    us.join(&eu, &token);
    ok(&mut us.conn(), "SET key old");
    eventually(&mut eu.conn(), "GET key", "old");
    let file = eu.cluster.root().join("eu.backup").display().to_string();
    run(eu.member(), &format!("backup {file}"));
    ok(&mut us.conn(), "SET key new");

    let printed = run(eu.member(), &format!("tenant restore copy {file}"));
    let password = printed.split_once("only this once:").and_then(|(_, rest)| rest.split_whitespace().next());
    has(&mut log_in_with(eu.member(), "copy", password.unwrap()), "key", "old");
    assert_eq!(eu.member().ask("/v1/tenants/copy/site").unwrap().body.trim(), "null");

    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY));
    let output = quorate(&["restore", &file, "--dir", cluster.members[0].dir.to_str().unwrap()]);
    assert!(output.status.success(), "{}", said(&output));
    cluster.grow("");
    let restored = Site::of("restored", cluster, "default", 0);
    assert_eq!(restored.view(), Json::Null);
    has(&mut restored.conn(), "key", "old");
    restored.refuses(&restored.join_line(&us, &token), "not empty");
    ok(&mut restored.conn(), "FLUSHALL");
    restored.join(&us, &token);
    for site in [&eu, &us, &restored] {
        eventually(&mut site.conn(), "GET key", "new");
    }
}
