//! Ranges by position, score and name: the ZRANGE and ZREMRANGE families.

use std::ops::{Bound, Range};

use super::{KEY, Scores, Stored, WITH_SCORES, event, put_entries, remove_range, seen, zset};
use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::meter::Meter;
use crate::base::number;
use crate::base::reply::ReplyBuf;
use crate::cx::{ReadCx, WriteCx};
use crate::effects::Event;
use crate::spec::{Arg, Command, Deprecated, Handler, KeySpec, Meta, Work, flag, key};
use crate::state::view::View;
use crate::types::zset::{Entry, ZSet, ZSetRef};

/// What the bounds of a range refer to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Name,
}

/// The end of a lexicographical range.
#[derive(Clone, Copy)]
pub(super) enum Name<'a> {
    /// `-`, before every name.
    First,
    /// `+`, after every name.
    Last,
    At(Bound<&'a [u8]>),
}

/// The bounds of a range.
pub(super) enum Bounds<'a> {
    Ranks(i64, i64),
    Scores(Bound<f64>, Bound<f64>),
    Names(Name<'a>, Name<'a>),
}

/// As in Redis, this is what C's strtod accepts, and nothing counts as 0.
fn score(text: &[u8]) -> Option<Bound<f64>> {
    let (text, bound): (_, fn(f64) -> Bound<f64>) = match text {
        [b'(', rest @ ..] => (rest, Bound::Excluded),
        _ => (text, Bound::Included),
    };
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    let digits = text.trim_ascii_start();
    if text.is_empty() { Some(bound(0.0)) } else { number::strtod(digits).map(bound) }
}

fn name(text: &[u8]) -> Option<Name<'_>> {
    match text {
        [b'-'] | [b'-', 0, ..] => Some(Name::First),
        [b'+'] | [b'+', 0, ..] => Some(Name::Last),
        [b'(', name @ ..] => Some(Name::At(Bound::Excluded(name))),
        [b'[', name @ ..] => Some(Name::At(Bound::Included(name))),
        _ => None,
    }
}

impl<'a> Bounds<'a> {
    fn ranks(start: &[u8], stop: &[u8]) -> Result<Self, CmdError> {
        let rank = |text| number::parse_int(text).ok_or(CmdError::NOT_INTEGER);
        Ok(Self::Ranks(rank(start)?, rank(stop)?))
    }

    fn scores(min: &[u8], max: &[u8]) -> Result<Self, CmdError> {
        let bounds = score(min).zip(score(max)).ok_or(CmdError::fixed("ERR min or max is not a float"))?;
        Ok(Self::Scores(bounds.0, bounds.1))
    }

    fn names(min: &'a [u8], max: &'a [u8]) -> Result<Self, CmdError> {
        let wrong = CmdError::fixed("ERR min or max not valid string range item");
        let bounds = name(min).zip(name(max)).ok_or(wrong)?;
        Ok(Self::Names(bounds.0, bounds.1))
    }

    pub(super) fn parse(by: By, min: &'a [u8], max: &'a [u8]) -> Result<Self, CmdError> {
        match by {
            By::Rank => Self::ranks(min, max),
            By::Score => Self::scores(min, max),
            By::Name => Self::names(min, max),
        }
    }

    /// The positions of the members in the range.
    pub(super) fn positions(&self, set: ZSetRef<'_>) -> Range<usize> {
        match self {
            Self::Ranks(start, stop) => {
                let len = set.len() as i64;
                let at = |rank: &i64| if *rank < 0 { rank + len } else { *rank };
                let (start, stop) = (at(start).max(0), at(stop).min(len - 1));
                if start > stop { 0..0 } else { start as usize..stop as usize + 1 }
            }
            Self::Scores(min, max) => set.by_score((*min, *max)),
            Self::Names(min, max) => {
                let position = |name: &Name<'_>, as_end: bool| match name {
                    Name::First => 0,
                    Name::Last => set.len(),
                    Name::At(Bound::Included(name)) => set.position_of_name(name, as_end),
                    Name::At(Bound::Excluded(name)) => set.position_of_name(name, !as_end),
                    Name::At(Bound::Unbounded) => unreachable!("no text has this meaning"),
                };
                let start = position(min, false);
                start..position(max, true).max(start)
            }
        }
    }
}

/// What the name of a command fixes: the meaning of its bounds, and the direction.
type Kind = (Option<By>, Option<bool>);

