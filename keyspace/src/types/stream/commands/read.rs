//! XREAD and XREADGROUP. With BLOCK, they wait if there is nothing to return, and run again when a key is ready.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use super::changes::{self, GroupChange};
use super::groups::{CONSUMER_CREATED, Target, no_group, touch_acks};
use super::pending::idle_ms;
use super::{edit_unwatched, put_entries, put_entry, put_id, put_id_and_fields, stream_at};
use crate::base::args::{self, Args};
use crate::base::error::CmdError;
use crate::base::hasher::Hasher;
use crate::base::level::{self, Level};
use crate::base::meter::{Meter, cost};
use crate::base::number;
use crate::base::reply::{Proto, ReplyBuf};
use crate::cx::{ReadCx, Wait, WriteCx};
use crate::effects::{Event, event};
use crate::state::view::View;
use crate::types::stream::Stream;
use crate::types::stream::groups::{Consumer, GROUPS, Group, PENDING_BYTES, Pending};
use crate::types::stream::id::Id;
use crate::types::stream::records::Record;

const MISSING_GROUP: CmdError = CmdError::fixed("ERR Missing GROUP option for XREADGROUP");

/// The arguments of both commands.
struct ReadArguments<'a> {
    /// The names of a group and of a consumer.
    group: Option<(&'a [u8], &'a [u8])>,
    no_ack: bool,
    /// The tenant has sites, so late entries come before the new ones.
    with_late: bool,
    count: usize,
    /// CLAIM: pending entries that have been idle for this many milliseconds come before the new ones.
    min_idle_ms: Option<i64>,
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

/// Parses the argument of CLAIM, in milliseconds.
fn min_idle(text: &[u8], for_group: bool) -> Result<i64, CmdError> {
    Err(CmdError::fixed(match number::parse_int(text) {
        _ if !for_group => "ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead.",
        None => "ERR min-idle-time is not an integer or out of range",
        Some(..0) => "ERR min-idle-time must be a positive integer",
        Some(ms) => return Ok(ms),
    }))
}

