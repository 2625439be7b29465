//! Event streams with real members: across shards and failovers, in tenants, in a full cache, and after a restore.

use std::collections::BTreeMap;

use quorate_testkit::cli::run;
use quorate_testkit::replies::{eventually, fails, ok};
use quorate_testkit::tenants::{create, log_in, log_in_with, reshard};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, http, wait_until};

use crate::BINARY;
use crate::common::{one_member, three_members};

type Fields = BTreeMap<String, String>;

fn create_rule(conn: &mut Conn, options: &str) {
    wait_until("the level has risen", || {
        conn.cmd(&format!("EVENTSTREAM CREATE {options}")).ok().filter(|reply| *reply == Value::ok())
    });
}

/// The id and the fields of an entry.
fn parse_entry(entry: &Value) -> (String, Fields) {
    let [id, fields] = &entry.items()[..] else { panic!("{entry:?}") };
    let words = Vec::from_iter(fields.items().iter().map(|word| word.as_text().unwrap()));
    (id.as_text().unwrap(), words.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect())
}

/// Waits until a stream has this many entries, and returns them in the form `set key value`.
fn entries(conn: &mut Conn, stream: &str, count: usize) -> Vec<String> {
    eventually(conn, &format!("XLEN {stream}"), &count.to_string());
    let show = |entry: &Value| {
        let (_, fields) = parse_entry(entry);
        Vec::from_iter(["event", "key", "value"].iter().filter_map(|name| fields.get(*name).cloned())).join(" ")
    };
    conn.cmd(&format!("XRANGE {stream} - +")).unwrap().items().iter().map(show).collect()
}

fn pipeline(conn: &mut Conn, lines: impl Iterator<Item = String>) {
    for chunk in Vec::from_iter(lines).chunks(1000) {
        chunk.iter().for_each(|line| conn.send(&Vec::from_iter(line.split(' '))).unwrap());
        chunk.iter().for_each(|line| assert_eq!(conn.read().unwrap().error(), None, "{line}"));
    }
}

/// Reads and acknowledges some entries, the pending ones first. `None` if a request has failed.
fn consume(conn: &mut Conn, received: &mut BTreeMap<String, Fields>) -> Option<()> {
    for start in ["0", ">"] {
        let reply = conn.cmd(&format!("XREADGROUP GROUP g c COUNT 2000 BLOCK 100 STREAMS events {start}")).ok()?;
        reply.error().is_none().then_some(())?;

        let entries = reply.items().first().map(|stream| stream.items()[1].items()).unwrap_or_default();
        let entries = Vec::from_iter(entries.iter().map(parse_entry));
        let ids = Vec::from_iter(entries.iter().map(|(id, _)| id.as_str())).join(" ");
        received.extend(entries);
        if !ids.is_empty() {
            conn.cmd(&format!("XACK events g {ids}")).ok()?.as_int()?;
        }
    }
    Some(())
}

#[test]
fn a_group_gets_each_of_100_000_expired_keys_once_while_leaders_are_killed() {
    const KEYS: usize = 100_000;
    const EXPIRY_MS: usize = 12_000;
    let mut cluster = three_members();
    reshard(&cluster.members[0], "default 4");
    let mut conn = cluster.members[0].conn();
    create_rule(&mut conn, "events EVENTS 1 expired VALUES");
    ok(&mut conn, "XGROUP CREATE events g 0 MKSTREAM");
    pipeline(&mut conn, (0..KEYS).map(|n| format!("SET key{n} value{n} PX {}", 3000 + n % EXPIRY_MS)));

    // Each member leads some shard. The consumer uses another member than the one that is killed next.
    let mut received = BTreeMap::new();
    for (victim, goal) in [(0, KEYS / 5), (1, 2 * KEYS / 5), (2, 3 * KEYS / 5), (0, 4 * KEYS / 5), (1, KEYS)] {
        cluster.members[victim].kill();
        while received.len() < goal {
            let before = received.len();
            wait_until("more events have arrived", || {
                consume(&mut cluster.members[(victim + 1) % 3].conn(), &mut received);
                (received.len() > before).then_some(())
            });
        }
        cluster.members[victim].start();
        cluster.members[victim].wait_ready();
        cluster.wait_healthy();
    }

    // The entries are counted by their ids, so a repeated event would count twice.
    let mut conn = cluster.members[0].conn();
    wait_until("all is acknowledged", || {
        consume(&mut conn, &mut received)?;
        let is_empty = conn.cmd("XLEN events").unwrap() == Value::Int(0);
        (is_empty && conn.info("eventstreams", "event_stream0").contains("waiting=0,dropped=0")).then_some(())
    });
    let mut found = Vec::from_iter(received.values().map(|fields| (fields["key"].clone(), fields["value"].clone())));
    let mut expected = Vec::from_iter((0..KEYS).map(|n| (format!("key{n}"), format!("value{n}"))));
    found.sort();
    expected.sort();
    assert!(found == expected, "{} events for {KEYS} keys", found.len());
}

