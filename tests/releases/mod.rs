//! What releases have promised: their interfaces still exist, and their data still opens. `README.md` describes the
//! files.

mod data;
mod interface;
mod remote_site;
mod witness;

use crate::BINARY;
use crate::common::replaced_leader::read_from_a_replaced_leader;
use crate::common::shop::run_shop;
use quorate_keyspace::level::PACKED_BACKUPS;
use quorate_testkit::backups::{AGE, KEY, files_in, key_file};
use quorate_testkit::cli::try_run;
use quorate_testkit::flash;
use quorate_testkit::replies::{fails, has, ok};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, ClusterOptions, Member, Value, wait_until};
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

fn released_binary() -> PathBuf {
    std::env::var("RELEASE_BINARY").expect("set RELEASE_BINARY").into()
}

#[test]
#[ignore = "needs the binary of the last release; `.ci/long upgrade` runs it"]
fn a_group_of_the_last_release_shares_a_shop_with_this_build() {
    run_shop(&released_binary());
}

/// Runs a program that must succeed.
fn succeed(program: &Path, words: &[&str]) {
    let output = run(program, words);
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// `NAME FLAGS`: creates a tenant whose password is its name, and returns that.
fn create_tenant<'a>(binary: &Path, member: &Member, line: &'a str) -> &'a str {
    let name = line.split(' ').next().unwrap();
    let password = member.dir.with_file_name("password");
    fs::write(&password, name).unwrap();

    let (admin, password) = (member.admin_url(), password.display().to_string());
    let words = ["tenant", "create", "--admin", &admin, "--password-file", &password];
    succeed(binary, &words.into_iter().chain(line.split(' ')).collect::<Vec<_>>());
    name
}

/// Starts a leader and a learner, in a way that every release supports.
fn two_members(binary: &Path) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::new(binary).cli(BINARY).args("--segment-bytes 1mb"));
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
fn the_encrypted_backup_of_every_release_is_restored_with_all_contents() {
    let mut releases = releases();
    let first = releases.iter().position(|release| release.ends_with("0.6.0")).expect("0.6.0 is recorded");
    releases.drain(first..).for_each(|release| data::check_encrypted_backup(&release));
}

#[test]
fn the_witness_of_every_release_still_has_the_writes_that_its_copy_lacks() {
    let mut releases = releases();
    let first = releases.iter().position(|release| release.ends_with("0.7.0")).expect("0.7.0 is recorded");
    for release in releases.drain(first..) {
        witness::check_restart(&release);
        witness::check_recovery(&release);
    }
}

#[test]
#[ignore = "needs the binary of a release: see README.md"]
fn a_group_of_a_release_is_upgraded_member_by_member_under_writes() {
    /// They exceed the tenant's RAM.
    const COLD_KEYS: usize = 20_000;
    let mut cluster = Cluster::start(ClusterOptions::new(released_binary()).cli(BINARY).members(3));
    create(&cluster.members[0], "shop --shards 2 --ram 32mb --colocate job:*:");
    // In strict order, an unoptimized release takes minutes for these writes.
    ok(&mut log_in(&cluster.members[0], "shop"), "CONFIG SET pipeline-order key");
    flash::fill(&mut log_in(&cluster.members[0], "shop"), 0..COLD_KEYS);
    ok(&mut log_in(&cluster.members[0], "shop"), "CONFIG SET change-log yes");
    let level = |cluster: &Cluster| cluster.members[2].status().unwrap()["feature_level"].clone();
    let (released_level, mut count) = (level(&cluster), 0);
    for upgraded in [2, 1, 0] {
        let other = &cluster.members[(upgraded + 1) % 3];
        let (mut default, mut shop) = (other.conn(), log_in(other, "shop"));
        assert_eq!(level(&cluster), released_level);
        std::thread::scope(|scope| {
            let upgrade = scope.spawn(|| {
                assert!(cluster.members[upgraded].stop().success());
                cluster.members[upgraded].start_as(Path::new(BINARY));
                cluster.wait_healthy();
            });
            while !upgrade.is_finished() {
                count += 1;
                assert_eq!(default.cmd("INCR count").unwrap(), Value::Int(count));
                has(&mut default, "count", &count.to_string());
                ok(&mut shop, &format!("MSET a {count} b {count}"));
                has(&mut shop, "a", &count.to_string());
            }
        });
    }
    wait_until("the group has the newest level", || (level(&cluster) == quorate_keyspace::LEVEL).then_some(()));
    for member in &cluster.members {
        has(&mut member.conn(), "count", &count.to_string());
        has(&mut log_in(member, "shop"), "b", &count.to_string());
    }
    assert_ne!(released_level, quorate_keyspace::LEVEL);
    try_run(&cluster.members[0], "check").unwrap();

    // These checkpoints refer to blocks.
    for member in &cluster.members {
        wait_until("a checkpoint", || (log_in(member, "shop").cmd("SAVE").ok()? == Value::ok()).then_some(()));
    }
    cluster.members.iter_mut().for_each(Member::kill);
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_healthy();
    flash::check(&mut log_in(&cluster.members[0], "shop"), 0..COLD_KEYS);
}

#[test]
#[ignore = "needs the binary of a release: see README.md"]
fn a_group_of_mixed_versions_and_election_timeouts_answers_no_stale_read() {
    let (released, current) = (released_binary(), PathBuf::from(BINARY));
    for (leader, followers) in [(&current, &released), (&released, &current)] {
        let mut cluster = Cluster::prepare(
            ClusterOptions::new(&released).cli(BINARY).production_timeouts().args("--write-timeout 2s"),
        );
        for args in ["--election-timeout-ms 2000", "", ""] {
            cluster.grow(args);
        }
        for (at, binary) in [(0, leader), (1, followers), (2, followers)] {
            assert!(cluster.members[at].stop().success());
            cluster.members[at].start_as(binary);
            cluster.wait_healthy();
        }
        read_from_a_replaced_leader(&mut cluster);
    }
}