impl<'a> ReadArguments<'a> {
    fn parse(args: &mut Args<'a>, for_group: bool, now_ms: u64, level: Level) -> Result<Self, CmdError> {
        const NO_GROUPS: CmdError =
            CmdError::fixed("ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.");
        const NO_ACKS: CmdError =
            CmdError::fixed("ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.");
        let mut request = Self {
            group: None,
            no_ack: false,
            with_late: false,
            count: usize::MAX,
            min_idle_ms: None,
            block_ms: None,
            keys: &[],
            after: &[],
        };
        while !args.is_empty() {
            let left = args.remaining() - 1;
            if left >= 1 && args.keyword("BLOCK") {
                request.block_ms = Some(timeout(args.next()?, now_ms)?);
            } else if left >= 1 && args.keyword("COUNT") {
                request.count = usize::try_from(args.int()?).ok().filter(|count| *count > 0).unwrap_or(usize::MAX);
            } else if left >= 1 && level >= level::NEWER_OPTIONS && args.keyword("CLAIM") {
                request.min_idle_ms = Some(min_idle(args.next()?, for_group)?);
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

    /// The late entries to deliver. A late entry after the group's last id is delivered with the new entries instead.
    fn late(&self, stream: &Stream, hasher: &Hasher, group: u64, state: Group) -> impl Iterator<Item = Id> {
        let late = if self.with_late { stream.late(hasher, group, Id::MIN) } else { None };
        late.into_iter().flatten().take_while(move |id| *id <= state.last_id).filter(|id| stream.entry(*id).is_some())
    }

    fn streams(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        self.keys.iter().copied().zip(self.after.iter().copied())
    }
}

/// What a member needs to know to divide XREAD or XREADGROUP by stream.
pub(crate) struct StreamRead<'a> {
    pub(crate) streams: usize,
    pub(crate) block_ms: Option<u64>,
    pub(crate) min_idle_ms: Option<u64>,
    /// The first stream of XREADGROUP with an invalid id.
    pub(crate) invalid_id: Option<usize>,
    /// Empty for XREAD.
    pub(crate) group: &'a [u8],
}

pub(crate) fn parse_stream_read<'a>(
    args: &mut Args<'a>,
    for_group: bool,
    now_ms: u64,
    level: Level,
) -> Result<StreamRead<'a>, CmdError> {
    let request = ReadArguments::parse(args, for_group, now_ms, level)?;
    Ok(StreamRead {
        streams: request.keys.len(),
        block_ms: request.block_ms,
        min_idle_ms: request.min_idle_ms.map(i64::unsigned_abs),
        invalid_id: request.after.iter().position(|id| for_group && history_start(id).is_err()),
        group: if for_group { request.group.ok_or(MISSING_GROUP)?.0 } else { &[] },
    })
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
    let request = ReadArguments::parse(args, false, cx.now_ms(), cx.group().level)?;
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

/// What CLAIM finds in a group.
#[derive(Default)]
struct Idle {
    /// The pending entries to claim, with the oldest delivery first.
    ids: Vec<Id>,
    /// The size of their fields.
    bytes: usize,
    /// Milliseconds until the next entry has been idle for long enough.
    next_ms: Option<u64>,
}

impl Idle {
    /// Visits all pending entries, because they are sorted by id and not by time.
    fn find(
        target: &Target<'_>,
        min_idle_ms: i64,
        count: usize,
        now_ms: u64,
        meter: &mut Meter,
    ) -> Result<Self, CmdError> {
        let pending = target.stream.pending(target.group, Id::MIN, Id::MAX);
        meter.charge_each(pending.len(), 4 * cost::SCAN)?;
        let mut oldest: BinaryHeap<_> = pending.map(|pending| Reverse((pending.delivered_ms, pending.id))).collect();
        let mut found = Self::default();
        while let Some(Reverse((delivered_ms, id))) = oldest.pop().filter(|_| found.ids.len() < count) {
            let idle_ms = idle_ms(now_ms, delivered_ms).max(0);
            if idle_ms < min_idle_ms {
                found.next_ms = Some(min_idle_ms.abs_diff(idle_ms));
                break;
            }
            meter.charge(cost::RECORD)?;
            if let Some(entry) = target.stream.entry(id) {
                meter.charge(7 * cost::RECORD)?;
                found.ids.push(id);
                found.bytes += entry.names.len() + entry.values.len();
            }
        }
        Ok(found)
    }
}

/// What a consumer gets from one stream.
struct Delivery {
    /// These are the consumer's own pending entries, not new ones.
    is_history: bool,
    /// The entries that CLAIM takes, in their state before that.
    claimed: Vec<Pending>,
    ids: Vec<Id>,
    /// How many of the first ids are late entries.
    late: usize,
}

impl Delivery {
    /// Finds the entries for a consumer. `start` is as [`history_start`] returns it.
    fn of(
        stream: &Stream,
        hasher: &Hasher,
        request: &ReadArguments<'_>,
        start: Option<Id>,
        idle: &[Id],
    ) -> Option<Self> {
        let (group, consumer) = request.group?;
        let (group, state) = stream.find::<Group>(hasher, GROUPS, group)?;
        let claimed: Vec<_> = idle.iter().filter_map(|id| stream.pending_entry(group, *id)).collect();
        let ids: Vec<Id> = match start {
            None if request.with_late => {
                let taken = BTreeSet::from_iter(idle);
                let late = request.late(stream, hasher, group, state).filter(|id| !taken.contains(id));
                late.chain(stream.ids_after(state.last_id, Id::MAX)).take(request.count - claimed.len()).collect()
            }
            None => new_entries(stream, state).take(request.count - claimed.len()).map(|entry| entry.key.id).collect(),
            Some(start) => {
                history(stream, hasher, group, consumer, start).into_iter().flatten().take(request.count).collect()
            }
        };
        let late = if start.is_none() { ids.partition_point(|id| *id <= state.last_id) } else { 0 };
        Some(Self { is_history: start.is_some(), claimed, ids, late })
    }

    /// The claimed entries and the others, unless NOACK keeps those from becoming pending.
    fn pending_ids(&self, no_ack: bool) -> impl Iterator<Item = Id> {
        let others = self.ids.iter().copied().take(if self.is_history || !no_ack { usize::MAX } else { self.late });
        self.claimed.iter().map(|pending| pending.id).chain(others)
    }

