//! Merges the changes of all shards of a tenant into the change log of its primary shard.
//!
//! Each shard keeps its recorded commands in an *outbox*. Revisions order them across shards, as a hybrid logical
//! clock: they rise with the time in microseconds, with transactions and moves, and with the *floor* of a unit, the
//! highest revision that its member has seen. All parts of a transaction have the revision of its decision. That order
//! is valid, because their slots were locked meanwhile.
//!
//! In a *round*, [`Step::Collect`](crate::steps::Step::Collect) returns each shard's records and its *watermark*: no
//! later record can be at or below that. The records up to the lowest watermark are complete, and [`Append`] adds them
//! to the log. It names the revision that it continues, so any member may run a round at any time.

#[cfg(test)]
mod tests;

use std::borrow::Cow;

use bytes::Bytes;

use crate::base::buckets::Buckets;
use crate::base::error::Corrupt;
use crate::base::mutant;
use crate::base::number::parse_int;
use crate::base::reply::ReplyBuf;
use crate::base::resp::{put_command, read_command};
use crate::base::wire::{self, Reader};
use crate::commands::lookup_full;
use crate::state::shards::layout::Layout;
use crate::state::shards::outbox::{Outbox, Record};

/// No revision is this high, unless its tenant has had outboxes, or was restored or recovered.
pub const CLOCK_START: u64 = 1 << 48;
/// The commands of a larger unit or transaction end the series.
pub(crate) const LARGEST_CHANGE: usize = 48 << 20;
/// Further records begin another [`Append`] after this size.
const APPEND_BYTES: usize = 4 << 20;
/// They also do after this time, because a recovery takes all of an [`Append`] or nothing. A backlog is cut into few
/// parts instead.
const APPEND_MS: u64 = 100;
const BACKLOG_PARTS: u64 = 8;
/// No reply of a command begins with this.
const COLLECTED: u8 = b'O';

/// The step that continues the change log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Append<'a> {
    /// It has no effect unless the log ends at this revision.
    pub(crate) after: u64,
    /// The revision at which the log ends afterwards.
    pub until: u64,
    pub(crate) time_ms: u64,
    /// Since this move, the other shards have neither buckets nor later records. So the primary one needs no outbox.
    pub(crate) last_move: Option<u64>,
    /// `None` if some are lost, so that a new series begins.
    pub commands: Option<Cow<'a, [u8]>>,
}

impl<'a> Append<'a> {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        for field in [self.after, self.until, self.time_ms, self.last_move.unwrap_or(0)] {
            wire::put_u64(out, field);
        }
        if let Some(commands) = &self.commands {
            wire::put_bytes(out, commands);
        }
    }

    pub(crate) fn read(reader: &mut Reader<'a>) -> Result<Self, Corrupt> {
        let (after, until, time_ms) = (reader.u64()?, reader.u64()?, reader.u64()?);
        let last_move = Some(reader.u64()?).filter(|number| *number > 0);
        let commands = if reader.left() > 0 { Some(reader.bytes()?.into()) } else { None };
        Ok(Self { after, until, time_ms, last_move, commands })
    }
}

/// A shard's reply in a round.
pub struct Collected {
    pub(crate) outbox: Option<Outbox>,
    pub(crate) layout: Layout,
    pub(crate) watermark: u64,
    /// `records` has all up to this revision. It is below the watermark if they are many.
    pub(crate) complete: u64,
    pub(crate) records: Bytes,
}

