//! Commands on the entries that are pending in a consumer group.

use super::changes::{self, GroupChange};
use super::groups::{CONSUMER_CREATED, Target, no_group, touch_acks};
use super::{edit_unwatched, ids, put_entry, put_id, stream_at};
use crate::base::args::{self, Args};
use crate::base::error::CmdError;
use crate::base::level::Level;
use crate::base::meter::cost;
use crate::base::number;
use crate::base::reply::ReplyBuf;
use crate::cx::{ReadCx, WriteCx};
use crate::effects::Event;
use crate::state::view::View;
use crate::types::stream::Stream;
use crate::types::stream::groups::{Consumer, GROUPS, Group, Pending, is_released};
use crate::types::stream::id::Id;

pub(super) fn xack(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, name) = (args.next()?, args.next()?);
    let hasher = cx.group().hasher;
    let Some(Target { stream, group, .. }) = Target::find(cx.collection::<Stream>(key)?, &hasher, name) else {
        out.int(0);
        return Ok(());
    };
    let ids = ids(args)?;
    out.meter().charge_each(ids.len(), 4 * cost::RECORD)?;
    let acknowledged = match ids.iter().any(|id| stream.pending_entry(group, *id).is_some()) {
        true => {
            touch_acks(cx, key, name);
            edit_unwatched(cx, key, Event::NONE, |stream| {
                ids.iter().filter(|id| stream.acknowledge(group, **id)).count()
            })?
        }
        false => None,
    };
    out.len(acknowledged.unwrap_or(0));
    Ok(())
}

/// The arguments of XPENDING after the group.
struct Filter<'a> {
    min_idle_ms: i64,
    from: Id,
    to: Id,
    count: usize,
    consumer: Option<&'a [u8]>,
}

impl<'a> Filter<'a> {
    fn parse(args: &mut Args<'a>) -> Result<Self, CmdError> {
        if !(3..=6).contains(&args.remaining()) {
            return Err(CmdError::SYNTAX);
        }
        let min_idle_ms = if args.keyword("IDLE") { args.int()? } else { 0 };
        let [from, to, count, consumer @ ..] = args.rest() else { return Err(CmdError::SYNTAX) };
        let count = number::parse_int(count).ok_or(CmdError::NOT_INTEGER)?;
        Ok(Self {
            min_idle_ms,
            from: Id::parse_from(from)?,
            to: Id::parse_to(to)?,
            count: usize::try_from(count).unwrap_or(0),
            consumer: consumer.first().copied(),
        })
    }
}

/// Milliseconds since a delivery; negative if that was in the future.
pub(super) fn idle_ms(now_ms: u64, then_ms: u64) -> i64 {
    now_ms.wrapping_sub(then_ms).cast_signed()
}

pub(super) fn xpending(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, name) = (args.next()?, args.next()?);
    let filter = if args.is_empty() { None } else { Some(Filter::parse(args)?) };
    let target = Target::find(cx.collection::<Stream>(key)?, cx.hasher(), name).ok_or(no_group(key, name, ""))?;
    let Target { stream, group, .. } = target;
    let level = cx.group().level;
    let Some(filter) = filter else {
        out.meter().charge_each(stream.count_members(group), cost::RECORD)?;
        summary(stream, group, level, out);
        return Ok(());
    };
    let consumer = filter.consumer.map(|name| stream.consumer(cx.hasher(), group, name, level));
    let mut found = Vec::new();
    let matches =
        |entry: &Pending| filter.min_idle_ms == 0 || idle_ms(cx.now_ms(), entry.delivered_ms) >= filter.min_idle_ms;
    match consumer {
        None => found.extend(
            stream
                .pending(group, filter.from, filter.to)
                .take_while(|_| out.meter().allows(2 * cost::SCAN))
                .filter(matches)
                .take(filter.count),
        ),
        Some(None) => {}
        Some(Some(consumer)) => {
            let own = stream
                .owned(group, consumer, filter.from)
                .take_while(|id| *id <= filter.to && out.meter().allows(cost::RECORD));
            let own = own.filter_map(|id| stream.pending_entry(group, id));
            found.extend(own.filter(matches).take(filter.count));
        }
    }
    out.meter().charge_each(found.len(), cost::RECORD)?;
    out.array(found.len());
    for Pending { id, consumer, delivered_ms, deliveries } in found {
        out.array(4);
        put_id(out, id);
        let owner = stream.member::<Consumer>(group, consumer).map_or(&[][..], |consumer| consumer.name);
        out.bulk(owner);
        out.int(if is_released(owner, delivered_ms, level) { -1 } else { idle_ms(cx.now_ms(), delivered_ms).max(0) });
        out.int(deliveries.cast_signed());
    }
    Ok(())
}

