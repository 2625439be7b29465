//! The commands of the server, as scripts see them.
//!
//! Every member runs a script, so a reply may depend on the replicated state only: not on the member, nor on its build.
//! The table here holds the commands that have such a reply. All others are refused.

use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::meter::cost;
use crate::base::reply::ReplyBuf;
use crate::commands;
use crate::cx::ReadCx;
use crate::spec::{Command, Group, Handler, KeyAt, KeySpec, Meta, ReadFn, acl, flag, key, keys_of};
use crate::state::flash::scan::key_of;

/// The command of a call, if scripts may call it. For a container, that depends on the subcommand.
pub(super) fn lookup(args: &[&[u8]]) -> Option<&'static Command<Handler>> {
    let command = TABLE.iter().find(|command| args.first().is_some_and(|name| is(name, command.meta.name)))?;
    let has_subcommand = args.get(1).is_some_and(|sub| command.subcommand(sub).is_some());
    (command.subcommands.is_empty() || has_subcommand).then_some(command)
}

/// The ACL categories of a call of a server command. A command that scripts cannot call counts as administrative.
pub fn categories_in_scripts(args: &[&[u8]]) -> u32 {
    let is_any = |names: &[&str]| names.iter().any(|name| is(args[0], name));
    match () {
        () if is_any(&["asking", "echo", "ping", "readonly", "readwrite", "select"]) => acl::FAST | acl::CONNECTION,
        () if is_any(&["time"]) => acl::FAST,
        () if is_any(&["wait", "waitaof"]) => acl::SLOW | acl::CONNECTION,
        () if lookup(args).is_none() => acl::SLOW | acl::ADMIN | acl::DANGEROUS,
        () if is_any(&["client", "command"]) => acl::SLOW | acl::CONNECTION,
        () if is_any(&["lolwut"]) => acl::READ | acl::FAST,
        () if is_any(&["memory"]) && is(args[1], "usage") => acl::READ | acl::SLOW,
        () => acl::SLOW,
    }
}

fn memory_usage(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    while !args.is_empty() {
        if args.remaining() < 2 || !args.keyword("SAMPLES") {
            return Err(CmdError::SYNTAX);
        }
        args.int_in(0, i64::MAX, CmdError::SYNTAX)?;
    }
    match cx.peek(key) {
        Some(item) => out.len(item.usage()),
        None => out.null(),
    }
    Ok(())
}

fn keyslot(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let key = args.next()?;
    out.meter().charge(cost::key(key.len()))?;
    out.int(cx.colocation().slot_of(key).into());
    Ok(())
}

fn slot(args: &mut Args<'_>) -> Result<u16, CmdError> {
    Ok(args.int_in(0, 16_383, CmdError::fixed("ERR Invalid slot"))? as u16)
}

fn count_in_slot(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let count = cx.items_of_slot(slot(args)?).take_while(|_| out.meter().allows(cost::VISIT)).count();
    out.len(count);
    Ok(())
}

fn keys_in_slot(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let slot = slot(args)?;
    let count = args.int_in(0, i64::MAX, CmdError::fixed("ERR Invalid number of keys"))?;
    let items = cx.items_of_slot(slot).take(usize::try_from(count).unwrap_or(usize::MAX));
    let keys: Vec<_> = items.take_while(|_| out.meter().allows(cost::VISIT)).map(key_of).collect();
    out.array(keys.len());
    keys.iter().for_each(|key| out.bulk(key));
    Ok(())
}

/// Counts the commands of the group's feature level, because a newer build may have more.
fn command_count(cx: &ReadCx<'_>, _: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (all, level) = (commands::table().iter().copied().flatten(), cx.group().level);
    // Both lists have RESTORE-ASKING from this level on.
    let twice = usize::from(level >= level::NEWER_PAYLOADS);
    out.len(all.filter(|command| command.meta.level <= level).count() + names_at(level).count() - twice);
    Ok(())
}

/// The keys in the call that COMMAND GETKEYS has as its arguments.
fn keys_of_call(cx: &ReadCx<'_>, call: &[&[u8]]) -> Result<Vec<KeyAt>, CmdError> {
    const NO_KEYS: CmdError = CmdError::fixed("ERR The command has no key arguments");
    let found = commands::lookup(call[0]).or_else(|| lookup(call));
    let found = found.and_then(|command| match call.get(1) {
        Some(sub) if !command.subcommands.is_empty() => command.subcommand(sub),
        _ => Some(command),
    });
    let Some(Command { meta, .. }) = found.filter(|command| command.meta.level <= cx.group().level) else {
        return Err(match names_at(cx.group().level).find(|name| is(call[0], name)) {
            Some("migrate" | "watch") => CmdError::fixed("ERR This Redis command is not allowed from script"),
            Some(_) => NO_KEYS,
            None => CmdError::fixed("ERR Invalid command specified"),
        });
    };
    if meta.find_keys.is_none() && meta.keys.is_empty() {
        return Err(NO_KEYS);
    }
    if !meta.arity_fits(call.len()) {
        return Err(CmdError::fixed("ERR Invalid number of arguments specified for command"));
    }
    match keys_of(meta, call) {
        Some(keys) if !keys.is_empty() => Ok(keys),
        _ if meta.flags & flag::NO_MANDATORY_KEYS != 0 => Ok(Vec::new()),
        _ => Err(CmdError::fixed("ERR Invalid arguments specified for command")),
    }
}

