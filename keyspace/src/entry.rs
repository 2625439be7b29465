//! The encoding of log entries. An entry is a stamp and units; a unit holds the commands that a session sent together.
//!
//! The first byte is the version: 1 at feature level 0, plus one for each level, so that a member that does not support
//! the group's level rejects its entries.

mod decoding;
mod disk_use;
mod exposure;

use bytes::{BufMut, Bytes, BytesMut};

pub(crate) use self::decoding::{Commands, Entry, KeyList, NO_COMMAND, Unit, open_commands};
pub use self::decoding::{
    adoptions_of, changes_keys_directly, has_steps, is_call, is_commands, is_definition, is_step, without_unit,
};
#[doc(hidden)]
pub use self::decoding::{is_configuration, sync_mark_of};
pub use self::disk_use::DiskUse;
pub use self::exposure::exposes_keys;
use crate::base::admission::Admission;
use crate::base::ceiling::Ceiling;
use crate::base::condition::Condition;
use crate::base::error::Corrupt;
use crate::base::level::{self, Level};
use crate::base::reply::Proto;
use crate::base::time::ShardTime;
use crate::base::wire;
use crate::effects::Outcome;
use crate::sites::SITE;
use crate::state::blocking::waiters::{Call, CallId};
use crate::state::link::LinkStep;
use crate::state::subscribers::SubscriberReport;
use crate::state::users::UserChange;
use crate::steps::STEP;
use crate::watches::WATCH;

/// The version at feature level 0.
const VERSION: u8 = 1;

/// The time and the random seed of an entry, set by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The era of the time ([`ShardTime`]).
    pub era: u16,
    /// Group time according to the leader, in milliseconds since 1970. Within an era, `apply` never lets time go back.
    pub time_ms: u64,
    /// Seed for the random choices of the entry's commands.
    pub seed: u64,
}

impl Stamp {
    pub(crate) fn time(self) -> ShardTime {
        ShardTime { era: self.era, ms: self.time_ms }
    }
}

/// The kind of a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnitKind {
    /// Independent commands.
    Batch,
    /// A MULTI/EXEC. The reply is one array, or null if a watched key has changed.
    Transaction,
}

/// A watched key and its revision at the time of WATCH. That of a missing key names its [mark](crate::watches).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watch {
    /// Its database.
    pub db: u16,
    /// The key.
    pub key: Bytes,
    /// The revision.
    pub revision: u64,
}

impl Watch {
    /// A condition of EXEC in the form of a watched key. Its fields are then encoded, so use [`Watch::name`].
    #[doc(hidden)]
    pub fn of_condition(db: u16, key: &[u8], condition: Condition<'_>) -> Self {
        let (bytes, number) = condition.encode(key);
        Self { db, key: bytes.into(), revision: number }
    }

    /// The key, also that of a condition.
    #[doc(hidden)]
    pub fn name(&self) -> Bytes {
        let (key, _) = Condition::decode(&self.key, self.revision);
        self.key.slice(..key.len())
    }
}

/// The header of a unit.
#[derive(Clone, Copy, Debug)]
pub struct UnitHead<'a> {
    /// The kind.
    pub kind: UnitKind,
    /// Protocol version of the replies.
    pub proto: Proto,
    /// Watched keys, for a transaction.
    pub watches: &'a [Watch],
}

const BATCH: u8 = 1;
const TRANSACTION: u8 = 2;
const EXPIRE: u8 = 3;
const SETTING: u8 = 4;
const CREATE: u8 = 5;
const LEVEL: u8 = 6;
const PANIC: u8 = 7;
const CALL: u8 = 8;
const OPEN: u8 = 9;
const CANCEL: u8 = 10;
const CLOSE: u8 = 11;
const ORIGIN: u8 = 12;
const SUSPEND: u8 = 13;
const SCRIPT: u8 = 14;
const ACKNOWLEDGE: u8 = 15;
const USERS: u8 = 16;
const EVICT: u8 = 17;
const SUBSCRIBERS: u8 = 18;
const LINK: u8 = 19;
const PING: u8 = 20;
const ATTEMPT: u8 = 23;
const NOTIFY: u8 = 24;
const FLOOR: u8 = 26;

