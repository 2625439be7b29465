//! What clients can do on any member.

use quorate_testkit::resp::split_line;
use quorate_testkit::{Cluster, ClusterOptions, Conn, wait_until};

use crate::{BINARY, cluster_of, eventually, expect, start, text};

fn leader_and_follower(cluster: &Cluster) -> [Conn; 2] {
    [cluster.leader(), cluster.follower()].map(|at| cluster.members[at].conn())
}

#[test]
fn each_type_is_written_on_a_follower_and_read_on_the_leader() {
    let cluster = cluster_of(3, "");
    let [mut leader, mut follower] = leader_and_follower(&cluster);

    for (write, written, read, value) in [
        ("SET string a", "OK", "GET string", "a"),
        ("HSET hash a 1", "1", "HGETALL hash", "a 1"),
        ("RPUSH list a b", "2", "LRANGE list 0 -1", "a b"),
        ("SADD set a", "1", "SMEMBERS set", "a"),
        ("ZADD zset 2 b 1 a", "2", "ZRANGE zset 0 -1", "a b"),
        ("XADD stream 1-1 a 1", "1-1", "XRANGE stream - +", "1-1 a 1"),
        ("PFADD visitors a b", "1", "PFCOUNT visitors", "2"),
        ("GEOADD places 8.5 47.4 a", "1", "GEOSEARCH places FROMLONLAT 8 47 BYRADIUS 99 km", "a"),
    ] {
        expect(&mut follower, write, written);
        expect(&mut leader, read, value);
    }

    expect(&mut leader, "PEXPIRE string 1", "1");
    eventually(&mut follower, "GET string", "nil");
}

#[test]
fn transactions_scripts_and_retries_run_once_or_not_at_all() {
    let cluster = cluster_of(3, "");
    let [mut leader, mut follower] = leader_and_follower(&cluster);

    expect(&mut follower, "WATCH n", "OK");
    expect(&mut leader, "INCR n", "1");
    for result in ["nil", "2"] {
        expect(&mut follower, "MULTI", "OK");
        expect(&mut follower, "INCR n", "QUEUED");
        expect(&mut follower, "EXEC", result);
    }

    expect(&mut follower, r#"EVAL "return redis.call('incr', KEYS[1])" 1 n"#, "3");
    let library =
        r##""#!lua name=lib\nredis.register_function('next', function(k) return redis.call('incr', k[1]) end)""##;
    expect(&mut leader, &format!("FUNCTION LOAD {library}"), "lib");
    expect(&mut follower, "FCALL next 1 n", "4");

    for conn in [&mut leader, &mut follower] {
        expect(conn, "CLIENT IDEMPOTENCY-KEY order-1", "OK");
        expect(conn, "INCR n", "5");
    }
}

#[test]
fn a_write_on_one_member_reaches_clients_that_wait_on_another() {
    let cluster = cluster_of(3, "--notify-keyspace-events E$");
    let mut writer = cluster.members[0].conn();
    let [mut worker, mut subscriber, mut cache] = [(); 3].map(|()| cluster.members[1].conn());

    cache.cmd("HELLO 3").unwrap();
    expect(&mut cache, "CLIENT TRACKING ON", "OK");

    worker.send(&split_line("BLPOP jobs 0")).unwrap();
    eventually_blocked(&mut subscriber);
    expect(&mut writer, "RPUSH jobs one", "1");
    assert_eq!(text(&worker.read().unwrap()), "jobs one");

    expect(&mut subscriber, "SUBSCRIBE news", "subscribe news 1");
    expect(&mut writer, "PUBLISH news hello", "1");
    assert_eq!(text(&subscriber.read().unwrap()), "message news hello");

    // If tracking began while the member was applying an entry, it has invalidated everything. That entry is complete
    // by now.
    cache.send(&["PING"]).unwrap();
    while text(&cache.read().unwrap()) != "PONG" {}

    expect(&mut subscriber, "SUBSCRIBE __keyevent@0__:set", "subscribe __keyevent@0__:set 2");
    expect(&mut cache, "GET page", "nil");
    expect(&mut writer, "SET page new", "OK");
    assert_eq!(text(&subscriber.read().unwrap()), "message __keyevent@0__:set page");
    assert_eq!(text(&cache.read().unwrap()), "invalidate page");
}

fn eventually_blocked(conn: &mut Conn) {
    wait_until("a client is blocked", || (conn.info("clients", "blocked_clients") == "1").then_some(()));
}

#[test]
fn a_user_has_its_permissions_on_every_member() {
    let cluster = cluster_of(3, "");
    let [mut leader, mut follower] = leader_and_follower(&cluster);

    expect(&mut leader, "ACL SETUSER reader on >secret ~public:* +get", "OK");
    expect(&mut follower, "AUTH reader secret", "OK");
    expect(&mut follower, "GET public:page", "nil");
    expect(&mut follower, "GET private", "NOPERM");
}

#[test]
fn sentinel_and_cluster_clients_find_the_leader() {
    let cluster = start(ClusterOptions::new(BINARY).sentinels().args("--follower-mode redirect"));
    let leader = cluster.members[cluster.leader()].client;

    let mut sentinel = cluster.members[cluster.follower()].sentinel_conn();
    eventually(&mut sentinel, "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster", &format!("127.0.0.1 {}", leader.port()));

    let moved = cluster.members[cluster.follower()].conn().cmd("SET a 1").unwrap();
    assert_eq!(moved.error(), Some(format!("MOVED 15495 {leader}").as_str()));
}

#[test]
fn a_full_member_rejects_writes_until_it_may_evict() {
    let cluster = cluster_of(1, "");
    let mut conn = cluster.members[0].conn();
    expect(&mut conn, "MSET a 1 b 2", "OK");

    expect(&mut conn, "CONFIG SET maxmemory 1", "OK");
    eventually(&mut conn, "SET a 3", "OOM");

    expect(&mut conn, "CONFIG SET maxmemory-policy allkeys-lru", "OK");
    cluster.members[0].wait_settled();
    expect(&mut conn, "DBSIZE", "0");
    assert_eq!(conn.info("stats", "evicted_keys"), "2");
}
