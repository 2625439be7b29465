//! The commands that manage the definitions of search indexes. Queries are server commands, because they need a
//! replica's index.
//!
//! Redis sends its replicas forms of these commands that succeed if there is nothing to do, such as `FT._CREATEIFNX`.
//! Links accept those forms, and the change log records them. The errors have RediSearch's texts, which libraries
//! compare.

use crate::acl::IndexUse;
use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::cx::{ReadCx, WriteCx};
use crate::schema::{Definition, InitialScan, MAX_FIELDS};
use crate::spec::{Arg, Command, Group, Handler, Meta, Work, WriteFn, acl, flag};

const UNKNOWN_INDEX: CmdError = CmdError::fixed("Unknown Index name");
const INDEX_EXISTS: CmdError = CmdError::fixed("Index already exists");
const ALIAS_EXISTS: CmdError = CmdError::fixed("Alias already exists");
const UNKNOWN_ALIAS: CmdError = CmdError::fixed("Alias does not exist");

/// No valid definition has more arguments. The check keeps a long command from being parsed.
const MAX_ARGUMENTS: usize = 32 * MAX_FIELDS;
const MAX_ARGUMENT_BYTES: usize = 256 << 10;

/// What a command does if its change was made before.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfDone {
    Fail,
    Succeed,
}

impl IfDone {
    fn reply(self, error: CmdError, out: &mut ReplyBuf) -> Result<(), CmdError> {
        if self == Self::Fail {
            return Err(error);
        }
        out.ok();
        Ok(())
    }
}

fn check_size(args: &Args<'_>) -> Result<(), CmdError> {
    let bytes = || args.all().iter().map(|arg| arg.len()).sum::<usize>();
    if args.remaining() > MAX_ARGUMENTS || bytes() > MAX_ARGUMENT_BYTES {
        return Err(CmdError::fixed("ERR the definition exceeds 128 KB; nothing was changed"));
    }
    Ok(())
}

fn check_access(cx: &WriteCx<'_>, args: &Args<'_>, definition: &Definition) -> Result<(), CmdError> {
    let is_guarded = cx.indexes().level() >= level::GUARDED_INDEXES;
    let usage = if is_guarded { IndexUse::Change } else { IndexUse::UnguardedChange };
    cx.user().map_or(Ok(()), |user| user.definition.check_index_use(args.all(), usage, &definition.prefixes))
}

/// The definition of the index with this name or alias, if there is one. Fails if the user may not use it.
fn find(cx: &WriteCx<'_>, args: &Args<'_>, name: &[u8]) -> Result<Option<Definition>, CmdError> {
    let definition = cx.indexes().definition(name);
    if let Some(definition) = &definition {
        check_access(cx, args, definition)?;
    }
    Ok(definition)
}

/// Replies, and records the change under this name with these arguments.
fn finish(cx: &mut WriteCx<'_>, name: &str, arguments: &[&[u8]], out: &mut ReplyBuf) -> Result<(), CmdError> {
    if cx.is_recording() {
        cx.record(&[&[name.as_bytes()], arguments].concat());
    }
    out.ok();
    Ok(())
}

fn create(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf, if_done: IfDone) -> Result<(), CmdError> {
    if cx.db() != 0 {
        return Err(CmdError::fixed("Cannot create index on db != 0"));
    }
    check_size(args)?;
    let arguments = args.rest();
    if cx.indexes().index_name(arguments[0]).is_some() {
        return if_done.reply(INDEX_EXISTS, out);
    }

    let mut definition = Definition::parse_at(args, cx.indexes().level())?;
    if definition.initial_scan != InitialScan::Full {
        definition.initial_scan = cx.revision_of_tenant().map_or(InitialScan::Full, InitialScan::SkippedAt);
    }
    check_access(cx, args, &definition)?;
    cx.put_definition(&definition)?;
    finish(cx, "FT._CREATEIFNX", arguments, out)
}

