//! What the clients of a tenant cause on a member: memory, log lines, and what they learn about it.

use quorate_testkit::cli::run;
use quorate_testkit::cluster::hosts_of;
use quorate_testkit::replies::{fails, ok, shown};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_until};

use crate::BINARY;

const MB: usize = 1 << 20;
const LIMIT: usize = 32 * MB;

/// A member with the tenant `small`, whose local limit is [`LIMIT`], and the tenant `other`.
fn start() -> Cluster {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    ["small --maxmemory 10mb", "other"].iter().for_each(|words| create(&cluster.members[0], words));
    cluster
}

fn number(conn: &mut Conn, field: &str) -> usize {
    conn.info("all", field).parse().unwrap()
}

/// Waits until the local account of `small` is in this range.
fn until_local(member: &Member, range: std::ops::Range<usize>) {
    let mut conn = log_in(member, "small");
    wait_until("the account is in the range", || {
        range.contains(&number(&mut conn, "tenant_local_bytes")).then_some(())
    });
}

/// Queues up to this many commands of 1 MB. Returns the connection unless the member has closed it.
fn open_transaction(member: &Member, commands: usize) -> Option<Conn> {
    let (mut conn, value) = (log_in(member, "small"), "x".repeat(MB));
    ["CLIENT NO-EVICT ON", "MULTI"].iter().for_each(|line| ok(&mut conn, line));
    for _ in 0..commands {
        assert_eq!(conn.call(&["ECHO", &value]).ok()?, Value::Simple("QUEUED".into()));
    }
    Some(conn)
}

#[test]
fn buffers_are_limited_and_take_no_memory_from_other_tenants() {
    let cluster = start();
    let member = &cluster.members[0];
    let (mut default, mut other, mut calm) = (member.conn(), log_in(member, "other"), log_in(member, "small"));
    assert_eq!(number(&mut calm, "tenant_local_limit"), LIMIT);
    assert!(open_transaction(member, 40).is_none());
    wait_until("the eviction is counted", || (number(&mut calm, "evicted_clients") > 0).then_some(()));
    until_local(member, 0..MB);

    run(member, "tenant set small --local-memory 256mb");
    member.wait_settled();
    let maxmemory = number(&mut default, "used_memory") + 20 * MB;
    ok(&mut default, &format!("CONFIG SET maxmemory {maxmemory}"));
    let mut open = open_transaction(member, 40).unwrap();
    [&mut default, &mut other].into_iter().for_each(|conn| ok(conn, "SET k v"));

    // An account that is not enforced only reports.
    run(member, "tenant set small --local-memory 32mb --enforce no");
    until_local(member, 40 * MB..usize::MAX);
    [&mut default, &mut other].into_iter().for_each(|conn| ok(conn, "SET k v"));
    run(member, "tenant set small --enforce yes");
    assert_eq!(open.read_to_end().unwrap(), b"");
    assert_eq!(number(&mut other, "evicted_clients"), 0);

    // The member frees the transaction only after it has closed the socket.
    until_local(member, 0..MB);
    ok(&mut calm, "SET k v");
}

#[test]
fn many_connections_share_the_limit() {
    let cluster = start();
    let member = &cluster.members[0];
    let (mut calm, name) = (log_in(member, "small"), "x".repeat(MB));
    for command in ["CLIENT SETNAME", "WATCH", "SUBSCRIBE"] {
        let (evicted, mut rejected) = (number(&mut calm, "evicted_clients"), false);
        let mut conns: Vec<Conn> = (0..40).map(|_| log_in(member, "small")).collect();
        for conn in &mut conns {
            let reply = conn.call(&command.split(' ').chain([name.as_str()]).collect::<Vec<_>>());
            rejected |= reply.is_ok_and(|reply| reply.error().is_some_and(|error| error.starts_with("OOM")));
        }
        wait_until("some are rejected or closed", || {
            (rejected || number(&mut calm, "evicted_clients") > evicted).then_some(())
        });
        until_local(member, 0..LIMIT);
        drop(conns);
        until_local(member, 0..MB);
    }
}

