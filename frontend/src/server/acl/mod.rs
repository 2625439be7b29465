//! ACL commands. `changes` has those that change users.

mod changes;
mod names;

use bytes::Bytes;
use quorate_common::resp::Command as Request;
use quorate_keyspace::LEVEL;
use quorate_keyspace::acl::Selector;
use quorate_keyspace::args::Args;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Arg, Command, Group, Meta, acl, flag};

pub use self::changes::configured_users;
pub use self::names::check_disabled_commands;
use super::catalog;
use crate::dispatch::{NowFn, Place, ServerCx, ServerHandler, explain};
use crate::server::secrets;

fn whoami(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.bulk(cx.client().user.as_bytes());
    Ok(())
}

fn users(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let users = cx.users.all();
    out.array(users.len());
    users.for_each(|user| out.bulk(user.raw_name()));
    Ok(())
}

fn list(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let lines = changes::lines(cx);
    out.array(lines.len());
    lines.for_each(|line| out.bulk(&line));
    Ok(())
}

fn write_selector(selector: &Selector, out: &mut ReplyBuf) {
    let (commands, keys, channels) = (selector.command_rules(), selector.key_rules(), selector.channel_rules());
    for (name, rules) in [("commands", commands), ("keys", keys), ("channels", channels)] {
        out.bulk(name.as_bytes());
        out.bulk(&rules.join(&b' '));
    }
    if let Some(rule) = selector.database_rule() {
        out.bulk(b"databases");
        out.bulk(&rule);
    }
}

/// Clients of Redis do not expect the field `databases`, so only a selector that restricts them has it.
fn fields_of(selector: &Selector) -> usize {
    3 + usize::from(selector.database_rule().is_some())
}

fn getuser(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let Some(user) = cx.users.get(args.next()?).map(|user| cx.users.effective(&user)) else {
        out.null();
        return Ok(());
    };
    out.map(3 + fields_of(&user.selectors()[0]));
    out.bulk(b"flags");
    out.set(user.flags().len());
    user.flags().iter().for_each(|flag| out.bulk(flag.as_bytes()));
    out.bulk(b"passwords");
    out.array(user.digests().len());
    user.digests().iter().for_each(|digest| out.bulk(digest));
    write_selector(&user.selectors()[0], out);
    out.bulk(b"selectors");
    out.array(user.selectors().len() - 1);
    for selector in &user.selectors()[1..] {
        out.map(fields_of(selector));
        write_selector(selector, out);
    }
    Ok(())
}

fn log(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    if args.remaining() > 1 {
        return Err(CmdError::subcommand_syntax("ACL", args.all()[1]));
    }
    if args.keyword("RESET") {
        cx.users.denials.reset();
        out.ok();
        return Ok(());
    }
    let count = if args.is_empty() { 10 } else { usize::try_from(args.int()?).unwrap_or(0) };
    let (entries, now_ms) = (cx.users.denials.latest(count), cx.env.wall_ms());
    out.array(entries.len());
    for entry in entries {
        out.map(10);
        out.bulk(b"count");
        out.int(entry.count.cast_signed());
        let (reason, context) = (entry.reason.as_bytes(), entry.context.as_bytes());
        for (name, text) in
            [("reason", reason), ("context", context), ("object", &entry.object), ("username", &entry.user)]
        {
            out.bulk(name.as_bytes());
            out.bulk(text);
        }
        out.bulk(b"age-seconds");
        out.double(now_ms.saturating_sub(entry.updated_ms) as f64 / 1000.0);
        out.bulk(b"client-info");
        out.bulk(entry.client.as_bytes());
        let names = ["entry-id", "timestamp-created", "timestamp-last-updated"];
        for (name, number) in names.into_iter().zip([entry.id, entry.created_ms, entry.updated_ms]) {
            out.bulk(name.as_bytes());
            out.int(number.cast_signed());
        }
    }
    Ok(())
}

