//! Commands on keys of any type: remove, find, rename and copy.

use std::borrow::Cow;

use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::glob;
use crate::base::level;
use crate::base::meter::cost;
use crate::base::reply::ReplyBuf;
use crate::chunking::Elements;
use crate::cx::{ReadCx, Ttl, WriteCx};
use crate::effects::Event;
use crate::item::Item;
use crate::spec::{Arg, Command, Handler, Join, KeySpec, Meta, Sharding, Wakes, Work, acl, flag, key};
use crate::state::flash::scan::key_of;
use crate::state::view::View;
use crate::trie::Keyed;
use crate::types::value::ValueRef;

const SAME_OBJECT: CmdError = CmdError::fixed("ERR source and destination objects are the same");
const INT_RANGE: CmdError = CmdError::fixed("ERR value is out of range, value must between -2147483648 and 2147483647");

/// DEL and UNLINK. Large values are always freed in the background.
fn del(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let removed = args.rest().iter().filter(|key| cx.remove(key)).count();
    out.len(removed);
    Ok(())
}

/// EXISTS and TOUCH. A repeated key counts repeatedly.
fn exists(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.len(args.rest().iter().filter(|key| cx.exists(key)).count());
    Ok(())
}

fn type_of(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.simple(cx.get(args.next()?).map_or("none", |item| item.type_name()));
    Ok(())
}

fn keys(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let pattern = args.next()?;

    // A script may use only its own slot. The command of a client goes to every shard instead.
    let found = if let Some(slot) = cx.colocation().slot_of_pattern(pattern).filter(|_| cx.in_script()) {
        out.meter().charge_each(cx.len_of_slot(slot), cost::VISIT)?;
        matching_keys(cx, cx.items_of_slot(slot), Some(pattern), out)
    } else {
        out.meter().charge_each(cx.len() as usize, cost::VISIT)?;
        matching_keys(cx, cx.items(), Some(pattern).filter(|pattern| !glob::is_all(pattern)), out)
    };

    let Some(found) = found else {
        out.refuse_scratch();
        return Ok(());
    };
    out.array(found.len());
    found.iter().for_each(|key| out.bulk(key));
    Ok(())
}

/// The keys that match a pattern, or all without one. `None` if there is no memory for their list, which takes more
/// than the reply if the keys are short.
fn matching_keys<'a>(
    cx: &ReadCx<'_>,
    items: impl Iterator<Item = Cow<'a, Item>>,
    pattern: Option<&[u8]>,
    out: &mut ReplyBuf,
) -> Option<Vec<Cow<'a, [u8]>>> {
    /// The memory of a key in the list, apart from its name.
    const LISTED_BYTES: usize = 24;
    let mut scratch = out.scratch(cx.group().level);

    let mut found = Vec::new();
    let mut found_bytes = 0;
    for key in items.map(key_of) {
        if pattern.is_some_and(|pattern| !out.meter().matches(pattern, &key)) {
            continue;
        }

        found_bytes += LISTED_BYTES + key.len();
        if !scratch.may_hold(found_bytes) {
            return None;
        }
        found.push(key);
    }
    Some(found)
}

fn randomkey(cx: &ReadCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    /// Number of random picks, which may hit expired keys, before all keys are counted.
    const TRIES: u32 = 16;
    let mut rng = cx.rng();
    let lucky = (0..TRIES).filter(|_| !cx.is_empty()).find_map(|_| cx.nth(rng.below(cx.len())));
    if lucky.is_none() {
        out.meter().charge_each(cx.len() as usize, cost::VISIT)?;
    }
    let picked = lucky.map(Cow::Borrowed).or_else(|| match cx.items().count() {
        0 => None,
        live => cx.items().nth(rng.below(live as u64) as usize),
    });
    out.bulk_or_null(picked.map(key_of).as_deref());
    Ok(())
}

/// If most keys may have expired, random picks fail and all keys are counted.
fn randomkey_steps(view: &View, db: u16, _args: &[&[u8]]) -> u64 {
    let info = view.keyspace_info(db, 0);
    if info.expires >= info.keys / 4 * 3 { info.keys } else { 0 }
}

fn rename(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (from, to) = (args.next()?, args.next()?);
    if !cx.exists(from) {
        return Err(CmdError::NO_SUCH_KEY);
    }
    if from != to {
        cx.rename(from, to);
    }
    out.ok();
    Ok(())
}

