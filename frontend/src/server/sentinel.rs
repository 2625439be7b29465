//! The commands of the Sentinel port, apart from those about the connection.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_keyspace::acl::{Definition, Request};
use quorate_keyspace::args::{Args, is};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::spec::{Command, Group, Meta, acl, flag};
use quorate_shard::shard::roster::Listed;
use quorate_shard::tenant::{Tenant, node_id};

use super::group::refused;
use super::{REDIS_VERSION, catalog_of};
use crate::context::LOADING;
use crate::dispatch::facts::host_port;
use crate::dispatch::{BoxFuture, NowFn, Place, ServerCx, ServerHandler, SessionOp};
use crate::sentinel::{Topology, has_port, services};

const NO_MASTER: CmdError = CmdError::fixed("ERR No such master with that name");
const NOT_NEEDED: CmdError = CmdError::fixed(
    "ERR this subcommand is not needed, and nothing was changed: the members elect their leader themselves. Use 'quorate \
     member' to add or remove members, and the settings that begin with 'sentinel-'",
);
const NEEDS_PASSWORD: CmdError = CmdError::fixed(
    "ERR SENTINEL FAILOVER needs a password on this port, and nothing was changed: authenticate as a user that may run \
     it, set 'sentinel-requirepass', or send FAILOVER to the leader",
);
const NO_TRACKING: CmdError = CmdError::fixed("ERR the Sentinel port has no keys to track: use the client port");

/// The subcommands of SENTINEL in Redis and Valkey. ACL rules can name them.
pub(super) const SUBCOMMANDS: [&str; 25] = [
    "ckquorum",
    "config",
    "debug",
    "failover",
    "flushconfig",
    "get-master-addr-by-name",
    "get-primary-addr-by-name",
    "help",
    "info-cache",
    "is-master-down-by-addr",
    "is-primary-down-by-addr",
    "master",
    "masters",
    "monitor",
    "myid",
    "pending-scripts",
    "primaries",
    "primary",
    "remove",
    "replicas",
    "reset",
    "sentinels",
    "set",
    "simulate-failure",
    "slaves",
];
const CATEGORIES: u32 = acl::ADMIN | acl::DANGEROUS | acl::SLOW;

/// Whether a user may run at least one subcommand of SENTINEL.
pub(crate) fn may_run_sentinel(user: &Definition) -> bool {
    SUBCOMMANDS.iter().any(|sub| {
        let args: [&[u8]; 2] = [b"sentinel", sub.as_bytes()];
        user.check(&Request { args: &args, flags: 0, categories: CATEGORIES, keys: Vec::new() }).is_ok()
    })
}

