//! Helpers of several subjects that cannot be in the kit (`tests/kit`), which has all others: they start the binary of
//! this build, or need a crate that the kit does not link. Also the scenarios that `tests/releases` repeats with a
//! release.

pub mod certificates;
pub mod replaced_leader;
pub mod shop;

use std::process::{Command, Output};

use quorate_testkit::cluster::hosts_of;
use quorate_testkit::sites::{Site, pair};
use quorate_testkit::tenants::create;
use quorate_testkit::{Cluster, ClusterOptions};

use crate::BINARY;

/// Runs `quorate` with these arguments.
pub fn quorate(words: &[&str]) -> Output {
    Command::new(BINARY).args(words).output().expect("the built program runs")
}

/// A cluster whose members all get these arguments.
pub fn group(members: usize, args: &str) -> Cluster {
    Cluster::start(ClusterOptions::new(BINARY).members(members).args(args))
}

/// A single member with these arguments.
pub fn one_member(args: &str) -> Cluster {
    group(1, args)
}

/// Three members with the kit's default settings.
pub fn three_members() -> Cluster {
    Cluster::start(ClusterOptions::new(BINARY))
}

/// Three members with the server's own timeouts, for a test of failover.
pub fn with_production_timeouts() -> Cluster {
    Cluster::start(ClusterOptions::new(BINARY).production_timeouts())
}

/// Three members with the same `--initial-members`, not started. The first one is to create the group.
pub fn with_one_command_line() -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY));
    cluster.members[0].command_mut().retain(|word| word != "--bootstrap");
    cluster.add_member();
    cluster.add_member();
    cluster.members.sort_by_key(|member| member.admin.to_string());
    let list: Vec<String> = cluster.members.iter().map(|member| member.admin.to_string()).collect();
    for member in &mut cluster.members {
        member.command_mut().extend(["--initial-members".to_owned(), list.join(",")]);
    }
    cluster
}

/// Four members with the tenant `shop`. Returns the index of the one without a replica, and that of another.
pub fn with_proxy(options: &str) -> (Cluster, usize, usize) {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(4));
    create(&cluster.members[0], format!("shop {options}").trim());
    let hosts = hosts_of(&cluster.wait_placed(0, |_, _| true)[0]);
    assert_eq!(hosts.len(), 3);
    (cluster, (0..4).find(|at| !hosts.contains(at)).unwrap(), hosts[0])
}

/// A future site: the tenant `default` of a single member with these arguments.
pub fn start_site(name: &'static str, args: &str) -> Site {
    Site::of(name, one_member(args), "default", 0)
}

/// The connected sites `eu` and `us`, with one member each.
pub fn two_sites() -> [Site; 2] {
    pair(start_site("eu", ""), start_site("us", ""))
}