#[test]
#[ignore = "needs the binary of a release: see README.md"]
fn a_group_of_mixed_versions_writes_only_backups_that_all_members_can_read() {
    let cluster =
        Cluster::start(ClusterOptions::new(released_binary()).cli(BINARY).members(3).args("--change-log yes"));
    let released_level = cluster.members[0].status().unwrap()["feature_level"].as_u64().unwrap();

    if released_level < u64::from(PACKED_BACKUPS) {
        check_that_packing_waits_for_the_upgrade(cluster);
    } else {
        check_that_the_release_restores_packed_backups(cluster);
    }
}

/// Restarts a member with this build, and with further flags.
fn upgrade(cluster: &mut Cluster, at: usize, flags: &[&str]) {
    assert!(cluster.members[at].stop().success());
    cluster.members[at].command_mut().extend(flags.iter().copied().map(str::to_owned));
    cluster.members[at].start_as(Path::new(BINARY));
    cluster.wait_healthy();
}

/// Restores the oldest backup in a `backup-dir` with its changes. Returns the folder of the changes if the result has
/// this many keys.
fn restores(binary: &Path, backup_dir: &Path, flags: &[&str], keys: usize) -> Option<PathBuf> {
    let backup = files_in(backup_dir, ".backup").into_iter().next()?;
    let changes = files_in(backup_dir, "-changes").pop()?;
    let target = tempfile::tempdir().unwrap();

    let words = ["restore", backup.to_str()?, "--changes", changes.to_str()?, "--dir", target.path().to_str()?];
    let output = run(binary, &[&words, flags].concat());
    String::from_utf8_lossy(&output.stdout).contains(&format!("with {keys} keys")).then_some(changes)
}

/// For a group of 0.6.0 or later.
fn check_that_the_release_restores_packed_backups(mut cluster: Cluster) {
    let key = key_file(cluster.root(), "key", &[KEY]);
    let dir = cluster.root().join("encrypted");
    upgrade(&mut cluster, 0, &["--backup-dir", dir.to_str().unwrap(), "--backup-key-file", &key]);

    let backup = wait_until("a backup", || files_in(&dir, ".backup").pop());
    assert!(fs::read(backup).unwrap().starts_with(AGE));
    ok(&mut cluster.members[0].conn(), "FT.CREATE items SCHEMA n NUMERIC");
    assert_eq!(cluster.members[0].conn().cmd("HSET item n 1").unwrap(), Value::Int(1));
    wait_until("the release restores the write", || {
        restores(&released_binary(), &dir, &["--backup-key-file", &key], 1)
    });

    for member in &cluster.members {
        let found = member.conn().cmd("FT.SEARCH items * NOCONTENT").unwrap();
        assert_eq!(found.items(), [Value::Int(1), Value::bulk("item")]);
    }
}

/// For a group of a release before 0.6.0.
fn check_that_packing_waits_for_the_upgrade(mut cluster: Cluster) {
    let key = key_file(cluster.root(), "key", &[KEY]);
    let [plain_dir, encrypted_dir] = ["plain", "encrypted"].map(|name| cluster.root().join(name));
    upgrade(&mut cluster, 0, &["--backup-dir", plain_dir.to_str().unwrap()]);
    upgrade(&mut cluster, 1, &["--backup-dir", encrypted_dir.to_str().unwrap(), "--backup-key-file", &key]);

    // The release restores what the member without a key writes.
    wait_until("a backup", || files_in(&plain_dir, ".backup").pop());
    ok(&mut cluster.members[0].conn(), "SET before 1");
    wait_until("the release restores the write", || restores(&released_binary(), &plain_dir, &[], 1));

    let warns = |member: &Member| try_run(member, "status").is_ok_and(|said| said.contains("finish the upgrade"));
    wait_until("the member with a key warns", || warns(&cluster.members[1]).then_some(()));
    assert_eq!(files_in(&encrypted_dir, ""), [] as [PathBuf; 0]);
    // Search needs the same feature level.
    for line in ["FT.CREATE items SCHEMA n NUMERIC", "FT.SEARCH items *"] {
        fails(&mut cluster.members[1].conn(), line, "ERR unknown command");
    }

    upgrade(&mut cluster, 2, &[]);
    let encrypted = wait_until("an encrypted backup", || files_in(&encrypted_dir, ".backup").pop());
    assert!(fs::read(encrypted).unwrap().starts_with(AGE));
    wait_until("the warning ends", || (!warns(&cluster.members[1])).then_some(()));

    ok(&mut cluster.members[0].conn(), "SET after 1");
    let changes = wait_until("both layouts form one archive", || restores(Path::new(BINARY), &plain_dir, &[], 2));
    assert!([".changes", ".segment"].iter().all(|suffix| !files_in(&changes, suffix).is_empty()));
}

#[test]
#[ignore = "adds a release: see README.md"]
fn record() {
    let (binary, release) = (released_binary(), home().join(std::env::var("RELEASE").expect("set RELEASE")));
    let earlier = interface::released();
    let new = interface::of(&binary).into_iter().filter(|entry| !earlier.contains(entry));
    let list: String = new.map(|entry| entry + "\n").collect();
    fs::create_dir(&release).expect("the files of a release never change");
    fs::write(release.join(interface::FILE), list).unwrap();
    data::record(&binary, &release);
    witness::record(&binary, &release);
}
