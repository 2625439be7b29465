//! ROLE and FAILOVER, and commands that automatic elections make unnecessary.

use quorate_keyspace::args::{Args, is};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Arg, Command, Deprecated, Group, Meta, acl, flag};
use quorate_raft::{ChangeError, GroupStatus, MemberStatus, Role};

use crate::dispatch::facts::host_port;
use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler};

/// A master replies with its replicas, a replica with its master; offsets are log indexes.
fn role<'a>(cx: &'a ServerCx<'_>, _: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let status = cx.group().await;
        if cx.is_master(status.role == Role::Leader) {
            role_of_master(cx, &status, out);
        } else {
            role_of_replica(&status, out);
        }
        Ok(())
    })
}

fn role_of_master(cx: &ServerCx<'_>, status: &GroupStatus, out: &mut ReplyBuf) {
    out.array(3);
    out.bulk(b"master");
    out.int(status.applied.unwrap_or(0) as i64);
    let replicas = replicas(cx, status);
    out.array(replicas.len());
    for member in replicas {
        let (host, port) = host_port(&member.member.client);
        out.array(3);
        out.bulk(host.as_bytes());
        out.bulk_int(i64::from(port));
        out.bulk_int(member.matched.unwrap_or(0) as i64);
    }
}

/// The members that a leader reports as its replicas. Others have none.
pub(super) fn replicas<'a>(cx: &ServerCx<'_>, status: &'a GroupStatus) -> Vec<&'a MemberStatus> {
    let leads = status.role == Role::Leader;
    let witnesses = cx.witnesses();
    let is_replica = |m: &&MemberStatus| m.id != status.id && m.healthy != Some(false) && !witnesses.contains(&m.id);
    status.members.iter().filter(|m| leads && is_replica(m)).collect()
}

fn role_of_replica(status: &GroupStatus, out: &mut ReplyBuf) {
    let leader = status.leader.and_then(|id| status.members.iter().find(|m| m.id == id));
    let (host, port) = leader.map_or(("", 0), |m| host_port(&m.member.client));
    out.array(5);
    out.bulk(b"slave");
    out.bulk(host.as_bytes());
    out.int(i64::from(port));
    out.bulk(if leader.is_some() { b"connected" } else { b"connect" });
    out.int(status.applied.unwrap_or(0) as i64);
}

fn replicaof(_cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    if is(args.next()?, "no") && is(args.next()?, "one") {
        out.ok();
        return Ok(());
    }
    Err(CmdError::fixed(
        "ERR the members of a cluster elect their leader. To add a member, run 'quorate member add'; to transfer \
         leadership, use FAILOVER",
    ))
}

/// FAILOVER [TO host port [FORCE]] [ABORT] [TIMEOUT ms]: transfers leadership.
fn failover<'a>(
    cx: &'a ServerCx<'_>,
    args: &'a [&'a [u8]],
    out: &'a mut ReplyBuf,
) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let mut rest = Args::new(args, 1);
        let mut to = None;
        while let Some(word) = rest.optional() {
            match word {
                w if is(w, "to") && rest.remaining() >= 2 => to = Some((rest.next()?, rest.next()?)),
                w if is(w, "force") && to.is_some() => {}
                w if is(w, "timeout") && !rest.is_empty() => {
                    rest.int_in(1, i64::MAX, CmdError::fixed("ERR FAILOVER timeout must be greater than 0"))?;
                }
                w if is(w, "abort") && args.len() == 2 => return Err(CmdError::fixed("ERR No failover in progress.")),
                _ => return Err(CmdError::SYNTAX),
            }
        }
        let target = match to {
            None => None,
            Some((host, port)) => Some(find_member(&cx.group().await, host, port)?),
        };
        cx.executor()?.group().transfer(target).await.map_err(refused)?;
        out.ok();
        Ok(())
    })
}

/// The reply if the group refuses a change.
pub(super) fn refused(error: ChangeError) -> CmdError {
    CmdError::new(format!("ERR {error}"))
}

fn find_member(status: &GroupStatus, host: &[u8], port: &[u8]) -> Result<u64, CmdError> {
    const NOT_A_MEMBER: CmdError = CmdError::fixed("ERR FAILOVER target HOST and PORT is not a replica.");
    let port = parse_int(port).ok_or(CmdError::NOT_INTEGER)?;
    let found = status.members.iter().find(|m| {
        let (its_host, its_port) = host_port(&m.member.client);
        its_host.as_bytes().eq_ignore_ascii_case(host) && i64::from(its_port) == port
    });
    found.map(|m| m.id).ok_or(NOT_A_MEMBER)
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[
    Command {
        meta: Meta {
            name: "failover",
            summary: "Transfers leadership to another member.",
            since: "6.2.0",
            group: Group::Server,
            arity: -1,
            flags: flag::ADMIN | flag::NOSCRIPT | flag::STALE,
            args: &[
                Arg::block("target", &[Arg::string("host"), Arg::int("port"), Arg::word("force", "FORCE").optional()])
                    .token("TO")
                    .optional(),
                Arg::word("abort", "ABORT").optional(),
                Arg::int("milliseconds").token("TIMEOUT").optional(),
            ],
            ..Meta::BASE
        },
        handler: ServerHandler::Later(Place::Leader, failover),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "replicaof",
            summary: "Accepts only NO ONE, without effect: elections decide which member leads.",
            since: "5.0.0",
            group: Group::Server,
            arity: 3,
            flags: flag::NO_ASYNC_LOADING | flag::ADMIN | flag::NOSCRIPT | flag::STALE,
            args: &[Arg::one_of(
                "args",
                &[
                    Arg::block("host-port", &[Arg::string("host"), Arg::int("port")]),
                    Arg::block("no-one", &[Arg::word("no", "NO"), Arg::word("one", "ONE")]),
                ],
            )],
            ..Meta::BASE
        },
        handler: ServerHandler::Now(Place::Here, replicaof),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "role",
            summary: "Returns this member's replication role.",
            since: "2.8.12",
            group: Group::Server,
            arity: 1,
            flags: flag::NOSCRIPT | flag::LOADING | flag::STALE | flag::FAST,
            acl: acl::ADMIN | acl::DANGEROUS,
            ..Meta::BASE
        },
        handler: ServerHandler::Later(Place::Here, role),
        subcommands: &[],
    },
    Command {
        meta: Meta {
            name: "slaveof",
            summary: "Accepts only NO ONE, without effect: elections decide which member leads.",
            group: Group::Server,
            arity: 3,
            flags: flag::NO_ASYNC_LOADING | flag::ADMIN | flag::NOSCRIPT | flag::STALE,
            args: &[Arg::one_of(
                "args",
                &[
                    Arg::block("host-port", &[Arg::string("host"), Arg::int("port")]),
                    Arg::block("no-one", &[Arg::word("no", "NO"), Arg::word("one", "ONE")]),
                ],
            )],
            deprecated: Some(Deprecated { since: "5.0.0", replaced_by: "`REPLICAOF`" }),
            ..Meta::BASE
        },
        handler: ServerHandler::Now(Place::Here, replicaof),
        subcommands: &[],
    },
];
