//! Commands on strings.
//!
//! Numbers are strings too: INCR and its like read and write decimal text.

mod bitfield;
pub mod bitmap;
pub mod conditional;
mod counters;
pub mod hyperloglog;
mod increx;
mod lcs;
mod options;
pub(crate) mod show;

use self::counters::{decr, decrby, incr, incrby, incrbyfloat};
use self::lcs::lcs;
use self::options::{Comparison, Of, Options, Unit, moment};
use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::cx::{ReadCx, Ttl, WriteCx};
use crate::effects::Event;
use crate::spec::{
    Arg, Command, Deprecated, Group, Handler, Join, KeyAt, KeySpec, Meta, Record, Sharding, Work, acl, flag, key,
};
use crate::state::view::View;
use crate::types::string::Str;
use crate::types::traits::ELEMENT;

const SET: Event = Event::string("set");
const APPEND: Event = Event::string("append");
/// SET and its like with a TTL announce this as well.
const EXPIRE: Event = Event::generic("expire");

fn get(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.string_or_null(cx.string(args.next()?)?);
    Ok(())
}

/// Replies with the string that a command is about to change, or null. Returns whether it exists.
fn reply_old(cx: &mut WriteCx<'_>, key: &[u8], out: &mut ReplyBuf) -> Result<bool, CmdError> {
    let length = cx.string(key)?.map(Str::len);
    cx.reserve_reply(length.unwrap_or(0))?;
    out.string_or_null(cx.string(key)?);
    Ok(length.is_some())
}

fn set(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, value) = (args.next()?, args.next()?);
    if args.is_empty() {
        cx.set_string(key, value, Ttl::Clear, SET);
        out.ok();
        return Ok(());
    }
    let options = Options::parse(args, Of::Set)?;
    if options.comparison.is_some() && cx.group().level < level::COLLECTIONS {
        return Err(CmdError::SYNTAX);
    }
    let ttl = options.ttl(cx.now_ms(), "set")?;
    if options.get {
        reply_old(cx, key, out)?;
    }
    let allowed = options.allow(cx, key, out.meter())?;
    if allowed {
        cx.set_string(key, value, ttl, SET);
        if matches!(ttl, Ttl::At(_)) {
            cx.notify(key, EXPIRE);
        }
    }
    match (options.get, allowed) {
        (true, _) => {}
        (false, true) => out.ok(),
        (false, false) => out.null(),
    }
    Ok(())
}

/// The existing value is the reply, or its digest is needed.
fn old_value(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    view.steps_of_value(db, args[1])
}

fn set_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let reads = |arg: &&[u8]| ["get", "ifdeq", "ifdne"].iter().any(|word| is(arg, word));
    if args.iter().skip(3).any(reads) { old_value(view, db, args) } else { 0 }
}

/// SET returns the value only with the GET option, and reads it only for that and for a comparison; proxies and ACL
/// rely on it.
fn set_keys(args: &[&[u8]]) -> Option<Vec<KeyAt>> {
    let options = args.get(3..).unwrap_or_default();
    let flags = if options.iter().any(|arg| is(arg, "get")) {
        key::RW | key::ACCESS | key::UPDATE
    } else if options.iter().any(|arg| Comparison::new(arg, &[]).is_some()) {
        key::RW | key::UPDATE
    } else {
        key::OW | key::UPDATE
    };
    (args.len() > 1).then(|| vec![(1, flags)])
}

fn set_with_expiry(
    cx: &mut WriteCx<'_>,
    args: &mut Args<'_>,
    out: &mut ReplyBuf,
    unit: Unit,
    name: &str,
) -> Result<(), CmdError> {
    let (key, ttl, value) = (args.next()?, args.next()?, args.next()?);
    let at = moment(ttl, unit, cx.now_ms(), name)?;
    cx.set_string(key, value, Ttl::At(at), SET);
    cx.notify(key, EXPIRE);
    out.ok();
    Ok(())
}

fn setex(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    set_with_expiry(cx, args, out, Unit::Seconds, "setex")
}

