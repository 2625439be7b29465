//! Commands that inspect a value (OBJECT), or serialise and restore it (DUMP, RESTORE).

use std::borrow::Cow;

use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::eviction::{FIRST_COUNT, Frequency};
use crate::base::level::{self, Level};
use crate::base::meter::cost;
use crate::base::number;
use crate::base::reply::ReplyBuf;
use crate::commands::generic::generic;
use crate::cx::{NOT_FOR_SITES, ReadCx, TOO_LARGE_FOR_SITES, Ttl, WriteCx};
use crate::effects::Event;
use crate::item::Item;
use crate::rdb::{self, Encodings, Payload};
use crate::spec::{Arg, Command, Handler, KeySpec, Meta, ReadFn, Wakes, Work, acl, flag, key};
use crate::state::sites::shadow::{ELEMENT_BYTES, has_large_element, kind_of};
use crate::types::string::{self, Str};
use crate::types::traits::GroupState;
use crate::types::value::Value;

const BUSY_KEY: CmdError = CmdError::fixed("BUSYKEY Target key name already exists.");
const NO_FREQUENCY: CmdError = CmdError::fixed(
    "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching \
     between policies at runtime LRU and LFU data will take some time to adjust.",
);

const NO_IDLE_TIME: CmdError = CmdError::fixed(
    "ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when switching between policies at \
     runtime LRU and LFU data will take some time to adjust.",
);

const NO_REVISION_YET: CmdError = CmdError::fixed(
    "ERR This script or transaction has changed the key, but runs in another shard, so the key gets its revision only \
     afterwards. Give all its keys one hash tag, or ask after it has ended",
);

/// Looks up a key and writes a reply about it, or null.
fn about(
    cx: &ReadCx<'_>,
    args: &mut Args<'_>,
    out: &mut ReplyBuf,
    tell: impl FnOnce(&Item, &mut ReplyBuf) -> Result<(), CmdError>,
) -> Result<(), CmdError> {
    match cx.get(args.next()?) {
        Some(item) => tell(item, out),
        None => {
            out.null();
            Ok(())
        }
    }
}

fn encoding(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    about(cx, args, out, |item, out| {
        out.bulk(item.encoding().as_bytes());
        Ok(())
    })
}

/// Counts differ between members, so a log entry sees that of a new key.
fn freq(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    about(cx, args, out, |item, out| {
        let frequency = Frequency::of(cx.settings(), cx.now_ms()).ok_or(NO_FREQUENCY)?;
        out.int(if cx.is_local() { item.frequency(frequency) } else { FIRST_COUNT }.into());
        Ok(())
    })
}

/// The times of reads differ between members, so a log entry sees the time since the last write.
fn idletime(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    about(cx, args, out, |item, out| {
        if Frequency::of(cx.settings(), cx.now_ms()).is_some() {
            return Err(NO_IDLE_TIME);
        }
        let seconds = if cx.is_local() { item.unused_seconds(cx.now_ms()) } else { item.idle_seconds(cx.now_ms()) };
        out.int(seconds.cast_signed());
        Ok(())
    })
}

/// Sharing of values with views and copies is not visible. For small integers, replies with the number that Redis uses
/// for objects that are never freed, because some clients rely on it.
fn refcount(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    const SHARED: std::ops::Range<i64> = 0..10_000;
    about(cx, args, out, |item, out| {
        let int = item.as_str().filter(|_| item.encoding() == "int");
        let int = int.and_then(Str::flat).and_then(number::parse_int);
        let shared = int.is_some_and(|int| SHARED.contains(&int)) && !cx.settings().ranks_by_use();
        out.int(if shared { i32::MAX.into() } else { 1 });
        Ok(())
    })
}

fn revision(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    about(cx, args, out, |item, out| {
        let revision = cx.revision_of(item).ok_or(NO_REVISION_YET)?;
        out.int(revision.cast_signed());
        Ok(())
    })
}

fn help(cx: &ReadCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    // Scripts can read the text.
    let idle = match cx.group().level {
        level::EVICTION.. => "    Return the number of seconds since <key> was last used.",
        _ => "    Return the number of seconds since <key> was last written.",
    };
    let mut lines = vec![
        "ENCODING <key>",
        "    Return the internal encoding of the value of <key>.",
        "FREQ <key>",
        "    Return the access frequency of <key> on a logarithmic scale.",
        "IDLETIME <key>",
        idle,
        "REFCOUNT <key>",
        "    Return the reference count of the value of <key>.",
    ];
    if cx.group().level >= level::REVISIONS {
        lines.extend(["REVISION <key>", "    Return a number that rises with each change of <key>."]);
    }

    out.help("OBJECT", &lines);
    Ok(())
}

