//! The settings of a member's secrets, log, threads and role.

use std::fs;
use std::time::Duration;

use quorate_testkit::figures::metric;
use quorate_testkit::replies::{eventually, has, ok};
use quorate_testkit::{Cluster, ClusterOptions, TIMEOUT, Value, http, wait_until};
use serde_json::Value as Json;

use crate::BINARY;
use crate::common::{group, one_member};

#[test]
fn secrets_come_from_flags_or_files() {
    const SECRETS: [&str; 5] = ["requirepass", "secret", "admin-token", "viewer-token", "sentinel-requirepass"];
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1).sentinels());
    for name in SECRETS {
        let file = cluster.root().join(name);
        fs::write(&file, format!("the-{name}\n")).unwrap();
        cluster.members[0].command_mut().extend([format!("--{name}-file"), file.display().to_string()]);
    }
    cluster.members[0].start();
    cluster.members[0].wait_ready();

    // It can join only with the same secret.
    let at = cluster.add_member();
    cluster.members[at].command_mut().extend(SECRETS.map(|name| format!("--{name}=the-{name}")));
    cluster.members[at].start();
    cluster.members[at].wait_ready();

    for member in &cluster.members {
        ok(&mut member.conn(), "AUTH the-requirepass");
        ok(&mut member.sentinel_conn(), "AUTH the-sentinel-requirepass");
        for (token, status) in [("wrong", 401), ("the-admin-token", 200), ("the-viewer-token", 200)] {
            let bearer = format!("Bearer {token}");
            let answer = http::request(member.admin, "GET", "/v1/status", None, &[("Authorization", &bearer)], TIMEOUT);
            assert_eq!(answer.unwrap().status, status, "{token}");
        }
    }
}

#[test]
fn a_new_member_follows_its_flags_for_users_debugging_and_threads() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    cluster.members[0].command_mut().extend(["--user", "ann on >sesame +ping"].map(str::to_owned));
    cluster.grow("--enable-debug-command yes --io-threads 5");

    let member = &cluster.members[0];
    ok(&mut member.conn(), "AUTH ann sesame");
    ok(&mut member.conn(), "DEBUG SLEEP 0");
    assert_eq!(metric(member, "quorate_threads{kind=\"io\"}"), 5.0);
}

#[test]
fn the_log_has_its_file_format_and_level() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let file = cluster.root().join("log");
    cluster.grow(&format!("--logfile {} --log-format json --loglevel verbose", file.display()));
    cluster.members[0].stop();

    let log = fs::read_to_string(file).unwrap();
    let lines = Vec::from_iter(log.lines().map(|line| serde_json::from_str::<Json>(line).expect(line)));
    assert!(lines.iter().any(|line| line["level"] == "DEBUG"), "{log}");
}

#[test]
fn a_member_joins_as_a_learner_on_request() {
    let mut cluster = one_member("");
    let at = cluster.add_member();
    cluster.members[at].command_mut().extend(["--join-as", "learner"].map(str::to_owned));
    cluster.members[at].start();

    // A future voter is ready only once it votes.
    cluster.members[at].wait_ready();
    assert_eq!(cluster.members[0].members().unwrap()[at]["voter"], false);
}

#[test]
fn a_write_waits_for_a_majority_as_long_as_write_timeout_allows() {
    let mut cluster = group(2, "--election-timeout-ms 60000 --write-timeout 600s");
    let follower = cluster.follower();
    let mut conn = cluster.members[1 - follower].conn();
    ok(&mut conn, "SET k before");

    // With the default, the write would fail after twice 5 s. A slow machine only makes the wait longer.
    cluster.members[follower].pause();
    conn.send(&["SET", "k", "after"]).unwrap();
    std::thread::sleep(Duration::from_secs(12));
    cluster.members[follower].resume();
    assert_eq!(conn.read().unwrap(), Value::ok());
}

#[test]
fn local_reads_need_no_leader() {
    let mut cluster = group(2, "--read-mode local");
    let follower = cluster.follower();
    let mut conn = cluster.members[follower].conn();
    ok(&mut conn, "SET k v");
    eventually(&mut conn, "GET k", "v");

    cluster.members[1 - follower].kill();
    has(&mut cluster.members[follower].conn(), "k", "v");
}

#[test]
fn apply_threads_may_work_without_load() {
    let cluster = one_member("--apply-threads 1 --apply-threads-always-active yes");
    let member = &cluster.members[0];
    wait_until("an apply thread works", || {
        ok(&mut member.conn(), "SET k v");
        (metric(member, "quorate_thread_busy_seconds_total{kind=\"apply\"}") > 0.0).then_some(())
    });
}