type Fields = Vec<(&'static str, String)>;

/// Clients ask for all services when they connect, so the leader of a tenant that has one is not woken to confirm it.
async fn listed(tenant: Arc<Tenant>) -> Result<Fields, CmdError> {
    let known = match tenant.ready().filter(|_| tenant.may_sleep()) {
        Some(router) => Topology::of(&tenant, router.primary().group().status().await),
        None => None,
    };
    let topology = match known.filter(|known| known.master.serves() && known.status.cut_off.is_none()) {
        Some(known) => known,
        None if tenant.may_sleep() => return Err(NO_MASTER),
        None => Topology::confirmed(&tenant).await?,
    };
    Ok(master(&tenant, &topology))
}

fn sentinel<'a>(
    cx: &'a ServerCx<'_>,
    args: &'a [&'a [u8]],
    out: &'a mut ReplyBuf,
) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let name = args.get(2).and_then(|name| std::str::from_utf8(name).ok());
        let named = name.and_then(|name| cx.member().tenants.get(name)).filter(has_port);
        let tenant = named.as_ref().unwrap_or(cx.accounts());
        let own_name = tenant.settings.sentinel_master_name();
        let sub = String::from_utf8_lossy(args[1]).to_ascii_lowercase();
        let named = async |name: &[u8]| match name == own_name.as_bytes() {
            true => Topology::confirmed(tenant).await,
            false => Err(NO_MASTER),
        };
        match (sub.as_str(), &args[2..]) {
            ("get-master-addr-by-name" | "get-primary-addr-by-name", [name]) if *name != own_name.as_bytes() => {
                out.null_array();
            }
            ("get-master-addr-by-name" | "get-primary-addr-by-name", [name]) => {
                let topology = named(name).await?;
                let (host, port) = host_port(&topology.master.status.member.client);
                out.array(2);
                out.bulk(host.as_bytes());
                out.bulk_int(i64::from(port));
            }
            ("masters" | "primaries", []) => {
                let mut all = join_all(services(cx).map(listed).collect::<Vec<_>>()).await;
                if all.iter().all(Result::is_err) {
                    return all.swap_remove(0).map(drop);
                }
                write_all(all.into_iter().flatten().collect(), out);
            }
            ("master" | "primary", [name]) => write(&master(tenant, &named(name).await?), out),
            ("replicas" | "slaves", [name]) => {
                let topology = named(name).await?;
                write_all(topology.replicas().map(|member| replica(tenant, &topology, member)).collect(), out);
            }
            ("sentinels", [name]) => {
                let describe = |(member, address): (&Listed, &str)| {
                    let id = node_id(&tenant.facts().group, member.status.id);
                    instance(tenant, &id, address, "sentinel", member)
                };
                write_all(named(name).await?.sentinels().map(describe).collect(), out);
            }
            ("ckquorum", [name]) => {
                let topology = named(name).await.map_err(|error| match *name == own_name.as_bytes() {
                    true => CmdError::new(format!("NOQUORUM {}", error.text().split_once(' ').unwrap_or_default().1)),
                    false => error,
                })?;
                let usable = topology.members.iter().filter(|member| member.serves() && member.status.voter).count();
                out.simple(&format!("OK {usable} usable Sentinels. Quorum and failover authorization can be reached"));
            }
            ("myid", []) => out.bulk(tenant.facts().node_id.as_bytes()),
            ("failover", [_]) if cx.caller.is_none_or(|client| cx.is_anonymous(client)) => return Err(NEEDS_PASSWORD),
            ("failover", [name]) => failover(tenant, &named(name).await?, out).await?,
            ("pending-scripts", []) => out.array(0),
            ("help", []) => out.help("SENTINEL", HELP),
            ("config" | "debug" | "flushconfig" | "monitor" | "remove" | "reset" | "set" | "simulate-failure", _)
            | ("info-cache" | "is-master-down-by-addr" | "is-primary-down-by-addr", _) => return Err(NOT_NEEDED),
            _ => return Err(CmdError::subcommand_syntax("SENTINEL", args[1])),
        }
        Ok(())
    })
}

/// Names the successor, because a request that is forwarded again must not cause a second transfer.
async fn failover(tenant: &Tenant, topology: &Topology, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let executor = tenant.ready().ok_or(LOADING)?.primary();
    let successor = tenant.roster.successor(executor, &topology.status);
    let successor = &successor.ok_or(CmdError::fixed("NOGOODSLAVE No suitable replica to promote"))?.status;
    let (host, port) = host_port(&successor.member.client);
    let command = ["FAILOVER", "TO", host, &port.to_string()].map(|word| Bytes::from(word.to_owned()));
    match executor.run_on_leader(Proto::Resp2, 0, &command).await? {
        Some(reply) => out.raw(&reply),
        None => executor.group().transfer(Some(successor.id)).await.map(|_| out.ok()).map_err(refused)?,
    }
    Ok(())
}

const HELP: &[&str] = &[
    "CKQUORUM <name>",
    "    Check that a majority of the voters responds.",
    "FAILOVER <name>",
    "    Transfer leadership to another voter. Needs a password.",
    "GET-MASTER-ADDR-BY-NAME <name>",
    "    Return the host and the port of the leader.",
    "MASTER <name>, MASTERS",
    "    Describe the leader.",
    "MYID",
    "    Return the id of this member.",
    "REPLICAS <name>",
    "    Describe the other members.",
    "SENTINELS <name>",
    "    Describe the Sentinel ports of the other members.",
];

