//! How clients and leadership are steered: Cluster replies, redirections, planned stops, zones and priorities.

use quorate_testkit::process::Signal;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, http, wait_until};

use crate::BINARY;
use crate::common::three_members;

/// The client ports in CLUSTER SLOTS, that of the primary first.
fn slot_ports(conn: &mut Conn) -> Vec<u16> {
    let range = conn.cmd("CLUSTER SLOTS").unwrap().items()[0].items();
    range[2..].iter().map(|node| node.items()[1].as_int().unwrap() as u16).collect()
}

fn notified(conn: &mut Conn, endpoint: &str) {
    conn.cmd("HELLO 3").unwrap();
    assert_eq!(
        conn.cmd(&format!("CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type {endpoint}")).unwrap(),
        Value::ok()
    );
}

#[test]
fn cluster_clients_share_the_port_with_plain_ones_and_the_slots_always_have_an_owner() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args("--cluster-enabled yes"));
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let (mut conn, gone) = (cluster.members[follower].conn(), cluster.members[leader].client.port());
    assert_eq!(slot_ports(&mut conn)[0], gone);
    assert_eq!(conn.cmd("MSET a 1 b 2").unwrap(), Value::ok());
    assert_eq!(conn.info("server", "redis_mode"), "standalone");

    let primary = cluster.members[leader].conn().cmd("CLUSTER MYID").unwrap().as_text().unwrap();
    assert_eq!(conn.call(&["CLUSTER", "REPLICAS", &primary]).unwrap().items().len(), 2);

    let mut subscriber = cluster.members[leader].conn();
    subscriber.cmd("SUBSCRIBE news").unwrap();
    let count = |conn: &mut Conn| conn.cmd("PUBSUB NUMSUB news").unwrap().items()[1].as_int().unwrap();
    let of_node = |at: usize| {
        let mut conn = cluster.members[at].conn();
        assert_eq!(count(&mut conn), 1, "a plain client sees the whole group");
        conn.cmd("READONLY").unwrap();
        count(&mut conn)
    };
    assert_eq!((0..3).map(of_node).sum::<i64>(), 1);

    cluster.members[leader].kill();
    wait_until("the dead member leaves the slots", || {
        let ports = slot_ports(&mut conn);
        (ports.len() == 2 && !ports.contains(&gone) && cluster.find_leader().is_some()).then_some(())
    });
    let nodes = conn.cmd("CLUSTER NODES").unwrap().as_text().unwrap();
    assert!(nodes.lines().any(|line| line.contains(&format!(":{gone}@")) && line.contains("slave,fail")), "{nodes}");
}

#[test]
fn a_client_that_follows_redirections_is_sent_to_the_leader() {
    let cluster = three_members();
    let mut conn = cluster.members[cluster.follower()].conn();
    assert_eq!(conn.cmd("SET k 1").unwrap(), Value::ok());
    assert_eq!(conn.cmd("CLIENT CAPA other redirect").unwrap(), Value::ok());
    let redirect = Value::Error(format!("REDIRECT {}", cluster.members[cluster.leader()].client));
    assert_eq!([conn.cmd("SET k 2").unwrap(), conn.cmd("GET k").unwrap()], [redirect.clone(), redirect]);
    conn.cmd("READONLY").unwrap();
    assert_eq!(conn.cmd("GET k").unwrap(), Value::bulk("1"));
}

#[test]
fn a_member_that_stops_announces_it_and_serves_until_its_clients_have_moved() {
    let args = "--cluster-enabled yes --announce-moving yes --shutdown-timeout 600";
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args(args));
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let [mut moving, mut nameless, mut elsewhere] = [leader, leader, follower].map(|at| cluster.members[at].conn());
    notified(&mut moving, "internal-ip");
    notified(&mut nameless, "none");
    notified(&mut elsewhere, "internal-ip");
    let (mut plain, gone) = (cluster.members[leader].conn(), cluster.members[leader].client);
    assert!(plain.cmd("CLIENT MAINT_NOTIFICATIONS ON").unwrap().error().unwrap().contains("RESP3"));
    cluster.members[leader].process().signal(Signal::TERM);

    let pushes = |conn: &mut Conn, count: usize| {
        let mut found: Vec<_> = (0..count).map(|_| conn.read().unwrap().items()).collect();
        found.sort_by_key(|push| push[0].as_text());
        found
    };
    let kinds: Vec<_> = pushes(&mut elsewhere, 2).iter().map(|push| push[0].as_text().unwrap()).collect();
    assert_eq!(kinds, ["FAILED_OVER", "FAILING_OVER"]);
    let target = pushes(&mut moving, 3)[2][3].as_text().unwrap().parse().unwrap();
    assert!(target != gone && cluster.addrs().contains(&target));
    assert_eq!(pushes(&mut nameless, 3)[2][3], Value::Null);
    assert!(!cluster.members[leader].is_ready());
    let mut watching = cluster.members[follower].conn();
    wait_until("it leaves the slots", || (!slot_ports(&mut watching).contains(&gone.port())).then_some(()));
    assert_eq!(plain.cmd("INCR n").unwrap(), Value::Int(1));
    drop((plain, moving, nameless));
    assert!(cluster.members[leader].wait_end().success());
}

