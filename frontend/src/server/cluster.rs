//! CLUSTER: shows the group as a cluster of one shard, for clients that follow `-MOVED`.
//!
//! Only if `follower-mode` is `redirect`. Otherwise it replies like Redis without cluster support, because clients do
//! not benefit from connecting to every node.

use quorate_keyspace::args::Args;
use quorate_keyspace::cx::ReadCx;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::slot_of;
use quorate_keyspace::spec::{Arg, Command, Deprecated, Group, Meta, ReadFn, flag};
use quorate_keyspace::trie::Keyed;
use quorate_raft::{GroupStatus, MemberStatus};

use crate::dispatch::facts::{host_port, node_id, shard_id};
use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler, read};

/// The number of hash slots.
const SLOTS: i64 = 16_384;

fn enabled(cx: &ServerCx<'_>) -> Result<(), CmdError> {
    if cx.redirects() {
        return Ok(());
    }
    Err(CmdError::fixed("ERR This instance has cluster support disabled"))
}

fn info<'a>(cx: &'a ServerCx<'_>, _: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        enabled(cx)?;
        let status = cx.group().await;
        let (state, served) = if status.leader.is_some() { ("ok", SLOTS) } else { ("fail", 0) };
        let text = format!(
            "cluster_state:{state}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{served}\r\n\
             cluster_slots_pfail:0\r\ncluster_slots_fail:{}\r\ncluster_known_nodes:{}\r\ncluster_size:1\r\n\
             cluster_current_epoch:{term}\r\ncluster_my_epoch:{term}\r\ncluster_stats_messages_sent:0\r\n\
             cluster_stats_messages_received:0\r\ntotal_cluster_links_buffer_limit_exceeded:0\r\n",
            SLOTS - served,
            status.members.len(),
            term = status.term,
        );
        out.verbatim("txt", text.as_bytes());
        Ok(())
    })
}

fn myid(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    enabled(cx)?;
    out.bulk(cx.facts().node_id.as_bytes());
    Ok(())
}

fn myshardid(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    enabled(cx)?;
    out.bulk(shard_id(&cx.facts().group).as_bytes());
    Ok(())
}

/// All members, the leader first.
fn in_order(status: &GroupStatus) -> Vec<&MemberStatus> {
    let mut members: Vec<&MemberStatus> = status.members.iter().collect();
    members.sort_by_key(|m| (status.leader != Some(m.id), m.id));
    members
}

fn slots<'a>(cx: &'a ServerCx<'_>, _: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        enabled(cx)?;
        let status = cx.group().await;
        if status.leader.is_none() {
            out.array(0);
            return Ok(());
        }
        let members = in_order(&status);
        out.array(1);
        out.array(2 + members.len());
        out.int(0);
        out.int(SLOTS - 1);
        for member in members {
            let (host, port) = host_port(&member.member.client);
            out.array(4);
            out.bulk(host.as_bytes());
            out.int(i64::from(port));
            out.bulk(node_id(&cx.facts().group, member.id).as_bytes());
            out.array(0);
        }
        Ok(())
    })
}

fn shards<'a>(cx: &'a ServerCx<'_>, _: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        enabled(cx)?;
        let status = cx.group().await;
        let members = in_order(&status);
        out.array(1);
        out.map(2);
        out.bulk(b"slots");
        out.array(2);
        out.int(0);
        out.int(SLOTS - 1);
        out.bulk(b"nodes");
        out.array(members.len());
        for member in members {
            write_shard_node(cx, &status, member, out);
        }
        Ok(())
    })
}

