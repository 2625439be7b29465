//! Values that share memory count as what a restart needs.

use quorate_testkit::replies::ok;
use quorate_testkit::resp::{encode, split_line};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, Conn, Value, wait_until};

use super::{MB, assert_peak_below_limit, figure, keys};
use crate::common::{group, one_member};

const LIMITS: &str = "--maxmemory 64mb --memory-limit 230mb";
/// More copies of a megabyte than any of these limits allows.
const TOO_MANY: u64 = 250;

fn set_megabyte(conn: &mut Conn) {
    assert_eq!(conn.call(&["SET", "k", &"v".repeat(MB as usize)]).unwrap(), Value::ok());
}

fn is_oom(reply: &Value) -> bool {
    reply.error().is_some_and(|error| error.contains("OOM"))
}

/// Repeats a command, with a number for `#`, until it gets `-OOM`. Returns how often it has succeeded.
#[track_caller]
fn repeat_until_oom(conn: &mut Conn, line: &str) -> u64 {
    let is_refused = |number: &u64| {
        let reply = conn.cmd(&line.replace('#', &number.to_string())).unwrap();
        assert!(reply.error().is_none() || is_oom(&reply), "{line}: {reply:?}");
        is_oom(&reply)
    };
    (0..TOO_MANY).find(is_refused).unwrap_or_else(|| panic!("{line} never gets -OOM"))
}

/// Deletes the copies, after which writes must work again.
fn delete_copies(conn: &mut Conn) {
    let names = String::from_iter((0..TOO_MANY).map(|number| format!(" k:{number}")));
    assert!(conn.cmd(&format!("DEL{names}")).unwrap().as_int() > Some(0));
    wait_until("writes work again", || (conn.cmd("SET other value").unwrap() == Value::ok()).then_some(()));
}

/// Restarts all members from their checkpoints, and checks that each has loaded all keys within its limit.
fn restart(cluster: &mut Cluster) {
    cluster.wait_caught_up();
    let before = keys(&mut cluster.members[0].conn());
    for member in &cluster.members {
        wait_until("a checkpoint", || (member.conn().cmd("SAVE").ok()? == Value::ok()).then_some(()));
    }

    cluster.members.iter_mut().for_each(|member| member.kill());
    cluster.members.iter_mut().for_each(|member| member.start());
    cluster.wait_healthy();
    for member in &cluster.members {
        member.wait_settled();
        assert_eq!(member.status().unwrap()["keys"], before);
        assert_peak_below_limit(&mut member.conn());
    }
}

#[test]
fn copies_get_oom_at_maxmemory_and_all_members_start_again() {
    let mut cluster = group(3, LIMITS);
    let mut conn = cluster.members[0].conn();
    set_megabyte(&mut conn);

    let copies = repeat_until_oom(&mut conn, "COPY k k:#");
    assert!((50..=64).contains(&copies), "{copies}");
    assert!(figure(&mut conn, "used_memory") >= 63 * MB);

    restart(&mut cluster);
    delete_copies(&mut cluster.members[0].conn());
}

#[test]
fn the_copies_of_every_type_count() {
    let cluster = one_member("--maxmemory 32mb");
    let mut conn = cluster.members[0].conn();

    // Each value takes about a megabyte.
    for (call, copy) in [
        ("'setrange', 'k', i * 100000, element", "COPY k k:#"),
        ("'hset', 'k', i, element", "COPY k k:#"),
        ("'rpush', 'k', element", "COPY k k:#"),
        ("'sadd', 'k', element", "COPY k k:#"),
        ("'sadd', 'k', element", "SUNIONSTORE k:# k"),
        ("'zadd', 'k', i, element", "COPY k k:#"),
        ("'xadd', 'k', '*', 'field', element", "COPY k k:#"),
        ("'json.set', 'k', i == 1 and '$' or '$.f' .. i, cjson.encode({a = element})", "COPY k k:#"),
        ("'bf.insert', 'k', 'capacity', 700000, 'items', i", "COPY k k:#"),
    ] {
        let script = format!("for i = 1, 600 do local element = i .. string.rep('x', 1700) redis.call({call}) end");
        assert_eq!(conn.call(&["EVAL", &script, "1", "k"]).unwrap(), Value::Null, "{call}");

        let copies = repeat_until_oom(&mut conn, copy);
        assert!((8..50).contains(&copies), "{call}: {copies}");
        delete_copies(&mut conn);
        conn.cmd("DEL k").unwrap();
    }
}