fn alter(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf, if_done: IfDone) -> Result<(), CmdError> {
    check_size(args)?;
    let arguments = args.rest();
    let name = args.next()?;
    let mut definition = find(cx, args, name)?.ok_or(CmdError::fixed("Unknown index name"))?;
    // As in Redis, the scan for the new fields also finds the keys that the index had skipped.
    if !args.keyword("skipinitialscan") {
        definition.initial_scan = InitialScan::Full;
    }
    if !args.keyword("schema") || !args.keyword("add") || args.is_empty() {
        return Err(CmdError::fixed("ERR FT.ALTER needs SCHEMA ADD, and the new fields"));
    }

    for field in definition.parse_fields(args)? {
        let is_done = if_done == IfDone::Succeed && definition.position_of(&field.name).is_some();
        if !is_done {
            definition.add_field(field)?;
        }
    }
    cx.put_definition(&definition)?;
    finish(cx, "FT._ALTERIFNX", arguments, out)
}

/// With `DD`, the session has deleted the documents before. A source sends their deletions itself.
fn drop_index(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf, if_done: IfDone) -> Result<(), CmdError> {
    let name = args.next()?;
    // redis-py 5 sends an empty argument in place of DD.
    let is_known = |option: &[u8]| ["dd", "_forcekeepdocs", ""].iter().any(|known| is(option, known));
    if !args.rest().iter().all(|option| is_known(option)) {
        return Err(CmdError::SYNTAX);
    }

    let Some(definition) = find(cx, args, name)? else { return if_done.reply(UNKNOWN_INDEX, out) };
    cx.remove_definition(&definition.name);
    finish(cx, "FT._DROPINDEXIFX", &[&definition.name, b"_FORCEKEEPDOCS"], out)
}

/// Points an alias at an index. The caller has decided whether it may exist.
fn put_alias(cx: &mut WriteCx<'_>, args: &Args<'_>, alias: &[u8], index: &[u8]) -> Result<(), CmdError> {
    if !cx.indexes().has_index(index) {
        return Err(CmdError::fixed("Unknown index name (or name is an alias itself)"));
    }
    if cx.indexes().has_index(alias) {
        return Err(CmdError::fixed("Alias conflicts with an existing index name"));
    }

    // The user needs access to the new index, and to the former one.
    find(cx, args, index)?;
    find(cx, args, alias)?;
    cx.put_alias(alias, index)
}

fn add_alias(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf, if_done: IfDone) -> Result<(), CmdError> {
    let alias = args.next()?;
    let index = args.next()?;
    if cx.indexes().target_of_alias(alias).is_some() {
        return if_done.reply(ALIAS_EXISTS, out);
    }

    put_alias(cx, args, alias, index)?;
    finish(cx, "FT._ALIASADDIFNX", &[alias, index], out)
}

fn update_alias(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let alias = args.next()?;
    let index = args.next()?;
    put_alias(cx, args, alias, index)?;
    finish(cx, "FT.ALIASUPDATE", &[alias, index], out)
}

fn drop_alias(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf, if_done: IfDone) -> Result<(), CmdError> {
    let alias = args.next()?;
    if cx.indexes().target_of_alias(alias).is_none() {
        return if_done.reply(UNKNOWN_ALIAS, out);
    }

    find(cx, args, alias)?;
    cx.remove_alias(alias);
    finish(cx, "FT._ALIASDELIFX", &[alias], out)
}

fn list(cx: &ReadCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let names = cx.index_names();
    out.set(names.len());
    for name in names {
        out.bulk(name);
    }
    Ok(())
}

const SEARCH: Meta = Meta {
    since: "8.0.0",
    group: Group::Search,
    acl: acl::SEARCH,
    level: level::SEARCH,
    flags: flag::NOSCRIPT,
    complexity: "O(N) for the size N of the definitions",
    // Parsing the largest definition takes a few milliseconds.
    work: Work::Creates(|_| 30_000),
    ..Meta::BASE
};
const GROWS: Meta = Meta { flags: flag::NOSCRIPT | flag::DENYOOM, ..SEARCH };