fn write_shard_node(cx: &ServerCx<'_>, status: &GroupStatus, member: &MemberStatus, out: &mut ReplyBuf) {
    let (host, port) = host_port(&member.member.client);
    let leads = status.leader == Some(member.id);
    let position = if member.id == status.id { status.applied } else { member.matched };
    out.map(7);
    let mut field = |name: &str, value: &[u8]| {
        out.bulk(name.as_bytes());
        out.bulk(value);
    };
    field("id", node_id(&cx.facts().group, member.id).as_bytes());
    field("ip", host.as_bytes());
    field("endpoint", host.as_bytes());
    field("role", if leads { b"master" } else { b"replica" });
    field("health", if member.healthy == Some(false) { b"failed" } else { b"online" });
    out.bulk(b"port");
    out.int(i64::from(port));
    out.bulk(b"replication-offset");
    out.int(position.unwrap_or(0) as i64);
}

fn nodes<'a>(cx: &'a ServerCx<'_>, _: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        enabled(cx)?;
        let status = cx.group().await;
        let group = &cx.facts().group;
        let master = status.leader.map_or_else(|| "-".to_owned(), |id| node_id(group, id));
        let mut text = String::new();
        for member in in_order(&status) {
            let leads = status.leader == Some(member.id);
            let (_, peer_port) = host_port(&member.member.peer);
            text.push_str(&format!(
                "{} {}@{peer_port} {}{} {} 0 0 {} {}{}\n",
                node_id(group, member.id),
                member.member.client,
                if member.id == status.id { "myself," } else { "" },
                if leads { "master" } else { "slave" },
                if leads { "-" } else { &master },
                status.term,
                if member.healthy == Some(false) { "disconnected" } else { "connected" },
                if leads { " 0-16383" } else { "" },
            ));
        }
        out.verbatim("txt", text.as_bytes());
        Ok(())
    })
}

fn links(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    enabled(cx)?;
    out.array(0);
    Ok(())
}

fn keyslot(cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    enabled(cx)?;
    out.int(i64::from(slot_of(args.next()?)));
    Ok(())
}

fn slot_arg(args: &mut Args<'_>) -> Result<u16, CmdError> {
    let slot = args.int_in(0, SLOTS - 1, CmdError::fixed("ERR Invalid slot"))?;
    Ok(slot as u16)
}

fn count_in_slot(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.int(cx.iter_slot(slot_arg(args)?).count() as i64);
    Ok(())
}

fn keys_in_slot(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let slot = slot_arg(args)?;
    let count = args.int_in(0, i64::MAX, CmdError::fixed("ERR Invalid number of keys"))?;
    let keys: Vec<&[u8]> =
        cx.iter_slot(slot).take(usize::try_from(count).unwrap_or(usize::MAX)).map(|item| item.key()).collect();
    out.array(keys.len());
    for key in keys {
        out.bulk(key);
    }
    Ok(())
}

fn read_slot<'a>(
    cx: &'a ServerCx<'_>,
    run: ReadFn,
    args: &'a [&'a [u8]],
    out: &'a mut ReplyBuf,
) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        enabled(cx)?;
        read(cx, run, args, 2, out).await
    })
}

