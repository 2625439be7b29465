//! Replicas differ, and no majority decides. Their own disks decide if they can. Until then no client gets the data.

use quorate_testkit::backups::files_in;
use quorate_testkit::cli::{refuses, run, try_run};
use quorate_testkit::damage::{falsify_balance, local_value, wait_repaired};
use quorate_testkit::replies::{fails, has, ok, shown};
use quorate_testkit::tenants::{create, log_in, reshard};
use quorate_testkit::{Cluster, Conn, Member, Value, wait_until};

use super::helpers::{evidence, recover, recovered, results};
use crate::common::group;

/// No comparison runs unless the test asks for it.
const ON_REQUEST: &str = "--check-interval 0";
const RIGHT: usize = 0;
const WRONG: usize = 1;
const WITNESS: usize = 2;

/// Two copies and a witness, with a balance of 4000. The first member leads.
fn bank(args: &str) -> Cluster {
    let mut cluster = group(2, &format!("--enable-debug-command yes {ON_REQUEST} {args}"));
    cluster.grow("--witness");
    ok(&mut cluster.members[0].conn(), "SET balance 4000");
    cluster.wait_caught_up();
    cluster
}

/// A dispute that no replay decides, because the wrong balance is in a checkpoint.
fn lasting_dispute() -> Cluster {
    let cluster = bank("");
    falsify_balance(&cluster.members[WRONG]);
    run(&cluster.members[WRONG], "snapshot");
    assert_eq!(results(&cluster.members[RIGHT]), ["undecided"; 2]);
    cluster
}

fn make_leader(cluster: &Cluster, at: usize) {
    if cluster.leader() != at {
        cluster.transfer_leader(Some(at));
    }
}

fn expect_refusal(conn: &mut Conn) {
    for line in ["GET balance", "INCR balance"] {
        fails(conn, line, "DISPUTED");
    }
}

/// Waits until a member knows of the dispute.
fn wait_refuses_local_reads(member: &Member) {
    let mut conn = member.conn();
    wait_until("it refuses local reads", || {
        local_value(&mut conn, "balance").error()?.starts_with("DISPUTED").then_some(())
    });
}

fn expect_mended(cluster: &Cluster, wrong: usize) {
    for member in &cluster.members {
        has(&mut member.conn(), "balance", "4000");
    }
    wait_repaired(&cluster.members[wrong], 1);
    assert_eq!(local_value(&mut cluster.members[wrong].conn(), "balance"), Value::bulk("4000"));
}

#[test]
fn a_replay_of_the_log_shows_which_of_two_copies_has_faulty_memory() {
    // With the change log, the state also depends on the indexes of the entries.
    for (wrong, args) in [(0, ""), (1, "--change-log yes")] {
        let cluster = bank(args);
        falsify_balance(&cluster.members[wrong]);

        let found = results(&cluster.members[WITNESS]);
        assert_eq!((&*found[wrong], &*found[1 - wrong]), ("differs", "same"));
        expect_mended(&cluster, wrong);
        assert_eq!(results(&cluster.members[WITNESS]), ["same"; 2]);
        assert!(!run(&cluster.members[WITNESS], "status").contains("is disputed"));
    }
}

#[test]
fn a_replay_continues_a_checkpoint_also_on_flash() {
    for args in ["", "--flash-test-budget 0"] {
        let cluster = bank(args);
        let mut conn = cluster.members[0].conn();
        (0..200).for_each(|n| ok(&mut conn, &format!("SET key:{n} {n}")));
        cluster.wait_caught_up();
        run(&cluster.members[WRONG], "snapshot");

        assert_eq!(conn.cmd("INCR key:7").unwrap(), Value::Int(8));
        assert_eq!(conn.call(&["EVAL", "return redis.call('INCR', KEYS[1])", "1", "key:8"]).unwrap(), Value::Int(9));
        cluster.wait_caught_up();
        falsify_balance(&cluster.members[WRONG]);

        assert_eq!(results(&cluster.members[RIGHT]), ["same", "differs"]);
        expect_mended(&cluster, WRONG);
        has(&mut conn, "key:7", "8");
    }
}

