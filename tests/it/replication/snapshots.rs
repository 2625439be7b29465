//! Snapshots to joining members: slow transfers, and transfers that lose their connection or their sender.

use crate::BINARY;
use crate::common::quorate;
use quorate_testkit::cli::said;
use quorate_testkit::replies::fails;
use quorate_testkit::tcp_proxy::TcpProxy;
use quorate_testkit::{Cluster, ClusterOptions, Member, Value, http, wait_until};
use serde_json::{Value as Json, json};

const BYTES: u64 = 8_000_000;
/// Makes a snapshot of `BYTES` take some seconds, with a log that holds nothing of it.
const SLOW: &str = "--checkpoint-log-bytes 1mb --keep-log-bytes 0 --snapshot-rate 2mb";

/// Sets `BYTES / 2000` keys, in a hundred entries.
fn set_keys(member: &Member, value: &str) {
    let (mut conn, keys) = (member.conn(), (0..BYTES / 2000).map(|n| format!("key:{n}")).collect::<Vec<_>>());
    for keys in keys.chunks(keys.len() / 100) {
        let line: Vec<&str> = ["MSET"].into_iter().chain(keys.iter().flat_map(|key| [key, value])).collect();
        assert_eq!(conn.call(&line).unwrap(), Value::ok());
    }
}

/// Writes `BYTES` bytes and waits until the log is purged.
fn fill(cluster: &Cluster, leader: usize) {
    set_keys(&cluster.members[leader], &"x".repeat(2000));
    for at in cluster.running() {
        wait_until("its log was cut", || {
            let _ = http::post(cluster.members[at].admin, "/v1/snapshot", &json!({}));
            (cluster.members[at].status()?["purged"].as_u64()? > 50).then_some(())
        });
    }
}

#[test]
fn an_interrupted_snapshot_resumes() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args(SLOW));
    fill(&cluster, 0);
    let new = cluster.add_member();
    let tcp_proxy = TcpProxy::start(cluster.ports.next_port(), cluster.members[new].peer);
    let advertised = ["--advertise-peer".to_owned(), tcp_proxy.addr.to_string()];
    cluster.members[new].command_mut().extend(advertised);
    cluster.members[new].start();
    let passed = || tcp_proxy.passed();
    for cut in 1..=3 {
        wait_until("a part of it has gone by", || (passed() > cut * BYTES / 5).then_some(()));
        tcp_proxy.cut();
    }
    cluster.members[new].wait_ready();
    wait_until("it has all", || (cluster.members[new].status()?["keys"].as_u64()? == BYTES / 2000).then_some(()));
    let all = passed();
    assert!(all < BYTES * 3 / 2, "{all} bytes went by for {BYTES}: it was not begun anew each time");
    assert!(cluster.members[new].output().contains("resuming a snapshot"));
    cluster.wait_healthy();
}

/// The leader's progress report about the snapshot to that peer address: bytes sent, and total.
fn progress(cluster: &Cluster, leader: usize, peer: &str) -> Option<(u64, u64)> {
    let url = cluster.members[leader].admin_url();
    let output = quorate(&["member", "list", "--json", "--admin", &url]);
    assert!(output.status.success(), "{}", said(&output));
    let list: Json = serde_json::from_slice(&output.stdout).expect("JSON");
    let member = list["members"].as_array()?.iter().find(|member| member["peer"] == peer)?;
    Some((member["progress"]["bytes"].as_u64()?, member["progress"]["total"].as_u64()?))
}

/// Adds a member behind a TCP proxy, which holds its traffic after `bytes` bytes.
fn join_held(cluster: &mut Cluster, bytes: u64) -> (usize, TcpProxy) {
    let new = cluster.add_member();
    let tcp_proxy = TcpProxy::start(cluster.ports.next_port(), cluster.members[new].peer);
    tcp_proxy.hold_after(bytes);
    let advertised = ["--advertise-peer".to_owned(), tcp_proxy.addr.to_string()];
    cluster.members[new].command_mut().extend(advertised);
    cluster.members[new].start();
    wait_until("a part of it has gone by", || tcp_proxy.is_holding().then_some(()));
    (new, tcp_proxy)
}

#[test]
fn a_slow_snapshot_shows_its_progress_and_is_consistent() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args(SLOW));
    fill(&cluster, 0);
    let (new, tcp_proxy) = join_held(&mut cluster, BYTES / 3);
    let peer = tcp_proxy.addr.to_string();
    let (bytes, total) =
        wait_until("the leader tells how far it is", || progress(&cluster, 0, &peer).filter(|(bytes, _)| *bytes > 0));
    assert!(bytes < BYTES * 2 / 3 && bytes <= total, "{bytes} of {total} with the middle of it held");
    // It does not know the group's feature level yet, so it must not call a command unknown.
    let mut early = cluster.members[new].conn();
    [("RPUSH list 1", "LOADING"), ("NONSENSE", "ERR unknown")]
        .iter()
        .for_each(|(line, code)| fails(&mut early, line, code));
    // Overwrite keys that were already sent, and keys that were not.
    set_keys(&cluster.members[0], "new");
    tcp_proxy.go_on();
    cluster.members[new].wait_ready();
    cluster.wait_healthy();
    cluster.wait_caught_up();
    assert_eq!(progress(&cluster, 0, &peer), None, "nothing is on its way any more");
    assert_eq!(cluster.members[new].status().expect("its status")["keys"].as_u64(), Some(BYTES / 2000));
    // Compares the digests of all members.
    let checked = http::post(cluster.members[0].admin, "/v1/check", &json!({})).unwrap();
    assert!(checked.is_ok(), "{}", checked.body);
}

#[test]
fn the_next_leader_sends_a_snapshot_whose_sender_was_killed() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args(SLOW));
    let leader = cluster.leader();
    fill(&cluster, leader);
    let (new, tcp_proxy) = join_held(&mut cluster, BYTES / 3);
    cluster.members[leader].kill();
    tcp_proxy.go_on();
    assert_ne!(cluster.leader(), leader);
    cluster.members[new].wait_ready();
    wait_until("it has all", || (cluster.members[new].status()?["keys"].as_u64()? == BYTES / 2000).then_some(()));
    cluster.members[leader].start();
    cluster.members[leader].wait_ready();
    cluster.wait_healthy();
    cluster.wait_caught_up();
}

#[test]
fn a_restarted_voter_is_not_ready_until_it_has_caught_up() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args("--keep-log-bytes 0 --snapshot-rate 1mb"));
    for (keys, is_purged) in [(100, false), (200, true)] {
        let away = cluster.follower();
        cluster.members[away].kill();
        let mut conn = cluster.members[cluster.leader()].conn();
        for n in keys - 100..keys {
            assert_eq!(conn.cmd(&format!("SET key:{n} {}", "x".repeat(20_000))).unwrap(), Value::ok());
        }
        for member in cluster.members.iter().filter(|member| is_purged && member.is_running()) {
            wait_until("its log is purged", || {
                let index = http::post(member.admin, "/v1/snapshot", &json!({})).ok()?.json()["index"].as_u64()?;
                (member.status()?["purged"].as_u64()? + 10 > index).then_some(())
            });
        }
        let (member, mut reasons) = (&mut cluster.members[away], String::new());
        member.start();
        wait_until("the member is ready", || {
            let ready = http::get(member.admin, "/readyz").ok()?;
            reasons += &ready.body;
            ready.is_ok().then_some(())
        });
        assert_eq!(member.status().expect("its status")["keys"], keys, "it is ready without its data");
        assert_eq!(reasons.contains("a snapshot"), is_purged, "{reasons}");
    }
}
