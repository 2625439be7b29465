//! Links follow a Redis that runs random commands.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use quorate_testkit::ports::PortBlock;
use quorate_testkit::{Cluster, Conn, RedisServer};

use super::calls::{Call, Generator, version};
use super::copies::{exchange, may_not_replicate, run_without};
use super::rules::KEYS;
use super::{extent, report};
use crate::hosted::hosted;
use crate::links::{
    SOURCE, StopOnDrop, contents, fill, follow, group, quorate, reshard, run, sharded, wait_for_status,
};

/// Shards cannot run a SORT whose patterns name any key.
fn sorts_by_pattern(call: &Call) -> bool {
    call.mentions(&["sort"]) && call.mentions(&["*"])
}

/// Sends random sequences during `faults`. Each has its own keys, so that a difference stays.
fn with_writer(source: SocketAddr, omitted: fn(&Call) -> bool, faults: impl FnOnce()) {
    let version = version(&Conn::open(source).unwrap().info("server", "redis_version"));
    let stop = AtomicBool::new(false);
    let write = || {
        let (mut generator, (first, _)) = (Generator::new(version), extent());
        for seed in (first..first + 300).take_while(|seed| *seed < first + 30 || !stop.load(SeqCst)) {
            let mut steps = generator.sequence(seed);
            steps.retain(|step| !step.iter().any(|call| may_not_replicate(call) || omitted(call)));
            let mut calls = steps.concat();
            for word in calls.iter_mut().flat_map(|call| &mut call.words[1..]) {
                if KEYS.iter().any(|key| key.as_bytes() == *word) {
                    word.extend(format!(":{seed}").bytes());
                }
            }
            // The source may be down.
            _ = Conn::open(source).and_then(|mut conn| exchange(&mut conn, &calls));
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    std::thread::scope(|scope| {
        let (_writer, _stopping) = (scope.spawn(write), StopOnDrop(&stop));
        faults();
    });
}

fn restart_leader(group: &mut Cluster) {
    let leader = group.leader();
    group.members[leader].kill();
    wait_for_status(group, "following");
    group.members[leader].start();
    group.wait_healthy();
}

#[test]
fn shards_stay_equal_to_their_source_under_random_commands() {
    let (redis, group) =
        (RedisServer::start(&mut PortBlock::take(), &[SOURCE[0], ("hz", "500")]), sharded(1, 4, "--change-log yes"));
    let ((seed, commands), version) = (extent(), version(&redis.conn().info("server", "redis_version")));
    follow(&group, &format!("redis://{}", redis.addr));
    // A replica of the shards shows that their change log is right, too.
    let replica = RedisServer::start(&mut PortBlock::take(), &[]);
    crate::links::replicate(&replica, group.members[0].client);
    for copy in [group.members[0].client, replica.addr] {
        report(&run_without([redis.addr, copy], version, seed, commands / 4, sorts_by_pattern));
    }
}

#[test]
fn shards_follow_random_commands_through_kills_and_moves() {
    let redis = RedisServer::start(&mut PortBlock::take(), &[SOURCE[0], SOURCE[1], ("hz", "500")]);
    let mut group = sharded(3, 4, "");
    fill(&mut redis.conn());
    follow(&group, &format!("redis://{}", redis.addr));
    let omitted = |call: &Call| sorts_by_pattern(call) || call.mentions(&["flushall", "flushdb"]);
    with_writer(redis.addr, omitted, || {
        for shards in [1, 4] {
            restart_leader(&mut group);
            reshard(&group, shards);
        }
    });
    let said = quorate(&group, "follow verify").unwrap();
    assert!(said.contains(": 0 differ, 0 kept changing"), "{said}");
    assert_eq!(redis.conn().info("stats", "sync_full"), "1");
    quorate(&group, "check").unwrap();
}

#[test]
fn a_scan_needs_all_notifications_and_leaves_nothing_to_repair() {
    let (mut ports, group) = (PortBlock::take(), group(1, ""));
    for redis in [RedisServer::start(&mut ports, &[]), hosted(&mut ports, ""), hosted(&mut ports, "Kg$lshzxe")] {
        let said = quorate(&group, &format!("follow start --scan {}", redis.addr)).unwrap_err();
        assert!(said.contains("does not send all keyspace notifications") && contents(redis.addr).is_empty(), "{said}");
    }
    let redis = hosted(&mut ports, "EAm");
    assert!(quorate(&group, &format!("follow start {}", redis.addr)).unwrap_err().contains("--scan"));
    assert!(redis.conn().cmd("CONFIG GET port").unwrap().error().is_some());
    with_writer(redis.addr, |_| false, || follow(&group, &format!("--scan {}", redis.addr)));
    assert!(quorate(&group, "follow status").unwrap().contains("no consistent view"));
    run(&mut redis.conn(), &["SWAPDB 0 1", "FLUSHDB"]);
    assert!(quorate(&group, "follow verify").unwrap().contains(": 0 differ"));
    fill(&mut redis.conn());
    with_writer(redis.addr, |call| call.mentions(&["flush", "swapdb"]), || ());
    assert!(quorate(&group, "follow verify").unwrap().contains(": 0 differ"));
    run(&mut redis.conn(), &["XACK X g 2-1"]);
    let said = quorate(&group, "follow promote --writers-stopped").unwrap();
    assert!(said.contains("repaired 0."), "{said}");
    assert_eq!(group.members[0].conn().cmd("FCALL one 0").unwrap().as_int(), Some(1));
}

#[test]
fn a_scan_converges_after_kills_on_both_sides() {
    let (mut ports, mut group) = (PortBlock::take(), sharded(3, 4, ""));
    let mut redis = hosted(&mut ports, "KA");
    fill(&mut redis.conn());
    with_writer(
        redis.addr,
        |call| call.mentions(&["flush", "swapdb"]),
        || {
            follow(&group, &format!("--scan {}", redis.addr));
            redis.restart(&[]);
            restart_leader(&mut group);
        },
    );
    // No link hears of these changes.
    group.members.iter_mut().for_each(|member| member.kill());
    run(&mut redis.conn(), &["DEL 1", "INCR 2", "PERSIST ttl"]);
    group.members.iter_mut().for_each(|member| member.start());
    wait_for_status(&group, "following");
    let said = quorate(&group, "follow verify").unwrap();
    assert!(said.contains(": 0 differ, 0 kept changing"), "{said}");
}
