//! What the syntax of a command cannot say: which values make sense, and how to compare the replies.
//!
//! A new command needs no rule here if its arguments have Redis' names and its tips say what is random in its reply.

use quorate_keyspace::spec::{ArgKind, Group, Meta};
use std::collections::BTreeSet;

/// Commands that the generator never calls, with the reason.
pub const LEFT_OUT: &[(&str, &str)] = &[
    ("delifeq", "exists only in Valkey"),
    ("dump", "the runner exchanges payloads at the end of each sequence"),
    ("restore", "the same"),
    ("restore-asking", "the same"),
    ("object|refcount", "Redis counts an argument that became a value twice in a transaction"),
    ("object|freq", "fails on both, unless the eviction policy counts accesses"),
    ("object|revision", "exists only here"),
    ("eventstream|create", "the same"),
    ("eventstream|drop", "the same"),
    ("eventstream|list", "the same"),
    ("pfdebug", "shows the registers of one encoding, which depends on when Redis converts it"),
    ("pfselftest", "takes seconds"),
    ("publish", "lines/pubsub.txt covers it"),
    ("spublish", "the same"),
    ("randomkey", "lines/generic.txt covers it"),
    ("script|debug", "there is no debugger here"),
];

/// Commands that the generator calls only from a version of Redis on, because earlier ones behave differently.
pub const CHANGED: &[(&str, [u32; 2], &str)] = &[
    ("lpos", [7, 2], "checks the smallest rank"),
    ("object|encoding", [7, 2], "small sets got another encoding"),
    ("xautoclaim", [7, 2], "creates its consumer even if it claims nothing"),
    ("xclaim", [7, 2], "the same"),
    ("xgroup|createconsumer", [7, 2], "XINFO shows another field of consumers"),
    ("xread", [7, 2], "has another error text"),
    ("xreadgroup", [7, 2], "creates its consumer even if it delivers nothing"),
    ("xsetid", [7, 2], "compares the id with that of the last deleted entry"),
    ("zrank", [7, 2], "accepts WITHSCORE"),
    ("zrevrank", [7, 2], "the same"),
];

/// Arguments that the generator never uses, because their results depend on the clock, or because only Valkey has them.
pub const LEFT_OUT_ARGS: &[(&str, &str)] = &[
    ("geosearch", "polygon"),
    ("geosearchstore", "polygon"),
    ("hsetex", "key-condition"),
    ("xadd", "auto-id"),
    ("xreadgroup", "min-idle-time"),
    ("zscan", "noscores"),
];

/// From this version on, scripts can call blocking commands.
pub const BLOCKING_IN_SCRIPTS: [u32; 2] = [7, 2];

/// Whether the reply or the result of a call depends on the clock, on the C library, or on the order in which Redis'
/// hash tables return their elements.
pub fn is_random(name: &str, words: &[String]) -> bool {
    let has = |option: &str| words.iter().any(|word| word == option);
    let by = words.iter().position(|word| word == "BY").and_then(|at| words.get(at + 1));
    // Without an asterisk, Redis does not sort. Otherwise it compares the elements themselves only for numbers.
    let has_order_of_table =
        name.starts_with("sort") && by.is_some_and(|pattern| !pattern.contains('*') || has("ALPHA"));
    // A relative TTL ends later if a millisecond has passed, which decides GT and LT. EXPIREAT and its variants cover
    // the options.
    let is_relative = matches!(name, "expire" | "pexpire" | "hexpire" | "hpexpire");
    // STOREDIST shows the last bits of sine and cosine; lines/geo.txt covers it.
    has_order_of_table || has("STOREDIST") || is_relative && (has("GT") || has("LT"))
}

/// Whether a call can show a known difference (`docs/compatibility.md`) after calls of these commands.
pub fn differs_after(earlier: &BTreeSet<String>, name: &str, words: &[Vec<u8>]) -> bool {
    let has = |option: &[u8]| words.iter().any(|word| word.eq_ignore_ascii_case(option));
    match name {
        // Redis keeps a node for the sake of a deleted entry in it.
        "xadd" | "xtrim" => earlier.contains("xdel") && has(b"MINID") && has(b"~"),
        _ => false,
    }
}

/// If a call has two faults, Quorate reports this one, and Redis the one that comes first.
pub const REPORTED_FIRST: &str = "is not allowed with BLOCK option from scripts";

