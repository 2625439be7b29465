//! XDELEX, XACKDEL and XNACK: commands that end the processing of the entries in a list `IDS numids id...`.

use std::collections::BTreeSet;

use super::changes::{self, GroupChange};
use super::groups::{Target, no_group, touch_acks};
use super::{edit_unwatched, references, sites, stream_at};
use crate::base::args::{self, Args};
use crate::base::error::CmdError;
use crate::base::meter::cost;
use crate::base::reply::ReplyBuf;
use crate::cx::WriteCx;
use crate::effects::Event;
use crate::state::view::View;
use crate::types::stream::Stream;
use crate::types::stream::groups::{GROUPS, Group, MOST_DELIVERIES, Pending};
use crate::types::stream::id::Id;
use crate::types::stream::trim::References;

/// Replies of XDELEX and XACKDEL for one id.
const MISSING: i64 = -1;
const DELETED: i64 = 1;
const REFERENCED: i64 = 2;

/// No class has this event, so it only wakes the clients that wait with CLAIM.
const RELEASED: Event = Event::new(0, "xnack");

/// The steps to look for an id in one group.
const LOOKUP: usize = 10;

/// Takes the number after `IDS`, and that many words.
fn id_list<'a>(args: &mut Args<'a>, wrong: &'static str, too_few: &'static str) -> Result<&'a [&'a [u8]], CmdError> {
    let count = args.int().ok().filter(|count| *count > 0).ok_or(CmdError::fixed(wrong))?;
    usize::try_from(count).ok().and_then(|count| args.take(count)).ok_or(CmdError::fixed(too_few))
}

fn parse_ids(words: &[&[u8]]) -> Result<Vec<Id>, CmdError> {
    words.iter().map(|id| Id::parse(id, 0)).collect()
}

/// Parses the options of XDELEX and XACKDEL. The ids are checked only if the stream exists.
fn delete_options<'a>(args: &mut Args<'a>) -> Result<(References, &'a [&'a [u8]]), CmdError> {
    const WRONG: &str = "ERR Number of IDs must be a positive integer";
    const TOO_FEW: &str = "ERR The `numids` parameter must match the number of arguments";
    let (mut chosen, mut ids) = (None, None);
    while let Some(word) = args.optional() {
        if chosen.is_none() && references(word).is_some() {
            chosen = references(word);
        } else if args::is(word, "IDS") && !args.is_empty() {
            ids = Some(id_list(args, WRONG, TOO_FEW)?);
        } else {
            return Err(CmdError::SYNTAX);
        }
    }
    Ok((chosen.unwrap_or(References::Keep), ids.ok_or(CmdError::fixed("ERR IDS option is required"))?))
}

pub(super) fn xdelex(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    delete(cx, args.next()?, None, args, out)
}

pub(super) fn xackdel(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    delete(cx, args.next()?, Some(args.next()?), args, out)
}

/// Deletes entries. With the name of a group, acknowledges them first, and skips those that are not pending there.
fn delete(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    name: Option<&[u8]>,
    args: &mut Args<'_>,
    out: &mut ReplyBuf,
) -> Result<(), CmdError> {
    let (hasher, level) = (cx.group().hasher, cx.group().level);
    let all_groups = cx.collection::<Stream>(key)?.map_or(0, |stream| stream.count_members(GROUPS));
    let (references, words) = delete_options(args)?;
    let lookups = if references == References::Keep { 0 } else { words.len().saturating_mul(all_groups) };
    cx.reserve_work(lookups.saturating_mul(LOOKUP) as u64, out.meter())?;
    out.meter().charge_each(lookups.saturating_add(words.len()), 6 * cost::RECORD)?;
    let stream = cx.collection::<Stream>(key)?;
    let own = name.and_then(|name| stream?.find::<Group>(&hasher, GROUPS, name));
    let Some(stream) = stream.filter(|_| own.is_some() == name.is_some()) else {
        out.array(words.len());
        words.iter().for_each(|_| out.int(MISSING));
        return Ok(());
    };
    let groups: Vec<_> = match references {
        References::Keep => own.and_then(|(own, _)| stream.member::<Group>(GROUPS, own)).into_iter().collect(),
        _ => stream.members(GROUPS),
    };
    let own = own.map(|(number, _)| number);
    let is_pending = |group, id| stream.pending_entry(group, id).is_some();
    let mut pending: Vec<_> = groups.iter().map(|group| (group.name.to_vec(), Vec::new())).collect();
    let (mut seen, mut entries, mut replies) = (BTreeSet::new(), Vec::new(), Vec::new());
    for id in parse_ids(words)? {
        let is_first = seen.insert(id);
        if own.is_some_and(|own| !is_first || !is_pending(own, id)) {
            replies.push(MISSING);
            continue;
        }
        let mut is_referenced = false;
        for (group, (_, removed)) in groups.iter().zip(&mut pending) {
            let is_removed = references == References::Delete || own == Some(group.number);
            let was_pending = is_pending(group.number, id);
            removed.extend((was_pending && is_removed).then_some(id));
            is_referenced |= group.state.last_id < id || was_pending && !is_removed;
        }
        if is_referenced && references == References::Acknowledged {
            replies.push(REFERENCED);
            continue;
        }
        let exists = is_first && stream.entry(id).is_some();
        entries.extend(exists.then_some(id));
        replies.push(if exists || own.is_some() { DELETED } else { MISSING });
    }
    let numbers: Vec<u64> = groups.iter().map(|group| group.number).collect();
    let edit = |stream: &mut Stream| {
        stream.upgrade(level);
        for (group, (_, ids)) in numbers.iter().zip(&pending) {
            ids.iter().for_each(|id| _ = stream.acknowledge(*group, *id));
        }
        entries.iter().for_each(|id| _ = stream.delete(*id));
    };
    pending.iter().filter(|(_, ids)| !ids.is_empty()).for_each(|(name, _)| touch_acks(cx, key, name));
    if !entries.is_empty() {
        cx.edit(key, Event::stream("xdel"), edit)?;
    } else if pending.iter().any(|(_, ids)| !ids.is_empty()) {
        edit_unwatched(cx, key, Event::NONE, edit)?;
    }
    changes::removed(cx, key, &entries, &pending);
    if !entries.is_empty() {
        sites::deleted(cx, key, entries.into_iter())?;
    }
    out.array(replies.len());
    replies.into_iter().for_each(|reply| out.int(reply));
    Ok(())
}