#[test]
fn a_dispute_that_remains_outlasts_restarts_and_ends_by_the_operators_choice() {
    let mut cluster = lasting_dispute();
    for member in &cluster.members {
        expect_refusal(&mut member.conn());
    }
    let mut conn = cluster.members[WRONG].conn();
    for line in ["KEYS *", "SCAN 0", "DUMP balance", "MEMORY USAGE balance", "BLPOP list 0", "EVAL return(1) 1 balance"]
    {
        fails(&mut conn, line, "DISPUTED");
    }
    let backup = format!("backup {}", cluster.root().join("backup").display());
    assert!(try_run(&cluster.members[RIGHT], &backup).unwrap_err().contains("different data"));

    // One copy finds the dispute in its checkpoint, and the other in its log.
    run(&cluster.members[RIGHT], "snapshot");
    cluster.members.iter_mut().for_each(Member::kill);
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_healthy();
    for leader in [WRONG, RIGHT] {
        make_leader(&cluster, leader);
        cluster.members.iter().for_each(|member| expect_refusal(&mut member.conn()));
        wait_refuses_local_reads(&cluster.members[leader]);
    }

    // Logins, other tenants and the operator's tools still work.
    let operator = &cluster.members[RIGHT];
    ok(&mut operator.conn(), "ACL SETUSER auditor on >secret +@all ~*");
    ok(&mut cluster.members[WRONG].conn(), "AUTH auditor secret");
    assert!(run(operator, "status").contains("quorate check --tenant default --trust ID"));
    let file = files_in(&operator.dir.join("kept"), ".backup").pop().unwrap();
    has(&mut evidence(operator, &file), "balance", "4000");

    refuses(operator, "check --trust 3", "member 3 has no copy");
    make_leader(&cluster, WRONG);
    run(&cluster.members[WITNESS], "check --trust 1");
    expect_mended(&cluster, WRONG);
    refuses(&cluster.members[RIGHT], "check --trust 2", "is not disputed");
}

#[test]
fn the_change_log_of_the_wrong_copy_is_refused_in_the_dispute_and_gone_after_it() {
    let cluster = bank("--change-log yes");
    let mut conn = cluster.members[WRONG].conn();
    let [id, index] = ["change_log_id", "change_log_index"].map(|field| conn.info("replication", field));
    let read_changes = format!("CHANGES {id} {index}");

    falsify_balance(&cluster.members[WRONG]);
    assert_eq!(cluster.members[RIGHT].conn().cmd("INCRBYFLOAT balance 0").unwrap(), Value::bulk("4000"));
    cluster.wait_caught_up();
    run(&cluster.members[WRONG], "snapshot");
    assert_eq!(results(&cluster.members[RIGHT]), ["undecided"; 2]);
    wait_refuses_local_reads(&cluster.members[WRONG]);
    fails(&mut conn, &read_changes, "DISPUTED");

    run(&cluster.members[RIGHT], "check --trust 1");
    expect_mended(&cluster, WRONG);
    fails(&mut conn, &read_changes, "TRIMMED");
    assert!(shown(&mut cluster.members[RIGHT].conn(), &read_changes).contains("4000"));
}

#[test]
fn a_large_key_does_not_migrate_in_a_dispute() {
    let cluster = bank("");
    let large = "4".repeat(2 << 20);
    assert_eq!(cluster.members[RIGHT].conn().call(&["SET", "balance", &large]).unwrap(), Value::ok());
    cluster.wait_caught_up();
    falsify_balance(&cluster.members[WRONG]);
    run(&cluster.members[WRONG], "snapshot");
    assert_eq!(results(&cluster.members[RIGHT]), ["undecided"; 2]);
    wait_refuses_local_reads(&cluster.members[WRONG]);

    let target = group(1, "");
    let migrate = format!("MIGRATE 127.0.0.1 {} balance 0 5000 COPY", target.members[0].client.port());
    fails(&mut cluster.members[WRONG].conn(), &migrate, "DISPUTED");
    assert_eq!(target.members[0].conn().cmd("DBSIZE").unwrap(), Value::Int(0));
}

#[test]
fn a_copy_that_was_down_at_the_choice_gives_up_its_data_when_it_returns() {
    let mut cluster = lasting_dispute();
    cluster.members[WRONG].kill();
    assert_eq!(results(&cluster.members[RIGHT]), ["undecided", "unknown"]);
    expect_refusal(&mut cluster.members[RIGHT].conn());

    run(&cluster.members[RIGHT], "check --trust 1");
    has(&mut cluster.members[RIGHT].conn(), "balance", "4000");
    cluster.members[WRONG].start();
    cluster.wait_healthy();
    expect_mended(&cluster, WRONG);
}

