//! EVAL and FCALL, and the management of scripts and functions. `scripts.rs` runs scripts.

use std::collections::BTreeSet;

use quorate_lua::{Flags, Library};

use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::reply::ReplyBuf;
use crate::base::{glob, level};
use crate::cx::{ReadCx, WriteCx};
use crate::rdb::{Dump, Payload};
use crate::spec::{
    Arg, Command, Group, Handler, KeySpec, Meta, Record, Script, ScriptCode, Wakes, Work, acl, flag, key,
};
use crate::state::scripts::programs;
use crate::state::view::View;

/// Redis' type of a library in an RDB file.
const RDB_LIBRARY: u8 = 245;
/// Maximum size of the libraries in a payload. Their memory has a lower limit.
const PAYLOAD_BYTES: usize = 256 << 20;

fn script_load(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let program = cx.load_script(args.next()?)?;
    out.bulk(program.sha1().as_bytes());
    Ok(())
}

fn script_exists(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.array(args.remaining());
    args.rest().iter().for_each(|sha1| out.int(i64::from(cx.script_source(sha1).is_some())));
    Ok(())
}

fn script_show(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.bulk(&cx.script_source(args.next()?).ok_or(CmdError::fixed("NOSCRIPT No matching script."))?);
    Ok(())
}

/// Whether the arguments are an optional SYNC or ASYNC. Memory is freed at once in any case.
fn is_flush_option(args: &Args<'_>) -> bool {
    match args.rest() {
        [] => true,
        [word] => is(word, "sync") || is(word, "async"),
        _ => false,
    }
}

