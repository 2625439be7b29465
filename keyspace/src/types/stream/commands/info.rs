//! XINFO: describes streams, groups and consumers.

use super::groups::{Target, no_group_of};
use super::{put_entries, put_entry, put_id};
use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::level::Level;
use crate::base::meter::cost;
use crate::base::reply::ReplyBuf;
use crate::cx::ReadCx;
use crate::state::view::View;
use crate::types::stream::Stream;
use crate::types::stream::groups::{Consumer, GROUPS, Group, Listed, Pending};
use crate::types::stream::id::Id;
use crate::types::stream::trim::Node;

fn put_field(out: &mut ReplyBuf, name: &str, value: impl FnOnce(&mut ReplyBuf)) {
    out.bulk(name.as_bytes());
    value(out);
}

fn put_int_or_null(out: &mut ReplyBuf, number: Option<i64>) {
    match number {
        Some(number) => out.int(number),
        None => out.null(),
    }
}

/// The fields that XINFO STREAM always returns.
fn put_head(cx: &ReadCx<'_>, stream: &Stream, out: &mut ReplyBuf) {
    let head = stream.head();
    let nodes = Node::new(cx.settings()).count(stream.len());
    put_field(out, "length", |out| out.len(stream.len()));
    put_field(out, "radix-tree-keys", |out| out.len(nodes));
    put_field(out, "radix-tree-nodes", |out| out.len(nodes + 1));
    put_field(out, "last-generated-id", |out| put_id(out, head.last_id));
    put_field(out, "max-deleted-entry-id", |out| put_id(out, head.max_deleted_id));
    put_field(out, "entries-added", |out| out.int(head.entries_added.cast_signed()));
    put_field(out, "recorded-first-entry-id", |out| put_id(out, stream.first_id().unwrap_or_default()));
}

/// Returns the limit of XINFO STREAM FULL; `None` without FULL.
fn full_count(args: &mut Args<'_>) -> Result<Option<usize>, CmdError> {
    const DEFAULT: usize = 10;
    let wrong = CmdError::subcommand_syntax("XINFO", args.all()[1]);
    if args.is_empty() {
        return Ok(None);
    }
    let is_valid = matches!(args.remaining(), 1 | 3) && args.keyword("FULL");
    if !is_valid || !args.is_empty() && !args.keyword("COUNT") {
        return Err(wrong);
    }
    let count = if args.is_empty() { DEFAULT as i64 } else { args.int()? };
    Ok(Some(match usize::try_from(count) {
        Ok(0) => usize::MAX,
        Ok(count) => count,
        Err(_) => DEFAULT,
    }))
}

pub(super) fn stream(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let stream = cx.collection::<Stream>(args.next()?)?.ok_or(CmdError::NO_SUCH_KEY)?;
    if let Some(count) = full_count(args)? {
        out.map(9);
        put_head(cx, stream, out);
        put_field(out, "entries", |out| put_entries(out, stream.entries(Id::MIN, Id::MAX).take(count)));
        let groups = stream.members::<Group>(GROUPS);
        put_field(out, "groups", |out| out.array(groups.len()));
        groups.iter().for_each(|group| put_full_group(stream, group, count, cx.group().level, out));
        return Ok(());
    }
    out.map(10);
    put_head(cx, stream, out);
    put_field(out, "groups", |out| out.len(stream.count_members(GROUPS)));
    for (name, id) in [("first-entry", stream.first_id()), ("last-entry", stream.top_id())] {
        put_field(out, name, |out| match id.and_then(|id| stream.entry(id)) {
            Some(entry) => put_entry(out, entry),
            None => out.null(),
        });
    }
    Ok(())
}

/// The steps of XINFO STREAM. Only FULL visits more than the ends.
pub(super) fn stream_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    match full_count(&mut Args::new(args, 3)) {
        Ok(Some(_)) => view.steps_of_value(db, args[2]),
        _ => 0,
    }
}

fn put_progress(stream: &Stream, group: &Group, out: &mut ReplyBuf) {
    put_field(out, "last-delivered-id", |out| put_id(out, group.last_id));
    put_field(out, "entries-read", |out| put_int_or_null(out, group.entries_read.map(u64::cast_signed)));
    put_field(out, "lag", |out| put_int_or_null(out, stream.progress().lag(group)));
}

