//! CLIENT PAUSE holds for a tenant on all members, whichever member has received it.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use quorate_testkit::replies::{blocked, eventually, has, ok, text};
use quorate_testkit::resp::{encode, split_line};
use quorate_testkit::tenants::log_in;
use quorate_testkit::{Conn, Value, wait_until};

use crate::common::{one_member, three_members, with_proxy};

/// Sends a command, and returns once its member counts one more waiting client. `observer` uses the same member.
#[track_caller]
fn send_and_see_wait(conn: &mut Conn, observer: &mut Conn, line: &str) {
    let before = blocked(observer);
    conn.send(&split_line(line)).unwrap();
    wait_until(&format!("{line} waits"), || (blocked(observer) > before).then_some(()));
}

#[test]
fn a_pause_through_any_member_delays_the_writes_of_all() {
    let cluster = three_members();
    for (round, pausing) in cluster.members.iter().enumerate() {
        ok(&mut pausing.conn(), "CLIENT PAUSE 600000 WRITE");

        let mut waiting = Vec::new();
        for member in &cluster.members {
            let mut observer = member.conn();
            for line in ["INCR n", "PUBLISH news v", "EVAL return(1) 0"] {
                let mut conn = member.conn();
                send_and_see_wait(&mut conn, &mut observer, line);
                waiting.push(conn);
            }
            assert_eq!(text(&observer.cmd("GET n").unwrap()).parse().unwrap_or(0), 3 * round);
        }

        ok(&mut cluster.members[(round + 1) % 3].conn(), "CLIENT UNPAUSE");
        waiting.iter_mut().for_each(|conn| assert!(conn.read().unwrap().as_int().is_some()));
    }
}

#[test]
fn a_pause_of_all_commands_delays_reads_on_other_members_until_it_ends_by_itself() {
    let cluster = three_members();
    let mut conn = cluster.members[cluster.follower()].conn();
    let mut pausing = cluster.members[cluster.leader()].conn();
    for (line, reply) in [("GET k", "nil"), ("PING", "PONG"), ("SET k v", "OK")] {
        // A key expires in the same time as the pause. It is gone only if the command has waited.
        ok(&mut pausing, "SET timer v PX 1000");
        ok(&mut pausing, "CLIENT PAUSE 1000 ALL");
        assert_eq!(text(&conn.cmd(line).unwrap()), reply);
        assert_eq!(conn.cmd("GET timer").unwrap(), Value::Null, "{line}");
    }
}

