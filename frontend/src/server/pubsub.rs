//! PUBSUB, and the table rows of SUBSCRIBE and its variants, which the session runs.
//!
//! PUBSUB counts the subscribers of all members, because a message reaches all of them. Cluster clients get those of
//! one member.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_common::hub::{self, DELIVERY_STEPS, Kind};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Arg, Command, Group, KeySpec, Meta, flag, key};

use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler, SessionOp};

type Done<'a> = BoxFuture<'a, Result<(), CmdError>>;

/// PUBSUB CHANNELS and SHARDCHANNELS.
fn names<'a>(cx: &'a ServerCx<'_>, kind: Kind, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> Done<'a> {
    Box::pin(async move {
        let pattern = match args[2..] {
            [] => None,
            [pattern] => Some(pattern),
            _ => {
                return Err(CmdError::subcommand_syntax("PUBSUB", args[1]));
            }
        };
        let mut names = match sees_one_node(cx) {
            true => cx.hub.names(kind).into_iter().collect(),
            false => cx.pubsub.names(kind).await,
        };
        if let Some(pattern) = pattern {
            let (mut fitting, mut steps) = (BTreeSet::new(), 0);
            for name in names {
                let (fits, work) = hub::fits(pattern, &name);
                if fits {
                    fitting.insert(name);
                }
                steps += work;
                if steps > DELIVERY_STEPS {
                    steps = 0;
                    tokio::task::yield_now().await;
                }
            }
            names = fitting;
        }
        out.array(names.len());
        names.iter().for_each(|name| out.bulk(name));
        Ok(())
    })
}

/// Whether the caller expects a node of Redis Cluster, which knows only its own subscribers.
fn sees_one_node(cx: &ServerCx<'_>) -> bool {
    cx.caller.is_some_and(|client| cx.is_on_cluster_port(client)) || cx.redirects() && cx.routes().is_some()
}

/// Whether the caller is a Cluster client that asks every member and adds up the replies.
fn adds_up(cx: &ServerCx<'_>) -> bool {
    let knows_cluster = cx.caller.is_some_and(|client| client.view().knows_cluster);
    sees_one_node(cx) || cx.settings.cluster_enabled() && !cx.redirects() && knows_cluster
}

/// PUBSUB NUMSUB and SHARDNUMSUB.
fn subscribers<'a>(cx: &'a ServerCx<'_>, kind: Kind, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> Done<'a> {
    Box::pin(async move {
        let names: Vec<_> = args[2..].iter().map(|name| Bytes::copy_from_slice(name)).collect();
        let counts = match adds_up(cx) {
            true => names.iter().map(|name| cx.hub.subscribers(kind, name)).collect(),
            false => cx.pubsub.subscribers(kind, names).await,
        };
        out.array(2 * counts.len());
        for (name, count) in args[2..].iter().zip(counts) {
            out.bulk(name);
            out.int(count as i64);
        }
        Ok(())
    })
}

fn numpat<'a>(cx: &'a ServerCx<'_>, _: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> Done<'a> {
    Box::pin(async move {
        let patterns = if adds_up(cx) { cx.hub.totals()[Kind::Pattern as usize] } else { cx.pubsub.patterns().await };
        out.int(patterns as i64);
        Ok(())
    })
}

const LINES: &[&str] = &[
    "CHANNELS [<pattern>]",
    "    Return the channels with subscribers that match the pattern (default: all).",
    "NUMPAT",
    "    Return the number of patterns with subscribers.",
    "NUMSUB [<channel> ...]",
    "    Return the number of subscribers of each channel, excluding pattern subscribers.",
    "SHARDCHANNELS [<pattern>]",
    "    Return the shard channels with subscribers that match the pattern (default: all).",
    "SHARDNUMSUB [<shardchannel> ...]",
    "    Return the number of subscribers of each shard channel.",
];

const fn sub(name: &'static str, arity: i32, handler: ServerHandler, meta: Meta) -> Command<ServerHandler> {
    let flags = meta.flags | flag::LOADING | flag::STALE;
    Command { meta: Meta { name, arity, group: Group::Pubsub, flags, ..meta }, handler, subcommands: &[] }
}

const fn session(name: &'static str, arity: i32, op: SessionOp, meta: Meta) -> Command<ServerHandler> {
    let meta = Meta { flags: meta.flags | flag::PUBSUB | flag::NOSCRIPT, ..meta };
    sub(name, arity, ServerHandler::Session(op), meta)
}

const SHARD_CHANNELS: &[KeySpec] = &[KeySpec::range(1, -1, 1, key::NOT_KEY)];