fn cluster_help(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    enabled(cx)?;
    out.help(
        "CLUSTER",
        &[
            "COUNTKEYSINSLOT <slot>",
            "    Return the number of keys in <slot>.",
            "GETKEYSINSLOT <slot> <count>",
            "    Return up to <count> keys from <slot>.",
            "INFO",
            "    Return the state of the cluster.",
            "KEYSLOT <key>",
            "    Return the slot that <key> hashes to.",
            "LINKS",
            "    List the cluster bus links; always empty.",
            "MYID",
            "    Return the id of this node.",
            "MYSHARDID",
            "    Return the id of this node's shard.",
            "NODES",
            "    List the nodes in the format of Redis' nodes.conf.",
            "SHARDS",
            "    Return the shards with their slots and nodes.",
            "SLOTS",
            "    Return the slot ranges with the nodes that serve them.",
        ],
    );
    Ok(())
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[Command {
    meta: Meta {
        name: "cluster",
        summary: "Container for cluster commands.",
        since: "3.0.0",
        group: Group::Cluster,
        complexity: "Depends on the subcommand.",
        arity: -2,
        ..Meta::BASE
    },
    handler: ServerHandler::Container,
    subcommands: &[
        Command {
            meta: Meta {
                name: "countkeysinslot",
                summary: "Returns the number of keys in a slot.",
                since: "3.0.0",
                group: Group::Cluster,
                arity: 3,
                flags: flag::STALE,
                args: &[Arg::int("slot")],
                ..Meta::BASE
            },
            handler: ServerHandler::Later(Place::Leader, |cx, args, out| read_slot(cx, count_in_slot, args, out)),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "getkeysinslot",
                summary: "Returns keys from a slot, up to a maximum count.",
                since: "3.0.0",
                group: Group::Cluster,
                complexity: "O(N) with N the number of requested keys",
                arity: 4,
                flags: flag::STALE,
                args: &[Arg::int("slot"), Arg::int("count")],
                tips: &["nondeterministic_output"],
                ..Meta::BASE
            },
            handler: ServerHandler::Later(Place::Leader, |cx, args, out| read_slot(cx, keys_in_slot, args, out)),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "help",
                summary: "Lists the subcommands with a description of each.",
                since: "5.0.0",
                group: Group::Cluster,
                arity: 2,
                flags: flag::LOADING | flag::STALE,
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, cluster_help),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "info",
                summary: "Returns the state of the cluster.",
                since: "3.0.0",
                group: Group::Cluster,
                arity: 2,
                flags: flag::STALE,
                tips: &["nondeterministic_output"],
                ..Meta::BASE
            },
            handler: ServerHandler::Later(Place::Here, info),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "keyslot",
                summary: "Returns the slot that a key hashes to.",
                since: "3.0.0",
                group: Group::Cluster,
                complexity: "O(N) with N the length of the key",
                arity: 3,
                flags: flag::STALE,
                args: &[Arg::string("key")],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, keyslot),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "links",
                summary: "Lists the cluster bus links; always empty.",
                since: "7.0.0",
                group: Group::Cluster,
                complexity: "O(N) with N the number of nodes",
                arity: 2,
                flags: flag::STALE,
                tips: &["nondeterministic_output"],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, links),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "myid",
                summary: "Returns the id of this node.",
                since: "3.0.0",
                group: Group::Cluster,
                arity: 2,
                flags: flag::STALE,
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, myid),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "myshardid",
                summary: "Returns the id of this node's shard.",
                since: "7.2.0",
                group: Group::Cluster,
                arity: 2,
                flags: flag::STALE,
                tips: &["nondeterministic_output"],
                ..Meta::BASE
            },
            handler: ServerHandler::Now(Place::Here, myshardid),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "nodes",
                summary: "Lists the nodes in the format of Redis' nodes.conf.",
                since: "3.0.0",
                group: Group::Cluster,
                complexity: "O(N) with N the number of nodes",
                arity: 2,
                flags: flag::STALE,
                tips: &["nondeterministic_output"],
                ..Meta::BASE
            },
            handler: ServerHandler::Later(Place::Here, nodes),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "shards",
                summary: "Returns the shards with their slots and nodes.",
                since: "7.0.0",
                group: Group::Cluster,
                complexity: "O(N) with N the number of nodes",
                arity: 2,
                flags: flag::LOADING | flag::STALE,
                tips: &["nondeterministic_output"],
                ..Meta::BASE
            },
            handler: ServerHandler::Later(Place::Here, shards),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "slots",
                summary: "Returns the slot ranges with the nodes that serve them.",
                since: "3.0.0",
                group: Group::Cluster,
                complexity: "O(N) with N the number of nodes",
                arity: 2,
                flags: flag::LOADING | flag::STALE,
                tips: &["nondeterministic_output"],
                history: &[
                    ("4.0.0", "Returns the ids of the nodes."),
                    ("7.0.0", "Returns further metadata of each node."),
                ],
                deprecated: Some(Deprecated { since: "7.0.0", replaced_by: "`CLUSTER SHARDS`" }),
                ..Meta::BASE
            },
            handler: ServerHandler::Later(Place::Here, slots),
            subcommands: &[],
        },
    ],
}];