fn script_flush(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    if !is_flush_option(args) {
        return Err(CmdError::fixed("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
    }
    cx.flush_scripts();
    out.ok();
    Ok(())
}

fn script_debug(_cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    match args.next()? {
        mode if is(mode, "no") => out.ok(),
        mode if is(mode, "yes") || is(mode, "sync") => {
            return Err(CmdError::fixed("ERR scripts cannot be debugged here: use a Redis server for that"));
        }
        _ => return Err(CmdError::fixed("ERR Use SCRIPT DEBUG YES/SYNC/NO")),
    }
    Ok(())
}

fn script_help(cx: &ReadCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let mut lines = vec![
        "DEBUG (YES|SYNC|NO)",
        "    Accept only NO: there is no debugger.",
        "EXISTS <sha1> [<sha1> ...]",
        "    Return whether each script is in the cache.",
        "FLUSH [ASYNC|SYNC]",
        "    Remove all scripts from the cache.",
        "KILL",
        "    Stop the running scripts that have not written anything.",
        "LOAD <script>",
        "    Add a script to the cache and return its SHA1 digest.",
    ];
    if cx.group().level >= level::VALKEY {
        lines.extend(["SHOW <sha1>", "    Return the source of a cached script."]);
    }
    out.help("SCRIPT", &lines);
    Ok(())
}

/// How to treat libraries that exist.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Policy {
    Append,
    Replace,
    Flush,
}

/// Adds libraries, all or none.
fn install(cx: &mut WriteCx<'_>, libraries: &[Library], policy: Policy) -> Result<(), CmdError> {
    let exists =
        |what: &str, name: &[u8]| CmdError::new(format!("ERR {what} {} already exists", CmdError::shown(name)));
    let (mut names, mut functions) = (BTreeSet::new(), BTreeSet::new());
    for library in libraries {
        let is_taken = policy == Policy::Append && cx.has_library(library.name());
        if !names.insert(library.name()) || is_taken {
            return Err(exists("Library", library.name()));
        }
    }
    for function in libraries.iter().flat_map(Library::functions) {
        let owner = cx.library_of(&function.name);
        let is_taken = policy != Policy::Flush && owner.is_some_and(|library| !names.contains(&*library));
        if !functions.insert(function.name.to_ascii_lowercase()) || is_taken {
            return Err(exists("Function", &function.name));
        }
    }
    cx.check_library_room(libraries)?;
    if policy == Policy::Flush {
        cx.flush_libraries();
    }
    libraries.iter().for_each(|library| cx.put_library(library));
    Ok(())
}

fn function_load(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (source, options) = args.rest().split_last().ok_or(CmdError::SYNTAX)?;
    if let Some(unknown) = options.iter().find(|option| !is(option, "replace")) {
        return Err(CmdError::new(format!("ERR Unknown option given: {}", CmdError::shown(unknown))));
    }
    let library = cx.load_library(source)?;
    if options.is_empty() && cx.has_library(library.name()) {
        return Err(CmdError::library_exists(library.name()));
    }
    install(cx, std::slice::from_ref(&library), Policy::Replace)?;
    out.bulk(library.name());
    Ok(())
}

fn function_restore(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    if args.remaining() > 2 {
        return Err(CmdError::subcommand_syntax("FUNCTION", args.all()[1]));
    }
    let payload = args.next()?;
    let policy = match args.optional() {
        None => Policy::Append,
        Some(word) if is(word, "append") => Policy::Append,
        Some(word) if is(word, "replace") => Policy::Replace,
        Some(word) if is(word, "flush") => Policy::Flush,
        Some(_) => {
            return Err(CmdError::fixed(
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
            ));
        }
    };
    let payload =
        Payload::open(payload, PAYLOAD_BYTES, usize::MAX).filter(|payload| payload.is_known_at(cx.group().level));
    let mut payload = payload.ok_or(CmdError::fixed("ERR DUMP payload version or checksum are wrong"))?;
    let mut libraries = Vec::new();
    while let Some(kind) = payload.byte() {
        if kind != RDB_LIBRARY {
            return Err(CmdError::fixed("ERR given type is not a function"));
        }
        let source = payload.string().ok_or(CmdError::fixed("ERR failed loading the given functions payload"))?;
        libraries.push(cx.load_library(&source)?);
    }
    install(cx, &libraries, policy)?;
    out.ok();
    Ok(())
}

/// Whether all libraries in a payload of FUNCTION DUMP exist with the same source.
pub fn has_libraries(view: &View, payload: &[u8]) -> bool {
    let Some(mut payload) = Payload::open(payload, PAYLOAD_BYTES, usize::MAX) else { return false };
    let existing = view.libraries();
    let sources: BTreeSet<&[u8]> = existing.iter().map(|source| &source[..]).collect();
    while let Some(kind) = payload.byte() {
        if kind != RDB_LIBRARY || !payload.string().is_some_and(|source| sources.contains(&source[..])) {
            return false;
        }
    }
    true
}

fn function_delete(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    if !cx.remove_library(args.next()?) {
        return Err(CmdError::NO_LIBRARY);
    }
    out.ok();
    Ok(())
}

fn function_flush(cx: &mut WriteCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    if args.remaining() > 1 {
        return Err(CmdError::subcommand_syntax("FUNCTION", args.all()[1]));
    }
    if !is_flush_option(args) {
        return Err(CmdError::fixed("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"));
    }
    cx.flush_libraries();
    out.ok();
    Ok(())
}

fn function_dump(cx: &ReadCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let mut payload = Dump::default();
    for source in cx.libraries() {
        payload.byte(RDB_LIBRARY);
        payload.string(&source);
    }
    out.bulk(&payload.finish());
    Ok(())
}

fn put_flags(flags: Flags, out: &mut ReplyBuf) {
    let all = [
        (flags.no_writes, "no-writes"),
        (flags.allow_oom, "allow-oom"),
        (flags.allow_stale, "allow-stale"),
        (flags.no_cluster, "no-cluster"),
        (flags.allow_cross_slot_keys, "allow-cross-slot-keys"),
    ];
    out.set(all.iter().filter(|(is_set, _)| *is_set).count());
    all.iter().filter(|(is_set, _)| *is_set).for_each(|(_, name)| out.simple(name));
}

fn function_list(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (mut pattern, mut with_code) = (None, false);
    while let Some(word) = args.optional() {
        if !with_code && is(word, "withcode") {
            with_code = true;
        } else if pattern.is_none() && is(word, "libraryname") {
            let missing = CmdError::fixed("ERR library name argument was not given");
            pattern = Some(args.optional().ok_or(missing)?);
        } else {
            return Err(CmdError::new(format!("ERR Unknown argument {}", CmdError::shown(word))));
        }
    }
    let libraries = cx.loaded_libraries()?;
    let is_wanted = |library: &&Library| pattern.is_none_or(|pattern| glob::matches_nocase(pattern, library.name()));
    let wanted: Vec<&Library> = libraries.iter().filter(is_wanted).collect();
    out.array(wanted.len());
    for library in wanted {
        out.map(if with_code { 4 } else { 3 });
        out.bulk(b"library_name");
        out.bulk(library.name());
        out.bulk(b"engine");
        out.bulk(b"LUA");
        out.bulk(b"functions");
        out.array(library.functions().len());
        for function in library.functions() {
            out.map(3);
            out.bulk(b"name");
            out.bulk(&function.name);
            out.bulk(b"description");
            out.bulk_or_null(function.description.as_deref());
            out.bulk(b"flags");
            put_flags(function.flags, out);
        }
        if with_code {
            out.bulk(b"library_code");
            out.bulk(library.source());
        }
    }
    Ok(())
}

fn function_help(_cx: &ReadCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.help(
        "FUNCTION",
        &[
            "DELETE <library-name>",
            "    Remove a library.",
            "DUMP",
            "    Return all libraries as a payload for RESTORE.",
            "FLUSH [ASYNC|SYNC]",
            "    Remove all libraries.",
            "KILL",
            "    Stop the running functions that have not written anything.",
            "LIST [LIBRARYNAME <pattern>] [WITHCODE]",
            "    Return the libraries with their functions.",
            "LOAD [REPLACE] <function-code>",
            "    Add a library and return its name.",
            "RESTORE <payload> [FLUSH|APPEND|REPLACE]",
            "    Add the libraries of a payload. The default is APPEND, which fails if a library exists.",
            "STATS",
            "    Return the running function and the numbers of libraries and functions.",
        ],
    );
    Ok(())
}

const fn scripting(name: &'static str, arity: i32, handler: Handler, meta: Meta) -> Command<Handler> {
    let acl = if matches!(handler, Handler::Container) { 0 } else { acl::SCRIPTING };
    let level = if meta.level > level::SCRIPTS { meta.level } else { level::SCRIPTS };
    Command { meta: Meta { name, arity, group: Group::Scripting, acl, level, ..meta }, handler, subcommands: &[] }
}

const fn run(name: &'static str, code: ScriptCode, read_only: bool, meta: Meta) -> Command<Handler> {
    let flags = flag::NOSCRIPT | flag::SKIP_MONITOR | flag::NO_MANDATORY_KEYS | flag::STALE;
    let flags = flags | if read_only { 0 } else { flag::MAY_REPLICATE };
    let meta = Meta { flags, complexity: "Depends on the script", work: Work::Arguments, ..meta };
    scripting(name, -3, Handler::Script(Script { code, read_only }), meta)
}

const WRITTEN: &[KeySpec] =
    &[KeySpec::counted(2, key::RW | key::ACCESS | key::UPDATE).notes("The script decides how it uses the keys")];
const SHA_WRITTEN: &[KeySpec] = &[KeySpec::counted(2, key::RW | key::ACCESS | key::UPDATE)];
const READ: &[KeySpec] = &[KeySpec::counted(2, key::RO | key::ACCESS).notes("The script decides how it uses the keys")];
const SHA_READ: &[KeySpec] = &[KeySpec::counted(2, key::RO | key::ACCESS)];

const KEYS: Arg = Arg::key("key", 0).optional().multiple();
const ARGS: Arg = Arg::string("arg").optional().multiple();
const SOURCE_ARGS: &[Arg] = &[Arg::string("script"), Arg::int("numkeys"), KEYS, ARGS];
const DIGEST_ARGS: &[Arg] = &[Arg::string("sha1"), Arg::int("numkeys"), KEYS, ARGS];
const FUNCTION_ARGS: &[Arg] = &[Arg::string("function"), Arg::int("numkeys"), KEYS, ARGS];

const SOURCE: Meta = Meta { args: SOURCE_ARGS, since: "2.6.0", ..Meta::BASE };
const DIGEST: Meta = Meta { args: DIGEST_ARGS, since: "2.6.0", ..Meta::BASE };
const FUNCTION: Meta = Meta { args: FUNCTION_ARGS, since: "7.0.0", ..Meta::BASE };

/// Redis marks few of these commands as writes or reads.
const MANAGED: u32 = flag::NOSCRIPT | flag::UNMARKED;
/// These commands compile code, run the top level of libraries, or visit all cached scripts.
const WORK: Work = Work::Of(|_, _, _| programs::LOAD_STEPS);
const TO_ALL_NODES: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];
const TO_ALL_SHARDS: &[&str] = &["request_policy:all_shards", "response_policy:all_succeeded"];
const FLUSH_TYPE: &[Arg] = &[Arg::word("async", "ASYNC"), Arg::word("sync", "SYNC")];

