//! XREAD and XREADGROUP. With BLOCK, they wait if there is nothing to return, and run again when a key is ready.

use std::collections::BTreeSet;

use super::groups::{CONSUMER_CREATED, no_group};
use super::{edit_unwatched, put_entries, put_entry, put_id, stream_at};
use crate::base::args::{self, Args};
use crate::base::error::CmdError;
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::meter::cost;
use crate::base::number;
use crate::base::reply::{Proto, ReplyBuf};
use crate::cx::{ReadCx, Wait, WriteCx};
use crate::effects::{Event, event};
use crate::state::view::View;
use crate::types::stream::Stream;
use crate::types::stream::groups::{Consumer, GROUPS, Group, PENDING_BYTES, Pending};
use crate::types::stream::id::Id;
use crate::types::stream::records::Record;

/// The arguments of both commands.
struct Request<'a> {
    /// The names of a group and of a consumer.
    group: Option<(&'a [u8], &'a [u8])>,
    no_ack: bool,
    count: usize,
    /// The timeout of BLOCK in milliseconds.
    block_ms: Option<u64>,
    keys: &'a [&'a [u8]],
    /// As many ids.
    after: &'a [&'a [u8]],
}

/// Parses the argument of BLOCK, in milliseconds.
fn timeout(text: &[u8], now_ms: u64) -> Result<u64, CmdError> {
    const WRONG: CmdError = CmdError::fixed("ERR timeout is not an integer or out of range");
    match number::parse_int(text).ok_or(WRONG)? {
        ..0 => Err(CmdError::fixed("ERR timeout is negative")),
        ms if ms.checked_add_unsigned(now_ms).is_none() => Err(CmdError::fixed("ERR timeout is out of range")),
        ms => Ok(ms.unsigned_abs()),
    }
}

impl<'a> Request<'a> {
    fn parse(args: &mut Args<'a>, for_group: bool, now_ms: u64) -> Result<Self, CmdError> {
        const NO_GROUPS: CmdError =
            CmdError::fixed("ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.");
        const NO_ACKS: CmdError =
            CmdError::fixed("ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.");
        let mut request = Self { group: None, no_ack: false, count: usize::MAX, block_ms: None, keys: &[], after: &[] };
        while !args.is_empty() {
            let left = args.remaining() - 1;
            if left >= 1 && args.keyword("BLOCK") {
                request.block_ms = Some(timeout(args.next()?, now_ms)?);
            } else if left >= 1 && args.keyword("COUNT") {
                request.count = usize::try_from(args.int()?).ok().filter(|count| *count > 0).unwrap_or(usize::MAX);
            } else if left >= 1 && args.keyword("STREAMS") {
                if !left.is_multiple_of(2) {
                    return Err(unbalanced(for_group));
                }
                (request.keys, request.after) = args.rest().split_at(left / 2);
                break;
            } else if left >= 2 && args.keyword("GROUP") {
                request.group = Some((args.next()?, args.next()?));
                if !for_group {
                    return Err(NO_GROUPS);
                }
            } else if args.keyword("NOACK") {
                request.no_ack = true;
                if !for_group {
                    return Err(NO_ACKS);
                }
            } else {
                return Err(CmdError::SYNTAX);
            }
        }
        if request.keys.is_empty() { Err(CmdError::SYNTAX) } else { Ok(request) }
    }

    fn streams(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        self.keys.iter().copied().zip(self.after.iter().copied())
    }
}

fn unbalanced(for_group: bool) -> CmdError {
    let (name, symbol) = if for_group { ("xreadgroup", '>') } else { ("xread", '$') };
    CmdError::new(format!(
        "ERR Unbalanced '{name}' list of streams: for each stream key an ID or '{symbol}' must be specified."
    ))
}

/// Starts the reply with this number of streams.
fn begin(out: &mut ReplyBuf, streams: usize) {
    match out.proto() {
        Proto::Resp2 => out.array(streams),
        Proto::Resp3 => out.map(streams),
    }
}

fn begin_stream(out: &mut ReplyBuf, key: &[u8]) {
    if out.proto() == Proto::Resp2 {
        out.array(2);
    }
    out.bulk(key);
}

/// The id after which XREAD starts.
fn start(id: &[u8], stream: Option<&Stream>, level: Level) -> Result<Id, CmdError> {
    match id {
        b"+" if level >= level::NEWER_OPTIONS => {
            Ok(stream.and_then(Stream::top_id).and_then(|top| top.previous()).unwrap_or(Id::MIN))
        }
        b"$" => Ok(stream.map_or(Id::MIN, |stream| stream.head().last_id)),
        b">" => Err(CmdError::fixed(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
        )),
        id => Id::parse(id, 0),
    }
}