/// How a unit for tests fails while it is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// It panics.
    Panic,
    /// It overflows the stack.
    Crash,
    /// It never ends.
    Hang,
}

impl Bug {
    /// The feature level that the group needs.
    pub fn level(self) -> Level {
        if self == Self::Panic { level::BOUNDED } else { level::SKIPS }
    }

    /// Part of the unit, so that no damaged byte can create one.
    fn on_purpose(self) -> &'static [u8] {
        match self {
            Self::Panic => b"panic on purpose",
            Self::Crash => b"crash on purpose",
            Self::Hang => b"hang on purpose",
        }
    }
}

/// Encodes a session's commands as one unit; each has its database.
pub fn encode_unit<'a, A: AsRef<[u8]> + 'a>(
    head: UnitHead<'_>,
    commands: impl Iterator<Item = (u16, &'a [A])>,
) -> Bytes {
    encode_admitted_unit(head, &Admission::DEFAULT, commands)
}

/// Like [`encode_unit`], with another admission than the default.
pub fn encode_admitted_unit<'a, A: AsRef<[u8]> + 'a>(
    head: UnitHead<'_>,
    admission: &Admission<'_>,
    commands: impl Iterator<Item = (u16, &'a [A])>,
) -> Bytes {
    let mut out = begin_commands(head.kind);
    put_commands(&mut out, head, admission, commands, |out, arg| out.put_slice(arg.as_ref()));
    out.into()
}

/// Like [`encode_admitted_unit`], without a copy of large arguments. Returns the first piece of the unit, and the
/// others.
pub fn encode_unit_in_pieces<'a>(
    head: UnitHead<'_>,
    admission: &Admission<'_>,
    commands: impl Iterator<Item = (u16, &'a [Bytes])>,
) -> (Bytes, Vec<Bytes>) {
    /// An argument of this size becomes a piece of its own.
    const PIECE_BYTES: usize = 1 << 20;
    let (mut out, mut large) = (begin_commands(head.kind), Vec::new());
    put_commands(&mut out, head, admission, commands, |out, arg| {
        if arg.len() < PIECE_BYTES { out.put_slice(arg) } else { large.push((out.len(), arg.clone())) }
    });
    let (mut first, mut rest) = (Bytes::from(out), Vec::new());
    for (at, arg) in large.into_iter().rev() {
        rest.extend([first.split_off(at), arg]);
    }
    rest.reverse();
    (first, rest)
}

fn begin_commands(kind: UnitKind) -> Vec<u8> {
    let mut out = Vec::with_capacity(256);
    out.put_u8(match kind {
        UnitKind::Batch => BATCH,
        UnitKind::Transaction => TRANSACTION,
    });
    out
}

fn put_commands<'a, A: AsRef<[u8]> + 'a>(
    out: &mut Vec<u8>,
    head: UnitHead<'_>,
    admission: &Admission<'_>,
    commands: impl Iterator<Item = (u16, &'a [A])>,
    mut put_argument: impl FnMut(&mut Vec<u8>, &A),
) {
    admission.put(head.proto, out);
    wire::put_len(out, head.watches.len());
    for watch in head.watches {
        wire::put_u64(out, u64::from(watch.db));
        wire::put_bytes(out, &watch.key);
        wire::put_u64(out, watch.revision);
    }
    let count_at = out.len();
    out.put_u32_le(0);
    // Most commands are this short.
    out.reserve(commands.size_hint().0.min(512) * 128);
    let mut count: u32 = 0;
    for (db, args) in commands {
        count += 1;
        wire::put_u64(out, u64::from(db));
        wire::put_len(out, args.len());
        for arg in args {
            wire::put_len(out, arg.as_ref().len());
            put_argument(out, arg);
        }
    }
    out[count_at..count_at + 4].copy_from_slice(&count.to_le_bytes());
}

/// The origin of a unit, at feature level [`level::SCRIPTS`] or higher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The incarnation of the member that holds the client.
    pub owner: u128,
    /// Epoch and number that this member gave to the unit, so that it does not run twice. As for a [`CallId`], the unit
    /// has no effect in a later epoch.
    pub once: Option<(u64, u64)>,
    /// The client, if the changes that the unit makes have to name it: see [`Effect::Changed`](crate::Effect::Changed).
    pub client: Option<u64>,
}

impl Origin {
    /// Whether a unit can have an origin: clients have caused it, and it does not wait.
    pub fn fits(unit: &[u8]) -> bool {
        matches!(unit.first(), Some(&(BATCH | TRANSACTION | SETTING | PANIC | USERS | LINK | STEP | SITE | WATCH)))
    }

    /// The bytes that go before such a unit.
    pub fn encode(&self) -> Bytes {
        let mut out = begin(ORIGIN, self.owner);
        let (epoch, number) = self.once.unwrap_or_default();
        [epoch, number, self.client.unwrap_or(0)].into_iter().for_each(|field| wire::put_u64(&mut out, field));
        out.into()
    }
}

/// The bytes that go before a unit and its origin, so that it runs after this revision
/// ([`record_transfer`](crate::record_transfer)). Empty if the unit cannot have a floor.
pub fn encode_floor(unit: &[u8], revision: u64) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    if unit.first() != Some(&LEVEL) {
        out.push(FLOOR);
        out.put_u64_le(revision);
    }
    out
}

/// A unit with a blocking command, which waits if it finds nothing. Its reply is a [`CallReply`].
pub fn encode_call_unit<A: AsRef<[u8]>>(id: CallId, proto: Proto, db: u16, args: &[A]) -> Bytes {
    encode_admitted_call_unit(id, proto, &Admission::DEFAULT, db, args)
}

/// Like [`encode_call_unit`], with another admission than the default.
pub fn encode_admitted_call_unit<A: AsRef<[u8]>>(
    id: CallId,
    proto: Proto,
    admission: &Admission<'_>,
    db: u16,
    args: &[A],
) -> Bytes {
    with_command(begin_call(CALL, id), proto, admission, db, args)
}

/// Like [`encode_admitted_call_unit`], for a call that does not wait. It needs feature level
/// [`level::CROSS_SLOT_CALLS`].
pub fn encode_attempt_unit(id: CallId, proto: Proto, admission: &Admission<'_>, db: u16, args: &[Bytes]) -> Bytes {
    with_command(begin_call(ATTEMPT, id), proto, admission, db, args)
}

fn begin_call(kind: u8, id: CallId) -> Vec<u8> {
    let mut out = begin(kind, id.owner);
    wire::put_u64(&mut out, id.epoch);
    wire::put_u64(&mut out, id.number);
    out
}

fn with_command<A: AsRef<[u8]>>(
    mut out: Vec<u8>,
    proto: Proto,
    admission: &Admission<'_>,
    db: u16,
    args: &[A],
) -> Bytes {
    let head = UnitHead { kind: UnitKind::Batch, proto, watches: &[] };
    put_commands(&mut out, head, admission, std::iter::once((db, args)), |out, arg| out.put_slice(arg.as_ref()));
    out.into()
}

/// A unit with a call that has waited before ([`Outcome::Waiting`]), or that only notifies. `$` of XREAD keeps the
/// meaning that it had at first.
///
/// # Errors
/// If `call` is none.
pub fn encode_waiting_call_unit(id: CallId, call: &[u8]) -> Result<Bytes, Corrupt> {
    let (bytes, call) = (call, Call::read(call)?);
    if call.notifies {
        let mut out = begin_call(NOTIFY, id);
        wire::put_bytes(&mut out, bytes);
        return Ok(out.into());
    }
    Ok(encode_admitted_call_unit(id, call.proto, &call.admission, call.db, &call.args))
}

/// A unit that opens a new epoch for the blocking calls of a member. `keep`: those that wait go on waiting. Otherwise
/// the member has restarted, and they are removed.
pub fn encode_open_unit(owner: u128, epoch: u64, keep: bool) -> Bytes {
    let mut out = begin(OPEN, owner);
    wire::put_u64(&mut out, epoch);
    out.put_u8(u8::from(keep));
    out.into()
}

/// A unit that cancels calls of a member, if they still wait.
pub fn encode_cancel_unit(owner: u128, numbers: &[u64]) -> Bytes {
    let mut out = begin(CANCEL, owner);
    wire::put_len(&mut out, numbers.len());
    numbers.iter().for_each(|number| wire::put_u64(&mut out, *number));
    out.into()
}

/// A unit that removes all calls of a member that has left, if this is still its epoch.
pub fn encode_close_unit(owner: u128, epoch: u64) -> Bytes {
    let mut out = begin(CLOSE, owner);
    wire::put_u64(&mut out, epoch);
    out.into()
}

/// A unit that suspends the blocking calls of a member, or resumes them, if this is still its epoch.
pub fn encode_suspend_unit(owner: u128, epoch: u64, suspended: bool) -> Bytes {
    let mut out = begin(SUSPEND, owner);
    wire::put_u64(&mut out, epoch);
    out.put_u8(u8::from(suspended));
    out.into()
}

/// A unit that acknowledges the outcomes of a member's blocking calls up to a revision, at feature level
/// [`level::KEPT_OUTCOMES`] or higher.
pub fn encode_acknowledge_unit(owner: u128, revision: u64) -> Bytes {
    let mut out = begin(ACKNOWLEDGE, owner);
    wire::put_u64(&mut out, revision);
    out.into()
}

/// A unit that adds a script to the cache, as EVAL does, but does not run it.
pub fn encode_script_unit(source: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(source.len() + 8);
    out.put_u8(SCRIPT);
    wire::put_bytes(&mut out, source);
    out.into()
}

/// A unit with a member's report of its subscribers. Its reply is the revision after it, or -1 if it had no effect.
pub fn encode_subscribers_unit(report: &SubscriberReport<'_>) -> Bytes {
    let mut out = Vec::with_capacity(256);
    out.put_u8(SUBSCRIBERS);
    [report.member, report.follows, report.id].into_iter().for_each(|field| wire::put_u64(&mut out, field));
    wire::put_len(&mut out, report.counts.len());
    for (kind, name, count) in &report.counts {
        out.put_u8(*kind as u8);
        wire::put_bytes(&mut out, name);
        wire::put_u64(&mut out, *count);
    }
    out.into()
}

/// A unit that changes users. Its reply is [`USERS_CHANGED`](crate::USERS_CHANGED) if it had no effect.
pub fn encode_users_unit(admission: &Admission<'_>, change: &UserChange<'_>) -> Bytes {
    let mut out = Vec::with_capacity(256);
    out.put_u8(USERS);
    admission.put(Proto::Resp2, &mut out);
    wire::put_u64(&mut out, change.follows.map_or(0, |version| version + 1));
    out.put_u8(u8::from(change.replaces));
    wire::put_len(&mut out, change.users.len());
    change.users.iter().flat_map(|user| <[&[u8]; 2]>::from(*user)).for_each(|bytes| wire::put_bytes(&mut out, bytes));
    out.into()
}

/// A unit that takes a step of the link with this id, if that has this version. Its reply is the link's next version,
/// or an error. If the unit has no effect, the reply is the negated version of the link, or 0 if that does not exist.
pub fn encode_link_unit(id: u64, version: u64, step: &LinkStep<'_>) -> Bytes {
    let mut out = vec![LINK];
    [id, version].into_iter().for_each(|field| wire::put_u64(&mut out, field));
    step.put(&mut out);
    out.into()
}

/// A unit that adds a PING to the change log, which shows replicas that the group is alive.
pub fn encode_ping_unit() -> Bytes {
    Bytes::from_static(&[PING])
}

fn begin(kind: u8, owner: u128) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    out.put_u8(kind);
    out.put_u128_le(owner);
    out
}

