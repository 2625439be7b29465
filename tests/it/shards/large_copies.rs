//! Requests that combine large values of several shards.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use quorate_testkit::cli::{run, try_run};
use quorate_testkit::figures::peak;
use quorate_testkit::replies::ok;
use quorate_testkit::tenants::{create, log_in, reshard};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value};

use super::helpers::four_shards;
use crate::BINARY;
use crate::common::one_member;

/// With four shards, the first key is in the last one, and the second in the first.
const KEYS: [&str; 2] = ["jobs:{a}", "jobs:{b}"];

fn grow(conn: &mut Conn, key: &str, megabytes: usize) {
    for _ in 0..megabytes {
        assert!(conn.call(&["RPUSH", key, &"x".repeat(1 << 20)]).unwrap().as_int().is_some());
    }
}

/// Changes both keys, and returns the length of the second.
fn push_both(conn: &mut Conn, [first, second]: [&str; 2]) -> Value {
    let script = "redis.call('rpush', KEYS[1], 'j') return redis.call('rpush', KEYS[2], 'j')";
    conn.call(&["EVAL", script, "2", first, second]).unwrap()
}

/// Three members with four shards. On a busy machine, the first copies of a large value take seconds.
fn patient_members() -> Cluster {
    let cluster = Cluster::start(ClusterOptions::new(BINARY));
    reshard(&cluster.members[0], "default 4");
    cluster
}

fn warnings(member: &Member) -> String {
    member.status().unwrap()["warnings"].to_string()
}

#[test]
fn a_script_runs_beside_its_largest_value() {
    let cluster = patient_members();
    let mut conn = cluster.members[0].conn();

    for ([large, small], megabytes) in [(KEYS, 2), ([KEYS[1], KEYS[0]], 18)] {
        conn.cmd("FLUSHALL").unwrap();
        grow(&mut conn, large, megabytes);
        std::thread::scope(|scope| {
            for mut conn in cluster.members.iter().cycle().take(6).map(Member::conn) {
                scope.spawn(move || {
                    (0..10).for_each(|_| assert_eq!(push_both(&mut conn, [large, small]).error(), None))
                });
            }
        });

        assert_eq!(push_both(&mut conn, [large, small]), Value::Int(61));
        assert_eq!(conn.call(&["LLEN", large]).unwrap(), Value::Int(megabytes as i64 + 61));
        cluster.members.iter().for_each(|member| assert!(!warnings(member).contains("copied"), "{}", warnings(member)));
    }
}

#[test]
fn the_last_byte_of_a_copied_value_is_never_taken_for_a_trailer() {
    let cluster = four_shards();
    let mut conn = cluster.members[0].conn();

    for byte in 0..16 {
        let value = [byte; 8];
        for [source, target] in [KEYS, [KEYS[1], KEYS[0]]] {
            conn.call(&[b"SET", source.as_bytes(), &value]).unwrap();
            assert_eq!(conn.call(&["COPY", source, target, "REPLACE"]).unwrap(), Value::Int(1));
            assert_eq!(conn.call(&["GET", target]).unwrap(), Value::bulk(value));
        }
    }
}

#[test]
fn transactions_that_lock_in_opposite_orders_do_not_starve_each_other() {
    let cluster = patient_members();
    let [large, small] = KEYS;
    grow(&mut cluster.members[0].conn(), large, 1);

    // Each client goes on until all have had their share.
    let unserved = &AtomicUsize::new(cluster.members.len());
    std::thread::scope(|scope| {
        for (nth, mut conn) in cluster.members.iter().map(Member::conn).enumerate() {
            scope.spawn(move || {
                for done in (1..).take_while(|_| unserved.load(SeqCst) > 0) {
                    let reply = match nth {
                        0 => push_both(&mut conn, KEYS),
                        _ => conn.cmd(&format!("MSET {large}:n {done} {small}:n {done}")).unwrap(),
                    };
                    assert!(reply.error().is_none() && done < 1000, "client {nth}, request {done}: {reply:?}");
                    unserved.fetch_sub(usize::from(done == 20), SeqCst);
                }
            });
        }
    });
}

