//! CLUSTER: shows a tenant with one shard as a primary with replicas. With several, each member is the master of the
//! buckets that it leads. Clients expect one role for each address, so only members that lead no shard appear as
//! replicas. Without those, a client could learn of a single master, and be lost when that dies.
//!
//! Only on `cluster-client-port`, or with `cluster-enabled` or `follower-mode redirect`. Otherwise it replies like
//! Redis without cluster support, because some plain clients probe with CLUSTER NODES.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_common::config::ReadMode;
use quorate_keyspace::args::Args;
use quorate_keyspace::base::buckets::slot_ranges;
use quorate_keyspace::commands::slots::cluster_scan;
use quorate_keyspace::cx::ReadCx;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Arg, Command, Deprecated, Group, KeySpec, Meta, ReadFn, Sharding, acl, flag, key};
use quorate_keyspace::trie::Keyed;
use quorate_keyspace::{ALL_BUCKETS, Buckets, View, level};
use quorate_raft::{GroupStatus, MemberId, ReplicaRole};
use quorate_shard::shard::executor::Executor;
use quorate_shard::shard::roster::{Listed, Presence};
use quorate_shard::tenant::Router;

use super::slot_stats::slot_stats;
use crate::context::LOADING;
use crate::dispatch::facts::{host_port, node_id, shard_id};
use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler, read};
use crate::masters::master_of;

/// The number of hash slots.
const SLOTS: i64 = 16_384;

fn enabled(cx: &ServerCx<'_>) -> Result<(), CmdError> {
    // A member that forwards a command may have received it on another port.
    if cx.cluster_enabled() || cx.caller.is_none() && cx.settings.cluster_client_port().is_some() {
        return Ok(());
    }
    Err(CmdError::fixed("ERR This instance has cluster support disabled"))
}

