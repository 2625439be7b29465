//! Backups and archives of a cluster whose disks go back to an earlier state.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use quorate_shard::backup::changes::Changes;
use quorate_shard::backup::{FileError, load_tenants};
use quorate_storage::backup::Head;
use quorate_storage::changes::{Record, Store};
use quorate_storage::disk::OsDisk;
use quorate_testkit::backups::{take_backups, wait_file};
use quorate_testkit::cli::{refuses, run, said};
use quorate_testkit::cluster::hosts_of;
use quorate_testkit::flash::wait_for_level;
use quorate_testkit::replies::ok;
use quorate_testkit::tenants::{create, log_in, log_in_with};
use quorate_testkit::{Cluster, Conn, Member, copy_dir, wait_until};
use serde_json::Value as Json;

use super::helpers::{back_up_now, file_of, listed};
use crate::common::{group, quorate};

const ABANDONED: &str = "the cluster has left this history";

/// A backup, and an archive that continues it.
struct Point {
    backup: String,
    changes: String,
}

impl Point {
    /// Waits for the first backup of a history that has changes of a tenant.
    fn of_history(member: &Member, history: u64, tenant: &str) -> Self {
        wait_until("the history has a backup with changes", || {
            let backups = listed(member);
            let mut of_history = backups.iter().filter(|backup| backup["history"].as_u64().unwrap_or(1) == history);
            of_history.find_map(|backup| {
                let changes = backup["changes"].as_array()?.iter().find(|changes| changes["tenant"] == tenant)?;
                Some(Self { backup: file_of(backup), changes: changes["dir"].as_str()?.to_owned() })
            })
        })
    }

    /// Restores `default` into a new directory, and returns what the command says.
    fn restore(&self, options: &[&str]) -> String {
        let dir = tempfile::tempdir().unwrap();
        let words = ["restore", &self.backup, "--changes", &self.changes, "--dir", dir.path().to_str().unwrap()];
        said(&quorate(&[&words[..], options].concat()))
    }

    fn wait_restores(&self, keys: usize) -> String {
        let expected = format!("with {keys} keys");
        wait_until(&expected, || Some(self.restore(&[])).filter(|said| said.contains(&expected)))
    }

    /// Waits until the archive has a write of this key.
    fn wait_archived(&self, key: &str) {
        let mut states = Vec::new();
        let path = Path::new(&self.backup);
        let keep = |_: Option<&_>, head: &Head, view| {
            states.push((view, head.index));
            Ok::<(), FileError>(())
        };
        load_tenants(path, fs::File::open(path).unwrap(), |_| true, keep).unwrap();

        wait_until("the archive has the write", || {
            let open = |(view, index): &(_, u64)| Changes::open(Path::new(&self.changes), view, *index, None).ok();
            let mut commands = Vec::new();
            let collect = |records: &[Record]| {
                records.iter().for_each(|record| commands.extend_from_slice(&record.commands));
                Ok(())
            };
            states.iter().find_map(open)?.read(collect).ok()?;
            String::from_utf8_lossy(&commands).contains(key).then_some(())
        });
    }
}

/// All keys have the same size, so that the offsets of two histories agree.
fn write(conn: &mut Conn, prefix: &str, count: usize) {
    (0..count).for_each(|number| ok(conn, &format!("SET {prefix}{number:02} value")));
}

fn count_keys(conn: &mut Conn, prefix: &str) -> usize {
    conn.cmd(&format!("KEYS {prefix}*")).unwrap().items().len()
}

fn restart_all(cluster: &mut Cluster, meanwhile: impl Fn(&Member)) {
    cluster.members.iter_mut().for_each(Member::kill);
    cluster.members.iter().for_each(meanwhile);
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_healthy();
}

fn take_snapshot(member: &Member) {
    copy_dir(&member.dir, &member.dir.with_extension("snapshot")).unwrap();
}

fn restore_snapshot(member: &Member) {
    fs::remove_dir_all(&member.dir).unwrap();
    copy_dir(&member.dir.with_extension("snapshot"), &member.dir).unwrap();
}

/// One member whose only key is in its archive, and not in its backup.
fn archiving_member() -> (Cluster, Point) {
    let mut cluster = group(1, "");
    take_backups(&mut cluster, 0);
    let member = &cluster.members[0];
    ok(&mut member.conn(), "CONFIG SET change-log yes");
    wait_file(member, ".backup");

    ok(&mut member.conn(), "SET common value");
    let point = Point::of_history(member, 1, "default");
    (cluster, point)
}

/// Takes a snapshot of the disk, and then archives 20 keys that the snapshot lacks.
fn member_with_snapshot() -> (Cluster, Point) {
    let (mut cluster, first) = archiving_member();
    restart_all(&mut cluster, take_snapshot);
    write(&mut cluster.members[0].conn(), "old", 20);
    first.wait_restores(21);
    (cluster, first)
}

