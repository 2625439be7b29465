//! The subcommands of SCRIPT and FUNCTION that concern running scripts. The keyspace has the others.

use bytes::Bytes;
use quorate_keyspace::args::Args;
use quorate_keyspace::error::{CmdError, ErrorCode};
use quorate_keyspace::level::SCRIPTS;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::spec::{Command, Group, Meta, acl, flag};

use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler};

/// Stops the scripts of this shard. The primary one also asks the leaders of the other shards.
fn kill<'a>(cx: &'a ServerCx<'_>, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let own = cx.executor()?;
        let mut outcomes = vec![own.engine().scripts().kill()];
        let args: Vec<Bytes> = args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect();
        for shard in cx.other_shards() {
            let reply =
                if shard.group().is_leader() { None } else { shard.run_on_leader(Proto::Resp2, 0, &args).await? };
            outcomes.push(match reply {
                None => shard.engine().scripts().kill(),
                Some(reply) => CmdError::of_reply(&reply).map_or(Ok(()), Err),
            });
        }
        // A script that cannot be stopped matters more than a shard without one.
        let rank =
            |outcome: &Result<(), CmdError>| outcome.as_ref().err().map(|error| error.code() == ErrorCode::NotBusy);
        outcomes.into_iter().min_by_key(rank).unwrap_or(Ok(()))?;
        out.ok();
        Ok(())
    })
}

fn function_stats(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let [_, libraries, functions, ..] = cx.keyspace().script_counts();
    out.map(2);
    out.bulk(b"running_script");
    out.null();
    out.bulk(b"engines");
    out.map(1);
    out.bulk(b"LUA");
    out.map(2);
    out.bulk(b"libraries_count");
    out.len(libraries);
    out.bulk(b"functions_count");
    out.len(functions);
    Ok(())
}

const fn sub(name: &'static str, summary: &'static str, handler: ServerHandler, meta: Meta) -> Command<ServerHandler> {
    let flags = flag::NOSCRIPT | flag::ALLOW_BUSY;
    let (group, acl, level) = (Group::Scripting, acl::SCRIPTING, SCRIPTS);
    Command { meta: Meta { name, summary, arity: 2, group, acl, level, flags, ..meta }, handler, subcommands: &[] }
}

const fn container(name: &'static str, subcommands: &'static [Command<ServerHandler>]) -> Command<ServerHandler> {
    Command { meta: Meta { name, ..Meta::BASE }, handler: ServerHandler::Container, subcommands }
}

const KILL: Meta = Meta { tips: &["request_policy:all_shards", "response_policy:one_succeeded"], ..Meta::BASE };

pub(super) static TABLE: &[Command<ServerHandler>] = &[
    container(
        "script",
        &[sub(
            "kill",
            "Stops the running scripts that have not written anything.",
            ServerHandler::Later(Place::Leader, kill),
            Meta { since: "2.6.0", ..KILL },
        )],
    ),
    container(
        "function",
        &[
            sub(
                "kill",
                "Stops the running functions that have not written anything.",
                ServerHandler::Later(Place::Leader, kill),
                Meta { since: "7.0.0", ..KILL },
            ),
            sub(
                "stats",
                "Returns the numbers of libraries and functions.",
                ServerHandler::Now(Place::Leader, function_stats),
                Meta {
                    since: "7.0.0",
                    tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
                    ..Meta::BASE
                },
            ),
        ],
    ),
];
