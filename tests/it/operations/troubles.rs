//! `cluster.troubles` in a cluster with only `default`, and that each trouble and each alert has a scenario.
//!
//! The scenarios need Prometheus, so they are in tests/deploy/test_alerts.py.

use std::fs;

use quorate_testkit::cli::{run, said};
use quorate_testkit::{Member, Value, http, wait_until};
use serde_json::Value as Json;

use crate::common::{group, quorate};

/// Waits until `quorate status --json` has exactly these troubles, each as its code and its message.
#[track_caller]
fn wait_troubles(member: &Member, flags: &[&str], expected: &[String]) {
    let url = member.admin_url();
    wait_until(&format!("the troubles are {expected:?}"), || {
        let output = quorate(&[&["status", "--json", "--admin", &url], flags].concat());
        let status: Json = serde_json::from_str(&said(&output)).ok()?;
        let troubles = status["cluster"]["troubles"].as_array()?.iter();
        let words = |trouble: &Json| ["code", "message"].map(|field| trouble[field].as_str().unwrap()).join(": ");
        (Vec::from_iter(troubles.map(words)) == expected).then_some(())
    });
}

#[test]
fn a_cluster_with_only_default_reports_its_dead_members() {
    let mut cluster = group(3, "");
    let leader = cluster.leader();
    let first = cluster.follower();
    let second = 3 - leader - first;
    let down = |at: usize| format!("replica_down: the replica on member {} is down", at + 1);
    wait_troubles(&cluster.members[leader], &[], &[]);

    cluster.members[first].kill();
    wait_troubles(&cluster.members[leader], &[], &[down(first)]);
    wait_troubles(&cluster.members[second], &[], &[down(first)]);
    wait_troubles(&cluster.members[second], &["--tenant", "default"], &[down(first)]);

    cluster.members[second].kill();
    let all = ["no_leader: no leader".to_owned(), down(first.min(second)), down(first.max(second))];
    wait_troubles(&cluster.members[leader], &[], &all);

    cluster.members[first].start();
    cluster.members[second].start();
    wait_troubles(&cluster.members[leader], &[], &[]);
}

#[test]
fn the_status_names_the_witness_and_the_copy_that_it_waits_for() {
    let mut cluster = group(2, "");
    cluster.grow("--witness --witness-log-bytes 2mb");
    let status = run(&cluster.members[0], "status");
    assert!(status.lines().any(|line| line.split_whitespace().take(3).eq(["3", "witness", "yes"])), "{status}");

    cluster.members[1].kill();
    let (mut conn, large) = (cluster.members[0].conn(), format!("SET large {}", "x".repeat(32 << 10)));
    (0..32).for_each(|_| assert_eq!(conn.cmd(&large).unwrap(), Value::ok()));
    let down = "replica_down: the replica on member 2 is down".to_owned();
    let advice = "start, replace or remove member 2";
    let growing =
        format!("witness_log: the witness on member 3 keeps a growing log, and writes fail at 2 MB: {advice}");
    wait_troubles(&cluster.members[0], &[], &[growing, down.clone()]);

    wait_until("a write is rejected", || (conn.cmd(&large).unwrap() != Value::ok()).then_some(()));
    let full = format!("witness_full: writes fail, because the witness on member 3 keeps 2 MB of log: {advice}");
    wait_troubles(&cluster.members[0], &[], &[full, down]);
    let metrics = http::get(cluster.members[2].admin, "/metrics").unwrap().body;
    assert!(metrics.contains("quorate_witness_log_limit_bytes{tenant=\"default\",shard=\"1\"} 2097152"), "{metrics}");

    cluster.members[1].start();
    wait_troubles(&cluster.members[0], &[], &[]);
}

fn read(file: &str) -> String {
    fs::read_to_string(format!("{}/{file}", env!("CARGO_MANIFEST_DIR"))).expect(file)
}

#[test]
fn each_trouble_and_each_alert_has_a_scenario() {
    let scenarios = read("tests/deploy/test_alerts.py");

    let rules = read("deploy/monitoring/alerts.yml");
    let alerts = Vec::from_iter(rules.lines().filter_map(|line| Some(line.split_once("- alert: ")?.1)));
    assert!(alerts.contains(&"QuorateNoLeader"), "{alerts:?}");
    for alert in alerts {
        assert!(scenarios.contains(&format!("self.alert(\"{alert}\"")), "test_alerts.py never causes {alert}");
    }

    let source = read("admin/src/trouble_code.rs");
    let codes = Vec::from_iter(source.lines().filter_map(|line| line.split_once("=> \"")?.1.strip_suffix("\",")));
    assert!(codes.contains(&"no_leader"), "{codes:?}");
    let manual = read("docs/operations.md");
    let dashboard = read("admin/src/http/dashboard/tenants.js");
    for code in codes {
        assert!(scenarios.contains(&format!("self.trouble(\"{code}\"")), "test_alerts.py never causes {code}");
        assert!(manual.contains(&format!("\n| `{code}` |")), "operations.md lacks {code}");
        assert!(dashboard.contains(&format!("\n  {code}: ")), "the dashboard has no label for {code}");
    }
}