fn wait_second_history(member: &Member) {
    wait_until("an extra backup begins the second history", || {
        let has_begun = listed(member).iter().any(|backup| backup["history"] == 2);
        (has_begun && member.conn().info("persistence", "backup_in_progress") == "0").then_some(())
    });
}

/// Checks that each history restores only its own keys, after the second one has written 40.
fn check_both_histories(member: &Member, first: &Point) {
    wait_second_history(member);
    ok(&mut member.conn(), "SET last value");
    let second = Point::of_history(member, 2, "default");
    assert!(second.backup.contains("-extra") && second.changes != first.changes, "{}", second.backup);
    assert!(!second.wait_restores(42).contains(ABANDONED));
    assert!(first.wait_restores(21).contains(ABANDONED));

    let shown = run(member, "backup list");
    assert!(shown.contains("history 1") && shown.contains("history 2"), "{shown}");
    assert_eq!(member.conn().info("persistence", "backup_failures"), "0");
}

#[test]
fn a_member_that_starts_from_a_snapshot_begins_a_new_history() {
    let (mut cluster, first) = member_with_snapshot();
    let abandoned = back_up_now(&cluster.members[0]);
    restart_all(&mut cluster, restore_snapshot);
    let member = &cluster.members[0];
    write(&mut member.conn(), "new", 40);
    check_both_histories(member, &first);

    let second = Point::of_history(member, 2, "default");
    let crossed = Point { backup: abandoned, changes: second.changes.clone() }.restore(&[]);
    assert!(crossed.contains("nothing was changed"), "{crossed}");

    // The history outlasts a restart, and the first one goes with its last backup.
    restart_all(&mut cluster, |_| ());
    let member = &cluster.members[0];
    ok(&mut member.conn(), "CONFIG SET backup-keep 1");
    let newest = back_up_now(member);
    wait_until("the first history is deleted", || (!Path::new(&first.changes).exists()).then_some(()));
    assert_eq!(Vec::from_iter(listed(member).iter().map(file_of)), [newest.as_str()]);
    assert!(newest.contains("-h2-") && Path::new(&second.changes).exists(), "{newest}");
}

#[test]
fn a_history_that_has_overtaken_the_archive_does_not_continue_it() {
    let (mut cluster, first) = member_with_snapshot();

    // The member archives nothing while it writes past the end of the archive.
    let command = cluster.members[0].command_mut();
    command.truncate(command.len() - 2);
    restart_all(&mut cluster, restore_snapshot);
    write(&mut cluster.members[0].conn(), "new", 40);

    take_backups(&mut cluster, 0);
    check_both_histories(&cluster.members[0], &first);
}

#[test]
fn a_history_that_has_overtaken_a_backup_does_not_continue_it() {
    let mut cluster = group(1, "");
    ok(&mut cluster.members[0].conn(), "CONFIG SET change-log yes");
    restart_all(&mut cluster, take_snapshot);
    write(&mut cluster.members[0].conn(), "old", 20);
    take_backups(&mut cluster, 0);
    wait_file(&cluster.members[0], ".backup");

    // Only the backup knows the first history.
    let changes = wait_file(&cluster.members[0], "-changes");
    let command = cluster.members[0].command_mut();
    command.truncate(command.len() - 2);
    restart_all(&mut cluster, restore_snapshot);
    fs::remove_dir_all(changes).unwrap();
    write(&mut cluster.members[0].conn(), "new", 40);

    take_backups(&mut cluster, 0);
    wait_second_history(&cluster.members[0]);
}

#[test]
fn a_restore_warns_if_it_cannot_verify_the_history() {
    let (mut cluster, point) = archiving_member();
    cluster.members[0].stop();
    fs::write(Path::new(&point.changes).join("history"), "damaged").unwrap();
    assert!(point.wait_restores(1).contains("cannot verify that these changes belong to one history"));
}

#[test]
fn retention_takes_the_new_history_for_the_newer_one_without_a_change_log() {
    let mut cluster = group(1, "--backup-keep 2");
    restart_all(&mut cluster, take_snapshot);
    take_backups(&mut cluster, 0);
    for _ in 0..2 {
        write(&mut cluster.members[0].conn(), "old", 50);
        back_up_now(&cluster.members[0]);
    }

    restart_all(&mut cluster, restore_snapshot);
    let member = &cluster.members[0];
    wait_second_history(member);
    let mut taken = Vec::new();
    for _ in 0..3 {
        write(&mut member.conn(), "new", 1);
        taken.push(back_up_now(member));
    }

    wait_until("only the last two backups remain", || {
        let left = Vec::from_iter(listed(member).iter().map(file_of));
        (left.len() == 2 && left.contains(&taken[1]) && left.contains(&taken[2])).then_some(())
    });
}

