//! What a member says about itself agrees, whichever command asks, and includes what the client has written.

use crate::BINARY;
use crate::common::three_members;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, wait_until};
use std::net::SocketAddr;

fn setting(conn: &mut Conn, name: &str) -> String {
    conn.call(&["CONFIG", "GET", name]).unwrap().items()[1].as_text().unwrap()
}

/// The role in the words of INFO, if all commands agree. The master's address comes with that of a replica.
fn role(conn: &mut Conn) -> Option<(&'static str, String)> {
    let role = conn.cmd("ROLE").unwrap().items();
    let hello = conn.cmd("HELLO 2").unwrap().items();
    let at = hello.iter().position(|name| *name == Value::bulk("role")).unwrap();
    let words = [role[0].as_text().unwrap(), conn.info("replication", "role"), hello[at + 1].as_text().unwrap()];
    let replicaof = setting(conn, "replicaof");
    match words.each_ref().map(String::as_str) {
        ["master", "master", "master"] if replicaof.is_empty() => Some(("master", String::new())),
        ["slave", "slave", "replica"] => {
            let info =
                format!("{} {}", conn.info("replication", "master_host"), conn.info("replication", "master_port"));
            let of_role = format!("{} {}", role[1].as_text()?, role[2].as_int()?);
            (info == replicaof && of_role == replicaof).then_some(("slave", replicaof))
        }
        _ => None,
    }
}

fn expect_role(conn: &mut Conn, expected: &str, master: Option<SocketAddr>) {
    let address = master.map_or_else(String::new, |addr| format!("{} {}", addr.ip(), addr.port()));
    wait_until("all commands report the same role", || {
        (role(conn)? == (if expected == "master" { "master" } else { "slave" }, address.clone())).then_some(())
    });
}

#[test]
fn every_command_reports_the_same_role() {
    let cluster = three_members();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let master = cluster.members[leader].client;
    expect_role(&mut cluster.members[leader].conn(), "master", None);
    let mut conn = cluster.members[follower].conn();
    expect_role(&mut conn, "slave", Some(master));
    // A replica that accepts writes.
    assert_eq!(
        (conn.info("replication", "slave_read_only"), setting(&mut conn, "replica-read-only")),
        ("0".into(), "no".into())
    );
    assert_eq!(conn.cmd("SET k v").unwrap(), Value::ok());
    // For clients that refuse to write to a replica.
    assert_eq!(conn.cmd("CONFIG SET follower-role master").unwrap(), Value::ok());
    expect_role(&mut conn, "master", None);
    assert_eq!(conn.info("replication", "connected_slaves"), "0");
    assert_eq!(conn.info("raft", "raft_role"), "follower");
    // Clients of a cluster have to find the leader.
    assert_eq!(conn.cmd("CONFIG SET follower-mode redirect").unwrap(), Value::ok());
    expect_role(&mut conn, "slave", Some(master));
    assert_eq!(
        (conn.info("replication", "slave_read_only"), setting(&mut conn, "replica-read-only")),
        ("1".into(), "yes".into())
    );
    assert_eq!(
        (conn.info("cluster", "cluster_enabled"), setting(&mut conn, "cluster-enabled")),
        ("1".into(), "yes".into())
    );
}

#[test]
fn a_follower_shows_a_client_its_own_writes() {
    // The time limit must not end the wait on a slow machine.
    let cluster = Cluster::start(ClusterOptions::new(BINARY).args("--write-timeout 60s --enable-debug-command yes"));
    let mut conn = cluster.members[cluster.follower()].conn();
    let keys = |conn: &mut Conn| -> i64 {
        let info = conn.info("keyspace", "db0");
        info.strip_prefix("keys=").and_then(|rest| rest.split(',').next()).unwrap().parse().unwrap()
    };
    for written in (1..=200).step_by(4) {
        assert_eq!(conn.call(&["SET", &format!("k{written}"), "v"]).unwrap(), Value::ok());
        assert_eq!(keys(&mut conn), written);
        assert_eq!(conn.call(&["SET", &format!("k{}", written + 1), "v"]).unwrap(), Value::ok());
        let stats = conn.cmd("MEMORY STATS").unwrap().items();
        let at = stats.iter().position(|name| *name == Value::bulk("keys.count")).unwrap();
        assert_eq!(stats[at + 1], Value::Int(written + 1));
        for line in [&format!("SET k{} v", written + 2), "MULTI", &format!("SET k{} v", written + 3), "EXEC"] {
            assert!(conn.cmd(line).unwrap().error().is_none(), "{line}");
        }
        assert_eq!(conn.cmd("READONLY").unwrap(), Value::ok());
        assert_eq!(conn.cmd("DBSIZE").unwrap(), Value::Int(written + 3));
        assert_eq!(conn.cmd("READWRITE").unwrap(), Value::ok());
        let object = conn.cmd(&format!("DEBUG OBJECT k{}", written + 3)).unwrap();
        assert!(object.error().is_none(), "{object:?}");
    }
}

