//! The messages of feeds. Like all numbers between members, theirs are big-endian.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use quorate_common::memory::{DataLimit, Room};
use quorate_common::wire::{Malformed, get_bytes, put_bytes};
use quorate_keyspace::effects::CallCounts;
use quorate_keyspace::snapshot::CallReport;
use quorate_keyspace::{
    CallId, CallOwner, DeniedCall, Effect, Event, Interests, Outcome, ScriptCalls, View, encode_waiting_call_unit,
};
use quorate_raft::services::{FEEDS, PeerRequest};

use super::{Position, Summary, Update};

/// More than there are names of commands and events.
const NAMES: usize = 4096;

/// A request of a member that is fed, or may be fed later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FeedRequest {
    /// What the replica should collect for the sender from now on.
    pub(super) interests: Interests,
    pub(super) poll: Option<Poll>,
}

/// Asks for the next update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Poll {
    /// The sender's incarnation.
    pub(super) owner: u128,
    /// The index of its position. `None` asks for a restart.
    pub(super) after: Option<u64>,
    /// The revision of its outline.
    pub(super) outline: u64,
    /// The revision up to which it knows its calls.
    pub(super) seen: u64,
    /// The effects to send.
    pub(super) wanted: Interests,
    /// Asks for the update as soon as the replica has this revision. Otherwise it comes when it is urgent, or after a
    /// while.
    pub(super) at: Option<u64>,
    /// The room that it assumes.
    pub(super) room: Room,
}

/// The codes of an answer.
pub(super) mod code {
    /// An update follows, if one was asked for.
    pub(in crate::shard::feed) const DONE: u8 = 0;
    /// Ask the leader, or later.
    pub(in crate::shard::feed) const NOT_NOW: u8 = 1;
    /// The replica lacks effects after the position.
    pub(in crate::shard::feed) const GAP: u8 = 2;
}

fn put_numbers<const N: usize>(out: &mut BytesMut, numbers: [u64; N]) {
    numbers.into_iter().for_each(|number| out.put_u64(number));
}

fn put_maybe(out: &mut BytesMut, number: Option<u64>) {
    out.put_u8(number.is_some().into());
    number.inspect(|number| out.put_u64(*number));
}

fn put_all<T>(
    out: &mut BytesMut,
    items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
    put: fn(&mut BytesMut, T),
) {
    let items = items.into_iter();
    out.put_u64(items.len() as u64);
    items.for_each(|item| put(out, item));
}

struct Reader(Bytes);

impl Reader {
    fn byte(&mut self) -> Result<u8, Malformed> {
        self.0.try_get_u8().map_err(|_| Malformed)
    }

    fn flag(&mut self) -> Result<bool, Malformed> {
        Ok(self.byte()? != 0)
    }

    fn short(&mut self) -> Result<u16, Malformed> {
        self.0.try_get_u16().map_err(|_| Malformed)
    }

    fn number(&mut self) -> Result<u64, Malformed> {
        self.0.try_get_u64().map_err(|_| Malformed)
    }

    fn interests(&mut self) -> Result<Interests, Malformed> {
        self.0.try_get_u32().map(Interests::from_bits).map_err(|_| Malformed)
    }

    fn maybe<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T, Malformed>) -> Result<Option<T>, Malformed> {
        self.flag()?.then(|| read(self)).transpose()
    }

    /// A copy, because a slice would keep the whole answer in memory.
    fn bytes(&mut self) -> Result<Bytes, Malformed> {
        Ok(Bytes::copy_from_slice(&get_bytes(&mut self.0)?))
    }

    fn text(&mut self) -> Result<String, Malformed> {
        String::from_utf8(get_bytes(&mut self.0)?.into()).map_err(|_| Malformed)
    }

    /// Effects refer to the names of commands and events as constants. So each one is stored once, for good.
    fn name(&mut self) -> Result<&'static str, Malformed> {
        static KNOWN: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
        let (name, mut known) = (self.text()?, KNOWN.lock());
        if !known.contains(&*name) && known.len() < NAMES && name.len() < NAMES {
            known.insert(name.clone().leak());
        }
        known.get(&*name).copied().ok_or(Malformed)
    }

    fn all<T, C: FromIterator<T>>(&mut self, read: fn(&mut Self) -> Result<T, Malformed>) -> Result<C, Malformed> {
        (0..self.number()?).map(|_| read(self)).collect()
    }
}

