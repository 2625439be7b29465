//! Settings whose effect shows in a reply of a single member.

use quorate_testkit::flash::wait_for_level;
use quorate_testkit::replies::{ok, shown, text};
use quorate_testkit::{Conn, wait_until};

use super::helpers::{CASES, Case, USE_50_TIMES};
use crate::common::one_member;

impl Case {
    /// Runs the commands on an empty database, and returns the last reply. `@` in them stands for `unique`.
    fn reply(&self, conn: &mut Conn, unique: &str) -> String {
        let commands = self.commands.replace("%%", &"x".repeat(2 << 20)).replace('%', &"x".repeat(1000));
        let replies = Vec::from_iter(commands.replace('@', unique).split("; ").map(|line| shown(conn, line)));
        replies.last().unwrap().clone()
    }
}

fn reset(conn: &mut Conn) {
    for line in ["FLUSHALL", "COMMANDLOG RESET LARGE-REQUEST", "COMMANDLOG RESET LARGE-REPLY"] {
        ok(conn, line);
    }
}

/// Whether a reply has one part, and lacks another. An empty part says nothing.
fn has_only(reply: &str, part: &str, other: &str) -> bool {
    reply.contains(part) && (other.is_empty() || !reply.contains(other))
}

#[test]
fn settings_change_replies() {
    let cluster = one_member("--appendfsync no --write-timeout 60s");
    wait_for_level(&cluster.members[0]);
    let mut conn = cluster.members[0].conn();

    let mut failures = Vec::new();
    for case @ Case { setting, value, before, after, .. } in CASES {
        assert!(before != after, "{setting} must make a difference");
        let default = text(&conn.cmd(&format!("CONFIG GET {setting}")).unwrap().items()[1]);
        reset(&mut conn);
        let with_default = case.reply(&mut conn, &format!("{setting}-before"));

        reset(&mut conn);
        ok(&mut conn, &format!("CONFIG SET {setting} {value}"));
        let with_value = case.reply(&mut conn, &format!("{setting}-after"));
        ok(&mut conn, &format!("CONFIG SET {setting} \"{default}\""));

        if !has_only(&with_default, before, after) || !has_only(&with_value, after, before) {
            failures.push(format!("{setting}: {with_default:.300}, and then {with_value:.300}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn the_slow_log_keeps_that_many_entries() {
    let cluster = one_member("--slowlog-log-slower-than 0 --slowlog-max-len 2");
    let mut conn = cluster.members[0].conn();
    (0..5).for_each(|_| ok(&mut conn, "SET k v"));
    assert_eq!(shown(&mut conn, "SLOWLOG LEN"), ":2\r\n");
}

#[test]
fn without_a_log_factor_each_use_counts() {
    let cluster = one_member("--maxmemory-policy allkeys-lfu --lfu-log-factor 0");
    let mut conn = cluster.members[0].conn();
    conn.cmd(USE_50_TIMES).unwrap();

    let count = conn.cmd("OBJECT FREQ k").unwrap().as_int();
    assert!(count > Some(45), "{count:?}");
}

#[test]
fn an_idempotency_key_is_forgotten_after_its_ttl() {
    let cluster = one_member("--idempotency-ttl 1");
    wait_for_level(&cluster.members[0]);
    let mut conn = cluster.members[0].conn();
    wait_until("the write runs again", || {
        ok(&mut conn, "CLIENT IDEMPOTENCY-KEY once");
        (conn.cmd("INCR n").unwrap().as_int() == Some(2)).then_some(())
    });
}

#[test]
fn a_lower_error_rate_makes_filters_larger() {
    let cluster = one_member("");
    wait_for_level(&cluster.members[0]);
    let mut conn = cluster.members[0].conn();
    let [usual, exact] = ["0.01", "0.000001"].map(|rate| {
        ok(&mut conn, &format!("CONFIG SET bf-error-rate {rate}"));
        conn.cmd(&format!("BF.ADD {rate} a")).unwrap();
        text(&conn.cmd(&format!("BF.INFO {rate} SIZE")).unwrap()).parse::<u64>().unwrap()
    });
    assert!(exact > usual, "{exact} and {usual} bytes");
}
