//! A member that has no state does not take the unknown feature level for an old one.

use std::fs;

use quorate_testkit::backups::{KEY, files_in, key_file};
use quorate_testkit::cli::try_run;
use quorate_testkit::damage::wait_repaired;
use quorate_testkit::replies::{eventually, fails, ok};
use quorate_testkit::{Member, wait_until};

use crate::common::group;

#[test]
fn a_member_that_starts_damaged_is_loading_and_asks_for_no_upgrade() {
    let mut cluster = group(2, "--write-timeout 2s");
    ok(&mut cluster.members[0].conn(), "CONFIG SET hash-max-listpack-entries 7");
    cluster.wait_caught_up();
    let key = key_file(cluster.root(), "key", &[KEY]);
    let backups = cluster.root().join("backups");
    let backup_flags =
        ["--backup-dir", backups.to_str().unwrap(), "--backup-key-file", &key, "--backup-interval", "1s"]
            .map(str::to_owned);
    assert!(cluster.members[1].stop().success());
    cluster.members[0].kill();

    // Without a leader, the member learns nothing. It loads no checkpoint either, once it has kept that state.
    let member = &mut cluster.members[1];
    let marker = "repairing: its digest differs. The former data is kept in a file";
    fs::write(member.dir.join("group-1.damaged"), marker).unwrap();
    member.command_mut().extend(backup_flags);
    let earlier_output = member.output().len();
    member.start();
    wait_until("it serves clients", || member.output()[earlier_output..].contains(" ready member=").then_some(()));
    check_that_all_is_loading(member);

    cluster.members[0].start();
    wait_repaired(&cluster.members[1], 1);
    let mut conn = cluster.members[1].conn();
    eventually(&mut conn, "CONFIG GET hash-max-listpack-entries", "hash-max-listpack-entries 7");
    ok(&mut conn, "CLIENT IDEMPOTENCY-KEY first");
    wait_until("a backup", || files_in(&backups, ".backup").pop());
    assert!(!cluster.members[1].output().contains("finish the upgrade"));
}

fn check_that_all_is_loading(member: &Member) {
    let mut conn = member.conn();
    for line in [
        "CLIENT IDEMPOTENCY-KEY first",
        "INCR behind-the-key",
        "CLIENT TRACKING ON",
        "CLIENT NO-TOUCH ON",
        "RPUSH list element",
        "FT.SEARCH index *",
        "WAITSITES 1 1",
    ] {
        fails(&mut conn, line, "LOADING");
    }
    ok(&mut conn, "MULTI");
    fails(&mut conn, "CLIENT IDEMPOTENCY-KEY second", "LOADING");
    fails(&mut conn, "EXEC", "EXECABORT");

    // These confirm the users with the leader first.
    for line in ["CONFIG GET hash-max-listpack-entries", "CONFIG SET maxmemory-samples 9", "ACL SETUSER reader on"] {
        let reply = conn.cmd(line).unwrap();
        let error = reply.error().unwrap_or_default();
        assert!(error.starts_with("LOADING") || error.starts_with("CLUSTERDOWN"), "{line}: {reply:?}");
    }

    for line in ["tenant create shop", "tenant set default --colocate job:*:"] {
        let said = try_run(member, line).unwrap_err();
        assert!(said.contains("still loading"), "{line}: {said}");
    }
    let status = try_run(member, "status").unwrap_or_else(|said| said);
    assert!(status.contains("no level yet") && !status.contains("upgrade"), "{status}");
}
