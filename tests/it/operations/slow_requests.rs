//! `LATENCY DOCTOR` names what slow requests have waited for.

use std::thread::sleep;
use std::time::Duration;

use quorate_testkit::figures::metric;
use quorate_testkit::replies::ok;
use quorate_testkit::{Conn, Member, Value, wait_until};

use crate::common::{group, one_member};

/// How long a member stays paused once a request waits for it.
const STALL: Duration = Duration::from_millis(400);

fn doctor(conn: &mut Conn) -> String {
    conn.cmd("LATENCY DOCTOR").unwrap().as_text().unwrap()
}

/// The cause that has taken the most time.
fn main_cause(member: &Member) -> String {
    let report = doctor(&mut member.conn());
    assert!(report.starts_with("Waits of 10 ms or longer"), "{report}");
    report.lines().nth(1).unwrap().split(':').next().unwrap().to_owned()
}

#[test]
fn a_write_waits_for_paused_followers() {
    let mut cluster = group(3, "--appendfsync no");
    let leader = cluster.leader();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let mut conn = cluster.members[leader].conn();
    conn.cmd("LATENCY RESET").unwrap();

    followers.iter().for_each(|at| cluster.members[*at].pause());
    conn.send(&["SET", "key", "value"]).unwrap();
    wait_until("the write is in the log", || {
        let member = &cluster.members[leader];
        (metric(member, "quorate_raft_last_log_index") > metric(member, "quorate_raft_applied_index")).then_some(())
    });
    sleep(STALL);
    followers.iter().for_each(|at| cluster.members[*at].resume());

    assert_eq!(conn.read().unwrap(), Value::ok());
    assert_eq!(main_cause(&cluster.members[leader]), "follower");

    conn.cmd("LATENCY RESET").unwrap();
    assert!(doctor(&mut conn).starts_with("No request has waited"));
}

#[test]
fn a_write_through_a_follower_waits_for_a_paused_leader() {
    let mut cluster = group(3, "--appendfsync no");
    let leader = cluster.leader();
    let follower = cluster.follower();
    let mut conn = cluster.members[follower].conn();
    ok(&mut conn, "SET key first");

    cluster.members[leader].pause();
    conn.send(&["SET", "key", "second"]).unwrap();
    sleep(STALL);
    cluster.members[leader].resume();

    assert_eq!(conn.read().unwrap(), Value::ok());
    assert_eq!(main_cause(&cluster.members[follower]), "leader");
}

#[test]
fn a_long_script_is_not_blamed_on_the_followers() {
    let cluster = one_member("--appendfsync no");
    let mut conn = cluster.members[0].conn();
    conn.cmd("LATENCY RESET").unwrap();

    let script = "for n = 1, 200000 do redis.call('HSET', KEYS[1], n, n) end return 1";
    assert_eq!(conn.call(&["EVAL", script, "1", "large"]).unwrap(), Value::Int(1));
    assert_eq!(main_cause(&cluster.members[0]), "command");
}
