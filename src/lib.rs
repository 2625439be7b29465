//! Quorate: a Raft-replicated, strongly consistent, Redis-compatible store.
//!
//! This crate assembles a member ([`node`]) and has the command line ([`cli`]). It re-exports the modules of the crates
//! below it, so that programs need only this dependency.

#[cfg(not(madsim))]
pub mod cli;
pub mod node;

pub use quorate_admin as admin;
pub use quorate_cluster as cluster;
pub use quorate_common::{acl, config, env, errors, hub, metrics, resp, tls, wire};
pub use quorate_frontend::{dispatch, migrate, pubsub, server, session};
pub use quorate_link as link;
pub use quorate_shard::{backup, catalog, member, shard, tenant};
#[doc(hidden)]
pub use quorate_shard::{engine, executor};