/// The writers have passed their members' gates when the pause begins, so the shards must stop them.
#[test]
fn no_write_takes_effect_after_a_pause_is_acknowledged_and_none_is_lost() {
    let (cluster, proxy, host) = with_proxy("--shards 4");
    let has_shards =
        |_: &[_], shards: &[serde_json::Value]| shards.iter().filter(|one| one["buckets"] == 32).count() == 4;
    cluster.wait_placed(0, has_shards);

    // Each request adds 1 to the sum of the keys for each of its INCR.
    let requests: [&[&str]; 4] = [
        &["INCR a"],
        &["INCR a", "INCR b", "INCR c", "INCR d"],
        &["MULTI", "INCR a", "INCR b", "INCR c", "EXEC"],
        &["EVAL \"redis.call('INCR', KEYS[1]) return 1\" 2 d b"],
    ];
    let sum = |conn: &mut Conn| -> usize {
        conn.cmd("MGET a b c d").unwrap().items().iter().map(|value| text(value).parse().unwrap_or(0)).sum()
    };

    let is_over = AtomicBool::new(false);
    let write = |at: usize, lines: &[&str]| {
        let mut conn = log_in(&cluster.members[at], "shop");
        let request = lines.iter().flat_map(|line| encode(&split_line(line))).collect::<Vec<u8>>();
        let mut increments = 0;
        while !is_over.load(Relaxed) {
            conn.send_bytes(&request).unwrap();
            lines.iter().for_each(|line| assert_eq!(conn.read().unwrap().error(), None, "{line}"));
            increments += lines.iter().filter(|line| line.contains("INCR")).count();
        }
        increments
    };

    let mut control = log_in(&cluster.members[host], "shop");
    let (changes, increments) = std::thread::scope(|scope| {
        let writers = [proxy, host].into_iter().flat_map(|at| requests.map(|lines| (at, lines)));
        let writers = Vec::from_iter(writers.map(|(at, lines)| scope.spawn(move || write(at, lines))));

        let mut observers = [proxy, host].map(|at| log_in(&cluster.members[at], "shop"));
        let mut changes = Vec::new();
        for round in 0..4 {
            let before = sum(&mut control);
            wait_until("the writers make progress", || (sum(&mut control) > before + 20).then_some(()));

            ok(&mut observers[round % 2], "CLIENT PAUSE 600000 WRITE");
            let at_pause = sum(&mut control);
            let all_wait = || observers.iter_mut().all(|observer| blocked(observer) == requests.len()).then_some(());
            let have_waited = quorate_testkit::wait_for(quorate_testkit::TIMEOUT, all_wait).is_some();
            changes.push((sum(&mut control) - at_pause, have_waited));

            ok(&mut observers[round / 2 % 2], "CLIENT UNPAUSE");
            if !have_waited {
                break;
            }
        }

        is_over.store(true, Relaxed);
        (changes, writers.into_iter().map(|writer| writer.join().unwrap()).sum::<usize>())
    });
    assert_eq!(changes, [(0, true); 4]);
    assert_eq!(sum(&mut control), increments);

    // Other tenants are not concerned.
    ok(&mut control, "CLIENT PAUSE 600000 ALL");
    ok(&mut cluster.members[proxy].conn(), "SET k v");
}

#[test]
fn a_pause_outlasts_a_failover_and_reaches_members_that_have_missed_it() {
    let mut cluster = three_members();
    let (leader, frozen) = (cluster.leader(), cluster.follower());
    let mut early = cluster.members[frozen].conn();
    ok(&mut early, "SET k old");

    cluster.members[frozen].pause();
    ok(&mut cluster.members[leader].conn(), "CLIENT PAUSE 600000 WRITE");
    early.send(&["SET", "k", "new"]).unwrap();
    cluster.members[frozen].resume();
    let mut observer = cluster.members[frozen].conn();
    wait_until("the write waits", || (blocked(&mut observer) == 1).then_some(()));

    cluster.members[leader].kill();
    eventually(&mut observer, "GET k", "old");
    cluster.members[leader].start();
    cluster.wait_healthy();
    let mut late = cluster.members[leader].conn();
    send_and_see_wait(&mut late, &mut cluster.members[leader].conn(), "SET other v");
    has(&mut observer, "k", "old");

    ok(&mut observer, "CLIENT UNPAUSE");
    assert_eq!([early.read().unwrap(), late.read().unwrap()], [Value::ok(), Value::ok()]);
}

#[test]
fn keys_are_neither_expired_nor_evicted_during_a_pause() {
    let cluster = one_member("--maxmemory-policy allkeys-lru");
    let mut conn = cluster.members[0].conn();
    ok(&mut conn, "FT.CREATE index SCHEMA field TAG");
    for line in
        ["MULTI", "SET lasting v", "HSET brief field v", "PEXPIRE brief 3000", "CLIENT PAUSE 600000 WRITE", "EXEC"]
    {
        assert_eq!(conn.cmd(line).unwrap().error(), None);
    }

    // As in Redis, reads hide the key.
    eventually(&mut conn, "EXISTS brief", "0");
    assert_eq!(text(&conn.cmd("FT.SEARCH index *").unwrap()), "0");
    ok(&mut conn, "CONFIG SET maxmemory 1");
    has(&mut conn, "lasting", "v");
    assert_eq!(conn.cmd("DBSIZE").unwrap(), Value::Int(2));
    assert_eq!([conn.info("stats", "expired_keys"), conn.info("stats", "evicted_keys")], ["0", "0"]);

    ok(&mut conn, "CLIENT UNPAUSE");
    eventually(&mut conn, "DBSIZE", "0");
}