fn getkeys<const WITH_FLAGS: bool>(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let call = args.rest();
    let keys = keys_of_call(cx, call)?;
    out.array(keys.len());
    for (at, flags) in keys {
        if WITH_FLAGS {
            out.array(2);
        }
        out.bulk(call[at]);
        if WITH_FLAGS {
            let names = key::NAMES.iter().filter(|(bit, _)| flags & bit != 0);
            out.set(names.clone().count());
            names.for_each(|(_, name)| out.simple(name));
        }
    }
    Ok(())
}

/// Lists the subcommands that scripts may call. The server's own text belongs to its build.
fn help(_: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let container = lookup(args.all()).ok_or(CmdError::SYNTAX)?;
    let others = container.subcommands.iter().filter(|sub| sub.meta.name != "help");
    let lines: Vec<_> =
        others.flat_map(|sub| [sub.meta.name.to_uppercase(), format!("    {}", sub.meta.summary)]).collect();
    out.help(&container.meta.name.to_uppercase(), &lines.iter().map(String::as_str).collect::<Vec<_>>());
    Ok(())
}

/// Names the feature level, because the versions of the members may differ.
fn lolwut(cx: &ReadCx<'_>, _: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.verbatim("txt", format!("Quorate feature level {}\n", cx.group().level).as_bytes());
    Ok(())
}

/// The script's writes are not in the log yet.
fn waitaof(_: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    (0..3).try_for_each(|_| args.int().map(drop))?;
    out.array(2);
    out.int(0);
    out.int(0);
    Ok(())
}

/// For commands that have no effect on a script.
fn ok(_: &ReadCx<'_>, _: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.ok();
    Ok(())
}

const META: Meta = Meta { group: Group::Server, level: level::MEASURED_WORK, ..Meta::BASE };

const fn command(name: &'static str, arity: i32, handler: ReadFn, summary: &'static str) -> Command<Handler> {
    Command { meta: Meta { name, arity, summary, ..META }, handler: Handler::Read(handler), subcommands: &[] }
}

const fn container(name: &'static str, subcommands: &'static [Command<Handler>]) -> Command<Handler> {
    Command { meta: Meta { name, arity: -2, ..META }, handler: Handler::Container, subcommands }
}

const HELP: Command<Handler> = command("help", 2, help, "");
const USAGE: Meta = Meta {
    name: "usage",
    arity: -3,
    summary: "Estimate the memory usage of a key and its value in bytes.",
    keys: &[KeySpec::at(2, key::RO)],
    ..META
};

static TABLE: &[Command<Handler>] = &[
    container("acl", &[HELP]),
    command("asking", 1, ok, ""),
    container("client", &[HELP]),
    container(
        "cluster",
        &[
            command("countkeysinslot", 3, count_in_slot, "Return the number of keys in a slot."),
            command("getkeysinslot", 4, keys_in_slot, "Return keys from a slot."),
            HELP,
            command("keyslot", 3, keyslot, "Return the slot of a key."),
        ],
    ),
    container(
        "command",
        &[
            command("count", 2, command_count, "Return the number of commands."),
            command("getkeys", -3, getkeys::<false>, "Extract the keys from a full command."),
            command("getkeysandflags", -3, getkeys::<true>, "Extract the keys from a full command, with their flags."),
            HELP,
        ],
    ),
    container("config", &[HELP]),
    container("latency", &[HELP]),
    command("lolwut", -1, lolwut, ""),
    container(
        "memory",
        &[
            HELP,
            command("purge", 2, ok, "Succeed without effect."),
            Command { meta: USAGE, handler: Handler::Read(memory_usage), subcommands: &[] },
        ],
    ),
    container("module", &[HELP]),
    container("pubsub", &[HELP]),
    command("readonly", 1, ok, ""),
    command("readwrite", 1, ok, ""),
    container("slowlog", &[HELP]),
    command("waitaof", 4, waitaof, ""),
];

/// The [`SERVER_COMMANDS`] that scripts know at a feature level.
pub(super) fn names_at(level: crate::Level) -> impl Iterator<Item = &'static str> {
    let level_of = |name: &str| match name {
        "site" | "waitsites" => level::SITES,
        "ft.config" | "ft.explain" | "ft.explaincli" | "ft.hybrid" | "ft.profile" => level::EXTENDED_SEARCH,
        _ if name.starts_with("ft.") => level::SEARCH,
        _ => 0,
    };
    SERVER_COMMANDS.iter().copied().filter(move |name| level_of(name) <= level)
}

/// The commands that are not in the keyspace's table at all levels. Besides those above, scripts may call `echo`,
/// `ping`, `select`, `time` and `wait`.
pub const SERVER_COMMANDS: &[&str] = &[
    "acl",
    "asking",
    "auth",
    "bgrewriteaof",
    "bgsave",
    "client",
    "cluster",
    "command",
    "config",
    "debug",
    "discard",
    "echo",
    "exec",
    "failover",
    "ft.aggregate",
    "ft.config",
    "ft.cursor",
    "ft.explain",
    "ft.explaincli",
    "ft.hybrid",
    "ft.info",
    "ft.profile",
    "ft.search",
    "ft.tagvals",
    "hello",
    "info",
    "lastsave",
    "latency",
    "lolwut",
    "memory",
    "migrate",
    "module",
    "monitor",
    "multi",
    "ping",
    "psubscribe",
    "psync",
    "pubsub",
    "punsubscribe",
    "quit",
    "quorate",
    "readonly",
    "readwrite",
    "replconf",
    "replicaof",
    "reset",
    "restore-asking",
    "role",
    "save",
    "select",
    "shutdown",
    "site",
    "slaveof",
    "slowlog",
    "ssubscribe",
    "subscribe",
    "sunsubscribe",
    "sync",
    "time",
    "unsubscribe",
    "unwatch",
    "wait",
    "waitaof",
    "waitsites",
    "watch",
];
