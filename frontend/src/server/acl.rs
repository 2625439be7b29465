//! ACL commands. They report the only user, `default`, who has all permissions.

use bytes::Bytes;
use quorate_common::acl::User;
use quorate_common::resp::Command as Request;
use quorate_keyspace::LEVEL;
use quorate_keyspace::args::Args;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Arg, Command, Group, Meta, acl, flag};

use super::catalog;
use crate::dispatch::{Place, ServerCx, ServerHandler, denial};

fn whoami(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.bulk(cx.client().user.as_bytes());
    Ok(())
}

fn users(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.array(cx.users.all().len());
    for user in cx.users.all() {
        out.bulk(user.name().as_bytes());
    }
    Ok(())
}

/// The commands that a user may run, as ACL SETUSER takes them.
fn command_rules(user: &User) -> String {
    let denied = user.rules().denied_commands.into_iter();
    denied.fold("+@all".to_owned(), |rules, command| format!("{rules} -{command}"))
}

fn list(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    // Redis shows the digest of the password here; Quorate does not.
    let password = if cx.users.has_password() { "" } else { " nopass" };
    out.array(cx.users.all().len());
    for user in cx.users.all() {
        let (name, commands) = (user.name(), command_rules(user));
        out.bulk(format!("user {name} on{password} sanitize-payload ~* &* {commands}").as_bytes());
    }
    Ok(())
}

fn getuser(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let Some(user) = cx.users.get(args.next()?) else {
        out.null();
        return Ok(());
    };
    let flags: &[&str] =
        if cx.users.has_password() { &["on", "sanitize-payload"] } else { &["on", "nopass", "sanitize-payload"] };
    out.map(6);
    out.bulk(b"flags");
    out.set(flags.len());
    for flag in flags {
        out.bulk(flag.as_bytes());
    }
    out.bulk(b"passwords");
    out.array(0);
    for (name, rule) in [("commands", &*command_rules(user)), ("keys", "~*"), ("channels", "&*")] {
        out.bulk(name.as_bytes());
        out.bulk(rule.as_bytes());
    }
    out.bulk(b"selectors");
    out.array(0);
    Ok(())
}

/// Runs the permission check, but not the command.
fn dryrun(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let (name, line) = (args.next()?, args.rest());
    let Some(user) = cx.users.get(name) else {
        return Err(CmdError::new(format!("ERR User '{}' not found", String::from_utf8_lossy(name))));
    };
    if catalog().of_line(line).is_none() {
        return Err(CmdError::new(format!("ERR Command '{}' not found", String::from_utf8_lossy(line[0]))));
    }
    let request = Request::from_args(line.iter().map(|arg| Bytes::copy_from_slice(arg)));
    match denial(user, &catalog().call(&request, LEVEL)?) {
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
    args.end()?;
    let Some((bit, _)) = acl::NAMES.iter().find(|(_, name)| category.eq_ignore_ascii_case(name.as_bytes())) else {
        return Err(CmdError::new(format!("ERR Unknown category '{}'", String::from_utf8_lossy(category))));
    };
    let found = || catalog().entries().iter().filter(|e| e.acl & bit != 0 && e.subcommands.is_empty());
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
            "DRYRUN <username> <command> [<arg> ...]",
            "    Check whether a user may run a command, without running it.",
            "GENPASS [<bits>]",
            "    Generate a random password of <bits> bits (default: 256).",
            "GETUSER <username>",
            "    Return the ACL rules of a user.",
            "LIST",
            "    List the rules of all users in the format of an ACL file.",
            "USERS",
            "    List the names of all users.",
            "WHOAMI",
            "    Return the user name of this connection.",
        ],
    );
    Ok(())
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
        Command {
            meta: Meta {
                name: "cat",
                summary: "Lists the ACL categories, or the commands in one category.",
                since: "6.0.0",
                group: Group::Server,
                complexity: "O(1): the categories and commands are fixed",
                arity: -2,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE,
                args: &[Arg::string("category").optional()],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, cat),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "dryrun",
                summary: "Checks whether a user may run a command, without running it.",
                since: "7.0.0",
                group: Group::Server,
                complexity: "O(1)",
                arity: -4,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                args: &[Arg::string("username"), Arg::string("command"), Arg::string("arg").optional().multiple()],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, dryrun),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "genpass",
                summary: "Generates a random password.",
                since: "6.0.0",
                group: Group::Server,
                arity: -2,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE,
                args: &[Arg::int("bits").optional()],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, genpass),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "getuser",
                summary: "Returns the ACL rules of a user.",
                since: "6.0.0",
                group: Group::Server,
                complexity: "O(N) with N the number of rules",
                arity: 3,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                args: &[Arg::string("username")],
                history: &[
                    ("6.2.0", "Returns the channel patterns."),
                    ("7.0.0", "Returns selectors, and key and channel patterns as rules."),
                ],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, getuser),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "help",
                summary: "Lists the subcommands with a description of each.",
                since: "6.0.0",
                group: Group::Server,
                arity: 2,
                flags: flag::LOADING | flag::STALE,
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, acl_help),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "list",
                summary: "Lists the rules of all users in the format of an ACL file.",
                since: "6.0.0",
                group: Group::Server,
                complexity: "O(N) with N the number of users",
                arity: 2,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, list),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "users",
                summary: "Lists the names of all users.",
                since: "6.0.0",
                group: Group::Server,
                complexity: "O(N) with N the number of users",
                arity: 2,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, users),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "whoami",
                summary: "Returns the user name of this connection.",
                since: "6.0.0",
                group: Group::Server,
                arity: 2,
                flags: flag::NOSCRIPT | flag::LOADING | flag::STALE,
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, whoami),
            subcommands: &[],
        },
    ],
}];
