//! Commands about the server and not about keys: COMMAND, INFO, CONFIG, SLOWLOG, WAIT and others, and the table rows of
//! the commands that the session runs itself.
//!
//! Each file ends with the table of its commands, like the keyspace's command files. [`catalog()`] combines the tables
//! of both crates; use it to find a command by name. A handler sees a [`ServerCx`] and its arguments, never a socket.

pub mod docs_page;

mod acl;
mod client;
mod cluster;
mod command;
mod commandlog;
pub(crate) mod conditions;
mod config;
mod connection;
mod debug;
mod diagnose;
mod docs;
mod durability;
mod group;
mod info;
mod lolwut;
mod memory;
mod migrate;
pub(crate) mod module;
mod process;
mod pubsub;
pub(crate) mod replication;
mod scripts;
mod search;
mod search_config;
mod secrets;
mod sentinel;
mod site;
mod slot_stats;

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use quorate_common::resp::Command as Request;
use quorate_keyspace::LEVEL;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::spec::{Command, flag};
use quorate_raft::GroupId;
use quorate_shard::shard::executor::ServerCommandRunner;
use quorate_shard::tenant::Tenant;

use crate::context::{Port, Shared};
use crate::dispatch::{Catalog, ServerCx, ServerHandler, admit};
pub use acl::{check_disabled_commands, configured_users};
pub use client::serve_peers;
pub(crate) use client::{check_name, idempotency_key};
pub(crate) use sentinel::may_run_sentinel;

/// The version of Redis whose commands and replies Quorate implements.
pub const REDIS_VERSION: &str = "7.2.5";

static TABLES: &[&[Command<ServerHandler>]] = &[
    connection::TABLE,
    acl::TABLE,
    client::TABLE,
    cluster::TABLE,
    cluster::SCAN,
    command::TABLE,
    commandlog::TABLE,
    config::TABLE,
    debug::TABLE,
    diagnose::TABLE,
    durability::TABLE,
    group::TABLE,
    info::TABLE,
    lolwut::TABLE,
    memory::TABLE,
    migrate::TABLE,
    module::TABLE,
    process::TABLE,
    pubsub::TABLE,
    replication::TABLE,
    scripts::TABLE,
    search::TABLE,
    search_config::TABLE,
    site::TABLE,
];

/// The command tables of this module.
pub fn catalog() -> &'static Catalog {
    static CATALOG: LazyLock<Catalog> = LazyLock::new(|| Catalog::new(TABLES));
    &CATALOG
}

/// The commands of the Sentinel port: its own, and those about the connection that a Sentinel has, too.
fn sentinel_catalog() -> &'static Catalog {
    static CATALOG: LazyLock<Catalog> = LazyLock::new(|| {
        let is_shared = |command: &Command<ServerHandler>| command.meta.flags & flag::SENTINEL != 0;
        let others = || TABLES.iter().copied().flatten();
        let whole = others().filter(|command| is_shared(command));
        let subcommands = others().flat_map(|command| command.subcommands.iter().map(|sub| (command.meta.name, sub)));
        let single = subcommands.filter(|(_, sub)| is_shared(sub));
        let catalog = Catalog::without_keyspace(whole.chain(sentinel::TABLE));
        single.fold(catalog, |catalog, (container, sub)| catalog.with_subcommand(container, sub))
    });
    &CATALOG
}

/// The commands of a port.
pub(crate) fn catalog_of(shared: &Shared) -> &'static Catalog {
    if shared.is_on_sentinel_port() { sentinel_catalog() } else { catalog() }
}

/// The state that the sessions of a member's Sentinel port share.
pub fn sentinel_of(default: &Arc<Tenant>) -> Arc<Shared> {
    let tenant = default.member().sentinel_tenant(sentinel_catalog().names());
    Shared::on_port(Vec::new(), tenant, Port::Sentinel(default.clone()))
}

/// Runs the server commands that other members forward to the leader of a tenant's primary shard.
pub struct Forwarded(pub Arc<Shared>);

/// Runs the server commands that other members forward to the leader of one of a tenant's other shards.
pub struct ForwardedToShard(pub Arc<Shared>, pub GroupId);

impl ServerCommandRunner for Forwarded {
    fn evict_clients(&self) -> bool {
        self.0.evict_clients()
    }

    fn run(&self, proto: Proto, db: u16, args: Vec<Bytes>) -> quorate_raft::BoxFuture<Bytes> {
        Box::pin(run_forwarded(self.0.clone(), None, proto, db, args))
    }
}

impl ServerCommandRunner for ForwardedToShard {
    fn evict_clients(&self) -> bool {
        self.0.evict_clients()
    }

    fn run(&self, proto: Proto, db: u16, args: Vec<Bytes>) -> quorate_raft::BoxFuture<Bytes> {
        Box::pin(run_forwarded(self.0.clone(), Some(self.1), proto, db, args))
    }
}

async fn run_forwarded(shared: Arc<Shared>, shard: Option<GroupId>, proto: Proto, db: u16, args: Vec<Bytes>) -> Bytes {
    shared.long_reads.workers().run(answer_forwarded(shared.clone(), shard, proto, db, args)).await
}

async fn answer_forwarded(
    shared: Arc<Shared>,
    shard: Option<GroupId>,
    proto: Proto,
    db: u16,
    args: Vec<Bytes>,
) -> Bytes {
    let (request, mut out) = (Request::from_args(args), ReplyBuf::new(proto));
    let call = [catalog().call(&request, LEVEL)];
    let run = async {
        let shard = shard.map(|id| shared.shard(id).ok_or(CmdError::KEYS_MOVING)).transpose()?;
        let permit = admit(Some(shared.users.member()), &call)?.first();
        let cx = ServerCx::new(&shared, None, db, &permit).in_shard(shard.as_ref().map(|shard| shard.executor()));
        permit.run(&cx, &mut out).await
    };
    if let Err(error) = run.await {
        out.fail(&error);
    }
    out.take()
}

#[cfg(test)]
mod test_member;
#[cfg(test)]
mod tests;
