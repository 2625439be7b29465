//! MODULE. Quorate loads no modules, but clients and tools list them to detect features.

use quorate_keyspace::args::Args;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Command, Group, Meta, flag};

use crate::dispatch::{Place, ServerCx, ServerHandler};

/// The modules of Redis whose commands are built in, each with the version that these follow. Libraries choose their
/// commands by it.
pub(super) const MODULES: [(&str, Group, i64); 3] =
    [("ReJSON", Group::Json, 80800), ("bf", Group::Bloom, 80800), ("search", Group::Search, 21020)];

fn list(_cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    put_modules(out);
    Ok(())
}

/// The list of MODULE LIST and HELLO.
pub(crate) fn put_modules(out: &mut ReplyBuf) {
    out.array(MODULES.len());
    for (name, _, version) in MODULES {
        out.map(4);
        ["name", name, "ver"].into_iter().for_each(|word| out.bulk(word.as_bytes()));
        out.int(version);
        ["path", "", "args"].into_iter().for_each(|word| out.bulk(word.as_bytes()));
        out.array(0);
    }
}

fn help(_cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.help("MODULE", &["LIST", "    Return the modules of Redis whose commands are built in."]);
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
                summary: "Lists the modules of Redis whose commands are built in.",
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