impl PeerRequest for FeedRequest {
    const SERVICE: u8 = FEEDS;
    type Response = Bytes;

    fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u32(self.interests.bits());
        out.put_u8(self.poll.is_some().into());
        if let Some(Poll { owner, after, outline, seen, wanted, at, room }) = self.poll {
            out.put_u128(owner);
            put_maybe(&mut out, after);
            put_numbers(&mut out, [outline, seen]);
            out.put_u32(wanted.bits());
            put_maybe(&mut out, at);
            out.put_u8(room as u8);
        }
        out.freeze()
    }

    fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let poll = |from: &mut Reader| {
            Ok(Poll {
                owner: from.0.try_get_u128().map_err(|_| Malformed)?,
                after: from.maybe(Reader::number)?,
                outline: from.number()?,
                seen: from.number()?,
                wanted: from.interests()?,
                at: from.maybe(Reader::number)?,
                room: Room::of(from.byte()?).ok_or(Malformed)?,
            })
        };
        let mut from = Reader(bytes);
        Ok(Self { interests: from.interests()?, poll: from.maybe(poll)? })
    }
}

/// The byte of an update's room has the limit above this many bits. That is 0 below level 8, as earlier builds expect.
const ROOM_BITS: u32 = 4;

/// Encodes the answer to a poll. The summary may hold the whole view.
pub(super) fn encode_update(update: &Update, poll: &Poll) -> Bytes {
    let (Update { to, summary, .. }, mut out) = (update, BytesMut::from(&[code::DONE][..]));
    put_numbers(&mut out, [to.index, to.revision, summary.subscriber_report]);
    put_bytes(&mut out, &summary.outline.encode_outline(poll.outline));
    put_maybe(&mut out, summary.owner.map(|owner| owner.epoch));
    let is_suspended = summary.owner.is_some_and(|owner| owner.is_suspended);
    out.put_slice(&[
        is_suspended.into(),
        summary.room as u8 | (summary.limit as u8) << ROOM_BITS,
        update.lacks_changes.into(),
        update.restart.is_some().into(),
    ]);
    update.restart.as_ref().inspect(|report| put_bytes(&mut out, &report.encode()));
    put_all(&mut out, &update.entries, |out, (revision, effects)| {
        out.put_u64(*revision);
        put_all(out, effects, put_effect);
    });
    out.freeze()
}

/// Decodes what follows [`code::DONE`]. `before` is the outline that the poll has named.
pub(super) fn decode_update(bytes: Bytes, poll: &Poll, before: &View) -> Result<Update, Malformed> {
    let mut from = Reader(bytes);
    let (to, subscriber_report) = (Position { index: from.number()?, revision: from.number()? }, from.number()?);
    let outline = before.next_outline(&get_bytes(&mut from.0)?).map_err(|_| Malformed)?;
    let (epoch, is_suspended) = (from.maybe(Reader::number)?, from.flag()?);
    let owner = epoch.map(|epoch| CallOwner { id: poll.owner, epoch, is_suspended, has_calls: false });

    let room_and_limit = from.byte()?;
    let room = Room::of(room_and_limit % (1 << ROOM_BITS)).ok_or(Malformed)?;
    let limit = DataLimit::of(room_and_limit >> ROOM_BITS).ok_or(Malformed)?;

    Ok(Update {
        to,
        summary: Summary { outline, owner, subscriber_report, room, limit },
        lacks_changes: from.flag()?,
        restart: from.maybe(|from| CallReport::decode(&get_bytes(&mut from.0)?).map_err(|_| Malformed))?,
        entries: from.all(|from| Ok((from.number()?, from.all(read_effect)?)))?,
    })
}