#[test]
fn a_member_without_a_replica_keeps_the_histories_of_a_tenant_with_shards_apart() {
    let mut cluster = group(3, "");
    wait_for_level(&cluster.members[0]);
    create(&cluster.members[0], "shop --shards 2");
    let has_shards = |_: &[Json], shards: &[Json]| shards.iter().filter(|shard| shard["buckets"] == 64).count() == 2;
    cluster.wait_placed(0, has_shards);
    let at = cluster.grow(&format!("--backup-dir {}", cluster.root().join("m4.backups").display()));
    run(&cluster.members[0], &format!("member drain {}", cluster.members[at].id()));

    let mut conn = log_in(&cluster.members[at], "shop");
    ok(&mut conn, "CONFIG SET change-log yes");
    wait_file(&cluster.members[at], ".backup");
    ok(&mut conn, "SET common value");
    let first = Point::of_history(&cluster.members[at], 1, "shop");

    restart_all(&mut cluster, take_snapshot);
    write(&mut log_in(&cluster.members[0], "shop"), "old", 20);
    first.wait_archived("old19");

    restart_all(&mut cluster, restore_snapshot);
    let member = &cluster.members[at];
    write(&mut log_in(member, "shop"), "new", 40);
    wait_second_history(member);
    ok(&mut log_in(member, "shop"), "SET last value");
    let second = Point::of_history(member, 2, "shop");
    second.wait_archived("last");
    let shards = cluster.wait_placed(0, has_shards);
    assert!(shards.iter().all(|shard| !hosts_of(shard).contains(&at)), "{shards:?}");

    // A drained member restores no tenant.
    let member = &cluster.members[0];
    for (name, Point { backup, changes }, old, new) in [("first", first, 20, 0), ("second", second, 0, 40)] {
        run(member, &format!("tenant restore {name} {backup} --from shop --changes {changes}"));
        let mut conn = log_in_with(member, name, "shop");
        assert_eq!(["common", "old", "new"].map(|prefix| count_keys(&mut conn, prefix)), [1, old, new], "{name}");
    }
}

/// An archive as version 0.5.0 leaves it after a rollback: one record is of another history, and no file says so.
struct Mixed {
    cluster: Cluster,
    point: Point,
    /// The index of the last record before that one.
    safe: u64,
    /// The index of the record after it.
    mixed: u64,
}

impl Mixed {
    /// The member is stopped. It has taken a second backup at the end of the archive.
    fn with_key(other: &str) -> Self {
        let (mut cluster, point) = archiving_member();
        let member = &mut cluster.members[0];
        write(&mut member.conn(), "new", 3);
        point.wait_restores(4);
        let later = back_up_now(member);
        run(member, "snapshot");
        member.stop();

        let replica = Store::open(Arc::new(OsDisk), member.dir.join("changes")).unwrap();
        let mut records = replica.between(0, u64::MAX).unwrap();
        let [safe, replaced, next, _] = &mut records[..] else { panic!("four writes") };
        replaced.commands = String::from_utf8_lossy(&replaced.commands).replace("$5\r\nnew00", other).into();
        let is_level = replaced.offset + replaced.commands.len() as u64 == next.offset;
        let safe = if is_level { safe.previous } else { replaced.index };
        let mixed = next.index;

        fs::remove_dir_all(&point.changes).unwrap();
        Store::open(Arc::new(OsDisk), point.changes.clone().into()).unwrap().append(&records).unwrap();
        let positions = format!(r#"{{"changes":{{"series":{},"index":{}}}}}"#, records[3].series, records[3].index);
        fs::write(Path::new(&later).with_extension("positions"), positions).unwrap();
        Self { cluster, point, safe, mixed }
    }

    fn check_refusals(&self) {
        let advice = format!("nothing was changed. Pass --until {}", self.safe);
        for options in [&[][..], &["--until", &self.mixed.to_string()]] {
            let refusal = self.point.restore(options);
            assert!(refusal.contains("another history") && refusal.contains(&advice), "{refusal}");
        }

        let restored = self.point.restore(&["--until", &self.safe.to_string()]);
        assert!(restored.contains("Created a new cluster"), "{restored}");
    }
}

#[test]
fn a_restore_finds_a_mix_of_the_last_release_by_the_offsets() {
    Mixed::with_key("$9\r\nabandoned").check_refusals();
}

#[test]
fn a_restore_finds_a_mix_of_the_last_release_by_the_checksum_of_a_later_backup() {
    let mut mixed = Mixed::with_key("$5\r\nold00");
    mixed.check_refusals();

    let member = &mut mixed.cluster.members[0];
    member.start();
    member.wait_ready();
    let Point { backup, changes } = &mixed.point;
    refuses(member, &format!("import {backup} --replace --changes {changes}"), "another history");
}

#[test]
fn a_member_finds_a_mixed_archive_by_the_checksum_of_its_change_log() {
    let mut mixed = Mixed::with_key("$5\r\nold00");
    let member = &mut mixed.cluster.members[0];
    fs::remove_file(file_of(listed(member).last().unwrap())).unwrap();
    member.start();
    member.wait_ready();

    // The last record is the member's own, so only the checksum differs. No later backup of that history shows the mix.
    wait_second_history(member);
    mixed.check_refusals();
}
