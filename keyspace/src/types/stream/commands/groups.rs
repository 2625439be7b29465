//! XGROUP: creates, changes and removes consumer groups.

use super::{edit_unwatched, stream_at};
use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::hasher::Hasher;
use crate::base::level;
use crate::base::meter::cost;
use crate::base::reply::ReplyBuf;
use crate::cx::{Touch, WriteCx};
use crate::effects::Event;
use crate::state::view::View;
use crate::types::stream::Stream;
use crate::types::stream::groups::{GROUPS, Group};
use crate::types::stream::id::Id;

pub(super) const CONSUMER_CREATED: Event = Event::stream("xgroup-createconsumer");

/// The error for a missing key or group. `more` follows in the text.
pub(super) fn no_group(key: &[u8], group: &[u8], more: &str) -> CmdError {
    let [key, group] = [key, group].map(CmdError::shown);
    CmdError::new(format!("NOGROUP No such key '{key}' or consumer group '{group}'{more}"))
}

/// The error for a missing group, in subcommands that have already reported a missing key.
pub(super) fn no_group_of(key: &[u8], group: &[u8]) -> CmdError {
    let [key, group] = [key, group].map(CmdError::shown);
    CmdError::new(format!("NOGROUP No such consumer group '{group}' for key name '{key}'"))
}

/// The stream and the group of a call.
pub(super) struct Target<'a> {
    pub(super) stream: &'a Stream,
    pub(super) group: u64,
    pub(super) state: Group,
}

impl<'a> Target<'a> {
    pub(super) fn find(stream: Option<&'a Stream>, hasher: &Hasher, group: &[u8]) -> Option<Self> {
        let stream = stream?;
        let (group, state) = stream.find(hasher, GROUPS, group)?;
        Some(Self { stream, group, state })
    }
}

/// For sites: call this before a change that may acknowledge entries of a group, or skip them.
#[inline]
pub(super) fn touch_acks(cx: &mut WriteCx<'_>, key: &[u8], group: &[u8]) {
    if cx.has_sites()
        && let Ok(Some(stream)) = cx.collection::<Stream>(key)
        && let Some(frontier) = stream.frontier(&cx.group().hasher, group)
    {
        cx.touch(key, || [Touch::Acks(group.to_vec(), frontier)]);
    }
}

/// The stream of a subcommand of XGROUP, which must exist.
fn existing<'a>(cx: &'a WriteCx<'_>, key: &[u8]) -> Result<&'a Stream, CmdError> {
    cx.collection::<Stream>(key)?.ok_or(CmdError::fixed(
        "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to \
         create an empty stream automatically.",
    ))
}

/// The options after the id of XGROUP CREATE and SETID.
#[derive(Default)]
struct GroupOptions {
    make_stream: bool,
    entries_read: Option<u64>,
}

impl GroupOptions {
    fn parse(args: &mut Args<'_>, is_create: bool) -> Result<Self, CmdError> {
        let mut options = Self::default();
        let name = args.all()[1];
        while !args.is_empty() {
            if is_create && args.keyword("MKSTREAM") {
                options.make_stream = true;
            } else if args.remaining() > 1 && args.keyword("ENTRIESREAD") {
                const WRONG: CmdError = CmdError::fixed("ERR value for ENTRIESREAD must be positive or -1");
                options.entries_read = u64::try_from(args.int_in(-1, i64::MAX, WRONG)?).ok();
            } else {
                return Err(CmdError::subcommand_syntax("XGROUP", name));
            }
        }
        Ok(options)
    }
}

/// Redis limits the number of words, and so the repetition of options, but checks the key first.
fn limit_words(args: &Args<'_>, most: usize) -> Result<(), CmdError> {
    let words = args.all();
    if words.len() > most { Err(CmdError::subcommand_syntax("XGROUP", words[1])) } else { Ok(()) }
}

/// The id after which a group starts.
fn group_start(
    id: &[u8],
    stream: Option<&Stream>,
    parse: fn(&[u8], u64) -> Result<Id, CmdError>,
) -> Result<Id, CmdError> {
    match id {
        b"$" => Ok(stream.map_or(Id::MIN, |stream| stream.head().last_id)),
        id => parse(id, 0),
    }
}

