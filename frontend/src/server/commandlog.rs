//! Valkey's COMMANDLOG: the slow log, and the logs of large requests and replies.

use quorate_common::metrics::slowlog::SlowLog;
use quorate_keyspace::args::{Args, is};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Arg, Command, Group, Meta, flag};

use super::diagnose::write_entries;
use crate::dispatch::{NowFn, Place, ServerCx, ServerHandler};

/// The log that the last argument names.
fn log_of<'a>(cx: &'a ServerCx<'_>, args: &Args<'_>) -> Result<&'a SlowLog, CmdError> {
    match args.all() {
        [.., name] if is(name, "slow") => Ok(&cx.metrics.slowlog),
        [.., name] if is(name, "large-request") => Ok(&cx.metrics.large_requests),
        [.., name] if is(name, "large-reply") => Ok(&cx.metrics.large_replies),
        _ => Err(CmdError::fixed("ERR type should be one of the following: slow, large-request, large-reply")),
    }
}

fn help(_cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.help(
        "COMMANDLOG",
        &[
            "GET <count> (SLOW|LARGE-REQUEST|LARGE-REPLY)",
            "    Return the newest <count> entries (-1: all), like SLOWLOG GET, with sizes in bytes.",
            "LEN <type>",
            "    Return the number of entries in a log.",
            "RESET <type>",
            "    Delete all entries of a log.",
        ],
    );
    Ok(())
}

const BASE: Meta = Meta { since: "8.1.0", group: Group::Server, ..Meta::BASE };
const TYPE: Arg = Arg::string("type");

const fn sub(name: &'static str, summary: &'static str, args: &'static [Arg], run: NowFn) -> Command<ServerHandler> {
    let flags = flag::LOADING | flag::STALE | if args.is_empty() { 0 } else { flag::ADMIN };
    let meta = Meta { name, summary, args, flags, arity: 2 + args.len() as i32, ..BASE };
    Command { meta, handler: ServerHandler::Now(Place::Here, run), subcommands: &[] }
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[Command {
    meta: Meta {
        name: "commandlog",
        summary: "Container for the logs of slow and large commands. From Valkey.",
        complexity: "Depends on the subcommand.",
        arity: -2,
        ..BASE
    },
    handler: ServerHandler::Container,
    subcommands: &[
        sub("get", "Returns the newest entries of a log.", &[Arg::int("count"), TYPE], |cx, args, out| {
            write_entries(log_of(cx, args)?, args, out)
        }),
        sub("help", "Lists the subcommands with a description of each.", &[], help),
        sub("len", "Returns the number of entries in a log.", &[TYPE], |cx, args, out| {
            log_of(cx, args).map(|log| out.len(log.len()))
        }),
        sub("reset", "Deletes all entries of a log.", &[TYPE], |cx, args, out| {
            log_of(cx, args).map(SlowLog::reset).map(|()| out.ok())
        }),
    ],
}];
