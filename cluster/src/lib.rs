//! How processes become a cluster, and what its leader does for the tenants. None of this is on the path of a command.
//!
//! **A process becomes a member.** It has no peers yet, so it uses the admin ports of the others.
//!
//! | module | contents |
//! |---|---|
//! | [`forming`] | the initial members agree on the one that creates the cluster |
//! | [`mod@join`], [`leave`] | a new member joins, and removes its former self |
//! | [`waiting`] | answers the admin port of a process that has not joined yet |
//! | [`moved`] | finds the other members after their addresses have changed |
//! | `admin_client` | the HTTP client of those modules |
//!
//! **An operator sends a request.** [`Cluster`] answers it, in most cases on the leader of the meta group.
//!
//! | module | contents |
//! |---|---|
//! | [`api`], [`peers`], `errors` | the requests, responses and errors, and their encoding between members |
//! | [`tenants`] | creates, changes, lists and deletes tenants |
//! | `colocation`, `rule_change` | set colocation rules, and move the keys that change shards |
//! | `flash` | checks and sets the RAM of a tenant with flash |
//! | `idempotency` | clears a tenant's idempotency keys |
//! | `warnings` | warns about limits that cannot keep tenants apart, and about large copies |
//! | `shards` | passes the requests about shards to their modules |
//! | `hosts` | counts the members that can hold replicas |
//! | `drain` | marks a member whose replicas should move away |
//! | `stop_permit` | lets one member at a time stop, if no shard loses its majority |
//!
//! **The leader of the meta group places replicas and buckets.** In each round it observes, decides without IO, and
//! acts.
//!
//! | module | contents |
//! |---|---|
//! | `report`, `sightings`, `survey` | observe: the reports of the members, their history, and both combined |
//! | `placer` | decides on which members the replicas and the leaders belong |
//! | `resharder`, `balance` | decide which buckets move between shards |
//! | `placement`, `resharding` | run the rounds, and act on those decisions |

mod admin_client;
pub mod api;
mod balance;
mod cluster;
mod colocation;
mod drain;
mod errors;
mod flash;
pub mod forming;
mod hosts;
mod idempotency;
pub mod join;
pub mod leave;
pub mod moved;
pub mod peers;
mod placement;
mod placer;
mod report;
mod resharder;
mod resharding;
mod rule_change;
mod shards;
mod sightings;
mod stop_permit;
mod survey;
pub mod tenants;
pub mod waiting;
mod warnings;

pub use cluster::Cluster;
pub use survey::REPORT_TIMEOUT;
