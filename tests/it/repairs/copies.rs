//! A copy of a replica repeats its silent damage. So a copy outvotes nobody, and no state is given up without a file
//! that keeps it.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_testkit::backups::files_in;
use quorate_testkit::cli::{run, try_run};
use quorate_testkit::damage::{falsify_balance, flip, local_value, wait_repaired};
use quorate_testkit::figures::metric;
use quorate_testkit::replies::{fails, has, ok};
use quorate_testkit::tenants::reshard;
use quorate_testkit::{Cluster, ClusterOptions, Member, Value, wait_until};

use super::helpers::{evidence, results};
use crate::BINARY;
use crate::common::quorate;

const ARGS: &str = "--enable-debug-command yes";
/// No comparison runs unless the test asks for it.
const ON_REQUEST: &str = "--check-interval 0";
/// Long enough to be found in a checkpoint.
const NEEDLE: &str = "checkpointedcheckpointedcheckpointed";

/// Three members with a balance of 4000, which [`falsify_balance`] turns into 5000. Returns the leader and the
/// followers too.
fn bank(args: &str) -> (Cluster, usize, [usize; 2]) {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).args(ARGS).args(args));
    let leader = cluster.leader();
    ok(&mut cluster.members[leader].conn(), &format!("MSET balance 4000 needle {NEEDLE}"));
    cluster.wait_caught_up();

    (cluster, leader, [(leader + 1) % 3, (leader + 2) % 3])
}

/// Flips a bit in the member's checkpoint, and lets it repair itself. It copies from the other follower.
fn repair_after_flipped_bit(member: &mut Member) {
    run(member, "snapshot");
    member.kill();

    let store = member.dir.join("checkpoint/db");
    let at = fs::read(&store).unwrap().windows(NEEDLE.len()).position(|window| window == NEEDLE.as_bytes());
    flip(&store, at.expect("the checkpoint has the value"));
    member.start();
    wait_repaired(member, 1);
}

fn kept_file(member: &Member) -> PathBuf {
    wait_until("it has kept its state", || files_in(&member.dir.join("kept"), ".backup").pop())
}

fn expect_restorable(cluster: &Cluster, file: &Path) {
    let dir = cluster.root().join("restored");
    let restored = quorate(&["restore", file.to_str().unwrap(), "--dir", dir.to_str().unwrap()]);
    assert!(restored.status.success(), "{restored:?}");
}

#[test]
fn a_repaired_replica_and_its_wrong_source_do_not_outvote_the_right_one() {
    let (mut cluster, leader, [source, copy]) = bank(ON_REQUEST);
    falsify_balance(&cluster.members[source]);
    repair_after_flipped_bit(&mut cluster.members[copy]);
    assert_eq!(local_value(&mut cluster.members[copy].conn(), "balance"), Value::bulk("5000"));

    // The source replays its log, and so sides with the leader.
    cluster.wait_healthy();
    let found = results(&cluster.members[leader]);
    assert_eq!([leader, source, copy].map(|at| &*found[at]), ["same", "differs", "differs"]);
    expect_right_balance(&cluster, [(source, 1), (copy, 2)]);
}

/// Checks that each member has the right balance, after these members have had these numbers of repairs.
fn expect_right_balance(cluster: &Cluster, repairs: [(usize, u64); 2]) {
    for member in &cluster.members {
        has(&mut member.conn(), "balance", "4000");
    }
    for (at, repairs) in repairs {
        wait_repaired(&cluster.members[at], repairs);
        assert_eq!(local_value(&mut cluster.members[at].conn(), "balance"), Value::bulk("4000"));
    }
}

#[test]
fn a_source_that_finds_its_own_damage_speaks_against_its_copy() {
    let (mut cluster, leader, [source, copy]) = bank(ON_REQUEST);
    // From now on, the source knows the digest of each chunk.
    assert_eq!(results(&cluster.members[leader]), ["same"; 3]);
    falsify_balance(&cluster.members[source]);
    repair_after_flipped_bit(&mut cluster.members[copy]);
    assert_eq!(local_value(&mut cluster.members[copy].conn(), "balance"), Value::bulk("5000"));

    cluster.wait_healthy();
    assert_eq!(results(&cluster.members[leader])[copy], "differs");
    expect_right_balance(&cluster, [(source, 1), (copy, 2)]);
}