#[test]
fn the_check_the_status_and_the_error_name_the_rule_for_two_large_values() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop");
    let mut conn = log_in(member, "shop");
    KEYS.iter().for_each(|key| grow(&mut conn, key, 3));
    (0..130).for_each(|_| assert_eq!(push_both(&mut conn, KEYS).error(), None));
    let refusal = try_run(member, "tenant set shop --shards 4").unwrap_err();
    assert!(refusal.contains("--colocate 'jobs:' --shards 4"), "{refusal}");

    reshard(member, "shop 4 --force --rebalance no");
    assert!(run(member, "status").contains("the colocation rule 'jobs:'"));
    KEYS.iter().for_each(|key| grow(&mut conn, key, 15));
    let reply = push_both(&mut conn, KEYS);
    assert!(
        reply.error().is_some_and(|error| error.starts_with("CROSSSLOT") && error.ends_with("'jobs:'")),
        "{reply:?}"
    );

    let file = cluster.root().join("backup").display().to_string();
    run(member, &format!("backup {file} --tenant shop"));
    run(member, "tenant delete shop --yes");
    assert!(try_run(member, &format!("tenant restore shop {file} --colocate {}", "x".repeat(200))).is_err());
    run(member, &format!("tenant restore shop {file} --shards 4 --colocate jobs:"));
    assert_eq!(push_both(&mut log_in(member, "shop"), KEYS), Value::Int(18 + 131));
}

#[test]
fn a_merge_into_a_shard_that_a_member_cannot_hold_is_refused() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(4));
    let (member, mut conn) = (&cluster.members[0], cluster.members[0].conn());
    reshard(member, "default 2");
    KEYS.iter().for_each(|key| grow(&mut conn, key, 10));

    cluster.members.iter().for_each(|member| ok(&mut member.conn(), "CONFIG SET maxmemory 20mb"));
    let refusal = try_run(member, "tenant set default --shards 1").unwrap_err();
    assert!(refusal.contains("too large") && refusal.contains("maxmemory of member"), "{refusal}");
    cluster.members.iter().for_each(|member| ok(&mut member.conn(), "CONFIG SET maxmemory 0"));
    reshard(member, "default 1");
}

#[test]
fn a_large_result_can_still_be_stored_in_the_first_shard() {
    let cluster = one_member("");
    reshard(&cluster.members[0], "default 4");
    let mut conn = cluster.members[0].conn();
    for number in 0..19 {
        conn.call(&["SADD", KEYS[number % 2], &format!("{number}{}", "x".repeat(1 << 20))]).unwrap();
    }
    assert_eq!(conn.call(&["SUNIONSTORE", "union:{b}", KEYS[0], KEYS[1]]).unwrap(), Value::Int(19));
}

#[test]
fn the_first_scripts_after_a_restart_copy_no_large_value() {
    const MEGABYTES: usize = 15;
    let mut cluster = one_member("");
    let member = &mut cluster.members[0];
    reshard(member, "default 4");
    let [large, small] = KEYS;
    grow(&mut member.conn(), large, MEGABYTES);
    push_both(&mut member.conn(), [large, "{a}other"]);

    assert!(member.stop().success());
    member.start();
    member.wait_ready();
    // This script stays in one shard, and starts the interpreter. The number 5 then resets the peak.
    assert_eq!(push_both(&mut member.conn(), [large, "{a}other"]), Value::Int(2));
    let pid: u32 = member.conn().info("server", "process_id").parse().unwrap();
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5").unwrap();
    let before = peak(pid);

    std::thread::scope(|scope| {
        for mut conn in (0..9).map(|_| member.conn()) {
            scope.spawn(move || assert_eq!(push_both(&mut conn, [large, small]).error(), None));
        }
    });
    let growth = peak(pid).saturating_sub(before) as usize >> 20;
    assert!(growth < MEGABYTES, "the member has grown by {growth} MB");
}
