//! Commands on the TTL of fields. They came with Redis 7.4 and 8.0; syntax and errors are those of 8.8.

use super::live::Live;
use super::{DELETED, FIELD, KEY, PAIRS, SET, delete_fields, hash};
use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::level::{self, Level};
use crate::base::meter::cost;
use crate::base::reply::ReplyBuf;
use crate::commands::expire::Conditions;
use crate::cx::{ReadCx, Touch, WriteCx};
use crate::effects::Event;
use crate::spec::{Arg, Command, Handler, KeySpec, Meta, ReadFn, Record, Work, WriteFn, flag, key};
use crate::types::hash::{Entry, Hash, HashLimits, LATEST_END};
use crate::types::traits::{ELEMENT, NEVER};

const EXPIRE: Event = Event::hash("hexpire");
const PERSIST: Event = Event::hash("hpersist");

const NO_FIELDS: CmdError = CmdError::fixed("ERR Mandatory argument FIELDS is missing or not at the right position");
const FIELDS_NOT_POSITIVE: CmdError = CmdError::fixed("ERR Number of fields must be a positive integer");
const FIELDS_MISMATCH: CmdError = CmdError::fixed("ERR The `numfields` parameter must match the number of arguments");

/// How a command writes times.
#[derive(Clone, Copy)]
struct Clock {
    /// Name of the command, for its error.
    name: &'static str,
    /// The milliseconds of its unit.
    unit: u64,
    /// Whether times are relative to now, or since 1970.
    relative: bool,
}

impl Clock {
    fn base(self, now_ms: u64) -> u64 {
        if self.relative { now_ms } else { 0 }
    }

    /// Parses a time. It may have passed.
    fn parse(self, args: &mut Args<'_>, now_ms: u64) -> Result<u64, CmdError> {
        let time = u64::try_from(args.int()?);
        let time = time.map_err(|_| CmdError::fixed("ERR invalid expire time, must be >= 0"))?;
        let end = time.checked_mul(self.unit).and_then(|time| time.checked_add(self.base(now_ms)));
        end.filter(|end| *end <= LATEST_END).ok_or_else(|| CmdError::invalid_expire(self.name))
    }

    /// Converts the expiry of a field. Rounds up, so that a new TTL shows the seconds that were set.
    fn show(self, end: u64, now_ms: u64) -> i64 {
        (end - self.base(now_ms)).div_ceil(self.unit).cast_signed()
    }
}

/// Takes `FIELDS`, their number, and the fields, which are the last arguments.
fn fields<'a>(args: &mut Args<'a>) -> Result<&'a [&'a [u8]], CmdError> {
    if !args.keyword("FIELDS") {
        return Err(NO_FIELDS);
    }
    let count = args.int().ok().filter(|count| *count > 0).ok_or(FIELDS_NOT_POSITIVE)?;
    let fields = args.rest();
    if usize::try_from(count) == Ok(fields.len()) { Ok(fields) } else { Err(FIELDS_MISMATCH) }
}

/// How a command with options takes its fields.
struct Fields {
    /// 2 if each field comes with a value.
    width: usize,
    /// The least number of arguments after `FIELDS`, and the error if there are fewer.
    least: usize,
    too_few: CmdError,
    bad_count: CmdError,
    /// The error without `FIELDS`.
    missing: CmdError,
}

impl Fields {
    /// The wording of HGETEX and HSETEX; `arity` is their error for a wrong number of arguments.
    const fn new(width: usize, arity: &'static str) -> Self {
        let error = CmdError::fixed(arity);
        let bad_count = CmdError::fixed("ERR invalid number of fields");
        Self { width, least: 1, too_few: error, bad_count, missing: CmdError::fixed(arity) }
    }

    /// Parses all arguments: `FIELDS`, a number and as many fields, and options before and after them. `option` takes
    /// one, and returns whether it knows the word.
    fn parse<'a>(
        self,
        args: &mut Args<'a>,
        mut option: impl FnMut(&'a [u8], &mut Args<'a>) -> Result<bool, CmdError>,
    ) -> Result<&'a [&'a [u8]], CmdError> {
        let mut fields = None;
        while let Some(word) = args.optional() {
            if !is(word, "FIELDS") {
                if !option(word, args)? {
                    return Err(CmdError::new(format!("ERR unknown argument: {}", CmdError::shown(word))));
                }
                continue;
            }
            if fields.is_some() {
                return Err(CmdError::fixed("ERR FIELDS keyword specified multiple times"));
            }
            if args.remaining() < self.least {
                return Err(self.too_few);
            }
            let count = args.int().ok().filter(|count| (1..=i32::MAX.into()).contains(count));
            let count = count.ok_or_else(|| self.bad_count.clone())? as usize;
            fields = Some(args.take(count * self.width).ok_or(CmdError::fixed("ERR wrong number of arguments"))?);
        }
        fields.ok_or(self.missing)
    }
}

