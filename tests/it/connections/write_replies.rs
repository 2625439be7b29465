//! No local limit of memory keeps the reply to a write from a client that reads it.

use quorate_testkit::cluster::hosts_of;
use quorate_testkit::replies::ok;
use quorate_testkit::resp::{encode_into, split_line};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, Conn, Value, wait_until};

use crate::common::group;

/// More than the buffers of a socket take.
const VALUE_BYTES: usize = 12 << 20;

fn start(members: usize) -> Cluster {
    group(members, "--reply-memory-limit 1mb --appendfsync no --write-timeout 60s")
}

fn number(conn: &mut Conn, field: &str) -> usize {
    conn.info("all", field).parse().unwrap()
}

fn set_large(conn: &mut Conn, key: &str) {
    let reply = conn.call(&["SETRANGE", key, &(VALUE_BYTES - 1).to_string(), "x"]).unwrap();
    assert_eq!(reply, Value::Int(VALUE_BYTES as i64));
}

/// Sends commands that are separated by `; ` as one pipeline. Their replies must have the large value, and no error.
#[track_caller]
fn assert_returns_value(conn: &mut Conn, lines: &str) {
    let mut request = Vec::new();
    lines.split("; ").for_each(|line| encode_into(&split_line(line), &mut request));
    conn.send_bytes(&request).unwrap();

    let read = |_| conn.read_raw().unwrap_or_else(|error| panic!("{lines}: {error}"));
    let replies = Vec::from_iter(lines.split("; ").map(read)).concat();
    assert!(replies.len() > VALUE_BYTES, "{lines}: {}", replies.escape_ascii());
    assert!(!replies[VALUE_BYTES..].contains(&b'-'), "{lines}");
}

#[test]
fn replies_beyond_a_tenants_local_limit_arrive_and_their_connection_stays_open() {
    let cluster = start(1);
    let member = &cluster.members[0];
    create(member, "small --local-memory 4mb");
    let mut conn = log_in(member, "small");

    for lines in [
        "GETDEL k",
        "SET k small GET",
        "MULTI; GET k; DEL k; EXEC",
        "MULTI; GETDEL k; PING; PING; EXEC",
        "INCR n; GET k; DEL k",
        "CLIENT IDEMPOTENCY-KEY once; GETDEL k",
        "EVAL \"return redis.call('getdel', KEYS[1])\" 1 k",
        "EVAL \"redis.call('rpush', 'list', redis.call('get', 'k'))\" 0; BLPOP list 0",
        "XGROUP CREATE s g $ MKSTREAM; EVAL \"redis.call('xadd', 's', '*', 'f', redis.call('get', 'k'))\" 0; \
         XREADGROUP GROUP g c NOACK BLOCK 0 STREAMS s >",
    ] {
        set_large(&mut conn, "k");
        assert_returns_value(&mut conn, lines);
    }

    // After some plain writes, a pool serves the connection.
    (0..20).for_each(|_| set_large(&mut conn, "k"));
    assert_returns_value(&mut conn, "GETDEL k");
    assert_eq!(number(&mut conn, "evicted_clients"), 0);
}

#[test]
fn replies_of_several_shards_beyond_a_tenants_local_limit_arrive() {
    let cluster = start(1);
    let member = &cluster.members[0];
    create(member, "small --local-memory 4mb --shards 2");
    let mut conn = log_in(member, "small");

    // The keys `a` and `b` are in different shards.
    for order in ["strict", "key"] {
        ok(&mut conn, &format!("CONFIG SET pipeline-order {order}"));
        for lines in ["GETDEL a", "MULTI; GET a; DEL a b; EXEC", "DEL b; GET a; DEL b; DEL a; DEL b; DEL a; DEL b"] {
            set_large(&mut conn, "a");
            assert_returns_value(&mut conn, lines);
        }
    }
}

#[test]
fn an_exhausted_member_without_a_replica_passes_on_the_reply_to_a_write() {
    let cluster = start(4);
    create(&cluster.members[0], "shop --replicas 3");
    let hosts = hosts_of(&cluster.wait_placed(0, |_, _| true)[0]);
    let member = cluster.members.iter().find(|member| !hosts.contains(&(member.id() as usize))).unwrap();
    let mut conn = log_in(member, "shop");
    set_large(&mut conn, "k");

    ok(&mut member.conn(), "CONFIG SET memory-limit 16mb");
    assert_returns_value(&mut conn, "GETDEL k");
}

#[test]
fn maxmemory_clients_closes_a_connection_only_for_other_memory_and_after_its_reply() {
    let cluster = start(1);
    let [mut control, mut plain, mut watcher] = [(); 3].map(|()| cluster.members[0].conn());
    assert_eq!(watcher.call(&["WATCH", &"k".repeat(2 << 20)]).unwrap(), Value::ok());
    set_large(&mut control, "a");
    set_large(&mut control, "b");

    plain.send(&["GETDEL", "a"]).unwrap();
    watcher.send(&["GETDEL", "b"]).unwrap();
    wait_until("both have run", || (control.cmd("EXISTS a b").unwrap() == Value::Int(0)).then_some(()));
    ok(&mut control, "CONFIG SET maxmemory-clients 1mb");
    wait_until("one is evicted", || (number(&mut control, "evicted_clients") > 0).then_some(()));

    assert!(watcher.read_raw().unwrap().len() > VALUE_BYTES);
    assert!(plain.read_raw().unwrap().len() > VALUE_BYTES);
    assert_eq!(watcher.read_to_end().unwrap(), b"");
    ok(&mut plain, "SET k v");
}

#[test]
fn writes_with_replies_wait_until_a_client_that_reads_nothing_is_closed() {
    let cluster = start(1);
    let member = &cluster.members[0];
    create(member, "small --local-memory 4mb");
    let [mut stalled, mut other] = [(); 2].map(|()| log_in(member, "small"));
    set_large(&mut other, "k");

    stalled.send(&["GETEX", "k"]).unwrap();
    wait_until("the reply waits", || (number(&mut other, "tenant_local_bytes") >= VALUE_BYTES).then_some(()));
    assert_returns_value(&mut other, "GETDEL k");

    // The socket has only the beginning of the reply.
    assert!(stalled.read_raw().is_err());
}