pub(super) fn xread(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let request = Request::parse(args, false, cx.now_ms())?;
    let mut found = Vec::new();
    let mut starts = Vec::new();
    for (key, id) in request.streams() {
        let stream = cx.collection::<Stream>(key)?;
        let start = start(id, stream, cx.group().level)?;
        starts.push(start);
        let entries = start.next().zip(stream).map(|(from, stream)| stream.entries(from, Id::MAX));
        found.extend(entries.filter(|entries| entries.len() > 0).map(|entries| (key, entries)));
    }
    if found.is_empty() {
        out.null_array();
        if let Some(timeout_ms) = request.block_ms {
            // `$` stands for the last id at the time of the call, `+` for the last entry at the time of the reply.
            let text =
                |(id, start): (&&[u8], &Id)| if *id == b"+" { id.to_vec() } else { start.with_text(<[u8]>::to_vec) };
            let last_args = request.after.iter().zip(&starts).map(text).collect();
            cx.wait(Wait { last_args, ..Wait::until(event::STREAM, timeout_ms) });
        }
        return Ok(());
    }
    begin(out, found.len());
    for (key, entries) in found {
        begin_stream(out, key);
        put_entries(out, entries.take(request.count));
    }
    Ok(())
}

/// The entries that no consumer of a group has received.
fn new_entries(stream: &Stream, group: Group) -> impl ExactSizeIterator<Item = Record<'_>> {
    group.last_id.next().map_or_else(|| stream.entries_at(0..0), |from| stream.entries(from, Id::MAX))
}

/// The ids of a consumer's pending entries after one.
fn history(
    stream: &Stream,
    hasher: &Hasher,
    group: u64,
    consumer: &[u8],
    start: Id,
) -> Option<impl ExactSizeIterator<Item = Id>> {
    let (consumer, _) = stream.find::<Consumer>(hasher, group, consumer)?;
    start.next().map(|from| stream.owned(group, consumer, from))
}

/// What a consumer gets from one stream.
struct Delivery {
    /// These are the consumer's own pending entries, not new ones.
    is_history: bool,
    ids: Vec<Id>,
}

impl Delivery {
    /// Finds the entries for a consumer. `start` is as [`history_start`] returns it.
    fn of(stream: &Stream, hasher: &Hasher, request: &Request<'_>, start: Option<Id>) -> Option<Self> {
        let (group, consumer) = request.group?;
        let (group, state) = stream.find::<Group>(hasher, GROUPS, group)?;
        let ids = match start {
            None => new_entries(stream, state).take(request.count).map(|entry| entry.key.id).collect(),
            Some(start) => {
                history(stream, hasher, group, consumer, start).into_iter().flatten().take(request.count).collect()
            }
        };
        Some(Self { is_history: start.is_some(), ids })
    }

    /// The most that [`Delivery::of`] can find: the number of entries, and the size of their fields. `with_new` says whether new
    /// entries count. Returns an error if so many would take more than `room` bytes.
    fn most(
        stream: &Stream,
        hasher: &Hasher,
        request: &Request<'_>,
        start: Option<Id>,
        with_new: bool,
        room: usize,
    ) -> Result<(usize, usize), CmdError> {
        let found = request.group.and_then(|(group, name)| Some((stream.find::<Group>(hasher, GROUPS, group)?, name)));
        let Some(((group, state), consumer)) = found else { return Ok((0, 0)) };
        let own = start.and_then(|start| history(stream, hasher, group, consumer, start));
        let new = with_new.then(|| new_entries(stream, state));
        let entries = own.as_ref().map_or(0, ExactSizeIterator::len) + new.as_ref().map_or(0, ExactSizeIterator::len);
        let entries = entries.min(request.count);
        if entries.saturating_mul(PENDING_BYTES) > room {
            return Err(CmdError::TOO_MUCH_MEMORY);
        }
        let own = own.into_iter().flatten().take(entries).filter_map(|id| stream.entry(id));
        let new = new.into_iter().flatten().take(entries);
        Ok((entries, own.chain(new).map(|entry| entry.names.len() + entry.values.len()).sum()))
    }

    /// Records the delivery in the group. Creates the consumer if it is new, and returns whether it was.
    fn record(&self, stream: &mut Stream, hasher: &Hasher, request: &Request<'_>, now_ms: u64) -> bool {
        let found =
            request.group.and_then(|(group, consumer)| Some((stream.find::<Group>(hasher, GROUPS, group)?, consumer)));
        let Some(((group, mut state), name)) = found else { return false };
        let (consumer, mut own, is_new) = stream.call_of(hasher, group, name, now_ms);
        if self.is_history {
            for id in &self.ids {
                // Entries that were deleted are not delivered again.
                if stream.entry(*id).is_some()
                    && let Some(pending) = stream.pending_entry(group, *id)
                {
                    let deliveries = pending.deliveries.saturating_add(1);
                    stream.assign(group, Pending { delivered_ms: now_ms, deliveries, ..pending });
                }
            }
        } else if !self.ids.is_empty() {
            let progress = stream.progress();
            self.ids.iter().for_each(|id| progress.advance(&mut state, *id));
            stream.update(GROUPS, group, state);
            if !request.no_ack {
                stream.deliver(group, consumer, &self.ids, now_ms);
                own.active_ms = Some(now_ms);
            }
        }
        stream.update(group, consumer, own);
        is_new
    }
}

