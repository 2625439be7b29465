//! Blocking commands whose keys are in several slots and shards. With four shards, `a`, `b`, `c` and `d` are in
//! different ones, and `a` and `e` share one.

use quorate_testkit::replies::{block, fails, ok, shown};
use quorate_testkit::tenants::reshard;
use quorate_testkit::{Conn, Value, wait_until};

use super::helpers::four_shards;
use crate::common::three_members;

/// The strings, numbers and errors of a reply.
fn brief(reply: &[u8]) -> String {
    let text = String::from_utf8_lossy(reply);
    let words = text.lines().filter(|line| !line.starts_with(['$', '*']) || line.ends_with("-1"));
    words.collect::<Vec<_>>().join(" ")
}

/// Runs commands, each with the start of its reply after `=>`.
#[track_caller]
fn script(conn: &mut Conn, lines: &str) {
    for line in lines.lines().map(str::trim) {
        let (command, expected) = line.split_once(" => ").unwrap_or((line, ""));
        let reply = brief(shown(conn, command).as_bytes());
        assert!(reply.starts_with(expected), "{command}: {reply}");
    }
}

#[track_caller]
fn gets(conn: &mut Conn, expected: &str) {
    assert_eq!(brief(&conn.read_raw().unwrap()), expected);
}

fn until_no_call_waits(conn: &mut Conn) {
    wait_until("the calls are cancelled", || (conn.info("clients", "total_blocking_keys") == "0").then_some(()));
}

#[test]
fn commands_that_need_not_wait_reply_as_with_one_shard() {
    let cluster = four_shards();
    script(
        &mut cluster.members[0].conn(),
        "RPUSH b 1 2 3 4 5
         RPUSH c 6
         ZADD d 1 x 2 y
         BRPOP a c b 0 => c 6
         BLMPOP 0 3 a b d LEFT COUNT 2 => b 1 2
         BZPOPMAX a d 0 => d y 2
         BLPOP a d b 0 => -WRONGTYPE
         BLPOP a b -1 => -ERR timeout is negative
         BZMPOP 0 2 a d UP => -ERR syntax error
         BLPOP a e c 0.01 => *-1
         BLMOVE b d LEFT LEFT 0 => -WRONGTYPE
         BRPOPLPUSH b a 0 => 5
         BLMOVE a e LEFT LEFT 0 => 5
         BLMOVE a b LEFT LEFT 0.01 => *-1
         CONFIG SET read-only yes
         BLPOP a c 0.01 => -READONLY
         BLMOVE a b LEFT LEFT 0.01 => -READONLY
         CONFIG SET read-only no
         MULTI
         BLPOP a c 0
         BLPOP a e b 0
         EXEC => *-1 e 5
         FLUSHALL
         XGROUP CREATE a g 0 MKSTREAM
         XADD a 1 f v
         XADD b 2 f w
         XREAD BLOCK 0 STREAMS b c a 0 0 0 => b 2-0 f w a 1-0 f v
         XREAD STREAMS a b $ 0 => b 2-0 f w
         XREADGROUP GROUP g c BLOCK 0 STREAMS a b > > => -NOGROUP No such key 'b'
         XGROUP CREATE b g 0
         XREADGROUP GROUP g c BLOCK 0 STREAMS a b > x => -ERR Invalid stream ID
         XREADGROUP GROUP g c BLOCK 0 STREAMS a b > > => a 1-0 f v b 2-0 f w
         XREADGROUP GROUP g c STREAMS a b > > => *-1
         HELLO 3
         XREAD BLOCK 0 STREAMS a b 0 0 => %2 a 1-0 f v b 2-0 f w
         XREAD BLOCK 10 STREAMS a b $ $ => _",
    );
}

#[test]
fn a_tracking_client_learns_that_a_null_reply_is_out_of_date() {
    let cluster = four_shards();
    let mut conn = cluster.members[0].conn();
    script(&mut conn, "HELLO 3\nCLIENT TRACKING on\nXREAD STREAMS a b 0 0 => _");
    script(&mut cluster.members[0].conn(), "XADD a 1 f v");
    assert!(brief(&conn.read_raw().unwrap()).contains("invalidate"));
}

#[test]
fn blocked_clients_are_served_in_order_and_can_leave() {
    let cluster = four_shards();
    let mut conn = cluster.members[0].conn();
    let [gone, mut first, mut second] = [(); 3].map(|()| block(&cluster, 0, "BLPOP a b 0"));
    drop(gone);
    wait_until("it has gone", || (conn.info("clients", "blocked_clients") == "2").then_some(()));
    script(&mut conn, "SET a other\nRPUSH b 1");
    gets(&mut first, "b 1");
    script(&mut conn, "DEL a\nRPUSH a 2");
    gets(&mut second, "a 2");

    let id = first.cmd("CLIENT ID").unwrap().as_int().unwrap();
    for (mode, reply) in [("TIMEOUT", "*-1"), ("ERROR", "-UNBLOCKED client unblocked via CLIENT UNBLOCK")] {
        first.send(&["BZPOPMIN", "a", "b", "0"]).unwrap();
        wait_until("it is unblocked", || {
            conn.cmd(&format!("CLIENT UNBLOCK {id} {mode}")).unwrap().as_int().filter(|n| *n == 1)
        });
        gets(&mut first, reply);
    }

    let mut consumer = {
        script(&mut conn, "XGROUP CREATE a g 0 MKSTREAM\nXGROUP CREATE b g 0 MKSTREAM");
        block(&cluster, 0, "XREADGROUP GROUP g c BLOCK 0 STREAMS a b > >")
    };
    script(&mut conn, "DEL b");
    assert!(brief(&consumer.read_raw().unwrap()).starts_with("-NOGROUP"));
    until_no_call_waits(&mut conn);
}

