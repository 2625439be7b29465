//! The rows of the commands on documents, and their estimates of work.

use quorate_json::Document;

use super::access::{PARSE_WORK, ROUND_WORK};
use super::{read, set, update};
use crate::base::args::is;
use crate::base::level;
use crate::spec::{Arg, Command, Group, Handler, Join, KeySpec, Meta, ReadFn, Sharding, Work, WriteFn, acl, flag, key};
use crate::state::view::View;
use crate::types::string::LONG;
use crate::types::traits::STEP_BYTES;

/// The work in a step.
const STEP_WORK: usize = 100;

/// The steps for a path. One that branches several times may take long even in a small document.
fn steps_of_path(view: &View, db: u16, key: &[u8], path: &[u8]) -> u64 {
    /// A filter can repeat its work for each this many bytes of its text.
    const CONDITION_BYTES: usize = 16;

    let bytes = view.steps_of_value(db, key) as usize * STEP_BYTES;
    let weights = path.windows(2).map(|pair| match pair {
        // A pattern, or an operand from the root, multiplies the work of its filter. A descent multiplies that of
        // another one.
        b"=~" | b".." | [_, b'$'] => 2,
        [_, b',' | b'*' | b':' | b'?'] => 1,
        _ => 0,
    });
    let work = match weights.filter(|weight| *weight > 0).take(3).sum::<usize>() {
        0 => bytes,
        1 | 2 => 20 * (bytes + path.len() / CONDITION_BYTES * bytes.max(STEP_BYTES)),
        _ => Document::limit_for(bytes + path.len()),
    };
    (work / STEP_WORK) as u64
}

fn steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    // The usual cost, not the highest: an entry that seems long keeps a view for readers, and then copies the path to
    // each key.
    if let [_, _, b"$" | b".", text] = args
        && text.len() <= LONG
        && is(args[0], "json.set")
    {
        return (text.len() / STEP_WORK) as u64;
    }

    let price = if args.iter().skip(4).take(3).any(|arg| is(arg, "fpha")) { ROUND_WORK } else { PARSE_WORK };
    let parsing = args.iter().map(|arg| arg.len()).sum::<usize>() * price / STEP_WORK;
    parsing as u64 + steps_of_path(view, db, args[1], args.get(2).copied().unwrap_or_default())
}

fn steps_of_get(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    match &args[2..] {
        [] | [b"$" | b"."] => view.steps_of_value(db, args[1]),
        paths => paths.iter().map(|path| steps_of_path(view, db, args[1], path)).sum(),
    }
}

fn steps_of_mget(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    /// A longer path is not read for each key.
    const LONG_PATH: usize = 256;
    let path = Some(args[args.len() - 1]).filter(|path| path.len() <= LONG_PATH).unwrap_or(b"$..*..*");
    args[1..args.len() - 1].iter().map(|key| steps_of_path(view, db, key, path)).sum()
}

const KEY: Arg = Arg::key("key", 0);
const PATH: Arg = Arg::string("path");
const VALUE: Arg = Arg::string("value");
const AT_PATH: &[Arg] = &[KEY, PATH.optional()];
const WITH_VALUE: &[Arg] = &[KEY, PATH, VALUE];

const BASE: Meta = Meta {
    since: "8.0.0",
    group: Group::Json,
    complexity: "O(N) for the N bytes that the path passes and matches",
    work: Work::Of(steps),
    acl: acl::JSON,
    level: level::DOCUMENTS,
    ..Meta::BASE
};
const READ: Meta = Meta { keys: &[KeySpec::one(key::RO | key::ACCESS)], args: AT_PATH, ..BASE };
const WRITE: Meta =
    Meta { keys: &[KeySpec::one(key::RW | key::UPDATE)], flags: flag::REPEATABLE, args: AT_PATH, ..BASE };
const GROW: Meta = Meta { flags: flag::REPEATABLE | flag::DENYOOM, args: WITH_VALUE, ..WRITE };
/// Its reply reveals values.
const TAKE: Meta = Meta {
    keys: &[KeySpec::one(key::RW | key::ACCESS | key::UPDATE)],
    flags: flag::REPEATABLE,
    args: WITH_VALUE,
    ..BASE
};

const GET: Meta = Meta {
    work: Work::Of(steps_of_get),
    args: &[
        KEY,
        Arg::string("indent").token("INDENT").optional(),
        Arg::string("newline").token("NEWLINE").optional(),
        Arg::string("space").token("SPACE").optional(),
        PATH.optional().multiple(),
    ],
    ..READ
};
const MGET: Meta = Meta {
    work: Work::Of(steps_of_mget),
    keys: &[KeySpec::range(1, -2, 1, key::RO | key::ACCESS)],
    args: &[KEY.multiple(), PATH],
    sharding: Sharding::Split(1, Join::Elements),
    ..READ
};
const SET: Meta = Meta {
    args: &[
        KEY,
        PATH,
        VALUE,
        Arg::one_of("condition", &[Arg::word("nx", "NX"), Arg::word("xx", "XX")]).optional(),
        Arg::string("precision").token("FPHA").optional(),
    ],
    ..GROW
};
const MSET: Meta = Meta {
    work: Work::Of(|view, db, args| args.windows(4).step_by(3).map(|one| 2 * steps(view, db, one)).sum()),
    keys: &[KeySpec::range(1, -1, 3, key::RW | key::UPDATE)],
    args: &[Arg::block("triple", WITH_VALUE).multiple()],
    sharding: Sharding::SplitInLinks(3),
    ..GROW
};
const MEMORY: Meta =
    Meta { work: Work::Of(|view, db, args| steps(view, db, &args[1..])), keys: &[KeySpec::at(2, key::RO)], ..READ };