fn dump(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    about(cx, args, out, |item, out| {
        item.as_str().map(Str::readable).transpose()?;
        // Compression reads each byte several times.
        out.meter().charge(item.value().steps() * cost::VISIT + 16 * cost::bytes(item.usage()))?;
        cx.hide_elements(item);
        let encodings = if cx.group().level >= level::LINKS { Encodings::Lossless } else { Encodings::Released };
        out.bulk(&item.dump(cx.now_ms(), encodings));
        Ok(())
    })
}

/// The options of RESTORE.
#[derive(Default)]
struct Options {
    replace: bool,
    absolute: bool,
    idle_seconds: Option<i64>,
    frequency: Option<u8>,
}

impl Options {
    fn parse(args: &mut Args<'_>) -> Result<Self, CmdError> {
        let mut options = Self::default();
        while !args.is_empty() {
            if args.keyword("REPLACE") {
                options.replace = true;
            } else if args.keyword("ABSTTL") {
                options.absolute = true;
            } else if options.frequency.is_none() && args.keyword("IDLETIME") {
                let wrong = CmdError::fixed("ERR Invalid IDLETIME value, must be >= 0");
                options.idle_seconds = Some(args.int_in(0, i64::MAX, wrong)?);
            } else if options.idle_seconds.is_none() && args.keyword("FREQ") {
                let wrong = CmdError::fixed("ERR Invalid FREQ value, must be >= 0 and <= 255");
                options.frequency = Some(args.int_in(0, 255, wrong)? as u8);
            } else {
                return Err(CmdError::SYNTAX);
            }
        }
        Ok(options)
    }
}

const RESTORED: Event = Event::generic("restore");

/// The value of a payload.
pub(crate) enum Restored<'a> {
    String(Cow<'a, [u8]>),
    Collection(Value),
}

impl<'a> Restored<'a> {
    pub(crate) fn read(payload: &mut Payload<'a>, group: GroupState<'_>) -> Option<Self> {
        match payload.byte()? {
            string::RDB_TYPE => {
                let bytes = payload.string()?;
                payload.account(bytes.len())?;
                Some(Self::String(bytes))
            }
            rdb_type => Value::restore(rdb_type, payload, group).map(Self::Collection),
        }
    }
}

fn restore(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let mut time = args.clone();
    args.next()?;
    let payload = args.next()?;
    let options = Options::parse(args)?;
    if !options.replace && cx.exists(key) {
        return Err(BUSY_KEY);
    }
    let time = time.int_in(0, i64::MAX, CmdError::fixed("ERR Invalid TTL value, must be >= 0"))?.unsigned_abs();
    // The checksum reads the payload, whatever it contains.
    out.meter().charge(8 * cost::bytes(payload.len()))?;
    let (left, longest) = (cx.memory_left(), cx.longest_string());
    let rdb_type = payload.first().copied().unwrap_or_default();
    let mut payload = Payload::open(payload, longest.min(left), left)
        .filter(|payload| payload.is_known_at(cx.group().level))
        .ok_or(CmdError::fixed("ERR DUMP payload version or checksum are wrong"))?;
    if let Some(version) = payload.newer_version().filter(|_| !Value::knows(rdb_type)) {
        return Err(CmdError::new(format!(
            "ERR Bad data format: type {rdb_type} of RDB version {version} is not supported"
        )));
    }
    if out.meter().is_limited() {
        out.meter().charge(steps_at(args.all(), cx.group().level).saturating_mul(cost::CHANGE))?;
    }
    let value = Restored::read(&mut payload, cx.group());
    out.meter().charge(8 * cost::bytes(payload.created()))?;
    cx.reserve(payload.created())?;
    // Not every decoder tells a lack of room from damage. The next entry will show which it was.
    let may_lack_room = payload.is_out_of_room() || cx.may_defer();
    let value = value.ok_or(match may_lack_room && left < longest {
        true => CmdError::TOO_MUCH_MEMORY,
        false => CmdError::fixed("ERR Bad data format"),
    })?;
    match &value {
        _ if !cx.has_sites() => {}
        Restored::Collection(value) if kind_of(value.as_ref()).is_none() => return Err(NOT_FOR_SITES),
        Restored::Collection(value) if has_large_element(value.as_ref()) => return Err(TOO_LARGE_FOR_SITES),
        Restored::String(bytes) if bytes.len() > ELEMENT_BYTES => return Err(TOO_LARGE_FOR_SITES),
        _ => {}
    }
    let ttl = match time {
        0 => Ttl::Clear,
        at if options.absolute => Ttl::At(at),
        left => Ttl::At(cx.now_ms().saturating_add(left)),
    };
    if matches!(ttl, Ttl::At(at) if at <= cx.cutoff_ms()) {
        cx.remove(key);
        out.ok();
        return Ok(());
    }
    let old = cx.class_before(key);
    if old.is_some() {
        cx.notify(key, Event::CREATED);
    }
    match value {
        Restored::String(bytes) if bytes.len() > string::LONG && cx.group().level >= level::SPARSE_RESTORE => {
            cx.set_value(key, string::StringValue::sparse(&bytes, cx.group().revision), ttl, RESTORED);
        }
        Restored::String(bytes) => cx.set_string(key, &bytes, ttl, RESTORED),
        Restored::Collection(value) => cx.set_value(key, value, ttl, RESTORED),
    }
    cx.notify_overwritten(key, old);
    if let Some(seconds) = options.idle_seconds {
        cx.set_idle(key, seconds.unsigned_abs());
    }
    if let Some(count) = options.frequency {
        cx.set_frequency(key, count);
    }
    out.ok();
    Ok(())
}