fn info<'a>(cx: &'a ServerCx<'_>, _: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        enabled(cx)?;
        let status = cx.group().await;
        let routes = cx.routes();
        // GLIDE scans a master again if its epoch has changed, and otherwise assumes that its slots have not.
        let changes =
            |(shard, _): &(&Arc<Executor>, _)| shard.group().term() + shard.engine().known(View::layout).moves;
        let shards = routes.as_ref().filter(|_| cx.redirects()).map(|routes| routes.shards()).unwrap_or_default();
        let term = status.term + shards.iter().map(changes).sum::<u64>();
        let has_leaders = routes.as_ref().map_or(status.leader.is_some(), |routes| routes.have_leaders());
        let nodes = Nodes::list(cx).await;
        let size = nodes.buckets.iter().filter(|buckets| **buckets != 0).count().max(1);
        let (state, served) = if has_leaders { ("ok", SLOTS) } else { ("fail", 0) };
        let text = format!(
            "cluster_state:{state}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{served}\r\n\
             cluster_slots_pfail:0\r\ncluster_slots_fail:{}\r\ncluster_known_nodes:{}\r\ncluster_size:{size}\r\n\
             cluster_current_epoch:{term}\r\ncluster_my_epoch:{term}\r\ncluster_stats_messages_sent:0\r\n\
             cluster_stats_messages_received:0\r\ntotal_cluster_links_buffer_limit_exceeded:0\r\n",
            SLOTS - served,
            status.members.len().max(nodes.members.len()),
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

/// The nodes of the cluster.
struct Nodes {
    status: GroupStatus,
    /// The primary comes first. Other members that stop are left out.
    members: Vec<Listed>,
    /// The buckets of each master. The members after these are replicas.
    buckets: Vec<Buckets>,
    /// For each member with a read replica of a shard, the leader of the first such shard. Other replicas count for the
    /// first master.
    followed: BTreeMap<MemberId, MemberId>,
    group: String,
}

impl Nodes {
    /// Without a leader that responds, the first member that serves counts as the primary, so that the slots always
    /// have an owner. It forwards or redirects commands once the election is over.
    async fn of(cx: &ServerCx<'_>) -> Result<Self, CmdError> {
        enabled(cx)?;
        cx.caller.inspect(|client| client.update(|view| view.knows_cluster = true));
        let nodes = Self::list(cx).await;
        if cx.redirects() && !nodes.members.is_empty() {
            let ids = nodes.members.iter().map(|member| member.status.id);
            cx.masters.note_list(ids.zip(nodes.buckets.iter().copied()).collect());
        }
        Ok(nodes)
    }

    async fn list(cx: &ServerCx<'_>) -> Self {
        let (status, group) = (cx.group().await, cx.facts().group.clone());
        // The member that answers must list itself.
        let without = |witnesses: BTreeSet<MemberId>, status: &GroupStatus| {
            let mut members = cx.members(status);
            members.retain(|member| member.status.id == status.id || !witnesses.contains(&member.status.id));
            members
        };
        let mut members = without(cx.witnesses(), &status);
        // Other clients may send each command to any member.
        let routes = cx.routes().filter(|_| cx.redirects());
        let mut masters = Vec::new();
        let mut followed = BTreeMap::new();
        for (shard, buckets) in routes.iter().flat_map(|routes| routes.shards()) {
            let master = master_of(shard);
            masters.push((master, buckets));
            let placed = shard.group().placement().replicas.into_keys();
            for id in placed.filter(|id| shard.group().role_of(*id) == Some(ReplicaRole::ReadReplica)) {
                followed.entry(id).or_insert(master);
            }

            // A tenant's primary group is not on all members that have its shards.
            let of_shard = shard.group().status().await;
            let mut witnesses = shard.group().witnesses();
            // A witness leads only for a moment, but the slots must have an owner.
            witnesses.remove(&master);
            members.extend(without(witnesses, &of_shard));
        }
        members.sort_by_key(|member| member.status.id);
        members.dedup_by_key(|member| member.status.id);
        for Listed { status, .. } in &mut members {
            status.member.client = cx.address_for(cx.caller, status.id, &status.member.client);
            if !cx.controls_member() {
                status.member.peer.clear();
            }
        }
        if !masters.is_empty() {
            let led = |member: &Listed| {
                masters.iter().filter(|(id, _)| *id == member.status.id).fold(0, |all, (_, more)| all | more)
            };
            members.retain(|member| member.serves() || led(member) != 0 || member.status.id == status.id);
            members.sort_by_key(|member| led(member) == 0);
            let masters = members.iter().filter(|member| led(member) != 0).count().max(1);
            return Self { buckets: members.iter().take(masters).map(led).collect(), followed, status, members, group };
        }
        let leads = |member: &Listed| status.leader == Some(member.status.id) && member.presence != Presence::Down;
        members
            .retain(|member| member.presence != Presence::Stopping || leads(member) || member.status.id == status.id);
        let primary = members.iter().position(leads).or_else(|| members.iter().position(Listed::serves));
        if let Some(primary) = primary {
            members[..=primary].rotate_right(1);
        }
        Self { status, members, buckets: vec![ALL_BUCKETS], followed, group }
    }

    fn id(&self, member: &Listed) -> String {
        node_id(&self.group, member.status.id)
    }

    /// The master at this position, and its replicas.
    fn shard(&self, at: usize) -> impl Iterator<Item = &Listed> {
        self.members.get(at).into_iter().chain(self.replicas_of(at).map(|replica| &self.members[replica]))
    }

    /// The positions of the replicas of the master at this position.
    fn replicas_of(&self, master: usize) -> impl Iterator<Item = usize> {
        (self.buckets.len()..self.members.len()).filter(move |at| self.master_at(*at) == master)
    }

    /// The position of the master of the replica at this position.
    fn master_at(&self, replica: usize) -> usize {
        let followed = self.followed.get(&self.members[replica].status.id);
        let mut masters = self.members.iter().take(self.buckets.len());
        masters.position(|master| Some(&master.status.id) == followed).unwrap_or(0)
    }

    /// The line of the member at this position in CLUSTER NODES.
    fn line(&self, at: usize) -> String {
        let member = &self.members[at];
        let (is_down, buckets) = (member.presence == Presence::Down, self.buckets.get(at));
        let ranges =
            slot_ranges(buckets.copied().unwrap_or(0)).map(|range| format!(" {}-{}", range.start(), range.end()));
        format!(
            "{} {}@{} {}{}{} {} 0 0 {} {}{}",
            self.id(member),
            member.status.member.client,
            host_port(&member.status.member.peer).1,
            if member.status.id == self.status.id { "myself," } else { "" },
            if buckets.is_some() { "master" } else { "slave" },
            if is_down { ",fail" } else { "" },
            if buckets.is_some() { "-".to_owned() } else { self.id(&self.members[self.master_at(at)]) },
            self.status.term,
            if is_down { "disconnected" } else { "connected" },
            ranges.collect::<String>(),
        )
    }
}

fn slots<'a>(cx: &'a ServerCx<'_>, _: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let nodes = Nodes::of(cx).await?;
        nodes.members.first().ok_or(LOADING)?;
        let ranges = nodes
            .buckets
            .iter()
            .enumerate()
            .flat_map(|(at, buckets)| slot_ranges(*buckets).map(move |range| (range, at)));
        let mut ranges: Vec<_> = ranges.collect();
        ranges.sort_by_key(|(range, _)| *range.start());
        out.array(ranges.len());
        for (range, at) in ranges {
            let members: Vec<_> =
                nodes.shard(at).enumerate().filter(|(nth, member)| *nth == 0 || member.serves()).collect();
            out.array(2 + members.len());
            out.int(i64::from(*range.start()));
            out.int(i64::from(*range.end()));
            for (_, member) in members {
                let (host, port) = host_port(&member.status.member.client);
                out.array(4);
                out.bulk(host.as_bytes());
                out.int(i64::from(port));
                out.bulk(nodes.id(member).as_bytes());
                out.array(0);
            }
        }
        Ok(())
    })
}

