//! Decodes entries and their units. It checks every bound, and returns [`Corrupt`] for invalid bytes.

use bytes::{Bytes, BytesMut};

use super::{
    ACKNOWLEDGE, ATTEMPT, BATCH, Bug, CALL, CANCEL, CLOSE, CREATE, EVICT, EXPIRE, EntryLimits, FLOOR, LEVEL, LINK,
    NOTIFY, OPEN, ORIGIN, Origin, PANIC, PING, SCRIPT, SETTING, SUBSCRIBERS, SUSPEND, Stamp, SyncMark, TRANSACTION,
    USERS, UnitHead, UnitKind, VERSION, encode_entry_within, encode_unit,
};
use crate::base::admission::Admission;
use crate::base::ceiling::Ceiling;
use crate::base::condition::Condition;
use crate::base::error::Corrupt;
use crate::base::level::{self, Level};
use crate::base::reply::Proto;
use crate::base::time::ShardTime;
use crate::base::wire::Reader;
use crate::event_streams::{EVENTS, EventStep};
use crate::sites::{self, SITE};
use crate::state::blocking::waiters::{Call, CallId};
use crate::state::link::LinkStep;
use crate::state::subscribers::{SubscriberReport, TopicKind};
use crate::state::users::UserChange;
use crate::steps::{Adoption, STEP, Step};
use crate::watches::{WATCH, WatchStep};

/// The error for a blocking call without its command.
pub(crate) const NO_COMMAND: Corrupt = Corrupt::Bytes { what: "unit", why: "a blocking call without a command" };

/// Returns the entry with an empty batch in place of the unit at this position, so that the other units keep theirs.
///
/// # Errors
/// If the entry is damaged.
pub fn without_unit(bytes: &Bytes, unit: usize) -> Result<Bytes, Corrupt> {
    let mut entry = Entry::open(bytes, level::LEVEL)?;
    let units = (0..entry.left).map(|_| Ok(bytes.slice_ref(entry.units.bytes()?)));
    let mut units = units.collect::<Result<Vec<Bytes>, Corrupt>>()?;
    if let Some(unit) = units.get_mut(unit) {
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        *unit = encode_unit::<Bytes>(head, std::iter::empty());
    }
    let mut out = BytesMut::new();
    let quota = entry.ceiling.map(|ceiling| (ceiling, entry.record_limit));
    let limits = EntryLimits { quota, budget: entry.budget, sync: entry.sync };
    encode_entry_within(bytes[0] - VERSION, entry.stamp, limits, &units, &mut out);
    Ok(out.freeze())
}

/// Whether a unit changes what all shards of a tenant have in common.
pub fn is_definition(unit: &[u8]) -> bool {
    matches!(unit.first(), Some(&(SETTING | USERS | LINK)))
}

/// The units of an entry, not decoded. Damaged bytes end them.
fn units_of(entry: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut units = Entry::open(entry, level::LEVEL).ok().map(|entry| entry.units);
    std::iter::from_fn(move || units.as_mut()?.bytes().ok())
}

/// The floor of a unit, or 0, and the rest.
#[inline]
fn split_floor(unit: &[u8]) -> (u64, &[u8]) {
    match unit.strip_prefix(&[FLOOR]).and_then(<[u8]>::split_first_chunk) {
        // The limit keeps revisions from overflowing.
        Some((floor, rest)) => (u64::from_le_bytes(*floor).min(u64::MAX >> 2), rest),
        None => (0, unit),
    }
}

/// The kind of a unit, behind its floor and its origin, and the rest.
fn split_kind(unit: &[u8]) -> Option<(u8, Reader<'_>)> {
    let (_, unit) = split_floor(unit);
    let mut reader = Reader::new("unit", unit);
    if unit.first() == Some(&ORIGIN) {
        reader.u8().and_then(|_| Origin::read(&mut reader)).ok()?;
    }
    Some((reader.u8().ok()?, reader))
}

fn step_in(unit: &[u8]) -> Option<Reader<'_>> {
    split_kind(unit).and_then(|(kind, rest)| (kind == STEP).then_some(rest))
}

/// Whether a unit changes a tenant's users, settings or feature level.
pub fn is_configuration(unit: &[u8]) -> bool {
    matches!(split_kind(unit), Some((SETTING | USERS | CREATE | LEVEL, _)))
}

/// The mark of an entry. Damaged bytes have none; they are reported when they are applied.
pub fn sync_mark_of(entry: &[u8]) -> SyncMark {
    Entry::open(entry, level::LEVEL).map_or(SyncMark::Members, |entry| entry.sync)
}