impl Collected {
    pub(crate) fn put(&self, out: &mut ReplyBuf) {
        let mut head = vec![COLLECTED, self.outbox.is_some().into()];
        self.outbox.inspect(|outbox| outbox.put(&mut head));
        self.layout.put(&mut head);
        wire::put_u64(&mut head, self.watermark);
        wire::put_u64(&mut head, self.complete);
        out.raw(&head);
        out.raw(&self.records);
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// If it is another one.
    pub fn decode(reply: &Bytes) -> Result<Self, Corrupt> {
        let reader = &mut Reader::new("reply of a shard", reply);
        reader.version(COLLECTED)?;
        let outbox = if reader.u8()? != 0 { Some(Outbox::read(reader)?) } else { None };
        let (layout, watermark, complete) = (Layout::read(reader)?, reader.u64()?, reader.u64()?);
        Ok(Self { outbox, layout, watermark, complete, records: reply.slice_ref(reader.unread()) })
    }

    /// See [`View::relayed`](crate::View::relayed). `None` if the shard has no outbox.
    pub fn relayed(&self) -> Option<u64> {
        self.outbox.map(|outbox| outbox.relayed)
    }
}

/// The result of a round.
pub struct Round {
    /// The steps for the primary shard.
    pub appends: Vec<Append<'static>>,
    /// The highest revision of a record, including those that have to wait.
    pub last: u64,
    /// Records wait only because of the size of the round.
    pub is_cut: bool,
}

impl Round {
    /// `shards` are the replies of all groups that the catalog had after `moves` moves, the primary one first. `None`
    /// if a later move may have taken buckets to another group.
    ///
    /// # Errors
    /// If a reply is malformed.
    pub fn of(shards: &[Collected], moves: u64) -> Result<Option<Self>, Corrupt> {
        if shards.iter().any(|shard| shard.layout.moves > moves) && !mutant!(RelayIgnoresMoves) {
            return Ok(None);
        }
        let after = shards[0].relayed().unwrap_or(0);
        let (mut watermark, mut until, mut last, mut dropped) = (u64::MAX, u64::MAX, 0, 0);
        let mut records = Vec::new();
        for shard in shards {
            let outbox = shard.outbox.unwrap_or_default();
            (watermark, until) = (watermark.min(shard.watermark), until.min(shard.complete));
            (last, dropped) = (last.max(outbox.last), dropped.max(outbox.dropped));
            records.extend(Reader::new("outbox", &shard.records).rest(Record::read)?);
        }
        if dropped > after {
            let restart = (dropped <= watermark).then(|| Append { after, until: dropped, ..Append::default() });
            return Ok(Some(Self { appends: Vec::from_iter(restart), last, is_cut: false }));
        }
        records.retain(|record| (after + 1..=until).contains(&record.order.revision));
        records.sort_by_key(|record| record.order);
        let mut appends = merge(&records, after, until);
        let end = appends.last().map_or(after, |append| append.until);
        let is_done = |shard: &Collected| shard.layout.buckets == 0 && shard.outbox.unwrap_or_default().last <= end;
        if !shards[0].layout.is_sharded() && shards[1..].iter().all(is_done) {
            let (last_move, commands) = (Some(shards[0].layout.moves), Some(Cow::default()));
            appends.push(Append { after: end, until: end, time_ms: 0, last_move, commands });
        }
        Ok(Some(Self { appends, last, is_cut: until < watermark }))
    }
}

/// The steps that add these sorted records to the log.
pub(crate) fn merge(records: &[Record<'_>], after: u64, until: u64) -> Vec<Append<'static>> {
    let (Some(first), Some(last)) = (records.first(), records.last()) else { return Vec::new() };
    let longest_ms = APPEND_MS.max(last.time_ms.saturating_sub(first.time_ms) / BACKLOG_PARTS);
    let (mut appends, mut began_ms) = (Vec::<Append<'static>>::new(), 0);
    for equal in records.chunk_by(|one, next| one.order.revision == next.order.revision) {
        let (mut commands, time_ms) = (Vec::new(), equal.iter().map(|record| record.time_ms).max().unwrap_or(0));
        let keyless = put_records(equal, &mut commands).filter(|_| commands.len() <= LARGEST_CHANGE);
        // A recovery can stop exactly before a FLUSHALL.
        let may_join = keyless == Some(0) && time_ms <= began_ms + longest_ms;
        match appends.last_mut() {
            Some(Append { commands: Some(open), time_ms: latest_ms, .. }) if may_join && open.len() < APPEND_BYTES => {
                open.to_mut().extend(commands);
                *latest_ms = time_ms.max(*latest_ms);
            }
            previous => {
                let after = previous.map_or(after, |previous| {
                    previous.until = equal[0].order.revision - 1;
                    previous.until
                });
                let commands = keyless.map(|_| commands.into());
                appends.push(Append { after, until, time_ms, last_move: None, commands });
                began_ms = time_ms;
            }
        }
    }
    appends
}

/// Writes the commands of records with one revision. Returns the same as [`put_transaction`].
fn put_records(records: &[Record<'_>], out: &mut Vec<u8>) -> Option<usize> {
    let mut keyless = 0;
    for parts in records.chunk_by(|one, next| one.order == next.order) {
        if parts[0].order.transaction == 0 {
            parts.iter().for_each(|record| out.extend_from_slice(record.commands));
        } else {
            keyless += put_transaction(parts, out)?;
        }
    }
    Some(keyless)
}

/// Joins the parts of a transaction. Commands without keys, such as SWAPDB, are in each part: it aligns the parts at
/// them, writes each once, and returns their number. `None` if one has not run in all shards, because no command can
/// express that.
fn put_transaction(parts: &[Record<'_>], out: &mut Vec<u8>) -> Option<usize> {
    let has_all_buckets = parts.iter().map(|part| u32::from(part.buckets)).sum::<u32>() == Buckets::BITS;
    let mut rests: Vec<(i64, &[u8])> = parts.iter().map(|part| (0, part.commands)).collect();
    let (mut joined, mut keyless, mut args) = (Vec::new(), 0, Vec::new());
    loop {
        let mut stops = Vec::new();
        for (db, rest) in &mut rests {
            while !rest.is_empty() {
                let command = rest.split_off(..read_command(rest, &mut args).ok()?)?;
                let has_no_keys = || lookup_full(&args).is_ok_and(|(row, _)| row.meta.keys.is_empty());
                match args[..] {
                    [b"SELECT", number] => *db = parse_int(number)?,
                    [b"MULTI" | b"EXEC" | b"PING"] => {}
                    // Only the primary shard notes a changed user.
                    [b"PING", _] => joined.push((*db, command)),
                    _ if has_no_keys() && !mutant!(KeylessCommandRepeated) => {
                        stops.push((*db, command));
                        break;
                    }
                    _ => joined.push((*db, command)),
                }
            }
        }
        let Some(first) = stops.first() else { break };
        if !has_all_buckets || stops.len() < parts.len() || stops.iter().any(|stop| stop != first) {
            return None;
        }
        joined.push(*first);
        keyless += 1;
    }
    let mut selected = None;
    for (nth, (db, command)) in joined.iter().enumerate() {
        if selected.replace(*db) != Some(*db) {
            put_command(out, &[b"SELECT", db.to_string().as_bytes()]);
        }
        if nth == 0 && joined.len() > 1 {
            put_command(out, &[b"MULTI"]);
        }
        out.extend_from_slice(command);
    }
    if joined.len() > 1 {
        put_command(out, &[b"EXEC"]);
    }
    Some(keyless)
}