/// The reply to a unit of [`encode_call_unit`]. The reply to any other unit of an earlier epoch is also
/// [`CallReply::Stale`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallReply {
    /// The command's reply.
    Done(Bytes),
    /// The call waits.
    Waiting {
        /// 0: without a limit.
        timeout_ms: u64,
    },
    /// Nothing was done, because the member has another epoch now, or must first acknowledge the outcomes of other
    /// calls.
    Stale,
}

/// No reply of a command begins with these bytes.
const WAITING_REPLY: u8 = 1;
const STALE_REPLY: u8 = 2;

impl CallReply {
    /// The reply that reports this outcome of a new call.
    pub(crate) fn of(outcome: &Outcome) -> Self {
        match outcome {
            Outcome::Done { reply, .. } => Self::Done(reply.clone()),
            Outcome::Waiting { timeout_ms, .. } => Self::Waiting { timeout_ms: *timeout_ms },
            Outcome::Held | Outcome::Cancelled | Outcome::Ready => Self::Stale,
        }
    }

    /// The reply as bytes.
    pub(crate) fn encode(&self) -> Bytes {
        match self {
            Self::Done(reply) => reply.clone(),
            Self::Waiting { timeout_ms } => [&[WAITING_REPLY][..], &timeout_ms.to_le_bytes()].concat().into(),
            Self::Stale => Bytes::from_static(&[STALE_REPLY]),
        }
    }

