//! Durability: checkpoints under Redis' command names, and WAIT.
//!
//! Every acknowledged write is already on the disks of a majority, unless `appendfsync` says otherwise. A checkpoint
//! shortens recovery but makes no write safer. WAIT reports how many more voters have a write, and WAITSITES how many
//! other sites.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_common::config::Appendfsync;
use quorate_keyspace::args::Args;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::spec::{Arg, Command, Group, Meta, acl, flag};
use quorate_keyspace::steps::Step;
use quorate_shard::shard::executor::Executor;
use tokio::time::Instant;

use super::group::refused;
use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler};

/// Effectively no limit, but safe to add to the current time.
const FOREVER: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Takes a checkpoint and waits until it is on disk.
pub(super) async fn checkpoint(cx: &ServerCx<'_>) -> Result<(), CmdError> {
    for group in replicas(cx)? {
        group.checkpoint().await.map_err(refused)?;
    }
    Ok(())
}

/// The tenant's primary shard, and its other shards of which this member has a replica.
fn replicas(cx: &ServerCx<'_>) -> Result<Vec<quorate_raft::Group>, CmdError> {
    let others = cx.other_shards().into_iter().filter(|shard| !shard.engine().is_fed());
    Ok([cx.executor()?.clone()].into_iter().chain(others).map(|shard| shard.group().clone()).collect())
}

/// Waits until `voters` other voters have this connection's writes on disk, or until the timeout (`None`: no limit).
/// Returns how many have them.
async fn wait_replicated(cx: &ServerCx<'_>, voters: u64, timeout: Option<Duration>) -> Result<u64, CmdError> {
    let until = Instant::now() + timeout.unwrap_or(FOREVER).min(FOREVER);
    // Within EXEC, no command waits. A forwarded one waits for one step, and its sender repeats it.
    let repeats = cx.caller.is_some_and(|client| client.blocking.is_blocked());
    let may_wait = repeats || cx.caller.is_none();
    // After `write-timeout`, the sender takes the leader for dead.
    let longest = if may_wait { cx.settings.write_timeout() / 2 } else { Duration::ZERO };
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let shards = cx.shards()?;
        let counts = join_all(
            shards.iter().map(|shard| wait_on_leader(cx, shard, voters, left.min(longest))).collect::<Vec<_>>(),
        )
        .await;
        let held = counts.into_iter().try_fold(u64::MAX, |least, count| count.map(|count| least.min(count)))?;
        if held >= voters || !repeats || left <= longest {
            return Ok(held);
        }
    }
}

/// Asks the leader how many other voters have all writes of now, and lets it wait for `voters` of them.
async fn wait_on_leader(
    cx: &ServerCx<'_>,
    executor: &Executor,
    voters: u64,
    timeout: Duration,
) -> Result<u64, CmdError> {
    // A forwarded command is on the leader already. At least 1 ms, because 0 stands for no limit.
    if cx.caller.is_some() {
        let args = ["WAIT".to_owned(), voters.to_string(), timeout.as_millis().max(1).to_string()].map(Bytes::from);
        if let Some(reply) = executor.run_on_leader(Proto::Resp2, 0, &args).await? {
            let number = reply.strip_prefix(b":").and_then(|reply| parse_int(reply.trim_ascii_end()));
            return number.map(|number| number as u64).ok_or_else(|| {
                CmdError::new(String::from_utf8_lossy(reply.trim_ascii_end()).trim_start_matches('-').to_owned())
            });
        }
    }
    let wanted = usize::try_from(voters).unwrap_or(usize::MAX);
    Ok(executor.group().wait_synced(wanted, Some(timeout)).await as u64)
}

fn save<'a>(cx: &'a ServerCx<'_>, _: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        checkpoint(cx).await?;
        out.ok();
        Ok(())
    })
}

fn bgsave(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    args.keyword("schedule");
    args.end()?;
    cx.executor()?.check_replica()?;
    for group in replicas(cx)? {
        quorate_raft::spawn(async move { group.checkpoint_soon().await });
    }
    out.simple("Background saving started");
    Ok(())
}

fn bgrewriteaof(_cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.simple("Background append only file rewriting started");
    Ok(())
}

fn lastsave(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.int(cx.storage().last_checkpoint_s as i64);
    Ok(())
}

fn wait<'a>(cx: &'a ServerCx<'_>, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let wanted = parse_int(args[1]).ok_or(CmdError::NOT_INTEGER)?;
        let timeout = timeout(args[2])?;
        let held = wait_replicated(cx, wanted.max(0) as u64, timeout).await?;
        out.int(held as i64);
        Ok(())
    })
}