const ANY: usize = 0;
const REVERSE: usize = 1;
const BY_SCORE: usize = 2;
const REVERSE_BY_SCORE: usize = 3;
const BY_NAME: usize = 4;
const REVERSE_BY_NAME: usize = 5;

static KINDS: [Kind; 6] = [
    (None, None),
    (Some(By::Rank), Some(true)),
    (Some(By::Score), Some(false)),
    (Some(By::Score), Some(true)),
    (Some(By::Name), Some(false)),
    (Some(By::Name), Some(true)),
];

/// A parsed call of the ZRANGE family.
struct Query<'a> {
    key: &'a [u8],
    bounds: Bounds<'a>,
    reverse: bool,
    with_scores: bool,
    offset: i64,
    count: i64,
}

impl<'a> Query<'a> {
    fn parse(args: &mut Args<'a>, (mut by, mut reverse): Kind, stores: bool) -> Result<Self, CmdError> {
        const LIMIT: CmdError =
            CmdError::fixed("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX");
        const NO_SCORES: CmdError =
            CmdError::fixed("ERR syntax error, WITHSCORES not supported in combination with BYLEX");
        let (key, min, max) = (args.next()?, args.next()?, args.next()?);
        let (mut with_scores, mut offset, mut count) = (false, 0, -1);
        while !args.is_empty() {
            if !stores && args.keyword("WITHSCORES") {
                with_scores = true;
            } else if args.remaining() > 2 && args.keyword("LIMIT") {
                (offset, count) = (args.int()?, args.int()?);
            } else if reverse.is_none() && args.keyword("REV") {
                reverse = Some(true);
            } else if by.is_none() && args.keyword("BYLEX") {
                by = Some(By::Name);
            } else if by.is_none() && args.keyword("BYSCORE") {
                by = Some(By::Score);
            } else {
                return Err(CmdError::SYNTAX);
            }
        }
        let (by, reverse) = (by.unwrap_or(By::Rank), reverse.unwrap_or(false));
        if by == By::Rank && count != -1 {
            return Err(LIMIT);
        }
        if by == By::Name && with_scores {
            return Err(NO_SCORES);
        }
        // Ranks count from the other end instead.
        let (min, max) = if reverse && by != By::Rank { (max, min) } else { (min, max) };
        Ok(Self { key, bounds: Bounds::parse(by, min, max)?, reverse, with_scores, offset, count })
    }

    /// The positions of the members to return.
    fn positions(&self, set: ZSetRef<'_>) -> Range<usize> {
        let Range { start, end } = self.bounds.positions(set);
        if let Bounds::Ranks(..) = self.bounds {
            return if self.reverse { set.len() - end..set.len() - start } else { start..end };
        }
        let Ok(skipped) = usize::try_from(self.offset) else { return 0..0 };
        let skipped = skipped.min(end - start);
        let count = usize::try_from(self.count).unwrap_or(usize::MAX).min(end - start - skipped);
        if self.reverse { end - skipped - count..end - skipped } else { start + skipped..start + skipped + count }
    }
}

fn range<const KIND: usize>(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let query = Query::parse(args, KINDS[KIND], false)?;
    let Some(set) = cx.collection::<ZSet>(query.key)? else {
        out.array(0);
        return Ok(());
    };
    let found = set.range(query.positions(set));
    let scores = Scores::with(query.with_scores, out);
    if query.reverse {
        put_entries(out, found.rev(), scores)
    } else {
        put_entries(out, found, scores)
    }
    Ok(())
}

fn zrangestore(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let destination = args.next()?;
    let query = Query::parse(args, KINDS[ANY], true)?;
    let found = cx.collection::<ZSet>(query.key)?.map(|set| set.range(query.positions(set)));
    let entries: Vec<Entry<'_>> = found.into_iter().flatten().collect();
    Stored::of(cx, &entries, out.meter())?.put(cx, destination, event("zrangestore"), out)
}

/// The number of members that a call returns or stores.
fn steps(view: &View, db: u16, args: &[&[u8]], kind: Kind, stores: bool) -> u64 {
    let query = Query::parse(&mut Args::new(args, if stores { 2 } else { 1 }), kind, stores);
    let set = query.ok().and_then(|query| Some((seen(view, db, query.key)?, query)));
    set.map_or(0, |(set, query)| query.positions(set).len() as u64)
}

fn range_steps<const KIND: usize>(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    steps(view, db, args, KINDS[KIND], false)
}