    /// Decodes a reply.
    pub fn decode(bytes: Bytes) -> Self {
        match bytes.split_first() {
            Some((&WAITING_REPLY, rest)) => {
                let timeout_ms = rest.try_into().map_or(0, u64::from_le_bytes);
                Self::Waiting { timeout_ms }
            }
            Some((&STALE_REPLY, _)) => Self::Stale,
            _ => Self::Done(bytes),
        }
    }
}

/// A unit that removes those of the keys that have expired by the entry's time.
pub fn encode_expire_unit<'a>(keys: impl ExactSizeIterator<Item = (u16, &'a [u8])>) -> Bytes {
    with_keys(BytesMut::from(&[EXPIRE][..]), keys)
}

/// A unit that evicts keys, which the leader has chosen at this revision.
pub(crate) fn encode_evict_unit<'a>(chosen_at: u64, keys: impl ExactSizeIterator<Item = (u16, &'a [u8])>) -> Bytes {
    let mut out = BytesMut::from(&[EVICT][..]);
    wire::put_u64(&mut out, chosen_at);
    with_keys(out, keys)
}

fn with_keys<'a>(mut out: BytesMut, keys: impl ExactSizeIterator<Item = (u16, &'a [u8])>) -> Bytes {
    wire::put_len(&mut out, keys.len());
    for (db, key) in keys {
        wire::put_u64(&mut out, u64::from(db));
        wire::put_bytes(&mut out, key);
    }
    out.freeze()
}

