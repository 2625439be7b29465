//! Commands that read single members or numbers of members, and ZSCAN.

use super::range::{Bounds, By};
use super::{KEY, MEMBER, zset};
use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::meter::cost;
use crate::base::number::{format_double, format_double_17};
use crate::base::reply::ReplyBuf;
use crate::commands::scan;
use crate::cx::ReadCx;
use crate::spec::{Arg, Command, Handler, KeySpec, Meta, Work, flag, key};
use crate::types::zset::{ZSet, ZSetRef};

fn zcard(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.len(cx.collection::<ZSet>(args.next()?)?.map_or(0, ZSetRef::len));
    Ok(())
}

fn put_score(out: &mut ReplyBuf, score: Option<f64>) {
    match score {
        Some(score) => out.double(score),
        None => out.null(),
    }
}

fn zscore(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, member) = (args.next()?, args.next()?);
    put_score(out, cx.collection::<ZSet>(key)?.and_then(|set| set.get(member)));
    Ok(())
}

fn zmscore(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let set = cx.collection::<ZSet>(args.next()?)?;
    out.array(args.remaining());
    args.rest().iter().for_each(|member| put_score(out, set.and_then(|set| set.get(member))));
    Ok(())
}

/// ZRANK and ZREVRANK.
fn rank<const REVERSE: bool>(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, member) = (args.next()?, args.next()?);
    if args.remaining() > 1 {
        return Err(CmdError::arity(if REVERSE { "zrevrank" } else { "zrank" }));
    }
    let with_score = args.keyword("WITHSCORE");
    args.end()?;
    let set = cx.collection::<ZSet>(key)?;
    let found = set.and_then(|set| {
        let (rank, score) = set.rank(member)?;
        Some((if REVERSE { set.len() - 1 - rank } else { rank }, score))
    });
    match found {
        Some((rank, score)) if with_score => {
            out.array(2);
            out.len(rank);
            out.double(score);
        }
        Some((rank, _)) => out.len(rank),
        None if with_score => out.null_array(),
        None => out.null(),
    }
    Ok(())
}

/// ZCOUNT and ZLEXCOUNT.
fn count(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf, by: By) -> Result<(), CmdError> {
    let (key, min, max) = (args.next()?, args.next()?, args.next()?);
    let bounds = Bounds::parse(by, min, max)?;
    out.len(cx.collection::<ZSet>(key)?.map_or(0, |set| bounds.positions(set).len()));
    Ok(())
}

fn zcount(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    count(cx, args, out, By::Score)
}

fn zlexcount(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    count(cx, args, out, By::Name)
}

fn zscan(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let from = scan::cursor(args.next()?)?;
    // Redis parses the options only if the key exists.
    let Some(set) = cx.collection::<ZSet>(key)? else {
        scan::head(out, 0, 0);
        return Ok(());
    };
    let options = scan::Options::parse(args, scan::Scanned::SortedSet, cx.group().level)?;
    let mut found = Vec::new();
    options.charge(set.len(), out.meter())?;
    let next = set.scan(from, options.count, |entry| {
        if options.matches(entry.0, out.meter()) {
            found.push(entry);
        }
    });
    if options.only_names {
        scan::head(out, next, found.len());
        found.iter().for_each(|(member, _)| out.bulk(member));
        return Ok(());
    }
    scan::head(out, next, 2 * found.len());
    out.meter().charge_each(if options.only_names { 0 } else { found.len() }, 3 * cost::VISIT)?;
    // In Redis, the text of a score depends on the encoding here, and only here.
    let text = if set.is_packed() { format_double } else { format_double_17 };
    for (member, score) in found {
        out.bulk(member);
        out.bulk(text(score).as_bytes());
    }
    Ok(())
}

const READ: &[KeySpec] = &[KeySpec::one(key::RO | key::ACCESS)];
const BASE: Meta = Meta { flags: flag::FAST, keys: READ, ..Meta::BASE };
/// A command that looks up one place in the order.
const PLACE: Meta = Meta { complexity: "O(log(N)) for a sorted set of N members", work: Work::Arguments, ..BASE };

pub(super) const ZCARD: Command<Handler> = zset(
    "zcard",
    2,
    Handler::Read(zcard),
    Meta {
        summary: "Returns the number of members in a sorted set.",
        since: "1.2.0",
        keys: &[KeySpec::one(key::RO)],
        args: &[KEY],
        ..BASE
    },
);

pub(super) const ZCOUNT: Command<Handler> = zset(
    "zcount",
    4,
    Handler::Read(zcount),
    Meta {
        summary: "Returns the number of members whose scores are in a range.",
        since: "2.0.0",
        args: &[KEY, Arg::double("min"), Arg::double("max")],
        ..PLACE
    },
);

pub(super) const ZLEXCOUNT: Command<Handler> = zset(
    "zlexcount",
    4,
    Handler::Read(zlexcount),
    Meta {
        summary: "Returns the number of members in a lexicographical range.",
        since: "2.8.9",
        args: &[KEY, Arg::string("min"), Arg::string("max")],
        ..PLACE
    },
);

pub(super) const ZMSCORE: Command<Handler> = zset(
    "zmscore",
    -3,
    Handler::Read(zmscore),
    Meta {
        summary: "Returns the scores of several members.",
        since: "6.2.0",
        complexity: "O(N) for N members to look up",
        work: Work::Arguments,
        args: &[KEY, MEMBER.multiple()],
        ..BASE
    },
);

const RANK: Meta = Meta {
    since: "2.0.0",
    args: &[KEY, MEMBER, Arg::word("withscore", "WITHSCORE").optional()],
    history: &[("7.2.0", "Accepts `WITHSCORE`.")],
    ..PLACE
};

pub(super) const ZRANK: Command<Handler> = zset(
    "zrank",
    -3,
    Handler::Read(rank::<false>),
    Meta { summary: "Returns the index of a member, in ascending order of scores.", ..RANK },
);

pub(super) const ZREVRANK: Command<Handler> = zset(
    "zrevrank",
    -3,
    Handler::Read(rank::<true>),
    Meta { summary: "Returns the index of a member, in descending order of scores.", ..RANK },
);

pub(super) const ZSCAN: Command<Handler> = zset(
    "zscan",
    -3,
    Handler::Read(zscan),
    Meta {
        summary: "Iterates over the members of a sorted set and their scores.",
        since: "2.8.0",
        complexity: "O(1) for each call, O(N) for a complete iteration over N members",
        work: Work::Of(scan::steps_of_elements),
        keys: READ,
        args: &[
            KEY,
            Arg::int("cursor"),
            Arg::pattern("pattern").token("MATCH").optional(),
            Arg::int("count").token("COUNT").optional(),
            Arg::word("noscores", "NOSCORES").optional().since("8.0.0"),
        ],
        tips: &["nondeterministic_output"],
        history: &[("8.0.0", "Accepts `NOSCORES`, as Valkey does.")],
        ..Meta::BASE
    },
);

pub(super) const ZSCORE: Command<Handler> = zset(
    "zscore",
    3,
    Handler::Read(zscore),
    Meta { summary: "Returns the score of a member.", since: "1.2.0", args: &[KEY, MEMBER], ..BASE },
);
