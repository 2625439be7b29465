//! Commands on whole databases.

use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::meter::cost;
use crate::base::number;
use crate::base::reply::ReplyBuf;
use crate::commands::record::record_key;
use crate::cx::{ReadCx, WriteCx};
use crate::spec::{Arg, Command, Group, Handler, Join, Meta, Sharding, Wakes, Work, acl, flag};

fn dbsize(cx: &ReadCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    cx.enter_all();
    out.int(cx.len() as i64);
    Ok(())
}

/// Parses the optional SYNC or ASYNC. Memory is always freed in the background.
fn flush_option(args: &mut Args<'_>) -> Result<(), CmdError> {
    match args.optional() {
        None => Ok(()),
        Some(word) if (is(word, "sync") || is(word, "async")) && args.is_empty() => Ok(()),
        Some(_) => Err(CmdError::SYNTAX),
    }
}

/// A reader of the change log runs no rules of event streams. So the log has the command, and then the keys that it has
/// kept. Each of the `sets` has databases that were replaced together.
fn record_kept_keys(cx: &mut WriteCx<'_>, args: &Args<'_>, sets: &[&[u16]]) {
    if !cx.is_recording() {
        return;
    }

    let kept = Vec::from_iter(sets.iter().flat_map(|databases| cx.kept_keys(databases)));
    if !kept.is_empty() {
        cx.record(args.all());
        kept.iter().for_each(|(db, key)| record_key(&mut cx.in_db(*db), key));
    }
}

fn flushdb(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    flush_option(args)?;
    cx.flush_db();
    record_kept_keys(cx, args, &[&[cx.db()]]);
    out.ok();
    Ok(())
}

fn flushall(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    flush_option(args)?;
    out.meter().charge_each(cx.databases().into(), cost::CHANGE)?;
    for db in 0..cx.databases() {
        cx.in_db(db).flush_db();
    }
    let databases = Vec::from_iter(0..cx.databases());
    record_kept_keys(cx, args, &Vec::from_iter(databases.chunks(1)));
    out.ok();
    Ok(())
}

fn swapdb(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let number = |arg: &[u8], error| number::parse_int(arg).and_then(|n| i32::try_from(n).ok()).ok_or(error);
    let one = number(args.next()?, CmdError::fixed("ERR invalid first DB index"))?;
    let other = number(args.next()?, CmdError::fixed("ERR invalid second DB index"))?;
    let within = |n: i32| u16::try_from(n).ok().filter(|n| *n < cx.databases()).ok_or(CmdError::DB_RANGE);
    let (one, other) = (within(one)?, within(other)?);
    if one != other {
        // A swap visits all marks of watched keys for each database.
        let visits = 2 * cx.watch_marks();
        out.meter().charge_each(visits, cost::VISIT)?;
        cx.swap_dbs(one, other);
        cx.charge_spent_work(visits as u64, out.meter());
        record_kept_keys(cx, args, &[&[one, other]]);
    }
    out.ok();
    Ok(())
}

static FLUSH_TYPE: &[Arg] = &[Arg::word("async", "ASYNC").since("4.0.0"), Arg::word("sync", "SYNC").since("6.2.0")];

static FLUSH_ARGS: &[Arg] = &[Arg::one_of("flush-type", FLUSH_TYPE).optional()];

const fn server(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    let meta = Meta { name, arity, group: Group::Server, acl: acl::KEYSPACE | meta.acl, ..meta };
    Command { meta, handler, subcommands: &[] }
}

/// The commands on whole databases.
pub static COMMANDS: &[Command<Handler>] = &[
    server(
        "dbsize",
        1,
        Handler::Read(dbsize),
        Meta {
            summary: "Returns the number of keys in the selected database.",
            flags: flag::FAST,
            tips: &["request_policy:all_shards", "response_policy:agg_sum"],
            sharding: Sharding::Database(Join::Sum),
            ..Meta::BASE
        },
    ),
    server(
        "flushall",
        -1,
        Handler::Write(flushall),
        Meta {
            summary: "Deletes all keys of all databases.",
            complexity: "O(N) for N keys in all databases",
            work: Work::Arguments,
            flags: flag::REPEATABLE,
            acl: acl::DANGEROUS,
            args: FLUSH_ARGS,
            tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
            history: &[("4.0.0", "Accepts `ASYNC`."), ("6.2.0", "Accepts `SYNC`.")],
            wakes: Wakes::Any,
            ..Meta::BASE
        },
    ),
    server(
        "flushdb",
        -1,
        Handler::Write(flushdb),
        Meta {
            summary: "Deletes all keys of the selected database.",
            complexity: "O(N) for N keys in the database",
            work: Work::Arguments,
            flags: flag::REPEATABLE,
            acl: acl::DANGEROUS,
            args: FLUSH_ARGS,
            tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
            history: &[("4.0.0", "Accepts `ASYNC`."), ("6.2.0", "Accepts `SYNC`.")],
            wakes: Wakes::Any,
            ..Meta::BASE
        },
    ),
    server(
        "swapdb",
        3,
        Handler::Write(swapdb),
        Meta {
            summary: "Swaps two databases.",
            since: "4.0.0",
            complexity: "O(N) for N clients that watch keys of either database",
            work: Work::Grows,
            flags: flag::FAST | flag::REPEATABLE,
            acl: acl::DANGEROUS,
            args: &[Arg::int("index1"), Arg::int("index2")],
            wakes: Wakes::Any,
            ..Meta::BASE
        },
    ),
];
