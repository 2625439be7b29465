//! ZADD, ZINCRBY and ZREM.

use super::{KEY, MEMBER, event, zset};
use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::number;
use crate::base::reply::ReplyBuf;
use crate::cx::{Touch, WriteCx};
use crate::spec::{Arg, Command, Handler, KeySpec, Meta, Work, flag, key};
use crate::types::traits::ELEMENT;
use crate::types::zset::{Entry, ZSet, ZSetLimits};

/// The options of ZADD.
#[derive(Clone, Copy, Default)]
pub(super) struct Options {
    /// NX and XX: only new members, only existing ones.
    pub(super) new: bool,
    pub(super) existing: bool,
    /// GT and LT: change a score only to a greater or to a less one.
    greater: bool,
    less: bool,
    /// CH: count changed scores, too.
    changes: bool,
    /// INCR: add to the score.
    add: bool,
}

impl Options {
    /// Takes the options of ZADD that the command has.
    pub(super) fn parse(&mut self, args: &mut Args<'_>, known: &[&str]) {
        while let Some(option) = [
            ("NX", &mut self.new),
            ("XX", &mut self.existing),
            ("GT", &mut self.greater),
            ("LT", &mut self.less),
            ("CH", &mut self.changes),
            ("INCR", &mut self.add),
        ]
        .into_iter()
        .filter(|(word, _)| known.contains(word))
        .find_map(|(word, option)| args.keyword(word).then_some(option))
        {
            *option = true;
        }
    }

    fn check(&self, members: usize) -> Result<(), CmdError> {
        if self.new && self.existing {
            return Err(CmdError::fixed("ERR XX and NX options at the same time are not compatible"));
        }
        if self.greater && self.less || self.new && (self.greater || self.less) {
            return Err(CmdError::fixed("ERR GT, LT, and/or NX options at the same time are not compatible"));
        }
        if self.add && members > 1 {
            return Err(CmdError::fixed("ERR INCR option supports a single increment-element pair"));
        }
        Ok(())
    }

    /// The new score of a member with the score `old`, or `None` if the options exclude it.
    fn score(&self, old: Option<f64>, given: f64) -> Result<Option<f64>, CmdError> {
        let Some(old) = old else {
            return Ok((!self.existing).then_some(given));
        };
        if self.new {
            return Ok(None);
        }
        let score = if self.add { old + given } else { given };
        if score.is_nan() {
            return Err(CmdError::fixed("ERR resulting score is not a number (NaN)"));
        }
        let excluded = self.less && score >= old || self.greater && score <= old;
        Ok((!excluded).then_some(score))
    }
}

fn entry<'a>([score, member]: &[&'a [u8]; 2]) -> Option<Entry<'a>> {
    Some((member, number::parse_double(score)?))
}

/// ZADD and ZINCRBY.
fn parse_and_add(
    cx: &mut WriteCx<'_>,
    args: &mut Args<'_>,
    out: &mut ReplyBuf,
    mut options: Options,
) -> Result<(), CmdError> {
    let key = args.next()?;
    if !matches!(args.all(), [_, _, [b'0'..=b'9', ..], ..]) {
        options.parse(args, &["NX", "XX", "GT", "LT", "CH", "INCR"]);
    }
    let (pairs, odd) = args.rest().as_chunks::<2>();
    if pairs.is_empty() || !odd.is_empty() {
        return Err(CmdError::SYNTAX);
    }
    options.check(pairs.len())?;
    let entries: Option<Vec<Entry<'_>>> = pairs.iter().map(entry).collect();
    add(cx, key, options, &entries.ok_or(CmdError::NOT_FLOAT)?, out)
}

