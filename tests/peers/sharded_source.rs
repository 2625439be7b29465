//! A real Redis and a remote copy follow a tenant whose shards change.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use quorate_testkit::ports::PortBlock;
use quorate_testkit::{Conn, RedisServer, wait_until};

use crate::links::{StopOnDrop, assert_same, fill, follow, group, quorate, replicate, run};

/// Errors are fine, because members are killed meanwhile.
fn write_until(mut conn: Conn, stop: &AtomicBool) {
    for n in (0..).take_while(|_| !stop.load(SeqCst)) {
        let (one, other) = (n % 7, n % 11);
        let lines = format!(
            "RPUSH q{one} {n}|RPOPLPUSH q{one} q{other}|MULTI|INCR n{one}|APPEND t{other} {n}|EXEC|RENAME t{one} t{other}|\
             MSET m{one} {n} m{other} {n}|MOVE m{one} 4|SWAPDB 4 5"
        );
        lines.split('|').for_each(|line| drop(conn.cmd(line).unwrap()));
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn replicas_follow_splits_merges_and_kills_without_another_full_sync() {
    let (mut ports, mut source, copy) = (PortBlock::take(), group(3, "--change-log yes"), group(1, ""));
    let (redis, addr, stop) = (RedisServer::start(&mut ports, &[]), source.members[0].client, AtomicBool::new(false));
    let mut conn = source.members[0].conn();
    follow(&copy, &addr.to_string());
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| write_until(Conn::open(addr).unwrap(), &stop));
        for (turn, shards) in [3, 1, 4].into_iter().enumerate() {
            let line = format!("tenant set default --shards {shards} --force");
            wait_until("the tenant has its shards", || quorate(&source, &line).ok());
            if turn == 0 {
                replicate(&redis, addr);
            }
            let leader = source.transfer_leader(Some(1 + turn % 2));
            source.members[leader].kill();
            assert_ne!(source.leader(), leader);
            source.members[leader].start();
            source.wait_healthy();
        }
        // It stops the writes, and must get all that were acknowledged.
        quorate(&copy, "follow promote").unwrap();
    });
    assert_same(addr, copy.members[0].client);
    let end: u64 = conn.info("replication", "change_log_offset").parse().unwrap();
    let offset = || redis.conn().info("replication", "master_repl_offset").parse::<u64>().unwrap();
    wait_until("the replica has all", || (offset() >= end).then_some(()));
    assert_same(addr, redis.addr);
    assert_eq!(copy.members[0].output().matches("loads all data").count(), 1);
    assert_eq!(source.members[0].output().matches("sending all data").count(), 2);
}

#[test]
fn an_export_has_the_shards_of_other_members() {
    let (mut ports, source) = (PortBlock::take(), group(5, ""));
    let mut conn = source.members[0].conn();
    fill(&mut conn);
    run(&mut conn, &["HPERSIST h FIELDS 1 f", "HPERSIST H FIELDS 2 7 2999"]);
    // Each key costs the comparison three requests.
    conn.call(&["EVAL", "for n = 100, 3000 do redis.call('del', n) end", "0"]).unwrap();
    wait_until("the tenant has its shards", || quorate(&source, "tenant set default --shards 3 --force").ok());
    let shards = source.wait_placed(0, |_, _| true);
    let hosts = quorate_testkit::cluster::hosts_of(shards.last().unwrap());
    let stranger = &source.members[(0..5).find(|index| !hosts.contains(index)).unwrap()];
    run(&mut conn, &["CONFIG SET change-log yes"]);
    let redis = RedisServer::start(&mut ports, &[]);
    replicate(&redis, stranger.client);
    assert_same(redis.addr, stranger.client);
}
