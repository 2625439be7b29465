//! What the tests of comparisons and of `quorate recover` share.

use std::path::{Path, PathBuf};

use quorate_testkit::cli::{run, said};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, Conn, Member, copy_dir, http};
use serde_json::json;

use crate::BINARY;
use crate::common::quorate;

pub(super) fn recover(dirs: &[&Path], flags: &[&str]) -> Result<String, String> {
    let dirs = dirs.iter().flat_map(|dir| ["--dir", dir.to_str().unwrap()]);
    let output = quorate(&Vec::from_iter(["recover"].into_iter().chain(dirs).chain(flags.iter().copied())));
    if output.status.success() { Ok(said(&output)) } else { Err(said(&output)) }
}

pub(super) fn serve(cluster: &mut Cluster, dir: PathBuf) -> Member {
    let mut member = Member::new(BINARY.as_ref(), dir, &mut cluster.ports, &[], &[]);
    member.start();
    member.wait_ready();
    member
}

/// Recovers into a copy of the first directory. Returns the report, and the running member.
pub(super) fn recovered(cluster: &mut Cluster, dirs: &[&Path], flags: &[&str]) -> (String, Member) {
    let mut names = (1..).map(|n| cluster.root().join(format!("recovered-{n}")));
    let first = names.find(|dir| !dir.exists()).unwrap();
    copy_dir(dirs[0], &first).unwrap();

    let dirs = [&[first.as_path()], &dirs[1..]].concat();
    let report = recover(&dirs, &[&["--accept-data-loss"], flags].concat()).unwrap();
    (report, serve(cluster, first))
}

/// Compares the members, and returns their results in the order of their ids.
pub(super) fn results(member: &Member) -> Vec<String> {
    let view = http::post(member.admin, "/v1/check", &json!({})).unwrap().json();
    let members = view["members"].as_array().unwrap_or_else(|| panic!("{view}"));
    members.iter().map(|member| member["result"].as_str().unwrap().to_owned()).collect()
}

/// Imports a kept file into a new tenant, as the manual says, and connects to that tenant.
pub(super) fn evidence(member: &Member, file: &Path) -> Conn {
    create(member, "evidence");
    run(member, &format!("import {} --tenant evidence", file.display()));
    log_in(member, "evidence")
}
