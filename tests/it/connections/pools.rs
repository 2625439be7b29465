//! Plain connections that one task serves together: each keeps its own replies, order, limits and statistics.

use crate::common::{group, one_member, three_members};
use quorate_testkit::figures::{metric, pooled_commands};
use quorate_testkit::flash::wait_for_level;
use quorate_testkit::replies::{fails, ok};
use quorate_testkit::resp::encode;
use quorate_testkit::tenants::{create, log_in, reshard};
use quorate_testkit::{Cluster, Conn, Value, wait_until};

/// Writes until a pool serves the connection.
fn pool(conn: &mut Conn, observer: &mut Conn) {
    wait_until("a pool serves the connection", || {
        let before = pooled_commands(observer);
        assert_eq!(conn.cmd("DEL nothing").unwrap(), Value::Int(0));
        (pooled_commands(observer) > before).then_some(())
    });
}

/// Sends a line on each connection while the member stands still, so that one round gets all. Returns the replies.
fn at_once(cluster: &mut Cluster, member: usize, conns: &mut [Conn], line: impl Fn(usize) -> String) -> Vec<Value> {
    let mut observer = cluster.members[member].conn();
    conns.iter_mut().for_each(|conn| pool(conn, &mut observer));
    cluster.members[member].pause();
    for (at, conn) in conns.iter_mut().enumerate() {
        conn.send(&line(at).split(' ').collect::<Vec<_>>()).unwrap();
    }
    cluster.members[member].resume();
    conns.iter_mut().map(|conn| conn.read().unwrap()).collect()
}

fn is_closed(conn: &mut Conn) -> bool {
    conn.read_to_end().is_ok_and(|rest| rest.is_empty())
}

#[test]
fn clients_that_share_a_round_get_their_own_replies() {
    let mut cluster = three_members();
    for (prefix, member) in [("a", cluster.leader()), ("b", cluster.follower())] {
        let mut conns: Vec<Conn> = (0..20).map(|_| cluster.members[member].conn()).collect();
        ok(&mut conns[7], &format!("SET {prefix}7 text"));
        ok(&mut conns[8], "SELECT 1");
        conns[9].cmd("HELLO 3").unwrap();
        let written = at_once(&mut cluster, member, &mut conns, |at| format!("INCRBY {prefix}{at} {at}"));
        let read = at_once(&mut cluster, member, &mut conns, |at| format!("GET {prefix}{at}"));
        for at in (0..20).filter(|at| *at != 7) {
            assert_eq!((&written[at], &read[at]), (&Value::Int(at as i64), &Value::bulk(at.to_string())));
        }
        assert!(written[7].error().is_some_and(|error| error.contains("not an integer")), "{:?}", written[7]);
        assert_eq!(read[7], Value::bulk("text"));
        assert_eq!(conns[0].cmd(&format!("EXISTS {prefix}8")).unwrap(), Value::Int(0));
        assert_eq!(conns[9].cmd_raw("GET missing").unwrap(), b"_\r\n");
        let stats = conns[0].info("commandstats", "cmdstat_incrby");
        assert!(stats.starts_with("calls=20,") && stats.contains("failed_calls=1"), "{stats}");
    }
}

#[test]
fn no_client_uses_up_the_write_memory_limit_of_another() {
    let mut cluster = one_member("");
    let mut conns: Vec<Conn> = (0..8).map(|_| cluster.members[0].conn()).collect();
    ok(&mut conns[0], "CONFIG SET write-memory-limit 10mb");
    assert_eq!(conns[0].cmd("SETRANGE k 3999999 x").unwrap(), Value::Int(4_000_000));
    let replies = at_once(&mut cluster, 0, &mut conns, |at| format!("BITOP NOT d{at} k"));
    assert_eq!(replies, vec![Value::Int(4_000_000); 8]);
}

#[test]
fn scripts_that_share_a_unit_run_once_and_keep_their_own_limits() {
    // One call uses up the work limit, so its unit defers the later ones.
    const SCRIPT: &str = "for\ti=1,ARGV[1]\tdo\tend\treturn{redis.call('INCR',KEYS[1]),KEYS[1]:rep(ARGV[2])}";
    let mut cluster = one_member("");
    let mut conns: Vec<Conn> = (0..12).map(|_| cluster.members[0].conn()).collect();
    ok(&mut conns[0], "CONFIG SET script-work-limit 50");
    assert!(conns[0].call(&["EVAL", SCRIPT, "1", "known", "1", "1"]).unwrap().error().is_none());
    let (loops, length) = (|at| if at == 5 { 1_000_000_000 } else { 300_000 }, |at| if at == 1 { 200_000 } else { 1 });
    let replies =
        at_once(&mut cluster, 0, &mut conns, |at| format!("EVAL {SCRIPT} 1 k{at} {} {}", loops(at), length(at)));
    assert!(replies[5].error().is_some_and(|error| error.contains("script-work-limit")), "{:?}", replies[5]);
    for at in (0..12).filter(|at| *at != 5) {
        assert!(
            replies[at] == Value::Array(vec![Value::Int(1), Value::bulk(format!("k{at}").repeat(length(at)))]),
            "{at}"
        );
        assert_eq!(conns[at].cmd(&format!("GET k{at}")).unwrap(), Value::bulk("1"));
    }
}

