//! Automatic backups among files that are damaged or foreign, and the reports of their failures.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_testkit::backups::{take_backups, wait_file};
use quorate_testkit::cli::{run, try_run};
use quorate_testkit::replies::ok;
use quorate_testkit::{Cluster, Member, wait_until};

use super::helpers::{back_up_now, backup_dir, file_of, listed};
use crate::common::group;

/// A cluster whose first member takes backups.
fn cluster(members: usize, args: &str) -> Cluster {
    let mut cluster = group(members, args);
    take_backups(&mut cluster, 0);
    cluster
}

/// The path of a file with the prefix of the first member's backups.
fn named(member: &Member, name: &str) -> PathBuf {
    let cluster = member.status().unwrap()["group"].as_str().unwrap().to_owned();
    fs::create_dir_all(backup_dir(member)).unwrap();
    backup_dir(member).join(format!("quorate-{cluster:.8}-m{}-{name}", member.id()))
}

fn failures(member: &Member) -> u64 {
    member.conn().info("persistence", "backup_failures").parse().unwrap()
}

/// Takes a backup that has a higher index than the one before.
fn write_and_back_up(member: &Member) -> String {
    ok(&mut member.conn(), "SET key value");
    back_up_now(member)
}

fn wait_status(member: &Member, text: &str) {
    wait_until(text, || run(member, "status").contains(text).then_some(()));
}

fn wait_no_warning(member: &Member) {
    wait_until("status is clean", || (!run(member, "status").contains("automatic backups:")).then_some(()));
}

fn wait_deleted(path: &str) {
    wait_until("retention deletes the file", || (!Path::new(path).exists()).then_some(()));
}

#[test]
fn foreign_files_stop_neither_backups_nor_the_listing_nor_retention() {
    let cluster = cluster(1, "--backup-keep 2");
    let member = &cluster.members[0];
    let files = ["20990101T000000Z-999999.backup", "keep-this-1.backup", "20000101T000000Z-+1.backup", "x.positions"];
    let files = files.map(|name| named(member, name));
    files.iter().for_each(|file| fs::write(file, "not a backup").unwrap());
    let pipe = named(member, "20990101T000000Z-999998.backup");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    fs::create_dir(named(member, "20000101T000000Z-1.backup")).unwrap();

    let taken = [(); 3].map(|()| write_and_back_up(member));
    wait_deleted(&taken[0]);
    let intact = Vec::from_iter(listed(member).iter().filter(|backup| backup["taken_ms"].is_u64()).map(file_of));
    assert_eq!(intact, taken[1..], "a damaged file displaces no backup");
    assert!(files.iter().all(|file| file.exists()) && !taken[2].contains("-h2-"));

    wait_status(member, "999999.backup (and 1 older ones): it is damaged");
    assert_eq!(failures(member), 0);
}

#[test]
fn an_archive_stays_while_an_unreadable_backup_may_need_it() {
    let cluster = cluster(1, "");
    let member = &cluster.members[0];
    ok(&mut member.conn(), "CONFIG SET change-log yes");
    let first = wait_file(member, ".backup");
    ok(&mut member.conn(), "SET key value");
    let changes = wait_file(member, "-changes");
    ok(&mut member.conn(), "CONFIG SET change-log no");

    // A later version has written the last one, as far as the member can tell.
    let [_, unreadable] = [(); 2].map(|()| write_and_back_up(member));
    fs::write(&unreadable, "QUORBAK9").unwrap();
    ok(&mut member.conn(), "CONFIG SET backup-keep 2");
    write_and_back_up(member);
    wait_deleted(&first);
    wait_status(member, "format version 9");
    assert!(run(member, "backup list").contains("unknown: it is unreadable"));
    assert!(Path::new(&changes).exists());

    write_and_back_up(member);
    wait_deleted(&unreadable);
    wait_deleted(&changes);
    wait_no_warning(member);
}

#[test]
fn an_unreadable_backup_displaces_no_readable_one() {
    let cluster = cluster(1, "--backup-keep 2");
    let member = &cluster.members[0];
    let [oldest, good] = [(); 2].map(|()| write_and_back_up(member));
    let unreadable = write_and_back_up(member);
    wait_deleted(&oldest);
    fs::write(&unreadable, "QUORBAK9").unwrap();

    // A backup of an earlier process, which retention deletes last in its round.
    let older = named(member, "20000101T000000Z-0.backup");
    fs::copy(&good, &older).unwrap();
    write_and_back_up(member);
    wait_deleted(older.to_str().unwrap());
    assert!(Path::new(&good).exists() && Path::new(&unreadable).exists());
}

#[test]
fn an_archive_whose_only_backup_is_unreadable_gets_another() {
    let mut cluster = cluster(1, "");
    let member = &mut cluster.members[0];
    ok(&mut member.conn(), "CONFIG SET change-log yes");
    let first = wait_file(member, ".backup");
    ok(&mut member.conn(), "SET key value");
    member.stop();

    fs::write(first, "QUORBAK9").unwrap();
    let list = format!("backup list {}", backup_dir(member).display());
    assert!(try_run(member, &list).unwrap_err().contains("no backup can be read"));

    member.start();
    wait_until("the list works again", || try_run(member, &list).ok());
    assert!(listed(member).iter().any(|backup| backup["taken_ms"].is_u64()));
}

#[test]
fn a_failure_of_retention_is_counted_and_shown_by_every_member() {
    let cluster = cluster(3, "--backup-keep 1");
    let member = &cluster.members[0];
    let first = write_and_back_up(member);
    let obstacle = named(member, "20000101T000000Z-1.backup.part");
    fs::create_dir(&obstacle).unwrap();

    write_and_back_up(member);
    wait_status(member, "automatic backups: cannot delete");
    wait_status(&cluster.members[1], &format!("BACKUPS     member {}: cannot delete", member.id()));
    assert_eq!(failures(member), 1);
    assert!(!Path::new(&first).exists(), "one obstacle keeps no other file");

    fs::remove_dir(obstacle).unwrap();
    write_and_back_up(member);
    wait_no_warning(member);
}

#[test]
fn a_failure_of_an_archive_is_counted_and_stops_no_backup() {
    let cluster = cluster(1, "");
    let member = &cluster.members[0];
    let obstacle = named(member, "changes");
    fs::write(&obstacle, "not a folder").unwrap();
    ok(&mut member.conn(), "CONFIG SET change-log yes");

    wait_until("each round counts", || (failures(member) >= 2).then_some(()));
    wait_status(member, "cannot archive the changes");
    write_and_back_up(member);
    assert!(run(member, "backup list").contains("Warning: "));

    // A file whose name resembles that of a segment is no obstacle.
    fs::remove_file(&obstacle).unwrap();
    fs::create_dir_all(&obstacle).unwrap();
    fs::write(obstacle.join("5.changes"), "foreign").unwrap();
    fs::write(obstacle.join("1-2-3-4-5-6.segment"), "foreign").unwrap();
    ok(&mut member.conn(), "SET later value");
    wait_until("the archive continues the backup", || listed(member).last()?["changes"].get(0).cloned());
    wait_no_warning(member);
}
