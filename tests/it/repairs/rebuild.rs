//! `--rebuild`: a damaged member returns under a new id with the data of the others, and only if the group can spare
//! the old member.

use crate::BINARY;
use crate::common::three_members;
use quorate_testkit::damage::{find, flip, tell_to_rebuild, wait_repaired};
use quorate_testkit::load::Load;
use quorate_testkit::{Cluster, ClusterOptions, Value, http, wait_until};
use serde_json::json;
use std::fs;

/// Damages an acknowledged entry of the stopped member at `at`.
fn damage_log(cluster: &Cluster, at: usize) {
    let (path, place) = find(&cluster.members[at].dir, b"needle-010-needle");
    flip(&path, place);
}

fn write_needles(cluster: &Cluster) {
    let mut conn = cluster.members[cluster.leader()].conn();
    for number in 0..30 {
        assert_eq!(conn.cmd(&format!("SET needle needle-{number:03}-needle")).unwrap(), Value::ok());
    }
    cluster.wait_caught_up();
}

/// Checks that the member at `at` is a voter again under a new id, with its old data set aside.
fn is_rebuilt(cluster: &mut Cluster, at: usize, old: u64) {
    cluster.members[at].wait_ready();
    cluster.wait_healthy();
    let new = cluster.members[at].id();
    assert!(new > old && new > 3, "an id is never used again: {new} after {old}");
    let members = cluster.members[cluster.leader()].members().expect("the members");
    let ids: Vec<u64> = members.iter().filter_map(|member| member["id"].as_u64()).collect();
    assert!(ids.len() == 3 && ids.contains(&new) && !ids.contains(&old), "{ids:?}");
    // Another start with the same flags changes nothing.
    cluster.members[at].kill();
    cluster.members[at].start();
    cluster.wait_healthy();
    assert_eq!(cluster.members[at].id(), new);
}

#[test]
fn a_member_with_a_damaged_log_rebuilds_itself_on_request() {
    let mut cluster = three_members();
    write_needles(&cluster);
    let load = Load::start(10, &cluster.addrs());
    load.wait_progress(100);
    let follower = cluster.follower();
    let old = cluster.members[follower].id();
    cluster.members[follower].kill();
    damage_log(&cluster, follower);

    cluster.members[follower].start();
    assert!(!cluster.members[follower].wait_end().success());
    let said = cluster.members[follower].output();
    assert!(said.contains("corrupt") && said.contains("--rebuild --join"), "{said}");

    tell_to_rebuild(&mut cluster, follower);
    cluster.members[follower].start();
    is_rebuilt(&mut cluster, follower, old);
    let aside = cluster.members[follower].dir.join("damaged-1");
    for part in ["wal", "IDENTITY", "WHY"] {
        assert!(aside.join(part).exists(), "{part} is kept");
    }
    load.wait_progress(100);
    let books = load.stop();
    cluster.wait_caught_up();
    books.check(&mut cluster.members[follower].conn());
}

#[test]
fn a_damaged_checkpoint_is_repaired_and_a_member_without_anything_is_rebuilt() {
    let mut cluster = three_members();
    let mut conn = cluster.members[0].conn();
    for number in 0..200 {
        conn.cmd(&format!("SET key:{number} {}", "checkpointed".repeat(50))).unwrap();
    }
    cluster.wait_caught_up();
    let follower = cluster.follower();
    let old = cluster.members[follower].id();
    let answer = http::post(cluster.members[follower].admin, "/v1/snapshot", &json!({})).unwrap();
    assert!(answer.is_ok(), "{}", answer.body);
    cluster.members[follower].kill();
    let store = cluster.members[follower].dir.join("checkpoint/db");
    let bytes = fs::read(&store).unwrap();
    let needle = b"checkpointedcheckpointed";
    let at = bytes.windows(needle.len()).position(|window| window == needle).expect("rows hold what was written");
    flip(&store, at);
    tell_to_rebuild(&mut cluster, follower);
    cluster.members[follower].start();
    wait_repaired(&cluster.members[follower], 1);

    // The store cannot be opened, its epoch is unreadable, and a repair was interrupted.
    for (file, text) in [
        ("checkpoint/conf", "no settings of a store"),
        ("checkpoint/epoch-0000000000000001", "no number"),
        ("group-1.damaged", "repairing: its digest differs"),
    ] {
        cluster.members[follower].kill();
        fs::write(cluster.members[follower].dir.join(file), text).unwrap();
        cluster.members[follower].start();
        wait_repaired(&cluster.members[follower], 1);
    }
    cluster.wait_healthy();
    assert_eq!(cluster.members[follower].id(), old);

    // The whole disk is lost.
    let old = cluster.members[follower].id();
    cluster.members[follower].kill();
    fs::remove_dir_all(&cluster.members[follower].dir).unwrap();
    cluster.members[follower].start();
    is_rebuilt(&mut cluster, follower, old);

    // As if the others had found different data on it twice, which it records.
    let old = cluster.members[follower].id();
    cluster.members[follower].kill();
    fs::write(cluster.members[follower].dir.join("group-1.damaged"), "the data of this member is damaged\n").unwrap();
    cluster.members[follower].start();
    is_rebuilt(&mut cluster, follower, old);
    assert_eq!(
        cluster.members[follower].conn().cmd("GET key:7").unwrap(),
        Value::bulk("checkpointed".repeat(50)),
        "it has what the group has"
    );
}