/// How to compare two replies that are no errors. Errors must be equal, except for [`REPORTED_FIRST`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compare {
    /// Every byte.
    Exact,
    /// Items in any order, in groups of this size.
    Sorted(usize),
    /// The items of a SCAN reply in any order, in groups of this size, if both iterations are complete.
    Scan(usize),
    /// The type and the number of items.
    Shape,
    /// The name of an encoding, unless Redis returns one of these.
    Encoding(&'static [&'static str]),
    /// Integers may differ by this much, unless one is negative.
    Near(u64),
    /// Milliseconds since 1970 may differ by some seconds, and other integers must be equal.
    Times,
    /// The items of an array as the replies of the call's parts.
    Parts,
}

/// Whether Redis may convert a value to its largest encoding although the call changes nothing. Here only a change does
/// that.
pub fn converts_idly(name: &str, words: &[Vec<u8>]) -> bool {
    let has = |option: &[u8]| words.iter().any(|word| word.eq_ignore_ascii_case(option));
    matches!(name, "bitfield" | "linsert" | "setbit" | "sort" | "sort_ro")
        || matches!(name, "geoadd" | "zadd") && has(b"XX")
}

/// Encodings that need not be equal after such a call.
pub const IDLY_CONVERTED: Compare = Compare::Encoding(&["quicklist", "raw", "skiplist"]);
/// When a list that shrinks becomes a listpack again depends on how Redis has split it.
pub const ENCODING: Compare = Compare::Encoding(&["quicklist"]);

/// Exceptions from what the tips of a command imply.
const COMPARED: &[(&str, Compare)] = &[
    ("expiretime", Compare::Near(50)),
    // The payload names the version of its format.
    ("function|dump", Compare::Shape),
    // The functions of a library are in the order of a hash table.
    ("function|list", Compare::Shape),
    ("hgetall", Compare::Sorted(2)),
    ("hscan", Compare::Scan(2)),
    ("object|encoding", ENCODING),
    ("pexpiretime", Compare::Near(50_000)),
    ("pttl", Compare::Near(50_000)),
    ("scan", Compare::Scan(1)),
    ("sscan", Compare::Scan(1)),
    ("ttl", Compare::Near(50)),
    ("xadd", Compare::Exact),
    ("xautoclaim", Compare::Exact),
    ("xclaim", Compare::Exact),
    ("xinfo|consumers", Compare::Near(50_000)),
    ("xinfo|stream", Compare::Times),
    ("xpending", Compare::Near(50_000)),
    ("xtrim", Compare::Exact),
    ("zscan", Compare::Scan(2)),
];

/// Fields that exist or are correct only from a version of Redis on.
pub const CORRECTED: &[(&str, [u32; 2])] = &[("entries-read", [7, 4]), ("lag", [7, 4])];

/// How to compare the replies of a command.
pub fn compare(name: &str, meta: &Meta) -> Compare {
    let exception = COMPARED.iter().find(|(command, _)| *command == name);
    let tip = |text| meta.tips.contains(&text);
    match exception {
        Some((_, compare)) => *compare,
        None if tip("nondeterministic_output_order") => Compare::Sorted(1),
        None if tip("nondeterministic_output") => Compare::Shape,
        None => Compare::Exact,
    }
}

/// A call that must come before or after another one.
pub struct Companion {
    /// Whether it belongs to this command, whose words are in upper case.
    pub fits: fn(&str, &[String]) -> bool,
    /// Whether it comes before it.
    pub is_before: bool,
    /// The call. `$` stands for the key.
    pub line: &'static str,
}

/// Calls that keep the state and the replies independent of chance.
pub const COMPANIONS: &[Companion] = &[
    // The remaining members are random.
    Companion { fits: |name, _| name == "spop", is_before: false, line: "DEL $" },
    // Redis stores the cardinality in the value, which shows in GET. This makes the value as if it had not.
    Companion { fits: |name, _| name == "pfcount", is_before: true, line: "PFADD $" },
    Companion {
        fits: |name, _| name == "pfcount",
        is_before: false,
        line: r#"SETRANGE $ 8 "\x00\x00\x00\x00\x00\x00\x00\x80""#,
    },
    // Redis promises an order by name only among equal scores.
    Companion {
        fits: |name, words| name.starts_with('z') && (name.contains("lex") || words.iter().any(|word| word == "BYLEX")),
        is_before: true,
        line: "ZUNIONSTORE $ 1 $ WEIGHTS 0",
    },
];

