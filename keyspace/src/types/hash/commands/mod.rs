//! Commands on hashes.

pub(crate) mod expiry;
pub(crate) mod live;
mod random;
pub(crate) mod show;

use self::live::Live;
use self::random::{hrandfield, hrandfield_steps};
use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::longdouble::LongDouble;
use crate::base::number;
use crate::base::reply::ReplyBuf;
use crate::commands::scan;
use crate::cx::{ReadCx, Touch, WriteCx};
use crate::effects::Event;
use crate::spec::{Arg, Command, Deprecated, Group, Handler, KeySpec, Meta, Record, Work, acl, flag, key};
use crate::state::view::View;
use crate::types::hash::{Entry, Hash, HashLimits, HashRef};
use crate::types::traits::{ELEMENT, NEVER};

const SET: Event = Event::hash("hset");
const DELETED: Event = Event::hash("hdel");

/// Sets a field without a TTL. Returns whether it is new.
fn set_field(hash: &mut Hash, name: &[u8], value: &[u8], limits: &HashLimits, cutoff_ms: u64) -> bool {
    hash.insert(Entry { name, value, end: NEVER }, limits).is_none_or(|end| end <= cutoff_ms)
}

/// Sets the remaining pairs. Returns the number of new fields.
fn set_pairs(cx: &mut WriteCx<'_>, args: &mut Args<'_>, name: &str) -> Result<usize, CmdError> {
    let key = args.next()?;
    let (pairs, odd) = args.rest().as_chunks::<2>();
    if !odd.is_empty() {
        return Err(CmdError::arity(name));
    }
    cx.reserve(pairs.len() * ELEMENT)?;
    let (limits, cutoff_ms) = (HashLimits::new(cx.group()), cx.cutoff_ms());
    let new = cx.edit_or_create(key, SET, |hash: &mut Hash| {
        hash.expect(pairs.len(), &limits);
        pairs.iter().filter(|[field, value]| set_field(hash, field, value, &limits, cutoff_ms)).count()
    })?;
    cx.touch(key, || pairs.iter().map(|[field, _]| Touch::element(field)));
    Ok(new)
}

fn hset(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let new = set_pairs(cx, args, "hset")?;
    out.len(new);
    Ok(())
}

fn hmset(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    set_pairs(cx, args, "hmset")?;
    out.ok();
    Ok(())
}

fn hsetnx(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, field, value) = (args.next()?, args.next()?, args.next()?);
    let cutoff_ms = cx.cutoff_ms();
    let set = cx.collection::<Hash>(key)?.is_none_or(|hash| hash.get(field, cutoff_ms).is_none());
    if set {
        let limits = HashLimits::new(cx.group());
        cx.edit_or_create(key, SET, |hash: &mut Hash| set_field(hash, field, value, &limits, cutoff_ms))?;
        cx.touch_elements(key, &[field]);
    }
    out.int(i64::from(set));
    Ok(())
}

fn hget(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, field) = (args.next()?, args.next()?);
    out.bulk_or_null(Live::open(cx, key)?.and_then(|hash| hash.get(field)).map(|entry| entry.value));
    Ok(())
}

fn hmget(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let hash = Live::open(cx, args.next()?)?;
    out.array(args.remaining());
    for field in args.rest() {
        out.bulk_or_null(hash.and_then(|hash| hash.get(field)).map(|entry| entry.value));
    }
    Ok(())
}

fn hexists(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, field) = (args.next()?, args.next()?);
    out.int(i64::from(Live::open(cx, key)?.is_some_and(|hash| hash.get(field).is_some())));
    Ok(())
}

fn hlen(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let len = Live::open(cx, args.next()?)?.map_or(0, |hash| hash.len(out.meter()));
    out.len(len);
    Ok(())
}

/// Fields that have expired are counted one by one.
fn hlen_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    view.steps_of_expired(db, args[1])
}

fn hstrlen(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, field) = (args.next()?, args.next()?);
    out.len(Live::open(cx, key)?.and_then(|hash| hash.get(field)).map_or(0, |entry| entry.value.len()));
    Ok(())
}