/// The id after which a consumer's history starts; `None` for `>`, which asks for new entries.
fn history_start(id: &[u8]) -> Result<Option<Id>, CmdError> {
    match id {
        b">" => Ok(None),
        b"$" => Err(CmdError::fixed(
            "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
             specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.",
        )),
        // Redis uses the highest id for `>`.
        id => Ok(Some(Id::parse(id, 0)?).filter(|id| *id != Id::MAX)),
    }
}

pub(super) fn xreadgroup(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (hasher, now_ms) = (cx.group().hasher, cx.now_ms());
    let request = Request::parse(args, true, now_ms)?;
    let (group, _) = request.group.ok_or(CmdError::fixed("ERR Missing GROUP option for XREADGROUP"))?;
    let mut starts = Vec::with_capacity(request.keys.len());
    let (mut entries, mut bytes, mut read) = (0, 0, BTreeSet::new());
    for (key, id) in request.streams() {
        let stream = cx.collection::<Stream>(key)?;
        if stream.and_then(|stream| stream.find::<Group>(&hasher, GROUPS, group)).is_none() {
            return Err(no_group(key, group, " in XREADGROUP with GROUP option"));
        }
        let start = history_start(id)?;
        starts.push(start);
        if let Some(stream) = stream {
            let room = cx.memory_left().saturating_sub(entries * PENDING_BYTES);
            // What one key delivers belongs to the history when the same key comes again.
            let with_new = start.is_none() || read.contains(key);
            let most = Delivery::most(stream, &hasher, &request, start, with_new, room)?;
            entries += most.0;
            out.meter().charge_each(most.0 + 1, if start.is_some() { 6 * cost::RECORD } else { 2 * cost::RECORD })?;
            bytes += most.1;
            read.extend(start.is_none().then_some(key));
        }
    }
    // Nothing may change, or be collected, before all is charged.
    cx.reserve(entries * PENDING_BYTES)?;
    cx.reserve_reply(bytes)?;
    let mut deliveries = Vec::with_capacity(request.keys.len());
    for (key, start) in request.keys.iter().zip(starts) {
        let stream = cx.collection::<Stream>(key)?;
        let Some(delivery) = stream.and_then(|stream| Delivery::of(stream, &hasher, &request, start)) else { continue };
        let record = |stream: &mut Stream| delivery.record(stream, &hasher, &request, now_ms);
        if edit_unwatched(cx, key, Event::NONE, record)? == Some(true) {
            cx.notify(key, CONSUMER_CREATED);
        }
        if delivery.is_history || !delivery.ids.is_empty() {
            deliveries.push((key, delivery));
        }
    }
    if deliveries.is_empty() {
        out.null_array();
        if let Some(timeout_ms) = request.block_ms {
            // Without its key or group, the command fails.
            cx.wait(Wait { on_removal: true, ..Wait::until(event::STREAM, timeout_ms) });
        }
        return Ok(());
    }
    begin(out, deliveries.len());
    for (key, Delivery { is_history, ids }) in &deliveries {
        begin_stream(out, key);
        match cx.collection::<Stream>(key)? {
            Some(stream) if *is_history => put_history(out, stream, ids),
            Some(stream) => put_entries(out, stream.entries(ids[0], ids[ids.len() - 1])),
            None => out.array(0),
        }
    }
    Ok(())
}

/// The steps of XREAD and XREADGROUP.
pub(super) fn read_steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    /// With a low COUNT, reading the streams would cost more than the estimate is worth.
    const FEW: usize = 100;
    let Ok(request) = Request::parse(&mut Args::new(args, 1), args::is(args[0], "xreadgroup"), 0) else { return 0 };
    if request.count <= FEW {
        return (request.count * request.keys.len()) as u64;
    }
    let steps = |(key, id): (&[u8], &[u8])| {
        let stream = stream_at(view, db, key)?;
        let group = request.group.and_then(|(group, _)| stream.find::<Group>(&view.hasher, GROUPS, group));
        let after = match (group, id) {
            (Some((_, group)), b">") => group.last_id,
            _ => start(id, Some(stream), view.level()).ok()?,
        };
        Some(stream.steps_of_entries(stream.entries(after, Id::MAX).len().min(request.count)))
    };
    request.streams().filter_map(steps).sum()
}

/// Writes pending entries. Null stands for the fields of those that were deleted.
fn put_history(out: &mut ReplyBuf, stream: &Stream, ids: &[Id]) {
    out.array(ids.len());
    for id in ids {
        match stream.entry(*id) {
            _ if out.is_muted() => break,
            Some(entry) => put_entry(out, entry),
            None => {
                out.array(2);
                put_id(out, *id);
                out.null_array();
            }
        }
    }
}