    /// Writes the entries for CLAIM: each with its idle time and its number of earlier deliveries.
    fn put_with_counts(&self, stream: &Stream, now_ms: u64, out: &mut ReplyBuf) {
        out.array(self.claimed.len() + self.ids.len());
        let claimed = self.claimed.iter().map(|old| (old.id, idle_ms(now_ms, old.delivered_ms), old.deliveries));
        for (id, idle_ms, deliveries) in claimed.chain(self.ids.iter().map(|id| (*id, 0, 0))) {
            let Some(entry) = stream.entry(id).filter(|_| !out.is_muted()) else { break };
            out.array(4);
            put_id_and_fields(out, entry);
            out.int(idle_ms.max(0));
            out.int(deliveries.cast_signed());
        }
    }

    /// The most that [`Delivery::of`] can find: the number of entries, and the size of their fields. `with_new` says
    /// whether new entries count. Returns an error if these entries would take more than `room` bytes.
    fn most(
        stream: &Stream,
        hasher: &Hasher,
        request: &ReadArguments<'_>,
        start: Option<Id>,
        with_new: bool,
        room: usize,
    ) -> Result<(usize, usize), CmdError> {
        let found = request.group.and_then(|(group, name)| Some((stream.find::<Group>(hasher, GROUPS, group)?, name)));
        let Some(((group, state), consumer)) = found else { return Ok((0, 0)) };
        let own = start.and_then(|start| history(stream, hasher, group, consumer, start));
        let new = with_new.then(|| new_entries(stream, state));
        let entries = own.as_ref().map_or(0, ExactSizeIterator::len) + new.as_ref().map_or(0, ExactSizeIterator::len);
        let late = || request.late(stream, hasher, group, state).take(if with_new { request.count } else { 0 });
        let entries = (entries + late().count()).min(request.count);
        if entries.saturating_mul(PENDING_BYTES) > room {
            return Err(CmdError::TOO_MUCH_MEMORY);
        }
        let own = own.into_iter().flatten().take(entries).chain(late()).filter_map(|id| stream.entry(id));
        let new = new.into_iter().flatten().take(entries);
        Ok((entries, own.chain(new).map(|entry| entry.names.len() + entry.values.len()).sum()))
    }

