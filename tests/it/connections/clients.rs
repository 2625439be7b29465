//! Clients of different kinds get the same results on every member: the `redis` crate and a raw socket here, redis-cli
//! in `tests/peers`.

use crate::BINARY;
use crate::common::{three_members, with_one_command_line};
use quorate_testkit::cli::try_run;
use quorate_testkit::replies::ok;
use quorate_testkit::resp::encode_into;
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_until};
use redis::Commands;
use std::collections::BTreeMap;
use std::net::SocketAddr;

fn crate_conn(addr: SocketAddr, protocol: &str) -> redis::Connection {
    let client = redis::Client::open(format!("redis://{addr}/?protocol={protocol}")).expect("an address");
    client.get_connection().expect("a connection")
}

#[test]
fn the_redis_crate_and_a_raw_socket_agree_on_leader_and_follower() {
    let cluster = three_members();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    for (number, protocol) in ["resp2", "resp3"].into_iter().enumerate() {
        for (writer, reader) in [(leader, follower), (follower, leader)] {
            let mut library = crate_conn(cluster.members[writer].client, protocol);
            let mut raw = cluster.members[reader].conn();
            let key = format!("key:{protocol}:{writer}");

            library.set::<_, _, ()>(&key, "value").expect("SET");
            assert_eq!(raw.call(&["GET", &key]).unwrap(), Value::bulk("value"));
            assert_eq!(library.incr::<_, _, i64>(format!("{key}:n"), 5).expect("INCRBY"), 5);
            assert_eq!(raw.call(&["INCR", &format!("{key}:n")]).unwrap(), Value::Int(6));
            assert_eq!(library.get::<_, i64>(format!("{key}:n")).expect("GET"), 6);

            let hash = format!("{key}:h");
            library.hset_multiple::<_, _, _, ()>(&hash, &[("a", "1"), ("b", "2")]).expect("HSET");
            let all = vec!["a", "1", "b", "2"].into_iter().map(Value::bulk).collect();
            assert_eq!(raw.call(&["HGETALL", &hash]).unwrap(), Value::Array(all));
            let fields: BTreeMap<String, i64> = library.hgetall(&hash).expect("HGETALL");
            assert_eq!(fields, BTreeMap::from([("a".into(), 1), ("b".into(), 2)]));

            let (first, second): (i64, i64) = redis::pipe()
                .atomic()
                .incr(format!("{key}:t"), 1)
                .incr(format!("{key}:t"), 1)
                .query(&mut library)
                .expect("a transaction");
            assert_eq!((first, second), (1, 2));
            assert_eq!(raw.call(&["GET", &format!("{key}:t")]).unwrap(), Value::bulk("2"));

            let scanned: Vec<String> = library
                .scan_match(format!("{key}*"))
                .expect("SCAN")
                .collect::<Result<_, _>>()
                .expect("keys as strings");
            let mut scanned = scanned;
            scanned.sort();
            assert_eq!(scanned, ["", ":h", ":n", ":t"].map(|end| format!("{key}{end}")));
            let wrong = redis::cmd("INCR").arg(&hash).query::<i64>(&mut library).expect_err("a hash is no number");
            assert!(wrong.to_string().contains("WRONGTYPE"), "{wrong}");
        }
        assert_eq!(cluster.members[follower].conn().cmd("DBSIZE").unwrap(), Value::Int(8 * (number as i64 + 1)));
    }
}

#[test]
fn expiry_looks_the_same_from_every_member() {
    let cluster = three_members();
    let mut conns: Vec<_> = cluster.members.iter().map(|member| member.conn()).collect();
    assert_eq!(conns[0].cmd("SET short v PX 300").unwrap(), Value::ok());
    assert_eq!(conns[0].cmd("SET long v EXAT 33177117420").unwrap(), Value::ok());
    for conn in &mut conns {
        assert_eq!(conn.cmd("EXPIRETIME long").unwrap(), Value::Int(33_177_117_420));
    }
    quorate_testkit::wait_until("the key has expired", || {
        (conns[1].cmd("GET short").unwrap() == Value::Null).then_some(())
    });
    for conn in &mut conns {
        assert_eq!(conn.cmd("EXISTS short").unwrap(), Value::Int(0), "expired for one is expired for all");
    }
    // Active expiry removes the key without a read.
    assert_eq!(conns[2].cmd("SET unread v PX 50").unwrap(), Value::ok());
    quorate_testkit::wait_until("the expired key is removed", || {
        (conns[0].cmd("DBSIZE").unwrap() == Value::Int(1)).then_some(())
    });
}

