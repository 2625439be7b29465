//! A member that starts applies the replicated settings and the users whose lines have changed.

use std::fs;
use std::path::PathBuf;

use quorate_testkit::cli::try_run;
use quorate_testkit::replies::{fails, ok};
use quorate_testkit::{Cluster, ClusterOptions, Member, wait_until};

use crate::BINARY;
use crate::common::{group, one_member};

/// A cluster whose members have one file for the flag, with this text.
fn with_file(members: usize, flag: &str, text: &str) -> (Cluster, PathBuf, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file.conf");
    fs::write(&file, text).unwrap();
    let cluster = group(members, &format!("{flag} {}", file.display()));
    (cluster, file, dir)
}

fn restart(member: &mut Member) {
    member.kill();
    member.start();
    member.wait_ready();
}

fn policy(member: &Member) -> String {
    member.conn().info("memory", "maxmemory_policy")
}

fn warnings(member: &Member) -> String {
    member.status().unwrap()["warnings"].to_string()
}

fn add_a_shard(member: &Member) {
    // The feature level rises shortly after the start.
    wait_until("it has two shards", || try_run(member, "tenant set default --shards 2").ok());
}

#[test]
fn a_changed_setting_applies_once_and_an_unchanged_one_does_not_undo_a_command() {
    let (mut cluster, file, _dir) = with_file(3, "--config", "maxmemory-policy allkeys-lru\n");
    add_a_shard(&cluster.members[0]);

    fs::write(&file, "maxmemory-policy noeviction\n").unwrap();
    restart(&mut cluster.members[1]);
    assert_eq!(policy(&cluster.members[1]), "noeviction");
    assert!(cluster.members[1].output().contains("has taken over what was changed"));
    wait_until("it holds on the others", || (policy(&cluster.members[0]) == "noeviction").then_some(()));

    ok(&mut cluster.members[1].conn(), "CONFIG SET maxmemory-policy volatile-ttl");
    restart(&mut cluster.members[1]);
    cluster.wait_caught_up();
    assert_eq!(policy(&cluster.members[1]), "volatile-ttl");

    // Without its line, a setting has its default.
    fs::write(&file, "timeout 0\n").unwrap();
    restart(&mut cluster.members[1]);
    assert_eq!(policy(&cluster.members[1]), "noeviction");
}

#[test]
fn a_user_that_is_removed_from_the_file_is_gone_after_a_restart() {
    let ann = "user ann on >secret ~* +@all\n";
    let (mut cluster, file, _dir) = with_file(3, "--aclfile", &format!("{ann}user bob on >secret ~* +@all\n"));
    add_a_shard(&cluster.members[0]);
    ok(&mut cluster.members[0].conn(), "ACL SETUSER eve on >secret ~* +@all");

    fs::write(&file, ann.replace("~*", "~a:*")).unwrap();
    restart(&mut cluster.members[2]);
    fails(&mut cluster.members[2].conn(), "AUTH bob secret", "WRONGPASS");
    cluster.wait_caught_up();
    for member in &cluster.members {
        let mut conn = member.conn();
        fails(&mut conn, "AUTH bob secret", "WRONGPASS");
        ok(&mut conn, "AUTH eve secret");
        ok(&mut conn, "AUTH ann secret");
        fails(&mut conn, "GET b", "NOPERM");
    }

    // The operator may have meant to remove a user with this edit.
    fs::write(&file, "user ann +nonsense\n").unwrap();
    let member = &mut cluster.members[2];
    member.kill();
    member.start();
    assert!(!member.wait_end().success());
    assert!(member.output().contains(&format!("{}:1:", file.display())), "{}", member.output());
}

#[test]
fn a_forgotten_line_for_default_does_not_open_the_cluster() {
    let ann = "user ann on >secret +ping\n";
    let (mut cluster, file, _dir) = with_file(1, "--aclfile", &format!("user default off\n{ann}"));
    fs::write(&file, ann).unwrap();
    restart(&mut cluster.members[0]);
    fails(&mut cluster.members[0].conn(), "GET k", "NOAUTH");
}

#[test]
fn a_line_that_acl_save_has_written_is_no_change() {
    let (mut cluster, _file, _dir) = with_file(1, "--aclfile", "user ann on >secret +ping\n");
    let member = &mut cluster.members[0];
    let mut conn = member.conn();
    for line in ["ACL SETUSER bob on >secret +ping", "ACL SAVE", "ACL SETUSER bob off"] {
        ok(&mut conn, line);
    }

    restart(member);
    fails(&mut member.conn(), "AUTH bob secret", "WRONGPASS");
}

#[test]
fn without_a_record_a_member_applies_nothing_and_warns() {
    let mut cluster = one_member("");
    let member = &mut cluster.members[0];
    member.stop();
    fs::remove_file(member.dir.join("configuration")).unwrap();
    member.command_mut().extend(["--user", "ann on >secret", "--maxmemory-policy", "allkeys-lru"].map(str::to_owned));

    for _ in 0..2 {
        restart(member);
        wait_until("the status warns", || warnings(member).find("configuration in maxmemory-policy, user ann"));
        assert_eq!(policy(member), "noeviction");
    }

    let mut conn = member.conn();
    ok(&mut conn, "ACL LOAD");
    ok(&mut conn, "CONFIG SET maxmemory-policy allkeys-lru");
    assert_eq!(warnings(member), "[]");
    ok(&mut member.conn(), "AUTH ann secret");
}

#[test]
fn the_status_warns_of_voters_with_different_memory_limits() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(2).args("--maxmemory 100mb"));
    cluster.wait_healthy();
    assert_eq!(warnings(&cluster.members[0]), "[]");

    ok(&mut cluster.members[1].conn(), "CONFIG SET maxmemory 200mb");
    wait_until("the status warns", || warnings(&cluster.members[0]).find("on member 2: give all voters one value"));
    ok(&mut cluster.members[0].conn(), "CONFIG SET maxmemory 200mb");
    wait_until("the warning ends", || (warnings(&cluster.members[0]) == "[]").then_some(()));
}
