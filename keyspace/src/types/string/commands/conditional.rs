//! Commands that change strings under conditions, from Redis 8.4 and later and from Valkey 9.

use super::options::{Comparison, Of, Options, digest};
use super::{EXPIRE, IFDEQ, IFDNE, IFEQ, IFNE, KEY, NX, SET, XX, increx, string};
use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::meter::cost;
use crate::base::reply::ReplyBuf;
use crate::cx::{ReadCx, Ttl, WriteCx};
use crate::effects::Event;
use crate::spec::{Arg, Command, Find, Handler, KeyAt, KeySpec, Meta, Work, flag, key};
use crate::types::traits::ELEMENT;

fn digest_of(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let string = cx.string(args.next()?)?;
    out.meter().charge(cost::bytes(string.map_or(0, |string| string.len())))?;
    out.bulk_or_null(string.map(digest).as_deref().map(str::as_bytes));
    Ok(())
}

fn delex(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    const NOT_STRING: CmdError = CmdError::fixed("ERR Key should be of string type if conditions are specified");
    const NO_CONDITION: CmdError = CmdError::fixed("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
    let key = args.next()?;
    let holds = match args.rest() {
        [] => true,
        [word, operand] => match cx.get(key) {
            None => false,
            Some(item) if item.as_str().is_none() => return Err(NOT_STRING),
            Some(_) => Comparison::new(word, operand).ok_or(NO_CONDITION)?.holds(cx.string(key)?, out.meter())?,
        },
        _ => return Err(CmdError::arity("delex")),
    };
    out.int(i64::from(holds && cx.remove(key)));
    Ok(())
}

/// Valkey's form of `DELEX key IFEQ value`. The error for a wrong type differs.
fn delifeq(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, operand) = (args.next()?, args.next()?);
    let equal = cx.string(key)?.is_some_and(|string| string.equals(operand));
    out.int(i64::from(equal && cx.remove(key)));
    Ok(())
}

fn msetex(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let count = args.int().ok().filter(|count| (1..=i32::MAX.into()).contains(count));
    let count = count.ok_or(CmdError::fixed("ERR invalid numkeys value"))? as usize;
    let (pairs, _) = args.rest().as_chunks::<2>();
    let pairs = pairs.get(..count).ok_or(CmdError::fixed("ERR wrong number of key-value pairs"))?;
    let options = Options::parse(&mut Args::new(args.rest(), 2 * count), Of::Msetex)?;
    let ttl = options.ttl(cx.now_ms(), "msetex")?;
    for [key, _] in pairs {
        if !options.allow(cx, key, out.meter())? {
            out.int(0);
            return Ok(());
        }
    }
    cx.reserve(pairs.len() * ELEMENT)?;
    for [key, value] in pairs {
        if matches!(ttl, Ttl::At(_)) {
            // Without a class, the event waits until after `expire`, as in Redis.
            cx.set_string(key, value, ttl, Event { class: 0, ..SET });
            cx.notify(key, EXPIRE);
            cx.notify(key, SET);
        } else {
            cx.set_string(key, value, ttl, SET);
        }
    }
    out.int(1);
    Ok(())
}

/// DELEX reads the key only if there is a condition.
fn delex_keys(args: &[&[u8]]) -> Option<Vec<KeyAt>> {
    let access = if args.len() > 2 { key::RW } else { key::RM };
    (args.len() > 1).then(|| vec![(1, access | key::DELETE)])
}

const fn command(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    string(name, arity, handler, Meta { level: level::COLLECTIONS, ..meta })
}

const EX: Arg = Arg::int("seconds").token("EX");
const PX: Arg = Arg::int("milliseconds").token("PX");
const EXAT: Arg = Arg::unix_time("unix-time-seconds").token("EXAT");
const PXAT: Arg = Arg::unix_time("unix-time-milliseconds").token("PXAT");

/// The commands of this module.
pub static COMMANDS: &[Command<Handler>] = &[
    command(
        "delex",
        -2,
        Handler::Write(delex),
        Meta {
            summary: "Deletes a key, optionally only if its string or the digest of its string meets a condition.",
            since: "8.4.0",
            complexity: "O(1) for `IFEQ` and `IFNE`; O(N) for `IFDEQ` and `IFDNE` with a string of N bytes",
            work: Work::Values,
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RW | key::DELETE | key::VARIABLE_FLAGS)],
            find_keys: Some(delex_keys),
            args: &[KEY, Arg::one_of("condition", &[IFEQ, IFNE, IFDEQ, IFDNE]).optional()],
            ..Meta::BASE
        },
    ),
    command(
        "delifeq",
        3,
        Handler::Write(delifeq),
        Meta {
            summary: "Deletes a key if its string equals a value.",
            since: "9.0.0",
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RM | key::DELETE)],
            args: &[KEY, Arg::string("value")],
            ..Meta::BASE
        },
    ),
    command(
        "digest",
        2,
        Handler::Read(digest_of),
        Meta {
            summary: "Returns the XXH3 digest of a string in hexadecimal.",
            since: "8.4.0",
            complexity: "O(N) for a string of N bytes",
            work: Work::Values,
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[KEY],
            ..Meta::BASE
        },
    ),
    command(
        "increx",
        -2,
        Handler::Write(increx::increx),
        Meta {
            summary: "Increments the number at a key within bounds, and sets or removes the key's TTL.",
            since: "8.8.0",
            flags: flag::DENYOOM | flag::FAST,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE)],
            args: &[
                KEY,
                Arg::one_of("increment", &[Arg::double("float").token("BYFLOAT"), Arg::int("integer").token("BYINT")])
                    .optional(),
                Arg::word("saturate", "SATURATE").optional(),
                Arg::string("lowerbound").token("LBOUND").optional(),
                Arg::string("upperbound").token("UBOUND").optional(),
                Arg::one_of("expiration", &[EX, PX, EXAT, PXAT, Arg::word("persist", "PERSIST")]).optional(),
                Arg::word("enx", "ENX").optional(),
            ],
            ..Meta::BASE
        },
    ),
    command(
        "msetex",
        -4,
        Handler::Write(msetex),
        Meta {
            summary: "Sets several keys to strings atomically, optionally with a condition and a common TTL.",
            since: "8.4.0",
            complexity: "O(N) for N keys",
            work: Work::Arguments,
            flags: flag::DENYOOM,
            keys: &[KeySpec {
                find: Find::Count { count: 0, first: 1, step: 2 },
                ..KeySpec::counted(1, key::OW | key::UPDATE)
            }],
            args: &[
                Arg::int("numkeys"),
                Arg::block("data", &[KEY, Arg::string("value")]).multiple(),
                Arg::one_of("condition", &[NX, XX]).optional(),
                Arg::one_of("expiration", &[EX, PX, EXAT, PXAT, Arg::word("keepttl", "KEEPTTL")]).optional(),
            ],
            tips: &["request_policy:multi_shard", "response_policy:all_succeeded"],
            ..Meta::BASE
        },
    ),
];
