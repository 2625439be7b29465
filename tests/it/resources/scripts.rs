//! No script takes a member beyond its `memory-limit`: it runs, or gets `-OOM` and changes nothing.

use quorate_testkit::replies::ok;
use quorate_testkit::resp::encode_into;
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, Conn, Value};

use super::{CACHE, assert_peak_below_limit, fill_cache, keys};
use crate::common::group;

/// Failed attempts of a script take seconds on a busy machine.
const CONTAINER: &str = "--maxmemory 200mb --memory-limit 400mb --appendfsync no --write-timeout 60s \
                         --election-timeout-ms 10000";
const SESSIONS: u64 = 1_200_000;
const DELETE_ALL: &str = "local keys = redis.call('KEYS', ARGV[1]) \
                          for _, key in ipairs(keys) do redis.call('DEL', key) end return #keys";

fn write_sessions(conn: &mut Conn) {
    const BATCH: u64 = 2000;
    let value = "v".repeat(80);

    for first in (0..SESSIONS).step_by(BATCH as usize) {
        let mut bytes = Vec::new();
        (first..first + BATCH).for_each(|n| encode_into(&["SET", &format!("session:{n}"), &value], &mut bytes));
        conn.send_bytes(&bytes).unwrap();
        (0..BATCH).for_each(|_| assert_eq!(conn.read().unwrap(), Value::ok()));
    }
}

#[track_caller]
fn assert_refused(reply: &Value) {
    let names_limit = |error: &str| error.starts_with("OOM") && error.contains("(memory-limit)");
    assert!(reply.error().is_some_and(names_limit), "{reply:?}");
}

/// Checks the peak of each member, and that its own replica has this many keys.
#[track_caller]
fn assert_all_members(cluster: &Cluster, expected_keys: u64) {
    for member in &cluster.members {
        let mut conn = member.conn();
        // A local read waits for the client's own writes, and so for all earlier entries.
        ok(&mut conn, "READONLY");
        conn.cmd("DEL nothing").unwrap();

        assert_eq!(keys(&mut conn), expected_keys);
        assert_peak_below_limit(&mut conn);
    }
}

#[test]
fn a_script_that_deletes_a_million_keys_changes_nothing_and_smaller_ones_work() {
    let cluster = group(3, CONTAINER);
    let leader = cluster.leader();
    let mut conn = cluster.members[leader].conn();
    write_sessions(&mut conn);

    // The first call runs as a read. After the smaller script, the member knows that this one writes.
    assert_refused(&conn.call(&["EVAL", DELETE_ALL, "0", "session:*"]).unwrap());
    assert_eq!(conn.call(&["EVAL", DELETE_ALL, "0", "session:99*"]).unwrap(), Value::Int(11_111));
    assert_refused(&conn.call(&["EVAL", DELETE_ALL, "0", "session:*"]).unwrap());

    // These keys fit into the interpreter, so the script is undone halfway.
    assert_refused(&conn.call(&["EVAL", DELETE_ALL, "0", "session:[23]*"]).unwrap());

    ok(&mut conn, "MULTI");
    conn.cmd("DEL session:0").unwrap();
    conn.call(&["EVAL", DELETE_ALL, "0", "session:*"]).unwrap();
    assert_refused(&conn.cmd("EXEC").unwrap());

    assert_all_members(&cluster, SESSIONS - 11_111);
}

#[test]
fn scripts_that_only_read_stay_below_the_limit_together() {
    let scripts = [
        "local all = {} for i = 1, 2000 do all[i] = string.rep('x', 1e5) .. i end return #all",
        "return #string.rep('x', 2e8)",
        "local s, all = string.rep('x', 1e6), {} for i = 1, 200 do all[i] = s end return all",
    ];
    let long_reply = "local all = {} for i = 1, 7000 do all[i] = 'key71:0' end return #redis.call('MGET', unpack(all))";
    let cluster = group(1, &format!("{CACHE} --memory-limit 230mb"));
    let member = &cluster.members[0];
    fill_cache(member, "key");

    // Each tenant has its own threads for long reads.
    let tenants = ["a", "b", "c"];
    tenants.iter().for_each(|name| create(member, name));
    std::thread::scope(|scope| {
        for script in scripts {
            for mut conn in tenants.map(|name| log_in(member, name)) {
                scope.spawn(move || assert_refused(&conn.call(&["EVAL_RO", script, "0"]).unwrap()));
            }
        }
        assert_refused(&member.conn().call(&["EVAL_RO", long_reply, "0"]).unwrap());
    });

    assert_peak_below_limit(&mut member.conn());
}

#[test]
fn small_scripts_work_in_a_full_cache_beside_one_that_does_not_fit() {
    let large =
        "redis.call('SET', 'large', 1) local all = {} for i = 1, 2000 do all[i] = string.rep('x', 1e5) .. i end";
    let small = "redis.call('SET', KEYS[1], string.rep('v', 1e4)) return redis.call('EXPIRE', KEYS[1], 1000)";
    let cluster = group(1, &format!("{CACHE} --memory-limit 230mb"));
    let member = &cluster.members[0];
    fill_cache(member, "key");

    std::thread::scope(|scope| {
        let refused = scope.spawn(|| assert_refused(&member.conn().call(&["EVAL", large, "0"]).unwrap()));

        let mut conn = member.conn();
        for n in (0..).take_while(|n| *n < 1000 || !refused.is_finished()) {
            assert_eq!(conn.call(&["EVAL", small, "1", &format!("small{n}")]).unwrap(), Value::Int(1));
        }
    });

    let mut conn = member.conn();
    assert_eq!(conn.cmd("EXISTS large").unwrap(), Value::Int(0));
    assert_peak_below_limit(&mut conn);
}
