//! A group follows a real Redis, and a real Redis follows a group.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_testkit::ports::PortBlock;
use quorate_testkit::{Cluster, ClusterOptions, Conn, RedisServer, TIMEOUT, Value, cli, http, wait_until};

use crate::clusters::Source;
use crate::pair::BINARY;

pub const SOURCE: [(&str, &str); 2] = [("repl-diskless-sync-delay", "0"), ("repl-backlog-size", "32mb")];

pub fn group(members: usize, args: &str) -> Cluster {
    Cluster::start(ClusterOptions::new(BINARY).members(members).args(args))
}

pub fn sharded(members: usize, shards: usize, args: &str) -> Cluster {
    let group = group(members, args);
    reshard(&group, shards);
    group
}

pub fn reshard(group: &Cluster, shards: usize) {
    // The feature level rises shortly after the start.
    wait_until("it has these shards", || quorate(group, &format!("tenant set default --shards {shards}")).ok());
}

/// Runs a command line against a running member. Returns all that it prints.
pub fn quorate(group: &Cluster, line: &str) -> Result<String, String> {
    let admin = group.members[group.running()[0]].admin_url();
    let output = Command::new(BINARY).args(line.split(' ')).env("QUORATE_ADMIN", admin).output().unwrap();
    let said = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
    if output.status.success() { Ok(said) } else { Err(said) }
}

pub fn wait_for_status(group: &Cluster, text: &str) {
    wait_until(text, || quorate(group, "follow status").unwrap_or_else(|said| said).contains(text).then_some(()));
}

pub fn follow(group: &Cluster, source: &str) {
    quorate(group, &format!("follow start {source}")).unwrap();
    wait_for_status(group, "following");
}

pub fn replicate(replica: &RedisServer, of: SocketAddr) {
    replica.conn().cmd(&format!("REPLICAOF {} {}", of.ip(), of.port())).unwrap();
    wait_until("the replica is connected", || {
        (replica.conn().info("replication", "master_link_status") == "up").then_some(())
    });
}

pub fn run(conn: &mut Conn, lines: &[&str]) {
    for line in lines {
        let reply = conn.cmd(line).unwrap();
        assert!(reply.error().is_none(), "{line}: {reply:?}");
    }
}

/// Every type in a small and in a large encoding, with values that a link cuts into pieces.
pub fn fill(conn: &mut Conn) {
    let script = "for n = 1, 3000 do local long = redis.sha1hex(n):rep(12) \
        redis.call('rpush', 'L', long) redis.call('sadd', 'S', long) redis.call('hset', 'H', n, long) \
        redis.call('zadd', 'Z', n / 4, long) redis.call('xadd', 'X', n .. '-1', 'f', long) redis.call('set', n, n) end";
    conn.call(&["EVAL", script, "0"]).unwrap();
    conn.call(&["FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('one', function() return 1 end)"])
        .unwrap();
    let lines = "SET s text|SETRANGE sparse 3000000 x|PEXPIREAT L 4000000000000|SET ttl v PXAT 4000000000001|RPUSH l a 1|SADD ints 1 2|\
        SADD set a b|HSET h f v|ZADD z 1.5 a -inf b inf c|XGROUP CREATE X g 0|XREADGROUP GROUP g ann COUNT 2 STREAMS X >|XDEL X 1-1|\
        XGROUP CREATE empty g $ MKSTREAM|SELECT 3|SET other db|SELECT 0";
    run(conn, &lines.split('|').collect::<Vec<_>>());
    // Only newer servers have these.
    for line in ["HPEXPIREAT h 4000000000002 FIELDS 1 f", "HPEXPIREAT H 4000000000003 FIELDS 2 7 2999"] {
        conn.cmd(line).unwrap();
    }
}