/// Whether a unit is a pipeline or a transaction. Only the replies to these may have a
/// [trailer](crate::base::deferred).
pub fn is_commands(unit: &[u8]) -> bool {
    matches!(unit.first(), Some(&(BATCH | TRANSACTION)))
}

/// Whether a unit is a [step](Step).
pub fn is_step(unit: &[u8]) -> bool {
    step_in(unit).is_some()
}

/// Whether a unit is a blocking call.
pub fn is_call(unit: &[u8]) -> bool {
    matches!(split_kind(unit), Some((CALL, _)))
}

/// Whether a unit has commands, or the changes of a link, a site or an event stream.
pub fn changes_keys_directly(unit: &[u8]) -> bool {
    matches!(split_kind(unit), Some((BATCH | TRANSACTION | LINK | SITE | EVENTS, _)))
}

/// Whether other shards may rely on an entry.
pub fn has_steps(entry: &[u8]) -> bool {
    units_of(entry).any(|unit| matches!(split_kind(unit), Some((STEP | EVENTS, _))))
}

/// The adoptions in an entry.
pub fn adoptions_of(entry: &[u8]) -> impl Iterator<Item = Adoption<'_>> {
    units_of(entry).filter_map(step_in).filter_map(Step::read_adoption)
}

/// Decodes a unit without an entry: reads that another member forwards.
pub(crate) fn open_commands(unit: &[u8]) -> Result<Commands<'_>, Corrupt> {
    let mut reader = Reader::new("unit", unit);
    match reader.u8()? {
        kind @ (BATCH | TRANSACTION) => Commands::open(kind == TRANSACTION, reader),
        _ => Err(reader.corrupt("unknown kind")),
    }
}

/// A decoded entry.
pub(crate) struct Entry<'a> {
    pub(crate) stamp: Stamp,
    pub(crate) ceiling: Option<Ceiling>,
    /// See [`EntryLimits`] for these two.
    pub(crate) budget: u64,
    pub(crate) record_limit: u64,
    sync: SyncMark,
    /// The floor of the last unit that was read, or 0. That unit must get a later revision.
    pub(crate) floor: u64,
    units: Reader<'a>,
    left: usize,
}

impl<'a> Entry<'a> {
    /// `known` is the highest feature level that this member supports.
    pub(crate) fn open(bytes: &'a [u8], known: Level) -> Result<Self, Corrupt> {
        let mut reader = Reader::new("log entry", bytes);
        let level = reader.level(VERSION, known)?;
        let time = ShardTime::decode(reader.u64_le()?, level);
        let stamp = Stamp { era: time.era, time_ms: time.ms, seed: reader.u64_le()? };
        let budget = if level >= level::ENTRY_BUDGET { reader.u64()? } else { 0 };
        let sync = match if level >= level::SYNC_MARKS { reader.u8()? } else { 0 } {
            0 => SyncMark::Members,
            1 => SyncMark::Always,
            2 => SyncMark::Everysec,
            _ => return Err(reader.corrupt("unknown sync mark")),
        };
        let (mut ceiling, mut record_limit, mut left) = (None, 0, reader.count(1)?);
        if left == 0 && reader.left() > 0 && level >= level::CEILING {
            ceiling = Some(Ceiling { bytes: reader.u64()?, quota: reader.u64()? });
            if level >= level::RESOURCE_LIMITS {
                record_limit = reader.u64()?;
            }
            left = reader.count(1)?;
        }
        Ok(Self { stamp, ceiling, budget, record_limit, sync, floor: 0, units: reader, left })
    }

    pub(crate) fn len(&self) -> usize {
        self.left
    }

    /// The next unit, and its origin if it has one.
    pub(crate) fn next_unit(&mut self) -> Result<Option<(Option<Origin>, Unit<'a>)>, Corrupt> {
        if self.left == 0 {
            self.units.end()?;
            return Ok(None);
        }
        self.left -= 1;
        let unit;
        (self.floor, unit) = split_floor(self.units.bytes()?);
        Unit::read_after_floor(unit).map(Some)
    }
}

impl<'a> Unit<'a> {
    /// Decodes a unit, and its origin if it has one.
    pub(crate) fn read_with_origin(bytes: &'a [u8]) -> Result<(Option<Origin>, Self), Corrupt> {
        Self::read_after_floor(split_floor(bytes).1)
    }

