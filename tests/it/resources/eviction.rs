//! Eviction in a group, and `maxmemory-clients`.

use quorate_testkit::cli::said;
use quorate_testkit::replies::{fails, ok};
use quorate_testkit::resp::encode_into;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, http, wait_until};
use serde_json::json;

use crate::BINARY;
use crate::common::quorate;

const MB: u64 = 1 << 20;

fn figure(conn: &mut Conn, section: &str, name: &str) -> u64 {
    conn.info(section, name).parse().unwrap()
}

/// Writes about a megabyte in 100 keys, each with these options.
fn write(conn: &mut Conn, prefix: &str, options: &[&str]) -> Vec<Value> {
    let (mut bytes, value) = (Vec::new(), "v".repeat(10_000));
    (0..100).for_each(|n| encode_into(&[&["SET", &format!("{prefix}:{n}"), &value], options].concat(), &mut bytes));
    conn.send_bytes(&bytes).unwrap();
    (0..100).map(|_| conn.read().unwrap()).collect()
}

fn fill(conn: &mut Conn, prefix: &str, megabytes: u64, options: &[&str]) {
    for n in 0..megabytes {
        assert_eq!(write(conn, &format!("{prefix}{n}"), options), vec![Value::ok(); 100]);
    }
}

/// Sets `maxmemory` to that much more than the member uses.
fn leave_room(member: &Member, conn: &mut Conn, bytes: u64) -> u64 {
    member.wait_settled();
    let limit = figure(conn, "memory", "used_memory") + bytes;
    ok(conn, &format!("CONFIG SET maxmemory {limit}"));
    limit
}

#[test]
fn the_smallest_voter_decides_and_a_new_leader_keeps_the_keys_that_a_follower_has_served() {
    let args = "--maxmemory-policy allkeys-lfu --notify-keyspace-events Ee --write-timeout 60s";
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args(args));
    let first = cluster.leader();
    let (small, next) = ((first + 1) % 3, (first + 2) % 3);
    let [mut writer, mut reader, mut events] = [next, small, small].map(|at| cluster.members[at].conn());
    fill(&mut writer, "hot", 1, &[]);
    let hot: Vec<String> = (0..100).map(|n| format!("hot0:{n}")).collect();
    let mut for_hot = |command: &str| reader.call(&[&[command.to_owned()], &hot[..]].concat()).unwrap();
    ok(&mut cluster.members[small].conn(), "CONFIG SET read-mode local");
    cluster.wait_caught_up();
    (0..50).for_each(|_| assert_eq!(for_hot("TOUCH"), Value::Int(100)));
    let mut local = cluster.members[next].conn();
    ok(&mut local, "CONFIG SET read-mode local");
    wait_until("the reads are known", || (local.cmd("OBJECT FREQ hot0:99").unwrap().as_int()? > 5).then_some(()));
    cluster.transfer_leader(Some(next));

    let mut small_conn = cluster.members[small].conn();
    let limit = leave_room(&cluster.members[small], &mut small_conn, 8 * MB);
    ok(&mut writer, "CONFIG SET maxmemory 1gb");
    events.cmd("SUBSCRIBE __keyevent@0__:evicted").unwrap();
    fill(&mut writer, "cold", 30, &[]);
    assert!(events.read().unwrap().items()[2].as_text().unwrap().starts_with("cold"));
    drop(events);
    cluster.members[small].wait_settled();
    assert!(figure(&mut small_conn, "memory", "used_memory") <= limit);
    assert_eq!(for_hot("EXISTS"), Value::Int(100));
    let (kept, evicted) =
        (writer.cmd("DBSIZE").unwrap().as_int().unwrap(), figure(&mut writer, "stats", "evicted_keys"));
    assert!((300..1000).contains(&kept) && evicted >= 2100, "{kept} kept, {evicted} evicted");
    assert_eq!(http::post(cluster.members[next].admin, "/v1/check", &json!({})).unwrap().json()["same"], true);
    let decides = format!("on member {}.", cluster.members[small].id());
    let url = cluster.members[first].admin_url();
    wait_until("status names it", || said(&quorate(&["status", "--admin", &url])).contains(&decides).then_some(()));

    // A member that returns has no reason to evict what is left.
    cluster.members[first].kill();
    cluster.members[first].start();
    cluster.wait_healthy();
    cluster.members[first].wait_settled();
    assert!(writer.cmd("DBSIZE").unwrap().as_int().unwrap() > kept * 3 / 4);
}

#[test]
fn a_write_fails_only_if_no_key_may_be_evicted() {
    let args = "--maxmemory-policy volatile-ttl --write-timeout 60s";
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args(args));
    let mut conn = cluster.members[0].conn();
    leave_room(&cluster.members[0], &mut conn, 8 * MB);
    fill(&mut conn, "late", 1, &["EX", "9000"]);
    fill(&mut conn, "early", 16, &["EX", "5000"]);
    assert_eq!(conn.cmd("KEYS late*").unwrap().items().len(), 100);
    let is_full = |n| write(&mut conn, &format!("kept{n}"), &[]).iter().any(|reply| reply.error().is_some());
    assert!((0..20).any(is_full));
    assert!(conn.info("keyspace", "db0").contains("expires=0,"));
    ok(&mut conn, "CONFIG SET maxmemory 1");
    fails(&mut conn, "SET k v", "OOM");
}

#[test]
fn the_clients_with_the_largest_buffers_are_disconnected() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args("--maxmemory-clients 4mb"));
    let [mut control, mut exempt, mut small, mut large] = [(); 4].map(|()| cluster.members[0].conn());
    ok(&mut exempt, "CLIENT NO-EVICT on");
    // The requests stay incomplete for now.
    for (conn, bytes) in [(&mut exempt, 5 * MB), (&mut small, MB / 2), (&mut large, 5 * MB)] {
        let _ = conn.send_bytes(format!("*2\r\n$6\r\nEXISTS\r\n${bytes}\r\n{}", "k".repeat(bytes as usize)).as_bytes());
    }
    wait_until("one is evicted", || (figure(&mut control, "stats", "evicted_clients") > 0).then_some(()));
    assert!(large.read().is_err());
    exempt.send_bytes(b"\r\n").unwrap();
    assert_eq!(exempt.read().unwrap(), Value::Int(0));
    small.send_bytes(b"\r\n").unwrap();
    assert_eq!(small.read().unwrap(), Value::Int(0));
}
