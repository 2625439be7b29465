//! What releases have promised: their interfaces still exist, and their data still opens. `README.md` describes the files.

mod data;
mod interface;

use crate::BINARY;
use quorate_testkit::{Cluster, ClusterOptions, wait_until};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

fn home() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases")
}

/// The directories of all releases.
fn releases() -> Vec<PathBuf> {
    let entries = fs::read_dir(home()).unwrap().map(|entry| entry.unwrap().path());
    let mut releases: Vec<PathBuf> = entries.filter(|path| path.is_dir()).collect();
    releases.sort();
    releases
}

fn run(program: &Path, words: &[&str]) -> Output {
    Command::new(program).args(words).output().unwrap_or_else(|error| panic!("{}: {error}", program.display()))
}

/// Runs a program that must succeed.
fn succeed(program: &Path, words: &[&str]) {
    let output = run(program, words);
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Starts a leader and a learner, in a way that every release supports.
fn two_members(binary: &Path) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::new(binary).args("--segment-bytes 1mb"));
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    cluster.add_member();
    cluster.members[1].command_mut().extend(["--join-as", "learner"].map(str::to_owned));
    cluster.members[1].start();
    cluster.members[1].wait_ready();
    wait_until("the learner serves", || cluster.members[1].conn().cmd("DEL nothing").ok()?.as_int());
    cluster
}

#[test]
fn every_released_interface_still_exists() {
    let mut released = interface::released();
    // 0.1.0 accepted these policies and evicted nothing. Users relied on them to bound their memory.
    released.retain(|entry| !entry.starts_with("config-set maxmemory-policy ") || entry.ends_with(" noeviction"));
    assert!(!released.is_empty());
    let missing = interface::missing(Path::new(BINARY), released);
    assert!(missing.is_empty(), "releases have these, so they must keep working:\n{}", missing.join("\n"));
}

#[test]
fn the_data_directory_of_every_release_opens_with_all_contents() {
    releases().iter().for_each(|release| data::check_directory(release));
}

#[test]
fn the_backup_of_every_release_is_restored_with_all_contents() {
    releases().iter().for_each(|release| data::check_backup(release));
}

#[test]
#[ignore = "adds a release: see README.md"]
fn record() {
    let variable = |name| std::env::var(name).unwrap_or_else(|_| panic!("set {name}"));
    let (binary, release) = (PathBuf::from(variable("RELEASE_BINARY")), home().join(variable("RELEASE")));
    let earlier = interface::released();
    let new = interface::of(&binary).into_iter().filter(|entry| !earlier.contains(entry));
    let list: String = new.map(|entry| entry + "\n").collect();
    fs::create_dir(&release).expect("the files of a release never change");
    fs::write(release.join(interface::FILE), list).unwrap();
    data::record(&binary, &release);
}
