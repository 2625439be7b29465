//! Acknowledged writes of 20 clients survive every fault, on every member.

use crate::BINARY;
use crate::common::with_production_timeouts;
use quorate_testkit::load::Load;
use quorate_testkit::{Cluster, ClusterOptions, TIMEOUT, wait_for};
use std::thread::sleep;
use std::time::Duration;

const CLIENTS: usize = 20;

/// Injects a fault under load, then compares the clients' records with what each member serves.
fn under_load(fault: impl FnOnce(&mut Cluster, &Load)) {
    let mut cluster = with_production_timeouts();
    let load = Load::start(CLIENTS, &cluster.addrs());
    load.wait_progress(200);
    fault(&mut cluster, &load);
    load.wait_progress(200);
    let books = load.stop();
    cluster.wait_healthy();
    assert!(books.acked() > 0, "clients were served");
    cluster.wait_caught_up();
    cluster.members.iter().for_each(|member| books.check_member(member));
}

#[test]
fn acknowledged_writes_survive_kill_9_of_the_leader() {
    under_load(|cluster, load| {
        let leader = cluster.leader();
        cluster.members[leader].kill();
        load.wait_progress(200);
        cluster.members[leader].start();
    });
}

#[test]
fn acknowledged_writes_survive_kill_9_of_a_follower() {
    under_load(|cluster, load| {
        let follower = cluster.follower();
        cluster.members[follower].kill();
        load.wait_progress(200);
        cluster.members[follower].start();
    });
}

#[test]
fn acknowledged_writes_survive_kill_9_of_all_members() {
    under_load(|cluster, load| {
        for _ in 0..3 {
            for member in &mut cluster.members {
                member.kill();
            }
            for member in &mut cluster.members {
                member.start();
            }
            load.wait_progress(100);
        }
    });
}

#[test]
fn acknowledged_writes_survive_a_leader_frozen_for_five_seconds() {
    under_load(|cluster, load| {
        let leader = cluster.leader();
        cluster.members[leader].pause();
        sleep(Duration::from_secs(5));
        cluster.members[leader].resume();
        // The others continued without the member, and it must follow now.
        let now = cluster.leader();
        assert_ne!(now, leader, "the members that ran elected one of them");
        load.wait_progress(200);
    });
}

#[test]
fn acknowledged_writes_survive_a_restart_of_each_member_in_turn() {
    under_load(|cluster, load| {
        for at in 0..cluster.members.len() {
            let status = cluster.members[at].stop();
            assert!(status.success(), "an orderly stop ends with 0, not with {status}");
            load.wait_progress(100);
            cluster.members[at].start();
            cluster.wait_healthy();
        }
    });
}

#[test]
fn acknowledged_writes_survive_repeated_kills() {
    under_load(|cluster, load| {
        // Without waiting in between: kills also hit members that start, elect or catch up.
        for number in 0..12_u64 {
            let at = (number * 7 % 3) as usize;
            cluster.members[at].kill();
            cluster.members[at].start();
            sleep(Duration::from_millis(number * 53 % 400));
        }
        load.wait_progress(100);
    });
}

#[test]
fn a_stop_by_sigterm_ends_with_zero_under_load_and_hands_over() {
    let mut cluster = with_production_timeouts();
    let load = Load::start(CLIENTS, &cluster.addrs());
    load.wait_progress(200);
    let leader = cluster.leader();
    let status = cluster.members[leader].stop();
    assert_eq!(status.code(), Some(0), "{}", cluster.members[leader].output());
    let next = wait_for(TIMEOUT, || cluster.find_leader()).expect("the others have a leader");
    assert_ne!(next, leader);
    load.wait_progress(200);
    let books = load.stop();
    books.check(&mut cluster.members[next].conn());
    cluster.members[leader].start();
    cluster.wait_healthy();
    cluster.wait_caught_up();
    books.check_member(&cluster.members[leader]);
}

#[test]
fn info_counts_changes_from_the_last_checkpoint_also_after_a_restart() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let mut conn = cluster.members[0].conn();
    for n in 0..200 {
        conn.call(&["SET", "k", &n.to_string()]).unwrap();
    }
    let changes = |conn: &mut quorate_testkit::Conn| -> u64 {
        conn.info("persistence", "rdb_changes_since_last_save").parse().expect("a number")
    };
    assert!(changes(&mut conn) >= 200);
    assert_eq!(conn.info("persistence", "aof_enabled"), "1");
    // An orderly stop takes a checkpoint.
    assert!(cluster.members[0].stop().success());
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    let changes = changes(&mut cluster.members[0].conn());
    assert!(changes < 100, "{changes}");
}
