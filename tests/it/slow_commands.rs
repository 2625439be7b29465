//! Slow commands and long replies delay only their own client, and cost the group neither its leader nor a member.

use crate::BINARY;
use quorate_testkit::load::Load;
use quorate_testkit::resp::encode_into;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, wait_until};

/// Listing them takes about 100 ms in a debug build.
const KEYS: usize = 100_000;
const PIPELINE: usize = 128;

/// Members whose sessions share one thread, so that a blocked thread affects all clients. Writes have a long timeout.
fn with_keys(members: usize) -> Cluster {
    let cluster =
        Cluster::start(ClusterOptions::new(BINARY).members(members).args("--io-threads 1 --write-timeout 60s"));
    let mut conn = cluster.members[cluster.leader()].conn();
    for first in (0..KEYS).step_by(1000) {
        let mut line = vec!["MSET".to_owned()];
        (first..first + 1000).for_each(|n| line.extend([format!("key:{n}"), "v".to_owned()]));
        assert_eq!(conn.call(&line).unwrap(), Value::ok());
    }
    cluster
}

/// The current leader and its term.
fn reign(cluster: &Cluster) -> (Option<u64>, Option<u64>) {
    let status = cluster.members[cluster.leader()].status().expect("the leader's status");
    (status["leader"].as_u64(), status["term"].as_u64())
}

fn keys(conn: &mut Conn, count: usize) {
    let mut request = Vec::new();
    (0..count).for_each(|_| encode_into(&["KEYS", "nomatch*"], &mut request));
    conn.send_bytes(&request).unwrap();
}

#[test]
fn a_pipeline_of_slow_reads_unseats_no_leader() {
    let cluster = with_keys(3);
    let before = reign(&cluster);
    let load = Load::start(4, &cluster.addrs());
    let mut slow: Vec<Conn> = [cluster.leader(), cluster.follower()].map(|at| cluster.members[at].conn()).into();
    slow.iter_mut().for_each(|conn| keys(conn, PIPELINE));
    // Closing a connection cancels the rest of its pipeline.
    keys(&mut cluster.members[cluster.leader()].conn(), PIPELINE);
    for conn in &mut slow {
        for _ in 0..PIPELINE {
            assert_eq!(conn.read().unwrap(), Value::Array(Vec::new()));
        }
    }
    load.wait_progress(10);
    let books = load.stop();
    assert_eq!(reign(&cluster), before, "leader and term");
    assert_eq!(books.unknown(), 0, "nothing was in doubt");
    books.check(&mut cluster.members[0].conn());
}

#[test]
fn libraries_that_never_finish_loading_unseat_no_leader() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).args("--write-timeout 60s"));
    let before = reign(&cluster);
    let mut conn = cluster.members[cluster.leader()].conn();
    assert_eq!(conn.cmd("CONFIG SET script-work-limit 500").unwrap(), Value::ok());
    conn.cmd("MULTI").unwrap();
    for _ in 0..PIPELINE {
        conn.call(&["FUNCTION", "LOAD", "#!lua name=l\nwhile true do end"]).unwrap();
    }
    let reply = conn.cmd("EXEC").unwrap();
    assert!(
        reply.error().is_some_and(|error| error.starts_with("EXECABORT") && error.contains("script-work-limit")),
        "{reply:?}"
    );
    assert_eq!(conn.cmd("SET k v").unwrap(), Value::ok());
    assert_eq!(reign(&cluster), before, "leader and term");
}

#[test]
fn a_slow_write_unseats_no_leader_and_reads_go_on() {
    let cluster = with_keys(3);
    let before = reign(&cluster);
    let leader = &cluster.members[cluster.leader()];
    let (mut slow, mut quick) = (leader.conn(), leader.conn());
    assert_eq!(quick.cmd("SET k before").unwrap(), Value::ok());
    slow.cmd("MULTI").unwrap();
    slow.cmd("SET k after").unwrap();
    for _ in 0..PIPELINE {
        slow.cmd("KEYS nomatch*").unwrap();
    }
    slow.send(&["EXEC"]).unwrap();
    // No client has the reply of the write yet, so reads may still return the state before it.
    while quick.cmd("GET k").unwrap() == Value::bulk("before") {
        assert_eq!(quick.cmd("PING").unwrap(), Value::Simple("PONG".into()));
        assert!(leader.ask("/livez").unwrap().is_ok());
        assert_eq!(quick.info("keyspace", "db0").split(',').next(), Some(&*format!("keys={}", KEYS + 1)));
    }
    assert_eq!(slow.read().unwrap().items().len(), PIPELINE + 1);
    assert_eq!(reign(&cluster), before, "leader and term");
}