/// The reply of XPENDING without a range.
fn summary(stream: &Stream, group: u64, level: Level, out: &mut ReplyBuf) {
    let mut pending = stream.pending(group, Id::MIN, Id::MAX);
    out.array(4);
    out.len(pending.len());
    let Some(first) = pending.next() else {
        out.null();
        out.null();
        out.null_array();
        return;
    };
    put_id(out, first.id);
    put_id(out, pending.next_back().unwrap_or(first).id);
    let consumers = stream.consumers(group, level).into_iter();
    let consumers = consumers.map(|consumer| (consumer.name, stream.owned(group, consumer.number, Id::MIN).len()));
    let consumers: Vec<_> = consumers.filter(|(_, pending)| *pending > 0).collect();
    out.array(consumers.len());
    for (name, pending) in consumers {
        out.array(2);
        out.bulk(name);
        out.bulk_int(pending as i64);
    }
}

/// The steps of XPENDING. Only IDLE visits entries that it does not return.
pub(super) fn pending_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let Some(target) = Target::find(stream_at(view, db, args[1]), &view.hasher, args[2]) else { return 0 };
    let all = || target.stream.pending(target.group, Id::MIN, Id::MAX).len();
    match Filter::parse(&mut Args::new(args, 3)) {
        _ if args.len() == 3 => target.stream.count_members(target.group) as u64,
        Ok(filter) if filter.min_idle_ms == 0 => all().min(filter.count) as u64,
        Ok(_) => all() as u64,
        Err(_) => 0,
    }
}

/// How XCLAIM and XAUTOCLAIM change a pending entry.
struct Reassignment {
    min_idle_ms: i64,
    delivered_ms: u64,
    /// RETRYCOUNT.
    deliveries: Option<u64>,
    /// JUSTID: return ids alone, and count no delivery.
    just_id: bool,
}

impl Reassignment {
    fn matches(&self, pending: &Pending, now_ms: u64) -> bool {
        self.min_idle_ms <= 0 || idle_ms(now_ms, pending.delivered_ms) >= self.min_idle_ms
    }

    fn apply(&self, stream: &mut Stream, group: u64, consumer: u64, pending: Pending, level: Level) {
        let next = if self.just_id { pending.deliveries } else { pending.next_count(level) };
        let deliveries = self.deliveries.unwrap_or(next);
        stream.assign(group, Pending { id: pending.id, consumer, delivered_ms: self.delivered_ms, deliveries });
    }

    /// Writes the claimed entries.
    fn reply(&self, stream: Option<&Stream>, ids: &[Id], out: &mut ReplyBuf) {
        out.array(ids.len());
        for id in ids {
            match stream.and_then(|stream| stream.entry(*id)) {
                Some(entry) if !self.just_id => put_entry(out, entry),
                _ => put_id(out, *id),
            }
        }
    }
}

/// The options of XCLAIM after the ids.
struct ClaimOptions {
    reassignment: Reassignment,
    force: bool,
    last_id: Id,
}

