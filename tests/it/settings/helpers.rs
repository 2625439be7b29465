//! The settings whose effect shows in a reply. `replies` runs these cases, and `coverage` counts them.

/// How a setting changes the reply to the last of some commands.
pub(super) struct Case {
    pub(super) setting: &'static str,
    pub(super) value: &'static str,
    /// Separated by `; `. `%` stands for 1,000 bytes, and `%%` for 2 MB.
    pub(super) commands: &'static str,
    /// A part that only the reply with the default value has, unless it is empty.
    pub(super) before: &'static str,
    /// Likewise with `value`.
    pub(super) after: &'static str,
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
pub(super) const USE_50_TIMES: &str = "EVAL \"for n = 1, 50 do redis.call('INCR', 'k') end\" 0";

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
    case("search-default-dialect", "3", "FT._CREATEIFNX i ON JSON PREFIX 1 j SCHEMA $.a TAG; JSON.SET j $ {}; FT.SEARCH i *", "", "[{}]"),
];
