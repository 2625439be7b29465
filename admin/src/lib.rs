//! The admin interface: status, membership, leadership, health and metrics of a member.
//!
//! * [`service::AdminService`] does the work and is independent of HTTP; the simulator calls it directly.
//! * [`http`] serves it and the dashboard on a port of its own, and is the only place that names axum.
//! * [`mod@join`] and [`leave`] are clients: for a new member that joins a group, and for one that removes its former
//!   self.
//! * [`forming`] lets the initial members of a group agree on the one that creates it.
//! * [`waiting`] answers the port of a process that has not joined yet.
//!
//! Every member answers every request. If only the leader can answer, the member forwards the request, over at most one
//! hop: a member never forwards what it got from a peer.

mod activity;
#[path = "../../cluster/src/api.rs"]
pub mod api;
pub mod backend;
mod cluster_metrics;
#[path = "../../cluster/src/forming.rs"]
pub mod forming;
pub mod health;
// The simulator has its own server, because axum does not run in it.
#[cfg(not(madsim))]
pub mod http;
mod inventory;
#[path = "../../cluster/src/join.rs"]
pub mod join;
#[path = "../../cluster/src/leave.rs"]
pub mod leave;
mod link;
mod load;
mod metrics;
#[path = "../../cluster/src/moved.rs"]
pub mod moved;
mod overview;
#[path = "../../cluster/src/placer.rs"]
mod placer;
#[path = "../../cluster/src/resharder.rs"]
mod resharder;
#[path = "../../cluster/src/resharding.rs"]
mod resharding;
pub mod service;
#[path = "../../cluster/src/shards.rs"]
mod shards;
pub mod skip;
pub mod summary;
mod tenant_events;
#[path = "../../cluster/src/tenants.rs"]
mod tenants;
#[path = "../../cluster/src/waiting.rs"]
pub mod waiting;

pub use api::{AddedView, ApiError, MemberView, MembersView, StatusView};
pub use backend::{Backend, LiveBackend, Local};
pub use join::{Identity, join};
pub use service::AdminService;