#[test]
fn moves_between_shards_copy_only_the_ends_of_lists() {
    let cluster = four_shards();
    let (mut conn, large) = (cluster.members[0].conn(), "x".repeat(17 << 20));
    for key in ["a", "b"] {
        conn.call(&["RPUSH", key, "1", "2", "3", &large, "4", "5", "6"]).unwrap();
    }
    conn.call(&["SET", "c", &large]).unwrap();
    script(
        &mut conn,
        "PEXPIRE a 1000000
         PEXPIRE b 1000000
         LMOVE a b LEFT RIGHT => 1
         BRPOPLPUSH b a 0 => 1
         MULTI
         LMOVE b a LEFT LEFT
         LMOVE b a LEFT RIGHT
         RPOPLPUSH a d
         EXEC => 1 2 2
         LMOVE a c LEFT LEFT => -WRONGTYPE
         LMOVE c b LEFT LEFT => -WRONGTYPE
         LRANGE a 0 3 => 1 1 2 3
         LRANGE a 5 -1 => 4 5 6
         LPOP b => 3
         LRANGE b 1 -1 => 4 5 6
         LRANGE d 0 -1 => 2
         PERSIST a => :1
         PERSIST b => :1
         DBSIZE => :4",
    );
}

#[test]
fn a_transaction_leaves_no_copy_of_a_watched_key_in_another_shard() {
    script(
        &mut four_shards().members[0].conn(),
        "MSET a 1 b 1 c 1 d 1
         WATCH a b c d
         MULTI
         RENAME b e
         EXEC => +OK
         DBSIZE => :4",
    );
}

#[test]
fn workers_that_move_jobs_across_shards_get_each_once_and_in_order() {
    let cluster = four_shards();
    let jobs: Vec<String> = (0..200).map(|n| n.to_string()).collect();
    let mut conn = cluster.members[0].conn();
    for [from, to] in [["a", "b"], ["b", "a"]] {
        let mut workers = [(); 20].map(|()| block(&cluster, 0, &format!("BLMOVE {from} {to} LEFT RIGHT 0")));
        workers
            .iter_mut()
            .for_each(|worker| (1..10).for_each(|_| worker.send(&["LMOVE", from, to, "LEFT", "RIGHT"]).unwrap()));
        conn.cmd(&format!("RPUSH {from} {}", jobs.join(" "))).unwrap();
        let ten =
            |worker: &mut Conn| [(); 10].map(|()| worker.read().unwrap().as_text().unwrap().parse::<u32>().unwrap());
        let mut got: Vec<u32> = workers.iter_mut().flat_map(ten).collect();
        got.sort_unstable();
        assert!(got.into_iter().eq(0..200));
        assert_eq!(brief(shown(&mut conn, &format!("LPOP {to} 1000")).as_bytes()), jobs.join(" "));
    }
}

#[test]
fn a_blocked_client_is_checked_again_after_its_user_has_changed() {
    let cluster = four_shards();
    let (mut conn, mut reader) = (cluster.members[0].conn(), cluster.members[0].conn());
    ok(&mut conn, "ACL SETUSER reader on >pw +@all ~*");
    ok(&mut reader, "AUTH reader pw");
    for (rule, id, reply) in [("-get", 1, "b 1-0 f v"), ("-xread", 2, "-NOPERM")] {
        reader.send(&["XREAD", "BLOCK", "0", "STREAMS", "a", "b", "$", "$"]).unwrap();
        wait_until("it is blocked", || (conn.info("clients", "blocked_clients") == "1").then_some(()));
        script(&mut conn, &format!("ACL SETUSER reader {rule} => +OK\nXADD b {id} f v"));
        assert!(brief(&reader.read_raw().unwrap()).starts_with(reply), "{rule}");
    }
    fails(&mut reader, "XREAD STREAMS a b 0 0", "NOPERM");
}

#[test]
fn blocked_clients_outlast_the_first_split_a_kill_and_a_merge() {
    let mut cluster = three_members();
    let lines = ["BRPOP a b 0", "BLMOVE c d LEFT LEFT 0", "XREAD BLOCK 0 STREAMS f g $ $"];
    for (round, shards) in [(1, 4), (2, 1)] {
        let mut clients = lines.map(|line| block(&cluster, 0, line));
        reshard(&cluster.members[0], &format!("default {shards}"));
        cluster.members[round].kill();
        let mut conn = cluster.members[0].conn();
        for line in [format!("RPUSH b {round}"), format!("RPUSH c {round}"), format!("XADD g {round} f v")] {
            wait_until("the write succeeds", || conn.cmd(&line).unwrap().error().is_none().then_some(()));
        }
        gets(&mut clients[0], &format!("b {round}"));
        gets(&mut clients[1], &round.to_string());
        gets(&mut clients[2], &format!("g {round}-0 f v"));
        assert_eq!(conn.cmd("LLEN d").unwrap(), Value::Int(round as i64));
        cluster.members[round].start();
        cluster.members[round].wait_ready();
    }
}