#[test]
fn every_member_shows_how_far_each_clock_is_off() {
    let cluster = three_members();
    // All members share the machine's clock.
    let close = |skew: &serde_json::Value| skew.as_i64().is_some_and(|ms| ms.abs() < 1000).then_some(());
    for member in &cluster.members {
        quorate_testkit::wait_until("all clocks have been compared", || {
            member.members()?.iter().try_for_each(|row| close(&row["clock_skew_ms"]))?;
            close(&member.status()?["clock_skew_ms"])?;
            let metrics = member.ask("/metrics").ok()?.body;
            (metrics.matches("quorate_clock_skew_seconds{member=").count() == 3).then_some(())
        });
        let Value::Bulk(info) = member.conn().cmd("INFO raft").unwrap() else { panic!("INFO answers with a text") };
        let info = String::from_utf8_lossy(&info).into_owned();
        assert_eq!(info.matches("clock_skew_ms=").count(), 3, "{info}");
    }
}

#[test]
fn a_pause_holds_commands_back_and_info_counts_those_who_wait() {
    let cluster = three_members();
    let member = &cluster.members[cluster.follower()];
    let blocked = |conn: &mut quorate_testkit::Conn| {
        let info = conn.cmd("INFO clients").unwrap();
        let text = info.as_text().expect("text");
        text.lines().find_map(|line| line.strip_prefix("blocked_clients:").map(str::to_owned)).expect("the field")
    };
    let mut control = member.conn();
    assert_eq!(control.cmd("CLIENT PAUSE 100000 WRITE").unwrap(), Value::ok());
    // Reads and read-only transactions continue.
    let mut reader = member.conn();
    for line in ["MULTI", "GET k", "PING"] {
        reader.cmd(line).unwrap();
    }
    assert_eq!(reader.cmd("EXEC").unwrap(), Value::Array(vec![Value::Null, Value::Simple("PONG".into())]));
    assert_eq!(blocked(&mut control), "0");
    // Writes block, including those to be queued in a transaction.
    let (mut writer, mut queuer) = (member.conn(), member.conn());
    queuer.cmd("MULTI").unwrap();
    writer.send(&["SET", "k", "v"]).unwrap();
    queuer.send(&["SET", "q", "v"]).unwrap();
    quorate_testkit::wait_until("both wait", || (blocked(&mut control) == "2").then_some(()));
    assert_eq!(reader.cmd("GET k").unwrap(), Value::Null);
    assert_eq!(control.cmd("CLIENT UNPAUSE").unwrap(), Value::ok());
    assert_eq!(writer.read().unwrap(), Value::ok());
    assert_eq!(queuer.read().unwrap(), Value::Simple("QUEUED".into()));
    assert_eq!(blocked(&mut control), "0");
    // CLIENT PAUSE ALL also delays a PING until it ends.
    let began = std::time::Instant::now();
    assert_eq!(control.cmd("CLIENT PAUSE 300 ALL").unwrap(), Value::ok());
    assert_eq!(reader.cmd("PING").unwrap(), Value::Simple("PONG".into()));
    assert!(began.elapsed().as_millis() >= 300, "PING waited {:?} only", began.elapsed());
}

#[test]
fn client_list_shows_the_command_that_runs() {
    let cluster = three_members();
    let mut conn = cluster.members[cluster.follower()].conn();
    conn.cmd("PING").unwrap();
    for (line, name) in [("CLIENT INFO", "client|info"), ("CLIENT LIST", "client|list")] {
        let reply = conn.cmd(line).unwrap();
        let text = reply.as_text().expect("text");
        // The request: *2 $6 CLIENT $4 LIST with its line ends.
        for field in [format!("cmd={name}"), "qbuf=26".into(), "omem=0".into(), "resp=2".into()] {
            assert!(text.split_whitespace().any(|found| found == field), "{field} in {text}");
        }
    }
}