fn psetex(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    set_with_expiry(cx, args, out, Unit::Millis, "psetex")
}

fn setnx(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, value) = (args.next()?, args.next()?);
    let absent = !cx.exists(key);
    if absent {
        cx.set_string(key, value, Ttl::Clear, SET);
    }
    out.int(i64::from(absent));
    Ok(())
}

fn getset(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, value) = (args.next()?, args.next()?);
    reply_old(cx, key, out)?;
    cx.set_string(key, value, Ttl::Clear, SET);
    Ok(())
}

fn getdel(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    reply_old(cx, key, out)?;
    cx.remove(key);
    Ok(())
}

fn getex(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let options = Options::parse(args, Of::Getex)?;
    if !reply_old(cx, key, out)? {
        return Ok(());
    }
    if let Some(at) = options.end(cx.now_ms(), "getex")? {
        cx.expire(key, at);
    } else if options.persist {
        cx.persist(key);
    }
    Ok(())
}

fn mget(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.array(args.remaining());
    for key in args.rest() {
        out.string_or_null(cx.string(key).unwrap_or_default());
    }
    Ok(())
}

fn mset(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (pairs, odd) = args.rest().as_chunks::<2>();
    if !odd.is_empty() {
        return Err(CmdError::arity("mset"));
    }
    cx.reserve(pairs.len() * ELEMENT)?;
    for [key, value] in pairs {
        cx.set_string(key, value, Ttl::Clear, SET);
    }
    out.ok();
    Ok(())
}

fn msetnx(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (pairs, odd) = args.rest().as_chunks::<2>();
    if !odd.is_empty() {
        return Err(CmdError::arity("msetnx"));
    }
    let free = pairs.iter().all(|[key, _]| !cx.exists(key));
    if free {
        cx.reserve(pairs.len() * ELEMENT)?;
        for [key, value] in pairs {
            cx.set_string(key, value, Ttl::Clear, SET);
        }
    }
    out.int(i64::from(free));
    Ok(())
}

fn strlen(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.len(cx.string(args.next()?)?.map_or(0, Str::len));
    Ok(())
}

fn append(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, more) = (args.next()?, args.next()?);
    let length = match cx.string(key)? {
        None => {
            cx.set_string(key, more, Ttl::Clear, APPEND);
            more.len()
        }
        Some(old) => {
            let before = old.len();
            let length = before.saturating_add(more.len());
            cx.check_length(length)?;
            cx.reserve_write(before, length, more.len(), 1)?;
            cx.write_string(key, before, more, APPEND);
            length
        }
    };
    out.len(length);
    Ok(())
}

fn setrange(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let offset = usize::try_from(args.int()?).map_err(|_| CmdError::fixed("ERR offset is out of range"))?;
    let part = args.next()?;
    let old = cx.string(key)?.map_or(0, Str::len);
    if part.is_empty() {
        out.len(old);
        return Ok(());
    }
    let end = offset.saturating_add(part.len());
    cx.check_length(end)?;
    cx.reserve_write(old, end, part.len(), 1)?;
    cx.write_string(key, offset, part, Event::string("setrange"));
    out.len(old.max(end));
    Ok(())
}

fn getrange(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let (start, end) = (args.int()?, args.int()?);
    let string = cx.string(key)?.unwrap_or_default();
    let (from, to) = range_of(string.len(), start, end);
    out.bulk_of(string, from, to);
    Ok(())
}

/// Converts a range with an inclusive end to one with an exclusive end. Negative offsets count from the end; the range
/// is clipped to the string.
fn range_of(length: usize, start: i64, end: i64) -> (usize, usize) {
    let length = length as i64;
    if start < 0 && end < 0 && start > end {
        return (0, 0);
    }
    let from_end = |n: i64| if n < 0 { n.saturating_add(length).max(0) } else { n };
    let (start, end) = (from_end(start), from_end(end).min(length - 1));
    if start > end { (0, 0) } else { (start as usize, end as usize + 1) }
}