impl ClaimOptions {
    fn parse(args: &mut Args<'_>, min_idle_ms: i64, now_ms: u64, in_link: bool) -> Result<Self, CmdError> {
        let int = |args: &mut Args<'_>, wrong| number::parse_int(args.next()?).ok_or(CmdError::fixed(wrong));
        // Redis takes a time that cannot be for the present. The clock of a link's source may be ahead.
        let time = |ms: i64| u64::try_from(ms).ok().filter(|ms| *ms <= now_ms || in_link).unwrap_or(now_ms);
        let reassignment = Reassignment { min_idle_ms, delivered_ms: now_ms, deliveries: None, just_id: false };
        let mut options = Self { reassignment, force: false, last_id: Id::MIN };
        while let Some(word) = args.optional() {
            let has_value = !args.is_empty();
            if args::is(word, "FORCE") {
                options.force = true;
            } else if args::is(word, "JUSTID") {
                options.reassignment.just_id = true;
            } else if has_value && args::is(word, "IDLE") {
                let idle = int(args, "ERR Invalid IDLE option argument for XCLAIM")?;
                options.reassignment.delivered_ms = time(now_ms.cast_signed().wrapping_sub(idle));
            } else if has_value && args::is(word, "TIME") {
                options.reassignment.delivered_ms = time(int(args, "ERR Invalid TIME option argument for XCLAIM")?);
            } else if has_value && args::is(word, "RETRYCOUNT") {
                let count = int(args, "ERR Invalid RETRYCOUNT option argument for XCLAIM")?;
                options.reassignment.deliveries = u64::try_from(count).ok();
            } else if has_value && args::is(word, "LASTID") {
                options.last_id = Id::parse(args.next()?, 0)?;
            } else {
                return Err(CmdError::new(format!("ERR Unrecognized XCLAIM option '{}'", CmdError::shown(word))));
            }
        }
        Ok(options)
    }
}

pub(super) fn xclaim(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    const WRONG_IDLE: CmdError = CmdError::fixed("ERR Invalid min-idle-time argument for XCLAIM");
    let (key, name, consumer) = (args.next()?, args.next()?, args.next()?);
    let (hasher, now_ms, level) = (cx.group().hasher, cx.now_ms(), cx.group().level);
    let Some(Target { stream, group, state }) = Target::find(cx.collection::<Stream>(key)?, &hasher, name) else {
        return Err(no_group(key, name, ""));
    };
    let min_idle_ms = number::parse_int(args.next()?).ok_or(WRONG_IDLE)?;
    let mut ids = Vec::new();
    while let Some(id) = args.peek().and_then(|id| Id::parse(id, 0).ok()) {
        ids.push(id);
        args.next()?;
    }
    let ClaimOptions { reassignment, force, last_id } = ClaimOptions::parse(args, min_idle_ms, now_ms, cx.in_link())?;
    out.meter().charge_each(ids.len() + 1, 8 * cost::RECORD)?;
    let size = |id: &Id| stream.entry(*id).map_or(0, |entry| entry.names.len() + entry.values.len());
    let bytes = if reassignment.just_id { 0 } else { ids.iter().map(size).sum() };
    cx.reserve_reply(bytes)?;
    // The change log has XNACK in this form, which must not reveal the hidden consumer.
    let is_release = is_released(consumer, reassignment.delivered_ms, level);
    let mut deleted = Vec::new();
    touch_acks(cx, key, name);
    let done = edit_unwatched(cx, key, Event::NONE, |stream| {
        if last_id > state.last_id {
            stream.update(GROUPS, group, Group { last_id, ..state });
        }
        let (consumer, mut own, is_new) = match is_release {
            true => (stream.nobody(&hasher, group), Consumer::NOBODY, false),
            false => stream.call_of(&hasher, group, consumer, now_ms, level),
        };
        ids.retain(|id| {
            let pending = stream.pending_entry(group, *id);
            if stream.entry(*id).is_none() {
                // A deleted entry is of no use.
                deleted.extend(stream.acknowledge(group, *id).then_some(*id));
                return false;
            }
            let forced = Pending { id: *id, consumer, delivered_ms: now_ms, deliveries: 1 };
            let pending = match pending {
                Some(pending) => Some(pending).filter(|pending| reassignment.matches(pending, now_ms)),
                None => force.then_some(forced),
            };
            pending.map(|pending| reassignment.apply(stream, group, consumer, pending, level)).is_some()
        });
        if !ids.is_empty() {
            own.active_ms = Some(now_ms);
        }
        if !is_release {
            stream.update(group, consumer, own);
        }
        is_new
    })?;
    let new_consumer = (done == Some(true)).then_some(consumer);
    if new_consumer.is_some() {
        cx.notify(key, CONSUMER_CREATED);
    }
    let change = GroupChange { new_consumer, has_advanced: last_id > state.last_id };
    changes::group(cx, key, name, &change, ids.iter().chain(&deleted).copied());
    reassignment.reply(cx.collection::<Stream>(key)?, &ids, out);
    Ok(())
}