    /// Records the delivery in the group. Creates the consumer if it is new, and returns whether it was.
    fn record(
        &self,
        stream: &mut Stream,
        hasher: &Hasher,
        request: &ReadArguments<'_>,
        now_ms: u64,
        level: Level,
    ) -> bool {
        let found =
            request.group.and_then(|(group, consumer)| Some((stream.find::<Group>(hasher, GROUPS, group)?, consumer)));
        let Some(((group, mut state), name)) = found else { return false };
        let (consumer, mut own, is_new) = stream.call_of(hasher, group, name, now_ms, level);
        for old in &self.claimed {
            stream.assign(group, Pending { consumer, delivered_ms: now_ms, deliveries: old.next_count(level), ..*old });
            own.active_ms = Some(now_ms);
        }
        if self.is_history {
            for id in &self.ids {
                // Entries that were deleted are not delivered again.
                if stream.entry(*id).is_some()
                    && let Some(pending) = stream.pending_entry(group, *id)
                {
                    let deliveries = pending.next_count(level);
                    stream.assign(group, Pending { delivered_ms: now_ms, deliveries, ..pending });
                }
            }
        } else if !self.ids.is_empty() {
            let progress = stream.progress();
            self.ids.iter().for_each(|id| progress.advance(&mut state, *id));
            stream.update(GROUPS, group, state);
            self.ids[..self.late].iter().for_each(|id| _ = stream.acknowledge(group, *id));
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
    let (hasher, now_ms, level) = (cx.group().hasher, cx.now_ms(), cx.group().level);
    let request = ReadArguments { with_late: cx.has_sites(), ..ReadArguments::parse(args, true, now_ms, level)? };
    let (group, consumer) = request.group.ok_or(MISSING_GROUP)?;
    let mut starts = Vec::with_capacity(request.keys.len());
    let (mut entries, mut bytes, mut read) = (0, 0, BTreeMap::new());
    let mut block_ms = request.block_ms;
    for (key, id) in request.streams() {
        let Some(target) = Target::find(cx.collection::<Stream>(key)?, &hasher, group) else {
            return Err(no_group(key, group, " in XREADGROUP with GROUP option"));
        };
        let start = history_start(id)?;
        let room = cx.memory_left().saturating_sub(entries * PENDING_BYTES);
        // What one key delivers belongs to the history when the same key comes again.
        let with_new = start.is_none() || read.contains_key(key);
        let most = Delivery::most(target.stream, &hasher, &request, start, with_new, room)?;
        entries += most.0;
        out.meter().charge_each(most.0 + 1, if start.is_some() { 6 * cost::RECORD } else { 2 * cost::RECORD })?;
        let mut idle = Idle::default();
        if start.is_none() && !read.contains_key(key) {
            if let Some(min_idle_ms) = request.min_idle_ms {
                idle = Idle::find(&target, min_idle_ms, request.count, now_ms, out.meter())?;
                let visited = target.stream.pending(target.group, Id::MIN, Id::MAX).len();
                cx.reserve_work(visited as u64, out.meter())?;
            }
            read.insert(key, (idle.ids.len(), idle.bytes));
        }
        let claimed = read.get(key).copied().unwrap_or_default();
        entries += claimed.0;
        bytes += most.1 + claimed.1;
        // No timer runs a waiting call again. So it ends once there is an entry to claim, and the client repeats it.
        if let Some((block_ms, next_ms)) = block_ms.as_mut().zip(idle.next_ms) {
            *block_ms = if *block_ms == 0 { next_ms } else { next_ms.min(*block_ms) };
        }
        starts.push((start, idle.ids));
    }
    // Nothing may change, or be collected, before all is charged.
    cx.reserve(entries * PENDING_BYTES)?;
    cx.reserve_reply(bytes)?;
    let mut deliveries = Vec::with_capacity(request.keys.len());
    for (key, (start, idle)) in request.keys.iter().zip(starts) {
        let stream = cx.collection::<Stream>(key)?;
        let Some(delivery) = stream.and_then(|stream| Delivery::of(stream, &hasher, &request, start, &idle)) else {
            continue;
        };
        if request.no_ack {
            touch_acks(cx, key, group);
        }
        let record = |stream: &mut Stream| delivery.record(stream, &hasher, &request, now_ms, level);
        let new_consumer = (edit_unwatched(cx, key, Event::NONE, record)? == Some(true)).then_some(consumer);
        if new_consumer.is_some() {
            cx.notify(key, CONSUMER_CREATED);
        }
        let change = GroupChange { new_consumer, has_advanced: !delivery.is_history && !delivery.ids.is_empty() };
        changes::group(cx, key, group, &change, delivery.pending_ids(request.no_ack));
        if delivery.is_history || !delivery.ids.is_empty() || !delivery.claimed.is_empty() {
            deliveries.push((key, delivery));
        }
    }
    if deliveries.is_empty() {
        out.null_array();
        if let Some(timeout_ms) = block_ms {
            // Without its key or group, the command fails.
            cx.wait(Wait { on_removal: true, ..Wait::until(event::STREAM, timeout_ms) });
        }
        return Ok(());
    }
    begin(out, deliveries.len());
    for (key, delivery @ Delivery { is_history, ids, .. }) in &deliveries {
        begin_stream(out, key);
        match cx.collection::<Stream>(key)? {
            Some(stream) if *is_history => put_history(out, stream, ids),
            Some(stream) if request.min_idle_ms.is_some() => delivery.put_with_counts(stream, now_ms, out),
            Some(stream) if delivery.late > 0 => put_history(out, stream, ids),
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
    let Ok(request) = ReadArguments::parse(&mut Args::new(args, 1), args::is(args[0], "xreadgroup"), 0, view.level())
    else {
        return 0;
    };
    if request.count <= FEW && request.min_idle_ms.is_none() {
        return (request.count * request.keys.len()) as u64;
    }
    let steps = |(key, id): (&[u8], &[u8])| {
        let stream = stream_at(view, db, key)?;
        let group = request.group.and_then(|(group, _)| stream.find::<Group>(&view.hasher, GROUPS, group));
        let after = match (group, id) {
            (Some((_, group)), b">") => group.last_id,
            _ => start(id, Some(stream), view.level()).ok()?,
        };
        let claiming = group.filter(|_| request.min_idle_ms.is_some());
        let pending = claiming.map_or(0, |(group, _)| stream.pending(group, Id::MIN, Id::MAX).len());
        let late =
            request.group.filter(|_| view.sites.is_some()).map(|(name, _)| stream.count_late(&view.hasher, name));
        let pending = pending + late.unwrap_or(0).min(request.count);
        let returned = (pending + stream.entries(after, Id::MAX).len()).min(request.count);
        Some((pending + 30 * pending.min(request.count)) as u64 + stream.steps_of_entries(returned))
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
