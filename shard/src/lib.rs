//! What exists once for each Raft group, and the context of the process in which the groups are registered.
//!
//! | module | contents |
//! |---|---|
//! | [`engine`] | the keyspace as the group's state machine |
//! | [`executor`] | routing of commands to the leader and back |
//! | [`process`] | what each tenant has in a process, and the registry of its groups |
//! | [`tenants`] | the records of tenants |
//! | [`roster`] | zones, priorities and planned stops of the members |
//! | [`tasks`] | periodic tasks of a group |
//! | [`users`] | changes of the users |
//! | [`backup`] | backups |
//! | [`changes`] | this member's copy of the change log |
//! | [`export`] | RDB files of the group's data |
//!
//! [`Shard`] opens and closes all parts of a group.

pub mod backup;
#[path = "shard/changes.rs"]
pub mod changes;
#[path = "shard/engine.rs"]
pub mod engine;
#[path = "shard/executor/mod.rs"]
pub mod executor;
#[path = "tenant/export.rs"]
pub mod export;
#[path = "tenant/moves.rs"]
mod parcels;
#[path = "tenant/mod.rs"]
pub mod process;
#[path = "shard/roster.rs"]
pub mod roster;
#[path = "shard/mod.rs"]
mod shard;
#[path = "catalog/sharding.rs"]
pub mod sharding;
#[path = "shard/tasks/mod.rs"]
pub mod tasks;
#[path = "catalog/mod.rs"]
pub mod tenants;
#[path = "tenant/users.rs"]
pub mod users;

pub use shard::{Replica, Shard, ShardConfig};