fn store_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    steps(view, db, args, KINDS[ANY], true)
}

/// Removes the members in a range.
fn remove(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    bounds: &Bounds<'_>,
    event: Event,
    meter: &mut Meter,
) -> Result<usize, CmdError> {
    let Some(set) = cx.collection::<ZSet>(key)? else { return Ok(0) };
    let (positions, len) = (bounds.positions(set), set.len());
    let removed = positions.len();
    remove_range(cx, key, positions, len, event, meter)?;
    Ok(removed)
}

fn zremrangebyrank(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, bounds) = (args.next()?, Bounds::ranks(args.next()?, args.next()?)?);
    let removed = remove(cx, key, &bounds, event("zremrangebyrank"), out.meter())?;
    out.len(removed);
    Ok(())
}

fn zremrangebyscore(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, bounds) = (args.next()?, Bounds::scores(args.next()?, args.next()?)?);
    let removed = remove(cx, key, &bounds, event("zremrangebyscore"), out.meter())?;
    out.len(removed);
    Ok(())
}

fn zremrangebylex(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, bounds) = (args.next()?, Bounds::names(args.next()?, args.next()?)?);
    let removed = remove(cx, key, &bounds, event("zremrangebylex"), out.meter())?;
    out.len(removed);
    Ok(())
}

fn remove_steps(view: &View, db: u16, args: &[&[u8]], by: By) -> u64 {
    let bounds = Bounds::parse(by, args[2], args[3]).ok();
    let positions = bounds.and_then(|bounds| Some(bounds.positions(seen(view, db, args[1])?)));
    positions.map_or(0, |positions| positions.len() as u64)
}

const READ: &[KeySpec] = &[KeySpec::one(key::RO | key::ACCESS)];
const COMPLEXITY: &str = "O(log(N)+M) for a sorted set of N members, M of them in the range";

const SORT_BY: &[Arg] = &[Arg::word("byscore", "BYSCORE"), Arg::word("bylex", "BYLEX")];
const LIMIT: Arg = Arg::block("limit", &[Arg::int("offset"), Arg::int("count")]).token("LIMIT").optional();

pub(super) const ZRANGE: Command<Handler> = zset(
    "zrange",
    -4,
    Handler::Read(range::<ANY>),
    Meta {
        summary: "Returns the members in a range of indexes, scores or names.",
        since: "1.2.0",
        complexity: COMPLEXITY,
        work: Work::Of(range_steps::<ANY>),
        keys: READ,
        args: &[
            KEY,
            Arg::string("start"),
            Arg::string("stop"),
            Arg::one_of("sortby", SORT_BY).optional().since("6.2.0"),
            Arg::word("rev", "REV").optional().since("6.2.0"),
            LIMIT.since("6.2.0"),
            WITH_SCORES,
        ],
        history: &[("6.2.0", "Accepts `REV`, `BYSCORE`, `BYLEX` and `LIMIT`.")],
        ..Meta::BASE
    },
);

pub(super) const ZRANGESTORE: Command<Handler> = zset(
    "zrangestore",
    -5,
    Handler::Write(zrangestore),
    Meta {
        summary: "Stores a range of members in another key.",
        since: "6.2.0",
        complexity: "O(log(N)+M) for a sorted set of N members, M of them stored",
        work: Work::Of(store_steps),
        flags: flag::DENYOOM | flag::REPEATABLE,
        keys: &[KeySpec::one(key::OW | key::UPDATE), KeySpec::at(2, key::RO | key::ACCESS)],
        args: &[
            Arg::key("dst", 0),
            Arg::key("src", 1),
            Arg::string("min"),
            Arg::string("max"),
            Arg::one_of("sortby", SORT_BY).optional(),
            Arg::word("rev", "REV").optional(),
            LIMIT,
        ],
        ..Meta::BASE
    },
);

/// The commands that ZRANGE replaces.
const fn replaced(replaced_by: &'static str, meta: Meta) -> Meta {
    let deprecated = Some(Deprecated { since: "6.2.0", replaced_by });
    Meta { complexity: COMPLEXITY, keys: READ, deprecated, ..meta }
}

pub(super) const ZREVRANGE: Command<Handler> = zset(
    "zrevrange",
    -4,
    Handler::Read(range::<REVERSE>),
    replaced(
        "`ZRANGE` with the `REV` argument",
        Meta {
            summary: "Returns the members in a range of indexes, in descending order.",
            since: "1.2.0",
            work: Work::Of(range_steps::<REVERSE>),
            args: &[KEY, Arg::int("start"), Arg::int("stop"), WITH_SCORES],
            ..Meta::BASE
        },
    ),
);