fn put_effect(out: &mut BytesMut, effect: &Effect) {
    let mut put = |kind: u8, db: u16, number: Option<u64>, parts: &[&[u8]]| {
        out.put_u8(kind);
        out.put_u16(db);
        put_maybe(out, number);
        parts.iter().for_each(|part| put_bytes(out, part));
    };
    match effect {
        Effect::Changed { db, key, by } => put(0, *db, *by, &[key]),
        Effect::Read { db, key: Some(key), by } => put(1, *db, Some(*by), &[key]),
        Effect::Read { db, key: None, by } => put(2, *db, Some(*by), &[]),
        Effect::DatabaseChanged { db } => put(3, *db, None, &[]),
        Effect::Event { db, key, event } => put(4, *db, Some(event.class.into()), &[key, event.name.as_bytes()]),
        Effect::Message { sharded, channel, payload } => put(5, (*sharded).into(), None, &[channel, payload]),
        Effect::Call { number, outcome } => match outcome {
            Outcome::Waiting { timeout_ms, call } => put(6, 0, Some(*number), &[&timeout_ms.to_be_bytes(), call]),
            Outcome::Held => put(7, 0, Some(*number), &[]),
            Outcome::Done { reply, call } => put(8, 0, Some(*number), &[reply, call]),
            Outcome::Cancelled => put(9, 0, Some(*number), &[]),
            Outcome::Ready => put(14, 0, Some(*number), &[]),
        },
        Effect::Reply { number, reply } => put(10, 0, Some(*number), &[reply]),
        Effect::Epoch(epoch) => put(11, 0, *epoch, &[]),
        Effect::Owner(owner) => put(12, 0, None, &[&owner.to_be_bytes()]),
        Effect::Script(calls) => {
            put(13, 0, None, &[]);
            put_script(out, calls);
        }
    }
}

fn read_effect(from: &mut Reader) -> Result<Effect, Malformed> {
    let (kind, db, given) = (from.byte()?, from.short()?, from.maybe(Reader::number)?);
    let number = given.unwrap_or(0);
    let call = |outcome| Effect::Call { number, outcome };
    Ok(match kind {
        0 => Effect::Changed { db, key: from.bytes()?, by: given },
        1 => Effect::Read { db, key: Some(from.bytes()?), by: number },
        2 => Effect::Read { db, key: None, by: number },
        3 => Effect::DatabaseChanged { db },
        4 => Effect::Event { db, key: from.bytes()?, event: Event::new(number as u16, from.name()?) },
        5 => Effect::Message { sharded: db != 0, channel: from.bytes()?, payload: from.bytes()? },
        6 => call(Outcome::Waiting { timeout_ms: Reader(from.bytes()?).number()?, call: read_call(from)? }),
        7 => call(Outcome::Held),
        8 => call(Outcome::Done { reply: from.bytes()?, call: from.bytes()? }),
        9 => call(Outcome::Cancelled),
        10 => Effect::Reply { number, reply: from.bytes()? },
        11 => Effect::Epoch(given),
        12 => Effect::Owner(from.bytes()?.try_get_u128().map_err(|_| Malformed)?),
        13 => Effect::Script(Box::new(read_script(from)?)),
        14 => call(Outcome::Ready),
        _ => return Err(Malformed),
    })
}

/// Reads a waiting call. This member may have to propose the call again, so it must be able to encode that unit.
fn read_call(from: &mut Reader) -> Result<Bytes, Malformed> {
    let call = from.bytes()?;
    let any_id = CallId { owner: 0, epoch: 0, number: 0 };
    encode_waiting_call_unit(any_id, &call).map_err(|_| Malformed)?;
    Ok(call)
}

fn put_script(out: &mut BytesMut, calls: &ScriptCalls) {
    put_all(out, &calls.counts, |out, (names, counts)| {
        names.iter().for_each(|name| put_bytes(out, name.as_bytes()));
        put_numbers(out, [counts.calls, counts.failed, counts.rejected, counts.micros]);
    });
    put_all(out, &calls.errors, |out, (word, count)| {
        put_bytes(out, word.as_bytes());
        out.put_u64(*count);
    });
    put_all(out, &calls.shown, |out, (db, args)| {
        out.put_u16(*db);
        put_all(out, args, |out, arg| put_bytes(out, arg));
    });
    put_all(out, &calls.messages, |out, (level, text)| {
        out.put_u8(*level);
        put_bytes(out, text.as_bytes());
    });
    put_all(out, &calls.denied, |out, DeniedCall { user, reason, object }| {
        [&user[..], reason.as_bytes(), object].into_iter().for_each(|part| put_bytes(out, part));
    });
}