#[test]
fn a_tenant_on_flash_keeps_its_events_in_order_through_reshardings_and_a_member_without_a_replica() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(4).args("--flash-test-budget 0"));
    create_rule(&mut cluster.members[0].conn(), "of-default");
    create(&cluster.members[0], "shop --ram 128mb");
    let mut conns = Vec::from_iter(cluster.members.iter().map(|member| log_in(member, "shop")));
    create_rule(&mut conns[0], "events VALUES");

    let mut expected = Vec::new();
    for (round, shards) in [4, 2, 1].into_iter().enumerate() {
        reshard(&cluster.members[0], &format!("shop {shards}"));
        let conn = &mut conns[round + 1];
        ok(conn, "SET string x");
        fails(conn, "EVENTSTREAM CREATE string", "WRONGTYPE");
        ok(conn, "FLUSHALL");
        ok(conn, &format!("SET a {round}"));
        ok(conn, "FLUSHDB");
        expected.extend(["set string x", "flushdb", &format!("set a {round}"), "flushdb"].map(str::to_owned));
        assert_eq!(entries(conn, "events", expected.len()), expected);
    }

    ok(&mut conns[0], "SET events wrong");
    ok(&mut conns[0], "SET a waits");
    for (conn, member) in conns.iter_mut().zip(&cluster.members) {
        let line = "db=0,waiting=1,dropped=0,stream=events";
        wait_until("INFO shows the event", || (conn.info("eventstreams", "event_stream0") == line).then_some(()));
        let sample = "quorate_event_stream_waiting{tenant=\"shop\",db=\"0\",stream=\"events\"} 1\n";
        assert!(http::get(member.admin, "/metrics").unwrap().body.contains(sample));
    }
    assert_eq!(cluster.members[0].conn().cmd("EXISTS of-default").unwrap(), Value::Int(0));
}

#[test]
fn a_full_cache_keeps_accepting_writes_although_nobody_reads_its_evicted_values() {
    let cluster = one_member("--maxmemory 48mb --maxmemory-policy allkeys-lru --appendfsync no");
    let mut conn = cluster.members[0].conn();
    create_rule(&mut conn, "events EVENTS 1 evicted VALUES");
    ok(&mut conn, "XGROUP CREATE events absent 0 MKSTREAM");

    let value = "x".repeat(10_000);
    for n in 0..10_000 {
        ok(&mut conn, &format!("SET key{n} {value}"));
    }
    assert!(conn.cmd("DBSIZE").unwrap().as_int().unwrap() > 500);
    assert!(conn.cmd("XLEN events").unwrap().as_int().unwrap() > 500);
    assert!(!conn.info("eventstreams", "event_stream0").contains("dropped=0"));
}

#[test]
fn a_restored_tenant_has_its_rule_its_stream_and_the_events_that_waited() {
    let cluster = one_member("");
    let backup = cluster.root().join("backup").display().to_string();
    let member = &cluster.members[0];
    reshard(member, "default 4");
    let mut conn = member.conn();
    create_rule(&mut conn, "events VALUES");
    ok(&mut conn, "SET events 1");
    ok(&mut conn, "SET a waits");
    create_rule(&mut conn, "log PREFIX 1 b VALUES");
    ok(&mut conn, "SET b delivered");
    entries(&mut conn, "log", 1);
    run(member, &format!("backup {backup}"));

    for (name, options, announcements) in [("whole", "", 1), ("streamed", " --shards 2", 2)] {
        let printed = run(member, &format!("tenant restore {name} {backup} --from default{options}"));
        let password = printed.split_once("once:").unwrap().1.split_whitespace().next().unwrap();
        let mut conn = log_in_with(member, name, password);
        assert_eq!(entries(&mut conn, "log", 1 + announcements)[..2], ["set b delivered", "restored"]);

        conn.cmd("DEL events").unwrap();
        let found = entries(&mut conn, "events", 2 + announcements);
        assert!(found.contains(&"set a waits".to_owned()), "{found:?}");
    }
}