/// A string is only copied, but each element of a collection is read and stored.
fn restore_steps(args: &[&[u8]]) -> u64 {
    steps_at(args, level::LEVEL)
}

fn steps_at(args: &[&[u8]], level: Level) -> u64 {
    /// The usual size of an element.
    const BYTES: usize = 16;
    match args.get(3) {
        None | Some([] | [string::RDB_TYPE, ..]) => 0,
        Some(payload) => (rdb::unpacked_size(payload, level) / BYTES) as u64,
    }
}

const KEY: Arg = Arg::key("key", 0);

const SECOND: &[KeySpec] = &[KeySpec::at(2, key::RO)];

const fn object(name: &'static str, since: &'static str, summary: &'static str, handler: ReadFn) -> Command<Handler> {
    let (flags, tips) = (flag::NO_TOUCH, &["nondeterministic_output"]);
    let meta = Meta { since, summary, flags, keys: SECOND, args: &[KEY], tips, ..Meta::BASE };
    generic(name, 3, Handler::Read(handler), meta)
}

const RESTORE: Meta = Meta {
    summary: "Creates a key from a value serialized by DUMP.",
    since: "2.6.0",
    complexity: "O(N) for the N bytes of the value",
    work: Work::Creates(restore_steps),
    flags: flag::DENYOOM,
    acl: acl::DANGEROUS,
    keys: &[KeySpec::one(key::OW | key::UPDATE)],
    args: &[
        KEY,
        Arg::int("ttl"),
        Arg::string("serialized-value"),
        Arg::word("replace", "REPLACE").optional().since("3.0.0"),
        Arg::word("absttl", "ABSTTL").optional().since("5.0.0"),
        Arg::int("seconds").token("IDLETIME").optional().since("5.0.0"),
        Arg::int("frequency").token("FREQ").optional().since("5.0.0"),
    ],
    history: &[
        ("3.0.0", "Accepts `REPLACE`."),
        ("5.0.0", "Accepts `ABSTTL`."),
        ("5.0.0", "Accepts `IDLETIME` and `FREQ`."),
    ],
    wakes: Wakes::Any,
    ..Meta::BASE
};