/// A unit that changes a group setting. The caller has validated the value.
pub fn encode_setting_unit(name: &str, value: i64) -> Bytes {
    let mut out = BytesMut::with_capacity(64);
    out.put_u8(SETTING);
    wire::put_bytes(&mut out, name.as_bytes());
    out.put_i64_le(value);
    out.freeze()
}

/// The first unit of a group's log: the number of databases and the secret hash seed. Both belong to the group and not
/// to a member, so they come through the log.
pub fn encode_create_unit(databases: u16, seed: [u64; 2]) -> Bytes {
    let mut out = BytesMut::with_capacity(32);
    out.put_u8(CREATE);
    wire::put_u64(&mut out, u64::from(databases));
    out.put_u64_le(seed[0]);
    out.put_u64_le(seed[1]);
    out.freeze()
}

/// A unit that raises the group's feature level. Propose it only if every member supports the level.
pub fn encode_level_unit(level: Level) -> Bytes {
    Bytes::copy_from_slice(&[LEVEL, level])
}

/// A unit that sets a string in database 0 and then panics. For tests, at feature level 1 or higher.
pub fn encode_panic_unit(key: &[u8]) -> Bytes {
    encode_bug_unit(Bug::Panic, key)
}

/// A unit that sets a string in database 0 and then fails in this way.
pub fn encode_bug_unit(bug: Bug, key: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(64);
    out.put_u8(PANIC);
    wire::put_bytes(&mut out, bug.on_purpose());
    wire::put_bytes(&mut out, key);
    out.freeze()
}