pub(super) static TABLE: &[Command<ServerHandler>] = &[
    session(
        "psubscribe",
        -2,
        SessionOp::Subscribe(Kind::Pattern),
        Meta {
            summary: "Subscribes to all channels that match the patterns.",
            since: "2.0.0",
            complexity: "O(N) with N the number of patterns",
            flags: flag::SENTINEL,
            args: &[Arg::pattern("pattern").multiple()],
            ..Meta::BASE
        },
    ),
    Command {
        meta: Meta {
            name: "pubsub",
            summary: "Container for commands that inspect subscriptions.",
            since: "2.8.0",
            group: Group::Pubsub,
            complexity: "Depends on the subcommand",
            arity: -2,
            ..Meta::BASE
        },
        handler: ServerHandler::Container,
        subcommands: &[
            sub(
                "channels",
                -2,
                ServerHandler::Later(Place::Here, |cx, args, out| names(cx, Kind::Channel, args, out)),
                Meta {
                    summary: "Returns the channels that have subscribers on any member.",
                    since: "2.8.0",
                    complexity: "O(N) with N the number of channels with subscribers",
                    flags: flag::PUBSUB,
                    args: &[Arg::pattern("pattern").optional()],
                    ..Meta::BASE
                },
            ),
            sub(
                "help",
                2,
                ServerHandler::Now(Place::Here, |_, _, out| {
                    out.help("PUBSUB", LINES);
                    Ok(())
                }),
                Meta { summary: "Lists the subcommands with a description of each.", since: "6.2.0", ..Meta::BASE },
            ),
            sub(
                "numpat",
                2,
                ServerHandler::Later(Place::Here, numpat),
                Meta {
                    summary: "Returns the number of patterns that have subscribers on any member.",
                    since: "2.8.0",
                    flags: flag::PUBSUB,
                    ..Meta::BASE
                },
            ),
            sub(
                "numsub",
                -2,
                ServerHandler::Later(Place::Here, |cx, args, out| subscribers(cx, Kind::Channel, args, out)),
                Meta {
                    summary: "Returns the number of subscribers of each channel on all members.",
                    since: "2.8.0",
                    complexity: "O(N) with N the number of given channels",
                    flags: flag::PUBSUB,
                    args: &[Arg::string("channel").optional().multiple()],
                    ..Meta::BASE
                },
            ),
            sub(
                "shardchannels",
                -2,
                ServerHandler::Later(Place::Here, |cx, args, out| names(cx, Kind::ShardChannel, args, out)),
                Meta {
                    summary: "Returns the shard channels that have subscribers on any member.",
                    since: "7.0.0",
                    complexity: "O(N) with N the number of shard channels with subscribers",
                    flags: flag::PUBSUB,
                    args: &[Arg::pattern("pattern").optional()],
                    ..Meta::BASE
                },
            ),
            sub(
                "shardnumsub",
                -2,
                ServerHandler::Later(Place::Here, |cx, args, out| subscribers(cx, Kind::ShardChannel, args, out)),
                Meta {
                    summary: "Returns the number of subscribers of each shard channel on all members.",
                    since: "7.0.0",
                    complexity: "O(N) with N the number of given shard channels",
                    flags: flag::PUBSUB,
                    args: &[Arg::string("shardchannel").optional().multiple()],
                    ..Meta::BASE
                },
            ),
        ],
    },
    session(
        "punsubscribe",
        -1,
        SessionOp::Unsubscribe(Kind::Pattern),
        Meta {
            summary: "Unsubscribes from patterns, or from all.",
            since: "2.0.0",
            complexity: "O(N) with N the number of patterns",
            flags: flag::SENTINEL,
            args: &[Arg::pattern("pattern").optional().multiple()],
            ..Meta::BASE
        },
    ),
    session(
        "ssubscribe",
        -2,
        SessionOp::Subscribe(Kind::ShardChannel),
        Meta {
            summary: "Subscribes to shard channels.",
            since: "7.0.0",
            complexity: "O(N) with N the number of shard channels",
            keys: SHARD_CHANNELS,
            args: &[Arg::string("shardchannel").multiple()],
            ..Meta::BASE
        },
    ),
    session(
        "subscribe",
        -2,
        SessionOp::Subscribe(Kind::Channel),
        Meta {
            summary: "Subscribes to channels.",
            since: "2.0.0",
            complexity: "O(N) with N the number of channels",
            flags: flag::SENTINEL,
            args: &[Arg::string("channel").multiple()],
            ..Meta::BASE
        },
    ),
    session(
        "sunsubscribe",
        -1,
        SessionOp::Unsubscribe(Kind::ShardChannel),
        Meta {
            summary: "Unsubscribes from shard channels, or from all.",
            since: "7.0.0",
            complexity: "O(N) with N the number of shard channels",
            keys: SHARD_CHANNELS,
            args: &[Arg::string("shardchannel").optional().multiple()],
            ..Meta::BASE
        },
    ),
    session(
        "unsubscribe",
        -1,
        SessionOp::Unsubscribe(Kind::Channel),
        Meta {
            summary: "Unsubscribes from channels, or from all.",
            since: "2.0.0",
            complexity: "O(N) with N the number of channels",
            flags: flag::SENTINEL,
            args: &[Arg::string("channel").optional().multiple()],
            ..Meta::BASE
        },
    ),
];