#[test]
fn the_removal_of_the_right_copy_does_not_end_a_dispute() {
    let mut cluster = lasting_dispute();
    let spare = cluster.grow("");
    make_leader(&cluster, WRONG);
    run(&cluster.members[WRONG], "member remove 1");

    assert_eq!(results(&cluster.members[WRONG]), ["undecided"; 2]);
    expect_refusal(&mut cluster.members[spare].conn());
}

#[test]
fn a_dispute_in_one_shard_leaves_the_others_in_service() {
    let cluster = group(2, &format!("--enable-debug-command yes {ON_REQUEST}"));
    let operator = &cluster.members[0];
    create(operator, "shop");
    reshard(operator, "default 2");
    let mut conn = operator.conn();
    ok(&mut conn, "SET balance 4000");
    (0..20).for_each(|n| ok(&mut conn, &format!("SET key:{n} 1")));

    let mut on_wrong = cluster.members[WRONG].conn();
    wait_until("its replica has the key", || {
        (local_value(&mut on_wrong, "balance") == Value::bulk("4000")).then_some(())
    });
    ok(&mut on_wrong, "DEBUG DAMAGE-MEMORY balance");
    // This gives the damaged chunk a new revision, so that the checkpoint holds it.
    assert_eq!(conn.cmd("PEXPIRE balance 100000000").unwrap(), Value::Int(1));
    wait_until("its replica has the TTL", || (on_wrong.cmd("PTTL balance").ok()? != Value::Int(-1)).then_some(()));
    ok(&mut on_wrong, "SAVE");
    assert!(try_run(operator, "check").unwrap_err().contains("undecided"));

    expect_refusal(&mut conn);
    let served = (0..20).filter(|n| conn.cmd(&format!("GET key:{n}")).unwrap() == Value::bulk("1"));
    let other = format!("key:{}", served.last().expect("the other shard serves its keys"));
    for line in [format!("MGET balance {other}"), format!("MSET balance 0 {other} 0"), "DBSIZE".to_owned()] {
        fails(&mut conn, &line, "DISPUTED");
    }
    has(&mut conn, &other, "1");
    ok(&mut log_in(operator, "shop"), "SET balance 1");

    let status = run(operator, "status");
    let command = status.split("quorate ").find(|rest| rest.starts_with("check --tenant")).expect(&status);
    run(operator, &format!("{}1", command.split_once("ID").unwrap().0));
    expect_mended(&cluster, WRONG);
}

#[test]
fn recover_demands_a_choice_in_a_dispute() {
    let mut cluster = lasting_dispute();
    cluster.wait_caught_up();
    cluster.members.iter_mut().for_each(Member::kill);
    let [right, wrong] = [RIGHT, WRONG].map(|at| cluster.members[at].dir.clone());

    for dirs in [&[&*wrong, &*right][..], &[&*wrong]] {
        let said = recover(dirs, &["--accept-data-loss"]).unwrap_err();
        assert!(said.contains("nothing was changed") && said.contains("--trust default=2"), "{said}");
    }
    assert!(recover(&[&wrong], &["--trust", "default=1"]).unwrap_err().contains("no directory has its replica"));
    assert!(recover(&[&right], &["--trust", "default=1", "--trust", "shop=1"]).unwrap_err().contains("no shard"));

    let (_, member) = recovered(&mut cluster, &[&wrong, &right], &["--trust", "default=1"]);
    has(&mut member.conn(), "balance", "4000");
}

#[test]
fn recover_finds_a_difference_that_no_comparison_has_seen() {
    let mut cluster = bank("");
    falsify_balance(&cluster.members[WRONG]);
    run(&cluster.members[WRONG], "snapshot");
    cluster.members.iter_mut().for_each(Member::kill);

    let said =
        recover(&[&cluster.members[WRONG].dir, &cluster.members[RIGHT].dir], &["--accept-data-loss"]).unwrap_err();
    assert!(said.contains("--trust default=1") && said.contains("--trust default=2"), "{said}");
}
