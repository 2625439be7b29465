//! Two copies of the data and a witness.

use std::fs;
use std::path::Path;

use quorate_testkit::cli::{refuses, run, said, try_run};
use quorate_testkit::replies::{fails, has, ok, shown};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_until};

use crate::BINARY;
use crate::common::{group, quorate, with_one_command_line};

/// The indexes of the members. The first one leads.
const LEADER: usize = 0;
const STALE: usize = 1;
const WITNESS: usize = 2;

/// The copies purge their logs after each checkpoint, and the witness as early as it may.
fn two_copies_and_a_witness(witness_args: &str) -> Cluster {
    let mut cluster = group(2, "--keep-log-bytes 0");
    cluster.grow(&format!("--witness {witness_args}"));
    create(&cluster.members[LEADER], "shop --replicas 2");
    cluster.wait_placed(LEADER, |_, _| true);
    cluster
}

/// Returns connections to `default` and to `shop`.
fn both_tenants(member: &Member) -> [Conn; 2] {
    [member.conn(), log_in(member, "shop")]
}

/// Repeats a command until it succeeds, which may take an election.
fn until_ok(conn: &mut Conn, line: &str) {
    wait_until("the command succeeds", || (conn.cmd(line).unwrap() == Value::ok()).then_some(()));
}

fn write_keys(member: &Member, prefix: &str) {
    for mut conn in both_tenants(member) {
        until_ok(&mut conn, "SET ready 1");
        (0..200).for_each(|n| ok(&mut conn, &format!("SET {prefix}:{n} {n}")));
        ok(&mut conn, "SAVE");
    }
}

fn check_keys(member: &Member, prefixes: &[&str]) {
    for mut conn in both_tenants(member) {
        until_ok(&mut conn, "SET ready 1");
        for prefix in prefixes {
            (0..200).for_each(|n| has(&mut conn, &format!("{prefix}:{n}"), &n.to_string()));
        }
    }
}

/// Leaves acknowledged writes that only the witness' log has.
fn lose_the_only_current_copy() -> Cluster {
    let mut cluster = two_copies_and_a_witness("");
    write_keys(&cluster.members[LEADER], "early");
    cluster.members[STALE].kill();
    write_keys(&cluster.members[LEADER], "late");

    cluster.members[LEADER].kill();
    fs::remove_dir_all(&cluster.members[LEADER].dir).unwrap();
    cluster
}

#[test]
fn a_tenant_survives_the_loss_of_a_copy_right_after_its_creation() {
    let mut cluster = group(2, "");
    cluster.grow("--witness");
    create(&cluster.members[LEADER], "shop");

    cluster.members[STALE].kill();
    until_ok(&mut log_in(&cluster.members[LEADER], "shop"), "SET a 1");
}

#[test]
fn no_acknowledged_write_is_lost_with_the_disk_of_the_only_current_copy() {
    let mut cluster = lose_the_only_current_copy();
    cluster.members[WITNESS].kill();

    cluster.members[WITNESS].start();
    cluster.members[STALE].start();
    cluster.members[STALE].wait_ready();
    check_keys(&cluster.members[STALE], &["early", "late"]);

    // The witness has no keys, and forwards the commands.
    cluster.members[WITNESS].wait_ready();
    check_keys(&cluster.members[WITNESS], &["late"]);
}

fn recover(dirs: [&Path; 2]) -> Result<String, String> {
    let [first, second] = dirs.map(|dir| dir.to_str().unwrap());
    let output = quorate(&["recover", "--dir", first, "--dir", second, "--accept-data-loss"]);
    if output.status.success() { Ok(said(&output)) } else { Err(said(&output)) }
}

#[test]
fn a_recovery_continues_a_stale_copy_with_the_log_of_the_witness() {
    let mut cluster = lose_the_only_current_copy();
    cluster.members[WITNESS].kill();
    let [stale, witness] = [STALE, WITNESS].map(|at| cluster.members[at].dir.clone());

    let refusal = recover([&witness, &stale]).unwrap_err();
    assert!(refusal.contains("belongs to a witness") && refusal.contains("nothing was changed"), "{refusal}");

    let report = recover([&stale, &witness]).unwrap();
    assert!(report.contains("from the log in") && !report.contains("LOST"), "{report}");

    let mut member = Member::new(BINARY.as_ref(), stale, &mut cluster.ports, &[], &[]);
    member.start();
    member.wait_ready();
    check_keys(&member, &["early", "late"]);
}

#[test]
fn a_witness_that_has_purged_its_log_is_intact_while_it_has_its_position() {
    let mut cluster = two_copies_and_a_witness("");
    write_keys(&cluster.members[LEADER], "early");
    let dir = cluster.members[WITNESS].dir.clone();
    let verify = || said(&quorate(&["log", "verify", "--dir", dir.to_str().unwrap()]));

    let position = dir.join("group-1.position");
    let report = wait_until("the witness has purged", || {
        // A witness purges half a second after its start at the earliest.
        std::thread::sleep(std::time::Duration::from_secs(1));
        cluster.members[WITNESS].kill();
        let report = verify();
        if position.exists() && report.lines().any(|line| line.starts_with("  group 1:") && line.contains("purged")) {
            return Some(report);
        }
        cluster.members[WITNESS].start();
        None
    });
    assert!(report.contains("Intact") && report.contains("a witness"), "{report}");

    fs::remove_file(position).unwrap();
    let report = verify();
    assert!(report.contains("group-1.position is damaged or lost") && report.contains("--rebuild"), "{report}");
}