fn hgetall(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let hash = Live::open(cx, args.next()?)?;
    let len = hash.map_or(0, |hash| hash.len(out.meter()));
    out.map(len);
    for entry in hash.into_iter().flat_map(Live::iter) {
        out.bulk(entry.name);
        out.bulk(entry.value);
    }
    Ok(())
}

fn hkeys(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let hash = Live::open(cx, args.next()?)?;
    let len = hash.map_or(0, |hash| hash.len(out.meter()));
    out.array(len);
    hash.into_iter().flat_map(Live::iter).for_each(|entry| out.bulk(entry.name));
    Ok(())
}

fn hvals(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let hash = Live::open(cx, args.next()?)?;
    let len = hash.map_or(0, |hash| hash.len(out.meter()));
    out.array(len);
    hash.into_iter().flat_map(Live::iter).for_each(|entry| out.bulk(entry.value));
    Ok(())
}

/// Deletes fields, and returns how many existed.
fn delete_fields(cx: &mut WriteCx<'_>, key: &[u8], fields: &[&[u8]]) -> Result<usize, CmdError> {
    let cutoff_ms = cx.cutoff_ms();
    let limits = HashLimits::new(cx.group());
    let hash = cx.collection::<Hash>(key)?;
    let mut index = hash.and_then(|hash| hash.indexed(fields.len(), &limits));
    let any = |hash: HashRef<'_>| fields.iter().any(|field| hash.get(field, cutoff_ms).is_some());
    if !index.as_ref().map(Hash::get_ref).or(hash).is_some_and(any) {
        return Ok(0);
    }
    let removed = cx.edit(key, DELETED, |hash: &mut Hash| {
        let mut exists = |field: &[u8]| index.as_mut().is_none_or(|index| index.remove(field).is_some());
        let mut remove = |field: &[u8]| exists(field) && hash.remove(field).is_some_and(|end| end > cutoff_ms);
        fields.iter().filter(|field| remove(field)).count()
    })?;
    cx.touch_elements(key, fields);
    Ok(removed.unwrap_or(0))
}

fn hdel(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let removed = delete_fields(cx, args.next()?, args.rest())?;
    out.len(removed);
    Ok(())
}

fn hincrby(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, field, by) = (args.next()?, args.next()?, args.int()?);
    let limits = HashLimits::new(cx.group());
    let (old, end) = match cx.collection::<Hash>(key)?.and_then(|hash| hash.get(field, cx.cutoff_ms())) {
        Some(Entry { value, end, .. }) => {
            (number::parse_int(value).ok_or(CmdError::fixed("ERR hash value is not an integer"))?, end)
        }
        None => (0, NEVER),
    };
    let sum = old.checked_add(by).ok_or(CmdError::OVERFLOW)?;
    let mut digits = [0; number::INT_LEN];
    let entry = Entry { name: field, value: number::write_int(sum, &mut digits), end };
    cx.edit_or_create(key, Event::hash("hincrby"), |hash: &mut Hash| hash.insert(entry, &limits))?;
    cx.touch(key, || [Touch::Increment(field.to_vec(), Some(by))]);
    out.int(sum);
    Ok(())
}

fn hincrbyfloat(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, field) = (args.next()?, args.next()?);
    let by = LongDouble::parse_metered(args.next()?, out.meter()).ok_or(CmdError::NOT_FLOAT)?;
    if !by.is_finite() {
        return Err(CmdError::fixed("ERR value is NaN or Infinity"));
    }
    let limits = HashLimits::new(cx.group());
    let (old, end) = match cx.collection::<Hash>(key)?.and_then(|hash| hash.get(field, cx.cutoff_ms())) {
        Some(Entry { value, end, .. }) => (
            LongDouble::parse_metered(value, out.meter()).ok_or(CmdError::fixed("ERR hash value is not a float"))?,
            end,
        ),
        None => (LongDouble::from_int(0), NEVER),
    };
    let sum = old.plus(by).ok_or(CmdError::NAN_OR_INF)?.to_text();
    cx.reserve(sum.len())?;
    let entry = Entry { name: field, value: sum.as_bytes(), end };
    cx.edit_or_create(key, Event::hash("hincrbyfloat"), |hash: &mut Hash| hash.insert(entry, &limits))?;
    cx.touch(key, || [Touch::Increment(field.to_vec(), None)]);
    out.bulk(sum.as_bytes());
    Ok(())
}