#[test]
fn long_replies_and_unread_messages_are_limited() {
    let cluster = start();
    let member = &cluster.members[0];
    let (mut small, mut other, value) = (log_in(member, "small"), log_in(member, "other"), "x".repeat(MB));
    for conn in [&mut small, &mut other] {
        assert_eq!(conn.call(&["SET", "k", &value]).unwrap(), Value::ok());
    }
    let read = format!("MGET{}", " k".repeat(40));
    fails(&mut small, &read, "OOM");
    assert_eq!(other.cmd(&read).unwrap().items().len(), 40);
    assert_eq!(small.cmd("MGET k k k k").unwrap().items().len(), 4);

    ok(&mut member.conn(), "CONFIG SET client-output-buffer-limit 'pubsub 0 0 0'");
    let mut subscriber = log_in(member, "small");
    subscriber.cmd("SUBSCRIBE c").unwrap();
    let mut receivers = (0..100).map(|_| small.call(&["PUBLISH", "c", &value]).unwrap().as_int());
    assert!(receivers.any(|count| count == Some(0)));
    until_local(member, 0..MB);
}

#[test]
fn a_message_counts_once_and_only_slow_subscribers_are_closed() {
    let cluster = start();
    let member = &cluster.members[0];
    ok(&mut member.conn(), "CONFIG SET client-output-buffer-limit 'pubsub 0 0 0'");
    let (mut publisher, value) = (log_in(member, "small"), "x".repeat(MB / 2));
    let mut subscribers: Vec<Conn> = (0..100).map(|_| log_in(member, "small")).collect();
    for conn in &mut subscribers {
        conn.cmd("SUBSCRIBE c").unwrap();
    }
    let message = Value::Array(vec![Value::bulk("message"), Value::bulk("c"), Value::bulk(&value)]);
    let mut publish = |readers: &mut [Conn]| {
        let receivers = publisher.call(&["PUBLISH", "c", &value]).unwrap().as_int().unwrap();
        assert!(readers.iter_mut().all(|conn| conn.read().unwrap() == message));
        receivers
    };
    assert_eq!(publish(&mut subscribers), 100);
    // The others stop reading.
    assert!((0..4 * LIMIT / value.len()).any(|_| publish(&mut subscribers[..2]) == 2));
    until_local(member, 0..MB);
}

#[test]
fn limits_and_caps_hold_on_the_leader_the_followers_and_a_member_without_a_replica() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(4));
    create(&cluster.members[0], "small --maxmemory 10mb");
    assert_eq!(hosts_of(&cluster.wait_placed(0, |_, _| true)[0]).len(), 3);
    let mut writer = log_in(&cluster.members[0], "small");
    assert_eq!(writer.call(&["SET", "k", &"x".repeat(MB)]).unwrap(), Value::ok());
    ok(&mut cluster.members[3].conn(), "CONFIG SET script-work-limit 100");
    for member in &cluster.members {
        let mut calm = log_in(member, "small");
        fails(&mut calm, &format!("MGET{}", " k".repeat(40)), "OOM");
        // The leader holds the replies for other members.
        cluster.members.iter().for_each(|member| until_local(member, 0..MB));
        assert_eq!(calm.cmd("MGET k k k k").unwrap().items().len(), 4);
        assert!(open_transaction(member, 40).is_none());
        cluster.members.iter().for_each(|member| until_local(member, 0..MB));

        for conn in [&mut member.conn(), &mut calm] {
            let mut limit = || conn.cmd("CONFIG GET script-work-limit").unwrap().items().remove(1);
            wait_until("the cap has arrived", || (limit() == Value::bulk("100")).then_some(()));
        }
        fails(&mut calm, "CONFIG SET script-work-limit 101", "ERR");
    }
}