fn renamenx(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (from, to) = (args.next()?, args.next()?);
    if !cx.exists(from) {
        return Err(CmdError::NO_SUCH_KEY);
    }
    let free = !cx.exists(to);
    if free {
        cx.rename(from, to);
    }
    out.int(i64::from(free));
    Ok(())
}

/// Parses the number of a database. Redis reads a C int, which its error shows.
fn database(cx: &WriteCx<'_>, args: &mut Args<'_>) -> Result<u16, CmdError> {
    let number = args.int_in(i32::MIN.into(), i32::MAX.into(), INT_RANGE)?;
    u16::try_from(number).ok().filter(|db| *db < cx.databases()).ok_or(CmdError::DB_RANGE)
}

fn copy(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (from, to) = (args.next()?, args.next()?);
    let (mut db, mut replace) = (cx.db(), false);
    while !args.is_empty() {
        if args.keyword("REPLACE") {
            replace = true;
        } else if args.keyword("DB") {
            db = database(cx, args)?;
        } else {
            return Err(CmdError::SYNTAX);
        }
    }
    if db == cx.db() && from == to {
        return Err(SAME_OBJECT);
    }
    // The copy shares the value until either of the two changes.
    let item = cx.get(from).cloned().filter(|_| replace || !cx.in_db(db).exists(to));
    if let Some(item) = &item {
        cx.reserve_room(item.stored_bytes())?;
        cx.reserve(charge_for_copy(item, cx.group().level))?;
        let mut target = cx.in_db(db);
        let old = target.class_before(to);
        target.put(to, item, Ttl::Keep);
        target.notify(to, Event::generic("copy_to"));
        target.notify_overwritten(to, old);
    }
    out.int(i64::from(item.is_some()));
    Ok(())
}

/// The bytes that COPY is charged for a value.
fn charge_for_copy(item: &Item, level: level::Level) -> usize {
    let value = item.value();
    let is_string = matches!(value, ValueRef::String(_));

    // A value that is not split is copied at once. Of a split one, later writes copy the parts that they change. Only
    // those to strings are charged for that.
    let charged_later = level < level::COLLECTIONS || is_string;
    let shared = item.split().filter(|_| !charged_later).map_or(0, Elements::full_weight);
    let weight = item.weight() + shared;
    if level < level::CHARGED_COPIES {
        return weight;
    }

    // A checkpoint or a snapshot loads each copy on its own. The bound keeps the longest string within
    // `write-memory-limit`, and the estimate of a table from following an unusual sample.
    let most = if is_string { value.len() } else { item.stored_bytes() as usize };
    weight.max(value.memory_bytes().min(most))
}

fn move_key(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    let db = database(cx, args)?;
    if db == cx.db() {
        return Err(SAME_OBJECT);
    }
    let free = cx.exists(key) && !cx.in_db(db).exists(key);
    if free && let Some(item) = cx.take(key, Event::NONE) {
        cx.in_db(db).put(key, &item, Ttl::Keep);
        cx.notify(key, Event::generic("move_from"));
        cx.in_db(db).notify(key, Event::generic("move_to"));
    }
    out.int(i64::from(free));
    Ok(())
}

const KEY: Arg = Arg::key("key", 0);
const MULTI_SHARD: &[&str] = &["request_policy:multi_shard", "response_policy:agg_sum"];

/// Also used by the other files of this group.
pub(crate) const fn generic(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    let meta = Meta { name, arity, acl: acl::KEYSPACE | meta.acl, ..meta };
    Command { meta, handler, subcommands: &[] }
}

