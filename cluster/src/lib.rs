//! How processes become a cluster, and what its leader does for the tenants. None of this is on the path of a command.
//!
//! | module | contents |
//! |---|---|
//! | [`api`] | the requests, responses and errors of the admin interface |
//! | [`forming`] | the initial members agree on the one that creates the cluster |
//! | [`mod@join`], [`leave`] | a new member joins, and removes its former self |
//! | [`waiting`] | answers the admin port of a process that has not joined yet |
//! | [`moved`] | finds the other members after their addresses have changed |
//! | [`tenants`] | creates, changes, lists and deletes tenants |
//! | `flash` | checks and sets the RAM of a tenant with flash |
//! | `limits` | warns when the limits of the tenants cannot keep them apart |
//! | `placer`, `shards` | decide where replicas belong, and move them |
//! | `balance`, `resharder`, `resharding` | decide which buckets move between shards, and move them |
//! | `stop_permit` | lets one member at a time stop, if no shard loses its majority |
//!
//! [`Cluster`] answers the requests about tenants and shards.

mod admin_client;
pub mod api;
mod balance;
mod cluster;
mod colocation;
mod flash;
pub mod forming;
mod idempotency;
pub mod join;
pub mod leave;
mod limits;
pub mod moved;
pub mod peers;
mod placer;
mod resharder;
mod resharding;
mod rule_change;
mod shards;
mod stop_permit;
pub mod tenants;
pub mod waiting;

pub use cluster::Cluster;
pub use shards::REPORT_TIMEOUT;