/// The steps of XDELEX and XACKDEL: at most those to look for each id in each group.
pub(super) fn delete_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let groups = stream_at(view, db, args[1]).map_or(0, |stream| stream.count_members(GROUPS));
    args.len().saturating_mul(groups).saturating_mul(LOOKUP) as u64
}

pub(super) fn xnack(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    const WRONG: &str = "ERR numids must be a positive integer";
    const TOO_FEW: &str = "ERR number of IDs doesn't match numids";
    const NEGATIVE: CmdError = CmdError::fixed("ERR Invalid RETRYCOUNT value, must be >= 0");
    let (key, name) = (args.next()?, args.next()?);
    let (hasher, is_recording) = (cx.group().hasher, cx.is_recording());
    let Target { stream, group, .. } =
        Target::find(cx.collection::<Stream>(key)?, &hasher, name).ok_or_else(|| no_group(key, name, ""))?;
    let count_after: fn(u64) -> u64 = match args.next()? {
        mode if args::is(mode, "SILENT") => |deliveries| deliveries.saturating_sub(1),
        mode if args::is(mode, "FAIL") => |deliveries| deliveries,
        mode if args::is(mode, "FATAL") => |_| MOST_DELIVERIES,
        _ => return Err(CmdError::fixed("ERR mode must be SILENT, FAIL, or FATAL")),
    };
    let (mut words, mut given, mut force) = (None, None, false);
    while let Some(word) = args.optional() {
        if args::is(word, "IDS") && !args.is_empty() {
            words = Some(id_list(args, WRONG, TOO_FEW)?);
        } else if args::is(word, "RETRYCOUNT") && !args.is_empty() {
            given = Some(u64::try_from(args.int()?).map_err(|_| NEGATIVE)?);
        } else if args::is(word, "FORCE") {
            force = true;
        } else {
            return Err(CmdError::new(format!("ERR Unrecognized XNACK option '{}'", CmdError::shown(word))));
        }
    }
    let mut ids = parse_ids(words.ok_or(CmdError::fixed("ERR syntax error, expected IDS keyword"))?)?;
    out.meter().charge_each(ids.len() + 1, 8 * cost::RECORD)?;
    ids.retain(|id| stream.pending_entry(group, *id).is_some() || force && stream.entry(*id).is_some());
    if !ids.is_empty() {
        edit_unwatched(cx, key, RELEASED, |stream| {
            let consumer = stream.nobody(&hasher, group);
            for &id in &ids {
                if is_recording && stream.entry(id).is_none() {
                    // Redis 7.0 can only remove the pending entry of a deleted message, and a replica must not differ.
                    stream.acknowledge(group, id);
                    continue;
                }
                let before = stream.pending_entry(group, id).map_or(0, |pending| pending.deliveries);
                let deliveries = given.unwrap_or(count_after(before));
                stream.assign(group, Pending { id, consumer, delivered_ms: 0, deliveries });
            }
        })?;
        changes::group(cx, key, name, &GroupChange::default(), ids.iter().copied());
    }
    out.len(ids.len());
    Ok(())
}