const INDEX: Arg = Arg::string("index");
const ALIAS: Arg = Arg::string("alias");
const FIELDS: Arg = Arg::string("field-definition").multiple();

const CREATE: Meta = Meta {
    arity: -2,
    args: &[
        INDEX,
        Arg::one_of("data-type", &[Arg::word("hash", "HASH"), Arg::word("json", "JSON")]).token("ON").optional(),
        Arg::block("prefixes", &[Arg::int("count"), Arg::string("prefix").multiple()]).token("PREFIX").optional(),
        Arg::string("filter").token("FILTER").optional(),
        Arg::string("language").token("LANGUAGE").optional(),
        Arg::double("score").token("SCORE").optional(),
        Arg::block("stopwords", &[Arg::int("count"), Arg::string("word").multiple()]).token("STOPWORDS").optional(),
        FIELDS.token("SCHEMA"),
    ],
    ..GROWS
};
const ALTER: Meta = Meta { arity: -5, args: &[INDEX, Arg::word("schema", "SCHEMA"), FIELDS.token("ADD")], ..GROWS };
const DROP: Meta = Meta { arity: -2, args: &[INDEX, Arg::word("delete-documents", "DD").optional()], ..SEARCH };
const PUT_ALIAS: Meta = Meta { arity: 3, args: &[ALIAS, INDEX], ..GROWS };
const DROP_ALIAS: Meta = Meta { arity: 2, args: &[ALIAS], ..SEARCH };

const fn write(name: &'static str, summary: &'static str, handler: WriteFn, meta: Meta) -> Command<Handler> {
    Command { meta: Meta { name, summary, ..meta }, handler: Handler::Write(handler), subcommands: &[] }
}

/// The commands on definitions.
pub static COMMANDS: &[Command<Handler>] = &[
    write(
        "ft.create",
        "Creates a search index over hashes or JSON documents.",
        |cx, args, out| create(cx, args, out, IfDone::Fail),
        CREATE,
    ),
    write(
        "ft._createifnx",
        "Creates a search index, unless it exists.",
        |cx, args, out| create(cx, args, out, IfDone::Succeed),
        CREATE,
    ),
    write("ft.alter", "Adds fields to a search index.", |cx, args, out| alter(cx, args, out, IfDone::Fail), ALTER),
    write(
        "ft._alterifnx",
        "Adds the fields that a search index lacks.",
        |cx, args, out| alter(cx, args, out, IfDone::Succeed),
        ALTER,
    ),
    write(
        "ft.dropindex",
        "Deletes a search index, and with DD its documents.",
        |cx, args, out| drop_index(cx, args, out, IfDone::Fail),
        DROP,
    ),
    write(
        "ft._dropindexifx",
        "Deletes a search index, if it exists.",
        |cx, args, out| drop_index(cx, args, out, IfDone::Succeed),
        DROP,
    ),
    write(
        "ft.aliasadd",
        "Gives a search index another name.",
        |cx, args, out| add_alias(cx, args, out, IfDone::Fail),
        PUT_ALIAS,
    ),
    write(
        "ft._aliasaddifnx",
        "Gives a search index another name, unless that alias exists.",
        |cx, args, out| add_alias(cx, args, out, IfDone::Succeed),
        PUT_ALIAS,
    ),
    write("ft.aliasupdate", "Points a new or existing alias at a search index.", update_alias, PUT_ALIAS),
    write(
        "ft.aliasdel",
        "Deletes an alias of a search index.",
        |cx, args, out| drop_alias(cx, args, out, IfDone::Fail),
        DROP_ALIAS,
    ),
    write(
        "ft._aliasdelifx",
        "Deletes an alias of a search index, if it exists.",
        |cx, args, out| drop_alias(cx, args, out, IfDone::Succeed),
        DROP_ALIAS,
    ),
    Command {
        meta: Meta {
            name: "ft._list",
            summary: "Returns the names of all search indexes.",
            work: Work::Arguments,
            ..SEARCH
        },
        handler: Handler::Read(list),
        subcommands: &[],
    },
];