fn read_script(from: &mut Reader) -> Result<ScriptCalls, Malformed> {
    let mut calls = ScriptCalls::default();
    calls.counts = from.all(|from| {
        let (names, calls, failed) = ([from.name()?, from.name()?], from.number()?, from.number()?);
        Ok((names, CallCounts { calls, failed, rejected: from.number()?, micros: from.number()? }))
    })?;
    calls.errors = from.all(|from| Ok((from.text()?, from.number()?)))?;
    calls.shown = from.all(|from| Ok((from.short()?, from.all(Reader::bytes)?)))?;
    calls.messages = from.all(|from| Ok((from.byte()?, from.text()?)))?;
    calls.denied =
        from.all(|from| Ok(DeniedCall { user: from.bytes()?, reason: from.name()?, object: from.bytes()? }))?;
    Ok(calls)
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::entry::{Stamp, encode_entry_at};
    use quorate_keyspace::{Keyspace, Proto, encode_call_unit, encode_open_unit};

    use super::*;

    /// A BLPOP in the form in which it waits.
    fn waiting_call() -> Bytes {
        let id = CallId { owner: 7, epoch: 1, number: 1 };
        let units = [encode_open_unit(7, 1, false), encode_call_unit(id, Proto::Resp2, 0, &["BLPOP", "list", "0"])];
        let mut entry = BytesMut::new();
        encode_entry_at(0, Stamp { era: 0, time_ms: 1, seed: 1 }, &units, &mut entry);

        let mut keyspace = Keyspace::new(1, [1, 2]);
        keyspace.apply(&entry, false).unwrap();
        let (_, calls) = keyspace.calls_of(7);
        calls[&1].1.clone()
    }

    #[test]
    fn a_waiting_call_that_could_not_be_proposed_again_is_malformed() {
        let decodes = |call: Bytes| {
            let mut out = BytesMut::new();
            put_effect(&mut out, &Effect::Call { number: 1, outcome: Outcome::Waiting { timeout_ms: 0, call } });
            read_effect(&mut Reader(out.freeze())).is_ok()
        };
        assert!(decodes(waiting_call()));
        assert!(!decodes(waiting_call().slice(..2)));
    }

    #[test]
    fn an_update_with_every_kind_of_effect_survives_its_encoding_and_no_part_of_it_decodes() {
        let (key, mut script) = (Bytes::from_static(b"key"), ScriptCalls::default());
        script.counts.insert(["xgroup", "create"], CallCounts { calls: 1, failed: 2, rejected: 3, micros: 4 });
        script.errors.insert("ERR".to_owned(), 5);
        (script.shown, script.messages) = (vec![(6, vec![key.clone()])], vec![(2, "hello".to_owned())]);
        script.denied.push(DeniedCall { user: key.clone(), reason: "key", object: key.clone() });
        let outcomes = [
            Outcome::Waiting { timeout_ms: 7, call: waiting_call() },
            Outcome::Held,
            Outcome::Done { reply: Bytes::new(), call: key.clone() },
            Outcome::Cancelled,
            Outcome::Ready,
        ];
        let mut effects = vec![
            Effect::Changed { db: 1, key: key.clone(), by: Some(0) },
            Effect::Read { db: 2, key: Some(key.clone()), by: 8 },
            Effect::Read { db: 3, key: None, by: 9 },
            Effect::DatabaseChanged { db: 4 },
            Effect::Event { db: 5, key: key.clone(), event: Event::EVICTED },
            Effect::Message { sharded: true, channel: key.clone(), payload: Bytes::new() },
            Effect::Reply { number: 10, reply: key },
            Effect::Epoch(None),
            Effect::Owner(11),
            Effect::Script(Box::new(script)),
        ];
        effects.extend(outcomes.map(|outcome| Effect::Call { number: 12, outcome }));
        let (view, wanted) = (Keyspace::new(3, [1, 2]).view(), Interests::MESSAGES);
        let poll = Poll { owner: 13, after: Some(14), outline: 0, seen: 15, wanted, at: None, room: Room::Evicting };
        let request = FeedRequest { interests: wanted, poll: Some(poll) };
        assert_eq!(FeedRequest::decode(request.encode()).unwrap(), request);

        let owner = Some(CallOwner { id: 13, epoch: 16, is_suspended: true, has_calls: false });
        let update = Update {
            to: Position { index: 17, revision: 18 },
            summary: Summary {
                outline: view.clone(),
                owner,
                subscriber_report: 19,
                room: Room::UsedUp,
                limit: DataLimit::Maxmemory,
            },
            entries: vec![(20, effects)],
            lacks_changes: true,
            restart: Some(CallReport::default()),
        };
        let bytes = encode_update(&update, &poll);
        let decoded = decode_update(bytes.slice(1..), &poll, &view).unwrap();
        assert_eq!((&decoded.entries, decoded.summary.owner), (&update.entries, owner));
        assert_eq!(encode_update(&decoded, &poll), bytes);
        assert!((1..bytes.len()).all(|end| decode_update(bytes.slice(1..end), &poll, &view).is_err()));
    }
}