#[test]
fn a_member_that_joins_has_as_many_databases_as_the_group() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args("--databases 20"));
    let at = cluster.add_member();
    let member = &mut cluster.members[at];
    *member.command_mut().iter_mut().find(|word| *word == "20").unwrap() = "16".to_owned();
    member.start();
    member.wait_ready();
    let mut conn = member.conn();
    assert_eq!(setting(&mut conn, "databases"), "20");
    assert_eq!(conn.cmd("SELECT 19").unwrap(), Value::ok());
    assert_eq!(conn.cmd("SET k v").unwrap(), Value::ok());
    assert_eq!(conn.info("keyspace", "db19"), "keys=1,expires=0,avg_ttl=0");
    assert_eq!(conn.cmd("SELECT 20").unwrap().error(), Some("ERR DB index is out of range"));
}

#[test]
fn info_counts_the_writes_that_have_changed_something() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let mut conn = cluster.members[0].conn();
    let changes = |conn: &mut Conn| -> u64 { conn.info("persistence", "rdb_changes_since_last_save").parse().unwrap() };
    let before = changes(&mut conn);
    let lines = [
        ("SETBIT b 0 0", 1),
        ("SETBIT b 0 0", 0),
        ("SETBIT b 0 1", 1),
        ("DEL nothing", 0),
        ("DEL b", 1),
        ("SADD s a b c", 1),
        ("SADD s a b c", 0),
        ("SREM s x", 0),
        ("EXPIRE nothing 10", 0),
        ("PERSIST s", 0),
        ("EVAL \"redis.call('set', 'x', 1) redis.call('del', 'y') return redis.call('incr', 'x')\" 0", 2),
        ("SET x 1 NX", 0),
        ("BLPOP nothing 0.01", 0),
    ];
    let mut expected = before;
    for (line, change) in lines {
        conn.cmd(line).unwrap();
        expected += change;
        assert_eq!(changes(&mut conn), expected, "{line}");
    }
    assert_eq!(conn.cmd("SAVE").unwrap(), Value::ok());
    wait_until("the checkpoint counts", || (changes(&mut conn) == 0).then_some(()));
}

#[test]
fn info_tells_data_from_overhead() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let mut conn = cluster.members[0].conn();
    let memory = |conn: &mut Conn, name: &str| -> u64 { conn.info("memory", name).parse().unwrap() };
    cluster.members[0].wait_settled();
    let before = memory(&mut conn, "used_memory_dataset");
    for key in 0..60 {
        conn.call(&["SET", &format!("k{key}"), &"x".repeat(1 << 20)]).unwrap();
    }
    cluster.members[0].wait_settled();
    let (dataset, startup) = (memory(&mut conn, "used_memory_dataset"), memory(&mut conn, "used_memory_startup"));
    assert!(dataset > before + (30 << 20), "{before} before, now {dataset}");
    assert!(startup > 0 && memory(&mut conn, "used_memory_overhead") >= startup);
}

#[test]
fn info_counts_expired_and_freed_values_until_a_reset() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let mut conn = cluster.members[0].conn();
    let fill = (0..1000).fold("SADD large".to_owned(), |line, member| format!("{line} {member}"));
    for line in [&fill, "DEL large", "SET k v PX 1", "HSET h a 1 b 2 c 3", "HPEXPIRE h 1 FIELDS 2 a b"] {
        assert_eq!(conn.cmd(line).unwrap().error(), None, "{line}");
    }
    let names = ["expired_keys", "expired_subkeys", "lazyfreed_objects", "lazyfree_pending_objects"];
    let counts = |conn: &mut Conn| names.map(|name| conn.info("all", name));
    wait_until("INFO has counted all of them", || (counts(&mut conn) == ["1", "2", "1", "0"]).then_some(()));
    conn.cmd("CONFIG RESETSTAT").unwrap();
    conn.cmd("SET k v").unwrap();
    assert_eq!(counts(&mut conn), ["0"; 4]);
}
