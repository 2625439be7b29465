//! Commands about the server and not about keys: COMMAND, INFO, CONFIG, SLOWLOG, WAIT and others, and the table rows of
//! the commands that the session runs itself.
//!
//! Each file ends with the table of its commands, like the keyspace's command files. [`catalog()`] combines the tables of
//! both crates; use it to find a command by name. A handler sees a [`ServerCx`](crate::dispatch::ServerCx) and its
//! arguments, never a socket or a Raft group.

pub mod docs_page;

mod acl;
mod client;
mod cluster;
mod command;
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
mod module;
mod process;
mod pubsub;
mod scripts;

use std::sync::LazyLock;

use quorate_keyspace::spec::Command;

use crate::dispatch::{Catalog, ServerHandler};

/// The version of Redis whose commands and replies Quorate implements.
pub const REDIS_VERSION: &str = "7.2.5";

static TABLES: &[&[Command<ServerHandler>]] = &[
    connection::TABLE,
    acl::TABLE,
    client::TABLE,
    cluster::TABLE,
    command::TABLE,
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
    scripts::TABLE,
];

/// The command tables of this module.
pub fn catalog() -> &'static Catalog {
    static CATALOG: LazyLock<Catalog> = LazyLock::new(|| Catalog::new(TABLES));
    &CATALOG
}

#[cfg(test)]
mod tests;
