//! The changes beside automatic backups: through restarts and snapshots, and with gaps.

use std::fs;

use quorate_testkit::backups::{files, take_backups, wait_file};
use quorate_testkit::cli::{refuses, run, said};
use quorate_testkit::flash::wait_for_level;
use quorate_testkit::replies::{has, ok};
use quorate_testkit::tenants::{create, log_in, log_in_with};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, wait_until};

use super::helpers::{back_up_now, wait_archived};
use crate::BINARY;
use crate::common::quorate;

fn count(conn: &mut Conn, times: usize) {
    (0..times).for_each(|_| assert!(conn.cmd("INCR n").unwrap().as_int().is_some()));
}

fn wait_gaps(member: &Member, gaps: usize) {
    wait_until("status and metric have that many gaps", || {
        let is_counted = member.ask("/metrics").ok()?.body.contains(&format!("\nquorate_archive_gaps {gaps}\n"));
        (is_counted && run(member, "status").matches("it lacks the changes").count() == gaps).then_some(())
    });
}

#[test]
fn restarts_right_after_the_start_of_a_change_log_leave_no_gap() {
    // The last byte of a plain archive belongs to a record.
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args("--backup-compression no"));
    take_backups(&mut cluster, 0);
    let member = &mut cluster.members[0];
    ok(&mut member.conn(), "CONFIG SET change-log yes");
    let backup = wait_file(member, ".backup");
    for _ in 0..3 {
        count(&mut member.conn(), 5);
        member.kill();
        member.start();
        member.wait_ready();
    }
    ok(&mut member.conn(), "SET good 1");
    let (_, before) = wait_archived(member, "-changes", "good");
    ok(&mut member.conn(), "MSET n lost mistake 1");
    let (changes, index) = wait_archived(member, "-changes", "mistake");
    assert_eq!(files(member, ".backup").len(), 1, "no restart has needed another one");

    fs::remove_dir_all(&changes).unwrap();
    assert_eq!(wait_archived(member, "-changes", "mistake").1, index, "a deleted archive is written again");
    let import = format!("import {backup} --replace --changes {changes}");
    create(member, "copy");
    assert!(run(member, &format!("{import} --tenant copy --until 2999-01-01T00:00:00Z")).contains("before --until"));
    let paths = fs::read_dir(&changes).unwrap().map(|file| file.unwrap().path());
    let segment = paths.filter(|path| !path.ends_with("history")).max().unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(segment, bytes).unwrap();
    refuses(member, &format!("{import} --from other --until {before}"), "omit --from");
    refuses(member, &import, &format!("damaged after entry {before}"));
    run(member, &format!("{import} --until {before}"));
    has(&mut member.conn(), "n", "15");
    wait_until("the new series after the import gets a backup", || (files(member, ".backup").len() == 2).then_some(()));
}

#[test]
fn a_gap_is_reported_until_a_member_with_the_changes_returns() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(3));
    wait_for_level(&cluster.members[0]);
    take_backups(&mut cluster, 2);
    ok(&mut cluster.members[0].conn(), "CONFIG SET change-log yes");
    let backup = wait_file(&cluster.members[2], ".backup");
    ok(&mut cluster.members[0].conn(), "SET first 1");
    let (changes, _) = wait_archived(&cluster.members[2], "-changes", "first");
    count(&mut cluster.members[0].conn(), 5);
    cluster.wait_caught_up();

    // Only member 0 keeps these changes.
    for member in &mut cluster.members {
        run(member, "snapshot");
    }
    cluster.members.iter_mut().for_each(Member::kill);
    fs::remove_dir_all(&changes).unwrap();
    for member in &mut cluster.members[1..] {
        fs::remove_dir_all(member.dir.join("changes")).unwrap();
        member.start();
    }
    cluster.members[2].wait_ready();
    let member = &cluster.members[2];
    ok(&mut member.conn(), "SET last 1");
    wait_archived(member, "-changes", "last");
    wait_gaps(member, 1);
    let import = format!("import {backup} --replace --changes {changes}");
    refuses(member, &import, "are missing");
    wait_until("a backup follows the gap", || (files(member, ".backup").len() == 2).then_some(()));

    cluster.members[2].kill();
    cluster.members[2].start();
    wait_gaps(&cluster.members[2], 1);
    cluster.members[0].start();
    wait_gaps(&cluster.members[2], 0);
    create(&cluster.members[2], "copy");
    run(&cluster.members[2], &format!("{import} --tenant copy"));
    has(&mut log_in(&cluster.members[2], "copy"), "n", "5");
}

#[test]
fn a_member_without_a_replica_archives_each_tenant_of_a_name_separately() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(3));
    wait_for_level(&cluster.members[0]);
    create(&cluster.members[0], "shop");
    let dir = cluster.root().join("m4.backups");
    let at = cluster.grow(&format!("--backup-dir {}", dir.display()));
    let member = &cluster.members[at];
    let mut conn = log_in(member, "shop");
    ok(&mut conn, "CONFIG SET change-log yes");
    let backup = wait_file(member, ".backup");
    count(&mut conn, 10);
    ok(&mut conn, "SET last 1");
    let (changes, _) = wait_archived(member, "g2-changes-shop", "last");

    // This one begins a new log with the old position in its state.
    run(member, "tenant delete shop --yes");
    run(&cluster.members[0], &format!("tenant restore shop {backup}"));
    wait_until("it gets a backup", || (files(member, ".backup").len() == 2).then_some(()));
    ok(&mut log_in(member, "shop"), "SET other 1");
    let (other, _) = wait_archived(member, "g3-changes-shop", "other");
    refuses(member, &format!("tenant restore copy {backup} --from shop --changes {other}"), "no changes that continue");
    run(member, &format!("tenant restore copy {backup} --from shop --changes {changes}"));
    has(&mut log_in_with(member, "copy", "shop"), "n", "10");
}

#[test]
fn the_restore_of_a_cluster_applies_the_archives_of_all_tenants() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    take_backups(&mut cluster, 0);
    let member = &mut cluster.members[0];
    create(member, "shop --shards 2");
    create(member, "cache");
    let mut conns = [member.conn(), log_in(member, "shop")];
    conns.iter_mut().for_each(|conn| ok(conn, "CONFIG SET change-log yes"));
    for (conn, suffix) in conns.iter_mut().zip(["-changes", "-changes-shop"]) {
        // An archive does not get the writes that the first backup has.
        wait_until(suffix, || {
            ok(conn, "SET early 1");
            files(member, suffix).pop()
        });
    }

    let backup = back_up_now(member);
    conns.iter_mut().for_each(|conn| ok(conn, "MSET a later b later"));
    wait_archived(member, "-changes", "later");
    let (changes, _) = wait_archived(member, "-changes-shop", "later");
    member.kill();

    fs::remove_dir_all(&member.dir).unwrap();
    let restored = quorate(&["restore", &backup, "--changes", &changes, "--dir", member.dir.to_str().unwrap()]);
    let report = said(&restored);
    assert!(report.contains("shop: 3 keys\n") && report.contains("cache gets no later changes"), "{report}");
    member.start();
    member.wait_ready();
    for mut conn in [member.conn(), log_in(member, "shop")] {
        has(&mut conn, "b", "later");
    }
}
