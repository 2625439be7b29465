//! A full member stays below its `memory-limit` while it catches up, and other members give it no more data than it can
//! hold.

use quorate_testkit::cli::run;
use quorate_testkit::damage::wait_repaired;
use quorate_testkit::replies::ok;
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, Member, Value, wait_until};

use super::{MB, TIGHT_CACHE, TIGHT_OVERFULL, assert_peak_below_limit, figure, keys, try_write, wait_metric, write};
use crate::common::group;

/// Fills a cache, and replaces all of its keys while a follower is down. Returns that follower once it has caught up.
fn miss_all_keys(cluster: &mut Cluster) -> usize {
    let follower = cluster.follower();
    let mut conn = cluster.members[cluster.leader()].conn();
    let term = figure(&mut conn, "raft_term");
    write(&mut conn, "old", 0..TIGHT_OVERFULL);
    let idle_keys = keys(&mut conn);
    cluster.wait_caught_up();

    cluster.members[follower].kill();
    write(&mut conn, "new", 0..TIGHT_OVERFULL);
    ok(&mut conn, "SAVE");
    cluster.members[follower].start();
    write(&mut conn, "meanwhile", 0..100);
    cluster.members[follower].wait_ready();
    cluster.wait_caught_up();

    cluster.members.iter().for_each(|member| assert_peak_below_limit(&mut member.conn()));
    assert!(keys(&mut conn) >= idle_keys * 3 / 4);
    assert_eq!(figure(&mut conn, "raft_term"), term);
    run(&cluster.members[follower], "check");
    follower
}

#[test]
fn a_full_follower_installs_a_snapshot_within_its_limit() {
    let mut cluster = group(3, TIGHT_CACHE);
    let follower = miss_all_keys(&mut cluster);

    assert!(cluster.members[follower].output().contains("replacing the data with a staged snapshot"));
}

#[test]
fn a_full_follower_catches_up_from_the_log_within_its_limit() {
    let mut cluster = group(3, &format!("{TIGHT_CACHE} --keep-log-bytes 500mb --checkpoint-log-bytes 32mb"));
    let follower = miss_all_keys(&mut cluster);

    assert_eq!(figure(&mut cluster.members[follower].conn(), "raft_snapshots_received"), 0);
}

#[test]
fn a_restart_replays_large_entries_one_by_one() {
    let mut cluster = group(1, "--maxmemory 50mb --memory-limit 213mb --appendfsync no");
    let member = &mut cluster.members[0];
    let mut conn = member.conn();
    let value = "v".repeat(4 * MB as usize);
    for n in 0..60 {
        assert_eq!(conn.call(&["SET", "key", &format!("{n}{value}")]).unwrap(), Value::ok());
    }

    member.kill();
    member.start();
    member.wait_ready();
    assert_eq!(member.conn().cmd("GETRANGE key 0 2").unwrap(), Value::bulk("59v"));
    assert_peak_below_limit(&mut member.conn());
}

#[test]
fn the_others_accept_no_more_than_a_small_member_can_hold_even_while_it_is_down() {
    let mut cluster = group(2, "--appendfsync no");
    let small = cluster.grow("--maxmemory 64mb --memory-limit 230mb");
    create(&cluster.members[0], "shop");
    let mut shop = log_in(&cluster.members[0], "shop");
    write(&mut cluster.members[0].conn(), "key", 0..50);

    cluster.members[small].kill();
    let refusal = (0..100).find_map(|n| try_write(&mut shop, &format!("key{n}")).err()).unwrap();
    assert!(refusal.contains("OOM") && refusal.contains("another member's 'memory-limit'"), "{refusal}");
    assert!(cluster.members[0].status().unwrap()["warnings"].to_string().contains("memory-limit of member 3"));

    cluster.members[small].start();
    cluster.members[small].wait_ready();
    assert_peak_below_limit(&mut cluster.members[small].conn());

    ok(&mut cluster.members[0].conn(), "FLUSHALL");
    wait_until("there is room again", || try_write(&mut shop, "after").ok());
}

#[test]
fn a_new_member_rejects_a_snapshot_that_it_cannot_hold() {
    let mut cluster = group(1, "--appendfsync no --keep-log-bytes 0");
    let mut conn = cluster.members[0].conn();
    write(&mut conn, "key", 0..250);
    ok(&mut conn, "SAVE");
    cluster.members[0].wait_settled();
    assert!(figure(&mut conn, "raft_purged") > 0);

    let small = cluster.add_member();
    let small = &mut cluster.members[small];
    small.command_mut().extend(["--memory-limit".to_owned(), "230mb".to_owned()]);
    small.start();
    wait_until("it reports the cause", || small.output().find("do not fit into the receiver's memory-limit"));

    ok(&mut conn, "FLUSHALL");
    small.wait_ready();
    assert_peak_below_limit(&mut small.conn());
}

#[test]
fn a_replica_whose_log_or_checkpoint_does_not_fit_is_unloaded_until_it_does() {
    let mut cluster = group(2, "--appendfsync no");
    let small = cluster.grow("--memory-limit 230mb --checkpoint-log-bytes 100mb");
    let serves_unloaded = |member: &mut Member| {
        member.start();
        wait_until("it reports the cause", || member.status()?["warnings"].to_string().find("is unloaded"));
        wait_until("it forwards reads", || member.conn().cmd("GET key249:0").unwrap().error().is_none().then_some(()));
        assert_eq!(keys(&mut member.conn()), 25_000);
        assert_peak_below_limit(&mut member.conn());
    };

    // After a restart, the others do not know the capacity of a member that is down.
    cluster.members.iter_mut().for_each(Member::kill);
    for member in &mut cluster.members[..small] {
        member.command_mut().extend(["--keep-log-bytes".to_owned(), "500mb".to_owned()]);
        member.start();
    }
    cluster.members[0].wait_ready();
    write(&mut cluster.members[0].conn(), "key", 0..250);

    let small = &mut cluster.members[small];
    serves_unloaded(small);
    wait_metric(small, "quorate_log_bytes", |bytes| bytes < (200 * MB) as f64);
    ok(&mut small.conn(), "CONFIG SET memory-limit 1gb");
    wait_repaired(small, 1);

    small.kill();
    serves_unloaded(small);
    ok(&mut small.conn(), "FLUSHALL");
    wait_repaired(small, 1);
    assert_peak_below_limit(&mut small.conn());
}