#[test]
fn a_client_that_stays_gets_the_whole_timeout_and_then_loses_its_connection() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args("--announce-moving yes --shutdown-timeout 600"));
    let at = cluster.follower();
    let mut conn = cluster.members[at].conn();
    notified(&mut conn, "none");
    cluster.members[at].process().signal(Signal::TERM);
    let seconds = conn.read().unwrap().items()[2].as_int().unwrap();
    assert!((500..=600).contains(&seconds), "MOVING announces {seconds} s");
    drop(conn);
    assert!(cluster.members[at].wait_end().success());

    cluster.members[at].start();
    cluster.wait_healthy();
    let mut conn = cluster.members[at].conn();
    assert_eq!(conn.cmd("CONFIG SET shutdown-timeout 1").unwrap(), Value::ok());
    assert!(cluster.members[at].stop().success());
    assert!(conn.read().is_err());
}

#[test]
fn after_a_planned_stop_exactly_the_acknowledged_writes_have_run() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args("--shutdown-timeout 600"));
    for at in [cluster.leader(), cluster.follower()] {
        let mut blocked = cluster.members[at].conn();
        blocked.send(&["BLPOP", "jobs", "0"]).unwrap();
        let writers: Vec<_> = (0..8)
            .map(|writer| {
                let (mut conn, key) = (cluster.members[at].conn(), format!("counter{at}-{writer}"));
                std::thread::spawn(move || {
                    let (mut last, mut moved) = (0, 0);
                    let (from, to) = (format!("{key}-from"), format!("{key}-to"));
                    // A blocking write cannot be taken back either.
                    while let Ok(reply) = conn.call(&["INCR", &key]) {
                        last = reply.as_int().unwrap_or_else(|| panic!("{reply:?}"));
                        if conn.call(&["RPUSH", &from, "job"]).is_ok()
                            && let Ok(reply) = conn.call(&["BLMOVE", &from, &to, "LEFT", "RIGHT", "0"])
                        {
                            assert_eq!(reply, Value::bulk("job"));
                            moved += 1;
                        }
                    }
                    (key, last, moved)
                })
            })
            .collect();
        let mut other = cluster.members[(at + 1) % 3].conn();
        wait_until("they write", || (other.cmd(&format!("EXISTS counter{at}-7")).ok()? == Value::Int(1)).then_some(()));
        cluster.members[at].process().signal(Signal::TERM);
        wait_until("the stop begins", || (!cluster.members[at].is_ready()).then_some(()));
        // The second signal ends the wait for clients.
        assert!(cluster.members[at].stop().success());
        for (key, last, moved) in writers.into_iter().map(|writer| writer.join().unwrap()) {
            assert_eq!(other.call(&["INCRBY", &key, "0"]).unwrap(), Value::Int(last));
            assert_eq!(other.cmd(&format!("LLEN {key}-to")).unwrap(), Value::Int(moved));
        }
        assert!(blocked.read().is_err());
        assert_eq!(other.cmd("RPUSH jobs a").unwrap(), Value::Int(1));
        assert_eq!(other.cmd("LPOP jobs").unwrap(), Value::bulk("a"));
        cluster.members[at].start();
        cluster.wait_healthy();
    }
}

fn set(cluster: &Cluster, at: usize, setting: &str) {
    assert_eq!(cluster.members[at].conn().cmd(&format!("CONFIG SET {setting}")).unwrap(), Value::ok());
}

#[test]
fn leadership_returns_to_the_highest_priority_and_leaves_priority_zero() {
    let mut cluster = three_members();
    let leads = |cluster: &Cluster, at| wait_until("it leads", || (cluster.find_leader()? == at).then_some(()));
    let (first, preferred) = (cluster.leader(), cluster.follower());
    cluster.members[preferred].kill();
    cluster.members[preferred].command_mut().extend(["--leader-priority", "5"].map(str::to_owned));
    cluster.members[preferred].start();
    leads(&cluster, preferred);
    set(&cluster, first, "leader-priority 0");
    set(&cluster, preferred, "leader-priority 0");
    let last = 3 - first - preferred;
    leads(&cluster, last);
    // Only members with priority 0 remain.
    cluster.members[last].kill();
    wait_until("one of them leads", || cluster.find_leader());
}

#[test]
fn zones_are_shown_and_a_majority_in_one_of_them_is_reported() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).args("--cluster-enabled yes"));
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let has_zones = |zones: [&str; 3], risk: &str| {
        (0..3).for_each(|at| set(&cluster, at, &format!("zone {}", zones[at])));
        wait_until("the leader knows the zones", || {
            cluster.members[leader]
                .members()?
                .iter()
                .map(|member| member["zone"].as_str())
                .eq(zones.map(Some))
                .then_some(())
        });
        let metrics = cluster.members[leader].ask("/metrics").unwrap().body;
        assert!(metrics.contains(&format!("\nquorate_zone_risk {risk}\n")), "{zones:?}");
        let status = std::process::Command::new(BINARY)
            .args(["status", "--admin", &cluster.members[leader].admin_url()])
            .output();
        String::from_utf8(status.unwrap().stdout).unwrap()
    };
    assert!(has_zones(["east", "west", "east"], "1").contains("Warning: zone east has 2 of 3 voters"));
    let status = has_zones(["east", "west", "north"], "0");
    assert!(status.contains("north") && !status.contains("Warning"), "{status}");
    let mut conn = cluster.members[0].conn();
    assert_eq!(conn.info("server", "availability_zone"), "east");
    assert!(format!("{:?}", conn.cmd("CLUSTER SHARDS").unwrap()).contains(r#""availability-zone", "east""#));
    assert!(conn.call(&["CONFIG", "SET", "zone", "a\r\nb"]).unwrap().error().is_some());
    let path = format!("/v1/members/{}", cluster.members[follower].id());
    let answer = http::delete(cluster.members[leader].admin, &path).unwrap();
    assert!(answer.is_ok() && answer.body.contains("1 of 2 voters"), "{}", answer.body);
}