/// The fields that all kinds of instances have.
fn instance(tenant: &Tenant, name: &str, address: &str, kind: &str, member: &Listed) -> Fields {
    let (host, port) = host_port(address);
    // The master has just answered.
    let trouble = if kind == "master" || member.serves() { "" } else { ",s_down,disconnected" };
    vec![
        ("name", name.to_owned()),
        ("ip", host.to_owned()),
        ("port", port.to_string()),
        ("runid", node_id(&tenant.facts().group, member.status.id)),
        ("flags", format!("{kind}{trouble}")),
        ("down-after-milliseconds", tenant.settings.election_timeout().0.as_millis().to_string()),
    ]
}

fn master(tenant: &Tenant, topology: &Topology) -> Fields {
    let mut fields =
        instance(tenant, &topology.name, &topology.master.status.member.client, "master", &topology.master);
    fields.extend([
        ("role-reported", "master".to_owned()),
        ("config-epoch", topology.status.term.to_string()),
        ("num-slaves", topology.replicas().count().to_string()),
        ("num-other-sentinels", topology.sentinels().count().to_string()),
        ("quorum", topology.quorum().to_string()),
    ]);
    fields
}

fn replica(tenant: &Tenant, topology: &Topology, member: &Listed) -> Fields {
    let (address, (host, port)) = (&member.status.member.client, host_port(&topology.master.status.member.client));
    let mut fields = instance(tenant, address, address, "slave", member);
    fields.extend([
        ("role-reported", "slave".to_owned()),
        ("master-link-status", if member.serves() { "ok" } else { "err" }.to_owned()),
        ("master-host", host.to_owned()),
        ("master-port", port.to_string()),
        ("slave-repl-offset", member.status.matched.unwrap_or(0).to_string()),
        ("replica-announced", "1".to_owned()),
    ]);
    fields
}

fn write(fields: &Fields, out: &mut ReplyBuf) {
    out.map(fields.len());
    for (name, value) in fields {
        out.bulk(name.as_bytes());
        out.bulk(value.as_bytes());
    }
}

fn write_all(instances: Vec<Fields>, out: &mut ReplyBuf) {
    out.array(instances.len());
    instances.into_iter().for_each(|fields| write(&fields, out));
}

/// Never waits for a leader, because monitors use it.
fn info<'a>(cx: &'a ServerCx<'_>, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let (tenant, mut masters, mut count) = (cx.accounts(), String::new(), 0);
        for service in services(cx).collect::<Vec<_>>() {
            let topology = match service.ready() {
                Some(router) => Topology::of(&service, router.primary().group().status().await),
                None => None,
            };
            let master = topology.filter(|topology| topology.status.cut_off.is_none()).map_or_else(
                || "status=sdown,address=:0,slaves=0,sentinels=1".to_owned(),
                |topology| {
                    let (replicas, sentinels) = (topology.replicas().count(), topology.sentinels().count() + 1);
                    let address = &topology.master.status.member.client;
                    format!("status=ok,address={address},slaves={replicas},sentinels={sentinels}")
                },
            );
            masters += &format!("master{count}:name={},{master}\r\n", service.settings.sentinel_master_name());
            count += 1;
        }
        let facts = tenant.facts();
        let server = format!(
            "redis_version:{REDIS_VERSION}\r\nquorate_version:{}\r\nredis_mode:sentinel\r\nprocess_id:{}\r\nrun_id:{}\r\n\
             tcp_port:{}\r\nuptime_in_seconds:{}\r\n",
            env!("CARGO_PKG_VERSION"),
            std::process::id(),
            facts.run_id,
            cx.settings.sentinel_port(),
            facts.started.elapsed().as_secs(),
        );
        let sections = [
            ("Server", server),
            ("Clients", format!("connected_clients:{}\r\n", cx.clients.count())),
            ("Sentinel", format!("sentinel_masters:{count}\r\nsentinel_tilt:0\r\n{masters}")),
        ];
        let is_named = |name: &str| args[1..].iter().any(|arg| arg.eq_ignore_ascii_case(name.as_bytes()));
        let all = args.len() == 1 || ["all", "default", "everything"].into_iter().any(is_named);
        let wanted = sections.iter().filter(|(title, _)| all || is_named(title));
        let text: Vec<String> = wanted.map(|(title, fields)| format!("# {title}\r\n{fields}")).collect();
        out.verbatim("txt", text.join("\r\n").as_bytes());
        Ok(())
    })
}

