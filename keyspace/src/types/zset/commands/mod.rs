//! Commands on sorted sets.

mod algebra;
pub(crate) mod geo;
pub(crate) mod pop;
mod random;
mod range;
mod read;
pub(crate) mod show;
mod update;

use std::ops::{Deref, Range};

use crate::base::error::CmdError;
use crate::base::meter::{Meter, cost};
use crate::base::reply::{Proto, ReplyBuf};
use crate::cx::{Touch, Ttl, WriteCx};
use crate::effects::{Event, event};
use crate::spec::{Arg, Command, Group, Handler, Meta, acl};
use crate::state::view::View;
use crate::types::traits::ELEMENT;
use crate::types::value::Variant;
use crate::types::zset::{ZSet, ZSetLimits, ZSetRef};

const fn event(name: &'static str) -> Event {
    Event::new(event::ZSET, name)
}

/// How a reply shows scores.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scores {
    /// Not.
    None,
    /// Each one after its member.
    Flat,
    /// Each one with its member in an array of two.
    Nested,
}

impl Scores {
    /// The form of WITHSCORES in the client's protocol.
    fn with(wanted: bool, out: &ReplyBuf) -> Self {
        match (wanted, out.proto()) {
            (false, _) => Self::None,
            (true, Proto::Resp2) => Self::Flat,
            (true, Proto::Resp3) => Self::Nested,
        }
    }
}

/// Writes an array of members.
pub(crate) fn put_entries<M: Deref<Target = [u8]>>(
    out: &mut ReplyBuf,
    entries: impl ExactSizeIterator<Item = (M, f64)>,
    scores: Scores,
) {
    out.array(if scores == Scores::Flat { 2 * entries.len() } else { entries.len() });
    if out.is_muted() {
        return;
    }
    for (member, score) in entries {
        if scores == Scores::Nested {
            out.array(2);
        }
        out.bulk(&member);
        if scores != Scores::None {
            out.double(score);
        }
    }
}

/// A sorted set that a command is going to store, and the memory that it takes.
struct Stored {
    set: ZSet,
    bytes: usize,
}

impl Stored {
    fn of<M: Deref<Target = [u8]>>(
        cx: &WriteCx<'_>,
        entries: &[(M, f64)],
        meter: &mut Meter,
    ) -> Result<Self, CmdError> {
        let bytes = entries.iter().map(|(member, _)| member.len() + ELEMENT).sum();
        meter.charge(entries.len() as u64 * cost::CHANGE + cost::name(bytes))?;
        if bytes > cx.memory_left() {
            return Err(CmdError::TOO_MUCH_MEMORY);
        }
        let set = ZSet::of(entries, &ZSetLimits::new(cx.group())).unwrap_or_default();
        Ok(Self { set, bytes })
    }

    /// Replaces the value of a key, removes the key if there are no members, and returns their number.
    fn put(self, cx: &mut WriteCx<'_>, key: &[u8], event: Event, out: &mut ReplyBuf) -> Result<(), CmdError> {
        cx.reserve(self.bytes)?;
        out.len(self.set.get_ref().len());
        if self.set.get_ref().is_empty() {
            cx.remove(key);
        } else {
            cx.set_value(key, self.set, Ttl::Clear, event);
        }
        Ok(())
    }
}

/// Removes the members at these positions from a sorted set of `len` members, and the key with the last one.
fn remove_range(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    positions: Range<usize>,
    len: usize,
    event: Event,
    meter: &mut Meter,
) -> Result<(), CmdError> {
    let count = positions.len();
    if count == len {
        // Another thread frees the whole value.
        cx.notify(key, event);
        cx.remove(key);
    } else if count > 0 {
        meter.charge_each(count, cost::CHANGE)?;
        if let Some(set) = cx.has_sites().then(|| cx.collection::<ZSet>(key)).transpose()?.flatten() {
            let touches: Vec<_> = set.range(positions.clone()).map(|(member, _)| Touch::element(member)).collect();
            cx.touch(key, || touches);
        }
        let removed = cx.edit(key, event, |set: &mut ZSet| set.remove_range(positions))?;
        removed.flatten().into_iter().for_each(|removed| cx.discard_content(count, removed));
    }
    Ok(())
}

/// The sorted set at a key, for estimates of work.
fn seen<'v>(view: &'v View, db: u16, key: &[u8]) -> Option<ZSetRef<'v>> {
    view.value(db, key).and_then(ZSet::from_ref)
}

const KEY: Arg = Arg::key("key", 0);
const MEMBER: Arg = Arg::string("member");
const WITH_SCORES: Arg = Arg::word("withscores", "WITHSCORES").optional();

const fn zset(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    let level = crate::base::level::COLLECTIONS;
    let meta = Meta { name, arity, group: Group::SortedSet, acl: acl::SORTEDSET, level, ..meta };
    Command { meta, handler, subcommands: &[] }
}

/// The commands on sorted sets.
pub static COMMANDS: &[Command<Handler>] = &[
    update::ZADD,
    read::ZCARD,
    read::ZCOUNT,
    algebra::ZDIFF,
    algebra::ZDIFFSTORE,
    update::ZINCRBY,
    algebra::ZINTER,
    algebra::ZINTERCARD,
    algebra::ZINTERSTORE,
    read::ZLEXCOUNT,
    pop::ZMPOP,
    read::ZMSCORE,
    pop::ZPOPMAX,
    pop::ZPOPMIN,
    random::ZRANDMEMBER,
    range::ZRANGE,
    range::ZRANGEBYLEX,
    range::ZRANGEBYSCORE,
    range::ZRANGESTORE,
    read::ZRANK,
    update::ZREM,
    range::ZREMRANGEBYLEX,
    range::ZREMRANGEBYRANK,
    range::ZREMRANGEBYSCORE,
    range::ZREVRANGE,
    range::ZREVRANGEBYLEX,
    range::ZREVRANGEBYSCORE,
    read::ZREVRANK,
    read::ZSCAN,
    read::ZSCORE,
    algebra::ZUNION,
    algebra::ZUNIONSTORE,
];