    #[inline]
    fn read_after_floor(bytes: &'a [u8]) -> Result<(Option<Origin>, Self), Corrupt> {
        let mut reader = Reader::new("unit", bytes);
        let mut kind = reader.u8()?;
        let mut origin = None;
        if kind == ORIGIN {
            origin = Some(Origin::read(&mut reader)?);
            kind = reader.u8()?;
            if !Origin::fits(&[kind]) {
                return Err(reader.corrupt("unknown kind"));
            }
        }
        Ok((origin, Self::of_kind(kind, reader)?))
    }

    /// Decodes a unit without an origin.
    pub(crate) fn read(bytes: &'a [u8]) -> Result<Self, Corrupt> {
        let mut reader = Reader::new("unit", bytes);
        Self::of_kind(reader.u8()?, reader)
    }

    #[inline]
    fn of_kind(kind: u8, mut reader: Reader<'a>) -> Result<Self, Corrupt> {
        let unit = match kind {
            BATCH | TRANSACTION => Unit::Commands(Commands::open(kind == TRANSACTION, reader)?),
            EXPIRE => {
                let left = reader.count(2)?;
                Unit::Expire(KeyList { reader, left })
            }
            EVICT => {
                let (chosen_at, left) = (reader.u64()?, reader.count(2)?);
                Unit::Evict(chosen_at, KeyList { reader, left })
            }
            USERS => read_users(reader)?,
            SETTING => {
                let name = std::str::from_utf8(reader.bytes()?).map_err(|_| reader.corrupt("setting's name"))?;
                let value = reader.u64_le()?.cast_signed();
                reader.end()?;
                Unit::Setting(name, value)
            }
            CREATE => {
                let databases = reader.u16()?;
                let seed = [reader.u64_le()?, reader.u64_le()?];
                reader.end()?;
                Unit::Create(databases, seed)
            }
            PANIC => {
                let (text, key) = (reader.bytes()?, reader.bytes()?);
                reader.end()?;
                let bug = [Bug::Panic, Bug::Crash, Bug::Hang].into_iter().find(|bug| bug.on_purpose() == text);
                Unit::Bug(bug.ok_or_else(|| reader.corrupt("unknown kind"))?, key)
            }
            CALL | ATTEMPT => {
                let (owner, epoch, number) = (reader.u128_le()?, reader.u64()?, reader.u64()?);
                Unit::Call(CallId { owner, epoch, number }, Commands::open(kind == ATTEMPT, reader)?)
            }
            NOTIFY => {
                let (owner, epoch, number) = (reader.u128_le()?, reader.u64()?, reader.u64()?);
                let call = Some(Call::read(reader.bytes()?)?).filter(|call| call.notifies);
                reader.end()?;
                let call = call.ok_or_else(|| reader.corrupt("a call that does not notify"))?;
                Unit::Notify(CallId { owner, epoch, number }, Box::new(call))
            }
            OPEN => {
                let (owner, epoch, keep) = (reader.u128_le()?, reader.u64()?, reader.u8()? != 0);
                reader.end()?;
                Unit::Open { owner, epoch, keep }
            }
            CANCEL => {
                let owner = reader.u128_le()?;
                let numbers = (0..reader.count(1)?).map(|_| reader.u64()).collect::<Result<_, _>>()?;
                reader.end()?;
                Unit::Cancel { owner, numbers }
            }
            CLOSE => {
                let (owner, epoch) = (reader.u128_le()?, reader.u64()?);
                reader.end()?;
                Unit::Close { owner, epoch }
            }
            SUSPEND => {
                let (owner, epoch, suspended) = (reader.u128_le()?, reader.u64()?, reader.u8()? != 0);
                reader.end()?;
                Unit::Suspend { owner, epoch, suspended }
            }
            ACKNOWLEDGE => {
                let (owner, revision) = (reader.u128_le()?, reader.u64()?);
                reader.end()?;
                Unit::Acknowledge { owner, revision }
            }
            SCRIPT => {
                let source = reader.bytes()?;
                reader.end()?;
                Unit::Script(source)
            }
            SUBSCRIBERS => Unit::Subscribers(read_subscribers(reader)?),
            LINK => Unit::Link { id: reader.u64()?, version: reader.u64()?, step: LinkStep::read(reader)? },
            STEP => Unit::Step(Box::new(Step::read(reader)?)),
            SITE => Unit::Site(Box::new(sites::Step::read(reader)?)),
            EVENTS => Unit::Events(Box::new(EventStep::read(reader)?)),
            WATCH => Unit::Watch(WatchStep::read(reader)?),
            PING => reader.end().map(|()| Unit::Ping)?,
            LEVEL => {
                let level = reader.u8()?;
                reader.end()?;
                Unit::Level(level)
            }
            _ => return Err(reader.corrupt("unknown kind")),
        };
        Ok(unit)
    }
}

