//! MODULE. Quorate loads no modules, but clients and tools list them to detect features.

use quorate_keyspace::args::Args;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Command, Group, Meta, flag};

use crate::dispatch::{Place, ServerCx, ServerHandler};

fn list(_cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.array(0);
    Ok(())
}

fn help(_cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.help("MODULE", &["LIST", "    Return an empty list: Quorate does not support modules."]);
    Ok(())
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[Command {
    meta: Meta {
        name: "module",
        summary: "Container for module commands.",
        since: "4.0.0",
        group: Group::Server,
        complexity: "Depends on the subcommand.",
        arity: -2,
        ..Meta::BASE
    },
    handler: ServerHandler::Container,
    subcommands: &[
        Command {
            meta: Meta {
                name: "help",
                summary: "Lists the subcommands with a description of each.",
                since: "5.0.0",
                group: Group::Server,
                arity: 2,
                flags: flag::LOADING | flag::STALE,
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, help),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "list",
                summary: "Returns an empty list: Quorate does not support modules.",
                since: "4.0.0",
                group: Group::Server,
                arity: 2,
                flags: flag::ADMIN | flag::NOSCRIPT,
                tips: &["nondeterministic_output_order"],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, list),
            subcommands: &[],
        },
    ],
}];