const PLAIN: Meta = Meta { complexity: "O(1)", work: Work::Constant, ..BASE };
const INDEX: Meta =
    Meta { args: &[KEY, PATH, VALUE, Arg::int("start").optional(), Arg::int("stop").optional()], ..READ };
const STRAPPEND: Meta = Meta { args: &[KEY, PATH.optional(), VALUE], ..GROW };
const APPEND: Meta = Meta { args: &[KEY, PATH, VALUE.multiple()], ..GROW };
const INSERT: Meta = Meta { args: &[KEY, PATH, Arg::int("index"), VALUE.multiple()], ..GROW };
const POP: Meta = Meta {
    flags: TAKE.flags | flag::RETURNS_VALUE,
    args: &[KEY, PATH.optional(), Arg::int("index").optional()],
    ..TAKE
};
const TRIM: Meta = Meta { args: &[KEY, PATH, Arg::int("start"), Arg::int("stop")], ..WRITE };

const fn reads(name: &'static str, arity: i32, handler: ReadFn, meta: Meta, summary: &'static str) -> Command<Handler> {
    Command { meta: Meta { name, arity, summary, ..meta }, handler: Handler::Read(handler), subcommands: &[] }
}

const fn writes(
    name: &'static str,
    arity: i32,
    handler: WriteFn,
    meta: Meta,
    summary: &'static str,
) -> Command<Handler> {
    Command { meta: Meta { name, arity, summary, ..meta }, handler: Handler::Write(handler), subcommands: &[] }
}

pub(crate) static COMMANDS: &[Command<Handler>] = &[
    reads("json.get", -2, read::get, GET, "Returns the values at paths as JSON."),
    reads("json.mget", -3, read::mget, MGET, "Returns the values at one path in several documents."),
    reads("json.type", -2, read::type_of, READ, "Returns the types of the values at a path."),
    reads("json.resp", -2, read::resp, READ, "Returns the values at a path as nested replies."),
    reads("json.strlen", -2, read::strlen, READ, "Returns the lengths of strings in bytes."),
    reads("json.arrlen", -2, read::arrlen, READ, "Returns the lengths of arrays."),
    reads("json.objlen", -2, read::objlen, READ, "Counts the members of objects."),
    reads("json.objkeys", -2, read::objkeys, READ, "Returns the names in objects."),
    reads("json.arrindex", -4, read::arrindex, INDEX, "Finds the first index of a value in arrays."),
    writes("json.set", -4, set::set, SET, "Sets a document, or the values at a path."),
    writes("json.mset", -4, set::mset, MSET, "Sets paths in several documents atomically."),
    writes("json.merge", -4, set::merge, GROW, "Applies a merge patch to the values at a path."),
    writes("json.del", -2, set::del, WRITE, "Deletes the values at a path."),
    writes("json.forget", -2, set::del, WRITE, "The same as JSON.DEL."),
    writes("json.clear", -2, set::clear, WRITE, "Empties arrays and objects, and sets numbers to 0."),
    writes("json.numincrby", 4, update::numincrby, TAKE, "Adds to numbers."),
    writes("json.nummultby", 4, update::nummultby, TAKE, "Multiplies numbers."),
    writes("json.numpowby", 4, update::numpowby, TAKE, "Raises numbers to a power."),
    writes("json.toggle", 3, update::toggle, Meta { args: &[KEY, PATH], ..TAKE }, "Inverts booleans."),
    writes("json.strappend", -3, update::strappend, STRAPPEND, "Appends to strings."),
    writes("json.arrappend", -4, update::arrappend, APPEND, "Appends values to arrays."),
    writes("json.arrinsert", -5, update::arrinsert, INSERT, "Inserts values into arrays before an index."),
    writes("json.arrpop", -2, update::arrpop, POP, "Removes and returns an element of arrays, by default the last."),
    writes("json.arrtrim", 5, update::arrtrim, TRIM, "Keeps only a range of arrays."),
    Command {
        meta: Meta {
            name: "json.debug",
            arity: -2,
            summary: "Container for commands that inspect documents.",
            ..PLAIN
        },
        handler: Handler::Container,
        subcommands: &[
            reads("help", 2, read::help, PLAIN, "Lists the subcommands with a description of each."),
            reads("memory", -3, read::memory, MEMORY, "Returns the sizes of the values at a path in bytes."),
        ],
    },
];