/// The commands that inspect, serialise and restore a value.
pub static COMMANDS: &[Command<Handler>] = &[
    generic(
        "dump",
        2,
        Handler::Read(dump),
        Meta {
            summary: "Returns a serialized value that RESTORE accepts.",
            since: "2.6.0",
            complexity: "O(N) for the N bytes of the value",
            work: Work::Values,
            keys: &[KeySpec::one(key::RO | key::ACCESS)],
            args: &[KEY],
            tips: &["nondeterministic_output"],
            ..Meta::BASE
        },
    ),
    Command {
        meta: Meta {
            name: "object",
            summary: "Container for commands that inspect values.",
            since: "2.2.3",
            complexity: "Depends on the subcommand.",
            arity: -2,
            ..Meta::BASE
        },
        handler: Handler::Container,
        subcommands: &[
            object("encoding", "2.2.3", "Returns the internal encoding of a value.", encoding),
            object("freq", "4.0.0", "Returns a key's access frequency on a logarithmic scale.", freq),
            generic(
                "help",
                2,
                Handler::Read(help),
                Meta {
                    summary: "Lists the subcommands with a description of each.",
                    since: "6.2.0",
                    flags: flag::LOADING | flag::STALE | flag::UNMARKED,
                    ..Meta::BASE
                },
            ),
            object("idletime", "2.2.3", "Returns the number of seconds since a key was last used.", idletime),
            object("refcount", "2.2.3", "Returns the reference count of a value.", refcount),
            generic(
                "revision",
                3,
                Handler::Read(revision),
                Meta {
                    summary: "Returns a number that rises with each change of a key.",
                    since: "7.2.5",
                    level: level::REVISIONS,
                    flags: flag::NO_TOUCH,
                    keys: SECOND,
                    args: &[KEY],
                    ..Meta::BASE
                },
            ),
        ],
    },
    generic("restore", -4, Handler::Write(restore), RESTORE),
    generic(
        "restore-asking",
        -4,
        Handler::Write(restore),
        Meta {
            summary: "The form of RESTORE that MIGRATE sends from a node of a Redis Cluster.",
            since: "3.0.0",
            flags: flag::DENYOOM | flag::ASKING,
            level: level::NEWER_PAYLOADS,
            ..RESTORE
        },
    ),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::hasher::Hasher;
    use crate::base::settings::Settings;
    use crate::item::{Head, NEVER};
    use crate::rdb::Dump;

    const HASH: u8 = 4;

    /// Restores a value. Hashes stay packed up to `packed` fields, so that their fields keep their order.
    fn restore(payload: &[u8], packed: i64) -> Option<Item> {
        let mut settings = Settings::default();
        settings.set("hash-max-listpack-entries", packed).unwrap();
        settings.set("hash-max-listpack-value", 8192).unwrap();
        let group = GroupState { settings: &settings, level: 0, hasher: Hasher::new([1, 2]), revision: 1 };
        let mut payload = Payload::open(payload, 1 << 20, usize::MAX).expect("a sound footer");
        let head = Head::new(b"k", 1, NEVER, 0, 0);
        Some(match Restored::read(&mut payload, group)? {
            Restored::String(bytes) => Item::string(head, b"k", &bytes),
            Restored::Collection(value) => Item::object(head, b"k", value),
        })
    }

    fn elements(item: &Item) -> Vec<Vec<u8>> {
        let mut found = Vec::new();
        item.for_each_element(|parts| found.extend(parts.iter().map(|part| part.to_vec())));
        found
    }

    /// The payload of a hash, field by field.
    fn hash(items: &[impl AsRef<[u8]>]) -> Vec<u8> {
        let mut out = Dump::default();
        out.byte(HASH);
        out.length(items.len() / 2);
        items.iter().for_each(|item| out.string(item.as_ref()));
        out.finish()
    }

    fn of_body(body: &[u8]) -> Vec<u8> {
        let mut out = Dump::default();
        body.iter().for_each(|byte| out.byte(*byte));
        out.finish()
    }

    #[test]
    fn malformed_values_are_rejected() {
        let bodies: [(&[u8], &str); 5] = [
            (&[], "no type"),
            (&[99, 0], "an unknown type"),
            (&[string::RDB_TYPE, 9, 0], "a string that ends early"),
            (&[HASH, 0], "an empty hash"),
            (&[HASH, 0x81, 255, 255, 255, 255, 255, 255, 255, 255], "more fields than there can be"),
        ];
        for (body, what) in bodies {
            assert!(restore(&of_body(body), 512).is_none(), "{what}");
        }
        assert!(restore(&hash(&["a", "1", "a", "2"]), 512).is_none(), "a field that comes twice");
        assert!(restore(&hash(&["a", "1", "b", "2"]), 512).is_some());
    }

    #[test]
    fn values_of_both_forms_survive_a_round_trip() {
        let payload = hash(&["a", "1", "", "", "b", "2"]);
        for (packed, encoding) in [(512, "listpack"), (2, "hashtable")] {
            let item = restore(&payload, packed).unwrap();
            assert_eq!(item.encoding(), encoding);
            assert_eq!(elements(&restore(&item.dump(0, Encodings::Released), packed).unwrap()), elements(&item));
        }
    }

    fn bytes(hex: &str) -> Vec<u8> {
        let hex = if hex == "-" { "" } else { hex };
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
    }

    /// We write the same bytes unless a string was compressed: only liblzf finds the same matches as liblzf.
    #[test]
    fn payloads_of_redis_are_accepted() {
        let mut same = 0;
        for line in include_str!("../../tests/golden/dump.txt").lines().skip(1) {
            let mut words = line.split(' ');
            let (kind, payload) = (words.next().unwrap(), bytes(words.next().unwrap()));
            let items: Vec<_> = words.map(bytes).collect();
            let item = restore(&payload, 8192).unwrap_or_else(|| panic!("{kind}"));
            assert_eq!(elements(&item), items, "{kind}");
            let written =
                if matches!(kind, "string" | "listpack") { item.dump(0, Encodings::Released) } else { hash(&items) };
            same += usize::from(written == payload);
        }
        assert_eq!(same, 19);
    }

    proptest::proptest! {
        #[test]
        fn any_body_is_safe(rdb_type in 0_u8..20, body in proptest::collection::vec(0_u8.., 0..60)) {
            let item = restore(&of_body(&[&[rdb_type], &body[..]].concat()), 4);
            proptest::prop_assert!(item.is_none_or(|item| rdb_type == string::RDB_TYPE || item.elements() > 0));
        }
    }
}
