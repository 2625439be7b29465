//! A member that starts from an older copy of its data directory.

use std::fs;
use std::path::PathBuf;

use quorate_testkit::cli::said;
use quorate_testkit::replies::ok;
use quorate_testkit::{Cluster, ClusterOptions, Member, Value, copy_dir, wait_until};

use crate::BINARY;
use crate::common::{quorate, three_members};

/// Copies the directory of a stopped member, and starts it again.
fn take_copy(member: &mut Member) -> PathBuf {
    member.stop();
    let copy = member.dir.with_extension("copy");
    copy_dir(&member.dir, &copy).unwrap();
    member.start();
    member.wait_ready();
    copy
}

/// With the third member down, the first two acknowledge a write. Then the second and the third start, the second from
/// the copy.
fn write_and_go_back(cluster: &mut Cluster, copy: PathBuf) {
    let mut conn = cluster.members[0].conn();
    wait_until("the write succeeds", || (conn.cmd("SET k acknowledged").unwrap() == Value::ok()).then_some(()));
    assert_eq!(conn.cmd("GET k").unwrap(), Value::bulk("acknowledged"));
    // In this order, the second member never leads. If it led one term twice, only a comparison would notice.
    cluster.members[1].kill();
    cluster.members[0].stop();

    fs::remove_dir_all(&cluster.members[1].dir).unwrap();
    fs::rename(copy, &cluster.members[1].dir).unwrap();
    cluster.members[2].start();
    cluster.members[1].start();
}

#[track_caller]
fn assert_stops(member: &mut Member) {
    assert!(!member.wait_end().success());
    assert!(member.output().contains("older copy of its data directory"), "{}", member.output());
}

#[test]
fn a_peer_that_has_met_a_later_start_refuses_the_member() {
    let mut cluster = three_members();
    let runs = cluster.members[2].dir.join("runs");
    let earlier_runs = wait_until("the first starts are stored", || fs::read(&runs).ok());
    let copy = take_copy(&mut cluster.members[1]);
    // Followers need not connect to each other.
    cluster.transfer_leader(Some(2));
    cluster.wait_healthy();
    wait_until("the later start is stored", || (fs::read(&runs).unwrap() != earlier_runs).then_some(()));
    cluster.members[2].stop();

    write_and_go_back(&mut cluster, copy);
    assert_stops(&mut cluster.members[1]);
    cluster.members[0].start();
    cluster.members[2].wait_ready();
    let mut conn = cluster.members[2].conn();
    let read = wait_until("a read succeeds", || conn.cmd("GET k").ok().filter(|reply| reply.error().is_none()));
    assert_eq!(read, Value::bulk("acknowledged"));

    // Further starts would catch up with the count.
    cluster.members[1].start();
    assert_stops(&mut cluster.members[1]);
    cluster.members[1].command_mut().push("--rebuild".to_owned());
    cluster.members[1].start();
    cluster.members[1].wait_ready();
    assert_eq!(cluster.members[1].conn().cmd("GET k").unwrap(), Value::bulk("acknowledged"));
}

#[test]
fn the_last_copy_of_acknowledged_writes_is_kept_in_a_file() {
    let mut cluster = three_members();
    cluster.members[2].stop();
    let copy = take_copy(&mut cluster.members[1]);
    write_and_go_back(&mut cluster, copy);
    cluster.members[2].wait_ready();
    let mut conn = cluster.members[2].conn();
    for n in 0..10 {
        wait_until("they accept writes", || {
            (conn.cmd(&format!("SET other {n}")).unwrap() == Value::ok()).then_some(())
        });
    }

    cluster.members[0].start();
    let keeper = &cluster.members[0];
    let troubles = || said(&quorate(&["status", "--json", "--admin", &keeper.admin_url()]));
    wait_until("the trouble shows", || troubles().find("writes_lost"));
    let kept = fs::read_dir(keeper.dir.join("kept")).unwrap().next().unwrap().unwrap().path();
    assert!(keeper.status().unwrap()["warnings"].to_string().contains(kept.to_str().unwrap()));

    let mut restored = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let member = &mut restored.members[0];
    let output = quorate(&["restore", kept.to_str().unwrap(), "--dir", member.dir.to_str().unwrap()]);
    assert!(output.status.success(), "{}", said(&output));
    member.start();
    member.wait_ready();
    assert_eq!(member.conn().cmd("GET k").unwrap(), Value::bulk("acknowledged"));
    ok(&mut member.conn(), "SET k v");

    fs::remove_file(kept).unwrap();
    wait_until("the trouble ends", || (!troubles().contains("writes_lost")).then_some(()));
}
