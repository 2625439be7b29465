//! Durability: checkpoints under Redis' command names, and WAIT.
//!
//! Every acknowledged write is already on the disks of a majority, unless `appendfsync` says otherwise. A checkpoint
//! shortens recovery but makes no write safer. WAIT reports how many more voters have a write.

use std::time::Duration;

use quorate_keyspace::args::Args;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Arg, Command, Group, Meta, acl, flag};

use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler};

fn save<'a>(cx: &'a dyn ServerCx, _: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        cx.checkpoint().await?;
        out.ok();
        Ok(())
    })
}

fn bgsave(cx: &dyn ServerCx, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    args.keyword("schedule");
    args.end()?;
    cx.checkpoint_soon();
    out.simple("Background saving started");
    Ok(())
}

fn bgrewriteaof(_cx: &dyn ServerCx, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.simple("Background append only file rewriting started");
    Ok(())
}

fn lastsave(cx: &dyn ServerCx, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.int(cx.storage().last_checkpoint_s as i64);
    Ok(())
}

fn wait<'a>(cx: &'a dyn ServerCx, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let wanted = parse_int(args[1]).ok_or(CmdError::NOT_INTEGER)?;
        let timeout = timeout(args[2])?;
        let held = cx.wait_replicated(wanted.max(0) as u64, timeout).await?;
        out.int(held as i64);
        Ok(())
    })
}

fn waitaof<'a>(
    cx: &'a dyn ServerCx,
    args: &'a [&'a [u8]],
    out: &'a mut ReplyBuf,
) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        const LOCAL: CmdError = CmdError::fixed("ERR value is out of range, value must between 0 and 1");
        let local = parse_int(args[1]).ok_or(CmdError::NOT_INTEGER)?;
        if !(0..=1).contains(&local) {
            return Err(LOCAL);
        }
        let wanted = parse_int(args[2]).ok_or(CmdError::NOT_INTEGER)?;
        if wanted < 0 {
            return Err(CmdError::NOT_POSITIVE);
        }
        let timeout = timeout(args[3])?;
        let held = cx.wait_replicated(wanted as u64, timeout).await?;
        let synced_first = cx.setting("appendfsync").is_none_or(|policy| policy == "always");
        out.array(2);
        if synced_first {
            // This member has all acknowledged writes in its log.
            out.int(1);
            out.int(held as i64);
        } else {
            out.int(i64::from(local == 1 && cx.sync_log(timeout).await));
            // With this policy, the other members also acknowledge entries without a sync.
            out.int(0);
        }
        Ok(())
    })
}

/// Parses a timeout in milliseconds; 0 means no limit.
fn timeout(arg: &[u8]) -> Result<Option<Duration>, CmdError> {
    match parse_int(arg) {
        None => Err(CmdError::fixed("ERR timeout is not an integer or out of range")),
        Some(ms) if ms < 0 => Err(CmdError::fixed("ERR timeout is negative")),
        Some(0) => Ok(None),
        Some(ms) => Ok(Some(Duration::from_millis(ms as u64))),
    }
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[
    Command {
        meta: Meta {
            name: "bgrewriteaof",
            summary: "Succeeds without effect: checkpoints keep the log short.",
            group: Group::Server,
            arity: 1,
            flags: flag::NO_ASYNC_LOADING | flag::ADMIN | flag::NOSCRIPT,
            ..Meta::BASE
        },
        handler: ServerHandler::Now(Place::Here, bgrewriteaof),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "bgsave",
            summary: "Starts a checkpoint in the background.",
            group: Group::Server,
            arity: -1,
            flags: flag::NO_ASYNC_LOADING | flag::ADMIN | flag::NOSCRIPT,
            args: &[Arg::word("schedule", "SCHEDULE").optional().since("3.2.2")],
            history: &[("3.2.2", "Accepts `SCHEDULE`.")],
            ..Meta::BASE
        },
        handler: ServerHandler::Now(Place::Here, bgsave),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "lastsave",
            summary: "Returns the Unix time of the last checkpoint.",
            group: Group::Server,
            arity: 1,
            flags: flag::LOADING | flag::STALE | flag::FAST,
            acl: acl::ADMIN | acl::DANGEROUS,
            tips: &["nondeterministic_output"],
            ..Meta::BASE
        },
        handler: ServerHandler::Now(Place::Here, lastsave),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "save",
            summary: "Takes a checkpoint and waits until it is on disk.",
            group: Group::Server,
            complexity: "O(N) with N the number of keys that changed since the last checkpoint",
            arity: 1,
            flags: flag::NO_ASYNC_LOADING | flag::ADMIN | flag::NOSCRIPT | flag::NO_MULTI,
            ..Meta::BASE
        },
        handler: ServerHandler::Later(Place::Here, save),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "wait",
            summary: "Blocks until a number of other voters have synced this connection's writes to disk.",
            since: "3.0.0",
            group: Group::Generic,
            arity: 3,
            acl: acl::CONNECTION,
            args: &[Arg::int("numreplicas"), Arg::int("timeout")],
            tips: &["request_policy:all_shards", "response_policy:agg_min"],
            ..Meta::BASE
        },
        handler: ServerHandler::Blocking(wait),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "waitaof",
            summary: "Blocks until this member and a number of other voters have synced this connection's writes to \
                      disk.",
            since: "7.2.0",
            group: Group::Generic,
            arity: 4,
            flags: flag::NOSCRIPT,
            acl: acl::CONNECTION,
            args: &[Arg::int("numlocal"), Arg::int("numreplicas"), Arg::int("timeout")],
            tips: &["request_policy:all_shards", "response_policy:agg_min"],
            ..Meta::BASE
        },
        handler: ServerHandler::Blocking(waitaof),
        subcommands: &[],
    },
];