/// All keys with their values and expiries, and the names of the functions, in a form that is equal on all servers.
pub fn contents(addr: SocketAddr) -> BTreeMap<String, String> {
    let (mut conn, mut all) = (Conn::open(addr).unwrap(), BTreeMap::new());
    for db in 0..16 {
        conn.cmd(&format!("SELECT {db}")).unwrap();
        for key in conn.cmd("KEYS *").unwrap().items() {
            let Value::Bulk(key) = key else { panic!("{key:?}") };
            let mut ask = |line: &str| {
                let words: Vec<&[u8]> =
                    line.split(' ').map(|word| if word == "KEY" { &key[..] } else { word.as_bytes() }).collect();
                conn.call(&words).unwrap()
            };
            let sorted = |value: Value, width| {
                let mut items: Vec<_> = value.items().chunks(width).map(|item| format!("{item:?}")).collect();
                items.sort();
                items.concat()
            };
            let value = match &ask("TYPE KEY").as_text().unwrap()[..] {
                "string" => format!("{:?}", ask("GET KEY")),
                "list" => format!("{:?}", ask("LRANGE KEY 0 -1")),
                "set" => sorted(ask("SMEMBERS KEY"), 1),
                "hash" => {
                    let ends = ask("HPEXPIRETIME KEY FIELDS 4 f 7 2999 field1");
                    let ends = if ends.error().is_some() { Vec::new() } else { ends.items() };
                    sorted(ask("HGETALL KEY"), 2)
                        + &format!("{:?}", ends.iter().filter(|end| end.as_int() > Some(0)).collect::<Vec<_>>())
                }
                "zset" => {
                    // Only some versions keep the sign of zero.
                    let scored = |pair: &[Value]| {
                        format!("{:?} {}", pair[0], pair[1].as_text().unwrap().parse::<f64>().unwrap() + 0.0)
                    };
                    ask("ZRANGE KEY 0 -1 WITHSCORES").items().chunks(2).map(scored).collect()
                }
                _ => {
                    let groups = ask("XINFO GROUPS KEY").items();
                    let pending: Vec<_> = groups
                        .iter()
                        .map(|group| ask(&format!("XPENDING KEY {}", group.items()[1].as_text().unwrap())))
                        .collect();
                    format!(
                        "{:?} {pending:?} {:?}",
                        ask("XRANGE KEY - +"),
                        groups.iter().map(|group| group.items()[..8].to_vec()).collect::<Vec<_>>()
                    )
                }
            };
            all.insert(format!("{db} {}", key.escape_ascii()), format!("{:?} {value}", ask("PEXPIRETIME KEY")));
        }
    }
    all.extend(
        conn.cmd("FUNCTION LIST")
            .unwrap()
            .items()
            .iter()
            .map(|library| (format!("{:?}", library.items()[1]), String::new())),
    );
    all
}

#[track_caller]
pub fn assert_same(one: SocketAddr, other: SocketAddr) {
    let [one, other] = [one, other].map(contents);
    let differing: Vec<_> =
        one.keys().chain(other.keys()).filter(|key| one.get(*key) != other.get(*key)).take(3).collect();
    let show = |key: &&String| {
        format!("{key}: {:.300} and {:.300}", format!("{:?}", one.get(*key)), format!("{:?}", other.get(*key)))
    };
    assert!(differing.is_empty(), "{:#?}", differing.iter().map(show).collect::<Vec<_>>());
}

