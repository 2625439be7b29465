//! `quorate recover` with shards that have stalled, have spread over the members, or are moving.

use std::fs;
use std::process::Command;
use std::sync::{Arc, mpsc};

use quorate_storage::disk::OsDisk;
use quorate_storage::wal::{Wal, WalConfig};
use quorate_testkit::cli::{run, said};
use quorate_testkit::replies::{ok, shown};
use quorate_testkit::tenants::{create, log_in, reshard};
use quorate_testkit::{Cluster, ClusterOptions, Member, TIMEOUT, Value, http, wait_until};
use serde_json::{Value as Json, json};

use super::helpers::{audit, fill, transfer};
use crate::BINARY;
use crate::common::{one_member, quorate, three_members};

/// Makes 20 transfers. Then the replica of the returned shard misses 20 more and a new user, and the member dies.
fn stall(member: &mut Member, before_death: impl FnOnce(&Member)) -> u64 {
    reshard(member, "default 3");
    let mut conn = member.conn();
    ok(&mut conn, "CONFIG SET change-log yes");
    ok(&mut conn, "MSET transfers 0 a 0 b 0 c 0 d 0 e 0 f 0 g 0 h 0");
    assert!((0..20).all(|turn| transfer(&mut conn, turn)));
    let group = member.ask("/v1/shards").unwrap().json()["shards"][3]["group"].as_u64().unwrap();
    let open = |member: &Member| Wal::open(Arc::new(OsDisk), &member.dir.join("wal"), WalConfig::default()).unwrap().0;
    member.kill();
    let wal = open(member);
    let (last, committed) = (wal.group(group).last_index(), wal.group(group).committed());
    wal.close().unwrap();

    member.start();
    member.wait_ready();
    let mut conn = member.conn();
    ok(&mut conn, "ACL SETUSER late on");
    assert!((20..40).all(|turn| transfer(&mut conn, turn)));
    before_death(member);
    member.kill();
    let (wal, (done, outcome)) = (open(member), mpsc::channel());
    wal.group(group).save_committed(committed.unwrap()).unwrap();
    wal.group(group).truncate_after(last, Box::new(move |result| done.send(result).unwrap()));
    outcome.recv().unwrap().unwrap();
    wal.close().unwrap();
    group
}

fn recover(member: &Member, flags: &[&str]) -> String {
    said(&quorate(&[&["recover", "--dir", member.dir.to_str().unwrap()], flags].concat()))
}

/// Starts the member, and returns the total and the number of transfers. Checks that another recovery would find no
/// gap.
fn audit_after_start(member: &mut Member, check: impl FnOnce(&Member)) -> (i64, i64) {
    member.start();
    member.wait_ready();
    let found = wait_until("the leaders end all locks", || audit(&mut member.conn()));
    check(member);
    assert!((0..8).all(|turn| transfer(&mut member.conn(), turn)));
    // A backup waits until the change log has the writes of all shards.
    run(member, &format!("backup {}", member.dir.with_extension("backup").display()));
    member.kill();
    let report = recover(member, &[]);
    assert!(report.contains("cannot show") && !report.contains("DROPPED"), "{report}");
    found
}

#[test]
fn the_other_shards_drop_what_a_stalled_replica_lacks() {
    let mut cluster = one_member("");
    let member = &mut cluster.members[0];
    stall(member, |member| create(member, "shop"));
    assert!(recover(member, &["--allow-partial"]).contains("DROPPED"));
    assert!(recover(member, &["--allow-partial", "default"]).contains("may be in some shards only"));
    assert!(recover(member, &["--allow-partial", "shpo"]).contains("no tenant"));
    let report = recover(member, &["--accept-data-loss"]);
    assert!(report.contains("Created") && report.matches("DROPPED").count() == 3, "{report}");
    let found = audit_after_start(member, |member| {
        assert!(!shown(&mut member.conn(), "ACL USERS").contains("late"));
        assert!(run(member, "tenant list").contains("shop"), "the catalog shares its log with 'default'");
    });
    assert_eq!(found, (0, 20));
}

#[test]
fn a_checkpoint_with_a_part_of_a_write_needs_consent() {
    let mut cluster = one_member("");
    let member = &mut cluster.members[0];
    let stalled = stall(member, |member| drop(run(member, "snapshot")));
    let error = recover(member, &["--accept-data-loss"]);
    assert!(error.contains(&format!("shard {stalled} lacks")) && error.contains("shard 1 cannot"), "{error}");
    assert!(error.contains(&format!("Shard {stalled} was on member 1 ({})", member.peer)), "{error}");
    assert!(!member.dir.join("before-recovery-1").exists());
    let report = recover(member, &["--accept-data-loss", "--allow-partial"]);
    assert!(report.contains("Created") && report.contains("may be in some shards only"), "{report}");
    assert_ne!(audit_after_start(member, |_| ()).0, 0);
}

#[test]
fn no_consent_keeps_a_part_of_a_new_rule() {
    let mut cluster = one_member("");
    let member = &mut cluster.members[0];
    stall(member, |member| {
        run(member, "tenant set default --colocate trans");
        run(member, "snapshot");
    });

    let error = recover(member, &["--accept-data-loss", "--allow-partial", "default"]);
    assert!(error.contains("only some shards have a new colocation rule"), "{error}");
}