/// What a command does with a field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Nothing,
    Remove,
    /// Sets its expiry.
    End(u64),
}

impl Change {
    /// A field whose expiry has passed is removed at once.
    fn end(end: u64, cutoff_ms: u64) -> Self {
        if end <= cutoff_ms { Self::Remove } else { Self::End(end) }
    }

    /// The event that announces the change.
    fn event(self) -> Event {
        match self {
            Self::Nothing => Event::NONE,
            Self::Remove => DELETED,
            Self::End(NEVER) => PERSIST,
            Self::End(_) => EXPIRE,
        }
    }
}

/// Replies for each field, and then changes it as `decide` says. A field that is missing gets no change.
fn change_each(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    fields: &[&[u8]],
    out: &mut ReplyBuf,
    decide: impl Fn(&Entry<'_>) -> Change,
    reply: impl Fn(&mut ReplyBuf, Option<Entry<'_>>, Change),
) -> Result<(), CmdError> {
    let cutoff_ms = cx.cutoff_ms();
    let limits = HashLimits::new(cx.group());
    let hash = cx.collection::<Hash>(key)?;
    let mut index = hash.and_then(|hash| hash.indexed(fields.len(), &limits));
    let hash = index.as_ref().map(Hash::get_ref).or(hash);
    let found = |field: &&[u8]| hash.and_then(|hash| hash.get(field, cutoff_ms));
    out.array(fields.len());
    let (mut first, mut copied, mut touches) = (Change::Nothing, 0, Vec::new());
    for entry in fields.iter().filter_map(found) {
        let change = decide(&entry);
        if first == Change::Nothing {
            first = change;
        }
        if change != Change::Nothing && cx.has_sites() {
            touches.push(Touch::FieldExpiry(entry.name.to_vec()));
        }
        if matches!(change, Change::End(end) if end != entry.end) {
            copied += entry.name.len() + entry.value.len();
        }
    }
    if first == Change::Nothing {
        fields.iter().for_each(|field| reply(out, found(field), Change::Nothing));
        return Ok(());
    }
    out.meter().charge(fields.len() as u64 * cost::CHANGE + cost::bytes(copied))?;
    cx.reserve(fields.len() * ELEMENT + copied)?;
    cx.edit(key, first.event(), |hash: &mut Hash| {
        for field in fields {
            let entry = index.as_ref().unwrap_or(hash).get_ref().get(field, cutoff_ms);
            let change = entry.as_ref().map_or(Change::Nothing, &decide);
            reply(out, entry, change);
            if entry.is_some_and(|entry| change == Change::End(entry.end)) {
                continue;
            }
            for hash in index.iter_mut().chain([&mut *hash]) {
                match change {
                    Change::Nothing => break,
                    Change::Remove => drop(hash.remove(field)),
                    Change::End(end) => hash.set_end(field, end),
                }
            }
        }
    })?;
    cx.touch(key, || touches);
    Ok(())
}

fn set_ends(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf, clock: Clock) -> Result<(), CmdError> {
    const FORM: Fields = Fields {
        width: 1,
        least: 2,
        too_few: CmdError::fixed("ERR FIELDS requires at least numfields and one field argument"),
        bad_count: CmdError::fixed("ERR Parameter `numFields` should be greater than 0"),
        missing: CmdError::fixed("ERR missing FIELDS argument"),
    };
    let (key, now_ms, cutoff_ms) = (args.next()?, cx.now_ms(), cx.cutoff_ms());
    cx.collection::<Hash>(key)?;
    let end = clock.parse(args, now_ms)?;
    let (mut conditions, mut given, mut several) = (Conditions::default(), None::<&[u8]>, false);
    let fields = FORM.parse(args, |word, _| {
        several |= given.replace(word).is_some_and(|other| !other.eq_ignore_ascii_case(word));
        Ok(conditions.add(word))
    })?;
    if several {
        return Err(CmdError::fixed("ERR Multiple condition flags specified"));
    }
    let decide = |entry: &Entry<'_>| {
        let old = (entry.end != NEVER).then_some(entry.end);
        if conditions.allow(old, end.cast_signed()) { Change::end(end, cutoff_ms) } else { Change::Nothing }
    };
    change_each(cx, key, fields, out, decide, |out, entry, change| {
        out.int(match change {
            Change::Nothing if entry.is_none() => -2,
            Change::Nothing => 0,
            Change::End(_) => 1,
            Change::Remove => 2,
        });
    })
}

const SECONDS: Clock = Clock { name: "hexpire", unit: 1000, relative: true };
const MILLIS: Clock = Clock { name: "hpexpire", unit: 1, relative: true };
const SECONDS_AT: Clock = Clock { name: "hexpireat", unit: 1000, relative: false };
const MILLIS_AT: Clock = Clock { name: "hpexpireat", unit: 1, relative: false };

fn hexpire(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    set_ends(cx, args, out, SECONDS)
}

fn hpexpire(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    set_ends(cx, args, out, MILLIS)
}

fn hexpireat(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    set_ends(cx, args, out, SECONDS_AT)
}

fn hpexpireat(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    set_ends(cx, args, out, MILLIS_AT)
}

fn hpersist(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    cx.collection::<Hash>(key)?;
    let fields = fields(args)?;
    change_each(cx, key, fields, out, persist, |out, entry, change| {
        out.int(match change {
            Change::Nothing if entry.is_none() => -2,
            Change::Nothing => -1,
            _ => 1,
        });
    })
}

fn persist(entry: &Entry<'_>) -> Change {
    if entry.end == NEVER { Change::Nothing } else { Change::End(NEVER) }
}

fn show_ends(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf, clock: Clock) -> Result<(), CmdError> {
    let hash = Live::open(cx, args.next()?)?;
    let fields = fields(args)?;
    out.array(fields.len());
    for field in fields {
        out.int(match hash.and_then(|hash| hash.get(field)).map(|entry| entry.end) {
            None => -2,
            Some(NEVER) => -1,
            Some(end) => clock.show(end, cx.now_ms()),
        });
    }
    Ok(())
}

fn httl(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    show_ends(cx, args, out, SECONDS)
}

fn hpttl(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    show_ends(cx, args, out, MILLIS)
}

fn hexpiretime(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    show_ends(cx, args, out, SECONDS_AT)
}

fn hpexpiretime(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    show_ends(cx, args, out, MILLIS_AT)
}

/// The clock that an option selects (`EX`, `PX`, `EXAT` or `PXAT`); `name` is the command.
fn clock_of(word: &[u8], name: &'static str) -> Option<Clock> {
    let clocks = [("EX", SECONDS), ("PX", MILLIS), ("EXAT", SECONDS_AT), ("PXAT", MILLIS_AT)];
    clocks.into_iter().find(|(option, _)| is(word, option)).map(|(_, clock)| Clock { name, ..clock })
}

/// Replies with the values of fields, and changes the fields.
fn get_each(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    fields: &[&[u8]],
    out: &mut ReplyBuf,
    decide: impl Fn(&Entry<'_>) -> Change,
) -> Result<(), CmdError> {
    let cutoff_ms = cx.cutoff_ms();
    let hash = cx.collection::<Hash>(key)?;
    let found = fields.iter().filter_map(|field| hash?.get(field, cutoff_ms));
    let bytes = found.map(|entry| entry.value.len()).sum();
    cx.reserve_strings(fields.len(), bytes)?;
    change_each(cx, key, fields, out, decide, |out, entry, _| out.bulk_or_null(entry.map(|entry| entry.value)))
}

fn hgetdel(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    cx.collection::<Hash>(key)?;
    let fields = fields(args)?;
    get_each(cx, key, fields, out, |_| Change::Remove)
}

/// Parses the time of an option.
fn end_of(clock: Clock, args: &mut Args<'_>, now_ms: u64) -> Result<u64, CmdError> {
    if args.is_empty() { Err(CmdError::fixed("ERR missing expire time")) } else { clock.parse(args, now_ms) }
}

fn hgetex(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    const FORM: Fields = Fields::new(1, "ERR wrong number of arguments for 'hgetex' command");
    const ONE_EXPIRY: CmdError =
        CmdError::fixed("ERR Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified");
    let (key, now_ms, cutoff_ms) = (args.next()?, cx.now_ms(), cx.cutoff_ms());
    cx.collection::<Hash>(key)?;
    let (mut end, mut persists) = (None, false);
    let fields = FORM.parse(args, |word, args| {
        let clock = clock_of(word, "hgetex");
        if clock.is_none() && !is(word, "PERSIST") {
            return Ok(false);
        }
        if persists || end.is_some() {
            return Err(ONE_EXPIRY);
        }
        match clock {
            Some(clock) => end = Some(end_of(clock, args, now_ms)?),
            None => persists = true,
        }
        Ok(true)
    })?;
    get_each(cx, key, fields, out, |entry| match end {
        Some(end) => Change::end(end, cutoff_ms),
        None if persists => persist(entry),
        None => Change::Nothing,
    })
}

/// The options of HSETEX.
#[derive(Default)]
struct SetOptions {
    /// `FNX` sets the fields only if none of them exists, `FXX` only if all of them do.
    exist: Option<bool>,
    /// Valkey's `NX` sets the fields only if the key is missing, `XX` only if it exists.
    key_exists: Option<bool>,
    keep_ttl: bool,
    end: Option<u64>,
}

impl SetOptions {
    /// Takes an option. Returns whether it knows the word.
    fn take(&mut self, word: &[u8], args: &mut Args<'_>, now_ms: u64, level: Level) -> Result<bool, CmdError> {
        const ONE_CONDITION: CmdError = CmdError::fixed("ERR Only one of FXX or FNX arguments can be specified");
        const ONE_EXPIRY: CmdError =
            CmdError::fixed("ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified");
        let clock = clock_of(word, "hsetex");
        if clock.is_some() || is(word, "KEEPTTL") {
            if self.keep_ttl || self.end.is_some() {
                return Err(ONE_EXPIRY);
            }
            match clock {
                None => self.keep_ttl = true,
                Some(clock) => self.end = Some(end_of(clock, args, now_ms)?),
            }
        } else if is(word, "FNX") || is(word, "FXX") {
            if self.exist.is_some() {
                return Err(ONE_CONDITION);
            }
            self.exist = Some(is(word, "FXX"));
        } else if level >= level::NEWER_OPTIONS && (is(word, "NX") || is(word, "XX")) {
            if self.key_exists.replace(is(word, "XX")) == Some(is(word, "NX")) {
                return Err(CmdError::SYNTAX);
            }
        } else {
            return Ok(false);
        }
        Ok(true)
    }
}

fn hsetex(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    const FORM: Fields = Fields::new(2, "ERR wrong number of arguments for 'hsetex' command");
    let (key, now_ms, cutoff_ms) = (args.next()?, cx.now_ms(), cx.cutoff_ms());
    let (mut options, level) = (SetOptions::default(), cx.group().level);
    let (pairs, _) = FORM.parse(args, |word, args| options.take(word, args, now_ms, level))?.as_chunks::<2>();
    let hash = cx.collection::<Hash>(key)?;
    let exists = |name: &[u8]| hash.is_some_and(|hash| hash.get(name, cutoff_ms).is_some());
    if options.key_exists == Some(hash.is_none())
        || options.exist.is_some_and(|wanted| pairs.iter().any(|[name, _]| exists(name) != wanted))
    {
        out.int(0);
        return Ok(());
    }
    out.int(1);
    if options.end.is_some_and(|end| end <= cutoff_ms) {
        let names: Vec<&[u8]> = pairs.iter().map(|[name, _]| *name).collect();
        delete_fields(cx, key, &names)?;
        return Ok(());
    }
    cx.reserve(pairs.len() * ELEMENT)?;
    let limits = HashLimits::new(cx.group());
    cx.edit_or_create(key, SET, |hash: &mut Hash| {
        hash.expect(pairs.len(), &limits);
        for [name, value] in pairs {
            let kept = if options.keep_ttl { hash.get_ref().get(name, cutoff_ms).map(|entry| entry.end) } else { None };
            hash.insert(Entry { name, value, end: options.end.or(kept).unwrap_or(NEVER) }, &limits);
        }
    })?;
    cx.touch(key, || pairs.iter().map(|[name, _]| Touch::element(name)));
    if options.end.is_some() {
        cx.notify(key, EXPIRE);
    }
    Ok(())
}

const FIELDS: Arg = Arg::block("fields", &[Arg::int("numfields"), FIELD.multiple()]).token("FIELDS");
const CONDITION: Arg = Arg::one_of(
    "condition",
    &[Arg::word("nx", "NX"), Arg::word("xx", "XX"), Arg::word("gt", "GT"), Arg::word("lt", "LT")],
)
.optional();

/// The options that set a TTL, and a word that excludes them.
const fn expiration(args: &'static [Arg]) -> Arg {
    Arg::one_of("expiration", args).optional()
}

const EX: Arg = Arg::int("seconds").token("EX");
const PX: Arg = Arg::int("milliseconds").token("PX");
const EXAT: Arg = Arg::unix_time("unix-time-seconds").token("EXAT");
const PXAT: Arg = Arg::unix_time("unix-time-milliseconds").token("PXAT");

const CHANGED: &[KeySpec] = &[KeySpec::one(key::RW | key::UPDATE)];
const LOOKED_AT: &[KeySpec] = &[KeySpec::one(key::RO | key::ACCESS)];

const fn command(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    let complexity = "O(N) for N fields";
    hash(name, arity, handler, Meta { complexity, work: Work::Arguments, level: level::COLLECTIONS, ..meta })
}

const fn sets(name: &'static str, summary: &'static str, args: &'static [Arg], handler: WriteFn) -> Command<Handler> {
    let flags = flag::DENYOOM | flag::FAST;
    let meta =
        Meta { summary, since: "7.4.0", flags, keys: CHANGED, args, record: Record::FieldExpiries, ..Meta::BASE };
    command(name, -6, Handler::Write(handler), meta)
}

const fn shows(name: &'static str, summary: &'static str, handler: ReadFn) -> Command<Handler> {
    let (flags, args) = (flag::FAST, &[KEY, FIELDS]);
    let meta = Meta { summary, since: "7.4.0", flags, keys: LOOKED_AT, args, ..Meta::BASE };
    command(name, -5, Handler::Read(handler), meta)
}

/// The commands on the TTL of fields.
pub static COMMANDS: &[Command<Handler>] = &[
    sets("hexpire", "Sets the TTL of fields in seconds.", &[KEY, Arg::int("seconds"), CONDITION, FIELDS], hexpire),
    sets(
        "hexpireat",
        "Sets the Unix time in seconds at which fields expire.",
        &[KEY, Arg::unix_time("unix-time-seconds"), CONDITION, FIELDS],
        hexpireat,
    ),
    shows("hexpiretime", "Returns the Unix time in seconds at which fields expire.", hexpiretime),
    command(
        "hgetdel",
        -5,
        Handler::Write(hgetdel),
        Meta {
            summary: "Returns the values of fields and deletes the fields.",
            since: "8.0.0",
            flags: flag::FAST | flag::RETURNS_VALUE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::DELETE)],
            args: &[KEY, FIELDS],
            record: Record::FieldExpiries,
            ..Meta::BASE
        },
    ),
    command(
        "hgetex",
        -5,
        Handler::Write(hgetex),
        Meta {
            summary: "Returns the values of fields and sets or removes the TTL of the fields.",
            since: "8.0.0",
            flags: flag::FAST | flag::RETURNS_VALUE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE).notes("RW and UPDATE because it changes the TTL")],
            args: &[KEY, expiration(&[EX, PX, EXAT, PXAT, Arg::word("persist", "PERSIST")]), FIELDS],
            record: Record::FieldExpiries,
            ..Meta::BASE
        },
    ),
    command(
        "hpersist",
        -5,
        Handler::Write(hpersist),
        Meta {
            summary: "Removes the TTL of fields, so that they never expire.",
            since: "7.4.0",
            flags: flag::FAST,
            keys: CHANGED,
            args: &[KEY, FIELDS],
            record: Record::FieldExpiries,
            ..Meta::BASE
        },
    ),
    sets(
        "hpexpire",
        "Sets the TTL of fields in milliseconds.",
        &[KEY, Arg::int("milliseconds"), CONDITION, FIELDS],
        hpexpire,
    ),
    sets(
        "hpexpireat",
        "Sets the Unix time in milliseconds at which fields expire.",
        &[KEY, Arg::unix_time("unix-time-milliseconds"), CONDITION, FIELDS],
        hpexpireat,
    ),
    shows("hpexpiretime", "Returns the Unix time in milliseconds at which fields expire.", hpexpiretime),
    shows("hpttl", "Returns the remaining TTL of fields in milliseconds.", hpttl),
    command(
        "hsetex",
        -6,
        Handler::Write(hsetex),
        Meta {
            summary: "Sets the values of fields and their TTL.",
            since: "8.0.0",
            flags: flag::DENYOOM | flag::FAST,
            keys: CHANGED,
            args: &[
                KEY,
                Arg::one_of("key-condition", &[Arg::word("nx", "NX"), Arg::word("xx", "XX")]).optional().since("9.0.0"),
                Arg::one_of("condition", &[Arg::word("fnx", "FNX"), Arg::word("fxx", "FXX")]).optional(),
                expiration(&[EX, PX, EXAT, PXAT, Arg::word("keepttl", "KEEPTTL")]),
                Arg::block("fields", &[Arg::int("numfields"), PAIRS]).token("FIELDS"),
            ],
            history: &[("9.0.0", "Accepts `NX` and `XX`, as Valkey does.")],
            record: Record::Fields,
            ..Meta::BASE
        },
    ),
    shows("httl", "Returns the remaining TTL of fields in seconds.", httl),
];