/// Runs the permission check, but not the command.
fn dryrun(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (name, line) = (args.next()?, args.rest());
    let Some(user) = cx.users.get(name) else {
        return Err(CmdError::new(format!("ERR User '{}' not found", String::from_utf8_lossy(name))));
    };
    if catalog().of_line(line).is_none() || cx.disables(line[0]) {
        return Err(CmdError::new(format!("ERR Command '{}' not found", String::from_utf8_lossy(line[0]))));
    }
    let request = Request::from_args(line.iter().map(|arg| Bytes::copy_from_slice(arg)));
    match explain(cx.db, &user.stored(), &catalog().call(&request, LEVEL)?, true) {
        Some(why) => out.bulk(why.as_bytes()),
        None => out.ok(),
    }
    Ok(())
}

fn cat(_cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let Some(category) = args.optional() else {
        out.array(acl::NAMES.len());
        for (_, name) in acl::NAMES {
            out.bulk(name.as_bytes());
        }
        return Ok(());
    };
    args.end().map_err(|_| CmdError::subcommand_syntax("ACL", args.all()[1]))?;
    let Some((bit, _)) = acl::NAMES.iter().find(|(_, name)| category.eq_ignore_ascii_case(name.as_bytes())) else {
        return Err(CmdError::new(format!("ERR Unknown category '{}'", String::from_utf8_lossy(category))));
    };
    let found = || catalog().entries().iter().filter(|e| e.acl & bit != 0);
    out.array(found().count());
    for entry in found() {
        out.bulk(entry.full_name.as_bytes());
    }
    Ok(())
}

fn genpass(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    const RANGE: CmdError = CmdError::fixed(
        "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
    );
    if args.remaining() > 1 {
        return Err(CmdError::subcommand_syntax("ACL", args.all()[1]));
    }
    let bits = if args.is_empty() { 256 } else { args.int_in(1, 4096, RANGE)? };
    let digits = usize::try_from((bits + 3) / 4).unwrap_or(64);
    let mut password = String::new();
    while password.len() < digits {
        password.push_str(&format!("{:016x}", cx.env.random()));
    }
    out.bulk(&password.as_bytes()[..digits]);
    Ok(())
}

fn acl_help(_cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.help(
        "ACL",
        &[
            "CAT [<category>]",
            "    List the ACL categories, or the commands in <category>.",
            "DELUSER <username> [<username> ...]",
            "    Delete users, and close their connections on all members.",
            "DRYRUN <username> <command> [<arg> ...]",
            "    Check whether a user may run a command, without running it.",
            "GENPASS [<bits>]",
            "    Generate a random password of <bits> bits (default: 256).",
            "GETUSER <username>",
            "    Return the ACL rules of a user.",
            "LIST",
            "    List the rules of all users in the format of an ACL file.",
            "LOAD",
            "    Replace the users of the tenant with those in this member's ACL file.",
            "LOG [<count> | RESET]",
            "    Return or clear the commands and authentications that this member has denied.",
            "SAVE",
            "    Write the users to this member's ACL file.",
            "SETUSER <username> [<rule> ...]",
            "    Create or change a user on all members.",
            "USERS",
            "    List the names of all users.",
            "WHOAMI",
            "    Return the user name of this connection.",
        ],
    );
    Ok(())
}

const OPEN: u32 = flag::NOSCRIPT | flag::LOADING | flag::STALE;
const ADMIN: Meta = Meta { since: "6.0.0", group: Group::Server, flags: flag::ADMIN | OPEN, ..Meta::BASE };
const USERS: Meta = Meta { needs_users: true, ..ADMIN };
/// A change needs the log.
const CHANGE: Meta = Meta { flags: ADMIN.flags & !flag::LOADING, ..USERS };
const FILE: Meta = Meta { flags: CHANGE.flags | flag::OPERATOR_ONLY, ..CHANGE };
const USER: Arg = Arg::string("username");
const ALL_USERS: &str = "O(N) with N the number of users";
const RULES: &str = "O(N) with N the number of rules";

const fn command(name: &'static str, arity: i32, handler: ServerHandler, meta: Meta) -> Command<ServerHandler> {
    Command { meta: Meta { name, arity, ..meta }, handler, subcommands: &[] }
}