#[test]
fn an_older_replica_stands_in_for_one_that_cannot_drop_a_write() {
    let mut cluster = one_member("");
    let member = &mut cluster.members[0];
    let older = member.dir.with_extension("older");
    let stalled = stall(member, |member| {
        assert!(Command::new("cp").arg("-r").args([&member.dir, &older]).status().unwrap().success());
        run(member, "snapshot");
    });
    fs::remove_dir_all(older.join(format!("tenants/{stalled}"))).unwrap();

    let report = recover(member, &["--dir", older.to_str().unwrap(), "--accept-data-loss"]);
    assert!(report.contains("Created") && !report.contains("some shards only"), "{report}");
    assert_eq!(audit_after_start(member, |_| ()), (0, 20));
}

#[test]
fn shards_that_have_spread_are_recovered_from_several_directories() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(5));
    create(&cluster.members[0], "shop --shards 4");
    // A member deletes its replica some time after the placement has changed.
    let has_replica = |member: &Member, shard: &Json| {
        let entries = fs::read_dir(member.dir.join(format!("tenants/{}", shard["group"])));
        entries.into_iter().flatten().flatten().any(|entry| entry.path().is_dir())
    };
    let lacks_one = |shards: &[Json], member: &Member| shards[1..].iter().any(|shard| !has_replica(member, shard));
    let shards = cluster.wait_placed(0, |_, shards| lacks_one(shards, &cluster.members[0]));
    let mut conn = log_in(&cluster.members[0], "shop");
    ok(&mut conn, "MSET transfers 0 a 0 b 0 c 0 d 0 e 0 f 0 g 0 h 0");

    // The members die amid transfers.
    let (done, progress) = mpsc::channel();
    let writer = std::thread::spawn(move || {
        (0..).take_while(|turn| transfer(&mut conn, *turn) && done.send(()).is_ok()).count()
    });
    assert_eq!(progress.iter().take(30).count(), 30);
    cluster.members.iter_mut().for_each(Member::kill);
    let acknowledged = writer.join().unwrap() as i64;

    // The placement may have changed again meanwhile.
    let survivor = cluster.members.iter().position(|member| lacks_one(&shards, member)).unwrap();
    cluster.members.swap(0, survivor);

    let dirs = Vec::from_iter(cluster.members[1..].iter().map(|member| format!("--dir={}", member.dir.display())));
    let (dirs, member) = (Vec::from_iter(dirs.iter().map(String::as_str)), &mut cluster.members[0]);
    let refusal = recover(member, &["--accept-data-loss"]);
    assert!(refusal.contains("--without shop"), "{refusal}");
    assert!(recover(member, &["--without", "shop"]).contains("shop: LOST"));
    let file = member.dir.with_extension("backup").display().to_string();
    for (flags, word) in [(&["--backup", &file][..], "verified"), (&["--accept-data-loss"], "Created")] {
        let report = recover(member, &[&dirs, flags].concat());
        assert!(report.contains(word), "{report}");
    }

    member.start();
    member.wait_ready();
    let found @ (total, transfers) = wait_until("the leaders end all locks", || audit(&mut log_in(member, "shop")));
    assert!(total == 0 && (acknowledged..=acknowledged + 1).contains(&transfers), "{found:?} after {acknowledged}");
    run(member, &format!("import {file} --from shop"));
    assert_eq!(audit(&mut member.conn()), Some(found));
}

#[test]
fn a_split_is_recovered_although_its_new_shard_has_no_data() {
    let mut cluster = three_members();
    fill(&mut cluster.members[0].conn(), 100);
    // No move ends, because this member cannot create its replica of the target.
    fs::write(cluster.members[2].dir.join("tenants"), "").unwrap();
    let (first, body) = (&cluster.members[0], json!({ "shards": 2 }));
    let split = || http::request(first.admin, "PATCH", "/v1/tenants/default", Some(&body), &[], TIMEOUT).ok();
    wait_until("the split begins", || split().filter(http::Answer::is_ok));
    wait_until("it has a new shard", || first.dir.join("tenants/2").exists().then_some(()));
    cluster.members.iter_mut().for_each(Member::kill);
    let member = &mut cluster.members[0];
    fs::remove_dir_all(member.dir.join("tenants/2")).unwrap();

    let file = member.dir.with_extension("backup").display().to_string();
    let report = recover(member, &["--backup", &file]) + &recover(member, &["--accept-data-loss"]);
    assert!(report.contains("verified") && report.contains("Created") && !report.contains("LOST"), "{report}");
    member.start();
    member.wait_ready();
    reshard(member, "default 2");
    assert_eq!(member.conn().cmd("DBSIZE").unwrap(), Value::Int(100));
    assert!(run(member, &format!("import {file} --replace")).contains("100 keys"));
}

#[test]
fn a_missing_shard_or_tenant_is_named_with_the_members_that_held_it() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(2));
    create(&cluster.members[0], "shop --shards 2");
    let holders = format!("member 1 ({}), member 2 ({})", cluster.members[0].peer, cluster.members[1].peer);
    cluster.members.iter_mut().for_each(Member::kill);
    let member = &cluster.members[0];

    fs::remove_dir_all(member.dir.join("tenants/3")).unwrap();
    let error = recover(member, &[]);
    assert_eq!(
        Vec::from_iter(error.lines().skip(1)),
        [format!("  shard 3 is missing; it was on {holders}")],
        "{error}"
    );

    fs::remove_dir_all(member.dir.join("tenants")).unwrap();
    let report = recover(member, &[]);
    assert!(report.contains(&format!("no directory has the tenant shop, which was on {holders}")), "{report}");
}
