//! `quorate recover` with replicas that are marked as damaged, or whose checkpoints are unusable.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_testkit::damage::{all_files, falsify_balance, local_value};
use quorate_testkit::replies::ok;
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, Conn, Member, Value, copy_dir, wait_until};

use super::helpers::{recover, recovered, serve};
use crate::common::{group, quorate};

const ARGS: &str = "--enable-debug-command yes";
/// The two forms of a marker: that of a running repair, and that of a member that has stopped itself.
const MARKS: [&str; 2] = ["repairing: its digest differs", "the data of this member is damaged: its digest differs"];

/// The indexes of the members. The first one leads, and only supplies the majority.
const MARKED: usize = 1;
const GOOD: usize = 2;

fn get(conn: &mut Conn, key: &str) -> Value {
    conn.cmd(&format!("GET {key}")).unwrap()
}

/// Waits until a member's own replica has a value.
fn wait_applied(mut conn: Conn, key: &str, value: &str) {
    wait_until("the replica has the value", || (local_value(&mut conn, key) == Value::bulk(value)).then_some(()));
}

/// A cluster in which one member has a wrong balance in its memory.
fn with_wrong_balance(args: &str) -> Cluster {
    let cluster = group(3, &format!("{ARGS} {args}"));
    ok(&mut cluster.members[0].conn(), "SET balance 4000");
    [MARKED, GOOD].into_iter().for_each(|at| wait_applied(cluster.members[at].conn(), "balance", "4000"));
    falsify_balance(&cluster.members[MARKED]);
    cluster
}

/// Writes a key that only the first two members get.
fn write_late(cluster: &Cluster) {
    ok(&mut cluster.members[0].conn(), "SET late acknowledged");
    wait_applied(cluster.members[MARKED].conn(), "late", "acknowledged");
}

fn save(member: &Member) {
    ok(&mut member.conn(), "SAVE");
}

/// Kills all members, and returns the directories of the marked and the good one.
fn lose_majority(cluster: &mut Cluster) -> [PathBuf; 2] {
    cluster.members.iter_mut().filter(|member| member.is_running()).for_each(Member::kill);
    [MARKED, GOOD].map(|at| cluster.members[at].dir.clone())
}

fn mark(dir: &Path, text: &str) {
    fs::write(dir.join("group-1.damaged"), text).unwrap();
}

#[test]
fn the_intact_replica_is_chosen_in_any_order_and_a_marked_one_only_on_request() {
    let mut cluster = with_wrong_balance("");
    save(&cluster.members[MARKED]);
    let [marked, good] = lose_majority(&mut cluster);
    let backup = cluster.root().join("backup");

    for (text, dirs) in [(MARKS[0], [&*marked, &*good]), (MARKS[1], [&*marked, &*good]), (MARKS[0], [&*good, &*marked])]
    {
        mark(&marked, text);
        let (report, member) = recovered(&mut cluster, &dirs, &[]);
        assert_eq!(get(&mut member.conn(), "balance"), Value::bulk("4000"), "{report}");
        assert!(report.contains("is not used, because it is marked") && !report.contains("DAMAGED"), "{report}");

        for flags in [&["--accept-data-loss"][..], &["--backup", backup.to_str().unwrap()]] {
            let refusal = recover(&[&marked], flags).unwrap_err();
            assert!(refusal.contains("nothing was changed") && refusal.contains("--allow-damaged"), "{refusal}");
        }
        assert!(!backup.exists() && !marked.join("before-recovery-1").exists());
    }

    // Even on request, a marked replica does not replace one that is as new.
    recover(&[&marked, &good], &["--backup", backup.to_str().unwrap(), "--allow-damaged", "default"]).unwrap();
    let restored = cluster.root().join("restored");
    assert!(quorate(&["restore", backup.to_str().unwrap(), "--dir", restored.to_str().unwrap()]).status.success());
    assert_eq!(get(&mut serve(&mut cluster, restored).conn(), "balance"), Value::bulk("4000"));

    let (report, member) = recovered(&mut cluster, &[&marked], &["--allow-damaged"]);
    assert_eq!(get(&mut member.conn(), "balance"), Value::bulk("5000"));
    assert!(report.contains("DAMAGED"), "{report}");
}