fn put_full_group(stream: &Stream, group: &Listed<'_, Group>, count: usize, level: Level, out: &mut ReplyBuf) {
    out.map(7);
    put_field(out, "name", |out| out.bulk(group.name));
    put_progress(stream, &group.state, out);
    let pending = stream.pending(group.number, Id::MIN, Id::MAX);
    put_field(out, "pel-count", |out| out.len(pending.len()));
    let pending = pending.take(count);
    put_field(out, "pending", |out| out.array(pending.len()));
    for Pending { id, consumer, delivered_ms, deliveries } in pending {
        if !out.meter().allows(cost::RECORD) {
            return;
        }
        out.array(4);
        put_id(out, id);
        out.bulk(stream.member::<Consumer>(group.number, consumer).map_or(&[], |consumer| consumer.name));
        out.int(delivered_ms.cast_signed());
        out.int(deliveries.cast_signed());
    }
    let consumers = stream.consumers(group.number, level);
    put_field(out, "consumers", |out| out.array(consumers.len()));
    for Listed { name, number, state } in consumers {
        out.map(5);
        put_field(out, "name", |out| out.bulk(name));
        put_field(out, "seen-time", |out| out.int(state.seen_ms.cast_signed()));
        put_field(out, "active-time", |out| out.int(state.active_ms.map_or(-1, u64::cast_signed)));
        let own = stream.owned(group.number, number, Id::MIN);
        put_field(out, "pel-count", |out| out.len(own.len()));
        let own = own.take(count);
        put_field(out, "pending", |out| out.array(own.len()));
        for pending in own.filter_map(|id| stream.pending_entry(group.number, id)) {
            if !out.meter().allows(cost::RECORD) {
                return;
            }
            out.array(3);
            put_id(out, pending.id);
            out.int(pending.delivered_ms.cast_signed());
            out.int(pending.deliveries.cast_signed());
        }
    }
}

pub(super) fn groups(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let stream = cx.collection::<Stream>(args.next()?)?.ok_or(CmdError::NO_SUCH_KEY)?;
    let groups = stream.members::<Group>(GROUPS);
    out.array(groups.len());
    for group in groups {
        out.map(6);
        put_field(out, "name", |out| out.bulk(group.name));
        let unnamed = stream.find::<Consumer>(cx.hasher(), group.number, b"");
        let hidden = unnamed.is_some_and(|(_, state)| state.is_hidden(b"", cx.group().level));
        put_field(out, "consumers", |out| out.len(stream.count_members(group.number) - usize::from(hidden)));
        put_field(out, "pending", |out| out.len(stream.pending(group.number, Id::MIN, Id::MAX).len()));
        put_progress(stream, &group.state, out);
    }
    Ok(())
}

pub(super) fn consumers(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (key, name) = (args.next()?, args.next()?);
    let stream = cx.collection::<Stream>(key)?.ok_or(CmdError::NO_SUCH_KEY)?;
    let group = Target::find(Some(stream), cx.hasher(), name).ok_or(no_group_of(key, name))?.group;
    let consumers = stream.consumers(group, cx.group().level);
    let since = |then_ms: u64| cx.now_ms().wrapping_sub(then_ms).cast_signed();
    out.array(consumers.len());
    for Listed { name, number, state } in consumers {
        out.map(4);
        put_field(out, "name", |out| out.bulk(name));
        put_field(out, "pending", |out| out.len(stream.owned(group, number, Id::MIN).len()));
        put_field(out, "idle", |out| out.int(since(state.seen_ms).max(0)));
        put_field(out, "inactive", |out| out.int(state.active_ms.map_or(-1, since)));
    }
    Ok(())
}

pub(super) fn help(_cx: &ReadCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.help(
        "XINFO",
        &[
            "CONSUMERS <key> <groupname>",
            "    List the consumers of a group.",
            "GROUPS <key>",
            "    List the consumer groups of a stream.",
            "STREAM <key> [FULL [COUNT <count>]",
            "    Describe a stream; with FULL, also its entries and groups.",
        ],
    );
    Ok(())
}

pub(super) fn group_help(_cx: &ReadCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.help(
        "XGROUP",
        &[
            "CREATE <key> <groupname> <id|$> [option]",
            "    Create a consumer group. The options are:",
            "    * MKSTREAM",
            "      Create an empty stream if the key does not exist.",
            "    * ENTRIESREAD entries_read",
            "      Set the number of entries that the group has read.",
            "CREATECONSUMER <key> <groupname> <consumer>",
            "    Create a consumer in a group.",
            "DELCONSUMER <key> <groupname> <consumer>",
            "    Delete a consumer and its pending entries.",
            "DESTROY <key> <groupname>",
            "    Delete a group.",
            "SETID <key> <groupname> <id|$> [ENTRIESREAD entries_read]",
            "    Set the last delivered ID of a group and its number of read entries.",
        ],
    );
    Ok(())
}
