//! CONFIG: reads and changes settings through the context. `quorate_common::config` defines them.

use quorate_keyspace::args::Args;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Arg, Command, Group, Meta, flag};

use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler};

fn get(cx: &dyn ServerCx, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let found = cx.settings_matching(args.rest());
    out.map(found.len());
    for (name, value) in found {
        out.bulk(name.as_bytes());
        out.bulk(value.as_bytes());
    }
    Ok(())
}

fn set<'a>(cx: &'a dyn ServerCx, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let words = &args[2..];
        if !words.len().is_multiple_of(2) {
            return Err(CmdError::arity("config|set"));
        }
        let pairs: Vec<(&[u8], &[u8])> = words.chunks_exact(2).map(|pair| (pair[0], pair[1])).collect();
        cx.set_settings(&pairs).await?;
        out.ok();
        Ok(())
    })
}

fn resetstat(cx: &dyn ServerCx, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    cx.metrics().reset();
    out.ok();
    Ok(())
}

fn rewrite<'a>(cx: &'a dyn ServerCx, _: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        cx.rewrite_settings().await?;
        out.ok();
        Ok(())
    })
}

fn config_help(_cx: &dyn ServerCx, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.help(
        "CONFIG",
        &[
            "GET <pattern> [<pattern> ...]",
            "    Return the settings that match a pattern, with their values.",
            "SET <name> <value> [<name> <value> ...]",
            "    Change settings atomically: if one value is invalid, nothing changes.",
            "RESETSTAT",
            "    Reset the statistics that INFO reports.",
            "REWRITE",
            "    Write the current settings to the configuration file.",
        ],
    );
    Ok(())
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[Command {
    meta: Meta {
        name: "config",
        summary: "Container for configuration commands.",
        since: "2.0.0",
        group: Group::Server,
        complexity: "Depends on the subcommand.",
        arity: -2,
        ..Meta::BASE
    },
    handler: ServerHandler::Container,
    subcommands: &[
        Command {
            meta: Meta {
                name: "get",
                summary: "Returns the settings that match a pattern, with their values.",
                since: "2.0.0",
                group: Group::Server,
                complexity: "O(N) with N the number of patterns",
                arity: -3,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                args: &[Arg::string("parameter").multiple()],
                history: &[("7.0.0", "Accepts several patterns.")],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, get),
            subcommands: &[],
        },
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
            handler: ServerHandler::Now(Place::Here, config_help),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "resetstat",
                summary: "Resets the statistics that INFO reports.",
                since: "2.0.0",
                group: Group::Server,
                arity: 2,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, resetstat),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "rewrite",
                summary: "Writes the current settings to the configuration file.",
                since: "2.8.0",
                group: Group::Server,
                arity: 2,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                ..Meta::BASE
            },
            handler: ServerHandler::Later(Place::Here, rewrite),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "set",
                summary: "Changes settings at runtime.",
                since: "2.0.0",
                group: Group::Server,
                complexity: "O(N) with N the number of settings",
                arity: -4,
                flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
                args: &[Arg::block("data", &[Arg::string("parameter"), Arg::string("value")]).multiple()],
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                history: &[("7.0.0", "Accepts several settings.")],
                ..Meta::BASE
            },
            handler: ServerHandler::Later(Place::Here, set),
            subcommands: &[],
        },
    ],
}];