const KEY: Arg = Arg::key("key", 0);
const NX: Arg = Arg::word("nx", "NX");
const XX: Arg = Arg::word("xx", "XX");
const IFEQ: Arg = Arg::string("ifeq-value").token("IFEQ");
const IFNE: Arg = Arg::string("ifne-value").token("IFNE");
const IFDEQ: Arg = Arg::int("ifdeq-digest").token("IFDEQ");
const IFDNE: Arg = Arg::int("ifdne-digest").token("IFDNE");

const fn string(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    let meta = Meta { name, arity, group: Group::String, acl: acl::STRING, ..meta };
    Command { meta, handler, subcommands: &[] }
}

/// The string commands.
pub static COMMANDS: &[Command<Handler>] = &[
    string(
        "append",
        3,
        Handler::Write(append),
        Meta {
            summary: "Appends bytes to a string; a missing key counts as empty.",
            since: "2.0.0",
            complexity: "O(M) for M appended bytes, independent of the string's length",
            work: Work::Arguments,
            flags: flag::DENYOOM | flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::INSERT)],
            args: &[KEY, Arg::string("value")],
            ..Meta::BASE
        },
    ),
    string(
        "decr",
        2,
        Handler::Write(decr),
        Meta {
            summary: "Decrements the integer value of a key by one; a missing key counts as 0.",
            flags: flag::DENYOOM | flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE)],
            args: &[KEY],
            ..Meta::BASE
        },
    ),
    string(
        "decrby",
        3,
        Handler::Write(decrby),
        Meta {
            summary: "Decrements the integer value of a key by a number; a missing key counts as 0.",
            flags: flag::DENYOOM | flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE)],
            args: &[KEY, Arg::int("decrement")],
            ..Meta::BASE
        },
    ),
    string(
        "get",
        2,
        Handler::Read(get),
        Meta {
            summary: "Returns the string stored at a key.",
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[KEY],
            ..Meta::BASE
        },
    ),
    string(
        "getdel",
        2,
        Handler::Write(getdel),
        Meta {
            summary: "Returns a string and deletes its key.",
            since: "6.2.0",
            work: Work::Of(old_value),
            flags: flag::FAST | flag::RETURNS_VALUE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::DELETE)],
            args: &[KEY],
            ..Meta::BASE
        },
    ),
    string(
        "getex",
        -2,
        Handler::Write(getex),
        Meta {
            summary: "Returns a string and sets or removes its key's TTL.",
            since: "6.2.0",
            work: Work::Of(old_value),
            flags: flag::FAST | flag::RETURNS_VALUE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE)],
            args: &[
                KEY,
                Arg::one_of(
                    "expiration",
                    &[
                        Arg::int("seconds").token("EX"),
                        Arg::int("milliseconds").token("PX"),
                        Arg::unix_time("unix-time-seconds").token("EXAT"),
                        Arg::unix_time("unix-time-milliseconds").token("PXAT"),
                        Arg::word("persist", "PERSIST"),
                    ],
                )
                .optional(),
            ],
            record: Record::Expiry,
            ..Meta::BASE
        },
    ),
    string(
        "getrange",
        4,
        Handler::Read(getrange),
        Meta {
            summary: "Returns the part of a string between two offsets, both included.",
            since: "2.4.0",
            complexity: "O(N) for a range of N bytes",
            work: Work::Arguments,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[KEY, Arg::int("start"), Arg::int("end")],
            ..Meta::BASE
        },
    ),
    string(
        "getset",
        3,
        Handler::Write(getset),
        Meta {
            summary: "Sets a string and returns its previous value.",
            flags: flag::DENYOOM | flag::FAST | flag::RETURNS_VALUE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE)],
            args: &[KEY, Arg::string("value")],
            deprecated: Some(Deprecated { since: "6.2.0", replaced_by: "`SET` with the `GET` argument" }),
            work: Work::Of(old_value),
            ..Meta::BASE
        },
    ),
    string(
        "incr",
        2,
        Handler::Write(incr),
        Meta {
            summary: "Increments the integer value of a key by one; a missing key counts as 0.",
            flags: flag::DENYOOM | flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE)],
            args: &[KEY],
            ..Meta::BASE
        },
    ),
    string(
        "incrby",
        3,
        Handler::Write(incrby),
        Meta {
            summary: "Increments the integer value of a key by a number; a missing key counts as 0.",
            flags: flag::DENYOOM | flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE)],
            args: &[KEY, Arg::int("increment")],
            ..Meta::BASE
        },
    ),
    string(
        "incrbyfloat",
        3,
        Handler::Write(incrbyfloat),
        Meta {
            summary: "Increments the value of a key by a floating-point number; a missing key counts as 0.",
            since: "2.6.0",
            flags: flag::DENYOOM | flag::FAST,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE)],
            args: &[KEY, Arg::double("increment")],
            ..Meta::BASE
        },
    ),
    string(
        "lcs",
        -3,
        Handler::Read(lcs),
        Meta {
            summary: "Finds the longest common subsequence of two strings.",
            since: "7.0.0",
            complexity: "O(N*M) for strings of N and M bytes",
            work: Work::Of(lcs::steps),
            keys: &[KeySpec::range(1, 1, 1, key::RO | key::ACCESS)],
            args: &[
                Arg::key("key1", 0),
                Arg::key("key2", 0),
                Arg::word("len", "LEN").optional(),
                Arg::word("idx", "IDX").optional(),
                Arg::int("min-match-len").token("MINMATCHLEN").optional(),
                Arg::word("withmatchlen", "WITHMATCHLEN").optional(),
            ],
            ..Meta::BASE
        },
    ),
    string(
        "mget",
        -2,
        Handler::Read(mget),
        Meta {
            summary: "Returns the strings stored at several keys.",
            complexity: "O(N) for N keys",
            work: Work::Arguments,
            flags: flag::FAST,
            keys: &[KeySpec::range(1, -1, 1, key::RO | key::ACCESS)],
            args: &[KEY.multiple()],
            tips: &["request_policy:multi_shard"],
            sharding: Sharding::Split(1, Join::Elements),
            ..Meta::BASE
        },
    ),
    string(
        "mset",
        -3,
        Handler::Write(mset),
        Meta {
            summary: "Sets several keys to strings atomically.",
            since: "1.0.1",
            complexity: "O(N) for N keys",
            work: Work::Arguments,
            flags: flag::DENYOOM | flag::REPEATABLE,
            keys: &[KeySpec::range(1, -1, 2, key::OW | key::UPDATE)],
            args: &[Arg::block("data", &[KEY, Arg::string("value")]).multiple()],
            tips: &["request_policy:multi_shard", "response_policy:all_succeeded"],
            sharding: Sharding::Split(2, Join::First),
            ..Meta::BASE
        },
    ),
    string(
        "msetnx",
        -3,
        Handler::Write(msetnx),
        Meta {
            summary: "Sets several keys to strings atomically, only if none of the keys exists.",
            since: "1.0.1",
            complexity: "O(N) for N keys",
            work: Work::Arguments,
            flags: flag::DENYOOM | flag::REPEATABLE,
            keys: &[KeySpec::range(1, -1, 2, key::OW | key::INSERT)],
            args: &[Arg::block("data", &[KEY, Arg::string("value")]).multiple()],
            sharding: Sharding::SplitInLinks(2),
            ..Meta::BASE
        },
    ),
    string(
        "psetex",
        4,
        Handler::Write(psetex),
        Meta {
            summary: "Sets a string with a TTL in milliseconds.",
            since: "2.6.0",
            flags: flag::DENYOOM,
            keys: &[KeySpec::one(key::OW | key::UPDATE)],
            args: &[KEY, Arg::int("milliseconds"), Arg::string("value")],
            deprecated: Some(Deprecated { since: "2.6.12", replaced_by: "`SET` with the `PX` argument" }),
            ..Meta::BASE
        },
    ),
    string(
        "set",
        -3,
        Handler::Write(set),
        Meta {
            summary: "Sets a key to a string, replacing a value of any type.",
            work: Work::Of(set_steps),
            flags: flag::DENYOOM | flag::RETURNS_VALUE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE | key::VARIABLE_FLAGS)],
            find_keys: Some(set_keys),
            args: &[
                KEY,
                Arg::string("value"),
                Arg::one_of(
                    "condition",
                    &[NX, XX, IFEQ.since("8.4.0"), IFNE.since("8.4.0"), IFDEQ.since("8.4.0"), IFDNE.since("8.4.0")],
                )
                .optional()
                .since("2.6.12"),
                Arg::word("get", "GET").optional().since("6.2.0"),
                Arg::one_of(
                    "expiration",
                    &[
                        Arg::int("seconds").token("EX").since("2.6.12"),
                        Arg::int("milliseconds").token("PX").since("2.6.12"),
                        Arg::unix_time("unix-time-seconds").token("EXAT").since("6.2.0"),
                        Arg::unix_time("unix-time-milliseconds").token("PXAT").since("6.2.0"),
                        Arg::word("keepttl", "KEEPTTL").since("6.0.0"),
                    ],
                )
                .optional(),
            ],
            history: &[
                ("2.6.12", "Accepts `EX`, `PX`, `NX` and `XX`."),
                ("6.0.0", "Accepts `KEEPTTL`."),
                ("6.2.0", "Accepts `GET`, `EXAT` and `PXAT`."),
                ("7.0.0", "`NX` and `GET` can be combined."),
                ("8.4.0", "Accepts `IFEQ`, `IFNE`, `IFDEQ` and `IFDNE`."),
            ],
            record: Record::RepeatableIf(|line| line.len() == 3),
            ..Meta::BASE
        },
    ),
    string(
        "setex",
        4,
        Handler::Write(setex),
        Meta {
            summary: "Sets a string with a TTL in seconds.",
            since: "2.0.0",
            flags: flag::DENYOOM,
            keys: &[KeySpec::one(key::OW | key::UPDATE)],
            args: &[KEY, Arg::int("seconds"), Arg::string("value")],
            deprecated: Some(Deprecated { since: "2.6.12", replaced_by: "`SET` with the `EX` argument" }),
            ..Meta::BASE
        },
    ),
    string(
        "setnx",
        3,
        Handler::Write(setnx),
        Meta {
            summary: "Sets a string only if the key does not exist.",
            flags: flag::DENYOOM | flag::FAST,
            keys: &[KeySpec::one(key::OW | key::INSERT)],
            args: &[KEY, Arg::string("value")],
            deprecated: Some(Deprecated { since: "2.6.12", replaced_by: "`SET` with the `NX` argument" }),
            ..Meta::BASE
        },
    ),
    string(
        "setrange",
        4,
        Handler::Write(setrange),
        Meta {
            summary: "Overwrites part of a string, starting at an offset; zero bytes fill any gap.",
            since: "2.2.0",
            complexity: "O(1) for short values; O(M) for M bytes if the value is long or the string must grow",
            work: Work::Grows,
            flags: flag::DENYOOM | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::UPDATE)],
            args: &[KEY, Arg::int("offset"), Arg::string("value")],
            ..Meta::BASE
        },
    ),
    string(
        "strlen",
        2,
        Handler::Read(strlen),
        Meta {
            summary: "Returns the length of a string in bytes.",
            since: "2.2.0",
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RO)],
            args: &[KEY],
            ..Meta::BASE
        },
    ),
    string(
        "substr",
        4,
        Handler::Read(getrange),
        Meta {
            summary: "Returns part of a string.",
            complexity: "O(N) for a range of N bytes",
            work: Work::Arguments,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[KEY, Arg::int("start"), Arg::int("end")],
            deprecated: Some(Deprecated { since: "2.0.0", replaced_by: "`GETRANGE`" }),
            ..Meta::BASE
        },
    ),
];