pub(super) fn create(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, name, id) = (args.next()?, args.next()?, args.next()?);
    let GroupOptions { make_stream, entries_read } = GroupOptions::parse(args, true)?;
    let hasher = cx.group().hasher;
    let stream = if make_stream { cx.collection::<Stream>(key)? } else { Some(existing(cx, key)?) };
    limit_words(args, 8)?;
    let last_id = group_start(id, stream, Id::parse)?;
    if Target::find(stream, &hasher, name).is_some() {
        return Err(CmdError::fixed("BUSYGROUP Consumer Group name already exists"));
    }
    let event = Event::stream("xgroup-create");
    let create = |stream: &mut Stream| _ = stream.create(&hasher, GROUPS, name, Group { last_id, entries_read });
    if stream.is_some() {
        edit_unwatched(cx, key, event, create)?;
    } else {
        cx.edit_or_create(key, event, create)?;
    }
    cx.touch(key, || [Touch::Group(name.to_vec(), Some(last_id))]);
    out.ok();
    Ok(())
}

pub(super) fn setid(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, name, id) = (args.next()?, args.next()?, args.next()?);
    let GroupOptions { entries_read, .. } = GroupOptions::parse(args, false)?;
    let hasher = cx.group().hasher;
    let stream = existing(cx, key)?;
    let group = Target::find(Some(stream), &hasher, name).ok_or(no_group_of(key, name))?.group;
    limit_words(args, 7)?;
    let last_id = group_start(id, Some(stream), Id::parse_end)?;
    let late =
        Vec::from_iter(cx.has_sites().then(|| stream.late(&hasher, group, Id::MIN)).flatten().into_iter().flatten());
    if !late.is_empty() {
        out.meter().charge_each(late.len(), 2 * cost::RECORD)?;
        if cx.is_recording() {
            late.iter().for_each(|id| id.with_text(|id| cx.record(&[b"XACK", key, name, id])));
            cx.record(args.all());
        }
    }
    edit_unwatched(cx, key, Event::stream("xgroup-setid"), |stream: &mut Stream| {
        late.iter().for_each(|id| _ = stream.acknowledge(group, *id));
        stream.update(GROUPS, group, Group { last_id, entries_read });
    })?;
    cx.touch(key, || [Touch::Group(name.to_vec(), Some(last_id))]);
    out.ok();
    Ok(())
}

pub(super) fn destroy(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, name) = (args.next()?, args.next()?);
    let hasher = cx.group().hasher;
    let group = Target::find(Some(existing(cx, key)?), &hasher, name).map(|target| target.group);
    if let Some(group) = group
        && let Some(removed) = edit_unwatched(cx, key, Event::stream("xgroup-destroy"), |stream: &mut Stream| {
            stream.destroy_group(&hasher, group)
        })?
    {
        cx.touch(key, || [Touch::Group(name.to_vec(), None)]);
        cx.discard(removed);
    }
    out.int(i64::from(group.is_some()));
    Ok(())
}

pub(super) fn create_consumer(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, name, consumer) = (args.next()?, args.next()?, args.next()?);
    let (hasher, now_ms, level) = (cx.group().hasher, cx.now_ms(), cx.group().level);
    let Target { stream, group, .. } =
        Target::find(Some(existing(cx, key)?), &hasher, name).ok_or(no_group_of(key, name))?;
    let is_new = stream.consumer(&hasher, group, consumer, level).is_none();
    if is_new {
        edit_unwatched(cx, key, CONSUMER_CREATED, |stream: &mut Stream| {
            let (number, state, _) = stream.call_of(&hasher, group, consumer, now_ms, level);
            // The hidden consumer exists already, and only its state changes.
            if consumer.is_empty() && level >= level::NEWER_OPTIONS {
                stream.update(group, number, state);
            }
        })?;
    }
    out.int(i64::from(is_new));
    Ok(())
}

pub(super) fn remove_consumer(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, name, consumer) = (args.next()?, args.next()?, args.next()?);
    let hasher = cx.group().hasher;
    let Target { stream, group, .. } =
        Target::find(Some(existing(cx, key)?), &hasher, name).ok_or(no_group_of(key, name))?;
    let pending = match stream.consumer(&hasher, group, consumer, cx.group().level) {
        Some(number) => {
            out.meter().charge_each(stream.owned(group, number, Id::MIN).len(), 2 * cost::RECORD)?;
            touch_acks(cx, key, name);
            edit_unwatched(cx, key, Event::stream("xgroup-delconsumer"), |stream: &mut Stream| {
                stream.remove_consumer(&hasher, group, number)
            })?
        }
        None => None,
    };
    out.len(pending.unwrap_or(0));
    Ok(())
}

/// The steps of XGROUP DELCONSUMER: at most those to visit all that is pending in the group.
pub(super) fn remove_consumer_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    let target = args.get(3).and_then(|name| Target::find(stream_at(view, db, args[2]), &view.hasher, name));
    target.map_or(0, |target| 10 * target.stream.pending(target.group, Id::MIN, Id::MAX).len() as u64)
}
