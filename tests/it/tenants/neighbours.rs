//! Long or large requests of a tenant take neither the threads nor the memory that other tenants need.

use quorate_testkit::figures::peak;
use quorate_testkit::replies::{fails, ok};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value};

use crate::BINARY;

/// Sends a command that takes long, and returns its reply. The neighbour must get many replies meanwhile.
fn beside(neighbour: &mut Conn, conn: &mut Conn, args: &[String]) -> Value {
    conn.send(args).unwrap();
    let mut pings = 0;
    let reply = std::thread::scope(|scope| {
        let reply = scope.spawn(|| conn.read().unwrap());
        while !reply.is_finished() {
            assert_eq!(neighbour.cmd("PING").unwrap(), Value::Simple("PONG".into()));
            pings += 1;
        }
        reply.join().unwrap()
    });
    assert!(pings >= 10, "{}: only {pings} replies for the neighbour", args[0]);
    reply
}

#[test]
fn a_neighbour_is_served_during_long_checks_and_server_commands() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args("--io-threads 1"));
    let member = &cluster.members[0];
    create(member, "busy");
    let (mut neighbour, mut conn) = (member.conn(), log_in(member, "busy"));
    let line = |head: &str, items: Vec<String>| head.split(' ').map(str::to_owned).chain(items).collect::<Vec<_>>();

    let reply = beside(&mut neighbour, &mut conn, &line("CONFIG GET", vec!["*x*y*z*q".to_owned(); 20_000]));
    assert_eq!(reply.items(), []);

    let patterns = (0..2000).map(|nth| format!("~other{nth}")).chain(["~k".to_owned()]).collect();
    assert_eq!(conn.call(&line("ACL SETUSER many on >secret +@all", patterns)).unwrap(), Value::ok());
    ok(&mut conn, "AUTH busy.many secret");
    assert_eq!(beside(&mut neighbour, &mut conn, &line("EXISTS", vec!["k".to_owned(); 20_000])), Value::Int(0));
}

#[test]
fn a_request_above_the_limit_is_rejected_before_its_bytes_arrive() {
    const BYTES: usize = 200 << 20;
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let (pid, mut conn) = (cluster.members[0].process().pid(), cluster.members[0].conn());
    ok(&mut conn, "MULTI");
    let before = peak(pid);
    conn.send_bytes(format!("*5\r\n$3\r\nSET\r\n$1\r\nk\r\n${BYTES}\r\n").as_bytes()).unwrap();
    let reply = conn.read().unwrap();
    assert!(reply.error().is_some_and(|text| text.starts_with("ERR the command is too large")), "{reply:?}");
    let piece = vec![b'*'; 1 << 20];
    (0..BYTES >> 20).for_each(|_| conn.send_bytes(&piece).unwrap());
    conn.send_bytes(b"\r\n$2\r\nEX\r\n$1\r\n9\r\n").unwrap();
    fails(&mut conn, "EXEC", "EXECABORT");
    assert_eq!(conn.cmd("EXISTS k").unwrap(), Value::Int(0));
    assert!(peak(pid) < before + BYTES as u64 / 4, "{before} bytes before, {} after", peak(pid));
}

#[test]
fn a_member_holds_at_most_three_copies_of_a_large_value() {
    const BYTES: usize = 60 << 20;
    let value = vec![b'x'; BYTES];
    for is_forwarded in [false, true] {
        let options = ClusterOptions::new(BINARY).args("--write-timeout 60s");
        let mut cluster = Cluster::start(options);
        // The log has a second group, so the entry is written ahead.
        create(&cluster.members[0], "other");
        let pids: Vec<u32> = cluster.members.iter_mut().map(|member| member.process().pid()).collect();
        let before: Vec<u64> = pids.iter().map(|pid| peak(*pid)).collect();
        let mut conn = cluster.members[if is_forwarded { cluster.follower() } else { cluster.leader() }].conn();
        assert_eq!(conn.call(&[&b"SET"[..], b"k", &value, b"EX", b"1000"]).unwrap(), Value::ok());
        cluster.wait_caught_up();
        for (pid, before) in pids.into_iter().zip(before) {
            let copies = (peak(pid) - before) as f64 / BYTES as f64;
            // The rest is the memory of buffers, threads and code.
            assert!(copies < 3.25, "{copies:.1} copies; forwarded: {is_forwarded}");
        }
        assert_eq!(conn.cmd("STRLEN k").unwrap(), Value::Int(BYTES as i64));
    }
}