/// Like WAIT, it covers the earlier writes of all clients. So it needs no record of how this connection's writes have
/// run.
fn waitsites<'a>(
    cx: &'a ServerCx<'_>,
    args: &'a [&'a [u8]],
    out: &'a mut ReplyBuf,
) -> BoxFuture<'a, Result<(), CmdError>> {
    const NO_SITE: CmdError =
        CmdError::fixed("ERR the tenant is not a site. Run `quorate site create` or `quorate site join`");
    Box::pin(async move {
        let wanted = match parse_int(args[1]).ok_or(CmdError::NOT_INTEGER)? {
            ..0 => return Err(CmdError::NOT_POSITIVE),
            count => u8::try_from(count).unwrap_or(u8::MAX),
        };
        let (until, router) = (Instant::now() + timeout(args[2])?.unwrap_or(FOREVER).min(FOREVER), cx.loaded_router()?);
        // An older leader does not know the request.
        cx.require_level(level::SITES, NO_SITE)?;
        out.len(router.wait_for_sites(wanted, until).await?);
        Ok(())
    })
}

fn waitaof<'a>(
    cx: &'a ServerCx<'_>,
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
        let wanted = wanted as u64;

        let synced_voters = synced_voters(cx, wanted, timeout).await?;
        let is_synced_here = if cx.settings.appendfsync() == Appendfsync::Always {
            // This member has all acknowledged writes in its log.
            true
        } else {
            let sync = tokio::time::timeout(timeout.unwrap_or(FOREVER).min(FOREVER), cx.executor()?.node().sync_log());
            let has_log = cx.shards()?.iter().all(|shard| !shard.engine().is_fed());
            local == 1 && has_log && matches!(sync.await, Ok(Ok(())))
        };

        out.array(2);
        out.int(i64::from(is_synced_here));
        out.int(synced_voters as i64);
        Ok(())
    })
}

/// Waits like [`wait_replicated`], and returns how many other voters are known to have synced the writes.
async fn synced_voters(cx: &ServerCx<'_>, wanted: u64, timeout: Option<Duration>) -> Result<u64, CmdError> {
    match cx.settings.own_appendfsync() {
        Some(Appendfsync::Always) => wait_replicated(cx, wanted, timeout).await,
        Some(_) if wanted == 0 => Ok(0),
        Some(_) => {
            // A voter acknowledges a step only after it has synced all entries before it.
            let began = Instant::now();
            let shards = cx.shards()?;
            let sync = Step::SYNC;
            let steps = join_all(shards.iter().map(|shard| shard.step(&sync)).collect::<Vec<_>>());
            let Ok(steps) = tokio::time::timeout(timeout.unwrap_or(FOREVER).min(FOREVER), steps).await else {
                return Ok(0);
            };
            for step in steps {
                step?;
            }
            wait_replicated(cx, wanted, timeout.map(|timeout| timeout.saturating_sub(began.elapsed()))).await
        }
        None => synced_by_members(cx, wanted, timeout).await,
    }
}

/// [`synced_voters`] for a tenant that follows the members' `appendfsync`.
async fn synced_by_members(cx: &ServerCx<'_>, wanted: u64, timeout: Option<Duration>) -> Result<u64, CmdError> {
    let synced_first = cx.settings.appendfsync() == Appendfsync::Always;

    // Any voter that has acknowledged the writes may be one that has not synced them.
    let roster = &cx.member().roster;
    let mut lazy = 0;
    let mut others = u64::MAX;
    for voters in cx.shards()?.iter().map(|shard| shard.group().voters()) {
        lazy = lazy.max(voters.iter().filter(|id| synced_first && roster.syncs_later(**id)).count() as u64);
        others = others.min((voters.len() as u64).saturating_sub(1));
    }
    let needed = if wanted == 0 { 0 } else { (wanted + lazy).min(others).max(wanted) };
    let held = wait_replicated(cx, needed, timeout).await?.saturating_sub(lazy);

    // With a looser policy, the other members may also acknowledge entries without a sync.
    Ok(if synced_first { held } else { 0 })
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
    Command {
        meta: Meta {
            name: "waitsites",
            summary: "Blocks until a number of other sites have this connection's writes on disk. Only in Quorate.",
            since: "7.2.5",
            group: Group::Generic,
            arity: 3,
            flags: flag::NOSCRIPT | flag::NO_MULTI,
            acl: acl::CONNECTION,
            args: &[Arg::int("count"), Arg::int("timeout")],
            ..Meta::BASE
        },
        handler: ServerHandler::Blocking(waitsites),
        subcommands: &[],
    },
];
