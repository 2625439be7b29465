//! A tenant's own `appendfsync`. The simulator and the tests of the log cover real power failures.

use std::fs;

use quorate_testkit::cli::{refuses, run, try_run};
use quorate_testkit::replies::{eventually, fails, has, ok, text};
use quorate_testkit::tenants::{create, listed, log_in, reshard};
use quorate_testkit::{Cluster, Conn, Member, Value, copy_dir, wait_until};

use crate::common::{group, one_member};

const WRITES: u64 = 200;

/// The syncs of the member's log during [`WRITES`] writes, each of which waits for its reply.
fn syncs_during_writes(member: &Member, conn: &mut Conn) -> u64 {
    let syncs = || member.conn().info("persistence", "log_fsyncs").parse::<u64>().unwrap();
    let before = syncs();
    (0..WRITES).for_each(|number| ok(conn, &format!("SET k{number} v")));
    syncs() - before
}

#[track_caller]
fn assert_policy(member: &Member, name: &str, policy: &str) {
    let mut conn = log_in(member, name);
    assert_eq!(text(&conn.cmd("CONFIG GET appendfsync").unwrap().items()[1]), policy);
    assert_eq!(conn.info("persistence", "log_fsync_policy"), policy);
    assert_eq!(conn.info("persistence", "log_power_loss_takes") == "nothing", policy == "always");

    let syncs = syncs_during_writes(member, &mut conn);
    assert_eq!(syncs >= WRITES, policy == "always", "{syncs} syncs for {name} with {policy}");
}

#[test]
fn a_tenant_overrides_the_members_in_either_direction() {
    let mut cluster = one_member("");
    let member = &mut cluster.members[0];
    create(member, "cache --appendfsync everysec");
    create(member, "ledger --appendfsync always");
    create(member, "plain");

    for of_members in ["always", "everysec", "no"] {
        ok(&mut member.conn(), &format!("CONFIG SET appendfsync {of_members}"));
        let expected = format!("appendfsync {of_members}");
        eventually(&mut log_in(member, "plain"), "CONFIG GET appendfsync", &expected);
        for (name, policy) in [("cache", "everysec"), ("ledger", "always"), ("plain", of_members)] {
            assert_policy(member, name, policy);
        }
    }

    // The members would never sync.
    let mut cache = log_in(member, "cache");
    ok(&mut cache, "SET k v");
    assert_eq!(log_in(member, "ledger").info("persistence", "aof_pending_bio_fsync"), "0");
    wait_until("the cache is synced", || (cache.info("persistence", "aof_pending_bio_fsync") == "0").then_some(()));

    member.kill();
    member.start();
    member.wait_ready();
    assert_policy(member, "cache", "everysec");
    run(member, "tenant set cache --maxmemory 100mb");
    assert_eq!(listed(member, "cache")["appendfsync"], "everysec");
    assert!(run(member, "tenant list").contains("everysec"));

    run(member, "tenant set cache --appendfsync members");
    assert_eq!(listed(member, "cache")["appendfsync"], "members");
    assert_policy(member, "cache", "always");
}

#[test]
fn only_operators_choose_the_policy_of_a_tenant() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "ledger --appendfsync always");

    fails(&mut log_in(member, "ledger"), "CONFIG SET appendfsync no", "ERR");
    let unknown = try_run(member, "tenant set ledger --appendfsync no").unwrap_err();
    assert!(unknown.contains("expected always, everysec or members"), "{unknown}");
    refuses(member, "tenant set default --appendfsync everysec", "CONFIG SET appendfsync");
    assert_policy(member, "ledger", "always");

    let backup = cluster.root().join("ledger.backup");
    run(member, &format!("backup {} --tenant ledger", backup.display()));
    run(member, &format!("tenant restore copy {} --appendfsync everysec", backup.display()));
    assert_eq!(listed(member, "copy")["appendfsync"], "everysec");
}

#[test]
fn waitaof_counts_the_voters_that_have_synced_for_the_tenant() {
    let cluster = group(3, "--appendfsync no");
    let follower = &cluster.members[cluster.follower()];
    create(follower, "ledger --appendfsync always");
    create(follower, "cache --appendfsync everysec");
    create(follower, "plain");
    reshard(follower, "cache 2");

    for (name, voters) in [("ledger", 2), ("cache", 2), ("plain", 0)] {
        let mut conn = log_in(follower, name);
        ok(&mut conn, "SET k v");
        assert_eq!(conn.cmd("WAITAOF 1 2 0").unwrap().items(), [Value::Int(1), Value::Int(voters)], "{name}");
    }
}

/// Earlier copies of two directories stand for a power failure that has spared the third member.
#[test]
fn a_member_gives_up_the_writes_that_the_majority_has_lost() {
    let mut cluster = group(3, "--appendfsync everysec");
    create(&cluster.members[0], "cache --appendfsync everysec");
    let connect = |member: &Member| [member.conn(), log_in(member, "cache")];
    let write = |cluster: &Cluster, line: &str| connect(&cluster.members[1]).iter_mut().for_each(|conn| ok(conn, line));
    let until_all_have = |cluster: &Cluster, key: &str| {
        for mut conn in cluster.members.iter().flat_map(connect) {
            ok(&mut conn, "READONLY");
            eventually(&mut conn, &format!("GET {key}"), "v");
        }
    };
    write(&cluster, "SET kept v");
    until_all_have(&cluster, "kept");

    for member in &cluster.members[1..] {
        copy_dir(&member.dir, &member.dir.with_extension("before")).unwrap();
    }
    for number in 0..100 {
        write(&cluster, &format!("SET lost{number} v"));
    }
    until_all_have(&cluster, "lost99");
    connect(&cluster.members[0]).iter_mut().for_each(|conn| ok(conn, "SAVE"));
    cluster.members.iter_mut().for_each(Member::kill);

    for member in &mut cluster.members[1..] {
        fs::remove_dir_all(&member.dir).unwrap();
        fs::rename(member.dir.with_extension("before"), &member.dir).unwrap();
        member.start();
    }
    cluster.members[1..].iter_mut().for_each(Member::wait_ready);
    write(&cluster, "SET new v");
    cluster.members[0].start();
    cluster.wait_healthy();

    until_all_have(&cluster, "new");
    for mut conn in connect(&cluster.members[0]) {
        ok(&mut conn, "READONLY");
        has(&mut conn, "kept", "v");
        assert_eq!(conn.cmd("EXISTS lost0 lost99").unwrap(), Value::Int(0));
    }
    assert!(cluster.members[0].output().contains("a majority has lost writes"));
}