#[test]
fn logs_and_tracked_keys_keep_within_their_shares() {
    let cluster = start();
    let mut conn = log_in(&cluster.members[0], "small");
    ok(&mut conn, "CONFIG SET slowlog-max-len 1000000 slowlog-log-slower-than 0");
    ok(&mut conn, &format!("CLIENT SETNAME {}", "x".repeat(100_000)));
    (0..50).for_each(|_| ok(&mut conn, "SELECT 0"));
    assert_eq!(conn.cmd("SLOWLOG LEN").unwrap().as_int(), Some(10));

    ok(&mut conn, "CLIENT TRACKING ON");
    for key in 0..20 {
        conn.call(&["GET", &format!("{key}{}", "x".repeat(MB))]).unwrap();
    }
    assert_eq!(number(&mut conn, "tracking_total_keys"), 7);
    fails(&mut conn, &format!("CONFIG SET masterauth {}", "x".repeat(5000)), "ERR");
}

#[test]
fn a_script_cannot_fill_the_log() {
    let cluster = start();
    let member = &cluster.members[0];
    let script = "for i = 1, 300 do redis.log(redis.LOG_DEBUG, 'hidden') redis.log(redis.LOG_WARNING, ARGV[1]) end";
    log_in(member, "small").call(&["EVAL", script, "0", &"x".repeat(2000)]).unwrap();
    log_in(member, "other").call(&["EVAL", "redis.log(redis.LOG_WARNING, 'neighbour')", "0"]).unwrap();
    let both = |log: &String| log.contains("neighbour") && log.contains("dropping more such lines");
    let log = wait_until("both have logged", || Some(member.output()).filter(both));
    assert_eq!(log.matches(&"x".repeat(1024)).count(), 100);
    assert!(!log.contains(&"x".repeat(1025)));
}

#[test]
fn a_lower_cap_reaches_existing_tenants() {
    let cluster = start();
    let member = &cluster.members[0];
    let (mut small, mut other) = (log_in(member, "small"), log_in(member, "other"));
    let limit = |conn: &mut Conn, name: &str| conn.call(&["CONFIG", "GET", name]).unwrap().items().remove(1);
    ok(&mut other, "CONFIG SET script-work-limit 50");
    ok(&mut member.conn(), "CONFIG SET script-work-limit 100 write-memory-limit 2mb");
    wait_until("the tenants follow", || {
        let found = [limit(&mut small, "script-work-limit"), limit(&mut other, "write-memory-limit")];
        (found == [Value::bulk("100"), Value::bulk("2097152")]).then_some(())
    });
    assert_eq!(limit(&mut other, "script-work-limit"), Value::bulk("50"));
}

#[test]
fn a_lower_cap_reaches_a_tenant_that_is_not_enforced() {
    let cluster = start();
    let member = &cluster.members[0];
    create(member, "old --enforce no");
    // Once `small` has followed, the member knows a cap that the second change lowers.
    for (name, cap) in [("small", "200"), ("old", "100")] {
        ok(&mut member.conn(), &format!("CONFIG SET script-work-limit {cap}"));
        let mut conn = log_in(member, name);
        let mut limit = || conn.cmd("CONFIG GET script-work-limit").unwrap().items().remove(1);
        wait_until("the tenant follows", || (limit() == Value::bulk(cap)).then_some(()));
    }
    fails(&mut log_in(member, "old"), "CONFIG SET script-work-limit 101", "ERR");
}

#[test]
fn info_shows_a_tenant_neither_the_load_nor_the_addresses_of_the_member() {
    let cluster = start();
    let member = &cluster.members[0];
    let (mut default, mut small) = (member.conn(), log_in(member, "small"));
    for field in ["used_cpu_user", "log_bytes", "repl_backlog_size"] {
        let [all, own] = [&mut default, &mut small].map(|conn| conn.info("all", field).parse::<f64>().unwrap());
        assert!(own == 0.0 && all > 0.0, "{field}: {all} and {own}");
    }
    assert!(number(&mut small, "used_memory_rss") < MB);
    assert!(shown(&mut default, "INFO raft").contains(&format!("admin={}", member.admin)));
    assert!(shown(&mut small, "INFO raft").contains(",peer=-,admin=-,"));
}
