//! WATCH notices a key that ends as it began: through any member, across shards, and through failovers and moves.

use std::process::Command;

use quorate_testkit::cli::said;
use quorate_testkit::replies::{ok, shown};
use quorate_testkit::tenants::reshard;
use quorate_testkit::{Cluster, Conn, Member, Value, wait_until};

use crate::common::{one_member, quorate, three_members};

fn until_level_has_risen(member: &Member) {
    wait_until("the level has risen", || {
        member.conn().cmd("OBJECT REVISION v").ok().filter(|reply| reply.error().is_none())
    });
}

/// Runs commands that semicolons separate.
fn run_all(conn: &mut Conn, lines: &str) {
    for line in lines.split("; ") {
        assert_eq!(conn.cmd(line).unwrap().error(), None, "{line}");
    }
}

/// Whether a transaction with this command runs.
fn runs(conn: &mut Conn, command: &str) -> bool {
    run_all(conn, &format!("MULTI; {command}"));
    let reply = shown(conn, "EXEC");
    assert!(reply.starts_with('*'), "{reply}");
    reply != "*-1\r\n"
}

fn check_changes(watching: &mut Conn, other: &mut Conn) {
    // With four shards, `v`, `a` and `b` are not all in one.
    for (before, meanwhile, is_change) in [
        ("DEL v", "SET v 100; GETDEL v", true),
        ("DEL v", "SET v 100; FLUSHDB", true),
        ("DEL v", "MSET v 1 a 1 b 1; DEL v a b", true),
        ("SET b 1", "MULTI; RENAME b v; RENAME v b; EXEC", true),
        ("SET c 1", "MULTI; RENAME c v; RENAME v c; EXEC", true),
        ("SET v 100", "SWAPDB 0 1; SWAPDB 0 1", true),
        ("SET v 100; MOVE v 1", "SWAPDB 0 1; SWAPDB 0 1", true),
        ("SET {v}x 1", "DEL {v}x v; SET b 1; FLUSHALL; SWAPDB 0 1", false),
        ("SET v 100; SWAPDB 0 1; SWAPDB 0 1", "SET b 1", false),
    ] {
        for command in ["INCRBY a 100", "MSET a 1 b 1", "GET v", "MGET a b"] {
            run_all(other, &format!("FLUSHALL; {before}"));
            ok(watching, "WATCH v");
            run_all(other, meanwhile);
            assert_eq!(runs(watching, command), !is_change, "{before}; WATCH v; {meanwhile}; {command}");
        }
    }
}

#[test]
fn a_key_that_comes_and_goes_or_is_swapped_back_fails_the_transaction() {
    let cluster = three_members();
    cluster.members.iter().for_each(until_level_has_risen);
    let [mut watching, mut other] = [cluster.follower(), cluster.leader()].map(|at| cluster.members[at].conn());

    check_changes(&mut watching, &mut other);
    reshard(&cluster.members[0], "default 4");
    check_changes(&mut watching, &mut other);
}

#[test]
fn a_key_that_expires_or_is_evicted_fails_the_transaction() {
    let cluster = one_member("--maxmemory-policy volatile-random");
    until_level_has_risen(&cluster.members[0]);
    let [mut watching, mut other] = [(); 2].map(|()| cluster.members[0].conn());

    for lines in ["SET v 1 PX 1", "SET v 1 EX 1000; CONFIG SET maxmemory 1"] {
        ok(&mut watching, "WATCH v");
        run_all(&mut other, lines);
        wait_until("the key is gone", || (other.cmd("DBSIZE").unwrap() == Value::Int(0)).then_some(()));
        ok(&mut other, "CONFIG SET maxmemory 0");
        assert!(!runs(&mut watching, "INCR a"), "{lines}");
    }
}

#[test]
fn a_flood_of_other_deletions_does_not_fail_the_transaction() {
    let cluster = one_member("--appendfsync no");
    until_level_has_risen(&cluster.members[0]);
    let [mut watching, mut other] = [(); 2].map(|()| cluster.members[0].conn());
    let churn = "for i = 1, 2000 do local key = '{v}' .. ARGV[1] .. ':' .. i \
                 redis.call('set', key, 1) redis.call('del', key) end";

    ok(&mut watching, "WATCH v");
    for round in 0..50 {
        assert_eq!(other.call(&["EVAL", churn, "0", &round.to_string()]).unwrap().error(), None);
    }
    assert!(runs(&mut watching, "INCR a"));
}

/// Watches two missing keys through one member, and changes only one of them before `disturb` and one after it.
fn check_through(cluster: &mut Cluster, member: usize, disturb: impl FnOnce(&mut Cluster)) {
    let [mut calm, mut early, mut late, mut other] = [(); 4].map(|()| cluster.members[member].conn());
    ok(&mut calm, "WATCH {a}calm {b}calm {c}calm {d}calm");
    ok(&mut early, "WATCH {a}early");
    ok(&mut late, "WATCH {a}late");

    run_all(&mut other, "SET {a}early 1; DEL {a}early");
    disturb(cluster);
    run_all(&mut other, "SET {a}late 1; DEL {a}late");

    assert_eq!([&mut calm, &mut early, &mut late].map(|conn| runs(conn, "INCR a")), [true, false, false]);
}

#[test]
fn the_watch_of_a_missing_key_survives_failovers_restarts_and_moves() {
    let mut cluster = three_members();
    cluster.members.iter().for_each(until_level_has_risen);
    let stays = cluster.follower();

    check_through(&mut cluster, stays, |cluster| {
        for at in (0..3).filter(|at| *at != stays) {
            ok(&mut cluster.members[at].conn(), "SAVE");
            cluster.members[at].kill();
            cluster.members[at].start();
            cluster.members[at].wait_ready();
            cluster.wait_healthy();
        }
        // The next leader has loaded the marks from its checkpoint.
        cluster.transfer_leader(Some((stays + 1) % 3));
    });
    for shards in ["default 4", "default 2"] {
        check_through(&mut cluster, stays, |cluster| reshard(&cluster.members[stays], shards));
    }
}

#[test]
fn a_member_releases_the_marks_that_its_clients_no_longer_need() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    until_level_has_risen(member);
    let mut conn = member.conn();

    run_all(&mut conn, "WATCH a; UNWATCH; WATCH b; MULTI; EXEC; WATCH c; MULTI; DISCARD; WATCH d; RESET; WATCH e");
    drop(conn);

    // The log of a running member cannot be dumped, but a copy can.
    let copy = cluster.root().join("copy");
    wait_until("five marks are released", || {
        Command::new("cp").arg("-rT").args([&member.dir, &copy]).status().ok()?;
        let log = said(&quorate(&["log", "dump", "--dir", copy.to_str()?]));
        let counts = log.split("unwatch ").skip(1).filter_map(|rest| rest.split(' ').next()?.parse::<u32>().ok());
        (counts.sum::<u32>() == 5).then_some(())
    });
}
