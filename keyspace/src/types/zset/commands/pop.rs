//! ZPOPMIN, ZPOPMAX and ZMPOP.

use super::{KEY, Scores, event, put_entries, remove_range, zset};
use crate::base::args::{self, Args};
use crate::base::error::CmdError;
use crate::base::number;
use crate::base::reply::{Proto, ReplyBuf};
use crate::cx::WriteCx;
use crate::spec::{Arg, Command, Handler, KeySpec, Meta, Work, flag, key};
use crate::state::view::View;
use crate::types::zset::{Entry, ZSet};

/// An end of a sorted set.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    Min,
    Max,
}

/// Removes up to `count` members from one end of the first sorted set among these keys. Passes its key and the members
/// to `reply` before it removes them. Returns false if no key exists.
pub(crate) fn pop(
    cx: &mut WriteCx<'_>,
    keys: &[&[u8]],
    end: End,
    count: usize,
    out: &mut ReplyBuf,
    reply: impl FnOnce(&mut ReplyBuf, &[u8], Vec<Entry<'_>>),
) -> Result<bool, CmdError> {
    for key in keys {
        let Some(set) = cx.collection::<ZSet>(key)? else { continue };
        let (len, count) = (set.len(), count.min(set.len()));
        let positions = if end == End::Min { 0..count } else { len - count..len };
        cx.reserve_reply(set.range(positions.clone()).map(|(member, _)| member.len()).sum())?;
        if let Some(set) = cx.collection::<ZSet>(key)? {
            let found = set.range(positions.clone());
            reply(out, key, if end == End::Min { found.collect() } else { found.rev().collect() });
        }
        let event = event(if end == End::Min { "zpopmin" } else { "zpopmax" });
        remove_range(cx, key, positions, len, event, out.meter())?;
        return Ok(true);
    }
    Ok(false)
}

/// Takes an integer from `least` on.
fn at_least(args: &mut Args<'_>, least: i64, wrong: CmdError) -> Result<usize, CmdError> {
    let number = number::parse_int(args.next()?).filter(|number| *number >= least).ok_or(wrong)?;
    Ok(number as usize)
}

fn pop_one(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf, end: End) -> Result<(), CmdError> {
    let key = args.next()?;
    if args.remaining() > 1 {
        return Err(CmdError::SYNTAX);
    }
    let with_count = !args.is_empty();
    let count = if with_count { at_least(args, 0, CmdError::NOT_POSITIVE)? } else { 1 };
    let scores = if with_count && out.proto() == Proto::Resp3 { Scores::Nested } else { Scores::Flat };
    if !pop(cx, &[key], end, count, out, |out, _, entries| put_entries(out, entries.into_iter(), scores))? {
        out.array(0);
    }
    Ok(())
}

fn zpopmin(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    pop_one(cx, args, out, End::Min)
}

fn zpopmax(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    pop_one(cx, args, out, End::Max)
}

/// The arguments of ZMPOP, and of BZMPOP after its timeout.
pub(crate) struct Many<'a> {
    pub(crate) keys: &'a [&'a [u8]],
    pub(crate) end: End,
    pub(crate) count: usize,
}

impl<'a> Many<'a> {
    pub(crate) fn parse(args: &mut Args<'a>) -> Result<Self, CmdError> {
        let keys = at_least(args, 1, CmdError::fixed("ERR numkeys should be greater than 0"))?;
        let (keys, rest) = args.rest().split_at_checked(keys).ok_or(CmdError::SYNTAX)?;
        let mut args = Args::new(rest, 0);
        let end = match args.next()? {
            word if args::is(word, "MIN") => End::Min,
            word if args::is(word, "MAX") => End::Max,
            _ => return Err(CmdError::SYNTAX),
        };
        let count = match args.remaining() > 1 && args.keyword("COUNT") {
            true => at_least(&mut args, 1, CmdError::fixed("ERR count should be greater than 0"))?,
            false => 1,
        };
        args.end()?;
        Ok(Self { keys, end, count })
    }

    /// Pops the members and returns them with their key. Returns false, without a reply, if no key exists.
    pub(crate) fn pop(&self, cx: &mut WriteCx<'_>, out: &mut ReplyBuf) -> Result<bool, CmdError> {
        pop(cx, self.keys, self.end, self.count, out, |out, key, entries| {
            out.array(2);
            out.bulk(key);
            put_entries(out, entries.into_iter(), Scores::Nested);
        })
    }
}

fn zmpop(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    if !Many::parse(args)?.pop(cx, out)? {
        out.null_array();
    }
    Ok(())
}

fn pop_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let count = args.get(2).and_then(|count| number::parse_int(count)).unwrap_or(1);
    count.unsigned_abs().min(view.steps_of_value(db, args[1]))
}

/// Estimates the work of ZMPOP, in steps. This also fits BZMPOP, once the timeout is removed from its arguments.
pub(crate) fn zmpop_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let Ok(Many { keys, count, .. }) = Many::parse(&mut Args::new(args, 1)) else { return 0 };
    let largest = keys.iter().map(|key| view.steps_of_value(db, key)).max();
    keys.len() as u64 + (count as u64).min(largest.unwrap_or_default())
}

const KEYS: u32 = key::RW | key::ACCESS | key::DELETE;

/// The common metadata of ZPOPMIN and ZPOPMAX.
const ONE: Meta = Meta {
    since: "5.0.0",
    complexity: "O(log(N)*M) for M members to remove from a sorted set of N members",
    work: Work::Of(pop_steps),
    flags: flag::FAST | flag::RETURNS_VALUE | flag::REPEATABLE,
    keys: &[KeySpec::one(KEYS)],
    args: &[KEY, Arg::int("count").optional()],
    ..Meta::BASE
};

pub(super) const ZPOPMAX: Command<Handler> = zset(
    "zpopmax",
    -2,
    Handler::Write(zpopmax),
    Meta { summary: "Removes and returns the members with the highest scores.", ..ONE },
);

pub(super) const ZPOPMIN: Command<Handler> = zset(
    "zpopmin",
    -2,
    Handler::Write(zpopmin),
    Meta { summary: "Removes and returns the members with the lowest scores.", ..ONE },
);

pub(super) const ZMPOP: Command<Handler> = zset(
    "zmpop",
    -4,
    Handler::Write(zmpop),
    Meta {
        summary: "Removes and returns members with the lowest or highest scores from the first non-empty sorted set.",
        since: "7.0.0",
        complexity: "O(K) + O(M*log(N)) for K keys and M members to remove from a sorted set of N members",
        work: Work::Of(zmpop_steps),
        flags: flag::RETURNS_VALUE | flag::REPEATABLE,
        keys: &[KeySpec::counted(1, KEYS)],
        args: &[
            Arg::int("numkeys"),
            KEY.multiple(),
            Arg::one_of("where", &[Arg::word("min", "MIN"), Arg::word("max", "MAX")]),
            Arg::int("count").token("COUNT").optional(),
        ],
        ..Meta::BASE
    },
);