fn role(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    out.array(2);
    out.bulk(b"sentinel");
    let names: Vec<_> = services(cx).map(|service| service.settings.sentinel_master_name()).collect();
    out.array(names.len());
    names.iter().for_each(|name| out.bulk(name.as_bytes()));
    Ok(())
}

fn publish(_cx: &ServerCx<'_>, _args: &mut Args<'_>, _out: &mut ReplyBuf) -> Result<(), CmdError> {
    Err(CmdError::fixed("ERR only the member publishes on the Sentinel port: use the client port"))
}

/// Keeps no state. rueidis sends `ON OPTIN` to every Sentinel, and fails on an error; that form asks for no keys.
fn tracking(_cx: &ServerCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    match args.rest() {
        [off] if is(off, "off") => out.ok(),
        [on, mode] if is(on, "on") && is(mode, "optin") => out.ok(),
        _ => return Err(NO_TRACKING),
    }
    Ok(())
}

fn client_help(cx: &ServerCx<'_>, _args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    let subs =
        catalog_of(cx).entries().iter().filter(|sub| sub.full_name.starts_with("client|") && sub.meta.name != "help");
    let lines: Vec<_> =
        subs.flat_map(|sub| [sub.meta.name.to_uppercase(), format!("    {}", sub.meta.summary)]).collect();
    out.help("CLIENT", &lines.iter().map(String::as_str).collect::<Vec<_>>());
    Ok(())
}

/// The tenant of this port is always loading, so each command needs that flag.
const fn row(
    name: &'static str,
    arity: i32,
    acl: u32,
    summary: &'static str,
    handler: ServerHandler,
) -> Command<ServerHandler> {
    let meta =
        Meta { name, summary, arity, acl, group: Group::Server, flags: flag::LOADING | flag::STALE, ..Meta::BASE };
    Command { meta, handler, subcommands: &[] }
}

const fn now(run: NowFn) -> ServerHandler {
    ServerHandler::Now(Place::Here, run)
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[
    Command {
        subcommands: &[
            row("help", 2, acl::CONNECTION, "Lists the subcommands with a description of each.", now(client_help)),
            row("tracking", -3, acl::CONNECTION, "Accepts only OFF and ON OPTIN, without effect.", now(tracking)),
        ],
        ..row("client", -2, 0, "Container for client connection commands.", ServerHandler::Container)
    },
    row("info", -1, acl::DANGEROUS, "Returns the state of this Sentinel.", ServerHandler::Later(Place::Here, info)),
    row(
        "ping",
        -1,
        acl::CONNECTION | acl::FAST,
        "Returns PONG, or the argument if there is one.",
        ServerHandler::Session(SessionOp::Ping),
    ),
    row("publish", 3, acl::PUBSUB | acl::FAST, "Fails: only the member publishes here.", now(publish)),
    row("role", 1, acl::ADMIN | acl::DANGEROUS | acl::FAST, "Returns the names of the services.", now(role)),
    row(
        "sentinel",
        -2,
        CATEGORIES,
        "Describes the leader and the other members.",
        ServerHandler::Later(Place::Here, sentinel),
    ),
];
