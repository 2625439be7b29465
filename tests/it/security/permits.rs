//! What operators may do: stop a member with its permit, and only look with the viewer token.

use std::time::Duration;

use quorate_testkit::cli::{run, try_run};
use quorate_testkit::tenants::create;
use quorate_testkit::{Cluster, ClusterOptions, http, wait_until};
use serde_json::json;

use crate::BINARY;
use crate::common::group;

#[test]
fn one_member_at_a_time_may_stop_and_only_if_no_shard_needs_it() {
    let mut cluster = group(3, "");
    create(&cluster.members[0], "shop");
    let (leader, other) = (cluster.leader(), cluster.follower());
    let stopped = cluster.members[leader].id();
    let refusal = |cluster: &Cluster, why: &str| {
        wait_until(why, || try_run(&cluster.members[other], "member permit --wait 0").unwrap_err().find(why));
    };

    run(&cluster.members[leader], "member permit");
    cluster.members[leader].kill();
    refusal(&cluster, &format!("member {stopped} has the permit"));
    run(&cluster.members[other], &format!("member permit {stopped} --ttl 1"));
    refusal(&cluster, &format!("because member {stopped} is not ready"));

    cluster.members[leader].start();
    run(&cluster.members[other], "member permit");
    run(&cluster.members[other], "member permit --release");
}

#[test]
fn a_single_member_gets_a_permit_only_with_downtime() {
    let cluster = group(1, "");
    let member = &cluster.members[0];
    wait_until("it is refused", || try_run(member, "member permit --wait 0").unwrap_err().find("has fewer"));
    run(member, "member permit --allow-downtime");
}

#[test]
fn the_viewer_token_gets_no_data_and_changes_nothing() {
    let options = ClusterOptions::new(BINARY).members(1).admin_token("admin");
    let mut cluster = Cluster::start(options.args("--viewer-token look --slowlog-log-slower-than 0"));
    let member = &cluster.members[0];
    member.conn().cmd("SET private private").unwrap();
    wait_until("an administrator sees the key", || {
        member.ask("/v1/overview?tenant=default").unwrap().body.find(r#""key":"private""#)
    });

    let ask = |method, path| {
        http::request(member.admin, method, path, None, &[("Authorization", "Bearer look")], Duration::from_secs(60))
            .unwrap()
    };
    for path in ["/metrics", "/v1/status", "/v1/overview", "/v1/overview?tenant=default"] {
        let answer = ask("GET", path);
        assert!(answer.is_ok() && !answer.body.contains("private"), "{path}: {}", answer.body);
    }
    for request in ["GET /v1/backup", "GET /v1/tenants/default/export?/status", "POST /v1/members", "DELETE /v1/link"] {
        let (method, path) = request.split_once(' ').unwrap();
        assert_eq!(ask(method, path).status, 403, "{request}");
    }

    let pid = cluster.members[0].process().pid();
    let command_line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap();
    assert!(command_line.contains("--viewer-token\0*"), "{command_line}");
}

#[test]
fn the_viewer_token_changes_no_setting() {
    let options = ClusterOptions::new(BINARY).members(1).admin_token("admin");
    let cluster = Cluster::start(options.args("--viewer-token look"));
    let member = &cluster.members[0];
    let patch = |authorization: &str, policy: &str| {
        let settings = json!({ "maxmemory-policy": policy });
        let headers = [("Authorization", authorization)];
        http::request(member.admin, "PATCH", "/v1/settings", Some(&settings), &headers, Duration::from_secs(60))
            .unwrap()
    };
    wait_until("an administrator changes the setting", || patch("Bearer admin", "allkeys-lru").is_ok().then_some(()));

    let refused = patch("Bearer look", "volatile-lru");
    assert_eq!(refused.status, 403, "{}", refused.body);
    assert!(refused.body.contains("this token may only look"), "{}", refused.body);

    let reply = member.conn().cmd("CONFIG GET maxmemory-policy").unwrap();
    assert_eq!(reply.items()[1].as_text().as_deref(), Some("allkeys-lru"));
}