#[test]
fn a_copy_and_a_source_with_a_wrong_checkpoint_leave_the_choice_to_the_operator() {
    let (mut cluster, leader, [source, copy]) = bank(ON_REQUEST);
    falsify_balance(&cluster.members[source]);
    run(&cluster.members[source], "snapshot");
    repair_after_flipped_bit(&mut cluster.members[copy]);

    // A restart gives the copy no vote.
    for undecided in [1.0, 2.0] {
        cluster.wait_healthy();
        assert_eq!(results(&cluster.members[leader]), ["undecided"; 3]);
        assert_eq!(metric(&cluster.members[leader], "quorate_checks_undecided_total"), undecided);
        fails(&mut cluster.members[leader].conn(), "GET balance", "DISPUTED");

        cluster.members[copy].kill();
        cluster.members[copy].start();
    }

    let file = kept_file(&cluster.members[leader]);
    assert_eq!(files_in(file.parent().unwrap(), ""), std::slice::from_ref(&file), "one file serves the whole dispute");
    wait_until("the status names the dispute and the file", || {
        let said = try_run(&cluster.members[leader], "status").unwrap_or_else(|said| said);
        (said.contains("is disputed") && said.contains(file.to_str()?)).then_some(())
    });

    // The operator ends the dispute as the manual says.
    cluster.wait_healthy();
    has(&mut evidence(&cluster.members[leader], &file), "balance", "4000");
    run(&cluster.members[leader], &format!("check --trust {}", cluster.members[leader].id()));
    expect_right_balance(&cluster, [(source, 1), (copy, 1)]);
    assert_eq!(results(&cluster.members[leader]), ["same"; 3]);
    assert!(!run(&cluster.members[leader], "status").contains("is disputed"));
}

#[test]
fn a_snapshot_of_a_wrong_leader_raises_the_alarm_by_itself_and_outvotes_nobody() {
    let (mut cluster, leader, [right, copy]) = bank("--keep-log-bytes 0");
    cluster.members[copy].kill();
    let behind = metric(&cluster.members[leader], "quorate_raft_applied_index");
    falsify_balance(&cluster.members[leader]);
    wait_until("the leader has purged its log", || {
        ok(&mut cluster.members[leader].conn(), "SET other 1");
        run(&cluster.members[leader], "snapshot");
        (metric(&cluster.members[leader], "quorate_raft_purged_index") > behind + 1.0).then_some(())
    });

    cluster.members[copy].start();
    wait_until("a comparison is undecided", || {
        (metric(&cluster.members[leader], "quorate_checks_undecided_total") > 0.0).then_some(())
    });
    // The leader's checkpoint has the damage, so its replay decides nothing.
    fails(&mut cluster.members[copy].conn(), "GET balance", "DISPUTED");
    has(&mut evidence(&cluster.members[right], &kept_file(&cluster.members[right])), "balance", "4000");
}

#[test]
fn a_copy_votes_once_a_comparison_has_confirmed_it() {
    let (mut cluster, leader, [odd, copy]) = bank("");
    repair_after_flipped_bit(&mut cluster.members[copy]);
    let marker = cluster.members[copy].dir.join("group-1.independent");
    wait_until("the copy is confirmed without a request", || marker.exists().then_some(()));

    // A restarted member has no digests of chunks, so only the others can show its damage.
    cluster.members[odd].kill();
    cluster.members[odd].start();
    cluster.wait_healthy();
    cluster.wait_caught_up();
    falsify_balance(&cluster.members[odd]);
    assert_eq!(results(&cluster.members[leader])[odd], "differs");

    wait_repaired(&cluster.members[odd], 1);
    assert_eq!(local_value(&mut cluster.members[odd].conn(), "balance"), Value::bulk("4000"));
}

#[test]
fn a_replica_of_a_shard_keeps_the_state_that_a_wrong_majority_has_outvoted() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).args(ARGS).args(ON_REQUEST));
    reshard(&cluster.members[0], "default 2");
    ok(&mut cluster.members[0].conn(), "SET balance 4000");
    for member in &cluster.members[1..] {
        let mut conn = member.conn();
        ok(&mut conn, "READONLY");
        wait_until("its replica has the key", || {
            (conn.cmd("DEBUG DAMAGE-MEMORY balance").ok()? == Value::ok()).then_some(())
        });
    }

    try_run(&cluster.members[0], "check").unwrap_err();
    wait_repaired(&cluster.members[0], 1);
    let file = kept_file(&cluster.members[0]);
    expect_restorable(&cluster, &file);
    has(&mut evidence(&cluster.members[0], &file), "balance", "4000");
}

#[test]
fn a_start_keeps_the_state_that_the_last_process_has_given_up() {
    let (mut cluster, leader, [follower, _]) = bank(ON_REQUEST);
    run(&cluster.members[follower], "snapshot");
    // The second write makes the member record that the first is committed.
    for line in ["SET only-in-the-log 1", "SET later 1"] {
        ok(&mut cluster.members[leader].conn(), line);
        cluster.wait_caught_up();
    }

    let member = &mut cluster.members[follower];
    member.kill();
    fs::write(member.dir.join("group-1.damaged"), "repairing: its digest differs").unwrap();
    member.start();
    wait_repaired(member, 1);

    let file = kept_file(&cluster.members[follower]);
    expect_restorable(&cluster, &file);
    let mut kept = evidence(&cluster.members[leader], &file);
    has(&mut kept, "balance", "4000");
    has(&mut kept, "only-in-the-log", "1");
}