/// Encodes units as one log entry, for a group at feature level 0.
pub fn encode_entry(stamp: Stamp, units: &[Bytes], out: &mut BytesMut) {
    encode_entry_at(0, stamp, units, out);
}

/// Encodes units as one log entry, for a group at this feature level.
pub fn encode_entry_at(level: Level, stamp: Stamp, units: &[Bytes], out: &mut BytesMut) {
    encode_limited_entry(level, stamp, None, units, out);
}

/// Encodes an entry with a ceiling, unless the level is too low for that.
pub fn encode_limited_entry(level: Level, stamp: Stamp, ceiling: Option<Ceiling>, units: &[Bytes], out: &mut BytesMut) {
    encode_bounded_entry(level, stamp, ceiling.map(|ceiling| (ceiling, 0)), units, out);
}

/// Encodes an entry with a ceiling, and with the most bytes that it may record for the change log; 0: as many as any
/// entry.
pub fn encode_bounded_entry(
    level: Level,
    stamp: Stamp,
    limits: Option<(Ceiling, u64)>,
    units: &[Bytes],
    out: &mut BytesMut,
) {
    encode_entry_within(level, stamp, EntryLimits::new(limits, 0), units, out);
}

/// When members sync an entry, according to its leader.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncMark {
    /// Each member follows its own `appendfsync`.
    Members = 0,
    /// Before they acknowledge it.
    Always = 1,
    /// Within a second.
    Everysec = 2,
}

/// The limits that a leader gives an entry.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct EntryLimits {
    /// See [`encode_bounded_entry`].
    pub quota: Option<(Ceiling, u64)>,
    /// The memory that its clients' commands may create together, with their replies; 0: any amount.
    pub budget: u64,
    /// Limits how long it stays unsynced.
    #[doc(hidden)]
    pub sync: SyncMark,
}

impl EntryLimits {
    /// Creates them from their fields. Members sync the entry as their own settings say.
    pub fn new(quota: Option<(Ceiling, u64)>, budget: u64) -> Self {
        Self { quota, budget, sync: SyncMark::Members }
    }
}

/// Encodes an entry with all the limits that its level knows.
pub fn encode_entry_within(level: Level, stamp: Stamp, limits: EntryLimits, units: &[Bytes], out: &mut BytesMut) {
    let quota = limits.quota.filter(|_| level >= level::CEILING);
    // An older member must also reject the entry that raises the level.
    let raised = units.iter().filter_map(|unit| if let [LEVEL, level] = unit[..] { Some(level) } else { None });
    let level = raised.fold(level, Level::max);

    out.reserve(67 + units.iter().map(|unit| unit.len() + 5).sum::<usize>());
    out.put_u8(VERSION + level);
    out.put_u64_le(stamp.time().encode(level));
    out.put_u64_le(stamp.seed);
    if level >= level::ENTRY_BUDGET {
        wire::put_u64(out, limits.budget);
    }
    if level >= level::SYNC_MARKS {
        out.put_u8(limits.sync as u8);
    }
    if let Some((Ceiling { bytes, quota }, record_limit)) = quota {
        // An entry without a ceiling would end after this count of units.
        [0, bytes, quota].into_iter().for_each(|field| wire::put_u64(out, field));
        if level >= level::RESOURCE_LIMITS {
            wire::put_u64(out, record_limit);
        }
    }
    wire::put_len(out, units.len());
    for unit in units {
        wire::put_bytes(out, unit);
    }
}

/// Completes an entry whose last unit is the `first` piece of [`encode_unit_in_pieces`] with the other pieces.
pub fn extend_last_unit(entry: &mut BytesMut, first: &[u8], rest: &[Bytes]) {
    let mut length = Vec::new();
    wire::put_len(&mut length, first.len());
    entry.truncate(entry.len() - length.len() - first.len());
    let size = first.len() + rest.iter().map(Bytes::len).sum::<usize>();
    entry.reserve(size + 10);
    wire::put_len(entry, size);
    entry.put_slice(first);
    rest.iter().for_each(|piece| entry.put_slice(piece));
}