impl Origin {
    fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        let (owner, epoch, number, client) = (reader.u128_le()?, reader.u64()?, reader.u64()?, reader.u64()?);
        // Neither epochs nor the ids of clients are ever 0.
        Ok(Self { owner, once: (epoch > 0).then_some((epoch, number)), client: (client > 0).then_some(client) })
    }
}

fn read_subscribers(mut reader: Reader<'_>) -> Result<SubscriberReport<'_>, Corrupt> {
    let (member, follows, id, mut counts) = (reader.u64()?, reader.u64()?, reader.u64()?, Vec::new());
    for _ in 0..reader.count(3)? {
        let kinds = [TopicKind::Channel, TopicKind::Pattern, TopicKind::ShardChannel];
        let kind = kinds.get(usize::from(reader.u8()?)).ok_or_else(|| reader.corrupt("unknown kind of topic"))?;
        counts.push((*kind, reader.bytes()?, reader.u64()?));
    }
    reader.end()?;
    Ok(SubscriberReport { member, follows, id, counts })
}

fn read_users(mut reader: Reader<'_>) -> Result<Unit<'_>, Corrupt> {
    let (_, admission) = Admission::read(&mut reader)?;
    let (follows, replaces) = (reader.u64()?.checked_sub(1), reader.u8()? != 0);
    let users = (0..reader.count(2)?).map(|_| Ok((reader.bytes()?, reader.bytes()?))).collect::<Result<_, _>>()?;
    reader.end()?;
    Ok(Unit::Users(admission, UserChange { follows, replaces, users }))
}

/// A decoded unit.
pub(crate) enum Unit<'a> {
    Commands(Commands<'a>),
    Expire(KeyList<'a>),
    /// Keys, and the revision at which they were chosen.
    Evict(u64, KeyList<'a>),
    Users(Admission<'a>, UserChange<'a>),
    Setting(&'a str, i64),
    Create(u16, [u64; 2]),
    Level(Level),
    Bug(Bug, &'a [u8]),
    /// A blocking command. If the commands count as a transaction, it does not wait.
    Call(CallId, Commands<'a>),
    Notify(CallId, Box<Call<'a>>),
    Open {
        owner: u128,
        epoch: u64,
        keep: bool,
    },
    Cancel {
        owner: u128,
        numbers: Vec<u64>,
    },
    Close {
        owner: u128,
        epoch: u64,
    },
    Suspend {
        owner: u128,
        epoch: u64,
        suspended: bool,
    },
    Acknowledge {
        owner: u128,
        revision: u64,
    },
    Script(&'a [u8]),
    Subscribers(SubscriberReport<'a>),
    Link {
        id: u64,
        version: u64,
        step: LinkStep<'a>,
    },
    Ping,
    Step(Box<Step<'a>>),
    Site(Box<sites::Step<'a>>),
    Events(Box<EventStep<'a>>),
    Watch(WatchStep<'a>),
}

impl Unit<'_> {
    /// Number of replies for the client that sent the unit.
    pub(crate) fn replies(&self) -> usize {
        match self {
            Unit::Commands(commands) if !commands.transaction => commands.len(),
            _ => 1,
        }
    }
}

/// The keys of a unit that expires or evicts them.
#[derive(Clone)]
pub(crate) struct KeyList<'a> {
    reader: Reader<'a>,
    left: usize,
}

impl<'a> KeyList<'a> {
    pub(crate) fn len(&self) -> usize {
        self.left
    }

    pub(crate) fn next_key(&mut self) -> Result<Option<(u16, &'a [u8])>, Corrupt> {
        if self.left == 0 {
            self.reader.end()?;
            return Ok(None);
        }
        self.left -= 1;
        Ok(Some((self.reader.u16()?, self.reader.bytes()?)))
    }
}

/// Database, key and condition of a watched key.
type WatchRef<'a> = (u16, &'a [u8], Condition<'a>);

/// The commands of a batch or transaction, after its watched keys. Opening it costs the same however many there are,
/// because a caller that holds the keyspace's lock has to know their number first.
#[derive(Clone)]
pub(crate) struct Commands<'a> {
    pub(crate) transaction: bool,
    pub(crate) proto: Proto,
    pub(crate) admission: Admission<'a>,
    reader: Reader<'a>,
    watches: usize,
    /// 0 until all watched keys were read.
    left: usize,
}

impl<'a> Commands<'a> {
    fn open(transaction: bool, mut reader: Reader<'a>) -> Result<Self, Corrupt> {
        let (proto, admission) = Admission::read(&mut reader)?;
        let watches = reader.count(3)?;
        let left = if watches == 0 { reader.u32_le()? as usize } else { 0 };
        Ok(Self { transaction, proto, admission, reader, watches, left })
    }

    /// The number of commands that were not read yet. Read the watched keys first.
    pub(crate) fn len(&self) -> usize {
        self.left
    }

    /// The number of watched keys that were not read yet.
    pub(crate) fn watches(&self) -> usize {
        self.watches
    }

    pub(crate) fn next_watch(&mut self) -> Result<Option<WatchRef<'a>>, Corrupt> {
        if self.watches == 0 {
            return Ok(None);
        }
        self.watches -= 1;
        let db = self.reader.u16()?;
        let (key, condition) = Condition::decode(self.reader.bytes()?, self.reader.u64()?);
        if self.watches == 0 {
            self.left = self.reader.u32_le()? as usize;
        }
        Ok(Some((db, key, condition)))
    }

    #[inline]
    pub(crate) fn skip_watches(&mut self) -> Result<(), Corrupt> {
        while self.watches > 0 {
            self.next_watch()?;
        }
        Ok(())
    }

    /// Passes the next commands while they have the name and number of these arguments, and each argument is short.
    /// Returns how many it has passed.
    pub(crate) fn pass_alike(&mut self, args: &[&[u8]]) -> Result<usize, Corrupt> {
        let short = |bytes: &'a [u8]| match bytes {
            [len @ ..0x80, rest @ ..] => rest.split_at_checked(usize::from(*len)),
            _ => None,
        };
        let after_command = |bytes: &'a [u8]| {
            let [_db @ ..0x80, count @ ..0x80, rest @ ..] = bytes else { return None };
            let (_, rest) =
                short(rest).filter(|(name, _)| usize::from(*count) == args.len() && args.first() == Some(name))?;
            (1..*count).try_fold(rest, |rest, _| Some(short(rest)?.1))
        };
        let (mut rest, before) = (self.reader.unread(), self.left);
        while let Some(after) = after_command(rest).filter(|_| self.left > 0) {
            (rest, self.left) = (after, self.left - 1);
        }
        self.reader.take(self.reader.left() - rest.len())?;
        Ok(before - self.left)
    }

    /// The number of bytes that were not read yet.
    pub(crate) fn bytes_left(&self) -> usize {
        self.reader.left()
    }

    /// Passes a command that a clone has read, after which that had `bytes_left`.
    #[inline]
    pub(crate) fn pass_command(&mut self, bytes_left: usize) -> Result<(), Corrupt> {
        self.left -= 1;
        self.reader.take(self.reader.left() - bytes_left).map(drop)
    }

    /// The number of arguments of the next command, without reading them; 0 at the end.
    #[inline]
    pub(crate) fn next_arguments(&mut self) -> Result<usize, Corrupt> {
        self.skip_watches()?;
        if self.left == 0 {
            return Ok(0);
        }
        let mut reader = self.reader.clone();
        reader.u16()?;
        reader.count(1)
    }

    /// The name of the next command, whose other arguments stay unread. `None` at the end, or if the unit is malformed.
    pub(crate) fn next_name(&mut self) -> Option<&'a [u8]> {
        self.next_arguments().ok().filter(|arguments| *arguments > 0)?;

        let mut reader = self.reader.clone();
        reader.u16().and_then(|_| reader.count(1)).and_then(|_| reader.bytes()).ok()
    }

    /// Reads the arguments of the next command into `args`. Returns its database, or `None` at the end.
    #[inline]
    pub(crate) fn next_command(&mut self, args: &mut Vec<&'a [u8]>) -> Result<Option<u16>, Corrupt> {
        args.clear();
        self.append_command(args)
    }

    /// Like [`Self::next_command`], but appends to what `args` has.
    #[inline(always)]
    pub(crate) fn append_command(&mut self, args: &mut Vec<&'a [u8]>) -> Result<Option<u16>, Corrupt> {
        self.skip_watches()?;
        if self.left == 0 {
            self.reader.end()?;
            return Ok(None);
        }
        self.left -= 1;
        let db = self.reader.u16()?;
        self.reader.strings(args)?;
        Ok(Some(db))
    }
}