#[test]
fn the_longer_log_of_a_damaged_replica_continues_the_intact_one() {
    let mut cluster = with_wrong_balance("");
    save(&cluster.members[GOOD]);
    cluster.members[GOOD].kill();
    write_late(&cluster);
    save(&cluster.members[MARKED]);
    let [damaged, good] = lose_majority(&mut cluster);

    let mut has_all_writes = || {
        let (report, member) = recovered(&mut cluster, &[&damaged, &good], &[]);
        assert_eq!(get(&mut member.conn(), "balance"), Value::bulk("4000"), "{report}");
        assert_eq!(get(&mut member.conn(), "late"), Value::bulk("acknowledged"), "{report}");
        assert!(report.contains("from the log in"), "{report}");
    };
    mark(&damaged, MARKS[0]);
    has_all_writes();

    // A checksum shows this damage, so there is no marker.
    fs::remove_file(damaged.join("group-1.damaged")).unwrap();
    let mut files = Vec::new();
    all_files(&damaged.join("checkpoint"), &mut files);
    for file in files {
        let flipped: Vec<u8> = fs::read(&file).unwrap().into_iter().map(|byte| byte ^ 0x10).collect();
        fs::write(file, flipped).unwrap();
    }
    has_all_writes();
}

#[test]
fn writes_are_reported_as_lost_unless_some_log_connects_them_with_the_intact_replica() {
    let mut cluster = with_wrong_balance("--keep-log-bytes 0");
    save(&cluster.members[GOOD]);
    cluster.members[GOOD].kill();
    for n in 0..20 {
        ok(&mut cluster.members[0].conn(), &format!("SET missed {n}"));
    }
    wait_applied(cluster.members[MARKED].conn(), "missed", "19");
    let missed = cluster.members[MARKED].status().unwrap()["applied"].as_u64().unwrap() - 10;
    save(&cluster.members[MARKED]);
    let has_purged = |member: &Member| member.status()?["purged"].as_u64().filter(|purged| *purged > missed);
    wait_until("the log is purged", || has_purged(&cluster.members[MARKED]));

    // This log has the entries that the marked replica has purged, but not the last one.
    let bridge = cluster.root().join("bridge");
    cluster.members[0].pause();
    copy_dir(&cluster.members[0].dir, &bridge).unwrap();
    cluster.members[0].resume();
    write_late(&cluster);
    let [marked, good] = lose_majority(&mut cluster);
    [&marked, &bridge].into_iter().for_each(|dir| mark(dir, MARKS[1]));

    let (report, member) = recovered(&mut cluster, &[&marked, &good], &["--allow-damaged"]);
    assert_eq!(get(&mut member.conn(), "balance"), Value::bulk("4000"));
    assert!(report.contains("writes of default are LOST") && report.contains("--allow-damaged default"), "{report}");

    let (report, member) = recovered(&mut cluster, &[&marked, &good], &["--allow-damaged", "default"]);
    assert_eq!(get(&mut member.conn(), "late"), Value::bulk("acknowledged"));
    assert!(report.contains("DAMAGED") && !report.contains("LOST"), "{report}");

    let mut has_all_writes = |dirs: &[&Path]| {
        let (report, member) = recovered(&mut cluster, dirs, &[]);
        assert_eq!(get(&mut member.conn(), "balance"), Value::bulk("4000"), "{report}");
        assert_eq!(get(&mut member.conn(), "late"), Value::bulk("acknowledged"), "{report}");
    };
    has_all_writes(&[&marked, &good, &bridge]);

    // An unloaded replica has no marker, and purges its log beyond its intact checkpoint.
    let unloaded = marked;
    fs::remove_file(unloaded.join("group-1.damaged")).unwrap();
    fs::remove_dir_all(unloaded.join("checkpoint")).unwrap();
    copy_dir(&good.join("checkpoint"), &unloaded.join("checkpoint")).unwrap();
    let refusal = recover(&[&unloaded], &["--accept-data-loss"]).unwrap_err();
    assert!(refusal.contains("are missing") && refusal.contains("nothing was changed"), "{refusal}");
    has_all_writes(&[&unloaded, &bridge]);
}

#[test]
fn each_tenant_takes_its_own_intact_replica() {
    let mut cluster = with_wrong_balance("");
    create(&cluster.members[0], "shop");
    ok(&mut log_in(&cluster.members[0], "shop"), "SET stock 4000");
    [MARKED, GOOD].into_iter().for_each(|at| wait_applied(log_in(&cluster.members[at], "shop"), "stock", "4000"));
    save(&cluster.members[MARKED]);

    let [with_shop, with_default] = lose_majority(&mut cluster);
    mark(&with_shop, MARKS[0]);
    fs::write(with_default.join("tenants/2/0/group-2.damaged"), MARKS[0]).unwrap();

    let (report, member) = recovered(&mut cluster, &[&with_default, &with_shop], &[]);
    assert_eq!(get(&mut member.conn(), "balance"), Value::bulk("4000"), "{report}");
    assert_eq!(get(&mut log_in(&member, "shop"), "stock"), Value::bulk("4000"), "{report}");
    assert!(report.contains(&format!("; from {}", with_shop.display())), "{report}");

    let refusal = recover(&[&with_default], &["--accept-data-loss"]).unwrap_err();
    assert!(refusal.contains("no directory has an intact replica of shop"), "{refusal}");
    recovered(&mut cluster, &[&with_default], &["--without", "shop"]);
}