/// Writes until a write fails or `stop` is set. Returns the number of acknowledged rounds.
fn write_until(mut conn: Conn, stop: &AtomicBool) -> i64 {
    let script =
        "redis.call('rpush', 'queue', 'x') redis.call('set', 'lease', 'x', 'px', 5000) return redis.call('incr', 'n')";
    let mut rounds = 0;
    while !stop.load(Ordering::SeqCst) && conn.call(&["EVAL", script, "0"]).is_ok_and(|reply| reply.error().is_none()) {
        rounds += 1;
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    rounds
}

/// Ends the writers when a test fails.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
fn a_migration_survives_failovers_on_both_sides_and_loses_no_write() {
    let (mut ports, mut group) = (PortBlock::take(), group(3, ""));
    let mut master = RedisServer::start(&mut ports, &SOURCE);
    let replica = master.start_replica(&mut ports, &SOURCE);
    fill(&mut master.conn());
    let mut logged_in = [&master, &replica].map(RedisServer::conn);
    logged_in.iter_mut().for_each(|conn| run(conn, &["ACL SETUSER mover on >s3cr@t +@all ~*"]));
    assert!(
        quorate(&group, &format!("follow start redis://mover:wrong@{}", master.addr))
            .unwrap_err()
            .contains("WRONGPASS")
    );
    follow(&group, &format!("redis://mover:s3cr%40t@{}", master.addr));
    assert!(group.members[0].conn().cmd("SET a b").unwrap().error().unwrap().starts_with("READONLY"));

    let (stop, writer) = (AtomicBool::new(false), master.conn());
    let before = std::thread::scope(|scope| {
        let (writing, stopping) = (scope.spawn(|| write_until(writer, &stop)), StopOnDrop(&stop));
        for _ in 0..2 {
            let leader = group.leader();
            group.members[leader].kill();
            wait_for_status(&group, "following");
            group.members[leader].start();
            group.wait_healthy();
        }
        drop(stopping);
        writing.join().unwrap()
    });
    assert_eq!(master.conn().info("stats", "sync_full"), "2", "that of the replica, and the first of the link");
    wait_until("the replica has all", || {
        (replica.conn().cmd("GET n").unwrap() == Value::bulk(before.to_string())).then_some(())
    });
    master.process.kill();
    run(&mut replica.conn(), &["REPLICAOF NO ONE"]);

    let (stop, writer) = (AtomicBool::new(false), replica.conn());
    let after = std::thread::scope(|scope| {
        let (writing, _stopping) = (scope.spawn(|| write_until(writer, &stop)), StopOnDrop(&stop));
        wait_until("the link follows the new master", || {
            let said = quorate(&group, "follow status").unwrap();
            (said.contains("following") && said.contains(&replica.addr.to_string())).then_some(())
        });
        assert!(quorate(&group, "follow verify").unwrap().contains(": 0 differ"));
        assert!(quorate(&group, "follow promote").unwrap().contains("CONFIG SET min-slaves-to-write 0"));
        writing.join().unwrap()
    });
    let mut conn = group.members[0].conn();
    assert_eq!(conn.cmd("LLEN queue").unwrap(), Value::Int(before + after));
    assert_eq!(conn.cmd("INCR n").unwrap(), Value::Int(before + after + 1));
    quorate(&group, "check").unwrap();
    for member in &group.members {
        wait_until("the password is deleted", || (!member.dir.join("link-credentials").exists()).then_some(()));
        let log = std::fs::read_dir(member.dir.join("wal"))
            .unwrap()
            .flat_map(|file| std::fs::read(file.unwrap().path()).unwrap());
        let written: Vec<u8> = log.chain(member.output().into_bytes()).collect();
        assert!(!String::from_utf8_lossy(&written).contains("s3cr"));
    }
}

#[test]
fn a_link_stops_rather_than_lose_data() {
    let (mut ports, group) = (PortBlock::take(), group(1, ""));
    let mut redis = RedisServer::start(&mut ports, &[("repl-diskless-sync", "no")]);
    fill(&mut redis.conn());
    let (source, mut conn) = (format!("redis://{}", redis.addr), group.members[0].conn());
    run(&mut conn, &["SET ours 1"]);
    assert!(quorate(&group, &format!("follow start {source}")).unwrap_err().contains("--replace"));
    follow(&group, &format!("{source} --replace"));
    assert_same(redis.addr, group.members[0].client);

    // A command that fails here makes the two differ.
    run(&mut conn, &["CONFIG SET proto-max-bulk-len 4mb"]);
    run(&mut redis.conn(), &["SETRANGE s 5000000 x", "SET later 1"]);
    wait_for_status(&group, "cannot apply SETRANGE");
    assert!(quorate(&group, "follow promote").is_err());
    assert_eq!(conn.cmd("EXISTS later").unwrap(), Value::Int(0));
    quorate(&group, "follow skip").unwrap();
    let said = quorate(&group, "follow verify").unwrap_err();
    assert!(said.contains(": 1 differ") && said.contains("\"s\" in database 0 differs"), "{said}");

    std::fs::remove_file(redis.dir().join("dump.rdb")).unwrap();
    redis.restart(&[]);
    wait_for_status(&group, "does not continue");
    assert_eq!(conn.cmd("EXISTS later").unwrap(), Value::Int(1));
    quorate(&group, "follow resume").unwrap();
    wait_for_status(&group, "following");
    assert_eq!(conn.cmd("DBSIZE").unwrap(), Value::Int(0));
}

#[test]
fn a_comparison_finds_one_wrong_element_in_values_above_64_mb() {
    let group = sharded(1, 2, "--appendfsync no");
    let redis = RedisServer::start(&mut PortBlock::take(), &SOURCE);
    let mut source = redis.conn();
    follow(&group, &format!("redis://{}", redis.addr));

    let elements =
        ["APPEND string #", "RPUSH list #", "HSET hash # v", "SADD set #", "ZADD zset 0.1 #", "XADD stream * f #"];
    let element = |number: usize| format!("{number:03}{}", "x".repeat(700_000));
    for line in elements {
        (0..100).for_each(|number| run(&mut source, &[&line.replace('#', &element(number))]));
    }
    let said = quorate(&group, "follow verify").unwrap();
    assert!(said.contains("6 keys: 0 differ, 0 kept") && !said.contains("length"), "{said}");

    // These writes do not reach the replicas, and change no length.
    let script = "redis.set_repl(redis.REPL_NONE) redis.call('setrange', 'string', 60000000, 'y') \
        redis.call('lset', 'list', 99, 'y') redis.call('hset', 'hash', ARGV[1], 'y') \
        redis.call('spop', 'set') redis.call('sadd', 'set', 'y') redis.call('zadd', 'zset', 0.2, ARGV[1]) \
        redis.call('xadd', 'stream', 'MAXLEN', 100, '*', 'f', 'y')";
    assert_eq!(source.call(&["EVAL", script, "0", &element(50)]).unwrap(), Value::Null);
    let said = quorate(&group, "follow verify").unwrap_err();
    assert!(said.contains("6 keys: 6 differ"), "{said}");
}

#[test]
fn the_viewer_token_does_not_see_the_key_at_which_a_link_has_stopped() {
    let options = ClusterOptions::new(BINARY).members(1).admin_token("admin");
    let group = Cluster::start(options.args("--viewer-token look"));
    let member = &group.members[0];
    let redis = RedisServer::start(&mut PortBlock::take(), &SOURCE);
    cli::run(member, &format!("follow start redis://{} --token admin", redis.addr));
    wait_until("it follows", || cli::run(member, "follow status --token admin").find("following"));

    run(&mut member.conn(), &["CONFIG SET proto-max-bulk-len 4mb"]);
    run(&mut redis.conn(), &["SETRANGE private 5000000 x"]);
    wait_until("an administrator sees the key", || member.ask("/v1/link").unwrap().body.find("private"));
    for path in ["/metrics", "/v1/link", "/v1/status", "/v1/overview", "/v1/overview?tenant=default", "/v1/tenants"] {
        let answer = http::request(member.admin, "GET", path, None, &[("Authorization", "Bearer look")], TIMEOUT);
        let body = answer.unwrap().body;
        assert!(!body.contains("private"), "{path}: {body}");
    }
}

#[test]
fn a_promoted_source_rejects_writes_after_its_restart_or_the_command_says_otherwise() {
    let mut ports = PortBlock::take();
    let without_file = RedisServer::start(&mut ports, &SOURCE);
    let mut with_file = RedisServer::start_with_file(&mut ports);
    let promote = |source: &RedisServer| {
        let group = group(1, "");
        follow(&group, &format!("redis://{}", source.addr));
        quorate(&group, "follow promote").unwrap()
    };

    assert!(promote(&without_file).contains("accepts writes again once it restarts"));
    assert!(!promote(&with_file).contains("accepts writes again once it restarts"));
    with_file.restart(&[]);
    let write = || Conn::open(with_file.addr).ok()?.cmd("SET k v").ok();
    let is_loading = |reply: &Value| reply.error().is_some_and(|error| error.starts_with("LOADING"));
    let reply = wait_until("it has loaded", || write().filter(|reply| !is_loading(reply)));
    assert!(reply.error().is_some_and(|error| error.starts_with("NOREPLICAS")), "{reply:?}");
}

#[test]
fn a_source_that_refuses_a_replica_fails_the_start() {
    let (mut ports, group) = (PortBlock::take(), group(1, ""));
    let redis = RedisServer::start(&mut ports, &SOURCE);
    let renamed = RedisServer::start(&mut ports, &[("rename-command", "PSYNC other")]);
    let (mut theirs, mut ours) = (redis.conn(), group.members[0].conn());
    run(&mut theirs, &["ACL SETUSER ann on >pw +@all -psync", "ACL SETUSER bob on >pw +@all -replconf"]);
    for (login, source, command) in
        [("ann:pw@", &redis, "PSYNC"), ("bob:pw@", &redis, "REPLCONF"), ("", &renamed, "PSYNC")]
    {
        let said = quorate(&group, &format!("follow start redis://{login}{} --replace", source.addr)).unwrap_err();
        assert!(said.contains(&format!("refuses to be replicated: it answers {command}")), "{said}");
        run(&mut ours, &["INCR n"]);
    }
    run(&mut theirs, &["ACL SETUSER ann +psync"]);
    let source = format!("redis://ann:pw@{}", redis.addr);
    assert!(quorate(&group, &format!("follow start {source}")).unwrap_err().contains("--replace"));
    assert!(!group.members[0].dir.join("link-credentials").exists());
    assert_eq!(ours.cmd("GET n").unwrap(), Value::bulk("3"));
    follow(&group, &format!("{source} --replace"));
    assert_eq!(theirs.info("stats", "sync_full"), "1", "the checks cost no snapshot");

    run(&mut theirs, &["ACL SETUSER ann -psync", "CLIENT KILL TYPE replica"]);
    wait_until("the status fails", || quorate(&group, "follow status").err());
    run(&mut theirs, &["ACL SETUSER ann +psync"]);
    wait_for_status(&group, "following");
}

#[test]
fn a_group_follows_a_cluster_through_a_failover_and_a_resharding() {
    follow_cluster(&group(1, ""));
}

#[test]
fn shards_follow_a_cluster_with_other_slots() {
    follow_cluster(&sharded(1, 2, ""));
}

fn follow_cluster(group: &Cluster) {
    let Source { nodes, mut conns, ids, .. } = Source::start(&["0 5000", "5001 10000", "10001 16383", ""]);
    for conn in &mut conns[..3] {
        run(conn, &["FUNCTION LOAD \"#!lua name=lib\\nredis.register_function('one', function() return 1 end)\""]);
    }
    run(&mut conns[3], &[&format!("CLUSTER REPLICATE {}", ids[0])]);
    // The slots of b, c and a are 3300, 7365 and 15495.
    let increment = |conns: &mut [Conn], first| {
        [(first, "b"), (1, "c"), (2, "a")].map(|(at, key): (usize, _)| run(&mut conns[at], &[&format!("INCR {key}")]))
    };
    let wait_for = |values: [&str; 3]| {
        wait_until("the group has all", || {
            (group.members[0].conn().cmd("MGET b c a").unwrap().items() == values.map(Value::bulk)).then_some(())
        });
    };
    increment(&mut conns, 0);
    follow(group, &format!("redis://{}", nodes[1].addr));
    increment(&mut conns, 0);
    wait_for(["2"; 3]);

    wait_until("the replica takes over", || {
        conns[3].cmd("CLUSTER FAILOVER").unwrap();
        std::thread::sleep(std::time::Duration::from_millis(300));
        (conns[3].info("replication", "role") == "master").then_some(())
    });
    increment(&mut conns, 3);
    wait_for(["3"; 3]);

    run(&mut conns[2], &[&format!("CLUSTER SETSLOT 7365 IMPORTING {}", ids[1])]);
    run(
        &mut conns[1],
        &[
            &format!("CLUSTER SETSLOT 7365 MIGRATING {}", ids[2]),
            &format!("MIGRATE 127.0.0.1 {} c 0 5000", nodes[2].addr.port()),
        ],
    );
    [2, 1, 3].into_iter().for_each(|at| run(&mut conns[at], &[&format!("CLUSTER SETSLOT 7365 NODE {}", ids[2])]));
    run(&mut conns[2], &["INCR c"]);
    wait_for(["3", "4", "3"]);
    wait_until("the link has the new slots", || {
        quorate(group, "follow verify").ok().filter(|said| said.contains("3 keys: 0 differ"))
    });
    wait_until("all nodes agree on them", || quorate(group, "follow promote").ok());
    assert!(conns[2].cmd("INCR a").unwrap().error().unwrap().starts_with("NOREPLICAS"));
    assert_eq!(group.members[0].conn().cmd("FCALL one 0").unwrap(), Value::Int(1));
}

#[test]
fn a_replica_continues_on_another_member_without_a_full_sync() {
    let (mut ports, mut group) = (PortBlock::take(), group(3, "--change-log yes"));
    let redis = RedisServer::start(&mut ports, &[]);
    let (leader, follower) = (group.leader(), group.follower());
    let mut conn = group.members[follower].conn();
    fill(&mut conn);
    if redis.conn().cmd("HPERSIST h FIELDS 1 f").unwrap().error().is_some() {
        run(&mut conn, &["HPERSIST h FIELDS 1 f", "HPERSIST H FIELDS 2 7 2999"]);
    }
    replicate(&redis, group.members[leader].client);
    group.members[leader].kill();
    // More than a member keeps in memory.
    (0..8).for_each(|n| run(&mut conn, &[&format!("SET big{n} {}", "x".repeat(1 << 20))]));
    run(&mut conn, &["SPOP S 5", "EXPIRE s 1000", "SET last 1"]);
    replicate(&redis, group.members[follower].client);
    wait_until("the replica has all", || (redis.conn().cmd("EXISTS last").unwrap() == Value::Int(1)).then_some(()));
    assert_same(redis.addr, group.members[follower].client);
    let said = group.members[follower].output();
    assert!(said.contains("a replica continues") && !said.contains("sending all data"), "{said}");
}

#[test]
fn a_link_uses_tls_and_verifies_the_source() {
    let (mut ports, group) = (PortBlock::take(), group(1, ""));
    let certificate = |name: &str| {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        [("crt", made.cert.pem()), ("key", made.signing_key.serialize_pem())].map(|(suffix, pem)| {
            let path = format!("{}/{name}.{suffix}", group.root().display());
            std::fs::write(&path, pem).map(|()| path).unwrap()
        })
    };
    let ([cert, key], [other, _], port) = (certificate("source"), certificate("other"), ports.next_port().to_string());
    let settings =
        [SOURCE[0], ("tls-port", &port), ("tls-cert-file", &cert), ("tls-key-file", &key), ("tls-ca-cert-file", &cert)];
    let redis = RedisServer::start(&mut ports, &settings);
    run(&mut redis.conn(), &["SET a 1"]);
    let source = |host: &str, authority: &str| {
        format!("rediss://{host}:{port} --source-cacert {authority} --source-cert {cert} --source-key {key}")
    };
    for wrong in [source("localhost", &other), source("127.0.0.1", &cert)] {
        assert!(quorate(&group, &format!("follow start {wrong}")).unwrap_err().contains("certificate"));
    }
    follow(&group, &source("localhost", &cert));
    assert_same(redis.addr, group.members[0].client);
}

#[test]
fn a_scan_endangers_neither_its_source_nor_its_copy() {
    let (mut ports, group) = (PortBlock::take(), group(1, ""));
    let settings = [("notify-keyspace-events", "KA"), ("rename-command", "FUNCTION "), ("rdbcompression", "no")];
    let mut redis = RedisServer::start(&mut ports, &settings);
    let (mut theirs, keys) = (redis.conn(), || group.members[0].conn().cmd("DBSIZE").unwrap().as_int());
    run(
        &mut theirs,
        &["ACL SETUSER ann on >pw ~* &* +@all -dump", "EVAL \"for n = 1, 500 do redis.call('set', n, n) end\" 0"],
    );
    assert!(
        quorate(&group, &format!("follow start --scan ann:pw@{}", redis.addr)).unwrap_err().contains("answers DUMP")
    );
    follow(&group, &format!("--scan {}", redis.addr));
    let large = "EVAL \"for n = 501, 540 do redis.call('setrange', n, 200000, 'x') end\" 0";
    run(&mut theirs, &["CONFIG SET client-output-buffer-limit \"normal 3mb 0 0\"", large]);
    wait_until("it has the large values", || (keys() == Some(540)).then_some(()));
    assert_eq!(group.members[0].output().matches("the link scans its source").count(), 1, "replies have piled up");

    redis.restart(&[]);
    wait_for_status(&group, "has lost most of its keys");
    assert_eq!(keys(), Some(540));
    quorate(&group, "follow resume").unwrap();
    wait_for_status(&group, "following");
    assert_eq!(keys(), Some(0));

    run(&mut redis.conn(), &["CONFIG SET notify-keyspace-events K"]);
    assert!(quorate(&group, "follow promote --writers-stopped").is_err());
}

/// Valkey rejects them.
#[test]
fn a_replica_gets_hexadecimal_scores_in_decimal() {
    let (mut ports, group) = (PortBlock::take(), sharded(1, 1, "--change-log yes"));
    let (replica, mut conn) = (RedisServer::start(&mut ports, &[]), group.members[0].conn());
    replicate(&replica, group.members[0].client);
    let scores = ["ZADD z CH 0x10 0xab -0X1p-1 b 3 c", "ZINCRBY z 0x1 0xab", "GEOADD g NX 0x10 0x11 0x12"];
    let ranges =
        ["ZRANGESTORE 0x1 z (0x2 0xff BYSCORE", "ZUNIONSTORE u 2 z 0x1 WEIGHTS 0x2 0x3", "ZREMRANGEBYSCORE z 0x2 (0x4"];
    run(&mut conn, &[scores, ranges].concat());
    assert_same(replica.addr, group.members[0].client);
}
