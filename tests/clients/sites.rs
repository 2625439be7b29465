//! Applications at two sites: Celery's results, and the failover of redis-py's `MultiDBClient`.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use quorate_testkit::{Cluster, ClusterOptions, http, wait_until};
use serde_json::json;

use crate::{BINARY, python};

/// Two connected sites with one member each.
fn two_sites() -> [Cluster; 2] {
    let sites = [(); 2].map(|()| Cluster::start(ClusterOptions::new(BINARY).members(1)));
    let [eu, us] = sites.each_ref().map(|site| &site.members[0]);
    for (member, name, path, via) in [(eu, "eu", "/v1/site", vec![]), (us, "us", "/v1/site/join", vec![eu.client])] {
        let body = json!({ "name": name, "addresses": [member.client], "token": "0123456789abcdef", "via": via });
        let answer = http::post(member.admin, path, &body).unwrap();
        assert!(answer.is_ok(), "{}", answer.body);
    }
    for member in [eu, us] {
        wait_until("the site is ready", || member.ask("/sitez?max-lag-ms=3000").ok().filter(http::Answer::is_ok));
    }
    sites
}

/// Runs a program, which prints a line whenever the first site should stop or start.
fn run(file: &str, mut sites: [Cluster; 2]) {
    let members = sites.iter().map(|site| &site.members[0]);
    let ports = members.flat_map(|member| [member.client, member.admin]).map(|address| address.port().to_string());
    let mut command = Command::new(python());
    command.arg(file).args(ports).current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients"));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("run install.sh first");

    let (mut input, eu) = (child.stdin.take().unwrap(), &mut sites[0].members[0]);
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        match &line.unwrap()[..] {
            "stop" => eu.kill(),
            "start" => eu.start(),
            _ => continue,
        }
        writeln!(input).unwrap();
    }
    assert!(child.wait().unwrap().success());
}

#[test]
fn celery_gets_results_from_a_worker_at_another_site() {
    run("sites_celery.py", two_sites());
}

#[test]
fn multidb_client_fails_over_and_back_without_stale_data() {
    run("sites_failover.py", two_sites());
}
