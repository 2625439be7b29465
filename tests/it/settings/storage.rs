//! The settings of the log, checkpoints and backups.

use std::fs;

use quorate_testkit::backups::{files, take_backups};
use quorate_testkit::cli::run;
use quorate_testkit::figures::metric;
use quorate_testkit::flash::figure;
use quorate_testkit::replies::ok;
use quorate_testkit::{Member, wait_until};

use crate::common::one_member;

fn write_megabytes(member: &Member, megabytes: usize) {
    let mut conn = member.conn();
    let value = "x".repeat(1 << 18);
    (0..4 * megabytes).for_each(|_| ok(&mut conn, &format!("SET k {value}")));
}

/// Waits until a checkpoint has all writes so far, except for the last `but` entries.
fn wait_checkpoint(member: &Member, but: f64) {
    let applied = metric(member, "quorate_raft_applied_index");
    wait_until("a checkpoint is taken", || {
        (metric(member, "quorate_raft_checkpoint_index") + but >= applied).then_some(())
    });
}

#[test]
fn checkpoints_follow_the_time() {
    let cluster = one_member("--checkpoint-interval 1s");
    ok(&mut cluster.members[0].conn(), "SET k v");
    wait_checkpoint(&cluster.members[0], 0.0);
}

#[test]
fn checkpoints_follow_the_size_of_the_log() {
    let cluster = one_member("--checkpoint-log-bytes 1mb --keep-log-bytes 0");
    write_megabytes(&cluster.members[0], 4);
    wait_checkpoint(&cluster.members[0], 8.0);
}

#[test]
fn the_log_has_segments_of_that_size_and_keeps_that_much() {
    let cluster = one_member("--segment-bytes 1mb --keep-log-bytes 0");
    let member = &cluster.members[0];
    write_megabytes(member, 4);
    assert!(metric(member, "quorate_log_segments") >= 4.0);

    let written = metric(member, "quorate_raft_applied_index");
    run(member, "snapshot");
    member.wait_settled();
    assert!(metric(member, "quorate_raft_purged_index") + 4.0 > written);
}

#[test]
fn flash_ram_becomes_the_budget_of_the_replica() {
    let cluster = one_member("--flash-ram 16mb");
    let member = &cluster.members[0];
    member.wait_settled();
    assert_eq!(figure(&mut member.conn(), "budget"), 16 << 20);
}

#[test]
fn automatic_backups_may_stay_uncompressed() {
    let mut cluster = one_member("--backup-compression no --backup-interval 1s --backup-keep 1000");
    take_backups(&mut cluster, 0);

    // The first backups may be plain in any case, because compression needs a feature level.
    let member = &cluster.members[0];
    let later = wait_until("there is a later backup", || files(member, ".backup").into_iter().nth(1));
    assert!(fs::read(later).unwrap().starts_with(b"QUORBAK"));
}