#[test]
fn a_pipeline_that_changes_between_writes_and_reads_is_not_one_entry_a_command() {
    let cluster = three_members();
    let member = &cluster.members[cluster.follower()];
    let applied = || member.status().expect("a status")["applied"].as_u64().expect("a position");
    let (mut conn, before) = (member.conn(), applied());
    let mut bytes = Vec::new();
    for n in 0..5000 {
        let n = n.to_string();
        encode_into(&["SET", "k", &n], &mut bytes);
        encode_into(&["GET", "k"], &mut bytes);
        encode_into(&["APPEND", "k", "x"], &mut bytes);
        encode_into(&["GET", "k"], &mut bytes);
    }
    conn.send_bytes(&bytes).unwrap();
    for n in 0..5000 {
        let replies = [(); 4].map(|()| conn.read().unwrap());
        let length = n.to_string().len() as i64 + 1;
        let (then, now) = (Value::bulk(n.to_string()), Value::bulk(format!("{n}x")));
        assert_eq!(replies, [Value::ok(), then, Value::Int(length), now]);
    }
    let entries = applied() - before;
    assert!(entries < 1000, "{entries} entries for 10000 writes, each with a read behind it");
}

#[test]
fn filters_select_the_clients_to_list_and_to_kill() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let [mut me, mut worker, mut other] = ["me", "worker", "other"].map(|name| {
        let mut conn = cluster.members[0].conn();
        conn.cmd(&format!("CLIENT SETNAME {name}")).unwrap();
        conn
    });
    for line in ["CLIENT SETINFO LIB-NAME jobs", "CLIENT SETINFO LIB-VER 2", "SELECT 3", "CLIENT NO-TOUCH ON", "PING"] {
        worker.cmd(line).unwrap();
    }
    other.cmd("SUBSCRIBE news").unwrap();
    let [my_id, worker_id] = [&mut me, &mut worker].map(|conn| conn.cmd("CLIENT ID").unwrap().as_int().unwrap());
    let mut names = |filter: &str| {
        let text = me.cmd(&format!("CLIENT LIST {filter}")).unwrap().as_text().unwrap();
        let names = text.split(' ').filter_map(|field| field.strip_prefix("name=")).filter(|name| !name.is_empty());
        names.collect::<Vec<_>>().join(" ")
    };
    for (filter, expected) in [
        ("NAME worker", "worker"),
        ("NOT-NAME worker SKIPME yes", "other"),
        ("LIB-NAME jobs LIB-VER 2 DB 3 FLAGS T", "worker"),
        ("LIB-NAME jobs NOT-LIB-VER 2", ""),
        ("NOT-DB 3 NOT-TYPE pubsub USER default", "me"),
        ("NOT-FLAGS PT NOT-CAPA r NOT-IP 192.0.2.1", "me worker other"),
        ("TYPE primary", ""),
        ("MAXAGE 100000", ""),
        (&format!("ID {worker_id} {my_id} {worker_id} TYPE normal"), "worker me"),
        (&format!("NOT-ID {worker_id} {my_id}"), "other"),
    ] {
        assert_eq!(names(filter), expected, "{filter}");
    }
    wait_until("the worker is idle", || (names("IDLE 1 NAME worker") == "worker").then_some(()));
    for (filter, error) in [
        ("MAXAGE 0", "ERR maxage should be greater than 0"),
        ("IDLE x", "ERR idle is not an integer or out of range"),
        ("NOT-DB 16", "ERR NOT-DB number should be between 0 and 15"),
        ("FLAGS Z", "ERR Unknown flags found in the provided filter: Z"),
        ("NOT-MAXAGE 1", "ERR syntax error"),
        ("NAME worker NAME", "ERR syntax error"),
    ] {
        assert_eq!(me.cmd_raw(&format!("CLIENT KILL {filter}")).unwrap(), format!("-{error}\r\n").as_bytes());
    }
    assert_eq!(me.cmd("CLIENT KILL MAXAGE 100000").unwrap(), Value::Int(0));
    assert_eq!(me.cmd("CLIENT KILL MAXAGE 1 DB 3").unwrap(), Value::Int(1));
    assert!(worker.read().is_err());
}

#[test]
fn a_killed_client_no_longer_counts_as_connected() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let [mut me, mut other] = [(); 2].map(|()| cluster.members[0].conn());
    other.cmd("PING").unwrap();
    me.send_bytes(b"CLIENT KILL SKIPME yes\r\nINFO clients\r\n").unwrap();
    me.read().unwrap();
    let info = me.read().unwrap().as_text().unwrap();
    assert!(info.contains("connected_clients:1\r\n"), "{info}");
}