/// Adds entries to a sorted set, or changes their scores.
pub(super) fn add(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    options: Options,
    entries: &[Entry<'_>],
    out: &mut ReplyBuf,
) -> Result<(), CmdError> {
    let set = cx.collection::<ZSet>(key)?;
    let (mut first_change, mut last) = (None, None);
    for (at, (member, given)) in entries.iter().enumerate() {
        let old = set.and_then(|set| set.get(member));
        last = options.score(old, *given)?;
        if last.is_some() && last != old {
            first_change = Some((at, old));
            break;
        }
    }
    // A score that stays is written again, so that its member survives a concurrent removal.
    let mut touches = Vec::new();
    for (member, given) in entries.iter().take_while(|_| cx.has_sites()) {
        if options.score(set.and_then(|set| set.get(member)), *given)?.is_some() {
            touches.push(if options.add { Touch::Increment(member.to_vec(), None) } else { Touch::element(member) });
        }
    }
    let (mut added, mut changed) = (0, 0);
    if let Some((first, first_old)) = first_change {
        cx.reserve(entries.len() * ELEMENT)?;
        let limits = ZSetLimits::new(cx.group());
        let event = event(if options.add { "zincr" } else { "zadd" });
        cx.edit_or_create(key, event, |set: &mut ZSet| {
            set.expect(entries.len(), &limits);
            for (at, (member, given)) in entries.iter().enumerate().skip(first) {
                let old = if at == first { first_old } else { set.get_ref().get(member) };
                // Only a single increment can fail, and that one did not.
                let new = options.score(old, *given).ok().flatten().filter(|new| old != Some(*new));
                if let Some(new) = new {
                    set.insert(member, new, &limits);
                    *if old.is_none() { &mut added } else { &mut changed } += 1;
                }
            }
        })?;
    }
    cx.touch(key, || touches);
    match (options.add, last) {
        (false, _) => out.len(if options.changes { added + changed } else { added }),
        (true, Some(score)) => out.double(score),
        (true, None) => out.null(),
    }
    Ok(())
}

fn zadd(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    parse_and_add(cx, args, out, Options::default())
}

fn zincrby(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    parse_and_add(cx, args, out, Options { add: true, ..Options::default() })
}

fn zrem(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let members = args.rest();
    let any = cx.collection::<ZSet>(key)?.is_some_and(|set| members.iter().any(|member| set.get(member).is_some()));
    let removed = match any {
        true => {
            cx.edit(key, event("zrem"), |set: &mut ZSet| members.iter().filter(|member| set.remove(member)).count())?
        }
        false => None,
    };
    cx.touch_elements(key, if any { members } else { &[] });
    out.len(removed.unwrap_or(0));
    Ok(())
}

const CONDITION: &[Arg] = &[Arg::word("nx", "NX"), Arg::word("xx", "XX")];
const COMPARISON: &[Arg] = &[Arg::word("gt", "GT"), Arg::word("lt", "LT")];

pub(super) const ZADD: Command<Handler> = zset(
    "zadd",
    -4,
    Handler::Write(zadd),
    Meta {
        summary: "Adds members to a sorted set, or changes their scores.",
        since: "1.2.0",
        complexity: "O(log(N)) for each member, for a sorted set of N members",
        work: Work::Arguments,
        flags: flag::DENYOOM | flag::FAST | flag::REPEATABLE,
        keys: &[KeySpec::one(key::RW | key::UPDATE)],
        args: &[
            KEY,
            Arg::one_of("condition", CONDITION).optional().since("3.0.2"),
            Arg::one_of("comparison", COMPARISON).optional().since("6.2.0"),
            Arg::word("change", "CH").optional().since("3.0.2"),
            Arg::word("increment", "INCR").optional().since("3.0.2"),
            Arg::block("data", &[Arg::double("score"), MEMBER]).multiple(),
        ],
        history: &[
            ("2.4.0", "Accepts several members."),
            ("3.0.2", "Accepts `XX`, `NX`, `CH` and `INCR`."),
            ("6.2.0", "Accepts `GT` and `LT`."),
        ],
        ..Meta::BASE
    },
);

pub(super) const ZINCRBY: Command<Handler> = zset(
    "zincrby",
    4,
    Handler::Write(zincrby),
    Meta {
        summary: "Increments the score of a member; a missing member counts as 0.",
        since: "1.2.0",
        complexity: "O(log(N)) for a sorted set of N members",
        work: Work::Arguments,
        flags: flag::DENYOOM | flag::FAST | flag::REPEATABLE,
        keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE)],
        args: &[KEY, Arg::int("increment"), MEMBER],
        ..Meta::BASE
    },
);

pub(super) const ZREM: Command<Handler> = zset(
    "zrem",
    -3,
    Handler::Write(zrem),
    Meta {
        summary: "Removes members from a sorted set, and the key with the last member.",
        since: "1.2.0",
        complexity: "O(M*log(N)) for M members to remove from a sorted set of N members",
        work: Work::Arguments,
        flags: flag::FAST | flag::REPEATABLE,
        keys: &[KeySpec::one(key::RW | key::DELETE)],
        args: &[KEY, MEMBER.multiple()],
        history: &[("2.4.0", "Accepts several members.")],
        ..Meta::BASE
    },
);