/// Calls that a sequence with commands of a group may begin with, because many of them need such a value.
pub const BEGINNINGS: &[(Group, &str)] = &[
    (Group::List, "RPUSH l1 a b c a 1 2 10 a"),
    (Group::SortedSet, "ZADD z1 1 a 2 b 2 c 3 hello 17 1"),
    (Group::Stream, "XGROUP CREATE x1 g 0 MKSTREAM"),
    (Group::Stream, "XGROUP CREATE x2 g $ MKSTREAM"),
    (Group::Stream, "XGROUP CREATE x1 g2 3"),
];

/// Integers that hold how often the next repeated argument occurs.
pub const COUNTS: &[&str] = &["numkeys", "numfields", "numids"];
/// Arguments that occur as often as the keys before them.
pub const AS_MANY_AS_KEYS: &[&str] = &["weight", "ID"];

/// The keys that commands of a group prefer.
pub fn keys(group: Group) -> &'static [&'static str] {
    match group {
        Group::String | Group::Bitmap => &["s1", "s2", "s3"],
        Group::Hyperloglog => &["p1", "p2", "p3"],
        Group::Hash => &["h1", "h2"],
        Group::List => &["l1", "l2", "l3"],
        Group::Set => &["t1", "t2", "t3"],
        Group::SortedSet => &["z1", "z2", "z3"],
        Group::Geo => &["g1", "g2"],
        Group::Stream => &["x1", "x2"],
        _ => &KEYS,
    }
}

/// All keys.
pub const KEYS: [&str; 21] = [
    "s1", "s2", "s3", "p1", "p2", "p3", "h1", "h2", "l1", "l2", "l3", "t1", "t2", "t3", "z1", "z2", "z3", "g1", "g2",
    "x1", "x2",
];

/// Values for the arguments of some name.
pub struct Pool {
    /// The beginning of the command's name.
    command: &'static str,
    /// The names of the arguments, separated by blanks.
    args: &'static str,
    /// The values, as in redis-cli. `%` stands for a number that increases with each use.
    pub words: &'static str,
    /// Whether other values are useless or harmful, such as a long timeout.
    pub is_strict: bool,
}

const fn pool(command: &'static str, args: &'static str, words: &'static str) -> Pool {
    Pool { command, args, words, is_strict: false }
}

const fn strict(command: &'static str, args: &'static str, words: &'static str) -> Pool {
    Pool { command, args, words, is_strict: true }
}

const IDS: &str = "- + 1 2-1 3 5-0 (2-1 (5 8-8 0 0-1 13 $";
const SCORES: &str = "0 1 2 -1 2.5 3e10 -inf +inf (1 (2.5 (inf 17";
const PATTERNS: &str = "nosort # * s* h1->* h*->a nothing w_*";