pub(super) const ZRANGEBYSCORE: Command<Handler> = zset(
    "zrangebyscore",
    -4,
    Handler::Read(range::<BY_SCORE>),
    replaced(
        "`ZRANGE` with the `BYSCORE` argument",
        Meta {
            summary: "Returns the members in a range of scores.",
            since: "1.0.5",
            work: Work::Of(range_steps::<BY_SCORE>),
            args: &[KEY, Arg::double("min"), Arg::double("max"), WITH_SCORES.since("2.0.0"), LIMIT],
            history: &[("2.0.0", "Accepts `WITHSCORES`.")],
            ..Meta::BASE
        },
    ),
);

pub(super) const ZREVRANGEBYSCORE: Command<Handler> = zset(
    "zrevrangebyscore",
    -4,
    Handler::Read(range::<REVERSE_BY_SCORE>),
    replaced(
        "`ZRANGE` with the `REV` and `BYSCORE` arguments",
        Meta {
            summary: "Returns the members in a range of scores, in descending order.",
            since: "2.2.0",
            work: Work::Of(range_steps::<REVERSE_BY_SCORE>),
            args: &[KEY, Arg::double("max"), Arg::double("min"), WITH_SCORES, LIMIT],
            history: &[("2.1.6", "`min` and `max` can be exclusive.")],
            ..Meta::BASE
        },
    ),
);

pub(super) const ZRANGEBYLEX: Command<Handler> = zset(
    "zrangebylex",
    -4,
    Handler::Read(range::<BY_NAME>),
    replaced(
        "`ZRANGE` with the `BYLEX` argument",
        Meta {
            summary: "Returns the members in a lexicographical range.",
            since: "2.8.9",
            work: Work::Of(range_steps::<BY_NAME>),
            args: &[KEY, Arg::string("min"), Arg::string("max"), LIMIT],
            ..Meta::BASE
        },
    ),
);

pub(super) const ZREVRANGEBYLEX: Command<Handler> = zset(
    "zrevrangebylex",
    -4,
    Handler::Read(range::<REVERSE_BY_NAME>),
    replaced(
        "`ZRANGE` with the `REV` and `BYLEX` arguments",
        Meta {
            summary: "Returns the members in a lexicographical range, in descending order.",
            since: "2.8.9",
            work: Work::Of(range_steps::<REVERSE_BY_NAME>),
            args: &[KEY, Arg::string("max"), Arg::string("min"), LIMIT],
            ..Meta::BASE
        },
    ),
);

/// The commands that remove a range.
const REMOVE: Meta = Meta {
    complexity: "O(log(N)+M) for a sorted set of N members, M of them removed",
    flags: flag::REPEATABLE,
    keys: &[KeySpec::one(key::RW | key::DELETE)],
    ..Meta::BASE
};

pub(super) const ZREMRANGEBYRANK: Command<Handler> = zset(
    "zremrangebyrank",
    4,
    Handler::Write(zremrangebyrank),
    Meta {
        summary: "Removes the members in a range of indexes, and the key with the last member.",
        since: "2.0.0",
        work: Work::Of(|view, db, args| remove_steps(view, db, args, By::Rank)),
        args: &[KEY, Arg::int("start"), Arg::int("stop")],
        ..REMOVE
    },
);

pub(super) const ZREMRANGEBYSCORE: Command<Handler> = zset(
    "zremrangebyscore",
    4,
    Handler::Write(zremrangebyscore),
    Meta {
        summary: "Removes the members in a range of scores, and the key with the last member.",
        since: "1.2.0",
        work: Work::Of(|view, db, args| remove_steps(view, db, args, By::Score)),
        args: &[KEY, Arg::double("min"), Arg::double("max")],
        ..REMOVE
    },
);

pub(super) const ZREMRANGEBYLEX: Command<Handler> = zset(
    "zremrangebylex",
    4,
    Handler::Write(zremrangebylex),
    Meta {
        summary: "Removes the members in a lexicographical range, and the key with the last member.",
        since: "2.8.9",
        work: Work::Of(|view, db, args| remove_steps(view, db, args, By::Name)),
        args: &[KEY, Arg::string("min"), Arg::string("max")],
        ..REMOVE
    },
);
