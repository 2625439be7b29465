//! Settings whose effect shows in a reply of a single member.

use quorate_testkit::flash::wait_for_level;
use quorate_testkit::replies::{ok, shown, text};
use quorate_testkit::{Conn, wait_until};

use crate::common::one_member;

/// How a setting changes the reply to the last of some commands.
pub(super) struct Case {
    pub(super) setting: &'static str,
    value: &'static str,
    /// Separated by `; `. `%` stands for 1,000 bytes, and `%%` for 2 MB.
    commands: &'static str,
    /// A part that only the reply with the default value has, unless it is empty.
    before: &'static str,
    /// Likewise with `value`.
    after: &'static str,
}

const fn case(
    setting: &'static str,
    value: &'static str,
    commands: &'static str,
    before: &'static str,
    after: &'static str,
) -> Case {
    Case { setting, value, commands, before, after }
}

const TRIM: &str = "XADD k * f 1; XADD k * f 2; XADD k * f 3; XADD k * f 4; XTRIM k MAXLEN ~ 2";
const USE_50_TIMES: &str = "EVAL \"for n = 1, 50 do redis.call('INCR', 'k') end\" 0";

#[rustfmt::skip]
pub(super) const CASES: &[Case] = &[
    case("acl-pubsub-default", "allchannels", "ACL DELUSER u; ACL SETUSER u; ACL GETUSER u", "", "&*"),
    case("acllog-max-len", "1", "ACL LOG RESET; AUTH first x; AUTH second x; ACL LOG", "first", ""),
    case("cluster-enabled", "yes", "CLUSTER KEYSLOT k", "disabled", ":7629"),
    case("read-only", "yes", "SET k v", "+OK", "-READONLY"),
    case("maxmemory", "1", "SET k v", "+OK", "-OOM"),
    case("memory-limit", "1mb", "SET k v", "+OK", "-OOM"),
    case("proto-max-bulk-len", "1mb", "SETRANGE k 2000000 x", ":2000001", "-"),
    case("write-memory-limit", "1mb", "SETRANGE k 2000000 x", ":2000001", "-"),
    case("reply-memory-limit", "1mb", "RPUSH k %% %%; LRANGE k 0 -1", "xxx", "-"),
    case("script-work-limit", "1", "EVAL \"for n = 1, 1000000 do end return 7\" 0", ":7", "-"),
    case("maxmemory-policy", "allkeys-lfu", "SET k v; OBJECT FREQ k", "-ERR", ":5"),
    case("idempotency-memory-limit", "0", "CLIENT IDEMPOTENCY-KEY @; INCR k", ":1", "-"),
    case("idempotency-reply-limit", "10", "SET k %; CLIENT IDEMPOTENCY-KEY @; GETDEL k; CLIENT IDEMPOTENCY-KEY @; GETDEL k", "xxx", "-"),
    case("slowlog-log-slower-than", "-1", "SLOWLOG RESET; EVAL \"for n = 1, 9000000 do end\" 0; SLOWLOG GET", "EVAL", ""),
    case("commandlog-request-larger-than", "500", "SET k %; COMMANDLOG GET 1 LARGE-REQUEST", "", "SET"),
    case("commandlog-reply-larger-than", "500", "SET k %; GET k; COMMANDLOG GET 1 LARGE-REPLY", "", "GET"),
    case("commandlog-large-request-max-len", "1", "SET first %%; SET k %%; COMMANDLOG GET 2 LARGE-REQUEST", "first", ""),
    case("commandlog-large-reply-max-len", "1", "SET first %%; GET first; GETDEL first; COMMANDLOG GET 2 LARGE-REPLY", "GET\r", ""),
    case("latency-monitor-threshold", "1", "EVAL \"for n = 1, 9000000 do end\" 0; LATENCY LATEST", "", "command"),
    case("latency-tracking", "no", "PING; INFO latencystats", "usec_ping", ""),
    case("latency-tracking-info-percentiles", "75", "PING; INFO latencystats", "p50=", "p75="),
    case("hash-max-listpack-entries", "1", "HSET k a 1 b 2; OBJECT ENCODING k", "listpack", "hashtable"),
    case("hash-max-listpack-value", "1", "HSET k a long; OBJECT ENCODING k", "listpack", "hashtable"),
    case("list-max-listpack-size", "1", "RPUSH k a b; OBJECT ENCODING k", "listpack", "quicklist"),
    case("set-max-intset-entries", "1", "SADD k 1 2; OBJECT ENCODING k", "intset", ""),
    case("set-max-listpack-entries", "1", "SADD k a b; OBJECT ENCODING k", "listpack", "hashtable"),
    case("set-max-listpack-value", "1", "SADD k long; OBJECT ENCODING k", "listpack", "hashtable"),
    case("zset-max-listpack-entries", "1", "ZADD k 1 a 2 b; OBJECT ENCODING k", "listpack", "skiplist"),
    case("zset-max-listpack-value", "1", "ZADD k 1 long; OBJECT ENCODING k", "listpack", "skiplist"),
    case("hll-sparse-max-bytes", "0", "PFADD k a b; STRLEN k", "", ":12304"),
    case("stream-node-max-entries", "1", TRIM, ":0", ":2"),
    case("stream-node-max-bytes", "1", TRIM, ":0", ":2"),
    case("bf-initial-size", "777", "BF.ADD k a; BF.INFO k CAPACITY", ":100", ":777"),
    case("bf-expansion-factor", "7", "BF.ADD k a; BF.INFO k EXPANSION", ":2", ":7"),
];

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