const fn here(run: NowFn) -> ServerHandler {
    ServerHandler::Now(Place::Here, run)
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[Command {
    meta: Meta {
        name: "acl",
        summary: "Container for access control commands.",
        since: "6.0.0",
        group: Group::Server,
        complexity: "Depends on the subcommand.",
        arity: -2,
        ..Meta::BASE
    },
    handler: ServerHandler::Container,
    subcommands: &[
        command(
            "cat",
            -2,
            here(cat),
            Meta {
                summary: "Lists the ACL categories, or the commands in one category.",
                complexity: "O(1): the categories and commands are fixed",
                flags: OPEN,
                args: &[Arg::string("category").optional()],
                ..ADMIN
            },
        ),
        command(
            "deluser",
            -3,
            ServerHandler::ClientLater(|cx, args| Box::pin(changes::delete_users(cx, args))),
            Meta {
                summary: "Deletes users, and closes their connections on all members.",
                complexity: ALL_USERS,
                args: &[USER.multiple()],
                ..CHANGE
            },
        ),
        command(
            "dryrun",
            -4,
            here(dryrun),
            Meta {
                summary: "Checks whether a user may run a command, without running it.",
                since: "7.0.0",
                args: &[USER, Arg::string("command"), Arg::string("arg").optional().multiple()],
                // Its arguments are those of any command.
                redact: Some(secrets::all_from::<4>),
                ..USERS
            },
        ),
        command(
            "genpass",
            -2,
            here(genpass),
            Meta {
                summary: "Generates a random password.",
                flags: OPEN,
                args: &[Arg::int("bits").optional()],
                ..ADMIN
            },
        ),
        command(
            "getuser",
            3,
            here(getuser),
            Meta {
                summary: "Returns the ACL rules of a user.",
                complexity: RULES,
                args: &[USER],
                history: &[
                    ("6.2.0", "Returns the channel patterns."),
                    ("7.0.0", "Returns selectors, and key and channel patterns as rules."),
                ],
                ..USERS
            },
        ),
        command(
            "help",
            2,
            here(acl_help),
            Meta {
                summary: "Lists the subcommands with a description of each.",
                flags: flag::LOADING | flag::STALE,
                ..ADMIN
            },
        ),
        command(
            "list",
            2,
            here(list),
            Meta {
                summary: "Lists the rules of all users in the format of an ACL file.",
                complexity: ALL_USERS,
                ..USERS
            },
        ),
        command(
            "load",
            2,
            ServerHandler::ClientLater(|cx, _| Box::pin(changes::load(cx))),
            Meta {
                summary: "Replaces the users of the tenant with those in this member's ACL file.",
                complexity: ALL_USERS,
                ..FILE
            },
        ),
        command(
            "log",
            -2,
            here(log),
            Meta {
                summary: "Lists the commands and authentications that this member has denied.",
                complexity: "O(N) with N the number of entries",
                args: &[Arg::one_of("operation", &[Arg::int("count"), Arg::word("reset", "RESET")]).optional()],
                history: &[("7.2.0", "Returns the id of each entry, and when it was created and updated.")],
                ..ADMIN
            },
        ),
        command(
            "save",
            2,
            ServerHandler::Later(Place::Here, |cx, _, out| Box::pin(changes::save(cx, out))),
            Meta { summary: "Writes the users to this member's ACL file.", complexity: ALL_USERS, ..FILE },
        ),
        command(
            "setuser",
            -3,
            ServerHandler::ClientLater(|cx, args| Box::pin(changes::set_user(cx, args))),
            Meta {
                summary: "Creates or changes a user on all members.",
                complexity: RULES,
                args: &[USER, Arg::string("rule").optional().multiple()],
                history: &[
                    ("6.2.0", "Accepts channel patterns."),
                    ("7.0.0", "Accepts selectors, and `%R~` and `%W~`."),
                ],
                redact: Some(secrets::all_from::<2>),
                ..CHANGE
            },
        ),
        command(
            "users",
            2,
            here(users),
            Meta { summary: "Lists the names of all users.", complexity: ALL_USERS, ..USERS },
        ),
        command(
            "whoami",
            2,
            here(whoami),
            Meta { summary: "Returns the user name of this connection.", flags: OPEN, ..ADMIN },
        ),
    ],
}];
