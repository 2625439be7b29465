//! `quorate recover` on a member whose replica of one shard has stalled.

use std::sync::{Arc, mpsc};

use quorate_storage::disk::OsDisk;
use quorate_storage::wal::{Wal, WalConfig};
use quorate_testkit::{Member, wait_until};

use crate::backup::{quorate, said};
use crate::ok;
use crate::shards::{audit, one_member, reshard, transfer};
use crate::tenants::{create, run, shown};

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

/// Starts the member, and returns the total and the number of transfers. Checks that another recovery would find no gap.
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
    let mut cluster = one_member();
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
    let mut cluster = one_member();
    let member = &mut cluster.members[0];
    let stalled = stall(member, |member| drop(run(member, "snapshot")));
    let error = recover(member, &["--accept-data-loss"]);
    assert!(error.contains(&format!("shard {stalled} lacks")) && error.contains("shard 1 cannot"), "{error}");
    assert!(!member.dir.join("before-recovery-1").exists());
    let report = recover(member, &["--accept-data-loss", "--allow-partial"]);
    assert!(report.contains("Created") && report.contains("may be in some shards only"), "{report}");
    assert_ne!(audit_after_start(member, |_| ()).0, 0);
}