/// Peak memory of a process in bytes.
fn peak(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("the peak");
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1024
}

#[test]
fn long_replies_share_a_bounded_memory() {
    const LONGEST: usize = 512 << 20;
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let pid = cluster.members[0].process().pid();
    let member = &cluster.members[0];
    let mut conn = member.conn();
    let names: Vec<String> = (0..8).map(|n| format!("k{n}")).collect();
    for name in &names {
        let last = (LONGEST - 1).to_string();
        assert_eq!(conn.call(&["SETRANGE", name, &last, "x"]).unwrap(), Value::Int(LONGEST as i64));
    }
    let reply = conn.cmd(&format!("MGET {}", names.join(" "))).unwrap();
    assert!(reply.error().is_some_and(|text| text.contains("exceeds")), "{reply:?}");
    // One long reply fits. Others are rejected while it waits for its client, and short reads continue.
    let mut first = member.conn();
    first.send(&["GET", "k0"]).unwrap();
    // The reply is complete once its first byte arrives.
    first.stream().peek(&mut [0]).unwrap();
    let refused = |reply: &Value| reply.error().is_some_and(|text| text.starts_with("OOM "));
    let second = |conn: &mut Conn| conn.cmd("GETRANGE k1 0 400000000").unwrap();
    let reply = second(&mut conn);
    assert!(refused(&reply), "{:.100}", format!("{reply:?}"));
    assert_eq!(conn.cmd("STRLEN k1").unwrap(), Value::Int(LONGEST as i64));
    assert_eq!(first.read_raw().unwrap().len(), LONGEST + "$536870912\r\n\r\n".len());
    wait_until("there is room again", || (!refused(&second(&mut conn))).then_some(()));
    assert!(peak(pid) < 1 << 30, "{} MB", peak(pid) >> 20);
}

/// Together, the scripts take longer than `write-timeout`, unless the machine is very fast.
#[test]
fn commands_behind_slow_scripts_do_not_time_out() {
    const SCRIPT: &str = "redis.call('incr', 'runs') while true do end";
    let cluster = Cluster::start(ClusterOptions::new(BINARY).args("--write-timeout 1s --election-timeout-ms 1000"));
    let members = [cluster.leader(), cluster.follower()].map(|at| &cluster.members[at]);
    let send = |member: usize, line: &[&str]| {
        let mut conn = members[member % 2].conn();
        conn.send(line).unwrap();
        conn
    };
    assert_eq!(members[0].conn().cmd("CONFIG SET script-work-limit 600").unwrap(), Value::ok());
    let position = |field: &str| members[0].status().and_then(|status| status[field].as_u64());
    let mut scripts: Vec<Conn> = (0..5).map(|n| send(n, &["EVAL", SCRIPT, "0"])).collect();
    wait_until("a script is applied", || (position("committed") > position("applied")).then_some(()));
    let others: [(&[&str], Value); 3] =
        [(&["SET", "k", "v"], Value::ok()), (&["BLPOP", "queue", "0.01"], Value::Null), (&["WATCH", "k"], Value::ok())];
    let waiting = [0, 1].map(|member| others.each_ref().map(|(line, _)| send(member, line)));
    for conn in &mut scripts {
        let reply = conn.read().unwrap();
        assert!(reply.error().is_some_and(|error| error.contains("script-work-limit")), "{reply:?}");
    }
    for (mut conn, (line, expected)) in waiting.into_iter().flatten().zip(others.iter().cycle()) {
        assert_eq!(&conn.read().unwrap(), expected, "{line:?}");
    }
}

#[test]
fn a_pending_command_does_not_hold_invalidations_back() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let (mut cache, mut other) = (cluster.members[0].conn(), cluster.members[0].conn());
    assert_eq!(other.cmd("CONFIG SET script-work-limit 600000").unwrap(), Value::ok());
    cache.cmd("HELLO 3").unwrap();
    assert_eq!(cache.cmd("CLIENT TRACKING ON BCAST").unwrap(), Value::ok());
    let mut pipeline = Vec::new();
    encode_into(&["PING"], &mut pipeline);
    encode_into(&["EVAL_RO", "while true do end", "0"], &mut pipeline);
    cache.send_bytes(&pipeline).unwrap();
    cache.read().unwrap();
    other.cmd("INCR k").unwrap();
    assert_eq!(cache.read().unwrap().items().get(1), Some(&Value::Array(vec![Value::bulk("k")])));
}