fn shards<'a>(cx: &'a ServerCx<'_>, _: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let nodes = Nodes::of(cx).await?;
        out.array(nodes.buckets.len());
        for (at, buckets) in nodes.buckets.iter().enumerate() {
            out.map(2);
            out.bulk(b"slots");
            out.array(2 * slot_ranges(*buckets).count());
            slot_ranges(*buckets)
                .flat_map(|range| [*range.start(), *range.end()])
                .for_each(|slot| out.int(slot.into()));
            out.bulk(b"nodes");
            out.array(nodes.shard(at).count());
            nodes.shard(at).enumerate().for_each(|(nth, member)| write_shard_node(&nodes, member, nth == 0, out));
        }
        Ok(())
    })
}

fn write_shard_node(nodes: &Nodes, member: &Listed, is_primary: bool, out: &mut ReplyBuf) {
    let (host, port) = host_port(&member.status.member.client);
    let position = if member.status.id == nodes.status.id { nodes.status.applied } else { member.status.matched };
    out.map(7 + usize::from(member.profile.zone.is_some()));
    let mut field = |name: &str, value: &str| {
        out.bulk(name.as_bytes());
        out.bulk(value.as_bytes());
    };
    field("id", &nodes.id(member));
    field("ip", host);
    field("endpoint", host);
    field("role", if is_primary { "master" } else { "replica" });
    field("health", if is_primary || member.serves() { "online" } else { "failed" });
    if let Some(zone) = &member.profile.zone {
        field("availability-zone", zone);
    }
    out.bulk(b"port");
    out.int(i64::from(port));
    out.bulk(b"replication-offset");
    out.int(position.unwrap_or(0) as i64);
}

fn nodes<'a>(cx: &'a ServerCx<'_>, _: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let nodes = Nodes::of(cx).await?;
        let text: String = (0..nodes.members.len()).map(|at| nodes.line(at) + "\n").collect();
        out.verbatim("txt", text.as_bytes());
        Ok(())
    })
}

fn replicas<'a>(
    cx: &'a ServerCx<'_>,
    args: &'a [&'a [u8]],
    out: &'a mut ReplyBuf,
) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let nodes = Nodes::of(cx).await?;
        match nodes.members.iter().position(|member| nodes.id(member).as_bytes() == args[2]) {
            None => return Err(CmdError::new(format!("ERR Unknown node {}", args[2].escape_ascii()))),
            Some(at) if at >= nodes.buckets.len() => {
                return Err(CmdError::fixed("ERR The specified node is not a master"));
            }
            Some(master) => {
                out.array(nodes.replicas_of(master).count());
                nodes.replicas_of(master).for_each(|at| out.bulk(nodes.line(at).as_bytes()));
            }
        }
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
    let colocation = cx.router().map(Router::colocation).unwrap_or_default();
    out.int(i64::from(colocation.slot_of(args.next()?)));
    Ok(())
}

fn slot_arg(args: &mut Args<'_>) -> Result<u16, CmdError> {
    let slot = args.int_in(0, SLOTS - 1, CmdError::fixed("ERR Invalid slot"))?;
    Ok(slot as u16)
}

fn count_in_slot(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.int(cx.items_of_slot(slot_arg(args)?).count() as i64);
    Ok(())
}

