//! A transaction on several shards that reaches a limit changes nothing, as on one shard.

use std::thread;

use quorate_testkit::replies::{has, ok};
use quorate_testkit::{Conn, Value};

use super::helpers::four_shards;

/// With four shards, `a` to `d` are in different ones.
const ENDLESS: &str = "EVAL \"redis.call('incr', KEYS[1]) while true do end\" 1 b";

fn exec(conn: &mut Conn, lines: &[&str]) -> Value {
    ok(conn, "MULTI");
    for line in lines {
        assert_eq!(conn.cmd(line).unwrap().error(), None, "{line}");
    }
    conn.cmd("EXEC").unwrap()
}

fn is_discarded(reply: &Value, limit: &str) -> bool {
    reply.error().is_some_and(|error| error.starts_with("EXECABORT") && error.contains(limit))
}

#[test]
fn a_transaction_that_reaches_a_limit_in_one_shard_changes_none() {
    let cluster = four_shards();
    let mut conn = cluster.members[0].conn();
    ok(&mut conn, "CONFIG SET script-work-limit 20 write-memory-limit 1mb");
    ok(&mut conn, "MSET a 0 b 0 c 0 d 0");
    for key in ["{b}large", "{d}large"] {
        ok(&mut conn, &format!("SET {key} {}", "x".repeat(400_000)));
    }

    let endless_script = "EVAL \"while true do end\" 1 d";
    for (excess, limit) in [
        (&[ENDLESS][..], "script-work-limit"),
        (&[endless_script], "script-work-limit"),
        (&["BITOP NOT {b}result {b}large"; 3], "write-memory-limit"),
        (&["BITOP NOT {d}result {d}large"; 3], "write-memory-limit"),
        (&["GET {d}large"; 3], "write-memory-limit"),
        (&["FLUSHDB", ENDLESS], "script-work-limit"),
    ] {
        let reply = exec(&mut conn, &[&["INCR a", "MSET b 1 c 1"], excess, &["INCR d"]].concat());

        assert!(is_discarded(&reply, limit), "{excess:?}: {:.200}", format!("{reply:?}"));
        ["a", "b", "c", "d"].iter().for_each(|key| has(&mut conn, key, "0"));
        assert_eq!(conn.cmd("DBSIZE").unwrap(), Value::Int(6));
    }
}

#[test]
fn a_transaction_that_reaches_a_limit_does_not_harm_those_that_share_its_locks() {
    const ROUNDS: usize = 20;
    let cluster = four_shards();
    let member = &cluster.members[0];
    ok(&mut member.conn(), "CONFIG SET script-work-limit 5");

    thread::scope(|scope| {
        for client in 0..6 {
            let mut conn = member.conn();
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    if client < 2 {
                        let reply = exec(&mut conn, &["INCR a", ENDLESS]);
                        assert!(is_discarded(&reply, "script-work-limit"), "{reply:?}");
                    } else {
                        let counts = exec(&mut conn, &["INCR a", "INCR b"]);
                        assert_eq!(counts.items()[0], counts.items()[1]);
                    }
                }
            });
        }
    });

    ["a", "b"].iter().for_each(|key| has(&mut member.conn(), key, &(4 * ROUNDS).to_string()));
}