/// Otherwise the reply would take in those of the next clients. The argument varies the moment of the collection.
#[test]
fn the_reply_of_a_script_is_complete_if_its_weak_table_is_collected() {
    const SCRIPT: &str = "local d={x=1} for i=1,60 do d={d,x=1} end local t=setmetatable({d,{},{}},{__mode='v'}) \
        local r={map=t} local k for i=1,tonumber(ARGV[1]) do k={k} end return r";
    let cluster = one_member("");
    let mut conn = cluster.members[0].conn();
    for garbage in (0..2000).step_by(10) {
        let requests = [encode(&["EVAL", SCRIPT, "0", &garbage.to_string()]), encode(&["PING"])];
        conn.send_bytes(&requests.concat()).unwrap();
        assert!(conn.read_raw().unwrap().starts_with(b"*"));
        assert_eq!(conn.read_raw().unwrap(), b"+PONG\r\n");
    }
}

#[test]
fn long_replies_and_unread_ones_concern_only_their_client() {
    let mut cluster = one_member("");
    let mut conns: Vec<Conn> = (0..6).map(|_| cluster.members[0].conn()).collect();
    let values = [10, 3 << 20, 20, 200 << 10, 200 << 10, 30].map(|bytes| "v".repeat(bytes));
    for (at, value) in values.iter().enumerate() {
        assert_eq!(conns[0].call(&["SET", &format!("k{at}"), value]).unwrap(), Value::ok());
    }
    let expected: Vec<Value> = values.iter().map(Value::bulk).collect();
    assert!(at_once(&mut cluster, 0, &mut conns, |at| format!("GET k{at}")) == expected);

    let [slow, other, observer, ..] = &mut conns[..] else { unreachable!() };
    pool(slow, observer);
    slow.send_bytes(&[encode(&["GET", "k3"]), encode(&["GET", "k0"])].concat().repeat(100)).unwrap();
    assert_eq!(other.cmd("GET k2").unwrap(), expected[2]);
    for _ in 0..100 {
        assert!(slow.read().unwrap() == expected[3] && slow.read().unwrap() == expected[0]);
    }
    assert!(at_once(&mut cluster, 0, &mut conns, |at| format!("GETDEL k{at}")) == expected);
}

#[test]
fn a_slow_reader_keeps_only_its_own_reply_in_memory() {
    const GET: &str = "EVAL redis.call('INCR','n')return(redis.call('GET','k')) 0";
    let mut cluster = one_member("");
    let (mut conns, mut observer): (Vec<Conn>, _) =
        ((0..12).map(|_| cluster.members[0].conn()).collect(), cluster.members[0].conn());
    observer.call(&GET.split(' ').collect::<Vec<_>>()).unwrap();
    observer.cmd("SETRANGE k 12000000 x").unwrap();
    conns.iter_mut().for_each(|conn| pool(conn, &mut observer));
    cluster.members[0].pause();
    conns.iter_mut().for_each(|conn| conn.send(&GET.split(' ').collect::<Vec<_>>()).unwrap());
    cluster.members[0].resume();
    conns[1..].iter_mut().for_each(|conn| assert!(conn.read_raw().unwrap().len() > 12_000_000));
    wait_until("the other replies are freed", || {
        (observer.info("memory", "used_memory").parse::<u64>().unwrap() < 80 << 20).then_some(())
    });
}

#[test]
fn requests_may_be_cut_and_mixed_anywhere() {
    let cluster = one_member("");
    let (mut conn, mut observer) = (cluster.members[0].conn(), cluster.members[0].conn());
    let requests = [encode(&["INCR", "n"]), encode(&["GET", "n"]), b"PING\r\n".to_vec()].concat();
    for cut in 1..requests.len() {
        pool(&mut conn, &mut observer);
        conn.send_bytes(&requests[..cut]).unwrap();
        observer.cmd("PING").unwrap();
        conn.send_bytes(&requests[cut..]).unwrap();
        assert_eq!(
            [conn.read().unwrap(), conn.read().unwrap()],
            [Value::Int(cut as i64), Value::bulk(cut.to_string())]
        );
        assert_eq!(conn.read_raw().unwrap(), b"+PONG\r\n");
    }
}