fn keys_in_slot(cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let slot = slot_arg(args)?;
    let count = args.int_in(0, i64::MAX, CmdError::fixed("ERR Invalid number of keys"))?;
    let items = cx.items_of_slot(slot).take(usize::try_from(count).unwrap_or(usize::MAX));
    let keys: Vec<Vec<u8>> = items.map(|item| item.key().to_vec()).collect();
    out.array(keys.len());
    for key in keys {
        out.bulk(&key);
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
            "REPLICAS <node-id>",
            "    List the replicas of the primary.",
            "SHARDS",
            "    Return the shards with their slots and nodes.",
            "SLOT-STATS (SLOTSRANGE <first> <last>|ORDERBY KEY-COUNT [LIMIT <count>] [ASC|DESC])",
            "    Return the number of keys in each of these slots.",
            "SLOTS",
            "    Return the slot ranges with the nodes that serve them.",
        ],
    );
    Ok(())
}

pub(super) static SCAN: &[Command<ServerHandler>] = &[Command {
    meta: Meta {
        name: "clusterscan",
        summary: "Iterates over the keys of all shards, with a cursor that names its slot. From Valkey.",
        since: "9.1.0",
        group: Group::Cluster,
        complexity: "O(1) for each call, O(N) for a complete iteration over N keys",
        arity: -2,
        level: level::VALKEY,
        flags: flag::READONLY | flag::TOUCHES_ARBITRARY_KEYS,
        acl: acl::KEYSPACE,
        keys: &[KeySpec::one(key::NOT_KEY)],
        args: &[
            Arg::string("cursor"),
            Arg::pattern("pattern").token("MATCH").optional(),
            Arg::int("count").token("COUNT").optional(),
            Arg::string("type").token("TYPE").optional(),
            Arg::int("slot").token("SLOT").optional(),
        ],
        tips: &["nondeterministic_output", "request_policy:special", "response_policy:special"],
        sharding: Sharding::TaggedCursor,
        ..Meta::BASE
    },
    handler: ServerHandler::Later(Place::Leader, |cx, args, out| Box::pin(scan(cx, args, out))),
    subcommands: &[],
}];

/// CLUSTERSCAN, on the leader of the cursor's shard.
async fn scan(cx: &ServerCx<'_>, args: &[&[u8]], out: &mut ReplyBuf) -> Result<(), CmdError> {
    let shard = cx.executor()?;
    if shard.group().is_leader() && shard.engine().with(View::has_locks) {
        shard.prepare_listing(ReadMode::Quorum).await?;
    }
    read(cx, cluster_scan, args, 1, out).await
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
                sharding: Sharding::SlotArgument,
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
                sharding: Sharding::SlotArgument,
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
                name: "replicas",
                summary: "Lists the replicas of the primary in the format of CLUSTER NODES.",
                since: "5.0.0",
                group: Group::Cluster,
                arity: 3,
                flags: flag::ADMIN | flag::STALE,
                tips: &["nondeterministic_output"],
                args: &[Arg::string("node-id")],
                ..Meta::BASE
            },
            handler: ServerHandler::Later(Place::Here, replicas),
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
                name: "slaves",
                summary: "Lists the replicas of the primary in the format of CLUSTER NODES.",
                since: "3.0.0",
                group: Group::Cluster,
                arity: 3,
                flags: flag::ADMIN | flag::STALE,
                tips: &["nondeterministic_output"],
                args: &[Arg::string("node-id")],
                deprecated: Some(Deprecated { since: "5.0.0", replaced_by: "`CLUSTER REPLICAS`" }),
                ..Meta::BASE
            },
            handler: ServerHandler::Later(Place::Here, replicas),
            subcommands: &[],
        },
        Command {
            meta: Meta {
                name: "slot-stats",
                summary: "Returns the number of keys in a range of slots, or in the fullest slots.",
                since: "8.0.0",
                group: Group::Cluster,
                complexity: "O(N) with N the number of slots",
                arity: -4,
                level: level::VALKEY,
                flags: flag::STALE,
                args: &[Arg::string("filter").multiple()],
                tips: &["nondeterministic_output", "request_policy:all_shards"],
                ..Meta::BASE
            },
            handler: ServerHandler::Later(Place::Here, |cx, args, out| {
                Box::pin(async move {
                    enabled(cx)?;
                    slot_stats(cx, args, out).await
                })
            }),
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
