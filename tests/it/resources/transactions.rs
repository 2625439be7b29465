//! A transaction with large reads returns all of them, or changes nothing.

use quorate_testkit::replies::ok;
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, Conn, Value};

use super::{MB, assert_peak_below_limit, write};
use crate::common::group;

fn start() -> Cluster {
    group(1, "--maxmemory 200mb --memory-limit 400mb --appendfsync no --write-timeout 60s")
}

fn exec(conn: &mut Conn, lines: &[&str]) -> Value {
    ok(conn, "MULTI");
    for line in lines {
        assert_eq!(conn.cmd(line).unwrap(), Value::Simple("QUEUED".into()));
    }
    conn.cmd("EXEC").unwrap()
}

fn is_refusal(reply: &Value) -> bool {
    reply.error().is_some_and(|error| error.starts_with("OOM") && error.contains("nothing was changed"))
}

#[test]
fn a_client_that_takes_a_backlog_gets_the_jobs_or_leaves_them() {
    const JOBS: usize = 25_600;
    let cluster = start();
    let mut conn = cluster.members[0].conn();
    write(&mut conn, "key", 0..112);
    let job = "j".repeat(1024);

    // Whether the reply fits depends on the overhead of the build. With the second limit, it certainly does not.
    for limit in ["400mb", "320mb"] {
        conn.cmd("DEL backlog").unwrap();
        for _ in 0..JOBS / 256 {
            conn.call(&[vec!["RPUSH", "backlog"], vec![&job; 256]].concat()).unwrap();
        }
        ok(&mut conn, &format!("CONFIG SET memory-limit {limit}"));

        let reply = exec(&mut conn, &["LRANGE backlog 0 -1", "DEL backlog"]);

        let taken = if is_refusal(&reply) { 0 } else { reply.items()[0].items().len() };
        assert_eq!(conn.cmd("LLEN backlog").unwrap(), Value::Int((JOBS - taken) as i64), "{limit}");
    }
}

#[test]
fn a_transaction_whose_reads_exceed_the_memory_changes_nothing_in_any_shard() {
    let cluster = start();
    let member = &cluster.members[0];
    create(member, "sharded --shards 2");
    let huge_read = format!("MGET{}", " a".repeat(450));

    // With shards, `a` and `b` are in different ones. Each runs its part of DEL, but one shard runs all of a
    // transaction with RENAME.
    for mut conn in [member.conn(), log_in(member, "sharded")] {
        for last in ["DEL a b", "RENAME b a"] {
            ok(&mut conn, "MSET a small b job");
            let grow = format!("SETRANGE a {MB} x");

            let reply = exec(&mut conn, &[&grow, &huge_read, last]);
            assert!(is_refusal(&reply), "{last}: {reply:?}");
            assert_eq!(conn.cmd("MGET a b").unwrap().items(), [Value::bulk("small"), Value::bulk("job")]);

            let reply = exec(&mut conn, &[&grow, "MGET a a", last]);
            assert_eq!(reply.items()[1].items().len(), 2, "{last}");
            assert_eq!(conn.cmd("EXISTS b").unwrap(), Value::Int(0));
        }
    }
    assert_peak_below_limit(&mut member.conn());
}