#[test]
fn changes_by_other_clients_reach_a_pooled_connection() {
    let cluster = one_member("");
    let (mut conn, mut admin) = (cluster.members[0].conn(), cluster.members[0].conn());
    wait_until("the group supports users", || {
        (admin.cmd("ACL SETUSER u on >p +@all ~*").unwrap() == Value::ok()).then_some(())
    });
    ok(&mut conn, "AUTH u p");
    pool(&mut conn, &mut admin);
    assert!(admin.cmd("CLIENT LIST").unwrap().as_text().unwrap().contains("cmd=del user=u"));

    ok(&mut admin, "ACL SETUSER u -get");
    fails(&mut conn, "GET k", "NOPERM");
    pool(&mut conn, &mut admin);
    fails(&mut conn, "GET k", "NOPERM");

    pool(&mut conn, &mut admin);
    ok(&mut admin, "CLIENT PAUSE 600000 WRITE");
    conn.send(&["SET", "k", "v"]).unwrap();
    wait_until("the write waits", || (admin.info("clients", "blocked_clients") == "1").then_some(()));
    assert_eq!(admin.cmd("EXISTS k").unwrap(), Value::Int(0));
    ok(&mut admin, "CLIENT UNPAUSE");
    assert_eq!(conn.read().unwrap(), Value::ok());

    pool(&mut conn, &mut admin);
    let mut monitor = cluster.members[0].conn();
    ok(&mut monitor, "MONITOR");
    assert_eq!(conn.cmd("STRLEN k").unwrap(), Value::Int(1));
    assert!(monitor.read().unwrap().as_text().unwrap().ends_with(r#""STRLEN" "k""#));
    drop(monitor);

    pool(&mut conn, &mut admin);
    assert_eq!(admin.cmd("CLIENT KILL USER u").unwrap(), Value::Int(1));
    assert!(is_closed(&mut conn));
}

#[test]
fn a_pooled_connection_times_out() {
    let cluster = one_member("--timeout 2");
    let mut conn = cluster.members[0].conn();
    pool(&mut conn, &mut cluster.members[0].conn());
    assert!(is_closed(&mut conn));
}

#[test]
fn clients_that_share_the_unit_of_a_shard_keep_their_own_replies_and_limits() {
    let mut cluster = three_members();
    reshard(&cluster.members[0], "default 3");
    ok(&mut cluster.members[0].conn(), "CONFIG SET write-memory-limit 10mb");
    cluster.members[0].conn().cmd("SETRANGE {t}k 3999999 x").unwrap();

    for member in 0..3 {
        let mut conns: Vec<Conn> = (0..8).map(|_| cluster.members[member].conn()).collect();
        let mut all = |line: &dyn Fn(usize) -> String| at_once(&mut cluster, member, &mut conns, line);
        assert_eq!(all(&|at| format!("INCRBY n{member}:{at} {at}")), Vec::from_iter((0..8).map(Value::Int)));
        assert_eq!(
            all(&|at| format!("GET n{member}:{at}")),
            Vec::from_iter((0..8).map(|at| Value::bulk(at.to_string())))
        );
        assert_eq!(all(&|at| format!("BITOP NOT {{t}}d{at} {{t}}k")), vec![Value::Int(4_000_000); 8]);

        // Together they exceed what a shard returns at once.
        let lengths = all(&|at| format!("GETRANGE {{t}}k 1 {}", 100_000 + at));
        assert!(lengths.iter().map(|reply| reply.as_text().unwrap().len()).eq(100_000..100_008));
    }
}

#[test]
fn large_reads_on_shards_count_one_hit_each() {
    let cluster = one_member("");
    reshard(&cluster.members[0], "default 4");
    let mut conn = cluster.members[0].conn();
    let mut observer = cluster.members[0].conn();
    ok(&mut observer, "CONFIG SET pipeline-order key");

    // Each key is in another shard. The last value needs a long read.
    let value = |key: &str| key.repeat(if key == "c" { 2_000_000 } else { 100_000 });
    for key in ["a", "b", "c"] {
        assert_eq!(observer.call(&["SET", key, &value(key)]).unwrap(), Value::ok());
    }

    for first in ["a", "b", "c"] {
        pool(&mut conn, &mut observer);
        ok(&mut observer, "CONFIG RESETSTAT");
        let mut keys = ["a"; 20];
        keys[0] = first;
        conn.send_bytes(&Vec::from_iter(keys.iter().flat_map(|key| encode(&["GET", key])))).unwrap();
        for key in &keys {
            assert!(conn.read().unwrap() == Value::bulk(value(key)), "the reply to GET {key}");
        }
        assert_eq!(observer.info("stats", "keyspace_hits"), "20", "{keys:?}");
    }
}

/// Has many clients of a member write a key and read it, until pools have served reads in 20 such steps.
fn read_own_writes_in_pools(cluster: &Cluster, member: usize) {
    let mut observer = cluster.members[member].conn();
    let mut conns: Vec<Conn> = (0..16).map(|_| cluster.members[member].conn()).collect();
    let mut step = 0;

    // One pooled read is enough for a step, because a slow member leaves some to their sessions.
    let mut steps_with_pooled_reads = 0;
    wait_until("pools have served reads", || {
        step += 1;
        let value = step.to_string();
        let mut send_on_each = |command: &str, rest: &[&str]| {
            for (at, conn) in conns.iter_mut().enumerate() {
                conn.send(&[&[command, &format!("own{member}:{at}")][..], rest].concat()).unwrap();
            }
            Vec::from_iter(conns.iter_mut().map(|conn| conn.read().unwrap()))
        };

        assert_eq!(send_on_each("SET", &[&value]), vec![Value::ok(); 16]);
        let before = pooled_commands(&mut observer);
        assert_eq!(send_on_each("GET", &[]), vec![Value::bulk(&value); 16]);

        steps_with_pooled_reads += usize::from(pooled_commands(&mut observer) > before);
        (steps_with_pooled_reads >= 20).then_some(())
    });
}

#[test]
fn pools_serve_local_reads_that_see_their_own_writes() {
    let cluster = group(3, "--read-mode local");
    (0..3).for_each(|member| read_own_writes_in_pools(&cluster, member));

    reshard(&cluster.members[0], "default 3");
    (0..3).for_each(|member| read_own_writes_in_pools(&cluster, member));
}

#[test]
fn pools_serve_quorum_reads_on_leaders_and_followers() {
    let cluster = group(3, "--read-mode quorum");
    (0..3).for_each(|member| read_own_writes_in_pools(&cluster, member));

    reshard(&cluster.members[0], "default 3");
    (0..3).for_each(|member| read_own_writes_in_pools(&cluster, member));
}

#[test]
fn a_pooled_local_read_needs_no_other_member() {
    let mut cluster = group(3, "--read-mode local");
    let follower = cluster.follower();
    let mut observer = cluster.members[follower].conn();
    let mut conn = cluster.members[follower].conn();
    ok(&mut conn, "SET k v");
    assert_eq!(conn.cmd("GET k").unwrap(), Value::bulk("v"));

    cluster.members.iter_mut().enumerate().filter(|(at, _)| *at != follower).for_each(|(_, member)| member.kill());
    wait_until("a pool serves the read", || {
        let before = pooled_commands(&mut observer);
        assert_eq!(conn.cmd("GET k").unwrap(), Value::bulk("v"));
        (pooled_commands(&mut observer) > before).then_some(())
    });
}

#[test]
fn each_pooled_quorum_read_passes_a_barrier() {
    const BARRIERS: &str = "quorate_read_barrier_seconds_count";
    let cluster = one_member("--read-mode quorum");
    let member = &cluster.members[0];
    let mut observer = member.conn();
    let mut conn = member.conn();
    pool(&mut conn, &mut observer);

    let barriers_before = metric(member, BARRIERS);
    let pooled_before = pooled_commands(&mut observer);
    for _ in 0..50 {
        assert_eq!(conn.cmd("GET missing").unwrap(), Value::Null);
    }
    assert!(metric(member, BARRIERS) >= barriers_before + 50.0);
    assert!(pooled_commands(&mut observer) > pooled_before);
}

#[test]
fn a_pool_serves_clients_below_a_rate_cap_and_lets_none_exceed_it() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    wait_for_level(member);
    create(member, "capped --max-requests 1000000 --max-write-bytes 100kb");
    let mut observer = log_in(member, "capped");
    let mut conn = log_in(member, "capped");
    pool(&mut conn, &mut observer);

    // Each of these writes is within a client's portion, and takes the allowance of 80 ms.
    let value = "v".repeat(8 << 10);
    wait_until("the cap delays the client", || {
        assert_eq!(conn.call(&["SET", "k", &value]).unwrap(), Value::ok());
        (observer.info("all", "tenant_rate_delay_ms") != "0").then_some(())
    });
    pool(&mut conn, &mut observer);
}