/// The first pool that fits counts.
const POOLS: &[Pool] = &[
    strict("", "timeout", "0.001"),
    strict("xread", "milliseconds", "1"),
    strict("", "cursor", "0 0 0 0 0 0 abc 1x"),
    strict("scan", "count", "10000"),
    strict("hscan", "count", "10000"),
    strict("sscan", "count", "10000"),
    strict("zscan", "count", "10000"),
    strict("", "db destination-db index1 index2", "0 1 1 1 99 abc"),
    pool("", "seconds milliseconds", "100000 100000 200000 3000000 0 -5"),
    // Redis keeps a key with a time in the past until something looks at it.
    strict("set", "unix-time-seconds", "33177117420 33177117421"),
    strict("set", "unix-time-milliseconds", "33177117420123 33177117421123"),
    pool("", "unix-time-seconds", "33177117420 33177117421 33277117420 33277117421 1"),
    pool("", "unix-time-milliseconds", "33177117420123 33177117421123 33277117420123 33277117421123 1"),
    // Redis takes an index modulo 2^32 here.
    strict("lset", "index", "0 1 2 -1 -2 -3 5 100 abc"),
    pool("set", "bit value", "0 1"),
    pool("bitpos", "bit", "0 1"),
    pool("bitfield", "encoding", "u8 i8 u1 i5 u13 i16 u63 i64 u64 i32 x3"),
    // Redis' check for an overflow overflows itself with the smallest integer.
    strict("bitfield", "value increment", "0 1 -1 2 100 -100 127 128 255 -128 70000 -5000000000 9223372036854775807"),
    pool("bitfield", "offset", "0 1 7 8 13 #0 #1 #2 #x 100"),
    pool("xadd", "id", "% % % %-1 %-* %-5 0-0 5-5 5"),
    pool("xreadgroup", "ID", "> > > 0 1-1 5"),
    pool("xread", "ID", "0 0-0 1 3-1 5 $"),
    pool("xclaim", "ID", "1 2 3 4 5 6 8 3-1 5-5"),
    pool("xnack", "id", "1 2 3 4 5 6 8 3-1 5-5"),
    pool("xack", "ID id", "1 2 3 4 5 6 8 3-1 5-5"),
    pool("xdel", "ID id", "1 2 3 4 5 6 8 3-1 5-5"),
    pool("x", "id ID last-id lastid start end", IDS),
    pool("x", "threshold", "0 1 2 3 5 3-1 8-0"),
    pool("x", "min-idle-time ms", "0 0 0 10000000"),
    pool("x", "max-deleted-id", "0-0 1-1 5-5"),
    pool("x", "group", "g g g2"),
    pool("x", "consumer", "c c d"),
    // Digests of `a`, `1` and `hello`.
    pool("", "ifdeq-digest ifdne-digest", "e6c632b61e964e1f 65cd25028f98f158 9555e8555c62dcfd"),
    pool("", "type", "string list set zset hash stream bogus"),
    pool("zadd", "score", "0 1 2 3 -1 2.5 1e3 3e10 0.1 -0 1 1 inf -inf"),
    pool("zrangestore", "min max", "0 0 1 2 -1 -1 5 -2 [a (b + -"),
    pool("zrange", "start stop", "0 1 2 -1 -2 5 (1 -inf +inf [a (b [c - +"),
    pool("z", "start stop", "0 0 1 2 -1 -1 -2 5 -100"),
    pool("zcount", "min max", SCORES),
    pool("zrangebyscore", "min max", SCORES),
    pool("zrevrangebyscore", "min max", SCORES),
    pool("zremrangebyscore", "min max", SCORES),
    pool("z", "min max", "- - + + [a (a [b (c [1 (hello [ ("),
    pool("z", "weight", "1 2 -1 0.5 inf 0"),
    pool("geo", "longitude", "13.361389 15.087269 13.583333 -122.4 179.9 0 181"),
    pool("geo", "latitude", "38.115556 37.502669 37.316667 37.7 85.05 0 -86"),
    pool("geo", "radius width height", "0 1 100 200 400 10000 30000 -1"),
    pool("", "by-pattern get-pattern", PATTERNS),
    pool("", "pattern", "* * a* ? [a-c] *1 \"\" hello*"),
    pool("", "rank", "1 2 -1 -2 0"),
    pool("", "count num-matches limit len", "0 1 1 2 3 5 -1 -2 100"),
    pool("", "subcommand", "bogus"),
];

/// No word begins with a zero byte: Redis sorts texts as C strings, so it would equal the empty word.
const WORDS: &str = "a a b b c 1 2 3 10 -7 3.5 \"\" hello hello-world 1e5 007 -0 \" 5\" \"\\xff\\x00\" 9223372036854775807 \
     a-value-of-more-than-forty-four-bytes-so-that-it-is-not-embedded \
     a-value-of-more-than-sixty-four-bytes-so-that-a-collection-cannot-stay-a-listpack";

/// Values that are wrong for most arguments.
pub const WRONG: &str =
    "abc \"\" 1.5 9223372036854775807 -9223372036854775808 9223372036854775808 \" 1\" 0x10 nan 1e400";

/// The pool for an argument.
pub fn pool_of(command: &str, name: &str, kind: ArgKind) -> Pool {
    let fits = |pool: &&Pool| command.starts_with(pool.command) && pool.args.split(' ').any(|arg| arg == name);
    if let Some(Pool { command, args, words, is_strict }) = POOLS.iter().find(fits) {
        return Pool { command, args, words, is_strict: *is_strict };
    }
    match kind {
        ArgKind::Integer => pool("", "", "0 1 -1 2 3 -2 5 10 -10 100"),
        ArgKind::Double => pool("", "", "0 1 0.1 -2.5 1e3 3.0 inf 1e-5 12345678.875"),
        _ => pool("", "", WORDS),
    }
}