/// The commands on keys of any type.
pub static COMMANDS: &[Command<Handler>] = &[
    generic(
        "copy",
        -3,
        Handler::Write(copy),
        Meta {
            summary: "Copies a key's value and TTL to another key.",
            since: "6.2.0",
            complexity: "O(1): both keys share the value until one of them changes",
            work: Work::Grows,
            flags: flag::DENYOOM | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RO | key::ACCESS), KeySpec::at(2, key::OW | key::UPDATE)],
            args: &[
                Arg::key("source", 0),
                Arg::key("destination", 1),
                Arg::int("destination-db").token("DB").optional(),
                Arg::word("replace", "REPLACE").optional(),
            ],
            wakes: Wakes::Any,
            ..Meta::BASE
        },
    ),
    generic(
        "del",
        -2,
        Handler::Write(del),
        Meta {
            summary: "Deletes keys and returns how many existed.",
            complexity: "O(N) for N keys; the memory of large values is freed in the background",
            work: Work::Arguments,
            flags: flag::REPEATABLE,
            keys: &[KeySpec::range(1, -1, 1, key::RM | key::DELETE)],
            args: &[KEY.multiple()],
            tips: MULTI_SHARD,
            sharding: Sharding::Split(1, Join::Sum),
            ..Meta::BASE
        },
    ),
    generic(
        "exists",
        -2,
        Handler::Read(exists),
        Meta {
            summary: "Returns how many of the given keys exist.",
            complexity: "O(N) for N keys",
            work: Work::Arguments,
            flags: flag::FAST | flag::NO_TOUCH,
            keys: &[KeySpec::range(1, -1, 1, key::RO)],
            args: &[KEY.multiple()],
            tips: MULTI_SHARD,
            history: &[("3.0.3", "Accepts several `key` arguments.")],
            sharding: Sharding::Split(1, Join::Sum),
            ..Meta::BASE
        },
    ),
    generic(
        "keys",
        2,
        Handler::Read(keys),
        Meta {
            summary: "Returns all keys that match a pattern.",
            complexity: "O(N) for N keys in the database",
            work: Work::Keys,
            acl: acl::DANGEROUS,
            args: &[Arg::pattern("pattern")],
            tips: &["request_policy:all_shards", "nondeterministic_output_order"],
            sharding: Sharding::Database(Join::Union),
            ..Meta::BASE
        },
    ),
    generic(
        "move",
        3,
        Handler::Write(move_key),
        Meta {
            summary: "Moves a key to a different database.",
            work: Work::Grows,
            flags: flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE)],
            args: &[KEY, Arg::int("db")],
            wakes: Wakes::Any,
            ..Meta::BASE
        },
    ),
    generic(
        "randomkey",
        1,
        Handler::Read(randomkey),
        Meta {
            summary: "Returns a random key.",
            work: Work::Of(randomkey_steps),
            flags: flag::TOUCHES_ARBITRARY_KEYS,
            tips: &["request_policy:all_shards", "response_policy:special", "nondeterministic_output"],
            sharding: Sharding::Database(Join::Any),
            ..Meta::BASE
        },
    ),
    generic(
        "rename",
        3,
        Handler::Write(rename),
        Meta {
            summary: "Renames a key, overwriting the destination.",
            work: Work::Grows,
            flags: flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::DELETE), KeySpec::at(2, key::OW | key::UPDATE)],
            args: &[KEY, Arg::key("newkey", 1)],
            wakes: Wakes::Any,
            ..Meta::BASE
        },
    ),
    generic(
        "renamenx",
        3,
        Handler::Write(renamenx),
        Meta {
            summary: "Renames a key unless the destination exists.",
            work: Work::Grows,
            flags: flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::one(key::RW | key::ACCESS | key::DELETE), KeySpec::at(2, key::OW | key::INSERT)],
            args: &[KEY, Arg::key("newkey", 1)],
            history: &[("3.2.0", "Naming a key twice is no longer an error.")],
            wakes: Wakes::Any,
            ..Meta::BASE
        },
    ),
    generic(
        "touch",
        -2,
        Handler::Read(exists),
        Meta {
            summary: "Marks keys as used, and returns how many of them exist.",
            since: "3.2.1",
            complexity: "O(N) for N keys",
            work: Work::Arguments,
            flags: flag::FAST,
            keys: &[KeySpec::range(1, -1, 1, key::RO)],
            args: &[KEY.multiple()],
            tips: MULTI_SHARD,
            sharding: Sharding::Split(1, Join::Sum),
            ..Meta::BASE
        },
    ),
    generic(
        "type",
        2,
        Handler::Read(type_of),
        Meta {
            summary: "Returns the type of the value stored at a key.",
            flags: flag::FAST | flag::NO_TOUCH,
            keys: &[KeySpec::one(key::RO)],
            args: &[KEY],
            ..Meta::BASE
        },
    ),
    generic(
        "unlink",
        -2,
        Handler::Write(del),
        Meta {
            summary: "Deletes keys, exactly as DEL does.",
            since: "4.0.0",
            complexity: "O(N) for N keys; the memory of large values is freed in the background",
            work: Work::Arguments,
            flags: flag::FAST | flag::REPEATABLE,
            keys: &[KeySpec::range(1, -1, 1, key::RM | key::DELETE)],
            args: &[KEY.multiple()],
            tips: MULTI_SHARD,
            sharding: Sharding::Split(1, Join::Sum),
            ..Meta::BASE
        },
    ),
];