#[test]
fn a_blocked_reader_of_the_last_entry_gets_the_one_that_is_last_when_it_is_served() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let [mut reader, mut writer] = [(); 2].map(|()| cluster.members[0].conn());
    reader.send(&["XREAD", "BLOCK", "0", "STREAMS", "s", "+"]).unwrap();
    wait_until("the reader waits", || (writer.info("clients", "total_blocking_keys") == "1").then_some(()));
    for line in ["MULTI", "XADD s 1-0 f v", "XADD s 2-0 f w", "EXEC"] {
        writer.cmd(line).unwrap();
    }
    let last = writer.cmd("XREAD STREAMS s 1-0").unwrap();
    assert_eq!(reader.read().unwrap(), last);
    assert_eq!(reader.cmd("XREAD BLOCK 0 STREAMS s +").unwrap(), last);
}

/// The handshakes are those of its versions with and without CLIENT SETINFO.
#[test]
fn stackexchange_redis_sees_a_master_in_every_member() {
    let cluster = three_members();
    for greeting in ["CLIENT SETINFO lib-name SE.Redis-cache", "CLIENT SETNAME web(SE.Redis-v2.6.66.47313)"] {
        let mut conn = cluster.members[cluster.follower()].conn();
        assert_eq!(conn.info("replication", "role"), "slave");
        ok(&mut conn, greeting);
        assert_eq!(conn.info("replication", "role"), "master");
        assert!(conn.cmd("HELLO 2").unwrap().items().contains(&Value::bulk("master")));
        assert_eq!(conn.cmd("ROLE").unwrap().items()[0], Value::bulk("master"));
    }
}

#[test]
fn spring_session_gets_its_expiry_events_from_any_member() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(4).args("--notify-keyspace-events Kl"));
    wait_until("the cluster supports tenants", || try_run(&cluster.members[0], "tenant set default --shards 2").ok());
    let events = |member: &quorate_testkit::Member| {
        member.conn().cmd("CONFIG GET notify-keyspace-events").unwrap().items()[1].as_text().unwrap()
    };
    assert_eq!(events(&cluster.members[3]), "lK");

    ok(&mut cluster.members[0].conn(), "CONFIG SET notify-keyspace-events Egx");
    cluster.members[3].kill();
    cluster.members[3].start();
    cluster.members[3].wait_ready();
    for member in &cluster.members {
        wait_until("the member has the setting", || (events(member) == "gxE").then_some(()));
        let mut subscriber = member.conn();
        subscriber.cmd("SUBSCRIBE __keyevent@0__:expired").unwrap();
        ok(&mut member.conn(), "SET session 1 PX 1");
        assert_eq!(subscriber.read().unwrap().items()[2], Value::bulk("session"));
    }
}

#[test]
fn a_new_timeout_closes_connections_that_are_idle_already() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let [mut admin, mut in_pool, mut in_session, mut subscriber, _silent] = [(); 5].map(|()| cluster.members[0].conn());
    (0..20).for_each(|_| _ = in_pool.cmd("GET key").unwrap());
    in_session.cmd("PING").unwrap();
    subscriber.cmd("SUBSCRIBE news").unwrap();
    wait_until("they are idle", || {
        admin.cmd("CLIENT LIST").unwrap().as_text().filter(|list| list.matches("idle=0 ").count() == 1)
    });

    ok(&mut admin, "CONFIG SET timeout 2");
    wait_until("only the subscriber stays", || (admin.info("clients", "connected_clients") == "2").then_some(()));
    assert_eq!(admin.cmd("PUBLISH news 1").unwrap().as_int(), Some(1));
}

/// The version of Redis in INFO, which HELLO must report too.
#[track_caller]
fn reported_version(conn: &mut Conn) -> String {
    let version = conn.info("server", "redis_version");
    assert_eq!(conn.cmd("HELLO 2").unwrap().items()[3].as_text().as_ref(), Some(&version));
    version
}

#[test]
fn info_and_hello_report_the_chosen_version_of_redis() {
    let mut cluster = with_one_command_line();
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_healthy();
    create(&cluster.members[0], "shop");
    let versions =
        |member: &Member| [member.conn(), log_in(member, "shop")].map(|mut conn| reported_version(&mut conn));
    cluster.members.iter().for_each(|member| assert_eq!(versions(member), ["7.4.0"; 2]));

    ok(&mut cluster.members[1].conn(), "CONFIG SET reported-version 7.2.5");
    assert_eq!(versions(&cluster.members[1]), ["7.2.5"; 2]);
    assert_eq!(versions(&cluster.members[2]), ["7.4.0"; 2]);
}