/// XAUTOCLAIM looks at this many pending entries for each that it may claim.
const ATTEMPTS: usize = 10;
const DEFAULT_COUNT: usize = 100;

pub(super) fn xautoclaim(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    const WRONG_IDLE: CmdError = CmdError::fixed("ERR Invalid min-idle-time argument for XAUTOCLAIM");
    const WRONG_COUNT: CmdError = CmdError::fixed("ERR COUNT must be > 0");
    let (key, name, consumer) = (args.next()?, args.next()?, args.next()?);
    let (hasher, now_ms, level) = (cx.group().hasher, cx.now_ms(), cx.group().level);
    let min_idle_ms = number::parse_int(args.next()?).ok_or(WRONG_IDLE)?;
    let start = Id::parse_from(args.next()?)?;
    let mut reassignment = Reassignment { min_idle_ms, delivered_ms: now_ms, deliveries: None, just_id: false };
    let mut count = DEFAULT_COUNT;
    while !args.is_empty() {
        if args.remaining() > 1 && args.keyword("COUNT") {
            let wanted = number::parse_int(args.next()?).filter(|count| (1..=i64::MAX / 16).contains(count));
            count = wanted.ok_or(WRONG_COUNT)? as usize;
        } else if args.keyword("JUSTID") {
            reassignment.just_id = true;
        } else {
            return Err(CmdError::SYNTAX);
        }
    }
    let Some(Target { stream, group, .. }) = Target::find(cx.collection::<Stream>(key)?, &hasher, name) else {
        return Err(no_group(key, name, ""));
    };
    let (mut found, mut deleted, mut bytes) = (Vec::new(), Vec::new(), 0);
    let mut ahead = stream.pending(group, start, Id::MAX);
    for pending in ahead.by_ref().take(count * ATTEMPTS) {
        out.meter().charge(cost::RECORD)?;
        match stream.entry(pending.id) {
            None => deleted.push(pending.id),
            Some(entry) if reassignment.matches(&pending, now_ms) => {
                found.push(pending);
                bytes += entry.names.len() + entry.values.len();
            }
            Some(_) => continue,
        }
        if found.len() + deleted.len() == count {
            break;
        }
    }
    let next = ahead.next().map_or(Id::MIN, |next| next.id);
    drop(ahead);
    out.meter().charge_each(found.len() + deleted.len() + 1, 7 * cost::RECORD)?;
    cx.reserve_reply(if reassignment.just_id { 0 } else { bytes })?;
    touch_acks(cx, key, name);
    let done = edit_unwatched(cx, key, Event::NONE, |stream| {
        let (consumer, mut own, is_new) = stream.call_of(&hasher, group, consumer, now_ms, level);
        deleted.iter().for_each(|id| _ = stream.acknowledge(group, *id));
        found.iter().for_each(|pending| reassignment.apply(stream, group, consumer, *pending, level));
        if !found.is_empty() {
            own.active_ms = Some(now_ms);
        }
        stream.update(group, consumer, own);
        is_new
    })?;
    let new_consumer = (done == Some(true)).then_some(consumer);
    if new_consumer.is_some() {
        cx.notify(key, CONSUMER_CREATED);
    }
    let claimed: Vec<Id> = found.iter().map(|pending| pending.id).collect();
    let change = GroupChange { new_consumer, has_advanced: false };
    changes::group(cx, key, name, &change, claimed.iter().chain(&deleted).copied());
    out.array(3);
    put_id(out, next);
    reassignment.reply(cx.collection::<Stream>(key)?, &claimed, out);
    out.array(deleted.len());
    deleted.into_iter().for_each(|id| put_id(out, id));
    Ok(())
}

/// The steps of XAUTOCLAIM.
pub(super) fn autoclaim_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let count = args.windows(2).skip(6).find(|two| args::is(two[0], "COUNT")).and_then(|two| number::parse_int(two[1]));
    let most = count.map_or(DEFAULT_COUNT as u64, i64::unsigned_abs).saturating_mul(ATTEMPTS as u64);
    let target = Target::find(stream_at(view, db, args[1]), &view.hasher, args[2]);
    target.map_or(0, |target| most.min(target.stream.pending(target.group, Id::MIN, Id::MAX).len() as u64))
}
