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
pub mod changes;
pub mod engine;
pub mod executor;
pub mod export;
mod parcels;
pub mod process;
pub mod roster;
mod shard;
pub mod sharding;
pub mod tasks;
pub mod tenants;
pub mod users;

pub use shard::{Replica, Shard, ShardConfig};