#[test]
fn a_member_that_the_group_cannot_spare_is_not_rebuilt() {
    // In a group of two, the membership change itself needs both.
    let mut two = Cluster::start(ClusterOptions::new(BINARY).members(2));
    write_needles(&two);
    let follower = two.follower();
    two.members[follower].kill();
    damage_log(&two, follower);
    tell_to_rebuild(&mut two, follower);
    two.members[follower].start();
    assert!(!two.members[follower].wait_end().success());
    let said = two.members[follower].output();
    assert!(said.contains("cannot rebuild this member; its data directory was not changed"), "{said}");
    let dir = two.members[follower].dir.clone();
    assert!(dir.join("IDENTITY").exists() && dir.join("wal").exists() && !dir.join("damaged-1").exists());

    // In a group of three, the member waits for another one that is briefly away.
    let mut three = three_members();
    write_needles(&three);
    let (leader, follower) = (three.leader(), three.follower());
    let third = 3 - leader - follower;
    let old = three.members[follower].id();
    three.members[follower].kill();
    three.members[third].kill();
    damage_log(&three, follower);
    tell_to_rebuild(&mut three, follower);
    three.members[follower].start();
    wait_until("it asks", || {
        three.members[follower].output().contains("cannot remove the old member yet").then_some(())
    });
    assert!(three.members[follower].dir.join("IDENTITY").exists());
    three.members[third].start();
    is_rebuilt(&mut three, follower, old);
    assert_eq!(three.members[follower].conn().cmd("GET needle").unwrap(), Value::bulk("needle-029-needle"));
}

#[test]
fn a_copied_address_replaces_no_member() {
    let mut cluster = three_members();
    let follower = cluster.follower();
    let old = cluster.members[follower].id();
    cluster.members[follower].kill();
    let copy = cluster.add_member();
    let peer = cluster.members[follower].peer.to_string();
    cluster.members[copy].command_mut().extend(["--rebuild", "--advertise-peer", &peer].map(str::to_owned));
    cluster.members[copy].start();
    wait_until("it reports the address", || {
        cluster.members[copy].output().contains("does not lead to this process").then_some(())
    });
    cluster.members[copy].kill();
    cluster.members[follower].start();
    cluster.members[follower].wait_ready();
    assert_eq!(cluster.members[follower].id(), old);
    let members = cluster.members[cluster.leader()].members().expect("the members");
    assert!(members.iter().any(|member| member["id"] == old), "{members:?}");
}

#[test]
fn a_member_that_waits_for_a_rebuild_can_be_stopped() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    assert!(cluster.members[0].stop().success());
    let identity = cluster.members[0].dir.join("IDENTITY");
    flip(&identity, 10);
    let before = fs::read(&identity).unwrap();
    let nobody = cluster.ports.next_port();
    let command = cluster.members[0].command_mut();
    command.retain(|word| word != "--bootstrap");
    command.extend(["--rebuild".to_owned(), "--join".to_owned(), format!("http://127.0.0.1:{nobody}")]);
    cluster.members[0].start();
    wait_until("it waits for its group", || {
        cluster.members[0].output().contains("cannot remove the old member yet").then_some(())
    });
    assert!(cluster.members[0].stop().success());
    assert_eq!(fs::read(&identity).unwrap(), before, "nothing was changed");
}
