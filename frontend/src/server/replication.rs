//! Commands that read all data or all changes: those of replicas, and CHANGES.

use std::time::Duration;

use bytes::Bytes;
use quorate_keyspace::args::{Args, is};
use quorate_keyspace::base::resp::read_command;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Arg, Command, Group, Meta, flag};
use quorate_shard::shard::changes::Cursor;
use quorate_shard::tenant::export::series_id;

use crate::dispatch::{BoxFuture, ClientCx, ServerCx, ServerHandler, SessionOp};

pub(crate) const NO_CHANGE_LOG: CmdError = CmdError::fixed(
    "ERR the change log is off: run CONFIG SET change-log yes, or use redis-cli --rdb for a single copy",
);
const TRIMMED: CmdError = CmdError::fixed(
    "TRIMMED this member does not have the changes after this position: try another member, or start again from an export",
);

fn replconf(cx: &mut ClientCx<'_>, args: &[Bytes]) -> Result<(), CmdError> {
    let (pairs, []) = args.as_chunks::<2>() else { return Err(CmdError::SYNTAX) };
    let replica = &mut cx.state.replica;
    for [name, value] in pairs {
        match &name.to_ascii_lowercase()[..] {
            b"capa" => replica.knows_mark |= is(value, "eof"),
            b"version" => replica.is_valkey = true,
            b"rdb-only" => replica.only_file = is(value, "1"),
            b"rdb-filter-only" if is(value, "functions") => replica.only_functions = true,
            b"listening-port" | b"ip-address" => {}
            b"ack" | b"getack" => return Ok(()),
            _ => return Err(CmdError::new(format!("ERR Unrecognized REPLCONF option: {}", CmdError::shown(name)))),
        }
    }
    cx.out.ok();
    Ok(())
}

fn changes<'a>(
    cx: &'a ServerCx<'_>,
    args: &'a [&'a [u8]],
    out: &'a mut ReplyBuf,
) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let (mut args, user) =
            (Args::new(args, 1), || cx.users.get(cx.client().user.as_bytes()).map(|user| user.stored().revision));
        let permitted = user();
        let (id, after) = (args.next()?, args.int_in(0, i64::MAX, CmdError::NOT_POSITIVE)?.unsigned_abs());
        let (mut count, mut block_ms) = (100, None);
        while !args.is_empty() {
            if args.keyword("COUNT") {
                count = args.int_in(1, i64::MAX, CmdError::NOT_POSITIVE)? as usize;
            } else if args.keyword("BLOCK") {
                block_ms = Some(args.int_in(0, i64::from(i32::MAX), CmdError::OUT_OF_RANGE)?.unsigned_abs());
            } else {
                return Err(CmdError::SYNTAX);
            }
        }
        let executor = cx.executor()?;
        executor.check_replica()?;
        let log = executor.engine().changes();
        let is_current = || log.end().id != 0 && series_id(&cx.facts().group, log.end().id).as_bytes() == id;
        if !is_current() {
            // This member may not have applied the start of the series yet. `follow promote` also relies on this.
            let revision = cx.loaded_router()?.flush_changes().await?;
            executor.until_applied(revision).await;
            if executor.engine().applied() < revision {
                return Err(CmdError::fixed("TRYAGAIN This member lags behind; use another one"));
            }
        }
        let (series, cursor) = (log.end().id, Cursor::Index(after));
        if !is_current() {
            return Err(if series == 0 { NO_CHANGE_LOG } else { TRIMMED });
        }
        if let Some(ms) = block_ms.filter(|_| cx.caller.is_some_and(|client| client.blocking.is_blocked())) {
            let limit = Duration::from_millis(if ms == 0 { u64::from(u32::MAX) * 100 } else { ms });
            tokio::select! {
                biased;
                _ = tokio::time::timeout(limit, log.until_after(series, cursor)) => {}
                () = executor.engine().integrity().until_damaged() => executor.check_replica()?,
            }
        }
        let records = log.read(series, cursor).await.map_err(|_| TRIMMED)?;
        executor.check_undisputed()?;
        // The user may have changed while the command waited. The next call is checked again.
        let count = if cx.has_current_users().await && user() == permitted { count } else { 0 };
        out.array(records.len().min(count));
        for record in records.iter().take(count) {
            out.array(3);
            out.int(record.index.cast_signed());
            out.int(record.time_ms.cast_signed());
            let (mut rest, mut commands, mut args) = (&record.commands[..], 0, Vec::new());
            while let Ok(size) = read_command(rest, &mut args) {
                (rest, commands) = (&rest[size..], commands + 1);
            }
            out.array(commands);
            out.raw(&record.commands);
        }
        Ok(())
    })
}

const SYNC: Meta = Meta {
    group: Group::Server,
    complexity: "O(N) for the N bytes of all data",
    flags: flag::ADMIN | flag::NO_ASYNC_LOADING | flag::NO_MULTI | flag::NOSCRIPT,
    ..Meta::BASE
};

pub(super) static TABLE: &[Command<ServerHandler>] = &[
    Command {
        meta: Meta { name: "sync", summary: "Sends all data as an RDB file, and then all changes.", ..SYNC },
        handler: ServerHandler::Session(SessionOp::Sync),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "psync",
            summary: "Sends a replica the changes from its offset on, or all data first.",
            since: "2.8.0",
            arity: -3,
            args: &[Arg::string("replicationid"), Arg::int("offset")],
            ..SYNC
        },
        handler: ServerHandler::Session(SessionOp::Sync),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "replconf",
            summary: "Describes a replica, before it sends SYNC or PSYNC.",
            since: "3.0.0",
            group: Group::Server,
            arity: -1,
            flags: flag::ADMIN | flag::ALLOW_BUSY | flag::LOADING | flag::NOSCRIPT | flag::STALE,
            ..Meta::BASE
        },
        handler: ServerHandler::Client(replconf),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "changes",
            summary: "Returns the committed changes after a log index, without gaps.",
            since: "7.2.0",
            group: Group::Server,
            complexity: "O(N) for the N bytes of the changes",
            arity: -3,
            flags: flag::ADMIN | flag::BLOCKING | flag::NOSCRIPT | flag::NO_MULTI | flag::READS_ALL_KEYS,
            args: &[
                Arg::string("id"),
                Arg::int("index"),
                Arg::int("count").token("COUNT").optional(),
                Arg::int("milliseconds").token("BLOCK").optional(),
            ],
            ..Meta::BASE
        },
        handler: ServerHandler::Blocking(changes),
        subcommands: &[],
    },
];