#[test]
fn no_script_transaction_or_pipeline_copies_more_than_a_restart_can_load() {
    let mut cluster = one_member(LIMITS);
    let mut conn = cluster.members[0].conn();
    set_megabyte(&mut conn);
    let send_copies = |conn: &mut Conn| {
        let requests = (0..TOO_MANY).flat_map(|number| encode(&split_line(&format!("COPY k k:{number}"))));
        conn.send_bytes(&Vec::from_iter(requests)).unwrap();
        Vec::from_iter((0..TOO_MANY).map(|_| conn.read().unwrap()))
    };

    let script = format!("for n = 1, {TOO_MANY} do redis.call('copy', 'k', 'k:' .. n) end");
    assert!(is_oom(&conn.call(&["EVAL", &script, "0"]).unwrap()));
    ok(&mut conn, "MULTI");
    send_copies(&mut conn);
    assert!(conn.cmd("EXEC").unwrap().error().is_some());
    assert_eq!(keys(&mut conn), 1);

    assert!(send_copies(&mut conn).iter().any(is_oom));
    restart(&mut cluster);
    delete_copies(&mut cluster.members[0].conn());
}

#[test]
fn a_cache_evicts_for_copies() {
    let cluster = one_member(&format!("{LIMITS} --maxmemory-policy allkeys-lru"));
    let mut conn = cluster.members[0].conn();
    set_megabyte(&mut conn);

    // Eviction may take the source, which is then set again.
    for number in 0..TOO_MANY {
        if conn.cmd(&format!("COPY k k:{number}")).unwrap().as_int().expect("no error") == 0 {
            set_megabyte(&mut conn);
        }
    }
    cluster.members[0].wait_settled();
    let kept = keys(&mut conn);
    assert!((45..=64).contains(&kept), "{kept}");
}

#[test]
fn copies_count_towards_a_quota_and_towards_memory_limit_without_maxmemory() {
    // That allows 115 MB of data.
    let mut cluster = one_member("--memory-limit 230mb");
    create(&cluster.members[0], "shop --maxmemory 20mb --shards 2");
    create(&cluster.members[0], "unlimited");

    for (tenant, expected) in [("shop", 15..25), ("unlimited", 95..116)] {
        let mut conn = log_in(&cluster.members[0], tenant);
        set_megabyte(&mut conn);
        let copies = repeat_until_oom(&mut conn, "COPY k k:#");
        assert!(expected.contains(&copies), "{tenant}: {copies}");
        delete_copies(&mut conn);
    }

    let mut conn = cluster.members[0].conn();
    set_megabyte(&mut conn);
    assert!((95..116).contains(&repeat_until_oom(&mut conn, "COPY k k:#")));
    restart(&mut cluster);
}

#[test]
fn copies_stop_at_the_capacity_of_a_smaller_follower() {
    let mut cluster = one_member("");
    cluster.grow("--memory-limit 230mb");
    let mut conn = cluster.members[0].conn();
    set_megabyte(&mut conn);

    // The leader learns of the follower's limit in the background. The follower can hold about 120 copies.
    (0..130).for_each(|number| drop(conn.cmd(&format!("COPY k k:{number}")).unwrap()));
    wait_until("the leader applies the follower's limit", || {
        is_oom(&conn.cmd("SET other value").unwrap()).then_some(())
    });
    delete_copies(&mut conn);

    let copies = repeat_until_oom(&mut conn, "COPY k more:#");
    assert!((100..123).contains(&copies), "{copies}");
}