#[test]
fn only_the_shard_whose_kept_log_is_full_rejects_writes() {
    let mut cluster = two_copies_and_a_witness("--witness-log-bytes 2mb");
    cluster.members[STALE].kill();
    let [mut default, mut shop] = both_tenants(&cluster.members[LEADER]);
    until_ok(&mut shop, "SET kept 1");

    let large = format!("SET large {}", "x".repeat(32 << 10));
    wait_until("a write is rejected", || (shop.cmd(&large).unwrap() != Value::ok()).then_some(()));
    fails(&mut shop, "SET more 1", "MISCONF A witness has reached witness-log-bytes");
    has(&mut shop, "kept", "1");
    until_ok(&mut default, "SET other 1");

    cluster.members[STALE].start();
    until_ok(&mut shop, "SET more 1");
}

#[test]
fn a_witness_at_the_head_of_the_initial_members_lets_another_member_create_the_cluster() {
    let mut cluster = with_one_command_line();
    cluster.members[0].command_mut().push("--witness".to_owned());
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_healthy();
    assert_eq!(cluster.members[1].id(), 1);

    ok(&mut cluster.members[0].conn(), "SET k v");
    cluster.members[1].kill();
    until_ok(&mut cluster.members[2].conn(), "SET other 1");
    has(&mut cluster.members[2].conn(), "k", "v");
    assert_eq!(cluster.members[0].status().unwrap()["snapshot"], 0, "the witness has a checkpoint");
}

#[test]
fn a_witness_forwards_commands_and_no_client_is_sent_to_it() {
    let options = ClusterOptions::new(BINARY).members(2).sentinels().args("--cluster-enabled yes");
    let mut cluster = Cluster::start(options);
    cluster.grow("--witness --read-mode local");
    let [leader, copy, witness] = &cluster.members[..] else { unreachable!() };

    let mut conn = witness.conn();
    ok(&mut conn, "SET k v");
    has(&mut conn, "k", "v");
    assert_eq!(conn.cmd("DBSIZE").unwrap().as_int(), Some(1));
    fails(&mut conn, "SAVE", "ERR this member's replica is a witness");

    let names = |listing: &str, member: &Member| listing.contains(&member.client.port().to_string());
    let of_leader = ["ROLE", "INFO replication", "CLUSTER SLOTS", "CLUSTER NODES"].map(|line| (leader.conn(), line));
    for (mut conn, line) in of_leader.into_iter().chain([(witness.sentinel_conn(), "SENTINEL REPLICAS mymaster")]) {
        let listing = wait_until(line, || Some(shown(&mut conn, line)).filter(|listing| names(listing, copy)));
        assert!(!names(&listing, witness), "{line}: {listing}");
    }
}

#[test]
fn a_backup_and_a_comparison_use_only_the_copies() {
    let cluster = two_copies_and_a_witness("");
    write_keys(&cluster.members[LEADER], "key");

    let file = cluster.root().join("backup").display().to_string();
    let printed = run(&cluster.members[WITNESS], &format!("backup {file}"));
    assert!(!printed.contains("cannot take a backup"), "{printed}");
    let refusal = try_run(&cluster.members[WITNESS], &format!("backup --here {file}2")).unwrap_err();
    assert!(refusal.contains("witness"), "{refusal}");

    run(&cluster.members[WITNESS], "check");
}

#[test]
fn a_copy_leaves_a_witness_only_once_another_has_the_data() {
    let mut cluster = group(2, "");
    cluster.grow("--witness");
    ok(&mut cluster.members[LEADER].conn(), "SET k v");

    refuses(&cluster.members[WITNESS], "member remove 2", "a witness would remain with a single copy");
    let refusal = try_run(&cluster.members[LEADER], "leader transfer 3").unwrap_err();
    assert!(refusal.contains("is a witness"), "{refusal}");

    let new = cluster.grow("");
    run(&cluster.members[LEADER], "member remove 2");
    cluster.members[STALE].kill();
    cluster.members[LEADER].kill();
    until_ok(&mut cluster.members[new].conn(), "SET other 1");
    has(&mut cluster.members[new].conn(), "k", "v");
}

#[test]
fn a_directory_keeps_its_role() {
    let mut cluster = group(2, "");
    cluster.grow("--witness");

    cluster.members[WITNESS].stop();
    cluster.members[WITNESS].command_mut().retain(|word| word != "--witness");
    cluster.members[WITNESS].start();
    cluster.members[WITNESS].wait_ready();
    let reply = run(&cluster.members[LEADER], "member promote 3");
    assert!(reply.contains("Member 3 remains a witness"), "{reply}");
    fails(&mut cluster.members[WITNESS].conn(), "SAVE", "ERR this member's replica is a witness");

    let copy = &mut cluster.members[STALE];
    copy.stop();
    copy.command_mut().push("--witness".to_owned());
    copy.start();
    assert!(!copy.wait_end().success());
    assert!(copy.output().contains("cannot become a witness; nothing was changed"), "{}", copy.output());
}

#[test]
fn a_witness_creates_no_cluster() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).args("--witness"));
    let member = &mut cluster.members[0];
    member.start();
    assert!(!member.wait_end().success());
    assert!(member.output().contains("a witness creates no cluster"), "{}", member.output());
}