/// EVAL, FCALL, SCRIPT and FUNCTION.
pub static COMMANDS: &[Command<Handler>] = &[
    run(
        "eval",
        ScriptCode::Source,
        false,
        Meta { summary: "Runs a Lua script on the server.", keys: WRITTEN, ..SOURCE },
    ),
    run(
        "eval_ro",
        ScriptCode::Source,
        true,
        Meta { summary: "Runs a Lua script that only reads.", keys: READ, since: "7.0.0", ..SOURCE },
    ),
    run(
        "evalsha",
        ScriptCode::Digest,
        false,
        Meta { summary: "Runs a cached Lua script by its SHA1 digest.", keys: SHA_WRITTEN, ..DIGEST },
    ),
    run(
        "evalsha_ro",
        ScriptCode::Digest,
        true,
        Meta {
            summary: "Runs a cached Lua script that only reads by its SHA1 digest.",
            keys: SHA_READ,
            since: "7.0.0",
            ..DIGEST
        },
    ),
    run("fcall", ScriptCode::Function, false, Meta { summary: "Calls a function.", keys: WRITTEN, ..FUNCTION }),
    run(
        "fcall_ro",
        ScriptCode::Function,
        true,
        Meta { summary: "Calls a function that only reads.", keys: READ, ..FUNCTION },
    ),
    Command {
        subcommands: &[
            scripting(
                "debug",
                3,
                Handler::Read(script_debug),
                Meta {
                    summary: "Accepts NO only: there is no debugger for scripts.",
                    since: "3.2.0",
                    flags: MANAGED,
                    args: &[Arg::one_of(
                        "mode",
                        &[Arg::word("yes", "YES"), Arg::word("sync", "SYNC"), Arg::word("no", "NO")],
                    )],
                    ..Meta::BASE
                },
            ),
            scripting(
                "exists",
                -3,
                Handler::Read(script_exists),
                Meta {
                    summary: "Returns for each digest whether the script is in the cache.",
                    since: "2.6.0",
                    complexity: "O(N) for N digests",
                    work: Work::Arguments,
                    flags: MANAGED,
                    tips: &["request_policy:all_shards", "response_policy:agg_logical_and"],
                    args: &[Arg::string("sha1").multiple()],
                    ..Meta::BASE
                },
            ),
            scripting(
                "show",
                3,
                Handler::Read(script_show),
                Meta {
                    summary: "Returns the source of a cached script. From Valkey.",
                    since: "8.0.0",
                    level: level::VALKEY,
                    flags: MANAGED,
                    args: &[Arg::string("sha1")],
                    ..Meta::BASE
                },
            ),
            scripting(
                "flush",
                -2,
                Handler::Write(script_flush),
                Meta {
                    summary: "Removes all scripts from the cache.",
                    since: "2.6.0",
                    complexity: "O(N) for N cached scripts",
                    work: WORK,
                    flags: MANAGED,
                    tips: TO_ALL_NODES,
                    args: &[Arg::one_of("flush-type", FLUSH_TYPE).optional().since("6.2.0")],
                    history: &[("6.2.0", "Accepts `ASYNC` and `SYNC`.")],
                    ..Meta::BASE
                },
            ),
            scripting(
                "help",
                2,
                Handler::Read(script_help),
                Meta {
                    summary: "Lists the subcommands with a description of each.",
                    since: "5.0.0",
                    flags: flag::LOADING | flag::STALE | flag::UNMARKED,
                    ..Meta::BASE
                },
            ),
            scripting(
                "load",
                3,
                Handler::Write(script_load),
                Meta {
                    summary: "Adds a script to the cache and returns its SHA1 digest.",
                    since: "2.6.0",
                    complexity: "O(N) for N bytes of the script",
                    work: WORK,
                    flags: MANAGED | flag::STALE,
                    tips: TO_ALL_NODES,
                    args: &[Arg::string("script")],
                    ..Meta::BASE
                },
            ),
        ],
        ..scripting(
            "script",
            -2,
            Handler::Container,
            Meta {
                summary: "Manages the cache of Lua scripts.",
                since: "2.6.0",
                complexity: "Depends on the subcommand",
                work: WORK,
                ..Meta::BASE
            },
        )
    },
    Command {
        subcommands: &[
            scripting(
                "delete",
                3,
                Handler::Write(function_delete),
                Meta {
                    summary: "Removes a library with its functions.",
                    since: "7.0.0",
                    flags: flag::NOSCRIPT,
                    tips: TO_ALL_SHARDS,
                    work: WORK,
                    args: &[Arg::string("library-name")],
                    ..Meta::BASE
                },
            ),
            scripting(
                "dump",
                2,
                Handler::Read(function_dump),
                Meta {
                    summary: "Returns all libraries in a serialized payload that FUNCTION RESTORE accepts.",
                    since: "7.0.0",
                    complexity: "O(N) for N functions",
                    work: WORK,
                    flags: MANAGED,
                    ..Meta::BASE
                },
            ),
            scripting(
                "flush",
                -2,
                Handler::Write(function_flush),
                Meta {
                    summary: "Removes all libraries.",
                    since: "7.0.0",
                    complexity: "O(N) for N functions",
                    work: WORK,
                    flags: flag::NOSCRIPT,
                    tips: TO_ALL_SHARDS,
                    args: &[Arg::one_of("flush-type", FLUSH_TYPE).optional()],
                    ..Meta::BASE
                },
            ),
            scripting(
                "help",
                2,
                Handler::Read(function_help),
                Meta {
                    summary: "Lists the subcommands with a description of each.",
                    since: "7.0.0",
                    flags: flag::LOADING | flag::STALE | flag::UNMARKED,
                    ..Meta::BASE
                },
            ),
            scripting(
                "list",
                -2,
                Handler::Read(function_list),
                Meta {
                    summary: "Returns the libraries with their functions.",
                    since: "7.0.0",
                    complexity: "O(N) for N functions",
                    work: WORK,
                    flags: MANAGED,
                    tips: &["nondeterministic_output_order"],
                    args: &[
                        Arg::string("library-name-pattern").token("LIBRARYNAME").optional(),
                        Arg::word("withcode", "WITHCODE").optional(),
                    ],
                    ..Meta::BASE
                },
            ),
            scripting(
                "load",
                -3,
                Handler::Write(function_load),
                Meta {
                    summary: "Adds a library of functions.",
                    since: "7.0.0",
                    complexity: "O(N) for N bytes of the library",
                    work: WORK,
                    flags: flag::NOSCRIPT | flag::DENYOOM,
                    tips: TO_ALL_SHARDS,
                    args: &[Arg::word("replace", "REPLACE").optional(), Arg::string("function-code")],
                    ..Meta::BASE
                },
            ),
            scripting(
                "restore",
                -3,
                Handler::Write(function_restore),
                Meta {
                    summary: "Restores libraries from a serialized payload.",
                    since: "7.0.0",
                    complexity: "O(N) for N functions in the payload",
                    work: WORK,
                    flags: flag::NOSCRIPT | flag::DENYOOM,
                    tips: TO_ALL_SHARDS,
                    args: &[
                        Arg::string("serialized-value"),
                        Arg::one_of(
                            "policy",
                            &[
                                Arg::word("flush", "FLUSH"),
                                Arg::word("append", "APPEND"),
                                Arg::word("replace", "REPLACE"),
                            ],
                        )
                        .optional(),
                    ],
                    record: Record::Libraries,
                    wakes: Wakes::Any,
                    ..Meta::BASE
                },
            ),
        ],
        ..scripting(
            "function",
            -2,
            Handler::Container,
            Meta {
                summary: "Manages functions and their libraries.",
                since: "7.0.0",
                complexity: "Depends on the subcommand",
                work: WORK,
                ..Meta::BASE
            },
        )
    },
];
