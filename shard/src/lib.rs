//! The three owners of a server's state. Each is a layer that knows only those before it in this table.
//!
//! | module | owner | what it has |
//! |---|---|---|
//! | [`shard`] | [`Shard`](shard::Shard) | one Raft group on this member: its keys, its executor and its tasks |
//! | [`tenant`] | [`Tenant`](tenant::Tenant) | one database: its users, hub, statistics and shards, and the router between them |
//! | [`member`] | [`Member`](member::Member) | the process: its settings, TLS, clock and memory budget, and all tenants |
//!
//! [`catalog`] has the records by which the cluster lists tenants and shards, and [`backup`] their backups, which
//! [`packing`] compresses and encrypts, and which [`objects`] can keep in S3.

mod attachments;
pub mod backup;
pub mod catalog;
mod compat;
pub mod member;
pub mod objects;
pub mod packing;
pub mod shard;
mod task;
pub mod tenant;

pub use attachments::Attachments;
#[doc(hidden)]
pub use compat::paths::*;
pub use task::Task;