fn hscan(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let from = scan::cursor(args.next()?)?;
    // Redis parses the options only if the key exists.
    let Some(hash) = Live::open(cx, key)? else {
        scan::head(out, 0, 0);
        return Ok(());
    };
    let options = scan::Options::parse(args, scan::Scanned::Hash, cx.group().level)?;
    let mut found = Vec::new();
    options.charge(hash.all().len(), out.meter())?;
    let next = hash.all().scan(from, options.count, |entry| {
        if options.matches(entry.name, out.meter()) && hash.shows(&entry) {
            found.push(entry.name);
            found.extend((!options.only_names).then_some(entry.value));
        }
    });
    scan::head(out, next, found.len());
    found.iter().for_each(|part| out.bulk(part));
    Ok(())
}

const KEY: Arg = Arg::key("key", 0);
const FIELD: Arg = Arg::string("field");
const PAIRS: Arg = Arg::block("data", &[FIELD, Arg::string("value")]).multiple();

const fn hash(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    let meta = Meta { name, arity, group: Group::Hash, acl: acl::HASH, ..meta };
    Command { meta, handler, subcommands: &[] }
}

/// The commands on hashes.
pub static COMMANDS: &[Command<Handler>] = &[
    hash(
        "hdel",
        -3,
        Handler::Write(hdel),
        Meta {
            summary: "Deletes fields of a hash, and the key with the last field.",
            since: "2.0.0",
            complexity: "O(N) for N fields",
            work: Work::Arguments,
            flags: flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::DELETE)],
            args: &[KEY, FIELD.multiple()],
            history: &[("2.4.0", "Accepts several `field` arguments.")],
            ..Meta::BASE
        },
    ),
    hash(
        "hexists",
        3,
        Handler::Read(hexists),
        Meta {
            summary: "Returns whether a field exists in a hash.",
            since: "2.0.0",
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RO)],
            args: &[KEY, FIELD],
            ..Meta::BASE
        },
    ),
    hash(
        "hget",
        3,
        Handler::Read(hget),
        Meta {
            summary: "Returns the value of a field.",
            since: "2.0.0",
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[KEY, FIELD],
            ..Meta::BASE
        },
    ),
    hash(
        "hgetall",
        2,
        Handler::Read(hgetall),
        Meta {
            summary: "Returns all fields of a hash with their values.",
            since: "2.0.0",
            complexity: "O(N) for a hash of N fields",
            work: Work::Values,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[KEY],
            tips: &["nondeterministic_output_order"],
            ..Meta::BASE
        },
    ),
    hash(
        "hincrby",
        4,
        Handler::Write(hincrby),
        Meta {
            summary: "Increments the integer value of a field by a number; a missing field counts as 0.",
            since: "2.0.0",
            flags: flag::DENYOOM | flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE)],
            args: &[KEY, FIELD, Arg::int("increment")],
            ..Meta::BASE
        },
    ),
    hash(
        "hincrbyfloat",
        4,
        Handler::Write(hincrbyfloat),
        Meta {
            summary: "Increments the value of a field by a floating-point number; a missing field counts as 0.",
            since: "2.6.0",
            flags: flag::DENYOOM | flag::FAST,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE)],
            args: &[KEY, FIELD, Arg::double("increment")],
            record: Record::Field,
            ..Meta::BASE
        },
    ),
    hash(
        "hkeys",
        2,
        Handler::Read(hkeys),
        Meta {
            summary: "Returns the names of all fields of a hash.",
            since: "2.0.0",
            complexity: "O(N) for a hash of N fields",
            work: Work::Values,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[KEY],
            tips: &["nondeterministic_output_order"],
            ..Meta::BASE
        },
    ),
    hash(
        "hlen",
        2,
        Handler::Read(hlen),
        Meta {
            summary: "Returns the number of fields in a hash.",
            since: "2.0.0",
            work: Work::Of(hlen_steps),
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RO)],
            args: &[KEY],
            ..Meta::BASE
        },
    ),
    hash(
        "hmget",
        -3,
        Handler::Read(hmget),
        Meta {
            summary: "Returns the values of several fields.",
            since: "2.0.0",
            complexity: "O(N) for N fields",
            work: Work::Arguments,
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[KEY, FIELD.multiple()],
            ..Meta::BASE
        },
    ),
    hash(
        "hmset",
        -4,
        Handler::Write(hmset),
        Meta {
            summary: "Sets the values of several fields.",
            since: "2.0.0",
            complexity: "O(N) for N fields",
            work: Work::Arguments,
            flags: flag::DENYOOM | flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::UPDATE)],
            args: &[KEY, PAIRS],
            deprecated: Some(Deprecated { since: "4.0.0", replaced_by: "`HSET` with several pairs" }),
            ..Meta::BASE
        },
    ),
    hash(
        "hrandfield",
        -2,
        Handler::Read(hrandfield),
        Meta {
            summary: "Returns one or more random fields of a hash.",
            since: "6.2.0",
            complexity: "O(N) for N returned fields",
            work: Work::Of(hrandfield_steps),
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[
                KEY,
                Arg::block("options", &[Arg::int("count"), Arg::word("withvalues", "WITHVALUES").optional()])
                    .optional(),
            ],
            tips: &["nondeterministic_output"],
            ..Meta::BASE
        },
    ),
    hash(
        "hscan",
        -3,
        Handler::Read(hscan),
        Meta {
            summary: "Iterates over the fields of a hash.",
            since: "2.8.0",
            complexity: "O(1) for each call, O(N) for a complete iteration over N fields",
            work: Work::Of(scan::steps_of_elements),
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[
                KEY,
                Arg::int("cursor"),
                Arg::pattern("pattern").token("MATCH").optional(),
                Arg::int("count").token("COUNT").optional(),
                Arg::word("novalues", "NOVALUES").optional().since("7.4.0"),
            ],
            tips: &["nondeterministic_output"],
            history: &[("7.4.0", "Accepts `NOVALUES`.")],
            ..Meta::BASE
        },
    ),
    hash(
        "hset",
        -4,
        Handler::Write(hset),
        Meta {
            summary: "Sets the values of fields and returns how many fields are new.",
            since: "2.0.0",
            complexity: "O(N) for N fields",
            work: Work::Arguments,
            flags: flag::DENYOOM | flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::UPDATE)],
            args: &[KEY, PAIRS],
            history: &[("4.0.0", "Accepts several `field` and `value` pairs.")],
            ..Meta::BASE
        },
    ),
    hash(
        "hsetnx",
        4,
        Handler::Write(hsetnx),
        Meta {
            summary: "Sets a field only if it does not exist.",
            since: "2.0.0",
            flags: flag::DENYOOM | flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::INSERT)],
            args: &[KEY, FIELD, Arg::string("value")],
            ..Meta::BASE
        },
    ),
    hash(
        "hstrlen",
        3,
        Handler::Read(hstrlen),
        Meta {
            summary: "Returns the length of a field's value in bytes.",
            since: "3.2.0",
            flags: flag::FAST,
            keys: &[KeySpec::one(key::RO)],
            args: &[KEY, FIELD],
            ..Meta::BASE
        },
    ),
    hash(
        "hvals",
        2,
        Handler::Read(hvals),
        Meta {
            summary: "Returns the values of all fields of a hash.",
            since: "2.0.0",
            complexity: "O(N) for a hash of N fields",
            work: Work::Values,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[KEY],
            tips: &["nondeterministic_output_order"],
            ..Meta::BASE
        },
    ),
];
