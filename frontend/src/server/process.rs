//! TIME, MONITOR and SHUTDOWN.

use quorate_common::stop::StopRequest;
use quorate_keyspace::args::{Args, is};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Arg, Command, Group, Meta, flag};

use super::durability::checkpoint;
use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler, SessionOp, ShutdownOptions};

fn time(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let now = cx.env.wall_us();
    out.array(2);
    out.bulk_int((now / 1_000_000) as i64);
    out.bulk_int((now % 1_000_000) as i64);
    Ok(())
}

/// Replies only if the stop was refused; otherwise the connection just closes.
fn shutdown<'a>(
    cx: &'a ServerCx<'_>,
    args: &'a [&'a [u8]],
    _out: &'a mut ReplyBuf,
) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let mut options = ShutdownOptions::default();
        let (mut abort, mut failover) = (false, false);
        for word in &args[1..] {
            match word {
                w if is(w, "nosave") && options.save != Some(true) => options.save = Some(false),
                w if is(w, "save") && options.save != Some(false) => options.save = Some(true),
                w if is(w, "now") => options.now = true,
                w if is(w, "force") => options.force = true,
                w if is(w, "abort") => abort = true,
                w if is(w, "failover") => failover = true,
                _ => return Err(CmdError::SYNTAX),
            }
        }
        if !abort {
            // A leader always transfers its leadership first, unless it is to stop now.
            options.now &= !failover;
            // While the data is loading, there is nothing to save.
            if options.save == Some(true) && !options.force && cx.executor().is_ok() {
                checkpoint(cx).await?;
            }
            // The caller keeps its connection open until the stop.
            cx.member().stop.hurry();
            cx.member().stop.request(StopRequest { now: options.now });
            return Ok(());
        }
        if failover || options != ShutdownOptions::default() {
            return Err(CmdError::SYNTAX);
        }
        // A shutdown starts at once, so it can never be aborted.
        Err(CmdError::fixed("ERR No shutdown in progress."))
    })
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[
    Command {
        meta: Meta {
            name: "monitor",
            summary: "Shows the commands of all clients of this member as they run.",
            group: Group::Server,
            arity: 1,
            flags: flag::ADMIN | flag::NOSCRIPT | flag::LOADING | flag::STALE,
            ..Meta::BASE
        },
        handler: ServerHandler::Session(SessionOp::Monitor),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "shutdown",
            summary: "Shuts this member down cleanly.",
            group: Group::Server,
            complexity: "O(N) with N the number of keys that changed since the last checkpoint",
            arity: -1,
            flags: flag::ADMIN
                | flag::NOSCRIPT
                | flag::LOADING
                | flag::STALE
                | flag::NO_MULTI
                | flag::ALLOW_BUSY
                | flag::OPERATOR_ONLY,
            args: &[
                Arg::one_of("save-selector", &[Arg::word("nosave", "NOSAVE"), Arg::word("save", "SAVE")]).optional(),
                Arg::word("now", "NOW").optional().since("7.0.0"),
                Arg::word("force", "FORCE").optional().since("7.0.0"),
                Arg::word("abort", "ABORT").optional().since("7.0.0"),
                Arg::word("failover", "FAILOVER").optional().since("9.0.0"),
            ],
            history: &[
                ("7.0.0", "Accepts `NOW`, `FORCE` and `ABORT`."),
                ("9.0.0", "Accepts `FAILOVER`, as Valkey does."),
            ],
            ..Meta::BASE
        },
        handler: ServerHandler::Later(Place::Here, shutdown),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "time",
            summary: "Returns the server's time.",
            since: "2.6.0",
            group: Group::Server,
            arity: 1,
            flags: flag::LOADING | flag::STALE | flag::FAST,
            tips: &["nondeterministic_output"],
            ..Meta::BASE
        },
        handler: ServerHandler::Now(Place::Here, time),
        subcommands: &[],
    },
];
